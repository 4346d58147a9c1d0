//! Passes a container's own files and its host name on to the task (replica) that replaces it.
//!
//! Under Docker, a restarted container keeps its files. In Disco, a restart creates a new task, the
//! *successor*, on the same node. The old task's field `files_for_successor` says what it hands
//! over. After a restart, that is all files. If an update adds a volume, it is the files at the
//! volume's mount point, which then fill the volume.

use crate::logic::{levels, state::State};
use disco_model::{
    base::{ids::NodeId, per_node},
    cluster::node::NodeRecord,
    services::{
        container::Mount,
        service::{Replicas, ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{HandOver, TaskNumber, TaskRecord},
    },
};

/// Returns the number in the host name of the task's container: an inherited one, or else the
/// task's own number.
fn hostname_number(task: &TaskRecord) -> u64 {
    task.hostname_suffix.unwrap_or(task.number.0)
}

/// Whether `task` must pass all of its container's files to its successor, now that `service` has a
/// new version. `is_restart` says whether a restart has added that version.
fn passes_all_files(task: &TaskRecord, service: &ServiceRecord, is_restart: bool) -> bool {
    let is_up_to_date = task.version == service.version;
    if is_up_to_date || !keeps_container_configuration(task, service) {
        return false;
    }
    // An earlier restart that is still under way may already have set the task to hand over its
    // files.
    let is_marked = task.files_for_successor.is_some();
    if is_restart {
        let has_files = task.has_run() || task.inherits_files_from.is_some();
        return is_marked || (task.should_run && has_files);
    }
    // The new version comes from a changed spec or secret. A task that is already marked stays
    // marked, unless the change needs fresh containers, as a new secret does. Despite its name,
    // `restart_version` is set by such changes too.
    let forces_fresh_containers = service.restart_version == Some(service.version);
    is_marked && !forces_fresh_containers
}

/// Whether the newest spec of `service` describes the same container that `task` has. A change in
/// which other services it may call ("links") does not count.
fn keeps_container_configuration(task: &TaskRecord, service: &ServiceRecord) -> bool {
    let next_spec = service.spec();
    let Some(running_spec) = service.specs.get(&task.version) else { return false };
    next_spec.container.is_some() && running_spec.runs_same_process_ignoring_links(next_spec)
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Finds the task whose container has files that belong in volumes of `next_spec`, and returns
    /// it with the mounts of those volumes. This happens when an update adds a volume at a path
    /// where the old container has stored data, which would otherwise be lost.
    pub(crate) fn task_with_files_for_volumes<'s, 'a>(
        &'s self,
        service: &'s str,
        next_spec: &'a ServiceSpec,
    ) -> Option<(&'s TaskRecord, Vec<&'a Mount>)> {
        self.tasks_of(service).find_map(|task| Some((task, self.mounts_to_fill(task, next_spec)?)))
    }

    /// Returns the mounts of `next_spec` whose volumes get files from the container of `task`, if
    /// there are any.
    fn mounts_to_fill<'a>(
        &self,
        task: &TaskRecord,
        next_spec: &'a ServiceSpec,
    ) -> Option<Vec<&'a Mount>> {
        let is_kept = task.should_run || task.files_for_successor.is_some();
        if !is_kept || !task.has_run() || !self.nodes.contains_key(&task.node) {
            return None;
        }
        let old_container = self.spec_of(task)?.container.as_ref()?;
        let mut mounts = next_spec.container.as_ref()?.mounts_needing_old_files(old_container);
        mounts.retain(|mount| self.can_receive_files(mount, task.node));
        (!mounts.is_empty()).then_some(mounts)
    }

    /// Whether the volume of `mount` can receive files from a container on `node`. The volume must
    /// not exist yet, or be on that node and still be unfilled. A mount of a single file or folder
    /// within a volume can join that volume at any time.
    fn can_receive_files(&self, mount: &Mount, node: NodeId) -> bool {
        let Some(name) = mount.source.volume() else { return true };
        let mut volumes = self.volumes_for(name).map(|(_, volume)| volume);
        let Some(volume) = volumes.find(|it| it.node == node || !per_node::is_pattern(name)) else {
            return true;
        };
        let is_path_within_volume = mount.location_in_volume().is_some();
        volume.node == node && (volume.is_filled.is_none() || is_path_within_volume)
    }

    /// Marks the tasks of the service `name` that must pass their container's files to their
    /// successors. Call it after a version was added. After a restart (`is_restart`), a successor
    /// gets all files. After an update, it gets the files that now belong in a volume.
    ///
    /// The leader stops a marked task first, and keeps its record and files for the successor,
    /// which points to it with `inherits_files_from`.
    pub(super) fn mark_hand_overs(&mut self, name: &str, is_restart: bool) {
        let Some(service) = self.services.get(name) else { return };
        let next_spec = service.spec().clone();
        // A donor is a task whose container has files that belong in a new volume. There is one,
        // unless each node gets its own volume.
        let donors_max = if next_spec.has_per_node_volumes() { usize::MAX } else { 1 };
        let donors = self.tasks_of(name).filter(|it| self.mounts_to_fill(it, &next_spec).is_some());
        let donors: Vec<_> = donors.take(donors_max).map(|task| (task.number, task.node)).collect();
        for task in self.tasks.values_mut().filter(|task| task.service == name) {
            let is_donor = donors.contains(&(task.number, task.node));
            task.files_for_successor = if is_donor {
                Some(HandOver::Volumes)
            } else if passes_all_files(task, service, is_restart) {
                Some(HandOver::All)
            } else {
                None
            };
        }
        for (_, node) in donors {
            // Create the volumes on the donor's node, so that the successor is placed there too. If
            // they cannot be created there, the leader reports why the update waits.
            let _ = self.place_volumes(&next_spec, node);
            // Prevent a rollback, because earlier versions would not look for the data in the
            // volumes.
            self.forget_earlier_versions(name);
        }
    }

    /// Turns an update that only changes the content of mounted files into a restart, so that the
    /// containers keep their own files. Call it after the version was added.
    pub(in crate::logic::state) fn keep_containers(&mut self, name: &str) {
        // All managers must compare alike, so the older comparison applies until the whole cluster
        // is upgraded.
        let is_alike = if self.allows(levels::SAFE_RESTARTS) {
            ServiceSpec::differs_only_in_file_contents
        } else {
            ServiceSpec::differs_only_in_uploads
        };
        let Some(service) = self.services.get(name) else { return };
        for task in self.tasks.values_mut().filter(|task| task.service == name && task.should_run) {
            if let Some(running_spec) = service.specs.get(&task.version)
                && task.version != service.version
                && (task.has_run() || task.inherits_files_from.is_some())
                && is_alike(running_spec, service.spec())
            {
                task.files_for_successor = Some(HandOver::All);
            }
        }
    }

    /// Prevents a rollback to earlier versions of the service, which would look for its data in the
    /// old place.
    pub(in crate::logic::state) fn forget_earlier_versions(&mut self, name: &str) {
        if let Some(service) = self.services.get_mut(name) {
            service.last_completed = None;
        }
        self.drop_unused_specs(name);
    }

    /// Whether the record and the container files of this old task must be kept, because a
    /// successor is to take the files over.
    pub(crate) fn is_kept_for_successor(&self, task: &TaskRecord) -> bool {
        let Some((service, node)) =
            self.services.get(&task.service).zip(self.nodes.get(&task.node))
        else {
            return false;
        };
        match task.files_for_successor {
            Some(HandOver::All) => {
                // Keep the files only while the restart is unfinished, and a successor can still
                // run on this node. That is so in three cases: the node accepts new tasks; the
                // service has a volume here, and so cannot go elsewhere; or the successor exists
                // already (`is_followed`).
                let has_volume_on_node = self
                    .spec_on(service.spec(), task.node)
                    .stateful_mounts()
                    .any(|name| self.volume(name).is_some_and(|volume| volume.node == task.node));
                let is_followed = self.tasks.on(task.node).any(|successor| {
                    successor.should_run && successor.inherits_files_from == Some(task.number)
                });
                // The restart of a single task is no update.
                let is_restart_unfinished = service.rollout != Rollout::Done
                    || (self.allows(levels::DEVICES)
                        && !task.should_run
                        && (is_followed || self.lacks_replica(service, node)));
                is_restart_unfinished
                    && (self.takes_tasks(node) || has_volume_on_node || is_followed)
            }
            // These files are the only copy of a new volume's data, so they are always kept.
            Some(HandOver::Volumes) => true,
            None => false,
        }
    }

    /// Whether `service` has too few tasks, and the next one could be placed on `node`.
    fn lacks_replica(&self, service: &ServiceRecord, node: &NodeRecord) -> bool {
        if service.spec().replicas == Replicas::EveryNode {
            return self.may_run(node, &service.name, service.spec())
                && self.tasks_on(service, node.id).all(|task| !task.should_run);
        }
        let wanted = self.tasks_of(&service.name).filter(|task| task.should_run);
        wanted.count() < self.desired_replicas(service) as usize
    }

    /// Returns another service that must start before the service `name` with this `spec`, because
    /// it fills one of their shared new volumes with the files of its old container. If `name`
    /// started first, it would find the volume empty.
    pub(crate) fn service_filling_shared_volume<'a>(
        &'a self,
        name: &str,
        spec: &ServiceSpec,
    ) -> Option<&'a str> {
        // A global service waits on each node by itself.
        if spec.has_per_node_volumes() {
            None
        } else {
            self.service_filling_volume_on(name, spec, None)
        }
    }

    /// Like [`State::service_filling_shared_volume`]. `node` limits the search to that node.
    pub(in crate::logic::state) fn service_filling_volume_on<'a>(
        &'a self,
        name: &str,
        spec: &ServiceSpec,
        node: Option<NodeId>,
    ) -> Option<&'a str> {
        let has_volumes = spec.stateful_mounts().next().is_some();
        if !has_volumes {
            return None;
        }
        for task in self.tasks.values().filter(|task| node.is_none_or(|node| node == task.node)) {
            if task.files_for_successor != Some(HandOver::Volumes) || task.service == name {
                continue;
            }
            let Some(other) = self.services.get(&task.service) else { continue };
            // Get the mounts of `other` whose new volumes will be filled from its old container.
            let Some((_, mounts_to_fill)) =
                self.task_with_files_for_volumes(&other.name, other.spec())
            else {
                continue;
            };
            for mount in mounts_to_fill {
                // Wait only if `other` fills the whole volume, and `name` mounts that volume too. A
                // mount with a `location_in_volume` covers just one path inside its volume.
                let is_whole_volume = mount.location_in_volume().is_none();
                let is_shared =
                    spec.stateful_mounts().any(|volume| mount.source.volume() == Some(volume));
                // Do not wait if `other` may itself be waiting for `name` to start, because neither
                // would ever start.
                if is_whole_volume && is_shared && !self.may_deadlock(name, other, mount) {
                    return Some(&other.name);
                }
            }
        }
        None
    }

    /// Whether it could be a deadlock if the service `name` waited until `other` has filled the
    /// volume of `mount`. That is so if `other` is itself waiting for a dependency, which may be
    /// `name`.
    fn may_deadlock(&self, name: &str, other: &ServiceRecord, mount: &Mount) -> bool {
        // Nothing waits for a one-off task. And other services get a volume that an image declares
        // only after its owner.
        let is_one_off = service_of_one_off(name).is_some();
        let is_declared_by_image = mount.initial_content.is_some();
        !is_one_off && !is_declared_by_image && self.waits_for_others(other).is_some()
    }

    /// The ended tasks of a service whose files wait for a successor that is not placed yet.
    pub fn predecessors<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        let follows = |successor: &TaskRecord, task: &TaskRecord| {
            successor.inherits_files_from == Some(task.number)
                && (successor.should_run || successor.files_for_successor.is_some())
        };
        let ended = self.tasks_of(service).filter(|task| {
            !task.should_run && task.last_report.state.ended() && self.is_kept_for_successor(task)
        });
        ended
            .filter(move |task| !self.tasks.on(task.node).any(|successor| follows(successor, task)))
    }

    /// Returns the chain of predecessors whose files this task takes over (see
    /// `TaskOrder::inherits_files_from`). There are several if a successor was replaced before it
    /// ran.
    pub(super) fn predecessor_chain(&self, task: &TaskRecord) -> Vec<(TaskNumber, HandOver)> {
        let before = |task: &TaskRecord| self.tasks.get(&task.inherits_files_from?);
        std::iter::successors(before(task), |task| before(task))
            .map_while(|task| Some((task.number, task.files_for_successor?)))
            .collect()
    }

    /// Releases the predecessors of a task that has run, and has therefore taken over their files.
    pub(super) fn finish_hand_over(&mut self, number: TaskNumber) {
        let Some(task) = self.tasks.get(&number) else { return };
        for (before, _) in self.predecessor_chain(task) {
            if let Some(task) = self.tasks.get_mut(&before) {
                task.files_for_successor = None;
            }
        }
        if let Some(task) = self.tasks.get_mut(&number) {
            task.inherits_files_from = None;
        }
    }

    /// Returns what a new task of the service `name` on `node` inherits. The first value is the
    /// ended task on that node whose files it takes over, if any. The second is the number in its
    /// container's host name, or `None` if the task uses its own number.
    pub(super) fn inherit(
        &mut self,
        name: &str,
        node: NodeId,
    ) -> (Option<TaskNumber>, Option<u64>) {
        let predecessor = self.predecessors(name).find(|task| task.node == node);
        let predecessor = predecessor.map(|task| (task.number, hostname_number(task)));
        let number_of_service = self.pin_hostname_number(name);
        match predecessor {
            Some((task, number_of_task)) => (Some(task), Some(number_of_task)),
            None => (None, number_of_service),
        }
    }

    /// Gives a service with a single container a host name that stays the same when its task is
    /// replaced.
    ///
    /// A container's default host name is the service's name followed by the task's number, which
    /// differs for each new task. This returns the fixed number to use instead, and stores it on
    /// first use. 0 means a name without a number. Returns `None` for services whose tasks use
    /// their own numbers.
    pub(in crate::logic::state) fn pin_hostname_number(&mut self, name: &str) -> Option<u64> {
        // `HAND_OVER` is the release that added fixed host names. All managers must compute the
        // same state, so the rule is off until they all run it.
        if !self.allows(levels::HAND_OVER) {
            return None;
        }
        let service = self.services.get(name)?;
        let spec = service.spec();
        // The spec must declare at most one replica, and no user may have scaled the service beyond
        // that.
        let has_one_task = spec.has_one_task() && self.desired_replicas(service) <= 1;
        let is_cron_job = spec.schedule.is_some();
        if spec.container.is_none() || !has_one_task || is_cron_job {
            return None;
        }

        // If a task has started already, keep its name, because programs like RabbitMQ store their
        // data under the host name.
        let newest_started = self.tasks_of(name).filter(|task| task.started).last();
        let current_number = newest_started.map_or(0, hostname_number);
        let service = self.services.get_mut(name)?;
        Some(*service.hostname_suffix.get_or_insert(current_number))
    }
}
