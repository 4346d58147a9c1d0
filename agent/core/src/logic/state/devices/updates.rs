//! Records which version of a service is meant for each device, and whose turn it is to get it.
//!
//! With `update.only`, a version goes to the devices that have one label. The others run the
//! *former* version, which is the last one that was deployed without that option.

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    services::{
        service::{Replicas, ServiceSpec},
        service_record::{FormerVersion, Rollout, ServiceRecord},
        task::{HandOver, TaskNumber, TaskRecord, turn::RestartCause},
    },
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether `service` is updated device by device: it runs on every node, and is placed on a
    /// device or has `update.only`.
    pub(crate) fn is_fleet(&self, service: &ServiceRecord) -> bool {
        let spec = service.spec();
        spec.replicas == Replicas::EveryNode
            && self.allows(levels::DEVICES)
            && (spec.update.only.is_some() || self.has_devices_for(&service.name, spec))
    }

    /// The tasks of `service` on `node`, oldest first.
    pub(crate) fn tasks_on<'a>(
        &'a self,
        service: &'a ServiceRecord,
        node: NodeId,
    ) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks.on(node).filter(|task| task.service == service.name)
    }

    /// Whether the service's `update.only` keeps its newest version from `node`.
    pub(crate) fn is_excluded(&self, service: &ServiceRecord, node: NodeId) -> bool {
        service.spec().update.only_label().is_some_and(|(key, value)| {
            let label = self.nodes.get(&node).and_then(|node| node.labels.get(key));
            label.is_none_or(|label| label != value)
        })
    }

    /// Returns the version of `service` that is meant for `node`. If `update.only` excludes the node,
    /// that is the former version or a newer one that the device has had, and there may be none.
    pub(crate) fn version_for(&self, service: &ServiceRecord, node: NodeId) -> Option<u64> {
        if self.is_excluded(service, node) {
            let own =
                self.device_version(service, node).filter(|it| service.specs.contains_key(it));
            self.former_version_for(service, node).max(own)
        } else {
            Some(service.version)
        }
    }

    /// Returns the service's former version, if its placement includes `node`.
    pub(crate) fn former_version_for(&self, service: &ServiceRecord, node: NodeId) -> Option<u64> {
        let version = service.former.as_ref()?.version;
        let spec = service.specs.get(&version)?;
        self.may_run(self.nodes.get(&node)?, &service.name, spec).then_some(version)
    }

    /// Whether an update must replace `task`. A task that is newer than its node's version stays,
    /// because it may have migrated its data.
    pub(crate) fn is_outdated(&self, service: &ServiceRecord, task: &TaskRecord) -> bool {
        Some(task.version) < self.version_for(service, task.node)
            || self.awaits_restart(service, task)
            || task.restart_cause == Some(RestartCause::Secret)
    }

    /// Whether a user has restarted `service`, and `task` is one that `update.only` excludes.
    pub(crate) fn awaits_restart(&self, service: &ServiceRecord, task: &TaskRecord) -> bool {
        service.former.as_ref().is_some_and(|former| Some(task.number) <= former.restarts_up_to)
            && self.is_excluded(service, task.node)
    }

    /// Makes the newest version of the service `name` its former one, unless that version has
    /// failed or is limited by `update.only`. Call it before the service gets a version with
    /// `next_spec`.
    pub(in crate::logic::state) fn note_former_version(
        &mut self,
        name: &str,
        next_spec: &ServiceSpec,
    ) {
        let Some(service) = self.services.get(name) else { return };
        let is_needed = self.is_fleet(service) || next_spec.update.only.is_some();
        if service.spec().update.only.is_some() || (!is_needed && service.former.is_none()) {
            return;
        }
        let earlier = service.former.as_ref().map(|it| it.version).or(service.last_completed);
        let is_deployed = service.rollout == Rollout::Done
            || (service.rollout == Rollout::InProgress && service.has_resumed_rollout());
        let version =
            if is_deployed { service.version } else { earlier.unwrap_or(service.version) };
        let former = is_needed.then(|| Box::new(FormerVersion { version, restarts_up_to: None }));
        self.services.entry(name.into()).and_modify(|service| service.former = former);
    }

    /// Extends a user's restart of the service `name` to the devices that `update.only` excludes.
    /// A restart that only retries a failed version does not concern them.
    pub(in crate::logic::state) fn restart_excluded_devices(&mut self, name: &str) {
        let last_task = TaskNumber(self.last_task);
        let Some(service) = self.services.get_mut(name) else { return };
        let is_retry = matches!(service.rollout, Rollout::Stopped(_))
            || service.node_failures().next().is_some();
        if !is_retry
            && service.spec().update.only.is_some()
            && let Some(former) = &mut service.former
        {
            former.restarts_up_to = Some(last_task);
        }
    }

    /// Begins the turns of `nodes` in the update of the service `name`, and records the version to
    /// which each of them returns after a failure.
    pub(in crate::logic::state) fn begin_turns(&mut self, name: &str, mut nodes: Vec<NodeId>) {
        nodes.retain(|node| self.nodes.contains_key(node));
        for node in nodes {
            let service = &self.services[name];
            let wanted = || self.tasks_on(service, node).filter(|task| task.should_run);
            let old_version = wanted().filter(|task| task.started).map(|task| task.version).max();
            let old_version = old_version.or_else(|| self.former_version_for(service, node));
            let is_restarted = |task: &&TaskRecord| {
                self.awaits_restart(service, task)
                    && Some(task.version) >= self.version_for(service, node)
            };
            let restarted = wanted().find(is_restarted).map(|task| task.number);
            if let Some(task) = restarted.and_then(|number| self.tasks.get_mut(&number)) {
                task.files_for_successor = Some(HandOver::All);
            }

            let stamp_ms = self.stamp_ms;
            let Some(service) = self.services.get_mut(name) else { return };
            let late = service.late_update.get_or_insert_default().nodes.entry(node).or_default();
            late.old_version = late.old_version.or(old_version);
            late.turn_ms = Some(stamp_ms);
        }
    }
}
