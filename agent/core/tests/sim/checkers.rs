//! Rules that must hold in every history. Checkers only observe the simulation and never change it.
//!
//! Every write and every read returns a log index as the key's version. So most consistency checks
//! can run during the simulation: no operation may return an older version than one that was
//! already visible when the operation began. `linear.rs` runs the remaining checks at the end.
//!
//! A *history* is one run of the simulator with one seed.

use crate::{
    linear::Linear, machines::terminations::Machines, projects::second_project::ReplayedState,
    world::logs::Logs,
};
use disco_model::base::ids::MemberId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of states that are kept for comparison. A member that lags further behind is compared
/// later, when it has caught up.
const STATES_KEPT: usize = 48;

#[derive(Default)]
pub struct Checkers {
    /// The leader of each term.
    leaders: BTreeMap<u64, MemberId>,
    /// Encoded states by log index, each with the first member that reached it.
    states: BTreeMap<u64, (Vec<u8>, MemberId)>,
    /// The voters and whether the configuration is joint, keyed by the log index at which that
    /// membership took effect.
    voters: BTreeMap<u64, (Vec<MemberId>, bool)>,
    registers: BTreeMap<String, Register>,
    /// For each joining node's credential: how many keys it may admit, and the time stamp of each
    /// admitted key.
    admitted: BTreeMap<String, (u32, BTreeMap<Vec<u8>, u64>)>,
    /// True if the cluster has set its time back. That also changes the time stamps of admissions,
    /// so they may differ from earlier replies.
    pub time_went_back: bool,
    /// The leader's applied index when `World::missing` last looked.
    pub applied_at_last_look: u64,
    /// The machine on which each task was first started.
    tasks: BTreeMap<u64, usize>,
    /// For each service that `disco run` created, its only task.
    singles: BTreeMap<String, u64>,
    pub logs: Logs,
    pub linear: Linear,
    pub replayed: ReplayedState,
    pub machines: Machines,
    lost: Option<Lost>,
}

/// The range of log entries that may have been lost together with a majority of the voters. It
/// begins after index `kept` and ends before index `first`, where the surviving manager continues.
struct Lost {
    kept: u64,
    first: u64,
}

impl Lost {
    fn covers(&self, index: u64) -> bool {
        index > self.kept && index < self.first
    }
}

#[derive(Default)]
struct Register {
    /// The newest version returned by any finished operation.
    floor: u64,
    /// The value of `floor` just after the last recovery: the newest version that was not lost.
    kept: u64,
    /// The value of each version.
    values: BTreeMap<u64, Vec<u8>>,
    /// All values that clients tried to write.
    tried: BTreeSet<Vec<u8>>,
    /// True if a client has tried to delete the key, in which case a read may find no value.
    deleted: bool,
}

impl Checkers {
    /// Records the leader of a term. Returns true if this term had no known leader before.
    pub fn leads(&mut self, member: MemberId, term: u64, applied: u64) -> bool {
        let from = self.recovered_at();
        assert!(
            applied >= from,
            "violation: member {} leads at {applied}, before the cluster's recovery at {from}",
            member.0
        );
        let first = !self.leaders.contains_key(&term);
        let leader = *self.leaders.entry(term).or_insert(member);
        assert!(
            leader == member,
            "violation: two leaders in term {term}: members {} and {}",
            leader.0,
            member.0
        );
        first
    }

    /// Records a recovery after the loss of a majority. The surviving manager has the committed
    /// entries up to index `kept`, and continues at index `first`.
    pub fn recovered(&mut self, kept: u64, first: u64) {
        for register in self.registers.values_mut() {
            register.values.retain(|version, _| *version <= kept);
            if register.floor > kept {
                register.floor =
                    register.values.last_key_value().map_or(0, |(version, _)| *version);
            }
            register.kept = register.floor;
        }
        self.logs.recovered(kept, first);
        self.lost = Some(Lost { kept, first });
    }

