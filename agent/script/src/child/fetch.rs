//! Implements `fetch` for users' scripts. Each HTTP(S) request runs in its own thread, with limits
//! on time and size.
//!
//! A script refers to secrets only by name. Their values are filled in here, just before a request
//! is sent, and are redacted from errors.

use std::{
    io::Read,
    thread,
    time::{Duration, Instant},
};

use base64::Engine as _;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Value, json};
use ureq::{Body, http::Response};
use url::{Host, Url};

use super::{
    channel::THREAD_STACK_BYTES,
    confinement::Confinement,
    secrets::{REDACTED_BYTES_MIN, TextWithSecrets, redact_sent_values, remember_for_redaction},
    web::BASE64,
};
use disco_model::base::limits::{FETCH_BODY_BYTES_MAX, FETCH_TIMEOUT_MS};

/// The limit of the Fetch standard. `Prepared::redirect_to` follows that standard too.
const REDIRECTS_MAX: usize = 20;
/// A minimum length for `redact_sent_values` that makes it hide even the shortest secrets.
const ANY_LENGTH: usize = 1;
/// The headers that are removed when a redirect leads to another origin.
const ORIGIN_BOUND_HEADERS: [&str; 4] = ["authorization", "proxy-authorization", "cookie", "host"];

/// A request, as the prelude describes it.
#[derive(Deserialize)]
pub(super) struct Request {
    url: TextWithSecrets,
    method: String,
    /// The names are in lower case.
    headers: Vec<(String, TextWithSecrets)>,
    body: Option<TextWithSecrets>,
    /// A body in base64.
    bytes: Option<String>,
    redirect: Redirect,
    timeout_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Redirect {
    /// Disco follows redirects for the script.
    Follow,
    /// The script gets the redirect response itself.
    Manual,
    /// A redirect makes the request fail.
    Error,
}

/// A request that is ready to send: the values of its secrets are filled in.
pub(super) struct Prepared {
    url: Url,
    /// The URL for messages, with its secrets redacted.
    redacted_url: String,
    method: String,
    headers: Vec<(String, String)>,
    body: Option<Vec<u8>>,
    redirect: Redirect,
    timeout: Duration,
    has_secrets: bool,
    /// If the URL's host name is the name of a service: the URL of the proxy that leads to it.
    pub proxy: Option<String>,
    /// The resolver that refuses forbidden addresses. Set for a script without the permission
    /// `run`.
    pub confinement: Option<Confinement>,
}

impl Request {
    /// Returns the names of the secrets in the URL, the headers and the body.
    pub(super) fn secrets(&self) -> Vec<&str> {
        let headers = self.headers.iter().map(|(_, parts)| parts);
        headers.chain([&self.url]).chain(&self.body).flat_map(TextWithSecrets::secrets).collect()
    }

    /// Turns a script's `fetch` request into one that can be sent: fills in the values of its
    /// secrets, validates the URL, and decodes a binary body. `secrets` maps the secrets' names to
    /// their values, and is null if the request has none.
    pub(super) fn prepare(self, secrets: Value) -> Result<Prepared, String> {
        let has_secrets = !secrets.is_null();
        let redacted_url = self.url.redacted();
        let cannot_fetch = |reason: &str| format!("cannot fetch {redacted_url}: {reason}");
        let url = Url::parse(&self.url.url_with_secret_values(&secrets)).ok().filter(is_http);
        let mut url =
            url.ok_or_else(|| cannot_fetch("it is not a URL that begins with http(s)://"))?;
        let mut headers: Vec<_> = self
            .headers
            .into_iter()
            .map(|(name, parts)| (name, parts.with_secret_values(&secrets)))
            .collect();

        // Move a login from the URL to the `Authorization` header.
        let login = take_login(&mut url).map(|user_and_password| BASE64.encode(user_and_password));
        remember_for_redaction(&secrets, login.clone());
        if let Some(login) = login
            && headers.iter().all(|(name, _)| name != "authorization")
        {
            headers.push(("authorization".into(), format!("Basic {login}")));
        }

        // A request has either a text body, which may contain secrets, or a binary body in base64.
        let binary_body = self.bytes.map(|base64| BASE64.decode(base64)).transpose();
        let binary_body = binary_body.map_err(|error| cannot_fetch(&error.to_string()))?;
        let text_body = self.body.map(|text| text.with_secret_values(&secrets).into_bytes());
        Ok(Prepared {
            url,
            method: self.method,
            headers,
            body: text_body.or(binary_body),
            // A redirect would take a secret to a server that the script has not named.
            redirect: match self.redirect {
                Redirect::Follow if has_secrets => Redirect::Manual,
                other => other,
            },
            timeout: Duration::from_millis(self.timeout_ms.unwrap_or(FETCH_TIMEOUT_MS)),
            redacted_url,
            has_secrets,
            proxy: None,
            confinement: None,
        })
    }
}

fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

/// Removes `user:password` from the URL, and returns it with its percent-encoding decoded.
fn take_login(url: &mut Url) -> Option<String> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    url.set_username("").and(url.set_password(None)).ok()?;
    Some(percent_decode_str(&login).decode_utf8_lossy().into_owned())
}

