//! Asks the nodes about a service's "neighbours": other containers on the same machine, such as
//! Docker's, that write to the same bind mount. Two copies of a database on one folder would
//! destroy its data. So a command checks this before it makes changes, and each node checks again
//! before it starts a task.

use super::{
    client::{Client, join_all},
    taken_over,
};
use crate::{
    folder::context::Context,
    terminal::message::{ErrorCode, Failure},
};
use disco_model::{
    base::codec,
    projects::{plan_line::PlannedChange, project::ProjectName},
    volumes::neighbours::{NeighbourQuery, NeighbourReport, SharedFolder, WrittenFolder},
};
use proto::{states::NodeState, v1, wire::to_proto};

/// How many nodes are asked at the same time. All these requests go through one manager.
const CONCURRENT_QUERIES_MAX: usize = 8;

/// Sends each ready node its query from `query_for`, unless the query is empty, and returns the
/// reports. Nodes of earlier releases give no report.
pub async fn ask<'a>(
    client: &mut Client,
    context: &Context,
    status: &'a v1::Status,
    query_for: impl Fn(&v1::Node) -> NeighbourQuery,
) -> Vec<(&'a v1::Node, NeighbourReport)> {
    // The queries include the directory of the Compose file, or else the project folder. That path
    // means something only if the nodes run on this machine (the `local` provider).
    let is_here = context.own_cluster().ok().flatten().is_some_and(|it| it.provider == "local");
    let folder = context.call.directory.as_ref().unwrap_or(&context.folder);
    let mut queries = Vec::new();
    for node in status.servers().filter(|node| node.is(NodeState::Ready)) {
        let mut query = query_for(node);
        if query != NeighbourQuery::default() {
            query.project_folder = is_here.then(|| folder.display().to_string());
            queries.push((node, codec::encode(&query)));
        }
    }

    let mut reports = Vec::new();
    for batch in queries.chunks(CONCURRENT_QUERIES_MAX) {
        let mut requests = Vec::new();
        for (node, query) in batch {
            let mut client = client.fork();
            requests.push(async move { (*node, client.neighbours(&node.id, query.clone()).await) });
        }
        for (node, result) in join_all(requests).await {
            if let Ok(reply) = result {
                reports.extend(codec::decode(&reply.neighbours).map(|report| (node, report)));
            }
        }
    }
    reports
}

/// Asks the nodes whether anything else on their machines, such as a Docker container, uses the
/// folders that the planned services would mount writable. Returns a plan entry for each shared
/// folder that is tolerated.
///
/// # Errors
/// A planned service would become a second writer of a folder, which can destroy its data.
pub async fn check_plan(
    client: &mut Client,
    context: &Context,
    status: &v1::Status,
    planned: &v1::PlanReply,
) -> Result<Vec<v1::PlannedChange>, Failure> {
    let folders: Vec<WrittenFolder> =
        planned.written_folders.iter().flat_map(|bytes| codec::decode(bytes)).collect();
    let query_for = |node: &v1::Node| {
        // If the status lists the folder as a volume on some node, ask only that node about it.
        let may_be_here = |folder: &&WrittenFolder| {
            status.volumes.iter().all(|volume| volume.name != folder.path || volume.node == node.id)
        };
        let folders = folders.iter().filter(may_be_here).cloned().collect();
        NeighbourQuery { folders, ..NeighbourQuery::default() }
    };
    judge(ask(client, context, status, query_for).await)
}

/// Checks that the existing services with these full `names` can start safely.
///
/// # Errors
/// A service would become a second writer of a bind mount, or it was migrated from Docker and
/// Docker has its newest data.
pub async fn check_services(
    client: &mut Client,
    context: &Context,
    status: &v1::Status,
    names: &[String],
) -> Result<(), Failure> {
    // First check the services that were migrated from Docker.
    taken_over::check_services(client, status, names).await?;
    // Ask each node about those of the services that have a task on it. A service without an image
    // is a plain program, not a container, and is skipped.
    let query_for = |node: &v1::Node| {
        let on_node = status.services.iter().filter(|service| {
            names.contains(&service.name)
                && !service.image.is_empty()
                && service.tasks.iter().any(|task| task.node == node.id)
        });
        let services = on_node.map(|service| service.name.clone()).collect();
        NeighbourQuery { services, ..NeighbourQuery::default() }
    };
    // Fail if a report names a second writer, and ignore harmless sharing.
    judge(ask(client, context, status, query_for).await).map(drop)
}

/// Evaluates the nodes' reports about shared folders. Fails, naming every conflict, if a service
/// would become a second writer: the other container is a duplicate of that service, and no option
/// allows it. Other sharing is returned as notes for the plan, the list of changes that the user
/// sees.
fn judge(reports: Vec<(&v1::Node, NeighbourReport)>) -> Result<Vec<v1::PlannedChange>, Failure> {
    let mut plan_entries = Vec::new();
    let mut causes = Vec::new();
    for (node, report) in reports {
        for SharedFolder { service, path, other: other_user, is_second_writer, .. } in report.shared
        {
            let service = ProjectName::from_full_name(&service).short_name(&service).into_owned();
            let node = node.name.clone();
            // `other_user` describes the other container that mounts the folder.
            if is_second_writer {
                causes.push(format!("{service} mounts {path} on {node}, and so does {other_user}"));
            } else {
                let entry = PlannedChange::FolderShared { path, service, node, other: other_user };
                plan_entries.push(to_proto::planned(&entry));
            }
        }
    }
    if causes.is_empty() {
        return Ok(plan_entries);
    }
    let failure = Failure::negative("nothing was started: a second writer can destroy the data")
        .coded(ErrorCode::own("second_writer"))
        .hint(
            "`disco up --from-docker` takes a stack over from Docker, with its data; otherwise \
             remove the other container, or let both write with `x-disco: { other_writers: true }`",
        );
    Err(causes.into_iter().fold(failure, Failure::because))
}
