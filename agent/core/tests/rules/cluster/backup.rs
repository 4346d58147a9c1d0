//! Tests the backup of the cluster's state, on a cluster of one node: when it is uploaded to the
//! bucket, which clients may download it, and into which clusters it can be restored.

use crate::{
    devices::reports::enrol,
    support::single_node::{PLAIN, World, config, spec},
};
use disco_core::logic::{replica::Config, state::ClusterBackup};
use disco_model::{
    base::{
        codec,
        duration::DAY_MS,
        ids::{Now, RequestTicket},
    },
    cluster::node::Role,
    command::{Command, FEATURE_LEVEL_MAX},
    io::{Input, Keyring, StoredState},
    projects::{
        project::ProjectName,
        script::{Declaration, ScriptReport},
        secret::{BACKUP_KEY, PROVIDER, SecretValue},
    },
    query::{Answer, Principal, Query, QueryResult, Request, WriteOp},
    services::service::ServiceSpec,
    volumes::backup_options::{BackupOptions, Bucket},
};
use std::collections::BTreeMap;

fn set(world: &mut World, name: &str) {
    let op = WriteOp::SecretSet {
        project: ProjectName::FIRST,
        name: name.into(),
        value: SecretValue::new(PLAIN.into()),
    };
    assert!(matches!(world.ask(Principal::Admin, op), Answer::Written { .. }));
}

fn ask(world: &mut World, request: Request) -> Answer {
    let ticket = world.send(request);
    world.answers.remove(&ticket).expect("a cluster of one node answers at once")
}

fn using(secret: &str) -> ServiceSpec {
    ServiceSpec {
        env_secrets: Some(BTreeMap::from([("PASSWORD".into(), secret.into())])),
        ..spec("a", 1)
    }
}

/// Sets up a cluster with a service, a secret and a key-value pair. Returns the cluster and its
/// backup.
fn backed_up() -> (World, SecretValue) {
    let mut world = World::new();
    ["db", BACKUP_KEY].iter().for_each(|name| set(&mut world, name));
    world.set("web", using("db"));
    world.ask(
        Principal::Admin,
        WriteOp::Command(Command::KvSet { key: "k".into(), value: b"v".into() }),
    );
    world.advance(2_000);
    let Answer::Backup(backup) = ask(&mut world, Request::Backup { index: 0 }) else {
        panic!("expected a backup: the passphrase is set")
    };
    (world, backup.content)
}

/// A new cluster whose key for secrets differs from the key of the cluster that `backed_up`
/// returns.
fn new_cluster() -> World {
    let config = config(true);
    let config = Config {
        keyring: config
            .keyring
            .clone()
            .map(|keyring| Keyring { secrets_key: vec![4; 32], ..keyring }),
        ..config
    };
    World::boot(config, StoredState::default(), World::new().now, BTreeMap::new())
}

