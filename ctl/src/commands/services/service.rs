//! `disco service ls | inspect | scale | restart | update | accept | rollback | rm`: the services
//! that a project declares.

use super::update;
use crate::{
    args::table::ServiceCommand,
    cluster::{client::mismatched, neighbours, rollout},
    commands::session::ClusterSession,
    render::{json, services as screen},
    terminal::{
        compact,
        message::{Exit, Failure, FailureContext as _},
        names,
        progress::Progress,
        prompt::ask,
    },
};
use disco_model::{
    base::{codec, spelling::nearest},
    projects::project::ProjectName,
    refusal::RefusalReason,
    services::service::{ServiceSpec, service_of_one_off},
};
use proto::v1::{self, project_read::Query, project_write::Change, read_reply, write_request};
use std::{
    collections::BTreeMap,
    io::{IsTerminal as _, stderr},
};

pub async fn run(session: ClusterSession, command: ServiceCommand) -> Result<Exit, Failure> {
    match command {
        ServiceCommand::Ls { all, stale } => list(session, all, stale).await,
        ServiceCommand::Inspect { name, stale } => inspect(session, &name, stale).await,
        ServiceCommand::Scale { name, replicas, wait } => {
            scale(session, name, replicas, wait).await
        }
        ServiceCommand::Restart { name, wait } => restart(session, name, wait).await,
        ServiceCommand::Update { name, wait } => update(session, name, wait).await,
        ServiceCommand::Rollback { name, wait } => rollback(session, name, wait).await,
        ServiceCommand::Accept { name } => accept(session, &name).await,
        ServiceCommand::Rm { name, yes } => remove(session, name, yes).await,
    }
}

async fn list(mut session: ClusterSession, all: bool, stale: bool) -> Result<Exit, Failure> {
    let project = session.project()?;
    let mut status = session.client.status(stale).await.context("cannot list the services")?;
    session.remember(&status).await;
    status.services.retain(|service| all || project.owns(&service.name));
    if session.out.json {
        session.out.document(&status.services.iter().map(json::service).collect())?;
    } else {
        session.out.data(screen::table(&status.services, session.out.paint))?;
    }
    Ok(Exit::Done)
}

/// Runs `disco service inspect`: prints a service's status and its declaration. If the declaration
/// cannot be read, as with a monitoring certificate, prints only the status.
async fn inspect(mut session: ClusterSession, name: &str, stale: bool) -> Result<Exit, Failure> {
    let name = session.service_name(name).await?;
    let status = session
        .client
        .status(stale)
        .await
        .with_context(|| format!("cannot show service `{name}`"))?;
    let service = find(&status.services, &name)?;
    let spec = spec(&mut session, &name, stale).await;
    if let Err(failure) = &spec {
        session.out.say(failure.in_one_line());
    }
    let spec = spec.ok();
    if session.out.json {
        let mut document = json::service(service);
        screen::add_declared(&mut document, spec.as_ref());
        session.out.document(&document)?;
    } else {
        let paint = session.out.paint;
        session.out.data(screen::detail(service, spec.as_ref(), &status.nodes, paint))?;
    }
    Ok(Exit::Done)
}

/// Fetches the service's full declaration. With `stale`, a node may answer without asking the
/// leader.
///
/// The declaration can hold sensitive values, such as environment variables. It is therefore not
/// part of the cluster's status, which read-only users can see.
async fn spec(
    session: &mut ClusterSession,
    name: &str,
    stale: bool,
) -> Result<ServiceSpec, Failure> {
    let error_summary = "variables, mounts and checks are not shown";
    let project = ProjectName::from_full_name(name);
    let query = Query::ServiceSpec(project.short_name(name).into_owned());
    // `mismatched` is the error for a reply that is not what the request asked for.
    match session.client.look_up(stale, &project, query).await.context(error_summary)? {
        read_reply::Result::ServiceSpec(bytes) => {
            codec::decode(&bytes).map_err(|_| mismatched().failure(error_summary))
        }
        _ => Err(mismatched().failure(error_summary)),
    }
}

async fn scale(
    mut session: ClusterSession,
    name: String,
    replicas: u32,
    wait: bool,
) -> Result<Exit, Failure> {
    let name = session.service_name(&name).await?;
    let op = write_request::Op::ServiceScale(v1::ServiceScale { name: name.clone(), replicas });
    change(
        session,
        name.clone(),
        op,
        wait,
        &format!("cannot scale service `{name}`"),
        &format!("service {} is scaled to {replicas}", names::shown(&name)),
    )
    .await
}

async fn restart(mut session: ClusterSession, name: String, wait: bool) -> Result<Exit, Failure> {
    let name = session.service_name(&name).await?;
    let op = write_request::Op::ServiceRestart(v1::ServiceName { name: name.clone() });
    change(
        session,
        name.clone(),
        op,
        wait,
        &format!("cannot restart service `{name}`"),
        &format!("service {} is restarted", names::shown(&name)),
    )
    .await
}

