//! Judges from the kernel's figures how close the machine is to freezing for lack of memory. This
//! module has no I/O.
//!
//! A *stall* is a period of thrashing, in which programs keep waiting for evicted pages.
//! The *reserve* is the amount of memory that should stay free for the system.

use disco_model::cluster::memory::{MachineMemory, reserve};

/// Rates over less time than this are noise.
const INTERVAL_MS_MIN: u64 = 450;
/// A single measurement adds at most this to the length of a stall.
const STEP_MS_MAX: u64 = 2_000;
/// The guard acts after a stall of this length.
const STALL_LIMIT_MS: u64 = 10_000;
/// The same while swap is left. A burst of swapping usually passes by itself.
const SWAPPING_LIMIT_MS: u64 = 60_000;
/// No decision needs to know of a longer stall than this.
const STALL_MS_MAX: u64 = SWAPPING_LIMIT_MS;
/// Even the slowest disk reads more pages a second than this, so fewer cannot cause a stall.
const SWAP_INS_PER_SECOND_MIN: u64 = 50;
/// A stall of this length is reported, for `REPORTED_FOR_MS`.
const REPORTED_FROM_MS: u64 = 5_000;
const REPORTED_FOR_MS: u64 = 30_000;

/// One measurement of the machine. Sizes are bytes, and counters begin at the boot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    pub at_ms: u64,
    pub memory: MachineMemory,
    /// Free memory above the kernel's own minimum, and all of the page cache.
    pub free_and_cache: u64,
    /// The heaps and tmpfs of all programs, also in swap.
    pub anonymous: u64,
    pub major_faults: u64,
    /// Pages that were read again after the kernel had dropped them.
    pub refaults: u64,
    /// Pages that were read from swap. Since Linux 5.9, they are a part of `refaults`.
    pub swap_ins: u64,
    /// How long some program has waited for memory or a disk. `None`: the kernel has no PSI.
    pub waited_ms: Option<u64>,
    pub kernel_kills: u64,
    /// The machine is a container such as LXC, so the counters above include the programs of its
    /// host and of other containers.
    pub has_host_counters: bool,
}

impl Sample {
    pub(super) fn reserve(&self) -> u64 {
        reserve(self.memory.total)
    }

    /// Caps the free swap at the amount of memory that can still be swapped out. `pinned` is the
    /// memory of the tasks that may not swap.
    pub(super) fn with_usable_swap(mut self, pinned: u64) -> Sample {
        let swapped = self.memory.swap_total.saturating_sub(self.memory.swap_free);
        let movable = self.anonymous.saturating_sub(swapped + pinned);
        self.memory.swap_free = self.memory.swap_free.min(movable);
        self
    }

    /// Available memory and swap.
    pub(super) fn available_with_swap(&self) -> u64 {
        self.memory.available + self.memory.swap_free
    }

    /// Returns whether less than twice the reserve is available. Code that is in use counts as
    /// available, so a stall can begin well above the reserve.
    pub(super) fn is_memory_low(&self) -> bool {
        self.memory.total > 0 && self.memory.available < 2 * self.reserve()
    }

    /// Returns whether so little is available that the machine as a whole may be swapping. With
    /// more, it is a single task that swaps at its own limit.
    fn is_mostly_used(&self) -> bool {
        self.memory.available < self.memory.total / 3
    }

    /// Whether a task must be stopped, after a stall that has lasted `stall_ms`.
    ///
    /// For example, on a machine of 512 MB, memory is low when less than 80 MiB are available. A
    /// long stall then stops a task. If less than 13 MiB can still be allocated, a task is stopped
    /// at once.
    pub(super) fn is_out_of_memory(&self, stall_ms: u64) -> bool {
        let limit_ms = if self.has_swap_left() { SWAPPING_LIMIT_MS } else { STALL_LIMIT_MS };

        if self.is_memory_low() {
            self.is_exhausted() || stall_ms >= limit_ms
        } else {
            self.is_mostly_used() && stall_ms >= limit_ms
        }
    }

    /// Whether free swap makes up for the memory that a tight machine lacks.
    fn has_swap_left(&self) -> bool {
        self.available_with_swap() >= 2 * self.reserve()
    }

    /// Returns whether memory is so low that the kernel is about to kill a process.
    pub(super) fn is_exhausted(&self) -> bool {
        self.headroom() < self.reserve() / 3
    }

    /// Returns whether memory is too low to wait for the rest of a grace period. On a machine of
    /// 512 MB, that means that less than 8 MiB can still be allocated.
    pub(super) fn is_critical(&self) -> bool {
        self.headroom() < self.reserve() / 5
    }

    /// Estimates how much memory programs can allocate before the kernel kills a process: the free
    /// memory, the page cache and the free swap.
    ///
    /// The kernel's `MemAvailable` is too rough for this, because it omits up to half of the page
    /// cache, and includes slab memory that is never freed.
    fn headroom(&self) -> u64 {
        // Still keep the estimate near `MemAvailable`, because no other figure covers the kernel's
        // other caches and the reserves of its memory zones.
        let lower_bound = self.memory.available.saturating_sub(self.reserve() / 2);
        let upper_bound = 2 * self.memory.available + self.reserve() / 4;
        self.free_and_cache.clamp(lower_bound, upper_bound) + self.memory.swap_free
    }

