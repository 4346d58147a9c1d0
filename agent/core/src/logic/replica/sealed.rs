//! Seals secrets for the log, and opens them again, with the cluster's key.

use super::Config;
use crate::logic::{seal::Sealer, state::SecretRecord};
use disco_model::{
    codec,
    command::{Command, ProjectChange},
    io::Keyring,
    limits::SECRET_BYTES_MAX,
    secret::{REGISTRY, SecretName, SecretValue},
};

/// The log command that sets a secret.
///
/// # Errors
/// Why the value is not allowed.
pub(super) fn seal_secret(keyring: &Keyring, key: SecretName, value: &SecretValue) -> Result<Command, String> {
    if value.as_bytes().is_empty() || value.as_bytes().len() > SECRET_BYTES_MAX {
        return Err(format!("a secret must have 1 to {SECRET_BYTES_MAX} bytes, but this one has {}", value.as_bytes().len()));
    }
    if key.name.starts_with(REGISTRY) && value.as_login().is_none() {
        return Err("the login for a registry must have the form USER:PASSWORD".into());
    }
    let sealed = Sealer::new(&keyring.secrets_key).seal(&codec::encode(&key), value.as_bytes());
    Ok(Command::Project { project: key.project, change: ProjectChange::SecretSet { name: key.name, sealed } })
}

/// Decrypts a secret for a node or a service. Returns `None` for the key of the cluster's backups, which nodes and services never get.
pub(super) fn open_secret(key: &SecretName, record: &SecretRecord, config: &Config) -> Option<SecretValue> {
    let sealer = Sealer::new(&config.keyring.as_ref().filter(|_| !key.is_backup_key())?.secrets_key);
    sealer.open(&codec::encode(key), &record.sealed).map(SecretValue::new)
}
