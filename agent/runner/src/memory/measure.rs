//! Reads the kernel's figures about memory. All sizes are bytes.

use super::pressure::Sample;
use disco_os::machine::{self, counter};
use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::Path,
};

const PROCESSES_MAX: usize = 4096;

/// Reads a file of a process or cgroup. Returns an empty string on failure, because either may have
/// just disappeared.
fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

pub(super) fn number(path: impl AsRef<Path>) -> Option<u64> {
    read(path).trim().parse().ok()
}

fn sum_counters(text: &str, names: &[&str]) -> u64 {
    names.iter().filter_map(|name| counter(text, name)).sum()
}

/// Whether the machine below `root` is a container, whose paging counters are those of its host.
/// systemd marks a container with a file. LXC also mounts the container's own `meminfo` over that of
/// the kernel, but leaves `vmstat` as it is.
pub(super) fn has_host_counters(root: &Path) -> bool {
    let file_system = |path| fs::metadata(root.join(path)).map(|file| file.dev()).ok();
    root.join("run/systemd/container").exists()
        || file_system("proc/meminfo") != file_system("proc/vmstat")
}

/// Reads the machine's memory figures and paging counters from `/proc`. `at_ms` is the time of the
/// sample. `has_host_counters` says that this machine is itself a container, whose paging counters
/// are those of its host.
pub(super) fn sample(at_ms: u64, has_host_counters: bool) -> Sample {
    let memory = machine::memory_state();
    let meminfo = read("/proc/meminfo");
    let bytes = |names: &[&str]| 1024 * sum_counters(&meminfo, names);
    let kernel_reserve = 1024 * number("/proc/sys/vm/min_free_kbytes").unwrap_or(0);
    let swapped = memory.swap_total.saturating_sub(bytes(&["SwapFree:", "SwapCached:"]));
    let vmstat = read("/proc/vmstat");
    // Linux 5.9 has split the first counter into the other two.
    let refaults = ["workingset_refault", "workingset_refault_file", "workingset_refault_anon"];
    Sample {
        at_ms,
        memory,
        free_and_cache: bytes(&["MemFree:", "Active(file):", "Inactive(file):"])
            .saturating_sub(kernel_reserve),
        anonymous: bytes(&["Active(anon):", "Inactive(anon):", "Unevictable:"]) + swapped,
        major_faults: sum_counters(&vmstat, &["pgmajfault"]),
        refaults: sum_counters(&vmstat, &refaults),
        swap_ins: sum_counters(&vmstat, &["pswpin"]),
        // Add the pressure stall times (PSI) for memory and I/O, because the kernel counts most
        // thrashing as a wait for the disk.
        waited_ms: waited_ms("memory").zip(waited_ms("io")).map(|(memory, io)| memory + io),
        kernel_kills: sum_counters(&vmstat, &["oom_kill"]),
        has_host_counters,
    }
}

fn waited_ms(resource: &str) -> Option<u64> {
    let text = read(Path::new("/proc/pressure").join(resource));
    Some(text.lines().next()?.split_once("total=")?.1.parse::<u64>().ok()? / 1000)
}

/// Returns the bytes that a cgroup with the memory controller uses in memory and swap, without page
/// cache. `tmpfs_bytes` is the size of the files in the container's tmpfs mounts.
pub(super) fn of_group(group: &Path, tmpfs_bytes: u64) -> u64 {
    let stat = read(group.join("memory.stat"));
    let swapped = number(group.join("memory.swap.current")).unwrap_or(0);

    // These lists include tmpfs, and exclude what a program has given back with `MADV_FREE`.
    let anonymous = sum_counters(&stat, &["active_anon", "inactive_anon", "unevictable"]);
    let kernel = sum_counters(&stat, &["kernel_stack", "pagetables", "slab_unreclaimable", "sock"]);
    let only_in_swap = swapped.saturating_sub(sum_counters(&stat, &["swapcached"]));
    // Files that `disco exec` or `disco cp` wrote to a tmpfs are charged to another cgroup.
    let uncharged_tmpfs = tmpfs_bytes.saturating_sub(sum_counters(&stat, &["shmem"]) + swapped);
    anonymous + kernel + only_in_swap + uncharged_tmpfs
}

/// Whether neither a task's group nor that of all tasks has reached its limit of swap.
pub(super) fn may_swap(group: &Path) -> bool {
    group.ancestors().take(2).all(|group| {
        let used = || number(group.join("memory.swap.current")).unwrap_or(0);
        number(group.join("memory.swap.max")).is_none_or(|max| used() < max)
    })
}

/// Returns the bytes that count towards a group's `memory.high` limit, without page cache.
pub(super) fn usage_without_cache(group: &Path) -> Option<u64> {
    let cache = sum_counters(&read(group.join("memory.stat")), &["active_file", "inactive_file"]);
    Some(number(group.join("memory.current"))?.saturating_sub(cache))
}

/// Returns the bytes that these processes use together, without page cache. This may block while
/// one of them waits for a disk.
pub(super) fn of_processes(pids: &[u32]) -> u64 {
    let bytes = |pid: &u32| {
        // Workers share pages with their parent, so use each one's proportional share. That is
        // slow, because the kernel must visit all pages, and a single process does not need it.
        let rollup =
            if pids.len() > 1 { read(format!("/proc/{pid}/smaps_rollup")) } else { String::new() };
        match sum_counters(&rollup, &["Pss_Anon:", "Pss_Shmem:", "SwapPss:"]) {
            // There is no proportional figure, so count the process's pages in full.
            0 => of_process(*pid),
            proportional => 1024 * proportional,
        }
    };
    pids.iter().map(bytes).sum()
}

/// What one process uses, with shared pages in full and without cache. This never waits.
pub(super) fn of_process(pid: u32) -> u64 {
    1024 * sum_counters(&read(format!("/proc/{pid}/status")), &["RssAnon:", "RssShmem:", "VmSwap:"])
}

/// The files in a tmpfs of this process's container.
pub(super) fn of_tmpfs(pid: u32, path: &str) -> u64 {
    rustix::fs::statvfs(format!("/proc/{pid}/root{path}"))
        .map_or(0, |about| about.f_blocks.saturating_sub(about.f_bfree) * about.f_frsize)
}

/// Returns the id of a process and those of its descendants, and stops searching at
/// `PROCESSES_MAX`. This is much cheaper than a search through all processes.
pub(super) fn process_tree(root_pid: u32) -> Vec<u32> {
    let mut pids = vec![root_pid];
    let mut next = 0;
    while next < pids.len() && pids.len() < PROCESSES_MAX {
        let threads = fs::read_dir(format!("/proc/{}/task", pids[next]));
        for thread in threads.into_iter().flatten().flatten() {
            let children = read(thread.path().join("children"));
            pids.extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
        }
        next += 1;
    }
    pids
}

/// Returns the ids of the last `count` processes that the kernel has killed for lack of memory,
/// according to its log. Returns none if the log cannot be read, which usually needs root.
pub(super) fn last_killed(count: usize) -> Vec<u32> {
    let log = File::options().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/kmsg");
    let Ok(log) = log else { return Vec::new() };
    let parse_pid =
        |line: String| line.split_once(": Killed process ")?.1.split(' ').next()?.parse().ok();
    let mut pids: Vec<u32> =
        BufReader::new(log).lines().map_while(Result::ok).filter_map(parse_pid).collect();
    pids.split_off(pids.len().saturating_sub(count))
}
