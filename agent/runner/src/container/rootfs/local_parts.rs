//! Keeps a file or folder in a volume (a "part") up to date with the version that the user has
//! uploaded, such as `./config`, and lets the container's user write to it.
//!
//! Copying one upload into the volume is called a "delivery". Small files in a metadata folder
//! beside the volume list which files the last delivery has copied.

use crate::container::{
    users::ProcessUser,
    volumes::{
        copy,
        copy::AttachedMount,
        uploads::{
            FileListing, RestartPlan, UploadDelivery, join, make_folders, open_inside, replaced,
        },
    },
};
use disco_model::{
    base::codec,
    services::{container::LocationInVolume, task::WithheldFiles},
    volumes::local_part::{NewerUpload, RestartLimit},
};
use disco_os::folder::durable;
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

/// The extended attribute of a part that names the layer of its last upload. A moved or restored
/// volume comes without its metadata folder, but keeps this attribute, and the digests that each
/// folder has of the files that were copied into it.
const DELIVERED: &str = "user.disco.delivered";
/// The metadata file with the [`FileListing`] of the whole volume. It covers all parts together,
/// because parts may overlap.
const LISTING: &str = "listing";

/// What a part needs from the node.
pub(crate) struct OpenPart<'a> {
    pub part: &'a LocationInVolume,
    /// As written in cluster.js.
    pub declared_path: &'a str,
    pub service: &'a str,
    /// The name of the layer with the user's files, and these files.
    pub layer: Option<(&'a str, OwnedFd)>,
    /// The overlapping parts that were deployed after this one.
    pub newer_uploads: &'a [NewerUpload],
    /// The files that were delivered last, if there may be no note about them.
    pub previous_upload: Option<OwnedFd>,
    /// The copy of the file that the task's predecessor had.
    pub private_copy: Option<OwnedFd>,
}

/// Where the container gets a part.
pub(in crate::container) struct PartMountPoint<'a> {
    pub volume: &'a Path,
    pub metadata_folder: &'a Path,
    /// The path in the container.
    pub container_path: &'a Path,
    /// The user that will write to it. `None`: the mount is read-only, or the user is unknown.
    pub writer: Option<&'a ProcessUser>,
    /// The paths of all mounts in the container.
    pub mount_points: &'a [&'a str],
}

impl PartMountPoint<'_> {
    /// Returns the paths that the node itself may have created in the uploaded folder, so that they
    /// are not mistaken for files of the service. These are nested mount points and `lost+found`.
    /// `below` is the folder's path in its volume; the results are relative to it.
    fn paths_of_node(&self, below: &Path) -> Vec<PathBuf> {
        let nested = self
            .mount_points
            .iter()
            .filter_map(|it| Path::new(it).strip_prefix(self.container_path).ok());
        let at_top = Path::new("lost+found").strip_prefix(below).ok();
        nested.chain(at_top).map(Path::to_owned).collect()
    }

    /// Returns the path of the note that names the layer which was delivered last to `subpath`.
    fn layer_note(&self, subpath: &str) -> PathBuf {
        self.metadata_folder.join(format!("{:016x}", codec::fingerprint(subpath.as_bytes())))
    }
}