impl Prepared {
    /// Returns the URL's host name and port, if the host name could be the name of a service.
    pub(super) fn possible_service_address(&self) -> Option<(&str, u16)> {
        match self.url.host()? {
            Host::Domain(name) if !name.contains('.') && name != "localhost" => {
                Some((name, self.url.port_or_known_default()?))
            }
            _ => None,
        }
    }

    /// Sends the request on a new thread. `done` gets the response as JSON, or the reason why the
    /// request failed, with any secrets redacted.
    pub(super) fn start(
        mut self,
        done: impl FnOnce(Result<Value, String>) + Clone + Send + 'static,
    ) {
        // The thread takes `done`, so keep a clone for the case that the thread cannot start.
        let done_on_failure = done.clone();
        let spawned = thread::Builder::new().stack_size(THREAD_STACK_BYTES).spawn(move || {
            let result = self.fetch();
            done(result.map_err(|reason| {
                format!(
                    "cannot fetch {}: {}",
                    self.redacted_url,
                    redact_sent_values(reason, ANY_LENGTH)
                )
            }));
        });
        if let Err(e) = spawned {
            done_on_failure(Err(format!("cannot fetch: {e}")));
        }
    }

    /// Sends the request, follows redirects, and returns the final response as JSON.
    fn fetch(&mut self) -> Result<Value, String> {
        let deadline = Instant::now() + self.timeout;
        for redirects in 0..=REDIRECTS_MAX {
            self.url.set_fragment(None);
            let response = self.send(deadline).map_err(|e| self.error_message(&e))?;
            let status = response.status().as_u16();
            let is_redirect = matches!(status, 301..=303 | 307 | 308);
            match response.headers().get("location") {
                Some(_) if is_redirect && self.redirect == Redirect::Error => {
                    return Err("unexpected redirect".into());
                }
                Some(location) if is_redirect && self.redirect == Redirect::Follow => {
                    self.redirect_to(&String::from_utf8_lossy(location.as_bytes()), status)?;
                }
                _ => return self.response_to_json(response, redirects > 0),
            }
        }
        Err(format!("there are more than {REDIRECTS_MAX} redirects"))
    }

    /// Sends one HTTP request, which must finish by `deadline`. Does not follow a redirect.
    fn send(&self, deadline: Instant) -> Result<Response<Body>, ureq::Error> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let config =
            disco_http::config().timeout_global(Some(timeout)).allow_non_standard_methods(true);
        let agent = match (&self.proxy, &self.confinement) {
            // A request to one of the cluster's services goes through that service's proxy.
            (Some(proxy), _) => disco_http::agent(config.proxy(Some(tunnel(proxy)?))),
            // A confined script gets a DNS resolver that refuses forbidden addresses. Use no proxy,
            // because a proxy would resolve the name itself.
            (None, Some(resolver)) => ureq::Agent::with_parts(
                config.proxy(None).build(),
                disco_http::HttpConnector::new(None),
                resolver.clone(),
            ),
            (None, None) => disco_http::agent(config),
        };

