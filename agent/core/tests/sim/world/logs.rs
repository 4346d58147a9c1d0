//! The committed log, assembled from the entries that the members write to their disks.
//!
//! This file checks three rules. Two members must never have different entries at the same index.
//! The terms of the entries must never decrease. A script's write must be in an entry of the term
//! in which the script's hook ran. This file also counts the commands in the log.

use crate::{
    counts::{Count, Counts},
    world::disk::Disk,
};
use disco_model::{
    base::{
        codec,
        ids::{MemberId, NodeId},
    },
    cluster::node::NodeState,
    command::{Command, ProjectChange, Proposal},
    machines::instance::InstanceDesired,
    services::service_record::Rollout,
};
use std::collections::{BTreeMap, BTreeSet};

/// The number of entries that are kept for comparison. Members that are further behind get a
/// snapshot.
const ENTRIES_KEPT: usize = 16_384;

#[derive(Default)]
pub struct Logs {
    committed: BTreeMap<u64, Committed>,
    /// The cluster's feature level, keyed by the log index at which it changed.
    levels: BTreeMap<u64, u32>,
    lost: BTreeSet<NodeId>,
}

struct Committed {
    term: u64,
    bytes: Box<[u8]>,
    first: MemberId,
}

impl Logs {
    /// Sets the newest feature level that the cluster's first program understands.
    pub fn begins_with(&mut self, level: u32) {
        self.levels.insert(0, level);
    }

    /// Forgets the feature levels that were set by entries between `kept` and `first`, because
    /// these entries were lost together with a majority of the voters.
    pub fn recovered(&mut self, kept: u64, first: u64) {
        self.levels.retain(|index, _| *index <= kept || *index >= first);
    }

    /// Records the feature level of a member that has applied `index`. A snapshot may contain a
    /// higher feature level although the checkers never saw the entry that raised it.
    pub fn level_at(&mut self, index: u64, level: u32) {
        if self.levels.range(..=index).next_back().is_none_or(|(_, known)| *known < level) {
            self.levels.insert(index, level);
        }
    }

    fn check_level(&mut self, index: u64, command: &Command, counts: &mut Counts) {
        let allowed =
            *self.levels.range(..index).next_back().expect("the first level is at index 0").1;
        if let Command::FeatureLevelRaise(level) = command {
            if *level > allowed {
                counts.add(Count::LevelsRaised);
            }
            self.levels.insert(index, allowed.max(*level));
        } else {
            let level = command.feature_level();
            assert!(
                level <= allowed,
                "violation: a command of level {level} at {index}, but the cluster's is {allowed}: \
                 {command:?}"
            );
        }
    }

    /// Records that a member has applied the entry at `index`. `bytes` is this entry on the
    /// member's disk. If this member is the first to apply the entry, returns the proposal in the
    /// entry. `rolls` is true while a service is being updated.
    pub fn committed(
        &mut self,
        member: MemberId,
        index: u64,
        bytes: &[u8],
        rolls: bool,
        counts: &mut Counts,
    ) -> Option<Proposal> {
        counts.add(Count::EntriesCompared);
        if let Some(known) = self.committed.get(&index) {
            let first = known.first;
            let same = *known.bytes == *bytes;
            assert!(
                same,
                "violation: logs differ at index {index}: members {} and {} have different entries",
                member.0, first.0
            );
            return None;
        }
        let entry = Entry::read(bytes).expect("the replica wrote it");
        assert!(
            entry.index == index,
            "violation: an entry of index {} was written as {index}",
            entry.index
        );
        let before = self.committed.range(..index).next_back().map_or(0, |(_, known)| known.term);
        let after =
            self.committed.range(index + 1..).next().map_or(u64::MAX, |(_, known)| known.term);
        let term = entry.term;
        assert!(
            before <= term && term <= after,
            "violation: the entry at {index} has term {term}, between terms {before} and {after}"
        );
        self.committed.insert(index, Committed { term, bytes: bytes.into(), first: member });
        if self.committed.len() > ENTRIES_KEPT {
            self.committed.pop_first();
        }
        if entry.kind != 0 || entry.data.is_empty() {
            return None;
        }
        let proposal = codec::decode::<Proposal>(entry.data).expect("the replica wrote it");
        assert!(
            proposal.fence.is_none_or(|fence| fence == term),
            "violation: a leader of term {term} proposed {proposal:?}"
        );
        self.check_level(index, &proposal.command, counts);
        self.count(&proposal.command, rolls, counts);
        Some(proposal)
    }

    /// The index of the newest committed entry that this disk contains.
    pub fn held_by(&self, disk: &Disk) -> u64 {
        let snapshot = disk.durable.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
        let holds = |index: u64, known: &Committed| {
            index <= snapshot || disk.entry(index).is_some_and(|bytes| *bytes == *known.bytes)
        };
        self.committed
            .iter()
            .rev()
            .find(|(index, known)| holds(**index, known))
            .map_or(0, |(index, _)| *index)
    }

    /// The number of entries after this index that are known to be committed.
    pub fn known_after(&self, index: u64) -> u64 {
        self.committed.range(index + 1..).count() as u64
    }

