//! Tests services with volumes: where their tasks run, and when the tasks must wait. Also tests
//! that data is removed only at a user's request.

use crate::{
    support::cluster::{Cluster, spec},
    volumes::copies::complete,
};
use disco_core::logic::{levels, plan, plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::{digest::Digest, ids::NodeId},
    cluster::node::NodeState,
    command::Command,
    projects::{project::ProjectName, script::Declaration},
    services::{
        container::{ContainerSpec, Image, LocalFiles, Mount, MountSource, PackedContent},
        service::{Replicas, ServiceSpec},
        service_record::Rollout,
        task::{NextImage, TaskNumber, TaskReport, TaskState},
    },
    volumes::volume::VolumeChange,
};

/// The spec of a container service with one copy and these volumes. Names that begin with `/` are
/// folders of the node.
pub fn with(program: &str, volumes: &[&str]) -> ServiceSpec {
    let source = |name: &str| {
        if name.starts_with('/') {
            MountSource::Node(name.into())
        } else {
            MountSource::Volume(name.into())
        }
    };
    let mount = |name: &&str| Mount {
        source: source(name),
        path: format!("/in/{name}"),
        read_only: false,
        initial_content: None,
        subpath: None,
        tmpfs: None,
    };
    let image = Image { name: "redis".into(), digest: None };
    let container =
        ContainerSpec { mounts: volumes.iter().map(mount).collect(), ..ContainerSpec::new(image) };
    ServiceSpec { container: Some(Box::new(container)), ..spec(program, 1) }
}

/// Three nodes. `db` runs on n1, where its volume `data` is.
pub fn with_db() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.set("db", with("a", &["data"]));
    cluster.settle();
    assert_eq!(
        (cluster.tasks("db"), cluster.state.volume("data").map(|volume| volume.node)),
        (vec!["1:a".into()], Some(NodeId(1)))
    );
    cluster
}

pub fn bring_back(cluster: &mut Cluster, node: u64) {
    cluster.apply(Command::NodeState {
        node: NodeId(node),
        state: NodeState::Ready,
        reason: String::new(),
    });
}

fn unplaced(cluster: &Cluster, service: &str) -> String {
    cluster.unplaced().get(service).map(|whys| whys.join("; ")).unwrap_or_default()
}

#[test]
fn a_task_with_a_volume_waits_for_its_lost_node_and_stays_on_its_drained_one() {
    let mut cluster = with_db();
    cluster.mark_lost(1);
    cluster.advance(3_600_000);
    assert_eq!(cluster.plan(), []);
    let line = "service db waits: its volume data is on n1, which is lost";
    assert!(cluster.problems().iter().any(|problem| problem == line), "{:?}", cluster.problems());
    cluster.set("db", with("b", &["data"]));
    cluster.settle();
    assert_eq!(
        (cluster.tasks("db"), unplaced(&cluster, "db")),
        (vec!["1:a".into()], "its volume data is on n1, which is lost".into())
    );
    bring_back(&mut cluster, 1);
    cluster.settle();
    assert_eq!(cluster.tasks("db"), ["1:b"]);

    cluster.apply(Command::NodeDrain { node: NodeId(1), drain: true });
    assert_eq!(
        (cluster.plan(), unplaced(&cluster, "db")),
        (vec![], "its volume data is on n1, which is draining".into())
    );
    cluster.set("db", with("c", &["data"]));
    cluster.settle();
    assert_eq!(
        cluster.tasks("db"),
        ["1:b"],
        "the old task keeps running, because the new one could not run"
    );
    cluster.apply(Command::NodeDrain { node: NodeId(1), drain: false });
    cluster.settle();
    assert_eq!(cluster.tasks("db"), ["1:c"]);
}