impl OpenPart<'_> {
    /// Prepares the file or folder in a volume that holds an upload: creates it, copies the user's
    /// changes into it, and makes it writable for the container's user.
    ///
    /// Returns a detached mount of it, and a report about any changes that were not applied, for
    /// example because they would overwrite what the service has written.
    pub(in crate::container) fn prepare(
        self,
        mount_point: &PartMountPoint,
    ) -> io::Result<(OwnedFd, Option<WithheldFiles>)> {
        // The service must start even if the node's disk has no room for these files.
        if let Err(error) = replaced::move_out_of(mount_point.volume, mount_point.metadata_folder) {
            eprintln!("disco: cannot move the replaced files out of {}: {error}", self.part.root);
        }

        let path_in_volume = Path::new(&self.part.subpath);
        let destination = join(mount_point.volume, path_in_volume);
        let folder = if self.part.is_file {
            path_in_volume.parent().unwrap_or(path_in_volume)
        } else {
            path_in_volume
        };
        let is_new = fs::symlink_metadata(&destination).is_err()
            || fs::read_dir(&destination).is_ok_and(|mut entries| entries.next().is_none());
        make_folders(mount_point.volume, folder)?;
        let previous_upload = self.previous_upload.as_ref().map(AttachedMount::new).transpose()?;
        self.import_private_copy(mount_point, &destination, previous_upload.as_deref())?;

        // Copy the user's changes into the volume. The file `layer_note` names the upload that was
        // copied last.
        let layer_note = mount_point.layer_note(&self.part.subpath);
        let mut conflicts = None;
        let mut upload_owner = 0;
        if let Some((layer, files)) = &self.layer {
            let from = AttachedMount::new(files)?;
            upload_owner = fs::metadata(&*from)?.uid();
            conflicts =
                self.deliver(layer, &from, mount_point, &layer_note, previous_upload.as_deref())?;
        }
        let claim_note = layer_note.with_extension("claim");
        self.grant_write_access(mount_point, &destination, &claim_note, upload_owner, is_new)?;

        let opened = open_inside(mount_point.volume, path_in_volume)?;
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH;
        Ok((open_tree(opened, "", flags)?, conflicts))
    }

    /// Rescues a service's edits when an uploaded file moves into a volume.
    ///
    /// Suppose that the previous container had its own writable copy of `./app.ini`, and edited it.
    /// The new container mounts the file from a volume. This copies the edited file to
    /// `destination` in that volume, once. `previous_upload` is the file as it was before any
    /// edits.
    fn import_private_copy(
        &self,
        mount_point: &PartMountPoint,
        destination: &Path,
        previous_upload: Option<&Path>,
    ) -> io::Result<()> {
        let Some(private_copy) = &self.private_copy else { return Ok(()) };
        // An empty marker file, `HASH.took`, records that this service has imported this mount.
        let mount_hash =
            codec::fingerprint(format!("{} {}", self.service, self.declared_path).as_bytes());
        let done_marker = mount_point.metadata_folder.join(format!("{mount_hash:016x}.took"));
        if done_marker.exists() {
            return Ok(());
        }

        // The file was opened as a detached mount before `pivot_root`. Attach it, to give it a
        // path.
        let private_copy = AttachedMount::new(private_copy)?;
        let was_modified = match previous_upload {
            Some(original) => {
                !FileListing::of(original)?.has_same_content(&FileListing::of(&private_copy)?)
            }
            None => true,
        };
        // An unedited copy must not replace the volume's file, which may hold the edits of another
        // service.
        if was_modified || fs::symlink_metadata(destination).is_err() {
            // `make_way` clears the destination. It renames an existing file, or deletes it if the
            // copy has all of its content.
            copy::make_way(&private_copy, destination)?;
            copy::copy_file_or_link(&private_copy, destination, &fs::metadata(&*private_copy)?)?;
            durable::sync_tree(destination)?;
        }
        write_note(&done_marker, b"")
    }

    /// Lets the container's user (`writer`) write to the uploaded files at `destination`, by
    /// changing their owner if necessary. Does nothing if the mount is read-only or the user is
    /// unknown.
    ///
    /// Suppose that files were uploaded with uid 1000 (`upload_owner`), and `web` runs as uid 33.
    /// Then the files are given to uid 33, and `web 33` is written into the file at `claim_note`. A
    /// second service sees there that `web` came first, and leaves the owner alone. `is_new` says
    /// that `destination` was missing or empty until now.
    fn grant_write_access(
        &self,
        mount_point: &PartMountPoint,
        destination: &Path,
        claim_note: &Path,
        upload_owner: u32,
        is_new: bool,
    ) -> io::Result<()> {
        const ROOT: u32 = 0;
        let Some(writer) = mount_point.writer else { return Ok(()) };
        // Read which service came first, and with which uid. Without the file, this one is first.
        let claim = fs::read_to_string(claim_note).unwrap_or_default();
        let (first_service, claimed_uid) = claim.split_once(' ').unwrap_or((self.service, ""));
        let is_first_service = first_service == self.service;

        // List the owners whose files this service may take over. The first service may take them
        // from the uploader (1000), or from its own earlier user (33) if its user has changed. A
        // later service may take only root's files, or it would lock the first service out.
        let replaceable_owners = if is_first_service {
            vec![ROOT, claimed_uid.parse().unwrap_or(upload_owner)]
        } else {
            vec![ROOT]
        };
        let can_write = make_writable(
            destination,
            mount_point.container_path,
            writer,
            &replaceable_owners,
            is_new,
        )?;
        if !can_write {
            eprintln!(
                "disco: user {} cannot write to {}: it belongs to another user",
                writer.uid, self.declared_path
            );
        }

        // Write the file if it is missing, or if the first service now runs as a different user.
        if is_first_service && claimed_uid != writer.uid.to_string() {
            // Root can write anyway, so it leaves the files with their owner.
            let owner = if writer.uid == ROOT { upload_owner } else { writer.uid };
            fs::write(claim_note, format!("{first_service} {owner}"))?;
        }
        Ok(())
    }

    /// Copies the uploaded files at `from`, which belong to `layer`, into the volume, unless they
    /// are already there. Returns `None` if all changes were applied, and otherwise the files that
    /// were held back. Nothing is copied if that would overwrite the service's own changes without
    /// the user's consent. `disco restart` cannot ask for consent, and also never deletes files.
    ///
    /// The file `layer_note` names the layer that was delivered last. `previous_upload` has the
    /// files that were delivered last, for a volume that has no record of them.
    fn deliver(
        &self,
        layer: &str,
        from: &Path,
        mount_point: &PartMountPoint,
        layer_note: &Path,
        previous_upload: Option<&Path>,
    ) -> io::Result<Option<WithheldFiles>> {
        let below = Path::new(&self.part.subpath);
        let last_layer = fs::read_to_string(layer_note).ok();
        let to = &join(mount_point.volume, below);
        let is_missing = self.part.is_file && fs::symlink_metadata(to).is_err();
        let notes = DeliveryNotes::new(layer_note, self.consent_note(layer, mount_point));
        if !is_missing && last_layer.as_deref() == Some(layer) && !notes.in_progress.exists() {
            return Ok(None);
        }
        let newer_parts = self.delivered_newer_parts(mount_point);
        if !is_missing && newer_parts.iter().any(|outer| below.starts_with(outer)) {
            return Ok(None);
        }
        if last_layer.is_none() {
            write_note(&notes.restored, b"")?;
        }

        // Work out which files were delivered before, including by an interrupted delivery.
        let mut volume_listing = read_listing(&mount_point.metadata_folder.join(LISTING));
        let mut new = FileListing::of_layer(from)?;
        let mut last = volume_listing.subtree(below);
        let is_last_saved = !is_missing && last_layer.is_some() && !notes.in_progress.exists();
        if is_missing {
            last = FileListing::default();
        } else if last_layer.is_none() && last != new {
            recover_last_listing(&mut last, layer, from, to, &new, previous_upload)?;
        }
        notes.add_interrupted_delivery(&mut last, from, to)?;

        // Leave out the parts inside this one that have newer files, by listing them as unchanged.
        for newer in newer_parts {
            let Ok(inside) = newer.strip_prefix(below) else { continue };
            for listing in [&mut last, &mut new] {
                listing.remove(inside);
                listing.add(inside, volume_listing.subtree(newer));
            }
        }

        // Save that result, and mark the delivery as incomplete.
        let mut write_listing = |listing: &FileListing| {
            volume_listing.remove(below);
            volume_listing.add(below, listing.clone());
            write_note(&mount_point.metadata_folder.join(LISTING), &codec::encode(&volume_listing))
        };
        if !is_last_saved {
            write_listing(&last)?;
        }
        write_note(layer_note, b"")?;

        // A restart delivers only the changes that cannot harm the service's data. A missing file
        // is always delivered, because the container cannot start without it.
        let is_restart = self.part.is_from_restart.is_some() && !is_missing;
        let mut undeleted = Vec::new();
        if is_restart {
            let delivery = UploadDelivery { from, to, last: &last, new: &new };
            match delivery.plan_restart(&mount_point.paths_of_node(below))? {
                RestartPlan::Hold(limit, files) => {
                    return Ok(Some(self.conflict_report(&files, Some(notes.reason(limit)))));
                }
                RestartPlan::Deliver { target, left_files } => {
                    (new, undeleted) = (target, left_files)
                }
            }
        }

        // Stop if data of the service would be lost.
        let delivery = UploadDelivery { from, to, last: &last, new: &new };
        let conflicts = find_conflicts(&delivery, mount_point.container_path)?;
        // An interrupted delivery of these files has settled some of the conflicts already.
        let is_resumed = || fs::read(&notes.in_progress).is_ok_and(|it| it == codec::encode(&new));
        let report = self.conflict_report(&conflicts, None);
        let is_covered =
            self.part.overwrite.as_ref().is_some_and(|it| it.covers(report.fingerprint()));
        let may_overwrite =
            !is_restart && notes.has_unused_consent() && (is_covered || is_resumed());
        if !conflicts.is_empty() && !may_overwrite {
            let reason = is_restart.then(|| notes.reason(RestartLimit::Conflict));
            return Ok(Some(self.conflict_report(&conflicts, reason)));
        }

        self.back_up_and_apply(delivery, &conflicts, mount_point, &notes, &mut write_listing)?;
        // Without extended attributes, the user is asked more often after a move.
        let _ = lsetxattr(to, DELIVERED, layer.as_bytes(), XattrFlags::empty());
        write_listing(&new)?;
        if undeleted.is_empty() {
            return notes.finish(Some(layer)).map(|()| None);
        }
        notes.finish(None)?;
        Ok(Some(self.conflict_report(&undeleted, Some(RestartLimit::LeavesFiles))))
    }

    /// Returns the paths in the volume of those `newer_uploads` that the volume has already.
    fn delivered_newer_parts(&self, mount_point: &PartMountPoint) -> Vec<&Path> {
        let is_delivered = |newer: &&NewerUpload| {
            let layer = fs::read_to_string(mount_point.layer_note(&newer.subpath));
            layer.is_ok_and(|layer| layer == newer.layer.hex())
        };
        self.newer_uploads.iter().filter(is_delivered).map(|it| Path::new(&it.subpath)).collect()
    }

    /// Returns the path of the note that marks the user's consent to overwrite files with `layer`
    /// as used. Returns `None` if the user has not consented.
    fn consent_note(&self, layer: &str, mount_point: &PartMountPoint) -> Option<PathBuf> {
        let consent = self.part.overwrite.as_ref()?;
        let id = consent.id ^ codec::fingerprint(self.declared_path.as_bytes());
        Some(mount_point.metadata_folder.join(format!("{id:016x}-{layer}.agreed")))
    }

    /// Copies a new upload into the volume, after backing up the files that would be lost.
    /// `conflicts` are files that the service has changed, and that the user has agreed to
    /// overwrite.
    ///
    /// `delivery.last` lists the files of the previous upload, and `delivery.new` those of the new
    /// one. `write_listing` replaces the list of the previous upload on the disk.
    fn back_up_and_apply(
        &self,
        delivery: UploadDelivery,
        conflicts: &[PathBuf],
        mount_point: &PartMountPoint,
        notes: &DeliveryNotes,
        mut write_listing: impl FnMut(&FileListing) -> io::Result<()>,
    ) -> io::Result<()> {
        // The path of the uploaded file or folder inside the volume.
        let below = Path::new(&self.part.subpath);
        // If `app.db` is overwritten, the service's SQLite journal `app.db-wal` must go too. But
        // `apply` touches only files that differ between the previous and the new upload. So add
        // the volume's version of both files to `adjusted`, a copy of the previous upload's list.
        let mut adjusted = delivery.last.clone();
        let replaced = delivery.replace_whole_databases(conflicts, &mut adjusted)?;
        delivery.set_aside(&replaced, mount_point.metadata_folder, below)?;
        if !replaced.is_empty() {
            write_listing(&adjusted)?;
        }
        // Save what is about to be copied, so that the next start can handle an interruption.
        write_note(&notes.in_progress, &codec::encode(delivery.new))?;
        UploadDelivery { last: &adjusted, ..delivery }.apply()
    }

    /// Builds the report that tells the user which uploaded `files` were not copied into the
    /// volume. It has their count, and the paths of the first few as they appear in the project
    /// folder. The paths in `files` are relative to the uploaded folder.
    ///
    /// `disco restart` also uploads changed files, but under stricter rules than `disco up`: for
    /// example, it never deletes a file. If such a rule has held these files back, `restart_limit`
    /// says which one.
    fn conflict_report(
        &self,
        files: &[PathBuf],
        restart_limit: Option<RestartLimit>,
    ) -> WithheldFiles {
        let shown = |name: &PathBuf| {
            join(Path::new(self.declared_path), name).to_string_lossy().into_owned()
        };
        WithheldFiles {
            path: self.declared_path.to_owned(),
            count: files.len() as u64,
            names: files.iter().take(WithheldFiles::NAMES_MAX).map(shown).collect(),
            restart_limit,
        }
    }
}

