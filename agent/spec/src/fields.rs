//! Reads the fields of a JSON object that a user's script has declared, and refuses each wrong
//! value with an error that names the field.
//!
//! The parsing functions in this crate take the same two arguments: `at` is the field's path for
//! error messages, like `stop.timeout`, and `value` is the field's JSON value.

use std::{collections::BTreeMap, net::IpAddr};

use disco_model::base::{
    duration::{DAY_MS, duration_ms},
    spelling::nearest,
};
use serde_json::{Map, Value};

/// Ten years. A longer duration is assumed to be a mistake.
const DURATION_MS_MAX: f64 = 3650.0 * DAY_MS as f64;
/// Messages show at most this much of a wrong value.
const SHOWN_CHARS_MAX: usize = 60;

/// An object inside a service's spec, with the path that error messages use for it. The path is a
/// prefix like `stop.`, and is empty for the spec itself.
pub(crate) struct Fields<'a> {
    values: &'a Map<String, Value>,
    path: String,
}

impl<'a> Fields<'a> {
    /// Checks that `value` is an object with only `allowed` fields, and wraps it for reading.
    /// `path` is its prefix in error messages, like `stop.`.
    pub(crate) fn parse(
        value: &'a Value,
        path: &str,
        allowed: &[&str],
    ) -> Result<Fields<'a>, String> {
        Fields::parse_with_advice(value, path, allowed, &[])
    }

    /// Checks that `value` is an object with only `allowed` fields, and wraps it for reading.
    /// `path` is its prefix in error messages, like `stop.`. `advice` lists fields that users may
    /// expect but that do not exist, each with a text on what to use instead.
    pub(crate) fn parse_with_advice(
        value: &'a Value,
        path: &str,
        allowed: &[&str],
        advice: &[(&str, &str)],
    ) -> Result<Fields<'a>, String> {
        let Value::Object(values) = value else {
            return Err(format!(
                "{} must be an object with {}, not {}",
                object_name(path),
                allowed.join(", "),
                describe_value(value)
            ));
        };
        for field in values.keys() {
            if let Some((_, advice)) = advice.iter().find(|(name, _)| name == field) {
                return Err(format!("there is no `{path}{field}`: {advice}"));
            }
            if !allowed.contains(&field.as_str()) {
                return Err(unknown_field_error(path, field, allowed));
            }
        }
        Ok(Fields { values, path: path.to_owned() })
    }

    /// Whether the object has this field, with any value.
    pub(crate) fn has(&self, field: &str) -> bool {
        self.values.contains_key(field)
    }

    /// Whether these fields of a service's spec give it an image, and so make it a container.
    pub(crate) fn has_image(&self) -> bool {
        self.has("image") || self.has("build")
    }

    /// Reads a boolean field that is false by default.
    pub(crate) fn read_flag(&self, field: &str) -> Result<bool, String> {
        Ok(self.read(field, boolean)?.unwrap_or(false))
    }

    /// Reads a field that must be one of the strings in `choices`. Returns `None` if it is absent.
    pub(crate) fn read_choice<'c>(
        &self,
        field: &str,
        choices: &[&'c str],
    ) -> Result<Option<&'c str>, String> {
        self.read(field, |at, value| one_of(at, value, choices))
    }

    pub(crate) fn get(&self, field: &str) -> Option<&'a Value> {
        self.values.get(field)
    }

    /// Parses a field with `parse`, which gets the field's path and value. Returns `None` if the
    /// field is absent.
    pub(crate) fn read<T>(
        &self,
        field: &str,
        parse: impl FnOnce(&str, &'a Value) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        self.get(field).map(|value| parse(&format!("{}{field}", self.path), value)).transpose()
    }

    /// Returns the fields of the nested object `field`, which may have only the `allowed` ones.
    /// Returns `None` if it is absent.
    pub(crate) fn nested_object(
        &self,
        field: &str,
        allowed: &[&str],
    ) -> Result<Option<Fields<'a>>, String> {
        self.read(field, |at, value| Fields::parse(value, &format!("{at}."), allowed))
    }
}

/// Returns how error messages refer to the object whose fields have the prefix `path`.
fn object_name(path: &str) -> String {
    if path.is_empty() {
        "the spec".to_owned()
    } else {
        format!("`{}`", path.trim_end_matches('.'))
    }
}

/// Returns the error for a `field` that is not `allowed` in the object at `path`. It is probably a
/// typo, so the error suggests a similar name if there is one.
fn unknown_field_error(path: &str, field: &str, allowed: &[&str]) -> String {
    let question = match nearest(field, allowed.iter().copied().map(String::from)) {
        Some(suggestion) => format!("; did you mean `{suggestion}`?"),
        None => String::new(),
    };
    format!(
        "{} has no field `{}` (valid fields: {}){question}",
        object_name(path),
        truncated(field),
        allowed.join(", ")
    )
}

/// Reads a string that can be passed to a program.
pub(crate) fn text(at: &str, value: &Value) -> Result<String, String> {
    match value.as_str() {
        // The kernel treats NUL as the end of an argument or environment variable (execve(2)).
        Some(text) if text.contains('\0') => {
            Err(format!("`{at}` contains a NUL character, which a program cannot receive"))
        }
        Some(text) => Ok(text.to_owned()),
        None => Err(format!("`{at}` must be a string, not {}", describe_value(value))),
    }
}

