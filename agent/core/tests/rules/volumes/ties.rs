//! Tests that further nodes take no service away from its folders, its host or its address.

use crate::{
    support::cluster::Cluster,
    volumes::placement::{bring_back, with},
};
use disco_core::logic::{levels, plan, plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::ids::{MemberId, NodeId},
    command::{Command, ProjectChange},
    projects::{project::ProjectName, script::Declaration},
    services::{
        condition::Reason,
        container::ContainerSpec,
        service::{PortSpec, Replicas, ServiceSpec, one_off_name},
    },
    volumes::{
        host_paths::FolderSize,
        ties::{AT_MOST_ONE_LEASE_MS, Placement},
        volume::VolumeChange,
    },
};

fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    spec.container.as_mut().expect("it has an image")
}

/// A mount that ends with `:ro` is read-only.
fn compose(replicas: u32, mounts: &[&str]) -> ServiceSpec {
    let sources: Vec<&str> = mounts.iter().map(|mount| mount.trim_end_matches(":ro")).collect();
    let mut spec = ServiceSpec { replicas: Replicas::Count(replicas), ..with("a", &sources) };
    container(&mut spec).extra_options.get_or_insert_default().compose = true;
    for (mount, text) in container(&mut spec).mounts.iter_mut().zip(mounts) {
        mount.read_only = text.ends_with(":ro");
    }
    spec
}

