//! Cron expressions, as defined in crontab(5): minute, hour, day of the month, month, day of the
//! week.

use super::ScheduleError;
use crate::base::units::civil;
use alloc::vec::Vec;

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const MINUTES_AN_HOUR: i64 = 60;
const MINUTES_A_DAY: i64 = 1_440;

/// Each field is a set of numbers, with one bit for each number.
pub(super) struct Cron {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// True if both the day of the month and the day of the week are restricted. A day then needs
    /// to match only one of the two.
    is_either: bool,
    is_hourly: bool,
}

impl Cron {
    /// Parses a cron expression with five fields, like `0 3 * * mon-fri`.
    ///
    /// # Errors
    /// The expression is invalid.
    pub(super) fn parse(text: &str) -> Result<Cron, ScheduleError> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minute, hour, day, month, weekday] = fields[..] else {
            return Err(ScheduleError::FieldCount { cron: text.into(), count: fields.len() });
        };
        // Each field becomes a mask in which bit N is set if the field matches the value N.
        let weekdays = parse_bit_mask("day of the week", weekday, (0, 7), &WEEKDAYS)?;
        Ok(Cron {
            minutes: parse_bit_mask("minute", minute, (0, 59), &[])?,
            hours: parse_bit_mask("hour", hour, (0, 23), &[])?,
            days: parse_bit_mask("day of the month", day, (1, 31), &[])?,
            months: parse_bit_mask("month", month, (1, 12), &MONTHS)?,
            // Sunday is both 0 and 7, so copy bit 7 to bit 0.
            weekdays: weekdays | weekdays >> 7,
            // As in crontab(5), if both day fields are restricted, a day needs to match only one.
            is_either: !day.starts_with('*') && !weekday.starts_with('*'),
            // An hourly schedule needs no correction when daylight saving time changes the clock.
            is_hourly: hour == "*",
        })
    }

    pub(crate) fn is_hourly(&self) -> bool {
        self.is_hourly
    }

    /// Whether the expression matches this minute. `minute` counts the minutes since 1970 in local
    /// time.
    pub(super) fn matches(&self, minute: i64) -> bool {
        let in_day = minute.rem_euclid(MINUTES_A_DAY);
        has(self.minutes, in_day % MINUTES_AN_HOUR)
            && has(self.hours, in_day / MINUTES_AN_HOUR)
            && self.is_on(minute.div_euclid(MINUTES_A_DAY))
    }

    /// Whether the expression can match any minute on this day. `day` counts the days since 1970.
    pub(super) fn is_on(&self, day: i64) -> bool {
        let date = civil(day * MINUTES_A_DAY);
        // 1970-01-01 was a Thursday.
        let by_date = has(self.days, date.day().into());
        let by_week = has(self.weekdays, (day + 4).rem_euclid(7));
        has(self.months, date.month().into())
            && if self.is_either { by_date || by_week } else { by_date && by_week }
    }
}

fn has(set: u64, number: i64) -> bool {
    set >> number & 1 == 1
}

/// Parses one field of a cron expression, like `1,10-20/5`, into a bit set in which bit `n` means
/// that the value `n` matches.
///
/// Values must be from `min` to `max`. `names` lists the words that may replace numbers, like
/// `jan`, beginning with the word for `min`. `field_name` appears in the error for an invalid part.
fn parse_bit_mask(
    field_name: &'static str,
    text: &str,
    (min, max): (u32, u32),
    names: &[&str],
) -> Result<u64, ScheduleError> {
    let invalid =
        |part: &str| ScheduleError::Field { what: field_name, part: part.into(), min, max };
    let parse_number = |word: &str| {
        let named = names
            .iter()
            .position(|name| word.eq_ignore_ascii_case(name))
            .and_then(|index| u32::try_from(index).ok());
        named
            .map(|index| index + min)
            .or_else(|| word.parse().ok())
            .filter(|number| (min..=max).contains(number))
    };
    let mut bits = 0;
    for part in text.split(',') {
        let (range, step) = part
            .split_once('/')
            .map_or((part, Some(1)), |(range, step)| (range, step.parse().ok()));
        let step = step.filter(|step| *step > 0).ok_or_else(|| invalid(part))?;
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => (Some(min), Some(max)),
            Some((first, last)) => (parse_number(first), parse_number(last)),
            // `5/10` is short for `5-59/10`.
            None => (
                parse_number(range),
                if part.contains('/') { Some(max) } else { parse_number(range) },
            ),
        };
        let (Some(first), Some(last)) = (first, last) else { return Err(invalid(part)) };
        if first > last {
            return Err(invalid(part));
        }
        (first..=last).step_by(step).for_each(|number| bits |= 1 << number);
    }
    Ok(bits)
}
