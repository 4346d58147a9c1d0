//! Streams the log lines of services, from this node alone or from all nodes. A client can also
//! ask for a service's recorded HTTP requests, or for the output of the configuration script.
//!
//! One stream carries any number of services, so a command costs each node one connection.
//!
//! Lines from several nodes are merged by time. When following, the merge does not wait long for a
//! *silent* node, one that has sent nothing for a moment, so that it does not block the others.
//! Without following, many devices are read in groups, and each group is merged by itself.

mod devices;

use self::devices::DeviceReader;
use super::{history_store::ingress_log_number, requests, usage};
use crate::drivers::api::Api;
use async_channel::{Receiver, Sender, TryRecvError};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{DEVICES_ASKED_AT_ONCE, DEVICES_FOLLOWED_MAX},
    },
    network::ingress::INGRESS_LABEL,
    projects::{hook::is_script_log, project::ProjectName, secret::SecretMask},
    query::{Answer, Principal, Request},
};
use disco_os::wall_clock::wall_ms;
use disco_runner::task_logs::{
    Follower, Logs,
    lines::{LineFilter, LogLine, LogReader},
};
use futures_lite::{FutureExt, Stream, StreamExt, stream};
use proto::{
    v1,
    wire::{from_proto, refusal::refuse},
};
use smol::lock::Semaphore;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Code, Status};

pub(crate) type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
pub(crate) type Lines = Replies<v1::LogLine>;

/// How long the merge waits for a node's next line when lines from other nodes are ready.
const SILENCE: Duration = Duration::from_millis(300);
/// How often to check whether the service now has tasks on additional nodes, and whether the reader
/// is still authorized.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How many lines from one node may be queued for the merge.
const QUEUED_LINES_MAX: usize = 16;

/// Returns the names of the services whose logs `request` asks for.
pub(crate) fn services_of(request: &v1::LogsRequest) -> Vec<&String> {
    std::iter::once(&request.service).chain(&request.more_services).collect()
}

/// Whether the lines are sent one service after the other, instead of by time alone.
fn is_sorted_by_service(request: &v1::LogsRequest) -> bool {
    !request.more_services.is_empty() && !request.follow && !request.precedes_follow
}

/// Returns the service of a task like `web.3`.
fn service_of_task(task: &str) -> &str {
    task.rsplit_once('.').map_or(task, |(service, _)| service)
}

/// Returns this node's log lines for `request`: the output of a service's tasks, or its recorded
/// HTTP requests.
///
/// # Errors
/// `busy`: too many streams. `internal`: a log file cannot be read.
pub(crate) async fn serve_locally(
    api: &Arc<Api>,
    request: &v1::LogsRequest,
) -> Result<Lines, Status> {
    let busy = || {
        refuse("busy", "this node already serves as many log streams as it can; try again later")
    };
    // Every stream needs a `follower`, because it also serves as the permit for one open stream.
    let follower = api.logs.follow().ok_or_else(busy)?;
    let wants_http_requests = request.requests;
    if wants_http_requests {
        return Ok(Box::pin(Box::pin(requests::serve_locally(api, request, follower)).await?));
    }

    let filter = LineFilter {
        service: request.service.clone(),
        task: request.task.clone(),
        more_services: request.more_services.iter().cloned().collect(),
        by_service: is_sorted_by_service(request),
        follow: request.follow || request.precedes_follow,
        since_ms: request.since_ms,
        until_ms: request.until_ms,
        tail: request.tail,
        contains: request.contains.clone(),
        read_to: request.read_to.iter().map(|(task, end)| (*task, *end)).collect(),
    };
    let failed = |error: std::io::Error| refuse("internal", format!("cannot read logs: {error}"));
    let logs = api.logs.clone();
    let reader = api.logs.on_disk(move || LogReader::open(logs, filter)).await.map_err(failed)?;
    let reading = Reading {
        logs: api.logs.clone(),
        reader: Some(reader),
        read: VecDeque::new(),
        follower,
        follow: request.follow,
        listed_at: Instant::now(),
    };

    let notice = dropped_notice(api, request).await;
    let node = api.node.to_string();

    // The output of cluster.js is stored like a task's log, under a made-up task number. Label it
    // with the script's name instead.
    let script_name = is_script_log(&request.service).then(|| request.service.clone());
    let lines = stream::unfold(reading, move |mut reading| {
        let node = node.clone();
        let script_name = script_name.clone();
        async move {
            let line = reading.next().await.transpose()?;
            let message =
                line.map_err(failed).map(|LogLine { at_ms, task, text, end, deleted }| {
                    let task = script_name.unwrap_or(task);
                    v1::LogLine { at_ms, task, node, text, end, deleted, request: None }
                });
            Some((message, reading))
        }
    });

    let lines = lines.map(|line| line.map(label_ingress_warning));
    Ok(Box::pin(stream::iter(notice.map(Ok)).chain(lines)))
}

