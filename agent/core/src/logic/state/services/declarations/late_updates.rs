//! Records the updates that absent nodes have postponed.
//!
//! A node that misses an update keeps its old task, and is *late*. The rollout completes without it,
//! or is *suspended* if no present node can run the version. It resumes when the node returns. That
//! may be weeks later, so a failure then rolls back neither the project nor any other node.

use crate::logic::{
    levels,
    state::{Assessor, State, apply::CommandOutcome, events::bounded, is_out_of_tries},
};
use disco_model::{
    base::{ids::NodeId, limits::EVENT_TEXT_BYTES_MAX},
    cluster::node::{NodeRecord, NodeState},
    projects::{project::ProjectName, rollback::UpdateOrigin},
    services::{
        migration::Migration,
        service::Replicas,
        service_record::{LateNode, LateStep, LateUpdate, Rollout, ServiceRecord},
        task::TaskRecord,
    },
};
use std::collections::BTreeSet;

/// A version that works on this many nodes is proven, however many others are present.
const NODES_TO_PROVE: usize = 3;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether the tasks of this lost node wait for its return, as long as no other node can take
    /// them over. A node that is drained or being removed is not expected back.
    pub(crate) fn is_expected_back(&self, node: &NodeRecord) -> bool {
        self.allows(levels::LATE_UPDATES) && !node.drained && !self.is_leaving(node)
    }

    /// Returns the tasks by which the service is judged. A service that runs on every node is not
    /// judged by its absent nodes, nor is its update by the nodes on which it has failed already.
    pub(crate) fn judged_tasks<'a>(
        &'a self,
        service: &'a ServiceRecord,
    ) -> impl Iterator<Item = &'a TaskRecord> {
        let is_per_node =
            service.spec().replicas == Replicas::EveryNode && self.allows(levels::LATE_UPDATES);
        // A device on which it has failed stays out of it, and has a problem of its own.
        let is_skipped = move |node| {
            !self.is_present(node)
                || (service.has_failed_on(node)
                    && (service.rollout == Rollout::InProgress || self.is_device(node)))
        };
        self.tasks_of(&service.name).filter(move |task| !is_per_node || !is_skipped(task.node))
    }

    /// Returns the nodes on which a task of the version that is meant for them is up, by their last
    /// reports.
    pub(crate) fn updated_nodes(&self, service: &ServiceRecord) -> BTreeSet<NodeId> {
        let wanted = self.tasks_of(&service.name).filter(|task| task.should_run);
        let updated = wanted.filter(|task| {
            !self.is_outdated(service, task) && task.is_up() && task.open_part().is_none()
        });
        updated.map(|task| task.node).collect()
    }

    /// Returns the available nodes on which the service's newest version has failed and has not
    /// recovered, each with the reason.
    pub(crate) fn failed_nodes<'a>(
        &'a self,
        service: &'a ServiceRecord,
    ) -> Vec<(&'a NodeRecord, &'a str)> {
        let failures = service.node_failures();
        let mut failed: Vec<_> =
            failures.filter_map(|(id, reason)| Some((self.nodes.get(&id)?, reason))).collect();
        if !failed.is_empty() {
            let updated = self.updated_nodes(service);
            failed.retain(|(node, _)| {
                self.takes_tasks(node)
                    && self.may_run(node, &service.name, service.spec())
                    && !updated.contains(&node.id)
            });
        }
        failed
    }

    /// Returns the old version of a `node` on which the service's newest version has failed, unless
    /// starting it could harm data or would repeat a job.
    pub(crate) fn version_to_return_to(
        &self,
        service: &ServiceRecord,
        node: NodeId,
    ) -> Option<u64> {
        let late = service.late_node(node).filter(|late| late.failure.is_some())?;
        late.old_version.filter(|version| self.is_safe_to_return_to(service, *version))
    }

    /// Whether a node may start this old `version` of `service` without harm.
    pub(crate) fn is_safe_to_return_to(&self, service: &ServiceRecord, version: u64) -> bool {
        // Moving a container's files into a volume clears `last_completed`.
        service.may_start(version)
            && service.last_completed.is_some()
            && self.changed_volumes(&service.name, &service.specs[&version]).is_empty()
            && !Assessor::new(self).is_job(service)
    }

    /// Whether the project's version is still undecided: none of its updates has stopped, and one
    /// waits for an absent node, for a migration that still runs, or for a stopped service.
    pub(in crate::logic::state) fn is_version_undecided(&self, project: &ProjectName) -> bool {
        let waits = |it: &ServiceRecord| {
            it.is_suspended()
                || it.migration == Some(Migration::Running)
                || (it.is_updating() && self.awaits_stopped_service(it))
        };
        self.allows(levels::LATE_UPDATES)
            && self.script_of(project).is_some_and(|script| script.applied == script.version)
            && self.services_of(project).any(waits)
            && !self.services_of(project).any(|it| matches!(it.rollout, Rollout::Stopped(_)))
    }

    /// Carries out a `step` of the update of the service `name` to `version`. Refuses if the
    /// service has another version by now.
    pub(in crate::logic::state) fn advance_late_update(
        &mut self,
        name: &str,
        version: u64,
        step: LateStep,
    ) -> CommandOutcome {
        if self.services.get(name).is_none_or(|service| service.version != version) {
            return CommandOutcome::refused("stale", format!("`{name}` has no version {version}"));
        }
        match step {
            LateStep::Postpone(nodes) => self.postpone_update(name, nodes),
            LateStep::Suspend => {
                let service = self.late_service(name);
                let is_in_progress = service.rollout == Rollout::InProgress;
                late_update(service).is_suspended = is_in_progress;
                detach_from_origin(service);
            }
            LateStep::Turn(nodes) => self.begin_turns(name, nodes),
            LateStep::Resume => self.resume_update(name),
            LateStep::Fail(node, reason) => self.fail_update_on(name, node, &reason),
        }
        CommandOutcome::Done
    }

    fn late_service(&mut self, name: &str) -> &mut ServiceRecord {
        self.services.get_mut(name).expect("the caller has found the service")
    }

    /// Records `nodes` as late, each with the version that it has run.
    fn postpone_update(&mut self, name: &str, mut nodes: Vec<NodeId>) {
        nodes.retain(|node| self.nodes.contains_key(node));
        for node in nodes {
            let service = &self.services[name];
            let tasks = || self.tasks.on(node).filter(|task| task.service == name);
            let old_tasks = tasks().filter(|task| task.version != service.version && task.started);
            // The node may have left in the middle of the update, when its old task was gone.
            let replaced_version = tasks().next().and(service.last_completed);
            let old_version = old_tasks.map(|task| task.version).max().or(replaced_version);

            let late = late_update(self.late_service(name));
            late.nodes.entry(node).or_insert(LateNode { old_version, ..LateNode::default() });
        }
    }

    fn resume_update(&mut self, name: &str) {
        // The backups from before the update could not be made while their node was absent, or are
        // outdated by now.
        let service = &self.services[name];
        if self.can_resume_backup(service)
            || (service.is_suspended() && !self.has_run_before(name, service.spec()))
        {
            let spec = service.spec().clone();
            self.late_service(name).update_backups =
                self.request_backups_before_update(name, &spec);
            self.request_linked_backups(name);
        }

        let is_fleet = self.is_fleet(&self.services[name]);
        let service = self.late_service(name);
        if service.late_update.is_some() || is_fleet {
            late_update(service).is_suspended = false;
        }
        if service.rollout == Rollout::Done {
            service.last_completed = Some(service.version);
        }
        if service.rollout == Rollout::Done || (is_fleet && service.rollout != Rollout::InProgress)
        {
            detach_from_origin(service);
            service.rollout = Rollout::InProgress;
        }
    }

    /// Records that the newest version has failed on `node`, and stops its tasks there if the old
    /// version may return. Unless the version is proven, this stops the whole update, and so holds
    /// back the other nodes. For devices, the leader decides that from the share that has failed.
    fn fail_update_on(&mut self, name: &str, node: NodeId, reason: &str) {
        let reason = bounded(reason, EVENT_TEXT_BYTES_MAX);
        let service = &self.services[name];
        let own = self
            .device_version(service, node)
            .filter(|it| *it < service.version && service.specs.contains_key(it));
        let late = late_update(self.late_service(name)).nodes.entry(node).or_default();
        (late.failure, late.old_version) = (Some(reason.clone()), late.old_version.or(own));

        let service = &self.services[name];
        let version = self.version_for(service, node).unwrap_or(service.version);
        let tasks = || self.tasks.on(node).filter(|task| task.service == name && task.should_run);
        let runs_on_every_node = service.spec().replicas == Replicas::EveryNode;
        let can_return = tasks().any(|task| task.version != version)
            || self.version_to_return_to(service, node).is_some();
        // With `rollback: false`, only a task that keeps crashing gives way, as in any update.
        let gives_way = |task: &&TaskRecord| {
            can_return
                && task.version == version
                && (is_out_of_tries(task) || !service.spec().refuses_rollback())
        };
        let failed_tasks: Vec<_> = tasks().filter(gives_way).map(|task| task.number).collect();
        let goes_on = self.is_fleet(service) || (runs_on_every_node && self.is_proven(service));

        let old_version = self.version_to_return_to(service, node);

        if self.needs_turns(node) && !failed_tasks.is_empty() {
            self.set_device_version(name, node, old_version);
        }
        for number in failed_tasks {
            self.mark_task_unwanted(number);
        }
        if goes_on {
            self.event("service.updated", name, &format!("the update failed on a node: {reason}"));
        } else {
            self.record_rollout(name, version, Rollout::Stopped(reason));
        }
    }

    /// Whether the service's newest version works on three nodes, or has worked on all present
    /// nodes and at least one. The nodes on which it has failed do not count as present.
    fn is_proven(&self, service: &ServiceRecord) -> bool {
        let updated = self.updated_nodes(service);
        let updated_and_present = updated.iter().filter(|node| self.is_present(**node)).count();
        let are_all_tried = updated_and_present + self.failed_nodes(service).len()
            >= self.desired_replicas(service) as usize;
        service.has_resumed_rollout()
            || updated.len() >= NODES_TO_PROVE
            || (!updated.is_empty() && are_all_tried)
    }

    /// Forgets the late nodes of the service `name` that run its newest version by now, or no
    /// longer have to. Call it when an update is complete or is superseded.
    pub(super) fn forget_updated_nodes(&mut self, name: &str) {
        let Some(service) = self.services.get(name).filter(|it| it.late_update.is_some()) else {
            return;
        };
        let spec = service.spec();
        let updated = self.updated_nodes(service);
        let needs_update = |node: &NodeRecord| match spec.replicas {
            Replicas::EveryNode => self.may_run(node, name, spec),
            _ => self.tasks.on(node.id).any(|task| task.service == name && task.should_run),
        };
        let late_nodes = service.late_nodes().filter(|(id, _)| {
            !updated.contains(id) && self.nodes.get(id).is_some_and(needs_update)
        });
        let nodes = late_nodes.map(|(id, node)| (id, node.clone())).collect();

        let late = LateUpdate { nodes, is_suspended: false };
        self.late_service(name).late_update = (!late.nodes.is_empty()).then(|| Box::new(late));
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the lost nodes that are expected back, and on which `service` may run.
    pub(crate) fn absent_nodes<'a>(
        &'a self,
        service: &'a ServiceRecord,
    ) -> impl Iterator<Item = &'a NodeRecord> {
        let lost = self.nodes.servers_and_devices().filter(|node| node.state == NodeState::Lost);
        lost.filter(|node| {
            self.is_expected_back(node) && self.may_run(node, &service.name, service.spec())
        })
    }
}

fn late_update(service: &mut ServiceRecord) -> &mut LateUpdate {
    service.late_update.get_or_insert_default()
}

/// Keeps a later failure of the service's update from undoing the deploy or the change of secrets
/// that began it. `AutomaticRollback` only labels an update, and stays.
fn detach_from_origin(service: &mut ServiceRecord) {
    service.origin.take_if(|origin| *origin != UpdateOrigin::AutomaticRollback);
}
