//! Converts the Compose fields that set a service's number of replicas, their placement, and how
//! they are restarted and updated.

use super::container::{restart, size};
use super::{Service, devices, is_empty, process::duration};
use crate::yaml::{Node, Value};
use disco_model::services::service::RestartSpec;
use serde_json::{Map as Options, Value as Json, json};

/// Converts `restart`, `scale` and `deploy`, which set the restart policy, replicas, resources,
/// updates and placement. Then sets the default host name, which depends on the number of replicas.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    // Without `restart`, Compose never restarts a container. The policy `auto` does the same for a
    // job, but brings a server or a worker back. `expose` shows a server, and becomes no option.
    let exposes_port = service.get("expose").is_some_and(|ports| !is_empty(ports));
    let policy = match service.get("restart") {
        None if exposes_port => Some(restart("on-failure", None, None)),
        None => Some(restart(RestartSpec::AUTO, None, None)),
        Some(node) => {
            let text = node.string()?;
            match text.split_once(':').unwrap_or((&text, "")) {
                // In YAML 1.1, `no` is a boolean, so some tools write it as `false`.
                ("no" | "false", "") => Some(restart("never", None, None)),
                ("always" | "unless-stopped", "") => None,
                ("on-failure", "") => Some(restart("on-failure", None, None)),
                ("on-failure", max) if max.parse::<u64>().is_ok() => {
                    Some(restart("on-failure", max.parse().ok(), None))
                }
                _ => {
                    return Err(node.place.error(format!(
                        "`{text}` must be one of no, always, on-failure, on-failure:3, \
                         unless-stopped"
                    )));
                }
            }
        }
    };
    if let Some(policy) = policy {
        set_restart(service, policy);
    }

    if let Some(node) = service.get("scale") {
        service.set("replicas", node.number::<u32>()?);
    }

    if let Some(node) = service.get("deploy") {
        let deploy_fields = [
            "replicas",
            "mode",
            "resources",
            "restart_policy",
            "update_config",
            "placement",
            "labels",
            "rollback_config",
            "endpoint_mode",
        ];
        for (field, value) in
            node.fields(&deploy_fields)?.into_iter().filter(|(_, value)| !value.is_null())
        {
            match field {
                "replicas" => service.set("replicas", value.number::<u32>()?),
                "mode" => mode(service, value)?,
                "resources" => resources(service, value)?,
                "restart_policy" => restart_policy(service, value)?,
                "update_config" => update(service, value)?,
                "placement" => placement(service, value)?,
                _ => service.shared.notes.warn(
                    &value.place,
                    format!("`deploy.{field}` of `{}` has no effect", service.name),
                ),
            }
        }
    }
    name_host(service);
    Ok(())
}

/// Makes the service's name its default host name, because some programs, like Kafka, connect to
/// themselves by that name. This applies only with at most one replica, in a network of its own,
/// and if the name is a valid host name.
fn name_host(service: &mut Service) {
    let has_single_replica = service
        .options
        .get("replicas")
        .is_none_or(|replicas| replicas.as_u64().is_some_and(|count| count <= 1));
    let is_host_name = |name: &str| {
        name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && !name.starts_with('-')
            && name.len() <= 63
    };
    if has_single_replica
        && !service.options.contains_key("hostname")
        && !service.options.contains_key("network")
        && is_host_name(service.name)
    {
        service.set("hostname", service.name);
    }
}

/// Replaces the service's `restart` option, but keeps its field `with`: the services with which
/// this one restarts, from `depends_on`, `links` and `network_mode`.
fn set_restart(service: &mut Service, mut restart: Json) {
    if let Some(with) = service.options.get("restart").and_then(|known| known.get("with")) {
        restart["with"] = with.clone();
    }
    service.set("restart", restart);
}

/// Converts `deploy.mode`. `global` runs a replica on every node, and `replicated-job` restarts the
/// service only after a failure.
fn mode(service: &mut Service, node: &Node) -> Result<(), String> {
    match node.string()?.as_str() {
        "replicated" => Ok(()),
        "global" => {
            service.set("replicas", "every-node");
            Ok(())
        }
        "replicated-job" => {
            set_restart(service, restart("on-failure", None, None));
            Ok(())
        }
        other => Err(node.place.error(format!(
            "`mode: {other}` is not supported: only replicated, global and replicated-job are"
        ))),
    }
}

