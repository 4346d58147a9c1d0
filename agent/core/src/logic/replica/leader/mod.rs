//! Runs the leader's reconciliation loop. Each round is called a *plan*: the leader compares the
//! desired state with what it has observed, proposes commands for the Raft log, and makes calls to
//! other nodes and to the cloud provider.

mod calls;

use super::{
    Config, Replica,
    cluster::{
        backup::BackupUploads,
        node_description::{own_description, own_update},
        old_data::OutdatedNodes,
        own_seat::LocalRaft,
        state_mismatches::StateMismatches,
    },
    config::authority,
    devices::waking::DeviceAnswers,
    heartbeat::Heartbeat,
    proposals::{ProposeError, forget_clients},
    reports::ReportRateLimits,
    volumes::copies::PendingCopyOrder,
};
use crate::logic::{
    notices::Notices,
    plan::{self, CallKey, Decision, LeaderObservations, PlanInput},
    state::State,
};
use disco_model::{
    base::ids::{MemberId, NodeId},
    cluster::node::{NodeRecord, NodeState, TaskUsers},
    command::Command,
    io::{Effect, LogLevel},
    services::{runner::OldProcess, task::TaskNumber},
    trouble::NodeTrouble,
};
use std::collections::{BTreeMap, BTreeSet};

const PLAN_EVERY_MS: u64 = 500;
/// How long a plan is allowed to be delayed. The node usually wakes up within this time anyway to
/// send heartbeats, which saves a separate wake-up for the plan.
const PLAN_WAITS_MS: u64 = 200;
/// Each node beyond this number adds a millisecond to the minimum pause between two plans. A plan
/// scans the whole cluster, so planning after every report would take quadratic time.
const NODES_WITHOUT_PAUSE: usize = 16;
/// For that pause, this many devices count as one node, because they rarely report.
const DEVICES_PER_PAUSE_MS: usize = 4;
/// Each starting or stopping task beyond this number adds a millisecond to the pause between plans,
/// up to a limit. One plan then handles the changes of many tasks.
const CHANGING_TASKS_WITHOUT_PAUSE: usize = 40;
const PAUSE_FOR_TASKS_MS_MAX: usize = 100;
/// The pause for changing tasks is multiplied by the number of services divided by this value,
/// because more services make a plan more expensive.
const SERVICES_PER_PAUSE: usize = 50;

pub(super) struct LeaderState {
    term: u64,
    /// When this node became the leader.
    pub(super) since: u64,
    pub(super) old_data: OutdatedNodes,
    pub(super) state_comparisons: StateMismatches,
    pub(super) observed: LeaderObservations,
    /// Log index of this term's first entry, `Command::Leading`. Until that entry is applied, the
    /// state may lack decisions of earlier leaders, so the leader does not plan yet.
    begins_at: Option<u64>,
    /// Log index of this leader's newest proposal: the next plan waits until it is applied.
    proposed_to: u64,
    plan_soon: bool,
    planned_at: u64,
    pause_ms: u64,
    /// Log index of the newest `ClockSetBack` entry: other commands are not proposed until that
    /// entry is applied.
    clock_correction_index: u64,
    /// How many more log entries the reports of other nodes may cause.
    pub(super) rate_limits: ReportRateLimits,
    pub(super) devices: DeviceAnswers,
    /// Nodes that are configured with labels that their token does not allow, each with the reason
    /// as text.
    pub(super) refused_labels: BTreeMap<NodeId, String>,
    /// The processes that still run an old program, as reported by each other node. No list is
    /// empty.
    pub(super) old_processes: BTreeMap<NodeId, Vec<OldProcess>>,
    pub(super) troubles: BTreeMap<NodeId, Vec<NodeTrouble>>,
    /// The `NodeReport::released_tasks` of each other node. No set is empty.
    pub(super) releases: BTreeMap<NodeId, BTreeSet<TaskNumber>>,
    /// The public names whose newest order did not depend on the check that they lead here.
    pub(super) unchecked_orders: BTreeSet<String>,
    /// Since when the order for each of these public names has waited for the zone's name servers.
    pub(super) name_server_waits: BTreeMap<String, u64>,
    /// The other nodes whose memory controller is off.
    pub(super) without_memory_limits: Vec<NodeId>,
    /// Commands that other modules asked for. The next plan proposes them.
    queued: Vec<Command>,
    pub(super) notices: Notices,
    pub(super) heartbeat: Heartbeat,
    pub(super) uploads: BackupUploads,
    /// The pending backup and restore orders, keyed by the number in their `CallKey::CopyVolume`.
    pub(super) backup_orders: BTreeMap<u64, PendingCopyOrder>,
    /// The queued commands that record the success of such an order, each with its call.
    pub(super) finished_copies: Vec<(Command, CallKey)>,
}

