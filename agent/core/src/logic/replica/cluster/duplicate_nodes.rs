//! Detects when two processes run as the same node, which happens if a data folder is copied to
//! another machine.
//!
//! Reports and Raft messages carry a number that identifies the process. The process at the node's
//! recorded address keeps its place, which means that the cluster treats it as the real node. While
//! that process keeps sending messages, the reports of the other process are refused. So the other
//! process gets no tasks to run and no Raft messages. Neither process is stopped, because only an
//! administrator knows which machine has the right data.
//!
//! The copies of a device often have the same private address, and report rarely. So the process
//! that was heard first keeps its place, and the heartbeats of its standby line count as messages.

use crate::logic::{
    replica::{Config, Replica, leader::LeaderState, outbox::Outbox},
    state::State,
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{DEVICE_LOST_AFTER_MS, DEVICE_REFUSED_RETRY_MS},
    },
    cluster::node::is_address,
    io::LogLevel,
    problem::Problem,
    query::NodeReport,
};
use std::{collections::BTreeMap, net::IpAddr};

/// Two processes count as running concurrently if the periods in which they send messages overlap
/// by more than this. Delayed messages can cause a shorter overlap.
const OVERLAP_MS: u64 = 2_000;
/// A node's new address is accepted only after its former process has been silent for this long.
const SILENT_MS: u64 = 3_000;
/// Like `SILENT_MS`, but for a process that is known to be a copy. The wait is longer so that the
/// copy does not take over while the original machine merely restarts.
const COPY_WAITS_MS: u64 = 60_000;
/// The status keeps reporting a duplicated node until one of its two processes has been silent for
/// this long.
const NAMED_MS: u64 = 10_000;
/// The same for a device. It exceeds the pause between the reports of a refused copy.
const DEVICE_NAMED_MS: u64 = DEVICE_REFUSED_RETRY_MS + 60_000;
const PROCESSES_MAX: usize = 3;

#[derive(Debug, Default)]
pub(in crate::logic::replica) struct NodeProcesses {
    /// The most recent processes of each node, in the order of their first messages.
    heard: BTreeMap<NodeId, Vec<Process>>,
    /// The times of the first and the last refusal of this node's own reports.
    refused: Option<(u64, u64)>,
}

#[derive(Debug)]
struct Process {
    boot: u64,
    first: u64,
    last: u64,
    /// `None`: it has sent only Raft messages.
    address: Option<String>,
    /// For a device: the public address from which its last report has come.
    source: Option<IpAddr>,
    /// For a device: the last accepted report is from this process, so it has the standby line.
    has_line: bool,
}

impl Process {
    fn overlaps(&self, other: &Process) -> bool {
        self.boot != other.boot
            && self.last.min(other.last) > self.first.max(other.first) + OVERLAP_MS
    }

    fn may_be_at(&self, address: &str) -> bool {
        self.address.as_ref().is_none_or(|reported| reported == address)
    }
}

impl NodeProcesses {
    /// Returns a problem for each node of which two processes have recently been sending messages
    /// at the same time, as happens if a data folder is copied to another machine.
    pub(in crate::logic::replica) fn doubled_nodes(&self, state: &State, now: u64) -> Vec<Problem> {
        let problem = |(node, processes): (&NodeId, &Vec<Process>)| {
            let record = state.nodes.get(node)?;
            let named_ms = if record.is_device() { DEVICE_NAMED_MS } else { NAMED_MS };
            let running = || processes.iter().filter(|process| process.last + named_ms > now);
            let pair = running().find_map(|first| {
                Some([first, running().find(|second| first.overlaps(second))?])
            })?;
            let addresses = match pair.map(|process| process.source) {
                [Some(first), Some(second)] if first != second => {
                    vec![first.to_string(), second.to_string()]
                }
                // Behind one router, only their own addresses tell two devices apart.
                _ => pair
                    .iter()
                    .map(|process| process.address.as_ref().unwrap_or(&record.address).clone())
                    .collect(),
            };
            Some(Problem::NodeRunsTwice { node: record.name.clone(), addresses })
        };
        self.heard.iter().filter_map(problem).collect()
    }

    /// Records that this node's report was refused because another process runs as this node. Logs
    /// an error once the refusals have lasted longer than a change of address would explain.
    fn record_refusal(&mut self, now: u64, outbox: &mut Outbox) {
        let was_known = self.why_refused(now).is_some();
        let first =
            self.refused.filter(|(_, last)| last + NAMED_MS > now).map_or(now, |(first, _)| first);
        self.refused = Some((first, now));
        if !was_known && let Some(reason) = self.why_refused(now) {
            outbox.log(LogLevel::Error, reason);
        }
    }

    /// Why this node does not take part in the cluster. `None` unless its reports have been refused
    /// for longer than a mere change of address would explain.
    pub(in crate::logic::replica) fn why_refused(&self, now: u64) -> Option<String> {
        let (first, last) = self.refused?;
        let reason = "another machine runs with the same data folder, so this node waits: stop one \
                   of the two and delete its data folder";
        (first + SILENT_MS < last && last + NAMED_MS > now).then(|| reason.into())
    }

    /// Records the process that has sent the report. Returns true if the report must be refused
    /// because another process is, or may still be, running as the same node.
    ///
    /// That happens if a data folder is copied to another machine. The process at the node's
    /// recorded address is preferred. A process at a new address is accepted only after the former
    /// one has fallen silent.
    pub(in crate::logic::replica) fn is_doubled(
        &mut self,
        report: &NodeReport,
        state: &State,
        config: &Config,
        leading: Option<&LeaderState>,
        now: u64,
    ) -> bool {
        if report.node == config.node {
            self.hear(report.node, config.boot, Some(&config.address.clone()), state, now);
        }
        self.hear(report.node, report.boot, Some(&report.address), state, now);

        let has_rival = self.has_rival(report, state, config, leading, now);
        if state.is_device(report.node) {
            self.judge_device_report(report, has_rival, now)
        } else {
            has_rival
        }
    }

