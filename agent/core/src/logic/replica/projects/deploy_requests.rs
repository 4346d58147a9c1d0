//! Authorizes the requests of a client with a *deploy certificate*: a login, as for a CI job, that
//! is limited to one project. The client may plan and apply that project, and read its status. It
//! may also *operate* its services: pull their images, restart them, and run programs in them.
//!
//! The certificate's `Permissions` say which risky options, such as host access, those services may
//! have. Old certificates have no permissions (`None`), and may use all options.

use crate::logic::{replica::Replica, state::State};
use disco_model::{
    base::ids::{RequestId, RequestTicket, TaskNumber},
    cluster::admin::PublicKey,
    command::{Command, ProjectChange},
    projects::{
        permissions::{Permissions, only_deploys},
        project::ProjectName,
        secret::is_secret_name,
    },
    query::{Answer, Query, Request, WriteOp},
    services::{
        docker::TAKEN_OVER_KEYS,
        image,
        migration::service_of_migration_job,
        service::{ServiceSpec, service_of_one_off},
    },
    topic::CommandTopic,
};
use std::collections::BTreeSet;

impl Replica {
    /// Handles a request from a client with a deploy certificate, which is limited to
    /// `allowed_project` and to `permissions`. Such a client may plan and apply that project, read
    /// its status, and operate the services that it could have declared. Everything else is
    /// refused.
    pub(in crate::logic::replica) fn handle_deploy(
        &mut self,
        ticket: RequestTicket,
        allowed_project: &ProjectName,
        permissions: Option<Permissions>,
        request: Request,
    ) {
        match request {
            Request::Write {
                op:
                    WriteOp::Command(Command::Project {
                        change: ProjectChange::DeployReport(_) | ProjectChange::DeployWish(_),
                        ..
                    }),
                ..
            } if !self.state.may_report_deploy(allowed_project, permissions) => {
                self.outbox.refuse(ticket, "denied", only_deploys(allowed_project))
            }
            Request::Write { id, op, sender }
                if op.topic() == CommandTopic::Modules(allowed_project.clone())
                    || is_deploy_request(&op, allowed_project) =>
            {
                self.handle_write(ticket, id, op, sender, None, permissions)
            }
            Request::Write { id, op, sender } => {
                self.handle_operation(ticket, id, op, sender, allowed_project, permissions)
            }
            Request::TaskAccess(task) => {
                self.handle_task_access(ticket, task, allowed_project, permissions)
            }
            Request::Hooks(project) if project == *allowed_project => {
                self.handle_hooks(ticket, allowed_project, None)
            }
            Request::Read { stale, query: Query::Status } => {
                self.handle_read(ticket, stale, Query::ProjectStatus(allowed_project.clone()))
            }
            Request::Read { stale, query: Query::History(project) }
                if project == *allowed_project =>
            {
                self.handle_read(ticket, stale, Query::History(project))
            }
            Request::Read { stale, query: Query::Variables(project) }
                if project == *allowed_project =>
            {
                self.handle_read(ticket, stale, Query::Variables(project))
            }
            Request::Read { stale, query: Query::Deploy(project) }
                if project == *allowed_project =>
            {
                self.handle_read(ticket, stale, Query::Deploy(project))
            }
            Request::Read { stale, query: Query::ServiceSpec(name) }
                if allowed_project.owns(&name) =>
            {
                self.handle_read(ticket, stale, Query::ServiceSpec(name))
            }
            Request::Read { stale, query } if lists_taken_over(&query, allowed_project) => {
                self.handle_read(ticket, stale, query)
            }
            Request::Plan { project, subject } if project == *allowed_project => {
                self.handle_plan(ticket, project, subject, false, permissions)
            }
            _ => self.outbox.refuse(ticket, "denied", only_deploys(allowed_project)),
        }
    }

