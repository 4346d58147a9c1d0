//! Implements `disco run`, which starts a one-off task. The task belongs to a temporary service,
//! which is derived from a declared service and ends with its program.

use super::declarations::no_service;
use crate::logic::state::{
    State,
    apply::CommandOutcome,
    projects::secrets::{SecretOrigin, SecretRecord},
};
use disco_model::{
    projects::{
        change::RunRequest,
        project::ProjectName,
        secret::{SecretName, is_secret_name},
    },
    refusal::RefusalReason,
    services::service::{ServiceSpec, detached_name, one_off_name, service_of_one_off},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Starts a one-off task from the deployed spec of the service `name`, for `disco run`. The
    /// task gets a temporary service, whose name is made unique by `index`, the command's position
    /// in the log.
    pub(in crate::logic::state) fn service_run(
        &mut self,
        index: u64,
        name: &str,
    ) -> CommandOutcome {
        if service_of_one_off(name).is_some() {
            return no_service(name);
        }
        let Some(service) = self.services.get(name) else {
            return no_service(name);
        };
        self.add_one_off_service(one_off_name(name, index), name, service.spec().for_single_task())
    }

    /// Starts a one-off task from the spec in the request, for `disco run`. The service of that
    /// name is neither changed nor created: the task gets a temporary service, whose name is made
    /// unique by the log `index`. Secrets in the request are stored until that temporary service is
    /// removed.
    pub(in crate::logic::state) fn run_as_planned(
        &mut self,
        project: &ProjectName,
        index: u64,
        run: RunRequest,
    ) -> CommandOutcome {
        let RunRequest { service, spec, secrets, has_ports, is_detached } = run;
        if let Err(reason) = self.check_service(project, &service, &spec) {
            return CommandOutcome::refused("invalid", reason);
        }

        // The new secrets count towards the cluster's limit for the size of all encrypted secrets.
        let stored_bytes: usize =
            self.secrets.iter().flatten().map(|(_, record)| record.sealed.len()).sum();
        let new_bytes: usize = secrets.values().map(|value| value.len()).sum();
        if let Err(reason) = self.check_total_secret_bytes(stored_bytes + new_bytes) {
            return CommandOutcome::refused("invalid", reason);
        }

        let is_build = spec.builds_on.is_some();
        let has_unusable_secret_name = secrets
            .keys()
            .any(|name| !is_secret_name(name) || self.secret(project, name).is_some());
        if is_build || has_unusable_secret_name {
            return CommandOutcome::refused(
                "invalid",
                "a one-off task cannot be a build, replace an existing secret, or add a secret \
                 with an invalid name"
                    .into(),
            );
        }
        // Create the project if this run is the first thing in it.
        if let Err(refused) = self.ensure_project_exists(project) {
            return refused;
        }

        let mut run_spec = spec.for_single_task();
        if has_ports {
            run_spec.ports = spec.ports;
        }

        // A detached run has no client, so it keeps the spec's options for stopping and logging.
        let mut run = one_off_name(&service, index);
        if is_detached.is_some() {
            run = detached_name(&service, index);
            run_spec.stop_signal = spec.stop_signal;
            run_spec.stop_timeout_ms = spec.stop_timeout_ms;
            run_spec.logs = spec.logs;
        }

        let outcome = self.add_one_off_service(run.clone(), &service, run_spec);
        if outcome == CommandOutcome::Done {
            self.record_uploads_of_run(&run);
            for (name, sealed) in secrets {
                let set_by = Some(SecretOrigin::Run(run.clone()));
                let record = SecretRecord {
                    sealed: sealed.into(),
                    changed_ms: self.stamp_ms,
                    set_by,
                    ..SecretRecord::default()
                };
                self.store_secret(SecretName::new(project.clone(), &name), record);
            }
        }
        outcome
    }

    /// Adds the temporary service `run_name` with one task. `name` is the service that it derives
    /// from. Refuses if the cluster has too many services, or if the spec describes something
    /// outside the cluster.
    fn add_one_off_service(
        &mut self,
        run_name: String,
        name: &str,
        spec: ServiceSpec,
    ) -> CommandOutcome {
        let max = self.capacity().services;
        if self.services.len() >= max {
            return CommandOutcome::because(RefusalReason::TooManyServices { max });
        }
        if spec.is_external() {
            return CommandOutcome::refused(
                "invalid",
                format!("service `{name}` is outside the cluster, so it has no tasks"),
            );
        }
        self.set_spec(run_name.clone(), spec);
        self.services.entry(run_name).and_modify(|service| service.manual_replicas = Some(1));
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn drop_secrets_of_ended_runs(&mut self) {
        let Some(secrets) = &mut self.secrets else { return };
        let before = secrets.len();
        secrets.retain(|_, record| !matches!(&record.set_by, Some(SecretOrigin::Run(single)) if !self.services.contains_key(single)));
        self.secrets.take_if(|secrets| secrets.is_empty() && before > 0);
    }
}
