//! Detects unfinished or outdated copies of a read-only bind-mounted folder.
//!
//! Suppose that a service mounts `/srv/media`, and a user copies that folder from node n1 to n2
//! with rsync. Tasks should avoid n2 until the copy is complete. So the leader regularly has all
//! nodes with the folder measure its size, which is called a *round*. It guesses which copy is the
//! original, and records each copy as *complete* if it matches the original.
//!
//! A folder that exists on only one node is measured once too, because that node may be unreachable
//! by the time a user makes a copy.

use crate::logic::{plan::PlannedCall, state::State};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    volumes::host_paths::{FolderCopy, FolderSize},
};
use std::collections::BTreeMap;

/// How long a client or a new service waits for sizes.
pub(super) const AWAITED_MS: u64 = 3_000;
/// Measured sizes are valid for this long.
const VALID_MS: u64 = 5_000;
/// The pause between two rounds for a copy that is new, newly used, or used though it differs.
const SHORT_PAUSE_MS: u64 = 10_000;
/// A pause also lasts this many times as long as the round before it.
const PAUSE_FACTOR: u64 = 50;
/// Any other pause is this many times as long.
const LONG_PAUSE_FACTOR: u64 = 6;

#[derive(Clone, Debug, Default)]
pub struct FolderSizes {
    /// The newest round of measurements for each path.
    rounds: BTreeMap<String, Round>,
}

#[derive(Clone, Debug)]
struct Round {
    began: u64,
    ended: Option<u64>,
    /// The nodes on which tasks had the folder at the beginning.
    in_use: Vec<NodeId>,
    nodes_asked: usize,
    /// The measured sizes. Nodes that could not measure the folder are omitted.
    sizes: BTreeMap<NodeId, FolderSize>,
    /// How many rounds before it have lacked an answer, in a row.
    failures: u32,
}

impl Round {
    fn have_all_nodes_answered(&self, state: &State, path: &str) -> bool {
        online_nodes_with_folder(state, path).iter().all(|node| self.sizes.contains_key(node))
    }

    fn has_changed(&self, node: NodeId, old: FolderCopy) -> bool {
        old.size.zip(self.sizes.get(&node)).is_some_and(|(old, new)| old != *new)
    }

    /// Returns a sort key that is highest for the copy that is most likely the original. `recorded`
    /// is what was known about the copy on `node` before this round.
    ///
    /// Users edit the folder where its tasks run, though the tasks may have moved since. The size
    /// matters least, because an edit may delete files.
    fn rank_as_original(
        &self,
        node: NodeId,
        recorded: FolderCopy,
    ) -> (bool, bool, bool, bool, Option<u64>) {
        let size = self.sizes.get(&node).copied().or(recorded.size);
        let bytes = size.map(|it| it.bytes);
        // An empty folder has been moved, or its disk is missing.
        let is_empty = bytes == Some(0);
        let is_used_now = self.in_use.contains(&node);
        (!is_empty, recorded.was_used, self.has_changed(node, recorded), is_used_now, bytes)
    }

