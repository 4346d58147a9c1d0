//! The options of `new Cluster({...})` in the user's script, which are part of the replicated
//! state.

use super::{acme_authority::CertificateAuthority, seeds::Seeds};
use crate::{
    base::{address_range::AddressRange, duration::DAY_MS, ipv4_address::Ipv4Address},
    machines::load::{NodeRange, NodeRangeChange},
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Settings {
    /// The number of Raft voters that the cluster tries to have: 1, 3, 5 or 7.
    #[n(0)]
    pub managers: u32,
    #[n(1)]
    pub min_nodes: u32,
    /// Maximum number of instances. This caps the cost.
    #[n(2)]
    pub max_nodes: u32,
    /// Autoscaling: the number of nodes follows the load (feature level 8).
    #[n(14)]
    pub nodes: Option<NodeRange>,
    #[n(3)]
    pub max_launches_per_hour: u32,
    /// A lost node's instance is replaced after this long; `None`: never.
    #[n(4)]
    pub replace_after_ms: Option<u64>,
    #[n(5)]
    pub below_min: BelowMin,
    /// The URL to which the cluster posts problems (feature level 7).
    #[n(6)]
    pub notify: Option<String>,
    /// The URL that the cluster calls while it has no problem (feature level 10).
    #[n(16)]
    pub heartbeat: Option<String>,
    /// Where the cluster orders certificates for public names (feature level 7). `None`: it uses
    /// Let's Encrypt, provided that the cluster's nodes can be reached from outside.
    #[n(7)]
    pub certificates: Option<CertificateAuthority>,
    /// Who sets the DNS records of public names (feature level 7). `None`: the user sets them by
    /// hand.
    #[n(8)]
    pub dns: Option<DnsProvider>,
    /// The first address of the /16 for containers (feature level 8). `None`: the cluster chooses.
    #[n(9)]
    pub network_range: Option<Ipv4Address>,
    /// See `IngressTable::trusted_proxies` (feature level 8).
    #[n(10)]
    pub trusted_proxies: Option<Vec<AddressRange>>,
    /// Where nodes and `disco` find the managers (feature level 8).
    #[n(11)]
    pub seeds: Option<Seeds>,
    /// How long a device may be absent before that is a problem (feature level 14). `None`: a week.
    #[n(17)]
    pub device_absence_ms: Option<u64>,
}

impl Settings {
    /// See `device_absence_ms`.
    pub fn tolerated_absence_ms(&self) -> u64 {
        self.device_absence_ms.unwrap_or(7 * DAY_MS)
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            managers: 3,
            min_nodes: 1,
            max_nodes: 16,
            nodes: None,
            max_launches_per_hour: 10,
            replace_after_ms: Some(120_000),
            // Keep the services running even if fewer than `min_nodes` nodes are alive.
            below_min: BelowMin::Keep,
            certificates: None,
            notify: None,
            heartbeat: None,
            dns: None,
            network_range: None,
            seeds: None,
            trusted_proxies: None,
            device_absence_ms: None,
        }
    }
}

/// What happens to running services while fewer than `min_nodes` nodes are alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum BelowMin {
    #[n(0)]
    Stop,
    #[n(1)]
    Pause,
    #[n(2)]
    Keep,
}

impl BelowMin {
    pub fn as_str(self) -> &'static str {
        match self {
            BelowMin::Stop => "stop",
            BelowMin::Pause => "pause",
            BelowMin::Keep => "keep",
        }
    }
}

/// Who sets the DNS records of public names.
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
    /// The cluster, by calling the DNS functions of the provider's script (feature level 8).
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

/// A change of the settings. A field that is `None` leaves its setting unchanged. If
/// `replace_after_ms` is 0, instances are never replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SettingsChange {
    #[n(0)]
    pub managers: Option<u32>,
    #[n(1)]
    pub min_nodes: Option<u32>,
    #[n(2)]
    pub max_nodes: Option<u32>,
    #[n(15)]
    pub nodes: Option<NodeRangeChange>,
    #[n(3)]
    pub max_launches_per_hour: Option<u32>,
    #[n(4)]
    pub replace_after_ms: Option<u64>,
    #[n(5)]
    pub below_min: Option<BelowMin>,
    /// The complete set of parameters for future launches of machines (feature level 4). `None`:
    /// the parameters stay as they are.
    #[n(6)]
    pub launch: Option<BTreeMap<String, String>>,
    /// An empty string turns off the posting of problems (feature level 7).
    #[n(7)]
    pub notify: Option<String>,
    /// An empty string turns the heartbeat off (feature level 10).
    #[n(16)]
    pub heartbeat: Option<String>,
    /// See `Settings::certificates` (feature level 7).
    #[n(8)]
    pub certificates: Option<CertificateAuthority>,
    /// See `Settings::dns` (feature level 7).
    #[n(9)]
    pub dns: Option<DnsProvider>,
    /// See `Settings::network_range` (feature level 8).
    #[n(10)]
    pub network_range: Option<Ipv4Address>,
    #[n(11)]
    pub trusted_proxies: Option<TrustedProxies>,
    #[n(12)]
    pub seeds: Option<Seeds>,
    /// See `Settings::device_absence_ms` (feature level 14).
    #[n(17)]
    pub device_absence_ms: Option<u64>,
    /// The options that were deleted from cluster.js, and return to their stored values. The state
    /// works them out itself, so they are not part of the log.
    #[cbor(skip)]
    pub deleted: BTreeSet<String>,
}

