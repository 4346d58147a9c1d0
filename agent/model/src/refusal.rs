//! Why the cluster refuses a request.
//!
//! Each refusal has one of the general [`CODES`]. Some refusals also have a [`RefusalReason`], with
//! the names or limits that the caller needs in order to react.

use super::{base::codes::coded, network::public::describe_bypass};
use alloc::string::String;
use core::fmt;

/// The codes of refusals (`disco-code` on the wire). Released codes must not change.
pub const CODES: [&str; 30] = [
    "busy",
    "busy_upgrading",
    "denied",
    "doubled",
    "elsewhere",
    "exists",
    "has_volumes",
    "in_use",
    "internal",
    "invalid",
    "limit",
    "no_partner",
    "no_place",
    "no_program",
    "not_a_manager",
    "not_found",
    "removed",
    "revoked",
    "stale",
    "taken",
    "token_expired",
    "token_unknown",
    "token_used",
    "too_old",
    "unauthenticated",
    "unavailable",
    "unformed",
    "unlisted",
    "unresolved",
    "waiting",
];

coded! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum RefusalReason {
        /// The cluster has no such node (`not_found`).
        NoNode = "no_node" { node: String },
        /// The cluster has no such instance (`not_found`).
        NoInstance = "no_instance" { instance: String },
        /// The cluster has no such service (`not_found`).
        NoService = "no_service" { service: String },
        /// `disco history` does not list this version (`not_found`).
        NoVersion = "no_version" { version: u32 },
        /// The service has no earlier version to roll back to (`not_found`).
        NoEarlierVersion = "no_earlier_version" { service: String },
        /// The project's version, services or variables have changed since the plan was made
        /// (`stale`).
        StalePlan = "stale_plan" { project: String },
        /// The service has no such link (`not_found`).
        NoLink = "no_link" { service: String, link: String },
        /// The cluster has no such project (`not_found`).
        NoProject = "no_project" { project: String },
        /// The cluster has no such volume (`not_found`).
        NoVolume = "no_volume" { volume: String },
        /// No volume in the trash has this number (`not_found`).
        NoGivenUpVolume = "no_given_up_volume" { number: u64 },
        /// The cluster has no such join token (`not_found`).
        NoToken = "no_token" { token: String },
        /// The cluster has no such administrator (`not_found`).
        NoAdmin = "no_admin" { admin: String },
        /// A volume with this name exists already (`taken`).
        VolumeExists = "volume_exists" { volume: String },
        /// The `services` still use the volume (`in_use`).
        VolumeInUse = "volume_in_use" { volume: String, services: String },
        /// The number of nodes would exceed the option `max_nodes` (`limit`).
        AboveMaxNodes = "above_max_nodes" { nodes: u32, max: u32 },
        /// The cluster would have more than `max` nodes (`limit`).
        TooManyNodes = "too_many_nodes" { max: usize },
        /// The cluster would have more than `max` administrators (`limit`).
        TooManyAdmins = "too_many_admins" { max: usize },
        /// The cluster would have more than `max` join tokens (`limit`).
        TooManyTokens = "too_many_tokens" { max: usize },
        /// The cluster would have more than `max` projects (`limit`).
        TooManyProjects = "too_many_projects" { max: usize },
        /// The cluster would have more than `max` services (`limit`).
        TooManyServices = "too_many_services" { max: usize },
        /// The cluster would have more than `max` tasks (`limit`).
        TooManyTasks = "too_many_tasks" { tasks: u32, max: usize },
        /// The key-value store would have more than `max` keys (`limit`).
        TooManyKeys = "too_many_keys" { max: usize },
        /// All keys and values together would take more than `max` bytes (`limit`).
        KeysTooLarge = "keys_too_large" { bytes: usize, max: usize },
        /// The value has more than `max` bytes (`limit`).
        ValueTooLarge = "value_too_large" { bytes: usize, max: usize },
        /// The request has more than `max` bytes (`limit`).
        RequestTooLarge = "request_too_large" { bytes: usize, max: usize },
        /// A field of the request has a wrong value (`invalid`).
        BadField = "bad_field" { field: String, value: String },
        /// The service would publish `port` to everybody, although a protected `route` leads to the
        /// same port of its tasks, `target` (`invalid`).
        PortBypassesRoute = "port_bypasses_route" {
            service: String, route: String, port: u16, target: u16, has_own_network: bool
        },
        /// The cluster has a leader, so there is nothing to recover from (`invalid`).
        HasLeader = "has_leader" { leader: String, address: String },
        /// The node belongs to no cluster yet (`unformed`).
        Unformed = "unformed" { node: String },
    }
}

