//! Manages this node's tasks. Gets the node's *orders* (the list of tasks that it must run), passes
//! them to the supervisor, which decides when to start and stop each task, and reports the tasks'
//! state to the cluster until the cluster's record is correct.
//!
//! A worker gets its orders in the leader's answer to a report. A Raft member reads them from its
//! own copy of the state, which may be old after a restart. So it too asks the leader first, and
//! uses its copy only once that has reached the log index in the answer.
//!
//! The latest orders are saved on disk. A daemon that starts and finds no manager follows them
//! after a while. Until then, running tasks keep running, but tasks that end are not started again.

use super::{images::NodeImages, saved_orders::SavedOrders};
use crate::logic::{
    plan::services::fixed_ports::FixedPorts,
    replica::{
        Config, Replica, cluster::own_seat::LocalRaft, devices::kept_inputs::keep_inputs,
        outbox::Outbox,
    },
    state::State,
    supervisor::TaskSupervisor,
};
use disco_model::{
    base::{
        cow_arc::CowArc,
        ids::{NodeId, Now},
    },
    cluster::condition::NodeCondition,
    cluster::node::ShutdownOrder,
    command::Command,
    io::{Effect, LogLevel, OrdersFailure},
    network::{
        ingress::IngressTable,
        link::{LinkTable, PublishedPort},
    },
    services::{
        drain_order::DrainOrders,
        sleep::{SleepStatus, WakeDemand},
        task::{NodeOrders, TaskCall, TaskEvent, TaskNumber, TaskOrder, TaskReport},
    },
    volumes::lease::LAPSED,
};

/// Minimum time between two reports that are triggered by a change in a task's state.
const NEWS_INTERVAL_MS: u64 = 100;
/// How long a node waits for its tasks to end if it was removed, or if it must end its tasks before
/// it stops.
const LEAVE_WITHIN_MS: u64 = 15_000;
/// A lease is ignored if the answer that grants it took longer than this to arrive, measured by the
/// wall clock. The machine may have been suspended meanwhile, and its monotonic clock does not
/// advance during a suspension.
const ANSWERED_WITHIN_MS: u64 = 15_000;

#[derive(Default)]
pub(in crate::logic::replica) struct NodeTasks {
    supervisor: TaskSupervisor,
    pub(in crate::logic::replica) images: NodeImages,
    /// The newest orders that a leader has sent since the daemon started; `None` until the first
    /// ones arrive.
    leader_orders: Option<NodeOrders>,
    /// Set if the orders may have changed, so that `update_tasks` must determine them again.
    orders_are_old: bool,
    /// How often the orders of any node may have changed.
    changes: u64,
    saved: SavedOrders,
    /// The orders that were on disk at the start. They are kept until a leader answers, or until
    /// the node stops waiting for an answer.
    orders_from_disk: Option<NodeOrders>,
    /// When the node stops waiting for a leader, and follows `orders_from_disk`.
    stored_orders_at: u64,
    /// True while `leader_orders` contains the orders from disk. The first orders from a leader
    /// then replace them, even if their index is lower.
    follows_stored: bool,
    /// The tables that were last sent to the drivers. `None` until the first ones are sent.
    links: Option<CowArc<LinkTable>>,
    ingress: Option<IngressTable>,
    sleep_status: SleepStatus,
    drains: DrainOrders,
    polls: Vec<TaskNumber>,
    /// The content and time of the last report.
    reported: Vec<TaskReport>,
    reported_at: u64,
    /// The time at which this node stops even if tasks are still running. Set once the node has
    /// been removed from the cluster.
    removal_deadline: Option<u64>,
    /// This node is a removed device whose tasks have ended, and whose daemon now does nothing.
    is_retired: bool,
    /// The daemon was asked to stop, and must end its tasks first.
    ending: bool,
}

impl NodeTasks {
    pub(in crate::logic::replica) fn new(
        remembered: Option<NodeOrders>,
        stored_orders_at: u64,
    ) -> NodeTasks {
        let saved = SavedOrders::new(remembered.as_ref());
        let mut supervisor = TaskSupervisor::new();
        if let Some(orders) = &remembered {
            supervisor.resume_turns(&orders.turns);
        }
        NodeTasks {
            supervisor,
            orders_are_old: true,
            saved,
            orders_from_disk: remembered,
            stored_orders_at,
            ..NodeTasks::default()
        }
    }

