//! Keeps the environments of one app apart: `NAME` and each `NAME-…` from the same file or repository.
//!
//! There is one rule. An environment gets no new claim that overlaps with one of another, unless a
//! person names it. It holds in both directions, because either may be deployed first.

use crate::logic::{kinds, state::State};
use disco_model::{
    network::public::PublicName,
    projects::{
        claim::Claim, deploy::DeploySource, project::ProjectName, scope::VersionScope,
        script::ModuleSet,
    },
    services::service::{ServiceSpec, single_of},
};
use std::collections::{BTreeMap, BTreeSet};

/// A project as it is, or as a version declares it.
struct Environment<'a> {
    project: ProjectName,
    scope: VersionScope,
    services: Vec<(&'a String, &'a ServiceSpec)>,
}

/// What a version of a project may claim.
#[derive(Default)]
pub(super) struct Separation {
    /// Set if the project is not production itself.
    production: Option<ProjectName>,
    others: Vec<(ProjectName, BTreeSet<Claim>)>,
    kept: BTreeSet<Claim>,
    named: BTreeSet<String>,
    is_from_git: bool,
}

impl Separation {
    /// Whether the project has this already, or a person has named it.
    pub(super) fn grants(&self, claim: &Claim) -> bool {
        self.kept.iter().any(|kept| kept.covers(claim))
            || self.named.iter().any(|typed| claim.is_called(typed))
    }

    pub(crate) fn how_to_share<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> String {
        let names = Vec::from_iter(BTreeSet::from_iter(names));
        if self.is_from_git {
            format!("to share on purpose, add `share: {names:?}` to its cluster.deploy()")
        } else {
            format!("to share on purpose, add `--share {}`", names.join(" --share "))
        }
    }

    /// Whether the project gets an empty volume instead of sharing this volume. If staging was
    /// merely the first to use a third project's volume, production is refused instead.
    pub(crate) fn replaces(&self, volume: &str) -> bool {
        let holder = self.holder(&Claim::Volume(volume.into()));
        holder.is_some_and(|holder| self.production.is_some() || holder.owns(volume))
    }

    /// Returns the other environment that holds this claim.
    pub(super) fn holder(&self, claim: &Claim) -> Option<&ProjectName> {
        let found = self.others.iter().find(|(other, claims)| {
            matches!(claim, Claim::Volume(name) if other.owns(name))
                || claims.iter().any(|held| held.overlaps(claim))
        });
        found.map(|(other, _)| other)
    }
}

