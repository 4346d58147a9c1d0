//! Records whether each service is healthy, and adds an event when that changes.
//!
//! Events are part of the replicated state, which must be the same on all managers. So a new rule
//! or wording is used only once the whole cluster runs a release that has it.

use crate::logic::{
    levels,
    state::{State, services::condition::Assessor},
};
use disco_model::services::{
    service::service_of_one_off, service_record::ServiceRecord, task::TaskState,
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Adds an event when a service drops below its desired number of replicas, and another when it
    /// has them all and is ready.
    pub(in crate::logic::state) fn update_service_health(&mut self) {
        self.update_health_of(None);
    }

    /// Updates whether the service `only` (or every service, for `None`) counts as healthy, and
    /// adds an event for each change. Call it whenever tasks have started or ended.
    pub(in crate::logic::state::services) fn update_health_of(&mut self, only: Option<&str>) {
        // `disco stop` and `disco start` handle services in dependency order, so a task that has
        // started or ended may let the next service proceed.
        self.advance_stops_and_starts();

        // Earlier releases always check all services, and all managers must add the same events.
        let may_check_single_service = self.allows(levels::CAPACITY);
        let only = if may_check_single_service { only } else { None };

        // An `Assessor` decides whether a service is ready, as `disco status` shows it. Earlier
        // releases only count replicas, so none is used until the cluster is upgraded.
        let assessor = self.allows(levels::CONDITIONS).then(|| Assessor::new(self));
        let mut changes = Vec::new();
        for service in self.services.values() {
            if only.is_none_or(|name| service.name == name)
                && let Some(text) = self.health_change(service, assessor.as_ref())
            {
                changes.push((service.name.clone(), !service.healthy, text));
            }
        }

        for (name, healthy, text) in changes {
            if let Some(service) = self.services.get_mut(&name) {
                service.healthy = healthy;
            }
            self.event(if healthy { "service.healthy" } else { "service.degraded" }, &name, &text);
        }
    }

    /// Returns the text for an event if a healthy service now lacks replicas, or if a degraded
    /// service has recovered. Returns `None` if its health is unchanged.
    ///
    /// `assessor` computes the status that `disco status` shows. Without one, only the number of
    /// replicas counts. That is the case while some nodes run a release that lacks this status.
    fn health_change(
        &self,
        service: &ServiceRecord,
        assessor: Option<&Assessor>,
    ) -> Option<String> {
        // Cron jobs and temporary services, like that of `disco run`, have a task only now and
        // then.
        let is_one_off = service_of_one_off(&service.name).is_some();
        if service.spec().schedule.is_some() || is_one_off {
            return None;
        }
        // The helper service that deploys a git branch as a preview environment also runs only now
        // and then, so it never becomes degraded.
        if service.healthy && self.deploys_preview(&service.name) {
            return None;
        }

        let (up, starting) = self.count_up_and_starting(&service.name);
        let desired = self.expected_replicas(service);
        let has_changed = if service.healthy {
            let is_stopped_by_user = service.manual_stop.is_some();
            !is_stopped_by_user && up + starting < desired
        } else {
            // To recover, the service needs all its replicas, and its status must be "ready".
            up >= desired && assessor.is_none_or(|assessor| assessor.is_ready(service))
        };
        if !has_changed {
            return None;
        }
        // `reworded` picks the old wording until the cluster's upgrade is finished.
        let old_wording = format!("{up} of {desired} run");
        Some(self.reworded(format!("{up} of {desired} replicas run"), old_wording))
    }

    /// Returns the number of replicas that need no replacement (running, paused, held, or exited as
    /// intended), and the number that were placed but have not started yet. On lost nodes, only
    /// replicas that exited as intended count.
    fn count_up_and_starting(&self, name: &str) -> (u32, u32) {
        let (mut up, mut starting) = (0, 0);
        let wanted = self.tasks_of(name).filter(|task| task.should_run);
        for task in wanted.filter(|task| !self.is_absent_device(task.node)) {
            let node = self.nodes.get(&task.node).map(|node_record| node_record.state);
            // A task that has ended as intended counts as up even if its node is lost. Older
            // releases did not count such a task.
            let is_done =
                self.allows(levels::FINISHED_TASKS) && task.last_report.state == TaskState::Exited;
            up += u32::from(is_done || task.is_up_on(node));
            starting += u32::from(task.is_starting_on(node));
        }
        (up, starting)
    }
}
