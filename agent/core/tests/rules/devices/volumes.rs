//! Tests the volumes that a global service has on each node, and the volumes of devices.

use super::placement::labelled;
use crate::{
    support::{
        cluster::{Cluster, copy},
        log::code,
    },
    volumes::placement::{bring_back, with},
};
use disco_core::logic::{plan, state::CommandOutcome};
use disco_model::{
    base::{digest::Digest, ids::NodeId, limits::VOLUMES_MAX},
    cluster::node::ROLE_LABEL,
    command::Command,
    projects::{project::ProjectName, script::Declaration},
    services::{
        container::{ImageVolumes, LocalFiles, Mount, MountSource, PackedContent},
        service::{Placement, Replicas, ServiceSpec},
    },
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        copies::BackupRecord,
        local_files::{FileList, LocalPathContent},
        volume::VolumeChange::{self, *},
    },
};

const FIRST: ProjectName = ProjectName::FIRST;

/// A global service with these volumes or bind mounts, as the leader stores it.
pub fn global_with(program: &str, volumes: &[&str]) -> ServiceSpec {
    let mut spec = ServiceSpec { replicas: Replicas::EveryNode, ..with(program, volumes) };
    FIRST.use_full_names(&mut spec);
    spec
}

/// A service with the volume `buffer` on each device.
pub fn collector(program: &str) -> ServiceSpec {
    labelled(global_with(program, &["buffer"]), "kind", "device")
}

fn fleet() -> Cluster {
    let mut cluster = Cluster::with_devices(2);
    cluster.run("collector", collector("a"));
    cluster
}

fn change(cluster: &mut Cluster, change: VolumeChange) -> CommandOutcome {
    cluster.apply(Command::Volume(change))
}

fn names(cluster: &Cluster) -> Vec<&str> {
    cluster.state.volumes().map(|(name, _)| name).collect()
}

fn number(cluster: &Cluster, name: &str) -> u64 {
    cluster.state.volume(name).expect("the volume exists").number
}

/// The numbers of the volumes that the tasks of `node` are told to run with.
fn mounted(cluster: &Cluster, node: u64) -> Vec<u64> {
    let orders = cluster.state.orders_of(NodeId(node)).into_iter();
    orders.filter(|order| order.should_run).flat_map(|order| order.volumes).collect()
}

/// Makes a backup of this size, and returns its repository.
fn back_up(cluster: &mut Cluster, name: &str, bytes: u64) -> u64 {
    cluster.advance(1_000);
    let is_on_server = cluster.state.volume(name).is_some_and(|it| !cluster.state.is_on_device(it));
    let node = (!is_on_server).then_some(NodeId(1));
    let request = Copy { name: name.into(), node, is_automatic: false };
    assert_eq!(change(cluster, request), CommandOutcome::Done);
    let due = cluster.state.repositories().filter(|(_, repository)| repository.is_due);
    let due = Vec::from_iter(due.map(|(number, it)| (number, it.volume_name().to_owned())));
    assert_eq!(Vec::from_iter(due.iter().map(|(_, name)| name)), [name], "it is backed up alone");
    let backup = BackupRecord { bytes, ..copy(cluster.state.stamp_ms) };
    change(cluster, Copied { repository: due[0].0, backup });
    due[0].0
}

fn restore(name: &str, node: u64, repository: u64, is_failover: bool) -> VolumeChange {
    let is_failover = is_failover.then_some(true);
    FromCopy {
        name: name.into(),
        node: NodeId(node),
        repository,
        import: 7,
        at_ms: None,
        is_failover,
    }
}

fn finish_restore(cluster: &mut Cluster) -> u64 {
    let arriving = cluster.state.trashed_volumes().find(|volume| volume.import.is_some());
    let number = arriving.expect("a volume arrives").record.number;
    assert_eq!(change(cluster, Filled(number)), CommandOutcome::Done);
    cluster.settle();
    number
}

