//! Sends this node's status *reports* to the leader. The answers list the managers, and the tasks
//! that this node must run.
//!
//! Workers send a report about once a second. Raft members normally send none, because Raft's
//! messages already keep them in contact with the leader. Devices rarely send one (`devices/`).

use super::{
    manager_addresses::MovedManagers,
    node_description::{DescriptionChange, own_description, own_update},
    stale_members::{StaleMemberCheck, possible_managers},
};
use crate::logic::{
    raft::{Membership, RaftNode},
    replica::{
        Config, Replica, devices::report_timing::ReportTiming,
        machines::provider_checks::ProviderChecks, network::peer_probes::PeerProbes,
        reported_list::ReportedList,
    },
    state::State,
};
use disco_model::{
    base::{
        ids::{MemberId, NodeId, Now},
        limits::{MANAGERS_MAX, REPORT_INTERVAL_MS},
    },
    cluster::{
        authority::TrustedCas,
        condition::NodeCondition,
        node::TaskUsers,
        node_memory::{MemoryNeeds, NodeMemory},
    },
    io::Effect,
    query::{ManagerAddress, ManagerContact, NodeReport},
    services::{
        docker::DockerObservation,
        runner::OldProcess,
        task::{NodeOrders, TaskNumber},
    },
    trouble::NodeTrouble,
};
use std::collections::BTreeMap;

/// A member that has received no message from a leader for this long sends reports like a worker.
const LEADER_SILENT_MS: u64 = 2_500;
/// How often a leader sends a report to lost nodes (`stale_members.rs`).
const LEADER_ASKS_EVERY_MS: u64 = 3_000;
/// Stop waiting for the answer to a report after this long.
const REPORT_FORGOTTEN_AFTER_MS: u64 = 15_000;

#[derive(Debug, Default)]
pub(in crate::logic::replica) struct LeaderContact {
    leader: Option<(NodeId, String)>,
    managers: Vec<ManagerContact>,
    /// The members according to another member whose log is ahead, and the log index up to which
    /// that member has committed.
    newer_members: Vec<ManagerContact>,
    newer_members_at: u64,
    removed: Vec<NodeId>,
    authorities: TrustedCas,
    /// The log index up to which the leader had applied the log when it sent `authorities`.
    authorities_at: u64,
    /// The manager that made this node a member. A new member has no state yet, so it trusts and
    /// answers this manager until its state lists the member ids of the other nodes.
    added_by: Option<NodeId>,
    /// For each member that is missing from the state: the node that last sent messages as that
    /// member.
    senders: BTreeMap<MemberId, NodeId>,
    /// Nodes that this node recently failed to reach, and the time of the failure. Error messages
    /// name these nodes.
    silent: BTreeMap<NodeId, u64>,
    /// Nodes that have a member id in this node's state but report that they have none, and the
    /// time of the last such report.
    former_members: BTreeMap<NodeId, u64>,
    /// When this node last heard from each member.
    heard_at: BTreeMap<MemberId, u64>,
    /// Since when this member has been without a leader.
    leaderless_since: Option<u64>,
    next_report: u64,
    asked_at: Option<u64>,
    /// When the newest report was sent. An answer may belong to an earlier report, for example
    /// after a pause of this process.
    sent: Option<Now>,
    /// The round-trip time of reports. It is smoothed, because the first report to a leader also
    /// includes the handshake.
    round_trip_ms: Option<u32>,
    /// The last leader that answered a report from this process.
    answered_by: Option<NodeId>,
    answered_at: u64,
    pub(super) device_timing: ReportTiming,
    pub(in crate::logic::replica) probes: PeerProbes,
    pub(in crate::logic::replica) provider_checks: ProviderChecks,
    pub(in crate::logic::replica) old_processes: ReportedList<OldProcess>,
    pub(in crate::logic::replica) troubles: ReportedList<NodeTrouble>,
    pub(in crate::logic::replica) conditions: ReportedList<NodeCondition>,
    /// See `NodeReport::released_tasks`.
    pub(in crate::logic::replica) released: ReportedList<TaskNumber>,
    /// When an extra report is due: a drain or visitors wait for it, or this node is a device that
    /// has news or was woken.
    pub(in crate::logic::replica) report_again_at: Option<u64>,
    /// The newest measurement of this node's memory, if there is one.
    pub(in crate::logic::replica) memory: ReportedList<NodeMemory>,
    /// The last leader's estimates of the services' memory use, in case this node is elected.
    pub(in crate::logic::replica) memory_needs: MemoryNeeds,
    /// The newest `NodeOrders::projects`.
    pub(in crate::logic::replica) projects: Option<Vec<u64>>,
    pub(in crate::logic::replica) docker: Option<Box<DockerObservation>>,
}

