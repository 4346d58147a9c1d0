//! Streams a log to the browser for Disco's web interface. The log is that of a service, or of one
//! of its tasks (replicas). For a project that is deployed from git, it can also be just the lines
//! about deploying one commit.

use crate::{
    cluster::client::Client,
    commands::projects::deploy::task::{ATTEMPT_END_PREFIX, ATTEMPT_START_PREFIX},
    render::json,
    web::{self, Answer, text},
};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    body::{Bytes, Frame},
    http::StatusCode,
};
use proto::{Spawner, v1};
use std::convert::Infallible;

/// How many past lines of each task the page gets.
const LOG_LINES: u32 = 200;
/// How many log lines may be queued for the browser.
const LINES_AHEAD: usize = 64;

pub struct LogSelection {
    request: v1::LogsRequest,
    commit: Option<String>,
    /// Whether the current position in the log is inside an attempt to deploy `commit`.
    is_within_deploy_lines: bool,
}

impl LogSelection {
    /// Parses the query string: `service=NAME`, and optionally `&task=ID`, `&commit=ID` and
    /// `&follow`. None of the values needs escaping.
    pub fn parse(query: &str, status: &v1::Status) -> LogSelection {
        let value = |name: &str| {
            query.split('&').find_map(|part| part.strip_prefix(name)).map(str::to_owned)
        };
        let service = value("service=").unwrap_or_default();
        let commit = value("commit=");
        // To show one commit's deploy, read the whole log (a `tail` of 0 means no limit), and pick
        // out its lines later.
        let tail = if commit.is_some() { 0 } else { LOG_LINES };
        // Logs stay on the node where they were written. The request's flag `earlier` includes the
        // nodes that no longer run the service. It is not set when showing a single commit's
        // deploy.
        let asks_nodes_without_task = commit.is_none();
        let request = v1::LogsRequest {
            task: value("task=").unwrap_or_default(),
            follow: value("follow").is_some(),
            tail,
            // If the service no longer exists, ask all nodes for the logs that they still keep.
            removed: status.services.iter().all(|listed| listed.name != service),
            earlier: asks_nodes_without_task,
            service,
            ..Default::default()
        };

        // The last field is the state of the filter that picks out the commit's lines. It has not
        // reached any of them yet.
        LogSelection { request, commit, is_within_deploy_lines: false }
    }

    /// Whether to show this line. All deploys of a project share one log, in which markers enclose
    /// the lines of each commit. This function tracks those markers, so it must see every line.
    fn keeps(&mut self, line: &v1::LogLine) -> bool {
        // A line without a task says that a node's log cannot be read.
        if line.task.is_empty() {
            return true;
        }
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

/// Streams the log lines that `filter` selects to the browser, as one JSON object for each line. If
/// the node that sends them fails, the last object has only the field `error`.
pub async fn stream(mut client: Client, spawner: &Spawner, mut filter: LogSelection) -> Answer {
    let mut lines = match client.logs(&filter.request).await {
        Ok(lines) => lines,
        Err(error) => {
            let failure = error.failure("cannot show the logs");
            return text(StatusCode::BAD_GATEWAY, &failure.in_one_line());
        }
    };
    let (sender, pieces) = async_channel::bounded(LINES_AHEAD);
    let forward = async move {
        let send = async {
            loop {
                let (object, is_last) = match lines.message().await {
                    Ok(Some(line)) if filter.keeps(&line) => (json::log_line(&line), false),
                    Ok(Some(_)) => continue,
                    Ok(None) => return,
                    Err(status) => (serde_json::json!({ "error": status.message() }), true),
                };
                let piece = Frame::data(Bytes::from(format!("{object}\n")));
                if sender.send(Ok::<_, Infallible>(piece)).await.is_err() || is_last {
                    return;
                }
            }
        };
        // End the request to the cluster as soon as the browser disconnects, even if the service
        // writes no more lines.
        futures_lite::future::or(send, sender.closed()).await;
    };
    spawner.0.spawn(forward).detach();
    web::stream(StatusCode::OK, "application/x-ndjson", StreamBody::new(pieces).boxed_unsync())
}

#[cfg(test)]
mod tests {
    use super::*;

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
