//! A draft is a deployment of a project that has not been sent to the cluster yet.
//!
//! It has the project's modules (its scripts and Compose files), a list of the local files that its
//! services mount, and a scope. The scope says which services the command has selected, and with
//! which flags, as in `disco up --no-deps web`.

use super::Modules;
use crate::{
    folder::origin::Origin,
    terminal::{names, out::Out, text::plain},
};
use disco_compose::{
    ServiceImage, Stack, mounts_of,
    stored::{Findings, Manifest},
};
use disco_model::{
    base::digest::Digest,
    projects::{
        plan_line::PlannedChange,
        project::ProjectName,
        scope::{self, VersionScope},
    },
    volumes::local_files::{FileList, LIST},
};
use proto::v1;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Default)]
pub struct Draft {
    pub modules: Modules,
    pub scope: VersionScope,
    pub files: FileList,
    /// The fingerprints of the folder's own files, for the paths whose upload keeps deployed ones.
    pub own_fingerprints: BTreeMap<String, Digest>,
    /// Plan entries for the files that the uploads delete, keep or leave out.
    pub file_notes: Vec<PlannedChange>,
    /// The stacks that have already been adjusted to their record of a migration from Docker, by
    /// `TakenOver::adjust_draft`.
    pub taken_over: BTreeSet<String>,
    /// The paths of `--send-files`.
    pub sent_paths: Vec<String>,
    /// Set if the user explicitly asks for builds, which then run even if no file has changed.
    pub requested_build: Option<BuildFlags>,
    /// The services that get new anonymous volumes.
    pub renewed: BTreeSet<String>,
    /// What the version records about this folder. It is complete just before the version is sent.
    pub origin: Origin,
}

/// The `--pull` and `--no-cache` of one command. They are kept apart from the build's options,
/// because changed options give the image another name.
#[derive(Clone, Copy, Default)]
pub struct BuildFlags {
    pub pull: bool,
    pub no_cache: bool,
}

impl Draft {
    pub fn new(modules: Modules) -> Draft {
        Draft { scope: modules.file_scope.clone(), modules, ..Draft::default() }
    }

