//! `disco ps`: lists tasks.

use crate::commands::projects::selection;
use crate::{
    args::table::PsArgs,
    commands::{cluster::status::public, session::ClusterSession},
    render::{devices, json, services::task_list},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        text::plain,
    },
};
use disco_model::services::service::is_detached;
use proto::v1;

/// Runs `disco ps`: lists the tasks of the selected services. Depending on the flags, prints
/// service names, one JSON object per task as Compose does, a JSON document, task ids, or a table
/// followed by the public addresses.
pub async fn run(session: &mut ClusterSession, args: &PsArgs) -> Result<Exit, Failure> {
    // Report a broken cluster.js before any request.
    session.project()?;
    let status = session.client.status(args.stale).await.context("cannot list the services")?;
    show(session, args, status).await
}

/// Does the work of [`run`] for a caller that has just read the cluster's status.
pub async fn show(
    session: &mut ClusterSession,
    args: &PsArgs,
    cluster_status: v1::Status,
) -> Result<Exit, Failure> {
    let quiet = args.quiet;
    let project = session.project()?;
    let folder_modules = session.declared();
    let mut status = selection::narrow(session, cluster_status.clone(), &args.services).await?;
    let out = session.out;

    if !args.states.is_empty() {
        status.services.iter_mut().for_each(|service| {
            service.tasks.retain(|task| args.states.iter().any(|state| state == state_of(task)))
        });
        status.services.retain(|service| !service.tasks.is_empty());
    }

    // The service's name in the Compose file, without the stack's prefix.
    let compose_name = |service: &v1::Service| {
        let name = project.short_name(&service.name);
        plain(
            folder_modules
                .stack_services
                .get(&*name)
                .and_then(|stack| name.get(stack.len() + 1..))
                .unwrap_or(&name),
        )
    };

    if args.names {
        status.services.retain(|service| !is_detached(&service.name));
        out.data(
            status.services.iter().map(|service| compose_name(service) + "\n").collect::<String>(),
        )?;
    } else if args.lines {
        for (service, task) in status
            .services
            .iter()
            .flat_map(|service| service.tasks.iter().map(move |task| (service, task)))
        {
            let code = task.exit_code.or(task.exit_signal.map(|signal| 128 + signal)).unwrap_or(0);
            out.line(&serde_json::json!({
                "ID": task.id, "Name": task.id, "Project": project.name(), "Service": compose_name(service), "Image": service.image_name,
                "State": state_of(task), "Health": task.health, "ExitCode": code,
            }))?;
        }
    } else if out.json {
        out.document(&status.services.iter().map(json::service).collect())?;
    } else if quiet {
        out.data(
            status
                .services
                .iter()
                .flat_map(|service| &service.tasks)
                .filter(|task| args.all || !args.states.is_empty() || state_of(task) != "exited")
                .map(|task| plain(&task.id) + "\n")
                .collect::<String>(),
        )?;
    } else {
        // A service's address depends on which other services are public, so use the unfiltered
        // status.
        let addresses = public(session, &cluster_status)
            .await
            .only(&selection::names(&status))
            .screen(None, out.paint);
        let mut text = String::new();
        if args.summarizes_devices {
            text = devices::summarize_tasks(&mut status.services);
        }
        if text.is_empty() || !status.services.is_empty() {
            text.insert_str(0, &task_list(&status.services, &status.nodes, &project, out.paint));
        }
        out.data(text + &addresses)?;
    }
    Ok(Exit::Done)
}

/// Returns the task's state in Docker's terms.
pub fn state_of(task: &v1::Task) -> &'static str {
    match task.pid {
        1.. => "running",
        _ if !selection::may_run(task) => "exited",
        _ if task.restarts > 0 => "restarting",
        _ => "created",
    }
}
