//! Finds the containers on this machine and their bind mounts by reading `/proc/PID/mountinfo`.
//! This needs no help from Docker or any other container engine.

#![allow(clippy::disallowed_methods, reason = "runs in a child process")]

use disco_model::{
    services::container::contains,
    volumes::neighbours::{Neighbour, NeighbourIdentity},
};
use disco_os::folder::mount_table::{self, Mount, parse, unescape};
use disco_runner::{
    record,
    storage::neighbours::{CONTAINER_LABEL_PREFIX, namespace_of, namespaces},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Lists the containers on this machine with their writable mounts, by reading /proc, so that it
/// works for any container engine. Leaves out the tasks of `cluster`, and the containers with
/// `docker_ids`, which Docker has already described. `runner` is the folder in which this node
/// keeps a record, with the pid, of each of its tasks.
pub(super) fn other_containers(
    runner: &Path,
    cluster: &str,
    docker_ids: &[String],
) -> io::Result<Vec<Neighbour>> {
    let host_mounts = mount_table::read("self")?;
    let host_mounts = parse(&host_mounts);
    let mut others = namespaces()?;

    // `container`, below, recognizes the cluster's tasks by the cluster's id in their mounts. Tasks
    // from old releases lack that id, so exclude them here by their recorded pids. Several nodes
    // can share this machine, and `runners_of_cluster` lists the record folders of all of them.
    for task in runners_of_cluster(runner).iter().flat_map(|it| record::all_in(it)).flatten() {
        if disco_os::syscall::process_started(task.pid) == Some(task.started)
            && let Some(namespace) = namespace_of(task.pid)
        {
            others.remove(&namespace);
        }
    }
    let neighbour = |pid| {
        let table = mount_table::read(pid).ok()?;
        // Docker mounts /etc/hostname from a folder that is named after the container.
        if docker_ids.iter().any(|id| table.contains(id)) {
            return None;
        }
        container(&host_mounts, &parse(&table), cluster, pid)
    };
    Ok(others.into_values().filter_map(neighbour).collect())
}

/// Returns the runner folders of this cluster's nodes on this machine. That is only `runner`,
/// except with the provider `local`, which keeps its nodes side by side in a folder `instances`.
fn runners_of_cluster(runner: &Path) -> Vec<PathBuf> {
    for instance in runner.ancestors() {
        if let Some(parent) = instance.parent()
            && parent.ends_with("instances")
            && let (Ok(siblings), Ok(relative_path)) =
                (fs::read_dir(parent), runner.strip_prefix(instance))
        {
            return siblings.flatten().map(|sibling| sibling.path().join(relative_path)).collect();
        }
    }
    vec![runner.into()]
}

/// Describes the container of process `pid`, whose mount table is `container_mounts`: what it is,
/// and which of the host's folders it can write to. Returns `None` if the process is not in a
/// container, or if its container is a task of `cluster` or one of Disco's temporary helpers.
fn container(
    host_mounts: &[Mount],
    container_mounts: &[Mount],
    cluster: &str,
    pid: u32,
) -> Option<Neighbour> {
    let root_mount = container_mounts.iter().rfind(|mount| mount.point == "/")?;

    // A systemd unit may have its own mount namespace too, but it keeps the host's root folder.
    let has_host_root = host_mounts
        .iter()
        .any(|it| it.point == "/" && it.device == root_mount.device && it.root == root_mount.root);
    if has_host_root {
        return None;
    }
    let identity = identify(container_mounts, root_mount, cluster, pid)?;
    Some(Neighbour {
        identity,
        is_running: true,
        mounts: writable_host_paths(host_mounts, container_mounts),
    })
}

/// Finds out from its mounts what the container of process `pid` is: a task of another Disco
/// cluster, or some unknown program. Returns `None` for a task of `cluster`, and for the temporary
/// container in which `disco cp` copies files.
fn identify(
    container_mounts: &[Mount],
    root_mount: &Mount,
    cluster: &str,
    pid: u32,
) -> Option<NeighbourIdentity> {
    // The kernel ignores the source field of the `/dev/pts` mount, which is normally `devpts`.
    // Disco stores a label there for each task: a prefix, followed by `CLUSTER,SERVICE,IMAGE`.
    if let Some(label) =
        container_mounts.iter().find_map(|mount| mount.source.strip_prefix(CONTAINER_LABEL_PREFIX))
    {
        return match label.splitn(3, ',').collect::<Vec<_>>()[..] {
            [task_cluster, service, image] if task_cluster != cluster => {
                Some(NeighbourIdentity::Task {
                    service: service.into(),
                    image: unescape(image),
                    pid,
                })
            }
            _ => None,
        };
    }

    // A container of `disco cp` has no label and no `devpts` mount. A task of an earlier release
    // has no label either, but does have that mount.
    let has_devpts = container_mounts.iter().any(|mount| mount.source == "devpts");
    let is_for_disco_cp = is_mounted_by_disco(root_mount) && !has_devpts;
    if is_for_disco_cp {
        return None;
    }
    let program = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(NeighbourIdentity::Unknown { program: program.trim().into(), pid })
}

/// Returns whether Disco has mounted this root file system of a container. Other engines list the
/// overlayfs layers as paths, but Disco lists file descriptor numbers, as in `lowerdir=7:8`.
fn is_mounted_by_disco(root_mount: &Mount) -> bool {
    let Some((_, layers)) = root_mount.options.split_once("lowerdir=") else { return false };
    layers.split([':', ',']).next().is_some_and(is_number)
}

/// Returns a container's writable mounts, other than its root, as pairs of host path and container
/// path. A mount table names a folder by its device and its path within that file system, so the
/// host path is found through the host's mounts of the same device.
fn writable_host_paths(host_mounts: &[Mount], container_mounts: &[Mount]) -> Vec<(String, String)> {
    let mut mounts = Vec::new();
    for mount in container_mounts.iter().filter(|mount| mount.is_writable && mount.point != "/") {
        for host_mount in host_mounts.iter().filter(|host_mount| host_mount.device == mount.device)
        {
            if contains(&host_mount.root, &mount.root) {
                let below = mount.root[host_mount.root.len()..].trim_start_matches('/');
                let path: PathBuf = Path::new(&host_mount.point).join(below).components().collect();
                mounts.push((path.display().to_string(), mount.point.clone()));
            }
        }
    }
    mounts
}

fn is_number(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                       21 20 0:30 /@home /home rw shared:2 - btrfs /dev/sda2 rw\n";
    const BINDS: &str = "51 50 0:30 /@home/my\\040shop/data /data rw - btrfs /dev/sda2 rw\n\
                         52 50 8:1 /srv/media /media ro - ext4 /dev/sda1 rw\n";

    #[test]
    fn only_containers_of_others_count_with_their_paths_on_the_machine() {
        let found = |top: &str| container(&parse(OWN), &parse(&format!("{top}\n{BINDS}")), "a1", 0);
        let of_docker = found("50 9 0:44 / / rw - overlay overlay rw,lowerdir=1/fs:2/fs").unwrap();
        assert_eq!(of_docker.mounts, [("/home/my shop/data".into(), "/data".into())]);
        let task = "50 9 0:44 / / rw - overlay overlay rw,lowerdir=5:6,upperdir=7";
        let of_cluster =
            |id| found(&format!("{task}\n53 50 0:45 / /dev/pts rw - devpts disco,{id},db,pg rw"));
        assert_eq!(of_cluster("b2").unwrap().to_string(), "db of another Disco node (process 0)");
        assert!(found(&format!("{task}\n53 50 0:45 / /dev/pts rw - devpts devpts rw")).is_some());
        assert_eq!([of_cluster("a1"), found(task), found(OWN)], [None, None, None]);
    }
}