/// A node counts as unreachable for this long after a failure to reach it.
const SILENT_FOR_MS: u64 = 10_000;
/// While there is no leader, a member that is silent for this long is considered missing. A live
/// member would have asked for votes within this time.
const MISSED_AFTER_MS: u64 = 5_000;

impl LeaderContact {
    pub(in crate::logic::replica) fn new(now: u64) -> LeaderContact {
        LeaderContact { next_report: now, ..LeaderContact::default() }
    }

    pub(super) fn with_managers_and_removed(
        managers: Vec<ManagerContact>,
        removed: Vec<NodeId>,
        now: u64,
    ) -> LeaderContact {
        LeaderContact { managers, removed, next_report: now, ..LeaderContact::default() }
    }

    pub(in crate::logic::replica) fn report_at_once(&mut self) {
        self.next_report = 0;
    }

    pub(super) fn added_by(&mut self, node: NodeId) {
        self.added_by = Some(node);
    }

    pub(super) fn trusts(&self, node: NodeId) -> bool {
        self.added_by == Some(node) || self.known_managers().any(|p| p.node == node)
    }

    /// The nodes whose Raft messages this node accepts even if its state lacks them as members.
    pub(in crate::logic::replica) fn known_managers(
        &self,
    ) -> impl Iterator<Item = &ManagerContact> {
        self.managers.iter().chain(&self.newer_members)
    }

    /// Stores the members as of log index `index`, unless a newer list is stored. During a change,
    /// twice the usual number may be members.
    pub(super) fn learn_newer_members(&mut self, index: u64, mut members: Vec<ManagerContact>) {
        if index >= self.newer_members_at {
            members.truncate(2 * MANAGERS_MAX);
            (self.newer_members, self.newer_members_at) = (members, index);
        }
    }

    /// Drops that list as soon as this node has applied the log up to the same index, because its
    /// own state is then as new.
    pub(super) fn forget_newer_members(&mut self, applied: u64) {
        if applied >= self.newer_members_at {
            self.newer_members = Vec::new();
        }
    }

    pub(in crate::logic::replica) fn managers(&self) -> &[ManagerContact] {
        &self.managers
    }

    pub(in crate::logic::replica) fn removed(&self) -> &[NodeId] {
        &self.removed
    }

    /// The CAs and administrators that the leader has reported, and the log index of that report.
    pub(in crate::logic::replica) fn authorities(&self) -> (&TrustedCas, u64) {
        (&self.authorities, self.authorities_at)
    }

    pub(in crate::logic::replica) fn leader(&self) -> Option<(NodeId, String)> {
        self.leader.clone()
    }

    /// The node and address to which an answer to `member` must be sent. A new member has no state
    /// in which to look this up, so it answers the node that sent the messages.
    pub(super) fn address_of(&self, member: MemberId) -> Option<(NodeId, String)> {
        let known = |id: NodeId| {
            self.known_managers().find(|p| p.node == id).map(|p| (p.node, p.address.clone()))
        };
        let sender = self.senders.get(&member).copied().or(self.added_by);
        sender.and_then(known).or_else(|| self.leader.clone())
    }

