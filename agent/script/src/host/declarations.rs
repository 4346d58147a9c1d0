//! Parses what the user's script cluster.js has declared: services, settings, backups, key-value
//! pairs, and callbacks for timers and events.
//!
//! The script runs in a child process, which validates its declarations and sends them as JSON.
//! They are validated again here, because the script may have tampered with the child's checks.

use serde_json::Value;
use std::collections::BTreeMap;

use disco_model::{
    base::{
        codec::fingerprint_of,
        limits::{NAME_BYTES_MAX, REGISTRATIONS_MAX},
    },
    cluster::{
        seeds,
        seeds::Seeds,
        settings::{BelowMin, SettingsChange, TrustedProxies},
    },
    machines::load::{NodeRange, NodeRangeChange},
    network::{certificate::CertificateAuthority, dns::DnsProvider, table::Ipv4Address},
    projects::{
        script::{Declaration, HookRegistration, RegistrationKind},
        secret::check_generated,
    },
};

/// Everything that one load of cluster.js declared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declarations {
    pub declaration: Declaration,
    /// The `build` option of each image that must be built, as JSON, by the name of the image.
    pub builds: BTreeMap<String, String>,
    /// What triggers each of the script's callbacks, in the order in which they were registered.
    /// `None` stands for a timer that the script has stopped.
    pub registrations: Vec<Option<RegistrationKind>>,
    /// The name of each registration's function.
    functions: Vec<String>,
    /// Warnings about declarations that have no effect. The plan shows them.
    pub warnings: Vec<String>,
}

impl Declarations {
    /// Parses and validates what cluster.js has declared. `value` is the JSON with the declarations
    /// of its `configure()`, and `options` has the cluster's options from its `init()`.
    ///
    /// # Errors
    /// A declaration is invalid. The message names the mistake.
    pub fn read(value: &Value, options: &Value) -> Result<Declarations, String> {
        // `declaration` is the part that the cluster stores. The returned `Declarations` wraps it,
        // and adds the images to build, the callbacks and the warnings.
        let mut declaration =
            Declaration { settings: settings(options)?, ..Declaration::default() };
        let builds_by_image = add_services(&value["services"], &mut declaration)?;
        add_keys(&value["keys"], &mut declaration)?;
        add_generated_secrets(&value["generated_secrets"], &mut declaration)?;

        // Read the backup options. The cluster's own bucket (`storage`), if any, is the default
        // target.
        declaration.backups = disco_spec::backups::with_storage(value, &options["storage"])?;
        check_volume_patterns(&declaration)?;

        if let Some(build_options) = value.get("builds") {
            // `cluster.builds()` sets options for all builds. The individual builds are in
            // `builds_by_image`.
            declaration.builds = Some(Box::new(disco_spec::builds::read(build_options)?));
        }
        add_deploy_services(&value["deploys"], &mut declaration)?;

        let callbacks = list_items(&value["registrations"]);
        let warnings = list_items(&value["warnings"]).iter().filter_map(Value::as_str);
        Ok(Declarations {
            declaration,
            builds: builds_by_image,
            // For each callback: when it runs, and the name of its function.
            registrations: read_callbacks(callbacks)?,
            functions: callbacks.iter().map(function_name).collect(),
            warnings: warnings.map(String::from).collect(),
        })
    }

    /// Returns a hash of the declared services and settings, and of the registered timers and
    /// handlers. Comparing hashes shows whether another run of configure() has declared something
    /// else.
    pub(super) fn fingerprint(&self) -> u64 {
        let describe = |kind: &RegistrationKind| match kind {
            RegistrationKind::Every { interval_ms } => format!("every {interval_ms}"),
            RegistrationKind::Schedule(schedule) => format!("every {schedule}"),
            RegistrationKind::On { event } => format!("on {event}"),
            RegistrationKind::Key { name } => format!("key {name}"),
        };
        let hooks: Vec<_> =
            self.registrations.iter().map(|kind| kind.as_ref().map(describe)).collect();
        fingerprint_of(&(&self.declaration, hooks))
    }

    /// Returns the callbacks that the daemon must call, without stopped timers. Each has its
    /// position among all registered callbacks as its number.
    pub fn to_be_called(&self) -> Vec<HookRegistration> {
        let numbered = (0..).zip(&self.registrations).zip(self.functions.iter().cloned());
        numbered
            .filter_map(|((number, kind), function)| {
                Some(HookRegistration { number, kind: kind.clone()?, function })
            })
            .collect()
    }
}