/// The paths of the notes that track the delivery of an upload into one part.
struct DeliveryNotes<'a> {
    /// Names the layer that was delivered last. It is empty if that layer is unknown or was not
    /// delivered completely, so that the next start compares the files again.
    layer: &'a Path,
    /// Has the listing of the new upload while its files are being copied.
    in_progress: PathBuf,
    /// Exists from the moment that a volume is found without notes, until a delivery succeeds. Such
    /// a volume may be an old backup, which also lacks earlier uploads.
    restored: PathBuf,
    /// Exists once the user's consent to overwrite files has been used, because consent counts only
    /// once. `None` if the user has not consented.
    consent: Option<PathBuf>,
}

impl<'a> DeliveryNotes<'a> {
    fn new(layer: &'a Path, consent: Option<PathBuf>) -> Self {
        DeliveryNotes {
            layer,
            in_progress: layer.with_extension("begun"),
            restored: layer.with_extension("restored"),
            consent,
        }
    }

    fn has_unused_consent(&self) -> bool {
        self.consent.as_ref().is_some_and(|note| !note.exists())
    }

    /// Returns the reason to report when a restart holds files back because of `limit`.
    fn reason(&self, limit: RestartLimit) -> RestartLimit {
        if self.restored.exists() { RestartLimit::Restored } else { limit }
    }

