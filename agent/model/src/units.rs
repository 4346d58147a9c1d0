//! Formats sizes, cores, durations and options for display.

use alloc::{
    borrow::ToOwned,
    format,
    string::{String, ToString},
    vec::Vec,
};

/// Formats a number of bytes, like `64 MiB`.
pub fn size(bytes: u64) -> String {
    let units = [(1u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) if bytes.is_multiple_of(*unit) => format!("{} {name}", bytes / unit),
        Some((unit, name)) => format!("{:.1} {name}", bytes as f64 / *unit as f64),
        None => format!("{bytes} bytes"),
    }
}

/// Formats thousandths of a core as cores, like `0.5`.
pub fn cores(milli: u64) -> String {
    if milli.is_multiple_of(1000) {
        (milli / 1000).to_string()
    } else {
        format!("{}.{:03}", milli / 1000, milli % 1000).trim_end_matches('0').to_owned()
    }
}

/// Formats a duration in milliseconds, like `10 s`.
pub fn duration(ms: u64) -> String {
    if ms.is_multiple_of(1000) { format!("{} s", ms / 1000) } else { format!("{ms} ms") }
}

/// Formats a duration in the largest unit that fits, rounded down: `300 d`.
pub fn rough(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..86_400 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats a time in milliseconds since 1970, like `2026-12-22 14:30 UTC`.
pub fn utc(ms: u64) -> String {
    let minutes = (ms / 60_000).cast_signed();
    let (year, month, day) = civil(minutes / 1_440);
    format!("{year}-{month:02}-{day:02} {:02}:{:02} UTC", minutes % 1_440 / 60, minutes % 60)
}

/// Converts a number of days since 1970 to year, month and day in the Gregorian calendar. The algorithm is from H. Hinnant,
/// "chrono-compatible low-level date algorithms".
pub fn civil(day: i64) -> (i64, i64, i64) {
    let since = day + 719_468;
    let (era, in_era) = (since.div_euclid(146_097), since.rem_euclid(146_097));
    let year = (in_era - in_era / 1_460 + in_era / 36_524 - in_era / 146_096) / 365;
    let in_year = in_era - (365 * year + year / 4 - year / 100);
    let from_march = (5 * in_year + 2) / 153;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    (year + era * 400 + i64::from(month <= 2), month, in_year - (153 * from_march + 2) / 5 + 1)
}

/// The reverse of `civil`.
pub fn day_of(year: i64, month: i64, day: i64) -> i64 {
    let year = year - i64::from(month <= 2);
    let (era, in_era) = (year.div_euclid(400), year.rem_euclid(400));
    let from_march = if month > 2 { month - 3 } else { month + 9 };
    let in_year = (153 * from_march + 2) / 5 + day - 1;
    era * 146_097 + in_era * 365 + in_era / 4 - in_era / 100 + in_year - 719_468
}

/// A service's option in the form that `disco plan` needs: its name in cluster.js, and its value as a list of strings.
pub(super) fn option(name: &str, value: impl IntoIterator<Item = String>) -> (String, Vec<String>) {
    (name.to_owned(), value.into_iter().collect())
}
