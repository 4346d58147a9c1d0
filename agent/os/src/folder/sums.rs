//! Computes checksums of a folder, so that two machines can compare their folders without
//! exchanging a list of all files.

use crate::plain_file;
use disco_model::volumes::{host_paths::FolderSize, local_files::PLACEHOLDERS};
use ring::digest::{Context, SHA256, digest};
use std::{
    fs,
    io::{self, Read},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
};

/// The sums of a missing or empty folder.
pub const EMPTY: [u64; 256] = [0; 256];
/// Limits on how much content is read, because a deploy waits for the result and the check repeats
/// every minute.
const READ_BYTES_MAX: u64 = 64 << 20;
const READ_FILES_MAX: u64 = 4_000;

/// Summarizes the folder `top`, so that it can be compared with its copy on another machine.
///
/// Spreads the files over 256 buckets by name, and returns the bytes in each bucket. If the copy
/// has fewer bytes in any bucket, it lacks data. With a single total, extra files could hide
/// missing ones. Also returns the total size, and a digest that shows whether the folders are
/// equal.
///
/// # Errors
/// This process may not list the folder, or the disk fails.
pub fn of(top: &Path) -> io::Result<(Vec<u64>, FolderSize)> {
    // Start with 0 bytes in each bucket.
    let mut sums = EMPTY.to_vec();
    let mut total = FolderSize::default();
    let mut files = 0;
    for_each_file(top, |path, name, metadata| {
        // One byte is added, so that empty files count.
        let bytes = metadata.len() + 1;
        let bucket = usize::from(digest(&SHA256, name.as_os_str().as_bytes()).as_ref()[0]);
        sums[bucket] = sums[bucket].saturating_add(bytes);

        // The total and the digest exclude `.git`, which differs even between faithful copies.
        if !is_in_git(name) {
            total.bytes = total.bytes.saturating_add(bytes);
            // Like rsync, this pass uses only the name, the length and the modification time.
            let reads_content = false;
            total.digest ^= hash(path, name, metadata, reads_content);
            files += 1;
        }
    })?;

    // If there are few enough files, replace that quick digest with one that covers their content.
    if files <= READ_FILES_MAX {
        // If the content exceeds `READ_BYTES_MAX`, read only the files up to `length_max`, and skip
        // the content of larger ones. Selecting by size gives the same files on both machines,
        // whatever the order of their walks.
        let length_max =
            if total.bytes <= READ_BYTES_MAX { READ_BYTES_MAX } else { READ_BYTES_MAX / files };
        total.digest = digest_with_contents(top, length_max)?;
    }
    Ok((sums, total))
}

/// Computes the digest of the folder `top` without `.git`, including the content of each file that
/// has at most `length_max` bytes.
fn digest_with_contents(top: &Path, length_max: u64) -> io::Result<u64> {
    let mut folder_digest = 0;
    for_each_file(top, |path, name, metadata| {
        if !is_in_git(name) {
            let reads_content = metadata.len() <= length_max;
            folder_digest ^= hash(path, name, metadata, reads_content);
        }
    })?;
    Ok(folder_digest)
}

fn is_in_git(name: &Path) -> bool {
    name.iter().any(|part| part == ".git")
}

/// Calls `visit` for each file and symbolic link in `top`, with its path, its name relative to
/// `top`, and its metadata. Skips the `PLACEHOLDERS` that a new disk or checkout has, and entries
/// that are deleted during the walk.
fn for_each_file(top: &Path, mut visit: impl FnMut(&Path, &Path, &fs::Metadata)) -> io::Result<()> {
    let mut add = |path: &Path, metadata: &fs::Metadata| {
        if metadata.is_file() || metadata.is_symlink() {
            visit(path, path.strip_prefix(top).unwrap_or(path), metadata);
        }
    };

    let mut folders = Vec::new();
    match unless_gone(fs::metadata(top))? {
        Some(metadata) if metadata.is_dir() => folders.push(top.to_owned()),
        Some(metadata) => add(top, &metadata),
        None => {}
    }
    while let Some(folder) = folders.pop() {
        for entry in unless_gone(fs::read_dir(folder))?.into_iter().flatten() {
            let entry = entry?;
            if PLACEHOLDERS.iter().any(|name| entry.file_name() == *name) {
                continue;
            }
            match unless_gone(entry.metadata())? {
                Some(metadata) if metadata.is_dir() => folders.push(entry.path()),
                Some(metadata) => add(&entry.path(), &metadata),
                None => {}
            }
        }
    }
    Ok(())
}

/// Hashes a file's name and length, and either its content or its modification time.
fn hash(path: &Path, name: &Path, metadata: &fs::Metadata, reads_content: bool) -> u64 {
    let mut context = Context::new(&SHA256);
    context.update(name.as_os_str().as_bytes());
    context.update(&metadata.len().to_le_bytes());
    // Always read a link's target, because few programs preserve the time of a link.
    let is_read =
        (reads_content || metadata.is_symlink()) && read(path, metadata, &mut context).is_ok();
    if !is_read {
        context.update(&metadata.mtime().to_le_bytes());
    }
    u64::from_le_bytes(*context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Feeds a file's content, or a link's target, into the hash.
fn read(path: &Path, metadata: &fs::Metadata, context: &mut Context) -> io::Result<()> {
    if metadata.is_symlink() {
        context.update(fs::read_link(path)?.as_os_str().as_bytes());
        return Ok(());
    }
    let mut file = plain_file::open(path)?.take(metadata.len());
    let mut piece = [0; 16 * 1024];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(()),
            length => context.update(&piece[..length]),
        }
    }
}

/// Returns whether a copy of a folder seems to have every file of the original in full length. Both
/// arguments are the bytes per bucket that `of` returns, and the copy must have at least as many
/// bytes in each bucket.
pub fn covers(copy: &[u64], original: &[u64]) -> bool {
    copy.len() == original.len() && copy.iter().zip(original).all(|(has, needs)| has >= needs)
}

/// Turns `NotFound` into `None`.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        os::unix::fs::FileExt,
        time::{Duration, UNIX_EPOCH},
    };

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
    fn an_edit_shows_in_a_folder_of_any_size_and_only_a_large_one_needs_equal_times() {
        for (bytes, others, is_read) in
            [(1 << 20, 1_500, true), (READ_BYTES_MAX, 1, false), (1, READ_FILES_MAX, false)]
        {
            let top = tempfile::tempdir().expect("a temporary folder");
            for number in 0..others {
                fs::write(top.path().join(number.to_string()), "").expect("the disk works");
            }
            let edited = |last: &[u8], seconds| {
                let file = fs::File::create(top.path().join("data")).expect("the disk works");
                file.write_all_at(last, bytes - 1).expect("the disk works");
                file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds)).expect("it is ours");
                of(top.path()).expect("the disk works").1
            };
            let original = edited(b"a", 1);
            assert_eq!(edited(b"a", 1), original);
            assert_ne!(edited(b"b", 2), original);
            assert_eq!(edited(b"a", 2) == original, is_read);
        }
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
