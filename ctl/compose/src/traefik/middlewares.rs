//! Turns middlewares into the options of a route. A middleware with a setting that is not known
//! here is not translated at all.

use super::redirect::Redirect;
use crate::{
    secrets::Secrets,
    yaml::{Entry, Text},
};
use disco_model::network::public::PublicName;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;

/// Of one router, with the members of its chains.
const STEPS_MAX: usize = 32;
const SETTINGS_BYTES_MAX: usize = 32 * 1024;
/// Settings of `headers` that set one header of the answer: to the value here if they are true, or
/// else to their own.
const HEADERS: [(&str, &str, Option<&str>); 10] = [
    ("framedeny", "x-frame-options", Some("DENY")),
    ("contenttypenosniff", "x-content-type-options", Some("nosniff")),
    ("browserxssfilter", "x-xss-protection", Some("1; mode=block")),
    ("customframeoptionsvalue", "x-frame-options", None),
    ("custombrowserxssvalue", "x-xss-protection", None),
    ("contentsecuritypolicy", "content-security-policy", None),
    ("contentsecuritypolicyreportonly", "content-security-policy-report-only", None),
    ("referrerpolicy", "referrer-policy", None),
    ("permissionspolicy", "permissions-policy", None),
    ("featurepolicy", "feature-policy", None),
];

/// By keys like `stripprefix.prefixes`.
type Settings = BTreeMap<String, Text>;

/// The middlewares that the labels of a stack define.
#[derive(Default)]
pub(crate) struct Middlewares {
    /// `None`: its labels contradict each other.
    defined: BTreeMap<String, Option<Settings>>,
    /// The services that `forwardauth` can reach, by their host names.
    hosts: BTreeMap<String, String>,
    /// The secret for each value of `basicauth.users`.
    passwords: BTreeMap<String, Json>,
}

/// What the middlewares of one router do.
pub(crate) struct Effects {
    /// An object with options of a route.
    pub options: Json,
    /// Whether plain HTTP is redirected.
    pub needs_https: bool,
    /// The size of their settings.
    pub bytes: usize,
    prefixes: Vec<String>,
    redirect: Option<Redirect>,
    steps: usize,
}

impl Middlewares {
    pub(crate) fn of(
        kept: &[&Entry],
        left_out: &[&Entry],
        secrets: &Secrets,
        full_name: &dyn Fn(&str) -> String,
    ) -> Middlewares {
        let mut all = Middlewares::default();
        for label in kept
            .iter()
            .chain(left_out)
            .filter_map(|service| service.value.field("labels")?.pairs(&['=']).ok())
            .flatten()
        {
            let key = label.name.to_ascii_lowercase();
            let Some((name, key)) =
                key.strip_prefix("traefik.http.middlewares.").and_then(|rest| rest.split_once('.'))
            else {
                continue;
            };

            let known = all.defined.entry(name.into()).or_insert(Some(Settings::new()));
            let value = label.value.unwrap_or_default();
            if let Some(lines) = logins(&value.text)
                && key == "basicauth.users"
            {
                all.passwords.insert(
                    value.text.clone(),
                    secrets.keep(&format!("{name}-users"), name, lines),
                );
            }
            known.take_if(|settings| {
                settings
                    .insert(key.into(), value.clone())
                    .is_some_and(|other| other.text != value.text)
            });
        }

        for service in kept.iter().filter(|service| service.value.field("network_mode").is_none()) {
            all.hosts.insert(service.name.clone(), full_name(&service.name));
            if let Some(Ok(host)) = service.value.field("container_name").map(|name| name.string())
            {
                all.hosts.entry(host).or_insert_with(|| full_name(&service.name));
            }
        }
        all
    }

