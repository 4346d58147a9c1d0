//! Measures the *cluster's time* on one Raft member. That time is the timestamp which the leader
//! writes into each log entry. It can jump if most voters' wall clocks agree on a new time.
//!
//! A jump must not cut a wait short, such as the wait before terminating a machine. So each member
//! also keeps *marks* in memory: pairs of an entry's timestamp (`stamp_ms`) and the local monotonic
//! time (`mono`) at which the member applied that entry. After a restart, all waits begin again.

use super::state::ClockSetBack;
use disco_model::base::limits::CLOCK_TOLERANCE_MS;
use heapless::Vec;

/// Entries that are applied within this time of each other share one mark.
const MARK_EVERY_MS: u64 = 250;
/// With this many marks, times within the last day are measured with an error of about 10% or
/// `MARK_EVERY_MS`, whichever is larger.
const MARKS_MAX: usize = 128;
/// For this long after the time was set back, a message with the earlier time may still arrive.
const MESSAGE_LATE_MS: u64 = 60_000;

/// A log entry, its stamp, and when this process applied it.
#[derive(Clone, Copy, Debug)]
struct Mark {
    index: u64,
    stamp_ms: u64,
    mono: u64,
}

#[derive(Clone, Debug)]
pub struct ClusterClock {
    reference: Reference,
    /// Oldest first. The first mark records the start of the process, and the last mark records the
    /// newest entry.
    marks: Vec<Mark, MARKS_MAX>,
    /// The monotonic time at which this process last learned that the cluster's time was set back.
    set_back_at: Option<u64>,
}

/// The cluster's time at one moment, and the monotonic time at the same moment.
#[derive(Clone, Debug)]
struct Reference {
    cluster_ms: u64,
    mono: u64,
}

impl ClusterClock {
    /// Starts to measure at the monotonic time `mono`. `index` and `stamp_ms` are the log index and
    /// the stamp of the newest applied entry.
    pub fn new(index: u64, stamp_ms: u64, mono: u64) -> ClusterClock {
        ClusterClock {
            reference: Reference { cluster_ms: stamp_ms, mono },
            marks: [Mark { index, stamp_ms, mono }].into_iter().collect(),
            set_back_at: None,
        }
    }

    /// The cluster's time.
    pub(crate) fn cluster_time_ms(&self, mono: u64) -> u64 {
        self.reference.cluster_ms + mono.saturating_sub(self.reference.mono)
    }

    /// Returns how many milliseconds have passed since the log timestamp `stamp_ms`, for decisions
    /// that must not be made too early, such as terminating a machine. `mono` is this process's
    /// monotonic time now.
    ///
    /// Log timestamps can jump ahead, so the wait is also measured with the local monotonic clock,
    /// and the shorter result counts.
    pub fn waited_ms(&self, stamp_ms: u64, mono: u64) -> u64 {
        let wait_by_local_clock = mono.saturating_sub(self.monotonic_time_of(stamp_ms));
        let wait_by_cluster_time = self.cluster_time_ms(mono).saturating_sub(stamp_ms);
        wait_by_local_clock.min(wait_by_cluster_time)
    }

    /// Converts the log timestamp `stamp_ms` to this process's monotonic time, by looking up when
    /// the process applied the entry with that timestamp.
    ///
    /// Suppose that the marks have the timestamps 100 and 200. For 100, the result is when the
    /// first was applied. For 150, which has no mark, it is when the second was applied.
    fn monotonic_time_of(&self, stamp_ms: u64) -> u64 {
        // If `stamp_ms` is later than every mark, extrapolate from the newest mark.
        let newest = self.newest();
        let mut applied_at = newest.mono + stamp_ms.saturating_sub(newest.stamp_ms);

        // Otherwise, walk backwards to the mark at `stamp_ms`, or to the next one after it.
        for mark in self.marks.iter().rev().take_while(|mark| mark.stamp_ms >= stamp_ms) {
            applied_at = mark.mono;
            // A leader of an older release may give many entries one timestamp. Use the newest.
            if mark.stamp_ms == stamp_ms {
                break;
            }
        }
        applied_at
    }

    /// Returns the cluster's time to use when counting the events of the last `span_ms`. The result
    /// is capped, so that a jump of the clock cannot push an event out of that window. An event
    /// stays in the window until `span_ms` after this process applied its entry.
    pub(crate) fn cluster_time_for_window(&self, span_ms: u64, mono: u64) -> u64 {
        let window_start_stamp = self
            .marks
            .iter()
            .rev()
            .find(|mark| mark.mono + span_ms <= mono)
            .map_or(0, |mark| mark.stamp_ms);
        self.cluster_time_ms(mono).min(window_start_stamp + span_ms)
    }

    /// The newest log index that this process applied at least `span_ms` ago.
    pub(crate) fn index_before(&self, span_ms: u64, mono: u64) -> u64 {
        self.marks
            .iter()
            .rev()
            .find(|mark| mark.mono + span_ms <= mono)
            .map_or(0, |mark| mark.index)
    }

