//! Services: their declarations by version, and how the roll-out of the newest version ended.
//!
//! Normally, a new version means that the tasks of older versions are replaced. A change that does
//! not affect a running process (the number of replicas, the restart policy) also creates a
//! version, but the existing tasks move to that version without a restart.

use super::{
    condition::{Assessor, is_out_of_tries},
    migrations::note_unmigrated,
};
use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, events::bounded, projects::records::no_project},
};
use disco_model::{
    base::{
        codec,
        limits::{COMMAND_ARGUMENTS_MAX, EVENT_TEXT_BYTES_MAX, LABELS_MAX, NAME_BYTES_MAX},
    },
    cluster::node::{NodeRecord, NodeState},
    network::link::{is_link_name, link_variable},
    projects::{change::LinkTarget, project::ProjectName, rollback::UpdateOrigin},
    refusal::RefusalReason,
    services::{
        container::{Image, MountContent},
        service,
        service::{Replicas, ServiceSpec, single_of},
        service_record::{Rollout, ServiceRecord},
        task::{HandOver, TaskRecord, TaskState},
    },
    volumes::update_copy::UpdateCopyStep,
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// Why a service gets a new version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::logic::state) enum VersionCause {
    /// Its spec has changed.
    Change,
    /// The same containers start again, with their files.
    Restart,
    /// Like `Restart`, after a failover. Through `restart.with`, it reaches no job.
    Failover,
    /// The containers are made anew. After a change of a secret, they may have the old value in
    /// their files.
    Secret,
}

/// Whether a new version also restarts, through `restart.with`, a service that is in its first start
/// on a new volume. A user's change does. An automatic rollback and a retry do not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::logic::state) enum FirstStarts {
    Restart,
    Spare,
}

impl State {
    /// Returns the desired number of replicas. A number set by hand overrides the declared number.
    /// For `every-node`, this is the number of eligible nodes. For a service with a schedule, it is
    /// the number of unfinished runs.
    pub fn desired(&self, service: &ServiceRecord) -> u32 {
        if service.spec().schedule.is_some() {
            return service.runs.as_ref().map_or(0, |runs| runs.going() as u32);
        }
        if let Some(count) = self.preview_tasks(service) {
            return count;
        }
        match (service.spec().replicas, service.replicas_by_hand) {
            (Replicas::EveryNode, _) => self
                .nodes
                .values()
                .filter(|n| self.takes_tasks(n) && self.is_eligible(n, service.spec()))
                .count() as u32,
            (_, Some(by_hand)) => by_hand,
            (Replicas::Range(range), None) => {
                service.replicas_for_load.unwrap_or(range.min).clamp(range.min, range.max)
            }
            (Replicas::Count(declared), None) => declared,
        }
    }

    /// Whether new tasks may be placed on the node.
    pub fn takes_tasks(&self, node: &NodeRecord) -> bool {
        node.state == NodeState::Ready && !self.is_leaving(node)
    }

