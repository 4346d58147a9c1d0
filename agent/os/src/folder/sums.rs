//! Sums up a folder, so that two machines can compare theirs without a list of all files.

use crate::plain_file;
use disco_model::volumes::{host_paths::FolderSize, local_files::PLACEHOLDERS};
use ring::digest::{Context, SHA256, digest};
use std::{
    fs,
    io::{self, Read},
    os::unix::ffi::OsStrExt,
    path::Path,
};

/// The sums of a missing or empty folder.
pub const EMPTY: [u64; 256] = [0; 256];
/// The contents of files up to this length count, unless a folder has too many to read each minute.
const SMALL_BYTES: u64 = 64 * 1024;
const SMALL_FILES_MAX: usize = 1_000;

/// The hash of a file's name chooses a sum, to which the file adds its length and one. So further
/// files in a copy hardly make up for missing ones.
///
/// The digest covers names, lengths and small contents. It and the size leave out times and `.git`,
/// which differ between true copies.
///
/// # Errors
/// This process may not look there, or the disk fails.
pub fn of(top: &Path) -> io::Result<(Vec<u64>, FolderSize)> {
    let mut sums = EMPTY.to_vec();
    let (mut of_names, mut of_contents, mut small_files) = (0, 0, 0);
    let mut bytes: u64 = 0;
    let mut add = |path: &Path, about: &fs::Metadata| {
        let name = path.strip_prefix(top).unwrap_or(path).as_os_str();
        let sum = &mut sums[usize::from(digest(&SHA256, name.as_bytes()).as_ref()[0])];
        if about.is_file() || about.is_symlink() {
            *sum = sum.saturating_add(about.len() + 1);
            if Path::new(name).iter().any(|part| part == ".git") {
                return;
            }
            bytes = bytes.saturating_add(about.len() + 1);
            of_names ^= hash(name.as_bytes(), &about.len().to_le_bytes());
            if about.len() <= SMALL_BYTES && small_files <= SMALL_FILES_MAX {
                small_files += 1;
                of_contents ^= hash(&content(path, about).unwrap_or_default(), name.as_bytes());
            }
        }
    };
    let mut folders = Vec::new();
    match unless_gone(fs::metadata(top))? {
        Some(about) if about.is_dir() => folders.push(top.to_owned()),
        Some(about) => add(top, &about),
        None => {}
    }
    while let Some(folder) = folders.pop() {
        for entry in unless_gone(fs::read_dir(folder))?.into_iter().flatten() {
            let entry = entry?;
            if PLACEHOLDERS.iter().any(|name| entry.file_name() == *name) {
                continue;
            }
            match unless_gone(entry.metadata())? {
                Some(about) if about.is_dir() => folders.push(entry.path()),
                Some(about) => add(&entry.path(), &about),
                None => {}
            }
        }
    }
    // All or none, because each machine lists in another order.
    let digest = if small_files > SMALL_FILES_MAX { of_names } else { of_names ^ of_contents };
    Ok((sums, FolderSize { bytes, digest }))
}

fn content(path: &Path, about: &fs::Metadata) -> io::Result<Vec<u8>> {
    if about.is_symlink() {
        return Ok(fs::read_link(path)?.into_os_string().into_encoded_bytes());
    }
    let mut bytes = Vec::new();
    plain_file::open(path)?.take(about.len()).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn hash(first: &[u8], second: &[u8]) -> u64 {
    let mut context = Context::new(&SHA256);
    context.update(first);
    context.update(second);
    u64::from_le_bytes(*context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Whether the copy seems to have each file of the original, in its full length.
pub fn covers(copy: &[u64], original: &[u64]) -> bool {
    copy.len() == original.len() && copy.iter().zip(original).all(|(has, needs)| has >= needs)
}

fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(files: &[(&str, &str)]) -> (Vec<u64>, FolderSize) {
        let top = tempfile::tempdir().expect("a temporary folder");
        fs::create_dir(top.path().join("in")).expect("the disk works");
        for (name, text) in files {
            fs::write(top.path().join(name), text).expect("the disk works");
        }
        of(top.path()).expect("the disk works")
    }

    fn sums(files: &[(&str, &str)]) -> Vec<u64> {
        listed(files).0
    }

    #[test]
    fn the_digest_shows_an_edit_or_a_renaming_of_the_same_length() {
        let original = listed(&[("a", "1"), ("in/b", "2")]).1;
        assert_eq!(listed(&[("in/b", "2"), ("a", "1"), ("in/.git", "x")]).1, original);
        assert_ne!(listed(&[("a", "2"), ("in/b", "1")]).1, original);
        assert_ne!(listed(&[("a", "1"), ("in/c", "2")]).1, original);
    }

    #[test]
    fn a_copy_may_have_more_files_but_none_missing_or_cut_short() {
        let original = sums(&[("a", ""), ("in/b", "four"), (".gitkeep", "")]);
        assert!(covers(&sums(&[("a", ""), ("in/b", "four"), ("c", "")]), &original));
        assert!(!covers(&sums(&[("in/b", "four")]), &original));
        assert!(!covers(&sums(&[("a", ""), ("in/b", "fo")]), &original));
        assert!(!covers(&sums(&[("a", ""), ("c", "much longer")]), &original));
        assert_eq!(sums(&[]), EMPTY);
    }
}
