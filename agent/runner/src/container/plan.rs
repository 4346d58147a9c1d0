//! Computes the complete configuration of a container before the container is created: its program,
//! its environment, its files and its rights.
//!
//! Images rely on Docker's rules for entrypoints, commands and variables, so this module follows
//! the same rules.

use super::{
    cdi::ContainerEdits,
    planned_mounts::{PlannedMount, PreviousContainer, check_container_path, mounts},
    security::capabilities,
};
use crate::setup::context::{identifying_variables, link_variables};
use disco_model::{
    network::{
        link::{link_address, link_address_on_node},
        network_options::NetworkMode,
        service_network,
        service_network::HOST_NAME_BYTES_MAX,
        table::Ipv4Address,
    },
    projects::{
        secret,
        secret::{SecretValue, TaskSecrets},
    },
    services::{
        container::{ContainerSpec, ImageConfig, TextOrSecret, is_cdi_device},
        container_options::{ContainerOptions, FilePermissions, Ulimit, check_sysctl},
        migration::awaits_program,
        runner::NodeInfo,
        service::ServiceSpec,
        task::TaskOrder,
    },
};
use disco_os::user_namespace::IdMap;
use minicbor::{Decode, Encode};
use std::{collections::BTreeMap, fmt, net::Ipv4Addr};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Docker's default size of /dev/shm.
const SHM_BYTES: u64 = 64 << 20;
/// The default limit on open files. A much larger limit would slow down programs that close all
/// descriptors one by one.
const FILES_MAX: u64 = 1 << 19;
/// Placeholders for the node's address in the declared `hosts`. `host-gateway` is the name that
/// Docker uses.
const NODE: [&str; 2] = ["node", "host-gateway"];

/// Everything that the first process of a container needs to know.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct ContainerPlan {
    #[n(0)]
    pub root: RootPlan,
    #[n(1)]
    pub process: ProcessPlan,
}

/// The files, the devices and the network of a container.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct RootPlan {
    /// The names of the unpacked layers, the top one first.
    #[n(0)]
    pub layers: Vec<String>,
    #[n(1)]
    pub mounts: Vec<PlannedMount>,
    #[n(2)]
    pub tmpfs: Vec<String>,
    #[n(3)]
    pub shm_bytes: u64,
    #[n(4)]
    pub devices: Vec<String>,
    #[n(5)]
    pub read_only: bool,
    #[n(6)]
    pub privileged: bool,
    #[n(7)]
    pub host_name: String,
    /// Further lines of /etc/hosts: address and name.
    #[n(8)]
    pub hosts: Vec<(String, String)>,
    #[n(9)]
    pub network: Network,
    /// The node's folders that the container is built from, and those that the container must not
    /// mount.
    #[n(10)]
    pub host_paths: HostPaths,
    #[n(11)]
    pub files: Vec<DeclaredFile>,
    #[n(12)]
    pub has_links: bool,
    /// The runner is not root, and the container is in a user namespace.
    #[n(13)]
    pub is_rootless: bool,
    #[n(14)]
    pub options: ContainerOptions,
    #[n(15)]
    pub previous_container: Option<PreviousContainer>,
    /// Set under `IdMap::KeepId`: the container's folders, which `storage::owners` has marked.
    #[n(16)]
    pub keep_id: Option<Vec<String>>,
    /// See `storage::neighbours::CONTAINER_LABEL_PREFIX`.
    #[n(20)]
    #[cbor(default)]
    pub service_label: String,
    #[n(30)]
    #[cbor(default)]
    pub cdi: ContainerEdits,
}

/// A file whose content comes from the declaration.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct DeclaredFile {
    #[n(0)]
    pub path: String,
    #[cbor(n(1), with = "minicbor::bytes")]
    pub bytes: Vec<u8>,
    #[n(2)]
    pub permissions: FilePermissions,
}

/// Leaves out the content, which may be a secret.
impl fmt::Debug for DeclaredFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeclaredFile({})", self.path)
    }
}

