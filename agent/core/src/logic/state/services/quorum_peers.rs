//! Finds the services that may be members of one quorum, like `etcd1`, `etcd2` and `etcd3`.
//!
//! Each member has a volume, so each is a service of its own. Nothing in a declaration says that
//! they belong together, but they have the same image. A wrong guess costs little: such services
//! get different nodes, and one is updated after the other.

use crate::logic::state::State;
use disco_model::{
    projects::project::ProjectName,
    services::{
        service::{ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
    },
};

/// Returns the name of the service's image, if it is a container with a volume or a writable bind
/// mount. A global service has its peers among its own tasks, and is left out.
fn image_if_stateful(spec: &ServiceSpec) -> Option<&str> {
    let is_stateful = spec.stateful_mounts().next().is_some() && !spec.has_per_node_volumes();
    if is_stateful { Some(&spec.container.as_ref()?.image.name) } else { None }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the other services of the project that have data and the same image name as the
    /// service `name`. They may form a quorum with it, like `etcd1` and `etcd2`. The result is
    /// empty if the service itself has no data.
    pub(crate) fn stateful_services_with_same_image<'a>(
        &'a self,
        name: &'a str,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = &'a ServiceRecord> {
        let image = image_if_stateful(spec);
        let project = ProjectName::from_full_name(name);
        let is_peer = move |other: &&ServiceRecord| {
            let is_one_off = service_of_one_off(&other.name).is_some();
            other.name != name
                && project.owns(&other.name)
                && !is_one_off
                && image_if_stateful(other.spec()) == image
        };
        // Skip the scan of all services if there is no image to compare.
        let services_to_scan = if image.is_some() { self.services.len() } else { 0 };
        self.services.values().take(services_to_scan).filter(is_peer)
    }

    /// Returns the likely members of this service's quorum: the project's other services with data
    /// and the same image that can call it, or that it can call.
    pub fn quorum_peers<'a>(
        &'a self,
        service: &'a ServiceRecord,
    ) -> impl Iterator<Item = &'a ServiceRecord> {
        let calls = |from: &ServiceRecord, to: &ServiceRecord| {
            let is_shared = |network| to.spec().network_names().any(|other| other == network);
            from.spec()
                .link_targets()
                .chain(from.spec().network_owner())
                .any(|target| target == to.name)
                || from.spec().network_names().any(is_shared)
        };
        self.stateful_services_with_same_image(&service.name, service.spec())
            .filter(move |other| calls(service, other) || calls(other, service))
    }

    /// Whether an update has taken this member of a quorum down, and has not brought it back yet.
    /// Other members then postpone their updates. A new member does not count, and neither does one
    /// whose update is waiting, because it may be waiting for the update of the others.
    pub(crate) fn is_down_for_update(&self, member: &ServiceRecord) -> bool {
        let is_updating = member.rollout != Rollout::Done
            && member.version > 1
            && !self.is_update_waiting(member);
        is_updating
            && self.desired_replicas(member) > 0
            && !self.tasks_of(&member.name).any(|task| task.should_run && task.is_up())
    }

    /// Returns the member of the service's quorum that is down for an update, and for which the
    /// service must postpone its own. A service that is down itself has no reason to wait.
    pub(crate) fn awaited_quorum_peer<'a>(
        &'a self,
        service: &'a ServiceRecord,
    ) -> Option<&'a ServiceRecord> {
        let member = self.quorum_peers(service).find(|member| {
            member.rollout == Rollout::InProgress && self.is_down_for_update(member)
        })?;
        (!self.is_down_for_update(service)).then_some(member)
    }
}

/// Whether two services with the same image look like members of one quorum, which belong on
/// different nodes. A Compose stack's data normally stays together. So its services must also have
/// names that differ only in digits, or the same writable mount paths.
pub(crate) fn looks_like_peer(name: &str, spec: &ServiceSpec, other: &ServiceRecord) -> bool {
    let stem = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "");
    let paths = |spec: &ServiceSpec| -> Vec<String> {
        let mounts = spec.container.iter().flat_map(|container| &container.mounts);
        mounts.filter(|mount| !mount.read_only).map(|mount| mount.path.clone()).collect()
    };
    !spec.is_from_compose() || stem(name) == stem(&other.name) || paths(spec) == paths(other.spec())
}
