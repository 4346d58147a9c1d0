//! Reads `x-disco`, the Compose extension field that holds Disco's own options, like `public`.
//!
//! Under a service, its options are merged over those that were converted from the ordinary Compose
//! fields. Under a volume, it holds the volume's options, like `size`.
//!
//! The services of one Compose file are called a stack. Within the project, their names get the
//! stack's name as a prefix. The project's script can override their options too, and the same
//! rules for merging apply.

use super::{Service, StackContext, full_name, ports, public};
use crate::{
    scalar,
    stored::{VOLUME, secret_start},
    yaml::{self, Node, TextStyle, Value},
};
use disco_spec::{
    SERVICE_OPTIONS,
    ScalarKind::{self, Text, TextOrSecret},
    check_volume, takes_secret,
};
use serde_json::{Map as Options, Value as Json, json};

/// The fields nested inside options whose values stay strings even if they look like numbers.
const INNER_TEXTS: [&str; 2] = ["before", "labels"];

/// Merges `x-disco` into the service's options. Call this last, because it overrides the other
/// fields.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    let Some(node) = service.get("x-disco") else { return Ok(()) };
    let Value::Map(options) = &node.value else {
        return Err(node.place.error("`x-disco` must have options, like `public: example.org`"));
    };

    for entry in &options.0 {
        let option = entry.name.as_str();
        let mut value = json_of(service, &entry.value, &[option], option, false);
        name_services(service, option, &mut value);

        // Normalize short forms, and remove the options that conflict with this one.
        match (option, &value) {
            ("image", Json::String(_)) => _ = service.options.remove("build"),
            ("build", Json::String(_) | Json::Object(_)) => _ = service.options.remove("image"),
            ("network", Json::String(network)) if network != "own" => service
                .options
                .retain(|option, _| !["networks", "mtu", "ipv6"].contains(&option.as_str())),
            ("networks", Json::Array(networks)) if networks.iter().all(Json::is_string) => {
                let is_new = |network: &&str| {
                    service
                        .options
                        .get("networks")
                        .is_none_or(|joined| joined.get(network).is_none())
                };
                value = networks
                    .iter()
                    .filter_map(Json::as_str)
                    .filter(is_new)
                    .map(|network| (network, json!([])))
                    .collect();
            }
            ("ports", _) => ports::record_option(service, &entry.value),
            ("restart", Json::String(policy)) => value = json!({ "policy": policy }),
            ("health", _) if ["http", "tcp"].iter().any(|check| value.get(check).is_some()) => {
                service
                    .options
                    .get_mut("health")
                    .and_then(Json::as_object_mut)
                    .map(|health| health.remove("command"));
            }
            _ => {}
        }
        merge(&mut service.options, option, value);
    }

    // A public service without `ports` gets the port from `expose`.
    if service.options.contains_key("public")
        && let Some(port) = service.exposed()
    {
        ports::put_first(service, port);
    }

    // An HTTP check with only a path needs a port too, even if the service is not public.
    if let Some(port) = service.exposed()
        && let Some(http) = service.options.get_mut("health").and_then(|it| it.get_mut("http"))
        // A path with a secret in its query is a list of parts.
        && let Some(Json::String(path)) = (if http.is_array() { http.get_mut(0) } else { Some(http) })
        && path.starts_with('/')
    {
        path.insert_str(0, &format!(":{port}"));
    }
    Ok(())
}

/// Applies the options in the top-level `x-disco.volumes` to all volumes of the service.
pub(crate) fn read_volume_defaults(service: &mut Service) -> Result<(), String> {
    let defaults = service
        .shared
        .top
        .get("x-disco")
        .and_then(|top_level_options| top_level_options.field("volumes"));

    // Only a map holds volume options. Ignore a list: users also keep YAML templates under `x-`
    // keys, such as a list of mounts that several services reuse through an alias.
    if let Some(node) = defaults
        && matches!(node.value, Value::Map(_))
    {
        // The pattern `SERVICE:*` selects all volumes of the service.
        let pattern = format!("{}:*", full_name(service.shared.stack, service.name));
        let options = volume_options_as_json(service, node);
        check_volume("*", &options).map_err(|error| node.place.error(error))?;
        service.volume_options.push((pattern, options));
    }
    Ok(())
}

/// Returns the options in the `x-disco` field of `volume`, an entry of the top-level `volumes`, or
/// `None` if it has no such field.
pub(crate) fn of_volume(service: &Service, volume: &Node) -> Result<Option<Json>, String> {
    let Some(node) = volume.field("x-disco") else { return Ok(None) };
    let Value::Map(_) = &node.value else {
        return Err(node.place.error("`x-disco` must have options, like `size: 10GiB`"));
    };
    Ok(Some(volume_options_as_json(service, node)))
}

/// Converts a YAML map of volume options to JSON, with unquoted numbers and booleans as such.
fn volume_options_as_json(service: &Service, node: &Node) -> Json {
    let option = VOLUME;
    let is_text = false;
    json_of(service, node, &[option], option, is_text)
}

fn scalars(name: &str) -> Option<ScalarKind> {
    SERVICE_OPTIONS.iter().find(|option| option.name == name).map(|option| option.scalars)
}

fn takes_only_strings(name: &str) -> bool {
    INNER_TEXTS.contains(&name) || matches!(scalars(name), Some(Text | TextOrSecret))
}

