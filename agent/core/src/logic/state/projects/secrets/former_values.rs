//! Keeps the values with which the versions of a device's service were deployed.
//!
//! Each variable and each line of an env file is a secret, and a secret has one current value. But a
//! device may run an earlier version for months, and must not get a part of a later one.

use super::SecretRecord;
use crate::logic::{levels, state::State};
use disco_model::{
    projects::project::ProjectName,
    services::task::{TaskRecord, turn::RestartCause},
};
use std::collections::{BTreeMap, BTreeSet};

/// The earlier values of one secret, by the full name of a service and one of its versions.
pub(super) type FormerValues = BTreeMap<(String, u64), SecretRecord>;

impl SecretRecord {
    /// Returns the record that a device's task with this `version` of `service` gets.
    pub(crate) fn for_version(&self, service: &str, version: u64) -> &SecretRecord {
        self.former.as_ref().and_then(|it| it.get(&(service.to_owned(), version))).unwrap_or(self)
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns `SecretRecord::former` for the record with which a deploy replaces the secret `name`.
    pub(in crate::logic::state::projects) fn values_before_deploy(
        &self,
        project: &ProjectName,
        name: &str,
    ) -> Option<FormerValues> {
        let stored = self.secret(project, name).filter(|_| self.allows(levels::TURNS))?;
        let value = SecretRecord { former: None, previous: None, ..stored.clone() };
        let mut former = stored.former.clone().unwrap_or_default();
        for service in self.services_of(project) {
            for version in service.device_versions.iter().flatten() {
                if service
                    .specs
                    .get(version)
                    .is_some_and(|spec| spec.secrets().any(|it| it == name))
                {
                    former.entry((service.name.clone(), *version)).or_insert_with(|| value.clone());
                }
            }
        }
        (!former.is_empty()).then_some(former)
    }

    /// Drops the former values for the newest version of the service `name`, for versions that are
    /// gone, and those that equal the current ones.
    pub(in crate::logic::state) fn drop_unused_values(&mut self, name: &str) {
        if !self.allows(levels::TURNS) {
            return;
        }
        let service = self.services.get(name);
        let is_needed = |version| {
            service.is_some_and(|it| it.version != version && it.specs.contains_key(&version))
        };
        for record in self.secrets.iter_mut().flat_map(BTreeMap::values_mut) {
            let SecretRecord { former, sealed, composition, .. } = record;
            former.take_if(|values| {
                values.retain(|(user, version), value| {
                    let is_current = value.sealed == *sealed && value.composition == *composition;
                    user != name || (is_needed(*version) && !is_current)
                });
                values.is_empty()
            });
        }
    }

    pub(crate) fn versions_with_former_values(&self, name: &str) -> BTreeSet<u64> {
        let former = self
            .secrets
            .iter()
            .flat_map(BTreeMap::values)
            .flat_map(|it| it.former.iter().flatten());
        former.filter(|((user, _), _)| user == name).map(|((_, version), _)| *version).collect()
    }

    /// Decides which of the devices' tasks need a turn, after the project's secrets `names` have
    /// changed and their users have got new versions.
    pub(super) fn compare_values_on_devices(
        &mut self,
        project: &ProjectName,
        names: &BTreeSet<String>,
    ) {
        if !self.allows(levels::TURNS) {
            return;
        }
        let users = self.services_of(project).filter(|service| {
            service.device_versions.is_some()
                && service.specs.values().any(|spec| spec.secrets().any(|it| names.contains(it)))
        });
        for name in Vec::from_iter(users.map(|service| service.name.clone())) {
            self.drop_unused_values(&name);
            let wanted = self.tasks_of(&name).filter(|it| it.should_run && self.is_device(it.node));
            let decisions =
                Vec::from_iter(wanted.map(|it| (it.number, self.judge_values(it, names))));
            for (number, (version, needs_restart)) in decisions {
                let Some(task) = self.tasks.get_mut(&number) else { continue };
                task.version = version;
                task.restart_cause.take_if(|cause| *cause == RestartCause::Secret);
                if needs_restart {
                    task.restart_cause = Some(RestartCause::Secret);
                }
            }
        }
    }

    /// Returns the version that a device's `task` has now, and whether it must restart for the
    /// secrets `names` although no newer version is meant for it.
    fn judge_values(&self, task: &TaskRecord, names: &BTreeSet<String>) -> (u64, bool) {
        let service = &self.services[&task.service];
        let Some(spec) = self.spec_of(task) else { return (task.version, false) };
        let uses_changed = spec.secrets().any(|name| names.contains(name));

        // A change that is undone has never reached this task.
        let newest = self.secrets_fingerprint(&task.service, service.spec(), None);
        if uses_changed
            && task.secrets_fingerprint.is_some_and(|it| Some(it) == newest)
            && task.files_for_successor.is_none()
            && task.can_keep_running(spec, service.spec())
        {
            return (service.version, false);
        }
        let is_reached = uses_changed || task.restart_cause == Some(RestartCause::Secret);
        let is_left_out = self.version_for(service, task.node) <= Some(task.version);
        (
            task.version,
            is_reached
                && is_left_out
                && task.version != service.version
                && !self.has_current_secrets(task),
        )
    }
}
