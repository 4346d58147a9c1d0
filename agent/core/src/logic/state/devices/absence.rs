//! Absent devices. Being switched off is normal, so a device keeps its tasks, and their services
//! are judged as if those tasks worked.

use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    services::{service::Replicas, service_record::ServiceRecord},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether `node` is a device that is lost, or has not reported since its enrolment.
    pub(crate) fn is_absent_device(&self, node: NodeId) -> bool {
        self.is_device(node) && !self.is_present(node)
    }

    /// Returns how many of the service's replicas must work now: the desired number, without those
    /// on absent devices. For a service on every node, the desired number lacks them already.
    pub(crate) fn expected_replicas(&self, service: &ServiceRecord) -> u32 {
        let desired = self.desired_replicas(service);
        if service.spec().replicas == Replicas::EveryNode || service.device_versions.is_none() {
            return desired;
        }
        let wanted = self.tasks_of(&service.name).filter(|task| task.should_run);
        desired
            .saturating_sub(wanted.filter(|task| self.is_absent_device(task.node)).count() as u32)
    }
}
