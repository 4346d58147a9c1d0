//! Services as they are declared, and how new replicas replace old replicas.

use super::{
    container::{ContainerSpec, MountSource, TextOrSecret, is_cdi_device},
    container_options::{ContainerOptions, KeyAccess, SwapLimit},
    deploy_record::DeploySource,
    docker::{DockerTarget, is_socket},
    health::{HealthCheck, HealthSpec, WaitCondition},
    log_drain::LogDrain,
    schedule::Schedule,
};
use crate::{
    base::{codec, ids::NodeId, per_node, secret_text, signals, units, units::option},
    machines::load::ReplicaRange,
    network::public::PublicSpec,
};
use alloc::{
    borrow::ToOwned,
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::ops::RangeInclusive;
use minicbor::{Decode, Encode};

pub use super::service_options::{
    Placement, PortScope, PortSpec, Replicas, Reservation, RestartPolicy, RestartSpec, UpdateSpec,
};
pub use crate::base::names::is_name;

/// The Unix user ids that services get. Login accounts and system packages use lower ids
/// (login.defs(5), Debian policy 9.2.2). Ids from 100,000 on are reserved for the containers of
/// login accounts (subuid(5)).
pub const USER_NUMBERS: RangeInclusive<u32> = 70_001..=99_998;
/// The Unix user id of the process that serves public services
/// (`agent/model/src/network/ingress.rs`).
pub const USER_INGRESS: u32 = 99_999;
/// The Unix user id that services share until an upgrade is finished. After the upgrade, each
/// service has its own id.
pub const USER_SHARED: u32 = 70_000;

/// Whether a new service or volume may have this name. A leading dash is refused, because `disco`
/// would parse the name as a flag. Earlier releases did not have this rule and may have stored such
/// names, so [`is_name`] allows them.
pub fn is_new_name(name: &str) -> bool {
    is_name(name) && !name.starts_with('-')
}

/// The character that marks the services which `disco run` and `update.before` create. No other
/// service has it in its name.
const SINGLE: char = '~';

/// The name of the service that `disco run` derives from `service`. `index` is the index of the log
/// entry that creates it.
pub fn one_off_name(service: &str, index: u64) -> String {
    format!("{service}{SINGLE}{index}")
}

/// Like `one_off_name`, for `disco run --detach`.
pub fn detached_name(service: &str, index: u64) -> String {
    format!("{service}{SINGLE}d{index}")
}

/// Whether `name` is that of a service that `disco run --detach` has created.
pub fn is_detached(name: &str) -> bool {
    name.split_once(SINGLE).is_some_and(|(_, run)| run.starts_with('d'))
}

/// The reverse of `one_off_name`: returns the name of the original service. Returns `None` if
/// `name` was declared in cluster.js.
pub fn service_of_one_off(name: &str) -> Option<&str> {
    name.split_once(SINGLE).map(|(service, _)| service)
}

/// A service's declaration, parsed and checked when it arrives. Field names end with their unit,
/// like `_ms`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ServiceSpec {
    /// Program and arguments, no shell.
    #[n(0)]
    pub command: Vec<String>,
    #[n(1)]
    pub cwd: Option<String>,
    /// Where the nodes send the output of the service's tasks.
    #[n(41)]
    pub logs: Option<Box<LogDrain>>,
    /// `logs.size`: the most that a node keeps of each task's output (feature level 9).
    #[n(43)]
    pub log_bytes_max: Option<u64>,
    /// `Some(true)` for `logs.addresses: false`: the nodes store the requests without the visitors'
    /// addresses (feature level 14).
    #[n(45)]
    pub omits_addresses: Option<bool>,
    #[n(2)]
    pub user: Option<String>,
    /// Number of the signal that asks the process to stop (default SIGTERM, 15).
    #[n(3)]
    pub stop_signal: u32,
    /// `Some(true)`: SIGTERM is declared, so it overrides the stop signal of the image, as any
    /// other `stop_signal` does (feature level 10).
    #[n(50)]
    pub declares_sigterm: Option<bool>,
    /// If the process has not exited this long after the signal, it is killed.
    #[n(4)]
    pub stop_timeout_ms: u64,
    #[n(5)]
    pub env: BTreeMap<String, String>,
    #[n(6)]
    pub replicas: Replicas,
    #[n(7)]
    pub ports: Vec<PortSpec>,
    /// How many bytes of memory a replica may use.
    #[n(8)]
    pub memory: Option<u64>,
    /// Thousandths of a core.
    #[n(9)]
    pub cpus_milli: Option<u32>,
    /// Labels that a node must have.
    #[n(10)]
    pub labels: BTreeMap<String, String>,
    /// Avoid nodes that run these services, if another node is suitable.
    #[n(11)]
    pub avoid: Vec<String>,
    #[n(12)]
    pub restart: RestartSpec,
    /// A task without a health check counts as running when it has stayed up for this long.
    #[n(13)]
    pub grace_ms: u64,
    #[n(14)]
    pub update: UpdateSpec,
    /// `update.before`: the command of a migration (`model::services::migration`).
    #[n(36)]
    pub migration_command: Option<Vec<String>>,
    /// The image and the options of a container. `None`: the program is on the node, and `command`
    /// names it.
    #[n(15)]
    pub container: Option<Box<ContainerSpec>>,
    /// Environment variables whose values are secrets of the service's project. Maps the variable's
    /// name to the secret's name, or to a text with secrets (`secret_text`).
    #[n(16)]
    pub env_secrets: Option<BTreeMap<String, String>>,
    /// How the tasks are checked. `None`: use the image's check. If the image has none, `grace_ms`
    /// decides.
    #[n(17)]
    pub health: Option<HealthSpec>,
    /// The states that other services must reach before this service starts for the first time or
    /// is updated. After a boot, the service waits for the dependencies on its own node.
    #[n(18)]
    pub after: Option<BTreeMap<String, WaitCondition>>,
    /// If set, the program does not run permanently. It is started at the scheduled times and runs
    /// until it exits.
    #[n(19)]
    pub schedule: Option<Box<Schedule>>,
    /// The services that a task can call. Maps the host name that the task uses to the service's
    /// name.
    #[n(20)]
    pub links: Option<BTreeMap<String, String>>,
    /// If set, the service has no tasks, and links to the service lead to this address outside the
    /// cluster, like `10.0.0.9:5432`.
    #[n(21)]
    pub external: Option<String>,
    /// Like `external`, but links lead to a container of a node's Docker.
    #[n(39)]
    pub docker: Option<Box<DockerTarget>>,
    /// Arguments whose values are secrets. Maps an index in `command` to the secret's name.
    /// `command` has an empty string at that index.
    #[n(22)]
    pub command_secrets: Option<BTreeMap<u32, String>>,
    /// The domain names under which visitors reach the service.
    #[n(23)]
    pub public: Option<Box<PublicSpec>>,
    /// What placement sets aside for each task. `None`: the limits `memory` and `cpus_milli` are
    /// reserved.
    #[n(24)]
    pub reserve: Option<Reservation>,
    /// The service restarts whenever one of these services is restarted or updated.
    #[n(25)]
    pub restart_with: Option<Vec<String>>,
    /// `Some(true)`: the replicas are spread over the values of the nodes' label `zone` first, and
    /// then over the nodes.
    #[n(26)]
    pub spread_zones: Option<bool>,
    /// The networks of the service, each with the service's host names there. All members of a
    /// network can call each other. The first name wins over other members' later names.
    #[n(27)]
    pub networks: Option<BTreeMap<String, Vec<String>>>,
    /// Scale to zero: a task is stopped after this long without a connection, and the next
    /// connection starts it again (`model::services::sleep`).
    #[n(29)]
    pub sleep_ms: Option<u64>,
    /// Set if the service is a build, which runs on this node (`model::projects::builds`). A build
    /// gets the node's cache, and a low priority. No script can declare this.
    #[n(31)]
    pub builds_on: Option<NodeId>,
    /// Set if `cluster.deploy` has declared the service.
    #[n(35)]
    pub deploy: Option<Box<DeploySource>>,
    /// `Some(true)`: volunteers' nodes may get the service's secrets and volumes (feature level 9).
    #[n(42)]
    pub on_volunteers: Option<bool>,
    /// Further options of `place` (feature level 11).
    #[n(44)]
    pub placement: Option<Box<Placement>>,
}