    /// Returns the next `memory.high` limit for all tasks together. `held_bytes` is what they use
    /// besides page cache, and `previous` is the current limit.
    ///
    /// A burst of allocations can take all memory between two measurements. At this limit, the
    /// kernel slows the tasks down and wakes the memory guard.
    pub(super) fn next_high_limit(&self, held_bytes: u64, previous: Option<u64>) -> u64 {
        let headroom = self.headroom();
        // Let the tasks grow into all that can still be allocated, except for a margin.
        let margin = self.reserve().min(headroom / 3);
        let desired = held_bytes + headroom - margin;
        match previous {
            // When little memory is left, the limit still rises, but only in small steps.
            Some(previous) if headroom < 2 * self.reserve() => {
                desired.min(previous + self.reserve() / 32)
            }
            _ => desired,
        }
    }

    /// Whether the counters can prove that this machine's programs wait for swap. Without PSI, a
    /// fast disk that serves many page faults looks like a slow one. In a container, the programs
    /// that wait may belong to a neighbour.
    fn has_reliable_wait_times(&self) -> bool {
        self.waited_ms.is_some() && !self.has_host_counters
    }

    /// Returns whether the machine has been thrashing since the sample `before`: programs have
    /// waited for page faults, and the kernel has been reading back pages that it had evicted
    /// (refaults).
    ///
    /// Both are required, because a backup or an image pull waits for the disk without page faults,
    /// and a program's first start causes no refaults.
    fn has_stalled_since(&self, before: &Sample) -> bool {
        let refaults = self.per_second(before, self.refaults, before.refaults);
        let is_rereading_evicted_pages = self.is_memory_low() && refaults >= 100;

        // With swap, the kernel may keep much page cache while programs wait for their heaps. So a
        // wait for swap counts at a higher level of available memory. At least half of the refaults
        // must be from swap, because a backup also causes some, but mostly waits for files.
        let swap_ins = self.per_second(before, self.swap_ins, before.swap_ins);
        let is_mostly_swap = swap_ins >= SWAP_INS_PER_SECOND_MIN.max(refaults / 2);
        let is_swapping = self.is_mostly_used() && self.has_reliable_wait_times() && is_mostly_swap;

        self.has_waited_for_faults_since(before) && (is_rereading_evicted_pages || is_swapping)
    }

    /// Returns whether programs have spent much of the time since the sample `before` waiting for
    /// major page faults.
    fn has_waited_for_faults_since(&self, before: &Sample) -> bool {
        let faults = self.per_second(before, self.major_faults, before.major_faults);
        let (Some(waited_now), Some(waited_before)) = (self.waited_ms, before.waited_ms) else {
            // The kernel does not measure waiting time (PSI), so go by the page faults alone.
            return faults >= 25;
        };
        // The threshold is in milliseconds per second. It is doubled with swap, because a read from
        // swap counts both as a wait for memory and as a wait for the disk.
        let waited_ms_min = if self.has_swap_left() { 600 } else { 300 };
        faults >= 5 && self.per_second(before, waited_now, waited_before) >= waited_ms_min
    }

    /// Returns the rate per second of a counter that was `then` at the sample `before`, and is
    /// `now` at this sample.
    fn per_second(&self, before: &Sample, now: u64, then: u64) -> u64 {
        now.saturating_sub(then) * 1000 / (self.at_ms - before.at_ms)
    }
}

/// Tracks for how long the machine has been thrashing.
///
/// Without swap, the kernel evicts the code of all programs before it kills one. They then keep
/// waiting for the disk to bring it back. With swap, programs can also stall on their heaps while
/// the kernel still has much page cache.
#[derive(Debug, Default)]
pub(super) struct Stall {
    last: Option<Sample>,
    /// Rises while the machine stalls, and falls while it does not.
    accumulated_ms: u64,
    is_stalling: bool,
    reported_until_ms: u64,
}

impl Stall {
    /// Updates the length of the stall, which is the time that the machine has spent thrashing,
    /// with a new `sample`. Calm periods reduce it gradually, so that a short break does not reset
    /// it. A sample that follows the previous one too closely is ignored.
    pub(super) fn update(&mut self, sample: &Sample) {
        let before = *self.last.get_or_insert(*sample);
        let passed_ms = sample.at_ms - before.at_ms;
        if passed_ms < INTERVAL_MS_MIN {
            return;
        }
        self.last = Some(*sample);
        self.is_stalling = sample.has_stalled_since(&before);
        // One sample can add only a limited time, and the total is capped too.
        self.accumulated_ms = if self.is_stalling {
            (self.accumulated_ms + passed_ms.min(STEP_MS_MAX)).min(STALL_MS_MAX)
        } else {
            self.accumulated_ms.saturating_sub(passed_ms)
        };
        // A long stall is reported to the daemon, and stays in the reports for a while.
        if self.is_stalling && self.accumulated_ms >= REPORTED_FROM_MS {
            self.reported_until_ms = sample.at_ms + REPORTED_FOR_MS;
        }
    }

    /// Returns the length of the current stall, or 0 if the machine is not stalling.
    pub(super) fn length_ms(&self) -> u64 {
        if self.is_stalling { self.accumulated_ms } else { 0 }
    }

    pub(super) fn is_over(&self) -> bool {
        self.accumulated_ms == 0
    }

    /// Returns whether a long stall is in progress, or has ended only a short time ago.
    pub(super) fn was_long_recently(&self, now_ms: u64) -> bool {
        now_ms < self.reported_until_ms
    }
}