    /// Stores the managers and removed nodes from the leader's answer at log index `index`. The
    /// trusted CAs are replaced only if the answer's are at least as new.
    fn learn(
        &mut self,
        managers: Vec<ManagerContact>,
        removed: Vec<NodeId>,
        authorities: TrustedCas,
        index: u64,
    ) {
        (self.managers, self.removed) = (managers, removed);
        if (authorities.version, index) >= (self.authorities.version, self.authorities_at) {
            (self.authorities, self.authorities_at) = (authorities, index);
        }
    }

    /// Records that `node` sent a message as `member`, a member that is missing from the state.
    /// Keeps at most `MANAGERS_MAX` entries.
    pub(super) fn record_sender(&mut self, member: MemberId, node: NodeId) {
        if self.senders.len() >= MANAGERS_MAX && !self.senders.contains_key(&member) {
            self.senders.clear();
        }
        self.senders.insert(member, node);
    }

    /// Records that `member` sent a message at `now`. To bound the map, drops old entries once it
    /// holds `2 * MANAGERS_MAX` of them.
    pub(super) fn heard_member(&mut self, member: MemberId, now: u64) {
        if self.heard_at.len() >= 2 * MANAGERS_MAX && !self.heard_at.contains_key(&member) {
            self.heard_at.retain(|_, at| *at + MISSED_AFTER_MS > now);
        }
        self.heard_at.insert(member, now);
    }

    /// Returns the addresses to try for a report, in order, until a manager answers:
    /// - After a restart at a new address: this node's old address, to detect a cloned node.
    /// - The last known leader, and the managers from the last answer.
    /// - The Raft members in the state. `moved` has the new addresses of those that have moved.
    /// - The configured seed addresses.
    ///
    /// Omits this node's current address, duplicates and removed nodes.
    pub(super) fn report_addresses(
        &self,
        state: &State,
        config: &Config,
        moved: &MovedManagers,
        stale_check: &StaleMemberCheck,
    ) -> Vec<ManagerAddress> {
        // A member that has just started may be a clone that runs from a copied data folder. The
        // original node then still answers at the address in the state. Ask there first, because a
        // report to the leader could replace that address with the clone's.
        let is_checking_after_restart = stale_check.is_asking();
        let record = if is_checking_after_restart { state.nodes.get(&config.node) } else { None };
        let original = record.map(|record| ManagerAddress::to(record.id, record.address.clone()));
        let leader =
            self.leader.iter().map(|(node, address)| ManagerAddress::to(*node, address.clone()));
        let managers = self
            .managers
            .iter()
            .map(|contact| ManagerAddress::to(contact.node, contact.address.clone()));
        let members = state
            .servers()
            .filter(|peer| peer.member.is_some())
            .map(|peer| ManagerAddress::to(peer.id, moved.newest_address(peer)));

        let is_removed =
            |node: &NodeId| self.removed.contains(node) || state.removed.contains(node);
        let mut addresses: Vec<ManagerAddress> = Vec::new();
        for manager in original
            .into_iter()
            .chain(leader)
            .chain(managers)
            .chain(members)
            .chain(config.seeds.iter().cloned())
        {
            if manager.address != config.address
                && !addresses.contains(&manager)
                && !manager.node.as_ref().is_some_and(is_removed)
            {
                addresses.push(manager);
            }
        }
        // What a device has learned may be private addresses, so it tries its seeds first.
        if config.is_device {
            addresses.sort_by_key(|manager| manager.node.is_some());
        }
        addresses
    }

    /// Whether a member has sent no messages although it should have. This is weaker evidence of a
    /// failure than `is_silent`.
    pub(in crate::logic::replica) fn is_missed(
        &self,
        member: MemberId,
        state: &State,
        now: u64,
    ) -> bool {
        let quiet = self.heard_at.get(&member).is_none_or(|at| *at + MISSED_AFTER_MS <= now);
        self.is_silent(member, state, now)
            || quiet && self.leaderless_for_ms(now) >= LEADER_SILENT_MS
    }

