//! When a service with a schedule runs: the times of a cron expression, in a time zone.
//!
//! No run is lost or repeated when daylight saving time begins or ends. If the clock is set forward
//! past a scheduled time, the run begins when the clock changes. If a time of day occurs twice, the
//! run begins at the first occurrence. A schedule whose hour is `*` means "each hour" and not a
//! time of day, so it runs in every real hour, including an hour that is repeated. Debian's cron
//! does the same.

mod cron;
pub mod migrations;
mod zone;

pub use self::zone::{ClockChange, ZoneRules};
use self::{cron::Cron, zone::CHANGE_MINUTES_MAX};
use crate::base::{ids::TaskNumber, limits::RUN_TIMES_KEPT, units::utc};
use alloc::{borrow::ToOwned, format, string::String, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

const MINUTE_MS: u64 = 60_000;
const MINUTES_A_DAY: i64 = 1_440;
/// The search covers nine years, because two leap days can be eight years apart, as in 2096
/// and 2104.
const DAYS_SEARCHED: i64 = 9 * 366;

/// A schedule as declared in cluster.js.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Schedule {
    /// Five fields, like `0 3 * * *`.
    #[n(0)]
    pub cron: String,
    /// `None`: UTC.
    #[n(1)]
    pub zone: Option<DeclaredZone>,
    /// Whether a run may begin while an earlier one has not ended.
    #[n(2)]
    pub overlap: bool,
}

/// A time zone's name, and the rule for its UTC offsets as it was when the service was declared.
/// With the rule in the state, each leader computes the same times, even if its machine has other
/// time zone data or none.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DeclaredZone {
    #[n(0)]
    pub name: String,
    /// See `ZoneRules::parse`.
    #[n(1)]
    pub rule: String,
    /// The clock changes that come before the rule holds, oldest first. The rule holds from the
    /// last change on, and the first change also stands for all earlier times. `None`: the rule
    /// holds already (feature level 8).
    #[n(2)]
    pub listed: Option<Vec<ClockChange>>,
}

impl DeclaredZone {
    /// # Errors
    /// The rule is malformed.
    pub fn offsets(&self) -> Result<ZoneRules, ScheduleError> {
        Ok(ZoneRules::parse(&self.rule)?.with_listed(self.listed.clone().unwrap_or_default()))
    }
}

/// What is wrong with a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduleError {
    FieldCount { cron: String, count: usize },
    Field { what: &'static str, part: String, min: u32, max: u32 },
    NeverMatches(String),
    Rule(String),
}

impl fmt::Display for ScheduleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FieldCount { cron, count } => {
                write!(
                    f,
                    "a schedule has five fields: minute, hour, day of the month, month, day of \
                     the week; `{cron}` has {count}"
                )
            }
            Self::Field { what, part, min, max } => write!(
                f,
                "the {what} `{part}` is not from {min} to {max}, a range, or a list of them"
            ),
            Self::NeverMatches(cron) => {
                write!(f, "`{cron}` never matches, because no such day exists")
            }
            Self::Rule(rule) => write!(f, "`{rule}` is not a valid time zone rule"),
        }
    }
}

impl core::error::Error for ScheduleError {}

/// `0 3 * * *, Europe/Berlin`
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.cron, self.zone.as_ref().map_or("UTC", |zone| &zone.name))
    }
}

impl Schedule {
    /// Whether the schedule needs log commands of feature level 8, because older managers would
    /// ignore its zone's listed clock changes, or refuse its zone's rule.
    pub(crate) fn is_of_level_8(&self) -> bool {
        self.zone
            .as_ref()
            .is_some_and(|zone| zone.listed.is_some() || !migrations::is_rule(&zone.rule))
    }

    /// # Errors
    /// A part of the schedule is wrong.
    pub fn check(&self) -> Result<(), ScheduleError> {
        let times = self.times()?;
        match times.after(0) {
            Some(_) => Ok(()),
            None => Err(ScheduleError::NeverMatches(self.cron.clone())),
        }
    }

    /// The first scheduled time after `after_ms`. Returns `None` for an invalid schedule, that is,
    /// one that `check` refuses.
    pub fn next(&self, after_ms: u64) -> Option<u64> {
        self.times().ok()?.after(after_ms)
    }

    fn times(&self) -> Result<Times, ScheduleError> {
        let zone = self.zone.as_ref().map_or(Ok(ZoneRules::UTC), DeclaredZone::offsets);
        Ok(Times { cron: Cron::parse(&self.cron)?, zone: zone? })
    }
}

