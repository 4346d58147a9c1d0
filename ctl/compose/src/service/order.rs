//! Determines the services that a service waits for and restarts with: those in `depends_on` and
//! `links`, and the one whose network it shares.

use super::{Service, full_name};
use crate::yaml::{Entry, Node, Value};
use disco_model::network::link::is_link_name;
use serde_json::{Map as Options, json};

/// Converts `depends_on` and `links` into the services that this one starts after and restarts
/// with, and adds the aliases from `links`. `network_owner` is the service that `network_mode`
/// names, if any.
pub(crate) fn read(service: &mut Service, network_owner: Option<&str>) -> Result<(), String> {
    // Convert `depends_on`. That returns the dependencies that have `restart: true`.
    let mut restart_with = read_depends_on(service)?;
    let mut targets = Vec::from_iter(network_owner);
    // Aliases have no effect if `network_mode` leaves the service without a network of its own.
    // `network_field` then warns, and returns `None`.
    let can_link = service.network_field("links").is_some();
    for (position, text) in service.get("links").map_or(Ok(Vec::new()), Node::texts)? {
        let (target, alias) = text.text.split_once(':').unwrap_or((&text.text, &text.text));
        // Fail if the linked service does not exist or will not be started.
        service.must_run(target, position)?;
        if can_link && alias != service.name && is_link_name(alias) {
            service.set_in("links", alias, full_name(service.shared.stack, target));
        }
        targets.push(target);
    }

    // In Compose, `links` and `network_mode` imply `depends_on` with `restart: true`. `start_after`
    // adds the dependency. It returns false if that already exists, in which case its settings
    // stay.
    for target in targets {
        if target != service.name && service.start_after(target) {
            restart_with.push(full_name(service.shared.stack, target));
        }
    }
    if !restart_with.is_empty() {
        service.set_in("restart", "with", restart_with);
    }
    Ok(())
}

/// Converts `depends_on` into the `after` option, and returns the dependencies with `restart:
/// true`. Ignores dependencies that have zero replicas, and helpers like Traefik that Disco skips.
fn read_depends_on(service: &mut Service) -> Result<Vec<String>, String> {
    let Some(node) = service.get("depends_on") else { return Ok(Vec::new()) };
    let has_no_replicas = |other: &Entry| {
        let replicas = other
            .value
            .field("deploy")
            .and_then(|deploy| deploy.field("replicas"))
            .or(other.value.field("scale"));
        replicas.is_some_and(|replicas| replicas.number() == Ok(0))
    };
    let is_awaited = |name: &str| {
        !service.shared.left_out.contains(name)
            && !service.all().iter().any(|other| other.name == name && has_no_replicas(other))
    };

    let mut after = Options::new();
    let mut restart_with = Vec::new();
    let mut add = |name: &str, condition: &str| {
        after.insert(full_name(service.shared.stack, name), json!(condition))
    };
    if let Value::Map(entries) = &node.value {
        for Entry { name, place: position, value } in
            entries.0.iter().filter(|entry| is_awaited(&entry.name))
        {
            let mut condition = "started";
            let mut required = true;
            let mut restarts = false;
            for (field, value) in if value.is_null() {
                Vec::new()
            } else {
                value.fields(&["condition", "required", "restart"])?
            } {
                match field {
                    "condition" => condition = self::condition(value)?,
                    "required" => required = value.boolean()?,
                    "restart" => restarts = value.boolean()?,
                    _ => {}
                }
            }

            // An optional dependency may be absent. If it is present, its failure also ends the
            // wait.
            match service.must_run(name, position) {
                Err(_) if !required => {}
                result => {
                    result?;
                    add(
                        name,
                        &if required || condition == "started" {
                            condition.to_owned()
                        } else {
                            format!("{condition}-or-failed")
                        },
                    );
                    restart_with.extend(restarts.then(|| full_name(service.shared.stack, name)));
                }
            }
        }
    } else {
        for (position, name) in node.texts()?.into_iter().filter(|(_, name)| is_awaited(&name.text))
        {
            service.must_run(&name.text, position)?;
            add(&name.text, "started");
        }
    }

    if !after.is_empty() {
        service.set("after", after);
    }
    Ok(restart_with)
}

fn condition(node: &Node) -> Result<&'static str, String> {
    match node.string()?.as_str() {
        "service_started" => Ok("started"),
        "service_healthy" => Ok("healthy"),
        "service_completed_successfully" => Ok("done"),
        other => Err(node.place.error(format!(
            "`{other}` is not a condition: use one of service_started, service_healthy, \
             service_completed_successfully"
        ))),
    }
}
