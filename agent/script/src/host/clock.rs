//! Enforces the time limits of a user's script. The script runs in a child process (the executor),
//! and this code runs in the parent (the host).
//!
//! A script may spend half an hour waiting for machines, timers or the user. So the child reports
//! when the script pauses and resumes, and most limits count only the time in between. A script
//! that runs for too long without a pause is assumed to be in an endless loop.
//!
//! Scripts have low priority, so on a busy machine they may be starved: ready to run, but not given
//! a CPU. That must not look like an endless loop, so these limits count CPU time, and starvation
//! has a much longer limit of its own.

use std::time::{Duration, Instant};

/// How long a script that wants to run may wait for the processor or the disk, without a pause.
/// Up to this much of such waiting does not count towards `TimeLimits::wall_time` either.
pub(super) const STARVED_MAX: Duration = Duration::from_secs(60);
/// The most CPU time that starting an executor takes on a processor of normal speed.
const USUAL_START_MAX: Duration = Duration::from_millis(500);
/// The largest factor by which the limits are stretched for a slow processor.
const SLOWNESS_MAX: u32 = 4;

/// Time limits of one load or hook.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeLimits {
    /// How much CPU time the script may use without a pause.
    pub cpu_without_pause: Duration,
    /// How much CPU time the script may use in total.
    pub cpu_total: Duration,
    /// How much wall time may pass from start to end. `None`: no limit.
    pub wall_time: Option<Duration>,
    /// Whether time in which the script waits for the host counts towards `wall_time`. In
    /// cluster.js it does, because a node answers within a bounded time. In client.js it does not,
    /// because the host may be waiting for the user to answer a question.
    pub counts_waiting_for_host: bool,
}

impl TimeLimits {
    /// Returns the limits, extended for a slow processor. `start_cpu` is the CPU time that the
    /// script's process needed to start. It measures the processor's speed, because that work is
    /// always the same and no script can influence it.
    pub(super) fn stretched(self, start_cpu: Duration) -> TimeLimits {
        let slowness = (start_cpu.div_duration_f32(USUAL_START_MAX) as u32).clamp(1, SLOWNESS_MAX);
        let total = self.cpu_total * slowness;
        let extra_cpu = total - self.cpu_total;
        let whole = self.wall_time.map(|wall_limit| wall_limit + extra_cpu);
        TimeLimits {
            cpu_without_pause: self.cpu_without_pause * slowness,
            cpu_total: total,
            wall_time: whole,
            ..self
        }
    }
}

/// The limit that a script has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExceededLimit {
    /// `TimeLimits::cpu_without_pause`.
    CpuWithoutPause,
    /// `TimeLimits::cpu_total`.
    CpuTotal,
    /// `TimeLimits::wall_time`.
    WallTime,
    /// `STARVED_MAX`.
    Starved,
}

/// A stopwatch. `spent` is the time measured up to the last stop, and `since` is the last start if
/// the watch is running.
#[derive(Clone, Copy, Debug, Default)]
struct Stopwatch {
    spent: Duration,
    since: Option<Instant>,
}

impl Stopwatch {
    fn start(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    fn stop(&mut self, now: Instant) {
        if let Some(since) = self.since.take() {
            self.spent += now.saturating_duration_since(since);
        }
    }

    /// Returns the time at which the watch will reach `limit` if it keeps running.
    fn reaches(&self, limit: Duration) -> Option<Instant> {
        self.since.map(|since| since + limit.saturating_sub(self.spent))
    }
}

/// A measurement of the executor at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExecutorSample {
    pub now: Instant,
    /// The CPU time that the process has used since it started.
    pub cpu: Duration,
}

impl ExecutorSample {
    /// Returns the wall time since `earlier` in which the process was not on a processor.
    fn starved_since(self, earlier: ExecutorSample) -> Duration {
        (self.now - earlier.now).saturating_sub(self.cpu.saturating_sub(earlier.cpu))
    }
}

