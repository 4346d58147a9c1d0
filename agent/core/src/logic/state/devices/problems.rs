//! Tells the problems of devices from those of the cluster, by what their fields name.
//!
//! An absent device has one problem at most: that it has been absent for too long. The problems of
//! a present device are shown and posted, but do not stop the heartbeat, which must keep telling
//! whether the servers work.

use crate::logic::state::State;
use disco_model::{
    base::codes::FieldValue,
    cluster::node::NodeRecord,
    problem::Problem,
    services::{condition::Reason, service_record::ServiceRecord},
};
use std::collections::BTreeMap;

/// Whom a problem is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemOwner {
    Cluster,
    Devices,
    /// The problem is only about devices that are absent, so nobody is told of it.
    AbsentDevices,
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns a function that finds the owner of a problem. The field `node` decides, or else
    /// `volume`, or else `service`.
    pub fn problem_owner(&self) -> impl Fn(&Problem) -> ProblemOwner {
        let devices: BTreeMap<&str, &NodeRecord> =
            self.devices().map(|node| (node.name.as_str(), node)).collect();
        move |problem| {
            if devices.is_empty() {
                return ProblemOwner::Cluster;
            }
            let coded = problem.coded();
            let named = |field: &str| match coded.field(field) {
                FieldValue::Text(name) => Some(name.as_str()),
                _ => None,
            };
            let owner = if let Some(name) = named("node") {
                self.owner_among(devices.get(name).copied())
            } else if let Some(volume) = named("volume").and_then(|name| self.volume(name)) {
                match self.nodes.get(&volume.node) {
                    None if self.is_on_device(volume) => ProblemOwner::Devices,
                    node => self.owner_among(node.filter(|node| node.is_device())),
                }
            } else if let Some(service) = named("service").and_then(|it| self.services.get(it)) {
                self.owner_of_service(service)
            } else {
                ProblemOwner::Cluster
            };
            match owner {
                ProblemOwner::AbsentDevices if outlasts_absence(problem) => ProblemOwner::Devices,
                ProblemOwner::Devices if is_wait_for_lost_node(problem) => {
                    ProblemOwner::AbsentDevices
                }
                owner => owner,
            }
        }
    }

    /// Removes the problems that are only about absent devices.
    pub(crate) fn drop_problems_of_absent_devices(&self, problems: &mut Vec<Problem>) {
        let owner_of = self.problem_owner();
        problems.retain(|problem| owner_of(problem) != ProblemOwner::AbsentDevices);
    }

    /// Returns the owner of a problem that is about these `devices`.
    fn owner_among<'a>(&self, devices: impl IntoIterator<Item = &'a NodeRecord>) -> ProblemOwner {
        match devices.into_iter().map(|node| self.is_present(node.id)).max() {
            None => ProblemOwner::Cluster,
            Some(true) => ProblemOwner::Devices,
            Some(false) => ProblemOwner::AbsentDevices,
        }
    }

    /// Returns the owner of a problem of a whole service. That is the cluster if a server that may
    /// run the service has no working task of it.
    fn owner_of_service(&self, service: &ServiceRecord) -> ProblemOwner {
        let (name, spec) = (service.name.as_str(), service.spec());
        if !self.may_run_on_devices(name, spec) {
            return ProblemOwner::Cluster;
        }
        let works_on = |node: &NodeRecord| {
            let mut tasks = self.tasks.on(node.id).filter(|task| task.service == name);
            tasks.any(|task| task.should_run && task.is_up_on(Some(node.state)))
        };
        if self.servers().any(|node| self.may_run(node, name, spec) && !works_on(node)) {
            return ProblemOwner::Cluster;
        }
        // A volume ties the service to one of the devices that it selects.
        let home = spec.stateful_mounts().find_map(|name| self.nodes.get(&self.volume(name)?.node));
        let is_concerned = |node: &&NodeRecord| {
            self.admits(node, name, spec) && home.is_none_or(|home| home.id == node.id)
        };
        match self.owner_among(self.devices().filter(is_concerned)) {
            // The service waits for its device to enrol.
            ProblemOwner::Cluster if spec.named_node().is_some() => ProblemOwner::Devices,
            owner => owner,
        }
    }
}

fn is_wait_for_lost_node(problem: &Problem) -> bool {
    matches!(problem, Problem::ServiceNotReady { reason, .. } if reason == Reason::NodeLost.as_str())
}

/// Whether the problem matters although its devices are absent.
fn outlasts_absence(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::DeviceAbsent { .. }
            | Problem::UpdateStopped { .. }
            | Problem::UpdateWentBack { .. }
            | Problem::RollbackWaits { .. }
    )
}
