//! The time zone rules that release f15b0fb3 can read.
//!
//! That release has a parser of its own, which accepts some rules that jiff refuses, and refuses
//! some that jiff accepts. The parser is kept here because managers of both releases must agree on
//! which commands they refuse, and stored logs must give the same state again.

use alloc::{format, string::String};

/// Whether f15b0fb3 accepts this rule.
pub fn is_rule(rule: &str) -> bool {
    read(rule).is_some()
}

/// Returns the same rule with the names `STD` and `DST` for its two times. f15b0fb3 has stored
/// names of any length, but POSIX asks for three letters or more.
pub(super) fn with_long_names(rule: &str) -> Option<String> {
    let from_offset = name(rule)?;
    let summer = time(from_offset)?;
    let offset = &from_offset[..from_offset.len() - summer.len()];
    Some(if summer.is_empty() {
        format!("STD{offset}")
    } else {
        format!("STD{offset}DST{}", name(summer)?)
    })
}

fn read(rule: &str) -> Option<()> {
    let mut parts = rule.split(',');
    let summer = time(name(parts.next()?)?)?;
    if !summer.is_empty() {
        name(summer).filter(|offset| offset.is_empty() || time(offset) == Some(""))?;
        change(parts.next()?)?;
        change(parts.next()?)?;
    }
    parts.next().is_none().then_some(())
}

/// Skips a name, like `CET` or `<+03>`.
fn name(text: &str) -> Option<&str> {
    let end = match text.strip_prefix('<') {
        Some(quoted) => quoted.find('>')? + 2,
        None => text.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(text.len()),
    };
    (end > 0).then(|| &text[end..])
}

/// Skips a time, like `-3:30`.
fn time(text: &str) -> Option<&str> {
    let (time, rest) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit() && !matches!(c, '-' | '+' | ':'))
            .unwrap_or(text.len()),
    );
    let time = time.strip_prefix('-').unwrap_or(time);
    let (hours, minutes) = time.split_once(':').unwrap_or((time, "0"));
    (is_within(hours, 0, 167) && is_within(minutes, 0, 59)).then_some(rest)
}

/// Checks a change, like `M3.5.0/2`.
fn change(text: &str) -> Option<()> {
    let (day, at) = text.split_once('/').unwrap_or((text, "2"));
    let mut numbers = day.strip_prefix('M')?.split('.');
    let mut next = |min, max| numbers.next().is_some_and(|number| is_within(number, min, max));
    (next(1, 12) && next(1, 5) && next(0, 6) && numbers.next().is_none() && time(at) == Some(""))
        .then_some(())
}

fn is_within(number: &str, min: i64, max: i64) -> bool {
    number.parse().is_ok_and(|number: i64| (min..=max).contains(&number))
}

#[cfg(test)]
mod tests {
    use super::is_rule;

    #[test]
    fn the_rules_are_those_of_that_release() {
        for rule in [
            "JST-9",
            "X5",
            "<-03>3",
            "EET-2EEST,M3.4.4/50,M10.4.4/50",
            "<+1030>-10:30<+11>-11,M10.1.0,M4.1.0",
        ] {
            assert!(is_rule(rule), "{rule}");
        }
        for rule in [
            "",
            "JST",
            "JST-9,",
            "EST5EDT",
            "EST5EDT,J60,J300",
            "LMT0:25:21",
            "EST5EDT,M13.1.0,M11.1.0",
        ] {
            assert!(!is_rule(rule), "{rule}");
        }
    }
}
