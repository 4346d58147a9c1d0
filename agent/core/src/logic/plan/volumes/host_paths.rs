//! Asks the nodes what they have at the host paths that services bind-mount, and records the
//! answers. The scheduler uses them to keep a task on a node that has its files.

use super::folder_sizes::{AWAITED_MS, FolderSizes};
use crate::logic::{
    levels,
    plan::{Decision, PlanInput, PlannedCall},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    services::service::{Replicas, ServiceSpec},
    volumes::{
        host_paths::{PathContent, PathKind},
        volume::VolumeChange,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// An answer counts for this long.
const VALID_MS: u64 = 5_000;
/// How often the nodes are asked while a service may be waiting for files at a host path.
const ASK_SOON_MS: u64 = 2_000;
/// How often they are asked otherwise, so that replicas can spread to a node that gets the files.
const ASK_MS: u64 = 60_000;

#[derive(Clone, Debug, Default)]
pub struct HostPaths {
    /// The newest answer of each node.
    answers: BTreeMap<NodeId, Answer>,
    /// Since when a client waits for new answers.
    requested_at: Option<u64>,
    /// If true, placement relies on the recorded state. A forecast sets this, because it cannot
    /// wait for answers.
    pub trusts_state: bool,
    pub sizes: FolderSizes,
}

#[derive(Clone, Debug)]
struct Answer {
    at: u64,
    /// Sorted.
    asked: Vec<String>,
    /// `None`: the node has not answered.
    found: Option<BTreeMap<String, PathContent>>,
}

impl Answer {
    fn covers<'a>(&self, mut paths: impl Iterator<Item = &'a str>) -> bool {
        paths.all(|path| self.asked.binary_search_by_key(&path, String::as_str).is_ok())
    }

    /// Returns the command that records this answer, if the state differs from it.
    fn command_if_changed(&self, state: &State, node: NodeId) -> Option<Command> {
        let paths = self.found.as_ref()?;
        let is_new = paths.iter().any(|(path, it)| state.content_at(node, path) != Some(*it));
        (is_new && state.allows(levels::TIES))
            .then(|| Command::NodePaths { node, paths: paths.clone() })
    }
}

impl HostPaths {
    /// Records a node's answer about the sorted `requested_paths`, and drops old answers.
    /// `contents` is `None` if the node did not answer.
    pub fn set(
        &mut self,
        node: NodeId,
        requested_paths: Vec<String>,
        contents: Option<BTreeMap<String, PathContent>>,
        now: u64,
    ) {
        self.answers.retain(|_, answer| now < answer.at + ASK_MS);
        self.answers.insert(node, Answer { at: now, asked: requested_paths, found: contents });
    }

    fn valid(&self, node: NodeId, now: u64) -> Option<&Answer> {
        self.answers.get(&node).filter(|answer| now < answer.at + VALID_MS)
    }

    pub(in crate::logic::plan) fn content(
        &self,
        node: NodeId,
        path: &str,
        now: u64,
    ) -> Option<PathContent> {
        self.valid(node, now)?.found.as_ref()?.get(path).copied()
    }

    /// Returns a host path of `spec`, to name in a message, if placement must wait for information
    /// about its paths. Returns `None` if it need not wait.
    ///
    /// Placement waits until every online node has recently reported on all these paths. If several
    /// nodes have their own copy of a folder, it also waits briefly for their sizes.
    pub(in crate::logic::plan) fn path_awaiting_reports<'a>(
        &self,
        state: &'a State,
        spec: &'a ServiceSpec,
        now: u64,
    ) -> Option<&'a str> {
        let first = paths_affecting_placement(state, spec).next()?;
        let has_answered = |node| {
            self.valid(node, now)
                .is_some_and(|answer| answer.covers(paths_affecting_placement(state, spec)))
        };
        let lacks_sizes = |path: &str| {
            let contents = online_nodes(state).filter_map(|node| self.content(node, path, now));
            contents.filter(|it| it.has_files && !it.is_shared).count() > 1
                && state.allows(levels::TIES)
                && self.sizes.are_awaited(state, path, now)
        };
        let waits = !online_nodes(state).all(has_answered)
            || paths_affecting_placement(state, spec).any(lacks_sizes);
        (!self.trusts_state && waits).then_some(first)
    }

    /// Returns whether the state has fresh reports from all online nodes about their host paths and
    /// folder sizes. A client calls this repeatedly until it returns true.
    ///
    /// The first call sets `requested_at`. That makes the leader's reconciliation loop ask the
    /// nodes.
    pub fn try_refresh(&mut self, state: &State, now: u64) -> bool {
        // Until the whole cluster runs a release that records such reports, there is nothing to
        // wait for.
        if !state.allows(levels::TIES) {
            return true;
        }
        // The same is true if there are no paths to ask about.
        if all_paths(state, VolumePaths::Include).is_empty() {
            return true;
        }

        // The first call begins a request, and later calls continue it.
        let requested_at = self.pending_request_time(now).unwrap_or(now);
        // Measuring a folder can be slow, so the wait for sizes is limited.
        let are_sizes_overdue = now >= requested_at + AWAITED_MS;
        let is_done = (are_sizes_overdue || self.are_sizes_recorded(state, requested_at, now))
            && online_nodes(state).all(|node| self.is_answer_recorded(state, node, requested_at));
        self.requested_at = if is_done { None } else { Some(requested_at) };
        is_done
    }

    /// Returns whether all folders have been measured since `requested_at`, and no result is still
    /// waiting to be written to the Raft log.
    fn are_sizes_recorded(&self, state: &State, requested_at: u64, now: u64) -> bool {
        let is_measurement_due =
            self.sizes.due_measurement(state, Some(requested_at), now).is_some();
        !is_measurement_due && self.sizes.commands_for_new_results(state, now).is_empty()
    }

    /// Returns whether `node` has reported on its host paths since `requested_at`, and its answer
    /// is not still waiting to be written to the Raft log.
    fn is_answer_recorded(&self, state: &State, node: NodeId, requested_at: u64) -> bool {
        let Some(answer) = self.answers.get(&node) else { return false };
        answer.at >= requested_at && answer.command_if_changed(state, node).is_none()
    }

    /// Returns when a client began to wait for fresh reports, unless none waits or the request has
    /// expired.
    fn pending_request_time(&self, now: u64) -> Option<u64> {
        self.requested_at.filter(|at| now < at + 2 * VALID_MS)
    }

    /// Returns whether the files of the bind mount `path` are back after a cluster was restored.
    /// One node with files is enough, unless a service that mounts the path runs on every node.
    /// Then all expected nodes must have joined, and each eligible node must have the files.
    fn has_arrived(&self, state: &State, path: &str, now: u64) -> bool {
        let has_files = |node| self.content(node, path, now).is_some_and(|it| it.has_files);
        let mut every_node_services = state.services.values().filter(|service| {
            let spec = service.spec();
            spec.replicas == Replicas::EveryNode
                && spec.host_paths().any(|(mounted, _)| mounted == path)
        });
        state.server_ids().any(has_files)
            && every_node_services.all(|service| {
                let mut nodes = state
                    .servers()
                    .filter(|node| state.may_run(node, &service.name, service.spec()));
                state.awaited_nodes() == 0 && nodes.all(|node| has_files(node.id))
            })
    }
}

