//! What a container passes on to its successor: its own files at a restart, the files of new
//! volumes at an update, and its host name.

use crate::{support::cluster::Cluster, volumes::placement::with};
use disco_core::logic::{plan, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    projects::{project::ProjectName, script::Declaration},
    services::{
        container::ImageVolumes,
        service::{Replicas, ServiceSpec},
        task::{HandOver, TaskNumber, TaskOrder, TaskRecord, TaskReport, TaskState},
    },
    volumes::image_volumes,
};
use std::collections::BTreeMap;

pub fn wanted(cluster: &Cluster, service: &str) -> Vec<TaskRecord> {
    cluster.state.tasks_of(service).filter(|task| task.should_run).cloned().collect()
}

pub fn order(cluster: &Cluster, task: &TaskRecord) -> TaskOrder {
    cluster
        .state
        .orders_of(task.node)
        .into_iter()
        .find(|order| order.number == task.number)
        .expect("its node has an order")
}

pub fn running(spec: ServiceSpec) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.set("web", spec);
    cluster.settle();
    cluster
}

/// Lets the node of the task say that it has the image of the next version.
pub fn fetch_next(cluster: &mut Cluster, task: &TaskRecord) {
    let ready_for = Some(cluster.service(&task.service).version);
    cluster.apply(Command::TaskSeen {
        node: task.node,
        tasks: vec![TaskReport { prefetched_version: ready_for, ..task.last_report.clone() }],
    });
}

/// A service whose image has the `VOLUME` /data.
fn with_image_volume(program: &str, copies: u32) -> ServiceSpec {
    let mut spec = ServiceSpec { replicas: Replicas::Count(copies), ..with(program, &[]) };
    spec.container.as_mut().expect("it has one").image_volumes =
        Some(ImageVolumes::At(vec!["/data".into()]));
    image_volumes::add(&mut BTreeMap::from([("web", &mut spec)]), &Default::default())
        .expect("it has no `volumes_from`");
    spec
}

fn planned(cluster: &Cluster, spec: ServiceSpec) -> String {
    let declaration =
        Declaration { services: [("web".into(), spec)].into(), ..Declaration::default() };
    plan::changes(&cluster.state, &ProjectName::FIRST, &declaration, &Default::default(), false)
        .into_iter()
        .map(|change| change.detail())
        .collect()
}

#[test]
fn a_restart_stops_each_container_and_continues_it_on_its_node() {
    for replicas in
        [Replicas::Count(1), Replicas::Count(2), Replicas::Count(4), Replicas::EveryNode]
    {
        let mut cluster = running(ServiceSpec { replicas, ..with("a", &[]) });
        let before = wanted(&cluster, "web");
        cluster.apply(Command::ServiceRestart("web".into()));
        for _ in &before {
            let [Command::TaskStop(number)] = cluster.plan()[..] else {
                panic!("one task stops, and nothing else happens")
            };
            let old = cluster.state.tasks[&number].clone();
            assert_eq!(cluster.plan(), [], "the successor waits for its end");
            cluster.report(number, TaskState::Exited, 0, "");
            assert!(
                matches!(cluster.plan()[..], [Command::TaskPlace { node, .. }] if node == old.node)
            );
            let new = wanted(&cluster, "web").pop().expect("it was placed");
            let new_order = order(&cluster, &new);
            let host = old.hostname_suffix.or(Some(number.0));
            assert_eq!(
                (new_order.inherits_files_from, new_order.hostname_suffix),
                (vec![(number, HandOver::All)], host)
            );
            assert_eq!(cluster.plan(), [], "the old task's files stay until the new one has them");
            cluster.report(new.number, TaskState::Running, 0, "");
            cluster.apply(Command::TaskForget(number));
        }
        cluster.settle();
        assert_eq!(cluster.state.tasks.len(), before.len());
    }
}

#[test]
fn files_reach_the_successor_of_a_successor_that_never_ran() {
    let mut cluster = running(with("a", &[]));
    let mut line = Vec::new();
    for _ in 0..2 {
        let old = wanted(&cluster, "web")[0].clone();
        cluster.apply(Command::ServiceRestart("web".into()));
        cluster.plan();
        cluster.apply(Command::TaskSeen {
            node: old.node,
            tasks: vec![TaskReport { state: TaskState::Exited, ..TaskReport::pending(old.number) }],
        });
        cluster.plan();
        line.insert(0, (old.number, HandOver::All));
    }
    assert_eq!(order(&cluster, &wanted(&cluster, "web")[0]).inherits_files_from, line);
    cluster.settle();
    assert_eq!(cluster.state.tasks.len(), 1);
}

