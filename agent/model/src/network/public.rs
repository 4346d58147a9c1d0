//! A service's `public` option: the names under which it is reachable from the internet.

use super::route_options::{ForwardAuth, RouteOptions};
use crate::base::{
    limits::{PUBLIC_HOST_BYTES_MAX, PUBLIC_PATH_BYTES_MAX},
    units,
    units::option,
};
use alloc::{
    borrow::{Cow, ToOwned},
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::{fmt, net::IpAddr};
use minicbor::{Decode, Encode};

/// How long a service may take to begin its answer, unless its declaration says otherwise.
pub const ANSWER_TIMEOUT_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PublicSpec {
    /// All names; never empty. Without `routes`, requests to any name but the first are redirected
    /// to the first.
    #[n(0)]
    pub names: Vec<PublicName>,
    /// The name of a secret in the service's project. It holds one `user:password` per line, and
    /// visitors must log in with one of them.
    #[n(1)]
    pub password: Option<String>,
    /// How long the service may take to begin its answer.
    #[n(2)]
    pub timeout_ms: Option<u64>,
    /// The name of a secret in the service's project. It holds a certificate for all names, and the
    /// matching private key. If this is set, the cluster orders no certificate.
    #[n(3)]
    pub certificate: Option<String>,
    /// Each of `names` is in one route (feature level 8). The routes have their own `password` and
    /// `timeout_ms`.
    #[n(4)]
    pub routes: Option<Vec<PublicRoute>>,
    /// If true, it is not an error that the service has no port and its image exposes none. The
    /// leader clears this flag when it looks up the image.
    #[cbor(skip)]
    pub if_exposed: bool,
    /// The restrictions that these names have got from the option `restrictions`. The leader clears
    /// the list once its plan has compared them with the deployed routes.
    #[cbor(skip)]
    pub inherited: Vec<(PublicName, Restriction)>,
}

/// An option of a route that keeps some visitors out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restriction {
    Password,
    Allow,
    Deny,
    Auth,
}

/// Names whose requests are treated alike.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PublicRoute {
    #[n(0)]
    pub names: Vec<PublicName>,
    /// `None`: the service's first port.
    #[n(1)]
    pub port: Option<u16>,
    #[n(2)]
    pub redirect: Option<PublicName>,
    #[n(3)]
    pub password: Option<String>,
    #[n(4)]
    pub timeout_ms: Option<u64>,
    #[n(5)]
    pub options: RouteOptions,
}

impl PublicRoute {
    /// Whether the route passes requests on, but only the requests of some visitors.
    pub fn is_protected(&self) -> bool {
        self.redirect.is_none()
            && (self.password.is_some()
                || self.options.auth.is_some()
                || !self.options.allow.is_empty())
    }

    pub fn has(&self, restriction: Restriction) -> bool {
        match restriction {
            Restriction::Password => self.password.is_some(),
            Restriction::Allow => !self.options.allow.is_empty(),
            Restriction::Deny => !self.options.deny.is_empty(),
            Restriction::Auth => self.options.auth.is_some(),
        }
    }

    /// Returns the name and the value of each option that this route sets, so that `disco plan` can
    /// show what changes.
    fn options(&self) -> impl Iterator<Item = (String, Vec<String>)> {
        let route_options = [
            option("port", self.port.map(|port| port.to_string())),
            option("redirect", self.redirect.as_ref().map(PublicName::to_string)),
            option("password", self.password.as_ref().map(|name| format!("secret {name}"))),
            option("timeout", self.timeout_ms.map(units::duration)),
        ];
        route_options
            .into_iter()
            .chain(self.options.listed())
            .filter(|(_, value)| !value.is_empty())
    }
}

impl RouteOptions {
    /// Whether a route with these options gets the requests for `path` under its `name`.
    pub fn covers(&self, name: &PublicName, path: &str) -> bool {
        if self.is_prefix.is_some() { path.starts_with(&name.path) } else { name.covers(path) }
    }
}

impl PublicSpec {
    /// Builds the option from its routes. Names that answer come before names that redirect,
    /// because the first name is shown as the service's address.
    pub fn from_routes(mut routes: Vec<PublicRoute>) -> PublicSpec {
        routes.sort_by_key(|route| route.redirect.is_some());
        PublicSpec {
            names: routes.iter().flat_map(|route| &route.names).cloned().collect(),
            routes: Some(routes),
            ..PublicSpec::default()
        }
    }