struct Times {
    cron: Cron,
    zone: ZoneRules,
}

impl Times {
    /// Returns the first scheduled time after `after_ms`, both in milliseconds since 1970. Tries
    /// one minute after another, and returns `None` if none matches within `DAYS_SEARCHED` days.
    fn after(&self, after_ms: u64) -> Option<u64> {
        let mut minute = (after_ms / MINUTE_MS + 1).cast_signed();
        let end = minute + DAYS_SEARCHED * MINUTES_A_DAY;
        while minute < end {
            if self.is_due(minute) {
                return Some(minute.cast_unsigned() * MINUTE_MS);
            }

            // Skip the rest of a day that cannot match. Leave a margin if the clock changes.
            let utc_offset = self.zone.minutes_ahead(minute);
            let local_minute = minute + utc_offset;
            let rest_of_day = MINUTES_A_DAY - local_minute.rem_euclid(MINUTES_A_DAY);
            minute += if self.cron.is_on(local_minute.div_euclid(MINUTES_A_DAY)) {
                1
            } else if self.zone.minutes_ahead(minute + rest_of_day) == utc_offset {
                rest_of_day
            } else {
                (rest_of_day - CHANGE_MINUTES_MAX).max(1)
            };
        }
        None
    }

    /// Whether a run is due at `minute`, which counts the minutes since 1970 in UTC.
    fn is_due(&self, minute: i64) -> bool {
        let utc_offset = self.zone.minutes_ahead(minute);
        let previous_utc_offset = self.zone.minutes_ahead(minute - 1);
        let matches = |local_minute| self.cron.matches(local_minute);

        // An hourly schedule runs in every real hour, so it needs no correction when the clock
        // changes.
        if self.cron.is_hourly() {
            return matches(minute + utc_offset);
        }

        // Catch up on local times that the clock has skipped, and ignore a repeated local time.
        let mut skipped_minutes = minute + previous_utc_offset..minute + utc_offset;
        skipped_minutes.any(matches)
            || (matches(minute + utc_offset) && !self.zone.came_before(minute))
    }
}

/// How many finished runs of a service are kept, with their tasks and logs.
pub const RUNS_KEPT: usize = 5;
/// How many runs of a service may be in progress at once if `overlap` is set.
pub const RUNS_AT_ONCE_MAX: usize = 10;

/// How many past scheduled times are remembered, so that none of them runs twice. This covers one
/// hour of a schedule that runs every minute.
const PAST_MAX: usize = 60;

/// What the state knows about the runs of a service with a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ScheduledRuns {
    /// The time of the next run. It changes only when that run begins or is skipped, so it may be
    /// in the past. `None`: the leader has to compute it.
    #[n(0)]
    pub next_ms: Option<u64>,
    /// Oldest first.
    #[n(1)]
    pub newest: Vec<ScheduledRun>,
    /// The most recent scheduled times for which a run began, oldest first. If the cluster's time
    /// is set back, these times come again, but do not start a second run.
    #[n(2)]
    pub past: Vec<u64>,
    /// When the last `RUN_TIMES_KEPT` runs took place, oldest first (feature level 14). The events
    /// of a run would not do for last night's graphs, because they are the first to be deleted.
    #[n(3)]
    pub times: Option<Vec<RunTime>>,
}

