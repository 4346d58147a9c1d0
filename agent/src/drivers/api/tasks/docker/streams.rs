//! The streaming endpoints of Docker's API: events, logs and stats.

use super::{
    super::{logs, usage},
    DockerApi, Parameters,
    container::Container,
    filters::Filters,
    is_set, line, respond,
};
use crate::drivers::api::Api;
use async_io::Timer;
use bytes::Bytes;
use disco_model::{base::units::rfc3339, query::Principal};
use disco_os::wall_clock::wall_ms;
use futures_lite::{StreamExt, stream};
use http::Response;
use proto::{http1::Chunks, v1};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tonic::Status;

const INTERVAL: Duration = Duration::from_secs(1);

/// Serves Docker's `/events`. Disco has no such events, so this derives them by comparing the list
/// of containers every second. Past events are therefore not available.
pub(super) async fn events(
    docker: DockerApi,
    parameters: &Parameters,
) -> Result<Response<Chunks>, Status> {
    let filters = Filters::read(parameters, &["type", "event", "container", "label"])?;
    let until_ms = time_ms(parameters, "until");
    let initial = docker.containers().await?.to_vec();
    let next = move |(docker, filters, previous): (DockerApi, Filters, Vec<Container>)| async move {
        while until_ms.is_none_or(|until| wall_ms() < until) {
            Timer::after(INTERVAL).await;
            // Without a leader, nothing is known to have changed.
            let Ok(current) = docker.containers().await else { continue };
            let mut lines = Vec::new();
            for (container, action) in changes(&previous, &current)
                .into_iter()
                .filter(|(container, action)| filters.pass(container, action))
            {
                lines.extend(line(&event(container, &action)));
            }
            return Some((Bytes::from(lines), (docker, filters, current.to_vec())));
        }
        None
    };
    Ok(respond(
        "application/json",
        Box::pin(
            stream::unfold((docker, filters, initial), next).filter(|lines| !lines.is_empty()),
        ),
    ))
}

/// Returns the Docker events that turn the `previous` list of containers into the `current` one,
/// each as a container and an action. A restart appears as `die`, `stop` and `start`.
fn changes<'a>(
    previous: &'a [Container],
    current: &'a [Container],
) -> Vec<(&'a Container, String)> {
    let mut events = Vec::new();
    let is_same_run = |old: &Container, new: &Container| {
        old.runs() && new.runs() && old.view.last_report.restarts == new.view.last_report.restarts
    };
    for old in previous {
        let new = current.iter().find(|new| new.id == old.id);
        if old.runs() && new.is_none_or(|new| !is_same_run(old, new)) {
            events.extend(["die", "stop"].map(|action| (new.unwrap_or(old), action.to_owned())));
        }
        events.extend(new.is_none().then(|| (old, "destroy".to_owned())));
    }
    for new in current {
        let old = previous.iter().find(|old| old.id == new.id);
        events.extend(old.is_none().then(|| (new, "create".to_owned())));
        match old.filter(|old| is_same_run(old, new)) {
            None if new.runs() => events.push((new, "start".to_owned())),
            // Proxies inspect a container again after a health event, so also send one if its ports
            // have changed.
            Some(old) if (old.health(), &old.ports) != (new.health(), &new.ports) => {
                events.push((new, format!("health_status: {}", new.health().unwrap_or("healthy"))));
            }
            _ => {}
        }
    }
    events
}

/// Returns the JSON message of Docker's event stream for `action` on `container`.
fn event(container: &Container, action: &str) -> Value {
    let mut attributes = container.labels.clone();
    let now = wall_ms();
    attributes.extend([
        ("name".to_owned(), container.name.clone()),
        ("image".to_owned(), container.view.image.name.clone()),
    ]);
    attributes.extend(
        (action == "die").then(|| ("exitCode".to_owned(), container.exit_code().to_string())),
    );
    json!({
        "Type": "container", "Action": action, "Actor": { "ID": container.id, "Attributes": attributes }, "scope": "local",
        "status": action, "id": container.id, "from": container.view.image.name, "time": now / 1000, "timeNano": now * 1_000_000,
    })
}

