//! Runs on the leader: tells nodes to back up, restore and move volumes.
//!
//! All of this work copies data between a volume and a restic-style backup repository, which is on
//! a node or in a bucket. Each request to a node is a `BackupOrder`. Volumes and repositories are
//! identified by numbers.

mod orders;
mod outcomes;
mod rate_limits;

use crate::logic::{
    plan::CallKey,
    replica::{Config, Replica, projects::secret_encryption::decrypt_secret_by_name},
    seal::derived_key,
    state::State,
};
use disco_model::{
    base::{
        digest::Digest,
        ids::{NodeId, RequestTicket},
    },
    io::Effect,
    projects::{
        project::ProjectName,
        secret::{self, SecretValue},
    },
    query::Answer,
    services::container::{ContainerSpec, Image},
    volumes::{
        copies::{BackupOrder, BackupOutcome, BucketAccess, RepositoryAccess, RepositoryLocation},
        copy_progress::BackupProgress,
    },
};
use orders::copy_order;

/// What the leader remembers of an order until its outcome arrives.
#[derive(Default)]
pub(in crate::logic::replica) struct PendingCopyOrder {
    /// The snapshot, if the order is for a standby.
    standby_snapshot: Option<String>,
    /// The digests of `BackupOrder::images`.
    images: Vec<Digest>,
    /// See `Repository::read_until_ms`.
    reads_until_ms: Option<u64>,
    /// The volume's full name.
    name: String,
    progress: Option<BackupProgress>,
    /// When the order was sent, a node that it needs had missed a report.
    was_node_silent: bool,
    /// The order is for a backup that is limited to `COPY_RATE`, because nobody waits for it.
    has_default_rate: bool,
}

impl Replica {
    /// Starts copying data between volumes and backup repositories: for a backup, a restore, a
    /// move, or the update of a standby. Each of the `parts` has the numbers of a repository and of
    /// a volume. Several parts are backups that share one pause, whose limit is the sum of theirs.
    pub(in crate::logic::replica) fn copy_volumes(&mut self, parts: &[(u64, u64)]) {
        let begun = parts.iter().filter_map(|&(repository, it)| self.begin_copy(repository, it));
        let mut orders = Vec::from_iter(begun);
        if orders.len() > 1 {
            let pause_ms: u64 = orders.iter().map(|order| order.options.pause_ms).sum();
            for order in &mut orders {
                (order.shares_pause, order.options.pause_ms) = (true, pause_ms);
            }
        }
        if !orders.is_empty() {
            self.outbox.push(Effect::BackUpOrRestore(orders));
        }
    }

    /// Returns the order for one volume, and remembers what the leader needs to interpret its
    /// outcome.
    ///
    /// Returns `None` if the state has changed since the plan was made and there is nothing left to
    /// do, or if the attempt has failed at once because the repository's access key is missing.
    fn begin_copy(&mut self, repository: u64, volume: u64) -> Option<BackupOrder> {
        let order = match self.repository_access(repository)? {
            Ok(access) => Ok(copy_order(
                repository,
                volume,
                access,
                &self.state,
                &self.config,
                &self.time,
                self.now.mono,
            )?),
            Err(reason) => Err(reason),
        };

        self.leading.as_mut()?.observed.begin(CallKey::CopyVolume(volume), self.now.mono);
        match order {
            Ok(order) => {
                let options = self.state.project_backup_options(&order.name);
                let pending = PendingCopyOrder {
                    has_default_rate: order.rate.is_some()
                        && !order.is_standby
                        && options.is_none_or(|options| options.rate.is_none()),
                    standby_snapshot: if order.is_standby {
                        order.restore_from.clone()
                    } else {
                        None
                    },
                    images: order.images.iter().filter_map(|(image, _)| image.digest).collect(),
                    reads_until_ms: order
                        .packs_to_verify
                        .filter(|(_, count)| *count > 0)
                        .map(|_| order.at_ms),
                    name: order.name.clone(),
                    progress: None,
                    was_node_silent: self.is_backup_node_silent(volume),
                };
                self.leading.as_mut()?.backup_orders.insert(volume, pending);
                Some(order)
            }
            Err(reason) => {
                self.handle_copied(repository, volume, None, BackupOutcome::Failed(reason));
                None
            }
        }
    }

