//! Computes a time zone's offset from UTC, given a rule in the format of the POSIX `TZ` variable, like
//! `CET-1CEST,M3.5.0,M10.5.0/3`. Each time zone file (RFC 9636) ends with such a rule, which describes the zone's future offsets.

use crate::units::{civil, day_of};
use alloc::{format, string::String};

const MINUTES_A_DAY: i64 = 1_440;
/// Summer time begins and ends at this hour if the rule names none.
const HOUR_OF_CHANGE: i64 = 2;

/// All values are in minutes.
pub struct Zone {
    ahead: i64,
    summer: Option<Summer>,
}

struct Summer {
    ahead: i64,
    begins: Change,
    ends: Change,
}

/// `M3.5.0/2`: at 02:00 on the last Sunday in March.
struct Change {
    month: i64,
    /// The week of the month. 5 means the last week.
    week: i64,
    weekday: i64,
    minute: i64,
}

impl Zone {
    pub const UTC: Zone = Zone { ahead: 0, summer: None };

    /// # Errors
    /// The rule is malformed, or has a form that no time zone uses any more.
    pub fn parse(rule: &str) -> Result<Zone, String> {
        read(rule).ok_or_else(|| format!("`{rule}` is not a valid time zone rule"))
    }

    /// How many minutes local time is ahead of UTC at `minute`, which counts the minutes since 1970 in UTC.
    pub fn minutes_ahead(&self, minute: i64) -> i64 {
        let Some(summer) = &self.summer else { return self.ahead };
        let (year, ..) = civil((minute + self.ahead).div_euclid(MINUTES_A_DAY));
        let (begins, ends) = (summer.begins.minute_in(year) - self.ahead, summer.ends.minute_in(year) - summer.ahead);
        // In the southern hemisphere, summer time includes the turn of the year.
        let is_summer = if begins < ends { (begins..ends).contains(&minute) } else { !(ends..begins).contains(&minute) };
        if is_summer { summer.ahead } else { self.ahead }
    }

    /// Whether the local time at `minute` (UTC) has already occurred once, because the clocks were set back.
    pub fn came_before(&self, minute: i64) -> bool {
        let Some(summer) = &self.summer else { return false };
        let change = (summer.ahead - self.ahead).abs();
        self.minutes_ahead(minute - change) == self.minutes_ahead(minute) + change
    }
}

impl Change {
    /// When the change happens in this year, in minutes since 1970. The result is in the local time that applies before the change.
    fn minute_in(&self, year: i64) -> i64 {
        let first = day_of(year, self.month, 1);
        let first_match = (self.weekday - (first + 4)).rem_euclid(7);
        let mut day = first + first_match + (self.week - 1) * 7;
        if civil(day).1 != self.month {
            day -= 7;
        }
        day * MINUTES_A_DAY + self.minute
    }
}

fn read(rule: &str) -> Option<Zone> {
    let mut parts = rule.split(',');
    let (offset, rest) = time(name(parts.next()?)?)?;
    let ahead = -offset;
    if rest.is_empty() {
        return parts.next().is_none().then_some(Zone { ahead, summer: None });
    }
    let rest = name(rest)?;
    let summer_ahead = if rest.is_empty() { ahead + 60 } else { -time(rest).filter(|(_, rest)| rest.is_empty())?.0 };
    let (begins, ends) = (change(parts.next()?)?, change(parts.next()?)?);
    parts.next().is_none().then_some(Zone { ahead, summer: Some(Summer { ahead: summer_ahead, begins, ends }) })
}

/// Skips a name, like `CET` or `<+03>`.
fn name(text: &str) -> Option<&str> {
    let end = match text.strip_prefix('<') {
        Some(quoted) => quoted.find('>')? + 2,
        None => text.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(text.len()),
    };
    (end > 0).then(|| &text[end..])
}

/// Parses a time like `-3:30`. Returns the time in minutes, and the rest of the text.
fn time(text: &str) -> Option<(i64, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && !matches!(c, '-' | '+' | ':')).unwrap_or(text.len());
    let (time, rest) = text.split_at(end);
    let (sign, time) = time.strip_prefix('-').map_or((1, time), |time| (-1, time));
    let (hours, minutes) = time.split_once(':').unwrap_or((time, "0"));
    let (hours, minutes) = (hours.parse::<i64>().ok()?, minutes.parse::<i64>().ok()?);
    ((0..=167).contains(&hours) && (0..60).contains(&minutes)).then_some((sign * (hours * 60 + minutes), rest))
}

fn change(text: &str) -> Option<Change> {
    let (day, minute) = match text.split_once('/') {
        Some((day, at)) => (day, time(at).filter(|(_, rest)| rest.is_empty())?.0),
        None => (text, HOUR_OF_CHANGE * 60),
    };
    let mut numbers = day.strip_prefix('M')?.split('.').map(str::parse::<i64>);
    let mut next = |min, max| numbers.next()?.ok().filter(|number| (min..=max).contains(number));
    let (month, week, weekday) = (next(1, 12)?, next(1, 5)?, next(0, 6)?);
    numbers.next().is_none().then_some(Change { month, week, weekday, minute })
}
