//! Measures the copies of a read-only folder until each is whole, see `ties/folder_copies.rs`.
//!
//! A folder without a copy is measured once too: when a person makes one, its node may be lost.

use crate::logic::{plan::PlannedCall, state::State};
use disco_model::{base::ids::NodeId, command::Command, volumes::host_paths::FolderSize};
use std::collections::BTreeMap;

/// How long a client or a new service waits for sizes.
pub(super) const AWAITED_MS: u64 = 3_000;
/// Sizes count for this long.
const VALID_MS: u64 = 5_000;
/// The pauses between two rounds: for a copy that is new or in use, and for any other.
const SOON_MS: u64 = 10_000;
const SELDOM_MS: u64 = 600_000;
/// A pause also lasts this many times as long as the round before it.
const PAUSE_FACTOR: u64 = 50;

#[derive(Clone, Debug, Default)]
pub struct FolderSizes {
    /// The newest of each path.
    rounds: BTreeMap<String, Round>,
}

#[derive(Clone, Debug)]
struct Round {
    began: u64,
    ended: Option<u64>,
    /// The nodes on which tasks had the folder at the beginning.
    in_use: Vec<NodeId>,
    /// Without the nodes that could not tell.
    bytes: BTreeMap<NodeId, u64>,
    /// How many rounds before it have lacked an answer, in a row.
    failures: u32,
}

impl Round {
    fn is_complete(&self, state: &State, path: &str) -> bool {
        holders(state, path).iter().all(|node| self.bytes.contains_key(node))
    }

    /// The size from which a copy is whole.
    fn needed(&self, state: &State, path: &str) -> Option<u64> {
        let copies = state.copies_of_folder(path);
        let known = || copies.iter().filter_map(|(node, size)| Some((node, (*size)?)));
        let mut whole: Vec<_> = known().filter(|(_, size)| size.is_whole()).collect();
        // A copy that no task uses may be outdated, and so may a recorded size.
        if whole.iter().any(|(node, _)| self.in_use.contains(node)) {
            whole.retain(|(node, _)| self.in_use.contains(node));
        }
        if whole.iter().any(|(node, _)| state.is_present(**node) && !self.bytes.contains_key(*node))
        {
            return None;
        }
        let of_whole = whole
            .into_iter()
            .map(|(node, size)| self.bytes.get(node).copied().unwrap_or(size.bytes));
        // A partial copy remembers an original whose node is removed.
        if let Some(bytes) = of_whole.min().or(known().map(|(_, size)| size.needed).min()) {
            return Some(bytes);
        }
        if !self.is_complete(state, path) {
            return None;
        }
        let of_used = self.in_use.iter().filter_map(|node| self.bytes.get(node));
        of_used.min().or(self.bytes.values().max()).copied()
    }
}

impl FolderSizes {
    pub fn begin(&mut self, state: &State, path: &str, now: u64) {
        let compared = state.compared_folders();
        self.rounds.retain(|path, round| round.ended.is_some() && compared.contains(path.as_str()));
        let failed = self.rounds.get(path).filter(|round| !round.is_complete(state, path));
        let failures = failed.map_or(0, |round| round.failures + 1);
        let mut in_use = holders(state, path);
        in_use.retain(|node| !state.readers_on(*node, path).is_empty());
        let round = Round { began: now, ended: None, in_use, bytes: BTreeMap::new(), failures };
        self.rounds.insert(path.into(), round);
    }

    pub fn end(&mut self, path: &str, bytes: BTreeMap<NodeId, u64>, now: u64) {
        if let Some(round) = self.rounds.get_mut(path) {
            round.ended = Some(now);
            round.bytes = bytes;
        }
    }

    /// The commands that record new verdicts. Folders that only grow cause no write.
    pub(super) fn news(&self, state: &State, now: u64) -> Vec<Command> {
        let mut commands = Vec::new();
        for (path, round) in &self.rounds {
            if round.ended.is_none_or(|at| now >= at + VALID_MS) {
                continue;
            }
            let Some(needed) = round.needed(state, path) else { continue };
            let mut sizes = BTreeMap::new();
            let mut is_new = false;
            for (node, old) in state.copies_of_folder(path) {
                let Some(&bytes) = round.bytes.get(&node) else { continue };
                let is_whole = bytes >= needed || old.is_some_and(FolderSize::is_whole);
                let size = FolderSize { bytes, needed: if is_whole { 0 } else { needed } };
                is_new |= old.is_none_or(|old| size.needed < old.needed);
                sizes.insert(node, size);
            }
            if is_new {
                commands.push(Command::FolderSizes { path: path.clone(), sizes });
            }
        }
        commands
    }

    /// The next round. `requested_at`: since when a client waits for new sizes.
    pub(super) fn due(
        &self,
        state: &State,
        requested_at: Option<u64>,
        now: u64,
    ) -> Option<PlannedCall> {
        let is_due = |path: &str, node: NodeId, size: Option<FolderSize>| {
            let Some(round) = self.rounds.get(path) else { return true };
            let Some(ended) = round.ended else { return true };
            let pause_ms = if size.is_none() || !state.readers_on(node, path).is_empty() {
                SOON_MS << round.failures.min(6)
            } else {
                SELDOM_MS
            };
            Some(round.began) < requested_at
                || now >= ended + pause_ms.max(PAUSE_FACTOR * (ended - round.began))
        };
        let path = state.compared_folders().into_iter().find(|path| {
            state.copies_of_folder(path).into_iter().any(|(node, size)| {
                state.is_present(node)
                    && !size.is_some_and(FolderSize::is_whole)
                    && is_due(path, node, size)
            })
        })?;
        Some(PlannedCall::MeasureFolder { path: path.into(), nodes: holders(state, path) })
    }

    /// Whether the first sizes of this folder are about to come.
    pub(super) fn are_awaited(&self, state: &State, path: &str, now: u64) -> bool {
        let is_late = |round: &Round| now >= round.began + AWAITED_MS;
        state.copies_of_folder(path).values().all(Option::is_none)
            && !self.rounds.get(path).is_some_and(is_late)
            && !self.rounds.values().any(|round| round.ended.is_none() && is_late(round))
            && state.compared_folders().contains(path)
    }
}

fn holders(state: &State, path: &str) -> Vec<NodeId> {
    state.copies_of_folder(path).into_keys().filter(|node| state.is_present(*node)).collect()
}
