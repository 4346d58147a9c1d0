//! Tells the drivers (the daemon's I/O layer) which certificates they must accept. A manager knows
//! this from its copy of the cluster's state. A node also sends status reports to the managers,
//! whose answers list the managers, the removed nodes and the trusted CAs.

use crate::logic::replica::{Replica, outbox::Outbox};
use disco_model::{
    base::ids::NodeId,
    cluster::authority::CertificateStatus,
    io::{AllowedCallers, Effect},
};
use std::sync::Arc;

/// Which certificates the drivers accept, and which they hold.
#[derive(Default)]
pub(in crate::logic::replica) struct CertificateTrust {
    /// The list that was last sent to the drivers.
    access: Option<Arc<AllowedCallers>>,
    /// The applied index at which a leader made that list, if only reports, heartbeats and ticks have
    /// arrived since. They do not change it.
    pub(in crate::logic::replica) holds_at: Option<u64>,
    /// The state of this node's certificates, as the drivers report it.
    certificate_status: Option<CertificateStatus>,
}

impl CertificateTrust {
    pub(in crate::logic::replica) fn certificate_status(&self) -> Option<CertificateStatus> {
        self.certificate_status
    }

    pub(super) fn set_certificate_status(&mut self, status: CertificateStatus) {
        self.certificate_status = Some(status);
    }

    fn set_access(&mut self, access: AllowedCallers, applied: u64, outbox: &mut Outbox) {
        if self.access.as_deref() != Some(&access) {
            let access = Arc::new(access);
            self.access = Some(access.clone());
            outbox.push(Effect::Changed { index: applied, access: Some(access) });
        }
    }
}

impl Replica {
    /// Updates the drivers if the list of nodes, their keys, the leader or the CAs have changed.
    /// The drivers check certificates against this data.
    pub(in crate::logic::replica) fn refresh_access(&mut self) {
        self.contact.forget_newer_members(self.applied.index());

        // A leader handles many reports, and these do not change the list. So skip the work if only
        // reports have arrived since the list was made at this log index.
        let index = self.leading.as_ref().map(|_| self.applied.index());
        if std::mem::replace(&mut self.trust.holds_at, index) == index && index.is_some() {
            return;
        }
        let access = self.access_now();
        self.trust.set_access(access, self.applied.index(), &mut self.outbox);
    }

    /// Builds the current list against which incoming certificates are checked: the nodes, the
    /// removed nodes, the leader, and the trusted CAs.
    ///
    /// It has two sources: this node's copy of the cluster's state, and `self.contact`, which holds
    /// what managers have answered to this node's status reports. The second is needed because a
    /// worker has no copy of the state, and a manager's copy may be outdated.
    fn access_now(&self) -> AllowedCallers {
        // Each entry is (node, public key, is a Raft member). A node counts as a member as soon as
        // it is assigned a member id. Otherwise, a voter that is still unaware of the membership
        // change would refuse messages from a candidate that needs its vote.
        let mut nodes: Vec<(NodeId, Vec<u8>, bool)> = self
            .state
            .nodes
            .servers_and_devices()
            .map(|node| (node.id, node.public_key.clone(), node.member.is_some()))
            .collect();
        // Also accept the nodes that those answers named as managers, even if the state lacks them.
        for manager in self.contact.known_managers() {
            match nodes.iter_mut().find(|(id, _, _)| *id == manager.node) {
                Some((_id, _key, is_member)) => *is_member = true,
                None => nodes.push((manager.node, manager.public_key.clone(), true)),
            }
        }
        let mut removed: Vec<NodeId> = self.state.removed.iter().copied().collect();
        removed.extend(self.contact.removed().iter().filter(|id| !self.state.removed.contains(id)));
        nodes.retain(|(id, _, _)| !removed.contains(id));
        AllowedCallers {
            nodes,
            devices: self.state.devices().map(|device| device.id).collect(),
            removed,
            leader: self.leader_address(),
            authorities: self.contact.newest_authorities(
                &self.state,
                &self.raft,
                self.applied.index(),
            ),
        }
    }
}
