//! Interprets unquoted YAML values as Compose does. This matters where Compose converts the value
//! back to a string: with `PIN: 0123`, a container gets `83`.

use serde_json::Value as Json;

/// Parses an unquoted YAML scalar as a boolean or a number, as Compose does. Numbers may contain
/// `_`, and integers may have a prefix for their base; a leading `0` means octal. Returns `None` if
/// the scalar is an ordinary string.
pub(crate) fn typed(text: &str) -> Option<Json> {
    match text {
        "true" | "True" | "TRUE" => return Some(true.into()),
        "false" | "False" | "FALSE" => return Some(false.into()),
        _ if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) => return None,
        _ => {}
    }
    let text = text.replace('_', "").to_ascii_lowercase();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let bases = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let (digits, base) = bases.into_iter().find_map(|(prefix, base)| {
        Some((unsigned.strip_prefix(prefix).filter(|rest| !rest.is_empty())?, base))
    })?;
    // `from_str_radix` would accept a second sign, as in `0x+1`.
    let integer =
        if digits.starts_with('+') { None } else { u64::from_str_radix(digits, base).ok() };
    match integer {
        Some(integer) if !text.starts_with('-') => Some(integer.into()),
        // A negative integer must fit an `i64`. `-0` and larger ones are parsed as floats below.
        Some(integer @ 1..) if i64::try_from(integer).is_ok() => {
            Some((-integer.cast_signed()).into())
        }
        _ => text.parse::<f64>().ok().filter(|number| number.is_finite()).map(Json::from),
    }
}

/// Formats a boolean or a number as Compose prints it. Floats below 0.0001 or from a million up, in
/// magnitude, get an exponent, like `1e+06`.
pub(crate) fn printed(value: &Json) -> String {
    let number = match value.as_f64() {
        Some(number) if value.is_f64() => number,
        _ => return value.to_string(),
    };
    let scientific = format!("{number:e}");
    match scientific
        .split_once('e')
        .and_then(|(digits, power)| Some((digits, power.parse::<i32>().ok()?)))
    {
        Some((digits, power)) if !(-4..6).contains(&power) => format!("{digits}e{power:+03}"),
        _ => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_printed_as_compose_prints_them() {
        let table = "True=true 010=8 08=8 0=0 0x1F=31 0b11=3 -5=-5 -0=-0 +1=1 1_000=1000 1.50=1.5 \
                     1.0=1 .5=0.5 1e3=1000 1000000.0=1e+06 0.00001=1e-05 \
                     12345678901234567890123=1.2345678901234568e+22 yes=yes 1:30=1:30 _1=_1 \
                     1e400=1e400 1.2.3=1.2.3 -inf=-inf -=-";
        for (text, expected) in table.split(' ').filter_map(|pair| pair.split_once('=')) {
            assert_eq!(
                typed(text).map_or(text.to_owned(), |value| printed(&value)),
                expected,
                "{text}"
            );
        }
    }
}
