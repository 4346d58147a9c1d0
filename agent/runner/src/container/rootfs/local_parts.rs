//! Prepares the part of a volume that stands for a file or folder beside cluster.js: makes it,
//! delivers the user's changes, and lets the container's user write to it.
//!
//! The notes beside the volume list what was delivered last, for all of its parts together, because
//! they may overlap. A moved or restored volume comes without notes. So each part also has the name
//! of its layer in an extended attribute, and each folder has short digests of the files that were
//! delivered into it.

use crate::container::{
    users::ProcessUser,
    volumes::{
        copy,
        copy::AttachedMount,
        uploads::{FileListing, RestartPlan, UploadDelivery, join, make_folders, open_inside},
    },
};
use disco_model::{
    base::codec,
    services::{container::VolumePart, task::HeldFiles},
    volumes::local_part::{REPLACED, RestartLimit},
};
use rustix::{
    fs::{XattrFlags, lgetxattr, lsetxattr},
    mount::{OpenTreeFlags, open_tree},
};
use std::{
    fs::{self, File},
    io::{self, Write},
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

const DELIVERED: &str = "user.disco.delivered";
/// The note with the [`FileListing`] of the whole volume.
const LISTING: &str = "listing";

/// What a part needs from the node.
pub(crate) struct OpenPart<'a> {
    pub part: &'a VolumePart,
    /// As written in cluster.js.
    pub written: &'a str,
    pub service: &'a str,
    /// The name of the layer with the user's files, and these files.
    pub layer: Option<(&'a str, OwnedFd)>,
    /// The files that were delivered last, if there may be no note about them.
    pub first: Option<OwnedFd>,
    /// The copy of the file that the task's predecessor had.
    pub own_copy: Option<OwnedFd>,
}

/// Where the container gets a part.
pub(in crate::container) struct PartMountPoint<'a> {
    pub volume: &'a Path,
    pub notes: &'a Path,
    /// The path in the container.
    pub at: &'a Path,
    /// The user that will write to it. `None`: the mount is read-only, or the user is unknown.
    pub writer: Option<&'a ProcessUser>,
    /// The paths of all mounts in the container.
    pub mount_points: &'a [&'a str],
}

impl PartMountPoint<'_> {
    /// Returns the paths inside the part at `below` that the node itself may have created, relative
    /// to that part.
    fn paths_of_node(&self, below: &Path) -> Vec<PathBuf> {
        let nested =
            self.mount_points.iter().filter_map(|it| Path::new(it).strip_prefix(self.at).ok());
        let at_top = [REPLACED, "lost+found"]
            .into_iter()
            .filter_map(|it| Path::new(it).strip_prefix(below).ok());
        nested.chain(at_top).map(Path::to_owned).collect()
    }
}

