//! Finds out who else writes to a bind mount. A short-lived child does the search, so that the
//! runner neither parses Docker's answers nor keeps their memory.

use crate::{error::RunnerError, layers, record::TaskFile};
use disco_model::{
    base::ids::ClusterId,
    services::service::single_of,
    volumes::neighbours::{NeighbourQuery, NeighbourReport, WrittenFolder, program_of},
};
use disco_os::frame;
use futures_lite::future::zip;
use smol::Async;
use std::{io, os::unix::net::UnixStream, path::Path};

/// Each container names itself in the source of its mount `/dev/pts`, as
/// `disco,CLUSTER,SERVICE,IMAGE`. Unlike all else about a process, any user may read its mounts.
pub const MARK: &str = "disco,";

pub(crate) fn mark(cluster: ClusterId, service: &str, image: &str) -> String {
    format!("{MARK}{cluster},{},{}", single_of(service).unwrap_or(service), program_of(image))
}

/// `runner`: the runner's folder.
pub(crate) async fn look(
    runner: &Path,
    cluster: ClusterId,
    query: &NeighbourQuery,
) -> io::Result<NeighbourReport> {
    let (ours, theirs) = Async::<UnixStream>::pair()?;
    let docker_host = std::env::var_os("DOCKER_HOST").unwrap_or_default();
    let arguments = [runner.into(), cluster.to_string().into(), docker_host];
    let child = async move { layers::hand_over(&theirs, "__neighbours", arguments, None).await };
    let report = async {
        frame::send(&mut &ours, query).await?;
        frame::receive(&mut &ours).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    };
    let (ended, report) = zip(child, report).await;
    ended.and(report)
}

/// # Errors
/// The task would be a second writer.
pub(crate) async fn check(
    runner: &Path,
    cluster: ClusterId,
    task: &TaskFile,
) -> Result<(), RunnerError> {
    let mut folders = WrittenFolder::all_of(&task.order.service, &task.order.spec);
    folders.retain(|folder| !folder.allows_others);
    if folders.is_empty() {
        return Ok(());
    }
    let query = NeighbourQuery { folders, ..NeighbourQuery::default() };
    let report = look(runner, cluster, &query).await;
    let report = report.map_err(crate::error::cannot("see who else writes to its bind mounts"))?;
    // A container that is stopped does not keep a crashed task from coming back.
    let is_first_start = task.restarts == 0;
    match report.shared.iter().find(|it| it.is_second_writer && (it.runs || is_first_start)) {
        Some(shared) => Err(format!(
            "{} writes to {} too: remove it, or see `disco up --from-docker` and `other_writers`",
            shared.other, shared.path
        )
        .into()),
        None => Ok(()),
    }
}