    /// Compares each node's copy of the folder `path` with the original, using the sizes measured
    /// in this round, so that tasks can avoid incomplete copies.
    ///
    /// Returns the new record for each copy of known size. Returns `None` if it is not certain
    /// which copy is the original, or what its size is.
    fn updated_copies(&self, state: &State, path: &str) -> Option<BTreeMap<NodeId, FolderCopy>> {
        let copies = state.copies_of_folder(path);
        let is_first_round = copies.values().all(Option::is_none);
        let old = |node: NodeId| copies[&node].unwrap_or_default();
        let size = |node: NodeId| self.sizes.get(&node).copied().or(old(node).size);
        let complete_copies =
            state.nodes_with_complete_copy(path, &Vec::from_iter(copies.keys().copied()));

        // Among the copies that were complete so far, guess the original. Users edit the folder
        // where its tasks run, so a copy ranks higher if tasks have used it, or if it has just
        // changed.
        let original = complete_copies
            .iter()
            .copied()
            .max_by_key(|&node| self.rank_as_original(node, old(node)));

        // Decide nothing if the original's node is online but has not answered. The first round
        // needs the answers of all online nodes.
        let is_silent = |node: NodeId| state.is_present(node) && !self.sizes.contains_key(&node);
        if original.is_some_and(is_silent) {
            return None;
        }
        if is_first_round && !self.have_all_nodes_answered(state, path) {
            return None;
        }
        let original_size = match original {
            Some(node) => size(node),
            // The original's node was removed, but the incomplete copies remember its size.
            None => copies.values().flatten().find_map(|copy| copy.needed),
        }?;
        let original_size_before = original.and_then(|node| old(node).size);
        let is_original_unchanged = original_size_before.is_none_or(|it| it == original_size);

        let mut verdicts = BTreeMap::new();
        for node in copies.keys().copied().filter(|node| size(*node).is_some()) {
            let mut copy = old(node);
            let is_used = self.in_use.contains(&node);

            // If neither this copy nor the original has changed, the earlier verdict still holds.
            let is_as_before =
                !is_first_round && is_original_unchanged && !self.has_changed(node, copy);

            // If tasks use a copy that did not match the original before either, assume that the
            // user wants different files on this node.
            let differs_on_purpose =
                is_used && (is_first_round || copy.size != original_size_before);

            // In both cases, a complete copy stays complete whatever its size.
            let stays_complete =
                complete_copies.contains(&node) && (is_as_before || differs_on_purpose);
            copy.size = size(node);
            let is_complete = stays_complete || copy.size == Some(original_size);
            copy.needed = if is_complete { None } else { Some(original_size) };

            // While no task runs anywhere, keep `was_used`, because it helps to find the original.
            if self.sizes.contains_key(&node) && !self.in_use.is_empty() {
                copy.was_used = is_used;
            }
            verdicts.insert(node, copy);
        }
        Some(verdicts)
    }
}

impl FolderSizes {
    /// Records that the nodes are now being asked for the size of the folder `path`. The new round
    /// replaces the folder's previous one.
    pub fn begin(&mut self, state: &State, path: &str, now: u64) {
        // Forget all rounds that never finished, and those of folders that are no longer compared.
        let compared = state.compared_folders();
        self.rounds.retain(|path, round| round.ended.is_some() && compared.contains(path.as_str()));
        // A finished round has failed if it lacks an answer. Count consecutive failures, so that
        // retries can back off.
        let failed = self.rounds.get(path).filter(|round| round.sizes.len() < round.nodes_asked);
        let failures = failed.map_or(0, |round| round.failures + 1);
        let online_nodes = online_nodes_with_folder(state, path);
        let nodes_asked = online_nodes.len();

        // Knowing where tasks mount the folder later helps to guess which copy is the original.
        let mut in_use = online_nodes;
        in_use.retain(|node| !state.readers_on(*node, path).is_empty());
        let round = Round {
            began: now,
            ended: None,
            in_use,
            nodes_asked,
            sizes: BTreeMap::new(),
            failures,
        };
        self.rounds.insert(path.into(), round);
    }

    pub fn end(&mut self, path: &str, sizes: BTreeMap<NodeId, FolderSize>, now: u64) {
        if let Some(round) = self.rounds.get_mut(path) {
            round.ended = Some(now);
            round.sizes = sizes;
        }
    }

    /// Returns the commands that record new results of recently finished rounds. They must be in
    /// the replicated state, because after the original's node is lost, only that record can tell
    /// whether a copy is up to date.
    pub(super) fn commands_for_new_results(&self, state: &State, now: u64) -> Vec<Command> {
        let mut commands = Vec::new();
        for (path, round) in &self.rounds {
            let has_ended_recently = round.ended.is_some_and(|at| now < at + VALID_MS);
            if has_ended_recently
                && let Some(copies) = round.updated_copies(state, path)
                && is_worth_recording(state, path, &copies)
            {
                commands.push(Command::FolderSizes { path: path.clone(), sizes: copies });
            }
        }
        commands
    }

    /// Returns the next call to measure a folder, if one is due. `requested_at` is when a client
    /// began to wait for new sizes.
    pub(super) fn due_measurement(
        &self,
        state: &State,
        requested_at: Option<u64>,
        now: u64,
    ) -> Option<PlannedCall> {
        let mut folders = state.compared_folders().into_iter();
        let path = folders.find(|path| self.is_round_due(state, path, requested_at, now))?;
        Some(PlannedCall::MeasureFolder {
            path: path.into(),
            nodes: online_nodes_with_folder(state, path),
        })
    }