impl OpenPart<'_> {
    /// Returns a mount of the part, and the changes that were not delivered.
    pub(in crate::container) fn prepare(
        self,
        place: &PartMountPoint,
    ) -> io::Result<(OwnedFd, Option<HeldFiles>)> {
        let below = Path::new(&self.part.below);
        let to = join(place.volume, below);
        let folder = if self.part.is_file { below.parent().unwrap_or(below) } else { below };
        let is_new = fs::symlink_metadata(&to).is_err()
            || fs::read_dir(&to).is_ok_and(|mut entries| entries.next().is_none());
        make_folders(place.volume, folder)?;
        let note =
            place.notes.join(format!("{:016x}", codec::fingerprint(self.part.below.as_bytes())));
        let first = self.first.as_ref().map(AttachedMount::new).transpose()?;
        let took = place.notes.join(format!(
            "{:016x}.took",
            codec::fingerprint(format!("{} {}", self.service, self.written).as_bytes())
        ));
        if let Some(own) = self.own_copy.as_ref()
            && !took.exists()
        {
            let own = AttachedMount::new(own)?;
            // A copy that was never written must not take the place of one that another service has
            // brought.
            let is_written = first.as_ref().map_or(Ok(true), |first| {
                Ok::<_, io::Error>(!FileListing::of(first)?.is_like(&FileListing::of(&own)?))
            })?;
            if is_written || fs::symlink_metadata(&to).is_err() {
                copy::make_way(&own, &to)
                    .and_then(|()| copy::one(&own, &to, &fs::metadata(&*own)?))
                    .and_then(|()| copy::sync(&to))?;
            }
            write_note(&took, b"")?;
        }
        let mut held = None;
        let mut owner = 0;
        if let Some((layer, files)) = &self.layer {
            let from = AttachedMount::new(files)?;
            owner = fs::metadata(&*from)?.uid();
            held = self.deliver(layer, &from, place, &note, first.as_deref())?;
        }
        if let Some(who) = place.writer {
            // Only the first service that writes may take the files from their owner. A later one
            // would lock the first one out.
            let claim = note.with_extension("claim");
            let claimed = fs::read_to_string(&claim).unwrap_or_default();
            let (service, user) = claimed.split_once(' ').unwrap_or((self.service, ""));
            let owners = if service == self.service {
                vec![0, user.parse().unwrap_or(owner)]
            } else {
                vec![0]
            };
            if !suit(&to, place.at, who, &owners, is_new)? {
                eprintln!(
                    "disco: user {} cannot write to {}: it belongs to another user",
                    who.uid, self.written
                );
            }
            if service == self.service && user != who.uid.to_string() {
                fs::write(
                    claim,
                    format!("{service} {}", if who.uid == 0 { owner } else { who.uid }),
                )?;
            }
        }
        let opened = open_inside(place.volume, below)?;
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH;
        Ok((open_tree(opened, "", flags)?, held))
    }

    /// Copies the uploaded files at `from`, which belong to `layer`, into the volume, unless they
    /// are already there. If that would overwrite the service's own changes without the user's
    /// consent, copies nothing and returns the affected files. Also returns the changes that a
    /// restart may not make. The file `note` names the layer that was delivered last. It is empty if
    /// that layer is unknown or was not delivered completely, so that the next start compares again.
    fn deliver(
        &self,
        layer: &str,
        from: &Path,
        place: &PartMountPoint,
        note: &Path,
        first: Option<&Path>,
    ) -> io::Result<Option<HeldFiles>> {
        let below = Path::new(&self.part.below);
        let noted = fs::read_to_string(note).ok();
        let to = join(place.volume, below);
        let begun = note.with_extension("begun");
        let is_missing = self.part.is_file && fs::symlink_metadata(&to).is_err();
        let used = self.part.overwrite.map(|agreed| {
            place.notes.join(format!(
                "{:016x}-{layer}.agreed",
                agreed.id ^ codec::fingerprint(self.written.as_bytes())
            ))
        });
        if !is_missing && noted.as_deref() == Some(layer) && !begun.exists() {
            return Ok(None);
        }

        // A volume without notes may be an old backup, which also lacks earlier uploads. This file
        // remembers that until a delivery succeeds.
        let restored = note.with_extension("restored");
        if noted.is_none() {
            write_note(&restored, b"")?;
        }
        let limit_of = |limit| if restored.exists() { RestartLimit::Restored } else { limit };

        // Work out which files were delivered before, including by an interrupted delivery.
        let mut all = listing(&place.notes.join(LISTING));
        let mut new = FileListing::of(from)?;
        let mut last = all.part(below);
        match (first, delivered(&to)) {
            _ if is_missing => last = FileListing::default(),
            _ if noted.is_some() || last == new => {}
            (_, Some(delivered)) if delivered == layer => last = new.clone(),
            (Some(first), None) => last = FileListing::of(first)?,
            _ => UploadDelivery { from, to: &to, last: &FileListing::default(), new: &new }
                .recognize(&mut last)?,
        }
        if begun.exists() {
            UploadDelivery { from, to: &to, last: &last.clone(), new: &listing(&begun) }
                .note_arrived(&mut last)?;
        }

        let mut write_listing = |listing: &FileListing| {
            all.remove(below);
            all.add(below, listing.clone());
            write_note(&place.notes.join(LISTING), &codec::encode(&all))
        };
        write_listing(&last)?;
        write_note(note, b"")?;

        // A restart delivers only the changes that cannot harm the service's data. A missing file
        // is always delivered, because the container cannot start without it.
        let is_restart = self.part.is_from_restart.is_some() && !is_missing;
        let mut left = Vec::new();
        if is_restart {
            let delivery = UploadDelivery { from, to: &to, last: &last, new: &new };
            match delivery.plan_restart(&place.paths_of_node(below))? {
                RestartPlan::Hold(limit, files) => {
                    return Ok(Some(self.held(&files, Some(limit_of(limit)))));
                }
                RestartPlan::Deliver { target, left_files } => (new, left) = (target, left_files),
            }
        }

        let delivery = UploadDelivery { from, to: &to, last: &last, new: &new };
        let mut lost = delivery.losses()?;
        if lost.is_empty() && delivery.replaces_file_with_journal(place.at)? {
            lost.push(PathBuf::new());
        }
        let is_agreed = !is_restart && used.as_ref().is_some_and(|used| !used.exists());
        if !lost.is_empty() && !is_agreed {
            return Ok(Some(
                self.held(&lost, is_restart.then(|| limit_of(RestartLimit::Conflict))),
            ));
        }

        // Keep the files that will be replaced or deleted, and then deliver the new files.
        let mut adjusted = last.clone();
        let replaced = delivery.replace_whole_databases(&lost, &mut adjusted)?;
        delivery.set_aside(&replaced, place.volume, place.notes, below)?;
        if !replaced.is_empty() {
            write_listing(&adjusted)?;
        }
        write_note(&begun, &codec::encode(&new))?;
        UploadDelivery { last: &adjusted, ..delivery }.carry_out()?;
        // Without extended attributes, the user is asked more often after a move.
        let _ = lsetxattr(&to, DELIVERED, layer.as_bytes(), XattrFlags::empty());

        write_listing(&new)?;
        if restored.exists() {
            fs::remove_file(&restored)?;
        }
        used.map_or(Ok(()), |used| write_note(&used, b""))?;
        if left.is_empty() {
            write_note(note, layer.as_bytes())?;
        }
        fs::remove_file(begun)?;
        Ok((!left.is_empty()).then(|| self.held(&left, Some(RestartLimit::LeavesFiles))))
    }

    /// Returns a report about these files, whose paths are relative to the part.
    fn held(&self, files: &[PathBuf], restart_limit: Option<RestartLimit>) -> HeldFiles {
        let shown =
            |name: &PathBuf| join(Path::new(self.written), name).to_string_lossy().into_owned();
        HeldFiles {
            path: self.written.to_owned(),
            count: files.len() as u64,
            names: files.iter().take(HeldFiles::NAMES_MAX).map(shown).collect(),
            restart_limit,
        }
    }
}

