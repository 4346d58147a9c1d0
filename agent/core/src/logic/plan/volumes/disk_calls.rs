//! Remembers the results of the leader's calls about cloud disks, such as EBS volumes: why a step
//! has not completed, and which of the provider's disks belong to no volume.

use crate::logic::state::State;
use std::collections::BTreeMap;

/// How often the leader lists the disks: normally, and to confirm that a disk has no record.
const LIST_EVERY_MS: u64 = 600_000;
const LIST_AGAIN_MS: u64 = 30_000;

#[derive(Clone, Debug, Default)]
pub struct DiskCalls {
    /// By the volume's number: the disk's `generation` at the newest call that did not complete its
    /// step, and the reason.
    obstacles: BTreeMap<u64, (u64, String)>,
    listed_at: Option<u64>,
    /// The ids of disks without a record in the newest list, each with a flag that is set if the
    /// previous list had it too.
    strays: BTreeMap<String, bool>,
}

impl DiskCalls {
    /// Records that a call for the disk of volume `number` has failed, or that its work is not
    /// complete yet. `reason` is shown to the user for as long as the disk stays at `turn`, a
    /// counter that rises with each step of the disk.
    pub fn not_done(&mut self, state: &State, number: u64, turn: u64, reason: String) {
        self.obstacles.insert(number, (turn, reason));
        self.obstacles.retain(|number, (turn, _)| {
            state.disk(*number).is_some_and(|disk| disk.generation == *turn)
        });
    }

    pub(in crate::logic::plan) fn obstacle(&self, number: u64, turn: u64) -> Option<&str> {
        self.obstacles
            .get(&number)
            .filter(|(recorded_turn, _)| *recorded_turn == turn)
            .map(|(_, reason)| reason.as_str())
    }

    /// Records the disks that the provider has listed, each as a volume number and a disk id.
    /// Remembers those that match no disk in the state, and whether the previous list had them too.
    /// `now` is the monotonic time.
    pub fn listed(&mut self, state: &State, disks: Vec<(u64, String)>, now: u64) {
        let is_stray = |(number, id): &(u64, String)| {
            state
                .disk(*number)
                .is_none_or(|disk| disk.id.as_ref().is_some_and(|recorded_id| recorded_id != id))
        };
        self.strays = disks
            .into_iter()
            .filter(is_stray)
            .map(|(_, id)| (id.clone(), self.strays.contains_key(&id)))
            .collect();
        self.listed_at = Some(now);
    }

    pub(super) fn is_list_due(&self, now: u64) -> bool {
        self.listed_at.is_none_or(|at| {
            now >= at + if self.strays.is_empty() { LIST_EVERY_MS } else { LIST_AGAIN_MS }
        })
    }

    /// The ids of disks that cost money, but belong to no volume. Two lists must agree, because one
    /// may still show a deleted disk.
    pub(in crate::logic::plan) fn strays(&self) -> impl Iterator<Item = &str> {
        self.strays.iter().filter(|(_, is_confirmed)| **is_confirmed).map(|(id, _)| id.as_str())
    }
}