pub(crate) fn string_list(at: &str, value: &Value) -> Result<Vec<String>, String> {
    let Value::Array(items) = value else {
        return Err(format!("`{at}` must be a list of strings, not {}", describe_value(value)));
    };
    items.iter().enumerate().map(|(i, item)| text(&format!("{at}[{i}]"), item)).collect()
}

/// Reads an object whose values are all strings.
pub(crate) fn string_map(at: &str, value: &Value) -> Result<BTreeMap<String, String>, String> {
    let Value::Object(entries) = value else {
        return Err(format!(
            "`{at}` must be an object whose values are strings, not {}",
            describe_value(value)
        ));
    };
    let mut strings = BTreeMap::new();
    for (name, value) in entries {
        strings.insert(name.clone(), text(&format!("{at}.{}", truncated(name)), value)?);
    }
    Ok(strings)
}

/// Reads a whole number from `min` to `max`, inclusive. `at` is the field's path, for error
/// messages.
pub(crate) fn integer<T: TryFrom<u64> + Into<u64> + Copy>(
    at: &str,
    value: &Value,
    min: T,
    max: T,
) -> Result<T, String> {
    let minimum: u64 = min.into();
    let maximum: u64 = max.into();
    let number = as_whole_number(value).filter(|number| (minimum..=maximum).contains(number));
    let number = number.and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| {
        format!(
            "`{at}` must be a whole number from {minimum} to {maximum}, not {}",
            describe_value(value)
        )
    })
}

/// Converts a value to a whole number. JavaScript has only one type of number, so 3, 3.0 and 3e0
/// are all accepted.
fn as_whole_number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| {
        value.as_f64().filter(|n| n.fract() == 0.0 && (0.0..9e15).contains(n)).map(|n| n as u64)
    })
}

/// Validates the IP address of a single machine, and returns it in its canonical form.
pub(crate) fn address(at: &str, text: String) -> Result<String, String> {
    match text.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) if !ip.is_unspecified() && !ip.is_multicast() => Ok(ip.to_string()),
        _ => Err(format!(
            "`{at}` must be the IP address of one machine, like \"10.0.0.9\", not {}",
            describe_value(&text.into())
        )),
    }
}

/// Validates an absolute path inside the container, and removes trailing slashes.
pub(crate) fn container_path(at: &str, path: &str) -> Result<String, String> {
    match path.starts_with('/') && path != "/" && !path.split('/').any(|part| part == "..") {
        true => Ok(path.trim_end_matches('/').to_owned()),
        false => Err(format!(
            "`{at}`: `{}` is not an absolute path inside the container",
            truncated(path)
        )),
    }
}

/// Normalizes a path: both `web/` and `./web` become `./web`. Returns `None` if it is not a valid
/// path inside the folder of cluster.js.
pub(crate) fn normalize_relative_path(path: &str) -> Option<String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let good = !path.is_empty()
        && !path.starts_with('/')
        && !parts.contains(&"..")
        && path.len() <= 256
        && !path.contains(char::is_control);
    good.then(|| format!("./{}", parts.join("/")))
}

pub(crate) fn boolean(at: &str, value: &Value) -> Result<bool, String> {
    value
        .as_bool()
        .ok_or_else(|| format!("`{at}` must be true or false, not {}", describe_value(value)))
}

pub(crate) fn one_of<'a>(at: &str, value: &Value, choices: &[&'a str]) -> Result<&'a str, String> {
    let found = choices.iter().find(|choice| value.as_str() == Some(choice));
    let listed: Vec<String> = choices.iter().map(|choice| format!("\"{choice}\"")).collect();
    found.copied().ok_or_else(|| {
        format!("`{at}` must be one of {}, not {}", listed.join(", "), describe_value(value))
    })
}

/// Reads a duration, written like `"30s"` or as a number of milliseconds, and returns it in
/// milliseconds.
pub(crate) fn duration(at: &str, value: &Value) -> Result<u64, String> {
    let ms = match value {
        Value::String(text) => duration_ms(text).map(|ms| ms as f64),
        other => other.as_f64(),
    };
    match ms {
        Some(ms) if (0.0..=DURATION_MS_MAX).contains(&ms) => Ok(ms.round() as u64),
        _ => Err(format!(
            "`{at}` must be a duration like \"30s\" or a number of milliseconds, not {}",
            describe_value(value)
        )),
    }
}

/// Describes a wrong value briefly, for an error message.
pub(crate) fn describe_value(value: &Value) -> String {
    match value {
        Value::Object(_) => "an object".into(),
        Value::Array(_) => "a list".into(),
        other => truncated(&other.to_string()),
    }
}

/// Truncates a text to `SHOWN_CHARS_MAX` characters, for an error message.
pub(crate) fn truncated(text: &str) -> String {
    let mut shown: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    if shown.len() < text.len() {
        shown.push('…');
    }
    shown
}
