//! The command-line options of one deploy of a project, such as the selection of services in
//! `disco up web`, and the networks and volumes that the project shares with other projects.
//!
//! Each deploy uploads the project's script files, which the cluster stores as a numbered *version*
//! of the project. `disco` adds these options to the upload as a text file named `.scope`, so they
//! are stored with that version. Earlier releases ignore the file.

use super::version::SealedSecrets;
use crate::services::{health::WaitCondition, service::ServiceSpec};
use alloc::{
    borrow::ToOwned,
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use minicbor::{Decode, Encode};

/// The name of the module. It cannot collide with a user's module, because those names never begin
/// with a dot.
pub const MODULE: &str = ".scope";

pub const ALL_IMAGES: &str = "*";

/// When an apply asks a registry for a tag. Without a policy, the apply asks unless a service with
/// data holds the tag, and keeps the current image if there is no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PullPolicy {
    /// The apply always asks, and needs an answer.
    Always,
    /// The apply asks only if the project has no image of this name yet.
    Missing,
    Never,
}

/// The scope of one version. All names are as written in the project.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionScope {
    /// The services that the version concerns. Unless this is empty, all other services stay as
    /// they are, or stay absent.
    pub only: BTreeSet<String>,
    /// The services that the user has named, unlike their dependencies. They start even if another
    /// login has stopped them.
    pub named: BTreeSet<String>,
    /// Services that stay as they are if the script does not declare them.
    pub kept_if_undeclared: BTreeSet<String>,
    /// Services that are removed if the script does not declare them, although they are not in
    /// `only`.
    pub removed: BTreeSet<String>,
    /// The version also concerns the dependencies of the services in `only`. Only plans have this
    /// flag: a stored version names all its services, so that each release reads it in the same
    /// way.
    pub adds_dependencies: bool,
    /// The services of `only` wait for no other service.
    pub ignores_order: bool,
    /// A tag that a service of the project runs is not looked up again.
    pub keeps_images: bool,
    /// The version comes from `disco restart`: a container keeps its own files if only the content
    /// of its uploads changes (feature level 12), or of its `files` and secrets (feature level 13).
    /// See also `LocationInVolume::is_from_restart`.
    pub keeps_containers: bool,
    /// The pull policies by the name of an image, or for all images under [`ALL_IMAGES`].
    pub pull_policies: BTreeMap<String, PullPolicy>,
    /// The images whose entry in `pull_policies` is not from a Compose file, but added by `disco`.
    pub implied_policies: BTreeSet<String>,
    /// The services with `pull_policy: always`. Their data does not hold their tag.
    pub always_pulled: BTreeSet<String>,
    /// The image that a service runs in place of its `build`, if a registry has it.
    pub registry_images: BTreeMap<String, String>,
    /// The networks that belong to the cluster.
    pub networks: BTreeSet<String>,
    /// The volumes that another project may have.
    pub volumes: BTreeSet<String>,
    /// Those of `volumes` that are `external`, and so must exist.
    pub external_volumes: BTreeSet<String>,
    /// Maps the volumes that have their stack's prefix to their names in the Compose file, like
    /// `shop-data` to `data`.
    pub private_volumes: BTreeMap<String, String>,
    /// The `name` and the key of each `external` secret of a Compose file in which these differ.
    pub secret_keys: BTreeSet<(String, String)>,
    /// A user has confirmed that the version removes the backup destination, or resets options that
    /// launch or terminate machines.
    pub resets_options: bool,
    /// The folder's own project, if the version is for an environment of it.
    pub production: Option<String>,
    /// The name that the environment's Compose file has as a stack in production.
    pub production_stack: Option<String>,
    /// `--share`: the claims that the project may have in common with its other environments.
    pub shared: BTreeSet<String>,
    /// `--add-protection`: a site that is open now may get the restrictions of its Compose file.
    pub adds_protection: bool,
    /// The plan is never deployed, so it is not refused for a site that it would open.
    pub is_only_planned: bool,
    /// The files use `DEPLOY_URL` or `DEPLOY_DOMAIN`, so the site of a preview must have the name
    /// that these variables give.
    pub uses_deploy_url: bool,
    /// What Docker's API says about a service beyond its declaration: a line of JSON with `name`,
    /// `labels`, `expose`, `env` and `start_period_ms`.
    pub descriptions: BTreeMap<String, String>,
}