#[test]
fn an_update_makes_a_new_container_even_during_a_restart() {
    let mut cluster = running(with("a", &[]));
    cluster.apply(Command::ServiceRestart("web".into()));
    cluster.set("web", with("b", &[]));
    assert!(matches!(cluster.plan()[..], [Command::TaskPlace { .. }]), "the new task starts first");
    let new = order(&cluster, &wanted(&cluster, "web")[1]);
    assert_eq!((new.inherits_files_from, new.hostname_suffix), (vec![], Some(0)));
}

#[test]
fn the_host_name_that_an_earlier_release_gave_stays() {
    let mut cluster = Cluster::new(1);
    let level = cluster.state.feature_level.replace(7);
    cluster.set("web", with("a", &["data"]));
    cluster.settle();
    let first = wanted(&cluster, "web")[0].clone();
    cluster.state.feature_level = level;
    assert_eq!(order(&cluster, &first).hostname_suffix, None);
    for program in ["b", "c"] {
        cluster.set("web", with(program, &["data"]));
        cluster.settle();
        assert_eq!(wanted(&cluster, "web")[0].hostname_suffix, Some(first.number.0));
    }
}

#[test]
fn the_files_of_a_running_task_move_into_the_new_volume_of_its_image() {
    let mut cluster = Cluster::new(3);
    cluster.set("other", with("a", &[]));
    cluster.set("web", with("a", &[]));
    cluster.settle();
    let old = wanted(&cluster, "web")[0].clone();
    let plan = planned(&cluster, with_image_volume("a", 1));
    assert!(
        plan.contains("VOLUME /data is the volume `web--data`")
            && plan.contains("the service now stays on its node n2"),
        "{plan}"
    );
    cluster.set("web", with_image_volume("a", 1));
    assert_eq!(cluster.state.volume("web--data").map(|volume| volume.node), Some(NodeId(2)));
    assert_eq!(
        cluster.plan(),
        [],
        "an old runner would delete the files, so the node must agree first"
    );
    assert!(cluster.state.next_image(&old).is_some_and(|next| next.needs_newer_runner));
    fetch_next(&mut cluster, &old);
    assert_eq!(cluster.plan(), [Command::TaskStop(old.number)]);
    assert_eq!(cluster.plan(), []);
    cluster.report(old.number, TaskState::Exited, 0, "");
    // Neither a pause of the service nor a further update lets go of the files.
    cluster.apply(Command::ServiceScale { name: "web".into(), replicas: 0 });
    cluster.settle();
    cluster.set("web", with_image_volume("b", 1));
    cluster.apply(Command::ServiceScale { name: "web".into(), replicas: 1 });
    cluster.plan();
    let new = wanted(&cluster, "web")[0].clone();
    assert_eq!(
        (new.node, order(&cluster, &new).inherits_files_from),
        (old.node, vec![(old.number, HandOver::Volumes)])
    );
    cluster.settle();
    assert_eq!(
        cluster.state.tasks_of("web").map(|task| task.number).collect::<Vec<TaskNumber>>(),
        [new.number]
    );
}

#[test]
fn no_rollback_leads_to_a_version_without_the_new_volume() {
    let mut cluster = running(with("a", &[]));
    cluster.set("web", with_image_volume("broken", 1));
    assert!(matches!(
        cluster.apply(Command::ServiceRollback("web".into())),
        CommandOutcome::Refused { .. }
    ));
}

#[test]
fn the_plan_names_what_an_update_loses() {
    let cluster = running(with_image_volume("a", 1));
    let plan = planned(&cluster, with_image_volume("a", 2));
    assert!(plan.contains("each task has its own /data, which an update loses"), "{plan}");
    assert!(plan.contains("it no longer uses the volume `web--data`"), "{plan}");

    // That the leader has asked the image about its volumes is no change.
    let mut asked = with("a", &[]);
    asked.container.as_mut().expect("it has one").image_volumes =
        Some(ImageVolumes::At(Vec::new()));
    let mut cluster = running(with("a", &[]));
    assert_eq!(planned(&cluster, asked.clone()), "");
    cluster.set("web", asked);
    assert!(
        !cluster
            .plan()
            .iter()
            .any(|command| matches!(command, Command::TaskStop(_) | Command::TaskPlace { .. }))
    );
}