/// When a run really began, and how long it took.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RunTime {
    #[n(0)]
    pub task: TaskNumber,
    #[n(1)]
    pub began_ms: u64,
    /// `None`: the run has not ended.
    #[n(2)]
    pub took_ms: Option<u32>,
    #[n(3)]
    pub has_failed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScheduledRun {
    #[n(0)]
    pub task: TaskNumber,
    /// The scheduled time. The run may have begun later.
    #[n(1)]
    pub due_ms: u64,
    /// `None`: the run has not ended.
    #[n(2)]
    pub ended: Option<RunEnd>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RunEnd {
    #[n(0)]
    pub at_ms: u64,
    /// `None`: the program ended with exit code 0.
    #[n(1)]
    pub failure: Option<String>,
}

impl ScheduledRuns {
    /// Returns the number of runs that are in progress.
    pub fn running_count(&self) -> usize {
        self.newest.iter().filter(|run| run.ended.is_none()).count()
    }

    pub fn has(&self, task: TaskNumber) -> bool {
        self.newest.iter().any(|run| run.task == task)
    }

    /// The first scheduled time after `now_ms` that has not had a run yet.
    pub fn next_after(&self, now_ms: u64, schedule: &Schedule) -> Option<u64> {
        let next = |at: &u64| schedule.next(*at);
        core::iter::successors(next(&now_ms), next).find(|time| !self.past.contains(time))
    }

    /// Adds a run that begins now.
    pub fn begin(&mut self, task: TaskNumber, due_ms: u64) {
        self.past.push(due_ms);
        self.past.drain(..self.past.len().saturating_sub(PAST_MAX));
        self.newest.push(ScheduledRun { task, due_ms, ended: None });
    }

    /// Adds a run that begins at `now_ms` to `times`.
    pub fn record_time(&mut self, task: TaskNumber, now_ms: u64) {
        let times = self.times.get_or_insert_default();
        times.drain(..(times.len() + 1).saturating_sub(RUN_TIMES_KEPT));
        times.push(RunTime { task, began_ms: now_ms, took_ms: None, has_failed: false });
    }

    /// Records the end of a run, unless it is recorded already. Forgets the oldest ended run if
    /// there are more than `RUNS_KEPT`.
    pub fn end(&mut self, task: TaskNumber, at_ms: u64, failure: Option<&str>) {
        if let Some(run) =
            self.newest.iter_mut().find(|run| run.task == task && run.ended.is_none())
        {
            run.ended = Some(RunEnd { at_ms, failure: failure.map(str::to_owned) });
            if let Some(time) = self.times.iter_mut().flatten().find(|time| time.task == task) {
                let took_ms = at_ms.saturating_sub(time.began_ms);
                time.took_ms = Some(took_ms.try_into().unwrap_or(u32::MAX));
                time.has_failed = failure.is_some();
            }
        }
        if self.newest.len() - self.running_count() > RUNS_KEPT
            && let Some(oldest) = self.newest.iter().position(|run| run.ended.is_some())
        {
            self.newest.remove(oldest);
        }
    }

    /// Looks at the newest run that has ended. If it failed, returns its time and the reason, as
    /// text for the user.
    pub fn failure(&self) -> Option<String> {
        let (due_ms, end) =
            self.newest.iter().rev().find_map(|run| Some((run.due_ms, run.ended.as_ref()?)))?;
        end.failure.as_ref().map(|why| format!("the run of {} failed: {why}", utc(due_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::{string::ToString, vec};

    /// The first `count` times after `from_ms`, in UTC.
    fn times(cron: &str, rule: &str, from_ms: u64, count: usize) -> Vec<String> {
        let zone = (!rule.is_empty()).then(|| DeclaredZone {
            name: "X/Y".into(),
            rule: rule.into(),
            listed: None,
        });
        let schedule = Schedule { cron: cron.into(), zone, overlap: false };
        assert_eq!(schedule.check(), Ok(()));
        let next = |at: &u64| schedule.next(*at);
        core::iter::successors(next(&from_ms), next).take(count).map(utc).collect()
    }

    /// 2026-03-28 00:00 UTC, one day before the clocks of Berlin are set forward.
    const SPRING: u64 = 1_774_656_000_000;
    /// 2026-10-24 00:00 UTC, one day before the clocks of Berlin are set back.
    const AUTUMN: u64 = 1_792_800_000_000;
    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    #[test]
    fn an_expression_gives_its_times_in_utc() {
        let table: [(&str, &[&str]); 10] = [
            ("0 3 * * *", &["2026-03-28 03:00 UTC", "2026-03-29 03:00 UTC"]),
            (
                "*/20 * * * *",
                &["2026-03-28 00:20 UTC", "2026-03-28 00:40 UTC", "2026-03-28 01:00 UTC"],
            ),
            (
                "5,10-12 0 * * *",
                &[
                    "2026-03-28 00:05 UTC",
                    "2026-03-28 00:10 UTC",
                    "2026-03-28 00:11 UTC",
                    "2026-03-28 00:12 UTC",
                ],
            ),
            ("0 0 1 * *", &["2026-04-01 00:00 UTC", "2026-05-01 00:00 UTC"]),
            ("30 6 * * mon-fri", &["2026-03-30 06:30 UTC", "2026-03-31 06:30 UTC"]),
            ("0 12 * * 7", &["2026-03-29 12:00 UTC", "2026-04-05 12:00 UTC"]),
            (
                "0 12 1 * 0",
                &["2026-03-29 12:00 UTC", "2026-04-01 12:00 UTC", "2026-04-05 12:00 UTC"],
            ),
            ("0 0 29 2 *", &["2028-02-29 00:00 UTC", "2032-02-29 00:00 UTC"]),
            ("59 23 31 DEC *", &["2026-12-31 23:59 UTC", "2027-12-31 23:59 UTC"]),
            (
                "0 8-18/5 * * *",
                &[
                    "2026-03-28 08:00 UTC",
                    "2026-03-28 13:00 UTC",
                    "2026-03-28 18:00 UTC",
                    "2026-03-29 08:00 UTC",
                ],
            ),
        ];
        for (cron, expected) in table {
            assert_eq!(times(cron, "", SPRING, expected.len()), expected, "{cron}");
        }
    }

    #[test]
    fn no_run_is_lost_or_repeated_when_clocks_change() {
        let table: [(&str, u64, &[&str]); 5] = [
            // At 02:00, the clock is set forward to 03:00.
            (
                "30 2 * * *",
                SPRING,
                &["2026-03-28 01:30 UTC", "2026-03-29 01:00 UTC", "2026-03-30 00:30 UTC"],
            ),
            (
                "0 3 * * *",
                SPRING,
                &["2026-03-28 02:00 UTC", "2026-03-29 01:00 UTC", "2026-03-30 01:00 UTC"],
            ),
            // At 03:00, the clock is set back to 02:00.
            (
                "30 2 * * *",
                AUTUMN,
                &["2026-10-24 00:30 UTC", "2026-10-25 00:30 UTC", "2026-10-26 01:30 UTC"],
            ),
            (
                "0 3 * * *",
                AUTUMN,
                &["2026-10-24 01:00 UTC", "2026-10-25 02:00 UTC", "2026-10-26 02:00 UTC"],
            ),
            // An hourly schedule runs in each real hour.
            (
                "30 * * * *",
                AUTUMN + 86_400_000,
                &["2026-10-25 00:30 UTC", "2026-10-25 01:30 UTC", "2026-10-25 02:30 UTC"],
            ),
        ];
        for (cron, from, expected) in table {
            assert_eq!(times(cron, BERLIN, from, expected.len()), expected, "{cron}");
        }
        let melbourne = times("0 0 1 1,7 *", "AEST-10AEDT,M10.1.0,M4.1.0/3", SPRING, 2);
        assert_eq!(melbourne, ["2026-06-30 14:00 UTC", "2026-12-31 13:00 UTC"]);
    }

    #[test]
    fn a_wrong_schedule_is_refused_with_the_wrong_part() {
        let table = [
            ("* * * *", "has five fields: minute, hour, day of the month, month, day of the week"),
            ("60 * * * *", "the minute `60` is not from 0 to 59"),
            ("* 5-3 * * *", "the hour `5-3`"),
            ("*/0 * * * *", "the minute `*/0`"),
            ("* * * foo *", "the month `foo`"),
            ("* * 0 * *", "the day of the month `0` is not from 1 to 31"),
            ("0 0 31 2 *", "never matches"),
        ];
        for (cron, expected) in table {
            let error = Schedule { cron: cron.into(), zone: None, overlap: false }
                .check()
                .expect_err(cron)
                .to_string();
            assert!(error.contains(expected), "{cron}: {error}");
        }
    }

    #[test]
    fn the_newest_ended_runs_and_all_unfinished_ones_are_kept() {
        let mut runs = ScheduledRuns::default();
        runs.begin(TaskNumber(1), 0);
        for number in 2..=9 {
            runs.begin(TaskNumber(number), number * MINUTE_MS);
            runs.end(TaskNumber(number), 0, (number == 9).then_some("exit code 1"));
        }
        runs.begin(TaskNumber(10), 0);
        let kept: Vec<u64> = runs.newest.iter().map(|run| run.task.0).collect();
        assert_eq!((kept, runs.running_count()), (vec![1, 5, 6, 7, 8, 9, 10], 2));
        assert_eq!(
            runs.failure().as_deref(),
            Some("the run of 1970-01-01 00:09 UTC failed: exit code 1")
        );
        runs.end(TaskNumber(10), 0, None);
        assert_eq!(runs.failure(), None, "the next successful run ends the problem");
    }
}
