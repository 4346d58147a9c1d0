//! `disco config`: a stack's files as one document, with their variables replaced.

use super::{
    scalar,
    yaml::{Map, Node, TextStyle, Value},
};
use serde_json::{Value as Json, json};
use std::fmt::Write as _;

/// Compose has only texts below these.
const TEXTS: [&str; 6] = ["environment", "labels", "args", "command", "entrypoint", "user"];

/// `is_active`: whether the service with this name belongs into it.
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
        // The document can be read again.
        Value::Text(text) => match scalar::typed(&text.text) {
            Some(typed) if !is_text && text.form != TextStyle::Quoted => typed,
            _ => json!(text.text.replace('$', "$$")),
        },
    }
}

pub fn yaml(document: &Json) -> String {
    let mut text = String::new();
    write(&mut text, document, 0);
    text.trim_start().to_owned()
}

fn write(text: &mut String, value: &Json, indent: usize) {
    let entries: Vec<(String, &Json)> = match value {
        Json::Object(fields) if !fields.is_empty() => {
            fields.iter().map(|(name, value)| (word(name) + ":", value)).collect()
        }
        Json::Array(items) if !items.is_empty() => {
            items.iter().map(|item| ("-".to_owned(), item)).collect()
        }
        Json::String(value) => return text.push_str(&format!(" {}\n", word(value))),
        other => return text.push_str(&format!(" {other}\n")),
    };
    text.push('\n');
    for (head, value) in entries {
        let _ = write!(text, "{:indent$}{head}", "");
        write(text, value, indent + 2);
    }
}

/// In quotes, unless every reader of YAML takes it for this text without them.
fn word(text: &str) -> String {
    let is_other = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
        .contains(&text.to_ascii_lowercase().as_str());
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=@".contains(c))
        && !text.ends_with(':');
    let begins_well =
        text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/') || text.starts_with("./");
    if is_plain && begins_well && !is_other { text.to_owned() } else { json!(text).to_string() }
}