    /// Returns whether it is time to measure the folder `path` again. That is so as soon as the
    /// copy on any online node is due. `requested_at` is when a client began to wait for new sizes.
    fn is_round_due(&self, state: &State, path: &str, requested_at: Option<u64>, now: u64) -> bool {
        // For each node that has the folder, what is recorded about its copy, if anything.
        let copies = state.copies_of_folder(path);
        for (&node, &copy) in &copies {
            // A folder with a single copy has nothing to be compared with, so it is measured only
            // until it is recorded as complete.
            let is_recorded_as_complete =
                copy.is_some_and(|it| it.is_complete() && it.size.is_some());
            let needs_measuring = copies.len() > 1 || !is_recorded_as_complete;
            if !state.is_present(node) || !needs_measuring {
                continue;
            }

            // Without a finished round, there is no result yet.
            let Some(round) = self.rounds.get(path) else { return true };
            let Some(ended) = round.ended else { return true };

            // The pause doubles with each failed round, and grows with the duration of the last
            // round.
            let backoff_ms = SHORT_PAUSE_MS << round.failures.min(6);
            let mut pause_ms = backoff_ms.max(PAUSE_FACTOR * (ended - round.began));
            // Wait longer if this copy is complete and in use, or if no task reads it.
            if can_be_measured_rarely(state, path, node, copy) {
                pause_ms *= LONG_PAUSE_FACTOR;
            }

            // A waiting client needs a round that began after its request.
            let is_too_old_for_client = requested_at.is_some_and(|at| round.began < at);
            if is_too_old_for_client || now >= ended + pause_ms {
                return true;
            }
        }
        false
    }

    /// Returns whether placement should wait for the first measurement of the folder `path`. It
    /// stops waiting once this folder's round, or an unfinished round of any folder, began
    /// `AWAITED_MS` ago.
    pub(super) fn are_awaited(&self, state: &State, path: &str, now: u64) -> bool {
        let is_late = |round: &Round| now >= round.began + AWAITED_MS;
        state.copies_of_folder(path).values().all(Option::is_none)
            && !self.rounds.get(path).is_some_and(is_late)
            && !self.rounds.values().any(|round| round.ended.is_none() && is_late(round))
            && state.compared_folders().contains(path)
    }
}

/// Returns whether the newly measured `copies` of the folder `path` differ enough from the recorded
/// ones to justify a Raft entry. A new size alone is not enough, because an unfinished copy grows
/// in every round.
fn is_worth_recording(state: &State, path: &str, copies: &BTreeMap<NodeId, FolderCopy>) -> bool {
    let recorded = state.copies_of_folder(path);
    copies.iter().any(|(node, new)| {
        let old = recorded[node].unwrap_or_default();
        let is_first_measurement = old.size.is_none();
        // `needed` is the size that an incomplete copy must reach, and `None` for a complete one.
        // `was_used` says whether tasks have mounted the copy.
        let has_status_changed = old.needed != new.needed || old.was_used != new.was_used;

        // A new size does matter if another copy has the same one. Suppose that two copies have
        // both grown from 5 to 6 GB. If only one of them grows further, the other is outdated.
        // Later rounds can tell that only if the record shows that the two were equal at 6 GB.
        let matches_another_copy = copies.values().filter(|it| it.size == new.size).count() > 1;
        let has_new_shared_size = matches_another_copy && old.size != new.size;
        is_first_measurement || has_status_changed || has_new_shared_size
    })
}

/// Returns whether the next measurement of the folder `path` on `node` can wait longer than usual.
/// `copy` is what earlier rounds have recorded about the folder on that node.
fn can_be_measured_rarely(
    state: &State,
    path: &str,
    node: NodeId,
    copy: Option<FolderCopy>,
) -> bool {
    // A copy of unknown size must be measured soon.
    let Some(copy) = copy else { return false };
    if copy.size.is_none() {
        return false;
    }

    // In the normal case, the copy is complete, and the record shows that tasks use it.
    if copy.is_complete() && copy.was_used {
        return true;
    }

    // The copy is recorded as incomplete or as unused. That can wait as long as no task on this
    // node reads it. If one does, the record should be brought up to date soon.
    state.readers_on(node, path).is_empty()
}

/// Returns the online nodes that have a copy of the folder `path`.
fn online_nodes_with_folder(state: &State, path: &str) -> Vec<NodeId> {
    state.copies_of_folder(path).into_keys().filter(|node| state.is_present(*node)).collect()
}
