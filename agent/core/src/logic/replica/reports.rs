//! Handles the status reports that other nodes send to the leader, and records what has changed
//! in the Raft log.

use super::{
    Replica,
    cluster::{
        contact::peers_in,
        node_description::{DescriptionChange, description, is_outdated, own_description},
        own_seat::LocalRaft,
    },
};
use crate::logic::state::State;
use disco_model::{
    base::{
        codec,
        ids::{MemberId, NodeId, RequestTicket},
    },
    cluster::{condition::NodeCondition, node::is_address},
    command::Command,
    io::ClockReadings,
    problem::Problem,
    query::{Answer, LogFacts, NodeReport},
    report::DOUBLED,
    services::task::{NodeOrders, TableEditions},
    trouble::TroubleSource,
    volumes::volume::VolumeChange,
};
use std::collections::{BTreeMap, BTreeSet};

/// Minimum time between two updates of a node's record.
const UPDATE_EVERY_MS: u64 = 10_000;
/// One node's reports may add a burst of this many log entries, and then one more every
/// `ENTRY_EVERY_MS`. That is enough for an honest node to report changes to its tasks.
const ENTRIES_AT_ONCE: u64 = 10;
const ENTRY_EVERY_MS: u64 = 100;
/// The same for a device. Its sustained rate is lower, because devices are many and may be stolen.
const DEVICE_ENTRIES_AT_ONCE: u64 = 100;
const DEVICE_ENTRY_EVERY_MS: u64 = 1_000;

/// Limits how many log entries each node's reports may cause.
///
/// A faulty or malicious node may send reports at any rate, with different content each time. The
/// limit is high enough for an honest node with many busy tasks. A change that the leader skips is
/// not lost, because the node's next report contains it again. A device is woken for that report.
#[derive(Debug, Default)]
pub(super) struct ReportRateLimits {
    /// For each node, the time from which it may add the full `ENTRIES_AT_ONCE` again.
    used_until: BTreeMap<NodeId, u64>,
    updated_at: BTreeMap<NodeId, u64>,
    /// The devices whose changes were skipped, each with the time at which it should report again.
    throttled_devices: BTreeMap<NodeId, u64>,
}

/// Returns how many entries the node may add in a burst, and the time in which it earns one.
fn entry_rate(node: NodeId, state: &State) -> (u64, u64) {
    if state.is_device(node) {
        (DEVICE_ENTRIES_AT_ONCE, DEVICE_ENTRY_EVERY_MS)
    } else {
        (ENTRIES_AT_ONCE, ENTRY_EVERY_MS)
    }
}

impl ReportRateLimits {
    /// Returns whether the node's changes must be skipped, because it has added too many entries.
    fn throttles(&mut self, node: NodeId, state: &State, now: u64) -> bool {
        let (at_once, every_ms) = entry_rate(node, state);
        let until = self.used_until.get(&node).copied().unwrap_or(0);
        let is_used_up = until + every_ms > now + at_once * every_ms;
        if is_used_up {
            self.record_skipped(node, state, now);
        }
        is_used_up
    }

    fn record_skipped(&mut self, node: NodeId, state: &State, now: u64) {
        if state.is_device(node) {
            self.throttled_devices.entry(node).or_insert(now + DEVICE_ENTRY_EVERY_MS);
        }
    }

    /// Returns the devices that should report their skipped changes again now.
    pub(super) fn take_throttled_devices(&mut self, now: u64) -> BTreeSet<NodeId> {
        self.throttled_devices.extract_if(.., |_, at| *at <= now).map(|(node, _)| node).collect()
    }