impl LeaderState {
    /// Creates the in-memory state of a node that has just become the leader of `term`. The new
    /// leader has proposed nothing and has heard from no node yet, so most fields start empty.
    ///
    /// `clock_correction` is the index of a log entry that sets the cluster's clock back, if such
    /// an entry is waiting to be applied. Other proposals must wait for that entry.
    fn new(term: u64, clock_correction: Option<u64>, config: &Config, now: u64) -> LeaderState {
        let mut observed = LeaderObservations::new(now);
        // `pace` limits how often the cloud provider is asked for its list of machines.
        observed.polling = config.pace;
        // Other nodes report which Unix users run their tasks. The leader records its own directly.
        observed.runs_tasks_as(config.node, config.task_users);
        LeaderState {
            term,
            since: now,
            old_data: OutdatedNodes::default(),
            state_comparisons: StateMismatches::default(),
            observed,
            uploads: BackupUploads::default(),
            backup_orders: BTreeMap::new(),
            finished_copies: Vec::new(),
            begins_at: None,
            proposed_to: 0,
            plan_soon: true,
            planned_at: 0,
            pause_ms: 0,
            clock_correction_index: clock_correction.unwrap_or(0),
            rate_limits: ReportRateLimits::default(),
            devices: DeviceAnswers::default(),
            refused_labels: BTreeMap::new(),
            old_processes: BTreeMap::new(),
            troubles: BTreeMap::new(),
            releases: BTreeMap::new(),
            unchecked_orders: BTreeSet::new(),
            name_server_waits: BTreeMap::new(),
            without_memory_limits: Vec::new(),
            queued: Vec::new(),
            heartbeat: Heartbeat::default(),
            notices: Notices::new(config.timings.notice_after_ms),
        }
    }

    /// Whether the call with this id was made in this leader's current term (see `call_id`).
    pub(super) fn has_made(&self, id: u64) -> bool {
        self.term == id >> 32
    }

    pub(super) fn may_call(&self, key: CallKey, now: u64) -> bool {
        self.observed.may_call(key, now)
    }

    /// If `command` records a finished backup, restore or step of a move, returns the key of its call.
    fn take_finished_copy(&mut self, command: &Command) -> Option<CallKey> {
        let (_, key) = *self.finished_copies.iter().find(|(it, _)| it == command)?;
        self.finished_copies.retain(|(it, _)| it != command);
        Some(key)
    }

    /// Postpones the next plan until this entry is applied.
    pub(super) fn holds_plan_until(&mut self, index: u64) {
        self.proposed_to = self.proposed_to.max(index);
    }

    /// Records whether the node can reach this leader at the address that the leader advertises.
    pub(super) fn record_way_back(&mut self, node: NodeId, has_way_back: bool, now: u64) {
        self.observed.record_reaches_leader(node, has_way_back, now);
    }

    /// Whether this leader has tried to call the node, and could not. It never calls a device.
    pub(super) fn cannot_call(&self, node: &NodeRecord) -> bool {
        node.is_device() || self.observed.reach().obstacle(node).is_some()
    }