    /// The term of the committed entry at this index, if it was seen.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.committed.get(&index).map(|known| known.term)
    }

    /// Checks that a script's write at `index` is in an entry of `term`, the term in which the
    /// script's hook ran.
    pub fn scripted(&self, index: u64, term: u64) {
        if let Some(entry) = self.term_at(index) {
            assert!(
                entry == term,
                "violation: a script's write of term {term} took effect in term {entry}, at index \
                 {index}"
            );
        }
    }

    fn count(&mut self, command: &Command, rolls: bool, counts: &mut Counts) {
        let count = match command {
            Command::NodeState { node, state: NodeState::Lost, .. } if self.lost.insert(*node) => {
                Count::NodesLost
            }
            Command::NodeState { node, state: NodeState::Ready | NodeState::Draining, .. }
                if self.lost.remove(node) =>
            {
                Count::NodesReturned
            }
            Command::Piece { is_last: true, .. } => Count::CommandsInPieces,
            Command::ModulesPut(_) => {
                if rolls {
                    counts.add(Count::ModulesPutInRoll);
                }
                Count::ModulesPut
            }
            Command::ModulesRollback => Count::ModulesRolledBack,
            Command::Declare { .. } => Count::Declared,
            Command::ScriptError(error) if !error.is_empty() => Count::ScriptErrors,
            Command::ScriptLed(_) => Count::ScriptLed,
            Command::ServiceSet { .. } => Count::ServicesSet,
            Command::ServiceScale { .. } => Count::ServicesScaled,
            Command::ServiceRestart(_) => Count::ServicesRestarted,
            Command::ServiceRollback(_) => Count::ServicesRolledBack,
            Command::ServiceRun(_) => Count::ServicesRun,
            Command::ServiceRemove(_) => Count::ServicesRemoved,
            Command::TaskPlace { .. } => Count::TasksPlaced,
            Command::ServiceDue { node: Some(_), .. } => Count::RunsBegun,
            Command::TaskStop(_) => Count::TasksStopped,
            Command::TaskForget(_) => Count::TasksForgotten,
            Command::RolloutEnded { roll: Rollout::Done, .. } => Count::RollsDone,
            Command::RolloutEnded { roll: Rollout::Stopped(_), .. } => Count::RollsStopped,
            Command::NodeDrain { drain: true, .. } => Count::NodesDrained,
            Command::InstanceSet { desired: InstanceDesired::Terminated, .. }
            | Command::InstanceEnd { .. } => Count::TerminationsDecided,
            Command::KvDelete(_) => Count::Deletes,
            Command::Project { change: ProjectChange::ModulesPut(_), .. } => Count::SecondApplied,
            Command::Project { change: ProjectChange::Declare { .. }, .. } => Count::SecondDeclared,
            Command::Project { change: ProjectChange::Remove, .. } => Count::SecondRemoved,
            Command::Project { change: ProjectChange::KvSet { .. }, .. } => Count::SecondKeysSet,
            Command::ClockSetBack(_) => Count::SetBacks,
            Command::ClientsForget(_) => Count::ClientsForgotten,
            _ => return,
        };
        counts.add(count);
    }
}

/// The fields of a Raft entry (`eraftpb.proto`) that are needed here. They are decoded by hand,
/// because only `logic/raft` may use raft-rs.
struct Entry<'a> {
    kind: u64,
    term: u64,
    index: u64,
    data: &'a [u8],
}

impl<'a> Entry<'a> {
    /// The bytes are one version byte, then protobuf (entry_type = 1, term = 2, index = 3, data =
    /// 4).
    fn read(bytes: &'a [u8]) -> Option<Entry<'a>> {
        let mut entry = Entry { kind: 0, term: 0, index: 0, data: &[] };
        let mut rest = bytes.split_first()?.1;
        while !rest.is_empty() {
            let (field, wire) = {
                let tag = varint(&mut rest)?;
                (tag >> 3, tag & 7)
            };
            let value = varint(&mut rest)?;
            match (field, wire) {
                (1, 0) => entry.kind = value,
                (2, 0) => entry.term = value,
                (3, 0) => entry.index = value,
                (_, 0) => {}
                (_, 2) => {
                    let (bytes, after) = rest.split_at_checked(value as usize)?;
                    rest = after;
                    if field == 4 {
                        entry.data = bytes;
                    }
                }
                _ => return None,
            }
        }
        Some(entry)
    }
}

/// Returns a copy of a protobuf record in which the number in `field` is reduced by `by`. Used to
/// lower the term, which is field 1 of a hard state and field 3 of a snapshot's metadata.
pub fn lessen(record: &[u8], field: u64, by: u64) -> Option<Vec<u8>> {
    let (version, mut rest) = record.split_first()?;
    let mut lessened = vec![*version];
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let value = varint(&mut rest)?;
        let value = if tag >> 3 == field { value.checked_sub(by)? } else { value };
        put_varint(&mut lessened, tag);
        put_varint(&mut lessened, value);
        if tag & 7 == 2 {
            let (bytes, after) = rest.split_at_checked(value as usize)?;
            lessened.extend_from_slice(bytes);
            rest = after;
        }
    }
    Some(lessened)
}

fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, after) = rest.split_first()?;
        *rest = after;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}
