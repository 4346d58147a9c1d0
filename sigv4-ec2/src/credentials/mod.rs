//! Access keys and where they come from.

mod chain;
mod command;
mod environment;
mod imds;
mod profile;

pub use chain::Chain;
pub use environment::Environment;
pub use imds::Imds;

use std::{fmt, io, path::PathBuf, time::SystemTime};

/// An access key. Its secret is neither shown by `Debug` nor returned by any public function.
#[derive(Clone)]
pub struct Credentials {
    pub(crate) key: String,
    pub(crate) secret: String,
    pub(crate) token: Option<String>,
    pub(crate) expires: Option<SystemTime>,
}

impl Credentials {
    /// Creates credentials that do not expire. `token` is the session token that comes with
    /// temporary credentials.
    pub fn new(
        key: impl Into<String>,
        secret: impl Into<String>,
        token: Option<String>,
    ) -> Credentials {
        Credentials { key: key.into(), secret: secret.into(), token, expires: None }
    }

    /// Sets when the credentials expire. The client asks the [`Source`] for new credentials some
    /// minutes earlier.
    pub fn until(self, expires: SystemTime) -> Credentials {
        Credentials { expires: Some(expires), ..self }
    }

    /// The id of the access key. It is not secret: AWS prints it in its own logs.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// When the credentials expire; `None`: never.
    pub fn expires(&self) -> Option<SystemTime> {
        self.expires
    }

    /// Hides the secret key and the session token in a text, because some services echo the whole
    /// signed request in their error messages.
    pub(crate) fn hide_in(&self, text: &str) -> String {
        let hidden = |text: String, secret: &str| {
            if secret.is_empty() { text } else { text.replace(secret, "(hidden)") }
        };
        let text = hidden(text.to_owned(), &self.secret);
        hidden(text, self.token.as_deref().unwrap_or_default())
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The key's id is not secret, and users need it to see which credentials are in use.
        let token = self.token.as_ref().map(|_| "(hidden)");
        let mut shown = f.debug_struct("Credentials");
        shown.field("key", &self.key).field("secret", &"(hidden)").field("token", &token);
        shown.field("expires", &self.expires).finish()
    }
}

/// A place that credentials come from.
pub trait Source: Send + Sync + fmt::Debug {
    /// Returns the current credentials. Called for the first request, and again before the returned
    /// credentials expire. The call may block for some seconds.
    ///
    /// # Errors
    /// [`CredentialsError`], which never contains a secret.
    fn credentials(&self) -> Result<Credentials, CredentialsError>;
}

impl Source for Credentials {
    fn credentials(&self) -> Result<Credentials, CredentialsError> {
        Ok(self.clone())
    }
}

/// Why there are no credentials.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// None of the searched places has credentials.
    #[error("found none in {}", looked.join(", nor in "))]
    Nowhere {
        /// The places that were searched.
        looked: Vec<String>,
    },
    /// Only one of two settings that belong together is set.
    #[error("{set} is set, but {missing} is not")]
    Half {
        /// The setting that is set.
        set: String,
        /// The setting that is missing.
        missing: String,
    },
    /// Neither the config file nor the credentials file has the profile.
    #[error("there is no profile `{profile}` in ~/.aws")]
    NoProfile {
        /// Its name.
        profile: String,
    },
    /// Only the `aws` command can get the credentials, and it is missing or too old.
    #[error(
        "{setting} needs the `aws` command, version 2.9 or later: install it, or set \
         AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    )]
    NoCommand {
        /// The setting that asks for such credentials.
        setting: String,
    },
    /// The `aws` command has failed, for example because a login has expired.
    #[error("`aws configure export-credentials` fails for {setting}: {why}")]
    Command {
        /// The setting that asks for such credentials.
        setting: String,
        /// What the command said.
        why: String,
    },
    /// A file exists but cannot be read.
    #[error("cannot read {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The metadata service does not answer, or its answer is invalid.
    #[error("cannot ask the metadata service at {url}")]
    Imds {
        /// Its address.
        url: String,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_never_shown() {
        let credentials =
            Credentials::new("AKIDEXAMPLE", "very-secret", Some("session".to_owned()));
        let shown = format!("{credentials:?}");
        assert!(
            shown.contains("AKIDEXAMPLE")
                && !shown.contains("very-secret")
                && !shown.contains("session\"")
        );
        let hidden = credentials.hide_in("canonical: x-amz-security-token:session, very-secret");
        assert_eq!(hidden, "canonical: x-amz-security-token:(hidden), (hidden)");
    }
}
