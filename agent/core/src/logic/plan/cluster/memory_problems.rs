//! Reports a lack of memory in `disco status`. A node that is stalling (thrashing) or has recently
//! killed a task is a problem. A node that is merely nearly full gets a note, which is less
//! serious.

use crate::logic::plan::PlanInput;
use disco_model::{
    cluster::{
        memory::{KillCause, MemoryKill},
        node::NodeRecord,
        node_memory::NodeMemory,
    },
    problem::Problem,
    services::task::TaskRecord,
};
use std::{cmp::Reverse, collections::BTreeMap};

const LARGEST_NAMED: usize = 3;

/// Adds a problem for each node that has run out of memory, and for each current task that was
/// recently killed for exceeding its own memory limit.
pub(in crate::logic::plan) fn problems(input: &PlanInput, problems: &mut Vec<Problem>) {
    for (node, memory) in measured_nodes(input) {
        problems.extend(node_memory_problem(input, node, memory));
        let kills = newest_kills(memory, |cause| cause == KillCause::Limit);
        for task in kills.filter_map(|kill| current_task_of_kill(input, node, kill)) {
            problems.push(Problem::TaskOutOfMemory {
                service: task.service.clone(),
                task: format!("{}.{}", task.service, task.number.0),
                node: node.name.clone(),
                limit: input.state.spec_of(task).and_then(|spec| spec.memory),
            });
        }
    }
}

/// Returns the status notes about memory, for what is not serious enough to be a problem: a node
/// with little memory left, or a kill of a task that no longer runs.
pub fn notes(input: &PlanInput) -> Vec<String> {
    let mut notes = Vec::new();
    for (node, memory) in measured_nodes(input) {
        let name = &node.name;
        if memory.is_full() && node_memory_problem(input, node, memory).is_none() {
            let available = rounded(memory.machine.available);
            let mut note = format!("node {name} has little memory left ({available})");
            // List the tasks by their current size, without regard to earlier kills.
            let largest = largest_tasks(input, node, &[]);
            if !largest.is_empty() {
                note += &format!("; its largest tasks are {}", largest.join(", "));
            }
            notes.push(note);
        }

        // A finished build or a replaced task needs no fix, so its kill is only a note.
        for kill in newest_kills(memory, |cause| cause == KillCause::Limit) {
            if current_task_of_kill(input, node, kill).is_none() {
                notes.push(format!(
                    "the former task {} on {name} had reached its memory limit",
                    id(kill)
                ));
            }
        }
    }
    notes
}

/// Returns the memory measurements of the live nodes. A lost node is included if it was stalling,
/// because that may be why it is silent.
fn measured_nodes<'a>(
    input: &'a PlanInput,
) -> impl Iterator<Item = (&'a NodeRecord, &'a NodeMemory)> {
    input.state.nodes.servers_and_devices().filter_map(|node| {
        let memory = input.observed.memory.of(node.id)?;
        (input.is_alive(node) || memory.runner.is_stalling).then_some((node, memory))
    })
}

/// Returns a problem if the whole `node` has run out of memory: it is stalling, or has recently
/// killed tasks that were within their own limits. `memory.machine` has the figures of the whole
/// machine, and `memory.runner` those from the process that runs the node's tasks.
fn node_memory_problem(
    input: &PlanInput,
    node: &NodeRecord,
    memory: &NodeMemory,
) -> Option<Problem> {
    let kills: Vec<_> = newest_kills(memory, |cause| cause != KillCause::Limit).collect();
    let is_stalling = memory.runner.is_stalling;
    if !is_stalling && kills.is_empty() {
        return None;
    }

    // Disco can be limited to a part of the machine's memory, called its share. Tasks can be killed
    // for exceeding that share although the machine has memory left.
    let only_share_is_full =
        !is_stalling && kills.iter().all(|kill| kill.cause == KillCause::Share);
    // If tasks use less than a quarter of a full machine, blame programs outside of Disco.
    let task_bytes =
        memory.runner.tasks.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
    let is_filled_by_others = memory.is_full() && task_bytes < memory.machine.total / 4;
    Some(Problem::NodeOutOfMemory {
        node: node.name.clone(),
        available: memory.machine.available,
        is_stalling,
        is_share: only_share_is_full,
        by_others: kills.is_empty() && is_filled_by_others,
        // Identify the killed tasks for the user.
        killed: kills.iter().copied().map(id).collect(),
        largest: largest_tasks(input, node, &kills),
    })
}

/// Returns each service's newest out-of-memory kill among the causes that `counts` accepts.
fn newest_kills(
    memory: &NodeMemory,
    counts: fn(KillCause) -> bool,
) -> impl Iterator<Item = &MemoryKill> {
    let kills = memory.runner.kills.iter().filter(|kill| counts(kill.cause));
    kills.map(|kill| (&kill.service, kill)).collect::<BTreeMap<_, _>>().into_values()
}

fn current_task_of_kill<'a>(
    input: &PlanInput<'a>,
    node: &NodeRecord,
    kill: &MemoryKill,
) -> Option<&'a TaskRecord> {
    input.state.tasks.get(&kill.task).filter(|task| task.should_run && task.node == node.id)
}

fn id(kill: &MemoryKill) -> String {
    format!("{}.{}", kill.service, kill.task.0)
}

/// Lists the tasks that use the most memory on `node`, as texts like `web.3 (120 MiB)`.
///
/// A task in `kills` counts with at least its size when it was killed. It is small again after its
/// restart, so the list would otherwise blame the wrong tasks.
fn largest_tasks(input: &PlanInput, node: &NodeRecord, kills: &[&MemoryKill]) -> Vec<String> {
    let size = |task: &TaskRecord| {
        let at_kill = kills.iter().find(|kill| kill.task == task.number).map(|kill| kill.used);
        input.observed.memory.used(task).max(at_kill)
    };

    let tasks = input.state.tasks.on(node.id);
    let mut tasks: Vec<_> = tasks.filter_map(|task| Some((task, size(task)?))).collect();
    tasks.sort_by_key(|(_, bytes)| Reverse(*bytes));
    tasks
        .into_iter()
        .take(LARGEST_NAMED)
        .map(|(task, bytes)| format!("{}.{} ({})", task.service, task.number.0, rounded(bytes)))
        .collect()
}

fn rounded(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}
