//! Reads from a registry (OCI distribution specification).
//!
//! Most registries require a bearer token even for public images. A registry answers the first
//! request with 401, and names the server that issues tokens. If we send a login to that server,
//! the token also gives access to the private images of that account.
//!
//! A registry may redirect to another one, which then asks for a token of its own.

use super::{
    ecr,
    http::{Http, HttpError, HttpRequest, text},
    name::{ImageName, is_loopback},
    order::RegistryLogin,
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use disco_http::host_of;
use disco_model::base::{digest::Digest, limits::IMAGE_MANIFEST_BYTES_MAX};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read},
    path::Path,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};
use ureq::{
    Body, BodyReader,
    http::{HeaderMap, Method, Response, Uri, header},
};

const MANIFESTS: &str = concat!(
    "application/vnd.oci.image.index.v1+json, ",
    "application/vnd.oci.image.manifest.v1+json, ",
    "application/vnd.docker.distribution.manifest.list.v2+json, ",
    "application/vnd.docker.distribution.manifest.v2+json"
);
const TOKEN_BYTES_MAX: u64 = 256 * 1024;
/// The time limit for downloading a complete manifest or token.
const SMALL_ANSWER_MAX: Duration = Duration::from_secs(60);
/// How many servers may ask for a login during one request.
const LOGINS_MAX: usize = 4;
const ERROR_BYTES_MAX: u64 = 16 * 1024;

/// A client for one image's repository in a registry.
pub(super) struct Registry {
    /// The repository that the user has named, also if this is a mirror of it.
    pub origin: String,
    http: Http,
    name: ImageName,
    login: Option<RegistryLogin>,
    /// `https://ghcr.io/v2/acme/app`
    base: String,
    /// The `Authorization` header for each server that has asked for one.
    authorizations: Mutex<BTreeMap<String, String>>,
}

/// An authentication scheme that a registry offers (RFC 9110, section 11.6.1).
#[derive(Debug, Default, PartialEq, Eq)]
struct Challenge {
    is_bearer: bool,
    realm: String,
    service: Option<String>,
    scope: Option<String>,
}

impl Registry {
    /// Creates a client for the image's registry. `authorities` is a file with more CA
    /// certificates.
    ///
    /// A registry on this machine may use plain HTTP, so this probes it with a request.
    ///
    /// # Errors
    /// A registry on this machine does not answer.
    pub(super) fn open(
        name: ImageName,
        login: Option<RegistryLogin>,
        authorities: Option<&Path>,
    ) -> Result<Registry, HttpError> {
        let host = name.host();
        let http = Http::new(host, authorities);
        let scheme = if is_loopback(host) && !http.is_encrypted(host)? { "http" } else { "https" };
        let base = format!("{scheme}://{host}/v2/{}", name.repository);
        Ok(Registry {
            origin: name.origin(),
            http,
            name,
            login,
            base,
            authorizations: Mutex::default(),
        })
    }

    /// Creates a client for a mirror of the image's registry. `url` must have been validated by
    /// `name::mirror`. The mirror never gets the registry's login.
    pub(super) fn mirror(url: &str, name: &ImageName, authorities: Option<&Path>) -> Registry {
        let host = url.split('/').nth(2).unwrap_or_default();
        let http = Http::new(host, authorities);
        let base = format!("{url}/v2/{}", name.repository);
        Registry {
            origin: name.origin(),
            http,
            name: ImageName { registry: host.to_owned(), ..name.clone() },
            login: None,
            base,
            authorizations: Mutex::default(),
        }
    }

    /// Returns the digest to which the image's tag currently refers, or `None` if the registry's
    /// answer does not include it. This is a HEAD request, which does not count against the
    /// download limit of Docker Hub.
    ///
    /// # Errors
    /// The registry does not answer, or refuses the request.
    pub(super) fn resolve(&self) -> Result<Option<Digest>, HttpError> {
        let response =
            self.ask(&Method::HEAD, &format!("manifests/{}", self.name.reference()), MANIFESTS, 0)?;
        let name = header::HeaderName::from_static("docker-content-digest");
        Ok(text(response.headers(), name).and_then(|digest| digest.parse().ok()))
    }

    /// Downloads an index or a manifest. `reference` is a tag or a digest.
    ///
    /// # Errors
    /// The registry does not answer, or refuses the request.
    pub(super) fn manifest(&self, reference: &str) -> Result<Vec<u8>, HttpError> {
        let mut response =
            self.ask(&Method::GET, &format!("manifests/{reference}"), MANIFESTS, 0)?;
        let max_bytes = IMAGE_MANIFEST_BYTES_MAX as u64;
        let json = read(&mut response, max_bytes + 1).map_err(HttpError::temporary)?;
        if json.len() as u64 > max_bytes {
            Err(HttpError::Permanent(format!("its manifest has more than {max_bytes} bytes")))
        } else {
            Ok(json)
        }
    }

