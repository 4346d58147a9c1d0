//! Sums up a folder, so that two machines can compare theirs without a list of all files.

use disco_model::volumes::local_files::PLACEHOLDERS;
use ring::digest::{SHA256, digest};
use std::{fs, io, os::unix::ffi::OsStrExt, path::Path};

/// The sums of a missing or empty folder.
pub const EMPTY: [u64; 256] = [0; 256];

/// The hash of a file's name chooses a sum, to which the file adds its length and one. So further
/// files in a copy hardly make up for missing ones.
///
/// # Errors
/// This process may not look there, or the disk fails.
pub fn of(top: &Path) -> io::Result<Vec<u64>> {
    let mut sums = EMPTY.to_vec();
    let mut add = |path: &Path, about: &fs::Metadata| {
        let name = path.strip_prefix(top).unwrap_or(path).as_os_str();
        let sum = &mut sums[usize::from(digest(&SHA256, name.as_bytes()).as_ref()[0])];
        if about.is_file() || about.is_symlink() {
            *sum = sum.saturating_add(about.len() + 1);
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
    Ok(sums)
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

    fn sums(files: &[(&str, &str)]) -> Vec<u64> {
        let top = tempfile::tempdir().expect("a temporary folder");
        fs::create_dir(top.path().join("in")).expect("the disk works");
        for (name, text) in files {
            fs::write(top.path().join(name), text).expect("the disk works");
        }
        of(top.path()).expect("the disk works")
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
