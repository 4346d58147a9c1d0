//! Follows logs for the tabs of Disco's web interface. A log is that of a service, or of one of its
//! tasks (replicas). For a project that is deployed from git, it can also be just the lines about
//! deploying one commit.
//!
//! A browser makes only six connections to one server, so a tab cannot keep a request open. Instead,
//! this process follows the log for it, keeps the newest lines, and answers the tab's polls at once.

use crate::{
    cluster::client::Client,
    commands::{
        projects::deploy::task::{ATTEMPT_END_PREFIX, ATTEMPT_START_PREFIX},
        services::logs::feed::{EVENTS_AHEAD, LogEvent, LogFeed},
    },
    render::services::name_of,
    terminal::{
        message::Failure,
        text::{Paint, log_text},
    },
};
use async_io::Timer;
use disco_model::base::terminal_text::TextSearch;
use futures_lite::future::zip;
use proto::{Spawner, states::NodeState, v1};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// How many past lines of each replica a tab gets, unless it searches.
const LOG_LINES: u32 = 200;
/// How many lines are kept for a tab.
const LINES_MAX: u32 = 2_000;
/// A view that is not polled for this long is closed. A hidden tab may poll only once a minute.
const UNPOLLED_MAX: Duration = Duration::from_secs(150);
/// How long to wait after the cluster has refused to send a log.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The logs that tabs show, by the id that the tab has chosen.
#[derive(Default)]
pub struct LogViews(Arc<Mutex<BTreeMap<String, View>>>);

struct View {
    shown: Arc<Mutex<Shown>>,
    polled_at: Instant,
    /// Fills `shown`. Dropping it ends the request to the cluster.
    _reader: smol::Task<()>,
}

