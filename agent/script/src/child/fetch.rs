//! Implements `fetch` for scripts. Each HTTP(S) request runs in its own thread, with limits on time
//! and size.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    net::IpAddr,
    thread,
    time::Duration,
};

use serde::Deserialize;
use serde_json::{Value, json};
use ureq::{
    config::Config,
    http::Uri,
    unversioned::{
        resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver},
        transport::{DefaultConnector, NextTimeout},
    },
};

use super::channel::THREAD_STACK_BYTES;
use disco_model::{
    base::limits::{FETCH_BODY_BYTES_MAX, FETCH_TIMEOUT_MS},
    projects::permissions::{Permission, is_of_node},
};

/// A request, as the prelude describes it.
#[derive(Deserialize)]
pub(super) struct Request {
    url: String,
    method: String,
    headers: Vec<(String, Vec<Part>)>,
    body: Option<String>,
    timeout_ms: Option<u64>,
}

/// A part of a header's value.
#[derive(Deserialize)]
#[serde(untagged)]
enum Part {
    Text(String),
    Secret { secret: String },
}

impl Request {
    /// The names of the secrets in its headers.
    pub(super) fn secrets(&self) -> Vec<&str> {
        let parts = self.headers.iter().flat_map(|(_, parts)| parts);
        parts
            .filter_map(|part| {
                if let Part::Secret { secret } = part { Some(secret.as_str()) } else { None }
            })
            .collect()
    }
}

/// Starts a request. `secrets` has the values of its secrets by their names. `done` is called with
/// `{ status, headers, body }`, or with the reason why the request failed.
pub(super) fn start(
    request: Request,
    secrets: Value,
    confined: bool,
    done: impl FnOnce(Result<Value, String>) + Clone + Send + 'static,
) {
    let spare = done.clone();
    let spawned = thread::Builder::new().stack_size(THREAD_STACK_BYTES).spawn(move || {
        let url = request.url.clone();
        done(
            fetch(request, &secrets, confined).map_err(|why| format!("cannot fetch {url}: {why}")),
        );
    });
    if let Err(e) = spawned {
        spare(Err(format!("cannot fetch: {e}")));
    }
}

fn fetch(request: Request, secrets: &Value, confined: bool) -> Result<Value, String> {
    let timeout = Duration::from_millis(request.timeout_ms.unwrap_or(FETCH_TIMEOUT_MS));
    let mut config =
        disco_http::config().timeout_global(Some(timeout)).allow_non_standard_methods(true);
    // A redirect would take a secret to a server that the script has not named.
    if request.secrets().is_empty() {
        config = config.max_redirects(disco_http::REDIRECTS_MAX);
    }
    let agent = match confined {
        // A proxy would resolve the name itself.
        true => ureq::Agent::with_parts(
            config.proxy(None).build(),
            DefaultConnector::default(),
            Confined(DefaultResolver::default()),
        ),
        false => config.build().new_agent(),
    };
    let mut described =
        ureq::http::Request::builder().method(request.method.as_str()).uri(&request.url);
    for (name, parts) in &request.headers {
        let texts = parts.iter().map(|part| match part {
            Part::Text(text) => text.as_str(),
            // A value from a file or a pipe often ends with a newline, which no header can have.
            Part::Secret { secret } => {
                secrets[secret].as_str().unwrap_or_default().trim_end_matches(['\r', '\n'])
            }
        });
        described = described.header(name, texts.collect::<String>());
    }
    let answer = match request.body {
        Some(body) => agent.run(described.body(body).map_err(|e| e.to_string())?),
        None => agent.run(described.body(()).map_err(|e| e.to_string())?),
    };
    let mut answer = answer.map_err(|e| reason(&e))?;
    let mut body = Vec::new();
    answer
        .body_mut()
        .as_reader()
        .take(FETCH_BODY_BYTES_MAX as u64 + 1)
        .read_to_end(&mut body)
        .map_err(|e| e.to_string())?;
    if body.len() > FETCH_BODY_BYTES_MAX {
        return Err(format!("the answer is larger than {} KiB", FETCH_BODY_BYTES_MAX / 1024));
    }
    let mut headers: BTreeMap<&str, String> = BTreeMap::new();
    for (name, value) in answer.headers() {
        let value = String::from_utf8_lossy(value.as_bytes());
        // RFC 9110, 5.3: lines with the same name are one list.
        headers
            .entry(name.as_str())
            .and_modify(|known| *known = format!("{known}, {value}"))
            .or_insert_with(|| value.to_string());
    }
    Ok(
        json!({ "status": answer.status().as_u16(), "headers": headers, "body": String::from_utf8_lossy(&body) }),
    )
}

/// Refuses the addresses that only this machine reaches. The check is in the resolver, because it
/// then sees the very addresses that are connected to: behind any name, in any notation, and after
/// each redirect.
#[derive(Debug)]
struct Confined<R>(R);

impl<R: Resolver> Resolver for Confined<R> {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let addresses = self.0.resolve(uri, config, timeout)?;
        check(addresses.iter().map(|address| address.ip()))
            .map_err(|why| ureq::Error::Io(io::Error::other(why)))?;
        Ok(addresses)
    }
}

fn check(mut addresses: impl Iterator<Item = IpAddr>) -> Result<(), String> {
    match addresses.find(|address| is_of_node(*address)) {
        Some(address) => {
            Err(Permission::Run.missing(&format!("only the leader itself reaches {address}")))
        }
        None => Ok(()),
    }
}

/// Formats an error. ureq prints I/O errors like `io: Connection refused (os error 111)`, and this
/// function omits the prefix `io: `.
fn reason(e: &ureq::Error) -> String {
    match e {
        ureq::Error::Io(e) => e.to_string(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_of_the_node_among_those_of_a_name_is_enough_to_refuse_it() {
        let checked = |addresses: &[&str]| {
            check(addresses.iter().map(|address| address.parse().expect("it is an address")))
        };
        assert_eq!(checked(&["203.0.113.7", "10.0.0.9"]), Ok(()));
        assert!(
            checked(&["203.0.113.7", "::1"])
                .expect_err("one is the node's")
                .starts_with("only the leader itself reaches ::1")
        );
    }
}
