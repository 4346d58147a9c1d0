//! Restarts the services whose code is newer than the data that a failover has restored.
//!
//! Many programs migrate their database when they start. If such a program was deployed after the
//! backup, it would keep running on the older schema. So each stateless service that depends on the
//! database restarts once, when the database is up again. `plan/services/reruns.rs` decides when.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

// The manual has the rules for users: docs/reference/backups.md#migrations-after-a-failover.
//
// A restart, a new secret or a new number of replicas does not count as a deploy. The service
// restarts when the database is healthy and the migrations that the service depends on have
// finished. For up to a minute after the restore, it also waits for the database to listen on a TCP
// port. Jobs, schedules, stopped or sleeping services, and services whose last update has failed
// are not restarted.

use crate::logic::{
    levels,
    state::{Assessor, State, services::declarations::VersionCause},
};
use disco_model::services::{
    service::{RestartPolicy, service_of_one_off},
    service_record::{FailoverRestart, Rollout, ServiceRecord},
    task::TaskRecord,
};

/// Returns the services among `candidates` that `service` waits for at startup, or has a link to.
fn direct_dependencies_among(service: &ServiceRecord, candidates: &[&str]) -> Vec<String> {
    let spec = service.spec();
    let awaited = spec.after.iter().flatten().map(|(name, _)| name.as_str());
    awaited
        .chain(spec.link_targets())
        .filter(|name| candidates.contains(name))
        .map(str::to_owned)
        .collect()
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records when an update of the service `name` completed, if it brought a new program or was
    /// the restart after a failover. The new tasks may have migrated a database at any time until
    /// now. So if a later failover restores an older backup, the service must restart to migrate it
    /// again.
    pub(in crate::logic::state) fn note_completed_update(&mut self, name: &str) {
        if !self.allows(levels::FAILOVER_RESTARTS) {
            return;
        }
        let is_deploy = self.services.get(name).is_some_and(|it| self.has_new_program(it));
        let Some(service) = self.services.get_mut(name) else { return };

        // A backup from between a failover and its restart also has the older schema.
        let has_restarted = service.failover_restart.take_if(|it| it.has_begun).is_some();
        if is_deploy || has_restarted {
            service.deployed_ms = Some(self.stamp_ms);
        }
    }

    /// Dates all services' last deploys to now, when restarts after failovers are turned on.
    /// Earlier releases did not record these times, and now is the latest at which the deploys can
    /// have happened.
    pub(in crate::logic::state) fn date_older_deploys(&mut self) {
        for service in self.services.values_mut() {
            service.deployed_ms = Some(self.stamp_ms);
        }
    }

    /// Whether the newest version runs another program, or with other settings, than the last
    /// version that was rolled out before it. A restart or a new number of replicas does not count.
    fn has_new_program(&self, service: &ServiceRecord) -> bool {
        service.completed_spec().is_none_or(|old| {
            !self.ignoring_default_hostname(&service.name, old).migrates_like(service.spec())
        })
    }

    /// Marks the services that must restart because a failover has restored `volume` from a backup.
    /// These are the stateless services that link to or wait for a service of the volume, and were
    /// deployed after the backup. They may migrate their database at startup, and the restored data
    /// lacks that migration.
    ///
    /// Call it after `request_reruns`, because a service that repeats its `update.before` restarts
    /// anyway.
    pub(in crate::logic::state::volumes) fn request_failover_restarts(&mut self, volume: &str) {
        if !self.allows(levels::FAILOVER_RESTARTS) {
            return;
        }
        let backup_ms = self.volume(volume).and_then(|volume| volume.restored_ms).unwrap_or(0);
        let databases: Vec<&str> = self
            .users_of_volume(volume)
            .filter(|user| self.is_meant_to_run(&self.services[*user]))
            .collect();

        let mut requests = Vec::new();
        for service in self.services.values() {
            let mut used_databases = direct_dependencies_among(service, &databases);
            if !used_databases.is_empty()
                && service.rerun.is_none()
                && self.was_deployed_since(service, backup_ms)
                && self.may_restart_after_failover(service)
            {
                // A pending restart keeps waiting for the databases that were restored earlier.
                if let Some(pending) = service.pending_restart() {
                    used_databases.extend(pending.databases.iter().cloned());
                }
                used_databases.sort();
                used_databases.dedup();
                requests.push((service.name.clone(), used_databases));
            }
        }

        for (name, databases) in requests {
            let restart = FailoverRestart { databases, since_ms: self.stamp_ms, has_begun: false };
            self.services
                .entry(name)
                .and_modify(|service| service.failover_restart = Some(Box::new(restart)));
        }
    }

    /// Whether the service got its program at or after `at_ms`. An unfinished update counts once
    /// one of its tasks has run.
    fn was_deployed_since(&self, service: &ServiceRecord, at_ms: u64) -> bool {
        let is_new = |task: &TaskRecord| task.version == service.version && task.has_run();
        service.deployed_ms >= Some(at_ms)
            || (service.rollout == Rollout::InProgress
                && self.has_new_program(service)
                && self.tasks_of(&service.name).any(is_new))
    }

    /// Whether the service is meant to run all the time: it is not stopped, scaled to zero, an
    /// awaited job or a schedule.
    fn is_meant_to_run(&self, service: &ServiceRecord) -> bool {
        service.manual_stop.is_none()
            && service.spec().schedule.is_none()
            && service_of_one_off(&service.name).is_none()
            && self.desired_replicas(service) > 0
            && !Assessor::new(self).is_job(service)
    }

    /// Whether the service is a long-running server that is up, and so can be restarted without
    /// repeating finished work. Jobs do not count. Neither does a service that sleeps while idle,
    /// because it starts anew when it wakes.
    pub(crate) fn is_running_server(&self, service: &ServiceRecord) -> bool {
        let spec = service.spec();
        let is_running = |task: &TaskRecord| {
            !task.last_report.state.ended() && !task.last_report.is_asleep(spec)
        };
        let mut current_tasks =
            self.tasks_of(&service.name).filter(|task| task.should_run).peekable();

        // With the policy `on-failure`, a service may exit successfully, so it may be a job. But
        // Disco also gives that policy to Compose services that set none, and those are usually
        // servers.
        let is_of_compose = spec.container.as_ref().is_some_and(|it| it.is_from_compose());
        let is_server = match spec.restart.policy {
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure => is_of_compose,
            RestartPolicy::Never => false,
        };
        if !is_server {
            return false;
        }

        // A service has no task for a moment while it moves or restarts. Count that as up.
        let is_up = current_tasks.peek().is_none() || current_tasks.any(is_running);

        // Exclude services that are stopped, scaled to zero, or run on a schedule. Also exclude
        // jobs, such as a service whose exit another service waits for.
        is_up && self.is_meant_to_run(service)
    }

    /// Whether a failover may restart this service. It never tries a user's failed update again.
    pub(crate) fn may_restart_after_failover(&self, service: &ServiceRecord) -> bool {
        let has_failed_update =
            matches!(service.rollout, Rollout::Stopped(_)) && !service.has_worked();
        !has_failed_update
            && self.node_bound_data(service.spec()).next().is_none()
            && self.is_running_server(service)
    }

    /// Returns the service that must be ready before `service` restarts after a failover: a
    /// restored database that is not up, or a dependency that must first repeat its migration or
    /// restart. Returns `None` if nothing is awaited, or no restart is pending.
    pub(crate) fn awaited_before_restart(&self, service: &ServiceRecord) -> Option<&str> {
        let restart = service.pending_restart()?;

        let comes_first = |dependency: &&ServiceRecord| {
            let must_repeat_migration = dependency.rerun.is_some();
            let must_restart = dependency.pending_restart().is_some();
            let is_stopped_by_user = dependency.manual_stop.is_some();
            // Services that need each other restart together, so neither waits.
            let is_mutual =
                || self.needed_services(&dependency.name).contains(service.name.as_str());
            (must_repeat_migration || must_restart) && !is_stopped_by_user && !is_mutual()
        };
        let unfinished_dependency = || {
            let needed = self.needed_services(&service.name).into_iter();
            needed.filter_map(|name| self.services.get(name)).find(comes_first)
        };
        self.database_down(restart)
            .or_else(unfinished_dependency)
            .map(|dependency| dependency.name.as_str())
    }

    /// Returns one of the restored databases that the restart waits for, if it has no healthy task.
    fn database_down(&self, restart: &FailoverRestart) -> Option<&ServiceRecord> {
        let is_up = |task: &TaskRecord| {
            task.should_run && task.is_healthy(self.nodes.get(&task.node).map(|node| node.state))
        };
        let mut databases = restart.databases.iter().filter_map(|name| self.services.get(name));
        databases.find(|database| !self.tasks_of(&database.name).any(is_up))
    }

    /// Whether each restored database that `restart` waits for runs and listens on a TCP port.
    /// Without a health check, a database counts as running long before it listens.
    pub(crate) fn databases_listen(&self, restart: &FailoverRestart) -> bool {
        let mut databases = restart.databases.iter().filter_map(|name| self.services.get(name));
        databases.all(|database| self.has_listening_task(database))
    }

    /// Whether a task of the service is ready for connections and listens on a TCP port.
    fn has_listening_task(&self, service: &ServiceRecord) -> bool {
        // Nodes report listening ports only for a task with its own network namespace. For other
        // tasks it is enough to run.
        let are_ports_known = service.spec().has_own_network();
        self.tasks_of(&service.name).any(|task| {
            let node_state = self.nodes.get(&task.node).map(|node| node.state);
            let has_open_port =
                task.last_report.listening.as_ref().is_some_and(|ports| !ports.is_empty());
            task.takes_connections(node_state) && (has_open_port || !are_ports_known)
        })
    }

    /// Restarts the service `name` if a failover has restored its database to a state from before
    /// its deploy, and that database is up. Cancels the pending restart if the service no longer
    /// qualifies, for example because it was stopped.
    pub(in crate::logic::state) fn begin_failover_restart(&mut self, name: &str) {
        let Some(service) = self.services.get(name).filter(|it| it.pending_restart().is_some())
        else {
            return;
        };

        if !self.may_restart_after_failover(service) {
            self.services.entry(name.into()).and_modify(|service| service.failover_restart = None);
        } else if self.awaited_before_restart(service).is_none() {
            let reason = "it restarts, because a failover has restored data from before its deploy";
            self.replace_tasks(name, reason, VersionCause::Failover);
        }
    }

    /// Counts the service's new version as its pending restart after a failover, if that version
    /// starts the program again and the restored databases are ready. `cause` is the reason for the
    /// new version. So a user's restart or deploy, or a restart through `restart.with`, is not
    /// followed by a second restart.
    pub(in crate::logic::state) fn count_as_failover_restart(
        &mut self,
        name: &str,
        cause: VersionCause,
    ) {
        let pending = self.services.get(name).and_then(ServiceRecord::pending_restart);
        let is_ready = |restart: &FailoverRestart| match cause {
            // The plan has already waited for the databases to listen, as long as it may.
            VersionCause::Failover => self.database_down(restart).is_none(),
            VersionCause::Restart | VersionCause::Secret => self.databases_listen(restart),
            VersionCause::Change => {
                self.databases_listen(restart) && self.has_new_program(&self.services[name])
            }
        };
        if pending.is_some_and(is_ready)
            && let Some(restart) =
                self.services.get_mut(name).and_then(|it| it.failover_restart.as_mut())
        {
            restart.has_begun = true;
            restart.since_ms = self.stamp_ms;
        }
    }
}