    /// If a delivery into `to` was interrupted, adds the changes that it has completed to the
    /// listing `last`. `from` has the files of the current upload.
    fn add_interrupted_delivery(
        &self,
        last: &mut FileListing,
        from: &Path,
        to: &Path,
    ) -> io::Result<()> {
        if !self.in_progress.exists() {
            return Ok(());
        }
        UploadDelivery { from, to, last: &last.clone(), new: &read_listing(&self.in_progress) }
            .record_completed_changes(last)
    }

    /// Records that the delivery has ended. `complete_layer` is the delivered layer, or `None` if
    /// some of its changes were held back.
    fn finish(&self, complete_layer: Option<&str>) -> io::Result<()> {
        if self.restored.exists() {
            fs::remove_file(&self.restored)?;
        }
        if let Some(consent) = &self.consent {
            write_note(consent, b"")?;
        }
        if let Some(layer) = complete_layer {
            write_note(self.layer, layer.as_bytes())?;
        }
        fs::remove_file(&self.in_progress)
    }
}

/// Works out which files the previous upload has copied to `to`, a path in a volume, and stores
/// that list in `last`. This is needed if the volume's metadata folder does not say it, as after
/// the volume was moved or restored.
///
/// The new upload has the id `layer`. Its files are in the folder `from`, and are listed in `new`.
/// `previous_upload` is the path of the previous upload's files, if the node still has them.
fn recover_last_listing(
    last: &mut FileListing,
    layer: &str,
    from: &Path,
    to: &Path,
    new: &FileListing,
    previous_upload: Option<&Path>,
) -> io::Result<()> {
    // An extended attribute of `to` names the upload that was copied last. It survives a move.
    match (last_delivered_layer(to), previous_upload) {
        // The previous upload is the same as the new one.
        (Some(delivered), _) if delivered == layer => *last = new.clone(),
        (None, Some(previous_upload)) => *last = FileListing::of_layer(previous_upload)?,
        // Each folder in the volume also has an extended attribute with digests of the files that
        // were copied into it. Rebuild the list from those.
        _ => UploadDelivery { from, to, last: &FileListing::default(), new }
            .rebuild_last_listing(last)?,
    }
    Ok(())
}