    /// Also returns why a middleware cannot be translated. `names` has commas.
    pub(crate) fn effects(&self, names: &str) -> (Effects, Option<String>) {
        let mut effects = Effects {
            options: json!({}),
            needs_https: false,
            prefixes: Vec::new(),
            redirect: None,
            steps: 0,
            bytes: 0,
        };
        let obstacle = list(names).try_for_each(|name| self.add(name, &mut effects)).err();
        (effects, obstacle)
    }

    fn add(&self, name: &str, effects: &mut Effects) -> Result<(), String> {
        effects.steps += 1;
        let settings = self
            .defined
            .get(name.to_ascii_lowercase().trim_end_matches("@docker"))
            .and_then(Option::as_ref);
        let settings = match settings {
            Some(settings) if effects.steps <= STEPS_MAX => settings,
            _ => return Err(format!("its middleware `{name}` may require a login")),
        };
        for (key, value) in settings {
            effects.bytes += key.len() + value.text.len();
            if effects.bytes > SETTINGS_BYTES_MAX {
                return Err(format!("its middlewares have more than {SETTINGS_BYTES_MAX} bytes"));
            }
            if key == "chain.middlewares" {
                list(&value.text).try_for_each(|name| self.add(name, effects))?;
            } else if self.translate(key, value, settings, effects).is_none() {
                let way_out =
                    if key.starts_with("basicauth.") { "`public.password`" } else { "`public`" };
                return Err(format!(
                    "`{key}` of its middleware `{name}` cannot be translated; use {way_out} in \
                     `x-disco`"
                ));
            }
        }
        Ok(())
    }

    fn translate(
        &self,
        key: &str,
        value: &Text,
        settings: &Settings,
        effects: &mut Effects,
    ) -> Option<()> {
        let text = value.text.as_str();
        let options = &mut effects.options;
        let other = |key: &str| settings.get(key).map(|value| value.text.as_str());

        match key.split_once('.').unwrap_or((key, "")) {
            ("redirectscheme", _) => effects.needs_https = true,
            // The nodes try another task anyway.
            ("retry", _) => {}
            ("basicauth", "users") => {
                set_once(&mut options["password"], self.passwords.get(text)?.clone())?
            }
            ("basicauth", "realm" | "removeheader") => _ = other("basicauth.users")?,
            ("compress", "") => options["compress"] = json!(is_true(text)),
            ("compress", _) => options["compress"] = json!(true),
            ("stripprefix", "prefixes") if effects.prefixes.is_empty() => {
                effects.prefixes = list(text).map(String::from).collect()
            }
            ("stripprefix", "forceslash") => {}
            ("ipallowlist" | "ipwhitelist", "sourcerange") => {
                set_once(&mut options["allow"], list(text).collect())?
            }
            // Otherwise the auth service would judge another path than it does with Traefik.
            ("forwardauth", "address") if effects.prefixes.is_empty() => {
                set_once(
                    &mut options["auth"],
                    self.auth(text, other("forwardauth.authresponseheaders"))?,
                )?;
            }
            (
                "forwardauth",
                "authresponseheaders" | "trustforwardheader" | "maxresponsebodysize",
            ) => _ = other("forwardauth.address")?,
            ("redirectregex", "regex")
                if effects.redirect.is_none() && effects.prefixes.is_empty() =>
            {
                effects.redirect =
                    Some(Redirect::parse(text, other("redirectregex.replacement")?)?);
            }
            ("redirectregex", "replacement" | "permanent") => _ = other("redirectregex.regex")?,
            ("headers", key) => header(key, value, settings, options)?,
            _ => return None,
        }
        Some(())
    }

    fn auth(&self, address: &str, headers: Option<&str>) -> Option<Json> {
        let address = address.trim().strip_prefix("http://")?;
        let (host, path) = address.find('/').map_or((address, "/"), |at| address.split_at(at));
        let (host, port) = host.split_once(':').unwrap_or((host, "80"));
        let headers: Json = list(headers.unwrap_or_default()).collect();
        Some(
            json!({ "service": self.hosts.get(host)?, "port": port.parse::<u16>().ok()?, "path": path, "headers": headers }),
        )
    }
}

