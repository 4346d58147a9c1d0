//! The name and the size of this machine, and how busy it is.

use disco_model::{base::limits::NAME_BYTES_MAX, cluster::memory::MachineMemory};
use std::{fs, io::Read as _, path::Path, thread};

/// The length of one tick in proc_stat(5), in microseconds.
const TICK_US: u64 = 10_000;

/// The machine's host name.
pub fn name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name: String =
        name.trim().chars().filter(char::is_ascii_graphic).take(NAME_BYTES_MAX).collect();
    if name.is_empty() { "node".into() } else { name }
}

/// The architecture that an ELF file is for (elf(5), `e_machine`). `None`: this is not an ELF file,
/// or it cannot be read.
pub fn architecture_of(path: &Path) -> Option<&'static str> {
    let mut header = [0; 20];
    fs::File::open(path).ok()?.read_exact(&mut header).ok()?;
    if &header[..4] != b"\x7fELF" {
        return None;
    }
    Some(match (header[4], header[5], u16::from_le_bytes([header[18], header[19]])) {
        (2, 1, 62) => "x86_64",
        (2, 1, 183) => "aarch64",
        (2, 1, 243) => "riscv64",
        (1, 1, 40) => "armv7l",
        (1, 1, 3) => "i686",
        _ => "another kind of machine",
    })
}

/// Whether `architecture`, as `uname -m` prints it, is one of 32-bit ARM or x86. No release runs there.
pub fn is_32_bit(architecture: &str) -> bool {
    architecture.starts_with("armv") || matches!(architecture, "i386" | "i486" | "i586" | "i686")
}

/// The advice for a system for which [`is_32_bit`] is true.
pub const USE_64_BITS: &str = "use a 64-bit system, such as the 64-bit edition of Raspberry Pi OS";

/// The number of processors that this process may use.
pub fn cpus() -> u32 {
    thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

/// Memory in bytes; 0 if the kernel does not report it.
pub fn memory() -> u64 {
    memory_state().total
}

/// The memory in bytes that programs can still get; 0 if the kernel does not report it.
pub fn memory_available() -> u64 {
    memory_state().available
}

/// The kernel's release, like `6.1.0-18-arm64`.
pub fn kernel() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// Returns the available cgroup controllers, like `cpu io memory`. Returns `None` unless the
/// machine uses cgroup v2 exclusively.
pub fn controllers() -> Option<String> {
    fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").ok()
}

/// Returns the total and available memory and swap. All are zero if the kernel does not report
/// them.
pub fn memory_state() -> MachineMemory {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    parse_memory(&read("/proc/meminfo"), &read("/proc/spl/kstat/zfs/arcstats"))
}

/// Computes the machine's memory from the texts of `/proc/meminfo` and of ZFS's `arcstats`, which
/// is empty without ZFS.
fn parse_memory(meminfo: &str, arcstats: &str) -> MachineMemory {
    let bytes = |name| counter(meminfo, name).unwrap_or(0) * 1024;
    // Count the shrinkable part of the ZFS cache (ARC) as available. The kernel counts it as used.
    let zfs_counter = |name| counter(arcstats, name).unwrap_or(0);
    let total = bytes("MemTotal:");
    let mut available = bytes("MemAvailable:");
    // Skip that if the numbers do not fit: a container may see its own memory but its host's cache.
    if zfs_counter("c_max") <= total && available + zfs_counter("size") <= total {
        available += zfs_counter("size").saturating_sub(zfs_counter("c_min"));
    }

    MachineMemory {
        total,
        available,
        swap_total: bytes("SwapTotal:"),
        swap_free: bytes("SwapFree:"),
    }
}

/// Reads a value from the text of a kernel statistics file, such as `/proc/meminfo`. Returns the
/// last number in the line whose first word is `name`.
pub fn counter(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.split_ascii_whitespace().next() == Some(name))?;
    line.split_ascii_whitespace().rev().find_map(|word| word.parse().ok())
}

/// The processor time that this machine has used since it booted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuTimes {
    /// The number of processors in the machine. This process may be allowed to use fewer: see
    /// [`cpus`].
    pub cpus: u32,
    /// The busy time, summed over all processors, in microseconds.
    pub busy_us: u64,
}

/// The machine's processor time from proc_stat(5).
pub fn busy() -> CpuTimes {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let cpus = stat.lines().filter(|line| line.starts_with("cpu")).count().saturating_sub(1);
    // The columns are: user, nice, system, idle, iowait, irq, softirq, steal.
    let ticks: Vec<u64> = stat
        .lines()
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .take(8)
        .collect();

    let idle = [3, 4].iter().filter_map(|index| ticks.get(*index)).sum::<u64>();
    CpuTimes {
        cpus: cpus as u32,
        busy_us: ticks.iter().sum::<u64>().saturating_sub(idle) * TICK_US,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_of_zfs_is_available_down_to_its_minimum() {
        let meminfo = "MemTotal: 100 kB\nMemAvailable:  2 kB\nSwapTotal: 8 kB\nSwapFree: 1 kB\n";
        let plain =
            MachineMemory { total: 102_400, available: 2048, swap_total: 8192, swap_free: 1024 };
        assert_eq!(parse_memory(meminfo, ""), plain);
        let arcstats = "name type data\nc_min 4 1000\nsize 4 9000\ndata_size 4 7\n";
        assert_eq!(parse_memory(meminfo, arcstats).available, 10_048);
        assert_eq!(parse_memory(meminfo, "c_max 4 900000\nsize 4 9000\n"), plain, "of a host");
    }

    #[test]
    fn processors_and_memory_are_not_zero() {
        assert!(cpus() >= 1);
        assert!(memory() > 1 << 20 && (1..memory()).contains(&memory_available()));
        assert!(busy().cpus >= cpus() && busy().busy_us > 0);
    }
}
