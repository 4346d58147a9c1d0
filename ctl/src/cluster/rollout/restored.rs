//! Describes what is deployed after a rollback. The rollback may be partial: a database keeps the
//! new image once that image has run on its data.

use super::{
    scope::{declared, find},
    script_of,
};
use crate::terminal::names::{joined, shown};
use disco_model::projects::project::ProjectName;
use proto::v1;

/// Describes the services that a rollback did not restore, as a suffix like
/// `, except for db (removed)`. Empty if all were restored.
pub fn exceptions(status: &v1::Status, project: &ProjectName) -> String {
    let describe = |name: &String| match find(status, name) {
        None => format!("{} (removed)", shown(name)),
        Some(service) if service.image_name.is_empty() => shown(name),
        Some(service) => {
            format!("{} (which stays as it is, with {})", shown(name), service.image_name)
        }
    };
    let names: Vec<_> = script_of(status, project).not_restored.iter().map(describe).collect();
    if names.is_empty() { String::new() } else { format!(", except for {}", names.join(", ")) }
}

/// Returns the closing hint for an apply that failed and was rolled back: which version is deployed
/// now, with which exceptions, and what to do next. Returns `None` if the cluster does not number
/// its versions.
///
/// `has_waiting_rollback` means that the error above this hint already names a service whose
/// rollback waits for the user's decision, because its new image may have changed its data.
pub(super) fn last_line(
    status: &v1::Status,
    project: &ProjectName,
    has_waiting_rollback: bool,
) -> Option<String> {
    let number = script_of(status, project).number?;
    // This is either empty, or a suffix like `, except for db (removed)`.
    let unrestored = exceptions(status, project);
    let stopped = declared(status, project).filter(|service| service.stopped);
    let stopped: Vec<&str> = stopped.map(|service| service.name.as_str()).collect();
    Some(if has_waiting_rollback && unrestored.is_empty() {
        // A service still waits for its rollback, yet the status lists no exception. That happens
        // with nodes of earlier releases. Do not claim that the whole version is back.
        format!("everything else is rolled back to version {number}")
    } else if !stopped.is_empty() {
        format!(
            "version {number} is back{unrestored}, with {} stopped as before; correct the mistake \
             and apply again, or run `disco start`",
            joined(&stopped)
        )
    } else if !unrestored.is_empty() {
        format!("version {number} is back{unrestored}; correct the mistake, and apply again")
    } else {
        format!("version {number} runs again; correct the mistake, and apply again")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn the_last_line_names_what_has_not_gone_back() {
        let line = |names: &[&str]| {
            let not_restored = names.iter().map(|name| (*name).to_owned()).collect();
            let db = samples::service("db", 1, "done", &[]);
            let status = v1::Status {
                projects: vec![v1::Project { number: Some(1), not_restored, ..Default::default() }],
                services: vec![v1::Service { image_name: "db:2".into(), ..db }],
                ..samples::status()
            };
            last_line(&status, &ProjectName::FIRST, false).expect("the version has a number")
        };
        assert!(line(&[]).starts_with("version 1 runs again;"));
        assert!(line(&["db", "job"]).starts_with(
            "version 1 is back, except for db (which stays as it is, with db:2), job (removed);"
        ));
    }
}
