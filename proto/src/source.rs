//! Distinguishes callers by their network address.

use std::net::IpAddr;

/// Where a connection comes from: an IPv4 address, or the /64 network of an IPv6 address. A whole
/// /64 is one source because a single host can usually use every address in that network (RFC
/// 6177).
/// An IPv4 address written as IPv6 (`::ffff:10.0.0.1`) counts as the IPv4 address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceNetwork(u128);

impl SourceNetwork {
    /// The source that an address belongs to.
    pub fn of(address: IpAddr) -> SourceNetwork {
        SourceNetwork(match address.to_canonical() {
            IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
            // The lower 64 bits of an IPv6 source are zero, but the lower 64 bits of a mapped IPv4
            // address are never all zero. So the two kinds cannot collide.
            IpAddr::V6(address) => address.to_bits() >> 64 << 64,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_network_is_one_source_and_a_mapped_ipv4_address_is_that_address() {
        let table = [
            ("10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", false),
            ("10.0.0.1", "::ffff:10.0.0.1", true),
            ("::ffff:10.0.0.1", "::ffff:10.0.0.2", false),
            ("2001:db8:1:2::1", "2001:db8:1:2:ffff:ffff:ffff:ffff", true),
            ("2001:db8:1:2::1", "2001:db8:1:3::1", false),
            ("::1", "127.0.0.1", false),
            ("::1", "0.0.0.0", false),
        ];
        for (one, other, same) in table {
            let source = |text: &str| SourceNetwork::of(text.parse().expect("an address"));
            assert_eq!(source(one) == source(other), same, "{one} and {other}");
        }
    }
}
