//! Opens the project folders that releases have left behind after a power cut, each with the data
//! folders of three nodes. The script `make` lets a release make one, and records its answers.
//!
//! This is the upgrade with a reboot in docs/reference/upgrades.md: the stopped nodes get this
//! build's program, start again, and the release's project folder finishes the upgrade.

use disco_os::process::ProcessRecord;
use proto::{Channel, ChannelLimits, v1};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::Command,
    time::{Duration, SystemTime},
};
use testkit::{
    input::{PASSPHRASE, with_line},
    programs,
    project::{Project, text},
    wait::wait_until,
};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/containers/stored");
const SOON: Duration = Duration::from_secs(20);
/// An administrator's certificate is valid for a little longer.
const CERTIFICATE_LIFE: Duration = Duration::from_secs(360 * 24 * 3600);
/// The releases from which there is no rolling upgrade.
const BEFORE_0_4_0: [&str; 8] =
    ["69c97c8", "f15b0fb3", "4d8bea39", "88f832cc", "5608299a", "d30103e3", "ee64c729", "da991214"];
/// The fields that are not stored, but depend on the time or on running processes.
const NOT_STORED: [&str; 6] = [
    "status.problems",
    "status.problem_details",
    "status.notes",
    "status.public",
    "].old_processes",
    "].task_users",
];

#[derive(Deserialize)]
struct Record {
    made_s: u64,
    /// What the first node answers without the others.
    alone: Vec<Answer>,
    running: Vec<Printed>,
    /// The copies of the volume `data`.
    copies: Vec<Backup>,
}

#[derive(Deserialize)]
struct Answer {
    words: Vec<String>,
    answer: Value,
}

#[derive(Deserialize)]
struct Printed {
    words: Vec<String>,
    output: String,
}

#[derive(Deserialize)]
struct Backup {
    snapshot: String,
    files: BTreeMap<String, String>,
}

/// Lists what `then` has and `now` lacks. Objects may have further fields.
fn differences(path: &str, then: &Value, now: &Value) -> Vec<String> {
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => {
            let of_field = |(name, then): (&String, &Value)| match now.get(name) {
                None => vec![format!("{path}.{name} is gone")],
                Some(_) if NOT_STORED.iter().any(|end| format!("{path}.{name}").ends_with(end)) => {
                    Vec::new()
                }
                Some(now) => differences(&format!("{path}.{name}"), then, now),
            };
            then.iter().flat_map(of_field).collect()
        }
        (Value::Array(then), Value::Array(now)) if then.len() == now.len() => then
            .iter()
            .zip(now)
            .enumerate()
            .flat_map(|(at, (then, now))| differences(&format!("{path}[{at}]"), then, now))
            .collect(),
        _ if then == now => Vec::new(),
        _ => vec![format!("{path} was {then}, and is {now}")],
    }
}

/// JSON objects may have gained fields. Other output must be equal.
fn says_the_same(then: &str, now: &str) -> bool {
    match (serde_json::from_str(then), serde_json::from_str(now)) {
        (Ok(then @ Value::Object(_)), Ok(now)) => differences("", &then, &now).is_empty(),
        _ => then == now,
    }
}

/// Starts a node as the provider does. `disco bootstrap` would start all nodes at once.
fn start(instance: &Path) {
    let log = fs::File::create(instance.join("discod.log")).expect("the disk works");
    // It has the folder of the last start, and `disco` refuses nodes that run in another one.
    let _ = fs::remove_file(instance.join("started-in"));
    let mut command = Command::new(instance.join("discod"));
    let started = command
        .env_clear()
        .args(["--detach", "--config"])
        .arg(instance.join("disco.toml"))
        .stderr(log)
        .output();
    let pid = text(&started.expect("discod starts").stdout).trim().parse().ok();
    let Some(process) = pid.and_then(|pid| ProcessRecord::of(pid).expect("Linux has /proc")) else {
        panic!(
            "the node does not start: {}",
            fs::read_to_string(instance.join("discod.log")).unwrap_or_default()
        )
    };
    process.write(&instance.join("pid")).expect("the disk works");
}

/// Without a leader, the state cannot change and nothing in it expires. So these answers are the
/// same in any year.
fn compare_alone(project: &Project, socket: &str, answers: &[Answer]) {
    let ask = |words: &[&str]| {
        project.disco(&[words, &["--stale", "--json", "--socket", socket]].concat())
    };
    let has_read_all = || ask(&["kv", "get", "last"]).status.success();
    wait_until(SOON, "the node to read its log", has_read_all, || project.tell());
    let mut found = Vec::new();
    for Answer { words, answer } in answers {
        let output = ask(&words.iter().map(String::as_str).collect::<Vec<_>>());
        let mut documents: Vec<Value> =
            serde_json::Deserializer::from_slice(&output.stdout).into_iter().flatten().collect();
        assert!(!documents.is_empty(), "{words:?}: {}\n{}", text(&output.stderr), project.tell());
        let now = if words == &["events"] { documents.into() } else { documents.remove(0) };
        found.extend(differences(&words.join(" "), answer, &now));
    }
    assert!(found.is_empty(), "{found:#?}");
}