    pub(in crate::logic::replica) fn supervisor(&self) -> &TaskSupervisor {
        &self.supervisor
    }

    pub(in crate::logic::replica) fn handle_task(
        &mut self,
        number: TaskNumber,
        event: TaskEvent,
        now: u64,
        outbox: &mut Outbox,
    ) {
        if matches!(&event, TaskEvent::Failed { reason: why, .. } if why == LAPSED) {
            outbox.log(LogLevel::Warn, format!("task {} was {LAPSED}", number.0));
        }
        self.supervisor.handle(number, event, now);
    }

    pub(in crate::logic::replica) fn handle_demand(&mut self, demand: WakeDemand) {
        self.supervisor.set_demand(demand);
    }

    pub(in crate::logic::replica) fn handle_found(&mut self, orders: Vec<TaskOrder>, now: u64) {
        self.supervisor.handle_found(orders, now);
    }

    /// Handles the removal of this node from the cluster: first its tasks end, then the daemon.
    pub(in crate::logic::replica) fn handle_removed(&mut self, now: u64) {
        self.removal_deadline.get_or_insert(now + LEAVE_WITHIN_MS);
    }

    pub(in crate::logic::replica) fn is_removed(&self) -> bool {
        self.removal_deadline.is_some()
    }

    pub(in crate::logic::replica) fn postpone_stored_orders(&mut self, until: u64) {
        self.stored_orders_at = self.stored_orders_at.max(until);
    }

    /// The highest log index that this node has applied, or has seen in its orders.
    pub(in crate::logic::replica) fn newest_index(&self, applied: u64) -> u64 {
        self.leader_orders.as_ref().map_or(0, |orders| orders.index).max(applied)
    }

    /// Ends this node's tasks, because the daemon must stop together with them. Returns how long
    /// that may take, in milliseconds.
    pub(in crate::logic::replica) fn end_all(&mut self) -> u64 {
        self.ending = true;
        LEAVE_WITHIN_MS
    }

    pub(in crate::logic::replica) fn are_ending(&self) -> bool {
        self.ending && self.supervisor.has_found_tasks() && !self.supervisor.is_idle()
    }

    /// Accepts the leader's orders (the tasks that this node must run), unless it already has
    /// orders from a later log index. Orders that were read from disk are always replaced.
    pub(in crate::logic::replica) fn handle_orders(&mut self, mut orders: NodeOrders) {
        // The leader omits the link and ingress tables if this node has reported their current
        // edition. Take them from the previous orders.
        if let Some(tables) = orders.tables.filter(|tables| tables.are_left_out) {
            // If this node has dropped them since its report, the next report asks for them.
            if self.edition() != Some(tables.edition) {
                return;
            }
            let Some(previous) = self.leader_orders.as_ref() else {
                return;
            };
            (orders.links, orders.ingress) = (previous.links.clone(), previous.ingress.clone());
        }
        if self.follows_stored
            || self.leader_orders.as_ref().is_none_or(|previous| previous.index <= orders.index)
        {
            if let Some(previous) = self.leader_orders.as_ref().or(self.orders_from_disk.as_ref()) {
                keep_inputs(&mut orders, previous);
            }
            self.follows_stored = false;
            self.leader_orders = Some(orders);
            self.orders_are_old = true;
        }
    }

    /// See `NodeOrders::shutdown`.
    pub(in crate::logic::replica) fn shutdown_order(&self) -> Option<ShutdownOrder> {
        self.leader_orders.as_ref()?.shutdown
    }

    /// See `NodeReport::tables_edition`.
    pub(in crate::logic::replica) fn edition(&self) -> Option<u64> {
        if self.follows_stored {
            return None;
        }
        Some(self.leader_orders.as_ref()?.tables?.edition)
    }

    pub(in crate::logic::replica) fn links(&self) -> Option<&LinkTable> {
        self.links.as_deref()
    }

    /// See `LinkTable::leaving_tasks`.
    pub(in crate::logic::replica) fn leaving(&self) -> &[TaskNumber] {
        self.links.as_ref().map_or(&[], |links| links.leaving_tasks.as_slice())
    }