/// Returns a notice for the client if some of the lines that it asks for were deleted. A client
/// that only asks for the newest lines gets none.
async fn dropped_notice(api: &Api, request: &v1::LogsRequest) -> Option<v1::LogLine> {
    let wants_newest = request.tail > 0 && request.since_ms == 0 && request.contains.is_empty();
    if !request.reports_dropped || wants_newest {
        return None;
    }
    let services: Vec<String> = services_of(request).into_iter().cloned().collect();
    let (logs, task) = (api.logs.clone(), request.task.clone());
    let at_ms = api.logs.on_disk(move || logs.deleted_until_ms(&services, &task)).await?;
    (at_ms >= request.since_ms).then(|| requests::dropped_notice(api, &request.service, at_ms))
}

/// Labels a warning about failed HTTP requests as `SERVICE.ingress`, and leaves other lines
/// unchanged. These warnings are stored like a task's log, under a made-up task number that would
/// mean nothing to a user.
fn label_ingress_warning(line: v1::LogLine) -> v1::LogLine {
    let Some((service, number)) = line.task.rsplit_once('.') else { return line };
    if number.parse::<u64>() != Ok(ingress_log_number(service).0) {
        return line;
    }
    // `end` is normally the line's end offset in its log. Clients drop a line as a duplicate unless
    // `end` has grown since the last line with that label. All nodes share this label, and their
    // offsets are unrelated, so use the time instead.
    let task = format!("{service}.ingress");
    v1::LogLine { task, end: line.at_ms, ..line }
}

/// A log reader that runs on a helper thread, and the lines it has read ahead.
struct Reading {
    logs: Arc<Logs>,
    /// `None` while the helper thread uses the reader, and after a read failed.
    reader: Option<LogReader>,
    read: VecDeque<LogLine>,
    follower: Follower,
    follow: bool,
    /// When the reader last looked for new tasks.
    listed_at: Instant,
}

impl Reading {
    /// Returns the next log line, or `None` at the end of the logs or after an earlier error. When
    /// following, waits for new lines instead of ending.
    async fn next(&mut self) -> std::io::Result<Option<LogLine>> {
        let mut resets_backoff = true;
        let mut is_at_end = false;
        loop {
            // `self.read` buffers the lines that were read from the disk but not returned yet.
            if let Some(line) = self.read.pop_front() {
                return Ok(Some(line));
            }
            // A failed read drops the reader.
            if self.reader.is_none() || (is_at_end && !self.follow) {
                return Ok(None);
            }
            // Follow the log like `tail -f`: pause, and look for new lines, until there are some.
            if is_at_end {
                self.follower.wait(resets_backoff).await;
                resets_backoff = false;
            }
            // A task that never stops writing must not hide new tasks.
            let lists = is_at_end || (self.follow && self.listed_at.elapsed() > CHECK_INTERVAL);
            let has_more = if lists {
                self.listed_at = Instant::now();
                self.read_ahead(|reader| reader.find_new().and_then(|()| reader.next_lines()))
                    .await?
            } else {
                self.read_ahead(LogReader::next_lines).await?
            };
            is_at_end = !has_more;
        }
    }

