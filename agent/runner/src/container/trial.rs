//! Tries what a container needs from the machine, without starting one. `discod install` and
//! `disco doctor` show the result, so that a missing kernel module is found before the first deploy.
//!
//! The trial runs in namespaces of its own, so it changes neither the machine's mounts nor its
//! network. It needs root.

use super::{
    helper, netlink::namespace::on_own_thread, network::switch::try_switch,
    rootfs::root::explain_overlay_error,
};
use crate::error::{RunnerError, cannot};
use disco_os::{folder, syscall};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount,
};
use std::{
    env,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{self, Path},
    process,
    sync::{Mutex, PoisonError},
};

/// Returns a sentence for each reason why containers cannot run on this machine, with its remedy.
/// `runner_folder` has the files of containers, and is created if it is missing. Blocks for about a
/// second.
pub fn obstacles(runner_folder: &Path) -> Vec<String> {
    // All threads of a process use the same scratch folder.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);

    let in_namespaces = || {
        Ok(match isolate() {
            Ok(()) => vec![try_overlay(runner_folder), try_network()],
            Err(error) => vec![Err(error)],
        })
    };
    let mut results = vec![helper::read_only_executable().map(drop)];
    results.extend(on_own_thread(in_namespaces).unwrap_or_else(|error| vec![Err(error.into())]));
    results.into_iter().filter_map(Result::err).map(String::from).collect()
}

/// Gives this thread its own network and mounts, which the kernel removes when the thread ends.
fn isolate() -> Result<(), RunnerError> {
    syscall::leave_namespaces().map_err(cannot("create the namespaces of a container"))?;
    mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)
        .map_err(cannot("separate the mounts of a container from the node"))
}

/// Mounts an overlay whose layers are in `runner_folder`, as for a container's root.
fn try_overlay(runner_folder: &Path) -> Result<(), RunnerError> {
    let scratch = path::absolute(runner_folder.join(format!(".trial.{}", process::id())))?;
    let mount_in_scratch = || {
        // Only this thread changes its working directory, because it has left the mount namespace.
        let enter = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&scratch)?;
            env::set_current_dir(&scratch)?;
            ["lower", "upper", "work", "root"].into_iter().try_for_each(fs::create_dir_all)
        };
        enter().map_err(cannot(format!("make a folder in {}", runner_folder.display())))?;
        let options = c"lowerdir=lower,upperdir=upper,workdir=work,index=off";
        mount("overlay", "root", "overlay", MountFlags::empty(), Some(options)).map_err(
            |error| explain_overlay_error(error.into(), &runner_folder.to_string_lossy()),
        )?;
        unmount("root", UnmountFlags::DETACH).map_err(cannot("remove a mount"))
    };
    let result = mount_in_scratch();
    let _ = folder::delete(&scratch);
    result
}

/// Builds the network that connects containers. Its files go to a /run that only this thread sees.
fn try_network() -> Result<(), RunnerError> {
    mount("trial", "/run", "tmpfs", MountFlags::empty(), None).map_err(cannot("mount a tmpfs"))?;
    try_switch(Path::new("/run")).map_err(cannot("set up the network of containers"))
}