    /// Records a node's report that it is no longer the Raft member `member`.
    pub(super) fn record_member_left(&mut self, member: MemberId) {
        self.observed.member_removed(member);
        self.plan_soon = true;
    }

    /// Records the part of a node's report that is not in the replicated state.
    pub(super) fn record_report(
        &mut self,
        node: NodeId,
        round_trip_ms: Option<u32>,
        task_users: TaskUsers,
    ) {
        if let Some(ms) = round_trip_ms {
            self.observed.record_round_trip(node, ms);
        }
        self.observed.runs_tasks_as(node, task_users);
    }

    /// Adds the term to the id, so that an answer to a call from an earlier term does not match a
    /// call of this term.
    pub(super) fn call_id(&self, id: u64) -> u64 {
        (self.term << 32) | (id & 0xffff_ffff)
    }

    /// Brings the observations up to date for a plan, and sets the minimum pause before the next
    /// one. Returns the queued commands that the plan must propose. Commands that exceed their rate
    /// limit are dropped.
    fn begin_plan(&mut self, state: &State, raft: &LocalRaft, now: u64) -> Vec<Command> {
        self.plan_soon = false;
        self.planned_at = now;
        self.pause_ms = Self::pause_between_plans_ms(state);

        // Update the timers that depend on the state, such as those of rolling updates.
        self.observed.watch(state, now);
        if let Some(consensus) = raft.consensus() {
            let group = consensus.membership();
            // Note since when all nodes have supported this feature level. An upgrade finishes only
            // after that has been so for a while.
            let supported_level = plan::common_feature_level(state, &group);
            self.observed.watch_feature_level(supported_level, now);
            // Note since when the voters have been the same. One is swapped only after a quiet
            // period.
            self.observed.watch_voters(group.voters, now);
        }
        self.queued.drain(..).filter(|command| self.rate_limits.take(command, state, now)).collect()
    }

    /// Returns the minimum pause between two plans. A plan scans the whole cluster, so a large or
    /// busy cluster pauses longer, and one plan then handles many changes.
    fn pause_between_plans_ms(state: &State) -> u64 {
        // Each starting or stopping task above a threshold adds 1 ms, up to a limit.
        let unfinished_tasks = state.tasks.values().filter(|task| !task.last_report.state.ended());
        let changing_tasks =
            unfinished_tasks.filter(|task| !task.should_run || !task.started).count();
        let excess_tasks = changing_tasks.saturating_sub(CHANGING_TASKS_WITHOUT_PAUSE);
        let base_pause_ms = excess_tasks.min(PAUSE_FOR_TASKS_MS_MAX);

        // Many services multiply that pause, up to the interval of the periodic plans.
        let service_factor = (state.services.len() / SERVICES_PER_PAUSE).max(1);
        let task_pause_ms = (base_pause_ms * service_factor).min(PLAN_EVERY_MS as usize);

        // Likewise, each node above a threshold counts 1 ms. The longer of the two pauses applies.
        let nodes = state.servers().count() + state.devices().count() / DEVICES_PER_PAUSE_MS;
        let node_pause_ms = nodes.saturating_sub(NODES_WITHOUT_PAUSE);
        node_pause_ms.max(task_pause_ms) as u64
    }

    /// Queues a command for the next plan to propose, and requests that plan. An equal command that
    /// is already queued is replaced.
    fn queue(&mut self, command: Command) {
        // A node's newer report about its tasks replaces the older one.
        let reporter = |queued: &Command| {
            if let Command::TaskSeen { node, .. } = queued { Some(*node) } else { None }
        };
        self.queued.retain(|queued| {
            *queued != command
                && (reporter(queued).is_none() || reporter(queued) != reporter(&command))
        });
        self.queued.push(command);
        self.plan_soon = true;
    }

