//! Converts a Compose service into a Disco service declaration. Each file in this folder handles
//! one group of fields.
//!
//! `FIELDS` lists every field of the Compose specification, so no field is ignored by mistake. An
//! unsupported field is an error if the service would not work without it. If the service would
//! still work, but differently, the field causes only a warning.

mod balena;
pub(crate) mod build;
mod check;
mod container;
mod container_options;
mod deploy;
mod develop;
mod devices;
mod files;
mod health;
pub(crate) mod image;
mod logging;
mod mounts;
mod network;
mod order;
mod ports;
mod process;
mod public;
mod resolver;
mod x_disco;

use super::{
    files::Files,
    load::plain_path,
    notes::Warnings,
    secrets::Secrets,
    side_services::NO_DOCKER,
    traefik::Traefik,
    variables::Variables,
    yaml::{Entry, FilePosition, Map, Node, Value},
};
use disco_model::{
    base::{limits::NAME_BYTES_MAX, spelling::nearest},
    services::docker_api::shows_variable,
};
use disco_pki::sha256;
use serde_json::{Map as Options, Value as Json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

pub(crate) use build::hide_private_texts;
pub use build::restore_private_texts;
pub(crate) use check::order as check_order;
pub use develop::WatchRule;
pub use files::MountedFile;
pub use image::ServiceImage;
pub use mounts::{AnonymousVolume, NamedVolume, mounts_of};

/// How Disco treats a field of a Compose service.
enum Effect {
    /// The field is converted by one of this folder's modules.
    Read,
    /// The field needs no conversion, and is only consulted by other steps.
    None,
    /// The field has no effect. A warning with this text says why.
    Warned(&'static str),
    /// The field is refused, because the service would not work without it. This text gives the
    /// reason.
    Refused(&'static str),
}
use Effect::{None as NoEffect, Read, Refused, Warned};

/// Returns the names of all fields that a service may have.
#[cfg(test)]
pub(crate) fn field_names() -> impl Iterator<Item = &'static str> {
    FIELDS.iter().map(|(name, _)| *name)
}

const FIELDS: &[(&str, Effect)] = &[
    ("annotations", Warned("annotations have no effect")),
    ("attach", Read),
    ("blkio_config", Warned("Disco does not limit disk I/O")),
    ("build", Read),
    ("cap_add", Read),
    ("cap_drop", Read),
    ("cgroup", Warned("tasks have control groups of their own")),
    ("cgroup_parent", Warned("tasks have control groups of their own")),
    ("command", Read),
    ("configs", Read),
    ("container_name", Read),
    ("cpu_count", Warned("use `cpus`")),
    ("cpu_percent", Warned("use `cpus`")),
    ("cpu_period", Warned("use `cpus`")),
    ("cpu_quota", Warned("use `cpus`")),
    ("cpu_rt_period", Warned("there is no real-time scheduling")),
    ("cpu_rt_runtime", Warned("there is no real-time scheduling")),
    ("cpu_shares", Warned("use `cpus`")),
    ("cpus", Read),
    ("cpuset", Warned("tasks may use every core")),
    ("credential_spec", Refused("it is for Windows")),
    ("depends_on", Read),
    ("deploy", Read),
    ("develop", Read),
    ("device_cgroup_rules", Read),
    ("devices", Read),
    ("dns", Read),
    ("dns_opt", Read),
    ("dns_search", Read),
    ("domainname", Read),
    ("entrypoint", Read),
    ("env_file", Read),
    ("environment", Read),
    ("expose", NoEffect),
    ("external_links", Refused("let both stacks join a network that is `external`")),
    ("extra_hosts", Read),
    ("gpus", Read),
    ("group_add", Read),
    ("healthcheck", Read),
    ("hostname", Read),
    ("image", Read),
    ("init", Read),
    ("ipc", Read),
    ("isolation", Warned("it is for Windows")),
    ("label_file", Warned("write them in `labels`")),
    ("labels", Read),
    ("links", Read),
    ("logging", Read),
    ("mac_address", Warned("the node chooses the hardware address")),
    ("mem_limit", Read),
    ("mem_reservation", Read),
    ("mem_swappiness", Warned("the node decides about swapping")),
    ("memswap_limit", Read),
    ("models", Refused("Disco does not run language models")),
    ("network_mode", Read),
    ("networks", Read),
    ("oom_kill_disable", Warned("the kernel kills a task that uses too much memory")),
    ("oom_score_adj", Read),
    ("pid", Read),
    ("pids_limit", Read),
    ("platform", Warned("a node runs the image for its own processor")),
    ("ports", Read),
    ("post_start", Read),
    (
        "pre_start",
        Refused(
            "run a migration with `update.before`, like `x-disco: { update: { before: [./migrate] } }`",
        ),
    ),
    ("pre_stop", Refused("Disco cannot run a command before it stops a container")),
    ("privileged", Read),
    ("profiles", NoEffect),
    ("provider", Refused("only `docker compose` can call other programs for a service")),
    ("pull_policy", Read),
    ("pull_refresh_after", Warned("`disco apply` looks for the newest image")),
    ("read_only", Read),
    ("restart", Read),
    ("runtime", Read),
    ("scale", Read),
    ("secrets", Read),
    ("security_opt", Read),
    ("shm_size", Read),
    ("stdin_open", Read),
    ("stop_grace_period", Read),
    ("stop_signal", Read),
    ("storage_opt", Warned("the size of a container's files has no limit")),
    ("sysctls", Read),
    ("tmpfs", Read),
    ("tty", Read),
    ("ulimits", Read),
    (
        "umask",
        Refused(
            "a container starts with 0022; change it in the command, like `sh -c 'umask 027 && exec app'`",
        ),
    ),
    ("use_api_socket", Refused("mount /var/run/docker.sock")),
    ("user", Read),
    ("userns_mode", Warned("containers use the user namespace of their node")),
    ("uts", Warned("a container has a host name of its own")),
    ("volumes", Read),
    ("volumes_from", Read),
    ("working_dir", Read),
];

/// The inputs and collectors that the conversion of every service in a stack uses.
pub(crate) struct StackContext<'a> {
    /// The absolute path of the project folder.
    pub project: &'a Path,
    pub stack: &'a str,
    /// The whole file, in which services look up volumes, networks, secrets and configs.
    pub top: &'a Map,
    pub variables: &'a Variables,
    pub files: &'a Files<'a>,
    /// The names of the services to start: those with no profile or an active one, except those in
    /// `left_out`.
    pub active: BTreeSet<String>,
    /// The helper services, like Traefik or Watchtower, that are skipped because Disco does their
    /// job.
    pub left_out: BTreeSet<String>,
    /// See `build::by_image`.
    pub builds_by_image: BTreeMap<String, &'a Node>,
    pub traefik: Traefik,
    /// Whether published ports that name no specific address are bound to 127.0.0.1.
    pub at_localhost: bool,
    pub ingress_has_port_80: bool,
    /// Whether the stack is deployed to the shared node on the user's own machine. There, as in
    /// Docker, the names of networks and volumes are global.
    pub is_on_machine: bool,
    pub notes: &'a Warnings,
    pub secrets: &'a Secrets,
}

/// A service whose declaration is being built.
pub(crate) struct Service<'a> {
    pub shared: &'a StackContext<'a>,
    /// The service's name in the Compose file, like `db`.
    pub name: &'a str,
    pub place: &'a FilePosition,
    fields: &'a Map,
    /// The declaration, in the form that `cluster.service` expects.
    pub options: Options<String, Json>,
    /// A message for each security setting that the service asks for and Disco cannot enforce.
    pub unprotected: Vec<String>,
    /// Each mounted path like `./data`, with the file and line of its mount.
    pub mounts: Vec<(String, String)>,
    pub mounted_files: Vec<MountedFile>,
    /// The file and line of each TCP port that is published at all addresses, by its number on the
    /// node.
    pub open_ports: BTreeMap<u16, String>,
    /// The values from variables that the build needs, by the keys in its `{ env: KEY }`
    /// references.
    pub build_values: BTreeMap<String, String>,
    /// The service's networks that services of other projects may join too.
    pub shared_networks: Vec<String>,
    pub named_volumes: Vec<NamedVolume>,
    /// The `x-disco` options of the service's volumes, by the volume's name or a pattern.
    pub volume_options: Vec<(String, serde_json::Value)>,
    /// The first of the service's networks that is `external` or has a `name`. Another project's
    /// Traefik may be in it.
    first_named_network: Option<String>,
    pub watched: Vec<WatchRule>,
    pub anonymous_volumes: Vec<AnonymousVolume>,
    pub at_port_of_image: bool,
    /// Why `public` lacks a restriction of the service's Traefik labels, if it does.
    pub unconverted_restriction: Option<String>,
    pub image: ServiceImage,
}

