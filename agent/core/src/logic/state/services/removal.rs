//! Removes services. Their tasks end in the reverse order of `after`, so that a program can still
//! save its work in its database.

use super::declarations::no_service;
use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome},
};
use disco_model::services::{
    service::ServiceSpec,
    task::{RemovedTask, TaskRecord},
};
use std::collections::{BTreeMap, BTreeSet};

impl State {
    pub(in crate::logic::state) fn service_remove(&mut self, name: &str) -> CommandOutcome {
        if !self.services.contains_key(name) {
            return no_service(name);
        }
        self.remove_services(&[name.to_owned()]);
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn remove_services(&mut self, names: &[String]) {
        let mut removed = BTreeMap::new();
        if self.allows(kinds::ORDERED_REMOVAL) {
            for name in names {
                let dependents = self.dependents(name, names);
                let outlives = self.tasks.values().filter(|task| {
                    dependents.contains(task.service.as_str()) && task.removed.is_none()
                });
                let outlives: Vec<_> = outlives.map(|task| task.number).collect();
                for task in self.tasks_of(name).filter(|task| task.removed.is_none()) {
                    removed.extend(self.spec_of(task).map(|spec| {
                        (
                            task.number,
                            RemovedTask { spec: resources(spec), outlives: outlives.clone() },
                        )
                    }));
                }
            }
        }
        for name in names {
            let tag = self.tag_of(name);
            self.services.remove(name);
            self.follow_tag(name, tag);
            for task in self.tasks.values_mut().filter(|task| task.service == *name) {
                (task.wanted, task.hands_over) = (false, None);
                task.removed = task.removed.take().or(removed.remove(&task.number).map(Box::new));
            }
            self.event("service.updated", name, "removed");
            self.deploy_event("service.removed", name, "its tasks are ending");
        }
    }

    /// Returns the services in `among` that depend on this service, directly or through other
    /// services in `among`.
    pub(super) fn dependents<'a>(&self, name: &'a str, among: &'a [String]) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::new();
        let mut open = vec![name];
        while let Some(name) = open.pop() {
            let waits = |other: &&String| {
                self.services
                    .get(*other)
                    .is_some_and(|other| other.spec().awaited().any(|awaited| awaited == name))
            };
            open.extend(
                among.iter().filter(waits).map(String::as_str).filter(|other| found.insert(*other)),
            );
        }
        // A rollback can bring back an `after` that closes a circle. Nobody could then go first.
        if found.contains(name) { BTreeSet::new() } else { found }
    }

    /// The spec with which the task runs. `None`: an earlier release has removed its service.
    pub fn spec_of<'a>(&'a self, task: &'a TaskRecord) -> Option<&'a ServiceSpec> {
        let of_service =
            || self.services.get(&task.service)?.specs.get(&task.version).map(Box::as_ref);
        task.removed.as_ref().map(|removed| &removed.spec).or_else(of_service)
    }

    pub fn is_alive(&self, task: &TaskRecord) -> bool {
        task.is_alive(self.nodes.get(&task.node).map(|node| node.state))
    }

    /// See `TaskOrder::lingers`.
    pub(in crate::logic::state) fn lingers(&self, task: &TaskRecord) -> bool {
        let mut dependents = task
            .removed
            .iter()
            .flat_map(|removed| &removed.outlives)
            .filter_map(|number| self.tasks.get(number));
        dependents.any(|dependent| self.is_alive(dependent))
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
