//! Applies a version's `VersionScope`: the services that it leaves as they are, and the networks
//! and volumes that it shares with other projects.

use super::environments::{Separation, called};
use crate::logic::{kinds, state::State};
use disco_model::{
    projects::{
        claim::{Claim, are_namesakes},
        permissions::{Permission, Permissions},
        project::ProjectName,
        scope::{UntouchedServices, VersionScope},
        script::{Declaration, ModuleSet},
        site::move_site,
        version::StackSecret,
    },
    services::{container::MountSource, service::ServiceSpec, service_record::ServiceRecord},
    volumes::local_files::volume_name,
};
use std::collections::BTreeMap;

impl State {
    /// Like [`State::complete`], for a version that may have a scope. `permissions`: those with
    /// which its script has run.
    pub fn complete_version(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        permissions: Option<Permissions>,
        declaration: &mut Declaration,
    ) {
        let scope = set.scope();
        let separation = self.separation(project, set, &declaration.services);
        self.share_with_projects(project, &scope, &separation, permissions, declaration);
        let untouched = self.untouched(project, set, &scope, declaration);
        // The others may share folders with them.
        declaration.services.extend(untouched.clone());
        declaration.apply_volume_defaults(project);
        self.complete(project, declaration, set.version == 0);
        self.mark_restart_uploads(project, set, declaration);
        if let Some(site) = self.preview_site(project) {
            site.confine(declaration, scope.knows_address);
        } else if let Some(name) = self.site_name(project)
            && (set.commit.is_some() || set.kind >= Some(kinds::ENVIRONMENTS))
        {
            move_site(&mut declaration.services, &name);
        }
        if set.kind < Some(kinds::FIXED_ADDRESSES) {
            remove_fixed_name_servers(declaration);
        }
        declaration.services.values_mut().for_each(|spec| self.keep_update_rules(Some(set), spec));
        declaration.untouched = (!scope.only.is_empty() || !untouched.is_empty())
            .then(|| untouched.keys().cloned().collect());
        declaration.services.extend(untouched);
        self.complete_backups(project, set, declaration);
    }

    /// The services that the version leaves as they are, or has left so when it first took effect.
    fn untouched(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        scope: &VersionScope,
        declared: &Declaration,
    ) -> BTreeMap<String, ServiceSpec> {
        if let Some(untouched) = &set.untouched {
            return untouched.services.clone();
        }
        let is_left = |name: &String| {
            self.is_declared_by(project, name)
                && !declared.services.contains_key(name)
                && scope.leaves(&project.short_name(name))
        };
        let left = self.services_of(project).filter(|service| is_left(&service.name));
        left.map(|service| (service.name.clone(), service.spec().clone())).collect()
    }

    /// Stores the specs and secrets of the services that a version leaves unchanged. Call it when a
    /// new version takes effect, before its secrets are set.
    pub(super) fn record_untouched(&mut self, project: &ProjectName, declaration: &Declaration) {
        let Some(names) = &declaration.untouched else { return };
        let services: BTreeMap<_, _> = names
            .iter()
            .filter_map(|name| Some((name.clone(), declaration.services.get(name)?.clone())))
            .collect();
        let of_stack = |name: &str| {
            let known = self.secret(project, name)?;
            Some((
                name.to_owned(),
                StackSecret {
                    stack: known.stack()?.clone(),
                    value: known.sealed.clone().into(),
                    composition: known.composition.as_deref().cloned(),
                },
            ))
        };
        let secrets =
            services.values().flat_map(ServiceSpec::secrets).filter_map(of_stack).collect();
        let Some(script) = self.script_mut(project) else { return };
        if let Some(set) = script.sets.iter_mut().find(|set| set.version == script.version) {
            set.untouched = Some(Box::new(UntouchedServices { services, secrets }));
        }
    }