    /// Handles a write, such as a restart or a `disco run`, from a client with a deploy
    /// certificate. The write may affect only services of `allowed_project` whose options the
    /// certificate's `permissions` allow.
    fn handle_operation(
        &mut self,
        ticket: RequestTicket,
        id: RequestId,
        mut op: WriteOp,
        sender: Option<PublicKey>,
        allowed_project: &ProjectName,
        permissions: Option<Permissions>,
    ) {
        // The decision needs the current state. So this node must be the leader, and must have
        // applied all log entries of earlier leaders.
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        let has_caught_up = self.is_caught_up_leader();
        if !has_caught_up {
            return self.ask_again(ticket);
        }

        if let Err(reason) = check_operation(&self.state, &op, allowed_project, permissions) {
            return self.outbox.refuse(ticket, "denied", reason);
        }

        // `disco run` first has the leader compute and validate a service spec (a plan), and then
        // sends that spec back to be run. Refuse any other spec, because it has not been validated.
        if let WriteOp::Run { run, .. } = &mut op {
            if !self.was_planned(&run.service, &run.spec) {
                let reason = "the leader has not planned this run; repeat the command, with a \
                           `disco` that is as new as the cluster";
                return self.outbox.refuse(ticket, "stale", reason.into());
            }
            // A negative `oom_score_adj` would make the kernel kill other projects' tasks first.
            remove_forbidden_oom_score(&mut run.spec, permissions);
        }

        // The write is authorized, so handle it like an administrator's. It may be applied in any
        // Raft term, and needs no further check of permissions.
        let (required_term, permissions_to_check) = (None, None);
        self.handle_write(ticket, id, op, sender, required_term, permissions_to_check);
    }

    /// Answers whether a deploy certificate may access a task, for example to run a program in it.
    /// It may if it could have declared the task's service.
    fn handle_task_access(
        &mut self,
        ticket: RequestTicket,
        task: TaskNumber,
        allowed_project: &ProjectName,
        permissions: Option<Permissions>,
    ) {
        let Some(task) = self.state.tasks.get(&task) else {
            let reason = "this manager has no record of the task; try again".into();
            return self.outbox.reply(ticket, Answer::Unavailable { reason });
        };

        match self.state.check_may_operate(allowed_project, &task.service, permissions) {
            Ok(()) => self.outbox.reply(ticket, Answer::Allowed),
            Err(reason) => self.outbox.refuse(ticket, "denied", reason),
        }
    }
}

/// Removes a negative `oom_score_adj` from `spec` unless the client's `permissions` allow one. Such
/// a value would make the kernel kill the tasks of other projects first.
fn remove_forbidden_oom_score(spec: &mut ServiceSpec, permissions: Option<Permissions>) {
    let is_forbidden = permissions.is_some_and(|permissions| permissions.ignores_oom_score(spec));
    if is_forbidden && let Some(container_options) = spec.container_options_mut() {
        container_options.oom_score_adj = None;
    }
}

/// Whether `name` is that of a temporary service, such as `disco run` creates. The job that runs a
/// service's migrations does not count.
fn is_one_off_service(name: &str) -> bool {
    let has_generated_name = service_of_one_off(name).is_some();
    let is_migration_job = service_of_migration_job(name).is_some();
    has_generated_name && !is_migration_job
}

/// Checks that a write from a deploy certificate affects only services of `allowed_project` whose
/// options the `permissions` allow. If `permissions` is `None`, the options are not checked. The
/// error is the message for the client.
fn check_operation(
    state: &State,
    op: &WriteOp,
    allowed_project: &ProjectName,
    permissions: Option<Permissions>,
) -> Result<(), String> {
    let not_allowed = || only_deploys(allowed_project);
    match op {
        WriteOp::Batch(writes) | WriteOp::DryRun(writes) => writes
            .iter()
            .try_for_each(|op| check_operation(state, op, allowed_project, permissions)),
        WriteOp::Command(command) => {
            let names =
                operated_services(state, command, allowed_project).ok_or_else(not_allowed)?;
            names
                .into_iter()
                .try_for_each(|name| state.check_may_operate(allowed_project, name, permissions))
        }

        // `disco run` starts a one-off task. It may use only secrets with names that a user could
        // choose, which excludes the cluster's internal secrets.
        WriteOp::Run { project, run, .. }
            if project == allowed_project && run.spec.secrets().all(is_secret_name) =>
        {
            if let Some(permissions) = permissions {
                // A deployed service may keep connecting to its `external` address without a
                // permission. The task is new, so pass `None` for that address.
                permissions.check_service(&run.service, &run.spec, None)?;
            }
            // If the task joins another service's network namespace, check that service too.
            let mut names = [run.service.as_str()].into_iter().chain(run.spec.network_owner());
            names.try_for_each(|name| state.check_may_operate(allowed_project, name, permissions))
        }
        _ => Err(not_allowed()),
    }
}