/// The services that a version has left as they were, with their secrets. A rollback to that
/// version brings them back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct UntouchedServices {
    #[n(0)]
    pub services: BTreeMap<String, ServiceSpec>,
    #[n(1)]
    pub secrets: SealedSecrets,
}

impl VersionScope {
    /// Parses the file `.scope`. Each line is a keyword, followed by its arguments, like `only
    /// web`. Each keyword sets one independent field. Keywords are stored, so they cannot follow
    /// the renaming of a field. Unknown keywords are skipped, so that later releases can add some.
    pub fn parse(text: &str) -> VersionScope {
        let mut scope = VersionScope::default();
        for line in text.lines() {
            let (keyword, rest) = line.split_once(' ').unwrap_or((line, ""));
            let pair = || rest.split_once(' ').map(|(name, value)| (name.into(), value.into()));
            match keyword {
                // Which services are deployed, and which of the undeclared ones are kept or
                // removed.
                "only" => _ = scope.only.insert(rest.to_owned()),
                "named" => _ = scope.named.insert(rest.to_owned()),
                "add-dependencies" => scope.adds_dependencies = true,
                "stay" => _ = scope.kept_if_undeclared.insert(rest.to_owned()),
                "remove" => _ = scope.removed.insert(rest.to_owned()),

                // The networks and volumes that the project may share with other projects.
                "network" => _ = scope.networks.insert(rest.to_owned()),
                "volume" => _ = scope.volumes.insert(rest.to_owned()),
                "external" => _ = scope.external_volumes.insert(rest.to_owned()),
                // A stack's own volume, and its name in the Compose file.
                "private" => scope.private_volumes.extend(pair()),
                "secret" => scope.secret_keys.extend(pair()),
                "reset-options" => scope.resets_options = true,
                // `--share`: a host name, path or volume that both production and staging may use.
                "share" => _ = scope.shared.insert(rest.to_owned()),
                // For an environment such as staging: the project of which it is a variant.
                "production" => scope.production = Some(rest.to_owned()),
                "production-stack" => scope.production_stack = Some(rest.to_owned()),
                // The project's files use the variable `DEPLOY_URL` or `DEPLOY_DOMAIN`.
                "knows-address" => scope.uses_deploy_url = true,
                "add-protection" => scope.adds_protection = true,
                "only-planned" => scope.is_only_planned = true,

                // Do not wait for dependencies.
                "ignore-order" => scope.ignores_order = true,
                // Do not look up the tags of running images again.
                "keep-images" => scope.keeps_images = true,
                // `disco restart`: containers keep the files that they have written.
                "keep-containers" => scope.keeps_containers = true,
                // When an image is pulled.
                "pull-missing" => _ = scope.pull_policies.insert(rest.into(), PullPolicy::Missing),
                "pull-always" => _ = scope.pull_policies.insert(rest.into(), PullPolicy::Always),
                "pull-never" => _ = scope.pull_policies.insert(rest.into(), PullPolicy::Never),
                "implied-policy" => _ = scope.implied_policies.insert(rest.to_owned()),
                "always-pulled" => _ = scope.always_pulled.insert(rest.to_owned()),

                // A service, and the image from a registry that it runs instead of a built one.
                "published" => scope.registry_images.extend(pair()),
                // A service, and JSON with its labels and other details for Docker's API.
                "describe" => scope.descriptions.extend(pair()),
                _ => {}
            }
        }
        scope
    }

