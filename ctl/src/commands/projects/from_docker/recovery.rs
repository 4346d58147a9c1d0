//! What follows a failed move. Docker runs the stack again, if it is certain that no task has touched
//! the data.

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
use disco_model::{base::limits::EVENTS_KEPT, services::service::single_of};
use proto::v1::{self, project_write::Change, read_reply, read_request::Query};

pub fn after_start(failure: Failure) -> Failure {
    failure.hint(
        "Disco has the newest data now: correct this and run `disco up`, or go back with `disco \
         down --to-docker`",
    )
}

impl Move<'_> {
    /// Restarts the stack in Docker after a failure while Docker still has the data, and returns
    /// the error to report. `stopping` lists containers that may still be shutting down, and must
    /// stop before they can be started.
    pub async fn resume(
        &mut self,
        record: &mut TakenOver,
        stopping: &[Vec<&Container>],
        failure: Failure,
    ) -> Failure {
        let verb = if record.containers.iter().any(|it| it.runs) { "runs" } else { "has" };
        self.progress.line("giving the stack back to Docker");
        let resumed = async {
            if docker::cancel_copy(&self.host).await.is_err() {
                self.host.log_in_again().await?;
                docker::cancel_copy(&self.host).await?;
            }
            // If it fails again, the others must start nevertheless.
            let _ = docker::stop(&self.host, stopping).await;
            steps::resume_docker(self.session, &self.host, record).await
        };
        match resumed.await {
            Ok(()) => (failure
                .inside(format!("the move has failed, and Docker {verb} the stack again")))
            .hint("correct this, and repeat the command"),
            Err(other) => (failure.because(other.in_one_line()))
                .hint("Docker has all data; `disco down --to-docker` starts the stack there"),
        }
    }

    /// Handles a stack that Docker does not have. If Docker had its newest data, the user must
    /// accept the loss before the stack can run here again.
    pub async fn go_on_without_docker(
        &mut self,
        earlier: Option<TakenOver>,
        missing: Failure,
    ) -> Result<Outcome, Failure> {
        let Some(mut record) = earlier.filter(|record| !record.has_data()) else {
            return Ok(Outcome::NotFound(missing));
        };

        let status = steps::status(self.session).await?;
        let mut other_nodes = status.nodes.iter().filter(|node| node.id != self.host.node.id);
        // The data is not gone if the person has only named the wrong place.
        if other_nodes.any(|node| node.id == record.node)
            || self.args.project.as_ref().is_some_and(|name| *name != record.docker_project)
        {
            return Ok(Outcome::NotFound(missing));
        }

        if self.args.accepted.iter().all(|word| word != "loss") {
            return Ok(Outcome::NotFound(missing.hint(
                "if `docker compose ls -a` shows it under another name, add --docker-project; if its \
                 data is gone for good, `--accept loss` starts the stack on the older data here",
            )));
        }

        let project = self.session.project()?;
        self.session.out.say(format!("warning: {}", missing.in_one_line()));
        for name in record.volumes.iter().map(|copied| &copied.name) {
            if find_volume(&status, &project.full_name(name)).is_none() {
                self.session.out.say(format!("warning: volume {name} begins EMPTY"));
            }
        }
        let question = format!("Run `{}` WITHOUT what it has written in Docker?", record.stack);
        if !ask(self.session.out, self.yes, &question).await? {
            return Ok(Outcome::Declined);
        }

        record.node.clone_from(&self.host.node.id);
        record.write(&mut self.session.client, &project, Phase::AtDisco).await?;
        Ok(Outcome::Unneeded)
    }

    /// Removes the services unless one of them may have run, and returns whether it did. `before`
    /// is the status from before they were deployed.
    pub async fn withdraw(
        &mut self,
        record: &mut TakenOver,
        before: &v1::Status,
    ) -> Result<bool, Failure> {
        if self.may_have_run(record, before).await? {
            return Ok(false);
        }
        self.cancel_version(record, before).await?;
        let names = steps::stop_services(self.session, self.modules, self.stack).await?;
        if self.may_have_run(record, before).await? {
            selection::change(self.session, &names, Change::ServicesStart).await?;
            return Ok(false);
        }
        let project = self.session.project()?;
        record.write(&mut self.session.client, &project, Phase::Between).await?;
        steps::remove_services(self.session, self.modules, self.stack).await.map(|()| true)
    }

    /// Replaces a version whose script has failed with one that changes no service, so that the
    /// leader stops retrying it.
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

    async fn may_have_run(
        &mut self,
        record: &TakenOver,
        before: &v1::Status,
    ) -> Result<bool, Failure> {
        let project = self.session.project()?;
        let names = Vec::from_iter(record.services.keys().map(|name| project.full_name(name)));
        let status = steps::status(self.session).await?;
        let after = before.events.iter().map(|event| event.id).max().unwrap_or(0);
        let query = Query::Events(v1::EventsQuery { after, limit: EVENTS_KEPT as u32 });
        Ok(match self.session.client.read(false, query).await {
            Ok(read_reply::Result::Events(since)) => shows_a_run(&names, &status, &since.events),
            _ => true,
        })
    }
}

/// Whether a task of these services may have run. Tasks that are gone, such as those of a migration
/// or a rolled-back version, show only in the events.
pub fn shows_a_run(services: &[String], status: &v1::Status, events: &[v1::Event]) -> bool {
    let is_own = |name: &str| services.iter().any(|own| own == single_of(name).unwrap_or(name));
    let own = status.services.iter().filter(|service| is_own(&service.name));
    let tasks = Vec::from_iter(own.flat_map(|service| &service.tasks));
    let is_of_gone_task = |event: &v1::Event| {
        matches!(event.name.as_str(), "task.started" | "task.exited")
            && event.subject.rsplit_once('.').is_some_and(|(service, _)| is_own(service))
            && tasks.iter().all(|task| task.id != event.subject)
    };
    let may_lack_events = events.len() >= EVENTS_KEPT;
    may_lack_events
        || events.iter().any(is_of_gone_task)
        || status.ending_services.iter().any(|name| is_own(name))
        || tasks.iter().any(|task| task.has_run || selection::is_cut_off(task, status))
}
