//! Decides when the count of a service's failed HTTP requests starts again from zero.
//!
//! `disco status` warns if many requests to a service fail. Failures from before the last deploy of
//! its project should not count, so they are counted per revision, a number that changes with each
//! deploy.

use crate::logic::state::State;
use disco_model::{
    base::codec::fingerprint,
    cluster::node::NodeState,
    projects::project::ProjectName,
    services::{
        service::service_of_one_off,
        service_record::{Rollout, ServiceRecord},
    },
};
use std::collections::BTreeMap;

/// The revision of each project: a number that changes when any of its services gets a new version.
/// `None` while one of them is being updated.
///
/// The whole project counts, because a site is often repaired or interrupted by a service behind
/// it, such as the app behind nginx, or the app's database.
///
/// The number also changes when a server is lost or returns. Otherwise the failures during a reboot
/// would delay whoever waits for a clean status before rebooting the next server. Devices do not
/// count, because in a fleet one of them comes or goes all the time.
pub(in crate::logic) struct Revisions<'a> {
    state: &'a State,
    projects: BTreeMap<ProjectName, Option<u64>>,
}

impl<'a> Revisions<'a> {
    /// Computes each project's revision: a hash of its services' versions and of the set of lost
    /// servers. The count of a site's failed requests starts afresh when the revision changes. A
    /// project has no revision while one of its services is being updated.
    pub(in crate::logic) fn new(state: &'a State) -> Revisions<'a> {
        let lost = state.servers().filter(|node| node.state == NodeState::Lost);
        let lost_nodes_hash = lost.fold(0, |sum, node| sum ^ node.id.0);

        let mut projects = BTreeMap::new();
        // Builds, migrations and `disco run` come and go without changing what visitors get.
        for service in state.services.values().filter(|it| service_of_one_off(&it.name).is_none()) {
            let revision = projects
                .entry(ProjectName::from_full_name(&service.name))
                .or_insert(Some(lost_nodes_hash));
            let service_hash =
                (fingerprint(service.name.as_bytes()) | 1).wrapping_mul(service.version);
            *revision = if state.is_being_replaced(service) {
                None
            } else {
                revision.map(|sum| sum.wrapping_add(service_hash))
            };
        }
        Revisions { state, projects }
    }

    /// Returns the `IngressRoute::revision` of a service. Returns `None` if the service is not
    /// expected to answer now, because it is stopped, starting or affected by an update.
    pub(in crate::logic) fn of(&self, service: &ServiceRecord) -> Option<u64> {
        let should_run = service.manual_stop.is_none() && self.state.desired_replicas(service) > 0;
        let is_started = should_run && service.rollout != Rollout::InProgress;
        if !is_started && !service.spec().is_external() {
            return None;
        }
        *self.projects.get(&ProjectName::from_full_name(&service.name))?
    }
}
