//! Builds the output of `disco config`: a stack's files merged into one document, with their
//! variables expanded.

use super::{
    scalar,
    yaml::{Map, Node, TextStyle, Value},
};
use serde_json::{Value as Json, json};
use std::fmt::Write as _;

/// The fields in which Compose treats every value as a string, even an unquoted number.
const TEXTS: [&str; 6] = ["environment", "labels", "args", "command", "entrypoint", "user"];

/// Builds the document that `disco config` prints from `top`, the merged top-level map of the stack
/// `name`. Leaves out the obsolete `version`, and the services for which `is_active` returns false.
pub(crate) fn document(top: &Map, name: &str, is_active: impl Fn(&str) -> bool) -> Json {
    let mut document: Json = top
        .0
        .iter()
        .filter(|entry| entry.name != "version")
        .map(|entry| (entry.name.clone(), json_of(&entry.value, false)))
        .collect();
    document["name"] = json!(name);
    document["services"]
        .as_object_mut()
        .into_iter()
        .for_each(|services| services.retain(|name, _| is_active(name)));
    document
}

/// Converts YAML to JSON. Unquoted scalars become numbers or booleans where possible, unless
/// `is_text` says that the node is inside a field such as `environment`, which has only strings.
fn json_of(node: &Node, is_text: bool) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::List(items) => items.iter().map(|item| json_of(item, is_text)).collect(),
        Value::Map(map) => map
            .0
            .iter()
            .map(|entry| {
                (
                    entry.name.clone(),
                    json_of(&entry.value, is_text || TEXTS.contains(&&*entry.name)),
                )
            })
            .collect(),
        // Escape each `$`, so that the output can be read as a Compose file again.
        Value::Text(text) => match scalar::typed(&text.text) {
            Some(typed) if !is_text && text.form != TextStyle::Quoted => typed,
            _ => json!(text.text.replace('$', "$$")),
        },
    }
}

/// Formats `document` as block-style YAML.
pub fn yaml(document: &Json) -> String {
    let mut text = String::new();
    write(&mut text, document, 0);
    text.trim_start().to_owned()
}

/// Appends `value` to `output` as block-style YAML. A scalar or an empty collection continues the
/// current line. The entries of any other collection get a line each, indented by `indent` spaces.
fn write(output: &mut String, value: &Json, indent: usize) {
    let entries: Vec<(String, &Json)> = match value {
        Json::Object(fields) if !fields.is_empty() => {
            fields.iter().map(|(name, value)| (word(name) + ":", value)).collect()
        }
        Json::Array(items) if !items.is_empty() => {
            items.iter().map(|item| ("-".to_owned(), item)).collect()
        }
        Json::String(value) => return output.push_str(&format!(" {}\n", word(value))),
        other => return output.push_str(&format!(" {other}\n")),
    };
    output.push('\n');
    for (key_or_dash, value) in entries {
        let _ = write!(output, "{:indent$}{key_or_dash}", "");
        write(output, value, indent + 2);
    }
}

/// Formats a string as a YAML scalar. Quotes it unless every YAML parser would read the unquoted
/// form as the same string, and not as a number, a boolean or null.
fn word(text: &str) -> String {
    let is_keyword = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
        .contains(&text.to_ascii_lowercase().as_str());
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=@".contains(c))
        && !text.ends_with(':');
    let has_safe_start =
        text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/') || text.starts_with("./");
    if is_plain && has_safe_start && !is_keyword {
        text.to_owned()
    } else {
        json!(text).to_string()
    }
}
