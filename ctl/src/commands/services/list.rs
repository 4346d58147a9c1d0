//! `disco list`: the tasks of all projects beside Docker's containers, with their nodes, ports and
//! links.

use crate::{
    cluster::docker,
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        table::Table,
        text::plain,
    },
};
use proto::v1;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A row of `disco list`: a task or a Docker container. `services` has the task's service, or the
/// services that represent the container.
struct Row<'a> {
    /// The row's columns. A task is described like a container, with an empty `id`.
    container: v1::DockerContainer,
    node: &'a str,
    services: Vec<&'a v1::Service>,
}

/// Runs `disco list`: prints the current tasks of all projects together with Docker's containers on
/// the nodes, or only those that match `name`. With `stale`, a node may answer from its own copy of
/// the state. Exits with a failure code if some node's containers could not be listed.
pub async fn run(
    mut session: ClusterSession,
    name: Option<&str>,
    stale: bool,
) -> Result<Exit, Failure> {
    let status = session.client.status(stale).await.context("cannot list the tasks")?;
    session.remember(&status).await;
    let containers = docker::containers(&mut session.client, &status).await?;
    // A gap says why the containers of some node are missing from the list.
    containers.gaps.iter().for_each(|gap| session.out.say(format!("warning: {}", plain(gap))));

    let mut rows = Vec::new();
    for service in &status.services {
        rows.extend(
            service
                .tasks
                .iter()
                .filter(|task| task.wanted)
                .map(|task| of_task(&status, service, task)),
        );
    }
    // A service can represent a Docker container, so that other services can link to it. The row
    // then shows the links of those services.
    for (node, container) in containers.all {
        let services = status
            .services
            .iter()
            .filter(|service| docker::stands_for(service, node, &container))
            .collect();
        rows.push(Row { container, node: &node.name, services });
    }

    if let Some(name) = name {
        let full_name = session.service_name(name).await?;
        rows.retain(|row| {
            row.container.name == name
                || row.container.name == full_name
                || row.services.iter().any(|service| service.name == full_name)
        });
        if rows.is_empty() {
            return Err(Failure::negative(format!(
                "there is no task or container `{}`",
                plain(name)
            ))
            .hint("`disco list` shows all"));
        }
    }

    if session.out.json {
        session.out.document(&rows.iter().map(|row| row.to_json(&status)).collect())?;
    } else {
        session.out.data(
            table(&rows, &status)
                .render(|heading| session.out.paint.dim(heading), |_, cell| cell.to_owned()),
        )?;
    }
    Ok(if containers.gaps.is_empty() { Exit::Done } else { Exit::No })
}

/// Makes the row for a task, in the same form as for a Docker container. Its ports include those on
/// which the service listens without declaring them.
fn of_task<'a>(status: &'a v1::Status, service: &'a v1::Service, task: &'a v1::Task) -> Row<'a> {
    let node = status.nodes.iter().find(|node| node.id == task.node);
    let mut ports = service.ports.clone();
    let listening = service.network.iter().flat_map(|network| &network.listening);
    let undeclared =
        listening.filter(|port| service.ports.iter().all(|declared| declared.port != **port));
    ports.extend(undeclared.map(|port| v1::ContainerPort {
        port: *port,
        published: None,
        protocol: "tcp".into(),
    }));

    // The last reported state of a task on a lost node is outdated, so show the node's state.
    let state = node
        .filter(|node| node.is(proto::states::NodeState::Lost))
        .map_or(&task.state, |node| &node.state)
        .clone();
    let name = task.id.clone();
    let image = service.image_name.clone();
    let ip = task.ip.clone();
    let container = v1::DockerContainer { name, id: String::new(), image, state, ip, ports };
    Row { container, node: node.map_or(&task.node, |node| &node.name), services: vec![service] }
}

fn targets(service: &v1::Service) -> impl Iterator<Item = &str> {
    service.network.iter().flat_map(|network| network.links.values()).map(String::as_str)
}

impl Row<'_> {
    fn links_to(&self) -> BTreeSet<&str> {
        self.services.iter().flat_map(|service| targets(service)).collect()
    }

    fn linked_from<'a>(&self, status: &'a v1::Status) -> BTreeSet<&'a str> {
        let calls = |other: &&v1::Service| {
            targets(other).any(|target| self.services.iter().any(|service| service.name == target))
        };
        status.services.iter().filter(calls).map(|other| other.name.as_str()).collect()
    }

    fn to_json(&self, status: &v1::Status) -> Value {
        let v1::DockerContainer { name, id, image, state, ip, ports } = &self.container;
        let [id, image, ip] =
            [id, image, ip].map(|text| Some(text).filter(|text| !text.is_empty()));
        let ports = ports.iter().map(|port| json!({ "port": port.port, "published": port.published, "protocol": port.protocol }));
        json!({
            "name": name, "node": self.node, "docker_id": id, "image": image, "state": state, "ip": ip, "ports": Value::from_iter(ports),
            "services": Vec::from_iter(self.services.iter().map(|service| &service.name)),
            "links_to": self.links_to(), "linked_from": self.linked_from(status),
        })
    }
}

/// Builds the table of `disco list`. Cells are stripped of control characters (`plain`), and an
/// empty cell shows `-`.
fn table(rows: &[Row], status: &v1::Status) -> Table {
    let port = |port: &v1::ContainerPort| {
        let published = port.published.map(|published| format!("{published}:")).unwrap_or_default();
        format!("{published}{}/{}", port.port, port.protocol).trim_end_matches("/tcp").to_owned()
    };
    let mut table = Table::new(&["NAME", "NODE", "DOCKER ID", "STATE", "PORTS", "LINKS"]);
    for row in rows {
        let links = [("to", row.links_to()), ("from", row.linked_from(status))]
            .into_iter()
            .filter(|(_, names)| !names.is_empty());
        let links =
            Vec::from_iter(links.map(|(direction, names)| {
                format!("{direction} {}", Vec::from_iter(names).join(", "))
            }))
            .join("; ");
        let id = String::from_iter(row.container.id.chars().take(12));
        let ports = Vec::from_iter(row.container.ports.iter().map(port)).join(", ");
        let cells =
            [row.container.name.as_str(), row.node, &id, &row.container.state, &ports, &links]
                .map(plain);
        table.row(&cells.each_ref().map(|cell| if cell.is_empty() { "-" } else { cell.as_str() }));
    }
    table
}
