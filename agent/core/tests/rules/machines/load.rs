//! Tasks and machines that follow the load.

use crate::{
    codes::refusal,
    support::cluster::{Cluster, container, copy, spec},
    volumes::placement::with,
};
use disco_core::logic::{plan::PlannedCall, state::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    cluster::{node::NodeState, settings::SettingsChange},
    command::{Command, ProjectChange},
    machines::{
        instance::InstanceState,
        load::{LoadChange, LoadCounters, NodeRange, NodeRangeChange, ReplicaRange},
    },
    projects::project::ProjectName,
    services::{
        service::{Replicas, RestartPolicy, ServiceSpec},
        service_record::Rollout,
        task::TaskState,
    },
    volumes::volume::VolumeChange,
};
use std::collections::BTreeMap;

/// Each task is meant for half a core.
fn web(program: &str, max: u32) -> ServiceSpec {
    let range =
        ReplicaRange { min: 1, max, cpu_percent: Some(50), requests: None, down_after_ms: 60_000 };
    ServiceSpec { replicas: Replicas::Range(range), ..spec(program, 1) }
}

struct Loaded(Cluster, LoadCounters);

impl Loaded {
    fn new(spec: ServiceSpec) -> Loaded {
        let mut cluster = Cluster::new(2);
        cluster.run("web", spec);
        Loaded(cluster, LoadCounters::default())
    }

    /// The wanted tasks after each ten seconds with this load, in percent of a core.
    fn under(&mut self, loads: &[u64]) -> Vec<u32> {
        let Loaded(cluster, counters) = self;
        let step = |percent: &u64| {
            cluster.advance(10_000);
            counters.at_ms = cluster.now.mono;
            for task in cluster.state.tasks_of("web") {
                *counters.busy_us.entry(task.number).or_default() +=
                    percent * 100_000 / cluster.tasks("web").len() as u64;
            }
            let reading = cluster
                .state
                .nodes
                .ids_of_servers_and_devices()
                .map(|node| (*node, counters.clone()))
                .collect();
            cluster.observed.gauges.record_reading(&cluster.state, reading, cluster.now.mono);
            cluster.settle();
            cluster.state.desired_replicas(cluster.service("web"))
        };
        loads.iter().map(step).collect()
    }
}

#[test]
fn tasks_come_after_two_measurements_and_go_with_a_margin_after_the_wait() {
    let mut web = Loaded::new(web("a", 4));
    assert_eq!(web.under(&[10, 10, 190, 10, 140, 140]), [1, 1, 1, 1, 1, 3]);
    assert_eq!(
        web.under(&[95, 105].repeat(10)),
        [3; 20],
        "the load wavers around that of two tasks"
    );
    assert_eq!(web.under(&[0; 7]), [3, 3, 3, 3, 3, 1, 1]);
    assert_eq!(web.under(&[900; 2]), [1, 4]);
    assert_eq!(
        web.0.problems(),
        ["the load of service web needs more tasks, but `replicas.max` is 4"]
    );
}

#[test]
fn the_number_outlasts_a_version_a_leader_and_silent_nodes() {
    let mut loaded = Loaded::new(spec("a", 3));
    assert!(!loaded.0.calls().iter().any(|call| matches!(call, PlannedCall::Measure(_))));
    loaded.0.run("web", web("a", 4));
    loaded.0.run("web", web("b", 4));
    assert_eq!(loaded.under(&[0; 5]), [3; 5]);
    loaded.0.change_leader(3_600_000);
    assert_eq!(loaded.under(&[0; 5]), [3; 5]);
    for _ in 0..10 {
        loaded.0.advance(10_000);
        loaded.0.observed.gauges.record_reading(
            &loaded.0.state,
            BTreeMap::new(),
            loaded.0.now.mono,
        );
        assert_eq!(loaded.0.plan(), []);
    }
    assert_eq!(loaded.0.problems(), ["cannot autoscale web: node n1 reports no load metrics"]);
    loaded.0.run("web", web("b", 2));
    assert_eq!(loaded.0.tasks("web").len(), 2);
    loaded.0.apply(Command::ServiceScale { name: "web".into(), replicas: 1 });
    assert_eq!(loaded.under(&[900; 4]), [1; 4], "a number by hand holds");
}

