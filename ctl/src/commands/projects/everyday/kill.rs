//! `disco kill`: sends a signal to the tasks of services.

use super::start_stop;
use crate::commands::projects::selection;
use crate::{
    cluster::rollout::scope,
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names::{joined, shown},
    },
};
use disco_model::services::service::is_detached;
use proto::v1::{self, exec_input::Input, exec_output::Output, project_write::Change};

const SIGKILL: u32 = 9;

/// Runs `disco kill`: sends `signal` to the running tasks of the services in `service_args`, or of
/// the whole project if it is empty. SIGKILL also marks the services as stopped, and waits until
/// their tasks are gone.
pub async fn run(
    mut session: ClusterSession,
    service_args: &[String],
    signal: u32,
) -> Result<Exit, Failure> {
    let status =
        selection::status_including_detached_runs(&mut session, service_args, false).await?;
    let mut reply = v1::WriteReply::default();

    // Mark the services as stopped first, or the cluster would restart the killed tasks.
    if signal == SIGKILL {
        let mut names = selection::names(&status);

        // Do not stop a running container of `disco run --detach`: that would remove it before the
        // signal arrives.
        let has_process = |name: &String| {
            scope::find(&status, name)
                .is_some_and(|service_status| service_status.tasks.iter().any(|task| task.pid != 0))
        };
        names.retain(|name| !(is_detached(name) && has_process(name)));
        reply = selection::change(&mut session, &names, Change::ServicesStop).await?;
    }

    for task in
        status.services.iter().flat_map(|service| &service.tasks).filter(|task| task.pid != 0)
    {
        match send(&mut session, &task.id, signal).await {
            Ok(()) => session.out.say(format!("sent the signal {signal} to {}", shown(&task.id))),
            // Ignore the error: the task may have exited already because its service was stopped
            // above. The wait below checks that it is gone.
            Err(_) if signal == SIGKILL => {}
            Err(failure) => return Err(failure),
        }
    }
    if signal != SIGKILL {
        return Ok(Exit::Done);
    }

    let names = selection::names(&status);
    start_stop::until_stopped(&mut session, &status).await?;
    session.changed(&reply, format!("stopped {}", joined(&names)))
}

/// Sends `signal` to a task's main process, as a special form of an `exec` request.
async fn send(session: &mut ClusterSession, task: &str, signal: u32) -> Result<(), Failure> {
    let error_context = format!("cannot send a signal to {task}");

    // A request with a signal starts no program, so the command is only a placeholder.
    let start = v1::ExecStart {
        task: task.into(),
        command: vec!["false".into()],
        signal: Some(signal),
        ..Default::default()
    };
    let (_open, inputs) = async_channel::bounded(1);
    let mut outputs =
        session.client.exec(Input::Start(start), inputs).await.context(&error_context)?;
    match outputs.message().await {
        Ok(Some(v1::ExecOutput { output: Some(Output::ExitCode(0)) })) => Ok(()),
        Ok(_) => Err(Failure::negative(error_context).because("its node has not confirmed it")),
        Err(status) => Err(Failure::negative(error_context).because_of(&status)),
    }
}
