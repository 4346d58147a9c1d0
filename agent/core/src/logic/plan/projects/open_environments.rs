//! Refuses an environment, such as staging, that would serve to everybody what production protects.
//!
//! `disco -p staging up` deploys only the Compose file, so it lacks a password that cluster.js gives
//! to production. The two have different host names, so their routes are compared by service, path
//! and port.

use super::bypasses::Specs;
use crate::logic::state::{ProductionOf, State, project_in_message};
use disco_model::{
    base::shell,
    network::public::{PublicName, PublicRoute},
    projects::{project::ProjectName, scope::VersionScope, script::ModuleSet},
    services::service::ServiceSpec,
};
use std::collections::{BTreeMap, BTreeSet};

/// Checks the `services` of a new `version` of `project`. `deployed` supplies the services that a
/// project has had so far.
///
/// # Errors
/// A route is open although production's is protected. That is allowed if the route is open already,
/// or if `--share` names it.
pub(crate) fn check_protected_like_production(
    state: &State,
    project: &ProjectName,
    version: &ModuleSet,
    services: &Specs,
    deployed: impl Fn(&ProjectName) -> Specs,
) -> Result<(), String> {
    // Nodes on the user's own machine have no visitors to keep out.
    if !state.has_non_loopback_nodes() || services.values().all(|spec| spec.public.is_none()) {
        return Ok(());
    }
    let Some(app) = state.production_of_version(project, version, services) else { return Ok(()) };
    let (of_production, own) = (deployed(&app.production), deployed(project));
    let scope = version.scope();

    for (service, spec) in services {
        let Some(site) = Site::of(spec) else { continue };
        let in_production = counterpart(project, &scope, service, &app.production, &of_production);
        let Some(in_production) = in_production.and_then(Site::of) else { continue };
        let before = own.get(service).and_then(Site::of);

        let mut opened = BTreeMap::new();
        for path in BTreeSet::from_iter(site.paths().chain(in_production.paths())) {
            let is_new = |before: &Site| !site.more_open_than(before, path).is_empty();
            if before.as_ref().is_none_or(is_new) {
                opened.extend(site.more_open_than(&in_production, path));
            }
        }
        opened.retain(|name, _| {
            !app.shared.iter().any(|typed| typed.eq_ignore_ascii_case(&name.to_string()))
        });
        if let Some(protected) = opened.values().next() {
            let names = Vec::from_iter(opened.keys().map(|name| name.to_string()));
            return Err(refusal(project, &app, service, &names, protected));
        }
    }
    Ok(())
}

/// Returns production's spec for the `service` of `project`, such as that of `shop-web` for
/// `staging/staging-web`. The services of a Compose file have their stack's name as a prefix.
fn counterpart<'a>(
    project: &ProjectName,
    scope: &VersionScope,
    service: &str,
    production: &ProjectName,
    of_production: &'a Specs,
) -> Option<&'a ServiceSpec> {
    let find = |name: &str| of_production.get(&production.full_name(name));
    let name = project.short_name(service);
    let Some(in_file) = name.strip_prefix(&format!("{}-", project.name())) else {
        return find(&name);
    };
    let suffix = format!("-{in_file}");
    if let Some(stack) = &scope.production_stack {
        return find(&format!("{stack}{suffix}"));
    }

    let mut stacks = [production.name()].into_iter().chain(project.possible_parents());
    stacks.find_map(|stack| find(&format!("{stack}{suffix}"))).or_else(|| find(&name))
}

/// The routes of one service.
struct Site {
    routes: Vec<PublicRoute>,
    first_port: Option<u16>,
}

type NamedRoute<'a> = (&'a PublicName, &'a PublicRoute);

impl Site {
    fn of(spec: &ServiceSpec) -> Option<Site> {
        let routes = spec.public.as_ref()?.all_routes().into_owned();
        let first_port = spec.ports.iter().find(|port| !port.udp).map(|port| port.port);
        Some(Site { routes, first_port })
    }

    fn named(&self) -> impl Iterator<Item = NamedRoute<'_>> {
        self.routes.iter().flat_map(|route| route.names.iter().map(move |name| (name, route)))
    }

    fn paths(&self) -> impl Iterator<Item = &str> {
        self.named().map(|(name, _)| name.path.as_str())
    }

    fn port_of(&self, route: &PublicRoute) -> Option<u16> {
        route.port.or(self.first_port)
    }

    /// Returns, for each host, the route that passes the requests for `path` on to the service.
    fn serving(&self, path: &str) -> Vec<NamedRoute<'_>> {
        let mut matching =
            Vec::from_iter(self.named().filter(|(name, route)| route.options.covers(name, path)));
        // The longest path of a host wins.
        matching.sort_by(|(a, _), (b, _)| a.host.cmp(&b.host).then(b.path.cmp(&a.path)));
        matching.dedup_by(|(a, _), (b, _)| a.host == b.host);
        matching.retain(|(_, route)| route.redirect.is_none());
        matching
    }

    /// Returns the names that serve `path` to everybody although `other` protects it, each with the
    /// protected route of `other`.
    ///
    /// `other` may protect only some of its hosts. This site may then have as many open hosts as
    /// `other` has.
    fn more_open_than<'a>(&'a self, other: &'a Site, path: &str) -> Vec<NamedRoute<'a>> {
        let mut open = self.serving(path);
        open.retain(|(_, route)| !route.is_protected());

        // Compare with the routes that have the same path and port, as far as there are any.
        let mut of_path = other.serving(path);
        if of_path.is_empty() {
            of_path.extend(other.named().filter(|(_, route)| route.redirect.is_none()));
        }
        let mut found = Vec::new();
        for (name, route) in &open {
            let port = self.port_of(route);
            let has_port = of_path.iter().any(|(_, it)| other.port_of(it) == port);
            let alike = of_path.iter().filter(|(_, it)| !has_port || other.port_of(it) == port);
            let (protected, open_there): (Vec<&NamedRoute>, Vec<&NamedRoute>) =
                alike.partition(|(_, it)| it.is_protected());
            let open_here = open.iter().filter(|(_, it)| self.port_of(it) == port).count();
            if let Some((_, protected)) = protected.first()
                && open_here > open_there.len()
            {
                found.push((*name, *protected));
            }
        }
        found
    }
}

/// Writes the message for the open routes `names` of `service`. `protected` is production's route.
fn refusal(
    project: &ProjectName,
    app: &ProductionOf,
    service: &str,
    names: &[String],
    protected: &PublicRoute,
) -> String {
    let (option, example, then) = match &protected.password {
        Some(secret) => (
            "password",
            format!("{{ secret: {secret} }}"),
            format!(
                ", and store the logins with `disco secret set {} --project {project}`",
                shell::word(secret)
            ),
        ),
        None if protected.options.auth.is_some() => {
            ("auth", "{ service: … }".into(), String::new())
        }
        None => ("allow", "[…]".into(), String::new()),
    };
    let on_purpose = if app.is_from_git {
        format!("add `share: {names:?}` to its cluster.deploy()")
    } else {
        format!("deploy once with `{}`", shell::flags("--share", names.iter().map(String::as_str)))
    };
    format!(
        "project `{project}` would serve {} without the `{option}` that {} has there: give service \
         `{}` its own, like `x-disco: {{ public: {{ names: …, {option}: {example} }} }}` in the \
         Compose file{then}; to open it to everybody on purpose, {on_purpose}",
        names.join(" and "),
        project_in_message(&app.production),
        project.short_name(service),
    )
}
