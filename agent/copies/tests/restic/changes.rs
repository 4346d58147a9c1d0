//! Tests that a copy has every change up to its pause, and none after it, however the changed data
//! is held.

use crate::{
    SECRET, back_up_now,
    files::{assert_same, describe, noise},
    folder, options, prepared, restic,
};
use disco_copies::{CopyOptions, Error, FolderStorage, RepositoryStorage, copy, restore};
use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::FileExt,
    path::Path,
    process::{Command, Stdio},
};

/// Makes a few changes that the seed chooses.
fn change(data: &Path, seed: u64) -> io::Result<()> {
    for &[what, folder, name, at, length] in noise(seed, 20).as_chunks().0 {
        let folder = data.join(["", "a", "a/b", "a.b"][usize::from(folder % 4)]);
        fs::create_dir_all(&folder)?;
        let path = folder.join(["0", "z"][usize::from(name % 2)]);
        let file = File::options().write(true).create(true).truncate(false).open(&path)?;
        let at = u64::from(at) * 17_001;
        let bytes = noise(seed, usize::from(length) * 5001);
        let about = file.metadata()?;
        match what % 9 {
            0 => file.set_len(at)?,
            1 => file.write_all_at(&bytes, about.len())?,
            2 => fs::rename(&path, data.join("z"))?,
            3 if folder != data => fs::remove_dir_all(folder)?,
            4 | 5 => file
                .write_all_at(&[what], at % about.len().max(1))
                .and_then(|()| file.set_modified(about.modified()?))?,
            _ => file.write_all_at(&bytes, at)?,
        }
    }
    Ok(())
}

