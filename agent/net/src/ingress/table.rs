//! The routes and TLS certificates of the ingress (the HTTP reverse proxy), indexed by host name. A
//! route maps a host name and a path prefix to a service. A new table takes effect immediately,
//! without closing any connections.

use disco_model::{
    base::address_range::AddressRange,
    network::{
        ingress::{IngressRoute, IngressTable, ServedCertificate, TEST_TOKEN},
        public::PublicName,
    },
    projects::deploy::is_webhook_path,
};
use rustls::{
    crypto::ring::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, PoisonError, RwLock},
};

/// Browsers resolve all names that end in `.localhost` to the local machine (RFC 6761, 6.3). So a
/// user can test a site as `example.org.localhost` before `example.org` has a DNS record.
const LOCAL: &str = ".localhost";

#[derive(Default)]
pub(super) struct RoutingTable {
    /// The routes of each host. The route with the longest path comes first.
    routes: BTreeMap<String, Vec<Arc<IngressRoute>>>,
    /// The host whose routes apply when a request names an IP address instead of a host name.
    default_host: Option<String>,
    certificates: BTreeMap<String, Arc<CertifiedKey>>,
    /// The thumbprint of the ACME account's key, for answering HTTP-01 challenges.
    pub thumbprint: String,
    pub trusted_proxies: Option<Vec<AddressRange>>,
    /// The address range of the cluster's containers (`network_range`).
    pub network: Option<AddressRange>,
    /// See `IngressTable::admits_devices`.
    pub admits_devices: bool,
    /// The opposite of `IngressTable::is_empty`.
    has_work: bool,
    /// The hosts for which the cluster orders certificates. `None` counts as all hosts.
    acme_hosts: Option<Vec<String>>,
    /// For each service, its routes that restrict access to only a part of a host, such as
    /// `/admin`. Requests on the service's other routes are checked, so that they cannot bypass
    /// these.
    guards: BTreeMap<String, Vec<Arc<IngressRoute>>>,
}

/// How a request refers to the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HostForm {
    /// By its public name.
    Name,
    /// By an address of the node.
    Address,
    /// By its public name with `.localhost` appended.
    Local,
}

impl RoutingTable {
    /// Indexes the table that the daemon sent. A certificate that cannot be parsed is logged and
    /// skipped.
    pub(super) fn new(received: IngressTable) -> RoutingTable {
        let mut table = RoutingTable {
            has_work: !received.is_empty(),
            // The thumbprint of the ACME account's key, for answering HTTP-01 challenges.
            thumbprint: received.thumbprint,
            trusted_proxies: received.trusted_proxies,
            network: received.network,
            admits_devices: received.admits_devices,
            // The hosts for which the cluster orders certificates.
            acme_hosts: received.ordered,
            default_host: host_for_ip_addresses(&received.routes),
            ..RoutingTable::default()
        };

        // Index the routes by host. Also collect the routes that protect only a part of a host,
        // such as `/admin`. Requests on the service's other routes are checked against these
        // `guards`, so that a path like `/public/../admin` cannot bypass them.
        for route in received.routes.into_iter().map(Arc::new) {
            if route.name.path != "/" && restricts_access(&route) {
                table.guards.entry(route.service.clone()).or_default().push(route.clone());
            }
            table.routes.entry(route.name.host.clone()).or_default().push(route);
        }
        for routes in table.routes.values_mut() {
            routes.sort_by_key(|route| Reverse(route.name.path.len()));
        }

        for certificate in received.certificates {
            match parse_certificate(&certificate) {
                Ok(key) => table
                    .certificates
                    .extend(certificate.names.into_iter().map(|name| (name, key.clone()))),
                Err(error) => log::error!(
                    "cannot use the certificate for {}: {error}",
                    certificate.names.join(", ")
                ),
            }
        }
        table
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_work
    }

    pub(super) fn has_certificates(&self) -> bool {
        !self.certificates.is_empty()
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.routes.is_empty()
    }

    pub(crate) fn has_service(&self, service: &str) -> bool {
        self.routes.values().flatten().any(|route| route.service == service)
    }

