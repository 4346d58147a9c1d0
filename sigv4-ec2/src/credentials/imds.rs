//! The instance metadata service, version 2 (EC2 User Guide, "Use IMDS"): provides information
//! about the machine, and the credentials of its role.
//!
//! The service answers plain HTTP on a link-local address, so an attacker could try to reach it
//! through a proxy on this machine. To prevent that, the service requires a token, which a proxy
//! cannot get for the attacker. This client never uses a proxy.

use super::{Credentials, CredentialsError, Source, environment::Environment};
use crate::{Clock, time::parse_rfc3339};
use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use ureq::{Agent, Body, http::Response};

const ADDRESS: &str = "http://169.254.169.254";
const ROLES: &str = "/latest/meta-data/iam/security-credentials/";
/// Outside EC2, nothing answers at this address, and the client must notice that quickly.
const CONNECT_MAX: Duration = Duration::from_secs(1);
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// How long a token is valid: the longest time that the service allows.
const TOKEN_SECS: u64 = 21_600;
/// User data has at most 16 KiB. All other answers are shorter.
const ANSWER_BYTES_MAX: u64 = 32 << 10;
/// How long to wait before retrying if the service is busy.
const PAUSE: Duration = Duration::from_millis(100);

/// The metadata service of this machine.
pub struct Imds {
    agent: Agent,
    address: String,
    clock: Arc<dyn Clock>,
    /// The token, and when it was requested.
    token: Mutex<Option<(String, Duration)>>,
}

impl Imds {
    /// Creates a client for the service at its usual address, or at
    /// `AWS_EC2_METADATA_SERVICE_ENDPOINT`. Sends no request yet.
    pub fn new(environment: &Environment, clock: Arc<dyn Clock>) -> Imds {
        let config = Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .max_redirects(0)
            .max_redirects_will_error(false)
            .timeout_connect(Some(CONNECT_MAX))
            .timeout_global(Some(ANSWER_MAX))
            .max_response_header_size(8 << 10)
            .input_buffer_size(8 << 10)
            .output_buffer_size(4 << 10)
            .max_idle_connections(0)
            .build();
        let address = environment
            .value("AWS_EC2_METADATA_SERVICE_ENDPOINT")
            .unwrap_or(ADDRESS)
            .trim_end_matches('/')
            .to_owned();
        Imds { agent: config.into(), address, clock, token: Mutex::new(None) }
    }

    /// Reads the value at a path, for example `/latest/meta-data/instance-id`. Returns `None` if
    /// the path does not exist.
    ///
    /// # Errors
    /// [`CredentialsError::Imds`] if there is no answer, or an invalid one.
    pub fn read(&self, path: &str) -> Result<Option<String>, CredentialsError> {
        let request = || {
            let token = self.token()?;
            let url = format!("{}{path}", self.address);
            self.unless_busy(path, || {
                self.agent.get(&url).header("x-aws-ec2-metadata-token", &token).call()
            })
        };

        let mut response = request()?;
        if response.status().as_u16() == 401 {
            // The service does not know this token any more.
            *self.token.lock().unwrap_or_else(PoisonError::into_inner) = None;
            response = request()?;
        }

        match response.status().as_u16() {
            200 => self.text(path, &mut response).map(Some),
            404 => Ok(None),
            status => Err(self.refused(path, status)),
        }
    }

    /// Returns a session token for the service. A token is cached for half of its lifetime.
    fn token(&self) -> Result<String, CredentialsError> {
        const PATH: &str = "/latest/api/token";
        let mut cached = self.token.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.clock.since_start();
        if let Some((token, since)) = &*cached
            && now.saturating_sub(*since).as_secs() < TOKEN_SECS / 2
        {
            return Ok(token.clone());
        }

        let url = format!("{}{PATH}", self.address);
        let lifetime = TOKEN_SECS.to_string();
        let send = || {
            self.agent
                .put(&url)
                .header("x-aws-ec2-metadata-token-ttl-seconds", &lifetime)
                .send_empty()
        };
        let mut response = self.unless_busy(PATH, send)?;
        if response.status().as_u16() != 200 {
            return Err(self.refused(PATH, response.status().as_u16()));
        }

        let token = self.text(PATH, &mut response)?;
        Ok(cached.insert((token, now)).0.clone())
    }