    /// Whether a command that results from a node's report may become a log entry now. If so,
    /// counts it against the node's rate limit. Updates of a node's address or size have an
    /// additional, lower limit. Commands that do not come from reports are always allowed.
    pub(super) fn take(&mut self, command: &Command, state: &State, now: u64) -> bool {
        // Find the node whose report has caused the command.
        let (node, is_node_update) = match command {
            Command::TaskSeen { node, .. }
            | Command::NodeCertificateStatus { node, .. }
            | Command::NodeDescribe { node, .. }
            | Command::NodeOffer { node, .. }
            | Command::NodeRoom { node, .. }
            | Command::NodeMemoryKills { node, .. }
            | Command::NodePortInUse { node, .. }
            | Command::NodeDocker { node, .. }
            | Command::NodeHostname { node, .. }
            | Command::NodeShutdown { node, .. }
            | Command::NodeBoot { node, .. }
            | Command::DeviceProgram { node, .. }
            | Command::DevicePort { node, .. }
            | Command::NodeArchitecture { node, .. }
            | Command::Volume(VolumeChange::Zone { node, .. })
            | Command::NodeDiffered { node, .. }
            | Command::NodeVisitors { node, .. } => (*node, false),
            Command::NodeUpdate { node, .. } => (*node, true),
            _ => return true,
        };
        let too_soon = is_node_update
            && self.updated_at.get(&node).is_some_and(|at| at + UPDATE_EVERY_MS > now);
        if too_soon {
            self.record_skipped(node, state, now);
        }
        if too_soon || self.throttles(node, state, now) {
            return false;
        }

        // Take one token from the node's token bucket. The bucket is stored as the time at which it
        // will be full again, and one token takes `every_ms` to refill.
        let (_, every_ms) = entry_rate(node, state);
        let full_at = self.used_until.entry(node).or_default();
        *full_at = (*full_at).max(now) + every_ms;
        if is_node_update {
            self.updated_at.insert(node, now);
        }
        true
    }
}

/// How a node's report differs from the node's record in the state, and from the Raft group.
struct ReportComparison {
    /// The node's address, CPUs, memory or feature level have changed enough to matter.
    is_record_outdated: bool,
    has_recorded_address: bool,
    /// The node claims this member id, but the state does not assign it to the node.
    unassigned_member: Option<MemberId>,
    /// The node still uses this member id, which was removed from the group.
    removed_member: Option<MemberId>,
    /// The node has dropped this member id after its removal from the group.
    departed_member: Option<MemberId>,
}

impl Replica {
    /// Handles the status report of another node. The leader records that the node is alive,
    /// proposes log entries for what has changed, and answers with the node's orders. Any other
    /// node answers with what it knows about the leader.
    pub(super) fn handle_report(&mut self, ticket: RequestTicket, mut report: NodeReport) {
        if self.state.is_device(report.node) {
            clear_claims_about_cluster(&mut report);
        }
        if let Err((code, reason)) = self.check_reporting_process(&report) {
            return self.outbox.refuse(ticket, code, reason);
        }
        // The sender is itself a leader, and only asks where this node's log ends. `Leaderless` is
        // used here simply as the answer that carries a log position and no orders.
        if report.is_leader {
            let log = self.raft.log_facts(&self.state);
            return self.outbox.reply(ticket, Answer::Leaderless { members: Vec::new(), log });
        }
        if self.leading.is_none() {
            return self.handle_report_as_non_leader(ticket, &report);
        }
        let comparison = match self.compare_with_record(&report) {
            Ok(comparison) => comparison,
            Err((code, reason)) => return self.outbox.refuse(ticket, code, reason),
        };

        // The sender was removed from the Raft group, and `check_former_member` finds that its log
        // has entries that the cluster lacks. Tell it to set its data aside. Do not record it as
        // alive yet, because the normal cleanup of a former member would delete that data.
        let removed_member = comparison.removed_member;
        if removed_member.is_some() && self.check_former_member(&report) {
            let log =
                LogFacts { diverged_member: removed_member, ..self.raft.log_facts(&self.state) };
            return self.outbox.reply(ticket, Answer::Leaderless { members: Vec::new(), log });
        }

        // `tables_edition` is the version of the routing tables that the node already has.
        let NodeReport { node: reporter, wall_ms, tables_edition, .. } = report;
        self.check_report_against_state(&report, &comparison);
        self.record_report(report, &comparison);

        if !self.is_caught_up_leader() {
            // The new leader may not know yet which tasks earlier leaders ordered. Incomplete
            // orders would stop tasks, so send no orders. But the node must learn who leads.
            return self.ask_again(ticket);
        }
        if self.state.is_device(reporter) {
            let answer = self.answer_device(reporter);
            return self.outbox.reply(ticket, answer);
        }
        // The node claims a Raft member id that the state does not assign to it.
        if let Some(member) = comparison.unassigned_member {
            self.remove_stray_member(reporter, member);
        }
        self.answer_report(ticket, reporter, removed_member, wall_ms, tables_edition);
    }