/// Returns the nodes that are asked. A device is not: its answer could attract or hold up a service,
/// and the question would tell it what other services mount.
fn online_nodes(state: &State) -> impl Iterator<Item = NodeId> {
    state.server_ids().filter(|node| state.is_present(*node))
}

/// Returns the host paths that affect where this spec can run. Names of CDI devices are treated
/// like paths.
pub(super) fn paths_affecting_placement<'a>(
    state: &'a State,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = &'a str> {
    let mounts =
        spec.constraining_paths(PathKind::Data).chain(spec.constraining_paths(PathKind::Socket));
    mounts
        .map(|(path, _)| path)
        .filter(move |path| state.allows(levels::HOST_PATHS) && !state.is_volume_of(spec, path))
        .chain(spec.cdi_devices().filter(|_| spec.replicas != Replicas::EveryNode))
}

/// Whether to ask the nodes about the bind mounts that are registered as volumes. These matter only
/// before a move, so they are included only when a client requests fresh reports.
#[derive(PartialEq)]
enum VolumePaths {
    Include,
    Omit,
}

/// Returns all paths to ask the nodes about.
fn all_paths(state: &State, volume_paths: VolumePaths) -> BTreeSet<&str> {
    let specs = state.services.values().flat_map(|service| service.specs.values());
    let mut paths: BTreeSet<&str> = specs
        .flat_map(|spec| paths_affecting_placement(state, spec))
        .chain(state.awaited_paths())
        .collect();
    let hosts = state.servers().flat_map(|node| &node.host);
    paths.extend(hosts.flat_map(|host| &host.written).map(String::as_str));
    if volume_paths == VolumePaths::Include {
        paths.extend(state.volumes().map(|(name, _)| name).filter(|name| name.starts_with('/')));
    }
    paths
}

