//! What the leader does with measured memory. Sizes are MiB; a machine has 460, and a reserve of 40.

use crate::support::cluster::{Cluster, container, spec};
use disco_core::logic::{
    plan::{self, MemoryObservations},
    state::SecretChanges,
};
use disco_model::{
    base::ids::NodeId,
    cluster::{
        memory::{KillCause, MachineMemory, MemoryKill, MemoryReport},
        node_memory::NodeMemory,
    },
    command::Command,
    projects::{project::ProjectName, script::Declaration},
    services::{
        service::{Replicas, ServiceSpec},
        service_record::Rollout,
        task::TaskState,
    },
};

/// The system takes 60, and a program is named after its size.
fn reading(cluster: &Cluster, node: NodeId) -> NodeMemory {
    let mut tasks = Vec::new();
    for task in cluster.state.tasks.values() {
        if task.node == node && task.last_report.state == TaskState::Running {
            let size: u64 = cluster.state.spec_of(task).unwrap().command[0].parse().unwrap();
            tasks.push((task.number, size << 20));
        }
    }
    let available = (400u64 << 20).saturating_sub(tasks.iter().map(|(_, bytes)| bytes).sum());
    NodeMemory {
        machine: MachineMemory { total: 460 << 20, available, ..MachineMemory::default() },
        runner: MemoryReport { tasks, ..MemoryReport::default() },
    }
}

fn measure(cluster: &mut Cluster) {
    cluster.advance(40_000);
    for node in cluster.state.nodes.ids_of_servers_and_devices().copied().collect::<Vec<_>>() {
        let memory = reading(cluster, node);
        cluster.observed.memory.set(node, memory);
    }
    assert_eq!(cluster.plan(), [], "a measurement alone changes nothing");
}

fn running(nodes: u64, services: &[(&str, &str, u32)]) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    for (name, size, replicas) in services {
        cluster.run(name, spec(size, *replicas));
    }
    measure(&mut cluster);
    cluster
}

/// Returns the warnings of the plan, and the most tasks that have existed at a time. No measurement
/// arrives meanwhile, and the leader plans several times before the nodes act.
fn update(cluster: &mut Cluster, services: &[(&str, ServiceSpec)]) -> (String, usize) {
    let services = services.iter().map(|(name, spec)| (name.to_string(), spec.clone())).collect();
    let declared = Declaration { services, ..Declaration::default() };
    let warnings = plan::interruptions(
        &cluster.state,
        &cluster.observed.memory,
        &ProjectName::FIRST,
        &declared,
        &SecretChanges::default(),
    );
    for (name, spec) in declared.services {
        cluster.set(&name, spec);
    }
    let mut most = 0;
    for _ in 0..12 {
        for _ in 0..3 {
            cluster.plan();
        }
        most =
            most.max(cluster.state.tasks.values().filter(|t| !t.last_report.state.ended()).count());
        cluster.run_orders();
    }
    assert!(cluster.state.services.values().all(|service| service.rollout == Rollout::Done));
    (warnings.join("\n"), most)
}

fn events(cluster: &Cluster, name: &str) -> Vec<String> {
    let events = cluster.state.events.iter().filter(|event| event.name == name);
    events.map(|event| format!("{} {}", event.subject, event.text)).collect()
}

#[test]
fn an_update_that_fits_once_stops_first_and_the_plan_says_so() {
    for replicas in [Replicas::Count(1), Replicas::EveryNode] {
        let mut cluster = running(1, &[("db", "200", 1), ("web", "140", 1)]);
        let next = ServiceSpec { replicas, ..spec("141", 1) };
        let (warning, most) = update(&mut cluster, &[("web", next)]);
        assert_eq!(
            warning,
            "service `web` is interrupted, because its task stops before the new one starts: there \
             is no memory for both (see `disco top`)"
        );
        assert_eq!((most, events(&cluster, "service.stops_first").len()), (2, 1));

        cluster.run("db", spec("200", 0));
        measure(&mut cluster);
        assert_eq!(update(&mut cluster, &[("web", spec("142", 1))]), (String::new(), 2));
    }
}

#[test]
fn a_written_start_first_is_kept_with_a_warning() {
    let mut cluster = running(1, &[("web", "300", 1)]);
    let mut next = spec("301", 1);
    next.update.written_start_first = Some(true);
    let (warning, most) = update(&mut cluster, &[("web", next)]);
    assert!(warning.contains("(`start-first`), but there is no memory for both"), "{warning}");
    assert_eq!(most, 2);
}

#[test]
fn an_update_that_is_meant_to_stop_first_gets_no_warning() {
    let mut cluster = running(1, &[("web", "100", 1)]);
    let mut next = spec("101", 1);
    next.update.start_first = false;
    assert_eq!(update(&mut cluster, &[("web", next)]).0, "");
}

#[test]
fn two_updates_do_not_count_on_the_same_memory() {
    let mut cluster = running(1, &[("a", "100", 1), ("b", "100", 1)]);
    let (warning, most) = update(&mut cluster, &[("a", spec("101", 1)), ("b", spec("101", 1))]);
    assert!(warning.starts_with("service `b` is interrupted"), "{warning}");
    assert_eq!(most, 3);
}