    /// Returns whether a route of the service has this `IngressRoute::revision`.
    pub(super) fn has_revision(&self, service: &str, revision: u64) -> bool {
        let mut routes = self.routes.values().flatten();
        routes.any(|route| route.service == service && route.revision == Some(revision))
    }

    /// Returns whether the address belongs to a trusted proxy.
    pub(super) fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().flatten().any(|range| range.means(address, self.network))
    }

    /// Returns whether the ingress answers this ACME challenge instead of forwarding it. It answers
    /// if the cluster orders the host's certificate, if the token is Disco's own test, or if no
    /// route would take the request. Other challenges are forwarded, because some services, such as
    /// mail servers, order their own certificates.
    pub(super) fn answers_challenge(&self, host: &str, path: &str, token: &str) -> bool {
        let is_ordered = self
            .acme_hosts
            .as_ref()
            .is_none_or(|hosts| hosts.iter().any(|ordered| ordered == host));
        let has_service = || {
            self.find(host, path, false).is_some_and(|(_, host_form)| host_form == HostForm::Name)
        };
        !self.thumbprint.is_empty()
            && (is_ordered || token.starts_with(TEST_TOKEN) || !has_service())
    }

    /// Returns the address if per-address limits apply to it. Loopback and trusted proxies are
    /// exempt.
    pub(super) fn address_to_limit(&self, address: IpAddr) -> Option<IpAddr> {
        Some(address).filter(|address| !address.is_loopback() && !self.is_trusted_proxy(*address))
    }

    /// Returns the service's routes that protect only a part of a host.
    pub(super) fn guards(&self, service: &str) -> &[Arc<IngressRoute>] {
        self.guards.get(service).map_or(&[], Vec::as_slice)
    }

    /// Finds the route for a request, and says whether the request named the host by its public
    /// name, by an address, or as `<name>.localhost`. `host` must be in lower case. The
    /// `.localhost` form works only for a visitor on this machine (`is_local_visitor`).
    pub(super) fn find(
        &self,
        host: &str,
        path: &str,
        is_local_visitor: bool,
    ) -> Option<(Arc<IngressRoute>, HostForm)> {
        // Webhooks are served under any host name, so their routes have an empty host.
        if is_webhook_path(path)
            && let Some(routes) = self.routes.get("")
            && let Some(route) =
                routes.iter().find(|route| route.name.is_webhook() && route.name.covers(path))
        {
            return Some((route.clone(), HostForm::Address));
        }

        let is_address =
            host.starts_with('[') || host == "localhost" || host.parse::<Ipv4Addr>().is_ok();
        let (host, host_form) = match host.strip_suffix(LOCAL) {
            _ if is_address => (self.default_host.as_deref()?, HostForm::Address),
            Some(name) if is_local_visitor => (name, HostForm::Local),
            _ => (host, HostForm::Name),
        };

        // Prefer the exact host to a wildcard.
        let covers =
            |host: &str| self.routes.get(host)?.iter().find(|route| route.covers(path)).cloned();
        let route = match covers(host) {
            Some(route) => route,
            None => covers(&wildcard_for(host)?)?,
        };
        Some((route, host_form))
    }

    pub(super) fn certificate(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        self.certificates.get(host).or_else(|| self.certificates.get(&wildcard_for(host)?))
    }
}

/// Returns whether the route requires a password, asks another service to authenticate requests
/// (`auth`), or filters IP addresses.
fn restricts_access(route: &IngressRoute) -> bool {
    if route.logins.is_some() {
        return true;
    }
    let Some(options) = &route.options else { return false };
    options.auth.is_some() || !options.allow.is_empty() || !options.deny.is_empty()
}

/// Chooses the host whose routes serve a request to a bare IP address, like `http://203.0.113.7/`.
/// Only the routes of websites count, not those for webhooks.
fn host_for_ip_addresses(routes: &[IngressRoute]) -> Option<String> {
    let sites = || routes.iter().filter(|route| !route.name.is_webhook());
    // A service with `public: true` has no domain, and is served at the nodes' IP addresses. Its
    // route has an empty host name.
    let empty_host = PublicName::of_nodes().host;
    if sites().any(|route| route.name.host == empty_host) {
        return Some(empty_host);
    }
    // With a single public service, there is no doubt what a client wants.
    let services: BTreeSet<&str> = sites().map(|route| route.service.as_str()).collect();
    if services.len() != 1 {
        return None;
    }
    let first_site = sites().find(|route| route.redirect.is_none())?;
    Some(first_site.name.host.clone())
}

