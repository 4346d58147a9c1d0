//! Secrets, in encrypted form. Only managers have the key.

use crate::logic::{
    kinds,
    state::{
        State,
        apply::CommandOutcome,
        events::bounded,
        services::declarations::{FirstStarts, VersionCause},
    },
};
use disco_model::{
    base::{codec::fingerprint, limits::NAME_BYTES_MAX},
    projects::{
        project::ProjectName,
        rollback::UpdateOrigin,
        script::{Declaration, ScriptRecord},
        secret,
        secret::{SecretName, is_secret_name},
        variables::{Composition, VariableUse},
    },
    services::{
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
        task::{NextImage, TaskOrder},
    },
};
use minicbor::{Decode, Encode, bytes::ByteVec};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SecretRecord {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub sealed: Vec<u8>,
    #[n(1)]
    pub changed_ms: u64,
    /// `None`: it was set before kind 8.
    #[n(2)]
    pub set_by: Option<SecretOrigin>,
    /// What a person has replaced with this value (kind 9). It has no `previous` itself.
    #[n(3)]
    pub previous: Option<Box<SecretRecord>>,
    /// Where the variables of its stack are in it (kind 10).
    #[n(4)]
    pub composition: Option<Box<Composition>>,
    /// When a person has last set it, if it overrides the variable of its name (kind 10).
    #[n(5)]
    pub variable_ms: Option<u64>,
    /// Set when its project is removed: the volumes and host paths of its services (kind 10).
    #[n(6)]
    pub kept_for: Option<BTreeSet<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SecretOrigin {
    /// `disco secret set`.
    #[n(0)]
    Hand,
    #[n(1)]
    Stack(#[n(0)] String),
    /// It ends with the service of `disco run` that has this name (kind 9).
    #[n(2)]
    Run(#[n(0)] String),
    /// The leader has generated the value (kind 9).
    #[n(3)]
    Generated,
}

impl SecretRecord {
    pub(crate) fn uses(&self) -> impl Iterator<Item = &VariableUse> {
        self.composition.iter().flat_map(|composition| &composition.uses)
    }

    pub(crate) fn stack(&self) -> Option<&String> {
        if let Some(SecretOrigin::Stack(stack)) = &self.set_by { Some(stack) } else { None }
    }
}

/// An upper bound on the number of bytes that encryption adds to a value.
const SEAL_BYTES: usize = 64;
/// The limit on the number of secrets in release f15b0fb3. Later releases limit only their total
/// size.
const SECRETS_MAX_BEFORE: usize = 256;

impl State {
    /// Sets secrets, and replaces the tasks of the services that use them. Setting the same value
    /// again changes nothing, because equal values encrypt to the same bytes.
    pub(super) fn secrets_set(
        &mut self,
        project: &ProjectName,
        values: BTreeMap<String, Vec<u8>>,
    ) -> CommandOutcome {
        if let Err(refused) =
            self.check_secrets(project, &values).and_then(|()| self.open_project(project))
        {
            return refused;
        }

        let mut changed = BTreeSet::new();
        let mut overriding = BTreeSet::new();
        let composed = self.composed_fingerprints();
        // It must grow even if the cluster's time is set back.
        let times = self.secrets.iter().flatten().filter_map(|(_, record)| record.variable_ms);
        let variable_ms = self.stamp_ms.max(times.max().unwrap_or(0) + 1);
        let set_by = self.allows(kinds::VERSIONS).then_some(SecretOrigin::Hand);

        for (name, sealed) in values {
            let key = SecretName::new(project.clone(), &name);
            let is_usual =
                is_secret_name(&name) && !key.is_reserved() && self.allows(kinds::FAILED_UPDATES);
            // Two wrong values in a row must not push out the one that has worked.
            let is_unproved = self.services.values().any(|service| {
                service.roll != Rollout::Done && new_secrets(service, project).contains(&name)
            });
            let known = if is_usual { self.secret(project, &name).cloned() } else { None };
            let previous = known.map(|mut known| match known.previous.take() {
                Some(previous) if is_unproved => previous,
                _ => Box::new(known),
            });

            let mut record = SecretRecord {
                sealed,
                changed_ms: self.stamp_ms,
                set_by: set_by.clone(),
                previous,
                ..SecretRecord::default()
            };
            if self.would_override(&key) {
                overriding.insert(name.clone());
                // The way back leads to the value that the variable has now.
                record.previous = record.previous.take().or_else(|| Some(Box::new(record.clone())));
                if let Some(secrets) = &mut self.secrets
                    && let Some(known) = secrets.get_mut(&key)
                {
                    known.previous.clone_from(&record.previous);
                }
            }
            if is_usual && self.allows(kinds::VARIABLES) {
                record.variable_ms = Some(variable_ms);
            }

            if self.store_secret(key, record) {
                changed.insert(name);
            }
        }

        self.replace_all_users(project, changed, &overriding, composed);
        CommandOutcome::Done
    }

    fn check_secrets(
        &self,
        project: &ProjectName,
        values: &BTreeMap<String, Vec<u8>>,
    ) -> Result<(), CommandOutcome> {
        let is_reserved = |key: SecretName| {
            key.is_backup_key() || key.is_reserved() && self.allows(kinds::SCRIPT_PROVIDER)
        };
        if let Some(name) = values.keys().find(|name| {
            !is_secret_name(name) && !is_reserved(SecretName::new(project.clone(), name))
        }) {
            let name = bounded(name, NAME_BYTES_MAX);
            let why = format!(
                "a secret's name has 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 - _ . : /, not `{name}`"
            );
            return Err(CommandOutcome::refused("invalid", why));
        }

        let others = self
            .secrets
            .iter()
            .flatten()
            .filter(|(key, _)| key.project != *project || !values.contains_key(&key.name));
        let sizes =
            others.map(|(_, record)| record.sealed.len()).chain(values.values().map(Vec::len));
        let (count, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        let each = self.capacity().secret_bytes;
        let all = self.capacity().secrets_bytes;
        let is_new = self.allows(kinds::CAPACITY);
        if !is_new
            && (values.values().any(|sealed| sealed.len() > each + SEAL_BYTES)
                || bytes > all
                || count > SECRETS_MAX_BEFORE)
        {
            let most = format!(
                "a cluster keeps at most {SECRETS_MAX_BEFORE} secrets of {all} bytes together"
            );
            return Err(CommandOutcome::refused(
                "limit",
                format!("{most}, and each has at most {each}"),
            ));
        }
        self.check_secret_bytes(bytes).map_err(|why| CommandOutcome::refused("limit", why))
    }

    /// The names and lengths of the project's generated secrets that have no value.
    pub(crate) fn secrets_to_generate(
        &self,
        project: &ProjectName,
    ) -> impl Iterator<Item = (&String, usize)> {
        let declared = self.script_of(project).and_then(|script| script.generated_secrets.as_ref());
        let missing =
            declared.into_iter().flatten().filter(|(name, _)| self.secret(project, name).is_none());
        missing.map(|(name, length)| (name, *length as usize))
    }

    /// Stores generated values for the secrets that still have none. No task is replaced, because
    /// no task starts without its secrets.
    pub(super) fn secrets_generated(
        &mut self,
        project: &ProjectName,
        mut values: BTreeMap<String, ByteVec>,
    ) -> CommandOutcome {
        let due: BTreeSet<_> = self.secrets_to_generate(project).map(|(name, _)| name).collect();
        values.retain(|name, _| due.contains(name));
        if let Err(why) = self.check_room_for_secrets(values.values().map(|one| one.len()).sum()) {
            return CommandOutcome::refused("limit", why);
        }
        for (name, sealed) in values {
            let record = SecretRecord {
                sealed: sealed.into(),
                changed_ms: self.stamp_ms,
                set_by: Some(SecretOrigin::Generated),
                ..SecretRecord::default()
            };
            self.store_secret(SecretName::new(project.clone(), &name), record);
        }
        CommandOutcome::Done
    }

    pub(super) fn check_generated_secrets(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        let Some(all) = &declaration.generated_secrets else { return Ok(()) };
        all.iter().try_for_each(|(name, length)| secret::check_generated(name, *length))?;
        let new = all.iter().filter(|(name, _)| self.secret(project, name).is_none());
        self.check_room_for_secrets(new.map(|(_, length)| *length as usize + SEAL_BYTES).sum())
    }

    /// Checks that `bytes` more bytes of encrypted secrets fit within the cluster's limit.
    pub(crate) fn check_room_for_secrets(&self, bytes: usize) -> Result<(), String> {
        let stored = self.secrets.iter().flatten().map(|(_, record)| record.sealed.len());
        self.check_secret_bytes(stored.sum::<usize>() + bytes)
    }

    /// Restores the previous values of these secrets, for `disco secret rollback`.
    pub(super) fn secrets_rollback(
        &mut self,
        project: &ProjectName,
        names: &[String],
    ) -> CommandOutcome {
        if let Some(name) = names
            .iter()
            .find(|name| self.secret(project, name).is_none_or(|known| known.previous.is_none()))
        {
            let name = bounded(name, NAME_BYTES_MAX);
            return CommandOutcome::refused(
                "not_found",
                format!(
                    "the secret `{name}` has no previous value to roll back to (a value that was \
                     replaced by `disco secret set`)"
                ),
            );
        }
        let composed = self.composed_fingerprints();
        let changed = self.swap_secrets(project, names);
        self.replace_all_users(project, changed, &BTreeSet::new(), composed);
        CommandOutcome::Done
    }

    /// Rolls back the secrets with which a service has failed. Returns false if none has a previous
    /// value.
    pub(in crate::logic::state) fn undo_secrets(
        &mut self,
        project: &ProjectName,
        names: &[String],
    ) -> bool {
        let composed = self.composed_fingerprints();
        let changed = self.swap_secrets(project, names);
        let mut all = self.composed_changes(composed);
        all.entry(project.clone()).or_default().extend(changed.iter().cloned());
        for (project, names) in &all {
            self.replace_users_of_secrets(project, names, FirstStarts::Spare);
        }
        // Another user that fails must not swap them again.
        self.services
            .values_mut()
            .filter(|service| {
                new_secrets(service, project).iter().any(|name| changed.contains(name))
            })
            .for_each(|service| service.origin = None);
        !changed.is_empty()
    }

    /// Swaps each secret's value with its previous value. Returns the names of the secrets that had
    /// a previous value.
    fn swap_secrets(&mut self, project: &ProjectName, names: &[String]) -> BTreeSet<String> {
        let now = self.stamp_ms;
        let mut changed = BTreeSet::new();
        for name in BTreeSet::from_iter(names) {
            let Some(known) = self
                .secrets
                .as_mut()
                .and_then(|secrets| secrets.get_mut(&SecretName::new(project.clone(), name)))
            else {
                continue;
            };
            let Some(previous) = known.previous.take() else { continue };
            known.previous = Some(Box::new(std::mem::replace(
                known,
                SecretRecord { changed_ms: now, ..*previous },
            )));
            changed.insert(name.clone());
        }
        changed
    }

    /// Replaces the affected tasks of all projects after a user has `changed` secrets of `owner`,
    /// or made them `overriding`. `composed` holds the fingerprints from before the change.
    fn replace_all_users(
        &mut self,
        owner: &ProjectName,
        changed: BTreeSet<String>,
        overriding: &BTreeSet<String>,
        composed: BTreeMap<SecretName, u64>,
    ) {
        let causes = &changed | overriding;
        let mut all = self.composed_changes(composed);
        all.entry(owner.clone()).or_default().extend(changed);
        for (project, names) in &all {
            self.replace_users_by_hand(project, names, owner, &causes);
        }
    }

    /// Like `replace_users_of_secrets`, but also records what to roll back if an update fails: the
    /// secrets `causes` of `owner`.
    fn replace_users_by_hand(
        &mut self,
        project: &ProjectName,
        names: &BTreeSet<String>,
        owner: &ProjectName,
        causes: &BTreeSet<String>,
    ) {
        let is_preview = self.preview_mark(project).is_some();
        let unproved = |service: &ServiceRecord| {
            if service.roll == Rollout::Done {
                Vec::new()
            } else {
                new_secrets(service, owner).to_vec()
            }
        };
        let before: Vec<_> = self
            .services_of(project)
            .map(|service| (service.name.clone(), service.version, unproved(service)))
            .collect();

        self.replace_users_of_secrets(project, names, FirstStarts::Restart);
        if self.allows(kinds::FAILED_UPDATES) {
            for (name, version, unproved) in before {
                // An update that has placed no task yet needs no further version.
                let waits = |service: &ServiceRecord| {
                    service.roll == Rollout::InProgress
                        && service.spec().secrets().any(|own| names.contains(own))
                };
                let Some(service) = self
                    .services
                    .get_mut(&name)
                    .filter(|service| service.version != version || waits(service))
                else {
                    continue;
                };
                if !matches!(service.origin, Some(UpdateOrigin::Apply { .. })) {
                    service.went_back = None;
                    let all: BTreeSet<String> = causes.iter().cloned().chain(unproved).collect();
                    let all = all.into_iter().collect();
                    service.origin = if project == owner {
                        Some(UpdateOrigin::Secrets(all))
                    } else if is_preview {
                        // A broken branch must not bring back a key that has leaked.
                        None
                    } else {
                        Some(UpdateOrigin::DeploySecrets(all))
                    };
                }
            }
        }
    }

    /// Checks `bytes`, the total size of all secrets, against the cluster's limit.
    pub(in crate::logic::state) fn check_secret_bytes(&self, bytes: usize) -> Result<(), String> {
        let most = self.capacity().secrets_bytes;
        if bytes <= most {
            return Ok(());
        }
        Err(format!(
            "the cluster's secrets would take {bytes} bytes, the most is {most}; remove some with \
             `disco secret rm`"
        ))
    }

    /// Stores a secret, and returns whether its value has changed.
    pub(in crate::logic::state) fn store_secret(
        &mut self,
        key: SecretName,
        record: SecretRecord,
    ) -> bool {
        let secrets = self.secrets.get_or_insert_default();
        if let Some(known) = secrets.get_mut(&key).filter(|known| known.sealed == record.sealed) {
            known.set_by = record.set_by;
            known.composition = record.composition;
            known.variable_ms = record.variable_ms;
            return false;
        }
        secrets.insert(key, record);
        true
    }

    pub(super) fn replace_users_of_secrets(
        &mut self,
        project: &ProjectName,
        names: &BTreeSet<String>,
        first_starts: FirstStarts,
    ) {
        // Skip a service whose update has not placed any task yet, because the update will start
        // its tasks with the new value anyway.
        let has_begun = |s: &ServiceRecord| {
            s.roll != Rollout::InProgress
                || self.tasks_of(&s.name).any(|task| task.version == s.version)
        };
        let user = |service: &ServiceRecord| {
            let name = service.spec().secrets().find(|name| names.contains(*name))?;
            if !has_begun(service) {
                return None;
            }
            Some((service.name.clone(), format!("the secret `{name}` was set")))
        };
        let users: Vec<_> = self
            .services
            .values()
            .filter(|service| project.owns(&service.name))
            .filter_map(user)
            .collect();
        for (service, why) in users {
            self.replace_tasks_with(&service, &why, VersionCause::Secret, first_starts);
        }
    }

    pub(crate) fn secret(&self, project: &ProjectName, name: &str) -> Option<&SecretRecord> {
        self.secrets.as_ref()?.get(&SecretName::new(project.clone(), name))
    }

    pub(crate) fn secrets_of(
        &self,
        project: &ProjectName,
    ) -> impl Iterator<Item = (&str, &SecretRecord)> {
        let from = self
            .secrets
            .iter()
            .flat_map(|secrets| secrets.range(SecretName::new(project.clone(), "")..));
        from.take_while(|(key, _)| key.project == *project)
            .map(|(key, record)| (key.name.as_str(), record))
    }

    pub(super) fn secret_remove(&mut self, project: &ProjectName, name: &str) -> CommandOutcome {
        let key = SecretName::new(project.clone(), name);
        // A service whose version has the same value does not need the override.
        let differs = |used: &VariableUse, record: &SecretRecord| {
            used.fingerprint != fingerprint(&record.sealed)
        };
        if let Some(users) = self.users_of_variables(project, differs).remove(name) {
            let why = format!(
                "{} would get an earlier value in place of the secret `{name}`: take the \
                 variable out of the Compose file first, \
                 or deploy a new value for it",
                Vec::from_iter(users).join(", ")
            );
            return CommandOutcome::refused("taken", why);
        }
        let users = self.users_of_secrets(project).remove(name).unwrap_or_default();
        if !users.is_empty() {
            let why = format!(
                "{} still uses the secret `{name}`: remove it from cluster.js first",
                users.join(", ")
            );
            return CommandOutcome::refused("taken", why);
        }
        let removed = self.secrets.as_mut().and_then(|secrets| secrets.remove(&key));
        self.secrets.take_if(|secrets| secrets.is_empty());
        CommandOutcome::Existed(removed.is_some())
    }

    /// For each secret of the project, the services of any project that get it through a variable.
    pub(crate) fn users_of_variables(
        &self,
        project: &ProjectName,
        counts: impl Fn(&VariableUse, &SecretRecord) -> bool,
    ) -> BTreeMap<String, BTreeSet<String>> {
        let mut users: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        let mut direct = BTreeMap::new();
        for (key, used) in self.variable_uses() {
            let Some((source, record)) = self.override_of(&key.project, used) else { continue };
            if source.project != *project || !counts(used, record) {
                continue;
            }
            let direct =
                direct.entry(&key.project).or_insert_with(|| self.users_of_secrets(&key.project));
            for service in direct.get(key.name.as_str()).into_iter().flatten() {
                let service = project.short_name(&key.project.full_name(service)).into_owned();
                users.entry(source.name.clone()).or_default().insert(service);
            }
        }
        users
    }

    /// Deletes the secrets of a project that is being removed. Its data may be usable only with its
    /// secrets, so they stay as long as the data does. A preview keeps only generated secrets. Call
    /// it while the project still has its services.
    pub(super) fn drop_secrets_of(
        &mut self,
        project: &ProjectName,
        script: &ScriptRecord,
        is_preview: bool,
    ) {
        let keeps_generated = self.allows(kinds::VARIABLES);
        let keeps_all = self.allows(kinds::KEPT_SECRETS) && !is_preview;
        let data: BTreeSet<String> = self
            .services_of(project)
            .flat_map(|service| service.spec().data())
            .map(str::to_owned)
            .collect();
        let Some(secrets) = &mut self.secrets else { return };
        secrets.retain(|key, record| {
            if key.project != *project {
                return true;
            }
            record.kept_for.get_or_insert_default().extend(data.iter().cloned());
            let is_declared =
                script.generated_secrets.as_ref().is_some_and(|all| all.contains_key(&key.name));
            let is_generated = is_declared || record.set_by == Some(SecretOrigin::Generated);
            let is_of_run = matches!(record.set_by, Some(SecretOrigin::Run(_)));
            if is_generated { keeps_generated } else { keeps_all && !is_of_run }
        });
        self.secrets.take_if(|secrets| secrets.is_empty());

        if keeps_all && let Some(manifest) = script.in_force().and_then(|set| set.variables.clone())
        {
            self.kept_manifests.get_or_insert_default().insert(project.clone(), manifest);
        }
        self.drop_secrets_without_data();
    }

    /// The volumes, also in the trash or in backups, for which the secret of a removed project stays.
    pub(crate) fn data_keeping<'a>(
        &'a self,
        project: &ProjectName,
        secret: &SecretRecord,
    ) -> BTreeSet<&'a str> {
        let Some(used) = &secret.kept_for else { return BTreeSet::new() };
        let present = self.volumes().map(|(name, _)| name);
        let trashed =
            self.trashed_volumes().filter(|old| !old.is_over).map(|old| old.name.as_str());
        let copied = self
            .repositories()
            .filter(|(_, repository)| !repository.is_over)
            .map(|(_, repository)| repository.volume_name());
        present
            .chain(trashed)
            .chain(copied)
            .filter(|name| project.owns(name) || used.contains(*name))
            .collect()
    }

    pub(super) fn drop_secrets_without_data(&mut self) {
        let left = self.secrets.iter().flatten().filter(|(key, record)| {
            record.kept_for.is_some()
                && self.script_of(&key.project).is_none()
                && self.data_keeping(&key.project, record).is_empty()
        });
        for key in left.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.secrets.get_or_insert_default().remove(&key);
            self.secrets.take_if(|secrets| secrets.is_empty());
        }

        let mut manifests = self.kept_manifests.take().unwrap_or_default();
        manifests.retain(|project, _| {
            let is_back = self.script_of(project).is_some_and(|it| it.in_force().is_some());
            !is_back && self.secrets_of(project).next().is_some()
        });
        self.kept_manifests = (!manifests.is_empty()).then_some(manifests);
    }

    /// For each secret of the project, the services that use it, either in their newest version or
    /// in one of their tasks. They have their short names, as in the project's `cluster.js`.
    pub(crate) fn users_of_secrets(&self, project: &ProjectName) -> BTreeMap<&str, Vec<String>> {
        let mut users: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        let newest = self.services.values().flat_map(|service| {
            service.spec().secrets_for_visitors().map(move |name| (service, name))
        });
        let of_tasks = self
            .specs_in_use()
            .flat_map(|(service, spec)| spec.secrets().map(move |name| (service, name)));
        for (service, name) in
            newest.chain(of_tasks).filter(|(service, _)| project.owns(&service.name))
        {
            users.entry(name).or_default().insert(&service.name);
        }
        let short = |services: BTreeSet<&str>| {
            services.into_iter().map(|name| project.short_name(name).into_owned()).collect()
        };
        let mut users: BTreeMap<&str, Vec<String>> =
            users.into_iter().map(|(name, services)| (name, short(services))).collect();
        if let Some(bucket) = self.script_of(project).and_then(|script| {
            script.backups.as_ref()?.bucket.as_ref().filter(|bucket| !bucket.uses_role())
        }) {
            users.entry(&bucket.key).or_default().push("cluster.backups()".to_owned());
        }
        users
    }

    /// If the spec refers to a secret that is not set, returns the reason why its tasks cannot
    /// start.
    pub(crate) fn missing_secret(&self, service: &str, spec: &ServiceSpec) -> Option<String> {
        let keys = spec.secrets().map(|name| SecretName::new(ProjectName::of(service), name));
        keys.into_iter()
            .find(|key| self.secrets.as_ref().is_none_or(|secrets| !secrets.contains_key(key)))
            .map(|key| {
                let mut due = self.secrets_to_generate(&key.project);
                match due.find(|(name, _)| **name == key.name) {
                    Some((name, length)) => self
                        .check_room_for_secrets(length + SEAL_BYTES)
                        .err()
                        .unwrap_or_else(|| format!("the secret `{name}` is being generated")),
                    None => key.missing(),
                }
            })
    }

    /// The secrets that these tasks need, plus the registry logins for pulling the tasks' images
    /// and the images in `images`.
    pub(crate) fn secrets_for(
        &self,
        tasks: &[TaskOrder],
        images: &[NextImage],
    ) -> impl Iterator<Item = (&SecretName, &SecretRecord)> {
        let secrets = self.secrets.as_ref();
        let of = move |task: &TaskOrder| {
            let project = ProjectName::of(&task.service);
            let login = task
                .spec
                .container
                .as_ref()
                .and_then(|c| secret::login(secrets?, &project, c.image.registry()));
            let named = task
                .spec
                .secrets()
                .filter_map(|name| secrets?.get_key_value(&SecretName::new(project.clone(), name)));
            named.chain(login).collect::<Vec<_>>()
        };
        let next = move |next: &NextImage| {
            secret::login(
                secrets?,
                &ProjectName::of(&self.tasks.get(&next.task)?.service),
                next.image.registry(),
            )
        };
        tasks.iter().filter(|task| task.wanted).flat_map(of).chain(images.iter().filter_map(next))
    }
}

/// The secrets of `owner` that have begun the service's newest update.
fn new_secrets<'a>(service: &'a ServiceRecord, owner: &ProjectName) -> &'a [String] {
    match &service.origin {
        Some(UpdateOrigin::Secrets(names)) if owner.owns(&service.name) => names,
        Some(UpdateOrigin::DeploySecrets(names)) if owner.is_first() => names,
        _ => &[],
    }
}
