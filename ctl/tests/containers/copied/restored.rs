//! Tests `disco backup` and `disco restore`. The old cluster keeps running during the restore. That
//! is the hardest case, because its nodes could interfere with the new cluster.

use crate::copied::{SOON, fails, folder_of, noise, volumes};
use disco_core::logic::state::ClusterBackup;
use std::{fs, path::Path, process::Command};
use testkit::{
    bucket::Storage,
    image::archive,
    input::{PASSPHRASE, with_line},
    project::{Project, text},
    wait::wait_until,
};

const SCRIPT: &str = r#"
export async function init() { return new Cluster({ name: "example", provider: await LocalProvider.init({ name: "l" }) }) }
export function configure(cluster) {
  cluster.backups({ to: "s3://copies/lab", endpoint: "ENDPOINT" });
  const command = ["/busybox", "sleep", "9999"], stop = { signal: "SIGKILL" };
  cluster.service("db", { image: "./app.tar", command, stop, env: { WORD: secret("db") }, volumes: ["data:/data", "./note.txt:/note:ro"] });
  cluster.service("cache", { image: "./app.tar", command, stop, volumes: ["./first:/cache"] });
  cluster.service("pushed", { image: "tool", command, stop, volumes: ["./lost.txt:/lost:ro"] });
  cluster.service("web", { command: ["sleep", "9999"], replicas: 1 });
}
"#;

/// Creates a project folder for a cluster of two nodes, with the files that cluster.js refers to.
fn folder(image: &Path) -> Project {
    let project = Project::new();
    let client = fs::read_to_string(project.path().join("client.js")).expect("the folder has it");
    project.write("client.js", &client.replace("scale(3)", "scale(2)"));
    project.write("note.txt", "note\n");
    fs::copy(image, project.path().join("app.tar")).expect("the disk works");
    project
}

fn typed(project: &Project, args: &[&str], line: &str) -> String {
    with_line(project.command(args), line)
        .unwrap_or_else(|said| panic!("disco {args:?}: {said}\n{}", project.tell()))
}

fn refused(project: &Project, args: &[&str], line: &str, words: &str) {
    let said = with_line(project.command(args), line).expect_err("the command must fail");
    assert!(said.contains(words), "{args:?}: {said}");
}