    /// Runs `read` on a helper thread, and buffers the lines that it returns. Returns whether there
    /// were any, or a search has to go on. After an error, the reader is gone and nothing more is
    /// read.
    async fn read_ahead(
        &mut self,
        read: fn(&mut LogReader) -> std::io::Result<VecDeque<LogLine>>,
    ) -> std::io::Result<bool> {
        let Some(mut reader) = self.reader.take() else { return Ok(false) };
        let (reader, lines) = self
            .logs
            .on_disk(move || {
                let lines = read(&mut reader);
                (reader, lines)
            })
            .await;
        self.read = lines?;
        let has_more = !self.read.is_empty() || reader.is_searching();
        self.reader = Some(reader);
        Ok(has_more)
    }
}

/// Merges the log lines from all nodes that run a task of the service. If `request.requests` is
/// set, instead merges the HTTP request logs of all nodes that accept traffic from outside the
/// cluster.
///
/// # Errors
/// The service does not exist, or the query for the nodes that run its tasks has failed.
pub(crate) async fn merged(
    api: Arc<Api>,
    principal: Principal,
    request: v1::LogsRequest,
) -> Result<Lines, Status> {
    let nodes = nodes_of(&api, &principal, &request).await?;
    let mask = if request.masks_secrets { Some(secret_mask(&api, &request).await?) } else { None };
    let sources = Sources { by_service: is_sorted_by_service(&request), open: Vec::new() };
    let mut merge = Merge {
        mask,
        api,
        principal,
        request,
        // The nodes that are being read, which `open` fills in.
        known: BTreeMap::new(),
        waiting_devices: VecDeque::new(),
        device_calls: Arc::new(Semaphore::new(DEVICES_ASKED_AT_ONCE)),
        device_count: 0,
        sources,
        nodes_listed_at: Instant::now(),
    };
    merge.open(nodes);
    Ok(Box::pin(stream::unfold(merge, |mut merge| async move {
        let mut line = merge.next().await?;
        if let Some(mask) = &merge.mask {
            line.text = mask.apply(&line.text);
        }
        Some((Ok(line), merge))
    })))
}

/// Returns the mask for the secrets of the project whose logs `request` asks for.
async fn secret_mask(api: &Api, request: &v1::LogsRequest) -> Result<SecretMask, Status> {
    let project = ProjectName::from_full_name(&request.service);
    match api.replica.ask(Principal::Admin, Request::SecretMask(project)).await {
        Answer::SecretMask(Some(mask)) => Ok(mask),
        _ => Err(refuse("unavailable", "this node cannot mask the secrets in the logs now")),
    }
}

/// Passes on the items of `lines` until `check_access` fails, and then ends the stream with that
/// error. Checks every `CHECK_INTERVAL`, even if no lines arrive, so that a client whose
/// certificate is revoked cannot keep reading.
pub(crate) fn while_allowed<T: 'static>(
    lines: Replies<T>,
    check_access: impl Fn() -> Result<(), Status> + Send + 'static,
) -> Replies<T> {
    let timer = async_io::Timer::after(CHECK_INTERVAL);
    // The stream's state becomes `None` after a refusal, which ends it.
    Box::pin(stream::unfold(Some((lines, check_access, timer)), |reading| async move {
        let (mut lines, check_access, mut timer) = reading?;
        loop {
            let check_is_due = async {
                (&mut timer).await;
                None
            };
            match check_is_due.or(async { Some(lines.next().await) }).await {
                Some(Some(line)) => return Some((line, Some((lines, check_access, timer)))),
                // `lines` has ended.
                Some(None) => return None,
                // The timer has fired first.
                None => timer.set_after(CHECK_INTERVAL),
            }
            if let Err(refused) = check_access() {
                return Some((Err(refused), None));
            }
        }
    }))
}

