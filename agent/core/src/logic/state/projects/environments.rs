//! Keeps the environments of one app, such as production and staging, from sharing resources.
//!
//! Each *environment* is a project: `shop-test` may be a staging copy of `shop`. A *claim* is a
//! project's use of a public host name, a host path, or another project's volume. Two environments
//! may claim the same thing only if a user explicitly shares it.

use crate::logic::{levels, state::State};
use disco_model::{
    base::shell,
    network::public::PublicName,
    projects::{
        claim::Claim, deploy::DeploySource, project::ProjectName, scope::VersionScope,
        script::ModuleSet,
    },
    services::service::{ServiceSpec, service_of_one_off},
};
use std::collections::{BTreeMap, BTreeSet};

/// A project as it is, or as a version declares it.
struct Environment<'a> {
    project: ProjectName,
    scope: VersionScope,
    services: Vec<(&'a String, &'a ServiceSpec)>,
}

/// The production project of an environment, and what a user has let the environment share.
pub(crate) struct ProductionOf {
    pub production: ProjectName,
    /// The names from `--share`, or from the option `share` of `cluster.deploy()`.
    pub shared: BTreeSet<String>,
    pub is_from_git: bool,
}

/// What a version of a project may claim. A claim is a public host, a host path or another
/// project's volume. The environments of one app, such as staging and production, must not share
/// one by accident.
#[derive(Default)]
pub(super) struct ClaimRules {
    /// Set if the project is not production itself.
    production: Option<ProjectName>,
    other_environments: Vec<(ProjectName, BTreeSet<Claim>)>,
    existing_claims: BTreeSet<Claim>,
    explicitly_shared: BTreeSet<String>,
    is_from_git: bool,
}

impl ClaimRules {
    /// Whether the project may have this claim even if another environment has it too, because it
    /// has it already, or a user has named it for sharing.
    pub(super) fn may_share(&self, claim: &Claim) -> bool {
        self.existing_claims.iter().any(|held| held.covers(claim))
            || self.explicitly_shared.iter().any(|typed| claim.is_called(typed))
    }

    pub(super) fn is_staging(&self) -> bool {
        self.production.is_some()
    }

    pub(crate) fn how_to_share<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> String {
        let names = Vec::from_iter(BTreeSet::from_iter(names));
        if self.is_from_git {
            format!("to share on purpose, add `share: {names:?}` to its cluster.deploy()")
        } else {
            format!("to share on purpose, add `{}`", shell::flags("--share", names))
        }
    }

    /// Whether the project gets an empty volume of its own instead of `volume`, because another
    /// environment of the app has that one.
    pub(crate) fn substitutes_empty_volume(&self, volume: &str) -> bool {
        let Some(holder) = self.holder(&Claim::Volume(volume.into())) else { return false };
        // If staging was merely the first to use a third project's volume, production does not get
        // an empty volume. Its deploy is refused instead.
        self.is_staging() || holder.owns(volume)
    }

