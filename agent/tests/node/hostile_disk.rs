//! Tests full disks, and data directories with damaged, missing or foreign files. The daemon must
//! name the file and say what is wrong with it. The daemon must change nothing, and must never
//! continue with an empty store.

use disco_pki::{KeyFiles, pem, random_bytes};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use testkit::{
    daemon::Daemon,
    intruder::{now_ms, stolen_authority},
    wait::until,
};

/// Names and contents of all files, except the lock file. That file changes at each start, because
/// it holds the daemon's process id.
fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(folder)
        .expect("the data directory exists")
        .map(|entry| entry.expect("readable").path());
    let plain = entries.filter(|path| path.is_file() && !path.ends_with("lock"));
    plain.map(|path| (path.clone(), fs::read(&path).expect("readable"))).collect()
}

fn restore(folder: &Path, all: &BTreeMap<PathBuf, Vec<u8>>) {
    for path in files(folder).into_keys().filter(|path| !all.contains_key(path)) {
        fs::remove_file(path).expect("this test made the file");
    }
    for (path, bytes) in all {
        fs::write(path, bytes).expect("this test made the file");
    }
}

/// A way to damage a file.
enum Harm {
    Remove,
    Cut(usize),
    /// Inverts one byte in the middle.
    Flip,
    Random(usize),
    Empty,
    Folder,
    /// Replaces the content with valid content that does not belong to this node.
    Other(Vec<u8>),
}

impl Harm {
    fn hurt(&self, path: &Path) {
        let mut bytes = fs::read(path).expect("the file exists");
        match self {
            Harm::Remove | Harm::Folder => fs::remove_file(path).expect("this test made the file"),
            Harm::Cut(left) => bytes.truncate(*left),
            Harm::Flip => {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 0xff;
            }
            Harm::Random(count) => bytes = (0..*count).flat_map(|_| random_bytes::<1>()).collect(),
            Harm::Empty => bytes.clear(),
            Harm::Other(others) => bytes.clone_from(others),
        }
        match self {
            Harm::Remove => {}
            Harm::Folder => fs::create_dir(path).expect("this test made the file"),
            _ => fs::write(path, bytes).expect("this test made the file"),
        }
    }
}