    /// Returns the monotonic time at which the node must wake up to plan, or `None` while the plan
    /// waits for log entries. `applied` is the index of the last applied entry.
    pub(super) fn deadline(&self, applied: u64, now: u64) -> Option<u64> {
        // The next plan waits for the leader's pending entries. It starts as soon as they are
        // applied, so it needs no deadline.
        if applied < self.begins_at?.max(self.proposed_to) {
            return None;
        }
        if self.plan_soon && now < self.planned_at + self.pause_ms {
            return Some(self.planned_at + self.pause_ms);
        }
        Some(self.planned_at.max(now.saturating_sub(PLAN_EVERY_MS)) + PLAN_EVERY_MS + PLAN_WAITS_MS)
    }
}

impl Replica {
    /// Creates or drops the leader's state when Raft's leadership or term has changed. A node that
    /// stops leading fails its pending requests.
    pub(super) fn check_leadership(&mut self) {
        // Both terms are `None` if this node does not lead.
        let leading_consensus = self.raft.consensus().filter(|consensus| consensus.is_leader());
        let current_term = leading_consensus.map(|consensus| consensus.term());
        let previous_term = self.leading.as_ref().map(|leader_state| leader_state.term);
        if previous_term == current_term {
            return;
        }

        if let Some(former) = self.leading.take() {
            // Keep the estimates of the tasks' memory needs, in case this node is elected again.
            self.contact.memory_needs.clone_from(former.observed.memory.needs());
            self.fail_all("this node is no longer the leader");
            // Backup buckets have no lock, so only the leader may prune them or write to them.
            // This effect stops any such work on this node.
            self.outbox.push(Effect::LeaveRepositories);
            self.outbox.log(LogLevel::Info, "this node is no longer the leader".into());
        }
        if let Some(term) = current_term {
            self.start_leading(term);
        }
    }

    /// Creates the leader's state after this node has won the election for `term`.
    fn start_leading(&mut self, term: u64) {
        self.outbox.log(LogLevel::Info, format!("this node is the leader in term {term}"));
        // The cluster has a shared clock. If that stays ahead of most voters' own clocks for a
        // while, the leader sets it back. Restart the timer for that.
        self.time.restart_measurement();

        // The log may have an unapplied entry that sets the clock back. New proposals must wait
        // until that entry is applied.
        let is_clock_correction = |command: &Command| matches!(command, Command::ClockSetBack(_));
        let correction_index = self.raft.find_unapplied(is_clock_correction, self.applied.index());
        let mut leading = LeaderState::new(term, correction_index, &self.config, self.now.mono);

        // The scheduler needs an estimate of each task's memory use. Start with the previous
        // leader's estimates, which are kept in `contact`, the record of this node's exchanges with
        // leaders.
        let needs = std::mem::take(&mut self.contact.memory_needs);
        leading.observed.memory = plan::MemoryObservations::inheriting(needs);

        // Add the latest measurement of this node's own memory use, if there is one.
        if let Some(local_memory) = self.contact.memory.list().first() {
            leading.observed.memory.set(self.config.node, local_memory.clone());
        }
        self.leading = Some(leading);
    }

