//! Streams the history of services, from this node alone or from all nodes: their processor time,
//! memory and requests for each minute. Clients draw charts from it.
//!
//! The history comes in blocks of consecutive minutes. Blocks are passed on as they arrive, so no
//! node holds a whole history in memory.

use super::logs::Replies;
use crate::drivers::api::{Api, authorizer::denied};
use async_channel::Sender;
use disco_model::{
    base::{
        ids::NodeId,
        limits::{EVENTS_KEPT, OLDER_EVENTS_KEPT, RUN_TIMES_KEPT},
    },
    cluster::node::NodeState,
    event::Event,
    projects::{permissions::only_deploys, project::ProjectName},
    query::{Answer, Principal, Query, QueryResult, Request, ServiceView},
    volumes::volume::VolumeView,
};
use futures_lite::{StreamExt, stream};
use proto::{
    Message as _, v1,
    wire::{
        refusal::{into_status, refuse},
        to_proto,
    },
    with_timeout,
};
use smol::lock::Semaphore;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::Status;

/// How long a node may take to begin its answer, and to send each block.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);
/// How many nodes are read at the same time. Each needs a connection of its own.
const NODES_AT_ONCE: usize = 8;
/// How long one device may take in all, and how much it may send.
const DEVICE_MAX: Duration = Duration::from_secs(120);
const DEVICE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Streams this node's per-minute history of services. Each stream takes one of the permits that
/// also limit the followers of logs.
///
/// # Errors
/// `busy`: too many streams.
pub(crate) async fn here(
    api: &Api,
    request: v1::HistoryRequest,
) -> Result<Replies<v1::HistoryBlock>, Status> {
    let permit = api.logs.follow().ok_or_else(|| {
        refuse("busy", "this node already serves as many streams as it can; try again later")
    })?;
    let blocks = api.history.read(request).await.map(move |block| {
        let _held_while_streaming = &permit;
        block.map_err(|error| refuse("internal", format!("cannot read its files: {error}")))
    });
    Ok(Box::pin(blocks))
}

/// Streams the history of all nodes. The first reply lists what the client marks on its charts,
/// such as deploys, restarts and backups. A node that cannot be read gets a reply with the error.
///
/// # Errors
/// `denied`: the caller is limited to one project, and asks for a service of another.
pub(crate) async fn everywhere(
    api: &Arc<Api>,
    principal: Principal,
    request: v1::HistoryRequest,
) -> Result<Replies<v1::HistoryReply>, Status> {
    let project = match principal {
        Principal::Deploy(project, _) => Some(project),
        _ => None,
    };
    if let Some(project) = &project
        && !request.service.is_empty()
        && !project.owns(&request.service)
    {
        return Err(denied(only_deploys(project)));
    }

    // A caller that is limited to one project does not see when nodes have booted.
    let includes_boots = project.is_none();
    let mut first = events_reply(api, includes_boots, |service| {
        (request.service.is_empty() || request.service == service)
            && project.as_ref().is_none_or(|project| project.owns(service))
    })
    .await?;

    // A job or a backup also slows down the other services of its project.
    let status = api.own_status().await?;
    let concerned = match request.service.as_str() {
        "" => project.clone(),
        service => Some(ProjectName::from_full_name(service)),
    };
    let is_concerned = |service: &str| concerned.as_ref().is_none_or(|it| it.owns(service));
    let services = status.services.iter().filter(|service| is_concerned(&service.record.name));
    first.runs = services.filter_map(|service| past_runs(service, request.since_ms)).collect();
    for volume in &status.volumes {
        first.backups.extend(past_backups(volume, request.since_ms, is_concerned));
    }

    let (sender, replies) = async_channel::bounded(1);
    let permits = Arc::new(Semaphore::new(NODES_AT_ONCE));
    let wanted =
        |it: &&ServiceView| request.service.is_empty() || request.service == it.record.name;
    let tasks = status.services.iter().filter(wanted).flat_map(|service| &service.tasks);
    let with_tasks = BTreeSet::from_iter(tasks.map(|task| task.node));
    for node in status.nodes {
        let is_asked = match request.node.as_str() {
            "" if node.is_device() => {
                request.with_devices
                    && node.state != NodeState::Lost
                    && with_tasks.contains(&node.id)
            }
            id => id.is_empty() || id == node.id.to_string(),
        };
        if !is_asked {
            continue;
        }
        let source = NodeSource {
            api: api.clone(),
            is_device: node.is_device(),
            id: node.id,
            address: node.address,
            name: node.name,
            joined_ms: node.joined_ms,
            project: project.clone(),
            out: sender.clone(),
        };
        let (request, permits) = (request.clone(), permits.clone());
        let forward = async move {
            let _permit = permits.acquire().await;
            let error = source.forward(request).await.err().map(explain).unwrap_or_default();
            source.send(None, error).await;
        };
        api.peers.spawner().0.spawn(forward).detach();
    }
    Ok(Box::pin(stream::once(first).chain(replies).map(Ok)))
}