/// Returns the wildcard name that covers `host`, such as `*.example.org` for `www.example.org`.
fn wildcard_for(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

/// Parses the PEM chain and private key of a certificate for rustls.
fn parse_certificate(certificate: &ServedCertificate) -> Result<Arc<CertifiedKey>, String> {
    let chain =
        CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| error.to_string())?;
    let key = PrivateKeyDer::from_pem_slice(certificate.key.as_bytes())
        .map_err(|error| error.to_string())?;
    let key = any_supported_type(&key).map_err(|error| error.to_string())?;

    if chain.is_empty() {
        Err("it has no certificate".into())
    } else {
        Ok(Arc::new(CertifiedKey::new(chain, key)))
    }
}

/// The newest table.
#[derive(Default)]
pub(super) struct LiveTable(RwLock<Arc<RoutingTable>>);

impl LiveTable {
    pub(super) fn current(&self) -> Arc<RoutingTable> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set(&self, table: RoutingTable) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(table);
    }
}

impl fmt::Debug for LiveTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Live")
    }
}

/// Picks the certificate by the server name (SNI). If the client sends no name, or a name without a
/// certificate, the handshake fails with an alert. So the client never sees a certificate for a
/// different name.
impl ResolvesServerCert for LiveTable {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current().certificate(&hello.server_name()?.to_ascii_lowercase()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(names: &[(&str, &str)]) -> RoutingTable {
        let route = |(service, name): &(&str, &str)| IngressRoute {
            name: if *name == "true" {
                PublicName::of_nodes()
            } else {
                PublicName::parse(name).expect("a public name")
            },
            service: (*service).to_owned(),
            port: 80,
            redirect: None,
            logins: None,
            timeout_ms: 1,
            tasks: Vec::new(),
            options: None,
            auth_tasks: None,
            has_default_timeout: false,
            versions: None,
            revision: None,
        };
        RoutingTable::new(IngressTable {
            routes: names.iter().map(route).collect(),
            ..IngressTable::default()
        })
    }

    #[test]
    fn the_longest_path_of_the_host_wins() {
        let table = table(&[
            ("web", "a.org"),
            ("api", "a.org/api"),
            ("old", "a.org/api/v1"),
            ("other", "b.org/x"),
            ("any", "*.b.org"),
        ]);
        for (host, path, expected) in [
            ("a.org", "/", Some("web")),
            ("a.org", "/api", Some("api")),
            ("a.org", "/api/v1/x", Some("old")),
            ("a.org", "/apis", Some("web")),
            ("b.org", "/", None),
            ("c.org", "/", None),
            ("x.b.org", "/x", Some("any")),
            ("y.x.b.org", "/", None),
            ("127.0.0.1", "/", None),
            ("a.org.localhost", "/api", Some("api")),
        ] {
            let found = table.find(host, path, true).map(|(route, _)| route.service.clone());
            assert_eq!(found.as_deref(), expected, "{host}{path}");
        }
        assert!(
            table.find("a.org.localhost", "/", false).is_none(),
            "`.localhost` names should work only for local visitors"
        );
    }

    #[test]
    fn an_address_leads_to_the_only_service_or_to_the_one_that_wants_it() {
        let found = |names: &[(&str, &str)], host: &str| {
            Some(table(names).find(host, "/", false)?.0.service.clone())
        };
        let one = [("web", "a.org"), ("web", "www.a.org")];
        assert_eq!(
            [found(&one, "10.0.0.1"), found(&one, "[::1]"), found(&one, "localhost")],
            [(); 3].map(|()| Some("web".to_owned()))
        );
        let two = [("web", "a.org"), ("home", "true")];
        assert_eq!(
            (found(&two, "10.0.0.1").as_deref(), found(&two, "a.org").as_deref()),
            (Some("home"), Some("web"))
        );
    }
}