#[test]
fn replicas_take_turns_in_the_memory_that_is_left() {
    for (size, parallel, tasks) in [("80", 1, 4), ("80", 3, 4), ("110", 1, 3)] {
        let mut cluster = running(1, &[("web", size, 3)]);
        let mut next = spec("81", 3);
        next.update.parallel = parallel;
        let (warning, most) = update(&mut cluster, &[("web", next)]);
        assert_eq!(most, tasks, "{size}, {parallel}");
        assert_eq!(warning.is_empty(), tasks == 4, "{warning}");
        assert_eq!(events(&cluster, "service.stops_first").is_empty(), tasks == 4);
    }
}

#[test]
fn an_update_starts_first_on_another_node_that_has_room() {
    let mut cluster = running(2, &[("a", "5", 1), ("web", "250", 1), ("b", "5", 1)]);
    assert_eq!(update(&mut cluster, &[("web", spec("251", 1))]), (String::new(), 4));
    assert_eq!(cluster.tasks("web"), ["1:251"]);
}

#[test]
fn the_old_task_runs_until_its_node_has_the_new_image() {
    let mut cluster = Cluster::new(1);
    cluster.run("web", container("300", 1));
    measure(&mut cluster);
    let mut next = container("301", 1);
    next.container.as_mut().unwrap().image.name = "other".into();
    cluster.run("web", next);
    assert_eq!(cluster.tasks("web"), ["1:300"]);
    assert_eq!(cluster.state.next_images_of(NodeId(1)).len(), 1);
    cluster.change_leader(0);
    let old = cluster.newest("web").number;
    cluster.report_change(old, |seen| seen.prefetched_version = Some(2));
    assert_eq!(cluster.plan(), [Command::TaskStop(old)]);
}

#[test]
fn a_new_leader_waits_for_the_figures_but_not_for_long() {
    let mut cluster = running(1, &[("web", "300", 1)]);
    let needs = cluster.observed.memory.needs().clone();
    cluster.change_leader(0);
    cluster.observed.memory = MemoryObservations::inheriting(needs);
    cluster.set("web", spec("301", 1));
    assert_eq!(cluster.plan(), []);
    cluster.advance(3_000);
    assert!(matches!(cluster.plan()[..], [Command::TaskPlace { .. }]));
}

#[test]
fn the_task_of_a_lost_node_goes_where_it_fits_and_none_is_refused() {
    let services = [("a", "5", 1), ("b", "250", 1), ("c", "250", 1), ("d", "5", 1)];
    let mut cluster = running(3, &services);
    cluster.run("new", spec("5", 1));
    assert_eq!(cluster.tasks("new"), ["1:5"], "the node with the most tasks has the most room");
    cluster.lose(NodeId(3));
    assert_eq!(cluster.tasks("c"), ["1:250"]);
    cluster.lose(NodeId(2));
    assert_eq!(cluster.tasks("b"), ["1:250"]);
    assert!(cluster.unplaced().is_empty());
}

fn kill(cluster: &Cluster, at_ms: u64, cause: KillCause) -> MemoryKill {
    let task = cluster.newest("web").number;
    MemoryKill { at_ms, task, service: "web".into(), cause, workers: 1, used: 320 << 20 }
}

#[test]
fn each_kill_is_one_event_even_if_the_clock_goes_back() {
    let mut cluster = running(1, &[("web", "30", 1)]);
    for (times, count) in [(&[5, 6][..], 2), (&[5, 6], 2), (&[6, 7], 3), (&[], 3), (&[1], 4)] {
        let kills: Vec<_> = times.iter().map(|at| kill(&cluster, *at, KillCause::Limit)).collect();
        if let Some(command) = cluster.state.memory_kills_change(NodeId(1), &kills) {
            cluster.apply(command.clone());
            cluster.apply(command);
        }
        assert_eq!(cluster.state.memory_kills_change(NodeId(1), &kills), None);
        assert_eq!(events(&cluster, "task.out_of_memory").len(), count);
    }
    assert_eq!(
        events(&cluster, "task.out_of_memory")[0],
        "web.1 on n1: one of its processes was killed, because it had reached its memory limit"
    );
}

#[test]
fn a_full_machine_gets_a_note_and_a_stall_or_a_kill_a_problem() {
    let mut cluster = running(1, &[("web", "150", 1), ("db", "200", 1)]);
    let largest = "its largest tasks are db.2 (200 MiB), web.1 (150 MiB)";
    assert_eq!(cluster.notes(), [format!("node n1 has little memory left (50 MiB); {largest}")]);
    assert_eq!(cluster.problems(), [""; 0]);
    for (cause, words) in [
        (None, format!("node n1 stalls for lack of memory (50 MiB left); {largest}: limit")),
        (
            Some(KillCause::Guard),
            "has killed processes of web.1; its largest tasks are web.1 (320 MiB), db.2".into(),
        ),
        (Some(KillCause::Share), "raise `memory` in its disco.toml".into()),
        (Some(KillCause::Limit), "task web.1 on n1 has reached its memory limit".into()),
    ] {
        let mut memory = reading(&cluster, NodeId(1));
        memory.runner.is_stalling = cause.is_none();
        memory.runner.kills.extend(cause.map(|cause| kill(&cluster, 1, cause)));
        cluster.observed.memory.set(NodeId(1), memory);
        let problems = cluster.problems();
        assert!(matches!(&problems[..], [one] if one.contains(&words)), "{problems:?}");
    }
    cluster.run("web", spec("20", 1));
    assert_eq!(cluster.problems(), [""; 0], "the task with that limit is gone");
}
