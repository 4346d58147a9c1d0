//! Shows the projects that share a cluster.

use crate::terminal::{
    table::Table,
    text::{Paint, counted},
};
use disco_model::projects::project::ProjectName;
use proto::v1;

/// Renders a table with one line for each project. `KEYS` counts the entries in the project's
/// key-value store.
pub fn table(status: &v1::Status, paint: Paint) -> String {
    let mut table = Table::new(&["PROJECT", "SERVICES", "KEYS", "VERSION", "NOTE"]);
    for project in &status.projects {
        let services = status
            .services
            .iter()
            .filter(|service| ProjectName::from_full_name(&service.name).name() == project.name)
            .count();
        let name = name(project);
        let services = services.to_string();
        let default_note = if let Some(failed) = &project.failed {
            format!("version {} failed", failed.number)
        } else if let Some(preview) = &project.preview {
            format!("preview of {}, {}", preview.of, preview.state)
        } else {
            String::new()
        };
        let note = project.error.lines().next().unwrap_or(&default_note);
        table.row(&[
            &name,
            &services,
            &project.keys.to_string(),
            &super::services::number(project.number),
            note,
        ]);
    }
    table.render(|h| paint.dim(h), |_, cell| cell.to_owned())
}

/// The project's name as users type it. For the first project, which has no name, this is `/`.
pub fn name(project: &v1::Project) -> String {
    if project.name.is_empty() { "/".to_owned() } else { project.name.clone() }
}

/// What the cluster deletes together with a project: `2 services, 3 tasks, 1 key`.
pub fn contents(status: &v1::Status, project: &ProjectName) -> String {
    let tasks = services_of(status, project)
        .flat_map(|service| &service.tasks)
        .filter(|task| task.wanted)
        .count();
    let keys = status
        .projects
        .iter()
        .find(|listed| listed.name == project.name())
        .map_or(0, |listed| listed.keys);
    let services = counted(services_of(status, project).count(), "service");
    format!("{services}, {}, {}", counted(tasks, "task"), counted(keys as usize, "key"))
}

pub fn services_of<'a>(
    status: &'a v1::Status,
    project: &'a ProjectName,
) -> impl Iterator<Item = &'a v1::Service> {
    status.services.iter().filter(|service| project.owns(&service.name))
}
