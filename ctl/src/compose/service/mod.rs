//! Converts a Compose service into a Disco service declaration. Each file in this folder handles one group of fields.
//!
//! `FIELDS` lists every field of the Compose specification, so no field is ignored by mistake. An unsupported field is an error if the
//! service would not work without it. If the service would still work, but differently, the field causes only a warning.

mod build;
mod container;
mod deploy;
mod given;
mod health;
mod mounts;
mod network;
mod ports;
mod process;
mod surroundings;

use super::{
    load::{ReadText, plain_path},
    notes::Notes,
    secrets::Secrets,
    variables::Variables,
    yaml::{Entry, Map, Node, Place, Value},
};
use disco_model::spelling::nearest;
use serde_json::{Map as Options, Value as Json};
use std::path::{Path, PathBuf};

/// How Disco treats a field of a Compose service.
enum Effect {
    Read,
    /// The field has no effect, and the service works as intended without it.
    None,
    /// The field has no effect. A warning with this text says why.
    Lost(&'static str),
    /// The field is refused, because the service would not work without it. This text gives the reason.
    Refused(&'static str),
}
use Effect::{Lost, None as NoEffect, Read, Refused};

const FIELDS: &[(&str, Effect)] = &[
    ("annotations", Lost("annotations have no effect")),
    ("attach", NoEffect),
    ("blkio_config", Lost("there are no limits for disks")),
    ("build", Read),
    ("cap_add", Read),
    ("cap_drop", Read),
    ("cgroup", Lost("tasks have control groups of their own")),
    ("cgroup_parent", Lost("tasks have control groups of their own")),
    ("command", Read),
    ("configs", Read),
    ("container_name", Read),
    ("cpu_count", Lost("use `cpus`")),
    ("cpu_percent", Lost("use `cpus`")),
    ("cpu_period", Lost("use `cpus`")),
    ("cpu_quota", Lost("use `cpus`")),
    ("cpu_rt_period", Lost("there is no real-time scheduling")),
    ("cpu_rt_runtime", Lost("there is no real-time scheduling")),
    ("cpu_shares", Lost("use `cpus`")),
    ("cpus", Read),
    ("cpuset", Lost("tasks may use every core")),
    ("credential_spec", Refused("it is for Windows")),
    ("depends_on", Read),
    ("deploy", Read),
    ("develop", NoEffect),
    ("device_cgroup_rules", Refused("name the devices with `devices`")),
    ("devices", Read),
    ("dns", Lost("containers ask the name servers of their node")),
    ("dns_opt", Lost("containers ask the name servers of their node")),
    ("dns_search", Lost("containers ask the name servers of their node")),
    ("domainname", Lost("host names have no domain")),
    ("entrypoint", Read),
    ("env_file", Read),
    ("environment", Read),
    ("expose", NoEffect),
    ("external_links", Refused("let both stacks join a network that is `external`")),
    ("extra_hosts", Read),
    ("gpus", Refused("containers cannot use graphics processors")),
    ("group_add", Read),
    ("healthcheck", Read),
    ("hostname", Read),
    ("image", Read),
    ("init", Read),
    ("ipc", Read),
    ("isolation", Lost("it is for Windows")),
    ("label_file", Lost("labels have no effect")),
    ("labels", Lost("labels have no effect")),
    ("links", Read),
    ("logging", Lost("`disco logs` keeps the last 4 MiB of each task")),
    ("mac_address", Lost("the node chooses the hardware address")),
    ("mem_limit", Read),
    ("mem_reservation", Read),
    ("mem_swappiness", Lost("the node decides about swapping")),
    ("memswap_limit", Lost("the node decides about swapping")),
    ("models", Refused("there are no language models")),
    ("network_mode", Read),
    ("networks", Read),
    ("oom_kill_disable", Lost("the kernel ends a task that uses too much memory")),
    ("oom_score_adj", Lost("the kernel ends a task that uses too much memory")),
    ("pid", Read),
    ("pids_limit", Read),
    ("platform", Lost("a node runs the image for its own processor")),
    ("ports", Read),
    ("post_start", Refused("no command runs after the start; use a service that `depends_on` this one")),
    ("pre_stop", Refused("no command runs before the stop")),
    ("privileged", Read),
    ("profiles", NoEffect),
    ("provider", Refused("only `docker compose` can call other programs for a service")),
    ("pull_policy", Lost("`disco apply` looks for the newest image")),
    ("pull_refresh_after", Lost("`disco apply` looks for the newest image")),
    ("read_only", Read),
    ("restart", Read),
    ("runtime", Refused("there is one runtime for all containers")),
    ("scale", Read),
    ("secrets", Read),
    ("security_opt", Read),
    ("shm_size", Read),
    ("stdin_open", Read),
    ("stop_grace_period", Read),
    ("stop_signal", Read),
    ("storage_opt", Lost("the size of a container's files has no limit")),
    ("sysctls", Read),
    ("tmpfs", Read),
    ("tty", Read),
    ("ulimits", Read),
    ("use_api_socket", Refused(mounts::NO_DOCKER)),
    ("user", Read),
    ("userns_mode", Lost("containers have the users of their node")),
    ("uts", Lost("a container has a host name of its own")),
    ("volumes", Read),
    ("volumes_from", Read),
    ("working_dir", Read),
];

/// What all services of a stack share.
pub struct Shared<'a> {
    /// The absolute path of the project folder.
    pub project: &'a Path,
    pub stack: &'a str,
    /// The whole file, in which services look up volumes, networks, secrets and configs.
    pub top: &'a Map,
    pub variables: &'a Variables,
    pub read: ReadText<'a>,
    /// The services to start. A service is started if it has no profile, or if one of its profiles is active.
    pub active: &'a [String],
    pub notes: &'a Notes,
    pub secrets: &'a Secrets,
}

/// A service whose declaration is being built.
pub struct Service<'a> {
    pub shared: &'a Shared<'a>,
    /// The name inside the stack.
    pub name: &'a str,
    pub place: &'a Place,
    fields: &'a Map,
    /// The declaration, in the form that `cluster.service` expects.
    pub options: Options<String, Json>,
    pub member: Member,
    /// The protections that the service asks for and does not get, as messages.
    pub unprotected: Vec<String>,
    /// See `Stack::build_values`.
    pub build_values: std::collections::BTreeMap<String, String>,
}

