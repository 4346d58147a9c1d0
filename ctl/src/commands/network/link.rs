//! `disco link ls | add | rm | why`: shows and changes the links between services, and explains why
//! a link does not work.

use crate::{
    args::table::LinkCommand,
    cluster::rollout,
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names,
        progress::Progress,
        table::Table,
        text::plain,
    },
};
use disco_model::projects::project::ProjectName;
use proto::v1;
use serde_json::{Value, json};

pub async fn run(mut session: ClusterSession, command: LinkCommand) -> Result<Exit, Failure> {
    match command {
        LinkCommand::Ls => list(&mut session).await,
        LinkCommand::Why { service, target } => why(&mut session, &service, &target).await,
        LinkCommand::Change { service, links, wait } => {
            change(&mut session, &service, links, wait).await
        }
        LinkCommand::Start { name, image, links, wait } => {
            super::link_start::run(&mut session, &name, &image, &links, wait).await
        }
    }
}

async fn usage(session: &mut ClusterSession) -> Result<v1::UsageReply, Failure> {
    session.client.usage_with_devices("").await.context("cannot ask the nodes about their links")
}

fn links(usage: &v1::UsageReply) -> impl Iterator<Item = (&v1::NodeUsage, &v1::LinkUsage)> {
    usage.nodes.iter().flat_map(|node| node.links.iter().map(move |link| (node, link)))
}

/// Runs `disco link ls`: lists the links between services on each node, with their connection
/// counts.
async fn list(session: &mut ClusterSession) -> Result<Exit, Failure> {
    let usage = usage(session).await?;
    if session.out.json {
        session.out.document(&links(&usage).map(|(node, link)| to_json(node, link)).collect())?;
    } else {
        session.out.data(
            table(links(&usage))
                .render(|heading| session.out.paint.dim(heading), |_, cell| cell.to_owned()),
        )?;
    }
    Ok(Exit::Done)
}

/// Runs `disco link why`: explains for each node whether `service` can reach the service or host
/// name `name`. The exit code reports success only if, on every node, the target has a task that
/// listens and connections are not failing.
async fn why(session: &mut ClusterSession, service: &str, name: &str) -> Result<Exit, Failure> {
    let project = session.project()?;
    // Fetch the nodes' statistics, which include their connections between services.
    let usage = usage(session).await?;
    let service = session.service_name(service).await?;
    let target = project.full_name(name);
    // The status only helps to resolve `name`, so it may be stale (`true`), or even unavailable.
    let status = session.client.status(true).await;
    // Pick each node's statistics for the link from `service` to the service `target`. If there are
    // none, `find` tries `name` as the name of a link or as a network alias.
    let reports = find(
        status.as_ref().map_or(&[], |status| &status.services),
        &usage,
        &service,
        name,
        &target,
    );

    if reports.is_empty() {
        // The missing status may be why nothing was found, so report that error first.
        status.context("cannot ask for the services")?;
        let service = plain(&service);
        let target = plain(&target);
        let failure =
            Failure::negative(format!("no running task of `{service}` has a link to `{target}`"));
        return Err(failure.hint(format!(
            "declare it in cluster.js with `links: [\"{target}\"]`, and look at `disco status`"
        )));
    }

    if session.out.json {
        session.out.document(&reports.iter().map(|(node, link)| to_json(node, link)).collect())?;
    } else {
        session.out.data(
            reports.iter().map(|(node, link)| reason(&node.name, link) + "\n").collect::<String>(),
        )?;
    }

    // `ports` lists the ports on which the target listens.
    let works = reports
        .iter()
        .all(|(_, link)| link.tasks > 0 && !link.ports.is_empty() && link.failing_ms.is_none());
    Ok(if works { Exit::Done } else { Exit::No })
}