#[test]
fn only_services_that_share_a_volume_use_it_at_the_same_time() {
    let waits = "another task that uses its volume has not stopped yet; its volume data is on n1";
    let mut cluster = with_db();
    cluster.set("db", with("b", &["data"]));
    assert_eq!(
        cluster.plan(),
        [Command::TaskStop(TaskNumber(1))],
        "an update stops the old task first"
    );
    assert_eq!((cluster.plan(), unplaced(&cluster, "db")), (vec![], waits.into()));
    cluster.settle();
    assert_eq!(cluster.tasks("db"), ["1:b"]);

    // Rename the service from `db` to `base`.
    cluster.apply(Command::ServiceRemove("db".into()));
    cluster.set("base", with("b", &["data"]));
    assert_eq!((cluster.plan(), unplaced(&cluster, "base")), (vec![], waits.into()));
    cluster.settle();
    assert_eq!(cluster.tasks("base"), ["1:b"]);

    // Let another service take over the volume.
    cluster.set("base", spec("c", 1));
    cluster.set("new", with("d", &["data"]));
    cluster.plan();
    assert_eq!((cluster.tasks("new").len(), unplaced(&cluster, "new")), (0, waits.into()));
    cluster.settle();
    assert_eq!(cluster.tasks("new"), ["1:d"]);

    cluster.set("one", with("e", &["both"]));
    cluster.set("two", with("f", &["both"]));
    cluster.settle();
    assert_eq!(
        cluster.spread("one"),
        cluster.spread("two"),
        "services that share a volume run on one node"
    );
}

#[test]
fn people_see_why_an_update_cannot_run_where_the_volumes_are() {
    let mut cluster = with_db();
    cluster.set("cache", with("a", &["more"]));
    cluster.settle();
    assert_eq!(cluster.tasks("cache"), ["2:a"]);
    cluster.set("db", with("b", &["data", "more"]));
    cluster.settle();
    assert_eq!(unplaced(&cluster, "db"), "its volume data is on n1, and its volume more on n2");
    assert_eq!(cluster.tasks("db"), ["1:a"], "the old version keeps running");

    let mut cluster = with_db();
    let mut labelled = with("b", &["data"]);
    labelled.labels.insert("disk".into(), "ssd".into());
    cluster.set("db", labelled);
    cluster.settle();
    assert_eq!(
        unplaced(&cluster, "db"),
        "no node has the labels disk=ssd; its volume data is on n1"
    );
}

#[test]
fn commands_that_would_lose_data_are_refused_with_a_hint() {
    let mut cluster = with_db();
    let set = |spec: ServiceSpec| Command::ServiceSet { name: "web".into(), spec: Box::new(spec) };
    let remove =
        |name: &str, used| Command::Volume(VolumeChange::Remove { name: name.into(), used });
    let once = "service `web`: `replicas` is at most 1, because only one task may write to its \
                volume data";
    let cases = [
        (
            Command::NodeRemove(NodeId(1)),
            "has_volumes",
            "n1 has the volume data (used by db); `disco node drain NODE --volumes` moves volumes \
             and backups away",
        ),
        (
            Command::ServiceScale { name: "db".into(), replicas: 2 },
            "invalid",
            "service `db` runs at most once: only one task may write to its volume data",
        ),
        (remove("data", false), "in_use", "volume data is used by db"),
        (remove("date", true), "not_found", "no volume `date`"),
        (
            set(ServiceSpec { replicas: Replicas::Count(2), ..with("a", &["data"]) }),
            "invalid",
            once,
        ),
        (
            set(ServiceSpec { replicas: Replicas::EveryNode, ..with("a", &["data"]) }),
            "invalid",
            once,
        ),
        (
            set(with("a", &["a/b/data"])),
            "invalid",
            "service `web`: `a/b/data` is no volume of its project",
        ),
    ];
    for (command, code, why) in cases {
        assert_eq!(
            crate::codes::refusal(cluster.apply(command.clone())),
            (code, why.into()),
            "{command:?}"
        );
    }
    cluster.apply(Command::Destroy);
    assert_eq!(
        cluster.apply(Command::NodeRemove(NodeId(1))),
        CommandOutcome::Done,
        "volumes must not block the destruction of a cluster"
    );
}