    /// On the leader, runs the plan if it is due: compares the desired state with the actual one,
    /// and carries out the resulting decisions. Returns true if Raft was given new work.
    pub(super) fn lead(&mut self) -> bool {
        // After an upgrade, a node whose program is not confirmed yet lets another voter lead.
        if self.leading.is_some() && self.raft.gives_up_leadership(&self.config) {
            return false;
        }

        // A term begins with a `Leading` entry. Propose that entry before any plan.
        let Some(leading) = &self.leading else { return false };
        let Some(begins_at) = leading.begins_at else {
            // Correct the clock first: the term's first entry must carry the time that most clocks
            // show, even if all nodes were off for a long time.
            self.time.correct_clock(
                &self.state,
                &self.config,
                &self.raft,
                self.now,
                &mut self.outbox,
            );
            let proposed = self.propose(None, None, Command::Leading(self.config.node));
            let leading = self.leading.as_mut().expect("checked above");
            leading.begins_at = proposed.ok().map(|(_, index)| index);
            return leading.begins_at.is_some();
        };

        // Wait until a plan is due and this leader's earlier proposals are applied.
        let pause_ms = if leading.plan_soon { leading.pause_ms } else { PLAN_EVERY_MS };
        let is_due = leading.planned_at + pause_ms <= self.now.mono;
        if !is_due || self.applied.index() < begins_at.max(leading.proposed_to) {
            return false;
        }

        if let Some(correction) = self.time.correct_clock(
            &self.state,
            &self.config,
            &self.raft,
            self.now,
            &mut self.outbox,
        ) {
            return self.set_clock_back(correction);
        }

        self.record_own_observations();

        // Make the plan, then add the queued commands and the leader's own updates.
        let Some(leading) = &mut self.leading else { return false };
        let queued = leading.begin_plan(&self.state, &self.raft, self.now.mono);
        let mut decisions = self.with_plan_input(plan::decide).unwrap_or_default();
        self.add_routine_commands(&mut decisions, queued);

        self.continue_key_distribution();
        let mut proposed = false;
        for decision in decisions {
            let mut finished_copy = None;
            if let (Decision::Propose(command), Some(leading)) = (&decision, &mut self.leading) {
                leading.observed.proposed(command, self.now.mono);
                finished_copy = leading.take_finished_copy(command);
            }
            let is_accepted = self.execute(decision);
            proposed |= is_accepted;

            // The next plan waits until the copy's outcome is applied, so it cannot repeat the same
            // work, and needs no delay before the next step.
            if is_accepted && let (Some(key), Some(leading)) = (finished_copy, &mut self.leading) {
                leading.observed.succeeded(key);
            }
        }
        self.lift_rates_of_awaited_backups();

        self.monitors.manager_search.invite_lost_nodes(
            &self.state,
            &self.config,
            self.now.mono,
            &mut self.outbox,
        );
        self.send_heartbeat();
        self.notify();
        self.upload_backup();
        proposed
    }

    /// Records for the next plan what the leader knows about its own node. Other nodes send such
    /// facts in their reports, but the leader sends no report to itself.
    fn record_own_observations(&mut self) {
        self.record_ports_in_use();
        self.record_own_departure();
        self.record_wrong_dates();
        let Some(leading) = &mut self.leading else { return };
        let (node, now) = (self.config.node, self.now.mono);

        let failed_self_tests = self.contact.conditions.list().to_vec();
        leading.observed.conditions.set(node, failed_self_tests, now);

        // Find the tasks that the state records as running here, but that this node does not have.
        let actual_tasks = self.tasks.seen();
        leading.observed.unconfirmed.record_reports(&self.state, node, &actual_tasks, now);
    }

    /// Records whether the leader is shutting down and wants to hand its Raft vote to another node.
    fn record_own_departure(&mut self) {
        let is_departing = self.departs();
        if let Some(leading) = &mut self.leading {
            leading.observed.hear_departure(self.config.node, is_departing, self.now.mono);
        }
    }

    /// Records which machines may have a wrong date. A machine without a hardware clock boots with
    /// a date in the past, until NTP corrects it.
    fn record_wrong_dates(&mut self) {
        let Some(leading) = &mut self.leading else { return };
        // The leader itself may still be waiting for NTP.
        leading.observed.is_time_in_doubt =
            self.time.awaits_time_server(&self.state, &self.config, &self.raft, self.now);
        // Backups on these nodes must wait, because they would get a wrong date.
        leading.observed.old_dates =
            self.time.nodes_with_old_date(&self.state, &self.config, &self.raft, self.now);
    }

