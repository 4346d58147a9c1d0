//! Validates the HTTP routes that a project declares. A route maps public names, like
//! `example.com/api`, to a port of a service or to a redirect.

use crate::logic::state::State;
use disco_model::{
    base::{codec, limits::ROUTE_OPTIONS_BYTES_MAX},
    network::public::{PublicName, PublicSpec, Restriction},
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    services::service::ServiceSpec,
};
use std::collections::BTreeMap;

/// The longest allowed chain of redirects. Browsers give up after 20.
const REDIRECTS_MAX: usize = 10;

/// For each host, its names and where they redirect to.
type Hosts = BTreeMap<String, Vec<(PublicName, Option<PublicName>)>>;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Checks the HTTP routes that a project declares. `services` are all services that it will
    /// have.
    ///
    /// Each route must lead to an existing port and service, and redirects must not loop. The
    /// options of all routes also have a size limit, because they are sent to each node's proxy in
    /// one message.
    pub(super) fn check_routes(
        &self,
        project: &ProjectName,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), String> {
        let of_other_projects = self
            .services
            .iter()
            .filter(|(name, _)| !project.owns(name))
            .map(|(name, service)| (name, service.spec()));
        let all_services: BTreeMap<&String, &ServiceSpec> =
            of_other_projects.chain(services).collect();

        // Redirects can cross projects, and the size limit is shared, so collect all routes.
        let mut hosts = Hosts::new();
        let mut options_bytes = 0;
        for public in all_services.values().flat_map(|spec| &spec.public) {
            for route in public.all_routes().iter() {
                options_bytes += route.names.len() * codec::encoded_len(&route.options);
                for name in &route.names {
                    let names_of_host = hosts.entry(name.host.clone()).or_default();
                    names_of_host.push((name.clone(), route.redirect.clone()));
                }
            }
        }

        for (name, spec) in services {
            // Check only explicit `routes`. A service can also list just its host names, from which
            // `all_routes` derives default routes.
            let Some(public) = spec.public.as_ref().filter(|public| public.routes.is_some()) else {
                continue;
            };
            let checked = self
                .check_route_ports(project, spec, public, &all_services)
                .and_then(|()| check_names(public, &hosts));
            checked
                .map_err(|reason| format!("service `{}`: {reason}", project.short_name(name)))?;
        }

        // The message mentions `down`, the option with the page that is shown while a service is
        // down.
        if options_bytes > ROUTE_OPTIONS_BYTES_MAX {
            return Err(format!(
                "the options of all public names would have {options_bytes} bytes, but at most \
                 {ROUTE_OPTIONS_BYTES_MAX} are allowed: they count once for each name, so shorten \
                 the `down` pages or address lists, or use a name with `*`"
            ));
        }
        Ok(())
    }

    /// Checks that the service with this `spec` may listen on each port that its `public` routes
    /// lead to. Also checks that each service which authenticates their requests exists, runs
    /// permanently, and may listen on the port that the route names.
    fn check_route_ports(
        &self,
        project: &ProjectName,
        spec: &ServiceSpec,
        public: &PublicSpec,
        all_services: &BTreeMap<&String, &ServiceSpec>,
    ) -> Result<(), String> {
        // A route without a port (`None`) uses the service's first port, and is not checked here.
        let mut explicit_ports = public.ports().flatten();
        if let Some(port) = explicit_ports.find(|port| !self.may_listen(spec, *port)) {
            // With `external`, the service stands for one outside address, like `10.0.0.9:5432`.
            let reason = if spec.external.is_some() {
                "`external` has another one"
            } else {
                "it is no TCP port in `ports`"
            };
            return Err(format!("`public` leads to port {port}, but {reason}"));
        }

        for auth in public.auths() {
            let name = project.short_name(&auth.service);
            let auth_spec = all_services
                .get(&auth.service)
                .ok_or_else(|| format!("`auth.service` names `{name}`, which is no service"))?;

            if auth_spec.schedule.is_some() {
                return Err(format!(
                    "`auth.service` names `{name}`, which runs only on a schedule"
                ));
            }

            // An omitted `auth.port` is stored as 0, and means the service's first port.
            let port = auth.port;
            let uses_first_port = port == 0;
            if uses_first_port && self.first_port(auth_spec).is_none() {
                return Err(format!("`auth` needs a `port`, because `{name}` has no `ports`"));
            }
            if !uses_first_port && !self.may_listen(auth_spec, port) {
                return Err(format!("`auth.port` is {port}, which is no port of `{name}`"));
            }
        }
        Ok(())
    }

    /// Whether the service may listen on this TCP port. A container with an address need not
    /// declare its ports.
    fn may_listen(&self, spec: &ServiceSpec, number: u16) -> bool {
        let is_declared = spec.external.is_none()
            && spec.ports.iter().any(|port| !port.udp && port.port == number);
        is_declared || spec.has_address() || self.first_port(spec) == Some(number)
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Checks that no deployed site gains a restriction of its Compose file unasked. It has been
    /// served without it, so the login server may be dead, or the list of addresses outdated.
    /// `declaration` is what `version` has declared, before it is completed.
    pub(crate) fn check_locks_nobody_out(
        &self,
        project: &ProjectName,
        version: &ModuleSet,
        declaration: &Declaration,
    ) -> Result<(), String> {
        for (service, spec) in &declaration.services {
            let deployed = self.services.get(service).and_then(|it| it.spec().public.as_deref());
            let (Some(deployed), Some(public)) = (deployed, &spec.public) else { continue };
            let added = public.inherited.iter().find(|(name, kind)| lacks(deployed, name, *kind));
            let Some((name, restriction)) = added else { continue };
            // A preview may have a password of its own in place of the routes' passwords.
            if version.scope().adds_protection || self.preview_site(project).is_some() {
                return Ok(());
            }
            let restriction = match restriction {
                Restriction::Password => "login",
                Restriction::Allow | Restriction::Deny => "list of addresses",
                Restriction::Auth => "forward authentication",
            };
            return Err(format!(
                "service `{}` is public at {name} without the {restriction} that its Compose file \
                 asks for, and adding it may lock visitors out. If it is still right, run \
                 `disco up` or `disco apply` with `--add-protection`. To keep the site open, \
                 delete the Traefik labels or routes that ask for it",
                project.short_name(service)
            ));
        }
        Ok(())
    }
}