    /// How long this member has been without a leader, in milliseconds.
    pub(in crate::logic::replica) fn leaderless_for_ms(&self, now: u64) -> u64 {
        self.leaderless_since.map_or(0, |since| now.saturating_sub(since))
    }

    pub(super) fn is_silent(&self, member: MemberId, state: &State, now: u64) -> bool {
        let at = state.node_of_member(member).and_then(|n| self.silent.get(&n.id));
        at.is_some_and(|at| *at + SILENT_FOR_MS > now)
    }

    /// Whether the node has recently reported that it is no Raft member, although this node's state
    /// still lists it as one.
    pub(super) fn runs_as_worker(&self, node: NodeId, now: u64) -> bool {
        self.former_members.get(&node).is_some_and(|at| *at + SILENT_FOR_MS > now)
    }

    /// Records that `node` has sent a report as a worker.
    pub(in crate::logic::replica) fn record_running_as_worker(
        &mut self,
        node: NodeId,
        state: &State,
        now: u64,
    ) {
        self.former_members.retain(|_, at| *at + SILENT_FOR_MS > now);
        if state.nodes.get(&node).is_some_and(|node| node.member.is_some()) {
            self.former_members.insert(node, now);
        }
    }

    pub(in crate::logic::replica) fn record_silent(&mut self, node: NodeId, now: u64) {
        self.silent.retain(|_, at| *at + SILENT_FOR_MS > now);
        self.silent.insert(node, now);
    }

    fn watch_leader(&mut self, is_leaderless: bool, now: u64) {
        self.leaderless_since = is_leaderless.then_some(self.leaderless_since.unwrap_or(now));
    }

    fn awaits_answer(&self, now: u64) -> bool {
        self.asked_at.is_some_and(|at| now < at + REPORT_FORGOTTEN_AFTER_MS)
    }

    fn begin_report(&mut self, leads: bool, now: Now) {
        (self.asked_at, self.sent) = (Some(now.mono), Some(now));
        self.report_again_at = None;
        self.next_report = now.mono + if leads { LEADER_ASKS_EVERY_MS } else { REPORT_INTERVAL_MS };
    }

    /// Records that a report with all lists is on its way to the leader of `term`.
    fn record_lists_sent(&mut self, term: u64) {
        self.conditions.record_sent(term);
        self.probes.unreached.record_sent(term);
        self.provider_checks.reported.record_sent(term);
        self.released.record_sent(term);
        self.troubles.record_sent(term);
        self.memory.record_sent(term);
        self.old_processes.record_sent(term);
    }

    /// Adds the duration of a report to the moving average, with a weight of one quarter.
    fn measure_round_trip(&mut self, sent_at: Option<u64>, now: u64) {
        if let Some(sent_at) = sent_at {
            let sample_ms = u32::try_from(now - sent_at).unwrap_or(u32::MAX);
            let average_ms = self.round_trip_ms.unwrap_or(sample_ms);
            self.round_trip_ms = Some(average_ms - average_ms / 4 + sample_ms / 4);
        }
    }
}

