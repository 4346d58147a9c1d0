//! A range of IPv4 or IPv6 addresses, like `203.0.113.0/24`.

use core::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};
use minicbor::{Decode, Encode};

/// The bits before an IPv4 address that is mapped to IPv6.
const MAPPED_BITS: u8 = 96;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AddressRange {
    /// An IPv4 address is mapped to IPv6.
    #[cbor(n(0), with = "minicbor::bytes")]
    first: [u8; 16],
    #[n(1)]
    bits: u8,
}

impl AddressRange {
    /// Reads a range, or a single address.
    pub fn parse(text: &str) -> Option<AddressRange> {
        let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.parse().ok()?;
        let before = if address.is_ipv4() { MAPPED_BITS } else { 0 };
        let bits = bits.map_or(Some(128), |bits| bits.parse::<u8>().ok()?.checked_add(before)).filter(|bits| *bits <= 128)?;
        Some(AddressRange { first: prefix(address, bits), bits })
    }

    /// No IPv6 range contains an IPv4 address, not even `::/0`.
    pub fn contains(&self, address: IpAddr) -> bool {
        prefix(address, self.bits) == self.first && address.to_canonical().is_ipv4() == self.first().is_ipv4()
    }

    fn first(&self) -> IpAddr {
        Ipv6Addr::from(self.first).to_canonical()
    }
}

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
            assert_eq!([inside, outside].map(|address| range.contains(address.parse().expect(address))), [true, false], "{text}");
        }
        assert_eq!(["", "a.org", "10.0.0.0/33", "::/129", "10.0.0.0/", "10.0.0.0/200"].map(AddressRange::parse), [None; 6]);
    }
}
