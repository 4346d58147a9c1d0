//! A range of IPv4 or IPv6 addresses, like `203.0.113.0/24`.

use core::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};
use minicbor::{Decode, Encode};

/// The bits before an IPv4 address that is mapped to IPv6.
const MAPPED_BITS: u8 = 96;
/// The private ranges: RFC 1918, RFC 4193, and loopback.
pub const PRIVATE: &str = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 127.0.0.0/8 fc00::/7 ::1";
/// The shared address space of RFC 6598. Overlay networks like Tailscale use it.
const SHARED: &str = "100.64.0.0/10";
/// Where containers have their IPv6 addresses.
const CONTAINERS_6: AddressRange =
    AddressRange { first: Ipv6Addr::new(0xfdd1, 0x5c0d, 0x15c0, 0, 0, 0, 0, 0).octets(), bits: 48 };

/// Returns the ranges of the clients that may reach a port which is not `public`.
pub fn private_callers() -> impl Iterator<Item = AddressRange> {
    PRIVATE.split(' ').chain([SHARED]).filter_map(AddressRange::parse)
}

pub fn is_private_caller(address: IpAddr) -> bool {
    private_callers().any(|range| range.contains(address))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AddressRange {
    /// An IPv4 address is mapped to IPv6.
    #[cbor(n(0), with = "minicbor::bytes")]
    first: [u8; 16],
    #[n(1)]
    bits: u8,
}

impl AddressRange {
    /// Parses a range like `203.0.113.0/24`, or a single address. Returns `None` if the text is
    /// neither.
    pub fn parse(text: &str) -> Option<AddressRange> {
        let (address, bits) =
            text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.parse().ok()?;

        // IPv4 addresses are stored mapped to IPv6, which puts 96 more bits before the prefix.
        let mapped_bits = if address.is_ipv4() { MAPPED_BITS } else { 0 };
        let bits = bits
            .map_or(Some(128), |bits| bits.parse::<u8>().ok()?.checked_add(mapped_bits))
            .filter(|bits| *bits <= 128)?;
        Some(AddressRange { first: prefix(address, bits), bits })
    }

    /// Whether the range contains an address. No IPv6 range contains an IPv4 address, not even
    /// `::/0`.
    pub fn contains(&self, address: IpAddr) -> bool {
        prefix(address, self.bits) == self.first
            && address.to_canonical().is_ipv4() == self.first().is_ipv4()
    }

    /// Returns whether a user who lists this range, for example among trusted proxies, means to
    /// include `address`.
    ///
    /// That is the case if the range contains the address, with one exception: a wide range like
    /// `10.0.0.0/8` must not admit the cluster's containers by accident. So a container's address
    /// counts only if this range is no wider than the containers' range (`cluster_range` for IPv4),
    /// or if it starts at `0.0.0.0` or `::`, which stands for everybody.
    pub fn means(&self, address: IpAddr, cluster_range: Option<AddressRange>) -> bool {
        let is_everybody = || self.first().is_unspecified();
        let is_covered_by_accident = |container_range: &AddressRange| {
            container_range.contains(address) && self.bits < container_range.bits
        };
        self.contains(address)
            && (!cluster_range.iter().chain([&CONTAINERS_6]).any(is_covered_by_accident)
                || is_everybody())
    }

    /// Returns the range around `address` whose prefix has `bits` bits, counted in the address's
    /// own family: 24 gives an IPv4 `/24`.
    pub fn of(address: IpAddr, bits: u8) -> AddressRange {
        let bits = bits.saturating_add(if address.is_ipv4() { MAPPED_BITS } else { 0 }).min(128);
        AddressRange { first: prefix(address, bits), bits }
    }

    /// Returns the range's mask in IPv6 form. For an IPv4 range, the last four bytes are the mask.
    pub fn mask(&self) -> [u8; 16] {
        prefix(Ipv6Addr::from_bits(u128::MAX).into(), self.bits)
    }

    pub fn first(&self) -> IpAddr {
        Ipv6Addr::from(self.first).to_canonical()
    }
}

/// Returns the first `bits` bits of `address` in IPv6 form, with all later bits set to zero.
fn prefix(address: IpAddr, bits: u8) -> [u8; 16] {
    let address = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    (address.to_bits() & !u128::MAX.checked_shr(bits.into()).unwrap_or(0)).to_be_bytes()
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.first(), self.bits) {
            (first, 128) => write!(f, "{first}"),
            (IpAddr::V4(first), bits) => write!(f, "{first}/{}", bits.saturating_sub(MAPPED_BITS)),
            (first, bits) => write!(f, "{first}/{bits}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn a_range_has_the_addresses_of_its_prefix_and_family() {
        for (text, shown, inside, outside) in [
            ("10.1.2.3/8", "10.0.0.0/8", "::ffff:10.255.0.1", "11.0.0.0"),
            ("192.0.2.1", "192.0.2.1", "192.0.2.1", "192.0.2.2"),
            ("0.0.0.0/0", "0.0.0.0/0", "1.2.3.4", "::1"),
            ("::/0", "::/0", "::1", "1.2.3.4"),
            ("2001:db8::/32", "2001:db8::/32", "2001:db8:1::1", "2001:db9::"),
        ] {
            let range = AddressRange::parse(text).expect(text);
            assert_eq!(range.to_string(), shown);
            assert_eq!(
                [inside, outside].map(|address| range.contains(address.parse().expect(address))),
                [true, false],
                "{text}"
            );
        }
        assert_eq!(
            ["", "a.org", "10.0.0.0/33", "::/129", "10.0.0.0/", "10.0.0.0/200"]
                .map(AddressRange::parse),
            [None; 6]
        );
    }

    #[test]
    fn only_a_list_that_names_the_clusters_range_covers_containers() {
        let means = |range, address: &str| {
            AddressRange::parse(range)
                .expect(range)
                .means(address.parse().expect(address), AddressRange::parse("10.77.0.0/16"))
        };
        assert!(
            means("10.0.0.0/8", "10.1.0.1")
                && !means("10.0.0.0/8", "10.77.4.2")
                && !means("fc00::/7", "fdd1:5c0d:15c0::9")
        );
        assert!(
            ["10.77.0.0/16", "10.77.4.2", "0.0.0.0/0"]
                .into_iter()
                .all(|range| means(range, "10.77.4.2"))
        );
    }

    #[test]
    fn documentation_ranges_are_not_private() {
        let is = |address: &str| is_private_caller(address.parse().expect(address));
        assert!(["192.168.1.5", "100.100.1.1", "fd7a::1", "::ffff:10.0.0.1"].into_iter().all(is));
        assert!(!["203.0.113.1", "100.128.0.1", "169.254.0.1", "2001:db8::1"].into_iter().any(is));
    }
}