        let mut request =
            ureq::http::Request::builder().method(self.method.as_str()).uri(self.url.as_str());
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }

        // Servers may refuse these methods without `Content-Length`, so send an empty body if there
        // is none.
        let needs_length = matches!(self.method.as_str(), "POST" | "PUT" | "PATCH");
        match self.body.as_deref() {
            Some(body) => agent.run(request.body(body)?),
            None if needs_length => agent.run(request.body("")?),
            None => agent.run(request.body(())?),
        }
    }

    /// Changes this request into the one that follows a redirect to `location` with this `status`,
    /// as the Fetch standard defines it. Fails if the target is not an HTTP or HTTPS URL.
    fn redirect_to(&mut self, location: &str, status: u16) -> Result<(), String> {
        let next = self.url.join(location).ok().filter(is_http);
        let next =
            next.ok_or_else(|| format!("it redirects to {location}, which is not an http(s) URL"))?;

        // A 303 continues with GET, and so does a POST after a 301 or 302.
        let becomes_get = match status {
            ..303 => self.method == "POST",
            303 => self.method != "HEAD",
            _ => false,
        };
        if becomes_get {
            self.method = "GET".into();
            self.body = None;
            self.headers.retain(|(name, _)| !name.starts_with("content-"));
        }

        // Another origin must get neither the credentials nor the proxy of this one.
        if next.origin() != self.url.origin() {
            self.headers.retain(|(name, _)| !ORIGIN_BOUND_HEADERS.contains(&name.as_str()));
            self.proxy = None;
        }
        self.url = next;
        Ok(())
    }

    /// Reads `response`, and converts it to the JSON from which the script's `Response` object is
    /// built. `redirected` says whether a redirect has led to it.
    fn response_to_json(
        &self,
        response: Response<Body>,
        redirected: bool,
    ) -> Result<Value, String> {
        let (head, body) = response.into_parts();
        let bytes = decompress(read_all(body.into_reader())?, &head.headers)?;

        let headers = head.headers.iter().map(|(name, value)| {
            let mut value = String::from_utf8_lossy(value.as_bytes()).into_owned();
            // The URL in a redirect may repeat a secret from the request. Hide secrets of any
            // length here.
            if name == "location" && self.has_secrets {
                value = redact_sent_values(value, ANY_LENGTH);
            }
            json!([name.as_str(), value])
        });
        let mut json = json!({
            "status": head.status.as_u16(),
            "statusText": head.status.canonical_reason().unwrap_or_default(),
            "url": if self.has_secrets { self.redacted_url.as_str() } else { self.url.as_str() },
            "redirected": redirected,
            "headers": Value::from_iter(headers),
        });

        // A text goes into the field `body`, and binary data, as base64, into `bytes`.
        let has_no_body = self.method == "HEAD" || matches!(head.status.as_u16(), 204 | 205 | 304);
        match String::from_utf8(bytes) {
            Ok(_) if has_no_body => {}
            // An error page may repeat the request's secrets, and scripts often store or forward
            // it. In a page, hide only long secrets. A short one like `404` can occur by chance,
            // and a reader could guess it from the gap in the text.
            Ok(text) if self.has_secrets && !head.status.is_success() => {
                json["body"] = redact_sent_values(text, REDACTED_BYTES_MIN).into();
            }
            Ok(text) => json["body"] = text.into(),
            Err(binary) => json["bytes"] = BASE64.encode(binary.as_bytes()).into(),
        }
        Ok(json)
    }

    /// Formats the error of a request. ureq prints I/O errors like `io: Connection refused (os
    /// error 111)`, and this function omits the prefix `io: `.
    fn error_message(&self, e: &ureq::Error) -> String {
        match e {
            ureq::Error::ConnectProxyFailed(_) if self.proxy.is_some() => {
                "no task of this service accepts a connection at this port".into()
            }
            ureq::Error::Io(e) => e.to_string(),
            other => other.to_string(),
        }
    }
}

/// Decompresses the `body` of a response, as its header `Content-Encoding` requires. A body with an
/// unknown encoding is returned unchanged.
fn decompress(body: Vec<u8>, headers: &ureq::http::HeaderMap) -> Result<Vec<u8>, String> {
    if body.is_empty() {
        return Ok(body);
    }
    match headers.get("content-encoding").map(|encoding| encoding.as_bytes()) {
        Some(b"gzip" | b"x-gzip") => read_all(MultiGzDecoder::new(&body[..])),
        Some(b"deflate") => read_all(ZlibDecoder::new(&body[..])),
        Some(b"br" | b"zstd") => {
            Err("Disco decompresses only gzip and deflate: remove other encodings from \
             `accept-encoding`"
                .into())
        }
        _ => Ok(body),
    }
}

/// Reads a body to its end, and fails if it exceeds `FETCH_BODY_BYTES_MAX`.
fn read_all(from: impl Read) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    from.take(FETCH_BODY_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|e| e.to_string())?;
    if bytes.len() > FETCH_BODY_BYTES_MAX {
        return Err(format!("the answer is larger than {} KiB", FETCH_BODY_BYTES_MAX / 1024));
    }
    Ok(bytes)
}

/// Returns the proxy at `url`, set to get `CONNECT` for plain HTTP too: a service's proxy only
/// makes tunnels.
fn tunnel(url: &str) -> Result<ureq::Proxy, ureq::Error> {
    let proxy = ureq::Proxy::new(url)?;
    ureq::Proxy::builder(proxy.protocol())
        .host(proxy.host())
        .port(proxy.port())
        .username(proxy.username().unwrap_or_default())
        .password(proxy.password().unwrap_or_default())
        .force_tunnel(true)
        .build()
}
