//! Recovers from a failed move of a Compose stack from Docker to the cluster.
//!
//! Docker's containers are started again, but only if it is certain that no task (a container of
//! the cluster) has run. Otherwise the cluster's copy of the data may be newer than Docker's.
//!
//! The cluster stores a record of each move (`TakenOver`), whose phase says which side has the
//! newest data. The cluster starts the stack's services only while its own data is the newest.

use super::{
    deployed::find_volume,
    docker,
    inventory::Container,
    steps::{self, Move, Outcome},
    survey::anchor,
};
use crate::{
    cluster::{
        rollout::script_of,
        taken_over::{Phase, TakenOver},
    },
    commands::projects::{apply, selection},
    terminal::{message::Failure, prompt::ask},
};
use disco_model::base::limits::EVENTS_KEPT;
use proto::v1::{self, project_write::Change, read_reply, read_request::Query};

/// Adds the hint for a move that has failed after the services may have written to their data, so
/// that it cannot simply be undone.
pub fn after_start(failure: Failure) -> Failure {
    failure.hint(
        "Disco has the newest data now: correct this and run `disco up`, or go back with `disco \
         down --to-docker`",
    )
}

impl Move<'_> {
    /// Restarts the stack in Docker after a move to the cluster has failed while Docker still has
    /// the newest data. Returns `failure`, extended by the outcome of that restart.
    ///
    /// `stopping` lists containers that may still be shutting down, and must stop before they can
    /// be started.
    pub async fn resume(
        &mut self,
        record: &mut TakenOver,
        stopping: &[Vec<&Container>],
        failure: Failure,
    ) -> Failure {
        // The final message says "Docker runs the stack again", or "has" if no container was
        // running.
        let verb =
            if record.containers.iter().any(|container| container.runs) { "runs" } else { "has" };
        self.progress.line("giving the stack back to Docker");
        let resumption = async {
            // Abort any copy that is still running. If that fails, the SSH connection may be lost,
            // so reconnect.
            if docker::cancel_copy(&self.host).await.is_err() {
                self.host.log_in_again().await?;
                docker::cancel_copy(&self.host).await?;
            }

            // Ignore a failure to stop a container, so that the others are still started.
            let _ = docker::stop(&self.host, stopping).await;
            steps::resume_docker(self.session, &self.host, record).await
        };
        // `inside` puts a new summary in front of the original error.
        match resumption.await {
            Ok(()) => (failure
                .inside(format!("the move has failed, and Docker {verb} the stack again")))
            .hint("correct this, and repeat the command"),
            Err(resume_failure) => (failure.because(resume_failure.in_one_line()))
                .hint("Docker has all data; `disco down --to-docker` starts the stack there"),
        }
    }

    /// Handles `up --from-docker` for a stack that Docker does not have. `not_found` is the error
    /// that says so, and is usually just returned.
    ///
    /// But if `earlier_record` says that Docker had the newest data, the cluster refuses to start
    /// the stack until that data arrives, which it never will. So with `--accept loss` and a
    /// confirmation, this lets `up` continue on the cluster's older data.
    pub async fn go_on_without_docker(
        &mut self,
        earlier_record: Option<TakenOver>,
        not_found: Failure,
    ) -> Result<Outcome, Failure> {
        let Some(mut record) = earlier_record else { return Ok(Outcome::NotFound(not_found)) };
        let cluster_has_newest_data = record.has_data();
        if cluster_has_newest_data {
            return Ok(Outcome::NotFound(not_found));
        }

        let status = steps::status(self.session).await?;

        // The data is not lost if the user has only named the wrong node or Docker project.
        let mut other_nodes = status.servers().filter(|node| node.id != self.host.node.id);
        if other_nodes.any(|node| node.id == record.node)
            || self.args.project.as_ref().is_some_and(|name| *name != record.docker_project)
        {
            return Ok(Outcome::NotFound(not_found));
        }

        if self.args.accepted.iter().all(|accepted| accepted != "loss") {
            return Ok(Outcome::NotFound(not_found.hint(
                "if `docker compose ls -a` shows it under another name, add --docker-project; if its \
                 data is gone for good, `--accept loss` starts the stack on the older data here",
            )));
        }

        let project = self.session.project()?;
        self.session.out.say(format!("warning: {}", not_found.in_one_line()));
        for name in record.volumes.iter().map(|copied| &copied.name) {
            if find_volume(&status, &project.full_name(name)).is_none() {
                self.session.out.say(format!("warning: volume {name} begins EMPTY"));
            }
        }
        let question = format!("Run `{}` WITHOUT what it has written in Docker?", record.stack);
        if !ask(self.session.out, self.yes, &question).await? {
            return Ok(Outcome::Declined);
        }

        // Record the move as complete (`AtDisco`), so that the cluster's data counts as the newest.
        // `Unneeded` tells the caller that nothing has to be moved, so it continues like a plain
        // `up`.
        record.node.clone_from(&self.host.node.id);
        record.write(&mut self.session.client, &project, Phase::AtDisco).await?;
        Ok(Outcome::Unneeded)
    }

    /// Undoes a failed deploy of the stack, so that Docker can run it again. That is safe only if
    /// no task has run, because the cluster might otherwise have newer data than Docker.
    ///
    /// Returns true if the services were removed, and false if they stay because a task may have
    /// run. `before` is the status from before the deploy.
    pub async fn withdraw(
        &mut self,
        record: &mut TakenOver,
        before: &v1::Status,
    ) -> Result<bool, Failure> {
        if self.may_have_run(record, before).await? {
            return Ok(false);
        }
        // The deploy has stored a new version of the project's configuration. If the cluster's
        // leader has not loaded it yet, cancel it, so that it cannot start the services later.
        self.cancel_version(record, before).await?;

        // Stop the services that the project's files (`modules`) declare for this stack. Then check
        // again, because a task may have started meanwhile.
        let names = steps::stop_services(self.session, self.modules, self.stack).await?;
        if self.may_have_run(record, before).await? {
            selection::change(self.session, &names, Change::ServicesStart).await?;
            return Ok(false);
        }
        // Record that the newest data is Docker's again, and remove the services. The phase is
        // `Between`, because the stack now runs on neither side: Docker's containers have yet to be
        // restarted.
        let project = self.session.project()?;
        record.write(&mut self.session.client, &project, Phase::Between).await?;
        steps::remove_services(self.session, self.modules, self.stack).await.map(|()| true)
    }

    /// If the version that this move has stored was never loaded, replaces it with one that changes
    /// no service. Otherwise the leader would keep retrying it, and might start the services later.
    /// `before` is the status from before the deploy.
    async fn cancel_version(
        &mut self,
        record: &TakenOver,
        before: &v1::Status,
    ) -> Result<(), Failure> {
        let project = self.session.project()?;
        let script = script_of(&steps::status(self.session).await?, &project);
        if script.version == script.applied || script.version == script_of(before, &project).version
        {
            return Ok(());
        }
        apply::cancel_failed_version(self.session, self.modules.clone(), anchor(&record.stack))
            .await
    }

    /// Returns whether any task of the moved services may have run since the status `before`, and
    /// so may have written to their volumes. If the events cannot be read, assumes that one has.
    async fn may_have_run(
        &mut self,
        record: &TakenOver,
        before: &v1::Status,
    ) -> Result<bool, Failure> {
        let project = self.session.project()?;
        let names = Vec::from_iter(record.services.keys().map(|name| project.full_name(name)));
        let status = steps::status(self.session).await?;
        let last_event_id = before.events.iter().map(|event| event.id).max().unwrap_or(0);
        let query =
            Query::Events(v1::EventsQuery { after: last_event_id, limit: EVENTS_KEPT as u32 });
        Ok(match self.session.client.read(false, query).await {
            Ok(read_reply::Result::Events(new_events)) => {
                shows_a_run(&names, &status, &new_events.events)
            }
            _ => true,
        })
    }
}