/// Converts the limits and reservations in `deploy.resources`, and warns about those that have no
/// effect.
fn resources(service: &mut Service, node: &Node) -> Result<(), String> {
    for (kind, values) in
        node.fields(&["limits", "reservations"])?.into_iter().filter(|(_, value)| !value.is_null())
    {
        for (field, value) in
            values.fields(&["cpus", "memory", "pids", "devices", "generic_resources"])?
        {
            match (kind, field) {
                _ if value.is_null() => {}
                // 0 stands for no limit.
                (_, "memory") if value.size()? == 0 => {}
                (_, "cpus" | "pids") if value.number::<f64>()? <= 0.0 => {}
                (_, "devices") if value.items()?.is_empty() => {}
                ("limits", "memory") => service.set("memory", size(value.size()?)),
                ("limits", "cpus") => service.set("cpus", value.number::<f64>()?),
                ("limits", "pids") => service.set("pids", value.number::<u32>()?),
                ("reservations", "memory") => {
                    service.set_in("reserve", "memory", size(value.size()?))
                }
                ("reservations", "cpus") => {
                    service.set_in("reserve", "cpus", value.number::<f64>()?)
                }
                ("reservations", "devices") => devices::requests(service, value)?,
                _ => {
                    let warning = format!("`{kind}.{field}` of `{}` has no effect", service.name);
                    service.shared.notes.warn(&value.place, warning);
                }
            }
        }
    }
    Ok(())
}

/// Converts `deploy.restart_policy` into the `restart` option. It replaces the policy from the
/// Compose field `restart`.
fn restart_policy(service: &mut Service, node: &Node) -> Result<(), String> {
    let mut policy = "always";
    let mut max = None;
    let mut delay = None;
    for (field, value) in node
        .fields(&["condition", "delay", "max_attempts", "window"])?
        .into_iter()
        .filter(|(_, value)| !value.is_null())
    {
        match field {
            "condition" => {
                policy = match value.string()?.as_str() {
                    "none" | "no" => "never",
                    "on-failure" => "on-failure",
                    "any" | "always" | "unless-stopped" => "always",
                    other => {
                        return Err(value
                            .place
                            .error(format!("`{other}` must be one of none, on-failure, any")));
                    }
                }
            }
            "delay" => delay = Some(value.duration_ms()?),
            "max_attempts" => max = Some(value.number()?),
            _ => service.shared.notes.warn(
                &value.place,
                format!("`restart_policy.{field}` of `{}` has no effect", service.name),
            ),
        }
    }
    set_restart(service, restart(policy, max, delay));
    Ok(())
}

/// Converts `deploy.update_config` into the `update` option, which controls rolling updates. Warns
/// about the settings that have no effect.
fn update(service: &mut Service, node: &Node) -> Result<(), String> {
    let mut update = Options::new();
    let update_fields =
        ["parallelism", "order", "failure_action", "delay", "monitor", "max_failure_ratio"];
    for (field, value) in
        node.fields(&update_fields)?.into_iter().filter(|(_, value)| !value.is_null())
    {
        match field {
            // In Compose, 0 means that all replicas are updated at once.
            "parallelism" => {
                _ = update.insert(
                    "parallel".into(),
                    json!(Some(value.number::<u32>()?).filter(|n| *n > 0).unwrap_or(1024)),
                )
            }
            "order" => _ = update.insert("order".into(), json!(value.string()?)),
            "monitor" => _ = update.insert("monitor".into(), duration(value.duration_ms()?)),
            "failure_action" if value.string()? == "rollback" => {
                _ = update.insert("rollback".into(), json!(true))
            }
            "failure_action" if value.string()? == "pause" => {
                _ = update.insert("rollback".into(), json!(false))
            }
            _ => service.shared.notes.warn(
                &value.place,
                format!("`update_config.{field}` of `{}` has no effect", service.name),
            ),
        }
    }
    if !update.is_empty() {
        service.set("update", update);
    }
    Ok(())
}

/// Converts constraints like `node.labels.disk == ssd`, which restrict a service to nodes with
/// certain labels, and `node.hostname == n1`.
fn placement(service: &mut Service, node: &Node) -> Result<(), String> {
    let mut labels = Options::new();
    for (field, value) in node.fields(&["constraints", "preferences", "max_replicas_per_node"])? {
        if field != "constraints" {
            service.shared.notes.warn(
                &value.place,
                format!("`placement.{field}` has no effect: replicas are spread over all nodes"),
            );
            continue;
        }
        for item in if let Value::List(items) = &value.value { items.as_slice() } else { &[] } {
            let text = item.string()?;
            let (key, required_value) = text.split_once("==").unwrap_or_default();
            match key.trim().strip_prefix("node.labels.") {
                Some(name) => _ = labels.insert(name.to_owned(), json!(required_value.trim())),
                None if key.trim() == "node.hostname" => {
                    service.set_in("place", "node", required_value.trim())
                }
                _ => service.shared.notes.warn(
                    &item.place,
                    format!(
                        "`{text}` has no effect: only `==` with a label or `node.hostname` is \
                         supported"
                    ),
                ),
            }
        }
    }
    if !labels.is_empty() {
        service.set_in("place", "labels", labels);
    }
    Ok(())
}