/// Updates a service to its newest image. Without `name`, updates all of the project's services
/// that have an image.
async fn update(
    mut session: ClusterSession,
    name: Option<String>,
    wait: bool,
) -> Result<Exit, Failure> {
    let project = session.project()?;
    let status = session.client.status(false).await.context("cannot look for newer images")?;
    // Save the managers' current addresses, and renew our certificate if that is due.
    session.remember(&status).await;

    let is_all = name.is_none();
    let services = match name {
        Some(name) => {
            let service = find(&status.services, &session.service_name(&name).await?)?;
            if service.image_name.is_empty() {
                let failure = Failure::negative(format!("service `{}` has no image", service.name));
                return Err(failure
                    .because("it runs a program that is installed on the nodes")
                    .hint("`disco service restart` starts the program again"));
            }
            vec![service]
        }
        None => {
            let with_image = status
                .services
                .iter()
                .filter(|service| project.owns(&service.name) && !service.image_name.is_empty());
            // Skip the temporary services of one-off runs, such as `disco run` creates.
            with_image.filter(|service| service_of_one_off(&service.name).is_none()).collect()
        }
    };

    // An update starts new containers. Refuse it if another program writes to one of their bind
    // mounts. Also refuse it if the stack was moved between Docker and the cluster, and Docker has
    // the newer data.
    let updatable = services.iter().filter(|service| !(is_all && service.keeps_image));
    let names = Vec::from_iter(updatable.map(|service| service.name.clone()));
    neighbours::check_services(&mut session.client, &session.context, &status, &names).await?;
    update::run(session, &status, &services, is_all, wait).await
}

/// Runs `disco service accept`. The cluster normally expects new tasks of a service to listen on
/// the ports that its earlier tasks have used. This command lifts that expectation.
async fn accept(mut session: ClusterSession, name: &str) -> Result<Exit, Failure> {
    let name = session.service_name(name).await?;
    let error_summary = format!("cannot accept the ports of service `{name}`");
    require_service(&mut session, &name, &error_summary).await?;
    let change = Change::ServicesAccept(v1::ServiceNames { names: vec![name.clone()] });
    let reply = session
        .client
        .change(&ProjectName::from_full_name(&name), change)
        .await
        .context(&error_summary)?;
    session.changed(
        &reply,
        format!(
            "service {} no longer has to listen on the ports of its earlier tasks",
            names::shown(&name)
        ),
    )
}

async fn rollback(mut session: ClusterSession, name: String, wait: bool) -> Result<Exit, Failure> {
    let name = session.service_name(&name).await?;
    let op = write_request::Op::ServiceRollback(v1::ServiceName { name: name.clone() });
    change(
        session,
        name.clone(),
        op,
        wait,
        &format!("cannot roll back service `{name}`"),
        &format!("service {} has its previous version again", names::shown(&name)),
    )
    .await
}

/// Sends `op`, which changes the service with the full `name`, and prints `success_message`. With
/// `wait`, first waits for the rollout, including that of the services that restart with it.
/// `error_summary` is the first line of an error.
async fn change(
    mut session: ClusterSession,
    name: String,
    op: write_request::Op,
    wait: bool,
    error_summary: &str,
    success_message: &str,
) -> Result<Exit, Failure> {
    let progress = Progress::new(session.out);

    // Refuse if another container already runs this service on the same bind mount, because two
    // writers can destroy the data. Skip that check when scaling, because scaling down may be how
    // the user removes such a writer. `status(false)` forbids a stale answer.
    if !matches!(op, write_request::Op::ServiceScale(_)) {
        let status = session.client.status(false).await.context(error_summary)?;
        let names = std::slice::from_ref(&name);
        neighbours::check_services(&mut session.client, &session.context, &status, names).await?;
    }

    let reply = match session.client.write(op).await {
        Ok(reply) => reply,
        // Look the name up, to fail with an error that suggests a similar name.
        Err(error) if error.is_not_found() => {
            require_service(&mut session, &name, error_summary).await?;
            return Err(error.failure(error_summary));
        }
        Err(error) => return Err(error.failure(error_summary)),
    };

    let status = if wait {
        Some(wait_for_rollout(&mut session, name, &progress).await?)
    } else {
        // The command has already succeeded, so ignore an error here.
        session.client.status(false).await.ok()
    };
    // Refresh the managers' addresses and our certificate in the project folder.
    if let Some(status) = status {
        session.remember(&status).await;
    }

    // Print the result of the successful write.
    session.changed(&reply, success_message)
}

/// Waits for the rollout of the service `name`, and of the services that restart with it. Returns
/// the final status.
async fn wait_for_rollout(
    session: &mut ClusterSession,
    name: String,
    progress: &Progress,
) -> Result<v1::Status, Failure> {
    let status = session.client.status(false).await.context("cannot read the cluster's status")?;
    let mut names = vec![name];
    names.extend(rollout::scope::restarted_with(&status, &names));
    rollout::until_rolled(&mut session.client, &names, |line| progress.line(line)).await
}