#[test]
fn a_declared_volume_gets_the_files_too_and_the_plan_says_if_none_does() {
    let mut cluster = running(with("a", &[]));
    let mounting = |name: &str| {
        let mut spec = with("a", &[name]);
        let container = spec.container.as_mut().expect("it has one");
        (container.mounts[0].path, container.image_volumes) =
            ("/data".into(), Some(ImageVolumes::At(vec!["/data".into()])));
        spec
    };
    assert!(
        planned(&cluster, mounting("named"))
            .contains("the running task's files in /data move into the volume")
    );
    assert!(
        planned(&cluster, mounting("/mnt"))
            .contains("what the running task has written to /data is LOST")
    );
    cluster.set("other", with("a", &["old"]));
    cluster.settle();
    assert!(
        planned(&cluster, mounting("old")).contains("is LOST"),
        "a volume with data takes no files"
    );
}

#[test]
fn nobody_fills_the_new_volume_before_the_files_have_moved() {
    let mut cluster = running(with("a", &[]));
    cluster.set("web", with_image_volume("a", 1));
    cluster.apply(Command::ServiceRun("web".into()));
    assert_eq!(cluster.plan(), []);
    assert!(
        cluster.unplaced().values().flatten().any(|why| why.contains("must first move")),
        "{:?}",
        cluster.unplaced()
    );
}

#[test]
fn a_failed_update_after_a_restart_falls_back_one_version() {
    let mut cluster = running(with("first", &["data"]));
    cluster.set("web", with("second", &["data"]));
    cluster.settle();
    cluster.apply(Command::ServiceRestart("web".into()));
    cluster.set("web", with("broken", &["data"]));
    cluster.settle();
    assert_eq!(cluster.tasks("web"), ["1:second"]);
}

#[test]
fn an_update_that_fills_a_volume_cannot_migrate_first_and_says_so() {
    let mut cluster = running(with("a", &[]));
    cluster.run(
        "web",
        ServiceSpec {
            migration_command: Some(vec!["migrate".into()]),
            ..with_image_volume("a", 1)
        },
    );
    assert!(
        cluster.problems().iter().any(|problem| problem.contains("apply it once without `before`")),
        "{:?}",
        cluster.problems()
    );
    assert_eq!(cluster.newest("web").version, 1);
}

#[test]
fn a_new_major_version_of_postgres_on_a_new_volume_gets_one_true_warning() {
    let database = |image: &str, image_volume: &str, volume: &str, path: &str| {
        let mut spec = with("a", &[volume]);
        let container = spec.container.as_mut().expect("it has one");
        container.image.name = image.into();
        container.image_volumes = Some(ImageVolumes::At(vec![image_volume.into()]));
        container.mounts[0].path = path.into();
        spec
    };
    for (old, new, needs_dump) in [
        ("postgres:17.2", "postgres:18.1", true),
        ("postgis/postgis:17-3.5", "postgis/postgis:18-3.5@sha256:0", true),
        ("pgvector/pgvector:0.8.0-pg17", "pgvector/pgvector:0.8.0-pg18", true),
        ("pgvector/pgvector:0.8.0-pg17", "pgvector/pgvector:1.0.0-pg17", false),
        ("postgres:17.2", "postgres:17.3-alpine", false),
        ("postgres:17.2", "postgres", false),
        ("mariadb:10", "mariadb:11", false),
    ] {
        let cluster = running(database(old, "/pg/data", "data", "/pg/data"));
        let plan = planned(&cluster, database(new, "/pg", "data18", "/pg"));
        assert!(plan.contains("LEAVES this data behind") && !plan.contains("LOST"), "{plan}");
        let advice = [plan.contains("from a dump"), plan.contains("disco volume rename")];
        assert_eq!(advice, [needs_dump, !needs_dump], "{new}: {plan}");
    }

    // The old image had no `VOLUME` at the mount, so it may have written beside it.
    let cluster = running(database("app:1", "/pg/data", "data", "/pg/cache"));
    let plan = planned(&cluster, database("app:2", "/pg", "data18", "/pg"));
    assert!(plan.contains("has written to /pg is LOST"), "{plan}");
}

#[test]
fn a_service_remembers_the_servers_of_its_forgotten_tasks() {
    let mut cluster = running(ServiceSpec { replicas: Replicas::Count(3), ..with("a", &[]) });
    assert_eq!(cluster.service("web").former_nodes, None);
    for program in ["b", "c"] {
        cluster.run("web", with(program, &[]));
    }
    let mut former = cluster.service("web").former_nodes.clone().unwrap_or_default();
    former.sort();
    assert_eq!(former, [1, 2, 3].map(NodeId));
}

