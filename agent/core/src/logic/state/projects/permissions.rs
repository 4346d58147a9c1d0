//! Limits what a project may do if it was deployed with a *deploy certificate*.
//!
//! Such a certificate is meant for automated deploys, for example from CI. Unlike an
//! administrator's, it has only a chosen set of `Permissions`. They limit the project's script,
//! cluster.js, and the hooks (callbacks) that the script defines.

use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::cow_arc::CowArc,
    network::public::PublicName,
    projects::{
        permissions::{Permission, Permissions, only_deploys},
        project::ProjectName,
        script::Declaration,
    },
    services::service::ServiceSpec,
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the permissions that limit the project's current version, because a deploy
    /// certificate has applied it. `None` means no limits.
    pub(crate) fn permissions_of(&self, project: &ProjectName) -> Option<Permissions> {
        self.script_of(project)?.permissions()
    }

    /// Checks that a declaration stays within the `permissions` of the deploy certificate that has
    /// applied it. `is_admin_rollback` says that an administrator is rolling back to this version.
    ///
    /// # Errors
    /// Returns a message that names what the certificate may not do.
    pub(super) fn check_permissions(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        permissions: Permissions,
        is_admin_rollback: bool,
    ) -> Result<(), String> {
        for (name, spec) in &declaration.services {
            self.check_permissions_of_service(project, name, spec, permissions)?;

            // A certificate must not replace a running service that has privileges which the
            // certificate lacks. An administrator who rolls back may do so.
            if !is_admin_rollback {
                self.check_may_replace(project, name, permissions)?;
            }
        }

        self.check_permissions_for_options(project, declaration, permissions)?;
        // Cloud disks cost money, so no deploy certificate may add or enlarge one.
        self.check_adds_no_disk(declaration)
    }

    /// Checks that the `permissions` cover what the declaration changes besides services: the
    /// cluster's settings, its build options, and where backups are stored.
    ///
    /// Options for the whole cluster come from its default project, called the first project.
    /// `self.script` is that project's record.
    fn check_permissions_for_options(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        permissions: Permissions,
    ) -> Result<(), String> {
        // Compute the settings that would result, and see whether they differ from the current
        // ones.
        if self.with_settings(&declaration.settings)? != self.settings {
            permissions
                .require(Permission::Cluster, || "init() changes options of the cluster".into())?;
        }
        if project.is_first() && declaration.builds != self.script.builds {
            permissions.require(Permission::Cluster, || {
                "cluster.builds() changes how nodes build".into()
            })?;
        }

        // The first project's bucket gets the backup of the whole cluster.
        let [current, new] = [&self.script.backups, &declaration.backups]
            .map(|backups| backups.as_ref().and_then(|options| options.bucket.as_ref()));
        if project.is_first() && new != current {
            permissions.require(Permission::Cluster, || {
                "cluster.backups() changes where the cluster's backup goes".into()
            })?;
        }
        let folder =
            self.script_of(project).and_then(|script| script.backups.as_ref()?.folder.as_ref());
        if declaration.backups_folder().is_some_and(|new| Some(new) != folder) {
            permissions.require(Permission::Node, || {
                "cluster.backups() writes to a folder of the nodes".into()
            })?;
        }
        Ok(())
    }

    /// Checks that a deploy certificate's declaration adds no cloud disk, and enlarges none. Disks
    /// cost money, so only an administrator may do that.
    pub(crate) fn check_adds_no_disk(&self, declared: &Declaration) -> Result<(), String> {
        let current_gib =
            |name: &str| self.declared_disk(name).max(self.disk_of(name).map(|disk| disk.gib));
        let is_new_or_larger =
            |name: &str, gib| current_gib(name).is_none_or(|current| gib > current);
        let mut declared_disks = declared.backups.iter().flat_map(|options| &options.disks);
        match declared_disks.find(|(name, gib)| is_new_or_larger(name, **gib)) {
            Some((name, _)) => Err(format!(
                "volume `{name}`: a deploy certificate may not add a `disk` or enlarge one; ask \
                 an administrator"
            )),
            None => Ok(()),
        }
    }

    /// Creates or changes a service at the request of a hook, which is a callback in the project's
    /// script. Refuses what the script would not be allowed to deploy.
    pub(in crate::logic::state) fn service_set_by_script(
        &mut self,
        project: &ProjectName,
        name: String,
        spec: ServiceSpec,
    ) -> CommandOutcome {
        if let Err(reason) = self.check_is_no_preview(project, "whose hooks cannot set services") {
            return CommandOutcome::refused("denied", reason);
        }
        // The service must not use a host name, path or volume of another environment of the app.
        if let Some(version) = self.script_of(project).and_then(|script| script.current())
            && let Err(reason) =
                self.check_separation(project, version, &[(name.clone(), spec.clone())].into())
        {
            return CommandOutcome::refused("denied", reason);
        }

        // After an automatic rollback, the restored version's hooks run again. They must not start
        // an old image on data that a newer image may have changed.
        let is_rolled_back = self.script_of(project).is_some_and(|script| script.failed.is_some());
        if let Some(volume) = self.changed_volumes(&name, &spec).first()
            && is_rolled_back
            && self.has_run_before(&name, &spec)
        {
            return CommandOutcome::refused(
                "stale",
                format!("a newer image of service `{name}` has run on the volume {volume}"),
            );
        }

        let Some(permissions) = self.permissions_of(project) else {
            return self.service_set(project, name, spec);
        };
        if let Err(reason) = self
            .check_permissions_of_service(project, &name, &spec, permissions)
            .and_then(|()| self.check_may_replace(project, &name, permissions))
        {
            return CommandOutcome::refused("denied", reason);
        }
        let outcome = self.service_set(project, name, spec);
        self.forbid_rollbacks_beyond_permissions(project, permissions);
        outcome
    }

    /// Checks that a deploy certificate with these `permissions` may declare the service `name`
    /// with `spec`. Besides the spec itself, this covers the network that it joins and the public
    /// hosts that it takes.
    fn check_permissions_of_service(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
        permissions: Permissions,
    ) -> Result<(), String> {
        let current = self.services.get(name).map(|service| service.spec());
        // A service may stand for an address outside the cluster. Keeping the address that it
        // already has needs no permission.
        let current_external_address = current.and_then(|current| current.external.as_deref());
        permissions.check_service(name, spec, current_external_address)?;

        // A service that joins another's network namespace gets all of its access, and that
        // service's current tasks may have been deployed by an administrator.
        if let Some(owner) = spec.network_owner()
            && current.and_then(ServiceSpec::network_owner) != Some(owner)
        {
            let owner_tasks = self.tasks_of(owner).filter(|task| task.should_run);
            for owner_spec in owner_tasks.filter_map(|task| self.spec_of(task)) {
                permissions.check_service(owner, owner_spec, None)?;
            }
        }

        // If another project serves `shop.example`, a new public name like `shop.example/api` could
        // take that project's traffic.
        let short_name = project.short_name(name);
        for new in public_names(spec) {
            let has_it_already = current.into_iter().flat_map(public_names).any(|old| old == new);
            if !has_it_already && self.is_host_of_other_project(project, new) {
                permissions.require(Permission::Projects, || {
                    format!(
                        "service `{short_name}` is public at {new}, on a host of another project"
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Whether a service outside of `project` is public at the same host as `name`. The addresses
    /// of webhooks do not count, on either side.
    fn is_host_of_other_project(&self, project: &ProjectName, name: &PublicName) -> bool {
        let other_services = self.services.values().filter(|other| !project.owns(&other.name));
        let mut taken_names = other_services.flat_map(|other| public_names(other.spec()));
        taken_names
            .any(|taken| taken.host == name.host && !taken.is_webhook() && !name.is_webhook())
    }

    /// Checks that a deploy certificate with these `permissions` may change the existing service
    /// `name`. It may not if the service or one of its tasks has privileges that the certificate
    /// lacks.
    fn check_may_replace(
        &self,
        project: &ProjectName,
        name: &str,
        permissions: Permissions,
    ) -> Result<(), String> {
        let Some(service) = self.services.get(name) else { return Ok(()) };
        let short_name = project.short_name(name);

        // Tasks count too, because old tasks stay if the update stops, and would start again with
        // secrets that the certificate has chosen.
        let specs_of_tasks =
            self.tasks_of(name).filter_map(|task| service.specs.get(&task.version));
        let mut in_use = specs_of_tasks.map(CowArc::as_ref).chain([service.spec()]);
        if let Some((permission, privilege)) =
            in_use.find_map(|spec| permissions.first_forbidden_privilege(spec))
        {
            return Err(permission.missing(&format!(
                "this changes service `{short_name}`, which at present {privilege}"
            )));
        }
        Ok(())
    }

    /// Prevents a rollback of the project's services that have a stored spec beyond these
    /// `permissions`. Otherwise a deploy certificate could gain permissions through a rollback, for
    /// example after an update that fails on purpose.
    pub(super) fn forbid_rollbacks_beyond_permissions(
        &mut self,
        project: &ProjectName,
        permissions: Permissions,
    ) {
        let is_beyond = |name: &str, spec: &ServiceSpec| {
            permissions.check_service(name, spec, spec.external.as_deref()).is_err()
        };
        let services = self.services.iter().filter(|(name, _)| project.owns(name));
        let names = services
            .filter(|(name, service)| service.specs.values().any(|spec| is_beyond(name, spec)))
            .map(|(name, _)| name.clone());
        for name in names.collect::<Vec<_>>() {
            self.forget_earlier_versions(&name);
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the spec that a node gets for a task of this service. Drops its `oom_score_adj` if
    /// the project's permissions do not allow that value.
    pub(in crate::logic::state) fn permitted_spec(
        &self,
        service: &str,
        mut spec: CowArc<ServiceSpec>,
    ) -> CowArc<ServiceSpec> {
        let permissions = self.permissions_of(&ProjectName::from_full_name(service));
        if permissions.is_some_and(|permissions| permissions.ignores_oom_score(&spec))
            && let Some(options) = spec.container_options_mut()
        {
            options.oom_score_adj = None;
        }
        spec
    }

    /// Checks that a deploy certificate for `project` may restart the service `name`, or run
    /// programs in it. The service must belong to the project, and must not be an image build.
    ///
    /// If the certificate is limited to certain `permissions`, these must also suffice to deploy
    /// the service. `None` means that there is no such limit.
    pub(crate) fn check_may_operate(
        &self,
        project: &ProjectName,
        name: &str,
        permissions: Option<Permissions>,
    ) -> Result<(), String> {
        // A service that joins another's network namespace gets all of its access, so check both.
        let owners = self.running_specs(name).filter_map(ServiceSpec::network_owner);
        for name in [name].into_iter().chain(owners) {
            // Image builds run as services that only the cluster itself can create.
            let is_image_build = self.running_specs(name).any(|spec| spec.builds_on.is_some());
            if !project.owns(name) || is_image_build {
                // The message says that this needs an administrator's login.
                return Err(only_deploys(project));
            }
            if let Some(permissions) = permissions {
                for spec in self.running_specs(name) {
                    // A service may stand for an address outside the cluster. Only a new address
                    // can need a permission, so pass this one as the address that is deployed.
                    let external_address = spec.external.as_deref();
                    permissions.check_service(name, spec, external_address)?;
                }
            }
        }
        Ok(())
    }

    /// The current spec of a service, and the specs of those of its tasks that may still run.
    fn running_specs<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ServiceSpec> {
        let current = self.services.get(name).map(|service| service.spec());
        let running =
            self.tasks_of(name).filter(|task| task.should_run || !task.last_report.state.ended());
        current.into_iter().chain(running.filter_map(|task| self.spec_of(task)))
    }
}

fn public_names(spec: &ServiceSpec) -> impl Iterator<Item = &PublicName> {
    spec.public.iter().flat_map(|public| &public.names)
}
