//! Tests the unpacking of image layers. For a valid layer, the unpacked files must match the
//! archive. A malicious layer must not reach files outside its folder. These tests need root,
//! because otherwise the unpacked files would belong to ids from /etc/subuid, which this process
//! cannot use.

use crate::images::{
    archive::{Archive, DEVICE, Entry, FIFO, FILE, PLAIN, gzip},
    registry::digest,
    rig::{Rig, processes},
};
use disco_model::base::digest::Digest;
use disco_os::syscall;
use std::{
    fs::{self, Metadata},
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::Path,
    process::Command,
};
use testkit::wait::{BOUND, until};

/// Unpacks an archive and returns the layer's folder.
fn unpack(rig: &Rig, archive: Archive, below: &[Digest]) -> Result<std::path::PathBuf, String> {
    let archive = archive.end();
    let digest = digest(&archive);
    rig.unpack(&gzip(&archive), digest, below, usize::MAX).map(|()| rig.layer(&digest))
}

fn about(path: &Path) -> Metadata {
    fs::symlink_metadata(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn attribute(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = vec![0; 100];
    let length = rustix::fs::lgetxattr(path, name, &mut value[..]).ok()?;
    value.truncate(length);
    Some(value)
}

#[test]
fn files_are_as_the_archive_says() {
    let rig = Rig::new();
    let long = format!("{}/file", ["deep"; 60].join("/"));
    let archive = Archive::default()
        .folder("./", 0o750, 3)
        .folder("bin/", 0o555, 0)
        .add(Entry { path: "bin/su", mode: 0o4755, owner: 33, content: b"#!", ..PLAIN })
        .hard("bin/other", "bin/su")
        .link("bin/link", "/bin/su")
        .add(Entry { path: "pipe", kind: FIFO, mode: 0o620, ..PLAIN })
        .with(&[
            ("path", &long),
            ("SCHILY.xattr.user.note", "a\nb"),
            ("mtime", "1234567890.5"),
            ("uid", "70000"),
        ])
        .file("short", "long")
        .add(Entry { path: "zeros", content: &vec![0; 8 << 20], ..PLAIN })
        .file("twice", "old")
        .file("twice", "new");
    let layer = unpack(&rig, archive, &[]).expect("the archive is valid");
    let has = |name: &str, mode: u32, owner: u32| {
        let about = about(&layer.join(name));
        assert_eq!(format!("{:o}", about.mode() & 0o7777), format!("{mode:o}"), "{name}");
        assert_eq!(about.uid(), owner, "{name}");
        about
    };
    has("", 0o750, 3);
    assert_eq!(
        has("bin", 0o555, 0).mtime(),
        1_600_000_000,
        "the folder's time must not change when files are written into it"
    );
    assert_eq!(has("bin/su", 0o4755, 33).ino(), has("bin/other", 0o4755, 33).ino());
    assert_eq!(
        fs::read_link(layer.join("bin/link")).expect("the file is a link"),
        Path::new("/bin/su")
    );
    assert!(has("pipe", 0o620, 0).file_type().is_fifo());
    assert_eq!(has(&long, 0o644, 70_000).mtime(), 1_234_567_890);
    assert_eq!(attribute(&layer.join(&long), "user.note").as_deref(), Some(&b"a\nb"[..]));
    let zeros = has("zeros", 0o644, 0);
    assert!(zeros.len() == 8 << 20 && zeros.blocks() < 1000, "zeros must use no disk space");
    assert_eq!(fs::read(layer.join("twice")).expect("the file exists"), b"new");
    assert!(!layer.join("short").exists());
}

#[test]
fn whiteouts_and_folders_that_an_archive_does_not_describe_have_the_form_that_overlayfs_needs() {
    let rig = Rig::new();
    let below = Archive::default()
        .folder("tmp", 0o1777, 0)
        .folder("data", 0o700, 999)
        .folder("data/sub", 0o711, 998);
    let below_digest = digest(&below.clone().end());
    unpack(&rig, below, &[]).expect("the archive is valid");
    let archive = Archive::default()
        .file("tmp/x", "")
        .file("data/sub/.wh.gone", "")
        .file("new/file", "")
        .file("empty/.wh..wh..opq", "")
        .file(".wh.again", "")
        .folder("again", 0o700, 0)
        .folder("both", 0o555, 0)
        .file(".wh.both", "")
        .file(".wh..wh.plnk", "");
    let layer = unpack(&rig, archive, &[below_digest]).expect("the archive is valid");
    for (name, mode, owner) in
        [("tmp", 0o1777, 0), ("data", 0o700, 999), ("data/sub", 0o711, 998), ("new", 0o755, 0)]
    {
        let about = about(&layer.join(name));
        assert_eq!((about.mode() & 0o7777, about.uid()), (mode, owner), "{name}");
    }
    let gone = about(&layer.join("data/sub/gone"));
    assert!(
        gone.file_type().is_char_device() && gone.rdev() == 0,
        "an overlayfs whiteout must be the character device 0:0"
    );
    for (name, is_opaque) in [("empty", true), ("again", true), ("both", true), ("new", false)] {
        assert_eq!(
            attribute(&layer.join(name), "trusted.overlay.opaque").is_some(),
            is_opaque,
            "{name}"
        );
    }
    assert_eq!(about(&layer.join("both")).mode() & 0o7777, 0o555);
    assert_eq!(
        fs::read_dir(&layer).expect("the folder exists").count(),
        6,
        "the folder must have no other files"
    );
}

#[test]
fn no_archive_changes_files_outside_its_layer() {
    let rig = Rig::new();
    let victim = rig.path().join("victim");
    fs::create_dir(&victim)
        .and_then(|()| fs::write(victim.join("v"), "intact"))
        .expect("the disk works");
    let outside = victim.display().to_string();
    let file = victim.join("v").display().to_string();
    let up = format!("{}{outside}", "../".repeat(30));
    let new = Archive::default;
    let deep = ["d"; 300].join("/");
    let refused = [
        (new().file("../../../victim/v", "bad"), "`..`"),
        (new().file("a/../../v", "bad"), "`..`"),
        (new().link("a", &outside).file("a/v", "bad"), "a/v"),
        (new().link("a", &up).file("a/v", "bad"), "a/v"),
        (new().link("p", "/proc/self/cwd").file("p/evil", "bad"), "p/evil"),
        (new().hard("h", "../../../victim/v"), "`..`"),
        (new().hard("h", &file), "cannot link"),
        (new().link("a", &outside).hard("h", "a/v"), "cannot link"),
        (new().hard("h", ""), "links to nothing"),
        (new().file(".wh...", ""), "not a file"),
        (new().file("a/.wh..", ""), "not a file"),
        (new().file("a/.wh.", ""), "not a file"),
        (new().folder("a", 0o755, 0).file("a", "x"), "already has a folder"),
        (new().with(&[("path", &deep)]).file("x", ""), "nested too deeply"),
        (new().with(&[("path", &"n".repeat(300))]).file("x", ""), "too long"),
        (new().with(&[("GNU.sparse.major", "1")]).file("x", ""), "--sparse"),
        (new().add(Entry { path: "x", kind: b'S', ..PLAIN }), "--sparse"),
        (new().add(Entry { path: "x", kind: b'?', ..PLAIN }), "unknown kind"),
        (
            new().add(Entry { path: "././@LongLink", kind: b'L', size: Some(400 << 20), ..PLAIN }),
            "419430400 bytes",
        ),
        (
            new().add(Entry { path: "x", kind: FILE, size: Some(1 << 32), ..PLAIN }),
            "ends within a file",
        ),
        (Archive(vec![b'x'; 4096]), "checksum"),
    ];
    for (number, (archive, words)) in refused.into_iter().enumerate() {
        let why = unpack(&rig, archive, &[]).expect_err(words);
        assert!(why.contains(words), "{number}, {words:?}: {why}");
    }
    assert_eq!(rig.layers().len(), 0, "a refused layer must leave no files");

    let name = format!("{outside}/v");
    let layer = unpack(&rig, new().with(&[("path", &name)]).file("x", "inside"), &[])
        .expect("absolute paths are resolved inside the layer");
    assert_eq!(fs::read(layer.join(&name[1..])).expect("the file exists"), b"inside");
    let layer = unpack(&rig, new().link("f", &file).file("f", "new"), &[])
        .expect("the file replaces the link");
    assert_eq!(
        (fs::read(layer.join("f")).expect("the file exists"), about(&layer.join("f")).is_file()),
        (b"new".to_vec(), true)
    );
    let attributes = [
        ("SCHILY.xattr.trusted.overlay.redirect", "/etc"),
        ("SCHILY.xattr.user.overlay.opaque", "y"),
        ("SCHILY.xattr.user.ok", "1"),
    ];
    let layer = unpack(&rig, new().with(&attributes).folder("d", 0o755, 0), &[])
        .expect("unknown attributes are ignored");
    let found = ["trusted.overlay.redirect", "user.overlay.opaque", "user.ok"]
        .map(|name| attribute(&layer.join("d"), name).is_some());
    assert_eq!(found, [false, false, true]);
    let layer = unpack(
        &rig,
        new().add(Entry { path: "sda", kind: DEVICE, mode: 0o666, ..PLAIN }).file("x", ""),
        &[],
    )
    .expect("devices are ignored");
    assert!(!layer.join("sda").exists() && layer.join("x").exists());
    assert_eq!(fs::read_dir(&victim).expect("the folder exists").count(), 1);
    assert_eq!(fs::read(victim.join("v")).expect("the file exists"), b"intact");
}

#[test]
fn an_incomplete_layer_leaves_no_files() {
    let rig = Rig::new();
    let archive = Archive::default()
        .file("a", "a")
        .add(Entry { path: "b", content: &[7; 300_000], ..PLAIN })
        .end();
    let name = digest(&archive);
    let plain = &archive[..];
    let why = rig
        .unpack(&gzip(plain), digest(b"other"), &[], usize::MAX)
        .expect_err("a layer with the wrong digest is refused");
    assert!(why.contains("has the digest") && why.contains(&name.to_string()), "{why}");
    let why = rig.unpack(plain, name, &[], 200_000).expect_err("a truncated layer is refused");
    assert!(why.contains("ends early"), "{why}");
    assert_eq!(rig.layers().len(), 0, "a refused layer must leave no files");

    // Unpacking a layer uses two processes, a parent and its child. Kill the parent while the child
    // writes files.
    let folder = rig.path().display().to_string();
    let unpacking = |first: bool| {
        let wanted = |about: &str| about.contains("__unpack\0") && about.contains(&folder);
        let all = processes(wanted);
        all.iter().copied().find(|pid| {
            processes(|about| about.ends_with(&format!("\n{pid}")) && wanted(about)).is_empty()
                != first
        })
    };
    std::thread::scope(|scope| {
        let kill = scope.spawn(|| {
            until("the layer's second file has data", BOUND, || {
                let folder = rig.layers().into_iter().find(|name| name.ends_with(".new"))?;
                fs::metadata(rig.layer(&name).with_file_name(folder).join("b"))
                    .ok()
                    .filter(|about| about.len() > 0)
            });
            let pid = until("the first process", BOUND, || unpacking(true));
            let started = syscall::process_started(pid).expect("the process runs");
            syscall::ProcessHandle::open(pid, started)
                .expect("the process runs")
                .expect("the process runs")
                .signal(syscall::SIGKILL)
                .expect("this test started the process");
        });
        let stream = rig.hang(plain, name, 200_000);
        kill.join().expect("the test finds the process");
        drop(stream);
    });
    until("the second process ends", BOUND, || unpacking(false).is_none().then_some(()));
    assert_eq!(rig.layers().into_iter().collect::<Vec<_>>(), [format!("{}.new", name.hex())]);
    let packed = zstd::encode_all(plain, 1).expect("memory can be read");
    // Some programs append a table of contents in a skippable frame (RFC 8878, 3.1.2).
    let note = [&0x184D_2A50_u32.to_le_bytes()[..], &3_u32.to_le_bytes(), b"toc"].concat();
    rig.unpack(&[packed, note].concat(), name, &[], usize::MAX)
        .expect("the remains of the killed process do no harm");
    assert_eq!(rig.layers().into_iter().collect::<Vec<_>>(), [name.hex()]);
    assert_eq!(fs::read(rig.layer(&name).join("b")).expect("the file exists"), [7; 300_000]);
}

/// A small disk in memory. It is unmounted when this value is dropped.
struct Disk(std::path::PathBuf);

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_layer_that_the_disk_has_no_room_for_is_not_unpacked_again_and_again() {
    let rig = Rig::new();
    let folder = rig.path().join("tasks/layers");
    fs::create_dir_all(&folder).expect("the disk works");
    let mount = |options: &str| {
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "tmpfs"])
            .arg(&folder)
            .status();
        assert!(mounted.is_ok_and(|status| status.success()), "root can mount");
    };
    mount("size=128m,mode=700");
    let disk = Disk(folder.clone());
    let content = vec![b'x'; 100 << 20];
    let archive = Archive::default().add(Entry { path: "large", content: &content, ..PLAIN }).end();
    let packed = gzip(&archive);
    let name = digest(&archive);
    let unpack = || rig.unpack(&packed, name, &[], usize::MAX);
    for reason in ["does not have enough disk space for it", "needs more than the 6"] {
        let why = unpack().expect_err("64 MiB must stay free, so the disk is too small");
        assert!(why.contains(reason), "{why}");
        assert!(
            rig.layers().iter().all(|file| file.ends_with(".too-little")),
            "{:?}",
            rig.layers()
        );
    }
    mount("remount,size=256m");
    unpack().expect("now there is room");
    assert_eq!(rig.layers().into_iter().collect::<Vec<_>>(), [name.hex()]);
    drop(disk);
}

#[test]
fn only_the_files_of_a_large_upload_get_digests_and_an_archive_cannot_forge_them() {
    const DIGEST: &str = "user.disco.sha256";
    let rig = Rig::new();
    let large = vec![0; 5 << 20];
    let forged = "f".repeat(32);
    let forged = [("SCHILY.xattr.user.disco.sha256", forged.as_str())];
    let archive = Archive::default()
        .add(Entry { path: "program", content: &large, ..PLAIN })
        .with(&forged)
        .file("content/first", "1")
        .add(Entry { path: "content/large", content: &large, mode: 0o400, ..PLAIN })
        .with(&forged)
        .file("content/last", "2");
    let layer = unpack(&rig, archive, &[]).expect("the archive is valid");

    let noted = ["program", "content/first", "content/large", "content/last"]
        .map(|name| attribute(&layer.join(name), DIGEST));
    let of = |content: &[u8]| Some(digest(content).bytes().to_vec());
    assert_eq!(noted, [None, None, of(&large), of(b"2")]);
}