    /// Checks that `report` comes neither from a second process that runs as the same node, nor
    /// from this node. Otherwise returns the code and text of the refusal.
    fn check_reporting_process(
        &mut self,
        report: &NodeReport,
    ) -> Result<(), (&'static str, String)> {
        if self.monitors.duplicate_processes.is_doubled(
            report,
            &self.state,
            &self.config,
            self.leading.as_ref(),
            self.now.mono,
        ) {
            // Two processes seem to use this node's identity, so refuse the report. But it may be
            // just one node whose address has changed. So still count the report as a sign of life,
            // or that node would be declared lost before its new address is accepted.
            self.heard(report.node);
            return Err((DOUBLED, format!("another process is running as node {}", report.node)));
        }
        if report.node == self.config.node {
            return Err(("invalid", "a node does not report to itself".into()));
        }
        Ok(())
    }

    /// Compares a node's `report` with its record in the state, and with the Raft group. Returns
    /// the code and text of a refusal if the node is not in the cluster or its address is invalid.
    fn compare_with_record(
        &self,
        report: &NodeReport,
    ) -> Result<ReportComparison, (&'static str, String)> {
        let Some(node) = self.state.nodes.get(&report.node) else {
            let removed = self.state.removed.contains(&report.node);
            let code = if removed { "removed" } else { "not_found" };
            return Err((code, format!("node {} is not in this cluster", report.node)));
        };
        // Refuse an invalid address now. Otherwise each report would cause the same proposal again.
        if !is_address(&report.address) {
            return Err((
                "invalid",
                "a node's address must be host:port, in ASCII characters".into(),
            ));
        }

        let has_left = |member: &MemberId| {
            has_left_group(*member, &self.state, &self.raft, self.is_caught_up_leader())
        };
        // The node was a Raft member, but no longer reports a member id.
        let has_dropped_member_id = node.has_joined_raft && report.member.is_none();
        Ok(ReportComparison {
            // Compare the address, the resources and the feature level.
            is_record_outdated: is_outdated(
                node,
                &report.address,
                report.cpus,
                report.memory,
                report.feature_level,
            ),
            has_recorded_address: report.address == node.address,
            // The node claims a member id that the state does not assign to it.
            unassigned_member: report.member.filter(|claimed| node.member != Some(*claimed)),
            // The node still uses a member id that was removed from the group.
            removed_member: report.member.filter(has_left),
            // The node has given up its member id after that removal, so its exit is complete.
            departed_member: if has_dropped_member_id {
                node.member.filter(has_left)
            } else {
                None
            },
        })
    }

    /// Passes a node's `report` to the parts of the leader that watch for trouble: a departing
    /// manager, outdated data, missing tasks, a changed address and a wrong clock.
    fn check_report_against_state(&mut self, report: &NodeReport, comparison: &ReportComparison) {
        let (reporter, now) = (report.node, self.now.mono);
        self.hear_departure(reporter, report.is_departing);
        self.check_reported_data(report);
        if let Some(leading) = &mut self.leading {
            leading.observed.unconfirmed.record_reports(&self.state, reporter, &report.tasks, now);
        }
        if comparison.has_recorded_address {
            self.monitors.moved_managers.confirm_address(reporter);
        }
        let clocks = ClockReadings { wall_ms: report.wall_ms, ..ClockReadings::default() };
        self.time.hear_clocks(reporter, clocks, &self.state, self.leading.is_some(), now);
    }

