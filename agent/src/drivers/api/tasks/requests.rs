//! Serves `disco logs --requests`: streams the most recent HTTP requests that this node received
//! from the visitors of a public service.

use crate::drivers::api::Api;
use disco_model::services::task::TaskNumber;
use disco_net::ingress::{RequestFilter, RequestPage, RequestRecord};
use disco_runner::task_logs::Follower;
use futures_lite::{Stream, stream};
use proto::{v1, wire::refusal::refuse};
use std::{collections::VecDeque, sync::Arc};
use tonic::Status;

/// Streams the HTTP requests that this node's ingress (its HTTP proxy) has recorded for a service,
/// as log lines, for `disco logs --requests`. `follower` is the permit for one open log stream.
///
/// # Errors
/// `invalid`: the task name in the request does not end with a task number.
pub(super) fn serve_locally(
    api: &Arc<Api>,
    request: &v1::LogsRequest,
    follower: Follower,
) -> Result<impl Stream<Item = v1::LogLine> + use<>, Status> {
    // The task can be given as `web.3` or just as `3`.
    let parse_number = |task: &str| task.rsplit('.').next()?.parse().ok().map(TaskNumber);
    let task = match request.task.as_str() {
        "" => None,
        task => Some(
            parse_number(task)
                .ok_or_else(|| refuse("invalid", format!("`{task}` is not a task")))?,
        ),
    };
    let filter = RequestFilter {
        service: request.service.clone(),
        task,
        since_ms: request.since_ms,
        // `--tail N` selects the newest N requests.
        newest: request.tail,
        // Requests are numbered, and none has been read yet.
        after: 0,
    };
    let reading = Reading {
        api: api.clone(),
        filter,
        read: VecDeque::new(),
        follower,
        follow: request.follow,
        is_over: false,
        reports_dropped: request.reports_dropped,
    };
    Ok(stream::unfold(reading, |mut reading| async move {
        let line = reading.next().await?;
        Some((line, reading))
    }))
}

struct Reading {
    api: Arc<Api>,
    filter: RequestFilter,
    read: VecDeque<v1::LogLine>,
    follower: Follower,
    follow: bool,
    is_over: bool,
    /// Whether the client wants a notice if older requests were dropped. Cleared after the first
    /// page.
    reports_dropped: bool,
}

impl Reading {
    /// Returns the next recorded HTTP request as a log line, fetching pages from the ingress as
    /// needed. When following, waits for new requests instead of ending. The first line may be a
    /// notice that older requests were dropped.
    async fn next(&mut self) -> Option<v1::LogLine> {
        let mut resets_backoff = true;
        loop {
            // `self.read` is the queue of lines that were fetched but not returned yet.
            if let Some(line) = self.read.pop_front() {
                return Some(line);
            }
            if self.is_over {
                return None;
            }
            let batch = self.api.ingress.requests(self.filter.clone()).await;
            let mut notice = None;
            // On the first page only: say if the ingress no longer has the oldest requests.
            if std::mem::take(&mut self.reports_dropped) {
                notice = self.dropped_notice(&batch).await;
            }

            if let Some(last) = batch.requests.last() {
                self.filter.after = last.number;
                // `newest` is the count of `--tail`, which applies only to the first page. 0 turns
                // it off.
                self.filter.newest = 0;
            }
            self.is_over = !batch.has_more && !self.follow;

            // The ingress may have evicted requests since the previous page. The first line of this
            // page reports how many.
            let mut missed = batch.missed;
            self.read = batch
                .requests
                .into_iter()
                .map(|request| self.line(request, std::mem::take(&mut missed)))
                .collect();
            if notice.is_some() {
                return notice;
            }
            if self.read.is_empty() && self.follow {
                // Nothing is new, so wait before polling again. Only the first wait of a call
                // resets the backoff.
                self.follower.wait(resets_backoff).await;
                resets_backoff = false;
            }
        }
    }

    /// Returns a notice for the client if requests older than `first_page` are missing, because the
    /// ingress evicted them from its buffer or lost them in a restart.
    async fn dropped_notice(&self, first_page: &RequestPage) -> Option<v1::LogLine> {
        let RequestFilter { service, since_ms, .. } = &self.filter;
        let at_ms = match first_page.evicted_before_ms {
            Some(at_ms) => at_ms,
            None => {
                let started_ms = first_page.started_ms?;
                let history = &self.api.history;
                let were_lost = history.had_requests_before(service, *since_ms, started_ms).await;
                were_lost.then_some(started_ms)?
            }
        };
        Some(v1::LogLine {
            at_ms,
            task: service.clone(),
            node: self.api.node.to_string(),
            request: Some(v1::VisitorRequest { older_dropped: true, ..Default::default() }),
            ..Default::default()
        })
    }

    /// Converts a recorded HTTP request to a log line. `missed` is the number of requests directly
    /// before it that are no longer available.
    fn line(&self, request: RequestRecord, missed: u64) -> v1::LogLine {
        // `asked` has the form `GET /index.html`.
        let (method, path) = request.asked.split_once(' ').unwrap_or_default();
        // `filter` is the client's query.
        let service = &self.filter.service;
        v1::LogLine {
            at_ms: request.at_ms,
            task: request
                .task
                .map_or_else(|| service.clone(), |task| format!("{service}.{}", task.0)),
            node: self.api.node.to_string(),
            text: Vec::new(),
            // The line's position in its log. For a request, that is its sequence number.
            end: request.number,
            // This counts the lost bytes of a task's output, and does not apply to requests.
            deleted: 0,
            request: Some(v1::VisitorRequest {
                method: method.into(),
                path: path.into(),
                status: request.status.into(),
                took_ms: request.took_ms,
                missed,
                address: request.address,
                host: request.host,
                bytes: request.bytes,
                older_dropped: false,
            }),
        }
    }
}
