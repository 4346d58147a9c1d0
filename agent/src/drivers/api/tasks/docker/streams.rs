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

/// Compares the tasks each second. There are no past events.
pub(super) async fn events(
    docker: DockerApi,
    given: &Parameters,
) -> Result<Response<Chunks>, Status> {
    let filters = Filters::read(given, &["type", "event", "container", "label"])?;
    let until_ms = time_ms(given, "until");
    let first = docker.containers().await?.to_vec();
    let next = move |(docker, filters, before): (DockerApi, Filters, Vec<Container>)| async move {
        while until_ms.is_none_or(|until| wall_ms() < until) {
            Timer::after(INTERVAL).await;
            // Without a leader, nothing is known to have changed.
            let Ok(now) = docker.containers().await else { continue };
            let mut lines = Vec::new();
            for (one, action) in
                changes(&before, &now).into_iter().filter(|(one, action)| filters.pass(one, action))
            {
                lines.extend(line(&event(one, &action)));
            }
            return Some((Bytes::from(lines), (docker, filters, now.to_vec())));
        }
        None
    };
    Ok(respond(
        "application/json",
        Box::pin(stream::unfold((docker, filters, first), next).filter(|lines| !lines.is_empty())),
    ))
}

fn changes<'a>(before: &'a [Container], now: &'a [Container]) -> Vec<(&'a Container, String)> {
    let mut found = Vec::new();
    let is_same_run = |old: &Container, new: &Container| {
        old.runs() && new.runs() && old.view.seen.restarts == new.view.seen.restarts
    };
    for old in before {
        let new = now.iter().find(|new| new.id == old.id);
        if old.runs() && new.is_none_or(|new| !is_same_run(old, new)) {
            found.extend(["die", "stop"].map(|action| (new.unwrap_or(old), action.to_owned())));
        }
        found.extend(new.is_none().then(|| (old, "destroy".to_owned())));
    }
    for new in now {
        let old = before.iter().find(|old| old.id == new.id);
        found.extend(old.is_none().then(|| (new, "create".to_owned())));
        match old.filter(|old| is_same_run(old, new)) {
            None if new.runs() => found.push((new, "start".to_owned())),
            // A proxy looks again at this event, so it also stands for a port that has opened.
            Some(old) if (old.health(), &old.ports) != (new.health(), &new.ports) => {
                found.push((new, format!("health_status: {}", new.health().unwrap_or("healthy"))));
            }
            _ => {}
        }
    }
    found
}

fn event(one: &Container, action: &str) -> Value {
    let mut attributes = one.labels.clone();
    let now = wall_ms();
    attributes.extend([
        ("name".to_owned(), one.name.clone()),
        ("image".to_owned(), one.view.image.name.clone()),
    ]);
    attributes
        .extend((action == "die").then(|| ("exitCode".to_owned(), one.exit_code().to_string())));
    json!({
        "Type": "container", "Action": action, "Actor": { "ID": one.id, "Attributes": attributes }, "scope": "local",
        "status": action, "id": one.id, "from": one.view.image.name, "time": now / 1000, "timeNano": now * 1_000_000,
    })
}

/// Streams a task's log in Docker's multiplexed format. A task has only one log, so all lines are
/// sent as standard output.
pub(super) async fn logs(
    api: &Arc<Api>,
    one: &Container,
    given: &Parameters,
) -> Result<Response<Chunks>, Status> {
    let tail = given.get("tail").and_then(|tail| tail.parse::<u32>().ok());
    let since_ms = if tail == Some(0) { wall_ms() } else { time_ms(given, "since").unwrap_or(0) };
    let service = one.view.service.clone();
    let task = one.task();
    let follow = is_set(given, "follow");
    let request = v1::LogsRequest {
        service,
        task,
        follow,
        since_ms,
        tail: tail.unwrap_or(0),
        ..Default::default()
    };

    let lines = match one.view.node == api.node {
        true => logs::here(api, &request).await?,
        false => logs::merged(api.clone(), Principal::Admin, request).await?,
    };

    let has_times = is_set(given, "timestamps");
    let until_ms = time_ms(given, "until");
    let is_wanted = is_set(given, "stdout");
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
        Box::pin(lines.filter(move |_| is_wanted).map(frame)),
    ))
}

pub(super) fn stats(api: Arc<Api>, one: Container, given: &Parameters) -> Response<Chunks> {
    let goes_on = !given.contains_key("stream") || is_set(given, "stream");
    // The use of the processors is the difference of two samples.
    let skipped = usize::from(!goes_on && !is_set(given, "one-shot"));
    let next = |(api, one, before): (Arc<Api>, Container, Value)| async move {
        if !before.is_null() {
            Timer::after(INTERVAL).await;
        }
        let node = usage::of_node(&api, one.view.node, &one.view.node_address).await.ok()?;
        let own =
            node.tasks.iter().find(|task| task.task == one.task()).cloned().unwrap_or_default();
        let system = wall_ms() % (1 << 34) * 1_000_000 * u64::from(node.cpus.min(512));
        let limit = one.view.settings.memory.unwrap_or(node.memory);
        let sample = json!({
            "id": one.id, "name": format!("/{}", one.name), "read": rfc3339(wall_ms()), "preread": before["read"],
            "cpu_stats": { "cpu_usage": { "total_usage": own.busy_us * 1000 }, "system_cpu_usage": system, "online_cpus": node.cpus },
            "precpu_stats": before["cpu_stats"], "memory_stats": { "usage": own.memory, "limit": limit, "stats": {} },
        });
        Some((line(&sample), (api, one, sample)))
    };
    let samples = stream::unfold((api, one, Value::Null), next).skip(skipped).take(if goes_on {
        usize::MAX
    } else {
        1
    });
    respond("application/json", Box::pin(samples))
}

/// Seconds since 1970, perhaps with a fraction. 0 means none.
fn time_ms(given: &Parameters, name: &str) -> Option<u64> {
    given
        .get(name)?
        .parse::<f64>()
        .ok()
        .map(|seconds| (seconds * 1000.0) as u64)
        .filter(|ms| *ms > 0)
}