#[test]
fn a_volume_of_the_image_that_moves_leaves_its_data_only_after_a_question() {
    let with_volume_at = |path: &str| {
        let mut spec = with("a", &[]);
        spec.container.as_mut().expect("it has one").image_volumes =
            Some(ImageVolumes::At(vec![path.into()]));
        image_volumes::add(&mut BTreeMap::from([("web", &mut spec)]), &Default::default())
            .expect("it has no `volumes_from`");
        spec
    };
    let first = planned(&Cluster::new(1), with_volume_at("/pg/data"));
    assert!(first.contains("volume `web--pg-data` begins empty"), "{first}");
    let cluster = running(with_volume_at("/pg/data"));
    for path in ["/pg", "/pg/data/18", "/other"] {
        let plan = planned(&cluster, with_volume_at(path));
        assert!(
            plan.contains("LEAVES this data behind") && plan.contains("begins empty"),
            "{plan}"
        );
        assert!(!plan.contains("move into the volume"), "{plan}");
    }
}

#[test]
fn scaling_a_compose_service_keeps_its_task_unless_a_chosen_host_name_changes() {
    let scaled = |replicas, hostname: Option<&str>| {
        let mut spec = ServiceSpec { replicas: Replicas::Count(replicas), ..with("a", &[]) };
        let container = spec.container.as_mut().expect("it has an image");
        container.extra_options.get_or_insert_default().compose = true;
        container.hostname = hostname.map(str::to_owned);
        spec
    };

    for (hostname, is_kept) in [("jobs", true), ("chosen", false)] {
        let mut cluster = Cluster::new(1);
        cluster.run("shop-jobs", scaled(1, Some(hostname)));
        let first = cluster.newest("shop-jobs").number;
        for (replicas, hostname) in [(2, None), (1, Some(hostname))] {
            cluster.run("shop-jobs", scaled(replicas, hostname));
            let tasks = wanted(&cluster, "shop-jobs");
            assert_eq!((tasks.len(), tasks[0].number == first), (replicas as usize, is_kept));
        }
    }
}

/// A service that mounts `source` at /data.
fn storing_in(source: &str) -> ServiceSpec {
    let mut spec = with("a", &[source]);
    spec.container.as_mut().expect("it has one").mounts[0].path = "/data".into();
    spec
}

#[test]
fn a_rename_is_advised_only_for_the_one_volume_that_leads_to_a_new_one() {
    let mut cluster = running(storing_in("a"));
    cluster.run("db", storing_in("b"));
    for (of_db, renames) in [("d", 2), ("c", 0)] {
        let services = [("web".into(), storing_in("c")), ("db".into(), storing_in(of_db))].into();
        let declaration = Declaration { services, ..Declaration::default() };
        let changes = plan::changes(
            &cluster.state,
            &ProjectName::FIRST,
            &declaration,
            &Default::default(),
            false,
        );
        let plan: String = changes.into_iter().map(|change| change.detail()).collect();
        let count = |text| plan.matches(text).count();
        assert_eq!(
            (count("LEAVES this data behind"), count("disco volume rename")),
            (2, renames),
            "{plan}"
        );
    }
}

#[test]
fn a_folder_holds_data_even_if_the_tasks_that_ran_with_it_are_gone() {
    let in_folder = |path| ServiceSpec { replicas: Replicas::EveryNode, ..storing_in(path) };
    for has_run in [false, true] {
        let mut cluster = Cluster::new(1);
        cluster.set("web", in_folder("/srv/x"));
        if has_run {
            cluster.settle();
            cluster.apply(Command::ServiceRemove("web".into()));
            cluster.settle();
            cluster.set("web", in_folder("/srv/x"));
        }
        let plan = planned(&cluster, in_folder("/srv/y"));
        assert_eq!(plan.contains("LEAVES this data behind"), has_run, "{plan}");
    }
}

#[test]
fn a_renamed_service_leaves_a_shared_volume_behind_but_not_one_that_another_takes_over() {
    for (of_job, is_left) in [("a", true), ("b", false)] {
        let mut cluster = Cluster::new(1);
        cluster.run("db", storing_in("a"));
        cluster.run("job", with("a", &[of_job]));
        let job = with("a", &[of_job, "a"][usize::from(is_left)..]);
        let services = [("dbx".into(), storing_in("d")), ("job".into(), job)].into();
        let declaration = Declaration { services, ..Declaration::default() };
        let state = &cluster.state;
        let changes =
            plan::changes(state, &ProjectName::FIRST, &declaration, &Default::default(), false);
        let plan: String = changes.into_iter().map(|change| change.detail()).collect();
        assert_eq!(plan.contains("LEAVES this data behind"), is_left, "{plan}");
    }
}