use RefusalReason::*;

impl RefusalReason {
    /// Returns the general code under which clients see this refusal, such as `not_found` or
    /// `limit`. It is one of the [`CODES`].
    pub fn refusal_code(&self) -> &'static str {
        match self {
            NoNode { .. }
            | NoInstance { .. }
            | NoService { .. }
            | NoEarlierVersion { .. }
            | NoLink { .. }
            | NoProject { .. }
            | NoVersion { .. } => "not_found",
            // A "given up" volume is one in the trash.
            NoVolume { .. } | NoGivenUpVolume { .. } | NoToken { .. } | NoAdmin { .. } => {
                "not_found"
            }
            StalePlan { .. } => "stale",
            VolumeExists { .. } => "taken",
            VolumeInUse { .. } => "in_use",
            AboveMaxNodes { .. }
            | TooManyNodes { .. }
            | TooManyAdmins { .. }
            | TooManyTokens { .. }
            | TooManyProjects { .. } => "limit",
            TooManyServices { .. } | TooManyTasks { .. } | TooManyKeys { .. } => "limit",
            KeysTooLarge { .. } | ValueTooLarge { .. } | RequestTooLarge { .. } => "limit",
            BadField { .. } | PortBypassesRoute { .. } => "invalid",
            // The request was to recover a cluster that still has a leader.
            HasLeader { .. } => "invalid",
            // This node belongs to no cluster yet.
            Unformed { .. } => "unformed",
        }
    }
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoNode { node } => write!(f, "no node `{node}`"),
            NoInstance { instance } => write!(f, "no instance `{instance}`"),
            NoService { service } => write!(f, "no service `{service}`"),
            NoVersion { version } => write!(
                f,
                "there is no version {version}; `disco history` lists those that the cluster has"
            ),
            NoEarlierVersion { service } => {
                write!(f, "service `{service}` has no earlier version to go back to")
            }
            StalePlan { project } => write!(
                f,
                "project `{project}` has changed since the plan was made; run the command again"
            ),
            NoLink { service, link } => write!(f, "service `{service}` has no link `{link}`"),
            NoProject { project } => write!(f, "there is no project `{project}`"),
            NoVolume { volume } => write!(f, "no volume `{volume}`"),
            NoGivenUpVolume { number } => {
                write!(f, "no volume in the trash has the number {number}")
            }
            NoToken { token } => write!(f, "no token `{token}`"),
            NoAdmin { admin } => {
                write!(f, "there is no administrator `{admin}`; `disco ca ls` lists them")
            }
            VolumeExists { volume } => write!(
                f,
                "there is a volume {volume} already; `disco volume rm` puts it into the trash"
            ),
            VolumeInUse { volume, services } => write!(f, "volume {volume} is used by {services}"),
            AboveMaxNodes { nodes, max } => {
                write!(f, "{nodes} nodes are more than max_nodes ({max})")
            }
            TooManyNodes { max } => {
                write!(f, "the cluster has {max} nodes already, the most it takes")
            }
            TooManyAdmins { max } => {
                write!(f, "there are {max} administrators already; `disco ca revoke` takes one out")
            }
            TooManyTokens { max } => write!(f, "there are {max} live tokens already; revoke one"),
            TooManyProjects { max } => {
                write!(f, "there are {max} projects already, the most a cluster keeps")
            }
            TooManyServices { max } => {
                write!(f, "there are {max} services already, the most a cluster keeps")
            }
            TooManyTasks { tasks, max } => {
                write!(f, "a cluster runs at most {max} tasks, not {tasks}")
            }
            TooManyKeys { max } => {
                write!(f, "there are {max} keys already, the most a cluster keeps")
            }
            KeysTooLarge { bytes, max } => {
                write!(f, "keys and values would take {bytes} bytes, the most is {max}")
            }
            ValueTooLarge { bytes, max } => {
                write!(f, "a value has at most {max} bytes, this one {bytes}")
            }
            RequestTooLarge { bytes, max } => {
                write!(f, "the request has {bytes} bytes, but at most {max} are allowed")
            }
            BadField { field, value } => write!(f, "`{field}` cannot be `{value}`"),
            PortBypassesRoute { service, route, port, target, has_own_network } => {
                f.write_str(&describe_bypass(service, route, *port, *target, *has_own_network))
            }
            HasLeader { leader, address } => {
                write!(
                    f,
                    "the cluster has a leader, node {leader} at {address}: there is nothing to \
                     recover from"
                )
            }
            Unformed { node } => write!(f, "node {node} belongs to no cluster yet"),
        }
    }
}
