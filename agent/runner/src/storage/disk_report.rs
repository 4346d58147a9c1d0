//! The runner's part in what a node says about its disks. The daemon may not look into the runner's
//! folder, or into containers.

use crate::{layers, record, record::TaskFile};
use disco_model::{
    cluster::condition::{DiskState, NodeDisk},
    services::{
        container::{MountSource, contains},
        runner::{DiskUse, VOLUMES},
    },
    volumes::host_paths::is_system,
};
use disco_os::disk::{self, usage as item};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

/// Tests the runner's own disk, that of the volumes, and each other one that these running tasks
/// write to.
pub(crate) fn test(runner: &Path, tasks: &[WrittenMounts]) -> Vec<DiskState> {
    let named = |path: &Path, is_system| NodeDisk { name: path.display().to_string(), is_system };
    let volumes = runner.join(VOLUMES);
    let own = [
        disk::test(named(runner, true), runner, Some(&runner.join("runner.lock"))),
        disk::test(named(&volumes, false), &volumes, None),
    ];
    let mut found: Vec<DiskState> = Vec::new();
    for state in own.into_iter().flatten().chain(tasks.iter().flat_map(of_container)) {
        if found.iter().all(|known| known.device != state.device) {
            found.push(state);
        }
    }
    found
}

/// The volumes and folders of the node that a container writes to: the name of each, and its path
/// inside.
#[derive(Clone, Debug)]
pub(crate) struct WrittenMounts {
    pid: u32,
    mounts: Vec<(String, String)>,
}

impl WrittenMounts {
    pub(crate) fn has_bind_mount(&self) -> bool {
        self.mounts.iter().any(|(name, _)| name.starts_with('/'))
    }

    pub(crate) fn of(task: &TaskFile) -> Option<WrittenMounts> {
        let mounts = task
            .order
            .spec
            .container
            .iter()
            .flat_map(|container| &container.mounts)
            .filter(|mount| !mount.read_only);
        let named = mounts.filter_map(|mount| match &mount.source {
            MountSource::Node(path) => {
                (!is_system(path)).then(|| (path.clone(), mount.path.clone()))
            }
            source => Some((source.volume()?.into(), mount.path.clone())),
        });
        Some(WrittenMounts { pid: task.pid, mounts: named.collect() })
            .filter(|written| !written.mounts.is_empty())
    }
}

fn of_container(task: &WrittenMounts) -> Vec<DiskState> {
    let test = |(name, path): &(String, String)| {
        let root = File::open(format!("/proc/{}/root", task.pid)).ok()?;
        // A container that is being built still has the node's root.
        let identity = |about: fs::Metadata| (about.dev(), about.ino());
        (identity(root.metadata().ok()?) != identity(fs::metadata("/").ok()?)).then_some(())?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = openat2(&root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT).ok()?;
        disk::test(
            NodeDisk { name: name.clone(), is_system: false },
            format!("/proc/self/fd/{}", folder.as_raw_fd()).as_ref(),
            None,
        )
        .ok()
    };
    task.mounts.iter().filter_map(test).collect()
}

/// Counts the files of volumes, of containers, of the folders that they write to, and of unpacked
/// images.
pub(crate) fn usage(runner: &Path) -> Vec<DiskUse> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut found = vec![item("images", "unpacked".into(), &runner.join(layers::FOLDER))];
    for project in entries(&runner.join(VOLUMES)).iter().flat_map(|cluster| entries(cluster)) {
        let volumes = entries(&project).into_iter().filter(|path| !name(path).starts_with('.'));
        found.extend(
            volumes
                .map(|path| item("volume", format!("{}/{}", name(&project), name(&path)), &path)),
        );
    }
    let tasks = record::all_in(runner).unwrap_or_default();
    for task in tasks.iter().filter(|task| task.image.is_some()) {
        found.push(item("container", task.id(), &runner.join(task.number().0.to_string())));
    }
    let written = tasks
        .iter()
        .flat_map(|task| task.order.spec.host_paths())
        .filter_map(|(path, is_written)| is_written.then_some(path));
    let written = BTreeSet::from_iter(written.filter(|path| !runner.starts_with(path)));
    let outermost = written
        .iter()
        .filter(|path| !written.iter().any(|other| other != *path && contains(other, path)));
    found.extend(outermost.filter_map(|path| folder_use(runner, path)));
    found
}

/// Measures a folder's disk usage. For a folder on another disk, returns the usage of that whole
/// disk, because walking terabytes of files would take too long.
fn folder_use(runner: &Path, path: &str) -> Option<DiskUse> {
    if fs::metadata(path).ok()?.dev() == fs::metadata(runner).ok()?.dev() {
        return Some(item("folder", path.into(), path.as_ref()));
    }
    let disk = rustix::fs::statvfs(path).ok()?;
    let bytes = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
    Some(DiskUse {
        kind: "disk".into(),
        name: path.into(),
        bytes,
        files: disk.f_files.saturating_sub(disk.f_ffree),
    })
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
