//! Creates services and changes their specs.
//!
//! Each change adds a numbered *version* of the service's spec and begins an update, which normally
//! replaces the tasks (replicas) of older versions. `allows(kinds::X)` keeps a newer rule off until
//! the whole cluster has been upgraded to a release that has it.

use super::{
    condition::{Assessor, is_out_of_tries},
    migrations::note_unmigrated,
};
use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, events::bounded, projects::records::no_project},
};
use disco_model::{
    base::{
        codec,
        limits::{COMMAND_ARGUMENTS_MAX, EVENT_TEXT_BYTES_MAX, LABELS_MAX, NAME_BYTES_MAX},
    },
    cluster::node::{NodeRecord, NodeState},
    network::link::{is_link_name, link_variable},
    projects::{change::LinkTarget, project::ProjectName, rollback::UpdateOrigin},
    refusal::RefusalReason,
    services::{
        container::{Image, MountContent},
        service,
        service::{Replicas, ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{HandOver, TaskRecord, TaskState},
    },
    volumes::update_copy::UpdateBackupStep,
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
                .values()
                .filter(|n| self.takes_tasks(n) && self.is_eligible(n, service.spec()))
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

    /// The newest spec of each service, and the older specs of wanted tasks. A spec may come
    /// several times.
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
        self.services.values().map(|service| (service, service.spec())).chain(older)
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
        let services_max = self.capacity().services;
        if !self.services.contains_key(&name) && self.services.len() >= services_max {
            return CommandOutcome::because(RefusalReason::TooManyServices { max: services_max });
        }
        self.set_spec(name, spec);
        CommandOutcome::Done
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
        let previous_image_tag = self.registry_image_of(&name);
        match self.services.get(&name) {
            Some(existing) if *existing.spec() == spec => {}
            Some(_) => self.change_service_spec(&name, spec),
            None => self.create_service_record(&name, spec),
        }
        self.update_remembered_tags(&name, previous_image_tag);
    }

    /// Begins the update of the existing service `name` to `spec`, and requests the volume backups
    /// that must be made before that update.
    fn change_service_spec(&mut self, name: &str, spec: ServiceSpec) {
        // If the service begins to use something of its machine, such as a socket, require it to
        // stay on that machine.
        self.note_new_ties(name, &spec);
        let backups = self.request_backups_before_update(name, &spec);
        // This also restarts all services whose option `restart.with` names this one.
        let version =
            self.add_version(name, spec, VersionCause::Change, InitializingDependents::Restart);
        // Tasks that the change does not affect keep running, and already have the new version.
        let replaces_all_tasks = self.tasks_of(name).all(|task| task.version != version);
        if let Some(service) = self.services.get_mut(name) {
            service.update_backups = backups;
            // `withheld_files` lists uploaded files that the old tasks did not copy into a volume,
            // because they would have overwritten data. The new tasks will report their own list.
            if replaces_all_tasks {
                service.withheld_files = None;
            }
        }
        self.event("service.updated", name, &self.version_text(name, version));
    }

    /// Adds the record of a new service, whose first update begins at once, and assigns its Unix
    /// user.
    fn create_service_record(&mut self, name: &str, spec: ServiceSpec) {
        // Tasks of a removed service with this name may still be running. Choose a version number
        // above theirs, so that those tasks are not mistaken for tasks of the new spec.
        let highest_old_version = if self.allows(kinds::VERSION_HISTORY) {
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
            specs: BTreeMap::from([(version, spec.into())]),
            rollout: Rollout::InProgress,
            update_backups: backups,
            migration,
            // The node on which the service first runs, and to which it returns after a failover.
            // If the cluster has only one node, record it now. Otherwise it is recorded later.
            first_nodes: self.first_homes(),
            // If the service uses a machine's sockets or folders, it must stay on that machine.
            // Services from older releases lack this flag, and only prefer that machine.
            has_strict_constraints: self.allows(kinds::TIES).then_some(true),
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
            last_node: None,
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
        };
        self.services.insert(name.to_owned(), record);
        self.assign_user_ids();
        self.event("service.updated", name, &self.version_text(name, version));
    }

    /// Names a version of the service `name` in an event, by the number that `disco history` shows.
    /// Until an upgrade from an older release is finished, the internal `version` is used instead,
    /// because all managers must store the same events.
    fn version_text(&self, name: &str, version: u64) -> String {
        match self.version_number(name) {
            _ if !self.allows(kinds::FAILED_UPDATES) => format!("version {version}"),
            Some(number) => format!("version {number}"),
            None => "its declaration".into(),
        }
    }

    /// Returns the spec `next` in a form for comparing it with the current spec of the service
    /// `name`.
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
        // Copy the host name if the service goes from one replica to several or back, and the user
        // has set a host name neither before nor after.
        if let Some(current) = self.services.get(name).map(ServiceRecord::spec)
            && self.allows(kinds::FEWER_INTERRUPTIONS)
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
        let Some(service) = self.services.get(name) else { return 0 };
        let next_version = service.version + 1;
        let remembers_restart = self.allows(kinds::VERSION_HISTORY);
        let restart_keeps_files = self.allows(kinds::HAND_OVER);
        let migration = self.next_migration(name, &spec);
        let autoscaled_replicas = spec
            .replica_range()
            .map(|range| self.desired_replicas(service).clamp(range.min, range.max));

        // Only a change of the spec can leave tasks running. Any other cause replaces them all.
        let may_keep_tasks =
            cause == VersionCause::Change && !self.may_have_migrated_folder(service, &spec);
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
            self.restart_dependents(name, cause, first_starts);
        }
        next_version
    }

    /// Whether the migration (`update.before`) of the service's unfinished update may have changed
    /// the files in a writable folder that differs in `new_spec`. Only a new task restores them.
    fn may_have_migrated_folder(&self, service: &ServiceRecord, new_spec: &ServiceSpec) -> bool {
        self.allows(kinds::FAILED_UPDATES)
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
        // An update gives failed tasks a fresh start, except those of cron jobs. Older releases did
        // not.
        let is_cron_job = new_spec.schedule.is_some();
        let retries_failed_tasks = self.allows(kinds::CONDITIONS) && !is_cron_job;

        let comparison = SpecComparison {
            new_spec,
            with_old_hostname: self.ignoring_default_hostname(name, new_spec),
            ignores_lease: self.has_early_lease(new_spec),
        };
        let Some(service) = self.services.get(name) else { return };

        for task in self.tasks.values_mut().filter(|task| task.service == name && task.should_run) {
            let is_due_for_restart =
                service.restart_version.is_some_and(|restart| task.version < restart);
            let Some(running_spec) = service.specs.get(&task.version) else { continue };
            if is_due_for_restart || !comparison.can_keep_running(task, running_spec) {
                continue;
            }

            // A task that has used up its retries would fail the new version at once, so it is
            // replaced.
            let must_be_replaced = retries_failed_tasks && is_out_of_tries(task);
            if !must_be_replaced {
                task.version = new_version;
            } else if task.has_run() || task.inherits_files_from.is_some() {
                // The task's container has files. Pass them on to its replacement, as a restart
                // under Docker would keep them.
                task.files_for_successor = Some(HandOver::All);
            }
        }
    }

    /// Restarts the services that list the service `name` in their option `restart.with`. Call it
    /// after `name` got a new version; `cause` says why it did. Does nothing if that version
    /// replaces no task.
    ///
    /// A restart can damage a volume that a service is still initializing, as a database does when
    /// it first starts. `initializing` says whether to restart such services anyway.
    fn restart_dependents(
        &mut self,
        name: &str,
        cause: VersionCause,
        initializing: InitializingDependents,
    ) {
        let Some(service) = self.services.get(name) else { return };
        let has_outdated_task =
            self.tasks_of(name).any(|task| task.should_run && task.version != service.version);
        if !has_outdated_task {
            return;
        }
        let dependent_cause = match cause {
            VersionCause::Failover => VersionCause::Failover,
            _ => VersionCause::Restart,
        };
        // Only a new change by the user may interrupt an initialization. An automatic rollback or
        // the retry of a failed version may not.
        let policy = if self.undoes_or_repeats_failed_version(name) {
            InitializingDependents::LeaveRunning
        } else {
            initializing
        };
        for dependent in self.dependents_to_restart(name, cause, policy) {
            let reason = format!("it restarts with {name}");
            self.replace_tasks_with(&dependent, &reason, dependent_cause, policy);
        }
    }

    /// Returns the services that must restart because the service `name` got a new version for this
    /// `cause`. `initializing` says whether to include those that are initializing a new volume.
    fn dependents_to_restart(
        &self,
        name: &str,
        cause: VersionCause,
        initializing: InitializingDependents,
    ) -> Vec<String> {
        let mut dependents = Vec::new();
        for other in self.services.values() {
            if !self.asks_to_restart_with(other, name) {
                continue;
            }
            // A failover restarts only servers, and no jobs.
            if cause == VersionCause::Failover && !self.is_running_server(other) {
                continue;
            }
            let is_initializing_volume = || self.restart_interrupts_first_start(&other.name);
            if initializing == InitializingDependents::LeaveRunning && is_initializing_volume() {
                continue;
            }
            dependents.push(other.name.clone());
        }
        dependents
    }

    /// Whether `service` lists `dependency` in its option `restart.with`, and has something to
    /// restart. A service without a task of its newest version is being replaced already, and
    /// skipping it ends any cycle of restarts.
    fn asks_to_restart_with(&self, service: &ServiceRecord, dependency: &str) -> bool {
        let is_scheduled_or_stopped =
            service.spec().schedule.is_some() || service.manual_stop.is_some();
        if is_scheduled_or_stopped || service.name == dependency {
            return false;
        }
        service.spec().restart_with.iter().flatten().any(|listed| listed == dependency)
            && self
                .tasks_of(&service.name)
                .any(|task| task.should_run && task.version == service.version)
    }

    /// Drops the specs that are no longer needed. Keeps only the newest spec, the specs of existing
    /// tasks, the spec that was rolled out last, and the target of a rollback.
    pub(super) fn drop_unused_specs(&mut self, name: &str) {
        let mut needed: BTreeSet<u64> = self.tasks_of(name).map(|task| task.version).collect();
        let Some(service) = self.services.get_mut(name) else { return };
        needed.insert(service.version);
        needed.extend(service.last_completed);
        needed.extend(service.rollback_target());
        service.specs.retain(|version, _| needed.contains(version));
    }

    /// Sets the number of replicas of the service `name` by hand, which overrides the declared
    /// number. Setting the declared number removes the override. Refuses a number that the cluster
    /// or the service cannot have.
    pub(in crate::logic::state) fn service_scale(
        &mut self,
        name: &str,
        replicas: u32,
    ) -> CommandOutcome {
        let tasks_max = self.capacity().tasks;
        if replicas as usize > tasks_max {
            return CommandOutcome::because(RefusalReason::TooManyTasks {
                tasks: replicas,
                max: tasks_max,
            });
        }
        let Some(service) = self.services.get(name) else { return no_service(name) };
        if let Err(reason) = self.check_scalable(name, service.spec(), replicas) {
            return CommandOutcome::refused("invalid", reason);
        }
        let declared = service.spec().replicas;
        let previous = match declared {
            Replicas::Count(count) => service.manual_replicas.unwrap_or(count),
            _ => self.desired_replicas(service),
        };

        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        let is_declared_number = declared == Replicas::Count(replicas);
        service.manual_replicas = if is_declared_number { None } else { Some(replicas) };
        service.is_scaled_by_script = None;
        // If the service has a range, the autoscaler's count follows as far as that range allows.
        service.autoscaled_replicas =
            service.spec().replica_range().map(|range| replicas.clamp(range.min, range.max));
        if previous != replicas {
            self.event("service.updated", name, &format!("scaled from {previous} to {replicas}"));
        }
        CommandOutcome::Done
    }

    /// Checks that the service `name` may be scaled to `replicas` by hand. Some services cannot be
    /// scaled at all, and some cannot have more than one replica. The error is a message for the
    /// user.
    fn check_scalable(&self, name: &str, spec: &ServiceSpec, replicas: u32) -> Result<(), String> {
        if spec.replicas == Replicas::EveryNode {
            // Error messages are stored in the replicated state, so that a retried request gets the
            // same reply. All managers must store the same text, so `reworded` picks the old
            // wording until they are all upgraded.
            let wording = format!(
                "service `{name}` runs on every node, so it cannot be scaled; set `replicas` \
                 in cluster.js to a number first"
            );
            let old_wording =
                format!("service `{name}` runs on every node; it has no number of replicas");
            return Err(self.reworded(wording, old_wording));
        }
        if spec.is_external() {
            return Err(format!("service `{name}` is outside the cluster, so it has no replicas"));
        }
        if replicas > 1 {
            check_several_replicas(name, spec)?;
        }
        Ok(())
    }

    /// Restarts the service `name` by replacing its tasks. A stopped service is started instead,
    /// and a scheduled service begins a run at once.
    pub(in crate::logic::state) fn service_restart(&mut self, name: &str) -> CommandOutcome {
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        // Try again the ports that were found in use.
        service.ports_in_use = None;

        let is_stopped = service.manual_stop.is_some();
        if is_stopped {
            return self.with_services(
                &ProjectName::from_full_name(name),
                &[name.into()],
                State::start_services,
            );
        }
        if service.spec().schedule.is_some() {
            return self.run_now(name);
        }

        // Events are part of the state, so the second, older wording stays until an upgrade is
        // finished.
        let reason = self.reworded("restart of all tasks".into(), "restarts".into());
        self.back_up_again(name);
        // A task with the old value of a secret must serve until a task with the new value runs.
        let cause = if self.has_task_with_old_secret(name) {
            VersionCause::Secret
        } else {
            VersionCause::Restart
        };
        // Retrying a failed update must not interrupt a dependent that is initializing a new
        // volume.
        let first_starts = if self.restart_is_retry(name) {
            InitializingDependents::LeaveRunning
        } else {
            InitializingDependents::Restart
        };
        self.replace_tasks_with(name, &reason, cause, first_starts);
        CommandOutcome::Done
    }

    /// Whether a task of the service `name` still waits to be replaced after a secret has changed.
    /// Such a task is older than the version of the latest restart or secret change.
    /// Unlike a restarted task, it is not marked to pass its files on to a successor.
    fn has_task_with_old_secret(&self, name: &str) -> bool {
        if !self.allows(kinds::FAILED_UPDATES) {
            return false;
        }
        let Some(renewed) = self.services.get(name).and_then(|service| service.restart_version)
        else {
            return false;
        };
        self.tasks_of(name).any(|task| {
            task.should_run && task.version < renewed && task.files_for_successor.is_none()
        })
    }

    /// Creates a version with the same spec, so that new tasks replace all tasks of the service.
    /// `reason` is shown in the event.
    pub(in crate::logic::state) fn replace_tasks(
        &mut self,
        name: &str,
        reason: &str,
        cause: VersionCause,
    ) {
        self.replace_tasks_with(name, reason, cause, InitializingDependents::Restart);
    }

    /// Creates a version with the same spec, so that new tasks replace all tasks of the service.
    /// `reason` is shown in the event. `first_starts` says whether dependent services
    /// (`restart.with`) restart even while they are initializing a new volume.
    pub(in crate::logic::state) fn replace_tasks_with(
        &mut self,
        name: &str,
        reason: &str,
        cause: VersionCause,
        first_starts: InitializingDependents,
    ) {
        let Some(spec) = self.services.get(name).map(|service| service.spec().clone()) else {
            return;
        };
        if spec.schedule.is_some() || service_of_one_off(name).is_some() {
            // The next run of a schedule begins with a new task anyway. `disco run` never replaces
            // its task.
            return;
        }
        let version = self.add_version(name, spec, cause, first_starts);
        self.event(
            "service.updated",
            name,
            &format!("{}: {reason}", self.version_text(name, version)),
        );
    }

    /// Rolls a service back at a user's request. Unlike an automatic rollback, this also restarts
    /// dependent services that are in their first start.
    pub(in crate::logic::state) fn service_rollback_on_request(
        &mut self,
        name: &str,
    ) -> CommandOutcome {
        self.service_rollback(name, InitializingDependents::Restart)
    }

    /// Rolls the service `name` back, by adding a version with the last different spec that was
    /// rolled out completely. Refuses if there is none. `first_starts` says whether dependent
    /// services (`restart.with`) restart even while they are initializing a new volume.
    pub(in crate::logic::state) fn service_rollback(
        &mut self,
        name: &str,
        first_starts: InitializingDependents,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let Some(target) = service.rollback_target() else {
            return CommandOutcome::because(RefusalReason::NoEarlierVersion {
                service: name.into(),
            });
        };
        let spec = service.specs.get(&target).expect("a rollback target is a kept spec");
        let spec = ServiceSpec::clone(spec);
        // If the update had stopped, keep the reason. Older releases do not.
        let stop_reason = if let Rollout::Stopped(stop_reason) = &service.rollout
            && self.allows(kinds::VERSION_HISTORY)
        {
            Some(stop_reason.clone())
        } else {
            None
        };
        let failed_migration = service.failed_migration;

        let version = self.add_version(name, spec, VersionCause::Change, first_starts);
        // Events are part of the state, so older wordings stay until an upgrade is finished.
        let old_wording = format!("version {version}: as version {target} was");
        let because = stop_reason
            .as_ref()
            .map(|stop_reason| format!(", because {stop_reason}"))
            .unwrap_or_default();
        let text = match self.allows(kinds::FAILED_UPDATES) {
            true => format!("rolled back{because}"),
            false => self.reworded(
                format!("version {version}: rolled back to version {target}{because}"),
                old_wording,
            ),
        };

        // A rollback runs no migration and waits for no backup. It keeps the evidence of the
        // failure.
        if let Some(service) = self.services.get_mut(name) {
            service.rollback_reason = stop_reason;
            service.migration = None;
            service.failed_migration = failed_migration;
            for backup in service.update_backups.iter_mut().flatten() {
                backup.step = UpdateBackupStep::Finished;
            }
        }
        self.event("service.updated", name, &text);
        CommandOutcome::Done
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
        self.set_spec(name.to_owned(), spec);
        CommandOutcome::Done
    }

    /// Replaces all tasks of these services with new containers, for `disco up --force-recreate`.
    pub(in crate::logic::state) fn recreate_services(&mut self, names: &[String]) {
        names
            .iter()
            .for_each(|name| self.replace_tasks(name, "new containers", VersionCause::Secret));
    }

    /// Records the leader's verdict on the update of the service `name` to `version`, and acts on
    /// it. An update that has stopped may be rolled back. Refuses if the service has another
    /// version by now.
    pub(in crate::logic::state) fn record_rollout(
        &mut self,
        name: &str,
        version: u64,
        mut progress: Rollout,
    ) -> CommandOutcome {
        let attempt = self.attempt_of(name);
        let version_name = self.version_text(name, version);
        let updates_health = self.allows(kinds::CONDITIONS);
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        if service.version != version {
            return CommandOutcome::refused(
                "stale",
                format!("service `{name}` is at version {}", service.version),
            );
        }

        // Bound the reason's length. It ends with sentences about each backup before the update, so
        // the limit grows with their number.
        if let Rollout::Stopped(reason) = &mut progress {
            let backups = service.backups_before_update().0.len();
            *reason = bounded(reason, EVENT_TEXT_BYTES_MAX * (1 + 4 * backups));
        }
        if service.rollout == progress {
            return CommandOutcome::Done;
        }

        service.rollout = progress.clone();
        match progress {
            Rollout::Done => {
                let is_rollback = service.rollback_reason.is_some();
                self.handle_completed_update(name, &version_name, is_rollback);
            }
            Rollout::Stopped(reason) => {
                if updates_health {
                    service.healthy = false;
                }
                self.give_up_migration(name);
                self.event(
                    "service.degraded",
                    name,
                    &format!("the update to {version_name} stopped: {reason}"),
                );
                self.roll_back_failed_update(name, &reason, attempt);
            }
            Rollout::InProgress => {}
        }
        self.drop_unused_specs(name);
        CommandOutcome::Done
    }

    /// Clears what was recorded about the service `name` only for the duration of its update.
    fn clear_records_of_completed_update(&mut self, name: &str) {
        // Files that `disco restart` uploads carry a mark until the nodes have installed them.
        self.unmark_delivered_uploads(name);
        self.forget_failure(name);
        // The new image works with the data, so trim the list of older images that wrote to its
        // volumes.
        self.forget_other_writers(name);
    }

    /// Adds the events for the completed update of the service `name`, and clears the records that
    /// were needed only while it could still fail. `version_name` is a text like `version 3`.
    fn handle_completed_update(&mut self, name: &str, version_name: &str, is_rollback: bool) {
        // Events are part of the state, so the old wording stays until an upgrade is finished.
        let wording = format!("the update to {version_name} is complete");
        let old_wording = format!("{version_name} runs");
        self.event("service.updated", name, &self.reworded(wording, old_wording));

        // A rollback does not count as a deployment, except in older releases.
        if !is_rollback || !self.allows(kinds::FAILED_UPDATES) {
            self.deploy_event("service.deployed", name, version_name);
        }

        // The new tasks may have migrated a database. Record the time, so that if a failover
        // restores a backup from before it, the service is restarted and migrates the data again.
        self.note_completed_update(name);
        self.clear_records_of_completed_update(name);
        // If the update has moved the service to another node, that may become its preferred node.
        self.update_home_after_rollout(name);

        // Older releases lack these two steps.
        if self.allows(kinds::CONDITIONS) {
            // Recompute whether this one service is healthy.
            self.update_health_of(Some(name));
            // A git commit whose deployment had failed may now have succeeded after all.
            self.note_late_success(name);
        }
    }

    /// Adds a deploy event, except for the temporary services of `disco run`, builds and
    /// migrations.
    pub(super) fn deploy_event(&mut self, event: &str, service: &str, text: &str) {
        if self.allows(kinds::DEPLOY_EVENTS) && service_of_one_off(service).is_none() {
            self.event(event, service, text);
        }
    }

    /// Adds an event when a service drops below its desired number of replicas, and another when it
    /// has them all and is ready.
    pub(in crate::logic::state) fn update_service_health(&mut self) {
        self.update_health_of(None);
    }

    /// Updates whether the service `only` (or every service, for `None`) counts as healthy, and
    /// adds an event for each change. Call it whenever tasks have started or ended.
    pub(super) fn update_health_of(&mut self, only: Option<&str>) {
        // `disco stop` and `disco start` handle services in dependency order, so a task that has
        // started or ended may let the next service proceed.
        self.advance_stops_and_starts();

        // Earlier releases always check all services, and all managers must add the same events.
        let may_check_single_service = self.allows(kinds::CAPACITY);
        let only = if may_check_single_service { only } else { None };

        // An `Assessor` decides whether a service is ready, as `disco status` shows it. Earlier
        // releases only count replicas, so none is used until the cluster is upgraded.
        let assessor = self.allows(kinds::CONDITIONS).then(|| Assessor::new(self));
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
        let desired = self.desired_replicas(service);
        let has_changed = if service.healthy {
            let is_stopped_by_user = service.manual_stop.is_some();
            !is_stopped_by_user && up + starting < desired
        } else {
            // To recover, the service needs all its replicas. `assessor` also checks that it is
            // ready, for example that its update is complete. Older releases lacked that check, so
            // there is no assessor until the whole cluster is upgraded.
            up >= desired && assessor.is_none_or(|assessor| assessor.is_ready(service))
        };
        if !has_changed {
            return None;
        }
        // Events are part of the state, so the old wording stays until an upgrade is finished.
        let old_wording = format!("{up} of {desired} run");
        Some(self.reworded(format!("{up} of {desired} replicas run"), old_wording))
    }

    /// Returns the number of replicas that need no replacement (running, paused, held, or exited as
    /// intended), and the number that were placed but have not started yet. On lost nodes, only
    /// replicas that exited as intended count.
    fn count_up_and_starting(&self, name: &str) -> (u32, u32) {
        let (mut up, mut starting) = (0, 0);
        for task in self.tasks_of(name).filter(|task_record| task_record.should_run) {
            let node = self.nodes.get(&task.node).map(|node_record| node_record.state);
            // A task that has ended as intended counts as up even if its node is lost. Older
            // releases did not count such a task.
            let is_done =
                self.allows(kinds::FINISHED_TASKS) && task.last_report.state == TaskState::Exited;
            up += u32::from(is_done || task.is_up_on(node));
            starting += u32::from(task.is_starting_on(node));
        }
        (up, starting)
    }
}

