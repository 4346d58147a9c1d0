//! Creates services and changes their specs.
//!
//! Each change adds a numbered *version* of the service's spec and begins an update, which normally
//! replaces the tasks (replicas) of older versions. `allows(levels::X)` keeps a newer rule off
//! until the whole cluster has been upgraded to a release that has it.

mod auto_restart;
mod health;
mod late_updates;
mod progress;
mod restarts;
mod scaling;
mod validation;

use super::condition::is_out_of_tries;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded, projects::records::no_project},
};
use disco_model::{
    base::{codec, limits::NAME_BYTES_MAX},
    cluster::node::{NodeRecord, NodeState},
    event::UpdateKind,
    network::link::{is_link_name, link_variable},
    projects::{change::LinkTarget, project::ProjectName, rollback::UpdateOrigin},
    refusal::RefusalReason,
    services::{
        container::Image,
        service::{Replicas, ServiceSpec},
        service_record::{Rollout, ServiceRecord},
        task::{HandOver, TaskRecord},
    },
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// Decides whether a task's process is affected by a change to `new_spec`.
struct SpecComparison<'a> {
    new_spec: &'a ServiceSpec,
    /// `new_spec` with the previous default host name. Scaling can change that name, which is no
    /// reason for a restart.
    with_old_hostname: Cow<'a, ServiceSpec>,
    /// Whether to ignore a change of the *lease*, the time after which a task stops if its node is
    /// cut off. A spec gets a lease as soon as a user asks to mirror its volume. That needs no
    /// restart, because all tasks restart when the mirroring begins.
    ignores_lease: bool,
}

impl SpecComparison<'_> {
    /// Whether `task`, which was started with `running_spec`, needs no restart.
    fn can_keep_running(&self, task: &TaskRecord, running_spec: &ServiceSpec) -> bool {
        let fits = |spec: &ServiceSpec| task.can_keep_running(running_spec, spec);
        if fits(self.new_spec) || fits(&self.with_old_hostname) {
            return true;
        }
        self.ignores_lease && fits(&self.new_spec.with_lease_of(running_spec))
    }
}

/// Why a service gets a new version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::logic::state) enum VersionCause {
    /// Its spec has changed.
    Change,
    /// The same containers start again, with their files.
    Restart,
    /// Like `Restart`, after a failover. Through `restart.with`, it reaches no job.
    Failover,
    /// The containers are made anew. After a change of a secret, they may have the old value in
    /// their files.
    Secret,
}

