//! The DNS records that the cluster itself sets for public names (the option `dns`). Without that
//! option, the user sets the records by hand.

use crate::{base::ids::ClusterId, projects::secret::SecretValue};
use alloc::{string::String, vec::Vec};
use core::net::IpAddr;
use minicbor::{Decode, Encode};

/// The name of the secret (in the first project) that holds the Route 53 login:
/// `ACCESS_KEY_ID:SECRET_ACCESS_KEY`.
pub const ROUTE53: &str = "route53";

/// Who sets the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DnsProvider {
    #[n(0)]
    People,
    /// The cluster, in Amazon's Route 53.
    #[n(1)]
    Route53,
    /// The cluster, by calling the DNS functions defined in cluster.js.
    #[n(2)]
    Script,
    /// The cluster, by calling the DNS functions of the provider's script (kind 8).
    #[n(3)]
    Provider,
}

impl DnsProvider {
    /// Returns the name that is shown to users.
    pub fn as_str(self) -> &'static str {
        match self {
            DnsProvider::People => "you",
            DnsProvider::Route53 => "route53",
            DnsProvider::Script => "cluster.js",
            DnsProvider::Provider => "the provider",
        }
    }
}

/// What the driver needs to set records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsAccess {
    pub provider: DnsProvider,
    /// See [`ROUTE53`]. `None`: the driver looks for the login in the same places as Amazon's own
    /// tools. For `DnsProvider::Provider`, the value of `secret::PROVIDER`.
    pub login: Option<SecretValue>,
    pub cluster: ClusterId,
}

impl DnsAccess {
    /// A text by which the cluster recognizes its own records.
    pub fn mark(&self) -> String {
        alloc::format!("disco cluster {}", self.cluster)
    }
}

/// Tells the driver to give a name exactly these addresses. `Input::DnsSet` answers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsCall {
    pub access: DnsAccess,
    pub name: String,
    /// If this is empty, the driver removes the records that the cluster has set for the name.
    pub addresses: Vec<IpAddr>,
}