    /// Lets these draining tasks stop, unless this node's newer tables lead to them again.
    pub(in crate::logic::replica) fn release(&mut self, tasks: &[TaskNumber]) {
        for task in tasks {
            if self.leaving().contains(task) {
                self.supervisor.release(*task);
            }
        }
    }

    pub(in crate::logic::replica) fn changes(&self) -> u64 {
        self.changes
    }

    /// Waits for new orders, whatever their log index. Until then, no task starts or ends.
    pub(in crate::logic::replica) fn forget_orders(&mut self) {
        (self.leader_orders, self.orders_are_old) = (None, true);
    }

    /// Called when the disk works again: the last orders may not have reached it.
    pub(in crate::logic::replica) fn store_orders_again(&mut self) {
        self.saved.invalidate();
        self.orders_are_old = true;
    }

    pub(in crate::logic::replica) fn handle_orders_saved(&mut self, outbox: &mut Outbox) {
        self.saved.handle_saved(outbox);
        self.note_what_is_saved();
    }

    /// Tells the supervisor what it may act on. A turn also goes on if its progress cannot be
    /// written, because a device with a full disk must still get back to a version that works.
    fn note_what_is_saved(&mut self) {
        self.supervisor.set_unsaved(self.saved.unsaved_tasks());
        if !self.saved.is_writing() {
            self.supervisor.handle_turns_saved();
        }
    }

    /// Records that a report has brought no orders.
    pub(in crate::logic::replica) fn handle_lost_contact(&mut self) {
        self.supervisor.handle_lost_contact();
        self.orders_are_old |= self.supervisor.has_turns();
    }

    pub(in crate::logic::replica) fn handle_orders_not_saved(
        &mut self,
        failure: OrdersFailure,
        now: u64,
        outbox: &mut Outbox,
    ) {
        self.saved.handle_failed(failure, now, outbox);
        self.note_what_is_saved();
    }

    /// Returns a failed disk if this node keeps failing to save its orders.
    pub(in crate::logic::replica) fn orders_condition(&self) -> Option<NodeCondition> {
        self.saved.condition()
    }

    /// Must be called when the state's tasks or services may have changed.
    pub(in crate::logic::replica) fn orders_changed(&mut self) {
        self.changes += 1;
        self.orders_are_old = true;
    }

    /// If `call` starts a task, stops forwarding the public ports that collide with the task's
    /// fixed ports, so that the task can use them.
    fn free_ports_for(&mut self, call: &TaskCall, outbox: &mut Outbox) {
        let (TaskCall::Start { order, .. }, Some(links)) = (call, &self.links) else { return };
        let task_ports = FixedPorts::new(order.spec.ports.iter());
        let is_needed =
            |port: &PublishedPort| task_ports.conflicts_with(&port.as_declared()).next().is_some();
        if links.all_published().any(is_needed) {
            let mut links = links.clone();
            links.published.retain(|port| !is_needed(port));
            links.published_extra.retain(|port| !is_needed(port));
            links.published_6.retain(|port| !is_needed(port) || order.spec.has_own_network());
            self.set_links(links, outbox);
        }
    }

    fn set_links(&mut self, links: CowArc<LinkTable>, outbox: &mut Outbox) {
        if self.links.as_ref() != Some(&links) {
            self.links = Some(links.clone());
            outbox.push(Effect::Links(links));
        }
    }

    fn update_log_forwarding(&mut self, orders: &NodeOrders, config: &Config, outbox: &mut Outbox) {
        let drains = orders.drains(&self.drains);
        if drains != self.drains {
            self.drains = drains.clone();
            outbox.push(Effect::Drains { node: config.name.clone(), orders: drains });
        }
    }

    fn set_polls(&mut self, orders: &NodeOrders, outbox: &mut Outbox) {
        let awaiting_poll = orders.tasks.iter().filter(|order| order.awaits_poll);
        let polls: Vec<TaskNumber> = awaiting_poll.map(|order| order.number).collect();
        if polls != self.polls {
            self.polls.clone_from(&polls);
            outbox.push(Effect::AskForPolls(polls));
        }
    }

