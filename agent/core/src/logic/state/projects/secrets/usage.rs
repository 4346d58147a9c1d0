//! Finds out which services and tasks use which secrets.
//!
//! A secret named `PASSWORD` *overrides* the variable of that name in a Compose value like
//! `postgres://app:${PASSWORD}@db`, and so can be in use indirectly.

use super::{ENCRYPTION_OVERHEAD_BYTES, SecretRecord};
use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    projects::{project::ProjectName, secret, secret::SecretName, variables::VariableUse},
    services::{
        service::ServiceSpec,
        task::{NextImage, TaskOrder},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Maps each secret of `project` that overrides a Compose variable to the services that use the
    /// variable. For example, if `web` uses `postgres://app:${PASSWORD}@db`, the result maps
    /// `PASSWORD` to `web`. A use counts only if `is_relevant(variable, overriding_secret)`.
    ///
    /// The services may belong to another project. For example, if `project` deploys `shop` from
    /// git, `shop` can inherit `PASSWORD` from it.
    pub(crate) fn users_of_variables(
        &self,
        project: &ProjectName,
        is_relevant: impl Fn(&VariableUse, &SecretRecord) -> bool,
    ) -> BTreeMap<String, BTreeSet<String>> {
        let mut users: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();

        let mut cache_by_project = BTreeMap::new();
        // A value with variables, like the URL above, is itself stored as a secret: the template.
        for (template, variable) in self.variable_uses() {
            let using_project = &template.project;
            let Some((overriding, record)) = self.override_of(using_project, variable) else {
                continue;
            };
            let is_own_secret = overriding.project == *project;
            if !is_own_secret || !is_relevant(variable, record) {
                continue;
            }
            let services_by_secret = cache_by_project
                .entry(using_project)
                .or_insert_with(|| self.users_of_secrets(using_project));
            let Some(services) = services_by_secret.get(template.name.as_str()) else { continue };
            for service in services {
                // A service of another project keeps its prefix, like `shop/web`. One of `project`
                // is just `web`.
                let full_name = using_project.full_name(service);
                let display_name = project.short_name(&full_name).into_owned();
                users.entry(overriding.name.clone()).or_default().insert(display_name);
            }
        }
        users
    }

    /// For each secret of the project, the services that use it, either in their newest version or
    /// in one of their tasks. They have their short names, as in the project's `cluster.js`.
    pub(crate) fn users_of_secrets(&self, project: &ProjectName) -> BTreeMap<&str, Vec<String>> {
        let mut users: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        // Some secrets, like a site's password for visitors, are used by the ingress (the cluster's
        // reverse proxy). The ingress reads only each service's newest spec.
        let of_ingress = self.services.values().flat_map(|service| {
            service.spec().secrets_for_visitors().map(move |name| (service, name))
        });
        let of_tasks = self
            .specs_in_use()
            .flat_map(|(service, spec)| spec.secrets().map(move |name| (service, name)));
        for (service, name) in
            of_ingress.chain(of_tasks).filter(|(service, _)| project.owns(&service.name))
        {
            users.entry(name).or_default().insert(&service.name);
        }
        let short_names = |services: BTreeSet<&str>| {
            services.into_iter().map(|name| project.short_name(name).into_owned()).collect()
        };
        let mut users: BTreeMap<&str, Vec<String>> =
            users.into_iter().map(|(name, services)| (name, short_names(services))).collect();

        // The access key of the project's backup bucket is a secret too, unless nodes use a cloud
        // role.
        let bucket =
            self.script_of(project).and_then(|script| script.backups.as_ref()?.bucket.as_ref());
        if let Some(bucket) = bucket
            && !bucket.uses_role()
        {
            users.entry(&bucket.key).or_default().push("cluster.backups()".to_owned());
        }
        let backups = self.script_of(project).and_then(|script| script.backups.as_ref());
        for options in backups.iter().flat_map(|backups| backups.volumes.values()) {
            for name in options.secrets() {
                users.entry(name).or_insert_with(|| vec!["backup.before".to_owned()]);
            }
        }
        users
    }

    /// If the spec refers to a secret that is not set, returns the reason why its tasks cannot
    /// start.
    pub(crate) fn missing_secret(&self, service: &str, spec: &ServiceSpec) -> Option<String> {
        let is_set = |key: &SecretName| {
            self.secrets.as_ref().is_some_and(|secrets| secrets.contains_key(key))
        };
        let mut keys =
            spec.secrets().map(|name| SecretName::new(ProjectName::from_full_name(service), name));
        let key = keys.find(|key| !is_set(key))?;

        let to_generate =
            self.secrets_to_generate(&key.project).find(|(name, _)| **name == key.name);
        let Some((name, length)) = to_generate else { return Some(key.missing()) };
        // The leader will generate this secret, provided that it fits within the size limit.
        match self.check_room_for_secrets(length + ENCRYPTION_OVERHEAD_BYTES) {
            Ok(()) => Some(format!("the secret `{name}` is being generated")),
            Err(limit_message) => Some(limit_message),
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the secrets that `node` needs in order to run these `tasks`, and to pull their
    /// images and the `images` of upcoming updates. A device gets no registry's login, because a
    /// manager pulls its private images.
    pub(crate) fn secrets_for(
        &self,
        node: NodeId,
        tasks: &[TaskOrder],
        images: &[NextImage],
    ) -> impl Iterator<Item = (&SecretName, &SecretRecord)> {
        let wanted = tasks.iter().filter(|task| task.should_run);
        let of_tasks = wanted.flat_map(move |task| self.secrets_of_task(task, node));
        let images = if self.is_device(node) { &[] } else { images };
        let registry_logins = images.iter().filter_map(|upcoming| {
            let secrets = self.secrets.as_ref()?;
            let project = ProjectName::from_full_name(&self.tasks.get(&upcoming.task)?.service);
            secret::login(secrets, &project, upcoming.image.registry())
        });
        of_tasks.chain(registry_logins)
    }

    /// Returns the secrets that the task's spec refers to. A server also gets the login for its
    /// image's registry, and a device gets the values of the task's version.
    pub(crate) fn secrets_of_task<'a>(
        &'a self,
        task: &TaskOrder,
        node: NodeId,
    ) -> Vec<(&'a SecretName, &'a SecretRecord)> {
        let Some(secrets) = &self.secrets else { return Vec::new() };
        let project = ProjectName::from_full_name(&task.service);
        let is_device = self.is_device(node);
        let container = if is_device { None } else { task.spec.container.as_ref() };
        let login = container
            .and_then(|container| secret::login(secrets, &project, container.image.registry()));
        let referenced = task
            .spec
            .secrets()
            .filter_map(|name| secrets.get_key_value(&SecretName::new(project.clone(), name)));
        let of_version = |(name, record): (_, &'a SecretRecord)| {
            (name, if is_device { record.for_version(&task.service, task.version) } else { record })
        };
        referenced.map(of_version).chain(login).collect()
    }
}