#[test]
fn a_volume_that_is_given_up_ends_its_tasks_and_the_next_one_begins_empty() {
    let mut cluster = with_db();
    let volumes = |cluster: &Cluster| {
        cluster
            .state
            .orders_of(NodeId(1))
            .into_iter()
            .map(|order| order.volumes)
            .collect::<Vec<_>>()
    };
    assert_eq!(volumes(&cluster), [[1]]);
    // The newest version has no volume, but it fails to start. So the previous version keeps
    // running and still uses the volume.
    cluster.set("db", spec("broken", 1));
    cluster.settle();
    assert!(
        matches!(cluster.service("db").rollout, Rollout::Stopped(_))
            && cluster.tasks("db") == ["1:a"]
    );
    assert_eq!(cluster.state.users_of_volume("data").collect::<Vec<_>>(), ["db"]);
    cluster.apply(Command::ServiceRollback("db".into()));

    assert_eq!(
        cluster.apply(Command::Volume(VolumeChange::Remove { name: "data".into(), used: true })),
        CommandOutcome::Done
    );
    assert_eq!(cluster.tasks("db").len(), 0, "no task may write to a volume in the trash");
    cluster.settle();
    let volume = cluster.state.volume("data").expect("the next task has created the volume");
    assert_eq!((cluster.tasks("db").len(), volume.number), (1, 2));
}

#[test]
fn a_lost_manager_with_volumes_stays_until_the_data_is_given_up() {
    let mut cluster = with_db();
    cluster.state.recover(NodeId(2), &[NodeId(1), NodeId(3)], 9);
    assert_eq!(
        cluster.state.nodes.ids_of_servers_and_devices().collect::<Vec<_>>(),
        [&NodeId(1), &NodeId(2)]
    );
    cluster.set("cache", with("a", &["more"]));
    cluster.settle();
    let number = cluster.state.volume("more").expect("the volume was created").number;
    assert!(
        number > 1 << 20,
        "numbers that the lost managers may have assigned must be skipped: {number}"
    );
}

#[test]
fn a_service_with_a_volume_has_one_copy_and_its_data_is_recorded() {
    let mut cluster = Cluster::new(3);
    cluster.set("web", spec("a", 1));
    cluster.apply(Command::ServiceScale { name: "web".into(), replicas: 3 });
    cluster.settle();
    cluster.set("web", with("a", &["data"]));
    cluster.settle();
    assert_eq!((cluster.tasks("web").len(), &cluster.service("web").rollout), (1, &Rollout::Done));

    // A service with several copies uses the same folder on several nodes on purpose, so the folder
    // is not recorded as a volume. With a single copy, the folder is recorded and binds the service
    // to its node.
    cluster.set("files", ServiceSpec { replicas: Replicas::Count(3), ..with("a", &["/mnt"]) });
    cluster.settle();
    assert_eq!((cluster.spread("files"), cluster.state.volume("/mnt")), (vec![1, 1, 1], None));
    cluster.set("files", with("a", &["/mnt"]));
    cluster.settle();
    let node = cluster.state.volume("/mnt").map(|volume| volume.node);
    assert_eq!(
        cluster.state.tasks_of("files").map(|task| Some(task.node)).collect::<Vec<_>>(),
        [node]
    );
}

#[test]
fn an_update_that_stops_first_waits_until_the_node_has_the_changed_uploads() {
    let with_uploads = |program, volumes, contents: [u8; 2]| {
        let mut spec = with(program, volumes);
        let container = spec.container.as_deref_mut().expect("it has an image");
        for (path, content) in ["./conf", "./site"].into_iter().zip(contents) {
            let digest = Digest::new([content; 32]);
            let packed = Some(PackedContent { image: digest, layer: digest });
            container.mounts.push(Mount {
                source: MountSource::Local(LocalFiles { packed, ..LocalFiles::new(path.into()) }),
                path: path[1..].into(),
                read_only: true,
                initial_content: None,
                subpath: None,
                tmpfs: None,
            });
        }
        spec
    };
    // Only a task with a volume must stop first, and only changed files need to be fetched.
    // Managers of an earlier release do not wait, so none does until all are upgraded.
    for (volumes, site, allowed, awaited) in [
        (&["data"][..], 3, levels::EARLY_UPLOADS, true),
        (&["data"], 3, levels::EARLY_UPLOADS - 1, false),
        (&["data"], 2, levels::EARLY_UPLOADS, false),
        (&[], 3, levels::EARLY_UPLOADS, false),
    ] {
        let mut cluster = Cluster::new(1);
        cluster.state.feature_level = Some(allowed);
        cluster.set("web", with_uploads("a", volumes, [1, 2]));
        cluster.settle();
        cluster.set("web", with_uploads("b", volumes, [1, site]));

        let next = cluster.state.next_images_of(NodeId(1));
        let files = Vec::from_iter(next.iter().flat_map(|next| &next.files).map(|it| it.digest));
        assert_eq!(files, Vec::from_iter(awaited.then_some(Some(Digest::new([site; 32])))));
        assert_eq!(cluster.plan().is_empty(), awaited);
        if awaited {
            cluster.report_change(TaskNumber(1), |seen| seen.prefetched_version = Some(2));
            assert_eq!(cluster.plan(), [Command::TaskStop(TaskNumber(1))]);
        }
    }
}