/// Returns the paths at which `delivery` would destroy data of the service. The empty path stands
/// for the part itself, which the container mounts at `container_path`.
fn find_conflicts(delivery: &UploadDelivery, container_path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut conflicts = delivery.conflicts()?;
    if conflicts.is_empty() && delivery.replaces_file_with_journal(container_path)? {
        conflicts.push(PathBuf::new());
    }
    Ok(conflicts)
}

/// A volume whose files become a folder of another one.
pub(crate) struct OpenMerge {
    pub name: String,
    pub files: OwnedFd,
    pub metadata_folder: OwnedFd,
    pub subfolder: String,
}

impl OpenMerge {
    /// Copies this volume's files into `self.subfolder` of `volume`, together with the record of
    /// which files were uploaded. `notes` is the folder with the destination volume's metadata. A
    /// file there records the finished merge, so that it is not repeated.
    pub(in crate::container) fn carry_out(&self, volume: &Path, notes: &Path) -> io::Result<()> {
        let done_note = notes.join(&self.name);
        let below = Path::new(&self.subfolder);
        if done_note.exists() {
            return Ok(());
        }
        let from = AttachedMount::new(&self.files)?;
        let to = join(volume, below);
        let is_new = fs::read_dir(&to).map_or(true, |mut entries| entries.next().is_none());
        make_folders(volume, below)?;
        if is_new { copy::folder(&from, &to) } else { copy::entries(&from, &to) }?;
        durable::sync_tree(&to)?;
        let own_notes = AttachedMount::new(&self.metadata_folder)?;
        replaced::copy_from(&own_notes, notes, |_| Ok(()))?;
        replaced::move_out_of(&to, notes)?;
        let mut volume_listing = read_listing(&notes.join(LISTING));
        volume_listing.add(below, read_listing(&own_notes.join(LISTING)));
        write_note(&notes.join(LISTING), &codec::encode(&volume_listing))?;
        write_note(&done_note, b"")?;
        File::open(notes)?.sync_all()
    }
}