impl Replica {
    /// Handles the outcome of this node's report. `leader` is `None` if no leader was found, and
    /// `managers` is empty unless the leader itself answered. A full answer acknowledges the
    /// reported lists, and brings the node's `orders` (the tasks to run) and the CAs to trust.
    pub(in crate::logic::replica) fn handle_report_answered(
        &mut self,
        leader: Option<(NodeId, String)>,
        managers: Vec<ManagerContact>,
        removed: Vec<NodeId>,
        mut orders: NodeOrders,
        authorities: TrustedCas,
    ) {
        let sent_at = self.contact.asked_at.take();
        self.monitors.stale_data_check.report_ended(sent_at, leader.is_some());
        if managers.is_empty() && !self.hears_leader() {
            self.monitors.manager_search.report_failed(
                sent_at.unwrap_or(self.now.mono),
                self.now.mono,
                &mut self.outbox,
            );
        } else {
            self.monitors.manager_search.found_leader();
        }

        if self.config.is_device {
            let has_orders = leader.is_some() && !managers.is_empty();
            let pause_ms = self.contact.device_timing.pause_after(has_orders, self.config.boot);
            self.contact.next_report = self.now.mono + pause_ms;
            if !has_orders {
                self.tasks.handle_lost_contact();
            }
        }

        if leader.is_some() {
            self.contact.measure_round_trip(sent_at, self.now.mono);
            self.contact.leader = leader;
            // An answer that lists no managers contains no orders: it only names the leader.
            if !managers.is_empty() {
                self.contact.old_processes.handle_answer();
                self.contact.troubles.handle_answer();
                self.contact.conditions.handle_answer();
                self.contact.probes.unreached.handle_answer();
                self.contact.provider_checks.reported.handle_answer();
                self.contact.memory.handle_answer();
                self.contact.released.handle_answer();
                if let Some(ms) = orders.report_again_ms.take() {
                    self.contact.report_again_at.get_or_insert(self.now.mono.saturating_add(ms));
                }
                self.tasks.release(&orders.released_tasks.take().unwrap_or_default());
                if let Some(needs) = orders.memory_needs.take() {
                    self.contact.memory_needs = needs;
                }
                if orders.tables.is_none_or(|tables| !tables.are_left_out) {
                    self.contact.projects = orders.projects.take();
                }

                self.contact.answered_at = self.now.mono;
                self.contact.answered_by = self.contact.leader.as_ref().map(|(node, _)| *node);
                if let Some((leader, address)) = self.contact.leader() {
                    self.monitors.moved_managers.hear_leaders_address(
                        leader,
                        &address,
                        &self.state,
                        &self.raft,
                    );
                }

                // The leader grants a lease by echoing the report's wall-clock time. Accept it only
                // for the newest report, because a late answer may belong to an earlier one.
                if let Some(sent) = self.contact.sent.filter(|sent| orders.lease == Some(sent.wall))
                {
                    self.tasks.take_lease(sent, self.now);
                }
                let index = orders.index;
                self.tasks.handle_orders(orders);
                self.contact.learn(managers, removed, authorities, index);
            }
        }
    }

    fn hears_leader(&self) -> bool {
        self.raft.consensus().is_some_and(|consensus| {
            consensus.leader().is_some() && consensus.leader_silent_ms() <= LEADER_SILENT_MS
        })
    }

    /// The other node that leads, if this node has just heard from it.
    pub(in crate::logic::replica) fn followed_leader(&self) -> Option<NodeId> {
        let (leader, _) = self.leader_address()?;
        let is_heard =
            self.hears_leader() || self.now.mono <= self.contact.answered_at + LEADER_SILENT_MS;
        (is_heard && leader != self.config.node).then_some(leader)
    }

    /// Returns whether this node needs to send regular reports about itself.
    fn wants_to_report(&self) -> bool {
        // Raft is stopped while a snapshot repairs this node's copy of the state. A report would
        // then wrongly say that this node is no member.
        if self.raft.is_replacing_data() {
            return false;
        }
        // While this node is joining or leaving the Raft group, a report would misstate its
        // membership. But if its disk hangs meanwhile, only reports can show that it is alive.
        if self.raft.is_membership_changing() && !self.monitors.disks.is_stalled(self.now.mono) {
            return false;
        }

        let Some(consensus) = self.raft.consensus() else {
            // This node is a worker. It reports if it knows any address to send to.
            return !self.config.seeds.is_empty() || !self.contact.managers.is_empty();
        };
        let is_leader = self.leading.is_some();
        if is_leader {
            // Managers that this leader has lost contact with may have elected another leader. So
            // this leader sends reports to them, only to find that out from their answers.
            return possible_managers(&self.state, &self.config, is_leader).next().is_some();
        }
        self.follower_wants_to_report(consensus)
    }

