//! Parses and validates the services and key-value pairs that a user's script declares. A spec is
//! the JSON object that declares a service, and each group of its fields has its own file here.
//!
//! An unknown field is probably a typo, so it is an error. The child process that runs the script
//! checks each spec at once, so that an error can point to the script's line, and its parent checks
//! the spec again. The Compose reader uses this crate too, so it must not depend on the script
//! engine.

#![warn(unreachable_pub)]

mod after;
pub mod backups;
mod build;
pub mod builds;
mod container;
pub mod deploy;
mod fields;
mod health;
mod logs;
mod network;
mod options;
mod placement;
mod process;
mod resources;
mod restart;
pub mod schedule;
mod secrets;
mod update;
mod zone;

pub use build::{BuildSpec, BuildValue};
pub use container::network::check_shared_networks;
pub use network::address_ranges;
pub use options::{SERVICE_OPTIONS, ScalarKind, ServiceOption, takes_secret};
pub use zone::ZONES;

use serde_json::Value;

use self::fields::{Fields, truncated};
use disco_model::{
    base::{
        codec,
        limits::{KEY_BYTES_MAX, NAME_BYTES_MAX, SERVICE_SPEC_BYTES_MAX, VALUE_BYTES_MAX},
    },
    services::{service, service::ServiceSpec},
};

const ADVICE_FOR_UNSUPPORTED_FIELDS: &[(&str, &str)] =
    &[("log_drain", "write `logs: { to: \"https://…\" }`")];

/// The error for an invalid declaration. The text names the service, the field and its allowed
/// values; callers only show it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SpecError(String);

impl From<SpecError> for String {
    fn from(error: SpecError) -> String {
        error.to_string()
    }
}

/// Reads the declaration of a service.
///
/// # Errors
/// The spec is invalid.
pub fn read_service(name: &str, value: &Value) -> Result<ServiceSpec, SpecError> {
    parse(name, value).map_err(SpecError)
}

/// Checks the arguments of `cluster.volume()`.
///
/// # Errors
/// They are invalid.
pub fn check_volume(name: &str, options: &Value) -> Result<(), SpecError> {
    backups::read(&serde_json::json!({ "volumes": { name: options } })).map(drop).map_err(SpecError)
}

/// Validates a service's name, reads its spec, and checks the spec's encoded size.
///
/// # Errors
/// The spec is invalid. The message names the service, the field, and the field's allowed values.
fn parse(name: &str, value: &Value) -> Result<ServiceSpec, String> {
    let is_valid_name = service::is_new_name(name);
    if !is_valid_name {
        let rule =
            format!("1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`, and not begin with `-`");
        return Err(format!("a service's name must have {rule}, not `{}`", truncated(name)));
    }
    let with_service_name = |error: String| format!("service `{name}`: {error}");
    let fields = Fields::parse_with_advice(value, "", &options(), ADVICE_FOR_UNSUPPORTED_FIELDS)
        .map_err(with_service_name)?;
    let spec = read(name, &fields).map_err(with_service_name)?;

    let bytes = codec::encode(&spec).len();
    if bytes > SERVICE_SPEC_BYTES_MAX {
        return Err(with_service_name(format!(
            "it has {bytes} bytes, but at most {SERVICE_SPEC_BYTES_MAX} are allowed"
        )));
    }
    Ok(spec)
}

/// Returns the names of all fields that a spec may have.
pub fn options() -> Vec<&'static str> {
    options::SERVICE_OPTIONS.iter().map(|option| option.name).collect()
}

/// Checks the name of a key, as in `cluster.key(name)`.
///
/// # Errors
/// The key is invalid. The message says which keys are allowed.
pub fn check_key(key: &str) -> Result<(), String> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX || key.chars().any(char::is_control) {
        return Err(format!(
            "a key must have 1 to {KEY_BYTES_MAX} printable bytes, not `{}`",
            truncated(&key.escape_debug().to_string())
        ));
    }
    Ok(())
}

/// Checks the size of a key's value.
///
/// # Errors
/// The value is too long.
pub fn check_value(key: &str, value: &str) -> Result<(), String> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!(
            "key `{}`: a value may have at most {VALUE_BYTES_MAX} bytes, not {}",
            truncated(key),
            value.len()
        ));
    }
    Ok(())
}

/// Reads all parts of a spec. The order matters: later readers check their fields against what
/// earlier readers have set.
fn read(name: &str, fields: &Fields) -> Result<ServiceSpec, String> {
    let mut spec = ServiceSpec::default();
    process::read(fields, &mut spec)?;
    network::ports::read(fields, &mut spec)?;
    resources::read(fields, &mut spec)?;
    placement::read(fields, &mut spec)?;
    restart::read(fields, &mut spec)?;
    schedule::read(fields, &mut spec)?;
    health::read(fields, &mut spec)?;
    update::read(fields, &mut spec)?;
    after::read(fields, &mut spec)?;
    logs::read(fields, &mut spec)?;
    network::links::read(fields, &mut spec)?;
    network::public::read(name, fields, &mut spec)?;
    container::read(name, fields, &mut spec)?;
    // `sleep` is the idle time after which the service is scaled to zero.
    spec.sleep_ms = fields.read("sleep", fields::duration)?;
    spec.check_sleep()?;
    spec.check_replica_range()?;

    if spec.container.as_ref().is_some_and(|container| container.is_from_compose()) {
        apply_compose_defaults(fields, &mut spec);
    }
    placement::apply_at_most_one(&mut spec)?;
    Ok(spec)
}

