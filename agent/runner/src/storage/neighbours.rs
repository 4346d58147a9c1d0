//! Finds other containers on this machine, such as Docker's, that write to a folder that a task
//! bind-mounts. A short-lived child process does the search, so that the runner does not have to
//! parse Docker's answers or keep the memory for them.

use crate::{error::RunnerError, layers, record::TaskFile};
use disco_model::{
    base::{codec::fingerprint, ids::ClusterId},
    services::service::service_of_one_off,
    volumes::neighbours::{NeighbourQuery, NeighbourReport, WrittenFolder, bare_image_name},
};
use disco_os::{frame, helpers, process};
use futures_lite::future::zip;
use smol::Async;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    os::unix::net::UnixStream,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// Each container names itself in the source of its mount `/dev/pts`, as
/// `disco,CLUSTER,SERVICE,IMAGE`. Unlike all else about a process, any user may read its mounts.
pub const CONTAINER_LABEL_PREFIX: &str = "disco,";

pub(crate) fn container_label(cluster: ClusterId, service: &str, image: &str) -> String {
    format!(
        "{CONTAINER_LABEL_PREFIX}{cluster},{},{}",
        service_of_one_off(service).unwrap_or(service),
        bare_image_name(image)
    )
}

/// Returns a fingerprint of a process's mount namespace, without needing privileges. It hashes the
/// beginning of proc_pid_mountinfo(5), which contains a mount's id.
pub fn namespace_of(pid: u32) -> Option<u64> {
    let mut head = [0; 16];
    File::open(format!("/proc/{pid}/mountinfo")).ok()?.read_exact(&mut head).ok()?;
    Some(fingerprint(&head))
}

/// The first process of each mount namespace.
///
/// # Errors
/// /proc cannot be listed.
pub fn namespaces() -> io::Result<BTreeMap<u64, u32>> {
    let mut all = BTreeMap::new();
    for (pid, _) in process::all()? {
        if let Some(namespace) = namespace_of(pid) {
            all.entry(namespace).or_insert(pid);
        }
    }
    Ok(all)
}

/// Answers the node's periodic `query` about two kinds of conflict: another container writes to a
/// task's bind mount, or Docker runs a Compose project that has moved to Disco (`query.stacks`).
///
/// To save starting a child process, returns an empty report if the last two searches found no
/// conflict and the machine still has the same containers.
///
/// One search is not enough. A starting container already has its mounts for a moment before Docker
/// reports it as running, so the first search may miss it.
pub(crate) async fn search_if_changed(
    runner: &Path,
    cluster: ClusterId,
    query: &NeighbourQuery,
) -> io::Result<NeighbourReport> {
    // The `state_hash` at which the last search came out clear, with no conflict. Otherwise 0.
    static CLEAR_ONCE: AtomicU64 = AtomicU64::new(0);
    // The `state_hash` at which the last two searches both came out clear. Otherwise 0.
    static CLEAR_TWICE: AtomicU64 = AtomicU64::new(0);

    // Hash what the result depends on: the Docker Compose projects that the query asks about
    // (`stacks`), and the machine's containers, each represented by its mount namespace.
    let mut state_hash = fingerprint(query.stacks.join(" ").as_bytes());
    for (namespace, pid) in helpers::unblock(namespaces).await? {
        state_hash = state_hash.wrapping_add(namespace ^ u64::from(pid));
    }
    if state_hash == CLEAR_TWICE.load(Relaxed) {
        return Ok(NeighbourReport::default());
    }
    let report = search_other_writers(runner, cluster, query).await?;
    // There is something to report if one of the queried Compose projects is running
    // (`is_running`), or if another instance of a service writes to that service's folder
    // (`is_second_writer`).
    let has_conflict =
        report.is_running || report.shared.iter().any(|shared| shared.is_second_writer);
    if has_conflict {
        CLEAR_ONCE.store(0, Relaxed);
        CLEAR_TWICE.store(0, Relaxed);
    } else {
        let was_clear_before = CLEAR_ONCE.swap(state_hash, Relaxed) == state_hash;
        CLEAR_TWICE.store(if was_clear_before { state_hash } else { 0 }, Relaxed);
    }
    Ok(report)
}

/// Runs a child process that answers a query about other containers on this machine. `runner` is
/// the runner's folder.
pub(crate) async fn search_other_writers(
    runner: &Path,
    cluster: ClusterId,
    query: &NeighbourQuery,
) -> io::Result<NeighbourReport> {
    let (ours, theirs) = Async::<UnixStream>::pair()?;
    let docker_host = std::env::var_os("DOCKER_HOST").unwrap_or_default();
    let arguments = [runner.into(), cluster.to_string().into(), docker_host];
    let child =
        async move { layers::serve_in_child(&theirs, "__neighbours", arguments, None).await };
    let report = async {
        frame::send(&mut &ours, query).await?;
        frame::receive(&mut &ours).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    };
    let (ended, report) = zip(child, report).await;
    ended.and(report)
}

/// Checks, before `task` starts, that no other instance of its service on this machine writes to
/// the folders that the task bind-mounts for writing. An example is the same database still running
/// in Docker: two databases on one folder would corrupt it. Folders with `other_writers: true` are
/// exempt, and a failed search lets the task start.
///
/// # Errors
/// Another container writes to one of the folders. The message is meant for the user.
pub(crate) async fn check(
    runner: &Path,
    cluster: ClusterId,
    task: &TaskFile,
) -> Result<(), RunnerError> {
    let mut folders = WrittenFolder::all_for_service(&task.order.service, &task.order.spec);
    folders.retain(|folder| !folder.allows_others);
    // `is_only_writer` turns this check on. It is off for a service that was deployed before the
    // check existed. Such a service may share a folder on purpose, and an upgrade must not keep it
    // from starting.
    let predates_check = !task.order.is_only_writer;
    if folders.is_empty() || predates_check {
        return Ok(());
    }
    let query = NeighbourQuery { folders, ..NeighbourQuery::default() };
    let report = search_other_writers(runner, cluster, &query).await.unwrap_or_else(|error| {
        // A hung mount of some other container must not keep all services down after a boot.
        log::warn!("cannot see who else writes to the folders of {}: {error}", task.order.service);
        NeighbourReport::default()
    });

    // The report also has stopped containers that Docker would start again. They could write later,
    // so they block the task's first start. A restart after a crash is blocked only by a container
    // that is running now.
    let is_first_start = task.restarts == 0;
    // Of the containers that share a folder, a "second writer" is an instance of the same service.
    let mut other_writers = report.shared.iter().filter(|shared| shared.is_second_writer);
    match other_writers.find(|writer| writer.is_running || is_first_start) {
        Some(shared) => Err(format!(
            "{} writes to {} too: remove that writer, allow it with `other_writers: true`, or see \
             `disco up --from-docker`",
            shared.other, shared.path
        )
        .into()),
        None => Ok(()),
    }
}
