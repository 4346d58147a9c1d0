//! What a node must know to serve the public names of the cluster's services
//! (`agent/model/src/network/public.rs`).
//!
//! Each node that serves them gets an [`IngressTable`] from the leader. The node's `discod ingress`
//! process needs only this table to answer requests, so public services also work while the cluster
//! has no leader.

pub use super::visitor_load::{FailingSite, VisitorLimit, VisitorLoad, VisitorProblem};
use super::{public::PublicName, route_options::RouteOptions};
use crate::{
    base::{
        address_range::AddressRange,
        ids::TaskNumber,
        secret::{SecretValue, TaskSecrets},
    },
    services::log_drain::LogDrain,
};
use alloc::{boxed::Box, collections::BTreeMap, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The prefix of the challenge tokens with which the leader tests whether a name leads to the
/// cluster.
pub const TEST_TOKEN: &str = "disco-test-";

/// If any node has this label, only the nodes with the label serve public names.
pub const INGRESS_LABEL: &str = "ingress";

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct IngressTable {
    /// If there are no routes, the node serves no visitors.
    #[n(0)]
    pub routes: Vec<IngressRoute>,
    #[n(1)]
    pub certificates: Vec<ServedCertificate>,
    /// The thumbprint of the cluster's ACME account key. It lets any node answer any http-01
    /// challenge (RFC 8555, 8.3). Empty if there is no account yet.
    #[n(2)]
    pub thumbprint: String,
    /// The proxies that may say who a visitor is. `None`: the cluster has no list, and anybody may
    /// send `X-Forwarded-Proto: https`.
    #[n(3)]
    pub trusted_proxies: Option<Vec<AddressRange>>,
    /// The cluster's `network_range`.
    #[n(4)]
    pub network: Option<AddressRange>,
    /// The hosts for which the cluster has ordered a certificate. ACME challenges for other hosts
    /// belong to the hosts' services. `None`: the leader does not say.
    #[n(5)]
    pub ordered: Option<Vec<String>>,
    /// Where each service's requests are logged, by service. Only the daemon reads this.
    #[n(6)]
    #[cbor(default)]
    pub request_logs: BTreeMap<String, (LogDrain, TaskSecrets)>,
    /// The services and ports that have no task, because an update or a restart is replacing the
    /// task. Their requests wait.
    #[n(7)]
    #[cbor(default)]
    pub awaiting_task: Vec<(String, u16)>,
    /// The services whose requests are stored with the visitors' addresses.
    #[n(8)]
    #[cbor(default)]
    pub stores_addresses: Vec<String>,
    /// See `LinkTable::leaving_tasks`.
    #[n(9)]
    #[cbor(default)]
    pub leaving_tasks: Vec<TaskNumber>,
    /// The ingress listens at `DEVICE_PORT` even without a certificate, and passes the connections
    /// of devices on to the daemon.
    #[n(10)]
    #[cbor(default)]
    pub admits_devices: bool,
}

impl IngressTable {
    /// Whether the table gives the node nothing to serve, so that it need not run `discod ingress`.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty() && !self.admits_devices
    }
}

/// Where requests for one public name are routed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct IngressRoute {
    #[n(0)]
    pub name: PublicName,
    /// The full name of the service.
    #[n(1)]
    pub service: String,
    /// The port that the service declares.
    #[n(2)]
    pub port: u16,
    /// Set if `name` is not the service's first public name. The node then redirects visitors to
    /// the first name, which this field holds.
    #[n(3)]
    pub redirect: Option<PublicName>,
    /// The accepted logins, one `user:password` per line. Empty if the secret is not set; all
    /// visitors are then refused.
    #[n(4)]
    pub logins: Option<SecretValue>,
    /// How long the service may take to begin its answer.
    #[n(5)]
    pub timeout_ms: u64,
    /// The tasks that take connections now. Open connections to other tasks must not carry further
    /// requests.
    #[n(6)]
    pub tasks: Vec<TaskNumber>,
    #[n(7)]
    pub options: Option<Box<RouteOptions>>,
    /// Like `tasks`, for the service that `options.auth` names.
    #[n(8)]
    pub auth_tasks: Option<Vec<TaskNumber>>,
    /// `timeout_ms` is the default, because the declaration sets no timeout.
    #[n(9)]
    #[cbor(default)]
    pub has_default_timeout: bool,
    /// The version of each task in `tasks`. Set only while the tasks have different versions.
    #[n(10)]
    pub versions: Option<BTreeMap<TaskNumber, u64>>,
    /// Identifies the deployed versions of the service's project. The node counts the route's
    /// failed requests towards a [`FailingSite`], and starts afresh when this number changes.
    /// `None`: they do not count, for example during an update.
    #[n(11)]
    pub revision: Option<u64>,
}

impl IngressRoute {
    /// Whether the route gets the requests for `path`, unless a route with a longer path does.
    pub fn covers(&self, path: &str) -> bool {
        match &self.options {
            Some(options) => options.covers(&self.name, path),
            None => self.name.covers(path),
        }
    }

    /// Returns the tasks of the newest version other than that of `task`. During an update, these
    /// tasks may have a file that `task` lacks.
    pub fn tasks_of_other_version(&self, task: TaskNumber) -> Vec<TaskNumber> {
        let Some(versions) = &self.versions else { return Vec::new() };
        let task_version = versions.get(&task);
        let other_version =
            versions.values().filter(|version| Some(*version) != task_version).max();
        versions
            .iter()
            .filter(|(_, version)| Some(*version) == other_version)
            .map(|(task, _)| *task)
            .collect()
    }
}

/// A certificate with its key.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ServedCertificate {
    /// The host names for which it is valid.
    #[n(0)]
    pub names: Vec<String>,
    /// The certificate and those of its issuers, as PEM.
    #[n(1)]
    pub chain: String,
    /// As PEM.
    #[n(2)]
    pub key: SecretValue,
}