/// Does what the leader does with a new version. Returns the plan's text, or the refusal.
fn apply(
    cluster: &mut Cluster,
    services: &[(&str, ServiceSpec)],
    backups: Option<BackupOptions>,
) -> Result<String, String> {
    cluster.apply(Command::ModulesPut([("cluster.js".into(), cluster.index.to_string())].into()));
    let services = services.iter().map(|(name, spec)| ((*name).into(), spec.clone())).collect();
    let declared =
        Declaration { services, backups: backups.map(Box::new), ..Declaration::default() };
    let state = &cluster.state;
    let mut set =
        state.script_of(&FIRST).and_then(|it| it.current()).expect("it is stored").clone();
    set.feature_level = Some(disco_model::command::FEATURE_LEVEL_MAX);
    let mut declaration = Box::new(declared.with_full_names(&FIRST));
    state.complete_version(&FIRST, &set, None, &mut declaration);
    let changes = plan::changes(state, &FIRST, &declaration, &set, false);
    let mut lines = Vec::from_iter(changes.iter().map(|change| change.detail()));
    lines.extend(plan::ignored_failover_options(state, &FIRST, &declaration));
    match cluster.apply(Command::Declare { version: set.version, declaration }) {
        CommandOutcome::Refused { why, .. } => Err(why),
        _ => {
            cluster.settle();
            Ok(lines.join("\n"))
        }
    }
}

#[test]
fn each_node_keeps_its_own_volume_through_an_update_a_removal_and_a_rename() {
    let cluster = &mut Cluster::new(2);
    let plan = apply(cluster, &[("agent", global_with("a", &["data"]))], None).unwrap();
    assert!(plan.contains("each node has its own volume `data`, named `data@NODE`"), "{plan}");
    assert_eq!(names(cluster), ["data@n1", "data@n2"]);
    let own = [1, 2].map(|node| vec![number(cluster, &format!("data@n{node}"))]);
    let assert_kept = |cluster: &Cluster| assert_eq!([1, 2].map(|it| mounted(cluster, it)), own);
    assert_kept(cluster);

    let plan = apply(cluster, &[("agent", global_with("b", &["data"]))], None).unwrap();
    assert!(!plan.contains("volume"), "{plan}");
    assert_kept(cluster);
    apply(cluster, &[], None).unwrap();
    apply(cluster, &[("agent", global_with("c", &["data"]))], None).unwrap();
    assert_kept(cluster);

    let repository = back_up(cluster, "data@n2", 5);
    let labels = Default::default();
    cluster.apply(Command::NodeDescribe { node: NodeId(2), name: "east".into(), labels });
    cluster.settle();
    assert_eq!(names(cluster), ["data@east", "data@n1"]);
    assert_eq!(cluster.state.repository(repository).map(|it| it.volume_name()), Some("data@east"));
    assert_kept(cluster);
    assert_eq!(cluster.problems(), [""; 0]);
}

#[test]
fn two_global_services_share_a_volume_on_each_node_but_not_with_a_replicated_one() {
    let cluster = &mut Cluster::with_devices(2);
    apply(cluster, &[("collector", collector("a")), ("page", collector("b"))], None).unwrap();
    assert_eq!(names(cluster), ["buffer@shop2", "buffer@shop3"]);
    assert_eq!(mounted(cluster, 3), [number(cluster, "buffer@shop3"); 2]);
    assert_eq!(
        Vec::from_iter(cluster.state.users_of_volume("buffer@shop2")),
        ["collector", "page"]
    );

    let mixed = [("collector", collector("a")), ("hub", with("a", &["buffer"]))];
    let refusal = apply(cluster, &mixed, None).unwrap_err();
    assert!(refusal.contains("make both services global"), "{refusal}");
}

#[test]
fn removing_or_restoring_one_volume_restarts_only_the_task_of_its_node() {
    let cluster = &mut fleet();
    let tasks_on = |cluster: &Cluster, node| {
        Vec::from_iter(cluster.state.orders_of(NodeId(node)).iter().map(|order| order.number))
    };
    let untouched = tasks_on(cluster, 3);
    let repository = back_up(cluster, "buffer@shop2", 5);

    assert_eq!(code(&change(cluster, restore("buffer@shop2", 3, repository, false))), "invalid");
    assert_eq!(
        change(cluster, restore("buffer@shop2", 2, repository, false)),
        CommandOutcome::Done
    );
    let restored = finish_restore(cluster);
    assert_eq!(mounted(cluster, 2), [restored]);

    let remove = |used| Remove { name: "buffer@shop2".into(), used };
    assert_ne!(change(cluster, remove(false)), CommandOutcome::Done);
    assert_eq!(change(cluster, remove(true)), CommandOutcome::Done);
    cluster.settle();
    assert!(mounted(cluster, 2)[0] > restored);
    assert_eq!(tasks_on(cluster, 3), untouched);
}