#[test]
fn a_damaged_or_missing_file_is_reported_and_not_replaced() {
    let mut node = Daemon::originate();
    node.until("the node leads", |status| status.leader.is_some());
    for n in 0..20 {
        node.set(&format!("k{n}"), &"v".repeat(2000)).expect("the leader accepts a write");
    }
    let before = node.picture();
    assert_eq!(node.stop().code(), Some(0));
    let whole = files(&node.data());
    let own_key = KeyFiles::new(&node.data()).key().expect("the identity is complete");
    let other_key = disco_pki::new_key();
    let own_public = disco_pki::public_key(&own_key).expect("the identity is complete");
    let misnamed = stolen_authority(&node)
        .sign_node(disco_pki::node_of(b"another"), &own_public, now_ms())
        .expect("32 bytes");
    let misnamed = pem::certificate_to_pem(&misnamed).into_bytes();
    let other_key = pem::key_to_pem(&other_key).into_bytes();
    let table: Vec<(&str, Harm, &str)> = vec![
        ("store.redb", Harm::Remove, "is missing, but this node has an identity"),
        ("store.redb", Harm::Empty, "is damaged: it is empty"),
        ("store.redb", Harm::Cut(5), "is damaged: it is cut off after 5 bytes"),
        ("store.redb", Harm::Cut(5000), "is damaged"),
        ("store.redb", Harm::Random(9000), "is not a store of discod"),
        ("store.redb", Harm::Folder, "is not a store of discod"),
        ("node.key", Harm::Remove, "is missing"),
        ("node.key", Harm::Flip, "is damaged"),
        ("node.key", Harm::Random(300), "is damaged"),
        ("node.key", Harm::Empty, "is damaged"),
        ("node.crt", Harm::Remove, "is missing"),
        ("node.crt", Harm::Random(300), "is damaged"),
        ("node.crt", Harm::Cut(200), "is damaged"),
        ("node.crt", Harm::Other(misnamed), "node.crt is for node"),
        ("node.key", Harm::Other(other_key), "does not belong to its certificate"),
        ("ca.crt", Harm::Remove, "is missing"),
        ("ca.crt", Harm::Random(300), "is damaged"),
        ("keyring", Harm::Remove, "is missing"),
        ("keyring", Harm::Cut(20), "is damaged"),
        ("keyring", Harm::Random(300), "is damaged"),
        ("keyring", Harm::Folder, "cannot read"),
        ("identity.toml", Harm::Empty, "is damaged"),
        ("identity.toml", Harm::Cut(30), "is damaged"),
        ("identity.toml", Harm::Random(300), "identity.toml"),
        // The store holds this node's votes in Raft elections. The daemon must not use it under a
        // new identity.
        ("identity.toml", Harm::Remove, "contains data, but this node has no identity.toml"),
    ];
    for (number, (name, harm, words)) in table.iter().enumerate() {
        let path = node.data().join(name);
        harm.hurt(&path);
        // If the keyring is damaged, allow the store to change. The daemon has to open the store to
        // learn whether there should be a keyring, and the database library redb writes to every
        // file that it opens.
        let opened = *name == "keyring";
        let untouched = || {
            let mut files = files(&node.data());
            files.retain(|path, _| !(opened && path.ends_with("store.redb")));
            files
        };
        let hurt = untouched();
        let output = node
            .command()
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .output()
            .expect("discod starts");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "row {number}, {name}: {said}");
        assert!(
            said.contains("error: ")
                && (said.contains("hint: ") || matches!(harm, Harm::Folder))
                && said.contains(name)
                && said.contains(words),
            "row {number}, {name}: `{words}` is not in: {said}"
        );
        let is_store = *name == "store.redb" && said.contains("hint: ");
        assert!(
            !is_store || said.contains("hint: do not use an older copy"),
            "row {number}: the hint lacks the warning: {said}"
        );
        assert!(
            !said.contains("panicked") && said.chars().all(|c| c == '\n' || !c.is_control()),
            "row {number}: {said:?}"
        );
        assert!(untouched() == hurt, "row {number}, {name}: a file was changed or created");
        if matches!(harm, Harm::Folder) {
            fs::remove_dir(&path).expect("the folder is empty");
        }
        restore(&node.data(), &whole);
    }
    node.start();
    node.until("the node leads again", |status| status.leader.is_some());
    assert_eq!(node.picture(), before, "the state must be unchanged after all files are restored");
}

#[test]
fn a_flipped_byte_in_the_store_is_detected_or_has_no_effect() {
    let mut node = Daemon::originate();
    node.until("the node leads", |status| status.leader.is_some());
    for n in 0..10 {
        node.set(&format!("k{n}"), &"v".repeat(500)).expect("the leader accepts a write");
    }
    let before = node.picture();
    assert_eq!(node.stop().code(), Some(0));
    let whole = files(&node.data());
    let path = node.data().join("store.redb");
    let length = whole[&path].len();
    for turn in 0..12 {
        let mut bytes = whole[&path].clone();
        let at = usize::try_from(u64::from_be_bytes(random_bytes()) % length as u64)
            .expect("the position is within the file");
        bytes[at] ^= 1 << (turn % 8);
        fs::write(&path, &bytes).expect("this test made the file");
        node.start();
        // Either the daemon reports that the store is damaged, or it continues with its old state.
        let back = until("the daemon to exit or to lead", testkit::wait::BOUND, || {
            if !node.is_running() {
                return Some(false);
            }
            node.status().is_ok_and(|status| status.leader.is_some()).then_some(true)
        });
        if back {
            assert_eq!(node.picture(), before, "byte {at}");
            node.stop();
        } else {
            assert_eq!(node.ended().code(), Some(2), "byte {at}");
            assert!(node.log().contains("store.redb"), "byte {at}: {}", node.log());
        }
        restore(&node.data(), &whole);
    }
}

