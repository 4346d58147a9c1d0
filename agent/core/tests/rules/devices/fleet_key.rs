//! Tests what devices need of a CA rotation, and of the restore of their cluster.

use super::{
    placement::{labelled, named},
    volumes::collector,
};
use crate::{
    support::{
        cluster::{Cluster, container},
        log::code,
        single_node::{World, config},
    },
    volumes::placement::with,
};
use disco_core::logic::{
    replica::Config,
    state::{ClusterBackup, CommandOutcome},
};
use disco_model::{
    base::ids::{ClusterId, NodeId, Now},
    cluster::{
        admin::PublicKey,
        authority::{FleetStatement, RotationStage},
        fleet::{DeviceVolumes, FleetChange},
        node::NodeState,
    },
    command::Command,
    projects::secret::SecretValue,
    query::ManagerAddress,
    services::{condition::Reason, task::TaskOrder},
};

const SHOP: NodeId = NodeId(2);
const NEW_SERVER: u64 = 11;

fn set_key(cluster: &mut Cluster, key: u8, sealed: Option<u8>) -> CommandOutcome {
    let sealed_key = sealed.map(|byte| vec![byte; 8].into());
    cluster.apply(Command::Fleet(FleetChange::Key { key: PublicKey(vec![key; 32]), sealed_key }))
}

fn draft(cluster: &Cluster) -> FleetStatement {
    let draft = cluster.state.fleet_view().draft.expect("this is no drill");
    FleetStatement { signature: vec![0; 64], ..draft }
}

fn publish(cluster: &mut Cluster, statement: FleetStatement) -> CommandOutcome {
    cluster.apply(Command::Fleet(FleetChange::Statement(statement)))
}

fn sign(cluster: &mut Cluster) {
    let statement = draft(cluster);
    assert_eq!(publish(cluster, statement), CommandOutcome::Done);
}

/// shop2 runs `till` with the volume `sales`, and each device runs `page` with a `buffer`.
fn fleet() -> Cluster {
    let mut cluster = Cluster::with_devices(2);
    set_key(&mut cluster, 1, Some(1));
    cluster.run("till", named(with("a", &["sales"]), "shop2"));
    cluster.run("page", collector("a"));
    cluster
}

fn backup(cluster: &Cluster) -> ClusterBackup {
    ClusterBackup::new(cluster.state.clone(), cluster.index, 0, SecretValue::new(Vec::new()))
}

fn restore(backup: ClusterBackup) -> Cluster {
    let mut new = Cluster::new(1);
    new.add(NEW_SERVER);
    new.state.nodes.remove(&NodeId(1));
    new.state.cluster = ClusterId(backup.state.cluster.0 + 1);
    new.index = backup.index;
    new.state.restore(NodeId(NEW_SERVER), backup, 1);
    new
}

fn readmission(cluster: &Cluster, node: u64) -> Result<(), &'static str> {
    cluster.state.check_readmission(NodeId(node), &[node as u8; 32]).map_err(|(code, _)| code)
}

/// What decides whether the processes of a node keep running on the same data.
fn running(cluster: &Cluster, node: NodeId) -> Vec<impl PartialEq + std::fmt::Debug + use<>> {
    let essence = |it: TaskOrder| (it.number, it.should_run, it.hold, it.volumes, it.address);
    cluster.state.orders_of(node).into_iter().map(essence).collect()
}

#[test]
fn the_key_of_enrolled_devices_is_stored_anew_but_never_replaced() {
    let mut cluster = Cluster::new(1);
    assert_eq!(set_key(&mut cluster, 1, None), CommandOutcome::Done);
    assert_eq!(set_key(&mut cluster, 2, None), CommandOutcome::Done);
    assert!(cluster.state.fleet_notes().is_empty());

    cluster.add_device(2);
    assert_eq!(code(&set_key(&mut cluster, 3, Some(1))), "taken");
    assert!(cluster.state.fleet_notes()[0].contains("disco backup"));
    for (sealed, stored) in [(Some(1), 1), (Some(2), 2), (None, 2)] {
        assert_eq!(set_key(&mut cluster, 2, sealed), CommandOutcome::Done);
        assert_eq!(cluster.state.fleet_view().sealed_key, Some(vec![stored; 8].into()));
    }
    assert!(cluster.state.fleet_notes().is_empty());
}