/// Returns the JSON from which Disco's emulation of the Docker API describes a service's container
/// to tools like Traefik or nginx-proxy. It has the container name, labels, exposed ports and the
/// health check's start period. The value of a label or a variable may be `{ secret: NAME }`.
///
/// `declared` is the converted service, or `None` if it does not start.
pub(crate) fn description(
    context: &StackContext,
    service: &Entry,
    declared: Option<&Service>,
) -> Json {
    let StackContext { stack, secrets, variables, .. } = *context;
    let has_secrets = variables.tracker.has_secrets_in_all_fields();
    let field = |name: &str| service.value.field(name);
    let pairs = field("labels").and_then(|labels| labels.pairs(&['=']).ok()).unwrap_or_default();
    let mut labels: Json = pairs
        .into_iter()
        .map(|pair| {
            let text = pair.value.unwrap_or_default();
            // Each deploy sends the secrets of labels, so no other field may share them.
            let name = format!("{}-{}", service.name, pair.name);
            let secret = secrets.unshared(&name, &service.name, &text);
            (pair.name, secret.unwrap_or(Json::String(text.text)))
        })
        .collect();
    (labels["com.docker.compose.project"], labels["com.docker.compose.service"]) =
        (stack.into(), service.name.clone().into());
    let exposed = field("expose").and_then(|ports| ports.strings().ok()).unwrap_or_default();
    // Write a single TCP port as a JSON number, because nodes of earlier releases accept only
    // numbers here. Anything else, like `53/udp`, stays a string.
    let port =
        |text: String| text.trim_end_matches("/tcp").parse::<u16>().map_or(text.into(), Json::from);
    let exposed: Json = exposed.into_iter().map(port).collect();
    let name = field("container_name").and_then(|name| name.string().ok());
    let mut description = serde_json::json!({ "name": name, "labels": labels, "expose": exposed });
    if let Some(ms) =
        field("healthcheck").and_then(|check| check.field("start_period")?.duration_ms().ok())
    {
        description["start_period_ms"] = ms.into();
    }
    // nginx-proxy takes its routes from variables like `VIRTUAL_HOST`, so the API shows those named
    // `VIRTUAL_*` and `LETSENCRYPT_*` (`shows_variable`).
    if let Some(declared) = declared {
        let env = declared.options.get("env").and_then(Json::as_object).into_iter().flatten();
        for (name, value) in env.filter(|(name, _)| shows_variable(name)) {
            // The spec has the plain values. Add those that came from variables.
            if has_secrets && value.is_object() {
                description["env"][name] = value.clone();
            } else if let Some(text) = secrets.text_of(value) {
                description["env"][name] = text.into();
            }
        }
    }
    description
}