    /// Returns what a node needs to reach a backup repository: the addresses of the nodes that may
    /// have its files, or the access key of its bucket.
    ///
    /// Returns `None` if the repository or its node is gone, and an error if the bucket's key is
    /// missing.
    pub(super) fn repository_access(
        &self,
        repository: u64,
    ) -> Option<Result<RepositoryAccess, String>> {
        let state = &self.state;
        let record = state.repository(repository)?;
        Some(match record.location {
            // The files are on one known node, in Disco's own directory or in one that the user
            // chose.
            RepositoryLocation::Node(node) | RepositoryLocation::Folder(node, _) => {
                Ok(RepositoryAccess::Node(with_address(node, state)?, record.path(state.cluster)))
            }
            // The files are in a directory that may be mounted on any node. (They are the backups
            // of an earlier cluster, from which this one was restored.) So list all online nodes.
            // Skip devices, and "volunteer" nodes, which belong to third parties.
            RepositoryLocation::Mounted(_) => {
                let candidates =
                    state.servers().filter(|node| state.is_present(node.id) && node.is_trusted());
                Ok(RepositoryAccess::Mounted(
                    candidates.map(|node| (node.id, node.address.clone())).collect(),
                    record.path_on_node(state.cluster, repository)?,
                ))
            }
            RepositoryLocation::Bucket(_) => {
                bucket_access(repository, state, &self.config)?.map(RepositoryAccess::Bucket)
            }
        })
    }

    /// Starts deleting the files of a backup repository that is no longer needed from its bucket.
    pub(in crate::logic::replica) fn delete_from_bucket(&mut self, repository: u64) {
        let access = bucket_access(repository, &self.state, &self.config);
        let Some(leading) = &mut self.leading else { return };
        let key = CallKey::DeleteVolume(repository);
        leading.observed.begin(key, self.now.mono);
        let never_worked = self
            .state
            .repository(repository)
            .is_some_and(|record| record.newest.is_none() && record.failures > 0);
        let is_of_this_cluster =
            self.state.repository(repository).is_some_and(|record| record.origin.is_none());
        match access {
            Some(Ok(access)) if is_of_this_cluster && !never_worked => {
                self.outbox.push(Effect::DeleteFromBucket(repository, Box::new(access)))
            }
            // The files are left in the bucket in three cases: the access key was removed, no
            // backup ever succeeded (so the bucket may not exist), or the files belong to an
            // earlier cluster. Report success anyway, so that the record does not stay in the state
            // for ever.
            _ => self.handle_node_answer(key, true),
        }
    }

    pub(in crate::logic::replica) fn handle_copies_secret(
        &mut self,
        ticket: RequestTicket,
        repository: u64,
    ) {
        let secret = repository_secret(repository, &self.state, &self.config);
        self.outbox.reply(ticket, Answer::RepositorySecret(secret));
    }

    pub(in crate::logic::replica) fn handle_moved_stacks(&mut self, ticket: RequestTicket) {
        let stacks = self.state.moved_stacks(self.config.node);
        self.outbox.reply(ticket, Answer::MovedStacks(stacks));
    }

    /// Answers an administrator's request for a backup repository's secret, and for the way to
    /// reach the repository.
    pub(in crate::logic::replica) fn handle_copies_access(
        &mut self,
        ticket: RequestTicket,
        repository: u64,
    ) {
        let secret = repository_secret(repository, &self.state, &self.config);
        let result = match secret.zip(self.repository_access(repository)) {
            Some((secret, access)) => access.map(|access| Box::new((secret, access))),
            None => Err("these backups are gone, or their node has left the cluster".into()),
        };
        self.outbox.reply(ticket, Answer::RepositoryAccess(result));
    }

    pub(in crate::logic::replica) fn handle_copy_advanced(
        &mut self,
        volume: u64,
        progress: BackupProgress,
    ) {
        if let Some(pending) =
            self.leading.as_mut().and_then(|leading| leading.backup_orders.get_mut(&volume))
        {
            pending.progress = Some(progress);
        }
    }