#[test]
fn a_change_between_replicated_and_global_does_not_begin_empty_unasked() {
    let cluster = &mut Cluster::new(2);
    let (replicated, global) =
        ([("db", with("a", &["data"]))], [("db", global_with("a", &["data"]))]);
    apply(cluster, &replicated, None).unwrap();
    let data = number(cluster, "data");

    let refusal = apply(cluster, &global, None).unwrap_err();
    assert!(refusal.contains("`disco volume rename data data@n1`"), "{refusal}");
    let rename = |name: &str, to: &str| Rename { name: name.into(), to: to.into(), replace: false };
    assert_eq!(code(&change(cluster, rename("data", "data@n2"))), "invalid");
    assert_eq!(change(cluster, rename("data", "data@n1")), CommandOutcome::Done);
    apply(cluster, &global, None).unwrap();
    assert_eq!(mounted(cluster, 1), [data]);

    let refusal = apply(cluster, &replicated, None).unwrap_err();
    assert!(refusal.contains("`disco volume rename data@n1 data`"), "{refusal}");
    assert_eq!(change(cluster, Create { name: "data".into(), node: None }), CommandOutcome::Done);
    apply(cluster, &replicated, None).unwrap();
    assert_eq!(number(cluster, "data@n1"), data);
}

#[test]
fn only_on_devices_do_an_images_volume_and_a_written_folder_get_a_volume_on_each_node() {
    let with_volume = |mut spec: ServiceSpec| {
        spec.container.as_mut().unwrap().image_volumes = Some(ImageVolumes::At(vec!["/db".into()]));
        spec
    };
    let cluster = &mut Cluster::with_devices(1);
    let on_servers = with_volume(global_with("a", &[]));
    let on_devices = labelled(on_servers.clone(), "kind", "device");
    apply(cluster, &[("agent", on_servers.clone()), ("kiosk", on_devices.clone())], None).unwrap();
    assert_eq!(names(cluster), ["kiosk--db@shop2"]);

    let with_folder = |mut spec: ServiceSpec| {
        let source = MountSource::Local(LocalFiles::new("./spool".into()));
        spec.container.as_mut().unwrap().mounts.push(Mount::new(source, "/spool".into(), false));
        let packed = PackedContent { image: Digest::new([1; 32]), layer: Digest::new([2; 32]) };
        let contents = [("./spool".into(), LocalPathContent::Folder(Some(packed)))].into();
        let files = FileList { contents, ..FileList::default() };
        let services = [(&"kiosk".to_owned(), &mut spec)];
        files.resolve(services, Some(&Default::default()), &Default::default()).unwrap();
        spec
    };
    let refusal = apply(cluster, &[("agent", with_folder(on_servers))], None).unwrap_err();
    assert!(refusal.contains("`replicas` is at most 1 with the folder ./spool"), "{refusal}");
    apply(cluster, &[], None).unwrap();
    apply(cluster, &[("kiosk", with_folder(on_devices))], None).unwrap();
    assert_eq!(names(cluster), ["kiosk--db@shop2", "spool@shop2"]);
}

#[test]
fn the_old_task_of_a_global_service_with_data_ends_first_unless_start_first_says_otherwise() {
    for (mount, is_explicit, overlaps) in [
        ("data", false, false),
        ("/srv/data", false, false),
        ("data", true, true),
        ("/srv/data", true, true),
        ("/var/run/docker.sock", false, true),
        ("/proc", false, true),
    ] {
        let version = |program| {
            let mut spec = global_with(program, &[mount]);
            spec.update.shares_data = is_explicit.then_some(true);
            spec
        };
        let cluster = &mut Cluster::new(1);
        cluster.run("agent", version("a"));
        cluster.set("agent", version("b"));
        // The node reports nothing, so the old task is still running.
        (0..5).for_each(|_| drop(cluster.plan()));
        assert_eq!(cluster.state.tasks_of("agent").count() == 2, overlaps, "{mount} {is_explicit}");
        cluster.settle();
        assert_eq!(cluster.tasks("agent"), ["1:b"]);
    }
}

#[test]
fn a_devices_volume_may_shrink_or_be_empty_but_must_not_vanish() {
    let cluster = &mut fleet();
    cluster.run("hub", with("a", &["readings"]));
    for name in ["buffer@shop2", "readings"] {
        back_up(cluster, name, 1 << 30);
        back_up(cluster, name, 0);
    }
    let protected =
        cluster.state.repositories().filter(|(_, it)| it.last_before_data_loss.is_some());
    assert_eq!(Vec::from_iter(protected.map(|(_, it)| it.volume_name())), ["readings"]);

    back_up(cluster, "buffer@shop2", 1 << 30);
    let order = &cluster.state.orders_of(NodeId(2))[0];
    assert!(order.had_data.is_empty());
    assert_eq!(order.filled_volumes, order.volumes);
}

