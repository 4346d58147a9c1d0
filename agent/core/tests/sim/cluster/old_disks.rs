//! Simulates two disk faults that happen alongside the other faults of a history. An *old disk*: a
//! machine's disk is replaced with an earlier backup. A *doubled disk*: a second machine (the copy)
//! starts with a copy of the disk of another machine (the original).
//!
//! A node can detect these faults only by asking other nodes. Without an answer, an old disk looks
//! like a normal restart, and a copy looks like a machine that has moved (`docs/decisions/0012`).
//! The other faults often keep the answer from arriving. The simulation therefore stops an affected
//! process just before it would act without the answer. The scenarios in `stale_data.rs` do not
//! need this help: there an answer can arrive, and the node must wait for it.
//!
//! A *history* is one run of the simulator with one seed.

use crate::{
    counts::Count,
    world::{World, disk::Disk},
};
use disco_core::logic::raft::SupportedCandidates;
use disco_model::{
    io::{Input, Keyring, StoredState},
    query::{ManagerAddress, NodeReport, Request},
};
use std::collections::{BTreeMap, BTreeSet};

/// A leader recognizes a copy if it has heard from the original within 3 s. The limit here is
/// lower, because the leader's clock may run fast.
const HEARD_WITHIN_MS: u64 = 2_800;

/// A copy of a data dir, without tasks and volumes.
#[derive(Clone)]
pub struct Backup {
    store: StoredState,
    keyring: Option<Keyring>,
    seeds: Vec<ManagerAddress>,
}

#[derive(Default)]
pub struct OldDisks {
    pub backups: BTreeMap<usize, Backup>,
    old: Option<Old>,
    copy: Option<Twin>,
    /// The machines of removed nodes that were started again. They do not belong to the cluster,
    /// and have no access to its provider.
    pub outcasts: BTreeSet<usize>,
}

/// A machine that was given an old disk, and still lacks some of the entries that it had
/// acknowledged earlier.
struct Old {
    host: usize,
    /// Which of the machine's processes (`Machine::life`) got an answer from a leader that had
    /// committed all these entries.
    answered_in: Option<u64>,
    /// The last index of the leader's log and the leader's term, at the time when the disk was
    /// replaced.
    index: u64,
    term: u64,
}

struct Twin {
    host: usize,
    original: usize,
    /// For each process, identified by its machine and `Machine::life`: when it last heard from the
    /// original.
    heard: BTreeMap<(usize, u64), u64>,
}

impl World {
    pub fn backup_of(&self, host: usize) -> Backup {
        let disk = &self.machines[host].disk;
        let seeds = self.machines[host].identity.seeds.clone();
        Backup { store: disk.durable.clone(), keyring: disk.keyring.clone(), seeds }
    }

    /// Stops the process, and replaces the machine's disk.
    pub fn restore(&mut self, host: usize, backup: Backup) {
        self.note(70, host as u64, || {
            format!("n{host} gets a copied disk with the seat {:?}", backup.store.member)
        });
        self.stop_process(host);
        let machine = &mut self.machines[host];
        machine.disk = Disk::new(self.mutant);
        (machine.disk.durable, machine.disk.keyring, machine.disk.formed) =
            (backup.store, backup.keyring, true);
        machine.identity.seeds = backup.seeds;
    }

    /// Returns the machine's backup. Returns `None` after a CA change, because the cluster refuses
    /// certificates from an earlier CA.
    pub fn usable_backup(&self, host: usize) -> Option<Backup> {
        if self.workload.ca_keys.len() == 1 {
            self.old_disks.backups.get(&host).cloned()
        } else {
            None
        }
    }

    /// Makes backups of some machines, and rolls the victim's disk back to its backup, provided
    /// that the other voters are a majority.
    pub fn go_back_in_time(&mut self, victim: usize) {
        let leader = self
            .leader()
            .and_then(|leader| self.consensus(leader))
            .map(|leader| (leader.last_index(), leader.term()));
        let is_alone = self.old_disks.old.is_none() && self.old_disks.copy.is_none();
        if let (Some(backup), Some((index, term))) = (self.usable_backup(victim), leader)
            && is_alone
            && self.can_lose_a_disk()
        {
            let has_seat = backup.store.member == self.machines[victim].disk.durable.member;
            self.counts.add(if has_seat { Count::OldDisks } else { Count::OldDisksWithoutSeat });
            let has_promised = self.machines[victim].disk.durable.member.is_some()
                || backup.store.member.is_some();
            self.restore(victim, backup);
            self.old_disks.old =
                has_promised.then_some(Old { host: victim, answered_in: None, index, term });
            // The managers listed on the old disk may be gone, so the node needs seeds.
            self.network.has_moved = true;
            let seeds = self.managers_in_dns();
            self.machines[victim].identity.seeds.extend(seeds);
            self.boot_later(victim);
        }
        for host in self.hosts() {
            let machine = &self.machines[host];
            let has_data = machine.disk.formed || machine.identity.admission.is_some();
            if has_data && (!self.old_disks.backups.contains_key(&host) || self.rng.chance(150)) {
                self.old_disks.backups.insert(host, self.backup_of(host));
            }
        }
    }

    pub fn has_old_disk(&self) -> bool {
        self.old_disks.old.as_ref().is_some_and(|old| !self.machines[old.host].gone)
    }