    /// Starts to download a blob at the offset `offset`. Also returns how many bytes were actually
    /// skipped: `offset`, or 0 if the registry ignored the range.
    ///
    /// # Errors
    /// The registry does not answer, or refuses the request.
    pub(super) fn blob(
        &self,
        digest: Digest,
        offset: u64,
    ) -> Result<(BodyReader<'static>, u64), HttpError> {
        let response = self.ask(&Method::GET, &format!("blobs/{digest}"), "*/*", offset)?;
        let range = text(response.headers(), header::CONTENT_RANGE).unwrap_or_default();
        let range_start = range
            .strip_prefix("bytes ")
            .and_then(|range| range.split('-').next()?.parse::<u64>().ok());
        let skipped = match (response.status().as_u16(), range_start) {
            (206, Some(range_start)) if range_start == offset => offset,
            (206, _) => {
                return Err(HttpError::temporary(format!(
                    "{} sent the wrong part of a blob",
                    self.name.registry
                )));
            }
            _ => 0,
        };
        Ok((response.into_body().into_reader(), skipped))
    }

    /// Whether the repository says that it has the blob.
    pub(super) fn claims(&self, blob: Digest) -> bool {
        self.ask(&Method::HEAD, &format!("blobs/{blob}"), "*/*", 0).is_ok()
    }

    /// Sends one request for `path` within the repository, with the logins obtained so far. Returns
    /// the response and the URL that answered after redirects.
    fn send(
        &self,
        method: &Method,
        path: &str,
        accept: &str,
        offset: u64,
    ) -> Result<(Response<Body>, Uri), HttpError> {
        let authorizations =
            self.authorizations.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.http.send(&HttpRequest {
            method,
            url: &format!("{}/{path}", self.base),
            accept,
            authorizations: &authorizations,
            from: offset,
        })
    }

    /// Requests `path` within the repository, from byte `offset` on, and logs in whenever a server
    /// demands it. Returns only a successful response; any other status becomes an error.
    fn ask(
        &self,
        method: &Method,
        path: &str,
        accept: &str,
        offset: u64,
    ) -> Result<Response<Body>, HttpError> {
        let mut logged_in = Vec::new();
        loop {
            let (mut response, final_url) = self.send(method, path, accept, offset)?;
            let host = host_of(&final_url);
            match response.status().as_u16() {
                200 | 206 => return Ok(response),
                // Tokens expire after a few minutes. So the first 401 of a server might just mean
                // that we need a new token.
                401 if !logged_in.contains(&host) && logged_in.len() < LOGINS_MAX => {
                    let authorization =
                        self.log_in(response.headers(), &final_url, self.basic(&host, path)?)?;
                    self.authorizations
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .insert(host.clone(), authorization);
                    logged_in.push(host);
                }
                // The token server has accepted the login, so the password is not at fault.
                // Docker Hub answers like this for a repository that was deleted.
                401 | 403 if self.has_token_for_login(&host) => {
                    let user = self.login.as_ref().map_or("", |login| &login.user);
                    return Err(HttpError::Permanent(format!(
                        "no such image: {} does not exist, or `{user}` may not read it",
                        self.name
                    )));
                }
                status => return Err(self.refusal(status, path, &mut response)),
            }
        }
    }

    /// Whether there is a stored login, and a token server has issued a token for `host`.
    fn has_token_for_login(&self, host: &str) -> bool {
        let authorizations = self.authorizations.lock().unwrap_or_else(PoisonError::into_inner);
        self.login.is_some() && authorizations.get(host).is_some_and(|it| it.starts_with("Bearer "))
    }

    /// Returns the Basic credentials for `host`, the server that a request for `path` has reached
    /// after redirects. The stored login is never sent to a server that only stores blobs.
    fn basic(&self, host: &str, path: &str) -> Result<Option<String>, HttpError> {
        // Without a stored login, only Amazon ECR gets credentials: a token for this machine's
        // role.
        let Some(RegistryLogin { user, password }) = &self.login else {
            // `name.registry` is the registry as it is written in the image's name.
            if host != self.name.registry {
                return Ok(None);
            }
            let region = ecr::region_of(host);
            return region
                .map(|region| Ok(format!("Basic {}", ecr::token(host, region)?)))
                .transpose();
        };
        // `name.host()` is the server to contact for that registry. It can differ from the name:
        // `docker.io` is served by `registry-1.docker.io`.
        let is_registry = host == self.name.host();
        // A host to which the registry redirects manifest requests acts as the registry, and gets
        // the login too. `serves_manifest` sends a HEAD request to find that out.
        let gets_login =
            is_registry || path.starts_with("manifests/") || self.serves_manifest(host)?;
        Ok(gets_login.then(|| format!("Basic {}", BASE64.encode(format!("{user}:{password}")))))
    }