#[test]
fn an_update_stops_a_task_with_a_volume_only_when_its_node_has_the_new_image() {
    let mut cluster = with_db();
    let new_image = Image { name: "valkey".into(), digest: None };
    let mut new = with("b", &["data"]);
    new.container.as_deref_mut().expect("it has an image").image = new_image.clone();
    cluster.set("db", new);
    let next = NextImage {
        task: TaskNumber(1),
        version: 2,
        image: new_image,
        needs_newer_runner: false,
        files: vec![],
        added: Vec::new(),
        deadline_ms: None,
    };
    assert_eq!(
        (cluster.state.next_images_of(NodeId(1)), cluster.state.next_images_of(NodeId(2))),
        (vec![next], vec![])
    );
    let mut report = |state, ready_for| {
        let seen = TaskReport {
            state,
            prefetched_version: ready_for,
            ..TaskReport::pending(TaskNumber(1))
        };
        cluster.apply(Command::TaskSeen { node: NodeId(1), tasks: vec![seen] });
        (cluster.plan(), unplaced(&cluster, "db"))
    };
    let waits = "its node does not have the new image yet";
    assert_eq!(report(TaskState::Running, None), (vec![], waits.into()));
    assert_eq!(
        report(TaskState::Running, Some(1)),
        (vec![], waits.into()),
        "the node has only the previous version's image"
    );
    assert_eq!(report(TaskState::Running, Some(2)).0, [Command::TaskStop(TaskNumber(1))]);
    cluster.settle();
    assert_eq!(
        (cluster.tasks("db"), cluster.state.next_images_of(NodeId(1))),
        (vec!["1:b".into()], vec![])
    );

    // If the old task is failing anyway, the update stops it without waiting for the new image.
    cluster.set("db", with("a", &["data"]));
    let seen = TaskReport {
        state: TaskState::Starting,
        restarts: 3,
        ..TaskReport::pending(TaskNumber(2))
    };
    cluster.apply(Command::TaskSeen { node: NodeId(1), tasks: vec![seen] });
    assert_eq!(cluster.plan(), [Command::TaskStop(TaskNumber(2))]);
}

#[test]
fn an_update_to_fewer_copies_keeps_the_one_beside_the_volume_until_its_node_has_the_new_image() {
    let mut cluster = with_db();
    cluster.set("web", ServiceSpec { replicas: Replicas::Count(3), ..with("a", &[]) });
    cluster.settle();
    assert_eq!(cluster.spread("web"), [1, 1, 1]);
    let mut new = with("b", &["data"]);
    new.container.as_deref_mut().expect("it has an image").image.name = "valkey".into();
    cluster.set("web", new);
    cluster.plan();
    let left: Vec<NodeId> = cluster
        .state
        .tasks_of("web")
        .filter(|task| task.should_run)
        .map(|task| task.node)
        .collect();
    assert_eq!(
        (left, unplaced(&cluster, "web")),
        (vec![NodeId(1)], "its node does not have the new image yet".into())
    );
}

