//! Converts the Compose field `healthcheck`.

use super::{Service, process::duration};
use crate::yaml::{Node, Text, Value};
use disco_model::services::health::GRACE_MS;
use serde_json::{Map as Options, Value as Json, json};

/// The environment variable that holds the health check's command if that command contains private
/// values.
const VARIABLE: &str = "HEALTHCHECK";

/// Converts `healthcheck` into the `health` option. `disable: true` and the test `NONE` set it to
/// `false`, which also turns off the image's check.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    let Some(node) = service.get("healthcheck") else { return Ok(()) };
    let mut health = Options::new();
    for (field, value) in node.fields(&[
        "test",
        "interval",
        "timeout",
        "retries",
        "start_period",
        "start_interval",
        "disable",
    ])? {
        match field {
            _ if value.is_null() => {}
            "disable" if value.boolean()? => {
                service.set("health", false);
                return Ok(());
            }
            // As in Docker, an empty test or a value of 0 keeps the image's setting.
            "test" if value.items().is_ok_and(<[Node]>::is_empty) => {}
            "interval" | "timeout" if value.duration_ms()? == 0 => {}
            "retries" if value.number::<u32>()? == 0 => {}
            "test" => match test(value)? {
                Some(command) => {
                    _ = health.insert("command".into(), without_secrets(service, command))
                }
                None => {
                    service.set("health", false);
                    return Ok(());
                }
            },
            "interval" => _ = health.insert("every".into(), duration(value.duration_ms()?)),
            "timeout" => _ = health.insert("timeout".into(), duration(value.duration_ms()?)),
            "retries" => _ = health.insert("failures".into(), json!(value.number::<u32>()?)),
            // If checks still fail after this period, Compose only marks the container as
            // unhealthy, but Disco ends the task. A short period could therefore end a database
            // that is still creating its files. So use the period only if it is longer than Disco's
            // default, `GRACE_MS`.
            "start_period" => match value.duration_ms()? {
                0..=GRACE_MS => {}
                ms => _ = health.insert("grace".into(), duration(ms)),
            },
            // Ignore `start_interval`: Disco always checks a starting service frequently.
            _ => {}
        }
    }

    if !health.is_empty() {
        service.set("health", health);
    }
    Ok(())
}

/// Parses `healthcheck.test` into the command to run. Returns `None` for `NONE`, which disables all
/// checks, including the image's.
fn test(node: &Node) -> Result<Option<Vec<Text>>, String> {
    let shell_command = |script: &Text| vec![Text::new("/bin/sh"), Text::new("-c"), script.clone()];
    if let Value::Text(script) = &node.value {
        return Ok(Some(shell_command(script)));
    }
    let (words, _shell_operator) = node.words()?;
    match (words.first().map(|word| word.text.as_str()), &words[..]) {
        (Some("NONE"), _) => Ok(None),
        (Some("CMD"), [_, command @ ..]) if !command.is_empty() => Ok(Some(command.to_vec())),
        // Docker gives all words to `sh -c`, so only the first one is the script.
        (Some("CMD-SHELL"), [_, script, arguments @ ..]) => {
            Ok(Some([&shell_command(script), arguments].concat()))
        }
        _ => Err(node
            .place
            .error("`test` must be a string, or a list that begins with CMD, CMD-SHELL or NONE")),
    }
}

/// Converts a health check's `command` to JSON without revealing the values of variables in it.
///
/// The command is visible to all users of the cluster. So if it contains such a value, the whole
/// command becomes a secret. The container gets that secret in an environment variable, and the
/// check runs the variable's content as a shell command.
fn without_secrets(service: &mut Service, command: Vec<Text>) -> Json {
    if !command.iter().any(Text::has_variable_values) {
        return command.into_iter().map(|word| word.text).collect();
    }
    let name = format!("{}-{VARIABLE}", service.name);
    let secret = service.shared.secrets.store_script(&name, service.name, &command);
    let environment = service.options.entry("env").or_insert_with(|| Json::Object(Options::new()));
    environment[VARIABLE] = secret;
    json!(["/bin/sh", "-c", format!("eval \"${VARIABLE}\"")])
}