    /// Starts a new machine with a copy of this machine's disk.
    pub fn start_copy(&mut self, original: usize) -> usize {
        let address = format!("10.8.0.{}:5080", self.machines.len());
        let host = self.add_machine(
            self.machines[original].address.clone(),
            None,
            String::new(),
            Vec::new(),
        );
        self.note(71, host as u64, || format!("n{host} is a copy of n{original}"));
        self.machines[host].moved_to = Some(address);
        self.machines[host].identity = self.machines[original].identity.clone();
        self.machines[host].certificate_files = self.machines[original].certificate_files.clone();
        self.machines[host].feature_level = self.machines[original].feature_level;
        self.restore(host, self.backup_of(original));
        self.boot_later(host);
        self.counts.add(Count::DoubledDisks);
        host
    }

    pub fn double_disk(&mut self, original: usize) {
        self.end_copy();
        let machine = &self.machines[original];
        if !self.has_old_disk()
            && !machine.gone
            && (machine.disk.formed || machine.identity.admission.is_some())
        {
            let host = self.start_copy(original);
            self.old_disks.copy = Some(Twin { host, original, heard: BTreeMap::new() });
        }
    }

    pub fn end_copy(&mut self) {
        if let Some(copy) = self.old_disks.copy.take() {
            self.switch_off(copy.host);
        }
    }

    pub fn switch_off(&mut self, host: usize) {
        self.note(72, host as u64, || format!("n{host} is switched off for good"));
        self.stop_process(host);
        self.tasks_end(host);
        self.machines[host].gone = true;
    }

    pub fn is_copy(&self, host: usize) -> bool {
        self.host_of(self.machines[host].identity.node) != Some(host)
    }

    /// Decides whether a report is delivered. If the sender is a copy and the receiver cannot know
    /// that the original is running, the report is dropped and the copy is switched off.
    pub fn report_arrives(&mut self, from: usize, to: usize, report: &NodeReport) -> bool {
        let Some(copy) = self.old_disks.copy.as_ref().filter(|copy| copy.host == from) else {
            return !(self.machines[from].gone && self.is_copy(from));
        };
        let Some(replica) = self.replica(to) else { return true };
        let Some(consensus) = replica.consensus() else { return true };
        let address = self.machines[copy.original].present_address();
        let is_recorded =
            replica.state().nodes.get(&report.node).is_some_and(|node| node.address == *address);
        let is_heard = copy
            .heard
            .get(&(to, self.machines[to].life))
            .is_some_and(|at| at + HEARD_WITHIN_MS > self.now);
        let can_know = report.is_duplicate
            || to == copy.original
            || is_recorded && is_heard && consensus.is_leader();
        let only_redirects = report.member.is_none()
            && !consensus.is_leader()
            && self.consensus(copy.original).is_none();
        if !can_know && !only_redirects {
            self.end_copy();
        }
        can_know || only_redirects
    }

    /// Records the inputs that can reveal an old or a doubled disk.
    pub fn sees_input(&mut self, host: usize, input: &Input) {
        let life = self.machines[host].life;
        if let (Some(old), Input::LogSeen(_, log)) = (&mut self.old_disks.old, input)
            && old.host == host
            && log.is_leader
            && (log.committed.term, log.committed.index) >= (old.term, old.index)
        {
            old.answered_in = Some(life);
        }
        let Some(copy) = &mut self.old_disks.copy else { return };
        let boot = match input {
            Input::Raft { clocks, .. } => clocks.boot,
            Input::Request { request: Request::Report(report), .. } => report.boot,
            Input::DuplicateDetected(_) if host == copy.host => {
                return self.counts.add(Count::CopiesRefused);
            }
            Input::ReportAnswered { managers, .. } if host == copy.host => {
                return assert!(
                    managers.is_empty(),
                    "violation: n{host} gets orders, although it is a copy of n{}",
                    copy.original
                );
            }
            _ => return,
        };
        if self.machines[copy.original].running().is_some_and(|running| running.boot == boot) {
            copy.heard.insert((host, life), self.now);
        }
    }

    /// Ends a process with an old or a doubled disk if it is about to vote without having received
    /// an answer from the other nodes.
    pub fn end_if_unanswered(&mut self, host: usize) {
        let votes = |world: &World| {
            world
                .consensus(host)
                .is_some_and(|consensus| consensus.supported() != SupportedCandidates::NONE)
        };
        if self.old_disks.copy.as_ref().is_some_and(|copy| copy.host == host) && votes(self) {
            self.end_copy();
        }
        let Some(old) = self.old_disks.old.as_ref().filter(|old| old.host == host) else { return };
        let committed = self
            .consensus(host)
            .map(|consensus| consensus.log_facts(0).committed)
            .unwrap_or_default();
        if (committed.term, committed.index) >= (old.term, old.index) {
            if self.checkers.logs.held_by(&self.machines[host].disk) >= committed.index
                && !self.machines[host].disk.is_writing()
            {
                self.old_disks.old = None;
            }
        } else if votes(self) && old.answered_in != Some(self.machines[host].life) {
            self.note(73, host as u64, || {
                format!("n{host} got no answer about its old disk, and restarts")
            });
            self.counts.add(Count::OldDisksUnanswered);
            self.stop_process(host);
            self.boot_later(host);
        }
    }
}