/// Where the cluster's options have got their values (feature level 14). The sets have the options'
/// names, as in cluster.js.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OptionOrigins {
    /// The values that apply unless cluster.js declares others: those of client.js, or the defaults.
    #[n(0)]
    pub stored: Settings,
    /// The options whose values come from cluster.js.
    #[n(1)]
    pub declared: BTreeSet<String>,
    /// The options that were set before feature level 14, by client.js or by an earlier cluster.js.
    #[n(2)]
    pub inherited: BTreeSet<String>,
}

/// Implements the functions that find an option by its name in cluster.js.
macro_rules! options {
    ($($name:literal => $field:ident,)*) => {
        impl Settings {
            /// Returns the names of the options that have another value in `other`.
            pub fn differences(&self, other: &Settings) -> BTreeSet<String> {
                // The pattern has no `..`, so that a new option does not compile until it is listed.
                let Settings { $($field),* } = self;
                names(&[$(($name, *$field != other.$field)),*])
            }

            /// Gives the options `names` the values that they have in `source`.
            pub fn copy_options(&mut self, names: &BTreeSet<String>, source: &Settings) {
                $(if names.contains($name) {
                    self.$field.clone_from(&source.$field);
                })*
            }
        }

        impl SettingsChange {
            /// Returns the names of the options that this change sets.
            pub fn options(&self) -> BTreeSet<String> {
                names(&[$(($name, self.$field.is_some())),*])
            }
        }
    };
}

options! {
    "managers" => managers,
    "min_nodes" => min_nodes,
    "max_nodes" => max_nodes,
    "nodes" => nodes,
    "max_launches_per_hour" => max_launches_per_hour,
    "replace_after" => replace_after_ms,
    "below_min" => below_min,
    "notify" => notify,
    "heartbeat" => heartbeat,
    "certificates" => certificates,
    "dns" => dns,
    "network_range" => network_range,
    "trusted_proxies" => trusted_proxies,
    "seeds" => seeds,
    "device_absence" => device_absence_ms,
}

/// Returns the names that are paired with `true`.
fn names(options: &[(&str, bool)]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (name, _) in options.iter().filter(|(_, is_chosen)| *is_chosen) {
        names.insert(String::from(*name));
    }
    names
}

/// A new value of `Settings::trusted_proxies` (feature level 8).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TrustedProxies(#[n(0)] pub Option<Vec<AddressRange>>);

impl SettingsChange {
    /// Returns the lowest feature level that can express this change. A node with a lower level
    /// would silently ignore some of the settings.
    ///
    /// Each arm gives the version in which its settings were introduced. The highest comes first,
    /// so that it wins if a change has several settings.
    pub fn feature_level(&self) -> u32 {
        match self {
            SettingsChange {
                certificates: Some(CertificateAuthority { email: Some(_), .. }),
                ..
            }
            | SettingsChange { device_absence_ms: Some(_), .. } => 14,
            SettingsChange { heartbeat: Some(_), .. } => 10,
            SettingsChange { dns: Some(DnsProvider::Provider), .. }
            | SettingsChange { nodes: Some(_), .. }
            | SettingsChange { seeds: Some(_), .. }
            | SettingsChange { network_range: Some(_), .. }
            | SettingsChange { trusted_proxies: Some(_), .. } => 8,
            SettingsChange { launch: Some(launch), .. }
                if launch.contains_key(crate::machines::instance::parameter::SETUP) =>
            {
                8
            }
            SettingsChange { notify: Some(_), .. }
            | SettingsChange { certificates: Some(_), .. }
            | SettingsChange { dns: Some(_), .. } => 7,
            SettingsChange { launch: Some(_), .. } => 4,
            _ => 1,
        }
    }
}
