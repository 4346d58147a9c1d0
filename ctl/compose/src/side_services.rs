//! Omits helper services whose job Disco does itself.
//!
//! Many Compose files have a service that uses Docker's socket only to route requests, update
//! images or show logs, like Traefik or Watchtower. Disco skips such a helper, and tells the user
//! which of its own features to use instead.

use super::{
    budget::SizeBudget,
    notes::Warnings,
    yaml::{Entry, Node, Value},
};
use disco_model::services::docker::is_socket;

pub(crate) const NO_DOCKER: &str =
    "it changes containers through the Docker API, which is read-only in Disco";

const TRAEFIK: &str = "traefik";
const UPDATES: &str = "`disco service update --all` gets newer images";
const LOGS: &str = "`disco logs` and `disco ui` show the logs";
/// The known helpers: the name of each one's image, without registry and tag, and advice on what
/// Disco offers instead.
const SIDES: [(&str, &str); 10] = [
    (TRAEFIK, "the nodes route clients to each service with `public`"),
    ("watchtower", UPDATES),
    ("diun", UPDATES),
    ("wud", UPDATES),
    ("whats-up-docker", UPDATES),
    ("dozzle", LOGS),
    ("logspout", LOGS),
    ("promtail", LOGS),
    ("vector", LOGS),
    ("autoheal", "Disco restarts a task whose health check keeps failing"),
];

/// The helpers that change containers, which Disco's read-only Docker API does not allow.
const WRITERS: [&str; 2] = ["watchtower", "autoheal"];

/// Splits `services` into those to run and those to skip, and warns about each skipped one. A
/// service is skipped if it is a known helper that mounts Docker's socket, like Traefik or
/// Watchtower, whose job Disco does itself. A helper still runs if an ordinary service refers to
/// its address.
///
/// # Errors
/// All services would be skipped.
pub(crate) fn split<'a>(
    services: &[&'a Entry],
    budget: &SizeBudget,
    notes: &Warnings,
) -> Result<(Vec<&'a Entry>, Vec<&'a Entry>), String> {
    // `replacement` recognizes a helper, and returns the advice on what to use instead.
    let (helpers, ordinary): (Vec<&Entry>, Vec<&Entry>) =
        services.iter().partition(|service| replacement(service).is_some());
    let mut left_out = Vec::new();
    for helper in helpers {
        // The next step searches all ordinary services for this helper's address. Count their size
        // against a work limit first, so that a crafted file cannot make that take too long.
        ordinary.iter().try_for_each(|caller| caller.value.spend(budget))?;
        if !ordinary.iter().any(|caller| calls(caller, &helper.name)) {
            left_out.push(helper);
        }
    }

    // If the stack has only helpers, the user evidently wants them. Skip only those that must
    // change containers, which Disco's read-only Docker API does not allow.
    if left_out.len() == services.len() {
        left_out.retain(|helper| program(helper).is_some_and(|program| WRITERS.contains(&program)));
    }
    let retained: Vec<&Entry> = services
        .iter()
        .copied()
        .filter(|service| left_out.iter().all(|helper| helper.name != service.name))
        .collect();

    for (helper, alternative) in
        left_out.iter().filter_map(|helper| Some((helper, replacement(helper)?)))
    {
        if retained.is_empty() {
            return Err(helper.place.error(format!(
                "`{}` cannot run: {NO_DOCKER}; instead, {alternative}",
                helper.name
            )));
        }
        notes.warn(
            &helper.place,
            format!(
                "`{}` is skipped, because it needs Docker's socket; instead, {alternative}",
                helper.name
            ),
        );
    }
    Ok((retained, left_out))
}

pub(crate) fn is_traefik(service: &Entry) -> bool {
    program(service) == Some(TRAEFIK)
}

/// Returns all strings in the given `fields` of a Compose service, at any depth. An entry of a map
/// is returned as `NAME=VALUE`.
pub(crate) fn texts_in(service: &Entry, fields: &[&str]) -> Vec<String> {
    fn add(node: &Node, name: &str, all: &mut Vec<String>) {
        match &node.value {
            Value::Null => {}
            Value::Text(text) => all.push(format!("{name}{}", text.text)),
            Value::List(items) => items.iter().for_each(|item| add(item, "", all)),
            Value::Map(map) => {
                map.0.iter().for_each(|entry| add(&entry.value, &format!("{}=", entry.name), all))
            }
        }
    }
    let mut all = Vec::new();
    fields
        .iter()
        .filter_map(|field| service.value.field(field))
        .for_each(|node| add(node, "", &mut all));
    all
}

/// Returns the name of the service's image without registry, path and tag. For example,
/// `docker.io/library/traefik:v3` gives `traefik`.
fn program(service: &Entry) -> Option<&str> {
    service.value.field("image")?.text().ok()?.text.rsplit('/').next()?.split([':', '@']).next()
}

/// If the service is a known helper that mounts Docker's socket, returns a phrase that says what
/// Disco offers instead. Returns `None` for other services, and for those that set `docker_api` in
/// `x-disco`.
fn replacement(service: &Entry) -> Option<&'static str> {
    if service.value.field("x-disco").is_some_and(|options| options.field("docker_api").is_some()) {
        return None;
    }
    let (_, alternative) = SIDES.iter().find(|(name, _)| program(service) == Some(name))?;
    texts_in(service, &["volumes"])
        .iter()
        .any(|mount| mount.split(':').next().is_some_and(is_socket))
        .then_some(alternative)
}

/// Returns whether `service` refers to the service `name` by an address like `http://NAME` or
/// `NAME:8080` in its environment or command line, and so probably needs it.
fn calls(service: &Entry, name: &str) -> bool {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    texts_in(service, &["environment", "command", "entrypoint"]).iter().any(|text| {
        text.match_indices(name).any(|(at, _)| {
            let before = &text[..at];
            let after = &text[at + name.len()..];
            let has_port = after
                .strip_prefix(':')
                .is_some_and(|port| port.starts_with(|c: char| c.is_ascii_digit()));
            !before.ends_with(is_name)
                && !after.starts_with(is_name)
                && (before.ends_with("//") || has_port)
        })
    })
}