#[test]
fn a_rotation_waits_for_the_statement_but_not_for_devices() {
    let mut cluster = fleet();
    for ca in [1, 2] {
        let enrolled_before = cluster.state.fleet_trust().expect("there is a key");
        cluster.apply(Command::CaIntroduce(vec![ca; 8]));
        assert_eq!(cluster.state.not_ready_for_next_ca_stage(), ["n1"]);
        let advance = |from| Command::CaAdvance { from, force: true };
        assert_eq!(code(&cluster.apply(advance(RotationStage::Introduced))), "invalid");

        let statement = draft(&cluster);
        assert_eq!(publish(&mut cluster, statement.clone()), CommandOutcome::Done);
        assert_eq!(code(&publish(&mut cluster, statement.clone())), "stale");
        let enrolled_meanwhile = cluster.state.fleet_trust().expect("there is a key");
        assert!(enrolled_before.number.max(enrolled_meanwhile.number) < statement.number);

        for stage in [RotationStage::Introduced, RotationStage::Certifying, RotationStage::Showing]
        {
            assert_eq!(cluster.apply(advance(stage)), CommandOutcome::Done);
        }
        assert_eq!(cluster.state.authorities().statements, Some(vec![statement]));
    }
}

#[test]
fn a_rotation_without_devices_needs_no_statement() {
    let mut cluster = Cluster::new(1);
    set_key(&mut cluster, 1, Some(1));
    cluster.apply(Command::CaIntroduce(vec![1; 8]));
    let advance = Command::CaAdvance { from: RotationStage::Introduced, force: true };
    assert_eq!(cluster.apply(advance), CommandOutcome::Done);
}

#[test]
fn only_a_listed_device_is_recognized_by_its_key() {
    let mut cluster = Cluster::with_devices(2);
    cluster.apply(Command::NodeRemove(NodeId(3)));
    let answers = [1, 2, 3, 4].map(|node| readmission(&cluster, node));
    assert_eq!(answers, [Err("not_found"), Ok(()), Err("removed"), Err("not_found")]);
    assert!(cluster.state.check_readmission(SHOP, &[9; 32]).is_err());
}

#[test]
fn a_restore_leaves_the_tasks_and_volumes_of_devices_alone() {
    let mut old = fleet();
    old.run("reader", named(with("a", &["/srv/prices"]), "shop3"));
    let mut new = restore(backup(&old));
    assert!(new.state.devices().all(|device| device.state == NodeState::Lost));
    assert_eq!(new.state.volume("sales"), old.state.volume("sales"));
    assert_eq!(backup(&old).volumes_without_backup().count(), 0);

    new.settle();
    for device in [SHOP, NodeId(3)] {
        assert_eq!(running(&new, device), running(&old, device));
    }
    for service in ["till", "page", "reader"] {
        let reason = new.condition(service).cause().map(|cause| cause.reason);
        let missing = [Reason::NodesMissing, Reason::VolumeMissing, Reason::PathMissing];
        assert!(!missing.map(Some).contains(&reason), "{service}: {reason:?}");
    }
}

#[test]
fn devices_join_a_restored_cluster_only_after_the_take_over() {
    let mut old = fleet();
    sign(&mut old);
    let former = draft(&old);
    let mut new = restore(backup(&old));
    assert_eq!(new.state.authorities().statements, Some(Vec::new()));
    assert_eq!(readmission(&new, 2), Err("denied"));
    assert!(new.state.fleet_notes()[0].contains("disco node take-over"));
    assert_eq!(code(&new.apply(Command::CaIntroduce(vec![1; 8]))), "invalid");
    assert_eq!(code(&publish(&mut new, former.clone())), "stale");

    assert!(draft(&new).number >= former.number);
    sign(&mut new);
    assert_eq!(readmission(&new, 2), Ok(()));
    assert!(new.state.fleet_notes().is_empty());
}

#[test]
fn a_drill_has_no_devices_and_publishes_no_statement() {
    let old = fleet();
    let mut backup = backup(&old);
    backup.state.make_drill();
    let mut drill = restore(backup);
    assert_eq!((drill.state.devices().count(), drill.state.volumes().count()), (0, 0));
    assert!(drill.state.services.is_empty() && drill.state.fleet_view().draft.is_none());
    assert_eq!(code(&set_key(&mut drill, 1, None)), "invalid");
    assert_eq!(readmission(&drill, 2), Err("not_found"));
}