#[test]
fn an_update_succeeds_although_the_load_asks_for_more_than_fits_and_old_runners_can_read_it() {
    let large = |program| ServiceSpec { memory: Some(1 << 30), ..web(program, 4) };
    let mut loaded = Loaded::new(large("a"));
    assert_eq!(loaded.under(&[900; 3]), [1, 1, 4]);
    loaded.0.run("web", large("b"));
    assert_eq!(
        (&loaded.0.service("web").rollout, loaded.0.spread("web")),
        (&Rollout::Done, vec![1, 1])
    );
    assert_eq!(loaded.0.state.orders_of(NodeId(1))[0].spec.feature_level(), 2);
}

fn allow(cluster: &mut Cluster, min: u32, max: u32) -> CommandOutcome {
    let nodes = Some(NodeRangeChange(Some(NodeRange { min, max, down_after_ms: 60_000 })));
    cluster.apply(Command::Configure(SettingsChange { nodes, ..SettingsChange::default() }))
}

/// Three machines, of which there may be `min` to five.
fn machines(min: u32) -> Cluster {
    let mut cluster = Cluster::new(3);
    (cluster.has_provider, cluster.state.desired_nodes) = (true, 3);
    cluster.plan();
    for node in 1..=3 {
        cluster.apply(Command::Launch {
            ordinal: cluster.state.next_ordinal,
            parameters: BTreeMap::new(),
        });
        let machine = cluster.state.instances.values_mut().last().expect("it was launched");
        (machine.id, machine.node, machine.state) =
            (Some(format!("i-{node}")), Some(NodeId(node)), InstanceState::Running);
    }
    assert_eq!(allow(&mut cluster, min, 5), CommandOutcome::Done);
    cluster
}

fn sized(mib: u64, copies: u32) -> ServiceSpec {
    ServiceSpec { memory: Some(mib << 20), ..spec("a", copies) }
}

/// Plans every ten seconds, while the nodes do nothing.
fn wait(cluster: &mut Cluster, seconds: u64) {
    for _ in 0..seconds / 10 {
        cluster.advance(10_000);
        cluster.plan();
    }
}

#[test]
fn machines_are_launched_only_for_tasks_that_would_fit_on_them() {
    let labelled = ServiceSpec { labels: [("gpu".into(), "yes".into())].into(), ..sized(500, 2) };
    for (spec, wanted) in [
        (sized(500, 6), 3),
        (sized(500, 8), 4),
        (sized(500, 9), 5),
        (sized(500, 99), 5),
        (sized(2_000, 1), 3),
        (labelled, 3),
    ] {
        let mut cluster = machines(3);
        cluster.run("web", spec.clone());
        wait(&mut cluster, 30);
        assert_eq!(cluster.state.machines().count(), wanted, "{spec:?}");
    }
}

#[test]
fn the_limits_of_launches_hold_and_show() {
    let mut cluster = machines(3);
    assert!(refusal(allow(&mut cluster, 3, 17)).1.contains("raise `max_nodes`"));
    assert!(refusal(cluster.apply(Command::Scale(6))).1.contains("3 to 5 nodes"));
    cluster.state.settings.max_launches_per_hour = 3;
    cluster.run("web", sized(600, 5));
    assert!(cluster.problems().concat().contains("max_launches_per_hour is 3"));
    cluster.run("web", sized(600, 3));
    assert_eq!(
        (cluster.state.desired_nodes, cluster.state.machines().count(), cluster.problems()),
        (3, 3, vec![])
    );
    allow(&mut cluster, 3, 3);
    cluster.run("web", sized(600, 4));
    assert!(
        cluster
            .problems()
            .contains(&"tasks of web need a further machine, but `nodes.max` is 3".into())
    );
}

/// A cluster that has just begun to drain a needless node.
fn retiring() -> (Cluster, NodeId) {
    let mut cluster = machines(1);
    cluster.run("web", sized(500, 3));
    wait(&mut cluster, 50);
    cluster.change_leader(3_600_000);
    wait(&mut cluster, 60);
    assert_eq!(cluster.state.retiring, None, "a new leader waits anew");
    wait(&mut cluster, 10);
    let node = cluster.state.retiring.expect("two machines are enough");
    (cluster, node)
}

