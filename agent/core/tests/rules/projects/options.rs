//! Tests that options follow cluster.js when a user deletes them, and that the `name` of an external
//! secret takes no value away.

use crate::{
    projects::{
        deploy_permissions::{container, deployer, draft, run_scripts, web, whole_plan},
        deploys::written,
    },
    support::{cluster::Cluster, single_node::World},
    volumes::places::to,
};
use disco_model::{
    base::codec::fingerprint,
    cluster::{
        seeds::Seeds,
        settings::{BelowMin, DnsProvider, Settings, SettingsChange, TrustedProxies},
    },
    command::{Command, ProjectChange},
    machines::load::{NodeRange, NodeRangeChange},
    network::{certificate::CertificateAuthority, table::Ipv4Address},
    projects::{
        plan_line::PlannedChange, project::ProjectName, scope::MODULE, script::Declaration,
        secret::SecretValue, version::PlanSubject,
    },
    query::{Principal, WriteOp},
    services::container::TextOrSecret,
    volumes::backup_options::{BackupDestination, BackupOptions},
};

const FIRST: ProjectName = ProjectName::FIRST;
const CONFIRMED: &str = "reset-options";

/// Plans and applies a version with this scope. Returns the plan's lines and the apply's error.
fn up(world: &mut World, scope: &str, declaration: &Declaration) -> (Vec<PlannedChange>, String) {
    let mut draft = draft(world);
    draft.files.insert(MODULE.into(), scope.into());
    let subject = PlanSubject::Draft(Box::new(draft.clone()));
    let plan = whole_plan(world, &Principal::Admin, &FIRST, subject, declaration);
    let apply = WriteOp::Apply { project: FIRST, draft: draft.into() };
    written(world.ask(Principal::Admin, apply)).expect("the version is stored");
    run_scripts(world, declaration);
    (plan.changes, world.replica.state().script.error.clone())
}

fn send(world: &mut World, command: Command) {
    written(world.ask(Principal::Admin, WriteOp::Command(command))).expect("it is accepted");
}

fn with(settings: SettingsChange) -> Declaration {
    Declaration { settings, ..Declaration::default() }
}

fn notifying(url: &str) -> SettingsChange {
    SettingsChange { notify: Some(url.into()), ..SettingsChange::default() }
}

fn settings(world: &World) -> Settings {
    world.replica.state().settings.clone()
}

fn destination(world: &World) -> Option<BackupDestination> {
    world.replica.state().configured_backup_location("data")
}

/// Declares each option with a chance of one half, and with one of two values.
fn random_declaration(seed: &str) -> Declaration {
    let pick = |option: &str| {
        let number = fingerprint(format!("{option} {seed} of the edits").as_bytes()) >> 16;
        [None, None, Some(1), Some(2_u32)][number as usize % 4]
    };
    let url = |number: u32| format!("https://{number}.example.org/");
    let range = |number: u32| {
        NodeRangeChange(Some(NodeRange { min: 3, max: 3 + number, down_after_ms: 60_000 }))
    };
    let settings = SettingsChange {
        managers: pick("managers").map(|number| 3 + 2 * number),
        min_nodes: pick("min_nodes").map(|number| 1 + number),
        max_nodes: pick("max_nodes").map(|number| 20 + number),
        nodes: pick("nodes").map(range),
        max_launches_per_hour: pick("max_launches_per_hour"),
        replace_after_ms: pick("replace_after").map(|number| u64::from(number - 1) * 60_000),
        below_min: pick("below_min").map(|_| BelowMin::Pause),
        notify: pick("notify").map(url),
        heartbeat: pick("heartbeat").map(url),
        certificates: pick("certificates").map(|it| CertificateAuthority::new(&url(it), None)),
        dns: pick("dns").map(|_| DnsProvider::People),
        network_range: pick("network_range")
            .map(|number| Ipv4Address(0x0a50_0000 + (number << 16))),
        trusted_proxies: pick("trusted_proxies").map(|_| TrustedProxies(Some(Vec::new()))),
        seeds: pick("seeds")
            .map(|it| Seeds { at: format!("{it}.example.org"), has_function: false }),
        device_absence_ms: pick("device_absence").map(|number| u64::from(number) * 60_000),
        launch: None,
        deleted: Default::default(),
    };
    let backups = pick("backups").map(|number| Box::new(to(&format!("/mnt/{number}"))));
    Declaration { backups, ..with(settings) }
}

