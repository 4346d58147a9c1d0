//! Grants leases to other nodes, and renews this node's own lease. A lease is a time-limited
//! permission to run tasks whose volumes may be restored elsewhere if the node is lost (see
//! `model::volumes::lease`).
//!
//! A leader grants a lease like a linearizable read: after the request has arrived, a majority must
//! confirm that the leader still leads. So the term of any later leader begins after the request. A
//! later leader waits for the full length of a lease before it restores a volume, so the lease has
//! expired by then.
//!
//! A node that is marked as lost gets no lease, because the restore of its volumes may have begun.
//! The log entry that marks the node as ready again also cancels that restore.

use crate::logic::{
    replica::{Replica, reads::ReadPurpose},
    state::State,
};
use disco_model::{
    base::ids::{MemberId, NodeId, Now, RequestTicket},
    cluster::node::NodeState,
    volumes::lease::Lease,
};

impl Replica {
    /// Answers a node's report. If the node has a task whose volume may be restored elsewhere, it
    /// needs a lease, which permits it to run that task for a limited time. The answer then waits
    /// until a majority has confirmed that this node still leads.
    ///
    /// `wall_ms` identifies the report. `leave_seat` is a Raft member id that the node must give
    /// up, and `cached_tables` is the edition of the tables that it already has.
    pub(in crate::logic::replica) fn answer_report(
        &mut self,
        ticket: RequestTicket,
        node: NodeId,
        leave_seat: Option<MemberId>,
        wall_ms: u64,
        cached_tables: Option<u64>,
    ) {
        let tasks = self.state.tasks.on(node);
        let mut specs = tasks
            .filter_map(|task| self.state.services.get(&task.service)?.specs.get(&task.version));
        if specs.any(|spec| Lease::for_spec(spec).is_some())
            && may_get_lease(node, &self.state)
            && !self.pending.reads.confirms_lease_of(Some(node))
        {
            self.pending
                .reads
                .add(ReadPurpose::Lease { ticket, node, leave_seat, wall_ms }, self.now.mono);
        } else {
            let answer = self.answer_to_report(node, leave_seat, None, cached_tables);
            self.outbox.reply(ticket, answer);
        }
    }

    /// Answers a report with a lease, which permits the node to keep running the tasks whose
    /// volumes may be restored elsewhere. Called once a majority has confirmed, after the report's
    /// arrival, that this node still leads. The lease is withheld if the node has ceased to qualify
    /// meanwhile.
    pub(in crate::logic::replica) fn grant_lease(
        &mut self,
        ticket: RequestTicket,
        node: NodeId,
        leave_seat: Option<MemberId>,
        wall_ms: u64,
    ) {
        let answer = self.answer_to_report(
            node,
            leave_seat,
            may_get_lease(node, &self.state).then_some(wall_ms),
            None,
        );
        self.outbox.reply(ticket, answer);
    }

    /// Renews the leader's own lease if it is due. Other nodes get their lease in the answer to a
    /// report. The leader does not report to itself, so it asks the majority for a confirmation
    /// directly.
    pub(in crate::logic::replica) fn ask_for_own_lease(&mut self) {
        let is_due = || self.tasks.supervisor().lease_due().is_some_and(|at| at <= self.now.mono);
        if self.is_caught_up_leader()
            && is_due()
            && may_get_lease(self.config.node, &self.state)
            && !self.pending.reads.confirms_lease_of(None)
        {
            self.pending.reads.add(ReadPurpose::OwnLease(self.now), self.now.mono);
        }
    }

    pub(in crate::logic::replica) fn grant_own_lease(&mut self, requested_at: Now) {
        if may_get_lease(self.config.node, &self.state) {
            self.tasks.take_lease(requested_at, self.now);
        }
    }
}

/// Whether the node may get a lease, which permits it to run the tasks whose volumes may be
/// restored elsewhere. A lost node may not, because that restore may have begun. Nor may a node
/// that has not yet stopped a replaced task of a service that must never run twice.
fn may_get_lease(node: NodeId, state: &State) -> bool {
    // A node that returns may not know yet that its task has a successor, and would start it again.
    let is_replaced = state.tasks.on(node).any(|task| {
        !task.should_run
            && !task.last_report.state.ended()
            && state.spec_of(task).is_some_and(|spec| spec.is_at_most_one())
            && state
                .tasks_of(&task.service)
                .any(|successor| successor.should_run && successor.number > task.number)
    });
    // The orders of a device ask for no lease.
    !is_replaced
        && state.nodes.get(&node).is_some_and(|it| it.state != NodeState::Lost && !it.is_device())
}