#[test]
fn a_needless_machine_ends_only_after_its_tasks_have_moved() {
    let (mut cluster, node) = retiring();
    cluster.change_leader(0);
    wait(&mut cluster, 100);
    assert_eq!(cluster.state.machines().count(), 3);
    cluster.settle();
    assert!(cluster.state.machines().all(|machine| machine.node != Some(node)));
    assert_eq!((cluster.state.desired_nodes, cluster.tasks("web").len()), (2, 3));
}

#[test]
fn a_draining_machine_is_taken_back_for_new_tasks_or_by_a_person() {
    let (mut cluster, node) = retiring();
    cluster.run("web", sized(500, 6));
    assert_eq!(
        (cluster.state.nodes[&node].state, cluster.spread("web"), cluster.state.desired_nodes),
        (NodeState::Ready, vec![2; 3], 3)
    );
    let (mut cluster, node) = retiring();
    cluster.apply(Command::NodeDrain { node, drain: true });
    cluster.settle();
    assert_eq!(
        (cluster.state.nodes[&node].state, cluster.state.machines().count()),
        (NodeState::Draining, 3)
    );
}

#[test]
fn a_running_job_keeps_its_machine() {
    let mut cluster = machines(1);
    let mut job = spec("a", 3);
    job.restart.policy = RestartPolicy::Never;
    cluster.run("job", job);
    wait(&mut cluster, 200);
    assert_eq!((cluster.state.retiring, cluster.state.machines().count()), (None, 3));
}

#[test]
fn a_machine_with_a_volume_or_its_copies_stays_even_above_max() {
    let mut cluster = machines(1);
    cluster.label(2, "db", "yes");
    cluster.run(
        "db",
        ServiceSpec { labels: [("db".into(), "yes".into())].into(), ..with("a", &["data"]) },
    );
    cluster.apply(Command::Volume(VolumeChange::Copy {
        name: "data".into(),
        node: Some(NodeId(3)),
        is_automatic: false,
    }));
    let (repository, _) =
        cluster.state.repositories().find(|(_, copies)| copies.is_due).expect("a copy is due");
    cluster.apply(Command::Volume(VolumeChange::Copied {
        repository,
        backup: copy(cluster.state.stamp_ms),
    }));
    for max in [5, 1] {
        allow(&mut cluster, 1, max);
        wait(&mut cluster, 200);
        assert_eq!((cluster.state.retiring, cluster.state.machines().count()), (None, 3));
    }
    cluster.apply(Command::Load(LoadChange::Retire(NodeId(3))));
    assert_eq!(refusal(cluster.apply(Command::Load(LoadChange::End(2)))).0, "stale");
}

fn stop_web(cluster: &mut Cluster) {
    let change = ProjectChange::ServicesStop(vec!["web".into()]);
    assert_eq!(
        cluster.apply(Command::Project { project: ProjectName::FIRST, change }),
        CommandOutcome::Done
    );
}

#[test]
fn a_service_that_is_being_stopped_is_not_degraded() {
    let mut cluster = Cluster::new(1);
    cluster.run("web", spec("a", 1));
    stop_web(&mut cluster);
    for state in [TaskState::Stopping, TaskState::Held] {
        cluster.report(cluster.newest("web").number, state, 0, "");
    }
    assert!(cluster.state.events.iter().all(|event| event.name != "service.degraded"));
}

#[test]
fn a_stopped_service_keeps_its_tasks_and_their_machines_and_brings_no_more() {
    let mut loaded = Loaded::new(web("a", 4));
    assert_eq!(loaded.under(&[900; 3]), [1, 1, 4]);
    stop_web(&mut loaded.0);
    assert_eq!(loaded.under(&[0; 10]), [4; 10]);

    let mut cluster = machines(1);
    cluster.run("web", ServiceSpec { memory: Some(500 << 20), ..container("a", 3) });
    stop_web(&mut cluster);
    wait(&mut cluster, 200);
    assert_eq!(cluster.state.retiring, None);
    cluster.apply(Command::ServiceScale { name: "web".into(), replicas: 9 });
    wait(&mut cluster, 30);
    assert_eq!(cluster.state.machines().count(), 3);
}

#[test]
fn a_node_that_is_added_by_hand_ends_no_needed_machine() {
    let mut cluster = machines(1);
    allow(&mut cluster, 1, 3);
    cluster.add(4);
    cluster.run("web", sized(600, 4));
    wait(&mut cluster, 200);
    assert_eq!((cluster.state.retiring, cluster.state.machines().count()), (None, 3));
}