    /// Records the content of a node's `report`. Some facts go into the Raft log, at a limited rate
    /// for each node. The leader keeps the others only in memory.
    fn record_report(&mut self, report: NodeReport, comparison: &ReportComparison) {
        // Copy what stays in memory first, because `record_news` consumes the report.
        let NodeReport {
            node: reporter, round_trip_ms, task_users, lacks_memory_controller, ..
        } = report;
        // Helper processes that still run another release than the node's daemon.
        let old_processes = report.old_processes.clone();
        // Network troubles, such as a full connection table.
        let troubles = report.troubles.clone();
        // Troubles of the machine, such as a full disk.
        let conditions = report.conditions.clone();
        let memory = report.memory_use.clone();
        let released_tasks = report.released_tasks.clone();
        let reaches_leader = !report.unreachable_managers.contains(&self.config.address);

        let is_rate_limited = self.leading.as_mut().is_some_and(|leading| {
            leading.rate_limits.throttles(reporter, &self.state, self.now.mono)
        });
        if !is_rate_limited {
            // Queue Raft commands for whatever the state does not contain yet.
            self.record_news(report, comparison.is_record_outdated);
        }

        // Note that the node is alive.
        self.heard(reporter);
        self.record_troubles(reporter, troubles);
        self.record_conditions(reporter, conditions);
        self.record_releases(reporter, released_tasks);
        if let Some(memory) = memory {
            self.record_memory(reporter, *memory);
        }

        let Some(leading) = &mut self.leading else { return };
        let is_in_cluster = |node: &NodeId| self.state.nodes.contains_key(node);
        // `task_users` are the Unix users that the node's tasks run as.
        leading.record_report(reporter, round_trip_ms, task_users);
        leading.old_processes.insert(reporter, old_processes);
        leading.old_processes.retain(|node, list| !list.is_empty() && is_in_cluster(node));
        leading.without_memory_limits.retain(|node| *node != reporter && is_in_cluster(node));
        if lacks_memory_controller {
            leading.without_memory_limits.push(reporter);
        }
        // Note whether the node can reach this leader at its advertised address.
        leading.record_way_back(reporter, reaches_leader, self.now.mono);
        if let Some(member) = comparison.departed_member {
            leading.record_member_left(member);
        }
    }

    /// Handles a report on a node that does not lead, by redirecting the sender to the leader. A
    /// Raft member that knows no leader instead lists the members' addresses and says where its log
    /// ends, so that the managers can find each other and elect one.
    fn handle_report_as_non_leader(&mut self, ticket: RequestTicket, report: &NodeReport) {
        let has_leader = self.leader_address().is_some();
        // A manager's IP address may have changed, which the state cannot record without a leader.
        // So remember the sender's address in memory, to reach it for an election.
        self.monitors.moved_managers.hear_address(
            report.node,
            &report.address,
            &self.state,
            &self.config,
            &self.raft,
            has_leader,
        );
        // The sender says that it is no Raft member. Remember that, because this node's state may
        // be outdated and still list it as one.
        if report.member.is_none() {
            self.contact.record_running_as_worker(report.node, &self.state, self.now.mono);
        }

        // Do not redirect a node to itself. The sender may be the former leader, which has
        // restarted so quickly that this node still considers it the leader.
        let other_leader = self.leader_address().filter(|(leader, _)| *leader != report.node);
        let answer = match other_leader {
            None if self.raft.is_member() => Answer::Leaderless {
                members: self
                    .monitors
                    .moved_managers
                    .members_with_addresses(&self.state, &self.config),
                log: self.raft.log_facts(&self.state),
            },
            _ => self.redirect(),
        };
        self.outbox.reply(ticket, answer);
    }

    /// Builds the leader's answer to a node's report: what the node must run, the current managers,
    /// the removed nodes and the trusted CAs.
    /// - `removed_member`: a Raft member id that the node still uses, and must give up.
    /// - `lease_start_ms`: if set, grants a lease that starts at this time on the node's clock. A
    ///   lease is a time-limited permission to run tasks whose volumes can fail over.
    /// - `cached_tables_version`: the version of the routing tables that the node has. The tables
    ///   are large, so they are left out if that version is current.
    pub(super) fn answer_to_report(
        &self,
        reporter: NodeId,
        removed_member: Option<MemberId>,
        lease_start_ms: Option<u64>,
        cached_tables_version: Option<u64>,
    ) -> Answer {
        let mut orders = self.desired_state_for(reporter, lease_start_ms, cached_tables_version);
        let mut managers = peers_in(&self.raft.group(), &self.state);
        if self.state.is_device(reporter) {
            self.use_public_addresses(&mut managers, &mut orders.links);
        }
        Answer::Reported {
            leader: self.config.node,
            leader_address: self.config.address.clone(),
            managers,
            // A device accepts calls only from `managers`, and must not learn of other devices.
            removed: if self.state.is_device(reporter) {
                Vec::new()
            } else {
                self.state.removed.iter().copied().collect()
            },
            orders,
            authorities: self.state.authorities(),
            // Tells the node to leave the Raft group. It stays in the cluster, unlike those in
            // `removed`.
            leave_seat: removed_member,
            // A node is "hidden" if the leader cannot connect to it, as behind NAT. Such a node
            // must "call back": it opens connections for the managers to use.
            calls_back: self.is_hidden(reporter),
            // Where the leader's Raft log ends, so that a restarted member can tell if it is
            // behind.
            log: self.raft.log_facts(&self.state),
        }
    }

