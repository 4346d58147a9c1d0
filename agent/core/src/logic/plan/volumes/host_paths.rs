//! Keeps a task that mounts a path of its node away from nodes on which that path is missing or
//! empty.
//!
//! As Docker does, a node makes a missing folder. On the wrong node, the service would then take
//! its files for deleted. So the leader asks the nodes before it places such a task.

use crate::logic::{
    kinds,
    plan::{Decision, PlanInput, PlannedCall},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    services::service::{Replicas, ServiceSpec, single_of},
    volumes::volume::VolumeChange,
};
use std::collections::{BTreeMap, BTreeSet};

/// An answer counts for this long.
const VALID_MS: u64 = 5_000;
/// How often the nodes are asked while a task waits, and otherwise. The latter lets replicas
/// spread.
const ASK_SOON_MS: u64 = 2_000;
const ASK_MS: u64 = 60_000;

/// The newest answer of each node.
#[derive(Clone, Debug, Default)]
pub struct HostPaths(BTreeMap<NodeId, Answer>);

#[derive(Clone, Debug)]
struct Answer {
    at: u64,
    asked: Vec<String>,
    /// `None`: the node has not answered.
    filled: Option<Vec<String>>,
}

impl HostPaths {
    pub fn set(&mut self, node: NodeId, asked: Vec<String>, filled: Option<Vec<String>>, now: u64) {
        self.0.retain(|_, answer| now < answer.at + ASK_MS);
        self.0.insert(node, Answer { at: now, asked, filled });
    }

    fn about(&self, node: NodeId, paths: &[&str], now: u64) -> Option<&Answer> {
        let answer = self.0.get(&node).filter(|answer| now < answer.at + VALID_MS)?;
        paths.iter().all(|path| answer.asked.iter().any(|asked| asked == path)).then_some(answer)
    }

    /// Whether the services of a restored cluster find files at this path. One that runs on every
    /// node needs them on each.
    fn has_arrived(&self, state: &State, path: &str, now: u64) -> bool {
        let has_files = |node: NodeId| {
            let filled = self.about(node, &[path], now).and_then(|answer| answer.filled.as_ref());
            filled.is_some_and(|paths| paths.iter().any(|one| one == path))
        };
        let mut everywhere = state.services.values().map(|service| service.spec()).filter(|spec| {
            spec.replicas == Replicas::EveryNode && spec.host_paths().any(|(own, _)| own == path)
        });
        state.nodes.keys().any(|node| has_files(*node))
            && everywhere.all(|spec| {
                let mut nodes = state.nodes.values().filter(|node| state.is_eligible(node, spec));
                state.awaited_nodes() == 0 && nodes.all(|node| has_files(node.id))
            })
    }

    /// Those of `candidates` on which the task may start: the ones that have its files, or else
    /// those on which the service has run. If no node has any, and none that might is away, all
    /// may.
    ///
    /// # Errors
    /// Why there is none, as one sentence.
    pub(in crate::logic::plan) fn allowed(
        &self,
        state: &State,
        (service, spec): (&str, &ServiceSpec),
        candidates: Vec<NodeId>,
        now: u64,
    ) -> Result<Vec<NodeId>, String> {
        let paths: Vec<&str> = sought(state, spec).collect();
        let Some(first) = paths.first() else { return Ok(candidates) };
        let homes = homes(state, service);
        if candidates.iter().all(|node| homes.contains(node)) && candidates.len() == 1 {
            return Ok(candidates);
        }
        let mut filled: BTreeMap<NodeId, &[String]> = BTreeMap::new();
        for node in state.nodes.keys().filter(|node| state.is_present(**node)) {
            let answer = self
                .about(*node, &paths, now)
                .ok_or_else(|| format!("the leader asks the nodes for {first}"))?;
            filled.extend(answer.filled.as_deref().map(|paths| (*node, paths)));
        }
        let has = |node: &NodeId, path: &str| {
            filled.get(node).is_some_and(|paths| paths.iter().any(|one| one == path))
        };
        let is_home_away = !homes.is_empty() && !homes.iter().any(|node| filled.contains_key(node));
        // A new service may begin a folder that it writes to. One that it only reads is somewhere
        // already.
        let is_only_read = |path: &str| spec.host_paths().all(|mount| mount != (path, true));
        let may_be_away = |path: &str| {
            is_home_away
                || homes.is_empty() && filled.len() < state.nodes.len() && is_only_read(path)
        };
        let needed: Vec<&str> = paths
            .iter()
            .copied()
            .filter(|path| may_be_away(path) || filled.keys().any(|node| has(node, path)))
            .collect();
        let (with_files, others): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|node| needed.iter().all(|path| has(node, path)));
        let allowed = if with_files.is_empty() {
            others.iter().copied().filter(|node| homes.contains(node)).collect()
        } else {
            with_files
        };
        if !allowed.is_empty() {
            return Ok(allowed);
        }
        let path =
            needed.iter().find(|path| !others.iter().all(|node| has(node, path))).unwrap_or(first);
        Err(format!(
            "it mounts {path}, which is missing or empty on each suitable node: put its files on \
             one"
        ))
    }
}