/// Streams a task's log in Docker's multiplexed format. A task has only one log, so all lines are
/// sent as standard output.
pub(super) async fn logs(
    api: &Arc<Api>,
    container: &Container,
    parameters: &Parameters,
) -> Result<Response<Chunks>, Status> {
    let tail = parameters.get("tail").and_then(|tail| tail.parse::<u32>().ok());

    // In Docker, `tail=0` means no earlier lines. In Disco it means all, so use the time instead.
    let since_ms =
        if tail == Some(0) { wall_ms() } else { time_ms(parameters, "since").unwrap_or(0) };
    let service = container.view.service.clone();
    let task = container.task();
    let follow = is_set(parameters, "follow");
    let request = v1::LogsRequest {
        service,
        task,
        follow,
        since_ms,
        tail: tail.unwrap_or(0),
        ..Default::default()
    };

    let lines = match container.view.node == api.node {
        true => logs::serve_locally(api, &request).await?,
        false => logs::merged(api.clone(), Principal::Admin, request).await?,
    };

    let has_times = is_set(parameters, "timestamps");
    let until_ms = time_ms(parameters, "until");
    let wants_stdout = is_set(parameters, "stdout");

    // A frame has an 8-byte header: the stream (1 is stdout), three zeros, and the length.
    let frame = move |line: v1::LogLine| {
        let time = if has_times { rfc3339(line.at_ms) + " " } else { String::new() };
        let text =
            [time.as_bytes(), line.text.strip_suffix(b"\n").unwrap_or(&line.text), b"\n"].concat();
        Bytes::from([&[1, 0, 0, 0], &(text.len() as u32).to_be_bytes(), &text[..]].concat())
    };

    let lines = lines
        .map_while(Result::ok)
        .take_while(move |line| until_ms.is_none_or(|until| line.at_ms < until));
    Ok(respond(
        "application/vnd.docker.multiplexed-stream",
        Box::pin(lines.filter(move |_| wants_stdout).map(frame)),
    ))
}

/// Serves Docker's `/containers/{id}/stats`: a sample of the container's CPU and memory usage every
/// second, or a single one with `stream=false`.
pub(super) fn stats(
    api: Arc<Api>,
    container: Container,
    parameters: &Parameters,
) -> Response<Chunks> {
    let is_streaming = !parameters.contains_key("stream") || is_set(parameters, "stream");

    // Clients compute CPU usage from the difference to the previous sample. So for a single answer,
    // take two samples and send the second, unless the client asked for `one-shot`.
    let skipped = usize::from(!is_streaming && !is_set(parameters, "one-shot"));
    let next = |(api, container, previous): (Arc<Api>, Container, Value)| async move {
        if !previous.is_null() {
            Timer::after(INTERVAL).await;
        }
        let node =
            usage::of_node(&api, container.view.node, &container.view.node_address).await.ok()?;
        let task_usage = node
            .tasks
            .iter()
            .find(|task| task.task == container.task())
            .cloned()
            .unwrap_or_default();

        // Clients use only the difference between two values of this counter, so derive it from the
        // clock. The modulus and the cap keep the product within 64 bits.
        let system_cpu_ns = wall_ms() % (1 << 34) * 1_000_000 * u64::from(node.cpus.min(512));
        let limit = container.view.settings.memory.unwrap_or(node.memory);
        let sample = json!({
            "id": container.id, "name": format!("/{}", container.name), "read": rfc3339(wall_ms()), "preread": previous["read"],
            "cpu_stats": { "cpu_usage": { "total_usage": task_usage.busy_us * 1000 }, "system_cpu_usage": system_cpu_ns, "online_cpus": node.cpus },
            "precpu_stats": previous["cpu_stats"], "memory_stats": { "usage": task_usage.memory, "limit": limit, "stats": {} },
        });
        Some((line(&sample), (api, container, sample)))
    };
    let samples = stream::unfold((api, container, Value::Null), next)
        .skip(skipped)
        .take(if is_streaming { usize::MAX } else { 1 });
    respond("application/json", Box::pin(samples))
}

/// Parses the query parameter `name`, in seconds since 1970 with an optional fraction, and returns
/// it in milliseconds. Returns `None` if it is missing, invalid or 0.
fn time_ms(parameters: &Parameters, name: &str) -> Option<u64> {
    parameters
        .get(name)?
        .parse::<f64>()
        .ok()
        .map(|seconds| (seconds * 1000.0) as u64)
        .filter(|ms| *ms > 0)
}