pub(super) struct LogNode {
    pub id: NodeId,
    pub address: String,
    name: String,
    /// For a device that the request does not name: the requested services that have a task there.
    device_services: Option<Vec<String>>,
    /// Whether the node has no task of the service now, and so can have only logs of earlier tasks.
    is_idle: bool,
    /// Whether the cluster knows of no task of the service on the node, now or earlier. The node is
    /// still asked, because that record begins anew after `disco down`, but its silence is no error.
    is_unrelated: bool,
}

/// Returns the nodes to ask for the log lines that `request` selects. Fails if none of its services
/// exists, unless the client asks for the logs of a removed service.
async fn nodes_of(
    api: &Api,
    principal: &Principal,
    request: &v1::LogsRequest,
) -> Result<Vec<LogNode>, Status> {
    let status = api.leaders_status(principal.clone()).await?;
    let service = &request.service;
    let wanted = BTreeSet::from_iter(services_of(request));
    let declared = Vec::from_iter(status.services.iter().filter(|it| wanted.contains(&it.name)));
    if declared.is_empty() && !request.removed && !is_script_log(service) {
        return Err(refuse("not_found", format!("there is no service `{service}`")));
    }

    // A client can ask for the output of all earlier tasks too. That may be on nodes that are idle
    // now, which means that they have no task of the service.
    let includes_idle_nodes = request.earlier && !request.requests && request.task.is_empty();
    let wants_http_requests = request.requests;
    let wants_output_of_tasks =
        !declared.is_empty() && !request.removed && !wants_http_requests && request.node.is_empty();
    let has_ingress_label = |node: &v1::Node| node.labels.contains_key(INGRESS_LABEL);
    let any_has_ingress_label = status.nodes.iter().any(has_ingress_label);
    let mut on_devices = services_by_node(&declared, request);
    let mut nodes = Vec::new();
    for node in status.nodes {
        let mut device_services = None;
        let is_source = if !request.node.is_empty() {
            if node.id != request.node {
                continue;
            }
            true
        } else if node.is_device() {
            device_services = on_devices.remove(node.id.as_str());
            if device_services.is_none() || node.state == "lost" || wants_http_requests {
                continue;
            }
            true
        } else if wants_http_requests {
            // Requests arrive at the nodes with this label, or at all nodes if none has it.
            has_ingress_label(&node) || !any_has_ingress_label
        } else {
            may_have_output(&node, &declared, request)
        };
        if is_source || (includes_idle_nodes && node.state != "lost") {
            let id = from_proto::node_id(&node.id)?;
            let is_unrelated =
                wants_output_of_tasks && !declared.iter().any(|it| it.has_had_task_on(&node.id));
            let v1::Node { address, name, .. } = node;
            let is_idle = !is_source;
            nodes.push(LogNode { id, address, name, device_services, is_idle, is_unrelated });
        }
    }
    Ok(nodes)
}

/// Returns, by the id of a node, the names of those `services` that have a task there. If `request`
/// names a task that the cluster lists, only that task counts.
fn services_by_node<'a>(
    services: &[&'a v1::Service],
    request: &v1::LogsRequest,
) -> BTreeMap<&'a str, Vec<String>> {
    let mut by_node: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for service in services {
        let is_named = |task: &v1::Task| {
            task.id == request.task
                || task.id.rsplit_once('.').is_some_and(|(_, number)| number == request.task)
        };
        let has_named_task = service.tasks.iter().any(is_named);
        for task in service.tasks.iter().filter(|task| !has_named_task || is_named(task)) {
            let names = by_node.entry(&task.node).or_default();
            if names.last() != Some(&service.name) {
                names.push(service.name.clone());
            }
        }
    }
    by_node
}

