//! Manages this node's tasks. Gets the node's orders (the list of tasks that it must run), and reports the tasks' state to the cluster.
//!
//! A Raft member reads its orders from its own copy of the state; any other node gets them in the answer to a report. When the daemon
//! starts, its copy of the state may be old. The daemon therefore first asks a leader, and gets a log index with the answer. The daemon
//! uses its copy only once the copy has reached that index. After each input, the daemon compares the cluster's record of the tasks with
//! the supervisor's data. It keeps reporting any difference until the record is correct.
//!
//! The latest orders from a leader are written to disk before they are carried out. If a daemon starts and finds no manager, it follows
//! these stored orders after a while. Until then, running tasks keep running, but tasks that end are not started again.

use super::Replica;
use crate::logic::supervisor::TaskSupervisor;
use disco_model::{
    codec,
    command::Command,
    ingress::IngressTable,
    io::{Effect, Level},
    lease::LAPSED,
    link::{LinkTable, PublishedPort},
    task::{Orders, TaskCall, TaskEvent, TaskNumber, TaskOrder, TaskSeen},
};

/// Minimum time between two reports that are triggered by a change in a task's state.
const NEWS_INTERVAL_MS: u64 = 100;
/// How long a node waits for its tasks to end if it was removed, or if it must end its tasks before it stops.
const LEAVE_WITHIN_MS: u64 = 15_000;

#[derive(Default)]
pub(super) struct Tasks {
    pub(super) supervisor: TaskSupervisor,
    /// The newest orders that a leader has sent since the daemon started; `None` until the first ones arrive.
    answered: Option<Orders>,
    orders_are_old: bool,
    /// `assigned` is the digest of the orders on disk. It is used to write the orders only when they change. `remembered` holds the orders
    /// that were on disk at the start. They are kept until a leader answers, or until the node stops waiting for an answer.
    assigned: Option<u64>,
    remembered: Option<Orders>,
    stored_orders_at: u64,
    /// True while `answered` contains the orders from disk. The first orders from a leader then replace them, even if their index is lower.
    follows_stored: bool,
    /// The tables that were last sent to the drivers. `None` until the first ones are sent.
    links: Option<LinkTable>,
    ingress: Option<IngressTable>,
    /// The content and time of the last report.
    reported: Vec<TaskSeen>,
    reported_at: u64,
    /// The time at which this node stops even if tasks are still running. Set once the node has been removed from the cluster.
    leaving_by: Option<u64>,
    /// The daemon was asked to stop, and must end its tasks first.
    ending: bool,
}

impl Tasks {
    pub(super) fn new(remembered: Option<Orders>, stored_orders_at: u64) -> Tasks {
        let assigned = remembered.as_ref().map(digest);
        Tasks { orders_are_old: true, assigned, remembered, stored_orders_at, ..Tasks::default() }
    }
}

impl Replica {
    pub(super) fn handle_task(&mut self, number: TaskNumber, event: TaskEvent) {
        if matches!(&event, TaskEvent::Failed { why, .. } if why == LAPSED) {
            self.log(Level::Warn, format!("task {} was {LAPSED}", number.0));
        }
        self.tasks.supervisor.handle(number, event, self.now.mono);
    }

    pub(super) fn handle_tasks_found(&mut self, orders: Vec<TaskOrder>) {
        self.tasks.supervisor.handle_found(orders, self.now.mono);
    }

    /// Handles the removal of this node from the cluster: first its tasks end, then the daemon.
    pub(super) fn handle_removed(&mut self) {
        self.tasks.leaving_by.get_or_insert(self.now.mono + LEAVE_WITHIN_MS);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.tasks.leaving_by.is_some()
    }

    pub(super) fn postpone_stored_orders(&mut self, until: u64) {
        self.tasks.stored_orders_at = self.tasks.stored_orders_at.max(until);
    }

    /// The highest log index that this node has applied, or has seen in its orders.
    pub(super) fn newest_index(&self) -> u64 {
        self.tasks.answered.as_ref().map_or(0, |orders| orders.index).max(self.applied)
    }

    /// Ends this node's tasks, because the daemon must stop together with them. Returns how long that may take, in milliseconds.
    pub(super) fn end_tasks(&mut self) -> u64 {
        self.tasks.ending = true;
        LEAVE_WITHIN_MS
    }

