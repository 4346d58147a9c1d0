//! Pauses and resumes a task's processes.
//!
//! The cgroup freezer stops all of the task's processes in a way that they cannot detect. Without a
//! cgroup, the task's process group gets SIGSTOP, which reaches only the processes that did not
//! leave that group. To resume, we undo both: thaw the cgroup and send SIGCONT.
//!
//! According to the kernel's Documentation/admin-guide/cgroup-v2.rst, `cgroup.freeze` accepts 1 and
//! 0, and a frozen group can still be killed.

use super::groups::EXEC;
use disco_os::{
    syscall,
    syscall::{SIGCONT, SIGSTOP},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

/// How long to wait until all processes are frozen. A process stops only when its system call has
/// ended, and `fsync` can take seconds.
const FROZEN_WITHIN: Duration = Duration::from_secs(5);

/// Pauses the task if `should_pause` is set, and resumes it otherwise. Uses the freezer of its
/// `cgroup` if possible, and otherwise SIGSTOP. `pid` is the leader of the task's process group,
/// and must not have been reaped yet. Pausing twice is the same as pausing once.
///
/// # Errors
/// Neither the freezer nor signals work.
pub(crate) fn pause(pid: u32, cgroup: Option<&Path>, should_pause: bool) -> io::Result<()> {
    let frozen = cgroup.is_some_and(|group| set_frozen(group, should_pause).is_ok());
    match should_pause {
        true if frozen => Ok(()),
        true => syscall::signal_group(pid, SIGSTOP),
        // Always send SIGCONT: an earlier runner may have paused the task with SIGSTOP.
        false => syscall::signal_group(pid, SIGCONT),
    }
}

/// Freezes the programs that `disco exec` and `disco run` have started in the task with the cgroup
/// `task_group`. The caller has already paused the task itself.
///
/// Then waits until these programs and the task have all stopped, so that a backup can read files
/// that do not change. Returns `false` if that wait times out.
pub(crate) fn freeze_exec_programs_and_wait(task_group: &Path) -> bool {
    let mut groups = exec_groups_of(task_group);
    // Freezing fails if the program has just ended.
    groups.retain(|group| set_frozen(group, true).is_ok());
    groups.push(task_group.to_owned());

    let is_running = |group: &PathBuf| {
        fs::read_to_string(group.join("cgroup.events"))
            .is_ok_and(|events| events.contains("frozen 0"))
    };
    let deadline = Instant::now() + FROZEN_WITHIN;
    while groups.iter().any(is_running) {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(2));
    }
    true
}

/// Resumes the programs that `disco exec` and `disco run` have started in the task with the cgroup
/// `task_group`.
pub(crate) fn thaw_exec_programs(task_group: &Path) {
    for group in exec_groups_of(task_group) {
        // Thawing fails if the program has ended.
        let _ = set_frozen(&group, false);
    }
}

/// Lists the cgroups of the programs that `disco exec` and `disco run` started in a task. They are
/// next to the task's `group`, and their names begin with its name and `.exec`.
fn exec_groups_of(group: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}{EXEC}", group.file_name().unwrap_or_default().to_string_lossy());
    let Some(Ok(siblings)) = group.parent().map(fs::read_dir) else { return Vec::new() };
    siblings
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .collect()
}

/// Freezes or thaws a cgroup, without waiting for its processes to stop.
fn set_frozen(group: &Path, is_frozen: bool) -> io::Result<()> {
    fs::write(group.join("cgroup.freeze"), if is_frozen { "1" } else { "0" })
}
