//! What a container passes on to the task that replaces it: its own files, and its host name.
//!
//! A restart makes a new task, but to the program it must look as under Docker, where the container
//! stays. So the old task is marked with `hands_over`. The plan stops it first, places its
//! successor on the same node, and keeps its record, and with it its files, until the successor has
//! run. An update does the same if files of the old container belong in a new volume.

use crate::logic::{kinds, state::State};
use disco_model::{
    base::ids::NodeId,
    services::{
        container::Mount,
        service::{ServiceSpec, single_of},
        service_record::Rollout,
        task::{HandOver, TaskNumber, TaskRecord},
    },
};

impl State {
    /// The task that has files which belong in volumes of `next`, and the mounts of those volumes.
    pub(crate) fn donor<'s, 'a>(
        &'s self,
        service: &'s str,
        next: &'a ServiceSpec,
    ) -> Option<(&'s TaskRecord, Vec<&'a Mount>)> {
        let tasks = self.tasks_of(service);
        let mut tasks = tasks.filter(|task| {
            (task.wanted || task.hands_over.is_some()) && self.nodes.contains_key(&task.node)
        });
        tasks.find_map(|task| {
            let before = self.spec_of(task)?.container.as_ref()?;
            // Only a new volume begins with the files of a container. A single file joins its
            // volume at any time.
            let takes = |mount: &&Mount| {
                let volume = mount.source.volume().and_then(|name| self.volume(name));
                volume.is_none_or(|volume| {
                    volume.node == task.node
                        && (volume.is_filled.is_none() || mount.part().is_some())
                })
            };
            let mounts: Vec<&Mount> =
                next.container.as_ref()?.takes_over(before).into_iter().filter(takes).collect();
            (task.has_run() && !mounts.is_empty()).then_some((task, mounts))
        })
    }

    /// Marks the tasks whose files the service's newest version continues. Call it after the
    /// version was added.
    pub(super) fn mark_hand_overs(&mut self, name: &str, is_restart: bool) {
        let Some(service) = self.services.get(name) else { return };
        let next = service.spec().clone();
        let donor = self.donor(name, &next).map(|(task, _)| (task.number, task.node));
        // A change that replaces no task, like another number of replicas, lets a restart go on.
        let goes_on = is_restart || service.renewed != Some(service.version);
        for task in self.tasks.values_mut().filter(|task| task.service == name) {
            let is_alike = next.container.is_some()
                && service
                    .specs
                    .get(&task.version)
                    .is_some_and(|runs| runs.runs_alike_but_for_links(&next));
            let begins = is_restart && task.wanted && (task.has_run() || task.follows.is_some());
            let restarts = is_alike
                && task.version != service.version
                && (begins || (goes_on && task.hands_over.is_some()));
            let is_donor = donor.is_some_and(|(number, _)| number == task.number);
            task.hands_over =
                is_donor.then_some(HandOver::Volumes).or(restarts.then_some(HandOver::All));
        }
        if let Some((_, node)) = donor {
            // The volumes tie the successor to this node. If they cannot be made here, the plan
            // says why the update waits.
            let _ = self.place_volumes(&next, node);
            self.forget_earlier_versions(name);
        }
    }

    /// Turns an update that only changes the content of mounted files into a restart, so that the
    /// containers keep their own files. Call it after the version was added.
    pub(in crate::logic::state) fn keep_containers(&mut self, name: &str) {
        let is_alike = if self.allows(kinds::SAFE_RESTARTS) {
            ServiceSpec::differs_only_in_file_contents
        } else {
            ServiceSpec::differs_only_in_uploads
        };
        let Some(service) = self.services.get(name) else { return };
        for task in self.tasks.values_mut().filter(|task| task.service == name && task.wanted) {
            if let Some(runs) = service.specs.get(&task.version)
                && task.version != service.version
                && (task.has_run() || task.follows.is_some())
                && is_alike(runs, service.spec())
            {
                task.hands_over = Some(HandOver::All);
            }
        }
    }

    /// Prevents a rollback to earlier versions of the service, which would look for its data in the
    /// old place.
    pub(in crate::logic::state) fn forget_earlier_versions(&mut self, name: &str) {
        if let Some(service) = self.services.get_mut(name) {
            service.last_completed = None;
        }
        self.drop_unused_specs(name);
    }