/// Returns what each node of `service` knows about its connections to the service `target`. If no
/// node knows any, tries `name`, which is what the user typed, as the name of a link and then as an
/// alias on a shared network.
fn find<'a>(
    services: &[v1::Service],
    usage: &'a v1::UsageReply,
    service: &str,
    name: &str,
    target: &str,
) -> Vec<(&'a v1::NodeUsage, v1::LinkUsage)> {
    let declared = |name: &str| {
        services
            .iter()
            .find(|candidate| candidate.name == name)
            .and_then(|candidate| Some((candidate, candidate.network.as_ref()?)))
    };

    // A service that uses another service's network has its links listed under that owner.
    let owner = |name: &str| {
        declared(name)
            .map(|(_, network)| network.owner.as_str())
            .filter(|owner| !owner.is_empty())
            .unwrap_or(name)
            .to_owned()
    };
    let service = owner(service);
    let caller = declared(&service);
    let is_shared = |theirs: &v1::Membership| {
        caller.is_some_and(|(_, caller_network)| {
            caller_network.memberships.iter().any(|ours| ours.network == theirs.network)
        })
    };

    let rows = |target: &str| -> Vec<_> {
        let target = owner(target);

        // A node lists a link between two members of a network only once one has called the other.
        // Until then, make up an entry without connections for each node that runs the caller.
        let unused_link = |node: &v1::NodeUsage| {
            let (called, network) = declared(&target)
                .filter(|(_, network)| network.memberships.iter().any(is_shared))?;
            caller?.0.tasks.iter().find(|task| {
                node.answered && task.node == node.node && task.wanted && !task.ip.is_empty()
            })?;
            let service = service.clone();
            let target = target.clone();
            let ports = network.listening.clone();
            Some(v1::LinkUsage {
                service,
                target,
                tasks: called.running + called.asleep,
                ports,
                ..Default::default()
            })
        };
        let listed = |node: &v1::NodeUsage| {
            node.links.iter().find(|link| link.service == service && link.target == target).cloned()
        };
        usage
            .nodes
            .iter()
            .filter_map(|node| Some((node, listed(node).or_else(|| unused_link(node))?)))
            .collect()
    };

    // Try the target itself, then a link with this name, then an alias on a shared network.
    let linked = caller
        .and_then(|(_, caller_network)| caller_network.links.get(name))
        .map(|target| rows(target))
        .unwrap_or_default();
    let has_name = |theirs: &v1::Membership| {
        is_shared(theirs) && theirs.names.iter().any(|other| other.eq_ignore_ascii_case(name))
    };
    let named = services.iter().filter(|candidate| {
        candidate.network.iter().flat_map(|network| &network.memberships).any(has_name)
    });
    [rows(target), linked, named.flat_map(|candidate| rows(&candidate.name)).collect()]
        .into_iter()
        .find(|rows| !rows.is_empty())
        .unwrap_or_default()
}

/// Runs `disco link add` or `rm`. A link lets `service` connect to another service. The change
/// lasts until the next `disco apply`. With `wait`, also waits for the service's rollout.
async fn change(
    session: &mut ClusterSession,
    service: &str,
    mut links: Vec<v1::LinkChange>,
    wait: bool,
) -> Result<Exit, Failure> {
    let service = session.service_name(service).await?;
    let progress = Progress::new(session.out);
    // Expand each target to the service's full name. An entry without a target removes its link.
    for link in links.iter_mut().filter(|link| !link.target.is_empty()) {
        link.target = session.service_name(&link.target).await?;
    }
    let change =
        v1::project_write::Change::Links(v1::LinksChange { service: service.clone(), links });
    let reply = session.client.change(&ProjectName::from_full_name(&service), change).await;
    let reply =
        reply.with_context(|| format!("cannot change the links of `{}`", plain(&service)))?;
    if wait {
        rollout::until_rolled(&mut session.client, std::slice::from_ref(&service), |message| {
            progress.line(message)
        })
        .await?;
    }
    session.changed(
        &reply,
        format!(
            "the links of {} are changed, until the next `disco apply`",
            names::shown(&service)
        ),
    )
}

fn table<'a>(links: impl Iterator<Item = (&'a v1::NodeUsage, &'a v1::LinkUsage)>) -> Table {
    let mut table = Table::new(&["FROM", "TO", "NODE", "PORTS", "OPEN", "OPENED", "FAILED"]);
    for (node, link) in links {
        let from = if link.service.is_empty() { "public" } else { &link.service };
        let numbers = [link.open, link.opened, link.failed].map(|number| number.to_string());
        let [open, opened, failed] = &numbers;
        table.row(&[from, &link.target, &node.name, &ports(link), open, opened, failed]);
    }
    table
}