#[test]
fn random_edits_end_with_the_settings_of_a_fresh_deploy() {
    for seed in 0..20 {
        let stored = SettingsChange { max_nodes: Some(9), ..notifying("https://client.org/") };
        let bootstrapped = || {
            let mut world = World::new();
            send(&mut world, Command::Configure(stored.clone()));
            world
        };
        let edited = &mut bootstrapped();
        for step in 0..8 {
            let declaration = random_declaration(&format!("{seed} {step}"));
            assert_eq!(up(edited, CONFIRMED, &declaration).1, "");
            if step % 3 == 2 {
                send(edited, Command::Configure(stored.clone()));
            }
            let fresh = &mut bootstrapped();
            assert_eq!(up(fresh, "", &declaration).1, "");
            assert_eq!(settings(edited), settings(fresh), "seed {seed}, step {step}");
            assert_eq!(destination(edited), destination(fresh), "seed {seed}, step {step}");
        }
    }
}

#[test]
fn the_plan_shows_a_reset_which_needs_the_permission_for_options() {
    let world = &mut World::new();
    up(world, "", &with(notifying("https://a.org/")));
    let (subject, nothing) = (PlanSubject::Draft(Box::new(draft(world))), Declaration::default());
    let plan = whole_plan(world, &deployer(&FIRST, ""), &FIRST, subject, &nothing);
    assert!(plan.error.contains("--allow cluster"), "{}", plan.error);

    let (lines, error) = up(world, "", &nothing);
    assert!(
        matches!(&lines[..], [PlannedChange::ClusterChanged { options, .. }] if *options == ["notify"]),
        "{lines:?}"
    );
    assert_eq!((error.as_str(), settings(world)), ("", Settings::default()));
}

#[test]
fn machines_and_the_destination_need_a_confirmation_unless_a_value_is_declared() {
    let machines = |max| with(SettingsChange { max_nodes: Some(max), ..Default::default() });
    let backups = |options| Declaration { backups: Some(Box::new(options)), ..Default::default() };
    let on_nodes = BackupOptions { stays_on_nodes: Some(true), ..BackupOptions::default() };
    for (declared, default) in
        [(machines(3), machines(16)), (backups(to("bucket")), backups(on_nodes))]
    {
        let (world, nothing) = (&mut World::new(), Declaration::default());
        up(world, "", &declared);
        let before = (settings(world), destination(world));
        let (lines, error) = up(world, "", &nothing);
        assert!(lines.iter().any(|line| matches!(line, PlannedChange::OptionsReset { .. })));
        assert!(error.contains("--reset-options"), "{error}");
        assert_eq!((settings(world), destination(world)), before);

        for (scope, declaration) in
            [(CONFIRMED, &nothing), ("", &declared), ("", &default), ("", &nothing)]
        {
            assert_eq!(up(world, scope, declaration).1, "");
        }
        assert_eq!((settings(world), destination(world)), (Settings::default(), None));
    }
}