    /// Whether the record and the files of this task must stay for a successor.
    pub(crate) fn is_kept_for_successor(&self, task: &TaskRecord) -> bool {
        let Some((service, node)) =
            self.services.get(&task.service).zip(self.nodes.get(&task.node))
        else {
            return false;
        };
        match task.hands_over {
            Some(HandOver::All) => {
                // A successor that is tied to the node still comes if the node is away for a while.
                let is_tied = service
                    .spec()
                    .data()
                    .any(|name| self.volume(name).is_some_and(|volume| volume.node == task.node));
                let is_followed = self
                    .tasks_of(&task.service)
                    .any(|other| other.wanted && other.follows == Some(task.number));
                service.roll != Rollout::Done && (self.takes_tasks(node) || is_tied || is_followed)
            }
            Some(HandOver::Volumes) => true,
            None => false,
        }
    }

    /// Another service that must start first, because it fills a new volume of this spec with the
    /// files of its old task.
    pub(crate) fn fills_first<'a>(&'a self, name: &str, spec: &ServiceSpec) -> Option<&'a str> {
        spec.data().next()?;
        let mut donors = self
            .tasks
            .values()
            .filter(|task| task.hands_over == Some(HandOver::Volumes) && task.service != name);
        donors.find_map(|task| {
            let service = self.services.get(&task.service)?;
            // It may be waiting for this one. That cannot be so with a volume of its image, which
            // others get only after it.
            let is_due = |mount: &&Mount| {
                mount.filling.is_some()
                    || single_of(name).is_some()
                    || self.waits_for_others(service).is_none()
            };
            let mounts = self
                .donor(&service.name, service.spec())?
                .1
                .into_iter()
                .filter(|mount| mount.part().is_none())
                .filter(is_due);
            let mut volumes = mounts.filter_map(|mount| mount.source.volume());
            volumes
                .any(|volume| spec.data().any(|data| data == volume))
                .then_some(service.name.as_str())
        })
    }

    /// The ended tasks of a service whose files wait for a successor that is not placed yet.
    pub fn predecessors<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a TaskRecord> {
        let follows = |other: &TaskRecord, task: &TaskRecord| {
            other.follows == Some(task.number) && (other.wanted || other.hands_over.is_some())
        };
        let ended = self.tasks_of(service).filter(|task| {
            !task.wanted && task.seen.state.ended() && self.is_kept_for_successor(task)
        });
        ended.filter(move |task| !self.tasks_of(service).any(|other| follows(other, task)))
    }

    /// Returns the chain of predecessors whose files this task takes over (see
    /// `TaskOrder::follows`). There are several if a successor was replaced before it ran.
    pub(super) fn line_of(&self, task: &TaskRecord) -> Vec<(TaskNumber, HandOver)> {
        let before = |task: &TaskRecord| self.tasks.get(&task.follows?);
        std::iter::successors(before(task), |task| before(task))
            .map_while(|task| Some((task.number, task.hands_over?)))
            .collect()
    }

    /// Releases the predecessors of a task that has run, and has therefore taken over their files.
    pub(super) fn finish_hand_over(&mut self, number: TaskNumber) {
        let Some(task) = self.tasks.get(&number) else { return };
        for (before, _) in self.line_of(task) {
            if let Some(task) = self.tasks.get_mut(&before) {
                task.hands_over = None;
            }
        }
        if let Some(task) = self.tasks.get_mut(&number) {
            task.follows = None;
        }
    }

    /// `TaskRecord::follows` and `TaskRecord::host` of a task that is placed now.
    pub(super) fn inherit(
        &mut self,
        name: &str,
        node: NodeId,
    ) -> (Option<TaskNumber>, Option<u64>) {
        let before = self
            .predecessors(name)
            .find(|task| task.node == node)
            .map(|task| (task.number, task.host.unwrap_or(task.number.0)));
        let host = self.fix_host(name);
        (before.map(|(number, _)| number), before.map(|(_, host)| host).or(host))
    }

    /// Decides the lasting host name of a container service with one task. If a task runs already,
    /// its name stays, because programs like RabbitMQ keep their data under it.
    pub(super) fn fix_host(&mut self, name: &str) -> Option<u64> {
        let is_single = |service: &&_| self.allows(kinds::HAND_OVER) && self.desired(service) <= 1;
        let spec = self.services.get(name).filter(is_single)?.spec();
        if spec.container.is_none() || !spec.has_one_task() || spec.schedule.is_some() {
            return None;
        }
        let running = self
            .tasks_of(name)
            .filter(|task| task.started)
            .last()
            .map(|task| task.host.unwrap_or(task.number.0));
        Some(*self.services.get_mut(name)?.host.get_or_insert(running.unwrap_or(0)))
    }
}
