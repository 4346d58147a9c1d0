//! Finds the services that a command names, and their dependencies.

use super::Modules;
use crate::terminal::{message::Failure, names::likeliest};
use disco_compose::full_name;
use disco_model::projects::project::ProjectName;
use proto::v1;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// What a Compose service depends on. Services appear under their names in the project, like
/// `blog-db`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceDependencies {
    /// The services that it waits for (`depends_on`).
    pub after: BTreeSet<String>,
    /// The services in `after` that must run to completion first.
    pub jobs: BTreeSet<String>,
    /// Those of `after` without `required: false`.
    pub required: Vec<String>,
    /// The services whose mounts it shares (`volumes_from`).
    pub(super) mounts_of: BTreeSet<String>,
    pub secrets: BTreeSet<String>,
    /// Whether its image is built.
    pub builds: bool,
}

impl ServiceDependencies {
    /// Extracts a service's dependencies from its `options`. The option `after` maps each
    /// dependency to the condition to wait for, and `volumes_from` lists the services whose mounts
    /// it shares.
    pub(super) fn of(
        options: &Map<String, Value>,
        secrets: BTreeSet<String>,
    ) -> ServiceDependencies {
        let after = || options.get("after").and_then(Value::as_object).into_iter().flatten();
        let sources = options.get("volumes_from").and_then(Value::as_array).into_iter().flatten();
        ServiceDependencies {
            after: after().map(|(name, _)| name.clone()).collect(),
            // The dependencies that must run to completion first: `done` or `done-or-failed`.
            jobs: after()
                .filter(|(_, condition)| {
                    condition.as_str().is_some_and(|condition| condition.starts_with("done"))
                })
                .map(|(name, _)| name.clone())
                .collect(),
            // The dependencies that must succeed. `healthy-or-failed` and `done-or-failed` stand
            // for Compose's `required: false`.
            required: after()
                .filter(|(_, condition)| {
                    !condition.as_str().is_some_and(|condition| condition.ends_with("-or-failed"))
                })
                .map(|(name, _)| name.clone())
                .collect(),
            mounts_of: sources
                .filter_map(|source| Some(source.as_str()?.split(':').next()?.to_owned()))
                .collect(),
            secrets,
            builds: options.contains_key("build"),
        }
    }
}

impl Modules {
    /// Resolves a service name that the user has `typed` to its name in the project, like
    /// `blog-web` for `web` in the stack `blog`. Returns `None` if no Compose file has such a
    /// service.
    ///
    /// # Errors
    /// Several stacks have such a service.
    pub fn stack_service(&self, typed: &str) -> Result<Option<String>, Failure> {
        let matches = self
            .stack_services
            .iter()
            .filter(|(name, stack)| *name == typed || **name == full_name(stack, typed));
        match &matches.map(|(name, _)| name.as_str()).collect::<Vec<_>>()[..] {
            [] => Ok(None),
            [only] => Ok(Some((*only).to_owned())),
            all if all.contains(&typed) => Ok(Some(typed.to_owned())),
            all => Err(Failure::negative(format!("several stacks have a service `{typed}`"))
                .hint(format!("name one: {}", all.join(", ")))),
        }
    }

    /// Returns the service whose container Docker would call `name`. Returns `None` if `name` is
    /// also the name of a service, which takes precedence.
    pub fn service_of_container(&self, name: &str) -> Option<&String> {
        if self.stack_service(name) != Ok(None) {
            return None;
        }
        self.stacks.iter().find_map(|stack| stack.container_names.get(name))
    }

    /// Resolves a service or container name that the user has `typed` to the service's name in the
    /// project. An unknown name is returned unchanged, because cluster.js may declare that service,
    /// and only a plan can tell.
    pub fn service(&self, typed: &str) -> Result<String, Failure> {
        let found = self.stack_service(typed)?.or(self.service_of_container(typed).cloned());
        Ok(found.unwrap_or_else(|| typed.to_owned()))
    }