#[test]
fn the_time_to_fetch_an_image_does_not_count_for_the_deadline_of_an_update() {
    let mut cluster = with_db();
    let mut new = with("b", &["data"]);
    new.update.deadline_ms = 10_000;
    cluster.set("db", new);
    cluster.plan();
    cluster.run_orders();
    cluster.plan();
    let number = *cluster.state.tasks.last_key_value().expect("the new task was placed").0;
    let report = |cluster: &mut Cluster, fetched| {
        let seen = TaskReport {
            state: TaskState::Starting,
            pull_percent: fetched,
            ..TaskReport::pending(number)
        };
        cluster.apply(Command::TaskSeen { node: NodeId(1), tasks: vec![seen] });
    };
    report(&mut cluster, Some(50));
    cluster.advance(600_000);
    assert_eq!(cluster.plan(), []);
    report(&mut cluster, None);
    cluster.advance(9_000);
    assert_eq!(cluster.plan(), []);
    cluster.advance(2_000);
    cluster.plan();
    assert!(matches!(cluster.service("db").rollout, Rollout::Stopped(_)));
}

#[test]
fn a_fetch_after_a_failure_counts_for_the_deadline_unless_it_gets_further() {
    // A task also fetches before each restart.
    for (error, restarts) in [("a layer is damaged", 0), ("exit code 1", 1), ("", 1)] {
        let mut cluster = with_db();
        let mut new = with("b", &["data"]);
        new.update.deadline_ms = 10_000;
        cluster.set("db", new);
        cluster.plan();
        cluster.run_orders();
        cluster.plan();
        let number = *cluster.state.tasks.last_key_value().expect("the new task was placed").0;
        for (percent, is_stopped) in [(10, false), (20, false), (30, false), (0, false), (30, true)]
        {
            let seen = TaskReport {
                state: TaskState::Starting,
                pull_percent: Some(percent),
                error: error.into(),
                restarts,
                ..TaskReport::pending(number)
            };
            cluster.apply(Command::TaskSeen { node: NodeId(1), tasks: vec![seen] });
            cluster.advance(6_000);
            cluster.plan();
            assert_eq!(
                matches!(cluster.service("db").rollout, Rollout::Stopped(_)),
                is_stopped,
                "{error} at {percent} %"
            );
        }
    }
}

#[test]
fn a_given_up_volume_comes_back_with_its_data_within_a_week() {
    const DAY: u64 = 24 * 3_600_000;
    let mut cluster = with_db();
    let change = |cluster: &mut Cluster, change| cluster.apply(Command::Volume(change));
    let restore = |number, replace| VolumeChange::Restore { number, replace, import: None };
    let trashed = |cluster: &Cluster| {
        cluster.state.trashed_volumes().map(|volume| volume.record.number).collect::<Vec<_>>()
    };
    let remove = || VolumeChange::Remove { name: "data".into(), used: true };
    assert_eq!(change(&mut cluster, remove()), CommandOutcome::Done);
    cluster.settle();
    assert_eq!(
        (cluster.state.volume("data").map(|volume| volume.number), trashed(&cluster)),
        (Some(2), vec![1])
    );

    // The service now has a new, empty volume. Ask for the old volume back.
    let why = "there is another volume data, which would go into the trash".to_owned();
    assert_eq!(crate::codes::refusal(change(&mut cluster, restore(1, false))), ("taken", why));
    assert_eq!(change(&mut cluster, restore(1, true)), CommandOutcome::Done);
    assert_eq!(
        (cluster.tasks("db").len(), trashed(&cluster)),
        (0, vec![2]),
        "no task may keep using the replaced volume"
    );
    cluster.settle();
    let order = cluster.state.orders_of(NodeId(1)).remove(0);
    assert_eq!((cluster.tasks("db"), order.volumes), (vec!["1:a".into()], vec![1]));

    cluster.advance(6 * DAY);
    assert_eq!(
        cluster.plan(),
        [Command::Volume(VolumeChange::Copy {
            name: "data".into(),
            node: None,
            is_automatic: true
        })]
    );
    let early = change(&mut cluster, VolumeChange::Delete { number: 2, early: false });
    assert!(matches!(early, CommandOutcome::Refused { code: "stale", .. }), "{early:?}");
    cluster.advance(DAY);
    assert_eq!(cluster.plan(), [Command::Volume(VolumeChange::Delete { number: 2, early: false })]);
    assert!(
        matches!(
            change(&mut cluster, restore(2, true)),
            CommandOutcome::Refused { code: "not_found", .. }
        ),
        "too late to restore it"
    );
    assert_eq!(complete(&mut cluster), ["data"]);
    assert_eq!(
        cluster.calls(),
        [PlannedCall::DeleteVolume { node: NodeId(1), name: Some("data".into()), number: 2 }]
    );
    change(&mut cluster, VolumeChange::Forget(2));
    assert_eq!((trashed(&cluster), cluster.plan(), cluster.calls()), (vec![], vec![], vec![]));

    change(&mut cluster, remove());
    cluster.apply(Command::ServiceRemove("db".into()));
    assert_eq!(
        cluster.apply(Command::NodeRemove(NodeId(1))),
        CommandOutcome::Done,
        "given-up data must not block a node's removal"
    );
}

