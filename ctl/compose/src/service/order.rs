//! The services that a service waits for and restarts with: `depends_on`, `links`, and the one
//! whose network it shares.

use super::{Service, full_name};
use crate::yaml::{Entry, Node, Value};
use disco_model::network::link::is_link_name;
use serde_json::{Map as Options, json};

/// `owner`: the service that `network_mode` names.
pub(crate) fn read(service: &mut Service, owner: Option<&str>) -> Result<(), String> {
    let mut with = after(service)?;
    let mut targets = Vec::from_iter(owner);
    let can_link = service.network_field("links").is_some();
    for (place, text) in service.get("links").map_or(Ok(Vec::new()), Node::texts)? {
        let (target, alias) = text.text.split_once(':').unwrap_or((&text.text, &text.text));
        service.must_run(target, place)?;
        if can_link && alias != service.name && is_link_name(alias) {
            service.set_in("links", alias, full_name(service.shared.stack, target));
        }
        targets.push(target);
    }
    // For Compose, both are also `depends_on` with `restart: true`.
    for target in targets {
        if target != service.name && service.start_after(target) {
            with.push(full_name(service.shared.stack, target));
        }
    }
    if !with.is_empty() {
        service.set_in("restart", "with", with);
    }
    Ok(())
}

/// Reads `depends_on`, and returns the services with which this one restarts.
fn after(service: &mut Service) -> Result<Vec<String>, String> {
    let Some(node) = service.get("depends_on") else { return Ok(Vec::new()) };
    let is_off = |other: &Entry| {
        let count = other
            .value
            .field("deploy")
            .and_then(|deploy| deploy.field("replicas"))
            .or(other.value.field("scale"));
        count.is_some_and(|count| count.number() == Ok(0))
    };
    let is_kept = |name: &str| {
        !service.shared.left_out.contains(name)
            && !service.all().iter().any(|other| other.name == name && is_off(other))
    };

    let mut after = Options::new();
    let mut with = Vec::new();
    let mut add = |name: &str, condition: &str| {
        after.insert(full_name(service.shared.stack, name), json!(condition))
    };
    if let Value::Map(entries) = &node.value {
        for Entry { name, place, value } in entries.0.iter().filter(|entry| is_kept(&entry.name)) {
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

            match service.must_run(name, place) {
                Err(_) if !required => {}
                known => {
                    known?;
                    add(
                        name,
                        &if required || condition == "started" {
                            condition.to_owned()
                        } else {
                            format!("{condition}-or-failed")
                        },
                    );
                    with.extend(restarts.then(|| full_name(service.shared.stack, name)));
                }
            }
        }
    } else {
        for (place, name) in node.texts()?.into_iter().filter(|(_, name)| is_kept(&name.text)) {
            service.must_run(&name.text, place)?;
            add(&name.text, "started");
        }
    }

    if !after.is_empty() {
        service.set("after", after);
    }
    Ok(with)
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
