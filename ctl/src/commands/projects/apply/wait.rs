//! The last step of a deploy, after its new version was sent to the cluster: waits until the
//! project's services are running, and prints the result.
//!
//! Throughout, `before` is the cluster's status from before the deploy.

use super::{
    gather::Planner,
    left_stopped::LeftStopped,
    overwritten_files,
    settle::{CANNOT, Sent},
};
use crate::{
    cluster::{
        client::Client,
        rollout::{self, Deadline, Wait, scope},
    },
    commands::{cluster::backup_file, projects::selection, session::ClusterSession},
    project::ports,
    provider,
    render::json,
    review::{Caller, Command, Plan},
    terminal::{
        compact,
        message::{Failure, FailureContext as _},
        names::{joined, shown},
        out::Out,
        progress::Progress,
    },
};
use disco_model::{
    base::codec,
    problem::Problem,
    projects::{builds::PlannedBuilds, plan_line::PlannedChange, project::ProjectName},
};
use proto::v1::{self, project_write::Change};

#[derive(Default)]
pub struct WaitOptions {
    /// Whether the command returns without waiting for the rollout.
    pub skips: bool,
    /// The services to wait for, in addition to their dependencies and all changed services. `None`
    /// means all services that the draft selects.
    pub named: Option<Vec<String>>,
    /// Whether failed services that this apply leaves unchanged get one more attempt.
    pub retries: bool,
    pub deadline: Deadline,
}

impl Sent {
    /// Finishes a deploy after its version was sent: waits for the rollout, and prints the result
    /// as text or JSON. `options.skips` means that the user has asked not to wait.
    pub async fn wait(
        &mut self,
        session: &mut ClusterSession,
        options: &mut WaitOptions,
    ) -> Result<(), Failure> {
        let intent = self.planner().intent;
        let skips_wait = options.skips;
        let (version_label, mut result_message) = self.label_and_result_message(skips_wait);

        let mut left_stopped = self.left_stopped();
        left_stopped.warn(session.out, &self.planner().before);
        if intent.caller == Caller::Commit {
            // A deploy from git only warns. If it failed, the cluster would roll the commit back.
            left_stopped.0.clear();
        }

        if skips_wait {
            // The wait below also updates the cloud firewall and repairs other cloud resources.
            // Without it, that must be done here.
            self.update_infrastructure_from_plan(session).await?;
            left_stopped.check(&self.planner().before)?;
        } else {
            let status = Box::pin(self.until_running(session, options, &version_label)).await?;
            if intent.command == Command::Rollback {
                // Name the services that could not be rolled back: ", except for db (removed)".
                let Planner { project, before, .. } = self.planner();
                result_message += &rollout::restored::exceptions(&status, project);
                left_stopped = LeftStopped::after_rollback(project, before, &status);
                left_stopped.warn(session.out, &status);
            }
            left_stopped.check(&status)?;
            self.final_status = Some(status);
        }

        // If this deploy is one step of a larger command, that command prints the result.
        if intent.is_step {
            return Ok(());
        }
        self.check_images_were_looked_up()?;
        if session.out.json {
            let changes = Vec::from_iter(self.plan().shown().iter().map(json::planned));
            return session
                .out
                .document(&serde_json::json!({ "index": self.index, "changes": changes }));
        }

        // When the output is kept short, `up` prints its list of services instead of this message.
        let omits_message = compact::is_on() && intent.command.is_up();
        if !omits_message {
            session.out.say(result_message);
        }
        Ok(())
    }

    /// Fails if an apply changes nothing, and an image could not be looked up. A newer image is then
    /// all that it could have deployed, so it must not report success. `up` only promises that the
    /// services run.
    ///
    /// A deploy from git never fails for this. Many commits change no service, and the cluster
    /// would roll such a commit back and report a problem.
    fn check_images_were_looked_up(&self) -> Result<(), Failure> {
        let Plan { reply, lines, .. } = self.plan();
        let intent = self.planner().intent;
        if reply.unchecked_images.is_empty()
            || !lines.is_empty()
            || intent.command != Command::Apply
            || intent.caller == Caller::Commit
        {
            return Ok(());
        }
        Err(Failure::negative("no new image was deployed")
            .because(format!("cannot look up {}", reply.unchecked_images.join(", ")))
            .hint(
                "the services keep running; try again when the registry answers, or set \
                 `pull_policy: missing` in the Compose file to keep an image that is gone",
            ))
    }

