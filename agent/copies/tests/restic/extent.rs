//! Tests large folders, large files and long histories.

use crate::{SECRET, back_up_now, folder, options, prepared, restic};
use disco_copies::{CopyOptions, FolderStorage, RepositoryStorage, check, copy, create, restore};
use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::{FileExt, symlink},
};

/// Counts requests. Like a real keeper, it deletes nothing.
struct Counted {
    folder: FolderStorage,
    requests: usize,
    /// Like a keeper with an older release, it lists no packs.
    is_old: bool,
}

impl RepositoryStorage for Counted {
    fn put(&mut self, name: &str, length: u64, content: &mut dyn Read) -> io::Result<()> {
        self.requests += 1;
        self.folder.put(name, length, content)
    }
    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.requests += 1;
        self.folder.get(name, from, length)
    }
    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.requests += 1;
        if self.is_old && folder.starts_with("data") {
            Ok(Vec::new())
        } else {
            self.folder.list(folder)
        }
    }
    fn delete(&mut self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

#[test]
fn requests_do_not_grow_with_the_number_of_copies() {
    let around = folder();
    let (data, folder) = prepared(around.path());
    let mut place = Counted { folder, requests: 0, is_old: false };
    let mut made = Vec::new();
    for round in 0..std::env::var("DISCO_ROUNDS")
        .ok()
        .and_then(|rounds| rounds.parse().ok())
        .unwrap_or(0)
        .max(80)
    {
        fs::write(data.join("file"), round.to_string()).expect("a file");
        place.requests = 0;
        create(&mut place, &SECRET).expect("it is there");
        let options = CopyOptions { parent: made.last().cloned(), ..options(around.path()) };
        made.push(
            copy(&mut place, &SECRET, &[("data", &data)], &options, &mut |_| Ok(()))
                .expect("a copy")
                .snapshot,
        );
        assert!(place.requests <= 55, "copy {round} took {} requests", place.requests);
    }
    restic(&place.folder.0, &["check", "--read-data"]);
    place.is_old = true;
    back_up_now(&mut place, &data, around.path());
    // The small index files stand in for a merged one.
    let (merged, _) = place
        .list("index")
        .expect("a list")
        .into_iter()
        .max_by_key(|(_, length)| *length)
        .expect("a file");
    place.folder.delete(&merged).expect("it is there");
    restore(&mut place, &SECRET, &made[3], "data", &around.path().join("restored"))
        .expect("a restored folder");
    assert_eq!(fs::read(around.path().join("restored/file")).expect("a file"), b"3");
}

#[test]
fn a_file_list_may_be_longer_than_any_buffer() {
    let around = folder();
    let (data, mut place) = prepared(around.path());
    // The chunks of this file take 70 MB in the list. The links cannot be compressed, so the list
    // is fetched in several parts.
    File::create(data.join("sparse"))
        .and_then(|file| file.write_all_at(b"end", 1 << 40))
        .expect("a sparse file");
    for number in 0..9000 {
        symlink(hex::encode(crate::noise(number, 500)), data.join(number.to_string()))
            .expect("a link");
    }
    assert!(back_up_now(&mut place, &data, around.path()).new_bytes > 4 << 20);
    let again = back_up_now(&mut place, &data, around.path());
    assert!(again.new_bytes < 5000 && again.bytes == (1 << 40) + 3, "{again:?}");
    assert_eq!(check(&mut place, &SECRET, &again.snapshot).expect("the copy is sound").files, 9001);
    restic(&place.0, &["check", "--read-data"]);
}