    /// Records that the log entry at `index` was applied at the monotonic time `mono`, and that the
    /// newest time stamp is now `stamp_ms`. These records, called marks, let `waited_ms` measure
    /// waits even if the cluster's time jumps.
    pub fn applied(&mut self, index: u64, stamp_ms: u64, mono: u64) {
        self.catch_up(stamp_ms, mono);
        let mark = Mark { index, stamp_ms, mono };

        // The list is small and fixed, so entries in quick succession share one mark.
        let is_close =
            self.marks.len() > 1 && mono < self.marks[self.marks.len() - 2].mono + MARK_EVERY_MS;
        if is_close {
            self.marks.pop();
        } else if self.marks.len() >= MARKS_MAX {
            self.drop_least_useful_mark(mono);
        }
        self.marks.push(mark).expect("thin_out made room");
    }

    /// Records that the whole state was replaced by a newer snapshot.
    pub fn restored(&mut self, index: u64, stamp_ms: u64, mono: u64) {
        if stamp_ms < self.newest().stamp_ms {
            // The cluster's time was set back since the last mark, and this process does not know
            // when that happened.
            *self = ClusterClock {
                set_back_at: Some(mono),
                ..ClusterClock::new(index, stamp_ms, mono)
            };
        } else {
            self.applied(index, stamp_ms, mono);
        }
    }

    /// Moves the cluster's time forward to `time_ms`, if it is behind.
    pub fn catch_up(&mut self, time_ms: u64, mono: u64) {
        if time_ms > self.cluster_time_ms(mono) {
            self.reference = Reference { cluster_ms: time_ms, mono };
        }
    }

    /// Sets this clock to the time that the leader sent a moment ago. Ignores a jump ahead just
    /// after the time was set back, because the message may be from before that. If the jump is
    /// real, the stamp of the next entry brings it.
    pub fn follow(&mut self, time_ms: u64, mono: u64) {
        let may_be_late = self.set_back_at.is_some_and(|at| mono < at + MESSAGE_LATE_MS);
        if !may_be_late || time_ms <= self.cluster_time_ms(mono) + CLOCK_TOLERANCE_MS {
            self.reference = Reference { cluster_ms: time_ms.max(self.newest().stamp_ms), mono };
        }
    }

    pub fn set_back(&mut self, correction: ClockSetBack, mono: u64) {
        self.marks.iter_mut().for_each(|mark| correction.correct(&mut mark.stamp_ms));
        self.reference = Reference { cluster_ms: correction.to, mono };
        self.set_back_at = Some(mono);
    }

    fn newest(&self) -> Mark {
        *self.marks.last().expect("the start of the process is never forgotten")
    }

    /// Drops the mark whose loss causes the smallest error. Stamps between its two neighbours are
    /// then measured from the later neighbour. So the error can be as large as the gap between the
    /// neighbours. The function divides each gap by its age, because the same error matters less in
    /// a longer waiting time.
    fn drop_least_useful_mark(&mut self, now: u64) {
        let relative_error = |index: &usize| {
            let before = self.marks[*index - 1].mono;
            let after = self.marks[*index + 1].mono;
            ((after - before) << 20) / (now - before).max(1)
        };
        if let Some(index) = (1..self.marks.len() - 1).min_by_key(relative_error) {
            self.marks.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn a_jump_of_the_clock_does_not_count_as_waiting() {
        let mut clock = ClusterClock::new(1, 1_000, 50);
        clock.applied(2, 2_000, 1_050);
        assert_eq!((clock.cluster_time_ms(2_050), clock.waited_ms(2_000, 2_050)), (3_000, 1_000));
        clock.catch_up(2_000 + HOUR, 2_050);
        clock.applied(3, 2_000 + HOUR, 2_050);
        assert_eq!(
            (clock.cluster_time_ms(3_050), clock.waited_ms(2_000, 3_050)),
            (3_000 + HOUR, 2_000)
        );
        assert_eq!(clock.waited_ms(2_000 + HOUR, 3_050), 1_000);
        assert_eq!(
            clock.waited_ms(0, 3_050),
            3_000,
            "waiting must not be counted from before the process started"
        );
        clock.set_back(ClockSetBack { from: 3_000 + HOUR, to: 3_000 }, 3_050);
        assert_eq!((clock.cluster_time_ms(4_050), clock.waited_ms(2_000, 4_050)), (4_000, 2_000));
    }

    #[test]
    fn a_late_message_does_not_undo_a_set_back() {
        let mut clock = ClusterClock::new(1, HOUR, 0);
        clock.set_back(ClockSetBack { from: HOUR, to: 5_000 }, 0);
        clock.follow(HOUR, 100);
        assert_eq!(clock.cluster_time_ms(100), 5_100);
        clock.follow(2 * HOUR, MESSAGE_LATE_MS);
        assert_eq!(clock.cluster_time_ms(MESSAGE_LATE_MS), 2 * HOUR);
    }

    #[test]
    fn times_in_a_busy_log_are_measured_with_a_small_error() {
        let mut clock = ClusterClock::new(1, 0, 0);
        for at in (0..24 * HOUR).step_by(100) {
            clock.applied(at, at, at);
        }
        for ago in [1_000, 60_000, HOUR, 12 * HOUR] {
            let waited = clock.waited_ms(24 * HOUR - ago, 24 * HOUR);
            assert!((ago / 10 * 7..=ago).contains(&waited), "{waited} of {ago} ms");
            assert!(
                (ago..=ago / 7 * 10 + 500)
                    .contains(&(24 * HOUR - clock.index_before(ago, 24 * HOUR)))
            );
        }
    }
}
