//! Reads the field `public` of a service's spec: the domain names under which the ingress, Disco's
//! reverse proxy, makes the service reachable. A route is a group of such names with the same
//! options, such as a password or a redirect.
//!
//! A parameter `at` is the path of the field that is being read, for error messages.

use serde_json::Value;
use std::collections::BTreeSet;

use super::{
    restrictions, route_options,
    route_options::{COMMON_ROUTE_FIELDS, PROXYING_FIELDS, merged, secret},
};
use crate::fields::{Fields, describe_value, text, truncated};
use disco_model::{
    base::limits::PUBLIC_NAMES_MAX,
    network::{
        public::{PublicName, PublicRoute, PublicSpec, is_wildcard},
        route_options::RouteOptions,
    },
    services::service::ServiceSpec,
};

/// Reads `public`, and checks it against the other fields. Call this after `ports` has been read.
pub(crate) fn read(service: &str, fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    spec.public = fields.read("public", |at, value| public(service, at, value))?.map(Box::new);
    // The ingress needs a port to forward to. A service from a Compose file may omit it, and then
    // gets the port that its image exposes, as with Traefik.
    let is_from_compose = fields.get("compose") == Some(&Value::Bool(true));
    if spec.lacks_public_port() && !is_from_compose {
        return Err(
            "`public` needs `ports`, like `ports: [8080]`: clients reach the first port".into()
        );
    }
    if spec.public.is_some() && spec.schedule.is_some() {
        return Err("`public` cannot be used together with `schedule`: nothing answers between \
                    two runs"
            .into());
    }
    Ok(())
}

/// Reads `public` of `service` in any of its forms: a domain name, a list of names, `true` for the
/// nodes' own addresses, or an object with options. Refuses duplicate names.
fn public(service: &str, at: &str, value: &Value) -> Result<PublicSpec, String> {
    let public = match value {
        Value::Bool(true) | Value::String(_) | Value::Array(_) => {
            read_names_with_aliases(at, value, PublicRoute::default())?
        }
        Value::Object(_) => read_object_form(service, at, value)?,
        other => {
            return Err(format!(
                "`{at}` must be a name like \"example.org\", a list of names, an object with \
                 `names` or `routes`, or true, not {}",
                describe_value(other)
            ));
        }
    };
    let mut seen = BTreeSet::new();
    match public.names.iter().find(|name| !seen.insert(*name)) {
        Some(duplicate) => Err(format!("`{at}` has {duplicate} twice")),
        None => Ok(public),
    }
}

/// Reads the object form of `public`. It has either `names`, of which the first serves requests and
/// the others redirect to it, or a list of `routes`. Its other options are the defaults for all
/// routes.
fn read_object_form(service: &str, at: &str, value: &Value) -> Result<PublicSpec, String> {
    let fields = Fields::parse(
        value,
        &format!("{at}."),
        &[
            &["names", "routes", "restrictions", "certificate", "if_exposed"],
            PROXYING_FIELDS,
            COMMON_ROUTE_FIELDS,
        ]
        .concat(),
    )?;
    let defaults = route_options::read(service, &fields, PublicRoute::default())?;
    let public = match (fields.get("names"), fields.get("routes")) {
        (Some(names), None) => read_names_with_aliases(&format!("{at}.names"), names, defaults)?,
        (None, Some(list)) => {
            PublicSpec::from_routes(routes(service, &format!("{at}.routes"), list, &defaults)?)
        }
        (None, None) => {
            return Err(format!(
                "`{at}.names` is missing: a list like [\"example.org\"]; or use `routes`"
            ));
        }
        (Some(_), Some(_)) => {
            return Err(format!(
                "`{at}` has both `names` and `routes`: move the names into `routes`"
            ));
        }
    };
    let public = match fields.get("restrictions") {
        None => public,
        // The text says why the restrictions cannot be written as routes.
        Some(Value::String(reason)) => restrictions::inherit(public, Err(reason.as_str()))?,
        Some(list) => {
            let former =
                routes(service, &format!("{at}.restrictions"), list, &PublicRoute::default())?;
            restrictions::inherit(public, Ok(former.as_slice()))?
        }
    };
    let certificate = |at: &str, value: &Value| {
        secret(at, value, "a secret with a certificate and its key as PEM, like secret(\"site\")")
    };
    Ok(PublicSpec {
        certificate: fields.read("certificate", certificate)?,
        // With `if_exposed`, it is no error if neither the service nor its image has a port.
        if_exposed: fields.read_flag("if_exposed")?,
        ..public
    })
}

