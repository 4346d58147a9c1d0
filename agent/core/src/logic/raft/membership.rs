//! The Raft group's membership and changes to it, without raft-rs types.

use disco_model::base::ids::MemberId;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};

/// The group's membership as this member has applied it, sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
    /// Voters of the configuration that the group is leaving. If there are any, the configuration
    /// is joint: a decision needs a majority of the old voters and a majority of the new voters.
    pub outgoing: Vec<MemberId>,
    /// True on the leader while a change is proposed but not applied yet. Also true after a change
    /// has been applied, until this node has durably recorded that the change is committed. If the
    /// node restarted at that point, it would still need the old members. So no member is allowed
    /// to give up its seat yet.
    pub pending: bool,
}

impl Membership {
    /// A joint configuration needs a majority of the old voters and a majority of the new ones.
    pub(crate) fn is_majority(&self, counts: impl Fn(&MemberId) -> bool) -> bool {
        let majority = |voters: &[MemberId]| {
            voters.iter().filter(|member| counts(member)).count() > voters.len() / 2
        };
        majority(&self.voters) && (!self.is_joint() || majority(&self.outgoing))
    }

    /// Converts raft-rs' configuration. Voters that become learners when the joint configuration
    /// ends are already listed as learners.
    ///
    /// `pending` says that a membership change is unfinished: it is not applied yet, or this node
    /// has yet to save that it is committed.
    pub(super) fn from_raft(conf: &ConfState, pending: bool) -> Membership {
        let sorted = |ids: &[u64]| {
            let mut members: Vec<MemberId> = ids.iter().copied().map(MemberId).collect();
            members.sort_unstable();
            members
        };
        let mut learners: Vec<u64> = conf.learners.clone();
        learners.extend(&conf.learners_next);
        Membership {
            voters: sorted(&conf.voters),
            learners: sorted(&learners),
            outgoing: sorted(&conf.voters_outgoing),
            pending,
        }
    }

    /// Whether the member takes part in any way: voters that are being removed still vote until the
    /// group leaves the joint configuration.
    pub fn contains(&self, member: MemberId) -> bool {
        self.voters.contains(&member)
            || self.learners.contains(&member)
            || self.outgoing.contains(&member)
    }

    /// Whether a joint configuration is in force. If so, the leader must propose leaving it.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }
}

/// One step of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearner(MemberId),
    /// Replaces the set of voters, in one joint change.
    Joint {
        voters: Vec<MemberId>,
        learners: Vec<MemberId>,
        remove: Vec<MemberId>,
    },
    /// Leaves the joint configuration. The leader proposes this itself, because raft-rs does not
    /// reliably leave the joint configuration automatically.
    LeaveJoint,
    RemoveLearner(MemberId),
}

impl MembershipChange {
    /// Converts this change to raft-rs' form.
    pub(super) fn to_raft(&self) -> ConfChangeV2 {
        let mut change = ConfChangeV2::default();
        let single = |kind: ConfChangeType, member: MemberId| {
            let mut single = ConfChangeSingle { node_id: member.0, ..ConfChangeSingle::default() };
            single.set_change_type(kind);
            single
        };
        match self {
            MembershipChange::AddLearner(member) => {
                change.changes.push(single(ConfChangeType::AddLearnerNode, *member))
            }
            MembershipChange::RemoveLearner(member) => {
                change.changes.push(single(ConfChangeType::RemoveNode, *member))
            }
            // In raft-rs, an empty change means "leave the joint configuration".
            MembershipChange::LeaveJoint => {}
            MembershipChange::Joint { voters, learners, remove } => {
                change.set_transition(ConfChangeTransition::Explicit);
                change.changes.extend(voters.iter().map(|id| single(ConfChangeType::AddNode, *id)));
                change
                    .changes
                    .extend(learners.iter().map(|id| single(ConfChangeType::AddLearnerNode, *id)));
                change
                    .changes
                    .extend(remove.iter().map(|id| single(ConfChangeType::RemoveNode, *id)));
            }
        }
        change
    }
}