/// Gives a service from a Compose file the defaults that it would have under Docker
/// Compose.
fn apply_compose_defaults(fields: &Fields, spec: &mut ServiceSpec) {
    // Without this empty reservation, the service's limits would also reserve resources.
    spec.reserve.get_or_insert_default();

    // An update stops a single replica before it starts the new one, unless the service is
    // public.
    let has_update_order = fields.get("update").and_then(|update| update.get("order")).is_some();
    if !has_update_order {
        spec.update.start_first = !spec.has_one_task() || spec.public.is_some();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::services::service::{
        PortSpec, Replicas, RestartPolicy, RestartSpec, UpdateSpec,
    };
    use serde_json::json;
    use std::collections::BTreeMap;

    fn with(more: &Value) -> Value {
        let mut spec = json!({ "command": ["/bin/web"] });
        spec.as_object_mut()
            .expect("the spec is an object")
            .extend(more.as_object().expect("the spec is an object").clone());
        spec
    }

    #[test]
    fn the_fields_for_running_a_program_are_read() {
        let spec = json!({
            "command": ["/bin/web", "-p", ""], "cwd": "/srv", "user": "www", "stop": { "signal": "SIGINT", "timeout": "2.5s" },
            "env": { "A": "1", "B": "" }, "replicas": 3, "ports": [80, { "port": 53, "public": 5353, "protocol": "udp" }],
            "memory": "64MiB", "cpus": 0.25, "place": { "labels": { "disk": "ssd" }, "spread": "node", "avoid": ["db"] },
            "restart": { "policy": "on-failure", "backoff": "1s", "max": 5 },
            "update": { "order": "stop-first", "parallel": 2, "rollback": true, "deadline": "10m" },
        });
        let map = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let expected = ServiceSpec {
            command: vec!["/bin/web".into(), "-p".into(), String::new()],
            cwd: Some("/srv".into()),
            user: Some("www".into()),
            stop_signal: 2,
            stop_timeout_ms: 2_500,
            env: BTreeMap::from([map("A", "1"), map("B", "")]),
            replicas: Replicas::Count(3),
            ports: vec![
                PortSpec { port: 80, public: None, udp: false, at: None, scope: None },
                PortSpec { port: 53, public: Some(5353), udp: true, at: None, scope: None },
            ],
            memory: Some(64 << 20),
            cpus_milli: Some(250),
            labels: BTreeMap::from([map("disk", "ssd")]),
            avoid: vec!["db".into()],
            restart: RestartSpec {
                policy: RestartPolicy::OnFailure,
                backoff_ms: 1_000,
                max: Some(5),
                is_auto: None,
            },
            update: UpdateSpec {
                start_first: false,
                parallel: 2,
                rollback: true,
                deadline_ms: 600_000,
                shares_data: None,
                written_start_first: None,
                written_default_deadline: None,
                only: None,
                written_rollback: Some(true),
                monitor_ms: None,
            },
            ..ServiceSpec::default()
        };
        assert_eq!(parse("web", &spec), Ok(expected));
        assert_eq!(
            parse("web", &with(&json!({}))),
            Ok(ServiceSpec { command: vec!["/bin/web".into()], ..ServiceSpec::default() })
        );
        assert_eq!(
            parse("web", &with(&json!({ "place": { "spread": "zone" } })))
                .map(|spec| spec.spread_zones),
            Ok(Some(true))
        );
        let never = parse("web", &with(&json!({ "restart": "never" }))).expect("the short form");
        assert_eq!(
            never.restart,
            RestartSpec { policy: RestartPolicy::Never, ..ServiceSpec::default().restart }
        );
        assert_eq!(
            parse("web", &with(&json!({ "replicas": "every-node" }))).map(|spec| spec.replicas),
            Ok(Replicas::EveryNode)
        );
    }

    #[test]
    fn an_error_names_the_field_and_the_allowed_values() {
        let table = [
            (json!("web"), "service `web`: the spec must be an object with command, cwd, user,"),
            (
                json!({}),
                "service `web`: `command` is missing: list the program and its arguments, or name \
                 an `image`",
            ),
            (json!({ "command": "web" }), "`command` must be a list of strings, not \"web\""),
            (
                json!({ "command": [] }),
                "`command` must have 1 to 128 parts; the first one is the program",
            ),
            (json!({ "command": ["web", 8080] }), "`command[1]` must be a string, not 8080"),
            (json!({ "command": ["a\u{0}b"] }), "`command[0]` contains a NUL character"),
            (with(&json!({ "port": 80 })), "did you mean `ports`?"),
            (
                with(&json!({ "replica": 3 })),
                "the spec has no field `replica` (valid fields: command, cwd,",
            ),
            (
                with(&json!({ "replicas": 2.5 })),
                "`replicas` must be a whole number from 0 to 4096, or \"every-node\", not 2.5",
            ),
            (with(&json!({ "replicas": -1 })), "`replicas` must be"),
            (
                with(&json!({ "replicas": null })),
                "`replicas` must be a whole number from 0 to 4096, or \"every-node\", not null",
            ),
            (with(&json!({ "env": { "PORT": 8080 } })), "`env.PORT` must be a string, not 8080"),
            (with(&json!({ "env": { "A=B": "" } })), "`env` has a variable `A=B`"),
            (
                with(&json!({ "env": { "DISCO_TASK": "x" } })),
                "`env.DISCO_TASK` cannot be set: the node sets all variables that begin with \
                 DISCO_",
            ),
            (
                with(&json!({ "env": { "PORT": "1" }, "ports": [80] })),
                "`env.PORT` cannot be set: the node sets it to the first of `ports`",
            ),
            (
                with(&json!({ "ports": [0] })),
                "`ports[0]` must be a whole number from 1 to 65535, not 0",
            ),
            (with(&json!({ "ports": [80, { "port": 80 }] })), "`ports` has port 80 twice"),
            (with(&json!({ "ports": [{ "public": 80 }] })), "`ports[0].port` is missing"),
            (
                with(&json!({ "ports": [{ "port": 80, "protocol": "sctp" }] })),
                "`ports[0].protocol` must be one of \"tcp\", \"udp\", not \"sctp\"",
            ),
            (
                with(&json!({ "memory": "64MB" })),
                "`memory` must be a size like \"64MiB\" or a number of bytes, not \"64MB\"",
            ),
            (with(&json!({ "memory": 0 })), "`memory` must be a size"),
            (with(&json!({ "cpus": 0 })), "`cpus` must be a number of cores like 0.5 or 2, not 0"),
            (with(&json!({ "cwd": "work" })), "`cwd` must be an absolute path, not work"),
            (
                with(&json!({ "stop": { "signal": "SIGFOO" } })),
                "`stop.signal` must be a name like SIGQUIT or SIGRTMIN+3,",
            ),
            (
                with(&json!({ "stop": { "timeout": "ten" } })),
                "`stop.timeout` must be a duration like \"30s\" or a number of milliseconds, not \
                 \"ten\"",
            ),
            (with(&json!({ "stop": { "timeout": "1.s" } })), "`stop.timeout` must be a duration"),
            (with(&json!({ "stop": 5 })), "`stop` must be an object with signal, timeout, not 5"),
            (
                with(&json!({ "stop": { "after": 5 } })),
                "`stop` has no field `after` (valid fields: signal, timeout)",
            ),
            (
                with(&json!({ "restart": { "policy": "sometimes" } })),
                "`restart.policy` must be one of \"always\", \"on-failure\", \"never\"",
            ),
            (
                with(&json!({ "restart": "no" })),
                "`restart` must be one of \"always\", \"on-failure\", \"never\", \"auto\", not \"no\"",
            ),
            (
                with(&json!({ "update": { "parallel": 0 } })),
                "`update.parallel` must be a whole number from 1 to 4096, not 0",
            ),
            (
                with(&json!({ "update": { "before": "rake db:migrate" } })),
                "`update.before` must be a list of strings",
            ),
            (
                with(&json!({ "update": { "before": [] } })),
                "`update.before` must have 1 to 128 parts",
            ),
            (
                with(&json!({ "update": { "before": ["x"] }, "schedule": "@daily" })),
                "declare a job instead of `update.before`",
            ),
            (
                with(&json!({ "update": { "rollback": "yes" } })),
                "`update.rollback` must be true or false, not \"yes\"",
            ),
        ];
        let long = with(&json!({ "env": { "A": "x".repeat(SERVICE_SPEC_BYTES_MAX) } }));
        assert!(
            parse("web", &long)
                .expect_err("a long value is refused")
                .starts_with("service `web`: it has 1311")
        );
        assert!(
            parse("w b", &with(&json!({})))
                .expect_err("a name with a space is refused")
                .starts_with("a service's name must have 1 to 64 letters")
        );
        assert!(
            parse("-x", &with(&json!({})))
                .expect_err("`disco` would take it for a flag")
                .contains("not begin with `-`, not `-x`")
        );
        for (spec, expected) in table {
            let error = parse("web", &spec).expect_err(expected);
            assert!(error.contains(expected), "{spec}\n--- gave\n{error}\n--- not\n{expected}");
        }
    }
}