    /// Returns the content of the file `.scope`. Each line is a keyword, followed by its arguments,
    /// like `only web`.
    pub fn serialize(&self) -> String {
        let mut text = String::new();

        // Sets of service, network or volume names get one line for each name.
        let sets = [
            ("only", &self.only),
            ("named", &self.named),
            // Services to keep even if the script does not declare them.
            ("stay", &self.kept_if_undeclared),
            ("remove", &self.removed),
            ("implied-policy", &self.implied_policies),
            ("always-pulled", &self.always_pulled),
            ("network", &self.networks),
            ("volume", &self.volumes),
            ("external", &self.external_volumes),
            // Host names, paths or volumes that both production and staging may use.
            ("share", &self.shared),
        ];
        for (keyword, names) in sets {
            text.extend(names.iter().map(|name| format!("{keyword} {name}\n")));
        }

        // Boolean options get a line without arguments if they are set.
        let flags = [
            // Do not wait for dependencies.
            ("ignore-order\n", self.ignores_order),
            // Do not look up the tags of running images again.
            ("keep-images\n", self.keeps_images),
            // `disco restart`: containers keep the files that they have written.
            ("keep-containers\n", self.keeps_containers),
            // The project's files refer to its own address, as `DEPLOY_URL` or `DEPLOY_DOMAIN`.
            ("knows-address\n", self.uses_deploy_url),
            ("add-dependencies\n", self.adds_dependencies),
            ("add-protection\n", self.adds_protection),
            ("only-planned\n", self.is_only_planned),
            ("reset-options\n", self.resets_options),
        ];
        for (line, is_set) in flags {
            if is_set {
                text.push_str(line);
            }
        }

        text.extend(self.pull_policies.iter().map(|(image, policy)| match policy {
            PullPolicy::Always => format!("pull-always {image}\n"),
            PullPolicy::Missing => format!("pull-missing {image}\n"),
            PullPolicy::Never => format!("pull-never {image}\n"),
        }));
        text.extend(
            self.private_volumes.iter().map(|(name, key)| format!("private {name} {key}\n")),
        );
        text.extend(self.secret_keys.iter().map(|(name, key)| format!("secret {name} {key}\n")));
        // If this is a staging copy of the project `blog`, write `production blog`.
        text.extend(self.production.iter().map(|name| format!("production {name}\n")));
        text.extend(self.production_stack.iter().map(|name| format!("production-stack {name}\n")));
        // A service may run an image that is published in a registry, instead of being built.
        text.extend(
            self.registry_images.iter().map(|(name, image)| format!("published {name} {image}\n")),
        );
        text.extend(
            // Extra facts that Disco's Docker-compatible API reports about a service, such as its
            // labels.
            self.descriptions.iter().map(|(name, json)| format!("describe {name} {json}\n")),
        );
        text
    }

    /// Keeps the cluster from checking that the services find their volumes and secrets, and neither
    /// lock visitors out nor open a site, for a plan that is never deployed.
    pub fn skip_deploy_checks(&mut self) {
        self.adds_protection = true;
        self.is_only_planned = true;
        self.secret_keys.clear();
        self.external_volumes.clear();
        self.private_volumes.clear();
    }

    /// Returns the pull policy for `image`. A policy for all images overrides the image's own.
    pub fn pull_policy(&self, image: &str) -> Option<PullPolicy> {
        self.pull_policies.get(ALL_IMAGES).or(self.pull_policies.get(image)).copied()
    }

    /// Returns the policy that the Compose files give `image`, from the `text` of a scope. The
    /// status needs it for every service, so this does not parse the rest.
    pub fn written_policy(text: &str, image: &str) -> Option<PullPolicy> {
        let lines = text.lines().take_while(|line| !line.starts_with("describe "));
        let mut policy = None;
        for keyword in lines.filter_map(|line| line.strip_suffix(image)) {
            match keyword {
                "implied-policy " => return None,
                "pull-missing " => policy = Some(PullPolicy::Missing),
                "pull-never " => policy = Some(PullPolicy::Never),
                _ => {}
            }
        }
        policy
    }

    /// Returns whether a deployed service that is missing from the new declaration stays as it is,
    /// rather than being removed. It stays if the apply is limited to certain services and does not
    /// remove this one, or if `kept_if_undeclared` lists it.
    pub fn keeps_undeclared(&self, service: &str) -> bool {
        !self.only.is_empty() && !self.removed.contains(service)
            || self.kept_if_undeclared.contains(service)
    }