/// Reads a list of domain names. The first name serves requests with the options of `main`, and the
/// others are aliases that redirect to it.
fn read_names_with_aliases(
    at: &str,
    value: &Value,
    main: PublicRoute,
) -> Result<PublicSpec, String> {
    let mut names = names(at, value)?;
    if names.len() > 1 && is_wildcard(&names[0].host) {
        return Err(format!(
            "`{at}` cannot begin with {}: the other names redirect to the first one; use `routes`",
            names[0]
        ));
    }

    // Releases from before routes existed store only a list of names, a password and a timeout. Use
    // that simpler form if nothing else is set, so that they can still read the spec.
    let fits_simple_form = main.port.is_none() && main.options == RouteOptions::default();
    if fits_simple_form {
        return Ok(PublicSpec {
            names,
            password: main.password,
            timeout_ms: main.timeout_ms,
            ..PublicSpec::default()
        });
    }

    // Otherwise, store one route for the first name, and one for the aliases.
    let aliases = names.split_off(1);
    let alias_route =
        PublicRoute { names: aliases, ..redirect_route(names[0].clone(), main.options.clone()) };
    let mut routes = vec![PublicRoute { names, ..main }];
    if !alias_route.names.is_empty() {
        routes.push(alias_route);
    }
    Ok(PublicSpec::from_routes(routes))
}

/// Creates a route that redirects to `to`. It keeps only the options that apply to a redirect.
fn redirect_route(
    to: PublicName,
    RouteOptions { response_headers, allow, deny, .. }: RouteOptions,
) -> PublicRoute {
    let options = RouteOptions { response_headers, allow, deny, ..RouteOptions::default() };
    PublicRoute { redirect: Some(to), options, ..PublicRoute::default() }
}

/// Reads `public.routes`. Merges routes that differ only in their names, so that the spec stores
/// their options once.
fn routes(
    service: &str,
    at: &str,
    value: &Value,
    defaults: &PublicRoute,
) -> Result<Vec<PublicRoute>, String> {
    let items = value.as_array().filter(|items| (1..=PUBLIC_NAMES_MAX).contains(&items.len()));
    let items = items.ok_or_else(|| {
        format!("`{at}` must be a list of 1 to {PUBLIC_NAMES_MAX} names or objects with `names`")
    })?;
    let mut named = Vec::new();
    for (i, item) in items.iter().enumerate() {
        named.push(route(service, &format!("{at}[{i}]"), item, defaults.clone())?);
    }
    Ok(merged(named))
}

/// Reads one entry of `public.routes`: either only names, or an object with `names` and options
/// that override `defaults`. Returns the names separately from the route, so that the caller can
/// merge routes with equal options.
fn route(
    service: &str,
    at: &str,
    value: &Value,
    defaults: PublicRoute,
) -> Result<(Vec<PublicName>, PublicRoute), String> {
    if !value.is_object() {
        return Ok((names(at, value)?, defaults));
    }
    let fields = Fields::parse(
        value,
        &format!("{at}."),
        &[&["names", "redirect"], PROXYING_FIELDS, COMMON_ROUTE_FIELDS].concat(),
    )?;
    let names = fields.read("names", names)?.ok_or_else(|| {
        format!("`{at}.names` is missing: a name like \"example.org\", or a list")
    })?;
    let route = route_options::read(service, &fields, defaults)?;
    let Some(target) = fields.read("redirect", name)? else { return Ok((names, route)) };
    if is_wildcard(&target.host) {
        return Err(format!("`{at}.redirect` must be a name without `*`"));
    }

    // A redirect never reaches the service, so it cannot have options like `password`.
    for field in PROXYING_FIELDS {
        if fields.get(field).is_some_and(|value| !value.is_null()) {
            return Err(format!("`{at}` only redirects, so leave out `{field}`"));
        }
    }
    Ok((names, redirect_route(target, route.options)))
}

/// Reads a domain name or a list of them. `true` stands for the nodes' own addresses.
fn names(at: &str, value: &Value) -> Result<Vec<PublicName>, String> {
    match value {
        Value::Bool(true) => Ok(vec![PublicName::of_nodes()]),
        Value::String(_) => Ok(vec![name(at, value)?]),
        Value::Array(items) if items.is_empty() || items.len() > PUBLIC_NAMES_MAX => {
            Err(format!("`{at}` must have 1 to {PUBLIC_NAMES_MAX} names"))
        }
        Value::Array(items) => {
            items.iter().enumerate().map(|(i, item)| name(&format!("{at}[{i}]"), item)).collect()
        }
        other => {
            Err(format!("`{at}` must be a name or a list of names, not {}", describe_value(other)))
        }
    }
}

