//! Reads the logs of services from the cluster, for `disco logs` and for the dashboard.
//!
//! The feed asks one node, which merges the lines of all nodes. With a `tail`, it first reads the
//! newest lines, and then follows from where those end. If a node fails while the feed follows, it
//! asks again for the lines that have not arrived.

use super::{CANNOT, positions::Positions, tail};
use crate::{
    cluster::client::Client,
    terminal::{message::Failure, out::now_ms},
};
use async_channel::Sender;
use async_io::Timer;
use disco_model::projects::hook::is_script_log;
use futures_lite::FutureExt as _;
use proto::v1;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// How many events may wait for the feed's reader.
pub const EVENTS_AHEAD: usize = 256;
/// How long to wait before reconnecting after the stream has ended.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a follower tolerates a silent connection. It can give up early, because it resumes on a
/// new connection without losing lines.
const FOLLOWED_SILENCE_MAX: Duration = Duration::from_secs(10);
/// How long to wait before retrying if a node's log could not be read.
const PAUSE_MISSING: Duration = Duration::from_secs(2);
/// A stream reports a node that it cannot reach within this time.
const REPORTED_WITHIN: Duration = Duration::from_secs(6);
/// How long after `until_ms` earlier lines may still arrive.
const LAST_LINES_MS: u64 = 1_000;

/// What a [`LogFeed`] tells its reader.
pub enum LogEvent {
    /// The next line. Each line is sent once.
    Line(v1::LogLine),
    /// A node no longer has the lines from before the time of this notice.
    OlderDropped(v1::LogLine),
    /// All lines of the `tail` have been sent, and the feed now follows.
    CaughtUp,
    /// The cluster's nodes, which may have changed.
    Nodes(Vec<v1::Node>),
    /// The logs of the node with this id cannot be read. This is not repeated before `Readable`.
    Unreadable {
        node: String,
        message: String,
    },
    Readable {
        node: String,
    },
    /// The connection to the node that merges the logs was lost, for this reason.
    Disconnected(String),
    Connected,
}

/// Why a stream of log lines ended too early.
enum StreamError {
    /// The connection to the node that sends the stream was lost.
    ConnectionLost(String),
    /// The node that sends the stream cannot read another node's log.
    NodeUnreadable,
    Failed(Failure),
}

pub struct LogFeed {
    /// The lines that are wanted. `tail` is cleared once those lines are sent, and `removed` is set
    /// if the services disappear.
    pub request: v1::LogsRequest,
    /// The ids of the nodes whose logs cannot be read.
    pub missing: BTreeSet<String>,
    /// No line from this time on is wanted.
    until_ms: u64,
    limits: tail::ReplicaTails,
    positions: Positions,
}

impl LogFeed {
    /// Prepares to read the lines of `request` from before `until_ms`.
    pub fn new(request: v1::LogsRequest, status: &v1::Status, until_ms: u64) -> LogFeed {
        LogFeed {
            limits: tail::ReplicaTails::of(status, &request),
            request,
            missing: BTreeSet::new(),
            until_ms,
            positions: Positions::default(),
        }
    }

    /// Sends the log to `out`. When following, ends only once the services are removed or
    /// `until_ms` has passed. After an error, another call continues where this one has stopped.
    ///
    /// # Errors
    /// The cluster refuses the request, or the connection breaks while the feed does not follow.
    pub async fn run(
        &mut self,
        client: &mut Client,
        out: &Sender<LogEvent>,
    ) -> Result<(), Failure> {
        loop {
            let mut request = self.positions.resume(&self.request, now_ms());
            let result = if request.tail == 0 {
                self.read(client, &request, None, out).await
            } else {
                (request.precedes_follow, request.follow) = (request.follow, false);
                match self.read_tail(client, &request, out).await {
                    Ok(()) if self.request.follow => continue,
                    result => result,
                }
            };
            self.request.follow &= self.until_ms > now_ms();

            match result {
                Ok(()) if !self.request.follow => return Ok(()),
                Err(StreamError::Failed(failure)) => return Err(failure),
                Err(StreamError::ConnectionLost(reason)) if !self.request.follow => {
                    return Err(Failure::negative("the logs ended early").because(reason));
                }
                Err(StreamError::NodeUnreadable) => {}
                // A followed stream ends only if the node fails or the services are removed.
                other => {
                    if let Err(StreamError::ConnectionLost(reason)) = other {
                        send(out, LogEvent::Disconnected(reason)).await;
                    }
                    client.try_next_address();
                    Timer::after(PAUSE).await;
                }
            }

            // Before reconnecting, refresh the nodes and check that a service still exists.
            if let Ok(status) = client.status(false).await {
                let v1::LogsRequest { service, more_services, .. } = &self.request;
                let is_wanted =
                    |it: &v1::Service| it.name == *service || more_services.contains(&it.name);
                if !is_script_log(service) && !status.services.iter().any(is_wanted) {
                    // Ask once more, for the lines that had not arrived yet, and for a last line
                    // without a line feed.
                    (self.request.follow, self.request.removed) = (false, true);
                }
                send(out, LogEvent::Nodes(status.nodes)).await;
            }
        }
    }

