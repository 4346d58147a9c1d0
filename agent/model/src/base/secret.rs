//! The names and the values of secrets. `projects::secret` explains how the cluster uses them.

use super::{limits::NAME_BYTES_MAX, names::ProjectName};
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

/// The name of the secret that encrypts the cluster's own backups; it belongs to the first project.
/// A backup contains the secrets of all projects, so no script may use this key. The name contains
/// a space, which `is_secret_name` does not allow, so a script cannot refer to it.
pub const BACKUP_KEY: &str = "disco backup";

/// The name of the secret with the script of a `ScriptProvider` and the cloud's token; it belongs
/// to the first project. The token can terminate every machine. So the name contains a space, which
/// keeps scripts from referring to it.
pub const PROVIDER: &str = "disco provider";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct SecretName {
    #[n(0)]
    pub project: ProjectName,
    #[n(1)]
    pub name: String,
}

impl SecretName {
    pub fn new(project: ProjectName, name: &str) -> SecretName {
        SecretName { project, name: name.into() }
    }

    pub fn is_backup_key(&self) -> bool {
        self.project.is_first() && self.name == BACKUP_KEY
    }

    /// Whether only the cluster itself may use this secret.
    pub fn is_reserved(&self) -> bool {
        self.project.is_first() && [BACKUP_KEY, PROVIDER].contains(&self.name.as_str())
    }

    /// The message for a task that cannot run because this secret has no value.
    pub fn missing(&self) -> String {
        let name = &self.name;
        let project = if self.project.is_first() {
            String::new()
        } else {
            format!(" --project {}", self.project)
        };
        format!("the secret `{name}` is not set: `disco secret set {name}{project}`")
    }
}

/// Whether a secret may have this name. Only characters that need no quotes in a shell are allowed.
pub fn is_secret_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
    !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && !name.starts_with('-')
        && name.chars().all(plain)
}

/// A secret's value. `Debug` does not show it, so that it cannot get into a log or a message.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct SecretValue(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>);

impl SecretValue {
    pub fn new(bytes: Vec<u8>) -> SecretValue {
        SecretValue(bytes)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the value as text. `None` if the value cannot be an environment variable: it is not
    /// UTF-8, or has a NUL.
    pub fn as_text(&self) -> Option<&str> {
        core::str::from_utf8(&self.0).ok().filter(|text| !text.contains('\0'))
    }

    /// User and password, if the value is the login for a registry.
    pub fn as_login(&self) -> Option<(&str, &str)> {
        self.as_text()?
            .split_once(':')
            .filter(|(user, password)| !user.is_empty() && !password.is_empty())
    }
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue(..)")
    }
}

/// The secrets that the tasks of one node need.
pub type NodeSecrets = BTreeMap<SecretName, SecretValue>;

/// The secrets that one task uses, by their names within its project, and its texts with secrets
/// by their references (`secret_text`).
pub type TaskSecrets = BTreeMap<String, SecretValue>;