    /// Whether a request for this image's manifest ends up at `host`, after any redirects. Sends a
    /// HEAD request to find out.
    fn serves_manifest(&self, host: &str) -> Result<bool, HttpError> {
        let path = format!("manifests/{}", self.name.reference());
        let offset = 0;
        let (_response, final_url) = self.send(&Method::HEAD, &path, MANIFESTS, offset)?;
        Ok(host == host_of(&final_url))
    }

    /// Answers the challenge in the `headers` of a 401 response from `request_url`, and returns the
    /// `Authorization` header with which to retry. That is a bearer token from the token server
    /// that the challenge names, or `basic_credentials` if the server offers only `Basic`.
    fn log_in(
        &self,
        headers: &HeaderMap,
        request_url: &Uri,
        basic_credentials: Option<String>,
    ) -> Result<String, HttpError> {
        let offered = headers
            .get_all(header::WWW_AUTHENTICATE)
            .into_iter()
            .filter_map(|offer| Challenge::parse(offer.to_str().ok()?));
        let challenge =
            offered.max_by_key(|offer| offer.is_bearer).ok_or_else(|| self.needs_login())?;
        if !challenge.is_bearer {
            return basic_credentials.ok_or_else(|| self.needs_login());
        }

        // After a redirect, the repository may have another name. Take it from the path: for
        // `/v2/acme/app/manifests/latest`, it is `acme/app`.
        let repository = request_url
            .path()
            .strip_prefix("/v2/")
            .and_then(|path| path.rsplitn(3, '/').nth(2))
            .unwrap_or(&self.name.repository);
        let scope = challenge.scope.unwrap_or_else(|| format!("repository:{repository}:pull"));
        let service = challenge
            .service
            .map(|service| format!("service={}&", encode(&service)))
            .unwrap_or_default();
        let separator = if challenge.realm.contains('?') { '&' } else { '?' };
        let url = format!("{}{separator}{service}scope={}", challenge.realm, encode(&scope));

        self.request_token(&url, basic_credentials)
    }

    /// Gets a bearer token from the token server at `url`, and returns it as the value of an
    /// `Authorization` header. Without `basic_credentials`, the token is anonymous.
    fn request_token(
        &self,
        url: &str,
        basic_credentials: Option<String>,
    ) -> Result<String, HttpError> {
        let mut credentials_by_host = std::collections::BTreeMap::new();
        if let (Ok(uri), Some(credentials)) = (url.parse::<Uri>(), basic_credentials) {
            credentials_by_host.insert(host_of(&uri), credentials);
        }
        let (mut response, _) = self.http.send(&HttpRequest {
            method: &Method::GET,
            url,
            accept: "application/json",
            authorizations: &credentials_by_host,
            from: 0,
        })?;
        match response.status().as_u16() {
            200 => {}
            400 | 401 | 403 => return Err(self.needs_login()),
            status => return Err(self.refusal(status, "token", &mut response)),
        }

        #[derive(Deserialize)]
        struct Answer {
            token: Option<String>,
            access_token: Option<String>,
        }
        let json = read(&mut response, TOKEN_BYTES_MAX).map_err(HttpError::temporary)?;
        let answer = serde_json::from_slice::<Answer>(&json)
            .ok()
            .and_then(|answer| answer.token.or(answer.access_token));
        answer
            .map(|token| format!("Bearer {token}"))
            .ok_or_else(|| HttpError::Permanent(format!("{} sent no token", self.name.registry)))
    }

    /// Returns the error for a registry that denies access, with advice that depends on which login
    /// was used.
    fn needs_login(&self) -> HttpError {
        let ImageName { registry, .. } = &self.name;
        match &self.login {
            Some(login) => HttpError::LoginRefused(format!(
                "login refused: {registry} does not let `{}` read {}",
                login.user, self.name
            )),
            None if ecr::region_of(registry).is_some() => HttpError::LoginRefused(format!(
                "login refused: {registry} does not let this node read {}; {}",
                self.name,
                ecr::PERMISSIONS_HINT
            )),
            // Registries do not tell anonymous clients which private images exist.
            None => HttpError::Permanent(format!(
                "login needed: {registry} does not show {} to everyone, or there is no such \
                 image; store a login with `disco secret set registry/{registry}`",
                self.name
            )),
        }
    }

