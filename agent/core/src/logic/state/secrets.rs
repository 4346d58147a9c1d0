//! Secrets, in encrypted form. Only managers have the key.

use super::{State, apply::Outcome, events::bounded, services::Cause};
use disco_model::{
    limits::{NAME_BYTES_MAX, SECRET_BYTES_MAX, SECRETS_BYTES_MAX, SECRETS_MAX},
    project::Project,
    secret,
    secret::{SecretName, is_secret_name},
    service::{Rollout, ServiceRecord, ServiceSpec},
    task::{NextImage, TaskOrder},
};
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SecretRecord {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub sealed: Vec<u8>,
    #[n(1)]
    pub changed_ms: u64,
}

/// An upper bound on the number of bytes that encryption adds to a value.
const SEAL_BYTES: usize = 64;

impl State {
    /// Sets a secret, and replaces the tasks of the services that use it. Setting the same value again changes nothing, because equal
    /// values encrypt to the same bytes.
    pub(super) fn secret_set(&mut self, project: &Project, name: String, sealed: Vec<u8>) -> Outcome {
        let key = SecretName { project: project.clone(), name };
        if !is_secret_name(&key.name) && !key.is_backup_key() {
            let name = bounded(&key.name, NAME_BYTES_MAX);
            return Outcome::refused(
                "invalid",
                format!("a secret's name has 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 - _ . : /, not `{name}`"),
            );
        }
        let others = self.secrets.iter().flatten().filter(|(other, _)| **other != key);
        let (count, bytes) = others.fold((1, sealed.len()), |(count, bytes), (_, record)| (count + 1, bytes + record.sealed.len()));
        if sealed.len() > SECRET_BYTES_MAX + SEAL_BYTES || bytes > SECRETS_BYTES_MAX || count > SECRETS_MAX {
            let most = format!("a cluster keeps at most {SECRETS_MAX} secrets of {SECRETS_BYTES_MAX} bytes together");
            return Outcome::refused("limit", format!("{most}, and each has at most {SECRET_BYTES_MAX}"));
        }
        if let Err(refused) = self.open_project(project) {
            return refused;
        }
        let record = SecretRecord { sealed, changed_ms: self.stamp_ms };
        let secrets = self.secrets.get_or_insert_default();
        if secrets.get(&key).is_some_and(|known| known.sealed == record.sealed) {
            return Outcome::Done;
        }
        secrets.insert(key.clone(), record);
        // Skip a service whose update has not placed any task yet, because the update will start its tasks with the new value anyway.
        let has_begun = |s: &ServiceRecord| s.roll != Rollout::InProgress || self.tasks_of(&s.name).any(|task| task.version == s.version);
        let users = self.services.values().filter(|service| names(&service.name, service.spec(), &key) && has_begun(service));
        for service in users.map(|service| service.name.clone()).collect::<Vec<_>>() {
            self.replace_tasks(&service, &format!("the secret `{}` was set", key.name), Cause::Secret);
        }
        Outcome::Done
    }

    pub(super) fn secret_remove(&mut self, project: &Project, name: &str) -> Outcome {
        let key = SecretName::new(project.clone(), name);
        let users = self.users_of_secret(&key);
        if !users.is_empty() {
            let why = format!("{} still uses the secret `{name}`: remove it from cluster.js first", users.join(", "));
            return Outcome::refused("taken", why);
        }
        let removed = self.secrets.as_mut().and_then(|secrets| secrets.remove(&key));
        self.secrets.take_if(|secrets| secrets.is_empty());
        Outcome::Existed(removed.is_some())
    }

    pub(super) fn drop_secrets_of(&mut self, project: &Project) {
        if let Some(secrets) = &mut self.secrets {
            secrets.retain(|key, _| key.project != *project);
        }
        self.secrets.take_if(|secrets| secrets.is_empty());
    }

    /// The services that use the secret, either in their newest version or in one of their tasks. Returns their short names, as used in the
    /// `cluster.js` of the secret's project.
    pub(crate) fn users_of_secret(&self, key: &SecretName) -> Vec<String> {
        let runs = |service: &ServiceRecord| {
            let specs = self.tasks_of(&service.name).filter(|task| task.wanted).filter_map(|task| service.specs.get(&task.version));
            let asks = |spec: &ServiceSpec| {
                let of_visitors = spec.public.iter().flat_map(|public| [&public.password, &public.certificate]);
                of_visitors.flatten().any(|name| *name == key.name)
            };
            let asks_visitors = key.project.owns(&service.name) && asks(service.spec());
            asks_visitors || specs.chain([service.spec()]).any(|spec| names(&service.name, spec, key))
        };
        let bucket = self.script_of(&key.project).and_then(|script| script.backups.as_ref()?.bucket.as_ref());
        let backups = bucket.filter(|bucket| bucket.key == key.name).map(|_| "cluster.backups()".to_owned());
        self.services.values().filter(|s| runs(s)).map(|s| key.project.short_name(&s.name).into_owned()).chain(backups).collect()
    }

    /// If the spec refers to a secret that is not set, returns the reason why its tasks cannot start.
    pub(crate) fn missing_secret(&self, service: &str, spec: &ServiceSpec) -> Option<String> {
        let keys = spec.secrets().map(|name| SecretName::new(Project::of(service), name));
        keys.into_iter().find(|key| self.secrets.as_ref().is_none_or(|secrets| !secrets.contains_key(key))).map(|key| key.missing())
    }

    /// The secrets that these tasks need, plus the registry logins for pulling the tasks' images and the images in `images`.
    pub(crate) fn secrets_for(&self, tasks: &[TaskOrder], images: &[NextImage]) -> impl Iterator<Item = (&SecretName, &SecretRecord)> {
        let secrets = self.secrets.as_ref();
        let of = move |task: &TaskOrder| {
            let project = Project::of(&task.service);
            let login = task.spec.container.as_ref().and_then(|c| secret::login(secrets?, &project, c.image.registry()));
            let named = task.spec.secrets().filter_map(|name| secrets?.get_key_value(&SecretName::new(project.clone(), name)));
            named.chain(login).collect::<Vec<_>>()
        };
        let next =
            move |next: &NextImage| secret::login(secrets?, &Project::of(&self.tasks.get(&next.task)?.service), next.image.registry());
        tasks.iter().filter(|task| task.wanted).flat_map(of).chain(images.iter().filter_map(next))
    }
}

fn names(service: &str, spec: &ServiceSpec, key: &SecretName) -> bool {
    key.project.owns(service) && spec.secrets().any(|name| name == key.name)
}