/// The networks of a service, and the names under which other services reach it there.
#[derive(Clone, Debug, Default)]
pub struct Member {
    pub networks: Vec<Network>,
    /// Additional names under which this service reaches other services. Each pair is an alias and the target's name inside the stack.
    pub calls: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
pub struct Network {
    pub name: String,
    /// Whether services of other stacks can be in it, too.
    pub is_shared: bool,
    /// The names of the service in this network.
    pub names: Vec<String>,
}

/// # Errors
/// A field is invalid or refused. The message names the file and line.
pub fn declare<'a>(shared: &'a Shared<'a>, entry: &'a Entry) -> Result<Service<'a>, String> {
    let Value::Map(fields) = &entry.value.value else {
        return Err(entry.place.error(format!("the service `{}` needs fields like `image`", entry.name)));
    };
    let mut service = Service {
        shared,
        name: &entry.name,
        place: &entry.place,
        fields,
        options: Options::new(),
        member: Member::default(),
        unprotected: Vec::new(),
        build_values: Default::default(),
    };
    service.check()?;
    service.set("compose", true);
    process::read(&mut service)?;
    container::read(&mut service)?;
    network::read(&mut service)?;
    ports::read(&mut service)?;
    mounts::read(&mut service)?;
    given::read(&mut service)?;
    surroundings::read(&mut service)?;
    health::read(&mut service)?;
    deploy::read(&mut service)?;
    Ok(service)
}

impl<'a> Service<'a> {
    fn check(&self) -> Result<(), String> {
        for Entry { name, place, value } in self.fields.0.iter().filter(|entry| !entry.name.starts_with("x-")) {
            match FIELDS.iter().find(|(known, _)| known == name) {
                Some((_, Read | NoEffect)) => {}
                Some(_) if value.is_null() => {}
                Some((_, Lost(why))) => self.shared.notes.warn(place, format!("`{name}` of `{}` has no effect: {why}", self.name)),
                Some((_, Refused(why))) => return Err(place.error(format!("`{name}` of `{}` is not supported: {why}", self.name))),
                None => {
                    let near = nearest(name, FIELDS.iter().map(|(known, _)| String::from(*known)));
                    let near = near.map_or(String::new(), |near| format!("; did you mean `{near}`?"));
                    return Err(place.error(format!("a service has no field `{name}`{near}")));
                }
            }
        }
        Ok(())
    }

    /// Returns the field, unless it is missing or null.
    fn get(&self, name: &str) -> Option<&'a Node> {
        self.fields.get(name).filter(|node| !node.is_null())
    }

    fn set(&mut self, option: &str, value: impl Into<Json>) {
        self.options.insert(option.to_owned(), value.into());
    }

    /// Sets one field of an option that is an object.
    fn set_in(&mut self, option: &str, field: &str, value: impl Into<Json>) {
        self.options.entry(option).or_insert_with(|| Options::new().into())[field] = value.into();
    }

    /// Fails if the service `name` does not exist, or if none of its profiles is active.
    fn must_run(&self, name: &str, place: &Place) -> Result<(), String> {
        if self.shared.active.iter().any(|active| active == name) {
            return Ok(());
        }
        self.defined("services", name, place)?;
        Err(place.error(format!("`{}` needs the service `{name}`, whose profile is not active (COMPOSE_PROFILES)", self.name)))
    }

    /// An entry of one of the file's sections, like `volumes`.
    fn defined(&self, section: &str, name: &str, place: &Place) -> Result<&'a Node, String> {
        let Some(Value::Map(all)) = self.shared.top.get(section).map(|node| &node.value) else {
            return Err(place.error(format!("`{name}` is not defined: the file has no `{section}`")));
        };
        all.get(name).ok_or_else(|| place.error(format!("`{name}` is not defined in `{section}`")))
    }

    /// Converts a path in the Compose file to the path for the declaration. In the result, `./data` is relative to the folder of
    /// cluster.js, and `/srv/data` is a path on the node.
    fn path(&self, given: &str, place: &Place) -> Result<String, String> {
        let mut path = place.file.folder.join(given);
        if let Some(rest) = given.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')) {
            path = PathBuf::from(
                self.shared.variables.get("HOME").ok_or_else(|| place.error("`~` needs the variable HOME"))?.to_owned() + rest,
            );
        }
        let path = plain_path(&path);
        match path.strip_prefix(self.shared.project) {
            Ok(inside) => Ok(format!("./{}", inside.display())),
            Err(_) if given.starts_with(['/', '~']) => Ok(path.display().to_string()),
            Err(_) => Err(place.error(format!("`{given}` is outside of the project folder, and only files in it are sent to the cluster"))),
        }
    }
}

/// Converts `name` to a valid name for a service or volume of a project.
pub fn plain_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' }).collect()
}

/// The name that a service of a stack has in its project.
pub fn full_name(stack: &str, service: &str) -> String {
    format!("{stack}-{}", plain_name(service))
}