impl Default for ServiceSpec {
    fn default() -> ServiceSpec {
        ServiceSpec {
            command: Vec::new(),
            cwd: None,
            logs: None,
            log_bytes_max: None,
            omits_addresses: None,
            user: None,
            // SIGTERM, unless the image has a stop signal.
            stop_signal: 15,
            // Set only if the user writes SIGTERM explicitly, which then overrides the image's
            // signal.
            declares_sigterm: None,
            stop_timeout_ms: 10_000,
            env: BTreeMap::new(),
            replicas: Replicas::Count(1),
            ports: Vec::new(),
            memory: None,
            cpus_milli: None,
            labels: BTreeMap::new(),
            // Services whose nodes this one should stay away from.
            avoid: Vec::new(),
            restart: RestartSpec::default(),
            // A task without a health check counts as running after this time.
            grace_ms: 1_000,
            update: UpdateSpec::default(),
            migration_command: None,
            container: None,
            env_secrets: None,
            health: None,
            after: None,
            links: None,
            external: None,
            docker: None,
            command_secrets: None,
            schedule: None,
            deploy: None,
            public: None,
            reserve: None,
            // Services whose restart also restarts this one.
            restart_with: None,
            spread_zones: None,
            networks: None,
            sleep_ms: None,
            // Set only for an image build: the node that runs it.
            builds_on: None,
            // Whether machines that volunteers lend may get the service's secrets and volumes.
            on_volunteers: None,
            placement: None,
        }
    }
}