/// Converts a YAML value inside `x-disco` to JSON. `path` has the option's name, and then the keys
/// of the maps that lead to the value. `name` is used to name a secret, if the value must be stored
/// as one. It consists of the keys and list positions so far, like `env-TOKEN`.
///
/// An unquoted `80` or `true` normally becomes a JSON number or boolean. It stays a string where
/// only strings are allowed: in the whole option, or below one of its fields (`is_text`).
fn json_of(service: &Service, node: &Node, path: &[&str], name: &str, is_text: bool) -> Json {
    if let Some(secret) = node.text().ok().and_then(|text| as_secret(service, text, path, name)) {
        return secret;
    }
    let option = path[0];
    let convert_child = |node: &Node, path: &[&str], key: &str| {
        let is_text = is_text || field_takes_only_strings(option, key);
        json_of(service, node, path, &format!("{name}-{key}"), is_text)
    };
    match &node.value {
        Value::Null => Json::Null,
        Value::List(items) => items
            .iter()
            .enumerate()
            .map(|(index, item)| convert_child(item, path, &index.to_string()))
            .collect(),
        Value::Map(map) => map
            .0
            .iter()
            .map(|entry| {
                let path = [path, &[entry.name.as_str()]].concat();
                (entry.name.clone(), convert_child(&entry.value, &path, &entry.name))
            })
            .collect(),
        Value::Text(text)
            if is_text || takes_only_strings(option) || text.form == TextStyle::Quoted =>
        {
            json!(text.text)
        }
        Value::Text(text) => scalar::typed(&text.text).unwrap_or_else(|| json!(text.text)),
    }
}

/// Stores `text` as a secret if it has the value of a variable and its field is not public, and
/// returns what stands for it in the option. `path` and `name` are as for [`json_of`].
fn as_secret(service: &Service, text: &yaml::Text, path: &[&str], name: &str) -> Option<Json> {
    let StackContext { secrets, variables, .. } = service.shared;
    let start = secret_start(&variables.tracker, path, &text.text)?;
    let private = if start == 0 { text.clone() } else { text.after(start) };
    if !private.has_variable_values() {
        return None;
    }
    let secret = if takes_secret(path, &text.text) {
        secrets.value(&private, service.name, name)
    } else {
        secrets.unshared(&format!("{}-{name}", service.name), service.name, &private)?
    };
    Some(if start == 0 { secret } else { json!([&text.text[..start], secret]) })
}

/// Returns whether the values under `key`, a field somewhere inside `option`, must stay strings
/// even if they look like numbers or booleans.
fn field_takes_only_strings(option: &str, key: &str) -> bool {
    // A nested field that is named like a string option, such as `env`, takes strings too. The keys
    // of `files` are file paths, so their names mean nothing.
    let is_named_like_string_option = option != "files" && takes_only_strings(key);

    // A file mode like `0644` must keep its octal digits, and HTTP header values are always text.
    takes_only_strings(option) || is_named_like_string_option || key == "mode" || key == "headers"
}

/// Rewrites the references to this stack's services in `value`, the `x-disco` option `option`, to
/// their project-wide names: `db` becomes `blog-db`. Other names stay as they are.
fn name_services(service: &Service, option: &str, value: &mut Json) {
    let full_name_of = |name: &str| {
        if service.shared.active.contains(name) {
            full_name(service.shared.stack, name)
        } else {
            name.to_owned()
        }
    };

    // Turn a list of links into a map first, so that the short names remain as aliases. For a
    // service of another project, like `shop/db`, the alias is `db`.
    if let ("links", Json::Array(names)) = (option, &*value) {
        let alias_of = |name: &Json| {
            name.as_str().and_then(|name| name.rsplit('/').next()).unwrap_or_default().to_owned()
        };
        *value = names.iter().map(|name| (alias_of(name), name.clone())).collect();
    }

    let names: Vec<&mut Json> = match (option, value) {
        // As in `after: { db: "healthy" }`.
        ("after", Json::Object(entries)) => {
            *entries = std::mem::take(entries)
                .into_iter()
                .map(|(name, state)| (full_name_of(&name), state))
                .collect();
            return;
        }
        ("network", Json::String(network)) => {
            if let Some(owner) = network.strip_prefix("service:") {
                *network = format!("service:{}", full_name_of(owner));
            }
            return;
        }
        // A public route can name a service that authenticates its requests.
        ("public", value) => return public::prepare(value, &full_name_of),
        ("links", Json::Object(entries)) => entries.values_mut().collect(),
        ("volumes_from", Json::Array(entries)) => entries.iter_mut().collect(),
        // The lists in these options name services, as in `restart: { with: [db] }`.
        ("restart" | "place", Json::Object(entries)) => {
            entries.values_mut().filter_map(Json::as_array_mut).flatten().collect()
        }
        _ => return,
    };

    // Keep a suffix like `:ro`.
    for name in names {
        if let Json::String(text) = name {
            let (name, mode) = text.split_at(text.find(':').unwrap_or(text.len()));
            *text = full_name_of(name) + mode;
        }
    }
}

/// Merges `new` into `options[name]`. Objects are merged recursively, null removes the entry, and
/// any other value replaces it. A reference to a secret, `{ secret: NAME }`, counts as a single
/// value.
fn merge(options: &mut Options<String, Json>, name: &str, new: Json) {
    // In `env` the user chooses the keys, so `env: { secret: "a" }` sets a variable `secret`.
    let is_secret = |fields: &Options<String, Json>| {
        name != "env" && fields.len() == 1 && fields.contains_key("secret")
    };
    match (options.remove(name), new) {
        (_, Json::Null) => {}
        (existing, Json::Object(new_fields)) if !is_secret(&new_fields) => {
            let mut fields = existing
                .as_ref()
                .and_then(Json::as_object)
                .filter(|existing| !is_secret(existing))
                .cloned()
                .unwrap_or_default();
            new_fields.into_iter().for_each(|(name, value)| merge(&mut fields, &name, value));
            options.insert(name.to_owned(), fields.into());
        }
        (_, new) => _ = options.insert(name.to_owned(), new),
    }
}
