//! Treats a SQLite database and its journals as one file when uploaded files are copied into a
//! volume (a "delivery"). `last` lists the previous upload, and `new` the current one.
//!
//! SQLite applies whatever journal it finds beside a database. A journal from the user's machine
//! would overwrite pages of the service's database, and the service's journal would corrupt the
//! user's database. See "Mispairing database files and hot journals" in SQLite's "How To Corrupt An
//! SQLite Database File".

use super::{Content, Entry, FileListing, UploadDelivery, listing_key, path_of};
use minicbor::bytes::ByteVec;
use std::{
    collections::BTreeSet,
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

const SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// Returns the other names among `X`, `X-wal`, `X-shm` and `X-journal`, given any one of them.
pub(super) fn companions(name: &ByteVec) -> Vec<ByteVec> {
    let is_file_name = |path: &&[u8]| path.last().is_some_and(|last| *last != b'/');
    let stripped = SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix.as_bytes()));
    let Some(database) = Some(stripped.unwrap_or(name)).filter(is_file_name) else {
        return Vec::new();
    };
    let all = [""].iter().chain(&SUFFIXES).map(|suffix| [database, suffix.as_bytes()].concat());
    all.map(ByteVec::from).filter(|companion| companion != name).collect()
}

impl UploadDelivery<'_> {
    /// Returns the SQLite files of the service that this delivery would mix with the user's.
    ///
    /// Suppose that the user uploads a new `app.db`, while the volume has an `app.db-wal` that the
    /// service wrote. SQLite would apply that journal to the wrong database, so `app.db-wal` is
    /// returned.
    pub(super) fn database_conflicts(&self) -> io::Result<Vec<PathBuf>> {
        let mut conflicts = Vec::new();
        for name in self.paths_changed_by_user() {
            let new_content = self.new.content(name);
            // If the user has deleted the entry, look at what it was in the previous upload.
            let content = new_content.or(self.last.content(name));
            if !matches!(content, Some(Content::File(_))) {
                continue;
            }

            let mut written_by_service = self.companions_written_by_service(name)?;
            if written_by_service.is_empty() {
                continue;
            }
            let is_up_to_date = self.content_in_volume(path_of(name))?.as_ref() == new_content;
            if !is_up_to_date {
                conflicts.append(&mut written_by_service);
            }
        }
        Ok(conflicts)
    }

    /// Returns the other files of the same database as `name` that the service has written. These
    /// are the ones whose content in the volume matches neither the previous nor the new upload.
    fn companions_written_by_service(&self, name: &ByteVec) -> io::Result<Vec<PathBuf>> {
        let mut written = Vec::new();
        for companion in companions(name) {
            // A suffix like `-journal` may make the name too long. Such a file counts as absent.
            let in_volume = self.content_in_volume_if_name_fits(&companion)?;
            let matches_an_upload = self.last.content(&companion) == in_volume.as_ref()
                || self.new.content(&companion) == in_volume.as_ref();
            if matches!(in_volume, Some(Content::File(_))) && !matches_an_upload {
                written.push(path_of(&companion).to_owned());
            }
        }
        Ok(written)
    }

    /// Returns whether the delivery replaces a singly mounted file that has a non-empty SQLite
    /// journal, which would corrupt the new file. The journal is outside of the mount: beside the
    /// file in the volume, or beside `container_path` in the container.
    pub(in crate::container) fn replaces_file_with_journal(
        &self,
        container_path: &Path,
    ) -> io::Result<bool> {
        // In a listing, the empty path stands for the mounted file itself.
        let top = listing_key(Path::new(""));
        let new = self.new.content(&top);
        if !matches!(new, Some(Content::File(_))) || self.last.content(&top) == new {
            return Ok(false);
        }

        let is_non_empty_file = |name: &ByteVec| {
            fs::symlink_metadata(path_of(name)).is_ok_and(|file| file.is_file() && file.len() > 0)
        };
        let has_journal =
            |database: &Path| companions(&listing_key(database)).iter().any(is_non_empty_file);
        if !has_journal(self.to) && !has_journal(container_path) {
            return Ok(false);
        }
        // Nothing is replaced if the file is missing from the volume, or already has the new
        // content.
        let current = self.content_in_volume(Path::new(""))?;
        Ok(current.is_some() && current.as_ref() != new)
    }

    /// Extends the overwriting of the files at `lost` to whole SQLite databases, because a database
    /// and its journals must be replaced together. Records the volume's current version of each of
    /// these files in `last`, the listing of the last delivery, so that the delivery replaces or
    /// deletes it. Returns `lost` and the added files.
    pub(in crate::container) fn replace_whole_databases(
        &self,
        lost: &[PathBuf],
        last: &mut FileListing,
    ) -> io::Result<Vec<PathBuf>> {
        let mut replaced = BTreeSet::from_iter(lost.iter().cloned());
        for name in lost.iter().map(|path| listing_key(path)) {
            if !matches!(self.content_in_volume(path_of(&name))?, Some(Content::File(_))) {
                continue;
            }
            for member in companions(&name).into_iter().chain([name]) {
                match self.content_in_volume_if_name_fits(&member)? {
                    Some(content @ Content::File(_)) => {
                        let permissions =
                            last.0.get(&member).map_or((0, 0, 0), |it| it.permissions);
                        replaced.insert(path_of(&member).to_owned());
                        last.0.insert(member, Entry { content, permissions });
                    }
                    None => _ = last.0.remove(&member),
                    Some(_) => {}
                }
            }
        }
        Ok(replaced.into_iter().collect())
    }

    /// Like `content_in_volume`, but returns `None` if the name is too long for the file system,
    /// which a suffix such as `-journal` can cause.
    fn content_in_volume_if_name_fits(&self, name: &ByteVec) -> io::Result<Option<Content>> {
        match self.content_in_volume(path_of(name)) {
            Err(error) if error.kind() == ErrorKind::InvalidFilename => Ok(None),
            now => now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_that_is_mounted_alone_conflicts_only_while_its_journal_has_content() {
        for (new, journal, conflicts) in
            [("2", "rows", true), ("2", "", false), ("1", "rows", false)]
        {
            let top = tempfile::tempdir().unwrap();
            let [from, to, at] = ["from", "to", "at"].map(|name| top.path().join(name));
            fs::write(&from, new).unwrap();
            fs::write(&to, "1").unwrap();
            fs::write(top.path().join("at-wal"), journal).unwrap();

            let [new, last] = [&from, &to].map(|path| FileListing::of(path).unwrap());
            let delivery = UploadDelivery { from: &from, to: &to, last: &last, new: &new };
            assert_eq!(delivery.replaces_file_with_journal(&at).unwrap(), conflicts);
        }
    }
}
