//! Mounts an NFS share for one container.
//!
//! The share is mounted only inside the container, and never on the node. So a server that stops
//! answering cannot block Disco itself, and deleting a folder of the node cannot reach the share.

use crate::{
    container::netlink::namespace::network_of,
    error::{RunnerError, cannot},
};
use disco_model::volumes::nfs::NfsShare;
use rustix::{
    fs::{NFS_SUPER_MAGIC, statfs},
    io::Errno,
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag,
        fsconfig_set_string, fsmount, fsopen,
    },
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use std::{
    fs,
    net::ToSocketAddrs,
    os::fd::{AsFd, OwnedFd},
    path::Path,
    sync::mpsc,
    thread,
    time::Duration,
};

/// The kernel itself would wait for minutes.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// Mounts an NFS share, and returns the mount without attaching it to a path. The work runs in a
/// thread, so that it can time out and can use the node's network, which is that of `runner_pid`.
///
/// After an error, this process must exit, because nothing else interrupts the kernel's attempt.
pub(in crate::container) fn open(
    share: &NfsShare,
    runner_pid: u32,
) -> Result<OwnedFd, RunnerError> {
    let (sender, outcome) = mpsc::channel();
    let share_copy = share.clone();
    thread::Builder::new()
        .spawn(move || drop(sender.send(mount(&share_copy, runner_pid))))
        .map_err(cannot("start a thread"))?;
    let mounted = outcome
        .recv_timeout(MOUNT_TIMEOUT)
        .unwrap_or_else(|_| Err(format!("no answer within {} s", MOUNT_TIMEOUT.as_secs()).into()));
    let mounted =
        mounted.map_err(|error| error.during(format!("mount the NFS share {}", share.source)))?;

    // Wait until the thread is gone. With the option `init`, this process forks later, which
    // requires that it has a single thread.
    while fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() > 1) {
        thread::sleep(Duration::from_millis(1));
    }
    Ok(mounted)
}

pub(in crate::container) fn is_on_nfs(path: &Path) -> bool {
    statfs(path).is_ok_and(|system| system.f_type == NFS_SUPER_MAGIC)
}

/// Moves the calling thread into the node's network namespace, which is that of `runner_pid`, and
/// creates a detached mount of `share` with its declared options.
///
/// An NFS mount can harm the node: if the server stops responding, a program with unsent writes
/// cannot even be killed. The user's right to mount a share was checked when the service was
/// deployed, so it is not checked here.
fn mount(share: &NfsShare, runner_pid: u32) -> Result<OwnedFd, RunnerError> {
    // Connect from the node's network, so that the server sees the node's address. The kernel can
    // then also send cached writes after the container's network has been removed.
    let network = network_of(runner_pid).map_err(cannot("find the node's network"))?;
    move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
        .map_err(cannot("enter the node's network"))?;

    let host = share.host().ok_or("the share has no server name")?;
    let addresses = (host, 0).to_socket_addrs().map_err(cannot(format!("find {host}")))?;
    // Take the lowest address, which prefers IPv4 and does not depend on the order of the answer.
    let address =
        addresses.map(|address| address.ip()).min().ok_or("the server has no address")?.to_string();

    let fs_context = fsopen("nfs", FsOpenFlags::FSOPEN_CLOEXEC).map_err(explain)?;
    let mut flags = MountAttrFlags::empty();
    for (name, value) in
        share.each_option().chain([("source", Some(&*share.source)), ("addr", Some(&*address))])
    {
        let refused = |_| {
            format!(
                "the node's kernel does not accept the option `{name}` or its value: see nfs(5)"
            )
        };
        match (name, value) {
            ("noatime", _) => flags |= MountAttrFlags::MOUNT_ATTR_NOATIME,
            ("nodiratime", _) => flags |= MountAttrFlags::MOUNT_ATTR_NODIRATIME,
            ("noexec", _) => flags |= MountAttrFlags::MOUNT_ATTR_NOEXEC,
            ("nosuid", _) => flags |= MountAttrFlags::MOUNT_ATTR_NOSUID,
            // These hold anyway, or mean something only in /etc/fstab.
            (
                "defaults" | "atime" | "relatime" | "exec" | "suid" | "nodev" | "auto" | "nofail"
                | "_netdev",
                _,
            ) => {}
            (_, Some(value)) => fsconfig_set_string(&fs_context, name, value).map_err(refused)?,
            (_, None) => fsconfig_set_flag(&fs_context, name).map_err(refused)?,
        }
    }

    Ok(fsconfig_create(&fs_context)
        .and_then(|()| fsmount(&fs_context, FsMountFlags::FSMOUNT_CLOEXEC, flags))
        .map_err(explain)?)
}

/// Turns the error of an NFS mount into a message that names the likely cause.
fn explain(error: Errno) -> String {
    match error {
        Errno::NODEV => {
            "the node's kernel has no NFS client: `modprobe nfs` loads it if it is installed".into()
        }
        Errno::NOENT | Errno::ACCESS | Errno::PERM => {
            format!("{error}; does the server export this path to this node?")
        }
        Errno::PROTONOSUPPORT => "the server or the node lacks this version of NFS: choose \
                                  another with the option `vers`"
            .into(),
        Errno::CONNREFUSED => format!(
            "{error}; is the server running? Version 3 also needs `nolock`, or rpcbind and \
             rpc.statd on the node"
        ),
        _ => error.to_string(),
    }
}
