//! Prepares the part of a volume that stands for a file or folder beside cluster.js: makes it, delivers the user's changes, and lets the
//! container's user write to it.
//!
//! The notes beside the volume list what was delivered last, for all of its parts together, because they may overlap. A moved or restored
//! volume comes without notes, so each part also has the name of its layer in an extended attribute.

use super::{
    copy::{self, Seen},
    deliver::{Delivery, Listing, join},
    users::Who,
};
use crate::model::{codec, container::Part, task::HeldFiles};
use rustix::{
    fs::{Mode, OFlags, ResolveFlags, XattrFlags, lgetxattr, lsetxattr, openat2},
    mount::{OpenTreeFlags, open_tree},
};
use std::{
    fs::{self, File},
    io::{self, Write},
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::Path,
};

const DELIVERED: &str = "user.disco.delivered";
/// The note with the [`Listing`] of the whole volume.
const LISTING: &str = "listing";

/// What a part needs from the node.
pub struct OpenPart<'a> {
    pub part: &'a Part,
    /// As written in cluster.js.
    pub written: &'a str,
    /// The name of the layer with the user's files, and these files.
    pub layer: Option<(&'a str, OwnedFd)>,
    /// The files that were delivered last, if there may be no note about them.
    pub first: Option<OwnedFd>,
    /// The copy of the file that the task's predecessor had.
    pub own_copy: Option<OwnedFd>,
}

/// Where the container gets a part.
pub struct Place<'a> {
    pub volume: &'a Path,
    pub notes: &'a Path,
    /// The path in the container.
    pub at: &'a Path,
    /// The user that will write to it. `None`: the mount is read-only, or the user is unknown.
    pub writer: Option<&'a Who>,
}

impl OpenPart<'_> {
    /// Returns a mount of the part, and the changes that were not delivered.
    pub fn prepare(self, place: &Place) -> io::Result<(OwnedFd, Option<HeldFiles>)> {
        let below = Path::new(&self.part.below);
        let to = join(place.volume, below);
        let folder = if self.part.is_file { below.parent().unwrap_or(below) } else { below };
        let is_new = fs::symlink_metadata(&to).is_err() || fs::read_dir(&to).is_ok_and(|mut entries| entries.next().is_none());
        make_folders(place.volume, folder)?;
        let note = place.notes.join(format!("{:016x}", codec::fingerprint(self.part.below.as_bytes())));
        // The layer that the part has got last; empty if that is not known.
        let noted = fs::read_to_string(&note).ok();
        if let Some(own) = self.own_copy.filter(|_| noted.is_none()) {
            let own = Seen::new(&own)?;
            copy::make_way(&own, &to).and_then(|()| copy::one(&own, &to, &fs::metadata(&*own)?)).and_then(|()| copy::sync(&to))?;
        }
        let (mut held, mut owner) = (None, 0);
        if let Some((layer, files)) = self.layer {
            let from = Seen::new(&files)?;
            owner = fs::metadata(&*from)?.uid();
            let is_missing = self.part.is_file && fs::symlink_metadata(&to).is_err();
            if is_missing || noted.as_deref() != Some(layer) {
                let (mut all, new) = (listing(place.notes), Listing::of(&from)?);
                match (self.first, delivered(&to)) {
                    _ if is_missing => all.remove(below),
                    _ if noted.is_some() || all.part(below) == new => {}
                    (_, Some(last)) if last == layer => all.add(below, new.clone()),
                    (Some(first), None) => all.add(below, Listing::of(&Seen::new(&first)?)?),
                    _ => {}
                }
                let last = all.part(below);
                let delivery = Delivery { from: &from, to: &to, last: &last, new: &new };
                let lost = if self.part.overwrite { Vec::new() } else { delivery.losses()? };
                if lost.is_empty() {
                    delivery.carry_out()?;
                    // Without extended attributes, the user is asked more often after a move.
                    let _ = lsetxattr(&to, DELIVERED, layer.as_bytes(), XattrFlags::empty());
                    all.remove(below);
                    all.add(below, new);
                } else {
                    let shown = |name: &std::path::PathBuf| join(Path::new(self.written), name).to_string_lossy().into_owned();
                    let names = lost.iter().take(HeldFiles::NAMES_MAX).map(shown).collect();
                    held = Some(HeldFiles { path: self.written.to_owned(), count: lost.len() as u64, names });
                }
                write_note(&place.notes.join(LISTING), &codec::encode(&all))?;
                write_note(&note, if held.is_none() { layer.as_bytes() } else { b"" })?;
            }
        }
        if let Some(who) = place.writer {
            // Only the first writer may take the files from their owner. A later one would lock the first one out.
            let is_first = File::create_new(note.with_extension("claimed")).is_ok();
            suit(&to, place.at, who, if is_first { owner } else { 0 }, is_new)?;
        }
        // Another container may be changing the volume, so let the kernel make sure that no link leads out of it.
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        let opened =
            openat2(File::open(place.volume)?, Path::new(".").join(below), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?;
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        Ok((open_tree(opened, "", flags)?, held))
    }
}

