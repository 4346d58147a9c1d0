//! Checks that the routes of a declaration lead somewhere, and fit into a node's table.

use crate::logic::state::State;
use disco_model::{
    base::{codec, limits::ROUTE_OPTIONS_BYTES_MAX},
    network::public::{PublicName, PublicSpec},
    projects::project::ProjectName,
    services::service::ServiceSpec,
};
use std::collections::BTreeMap;

/// The longest allowed chain of redirects. Browsers give up after 20.
const REDIRECTS_MAX: usize = 10;

/// For each host, its names and where they redirect to.
type Hosts = BTreeMap<String, Vec<(PublicName, Option<PublicName>)>>;

impl State {
    /// Checks the targets, redirects and total size of the routes. `services` are all services that
    /// the project will have.
    pub(super) fn check_routes(
        &self,
        project: &ProjectName,
        services: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), String> {
        let others = self
            .services
            .iter()
            .filter(|(name, _)| !project.owns(name))
            .map(|(name, service)| (name, service.spec()));
        let all: BTreeMap<&String, &ServiceSpec> = others.chain(services).collect();
        let mut hosts = Hosts::new();
        let mut bytes = 0;
        for public in all.values().flat_map(|spec| &spec.public) {
            for route in public.all_routes().iter() {
                bytes += route.names.len() * codec::encoded_len(&route.options);
                route.names.iter().for_each(|name| {
                    hosts
                        .entry(name.host.clone())
                        .or_default()
                        .push((name.clone(), route.redirect.clone()))
                });
            }
        }

        for (name, spec) in services {
            let Some(public) = spec.public.as_ref().filter(|public| public.routes.is_some()) else {
                continue;
            };
            let checked = self
                .check_targets(project, spec, public, &all)
                .and_then(|()| check_names(public, &hosts));
            checked.map_err(|why| format!("service `{}`: {why}", project.short_name(name)))?;
        }

        if bytes > ROUTE_OPTIONS_BYTES_MAX {
            return Err(format!(
                "the options of all public names would have {bytes} bytes, but at most \
                 {ROUTE_OPTIONS_BYTES_MAX} are allowed: they count once for each name, so shorten \
                 the `down` pages or address lists, or use a name with `*`"
            ));
        }
        Ok(())
    }

    fn check_targets(
        &self,
        project: &ProjectName,
        spec: &ServiceSpec,
        public: &PublicSpec,
        all: &BTreeMap<&String, &ServiceSpec>,
    ) -> Result<(), String> {
        if let Some(port) = public.ports().flatten().find(|port| !self.may_listen(spec, *port)) {
            let way_out = if spec.external.is_some() {
                "`external` has another one"
            } else {
                "it is no TCP port in `ports`"
            };
            return Err(format!("`public` leads to port {port}, but {way_out}"));
        }

        for auth in public.auths() {
            let name = project.short_name(&auth.service);
            let other = all
                .get(&auth.service)
                .ok_or_else(|| format!("`auth.service` names `{name}`, which is no service"))?;
            match auth.port {
                _ if other.schedule.is_some() => {
                    return Err(format!(
                        "`auth.service` names `{name}`, which runs only on a schedule"
                    ));
                }
                0 if self.first_port(other).is_none() => {
                    return Err(format!("`auth` needs a `port`, because `{name}` has no `ports`"));
                }
                port @ 1.. if !self.may_listen(other, port) => {
                    return Err(format!("`auth.port` is {port}, which is no port of `{name}`"));
                }
                _ => {}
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

fn check_names(public: &PublicSpec, hosts: &Hosts) -> Result<(), String> {
    // Rights and conflicts are judged by `names`.
    if !public.routes.iter().flatten().flat_map(|route| &route.names).eq(&public.names) {
        return Err("its routes must have exactly its public names".into());
    }
    let is_endless = |name: &&PublicName| {
        (0..REDIRECTS_MAX).try_fold((*name).clone(), |at, _| redirected(&at, hosts)).is_some()
    };
    match public.names.iter().find(is_endless) {
        Some(name) => Err(format!(
            "the redirects from {name} never end: give their target a route without `redirect`"
        )),
        None => Ok(()),
    }
}

/// Where the cluster sends a visitor of this address.
fn redirected(at: &PublicName, hosts: &Hosts) -> Option<PublicName> {
    let names =
        hosts.get(&at.host).or_else(|| hosts.get(&format!("*.{}", at.host.split_once('.')?.1)))?;
    let (name, to) = names
        .iter()
        .filter(|(name, _)| name.covers(&at.path))
        .max_by_key(|(name, _)| name.path.len())?;
    let to = to.as_ref()?;
    Some(PublicName {
        host: to.host.clone(),
        path: format!("{}{}", to.path.trim_end_matches('/'), name.rest(&at.path)?),
    })
}