    /// Returns the other environment that holds this claim.
    pub(super) fn holder(&self, claim: &Claim) -> Option<&ProjectName> {
        let holding = self.other_environments.iter().find(|(other, claims)| {
            matches!(claim, Claim::Volume(name) if other.owns(name))
                || claims.iter().any(|held| held.overlaps(claim))
        });
        holding.map(|(other, _)| other)
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Collects what is needed to decide which public hosts, host paths and volumes a new `version`
    /// of the project may use: above all, what the app's other environments use. `services` are
    /// those that the version declares.
    pub(super) fn claim_rules(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> ClaimRules {
        // Nothing is restricted until the whole cluster is upgraded to a release with these rules.
        // Previews of git branches have rules of their own.
        if !self.allows(levels::ENVIRONMENTS) || self.preview_info(project).is_some() {
            return ClaimRules::default();
        }
        let services = services.iter().collect();
        // The version's `scope` holds the options of its deploy command, such as `--share`.
        let declared = Environment { project: project.clone(), scope: version.scope(), services };
        // If this project is a staging copy, find its production project. The search compares
        // services, among other things. It can fail if the new version renames them all, so try
        // again with the services that are deployed now.
        let production =
            self.production_of(&declared).or_else(|| self.production_of_project(project));
        let other_environments = self.claims_of_other_environments(&declared, production.as_ref());

        // The project keeps its present claims. A version that has run before also gets back the
        // claims that it had then.
        let mut existing_claims = self.claims_of(project);
        existing_claims.extend(version.claims.iter().flatten().cloned());

        ClaimRules {
            production,
            other_environments,
            existing_claims,
            explicitly_shared: self.explicit_shares(project, version, declared.scope.shared),
            is_from_git: self.deploy_service_of(project).is_some(),
        }
    }

    /// Returns the names that a user has allowed the project to share with other environments,
    /// either with `--share` (`requested`) or with the option `share` of `cluster.deploy()`.
    fn explicit_shares(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        requested: BTreeSet<String>,
    ) -> BTreeSet<String> {
        // A git commit cannot give itself this permission.
        let is_git_commit = version.commit.is_some();
        let mut shared = if is_git_commit { BTreeSet::new() } else { requested };
        if let Some((_, deploy_options)) = self.deploy_service_of(project) {
            shared.extend(deploy_options.share.iter().flatten().cloned());
        }
        shared
    }

    /// Returns the other environments of an app, each with the claims that it reserves.
    ///
    /// `declared` is the environment that is being deployed, with its new services. `production` is
    /// the app's production project, or `None` if that is `declared` itself.
    fn claims_of_other_environments(
        &self,
        declared: &Environment,
        production: Option<&ProjectName>,
    ) -> Vec<(ProjectName, BTreeSet<Claim>)> {
        // A staging copy can be recognized by having services like those of production. The new
        // deploy may rename services, so a project counts if it is a copy of either `declared` or
        // the production that runs now.
        let running_production = self.environment(production.unwrap_or(&declared.project));
        let is_staging_copy = |other: &Environment| {
            self.is_staging_of(other, declared) || self.is_staging_of(other, &running_production)
        };
        let stagings = self.possible_stagings().filter(|other| {
            let other = self.environment(other);
            other.project != declared.project && is_staging_copy(&other)
        });
        let others = production.into_iter().chain(stagings);
        others.map(|other| (other.clone(), self.reserved_by(other))).collect()
    }

    /// Checks that the `services` of a new `version` of the project use no public host, host path
    /// or volume of another environment, unless that is explicitly shared. Production is checked
    /// against staging too, because either may be deployed first.
    ///
    /// # Errors
    /// Returns a message that lists the conflicts, and says how to separate or share them.
    pub(super) fn check_separation(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), String> {
        let rules = self.claim_rules(project, version, services);
        let claims: BTreeSet<Claim> =
            services.values().flat_map(|spec| Claim::all_for_service(project, spec)).collect();
        let mut refused = Vec::new();
        for claim in claims.iter().filter(|claim| !rules.may_share(claim)) {
            if let Some(holder) = rules.holder(claim) {
                refused.push((claim, holder));
            } else if let Some(production) = &rules.production
                && self.will_production_claim(production, project, version, claim)
            {
                // Production is not deployed yet, but will need the same host, path or volume.
                refused.push((claim, production));
            }
        }
        let Some((last_claim, _)) = refused.last() else { return Ok(()) };
        let conflicts = refused
            .iter()
            .map(|(claim, holder)| format!("{claim} of {}", project_in_message(holder)));
        // `means` completes the advice "give each environment its own, with ... in the Compose
        // file". There is room for only one piece of advice, so it fits the conflict that is listed
        // last.
        let means = match last_claim {
            Claim::Host(_) if rules.is_from_git => "`public` in its cluster.deploy(), a variable",
            _ => "a variable",
        };
        Err(format!(
            "{} would get {}: give each environment its own, with {means} in the Compose file, or \
             `cluster.project` in cluster.js; {}",
            project_in_message(project),
            conflicts.collect::<Vec<_>>().join(" and "),
            rules.how_to_share(refused.iter().map(|(claim, _)| claim.name())),
        ))
    }

    /// Predicts whether `production`, which is not deployed yet, will need the same host name, path
    /// or volume as `staging`. `claim` is that resource, and `version` is the deploy of `staging`
    /// that uses it.
    ///
    /// If both deploy from git, they will run the same files. So the answer is yes, unless there is
    /// a sign that the claimed name is specific to staging.
    fn will_production_claim(
        &self,
        production: &ProjectName,
        staging: &ProjectName,
        version: &ModuleSet,
        claim: &Claim,
    ) -> bool {
        // A project that deploys from git has a service that polls the repository. That service has
        // the project's variables and deploy options.
        let Some((staging_service, staging_options)) = self.deploy_service_of(staging) else {
            return false;
        };
        let Some((production_service, production_options)) = self.deploy_service_of(production)
        else {
            return false;
        };
        // The deploy option `public` gives an environment a host name of its own.
        let has_public_option =
            staging_options.public.is_some() || production_options.public.is_some();
        let is_configured_host = has_public_option && matches!(claim, Claim::Host(_));
        let uses_other_files = staging_options.folder != production_options.folder
            || staging_options.compose != production_options.compose;

        // For example, `test.example.com` may come from a variable `SUBDOMAIN=test` that only
        // staging has.
        let comes_from_staging_variable = contains_staging_variable(
            claim.name(),
            staging_service.spec(),
            production_service.spec(),
        );
        // The last test finds scripts that read the project's name, and so can choose other
        // resources for each environment.
        let may_be_specific_to_staging = comes_from_staging_variable
            || is_configured_host
            || contains_staging_suffix(claim.name(), staging)
            || uses_other_files
            || may_read_project_name(version);
        self.deployed_version_of(production).is_none() && !may_be_specific_to_staging
    }

    /// Saves the project's claims in the record of its running version. Call this before services
    /// are removed or replaced. `next` is the version that is about to be deployed, if any.
    ///
    /// Claims normally follow from the services. Saving them has two effects: they stay reserved
    /// after `disco down` has removed the services, and a later rollback to this version may use
    /// them again.
    pub(super) fn remember_claims(&mut self, project: &ProjectName, next: Option<&ModuleSet>) {
        let claims = self.claims_of(project);
        // All managers must compute the same state, so nothing is stored until the whole cluster is
        // upgraded to a release that separates environments.
        if claims.is_empty() || !self.allows(levels::ENVIRONMENTS) {
            return;
        }
        let deployed_id = self.deployed_version_of(project).map(|deployed| deployed.version);
        // If the next version deploys only selected services, like `disco up web`, it says nothing
        // about the claims of the others. So save the claims in it too.
        let selects_services = |version: &&ModuleSet| !version.scope().only.is_empty();
        let partial_next_id = next.filter(selects_services).map(|next| next.version);

        // Save the claims in the running version, and in the next one if it is partial. The field
        // `version` is a version's id.
        let Some(project_record) = self.script_mut(project) else { return };
        for stored in &mut project_record.versions {
            if [deployed_id, partial_next_id].contains(&Some(stored.version)) {
                stored.claims = Some(claims.clone());
            }
        }
    }

    pub(super) fn production_of_project(&self, project: &ProjectName) -> Option<ProjectName> {
        self.production_of(&self.environment(project))
    }

    fn deployed_version_of(&self, project: &ProjectName) -> Option<&ModuleSet> {
        self.script_of(project)?.deployed()
    }

    fn present_claims(&self, project: &ProjectName) -> BTreeSet<Claim> {
        let declared =
            self.services_of(project).filter(|one| service_of_one_off(&one.name).is_none());
        declared.flat_map(|service| Claim::all_for_service(project, service.spec())).collect()
    }

    /// Returns the public hosts, host paths and shared volumes that the project's services use now,
    /// or that its deployed version has remembered.
    fn claims_of(&self, project: &ProjectName) -> BTreeSet<Claim> {
        let mut claims = self.present_claims(project);
        let remembered = self.deployed_version_of(project).and_then(|set| set.claims.clone());
        claims.extend(remembered.unwrap_or_default());
        claims
    }

    /// Returns what other environments of the app must not claim: the project's own claims and,
    /// unless it is a staging, the host in the option `public` of its `cluster.deploy`.
    fn reserved_by(&self, project: &ProjectName) -> BTreeSet<Claim> {
        let mut claims = self.claims_of(project);

        // Only production reserves that host, so it wins if both have the same option.
        if self.production_of_project(project).is_none() {
            claims.extend(self.deploy_public_name(project).map(|name| Claim::Host(name.host)));
        }
        claims
    }

    /// The option `public` of the project's `cluster.deploy`.
    pub(super) fn deploy_public_name(&self, project: &ProjectName) -> Option<PublicName> {
        PublicName::parse(self.deploy_service_of(project)?.1.public.as_ref()?).ok()
    }

    /// Returns the projects that may be staging environments. Previews are excluded, because they
    /// have stricter rules of their own.
    fn possible_stagings(&self) -> impl Iterator<Item = &ProjectName> {
        let names_production = |project: &ProjectName| {
            self.allows(levels::ENVIRONMENTS_OF_ANY_NAME)
                && self
                    .deployed_version_of(project)
                    .is_some_and(|it| it.scope().production.is_some())
        };
        self.projects().filter(move |one| {
            (one.name().contains('-') || names_production(one)) && self.preview_info(one).is_none()
        })
    }

    fn environment(&self, project: &ProjectName) -> Environment<'_> {
        let services = self.services.iter().filter(|(name, _)| self.is_declared_by(project, name));
        Environment {
            project: project.clone(),
            scope: self.deployed_version_of(project).map(ModuleSet::scope).unwrap_or_default(),
            services: services.map(|(name, service)| (name, service.spec())).collect(),
        }
    }

    /// Returns the production project of which `staging` is an environment, if any. The candidates
    /// are the project that its version names, those whose names are prefixes of its name, and the
    /// first project.
    fn production_of(&self, staging: &Environment) -> Option<ProjectName> {
        let by_name = staging.project.possible_parents().filter_map(ProjectName::parse);
        let declared = staging.scope.production.as_deref().and_then(ProjectName::parse);
        let mut candidates = declared.into_iter().chain(by_name).chain([ProjectName::FIRST]);
        candidates.find(|candidate| self.is_staging_of(staging, &self.environment(candidate)))
    }

    /// Whether `staging` is a staging environment of the same app as `production`. That is so if it
    /// was explicitly deployed as one. It is also so if its name extends production's, like
    /// `shop-test` and `shop`, and both come from the same git repository or Compose file.
    fn is_staging_of(&self, staging: &Environment, production: &Environment) -> bool {
        if staging.scope.production == Some(production.project.to_string()) {
            return staging.project != production.project;
        }
        let git_url =
            |project| self.deploy_service_of(project).map(|(_, source)| normalized_git_url(source));
        let staging_url = git_url(&staging.project);
        let production_url = git_url(&production.project);

        // The cluster's default project has no name, and can contain several apps. So it may be the
        // production of an app with any name.
        let is_default_project = production.project.is_first();
        // For `my-shop-test`, the possible names of the app are `my` and `my-shop`.
        for app_name in staging.project.possible_parents() {
            let name_matches = is_default_project || production.project.name() == app_name;
            if !name_matches {
                continue;
            }
            let has_same_source = match (&staging_url, &production_url) {
                (Some(staging_url), Some(production_url)) => staging_url == production_url,
                // Without two URLs to compare, assume the same Compose file if most services have
                // the same names and images.
                _ => staging.has_similar_services(production, app_name),
            };
            if has_same_source {
                return true;
            }
        }
        false
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the production project, if a `version` with these `services` makes `project` an
    /// environment of one.
    pub(crate) fn production_of_version(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Option<ProductionOf> {
        let rules = self.claim_rules(project, version, services);
        Some(ProductionOf {
            production: rules.production?,
            shared: rules.explicitly_shared,
            is_from_git: rules.is_from_git,
        })
    }

    /// Returns a status note for each public host, host path and volume that a staging environment
    /// shares with its production environment.
    pub(crate) fn sharing_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for staging in self.possible_stagings() {
            let Some(production) = self.production_of_project(staging) else { continue };
            // Check both directions. `user` is the project whose services use a resource.
            for (user, other) in [(staging, &production), (&production, staging)] {
                let other_claims = self.present_claims(other);
                for claim in self.present_claims(user) {
                    let is_volume_of_other =
                        matches!(&claim, Claim::Volume(name) if other.owns(name));
                    // An overlap concerns both environments, so report it only for staging.
                    let is_overlap =
                        user == staging && other_claims.iter().any(|held| held.overlaps(&claim));
                    if is_volume_of_other || is_overlap {
                        notes.push(format!(
                            "{} shares {claim} with {}",
                            project_in_message(user),
                            project_in_message(other)
                        ));
                    }
                }
            }
        }
        notes
    }
}

/// Whether `name` contains the value of an environment variable that `staging` has, and that
/// `production` lacks or sets differently. For example, `test.example.com` may come from
/// `SUBDOMAIN=test`.
fn contains_staging_variable(name: &str, staging: &ServiceSpec, production: &ServiceSpec) -> bool {
    staging.env.iter().any(|(variable, value)| {
        !value.is_empty()
            && name.contains(value.as_str())
            && production.env.get(variable) != Some(value)
    })
}

/// Whether `name` contains the last word of the `staging` project's name. For example,
/// `test.example.com` does for the project `shop-test`.
fn contains_staging_suffix(name: &str, staging: &ProjectName) -> bool {
    let suffix = staging.name().rsplit('-').next().unwrap_or_default();
    name.split(['.', '-', '_', '/']).any(|word| word == suffix)
}

/// Whether a JavaScript file of this project `version` appears to read `cluster.project`, the
/// project's name. Such a script can choose other host names and paths for each environment.
fn may_read_project_name(version: &ModuleSet) -> bool {
    version.files.iter().any(|(path, source)| path.ends_with(".js") && source.contains(".project"))
}

impl Environment<'_> {
    /// Whether two environments appear to come from the same Compose file. The cluster never learns
    /// which file was read, so they match if most services of the smaller environment are in both,
    /// with the same images. `app_name` is the prefix that their names share, like `shop`.
    fn has_similar_services(&self, other: &Environment, app_name: &str) -> bool {
        let ours = self.images(app_name);
        let theirs = other.images(app_name);
        let common =
            ours.iter().filter(|(service, our_image)| match (our_image, theirs.get(*service)) {
                (_, None) => false,
                (Some(our_image), Some(Some(their_image))) => our_image == their_image,
                // Both have the service, and an image that is built or unknown matches any other.
                _ => true,
            });
        2 * common.count() > ours.len().min(theirs.len())
    }

    /// Returns each service's image without registry and tag, keyed by the service's name in the
    /// Compose file. The image is `None` if it is built or unknown.
    fn images(&self, app_name: &str) -> BTreeMap<String, Option<&str>> {
        // The version may describe services without declaring them. Their images are unknown.
        let described = self.scope.descriptions.keys().map(|name| (name.clone(), None));
        let declared = self.services.iter().map(|(name, spec)| {
            (self.project.short_name(name).into_owned(), bare_image_name(spec))
        });
        described
            .chain(declared)
            .filter_map(|(name, image)| Some((self.name_in_compose_file(name, app_name)?, image)))
            .collect()
    }

    /// Removes the name of the Compose stack from a service's name, so that `shop-web` becomes
    /// `web`. The stack is assumed to be called like the project, or `app_name`.
    fn name_in_compose_file(&self, service: String, app_name: &str) -> Option<String> {
        for stack in [self.project.name(), app_name] {
            if let Some(rest) = service.strip_prefix(stack).and_then(|rest| rest.strip_prefix('-'))
            {
                return Some(rest.to_owned());
            }
        }
        // The cluster's first project may contain the stacks of other apps, which are left out.
        if self.project.is_first() { None } else { Some(service) }
    }
}

/// Returns the name of a service's image without registry and tag: `postgres` for
/// `docker.io/library/postgres:16`. Returns `None` if it has no image, or one built from a folder.
fn bare_image_name(spec: &ServiceSpec) -> Option<&str> {
    let name = &spec.container.as_ref()?.image.name;
    if name.contains("./") {
        return None;
    }
    name.rsplit('/').next()?.split([':', '@']).next()
}

/// Normalizes a repository's address, so that its SSH and HTTPS forms are equal.
fn normalized_git_url(source: &DeploySource) -> String {
    let rest = source.git.rsplit("://").next().and_then(|rest| rest.rsplit('@').next());
    rest.unwrap_or_default().trim_end_matches('/').trim_end_matches(".git").replace(':', "/")
}

pub(crate) fn project_in_message(project: &ProjectName) -> String {
    if project.is_first() { "the first project".into() } else { format!("project `{project}`") }
}
