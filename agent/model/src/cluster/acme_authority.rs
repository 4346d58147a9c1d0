//! The setting `certificates`: where the cluster orders certificates for public names.

use crate::base::limits::{AUTHORITY_ROOT_BYTES_MAX, AUTHORITY_URL_BYTES_MAX};
use alloc::{format, string::String};
use core::fmt;
use minicbor::{Decode, Encode};

/// A certificate authority that speaks ACME.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CertificateAuthority {
    /// The URL of its directory (RFC 8555, 7.1.1).
    #[n(0)]
    pub url: String,
    /// The certificate, as PEM, that is used to verify the authority's own server. `None`: the
    /// server has a certificate that browsers trust.
    #[n(1)]
    pub root: Option<String>,
    /// The contact address of the cluster's account. Some authorities require one (feature level
    /// 14).
    #[n(2)]
    pub email: Option<String>,
}

/// The longest address that SMTP can carry (RFC 5321, 4.5.3.1.3).
const EMAIL_BYTES_MAX: usize = 254;

/// Authorities that users can select by name instead of by URL. Browsers do not trust the
/// certificates of `staging`, which has higher limits and is meant for tests.
const NAMED: [(&str, &str); 2] = [
    ("letsencrypt", "https://acme-v02.api.letsencrypt.org/directory"),
    ("staging", "https://acme-staging-v02.api.letsencrypt.org/directory"),
];

impl CertificateAuthority {
    pub fn lets_encrypt() -> CertificateAuthority {
        CertificateAuthority::new(NAMED[0].0, None)
    }

    /// Returns the authority that `text` selects: a name from `NAMED`, or a URL.
    pub fn new(text: &str, root: Option<String>) -> CertificateAuthority {
        let url = NAMED.iter().find(|(name, _)| *name == text).map_or(text, |(_, url)| url);
        CertificateAuthority { url: url.into(), root, email: None }
    }

    /// Checks that the URL is an `https` URL without unusual characters, and that the root
    /// certificate, if any, looks like PEM. Both have a size limit. The authority is not contacted.
    ///
    /// # Errors
    /// The URL, the root certificate or the email address is invalid.
    pub fn check(&self) -> Result<(), AuthorityError> {
        let is_plain = |c: char| c.is_ascii_graphic() && !"\"<>\\".contains(c);
        if !self.url.starts_with("https://")
            || self.url.len() > AUTHORITY_URL_BYTES_MAX
            || !self.url.chars().all(is_plain)
        {
            let url: String = self.url.chars().take(AUTHORITY_URL_BYTES_MAX).collect();
            return Err(AuthorityError::Url(url));
        }
        let root = self.root.as_deref();
        if root.is_some_and(|root| {
            root.len() > AUTHORITY_ROOT_BYTES_MAX || !root.contains("-----BEGIN CERTIFICATE-----")
        }) {
            return Err(AuthorityError::Root);
        }
        if self.email.as_deref().is_some_and(|email| !is_email(email)) {
            return Err(AuthorityError::Email);
        }
        Ok(())
    }

    /// Returns the authority's name or URL, as users write it in cluster.js.
    pub fn name(&self) -> &str {
        NAMED.iter().find(|(_, url)| *url == self.url).map_or(&self.url, |(name, _)| name)
    }
}

/// Returns whether `text` is one address that can follow `mailto:` as it is (RFC 8555, 7.3).
fn is_email(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_graphic() && !"\"<>\\,;:?@".contains(c);
    let is_part = |part: &str| !part.is_empty() && part.chars().all(is_plain);
    text.len() <= EMAIL_BYTES_MAX
        && text.split_once('@').is_some_and(|(user, domain)| is_part(user) && is_part(domain))
}

/// What is wrong with the option `certificates`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthorityError {
    Url(String),
    Root,
    Email,
}

impl fmt::Display for AuthorityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url) => write!(
                f,
                "certificates is \"letsencrypt\", \"staging\" or the https URL of an ACME \
                 directory, not `{url}`"
            ),
            Self::Root => write!(
                f,
                "the root of certificates is one certificate as PEM, with at most \
                 {AUTHORITY_ROOT_BYTES_MAX} bytes"
            ),
            Self::Email => {
                write!(f, "the email of certificates is one address, like \"anna@example.org\"")
            }
        }
    }
}

impl core::error::Error for AuthorityError {}

impl From<AuthorityError> for String {
    fn from(error: AuthorityError) -> String {
        format!("{error}")
    }
}
