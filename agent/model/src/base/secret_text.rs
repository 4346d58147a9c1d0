//! Texts with secrets in them, like `postgres://app:${secret("db")}@db`.
//!
//! A service's spec never stores a secret's value, but a *reference*: the name of a secret, or a
//! template like the one above. In a stored template, each name stands between two NUL characters,
//! which occur nowhere else. A node fills in the values before it starts the service's task.
//! Templates need feature level 11.

use super::secret::SecretValue;
use alloc::{format, string::String};

/// Stands on both sides of a secret's name in a template.
pub const SEPARATOR: char = '\0';
/// Stands before a name once for each JSON string around the secret.
const IN_JSON: char = '"';

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part<'a> {
    Text(&'a str),
    Secret { name: &'a str, json_depth: usize },
}

/// Whether a reference is a text with secrets, and not just a secret's name.
pub fn is_text(reference: &str) -> bool {
    reference.contains(SEPARATOR)
}

/// Joins literal texts and secrets into a template in its stored form, in which each secret's name
/// stands between two NUL characters.
pub fn join<'a>(parts: impl IntoIterator<Item = Part<'a>>) -> String {
    let written = |part| match part {
        Part::Text(text) => String::from(text),
        Part::Secret { name, json_depth } => {
            let quotes = String::from(IN_JSON).repeat(json_depth);
            format!("{SEPARATOR}{quotes}{name}{SEPARATOR}")
        }
    };
    parts.into_iter().map(written).collect()
}

/// Returns `text` as people see it. It is from a field that has either literal text or a template.
pub fn shown_text(text: &str) -> String {
    if is_text(text) { shown(text) } else { text.into() }
}

/// Splits a reference to secrets into literal text and the names of secrets. A reference is either
/// one secret's name, or a text in which each name stands between two NULs.
pub fn parts(reference: &str) -> impl Iterator<Item = Part<'_>> {
    let is_text = is_text(reference);
    reference.split(SEPARATOR).enumerate().map(move |(index, piece)| {
        // The pieces alternate between literal text and names, beginning with text.
        if is_text && index.is_multiple_of(2) {
            return Part::Text(piece);
        }

        // Each leading quote stands for one JSON string around the secret, for which its value must
        // be escaped.
        let name = piece.trim_start_matches(IN_JSON);
        Part::Secret { name, json_depth: piece.len() - name.len() }
    })
}

/// Returns the names of the secrets in a reference.
pub fn names(reference: &str) -> impl Iterator<Item = &str> {
    parts(reference).filter_map(|part| match part {
        Part::Secret { name, .. } => Some(name),
        Part::Text(_) => None,
    })
}

/// Returns the value of a reference, with the secrets from `value_of` filled in.
///
/// # Errors
/// The name of a secret for which `value_of` has no text.
pub fn fill<'a, 'v>(
    reference: &'a str,
    value_of: impl Fn(&str) -> Option<&'v str>,
) -> Result<String, &'a str> {
    let filled = |part| match part {
        Part::Text(text) => Ok(String::from(text)),
        Part::Secret { name, json_depth } => Ok(in_json(value_of(name).ok_or(name)?, json_depth)),
    };
    parts(reference).map(filled).collect()
}

/// Like [`fill`], but a secret for which `value_of` has no text counts as empty.
pub fn fill_leniently(reference: &str, value_of: &dyn Fn(&str) -> Option<SecretValue>) -> String {
    let filled = |part| match part {
        Part::Text(text) => String::from(text),
        Part::Secret { name, json_depth } => {
            let value = value_of(name);
            in_json(value.as_ref().and_then(SecretValue::as_text).unwrap_or_default(), json_depth)
        }
    };
    parts(reference).map(filled).collect()
}

/// Formats a reference as in cluster.js: `secret("db")`, or `user:${secret("db")}`.
pub fn shown(reference: &str) -> String {
    let shown = |part| match part {
        Part::Text(text) => String::from(text),
        Part::Secret { name, .. } if is_text(reference) => format!("${{secret(\"{name}\")}}"),
        Part::Secret { name, .. } => format!("secret(\"{name}\")"),
    };
    parts(reference).map(shown).collect()
}

/// Renames the secrets in a reference. A secret keeps its name if `new_name` returns `None`.
pub fn renamed(reference: &str, mut new_name: impl FnMut(&str) -> Option<String>) -> String {
    if !is_text(reference) {
        return new_name(reference).unwrap_or_else(|| reference.into());
    }
    let renamed = |part| match part {
        Part::Text(_) => join([part]),
        Part::Secret { name, json_depth } => {
            let new = new_name(name);
            join([Part::Secret { name: new.as_deref().unwrap_or(name), json_depth }])
        }
    };
    parts(reference).map(renamed).collect()
}

/// Escapes a text for the inside of `depth` nested JSON strings (RFC 8259, section 7).
///
/// A secret that is inserted into a JSON configuration file needs depth 1. If that JSON document is
/// itself a string within another one, the secret must be escaped twice.
pub fn in_json(text: &str, depth: usize) -> String {
    if depth == 0 {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '"' => escaped.push_str("\\\""),
            '\\' => escaped.push_str("\\\\"),
            c if c < ' ' => escaped.push_str(&format!("\\u{:04x}", c as u32)),
            c => escaped.push(c),
        }
    }
    in_json(&escaped, depth - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_gets_the_values_of_its_secrets_and_shows_only_their_names() {
        let secret = |name, json_depth| Part::Secret { name, json_depth };
        let text = join([secret("a", 0), Part::Text(":"), secret("b", 1), secret("b", 2)]);
        assert!(names(&text).eq(["a", "b", "b"]) && names("a").eq(["a"]));
        assert_eq!(fill(&text, |_| Some("x\"")).as_deref(), Ok(r#"x":x\"x\\\""#));
        assert_eq!(fill(&text, |name| (name == "a").then_some("x")), Err("b"));
        assert_eq!(shown("a"), r#"secret("a")"#);
        let other = renamed(&text, |name| (name == "b").then(|| "c".into()));
        assert_eq!(shown(&other), r#"${secret("a")}:${secret("c")}${secret("c")}"#);
        assert_eq!(fill(&other, |_| Some("\"")), fill(&text, |_| Some("\"")));
    }
}
