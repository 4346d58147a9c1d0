//! Manages the systemd scope that contains the cgroups of all tasks, on machines where systemd
//! starts the runner.
//!
//! The tasks cannot be inside the runner's own unit, because systemd 252 could not restart the
//! runner while they run there. The scope exists as long as it contains a process. Its first
//! process is the runner's helper that writes the tasks' logs.

use super::groups;
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
};

const UNIT: &str = "disco-tasks.scope";

/// Tells the daemon in which cgroup the runner creates the node's group. `has_scope` is set if the
/// service manager starts the runner.
pub fn group_of_tasks(has_scope: bool) -> Option<PathBuf> {
    if has_scope {
        SystemdScope::find().map(|scope| scope.folder().to_owned())
    } else {
        groups::own()
    }
}

#[derive(Debug)]
pub struct SystemdScope {
    folder: PathBuf,
    /// Whether the service manager has failed to create the scope. The tasks then run without
    /// control groups.
    refused: AtomicBool,
}

impl SystemdScope {
    /// Returns `None` if this machine has no control groups (v2).
    pub fn find() -> Option<SystemdScope> {
        let own = groups::own()?;
        Some(SystemdScope { folder: own.parent()?.join(UNIT), refused: AtomicBool::new(false) })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn exists(&self) -> bool {
        self.folder.is_dir()
    }

    /// Returns whether the scope contains a process. systemd makes the folder first, and cannot
    /// move a process into it once controllers are enabled there. So nothing may use the scope
    /// before it has a process.
    pub(crate) fn is_populated(&self) -> bool {
        fs::read_to_string(self.folder.join("cgroup.events"))
            .is_ok_and(|events| events.lines().any(|line| line == "populated 1"))
    }

    pub fn is_given_up(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }

    /// Stops trying to create the scope, after the last attempt has failed with `error`.
    pub fn give_up(&self, error: &io::Error) {
        self.refused.store(true, Ordering::Relaxed);
        log::warn!(
            "the service manager did not create {UNIT}, so limits apply to each process of a \
             task, not to the whole task: {error}"
        );
    }

    /// Returns a `systemd-run` command that creates the scope and runs a program in it as the user
    /// `uid`. The caller appends the program and its arguments. The program replaces `systemd-run`
    /// in the same process, so the process id stays the same.
    pub(crate) fn start_command(&self, uid: u32, gid: u32) -> Command {
        let mut command = Command::new("systemd-run");
        command.args([
            "--quiet",
            "--scope",
            "--collect",
            "--unit",
            UNIT,
            "--slice",
            "system.slice",
        ]);
        command.args(["--property=Delegate=yes", "--property=TasksMax=infinity"]);
        // systemd stops units in the reverse of their start order. So at a shutdown, the runner can
        // stop the tasks before systemd signals them.
        command.arg("--property=Before=disco-runner.service");
        command.arg(format!("--uid={uid}")).arg(format!("--gid={gid}")).arg("--");
        command
    }

    /// Moves a process of ours into the scope.
    ///
    /// # Errors
    /// The scope or the process no longer exists.
    pub(crate) fn move_process_in(&self, pid: u32) -> io::Result<()> {
        let leaf = self.folder.join(groups::DAEMON_GROUP);
        fs::create_dir_all(&leaf)?;
        fs::write(leaf.join("cgroup.procs"), pid.to_string())
    }
}