    /// Converts the HTTP error `status` of a request for `path` to a message for the user. Rate
    /// limits, timeouts and server errors count as temporary.
    fn refusal(&self, status: u16, path: &str, response: &mut Response<Body>) -> HttpError {
        let name = &self.name;
        let registry = &self.name.registry;
        let wait = text(response.headers(), header::RETRY_AFTER)
            .and_then(|seconds| seconds.parse().ok())
            .map(Duration::from_secs);
        match status {
            401 | 403 => self.needs_login(),
            404 if path.starts_with("manifests/") => {
                HttpError::Permanent(match (&name.digest, &name.tag) {
                    (None, Some(tag)) => {
                        format!("no such tag: {registry} has no `{tag}` of {}", name.repository)
                    }
                    _ => format!("no such image: {registry} has no {name}"),
                })
            }
            429 => HttpError::Temporary {
                why: format!(
                    "{registry} limits how much this address may fetch (rate limit); wait, or use \
                     a login to get a higher limit"
                ),
                wait,
            },
            408 | 500..=599 => HttpError::Temporary {
                why: format!("{registry} answers {status}{}", reason(response)),
                wait,
            },
            _ => HttpError::Permanent(format!("{registry} answers {status}{}", reason(response))),
        }
    }
}

/// Returns the registry's error message with the prefix `: `, or an empty string if the response
/// has no message.
fn reason(response: &mut Response<Body>) -> String {
    #[derive(Deserialize)]
    struct Answer {
        errors: Vec<Reason>,
    }
    #[derive(Deserialize)]
    struct Reason {
        message: String,
    }
    let answer = read(response, ERROR_BYTES_MAX)
        .ok()
        .and_then(|json| serde_json::from_slice::<Answer>(&json).ok());
    let reason = answer.and_then(|answer| answer.errors.into_iter().next());
    reason.map(|reason| format!(": {:.200}", reason.message.escape_debug())).unwrap_or_default()
}

/// Reads a small answer, at most `max_bytes` bytes of it.
fn read(response: &mut Response<Body>, max_bytes: u64) -> io::Result<Vec<u8>> {
    let started_at = Instant::now();
    let mut bytes = Vec::new();
    let mut body = response.body_mut().as_reader().take(max_bytes);
    let mut buffer = [0; 8192];
    loop {
        match body.read(&mut buffer)? {
            0 => return Ok(bytes),
            // Limit the total time: a server could send single bytes slowly for ever.
            _ if started_at.elapsed() > SMALL_ANSWER_MAX => return Err(ErrorKind::TimedOut.into()),
            length => bytes.extend(&buffer[..length]),
        }
    }
}

impl Challenge {
    /// Reads `Bearer realm="…",service="…",scope="…"`, or the same with `Basic`.
    fn parse(text: &str) -> Option<Challenge> {
        let (scheme, mut rest) = text.trim().split_once(' ').unwrap_or((text, ""));
        let mut challenge =
            Challenge { is_bearer: scheme.eq_ignore_ascii_case("bearer"), ..Challenge::default() };
        if !challenge.is_bearer && !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        while let Some((name, value)) = rest.split_once('=') {
            let (value, after) = match value.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"')?,
                None => value.split_once(',').unwrap_or((value, "")),
            };
            match name.trim_matches([' ', ',']).to_ascii_lowercase().as_str() {
                "realm" => challenge.realm = value.to_owned(),
                "service" => challenge.service = Some(value.to_owned()),
                "scope" => challenge.scope = Some(value.to_owned()),
                _ => {}
            }
            rest = after;
        }
        Some(challenge)
    }
}

/// Encodes a value for the query of a URL (RFC 3986, section 2.1).
fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_says_how_to_log_in() {
        let bearer = r#"Bearer realm="https://auth.example/token",service="registry, main",scope="repository:a/b:pull,push",error="invalid_token""#;
        let expected = Challenge {
            is_bearer: true,
            realm: "https://auth.example/token".into(),
            service: Some("registry, main".into()),
            scope: Some("repository:a/b:pull,push".into()),
        };
        assert_eq!(Challenge::parse(bearer), Some(expected));
        assert_eq!(
            Challenge::parse("basic realm=x, charset=\"UTF-8\"")
                .map(|challenge| (challenge.is_bearer, challenge.realm)),
            Some((false, "x".into()))
        );
        assert_eq!(Challenge::parse("Digest realm=\"x\""), None);
        assert_eq!(
            Challenge::parse("Bearer realm=\"x"),
            None,
            "a truncated challenge should be rejected"
        );
        assert_eq!(encode("repository:a/b:pull"), "repository%3Aa%2Fb%3Apull");
    }
}