fn ports(link: &v1::LinkUsage) -> String {
    if link.ports.is_empty() {
        "none".into()
    } else {
        link.ports.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// Explains a link's state on one node for `disco link why`: whether the target's tasks accept
/// connections, how many connections have failed, and the last failure.
fn reason(node: &str, link: &v1::LinkUsage) -> String {
    let target = &link.target;
    let target_state = match (link.tasks, link.ports.is_empty()) {
        (0, _) => format!(
            "no task of {target} accepts connections now: `disco service inspect {target}` says \
             why"
        ),
        (1, true) => format!(
            "the task of {target} runs, but listens on no port that others can reach (it may \
             listen at 127.0.0.1 only)"
        ),
        (tasks, true) => {
            format!("{tasks} tasks of {target} run, but listen on no port that others can reach")
        }
        (1, false) => format!("the task of {target} accepts connections at port {}", ports(link)),
        (tasks, false) => {
            format!("{tasks} tasks of {target} accept connections at port {}", ports(link))
        }
    };

    let failure = match link.failure.is_empty() {
        true => String::new(),
        false => format!(
            "\n  the last failure, {} s ago: {}",
            link.failure_ms / 1000,
            plain(&link.failure)
        ),
    };
    let failing_note = link
        .failing_ms
        .map(|ms| format!("\n  each connection of the last {} s has failed", ms.div_ceil(1000)))
        .unwrap_or_default();

    format!(
        "{node}: {target_state}; {} connections so far, {} failed{failing_note}{failure}",
        link.opened + link.failed,
        link.failed
    )
}

pub(in crate::commands) fn to_json(node: &v1::NodeUsage, link: &v1::LinkUsage) -> Value {
    json!({
        "node": node.name, "service": link.service, "target": link.target, "tasks": link.tasks, "ports": link.ports, "open": link.open,
        "opened": link.opened, "failed": link.failed, "failing_ms": link.failing_ms,
        "last_failure": (!link.failure.is_empty()).then(|| json!({ "text": link.failure, "ago_ms": link.failure_ms })),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_found_by_its_own_name_by_a_link_and_in_a_network() {
        let service = |(name, network): (&str, &str)| v1::Service {
            name: format!("s-{name}"),
            tasks: vec![v1::Task { wanted: true, ip: "10.77.4.2".into(), ..Default::default() }],
            network: Some(v1::ServiceNetwork {
                links: [("smtp".into(), "s-mail".into())].into(),
                memberships: vec![v1::Membership {
                    network: network.into(),
                    names: vec![name.into()],
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        let services =
            [("web", "back"), ("db", "back"), ("mail", "out"), ("ads", "out")].map(service);
        let links = vec![v1::LinkUsage {
            service: "s-web".into(),
            target: "s-mail".into(),
            ..Default::default()
        }];
        let usage = v1::UsageReply {
            nodes: vec![v1::NodeUsage { answered: true, links, ..Default::default() }],
        };
        let found = |name| {
            String::from_iter(
                find(&services, &usage, "s-web", name, name)
                    .into_iter()
                    .map(|(_, link)| link.target),
            )
        };
        assert_eq!(
            ["s-mail", "smtp", "s-db", "db", "s-ads", "ads", "mail"].map(found),
            ["s-mail", "s-mail", "s-db", "s-db", "", "", ""]
        );
    }

    #[test]
    fn the_reason_says_what_a_person_can_do() {
        let link = v1::LinkUsage {
            service: "web".into(),
            target: "db".into(),
            opened: 2,
            failed: 1,
            ..Default::default()
        };
        assert_eq!(
            reason("n1", &link),
            "n1: no task of db accepts connections now: `disco service inspect db` says why; 3 \
             connections so far, 1 failed"
        );
        let listens = v1::LinkUsage {
            tasks: 1,
            ports: vec![5432],
            failure: "gone".into(),
            failure_ms: 2_500,
            ..link
        };
        let expected = "n1: the task of db accepts connections at port 5432; 3 connections so far, \
                        1 failed\n  the last failure, 2 s ago: gone";
        assert_eq!(reason("n1", &listens), expected);
        assert!(
            reason("n1", &v1::LinkUsage { failing_ms: Some(9_000), ..listens })
                .contains("each connection of the last 9 s has failed")
        );
    }
}
