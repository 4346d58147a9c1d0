//! A seed says where to look for managers: an address, a DNS name, or the URL of a list of these.

use super::node;
use alloc::{borrow::ToOwned, format, string::String};
use core::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use minicbor::{Decode, Encode};

const URL_BYTES_MAX: usize = 512;

/// The cluster option `seeds` (feature level 8).
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Seeds {
    /// The seed, in the form that `parse` returns. In a change of the settings, an empty text
    /// removes the option.
    #[n(0)]
    pub at: String,
    /// A function of cluster.js publishes the managers there.
    #[n(1)]
    pub has_function: bool,
}

impl Seeds {
    /// Returns the name under which the leader must publish the managers' addresses, or `None` if
    /// somebody else keeps this seed up to date. A seed tells nodes where to look for managers.
    ///
    /// If cluster.js has a function for publishing, the name is the whole seed. Otherwise the
    /// leader publishes only if the seed is a DNS name and the cluster manages DNS records
    /// (`sets_dns`).
    pub fn published(&self, sets_dns: bool) -> Option<&str> {
        if self.has_function {
            return Some(&self.at);
        }
        // A name without a dot is in no zone. Docker gives such names to containers.
        let (host, _) = self.at.rsplit_once(':')?;
        (sets_dns
            && !is_list(&self.at)
            && self.at.parse::<SocketAddr>().is_err()
            && host.contains('.'))
        .then_some(host)
    }
}

/// Whether a seed is the URL of a list rather than an address.
pub fn is_list(seed: &str) -> bool {
    seed.contains("://")
}

/// Validates a seed, which tells nodes where to look for managers. The `https://` or `file:///` URL
/// of a list is returned unchanged. An address is returned as `host:port`, with the default port if
/// it has none. Returns `None` for any other text.
pub fn parse(seed: &str) -> Option<String> {
    match seed
        .strip_prefix("https://")
        .or_else(|| seed.strip_prefix("file://").filter(|path| path.starts_with('/')))
    {
        Some(location) => (!location.is_empty()
            && seed.len() <= URL_BYTES_MAX
            && seed.bytes().all(|b| b.is_ascii_graphic()))
        .then(|| seed.to_owned()),
        None => seed_address(seed),
    }
}

/// Returns `host:port`, with the usual port if the seed names none.
pub fn seed_address(seed: &str) -> Option<String> {
    let whole =
        if is_host_and_port(seed) { seed.to_owned() } else { format!("{seed}:{}", node::PORT) };
    is_host_and_port(&whole).then_some(whole)
}

/// Whether this `host:port` is valid in a node's configuration. The host must be an IPv4 address,
/// an IPv6 address in brackets, or a DNS name (RFC 1123, section 2.1). [`node::is_address`] is less
/// strict. It cannot be made stricter, because it must give the same result in all releases.
pub fn is_host_and_port(text: &str) -> bool {
    let Some((host, _)) = text.rsplit_once(':') else { return false };
    let label = |label: &str| {
        let has_valid_ends = !label.starts_with('-') && !label.ends_with('-');
        has_valid_ends
            && (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    let is_numeric = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    let is_valid_host = match host.strip_prefix('[').and_then(|h| h.strip_suffix(']')) {
        Some(v6) => v6.parse::<Ipv6Addr>().is_ok(),
        None if is_numeric => host.parse::<Ipv4Addr>().is_ok(),
        None => host.split('.').all(label),
    };
    is_valid_host && node::is_address(text)
}
