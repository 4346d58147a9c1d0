//! Saves data that must survive a restart: the node's identity, the addresses of the managers, and
//! the last orders for this node's tasks. (The keys and the store are saved elsewhere.) If saving
//! fails, the node logs the error and continues.

use super::data_dir::{DataDir, DataDirError, Identity};
use disco_core::logic::seal::SecretCipher;
use disco_model::{io::Input, query::ManagerAddress, services::task::NodeOrders};

pub(super) struct SavedState {
    data_dir: DataDir,
    identity: Identity,
    managers: Vec<ManagerAddress>,
    /// Encrypts the secrets in the saved orders.
    sealer: SecretCipher,
}

impl SavedState {
    /// Loads the saved state. `key` is the node's own key, which encrypts the saved secrets.
    ///
    /// # Errors
    /// The list of managers cannot be read.
    pub(super) fn open(
        data_dir: DataDir,
        identity: Identity,
        key: &[u8],
    ) -> Result<SavedState, DataDirError> {
        let managers = data_dir.managers()?;
        Ok(SavedState { data_dir, identity, managers, sealer: SecretCipher::new(key) })
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The most recent list of managers that this node has.
    pub(super) fn managers(&self) -> &[ManagerAddress] {
        &self.managers
    }

    /// Reads the node's last orders, which the node follows if no manager answers after a restart.
    /// If the orders cannot be read, the node starts no tasks until a manager answers.
    pub(crate) fn assignment(&self) -> Option<NodeOrders> {
        self.data_dir.assignment(&self.sealer).unwrap_or_else(|error| {
            log::warn!("{error}; this node starts no tasks until a manager answers");
            None
        })
    }

    /// Saves what an input reveals: that the cluster has been created, or who its managers are.
    /// Call this with each input before the replica handles it.
    pub(super) fn note(&mut self, input: &Input) {
        match input {
            Input::Persisted { .. } if self.identity.originating => self.originated(),
            Input::ReportAnswered { managers, .. } if !managers.is_empty() => {
                let mut known: Vec<ManagerAddress> = managers
                    .iter()
                    .map(|peer| ManagerAddress::to(peer.node, peer.address.clone()))
                    .collect();
                known.sort_by_key(|way| way.node);
                self.remember(known);
            }
            _ => {}
        }
    }

    /// Saves new orders, which say what this node must run from now on.
    pub(crate) fn assign(&self, orders: NodeOrders) {
        if let Err(error) = self.data_dir.save_assignment(orders, &self.sealer) {
            // This error is not fatal, because the node needs the saved orders only if no manager
            // answers after a restart. In that case the node starts no tasks, because
            // `save_assignment` has deleted the old orders.
            log::error!("{error}");
        }
    }

    /// Records that the new cluster's first state is durable. From now on, a store without a member
    /// id means that this node has left the Raft group. Until now, it meant that the node still had
    /// to create the cluster.
    fn originated(&mut self) {
        self.identity.originating = false;
        if let Err(error) = self.data_dir.save_identity(&self.identity) {
            // Not fatal: the store contains the member id. At its next start, the node finds the id
            // there and writes the identity again.
            log::error!("{error}");
        }
    }

    fn remember(&mut self, managers: Vec<ManagerAddress>) {
        if managers == self.managers {
            return;
        }
        self.managers = managers;
        if let Err(error) = self.data_dir.save_managers(&self.managers) {
            // Not fatal: after a restart, the node begins with the managers of the old list.
            log::warn!("{error}");
        }
    }
}
