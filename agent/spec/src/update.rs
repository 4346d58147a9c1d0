//! Reads the field `update` of a service's spec: how the tasks (replicas) of a new version replace
//! those of the old version in a rolling update.

use super::{
    fields::{Fields, boolean, duration, integer, text},
    secrets::command_words,
};
use disco_model::{
    base::limits::{COMMAND_ARGUMENTS_MAX, TASKS_MAX},
    services::{
        health::HealthCheck,
        service::{Replicas, ServiceSpec, UpdateSpec},
    },
};

/// More than the key and the value of any label.
const ONLY_BYTES_MAX: usize = 1024;

/// Reads `update` into `spec`. Call this after `health` has been read, because `update.rollback`
/// defaults to whether the service declares a health check. `ServiceSpec::rolls_back_on_failure`
/// also turns rollback on by default for a service with `public` or `update.before`.
pub(crate) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    let health_check = spec.health.as_ref().and_then(|health| health.check.as_ref());
    spec.update.rollback = health_check.is_some_and(|check| *check != HealthCheck::Off);

    let allowed_fields = ["order", "parallel", "rollback", "deadline", "before", "only", "monitor"];
    let Some(update) = fields.nested_object("update", &allowed_fields)? else { return Ok(()) };
    spec.update = read_strategy(&update, &spec.update)?;
    if spec.update.only.is_some() {
        check_only(spec)?;
    }

    // `before` is a command, such as a migration, that runs before the tasks are replaced.
    spec.migration_command = update.read("before", command_words)?;
    if let Some(command) = &spec.migration_command {
        check_before_command(command, fields)?;
        // Any other value shows by itself that the user has written it.
        let is_default = spec.update.deadline_ms == UpdateSpec::default().deadline_ms;
        spec.update.written_default_deadline =
            (is_default && update.has("deadline")).then_some(true);
    }
    Ok(())
}

/// Reads the order, the parallelism, the rollback and the deadline from the object `update`. An
/// absent field gets its value from `defaults`.
fn read_strategy(update: &Fields, defaults: &UpdateSpec) -> Result<UpdateSpec, String> {
    let order = update.read_choice("order", &["start-first", "stop-first"])?;
    let rollback = update.read("rollback", boolean)?;
    let parallel = update.read("parallel", |at, value| integer(at, value, 1, TASKS_MAX as u32))?;
    let deadline_ms = update.read("deadline", duration)?;
    let explicit_start_first = (order == Some("start-first")).then_some(true);
    Ok(UpdateSpec {
        start_first: order.map_or(defaults.start_first, |order| order == "start-first"),
        parallel: parallel.unwrap_or(defaults.parallel),
        rollback: rollback.unwrap_or(defaults.rollback),
        deadline_ms: deadline_ms.unwrap_or(defaults.deadline_ms),
        // Also record what the user wrote explicitly, to tell it from the defaults later.
        written_rollback: rollback,
        written_default_deadline: None,
        only: update.read("only", text)?,
        monitor_ms: update.read("monitor", duration)?,
        written_start_first: explicit_start_first,
        // With volumes, an explicit `start-first` also lets the old and the new task write to the
        // same data. The image may add volumes later, so set both fields for now. The cluster keeps
        // `shares_data` if the service is stateful, and otherwise `written_start_first`.
        shares_data: explicit_start_first,
    })
}

/// Checks that `update.only` is one label, and that the service has a task on each device.
fn check_only(spec: &ServiceSpec) -> Result<(), String> {
    let is_label = spec.update.only_label().is_some_and(|(key, value)| {
        !key.is_empty() && key.trim() == key && value.trim() == value && !value.contains([',', '='])
    });
    if !is_label || spec.update.only.as_ref().is_some_and(|only| only.len() > ONLY_BYTES_MAX) {
        return Err("`update.only` must be one label, like \"ring=test\"".into());
    }
    if spec.replicas != Replicas::EveryNode {
        return Err("`update.only` needs a service that runs on every device: set `replicas: \
                    \"every-node\"`, or `mode: global` in a Compose file"
            .into());
    }
    Ok(())
}

/// Validates the `command` in `update.before`, and checks that the service, whose spec has these
/// `fields`, has tasks that an update replaces.
fn check_before_command(command: &[String], fields: &Fields) -> Result<(), String> {
    if command.first().is_none_or(String::is_empty) || command.len() > COMMAND_ARGUMENTS_MAX {
        return Err(format!(
            "`update.before` must have 1 to {COMMAND_ARGUMENTS_MAX} parts; the first one is the \
             program"
        ));
    }
    for option in ["schedule", "external"] {
        if fields.has(option) {
            return Err(format!(
                "a service with `{option}` has no tasks to replace: declare a job instead of \
                 `update.before`"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_written_deadline_is_explicit_even_if_it_equals_the_default() {
        for (update, is_explicit) in [
            (json!({ "before": ["m"] }), false),
            (json!({ "before": ["m"], "deadline": "5m" }), true),
            (json!({ "before": ["m"], "deadline": "1h" }), true),
        ] {
            let spec = super::super::parse("web", &json!({ "command": ["x"], "update": update }));
            assert_eq!(spec.map(|spec| spec.update.has_explicit_deadline()), Ok(is_explicit));
        }
    }

    #[test]
    fn only_is_one_label_of_a_service_on_every_node() {
        for (replicas, only, error) in [
            (json!("every-node"), json!("ring=test"), ""),
            (json!("every-node"), json!("ring"), "must be one label"),
            (json!("every-node"), json!("=test"), "must be one label"),
            (json!("every-node"), json!("ring=a,site=b"), "must be one label"),
            (json!("every-node"), json!("ring = test"), "must be one label"),
            (json!(2), json!("ring=test"), "runs on every device"),
        ] {
            let options =
                json!({ "command": ["x"], "replicas": replicas, "update": { "only": only } });
            let found = super::super::parse("web", &options).err().unwrap_or_default();
            assert!(found.contains(error) && found.is_empty() == error.is_empty(), "{found}");
        }
    }

    #[test]
    fn a_service_with_a_health_check_rolls_back_by_default() {
        for (health, update, wanted) in [
            (json!({ "tcp": 80 }), json!({}), true),
            (json!({ "tcp": 80 }), json!({ "rollback": false }), false),
            (json!({ "grace": "1s" }), json!({}), false),
            (json!(false), json!({}), false),
        ] {
            let spec = super::super::parse(
                "web",
                &json!({ "command": ["x"], "health": health, "update": update }),
            );
            assert_eq!(spec.map(|spec| spec.update.rollback), Ok(wanted), "{health}, {update}");
        }
    }
}
