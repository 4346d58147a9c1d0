//! Sends log lines to an external log collector, as JSON over HTTP.

use super::roots;
use disco_model::{
    base::units::rfc3339, cluster::notice::shown, services::drain_order::DrainOrder,
};
use disco_runner::task_logs::lines::LogLine;
use serde_json::json;
use std::{collections::BTreeMap, io, time::Duration};
use ureq::Agent;

const ANSWER_WITHIN: Duration = Duration::from_secs(15);
const BUFFER_BYTES: usize = 16 * 1024;
const CONTENT_TYPE: &str = "content-type";

pub(super) enum Posted {
    Taken,
    /// The receiver objects to these very lines. Sending them again would hold up all later ones.
    Refused(String),
}

pub(super) struct HttpDrain {
    agent: Agent,
    url: String,
    headers: BTreeMap<String, String>,
}

impl HttpDrain {
    /// Prepares an HTTP client for the log receiver of `order`, with the URL and the headers that
    /// the order configures.
    pub(super) fn new(order: &DrainOrder) -> HttpDrain {
        let url = order.text(&order.drain.to).to_owned();
        let roots = if url.starts_with("https:") { roots::of(&order.drain) } else { Vec::new() };
        let config = disco_http::config_trusting(roots)
            .timeout_global(Some(ANSWER_WITHIN))
            .input_buffer_size(BUFFER_BYTES)
            .output_buffer_size(BUFFER_BYTES);
        let mut headers =
            BTreeMap::from([(CONTENT_TYPE.to_owned(), "application/json".to_owned())]);
        for (name, parts) in &order.drain.headers {
            headers.insert(name.clone(), parts.iter().map(|part| order.text(part)).collect());
        }
        HttpDrain { agent: disco_http::agent(config), url, headers }
    }

    /// Posts `lines` as a JSON array, or as one object per line if the content type is NDJSON.
    /// Returns `Refused` if the receiver objects to these particular lines, so that repeating them
    /// is pointless. An error means that they should be sent again.
    pub(super) fn post(&self, node: &str, service: &str, lines: &[LogLine]) -> io::Result<Posted> {
        let to_json = |line: &LogLine| {
            let message = String::from_utf8_lossy(&line.text);
            json!({ "timestamp": rfc3339(line.at_ms), "host": node, "service": service, "task": line.task, "message": message }).to_string()
        };
        let objects: Vec<String> = lines.iter().map(to_json).collect();
        let body = if self.headers[CONTENT_TYPE].contains("ndjson") {
            objects.join("\n") + "\n"
        } else {
            format!("[{}]", objects.join(","))
        };
        let request = self
            .headers
            .iter()
            .fold(self.agent.post(&self.url), |request, (name, value)| request.header(name, value));

        // The URL may contain a secret, so mask it in the error.
        let mut response = request.send(body).map_err(|error| {
            io::Error::other(error.to_string().replace(&self.url, &shown(&self.url)))
        })?;
        // The connection is used again only if the answer was read.
        let _ = response.body_mut().with_config().limit(BUFFER_BYTES as u64).read_to_vec();
        let reason = format!("it answers {}", response.status());
        match response.status().as_u16() {
            200..300 => Ok(Posted::Taken),
            400 | 413 | 422 => Ok(Posted::Refused(reason)),
            _ => Err(io::Error::other(reason)),
        }
    }
}