/// Returns whether any task of `services` may have been started, and so may have written data.
///
/// `status` lists the current tasks. Tasks that are gone, such as those of a rolled-back version,
/// show only in the recent `events`.
pub fn shows_a_run(services: &[String], status: &v1::Status, events: &[v1::Event]) -> bool {
    // This matches the `services`, and their one-off containers from `disco run`.
    let is_moved = |name: &str| steps::is_service_or_its_run(name, services);
    let moved_services = status.services.iter().filter(|service| is_moved(&service.name));
    let tasks = Vec::from_iter(moved_services.flat_map(|service| &service.tasks));

    // The subject of a task's event is the task's id: its service's name, a dot and a suffix.
    let is_of_gone_task = |event: &v1::Event| {
        matches!(event.name.as_str(), "task.started" | "task.exited")
            && event.subject.rsplit_once('.').is_some_and(|(service, _)| is_moved(service))
            && tasks.iter().all(|task| task.id != event.subject)
    };

    // When in doubt, say yes. A full event log may have dropped entries. A removed service may
    // still have tasks (`ending_services`). A task on a lost node (`is_cut_off`) cannot report.
    let may_lack_events = events.len() >= EVENTS_KEPT;
    may_lack_events
        || events.iter().any(is_of_gone_task)
        || status.ending_services.iter().any(|name| is_moved(name))
        || tasks.iter().any(|task| task.has_run || selection::is_cut_off(task, status))
}
