//! Determines which services a command waits for and reports on.

use disco_model::{
    projects::{deploy::service_of, project::ProjectName},
    services::service::single_of,
};
use proto::{states::Roll, v1};

/// Returns the names of a project's services, except services that deploy another project.
pub fn of_project(status: &v1::Status, project: &ProjectName) -> Vec<String> {
    let projects = status.projects.iter().filter_map(|other| ProjectName::parse(&other.name));
    let deploys: Vec<String> = projects.map(|other| service_of(&other)).collect();
    let names = declared(status, project).map(|service| service.name.clone());
    names.filter(|name| !deploys.contains(name)).collect()
}

/// Returns a project's services, except temporary services for a build, a migration or `disco run`.
pub fn declared<'a>(
    status: &'a v1::Status,
    project: &'a ProjectName,
) -> impl Iterator<Item = &'a v1::Service> {
    status
        .services
        .iter()
        .filter(|service| project.owns(&service.name) && single_of(&service.name).is_none())
}

/// Returns these services and their transitive dependencies within the same project.
pub fn with_needed(status: &v1::Status, names: &[String]) -> Vec<String> {
    let mut open = Vec::from_iter(names.iter().rev());
    let mut all = Vec::new();
    while let Some(name) = open.pop() {
        let Some(service) = find(status, name) else { continue };
        if !all.contains(name) {
            all.push(name.clone());
            open.extend(service.needs.iter().filter(|other| ProjectName::of(name).owns(other)));
        }
    }
    all
}

/// Whether the service is new, or has got another version since `before`.
pub fn has_changed(service: &v1::Service, before: &v1::Status) -> bool {
    find(before, &service.name).is_none_or(|old| old.version != service.version)
}

pub fn find<'a>(status: &'a v1::Status, name: &str) -> Option<&'a v1::Service> {
    status.services.iter().find(|service| service.name == name)
}

/// The other services that restart with those of `names`, directly or through each other.
pub fn restarted_with(status: &v1::Status, names: &[String]) -> Vec<String> {
    let mut all = names.to_vec();
    let follows = |service: &v1::Service, all: &[String]| {
        !all.contains(&service.name) && service.restart_with.iter().any(|name| all.contains(name))
    };
    while let Some(service) = status
        .services
        .iter()
        .find(|service| service.roll() == Roll::Going && follows(service, &all))
    {
        all.push(service.name.clone());
    }
    all.split_off(names.len())
}