impl LogViews {
    /// Answers a poll. `query` has `view=ID`, and either `close`, or a [`LogSelection`] and `after=N`,
    /// the number of lines that the tab has received. `program` begins the commands for copying.
    ///
    /// # Errors
    /// The error of `connect`.
    pub fn poll(
        &self,
        query: &str,
        status: &v1::Status,
        program: &str,
        spawner: &Spawner,
        connect: impl FnOnce() -> Result<Client, Failure>,
    ) -> Result<Value, Failure> {
        let id = value(query, "view").unwrap_or_default();
        let mut views = lock(&self.0);
        if value(query, "close").is_some() {
            views.remove(&id);
            return Ok(Value::Null);
        }

        let selection = LogSelection::parse(query, status);
        let command = selection.command(program);
        let mut after = value(query, "after").and_then(|after| after.parse().ok()).unwrap_or(0);
        let is_new = !views.contains_key(&id);
        let view = match views.remove(&id) {
            Some(view) => View { polled_at: Instant::now(), ..view },
            None => {
                after = 0;
                let feed = LogFeed::new(selection.request.clone(), status, u64::MAX);
                let shown = Arc::new(Mutex::new(Shown::new(selection)));
                let reader = spawner.0.spawn(read(feed, connect()?, shown.clone()));
                spawner.0.spawn(close_when_unpolled(self.0.clone(), id.clone())).detach();
                View { shown, polled_at: Instant::now(), _reader: reader }
            }
        };
        let mut reply = lock(&view.shown).to_json(after, status);
        (reply["is_new"], reply["command"]) = (is_new.into(), command.into());
        views.insert(id, view);
        Ok(reply)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Closes the view `id` if its tab disappears without closing it.
async fn close_when_unpolled(views: Arc<Mutex<BTreeMap<String, View>>>, id: String) {
    let deadline = || lock(&views).get(&id).map(|view| view.polled_at + UNPOLLED_MAX);
    while let Some(at) = deadline().filter(|at| *at > Instant::now()) {
        Timer::at(at).await;
    }
    lock(&views).remove(&id);
}

/// Reads `feed` into `shown` until the log ends, and tries again after each error.
async fn read(mut feed: LogFeed, mut client: Client, shown: Arc<Mutex<Shown>>) {
    let (sender, events) = async_channel::bounded(EVENTS_AHEAD);
    let reading = async {
        while let Err(failure) = feed.run(&mut client, &sender).await {
            let _ = sender.send(LogEvent::Disconnected(failure.in_one_line())).await;
            Timer::after(RETRY_AFTER).await;
        }
        sender.close();
    };
    let showing = async {
        while let Ok(event) = events.recv().await {
            lock(&shown).handle(event);
        }
        lock(&shown).is_over = true;
    };
    zip(reading, showing).await;
}

/// The newest lines of a view, and what is missing from them.
struct Shown {
    selection: LogSelection,
    lines: VecDeque<v1::LogLine>,
    /// How many lines there have been, including those that `lines` has dropped.
    count: usize,
    /// The past lines have not all arrived yet.
    is_loading: bool,
    /// The log may have lines before the first one that was counted.
    has_older: bool,
    is_over: bool,
    /// By the id of a node: the time before which it no longer has all lines.
    dropped_before_ms: BTreeMap<String, u64>,
    /// By the id of a node: why it cannot be read. `None` once the feed no longer reports that,
    /// which also happens when the cluster gives the node up.
    unreadable: BTreeMap<String, Option<String>>,
    disconnected: Option<String>,
}

impl Shown {
    fn new(selection: LogSelection) -> Shown {
        Shown {
            is_loading: selection.request.tail > 0 || !selection.request.follow,
            selection,
            lines: VecDeque::new(),
            count: 0,
            has_older: false,
            is_over: false,
            dropped_before_ms: BTreeMap::new(),
            unreadable: BTreeMap::new(),
            disconnected: None,
        }
    }

    fn handle(&mut self, event: LogEvent) {
        match event {
            LogEvent::Line(line) if self.selection.keeps(&line) => {
                if self.lines.len() == LINES_MAX as usize {
                    self.lines.pop_front();
                }
                self.lines.push_back(line);
                self.count += 1;
            }
            LogEvent::CaughtUp => {
                self.is_loading = false;
                // A node that returns later sends only its newer lines.
                self.has_older = self.count >= self.selection.request.tail as usize
                    || self.unreadable.values().any(Option::is_some);
            }
            LogEvent::OlderDropped(notice) => {
                self.dropped_before_ms.insert(notice.node, notice.at_ms);
            }
            LogEvent::Unreadable { node, message } => {
                self.unreadable.insert(node, Some(message));
            }
            LogEvent::Readable { node } => {
                self.unreadable.insert(node, None);
            }
            LogEvent::Disconnected(reason) => self.disconnected = Some(reason),
            LogEvent::Connected => self.disconnected = None,
            LogEvent::Line(_) | LogEvent::Nodes(_) => {}
        }
    }

    /// Builds the reply to a tab that has received the first `after` lines.
    fn to_json(&self, after: usize, status: &v1::Status) -> Value {
        let nodes = &status.nodes;
        let known = self.lines.len().saturating_sub(self.count.saturating_sub(after));
        let lines = self.lines.iter().skip(known).map(|line| {
            let text = log_text(&String::from_utf8_lossy(&line.text), Paint::on());
            json!({ "at_ms": line.at_ms, "task": line.task, "text": text })
        });

        let mut troubles = Vec::from_iter(self.disconnected.clone());
        troubles.extend(self.unreadable.values().flatten().cloned());
        // A lost node without a task is not asked, but may have the lines of earlier tasks.
        let service = status.services.iter().find(|it| it.name == self.selection.request.service);
        for node in nodes.iter().filter(|node| node.is(NodeState::Lost)) {
            if service.is_some_and(|service| service.has_had_task_on(&node.id))
                && self.unreadable.get(&node.id).is_none_or(Option::is_none)
            {
                troubles.push(format!("node {} is lost", node.name));
            }
        }
        let dropped = self.dropped_before_ms.iter();
        let dropped =
            dropped.map(|(id, at_ms)| json!({ "node": name_of(id, nodes), "at_ms": at_ms }));
        json!({
            "lines": Vec::from_iter(lines), "count": self.count, "kept": self.lines.len(),
            "is_loading": self.is_loading && !self.is_over, "has_older": self.has_older, "is_over": self.is_over,
            "troubles": troubles, "dropped": Vec::from_iter(dropped),
        })
    }
}

/// Returns the value of `name` in a URL's query, with its `%XX` escapes decoded.
fn value(query: &str, name: &str) -> Option<String> {
    let mut pairs = query.split('&').map(|part| part.split_once('=').unwrap_or((part, "")));
    let (_, escaped) = pairs.find(|(key, _)| *key == name)?;
    Some(percent_encoding::percent_decode_str(escaped).decode_utf8().ok()?.into_owned())
}

struct LogSelection {
    request: v1::LogsRequest,
    commit: Option<String>,
    filter: Option<TextSearch>,
    /// Whether the current position in the log is inside an attempt to deploy `commit`.
    is_within_deploy_lines: bool,
}

impl LogSelection {
    /// Parses the query string: `service=NAME`, and optionally `&task=ID`, `&commit=ID`,
    /// `&filter=TEXT` and `&follow`.
    fn parse(query: &str, status: &v1::Status) -> LogSelection {
        let service = value(query, "service").unwrap_or_default();
        let commit = value(query, "commit");
        let filter = value(query, "filter").unwrap_or_default();
        // This process reads the whole log (a `tail` of 0) if the nodes cannot pick the lines.
        let (tail, contains) = match commit {
            None if filter.is_empty() => (LOG_LINES, ""),
            None => (LINES_MAX, filter.as_str()),
            Some(_) => (0, ""),
        };
        // If the service no longer exists, ask all nodes for the logs that they still keep.
        let removed = status.services.iter().all(|listed| listed.name != service);
        let request = v1::LogsRequest {
            service,
            task: value(query, "task").unwrap_or_default(),
            follow: value(query, "follow").is_some() && !removed,
            tail,
            contains: contains.into(),
            removed,
            // Logs stay on the node where they were written, even if the service has left it.
            // The service that deploys a preview has a task only during a deploy.
            earlier: true,
            reports_dropped: commit.is_none(),
            devices_max: crate::render::devices::LISTED_MAX as u32,
            ..Default::default()
        };
        let filter = TextSearch::new(&filter);
        LogSelection { request, commit, filter, is_within_deploy_lines: false }
    }

    /// Returns the command that prints the whole log. It begins with `program`.
    fn command(&self, program: &str) -> String {
        let v1::LogsRequest { service, task, .. } = &self.request;
        // `/web` means the first project's service, whatever project the folder has.
        let slash = if service.contains('/') { "" } else { "/" };
        match task.rsplit('.').next().filter(|number| !number.is_empty()) {
            Some(number) => format!("{program} logs {slash}{service} --task {number}"),
            None => format!("{program} logs {slash}{service}"),
        }
    }

    /// Whether to show this line. It must be called for every line, in order.
    fn keeps(&mut self, line: &v1::LogLine) -> bool {
        let is_notice = line.deleted > 0;
        is_notice
            || (self.is_of_commit(line)
                && self.filter.as_ref().is_none_or(|it| it.is_in(&line.text)))
    }

    /// Whether the line belongs to the wanted commit, if there is one. All deploys of a project share
    /// one log, in which markers enclose the lines of each commit. This function tracks those markers.
    fn is_of_commit(&mut self, line: &v1::LogLine) -> bool {
        let Some(commit) = &self.commit else { return true };

        let names_commit = |rest: &[u8]| rest.starts_with(commit.as_bytes());
        if let Some(rest) = line.text.strip_prefix(ATTEMPT_START_PREFIX.as_bytes()) {
            self.is_within_deploy_lines = names_commit(rest);
        }
        // The end marker itself is still shown.
        let is_shown = self.is_within_deploy_lines;
        if line.text.strip_prefix(ATTEMPT_END_PREFIX.as_bytes()).is_some_and(names_commit) {
            self.is_within_deploy_lines = false;
        }
        is_shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_names_the_lost_nodes_that_have_had_a_task() {
        let status = |state: &str, former_node: &str| {
            let (id, name) = ("2".to_owned(), "n2".to_owned());
            let former_nodes = vec![former_node.to_owned()];
            v1::Status {
                nodes: vec![v1::Node { id, name, state: state.into(), ..Default::default() }],
                services: vec![v1::Service {
                    name: "web".into(),
                    former_nodes,
                    ..Default::default()
                }],
                ..Default::default()
            }
        };
        let line = v1::LogLine { text: "a line".into(), ..Default::default() };
        for (query, has_line) in
            [("service=web", false), ("service=web&filter=line", true), ("service=web", true)]
        {
            let mut shown = Shown::new(LogSelection::parse(query, &v1::Status::default()));
            if has_line {
                shown.handle(LogEvent::Line(line.clone()));
            }
            let troubles =
                |state, former| shown.to_json(0, &status(state, former))["troubles"].take();
            assert_eq!(troubles("lost", "2"), json!(["node n2 is lost"]));
            assert_eq!([troubles("lost", "1"), troubles("ready", "2")], [json!([]), json!([])]);
        }
    }

    #[test]
    fn the_log_of_a_commit_has_all_its_attempts_and_nothing_else() {
        let mut wanted =
            LogSelection::parse("service=deploy-blog&commit=aa", &v1::Status::default());
        for (text, is_kept) in [
            ("STEP 9 of a commit whose beginning is gone", false),
            ("deploying commit aa", true),
            ("STEP 1", true),
            ("deploying commit bb", false),
            ("commit bb is deployed", false),
            ("deploying commit aa", true),
            ("commit cc in the output of a step", true),
            ("commit aa has failed: no", true),
            ("cannot read the repository", false),
        ] {
            let task = "deploy-blog.1".into();
            let line = v1::LogLine { task, text: text.into(), ..Default::default() };
            assert_eq!(wanted.keeps(&line), is_kept, "{text}");
        }
    }
}
