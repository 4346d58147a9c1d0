//! What a node has on its disks: what takes the space, and whether a path has files.
//!
//! Results go to `api.replica`, which is this node's decision logic.

use super::Api;
use disco_model::{
    base::ids::NodeId,
    io::Input,
    services::{
        container::{CDI_FOLDERS, is_cdi_device},
        runner::DiskUse,
    },
    volumes::host_paths::{FolderSize, PathContent},
};
use disco_os::{disk, folder::sums, helpers};
use proto::{v1, wire::refusal::refuse, with_timeout};
use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tonic::Status;

const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for measuring a folder. It is below the three minutes after which the leader
/// stops waiting for the result.
const MEASURE_MAX: Duration = Duration::from_secs(150);

/// Lists what takes up disk space on this node, as the daemon and the runner measure it. Empty
/// items are left out.
///
/// # Errors
/// The runner does not answer.
pub(super) async fn here(api: &Api) -> Result<Vec<v1::DiskUse>, Status> {
    let runner_items = api.runner.disk_use().await;
    let runner_items = runner_items.map_err(|error| {
        refuse(
            "unavailable",
            format!(
                "the node's runner (the process that runs tasks) does not answer, or is too old: \
                 {error}"
            ),
        )
    })?;
    let folder = api.programs.data_dir().to_owned();
    let all = helpers::unblock(move || of_daemon(&folder)).await.into_iter().chain(runner_items);
    Ok(all
        .filter(|item| item.bytes > 0)
        .map(|DiskUse { kind, name, bytes, files }| v1::DiskUse { kind, name, bytes, files })
        .collect())
}

/// Measures the daemon's part of the data dir: packed images, logs and each backup repository.
#[allow(clippy::disallowed_methods, reason = "runs on a helper thread")]
fn of_daemon(data_dir: &Path) -> Vec<DiskUse> {
    let item = |kind: &str, name: &str, path: &Path| disk::usage(kind, name.into(), path);
    let mut items = vec![
        item("images", "packed", &data_dir.join("images")),
        item("logs", "", &data_dir.join("logs")),
    ];
    for repository in fs::read_dir(data_dir.join("copies")).into_iter().flatten().flatten() {
        items.push(item("copies", &repository.file_name().to_string_lossy(), &repository.path()));
    }
    items
}

/// Returns two subsets of the host `paths`: those that have data, and those on a network share. A
/// path has data if it is a file, or a folder with more than placeholders like `.gitkeep`. The
/// scheduler uses this to run a service on a node that has its files.
///
/// A service can also need a device, so an entry may instead be a Container Device Interface (CDI)
/// name like `nvidia.com/gpu=all`. It is in the first subset if this node has that device.
pub(super) async fn filled_and_shared(api: &Api, paths: &[String]) -> (Vec<String>, Vec<String>) {
    // Check one path at a time, so that a hanging network file system blocks only one thread.
    static TURN: smol::lock::Mutex<()> = smol::lock::Mutex::new(());
    let mut filled = Vec::new();
    let mut shared = Vec::new();
    for path in paths {
        if is_cdi_device(path) {
            if has_cdi_device(api, path).await {
                filled.push(path.clone());
            }
            continue;
        }

        let guard = TURN.lock().await;
        let owned = PathBuf::from(path);
        let (data_check, is_shared) = helpers::unblock(move || {
            let _guard = guard;
            (disk::has_data(&owned), disk::is_shared(&owned))
        })
        .await;
        if is_shared {
            shared.push(path.clone());
        }
        let has_files = match data_check {
            Ok(has_files) => has_files,
            // This process may lack the permission, so ask the runner, the privileged process that
            // runs containers. If that fails too, assume that the path has files.
            Err(_) => api.runner.is_filled(path).await.unwrap_or(true),
        };
        if has_files {
            filled.push(path.clone());
        }
    }
    (filled, shared)
}

/// Whether a CDI file of this node describes the device.
#[allow(clippy::disallowed_methods, reason = "reads on a helper thread")]
async fn has_cdi_device(api: &Api, device: &str) -> bool {
    // Most nodes have no CDI files, and need not start a runner for the answer.
    helpers::unblock(|| CDI_FOLDERS.iter().any(|folder| Path::new(folder).exists())).await
        && api.runner.is_filled(device).await.unwrap_or(false)
}