    fn set_ingress(&mut self, mut ingress: IngressTable, outbox: &mut Outbox) {
        ingress.request_logs.clear();
        if self.ingress.as_ref() != Some(&ingress) {
            self.ingress = Some(ingress.clone());
            outbox.push(Effect::Ingress(ingress));
        }
    }

    /// Keeps public ports open while a task waits for its image. If a node runs no task of a
    /// service, it forwards the service's public port to other nodes. The leader removes that port
    /// from the node's table as soon as it places a task on the node, but the task's image may take
    /// minutes to arrive. To bridge that gap, a port that is already open keeps forwarding to the
    /// service's other tasks until the local task starts (`free_ports_for`).
    fn with_ports_of_awaited_images(&self, mut links: CowArc<LinkTable>) -> CowArc<LinkTable> {
        let awaiting_images = self.supervisor.services_awaiting_images();
        for port in self.links().into_iter().flat_map(LinkTable::all_published) {
            if awaiting_images.contains(port.target.as_str())
                && !links
                    .all_published()
                    .any(|published| published.as_declared().collides_with(&port.as_declared()))
            {
                links.publish(port.clone());
            }
        }
        links
    }

    /// Falls back to the orders that were on disk at the start, if no manager has answered in time.
    /// This lets a restarted node run its tasks while it is cut off from the cluster.
    fn follow_stored_orders_if_alone(&mut self, now: u64, outbox: &mut Outbox) {
        if self.leader_orders.is_some() {
            self.orders_from_disk = None;
        } else if now >= self.stored_orders_at
            && let Some(orders) = self.orders_from_disk.take()
        {
            outbox.log(
                LogLevel::Warn,
                "no manager answers: this node runs the tasks that were last assigned to it".into(),
            );
            (self.leader_orders, self.follows_stored, self.orders_are_old) =
                (Some(orders), true, true);
        }
    }

    /// Runs on the leader. Returns the command that records changes in the leader's own tasks, if
    /// the state does not reflect these changes yet.
    pub(in crate::logic::replica) fn own_news(
        &self,
        state: &State,
        config: &Config,
        leads_settled: bool,
    ) -> Option<Command> {
        if !leads_settled || !self.supervisor.has_work() {
            return None;
        }
        let tasks = state.changed_task_reports(config.node, &self.supervisor.task_reports());
        (!tasks.is_empty()).then_some(Command::TaskSeen { node: config.node, tasks })
    }

    pub(in crate::logic::replica) fn seen(&self) -> Vec<TaskReport> {
        self.supervisor.task_reports()
    }

    /// Records that a report with the current state of this node's tasks is on its way.
    pub(in crate::logic::replica) fn record_reported(&mut self, now: u64) {
        self.reported = self.supervisor.task_reports();
        self.reported_at = now;
    }

    /// Returns when this node must next report to the leader about its tasks, or `None` if there is
    /// no need, as on the leader itself.
    ///
    /// A change since the last report is sent quickly. A report is repeated at the normal interval
    /// while the state does not reflect it yet, or while this node still needs its first orders.
    pub(in crate::logic::replica) fn news_due(
        &self,
        state: &State,
        config: &Config,
        seat: &LocalRaft,
    ) -> Option<u64> {
        if !self.supervisor.has_found_tasks() || seat.consensus().is_some_and(|c| c.is_leader()) {
            return None;
        }
        // A node without tasks may still have links, and serve visitors of public services.
        let has_orders = || {
            state.tasks.values().any(|t| t.node == config.node)
                || !state.link_table_for(config.node).is_empty()
        };
        let needs_orders =
            knows_own_tasks(state, config, seat) && self.leader_orders.is_none() && has_orders();
        if !needs_orders && !self.supervisor.has_work() {
            return None;
        }
        let task_reports = self.supervisor.task_reports();
        let unreported = task_reports != self.reported;
        let unrecorded = knows_own_tasks(state, config, seat)
            && !state.changed_task_reports(config.node, &task_reports).is_empty();
        match (unreported, unrecorded || needs_orders) {
            (true, _) => Some(self.reported_at + NEWS_INTERVAL_MS),
            (false, true) => Some(self.reported_at + disco_model::base::limits::REPORT_INTERVAL_MS),
            (false, false) => None,
        }
    }

