//! Reads memory limits and current memory usage from the control groups (cgroup v2) of this
//! process.
//!
//! See the section "Memory" in the kernel's Documentation/admin-guide/cgroup-v2.rst. Every group up
//! to the root imposes its own `memory.max`, which may change at any time. `memory.current`
//! includes the page cache, which the kernel frees before it kills a process.

#![allow(clippy::disallowed_methods, reason = "the files of control groups are on no disk")]

use disco_runner::cgroups::groups;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The control groups that contain this process. Other processes in these groups count against the
/// same limits.
#[derive(Clone, Debug)]
pub(crate) struct MemoryLimits(Vec<PathBuf>);

impl MemoryLimits {
    /// Finds the cgroups that can limit this process's memory. Returns `None` if there is no v2
    /// hierarchy with the memory controller.
    pub(crate) fn find() -> Option<MemoryLimits> {
        let process_group = groups::own()?;
        let groups: Vec<PathBuf> = process_group
            .ancestors()
            .filter(|group| group.join("memory.max").exists())
            .map(Path::to_owned)
            .collect();
        (!groups.is_empty()).then_some(MemoryLimits(groups))
    }

    /// Finds the group that is closest to its limit. Returns the group's usage and its limit, in
    /// bytes. The usage excludes memory that the kernel can reclaim. Returns `None` if no group has
    /// a limit.
    pub(crate) fn nearest(&self) -> Option<(u64, u64)> {
        let usage = |group: &PathBuf| {
            let max = number(group, "memory.max")?;
            let stat = fs::read_to_string(group.join("memory.stat")).ok()?;
            Some((number(group, "memory.current")?.saturating_sub(reclaimable(&stat)), max))
        };
        let used_ppm =
            |(used, max): &(u64, u64)| u128::from(*used) * 1_000_000 / u128::from((*max).max(1));
        self.0.iter().filter_map(usage).max_by_key(used_ppm)
    }
}

/// Reads a number from a group's file. Returns `None` if the file contains `max`, which means no
/// limit.
fn number(group: &Path, file: &str) -> Option<u64> {
    fs::read_to_string(group.join(file)).ok()?.trim().parse().ok()
}

/// Returns how many bytes the kernel can reclaim from a group, given its `memory.stat`: the page
/// cache and the reclaimable slab memory.
fn reclaimable(stat: &str) -> u64 {
    let fields = stat.lines().filter_map(|line| line.split_once(' '));
    let takes = |name: &str| matches!(name, "active_file" | "inactive_file" | "slab_reclaimable");
    fields.filter(|(name, _)| takes(name)).filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_cache_does_not_count_as_used() {
        let stat = "anon 5000000\nfile 3000000\ninactive_file 2000000\nactive_file \
                    900000\nslab_reclaimable 70\nslab 100\n";
        assert_eq!(reclaimable(stat), 2_900_070);
        assert_eq!(reclaimable("nonsense\nactive_file x\n"), 0);
    }

    #[test]
    fn the_group_closest_to_its_limit_counts() {
        let top = tempfile::tempdir().expect("a temporary folder");
        let group = |name: &str, max: &str, current: &str, stat: &str| {
            let group = top.path().join(name);
            fs::create_dir(&group).expect("this test made it");
            for (file, text) in
                [("memory.max", max), ("memory.current", current), ("memory.stat", stat)]
            {
                fs::write(group.join(file), text).expect("this test made it");
            }
            group
        };
        let free = group("free", "max\n", "900\n", "anon 900\n");
        let wide = group("wide", "1000\n", "600\n", "active_file 500\n");
        let narrow = group("narrow", "400\n", "100\n", "anon 100\n");
        assert_eq!(MemoryLimits(vec![free.clone(), wide, narrow]).nearest(), Some((100, 400)));
        assert_eq!(MemoryLimits(vec![free]).nearest(), None);
    }
}
