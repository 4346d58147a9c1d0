//! Secrets: values that users set with `disco secret set`. A task gets only the secrets that its
//! spec refers to.
//!
//! Each secret belongs to one project. The log and the replicated state contain secrets in
//! encrypted form only (`logic/seal.rs`). The leader decrypts those that a node's tasks need, and
//! sends them together with the node's orders.

use super::{project::ProjectName, secret_text};
use crate::{
    base::limits::{GENERATED_SECRET_BYTES_MAX, GENERATED_SECRET_BYTES_MIN, NAME_BYTES_MAX},
    services::{container::TextOrSecret, service::ServiceSpec},
};
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use core::fmt;
use minicbor::{Decode, Encode};

/// A secret with this prefix in its name is the login for an image registry, for example
/// `registry/ghcr.io`. Its value is `USER:PASSWORD`.
pub const REGISTRY: &str = "registry/";
/// The name of the secret that encrypts the cluster's own backups; it belongs to the first project.
/// A backup contains the secrets of all projects, so no script may use this key. The name contains
/// a space, which `is_secret_name` does not allow, so a script cannot refer to it.
pub const BACKUP_KEY: &str = "disco backup";
/// The name of the secret with the script of a `ScriptProvider` and the cloud's token; it belongs
/// to the first project. The token can end every machine, so this name has a space too.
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

impl ServiceSpec {
    /// The secrets with the password and the certificate of its public names. Its tasks do not get
    /// them.
    pub fn secrets_for_visitors(&self) -> impl Iterator<Item = &str> {
        let previews = self.deploy.iter().flat_map(|source| &source.previews);
        let of_previews = previews.flat_map(|one| one.password.iter().chain(&one.certificate));
        self.public
            .iter()
            .flat_map(|public| public.secrets())
            .chain(of_previews)
            .map(String::as_str)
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

/// The secrets that the cluster makes if they have no value: the length of each, by its name.
pub type GeneratedSecrets = BTreeMap<String, u32>;

/// The user whose password is a generated secret in a route's `password`.
pub const GENERATED_USER: &str = "admin";

/// # Errors
/// Why the cluster generates no secret with this name and length.
pub fn check_generated(name: &str, length: u32) -> Result<(), String> {
    let (min, max) = (GENERATED_SECRET_BYTES_MIN, GENERATED_SECRET_BYTES_MAX);
    if !is_secret_name(name) {
        Err(format!("no secret can have the name `{name:.NAME_BYTES_MAX$}`"))
    } else if name.starts_with(REGISTRY) {
        Err(format!("`{name}` is the login for a registry, which cannot be generated"))
    } else if !(min..=max).contains(&(length as usize)) {
        Err(format!("secret `{name}`: `generate` must be from {min} to {max}, not {length}"))
    } else {
        Ok(())
    }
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

    /// `None` if the value cannot be an environment variable: it is not UTF-8, or has a NUL.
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

/// Selects the secrets that a service's tasks need. `service` is the service's full name.
///
/// # Errors
/// Returns a message for the user that explains why the tasks cannot start.
pub fn of_task(
    service: &str,
    spec: &ServiceSpec,
    known: &NodeSecrets,
) -> Result<TaskSecrets, SecretError> {
    let project = ProjectName::of(service);
    let mut secrets = TaskSecrets::new();
    for name in spec.secrets() {
        let key = SecretName::new(project.clone(), name);
        secrets.insert(
            name.into(),
            known.get(&key).ok_or_else(|| SecretError::Missing(key.clone()))?.clone(),
        );
    }
    for text in spec.secret_references().filter(|reference| secret_text::is_text(reference)) {
        let filled = secret_text::fill(text, |name| secrets.get(name)?.as_text())
            .map_err(|name| SecretError::NotTextForText(name.into()))?;
        secrets.insert(text.into(), SecretValue::new(filled.into()));
    }
    for (variable, name) in spec.env_secrets.iter().flatten() {
        if secrets[name].as_text().is_none() {
            return Err(SecretError::NotTextForVariable {
                name: name.clone(),
                variable: variable.clone(),
            });
        }
    }
    if let Some(name) = spec
        .command_secrets
        .iter()
        .flat_map(BTreeMap::values)
        .find(|name| secrets[*name].as_text().is_none())
    {
        return Err(SecretError::NotTextForArgument(name.clone()));
    }
    Ok(secrets)
}

/// Returns the service's command with the secrets' values filled in.
pub fn command_of(spec: &ServiceSpec, secrets: &TaskSecrets) -> Vec<String> {
    let mut command = spec.command.clone();
    for (at, name) in spec.command_secrets.iter().flatten() {
        if let (Some(argument), Some(value)) =
            (command.get_mut(*at as usize), secrets.get(name).and_then(SecretValue::as_text))
        {
            *argument = value.into();
        }
    }
    command
}

/// The name of a program for an error message, which ends up in the cluster's state. A whole
/// command line in place of the name is a common mistake, and may contain a password. So the name
/// is cut at the first character that is unusual in a path.
pub fn shown_program(name: &str) -> String {
    match name.find(|c: char| !c.is_alphanumeric() && !"/._+-".contains(c)) {
        Some(end) => format!("{} …", &name[..end]),
        None => name.into(),
    }
}

/// A command without its arguments, which may contain the values of variables.
pub fn without_arguments(command: &[String]) -> Vec<String> {
    if command.is_empty() { Vec::new() } else { [shown_program(&command.join(" "))].into() }
}

/// If a task's program comes from a secret, names it as declared in the error of a failed start.
pub fn with_declared_program(error: String, spec: &ServiceSpec, secrets: &TaskSecrets) -> String {
    let Some(reference) = spec.command_secrets.as_ref().and_then(|all| all.get(&0)) else {
        return error;
    };
    let value = secrets.get(reference).and_then(SecretValue::as_text).unwrap_or_default();
    if value.is_empty() {
        return error;
    }

    // The runner of an earlier release reports the whole name.
    let reported = if error.contains(value) { value.into() } else { shown_program(value) };
    error.replace(&reported, &secret_text::shown(reference))
}

/// The login that a project uses for a registry: its own, or else that of the first project. `host`
/// has the form that `Image::registry` returns.
pub fn login<'a, T>(
    secrets: &'a BTreeMap<SecretName, T>,
    project: &ProjectName,
    host: &str,
) -> Option<(&'a SecretName, &'a T)> {
    let name = format!("{REGISTRY}{host}");
    let of =
        |project: &ProjectName| secrets.get_key_value(&SecretName::new(project.clone(), &name));
    of(project).or_else(|| of(&ProjectName::FIRST))
}

/// The bytes of a file that a container gets. `None` if `secrets` lacks the file's secret.
pub fn bytes_of<'a>(file: &'a TextOrSecret, secrets: &'a TaskSecrets) -> Option<&'a [u8]> {
    match file {
        TextOrSecret::Text(text) => Some(text.as_bytes()),
        TextOrSecret::Secret(name) => secrets.get(name).map(SecretValue::as_bytes),
    }
}

/// Why a task cannot get its secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretError {
    NotTextForVariable { name: String, variable: String },
    NotTextForArgument(String),
    NotTextForText(String),
    Missing(SecretName),
}

impl fmt::Display for SecretError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotTextForVariable { name, variable } => {
                write!(
                    f,
                    "the secret `{name}` is not text, so the variable {variable} cannot hold it"
                )
            }
            Self::NotTextForArgument(name) => {
                write!(f, "the secret `{name}` is not text, so it cannot be an argument")
            }
            Self::NotTextForText(name) => {
                write!(f, "the secret `{name}` is not text, so it cannot be part of a text")
            }
            Self::Missing(secret) => f.write_str(&secret.missing()),
        }
    }
}