    /// Appends to a plan's `decisions` the `queued` commands, and the leader's housekeeping. Each
    /// source below yields a command only if the state needs one.
    fn add_routine_commands(&self, decisions: &mut Vec<Decision>, queued: Vec<Command>) {
        decisions.extend(
            queued
                .into_iter()
                // Record status changes of the tasks on this node.
                .chain(self.tasks.own_news(&self.state, &self.config, self.is_caught_up_leader()))
                // Issue certificates to the tasks that deploy from Git.
                .chain(super::projects::deploy_certificates::deploy_certificate_commands(
                    &self.state,
                    &self.config,
                ))
                // Create the secrets whose values the cluster generates.
                .chain(super::projects::generated_secrets::generate_missing(
                    &self.state,
                    &self.config,
                ))
                // Record how much of this machine's resources the cluster may use.
                .chain(self.state.offer_change(self.config.node, &self.config.offer))
                // Record a shutdown or a reboot of this machine.
                .chain(self.own_shutdown_change())
                .chain(self.state.boot_change(self.config.node, self.config.machine_boot))
                // Update this node's address, CPU count, memory and feature level.
                .chain(own_update(&self.state, &self.config))
                // Update its name, labels, architecture, host name, Docker and time zone.
                .chain(own_description(&self.state, &self.config).command)
                .chain(self.state.architecture_change(self.config.node, &self.config.architecture))
                .chain(self.state.hostname_change(self.config.node, &self.config.hostname))
                .chain(self.state.docker_change(self.config.node, self.contact.docker.as_deref()))
                .chain(self.state.zone_change(self.config.node, &self.config.time_zone))
                .chain(self.trust.certificate_status_update(&self.state, &self.config))
                // Drop old entries from the table that detects repeated client requests.
                .chain(forget_clients(&self.state, &self.config, &self.time, self.now.mono))
                .map(Decision::Propose),
        );
    }

    /// Proposes `correction`, which sets the cluster's time back, and holds back other commands
    /// until it is applied. Returns whether Raft accepted it.
    fn set_clock_back(&mut self, correction: Command) -> bool {
        let proposed = self.execute(Decision::Propose(correction));
        if proposed && let Some(leading) = self.leading.as_mut() {
            leading.clock_correction_index = leading.proposed_to;
        }
        proposed
    }

    /// Whether a `ClockSetBack` entry is waiting to be applied. Any command proposed during that
    /// wait would get a timestamp from before the correction, and would move the cluster's time
    /// ahead again.
    pub(super) fn is_setting_clock_back(&self) -> bool {
        self.leading
            .as_ref()
            .is_some_and(|leading| leading.clock_correction_index > self.applied.index())
    }

    /// Carries out one decision of the plan. Returns true if Raft was given new work: a command, a
    /// membership change or a transfer of leadership.
    pub(super) fn execute(&mut self, decision: Decision) -> bool {
        match decision {
            // Do not raise the feature level while a join is waiting to be applied, because the
            // joining node may run an older program that cannot read the newer commands.
            Decision::Propose(Command::FeatureLevelRaise(_))
                if self
                    .raft
                    .find_unapplied(
                        |command| matches!(command, Command::Join { .. }),
                        self.applied.index(),
                    )
                    .is_some() =>
            {
                false
            }
            Decision::Propose(command) => {
                let level = command.feature_level();
                let is_launch = matches!(command, Command::Launch { .. });
                match self.propose(None, None, command) {
                    Ok((_, index)) => {
                        if let Some(leading) = &mut self.leading {
                            leading.holds_plan_until(index);
                            if is_launch {
                                leading.observed.launches.proposed(index);
                            }
                        }
                        true
                    }
                    // This is a bug in the plan. The plan must check `State::allows` first, because
                    // otherwise it plans the same command again and again.
                    Err(ProposeError::NotYet) => {
                        self.outbox.log(
                            LogLevel::Error,
                            format!(
                                "internal error: the plan contains a command of feature level \
                                 {level}, which the cluster does not allow yet"
                            ),
                        );
                        false
                    }
                    Err(_) => false,
                }
            }
            Decision::Change(change) => {
                let Some(consensus) = self.raft.consensus_mut() else { return false };
                let accepted = consensus.propose_change(&change).is_ok();
                if accepted {
                    self.outbox
                        .log(LogLevel::Info, format!("proposed the membership change {change:?}"));
                }
                accepted
            }
            Decision::Transfer(member) => {
                if let Some(consensus) = self.raft.consensus_mut().filter(|c| !c.is_transferring())
                {
                    consensus.transfer(member);
                    return true;
                }
                false
            }
            Decision::Call(call) => {
                self.call(call);
                false
            }
        }
    }