/// Measures one load or hook against its `TimeLimits`.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    limits: TimeLimits,
    /// When the script last started or resumed running; `None` while the script waits.
    running_since: Option<ExecutorSample>,
    /// The CPU time that the script has used up to its last pause.
    cpu_before_pause: Duration,
    /// The wall time, up to its last pause, in which the script was ready but not on a CPU.
    starved_before_pause: Duration,
    last_sample: ExecutorSample,
    wall_stopwatch: Stopwatch,
}

impl Clock {
    /// Starts to time one load of a module or one call of a function. `sample` has the current time
    /// and the CPU time of the script's process. The script counts as running from now on.
    pub(super) fn new(bounds: TimeLimits, sample: ExecutorSample) -> Clock {
        let whole = Stopwatch { spent: Duration::ZERO, since: Some(sample.now) };
        Clock {
            limits: bounds,
            running_since: Some(sample),
            cpu_before_pause: Duration::ZERO,
            starved_before_pause: Duration::ZERO,
            last_sample: sample,
            wall_stopwatch: whole,
        }
    }

    /// Records that the script runs again. Call this when the script reports that, or when the host
    /// has sent it a message that wakes it.
    pub(crate) fn handle_busy(&mut self, sample: ExecutorSample) {
        self.last_sample = sample;
        self.running_since.get_or_insert(sample);
    }

    /// Records that the script has begun to wait, for example for a timer, and adds the time since
    /// it last resumed to the totals.
    pub(crate) fn handle_waiting(&mut self, sample: ExecutorSample) {
        self.last_sample = sample;
        if let Some(resumed) = self.running_since.take() {
            self.cpu_before_pause += sample.cpu.saturating_sub(resumed.cpu);
            self.starved_before_pause += sample.starved_since(resumed);
        }
    }

    /// Pauses the wall-time limit while the script waits for an answer from its parent process, and
    /// resumes it afterwards. This applies only to client.js, where the answer may depend on the
    /// user.
    pub(crate) fn set_waiting_for_host(&mut self, is_waiting_for_host: bool, now: Instant) {
        if is_waiting_for_host && !self.limits.counts_waiting_for_host {
            self.wall_stopwatch.stop(now)
        } else {
            self.wall_stopwatch.start(now)
        }
    }

    /// Records a new measurement, and returns whether it shows that a limit is exceeded. That an
    /// earlier deadline has passed does not prove this, because the script may have used less CPU
    /// time than the wall time that has passed.
    pub(super) fn is_limit_exceeded(&mut self, sample: ExecutorSample) -> bool {
        self.last_sample = sample;
        self.poll_deadline().is_some_and(|(at, _)| at <= sample.now)
    }

    /// Returns the earliest time at which the script can exceed one of its time limits, and which
    /// limit that is. Returns `None` if the script is paused and no wall-time limit is running.
    ///
    /// This assumes the worst case since the last measurement, so the caller must measure again
    /// when that time comes.
    pub(super) fn poll_deadline(&self) -> Option<(Instant, ExceededLimit)> {
        let wall_deadline = self.wall_time_deadline().map(|time| (time, ExceededLimit::WallTime));
        let Some(resumed) = self.running_since else {
            // The script is paused, so only the wall-time limit can expire.
            return wall_deadline;
        };
        let running_deadlines = self.deadlines_while_running(resumed);
        running_deadlines.into_iter().chain(wall_deadline).min_by_key(|(time, _)| *time)
    }

    /// Returns the earliest time at which a running script can exceed each of the limits on CPU
    /// time and starvation. `resumed` is the measurement from the end of its last pause.
    fn deadlines_while_running(&self, resumed: ExecutorSample) -> [(Instant, ExceededLimit); 3] {
        let ExecutorSample { now, cpu } = self.last_sample;
        let cpu_since_pause = cpu.saturating_sub(resumed.cpu);
        let cpu_in_total = self.cpu_before_pause + cpu_since_pause;
        let starved_since_pause = self.last_sample.starved_since(resumed);
        [
            (
                now + time_left(self.limits.cpu_without_pause, cpu_since_pause),
                ExceededLimit::CpuWithoutPause,
            ),
            (now + time_left(self.limits.cpu_total, cpu_in_total), ExceededLimit::CpuTotal),
            (now + time_left(STARVED_MAX, starved_since_pause), ExceededLimit::Starved),
        ]
    }