/// Folders on the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct HostPaths {
    /// The runner's folder, with all layers.
    #[n(0)]
    pub runner: String,
    /// The task's own folder.
    #[n(1)]
    pub task: String,
    /// The folders that belong to Disco itself.
    #[n(2)]
    pub protected: Vec<String>,
    /// The folder with the files that tasks share without a volume.
    #[n(20)]
    #[cbor(default)]
    pub shared_files: String,
    /// The folder with this cluster's volumes.
    #[n(3)]
    pub volumes: String,
    /// The daemon's data dir.
    #[n(9)]
    pub daemon: String,
    /// A process in the node's network.
    #[n(15)]
    pub runner_pid: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Network {
    /// The container shares the node's network.
    #[n(0)]
    Host,
    /// A network namespace that is connected straight to the machine.
    #[n(1)]
    Veth {
        #[n(0)]
        address: [u8; 4],
        #[n(1)]
        address_6: Option<[u8; 16]>,
    },
    /// What `Veth` becomes without root: the container has this spare address in the switch, and the
    /// relay passes its DNS questions on.
    #[n(2)]
    RootlessSpare(#[n(0)] Ipv4Address),
    /// The container has this address in the cluster's network, and uses the cluster's name server.
    /// The runner sets the network up.
    #[n(3)]
    Cluster(#[n(0)] Ipv4Address),
    /// Only loopback.
    #[n(4)]
    Off,
}

/// A program in a container, and its rights.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct ProcessPlan {
    #[n(0)]
    pub command: Vec<String>,
    /// `NAME=value`.
    #[n(1)]
    pub environment: Vec<String>,
    #[n(2)]
    pub cwd: String,
    /// `user`, `user:group`, or their numbers. Names are looked up in the image's /etc/passwd and
    /// /etc/group.
    #[n(3)]
    pub user: String,
    #[n(4)]
    pub capabilities: u64,
    /// Whether its system calls are filtered.
    #[n(5)]
    pub uses_seccomp: bool,
    /// By the names in `extra_options::LIMITS`.
    #[n(6)]
    pub limits: BTreeMap<String, Ulimit>,
    #[n(8)]
    pub nice: i32,
    /// Whether the process is the child of a small init process, which passes signals on to it and
    /// reaps orphaned processes.
    #[n(9)]
    pub init: bool,
    /// There is no program: the process waits until it is killed.
    #[n(10)]
    pub is_idle: bool,
    /// Further groups of the user: names or numbers.
    #[n(11)]
    pub groups: Vec<String>,
    #[n(12)]
    pub no_new_privileges: bool,
    /// Whether its output goes to the container's /dev/null.
    #[n(13)]
    pub discards_output: bool,
}

/// Leaves out the arguments and the values of the variables, because they may be secrets.
impl fmt::Debug for ProcessPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let variables: Vec<&str> =
            self.environment.iter().filter_map(|variable| variable.split('=').next()).collect();
        f.debug_struct("Process")
            .field("program", &self.command.first())
            .field("environment", &variables)
            .finish_non_exhaustive()
    }
}

impl RootPlan {
    /// Returns which user the node's user is inside the container. This matters only for a rootless
    /// container.
    pub(super) fn id_map(&self) -> IdMap {
        if self.keep_id.is_some() { IdMap::KeepId } else { IdMap::Root }
    }

    /// Plans a root file system with only the image and the mounts, and without network or devices.
    pub(super) fn for_file_access(
        image: &ImageConfig,
        order: &TaskOrder,
        container: &ContainerSpec,
    ) -> Result<RootPlan, String> {
        Ok(RootPlan {
            layers: image.layers.iter().rev().map(|layer| layer.hex()).collect(),
            mounts: mounts(image, container, order)?,
            tmpfs: Vec::new(),
            shm_bytes: 0,
            devices: Vec::new(),
            read_only: container.read_only,
            privileged: false,
            host_name: String::new(),
            hosts: Vec::new(),
            network: Network::Off,
            host_paths: HostPaths::default(),
            files: Vec::new(),
            has_links: false,
            is_rootless: false,
            options: ContainerOptions::default(),
            previous_container: None,
            keep_id: None,
            service_label: String::new(),
            cdi: ContainerEdits::default(),
        })
    }
}

