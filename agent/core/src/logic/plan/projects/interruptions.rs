//! Writes the warnings of `disco plan` about downtime and other risks when an apply replaces a
//! service's tasks.
//!
//! As in Docker Swarm, an update either starts the new task beside the old one (`start-first`), or
//! stops the old one first (`stop-first`), which interrupts the service.

use crate::logic::{
    levels,
    plan::{
        MemoryObservations,
        services::{measured_room::MeasuredFreeMemory, placement::FreeCapacity},
    },
    state::{SecretChanges, State},
};
use disco_model::{
    base::{ids::NodeId, limits::HOLD_MS, units::duration},
    projects::{project::ProjectName, script::Declaration},
    services::{
        service::{Replicas, ServiceSpec},
        task::{TaskRecord, TaskState},
    },
};

/// Returns the warnings about the risks of updating the deployed services to `declaration`, such as
/// downtime or a lack of memory.
pub fn interruptions(
    state: &State,
    memory: &MemoryObservations,
    project: &ProjectName,
    declaration: &Declaration,
    secrets: &SecretChanges,
) -> Vec<String> {
    let mut capacity = FreeCapacity::new(state);
    capacity.measured_memory = MeasuredFreeMemory::new(state, memory);
    let mut warnings = Vec::new();
    for (name, spec) in &declaration.services {
        let Some(service) = state.services.get(name) else { continue };
        let update = Update { state, project, name, spec, version: service.version + 1 };
        warnings.extend(update.rollback_warning());
        if update.replaces_running_task(secrets) && spec.schedule.is_none() {
            update.add_order_warnings(&mut capacity, &mut warnings);
        }
    }
    warnings
}

/// The planned update of the deployed service `name` to a new `spec` and `version`.
struct Update<'a> {
    state: &'a State,
    project: &'a ProjectName,
    name: &'a str,
    spec: &'a ServiceSpec,
    version: u64,
}

impl<'a> Update<'a> {
    fn running_tasks(&self) -> impl Iterator<Item = &TaskRecord> {
        self.state
            .tasks_of(self.name)
            .filter(|task| task.should_run && task.last_report.state == TaskState::Running)
    }

    /// Returns a warning if the update goes back to an earlier image, although a newer image may
    /// have changed the format of the service's data.
    fn rollback_warning(&self) -> Option<String> {
        // `changed` lists the volumes that a newer image than that of `self.spec` may have written
        // to. The update is a rollback only if the image of `self.spec` has run on its volumes
        // before.
        let changed = self.state.changed_volumes(self.name, self.spec);
        if changed.is_empty() || !self.state.has_run_before(self.name, self.spec) {
            return None;
        }
        let short = self.project.short_name(self.name);
        let volumes =
            Vec::from_iter(changed.iter().map(|volume| self.project.short_volume_name(volume)))
                .join(", ");
        Some(format!(
            "service `{short}` is rolled back to an earlier image, but a newer image may have \
             changed the data in {volumes}; if it cannot read that data, use `disco volume \
             restore`"
        ))
    }

    /// Returns whether a running task must be replaced, because its spec or the value of one of its
    /// secrets changes.
    fn replaces_running_task(&self, secrets: &SecretChanges) -> bool {
        let Update { state, project, name, spec, .. } = *self;
        // Only a changed value counts here. Starting to use a new secret changes the spec itself.
        let changes_value = |secret: &str| {
            let Some(new_value) = secrets.set.get(secret) else { return false };
            state.secret(project, secret).is_some()
                && state.changes_secret(project, secret, new_value)
        };
        // The default host name depends on the replica count, but scaling replaces no running task.
        let new_spec = state.ignoring_default_hostname(name, spec);
        self.running_tasks().any(|task| {
            let can_keep_running = state
                .spec_of(task)
                .is_none_or(|old_spec| task.can_keep_running(old_spec, &new_spec));
            !can_keep_running || spec.secrets().any(changes_value)
        })
    }

    /// Returns whether the update replaces all running tasks in one step, so that no other task
    /// serves clients meanwhile.
    fn is_all_at_once(&self) -> bool {
        self.running_tasks().count() <= self.spec.update.parallel.max(1) as usize
    }

    /// Warns if the update should start the new task beside the old one but cannot, or if doing so
    /// is risky. The update is simulated on the cluster's free `capacity`.
    ///
    /// Stopping first causes downtime only if the update replaces all running tasks in one step
    /// (`is_all_at_once`). Otherwise, other replicas serve the clients meanwhile.
    fn add_order_warnings(&self, capacity: &mut FreeCapacity<'a>, warnings: &mut Vec<String>) {
        if !self.tries_to_start_first() {
            // The update stops the old task first, by choice or because the service cannot run
            // twice. The downtime is a surprise only if the user explicitly asked for
            // `start-first`.
            if self.is_all_at_once() && self.spec.update.insists_on_start_first() {
                warnings.push(self.no_overlap_warning());
            }
            return;
        }
        match self.node_for_new_task(capacity) {
            Some(node) => self.add_overlap_warnings(node, capacity, warnings),
            // No node has space for a second task, so the old task stops first.
            None if self.is_all_at_once() => warnings.push(self.no_overlap_warning()),
            // Other replicas serve the clients meanwhile.
            None => {}
        }
    }

