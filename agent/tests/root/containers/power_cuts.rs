//! Tests that copied files survive a power cut. The disk is a loop device, and the cut is a copy of
//! its backing file, which lacks everything that the kernel has not written yet.

use crate::containers::device::{Unmount, attach, make_ext4};
use disco_os::{
    archive::{
        pack::{END, write},
        place::{Owners, Shape, place},
        tar::{Entry, Kind},
    },
    folder::durable,
};
use rustix::mount::{MountFlags, mount};
use std::{
    fs::{self, File},
    io::{self, Read, Seek as _},
    path::{Path, PathBuf},
};

/// A mounted ext4 file system of 64 MiB.
struct Disk {
    mounted: Unmount,
    content: File,
    _folder: tempfile::TempDir,
}

impl Disk {
    fn new() -> Disk {
        let content = tempfile::tempfile().expect("a temporary file");
        content.set_len(64 << 20).expect("the disk works");
        Disk::mount(content, make_ext4)
    }

    fn mount(content: File, prepare: fn(&str)) -> Disk {
        let (_open, device) = attach(&content);
        prepare(&device);
        let folder = tempfile::tempdir().expect("a temporary folder");
        // Without this option, ext4 itself writes a file that is renamed over another one.
        mount(&*device, folder.path(), "ext4", MountFlags::empty(), c"noauto_da_alloc")
            .expect("this test needs root");
        Disk { mounted: Unmount(folder.path().into()), content, _folder: folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.mounted.0.join(name)
    }

    /// Returns the disk as it is after a power cut at the worst moment: all changes of names are in
    /// the journal, but no content that was not synced. The file `unsynced` shows that.
    fn after_power_cut(&self) -> Disk {
        let _ = fs::remove_file(self.path("unsynced"));
        fs::write(self.path("unsynced"), "lost").expect("the disk works");
        File::open(self.path(".")).and_then(|top| top.sync_all()).expect("the disk works");
        self.as_written()
    }

    /// Returns the disk as it is after a power cut right now.
    fn as_written(&self) -> Disk {
        let mut copy = tempfile::tempfile().expect("a temporary file");
        (&self.content).rewind().expect("the disk works");
        io::copy(&mut &self.content, &mut copy).expect("the disk works");
        Disk::mount(copy, |_| {})
    }
}

/// An archive of the folder `site` with `count` files that all contain `text`.
fn site(count: usize, text: &str) -> Vec<u8> {
    let mut archive = Vec::new();
    let folder = Entry { path: "site".into(), kind: Kind::Folder, mode: 0o755, ..Entry::default() };
    write(&mut archive, &folder, &mut io::empty()).expect("it is in memory");
    for number in 0..count {
        let (path, size) = (format!("site/{number}").into(), text.len() as u64);
        let file = Entry { path, size, mode: 0o644, ..Entry::default() };
        write(&mut archive, &file, &mut text.as_bytes()).expect("it is in memory");
    }
    archive.extend(END);
    archive
}

fn copy(archive: impl Read, to: &Path) -> io::Result<u64> {
    place(archive, to, Shape::One, Owners::CurrentUser)
}

/// How many of the `count` files in `site` contain `text`.
fn files_with(disk: &Disk, count: usize, text: &str) -> usize {
    let read = |number| fs::read_to_string(disk.path(&format!("site/{number}")));
    (0..count).filter(|number| read(*number).is_ok_and(|content| content == text)).count()
}

/// An empty input that calls a function when it is read.
struct Moment<F>(F);

impl<F: FnMut()> Read for Moment<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        (self.0)();
        Ok(0)
    }
}

#[test]
fn after_a_power_cut_each_copied_file_is_the_old_or_the_new_one() {
    let mut has_lost_a_write = false;
    // A few files are synced one by one. The larger copy takes two batches.
    for (count, new_at_cut) in [(5, 0), (2_500, 2_048)] {
        let disk = Disk::new();
        let mut cut_power = || {
            let after = disk.after_power_cut();
            has_lost_a_write |= fs::read(after.path("unsynced")).is_ok_and(|it| it.is_empty());
            ["old", "new"].map(|text| files_with(&after, count, text))
        };
        copy(&site(count, "old")[..], &disk.path(".")).expect("the disk works");
        durable::sync_tree(&disk.path("site")).expect("the disk works");
        assert_eq!(cut_power(), [count, 0]);

        let archive = site(count, "new");
        let (before, after) = archive.split_at(archive.len() - END.len() - 1_024);
        let cut = Moment(|| assert_eq!(cut_power(), [count - new_at_cut, new_at_cut]));
        copy(before.chain(cut).chain(after), &disk.path(".")).expect("the disk works");
        assert_eq!(cut_power(), [0, count]);
    }
    assert!(has_lost_a_write, "the power cuts must lose what was not synced");
}

#[test]
fn a_finished_copy_survives_a_power_cut() {
    // A few files are synced one by one, and many together.
    for count in [1, 5, 500] {
        let disk = Disk::new();
        for text in ["new", "replaced"] {
            copy(&site(count, text)[..], &disk.path(".")).expect("the disk works");
            assert_eq!(files_with(&disk.as_written(), count, text), count, "{count} {text}");
        }
    }
}

#[test]
fn files_are_replaced_on_a_disk_without_room_for_a_second_copy_of_all() {
    let disk = Disk::new();
    let room = rustix::fs::statvfs(disk.path(".")).expect("it is mounted");
    let count = 40;
    let bytes = (room.f_bavail * room.f_frsize) as usize / (count + 4);
    for letter in ["a", "b"] {
        let text = letter.repeat(bytes);
        copy(&site(count, &text)[..], &disk.path(".")).expect("each file has room");
        assert_eq!(files_with(&disk, count, &text), count);
    }
}

#[test]
fn a_copy_that_breaks_off_keeps_its_complete_files_and_leaves_no_others() {
    let disk = Disk::new();
    copy(&site(100, "old")[..], &disk.path(".")).expect("the disk works");
    // The folder's header, 60 files, and the first byte of the next one.
    let part = &site(100, "new")[..512 + 60 * 1_024 + 513];
    copy(part, &disk.path(".")).expect_err("the archive is cut off");
    assert_eq!(["old", "new"].map(|text| files_with(&disk, 100, text)), [40, 60]);
    assert_eq!(fs::read_dir(disk.path("site")).expect("it exists").count(), 100);
}

#[test]
fn later_entries_of_an_archive_see_the_files_that_wait_in_a_batch() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    copy(&site(2, "old")[..], folder.path()).expect("the disk works");
    let mut archive = site(2, "new");
    archive.truncate(archive.len() - END.len());
    for (path, kind, link) in
        [("site/hard", Kind::HardLink, "site/0"), ("site/1", Kind::Symlink, "0")]
    {
        let entry = Entry { path: path.into(), kind, link: link.into(), ..Entry::default() };
        write(&mut archive, &entry, &mut io::empty()).expect("it is in memory");
    }
    archive.extend(END);
    copy(&archive[..], folder.path()).expect("the disk works");
    assert_eq!(fs::read(folder.path().join("site/hard")).expect("it exists"), b"new");
    assert!(folder.path().join("site/1").is_symlink());
}