impl Effects {
    pub(crate) fn protects(&self) -> bool {
        ["allow", "auth", "password"].iter().any(|option| self.options.get(option).is_some())
    }

    /// The entry of `routes` for one name.
    pub(crate) fn route(&self, name: &PublicName) -> Result<Json, String> {
        let mut route = self.options.clone();
        let target =
            self.redirect.as_ref().map_or(Some(name.clone()), |redirect| redirect.target(name));
        let target = target.ok_or_else(|| format!("it redirects only a part of {name}"))?;
        if target != *name {
            route = ["allow", "headers"]
                .into_iter()
                .filter_map(|option| Some((option, route.get(option)?.clone())))
                .collect();
            route["redirect"] = json!(target.to_string());
        } else if let Some(prefix) = self
            .prefixes
            .iter()
            .find(|prefix| name.covers(prefix) || name.path.starts_with(*prefix))
        {
            if prefix.trim_end_matches('/') != name.path.trim_end_matches('/') {
                return Err(format!("it strips {prefix}, which is not the path of {name}"));
            }
            route["strip"] = json!(true);
        }
        route["names"] = json!(name.to_string());
        Ok(route)
    }
}

fn header(key: &str, value: &Text, settings: &Settings, options: &mut Json) -> Option<()> {
    let other = |key: &str| settings.get(&format!("headers.{key}")).map_or("", |value| &value.text);
    let (side, name, text) = match key.split_once('.').unwrap_or((key, "")) {
        // A variable may hold a token, and everybody who reads the plan sees the options of a
        // route.
        ("customrequestheaders", name) if !value.is_private() => {
            ("request", name, value.text.clone())
        }
        ("customresponseheaders", name) => ("response", name, value.text.clone()),
        ("stsseconds", _) if value.text != "0" => {
            let flag = |key, text| if is_true(other(key)) { text } else { "" };
            let flags = [
                flag("stsincludesubdomains", "; includeSubDomains"),
                flag("stspreload", "; preload"),
            ]
            .concat();
            (
                "response",
                "strict-transport-security",
                format!("max-age={}{flags}", value.text.parse::<u64>().ok()?),
            )
        }
        (
            "stsseconds"
            | "stsincludesubdomains"
            | "stspreload"
            | "forcestsheader"
            | "sslredirect"
            | "sslproxyheaders",
            _,
        ) => return Some(()),
        ("framedeny", _) if !other("customframeoptionsvalue").is_empty() => return Some(()),
        _ => match HEADERS.iter().find(|(known, ..)| *known == key)? {
            (_, name, Some(fixed)) if is_true(&value.text) => ("response", *name, (*fixed).into()),
            (_, name, None) if !value.text.is_empty() => ("response", *name, value.text.clone()),
            _ => return Some(()),
        },
    };

    options["headers"][side][name] = json!(text.trim());
    Some(())
}

/// The lines of a secret for `password`. `None`: a user has no hash that the nodes know.
fn logins(users: &str) -> Option<String> {
    let is_hash = |hash: &str| {
        ["$apr1$", "$1$", "$2a$", "$2b$", "$2y$", "{SHA}"].iter().any(|kind| hash.starts_with(kind))
    };
    let line = |user: &str| {
        user.split_once(':')
            .filter(|(_, hash)| is_hash(hash) && !hash.contains(':'))
            .map(|(name, hash)| format!("{name} {hash}\n"))
    };
    list(users).map(line).collect::<Option<String>>().filter(|lines| !lines.is_empty())
}

/// Visitors must pass both of two middlewares, which one option cannot say.
fn set_once(option: &mut Json, value: Json) -> Option<()> {
    (option.is_null() || *option == value).then(|| *option = value)
}

pub(crate) fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

pub(crate) fn is_true(text: &str) -> bool {
    ["true", "t", "1"].contains(&text.to_ascii_lowercase().as_str())
}