#[test]
fn a_returning_device_keeps_the_volumes_that_the_backup_lacks() {
    let mut old = fleet();
    old.run("hub", with("a", &["readings"]));
    let outdated = backup(&old);
    old.run("camera", named(with("a", &["pictures"]), "shop2"));
    let number = |cluster: &Cluster, name| cluster.state.volume(name).map(|it| it.number);
    let pictures = number(&old, "pictures").expect("its task runs");

    let mut new = restore(outdated);
    assert!(new.state.last_task > old.state.last_task);
    sign(&mut new);
    let claim = |volumes: &[(&str, u64)]| Command::DeviceReturn {
        node: SHOP,
        volumes: DeviceVolumes {
            used: volumes.iter().map(|(name, number)| ((*name).into(), *number)).collect(),
            unused: [("sales".into(), 80), ("archive".into(), 81)].into(),
        },
    };
    let readings = number(&old, "readings").expect("its task runs");
    new.apply(claim(&[
        ("pictures", pictures),
        ("buffer@*", 70),
        // It has got other data since the backup.
        ("sales", 71),
        // These belong to a server, or to another device.
        ("readings", 72),
        ("stolen", readings),
        ("cache@shop3", 73),
    ]));
    new.apply(claim(&[("later", 74)]));
    let names = ["pictures", "buffer@shop2", "sales", "readings", "stolen", "cache@shop3", "later"];
    let expected = [Some(pictures), Some(70), Some(71), Some(readings), None, None, None];
    assert_eq!(names.map(|name| number(&new, name)), expected);
    assert_eq!(number(&new, "archive@shop2"), Some(81));
    assert_eq!(number(&new, "sales@shop2"), None);
    for name in ["pictures", "archive@shop2"] {
        assert_eq!(new.state.volume(name).and_then(|it| it.is_filled), Some(true), "{name}");
    }
}

#[test]
fn an_older_backup_gets_the_devices_of_the_newest() {
    let mut cluster = fleet();
    cluster.run("clock", named(container("a", 1), "shop2"));
    let mut monday = backup(&cluster);

    cluster.apply(Command::NodeRemove(NodeId(3)));
    cluster.add_device(4);
    cluster.run("clock", named(container("b", 1), "shop2"));
    cluster.run("camera", named(with("a", &["pictures"]), "shop4"));
    set_key(&mut cluster, 1, Some(2));
    let friday = backup(&cluster);
    monday.adopt_devices_of(&friday);
    monday.adopt_volume_backups_of(&friday);

    let new = restore(monday);
    assert_eq!(Vec::from_iter(new.state.devices().map(|it| it.id.0)), [2, 4]);
    assert_eq!(new.state.fleet_view().sealed_key, cluster.state.fleet_view().sealed_key);
    assert_eq!(new.state.volume("pictures"), cluster.state.volume("pictures"));
    // Only the tasks that are the same on both days keep running.
    let services =
        |node| Vec::from_iter(new.state.orders_of(node).into_iter().map(|it| it.service));
    assert_eq!(services(SHOP), ["till", "page"]);
    assert_eq!(services(NodeId(4)), ["page"]);
}

#[test]
fn only_a_device_tries_its_seeds_before_the_addresses_that_it_has_learned() {
    let learned = ManagerAddress::to(NodeId(9), "10.0.0.9:5080".into());
    let seed = ManagerAddress::unknown("hub.example.org:5080".into());
    for (is_device, first) in [(true, &seed), (false, &learned)] {
        let seeds = vec![learned.clone(), seed.clone()];
        let config = Config { is_device, keyring: None, seeds, ..config(false) };
        let now = Now { mono: 1_000, wall: 1_800_000_000_000 };
        let mut node = World::boot(config, Default::default(), now, Default::default());
        node.advance(1_000);
        assert_eq!(node.tried.first(), Some(first));
    }
}

#[test]
fn a_service_that_was_placed_before_its_server_joined_is_restored_like_any_other() {
    for mut old in [Cluster::new(1), fleet()] {
        old.run("db", labelled(container("a", 1), "disk", "ssd"));
        old.run("reader", labelled(with("a", &["/srv/prices"]), "disk", "ssd"));
        old.label(1, "disk", "ssd");
        old.settle();
        assert!(!old.state.is_device_service("db", old.service("db").spec()));

        let mut backup = backup(&old);
        backup.state.make_drill();
        assert_eq!(Vec::from_iter(backup.state.services.keys()), ["db", "reader"]);
    }
}