#[test]
fn an_imported_volume_gets_its_name_when_all_data_is_there() {
    let mut cluster = with_db();
    let mut change = |change| cluster.apply(Command::Volume(change));
    let import = |name: &str| VolumeChange::Import {
        name: name.into(),
        node: NodeId(2),
        import: 7,
        replace: false,
    };
    let restore = |import| VolumeChange::Restore { number: 2, replace: false, import };
    assert!(matches!(change(import("data")), CommandOutcome::Refused { code: "taken", .. }));
    assert!(matches!(change(import("a.b")), CommandOutcome::Refused { code: "invalid", .. }));
    assert_eq!(change(import("files")), CommandOutcome::Done);
    for other in [None, Some(8)] {
        let refused = change(restore(other));
        assert!(matches!(refused, CommandOutcome::Refused { code: "stale", .. }), "{refused:?}");
    }
    assert_eq!(change(restore(Some(7))), CommandOutcome::Done);
    let volume = cluster.state.volume("files").map(|volume| (volume.node, volume.number));
    assert_eq!(volume, Some((NodeId(2), 2)));
    cluster.set("web", with("a", &["files"]));
    cluster.settle();
    assert_eq!(cluster.tasks("web"), ["2:a"], "the service must run where its data is");
}

#[test]
fn the_plan_names_the_data_that_a_service_leaves_behind() {
    use disco_model::projects::plan_line::PlannedChange;
    let mut cluster = with_db();
    let left = |cluster: &Cluster, services: &[(&str, &[&str])]| {
        let services =
            services.iter().map(|(name, volumes)| (name.to_string(), with("a", volumes))).collect();
        let changes = plan::changes(
            &cluster.state,
            &ProjectName::FIRST,
            &Declaration { services, ..Declaration::default() },
            &Default::default(),
            false,
        );
        let line = |change| match change {
            PlannedChange::VolumeLeft { volume, service, new, .. } => {
                Some(format!("{service}: {volume} -> {new}"))
            }
            _ => None,
        };
        changes.into_iter().filter_map(line).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(left(&cluster, &[("db", &["data"])]), "");
    assert_eq!(left(&cluster, &[("db", &["data", "more"])]), "");
    assert_eq!(left(&cluster, &[("db", &["date"])]), "db: data -> date");
    assert_eq!(left(&cluster, &[("db", &["date"]), ("web", &["data"])]), "db: data -> date");
    assert_eq!(left(&cluster, &[("db", &[]), ("web", &["files"])]), "", "web is merely new");
    cluster.apply(Command::ServiceRemove("db".into()));
    cluster.settle();
    assert_eq!(left(&cluster, &[("web", &["files"])]), "", "web is merely new");
}

#[test]
fn the_plan_names_the_folder_that_several_tasks_leave_behind() {
    use disco_model::projects::{change::ProjectChange, plan_line::PlannedChange};
    use std::collections::BTreeMap;
    for replicas in [Replicas::Count(2), Replicas::EveryNode] {
        let at_data = |folder: &str| {
            let mut spec = ServiceSpec { replicas, ..with("a", &[folder]) };
            spec.container.as_mut().unwrap().mounts[0].path = "/data".into();
            spec
        };
        let left = |cluster: &Cluster, name: &str, folder: &str| {
            let mut services = BTreeMap::from([(name.to_owned(), at_data(folder))]);
            if folder == "/srv/x" {
                // The folder stays in use, so a new service at the same path replaces nothing.
                services.insert("other".to_owned(), at_data("/srv/z"));
            }
            let declaration = Declaration { services, ..Declaration::default() };
            let (state, files) = (&cluster.state, Default::default());
            let changes = plan::changes(state, &ProjectName::FIRST, &declaration, &files, false);
            Vec::from_iter(changes.into_iter().filter_map(|change| match change {
                PlannedChange::VolumeLeft { volume, new, .. } => Some(format!("{volume} -> {new}")),
                _ => None,
            }))
        };

        let mut cluster = Cluster::new(1);
        cluster.set("web", at_data("/srv/x"));
        assert_eq!(left(&cluster, "web", "/srv/y"), [""; 0], "no task has written anything");
        cluster.settle();
        for is_stopped in [false, true] {
            if is_stopped {
                let stop = ProjectChange::ServicesStop(vec!["web".into()]);
                cluster.apply(Command::within(ProjectName::FIRST, stop));
                cluster.settle();
            }
            for name in ["web", "renamed"] {
                let case = format!("{replicas:?}, {name}, stopped: {is_stopped}");
                assert_eq!(left(&cluster, name, "/srv/x"), [""; 0], "{case}");
                assert_eq!(left(&cluster, name, "/srv/y"), ["/srv/x -> /srv/y"], "{case}");
            }
        }
    }
}

#[test]
fn each_service_of_a_renamed_stack_is_paired_with_its_own_data() {
    use disco_model::projects::{plan_line::PlannedChange, scope::VersionScope, script::ModuleSet};
    let at_data = |volume: &str| {
        let mut spec = with("a", &[volume]);
        spec.container.as_mut().unwrap().mounts[0].path = "/data".into();
        spec
    };
    let old = [("shop-db", "shop-rows"), ("shop-web", "shop-uploads")];
    let mut cluster = with_db();
    for (name, volume) in old {
        cluster.set(name, at_data(volume));
    }
    cluster.settle();

    let left = |untouched: &[(&str, &str)], files: &ModuleSet| {
        let services = untouched.iter().chain(&[("store-web", "store-uploads")]);
        let declaration = Declaration {
            services: services.map(|(name, volume)| (name.to_string(), at_data(volume))).collect(),
            untouched: Some(untouched.iter().map(|(name, _)| name.to_string()).collect()),
            ..Declaration::default()
        };
        let changes =
            plan::changes(&cluster.state, &ProjectName::FIRST, &declaration, files, false);
        Vec::from_iter(changes.into_iter().filter_map(|change| match change {
            PlannedChange::VolumeLeft { volume, new, .. } => Some(format!("{volume} -> {new}")),
            _ => None,
        }))
    };
    let mut files = ModuleSet::default();
    assert_eq!(left(&[], &files), ["shop-uploads -> store-uploads"]);
    assert_eq!(left(&old, &files), ["shop-uploads -> store-uploads"], "`up web` asks too");

    let kept_if_undeclared = old.map(|(name, _)| name.to_owned()).into();
    let scope = VersionScope { kept_if_undeclared, ..VersionScope::default() };
    files.feature_level = Some(9);
    files.files.insert(disco_model::projects::scope::MODULE.to_owned(), scope.serialize());
    assert_eq!(left(&old, &files), [""; 0], "the user keeps the other stack");
}

#[test]
fn data_is_deleted_only_after_its_task_has_ended() {
    let mut cluster = with_db();
    cluster.apply(Command::Volume(VolumeChange::Remove { name: "data".into(), used: true }));
    cluster.apply(Command::Volume(VolumeChange::Delete { number: 1, early: true }));
    assert_eq!(cluster.calls(), []);
    cluster.run_orders();
    assert_eq!(
        cluster.calls(),
        [PlannedCall::DeleteVolume { node: NodeId(1), name: Some("data".into()), number: 1 }]
    );
}
