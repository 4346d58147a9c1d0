//! Changes the domain names under which a project from a git repository is served.
//!
//! The repository's files may name domains like `example.org` and `api.example.org`. The site's
//! front page, here `example.org`, is on the *main host*. With `cluster.deploy({ git, public })`,
//! the cluster's owner replaces that host with a domain of their own.

use super::project::ProjectName;
use crate::{
    network::public::{PublicName, PublicRoute, PublicSpec},
    services::service::ServiceSpec,
};
use alloc::{boxed::Box, collections::BTreeMap, format, string::String, vec::Vec};

/// The usual name of the service that has the site.
pub const SITE_SERVICE: &str = "web";

/// Rewrites the domain names of `services`, so that they are served at `site` instead of at their
/// main host. For example, if `site` is `shop.test`, then `example.org` becomes `shop.test`, and
/// `api.example.org` becomes `api.shop.test`.
///
/// Services with a domain name also stop publishing their web port on the nodes. Clients use the
/// name instead, and the port could conflict with another project's.
pub fn move_site(services: &mut BTreeMap<String, ServiceSpec>, site: &PublicName) {
    let Some(old_main_host) = main_host(services, &site.host) else { return };

    for spec in services.values_mut() {
        if spec.public.is_some() {
            unpublish_web_port(spec);
        }
        if old_main_host == site.host {
            continue;
        }
        let Some(public) = &spec.public else { continue };

        // The host changes. Drop the redirects, and rename the other routes.
        let mut routes = routes_without_redirects(public);
        for name in routes.iter_mut().flat_map(|route| &mut route.names) {
            move_name(name, &old_main_host, site);
        }
        spec.public =
            if routes.is_empty() { None } else { Some(Box::new(PublicSpec::from_routes(routes))) };
    }
}

/// Stops publishing the service's first TCP port on the nodes. Clients use the domain name instead,
/// and the port would conflict with other projects that publish the same one.
fn unpublish_web_port(spec: &mut ServiceSpec) {
    if let Some(port) = spec.ports.iter_mut().find(|port| !port.udp)
        && port.public.is_some()
    {
        port.public = None;
        // Also clear the address on which the port was open, and who could reach it.
        port.at = None;
        port.scope = None;
    }
}

/// Moves one `name`, which is a host with a path prefix, from `old_main_host` to `site`.
fn move_name(name: &mut PublicName, old_main_host: &str, site: &PublicName) {
    if name.host == old_main_host {
        // With the site `shop.test/v2`, `example.org/api` becomes `shop.test/v2/api`.
        name.host.clone_from(&site.host);
        name.path = match name.path.as_str() {
            "/" => site.path.clone(),
            subpath => format!("{}{subpath}", site.path.trim_end_matches('/')),
        };
    } else if let Some((label, _)) = name.host.split_once('.') {
        // Any other host keeps its first label: `api.example.org` becomes `api.shop.test`.
        name.host = format!("{label}.{}", site.host);
    }
}

/// Chooses the main host among the public names of `services`, or returns `None` if they have none
/// apart from redirects.
///
/// The criteria are, in this order: the host is `preferred_host`, it is served at the root path, it
/// belongs to the service `web`, and it has the fewest labels.
pub(super) fn main_host(
    services: &BTreeMap<String, ServiceSpec>,
    preferred_host: &str,
) -> Option<String> {
    let mut ranked = Vec::new();
    for (service, spec) in services {
        let is_site = unprefixed_service_name(service) == SITE_SERVICE;
        let routes = spec.public.iter().flat_map(|public| routes_without_redirects(public));
        for PublicName { host, path } in routes.flat_map(|route| route.names) {
            // The lowest rank wins, and `false` sorts before `true`.
            ranked.push((
                (host != preferred_host, path != "/", !is_site, host.split('.').count()),
                host,
            ));
        }
    }
    ranked.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, host)| host)
}

/// Returns a service's name without project and stack: `web` for `shop/web` and for
/// `shop/shop-web`. The services of a stack begin with the stack's name.
pub(super) fn unprefixed_service_name(service: &str) -> String {
    let project = ProjectName::from_full_name(service);
    let short = project.short_name(service);
    short.strip_prefix(&format!("{project}-")).unwrap_or(&short).into()
}

/// Returns the routes that answer requests, without the redirects.
pub(super) fn routes_without_redirects(public: &PublicSpec) -> Vec<PublicRoute> {
    public.all_routes().iter().filter(|route| route.redirect.is_none()).cloned().collect()
}