    /// Limits the draft to the named services, leaving other services unchanged. The services whose
    /// mounts they share are always selected too. `with_dependencies` also selects the services
    /// that they wait for.
    pub fn choose(&mut self, names: impl IntoIterator<Item = String>, with_dependencies: bool) {
        let mut pending = Vec::from_iter(names);
        let mut chosen = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if let Some(needs) = self.modules.needs.get(&name)
                && !chosen.contains(&name)
            {
                let after = needs.after.iter().filter(|dependency| {
                    with_dependencies && self.modules.needs.contains_key(*dependency)
                });
                pending.extend(after.chain(&needs.mounts_of).cloned());
            }
            chosen.insert(name);
        }
        self.scope.only = chosen;
        self.scope.ignores_order = !with_dependencies;
    }

    /// Whether applying this draft affects `service`: it is among the selected services, or there
    /// is no selection and the service is not excluded.
    pub fn concerns(&self, service: &str) -> bool {
        if self.scope.only.is_empty() {
            !self.scope.kept_if_undeclared.contains(service)
        } else {
            self.scope.only.contains(service)
        }
    }

    /// Returns whether the Compose files still have `service` although this call does not select
    /// it, because its profile is inactive or it comes from a file of an earlier `-f`.
    pub fn is_unselected(&self, service: &str) -> bool {
        if self.modules.stack_services.contains_key(service) {
            !self.modules.needs.contains_key(service)
        } else {
            self.unread_file_of(service).is_some()
        }
    }

    /// If `-f` has added `service` from a file that this call does not read, returns that file.
    pub fn unread_file_of(&self, service: &str) -> Option<&String> {
        let files = self.origin.added_services.as_ref()?.get(service)?;
        files.iter().find(|file| !self.modules.sources.files.contains_key(*file))
    }

    /// Names each deployed service that stays although no Compose file of this call has it.
    pub fn warn_of_kept_orphans(&self, out: Out) {
        let kept = self.scope.kept_if_undeclared.iter();
        for service in kept.filter(|name| !self.modules.stack_services.contains_key(*name)) {
            let name = names::shown(service);
            out.say(match self.unread_file_of(service) {
                Some(file) => plain(&format!(
                    "keeping {name}, which came from {file}; `disco down {name}` removes it"
                )),
                None => format!(
                    "warning: the Compose file has no service for {name}; `disco up \
                     --remove-orphans` removes it"
                ),
            });
        }
    }

    /// Returns the images of the services that this draft starts.
    pub fn images_of_selected_services(&self) -> impl Iterator<Item = &ServiceImage> {
        self.modules.images().filter(|one| {
            self.modules.needs.contains_key(&one.service) && self.concerns(&one.service)
        })
    }

    /// Whether the service's image comes from a `build`, and not from a registry.
    pub fn is_built(&self, service: &str) -> bool {
        self.modules.needs.get(service).is_some_and(|needs| needs.builds)
            && !self.scope.registry_images.contains_key(service)
    }

    /// Whether a flag or `pull_policy: build` runs the builder even for unchanged sources.
    pub fn forces_build(&self, image: &str) -> bool {
        let mut forced = self.images_of_selected_services().filter(|one| one.is_always_built);
        self.requested_build.is_some()
            || forced.any(|one| self.modules.name_of_build(one).is_some_and(|name| name == image))
    }

    /// Returns the relative paths, like `./src`, that are mounted wherever the locally built
    /// `image` runs. An edit under such a path reaches the containers without a rebuild.
    pub fn paths_mounted_by_all_users(&self, image: &str) -> BTreeSet<&str> {
        let users_of_image = self
            .images_of_selected_services()
            .filter(|user| self.modules.name_of_build(user).is_some_and(|name| name == image));
        let paths_per_service =
            users_of_image.map(|user| self.relative_mount_sources(&user.service));

        // Intersect the sets, because a service that lacks the mount would still need the rebuild.
        paths_per_service.reduce(|common, paths| &common & &paths).unwrap_or_default()
    }

    /// Returns the sources of the service's bind mounts that are relative paths, like `./src`.
    fn relative_mount_sources(&self, service: &str) -> BTreeSet<&str> {
        let services = self.modules.stacks.iter().flat_map(|stack| &stack.services);
        let matching = services.filter(|(name, _)| name == service);
        let mounts = matching.flat_map(|(_, options)| mounts_of(options));
        mounts.map(|(source, _)| source).filter(|source| source.starts_with('.')).collect()
    }

    /// Returns the security settings of the selected services that Disco cannot enforce, such as a
    /// custom seccomp profile. Each item has the service's name and a message.
    pub fn unprotected(&self) -> impl Iterator<Item = &(String, String)> {
        self.modules.unprotected.iter().filter(|(service, _)| self.concerns(service))
    }

    /// Returns the secrets of the selected services, and those that every deploy needs.
    pub fn secrets(&self) -> BTreeMap<String, Vec<u8>> {
        let needs = || self.scope.only.iter().filter_map(|name| self.modules.needs.get(name));
        let mut secrets = self.modules.secrets.clone();
        if !self.scope.only.is_empty() {
            let common =
                BTreeSet::from_iter(self.modules.stacks.iter().flat_map(Stack::common_secrets));
            let is_needed = |name: &String| {
                common.contains(name) || needs().any(|needs| needs.secrets.contains(name))
            };
            // The cluster must save a value that a CI run replaces along with the new value.
            let entries = self.modules.variables.entries.iter();
            let sent = entries.filter(|entry| entry.secret().is_some_and(&is_needed));
            let replaced = sent.flat_map(|entry| &entry.replaced).filter_map(|old| old.secret());
            let replaced = BTreeSet::from_iter(replaced);
            secrets.retain(|name, _| is_needed(name) || replaced.contains(name));
        }
        secrets
    }

    /// Returns the findings about the variables of the selected services.
    pub fn variables(&self) -> Findings {
        let mut findings = self.modules.variables.clone();
        if !self.scope.only.is_empty() {
            let secrets = self.secrets();
            self.modules
                .known
                .narrow(&mut findings, &self.scope.only, |name| secrets.contains_key(name));
        }
        findings
    }

    /// Returns the list of Compose variables that the cluster stores with this version. It does not
    /// contain their values.
    pub fn manifest(&self) -> Manifest {
        let secrets = self.secrets();
        let is_sent = |name: &String| secrets.contains_key(name);
        let kept_services = self.scope.kept_if_undeclared.clone();
        let findings = Findings { kept_services, ..self.variables() };
        self.modules.known.next_manifest(&findings, self.scope.only.is_empty(), is_sent)
    }

    /// Builds the request that asks the cluster what deploying this draft would change.
    pub fn request(&self, project: &ProjectName) -> v1::PlanRequest {
        let to_request_secret = |(name, value): (String, Vec<u8>)| {
            let stack = self.modules.secret_owners.get(&name).cloned().unwrap_or_default();

            // A secret may be built from variables, like a URL that contains `$PASSWORD`. The
            // cluster is told where in the value each variable is.
            let variable_positions = self.modules.composition(&name).unwrap_or_default();
            v1::StackSecret { stack, composition: variable_positions, name, value }
        };

        // Send the scope and the file list as two generated modules, rather than as fields of the
        // request. That way, even a cluster on an older release stores them with the deployment.
        let generated =
            [(scope::MODULE.into(), self.scope.serialize()), (LIST.into(), self.files.serialize())];
        let generated = generated.into_iter().filter(|(_, text)| !text.is_empty());
        v1::PlanRequest {
            files: self.modules.texts.clone().into_iter().chain(generated).collect(),
            secrets: self.secrets().into_iter().map(to_request_secret).collect(),
            project: project.name().to_owned(),
            ..Default::default()
        }
    }
}
