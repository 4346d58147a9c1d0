//! Answers requests that this node cannot serve now: sends the client to the leader, or explains
//! why there is no leader.

use crate::logic::{raft::Membership, replica::Replica};
use disco_model::{
    base::ids::{MemberId, RequestTicket},
    query::Answer,
};

impl Replica {
    /// The answer that sends the client to the leader.
    pub(in crate::logic::replica) fn redirect(&self) -> Answer {
        match self.leader_address() {
            Some((leader, address)) if leader != self.config.node => {
                Answer::AskLeader { leader, address }
            }
            _ => self.unavailable(),
        }
    }

    /// Asks the client to repeat its request. Used until a new leader has applied all decisions of
    /// earlier leaders, because until then it could wrongly refuse the request.
    pub(in crate::logic::replica) fn ask_again(&mut self, ticket: RequestTicket) {
        self.outbox.reply(
            ticket,
            Answer::AskLeader { leader: self.config.node, address: self.config.address.clone() },
        );
    }

    /// The answer to send while the cluster cannot make decisions. It includes the reason.
    pub(in crate::logic::replica) fn unavailable(&self) -> Answer {
        Answer::Unavailable { reason: self.why_leaderless() }
    }

    /// The reason why the cluster cannot decide anything; `None` if this node knows a leader.
    pub(in crate::logic::replica) fn leaderless(&self) -> Option<String> {
        self.leader_address().is_none().then(|| self.why_leaderless())
    }

    /// Returns a message for the user that explains why the cluster has no working leader, as far
    /// as this node can tell.
    fn why_leaderless(&self) -> String {
        if let Some(problem) = self.damaged_store() {
            return problem.to_string();
        }
        // The cluster refuses this process, because another one runs with the same node identity.
        if let Some(reason) = self.monitors.duplicate_processes.why_refused(self.now.mono) {
            return reason;
        }
        // This node was elected, but another manager's copy of the state differs from its own.
        if let Some(problem) = self.differing_states().next() {
            return problem.to_string();
        }
        let Some(consensus) = self.raft.consensus() else {
            // This is a worker. There is advice if all managers that it knows seem to be gone.
            let advice = self.monitors.manager_search.advice();
            return advice.unwrap_or("this node has not found a leader yet").into();
        };

        let group = consensus.membership();
        let is_unreachable = |member: &MemberId| {
            *member != consensus.member()
                && self.contact.is_missed(*member, &self.state, self.now.mono)
        };
        let missing = self.list_voters(&group, is_unreachable);
        if !missing.is_empty() && !group.is_majority(|member| !is_unreachable(member)) {
            return format!(
                "no majority of the {} managers: waiting for {missing}; if they are off for good, \
                 `disco recover` continues without them",
                group.voters.len()
            );
        }

        // A majority is reachable, but this node may lack committed entries, and so cannot be
        // elected.
        let leaderless_ms = self.contact.leaderless_for_ms(self.now.mono);
        let why_behind =
            self.monitors.stale_data_check.why_behind(&self.config, &self.raft, leaderless_ms);
        let reason = why_behind.unwrap_or_else(|| "no leader is elected at the moment".into());
        if missing.is_empty() { reason } else { format!("no contact with {missing}; {reason}") }
    }

    /// Lists the voters that `is_selected` accepts for a message, like `a (10.0.0.1:7000), member
    /// 5`. Includes those that a membership change in progress is removing.
    fn list_voters(&self, group: &Membership, is_selected: impl Fn(&MemberId) -> bool) -> String {
        let outgoing_voters = group.outgoing.iter().filter(|member| !group.voters.contains(member));
        let voters = group.voters.iter().chain(outgoing_voters);
        let describe = |member: &MemberId| match self.state.node_of_member(*member) {
            Some(node) => format!("{} ({})", node.name, node.address),
            None => format!("member {}", member.0),
        };
        let names: Vec<String> =
            voters.filter(|member| is_selected(member)).map(describe).collect();
        names.join(", ")
    }
}
