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

/// Lists the Docker containers on the machine of each node that reports a Docker daemon. A node
/// that cannot give a current list is described in the result's `gaps`.
///
/// # Errors
/// No manager answers.
pub async fn containers<'a>(
    client: &mut Client,
    status: &'a v1::Status,
) -> Result<Containers<'a>, Failure> {
    let mut listing = Containers::default();
    for node in status.nodes.iter().filter(|node| node.docker.is_some()) {
        // The list comes in pages. The cursor is the name of the last container so far.
        let mut cursor = Some(String::new());
        while cursor.is_some() {
            // Ask the node about its machine. The reply includes the containers after `cursor`.
            let page = client
                .machine(&node.id, cursor)
                .await
                .context("cannot list Docker's containers")?;
            cursor = if page.has_more {
                page.containers.last().map(|last| last.name.clone())
            } else {
                None
            };

            // If the node does not answer, the manager replies with an empty node id.
            if page.node.is_empty() {
                listing.gaps.push(format!(
                    "node {} does not answer, so Docker's containers there are missing",
                    node.name
                ));
            } else if let Some(reason) = page.docker_trouble
                && cursor.is_none()
            {
                listing.gaps.push(format!(
                    "Docker's containers on {} are missing or out of date: {reason}",
                    node.name
                ));
            }
            listing.all.extend(page.containers.into_iter().map(|container| (node, container)));
        }
    }
    Ok(listing)
}

/// Whether `service` represents this Docker container: its option `docker` has the container's
/// name, and names either this node or no node.
pub fn stands_for(service: &v1::Service, node: &v1::Node, container: &v1::DockerContainer) -> bool {
    let is_on_node = |target: &v1::DockerTarget| {
        target.node.as_ref().is_none_or(|requested| [&node.name, &node.id].contains(&requested))
    };
    service
        .docker
        .as_ref()
        .is_some_and(|target| target.container == container.name && is_on_node(target))
}
