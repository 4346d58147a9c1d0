//! The DNS records that the cluster itself sets for public names (the option `dns`). Without that
//! option, the user sets the records by hand.

use crate::base::{ids::ClusterId, secret::SecretValue};
use alloc::{string::String, vec::Vec};
use core::net::IpAddr;

pub use crate::cluster::settings::DnsProvider;

/// The name of the secret (in the first project) that holds the Route 53 login:
/// `ACCESS_KEY_ID:SECRET_ACCESS_KEY`.
pub const ROUTE53: &str = "route53";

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