    /// Returns how the progress output names the sent version, and the message for a successful
    /// deploy. `skips_wait` means that the command does not wait for the rollout.
    fn label_and_result_message(&self, skips_wait: bool) -> (String, String) {
        let intent = self.planner().intent;
        let summary = self.planner().draft.modules.summary();
        match (intent.command, intent.returns_to) {
            (Command::Rollback, Some(number)) => {
                (format!("version {number} again"), format!("version {number} is deployed again"))
            }
            (Command::Rollback, None) => {
                ("the previous modules".into(), "the previous modules are deployed again".into())
            }
            _ if skips_wait => (summary.clone(), format!("sent {summary} to the cluster")),
            _ => (summary, "applied".into()),
        }
    }

    /// Updates the ports and the cloud resources right away, for a command that does not wait for
    /// the rollout. This normally happens during the wait.
    async fn update_infrastructure_from_plan(
        &self,
        session: &mut ClusterSession,
    ) -> Result<(), Failure> {
        // If cluster.js failed during planning, the plan lists no ports, and must not be used.
        let plan_reply = &self.plan().reply;
        if !plan_reply.error.is_empty() {
            return Ok(());
        }
        let status = &self.planner().before;

        // Let the nodes try again to bind public ports that another program was using.
        retry_binding_ports(session, self.planner(), status).await?;
        // Make the provider's firewall match the plan's public ports.
        let firewall = self.change_ports(session, plan_reply.open_ports.as_ref());
        retry_certificates(&mut session.client, &self.planner().project, status).await?;
        // Repair cloud resources that somebody has changed outside of Disco.
        provider::repair_or_warning(&session.context, session.out, status);
        firewall
    }

    /// Opens exactly the `wanted` ports in the provider's firewall.
    ///
    /// # Errors
    /// This deploy changes the ports, and that change was not made. For other deploys, a failure is
    /// only a warning, so that they need no credentials for the cloud. A deploy from git only
    /// warns too: after a failure the cluster rolls the commit back, so nobody could open its ports.
    fn change_ports(
        &self,
        session: &ClusterSession,
        wanted: Option<&v1::OpenPorts>,
    ) -> Result<(), Failure> {
        let (plan, before) = (self.plan(), &self.planner().before);
        let (old, new) = (ports::wanted(before.open_ports.as_ref()), ports::wanted(wanted));
        let (result, is_change) = if !new.is_subset(&old)
            && provider::has_firewall_of_another_folder(&session.context, before)
        {
            let failure = Failure::negative("this folder has no access to the provider")
                .hint("run `disco apply` in the cluster's folder, which has client.js");
            // A port that returns after `disco down` is probably still open.
            (Err(ports::not_changed(failure)), !plan.opened_ports.is_empty())
        } else {
            let is_planned = plan.changes().any(|change| {
                matches!(
                    change,
                    PlannedChange::PortOpened { .. } | PlannedChange::PortClosed { .. }
                )
            });
            (
                provider::change_ports(&session.context, session.out, wanted),
                is_planned || old != new,
            )
        };
        if is_change && self.planner().intent.caller != Caller::Commit {
            return result;
        }
        warn_if_failed(session.out, &result);
        Ok(())
    }

    /// Waits until the leader has loaded the sent version, its services run, and the services that
    /// it removes have stopped. Returns the final status.
    ///
    /// Along the way, this updates the firewall and asks about files that an upload would
    /// overwrite. `version_label` names the version in the progress output.
    async fn until_running(
        &mut self,
        session: &mut ClusterSession,
        options: &mut WaitOptions,
        version_label: &str,
    ) -> Result<v1::Status, Failure> {
        let project = &self.planner().project.clone();
        let progress = Progress::new(session.out);
        let report = |message: &str| progress.line(message);

        // Without a new version, there is nothing to load.
        let Some(mut index) = self.index else {
            let wait = self.awaited(options, &self.planner().before);
            return options.deadline.until_settled(&mut session.client, &wait, report).await;
        };

        // Wait for the leader to run the version's script. For a rollback, the status says which
        // version to wait for.
        let is_rollback = self.planner().intent.command == Command::Rollback;
        if is_rollback {
            let status = session.client.status(false).await.context(CANNOT)?;
            index = rollout::script_of(&status, project).version;
        }
        let status = options
            .deadline
            .limit(rollout::until_loaded(&mut session.client, project, index))
            .await?;

        // The script has run, so the cluster now knows which ports it needs.
        session.remember(&status).await;
        progress.step(format!("loaded {version_label}"));
        let firewall = self.change_ports(session, status.open_ports.as_ref());
        retry_binding_ports(session, self.planner(), &status).await?;
        retry_certificates(&mut session.client, project, &status).await?;
        if !is_rollback && self.names_place() {
            backup_file::offer_passphrase(&mut session.client, &session.context, session.out).await;
        }

        let wait = Wait { version: Some((project, index)), ..self.awaited(options, &status) };
        let deadline = &mut options.deadline;
        let rollout_result = if wait.is_needless(&status) {
            Ok(status.clone())
        } else {
            deadline.until_settled(&mut session.client, &wait, report).await
        };

        // Repair the provider's resources after the rollout, even if that has failed.
        provider::repair_or_warning(&session.context, session.out, &status);

        // The steps below need a status even after a failed rollout.
        let status = match &rollout_result {
            Ok(status) => status.clone(),
            Err(failure) => {
                warn_if_failed(session.out, &firewall);
                let status = async { session.client.status(false).await.context(CANNOT) };
                deadline.limit(status).await.map_err(|_| failure.clone())?
            }
        };

        // If the version has failed, return to the ports that the cluster now wants open.
        if rollout::script_of(&status, project).failed.is_some() {
            let wanted = status.open_ports.as_ref();
            warn_if_failed(
                session.out,
                &provider::change_ports(&session.context, session.out, wanted),
            );
        }

        let status =
            overwritten_files::settle(session, self, status, rollout_result, &wait, deadline)
                .await?;
        warn_of_the_rest(session.out, project, &status);
        if !is_rollback {
            deadline
                .limit(until_removed(session, project, &self.planner().before, &status))
                .await?;
        }
        firewall.map(|()| status)
    }