/// Returns the deploys and updates of the wanted services, and the starts and exits of their tasks.
/// With `includes_boots`, also returns the boots of nodes. The events come from this node's copy of
/// the state, so that the history also works without a leader.
async fn events_reply(
    api: &Api,
    includes_boots: bool,
    includes_service: impl Fn(&str) -> bool,
) -> Result<v1::HistoryReply, Status> {
    let query = Query::Events { after: 0, limit: (EVENTS_KEPT + OLDER_EVENTS_KEPT) as u32 };
    let answer = api.replica.ask(Principal::Admin, Request::Read { stale: true, query }).await;
    let Answer::Read { view: QueryResult::Events(events), .. } = answer else {
        return Err(into_status(answer));
    };

    // Old events get deleted, so tell the client from which time on the list is complete.
    let events_since_ms = complete_since_ms(&events);

    let is_selected = |event: &Event| match event.name.as_str() {
        "service.deployed" | "service.updated" => includes_service(&event.subject),
        "task.started" | "task.exited" => {
            event.subject.rsplit_once('.').is_some_and(|(service, _)| includes_service(service))
        }
        "node.booted" => includes_boots,
        _ => false,
    };
    let events = events.into_iter().filter(is_selected).map(to_proto::event).collect();
    Ok(v1::HistoryReply { events, events_since_ms, ..Default::default() })
}

/// Returns the scheduled runs of `service` that began at `since_ms` or later, if it ever had one.
fn past_runs(service: &ServiceView, since_ms: u64) -> Option<v1::PastRuns> {
    let times = service.record.runs.as_ref()?.times.as_ref()?;
    let runs = times.iter().filter(|run| run.began_ms >= since_ms).map(|run| v1::PastRun {
        task: run.task.0,
        began_ms: run.began_ms,
        took_ms: run.took_ms,
        has_failed: run.has_failed,
    });
    Some(v1::PastRuns {
        service: service.record.name.clone(),
        runs: runs.collect(),
        since_ms: if times.len() < RUN_TIMES_KEPT { 0 } else { times[0].began_ms },
    })
}

/// Returns the listed backups of `volume` from `since_ms` on, if a concerned service uses it.
fn past_backups(
    volume: &VolumeView,
    since_ms: u64,
    is_concerned: impl Fn(&str) -> bool,
) -> Vec<v1::PastBackup> {
    let services = Vec::from_iter(volume.used_by.iter().filter(|it| is_concerned(it)).cloned());
    if services.is_empty() {
        return Vec::new();
    }
    // Several repositories may have the same backup.
    let mut pauses = BTreeMap::new();
    for (_, repository) in &volume.repositories {
        for backup in &repository.older_backups {
            pauses.entry(backup.at_ms).or_insert(None);
        }
        if let Some(newest) = &repository.newest {
            pauses.insert(newest.at_ms, newest.details.map(|details| details.paused_ms));
        }
    }
    let backups = pauses.range(since_ms..).map(|(&at_ms, &paused_ms)| v1::PastBackup {
        volume: volume.name.clone(),
        at_ms,
        services: services.clone(),
        paused_ms,
    });
    backups.collect()
}

/// Returns the time from which on no event is missing from `events`, or 0 if none was ever deleted.
/// Events are numbered consecutively from 1, so this is the time of the first event after the last
/// gap. For example, with the ids 3, 7 and 8, it is the time of event 7.
fn complete_since_ms(events: &[Event]) -> u64 {
    let mut expected_id = 1;
    let mut since_ms = 0;
    for event in events {
        if event.id > expected_id {
            since_ms = event.at_ms;
        }
        expected_id = event.id + 1;
    }
    since_ms
}

/// One node whose history is sent to a reader.
struct NodeSource {
    api: Arc<Api>,
    is_device: bool,
    id: NodeId,
    address: String,
    name: String,
    joined_ms: u64,
    /// The only project that the reader may see. `None`: it may see all.
    project: Option<ProjectName>,
    out: Sender<v1::HistoryReply>,
}

impl NodeSource {
    /// Reads the history blocks of one node, and sends them to the client, without the services
    /// that the client may not see. Stops when the blocks end or the client has left. Fails if the
    /// node is silent for too long.
    async fn forward(&self, request: v1::HistoryRequest) -> Result<(), Status> {
        let timeout_error = || refuse("unavailable", "it does not answer");
        let mut blocks =
            with_timeout(ANSWERS_WITHIN, self.open(request)).await.ok_or_else(timeout_error)??;
        let (started, mut bytes) = (Instant::now(), 0);
        while !self.out.is_closed() {
            if self.is_device && (started.elapsed() > DEVICE_MAX || bytes > DEVICE_BYTES_MAX) {
                return Err(refuse("limit", "it sends too much, or too slowly"));
            }
            let next = with_timeout(ANSWERS_WITHIN, blocks.try_next())
                .await
                .ok_or_else(timeout_error)??;
            let Some(mut block) = next else { break };
            bytes += block.encoded_len();
            if let Some(project) = &self.project {
                block.services.retain(|it| project.owns(&it.service));
            }
            // The second argument is the error message, which is empty for a success.
            self.send(Some(block), String::new()).await;
        }
        Ok(())
    }

    async fn open(&self, request: v1::HistoryRequest) -> Result<Replies<v1::HistoryBlock>, Status> {
        if self.id == self.api.node {
            return here(&self.api, request).await;
        }
        let blocks = self.api.peers.history(self.id, &self.address, request).await?;
        Ok(Box::pin(blocks))
    }

    async fn send(&self, block: Option<v1::HistoryBlock>, error: String) {
        let (node, name) = (self.id.to_string(), self.name.clone());
        let joined_ms = self.joined_ms;
        let reply = v1::HistoryReply { node, name, joined_ms, block, error, ..Default::default() };
        // This fails if the reader has left.
        let _ = self.out.send(reply).await;
    }
}

/// Returns the message for the client about a node whose history cannot be read.
fn explain(error: Status) -> String {
    if error.message().is_empty() { error.code().to_string() } else { error.message().into() }
}