async fn remove(mut session: ClusterSession, name: String, yes: bool) -> Result<Exit, Failure> {
    let name = session.project()?.full_name(&name);
    let error_summary = format!("cannot remove service `{name}`");
    let service = require_service(&mut session, &name, &error_summary).await?;
    let tasks = service.tasks.iter().filter(|task| task.wanted).count();
    if !ask(session.out, yes, &format!("Remove service `{name}` and stop its tasks ({tasks})?"))
        .await?
    {
        return Err(Failure::negative("nothing was removed"));
    }
    let op = write_request::Op::ServiceRemove(v1::ServiceName { name: name.clone() });
    let reply = session.client.write(op).await.context(&error_summary)?;
    session.changed(
        &reply,
        format!("service {} is removed; its tasks are stopping", names::shown(&name)),
    )
}

/// Improves a node's "no such task" error if the service does not exist. It names a Compose file
/// that cannot be read, or in compact output suggests another spelling. `name` is the full name of
/// a service or task.
pub async fn or_misspelt(session: &mut ClusterSession, name: &str, failure: Failure) -> Failure {
    if !failure.is_not_found() {
        return failure;
    }
    let Ok(status) = session.client.status(false).await else { return failure };

    // Only the Compose file says that `db` stands for `shop-db`.
    let service = name.split_once('.').map_or(name, |(service, _)| service);
    if find(&status.services, service).is_err()
        && let Some(unreadable) = session.reason_files_are_unreadable()
    {
        return unreadable;
    }
    if !compact::is_on() || service != name {
        return failure;
    }

    // If the user has given `disco cp` a volume's name, keep the node's error, which explains how
    // to name a volume.
    let short = ProjectName::from_full_name(name).short_name(name).into_owned();
    if status.volumes.iter().any(|volume| volume.name.ends_with(&short)) {
        return failure;
    }
    find(&status.services, name).err().unwrap_or(failure)
}

/// Returns the status of the service with the full `name`, or an error that suggests a similar
/// name.
async fn require_service(
    session: &mut ClusterSession,
    name: &str,
    error_summary: &str,
) -> Result<v1::Service, Failure> {
    let status = session.client.status(false).await.context(error_summary)?;
    let service = find(&status.services, name)?.clone();
    session.remember(&status).await;
    Ok(service)
}

/// Finds a service by its full name.
///
/// # Errors
/// There is no service with this name. The error suggests the most similar name.
pub fn find<'a>(services: &'a [v1::Service], name: &str) -> Result<&'a v1::Service, Failure> {
    services.iter().find(|s| s.name == name).ok_or_else(|| no_such_service(services, name))
}

/// Returns the error for an unknown service `name`, and suggests a similar name if there is one.
fn no_such_service(services: &[v1::Service], name: &str) -> Failure {
    let project = ProjectName::from_full_name(name);
    let short = project.short_name(name);
    let in_project = services.iter().filter(|service| project.owns(&service.name));

    // Some commands display `shop-web` as just `web`. `names::shown` follows that process-wide
    // setting. If it shortens any name, use short names in the error and the suggestion too.
    let is_shortened =
        in_project.clone().any(|service| names::shown(&service.name) != service.name);
    let failure = Failure::negative(format!(
        "there is no service `{}`",
        crate::terminal::text::plain(if is_shortened { &short } else { name })
    ))
    .not_found(Some(RefusalReason::NoService { service: name.into() }));
    let suggestion = if is_shortened {
        // Compare with the project's short names.
        names::likeliest(&short, in_project.map(|service| names::shown(&service.name)))
    } else if stderr().is_terminal()
        && let Some(suggestion) = with_similar_end(&short, in_project)
    {
        // For a person at a terminal, also match the ends of names: `wbe` finds `shop-web`.
        Some(suggestion)
    } else {
        // Compare with the full names of all services, by edit distance.
        nearest(name, services.iter().map(|s| s.name.clone()))
    };
    match suggestion {
        Some(suggestion) => failure.hint(format!("did you mean `{suggestion}`?")),
        None => failure.hint("`disco service ls` lists them"),
    }
}

/// Suggests a Compose service whose name ends in something like `typed`, such as `shop-web` for
/// `wbe`.
fn with_similar_end<'a>(
    typed: &str,
    services: impl Iterator<Item = &'a v1::Service>,
) -> Option<String> {
    let mut by_end = BTreeMap::new();
    for service in services.filter(|service| service.of_compose) {
        for (at, _) in service.name.match_indices('-') {
            by_end.insert(service.name[at + 1..].to_owned(), service.name.clone());
        }
    }
    let end = names::likeliest(typed, by_end.keys().cloned())?;
    by_end.remove(&end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_service_is_reported_with_the_most_similar_one() {
        let services: Vec<v1::Service> = ["web", "worker"]
            .map(|name| v1::Service { name: name.into(), ..Default::default() })
            .into();
        assert_eq!(find(&services, "web").map(|s| s.name.as_str()), Ok("web"));
        for (wanted, hint) in [
            ("wbe", "did you mean `web`?"),
            ("wroker", "did you mean `worker`?"),
            ("database", "`disco service ls` lists them"),
        ] {
            let expected = Failure::negative(format!("there is no service `{wanted}`"))
                .hint(hint)
                .not_found(Some(RefusalReason::NoService { service: wanted.into() }));
            assert_eq!(find(&services, wanted), Err(expected));
        }
    }
}