    pub(in crate::logic::replica) fn copying(&self) -> Vec<(String, BackupProgress)> {
        let orders = self.leading.iter().flat_map(|leading| leading.backup_orders.values());
        orders.filter_map(|pending| Some((pending.name.clone(), pending.progress?))).collect()
    }
}

/// Returns the images, with their registry logins, that `node` needs to start the services whose
/// volumes are coming to it. `is_arriving` selects these volumes by name.
pub(super) fn images_for(
    node: NodeId,
    is_arriving: impl Fn(&str) -> bool,
    state: &State,
    config: &Config,
) -> Vec<(Image, Option<SecretValue>)> {
    let services = state.services.values().filter(|service| {
        service.spec().stateful_mounts().any(&is_arriving)
            && state.tasks_of(&service.name).any(|task| task.should_run)
    });
    let containers = services
        .filter_map(|service| Some((service.name.as_str(), service.spec().container.as_deref()?)));
    images_with_logins(node, containers, state, config)
}

/// Returns the images that `node` must pull to run these `containers`, each with the registry login
/// to use for it, if any. Each container comes with its service's name.
fn images_with_logins<'a>(
    node: NodeId,
    containers: impl Iterator<Item = (&'a str, &'a ContainerSpec)>,
    state: &State,
    config: &Config,
) -> Vec<(Image, Option<SecretValue>)> {
    // A device gets an image only once it has the task.
    if state.is_device(node) {
        return Vec::new();
    }
    // A node that an outside volunteer runs must not get logins, because its owner could read them.
    // A move to such a node is cancelled, but that may not have happened yet, so check here too.
    let is_trusted = state.nodes.get(&node).is_some_and(|node| node.is_trusted());

    let mut images = Vec::new();
    for (service, container) in containers {
        let login = if is_trusted {
            registry_login(service, &container.image, state, config)
        } else {
            None
        };
        images.push((container.image.clone(), login));

        // Files that the user has uploaded for the container's mounts are packaged as images too.
        // The cluster stores these itself, so they need no login.
        images.extend(container.file_images().map(|image| (image, None)));
    }
    images
}

/// Decrypts the login that the project of `service` may use at the registry of `image`, if any.
fn registry_login(
    service: &str,
    image: &Image,
    state: &State,
    config: &Config,
) -> Option<SecretValue> {
    let secrets = state.secrets.as_ref()?;
    let (name, _) =
        secret::login(secrets, &ProjectName::from_full_name(service), image.registry())?;
    decrypt_secret_by_name(name, state, config)
}

/// Derives a repository's secret from the cluster's key. Every manager can do so, so no log entry
/// contains the secret. The name of a device's repository has the device's id.
pub(super) fn repository_secret(
    repository: u64,
    state: &State,
    config: &Config,
) -> Option<SecretValue> {
    let keyring = config.keyring.as_ref()?;
    let name = &state.repository(repository)?.name;
    Some(SecretValue::new(
        derived_key(&keyring.secrets_key, &format!("disco copies {name}")).to_vec(),
    ))
}

/// Returns what a node needs to reach the backup repository `number` in an S3 bucket: its location
/// and the secret access key. Returns `None` if the repository is not in a bucket, and an error if
/// the cluster lacks the secret.
fn bucket_access(
    number: u64,
    state: &State,
    config: &Config,
) -> Option<Result<BucketAccess, String>> {
    let repository = state.repository(number)?;
    let bucket_path = repository.folder(state.cluster, number)?;
    let secret_name = bucket_path.secret(&ProjectName::from_full_name(&repository.name));
    // Nodes that authenticate with their AWS IAM role need no key, so they get an empty one.
    let key = if bucket_path.uses_role() {
        Some(SecretValue::new(Vec::new()))
    } else {
        decrypt_secret_by_name(&secret_name, state, config)
    };
    Some(match key {
        Some(key) => Ok(BucketAccess { folder: bucket_path, key }),
        None => Err(secret_name.missing()),
    })
}

fn with_address(node: NodeId, state: &State) -> Option<(NodeId, String)> {
    Some((node, state.nodes.get(&node)?.address.clone()))
}
