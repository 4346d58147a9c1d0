//! `disco top --since`: reads the per-minute history of services from the nodes, and prints it.
//! `disco ui` reads the history through this module too.

use super::{
    charts::{self, Clock},
    marks::{self, Mark},
    timeline::{Coverage, Gap, Minute, NodeHistory, Timeline, start_ms},
};
use crate::{
    args::table::TopHistoryArgs,
    cluster::client::Client,
    commands::{
        services::{on_node, service},
        session::ClusterSession,
    },
    terminal::{
        local_time,
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
        text::plain,
    },
};
use disco_model::base::{duration::DAY_MS, limits};
use proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

const CANNOT: &str = "cannot show the history of services";

/// The history of a span of time, with the deploys and restarts in it.
pub struct History {
    pub timeline: Timeline,
    pub marks: Vec<Mark>,
    /// Set if marks before this time may be missing, because the cluster has deleted their events.
    marks_since_ms: Option<u64>,
    /// The `node.booted` events in the span. Without them, a reboot would look like crashes.
    boots: Vec<v1::Event>,
    /// The services with more runs than the cluster keeps, each with its first known run.
    forgotten_runs: Vec<(String, u64)>,
}

impl History {
    /// Reads the history from all nodes. A node that cannot be read has an error in the timeline.
    ///
    /// # Errors
    /// No manager answers, or it refuses the request.
    pub async fn read(
        client: &mut Client,
        mut request: v1::HistoryRequest,
    ) -> Result<History, Failure> {
        let now_ms = now_ms();

        // Limit the span to the past, and to the days that nodes keep.
        if request.until_ms == 0 || request.until_ms > now_ms {
            request.until_ms = now_ms + 1;
        }
        let oldest_ms = request.until_ms.saturating_sub(limits::HISTORY_FILES_KEPT as u64 * DAY_MS);
        request.since_ms = request.since_ms.max(oldest_ms);

        let (events_reply, nodes) = receive(client, &request).await?;
        let timeline = Timeline::new(request.minute_range(), nodes);
        let span = start_ms(timeline.minutes.start)..start_ms(timeline.minutes.end);
        let mut marks = marks::of(&events_reply);
        marks.retain(|mark| span.contains(&mark.at_ms));
        // The cluster deletes old events. If that affects the span, note from when the marks are
        // complete.
        let marks_since_ms =
            (events_reply.events_since_ms > span.start).then_some(events_reply.events_since_ms);
        let mut boots = events_reply.events;
        boots.retain(|event| event.name == "node.booted" && span.contains(&event.at_ms));
        let incomplete = events_reply.runs.into_iter().filter(|runs| runs.since_ms > span.start);
        let forgotten_runs = incomplete.map(|runs| (runs.service, runs.since_ms)).collect();
        Ok(History { timeline, marks, marks_since_ms, boots, forgotten_runs })
    }

    /// Returns a sentence for each node that cannot be read or has gaps, and the notes on events.
    pub fn gap_notes(&self, clock: Clock) -> Vec<String> {
        let mut notes = charts::gap_notes(&self.timeline, clock);
        notes.extend(self.event_notes(clock));
        notes
    }

    /// Returns a sentence for each boot of a node, and for marks that may be missing.
    fn event_notes(&self, clock: Clock) -> Vec<String> {
        let boots = self.boots.iter().map(|boot| {
            let time = clock.date_and_time(boot.at_ms);
            format!("node {} reported at {time}: {}", plain(&boot.subject), plain(&boot.text))
        });
        let missing_marks = self.marks_since_ms.map(|since_ms| {
            format!("deploys and restarts before {} may be missing", clock.date_and_time(since_ms))
        });
        let missing_runs = self.forgotten_runs.iter().map(|(service, since_ms)| {
            let time = clock.date_and_time(*since_ms);
            format!("runs of {} before {time} are not marked", plain(service))
        });
        boots.chain(missing_marks).chain(missing_runs).collect()
    }

    fn clock(&self) -> Clock {
        Clock::for_span(&self.timeline, local_time::zone)
    }
}

/// Requests the history, and reads the stream of replies. Returns two things: the first reply,
/// which lists the cluster's events such as deploys and restarts, and each node's measurements,
/// sorted by node name.
async fn receive(
    client: &mut Client,
    request: &v1::HistoryRequest,
) -> Result<(v1::HistoryReply, Vec<NodeHistory>), Failure> {
    let mut replies = client.usage_history(request).await.map_err(|error| error.failure(CANNOT))?;

    let mut nodes = BTreeMap::<(String, String), NodeHistory>::new();
    let stream_error = |status: tonic::Status| Failure::negative(CANNOT).because_of(&status);
    let first = replies.message().await.map_err(stream_error)?.unwrap_or_default();
    // Each further reply comes from one node. It has a block of measurements for consecutive
    // minutes, or an error that says why the rest of that node's history cannot be read.
    while let Some(reply) = replies.message().await.map_err(stream_error)? {
        let v1::HistoryReply { node: id, name, joined_ms, block, error, .. } = reply;
        let key = (name.clone(), id.clone());
        let node = nodes.entry(key).or_insert_with(|| NodeHistory {
            id,
            name,
            joined_ms,
            ..NodeHistory::default()
        });
        node.blocks.extend(block);
        if !error.is_empty() {
            node.error = Some(error);
        }
    }
    Ok((first, nodes.into_values().collect()))
}

