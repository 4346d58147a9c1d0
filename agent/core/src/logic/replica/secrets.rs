//! Encrypts secrets on the leader, and decrypts those that a node's tasks need. Only managers have the key (`Keyring::secrets_key`).

use super::{Config, Replica, certificates::add_certificates, hidden::add_hidden_nodes};
use crate::logic::{seal::Sealer, state::SecretRecord};
use disco_model::{
    codec,
    command::{Command, ProjectChange},
    ids::{NodeId, Ticket},
    io::Keyring,
    limits::SECRET_BYTES_MAX,
    project::Project,
    query::Answer,
    secret,
    secret::{REGISTRY, SecretName, SecretValue},
    task::{Orders, TaskNumber},
};

impl Replica {
    /// Builds the orders for a node (its tasks and everything that they need) from this manager's copy of the state.
    pub(super) fn orders_for(&self, node: NodeId) -> Orders {
        let tasks = self.state.orders_of(node);
        let next_images = self.state.next_images_of(node);
        let needed = self.state.secrets_for(&tasks, &next_images);
        let secrets = needed.filter_map(|(key, record)| Some((key.clone(), open_secret(key, record, &self.config)?))).collect();
        let mut ingress = self.state.ingress_of(node, |key| open_secret(key, self.state.secrets.as_ref()?.get(key)?, &self.config));
        add_certificates(&mut ingress, &self.state, &self.config);
        let mut links = Box::new(self.state.links_of(node));
        add_hidden_nodes(node, &mut links, &self.state, &self.config, self.leading.as_ref());
        Orders { index: self.applied.index(), tasks, secrets, next_images, links, ingress: Box::new(ingress), lease: None }
    }

    pub(super) fn handle_task_secrets(&mut self, ticket: Ticket, task: TaskNumber) {
        let secrets = self.tasks.supervisor().secrets_of(task);
        self.outbox.reply(ticket, Answer::TaskSecrets(secrets));
    }

    pub(super) fn handle_registry_login(&mut self, ticket: Ticket, project: &Project, host: &str) {
        let found = self.state.secrets.as_ref().and_then(|secrets| secret::login(secrets, project, host));
        let login = found.and_then(|(key, record)| open_secret(key, record, &self.config));
        self.outbox.reply(ticket, Answer::RegistryLogin(login));
    }
}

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