/// Returns a folder's checksums and size, or `None` if its files cannot be listed. With
/// `skips_share`, a folder on a network share counts as empty.
pub(super) async fn sum_up(api: &Api, query: &v1::FolderQuery) -> Option<(Vec<u64>, FolderSize)> {
    let (_, shared) = filled_and_shared(api, std::slice::from_ref(&query.path)).await;
    if query.skips_share && !shared.is_empty() {
        return Some((sums::EMPTY.to_vec(), FolderSize::default()));
    }
    if let Ok(sums) = api.runner.folder_sums(&query.path).await {
        return sums;
    }
    // The runner, the privileged process that runs containers, has failed or is too old for this
    // request. Read the folder with the daemon's own rights instead.
    let path = PathBuf::from(&query.path);
    helpers::unblock(move || sums::of(&path)).await.ok()
}

/// Asks a node in the background which of the `asked` host paths have files, and which lie on
/// storage that other nodes share. Reports the answer as `PathsInspected`. The scheduler uses it to
/// keep a service on the nodes that have its files.
pub(crate) fn inspect_paths(api: &Arc<Api>, node: NodeId, address: String, asked: Vec<String>) {
    let (api, spawner) = (api.clone(), api.peers.spawner().clone());
    let work = async move {
        let query = async {
            if node == api.node {
                return Some(filled_and_shared(&api, &asked).await);
            }
            let request = v1::MachineRequest { paths: asked.clone(), ..Default::default() };
            let reply = api.peers.machine(node, &address, request).await.ok()?;
            Some((reply.filled_paths, reply.shared_paths))
        };
        // Nodes that reach each other at loopback addresses are on one machine.
        let is_local = address.parse().is_ok_and(|at: SocketAddr| at.ip().is_loopback());
        let found = with_timeout(INSPECT_TIMEOUT, query).await.flatten().map(|(filled, shared)| {
            let content = |path: &String| PathContent {
                has_files: filled.contains(path),
                is_shared: is_local || shared.contains(path),
            };
            asked.iter().map(|path| (path.clone(), content(path))).collect()
        });
        api.replica.report(Input::PathsInspected { node, asked, found });
    };
    spawner.0.spawn(work).detach();
}

/// Asks all `nodes` in the background for the size of their folder at `path`, and reports the sizes
/// as `FolderMeasured`. A node that fails or does not answer in time is left out.
pub(crate) fn measure(api: &Arc<Api>, path: String, nodes: Vec<(NodeId, String)>) {
    let (api, spawner) = (api.clone(), api.peers.spawner().clone());
    let work = async move {
        let mut calls = Vec::new();
        for (node, address) in nodes {
            let (call_api, path) = (api.clone(), path.clone());
            let call = async move {
                with_timeout(MEASURE_MAX, size_on(&call_api, node, &address, &path)).await.flatten()
            };
            calls.push((node, api.peers.spawner().0.spawn(call)));
        }
        let mut sizes = BTreeMap::new();
        for (node, call) in calls {
            if let Some(size) = call.await {
                sizes.insert(node, size);
            }
        }
        api.replica.report(Input::FolderMeasured { path, sizes });
    };
    spawner.0.spawn(work).detach();
}

/// Measures the folder `path` on `node`, which may be this node. Returns `None` if the node does
/// not answer or cannot list the folder.
async fn size_on(api: &Api, node: NodeId, address: &str, path: &str) -> Option<FolderSize> {
    let query = v1::FolderQuery { path: path.into(), skips_share: false };
    if node == api.node {
        return sum_up(api, &query).await.map(|(_, size)| size);
    }
    let request = v1::MachineRequest { folder: Some(query), ..Default::default() };
    let reply = api.peers.machine(node, address, request).await.ok()?;
    let size = FolderSize { bytes: reply.folder_bytes, digest: reply.folder_digest };
    (!reply.folder_sums.is_empty()).then_some(size)
}