    /// Returns the routes, which say what happens to the requests for each public name.
    ///
    /// The short form of the option lists only names. It stands for up to two routes: one that
    /// passes requests for the first name to the service, and one that redirects the other names to
    /// the first.
    pub fn all_routes(&self) -> Cow<'_, [PublicRoute]> {
        let (None, Some((first, others))) = (&self.routes, self.names.split_first()) else {
            return self.routes.as_deref().unwrap_or_default().into();
        };
        let password = self.password.clone();
        let timeout_ms = self.timeout_ms;
        let main = PublicRoute {
            names: [first.clone()].into(),
            password,
            timeout_ms,
            ..PublicRoute::default()
        };
        let aliases = PublicRoute {
            names: others.into(),
            redirect: Some(first.clone()),
            ..PublicRoute::default()
        };
        [main, aliases].into_iter().filter(|route| !route.names.is_empty()).collect()
    }

    /// The ports that get requests. `None`: the service's first port.
    pub fn ports(&self) -> impl Iterator<Item = Option<u16>> {
        let answering = self.routes.iter().flatten().filter(|route| route.redirect.is_none());
        answering.map(|route| route.port).chain(self.routes.is_none().then_some(None))
    }

    pub fn auths(&self) -> impl Iterator<Item = &ForwardAuth> {
        self.routes.iter().flatten().filter_map(|route| route.options.auth.as_ref())
    }

    pub(crate) fn secrets(&self) -> impl Iterator<Item = &String> {
        [&self.password, &self.certificate]
            .into_iter()
            .chain(self.routes.iter().flatten().map(|route| &route.password))
            .flatten()
            .chain(self.templates())
    }

    /// Returns the texts of the routes that have secrets in them.
    pub(crate) fn templates(&self) -> impl Iterator<Item = &String> {
        self.routes.iter().flatten().flat_map(|route| route.options.templates())
    }

    /// Returns the name and the value of each part of the option `public`, so that `disco plan` can
    /// show what changes. A route's options are listed under each of its names, like
    /// `public[example.org].port`.
    pub(crate) fn options(&self) -> impl Iterator<Item = (String, Vec<String>)> {
        let names = option("public", self.names.iter().map(PublicName::to_string));
        let password = self
            .password
            .as_ref()
            .map(|name| option("public.password", [format!("secret {name}")]));
        let timeout = self.timeout_ms.map(|ms| option("public.timeout", [units::duration(ms)]));
        let certificate = self
            .certificate
            .as_ref()
            .map(|name| option("public.certificate", [format!("secret {name}")]));
        let routes_by_name = self
            .routes
            .iter()
            .flatten()
            .flat_map(|route| route.names.iter().map(move |name| (name, route)));
        let route_options = routes_by_name.flat_map(|(name, route)| {
            route.options().map(move |(option, value)| (format!("public[{name}].{option}"), value))
        });
        let route_count =
            self.routes.as_ref().map(|routes| option("public.routes", [routes.len().to_string()]));
        [Some(names), password, timeout, certificate, route_count]
            .into_iter()
            .flatten()
            .chain(route_options)
    }
}

/// Says that the published `port` of `service` bypasses the protection of `route`, and what to do.
/// The task listens on `target`. Only a service that `has_own_network` can bind a port to an address.
pub(crate) fn describe_bypass(
    service: &str,
    route: &str,
    port: u16,
    target: u16,
    has_own_network: bool,
) -> String {
    let advice = if has_own_network {
        format!(
            "bind it to the node itself, like \"127.0.0.1:{port}:{target}\" in a Compose file, or \
             with `at: \"127.0.0.1\"` in cluster.js and `x-disco`; to keep it open on purpose, write \
             the node's own address in place of 127.0.0.1"
        )
    } else {
        "list it under `expose` in a Compose file, or without `public` in cluster.js, and let the \
         node's firewall close it; to serve clients without the protection on purpose, publish \
         another port of the program"
            .into()
    };
    format!(
        "service `{service}` publishes port {port} to everybody, which bypasses the protection of \
         the route {route}: {advice}"
    )
}

/// Whether this is a host name like `*.example.org`, in which `*` matches any one label.
pub fn is_wildcard(host: &str) -> bool {
    host.starts_with("*.")
}

/// A host name, and the path prefix under which requests go to the service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PublicName {
    /// In lower case. It is empty for `public: true`. The service then gets the requests that use a
    /// node's IP address instead of a host name.
    #[n(0)]
    pub host: String,
    /// `/` for all paths. `/api` matches `/api` and everything below it.
    #[n(1)]
    pub path: String,
}

impl PublicName {
    /// Returns the name for `public: true`, which matches requests to the IP addresses of the
    /// nodes.
    pub fn of_nodes() -> PublicName {
        PublicName { host: String::new(), path: "/".into() }
    }