/// A volume whose files become a folder of another one.
pub(crate) struct OpenMerge {
    pub name: String,
    pub files: OwnedFd,
    pub notes: OwnedFd,
    pub below: String,
}

impl OpenMerge {
    /// Copies the files, unless the notes of the other volume say that this has happened.
    pub(in crate::container) fn carry_out(&self, volume: &Path, notes: &Path) -> io::Result<()> {
        let done = notes.join(&self.name);
        let below = Path::new(&self.below);
        if done.exists() {
            return Ok(());
        }
        let from = AttachedMount::new(&self.files)?;
        let to = join(volume, below);
        let is_new = fs::read_dir(&to).map_or(true, |mut entries| entries.next().is_none());
        make_folders(volume, below)?;
        if is_new { copy::folder(&from, &to) } else { copy::entries(&from, &to) }?;
        copy::sync(&to)?;
        let mut all = listing(&notes.join(LISTING));
        all.add(below, listing(&AttachedMount::new(&self.notes)?.join(LISTING)));
        write_note(&notes.join(LISTING), &codec::encode(&all))?;
        write_note(&done, b"")?;
        File::open(notes)?.sync_all()
    }
}

/// Reads a saved file listing. An unreadable listing is treated as empty, so every file that
/// differs counts as changed by the service.
fn listing(note: &Path) -> FileListing {
    fs::read(note).ok().and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default()
}

/// Gives the files of `owners` to the container's user, if that user could not otherwise write to
/// them. For an image that starts as root, the owner of the image's folder at this path shows which
/// user it will switch to. Returns whether the container can now write.
fn suit(to: &Path, at: &Path, who: &ProcessUser, owners: &[u32], is_new: bool) -> io::Result<bool> {
    let about = fs::symlink_metadata(to)?;
    let (uid, gid) = if is_new
        && who.uid == 0
        && let Ok(of_image) = fs::metadata(at)
    {
        (of_image.uid(), of_image.gid())
    } else {
        (who.uid, who.gid)
    };
    let user =
        ProcessUser { uid, gid, groups: [&who.groups[..], &[gid]].concat(), home: String::new() };
    let needs = if about.is_dir() { 7 } else { 6 };
    if about.uid() == uid || user.may(needs, (about.uid(), about.gid(), about.mode())) {
        return Ok(true);
    }
    if owners.contains(&about.uid()) {
        return copy::give(to, Some(about.uid()), (uid, gid)).map(|()| true);
    }
    Ok(who.uid == 0)
}

fn delivered(part: &Path) -> Option<String> {
    let mut layer = [0; 64];
    let length = lgetxattr(part, DELIVERED, &mut layer[..]).ok()?;
    String::from_utf8(layer[..length].to_vec()).ok()
}

fn write_note(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(bytes).and_then(|()| file.sync_all())?;
    fs::rename(new, path)
}