    /// Reads and sends the newest lines. They can be chosen only when all have arrived, so a
    /// follower whose stream breaks sends nothing, and starts over.
    async fn read_tail(
        &mut self,
        client: &mut Client,
        request: &v1::LogsRequest,
        out: &Sender<LogEvent>,
    ) -> Result<(), StreamError> {
        let mut lines = Vec::new();
        let result = self.read(client, request, Some(&mut lines), out).await;
        let notices = Vec::from_iter(lines.extract_if(.., |line| is_dropped_notice(line)));
        for notice in notices {
            if tail::reaches_back_to(&notice, &lines, request.tail) {
                send(out, LogEvent::OlderDropped(notice)).await;
            }
        }
        if result.is_err() && (self.request.follow || lines.is_empty()) {
            return result;
        }
        // Without any line, there is no time from which to follow a missing node.
        if self.request.follow && lines.is_empty() && !self.missing.is_empty() {
            Timer::after(PAUSE_MISSING).await;
            return Err(StreamError::NodeUnreadable);
        }

        let omitted = self.limits.omitted(&lines);
        for line in lines {
            if self.positions.is_new(&line) && omitted.get(&line.task) < Some(&line.end) {
                send(out, LogEvent::Line(line)).await;
            }
        }
        // A device without lines so far must not send its whole log to the follower.
        self.request.device_tail = self.request.tail;
        self.request.tail = 0;
        self.positions.skip_older_lines(now_ms());
        send(out, LogEvent::CaughtUp).await;
        result
    }

    /// Reads one stream, until it ends or `until_ms` has passed. Adds its lines to `held` if that is
    /// given, and otherwise sends them.
    async fn read(
        &mut self,
        client: &mut Client,
        request: &v1::LogsRequest,
        mut held: Option<&mut Vec<v1::LogLine>>,
        out: &Sender<LogEvent>,
    ) -> Result<(), StreamError> {
        let silence = self.request.follow.then_some(FOLLOWED_SILENCE_MAX);
        let mut lines =
            client.logs_tolerating(request, silence).await.map_err(|error| {
                match error.is_unanswered() {
                    true => StreamError::ConnectionLost(error.to_string()),
                    false => StreamError::Failed(error.failure(CANNOT)),
                }
            })?;
        self.request.reports_dropped = false;
        send(out, LogEvent::Connected).await;

        // The nodes that this stream has reported as unreadable, and when a follower asks again.
        let mut reported = BTreeSet::new();
        let mut retry_at = None;
        let opened_at = Instant::now();
        loop {
            let now = Instant::now();
            if retry_at.is_some_and(|at| at <= now) {
                return Err(StreamError::NodeUnreadable);
            }
            let settled_at = (self.missing != reported).then_some(opened_at + REPORTED_WITHIN);
            if settled_at.is_some_and(|at| at <= now) {
                self.keep_missing(|node| reported.contains(node), out).await;
                continue;
            }
            let ends_at = (request.follow && self.until_ms != u64::MAX).then(|| {
                now + Duration::from_millis(self.until_ms.saturating_sub(now_ms()) + LAST_LINES_MS)
            });
            let timeout = async {
                let first = [retry_at, settled_at, ends_at].into_iter().flatten().min();
                first.map_or_else(Timer::never, Timer::at).await;
                None
            };

            let message = async { Some(lines.message().await) };
            let next = message.or(timeout).await;
            let line = match next {
                Some(Ok(Some(line))) => line,
                Some(Ok(None)) => {
                    self.keep_missing(|node| reported.contains(node), out).await;
                    return Ok(());
                }
                Some(Err(status)) => {
                    return Err(StreamError::ConnectionLost(status.message().into()));
                }
                None if ends_at.is_some_and(|at| at <= Instant::now()) => return Ok(()),
                None => continue,
            };

            if is_dropped_notice(&line) {
                match &mut held {
                    Some(held) => held.push(line),
                    None => send(out, LogEvent::OlderDropped(line)).await,
                }
            } else if line.task.is_empty() {
                // A line without a task reports a node whose log cannot be read. The other nodes'
                // lines go on until the retry.
                if request.follow {
                    retry_at.get_or_insert_with(|| Instant::now() + PAUSE_MISSING);
                }
                reported.insert(line.node.clone());
                if self.missing.insert(line.node.clone()) {
                    let text = String::from_utf8_lossy(&line.text);
                    let message = text.strip_prefix("disco: ").unwrap_or(&text).to_owned();
                    send(out, LogEvent::Unreadable { node: line.node, message }).await;
                }
            } else if line.at_ms >= self.until_ms {
                // Stop following once earlier lines from slower nodes have had time to arrive.
                if request.follow && now_ms().saturating_sub(self.until_ms) > LAST_LINES_MS {
                    return Ok(());
                }
            } else if let Some(held) = &mut held {
                held.push(line);
            } else if self.positions.is_new(&line) {
                if self.missing.contains(&line.node) && !reported.contains(&line.node) {
                    self.keep_missing(|node| *node != line.node, out).await;
                }
                send(out, LogEvent::Line(line)).await;
            }
        }
    }

    /// Reports as readable again the missing nodes for which `is_missing` does not hold.
    async fn keep_missing(&mut self, is_missing: impl Fn(&String) -> bool, out: &Sender<LogEvent>) {
        for node in self.missing.clone() {
            if !is_missing(&node) {
                self.missing.remove(&node);
                send(out, LogEvent::Readable { node }).await;
            }
        }
    }
}

fn is_dropped_notice(line: &v1::LogLine) -> bool {
    line.request.as_ref().is_some_and(|it| it.older_dropped)
}

async fn send(out: &Sender<LogEvent>, event: LogEvent) {
    // A reader that goes away also drops the feed.
    let _ = out.send(event).await;
}