/// Returns the container's extra options, or the defaults. Fails if a sysctl is not allowed.
fn checked_options(container: &ContainerSpec) -> Result<ContainerOptions, String> {
    let options = container.extra_options.as_deref().cloned().unwrap_or_default();
    for name in options.sysctls.keys() {
        check_sysctl(name, container.host_network)
            .map_err(|reason| format!("cannot set {name}: {reason}"))?;
    }
    Ok(options)
}

/// Returns the container's ulimits by name. They always include a limit for open files.
fn resource_limits(
    container: &ContainerSpec,
    options: &ContainerOptions,
) -> BTreeMap<String, Ulimit> {
    let mut limits = options.limits.clone();
    let open_files = Some(container.files_max.unwrap_or(FILES_MAX));
    limits.entry("nofile".into()).or_insert(Ulimit { soft: open_files, hard: open_files });
    limits
}

/// Returns the capabilities of the container's program, as a bit set.
fn capabilities_of(container: &ContainerSpec) -> Result<u64, String> {
    if container.privileged {
        return Ok(capabilities::ALL);
    }
    capabilities::set(&container.capabilities_added, &container.capabilities_dropped)
}

impl ContainerPlan {
    /// Plans a container's file system and process from its image and its service's declaration.
    /// `host_name` is the name of the node's machine.
    ///
    /// # Errors
    /// The declaration or the image cannot be used. The error is a message for the user.
    pub(super) fn new(
        image: &ImageConfig,
        order: &TaskOrder,
        secrets: &TaskSecrets,
        container: &ContainerSpec,
        node: &NodeInfo,
        host_name: &str,
    ) -> Result<ContainerPlan, String> {
        let spec = &order.spec;
        let network = plan_network(order, container);
        let host_name = choose_host_name(order, container, host_name)?;

        // The container of `disco run` starts without a main program, and waits for the user's
        // command. That command gets the user's terminal, so the container needs none.
        let waits = awaits_program(&order.service);
        let mut options = checked_options(container)?;
        options.tty &= !waits;
        let limits = resource_limits(container, &options);

        let process = ProcessPlan {
            is_idle: waits,
            discards_output: false,
            command: if waits {
                Vec::new()
            } else {
                command(image, &secret::command_of(spec, secrets), container, secrets)?
            },
            environment: environment(image, order, secrets, node, &host_name),
            cwd: absolute(spec.cwd.as_ref().unwrap_or(&image.cwd)),
            user: spec.user.as_ref().unwrap_or(&image.user).clone(),
            capabilities: capabilities_of(container)?,
            uses_seccomp: !container.privileged && !options.unconfined,
            limits,
            groups: options.groups.clone(),
            no_new_privileges: options.no_new_privileges,
            nice: 0,
            init: container.init,
        };

        let root = RootPlan {
            tmpfs: container
                .tmpfs
                .iter()
                .map(|path| check_container_path(path))
                .collect::<Result<_, _>>()?,
            shm_bytes: container.shm_bytes.unwrap_or(SHM_BYTES),
            devices: container
                .devices
                .iter()
                .filter(|it| !is_cdi_device(it))
                .map(|path| device(path))
                .collect::<Result<_, _>>()?,
            privileged: container.privileged,
            host_name,
            hosts: hosts(order, container),
            network,
            has_links: spec.links.is_some(),
            files: container
                .files
                .iter()
                .map(|(path, content)| plan_declared_file(path, content, secrets, &options))
                .collect::<Result<_, _>>()?,
            options,
            ..RootPlan::for_file_access(image, order, container)?
        };
        if root.layers.is_empty() {
            return Err("its image has no files".into());
        }
        Ok(ContainerPlan { root, process })
    }

    /// Replaces the placeholders for the node in `hosts` with `gateway`, the node's address as the
    /// container sees it.
    pub(crate) fn resolve_host_gateway(&mut self, gateway: &str) {
        for (address, _) in
            self.root.hosts.iter_mut().filter(|(address, _)| NODE.contains(&address.as_str()))
        {
            *address = gateway.to_owned();
        }
    }
}