/// Iterates over the fields of a JSON object. Any other value counts as empty.
fn object_fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Returns the items of a JSON array. Any other value counts as empty.
fn list_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Validates the declared `services`, and adds them to `declaration`. Returns the `build` option of
/// each image that must be built, as JSON, by the name of the image.
fn add_services(
    services: &Value,
    declaration: &mut Declaration,
) -> Result<BTreeMap<String, String>, String> {
    let mut builds_by_image = BTreeMap::new();
    for (name, service) in object_fields(services) {
        declaration.services.insert(name.clone(), disco_spec::read_service(name, service)?);
        if let Some(build) = service.get("build") {
            let (image_name, _) = disco_spec::BuildSpec::read(build)?;
            builds_by_image.insert(image_name, build.to_string());
        }
    }
    // A service may share the network of another, which can be checked only now.
    disco_spec::check_shared_networks(&declaration.services)?;
    Ok(builds_by_image)
}

/// Adds the declared entries of the cluster's key-value store to `declaration`. Refuses keys with
/// the prefix that is reserved for the migration from Docker.
fn add_keys(keys: &Value, declaration: &mut Declaration) -> Result<(), String> {
    for (key, value) in object_fields(keys) {
        let Some(value) = value.as_str() else {
            return Err(format!("the value of key `{key}` is not a string"));
        };
        if key.starts_with(disco_model::services::docker::TAKEN_OVER_KEYS) {
            return Err(format!("the key `{key}` belongs to `disco up --from-docker`"));
        }
        declaration.keys.insert(key.clone(), value.to_owned());
    }
    Ok(())
}

/// Adds to `declaration` the secrets whose values Disco must generate, each with its length.
fn add_generated_secrets(secrets: &Value, declaration: &mut Declaration) -> Result<(), String> {
    for (name, length) in object_fields(secrets) {
        // An invalid length becomes 0, which the check refuses.
        let length = length.as_u64().and_then(|length| length.try_into().ok()).unwrap_or(0);
        check_generated(name, length)?;
        declaration.generated_secrets.get_or_insert_default().insert(name.clone(), length);
    }
    Ok(())
}

/// Checks that each volume name of the form `SERVICE:*` names a declared service. Such a pattern
/// sets the defaults for all volumes of that service.
fn check_volume_patterns(declaration: &Declaration) -> Result<(), String> {
    let Some(backups) = &declaration.backups else { return Ok(()) };
    for name in backups.volumes.keys() {
        if let Some(service) = name.strip_suffix(":*")
            && !declaration.services.contains_key(service)
        {
            return Err(format!("volume `{name}`: there is no service `{service}`"));
        }
    }
    Ok(())
}

/// Adds a service to `declaration` for each `cluster.deploy()`. That service builds and deploys a
/// project from a Git repository. Call this after `declaration.builds` has been set.
fn add_deploy_services(deploys: &Value, declaration: &mut Declaration) -> Result<(), String> {
    for (project, options) in object_fields(deploys) {
        let (name, mut spec) = disco_spec::deploy::read(project, options)?;
        // Run it only on the nodes that build, so that the others need no builder image.
        spec.labels =
            declaration.builds.as_ref().map(|builds| builds.labels.clone()).unwrap_or_default();
        if declaration.services.insert(name.clone(), spec).is_some() {
            return Err(format!(
                "cluster.deploy(\"{project}\") needs the name `{name}` for its service: give your \
                 own service another name"
            ));
        }
    }
    Ok(())
}

/// Parses what triggers each of the script's callbacks. A timer that the script has stopped becomes
/// `None`, so that the later callbacks keep their positions, by which they are called.
fn read_callbacks(callbacks: &[Value]) -> Result<Vec<Option<RegistrationKind>>, String> {
    if callbacks.len() > REGISTRATIONS_MAX {
        return Err(format!("a script may register at most {REGISTRATIONS_MAX} functions"));
    }
    let mut triggers = Vec::new();
    for callback in callbacks {
        let is_stopped_timer = callback["kind"] == "every" && callback["stopped"] == true;
        if is_stopped_timer {
            triggers.push(None);
            continue;
        }
        let trigger = parse_trigger(callback)
            .ok_or("the script registered a function with invalid options")?;
        triggers.push(Some(trigger));
    }
    Ok(triggers)
}

/// Parses what triggers a callback: a cron schedule, an interval, a cluster event, or a change in
/// the key-value store. Returns `None` if the JSON is malformed.
fn parse_trigger(callback: &Value) -> Option<RegistrationKind> {
    Some(match callback["kind"].as_str()? {
        "every" if callback.get("schedule").is_some() => {
            let schedule = disco_spec::schedule::of_timer(&callback["schedule"]).ok()?;
            RegistrationKind::Schedule(schedule.into())
        }
        "every" => RegistrationKind::Every { interval_ms: callback["interval_ms"].as_u64()? },
        "on" => RegistrationKind::On { event: callback["event"].as_str()?.to_owned() },
        "key" => RegistrationKind::Key { name: callback["key"].as_str()?.to_owned() },
        _ => return None,
    })
}