/// Clears the failures that `service` has recorded, as far as they do not apply to its update to
/// `new_spec`.
fn clear_failures_of_previous_update(service: &mut ServiceRecord, new_spec: &ServiceSpec) {
    // A conflict over a port still matters only if the new spec has that port too.
    if let Some(conflicts) = &mut service.ports_in_use {
        conflicts.retain(|(_, conflict)| conflict.port.is_among(&new_spec.ports));
    }
    // If the outgoing spec's migration never succeeded, remember that for a later rollback to that
    // spec. The failed task itself is no longer of interest.
    note_unmigrated(service);
    service.failed_migration = None;

    // A user's script can reject a spec. That spec gets another chance if it is set again.
    service.rejection.take_if(|rejection| rejection.spec == codec::fingerprint_of(new_spec));
}

/// Clears what `service` has recorded for rolling back its previous update, when it gets a new
/// version for this `cause`. The fields are:
/// - `origin`: what began the update, such as a deploy, which is undone if the update fails.
/// - `changed_data`: the volumes that a failed image may have changed, which block a rollback.
/// - `update_backups`: the backups that were made before the update.
fn clear_rollback_records(service: &mut ServiceRecord, cause: VersionCause) {
    if cause == VersionCause::Change {
        // A new spec starts afresh. The code that sets the spec replaces `update_backups`.
        service.origin = None;
        service.changed_data = None;
        return;
    }

    // The spec stays, and the tasks only restart.
    match service.rollout {
        Rollout::Done => {
            service.origin = None;
            service.update_backups = None;
        }
        Rollout::Stopped(_) => service.origin = None,
        // A restart in the middle of an update keeps `origin`, so that a failure still undoes the
        // deploy. It does not continue an automatic rollback, though.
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

/// Checks that the service `name` may have more than one replica. The error is a message for the
/// user.
fn check_several_replicas(name: &str, spec: &ServiceSpec) -> Result<(), String> {
    if !spec.shares_volumes_among_tasks()
        && let Some(volume) = spec.stateful_mounts().next()
    {
        // Disco creates a volume for each `VOLUME` line of the image by default. The user may not
        // need that one, so say how to avoid it.
        let mounts = spec.container.iter().flat_map(|container| &container.mounts);
        let is_from_image = mounts
            .filter(|mount| mount.source.volume() == Some(volume))
            .any(|mount| mount.initial_content == Some(MountContent::FromImage));
        let advice = if is_from_image {
            "; declare its `replicas` instead, or `image_volumes: false`"
        } else {
            ""
        };
        return Err(format!(
            "service `{name}` runs at most once: only one task may write to its volume \
             {volume}{advice}"
        ));
    }
    if spec.is_at_most_one() {
        return Err(format!("service `{name}` has `place.at_most_one`: remove that first"));
    }
    // Two types of service use the number of replicas as a switch, with 0 for paused and 1 for
    // active: one that watches a git repository and deploys its commits, and a cron job.
    if spec.deploy.is_some() {
        return Err(format!(
            "service `{name}` deploys a project: 0 pauses it, and 1 lets it run again"
        ));
    }
    if spec.schedule.is_some() {
        return Err(format!(
            "service `{name}` has a schedule: 0 pauses it, and 1 lets it run again"
        ));
    }
    Ok(())
}

impl State {
    /// Checks a service before it enters the state. Usually the leader has already refused an
    /// invalid spec. This check protects the state in case the leader missed it.
    ///
    /// # Errors
    /// Returns a message for the user if a name or an option is invalid, or a limit is exceeded.
    pub(in crate::logic::state) fn check_service(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
    ) -> Result<(), String> {
        let tasks_max = self.capacity().tasks;
        let links_max = self.capacity().links;
        let spec_bytes_max = self.capacity().spec_bytes;

        if !project.owns(name) || !service::is_name(&project.short_name(name)) {
            let name = bounded(name, NAME_BYTES_MAX);
            return Err(format!(
                "a service's name has 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`, not \
                 `{name}`"
            ));
        }
        let lacks_program = spec.command.first().is_none_or(String::is_empty)
            && spec.container.is_none()
            && !spec.is_external();
        if lacks_program || spec.command.len() > COMMAND_ARGUMENTS_MAX {
            return Err(format!(
                "service `{name}`: `command` has 1 to {COMMAND_ARGUMENTS_MAX} parts, the first is \
                 the program"
            ));
        }
        if spec.replicas.max_count().is_some_and(|count| count as usize > tasks_max) {
            return Err(format!("service `{name}`: `replicas` is at most {tasks_max}"));
        }
        if spec.labels.len() > LABELS_MAX {
            return Err(format!("service `{name}`: at most {LABELS_MAX} labels"));
        }
        if spec.links.as_ref().is_some_and(|links| links.len() > links_max) {
            return Err(format!("service `{name}`: at most {links_max} links"));
        }
        if spec.deploy.is_some() && !project.is_first() {
            return Err("cluster.deploy() belongs in the cluster's first project".into());
        }

        spec.check_sleep().map_err(|reason| format!("service `{name}`: {reason}"))?;
        spec.check_replica_range().map_err(|reason| format!("service `{name}`: {reason}"))?;
        spec.check_network(name).map_err(|reason| format!("service `{name}`: {reason}"))?;

        // Each volume needs a valid name, and only one task may write to it unless the service
        // allows sharing. Older releases also require the volume to belong to the service's
        // project.
        for volume in spec.container.iter().flat_map(|container| container.volumes()) {
            let owner = if self.allows(kinds::SCOPES) {
                ProjectName::from_full_name(volume)
            } else {
                project.clone()
            };
            if !owner.owns(volume) || !service::is_name(&owner.short_name(volume)) {
                return Err(format!(
                    "service `{name}`: `{}` is no volume of its project",
                    bounded(volume, NAME_BYTES_MAX)
                ));
            }
            if !spec.has_one_task() && !spec.shares_volumes_among_tasks() {
                return Err(format!(
                    "service `{name}`: `replicas` is at most 1, because only one task may write \
                     to its volume {volume}"
                ));
            }
        }

        let bytes = codec::encode(spec).len();
        if bytes > spec_bytes_max {
            return Err(format!(
                "service `{name}` takes {bytes} bytes, the most is {spec_bytes_max}{}",
                self.way_out("mount large files with `volumes`")
            ));
        }
        Ok(())
    }
}
