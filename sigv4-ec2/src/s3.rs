//! The four S3 calls that are needed to store files: PutObject, GetObject, ListObjectsV2 and
//! DeleteObject (Amazon S3 API Reference).
//!
//! The bucket's name is part of the URL's path, because other S3-compatible services understand
//! that form too. All four calls can be repeated without harm.

use crate::{
    Request, Scope, Source, Style,
    connect::{HttpConnector, SocketWatcher},
    form::RESERVED,
    http,
    reply::{self, Element},
    sign::sign_body,
};
use aws_sigv4::http_request::SignableBody;
use base64::{Engine, prelude::BASE64_STANDARD};
use percent_encoding::{AsciiSet, utf8_percent_encode};
use std::{
    fs::File,
    io::{self, ErrorKind, Read, Seek},
    time::{Duration, SystemTime},
};
use ureq::{Agent, tls::TlsConfig};

/// The characters that Signature Version 4 requires to be percent-encoded in an object's key.
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');

const STYLE: Style = Style {
    encode_path_twice: false,
    normalize_path: false,
    body_digest_header: true,
    sign_session_token: true,
};
/// The time limit for one attempt. It is enough to transfer 16 MiB at 30 kB a second.
const ATTEMPT_MAX: Duration = Duration::from_secs(600);
/// The time limit for one attempt if a `SocketWatcher` may limit its rate. It is enough to transfer
/// 32 MiB at 10 kB a second. An attempt still fails if the server is silent for ten minutes.
const WATCHED_ATTEMPT_MAX: Duration = Duration::from_secs(3600);
/// The pauses between attempts, in seconds. Rate limits count by the minute, so a throttled call
/// goes through all these pauses. After other failures, a call is retried at most `QUICK_WAITS`
/// times.
const WAITS: [u64; 14] = [1, 3, 9, 15, 30, 30, 60, 60, 60, 60, 60, 60, 60, 60];
const QUICK_WAITS: usize = 3;
/// Error codes after which a call is repeated, whatever its status. S3 answers a stalled upload
/// with `400 RequestTimeout`.
const TRANSIENT_CODES: [&str; 4] =
    ["RequestTimeout", "IncompleteBody", "OperationAborted", "InternalError"];
const THROTTLING_CODES: [&str; 3] = ["SlowDown", "Throttling", "RequestLimitExceeded"];
/// The number of objects in one page of a list.
const PAGE: u32 = 200;
/// The most bytes that are read of a page of a list, or of an error response.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// A client for one bucket. Its calls block.
#[derive(Debug)]
pub struct S3 {
    agent: Agent,
    url: String,
    region: String,
    credentials: Box<dyn Source>,
    on_retry: fn(&io::Error, Duration),
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objects {
    /// Each object's key, and its size in bytes.
    pub objects: Vec<(String, u64)>,
    /// From [`S3::list_folder`]: the prefixes of deeper keys, each with a `/` at its end.
    pub folders: Vec<String>,
    /// The token of the next page, if there is one.
    pub next: Option<String>,
}

/// Counts the failed attempts of one call, to choose the next pause.
#[derive(Default)]
struct Waits {
    all: usize,
    not_throttled: usize,
}

impl Waits {
    /// Counts a failed attempt, and returns the pause before the next attempt. Returns `None` if
    /// the call must give up.
    fn after_failure(&mut self, is_throttled: bool) -> Option<Duration> {
        let seconds = *WAITS.get(self.all)?;
        self.all += 1;
        self.not_throttled += usize::from(!is_throttled);
        (self.not_throttled <= QUICK_WAITS).then_some(Duration::from_secs(seconds))
    }
}

struct Call<'a> {
    method: &'static str,
    url: String,
    /// The offset and the length of the byte range to read.
    range: Option<(u64, u64)>,
    body: Option<Body<'a>>,
}

#[derive(Clone, Copy)]
struct Body<'a> {
    file: &'a File,
    sha256: &'a str,
    /// The file's MD5 digest in base64. A bucket with Object Lock refuses an upload without it
    /// (Amazon S3 API Reference, PutObject).
    md5: &'a str,
}

impl S3 {
    /// Creates a client for one bucket. `endpoint` is like `https://s3.eu-central-1.amazonaws.com`.
    /// Each request asks `credentials` for the current credentials; a [`crate::Client`] renews them
    /// in time.
    pub fn new(
        endpoint: &str,
        region: &str,
        bucket: &str,
        credentials: impl Source + 'static,
    ) -> S3 {
        let agent = http::agent_with(TlsConfig::default(), ATTEMPT_MAX, HttpConnector::new(None));
        S3 {
            agent,
            url: format!("{endpoint}/{}", utf8_percent_encode(bucket, RESERVED)),
            region: region.to_owned(),
            credentials: Box::new(credentials),
            on_retry: |_, _| {},
        }
    }