/// Converts one `entry` of the `services` section into a Disco declaration. The order of the steps
/// matters, because later ones read the options that earlier ones have set.
///
/// # Errors
/// A field is invalid or refused. The message names the file and line.
pub(crate) fn declare<'a>(
    context: &'a StackContext<'a>,
    entry: &'a Entry,
) -> Result<Service<'a>, String> {
    let mut service = Service::new(context, entry)?;
    service.check()?;
    service.set("compose", true);
    logging::read(&mut service);
    process::read(&mut service)?;
    image::read(&mut service)?;
    container::read(&mut service)?;
    let network_owner = network::read(&mut service)?;
    order::read(&mut service, network_owner)?;
    resolver::read(&mut service)?;
    ports::read(&mut service)?;
    mounts::read(&mut service)?;
    files::read(&mut service)?;
    balena::warn_of_labels(&service);
    container_options::read(&mut service)?;
    health::read(&mut service)?;
    develop::read(&mut service);
    deploy::read(&mut service)?;
    devices::runtime(&mut service)?;
    devices::cgroup_rules(&mut service)?;
    container::swap(&mut service)?;
    let restrictions = public::read(&mut service)?;
    x_disco::read(&mut service)?;
    x_disco::read_volume_defaults(&mut service)?;
    check::declaration(&service)?;
    // Only the cluster can check the restrictions, because cluster.js may add a password.
    if let Some(restrictions) = restrictions {
        public::keep(&mut service, restrictions);
    }
    build::note_private_texts(&mut service);
    Ok(service)
}

