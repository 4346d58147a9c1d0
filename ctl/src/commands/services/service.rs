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
    services::service::{ServiceSpec, single_of},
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
        session.out.data(screen::table(&status.services, &status.nodes, session.out.paint))?;
    }
    Ok(Exit::Done)
}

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

/// Fetches the service's declaration. The status omits it, because monitoring certificates may read
/// the status.
async fn spec(
    session: &mut ClusterSession,
    name: &str,
    stale: bool,
) -> Result<ServiceSpec, Failure> {
    let what = "variables, mounts and checks are not shown";
    let project = ProjectName::of(name);
    let query = Query::ServiceSpec(project.short_name(name).into_owned());
    match session.client.look_up(stale, &project, query).await.context(what)? {
        read_reply::Result::ServiceSpec(bytes) => {
            codec::decode(&bytes).map_err(|_| mismatched().failure(what))
        }
        _ => Err(mismatched().failure(what)),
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
        &format!("service {name} is scaled to {replicas}"),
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
        &format!("service {name} is restarted"),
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
    session.remember(&status).await;

    let names = match name {
        Some(name) => {
            let service = find(&status.services, &session.service_name(&name).await?)?;
            if service.image_name.is_empty() {
                let failure = Failure::negative(format!("service `{}` has no image", service.name));
                return Err(failure
                    .because("it runs a program that is installed on the nodes")
                    .hint("`disco service restart` starts the program again"));
            }
            vec![service.name.clone()]
        }
        None => {
            let own = status
                .services
                .iter()
                .filter(|service| project.owns(&service.name) && !service.image_name.is_empty());
            own.map(|service| service.name.clone())
                .filter(|name| single_of(name).is_none())
                .collect()
        }
    };

    neighbours::check_services(&mut session.client, &session.context, &status, &names).await?;
    update::run(session, names, wait).await
}

async fn accept(mut session: ClusterSession, name: &str) -> Result<Exit, Failure> {
    let name = session.service_name(name).await?;
    let cannot = format!("cannot accept the ports of service `{name}`");
    known(&mut session, &name, &cannot).await?;
    let change = Change::ServicesAccept(v1::ServiceNames { names: vec![name.clone()] });
    let reply = session.client.change(&ProjectName::of(&name), change).await.context(&cannot)?;
    session.changed(
        &reply,
        format!("service {name} no longer has to listen on the ports of its earlier tasks"),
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
        &format!("service {name} has its previous version again"),
    )
    .await
}

async fn change(
    mut session: ClusterSession,
    name: String,
    op: write_request::Op,
    wait: bool,
    cannot: &str,
    words: &str,
) -> Result<Exit, Failure> {
    let progress = Progress::new(session.out);

    // Check for a second writer, except when scaling: scaling down may be how the user removes that
    // writer.
    if !matches!(op, write_request::Op::ServiceScale(_)) {
        let status = session.client.status(false).await.context(cannot)?;
        let names = std::slice::from_ref(&name);
        neighbours::check_services(&mut session.client, &session.context, &status, names).await?;
    }

    let reply = match session.client.write(op).await {
        Ok(reply) => reply,
        // There is no such service: read the status to suggest the most similar name.
        Err(error) if error.is_not_found() => {
            known(&mut session, &name, cannot).await?;
            return Err(error.failure(cannot));
        }
        Err(error) => return Err(error.failure(cannot)),
    };

    let status = match wait {
        true => {
            let status =
                session.client.status(false).await.context("cannot read the cluster's status")?;
            let mut names = vec![name];
            names.extend(rollout::scope::restarted_with(&status, &names));
            Some(
                rollout::until_rolled(&mut session.client, &names, |words| progress.line(words))
                    .await?,
            )
        }
        // The command has already succeeded, so ignore an error here. The status is read only so
        // that `remember` can update the folder's files.
        false => session.client.status(false).await.ok(),
    };
    if let Some(status) = status {
        session.remember(&status).await;
    }
    session.changed(&reply, words)
}

async fn remove(mut session: ClusterSession, name: String, yes: bool) -> Result<Exit, Failure> {
    let name = session.project()?.full_name(&name);
    let cannot = format!("cannot remove service `{name}`");
    let service = known(&mut session, &name, &cannot).await?;
    let tasks = service.tasks.iter().filter(|t| t.wanted).count();
    if !ask(session.out, yes, &format!("Remove service `{name}` and stop its tasks ({tasks})?"))
        .await?
    {
        return Err(Failure::negative("nothing was removed"));
    }
    let op = write_request::Op::ServiceRemove(v1::ServiceName { name: name.clone() });
    let reply = session.client.write(op).await.context(&cannot)?;
    session.changed(&reply, format!("service {name} is removed; its tasks are stopping"))
}

/// In compact output, replaces a node's "no such task" error with a spelling suggestion if the
/// service does not exist. `name` is the full name of a service or task.
pub async fn or_misspelt(session: &mut ClusterSession, name: &str, failure: Failure) -> Failure {
    if !compact::is_on() || !failure.is_not_found() || name.contains('.') {
        return failure;
    }
    let Ok(status) = session.client.status(false).await else { return failure };
    // If `cp` gets a volume, the node says how to name that.
    let short = ProjectName::of(name).short_name(name).into_owned();
    if status.volumes.iter().any(|volume| volume.name.ends_with(&short)) {
        return failure;
    }
    find(&status.services, name).err().unwrap_or(failure)
}

async fn known(
    session: &mut ClusterSession,
    name: &str,
    cannot: &str,
) -> Result<v1::Service, Failure> {
    let status = session.client.status(false).await.context(cannot)?;
    let service = find(&status.services, name)?.clone();
    session.remember(&status).await;
    Ok(service)
}

/// Finds a service by its full name.
///
/// # Errors
/// There is no service with this name. The error suggests the most similar name.
pub fn find<'a>(services: &'a [v1::Service], name: &str) -> Result<&'a v1::Service, Failure> {
    services.iter().find(|s| s.name == name).ok_or_else(|| {
        let project = ProjectName::of(name);
        let short = project.short_name(name);
        let own = services.iter().filter(|service| project.owns(&service.name));
        let is_shortened = own.clone().any(|service| names::shown(&service.name) != service.name);
        let failure = Failure::negative(format!(
            "there is no service `{}`",
            crate::terminal::text::plain(if is_shortened { &short } else { name })
        ))
        .not_found(Some(RefusalReason::NoService { service: name.into() }));
        let near = if is_shortened {
            names::likeliest(&short, own.map(|service| names::shown(&service.name)))
        } else if stderr().is_terminal()
            && let Some(near) = with_similar_end(&short, own)
        {
            Some(near)
        } else {
            nearest(name, services.iter().map(|s| s.name.clone()))
        };
        match near {
            Some(near) => failure.hint(format!("did you mean `{near}`?")),
            None => failure.hint("`disco service ls` lists them"),
        }
    })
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