    pub(in crate::logic::replica) fn deadline(&self) -> Option<u64> {
        let leaving = self.removal_deadline.filter(|_| !self.is_retired).into_iter();
        let follows_stored = self.orders_from_disk.is_some().then_some(self.stored_orders_at);
        let retry = self.saved.retry_at();
        self.supervisor
            .deadline()
            .into_iter()
            .chain(leaving)
            .chain(follows_stored)
            .chain(retry)
            .min()
    }

    /// Renews the lease that lets this node run tasks whose volumes can fail over to another node.
    /// The lease counts from `requested_at`. A grant that took too long by the wall clock is
    /// ignored, because the machine may have been suspended meanwhile.
    pub(in crate::logic::replica) fn take_lease(&mut self, requested_at: Now, now: Now) {
        if now.wall <= requested_at.wall.saturating_add(ANSWERED_WITHIN_MS) {
            self.supervisor.renew_lease(requested_at.mono);
        }
    }

    /// Stores the orders if they have changed, and carries them out.
    fn follow(&mut self, mut orders: NodeOrders, outbox: &mut Outbox) {
        self.images.prefetch(orders.upcoming_images.take().unwrap_or_default(), outbox);
        self.images.hold(orders.held_images.as_deref().unwrap_or_default(), outbox);
        self.supervisor.set_orders(orders.tasks.iter().cloned());
        orders.turns = self.supervisor.turn_progress();
        self.saved.save(&orders, outbox);
        self.note_what_is_saved();
        self.supervisor.set_trusted(true);
        self.supervisor.set_secrets(orders.secrets);
        self.supervisor.set_task_secrets(orders.task_secrets);
        self.supervisor.set_next_images(orders.next_images);
        if !self.supervisor.has_turns() {
            self.set_links(self.with_ports_of_awaited_images(orders.links), outbox);
        }
        self.set_ingress(*orders.ingress, outbox);
    }

    /// During the turns of the device `node`, passes its link table on with the tasks that serve now.
    fn route_around_turns(&mut self, node: NodeId, outbox: &mut Outbox) {
        if self.supervisor.has_turns()
            && let Some(orders) = &self.leader_orders
        {
            let mut links = orders.links.clone();
            self.supervisor.route_around_turns(node, &mut links);
            self.set_links(links, outbox);
        }
    }

    /// Passes the supervisor's calls, such as starting or stopping a task, on to the container
    /// runtime. A node that was removed from the cluster shuts down instead.
    fn poll(&mut self, config: &Config, now: u64, outbox: &mut Outbox) {
        if let Some(deadline) = self.removal_deadline {
            return self.shut_down_after_removal(deadline, config.is_device, now, outbox);
        }

        let calls = self.supervisor.poll(now);
        self.route_around_turns(config.node, outbox);

        // Before a task starts, stop forwarding any host port on which it will listen itself.
        for call in &calls {
            self.free_ports_for(call, outbox);
        }
        outbox.extend(calls.into_iter().map(Effect::Task));

        // Some tasks sleep while they are idle. Tell the node's proxy whenever their states change,
        // because it has them woken when a connection arrives.
        let sleep_status = self.supervisor.sleep_status();
        if sleep_status != self.sleep_status {
            self.sleep_status = sleep_status.clone();
            outbox.push(Effect::SleepStatus(sleep_status));
        }
    }

    /// Shuts down a node that was removed from the cluster. Clears its network tables and stops its
    /// tasks, and stops the daemon once they have ended or the `deadline` has passed.
    ///
    /// A device's daemon stays, because systemd would start it again, and each start costs traffic.
    fn shut_down_after_removal(
        &mut self,
        deadline: u64,
        is_device: bool,
        now: u64,
        outbox: &mut Outbox,
    ) {
        self.set_links(CowArc::default(), outbox);
        self.set_ingress(IngressTable::default(), outbox);
        self.stop_all_tasks(now, outbox);

        // Until the runtime has listed the existing tasks, the supervisor knows none to wait for.
        let has_tasks_to_wait_for = self.supervisor.has_found_tasks() && !self.supervisor.is_idle();
        if self.is_retired || (has_tasks_to_wait_for && now < deadline) {
            return;
        }
        let reason = "this node was removed from the cluster".to_owned();
        if is_device {
            self.is_retired = true;
            outbox.log(LogLevel::Error, reason);
        } else {
            let exit_with_failure = true;
            outbox.stop(exit_with_failure, reason);
        }
    }