/// Decrypts a backup with the program `age`. `age` reads the passphrase only from a terminal, so it
/// runs inside `script`, which provides one.
fn opened_by_age(file: &Path) -> ClusterBackup {
    let mut command = Command::new("script");
    command.args(["-qec", r#"age -d -o "$FILE.plain" "$FILE""#, "/dev/null"]).env("FILE", file);
    with_line(command, PASSPHRASE)
        .expect("this test needs the package age, which must open the file");
    ClusterBackup::read(&fs::read(file.with_extension("age.plain")).expect("age has written it"))
        .expect("it is a backup")
}

#[test]
fn a_cluster_comes_back_from_one_file_and_leaves_the_old_one_alone() {
    let storage = Storage::start();
    let files = tempfile::tempdir().expect("a temporary folder");
    storage.make_bucket();
    let image = archive(files.path(), "page");
    let script = SCRIPT.replace("ENDPOINT", &storage.endpoint);
    let old = folder(&image);
    old.write("cluster.js", &script.replace("cluster.service", "if (false) cluster.service"));
    old.ok(&["bootstrap", "--yes"]);
    typed(&old, &["secret", "set", "s3"], "id:word");
    typed(&old, &["secret", "set", "db"], "hunter2");
    fs::create_dir(old.path().join("first")).expect("the disk works");
    old.write("first/content", "a volume begins with this");
    old.write("cluster.js", &script);
    old.write("lost.txt", " lost");
    let push = |words| {
        old.ok(&["image", "push", "tool", &archive(files.path(), words).display().to_string()])
    };
    push("running");
    old.ok(&["apply", "--yes"]);
    push("newer");
    old.ok(&["service", "scale", "web", "2"]);
    // These large values make the backup file big enough to span several encrypted chunks and
    // several messages.
    let value = hex::encode(noise(30));
    ["a", "b"].iter().for_each(|key| drop(old.ok(&["kv", "set", key, &value])));
    old.ok(&["volume", "backup", "data"]);

    let path = files.path().join("lab.age");
    let file = path.to_str().expect("it is text");
    let notes = || text(&old.command(&["status"]).output().expect("disco starts").stdout);
    assert!(notes().contains("only this cluster has the keys"));
    refused(&old, &["backup", file], "short", "at least 12");
    refused(&old, &["backup", image.to_str().expect("it is text")], PASSPHRASE, "is not a backup");
    let said = typed(&old, &["backup", file], PASSPHRASE);
    assert!(
        said.contains("cannot be restored: first\n") && !notes().contains("`disco backup`"),
        "{said}"
    );
    refused(&old, &["backup", file], "another long passphrase", "belongs to a different cluster");
    let state = opened_by_age(&path).state;
    let id = state.cluster;
    assert!(said.contains(&format!("s3://copies/lab/{id}/cluster.age")), "{said}");
    wait_until(
        SOON,
        "the backup in the bucket",
        || storage.get(&format!("lab/{id}/cluster.age")).is_some(),
        || old.tell(),
    );
    // Now that the backup file is written, copy the volume again. The restore must use this newer
    // copy.
    fs::write(folder_of(&old, "data").join("photo"), "later").expect("the disk works");
    old.ok(&["volume", "backup", "data"]);

    let new = folder(&image);
    let restore = ["restore", file, "--yes"];
    // Only the bucket has the image and the file of `pushed`. Its copy of note.txt is damaged, so
    // that file must come from the folder.
    let without = script.replace("cluster.service(\"pushed", "if (false) cluster.service(\"pushed");
    new.write("cluster.js", &without.replace("replicas: 1", "replicas: 5"));
    let (_, note) = state
        .pushed_images()
        .find(|(name, _)| name.contains("note.txt"))
        .expect("files travel as images");
    let key = format!("lab/{id}/images/{}.0", note.digest.hex());
    let mut piece = storage
        .get(&key)
        .filter(|piece| piece.starts_with(b"age-encryption.org"))
        .expect("it is stored encrypted");
    *piece.last_mut().expect("it is not empty") ^= 1;
    storage.put(&key, &piece);
    // As in a new checkout, the file has another time.
    fs::File::open(new.path().join("note.txt"))
        .and_then(|note| note.set_modified(std::time::UNIX_EPOCH))
        .expect("the disk works");
    let cut = files.path().join("cut.age");
    let whole = fs::read(&path).expect("the file exists");
    fs::write(&cut, &whole[..whole.len() - 1]).expect("the disk works");
    refused(&new, &["restore", cut.to_str().expect("it is text"), "--yes"], PASSPHRASE, "damaged");
    refused(&new, &restore, "another passphrase", "passphrase is wrong");
    refused(&old, &restore, PASSPHRASE, "has the cluster `example` already");
    let client = fs::read_to_string(new.path().join("client.js")).expect("the folder has it");
    new.write("client.js", &client.replace("example", "other"));
    refused(&new, &restore, PASSPHRASE, "the backup is of cluster `example`");
    assert!(!new.path().join(".disco").exists());

    // Interrupt the restore: client.js throws an error after it has started the first node.
    new.write(
        "client.js",
        &client.replace("await cluster.scale", "throw new Error('cut'); await cluster.scale"),
    );
    refused(&new, &restore, PASSPHRASE, "cut");
    new.write("client.js", &client);
    fails(&new, &["bootstrap", "--yes"], "`disco restore` continues it");
    refused(&new, &restore, PASSPHRASE, "volume first has no backup");
    assert!(new.tasks("cache").is_empty(), "a service must not silently get an empty volume");
    new.ok(&["volume", "rm", "first", "--yes"]);
    typed(&new, &restore, PASSPHRASE);

    assert_eq!(
        new.ok(&[
            "exec",
            "db",
            "--",
            "/busybox",
            "sh",
            "-c",
            "/busybox cat /note /data/photo; echo \" $WORD\""
        ]),
        "note\nlater hunter2\n"
    );
    assert_eq!(
        new.ok(&["exec", "pushed", "--", "/busybox", "cat", "/index.html", "/lost"]),
        "running lost"
    );
    assert_eq!(new.ok(&["kv", "get", "b"]).trim_end(), value);
    let web = new.tasks("web");
    assert!(
        web.len() == 2 && web[0].node != web[1].node,
        "the replica count must come from the backup, not from this folder's cluster.js, and the \
         tasks must be on different nodes: {}",
        new.tell()
    );
    assert_eq!(
        (new.instances().len(), volumes(&new).len()),
        (2, 2),
        "{}",
        new.ok(&["volume", "ls"])
    );
    let password = |project: &Project| project.ok(&["volume", "password", "data"]);
    assert_eq!(password(&new), password(&old));

    // Each cluster has its own CA and its own copies.
    let ca = |project: &Project| {
        fs::read(project.path().join(".disco/ca.crt")).expect("the folder has it")
    };
    assert_ne!(ca(&new), ca(&old));
    let copies_of_old = || {
        text(&storage.get("").expect("moto answers")).matches(&format!("lab/{id}/data.")).count()
    };
    let before = copies_of_old();
    new.ok(&["volume", "backup", "data"]);
    assert_eq!((copies_of_old(), password(&new).lines().count()), (before, 2));
    for project in [old, new] {
        project.ok(&["status"]);
        project.ok(&["destroy", "--yes"]);
    }
}
