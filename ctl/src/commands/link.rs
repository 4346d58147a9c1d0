//! `disco link ls | why`: the links between services, and why one of them does not work.

use super::session::ClusterSession;
use crate::args::table::LinkCommand;
use crate::terminal::message::{Exit, Failure};
use crate::terminal::table::Table;
use crate::terminal::text::plain;
use proto::v1;
use serde_json::{Value, json};

pub async fn run(mut session: ClusterSession, command: LinkCommand) -> Result<Exit, Failure> {
    let reply = session.client.usage().await.map_err(|error| error.failure("cannot ask the nodes about their links"))?;
    let links = reply.nodes.iter().flat_map(|node| node.links.iter().map(move |link| (node, link)));
    match command {
        LinkCommand::Ls if session.out.json => session.out.document(&links.map(|(node, link)| to_json(node, link)).collect())?,
        LinkCommand::Ls => session.out.data(table(links).render(|heading| session.out.paint.dim(heading), |_, cell| cell.to_owned()))?,
        LinkCommand::Why { service, target } => {
            let project = session.project()?;
            let (service, target) = (project.full_name(&service), project.full_name(&target));
            let found: Vec<_> = links.filter(|(_, link)| link.service == service && link.target == target).collect();
            if found.is_empty() {
                let (service, target) = (plain(&service), plain(&target));
                let failure = Failure::negative(format!("no running task of `{service}` has a link to `{target}`"));
                return Err(failure.hint(format!("declare it in cluster.js with `links: [\"{target}\"]`, and look at `disco status`")));
            }
            let works = found.iter().all(|(_, link)| link.tasks > 0 && !link.ports.is_empty() && link.failing_ms.is_none());
            if session.out.json {
                session.out.document(&found.iter().map(|(node, link)| to_json(node, link)).collect())?;
            } else {
                session.out.data(found.iter().map(|(node, link)| reason(&node.name, link)).collect::<Vec<_>>().join("\n"))?;
            }
            return Ok(if works { Exit::Done } else { Exit::No });
        }
    }
    Ok(Exit::Done)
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
    if link.ports.is_empty() { "none".into() } else { link.ports.iter().map(u32::to_string).collect::<Vec<_>>().join(", ") }
}

/// One sentence about the tasks behind the link, and one about the last failure.
fn reason(node: &str, link: &v1::LinkUsage) -> String {
    let target = &link.target;
    let now = match (link.tasks, link.ports.is_empty()) {
        (0, _) => format!("no task of {target} takes connections now: `disco service inspect {target}` says why"),
        (1, true) => format!("the task of {target} runs, but listens on no port that others can reach (it may listen at 127.0.0.1 only)"),
        (tasks, true) => format!("{tasks} tasks of {target} run, but listen on no port that others can reach"),
        (1, false) => format!("the task of {target} takes connections at port {}", ports(link)),
        (tasks, false) => format!("{tasks} tasks of {target} take connections at port {}", ports(link)),
    };
    let failure = match link.failure.is_empty() {
        true => String::new(),
        false => format!("\n  the last failure, {} s ago: {}", link.failure_ms / 1000, plain(&link.failure)),
    };
    let since = link.failing_ms.map(|ms| format!("\n  each connection of the last {} s has failed", ms.div_ceil(1000))).unwrap_or_default();
    format!("{node}: {now}; {} connections so far, {} failed{since}{failure}", link.opened + link.failed, link.failed)
}

pub(super) fn to_json(node: &v1::NodeUsage, link: &v1::LinkUsage) -> Value {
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
    fn the_reason_says_what_a_person_can_do() {
        let link = v1::LinkUsage { service: "web".into(), target: "db".into(), opened: 2, failed: 1, ..Default::default() };
        assert_eq!(
            reason("n1", &link),
            "n1: no task of db takes connections now: `disco service inspect db` says why; 3 connections so far, 1 failed"
        );
        let listens = v1::LinkUsage { tasks: 1, ports: vec![5432], failure: "gone".into(), failure_ms: 2_500, ..link };
        let expected =
            "n1: the task of db takes connections at port 5432; 3 connections so far, 1 failed\n  the last failure, 2 s ago: gone";
        assert_eq!(reason("n1", &listens), expected);
        assert!(reason("n1", &v1::LinkUsage { failing_ms: Some(9_000), ..listens }).contains("each connection of the last 9 s has failed"));
    }
}