/// Reads a saved file listing. An unreadable listing is treated as empty, so every file that
/// differs counts as changed by the service.
fn read_listing(note: &Path) -> FileListing {
    fs::read(note).ok().and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default()
}

/// Tries to let the container write to `path`, a file or folder in a volume, and returns whether it
/// can. If it lacks permission, the files of the owner of `path` are given to the container's user.
/// That happens only if the caller allows it, by listing that owner's uid in `replaceable_owners`.
///
/// `container_path` is where the container mounts `path`, and `is_new` says that `path` was missing
/// or empty until now.
fn make_writable(
    path: &Path,
    container_path: &Path,
    container_user: &ProcessUser,
    replaceable_owners: &[u32],
    is_new: bool,
) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    let starts_as_root = container_user.uid == 0;
    // Many images start as root, and then run their server as another user, such as `postgres`. The
    // folder that the image itself has at `container_path` usually belongs to that user. So for new
    // files, take that folder's owner as the user who must be able to write.
    let (uid, gid) = if is_new
        && starts_as_root
        && let Ok(in_image) = fs::metadata(container_path)
    {
        (in_image.uid(), in_image.gid())
    } else {
        (container_user.uid, container_user.gid)
    };
    let groups = [&container_user.groups[..], &[gid]].concat();
    let writer = ProcessUser { uid, gid, groups, home: String::new() };

    // A file needs `rw-`, and a folder `rwx`.
    let needed_permissions = if metadata.is_dir() { 0o7 } else { 0o6 };
    let owner = metadata.uid();
    if owner == uid
        || writer.has_permissions(needed_permissions, (owner, metadata.gid(), metadata.mode()))
    {
        return Ok(true);
    }
    if replaceable_owners.contains(&owner) {
        copy::chown_recursively(path, Some(owner), (uid, gid))?;
        return Ok(true);
    }
    // The files keep their owner, so only root can write to them.
    Ok(starts_as_root)
}

/// Reads the name of the layer that was delivered last from the part's extended attribute. Unlike
/// the notes beside the volume, the attribute stays with a volume that is moved or restored.
fn last_delivered_layer(part: &Path) -> Option<String> {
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