#[test]
fn random_changes_before_and_after_the_pause_are_told_apart() {
    let around = folder();
    let (data, mut place) = prepared(around.path());
    for round in
        0..std::env::var("DISCO_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(20)
    {
        let mut expected = None;
        let mut pause = |pause| {
            change(&data, 2 * round + u64::from(pause))?;
            expected.get_or_insert_with(|| describe(&data));
            Ok(())
        };
        let copied =
            copy(&mut place, &SECRET, &[("data", &data)], &options(around.path()), &mut pause)
                .expect("a copy");
        let into = around.path().join("restored");
        restore(&mut place, &SECRET, &copied.snapshot, "data", &into).expect("a restored folder");
        assert_eq!(Some(describe(&into)), expected, "round {round}");
        fs::remove_dir_all(into).expect("it was restored");
    }
    restic(&place.0, &["check", "--read-data"]);
}

/// A write to a mapped page that is already dirty changes none of the file's timestamps.
#[test]
fn writes_to_a_memory_mapped_file_are_backed_up() {
    const WRITER: &str = "import mmap, os, sys\n\
        page = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 1)\n\
        while byte := os.read(0, 1): page[:] = byte; os.write(1, byte)";
    let around = folder();
    let (data, mut place) = prepared(around.path());
    fs::write(data.join("mapped"), "0").expect("the disk works");
    let mut writer = Command::new("python3")
        .args(["-c", WRITER])
        .arg(data.join("mapped"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("this test needs the program `python3`");
    let mut write = |byte: &[u8]| {
        writer.stdin.as_mut().expect("a pipe").write_all(byte)?;
        writer.stdout.as_mut().expect("a pipe").read_exact(&mut [0])
    };
    let restored = |place: &mut FolderStorage, snapshot: &str| {
        let into = around.path().join(snapshot);
        restore(place, &SECRET, snapshot, "data", &into).expect("a restored folder");
        fs::read_to_string(into.join("mapped")).expect("it was restored")
    };

    // Write before the backup, just before its pause, and just after it.
    write(b"1").expect("the writer runs");
    let mut pause = |begins| write(if begins { b"2" } else { b"3" });
    let first = copy(&mut place, &SECRET, &[("data", &data)], &options(around.path()), &mut pause)
        .expect("a copy");
    assert_eq!(restored(&mut place, &first.snapshot), "2");
    let second = back_up_now(&mut place, &data, around.path());
    assert_eq!(restored(&mut place, &second.snapshot), "3");
    assert!(writer.wait().expect("the writer ends with its input").success());
}

#[test]
fn a_full_disk_stops_a_copy_only_if_very_much_changes() {
    let around = folder();
    let (data, mut place) = prepared(around.path());
    let full = CopyOptions {
        spool_bytes_max: 0,
        ..options(&around.path().join("nothing can be written here"))
    };
    let mut attempt = |bytes: Vec<u8>| {
        copy(&mut place, &SECRET, &[("data", &data)], &full, &mut |pause| match pause {
            // The files are too small to be cloned.
            true => bytes
                .chunks(200_000)
                .enumerate()
                .try_for_each(|(name, part)| fs::write(data.join(name.to_string()), part)),
            false => Ok(()),
        })
    };
    let error = attempt(noise(1, 70 << 20)).expect_err("this does not fit into memory");
    assert!(
        matches!(error, Error::TooMuch { .. }) && error.to_string().contains("is nearly full"),
        "{error}"
    );
    let copied =
        attempt(noise(2, 36 << 20)).expect("one part is set aside, and the other waits in a pack");
    restore(&mut place, &SECRET, &copied.snapshot, "data", &around.path().join("restored"))
        .expect("a restored folder");
    assert_same(&data, &around.path().join("restored"));
}

#[test]
fn a_replaced_folder_is_read_again_but_not_stored_again() {
    let around = folder();
    let (data, mut place) = prepared(around.path());
    let [old, into] = ["old", "restored"].map(|name| around.path().join(name));
    fs::write(data.join("large"), noise(1, 5_000_000))
        .and_then(|()| fs::write(data.join("small"), "old"))
        .expect("files");
    let first = back_up_now(&mut place, &data, around.path());
    fs::rename(&data, &old).expect("the disk works");
    restore(&mut place, &SECRET, &first.snapshot, "data", &data).expect("a restored folder");
    let small = File::options().write(true).open(data.join("small")).expect("a file");
    small
        .write_all_at(b"new", 0)
        .and_then(|()| small.set_modified(fs::metadata(old.join("small"))?.modified()?))
        .expect("the disk works");
    for folder in [&data, &old] {
        let copied = back_up_now(&mut place, folder, around.path());
        assert!(copied.new_bytes < 5000, "{copied:?}");
        restore(&mut place, &SECRET, &copied.snapshot, "data", &into).expect("a restored folder");
        assert_same(folder, &into);
        fs::remove_dir_all(&into).expect("it was restored");
    }
}

/// Progress is reported between the two reads of a long chunk. This place changes a file just then.
struct Meddling<'a>(FolderStorage, &'a mut dyn FnMut());

impl RepositoryStorage for Meddling<'_> {
    fn put(&mut self, name: &str, length: u64, content: &mut dyn io::Read) -> io::Result<()> {
        self.0.put(name, length, content)
    }
    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.0.get(name, from, length)
    }
    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.0.list(folder)
    }
    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.0.delete(name)
    }
    fn has_processed(&mut self, _: u64) {
        self.1();
    }
}

#[test]
fn a_chunk_that_changes_between_its_two_reads_is_stored_under_its_true_digest() {
    let first = noise(1, 500_000);
    // The last one is the content of `a`, which is stored by then.
    let seconds = [
        noise(2, 500_000),
        first[..300_000].into(),
        first[..256 << 10].into(),
        Vec::new(),
        noise(3, 9),
    ];
    for second in seconds {
        let around = folder();
        let (data, folder) = prepared(around.path());
        fs::write(data.join("a"), noise(3, 9))
            .and_then(|()| fs::write(data.join("b"), &first))
            .expect("files");
        let mut chunks = 0;
        let mut change = || {
            chunks += 1;
            if chunks == 2 {
                fs::write(data.join("b"), &second).expect("the disk works");
            }
        };
        let mut place = Meddling(folder, &mut change);
        let options =
            CopyOptions { pause_max: std::time::Duration::ZERO, ..options(around.path()) };
        let copied = copy(&mut place, &SECRET, &[("data", &data)], &options, &mut |_| Ok(()))
            .expect("a copy");
        let into = around.path().join("restored");
        restore(&mut place.0, &SECRET, &copied.snapshot, "data", &into).expect("a restored folder");
        assert!(fs::read(into.join("b")).expect("a file") == second, "{} bytes", second.len());
        restic(&place.0.0, &["check", "--read-data"]);
    }
}
