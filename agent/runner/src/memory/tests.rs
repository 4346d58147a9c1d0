//! Replays the memory use of a machine, by default with 464 MiB, to the guard's decisions. Sizes
//! are MiB here.

use super::{
    measure,
    pressure::{Sample, Stall},
    victim::{
        self, Candidate, ProcessUse,
        Role::{self, Build, Stateful, Stateless},
    },
};
use disco_model::cluster::memory::MachineMemory;

const MIB: u64 = 1 << 20;
/// The second at which the trouble begins.
const T: u64 = 1_000;
const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;

/// The use at each second.
type Curve = fn(u64) -> u64;

fn since(second: u64) -> u64 {
    second.saturating_sub(T)
}

fn step(second: u64, size: u64) -> u64 {
    if second > T { size } else { 0 }
}

fn machine(available: u64) -> Sample {
    let available = available * MIB;
    let memory = MachineMemory { total: 464 * MIB, available, ..MachineMemory::default() };
    Sample { memory, free_and_cache: available, ..Sample::default() }
}

fn task(role: Role, used: u64) -> Candidate {
    Candidate { role, oom_score_adj: 0, used: used * MIB }
}

/// A machine with a database, a site, an app and other programs. In `CALM`, 150 MiB are available.
#[derive(Clone, Copy)]
struct Play {
    total: u64,
    db: Curve,
    site: Curve,
    app: Curve,
    app_role: Role,
    app_score: i16,
    others: Curve,
    swap_free: u64,
    /// The page cache that the kernel keeps while it swaps. This memory counts as available.
    kept_cache: u64,
    /// The pages that are read again in each second of a stall, and those of them that are in swap.
    refaults: u64,
    swap_ins: u64,
    /// The machine stalls with less available than this.
    stalls_below: u64,
    /// How long programs wait in each second of a stall.
    waits_ms: u64,
    has_psi: bool,
    /// The machine is a container, and the stall in its counters is that of its host.
    has_host_counters: bool,
}

const CALM: Play = Play {
    total: 464,
    db: |_| 150,
    site: |_| 60,
    app: |_| 24,
    app_role: Stateless,
    app_score: 0,
    others: |_| 80,
    swap_free: 0,
    kept_cache: 0,
    refaults: 1300,
    swap_ins: 0,
    stalls_below: 40,
    waits_ms: 900,
    has_psi: true,
    has_host_counters: false,
};

/// The figures of a real machine whose swap file is on a disk with 250 reads a second.
const SWAPPING: Play =
    Play { swap_free: 300, kept_cache: 85, refaults: 280, swap_ins: 250, ..CALM };

/// What the kernel and the guard have counted during a play.
#[derive(Default)]
struct Counters {
    stalled_seconds: u64,
    stall: Stall,
}

impl Play {
    /// Returns the task that the guard stops in this second, in which the app uses `app`.
    fn look(&self, counters: &mut Counters, second: u64, app: u64) -> Option<&'static str> {
        let [db, site, others] = [self.db, self.site, self.others].map(|curve| curve(second));
        let used = db + site + app + others;
        let available = self.total.saturating_sub(used);
        counters.stalled_seconds += u64::from(second > T && available < self.stalls_below);

        let mut sample = Sample {
            at_ms: second * 1000,
            anonymous: used * MIB,
            swap_ins: counters.stalled_seconds * self.swap_ins,
            major_faults: counters.stalled_seconds * 40,
            refaults: counters.stalled_seconds * self.refaults,
            waited_ms: self.has_psi.then_some(counters.stalled_seconds * self.waits_ms),
            has_host_counters: self.has_host_counters,
            ..machine(available.max(self.kept_cache))
        };
        sample.memory.total = self.total * MIB;
        sample.memory.swap_free = self.swap_free * MIB;
        counters.stall.update(&sample);

        let app = Candidate { oom_score_adj: self.app_score, ..task(self.app_role, app) };
        let tasks = [task(Stateful, db), task(Stateless, site), app];
        let index = victim::choose(&sample, counters.stall.length_ms(), &tasks)?;
        Some(["db", "site", "app"][index])
    }

    /// Returns the task that is stopped first, and how many seconds after `T`.
    fn victim(self) -> Option<(&'static str, u64)> {
        let mut counters = Counters::default();
        (T..T + 20_000).find_map(|second| {
            Some((self.look(&mut counters, second, (self.app)(second))?, since(second)))
        })
    }
}