impl State {
    /// Determines what the version `set` may claim, given the app's other environments. `services`
    /// are its declared services, with full names.
    pub(super) fn separation(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Separation {
        if !self.allows(kinds::ENVIRONMENTS) || self.preview_mark(project).is_some() {
            return Separation::default();
        }

        let services = services.iter().collect();
        let own = Environment { project: project.clone(), scope: set.scope(), services };
        // A version that renames all services is still one of staging.
        let production =
            self.production_of(&own).or_else(|| self.production_of(&self.environment(project)));
        let root = self.environment(production.as_ref().unwrap_or(project));
        let stagings = self.possible_stagings().filter(|other| {
            let other = self.environment(other);
            other.project != *project
                && (self.is_staging_of(&other, &own) || self.is_staging_of(&other, &root))
        });
        let others = production.iter().chain(stagings);
        let others = others.map(|other| (other.clone(), self.reserved_by(other))).collect();

        let mut kept = self.claims_of(project);
        kept.extend(set.claims.iter().flatten().cloned());
        let mut named = if set.commit.is_none() { own.scope.shared } else { BTreeSet::new() };
        if let Some((_, source)) = self.deploy_of(project) {
            named.extend(source.share.iter().flatten().cloned());
        }
        Separation {
            production,
            others,
            kept,
            named,
            is_from_git: self.deploy_of(project).is_some(),
        }
    }

    pub(super) fn check_separation(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), String> {
        let separation = self.separation(project, set, services);
        let claims: BTreeSet<Claim> =
            services.values().flat_map(|spec| Claim::all_of(project, spec)).collect();
        let mut refused = Vec::new();
        for claim in claims.iter().filter(|claim| !separation.grants(claim)) {
            let mut coming = separation.production.iter();
            let holder = separation.holder(claim).or_else(|| {
                coming.find(|production| self.will_claim(production, project, set, claim))
            });
            refused.extend(holder.map(|holder| (claim, holder)));
        }
        let Some((last, _)) = refused.last() else { return Ok(()) };
        let what = refused.iter().map(|(claim, holder)| format!("{claim} of {}", called(holder)));
        let by = match last {
            Claim::Host(_) if separation.is_from_git => {
                "`public` in its cluster.deploy(), a variable"
            }
            _ => "a variable",
        };
        Err(format!(
            "{} would get {}: give each environment its own, with {by} in the Compose file, or \
             `cluster.project` in cluster.js; {}",
            called(project),
            what.collect::<Vec<_>>().join(" and "),
            separation.how_to_share(refused.iter().map(|(claim, _)| claim.name())),
        ))
    }

    /// Whether a production that waits for its first commit will have this claim too, because
    /// nothing could make the same files give it another one.
    fn will_claim(
        &self,
        production: &ProjectName,
        staging: &ProjectName,
        set: &ModuleSet,
        claim: &Claim,
    ) -> bool {
        let Some(((our_service, ours), (their_service, theirs))) =
            self.deploy_of(staging).zip(self.deploy_of(production))
        else {
            return false;
        };
        let name = claim.name();
        let is_by_variable = our_service.spec().env.iter().any(|(variable, value)| {
            !value.is_empty()
                && name.contains(value.as_str())
                && their_service.spec().env.get(variable) != Some(value)
        });
        let is_by_option = ours.public.is_some() || theirs.public.is_some();
        let suffix = staging.name().rsplit('-').next().unwrap_or_default();
        let may_differ = is_by_variable
            || is_by_option && matches!(claim, Claim::Host(_))
            || name.split(['.', '-', '_', '/']).any(|word| word == suffix)
            || (&ours.folder, &ours.compose) != (&theirs.folder, &theirs.compose)
            || set.files.iter().any(|(path, js)| path.ends_with(".js") && js.contains(".project"));
        self.version_in_force(production).is_none() && !may_differ
    }

    /// Records the project's claims in its deployed version, so that `disco down` does not release
    /// them and a rollback gets them back. Call it before services are removed or declared again.
    pub(super) fn remember_claims(&mut self, project: &ProjectName, next: Option<&ModuleSet>) {
        let claims = self.claims_of(project);
        if claims.is_empty() || !self.allows(kinds::ENVIRONMENTS) {
            return;
        }
        // `up web` after `down` says nothing about the other services.
        let partial = next.filter(|set| !set.scope().only.is_empty());
        let versions = [self.version_in_force(project), partial].map(|set| Some(set?.version));
        for set in self.script_mut(project).into_iter().flat_map(|script| &mut script.sets) {
            if versions.contains(&Some(set.version)) {
                set.claims = Some(claims.clone());
            }
        }
    }

    /// Returns status notes about what staging and production environments share.
    pub(crate) fn sharing_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for project in self.possible_stagings() {
            let Some(production) = self.production_of_project(project) else { continue };
            for (one, other) in [(project, &production), (&production, project)] {
                let theirs = self.present_claims(other);
                let is_shared = |claim: &&Claim| {
                    matches!(claim, Claim::Volume(name) if other.owns(name))
                        || one == project && theirs.iter().any(|held| held.overlaps(claim))
                };
                let note = |claim| format!("{} shares {claim} with {}", called(one), called(other));
                notes.extend(self.present_claims(one).iter().filter(is_shared).cloned().map(note));
            }
        }
        notes
    }

    pub(super) fn production_of_project(&self, project: &ProjectName) -> Option<ProjectName> {
        self.production_of(&self.environment(project))
    }

    fn version_in_force(&self, project: &ProjectName) -> Option<&ModuleSet> {
        self.script_of(project)?.in_force()
    }

    fn present_claims(&self, project: &ProjectName) -> BTreeSet<Claim> {
        let declared = self.services_of(project).filter(|one| single_of(&one.name).is_none());
        declared.flat_map(|service| Claim::all_of(project, service.spec())).collect()
    }

    fn claims_of(&self, project: &ProjectName) -> BTreeSet<Claim> {
        let mut claims = self.present_claims(project);
        let remembered = self.version_in_force(project).and_then(|set| set.claims.clone());
        claims.extend(remembered.unwrap_or_default());
        claims
    }

