//! Tests how devices enrol with an old release, and catch up with `disco upgrade`.

use crate::support::cluster::{Cluster, spec};
use disco_core::logic::{levels, plan::common_feature_level, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    cluster::{
        device_release::{DeviceProgram, ProgramOrder, ProgramReport, ProgramStep},
        node::{ROLE_LABEL, Role},
        token::{JoinCredential, TokenKey},
    },
    command::{Command, JoiningNode},
    services::task::TaskState,
};

const SHOP: NodeId = NodeId(2);

/// The digest of the program with this hex digit as its name.
fn sha(name: char) -> String {
    name.to_string().repeat(64)
}

fn record(cluster: &mut Cluster, programs: &[(&str, char)], returns: bool) {
    let programs = programs.iter().map(|(arch, name)| (arch.to_string(), sha(*name))).collect();
    let command = Command::DeviceRelease { programs, within_s: 90, returns };
    assert_eq!(cluster.apply(command), CommandOutcome::Done);
}

fn runs(name: char) -> ProgramReport {
    let architecture = "aarch64".into();
    ProgramReport { architecture, sha256: sha(name), has_orders: true, ..Default::default() }
}

/// Records the device's `report`, and returns the answer of a leader that runs `server`.
fn ask(cluster: &mut Cluster, report: &ProgramReport, server: char) -> ProgramStep {
    if let Some(command) = cluster.state.program_change(&cluster.state.nodes[&SHOP], report) {
        cluster.apply(command);
    }
    let device = &cluster.state.nodes[&SHOP];
    assert_eq!(cluster.state.program_change(device, report), None, "one entry is enough");
    cluster.state.program_step(device, report, &sha(server))
}

fn order(step: ProgramStep) -> ProgramOrder {
    let ProgramStep::Try(order) = step else { panic!("expected an order, got {step:?}") };
    order
}

fn on_trial(order: &ProgramOrder) -> ProgramReport {
    let (sha256, last_order) = (order.sha256.clone(), Some(order.clone()));
    ProgramReport { sha256, last_order, is_on_trial: true, ..runs('0') }
}

fn program(cluster: &Cluster) -> &DeviceProgram {
    cluster.state.nodes[&SHOP].program.as_ref().expect("the device has reported")
}

#[test]
fn a_returning_device_gets_the_program_of_its_architecture() {
    let mut cluster = Cluster::with_devices(1);
    assert_eq!(ask(&mut cluster, &runs('a'), '1'), ProgramStep::Keep);
    assert!(!program(&cluster).is_behind);

    record(&mut cluster, &[("x86_64", '2'), ("aarch64", 'b')], false);
    assert!(program(&cluster).is_behind, "also while it is absent");
    let order = order(ask(&mut cluster, &runs('a'), '2'));
    assert_eq!(order.sha256, sha('b'));

    let without_orders = ProgramReport { has_orders: false, ..on_trial(&order) };
    assert!(matches!(ask(&mut cluster, &without_orders, '2'), ProgramStep::Wait(_)));
    assert_eq!(ask(&mut cluster, &on_trial(&order), '2'), ProgramStep::Confirm);
    assert!(program(&cluster).is_behind, "a trial may still fail");
    assert_eq!(ask(&mut cluster, &runs('b'), '2'), ProgramStep::Confirm);
    assert!(!program(&cluster).is_behind);
    assert_eq!(cluster.state.failed_upgrades_note(), None);
}

#[test]
fn a_trial_is_not_confirmed_while_a_task_that_was_up_is_down() {
    let mut cluster = Cluster::with_devices(1);
    cluster.run("till", spec("till", 1));
    let number = cluster.newest("till").number;
    cluster.state.tasks.get_mut(&number).expect("it runs").node = SHOP;
    record(&mut cluster, &[("x86_64", '2'), ("aarch64", 'b')], false);
    let trial = on_trial(&order(ask(&mut cluster, &runs('a'), '2')));
    assert_eq!(ask(&mut cluster, &trial, '2'), ProgramStep::Confirm);

    cluster.state.tasks.get_mut(&number).expect("it runs").last_report.state = TaskState::Failed;
    assert!(matches!(ask(&mut cluster, &trial, '2'), ProgramStep::Wait(_)));
    // A task that was down before is no evidence against the program.
    let trial = on_trial(&order(ask(&mut cluster, &runs('a'), '2')));
    assert_eq!(ask(&mut cluster, &trial, '2'), ProgramStep::Confirm);
}

#[test]
fn a_failed_release_is_tried_again_only_after_another_upgrade_command() {
    let mut cluster = Cluster::with_devices(1);
    let release = [("x86_64", '2'), ("aarch64", 'b')];
    record(&mut cluster, &release, false);
    let last_order = Some(order(ask(&mut cluster, &runs('a'), '2')));
    let failed = ProgramReport { last_order, failure: Some("it\x1bhangs".into()), ..runs('a') };
    assert_eq!(ask(&mut cluster, &failed, '2'), ProgramStep::Keep);
    let note = cluster.state.failed_upgrades_note().expect("the status names the failure");
    assert!(note.contains("shop2 (it hangs)"), "{note}");

    record(&mut cluster, &release, false);
    assert_eq!(order(ask(&mut cluster, &failed, '2')).sha256, sha('b'));
    assert_eq!(cluster.state.failed_upgrades_note(), None);
}