/// Each with the name of its tie.
fn tied_to_host() -> [(&'static str, ServiceSpec); 3] {
    let mut network = compose(1, &[]);
    container(&mut network).host_network = true;
    let mut gateway = compose(1, &[]);
    container(&mut gateway).hosts.insert("host".into(), "node".into());
    [("network", network), ("host-gateway", gateway), ("/run/db", compose(1, &["/run/db:ro"]))]
}

fn on_each_node(tie: &str, spec: ServiceSpec) -> ServiceSpec {
    let placement = Placement { on_each_node: vec![tie.into()], ..Placement::default() };
    ServiceSpec { placement: Some(placement.into()), ..spec }
}

fn pinned(node: &str, spec: ServiceSpec) -> ServiceSpec {
    let placement = Placement { node: Some(node.into()), ..Placement::default() };
    ServiceSpec { placement: Some(placement.into()), ..spec }
}

fn wait(cluster: &mut Cluster, seconds: u64) {
    for _ in 0..seconds {
        cluster.advance(1_000);
        cluster.settle();
    }
}

/// `web` begins on the only node, and then a second one joins.
fn grown(spec: ServiceSpec, files: &[(u64, &'static str)]) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.files.extend(files);
    cluster.run("web", spec);
    cluster.add(2);
    wait(&mut cluster, 20);
    cluster
}

/// Returns the number of tasks on each node afterwards.
fn deploy(cluster: &mut Cluster) -> Vec<usize> {
    let mut spec = cluster.service("web").spec().clone();
    spec.command[0].push('+');
    cluster.run("web", spec.clone());
    wait(cluster, 3);
    let is_done = cluster.tasks("web").iter().all(|task| task.ends_with(&spec.command[0]));
    assert!(is_done, "{:?}", cluster.unplaced());
    cluster.spread("web")
}

/// As before a drain or a removal.
fn refresh(cluster: &mut Cluster) {
    cluster.advance(1);
    assert!(!cluster.observed.host_paths.try_refresh(&cluster.state, cluster.now.mono));
    cluster.settle();
    assert!(cluster.observed.host_paths.try_refresh(&cluster.state, cluster.now.mono));
}

fn refusal(cluster: &mut Cluster, command: Command) -> String {
    match cluster.apply(command) {
        CommandOutcome::Refused { why, .. } => why,
        other => panic!("{other:?}"),
    }
}

fn move_to_n2(name: &str) -> Command {
    Command::Volume(VolumeChange::Move { name: name.into(), node: NodeId(2) })
}

fn carry_out_move(cluster: &mut Cluster, name: &str) {
    assert_eq!(cluster.apply(move_to_n2(name)), CommandOutcome::Done);
    cluster.settle();
    while let Some(step) = cluster.state.moving().map(|moving| moving.step) {
        let repository = cluster.calls().into_iter().find_map(|call| match call {
            PlannedCall::CopyVolume { repository, .. } => Some(repository),
            _ => None,
        });
        let repository = repository.expect("the move goes on");
        cluster.apply(Command::Volume(VolumeChange::Moved {
            repository,
            step,
            snapshot: "ab".into(),
        }));
        cluster.settle();
    }
}

#[test]
fn compose_replicas_share_a_written_folder_unless_each_node_has_it() {
    for (spec, files, spread) in [
        (compose(2, &["/up"]), &[][..], [2, 0]),
        (compose(2, &["/up"]), &[(2, "/up")], [0, 2]),
        (compose(2, &["/up"]), &[(1, "/up"), (2, "/up")], [2, 0]),
        (compose(2, &["/up:ro"]), &[(1, "/up"), (2, "/up")], [1, 1]),
        (compose(2, &["/nfs/up"]), &[], [1, 1]),
        (compose(2, &["/etc/localtime"]), &[], [1, 1]),
        (on_each_node("/up", compose(2, &["/up"])), &[], [1, 1]),
        (ServiceSpec { replicas: Replicas::EveryNode, ..compose(2, &["/up"]) }, &[], [1, 1]),
    ] {
        let mut cluster = Cluster::new(2);
        cluster.files.extend(files);
        cluster.run("web", spec.clone());
        assert_eq!([cluster.spread("web"), deploy(&mut cluster)], [spread; 2], "{spec:?}");
        assert_eq!(cluster.problems(), [""; 0]);
    }
}

#[test]
fn a_written_folder_keeps_other_services_and_its_node_although_another_has_a_copy() {
    let mut cluster = grown(compose(2, &["/up"]), &[(1, "/up"), (2, "/up")]);
    cluster.apply(Command::NodeDrain { node: NodeId(1), drain: true });
    wait(&mut cluster, 5);
    assert_eq!(cluster.spread("web"), [2, 0]);
    assert!(refusal(&mut cluster, Command::NodeRemove(NodeId(1))).contains("--abandon /up"));
    cluster.apply(Command::NodeDrain { node: NodeId(1), drain: false });
    cluster.run("worker", compose(1, &["/up"]));
    wait(&mut cluster, 3);
    assert_eq!(cluster.spread("worker"), [1, 0]);
}

#[test]
fn a_stopped_service_follows_a_moved_folder_and_otherwise_keeps_its_tasks() {
    for mount in ["/up", "/up:ro"] {
        for (files, spread, last_task) in
            [(vec![(2, "/up")], [0, 2], 4), (vec![(1, "/up")], [2, 0], 2), (vec![], [2, 0], 2)]
        {
            let mut cluster = grown(compose(2, &[mount]), &[(1, "/up")]);
            let names = vec!["web".to_owned()];
            let stop =
                Command::within(ProjectName::FIRST, ProjectChange::ServicesStop(names.clone()));
            let start = Command::within(ProjectName::FIRST, ProjectChange::ServicesStart(names));
            assert!(!cluster.state.may_start_service_with_bind_mount(&start));
            cluster.apply(stop);
            cluster.files = files;
            assert!(cluster.state.may_start_service_with_bind_mount(&start));
            refresh(&mut cluster);
            cluster.apply(start);
            assert_eq!(cluster.spread("web")[0], spread[0], "before any plan: {mount}");
            wait(&mut cluster, 3);
            if mount == "/up:ro" && cluster.files.is_empty() {
                assert_eq!(cluster.spread("web"), [1, 1], "an empty read-only folder ties nothing");
                continue;
            }
            assert_eq!(cluster.spread("web"), spread, "{mount}");
            assert_eq!(cluster.state.last_task, last_task, "{mount}");
        }
    }
}

#[test]
fn replicas_of_a_lost_node_go_on_with_a_copy_once_it_is_removed() {
    let mut cluster = grown(compose(2, &["/up"]), &[(1, "/up")]);
    cluster.add(3);
    cluster.lose(NodeId(1));
    cluster.files.push((3, "/up"));
    wait(&mut cluster, 10);
    assert!(cluster.problems().concat().contains("and then run `disco node rm n1`"));
    refresh(&mut cluster);
    cluster.state.nodes.get_mut(&NodeId(1)).expect("it is only lost").member = None;
    assert_eq!(cluster.apply(Command::NodeRemove(NodeId(1))), CommandOutcome::Done);
    wait(&mut cluster, 3);
    assert_eq!(cluster.tasks("web"), ["3:a"; 2]);
}

#[test]
fn a_stopped_service_waits_while_the_node_with_its_moved_folder_cannot_take_it() {
    for (spec, holder, spread) in [
        (compose(2, &["/up"]), 2, [0, 2]),
        (compose(2, &["/up:ro"]), 2, [0, 2]),
        (compose(1, &["data", "/up:ro"]), 1, [1, 0]),
    ] {
        let mut cluster = grown(spec, &[(1, "/up")]);
        let names = vec!["web".to_owned()];
        cluster
            .apply(Command::within(ProjectName::FIRST, ProjectChange::ServicesStop(names.clone())));
        cluster.apply(Command::NodeDrain { node: NodeId(2), drain: holder == 2 });
        cluster.files = vec![(2, "/up")];
        refresh(&mut cluster);
        cluster.apply(Command::within(ProjectName::FIRST, ProjectChange::ServicesStart(names)));
        wait(&mut cluster, 10);
        assert_eq!(cluster.spread("web"), [0, 0]);
        let why = format!("{:?}", cluster.unplaced());
        assert!(why.contains("/up, whose files are on n2"), "{why}");
        cluster.files = vec![(holder, "/up")];
        cluster.apply(Command::NodeDrain { node: NodeId(2), drain: false });
        wait(&mut cluster, 5);
        assert_eq!(cluster.spread("web"), spread);
    }
}

#[test]
fn the_plan_warns_of_a_path_on_each_node_that_is_not_mounted() {
    for (name, warnings) in [("/srv/fotos", 1), ("/srv/photos", 0), ("/srv", 0), ("network", 0)] {
        let spec = on_each_node(name, compose(1, &["/srv/photos:ro"]));
        let declaration =
            Declaration { services: [("web".into(), spec)].into(), ..Declaration::default() };
        assert_eq!(
            plan::unmounted_paths(&ProjectName::FIRST, &declaration).len(),
            warnings,
            "{name}"
        );
    }
}

#[test]
fn a_split_folder_is_a_problem_and_keeps_its_replicas_until_it_is_joined() {
    let mut cluster = Cluster::new(3);
    cluster.state.feature_level = Some(levels::TIES - 1);
    cluster.set("web", compose(2, &["/up"]));
    for node in [NodeId(1), NodeId(2)] {
        cluster.apply(Command::TaskPlace { service: "web".into(), version: 1, node });
    }
    cluster.files = vec![(1, "/up"), (2, "/up"), (3, "/up")];
    cluster.settle();
    cluster.apply(Command::FeatureLevelRaise(levels::TIES));
    wait(&mut cluster, 70);
    assert_eq!(cluster.state.last_task, 2, "the upgrade replaces no task");
    assert_eq!(deploy(&mut cluster), [1, 1, 0]);
    assert!(cluster.problems()[0].contains("different files in /up on n1 and n2"));
    cluster.files = vec![(2, "/up")];
    wait(&mut cluster, 6);
    assert_eq!(deploy(&mut cluster), [0, 2, 0]);
    assert_eq!(cluster.problems(), [""; 0]);
}

#[test]
fn a_service_stays_with_its_host_until_an_option_lets_it_go() {
    for (tie, spec) in tied_to_host() {
        for freed in [on_each_node(tie, spec.clone()), pinned("n2", spec.clone())] {
            let mut cluster = grown(spec.clone(), &[]);
            assert_eq!(deploy(&mut cluster), [1, 0], "{tie}");
            assert!(refusal(&mut cluster, Command::NodeRemove(NodeId(1))).contains(tie));
            cluster.lose(NodeId(1));
            wait(&mut cluster, 10);
            assert_eq!(cluster.spread("web"), [1, 0], "{tie}");
            assert!(cluster.problems().concat().contains("service web waits"), "{tie}");
            let condition = cluster.state.condition(&cluster.state.services["web"]);
            assert_eq!(condition.cause().map(|cause| cause.reason), Some(Reason::NodeLost));
            cluster.run("web", freed);
            wait(&mut cluster, 3);
            assert_eq!(cluster.spread("web"), [0, 1], "{tie}");
        }
    }
}

#[test]
fn a_service_from_before_the_upgrade_keeps_its_failover_and_returns_to_its_host() {
    for (tie, spec) in tied_to_host() {
        let mut cluster = Cluster::new(2);
        cluster.state.feature_level = Some(levels::TIES - 1);
        cluster.set("web", spec);
        cluster.apply(Command::TaskPlace { service: "web".into(), version: 1, node: NodeId(2) });
        cluster.settle();
        assert_eq!(deploy(&mut cluster), [0, 1], "{tie}");
        cluster.apply(Command::FeatureLevelRaise(levels::TIES));
        assert_eq!(deploy(&mut cluster), [0, 1], "{tie}");
        cluster.lose(NodeId(2));
        wait(&mut cluster, 3);
        assert_eq!(cluster.spread("web"), [1, 0], "{tie}");
        bring_back(&mut cluster, 2);
        wait(&mut cluster, 70);
        assert_eq!(cluster.spread("web"), [0, 1], "{tie}");
    }
}

#[test]
fn deploys_and_runs_stay_at_home_and_only_a_published_port_returns_by_itself() {
    let port = PortSpec { port: 25, public: Some(2525), udp: false, at: None, scope: None };
    for (ports, afterwards) in [(vec![port], [1, 0]), (vec![], [0, 1])] {
        let mut cluster = grown(ServiceSpec { ports, ..compose(1, &[]) }, &[]);
        assert_eq!(deploy(&mut cluster), [1, 0]);
        cluster.apply(Command::ServiceRun("web".into()));
        let run = one_off_name("web", cluster.index);
        cluster.settle();
        assert_eq!(cluster.spread(&run), [1, 0]);
        cluster.lose(NodeId(1));
        assert_eq!(cluster.spread("web"), [0, 1]);
        bring_back(&mut cluster, 1);
        wait(&mut cluster, 20);
        assert_eq!(cluster.spread("web"), afterwards);
        assert_eq!(deploy(&mut cluster), [1, 0]);
    }
}

#[test]
fn a_task_leaves_a_home_without_room() {
    let large = |mounts| ServiceSpec { memory: Some(600 << 20), ..compose(1, mounts) };
    let mut cluster = grown(compose(1, &[]), &[]);
    cluster.run("db", pinned("n1", large(&["data"])));
    cluster.run("web", large(&[]));
    assert_eq!(cluster.spread("web"), [0, 1]);
}

#[test]
fn a_written_path_that_each_node_has_ties_nothing() {
    for spec in [compose(1, &["/etc/localtime"]), on_each_node("/nfs", compose(1, &["/nfs/a"]))] {
        let mut cluster = grown(spec, &[]);
        cluster.lose(NodeId(1));
        assert_eq!(cluster.spread("web"), [0, 1]);
        assert_eq!(cluster.apply(Command::NodeRemove(NodeId(1))), CommandOutcome::Done);
    }
}

#[test]
fn a_move_stops_nothing_until_the_new_node_has_the_read_only_folder() {
    let mut cluster = grown(compose(1, &["data", "/photos:ro"]), &[(1, "/photos")]);
    assert!(refusal(&mut cluster, move_to_n2("data")).ends_with("copy /photos to the other node"));
    assert_eq!(cluster.newest("web").number.0, 1);
    cluster.files.push((2, "/photos"));
    refresh(&mut cluster);
    carry_out_move(&mut cluster, "data");
    assert_eq!(cluster.spread("web"), [0, 1]);
}

#[test]
fn no_tie_refuses_a_move_that_an_earlier_release_may_have_logged() {
    for mount in ["/photos:ro", "/run/db:ro"] {
        let mut cluster = grown(compose(1, &["data", mount]), &[(1, "/photos")]);
        assert!(refusal(&mut cluster, move_to_n2("data")).contains("web cannot run on n2"));
        cluster.state.feature_level = Some(levels::TIES - 1);
        assert_eq!(cluster.apply(move_to_n2("data")), CommandOutcome::Done);
        assert!(cluster.state.moving().is_some());
    }
}

#[test]
fn a_written_bind_mount_moves_into_an_empty_folder_and_never_into_the_trash() {
    let mut cluster = grown(compose(1, &["/up"]), &[(1, "/up"), (2, "/up")]);
    refresh(&mut cluster);
    assert!(refusal(&mut cluster, move_to_n2("/up")).starts_with("/up on n2 is not empty"));
    cluster.files.pop();
    refresh(&mut cluster);
    cluster.run("reader", compose(2, &["/up:ro"]));
    assert!(refusal(&mut cluster, move_to_n2("/up")).contains("a mount of reader overlaps it"));
    cluster.apply(Command::ServiceRemove("reader".into()));
    cluster.settle();
    carry_out_move(&mut cluster, "/up");
    assert_eq!(cluster.spread("web"), [0, 1]);
    assert_eq!(cluster.state.trashed_volumes().count(), 0);
    assert_eq!(cluster.apply(Command::NodeRemove(NodeId(1))), CommandOutcome::Done);
}

#[test]
fn the_only_node_with_a_folder_goes_once_that_is_copied_abandoned_or_lost() {
    let ways: [fn(&mut Cluster); 4] = [
        |cluster| {
            cluster.files.push((2, "/photos"));
            refresh(cluster);
        },
        |cluster| {
            _ = cluster.apply(Command::PathAbandon { node: NodeId(1), path: "/photos".into() })
        },
        |cluster| cluster.mark_lost(1),
        |cluster| _ = cluster.apply(Command::Destroy),
    ];
    for way in ways {
        let mut cluster = grown(compose(1, &["/photos:ro"]), &[(1, "/photos")]);
        let why = refusal(&mut cluster, Command::NodeRemove(NodeId(1)));
        assert!(why.starts_with("n1 has the only files in /photos"), "{why}");
        let index = cluster.index;
        cluster.advance(61_000);
        cluster.plan();
        assert_eq!(cluster.index, index, "the same answers are not recorded again");
        way(&mut cluster);
        assert_eq!(cluster.apply(Command::NodeRemove(NodeId(1))), CommandOutcome::Done);
    }
}

/// n2 gets half of the folder that `web` reads on n1.
fn half_copied(replicas: u32) -> Cluster {
    let mut cluster = grown(compose(replicas, &["/photos:ro"]), &[(1, "/photos")]);
    cluster.files.push((2, "/photos"));
    cluster.folder_bytes.insert(2, 50);
    cluster
}

#[test]
fn a_half_copied_folder_gets_no_task_and_frees_no_node_until_it_is_whole() {
    let measures = |cluster: &Cluster| {
        cluster.calls().iter().any(|call| matches!(call, PlannedCall::MeasureFolder { .. }))
    };
    let mut cluster = half_copied(2);
    assert_eq!(deploy(&mut cluster), [2, 0]);
    let why = refusal(&mut cluster, Command::NodeRemove(NodeId(1)));
    assert!(why.starts_with("n1 has the only full set of files in /photos"), "{why}");
    cluster.folder_bytes.insert(1, 120);
    wait(&mut cluster, 61);
    let index = cluster.index;
    cluster.folder_bytes.insert(2, 110);
    cluster.advance(600_000);
    assert!(measures(&cluster));
    cluster.plan();
    assert_eq!(cluster.index, index, "a copy that grows causes no write");
    assert_eq!(cluster.problems(), [""; 0]);
    let sizes = &mut cluster.observed.host_paths.sizes;
    sizes.end(
        "/photos",
        [(NodeId(2), FolderSize { bytes: 100, digest: 0 })].into(),
        cluster.now.mono,
    );
    cluster.plan();
    assert_eq!(cluster.index, index, "a running original does not count with its old size");
    cluster.folder_bytes.insert(2, 120);
    refresh(&mut cluster);
    assert_eq!(deploy(&mut cluster), [1, 1]);
    // The missing answer has doubled the pause.
    wait(&mut cluster, 21);
    let index = cluster.index;
    cluster.advance(61_000);
    assert!(measures(&cluster));
    cluster.plan();
    assert_eq!(cluster.index, index, "folders at rest cause no write");
    cluster.files.pop();
    refresh(&mut cluster);
    cluster.advance(3_600_000);
    assert!(!measures(&cluster), "a folder without a copy is left alone");
}

fn copied() -> Cluster {
    grown(compose(1, &["/photos:ro"]), &[(1, "/photos"), (2, "/photos")])
}

fn is_told(cluster: &Cluster) -> bool {
    cluster.problems().concat().contains("web may lack files")
}

#[test]
fn a_failover_is_a_problem_if_either_folder_has_changed_without_the_other() {
    for bytes in [120, 80, 100] {
        for edited in [&[1][..], &[2], &[1, 2]] {
            let mut cluster = copied();
            for node in edited {
                cluster.folder_bytes.insert(*node, bytes);
                cluster.folder_digests.insert(*node, 1);
                wait(&mut cluster, 61);
                assert!(!is_told(&cluster));
            }
            cluster.lose(NodeId(1));
            cluster.change_leader(0);
            wait(&mut cluster, 11);
            assert_eq!(cluster.spread("web"), [0, 1]);
            assert_eq!(is_told(&cluster), edited.len() == 1, "{bytes} bytes on {edited:?}");
        }
    }
}

#[test]
fn an_edit_just_before_a_failover_shows_when_its_node_returns() {
    let mut cluster = copied();
    cluster.folder_digests.insert(1, 1);
    cluster.lose(NodeId(1));
    wait(&mut cluster, 11);
    bring_back(&mut cluster, 1);
    wait(&mut cluster, 61);
    assert!(is_told(&cluster));
    assert_eq!(deploy(&mut cluster), [1, 0]);
}

#[test]
fn a_copy_that_stays_one_edit_behind_is_not_whole() {
    let mut cluster = copied();
    for edit in 1..3 {
        cluster.folder_digests = [(1, edit), (2, edit - 1)].into();
        wait(&mut cluster, 61);
    }
    cluster.lose(NodeId(1));
    wait(&mut cluster, 11);
    assert!(is_told(&cluster));
}

#[test]
fn only_the_last_listed_version_of_a_lost_original_is_whole() {
    for restored in [1, 2] {
        let mut cluster = copied();
        for edit in [1, 2] {
            cluster.folder_digests.insert(1, edit);
            wait(&mut cluster, 61);
        }
        cluster.lose(NodeId(1));
        cluster.folder_digests.insert(2, restored);
        wait(&mut cluster, 61);
        assert_eq!(is_told(&cluster), restored == 1);
    }
}

#[test]
fn an_original_that_has_lost_files_does_not_free_the_node_of_its_copy() {
    for bytes in [0, 50] {
        let mut cluster = copied();
        cluster.folder_bytes.insert(1, bytes);
        wait(&mut cluster, 61);
        assert_eq!(is_told(&cluster), bytes == 0, "an empty folder is no original");
        let why = refusal(&mut cluster, Command::NodeRemove(NodeId(2)));
        assert!(why.starts_with("n2 has the only full set of files"), "{why}");
    }
}

#[test]
fn an_accepted_copy_is_outdated_by_the_next_edit() {
    for is_edited in [false, true] {
        let mut cluster = half_copied(1);
        wait(&mut cluster, 61);
        cluster.folder_bytes.insert(1, 120);
        cluster.apply(Command::Volume(VolumeChange::Accept("/photos".into())));
        wait(&mut cluster, 11);
        cluster.folder_digests.insert(1, is_edited.into());
        wait(&mut cluster, 61);
        cluster.lose(NodeId(1));
        wait(&mut cluster, 11);
        assert_eq!(is_told(&cluster), is_edited);
    }
}

#[test]
fn a_failover_to_a_half_copied_folder_is_a_problem_until_that_is_whole_or_accepted() {
    let ways: [fn(&mut Cluster); 2] = [
        |cluster| cluster.folder_bytes.clear(),
        |cluster| _ = cluster.apply(Command::Volume(VolumeChange::Accept("/photos".into()))),
    ];
    for way in ways {
        let mut cluster = half_copied(1);
        cluster.lose(NodeId(1));
        cluster.change_leader(0);
        wait(&mut cluster, 5);
        assert_eq!(cluster.spread("web"), [0, 1]);
        assert!(is_told(&cluster));
        assert_eq!(cluster.apply(Command::NodeRemove(NodeId(1))), CommandOutcome::Done);
        wait(&mut cluster, 11);
        assert!(is_told(&cluster), "the size of the original outlasts its node");
        way(&mut cluster);
        wait(&mut cluster, 11);
        assert!(!is_told(&cluster));
    }
}

#[test]
fn tasks_start_on_an_outdated_copy_as_forecast_and_return_to_the_original() {
    for replicas in [1, 2] {
        let mut cluster = half_copied(replicas);
        wait(&mut cluster, 61);
        cluster.state.nodes.entry(NodeId(2)).and_modify(|node| node.member = Some(MemberId(1)));
        cluster.state.nodes.entry(NodeId(1)).and_modify(|node| node.member = None);
        let forecasts = cluster.with_plan_input(|input| plan::forecasts(input, Some(NodeId(1))));
        let outage = &forecasts[0].services[0];
        assert!(outage.back_after_ms.is_some(), "{outage:?}");
        assert!(
            outage.reason.as_ref().is_some_and(|why| why.contains("/photos on n2")),
            "{outage:?}"
        );

        cluster.lose(NodeId(1));
        wait(&mut cluster, 5);
        assert_eq!(cluster.spread("web"), [0, replicas as usize]);

        bring_back(&mut cluster, 1);
        wait(&mut cluster, 30);
        assert_eq!(cluster.spread("web"), [replicas as usize, 0]);
        assert!(!is_told(&cluster));
    }
}

#[test]
fn the_original_is_the_folder_in_use_or_else_the_largest() {
    for (nodes, spread) in [(1, [1, 0]), (2, [0, 1])] {
        let mut cluster = Cluster::new(nodes);
        cluster.files = vec![(1, "/photos"), (2, "/photos")];
        cluster.folder_bytes.insert(1, 50);
        cluster.run("web", compose(1, &["/photos:ro"]));
        if nodes == 1 {
            cluster.add(2);
        }
        wait(&mut cluster, 3);
        assert_eq!([cluster.spread("web"), deploy(&mut cluster)], [spread; 2]);
        assert_eq!(cluster.problems(), [""; 0]);
    }
}

#[test]
fn the_volumes_of_a_new_stack_lie_together_but_for_a_quorum() {
    for (names, nodes) in [(["cache", "db", "web"], [1, 1, 1]), (["e1", "e2", "e3"], [1, 2, 3])] {
        let mut cluster = Cluster::new(3);
        for name in names {
            let networks = Some([("default".into(), vec![name.into()])].into());
            cluster.set(name, ServiceSpec { networks, ..compose(1, &[name]) });
        }
        cluster.settle();
        assert_eq!(names.map(|name| cluster.newest(name).node.0), nodes);
    }
}

#[test]
fn a_host_name_pins_a_service_unless_it_is_unknown_or_the_data_is_elsewhere() {
    for (name, mounts, spread, warning) in [
        ("big", &[][..], [0, 1], None),
        ("old", &[], [1, 0], Some("no node has that name")),
        ("big", &["data"], [1, 0], Some("its volume data is on n1")),
    ] {
        let mut cluster = grown(compose(1, mounts), &[]);
        cluster.apply(Command::NodeHostname { node: NodeId(2), name: "big".into() });
        let spec = pinned(name, compose(1, mounts));
        let declaration = Declaration {
            services: [("web".into(), spec.clone())].into(),
            ..Declaration::default()
        };
        let said = plan::ignored_nodes(&cluster.state, &ProjectName::FIRST, &declaration).concat();
        assert!(warning.map_or(said.is_empty(), |words| said.contains(words)), "{said}");
        cluster.run("web", spec);
        assert_eq!(cluster.spread("web"), spread);
    }
}

#[test]
fn at_most_one_task_fails_over_only_when_its_lease_is_over_also_for_a_new_leader() {
    let placement = Some(Placement { at_most_one: true, ..Placement::default() }.into());
    let mut spec = ServiceSpec { placement, ..compose(1, &[]) };
    container(&mut spec).lease_ms = Some(AT_MOST_ONE_LEASE_MS);
    let mut cluster = grown(spec, &[]);
    cluster.lose(NodeId(1));
    cluster.change_leader(0);
    wait(&mut cluster, AT_MOST_ONE_LEASE_MS / 1000 - 1);
    assert_eq!(cluster.spread("web"), [0, 0]);
    wait(&mut cluster, 1);
    assert_eq!(cluster.spread("web"), [0, 1]);
}

#[test]
fn the_lease_of_a_lost_task_does_not_count_towards_the_deadline() {
    let placement = Some(Placement { at_most_one: true, ..Placement::default() }.into());
    let mut spec = ServiceSpec { placement, ..compose(1, &[]) };
    container(&mut spec).lease_ms = Some(AT_MOST_ONE_LEASE_MS);
    (spec.update.deadline_ms, spec.update.rollback) = (10_000, true);
    let mut cluster = grown(spec.clone(), &[]);
    cluster.lose(NodeId(1));
    spec.command[0].push('+');
    cluster.set("web", spec.clone());
    wait(&mut cluster, AT_MOST_ONE_LEASE_MS / 1000);
    assert_eq!((cluster.spread("web"), cluster.service("web").spec()), (vec![0, 1], &spec));
}

#[test]
fn a_service_with_a_gpu_waits_for_a_node_that_has_it_and_stays_there() {
    const GPU: &str = "nvidia.com/gpu=all";
    let mut spec = compose(1, &["models"]);
    container(&mut spec).devices = vec![GPU.into()];
    let mut cluster = Cluster::new(3);
    cluster.run("web", spec);
    wait(&mut cluster, 3);
    let why = format!("{:?}", cluster.unplaced());
    assert!(why.contains("nvidia-ctk cdi generate"), "{why}");

    cluster.files.extend([(3, GPU)]);
    wait(&mut cluster, 5);
    assert_eq!(deploy(&mut cluster), [0, 0, 1]);
    assert!(refusal(&mut cluster, move_to_n2("models")).contains(GPU));
}