/// Whether the `deployed` routes serve the path of `name` without this restriction. Another host
/// counts if they lack that of `name`, because a deploy from git renames the hosts.
fn lacks(deployed: &PublicSpec, name: &PublicName, restriction: Restriction) -> bool {
    let routes = deployed.all_routes();
    let answering = routes.iter().filter(|route| route.redirect.is_none());
    answering
        .flat_map(|route| route.names.iter().map(move |served| (served, route)))
        .filter(|(served, route)| route.options.covers(served, &name.path))
        .max_by_key(|(served, _)| (served.host == name.host, served.path.len()))
        .is_some_and(|(_, route)| !route.has(restriction))
}

/// Checks that a service's routes have exactly its public names, and that none of these names
/// starts a chain of redirects that is too long. `hosts` has the redirects of the whole cluster.
fn check_names(public: &PublicSpec, hosts: &Hosts) -> Result<(), String> {
    // Permissions and conflicts are checked only against `names`, so a route must add no name.
    let names_in_routes = public.routes.iter().flatten().flat_map(|route| &route.names);
    if !names_in_routes.eq(&public.names) {
        return Err("its routes must have exactly its public names".into());
    }
    if let Some(name) = public.names.iter().find(|name| redirects_endlessly(name, hosts)) {
        return Err(format!(
            "the redirects from {name} never end: give their target a route without `redirect`"
        ));
    }
    Ok(())
}

/// Whether a visitor of `name` would be redirected `REDIRECTS_MAX` times or more.
fn redirects_endlessly(name: &PublicName, hosts: &Hosts) -> bool {
    let mut address = name.clone();
    for _ in 0..REDIRECTS_MAX {
        match redirected(&address, hosts) {
            Some(next) => address = next,
            None => return false,
        }
    }
    true
}

/// Returns the address to which the cluster redirects a visitor of `address`, or `None` if it does
/// not redirect them. An exact host takes precedence over a wildcard, and the longest matching path
/// wins. The rest of the visitor's path is appended to the target.
fn redirected(address: &PublicName, hosts: &Hosts) -> Option<PublicName> {
    let names = match hosts.get(&address.host) {
        Some(names) => names,
        None => {
            let (_, parent_domain) = address.host.split_once('.')?;
            hosts.get(&format!("*.{parent_domain}"))?
        }
    };
    let (name, target) = names
        .iter()
        .filter(|(name, _)| name.covers(&address.path))
        .max_by_key(|(name, _)| name.path.len())?;
    let target = target.as_ref()?;
    Some(PublicName {
        host: target.host.clone(),
        path: format!("{}{}", target.path.trim_end_matches('/'), name.rest(&address.path)?),
    })
}
