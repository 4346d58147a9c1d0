//! Implements the option `after`, which is like Compose's `depends_on`: a service waits for other
//! services before it starts for the first time or is updated.
//!
//! An update may also wait for a *migration*, a command in the option `update.before` that must
//! succeed first. A service's field `rollout` is the status of its latest update.

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    projects::project::ProjectName,
    services::{
        docker::ContainerPresence,
        health::WaitCondition,
        service::{RestartPolicy, ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{ProcessExit, TaskRecord, TaskState},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether no task of the service's newest version may start yet: it waits for another service,
    /// a backup of its data, or its migration.
    pub(crate) fn is_update_waiting(&self, service: &ServiceRecord) -> bool {
        service.migration.is_some()
            || self.waits_for_prerequisites(service)
            || self.awaited_migration(service).is_some()
    }

    /// Whether the update of `service` waits for a service that a user has stopped on purpose, or for
    /// that service's migration. A one-off command must not start weeks later, so it never counts.
    pub(crate) fn awaits_stopped_service(&self, service: &ServiceRecord) -> bool {
        let dependency = self.first_unmet_dependency(service).map(|(name, _)| name);
        let awaited = dependency.or_else(|| self.awaited_migration(service));
        let is_stopped =
            |name: &str| self.services.get(name).is_some_and(|it| it.stopped_by.is_some());
        service_of_one_off(&service.name).is_none() && awaited.is_some_and(is_stopped)
    }

    /// Returns another service of the project with the same image, whose migration must succeed
    /// before `service` is updated. For example, a worker waits for the migration of `web`.
    pub(crate) fn awaited_migration(&self, service: &ServiceRecord) -> Option<&str> {
        // Only a service that is about to start new tasks waits: one that is being updated, or a
        // cron job. A one-off task never waits.
        let is_updating_or_scheduled =
            service.rollout != Rollout::Done || service.spec().schedule.is_some();
        let is_one_off = service_of_one_off(&service.name).is_some();
        if !is_updating_or_scheduled || is_one_off {
            return None;
        }
        // All managers must agree, so this rule is off until they all run a release that has it.
        if !self.allows(levels::FAILED_UPDATES) {
            return None;
        }

        let image = &service.spec().container.as_ref()?.image;
        let has_same_image = |other: &ServiceRecord| {
            other.spec().container.as_ref().is_some_and(|it| it.image == *image)
        };
        let project = ProjectName::from_full_name(&service.name);
        let migrating = || {
            self.services.values().filter(|other| {
                // A stopped service tries a new secret only when it starts, which may be never.
                let is_postponed = other.is_stopped() && self.migrates_only_for_secret(other);
                other.migration.is_some() && project.owns(&other.name) && !is_postponed
            })
        };
        let awaited =
            migrating().find(|other| other.name != service.name && has_same_image(other))?;

        // Do not wait if a migrating service needs this one, because that would be a deadlock.
        if migrating()
            .any(|other| self.needed_services(&other.name).contains(service.name.as_str()))
        {
            return None;
        }
        Some(&awaited.name)
    }

    /// Returns the services that the service `name` waits for or links to, directly or indirectly.
    pub(crate) fn needed_services<'a>(&'a self, name: &str) -> BTreeSet<&'a str> {
        let mut to_visit = Vec::from_iter(self.services.get(name));
        let mut needed = BTreeSet::new();
        while let Some(service) = to_visit.pop() {
            let dependencies = service
                .spec()
                .start_dependencies()
                .chain(service.spec().link_targets())
                .filter(|dependency| needed.insert(*dependency));
            to_visit.extend(dependencies.filter_map(|dependency| self.services.get(dependency)));
        }
        needed
    }

    /// Whether the service's newest version must wait before anything of it runs, including its
    /// migration. It waits for the backups before its update, for the restore of its volumes, for a
    /// pending rollback of its project, and for its dependencies.
    pub(super) fn waits_for_prerequisites(&self, service: &ServiceRecord) -> bool {
        self.waits_for_own_data(service) || self.waits_for_others(service).is_some()
    }

    /// The part of `waits_for_prerequisites` that is not about dependencies.
    fn waits_for_own_data(&self, service: &ServiceRecord) -> bool {
        let are_volumes_being_restored =
            service.changed_data.as_ref().is_some_and(|data| data.is_being_restored);
        if are_volumes_being_restored {
            return true;
        }
        if service.rollout != Rollout::Done {
            let backups = service.backups_before_update();
            let is_backup_pending =
                backups.waiting_note().is_some() || service.postponed_backups().next().is_some();
            let has_required_backup_failed = backups.required_backup_failure().is_some();
            if is_backup_pending
                || has_required_backup_failed
                || self.is_project_rollback_pending(service)
            {
                return true;
            }
        }
        false
    }

    /// Returns a message if the service's newest version waits for a dependency. Once all replicas
    /// of this version have been up, the service never waits again for this version. From then on,
    /// tasks that restart or move to another node start at once.
    pub(crate) fn waits_for_others(&self, service: &ServiceRecord) -> Option<String> {
        if service.rollout == Rollout::Done {
            return None;
        }
        self.first_unmet_dependency(service).map(|(_, message)| message)
    }

    /// Returns the name of the first dependency that has not reached the condition that `service`
    /// requires of it, such as being healthy, and a message that describes the wait.
    pub(crate) fn first_unmet_dependency<'a>(
        &self,
        service: &'a ServiceRecord,
    ) -> Option<(&'a str, String)> {
        self.first_unmet_dependency_except(service, |_| false)
    }

    fn first_unmet_dependency_except<'a>(
        &self,
        service: &'a ServiceRecord,
        is_ignored: impl Fn(&str) -> bool,
    ) -> Option<(&'a str, String)> {
        let spec = service.spec();
        // An urgent version waits only for the dependencies that are being updated too.
        let is_urgent = service.is_updating() && service.urgent_version == Some(service.version);
        let is_awaited =
            |name: &str| !is_urgent || self.services.get(name).is_some_and(|it| it.is_updating());
        let declared =
            spec.after.iter().flatten().map(|(name, condition)| (name.as_str(), *condition));
        let declared = declared.filter(|(name, _)| is_awaited(name));

        // A service that shares another's network waits for that service to start. The temporary
        // service of a `disco run` does not wait.
        let is_one_off = service_of_one_off(&service.name).is_some();
        let network_owner = if is_one_off { None } else { spec.network_owner() };

        // The service may connect to an existing Docker container, which the nodes must first
        // locate. Wait for that, because a task gets the container's port in an environment
        // variable, which cannot change after the start.
        let unlocated_containers =
            spec.link_targets().filter(|name| self.awaits_container_report(name));
        let implied = network_owner
            .into_iter()
            .chain(unlocated_containers)
            .map(|name| (name, WaitCondition::Started));

        let (dependency, condition) = declared
            .chain(implied)
            .filter(|(name, _)| !is_ignored(name) && !self.is_awaited_on_each_device(service, name))
            .find(|(name, condition)| !self.has_reached(name, *condition))?;
        let name = ProjectName::from_full_name(&service.name).short_name(dependency).into_owned();
        let message = match condition {
            WaitCondition::Started => format!("it waits for {name} to start"),
            WaitCondition::Healthy => format!("it waits for {name} to be healthy"),
            WaitCondition::Done => format!("it waits for {name} to exit with code 0"),
            WaitCondition::HealthyOrFailed => {
                format!("it waits for {name} to be healthy, or to fail")
            }
            WaitCondition::DoneOrFailed => format!("it waits for {name} to exit"),
        };
        Some((dependency, message))
    }

    /// Whether `service` and its dependency `name` both run on every device. Each device then waits
    /// only for its own task of the dependency.
    fn is_awaited_on_each_device(&self, service: &ServiceRecord, name: &str) -> bool {
        let dependency = self.services.get(name).filter(|it| it.manual_stop.is_none());
        dependency.is_some_and(|it| self.is_fleet(it)) && self.is_fleet(service)
    }

    /// Whether the service `name` has reached the `condition` that another service waits for:
    /// started, healthy or exited. Only tasks of the newest version are considered, because tasks
    /// from before an update may lack what the waiting service needs.
    fn has_reached(&self, name: &str, condition: WaitCondition) -> bool {
        let Some(service) = self.services.get(name) else { return false };

        // Of a container that Docker runs, the cluster knows only whether it is running.
        if service.spec().docker.is_some() {
            let Some((_node, container)) = self.docker_container(service.spec()) else {
                return false;
            };
            return condition != WaitCondition::Done
                && container.presence == ContainerPresence::Running;
        }
        // An external service is only an address outside the cluster. Its state is unknown, so do
        // not wait for it.
        if service.spec().external.is_some() {
            return true;
        }
        // Devices may be off or broken, so it is enough that the version is deployed to them.
        let is_deployed = service.rollout == Rollout::Done || service.has_resumed_rollout();
        if is_deployed && service.manual_stop.is_none() && self.is_fleet(service) {
            return true;
        }
        // An optional dependency also ends the wait by failing.
        if condition.accepts_failure() && self.has_failed_as_dependency(service) {
            return true;
        }

        let is_current = |task: &&TaskRecord| task.should_run && task.version == service.version;
        let mut tasks = self.tasks_of(name).filter(is_current);
        let node_state = |task: &TaskRecord| self.nodes.get(&task.node).map(|it| it.state);
        match condition {
            WaitCondition::Started => tasks.any(|task| {
                task.started || task.last_report.pid != 0 || task.is_healthy(node_state(task))
            }),
            WaitCondition::Healthy | WaitCondition::HealthyOrFailed => {
                tasks.any(|task| task.takes_connections(node_state(task)))
            }
            WaitCondition::Done | WaitCondition::DoneOrFailed => {
                let has_succeeded = |task: &&TaskRecord| {
                    task.last_report.state == TaskState::Exited
                        && task.last_report.exit == Some(ProcessExit::Code(0))
                };
                // A job on every node needs all present nodes, and must have succeeded somewhere.
                let judged = self.judged_tasks(service).filter(is_current);
                judged.filter(has_succeeded).count() >= self.desired_replicas(service) as usize
                    && tasks.any(|task| has_succeeded(&task))
            }
        }
    }

    /// Whether services for which `service` is an optional dependency should stop waiting for it.
    /// They do once its update has stopped, or a task of its newest version has restarted, ended or
    /// stayed unhealthy.
    fn has_failed_as_dependency(&self, service: &ServiceRecord) -> bool {
        if matches!(service.rollout, Rollout::Stopped(_)) {
            return true;
        }
        // A task gets minutes to become healthy, but the other services wait only as long as Docker
        // would take to call it unhealthy. The defaults are Docker's.
        let check = service.spec().health.clone().unwrap_or_default();
        let interval_ms = check.every_ms.unwrap_or(30_000);
        let retries = u64::from(check.failures.unwrap_or(3));
        let timeout_ms = check.grace_ms.unwrap_or(0) + interval_ms * retries;
        let has_timed_out = |task: &TaskRecord| {
            task.last_report.unhealthy.is_some() && self.stamp_ms >= task.placed_ms + timeout_ms
        };

        self.tasks_of(&service.name).filter(|task| task.version == service.version).any(|task| {
            task.last_report.restarts > 0 || task.last_report.state.ended() || has_timed_out(task)
        })
    }

    /// Checks the dependencies of a project's services: the options `after`, `restart.with` and
    /// `network`. `services` are all services that the project will have, with full names. Those
    /// for which `is_exempt` returns true are not checked.
    ///
    /// # Errors
    /// Returns a message for the user if a dependency is missing, can never be met, or forms a
    /// cycle.
    pub(crate) fn check_dependencies(
        &self,
        project: &ProjectName,
        services: &BTreeMap<String, ServiceSpec>,
        is_exempt: &dyn Fn(&str) -> bool,
    ) -> Result<(), String> {
        // A service may also depend on the services of other projects.
        let others = self.services.values().filter(|service| !project.owns(&service.name));
        let others = others.map(|service| (service.name.as_str(), service.spec()));
        let all_specs: BTreeMap<&str, &ServiceSpec> =
            services.iter().map(|(name, spec)| (name.as_str(), spec)).chain(others).collect();

        for (name, spec) in services.iter().filter(|(name, _)| !is_exempt(name)) {
            check_named_dependencies(project, name, spec, &all_specs)?;
            check_network_owner(project, name, spec, &all_specs)?;
            if let Some(cycle) = find_dependency_cycle(&all_specs, name) {
                let names: Vec<_> =
                    cycle.into_iter().map(|name| project.short_name(name)).collect();
                return Err(format!(
                    "these services would wait for each other for ever: {}",
                    names.join(" -> ")
                ));
            }
        }
        Ok(())
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Like `is_update_waiting`, apart from the dependencies that are in the same turn of a device,
    /// which the device awaits itself.
    pub(crate) fn is_turn_waiting(
        &self,
        service: &ServiceRecord,
        is_in_turn: impl Fn(&str) -> bool,
    ) -> bool {
        service.migration.is_some()
            || self.waits_for_own_data(service)
            || self.awaited_migration(service).is_some()
            || (service.rollout != Rollout::Done
                && self.first_unmet_dependency_except(service, is_in_turn).is_some())
    }

    /// Returns the services whose update is waiting, and whose images `node` should download in the
    /// meantime.
    pub(crate) fn upcoming_services(&self, node: NodeId) -> impl Iterator<Item = &ServiceRecord> {
        self.services.values().filter(move |service| {
            service.is_updating()
                && self.is_update_waiting(service)
                && !self.is_excluded(service, node)
                && self.is_expected_on(service, node)
        })
    }

    /// Whether the service's next task is all but certain to run on `node`: its volume or a current
    /// task is there, or it needs all eligible nodes. A mere guess would give its image and its
    /// registry's login to a node that never runs it. Volunteers' nodes are not trusted with them
    /// in advance.
    fn is_expected_on(&self, service: &ServiceRecord, node: NodeId) -> bool {
        let spec = service.spec();
        let desired = self.desired_replicas(service) as usize;
        let eligible = || {
            self.nodes
                .servers_and_devices()
                .filter(|it| self.takes_tasks(it) && self.may_run(it, &service.name, spec))
        };
        if desired == 0 || !eligible().any(|it| it.id == node && !it.is_volunteer()) {
            return false;
        }
        if let Some(volume) = spec.stateful_mounts().find_map(|name| self.volume(name)) {
            return volume.node == node;
        }
        self.tasks_of(&service.name).any(|task| task.should_run && task.node == node)
            || eligible().count() <= desired
    }
}