#[test]
fn back_returns_one_release_however_often_the_commands_are_repeated() {
    let mut cluster = Cluster::with_devices(1);
    record(&mut cluster, &[("x86_64", '2'), ("aarch64", 'b')], false);
    for _ in 0..2 {
        record(&mut cluster, &[("x86_64", '3'), ("aarch64", 'c')], false);
    }
    assert_eq!(cluster.state.programs_for_devices().len(), 4);
    let trial = on_trial(&order(ask(&mut cluster, &runs('b'), '3')));
    for _ in 0..2 {
        record(&mut cluster, &[("x86_64", '2')], true);
        assert_eq!(ask(&mut cluster, &trial, '2'), ProgramStep::GiveUp);
        assert_eq!(order(ask(&mut cluster, &runs('c'), '2')).sha256, sha('b'));
    }
}

#[test]
fn after_the_first_upgrade_back_means_the_program_that_the_device_has_kept() {
    let mut cluster = Cluster::with_devices(1);
    record(&mut cluster, &[("x86_64", '2'), ("aarch64", 'b')], false);
    record(&mut cluster, &[("x86_64", '1')], true);
    let order = order(ask(&mut cluster, &ProgramReport { before: sha('a'), ..runs('b') }, '1'));
    assert_eq!(order.sha256, sha('a'));
    assert_eq!(ask(&mut cluster, &on_trial(&order), '1'), ProgramStep::Confirm);

    let never_upgraded = ProgramReport { before: sha('0'), ..runs('a') };
    assert_eq!(ask(&mut cluster, &never_upgraded, '1'), ProgramStep::Keep);
    assert!(!program(&cluster).is_behind);
}

#[test]
fn a_record_that_is_older_than_the_servers_downgrades_no_device() {
    let mut cluster = Cluster::with_devices(1);
    record(&mut cluster, &[("x86_64", '2'), ("aarch64", 'b')], false);
    assert_eq!(ask(&mut cluster, &runs('c'), '3'), ProgramStep::Keep);
}

#[test]
fn a_device_with_an_old_release_keeps_no_upgrade_from_finishing() {
    let mut cluster = Cluster::with_devices(1);
    cluster.state.nodes.get_mut(&SHOP).expect("it is there").feature_level = 1;
    let finish = |cluster: &Cluster| {
        cluster.with_plan_input(|input| common_feature_level(input.state, input.membership)) > 1
    };
    assert!(finish(&cluster));
    assert!(!cluster.problems().iter().any(|problem| problem.contains("older")));
    cluster.state.nodes.get_mut(&SHOP).expect("it is there").admitted_role = Role::Worker;
    assert!(!finish(&cluster));
}

/// Lets a machine of the first release with devices join with a new token for `role`.
fn join(cluster: &mut Cluster, role: Role, labels: &[(&str, &str)]) -> CommandOutcome {
    cluster.apply(Command::TokenCreate {
        id: "t".into(),
        hash: Vec::new(),
        role,
        ttl_ms: 1000,
        uses: 1,
        labels: Some(Default::default()),
        key: Some(TokenKey(vec![1; 32])),
        opens_device_port: None,
    });
    let node = JoiningNode {
        id: SHOP,
        name: "shop2".into(),
        address: "192.168.1.10:5080".into(),
        public_key: vec![99; 32],
        cpus: 1,
        memory: 1 << 30,
        labels: labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
        instance: None,
        feature_level: levels::DEVICES,
    };
    cluster
        .apply(Command::Join { credential: JoinCredential::Token("t".into()), node: node.into() })
}

#[test]
fn an_old_card_joins_a_cluster_that_is_too_new_for_a_server_of_its_release() {
    let mut cluster = Cluster::new(1);
    cluster.state.feature_level_in_use = levels::DEVICES + 5;
    let refusal = join(&mut cluster, Role::Worker, &[]);
    assert!(format!("{refusal:?}").contains("too_old"), "{refusal:?}");
    let outcome = join(&mut cluster, Role::Device, &[(ROLE_LABEL, "device")]);
    assert!(matches!(outcome, CommandOutcome::Joined { .. }), "{outcome:?}");
    assert_eq!(cluster.state.nodes[&SHOP].token.as_deref(), Some("t"));
}

#[test]
fn the_installer_cannot_join_with_a_token_for_servers() {
    let mut cluster = Cluster::new(1);
    // A server can join only a cluster of its own release.
    cluster.state.feature_level_in_use = levels::DEVICES;
    let refusal = join(&mut cluster, Role::Manager, &[(ROLE_LABEL, "device")]);
    assert!(format!("{refusal:?}").contains("not for devices"), "{refusal:?}");
    assert_eq!(cluster.state.tokens["t"].uses_left, 1);
    assert!(matches!(join(&mut cluster, Role::Manager, &[]), CommandOutcome::Joined { .. }));
    assert_eq!(cluster.state.nodes[&SHOP].token, None);
}
