//! Removes services in the right order. If `web` depends on `db` through its option `after`, the
//! tasks of `web` stop first, so that they can still save their work in `db`.

use super::declarations::no_service;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::cow_arc::CowArc,
    event::UpdateKind,
    services::{
        service::ServiceSpec,
        task::{RemovedTask, TaskNumber, TaskRecord},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic::state) fn service_remove(&mut self, name: &str) -> CommandOutcome {
        if !self.services.contains_key(name) {
            return no_service(name);
        }
        self.remove_services(&[name.to_owned()]);
        CommandOutcome::Done
    }

    /// Removes these services, and marks their tasks to be stopped. A task keeps running until the
    /// tasks that depend on it and are removed with it have stopped.
    pub(in crate::logic::state) fn remove_services(&mut self, names: &[String]) {
        // The specs disappear with the services, so first save what their tasks need to stop in
        // order. All managers must agree, so this is off until they all run a release that has it.
        let mut removal_records = if self.allows(levels::ORDERED_REMOVAL) {
            self.removal_records(names)
        } else {
            BTreeMap::new()
        };
        for name in names {
            // Remember the digest of the image's tag, which may be known only through this service.
            let tag = self.registry_image_of(name);
            self.services.remove(name);
            self.drop_unused_values(name);
            self.update_remembered_tags(name, tag, UpdateKind::Deploy);

            for task in self.tasks.values_mut().filter(|task| task.service == *name) {
                task.should_run = false;
                // No successor will take over the files of its container.
                task.files_for_successor = None;
                if task.removed.is_none() {
                    task.removed = removal_records.remove(&task.number).map(Box::new);
                }
            }
            self.event("service.updated", name, "removed");
            self.deploy_event("service.removed", name, "its tasks are ending");
        }
    }

    /// Returns what each task of the services `names` must remember once these services are
    /// removed: the resources that it uses, and the dependent tasks that must stop before it.
    fn removal_records(&self, names: &[String]) -> BTreeMap<TaskNumber, RemovedTask> {
        let mut records = BTreeMap::new();
        let dependents = self.dependents_among(names);
        for name in names {
            // Find the tasks that depend on `name`, among those that are being removed too.
            let mut dependent_tasks: Vec<TaskNumber> = dependents
                .of(name)
                .into_iter()
                .flat_map(|dependent| self.tasks_of(dependent))
                .filter(|task| task.removed.is_none())
                .map(|task| task.number)
                .collect();
            dependent_tasks.sort_unstable();
            for task in self.tasks_of(name).filter(|task| task.removed.is_none()) {
                let Some(spec) = self.spec_of(task) else { continue };
                // The service's specs are about to be deleted. So the task keeps a trimmed copy of
                // its spec, with only the resources that it holds until it has stopped.
                let record =
                    RemovedTask { spec: resources(spec), dependent_tasks: dependent_tasks.clone() };
                records.insert(task.number, record);
            }
        }
        records
    }

    /// Returns which of the services `among` depend on which others.
    pub(super) fn dependents_among<'a>(&'a self, among: &'a [String]) -> Dependents<'a> {
        let mut direct = BTreeMap::<&str, Vec<&str>>::new();
        for name in among {
            let Some(service) = self.services.get(name) else { continue };
            for awaited in service.spec().start_dependencies() {
                direct.entry(awaited).or_default().push(name);
            }
        }
        Dependents { direct }
    }

    /// The spec with which the task runs. `None`: an earlier release has removed its service.
    pub fn spec_of<'a>(&'a self, task: &'a TaskRecord) -> Option<&'a ServiceSpec> {
        let of_service =
            || self.services.get(&task.service)?.specs.get(&task.version).map(CowArc::as_ref);
        task.removed.as_ref().map(|removed| &removed.spec).or_else(of_service)
    }

    pub fn is_alive(&self, task: &TaskRecord) -> bool {
        task.is_alive(self.nodes.get(&task.node).map(|node| node.state))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether the task of a removed service must keep running for now, because a task that depends
    /// on it and was removed with it is still alive.
    pub(in crate::logic::state) fn must_outlive_dependents(&self, task: &TaskRecord) -> bool {
        let mut dependents = task
            .removed
            .iter()
            .flat_map(|removed| &removed.dependent_tasks)
            .filter_map(|number| self.tasks.get(number));
        dependents.any(|dependent| self.is_alive(dependent))
    }
}

/// The dependencies within a set of services, in reverse.
pub(super) struct Dependents<'a> {
    /// For each service, those in the set that must start after it.
    direct: BTreeMap<&'a str, Vec<&'a str>>,
}

impl<'a> Dependents<'a> {
    /// Returns the services in the set that depend on this service, directly or through other
    /// services in the set. If the service depends on itself in this way, the result is empty.
    pub(super) fn of(&self, name: &str) -> BTreeSet<&'a str> {
        let mut dependents = BTreeSet::new();
        let mut to_visit = self.direct.get(name).cloned().unwrap_or_default();
        while let Some(dependent) = to_visit.pop() {
            if dependents.insert(dependent) {
                to_visit.extend(self.direct.get(dependent).into_iter().flatten());
            }
        }

        // A rollback can bring back an `after` that closes a cycle. No service of the cycle could
        // then stop first, so the order is ignored.
        if dependents.contains(name) { BTreeSet::new() } else { dependents }
    }
}

/// Returns the part of a spec that describes the resources of a stopping task. Each task stores its
/// own spec, so the large fields are left out.
fn resources(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = ServiceSpec {
        command: Vec::new(),
        env: BTreeMap::new(),
        env_secrets: None,
        health: None,
        ..spec.clone()
    };
    spec.container.iter_mut().for_each(|container| container.files.clear());
    spec
}