    /// Calls `new_watcher` for each new connection. The function that it returns is then called
    /// regularly with the connection's socket, for example to limit its rate. Each attempt gets a
    /// longer time limit, because it may be slowed down.
    #[must_use]
    pub fn watching(self, new_watcher: fn() -> SocketWatcher) -> S3 {
        let connector = HttpConnector::new(None).watching(new_watcher);
        S3 { agent: http::agent_with(TlsConfig::default(), WATCHED_ATTEMPT_MAX, connector), ..self }
    }

    /// Calls `report` before each pause between two attempts, with the failure and the length of
    /// the pause. A throttled call may take minutes.
    #[must_use]
    pub fn on_retry(self, report: fn(&io::Error, Duration)) -> S3 {
        S3 { on_retry: report, ..self }
    }

    /// Uploads the whole file as the object `key`. `sha256` is the file's digest in hexadecimal
    /// digits.
    ///
    /// # Errors
    /// The service refuses the request, or cannot be reached.
    pub fn put(&self, key: &str, mut file: &File, sha256: &str) -> io::Result<()> {
        let mut md5 = md5::Context::new();
        file.rewind()?;
        io::copy(&mut file, &mut md5)?;
        let md5 = &BASE64_STANDARD.encode(md5.finalize().0);
        self.call(&Call { body: Some(Body { file, sha256, md5 }), ..self.about("PUT", key) })
            .map(drop)
    }

    /// Reads `length` bytes at offset `from`, or fewer if the object ends earlier. `length` must
    /// not be 0.
    ///
    /// # Errors
    /// As for `put`; `NotFound` if the bucket has no such object.
    pub fn get(&self, key: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.call(&Call { range: Some((from, length)), ..self.about("GET", key) })
    }

