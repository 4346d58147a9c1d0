//! Durations as users write them: in `disco.toml`, in scripts and on the command line.
//!
//! A duration is a number with a unit: `250ms`, `30s`, `1.5h`. The unit is required, because
//! otherwise readers would have to guess what the number means.

pub const DAY_MS: u64 = 24 * 3_600_000;
/// The number of milliseconds in a minute.
pub const MINUTE_MS: u64 = 60_000;

/// For help texts that have `TIME` as a placeholder.
pub const TIME_HELP: &str = "TIME is a number with the unit ms, s, m, h or d: 250ms, 30s, 1.5h.";

/// Picoseconds per millisecond. Fractions are computed in picoseconds, so that they are rounded
/// correctly.
const PICOS_PER_MS: u64 = 1_000_000_000;

/// Parses a duration like `30s` or `1.5h` into milliseconds, rounded to the nearest one. Returns
/// `None` if the text is malformed, has no unit, or is too long for a `u64`.
pub fn duration_ms(text: &str) -> Option<u64> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit() && c != '.')?;
    let (number, unit) = text.split_at(unit_start);
    let unit_ms: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => DAY_MS,
        _ => return None,
    };

    let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
    let whole_ms = whole.parse::<u64>().ok()?.checked_mul(unit_ms)?;
    whole_ms.checked_add(fraction_ms(decimals, unit_ms)?)
}

/// Converts the digits after a decimal point to rounded milliseconds, without floating point. For
/// `1.25s`, `decimals` is `25`, `unit_ms` is 1000, and the result is 250.
fn fraction_ms(decimals: &str, unit_ms: u64) -> Option<u64> {
    if decimals.is_empty() {
        return None;
    }

    // Horner's method, from the last digit to the first: 0.25 = (2 + 5 / 10) / 10.
    let unit_picos = unit_ms * PICOS_PER_MS;
    let mut picos = 0;
    for digit in decimals.bytes().rev() {
        let digit = u64::from(digit.checked_sub(b'0')?);
        picos = (digit * unit_picos + picos) / 10;
    }
    Some((picos + PICOS_PER_MS / 2) / PICOS_PER_MS)
}

#[cfg(test)]
mod tests {
    use super::duration_ms;

    #[test]
    fn a_duration_is_a_number_with_a_unit() {
        for (text, ms) in [
            ("250ms", Some(250)),
            ("30s", Some(30_000)),
            ("5m", Some(300_000)),
            ("1h", Some(3_600_000)),
            ("7d", Some(604_800_000)),
            ("0s", Some(0)),
            ("007s", Some(7_000)),
            ("1.5h", Some(5_400_000)),
            ("0.25s", Some(250)),
            ("2.50m", Some(150_000)),
            ("1.5ms", Some(2)),
            ("1.4999ms", Some(1)),
            ("0.0004s", Some(0)),
            ("0.3333333333333333333333333s", Some(333)),
            ("0.9999999999999999999999999d", Some(86_400_000)),
            ("18446744073709551615ms", Some(u64::MAX)),
            ("18446744073709551615.5ms", None),
            ("18446744073709551615d", None),
            ("99999999999999999999ms", None),
            ("1500", None),
            ("", None),
            ("s", None),
            (".", None),
            (".5s", None),
            ("1.s", None),
            ("1.5.2s", None),
            ("1..5s", None),
            ("+1s", None),
            ("-1s", None),
            ("1e3s", None),
            ("1 s", None),
            ("1s ", None),
            ("1S", None),
            ("1w", None),
            ("1h30m", None),
            ("infs", None),
            ("１s", None),
        ] {
            assert_eq!(duration_ms(text), ms, "{text:?}");
        }
    }
}
