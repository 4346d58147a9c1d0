//! Lists the Docker containers on the nodes' machines.

use super::client::Client;
use crate::terminal::message::{Failure, FailureContext as _};
use proto::v1;

#[derive(Default)]
pub struct Containers<'a> {
    pub all: Vec<(&'a v1::Node, v1::DockerContainer)>,
    /// A sentence for each node whose containers are missing or may be out of date.
    pub gaps: Vec<String>,
}

/// # Errors
/// No manager answers.
pub async fn containers<'a>(
    client: &mut Client,
    status: &'a v1::Status,
) -> Result<Containers<'a>, Failure> {
    let mut found = Containers::default();
    for node in status.nodes.iter().filter(|node| node.docker.is_some()) {
        let mut after = Some(String::new());
        while after.is_some() {
            let page =
                client.machine(&node.id, after).await.context("cannot list Docker's containers")?;
            after = if page.has_more {
                page.containers.last().map(|last| last.name.clone())
            } else {
                None
            };

            if page.node.is_empty() {
                found.gaps.push(format!(
                    "node {} does not answer, so Docker's containers there are missing",
                    node.name
                ));
            } else if let Some(why) = page.docker_trouble
                && after.is_none()
            {
                found.gaps.push(format!(
                    "Docker's containers on {} are missing or out of date: {why}",
                    node.name
                ));
            }
            found.all.extend(page.containers.into_iter().map(|container| (node, container)));
        }
    }
    Ok(found)
}

/// Whether the service names this container.
pub fn stands_for(service: &v1::Service, node: &v1::Node, container: &v1::DockerContainer) -> bool {
    let is_there = |target: &v1::DockerTarget| {
        target.node.as_ref().is_none_or(|wanted| [&node.name, &node.id].contains(&wanted))
    };
    service
        .docker
        .as_ref()
        .is_some_and(|target| target.container == container.name && is_there(target))
}