#[test]
fn a_node_with_a_full_disk_stops_and_restarts_when_there_is_space() {
    if disco_os::syscall::effective_uid() != 0 {
        return testkit::not_run("only root can mount a small disk");
    }
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let second = Daemon::join("m2", &first.token("manager"), &[&first.address]);
    let mut poor = Daemon::new(&format!(
        "name = \"poor\"\ntoken = \"{}\"\nseeds = [\"{}\"]\n",
        first.token("manager"),
        first.address
    ));
    let disk = Disk::make(&poor.data());
    poor.start();
    first.until("three voters", |status| {
        status.voters.len() == 3 && status.nodes.iter().all(|node| node.state == "ready")
    });
    // Write large values, so that the node soon needs more disk space. Each value is stored in the
    // log and again in snapshots.
    let value = "x".repeat(60_000);
    let hog = disk.fill();
    until("the node with the full disk to stop", testkit::wait::BOUND * 2, || {
        first.set("big", &value).expect("two of three managers are a majority");
        (!poor.is_running()).then_some(())
    });
    assert_eq!(poor.ended().code(), Some(2));
    let said = poor.log();
    let last =
        said.lines().rfind(|line| line.starts_with("error: ")).unwrap_or_default().to_owned();
    assert!(
        last.contains("store.redb")
            && (last.contains("No space left") || last.contains("too large")),
        "{said}"
    );
    first.set("after", "1").expect("two of three managers are a majority");
    first.until("the node with the full disk is lost", |status| {
        status.nodes.iter().any(|node| node.name == "poor" && node.state == "lost")
    });

    // Free the disk space again. The node must come back with all its data.
    drop(hog);
    poor.start();
    first.until("the node with the full disk is ready again", |status| {
        status.nodes.len() == 3 && status.nodes.iter().all(|node| node.state == "ready")
    });
    let digests =
        || [&first, &second, &poor].map(|node| node.read(true, member_query()).ok().map(digest));
    until("all three managers to have the same state", testkit::wait::BOUND, || {
        let all = digests();
        (all[0].is_some() && all[0] == all[1] && all[1] == all[2]).then_some(())
    });
    assert_eq!(poor.value("after").expect("the node answers").as_deref(), Some("1"));
    poor.stop();
    drop(disk);
}

fn member_query() -> proto::v1::read_request::Query {
    proto::v1::read_request::Query::Member(proto::v1::MemberQuery {})
}

/// The applied index and the digest of a node's own state.
fn digest(reply: proto::v1::ReadReply) -> (u64, u64) {
    match reply.result {
        Some(proto::v1::read_reply::Result::Member(member)) => (member.applied, member.digest),
        other => panic!("asked for the member, got {other:?}"),
    }
}

/// A small disk for one data directory. Only root can mount such a disk.
struct Disk {
    folder: PathBuf,
}

impl Disk {
    const SIZE: &str = "size=6m";

    fn make(folder: &Path) -> Disk {
        fs::create_dir_all(folder).expect("the disk works");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", Disk::SIZE, "tmpfs"])
            .arg(folder)
            .stderr(Stdio::null())
            .status();
        assert!(mount.is_ok_and(|status| status.success()), "cannot mount the tmpfs");
        Disk { folder: folder.to_owned() }
    }

    /// Fills the disk. Dropping the returned value frees the space again.
    fn fill(&self) -> Hog {
        let path = self.folder.join("hog");
        let mut file = fs::File::create(&path).expect("the disk works");
        while std::io::Write::write_all(&mut file, &[0; 4096]).is_ok() {}
        Hog { path }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Use a lazy umount(8): a process that is still using the disk can keep using it until it
        // exits.
        let _ = Command::new("umount").arg("-l").arg(&self.folder).status();
    }
}

struct Hog {
    path: PathBuf,
}

impl Drop for Hog {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
