//! Builds a node's *orders*: the tasks that it must run, with the decrypted secrets that they need.
//! Also answers requests for single secrets. Only managers have the key (`Keyring::secrets_key`).

use super::{
    deploy_certificates::add_deploy_task_configs,
    secret_encryption::{decrypt_secret_by_name, open_secret, secret_mask},
};
use crate::logic::{
    replica::{
        Replica,
        network::{certificates::add_certificates, hidden_nodes::add_hidden_nodes},
    },
    state::SecretRecord,
};
use disco_model::{
    base::cow_arc::CowArc,
    base::ids::{NodeId, RequestTicket},
    projects::{
        project::ProjectName,
        secret,
        secret::{NodeSecrets, SecretName, SecretValue},
    },
    query::Answer,
    services::{
        container::Image,
        task::{NodeOrders, TaskNumber, TaskOrder},
    },
};
use std::collections::BTreeMap;

impl Replica {
    /// Builds a node's orders without its link and ingress tables, which are expensive to compute:
    /// its tasks, the decrypted secrets that they need, and the images to fetch in advance.
    pub(in crate::logic::replica) fn orders_without_tables(&self, node: NodeId) -> NodeOrders {
        let mut tasks = self.state.orders_of(node);
        let next_images = self.state.next_images_of(node);
        let needed = self.state.secrets_for(node, &tasks, &next_images);
        let mut secrets = self.opened(needed);
        let task_secrets = self.task_secrets(node, &tasks, &secrets);
        add_deploy_task_configs(&mut tasks, &mut secrets, &self.state, &self.config);
        let held_images = self.state.held_images_of(node);
        NodeOrders {
            index: self.applied.index(),
            tasks,
            secrets,
            task_secrets,
            next_images,
            upcoming_images: self.upcoming_images(node),
            held_images: (!held_images.is_empty()).then(|| held_images.into_iter().collect()),
            shutdown: self.state.shutdown_order(node),
            release: self.state.release_number_for(node),
            ..NodeOrders::default()
        }
    }

    fn opened<'a>(
        &self,
        secrets: impl IntoIterator<Item = (&'a SecretName, &'a SecretRecord)>,
    ) -> NodeSecrets {
        let open = |(key, record): (&SecretName, _)| {
            Some((key.clone(), open_secret(key, record, &self.state, &self.config)?))
        };
        secrets.into_iter().filter_map(open).collect()
    }

    /// Returns the value of `NodeOrders::task_secrets`. Tasks of different versions may need different
    /// values of one secret, of which `shared` has only one.
    fn task_secrets(
        &self,
        node: NodeId,
        tasks: &[TaskOrder],
        shared: &NodeSecrets,
    ) -> BTreeMap<TaskNumber, NodeSecrets> {
        let candidates =
            tasks.iter().filter(|task| task.should_run && self.state.needs_turns(node));
        let own = candidates.filter_map(|task| {
            let records = self.state.secrets_of_task(task, node);
            let is_changed = |name| {
                self.state
                    .secrets
                    .as_ref()
                    .and_then(|it| it.get(name))
                    .is_some_and(|it| it.former.is_some())
            };
            records
                .iter()
                .any(|(name, _)| is_changed(*name))
                .then(|| (task.number, self.opened(records)))
        });
        own.filter(|(_, values)| values.iter().any(|(name, value)| shared.get(name) != Some(value)))
            .collect()
    }

    /// Returns the images that the node should fetch in advance, each with its registry login:
    /// those of services that are about to run there, or that would fail over to it. Returns `None`
    /// if there are none. A device gets no login.
    fn upcoming_images(&self, node: NodeId) -> Option<Vec<(Image, Option<SecretValue>)>> {
        let mut images = Vec::new();
        let for_failover = self.state.standby_services(self.state.nodes.get(&node)?);
        for service in self.state.upcoming_services(node).chain(for_failover) {
            let Some(container) = &service.spec().container else { continue };
            if images.iter().all(|(image, _)| *image != container.image) {
                let project = ProjectName::from_full_name(&service.name);
                let login = if self.state.is_device(node) {
                    None
                } else {
                    self.registry_login(&project, container.image.registry())
                };
                images.push((container.image.clone(), login));
            }
        }
        (!images.is_empty()).then_some(images)
    }

    pub(in crate::logic::replica) fn registry_login(
        &self,
        project: &ProjectName,
        host: &str,
    ) -> Option<SecretValue> {
        let (key, record) = secret::login(self.state.secrets.as_ref()?, project, host)?;
        open_secret(key, record, &self.state, &self.config)
    }

    /// Builds the orders for a node (its tasks and everything that they need) from this manager's
    /// copy of the state.
    pub(in crate::logic::replica) fn orders_for(&self, node: NodeId) -> NodeOrders {
        let mut links = CowArc::from(self.state.link_table_for(node));
        add_hidden_nodes(node, &mut links, &self.state, &self.config, self.leading.as_ref());
        let mut orders = NodeOrders { links, ..self.orders_without_tables(node) };
        if !self.state.is_device(node) {
            let decrypt = |key: &SecretName| decrypt_secret_by_name(key, &self.state, &self.config);
            *orders.ingress = self.state.ingress_table_for(node, decrypt);
            add_certificates(&mut orders.ingress, &self.state, &self.config);
            orders.ingress.leaving_tasks.clone_from(&orders.links.leaving_tasks);
        }
        orders
    }

    pub(in crate::logic::replica) fn handle_task_secrets(
        &mut self,
        ticket: RequestTicket,
        task: TaskNumber,
    ) {
        let secrets = self.tasks.supervisor().secrets_of(task);
        self.outbox.reply(ticket, Answer::TaskSecrets(secrets));
    }

    pub(in crate::logic::replica) fn handle_secret_mask(
        &mut self,
        ticket: RequestTicket,
        project: &ProjectName,
    ) {
        let mask = secret_mask(project, &self.state, &self.config);
        self.outbox.reply(ticket, Answer::SecretMask(mask));
    }

    pub(in crate::logic::replica) fn handle_script_secret(
        &mut self,
        ticket: RequestTicket,
        project: &ProjectName,
        name: &str,
    ) {
        let key = SecretName::new(project.clone(), name);
        let value = decrypt_secret_by_name(&key, &self.state, &self.config);
        self.outbox.reply(ticket, Answer::ScriptSecret(value));
    }

    pub(in crate::logic::replica) fn handle_registry_login(
        &mut self,
        ticket: RequestTicket,
        project: &ProjectName,
        host: &str,
    ) {
        let login = self.registry_login(project, host);
        self.outbox.reply(ticket, Answer::RegistryLogin(login));
    }
}