impl<'a> Service<'a> {
    /// Starts the conversion of `entry`, one service in the Compose file. The results, such as
    /// `options`, start empty. The functions that convert the Compose fields fill them in.
    fn new(shared: &'a StackContext<'a>, entry: &'a Entry) -> Result<Service<'a>, String> {
        let Value::Map(fields) = &entry.value.value else {
            return Err(entry
                .place
                .error(format!("the service `{}` needs fields like `image`", entry.name)));
        };
        Ok(Service {
            image: ServiceImage::default(),
            shared,
            name: &entry.name,
            place: &entry.place,
            fields,
            options: Options::new(),
            // Messages about protections that the service asks for, and that Disco cannot give.
            unprotected: Vec::new(),
            mounts: Vec::new(),
            mounted_files: Vec::new(),
            open_ports: BTreeMap::new(),
            build_values: Default::default(),
            shared_networks: Vec::new(),
            named_volumes: Vec::new(),
            volume_options: Vec::new(),
            first_named_network: None,
            watched: Vec::new(),
            anonymous_volumes: Vec::new(),
            // Whether HTTP requests go to the port that the image exposes.
            at_port_of_image: false,
            unconverted_restriction: None,
        })
    }

    /// If the declaration has no `ports`, returns the only TCP port that the Compose fields
    /// `expose` and `ports` name. Returns `None` if they name none or several.
    pub(crate) fn exposed(&self) -> Option<u16> {
        if self.options.contains_key("ports") { None } else { ports::only(self) }
    }

    /// Checks each field of the service against `FIELDS`. Accepts the supported and the harmless
    /// ones, warns about those whose effect is lost, and fails on unknown or refused ones. A known
    /// field with an empty value is always accepted.
    fn check(&self) -> Result<(), String> {
        for Entry { name, place: position, value } in
            self.fields.0.iter().filter(|entry| !entry.name.starts_with("x-"))
        {
            match FIELDS.iter().find(|(field_name, _)| field_name == name) {
                Some((_, Read | NoEffect)) => {}
                Some(_) if is_empty(value) => {}
                Some((_, Warned(reason))) => self
                    .shared
                    .notes
                    .warn(position, format!("`{name}` of `{}` has no effect: {reason}", self.name)),
                Some((_, Refused(reason))) => {
                    return Err(position
                        .error(format!("`{name}` of `{}` is not supported: {reason}", self.name)));
                }
                None => {
                    let suggestion = nearest(
                        name,
                        FIELDS.iter().map(|(field_name, _)| String::from(*field_name)),
                    );
                    let suggestion = suggestion.map_or(String::new(), |suggestion| {
                        format!("; did you mean `{suggestion}`?")
                    });
                    return Err(
                        position.error(format!("a service has no field `{name}`{suggestion}"))
                    );
                }
            }
        }
        Ok(())
    }

    /// Warns of each of the fields `names` that is set in `node`. `parent` is the name of `node`.
    fn warn_of_fields(&self, parent: &str, node: &Node, names: &[&str]) {
        for Entry { name, place, value } in entries(node) {
            if names.contains(&name.as_str()) && !is_empty(value) {
                let warning = format!("`{parent}.{name}` of `{}` has no effect", self.name);
                self.shared.notes.warn(place, warning);
            }
        }
    }

    /// Returns a field of the Compose service, or `None` if it is missing or null. An empty string,
    /// which an unset variable leaves behind, also counts as missing, except in `command`,
    /// `entrypoint` and `build`.
    fn get(&self, name: &str) -> Option<&'a Node> {
        let is_set = |node: &&Node| {
            !node.is_null()
                && (["command", "entrypoint", "build"].contains(&name)
                    || node.string() != Ok(String::new()))
        };
        self.fields.get(name).filter(is_set)
    }

