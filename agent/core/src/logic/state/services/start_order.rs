//! The option `after`: which services wait for others before they start for the first time or are
//! updated.

use crate::logic::{kinds, state::State};
use disco_model::{
    base::ids::NodeId,
    machines::node_image::is_volunteer,
    projects::project::ProjectName,
    services::{
        docker::ContainerPresence,
        health::WaitCondition,
        service::{RestartPolicy, ServiceSpec, single_of},
        service_record::{Rollout, ServiceRecord},
        task::{ProcessExit, TaskRecord, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// Whether no task of the service's newest version may start yet: it waits for another service,
    /// a backup of its data, or its migration.
    pub(crate) fn is_held_back(&self, service: &ServiceRecord) -> bool {
        service.migration.is_some()
            || self.waits_for_backups_or_others(service)
            || self.awaited_migration(service).is_some()
    }

    /// The waiting services whose images this node should fetch meanwhile.
    pub(crate) fn upcoming_services(&self, node: NodeId) -> impl Iterator<Item = &ServiceRecord> {
        self.services.values().filter(move |service| {
            service.roll == Rollout::InProgress
                && service.halt.is_none()
                && self.is_held_back(service)
                && self.is_expected_on(service, node)
        })
    }

    /// Whether a service is bound to this node, or already there. A mere guess would give its image
    /// and its registry's login to a node that never runs it.
    fn is_expected_on(&self, service: &ServiceRecord, node: NodeId) -> bool {
        let spec = service.spec();
        let desired = self.desired(service) as usize;
        let eligible =
            || self.nodes.values().filter(|it| self.takes_tasks(it) && self.is_eligible(it, spec));
        if desired == 0 || !eligible().any(|it| it.id == node && !is_volunteer(it)) {
            return false;
        }
        if let Some(volume) = spec.data().find_map(|name| self.volume(name)) {
            return volume.node == node;
        }
        self.tasks_of(&service.name).any(|task| task.wanted && task.node == node)
            || eligible().count() <= desired
    }

    /// Returns another service with the same image whose migration must succeed first. For example,
    /// a worker waits for the migration of `web`.
    pub(crate) fn awaited_migration(&self, service: &ServiceRecord) -> Option<&str> {
        let is_updated = service.roll != Rollout::Done || service.spec().schedule.is_some();
        let is_updated =
            is_updated && single_of(&service.name).is_none() && self.allows(kinds::FAILED_UPDATES);
        let image = if is_updated {
            service.spec().container.as_ref().map(|container| &container.image)
        } else {
            None
        };
        let project = ProjectName::of(&service.name);
        let migrating = || {
            image
                .into_iter()
                .flat_map(|_| self.services.values())
                .filter(|other| other.migration.is_some() && project.owns(&other.name))
        };
        let has_image = |other: &&ServiceRecord| {
            other.spec().container.as_ref().map(|container| &container.image) == image
        };
        let other = migrating().filter(|other| other.name != service.name).find(has_image)?;
        migrating()
            .all(|other| !self.needed_services(&other.name).contains(service.name.as_str()))
            .then_some(other.name.as_str())
    }

    /// The services that this one waits for or links to, also through further services.
    pub(crate) fn needed_services<'a>(&'a self, name: &str) -> BTreeSet<&'a str> {
        let mut open = Vec::from_iter(self.services.get(name));
        let mut found = BTreeSet::new();
        while let Some(service) = open.pop() {
            let next = service
                .spec()
                .awaited()
                .chain(service.spec().linked())
                .filter(|next| found.insert(*next));
            open.extend(next.filter_map(|next| self.services.get(next)));
        }
        found
    }

    pub(super) fn waits_for_backups_or_others(&self, service: &ServiceRecord) -> bool {
        let lacks_backup =
            || service.copies().awaited().or_else(|| service.copies().broken_promise()).is_some();
        let is_being_restored =
            service.changed_data.as_ref().is_some_and(|data| data.is_being_restored);
        let is_stopped =
            service.roll != Rollout::Done && (lacks_backup() || self.is_being_undone(service));
        is_being_restored || is_stopped || self.waits_for_others(service).is_some()
    }

    /// Returns a message if the service's newest version waits for a dependency. Once all replicas
    /// of this version have been up, the service never waits again for this version. From then on,
    /// tasks that restart or move to another node start at once.
    pub(crate) fn waits_for_others(&self, service: &ServiceRecord) -> Option<String> {
        if service.roll == Rollout::Done {
            return None;
        }
        self.unreached(service).map(|(_, why)| why)
    }

    /// Returns the first dependency that has not reached its required condition, and a message that
    /// describes the wait.
    pub(crate) fn unreached<'a>(&self, service: &'a ServiceRecord) -> Option<(&'a str, String)> {
        let after = service
            .spec()
            .after
            .iter()
            .flatten()
            .map(|(name, milestone)| (name.as_str(), *milestone));
        let owner = if single_of(&service.name).is_none() {
            service.spec().network_owner().map(|owner| (owner, WaitCondition::Started))
        } else {
            None
        };
        // A task gets NAME_PORT only at its start.
        let sought = service
            .spec()
            .linked()
            .filter(|name| self.is_container_sought(name))
            .map(|name| (name, WaitCondition::Started));
        let (other, milestone) = after
            .chain(owner)
            .chain(sought)
            .find(|(name, milestone)| !self.has_reached(name, *milestone))?;
        let name = ProjectName::of(&service.name).short_name(other).into_owned();
        let why = match milestone {
            WaitCondition::Started => format!("it waits for {name} to start"),
            WaitCondition::Healthy => format!("it waits for {name} to be healthy"),
            WaitCondition::Done => format!("it waits for {name} to exit with code 0"),
            WaitCondition::HealthyOrFailed => {
                format!("it waits for {name} to be healthy, or to fail")
            }
            WaitCondition::DoneOrFailed => format!("it waits for {name} to exit"),
        };
        Some((other, why))
    }

    /// Whether the service has reached the milestone. Only tasks of the newest version are
    /// considered, because tasks from before an update may lack what the waiting service needs.
    fn has_reached(&self, name: &str, milestone: WaitCondition) -> bool {
        let Some(service) = self.services.get(name) else { return false };
        if service.spec().docker.is_some() {
            return milestone != WaitCondition::Done
                && self
                    .docker_container(service.spec())
                    .is_some_and(|(_, seen)| seen.presence == ContainerPresence::Running);
        }
        // An external service is only an address outside the cluster. Its state is unknown, so do
        // not wait for it.
        if service.spec().external.is_some() {
            return true;
        }

        let mut tasks =
            self.tasks_of(name).filter(|task| task.wanted && task.version == service.version);
        let node = |task: &TaskRecord| self.nodes.get(&task.node).map(|node| node.state);

        // A task gets minutes to become healthy. Services for which it is optional wait only as
        // long as Docker would take to call it unhealthy.
        let health = service.spec().health.clone().unwrap_or_default();
        let patience_ms = health.grace_ms.unwrap_or(0)
            + health.every_ms.unwrap_or(30_000) * u64::from(health.failures.unwrap_or(3));
        let is_late = |task: &TaskRecord| {
            task.seen.unhealthy.is_some() && self.stamp_ms >= task.placed_ms + patience_ms
        };
        let has_failed = |task: &TaskRecord| {
            task.version == service.version
                && (task.seen.restarts > 0 || task.seen.state.ended() || is_late(task))
        };

        match milestone {
            _ if milestone.accepts_failure()
                && (matches!(service.roll, Rollout::Stopped(_))
                    || self.tasks_of(name).any(has_failed)) =>
            {
                true
            }
            WaitCondition::Started => {
                tasks.any(|task| task.started || task.seen.pid != 0 || task.is_healthy(node(task)))
            }
            WaitCondition::Healthy | WaitCondition::HealthyOrFailed => {
                tasks.any(|task| task.takes_connections(node(task)))
            }
            WaitCondition::Done | WaitCondition::DoneOrFailed => {
                let done = tasks
                    .filter(|task| {
                        task.seen.state == TaskState::Exited
                            && task.seen.exit == Some(ProcessExit::Code(0))
                    })
                    .count();
                done >= self.desired(service).max(1) as usize
            }
        }
    }

    /// Checks the option `after` of a declaration's services. `services` are all services that the
    /// project will have, with full names.
    ///
    /// # Errors
    /// A service waits for a service that does not exist, waits for a never-ending service to
    /// finish, or waits for itself (directly or through other services).
    pub(crate) fn check_after(
        &self,
        project: &ProjectName,
        services: &BTreeMap<String, ServiceSpec>,
        is_exempt: &dyn Fn(&str) -> bool,
    ) -> Result<(), String> {
        let others = self.services.values().filter(|service| !project.owns(&service.name));
        let others = others.map(|service| (service.name.as_str(), service.spec()));
        let all: BTreeMap<&str, &ServiceSpec> =
            services.iter().map(|(name, spec)| (name.as_str(), spec)).chain(others).collect();
        let short = |name: &str| project.short_name(name).into_owned();

        for (name, spec) in services.iter().filter(|(name, _)| !is_exempt(name)) {
            for (other, milestone) in spec.after.iter().flatten() {
                let Some(awaited) = all.get(other.as_str()) else {
                    return Err(format!(
                        "service `{}`: `after` names `{}`, which is no service",
                        short(name),
                        short(other)
                    ));
                };
                if *milestone == WaitCondition::Done
                    && awaited.restart.policy == RestartPolicy::Always
                {
                    let name = short(name);
                    let other = short(other);
                    return Err(format!(
                        "service `{name}`: `after.{other}` cannot be \"done\": {other} never \
                         ends, because its `restart` is \"always\""
                    ));
                }
            }

            if let Some(other) =
                spec.restart_with.iter().flatten().find(|other| !all.contains_key(other.as_str()))
            {
                return Err(format!(
                    "service `{}`: `restart.with` names `{}`, which is no service",
                    short(name),
                    short(other)
                ));
            }
            if let Some(owner) = spec
                .network_owner()
                .filter(|owner| !all.get(owner).is_some_and(|owner| owner.has_own_network()))
            {
                return Err(format!(
                    "service `{}`: `network` names `{}`, which is no service with a network of \
                     its own",
                    short(name),
                    short(owner)
                ));
            }
            if let Some(owner) = spec
                .network_owner()
                .filter(|owner| all.get(owner).is_some_and(|owner| owner.sleep_ms.is_some()))
            {
                return Err(format!(
                    "service `{}`: `{}` shares its network and would end with it: remove `sleep`",
                    short(owner),
                    short(name)
                ));
            }

            if let Some(circle) = circle(&all, name) {
                let names: Vec<String> = circle.into_iter().map(short).collect();
                return Err(format!(
                    "these services would wait for each other for ever: {}",
                    names.join(" -> ")
                ));
            }
        }
        Ok(())
    }
}

/// Finds a cycle of `after` dependencies that contains `start`, and returns its services in order.
/// Returns `None` if there is no such cycle.
fn circle<'a>(all: &BTreeMap<&'a str, &'a ServiceSpec>, start: &'a str) -> Option<Vec<&'a str>> {
    let mut came_from: BTreeMap<&str, &str> = BTreeMap::new();
    let mut open = vec![start];
    let mut seen = BTreeSet::new();
    while let Some(name) = open.pop() {
        for next in all.get(name).iter().flat_map(|spec| spec.awaited()) {
            if next == start {
                let mut way = vec![start, name];
                while *way.last()? != start {
                    way.push(came_from.get(way.last()?)?);
                }
                way.reverse();
                return Some(way);
            }
            if seen.insert(next) {
                came_from.insert(next, name);
                open.push(next);
            }
        }
    }
    None
}