    /// Returns whether the update's order is `start-first`, and the service itself allows that.
    fn tries_to_start_first(&self) -> bool {
        let Update { state, name, spec, .. } = *self;
        // The service may have something that cannot exist twice, such as a host port.
        if !spec.update.start_first || !spec.may_start_first() || state.has_exclusive_folders(spec)
        {
            return false;
        }
        // Files can be moved from the old container into a new volume only after it has stopped.
        state.task_with_files_for_volumes(name, spec).is_none()
    }

    /// Warns of the risks of running the new task on `node` while the old task still runs: too
    /// little memory, or two writers on the same volumes.
    fn add_overlap_warnings(
        &self,
        node: NodeId,
        capacity: &mut FreeCapacity<'a>,
        warnings: &mut Vec<String>,
    ) {
        let Update { name, spec, .. } = *self;
        let free_memory = &mut capacity.measured_memory;
        let is_usage_known = free_memory.bytes_per_task(name, spec).is_some();
        if is_usage_known && free_memory.lacks_memory_for_task(name, spec, node) {
            let stops_first = self.stops_first_if_memory_is_short();
            warnings.push(self.memory_warning(stops_first));
            if stops_first {
                return;
            }
        }
        // Reserve the new task's memory, because the updates of one apply run at the same time.
        free_memory.take(name, spec, node);

        // `shares_data` is set if the user has asked for `start-first` on a service with volumes.
        // Warn only if all running tasks are replaced in one step, as with a single replica.
        let tasks_share_volumes = spec.update.shares_data.is_some();
        if self.is_all_at_once() && tasks_share_volumes {
            let short = self.project.short_name(name);
            warnings.push(format!(
                "the old and the new task of service `{short}` write to its volumes at the same \
                 time (`start-first`)"
            ));
        }
    }

    /// Returns whether the update falls back to `stop-first` if a node lacks memory for both tasks.
    /// It does unless the user chose `start-first`, or the cluster still runs an older release.
    fn stops_first_if_memory_is_short(&self) -> bool {
        self.state.allows(levels::MEASURED_MEMORY) && !self.spec.update.insists_on_start_first()
    }

    /// Returns the node on which a new task would be placed while the old tasks still run, or
    /// `None` if it fits nowhere.
    fn node_for_new_task(&self, capacity: &FreeCapacity<'a>) -> Option<NodeId> {
        // For a service that runs on every node, examine a node that is short of memory, if any.
        let mut only_node = None;
        if self.spec.replicas == Replicas::EveryNode {
            let mut nodes = self.running_tasks().map(|task| task.node);
            only_node = nodes.find(|node| {
                capacity.measured_memory.lacks_memory_for_task(self.name, self.spec, *node)
            });
        }
        capacity.clone().place(self.name, self.version, self.spec, only_node).ok()
    }

    fn interruption_text(&self) -> String {
        let short = self.project.short_name(self.name);
        format!(
            "service `{short}` is interrupted, because its task stops before the new one starts"
        )
    }

    /// Returns the warning that the old and the new task cannot run at the same time.
    fn no_overlap_warning(&self) -> String {
        format!(
            "{}: the two cannot run at the same time{}; to accept that, set the update's `order` \
             to `stop-first`",
            self.interruption_text(),
            client_wait_clause(self.spec)
        )
    }

    /// Returns the warning that the node lacks memory for both the old and the new task.
    /// `stops_first` says whether the update therefore stops the old task first.
    fn memory_warning(&self, stops_first: bool) -> String {
        let short = self.project.short_name(self.name);
        // `disco apply` may plan again after the user has confirmed, for example after a build. The
        // warning must then read the same, so it has no memory figures, which keep changing.
        let no_memory_text = "there is no memory for both (see `disco top`)";
        if !stops_first {
            format!(
                "the new task of service `{short}` starts beside the old one (`start-first`), but \
                 {no_memory_text}; a task may be killed, unless you set its `order` to `stop-first`"
            )
        } else if self.is_all_at_once() {
            format!(
                "{}: {no_memory_text}{}",
                self.interruption_text(),
                client_wait_clause(self.spec)
            )
        } else {
            format!("each task of `{short}` stops before the new one starts: {no_memory_text}")
        }
    }
}

/// Returns a clause that says how long a public service's clients are kept waiting during an
/// interruption, or an empty string if the service is not public.
fn client_wait_clause(spec: &ServiceSpec) -> String {
    spec.public
        .as_ref()
        .map(|_| format!("; its clients wait for up to {}", duration(HOLD_MS)))
        .unwrap_or_default()
}