    pub(super) fn tasks_are_ending(&self) -> bool {
        self.tasks.ending && self.tasks.supervisor.has_found_tasks() && !self.tasks.supervisor.is_idle()
    }

    /// Handles the leader's orders: the tasks that this node must run.
    pub(super) fn handle_orders(&mut self, orders: Orders) {
        if self.tasks.follows_stored || self.tasks.answered.as_ref().is_none_or(|known| known.index <= orders.index) {
            self.tasks.follows_stored = false;
            self.tasks.answered = Some(orders);
            self.tasks.orders_are_old = true;
        }
    }

    /// Copies this node's orders from the state, because the node is about to give up its copy of the state.
    pub(super) fn keep_orders(&mut self) {
        let known = self.tasks.answered.as_ref().map(|answered| answered.index);
        if self.knows_own_tasks() && known.is_some_and(|index| index <= self.applied) {
            self.tasks.answered = Some(self.orders_for(self.config.node));
        }
        self.tasks.orders_are_old = true;
    }

    /// Must be called when the state's tasks or services may have changed.
    pub(super) fn orders_changed(&mut self) {
        self.tasks.orders_are_old = true;
    }

    /// Gives the supervisor its orders, and passes the supervisor's calls on to the runtime.
    pub(super) fn update_tasks(&mut self) {
        if self.stopped {
            return;
        }
        if self.tasks.ending {
            self.tasks.supervisor.set_orders([]);
            self.tasks.supervisor.set_trusted(true);
            let calls = self.tasks.supervisor.poll(self.now.mono);
            return self.effects.extend(calls.into_iter().map(Effect::Task));
        }
        self.follow_stored_orders_if_alone();
        if std::mem::take(&mut self.tasks.orders_are_old) {
            self.refresh_orders();
            self.refresh_images();
        }
        if let Some(by) = self.tasks.leaving_by {
            self.set_links(LinkTable::default());
            self.set_ingress(IngressTable::default());
            self.tasks.supervisor.set_orders([]);
            self.tasks.supervisor.set_trusted(true);
            let calls = self.tasks.supervisor.poll(self.now.mono);
            self.effects.extend(calls.into_iter().map(Effect::Task));
            if !self.tasks.supervisor.has_found_tasks() || self.tasks.supervisor.is_idle() || self.now.mono >= by {
                self.stop(true, "this node was removed from the cluster".into());
            }
            return;
        }
        let calls = self.tasks.supervisor.poll(self.now.mono);
        calls.iter().for_each(|call| self.free_ports_for(call));
        self.effects.extend(calls.into_iter().map(Effect::Task));
        if self.own_news().is_some() {
            self.plan_soon();
        }
    }

    fn knows_own_tasks(&self) -> bool {
        self.consensus.is_some() && self.state.nodes.contains_key(&self.config.node)
    }

    fn set_links(&mut self, links: LinkTable) {
        if self.tasks.links.as_ref() != Some(&links) {
            self.tasks.links = Some(links.clone());
            self.effects.push_back(Effect::Links(links));
        }
    }

    fn set_ingress(&mut self, ingress: IngressTable) {
        if self.tasks.ingress.as_ref() != Some(&ingress) {
            self.tasks.ingress = Some(ingress.clone());
            self.effects.push_back(Effect::Ingress(ingress));
        }
    }

    fn refresh_orders(&mut self) {
        if self.leads_settled() && self.tasks.answered.is_none() {
            self.tasks.answered = Some(Orders { index: self.applied, ..Orders::default() });
        }
        let Some(answered) = &self.tasks.answered else {
            // No leader has answered yet, so the orders may be outdated. The supervisor may watch running tasks, but must not start or end
            // any task.
            return self.tasks.supervisor.set_trusted(false);
        };
        let orders =
            if self.knows_own_tasks() && self.applied >= answered.index { self.orders_for(self.config.node) } else { answered.clone() };
        let digest = digest(&orders);
        if self.tasks.assigned != Some(digest) && !(self.tasks.assigned.is_none() && orders.tasks.is_empty()) {
            self.tasks.assigned = Some(digest);
            self.effects.push_back(Effect::Assignment(orders.clone()));
        }
        self.tasks.supervisor.set_trusted(true);
        self.tasks.supervisor.set_secrets(orders.secrets);
        self.tasks.supervisor.set_next_images(orders.next_images);
        self.tasks.supervisor.set_orders(orders.tasks);
        self.set_links(self.with_ports_of_awaited_images(*orders.links));
        self.set_ingress(*orders.ingress);
    }