fn restore(world: &mut World, content: &[u8]) -> String {
    match ask(world, Request::Restore { content: SecretValue::new(content.into()), nodes: 1 }) {
        Answer::Written { .. } => "done".into(),
        Answer::Refused { why, .. } => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_new_cluster_takes_a_backup_once_and_its_versions_go_on() {
    let ((_, content), mut world) = (backed_up(), new_cluster());
    assert_eq!(restore(&mut world, content.as_bytes()), "done");
    world.advance(2_000);
    assert_eq!(
        world.secrets.values().map(|secrets| secrets["db"].as_text()).collect::<Vec<_>>(),
        [Some(PLAIN)]
    );
    let QueryResult::Kv { version, .. } = world.read(Query::KvGet("k".into())) else {
        panic!("expected a key-value answer")
    };
    let written = world.ask(
        Principal::Admin,
        WriteOp::Command(Command::KvSet { key: "k".into(), value: b"new".into() }),
    );
    assert!(
        version > 0 && matches!(written, Answer::Written { index, .. } if index > version),
        "{written:?}"
    );

    let mut world = world.restart();
    world.advance(2_000);
    assert_eq!(restore(&mut world, content.as_bytes()), "done");
    assert!(
        matches!(world.read(Query::KvGet("k".into())), QueryResult::Kv { value: Some(value), .. } if value == b"new")
    );
    assert_eq!((world.programs(), world.started), (vec!["a"], 0));
}

#[test]
fn a_backup_that_does_not_fit_changes_nothing() {
    let (mut used, content) = backed_up();
    assert!(
        restore(&mut used, content.as_bytes())
            .ends_with("it has services, secrets or volumes of its own")
    );
    let changed = |change: fn(&mut ClusterBackup)| {
        let mut backup = ClusterBackup::read(content.as_bytes()).expect("it is intact");
        change(&mut backup);
        codec::encode(&backup)
    };
    let mut world = new_cluster();
    let before = world.replica.state().clone();
    assert!(
        restore(&mut world, &content.as_bytes()[..content.as_bytes().len() - 1])
            .contains("not a cluster backup")
    );
    assert!(
        restore(
            &mut world,
            &changed(|backup| backup.state.feature_level = Some(FEATURE_LEVEL_MAX + 1))
        )
        .contains("newer release")
    );
    assert!(
        restore(&mut world, &changed(|backup| backup.secrets_key = SecretValue::new(vec![0; 32])))
            .contains("contents are inconsistent")
    );
    assert_eq!(*world.replica.state(), before);
    assert_eq!(restore(&mut world, content.as_bytes()), "done");
    assert!(
        restore(&mut world, &changed(|backup| backup.index += 1))
            .ends_with("it was restored from another backup")
    );
}

#[test]
fn neither_a_project_nor_a_node_that_is_behind_gives_a_backup_or_its_key() {
    let (mut world, _) = backed_up();
    world.set("thief", using(BACKUP_KEY));
    world.advance(2_000);
    assert!(world.secrets.values().all(|secrets| !secrets.contains_key(BACKUP_KEY)));
    for principal in [
        Principal::Deploy(ProjectName::FIRST, None),
        Principal::Script { term: world.term(), project: ProjectName::FIRST },
    ] {
        world.input(Input::Request {
            ticket: RequestTicket(0),
            principal,
            request: Request::Backup { index: 0 },
        });
        assert!(matches!(world.answers.remove(&0), Some(Answer::Refused { code: "denied", .. })));
    }
    let index = world.replica.applied() + 1;
    assert!(matches!(ask(&mut world, Request::Backup { index }), Answer::Unavailable { .. }));
}

/// A cluster whose backups go to a bucket, and that has no passphrase for them yet.
fn with_bucket() -> World {
    let mut world = World::new();
    world.ask(
        Principal::Admin,
        WriteOp::Command(Command::ModulesPut([("cluster.js".to_owned(), String::new())].into())),
    );
    let bucket = Bucket {
        path: "b/f".into(),
        endpoint: "https://s3.example.org".into(),
        region: "r".into(),
        key: "s3".into(),
        key_owner: None,
    };
    let backups =
        Some(Box::new(BackupOptions { bucket: Some(bucket), ..BackupOptions::default() }));
    world.answer(Ok(ScriptReport {
        declared: Some(Declaration { backups, ..Declaration::default() }),
        ..ScriptReport::default()
    }));
    set(&mut world, "s3");
    world.advance(2_000);
    world
}

#[test]
fn a_boot_with_an_old_date_delays_the_dated_backup_but_not_the_newest_one() {
    let today = 1_800_000_000_000;
    let mut world = with_bucket();
    world.now.wall = today;
    world.advance(2_000);
    set(&mut world, BACKUP_KEY);

    let old_date = Now { mono: 1_000, wall: today - DAY_MS };
    let mut world = World::start(world.disk, false, old_date, BTreeMap::new());
    world.advance(5_000);
    let (id, _) = world.uploads.pop().expect("the newest backup does not wait");
    world.input(Input::BackupUploaded { id, outcome: Ok(()) });
    assert_eq!(world.daily_uploads, 0);

    world.now.wall = today + 60_000;
    world.advance(65_000);
    assert_eq!(world.daily_uploads, 1);
}

#[test]
fn the_backup_goes_to_the_bucket_every_night_and_a_failure_is_a_problem() {
    let mut world = with_bucket();
    assert!(
        world.uploads.is_empty() && world.status(Query::Status).notes[0].contains("`disco backup`")
    );

    // Lets time pass, and answers the upload with `outcome`. Returns whether the leader has started
    // an upload.
    let upload = |world: &mut World, after_ms: u64, outcome: Result<(), &str>| {
        world.now.mono += after_ms;
        world.now.wall += after_ms;
        world.advance(2_000);
        let Some((id, folder)) = world.uploads.pop() else { return false };
        assert_eq!((folder.as_str(), world.uploads.len()), ("b/f/0000000000000009", 0));
        world.input(Input::BackupUploaded { id, outcome: outcome.map_err(str::to_owned) });
        true
    };
    set(&mut world, BACKUP_KEY);
    assert!(upload(&mut world, 0, Err("no luck")));
    assert_eq!(
        world.status(Query::Status).problem_texts(),
        ["cannot store the cluster's backup in s3://b/f: no luck"]
    );
    assert_eq!(
        [0, 60_000, 600_000, DAY_MS, 600_000].map(|ms| upload(&mut world, ms, Ok(()))),
        [false, true, false, true, false]
    );
    assert!(world.status(Query::Status).problem_texts().is_empty());
    set(&mut world, "db");
    assert_eq!(world.uploads.len(), 1, "a command may wait for this upload");
    assert!(upload(&mut world, 0, Ok(())), "a new secret must not wait for the night");
    set(&mut world, "mail");
    let (id, _) = world.uploads.pop().expect("it follows a success at once");
    world.input(Input::BackupUploaded { id, outcome: Err("no luck".into()) });
    set(&mut world, "web");
    assert!(world.uploads.is_empty() && upload(&mut world, 0, Ok(())), "but not a failure");

    let image = Command::ImageSet {
        name: "app:1".into(),
        digest: disco_model::base::digest::Digest::new([1; 32]),
        bytes: 1,
        architectures: None,
    };
    world.ask(Principal::Admin, WriteOp::Command(image));
    assert!(world.status(Query::Status).notes[0].contains("may not have all pushed images"));
    assert!(world.status(Query::Status).bucket_lacks_images);
    assert!(upload(&mut world, 60_000, Ok(())) && world.status(Query::Status).notes.is_empty());
    assert!(!world.status(Query::Status).bucket_lacks_images);
}

#[test]
fn the_enrolment_or_removal_of_a_device_is_backed_up_at_once() {
    let uploads = |world: &mut World| {
        world.advance(2_000);
        let Some((id, _)) = world.uploads.pop() else { return false };
        world.input(Input::BackupUploaded { id, outcome: Ok(()) });
        true
    };
    let mut world = with_bucket();
    set(&mut world, BACKUP_KEY);
    assert!(uploads(&mut world));

    enrol(&mut world, Role::Worker, [2]);
    assert!(!uploads(&mut world));
    enrol(&mut world, Role::Device, [3]);
    assert!(uploads(&mut world) && !uploads(&mut world));
    world.ask(Principal::Admin, WriteOp::NodeRemove("n3".into()));
    assert!(uploads(&mut world));
}

#[test]
fn no_service_gets_the_script_and_token_of_the_provider() {
    let mut world = World::new();
    set(&mut world, PROVIDER);
    world.set("thief", using(PROVIDER));
    world.advance(2_000);
    assert!(world.secrets.values().all(|secrets| !secrets.contains_key(PROVIDER)));
}
