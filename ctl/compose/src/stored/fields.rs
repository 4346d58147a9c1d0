//! Checks where a Compose file uses its variables.
//!
//! The cluster can insert a value that it kept from an earlier deploy, or got from `disco secret
//! set`. But it can do so only in fields that are sent as secrets, like `environment`, and not in
//! plain ones like `image`. An `Obstacle` is a reason why `disco secret set` cannot change a
//! variable.

use super::{Obstacle, VariableTracker};
use crate::yaml::{Entry, Map, Node, Text, Value};

/// Checks the variables in the `started` services and in the other sections of `top`. Records in
/// `tracker` which of them `disco secret set` cannot change.
///
/// # Errors
/// A field that cannot hold a secret needs a value that only the cluster has.
pub(crate) fn check_fields(
    tracker: &VariableTracker,
    full_name: impl Fn(&str) -> String,
    top: &Map,
    started: &[&Entry],
) -> Result<(), String> {
    for section in top.0.iter().filter(|section| section.name != "services") {
        check(tracker, None, &section.value, &mut vec![&section.name])?;
    }
    started.iter().try_for_each(|service| {
        check(tracker, Some(&full_name(&service.name)), &service.value, &mut vec!["services"])
    })
}

/// Checks the variables in all strings below `node`, and records in `tracker` those that `disco
/// secret set` cannot change.
///
/// `path` has the keys that lead to `node`, without the name of the service. For example,
/// `services.web.image` has the path `["services", "image"]`, and `service` has the project-wide
/// name, like `blog-web`.
///
/// # Errors
/// Fails if a field like `image`, which cannot hold a secret, uses a variable whose value only the
/// cluster has.
fn check<'a>(
    tracker: &VariableTracker,
    service: Option<&str>,
    node: &'a Node,
    path: &mut Vec<&'a str>,
) -> Result<(), String> {
    // Extension fields have no effect, except `x-disco`.
    if let [field] | ["services", field] = path[..]
        && field.starts_with("x-")
        && field != "x-disco"
    {
        return Ok(());
    }

    match &node.value {
        Value::Null => {}
        Value::List(items) => {
            items.iter().try_for_each(|item| check(tracker, service, item, path))?
        }
        Value::Map(map) => {
            for entry in &map.0 {
                path.push(&entry.name);
                check(tracker, service, &entry.value, path)?;
                path.pop();
            }
        }
        // This field can hold a secret. Only its unset variables may be an obstacle.
        Value::Text(text) if takes_secrets(tracker, path, text) => {
            record_unset_variables(tracker, text, path)
        }
        Value::Text(text) => {
            // This field cannot hold a secret, so all its variables need local values.
            tracker
                .reject_cluster_only_values(&text.text)
                .map_err(|error| node.place.error(error))?;
            record_plain_text_variables(tracker, service, text);
            if is_shown(path, &text.text) {
                text.variable_parts.iter().for_each(|it| tracker.record_public_use(&it.variable));
            }
        }
    }
    Ok(())
}

/// Records which unset variables `text` refers to, and whether `disco secret set` can supply them
/// later. `text` is the value of the field at `path`, which can hold a secret.
///
/// For example, `db://app:${PASSWORD}@db` is deployed as the secret `db://app:@db`, together with
/// the offset at which `PASSWORD` belongs. The cluster can insert a value later only if it has that
/// offset.
fn record_unset_variables(tracker: &VariableTracker, text: &Text, path: &[&str]) {
    // First, record the unset variables that have an offset.
    for (name, _offset) in text.unset_positions() {
        tracker.record_unset_in_secret_field(name);
    }

    // Then record an obstacle for each unset variable whose offset the cluster will not get.
    // Offsets are stored only for a service's `environment`, and not in projects from earlier
    // releases.
    let are_offsets_stored =
        tracker.can_fill_unset_later() && path.starts_with(&["services", "environment"]);
    for unset in &text.unset {
        // An unset variable with a default has no offset: `${PORT:-80}` simply becomes `80`.
        let has_offset = unset.insert_position.is_some();
        let can_be_inserted = are_offsets_stored && has_offset;
        if !can_be_inserted {
            tracker.record_secret_set_obstacle(&unset.variable, Obstacle::Unset);
        }
    }
}