    /// The log index at which the survivor of the last recovery continued; 0 if there was no
    /// recovery.
    pub fn recovered_at(&self) -> u64 {
        self.lost.as_ref().map_or(0, |lost| lost.first)
    }

    fn is_lost(&self, index: u64) -> bool {
        self.lost.as_ref().is_some_and(|lost| lost.covers(index))
    }

    /// The minimum version that an operation may return. `floor` is the newest version that was
    /// visible when the operation began. If that version was lost with a majority, the minimum is
    /// the newest version that survived.
    fn floor(&self, key: &str, floor: u64) -> u64 {
        if self.is_lost(floor) {
            self.registers.get(key).map_or(0, |register| register.kept)
        } else {
            floor
        }
    }

    /// For a service that `disco run` created: records that a task starts, and checks that the
    /// service never has a second task.
    pub fn runs_single(&mut self, service: &str, task: u64) {
        let first = *self.singles.entry(service.to_owned()).or_insert(task);
        assert!(
            first == task,
            "violation: tasks {first} and {task} run for {service}, which may have only one"
        );
    }

    pub fn runs(&mut self, task: u64, host: usize) {
        let first = *self.tasks.entry(task).or_insert(host);
        assert!(first == host, "violation: task {task} was started on n{first} and on n{host}");
    }

    /// Checks that a script's write took effect in the term in which the script ran. Scripts write
    /// their term to a key. `value` is that key's value, and `index` is the log index of the write.
    pub fn fenced(&self, index: u64, value: &[u8]) {
        if self.is_lost(index) {
            return;
        }
        let term: u64 = String::from_utf8_lossy(value).parse().expect("hooks write their term");
        self.logs.scripted(index, term);
    }

    /// Checks that all members have the same encoded state at the same log index.
    pub fn state(&mut self, member: MemberId, applied: u64, state: Vec<u8>) {
        let Some((first, who)) = self.states.get(&applied) else {
            self.states.insert(applied, (state, member));
            if self.states.len() > STATES_KEPT {
                self.states.pop_first();
            }
            return;
        };
        assert!(
            *first == state,
            "violation: states differ at index {applied}: those of members {} and {}",
            member.0,
            who.0
        );
    }

    /// Records the voters at this log index. Returns true if the voters or the `joint` flag have
    /// changed.
    pub fn membership(
        &mut self,
        at: u64,
        voters: &[MemberId],
        joint: bool,
        managers_max: u32,
    ) -> bool {
        assert!(!voters.is_empty(), "violation: there are no voters");
        assert!(
            joint || voters.len() % 2 == 1,
            "violation: an even number of voters without a joint configuration: {voters:?}"
        );
        assert!(
            voters.len() <= managers_max as usize,
            "violation: {} voters, but at most {managers_max} are wanted",
            voters.len()
        );
        let before = self.voters.range(..=at).next_back();
        let changed =
            before.is_none_or(|(_, (last, was_joint))| last != voters || *was_joint != joint);
        if changed {
            self.voters.insert(at, (voters.to_vec(), joint));
        }
        changed
    }

    /// The newest membership that any member has applied: the log index from which it is valid, its
    /// voters, and whether it is joint.
    pub fn newest_voters(&self) -> Option<(u64, &[MemberId], bool)> {
        self.voters.last_key_value().map(|(at, (voters, joint))| (*at, voters.as_slice(), *joint))
    }

    /// The three newest sets of voters. The newest set alone is not enough, because the leader may
    /// not have applied it yet.
    pub fn latest_voters(&self) -> impl Iterator<Item = &[MemberId]> {
        self.voters.values().rev().take(3).map(|(voters, _)| voters.as_slice())
    }

    /// Records that an operation on `key` begins, and returns the minimum version that it may
    /// return. For a write, `writes` is the value.
    pub fn begin(&mut self, key: &str, writes: Option<&[u8]>) -> u64 {
        let register = self.registers.entry(key.into()).or_default();
        if let Some(value) = writes {
            register.tried.insert(value.to_vec());
        }
        register.floor
    }