fn name(at: &str, value: &Value) -> Result<PublicName, String> {
    let text = text(at, value)?;
    PublicName::parse(&text)
        .map_err(|why| format!("`{at}` cannot be \"{}\": {why}", truncated(&text)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read_public(value: Value) -> Result<PublicSpec, String> {
        public("web", "public", &value)
    }

    /// The kind, and the options of the routes as `disco plan` shows them.
    fn planned(value: Value) -> (u32, Vec<String>) {
        let spec = ServiceSpec {
            public: Some(read_public(value).expect("it is valid").into()),
            ..ServiceSpec::default()
        };
        let line = |(name, value): (String, Vec<String>)| {
            Some(format!("[{} {}", name.strip_prefix("public[")?, value.join(" ")))
        };
        (spec.feature_level(), spec.options().into_iter().filter_map(line).collect())
    }

    #[test]
    fn a_route_takes_the_defaults_that_it_does_not_replace() {
        let (kind, lines) = planned(json!({
            "auth": { "service": "login" }, "headers": { "response": { "Server": null } },
            "routes": [
                { "names": "www.a.org", "redirect": "a.org" },
                "a.org",
                { "names": ["a.org/api"], "port": 9000, "auth": null, "sticky": true, "headers": { "response": { "X-A": "1" } } },
            ],
        }));
        let expected = [
            "[a.org].headers.response server=",
            "[a.org].auth login /",
            "[a.org/api].port 9000",
            "[a.org/api].sticky disco-web",
            "[a.org/api].headers.response server= x-a=1",
            "[www.a.org].redirect a.org",
            "[www.a.org].headers.response server=",
        ];
        assert_eq!((kind, lines), (8, expected.map(String::from).into()));
        assert_eq!(
            planned(json!({ "names": ["a.org", "b.org"], "compress": true })).1,
            ["[a.org].compress true", "[b.org].redirect a.org"]
        );
        assert_eq!(planned(json!({ "names": ["a.org", "b.org"], "timeout": 5 })), (7, vec![]));
        assert_eq!(planned(json!({ "names": "a.org", "ignore_errors": false })), (7, vec![]));
        let but_one = json!(["a.org", { "names": "b.org", "ignore_errors": false }]);
        assert_eq!(
            planned(json!({ "routes": but_one, "ignore_errors": true })),
            (13, vec!["[a.org].ignore_errors true".into()])
        );
        let alike = read_public(
            json!({ "routes": ["a.org", "*.a.org", true], "allow": ["private", "cloudflare"] }),
        )
        .expect("it is valid");
        assert_eq!(
            alike
                .all_routes()
                .iter()
                .map(|route| (route.names.len(), route.options.allow.len()))
                .collect::<Vec<_>>(),
            [(3, 28)]
        );
    }

    #[test]
    fn a_wrong_option_of_a_route_is_named() {
        for (mut route, expected) in [
            (json!({ "allow": [] }), "`public.routes[0].allow` is empty"),
            (json!({ "deny": ["10.0.0.0/33"] }), "has \"10.0.0.0/33\": use an address"),
            (
                json!({ "headers": { "request": { "Content-Length": "1" } } }),
                "cannot have `Content-Length`",
            ),
            (json!({ "headers": { "request": { "Host": null } } }), "cannot remove `Host`"),
            (json!({ "headers": { "response": { "a b": "1" } } }), "no name of a header"),
            (json!({ "headers": { "response": { "a": "1\r\nb: 2" } } }), "must be one line"),
            (json!({ "headers": { "response": { "a": "1", "A": "2" } } }), "twice"),
            (json!({ "sticky": "no" }), "write false"),
            (json!({ "sticky": "a;b" }), "the name of a cookie"),
            (json!({ "auth": { "service": "http://login" } }), "must be the name of a service"),
            (json!({ "auth": { "service": "login", "path": "/a b" } }), "auth.path` must be like"),
            (json!({ "down": "./down.html" }), "must be the page itself"),
            (json!({ "down": "<p>".repeat(20_000) }), "has 60000 bytes"),
            (json!({ "redirect": "b.org", "port": 80 }), "only redirects, so leave out `port`"),
            (json!({ "redirect": "*.b.org" }), "without `*`"),
        ] {
            route["names"] = json!("a.org");
            let error = read_public(json!({ "routes": [route] })).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_service_is_public_at_one_name_several_or_the_addresses_of_the_nodes() {
        let shown = |value| {
            read_public(value).map(|public| {
                public.names.iter().map(PublicName::to_string).collect::<Vec<_>>().join(" ")
            })
        };
        assert_eq!(shown(json!("example.org")).as_deref(), Ok("example.org"));
        assert_eq!(
            shown(json!(["example.org", "www.example.org"])).as_deref(),
            Ok("example.org www.example.org")
        );
        assert_eq!(shown(json!(true)).as_deref(), Ok("true"));
        let full = json!({
            "names": ["stage.example.org/api"], "password": { "secret": "stage" }, "timeout": "5s", "certificate": { "secret": "site" },
        });
        let full = read_public(full).expect("all fields are right");
        assert_eq!((full.password.as_deref(), full.timeout_ms), (Some("stage"), Some(5_000)));
        assert_eq!(full.certificate.as_deref(), Some("site"));
        for (value, expected) in [
            (json!(false), "`public` must be a name like \"example.org\""),
            (json!([]), "`public` must have 1 to 4096 names"),
            (json!(["a.org", "A.org"]), "`public` has a.org twice"),
            (json!(["*.a.org", "a.org"]), "`public` cannot begin with *.a.org"),
            (json!(["a.org", "b c"]), "`public[1]` cannot be \"b c\": a host name has letters"),
            (json!({ "password": { "secret": "x" } }), "`public.names` is missing"),
            (
                json!({ "names": ["a.org"], "password": "hunter2" }),
                "`public.password` must be a secret whose lines are USER:PASSWORD",
            ),
            (
                json!({ "names": ["a.org"], "certificate": "-----BEGIN" }),
                "`public.certificate` must be a secret with a certificate and its key",
            ),
            (json!({ "names": ["a.org"], "timeout": 0 }), "`public.timeout` must be longer than 0"),
        ] {
            let error = read_public(value).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