impl ServiceSpec {
    /// The host names at which the service is public.
    pub fn public_hosts(&self) -> impl Iterator<Item = &str> {
        let names = self.public.iter().flat_map(|public| &public.names);
        names.map(|name| name.host.as_str()).filter(|host| !host.is_empty())
    }

    /// The services that decide who may visit this service.
    pub fn auth_services(&self) -> impl Iterator<Item = &str> {
        self.public.iter().flat_map(|public| public.auths()).map(|auth| auth.service.as_str())
    }

    /// The feature level of a log command that contains this spec: the highest level that
    /// introduced a field that is set here.
    pub fn feature_level(&self) -> u32 {
        let added = self.container.as_deref().map_or(0, ContainerSpec::level_of_added_options);
        added.max(self.level_of_other_fields())
    }

    /// Returns the feature level that a build must understand to run this spec correctly: that of
    /// the newest feature which the spec uses, or 2 for a plain process. The options in the table
    /// `ADDED_OPTIONS` are left to the caller.
    fn level_of_other_fields(&self) -> u32 {
        const STOP_SIGNALS_OF_KIND_12: [u32; 8] = [1, 2, 3, 9, 10, 12, 15, 28];
        let routes = || self.public.iter().flat_map(|public| public.routes.iter().flatten());

        // Test the newest feature level first, because the first match decides.
        if self.update.monitor_ms.is_some() {
            return 15;
        }
        if self
            .container
            .iter()
            .flat_map(|it| &it.mounts)
            .any(|mount| mount.has_consent_for_devices())
        {
            return 15;
        }
        if self.update.only.is_some() {
            return 14;
        }
        if self.update.written_default_deadline.is_some() || self.omits_addresses.is_some() {
            return 14;
        }
        if self.stateful_mounts().any(per_node::is_per_node) {
            return 14;
        }
        let of_routes = self.public.iter().flat_map(|public| public.templates());
        if self.task_templates().chain(of_routes).next().is_some() {
            return 14;
        }
        if self.container.iter().flat_map(|it| &it.mounts).any(|mount| {
            matches!(&mount.source, super::container::MountSource::Local(files) if files.overwrite.is_some())
        }) {
            return 14;
        }

        if self.restart.is_auto.is_some() || routes().any(|route| route.options.is_prefix.is_some())
        {
            return 14;
        }

        if self.container.iter().flat_map(|it| &it.mounts).any(|mount| mount.is_from_restart())
            || routes().any(|route| route.options.ignores_errors.is_some())
            || !STOP_SIGNALS_OF_KIND_12.contains(&self.stop_signal)
        {
            return 13;
        }

        if self.cdi_devices().next().is_some() {
            return 12;
        }

        if self.update.written_start_first.is_some()
            || self.placement.is_some()
            || self.secret_references().any(secret_text::is_text)
        {
            return 11;
        }

        if self.container.as_ref().is_some_and(|container| container.has_mounts_of_level_10())
            || self.declares_sigterm.is_some()
            || self.deploy.as_ref().is_some_and(|source| source.is_of_level_10())
            || self.container_options().is_some_and(|options| options.other_writers.is_some())
            || self
                .ports
                .iter()
                .filter_map(PortSpec::address)
                .any(|address| address.is_unspecified())
        {
            return 10;
        }

        if self.on_volunteers.is_some()
            || self.deploy.as_ref().is_some_and(|source| source.is_of_level_9())
            || self.container_options().is_some_and(ContainerOptions::is_of_level_9)
            || self.after.iter().flatten().any(|(_, condition)| condition.accepts_failure())
            || self
                .container
                .iter()
                .flat_map(|container| &container.devices)
                .any(|device| device == "/dev")
            || self.shares_volumes_among_tasks()
            || self.update.shares_data.or(self.update.written_rollback).is_some()
            || self.health.as_ref().is_some_and(|health| health.headers.is_some())
            || self.ports.iter().any(|port| port.scope.is_some())
            || self.log_bytes_max.is_some()
            || self.logs.as_ref().is_some_and(|logs| logs.requests.is_some())
            || routes().any(|route| route.options.upload_bytes_max.is_some())
        {
            return 9;
        }

        if self.reserve.is_some()
            || self.restart_with.is_some()
            || self
                .container
                .as_ref()
                .is_some_and(|container_spec| container_spec.has_fields_of_level_8())
        {
            return 8;
        }
        if matches!(self.replicas, Replicas::Range(_))
            || self.logs.is_some()
            || self.spread_zones.is_some()
            || self.docker.is_some()
            || self.schedule.as_deref().is_some_and(Schedule::is_of_level_8)
        {
            return 8;
        }
        if self.needs_newer_runner()
            || self.public.as_ref().is_some_and(|public| public.routes.is_some())
        {
            return 8;
        }

        let needs_level_7 = self.container.is_some()
            || self.env_secrets.is_some()
            || self.health.is_some()
            || self.after.is_some()
            || self.links.is_some()
            || self.external.is_some()
            || self.command_secrets.is_some()
            || self.schedule.is_some()
            || self.public.is_some();
        if needs_level_7 { 7 } else { 2 }
    }