    /// Returns what `node` must run: its tasks, their secrets, and the routing tables for its
    /// proxies.
    ///
    /// The tables grow with the cluster, so they are omitted if the node's `cached_edition` of them
    /// is current. `lease`, if set, is the start of the node's time-limited permission to run tasks
    /// whose volumes can fail over.
    fn desired_state_for(
        &self,
        node: NodeId,
        lease: Option<u64>,
        cached_edition: Option<u64>,
    ) -> Box<NodeOrders> {
        // A device gets nothing that depends on other devices or on other projects. Its tables are
        // small, so they need no edition.
        if self.state.is_device(node) {
            let released_tasks = self.released_tasks_of(node);
            return Box::new(NodeOrders { released_tasks, ..self.orders_for(node) });
        }
        // The edition is a hash of this process's random id (`boot`), its term and a change
        // counter.
        let term = self.raft.consensus().map(|consensus| consensus.term());
        let edition =
            codec::fingerprint(&codec::encode(&(self.config.boot, term, self.tasks.changes())));
        let are_left_out = cached_edition == Some(edition);
        let desired =
            if are_left_out { self.orders_without_tables(node) } else { self.orders_for(node) };

        Box::new(NodeOrders {
            lease,
            // The list of projects is sent and omitted together with the tables.
            projects: if are_left_out { None } else { Some(self.project_fingerprints()) },
            // For managers only: each service's estimated memory use, in case they become the
            // leader.
            memory_needs: self.memory_needs_for(node),
            // Tell the node which edition is current, and whether its tables were omitted.
            tables: Some(TableEditions { edition, are_left_out }),
            released_tasks: self.released_tasks_of(node),
            report_again_ms: self.report_again_ms(node),
            ..desired
        })
    }

    /// Proposes to record the node's architecture and host name, and the name and the labels from
    /// its configuration. If the labels are not allowed, remembers the reason for the status.
    fn handle_reported_description(&mut self, report: &NodeReport) {
        // Earlier releases report none of this.
        if report.name.is_empty() {
            return;
        }
        let Some(node) = self.state.nodes.get(&report.node) else {
            return;
        };
        let DescriptionChange { command, refused_labels } =
            description(node, &report.name, &report.labels, &self.state);
        if let Some(leading) = &mut self.leading {
            leading.refused_labels.remove(&report.node);
            leading.refused_labels.extend(refused_labels.map(|reason| (report.node, reason)));
        }
        for command in command
            .into_iter()
            .chain(self.state.architecture_change(report.node, &report.architecture))
            .chain(self.state.hostname_change(report.node, &report.hostname))
        {
            self.propose_soon(command);
        }
    }

    /// Returns a problem for each node whose labels are not allowed.
    pub(super) fn label_problems(&self) -> Vec<Problem> {
        let Some(leading) = &self.leading else { return Vec::new() };
        let local_refusal = own_description(&self.state, &self.config)
            .refused_labels
            .map(|reason| (self.config.node, reason));
        let refused = leading
            .refused_labels
            .iter()
            .map(|(node, reason)| (*node, reason.clone()))
            .chain(local_refusal);
        let problem = |(node, reason): (NodeId, String)| {
            let name = &self.state.nodes.get(&node)?.name;
            Some(Problem::NodeLabelsRefused { node: name.clone(), why: reason })
        };
        refused.filter_map(problem).collect()
    }