    /// Returns whether the plan changes the backup configuration and the caller is an
    /// administrator. The command then offers to set up a backup passphrase.
    fn names_place(&self) -> bool {
        let builds = codec::decode::<PlannedBuilds>(&self.plan().reply.node_builds);
        builds.is_ok_and(|builds| builds.is_admin)
            && self
                .plan()
                .changes()
                .any(|change| matches!(change, PlannedChange::CopiesChanged { .. }))
    }

    /// Decides which services to wait for: those that the new version has changed, and those that
    /// the user expects to run, whether changed or not. `status` must already show the new version.
    fn awaited(&self, options: &WaitOptions, status: &v1::Status) -> Wait<'static> {
        let Planner { project, draft, before, .. } = self.planner();

        // A deploy may cover only some of the project's services, as in `disco up web`.
        let is_in_deploy = |name: &str| draft.concerns(&project.short_name(name));
        let mut must_run = self.services_expected_to_run(options, status);
        must_run.retain(|name| is_in_deploy(name));
        let mut wait = Wait::after_change(project, before, status, must_run.clone());

        // `disco up web` also deploys a dependency of `web` that has `required: false`. Such a
        // dependency has changed, but is not in `must_run`. Mark it as optional, so that its
        // failure does not fail the command.
        let user_has_named_services = options.named.is_some();
        if user_has_named_services {
            let is_optional = |name: &&String| is_in_deploy(name) && !must_run.contains(name);
            wait.optional = wait.changed.iter().filter(is_optional).cloned().collect();
        }
        // Somebody may have stopped a service since the version was loaded. But a rollback itself
        // stops a service that was stopped before the update.
        if self.planner().intent.command != Command::Rollback {
            let was_active =
                |name: &&String| scope::find(before, name).is_none_or(|it| !it.stopped);
            wait.must_run = wait.names().filter(was_active).cloned().collect();
        }
        // With `retries`, an unchanged service that has failed gets one more attempt.
        // A commit that fails is rolled back, and absent devices are no reason for that.
        let may_run_nowhere = self.planner().intent.caller == Caller::Commit;
        Wait { retries: options.retries, may_run_nowhere, ..wait }
    }

    /// Returns the full names of the services that must be running afterwards, even if the new
    /// version does not change them. By default, these are all services of the project.
    fn services_expected_to_run(&self, options: &WaitOptions, status: &v1::Status) -> Vec<String> {
        let Planner { project, intent, before, .. } = self.planner();

        // The automatic deploy of a git commit must not fail because of a service that broke long
        // ago. So it expects only the services that an earlier deploy has not finished rolling out.
        let is_git_deploy = intent.caller == Caller::Commit;
        if is_git_deploy {
            return services_left_unfinished(project, before, self.follows_incomplete_git_deploy);
        }

        // If the user has named services, expect those and their dependencies.
        let Some(named) = &options.named else { return scope::of_project(status, project) };
        let full_names: Vec<String> = named.iter().map(|name| project.full_name(name)).collect();
        scope::with_needed(status, &full_names)
    }
}

/// Waits until the tasks of the services that the deploy has removed have stopped.
async fn until_removed(
    session: &mut ClusterSession,
    project: &ProjectName,
    before: &v1::Status,
    after: &v1::Status,
) -> Result<(), Failure> {
    let still_stopping = scope::declared(before, project)
        .filter(|service| after.ending_services.contains(&service.name));

    // `until_ended` takes its list of services in the form of a status.
    let removed = v1::Status { services: still_stopping.cloned().collect(), ..Default::default() };
    if removed.services.is_empty() {
        return Ok(());
    }
    let count_remaining_tasks = |latest: &v1::Status| {
        selection::ending_tasks(latest, |name| scope::find(&removed, name).is_some())
    };
    selection::until_ended(session, &removed, count_remaining_tasks).await
}

