//! Chooses where a volume's backups are stored: on another node, in an S3 bucket, or in a folder.
//! As in restic, the backups in one such location form a repository.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeRecord,
    volumes::{
        backup_options::BackupDestination,
        copies::{Repository, RepositoryLocation},
        volume::VolumeRecord,
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// The repositories that would survive the loss of the volume's node.
    pub(crate) fn backups_elsewhere(
        &self,
        volume: &VolumeRecord,
    ) -> impl Iterator<Item = &Repository> {
        self.repositories_of(volume.number)
            .map(|(_, repository)| repository)
            .filter(|repository| repository.node() != Some(volume.node))
    }

    /// The folder that cluster.js names for this volume's backups.
    pub(crate) fn backup_folder_for(&self, name: &str) -> Option<String> {
        match self.configured_backup_location(name)? {
            BackupDestination::Folder(folder) => Some(folder),
            BackupDestination::Bucket(_) => None,
        }
    }

    /// Returns the repositories whose backups satisfy the volume's schedule. A repository on the
    /// volume's own node counts only if it is in a folder, and the project has chosen a folder for
    /// its backups.
    pub(crate) fn regular_backups(
        &self,
        name: &str,
        volume: &VolumeRecord,
    ) -> impl Iterator<Item = &Repository> {
        let has_folder = self.backup_folder_for(name).is_some();
        let volume_node = Some(volume.node);
        self.repositories_of(volume.number).map(|(_, repository)| repository).filter(
            move |repository| {
                repository.node() != volume_node || (has_folder && repository.is_in_folder())
            },
        )
    }

    /// The repository that was used in the most recent attempt to back up the volume.
    pub(crate) fn last_attempted_repository(&self, volume: &VolumeRecord) -> Option<&Repository> {
        self.repositories_of(volume.number)
            .map(|(_, repository)| repository)
            .filter(|repository| {
                self.allows(levels::LOCAL_COPIES) || repository.node() != Some(volume.node)
            })
            .max_by_key(|repository| (repository.is_due, repository.changed_ms))
    }

    /// Returns where a backup of the volume can be stored: in the `configured` bucket or folder, or
    /// else on another node. If there is none, falls back to the volume's own disk. Such a backup
    /// protects only against a bad update or a deleted file, not against the loss of that disk.
    pub(in crate::logic::state::volumes) fn backup_location_or_own_node(
        &self,
        configured: Option<BackupDestination>,
        volume: &VolumeRecord,
    ) -> Option<RepositoryLocation> {
        if let Some(location) = self.choose_backup_location(configured, volume) {
            return Some(location);
        }
        let own_node = self.nodes.get(&volume.node).filter(|node| !node.is_device())?;
        let is_online = self.is_present(own_node.id);

        // A node whose owner lets the cluster use only a share of the disk stores no backups.
        let has_disk_quota = own_node.offer().configured.disk.is_some();
        if self.allows(levels::LOCAL_COPIES) && is_online && !has_disk_quota {
            Some(RepositoryLocation::Node(own_node.id))
        } else {
            None
        }
    }

    /// Whether the cluster may choose this node for backups now.
    pub(crate) fn takes_backups(&self, node: &NodeRecord) -> bool {
        self.takes_tasks(node) && may_store_backups(node)
    }

    /// Returns the nodes that can store backups when they are ready.
    pub(crate) fn backup_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.servers().filter(|node| may_store_backups(node)).map(|node| node.id)
    }

    /// Returns where the volume's next backup goes: to the `configured` bucket or folder, or else
    /// to another node. Returns `None` if no suitable node exists.
    fn choose_backup_location(
        &self,
        configured: Option<BackupDestination>,
        volume: &VolumeRecord,
    ) -> Option<RepositoryLocation> {
        match configured {
            Some(BackupDestination::Bucket(bucket)) => {
                Some(RepositoryLocation::Bucket(Box::new(bucket)))
            }
            // A device stores no backups, so it uses the folder on a server.
            Some(BackupDestination::Folder(folder)) if self.is_on_device(volume) => {
                let server = self.choose_server_with_folder(volume, &folder)?;
                Some(RepositoryLocation::Folder(server, folder))
            }
            // The folder is on the volume's own node, which must still be in the cluster.
            Some(BackupDestination::Folder(folder)) if self.nodes.contains_key(&volume.node) => {
                Some(RepositoryLocation::Folder(volume.node, folder))
            }
            Some(BackupDestination::Folder(_)) => None,
            None => self.choose_backup_node(volume).map(RepositoryLocation::Node),
        }
    }

    /// Chooses the server on which a device's volume is backed up to `folder`. Some servers may
    /// lack that folder, so prefer one that has stored a backup there, and move on after a failure.
    fn choose_server_with_folder(&self, volume: &VolumeRecord, folder: &str) -> Option<NodeId> {
        let servers =
            Vec::from_iter(self.servers().filter(|it| self.takes_backups(it)).map(|it| it.id));
        let server_of = |repository: &Repository| match &repository.location {
            RepositoryLocation::Folder(node, path) if path == folder && servers.contains(node) => {
                Some(*node)
            }
            _ => None,
        };
        let last = self.last_attempted_repository(volume);
        let chosen = match last.and_then(|last| Some((last, server_of(last)?))) {
            Some((last, server)) if last.newest.is_some() || last.failures == 0 => Some(server),
            Some((_, failed)) => servers.iter().copied().find(|server| *server > failed),
            None => self
                .repositories()
                .filter(|(_, it)| it.newest.is_some())
                .find_map(|(_, it)| server_of(it)),
        };
        chosen.or(servers.first().copied())
    }

    /// Chooses the node that stores the volume's next backup, other than the volume's own node.
    fn choose_backup_node(&self, volume: &VolumeRecord) -> Option<NodeId> {
        let candidates = || {
            self.servers()
                .filter(|node| node.id != volume.node && self.takes_backups(node))
                .map(|node| node.id)
        };
        let is_on_candidate =
            |repository: &&Repository| candidates().any(|node| repository.node() == Some(node));
        let repository_count = |node: &NodeId| {
            self.repositories().filter(|(_, repository)| repository.node() == Some(*node)).count()
        };
        // Find the repository that was chosen last. If a backup is pending (`is_due`), it is the
        // one that is to receive it. Otherwise take the one that has changed most recently.
        let last_used = self
            .backups_elsewhere(volume)
            .filter(is_on_candidate)
            .max_by_key(|repository| (repository.is_due, repository.changed_ms));

        match last_used {
            // A first backup goes to the node with the fewest repositories.
            None => candidates().min_by_key(repository_count),
            // The last node is full, so try the one with the next ID, wrapping around.
            Some(last) if last.is_full => {
                let next = candidates().find(|node| Some(*node) > last.node());
                next.or_else(|| candidates().next())
            }
            // Use the same node as last time, because then only changes are sent.
            Some(last) => last.node(),
        }
    }

    /// Returns the volumes whose own node is offline, and whose newest backup is stored on `node`.
    /// That backup may be all that is left of them, so `node` must not be removed.
    pub(in crate::logic::state::volumes) fn lost_volumes_backed_up_on(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = &str> {
        self.volumes()
            .filter(move |(_, volume)| volume.node != node && !self.is_present(volume.node))
            .filter(move |(_, volume)| self.node_of_newest_remote_backup(volume) == Some(node))
            .map(|(name, _)| name)
    }

    /// Returns the node that stores the volume's newest backup, or `None` if it has none or that
    /// backup is in a bucket. Backups on the volume's own node are ignored, because they go offline
    /// with it.
    fn node_of_newest_remote_backup(&self, volume: &VolumeRecord) -> Option<NodeId> {
        let is_on_own_node = |repository: &Repository| {
            self.allows(levels::LOCAL_COPIES) && repository.node() == Some(volume.node)
        };
        let (_, newest) = self
            .repositories_of(volume.number)
            .filter(|(_, repository)| repository.newest.is_some() && !is_on_own_node(repository))
            .max_by_key(|(_, repository)| repository.at_ms())?;
        newest.node()
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Where the next backup goes. If the project has a bucket or a folder, the backup goes there.
    /// Otherwise it goes to the same node as last time, because then only changes are sent. If
    /// that node is full, it goes to the next node. The first backup goes to the node with the
    /// fewest repositories.
    pub(crate) fn next_backup_location(
        &self,
        name: &str,
        volume: &VolumeRecord,
    ) -> Option<RepositoryLocation> {
        self.choose_backup_location(self.configured_backup_location(name), volume)
    }
}

/// Whether this kind of node stores backups. A node that only lends a share of its disk does not,
/// because backups could fill that share and stop its tasks. Nor does a device or a
/// volunteer's node, which must not get the data of other services.
fn may_store_backups(node: &NodeRecord) -> bool {
    node.is_trusted() && node.offer().configured.disk.is_none()
}