    fn stop_all_tasks(&mut self, now: u64, outbox: &mut Outbox) {
        self.supervisor.set_orders([]);
        self.supervisor.set_trusted(true);
        outbox.extend(self.supervisor.poll(now).into_iter().map(Effect::Task));
    }
}

impl Replica {
    /// Copies this node's orders (the tasks that it must run) from the state, because the node is
    /// about to give up its copy of the state. Orders from a leader that are newer than the state
    /// stay.
    pub(in crate::logic::replica) fn keep_orders(&mut self) {
        let answered_index = self.tasks.leader_orders.as_ref().map(|answered| answered.index);
        if knows_own_tasks(&self.state, &self.config, &self.raft)
            && answered_index.is_some_and(|index| index <= self.applied.index())
        {
            self.tasks.leader_orders = Some(self.orders_for(self.config.node));
        }
        self.tasks.orders_are_old = true;
    }

    /// Gives the supervisor its orders, and passes the supervisor's calls on to the runtime. On the
    /// leader, also requests a plan if the state's record of the local tasks is out of date.
    pub(in crate::logic::replica) fn update_tasks(&mut self) {
        if self.outbox.has_stopped() {
            return;
        }
        if self.tasks.saved.take_due_retry(self.now.mono) {
            self.tasks.store_orders_again();
        }
        if self.tasks.ending {
            return self.tasks.stop_all_tasks(self.now.mono, &mut self.outbox);
        }
        self.tasks.follow_stored_orders_if_alone(self.now.mono, &mut self.outbox);
        if std::mem::take(&mut self.tasks.orders_are_old) {
            self.refresh_orders();
            self.tasks.images.refresh(&self.state, &self.raft, &mut self.outbox);
        }
        self.tasks.supervisor.set_wall_clock(self.now.wall);
        self.tasks.poll(&self.config, self.now.mono, &mut self.outbox);
        if self.tasks.supervisor.advance_turns(self.now.mono) {
            self.refresh_orders();
        }
        if !self.tasks.is_removed()
            && !self.plans_soon()
            && self.tasks.own_news(&self.state, &self.config, self.is_caught_up_leader()).is_some()
        {
            self.plan_soon();
        }
    }

    /// Determines which tasks this node must run, and passes these orders on.
    ///
    /// Normally they come from the leader's last answer. A Raft member instead derives them from
    /// its own copy of the state, provided that this copy lists the node and is no older than the
    /// answer.
    fn refresh_orders(&mut self) {
        // The code below needs an answer, but the leader does not report to itself. So store an
        // empty answer with the current log index, which makes that code use the leader's state.
        if self.is_caught_up_leader() && self.tasks.leader_orders.is_none() {
            self.tasks.leader_orders =
                Some(NodeOrders { index: self.applied.index(), ..NodeOrders::default() });
        }
        let Some(answered) = &self.tasks.leader_orders else {
            // No leader has answered yet, so the orders may be outdated. The supervisor may watch
            // running tasks, but must not start or end any task.
            return self.tasks.supervisor.set_trusted(false);
        };
        let orders = if knows_own_tasks(&self.state, &self.config, &self.raft)
            && self.applied.index() >= answered.index
        {
            self.orders_for(self.config.node)
        } else {
            answered.clone()
        };
        // Update which tasks have their logs sent to an external collector.
        self.tasks.update_log_forwarding(&orders, &self.config, &mut self.outbox);
        // A deploy task watches a Git repository and applies new commits. Pass on any request that
        // it should check the repository now.
        self.tasks.set_polls(&orders, &mut self.outbox);
        // Have the supervisor start and stop tasks to match the orders.
        let were_leaving = self.tasks.leaving().to_vec();
        self.tasks.follow(orders, &mut self.outbox);
        self.await_releases(&were_leaving);
    }
}

/// Whether this node has a copy of the state that lists the node, and so can derive its orders.
fn knows_own_tasks(state: &State, config: &Config, seat: &LocalRaft) -> bool {
    seat.is_member() && state.nodes.contains_key(&config.node)
}