#[test]
fn failover_options_do_not_apply_on_devices_and_the_plan_says_so() {
    let cluster = &mut Cluster::with_devices(2);
    let mut till = labelled(with("a", &["sales"]), "kind", "device");
    till.placement = Some(Placement { at_most_one: true, ..Placement::default() }.into());
    let on_loss = VolumeBackupOptions { restore_after_ms: Some(60_000), ..NIGHTLY.clone() };
    let mirrors = VolumeBackupOptions { mirrors: Some(2), ..NIGHTLY.clone() };
    let backups = BackupOptions {
        volumes: [("sales", on_loss.clone()), ("readings", on_loss), ("buffer", mirrors)]
            .map(|(name, options)| (name.into(), options))
            .into(),
        sizes: [("buffer".into(), 1 << 30)].into(),
        ..BackupOptions::default()
    };
    let services =
        [("till", till), ("collector", collector("a")), ("hub", with("a", &["readings"]))];
    let plan = apply(cluster, &services, Some(backups)).unwrap();
    for option in ["till: `at_most_one`", "sales: `on_loss`", "buffer: `mirrors`"] {
        assert!(plan.contains(&format!("{option} does not apply on devices")), "{plan}");
    }
    assert!(!plan.contains("readings: `on_loss`"), "{plan}");

    let has_lease = |node| {
        let orders = cluster.state.orders_of(NodeId(node));
        orders.iter().any(|order| order.spec.container.as_ref().unwrap().lease_ms.is_some())
    };
    assert_eq!([1, 2, 3].map(has_lease), [true, false, false]);
    assert_eq!(cluster.state.size_of("buffer@shop2"), Some(1 << 30));
    assert!(cluster.state.mirror(number(cluster, "buffer@shop2")).is_none());

    let node = cluster.state.volume("sales").expect("it exists").node;
    back_up(cluster, "sales", 5);
    assert!(cluster.state.plan_loss_recovery("sales").is_err());
    let standby = Standby { name: "readings".into(), node: Some(node) };
    assert_ne!(change(cluster, standby), CommandOutcome::Done);
    cluster.mark_lost(node.0);
    cluster.advance(600_000);
    cluster.settle();
    assert_eq!(cluster.state.trashed_volumes().count(), 0, "no restore has begun");
}

#[test]
fn a_servers_volume_comes_to_a_device_only_for_a_service_that_may_run_there() {
    let cluster = &mut fleet();
    cluster.run("hub", with("a", &["readings"]));
    let repository = back_up(cluster, "readings", 5);
    let to_device = |name: &str| {
        [
            Import { name: name.into(), node: NodeId(2), import: 7, replace: true },
            restore(name, 2, repository, false),
            Move { name: name.into(), node: NodeId(2) },
            Create { name: name.into(), node: Some(NodeId(2)) },
        ]
    };
    for attempt in ["readings", "copy", "other@shop3"].into_iter().flat_map(to_device) {
        assert_ne!(change(cluster, attempt.clone()), CommandOutcome::Done, "{attempt:?}");
    }
    assert_eq!(cluster.state.trashed_volumes().count(), 0);

    let [import, ..] = to_device("buffer@shop2");
    assert_eq!(change(cluster, import), CommandOutcome::Done);
    cluster.set("hub", labelled(with("a", &["readings"]), "site", "shop2"));
    let [_, _, relocation, _] = to_device("readings");
    assert_eq!(change(cluster, relocation), CommandOutcome::Done);
}

#[test]
fn a_device_is_removed_at_once_and_its_replacement_gets_its_backups_only_on_request() {
    let cluster = &mut fleet();
    cluster.run("till", labelled(with("a", &["sales"]), "site", "shop2"));
    let repositories = ["buffer@shop2", "sales"].map(|name| back_up(cluster, name, 5));
    for node in [2, 3] {
        assert_eq!(cluster.apply(Command::NodeRemove(NodeId(node))), CommandOutcome::Done);
    }
    cluster.settle();
    assert_eq!(names(cluster), ["buffer@shop2-0000", "sales"], "shop3 has left no backup");
    cluster.advance(400 * 86_400_000);
    cluster.settle();

    // The replacement has the same name and labels.
    cluster.add_device(4);
    cluster.label(4, "site", "shop2");
    cluster.state.nodes.get_mut(&NodeId(4)).unwrap().name = "shop2".into();
    cluster.settle();
    let begun = number(cluster, "buffer@shop2");
    assert_eq!(mounted(cluster, 4), [begun]);
    assert_eq!(
        cluster.state.repositories_of(begun).filter(|(_, it)| it.newest.is_some()).count(),
        0
    );
    assert!(cluster.unplaced()["till"][0].contains("`disco node restore shop2 --to NODE`"));

    assert_eq!(code(&change(cluster, restore("buffer@shop2", 4, repositories[0], false))), "taken");
    let mut restored = Vec::new();
    for (name, repository) in ["buffer@shop2", "sales"].into_iter().zip(repositories) {
        assert_eq!(change(cluster, restore(name, 4, repository, true)), CommandOutcome::Done);
        restored.push(finish_restore(cluster));
    }
    assert_eq!(mounted(cluster, 4), restored);
    assert_eq!(names(cluster), ["buffer@shop2", "sales"]);
    assert!(cluster.state.trashed_volumes().any(|old| old.record.number == begun));
}