impl ProcessPlan {
    /// Adds the variables and groups of CDI devices. As in Docker, these variables replace others
    /// of the same name.
    pub(super) fn add_cdi_edits(&mut self, edits: &ContainerEdits) {
        for variable in &edits.environment {
            self.environment.retain(|other| other.split('=').next() != variable.split('=').next());
            self.environment.push(variable.clone());
        }
        self.groups.extend_from_slice(&edits.groups);
    }

    /// Derives the plan for an additional program in the same container from the main program's
    /// plan. `terminal` is the value for the variable `TERM`. `marker_variable` is a `NAME=value`
    /// entry that distinguishes the new program's processes from those of the task itself.
    pub(super) fn for_exec(
        self,
        command: &[String],
        terminal: Option<&str>,
        marker_variable: &str,
    ) -> ProcessPlan {
        let mut environment = self.environment;
        environment.push(marker_variable.to_owned());
        if let Some(terminal_type) = terminal {
            environment.retain(|variable| !variable.starts_with("TERM="));
            environment.push(format!("TERM={terminal_type}"));
        }
        ProcessPlan { command: command.to_vec(), environment, init: false, is_idle: false, ..self }
    }
}

/// Chooses the kind of network for the container of the task `order`.
fn plan_network(order: &TaskOrder, container: &ContainerSpec) -> Network {
    if container.host_network {
        return Network::Host;
    }
    match (container.network_mode(), order.address) {
        // For a container that shares another service's network, this value is replaced later.
        (Some(NetworkMode::Off | NetworkMode::Service(_)), _) => Network::Off,
        (None, Some(cluster_address)) => Network::Cluster(cluster_address),
        // The addresses are filled in when the container's interface is created.
        (None, None) => Network::Veth { address: [0; 4], address_6: None },
    }
}

/// Returns the container's host name: the declared one, or `machine_name` if the container uses the
/// node's network, or else the service's name with a number. `order` is the specification of the
/// task that the container runs.
fn choose_host_name(
    order: &TaskOrder,
    container: &ContainerSpec,
    machine_name: &str,
) -> Result<String, String> {
    let host_name = match &container.hostname {
        Some(name) => name.clone(),
        None if container.host_network => machine_name.to_owned(),
        None => {
            // The number is the task's own, unless the specification sets another. 0 omits it.
            let number = order.hostname_suffix.unwrap_or(order.number.0);
            service_network::host_name(&order.service, number, &order.spec)
        }
    };
    if host_name.len() > HOST_NAME_BYTES_MAX {
        return Err(format!("`hostname` is longer than {HOST_NAME_BYTES_MAX} bytes"));
    }
    Ok(host_name)
}

/// Returns the command line for `disco run`. As with `docker compose run`, a non-empty
/// `user_command` replaces the service's command, and the entrypoint still applies.
pub(crate) fn single_command(
    image: &ImageConfig,
    spec: &ServiceSpec,
    secrets: &TaskSecrets,
    container: &ContainerSpec,
    user_command: &[String],
) -> Result<Vec<String>, String> {
    let arguments = if user_command.is_empty() {
        secret::command_of(spec, secrets)
    } else {
        user_command.to_vec()
    };
    command(image, &arguments, container, secrets)
}

/// Returns the container's command line. Docker's rules: a declared command replaces the image's
/// command and keeps its entrypoint. A declared entrypoint replaces both the image's entrypoint and
/// the image's command. An empty declared entrypoint removes the image's entrypoint but keeps its
/// command.
fn command(
    image: &ImageConfig,
    declared: &[String],
    container: &ContainerSpec,
    secrets: &TaskSecrets,
) -> Result<Vec<String>, String> {
    let entrypoint = container.entrypoint.as_ref().unwrap_or(&image.entrypoint);
    let replaced = container.entrypoint.as_ref().is_some_and(|entrypoint| !entrypoint.is_empty());
    let arguments = if declared.is_empty() && !replaced { &image.command } else { declared };
    let entrypoint = entrypoint.iter().map(|word| secret::filled(word, secrets));
    let command = Vec::from_iter(entrypoint.chain(arguments.iter().cloned()));
    match command.first() {
        None => Err("its image has no ENTRYPOINT or CMD: set `command`".into()),
        Some(first) if first.is_empty() => Err("the name of its program is empty".into()),
        Some(_) => Ok(command),
    }
}