/// Whether a new version also restarts, through `restart.with`, a service that is in its first
/// start on a new volume. A user's change does. An automatic rollback and a retry do not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::logic::state) enum InitializingDependents {
    Restart,
    LeaveRunning,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the desired number of replicas. A number set by hand overrides the declared number.
    /// For `every-node`, this is the number of eligible nodes. For a service with a schedule, it is
    /// the number of unfinished runs.
    pub fn desired_replicas(&self, service: &ServiceRecord) -> u32 {
        if service.spec().schedule.is_some() {
            return service.runs.as_ref().map_or(0, |runs| runs.running_count() as u32);
        }
        // A helper service that deploys a git branch as a preview environment has one task while it
        // is its turn to deploy a commit, and otherwise none.
        if let Some(count) = self.preview_tasks(service) {
            return count;
        }
        match (service.spec().replicas, service.manual_replicas) {
            (Replicas::EveryNode, _) => self
                .nodes
                .servers_and_devices()
                .filter(|n| self.takes_tasks(n) && self.may_run(n, &service.name, service.spec()))
                .filter(|n| self.version_for(service, n.id).is_some())
                .count() as u32,
            (_, Some(by_hand)) => by_hand,
            (Replicas::Range(range), None) => {
                service.autoscaled_replicas.unwrap_or(range.min).clamp(range.min, range.max)
            }
            (Replicas::Count(declared), None) => declared,
        }
    }

    /// Whether new tasks may be placed on the node.
    pub fn takes_tasks(&self, node: &NodeRecord) -> bool {
        node.state == NodeState::Ready && !self.is_leaving(node)
    }

    pub fn tasks_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks.of(service)
    }

    /// The newest spec of each service, the older specs of wanted tasks, and those that
    /// `update.only` leaves to other devices. A spec may come several times.
    pub(in crate::logic::state) fn specs_in_use(
        &self,
    ) -> impl Iterator<Item = (&ServiceRecord, &ServiceSpec)> {
        let older = self.tasks.values().filter(|task| task.should_run).filter_map(|task| {
            let service = self
                .services
                .get(&task.service)
                .filter(|service| service.version != task.version)?;
            Some((service, service.specs.get(&task.version)?.as_ref()))
        });
        let former = self.services.values().filter_map(|service| {
            service.spec().update.only.as_ref()?;
            Some((service, service.specs.get(&service.former.as_ref()?.version)?.as_ref()))
        });
        self.services.values().map(|service| (service, service.spec())).chain(older).chain(former)
    }

    /// Checks `spec`, and creates or changes the service `name` of `project`. Refuses if the
    /// project does not exist, if the spec is invalid or conflicts with other services, or if the
    /// cluster has too many services.
    pub(in crate::logic::state) fn service_set(
        &mut self,
        project: &ProjectName,
        name: String,
        spec: ServiceSpec,
    ) -> CommandOutcome {
        if self.script_of(project).is_none() {
            return no_project(project);
        }
        if let Err(reason) = self.check_service(project, &name, &spec) {
            return CommandOutcome::refused("invalid", reason);
        }
        if let Err(reason) = self.check_against_other_services(project, &name, &spec) {
            return CommandOutcome::refused("invalid", reason);
        }
        if let Err(reason) = self.check_change_of_mode(&spec) {
            return CommandOutcome::refused("invalid", reason);
        }
        let services_max = self.capacity().services;
        if !self.services.contains_key(&name) && self.services.len() >= services_max {
            return CommandOutcome::because(RefusalReason::TooManyServices { max: services_max });
        }
        self.deploy_spec(&name, spec);
        CommandOutcome::Done
    }

    /// Like `set_spec`, for a change of this service alone. Also requests the backups that precede
    /// its migration.
    fn deploy_spec(&mut self, name: &str, spec: ServiceSpec) {
        let is_changed = self.services.get(name).is_none_or(|service| *service.spec() != spec);
        self.set_spec(name.to_owned(), spec);
        if is_changed {
            self.request_linked_backups(name);
        }
    }

    /// Checks that the project's dependencies, public host names and published ports would still be
    /// valid if the service `name` had this `spec`. The error is a message for the user.
    fn check_against_other_services(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
    ) -> Result<(), String> {
        // A service depends on those that it starts `after`, and on one whose network namespace it
        // shares.
        let has_dependencies = spec.after.is_some() || spec.network_owner().is_some();
        let has_public_routes = spec.public.is_some();
        if !has_dependencies && !has_public_routes && !spec.has_public_port() {
            return Ok(());
        }

        let in_project = self.services.values().filter(|service| project.owns(&service.name));
        let mut specs: BTreeMap<String, ServiceSpec> =
            in_project.map(|service| (service.name.clone(), service.spec().clone())).collect();
        specs.insert(name.to_owned(), spec.clone());

        if has_dependencies || has_public_routes {
            // Check the dependencies of every service, without exceptions.
            let is_exempt = |_: &str| false;
            self.check_dependencies(project, &specs, &is_exempt)?;
            self.check_public(project, &specs)?;
        }
        if has_public_routes || spec.has_public_port() {
            self.check_ports(project, &specs)?;
        }
        Ok(())
    }

    /// Creates the service `name`, or gives it a new version with `spec`, which the caller has
    /// already checked. An identical spec changes nothing.
    pub(in crate::logic::state) fn set_spec(&mut self, name: String, spec: ServiceSpec) {
        self.set_spec_for(UpdateKind::Deploy, name, spec);
    }

    /// Like `set_spec`. `kind` tells a deploy from a rollback in the event.
    pub(in crate::logic::state) fn set_spec_for(
        &mut self,
        kind: UpdateKind,
        name: String,
        spec: ServiceSpec,
    ) {
        let previous_image_tag = self.registry_image_of(&name);
        let previous_image = self.image_of(&name);
        match self.services.get(&name) {
            Some(existing) if *existing.spec() == spec => {}
            existing => {
                let version = match existing {
                    Some(_) => self.change_service_spec(&name, spec),
                    None => self.create_service_record(&name, spec),
                };
                let mut text = self.version_text(&name, version);
                if kind == UpdateKind::Rollback && self.allows(levels::DEPLOY_RECORDS) {
                    text = format!("rolled back to {text}");
                }
                self.update_event(kind, &name, &text);
            }
        }
        self.update_remembered_tags(&name, previous_image_tag, kind);
        self.update_rolled_back_images(&name, previous_image, kind);
    }

    /// Begins the update of the existing service `name` to `spec`, and requests the volume backups
    /// that must be made before that update. Returns the service's new version.
    fn change_service_spec(&mut self, name: &str, spec: ServiceSpec) -> u64 {
        // If the service begins to use a host resource, such as a socket, pin it to its node.
        self.pin_if_newly_host_dependent(name, &spec);
        let backups = self.request_backups_before_update(name, &spec);
        // This also restarts all services whose option `restart.with` names this one. The last
        // argument allows that even while such a service is initializing a new volume.
        let version =
            self.add_version(name, spec, VersionCause::Change, InitializingDependents::Restart);
        // Tasks that the change does not affect now count as tasks of the new version. All others
        // will be replaced.
        let replaces_all_tasks = self.tasks_of(name).all(|task| task.version != version);
        if let Some(service) = self.services.get_mut(name) {
            service.update_backups = backups;
            // `withheld_files` lists uploaded files that the old tasks did not copy into a volume,
            // because they would have overwritten data. The new tasks will report their own list.
            if replaces_all_tasks {
                service.withheld_files = None;
            }
        }
        version
    }

    /// Adds the record of a new service, whose first update begins at once, and assigns its Unix
    /// user.
    fn create_service_record(&mut self, name: &str, spec: ServiceSpec) -> u64 {
        // Tasks of a removed service with this name may still be running. Choose a version number
        // above theirs, so that those tasks are not mistaken for tasks of the new spec.
        let highest_old_version = if self.allows(levels::VERSION_HISTORY) {
            self.tasks_of(name).map(|task| task.version).max()
        } else {
            None
        };
        let version = highest_old_version.unwrap_or(0) + 1;
        // A new service may mount an existing volume, whose data its image could change. Such a
        // volume may need a backup first.
        let backups = self.request_backups_before_update(name, &spec);
        // The option `update.before` may name a command, such as a database migration, that must
        // run before the first task starts.
        let migration = self.next_migration(name, &spec);
        let record = ServiceRecord {
            name: name.to_owned(),
            version,
            device_versions: self.may_run_on_devices(name, &spec).then(|| vec![version]),
            specs: BTreeMap::from([(version, spec.into())]),
            rollout: Rollout::InProgress,
            update_backups: backups,
            migration,
            // The list of "home" nodes, to which the service returns after a failover. In a cluster
            // with one node, it holds that node. Otherwise it is filled in once the service runs.
            first_nodes: self.first_homes(),
            // Every new service gets this flag, once the cluster supports it. It makes the use of a
            // machine's sockets or folders a hard constraint. For older services, that is only a
            // preference.
            has_strict_constraints: self.allows(levels::TIES).then_some(true),
            // The rest begins empty.
            healthy: false,
            manual_replicas: None,
            autoscaled_replicas: None,
            last_completed: None,
            runs: None,
            restart_version: None,
            rollback_reason: None,
            ports_in_use: None,
            hostname_suffix: None,
            withheld_files: None,
            failed_migration: None,
            manual_stop: None,
            resumed_version: None,
            unmigrated: None,
            stopped_by: None,
            is_rolled_back: None,
            urgent_version: None,
            baseline: None,
            last_node: None,
            former_nodes: None,
            deploy: None,
            origin: None,
            changed_data: None,
            rejection: None,
            is_scaled_by_script: None,
            served_ports: None,
            stop_first_version: None,
            finished_ms: None,
            rerun: None,
            deployed_ms: None,
            failover_restart: None,
            long_running: None,
            late_update: None,
            former: None,
            on_devices: None,
        };
        self.services.insert(name.to_owned(), record);
        self.assign_user_ids();
        version
    }

    /// Names a version of the service `name` in an event, by the number that `disco history` shows.
    /// Until an upgrade from an older release is finished, the internal `version` is used instead,
    /// because all managers must store the same events.
    fn version_text(&self, name: &str, version: u64) -> String {
        match self.version_number(name) {
            _ if !self.allows(levels::FAILED_UPDATES) => format!("version {version}"),
            Some(number) => format!("version {number}"),
            None => "its declaration".into(),
        }
    }

    /// Returns the new spec `next` of the service `name`, for comparison with its current spec. If
    /// only scaling has changed the default host name, the result keeps the current host name.
    ///
    /// Suppose that the Compose service `shop-web` is scaled from one replica to two. With one, its
    /// containers' host name defaults to `web`; with several, there is no default. That difference
    /// is no reason to replace the running task, so the result has the current host name. In all
    /// other cases it is `next` unchanged.
    pub(crate) fn ignoring_default_hostname<'a>(
        &self,
        name: &str,
        next: &'a ServiceSpec,
    ) -> Cow<'a, ServiceSpec> {
        let hostname = |spec: &ServiceSpec| spec.container.as_ref()?.hostname.clone();
        // Whether a spec has the default for its number of replicas: the end of the service's name
        // for one replica, and no host name for several.
        let has_default = |spec: &ServiceSpec| match hostname(spec) {
            Some(host) => spec.has_one_task() && name.ends_with(&format!("-{host}")),
            None => !spec.has_one_task(),
        };

        let mut comparable = Cow::Borrowed(next);
        // Keep the host name if the service goes from one replica to several or back, and the user
        // has set one in neither spec. The rule is off until all nodes run a release that has it.
        if let Some(current) = self.services.get(name).map(ServiceRecord::spec)
            && self.allows(levels::FEWER_INTERRUPTIONS)
            && next.is_from_compose()
            && current.has_one_task() != next.has_one_task()
            && has_default(current)
            && has_default(next)
            && let Some(container) = &mut comparable.to_mut().container
        {
            container.hostname = hostname(current);
        }
        comparable
    }

    /// Adds a version with `spec` to the service `name`, which begins an update, and returns the
    /// version's number (0 if the service does not exist).
    ///
    /// Services that name this one in their option `restart.with` are restarted too. `first_starts`
    /// says whether that includes those that are still initializing a new volume.
    fn add_version(
        &mut self,
        name: &str,
        spec: ServiceSpec,
        cause: VersionCause,
        first_starts: InitializingDependents,
    ) -> u64 {
        self.note_ports_of_predecessors(name);
        self.note_former_version(name, &spec);
        self.forget_updated_nodes(name);
        let Some(service) = self.services.get(name) else { return 0 };
        let next_version = service.version + 1;
        let remembers_restart = self.allows(levels::VERSION_HISTORY);
        let restart_keeps_files = self.allows(levels::HAND_OVER);
        let migration = self.next_migration(name, &spec);
        let may_run_on_devices = self.may_run_on_devices(name, &spec);
        let autoscaled_replicas = spec
            .replica_range()
            .map(|range| self.desired_replicas(service).clamp(range.min, range.max));

        // Only a change of the spec can leave tasks running. Any other cause replaces them all.
        let may_keep_tasks =
            cause == VersionCause::Change && !self.may_have_migrated_folder(service, &spec);
        // A change of `update.only` alone restarts nothing that has the version already.
        let only_changes_devices = may_keep_tasks
            && service.spec().update.only != spec.update.only
            && service.spec().runs_same_process(&spec);
        if may_keep_tasks {
            self.move_unaffected_tasks_to_version(name, &spec, next_version);
        }
        self.clear_records_of_previous_update(name, &spec, cause);

        let Some(service) = self.services.get_mut(name) else { return 0 };
        if !may_keep_tasks && remembers_restart {
            // Tasks of versions before this one must be replaced, even if their spec is the same.
            service.restart_version = Some(next_version);
        }
        service.autoscaled_replicas = autoscaled_replicas;
        service.migration = migration;
        if may_run_on_devices {
            service.device_versions.get_or_insert_default().push(next_version);
        }

        // Remember the version that has worked, even for a restart. A restart leaves no older task
        // running, and if it fails or a change follows, the leader must not start a still older
        // version.
        if service.rollout == Rollout::Done && (*service.spec() != spec || restart_keeps_files) {
            service.last_completed = Some(service.version);
        }

        // Drop a manual scale that the new spec no longer allows.
        let is_stateful = spec.stateful_mounts().next().is_some();
        if is_stateful || spec.is_at_most_one() {
            service.manual_replicas = service.manual_replicas.filter(|replicas| *replicas <= 1);
        }

        service.reschedule(spec.schedule.as_deref());
        service.version = next_version;
        service.specs.insert(next_version, spec.into());
        service.rollout = Rollout::InProgress;
        service.rollback_reason = None;
        self.drop_unused_specs(name);

        if restart_keeps_files {
            let is_restart = matches!(cause, VersionCause::Restart | VersionCause::Failover);
            self.mark_hand_overs(name, is_restart);
            self.count_as_failover_restart(name, cause);
            if !only_changes_devices {
                self.restart_dependents(name, cause, first_starts);
            }
        }
        next_version
    }

    /// Whether the migration (`update.before`) of the service's unfinished update may have changed
    /// the files in a writable folder that differs in `new_spec`. Only a new task restores them.
    fn may_have_migrated_folder(&self, service: &ServiceRecord, new_spec: &ServiceSpec) -> bool {
        self.allows(levels::FAILED_UPDATES)
            && service.spec().migration_command.is_some()
            && service.rollout != Rollout::Done
            && service.spec().edited_folder(new_spec).is_some()
    }

    /// Clears what the service `name` has recorded about its previous update, as far as that does
    /// not apply to the update to `new_spec` that now begins.
    fn clear_records_of_previous_update(
        &mut self,
        name: &str,
        new_spec: &ServiceSpec,
        cause: VersionCause,
    ) {
        self.note_unmigrated(name);
        let Some(service) = self.services.get_mut(name) else { return };
        clear_failures_of_previous_update(service, new_spec);
        clear_rollback_records(service, cause);
        reconsider_git_deploy(service, new_spec, cause);
    }

    /// Assigns `new_version` to those tasks of the service `name` whose processes are not affected
    /// by the change to `new_spec`, so that the update does not restart them. For example, a change
    /// of the number of replicas affects no process.
    fn move_unaffected_tasks_to_version(
        &mut self,
        name: &str,
        new_spec: &ServiceSpec,
        new_version: u64,
    ) {
        // An update gives failed tasks a fresh start, except those of cron jobs. The rule is off
        // until all nodes run a release that has it.
        let is_cron_job = new_spec.schedule.is_some();
        let retries_failed_tasks = self.allows(levels::CONDITIONS) && !is_cron_job;

        // Two differences need no restart:
        // - Scaling has changed the default host name.
        // - A user has asked to mirror a volume, which adds a lease (a time-limited permission to
        //   run) to the spec. The tasks restart anyway once mirroring begins.
        let comparison = SpecComparison {
            new_spec,
            with_old_hostname: self.ignoring_default_hostname(name, new_spec),
            ignores_lease: self.has_early_lease(new_spec),
        };
        let Some(service) = self.services.get(name) else { return };
        let with_former_values = self.versions_with_former_values(name);

        for task in self.tasks.values_mut().filter(|task| task.service == name && task.should_run) {
            let is_on_device = self.nodes.get(&task.node).is_some_and(NodeRecord::is_device);
            if is_on_device && with_former_values.contains(&task.version) {
                continue;
            }
            // `restart_version` is the last version that forces all older tasks to be replaced.
            let is_due_for_restart =
                service.restart_version.is_some_and(|restart| task.version < restart);
            let Some(running_spec) = service.specs.get(&task.version) else { continue };
            if is_due_for_restart || !comparison.can_keep_running(task, running_spec) {
                continue;
            }

            // A task that has used up its retries, or last found its data missing, would fail the
            // new version at once on that old evidence. So it is replaced.
            // A device's task that is down is no evidence, and `disco up` tries it again.
            let must_be_replaced = retries_failed_tasks
                && task.down_since_ms.is_none()
                && (is_out_of_tries(task) || task.last_report.lacks_data());
            if !must_be_replaced {
                task.version = new_version;
            } else if task.has_run() || task.inherits_files_from.is_some() {
                // The task's container has files. Pass them on to its replacement, as a restart
                // under Docker would keep them.
                task.files_for_successor = Some(HandOver::All);
            }
        }
    }

    /// Drops the specs that are no longer needed. Keeps only the newest spec, the specs of existing
    /// tasks and late nodes, the spec that was rolled out last, the former spec of devices and the
    /// newer ones that they have had, and the target of a rollback.
    pub(super) fn drop_unused_specs(&mut self, name: &str) {
        let mut needed: BTreeSet<u64> = self.tasks_of(name).map(|task| task.version).collect();
        let Some(service) = self.services.get_mut(name) else { return };
        needed.insert(service.version);
        needed.extend(service.last_completed);
        needed.extend(service.late_nodes().filter_map(|(_, node)| node.old_version));
        needed.extend(service.rollback_target());
        let former = service.former.as_ref().map(|former| former.version);
        needed.extend(former);
        needed.extend(
            service.on_devices.iter().flat_map(BTreeMap::values).filter(|it| Some(**it) > former),
        );
        service.specs.retain(|version, _| needed.contains(version));
        service.device_versions.take_if(|versions| {
            versions.retain(|version| needed.contains(version));
            versions.is_empty()
        });
        self.drop_unused_values(name);
    }

    /// Adds and removes links of a service, for `disco link add` and `disco link rm`. `changes`
    /// maps each link's name to its new target, or to `None` to remove the link. A target's
    /// explicit port is stored in the link's `PORT` variable. If any change is invalid, none is
    /// made.
    pub(in crate::logic::state) fn service_links(
        &mut self,
        project: &ProjectName,
        service: String,
        changes: BTreeMap<String, Option<LinkTarget>>,
    ) -> CommandOutcome {
        let Some(mut spec) = self.services.get(&service).map(|record| record.spec().clone()) else {
            return no_service(&service);
        };

        let links = spec.links.get_or_insert_default();
        for (name, target) in changes {
            if !is_link_name(&name) {
                let name = bounded(&name, NAME_BYTES_MAX);
                return CommandOutcome::refused(
                    "invalid",
                    format!("a link's name has letters, digits, `-`, `_` and `.`, not `{name}`"),
                );
            }
            match target {
                Some(target) if !self.services.contains_key(&target.service) => {
                    return no_service(&target.service);
                }
                Some(target) => {
                    spec.env.extend(
                        target.port.map(|port| (link_variable(&name, "PORT"), port.to_string())),
                    );
                    links.insert(name, target.service);
                }
                None => {
                    if links.remove(&name).is_none() {
                        return CommandOutcome::because(RefusalReason::NoLink {
                            service: service.to_owned(),
                            link: name.to_owned(),
                        });
                    }
                    spec.env.remove(&link_variable(&name, "PORT"));
                }
            }
        }

        spec.links.take_if(|links| links.is_empty());
        self.service_set(project, service, spec)
    }

    /// `disco service update`: switches the service to a newer image with the same name.
    pub(in crate::logic::state) fn service_image(
        &mut self,
        name: &str,
        image: Image,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let mut spec = service.spec().clone();
        match spec.container.as_mut().map(|container| &mut container.image) {
            Some(current) if current.name == image.name && image.digest.is_some() => {
                *current = image
            }
            _ => {
                return CommandOutcome::refused(
                    "stale",
                    format!("service `{name}` uses another image now"),
                );
            }
        }
        self.deploy_spec(name, spec);
        CommandOutcome::Done
    }
}