/// Records that `disco secret set` cannot change the variables in `text`, because its field
/// cannot hold a secret. Also records that `service` uses them, for commands that apply
/// only some services.
fn record_plain_text_variables(tracker: &VariableTracker, service: Option<&str>, text: &Text) {
    let with_value = text.variable_parts.iter().map(|part| &part.variable);
    let without_value = text.unset.iter().map(|unset| &unset.variable);
    for name in with_value.chain(without_value) {
        tracker.record_secret_set_obstacle(name, Obstacle::NoSecret);
        if let Some(service) = service {
            tracker.record_plain_text_use(name, service);
        }
    }
}

/// Returns whether the project's declarations certainly show `text`, the value of a field at `path`
/// that holds no secret. Other such fields may be confidential, like a build's arguments.
fn is_shown(path: &[&str], text: &str) -> bool {
    const FIELDS: [&str; 16] = [
        "image",
        "platform",
        "ports",
        "expose",
        "volumes",
        "env_file",
        "user",
        "working_dir",
        "hostname",
        "container_name",
        "restart",
        "scale",
        "cpus",
        "mem_limit",
        "mem_reservation",
        "shm_size",
    ];
    match path {
        // Of Traefik's labels, only the rules with the host names.
        ["services", "labels"] => text.split('=').next().is_some_and(|it| it.ends_with(".rule")),
        ["services", "labels", name] => name.ends_with(".rule"),
        ["services", "deploy", "replicas" | "resources", ..]
        | ["services", "x-disco", "public"]
        | ["services", "x-disco", "public", "names"]
        | ["volumes" | "networks", _, "name"]
        | ["secrets" | "configs", _, "file"] => true,
        ["services", field, ..] => FIELDS.contains(field),
        _ => false,
    }
}

/// Returns whether the Compose field at `path` (without the service's name) may hold `text` as a
/// secret.
fn takes_secrets(tracker: &VariableTracker, path: &[&str], text: &Text) -> bool {
    // Routes are made from Traefik's labels, which needs their values.
    let is_private_label =
        |name: &str| tracker.has_secrets_in_all_fields() && !name.starts_with("traefik.");
    let in_option = |path: &[&str]| secret_start(tracker, path, &text.text).is_some();
    match path {
        ["services", "environment" | "command" | "entrypoint", ..]
        | ["services", "healthcheck", "test"]
        | ["configs" | "secrets", _, "content"] => true,
        ["services", "labels"] => is_private_label(&text.text),
        ["services", "labels", name] => is_private_label(name),
        ["services", "post_start", "command"] => in_option(&path[1..]),
        ["services", "x-disco", option_path @ ..] => in_option(option_path),
        ["volumes", _, "x-disco", field, inner] | ["x-disco", "volumes", field, inner] => {
            in_option(&[VOLUME, *field, *inner])
        }
        _ => false,
    }
}

/// Stands at the start of the path of a volume's option, in place of the name of a service's option.
pub(crate) const VOLUME: &str = "volume";

/// Returns the position in `text` from which on it is stored as a secret if it has a variable's
/// value, or `None` if the field is public. `path` has the name of an option in `x-disco`, and then
/// the keys of the maps inside it.
pub(crate) fn secret_start(tracker: &VariableTracker, path: &[&str], text: &str) -> Option<usize> {
    match path {
        _ if disco_spec::takes_secret(path, text) => Some(0),
        _ if !tracker.has_secrets_in_all_fields() => None,
        ["entrypoint"]
        | ["post_start" | "health", "command"]
        | ["update", "before"]
        | [VOLUME, "backup", "before"] => Some(0),
        // A value of several lines stays plain, and so is refused.
        ["health", "headers", _] | ["public", .., "headers", "request" | "response", _] => {
            (!text.contains(['\r', '\n'])).then_some(0)
        }
        // A path is public, but its query may have a token.
        ["health", "http"] | ["public", .., "auth", "path"] => text.find('?').map(|at| at + 1),
        _ => None,
    }
}