/// The paths that decide about the node. One that is recorded as a volume has its node already.
fn sought<'a>(state: &'a State, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a str> {
    let has_choice = state.allows(kinds::HOST_PATHS) && spec.replicas != Replicas::EveryNode;
    let is_recorded =
        |path: &str| state.volume(path).is_some() && spec.data().any(|data| data == path);
    spec.host_paths().map(|(path, _)| path).filter(move |path| has_choice && !is_recorded(path))
}

/// The nodes on which the service runs, or has run last. On the only node of a new service, the
/// choice is made.
fn homes(state: &State, service: &str) -> BTreeSet<NodeId> {
    let service = single_of(service).unwrap_or(service);
    let mounts = |spec: &ServiceSpec| spec.host_paths().next().is_some();
    let tasks = state
        .tasks_of(service)
        .filter(|task| state.spec_of(task).is_some_and(mounts))
        .map(|task| task.node);
    let homes: BTreeSet<NodeId> = tasks
        .chain(state.services.get(service).and_then(|service| service.last_node))
        .filter(|node| state.nodes.contains_key(node))
        .collect();
    if homes.is_empty() && state.nodes.len() == 1 {
        state.nodes.keys().copied().collect()
    } else {
        homes
    }
}

/// `unplaced`: the services that have a task without a node.
pub(in crate::logic::plan) fn decide<'a>(
    input: &PlanInput,
    unplaced: impl Iterator<Item = &'a String>,
    decisions: &mut Vec<Decision>,
) {
    let state = input.state;
    let now = input.now.mono;
    let of = |name: &String| {
        state.services.get(name).into_iter().flat_map(|service| service.specs.values())
    };
    let missing: Vec<&str> = state.awaited_paths().collect();
    for path in &missing {
        if input.observed.host_paths.has_arrived(state, path, now) {
            let accept = VolumeChange::Accept((*path).to_owned());
            decisions.push(Decision::Propose(Command::Volume(accept)));
        }
    }
    let is_awaited = !missing.is_empty()
        || unplaced.flat_map(of).any(|spec| sought(state, spec).next().is_some());
    if !is_awaited && state.nodes.len() == 1 {
        return;
    }
    let paths: BTreeSet<&str> = state
        .services
        .keys()
        .flat_map(of)
        .flat_map(|spec| sought(state, spec))
        .chain(missing)
        .collect();
    let paths: Vec<String> = paths.into_iter().map(str::to_owned).collect();
    let is_recent = |answer: &Answer| {
        answer.asked == paths && now < answer.at + if is_awaited { ASK_SOON_MS } else { ASK_MS }
    };
    let nodes = || state.nodes.keys().copied().filter(|node| state.is_present(*node));
    let calls = || nodes().map(|node| PlannedCall::LookAtPaths { node, paths: paths.clone() });
    // All are asked together, because a placement needs all answers.
    let is_under_way = calls().any(|call| input.observed.is_under_way(call.key()));
    if !paths.is_empty()
        && !is_under_way
        && !nodes().all(|node| input.observed.host_paths.0.get(&node).is_some_and(is_recent))
    {
        decisions.extend(calls().map(Decision::Call));
    }
}