/// Clears the failures that `service` has recorded, as far as they do not apply to its update to
/// `new_spec`.
fn clear_failures_of_previous_update(service: &mut ServiceRecord, new_spec: &ServiceSpec) {
    // A conflict over a port still matters only if the new spec has that port too.
    if let Some(conflicts) = &mut service.ports_in_use {
        conflicts.retain(|(_, conflict)| conflict.port.is_among(&new_spec.ports));
    }
    service.failed_migration = None;

    // The late nodes on which the outgoing version has failed get another try.
    for node in service.late_update.iter_mut().flat_map(|late| late.nodes.values_mut()) {
        node.forget_attempts();
    }

    // A user's script can reject a spec. That spec gets another chance if it is set again.
    service.rejection.take_if(|rejection| rejection.spec == codec::fingerprint_of(new_spec));
}

/// Clears the records about the previous update of `service`, when it gets a new version for this
/// `cause`. They serve to roll that update back:
/// - `origin` names the deploy or secret change to undo if the update fails.
/// - `changed_data` lists the volumes that a failed image may have changed.
/// - `update_backups` lists the backups that were made before the update.
fn clear_rollback_records(service: &mut ServiceRecord, cause: VersionCause) {
    if cause == VersionCause::Change {
        // A new spec starts afresh. The code that sets the spec replaces `update_backups`.
        service.is_rolled_back = None;
        service.origin = None;
        service.changed_data = None;
        return;
    }

    // The spec stays, and the tasks only restart. If the last update has ended, clear `origin`, so
    // that a failure of this restart rolls back no deploy. Keep the backups unless that update has
    // succeeded.
    match service.rollout {
        Rollout::Done => {
            service.origin = None;
            service.update_backups = None;
        }
        Rollout::Stopped(_) => service.origin = None,
        // The update is still running, so keep `origin`: a failure must still undo the deploy.
        // `AutomaticRollback` names nothing to undo. It only labels the update, so clear it.
        Rollout::InProgress => {
            if service.origin == Some(UpdateOrigin::AutomaticRollback) {
                service.origin = None;
            }
        }
    }
}

/// Lets a service that deploys a project from git try again, if a secret or its deploy options have
/// changed. For example, a commit that failed with a wrong password may succeed now.
fn reconsider_git_deploy(service: &mut ServiceRecord, new_spec: &ServiceSpec, cause: VersionCause) {
    let has_new_settings = cause == VersionCause::Secret || !service.spec().deploys_alike(new_spec);
    if !has_new_settings {
        return;
    }
    if new_spec.deploy.is_none() {
        // The service no longer deploys anything, so drop the record of its attempts.
        service.deploy = None;
    } else if let Some(attempts) = &mut service.deploy {
        attempts.reconsider();
    }
}

pub(crate) fn has_labels(node: &NodeRecord, spec: &ServiceSpec) -> bool {
    spec.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
}

pub(super) fn no_service(name: &str) -> CommandOutcome {
    CommandOutcome::because(RefusalReason::NoService { service: bounded(name, NAME_BYTES_MAX) })
}