/// Asks the nodes what they have at the paths that services mount, and proposes to record their
/// answers. `unplaced` names the services that have a task without a node.
pub(in crate::logic::plan) fn decide<'a>(
    input: &PlanInput,
    unplaced: impl Iterator<Item = &'a String>,
    decisions: &mut Vec<Decision>,
) {
    let state = input.state;
    let now = input.now.mono;
    let host_paths = &input.observed.host_paths;
    accept_restored_paths(input, decisions);
    let is_urgent = is_any_service_waiting(state, unplaced);
    let has_unrecorded_answers = record_answers(input, decisions);

    // A single node offers no choice, so ask it only if something is waiting for the answer.
    let requested_at = host_paths.pending_request_time(now);
    let size_measurement = host_paths.sizes.due_measurement(state, requested_at, now);
    if !is_urgent && requested_at.is_none() && size_measurement.is_none() && state.has_one_server()
    {
        return;
    }

    // All nodes are asked together, because a placement needs all answers.
    let volume_paths =
        if requested_at.is_some() { VolumePaths::Include } else { VolumePaths::Omit };
    let paths = all_paths(state, volume_paths);
    let is_being_asked = |node| {
        input.observed.is_in_progress(PlannedCall::InspectPaths { node, paths: Vec::new() }.key())
    };
    if paths.is_empty() || online_nodes(state).any(is_being_asked) {
        return;
    }
    let complete_answer =
        |node| host_paths.answers.get(&node).filter(|answer| answer.covers(paths.iter().copied()));

    // Measure a folder only when all nodes' answers are recorded. Otherwise the first node to
    // answer would seem to be the only one that has the folder.
    if !has_unrecorded_answers
        && online_nodes(state).all(|node| complete_answer(node).is_some())
        && let Some(call) = size_measurement
        && !input.observed.is_in_progress(call.key())
    {
        decisions.push(Decision::Call(call));
    }

    // Ask again if an answer is old, or predates a client's request for fresh ones.
    let interval_ms = if is_urgent { ASK_SOON_MS } else { ASK_MS };
    let is_fresh =
        |answer: &Answer| answer.at >= requested_at.unwrap_or(0) && now < answer.at + interval_ms;
    if online_nodes(state).all(|node| complete_answer(node).is_some_and(is_fresh)) {
        return;
    }
    let paths: Vec<String> = paths.into_iter().map(str::to_owned).collect();
    let calls =
        online_nodes(state).map(|node| PlannedCall::InspectPaths { node, paths: paths.clone() });
    decisions.extend(calls.map(Decision::Call));
}

/// After a cluster is restored, services wait until the user has put the files of their bind mounts
/// back. Proposes to end that wait for each path whose files have arrived.
fn accept_restored_paths(input: &PlanInput, decisions: &mut Vec<Decision>) {
    for path in input.state.awaited_paths() {
        if input.observed.host_paths.has_arrived(input.state, path, input.now.mono) {
            let accept = VolumeChange::Accept(path.to_owned());
            decisions.push(Decision::Propose(Command::Volume(accept)));
        }
    }
}

/// Returns whether a service may be waiting for files at a host path: after the cluster was
/// restored, or because it mounts one and is among the `unplaced` services, whose tasks find no
/// node.
fn is_any_service_waiting<'a>(state: &State, unplaced: impl Iterator<Item = &'a String>) -> bool {
    if state.awaited_paths().next().is_some() {
        return true;
    }
    let services = unplaced.filter_map(|name| state.services.get(name));
    let mut specs = services.flat_map(|service| service.specs.values());
    specs.any(|spec| paths_affecting_placement(state, spec).next().is_some())
}

/// Proposes to record the answers and folder sizes that the replicated state does not have yet.
/// Returns whether there were any.
fn record_answers(input: &PlanInput, decisions: &mut Vec<Decision>) -> bool {
    let state = input.state;
    let host_paths = &input.observed.host_paths;
    let count_before = decisions.len();
    let path_updates = online_nodes(state)
        .filter_map(|node| host_paths.answers.get(&node)?.command_if_changed(state, node));
    let size_updates = host_paths.sizes.commands_for_new_results(state, input.now.mono);
    decisions.extend(path_updates.chain(size_updates).map(Decision::Propose));
    decisions.len() > count_before
}