/// Returns whether `node` may have the output that `request` asks for. `services` has the current
/// status of those requested services that exist.
fn may_have_output(node: &v1::Node, services: &[&v1::Service], request: &v1::LogsRequest) -> bool {
    // The client asks for a removed service, and nobody knows any more where that ran.
    if request.removed {
        return true;
    }
    let tasks = || services.iter().flat_map(|service| &service.tasks);
    if tasks().any(|task| task.node == node.id) {
        return true;
    }
    if node.state == "lost" {
        return false;
    }
    // cluster.js runs on the leader, and any node may have been the leader.
    if is_script_log(&request.service) {
        return true;
    }
    // A task that the cluster no longer lists may have run on any node. The tasks of a failed
    // rolling update soon leave the list; with `earlier`, their nodes are read as idle ones.
    let has_failed_update =
        !request.earlier && services.iter().any(|service| !service.roll_problem.is_empty());
    let wants_unlisted_task =
        !request.task.is_empty() && tasks().all(|task| task.id != request.task);
    has_failed_update || wants_unlisted_task
}

struct Merge {
    mask: Option<SecretMask>,
    api: Arc<Api>,
    principal: Principal,
    request: v1::LogsRequest,
    /// For each node that is read, a channel that closes when the node is no longer idle. That of
    /// a device gets a message instead whenever the device is listed as present.
    known: BTreeMap<NodeId, Sender<()>>,
    /// The devices to read once the open streams have ended.
    waiting_devices: VecDeque<LogNode>,
    device_calls: Arc<Semaphore>,
    /// The number of devices that have been asked, or are waiting.
    device_count: usize,
    sources: Sources,
    nodes_listed_at: Instant,
}

impl Merge {
    /// Starts reading the logs of those `nodes` that are not being read yet. Also wakes the reader
    /// of each node that was idle (had no task of the service) and now has a task.
    fn open(&mut self, nodes: Vec<LogNode>) {
        for node in nodes {
            if node.device_services.is_some() {
                self.add_device(node);
                continue;
            }
            let is_idle = node.is_idle;
            // Each node gets a background reader, and a channel that never carries a message.
            // Closing that channel tells the reader that its node is no longer idle.
            let idle_signal = self.known.entry(node.id).or_insert_with(|| {
                let (idle_signal, while_idle) = async_channel::bounded(1);
                let (line_sender, lines) = async_channel::bounded(QUEUED_LINES_MAX);
                let mut request = self.request.clone();
                let node_since_ms = std::mem::take(&mut request.node_since_ms);
                if let Some(since_ms) = node_since_ms.get(&node.id.to_string()) {
                    request.since_ms = *since_ms;
                }
                // The future that reads this node's log lines into `line_sender`.
                let carrier =
                    forward_node_lines(self.api.clone(), node, request, while_idle, line_sender);
                self.sources.add(lines, Some(self.api.peers.spawner().0.spawn(carrier)));
                idle_signal
            });
            if !is_idle {
                idle_signal.close();
            }
        }
    }

    /// Starts reading a device, or lets it wait for its group, unless enough devices are read.
    fn add_device(&mut self, node: LogNode) {
        if let Some(is_listed) = self.known.get(&node.id) {
            // If this fails, the reader has yet to take the last message.
            let _ = is_listed.try_send(());
            return;
        }
        let is_enough = (1..=self.device_count).contains(&(self.request.devices_max as usize))
            || (self.request.follow && self.device_count >= DEVICES_FOLLOWED_MAX);
        if is_enough {
            return;
        }
        self.device_count += 1;
        if self.request.follow || self.device_count <= DEVICES_ASKED_AT_ONCE {
            self.open_device(node);
        } else {
            self.waiting_devices.push_back(node);
        }
    }

    fn open_device(&mut self, mut node: LogNode) {
        // The device learns only of its own services.
        let mut services = node.device_services.take().unwrap_or_default().into_iter();
        let mut request = v1::LogsRequest {
            service: services.next().unwrap_or_default(),
            more_services: services.collect(),
            ..self.request.clone()
        };
        match std::mem::take(&mut request.node_since_ms).get(&node.id.to_string()) {
            Some(since_ms) => request.since_ms = *since_ms,
            None => {
                request.read_to.clear();
                request.tail = request.tail.max(request.device_tail);
            }
        }

        let (listed_signal, is_listed) = async_channel::bounded(1);
        let (out, lines) = async_channel::bounded(QUEUED_LINES_MAX);
        self.known.insert(node.id, listed_signal);
        let (api, calls) = (self.api.clone(), self.device_calls.clone());
        let carrier = DeviceReader { api, node, request, calls, out }.run(is_listed);
        self.sources.add(lines, Some(self.api.peers.spawner().0.spawn(carrier)));
    }