    /// Returns whether a Raft member that does not lead needs to send reports. Normally it does
    /// not, because its Raft messages show that it is alive.
    fn follower_wants_to_report(&self, consensus: &RaftNode) -> bool {
        // After a restart, a member checks whether its data is stale. It sends reports to the other
        // nodes, whose answers say where their logs end. But it must first apply its whole stored
        // log, because only then does the state list those nodes.
        let restart_check = &self.monitors.stale_data_check;
        if restart_check.is_asking() {
            return self.applied.index() >= consensus.commit_index();
        }
        // Another member has committed entries that this one lacks.
        if restart_check.is_behind(&self.raft) {
            return true;
        }

        // A leader or a lone node has nobody to report to. Raft may have just elected this node,
        // before the daemon has taken up the leader's duties.
        let is_only_node = self.state.has_one_server();
        if consensus.is_leader() || is_only_node {
            return false;
        }
        // A node that waits for its disk sends no Raft messages.
        let waits_for_disk = self.monitors.disks.is_stalled(self.now.mono);
        self.has_news_for_leader(consensus.term())
            || self.has_lost_leader(consensus)
            || waits_for_disk
    }

    /// Whether this Raft member is out of contact with a leader, in at least one direction.
    fn has_lost_leader(&self, consensus: &RaftNode) -> bool {
        let now = self.now.mono;
        let receives_nothing = consensus.leader_silent_ms() > LEADER_SILENT_MS;

        // `is_silent` means that a recent attempt to reach that member has failed.
        let cannot_send = consensus
            .leader()
            .is_some_and(|leader| self.contact.is_silent(leader, &self.state, now));

        // A member whose elections keep failing may have been removed from the cluster. It can
        // learn this only from the answer to a report.
        let elections_keep_failing =
            self.contact.leaderless_since.is_some_and(|since| since + LEADER_SILENT_MS < now);
        receives_nothing || cannot_send || elections_keep_failing
    }

    /// Returns whether this Raft member must send a report to the leader of `term`, to pass on or
    /// get information that Raft messages do not carry.
    fn has_news_for_leader(&self, term: u64) -> bool {
        // A new member has no copy of the state yet, and so may lack the leader's address. The
        // answer to a report has that address.
        let has_no_state = self.applied.index() == 0;

        // This node has begun or ended a shutdown, and the state does not say so yet.
        let has_unrecorded_shutdown = || self.own_shutdown_change().is_some();
        let has_unrecorded_reboot =
            || self.state.boot_change(self.config.node, self.config.machine_boot).is_some();

        has_no_state
            // Tasks here run as the daemon's own Unix user, so the status must show a warning.
            || self.must_report_task_user()
            || has_unrecorded_shutdown()
            || has_unrecorded_reboot()
            // This node has observed something new, such as a full disk.
            || self.has_unreported_findings(term)
            || self.is_own_record_outdated()
    }

    /// Whether the leader has yet to learn that this node's tasks run as the daemon's own Unix
    /// user, as they did in former releases. The leader warns about that in the status.
    fn must_report_task_user(&self) -> bool {
        if self.config.task_users != TaskUsers::Former {
            return false;
        }
        let Some((leader, _address)) = self.leader_address() else { return false };
        // Every report has this fact, so a leader that has answered any report knows it.
        self.contact.answered_by != Some(leader)
    }