    /// Returns whether to refuse a device's `report`, and records what it tells about its process.
    /// Of two processes that are known to run at once, the later one is refused. Otherwise the
    /// result is `has_rival`, the verdict of the rules for all nodes.
    fn judge_device_report(&mut self, report: &NodeReport, has_rival: bool, now: u64) -> bool {
        let Some(processes) = self.heard.get_mut(&report.node) else { return has_rival };
        let Some(index) = processes.iter().position(|process| process.boot == report.boot) else {
            return has_rival;
        };
        processes[index].source = report.source;
        let first_twin = processes.iter().position(|other| {
            other.overlaps(&processes[index]) && other.last + DEVICE_LOST_AFTER_MS > now
        });
        let is_refused = first_twin.map_or(has_rival, |twin| twin < index);
        if !is_refused {
            for process in processes {
                process.has_line = process.boot == report.boot;
            }
        }
        is_refused
    }

    /// Records a heartbeat on the standby line of `device`.
    pub(in crate::logic::replica) fn hear_heartbeat(&mut self, device: NodeId, now: u64) {
        let mut processes = self.heard.get_mut(&device).into_iter().flatten();
        if let Some(process) = processes.find(|process| process.has_line) {
            process.last = now;
        }
    }

    /// Whether another process has a better claim to the node than the sender of `report`, judging
    /// by their addresses and their last messages.
    fn has_rival(
        &self,
        report: &NodeReport,
        state: &State,
        config: &Config,
        leading: Option<&LeaderState>,
        now: u64,
    ) -> bool {
        let Some(record) = state.nodes.get(&report.node) else { return false };
        let has_moved = report.address != record.address;
        if report.node == config.node {
            return has_moved && report.address != config.address;
        }

        // The sender has a new address, and another node has just refused this report as a
        // duplicate.
        if has_moved && report.is_duplicate {
            return true;
        }

        let (Some(leading), Some(processes)) = (leading, self.heard.get(&report.node)) else {
            return false;
        };
        let Some(index) = processes.iter().position(|process| process.boot == report.boot) else {
            return false;
        };
        let sender = &processes[index];

        // Decide whether another process has a better claim to be this node.
        let has_better_claim =
            |(rival_index, rival): (usize, &Process)| match (has_moved, sender.overlaps(rival)) {
                _ if rival_index == index => false,
                // If both have new addresses, the one whose first message arrived earlier is
                // treated as the real node.
                _ if !rival.may_be_at(&record.address) => {
                    has_moved && rival_index < index && rival.last + SILENT_MS > now
                }

                // The sender is a copy, because both have run at the same time. It waits longer, so
                // that it does not take over while the original machine restarts.
                (true, true) => rival.last + COPY_WAITS_MS > now,
                (true, false) => rival.last + SILENT_MS > now,
                // Both processes report the same address.
                (false, true) => {
                    rival_index < index && rival.address.is_some() && rival.last + SILENT_MS > now
                }
                (false, false) => false,
            };

        // A new leader may not have heard from the other process yet.
        has_moved && leading.since + SILENT_MS > now
            || processes.iter().enumerate().any(has_better_claim)
    }

    /// Records that the process `boot` has just sent a message as `node`, so that two processes of
    /// one node can be detected. `address` is the one in its report; Raft messages have none. Only
    /// the few most recently heard processes of each node are retained.
    pub(in crate::logic::replica) fn hear(
        &mut self,
        node: NodeId,
        boot: u64,
        address: Option<&str>,
        state: &State,
        now: u64,
    ) {
        if boot == 0 || !state.nodes.contains_key(&node) {
            return;
        }
        let heard = &mut self.heard;
        if !heard.contains_key(&node) {
            heard.retain(|node, _| state.nodes.contains_key(node));
        }
        let processes = heard.entry(node).or_default();
        let index =
            processes.iter().position(|process| process.boot == boot).unwrap_or_else(|| {
                if processes.len() == PROCESSES_MAX {
                    let most_silent = (0..PROCESSES_MAX).min_by_key(|index| processes[*index].last);
                    processes.remove(most_silent.expect("there are processes"));
                }
                processes.push(Process {
                    boot,
                    first: now,
                    last: now,
                    address: None,
                    source: None,
                    has_line: false,
                });
                processes.len() - 1
            });
        let process = &mut processes[index];
        process.last = now;
        if process.address.is_none() {
            process.address = address.filter(|address| is_address(address)).map(str::to_owned);
        }
    }
}

impl Replica {
    /// Called when node `by` has refused this node's report on the grounds that another process is
    /// running as this node.
    ///
    /// This node may be the copy, so for a while it takes no part in elections and does not act on
    /// its stored task orders. A device has its data to itself, so it only reports less often.
    pub(in crate::logic::replica) fn handle_doubled(&mut self, by: Option<NodeId>) {
        let now = self.now.mono;
        self.monitors.duplicate_processes.record_refusal(now, &mut self.outbox);
        if self.config.is_device {
            return self.contact.device_timing.record_refusal();
        }
        self.monitors.stale_data_check.start_asking_peers(
            now + if by == Some(self.config.node) { COPY_WAITS_MS } else { SILENT_MS },
        );
        self.tasks.postpone_stored_orders(now + COPY_WAITS_MS);
    }
}