    /// Returns whether the service uses options that came after feature level 7. The node's runner,
    /// which starts tasks, may be older than its daemon. A runner of feature level 7 would ignore
    /// these options, and start the task differently.
    pub fn needs_newer_runner(&self) -> bool {
        self.networks.is_some()
            || self.migration_command.is_some()
            || self.sleep_ms.is_some()
            || self.builds_on.is_some()
            || self.deploy.is_some()
            || self.ports.iter().any(|port| port.at.is_some())
            || self.container.as_ref().is_some_and(|container| container.needs_newer_runner())
    }

    /// Returns the resources that a node must have free for one task. That is `reserve`, or else
    /// the task's limits. A service with `sleep` reserves nothing by default, because its tasks use
    /// no resources while they sleep.
    pub fn reserved(&self) -> Reservation {
        self.reserve
            .or(self.sleep_ms.map(|_| Reservation::default()))
            .unwrap_or(Reservation { memory: self.memory, cpus_milli: self.cpus_milli })
    }

    /// See `ContainerOptions::swap`. A build may always swap.
    pub fn swap(&self) -> Option<SwapLimit> {
        if self.builds_on.is_some() {
            Some(SwapLimit::Unlimited)
        } else {
            self.container_options()?.swap
        }
    }

    /// The entries of `devices` that are CDI names, such as GPUs.
    pub fn cdi_devices(&self) -> impl Iterator<Item = &str> {
        let devices = self.container.iter().flat_map(|container| &container.devices);
        devices.map(String::as_str).filter(|device| is_cdi_device(device))
    }

    pub fn oom_score_adj(&self) -> Option<i16> {
        self.container_options()?.oom_score_adj
    }

    pub fn container_options_mut(&mut self) -> Option<&mut ContainerOptions> {
        self.container.as_mut()?.extra_options.as_deref_mut()
    }

    /// Whether the service is declared with at most one replica.
    pub fn has_one_task(&self) -> bool {
        matches!(self.replicas, Replicas::Count(0 | 1))
    }

    /// Whether several replicas use the same volumes. As with Docker, all replicas of a Compose
    /// service share its volumes, and so run on one node.
    pub fn shares_volumes_among_tasks(&self) -> bool {
        let has_volume =
            self.container.iter().any(|container| container.volumes().next().is_some());
        has_volume && self.is_from_compose() && matches!(self.replicas, Replicas::Count(2..))
    }

    pub fn container_options(&self) -> Option<&ContainerOptions> {
        self.container.as_ref()?.extra_options.as_deref()
    }

    /// What the service's tasks may do with the keys of their project.
    pub fn key_access(&self) -> Option<KeyAccess> {
        self.container_options()?.keys
    }