    pub fn wrote(&mut self, key: &str, value: &[u8], index: u64, floor: u64) {
        let floor = self.floor(key, floor);
        let register = self.registers.get_mut(key).expect("a write begins before it ends");
        assert!(
            index > floor,
            "violation: a write of {key} got index {index}, but {floor} was visible before it"
        );
        register.record(key, index, value);
    }

    /// Records that a client tries to delete the key.
    pub fn tries_to_delete(&mut self, key: &str) {
        self.registers.entry(key.into()).or_default().deleted = true;
    }

    pub fn deleted(&mut self, key: &str, index: u64, floor: u64) {
        let floor = self.floor(key, floor);
        assert!(
            index > floor,
            "violation: a deletion of {key} got index {index}, but {floor} was visible before it"
        );
        let register = self.registers.get_mut(key).expect("a deletion begins before it ends");
        register.floor = register.floor.max(index);
    }

    pub fn read(&mut self, key: &str, value: Option<&[u8]>, version: u64, floor: u64) {
        let floor = self.floor(key, floor);
        let register = self.registers.get_mut(key).expect("a read begins before it ends");
        // A deleted key has no version.
        let gone = register.deleted && value.is_none();
        assert!(
            gone || version >= floor,
            "violation: a read of {key} got version {version}, but {floor} was visible before it"
        );
        match value {
            Some(value) => {
                assert!(
                    register.tried.contains(value),
                    "violation: {key} has a value that no client wrote"
                );
                register.record(key, version, value);
            }
            None if gone => {}
            None => assert!(
                version == 0 && floor == 0,
                "violation: {key} was written (version {floor}), but a read found no value"
            ),
        }
    }

    /// Checks a stale read. It may return an old value, but only a value that a client wrote. A
    /// manager that has missed a recovery may still return versions that were lost in that
    /// recovery. These versions are not compared with other results.
    pub fn stale_read(&mut self, key: &str, value: Option<&[u8]>, version: u64) {
        let lost = self.is_lost(version);
        let register = self.registers.get_mut(key).expect("a read begins before it ends");
        if let Some(value) = value {
            assert!(
                register.tried.contains(value),
                "violation: {key} has a value that no client wrote"
            );
            if !lost {
                register.check_value(key, version, value);
            }
        }
    }

    pub fn keys(&self) -> Vec<String> {
        self.registers.keys().cloned().collect()
    }

    /// Checks the admission of a joining node with this credential, which is valid for `uses` keys.
    /// The same key must always get the same time stamp, unless the cluster corrects its time.
    pub fn admitted(&mut self, secret: &str, uses: u32, key: &[u8], stamp_ms: u64) {
        let (uses, keys) = self.admitted.entry(secret.into()).or_insert((uses, BTreeMap::new()));
        let first = *keys.entry(key.to_vec()).or_insert(stamp_ms);
        assert!(
            first == stamp_ms || self.time_went_back,
            "violation: one key was admitted with two time stamps"
        );
        assert!(
            keys.len() <= *uses as usize,
            "violation: a token for {uses} keys admitted {} keys",
            keys.len()
        );
    }
}

impl Register {
    /// Records a version returned by a finished operation.
    fn record(&mut self, key: &str, version: u64, value: &[u8]) {
        self.check_value(key, version, value);
        self.floor = self.floor.max(version);
    }

    /// Checks that a version always has the same value, and that no two versions come from one
    /// write.
    fn check_value(&mut self, key: &str, version: u64, value: &[u8]) {
        let first = self.values.entry(version).or_insert_with(|| value.to_vec());
        assert!(
            first == value,
            "violation: version {version} of {key} was returned with two values"
        );
        let twice = self.values.iter().find(|(other, held)| **other != version && *held == value);
        assert!(
            twice.is_none(),
            "violation: one write of {key} was applied twice: versions {version} and {:?}",
            twice.map(|t| t.0)
        );
    }
}
