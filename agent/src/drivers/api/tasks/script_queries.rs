//! `cluster.usage()` and `service.logs()`: what `disco top` and `disco logs` show, within the
//! script's project.

use super::{logs, usage};
use crate::drivers::api::Api;
use disco_model::{projects::project::ProjectName, query::Principal};
use disco_os::wall_clock::wall_ms;
use futures_lite::StreamExt;
use proto::{v1, wire};
use serde_json::{Value, json};
use std::{collections::VecDeque, sync::Arc};

/// The leader holds all lines at once.
const LINES_MAX: u64 = 1_000;
const TEXT_BYTES_MAX: usize = 256 * 1024;

pub(crate) async fn usage(api: &Arc<Api>, project: &ProjectName) -> Result<Value, String> {
    wire::usage::of_project(project, async || usage::everywhere(api).await)
        .await
        .map_err(|status| status.message().into())
}

/// The newest lines of all tasks together, oldest first.
pub(crate) async fn logs(
    api: &Arc<Api>,
    principal: Principal,
    project: &ProjectName,
    args: &Value,
) -> Result<Value, String> {
    let tail = args["tail"].as_u64().unwrap_or(100).clamp(1, LINES_MAX) as usize;
    let service = project.full_name(args["name"].as_str().unwrap_or_default());
    if !project.owns(&service) {
        return Err(format!("service `{service}` belongs to another project"));
    }
    let since_ms = args["since"].as_u64().map_or(0, |ms| wall_ms().saturating_sub(ms));
    let request = v1::LogsRequest { service, since_ms, tail: tail as u32, ..Default::default() };
    let mut stream = logs::merged(api.clone(), principal, request)
        .await
        .map_err(|status| status.message().to_owned())?;
    let mut lines = VecDeque::new();
    let mut failures = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    while let Some(line) = stream.try_next().await.map_err(|status| status.message().to_owned())? {
        // Such a line says that a node did not answer, and must not be pushed out.
        if line.task.is_empty() {
            failures.push(line);
            continue;
        }
        (bytes, count) = (bytes + line.text.len(), count + 1);
        lines.push_back(line);
        while lines.len() > tail || bytes > TEXT_BYTES_MAX {
            bytes -= lines.pop_front().map_or(0, |line| line.text.len());
        }
    }
    if lines.len() < tail.min(count) {
        return Err(format!(
            "only {} lines fit into {} KiB: lower `tail`, or use `disco logs`",
            lines.len(),
            TEXT_BYTES_MAX / 1024
        ));
    }
    let shown = |line: v1::LogLine| {
        let task = (!line.task.is_empty()).then(|| project.short_name(&line.task));
        json!({ "at_ms": line.at_ms, "task": task, "node": line.node, "text": String::from_utf8_lossy(&line.text) })
    };
    Ok(lines.into_iter().chain(failures).map(shown).collect())
}
