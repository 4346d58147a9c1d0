//! Reads two fields of a service's spec. `links` lists the services that it can call by name.
//! `external` makes it a mere name for something outside the cluster, such as a database's address
//! or a container that Docker runs.
//!
//! A parameter `at` is the path of the field that is being read, for error messages.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::fields::{Fields, string_list, string_map, text, truncated};
use disco_model::{
    base::limits::{ADDRESS_BYTES_MAX, LINKS_PER_SERVICE_MAX},
    network::link::is_link_name,
    projects::project::ProjectName,
    services::{
        docker::{DockerTarget, is_container_name},
        service::{Replicas, ServiceSpec, is_name},
    },
};

/// The fields that an external service cannot have, because it runs nothing.
const FIELDS_FOR_RUNNING_TASKS: [&str; 5] = ["command", "image", "build", "replicas", "links"];

/// Reads `links` and `external` into `spec`. An external service gets zero replicas. Call this
/// after `ports` and `replicas` have been read.
pub(crate) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    spec.links = fields.read("links", links)?.filter(|links| !links.is_empty());
    match fields.get("external") {
        Some(Value::Object(_)) => spec.docker = fields.read("external", container)?.map(Box::new),
        _ => spec.external = fields.read("external", address)?,
    }
    if spec.is_external() {
        check_external_service(fields, spec)?;
        // Disco runs nothing for an external service.
        spec.replicas = Replicas::Count(0);
    }
    Ok(())
}

/// Refuses the fields that make no sense for a service that Disco does not run itself.
fn check_external_service(fields: &Fields, spec: &ServiceSpec) -> Result<(), String> {
    let is_docker_container = spec.docker.is_some();
    if is_docker_container && spec.ports.iter().any(|port| port.udp) {
        return Err("links to a Docker container carry only TCP, so leave the UDP ports out of \
                    `ports`"
            .into());
    }
    if is_docker_container && fields.has("place") {
        return Err(
            "`place` cannot move a Docker container: set its node in `external.node`".into()
        );
    }
    if let Some(field) = FIELDS_FOR_RUNNING_TASKS.iter().find(|field| fields.has(field)) {
        return Err(format!(
            "`external` names something outside the cluster, so leave out `{field}`"
        ));
    }
    Ok(())
}

/// Reads a list of services like `["db"]`, or a map like `{ db: "postgres" }`. In the second
/// example, a task reaches the service `postgres` under the name `db`.
fn links(at: &str, value: &Value) -> Result<BTreeMap<String, String>, String> {
    let links = match value {
        Value::Array(_) => {
            let mut links = BTreeMap::new();
            for service in string_list(at, value)? {
                // `blog/db`, a service of the project `blog`, gets the host name `db`.
                let host_name = service.rsplit('/').next().unwrap_or_default().to_owned();
                links.insert(host_name, service);
            }
            links
        }
        _ => string_map(at, value)?,
    };
    if links.len() > LINKS_PER_SERVICE_MAX {
        return Err(format!(
            "`{at}` has {} links, but at most {LINKS_PER_SERVICE_MAX} are allowed",
            links.len()
        ));
    }
    for (name, service) in &links {
        if !is_link_name(name) {
            return Err(format!(
                "`{at}` has the name `{}`: a host name has letters, digits, `-`, `_` and `.`",
                truncated(name)
            ));
        }
        if !is_valid_with_optional_project(service, is_name) {
            return Err(format!(
                "`{at}.{name}` must be the name of a service, like \"db\" or \"blog/db\", not \
                 \"{}\"",
                truncated(service)
            ));
        }
    }
    Ok(links)
}

/// Returns whether `name` is valid, with or without a project: `db`, `blog/db` or `/db`. The
/// callback `is_short` validates the name without the project, here `db`.
pub(crate) fn is_valid_with_optional_project(name: &str, is_short: fn(&str) -> bool) -> bool {
    match name.split_once('/') {
        Some((project, short)) => ProjectName::parse(project).is_some() && is_short(short),
        None => is_short(name),
    }
}

/// Reads `external: { docker, node }`, which names a container that Docker runs.
fn container(at: &str, value: &Value) -> Result<DockerTarget, String> {
    let fields = Fields::parse(value, &format!("{at}."), &["docker", "node"])?;
    let name = |at: &str, value: &Value| match text(at, value)? {
        name if is_container_name(&name) => Ok(name),
        name => Err(format!(
            "`{at}` must be a name as `disco list` shows it, not \"{}\"",
            truncated(&name)
        )),
    };
    let container = fields
        .read("docker", name)?
        .ok_or_else(|| format!("`{at}` needs a container, like {{ docker: \"postgres\" }}"))?;
    Ok(DockerTarget { container, node: fields.read("node", name)? })
}

/// Reads `external: "HOST:PORT"`.
fn address(at: &str, value: &Value) -> Result<String, String> {
    let address = text(at, value)?;
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let is_valid = !host.is_empty()
        && matches!(port.parse::<u16>(), Ok(1..))
        && address.len() <= ADDRESS_BYTES_MAX
        && !address.contains(char::is_whitespace);
    if !is_valid {
        return Err(format!(
            "`{at}` must be a host and a port, like \"10.0.0.9:5432\", not \"{}\"",
            truncated(&address)
        ));
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use crate::parse;
    use serde_json::json;

    #[test]
    fn links_name_services_and_an_external_service_has_only_an_address() {
        let links = |value| {
            let spec = parse("web", &json!({ "command": ["/bin/web"], "links": value }))?;
            Ok::<_, String>(spec.links.into_iter().flatten().collect::<Vec<_>>())
        };
        let pair = |name: &str, service: &str| (name.to_owned(), service.to_owned());
        assert_eq!(
            links(json!(["db", "blog/cache"])),
            Ok(vec![pair("cache", "blog/cache"), pair("db", "db")])
        );
        assert_eq!(
            links(json!({ "database.local": "/db" })),
            Ok(vec![pair("database.local", "/db")])
        );
        assert_eq!(links(json!([])), Ok(vec![]));
        for (value, expected) in [
            (json!("db"), "`links` must be an object whose values are strings, not \"db\""),
            (json!(["d b"]), "`links` has the name `d b`: a host name has letters"),
            (
                json!({ "db": "a/b/c" }),
                "`links.db` must be the name of a service, like \"db\" or \"blog/db\", not \
                 \"a/b/c\"",
            ),
            (json!(["localhost"]), "`links` has the name `localhost`"),
        ] {
            let error = links(value).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
        let outside =
            parse("db", &json!({ "external": "10.0.0.9:5432" })).expect("it needs no command");
        assert_eq!(
            (outside.external.as_deref(), outside.command.len()),
            (Some("10.0.0.9:5432"), 0)
        );
        for (spec, expected) in [
            (
                json!({ "external": "10.0.0.9" }),
                "`external` must be a host and a port, like \"10.0.0.9:5432\", not \"10.0.0.9\"",
            ),
            (
                json!({ "external": "a:1", "command": ["x"] }),
                "`external` names something outside the cluster, so leave out `command`",
            ),
        ] {
            assert!(parse("db", &spec).expect_err(expected).contains(expected));
        }
    }
}
