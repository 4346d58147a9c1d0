//! Decides which of the user's uploaded changes `disco restart` may copy ("deliver") into a volume.
//! `last` lists the previous upload, and `new` the current one.
//!
//! A restart asks no questions, and the user's folder may hold leftovers of a local test run. So a
//! restart deletes nothing, and adds files only to a folder that no service has changed.

use super::{Content, FileListing, UNFINISHED, UploadDelivery, join, listing_key, path_of, sqlite};
use disco_model::volumes::local_part::RestartLimit;
use minicbor::bytes::ByteVec;
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

pub(in crate::container) enum RestartPlan {
    /// Nothing is delivered, because of these files.
    Hold(RestartLimit, Vec<PathBuf>),
    /// Deliver `target` in place of the new listing, unless it conflicts with the service's
    /// changes. It still has the `left_files`, which the user has deleted.
    Deliver { target: FileListing, left_files: Vec<PathBuf> },
}

impl UploadDelivery<'_> {
    /// Decides which of the user's changes `disco restart` may deliver to the volume. A restart
    /// asks no questions, so it deletes nothing, and adds files only if no service has changed the
    /// destination.
    ///
    /// `paths_of_node` are the mount points and other folders that the node creates in the
    /// destination. They do not count as changes of a service.
    pub(in crate::container) fn plan_restart(
        &self,
        paths_of_node: &[PathBuf],
    ) -> io::Result<RestartPlan> {
        // Sort the changes by what they would do in the volume.
        let mut undeleted = BTreeSet::new();
        let mut written = BTreeSet::new();
        let mut added = Vec::new();
        let mut in_the_way = Vec::new();
        for name in self.paths_changed_by_user() {
            let path = path_of(name).to_owned();
            match (self.content_in_volume(&path)?, self.new.content(name)) {
                (current, new) if current.as_ref() == new => {}
                (Some(Content::Other), _) | (None, None | Some(Content::Folder)) => {}
                (Some(_), None) => _ = undeleted.insert(name),
                (Some(current), Some(new))
                    if (current == Content::Folder) != (*new == Content::Folder) =>
                {
                    in_the_way.push(path)
                }
                (current, Some(_)) => {
                    written.insert(name);
                    if current.is_none() || self.last.content(name).is_none() {
                        added.push(path);
                    }
                }
            }
        }

        // An undeleted SQLite journal would corrupt the new version of its database.
        let has_new_companion = |name: &ByteVec| {
            sqlite::companions(name).iter().any(|companion| written.contains(companion))
        };
        let stale = undeleted.iter().filter(|name| has_new_companion(name));
        in_the_way.extend(stale.map(|name| path_of(name).to_owned()));
        if !in_the_way.is_empty() {
            return Ok(RestartPlan::Hold(RestartLimit::NeedsDeletion, in_the_way));
        }
        if !added.is_empty() && (self.has_new_entries(paths_of_node)? || self.has_edits()?) {
            return Ok(RestartPlan::Hold(RestartLimit::AddsFiles, added));
        }

        // Keep the undeleted files in the listing, so that the next `disco up` deletes them. In the
        // report, leave out the folders that contain other undeleted entries.
        let mut target = self.new.clone();
        target.0.extend(undeleted.iter().map(|name| ((*name).clone(), self.last.0[*name].clone())));
        let paths = || undeleted.iter().map(|name| path_of(name));
        let folders = BTreeSet::from_iter(paths().filter_map(Path::parent));
        let left_files = paths().filter(|path| !folders.contains(path)).map(Path::to_owned);
        Ok(RestartPlan::Deliver { target, left_files: left_files.collect() })
    }

    /// Returns whether a service has created a file or folder in `self.to`, the upload's
    /// destination in the volume. Entries of the previous upload do not count. Nor do
    /// `mount_points` and their parent folders, which Disco has created.
    ///
    /// Stops at the first such entry, so the work is bounded by the size of the upload, however
    /// large the volume is.
    fn has_new_entries(&self, mount_points: &[PathBuf]) -> io::Result<bool> {
        if !self.to.is_dir() {
            return Ok(false);
        }

        // Walk the tree by paths relative to `self.to`, starting with the empty path.
        let mut folders = vec![PathBuf::new()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(join(self.to, &folder))? {
                let entry = entry?;
                let name = folder.join(entry.file_name());
                let is_folder = entry.file_type()?.is_dir();

                // A mount point is a folder or an empty file.
                let is_for_mount_point = mount_points.iter().any(|path| path.starts_with(&name))
                    && (is_folder || entry.metadata()?.len() == 0);
                let is_delivered = self.last.content(&listing_key(&name)).is_some();
                let is_unfinished = entry.file_name().to_string_lossy().starts_with(UNFINISHED);
                if !is_for_mount_point && !is_delivered && !is_unfinished {
                    return Ok(true);
                }
                if is_folder {
                    folders.push(name);
                }
            }
        }
        Ok(false)
    }

    /// Whether a service has changed or deleted something that was delivered.
    fn has_edits(&self) -> io::Result<bool> {
        for (name, entry) in &self.last.0 {
            if self.content_in_volume(path_of(name))?.as_ref() != Some(&entry.content) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::folder, *};

    #[test]
    fn a_restart_deletes_nothing_and_adds_files_only_to_an_unchanged_folder() {
        // Delivered last, in the volume, new; the outcome, and the volume afterwards.
        for (last, volume, new, outcome, after) in [
            ("app=1", "app=1 cache/app=own", "app=2", "left:", "app=2 cache/app=own"),
            ("a=1", "a=1", "a=2 d/b=1", "left:", "a=2 d/b=1"),
            ("a=1 b=1 d/c=1", "a=1 b=own d/c=1", "a=2", "left: b d/c", "a=2 b=own d/c=1"),
            ("a=1 b=1", "a=1", "a=2", "left:", "a=2"),
            ("a=1 old=1", "a=1 old=1", "a=1 new=1", "left: old", "a=1 new=1 old=1"),
            ("db=1", "db=own", "db=1 db-wal=2", "AddsFiles: db-wal", "db=own"),
            ("a=1", "a=1 own=", "a=2 b=1", "AddsFiles: b", "a=1 own="),
            ("a=1 b=1", "a=1", "a=1 b=1 c=1", "AddsFiles: c", "a=1"),
            ("a=1 b=1", "a=1", "a=1 b=2", "AddsFiles: b", "a=1"),
            ("d/a=1", "d/a=1 d/own=1", "d/a=1 b=1", "AddsFiles: b", "d/a=1 d/own=1"),
            ("a=1", "a=1", "a/b=1", "NeedsDeletion: a", "a=1"),
            ("d/a=1", "d/a=1", "d=1", "NeedsDeletion: d", "d/a=1"),
            ("db=1 db-wal=1", "db=1 db-wal=1", "db=2", "NeedsDeletion: db-wal", "db=1 db-wal=1"),
            ("db=1", "db=1 db-wal=own", "db=2", "lost: db-wal", "db=1 db-wal=own"),
            // What the node has created is no change of the service.
            ("a=1", "a=1 m/point=", "a=1 b=1", "left:", "a=1 b=1 m/point="),
            ("a=1", "a=1 m/point= m/own=", "a=1 b=1", "AddsFiles: b", "a=1 m/point= m/own="),
        ] {
            let case = format!("{last} | {volume} | {new}");
            let top = tempfile::tempdir().unwrap();
            let [from, to] = ["from", "to"].map(|name| top.path().join(name));
            let [after, last, new] = [after, last, new].map(|files| {
                folder(&from, files);
                FileListing::of(&from).unwrap()
            });
            folder(&to, volume);

            let delivery = UploadDelivery { from: &from, to: &to, last: &last, new: &new };
            let paths_of_node = [PathBuf::from("m/point")];
            let (word, files) = match delivery.plan_restart(&paths_of_node).unwrap() {
                RestartPlan::Hold(limit, files) => (format!("{limit:?}"), files),
                RestartPlan::Deliver { target, left_files } => {
                    let delivery = UploadDelivery { new: &target, ..delivery };
                    let lost = delivery.conflicts().unwrap();
                    if lost.is_empty() {
                        delivery.apply().unwrap();
                        ("left".into(), left_files)
                    } else {
                        ("lost".into(), lost)
                    }
                }
            };

            let named =
                files.iter().fold(word + ":", |text, it| format!("{text} {}", it.display()));
            assert_eq!(named, outcome, "{case}");
            assert_eq!(FileListing::of(&to).unwrap(), after, "{case}");
        }
    }
}