    /// Whether this node has observed something that the leader of `term` does not know
    /// yet. These observations are not replicated, so each new leader must be sent them
    /// again.
    fn has_unreported_findings(&self, term: u64) -> bool {
        let contact = &self.contact;
        // A kernel without the memory cgroup controller must be reported once in each term.
        let must_report_kernel =
            self.config.lacks_memory_controller && !contact.old_processes.is_told(term);
        must_report_kernel
            || contact.old_processes.is_news(term)
            || contact.troubles.is_news(term)
            || contact.conditions.is_news(term)
            || contact.probes.unreached.is_news(term)
            || contact.provider_checks.reported.is_news(term)
            || contact.memory.is_news(term)
            || contact.released.is_news(term)
    }

    /// Whether this node's record in the replicated state no longer matches its
    /// machine, its configuration or its certificate.
    fn is_own_record_outdated(&self) -> bool {
        let (state, config) = (&self.state, &self.config);
        state.architecture_change(config.node, &config.architecture).is_some()
            || state.hostname_change(config.node, &config.hostname).is_some()
            || state.offer_change(config.node, &config.offer).is_some()
            || state.docker_change(config.node, self.contact.docker.as_deref()).is_some()
            || own_update(state, config).is_some()
            || own_description(state, config) != DescriptionChange::default()
            || self.trust.certificate_status_update(state, config).is_some()
    }

    /// Sends a report with this node's properties, tasks and conditions, if one is due and no
    /// earlier report awaits its answer. Reports show the leader that a node is alive, and their
    /// answers tell the node which tasks to run.
    pub(in crate::logic::replica) fn send_report_if_due(&mut self) {
        let leaderless = self.raft.consensus().is_some_and(|c| c.leader().is_none());
        self.contact.watch_leader(leaderless, self.now.mono);
        if self.hears_leader() {
            self.monitors.manager_search.found_leader();
        }
        if self.config.is_device && self.contact.report_again_at.is_none() {
            self.contact.report_again_at =
                self.contact.device_timing.news_due(self.own_report(), self.now);
        }
        if self.outbox.has_stopped()
            || self.contact.awaits_answer(self.now.mono)
            || self.report_due().is_none_or(|at| self.now.mono < at)
        {
            return;
        }

        self.contact.begin_report(self.leading.is_some(), self.now);
        let term = self.raft.consensus().map_or(0, |consensus| consensus.term());
        self.contact.record_lists_sent(term);
        self.tasks.record_reported(self.now.mono);
        let report = self.own_report();
        if self.config.is_device {
            self.contact.device_timing.record_sent(report.clone(), self.now);
        }

        // A leader has no other leader to look for, so it sends its report only to `others`.
        let try_in_order = if report.is_leader {
            Vec::new()
        } else {
            self.contact.report_addresses(
                &self.state,
                &self.config,
                &self.monitors.moved_managers,
                &self.monitors.stale_data_check,
            )
        };
        self.outbox.push(Effect::Report {
            report,
            try_in_order,
            others: self
                .monitors
                .manager_search
                .invitations()
                .chain(possible_managers(&self.state, &self.config, self.leading.is_some()))
                .collect(),
        });
    }

    /// Returns the report that this node would send now.
    fn own_report(&self) -> NodeReport {
        let mut conditions = self.contact.conditions.list().to_vec();
        conditions.extend_from_slice(self.contact.probes.unreached.list());
        conditions.extend_from_slice(self.contact.provider_checks.reported.list());
        NodeReport {
            node: self.config.node,
            boot: self.config.boot,
            address: self.config.address.clone(),
            cpus: self.config.cpus,
            memory: self.config.memory,
            feature_level: self.config.reported_feature_level(),
            member: self.raft.member(),
            tasks: self.tasks.seen(),
            round_trip_ms: self.contact.round_trip_ms,
            certificate_status: self.trust.certificate_status().unwrap_or_default(),
            wall_ms: self.now.wall,
            task_users: self.config.task_users,
            lacks_memory_controller: self.config.lacks_memory_controller,
            tables_edition: self.tasks.edition(),
            released_tasks: self.contact.released.list().to_vec(),
            offer: Box::new(self.config.offer),
            architecture: self.config.architecture.clone(),
            hostname: self.config.hostname.clone(),
            time_zone: self.config.time_zone.clone(),
            machine_boot: self.config.machine_boot,
            name: self.config.name.clone(),
            labels: self.config.labels.clone(),
            unreachable_managers: Vec::new(),
            applied: self.tasks.newest_index(self.applied.index()),
            is_leader: self.leading.is_some(),
            is_departing: self.departs(),
            is_shutting_down: self.is_shutting_down(),
            is_duplicate: false,
            is_at_device_port: false,
            source: None,
            state: self.state_facts().map(Box::new),
            troubles: self.contact.troubles.list().to_vec(),
            conditions,
            memory_use: self.contact.memory.list().last().cloned().map(Box::new),
            docker: self.contact.docker.clone(),
            old_processes: self.contact.old_processes.list().to_vec(),
        }
    }

