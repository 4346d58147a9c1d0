//! Property tests of cron expressions and of `age` files. They are here because `testkit` depends on
//! the crates of these parsers.

use disco_model::services::schedule::Schedule;
use disco_pki::age::Key;
use proptest::{collection::vec, prelude::*};
use testkit::property::{check, mutated};

const MINUTE_MS: u64 = 60_000;

fn schedule(cron: String) -> Schedule {
    Schedule { cron, zone: None, overlap: false }
}

/// A field of a cron expression, and the numbers that it means.
fn field(min: u64, max: u64) -> impl Strategy<Value = (String, Vec<u64>)> {
    vec((0..5_u8, min..=max, min..=max, 1..9_usize), 1..3).prop_map(move |parts| {
        let mut texts = Vec::new();
        let mut numbers = Vec::new();
        for (form, one, other, step) in parts {
            let (low, high) = (one.min(other), one.max(other));
            let (text, range, step) = match form {
                0 => (format!("{one:02}"), one..=one, 1),
                1 => (format!("{low}-{high}"), low..=high, 1),
                2 => (format!("{low}-{high}/{step}"), low..=high, step),
                3 => (format!("{one}/{step}"), one..=max, step),
                _ => (format!("*/{step}"), min..=max, step),
            };
            texts.push(text);
            numbers.extend(range.step_by(step));
        }
        (texts.join(","), numbers)
    })
}

/// The month and the day of each date of 1970 to 1972.
fn dates() -> impl Iterator<Item = (u64, u64)> {
    let years =
        [28, 28, 29].map(|february| [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31_u64]);
    let months = years.into_iter().flat_map(|year| (1_u64..).zip(year));
    months.flat_map(|(month, days)| (1..=days).map(move |day| (month, day)))
}

#[test]
fn the_next_run_is_the_first_minute_that_the_fields_name() {
    let fields = [field(0, 59), field(0, 23), field(1, 31), field(1, 12), field(0, 7)];
    check(30, (fields, 0..1_300_000_u64), |(fields, now)| {
        let texts = fields.each_ref().map(|field| field.0.as_str());
        let [minutes, hours, days, months, weekdays] = fields.each_ref().map(|field| &field.1);
        let needs_both = texts[2].starts_with('*') || texts[4].starts_with('*');
        let due = (0_u64..).zip(dates()).filter(|(number, (month, day))| {
            let by_date = days.contains(day);
            // 1970 began on a Thursday.
            let by_week = weekdays.iter().any(|weekday| weekday % 7 == (number + 4) % 7);
            months.contains(month)
                && if needs_both { by_date && by_week } else { by_date || by_week }
        });
        let expected = due
            .flat_map(|(number, _)| (number * 1440).max(now + 1)..(number + 1) * 1440)
            .find(|at| minutes.contains(&(at % 60)) && hours.contains(&(at / 60 % 24)));
        let next = schedule(texts.join(" ")).next(now * MINUTE_MS).map(|ms| ms / MINUTE_MS);
        assert_eq!(next.filter(|at| at / 1440 < dates().count() as u64), expected);
    });
}

#[test]
fn a_damaged_schedule_is_refused_or_has_a_next_run() {
    let samples = ["*/15 0-6,22 1,15 JAN-dec mon-fri", "5/4294967295 23 * * 7"];
    check(200, mutated(samples.map(|sample| sample.as_bytes().to_vec()).to_vec()), |bytes| {
        let schedule = schedule(String::from_utf8_lossy(&bytes).into_owned());
        let now_ms = 1_800_000_000_000;
        assert_eq!(schedule.check().is_ok(), schedule.next(now_ms).is_some_and(|ms| ms > now_ms));
    });
}

#[test]
fn an_age_file_opens_only_if_no_byte_has_changed() {
    // No single change of this work factor makes scrypt slow.
    let key = Key::new(b"right", 3);
    let files = vec![key.seal(b""), key.seal(&[7; 100])];
    check(200, mutated(files.clone()), |file| {
        let opened = Key::of(&file, b"right").and_then(|key| key.open(&file));
        assert_eq!(opened.is_ok(), files.contains(&file));
    });
}
