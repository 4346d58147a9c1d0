//! Saves data that must survive a restart: the node's identity, the addresses of the managers, and
//! the last orders for this node's tasks. (The keys and the store are saved elsewhere.) All writes
//! go through the disk queues, and a failure does not stop the node.

use super::data_dir::{DataDir, DataDirError, Identity};
use crate::drivers::{
    inbox::ReplicaHandle,
    store::{DiskQueue, StoreHandle},
};
use disco_core::logic::seal::SecretCipher;
use disco_model::{
    base::error_chain::with_causes,
    io::{Input, OrdersFailure, SavedFile},
    query::ManagerAddress,
    services::task::NodeOrders,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

pub(super) struct SavedState {
    files: Arc<Files>,
    identity: Identity,
    managers: Vec<ManagerAddress>,
    disk: DiskQueue,
    /// For the orders and the test writes, which must not delay Raft.
    task_disk: DiskQueue,
    replica: ReplicaHandle,
}

/// What the queued writes need.
struct Files {
    data_dir: DataDir,
    /// Encrypts the secrets in the saved orders.
    sealer: SecretCipher,
    /// The list that a queued write will save. A newer list replaces it, so the queue does not grow.
    unsaved_managers: Mutex<Option<Vec<ManagerAddress>>>,
}

impl Files {
    fn unsaved_managers(&self) -> MutexGuard<'_, Option<Vec<ManagerAddress>>> {
        self.unsaved_managers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads the saved state from a background job. Its methods block, and treat a file that cannot be
/// read as empty.
#[derive(Clone)]
pub(super) struct SavedFiles(Arc<Files>);

#[allow(clippy::disallowed_methods, reason = "reads in the disk queue")]
impl SavedFiles {
    pub(super) fn manager_addresses(&self) -> Vec<String> {
        let managers = self.0.data_dir.managers().unwrap_or_default();
        managers.into_iter().map(|manager| manager.address).collect()
    }

    /// The numbers of the volumes in the last orders, by their names. The newest task counts.
    ///
    /// # Errors
    /// The orders cannot be read. Damaged orders count as none, because no retry repairs them.
    pub(super) fn volumes(&self) -> Result<BTreeMap<String, u64>, DataDirError> {
        let orders = match self.0.data_dir.assignment(&self.0.sealer) {
            Err(DataDirError::Damaged { .. }) => None,
            orders => orders?,
        };
        let orders = orders.unwrap_or_default();
        let mounts = orders.tasks.iter().flat_map(|it| it.spec.stateful_mounts().zip(&it.volumes));
        let named = mounts.filter(|(name, number)| !name.starts_with('/') && **number != 0);
        Ok(named.map(|(name, number)| (name.to_owned(), *number)).collect())
    }
}

impl SavedState {
    /// Loads the saved state. `key` is the node's own key, which encrypts the saved secrets.
    ///
    /// # Errors
    /// The list of managers cannot be read.
    #[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
    pub(super) fn open(
        data_dir: DataDir,
        identity: Identity,
        key: &[u8],
        store: &StoreHandle,
        replica: ReplicaHandle,
    ) -> Result<SavedState, DataDirError> {
        let managers = data_dir.managers()?;
        let sealer = SecretCipher::new(key);
        let files = Arc::new(Files { data_dir, sealer, unsaved_managers: Mutex::default() });
        let (disk, task_disk) = (store.queue(), store.task_queue());
        Ok(SavedState { files, identity, managers, disk, task_disk, replica })
    }

    pub(super) fn files(&self) -> SavedFiles {
        SavedFiles(self.files.clone())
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
    #[allow(clippy::disallowed_methods, reason = "runs before the node serves")]
    pub(crate) fn assignment(&self) -> Option<NodeOrders> {
        self.files.data_dir.assignment(&self.files.sealer).unwrap_or_else(|error| {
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
                let mut addresses: Vec<ManagerAddress> = managers
                    .iter()
                    .map(|peer| ManagerAddress::to(peer.node, peer.address.clone()))
                    .collect();
                addresses.sort_by_key(|manager| manager.node);
                self.remember(addresses);
            }
            _ => {}
        }
    }

    /// Saves new orders, which say what this node must run from now on, and then tells the replica
    /// whether that has succeeded.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    pub(crate) fn assign(&self, orders: NodeOrders) {
        let (files, replica) = (self.files.clone(), self.replica.clone());
        self.task_disk.push(move || {
            let Err(error) = files.data_dir.save_assignment(orders, &files.sealer) else {
                return replica.report(Input::Saved(SavedFile::Orders));
            };
            // After a restart, following outdated orders would be worse than having none.
            let is_file_deleted = files.data_dir.delete_assignment().is_ok();
            let why = with_causes(&error);
            replica.report(Input::OrdersNotSaved(OrdersFailure { why, is_file_deleted }));
        });
    }

    /// Queues a small durable write, and tells the replica when it is done, so that the replica can
    /// measure how slow the disk is.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    pub(super) fn test_disk(&self) {
        let (files, replica) = (self.files.clone(), self.replica.clone());
        self.task_disk.push(move || {
            files.data_dir.test_disk();
            replica.report(Input::Saved(SavedFile::DiskTest));
        });
    }

    /// Records that the new cluster's first state is durable. From now on, a store without a member
    /// id means that this node has left the Raft group. Until now, it meant that the node still had
    /// to create the cluster.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    fn originated(&mut self) {
        self.identity.originating = false;
        let (files, identity) = (self.files.clone(), self.identity.clone());
        self.disk.push(move || {
            if let Err(error) = files.data_dir.save_identity(&identity) {
                // Not fatal: the store contains the member id. At its next start, the node finds
                // the id there and writes the identity again.
                log::error!("{error}");
            }
        });
    }

    /// Saves the managers' addresses if they have changed, so that the node finds its cluster after
    /// a restart.
    #[allow(clippy::disallowed_methods, reason = "writes in the disk queue")]
    fn remember(&mut self, managers: Vec<ManagerAddress>) {
        if managers == self.managers {
            return;
        }
        self.managers.clone_from(&managers);

        // If a write is already queued, it will save this newer list.
        if self.files.unsaved_managers().replace(managers).is_some() {
            return;
        }

        let files = self.files.clone();
        self.disk.push(move || {
            let Some(managers) = files.unsaved_managers().take() else { return };
            if let Err(error) = files.data_dir.save_managers(&managers) {
                // Not fatal: after a restart, the node begins with the managers of the old list.
                log::warn!("{error}");
            }
        });
    }
}