#[test]
fn the_largest_task_is_stopped_when_memory_runs_out() {
    let leak = Play { app: |s| 24 + 2 * since(s), ..CALM };
    let site_leaks = Play { site: |s| 60 + 2 * since(s), ..CALM };
    let old_leak = Play { app: |_| 130, ..CALM };
    for (name, play, victim) in [
        ("a leak", leak, ("app", 65)),
        ("a leak beside much code", Play { stalls_below: 75, ..leak }, ("app", 47)),
        ("a leak without a stall", Play { stalls_below: 0, ..leak }, ("app", 69)),
        ("a burst", Play { app: |s| 24 + step(s, 145), ..CALM }, ("app", 1)),
        ("a query after an old leak", Play { db: |s| 150 + step(s, 40), ..old_leak }, ("app", 1)),
        ("visitors after an old leak", Play { stalls_below: 50, ..old_leak }, ("app", 10)),
        ("a lasting stall with swap", Play { swap_free: 900, ..leak }, ("app", 115)),
        (
            "swapping beside much cache",
            Play { app: |s| 24 + step(s, 440), ..SWAPPING },
            ("app", 60),
        ),
        (
            "a very slow disk",
            Play { app: |s| 24 + step(s, 440), refaults: 70, swap_ins: 70, ..SWAPPING },
            ("app", 60),
        ),
        ("the swap is nearly full", Play { swap_free: 20, ..leak }, ("app", 65)),
        ("the database leaks", Play { db: |s| 150 + 2 * since(s), ..CALM }, ("db", 65)),
        ("a high score", Play { app_score: 500, ..site_leaks }, ("app", 65)),
        ("a score below the difference", Play { app_score: 100, ..site_leaks }, ("site", 65)),
        ("a small exempt task", Play { app_score: -1000, ..site_leaks }, ("site", 65)),
        ("too small to help", Play { app: |_| 18, app_score: 1000, ..site_leaks }, ("site", 68)),
        ("a build goes first", Play { app_role: Build, ..site_leaks }, ("app", 65)),
    ] {
        assert_eq!(play.victim(), Some(victim), "{name}");
    }
}

#[test]
fn a_leak_of_an_hour_or_a_month_costs_only_the_leaking_app() {
    // The database needs 50 MiB more for the first 20 seconds of each hour.
    let db: Curve = |second| if second % HOUR < 20 { 150 } else { 100 };
    let shop = Play { db, site: |_| 10, others: |_| 40, stalls_below: 30, ..CALM };
    let quiet = Play { db: |_| 100, ..shop };
    let with_uploads = Play { app_role: Stateful, ..shop };

    for total in [464, 960, 1950, 3900] {
        for fills_in in [HOUR, 6 * HOUR, DAY, 3 * DAY, 7 * DAY, 14 * DAY, 30 * DAY] {
            for play in [shop, quiet, with_uploads] {
                let play = Play { total, ..play };
                let mut counters = Counters::default();
                let mut second = HOUR;
                let victim = loop {
                    // A stall also halts the leak.
                    let leaked = (total - 174) * (second - HOUR) / fills_in;
                    let app = (24 + leaked).min(total - 150 - 29);
                    if let Some(victim) = play.look(&mut counters, second, app) {
                        break victim;
                    }
                    assert!(counters.stalled_seconds < 20, "{total} MiB in {fills_in} s");

                    let is_eventful = counters.stalled_seconds > 0 || second % HOUR < 20;
                    second += if is_eventful { 1 } else { 300 - second % 300 };
                };
                assert_eq!(victim, "app", "{total} MiB in {fills_in} s");
            }
        }
    }
}