    /// On the leader, records that `node` has sent a message. If the node is joining or lost,
    /// requests a plan, which can update its state. Otherwise resets the back-off for starting its
    /// machine, which is evidently running.
    pub(super) fn heard(&mut self, node: NodeId) {
        let Some(leading) = &mut self.leading else { return };
        leading.observed.hear(node, self.now.mono);
        let Some(record) = self.state.nodes.get(&node) else { return };
        if matches!(record.state, NodeState::Joining | NodeState::Lost) {
            leading.plan_soon = true;
        } else if let Some(instance) = self.state.instance_of(node) {
            leading.observed.succeeded(CallKey::Start(instance.operation));
        }
    }

    /// Records that a message to `node` could not be delivered. Tells Raft, and notes the node as
    /// silent. A leader also reconciles the cluster soon if the node was reachable until now.
    pub(super) fn handle_unreachable(&mut self, node: NodeId) {
        // This has one element if the node is a Raft member, and none otherwise.
        let members: Vec<MemberId> =
            self.state.nodes.get(&node).and_then(|n| n.member).into_iter().collect();
        if let Some(consensus) = self.raft.consensus_mut() {
            for member in members {
                consensus.unreachable(member);
            }
        }
        self.contact.record_silent(node, self.now.mono);
        if let Some(leading) = &mut self.leading {
            if !leading.observed.is_unreachable(node) {
                leading.plan_soon = true;
            }
            leading.observed.set_unreachable(node);
        }
    }

    /// Whether this node leads and has applied everything that earlier leaders decided.
    pub(super) fn is_caught_up_leader(&self) -> bool {
        self.leading.as_ref().and_then(|l| l.begins_at).is_some_and(|at| self.applied.index() >= at)
    }

    /// Called when an administrator wants to remove this leader's node. The plan then makes another
    /// node a voter that can take over.
    pub(super) fn ask_to_step_down(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.observed.ask_to_step_down(self.now.mono);
            leading.plan_soon = true;
        }
    }

    pub(super) fn plan_soon(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.plan_soon = true;
        }
    }

    pub(super) fn plans_soon(&self) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.plan_soon)
    }

    pub(super) fn propose_soon(&mut self, command: Command) {
        if let Some(leading) = &mut self.leading {
            leading.queue(command);
        }
    }

    /// Runs `f` on the leader's planning input. `None` if this node does not lead.
    pub(super) fn with_plan_input<T>(&self, f: impl Fn(&PlanInput) -> T) -> Option<T> {
        let leading = self.leading.as_ref()?;
        let consensus = self.raft.consensus()?;
        let caught_up = |member| consensus.is_caught_up(member);
        Some(f(&PlanInput {
            state: &self.state,
            membership: &consensus.membership(),
            observed: &leading.observed,
            me: self.config.node,
            now: self.now,
            clock: self.time.clock(),
            lost_after_ms: self.config.timings.lost_after_ms,
            // How long the voters must be unchanged before one is swapped for a better node.
            swap_after_ms: self.config.timings.swap_after_ms,
            join_expires_ms: self.config.timings.join_expires_ms,
            // After an upgrade, a downgrade stays possible for this long. Then the upgrade
            // finishes.
            upgrade_finishes_after_ms: self.config.timings.older_programs_ms,
            has_provider: self.config.has_provider,
            // Where TLS certificates are ordered, and how long to wait after each failed order.
            authority: authority(&self.state, &self.config),
            order_waits_ms: self.config.timings.order_waits_ms,
            caught_up: &caught_up,
        }))
    }
}
