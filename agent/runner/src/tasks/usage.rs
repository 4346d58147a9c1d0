//! How much memory and processor time the running tasks use. This is for `disco top`.
//!
//! Normally we read both values from the task's control group. If the task has no group, or the
//! group does not report a value, we add up the values of the task's processes instead. This sum
//! does not include the processor time of processes that have already ended.

use crate::{cgroups::kill, record::TaskFile};
use disco_model::{
    base::cow_arc::CowArc,
    services::runner::{NodeUsage, TaskUsage},
};
use disco_os::syscall;
use std::{fs, path::Path};

/// Measures each task's memory and its total processor time.
pub(crate) fn of_tasks(tasks: Vec<CowArc<TaskFile>>) -> NodeUsage {
    let mut usage = Vec::with_capacity(tasks.len());
    let mut incomplete = Vec::new();
    let mut known_values = Vec::new();
    for (index, task) in tasks.iter().enumerate() {
        let group = task.cgroup.as_deref().map(Path::new);
        let (memory, busy_us) = (group.and_then(cgroup_memory), group.and_then(cgroup_cpu_us));
        if memory.is_none() || busy_us.is_none() {
            incomplete.push(task.as_ref());
            known_values.push((index, memory, busy_us));
        }
        let (memory, busy_us) = (memory.unwrap_or(0), busy_us.unwrap_or(0));
        usage.push(TaskUsage { task: task.id(), memory, busy_us });
    }

    // Add up the processes for the values that no group reports. A task's first process may have
    // been reaped, so its pid no longer identifies the task's session.
    let is_pid_reserved = false;
    let found = kill::running_processes_of_each(&incomplete, is_pid_reserved).unwrap_or_default();
    for ((index, memory, busy_us), processes) in known_values.into_iter().zip(found) {
        let pids = || processes.iter().map(|(pid, _)| *pid);
        usage[index].memory = memory.unwrap_or_else(|| pids().map(resident_bytes).sum());
        usage[index].busy_us = busy_us.unwrap_or_else(|| pids().map(process_cpu_us).sum());
    }
    NodeUsage { tasks: usage }
}

/// The group's memory without its inactive page cache, which the kernel reclaims first.
fn cgroup_memory(group: &Path) -> Option<u64> {
    let current: u64 =
        fs::read_to_string(group.join("memory.current")).ok()?.trim().parse().ok()?;
    Some(current.saturating_sub(field(&group.join("memory.stat"), "inactive_file")?))
}

fn cgroup_cpu_us(group: &Path) -> Option<u64> {
    field(&group.join("cpu.stat"), "usage_usec")
}

fn field(file: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

fn resident_bytes(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
    let pages = text.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

fn process_cpu_us(pid: u32) -> u64 {
    // A process that has just ended counts as 0.
    syscall::processor_time(pid).map_or(0, |time| time.as_micros() as u64)
}