    /// Parses a public name: a host with an optional path prefix, like `example.org`,
    /// `*.example.org` or `example.org/api`. The host is converted to lower case, and trailing
    /// slashes are removed.
    ///
    /// # Errors
    /// Why the text is not a valid public name.
    pub fn parse(text: &str) -> Result<PublicName, PublicNameError> {
        if text.contains("://") {
            return Err(PublicNameError::Protocol);
        }

        // Check the host.
        let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let host = host.to_ascii_lowercase();
        let domain = host.strip_prefix("*.").unwrap_or(&host);
        if domain.contains('*') || is_wildcard(&host) && !domain.contains('.') {
            return Err(PublicNameError::Wildcard);
        }
        if !host.is_ascii() {
            return Err(PublicNameError::NotAscii);
        }
        if host.contains(':') {
            return Err(PublicNameError::Port);
        }
        if host.parse::<IpAddr>().is_ok() {
            return Err(PublicNameError::Address);
        }
        let is_label = |label: &str| {
            let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            !label.is_empty()
                && label.len() <= 63
                && !label.starts_with('-')
                && !label.ends_with('-')
                && label.chars().all(plain)
        };
        if host.len() > PUBLIC_HOST_BYTES_MAX || !domain.split('.').all(is_label) {
            return Err(PublicNameError::Host);
        }

        // Check the path.
        let path = path.trim_end_matches('/');
        // Refuse empty segments, `.` and `..`. Browsers normalize paths, so no request would match
        // a path with such segments.
        let is_part = |part: &str| !part.is_empty() && part != "." && part != "..";
        let is_plain = |c: char| c.is_ascii_graphic() && !"?#%\\\"<>".contains(c);
        if path.len() > PUBLIC_PATH_BYTES_MAX
            || !path.split('/').skip(1).all(is_part)
            || !path.chars().all(is_plain)
        {
            return Err(PublicNameError::Path);
        }
        Ok(PublicName {
            host,
            path: if path.is_empty() { "/".to_owned() } else { path.to_owned() },
        })
    }

    /// Whether this name covers requests for `path`. For example, `example.org/api` covers `/api`
    /// and `/api/x`, but not `/apis`.
    pub fn covers(&self, path: &str) -> bool {
        self.rest(path).is_some()
    }

    /// The part of `path` after this name's own path; `None` if this name does not cover `path`.
    pub fn rest<'a>(&self, path: &'a str) -> Option<&'a str> {
        path.strip_prefix(self.path.trim_end_matches('/'))
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

/// Formats the name as it is written in cluster.js.
impl fmt::Display for PublicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.host.is_empty() && !self.is_webhook() { "true" } else { &self.host })?;
        f.write_str(if self.path == "/" { "" } else { &self.path })
    }
}

/// Why a text is not a public name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublicNameError {
    Protocol,
    Wildcard,
    NotAscii,
    Port,
    Address,
    Host,
    Path,
}

impl fmt::Display for PublicNameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Protocol => {
                f.write_str("leave out `https://`: both HTTP and HTTPS lead to the service")
            }
            Self::Wildcard => {
                f.write_str("`*` can only be the first part, like in \"*.example.org\"")
            }
            Self::NotAscii => f.write_str(
                "write the name in its ASCII (Punycode) form, like \"xn--bcher-kva.example\"",
            ),
            Self::Port => {
                f.write_str("leave out the port: services are public at the ports 80 and 443")
            }
            Self::Address => f.write_str(
                "it is an address; `true` makes the service public at the addresses of the nodes",
            ),
            Self::Host => f.write_str(
                "a host name has letters, digits and `-`, in parts with `.` between them",
            ),
            Self::Path => f.write_str("a path is like \"/api\", without `?`, `#`, `%` and `..`"),
        }
    }
}

impl core::error::Error for PublicNameError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_name_is_a_host_and_perhaps_a_path() {
        let parsed = |text| PublicName::parse(text).map(|name| (name.to_string(), name.path));
        let fine = |shown: &str, path: &str| Ok((shown.to_owned(), path.to_owned()));
        assert_eq!(parsed("Example.org"), fine("example.org", "/"));
        assert_eq!(parsed("example.org/"), fine("example.org", "/"));
        assert_eq!(parsed("*.example.org/api"), fine("*.example.org/api", "/api"));
        assert_eq!(parsed("example.org/API/v1/"), fine("example.org/API/v1", "/API/v1"));
        for (text, expected) in [
            ("https://example.org", "leave out `https://`"),
            ("*.org", "like in \"*.example.org\""),
            ("a.*.example.org", "like in \"*.example.org\""),
            ("example.org:8080", "leave out the port"),
            ("203.0.113.7", "`true`"),
            ("bücher.example", "xn--"),
            ("", "a host name has letters"),
            ("-a.example", "a host name has letters"),
            ("example..org", "a host name has letters"),
            ("example.org/../x", "a path is like"),
            ("example.org/a//b", "a path is like"),
            ("example.org/a?b", "a path is like"),
        ] {
            let error = alloc::format!("{}", parsed(text).expect_err(text));
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_path_covers_itself_and_what_is_below() {
        let covers = |name: &str, path| PublicName::parse(name).expect("a name").covers(path);
        assert!(
            covers("a.org", "/")
                && covers("a.org", "/x")
                && covers("a.org/api", "/api")
                && covers("a.org/api", "/api/x")
        );
        assert!(
            !covers("a.org/api", "/apis")
                && !covers("a.org/api", "/")
                && !covers("a.org/api", "/x/api")
        );
    }
}
