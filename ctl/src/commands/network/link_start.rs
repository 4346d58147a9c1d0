//! `disco link -i IMAGE -n NAME`: starts a service with links to services and to Docker's
//! containers.

use crate::{
    cluster::{docker, rollout},
    commands::{projects::eval::evaluate, session::ClusterSession},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        progress::Progress,
        text::plain,
    },
};
use disco_model::{network::link::link_variable, projects::project::ProjectName};
use proto::v1;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Runs `disco link -i IMAGE -n NAME`: creates the service `name` from `image`, with `links` to
/// services or Docker containers. The service lasts only until the next `disco apply`, so the
/// command prints the declarations to add to cluster.js.
pub async fn run(
    session: &mut ClusterSession,
    name: &str,
    image: &str,
    links: &[v1::LinkChange],
    wait: bool,
) -> Result<Exit, Failure> {
    let project = session.project()?;
    let what = format!("cannot start `{}`", plain(name));
    let refused = |reason: String| Failure::negative(what.as_str()).because(plain(&reason));
    let status = session.client.status(false).await.context(&what)?;
    let find_service =
        |name: &str| status.services.iter().find(|service| service.name == project.full_name(name));
    if find_service(name).is_some() {
        return Err(refused("a service has this name".into())
            .hint("`disco link -t LINK SERVICE` adds a link to it"));
    }

    // Resolve each link's target. A Docker container gets an external service that represents it.
    let containers = docker::containers(&mut session.client, &status).await?;
    let mut spec = json!({ "image": image });
    let mut external_services = BTreeMap::<String, Value>::new();
    for link in links {
        let resolved = project.short_name(&session.service_name(&link.target).await?).to_string();
        let mut target =
            if find_service(&resolved).is_some() { resolved } else { link.target.clone() };
        if find_service(&target).is_none() {
            let (node, container) = find_container(&containers, &target)
                .map_err(|reason| refused(reason).hint("`disco list` shows what runs"))?;
            // The external service is named after the container, with `-` for each dot. That name
            // must be free, or belong to a service that already represents this container.
            target = target.replace('.', "-");
            if target == name
                || find_service(&target)
                    .is_some_and(|other| !docker::stands_for(other, node, container))
            {
                return Err(refused(format!(
                    "the container `{}` needs the service name `{target}`, which is taken",
                    link.target
                )));
            }
            let ports = linked_ports(links, &link.target);
            if find_service(&target).is_none() {
                external_services.insert(target.clone(), json!({ "external": { "docker": link.target, "node": node.name }, "ports": ports }));
            }
        }
        // If the link names a port, pass it to the new service in an environment variable.
        link.port.iter().for_each(|port| {
            spec["env"][link_variable(&link.name, "PORT")] = port.to_string().into()
        });
        spec["links"][&link.name] = target.into();
    }

    let declarations =
        external_services.iter().map(|(name, spec)| (name.as_str(), spec)).chain([(name, &spec)]);
    let calls: Vec<String> = declarations
        .map(|(name, spec)| format!("cluster.service({}, {spec})", json!(name)))
        .collect();
    create_services(session, &project, &calls, &external_services, &what).await?;
    if wait {
        let progress = Progress::new(session.out);
        rollout::until_rolled(&mut session.client, &[project.full_name(name)], |message| {
            progress.line(message)
        })
        .await?;
    }

    if session.out.json {
        session
            .out
            .document(&json!({ "service": project.full_name(name), "declarations": calls }))?;
    } else {
        session.out.say(format!(
            "{name} exists until the next `disco apply`; to keep it, add this to configure() in \
             cluster.js:"
        ));
        session.out.data(calls.join(";\n") + ";\n")?;
    }
    Ok(Exit::Done)
}

/// Creates services by having the leader evaluate `calls`, which are JavaScript statements like
/// those in cluster.js. If one fails, removes the services that were already created.
///
/// `calls` has one entry for each of the `external_services`, in the same order, and then one for
/// the new service. `what` is the first line of an error.
async fn create_services(
    session: &mut ClusterSession,
    project: &ProjectName,
    calls: &[String],
    external_services: &BTreeMap<String, Value>,
    what: &str,
) -> Result<(), Failure> {
    for (created_count, call) in calls.iter().enumerate() {
        if let Err(failure) = evaluate(&mut session.client, project, call).await {
            for name in external_services.keys().take(created_count) {
                evaluate(
                    &mut session.client,
                    project,
                    &format!("cluster.service({}).remove()", json!(name)),
                )
                .await?;
            }
            return Err(Failure::negative(what).because(plain(&failure.in_one_line())));
        }
    }
    Ok(())
}

/// Returns the distinct ports that `links` name for `target`, in ascending order.
fn linked_ports(links: &[v1::LinkChange], target: &str) -> Vec<u32> {
    let mut ports = Vec::from_iter(
        links.iter().filter(|other| other.target == target).filter_map(|other| other.port),
    );
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// Finds the only Docker container called `name`, and its node. The caller has found no service of
/// that name, which the error message mentions too.
fn find_container<'a>(
    containers: &'a docker::Containers,
    name: &str,
) -> Result<(&'a v1::Node, &'a v1::DockerContainer), String> {
    let mut named = containers.all.iter().filter(|(_, container)| container.name == name);
    let why_list_is_incomplete = containers.gaps.first();
    match (named.next(), named.next(), why_list_is_incomplete) {
        (Some((node, container)), None, _) => Ok((node, container)),
        (Some(_), Some(_), _) => Err(format!(
            "several nodes have a container `{name}`: declare a service with `external.node` for \
             it"
        )),
        (None, _, Some(reason)) => Err(format!("there is no service `{name}`, and {reason}")),
        (None, _, None) => Err(format!("there is no service or container `{name}`")),
    }
}