/// Returns the services that a command from a deploy certificate affects, so that the caller can
/// check each of them. Returns `None` if such a certificate may not send the command at all.
fn operated_services<'a>(
    state: &'a State,
    command: &'a Command,
    allowed_project: &ProjectName,
) -> Option<BTreeSet<&'a str>> {
    match command {
        Command::ServiceRestart(name)
        | Command::ServiceRestartOn { name, .. }
        | Command::ServiceRun(name) => Some([name.as_str()].into()),
        // The client may clean up after `disco run`, but not remove a declared service.
        Command::ServiceRemove(name) if is_one_off_service(name) => Some([name.as_str()].into()),
        Command::Project { project, change } if project == allowed_project => match change {
            ProjectChange::ServicesRecreate(services)
            | ProjectChange::StopTimeout { services, .. } => {
                Some(services.iter().map(String::as_str).collect())
            }
            // Starting a service also starts the stopped services that it depends on.
            ProjectChange::ServicesStart(names) => {
                Some(with_stopped_dependencies(state, allowed_project, names))
            }
            // The next apply gives the pulled digests to each service that uses one of these tags.
            ProjectChange::ImagesPulled(images) => {
                // An image's name can mark it as belonging to one project. Refuse those of others.
                let is_of_other_project = |name: &String| {
                    image::owner(name).is_some_and(|owner| owner != *allowed_project)
                };
                if images.keys().any(is_of_other_project) {
                    return None;
                }
                let affected = state.services.values().filter(|service| {
                    let container = service.spec().container.as_ref();
                    allowed_project.owns(&service.name)
                        && container.is_some_and(|it| images.contains_key(&it.image.name))
                });
                Some(affected.map(|service| service.name.as_str()).collect())
            }
            _ => None,
        },
        _ => None,
    }
}

/// Returns the services that a start of `names` affects: these services, and their stopped
/// dependencies in the same project, recursively.
fn with_stopped_dependencies<'a>(
    state: &'a State,
    project: &ProjectName,
    names: &'a [String],
) -> BTreeSet<&'a str> {
    let stopped =
        |name: &str| state.services.get(name).filter(|service| service.manual_stop.is_some());
    let mut started = BTreeSet::new();
    let mut pending: Vec<&str> = names.iter().map(String::as_str).collect();

    while let Some(name) = pending.pop() {
        if started.insert(name)
            && let Some(service) = stopped(name)
        {
            let needed = service.spec().start_dependencies();
            pending
                .extend(needed.filter(|dependency| {
                    project.owns(dependency) && stopped(dependency).is_some()
                }));
        }
    }
    started
}

/// Whether the write is the request of `disco deploy` to deploy a commit of `allowed_project`.
fn is_deploy_request(op: &WriteOp, allowed_project: &ProjectName) -> bool {
    let WriteOp::Command(Command::Project { project, change }) = op else { return false };
    project == allowed_project && matches!(change, ProjectChange::DeployWish(_))
}

/// Whether the query lists the keys that record how the project's stacks were taken over from
/// Docker. These are the only keys that a deploy certificate may read.
fn lists_taken_over(query: &Query, allowed_project: &ProjectName) -> bool {
    match query {
        Query::KvList { prefix, .. } => allowed_project.is_first() && prefix == TAKEN_OVER_KEYS,
        Query::ProjectKeys { project, prefix, .. } => {
            project == allowed_project && prefix == TAKEN_OVER_KEYS
        }
        _ => false,
    }
}
