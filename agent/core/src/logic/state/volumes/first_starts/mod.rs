//! Protects the first start of a service on a new volume.
//!
//! On an empty volume, a database typically initializes itself and imports data. If that is
//! interrupted, the data stays half imported. So this file records which volumes are new, and finds
//! the services that an automatic restart or rollback must leave alone for now.
//!
//! A rollback that has skipped such a service does not catch up later. The service has finished its
//! import by then, and the next apply usually declares it again.

pub(super) mod imports;

use crate::logic::{levels, state::State};
use disco_model::{
    base::{ids::NodeId, per_node},
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    services::{
        health::{HealthCheck, WaitCondition},
        service::{ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord, UpdateOrigin},
        task::{TaskNumber, TaskRecord, TaskState},
    },
    volumes::first_start::{FIRST_CHECK_DELAY_MS_MAX, FirstStart},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// The value of `VolumeRecord::is_new` for a volume that is created without data.
    pub(super) fn new_flag_if_supported(&self) -> Option<bool> {
        self.allows(levels::FIRST_STARTS).then_some(true)
    }

    /// Returns the numbers of the volumes that the service writes to, and that no task has finished
    /// initializing yet. A first start on such a volume may import data, and must not be
    /// interrupted. One-off and scheduled tasks get none, because they are never rolled out.
    pub(in crate::logic::state) fn new_volumes(
        &self,
        service: &str,
        spec: &ServiceSpec,
    ) -> Vec<u64> {
        if service_of_one_off(service).is_some() || spec.schedule.is_some() {
            return Vec::new();
        }
        let written = spec.writable_mounts().into_iter().filter_map(|name| self.volume(name));
        written.filter(|volume| volume.is_new.is_some()).map(|volume| volume.number).collect()
    }

    /// Marks the volumes of the task `number` as no longer new, once the task runs and has finished
    /// initializing them (its first start). A program that exits before that, for example for lack
    /// of a password, leaves them new. So does a sidecar that gets ready before another service
    /// that writes to the volume.
    pub(in crate::logic::state) fn note_finished_first_start(&mut self, number: TaskNumber) {
        let Some(task) = self.tasks.get(&number) else { return };
        if !is_past_first_start(task) {
            return;
        }
        let Some(spec) = self.spec_on_node_of(task) else { return };
        let mut initialized = self.new_volumes(&task.service, &spec);
        initialized.retain(|volume| {
            let mut others = self.services.values().filter(|other| other.name != task.service);
            !others.any(|other| self.has_yet_to_start_on(other, *volume, task.node))
        });
        if initialized.is_empty() {
            return;
        }
        let Some(volumes) = &mut self.volumes else { return };
        for volume in volumes.by_name.values_mut() {
            if initialized.contains(&volume.number) {
                volume.is_new = None;
            }
        }
    }

    /// Whether the service writes to this new volume, and its first start is still to come or
    /// under way. `node` has the volume.
    fn has_yet_to_start_on(&self, service: &ServiceRecord, volume: u64, node: NodeId) -> bool {
        let has_started = |task: &TaskRecord| {
            is_past_first_start(task) || task.last_report.state == TaskState::Exited
        };
        // Each node has its own first start of a global service, if that runs there at all.
        let spec = service.spec();
        let is_global = spec.has_per_node_volumes();
        let runs_here =
            || self.nodes.get(&node).is_some_and(|it| self.may_run(it, &service.name, spec));
        let is_concerned =
            |task: &&TaskRecord| task.should_run && (!is_global || task.node == node);
        self.new_volumes(&service.name, &self.spec_on(spec, node)).contains(&volume)
            && if is_global { runs_here() } else { self.desired_replicas(service) > 0 }
            && !self.tasks_of(&service.name).filter(is_concerned).any(has_started)
    }

    /// Whether the project version that is taking effect is an automatic rollback, or declares the
    /// service exactly as the failed version before it did, as a repeated `disco up` does.
    pub(in crate::logic::state) fn undoes_or_repeats_failed_version(&self, service: &str) -> bool {
        let Some(script) = self.script_of(&ProjectName::from_full_name(service)) else {
            return false;
        };
        let is_taking_effect = script.applied != script.version;
        let is_automatic_rollback = script.failed.is_some();
        is_taking_effect && (is_automatic_rollback || repeats_failed_version(script, service))
    }

    /// Whether a restart of the service is another attempt after a failure. A repeated `disco up`
    /// sends the same command as `disco restart`, but only for a service that has failed.
    pub(in crate::logic::state) fn restart_is_retry(&self, service: &str) -> bool {
        let is_failing = |task: &TaskRecord| {
            let is_crash_looping = !task.is_up() && task.last_report.restarts > 0;
            task.last_report.state == TaskState::Failed
                || is_crash_looping
                || task.last_report.lacks_data()
        };
        self.services.get(service).is_some_and(|it| matches!(it.rollout, Rollout::Stopped(_)))
            || self.tasks_of(service).filter(|task| task.should_run).any(is_failing)
    }

    /// Whether replacing the service's tasks would interrupt a first start: its own, or that of a
    /// task which shares its network.
    pub(crate) fn restart_interrupts_first_start(&self, service: &str) -> bool {
        let is_of_service =
            |number| self.tasks.get(&number).is_some_and(|task| task.service == service);
        self.tasks.values().filter(|task| self.may_be_importing(task)).any(|task| {
            task.service == service || task.shares_network_with.is_some_and(is_of_service)
        })
    }

    /// Whether restoring the previous values of these `secrets` of the project `owner` would
    /// restart a service that is still initializing a new volume. That could leave its data half
    /// imported.
    pub(in crate::logic::state) fn first_start_uses(
        &self,
        owner: &ProjectName,
        secrets: &[String],
    ) -> bool {
        let importing = self.tasks.values().filter(|task| self.may_be_importing(task));
        importing.filter_map(|task| self.services.get(&task.service)).any(|service| {
            // A service may also use a secret through a composed one, or through `cluster.deploy`.
            let was_updated_for_them = matches!(
                &service.origin,
                Some(UpdateOrigin::Secrets(names) | UpdateOrigin::DeploySecrets(names))
                    if names.iter().any(|name| secrets.contains(name))
            );
            let is_affected = |used: &str| secrets.iter().any(|name| name == used);
            was_updated_for_them
                || (owner.owns(&service.name) && service.spec().secrets().any(is_affected))
        })
    }

    /// Copies the current options of a service's volumes into the declaration that a rollback
    /// restores. Another size, or the end of a mirror, would restart the service.
    pub(in crate::logic::state) fn keep_volume_options(
        &self,
        service: &str,
        declaration: &mut Declaration,
    ) {
        let script = self.script_of(&ProjectName::from_full_name(service));
        let Some(current) = script.and_then(|script| script.backups.as_ref()) else { return };
        let Some(service) = self.services.get(service) else { return };
        for volume in service.spec().stateful_mounts().map(per_node::declared_name) {
            if let Some(size) = current.sizes.get(volume) {
                declaration.backups.get_or_insert_default().sizes.insert(volume.into(), *size);
            }
            if let Some(gib) = current.disks.get(volume) {
                declaration.backups.get_or_insert_default().disks.insert(volume.into(), *gib);
            }
            if let Some(options) = current.volumes.get(volume) {
                let restored = declaration.backups.get_or_insert_default();
                restored.volumes.insert(volume.into(), options.clone());
            }
        }
    }

    /// Whether the task is still initializing a new volume, and has already written to it. Only a
    /// wanted, live task of the newest version counts.
    pub(crate) fn may_be_importing(&self, task: &TaskRecord) -> bool {
        task.last_report.first_start == Some(FirstStart::Written)
            && task.should_run
            && self.is_alive(task)
            && self.services.get(&task.service).is_some_and(|it| it.version == task.version)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the `start_period` that the service's Compose file has. It comes from the version's
    /// description of the service, because a further field in the spec would replace running tasks.
    pub(in crate::logic::state) fn compose_start_period_ms(&self, service: &str) -> Option<u64> {
        #[derive(serde::Deserialize)]
        struct Description {
            start_period_ms: Option<u64>,
        }
        let project = ProjectName::from_full_name(service);
        let version = self.script_of(&project)?.deployed()?;
        let json = version.description_of(&project.short_name(service))?;
        serde_json::from_str::<Description>(json).ok()?.start_period_ms
    }

    /// Whether another service waits for this service to be healthy.
    pub(in crate::logic::state) fn is_health_awaited(&self, service: &str) -> bool {
        let mut conditions =
            self.services.values().filter_map(|other| other.spec().after.as_ref()?.get(service));
        conditions.any(|it| matches!(it, WaitCondition::Healthy | WaitCondition::HealthyOrFailed))
    }

    /// Returns how much longer the service may take to get ready, because its first health check is
    /// delayed. That happens while it initializes a new volume and another service waits for it to
    /// be healthy.
    ///
    /// The delay is one interval of the check, up to a limit. The state does not know an interval
    /// that comes from the image, so that counts as the limit.
    pub(crate) fn first_check_delay_ms(&self, service: &ServiceRecord) -> u64 {
        let health = service.spec().health.as_ref();
        let check = health.and_then(|health| health.check.as_ref());
        let is_delayed = matches!(check, None | Some(HealthCheck::Command(_)))
            && self
                .tasks_of(&service.name)
                .any(|it| it.should_run && it.last_report.first_start.is_some())
            && self.is_health_awaited(&service.name);
        if !is_delayed {
            return 0;
        }
        let every_ms = health.and_then(|health| health.every_ms);
        every_ms.unwrap_or(u64::MAX).min(FIRST_CHECK_DELAY_MS_MAX)
    }

    /// Returns a task of the service's newest version that is in its first start, and has written
    /// to a new volume.
    pub(crate) fn importing_task<'a>(&'a self, service: &'a str) -> Option<&'a TaskRecord> {
        self.tasks_of(service).find(|task| self.may_be_importing(task))
    }
}

/// Whether the project's newest version declares `service` exactly as the version before it did,
/// and that one has failed. A rollback does not count as a repetition.
fn repeats_failed_version(script: &ScriptRecord, service: &str) -> bool {
    let is_rollback = script.is_rollback.is_some();
    let Some(current) = script.current() else { return false };
    let previous_number = current.number.and_then(|number| number.checked_sub(1));
    let Some(previous) = previous_number.and_then(|number| script.with_number(number)) else {
        return false;
    };
    let fingerprint_in =
        |version: &ModuleSet| version.effect.as_ref()?.services.get(service).copied();
    let is_unchanged =
        fingerprint_in(current).is_some() && fingerprint_in(current) == fingerprint_in(previous);
    !is_rollback && previous.failure.is_some() && is_unchanged
}

fn is_past_first_start(task: &TaskRecord) -> bool {
    task.should_run
        && task.last_report.state == TaskState::Running
        && task.last_report.first_start.is_none()
}