    /// Returns the next line of the merged logs. When following, regularly checks for nodes that
    /// have gained a task, and ends only once the service is removed and all its tasks have
    /// stopped.
    async fn next(&mut self) -> Option<v1::LogLine> {
        while !self.request.follow {
            let line = self.sources.next(false).await;
            if line.is_some() || self.waiting_devices.is_empty() {
                return line;
            }
            for _ in 0..DEVICES_ASKED_AT_ONCE {
                let Some(node) = self.waiting_devices.pop_front() else { break };
                self.open_device(node);
            }
        }
        loop {
            let line = async { self.sources.next(true).await };
            let timeout = async {
                async_io::Timer::at(self.nodes_listed_at + CHECK_INTERVAL).await;
                None
            };
            if let Some(line) = line.or(timeout).await {
                return Some(line);
            }
            match nodes_of(&self.api, &self.principal, &self.request).await {
                Ok(nodes) => self.open(nodes),
                Err(status)
                    if status.code() == Code::NotFound
                        && !still_runs(&self.api, &self.request).await =>
                {
                    return None;
                }
                // The merge tries again after `CHECK_INTERVAL`.
                Err(_) => {}
            }
            self.nodes_listed_at = Instant::now();
        }
    }
}

/// Whether a task of a removed service is still stopping, and so may write more log lines. The
/// cluster's status does not list such tasks, so this looks in the nodes' usage reports.
async fn still_runs(api: &Arc<Api>, request: &v1::LogsRequest) -> bool {
    let nodes = usage::everywhere(api, v1::UsageRequest::default()).await.unwrap_or_default().nodes;
    let services = BTreeSet::from_iter(services_of(request).into_iter().map(String::as_str));
    let mut tasks = nodes.iter().flat_map(|node| &node.tasks);
    tasks.any(|task| services.contains(service_of_task(&task.task)))
}

/// The open streams of all nodes, merged by time.
#[derive(Default)]
struct Sources {
    open: Vec<LogSource>,
    /// Whether the streams are sorted by service first.
    by_service: bool,
}

struct LogSource {
    lines: Receiver<v1::LogLine>,
    head: Option<v1::LogLine>,
    /// This source sent no line within `SILENCE`, while lines of other nodes were ready. So the
    /// merge does not wait for it now.
    silent: bool,
    /// The async task that fills `lines`. Dropping the source cancels it.
    _carrier: Option<smol::Task<()>>,
}

impl Sources {
    fn add(&mut self, lines: Receiver<v1::LogLine>, carrier: Option<smol::Task<()>>) {
        self.open.push(LogSource { lines, head: None, silent: false, _carrier: carrier });
    }

    /// Returns the earliest line of all nodes, once each node either has a line ready or is marked
    /// as silent. Returns `None` if every source has ended and `follow` is false. Dropping the
    /// future loses no line.
    async fn next(&mut self, follow: bool) -> Option<v1::LogLine> {
        loop {
            // Move each source's next line into its `head`, and drop the sources that have ended.
            self.open.retain_mut(LogSource::poll_is_open);
            let has_line = self.open.iter().any(|source| source.head.is_some());
            if has_line && self.open.iter().all(|source| source.head.is_some() || source.silent) {
                let heads = self.open.iter().enumerate();
                let order = heads.filter_map(|(index, source)| {
                    let line = source.head.as_ref()?;
                    // A notice must not hold back its node's earlier lines.
                    if line.request.as_ref().is_some_and(|request| request.older_dropped) {
                        return Some((None, 0, index));
                    }
                    Some((self.by_service.then(|| service_of_task(&line.task)), line.at_ms, index))
                });
                let (.., first) = order.min()?;
                return self.open[first].head.take();
            }
            if self.open.is_empty() && !follow {
                return None;
            }
            // When following, a ready line waits only briefly for the other nodes. Without
            // `follow`, each stream ends on its own, so wait for all of them.
            let has_timeout = has_line && follow;
            self.wait(has_timeout).await;
        }
    }