    /// Deletes an object. Also succeeds if the object does not exist.
    ///
    /// # Errors
    /// As for `put`.
    pub fn delete(&self, key: &str) -> io::Result<()> {
        match self.call(&self.about("DELETE", key)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns one page of the objects whose keys begin with `prefix`. `page` is `None` for the
    /// first page, and otherwise [`Objects::next`] of the previous page.
    ///
    /// # Errors
    /// As for `put`, or the answer is not a list.
    pub fn list(&self, prefix: &str, page: Option<&str>) -> io::Result<Objects> {
        self.list_with("", prefix, page)
    }

    /// Like [`S3::list`], but does not go into subfolders.
    ///
    /// # Errors
    /// As for `list`.
    pub fn list_folder(&self, prefix: &str, page: Option<&str>) -> io::Result<Objects> {
        self.list_with("delimiter=%2F&", prefix, page)
    }

    /// Requests one page of a list. `query` has further URL parameters, each followed by `&`.
    fn list_with(&self, query: &str, prefix: &str, page: Option<&str>) -> io::Result<Objects> {
        const ACTION: &str = "ListObjectsV2";
        let page = page
            .map(|token| format!("continuation-token={}&", utf8_percent_encode(token, RESERVED)))
            .unwrap_or_default();
        let url = format!(
            "{}?{page}{query}list-type=2&max-keys={PAGE}&prefix={}",
            self.url,
            utf8_percent_encode(prefix, RESERVED)
        );
        let text =
            String::from_utf8(self.call(&Call { method: "GET", url, range: None, body: None })?)
                .map_err(io::Error::other)?;

        let read = || -> Result<Objects, crate::Error> {
            let document = reply::parse(ACTION, &text)?;
            let list = Element::root(ACTION, &document);
            let objects = list
                .children("Contents")
                .map(|object| Ok((object.need("Key")?, object.need_parsed("Size")?)));
            let next = list
                .need_parsed::<bool>("IsTruncated")?
                .then(|| list.need("NextContinuationToken"))
                .transpose()?;
            let folders = list
                .children("CommonPrefixes")
                .map(|folder| folder.need("Prefix"))
                .collect::<Result<_, _>>()?;
            Ok(Objects { folders, objects: objects.collect::<Result<_, crate::Error>>()?, next })
        };
        read().map_err(io::Error::other)
    }

    /// Builds a call for the object `key`, without a range or a body.
    fn about(&self, method: &'static str, key: &str) -> Call<'static> {
        Call {
            method,
            url: format!("{}/{}", self.url, utf8_percent_encode(key, RESERVED_IN_PATH)),
            range: None,
            body: None,
        }
    }

    /// Sends a call, and returns the body of the successful answer. Retries after throttling,
    /// transient errors and network errors.
    fn call(&self, call: &Call<'_>) -> io::Result<Vec<u8>> {
        let mut waits = Waits::default();
        loop {
            let answer = self.attempt(call);
            let code = match &answer {
                Ok((400.., text)) => error_field(text, "Code").unwrap_or_default(),
                _ => String::new(),
            };
            let is_throttled =
                matches!(answer, Ok((429 | 503, _))) || THROTTLING_CODES.contains(&&*code);
            let is_transient =
                matches!(answer, Ok((408 | 500.., _))) || TRANSIENT_CODES.contains(&&*code);

            let retryable_error = match answer {
                // Status 200 instead of 206 means that the server has ignored the range, so the
                // bytes would begin at the wrong offset.
                Ok((200, _)) if call.range.is_some_and(|(from, _)| from > 0) => {
                    return Err(io::Error::other(format!(
                        "{} cannot send a part of an object",
                        self.url
                    )));
                }
                Ok((200..300, bytes)) => return Ok(bytes),
                // The range begins after the end of the object.
                Ok((416, _)) if call.range.is_some() => return Ok(Vec::new()),
                Ok((status, text)) if is_throttled || is_transient => self.refusal(status, &text),
                // Temporary credentials belong to a role, whose new permissions take some seconds
                // to apply. So a denial is worth a retry.
                Ok((403, text)) if self.has_temporary_credentials() => self.refusal(403, &text),
                Ok((status, text)) => return Err(self.refusal(status, &text)),
                Err(error) => io::Error::other(format!("cannot reach {}: {error}", self.url)),
            };

            let Some(pause) = waits.after_failure(is_throttled) else {
                return Err(retryable_error);
            };
            (self.on_retry)(&retryable_error, pause);
            std::thread::sleep(pause);
        }
    }

    fn has_temporary_credentials(&self) -> bool {
        self.credentials.credentials().is_ok_and(|credentials| credentials.expires.is_some())
    }

    /// Signs and sends a call once. Returns the status and the body of the answer.
    fn attempt(&self, call: &Call<'_>) -> Result<(u16, Vec<u8>), Box<dyn std::error::Error>> {
        let body = call.body.map_or(SignableBody::Bytes(&[]), |body| {
            SignableBody::Precomputed(body.sha256.to_owned())
        });
        // Ceph refuses a Content-Type that the signature does not cover.
        let headers = call
            .body
            .map(|body| [("content-md5", body.md5), ("content-type", "application/octet-stream")]);
        let headers = headers.as_slice().as_flattened();
        let credentials = self.credentials.credentials()?;
        let scope = Scope { region: &self.region, service: "s3", at: SystemTime::now() };
        let signed = sign_body(
            &Request { method: call.method, url: &call.url, headers, body: &[] },
            body,
            &credentials,
            &scope,
            STYLE,
        )?;

        let mut request = ureq::http::Request::builder().method(call.method).uri(&call.url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        for (name, value) in &signed.headers {
            request = request.header(name, value);
        }
        if let Some((from, length)) = call.range {
            request = request.header(
                "range",
                format!("bytes={from}-{}", from.saturating_add(length).saturating_sub(1)),
            );
        }
        let mut response = match call.body {
            Some(Body { mut file, .. }) => {
                file.rewind()?;
                self.agent.run(request.body(file)?)?
            }
            None => self.agent.run(request.body(())?)?,
        };

        // Read the body, up to the requested length or the limit for texts.
        let max = match call.range {
            Some((_, length)) if response.status().is_success() => length,
            _ => TEXT_BYTES_MAX,
        };
        let mut bytes =
            Vec::with_capacity(response.body().content_length().unwrap_or(0).min(max) as usize);
        // Try to read one extra byte, so that the reader sees the end of the answer. Only then can
        // the connection be reused.
        response.body_mut().as_reader().take(max.saturating_add(1)).read_to_end(&mut bytes)?;
        bytes.truncate(max as usize);

        // An error message may echo the signed request, including the session token.
        if !response.status().is_success() && credentials.token.is_some() {
            bytes = credentials.hide_in(&String::from_utf8_lossy(&bytes)).into_bytes();
        }
        Ok((response.status().as_u16(), bytes))
    }

    /// Converts an error response to an I/O error. A missing object becomes `NotFound`, and the
    /// statuses 401 and 403 become `PermissionDenied`.
    fn refusal(&self, status: u16, text: &[u8]) -> io::Error {
        let [code, message] = ["Code", "Message"].map(|name| error_field(text, name));
        let kind = if code.as_deref() == Some("NoSuchKey") {
            ErrorKind::NotFound
        } else if matches!(status, 401 | 403) {
            ErrorKind::PermissionDenied
        } else {
            ErrorKind::Other
        };
        let details: String =
            [code, message].into_iter().flatten().map(|part| format!(": {part}")).collect();
        io::Error::new(kind, format!("{} answers {status}{details}", self.url))
    }
}

/// Reads a field of an error response. Returns `None` if the response is not XML or lacks the
/// field.
fn error_field(body: &[u8], name: &'static str) -> Option<String> {
    let text = String::from_utf8_lossy(body);
    let document = reply::parse("S3", &text).ok()?;
    Element::root("S3", &document).string(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_is_waited_out_for_minutes_and_other_failures_for_seconds() {
        let seconds = |is_throttled| {
            let mut waits = Waits::default();
            std::iter::from_fn(|| waits.after_failure(is_throttled)).sum::<Duration>().as_secs()
        };
        assert!(seconds(true) > 9 * 60 && seconds(false) < 15);
    }
}
