//! Filters the cluster's status for a client with a deploy certificate: a login, as for a CI job,
//! that is limited to one project, and must not see the others.

use crate::logic::state::State;
use disco_model::{
    base::codes::FieldValue,
    event::Event,
    machines::instance::parameter,
    problem::Problem,
    projects::project::ProjectName,
    query::{ProjectView, ServiceView, StatusView},
    services::{condition::Condition, image},
};

/// Reduces the cluster's status to what a deploy certificate for `project` may see: that project,
/// and the general facts about the cluster and its nodes.
pub(in crate::logic::replica) fn project_status(
    mut status: StatusView,
    project: &ProjectName,
    state: &State,
) -> StatusView {
    // The pattern has no `..` on purpose: whoever adds a field must decide here what a deploy
    // certificate sees of it. A certificate for monitoring sees every field.
    let StatusView {
        services,
        ending_tasks,
        problems,
        events,
        projects,
        volumes,
        trashed_volumes,
        orphaned_backups: left_copies,
        running_backups: copying,
        volume_sizes,
        disks,
        images,
        certificates,
        provider,
        instances,
        notes,
        finishing_opens,
        // These describe the cluster and its nodes.
        cluster: _,
        is_device_port_open: _,
        cluster_name: _,
        seeds: _,
        leader: _,
        term: _,
        answered_by: _,
        voters: _,
        learners: _,
        managers: _,
        nodes: _,
        desired_nodes: _,
        node_range: _,
        feature_level: _,
        rotation: _,
        stop_timeout_ms: _,
        wrong_clocks: _,
        task_users: _,
        old_processes: _,
        unreachable: _,
        bucket_lacks_images: _,
        cluster_backup: _,
    } = &mut status;
    let ownership = Ownership { project, state };

    services.retain(|service| project.owns(&service.record.name));
    ending_tasks.retain(|service| project.owns(service));
    certificates.retain(|certificate| ownership.has_host(&certificate.name));
    events.retain(|event| ownership.sees_event(event));
    problems.retain_mut(|problem| ownership.narrow_problem(problem));
    for service in services {
        hide_foreign_cause(service, problems, project);
    }

    volumes.retain(|volume| ownership.has_volume(&volume.name));
    trashed_volumes.retain(|volume| ownership.has_volume(&volume.name));
    left_copies.retain(|left| ownership.has_volume(&left.name));
    copying.retain(|(volume, _)| ownership.has_volume(volume));
    volume_sizes.retain(|volume, _| ownership.has_volume(volume));
    disks.retain(|number, _| volumes.iter().any(|volume| volume.record.number == *number));
    for volume in volumes {
        volume.used_by.retain(|service| project.owns(service));
    }

    // An image that an administrator has pushed is visible to the projects that use it.
    images.retain_mut(|image| {
        image.used_by.retain(|service| project.owns(service));
        ownership.has_image(&image.name) || !image.used_by.is_empty()
    });

    // Keep a blank entry for the cluster's default ("first") project, so that the client can see
    // that other projects may exist.
    projects.retain(|view| view.project == *project || view.project.is_first());
    for first_project in projects.iter_mut().filter(|view| view.project != *project) {
        *first_project = ProjectView::default();
    }

    // The names of the launch parameters stay, because they show that there is a cloud's firewall.
    for (name, value) in &mut provider.launch {
        if name != parameter::ADDRESS {
            value.clear();
        }
    }
    instances.clear();

    // These are plain sentences, which may name any project.
    notes.clear();
    finishing_opens.clear();
    status
}

/// If the service waits for a service of another project, hides the details of that other service's
/// problem.
fn hide_foreign_cause(view: &mut ServiceView, problems: &mut [Problem], project: &ProjectName) {
    let (Condition::Progressing(cause) | Condition::Blocked(cause) | Condition::Failed(cause)) =
        &mut view.condition
    else {
        return;
    };
    if project.owns(&cause.service) {
        return;
    }

    cause.message = format!("it waits for {}", cause.service);
    for problem in problems {
        if let Problem::ServiceNotReady { service, why: message, .. }
        | Problem::UpdateWaits { service, why: message, .. }
        | Problem::TasksMissing { service, why: Some(message), .. } = problem
            && *service == view.record.name
        {
            message.clone_from(&cause.message);
        }
    }
}

/// Decides what belongs to one project.
struct Ownership<'a> {
    project: &'a ProjectName,
    state: &'a State,
}

impl Ownership<'_> {
    /// Whether the volume belongs to this project. A bind mount is named by its path, so it belongs
    /// to the projects that use it.
    fn has_volume(&self, name: &str) -> bool {
        if name.starts_with('/') && self.state.users_of_volume(name).next().is_some() {
            self.state.users_of_volume(name).any(|service| self.project.owns(service))
        } else {
            self.project.owns(name)
        }
    }

    fn has_image(&self, name: &str) -> bool {
        image::owner(name).as_ref() == Some(self.project)
    }

    fn has_host(&self, name: &str) -> bool {
        let own = self.state.services.values().filter(|service| self.project.owns(&service.name));
        own.flat_map(|service| self.state.hosts_of(service)).any(|host| host == name)
    }

    fn sees_event(&self, event: &Event) -> bool {
        match event.name.split('.').next().unwrap_or_default() {
            "leader" | "node" | "managers" | "instance" | "cluster" | "ca" => true,
            "volume" => self.has_volume(&event.subject),
            "image" => self.has_image(&event.subject),
            "certificate" => self.has_host(&event.subject),
            _ => event.project().as_ref() == Some(self.project),
        }
    }

    /// Returns whether the problem concerns this project, and removes other projects' services from
    /// it. A problem of a node does not count, although the problems that it causes for the
    /// project's services do.
    fn narrow_problem(&self, problem: &mut Problem) -> bool {
        match problem {
            Problem::NoLeader { .. } => true,
            Problem::CertificateFails { name, .. } | Problem::DnsFails { name, .. } => {
                self.has_host(name)
            }
            Problem::LinkFull { service: None, target, .. } => self.project.owns(target),
            Problem::Restoring { services, .. } => {
                services.retain(|service| self.project.owns(service));
                !services.is_empty()
            }
            _ => problem.coded().fields.iter().any(|(field, value)| self.is_named(field, value)),
        }
    }

    /// Whether this field of a problem names the project, or a part of it.
    fn is_named(&self, field: &str, value: &FieldValue) -> bool {
        let FieldValue::Text(name) = value else { return false };
        match field {
            "project" => ProjectName::parse(name).as_ref() == Some(self.project),
            "service" | "stack" => self.project.owns(name),
            "volume" => self.has_volume(name),
            _ => false,
        }
    }
}