    /// Waits until a line arrives at any source that has no pending line. If other sources have
    /// lines ready, waits at most `SILENCE`, and then marks every source without a line as silent.
    async fn wait(&mut self, others_have_lines: bool) {
        let timeout = async {
            if !others_have_lines {
                return std::future::pending().await;
            }
            async_io::Timer::after(SILENCE).await;
            true
        };

        // Race the timer, which yields `true`, against each source, which yields `false`.
        let mut race: Pin<Box<dyn Future<Output = bool> + Send + '_>> = Box::pin(timeout);
        for source in self.open.iter_mut().filter(|source| source.head.is_none()) {
            let next_line = async {
                // A stream that has ended also ends the wait. The caller deals with it.
                if let Ok(line) = source.lines.recv().await {
                    (source.head, source.silent) = (Some(line), false);
                }
                false
            };
            race = Box::pin(next_line.or(race));
        }

        let has_timed_out = race.await;
        if has_timed_out {
            for source in self.open.iter_mut().filter(|source| source.head.is_none()) {
                source.silent = true;
            }
        }
    }
}

impl LogSource {
    /// Moves the next line into `head`, if `head` is empty and a line has arrived. Returns `false`
    /// if the stream has ended.
    fn poll_is_open(&mut self) -> bool {
        if self.head.is_none() {
            match self.lines.try_recv() {
                Ok(line) => (self.head, self.silent) = (Some(line), false),
                Err(TryRecvError::Closed) => return false,
                Err(TryRecvError::Empty) => {}
            }
        }
        true
    }
}

/// Sends one node's log lines to `out`. If reading fails, sends a last line that describes the
/// error.
///
/// A node serves only a few streams at once. So an idle node, which has no task of the service, is
/// read once without following. Then this waits until the caller closes the channel `while_idle`,
/// which signals that the node has a task, and starts following.
async fn forward_node_lines(
    api: Arc<Api>,
    node: LogNode,
    request: v1::LogsRequest,
    while_idle: Receiver<()>,
    out: Sender<v1::LogLine>,
) {
    // Where each task's log ended when the idle node was read.
    let mut ends = BTreeMap::new();
    if node.is_idle && request.follow {
        let without_follow = v1::LogsRequest { follow: false, ..request.clone() };
        // A filter for `copy_lines` that lets every line through, and only notes its position.
        let record_end = |line: &v1::LogLine| {
            ends.insert(line.task.clone(), line.end);
            true
        };

        // Ignore an error: the client would restart the whole stream, which is not worth it for a
        // node that writes nothing.
        let _ = copy_lines(&api, &node, without_follow, &out, record_end).await;
        let _ = while_idle.recv().await;
    }

    // The second read repeats the request, so skip the lines that were sent already. After a task's
    // first new line, stop filtering that task: all its further lines are new.
    let is_new = |line: &v1::LogLine| {
        let is_new = ends.get(&line.task).is_none_or(|end| line.end > *end);
        if is_new {
            ends.remove(&line.task);
        }
        is_new
    };
    let follows = request.follow;
    let Err(status) = copy_lines(&api, &node, request, &out, is_new).await else { return };
    // A followed node may have got a task since it was listed.
    if node.is_unrelated && !follows {
        return;
    }

    // If this fails, the reader has closed its stream, and there is nothing more to do.
    let _ = out.send(failure_line(&node, &status)).await;
}

/// Returns the line that tells the client why the logs of `node` cannot be read.
pub(super) fn failure_line(node: &LogNode, status: &Status) -> v1::LogLine {
    let LogNode { id, address, name, .. } = node;
    let text =
        format!("disco: cannot read more logs from node {name} at {address}: {}", status.message());
    v1::LogLine {
        at_ms: wall_ms(),
        node: id.to_string(),
        text: text.into_bytes(),
        ..Default::default()
    }
}