    /// Returns when the node must wake up to send a report, or to stop waiting for an answer.
    pub(in crate::logic::replica) fn contact_deadline(&self) -> Option<u64> {
        let due = self.report_due()?;
        Some(self.contact.asked_at.map_or(due, |at| at + REPORT_FORGOTTEN_AFTER_MS))
    }

    /// Returns when to send the next report, if one is needed: to stay in contact, to renew a
    /// lease, or because the state of a task has changed.
    fn report_due(&self) -> Option<u64> {
        // If the disk counts as dead, stop reporting. The leader then declares this node lost, so
        // that its volumes can fail over.
        if self.monitors.disks.is_dead(self.now.mono) {
            return None;
        }
        if self.config.is_device && self.tasks.is_removed() {
            return None;
        }
        let routine_due = self.wants_to_report().then_some(self.contact.next_report);
        if self.contact.device_timing.is_cut_off() {
            return routine_due;
        }

        // While this node is joining or leaving the Raft group, a report would misstate its
        // membership. So send none for leases or tasks. `wants_to_report` has already decided
        // whether a routine one is needed, to show that a node with a slow disk is alive.
        if self.raft.is_membership_changing() {
            return routine_due;
        }

        // A task whose volume can fail over runs only while this node has a lease, a time-limited
        // permission from the leader. This node renews its lease by sending a report, unless it is
        // the leader itself.
        let lease_due = if self.leading.is_none() {
            self.tasks.supervisor().lease_due().map(|at| at.max(self.contact.next_report))
        } else {
            None
        };
        // When to report that one of this node's tasks has changed its state.
        let task_change_due = self.tasks.news_due(&self.state, &self.config, &self.raft);
        let extra_due = if self.leading.is_none() && !self.raft.is_replacing_data() {
            self.contact.report_again_at
        } else {
            None
        };
        [routine_due, task_change_due, lease_due, extra_due].into_iter().flatten().min()
    }

    /// The leader and its address, as far as this node knows.
    pub(in crate::logic::replica) fn leader_address(&self) -> Option<(NodeId, String)> {
        match self.raft.consensus() {
            Some(consensus) => {
                // A learner never starts an election, so raft-rs would keep reporting a dead leader
                // for ever. To prevent that, check that the leader has sent a message recently.
                let heard =
                    consensus.is_leader() || consensus.leader_silent_ms() <= LEADER_SILENT_MS;
                if !heard {
                    return None;
                }
                let leader = self.state.node_of_member(consensus.leader()?)?;
                Some((leader.id, self.monitors.moved_managers.newest_address(leader)))
            }
            None => self.contact.leader(),
        }
    }
}

/// Returns the id, address and public key of each node that is a member of the Raft `group`.
pub(in crate::logic::replica) fn peers_in(
    group: &Membership,
    state: &State,
) -> Vec<ManagerContact> {
    let managers = state.servers().filter(|node| node.member.is_some_and(|m| group.contains(m)));
    managers
        .map(|node| ManagerContact {
            node: node.id,
            address: node.address.clone(),
            public_key: node.public_key.clone(),
        })
        .collect()
}