/// A volume whose files become a folder of another one.
pub struct OpenMerge {
    pub name: String,
    pub files: OwnedFd,
    pub notes: OwnedFd,
    pub below: String,
}

impl OpenMerge {
    /// Copies the files, unless the notes of the other volume say that this has happened.
    pub fn carry_out(&self, volume: &Path, notes: &Path) -> io::Result<()> {
        let (done, below) = (notes.join(&self.name), Path::new(&self.below));
        if done.exists() {
            return Ok(());
        }
        let (from, to) = (Seen::new(&self.files)?, join(volume, below));
        let is_new = fs::read_dir(&to).map_or(true, |mut entries| entries.next().is_none());
        make_folders(volume, below)?;
        if is_new { copy::folder(&from, &to) } else { copy::entries(&from, &to) }?;
        copy::sync(&to)?;
        let mut all = listing(notes);
        all.add(below, listing(&Seen::new(&self.notes)?));
        write_note(&notes.join(LISTING), &codec::encode(&all))?;
        write_note(&done, b"")?;
        File::open(notes)?.sync_all()
    }
}

/// Without a readable note, every file that differs counts as the service's own.
fn listing(notes: &Path) -> Listing {
    fs::read(notes.join(LISTING)).ok().and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default()
}

/// Makes a folder inside a volume, and those above it. Each gets the owner of the folder around it.
fn make_folders(volume: &Path, below: &Path) -> io::Result<()> {
    let mut path = volume.to_owned();
    for part in below.components() {
        let around = fs::metadata(&path)?;
        path.push(part);
        if fs::symlink_metadata(&path).is_err() {
            fs::create_dir(&path).and_then(|()| copy::give(&path, None, (around.uid(), around.gid())))?;
        }
    }
    Ok(())
}

/// On the user's machine, the files belong to whoever has made them. If the container could not write to them, those of `owner` go to
/// the container's user. An image that starts as root shows by its own folder at this path which user it will switch to.
fn suit(to: &Path, at: &Path, who: &Who, owner: u32, is_new: bool) -> io::Result<()> {
    let about = fs::symlink_metadata(to)?;
    let of_image = fs::metadata(at).ok().filter(|_| is_new && who.uid == 0).map(|like| (like.uid(), like.gid()));
    let (uid, gid) = of_image.unwrap_or((who.uid, who.gid));
    let user = Who { uid, gid, groups: [&who.groups[..], &[gid]].concat(), home: String::new() };
    let needs = if about.is_dir() { 7 } else { 6 };
    // Earlier releases gave all files to root.
    if [owner, 0].contains(&about.uid()) && !user.may(needs, (about.uid(), about.gid(), about.mode())) && about.uid() != uid {
        copy::give(to, Some(about.uid()), (uid, gid))?;
    }
    Ok(())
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