/// Requests log lines from `node`, and sends those that pass `filter` to `out`, until either side
/// ends.
async fn copy_lines(
    api: &Arc<Api>,
    node: &LogNode,
    request: v1::LogsRequest,
    out: &Sender<v1::LogLine>,
    mut filter: impl FnMut(&v1::LogLine) -> bool,
) -> Result<(), Status> {
    let mut lines: Lines = if node.id == api.node {
        serve_locally(api, &request).await?
    } else {
        Box::pin(api.peers.task_logs(node.id, &node.address, request).await?)
    };
    while let Some(line) = lines.try_next().await? {
        if filter(&line) && out.send(line).await.is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};

    fn line(at_ms: u64) -> v1::LogLine {
        v1::LogLine { at_ms, ..Default::default() }
    }

    #[test]
    fn lines_of_several_nodes_come_by_time_until_all_have_ended() {
        let mut sources = Sources::default();
        for times in [&[1, 4, 5][..], &[], &[2, 3, 9]] {
            let (out, lines) = async_channel::bounded(QUEUED_LINES_MAX);
            times.iter().for_each(|at_ms| out.try_send(line(*at_ms)).expect("the queue has space"));
            sources.add(lines, None);
        }
        let mut times = Vec::new();
        while let Some(line) = block_on(sources.next(false)) {
            times.push(line.at_ms);
        }
        assert_eq!(times, [1, 2, 3, 4, 5, 9]);
    }

    #[test]
    fn a_reader_that_loses_its_rights_gets_no_more_lines() {
        let may = Arc::new(std::sync::atomic::AtomicBool::new(true));
        let asked = Arc::clone(&may);
        let allowed = move || match asked.load(std::sync::atomic::Ordering::Relaxed) {
            true => Ok(()),
            false => Err(refuse("removed", "it was removed")),
        };
        let endless: Lines = Box::pin(stream::repeat_with(|| Ok(line(1))));
        let silent: Lines = Box::pin(stream::pending());
        let mut both = [while_allowed(endless, allowed.clone()), while_allowed(silent, allowed)];
        assert_eq!(block_on(both[0].next()).map(|line| line.is_ok()), Some(true));
        may.store(false, std::sync::atomic::Ordering::Relaxed);
        let before = Instant::now();
        for lines in &mut both {
            while block_on(lines.next()).expect("the last message is the refusal").is_ok() {
                assert!(
                    before.elapsed() < CHECK_INTERVAL * 100,
                    "the stream should have ended by now"
                );
            }
            assert!(block_on(lines.next()).is_none());
        }
    }

    #[test]
    fn a_silent_node_does_not_delay_the_others_for_long() {
        let mut sources = Sources::default();
        let (silent, lines) = async_channel::bounded(QUEUED_LINES_MAX);
        sources.add(lines, None);
        let (out, lines) = async_channel::bounded(QUEUED_LINES_MAX);
        sources.add(lines, None);
        [5, 6, 7].iter().for_each(|at_ms| out.try_send(line(*at_ms)).expect("the queue has space"));
        let before = Instant::now();
        for at_ms in [5, 6] {
            assert_eq!(block_on(sources.next(true)), Some(line(at_ms)));
        }
        assert!(
            before.elapsed() >= SILENCE,
            "the merge should wait for the silent node, but took only {:?}",
            before.elapsed()
        );
        silent.try_send(line(1)).expect("the queue has space");
        assert_eq!(
            block_on(sources.next(true)),
            Some(line(1)),
            "a silent node should rejoin the merge when it sends a line"
        );
        drop((silent, out));
        assert_eq!(block_on(sources.next(true)), Some(line(7)));
        assert_eq!(
            block_on(poll_once(sources.next(true))),
            None,
            "the merge should keep waiting, because more nodes may be added"
        );
        assert_eq!(block_on(sources.next(false)), None);
    }
}
