//! Sets up the HTTP clients that call servers outside of the cluster.
//!
//! Each client begins with [`config`], which trusts the public certificate authorities.
//! [`config_trusting`] replaces them with those that the user has named. A [`Client`] also trusts
//! those that are installed on the machine. Only `sigv4-ec2` has its own setup, because that library
//! depends on no part of Disco.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::{Mutex, OnceLock, PoisonError},
};
use ureq::{
    Agent, Error,
    http::Uri,
    tls::{Certificate, PemItem, TlsConfig, parse_pem},
};

pub type ConfigBuilder = ureq::config::ConfigBuilder<ureq::typestate::AgentScope>;

/// For a client that follows redirects.
pub const REDIRECTS_MAX: u32 = 10;
/// Where Debian, Red Hat and Alpine keep the authorities that are installed on the machine.
const INSTALLED_ROOTS: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// Each status counts as an answer. No redirect is followed, because it would take a request's
/// secrets to a server that nobody has named, and turn a POST into a GET.
pub fn config() -> ConfigBuilder {
    Agent::config_builder().user_agent("disco").http_status_as_error(false).max_redirects(0)
}

/// Like [`config`], but trusts only `roots`, if there are any.
pub fn config_trusting(roots: Vec<Certificate<'static>>) -> ConfigBuilder {
    if roots.is_empty() {
        return config();
    }
    config().tls_config(TlsConfig::builder().root_certs(roots.into()).build())
}

/// The certificates in a PEM text, without those that cannot be read.
pub fn certificates(pem: &[u8]) -> Vec<Certificate<'static>> {
    let found = parse_pem(pem).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    found.collect()
}

/// Where to look for the machine's authorities. `given`: a file that replaces the usual ones.
pub fn authority_files(given: Option<&Path>) -> Vec<PathBuf> {
    match given {
        Some(path) => vec![path.to_owned()],
        None => INSTALLED_ROOTS.iter().map(PathBuf::from).collect(),
    }
}

/// The certificates in the first of the [`authority_files`] that has any.
pub fn installed_roots(given: Option<&Path>) -> Vec<Certificate<'static>> {
    let texts = authority_files(given).into_iter().filter_map(|path| fs::read(path).ok());
    texts.map(|pem| certificates(&pem)).find(|roots| !roots.is_empty()).unwrap_or_default()
}

/// Trusts the public authorities, and those that are installed on the machine.
pub struct Client {
    public: Agent,
    /// The installed authorities take memory, so they are read only when `public` has rejected a
    /// certificate. `None`: there are none.
    private: OnceLock<Option<Agent>>,
    /// The hosts that need `private`.
    private_hosts: Mutex<BTreeSet<String>>,
    authorities: Option<PathBuf>,
    configure: Box<dyn Fn(ConfigBuilder) -> ConfigBuilder + Send + Sync>,
}

impl Client {
    /// `authorities`: as for [`authority_files`]. `configure` adds the caller's own settings.
    pub fn new(
        authorities: Option<&Path>,
        configure: impl Fn(ConfigBuilder) -> ConfigBuilder + Send + Sync + 'static,
    ) -> Client {
        Client {
            public: configure(config()).build().new_agent(),
            private: OnceLock::new(),
            private_hosts: Mutex::default(),
            authorities: authorities.map(Path::to_owned),
            configure: Box::new(configure),
        }
    }

    /// Lets `send` make a request to `url`. It runs again only after a rejected certificate, so
    /// that server gets the request once.
    ///
    /// # Errors
    /// Those of `send`.
    pub fn call<T>(
        &self,
        url: &str,
        send: impl Fn(&Agent) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let host = url.parse().map(|uri| host_of(&uri)).unwrap_or_default();
        let private_hosts = || self.private_hosts.lock().unwrap_or_else(PoisonError::into_inner);
        if !private_hosts().contains(&host) {
            match send(&self.public) {
                Err(error) if certificate_error(&error).is_some() && self.private().is_some() => {}
                answer => return answer,
            }
        }
        let answer = send(self.private().unwrap_or(&self.public))?;
        private_hosts().insert(host);
        Ok(answer)
    }

    fn private(&self) -> Option<&Agent> {
        let make = || {
            let roots = installed_roots(self.authorities.as_deref());
            if roots.is_empty() {
                return None;
            }
            Some((self.configure)(config_trusting(roots)).build().new_agent())
        };
        self.private.get_or_init(make).as_ref()
    }
}

/// The host, with the port if the URL has one.
pub fn host_of(uri: &Uri) -> String {
    uri.authority().map(ToString::to_string).unwrap_or_default()
}

pub fn tls_error(error: &Error) -> Option<&rustls::Error> {
    match error {
        Error::Rustls(error) => Some(error),
        Error::Io(error) => error.get_ref()?.downcast_ref(),
        _ => None,
    }
}

pub fn certificate_error(error: &Error) -> Option<&rustls::CertificateError> {
    match tls_error(error)? {
        rustls::Error::InvalidCertificate(error) => Some(error),
        _ => None,
    }
}

/// Explains that a [`Client`] on a node has rejected the certificate of `server`.
pub fn untrusted(server: &str, error: &rustls::CertificateError) -> String {
    format!(
        "{server} has a certificate that this node does not trust ({error}); if its authority is a \
         private one, install the authority's certificate on the nodes (update-ca-certificates)"
    )
}