    /// Sends a request, and repeats it once after a short pause if the answer has a 5xx status, as
    /// when the service is busy. `path` is only for error messages.
    fn unless_busy(
        &self,
        path: &str,
        send: impl Fn() -> Result<Response<Body>, ureq::Error>,
    ) -> Result<Response<Body>, CredentialsError> {
        let sent = || send().map_err(|source| self.wrong(path, source));
        let response = sent()?;
        if response.status().as_u16() < 500 {
            return Ok(response);
        }
        self.clock.sleep(PAUSE);
        sent()
    }

    fn refused(&self, path: &str, status: u16) -> CredentialsError {
        self.wrong(path, format!("it answers with status {status}"))
    }

    fn text(&self, path: &str, response: &mut Response<Body>) -> Result<String, CredentialsError> {
        response
            .body_mut()
            .with_config()
            .limit(ANSWER_BYTES_MAX)
            .read_to_string()
            .map_err(|source| self.wrong(path, source))
    }

    /// Builds the error for a failed request for `path`.
    fn wrong(
        &self,
        path: &str,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> CredentialsError {
        CredentialsError::Imds { url: format!("{}{path}", self.address), source: source.into() }
    }
}

impl Source for Imds {
    /// Fetches the temporary credentials of this EC2 instance's IAM role: first the role's name,
    /// and then its keys.
    fn credentials(&self) -> Result<Credentials, CredentialsError> {
        let Some(role) = self.read(ROLES)? else {
            return Err(CredentialsError::Nowhere {
                looked: vec!["this machine's role".to_owned()],
            });
        };

        // Use only the first line, because a machine has only one role.
        let role = role.lines().next().unwrap_or_default().trim().to_owned();
        let path = format!("{ROLES}{role}");
        let text = self.read(&path)?.ok_or_else(|| self.wrong(&path, "the answer is empty"))?;
        parse(&text).map_err(|reason| self.wrong(&path, reason))
    }
}

/// Parses the role's credentials (JSON). Error messages never contain the credentials.
fn parse(text: &str) -> Result<Credentials, String> {
    let json: serde_json::Value =
        serde_json::from_str(text).map_err(|_| "the answer is not JSON".to_owned())?;
    let text = |key: &str| {
        json.get(key).and_then(serde_json::Value::as_str).filter(|text| !text.is_empty())
    };
    let need = |key: &str| text(key).ok_or_else(|| format!("the answer has no {key}"));

    if let Some(code) = text("Code").filter(|code| *code != "Success") {
        return Err(format!("the metadata service has no credentials for the role: {code}"));
    }
    let expires = parse_rfc3339(need("Expiration")?).ok_or("Expiration is not a date")?;
    Ok(Credentials::new(
        need("AccessKeyId")?,
        need("SecretAccessKey")?,
        Some(need("Token")?.to_owned()),
    )
    .until(expires))
}

impl fmt::Debug for Imds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Imds").field("address", &self.address).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_answer_is_an_error_that_shows_no_secret() {
        let whole = r#"{"Code":"Success","AccessKeyId":"ASIA","SecretAccessKey":"hush","Token":"hush2","Expiration":"2026-01-01T00:00:00Z"}"#;
        let credentials = parse(whole).expect("the answer is complete");
        assert_eq!(
            (credentials.key(), credentials.expires()),
            ("ASIA", parse_rfc3339("2026-01-01T00:00:00Z"))
        );
        for wrong in [
            "",
            "{}",
            "[1]",
            &whole.replace("Success", "AssumeRoleUnauthorizedAccess"),
            &whole.replace("Token", "Toke"),
            &whole.replace("2026-", "soon-"),
        ] {
            let error = parse(wrong).expect_err("the answer is incomplete");
            assert!(!error.contains("hush"), "{error}");
        }
    }
}
