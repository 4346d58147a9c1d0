//! Plays histories of a machine with 464 MiB to the guard's decisions. Sizes are MiB here.

use super::{
    growth::Growth,
    measure,
    pressure::{Sample, Stall},
    victim::{
        self, Candidate,
        Role::{self, Build, Stateless, WithData},
    },
};
use disco_model::cluster::memory::MachineMemory;

const MIB: u64 = 1 << 20;
/// The second at which the trouble begins.
const T: u64 = 1_000;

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

/// With the defaults, 150 MiB are available.
#[derive(Clone, Copy)]
struct Play {
    db: Curve,
    site: Curve,
    app: Curve,
    app_role: Role,
    app_score: i16,
    others: Curve,
    swap_free: u64,
    /// From `T` on, the machine stalls with less available than this.
    stalls_below: u64,
}

const CALM: Play = Play {
    db: |_| 150,
    site: |_| 60,
    app: |_| 24,
    app_role: Stateless,
    app_score: 0,
    others: |_| 80,
    swap_free: 0,
    stalls_below: 40,
};

impl Play {
    /// Who is ended first, and how many seconds after `T`.
    fn victim(self) -> Option<(&'static str, u64)> {
        let new =
            |(role, oom_score_adj)| Candidate { role, oom_score_adj, growth: Growth::new(0, 0) };
        let mut tasks = [(WithData, 0), (Stateless, 0), (self.app_role, self.app_score)].map(new);
        let mut others = Growth::new(0, 0);
        let mut stall = Stall::default();
        let mut stalled = 0;
        (0..T + 20_000).find_map(|second| {
            let used = [self.db, self.site, self.app, self.others].map(|curve| curve(second));
            let available = 464_u64.saturating_sub(used.iter().sum());
            stalled += u64::from(second > T && available < self.stalls_below);
            let mut sample = Sample {
                at_ms: second * 1000,
                major_faults: stalled * 40,
                refaults: stalled * 1300,
                waited_ms: Some(stalled * 900),
                ..machine(available)
            };
            sample.memory.swap_free = self.swap_free * MIB;
            stall.note(&sample);
            let all = tasks.iter_mut().map(|task| &mut task.growth).chain([&mut others]);
            for (growth, used) in all.zip(used) {
                growth.note(sample.at_ms, used * MIB, !stall.is_over());
            }
            let index = victim::choose(&sample, stall.length_ms(), &tasks.each_ref(), &others)?;
            Some((["db", "site", "app"][index], since(second)))
        })
    }
}

#[test]
fn the_task_that_causes_the_lack_of_memory_is_ended() {
    let leak = Play { app: |s| 24 + 2 * since(s), ..CALM };
    let both = Play { site: |s| 60 + 3 * since(s), ..leak };
    for (name, play, victim) in [
        ("a leak", leak, ("app", 58)),
        ("a leak beside much code", Play { stalls_below: 75, ..leak }, ("app", 45)),
        ("a leak without a stall", Play { stalls_below: 0, ..leak }, ("app", 69)),
        ("1 MiB a minute", Play { app: |s| 24 + since(s) / 60, ..CALM }, ("app", 6679)),
        ("a burst", Play { app: |s| 24 + step(s, 145), ..CALM }, ("app", 1)),
        ("a burst that ends in a stall", Play { app: |s| 24 + step(s, 120), ..CALM }, ("app", 8)),
        (
            "a step, then a leak",
            Play { app: |s| 24 + step(s + 20, 120) + since(s) / 4, ..CALM },
            ("app", 16),
        ),
        ("a leak on a full machine", Play { app: |s| 144 + since(s) / 4, ..CALM }, ("app", 20)),
        ("the database leaks", Play { db: |s| 150 + 2 * since(s), ..CALM }, ("db", 58)),
        ("the database grows too", Play { db: |s| 150 + 3 * since(s), ..leak }, ("app", 25)),
        ("the faster of two", both, ("site", 25)),
        ("the higher score of two", Play { app_score: 500, ..both }, ("app", 25)),
        (
            "a build goes first",
            Play { site: |s| 60 + 2 * since(s), app_role: Build, ..CALM },
            ("app", 58),
        ),
        (
            "a burst beside a slow leak",
            Play { site: |s| 60 + s / 10, db: |s| 150 + step(s, 45), ..CALM },
            ("db", 1),
        ),
    ] {
        assert_eq!(play.victim(), Some(victim), "{name}");
    }
}

#[test]
fn no_task_is_ended_for_a_lack_of_memory_that_it_does_not_cause() {
    let full = Play { app: |_| 150, ..CALM };
    let leak = Play { app: |s| 24 + 2 * since(s), ..CALM };
    for (name, play) in [
        ("full but steady, even in a stall", full),
        ("a start that just fits", Play { app: |s| step(s, 150), stalls_below: 0, ..CALM }),
        ("a stall soon after a start", Play { app: |s| step(s + 8, 150), ..CALM }),
        ("clients pile up in a stall", Play { db: |s| 150 + since(s).min(15), ..full }),
        ("a heap swings in a stall", Play { site: |s| 60 + since(s).min(5), ..full }),
        (
            "a swing after another program's step",
            Play { others: |s| 80 + step(s + 20, 108), site: |s| 60 + step(s, 5), ..CALM },
        ),
        ("a pull", Play { others: |s| 80 + step(s, 15), ..full }),
        (
            "another program bursts",
            Play { others: |s| 80 + step(s, 140), app: |s| 24 + since(s).min(9), ..CALM },
        ),
        ("another program leaks", Play { others: |s| 80 + since(s) / 60, ..CALM }),
        ("swap is left", Play { swap_free: 200, ..leak }),
        ("the cause is exempt", Play { app_score: -1000, ..leak }),
        (
            "a stall with memory to spare",
            Play { app: |s| 24 + since(s).min(60), stalls_below: 464, ..CALM },
        ),
    ] {
        assert_eq!(play.victim(), None, "{name}");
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
            stall.note(&Sample {
                at_ms: second * 1000,
                major_faults: second * faults,
                refaults: second * refaults,
                waited_ms: waited_ms.map(|ms| second * ms),
                ..machine(30)
            });
        }
        assert_eq!([7_000, 40_000].map(|ms| stall.is_reported(ms)), [expected, false], "{name}");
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
        let ceiling = machine(available).ceiling(held * MIB, Some(before * MIB));
        assert_eq!(ceiling / MIB, expected, "{name}");
    }
    assert!(!Sample { free_and_cache: 0, ..machine(200) }.is_exhausted(), "the cache of ZFS");
}

#[test]
fn swap_does_not_count_for_memory_that_may_not_go_there() {
    let mut sample = Sample { anonymous: 450 * MIB, ..machine(20) };
    (sample.memory.swap_total, sample.memory.swap_free) = (256 * MIB, 206 * MIB);
    assert_eq!(
        [0, 395].map(|pinned| sample.with_usable_swap(pinned * MIB).left() / MIB),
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