/// `changed`: what the first apply after the upgrade changes, as docs/reference/upgrades.md says.
/// `check` looks at the upgraded cluster.
fn opens_whole(release: &str, changed: &[&str], check: fn(&Project)) {
    let project = open(release);
    // The upgrade is not finished yet, so the backup has the state as the release has stored it.
    let folder = tempfile::tempdir().expect("a temporary folder");
    let backup = folder.path().join("example.age").display().to_string();
    let has_backups = release != "69c97c8";
    let mut names = Vec::new();
    if has_backups {
        with_line(project.command(&["backup", &backup]), PASSPHRASE).expect("it is written");
        names = names_of_contents(&project);
        // With a stored passphrase, the leader would go on uploading cluster backups.
        project.ok(&["secret", "rm", "disco backup"]);
    }

    if BEFORE_0_4_0.contains(&release) {
        needs_a_finished_upgrade(&project);
    }
    finish_upgrade(&project, changed);
    check(&project);
    project.ok(&["destroy", "--yes"]);
    if has_backups {
        restore(&backup, &names);
    }
}

/// Returns the names of the first project's services and secrets.
fn names_of_contents(project: &Project) -> Vec<Value> {
    let names = |subject| {
        let listed: Vec<Value> = serde_json::from_str(&project.ok(&[subject, "ls", "--json"]))
            .expect("the output is JSON");
        listed.into_iter().map(|item| item["name"].clone())
    };
    names("service").chain(names("secret")).collect()
}

/// Restores the cluster backup into a new cluster. The backups of the volume `data` were on the old
/// nodes, so the restore must report it as missing.
fn restore(backup: &str, names: &[Value]) {
    let project = Project::new();
    let said = with_line(project.command(&["restore", backup, "--yes"]), PASSPHRASE)
        .expect_err("a volume is missing");
    assert!(said.contains("volume data has no backup"), "{said}");
    assert_eq!(names_of_contents(&project), names);
    assert_eq!(project.ok(&["kv", "get", "late"]).trim(), "in the log: ü");
    assert!(project.tasks("db").is_empty(), "{}", project.tell());
    project.ok(&["destroy", "--yes"]);
}

/// Starts the release's cluster with this build, and compares it with the record.
fn open(release: &str) -> Project {
    let record =
        fs::read(format!("{FOLDER}/{release}.json")).expect("the record is part of the source");
    let record: Record = serde_json::from_slice(&record).expect("`make` has written it");
    let project = Project::new();
    let unpacked = Command::new("tar")
        .arg("-xzf")
        .arg(format!("{FOLDER}/{release}.tar.gz"))
        .arg("-C")
        .arg(project.path())
        .status();
    assert!(unpacked.expect("tar exists").success());
    for program in project.instances().iter().map(|instance| instance.join("discod")) {
        fs::copy(programs::discod(), program).expect("the disk works");
    }
    let socket = project.instances()[0].join("data/control.sock").display().to_string();
    start(&project.instances()[0]);
    compare_alone(&project, &socket, &record.alone);

    project.instances()[1..].iter().for_each(|instance| start(instance));
    wait_until(SOON, "all nodes to answer", || project.answering() == 3, || project.tell());
    if SystemTime::now()
        > SystemTime::UNIX_EPOCH + Duration::from_secs(record.made_s) + CERTIFICATE_LIFE
    {
        // The folder's certificate has expired, and gets renewed as docs/concepts/access.md says.
        project.ok(&["ca", "issue", &project.path().to_string_lossy(), "--socket", &socket]);
    }
    project.wait_for_managers(3, SOON);
    // Not in the record, because 69c97c8 has no `exec`.
    let runs_again = Printed {
        words: ["exec", "web", "--", "printenv", "VERSION"].map(String::from).into(),
        output: "2\n".into(),
    };
    for Printed { words, output } in record.running.iter().chain([&runs_again]) {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let explain = || format!("{:?}\n{}", project.disco(&words), project.tell());
        wait_until(
            SOON,
            &format!("{words:?} to print {output:?}"),
            || says_the_same(output, &text(&project.disco(&words).stdout)),
            explain,
        );
    }
    // A runner renames the folder of a task whose record it cannot read.
    let tasks = project
        .instances()
        .into_iter()
        .flat_map(|instance| fs::read_dir(instance.join("data/tasks")))
        .flatten()
        .flatten();
    let unread: Vec<_> = tasks
        .map(|task| task.path())
        .filter(|task| task.extension().is_some_and(|end| end == "odd"))
        .collect();
    assert!(unread.is_empty(), "{unread:?}");
    for Backup { snapshot, files } in &record.copies {
        let name = format!("from-{}", &snapshot[..8]);
        project.ok(&["volume", "restore", "data", "--snapshot", snapshot, "--as", &name]);
        let volume: Value =
            serde_json::from_str(&project.ok(&["volume", "inspect", &name, "--json"]))
                .expect("the output is JSON");
        for (file, content) in files {
            let path = Path::new(volume["path"].as_str().expect("a path")).join(file);
            assert_eq!(
                fs::read_to_string(&path).ok().as_ref(),
                Some(content),
                "{}",
                path.display()
            );
        }
    }
    project
}