    /// Returns when the wall-time limit expires, or `None` if there is none or it is paused.
    /// Starvation is not the script's fault, so it extends the limit, by at most `STARVED_MAX`.
    fn wall_time_deadline(&self) -> Option<Instant> {
        let limit = self.limits.wall_time?;
        let starved_since_pause = match self.running_since {
            Some(resumed) => self.last_sample.starved_since(resumed),
            None => Duration::ZERO,
        };
        let extension = (self.starved_before_pause + starved_since_pause).min(STARVED_MAX);
        self.wall_stopwatch.reaches(limit + extension)
    }
}

/// Returns how much of the limit `bound` remains after `spent`. If at most a hundredth remains,
/// returns zero, so that the caller does not measure again at ever shorter intervals.
fn time_left(bound: Duration, spent: Duration) -> Duration {
    let left = bound.saturating_sub(spent);
    if left <= bound / 100 { Duration::ZERO } else { left }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn waiting_for_the_host_does_not_count_and_each_limit_has_its_verdict() {
        let start = Instant::now();
        // In this test, the script has a processor to itself: it gets CPU time whenever it runs.
        let at = |ms: u64, cpu: u64| ExecutorSample { now: start + MS(ms), cpu: MS(cpu) };
        let mut clock = Clock::new(
            TimeLimits {
                cpu_without_pause: MS(100),
                cpu_total: MS(250),
                wall_time: Some(MS(10_000)),
                counts_waiting_for_host: false,
            },
            at(0, 0),
        );
        assert_eq!(clock.poll_deadline(), Some((start + MS(100), ExceededLimit::CpuWithoutPause)));
        // Let the script run for 90 ms, wait an hour for the host, and run for another 90 ms. That
        // leaves 70 ms of the total.
        clock.handle_waiting(at(90, 90));
        clock.set_waiting_for_host(true, start + MS(90));
        assert_eq!(clock.poll_deadline(), None);
        let later = 3_600_000;
        clock.set_waiting_for_host(false, start + MS(later));
        clock.handle_busy(at(later, 90));
        clock.handle_busy(at(later + 5, 95));
        clock.handle_waiting(at(later + 90, 180));
        assert_eq!(
            clock.poll_deadline(),
            Some((start + MS(later + 10_000 - 90), ExceededLimit::WallTime))
        );
        clock.handle_busy(at(later + 200, 180));
        assert_eq!(clock.poll_deadline(), Some((start + MS(later + 270), ExceededLimit::CpuTotal)));
        assert!(clock.is_limit_exceeded(at(later + 270, 250)));
    }

    #[test]
    fn a_script_that_gets_little_processor_time_may_take_longer() {
        let start = Instant::now();
        let at = |ms: u64, cpu: u64| ExecutorSample { now: start + MS(ms), cpu: MS(cpu) };
        let bounds = TimeLimits {
            cpu_without_pause: MS(100),
            cpu_total: MS(1000),
            wall_time: None,
            counts_waiting_for_host: false,
        };
        // First case: the script shares a processor with other processes, and gets a fifth of the
        // CPU time.
        let mut clock = Clock::new(bounds, at(0, 7));
        assert!(!clock.is_limit_exceeded(at(100, 27)));
        assert_eq!(clock.poll_deadline(), Some((start + MS(180), ExceededLimit::CpuWithoutPause)));
        assert!(!clock.is_limit_exceeded(at(180, 43)) && clock.is_limit_exceeded(at(500, 107)));
        // Second case: the script gets almost no CPU time. Its process is stopped, or it is blocked
        // and cannot report the pause.
        let mut clock = Clock::new(TimeLimits { wall_time: Some(MS(30_000)), ..bounds }, at(0, 7));
        assert!(!clock.is_limit_exceeded(at(59_000, 8)) && clock.is_limit_exceeded(at(60_000, 8)));
        assert_eq!(clock.poll_deadline(), Some((start + STARVED_MAX, ExceededLimit::Starved)));
        // Third case: the processor itself is slow.
        let busy =
            [20, 1_600, 30_000].map(|start_ms| bounds.stretched(MS(start_ms)).cpu_without_pause);
        assert_eq!(busy, [100, 300, 400].map(MS));
    }
}