/// Returns the name of a registration's function, or an empty string if users would not recognize
/// the name. That is the case for the hooks of `disco.start` and for anonymous functions.
fn function_name(registration: &Value) -> String {
    let name = registration["function"].as_str().unwrap_or_default();
    let is_plain = |c: char| c.is_alphanumeric() || c == '_' || c == '$';
    if name.len() <= NAME_BYTES_MAX && name.chars().all(is_plain) {
        name.into()
    } else {
        String::new()
    }
}

/// Parses the option `nodes`, the range within which the number of nodes follows the load. Returns
/// `None` if a field is missing, as with null.
fn node_range(value: &Value) -> Option<NodeRange> {
    let number = |field: &str| u32::try_from(value[field].as_u64()?).ok();
    Some(NodeRange {
        min: number("min")?,
        max: number("max")?,
        down_after_ms: value["down_after"].as_u64()?,
    })
}

/// Parses the cluster option `seeds`, which says where nodes and `disco` look for the managers: a
/// host name, or the `https` URL of a list. Without an address, returns the empty value that
/// removes the option.
fn read_seeds(value: &Value) -> Result<Seeds, String> {
    let Some(text) = value["at"].as_str() else { return Ok(Seeds::default()) };
    // Refuse `file://`: the file would be read on each administrator's machine.
    let seed = seeds::parse(text).filter(|seed| !seed.starts_with("file://"));
    let seed = seed.ok_or_else(|| {
        format!(
            "`seeds` must be a name like \"hub.example.org\" or the https URL of a list, not \
             {text:?}"
        )
    })?;
    Ok(Seeds { at: seed, has_function: value["has_function"] == true })
}

/// Parses the option `certificates`: the URL of an ACME CA, and optionally its root certificate and
/// a contact address.
fn certificates(value: &Value) -> Option<CertificateAuthority> {
    let text = |field: &str| value[field].as_str().map(str::to_owned);
    let authority = CertificateAuthority::new(value["url"].as_str()?, text("root"));
    Some(CertificateAuthority { email: text("email"), ..authority })
}

/// Converts the cluster's `options`, which the script's `init()` has set, into a change of the
/// cluster's settings. An option that the script omits becomes `None`.
///
/// The child process has checked the types, and the ranges are checked when the change is applied.
fn settings(options: &Value) -> Result<SettingsChange, String> {
    let number = |field: &str| u32::try_from(options.get(field)?.as_u64()?).ok();
    // Null becomes an empty URL, which turns the feature off.
    let url = |field: &str| Some(options.get(field)?.as_str().unwrap_or_default().to_owned());
    Ok(SettingsChange {
        managers: number("managers"),
        min_nodes: number("min_nodes"),
        max_nodes: number("max_nodes"),
        nodes: options.get("nodes").map(|range| NodeRangeChange(node_range(range))),
        max_launches_per_hour: number("max_launches_per_hour"),
        // Null becomes 0, which means that lost nodes are never replaced.
        replace_after_ms: options.get("replace_after").map(|ms| ms.as_u64().unwrap_or(0)),
        below_min: options.get("below_min").and_then(read_below_min),
        seeds: options.get("seeds").map(read_seeds).transpose()?,
        launch: None,
        dns: options.get("dns").map(read_dns_provider),
        certificates: options.get("certificates").and_then(certificates),
        notify: url("notify"),
        heartbeat: url("heartbeat"),
        device_absence_ms: options["device_absence"].as_u64(),
        network_range: options["network_range"]
            .as_str()
            .map(Ipv4Address::parse_range)
            .transpose()
            .map_err(|error| error.to_string())?,
        trusted_proxies: options.get("trusted_proxies").map(read_trusted_proxies).transpose()?,
        deleted: Default::default(),
    })
}

/// Parses the option `below_min`: what happens when the cluster has fewer than `min_nodes`.
fn read_below_min(value: &Value) -> Option<BelowMin> {
    match value.as_str()? {
        "stop" => Some(BelowMin::Stop),
        "pause" => Some(BelowMin::Pause),
        "keep" => Some(BelowMin::Keep),
        _ => None,
    }
}

/// Parses the option `dns`: who maintains the DNS records. Null leaves that to the user.
fn read_dns_provider(value: &Value) -> DnsProvider {
    match value.as_str() {
        Some("route53") => DnsProvider::Route53,
        Some("provider") => DnsProvider::Provider,
        Some(_) => DnsProvider::Script,
        None => DnsProvider::People,
    }
}

/// Parses the option `trusted_proxies`: a list of address ranges, or null to unset the option.
fn read_trusted_proxies(value: &Value) -> Result<TrustedProxies, String> {
    if value.is_null() {
        return Ok(TrustedProxies(None));
    }
    let ranges = disco_spec::address_ranges::read("trusted_proxies", value)?;
    Ok(TrustedProxies(Some(ranges)))
}