#[test]
fn nothing_is_stopped_while_the_machine_responds_or_for_memory_that_cannot_be_freed() {
    let full = Play { app: |_| 150, ..CALM };
    let leak = Play { app: |s| 24 + 2 * since(s), ..CALM };
    for (name, play) in [
        ("full, but without a stall", Play { stalls_below: 0, ..full }),
        ("full, and the disk keeps up", Play { waits_ms: 100, ..full }),
        ("short stalls", Play { app: |s| if s % 60 < 8 { 150 } else { 100 }, ..CALM }),
        (
            "bursts of swapping",
            Play { app: |s| if s % 300 < 45 { 400 } else { 100 }, swap_free: 900, ..CALM },
        ),
        ("steady, light swapping", Play { swap_free: 900, waits_ms: 400, ..full }),
        (
            "bursts of swapping beside much cache",
            Play { app: |s| if s % 300 < 45 { 400 } else { 100 }, ..SWAPPING },
        ),
        (
            "a dump while idle memory is in swap",
            Play { app: |_| 400, refaults: 1300, swap_ins: 100, ..SWAPPING },
        ),
        (
            "a task swaps at its own limit, with memory to spare",
            Play { app: |_| 400, kept_cache: 200, ..SWAPPING },
        ),
        ("another program bursts", Play { others: |s| 80 + step(s, 140), ..CALM }),
        ("another program leaks", Play { others: |s| 80 + since(s) / 60, ..CALM }),
        (
            "another program beside a large database",
            Play { db: |_| 220, others: |s| 30 + step(s, 125), ..CALM },
        ),
        ("the largest task is exempt", Play { app_score: -1000, ..leak }),
        ("a stall with memory to spare", Play { app: |_| 84, stalls_below: 464, ..CALM }),
    ] {
        assert_eq!(play.victim(), None, "{name}");
    }
}

#[test]
fn a_wait_for_swap_counts_only_if_the_machine_can_measure_its_own_waits() {
    // A quarter of the memory is available, and the counters show steady reads from swap.
    let swapping = Play { app: |_| 90, others: |_| 48, stalls_below: 464, ..SWAPPING };
    assert_eq!(swapping.victim(), Some(("app", 60)));

    let healthy = [
        Play { has_psi: false, waits_ms: 20, ..swapping },
        Play { has_host_counters: true, ..swapping },
    ];
    assert_eq!(healthy.map(Play::victim), [None, None], "without PSI, and in a container");
}

#[test]
fn a_leak_is_also_stopped_without_psi_and_in_a_container() {
    for machine in [Play { has_psi: false, ..CALM }, Play { has_host_counters: true, ..CALM }] {
        let leak = Play { app: |s| 24 + 2 * since(s), ..machine };
        for (name, play, seconds) in [
            ("exhausted memory", Play { stalls_below: 0, ..leak }, 69),
            ("a stall on a tight machine", leak, 65),
            ("the same with free swap", Play { swap_free: 900, ..leak }, 115),
        ] {
            assert_eq!(play.victim(), Some(("app", seconds)), "{name}");
        }
    }
}

#[test]
fn a_long_stall_counts_no_more_once_a_program_has_freed_its_memory() {
    assert_eq!([30, 300].map(|left| machine(left).is_out_of_memory(60_000)), [true, false]);
}

#[test]
fn only_the_child_is_killed_if_it_holds_most_of_a_stateless_task() {
    for (name, role, sizes, expected) in [
        ("an export", Stateless, [100, 10, 190], Some(3)),
        ("the main process leaks", Stateless, [280, 10, 10], None),
        ("all workers leak", Stateless, [20, 140, 140], None),
        ("forks share their pages", Stateless, [1, 280, 290], None),
        ("files in a tmpfs", Stateless, [1, 1, 5], None),
        ("a database's backend", Stateful, [10, 10, 280], None),
        ("a build's step", Build, [10, 10, 280], None),
    ] {
        let processes = (1..).zip(sizes).map(|(pid, size)| ProcessUse { pid, used: size * MIB });
        assert_eq!(victim::oversized_child(&task(role, 300), 1, processes), expected, "{name}");
    }
}

