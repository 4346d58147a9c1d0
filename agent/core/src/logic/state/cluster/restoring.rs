//! Fills a new cluster from a backup (`disco restore`).
//!
//! The new cluster keeps its own id, CA, node and machine. As a result, neither the old nor the new
//! cluster recognizes the other's nodes and machines. The new cluster takes over the user data of
//! the old cluster: services, scripts, keys, secrets, certificates, and the records of volumes.
//! It also keeps the records of devices (`devices/take_over.rs`).

use super::missing::{Missing, exists_on_every_machine};
use crate::logic::state::{ClusterBackup, State};
use disco_model::{
    base::{
        ids::{ClusterId, MemberId, NodeId},
        units::utc,
    },
    services::{
        halt::ManualStop,
        service::service_of_one_off,
        service_record::{Rollout, ServiceRecord},
    },
};
use minicbor::{Decode, Encode};

/// The backup from which a cluster was restored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RestoreOrigin {
    #[n(0)]
    pub cluster: ClusterId,
    /// See [`ClusterBackup::index`].
    #[n(1)]
    pub index: u64,
    /// How many nodes the cluster is going to have; 0 once that many have been ready.
    #[n(2)]
    pub awaited_nodes: u32,
    /// `None`: an earlier release has restored the cluster (feature level 10).
    #[n(3)]
    pub missing: Option<Box<Missing>>,
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    pub(crate) fn is_restored_from(&self, backup: &ClusterBackup) -> bool {
        self.origin.as_ref().is_some_and(|origin| {
            (origin.cluster, origin.index) == (backup.state.cluster, backup.index)
                && self.drill == backup.state.drill
        })
    }

    /// Returns why a backup cannot be restored into this cluster, or `None` if it can. The cluster
    /// must be new and empty, and have only one node.
    pub(crate) fn reason_restore_is_refused(&self) -> Option<&'static str> {
        let was_restored = self.origin.is_some();
        let has_volumes =
            self.volumes().next().is_some() || self.trashed_volumes().next().is_some();
        let has_projects = self.script.version != 0 || self.projects.is_some();
        let has_user_data =
            !self.services.is_empty() || has_projects || self.secrets.is_some() || has_volumes;
        if self.is_drill() {
            Some("it is a restore drill already; to delete it, run `disco destroy` in its folder")
        } else if was_restored {
            Some("it was restored from another backup")
        } else if self.nodes.servers_and_devices().len() > 1 || self.instances.len() > 1 {
            Some("it has more than one node")
        } else if has_user_data {
            Some("it has services, secrets or volumes of its own")
        } else {
            None
        }
    }

    /// Restores a backup into this new cluster's state. `local_node`, the only node, gets a new
    /// Raft member id, which is returned. `awaited_nodes` is the number of nodes that the cluster
    /// is going to have.
    ///
    /// The code lists every field of the state on purpose. If a field is added, this function fails
    /// to compile until the author decides whether to restore the field.
    pub fn restore(
        &mut self,
        local_node: NodeId,
        mut backup: ClusterBackup,
        awaited_nodes: u32,
    ) -> MemberId {
        // Convert first, because the conversions read the old cluster's tasks and its time.
        backup.state.raise_feature_level(self.feature_level());
        let missing = Some(Box::new(Missing::after_restoring(&backup.state)));
        let dependent_services = backup.state.services_awaiting_dependencies();
        #[rustfmt::skip]
        let State {
            cluster, name, settings, kv, kv_bytes, feature_level_in_use, services, tasks, last_task, script, projects, users, volumes, secrets,
            certificates, dns_names, drill, isolates_builds, kept_manifests, replaced_node: _,
            // Only devices, which outlive their servers, need these.
            nodes, addresses, fleet, removed_devices,
            // These belong to the old nodes and machines, or to the old CA. `disco restore` pushes
            // the images again.
            ca: _, epoch: _, desired_nodes: _, removed: _, next_member: _, instances: _, next_ordinal: _, launches: _, tokens: _,
            retiring: _,
            device_release: _,
            clients: _, events: _, next_event: _, stamp_ms: _, destroying: _, has_too_few_nodes: _, rotation: _, ca_version: _, launch: _,
            feature_level: _, admins: _, images, noticed: _, origin: _, pieces: _, lineage: _, lost_before: _,
        } = backup.state;

        (self.settings, self.kv, self.kv_bytes, self.script, self.projects) =
            (settings, kv, kv_bytes, script, projects);
        (self.services, self.tasks, self.last_task, self.users, self.volumes) =
            (services, tasks, last_task, users, volumes);
        (self.secrets, self.certificates, self.dns_names) = (secrets, certificates, dns_names);
        self.feature_level_in_use = self.feature_level_in_use.max(feature_level_in_use);
        self.origin = Some(RestoreOrigin { cluster, index: backup.index, awaited_nodes, missing });
        self.drill = drill;
        self.kept_manifests = kept_manifests;
        self.isolates_builds = isolates_builds;
        self.removed_devices = removed_devices;

        self.restore_devices(nodes, fleet, self.stamp_ms.saturating_sub(backup.at_ms));
        self.cap_awaited_nodes(awaited_nodes);
        self.restore_services();
        // As after `disco start`, these services wait until their dependencies are ready.
        for name in dependent_services {
            if let Some(service) = self.services.get_mut(&name) {
                service.manual_stop = Some(ManualStop::Starting);
            }
        }
        self.restore_addresses(addresses);
        // Drop the digests of images that only the old cluster had.
        self.forget_images_of_versions(|name| {
            images.iter().any(|images| images.contains_key(name))
        });
        self.restore_volumes(cluster);
        self.event(
            "cluster.recovered",
            "",
            &format!(
                "restored from the backup of cluster {name} ({cluster}) of {}",
                utc(backup.at_ms)
            ),
        );

        let member = MemberId(self.next_member);
        self.next_member += 1;
        self.nodes.entry(local_node).and_modify(|node| node.member = Some(member));
        member
    }

    /// Returns the services that must wait for their dependencies after a restore, as with
    /// `disco start`. Otherwise they would crash while their database is being restored.
    fn services_awaiting_dependencies(&self) -> Vec<String> {
        let must_wait =
            |service: &&ServiceRecord| self.must_await_dependencies_after_restore(service);
        self.services.values().filter(must_wait).map(|service| service.name.clone()).collect()
    }

    /// Whether `service` should start only after its dependencies when this backed-up state is
    /// restored. For example, a web app should wait for its database. This is meant for services
    /// that were running normally, with all their dependencies ready, at the time of the backup.
    fn must_await_dependencies_after_restore(&self, service: &ServiceRecord) -> bool {
        // A service does not start if a user has stopped it. In a trial restore (a "drill"), it
        // also does not start if it could affect the outside world.
        let will_start = |service: &ServiceRecord| {
            service.manual_stop.is_none() && self.excluded_from_drill(service.spec()).is_none()
        };
        let spec = service.spec();
        // Its tasks are still running, and the wait would stop them.
        if self.has_devices_for(&service.name, spec) {
            return false;
        }
        let has_dependencies = spec.after.is_some();
        let is_scheduled_job = spec.schedule.is_some();
        // A service that was in the middle of an update was not running normally.
        let was_updating = service.rollout != Rollout::Done;
        if !has_dependencies || is_scheduled_job || was_updating || !will_start(service) {
            return false;
        }
        // Waiting for a dependency that never starts would block the service forever.
        let all_dependencies_will_start = spec
            .start_dependencies()
            .all(|dependency| self.services.get(dependency).is_some_and(will_start));
        if !all_dependencies_will_start {
            return false;
        }
        // `self` is the state at the time of the backup. A service that ran without one of its
        // dependencies then does not wait for it now either.
        let ran_without_dependency = self.first_unmet_dependency(service).is_some();
        !ran_without_dependency
    }

    /// Prepares the services of a restored cluster, by dropping the old cluster's work in progress.
    fn restore_services(&mut self) {
        // Drop the previews of git branches, and one-off services such as those of `disco run`.
        self.remove_previews();
        self.services.retain(|name, _| service_of_one_off(name).is_none());
        for service in self.services.values_mut() {
            service.healthy = false;
            // Forget the backups that were made before updates.
            service.update_backups = None;
            // Make the leader look at the git branches afresh, and deploy them again, because the
            // images of the deployed commits may be lost.
            if let Some(git_deploy) = &mut service.deploy {
                git_deploy.reconsider();
            }
        }

        self.remove_tasks_of_old_cluster();
        // Each script records the Raft term in which its `leader()` hook last ran. The terms of the
        // old cluster mean nothing in this one.
        for script in self.scripts_mut() {
            script.led_term = 0;
        }
    }

    /// Removes all tasks except those of devices, and the current ones that have exited. The latter
    /// stay, so that completed jobs do not run again.
    fn remove_tasks_of_old_cluster(&mut self) {
        let removed: Vec<_> = self
            .tasks
            .values()
            .filter(|task| {
                let has_exited = task.should_run && task.last_report.state.ended();
                let is_on_device =
                    self.is_device(task.node) && self.services.contains_key(&task.service);
                !has_exited && !is_on_device
            })
            .cloned()
            .collect();
        for task in &removed {
            self.tasks.remove(task.number);
        }
        // If a task was executing a scheduled job, record that execution as failed.
        for task in &removed {
            self.fail_unfinished_run(&task.service, task.number, task.node);
        }
    }

    /// Prepares the volume records of a restored cluster. Until a volume's data is restored, its
    /// record still names the node of the old cluster that held it.
    fn restore_volumes(&mut self, old_cluster: ClusterId) {
        // Bind-mounted host paths have volume records too. Find those of paths that every machine
        // has, like `/tmp`. Unless they were backed up, there is nothing to restore, so they are
        // dropped below.
        let has_backup = |number| {
            self.repositories_of(number).any(|(_, repository)| repository.newest.is_some())
        };
        let system_paths: Vec<u64> = self
            .volumes()
            .filter(|(name, volume)| exists_on_every_machine(name) && !has_backup(volume.number))
            .filter(|(_, volume)| !self.is_on_device(volume))
            .map(|(_, volume)| volume.number)
            .collect();
        let Some(volumes) = &mut self.volumes else { return };
        // Clear what only makes sense with the old nodes.
        volumes.trashed = Default::default();
        volumes.zones = Default::default();
        volumes.moving = Default::default();
        volumes.standbys = Default::default();
        volumes.mirrors = None;
        // Forget the cloud disks, which the old cluster may still use.
        volumes.disks = Default::default();
        volumes.by_name.retain(|_, volume| !system_paths.contains(&volume.number));
        self.restore_repositories(old_cluster);
    }
}