    fn reserved_by(&self, project: &ProjectName) -> BTreeSet<Claim> {
        let mut claims = self.claims_of(project);
        // Production comes first if both have the same option.
        if self.production_of_project(project).is_none() {
            claims.extend(self.site_name(project).map(|name| Claim::Host(name.host)));
        }
        claims
    }

    /// The option `public` of the project's `cluster.deploy`.
    pub(super) fn site_name(&self, project: &ProjectName) -> Option<PublicName> {
        PublicName::parse(self.deploy_of(project)?.1.public.as_ref()?).ok()
    }

    /// Returns the projects that may be staging environments. Previews are excluded, because they
    /// have stricter rules of their own.
    fn possible_stagings(&self) -> impl Iterator<Item = &ProjectName> {
        self.projects().filter(|one| one.name().contains('-') && self.preview_mark(one).is_none())
    }

    fn environment(&self, project: &ProjectName) -> Environment<'_> {
        let services = self.services.iter().filter(|(name, _)| self.is_declared_by(project, name));
        Environment {
            project: project.clone(),
            scope: self.version_in_force(project).map(ModuleSet::scope).unwrap_or_default(),
            services: services.map(|(name, service)| (name, service.spec())).collect(),
        }
    }

    fn production_of(&self, staging: &Environment) -> Option<ProjectName> {
        let named = staging.project.stems().filter_map(ProjectName::parse);
        let told = staging.scope.production.as_deref().and_then(ProjectName::parse);
        let mut candidates = told.into_iter().chain(named).chain([ProjectName::FIRST]);
        candidates.find(|other| self.is_staging_of(staging, &self.environment(other)))
    }

    fn is_staging_of(&self, staging: &Environment, production: &Environment) -> bool {
        if staging.scope.production == Some(production.project.to_string()) {
            return staging.project != production.project;
        }
        let [ours, theirs] = [staging, production]
            .map(|one| self.deploy_of(&one.project).map(|(_, source)| repository(source)));
        // The first project has no name, but its stacks have.
        let is_named = |stem| production.project.is_first() || production.project.name() == stem;
        staging.project.stems().filter(|stem| is_named(*stem)).any(|stem| match (&ours, &theirs) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => staging.is_like(production, stem),
        })
    }
}

impl Environment<'_> {
    /// Whether two environments appear to come from the same Compose file. The cluster never learns
    /// which file was read, so they match if most services of the smaller environment are in both,
    /// with the same images.
    fn is_like(&self, other: &Environment, stem: &str) -> bool {
        let [ours, theirs] = [self, other].map(|one| one.images(stem));
        let common = ours.iter().filter(|(service, image)| {
            theirs.get(*service).is_some_and(|other| image.zip(*other).is_none_or(|(a, b)| a == b))
        });
        2 * common.count() > ours.len().min(theirs.len())
    }

    /// Returns each service's image without registry and tag, keyed by the service's name in the
    /// Compose file. The image is `None` if it is built or unknown.
    fn images(&self, stem: &str) -> BTreeMap<String, Option<&str>> {
        let described = self.scope.descriptions.keys().map(|name| (name.clone(), None));
        let declared = self.services.iter().map(|(name, spec)| {
            let image = spec.container.as_ref().map(|container| container.image.name.as_str());
            let pulled = image.filter(|name| !name.contains("./"));
            let plain = pulled.and_then(|name| name.rsplit('/').next()?.split([':', '@']).next());
            (self.project.short_name(name).into_owned(), plain)
        });
        let in_file = |(name, image): (String, _)| {
            let mut stacks = [self.project.name(), stem].into_iter();
            match stacks.find_map(|stack| name.strip_prefix(stack)?.strip_prefix('-')) {
                Some(rest) => Some((rest.to_owned(), image)),
                None if self.project.is_first() => None,
                None => Some((name, image)),
            }
        };
        described.chain(declared).filter_map(in_file).collect()
    }
}

/// Normalizes a repository's address, so that its SSH and HTTPS forms are equal.
fn repository(source: &DeploySource) -> String {
    let rest = source.git.rsplit("://").next().and_then(|rest| rest.rsplit('@').next());
    rest.unwrap_or_default().trim_end_matches('/').trim_end_matches(".git").replace(':', "/")
}

pub(super) fn called(project: &ProjectName) -> String {
    if project.is_first() { "the first project".into() } else { format!("project `{project}`") }
}
