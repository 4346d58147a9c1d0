//! `cluster.usage()`, `service.logs()` and `service.exec()`: what `disco top`, `disco logs` and
//! `disco exec` do, within the script's project.

use super::{exec, logs, tunnel::PIECE, usage};
use crate::drivers::api::Api;
use disco_model::{
    base::{
        limits::{EXTERNAL_COMMAND_OUTPUT_BYTES_MAX, EXTERNAL_COMMAND_TIMEOUT_MS},
        units,
    },
    projects::project::ProjectName,
    query::Principal,
};
use disco_os::wall_clock::wall_ms;
use futures_lite::{FutureExt, StreamExt, stream};
use proto::{
    v1::{self, exec_input::Input, exec_output::Output},
    wire,
};
use serde_json::{Value, json};
use std::{collections::VecDeque, sync::Arc, time::Duration};

/// The most log lines that a script can get, because the leader holds all of them in memory.
const LINES_MAX: u64 = 1_000;
const TEXT_BYTES_MAX: usize = 256 * 1024;

pub(crate) async fn usage(api: &Arc<Api>, project: &ProjectName) -> Result<Value, String> {
    wire::usage::of_project(project, async || {
        usage::everywhere(api, v1::UsageRequest::default()).await
    })
    .await
    .map_err(|status| status.message().into())
}

/// Implements `service.logs()` for scripts: returns the newest log lines of all of a service's
/// tasks, oldest first. `args` has the service's `name`, and optionally `tail` and `since` (an age
/// in milliseconds). Fails if the requested lines exceed `TEXT_BYTES_MAX`.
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
        // A line without a task reports a node that did not answer. Keep it regardless of `tail`.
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

    let to_json = |line: v1::LogLine| {
        let task = (!line.task.is_empty()).then(|| project.short_name(&line.task));
        json!({ "at_ms": line.at_ms, "task": task, "node": line.node, "text": String::from_utf8_lossy(&line.text) })
    };
    Ok(lines.into_iter().chain(failures).map(to_json).collect())
}

/// Implements `service.exec()` for scripts: runs a command in one task of `service`, and returns
/// its exit status or signal and its output as JSON. `args` has the `command`, and optionally
/// `stdin` and `timeout_ms`.
pub(crate) async fn exec(
    api: &Arc<Api>,
    principal: Principal,
    service: &str,
    args: &Value,
) -> Result<Value, String> {
    let words = args["command"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let command: Vec<String> = words.map(String::from).collect();
    let program = command.first().cloned().unwrap_or_default();
    let timeout_ms = args["timeout_ms"].as_u64().unwrap_or(EXTERNAL_COMMAND_TIMEOUT_MS);
    let stdin = args["stdin"].as_str().unwrap_or_default().as_bytes().chunks(PIECE);
    let inputs =
        stdin.map(|data| Input::Data(data.to_vec())).chain([Input::End(Default::default())]);
    let inputs = Vec::from_iter(inputs.map(|input| v1::ExecInput { input: Some(input) }));
    let run_error = |status: tonic::Status| format!("cannot run `{program}`: {}", status.message());

    let run = async {
        let target = exec::find(api, principal, service).await.map_err(run_error)?;
        let start = v1::ExecStart { task: target.task, command, ..Default::default() };

        // Keep the input stream open until the command exits, because closing it kills the command.
        let (_keep_open, until_closed) = async_channel::bounded(1);
        let input = stream::iter(inputs).chain(until_closed);
        let outputs = exec::on_node(api, target.node, &target.address, start, input).await;
        let mut outputs = outputs.map_err(run_error)?;

        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let (status, signal) = loop {
            match outputs.try_next().await.map_err(run_error)?.map(|next| next.output) {
                Some(Some(Output::Out(data))) => stdout.extend(data),
                Some(Some(Output::Err(data))) => stderr.extend(data),
                Some(Some(Output::ExitCode(code))) => break (Some(code), None),
                Some(Some(Output::ExitSignal(signal))) => break (None, Some(signal)),
                Some(None) => {}
                None => return Err(format!("the task stopped while `{program}` was running")),
            }
            if stdout.len() + stderr.len() > EXTERNAL_COMMAND_OUTPUT_BYTES_MAX {
                let limit_kib = EXTERNAL_COMMAND_OUTPUT_BYTES_MAX / 1024;
                return Err(format!("`{program}` wrote more than {limit_kib} KiB and was stopped"));
            }
        };
        let [stdout, stderr] = [&stdout, &stderr].map(|bytes| String::from_utf8_lossy(bytes));
        Ok(json!({ "status": status, "signal": signal, "stdout": stdout, "stderr": stderr }))
    };

    let timeout = async {
        async_io::Timer::after(Duration::from_millis(timeout_ms)).await;
        Err(format!("`{program}` took longer than {} and was stopped", units::duration(timeout_ms)))
    };
    run.or(timeout).await
}