#[test]
fn a_replaced_device_that_returns_has_its_later_writes_in_the_trash() {
    let cluster = &mut fleet();
    let (old, repository) = (number(cluster, "buffer@shop2"), back_up(cluster, "buffer@shop2", 5));
    cluster.lose(NodeId(2));
    assert_eq!(change(cluster, restore("buffer@shop3", 3, repository, true)), CommandOutcome::Done);
    let restored = finish_restore(cluster);
    bring_back(cluster, 2);
    cluster.settle();
    assert_eq!(mounted(cluster, 3), [restored]);
    assert!(cluster.state.trashed_volumes().any(|it| it.record.number == old && it.never_expires));
}

#[test]
fn the_backups_of_a_removed_device_are_no_problem_and_go_with_their_volume() {
    let cluster = &mut fleet();
    back_up(cluster, "buffer@shop2", 5);
    back_up(cluster, "buffer@shop3", 5);
    cluster.apply(Command::NodeRemove(NodeId(2)));
    cluster.settle();
    assert_eq!(cluster.problems(), [""; 0]);

    let remove = Remove { name: "buffer@shop2-0000".into(), used: false };
    assert_eq!(change(cluster, remove), CommandOutcome::Done);
    assert_eq!(names(cluster), ["buffer@shop3"]);
    assert_eq!(cluster.state.orphaned_repositories().count(), 1);
}

#[test]
fn before_the_first_device_only_its_role_gives_a_service_the_volumes_and_warnings_of_devices() {
    for (key, value, is_for_devices) in [("gpu", "true", false), (ROLE_LABEL, "device", true)] {
        let mut agent = labelled(global_with("a", &[]), key, value);
        let image_volumes = Some(ImageVolumes::At(vec!["/db".into()]));
        agent.container.as_mut().unwrap().image_volumes = image_volumes;
        let mut till = labelled(with("a", &[]), key, value);
        till.placement = Some(Placement { at_most_one: true, ..Placement::default() }.into());
        till.container.as_mut().unwrap().lease_ms = Some(60_000);

        let cluster = &mut Cluster::new(1);
        let plan = apply(cluster, &[("agent", agent), ("till", till)], None).unwrap();
        assert_eq!(cluster.service("agent").spec().has_per_node_volumes(), is_for_devices);
        assert_eq!(plan.contains("`at_most_one` does not apply"), is_for_devices, "{plan}");
    }
}

#[test]
fn the_limits_of_a_fleet_last_as_long_as_a_removed_device_has_a_volume() {
    let cluster = &mut Cluster::with_devices(1);
    cluster.run("till", labelled(with("a", &["sales"]), "site", "shop2"));
    cluster.apply(Command::NodeRemove(NodeId(2)));
    let create = |cluster: &mut Cluster, number: usize| {
        change(cluster, Create { name: format!("v{number}"), node: None })
    };
    for number in 0..=VOLUMES_MAX {
        assert_eq!(create(cluster, number), CommandOutcome::Done);
    }

    assert_eq!(change(cluster, Remove { name: "sales".into(), used: true }), CommandOutcome::Done);
    assert_eq!(code(&create(cluster, VOLUMES_MAX + 1)), "limit");
}

#[test]
fn a_global_service_with_a_folder_stops_first_only_once_the_upgrade_is_finished() {
    for (feature_level, tasks) in [(13, 2), (14, 1)] {
        let cluster = &mut Cluster::new(1);
        cluster.state.feature_level = Some(feature_level);
        cluster.run("agent", global_with("a", &["/srv/data"]));
        cluster.set("agent", global_with("b", &["/srv/data"]));
        (0..5).for_each(|_| drop(cluster.plan()));
        assert_eq!(cluster.state.tasks_of("agent").count(), tasks, "level {feature_level}");
    }
}