    pub fn tasks_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        self.tasks.of(service)
    }

    /// The newest spec of each service, and the older specs of wanted tasks. A spec may come
    /// several times.
    pub(in crate::logic::state) fn specs_in_use(
        &self,
    ) -> impl Iterator<Item = (&ServiceRecord, &ServiceSpec)> {
        let older = self.tasks.values().filter(|task| task.wanted).filter_map(|task| {
            let service = self
                .services
                .get(&task.service)
                .filter(|service| service.version != task.version)?;
            Some((service, service.specs.get(&task.version)?.as_ref()))
        });
        self.services.values().map(|service| (service, service.spec())).chain(older)
    }

    pub(in crate::logic::state) fn service_set(
        &mut self,
        project: &ProjectName,
        name: String,
        spec: ServiceSpec,
    ) -> CommandOutcome {
        let services_max = self.capacity().services;
        if self.script_of(project).is_none() {
            return no_project(project);
        }
        if let Err(why) = self.check_service(project, &name, &spec) {
            return CommandOutcome::refused("invalid", why);
        }

        // Check dependencies, public names and ports together with the project's other services.
        if spec.after.is_some() || spec.network_owner().is_some() || spec.public.is_some() {
            let own = self.services.values().filter(|service| project.owns(&service.name));
            let mut all: BTreeMap<String, ServiceSpec> =
                own.map(|service| (service.name.clone(), service.spec().clone())).collect();
            all.insert(name.clone(), spec.clone());
            if let Err(why) = self
                .check_after(project, &all, &|_| false)
                .and_then(|()| self.check_public(project, &all))
            {
                return CommandOutcome::refused("invalid", why);
            }
        }

        if spec.public.is_some() || spec.has_public_port() {
            let own = self
                .services
                .values()
                .filter(|service| project.owns(&service.name) && service.name != name);
            let all = own
                .map(|service| (service.name.clone(), service.spec().clone()))
                .chain([(name.clone(), spec.clone())]);
            if let Err(why) = self.check_ports(project, &all.collect()) {
                return CommandOutcome::refused("invalid", why);
            }
        }

        if !self.services.contains_key(&name) && self.services.len() >= services_max {
            return CommandOutcome::because(RefusalReason::TooManyServices { max: services_max });
        }
        self.set_spec(name, spec);
        CommandOutcome::Done
    }

    /// Creates or changes a service whose spec was already checked. An identical spec changes
    /// nothing.
    pub(in crate::logic::state) fn set_spec(&mut self, name: String, spec: ServiceSpec) {
        let tag = self.tag_of(&name);
        match self.services.get(&name) {
            Some(known) if *known.spec() == spec => {}
            Some(_) => {
                self.note_new_ties(&name, &spec);
                let backups = self.back_up_before(&name, &spec);
                let version =
                    self.add_version(&name, spec, VersionCause::Change, FirstStarts::Restart);
                self.services
                    .entry(name.clone())
                    .and_modify(|service| service.update_copies = backups);
                if self.tasks_of(&name).all(|task| task.version != version) {
                    self.services
                        .entry(name.clone())
                        .and_modify(|service| service.held_files = None);
                }
                self.event("service.updated", &name, &self.version_text(&name, version));
            }
            None => {
                // Tasks of a removed service with this name may still be running. Choose a version
                // number above theirs, so that those tasks are not mistaken for tasks of the new
                // spec.
                let former = if self.allows(kinds::VERSION_HISTORY) {
                    self.tasks_of(&name).map(|task| task.version).max()
                } else {
                    None
                };
                let version = former.unwrap_or(0) + 1;
                let update_copies = self.back_up_before(&name, &spec);
                let migration = self.next_migration(&name, &spec);
                let record = ServiceRecord {
                    name: name.clone(),
                    version,
                    specs: BTreeMap::from([(version, spec.into())]),
                    replicas_by_hand: None,
                    replicas_for_load: None,
                    roll: Rollout::InProgress,
                    last_completed: None,
                    healthy: false,
                    runs: None,
                    renewed: None,
                    went_back: None,
                    ports_in_use: None,
                    host: None,
                    held_files: None,
                    update_copies,
                    migration,
                    failed_migration: None,
                    halt: None,
                    resumed_version: None,
                    unmigrated: None,
                    last_node: None,
                    deploy: None,
                    origin: None,
                    changed_data: None,
                    rejection: None,
                    is_scaled_by_script: None,
                    served_ports: None,
                    stop_first_version: None,
                    homes: self.first_homes(),
                    has_firm_ties: self.allows(kinds::TIES).then_some(true),
                    finished_ms: None,
                    rerun: None,
                    deployed_ms: None,
                    failover_restart: None,
                };

                self.services.insert(name.clone(), record);
                self.number_users();
                self.event("service.updated", &name, &self.version_text(&name, version));
            }
        }

        self.follow_tag(&name, tag);
    }

    /// Names a version in an event. Users know only the numbers in `disco history`. Older kinds
    /// keep their original text, because their events are part of the state's digest.
    fn version_text(&self, name: &str, version: u64) -> String {
        match self.version_number(name) {
            _ if !self.allows(kinds::FAILED_UPDATES) => format!("version {version}"),
            Some(number) => format!("version {number}"),
            None => "its declaration".into(),
        }
    }

    /// Returns `next` with the service's current host name, if only scaling changes that name.
    ///
    /// A Compose service has its own name as the default host name while it has one replica, and
    /// no default with several. That difference is no reason to replace a task.
    pub(crate) fn ignoring_default_hostname<'a>(
        &self,
        name: &str,
        next: &'a ServiceSpec,
    ) -> Cow<'a, ServiceSpec> {
        let hostname = |spec: &ServiceSpec| spec.container.as_ref()?.hostname.clone();
        let has_default = |spec: &ServiceSpec| match hostname(spec) {
            Some(host) => spec.has_one_task() && name.ends_with(&format!("-{host}")),
            None => !spec.has_one_task(),
        };

        let mut comparable = Cow::Borrowed(next);
        if let Some(current) = self.services.get(name).map(ServiceRecord::spec)
            && self.allows(kinds::FEWER_INTERRUPTIONS)
            && next.is_of_compose()
            && current.has_one_task() != next.has_one_task()
            && has_default(current)
            && has_default(next)
            && let Some(container) = &mut comparable.to_mut().container
        {
            container.hostname = hostname(current);
        }
        comparable
    }

    /// Adds the next version, and returns its number. If the change does not affect a task's
    /// process, the task moves to the new version without a restart. For any other `cause`, all
    /// tasks are replaced.
    fn add_version(
        &mut self,
        name: &str,
        spec: ServiceSpec,
        cause: VersionCause,
        first_starts: FirstStarts,
    ) -> u64 {
        self.note_ports_of_predecessors(name);
        let remembers_restart = self.allows(kinds::VERSION_HISTORY);
        let stops_first = self.allows(kinds::HAND_OVER);
        let takes_back = self.allows(kinds::FAILED_UPDATES);
        let retries = self.allows(kinds::CONDITIONS) && spec.schedule.is_none();
        let migration = self.next_migration(name, &spec);
        let count = spec
            .replica_range()
            .zip(self.services.get(name))
            .map(|(range, old)| self.desired(old).clamp(range.min, range.max));
        let has_early_lease = self.has_early_lease(&spec);
        let comparable = self.ignoring_default_hostname(name, &spec);

        // Reset what the service recorded about its previous update.
        let Some(service) = self.services.get_mut(name) else { return 0 };
        service.replicas_for_load = count;
        service
            .ports_in_use
            .iter_mut()
            .for_each(|list| list.retain(|(_, found)| found.port.is_among(&spec.ports)));
        note_unmigrated(service);
        service.rejection.take_if(|rejection| rejection.spec == codec::fingerprint_of(&spec));
        let goes_on = cause != VersionCause::Change
            && service.roll == Rollout::InProgress
            && service.origin != Some(UpdateOrigin::WentBack);
        service.origin.take_if(|_| !goes_on);
        service.changed_data.take_if(|_| cause == VersionCause::Change);

        // An unfinished update's migration may have changed the files in the old tasks' folder.
        // Only a new task restores them.
        let has_other_files =
            takes_back && service.spec().before.is_some() && service.roll != Rollout::Done;
        let has_other_files = has_other_files && service.spec().edited_folder(&spec).is_some();
        (service.migration, service.failed_migration) = (migration, None);
        // A restart leaves no older task to go on with. If it fails, or a change follows, the plan
        // must not start a still older version.
        if service.roll == Rollout::Done && (*service.spec() != spec || stops_first) {
            service.last_completed = Some(service.version);
        }
        // A restart of a version that has worked has nothing to do with the backups before it.
        service
            .update_copies
            .take_if(|_| cause != VersionCause::Change && service.roll == Rollout::Done);
        let next = service.version + 1;
        let old = service.spec();
        if cause == VersionCause::Secret || !old.deploys_alike(&spec) {
            service.deploy.take_if(|_| spec.deploy.is_none());
            service.deploy.iter_mut().for_each(|record| record.reconsider());
        }

        // Move the tasks that the change does not affect to the new version, without a restart.
        if cause == VersionCause::Change && !has_other_files {
            for task in self
                .tasks
                .values_mut()
                .filter(|t| t.service == name && t.wanted && Some(t.version) >= service.renewed)
            {
                let outlasts = service.specs.get(&task.version).is_some_and(|runs| {
                    task.outlasts(runs, &spec)
                        || task.outlasts(runs, &comparable)
                        || has_early_lease && task.outlasts(runs, &spec.with_lease_of(runs))
                });
                // Its old failures would stop the new version at once, so it gets a successor.
                let is_retried = retries && is_out_of_tries(task);
                if outlasts && !is_retried {
                    task.version = next;
                } else if outlasts && (task.has_run() || task.follows.is_some()) {
                    task.hands_over = Some(HandOver::All);
                }
            }
        } else if remembers_restart {
            service.renewed = Some(next);
        }

        if spec.data().next().is_some() || spec.is_at_most_one() {
            service.replicas_by_hand = service.replicas_by_hand.filter(|copies| *copies <= 1);
        }
        service.reschedule(spec.schedule.as_deref());
        service.version = next;
        service.specs.insert(next, spec.into());
        (service.roll, service.went_back) = (Rollout::InProgress, None);

        self.drop_unused_specs(name);
        if self.allows(kinds::HAND_OVER) {
            let is_restart = matches!(cause, VersionCause::Restart | VersionCause::Failover);
            self.mark_hand_overs(name, is_restart);
            self.note_restart(name, cause);
            self.restart_dependents(name, cause, first_starts);
        }
        next
    }

    /// Restarts the services that ask for it with `restart.with`, if tasks of this service are
    /// being replaced. A service whose own tasks are being replaced needs no restart, so a circle
    /// ends.
    fn restart_dependents(&mut self, name: &str, cause: VersionCause, first_starts: FirstStarts) {
        let has = |service: &ServiceRecord, is_newest: bool| {
            self.tasks_of(&service.name)
                .any(|task| task.wanted && (task.version == service.version) == is_newest)
        };
        if !self.services.get(name).is_some_and(|service| has(service, false)) {
            return;
        }
        let asks = |other: &&ServiceRecord| {
            other.spec().restart_with.iter().flatten().any(|with| with == name) && has(other, true)
        };
        let is_permanent = |other: &&ServiceRecord| {
            other.spec().schedule.is_none() && other.halt.is_none() && other.name != name
        };
        let cause = if cause == VersionCause::Failover { cause } else { VersionCause::Restart };
        let first_starts = if self.undoes_or_repeats_failed_version(name) {
            FirstStarts::Spare
        } else {
            first_starts
        };
        let others: Vec<String> = self
            .services
            .values()
            .filter(is_permanent)
            .filter(asks)
            .filter(|other| cause != VersionCause::Failover || self.is_running_server(other))
            .filter(|other| {
                first_starts == FirstStarts::Restart || !self.carries_first_start(&other.name)
            })
            .map(|other| other.name.clone())
            .collect();
        for other in others {
            self.replace_tasks_with(
                &other,
                &format!("it restarts with {name}"),
                cause,
                first_starts,
            );
        }
    }

    /// Drops the specs that are no longer needed. Keeps only the newest spec, the specs of existing
    /// tasks, the spec that was rolled out last, and the target of a rollback.
    pub(super) fn drop_unused_specs(&mut self, name: &str) {
        let mut kept: BTreeSet<u64> = self.tasks_of(name).map(|t| t.version).collect();
        let Some(service) = self.services.get_mut(name) else { return };
        kept.insert(service.version);
        kept.extend(service.last_completed);
        kept.extend(service.rollback_target());
        service.specs.retain(|version, _| kept.contains(version));
    }

    pub(in crate::logic::state) fn service_scale(
        &mut self,
        name: &str,
        replicas: u32,
    ) -> CommandOutcome {
        let tasks_max = self.capacity().tasks;
        if replicas as usize > tasks_max {
            return CommandOutcome::because(RefusalReason::TooManyTasks {
                tasks: replicas,
                max: tasks_max,
            });
        }

        // Some services cannot be scaled at all, and some cannot have more than one replica.
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let declared = service.spec().replicas;
        if declared == Replicas::EveryNode {
            let why = self.reworded(
                format!(
                    "service `{name}` runs on every node, so it cannot be scaled; set `replicas` \
                     in cluster.js to a number first"
                ),
                format!("service `{name}` runs on every node; it has no number of replicas"),
            );
            return CommandOutcome::refused("invalid", why);
        }
        if service.spec().is_external() {
            return CommandOutcome::refused(
                "invalid",
                format!("service `{name}` is outside the cluster, so it has no replicas"),
            );
        }
        if replicas > 1
            && !service.spec().shares_volumes_among_tasks()
            && let Some(volume) = service.spec().data().next()
        {
            let mounts = service.spec().container.iter().flat_map(|container| &container.mounts);
            let is_of_image = mounts
                .filter(|mount| mount.source.volume() == Some(volume))
                .any(|mount| mount.filling == Some(MountContent::OfImage));
            let way = if is_of_image {
                "; declare its `replicas` instead, or `image_volumes: false`"
            } else {
                ""
            };
            let why = format!(
                "service `{name}` runs at most once: only one task may write to its volume \
                 {volume}{way}"
            );
            return CommandOutcome::refused("invalid", why);
        }
        if replicas > 1 && service.spec().is_at_most_one() {
            let why = format!("service `{name}` has `place.at_most_one`: remove that first");
            return CommandOutcome::refused("invalid", why);
        }
        if replicas > 1 && service.spec().deploy.is_some() {
            return CommandOutcome::refused(
                "invalid",
                format!("service `{name}` deploys a project: 0 pauses it, and 1 lets it run again"),
            );
        }
        if replicas > 1 && service.spec().schedule.is_some() {
            return CommandOutcome::refused(
                "invalid",
                format!("service `{name}` has a schedule: 0 pauses it, and 1 lets it run again"),
            );
        }

        let before = if let Replicas::Count(count) = declared {
            service.replicas_by_hand.unwrap_or(count)
        } else {
            self.desired(service)
        };
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        service.replicas_by_hand = (Replicas::Count(replicas) != declared).then_some(replicas);
        service.is_scaled_by_script = None;
        service.replicas_for_load =
            service.spec().replica_range().map(|range| replicas.clamp(range.min, range.max));
        if before != replicas {
            self.event("service.updated", name, &format!("scaled from {before} to {replicas}"));
        }
        CommandOutcome::Done
    }

    pub(in crate::logic::state) fn service_restart(&mut self, name: &str) -> CommandOutcome {
        if let Some(service) = self.services.get_mut(name) {
            service.ports_in_use = None;
        }
        match self.services.get(name) {
            None => return no_service(name),
            Some(service) if service.halt.is_some() => {
                return self.with_services(
                    &ProjectName::of(name),
                    &[name.into()],
                    State::start_services,
                );
            }
            Some(service) if service.spec().schedule.is_some() => return self.run_now(name),
            Some(_) => {}
        }

        let why = self.reworded("restart of all tasks".into(), "restarts".into());
        self.back_up_again(name);
        // A task with the old value of a secret has the same spec, but must serve until one with
        // the new value runs.
        let renewed = if self.allows(kinds::FAILED_UPDATES) {
            self.services.get(name).and_then(|service| service.renewed)
        } else {
            None
        };
        let is_outdated = self
            .tasks_of(name)
            .any(|task| task.wanted && Some(task.version) < renewed && task.hands_over.is_none());
        self.replace_tasks_with(
            name,
            &why,
            if is_outdated { VersionCause::Secret } else { VersionCause::Restart },
            if self.restart_is_retry(name) { FirstStarts::Spare } else { FirstStarts::Restart },
        );
        CommandOutcome::Done
    }

    /// Creates a version with the same spec, so that new tasks replace all tasks of the service.
    pub(in crate::logic::state) fn replace_tasks(
        &mut self,
        name: &str,
        why: &str,
        cause: VersionCause,
    ) {
        self.replace_tasks_with(name, why, cause, FirstStarts::Restart);
    }

    /// Like `replace_tasks`, for callers that may have to spare first starts.
    pub(in crate::logic::state) fn replace_tasks_with(
        &mut self,
        name: &str,
        why: &str,
        cause: VersionCause,
        first_starts: FirstStarts,
    ) {
        let Some(spec) = self.services.get(name).map(|service| service.spec().clone()) else {
            return;
        };
        if spec.schedule.is_some() || single_of(name).is_some() {
            // The next run of a schedule begins with a new task anyway. `disco run` never replaces
            // its task.
            return;
        }
        let version = self.add_version(name, spec, cause, first_starts);
        self.event(
            "service.updated",
            name,
            &format!("{}: {why}", self.version_text(name, version)),
        );
    }

    /// Rolls a service back at a user's request. Unlike an automatic rollback, this also restarts
    /// dependent services that are in their first start.
    pub(in crate::logic::state) fn service_rollback_on_request(
        &mut self,
        name: &str,
    ) -> CommandOutcome {
        self.service_rollback(name, FirstStarts::Restart)
    }

    pub(in crate::logic::state) fn service_rollback(
        &mut self,
        name: &str,
        first_starts: FirstStarts,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let Some(target) = service.rollback_target() else {
            return CommandOutcome::because(RefusalReason::NoEarlierVersion {
                service: name.into(),
            });
        };
        let spec = service.specs.get(&target).expect("a rollback target is a kept spec");
        let spec = ServiceSpec::clone(spec);
        // Earlier releases (before kind 7) do not keep the reason.
        let why = if let Rollout::Stopped(why) = &service.roll
            && self.allows(kinds::VERSION_HISTORY)
        {
            Some(why.clone())
        } else {
            None
        };
        let failed_migration = service.failed_migration;

        let version = self.add_version(name, spec, VersionCause::Change, first_starts);
        let before = format!("version {version}: as version {target} was");
        let because = why.as_ref().map(|why| format!(", because {why}")).unwrap_or_default();
        let text = match self.allows(kinds::FAILED_UPDATES) {
            true => format!("rolled back{because}"),
            false => self.reworded(
                format!("version {version}: rolled back to version {target}{because}"),
                before,
            ),
        };

        if let Some(service) = self.services.get_mut(name) {
            (service.went_back, service.migration, service.failed_migration) =
                (why, None, failed_migration);
            service
                .update_copies
                .iter_mut()
                .flatten()
                .for_each(|backup| backup.step = UpdateCopyStep::Over);
        }
        self.event("service.updated", name, &text);
        CommandOutcome::Done
    }

    /// `disco link add` and `rm`: makes a version of the service with these changes.
    pub(in crate::logic::state) fn service_links(
        &mut self,
        project: &ProjectName,
        service: String,
        changes: BTreeMap<String, Option<LinkTarget>>,
    ) -> CommandOutcome {
        let Some(mut spec) = self.services.get(&service).map(|known| known.spec().clone()) else {
            return no_service(&service);
        };

        let links = spec.links.get_or_insert_default();
        for (name, target) in changes {
            if !is_link_name(&name) {
                let name = bounded(&name, NAME_BYTES_MAX);
                return CommandOutcome::refused(
                    "invalid",
                    format!("a link's name has letters, digits, `-`, `_` and `.`, not `{name}`"),
                );
            }
            match target {
                Some(target) if !self.services.contains_key(&target.service) => {
                    return no_service(&target.service);
                }
                Some(target) => {
                    spec.env.extend(
                        target.port.map(|port| (link_variable(&name, "PORT"), port.to_string())),
                    );
                    links.insert(name, target.service);
                }
                None if links.remove(&name).is_some() => {
                    drop(spec.env.remove(&link_variable(&name, "PORT")))
                }
                None => {
                    return CommandOutcome::because(RefusalReason::NoLink {
                        service: service.to_owned(),
                        link: name.to_owned(),
                    });
                }
            }
        }

        spec.links.take_if(|links| links.is_empty());
        self.service_set(project, service, spec)
    }

    /// `disco service update`: switches the service to a newer image with the same name.
    pub(in crate::logic::state) fn service_image(
        &mut self,
        name: &str,
        image: Image,
    ) -> CommandOutcome {
        let Some(service) = self.services.get(name) else { return no_service(name) };
        let mut spec = service.spec().clone();
        match spec.container.as_mut().map(|container| &mut container.image) {
            Some(known) if known.name == image.name && image.digest.is_some() => *known = image,
            _ => {
                return CommandOutcome::refused(
                    "stale",
                    format!("service `{name}` uses another image now"),
                );
            }
        }
        self.set_spec(name.to_owned(), spec);
        CommandOutcome::Done
    }

    /// Replaces all tasks of these services with new containers, for `disco up --force-recreate`.
    pub(in crate::logic::state) fn recreate_services(&mut self, names: &[String]) {
        names
            .iter()
            .for_each(|name| self.replace_tasks(name, "new containers", VersionCause::Secret));
    }

    pub(in crate::logic::state) fn record_rollout(
        &mut self,
        name: &str,
        version: u64,
        roll: Rollout,
    ) -> CommandOutcome {
        let attempt = self.attempt_of(name);
        let shown = self.version_text(name, version);
        let has_conditions = self.allows(kinds::CONDITIONS);
        let takes_back = self.allows(kinds::FAILED_UPDATES);
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        if service.version != version {
            return CommandOutcome::refused(
                "stale",
                format!("service `{name}` is at version {}", service.version),
            );
        }

        // The reason ends with sentences about each backup before the update.
        let roll = match roll {
            Rollout::Stopped(why) => Rollout::Stopped(bounded(
                &why,
                EVENT_TEXT_BYTES_MAX * (1 + 4 * service.copies().0.len()),
            )),
            other => other,
        };

        if service.roll != roll {
            service.roll = roll.clone();
            match roll {
                Rollout::Done => {
                    let went_back = takes_back && service.went_back.is_some();
                    let text = self.reworded(
                        format!("the update to {shown} is complete"),
                        format!("{shown} runs"),
                    );
                    self.event("service.updated", name, &text);
                    if !went_back {
                        self.deploy_event("service.deployed", name, &shown);
                    }
                    self.note_completed_update(name);
                    self.unmark_delivered_uploads(name);
                    self.forget_failure(name);
                    self.forget_other_writers(name);
                    self.note_update(name);
                    if has_conditions {
                        self.update_health_of(Some(name));
                        self.note_late_success(name);
                    }
                }
                Rollout::Stopped(why) => {
                    if has_conditions {
                        service.healthy = false;
                    }
                    self.give_up_migration(name);
                    self.event(
                        "service.degraded",
                        name,
                        &format!("the update to {shown} stopped: {why}"),
                    );
                    self.take_back(name, &why, attempt);
                }
                Rollout::InProgress => {}
            }
            self.drop_unused_specs(name);
        }
        CommandOutcome::Done
    }

    /// Adds a deploy event, except for the temporary services of `disco run`, builds and
    /// migrations.
    pub(super) fn deploy_event(&mut self, event: &str, service: &str, text: &str) {
        if self.allows(kinds::DEPLOY_EVENTS) && single_of(service).is_none() {
            self.event(event, service, text);
        }
    }

    /// Adds an event when a service drops below its desired number of replicas, and another when it
    /// has them all and is ready.
    pub(in crate::logic::state) fn update_service_health(&mut self) {
        self.update_health_of(None);
    }

    /// Like `update_service_health`, but checks only the service `only`, if given. Under the rules
    /// of earlier releases, all services are checked anyway.
    pub(super) fn update_health_of(&mut self, only: Option<&str>) {
        self.advance_halts();
        let only = if self.allows(kinds::CAPACITY) { only } else { None };
        let services =
            self.services.values().filter(|service| only.is_none_or(|name| service.name == name));
        let assessor = self.allows(kinds::CONDITIONS).then(|| Assessor::new(self));
        let is_ready = |service| assessor.as_ref().is_none_or(|it| it.is_ready(service));

        let mut changed = Vec::new();
        for service in
            services.filter(|s| s.spec().schedule.is_none() && single_of(&s.name).is_none())
        {
            // It has a task only now and then.
            if service.healthy && self.deploys_preview(&service.name) {
                continue;
            }
            let (up, coming) = self.count(&service.name);
            let desired = self.desired(service);
            let text = || {
                self.reworded(
                    format!("{up} of {desired} replicas run"),
                    format!("{up} of {desired} run"),
                )
            };
            if service.healthy && service.halt.is_none() && up + coming < desired {
                changed.push((service.name.clone(), false, text()));
            } else if !service.healthy && up >= desired && is_ready(service) {
                changed.push((service.name.clone(), true, text()));
            }
        }

        for (name, healthy, text) in changed {
            if let Some(service) = self.services.get_mut(&name) {
                service.healthy = healthy;
            }
            self.event(if healthy { "service.healthy" } else { "service.degraded" }, &name, &text);
        }
    }

    /// Returns the number of replicas that need no replacement (running, paused, held, or exited as
    /// intended), and the number that were placed but have not started yet. On lost nodes, only
    /// replicas that exited as intended count.
    fn count(&self, name: &str) -> (u32, u32) {
        let (mut up, mut coming) = (0, 0);
        for task in self.tasks_of(name).filter(|t| t.wanted) {
            let node = self.nodes.get(&task.node).map(|n| n.state);
            // A task that has ended as intended counts as up even if its node is lost. Earlier
            // releases (before kind 7) did not count such a task.
            let is_done =
                self.allows(kinds::FINISHED_TASKS) && task.seen.state == TaskState::Exited;
            up += u32::from(is_done || task.is_up_on(node));
            coming += u32::from(task.is_coming_on(node));
        }
        (up, coming)
    }
}