    /// Returns the error for an unknown service `name`, with a suggestion if a Compose service has
    /// a similar name.
    pub fn no_service(&self, name: &str) -> Failure {
        let failure = Failure::negative(format!("this folder declares no service `{name}`"));
        let short_names = self
            .stack_services
            .iter()
            .map(|(name, stack)| name.get(stack.len() + 1..).unwrap_or(name).to_owned());
        match likeliest(name, short_names) {
            Some(suggestion) => failure.hint(format!("did you mean `{suggestion}`?")),
            None => failure.hint("`disco config --services` lists those of the Compose file"),
        }
    }

    /// Maps the names of services to the shortest names that commands accept, for use in output.
    ///
    /// For example, take the service `web` in the Compose stack `blog` of the project `shop`. It is
    /// `blog-web` in the project, and `shop/blog-web` in the cluster. Both names map to `web`, or
    /// to `blog-web` if `web` could also mean another service.
    pub fn short_names(
        &self,
        project: &ProjectName,
        running: &[v1::Service],
    ) -> BTreeMap<String, String> {
        // Map each service's name in the project (`blog-web`) to its name in its Compose file
        // (`web`), if it has one. Start with the running services. Their stack is unknown, so try
        // each.
        let mut compose_names = BTreeMap::new();
        for service in running.iter().filter(|service| project.owns(&service.name)) {
            let name = project.short_name(&service.name).into_owned();
            let is_from_compose_file = service.of_compose;
            let compose_name = if is_from_compose_file {
                self.stack_services.values().find_map(|stack| strip_stack_prefix(&name, stack))
            } else {
                None
            };
            compose_names.insert(name, compose_name);
        }
        // Add the services of the local Compose files, which `stack_services` maps to their stacks.
        for (name, stack) in &self.stack_services {
            compose_names.insert(name.clone(), strip_stack_prefix(name, stack));
        }

        // Use the Compose name only if it cannot mean another service.
        let is_unique = |compose_name: &&String| {
            let uses = compose_names.values().flatten().filter(|other| other == compose_name);
            !compose_names.contains_key(*compose_name) && uses.count() == 1
        };
        let mut names = BTreeMap::new();
        for (name_in_project, compose_name) in &compose_names {
            let shortest = compose_name.as_ref().filter(is_unique).unwrap_or(name_in_project);
            let name_in_cluster = project.full_name(name_in_project);
            names.insert(name_in_cluster, shortest.clone());
            names.insert(name_in_project.clone(), shortest.clone());
        }
        names
    }

    /// Whether a deployed `service` belongs to one of the folder's Compose stacks. That includes
    /// orphans, which a Compose file once declared: they are recognized by the stack's name prefix.
    pub fn is_of_stack(&self, project: &ProjectName, service: &v1::Service) -> bool {
        let name = project.short_name(&service.name);
        let has_prefix =
            |stack: &String| name.strip_prefix(stack).is_some_and(|rest| rest.starts_with('-'));
        self.stack_services.contains_key(&*name)
            || service.of_compose && self.stack_services.values().any(has_prefix)
    }
}

/// Returns `web` for the service `blog-web` and the stack `blog`. Returns `None` if `name` does not
/// have the stack's prefix.
fn strip_stack_prefix(name: &str, stack: &str) -> Option<String> {
    let rest = name.get(stack.len() + 1..)?;
    (full_name(stack, rest) == name).then(|| rest.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_never_stands_for_two_services() {
        let mut modules = Modules::default();
        for name in ["a-web", "b-web", "a-db", "a-job"] {
            modules.stack_services.insert(name.into(), name[..1].into());
        }
        let running = [("p/job", false), ("p/a-orphan", true), ("p/a-own", false), ("q/db", false)]
            .map(|(name, of_compose)| v1::Service {
                name: name.into(),
                of_compose,
                ..Default::default()
            });
        let names = modules.short_names(&ProjectName::from_full_name("p/job"), &running);
        let shown = ["p/a-web", "p/a-db", "a-db", "p/a-job", "p/a-orphan", "p/a-own"];
        assert_eq!(
            shown.map(|name| names[name].as_str()),
            ["a-web", "db", "db", "a-job", "orphan", "a-own"]
        );
    }
}
