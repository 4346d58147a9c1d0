//! HTTP requests to registries, and to the servers that they redirect to.
//!
//! Registries often keep their blobs on separate storage servers and redirect to them. The storage
//! servers reject requests that carry the registry's `Authorization` header, so each server gets
//! only the header that is meant for it.

use super::name::is_loopback;
use disco_http::{ConfigBuilder, HttpConnector, certificate_error, host_of, tls_error, untrusted};
use proto::pacing::blocking_pacer;
use std::{collections::BTreeMap, io, path::Path, time::Duration};
use ureq::{
    Body, Proxy,
    http::{HeaderMap, Method, Request, Response, Uri, header},
};

pub(super) const CONNECT_MAX: Duration = Duration::from_secs(10);
/// A request fails if the server sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const REDIRECTS_MAX: usize = 5;
const BUFFER_BYTES: usize = 32 * 1024;

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HttpError {
    /// Another try may succeed. `wait`: how long the server wants us to wait.
    Temporary {
        why: String,
        wait: Option<Duration>,
    },
    Permanent(String),
    LoginRefused(String),
}

impl HttpError {
    pub(super) fn temporary(why: impl ToString) -> HttpError {
        HttpError::Temporary { why: why.to_string(), wait: None }
    }
}

/// One request.
#[derive(Clone, Copy, Debug)]
pub(super) struct HttpRequest<'a> {
    pub method: &'a Method,
    pub url: &'a str,
    pub accept: &'a str,
    /// The header `Authorization` for each server that gets one.
    pub authorizations: &'a BTreeMap<String, String>,
    /// The offset of the first byte to request.
    pub from: u64,
}

pub(super) struct Http {
    agent: ureq::Agent,
    /// Whether the registry is on this machine. Only then are unencrypted requests allowed.
    is_local: bool,
}

impl Http {
    /// Creates a client for the registry at `host`. It trusts Mozilla's CA certificates, and also
    /// those in the file `authorities`, or those installed on this machine if that is `None`.
    pub(super) fn new(host: &str, authorities: Option<&Path>) -> Http {
        let is_local = is_loopback(host);
        let connector = HttpConnector::new(authorities).watching(blocking_pacer);
        Http { agent: disco_http::agent_with_connector(config(is_local), connector), is_local }
    }

    /// Probes whether `host`, a server on this machine, speaks HTTPS.
    ///
    /// # Errors
    /// It cannot be reached, or its certificate is not trusted.
    pub(super) fn is_encrypted(&self, host: &str) -> Result<bool, HttpError> {
        let probe = HttpRequest {
            method: &Method::HEAD,
            url: &format!("https://{host}/v2/"),
            accept: "*/*",
            authorizations: &BTreeMap::new(),
            from: 0,
        };
        match self.run(&probe, probe.url) {
            Ok(_) => Ok(true),
            Err(error) if certificate_error(&error).is_some() || is_unreachable(&error) => {
                Err(failure(host, &error))
            }
            // The server is there, but the request has failed. Assume that it speaks plain HTTP.
            Err(_) => Ok(false),
        }
    }

    /// Sends a request and follows redirects. A response with an HTTP error status is returned as
    /// `Ok`. Also returns the URL that has answered.
    ///
    /// # Errors
    /// A server does not answer, or a redirect cannot be followed.
    pub(super) fn send(&self, outgoing: &HttpRequest) -> Result<(Response<Body>, Uri), HttpError> {
        let mut url = outgoing.url.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let uri: Uri = url
                .parse()
                .map_err(|_| HttpError::Permanent(format!("`{url:.200}` is not a URL")))?;
            let host = host_of(&uri);
            let is_plain = uri.scheme_str() == Some("http") && self.is_local && is_loopback(&host);
            if !is_plain && uri.scheme_str() != Some("https") {
                return Err(HttpError::Permanent(format!(
                    "a registry redirects to {host} without encryption"
                )));
            }
            let response = self.run(outgoing, &url).map_err(|error| failure(&host, &error))?;
            let Some(next) = redirect(&response, &uri) else { return Ok((response, uri)) };
            url = next.to_string();
        }
        Err(HttpError::Permanent(format!("{:.200} redirects too many times", outgoing.url)))
    }

    /// Sends `outgoing` to `url` without following redirects, with the `Authorization` header that
    /// is meant for that URL's host, if any.
    fn run(&self, outgoing: &HttpRequest, url: &str) -> Result<Response<Body>, ureq::Error> {
        let host = url.parse().map(|uri| host_of(&uri)).unwrap_or_default();
        let request = {
            let mut request = Request::builder()
                .method(outgoing.method)
                .uri(url)
                .header(header::ACCEPT, outgoing.accept);
            if let Some(authorization) = outgoing.authorizations.get(&host) {
                request = request.header(header::AUTHORIZATION, authorization);
            }
            if outgoing.from > 0 {
                request = request.header(header::RANGE, format!("bytes={}-", outgoing.from));
            }
            request.body(())?
        };
        self.agent.run(request)
    }
}

fn config(is_local: bool) -> ConfigBuilder {
    let config = disco_http::config().https_only(!is_local);
    let config = config.proxy(if is_local { None } else { Proxy::try_from_env() });
    let config = config
        .timeout_connect(Some(CONNECT_MAX))
        .timeout_per_read(Some(SILENCE_MAX))
        .timeout_per_write(Some(SILENCE_MAX));
    config.input_buffer_size(BUFFER_BYTES).output_buffer_size(BUFFER_BYTES)
}

/// Returns the absolute URL to which `response` redirects, or `None` if it is no valid redirect.
fn redirect(response: &Response<Body>, request_uri: &Uri) -> Option<Uri> {
    if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
        return None;
    }
    let location = text(response.headers(), header::LOCATION)?;
    // RFC 3986, section 4.2: the target may omit the scheme, or the scheme and the host.
    let scheme = request_uri.scheme_str()?;
    let host = request_uri.authority()?;
    match () {
        () if location.starts_with("//") => format!("{scheme}:{location}").parse().ok(),
        () if location.starts_with('/') => format!("{scheme}://{host}{location}").parse().ok(),
        () => location.parse().ok(),
    }
}

pub(super) fn text(headers: &HeaderMap, name: header::HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

fn is_unreachable(error: &ureq::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match error {
        ureq::Error::Io(error) => matches!(
            error.kind(),
            ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut
        ),
        ureq::Error::Timeout(_) | ureq::Error::HostNotFound | ureq::Error::ConnectionFailed => true,
        _ => false,
    }
}

/// Classifies a failed request to `host`: network trouble is temporary, while TLS and protocol
/// errors are permanent.
fn failure(host: &str, error: &ureq::Error) -> HttpError {
    if let Some(error) = certificate_error(error) {
        return HttpError::Permanent(untrusted(host, error));
    }
    if let Some(rustls::Error::InvalidMessage(_)) = tls_error(error) {
        return HttpError::Permanent(format!(
            "{host} does not speak HTTPS; plain HTTP is allowed only for a registry on the node \
             itself"
        ));
    }
    match error {
        ureq::Error::Io(error) => HttpError::temporary(format!("cannot reach {host}: {error}")),
        ureq::Error::Timeout(_) => HttpError::temporary(format!("{host} does not answer in time")),
        ureq::Error::HostNotFound
        | ureq::Error::ConnectionFailed
        | ureq::Error::ConnectProxyFailed(_) => {
            HttpError::temporary(format!("cannot reach {host}: {error}"))
        }
        other => HttpError::Permanent(format!("{host} sent an invalid answer: {other}")),
    }
}