    /// Queues log commands for whatever a node reports that the state does not contain yet. The
    /// leader's reconciliation loop then proposes them. `is_record_outdated` says that the node's
    /// address, CPUs, memory or feature level differ from its record.
    fn record_news(&mut self, report: NodeReport, is_record_outdated: bool) {
        // Record a reboot of the machine first, because it explains why tasks have ended.
        if let Some(command) = self.state.boot_change(report.node, report.machine_boot) {
            self.propose_soon(command);
        }
        let tasks = self.state.changed_task_reports(report.node, &report.tasks);
        if !tasks.is_empty() {
            self.propose_soon(Command::TaskSeen { node: report.node, tasks });
        }
        self.handle_reported_certificate_status(report.node, report.certificate_status);
        // The node's architecture, host name, and configured name and labels.
        self.handle_reported_description(&report);
        if let Some(command) = self.state.device_port_change(report.node, report.is_at_device_port)
        {
            self.propose_soon(command);
        }
        if let Some(command) = self.state.docker_change(report.node, report.docker.as_deref()) {
            self.propose_soon(command);
        }
        if let Some(time_zone_update) = self.state.zone_change(report.node, &report.time_zone) {
            self.propose_soon(time_zone_update);
        }
        // The offer says how much of the machine's resources its owner lets the cluster use.
        if let Some(command) = self.state.offer_change(report.node, &report.offer) {
            self.propose_soon(command);
        }
        // `boot` is a random id that changes whenever the daemon restarts.
        let daemon_run_id = report.boot;
        if let Some(command) =
            self.state.shutdown_change(report.node, daemon_run_id, report.is_shutting_down)
        {
            self.propose_soon(command);
        }
        if is_record_outdated {
            let NodeReport { node, address, cpus, memory, feature_level, .. } = report;
            self.propose_soon(Command::NodeUpdate { node, address, cpus, memory, feature_level });
        }
    }
}

/// Clears what a device's report says about Raft, other nodes, Docker and public sites. The leader
/// would act on these fields, or raise an alarm about the cluster, on the word of a possible thief.
fn clear_claims_about_cluster(report: &mut NodeReport) {
    (report.member, report.state, report.applied) = (None, None, 0);
    (report.is_leader, report.is_departing, report.is_shutting_down) = (false, false, false);
    report.docker = None;
    report.unreachable_managers.clear();
    report.conditions.retain(|condition| !matches!(condition, NodeCondition::CannotReach(_)));
    report.troubles.retain(|trouble| trouble.source() != TroubleSource::Ingress);
    // The leader computes with the device's clock.
    report.wall_ms = report.wall_ms.min(1 << 48);
}

/// Whether the Raft member with this id was in the group and has left it for good. That is certain
/// only if this leader has applied all earlier leaders' entries (`leads_settled`), and no
/// membership change is in progress.
fn has_left_group(member: MemberId, state: &State, raft: &LocalRaft, leads_settled: bool) -> bool {
    let group = raft.group();
    let was_member = match state.node_of_member(member) {
        Some(owner) => owner.has_joined_raft,
        None => member.0 < state.next_member,
    };
    leads_settled && was_member && !group.pending && !group.is_joint() && !group.contains(member)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(memory: u64) -> Command {
        Command::NodeUpdate {
            node: NodeId(1),
            address: "10.0.0.1:5080".into(),
            cpus: 1,
            memory,
            feature_level: 6,
        }
    }

    #[test]
    fn a_node_that_reports_something_else_each_time_adds_few_entries() {
        let mut allowances = ReportRateLimits::default();
        let state = &State::default();
        let news = Command::TaskSeen { node: NodeId(1), tasks: vec![] };
        let (mut updates, mut seen) = (0, 0);
        for now in (0..60_000).step_by(2) {
            updates += u32::from(allowances.take(&update(now), state, now));
            seen += u32::from(allowances.take(&news, state, now));
        }
        assert_eq!(updates, 6, "expected one update every ten seconds");
        assert!(
            (600..=610).contains(&(updates + seen)),
            "expected ten entries per second, got {seen} task reports in a minute"
        );
        assert!(
            allowances.take(&Command::TaskSeen { node: NodeId(2), tasks: vec![] }, state, 59_999),
            "each node has its own allowance"
        );
    }
}
