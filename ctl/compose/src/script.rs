//! Writes a stack (the services of a Compose file) as JavaScript. The project's script, cluster.js,
//! gets that code when it imports the file. People can also paste it there and edit it.

use super::{Stack, service::hide_private_texts};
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

/// Generates the JavaScript module that cluster.js gets when it imports the Compose file.
/// cluster.js passes the module's default export to `cluster.stack()`.
pub fn module(stack: &Stack) -> String {
    let mut services = Map::new();
    let mut restrictions = Map::new();
    for (name, mut options) in stack.services.iter().cloned() {
        // Always provide `links`, because scripts written for release f15b0fb3 add to it.
        options.entry("links").or_insert(json!({}));

        if let Some(build) = options.get_mut("build") {
            hide_private_texts(build, &name, &stack.build_values);
        }

        // `cluster.stack()` must keep the service's restrictions if it gives it other names.
        if let Some(reason) = stack.unconverted_restrictions.get(&name) {
            restrictions.insert(name.clone(), json!(reason));
        } else if options.get("public").is_some_and(Value::is_object) {
            restrictions.insert(name.clone(), true.into());
        }

        if stack.at_port_of_image.contains(&name)
            && let Some(public) = options.get_mut("public")
        {
            if !public.is_object() {
                *public = json!({ "names": public.take() });
            }
            // Traefik also runs a container for which it finds no port.
            public["if_exposed"] = true.into();
        }

        services.insert(name, options.into());
    }

    let mut value = json!({ "stack": stack.name, "file": stack.file, "services": services });
    if !restrictions.is_empty() {
        value["restrictions"] = restrictions.into();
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

/// Returns a `cluster.volume(…)` or `cluster.service(…)` call for each volume and service, as lines
/// for the body of the script's `configure(cluster)`.
pub fn declarations(stack: &Stack) -> String {
    let mut text = String::new();
    for (name, options) in &stack.volumes {
        let _ =
            writeln!(text, "  cluster.volume({}, {});", string_literal(name), one_line(options));
    }
    for (name, options) in &stack.services {
        // Format the options for a line that is indented by 2. To decide whether they fit on it,
        // `object` needs the width of the rest of the line, so measure the call without them.
        let value = object(
            &Value::Object(options.clone()),
            2,
            format!("  cluster.service({}, );", string_literal(name)).len(),
        );
        let _ = writeln!(text, "  cluster.service({}, {value});", string_literal(name));
    }
    text
}

/// Formats a value as JavaScript: on one line if it fits, otherwise with one entry per line.
/// `indent` is the indentation of the current line, and `used_columns` is how much of that line
/// other text takes.
fn object(value: &Value, indent: usize, used_columns: usize) -> String {
    let single_line = one_line(value);
    if used_columns.max(indent) + single_line.len() <= WIDTH {
        return single_line;
    }
    let margin = " ".repeat(indent + 2);
    let end = " ".repeat(indent);
    match value {
        // A reference to a secret, `{ secret: NAME }`, always stays on one line.
        Value::Object(fields) if secret_of(value).is_none() => {
            let format_field = |(name, value): (&String, &Value)| {
                let name = key_of(name);
                // `env: { secret: "x" }` sets a variable called `secret`, so it must not be
                // formatted as a reference to a secret. Any other value is formatted recursively.
                let text = format_lookalike_of_secret(&name, value)
                    // The 5 columns are the deeper indentation, `: ` and `,`.
                    .unwrap_or_else(|| object(value, indent + 2, indent + name.len() + 5));
                format!("{margin}{name}: {text},\n")
            };
            format!(
                "{{\n{}{end}}}",
                in_display_order(fields).into_iter().map(format_field).collect::<String>()
            )
        }
        Value::Array(items) => {
            // The 3 columns are the deeper indentation and the comma.
            let format_item =
                |item: &Value| format!("{margin}{},\n", object(item, indent + 2, indent + 3));
            format!("[\n{}{end}]", items.iter().map(format_item).collect::<String>())
        }
        _ => single_line,
    }
}

/// Formats a value as JavaScript on a single line. A reference to a secret, `{ "secret": NAME }`,
/// becomes the call `secret(NAME)`.
pub fn one_line(value: &Value) -> String {
    match value {
        Value::Object(fields) => match secret_of(value) {
            Some(name) => format!("secret({})", string_literal(name)),
            None if fields.is_empty() => "{}".to_owned(),
            None => {
                // An `env` with one variable called `secret` must not become such a call.
                let format_value = |name: &str, value| {
                    format_lookalike_of_secret(name, value).unwrap_or_else(|| one_line(value))
                };
                let fields = in_display_order(fields).into_iter().map(|(name, value)| {
                    format!("{}: {}", key_of(name), format_value(name, value))
                });
                format!("{{ {} }}", fields.collect::<Vec<_>>().join(", "))
            }
        },
        Value::Array(items) => {
            format!("[{}]", items.iter().map(one_line).collect::<Vec<_>>().join(", "))
        }
        Value::String(text) => string_literal(text),
        other => other.to_string(),
    }
}

fn in_display_order(fields: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut fields: Vec<_> = fields.iter().collect();
    fields.sort_by_key(|(name, _)| {
        ORDER.iter().position(|known| known == name).unwrap_or(ORDER.len())
    });
    fields
}

fn secret_of(value: &Value) -> Option<&str> {
    value.as_object().filter(|fields| fields.len() == 1)?.get("secret")?.as_str()
}

/// Formats an option like `env: { secret: "a" }`, which looks like a reference to a secret but is
/// not. In `env` and similar options the user chooses the keys, so this sets a variable called
/// `secret`. Returns `None` for any other option or value.
fn format_lookalike_of_secret(option: &str, value: &Value) -> Option<String> {
    if !["env", "links", "hosts", "args", "labels"].contains(&option) {
        return None;
    }
    let text = secret_of(value)?;
    Some(format!("{{ secret: {} }}", string_literal(text)))
}

/// Formats `name` as a key in a JavaScript object literal, with quotes only if it needs them.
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
        _ => string_literal(name),
    }
}

/// Quotes a text as JSON, which is also a valid JavaScript string literal.
fn string_literal(text: &str) -> String {
    Value::from(text).to_string()
}
