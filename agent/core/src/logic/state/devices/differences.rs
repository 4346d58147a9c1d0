//! Finds the services in which a device differs from what is meant for it. Those of one project make
//! up its next turn.

use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeRecord,
    projects::project::ProjectName,
    services::{
        container::Image,
        service::{Replicas, ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::{NextImage, TaskRecord},
    },
};
use std::collections::BTreeMap;

/// A task that a device lacks.
#[derive(Clone, Copy)]
pub(crate) struct Difference<'a> {
    pub service: &'a ServiceRecord,
    pub version: u64,
    /// The task that it replaces. `None`: the service is new on the device, or was stopped.
    pub former: Option<&'a TaskRecord>,
}

impl<'a> Difference<'a> {
    pub(crate) fn spec(&self) -> &'a ServiceSpec {
        &self.service.specs[&self.version]
    }

    pub(crate) fn former_spec(&self) -> Option<&'a ServiceSpec> {
        Some(self.service.specs.get(&self.former?.version)?)
    }

    /// Returns the image and the uploads that the former task lacks.
    fn new_images(&self) -> impl Iterator<Item = Image> {
        let images = |spec: &'a ServiceSpec| {
            spec.container.iter().flat_map(|it| it.file_images().chain([it.image.clone()]))
        };
        let present = Vec::from_iter(self.former_spec().into_iter().flat_map(images));
        images(self.spec()).filter(move |image| !present.contains(image))
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether only a turn replaces the tasks of `service` on `node`. A stopped service needs none,
    /// because nothing runs. A merge of volumes needs the leader after all their users have exited.
    pub(crate) fn is_updated_in_turns(&self, service: &ServiceRecord, node: &NodeRecord) -> bool {
        let spec = service.spec();
        let has_surplus = || {
            let wanted =
                self.tasks_of(&service.name).filter(|it| it.should_run && it.open_part().is_none());
            spec.replicas != Replicas::EveryNode
                && wanted.count() > self.desired_replicas(service) as usize
        };
        self.needs_turns(node.id)
            && service.manual_stop.is_none()
            && spec.schedule.is_none()
            && service_of_one_off(&service.name).is_none()
            && self.merges_into(spec).next().is_none()
            && self.may_run(node, &service.name, spec)
            && !has_surplus()
    }

    /// Returns the differences of `device` by project, without the projects whose turn is open.
    pub(crate) fn differences_on<'a>(
        &'a self,
        device: &NodeRecord,
    ) -> BTreeMap<ProjectName, Vec<Difference<'a>>> {
        let mut by_project = BTreeMap::<_, Vec<_>>::new();
        for difference in
            self.tasks.on(device.id).filter_map(|task| self.difference_of(task, device))
        {
            let project = ProjectName::from_full_name(&difference.service.name);
            by_project.entry(project).or_default().push(difference);
        }
        for service in self.services.values().filter(|it| self.resumes_in_turn(it, device)) {
            by_project.entry(ProjectName::from_full_name(&service.name)).or_default();
        }
        by_project.retain(|project, _| !self.has_open_turn(device.id, project));
        for (project, differences) in &mut by_project {
            let is_added = |it: &&ServiceRecord| {
                self.is_new_on(it, device) || self.resumes_in_turn(it, device)
            };
            let added = self.services_of(project).filter(is_added);
            differences.extend(added.filter_map(|service| {
                Some(Difference {
                    service,
                    version: self.version_for(service, device.id)?,
                    former: None,
                })
            }));
        }
        by_project
    }

    pub(crate) fn has_open_turn(&self, device: NodeId, project: &ProjectName) -> bool {
        self.tasks.on(device).any(|task| task.open_part().is_some() && project.owns(&task.service))
    }

    fn difference_of<'a>(
        &'a self,
        task: &'a TaskRecord,
        device: &NodeRecord,
    ) -> Option<Difference<'a>> {
        let service = self.services.get(&task.service)?;
        if !task.should_run
            || !self.is_outdated(service, task)
            || !self.is_updated_in_turns(service, device)
        {
            return None;
        }
        // An update from before the upgrade may have left a second task on the device.
        let is_ahead = |other: &TaskRecord| {
            other.should_run && (other.number > task.number || !self.is_outdated(service, other))
        };
        if service.spec().replicas == Replicas::EveryNode
            && self.tasks_on(service, device.id).any(is_ahead)
        {
            return None;
        }
        let version = self.version_for(service, device.id)?.max(task.version);
        Some(Difference { service, version, former: Some(task) })
    }

    /// Whether `device` has never kept a task of `service`, which runs on every device.
    fn is_new_on(&self, service: &ServiceRecord, device: &NodeRecord) -> bool {
        self.tasks_on(service, device.id).all(|task| !task.should_run)
            && service.on_devices.as_ref().is_none_or(|versions| !versions.contains_key(&device.id))
            && self.is_fleet(service)
            && self.is_updated_in_turns(service, device)
    }

    /// Whether `service` has changed while it was stopped, and `device` has no task of it since.
    fn resumes_in_turn(&self, service: &ServiceRecord, device: &NodeRecord) -> bool {
        self.device_version(service, device.id)
            .is_some_and(|own| Some(own) < self.version_for(service, device.id))
            && self.tasks_on(service, device.id).all(|task| !task.should_run)
            && service.resumed_version > self.device_version(service, device.id)
            && self.is_fleet(service)
            && self.can_take_turn(device)
            && self.is_updated_in_turns(service, device)
    }

    /// Whether the first task of `service` on `device` must come with a turn, because the device has
    /// yet to get the rest of the project's version.
    pub(crate) fn is_added_in_turn(&self, service: &ServiceRecord, device: &NodeRecord) -> bool {
        let project = ProjectName::from_full_name(&service.name);
        let has_turn = || {
            self.has_open_turn(device.id, &project)
                || self.differences_on(device).contains_key(&project)
        };
        self.resumes_in_turn(service, device) || (self.is_new_on(service, device) && has_turn())
    }

    /// Returns what the device `node` must fetch before it gets the turn for these `differences`. The
    /// images of added services are fetched with those of the first former task.
    pub(crate) fn downloads(&self, node: NodeId, differences: &[Difference]) -> Vec<NextImage> {
        let is_stopped = |it: &&Difference| matches!(it.service.rollout, Rollout::Stopped(_));
        if differences.iter().all(|it| it.service.has_failed_on(node)) {
            return Vec::new();
        }
        let due = || differences.iter().filter(|it| !is_stopped(it));
        let mut added =
            Vec::from_iter(due().filter(|it| it.former.is_none()).flat_map(Difference::new_images));
        let download = |difference: &Difference| {
            let task = difference.former?.number;
            let image = difference.spec().container.as_ref()?.image.clone();
            let mut files = Vec::from_iter(difference.new_images());
            let is_needed = !files.is_empty() || !added.is_empty();
            files.retain(|other| *other != image);
            is_needed.then(|| NextImage {
                task,
                version: difference.version,
                image,
                needs_newer_runner: false,
                files,
                added: std::mem::take(&mut added),
                deadline_ms: Some(difference.spec().update_deadline_ms()),
            })
        };
        due().filter_map(download).collect()
    }

    /// Returns the images that `node` must fetch before its tasks are replaced.
    pub fn next_images_of(&self, node: NodeId) -> Vec<NextImage> {
        let Some(device) = self.nodes.get(&node).filter(|_| self.needs_turns(node)) else {
            return self.tasks.on(node).filter_map(|task| self.next_image(task)).collect();
        };
        let is_outside_turns = |task: &&TaskRecord| {
            self.services.get(&task.service).is_some_and(|it| !self.is_updated_in_turns(it, device))
        };
        let others =
            self.tasks.on(node).filter(is_outside_turns).filter_map(|it| self.next_image(it));
        let differences = self.differences_on(device);
        differences.values().flat_map(|it| self.downloads(node, it)).chain(others).collect()
    }
}