/// Finds a cycle of `after` dependencies that contains `start`, and returns its services in order,
/// like `[a, b, a]`. Returns `None` if there is no such cycle.
fn find_dependency_cycle<'a>(
    specs: &BTreeMap<&'a str, &'a ServiceSpec>,
    start: &'a str,
) -> Option<Vec<&'a str>> {
    let mut came_from: BTreeMap<&str, &str> = BTreeMap::new();
    let mut to_visit = vec![start];
    let mut visited = BTreeSet::new();
    while let Some(name) = to_visit.pop() {
        let Some(spec) = specs.get(name) else { continue };
        for dependency in spec.start_dependencies() {
            if dependency == start {
                // The cycle is closed. Walk back to `start` to collect its services.
                let mut path = vec![start, name];
                let mut current = name;
                while current != start {
                    current = came_from.get(current)?;
                    path.push(current);
                }
                path.reverse();
                return Some(path);
            }
            if visited.insert(dependency) {
                came_from.insert(dependency, name);
                to_visit.push(dependency);
            }
        }
    }
    None
}

/// Checks that the services in the options `after` and `restart.with` of the service `name` exist
/// in `all_specs`, and that it does not wait for the exit of a service that always restarts.
fn check_named_dependencies(
    project: &ProjectName,
    name: &str,
    spec: &ServiceSpec,
    all_specs: &BTreeMap<&str, &ServiceSpec>,
) -> Result<(), String> {
    let name = project.short_name(name);
    for (full_name, condition) in spec.after.iter().flatten() {
        let dependency = project.short_name(full_name);
        let Some(awaited) = all_specs.get(full_name.as_str()) else {
            return Err(format!(
                "service `{name}`: `after` names `{dependency}`, which is no service"
            ));
        };
        if *condition == WaitCondition::Done && awaited.restart.policy == RestartPolicy::Always {
            return Err(format!(
                "service `{name}`: `after.{dependency}` cannot be \"done\": {dependency} never \
                 ends, because its `restart` is \"always\""
            ));
        }
    }
    for full_name in spec.restart_with.iter().flatten() {
        if !all_specs.contains_key(full_name.as_str()) {
            let dependency = project.short_name(full_name);
            return Err(format!(
                "service `{name}`: `restart.with` names `{dependency}`, which is no service"
            ));
        }
    }
    Ok(())
}

/// Validates a service that joins the network namespace of another service, the "owner", as with
/// Docker's `network_mode: service:db`. Other services pass.
///
/// The owner must have a namespace of its own. It must not have the option `sleep`, which stops it
/// while idle, because the service `name` would lose its network.
fn check_network_owner(
    project: &ProjectName,
    name: &str,
    spec: &ServiceSpec,
    all_specs: &BTreeMap<&str, &ServiceSpec>,
) -> Result<(), String> {
    let Some(owner) = spec.network_owner() else { return Ok(()) };
    let owner_spec = all_specs.get(owner);
    let name = project.short_name(name);
    let owner = project.short_name(owner);
    let Some(owner_spec) = owner_spec.filter(|spec| spec.has_own_network()) else {
        return Err(format!(
            "service `{name}`: `network` names `{owner}`, which is no service with a network of \
             its own"
        ));
    };
    if owner_spec.sleep_ms.is_some() {
        return Err(format!(
            "service `{owner}`: `{name}` shares its network and would end with it: remove `sleep`"
        ));
    }
    Ok(())
}
