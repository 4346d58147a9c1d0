//! Completes a deploy with what only the cluster knows, such as the resources of other projects.
//!
//! Each deploy stores a *version* of its project (a `ModuleSet`). The version's *scope* holds the
//! deploy's options, such as the selected services and the `external` networks and volumes.

use super::environments::{ClaimRules, project_in_message};
use crate::logic::{levels, state::State};
use disco_model::{
    base::{per_node, shell},
    projects::{
        claim::{Claim, have_same_short_name},
        permissions::{Permission, Permissions},
        project::ProjectName,
        scope::{UntouchedServices, VersionScope},
        script::{Declaration, ModuleSet},
        site::move_site,
        version::StackSecret,
    },
    services::{container::MountSource, service::ServiceSpec, service_record::ServiceRecord},
};
use std::collections::BTreeMap;

/// Returns the volumes that `spec` mounts, by the names under which their options are declared.
fn named_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.container.iter().flat_map(|container| &container.mounts);
    mounts.filter_map(|mount| mount.source.volume()).map(per_node::declared_name)
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Completes the `declaration` that the script of `version` has produced, with what only the
    /// cluster knows: shared networks and volumes, the services that a partial deploy skips,
    /// uploaded files, and public names. `permissions` are those with which the script has run.
    pub fn complete_version(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        permissions: Option<Permissions>,
        declaration: &mut Declaration,
    ) {
        let scope = version.scope();
        // Connect the `external` networks and volumes to those of other projects. The rules keep a
        // staging project away from production's volumes.
        let environment_rules = self.claim_rules(project, version, &declaration.services);
        self.share_with_projects(project, &scope, &environment_rules, permissions, declaration);

        self.add_image_volumes_on_devices(project, version, declaration);

        // A partial deploy skips some services, which the declaration calls untouched. Include them
        // for now, because the other services may share folders with them.
        let skipped = self.untouched_services(project, version, &scope, declaration);
        let kept = skipped
            .iter()
            .filter(|(name, _)| scope.kept_if_undeclared.contains(&*project.short_name(name)));
        self.inherit_options_of_kept_volumes(project, kept.map(|(_, spec)| spec), declaration);
        declaration.services.extend(skipped.clone());
        declaration.apply_volume_defaults(project);
        self.complete_storage(project, version, declaration);
        self.assign_public_names(project, version, &scope, declaration);
        // Drop the options that Disco did not have when the version was stored. Otherwise an
        // upgrade of Disco would change the specs, and restart the services.
        self.remove_features_newer_than(version, declaration);

        // Put the skipped services back as they were, because the steps above may have altered
        // them.
        let is_partial = !scope.only.is_empty() || !skipped.is_empty();
        declaration.untouched = is_partial.then(|| skipped.keys().cloned().collect());
        declaration.services.extend(skipped);
        // Add the backup options that the script does not state itself, such as default schedules.
        self.complete_backups(project, version, declaration);
    }

    /// Copies into `declaration` the current options of the volumes that only the `kept` services
    /// mount. A Compose file declares no options for the volumes of an inactive profile, which
    /// would otherwise lose their backups, mirrors and sizes.
    fn inherit_options_of_kept_volumes<'a>(
        &self,
        project: &ProjectName,
        kept: impl Iterator<Item = &'a ServiceSpec>,
        declaration: &mut Declaration,
    ) {
        let Some(current) = self.backup_options(project) else { return };
        let declared = Vec::from_iter(declaration.services.values().flat_map(named_volumes));
        for volume in kept.flat_map(named_volumes).filter(|volume| !declared.contains(volume)) {
            let backups = &mut declaration.backups;
            if let Some(options) = current.volumes.get(volume) {
                let volumes = &mut backups.get_or_insert_default().volumes;
                volumes.entry(volume.into()).or_insert_with(|| options.clone());
            }
            if let Some(size) = current.sizes.get(volume) {
                backups.get_or_insert_default().sizes.entry(volume.into()).or_insert(*size);
            }
            if let Some(size) = current.disks.get(volume) {
                backups.get_or_insert_default().disks.entry(volume.into()).or_insert(*size);
            }
        }
    }

    /// Removes from `declaration` the features that Disco did not have yet when `version` was
    /// stored. The version then declares the same specs after an upgrade as before, so nothing
    /// restarts.
    fn remove_features_newer_than(&self, version: &ModuleSet, declaration: &mut Declaration) {
        // Before containers could have static IP addresses, Disco dropped the DNS servers that
        // pointed to such an address.
        let predates_fixed_addresses = version.feature_level < Some(levels::FIXED_ADDRESSES);
        if predates_fixed_addresses {
            remove_fixed_name_servers(declaration);
        }
        for (name, spec) in &mut declaration.services {
            self.clear_options_newer_than_version(Some(version), spec);
            self.keep_older_restart_policy(name, spec);
        }
    }

    /// Adds to `declaration` the cluster's backup bucket, the files that are already uploaded, and
    /// the folders that services share.
    fn complete_storage(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &mut Declaration,
    ) {
        // A dry run does not store its version, which therefore has the id 0.
        let is_dry_run = version.version == 0;
        self.complete_declaration(project, declaration, is_dry_run);
        // Uploading a folder can delete files in a volume. `disco restart` must not do so, because
        // it asks the user for no confirmation. If `version` comes from that command, mark its
        // uploads as not allowed to delete.
        self.mark_restart_uploads(project, version, declaration);
    }

    /// Replaces the host names under which the services in `declaration` are served to the public,
    /// if the project is deployed from git.
    ///
    /// A preview, which is a temporary copy of an app for one git branch, gets names of its own.
    /// Any other such project gets the host name that the user has passed to `cluster.deploy()`, if
    /// any.
    fn assign_public_names(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        scope: &VersionScope,
        declaration: &mut Declaration,
    ) {
        if let Some(preview_settings) = self.preview_site(project) {
            // `confine` replaces production's host names and ports with the preview's. If the
            // project reads its own URL from the variable `DEPLOY_URL`, its main host name must
            // match that URL.
            preview_settings.confine(declaration, scope.uses_deploy_url);
            return;
        }
        let Some(configured_host) = self.deploy_public_name(project) else { return };
        // Old Disco releases gave the configured host only to git commits, not to manual deploys. A
        // manual deploy from such a release keeps its host names. `ENVIRONMENTS` is the first
        // feature level with the new rule.
        let is_from_old_release = version.feature_level < Some(levels::ENVIRONMENTS);
        let is_manual_deploy = version.commit.is_none();
        if is_from_old_release && is_manual_deploy {
            return;
        }
        // For example, with the host `shop.test`, `api.example.org` becomes `api.shop.test`.
        move_site(&mut declaration.services, &configured_host);
    }

    /// Returns the existing services that deploying `version` leaves as they are, with their specs.
    /// For example, `disco up web` leaves all but `web`. If the version was deployed before,
    /// returns the specs that were recorded then.
    fn untouched_services(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        scope: &VersionScope,
        declaration: &Declaration,
    ) -> BTreeMap<String, ServiceSpec> {
        if let Some(untouched) = &version.untouched {
            return untouched.services.clone();
        }
        let is_untouched = |name: &String| {
            // Temporary services, such as those of one-off tasks, are not part of any deploy.
            let is_permanent = self.is_declared_by(project, name);
            let is_omitted = !declaration.services.contains_key(name);
            // A deploy removes a service that it omits, unless its scope says to keep it.
            is_permanent && is_omitted && scope.keeps_undeclared(&project.short_name(name))
        };
        let untouched = self.services_of(project).filter(|service| is_untouched(&service.name));
        untouched.map(|service| (service.name.clone(), service.spec().clone())).collect()
    }

    /// Returns a warning for each `external` network and volume of `version` that will not be
    /// shared with other projects, although the user probably expects that.
    pub(crate) fn sharing_warnings(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &Declaration,
    ) -> Vec<String> {
        let scope = version.scope();
        // A version has the permissions of the client that deployed it, or `None` if they are
        // unlimited. Without the permission `projects`, nothing is shared.
        let may_share = version.permissions.is_none_or(|granted| granted.has(Permission::Projects));
        if !may_share {
            let permission_warning = |name| {
                Permission::Projects
                    .missing(&format!("the external `{name}` is not shared with other projects"))
            };
            return scope.networks.iter().chain(&scope.volumes).map(permission_warning).collect();
        }
        // Otherwise, warn if another project keeps a network of the same name private. Also warn if
        // a volume will start empty although another project has one of that name, as when staging
        // is denied production's volume.
        let environment_rules = self.claim_rules(project, version, &declaration.services);
        let about_networks = scope
            .networks
            .iter()
            .filter_map(|network| self.private_network_warning(project, network));
        let about_volumes = scope
            .volumes
            .iter()
            .filter_map(|volume| self.empty_volume_warning(project, volume, &environment_rules));
        about_networks.chain(about_volumes).collect()
    }

    /// Returns a warning if another project has a private network with the name of this project's
    /// external `network`. The two are not connected.
    fn private_network_warning(&self, project: &ProjectName, network: &str) -> Option<String> {
        for service in self.services.values() {
            let other = ProjectName::from_full_name(&service.name);
            // The networks of the cluster's first project have no prefix, so they are shared
            // anyway.
            if other == *project || other.is_first() {
                continue;
            }
            if service.spec().network_names().any(|name| name == other.full_name(network)) {
                return Some(format!(
                    "project `{other}` has a network `{network}` of its own: to share it, declare \
                     it `external` in that project, and deploy that project again"
                ));
            }
        }
        None
    }

    /// Returns a warning if the project's external `volume` will start empty although other
    /// projects have volumes of that name: either several match, or the match belongs to another
    /// environment of the same app, such as production.
    fn empty_volume_warning(
        &self,
        project: &ProjectName,
        volume: &str,
        environment_rules: &ClaimRules,
    ) -> Option<String> {
        let own_name = project.full_name(volume);
        if self.volume(&own_name).is_some() {
            return None;
        }
        // Find the other projects' volumes of this name that the project may use. A staging project
        // may not use production's, unless a user has allowed that.
        let candidates = self.external_volume_candidates(&own_name, environment_rules);
        let reason = match candidates.len() {
            0 => {
                // Warn only if a volume of this name exists, and another environment of the app
                // owns or uses it. `holder` finds that environment.
                let other_volume = *self.volumes_with_same_docker_name(&own_name).first()?;
                let other_environment =
                    environment_rules.holder(&Claim::Volume(other_volume.into()))?;
                let holder = project_in_message(other_environment);
                let advice = environment_rules.how_to_share([other_volume]);
                format!("{holder} keeps its volume separate; {advice}")
            }
            // The project gets the only match, so its volume does not start empty.
            1 => return None,
            _ => format!("it could be {}", candidates.join(" or ")),
        };
        Some(format!("the external volume `{volume}` starts empty: {reason}"))
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Saves the specs and Compose secrets of the services that a partial deploy skips. They go
    /// into the project's current version, so that a rollback to that version can restore those
    /// services too. Call this when the version takes effect, before its secrets are set.
    pub(super) fn record_untouched(&mut self, project: &ProjectName, declaration: &Declaration) {
        let Some(names) = &declaration.untouched else { return };
        let services: BTreeMap<_, _> = names
            .iter()
            .filter_map(|name| Some((name.clone(), declaration.services.get(name)?.clone())))
            .collect();
        // Copy a secret with its encrypted value. One that is not from a Compose file has no
        // `stack`, and is left out.
        let compose_secret = |name: &str| {
            let stored = self.secret(project, name)?;
            Some((
                name.to_owned(),
                StackSecret {
                    stack: stored.stack()?.clone(),
                    value: stored.sealed.clone().into(),
                    composition: stored.composition.as_deref().cloned(),
                    plain_text: None,
                },
            ))
        };
        let secrets =
            services.values().flat_map(ServiceSpec::secrets).filter_map(compose_secret).collect();
        let Some(record) = self.script_mut(project) else { return };
        let current_id = record.version;
        if let Some(current) = record.versions.iter_mut().find(|it| it.version == current_id) {
            current.untouched = Some(Box::new(UntouchedServices { services, secrets }));
        }
    }

    /// Connects the declaration's `external` networks and volumes, which `scope` lists, to those of
    /// other projects. For example, if `shop` mounts the external volume `media`, and only `blog`
    /// has such a volume, the mount is changed from `shop/media` to `blog/media`.
    ///
    /// `separation` keeps a staging project from getting production's volume, and the reverse.
    /// `permissions` are those of the client that deploys. `None` stands for an administrator.
    fn share_with_projects(
        &self,
        project: &ProjectName,
        scope: &VersionScope,
        separation: &ClaimRules,
        permissions: Option<Permissions>,
        declaration: &mut Declaration,
    ) {
        // Without the permission `projects`, everything stays within the project.
        if permissions.is_some_and(|permissions| !permissions.has(Permission::Projects)) {
            return;
        }
        for spec in declaration.services.values_mut() {
            // A shared network has no project prefix: `shop/proxy` becomes `proxy`.
            spec.rename_networks(|network| {
                let shared = scope.networks.iter().find(|it| project.full_name(it) == network);
                shared.map_or(network, String::as_str).to_owned()
            });
            // An external volume is replaced only if exactly one volume of another project matches.
            for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
                if let MountSource::Volume(volume) = &mut mount.source
                    && scope.volumes.contains(&*project.short_name(volume))
                    && let [only_match] = self.external_volume_candidates(volume, separation)[..]
                {
                    *volume = only_match.to_owned();
                }
            }
        }
    }

    /// Checks that the `external` volume, which does not exist, may begin empty. Only staging and
    /// previews get such a volume of their own. `volume` is its full name in the project.
    pub(in crate::logic::state) fn check_external_may_be_new(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &Declaration,
        volume: &str,
    ) -> Result<(), String> {
        let environment_rules = self.claim_rules(project, version, &declaration.services);
        if environment_rules.is_staging() || self.preview_info(project).is_some() {
            return Ok(());
        }
        let name = project.short_name(volume);
        let may_share = version.permissions.is_none_or(|granted| granted.has(Permission::Projects));
        let candidates = self.external_volume_candidates(volume, &environment_rules);
        let reason = if !may_share {
            "is not in this project, and other projects need the permission `projects`".into()
        } else if candidates.is_empty() {
            "does not exist".into()
        } else {
            format!("could be {}", candidates.join(" or "))
        };
        Err(format!(
            "the external volume `{name}` {reason}; `disco volume ls` lists the volumes, and `disco \
             volume create {}` creates an empty one",
            shell::word(&volume)
        ))
    }

    /// Refuses a deploy that would silently cut a service off from a network or volume that it
    /// shares with another project.
    ///
    /// Sharing needs the permission `projects`. Suppose that an administrator has deployed the
    /// project, and a CI job without that permission then deploys the same files. The service would
    /// get a private network or volume instead of the shared one.
    pub(super) fn check_keeps_sharing(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &Declaration,
    ) -> Result<(), String> {
        let is_checked = self.is_loss_of_sharing_checked(project, version);
        // An administrator's version has `None` as its permissions, which allows everything.
        let may_share = version.permissions.is_none_or(|granted| granted.has(Permission::Projects));
        let scope = version.scope();
        let has_external_resources = !scope.networks.is_empty() || !scope.volumes.is_empty();
        if !is_checked || may_share || !has_external_resources {
            return Ok(());
        }

        // Find out what the same files would share if an administrator deployed them. Even then,
        // staging and production stay apart, which `environment_rules` ensures.
        let mut unrestricted = declaration.clone();
        let environment_rules = self.claim_rules(project, version, &declaration.services);
        let admin_permissions = None;
        self.share_with_projects(
            project,
            &scope,
            &environment_rules,
            admin_permissions,
            &mut unrestricted,
        );
        for (name, spec) in &unrestricted.services {
            if let Some((resource_kind, shared)) = self.first_shared_resource(project, spec) {
                return Err(Permission::Projects.missing(&format!(
                    "service `{}` would lose the {resource_kind} `{shared}`, which it shares with another \
                     project",
                    project.short_name(name)
                )));
            }
        }
        Ok(())
    }

    /// Whether a deploy of `version` may be refused for losing a shared network or volume. A dry
    /// run always may. A real deploy may once the whole cluster is upgraded to a release with this
    /// rule, unless it is an automatic rollback, which must go through.
    fn is_loss_of_sharing_checked(&self, project: &ProjectName, version: &ModuleSet) -> bool {
        // A dry run does not store its version, which therefore has the id 0.
        let is_dry_run = version.version == 0;
        // An automatic rollback records the version that it undoes in the project's field `failed`.
        let is_auto_rollback =
            self.script_of(project).is_some_and(|record| record.failed.is_some());
        is_dry_run || (self.allows(levels::KEPT_SHARING) && !is_auto_rollback)
    }

    /// Returns the first network or volume of `spec` that the project already shares with another
    /// project. The result has the word "network" or "volume", and the name.
    fn first_shared_resource<'a>(
        &self,
        project: &ProjectName,
        spec: &'a ServiceSpec,
    ) -> Option<(&'static str, &'a str)> {
        for network in spec.network_names().filter(|network| !project.owns(network)) {
            let is_member =
                |service: &&ServiceRecord| service.spec().network_names().any(|it| it == network);
            let members = || self.services.values().filter(is_member);
            let has_own_member = members().any(|service| project.owns(&service.name));
            let has_other_member = members().any(|service| !project.owns(&service.name));
            if has_own_member && has_other_member {
                return Some(("network", network));
            }
        }
        for volume in spec.container.as_ref()?.volumes().filter(|volume| !project.owns(volume)) {
            if self.users_of_volume(volume).any(|service| project.owns(service)) {
                return Some(("volume", volume));
            }
        }
        None
    }

    /// Returns the volumes of other projects that an `external` volume in a Compose file may refer
    /// to. `volume` is the full name that it would have in its own project. If several volumes
    /// match, this tries to narrow them down to one.
    fn external_volume_candidates(
        &self,
        volume: &str,
        environment_rules: &ClaimRules,
    ) -> Vec<&str> {
        let mut candidates = self.shareable_volumes_named_like(volume, environment_rules);

        // If the project already uses one of the candidates, it keeps that one.
        let project = ProjectName::from_full_name(volume);
        for used in self.services_of(&project).flat_map(|service| service.spec().stateful_mounts())
        {
            if let Some(candidate) = candidates.iter().find(|name| **name == used) {
                return vec![candidate];
            }
        }

        // If both `blog` and its staging copy `blog-test` have such a volume, choose that of
        // `blog`. So drop each candidate whose project is a staging copy of another candidate's
        // project.
        let owners: Vec<_> =
            candidates.iter().map(|name| ProjectName::from_full_name(name)).collect();
        candidates.retain(|name| {
            let production = self.production_of_project(&ProjectName::from_full_name(name));
            production.is_none_or(|production| !owners.contains(&production))
        });
        candidates
    }

    /// Returns the volumes of other projects that the external `volume` may be connected to.
    ///
    /// Suppose that the staging project `shop-test` asks for the external volume `data`. If the
    /// user has allowed it to share production's `shop/data`, that is the result. Otherwise the
    /// result is the volumes named `data` of unrelated applications, like `blog/data`.
    fn shareable_volumes_named_like(
        &self,
        volume: &str,
        environment_rules: &ClaimRules,
    ) -> Vec<&str> {
        // Find the other projects' volumes named `data`, and split off those of this app's other
        // environments, like `shop/data`. By default, an empty volume is substituted for those.
        let is_of_same_app = |name: &&str| environment_rules.substitutes_empty_volume(name);
        let (mut of_same_app, mut of_other_apps): (Vec<_>, Vec<_>) =
            self.volumes_with_same_docker_name(volume).into_iter().partition(is_of_same_app);
        // A volume of the same app counts only if a user has explicitly shared it, or if the
        // project uses it already.
        of_same_app.retain(|name| environment_rules.may_share(&Claim::Volume((*name).into())));
        // If the project has such a volume itself, it does not switch to an unrelated app's.
        let has_own_volume = self.volume(volume).is_some();
        if has_own_volume {
            of_other_apps.clear();
        }
        if of_same_app.is_empty() { of_other_apps } else { of_same_app }
    }

    /// Returns the named volumes of other projects that have the same name as `volume`, apart from
    /// the project prefix. `-` and `_` count as equal, so `blog/my_data` matches `shop/my-data`.
    fn volumes_with_same_docker_name(&self, volume: &str) -> Vec<&str> {
        // When a service mounts a project folder like `./data`, Disco stores the data in a volume.
        // Skip such volumes: under Docker they would be bind mounts, which an external volume
        // cannot refer to.
        let is_of_folder = |name: &str| {
            let project = ProjectName::from_full_name(name);
            self.local_volumes(&project)
                .keys()
                .any(|path| self.volume_of_path(&project, path) == name)
        };
        // Also skip names like `/srv/data`, which stand for bind-mounted host paths. And skip the
        // volumes of previews (temporary projects for one git branch), which are never shared.
        let is_namesake = |name: &&str| {
            *name != volume
                && !name.starts_with('/')
                && have_same_short_name(name, volume)
                && !is_of_folder(name)
                && !self.is_of_preview(name)
        };
        self.volumes().map(|(name, _)| name).filter(is_namesake).collect()
    }
}

/// Removes from the `dns` option of Compose services each name server that is the static IP address
/// of a declared service. Earlier releases did this, because such a server would not have answered
/// there. The versions that they stored must still produce the same specs.
fn remove_fixed_name_servers(declaration: &mut Declaration) {
    let fixed = declaration.services.values().flat_map(|spec| spec.fixed_addresses());
    let fixed: Vec<String> = fixed.map(|(_, address)| address.to_string()).collect();

    for options in declaration.services.values_mut().filter_map(|spec| spec.container_options_mut())
    {
        if options.compose
            && let Some(network) = &mut options.network
        {
            network.dns.retain(|server| !fixed.contains(server));
            options.network.take_if(|network| *network == Default::default());
        }
    }
}