/// Checks that a rolling upgrade and a deploy are refused, with the way out.
fn needs_a_finished_upgrade(project: &Project) {
    let way = "stop the nodes, install this release's daemon and runner, reboot";
    for words in [&["upgrade"][..], &["upgrade", "--back"], &["apply", "--yes"], &["logs"]] {
        let output = project.disco(words);
        let said = text(&output.stderr);
        assert!(!output.status.success() && said.contains(way), "{words:?}: {said}");
        assert!(said.contains("first upgrade the nodes and their runners to 0.4.0"), "{said}");
    }

    // An earlier `disco` does not check this, so the node must.
    let status = project.status().expect("the cluster answers");
    let request = v1::ProgramRequest {
        node: status["nodes"][0]["id"].as_str().expect("a node has an id").into(),
        step: "try".into(),
        sha256: "0".repeat(64),
        within_s: 90,
        ..Default::default()
    };
    let socket = project.instances()[0].join("data/control.sock");
    let refusal = testkit::daemon::block_on(async |spawner| {
        let channel = Channel::unix(spawner, socket, ChannelLimits::default());
        channel.admin_client().program(request).await.expect_err("the cluster is too old")
    });
    assert!(refusal.message().contains(way), "{refusal}");
}

fn finish_upgrade(project: &Project, changed: &[&str]) {
    let tasks = project.task_pids("web");
    project.ok(&["upgrade", "--finish", "--yes"]);
    assert_eq!(project.task_pids("web"), tasks, "the tasks must continue");

    // The plan compares each option in cluster.js with the stored one.
    let plan = project.disco(&["plan", "--json"]);
    let lines: Vec<Value> =
        serde_json::from_slice(&plan.stdout).unwrap_or_else(|_| panic!("{}", text(&plan.stderr)));
    assert_eq!(
        lines.iter().map(|line| &line["subject"]).collect::<Vec<_>>(),
        changed,
        "{lines:#?}"
    );
}

#[test]
fn the_folders_of_69c97c8_open_whole() {
    opens_whole("69c97c8", &[], |_| {});
}

#[test]
fn the_folders_of_f15b0fb3_open_whole() {
    opens_whole("f15b0fb3", &["service shop-queue"], |_| {});
}

#[test]
fn the_folders_of_4d8bea39_open_whole() {
    opens_whole("4d8bea39", &[], |_| {});
}

#[test]
fn the_folders_of_88f832cc_open_whole() {
    opens_whole("88f832cc", &[], |_| {});
}

#[test]
fn the_folders_of_5608299a_open_whole() {
    opens_whole("5608299a", &[], has_hooks_and_a_moved_stack);
}

#[test]
fn the_folders_of_d30103e3_open_whole() {
    opens_whole("d30103e3", &[], has_hooks_and_a_moved_stack);
}

#[test]
fn the_folders_of_ee64c729_open_whole() {
    opens_whole("ee64c729", &[], has_hooks_and_a_moved_stack);
}

#[test]
fn the_folders_of_da991214_open_whole() {
    opens_whole("da991214", &[], has_hooks_and_a_moved_stack);
}

#[test]
fn the_folders_of_5000ba0dc_open_whole() {
    opens_whole("5000ba0dc", &[], |project| {
        has_hooks_and_a_moved_stack(project);
        has_uploads_that_follow_edits(project);
    });
}

/// The folder's records of its uploads and variables still tell an edit from what was deployed.
fn has_uploads_that_follow_edits(project: &Project) {
    let site = project.path().join("site");
    let disco = |words: &[&str]| {
        let mut command = Command::new(programs::disco());
        let output = command.current_dir(&site).env("DISCO_UPLOAD", "1").args(words).output();
        let output = output.expect("disco starts");
        assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    assert_eq!(disco(&["plan", "--json"]).trim(), "[]");

    fs::write(site.join(".env"), "KEY=edited\n").expect("the disk works");
    fs::remove_file(site.join("pages/photo")).expect("the file is stored");
    disco(&["apply", "--yes"]);
    let look = "echo $KEY; /busybox ls -A /pages";
    assert_eq!(disco(&["exec", "web", "--", "/busybox", "sh", "-c", look]), "edited\nindex\n");
}

fn has_hooks_and_a_moved_stack(project: &Project) {
    project.ok(&["kv", "set", "ping", "after it"]);
    let calls = || project.ok(&["kv", "get", "pong"]);
    let has_run_once = || calls().trim() == "before the upgrade;after it;";
    wait_until(SOON, "the stored script's hook", has_run_once, calls);

    // The stack from Docker keeps its folder, image and port.
    let moved = project.path().join("moved");
    let plan = Command::new(programs::disco()).current_dir(moved).args(["plan", "--json"]).output();
    let plan = plan.expect("disco starts");
    assert_eq!(text(&plan.stdout).trim(), "[]", "{}", text(&plan.stderr));
}