/// Runs `disco top --since`: prints the history of services as charts or JSON. Exits with code 1 if
/// a node cannot be read.
pub async fn run(mut session: ClusterSession, args: TopHistoryArgs) -> Result<Exit, Failure> {
    let now_ms = now_ms();
    let since_ms = args.since.at_ms(now_ms);
    let until_ms = args.until.map_or(u64::MAX, |until| until.end_ms(since_ms, now_ms));
    if since_ms >= until_ms.min(now_ms + 1) {
        return Err(Failure::error("--since must be in the past, and before --until")
            .hint("for last night, write `disco top --since 22:00 --until 07:00`"));
    }
    let name = match &args.service {
        Some(typed) => session.service_name(typed).await?,
        None => String::new(),
    };

    let status = session.client.status(true).await.context(CANNOT)?;
    let node = args.node.as_deref().map(|typed| on_node::find(&status, typed)).transpose()?;
    if node.is_none() {
        let services = status.services.iter().filter(|it| name.is_empty() || it.name == name);
        let nodes = on_node::nodes_of(services);
        if !name.is_empty() {
            on_node::check_any_present(&status, &nodes, CANNOT)?;
        }
        if let count @ 1.. = on_node::count_absent(&status, &nodes) {
            session.out.say(on_node::skipped(count));
        }
    }

    let request = v1::HistoryRequest {
        since_ms,
        until_ms,
        service: name.clone(),
        with_devices: true,
        node: node.map(|node| node.id.clone()).unwrap_or_default(),
    };
    let history = History::read(&mut session.client, request).await?;
    let History { timeline, marks, .. } = &history;
    let is_empty = timeline.services().is_empty();
    // A removed service keeps its history, so a name is wrong only if there is none.
    if is_empty && !name.is_empty() {
        service::find(&status.services, &name)?;
    }

    if session.out.json {
        session.out.data(to_json(&history) + "\n")?;
    } else if is_empty {
        session.out.say("no task and no request was recorded in this time");
        for line in charts::work_without_charts(timeline, marks, history.clock()) {
            session.out.data(line + "\n")?;
        }
        for note in history.gap_notes(history.clock()) {
            session.out.say(note);
        }
    } else {
        session.out.data(charts::screen(timeline, marks, history.clock(), session.out.paint))?;
        for note in history.event_notes(history.clock()) {
            session.out.data(note + "\n")?;
        }
    }
    // A device that does not answer has probably just been switched off.
    let is_needed = |id: &str| node.is_some() || status.servers().any(|server| server.id == id);
    let is_missing = |it: &NodeHistory| it.error.is_some() && is_needed(&it.id);
    Ok(if timeline.nodes.iter().any(is_missing) { Exit::No } else { Exit::Done })
}

/// Formats the history as one line of JSON. It serializes structs directly, because a
/// `serde_json::Value` for every minute of a week would take too much memory.
fn to_json(History { timeline, marks, marks_since_ms, .. }: &History) -> String {
    #[derive(Serialize)]
    struct Document<'a> {
        since_ms: u64,
        until_ms: u64,
        nodes: Vec<Node<'a>>,
        services: Vec<ServiceOnNode<'a>>,
        /// What charts mark on their time axis.
        marks: &'a [Mark],
        /// Set if some events before this time have been deleted.
        marks_since_ms: Option<u64>,
    }
    #[derive(Serialize)]
    struct Node<'a> {
        id: &'a str,
        name: &'a str,
        error: Option<&'a str>,
        gaps: Vec<Gap>,
    }
    #[derive(Serialize)]
    struct ServiceOnNode<'a> {
        service: &'a str,
        node: &'a str,
        minutes: Vec<Minute>,
    }

    let (mut nodes, mut services) = (Vec::new(), Vec::new());
    for node in &timeline.nodes {
        let (error, gaps) = (node.error.as_deref(), timeline.gaps(node));
        nodes.push(Node { id: &node.id, name: &node.name, error, gaps });
        for service in timeline.services_on(node) {
            let mut minutes = timeline.on_node(node, service);
            // Leave out the minutes in which the node has measured nothing.
            minutes.retain(|minute| minute.coverage != Coverage::default());
            services.push(ServiceOnNode { service, node: &node.id, minutes });
        }
    }
    let [since_ms, until_ms] = [timeline.minutes.start, timeline.minutes.end].map(start_ms);
    let marks_since_ms = *marks_since_ms;
    let document = Document { since_ms, until_ms, nodes, services, marks, marks_since_ms };
    serde_json::to_string(&document).expect("the document has no maps and no custom serializers")
}
