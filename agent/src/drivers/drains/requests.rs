//! Turns the HTTP requests to a service into log lines, for sending to an external log collector.
//!
//! The ingress, this node's reverse proxy, numbers the requests and keeps the latest ones in
//! memory. That list serves as the send queue, so this module only remembers the last number that
//! was sent.

use disco_net::ingress::{Ingress, RequestFilter, RequestRecord};
use disco_runner::task_logs::lines::LogLine;
use futures_lite::future::block_on;

/// Lost output is reported in bytes, so each lost request counts as this many.
const LINE_BYTES: u64 = 100;
const BATCH_LINES: usize = 448;

pub(super) struct Requests {
    ingress: Ingress,
    wanted: RequestFilter,
}

impl Requests {
    pub(super) fn new(ingress: Ingress, service: &str) -> Requests {
        Requests {
            ingress,
            wanted: RequestFilter { service: service.into(), ..RequestFilter::default() },
        }
    }

    /// Returns the next recorded HTTP requests of the service as log lines, without consuming them:
    /// call `advance` once they are delivered.
    pub(super) fn batch(&self) -> Vec<LogLine> {
        let mut lines = Vec::new();
        // The filter selects the service's requests that come after the last delivered one.
        let mut filter = self.wanted.clone();
        loop {
            let mut batch = block_on(self.ingress.requests(filter.clone()));
            for request in &batch.requests {
                // `missed` counts requests that the ingress dropped before they were read. The
                // first line reports that loss. Losses are counted in bytes, so assume `LINE_BYTES`
                // per request.
                let lost_bytes = std::mem::take(&mut batch.missed) * LINE_BYTES;
                lines.push(self.line(request, lost_bytes));
            }
            match lines.last() {
                // Get the next page. A line's `end` is its position in its log, which for the
                // request log is the request's number.
                Some(last) if batch.has_more && lines.len() < BATCH_LINES => {
                    filter.after = last.end
                }
                _ => return lines,
            }
        }
    }

    /// Records that all requests up to the number `to` have been sent.
    pub(super) fn advance(&mut self, to: u64) {
        self.wanted.after = to;
    }

    /// Formats a recorded HTTP request as a log line of `key=value` pairs. `deleted` estimates how
    /// many bytes of lines were lost before it.
    fn line(&self, request: &RequestRecord, deleted: u64) -> LogLine {
        let RequestRecord {
            number,
            at_ms,
            asked: method_and_path,
            status,
            took_ms,
            task,
            address,
            host,
            bytes,
        } = request;
        let service = &self.wanted.service;
        let (method, path) = method_and_path.split_once(' ').unwrap_or_default();
        let address = address.as_deref().unwrap_or("-");
        let host = host.as_deref().unwrap_or("-");
        let bytes = bytes.unwrap_or(0);
        let text = format!(
            "request address={address} host={host} method={method} path={path:?} status={status} \
             bytes={bytes} ms={took_ms}"
        );
        let task = task.map_or_else(|| service.clone(), |task| format!("{service}.{}", task.0));
        // `end` is the position after which reading resumes. In a log file that is a byte offset,
        // and here it is the request's number.
        LogLine { at_ms: *at_ms, task, text: text.into_bytes(), end: *number, deleted }
    }
}
