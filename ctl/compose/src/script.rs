//! Writes a stack as JavaScript, in two forms: the module that replaces an imported Compose file,
//! and declarations that people can read and edit in cluster.js.

use super::Stack;
use disco_model::services::container::{ADDED_OPTIONS, AddedOption};
use serde_json::{Map, Value, json};
use std::fmt::Write as _;

const WIDTH: usize = 120;

/// The order in which the options of a service are printed, chosen for readability. Options that
/// are not listed here come last.
const ORDER: [&str; 13] = [
    "image",
    "build",
    "entrypoint",
    "command",
    "env",
    "files",
    "volumes",
    "ports",
    "networks",
    "links",
    "after",
    "health",
    "replicas",
];

/// The module that cluster.js gets when it imports the Compose file. cluster.js passes the module's
/// default export to `cluster.stack()`.
pub fn module(stack: &Stack) -> String {
    let fixed_addresses: Vec<&Value> = (stack.services.iter())
        .filter_map(|(_, options)| options.get("ipv4_addresses")?.as_object())
        .flat_map(Map::values)
        .collect();

    let mut services = Map::new();
    let mut later = Map::new();
    let mut newer = Map::new();
    for (name, mut options) in stack.services.iter().cloned() {
        // With f15b0fb3, each service with a neighbour had `links`, and scripts add to them.
        options.entry("links").or_insert(json!({}));
        // Releases refuse `public` without a port, and they skip `later`.
        if stack.at_port_of_image.contains(&name) {
            later.extend(options.remove("public").map(|public| {
                let mut public =
                    if public.is_object() { public } else { json!({ "names": public }) };
                // Traefik also runs a container for which it finds no port.
                public["if_exposed"] = true.into();
                (name.clone(), json!({ "public": public }))
            }));
        }

        // Newer options go into sections like `kind_11`. An earlier release skips those sections,
        // and runs the stack as before.
        for AddedOption { name: option, kind, .. } in ADDED_OPTIONS {
            if let Some(value) = options.remove(*option) {
                newer.entry(format!("kind_{kind}")).or_insert(json!({}))[&name][*option] = value;
            }
        }
        if let Some(Value::Object(place)) = options.get_mut("place")
            && place.contains_key("node")
        {
            newer.entry("kind_11").or_insert(json!({}))[&name]["place"] = place.clone().into();
            place.remove("node");
        }
        if let Some(Value::Array(servers)) = options.get_mut("dns")
            && servers.iter().any(|server| fixed_addresses.contains(&server))
        {
            newer.entry("kind_12").or_insert(json!({}))[&name]["dns"] = servers.clone().into();
            servers.retain(|server| !fixed_addresses.contains(&server));
        }

        services.insert(name, options.into());
    }

    let mut value = json!({ "stack": stack.name, "file": stack.file, "services": services });
    if !later.is_empty() {
        value["later"] = later.into();
    }
    for (kind, options) in newer {
        value[kind] = options;
    }
    if !stack.volumes.is_empty() {
        value["volumes"] = stack.volumes.clone().into();
    }
    if !stack.exposed.is_empty() {
        value["exposed"] = json!(stack.exposed);
    }
    format!(
        "// Made by `disco` from {}.\nexport default {};\n",
        stack.file.escape_debug(),
        object(&value, 0, 0)
    )
}

/// The declarations of all services, as lines for the body of `configure(cluster)`.
pub fn declarations(stack: &Stack) -> String {
    let mut text = String::new();
    for (name, options) in &stack.volumes {
        let _ = writeln!(text, "  cluster.volume({}, {});", text_of(name), one_line(options));
    }
    for (name, options) in &stack.services {
        let value = object(
            &Value::Object(options.clone()),
            2,
            format!("  cluster.service({}, );", text_of(name)).len(),
        );
        let _ = writeln!(text, "  cluster.service({}, {value});", text_of(name));
    }
    text
}

/// Formats a value on one line if it fits, otherwise with one entry per line. `used`: how many
/// characters of the line are already taken.
fn object(value: &Value, indent: usize, used: usize) -> String {
    let line = one_line(value);
    if used.max(indent) + line.len() <= WIDTH {
        return line;
    }
    let margin = " ".repeat(indent + 2);
    let end = " ".repeat(indent);
    match value {
        Value::Object(fields) if secret_of(value).is_none() => {
            let line = |(name, value): (&String, &Value)| {
                let name = key_of(name);
                let text = as_map(&name, value)
                    .unwrap_or_else(|| object(value, indent + 2, indent + name.len() + 5));
                format!("{margin}{name}: {text},\n")
            };
            format!("{{\n{}{end}}}", ordered(fields).into_iter().map(line).collect::<String>())
        }
        Value::Array(items) => {
            let line =
                |item: &Value| format!("{margin}{},\n", object(item, indent + 2, indent + 3));
            format!("[\n{}{end}]", items.iter().map(line).collect::<String>())
        }
        _ => line,
    }
}

pub fn one_line(value: &Value) -> String {
    match value {
        Value::Object(fields) => match secret_of(value) {
            Some(name) => format!("secret({})", text_of(name)),
            None if fields.is_empty() => "{}".to_owned(),
            None => {
                let text =
                    |name: &str, value| as_map(name, value).unwrap_or_else(|| one_line(value));
                let fields = ordered(fields)
                    .into_iter()
                    .map(|(name, value)| format!("{}: {}", key_of(name), text(name, value)));
                format!("{{ {} }}", fields.collect::<Vec<_>>().join(", "))
            }
        },
        Value::Array(items) => {
            format!("[{}]", items.iter().map(one_line).collect::<Vec<_>>().join(", "))
        }
        Value::String(text) => text_of(text),
        other => other.to_string(),
    }
}

fn ordered(fields: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut fields: Vec<_> = fields.iter().collect();
    fields.sort_by_key(|(name, _)| {
        ORDER.iter().position(|known| known == name).unwrap_or(ORDER.len())
    });
    fields
}

fn secret_of(value: &Value) -> Option<&str> {
    value.as_object().filter(|fields| fields.len() == 1)?.get("secret")?.as_str()
}

/// In these options the user chooses the keys, so `env: { secret: "a" }` is a variable and no
/// secret.
fn as_map(option: &str, value: &Value) -> Option<String> {
    if !["env", "links", "hosts", "args", "labels"].contains(&option) {
        return None;
    }
    let text = secret_of(value)?;
    Some(format!("{{ secret: {} }}", text_of(text)))
}

fn key_of(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    match name {
        // Without brackets, this name would set the object's prototype.
        "__proto__" => "[\"__proto__\"]".to_owned(),
        _ if !name.is_empty()
            && name.chars().all(is_plain)
            && !name.starts_with(|c: char| c.is_ascii_digit()) =>
        {
            name.to_owned()
        }
        _ => text_of(name),
    }
}

/// Quotes a text as JSON, which is also a valid JavaScript string literal.
fn text_of(text: &str) -> String {
    Value::from(text).to_string()
}