    /// Returns the file and line of `field`, or those of the service if it lacks the field.
    fn place_of(&self, field: &str) -> &'a FilePosition {
        self.fields
            .0
            .iter()
            .find(|entry| entry.name == field)
            .map_or(self.place, |entry| &entry.place)
    }

    /// Counts `bytes` against the limit on the time and memory for reading one stack, and fails if
    /// it is exceeded. Call this before work that can grow faster than the size of the file.
    pub(crate) fn count_against_work_limit(&self, bytes: usize) -> Result<(), String> {
        self.shared.files.budget.spend(bytes).map_err(|why| self.place.error(why))
    }

    /// Returns the value of the Compose variable `name`, and counts its size against the work
    /// limit.
    fn variable(&self, name: &str) -> Result<Option<&'a str>, String> {
        let value = self.shared.variables.get(name);
        self.count_against_work_limit(value.map_or(0, str::len)).map(|()| value)
    }

    fn set(&mut self, option: &str, value: impl Into<Json>) {
        self.options.insert(option.to_owned(), value.into());
    }

    /// Sets one field of an option that is an object.
    fn set_in(&mut self, option: &str, field: &str, value: impl Into<Json>) {
        self.options.entry(option).or_insert_with(|| Options::new().into())[field] = value.into();
    }

    /// Returns whether the service uses the host's network. Call this after `network_mode` has been
    /// read.
    fn is_on_host(&self) -> bool {
        self.options.get("network").is_some_and(|network| network == "host")
    }

    /// Returns a non-empty field that configures networking, like `ports`. If `network_mode` gives
    /// the service no network, or that of another service, warns that the field has no effect and
    /// returns `None`.
    fn network_field(&self, field: &str) -> Option<&'a Node> {
        let node = self.get(field).filter(|node| !is_empty(node))?;
        if self.options.contains_key("network") && !self.is_on_host() {
            let warning = format!(
                "`{field}` of `{}` has no effect: with its `network_mode`, it has no network of \
                 its own",
                self.name
            );
            self.shared.notes.warn(self.place_of(field), warning);
            return None;
        }
        Some(node)
    }

    /// Returns all services of the Compose file, including those that will not be started.
    fn all(&self) -> &'a [Entry] {
        self.shared.top.get("services").map_or(&[], entries)
    }

    /// Makes this service wait until `dependency`, a service of the same stack, has started. An
    /// existing condition, as from `depends_on`, is left alone. Returns whether the dependency is
    /// new.
    fn start_after(&mut self, dependency: &str) -> bool {
        let dependency = full_name(self.shared.stack, dependency);
        let is_new = self.options.get("after").is_none_or(|after| after.get(&dependency).is_none());
        if is_new {
            self.set_in("after", &dependency, "started");
        }
        is_new
    }

    /// Checks that the service `name`, on which this one depends, will be started. Fails if it does
    /// not exist, if none of its profiles is active, or if Disco skips it.
    fn must_run(&self, name: &str, place: &FilePosition) -> Result<(), String> {
        if self.shared.active.contains(name) {
            return Ok(());
        }
        // Disco skips helpers like Watchtower, whose work it does itself. They control containers
        // through the Docker API, which is read-only in Disco.
        if self.shared.left_out.contains(name) {
            return Err(place.error(format!(
                "`{}` needs the service `{name}`, which cannot run: {NO_DOCKER}",
                self.name
            )));
        }
        self.defined("services", name, place)?;
        Err(place.error(format!(
            "`{}` needs the service `{name}`, whose profile is not active (COMPOSE_PROFILES)",
            self.name
        )))
    }

    /// Looks up `name` in a top-level `section` of the file, like `volumes`. If it is not defined
    /// there, the error points to `position`, where it is used.
    fn defined(
        &self,
        section: &str,
        name: &str,
        position: &FilePosition,
    ) -> Result<&'a Node, String> {
        let Some(Value::Map(definitions)) = self.shared.top.get(section).map(|node| &node.value)
        else {
            return Err(position
                .error(format!("`{name}` is not defined: the file has no top-level `{section}`")));
        };
        let node = definitions
            .get(name)
            .ok_or_else(|| position.error(format!("`{name}` is not defined in `{section}`")))?;
        // Many services can refer to one large definition. Count each search and use against the
        // limit on the work for one Compose project, so that a small file cannot exhaust time or
        // memory.
        let search_cost = definitions.0.len();
        self.count_against_work_limit(search_cost + node.processing_cost())?;
        Ok(node)
    }

    /// Replaces a leading `~` in `path` with the variable `HOME`. A path like `~user` stays as it
    /// is.
    fn expand_tilde(&self, path: &str, position: &FilePosition) -> Result<String, String> {
        let Some(rest) =
            path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'))
        else {
            return Ok(path.to_owned());
        };
        Ok(self
            .variable("HOME")?
            .ok_or_else(|| position.error("`~` needs the variable HOME"))?
            .to_owned()
            + rest)
    }

    /// Converts a path in the Compose file to the path for the declaration. In the result, `./data`
    /// is relative to the folder of cluster.js, and `/srv/data` is a path on the node.
    fn path(&self, written_path: &str, position: &FilePosition) -> Result<String, String> {
        let path =
            plain_path(&position.file.folder.join(self.expand_tilde(written_path, position)?));
        let project_folder = self.shared.project;
        match path.strip_prefix(project_folder) {
            Ok(inside) => Ok(format!("./{}", inside.display())),
            Err(_) if written_path.starts_with(['/', '~']) => Ok(path.display().to_string()),
            Err(_) => {
                // A relative path outside of the project: go up until an ancestor contains it.
                let relative_to = |(up, folder): (usize, &Path)| {
                    Some(format!(
                        "./{}{}",
                        "../".repeat(up),
                        path.strip_prefix(folder).ok()?.display()
                    ))
                };
                project_folder
                    .ancestors()
                    .enumerate()
                    .find_map(relative_to)
                    .ok_or_else(|| position.error(format!("`{written_path}` leads nowhere")))
            }
        }
    }
}

/// The entries of a map. Any other value has none.
fn entries(node: &Node) -> &[Entry] {
    if let Value::Map(map) = &node.value { &map.0 } else { &[] }
}

/// Returns whether a field's value is null, `false`, or an empty string, list or map.
fn is_empty(node: &Node) -> bool {
    match &node.value {
        Value::Null => true,
        Value::Text(text) => text.text.is_empty() || text.text == "false",
        Value::List(items) => items.is_empty(),
        Value::Map(map) => map.0.is_empty(),
    }
}

/// Converts `name` to a valid name for a service or volume of a project.
pub(crate) fn plain_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' }).collect()
}

/// Returns the project-wide name of a stack's service, like `blog-db` for `db` in the stack `blog`.
pub fn full_name(stack: &str, service: &str) -> String {
    fitting(format!("{stack}-{}", plain_name(service)))
}

/// Shortens the name of a service, volume or network if it is too long. A digest keeps it unique.
fn fitting(name: String) -> String {
    if name.len() <= NAME_BYTES_MAX {
        return name;
    }
    format!("{}-{}", &name[..NAME_BYTES_MAX - 9], hex::encode(&sha256(name.as_bytes())[..4]))
}