    /// Resolves external networks and volumes to those of other projects. Without the permission
    /// `projects`, they stay within the project.
    fn share_with_projects(
        &self,
        project: &ProjectName,
        scope: &VersionScope,
        separation: &Separation,
        permissions: Option<Permissions>,
        declaration: &mut Declaration,
    ) {
        if permissions.is_some_and(|permissions| !permissions.has(Permission::Projects)) {
            return;
        }
        for spec in declaration.services.values_mut() {
            spec.rename_networks(|network| {
                let shared = scope.networks.iter().find(|it| project.full_name(it) == network);
                shared.map_or(network, String::as_str).to_owned()
            });
            for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
                if let MountSource::Volume(volume) = &mut mount.source
                    && scope.volumes.contains(&*project.short_name(volume))
                    && let [other] = self.volumes_elsewhere(volume, separation)[..]
                {
                    *volume = other.to_owned();
                }
            }
        }
    }

    /// Refuses a version that would take the project off a network or volume which it shares now,
    /// only because the version lacks the permission `projects`.
    pub(super) fn check_keeps_sharing(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        declaration: &Declaration,
    ) -> Result<(), String> {
        let is_plan = set.version == 0;
        let is_undo = self.script_of(project).is_some_and(|script| script.failed.is_some());
        let is_checked = is_plan || self.allows(kinds::KEPT_SHARING) && !is_undo;
        let may_share = set.permissions.is_none_or(|granted| granted.has(Permission::Projects));
        let scope = set.scope();
        if !is_checked || may_share || scope.networks.is_empty() && scope.volumes.is_empty() {
            return Ok(());
        }

        // Find out what the same files would get from an administrator.
        let mut shared = declaration.clone();
        let separation = self.separation(project, set, &declaration.services);
        self.share_with_projects(project, &scope, &separation, None, &mut shared);

        let (own, others): (Vec<_>, Vec<_>) =
            self.services.values().partition(|service| project.owns(&service.name));
        let has_member = |services: &[&ServiceRecord], network: &str| {
            services.iter().any(|service| service.spec().network_names().any(|it| it == network))
        };
        for (name, spec) in &shared.services {
            let lost = |what: &str, shared: &str| {
                Permission::Projects.missing(&format!(
                    "service `{}` would lose the {what} `{shared}`, which it shares with another \
                     project",
                    project.short_name(name)
                ))
            };
            for network in spec.network_names().filter(|network| !project.owns(network)) {
                if has_member(&own, network) && has_member(&others, network) {
                    return Err(lost("network", network));
                }
            }
            let volumes = spec.container.iter().flat_map(|container| container.volumes());
            for volume in volumes.filter(|volume| !project.owns(volume)) {
                if self.users_of_volume(volume).any(|service| project.owns(service)) {
                    return Err(lost("volume", volume));
                }
            }
        }
        Ok(())
    }

    /// Returns the volumes of other projects that the external `volume` may refer to. A volume that
    /// environments share on purpose takes precedence, then the project's own volume, then the
    /// volume that the project already uses.
    fn volumes_elsewhere(&self, volume: &str, separation: &Separation) -> Vec<&str> {
        let (mut shared, mut free): (Vec<_>, Vec<_>) =
            (self.namesakes(volume).into_iter()).partition(|name| separation.replaces(name));
        shared.retain(|name| separation.grants(&Claim::Volume((*name).into())));
        if self.volume(volume).is_some() {
            free.clear();
        }
        let mut all = if shared.is_empty() { free } else { shared };
        let project = ProjectName::of(volume);
        let mut used = self.services_of(&project).flat_map(|service| service.spec().data());
        if let Some(used) = used.find_map(|used| all.iter().find(|name| **name == used)) {
            return vec![used];
        }
        // A new staging must not make production's volume ambiguous for a third project.
        let owners: Vec<_> = all.iter().map(|name| ProjectName::of(name)).collect();
        all.retain(|name| {
            let production = self.production_of_project(&ProjectName::of(name));
            production.is_none_or(|production| !owners.contains(&production))
        });
        all
    }

    /// The volumes of other projects with that name. Those of uploaded folders have no name in
    /// Docker.
    fn namesakes(&self, volume: &str) -> Vec<&str> {
        let is_of_folder = |name: &str| {
            let project = ProjectName::of(name);
            self.local_volumes(&project)
                .keys()
                .any(|path| project.full_name(&volume_name(path)) == name)
        };
        let fits = |name: &&str| {
            *name != volume
                && !name.starts_with('/')
                && are_namesakes(name, volume)
                && !is_of_folder(name)
                && !self.is_of_preview(name)
        };
        self.volumes().map(|(name, _)| name).filter(fits).collect()
    }

    /// Returns warnings about external networks and volumes that are not shared as their names
    /// suggest.
    pub(crate) fn unshared(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        declaration: &Declaration,
    ) -> Vec<String> {
        let scope = set.scope();
        if set.permissions.is_some_and(|permissions| !permissions.has(Permission::Projects)) {
            let stays = |name| {
                Permission::Projects
                    .missing(&format!("the external `{name}` is not shared with other projects"))
            };
            return scope.networks.iter().chain(&scope.volumes).map(stays).collect();
        }

        let apart = |network: &String| {
            let mut others = self
                .services
                .values()
                .map(|service| (ProjectName::of(&service.name), service.spec()));
            let has_own = |(other, spec): &(ProjectName, &ServiceSpec)| {
                other != project
                    && !other.is_first()
                    && spec.network_names().any(|own| own == other.full_name(network))
            };
            let (other, _) = others.find(has_own)?;
            Some(format!(
                "project `{other}` has a network `{network}` of its own: to share it, declare it \
                 `external` in that project, and deploy that project again"
            ))
        };

        let separation = self.separation(project, set, &declaration.services);
        let unclear = |volume: &String| {
            let own = project.full_name(volume);
            let all = self.volumes_elsewhere(&own, &separation);
            let why = match all.len() {
                _ if self.volume(&own).is_some() => return None,
                0 => {
                    let other = *self.namesakes(&own).first()?;
                    let holder = called(separation.holder(&Claim::Volume(other.into()))?);
                    format!(
                        "{holder} keeps its volume separate; {}",
                        separation.how_to_share([other])
                    )
                }
                1 => return None,
                _ => format!("it could be {}", all.join(" or ")),
            };
            Some(format!("the external volume `{volume}` starts empty: {why}"))
        };

        scope
            .networks
            .iter()
            .filter_map(apart)
            .chain(scope.volumes.iter().filter_map(unclear))
            .collect()
    }
}

/// Removes the fixed addresses of services from the `dns` of Compose services. Earlier releases did
/// the same, because such a name server would not answer.
fn remove_fixed_name_servers(declaration: &mut Declaration) {
    let fixed = declaration.services.values().flat_map(|spec| spec.fixed_addresses());
    let fixed: Vec<String> = fixed.map(|(_, address)| address.to_string()).collect();

    for options in declaration.services.values_mut().filter_map(|spec| spec.surroundings_mut()) {
        if options.compose
            && let Some(network) = &mut options.network
        {
            network.dns.retain(|server| !fixed.contains(server));
            options.network.take_if(|network| *network == Default::default());
        }
    }
}