    /// The names of the secrets that a node needs for each task.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.secret_references().flat_map(secret_text::names)
    }

    /// Returns each reference to a secret in the spec: a secret's name, or a text with secrets (see
    /// [`secret_text`]).
    pub fn secret_references(&self) -> impl Iterator<Item = &str> {
        let files = self.container.iter().flat_map(|container| container.files.values());
        let files = files.filter_map(|content| {
            if let TextOrSecret::Secret(name) = content { Some(name) } else { None }
        });
        let arguments = self.command_secrets.iter().flat_map(BTreeMap::values);
        let log_secrets = self.logs.iter().flat_map(|logs| logs.secrets());
        self.env_secrets
            .iter()
            .flat_map(BTreeMap::values)
            .chain(arguments)
            .chain(files)
            .chain(log_secrets)
            .chain(self.task_templates())
            .map(String::as_str)
    }

    /// Returns the volumes and the writable bind mounts that the service uses. This data binds the
    /// service to the node that stores it. Bind mounts are left out if the service has several
    /// replicas, because the replicas use the same path on different nodes on purpose.
    pub fn stateful_mounts(&self) -> impl Iterator<Item = &str> {
        let has_one_task = self.has_one_task();
        let mounts = self.container.iter().flat_map(|container| &container.mounts);
        let mounted = mounts.filter_map(move |mount| match &mount.source {
            MountSource::Node(path) if has_one_task && !mount.read_only => Some(path.as_str()),
            source => source.volume(),
        });

        // Add the folders that other services write to, and that overlap with this service's
        // mounts. The service must run on the same node to see that data, even if it only reads it.
        mounted.chain(
            self.container
                .iter()
                .flat_map(|container| container.shared_folders.iter().flatten())
                .map(String::as_str),
        )
    }

    /// Whether the spec mounts a volume of which each node has its own.
    pub fn has_per_node_volumes(&self) -> bool {
        self.stateful_mounts().any(per_node::is_pattern)
    }

    /// Whether the service is global, and has a volume or a writable folder on each node.
    pub fn has_data_on_each_node(&self) -> bool {
        self.has_per_node_volumes() || self.exclusive_folders().next().is_some()
    }

    /// Returns the name of each mounted volume, so that the caller can replace it.
    pub fn volume_names_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let mounts = self.container.iter_mut().flat_map(|container| &mut container.mounts);
        mounts.filter_map(|mount| match &mut mount.source {
            MountSource::Volume(name) => Some(name),
            MountSource::Local(files) => files.volume.as_mut(),
            MountSource::Node(_) | MountSource::Nfs(_) => None,
        })
    }

    /// Whether two replicas can run on one node at the same time.
    pub fn may_overlap(&self) -> bool {
        !self.has_public_port() && self.may_start_first()
    }

    /// Returns whether an update may start a new replica before it stops the old one, which avoids
    /// downtime. It may not if the service:
    ///
    /// - has data, unless the user allows two writers;
    /// - publishes a port that only its own node serves;
    /// - uses the network of the node or of another service;
    /// - must never run twice (`place.at_most_one`).
    ///
    /// An ordinary published TCP port of a container is no obstacle, because every node forwards
    /// it. But the new replica then needs a different node.
    pub fn may_start_first(&self) -> bool {
        // A container in the node's network opens its ports directly on the node, so two replicas
        // would conflict.
        let uses_node_network =
            self.container.as_ref().is_some_and(|container| container.host_network);
        let is_bound_to_node = |port: &PortSpec| {
            port.public.is_some() && (port.udp || port.is_host_mode() || self.container.is_none())
        };
        let needs_exclusive_data =
            self.stateful_mounts().next().is_some() && self.update.shares_data.is_none();
        !self.ports.iter().any(is_bound_to_node)
            && !uses_node_network
            && self.network_owner().is_none()
            && !needs_exclusive_data
            && !self.is_at_most_one()
    }

    /// Returns the spec for a one-off task of this service, as `disco run` makes it. The task has
    /// the service's image, variables, files, volumes and links, but receives no traffic for the
    /// service and is never restarted. Its first process only waits until it is killed.
    pub fn for_single_task(&self) -> ServiceSpec {
        // This count is not the number of tasks: `manual_replicas` sets that number to one. Replace
        // `EveryNode` or a range with two, not with one. With a count of one, `stateful_mounts`
        // would treat writable bind mounts as data, and pin the task to a node.
        let replicas = if matches!(self.replicas, Replicas::Count(_)) {
            self.replicas
        } else {
            Replicas::Count(2)
        };
        let restart = RestartSpec { policy: RestartPolicy::Never, is_auto: None, ..self.restart };

        // Remove the fixed ports, because the service's regular tasks already use them.
        let scope = |port: &PortSpec| port.scope.filter(|scope| *scope == PortScope::Closed);
        let ports = self
            .ports
            .iter()
            .map(|port| PortSpec { public: None, at: None, scope: scope(port), ..port.clone() })
            .collect();

        // The waiting process has nothing to save, so it gets SIGKILL at once.
        let (stop_signal, stop_timeout_ms, grace_ms) = (9, 0, 0);
        let update = UpdateSpec::default();

        // The service's health check would fail, because this task does not run the service's
        // program.
        let health = Some(HealthSpec { check: Some(HealthCheck::Off), ..HealthSpec::default() });

        // The task starts at once and runs once, without dependencies or a schedule. It has no
        // public names, because each of those may belong to only one service.
        let after = None;
        let schedule = None;
        let public = None;
        let restart_with = None;

        // Stay in the service's networks, but without its host names and fixed addresses.
        let networks = self
            .networks
            .as_ref()
            .map(|networks| networks.keys().map(|network| (network.clone(), Vec::new())).collect());

        let mut container = self.container.clone();
        if let Some(container) = &mut container
            && let Some(options) = &mut container.extra_options
        {
            options.post_start = None;
            options.ipv4_addresses = None;
        }

        ServiceSpec {
            container,
            networks,
            replicas,
            restart,
            ports,
            stop_signal,
            stop_timeout_ms,
            grace_ms,
            update,
            health,
            after,
            migration_command: None,
            logs: None,
            schedule,
            public,
            restart_with,
            sleep_ms: None,
            deploy: None,
            ..self.clone()
        }
    }

    /// Returns the names of the volumes that the service mounts writable, and the paths of the
    /// node's folders that count as its data.
    pub fn writable_mounts(&self) -> BTreeSet<&str> {
        let mounts = self
            .container
            .iter()
            .flat_map(|container| &container.mounts)
            .filter(|mount| !mount.read_only);
        mounts
            .filter_map(|mount| mount.source.volume())
            .chain(self.stateful_mounts().filter(|name| name.starts_with('/')))
            .collect()
    }

    /// Whether the service has a fixed port. If so, two replicas cannot run on one node at the same
    /// time.
    pub fn has_public_port(&self) -> bool {
        self.ports.iter().any(|p| p.public.is_some())
    }

    /// Returns the ports behind public routes that admit only some visitors: by password, by
    /// forward authentication, or by a list of allowed addresses.
    pub fn protected_ports(&self) -> BTreeSet<u16> {
        let first = self.ports.iter().find(|port| !port.udp).map(|port| port.port);
        let routes = self.public.as_ref().map(|public| public.all_routes()).unwrap_or_default();
        routes
            .iter()
            .filter(|route| route.is_protected())
            .filter_map(|route| route.port.or(first))
            .collect()
    }

    /// Returns the unpublished ports that other machines must not reach, not even from a private
    /// network. A port is closed by `private: false`, or because a public route to it admits only
    /// some visitors, who could otherwise bypass that check.
    pub fn closed_ports(&self) -> BTreeSet<u16> {
        let protected = self.protected_ports();
        let is_closed = |port: &&PortSpec| {
            port.scope == Some(PortScope::Closed) || protected.contains(&port.port)
        };
        self.ports
            .iter()
            .filter(|port| port.public.is_none())
            .filter(is_closed)
            .map(|port| port.port)
            .collect()
    }

    /// Whether a public name has no port to lead to: its route names no port and so uses the
    /// service's first TCP port, but the service declares none.
    pub fn lacks_public_port(&self) -> bool {
        let needs_first =
            self.public.iter().flat_map(|public| public.ports()).any(|port| port.is_none());
        needs_first && self.external.is_none() && self.ports.iter().all(|port| port.udp)
    }

    /// Whether the service has secrets or persistent data, which the owner of its node could read.
    /// By default, such a service is kept off volunteers' nodes.
    pub fn has_secrets_or_data(&self) -> bool {
        self.secrets().next().is_some() || self.stateful_mounts().next().is_some()
    }

    /// The size of one task's order in bytes: the encoded spec, plus 128 bytes for the service's
    /// name and some numbers.
    pub fn order_size_bytes(&self) -> usize {
        128 + codec::encoded_len(self)
    }

    /// Returns each option's name in cluster.js and its value, so that `disco plan` can show the
    /// changes. An unset option has an empty value. `replicas` is left out, because an
    /// administrator may have overridden it (`ServiceRecord::manual_replicas`).
    pub fn options(&self) -> Vec<(String, Vec<String>)> {
        // This pattern has no `..` on purpose: if a field is added to the struct but not here, the
        // compiler reports it.
        let ServiceSpec {
            command,
            cwd,
            logs,
            log_bytes_max,
            omits_addresses,
            user,
            stop_signal,
            declares_sigterm,
            stop_timeout_ms,
            env,
            replicas: _,
            ports,
            memory,
            cpus_milli,
            labels,
            avoid,
            restart,
            grace_ms,
            update,
            migration_command: before,
            container,
            env_secrets,
            health,
            after,
            links,
            external,
            docker,
            command_secrets,
            schedule,
            public,
            reserve,
            restart_with,
            spread_zones,
            deploy,
            networks,
            sleep_ms,
            builds_on: _,
            on_volunteers,
            placement,
        } = self;

        // Prepare the values that are made from several fields.
        let Placement { node, on_each_node, at_most_one } =
            placement.as_deref().cloned().unwrap_or_default();
        let format_secret = |name: &String| TextOrSecret::Secret(name.clone()).to_string();
        let mut command = command.clone();
        for (index, name) in command_secrets.iter().flatten() {
            if let Some(argument) = command.get_mut(*index as usize) {
                *argument = format_secret(name);
            }
        }
        let update_order = match (update.start_first, update.shares_data) {
            (true, Some(_)) => "start-first, also on its volumes",
            (true, None) if update.insists_on_start_first() => {
                "start-first, also if memory is short"
            }
            (true, None) if self.is_from_compose() && self.has_data_on_each_node() => "stop-first",
            (true, None) => "start-first",
            (false, _) => "stop-first",
        };
        let deadline_note = update.written_default_deadline.map_or("", |_| " (ends a migration)");
        let signal_note = if declares_sigterm.is_some() { ", not the image's" } else { "" };

        let mut options = vec![
            option("command", command),
            option("cwd", cwd.clone()),
            option("user", user.clone()),
            option("external", external.clone().or(docker.as_ref().map(ToString::to_string))),
            option("memory", memory.map(units::size)),
            option("cpus", cpus_milli.map(|milli| units::cores(milli.into()))),
            option("reserve.memory", reserve.and_then(|reserve| reserve.memory).map(units::size)),
            option(
                "reserve.cpus",
                reserve
                    .and_then(|reserve| reserve.cpus_milli)
                    .map(|milli| units::cores(milli.into())),
            ),
            option("ports", ports.iter().map(PortSpec::to_string)),
            option("logs.size", log_bytes_max.map(units::size)),
            option("logs.addresses", omits_addresses.map(|omits| (!omits).to_string())),
            option("sleep", sleep_ms.map(units::duration)),
            option("place.avoid", avoid.clone()),
            option("place.node", node),
            option("place.on_each_node", on_each_node),
            option("place.at_most_one", at_most_one.then(|| "true".to_owned())),
            option("place.spread", spread_zones.map(|_| "zone".to_owned())),
            option("place.volunteers", on_volunteers.map(|is_on| is_on.to_string())),
            option("restart.policy", [restart.policy_name().to_owned()]),
            option("restart.backoff", [units::duration(restart.backoff_ms)]),
            option("restart.max", restart.max.map(|max| max.to_string())),
            option("restart.with", restart_with.clone().unwrap_or_default()),
            option("stop.signal", [signals::name(*stop_signal) + signal_note]),
            option("stop.timeout", [units::duration(*stop_timeout_ms)]),
            option("update.order", [update_order.to_owned()]),
            option("update.before", before.clone().unwrap_or_default()),
            option("update.parallel", [update.parallel.to_string()]),
            option("update.only", update.only.clone()),
            option("update.monitor", update.monitor_ms.map(units::duration)),
            option("update.rollback", update.written_rollback.map(|is_on| is_on.to_string())),
            option("update.deadline", [units::duration(update.deadline_ms) + deadline_note]),
        ];

        // Options with a key of their own, like `env.NAME`, and those of nested structs.
        options
            .extend(env.iter().map(|(key, value)| option(&format!("env.{key}"), [value.clone()])));
        options.extend(
            env_secrets
                .iter()
                .flatten()
                .map(|(key, name)| option(&format!("env.{key}"), [format_secret(name)])),
        );
        options.extend(
            links
                .iter()
                .flatten()
                .map(|(name, service)| option(&format!("links.{name}"), [service.clone()])),
        );
        options.extend(
            networks
                .iter()
                .flatten()
                .map(|(network, names)| option(&format!("networks.{network}"), names.clone())),
        );
        options.extend(deploy.iter().flat_map(|source| source.options()));
        options.extend(logs.iter().flat_map(|logs| logs.options()));
        options.extend(public.iter().flat_map(|public| public.options()));
        options.extend(
            labels
                .iter()
                .map(|(key, value)| option(&format!("place.labels.{key}"), [value.clone()])),
        );
        options.extend(after.iter().flatten().map(|(name, condition)| {
            option(&format!("after.{name}"), [condition.as_str().to_owned()])
        }));
        options.extend(container.iter().flat_map(|container| container.options()));

        // The fields `health.grace_ms` and `grace_ms` differ in meaning but share one option name.
        // If `health.grace_ms` is set, show that.
        if health.as_ref().is_none_or(|health| health.grace_ms.is_none()) {
            options.push(option("health.grace", [units::duration(*grace_ms)]));
        }
        options.extend(health.iter().flat_map(HealthSpec::options));
        if let Some(Schedule { cron, zone, overlap }) = schedule.as_deref() {
            options.push(option("schedule", [cron.clone()]));
            options.extend(zone.iter().map(|zone| option("schedule.zone", [zone.name.clone()])));
            options.push(option("schedule.overlap", [overlap.to_string()]));
        }
        for word in options.iter_mut().flat_map(|(_, words)| words) {
            *word = secret_text::shown_text(word);
        }
        options
    }

    /// Returns whether a task that was started with this spec may keep running under the spec
    /// `other`. It may if they differ only in fields that do not affect a running process, such as
    /// the number of replicas or the restart policy.
    pub fn runs_same_process(&self, other: &ServiceSpec) -> bool {
        // Reset the fields that do not matter to fixed values, so that the rest can be compared.
        let process_fields = |spec: &ServiceSpec| ServiceSpec {
            replicas: Replicas::EveryNode,
            avoid: Vec::new(),
            spread_zones: None,
            on_volunteers: None,
            placement: None,
            ports: spec.ports.iter().map(|port| PortSpec { scope: None, ..port.clone() }).collect(),
            stop_signal: 0,
            declares_sigterm: None,
            stop_timeout_ms: 0,
            restart: RestartSpec::default(),
            grace_ms: 0,
            update: UpdateSpec::default(),
            migration_command: None,
            after: None,
            public: None,
            omits_addresses: None,
            restart_with: None,
            // Turning `sleep` on needs a new process: nobody has counted the open connections of a
            // task that started without `sleep`.
            sleep_ms: spec.sleep_ms.map(|_| 0),
            ..spec.without_image_volumes()
        };
        if process_fields(self) != process_fields(other) {
            return false;
        }

        // Both specs must also pin the service to its node through the same volumes and folders.
        // For example, a writable bind mount pins a service with one replica, but not one with
        // several. The cluster records the pinning only when it creates a task, so a change needs a
        // new task.
        self.stateful_mounts().eq(other.stateful_mounts())
    }

    /// Returns the spec without its record of the image's `VOLUME`s. All effects of that record are
    /// in the mounts.
    pub fn without_image_volumes(&self) -> ServiceSpec {
        let mut spec = self.clone();
        if let Some(container) = &mut spec.container {
            container.image_volumes = None;
        }
        spec
    }

    /// Whether the service has no tasks, and stands for an address or for a container of Docker.
    pub fn is_external(&self) -> bool {
        self.external.is_some() || self.docker.is_some()
    }

    /// Whether the option `docker_api` is set, so that a mount of Docker's socket gets Disco's
    /// socket instead, even on a node with Docker.
    pub fn chooses_docker_api(&self) -> bool {
        self.container_options().is_some_and(|around| around.docker_api.is_some())
    }

    pub fn mounts_docker_socket(&self) -> bool {
        let mut mounts = self.container.iter().flat_map(|container| &container.mounts);
        mounts.any(|mount| matches!(&mount.source, MountSource::Node(path) if is_socket(path)))
    }
}