#[test]
fn a_stateful_task_gets_its_stop_timeout_while_memory_lasts() {
    let at = |second: u64, available: u64| Sample {
        at_ms: second * 1000,
        anonymous: (464 - available) * MIB,
        ..machine(available)
    };
    for (name, role, stopped, now, expected) in [
        ("it saves its data", Stateful, at(0, 12), at(29, 10), false),
        ("little is left, but it lasts", Stateful, at(0, 6), at(29, 6), false),
        ("the last memory goes", Stateful, at(0, 12), at(1, 6), true),
        ("its timeout is over", Stateful, at(0, 12), at(30, 12), true),
        ("a stateless task", Stateless, at(0, 12), at(3, 12), true),
    ] {
        assert_eq!(
            victim::is_grace_over(&stopped, &now, role.grace_ms(30_000)),
            expected,
            "{name}"
        );
    }
}

#[test]
fn only_a_wait_for_dropped_memory_is_a_stall() {
    for (name, faults, refaults, waited_ms, expected) in [
        ("a slow disk", 40, 1300, Some(950), true),
        ("no PSI", 40, 1300, None, true),
        ("a fast disk keeps up", 200, 6000, Some(50), false),
        ("a backup", 1, 9000, Some(900), false),
        ("a first start", 200, 0, Some(900), false),
    ] {
        let mut stall = Stall::default();
        for second in 0..=6 {
            stall.update(&Sample {
                at_ms: second * 1000,
                major_faults: second * faults,
                refaults: second * refaults,
                waited_ms: waited_ms.map(|ms| second * ms),
                ..machine(30)
            });
        }
        assert_eq!(
            [7_000, 40_000].map(|ms| stall.was_long_recently(ms)),
            [expected, false],
            "{name}"
        );
    }
}

#[test]
fn the_memory_ceiling_gives_way_slowly_near_the_end() {
    for (name, available, held, before, expected) in [
        ("much room", 300, 100, 200, 360),
        ("a burst has reached it", 36, 364, 360, 361),
        ("full but steady", 36, 364, 388, 388),
        ("another program has grown", 30, 100, 360, 120),
    ] {
        let ceiling = machine(available).next_high_limit(held * MIB, Some(before * MIB));
        assert_eq!(ceiling / MIB, expected, "{name}");
    }
    assert!(!Sample { free_and_cache: 0, ..machine(200) }.is_exhausted(), "the cache of ZFS");
}

#[test]
fn swap_does_not_count_for_memory_that_may_not_go_there() {
    let mut sample = Sample { anonymous: 450 * MIB, ..machine(20) };
    (sample.memory.swap_total, sample.memory.swap_free) = (256 * MIB, 206 * MIB);
    assert_eq!(
        [0, 395].map(|pinned| sample.with_usable_swap(pinned * MIB).available_with_swap() / MIB),
        [226, 25]
    );
}

#[test]
fn the_memory_of_a_group_has_its_swap_and_no_cache() {
    let group = tempfile::tempdir().expect("a temporary folder");
    let stat = "anon 70\nfile 9030\nshmem 30\nswapcached 5\ninactive_anon 60\nactive_anon 40\n\
                active_file 9000\nslab_reclaimable 500\npagetables 2\n";
    for (file, text) in [("memory.stat", stat), ("memory.swap.current", "25\n")] {
        std::fs::write(group.path().join(file), text).expect("the disk works");
    }
    assert_eq!([30, 155].map(|tmpfs| measure::of_group(group.path(), tmpfs)), [122, 222]);
}

#[test]
fn a_container_is_known_by_its_own_meminfo_or_by_the_mark_of_systemd() {
    let has_host_counters = |files: &[&str]| {
        let root = tempfile::tempdir().expect("a temporary folder");
        for folder in ["proc", "run/systemd"] {
            std::fs::create_dir_all(root.path().join(folder)).expect("the disk works");
        }
        for file in files {
            std::fs::write(root.path().join(file), "").expect("the disk works");
        }
        // The files that the case does not replace are the kernel's.
        for file in ["proc/meminfo", "proc/vmstat"].iter().filter(|file| !files.contains(file)) {
            std::os::unix::fs::symlink("/proc/vmstat", root.path().join(file)).expect("a new link");
        }
        measure::has_host_counters(root.path())
    };
    assert!(!has_host_counters(&[]));
    assert!(has_host_counters(&["proc/meminfo"]));
    assert!(has_host_counters(&["run/systemd/container"]));
}