pub(crate) fn has_labels(node: &NodeRecord, spec: &ServiceSpec) -> bool {
    spec.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value))
}

pub(super) fn no_service(name: &str) -> CommandOutcome {
    CommandOutcome::because(RefusalReason::NoService { service: bounded(name, NAME_BYTES_MAX) })
}

impl State {
    /// Checks a service before it enters the state. Usually the leader has already refused an
    /// invalid spec. This check protects the state in case the leader missed it.
    pub(in crate::logic::state) fn check_service(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
    ) -> Result<(), String> {
        let tasks_max = self.capacity().tasks;
        let links_max = self.capacity().links;
        let spec_bytes_max = self.capacity().spec_bytes;

        if !project.owns(name) || !service::is_name(&project.short_name(name)) {
            let name = bounded(name, NAME_BYTES_MAX);
            return Err(format!(
                "a service's name has 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`, not \
                 `{name}`"
            ));
        }
        let lacks_program = spec.command.first().is_none_or(String::is_empty)
            && spec.container.is_none()
            && !spec.is_external();
        if lacks_program || spec.command.len() > COMMAND_ARGUMENTS_MAX {
            return Err(format!(
                "service `{name}`: `command` has 1 to {COMMAND_ARGUMENTS_MAX} parts, the first is \
                 the program"
            ));
        }
        if spec.replicas.most().is_some_and(|count| count as usize > tasks_max) {
            return Err(format!("service `{name}`: `replicas` is at most {tasks_max}"));
        }
        if spec.labels.len() > LABELS_MAX {
            return Err(format!("service `{name}`: at most {LABELS_MAX} labels"));
        }
        if spec.links.as_ref().is_some_and(|links| links.len() > links_max) {
            return Err(format!("service `{name}`: at most {links_max} links"));
        }
        if spec.deploy.is_some() && !project.is_first() {
            return Err("cluster.deploy() belongs in the cluster's first project".into());
        }

        spec.check_sleep().map_err(|why| format!("service `{name}`: {why}"))?;
        spec.check_replica_range().map_err(|why| format!("service `{name}`: {why}"))?;
        spec.check_network(name).map_err(|why| format!("service `{name}`: {why}"))?;

        for volume in spec.container.iter().flat_map(|container| container.volumes()) {
            let owner =
                if self.allows(kinds::SCOPES) { ProjectName::of(volume) } else { project.clone() };
            if !owner.owns(volume) || !service::is_name(&owner.short_name(volume)) {
                return Err(format!(
                    "service `{name}`: `{}` is no volume of its project",
                    bounded(volume, NAME_BYTES_MAX)
                ));
            }
            if !spec.has_one_task() && !spec.shares_volumes_among_tasks() {
                return Err(format!(
                    "service `{name}`: `replicas` is at most 1, because only one task may write \
                     to its volume {volume}"
                ));
            }
        }

        let bytes = codec::encode(spec).len();
        if bytes > spec_bytes_max {
            return Err(format!(
                "service `{name}` takes {bytes} bytes, the most is {spec_bytes_max}{}",
                self.way_out("mount large files with `volumes`")
            ));
        }
        Ok(())
    }
}