/// Autoscaling: `replicas: { min, max, … }`.
impl ServiceSpec {
    pub fn replica_range(&self) -> Option<ReplicaRange> {
        if let Replicas::Range(range) = self.replicas { Some(range) } else { None }
    }

    /// Checks that autoscaling (`replicas: { min, max }`) is configured in a way that can work, and
    /// fits the service's other options. A service without a range always passes.
    ///
    /// # Errors
    /// A message that tells the user what to change.
    pub fn check_replica_range(&self) -> Result<(), &'static str> {
        let Some(range) = self.replica_range() else { return Ok(()) };
        Err(match (range.cpu_percent, range.requests) {
            _ if range.min == 0 => {
                "`replicas.min` must be at least 1; to stop an idle service, use `sleep` in place \
                 of the range"
            }
            _ if range.max <= range.min => {
                "`replicas.max` must be more than `min`; a fixed number is written like `replicas: \
                 2`"
            }
            _ if range.down_after_ms < 1_000 => "`replicas.down_after` must be at least \"1s\"",
            (None | Some(0), None | Some(0)) => {
                "`replicas` needs the load for one task: `cpu: 70` (percent) or `requests: 100` (a \
                 second)"
            }
            (_, Some(_)) if self.public.is_none() => {
                "`replicas.requests` counts the requests of clients: add `public`, or use `cpu`"
            }
            _ if self.sleep_ms.is_some() => {
                "a service cannot both sleep and follow the load: remove `sleep`, or give \
                 `replicas` a number"
            }
            _ if self.restart.policy != RestartPolicy::Always => {
                "a task that has ended takes no load, so a range of `replicas` needs `restart: { \
                 policy: \"always\" }`"
            }
            _ => return Ok(()),
        })
    }
}