    /// Limits `services` to those that the user has selected, as in `disco up web`, so that the
    /// images and files of the others are not needed. Returns the names of the dropped services. An
    /// empty selection means all services.
    pub fn retain_selected(
        &self,
        services: &mut BTreeMap<String, ServiceSpec>,
    ) -> BTreeSet<String> {
        // `self.only` has the services that the user has named. `selected` adds their dependencies,
        // if the deploy includes those.
        let selected = self.selected_services(services);
        let left_out = services
            .extract_if(.., |name, _| !selected.is_empty() && !selected.contains(name))
            .map(|(name, _)| name)
            .collect();

        // The user has asked not to wait for dependencies.
        if self.ignores_order {
            for spec in services.values_mut() {
                // `after` lists the services that must start first. Wait only for those that the
                // user has named.
                let is_selected = |name: &String, _: &mut WaitCondition| self.only.contains(name);
                if let Some(after) = &mut spec.after {
                    after.retain(is_selected);
                }
                spec.after.take_if(|after| after.is_empty());
                // Do not restart this service when one of its dependencies restarts.
                spec.restart_with = None;
            }
        }
        left_out
    }

    /// Returns the services that the user has named. If the deploy includes dependencies, also
    /// returns all services that those depend on, directly or indirectly.
    fn selected_services(&self, services: &BTreeMap<String, ServiceSpec>) -> BTreeSet<String> {
        let mut selected = self.only.clone();
        if !self.adds_dependencies {
            return selected;
        }

        let mut unvisited = Vec::from_iter(self.only.iter().map(String::as_str));
        while let Some(name) = unvisited.pop() {
            let Some(spec) = services.get(name) else { continue };
            // A service depends on those that must start before it, and on those whose restart also
            // restarts it.
            let restart_triggers = spec.restart_with.iter().flatten().map(String::as_str);
            for dependency in spec.start_dependencies().chain(restart_triggers) {
                let is_new = selected.insert(dependency.to_owned());
                if is_new {
                    unvisited.push(dependency);
                }
            }
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projects::script::ModuleSet;

    #[test]
    fn a_scope_is_read_as_it_was_written_but_only_from_level_9_on() {
        let one = |name: &str| BTreeSet::from([name.to_owned()]);
        let descriptions = [("web".to_owned(), r#"{"name": "a b"}"#.to_owned())].into();
        let only = one("web");
        let stay = one("db");
        let networks = one("proxy");
        let volumes = one("media");
        let scope = VersionScope {
            only,
            named: one("web"),
            kept_if_undeclared: stay,
            removed: one("old"),
            production: Some("/".into()),
            production_stack: Some("shop".into()),
            shared: one("/srv/a b"),
            uses_deploy_url: true,
            adds_dependencies: true,
            adds_protection: true,
            is_only_planned: true,
            ignores_order: true,
            keeps_images: true,
            keeps_containers: true,
            pull_policies: [("a:1".into(), PullPolicy::Missing), ("b".into(), PullPolicy::Never)]
                .into(),
            implied_policies: one("b"),
            always_pulled: one("web"),
            registry_images: [("web".into(), "a:1".into())].into(),
            networks,
            volumes,
            external_volumes: one("media"),
            private_volumes: [("shop-data".into(), "data".into())].into(),
            secret_keys: [("key_v2".into(), "key".into())].into(),
            resets_options: true,
            descriptions,
        };
        let written =
            ["a:1", "b", "1"].map(|it| VersionScope::written_policy(&scope.serialize(), it));
        assert_eq!(written, [Some(PullPolicy::Missing), None, None]);
        let set = ModuleSet {
            files: [(MODULE.to_owned(), scope.serialize() + "newer words\n")].into(),
            ..ModuleSet::default()
        };
        assert_eq!(set.scope(), VersionScope::default());
        assert_eq!(ModuleSet { feature_level: Some(9), ..set }.scope(), scope);
    }
}