impl core::error::Error for SecretError {}

impl From<SecretError> for String {
    fn from(error: SecretError) -> String {
        format!("{error}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn a_task_gets_the_secrets_of_its_project_that_it_names() {
        let known = |project: &str, name: &str, value: &[u8]| {
            (
                SecretName::new(ProjectName::parse(project).expect("a name"), name),
                SecretValue::new(value.to_vec()),
            )
        };
        let known = NodeSecrets::from([
            known("", "db", b"first"),
            known("blog", "db", b"second"),
            known("blog", "key", b"\0"),
        ]);
        let secrets = |service: &str, name: &str| {
            let env_secrets = Some(BTreeMap::from([("PASSWORD".to_string(), name.to_string())]));
            let spec = ServiceSpec { env_secrets, ..ServiceSpec::default() };
            of_task(service, &spec, &known).map_err(String::from)
        };
        let only = |value: &[u8]| {
            Ok(TaskSecrets::from([("db".to_string(), SecretValue::new(value.to_vec()))]))
        };
        assert_eq!(
            (secrets("web", "db"), secrets("blog/web", "db")),
            (only(b"first"), only(b"second"))
        );
        assert_eq!(
            secrets("shop/web", "db").expect_err("the project has no such secret"),
            SecretName::new(ProjectName::of("shop/web"), "db").missing()
        );
        assert_eq!(
            secrets("web", "key").expect_err("the first project has no such secret"),
            "the secret `key` is not set: `disco secret set key`"
        );
        assert!(
            secrets("blog/web", "key")
                .expect_err("a NUL")
                .contains("the variable PASSWORD cannot hold it")
        );
        assert_eq!(
            format!("{known:?}").matches("SecretValue(..)").count(),
            3,
            "values are never printed"
        );
    }

    #[test]
    fn a_project_uses_its_own_login_or_that_of_the_first() {
        let name = |project: &str| {
            SecretName::new(ProjectName::parse(project).expect("a name"), "registry/ghcr.io")
        };
        let secrets = BTreeMap::from([(name(""), 1), (name("blog"), 2)]);
        let used = |project: &str, host| {
            login(&secrets, &ProjectName::parse(project).expect("a name"), host)
                .map(|(_, login)| *login)
        };
        assert_eq!(
            [used("", "ghcr.io"), used("blog", "ghcr.io"), used("shop", "ghcr.io")],
            [Some(1), Some(2), Some(1)]
        );
        assert_eq!(used("", "docker.io"), None);
        let read = |text: &str| {
            SecretValue::new(text.into())
                .as_login()
                .map(|(user, password)| format!("{user} {password}"))
        };
        assert_eq!(
            (read("me:a:b").as_deref(), read("token"), read(":x")),
            (Some("me a:b"), None, None)
        );
    }
}