/// Returns the services that a failed or interrupted deploy has left unfinished. A deploy from git
/// must wait for these too, but not for services that once worked and broke later.
///
/// `before` is the status before this deploy. `follows_attempt` means that the version in it comes
/// from a commit whose deploy did not complete.
fn services_left_unfinished(
    project: &ProjectName,
    before: &v1::Status,
    follows_attempt: bool,
) -> Vec<String> {
    let deployed_number = rollout::script_of(before, project).number;

    // After a rollback, a service may have stayed at the failed version.
    let never_ready = scope::declared(before, project).filter(|service| {
        !service.has_worked && (follows_attempt || service.project_version != deployed_number)
    });
    never_ready.map(|service| service.name.clone()).collect()
}

/// Warns about the project's problems that did not make the command fail: volumes that cannot be
/// mirrored yet, public ports that are in use, and services that do not run as declared.
fn warn_of_the_rest(out: Out, project: &ProjectName, status: &v1::Status) {
    crate::cluster::mirrors::warn_of_postponed(out, status, |name| project.owns(name));
    for mut problem in ports_in_use(project, status) {
        if let Problem::PortInUse { service, .. } = &mut problem {
            *service = shown(service);
        }
        out.say(format!("warning: {problem}"));
    }
    let troubled = scope::declared(status, project)
        .filter(|service| service.condition().blocking_cause().is_some())
        .filter(|service| !rollout::waits_for_absent_device(service, status));
    let names: Vec<&str> = troubled.map(|service| service.name.as_str()).collect();
    if !names.is_empty() {
        let names = joined(&names);
        out.say(format!(
            "warning: other services do not run as declared: {names}; see `disco status`"
        ));
    }
}

fn ports_in_use(project: &ProjectName, status: &v1::Status) -> impl Iterator<Item = Problem> {
    let problems = status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()));
    problems.filter(
        |problem| matches!(problem, Problem::PortInUse { service, .. } if project.owns(service)),
    )
}

/// Asks the nodes to try again to bind the project's public ports that were in use. Nodes retry
/// only at a user's request, so a deploy from git does not ask.
async fn retry_binding_ports(
    session: &mut ClusterSession,
    planner: &Planner,
    status: &v1::Status,
) -> Result<(), Failure> {
    let Planner { project, intent, .. } = planner;
    if intent.caller != Caller::Commit && ports_in_use(project, status).next().is_some() {
        session
            .out
            .say("retrying the public ports that were in use; `disco status` shows the result");
        session.client.change(project, Change::PortsRetry(v1::Done {})).await.context(CANNOT)?;
    }
    Ok(())
}

/// Ends the waits after the project's failed certificate orders, and after those that are about
/// to fail. The user may have repaired the cause, even if the deploy changes nothing.
pub(super) async fn retry_certificates(
    client: &mut Client,
    project: &ProjectName,
    status: &v1::Status,
) -> Result<(), Failure> {
    let is_awaited =
        |certificate: &v1::Certificate| !certificate.problem.is_empty() || !certificate.is_valid();
    if status.certificates.iter().any(is_awaited) {
        client.change(project, Change::CertificatesRetry(v1::Done {})).await.context(CANNOT)?;
    }
    Ok(())
}

fn warn_if_failed(out: Out, result: &Result<(), Failure>) {
    if let Err(failure) = result {
        let remedy = failure.remedy().map(|hint| format!("; {hint}")).unwrap_or_default();
        out.say(format!("warning: {}{remedy}", failure.in_one_line()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_commit_answers_for_what_it_changes_and_for_what_a_failed_one_has_left() {
        let project = ProjectName::FIRST;
        let service = |name, has_worked| v1::Service {
            has_worked,
            project_version: None,
            ..samples::service(name, 1, "stopped", &[])
        };
        let services = vec![
            service("web", false),
            service("broke", true),
            service("never", false),
            service("other/web", false),
        ];
        let before = v1::Status { services, ..samples::status() };
        let mut status = before.clone();
        status.services[0].version += 1;
        let wait = Wait::after_change(
            &project,
            &before,
            &status,
            services_left_unfinished(&project, &before, true),
        );
        assert_eq!(wait.changed, ["web"]);
        assert_eq!(wait.unchanged, ["never"]);
        assert!(services_left_unfinished(&project, &before, false).is_empty());
    }
}