    /// Keeps public ports open while a task waits for its image. If a node runs no task of a service, it forwards the service's public port
    /// to other nodes. The leader removes that port from the node's table as soon as it places a task on the node, but the task's image may
    /// take minutes to arrive. To bridge that gap, a port that is already open keeps forwarding to the service's other tasks until the
    /// local task starts (`free_ports_for`).
    fn with_ports_of_awaited_images(&self, mut links: LinkTable) -> LinkTable {
        for port in self.tasks.links.iter().flat_map(|before| &before.published) {
            if self.tasks.supervisor.awaits_image(&port.target) && links.published.iter().all(|other| other.public != port.public) {
                links.published.push(port.clone());
            }
        }
        links
    }

    /// Stops forwarding the public ports that a starting task needs, so that the task can use them.
    fn free_ports_for(&mut self, call: &TaskCall) {
        let (TaskCall::Start { order, .. }, Some(links)) = (call, &self.tasks.links) else { return };
        let is_needed = |port: &PublishedPort| order.spec.ports.iter().any(|own| !own.udp && own.public == Some(port.public));
        if links.published.iter().any(is_needed) {
            let published = links.published.iter().filter(|port| !is_needed(port)).cloned().collect();
            self.set_links(LinkTable { published, ..links.clone() });
        }
    }

    /// Uses the last stored orders if no manager has answered in time.
    fn follow_stored_orders_if_alone(&mut self) {
        if self.tasks.answered.is_some() {
            self.tasks.remembered = None;
        } else if self.now.mono >= self.tasks.stored_orders_at
            && let Some(orders) = self.tasks.remembered.take()
        {
            self.log(Level::Warn, "no manager answers: this node runs its tasks according to the last orders that it stored".into());
            (self.tasks.answered, self.tasks.follows_stored, self.tasks.orders_are_old) = (Some(orders), true, true);
        }
    }

    /// Runs on the leader. Returns the command that records changes in the leader's own tasks, if the state does not reflect these changes
    /// yet.
    pub(super) fn own_news(&self) -> Option<Command> {
        if !self.leads_settled() || !self.tasks.supervisor.has_work() {
            return None;
        }
        let tasks = self.state.news_of(self.config.node, &self.tasks.supervisor.seen());
        (!tasks.is_empty()).then_some(Command::TaskSeen { node: self.config.node, tasks })
    }

    /// The state of this node's tasks, for a report.
    pub(super) fn report_tasks(&mut self) -> Vec<TaskSeen> {
        self.tasks.reported = self.tasks.supervisor.seen();
        self.tasks.reported_at = self.now.mono;
        self.tasks.reported.clone()
    }

    /// When the next report about a change in a task's state is due. Always `None` on the leader.
    pub(super) fn news_due(&self) -> Option<u64> {
        if !self.tasks.supervisor.has_found_tasks() || self.consensus.as_ref().is_some_and(|c| c.is_leader()) {
            return None;
        }
        // A node without tasks may still have links, and serve visitors of public services.
        let has_orders =
            || self.state.tasks.values().any(|t| t.node == self.config.node) || !self.state.links_of(self.config.node).is_empty();
        let needs_orders = self.knows_own_tasks() && self.tasks.answered.is_none() && has_orders();
        if !needs_orders && !self.tasks.supervisor.has_work() {
            return None;
        }
        let seen = self.tasks.supervisor.seen();
        let unreported = seen != self.tasks.reported;
        let unrecorded = self.knows_own_tasks() && !self.state.news_of(self.config.node, &seen).is_empty();
        match (unreported, unrecorded || needs_orders) {
            (true, _) => Some(self.tasks.reported_at + NEWS_INTERVAL_MS),
            (false, true) => Some(self.tasks.reported_at + disco_model::limits::REPORT_INTERVAL_MS),
            (false, false) => None,
        }
    }

    pub(super) fn tasks_deadline(&self) -> Option<u64> {
        let leaving = self.tasks.leaving_by.into_iter();
        let follows_stored = self.tasks.remembered.is_some().then_some(self.tasks.stored_orders_at);
        self.tasks.supervisor.deadline().into_iter().chain(leaving).chain(follows_stored).min()
    }
}

fn digest(orders: &Orders) -> u64 {
    codec::fingerprint(&codec::encode(&(&orders.tasks, &orders.secrets, &orders.links, &orders.ingress)))
}