#[test]
fn a_rollback_resets_nothing_but_the_next_apply_does() {
    let (world, nothing) = (&mut World::new(), Declaration::default());
    up(world, "", &nothing);
    let backups = Some(Box::new(to("bucket")));
    up(world, "", &Declaration { backups, ..with(notifying("https://a.org/")) });
    let before = (settings(world), destination(world));
    send(world, Command::within(FIRST, ProjectChange::ReturnTo(1)));
    run_scripts(world, &nothing);
    assert_eq!(world.replica.state().script.deployed_number, Some(1));
    assert_eq!((settings(world), destination(world)), before);

    // Neither does a reload of that version which declares something else.
    let mut cluster = Cluster::new(1);
    (cluster.state, cluster.index) = (world.replica.state().clone(), world.replica.applied());
    let keys = [("key".to_owned(), "value".to_owned())].into();
    let declaration = Box::new(Declaration { keys, ..Declaration::default() });
    cluster.apply(Command::Declare { version: cluster.state.script.version, declaration });
    assert_eq!(cluster.state.script.keys.len(), 1);
    assert_eq!(cluster.state.configured_backup_location("data"), before.1);

    assert_eq!(up(world, CONFIRMED, &nothing).1, "");
    assert_eq!((settings(world), destination(world)), (Settings::default(), None));
}

#[test]
fn after_an_upgrade_only_what_the_deployed_version_declares_is_reset() {
    let cluster = &mut Cluster::new(1);
    let declare = |cluster: &mut Cluster, script: Option<&str>, settings: SettingsChange| {
        if let Some(script) = script {
            cluster.apply(Command::ModulesPut([("cluster.js".to_owned(), script.into())].into()));
        }
        let version = cluster.state.script.version;
        cluster.apply(Command::Declare { version, declaration: with(settings).into() });
    };
    let beating = SettingsChange { heartbeat: Some("https://b.org/".into()), ..Default::default() };
    cluster.state.feature_level = Some(13);
    declare(cluster, Some("1"), notifying("https://a.org/"));
    declare(cluster, Some("2"), beating.clone());
    cluster.apply(Command::FeatureLevelRaise(14));

    // The leader reports the declaration of the deployed version again.
    declare(cluster, None, beating);
    declare(cluster, Some("3"), SettingsChange::default());
    let notify = Some("https://a.org/".to_owned());
    assert_eq!(cluster.state.settings, Settings { notify, ..Settings::default() });
    let origins = cluster.state.script.option_origins.as_ref().expect("they are recorded");
    assert_eq!(Vec::from_iter(&origins.inherited), ["notify"]);

    declare(cluster, Some("4"), notifying("https://a.org/"));
    declare(cluster, Some("5"), SettingsChange::default());
    assert_eq!(cluster.state.settings, Settings::default());
}

#[test]
fn a_named_secret_must_be_set_before_it_replaces_another() {
    let using = |secret: &str| {
        let file = ("/run/secrets/key".to_owned(), TextOrSecret::Secret(secret.into()));
        web(container(|container| container.files.extend([file])))
    };
    let generating = |secret: &str| Declaration {
        generated_secrets: Some([(secret.to_owned(), 32)].into()),
        ..using(secret)
    };
    let set = |world: &mut World, name: &str| {
        let value = SecretValue::new(b"value".to_vec());
        let op = WriteOp::SecretSet { project: FIRST, name: name.into(), value };
        written(world.ask(Principal::Admin, op)).expect("the secret is set");
    };
    for first in [using("v2"), generating("v2")] {
        assert_eq!(up(&mut World::new(), "secret v2 key", &first).1, "");
    }

    let world = &mut World::new();
    set(world, "key");
    up(world, "", &using("key"));
    for declaration in [using("v2"), generating("v2")] {
        let (_, error) = up(world, "secret v2 key", &declaration);
        assert!(error.contains("`disco secret set v2`"), "{error}");
        world.advance(3_000);
        let state = world.replica.state();
        assert_eq!(Vec::from_iter(state.services["web"].spec().secrets()), ["key"]);
        assert_eq!(state.script.generated_secrets, None);
    }
    set(world, "v2");
    assert_eq!(up(world, "secret v2 key", &using("v2")).1, "");
    assert!(up(world, "secret v3 key", &using("v3")).1.contains("`disco secret set v3`"));
}