/// Builds a container's environment as `NAME=value` entries. Later sources override earlier ones:
/// Docker's defaults, the image, the variables for ports and linked services, the service's
/// declared variables and secrets, and finally the variables that identify the task.
///
/// `PORT` and `DISCO_PORT_…` hold the declared ports, which are the ports inside the container.
fn environment(
    image: &ImageConfig,
    order: &TaskOrder,
    secrets: &TaskSecrets,
    node: &NodeInfo,
    host_name: &str,
) -> Vec<String> {
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    let mut set = |name: &str, value: &str| variables.insert(name.to_owned(), value.to_owned());
    set("PATH", PATH);
    set("HOSTNAME", host_name);
    let options =
        order.spec.container.as_ref().and_then(|container| container.extra_options.as_deref());
    if options.is_some_and(|options| options.tty) {
        set("TERM", "xterm");
    }

    let unset = options.and_then(|options| options.unset_env.as_deref()).unwrap_or_default();
    for (name, value) in image.env.iter().filter_map(|variable| variable.split_once('=')) {
        if !unset.iter().any(|unset_name| unset_name == name) {
            set(name, value);
        }
    }

    for port in &order.spec.ports {
        set(&format!("DISCO_PORT_{}", port.port), &port.port.to_string());
    }

    // A service from a Compose file does not get these variables, because Docker sets none.
    if !options.is_some_and(|options| options.compose) {
        if let Some(first_port) = order.spec.ports.first() {
            set("PORT", &first_port.port.to_string());
        }
        // These variables say where the linked services are. In a container, a link's host is
        // simply its name.
        for (name, value) in link_variables(order, |name, _| name.to_owned()) {
            set(&name, &value);
        }
    }

    for (name, value) in &order.spec.env {
        set(name, value);
    }
    for (name, secret) in order.spec.env_secrets.iter().flatten() {
        // The default is never used, because the cluster logic starts a task only if all its
        // secrets exist, and allows only text secrets in variables.
        set(name, secrets.get(secret).and_then(SecretValue::as_text).unwrap_or_default());
    }
    let identifying_variables = identifying_variables(node, order);
    for (name, value) in identifying_variables {
        set(&name, &value);
    }

    variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

/// Returns the extra lines of /etc/hosts as pairs of address and name: the service's links to other
/// services, and its declared `hosts`. A container with an address in the cluster's network uses
/// the cluster's name server, so its links are left out.
fn hosts(order: &TaskOrder, container: &ContainerSpec) -> Vec<(String, String)> {
    let links = order.spec.links.iter().flat_map(BTreeMap::keys).zip(0..);
    let mut hosts = Vec::new();
    if order.address.is_none() {
        hosts.extend(links.map(|(name, index)| {
            (address_of_link(order, container, index).to_string(), name.clone())
        }));
    }
    hosts.extend(container.hosts.iter().map(|(name, address)| (address.clone(), name.clone())));
    hosts
}

fn address_of_link(order: &TaskOrder, container: &ContainerSpec, index: u8) -> Ipv4Addr {
    if container.host_network {
        link_address_on_node(order.number, index)
    } else {
        link_address(index)
    }
}

fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

fn device(path: &str) -> Result<String, String> {
    let is_device =
        (path == "/dev" || path.starts_with("/dev/")) && !path.split('/').any(|part| part == "..");
    is_device
        .then(|| path.to_owned())
        .ok_or_else(|| format!("`{path}` is not a device: it must be a path below /dev/"))
}

/// Plans one entry of the service's `files`: checks its `path` in the container, and looks up its
/// permissions and, if `content` names a secret, the secret's value.
fn plan_declared_file(
    path: &str,
    content: &TextOrSecret,
    secrets: &TaskSecrets,
    options: &ContainerOptions,
) -> Result<DeclaredFile, String> {
    let bytes = secret::bytes_of(content, secrets)
        .ok_or_else(|| format!("the secret for {path} is missing"))?;
    Ok(DeclaredFile {
        path: check_container_path(path)?,
        bytes: bytes.to_vec(),
        permissions: options.files.get(path).copied().unwrap_or_default(),
    })
}
