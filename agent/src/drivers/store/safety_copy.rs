//! Keeps a copy of a store whose content is about to be replaced, because it may have writes that
//! no other node has.

use disco_model::cluster::state_comparison::SET_ASIDE;
use disco_os::process::sync_folder_of;
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// After this many copies, each new one replaces the last, so that a node whose state is replaced
/// again and again does not fill its disk.
const COPIES_MAX: u32 = 8;

/// Makes a durable copy of the store's file before its content is replaced, and returns the copy's
/// path. Once there are `COPIES_MAX` copies, the last is overwritten. Call this only between
/// transactions.
pub(super) fn copy(store: &Path) -> io::Result<PathBuf> {
    let folder = store.with_file_name(SET_ASIDE);
    fs::create_dir_all(&folder)?;
    sync_folder_of(&folder)?;
    let numbered = |number| folder.join(format!("store-{number}.redb"));
    let path = (1..COPIES_MAX)
        .map(numbered)
        .find(|path| !path.exists())
        .unwrap_or_else(|| numbered(COPIES_MAX));
    let unfinished = folder.join("unfinished");
    fs::copy(store, &unfinished).inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
    File::open(&unfinished)?.sync_all()?;
    fs::rename(&unfinished, &path)?;
    sync_folder_of(&path)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_copies_and_the_newest_stay() {
        let folder = tempfile::tempdir().expect("a folder can be made");
        let store = folder.path().join("store.redb");
        for content in 0..10 {
            fs::write(&store, [content]).expect("the disk works");
            copy(&store).expect("the disk works");
        }
        let files =
            fs::read_dir(folder.path().join(SET_ASIDE)).expect("the folder exists").flatten();
        let mut kept: Vec<u8> =
            files.flat_map(|file| fs::read(file.path()).expect("the copy is readable")).collect();
        kept.sort_unstable();
        assert_eq!(kept, [0, 1, 2, 3, 4, 5, 6, 9]);
    }
}
