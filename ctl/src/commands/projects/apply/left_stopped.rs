//! Reports the services that a deploy leaves stopped, because another login has stopped them. The
//! cluster decides which these are.

use crate::{
    cluster::rollout::scope,
    folder::modules::Draft,
    review::Plan,
    terminal::{
        local_time,
        message::Failure,
        names::shown,
        out::{Out, now_ms},
        text::{age, plain},
    },
};
use disco_model::{
    projects::{plan_line::PlannedChange, project::ProjectName},
    services::service::service_of_one_off,
};
use proto::v1;

/// The full names of the services that stay stopped.
#[derive(Default)]
pub struct LeftStopped(pub Vec<String>);

impl LeftStopped {
    /// Returns the stopped services of `before` that `draft` concerns, but its `plan` does not start.
    pub fn in_plan(
        plan: &Plan,
        draft: &Draft,
        project: &ProjectName,
        before: &v1::Status,
    ) -> LeftStopped {
        let ends_stop = |name: &str| {
            plan.changes().any(|change| match change {
                PlannedChange::ServiceChanged { service, options, .. } => {
                    service == name && options.iter().any(|option| option == "stopped")
                }
                PlannedChange::ServiceRemoved { service, .. } => service == name,
                _ => false,
            })
        };
        LeftStopped::matching(project, before, |service| {
            let name = project.short_name(&service.name);
            draft.concerns(&name) && !ends_stop(&name)
        })
    }

    /// Returns the services that a rollback has changed since `before`, but not started.
    pub fn after_rollback(project: &ProjectName, before: &v1::Status, status: &v1::Status) -> Self {
        LeftStopped::matching(project, status, |service| scope::has_changed(service, before))
    }

    fn matching(
        project: &ProjectName,
        status: &v1::Status,
        is_match: impl Fn(&v1::Service) -> bool,
    ) -> LeftStopped {
        let left = scope::declared(status, project)
            .filter(|service| !service.stopped_by.is_empty() && is_match(service));
        LeftStopped(left.map(|service| service.name.clone()).collect())
    }

    fn services<'a>(&'a self, status: &'a v1::Status) -> impl Iterator<Item = &'a v1::Service> {
        self.0.iter().filter_map(|name| scope::find(status, name)).filter(|service| service.stopped)
    }

    /// Says of each service who has stopped it, when, and how to start it.
    pub fn warn(&self, out: Out, status: &v1::Status) {
        for service in self.services(status) {
            let (name, login, time) =
                (shown(&service.name), plain(&service.stopped_by), when(service));
            out.say(format!(
                "warning: {name} stays stopped, because {login} has stopped it at {time}; \
                 `disco start {name}` starts it"
            ));
        }
    }

    /// # Errors
    /// Visitors or a running service need one of the services.
    pub fn check(&self, status: &v1::Status) -> Result<(), Failure> {
        let missed = self.services(status).find_map(|it| Some((it, reason_to_miss(it, status)?)));
        missed.map_or(Ok(()), |(service, reason)| Err(failure(service, reason)))
    }

    /// Checks, before a command changes anything, that it can do without the services. `needed` has
    /// the full names of the services that it needs directly.
    ///
    /// # Errors
    /// The command needs one of the services, directly or indirectly.
    pub fn check_not_needed(&self, status: &v1::Status, needed: &[String]) -> Result<(), Failure> {
        let needed = scope::with_needed(status, needed);
        let Some(service) = self.services(status).find(|it| needed.contains(&it.name)) else {
            return Ok(());
        };
        let reason = format!("it was stopped at {}, and this command needs it", when(service));
        Err(failure(service, reason))
    }

    /// Whether starting the service `name` would start none of the services, as its dependency.
    pub fn allows_start(&self, status: &v1::Status, name: &String) -> bool {
        let needed = scope::with_needed(status, std::slice::from_ref(name));
        needed.iter().all(|name| !self.0.contains(name))
    }
}

/// Returns when `service` was stopped, as a local time and an age.
fn when(service: &v1::Service) -> String {
    let time = local_time::written(service.stopped_ms, local_time::zone(service.stopped_ms));
    let time = time.split('.').next().unwrap_or_default();
    format!("{time} ({} ago)", age(now_ms(), service.stopped_ms))
}

fn failure(service: &v1::Service, reason: String) -> Failure {
    let (name, login) = (&service.name, plain(&service.stopped_by));
    let short = shown(name);
    Failure::negative(format!("service `{short}` stays stopped, because {login} has stopped it"))
        .because(reason)
        .hint(format!("`disco start {name}` starts it"))
}

/// Returns who needs the stopped `service`, if anybody does.
fn reason_to_miss(service: &v1::Service, status: &v1::Status) -> Option<String> {
    if !service.public.is_empty() || service.ports.iter().any(|port| port.published.is_some()) {
        return Some("it is public, so its visitors are not served".into());
    }
    let dependent = status.services.iter().find(|other| {
        let mut links = other.network.iter().flat_map(|network| network.links.values());
        let depends = other.needs.contains(&service.name) || links.any(|to| *to == service.name);
        depends && !other.stopped && other.desired > 0 && service_of_one_off(&other.name).is_none()
    })?;
    Some(format!("{} depends on it", shown(&dependent.name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn a_stopped_service_fails_the_deploy_only_if_visitors_or_a_running_service_need_it() {
        type Edit = fn(&mut [v1::Service]);
        let edits: [(Edit, bool); 5] = [
            (|_| {}, false),
            (|all| all[0].public = vec!["a.org".into()], true),
            (|all| all[1].needs = vec!["db".into()], true),
            (|all| (all[1].needs, all[1].stopped) = (vec!["db".into()], true), false),
            (|all| (all[1].needs, all[0].stopped) = (vec!["db".into()], false), false),
        ];
        for (index, (edit, fails)) in edits.into_iter().enumerate() {
            let mut services = ["db", "web"].map(|name| samples::service(name, 1, "done", &[]));
            (services[0].stopped, services[0].stopped_by) = (true, "anna".into());
            edit(&mut services);
            let status = v1::Status { services: services.into(), ..samples::status() };
            let left = LeftStopped::matching(&ProjectName::FIRST, &status, |_| true);
            assert_eq!(left.0, ["db"]);
            assert_eq!(left.check(&status).is_err(), fails, "case {index}");
        }
    }
}
