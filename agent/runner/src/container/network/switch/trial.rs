//! Builds a switch with the real rules, only to find out whether the kernel can.

use super::{AllowedSources, PortMapping, Switch};
use disco_model::network::table::Ipv4Address;
use std::{io, net::Ipv4Addr, path::Path};

/// Creates a switch that balances a published port between two tasks, and records it in `folder`.
/// Nothing is removed afterwards, so the calling thread needs a network and a /run of its own.
pub(in crate::container) fn try_switch(folder: &Path) -> io::Result<()> {
    let address = |last| Ipv4Address::from(Ipv4Addr::new(10, 77, 0, last));
    let port = PortMapping {
        address: Ipv4Addr::UNSPECIFIED.into(),
        port: 80,
        udp: false,
        inside: 80,
        callers: AllowedSources::Everybody,
    };
    let mut switch = Switch {
        folder: folder.to_owned(),
        requested_forwards: vec![(port, vec![address(2), address(3)])],
        ..Switch::default()
    };
    switch.get_or_create_namespace(address(1), Ipv4Addr::LOCALHOST.into())?;
    switch.open_ports()
}
