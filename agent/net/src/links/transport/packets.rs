//! Parses and validates the IP packets that are tunneled between nodes, and finds the node that
//! owns an address.
//!
//! A packet begins with the TUN device's `virtio_net_hdr` (Virtio 1.2, 5.1.6), which lets it be up
//! to 64 KiB long and lack its checksum. In a tunnel, its length precedes it: four bytes, little
//! endian.
//!
//! A fast TCP stream between nodes may retransmit a few percent of its segments, because each TLS
//! connection of a tunnel queues only about 320 KB, and drops further packets as a router does.
//!
//! The drops appear in no interface counter, and use no bandwidth, because they happen before
//! encryption and sending. CUBIC slows down after a loss, and so retransmits far less than BBR.

use disco_model::{
    base::ids::NodeId,
    network::table::{Ipv4Address, NetworkTable},
};
use std::io::{self, ErrorKind};

pub(in crate::links) const LENGTH_BYTES: usize = 4;
pub(super) const VIRTIO_BYTES: usize = 10;
pub(in crate::links) const PACKET_BYTES_MAX: usize = VIRTIO_BYTES + u16::MAX as usize;
const NEEDS_CHECKSUM: u8 = 1;
const HAS_VALID_CHECKSUM: u8 = 2;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
/// The kernel's `TCP_MIN_GSO_SIZE`.
const SEGMENT_BYTES_MIN: usize = 8;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// The fields of a packet that decide its route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::links) struct PacketHeader {
    pub source: Ipv4Address,
    pub target: Ipv4Address,
    /// A hash that chooses the lane. It is the same in both directions of a connection, and for all
    /// fragments of a packet.
    pub flow: u8,
}

impl PacketHeader {
    /// Validates a packet, which is a virtio header followed by an IPv4 packet, and reads its
    /// addresses. Returns `None` if the packet is malformed, and so must not be given to the
    /// kernel.
    pub(in crate::links) fn parse(packet: &[u8]) -> Option<PacketHeader> {
        let (virtio, ip) = packet.split_first_chunk::<VIRTIO_BYTES>()?;
        let ip = Ipv4Packet::parse(ip)?;
        let virtio = VirtioHeader::parse(virtio);
        if !virtio.has_valid_checksum_offload(&ip) || !virtio.has_valid_segmentation(&ip) {
            return None;
        }
        Some(PacketHeader {
            source: Ipv4Address(ip.source),
            target: Ipv4Address(ip.destination),
            flow: ip.flow_hash(),
        })
    }
}

/// The length of an IPv4 header without options.
const IPV4_HEADER_BYTES_MIN: usize = 20;

/// The parts of an IPv4 packet that are needed to validate and route it.
struct Ipv4Packet<'a> {
    header_bytes: usize,
    total_bytes: usize,
    protocol: u8,
    is_fragment: bool,
    source: u32,
    destination: u32,
    payload: &'a [u8],
}

impl Ipv4Packet<'_> {
    /// Parses the IPv4 header (RFC 791, 3.1). Returns `None` if its version or a length is wrong.
    fn parse(bytes: &[u8]) -> Option<Ipv4Packet<'_>> {
        /// The "more fragments" flag and the fragment offset.
        const FRAGMENT_BITS: u16 = 0x3fff;
        let header = bytes.first_chunk::<IPV4_HEADER_BYTES_MIN>()?;
        let version = header[0] >> 4;
        let header_bytes = usize::from(header[0] & 0xf) * 4;
        let total_bytes = usize::from(u16::from_be_bytes([header[2], header[3]]));
        if version != 4 || header_bytes < IPV4_HEADER_BYTES_MIN || total_bytes != bytes.len() {
            return None;
        }
        Some(Ipv4Packet {
            header_bytes,
            total_bytes,
            protocol: header[9],
            is_fragment: u16::from_be_bytes([header[6], header[7]]) & FRAGMENT_BITS != 0,
            source: u32::from_be_bytes([header[12], header[13], header[14], header[15]]),
            destination: u32::from_be_bytes([header[16], header[17], header[18], header[19]]),
            payload: bytes.get(header_bytes..)?,
        })
    }

    /// Hashes the addresses and, for TCP, the ports. They are combined with XOR, so both directions
    /// of a connection get the same hash.
    fn flow_hash(&self) -> u8 {
        const FIBONACCI_HASH_FACTOR: u32 = 0x9e37_79b1;
        // Only the first fragment of a datagram has ports. UDP is therefore hashed by its addresses
        // alone, so that small datagrams do not overtake large, fragmented ones.
        let ports = match *self.payload {
            [a, b, c, d, ..] if self.protocol == TCP && !self.is_fragment => {
                let source_port = u16::from_be_bytes([a, b]);
                let destination_port = u16::from_be_bytes([c, d]);
                source_port ^ destination_port
            }
            _ => 0,
        };
        let combined = self.source ^ self.destination ^ u32::from(ports);
        (combined.wrapping_mul(FIBONACCI_HASH_FACTOR) >> 24) as u8
    }
}

/// The fields of `virtio_net_hdr` that ask the kernel to compute a checksum or to segment a packet.
struct VirtioHeader {
    flags: u8,
    gso_type: u8,
    segment_bytes: usize,
    checksum_start: usize,
    checksum_offset: usize,
}

impl VirtioHeader {
    fn parse(bytes: &[u8; VIRTIO_BYTES]) -> VirtioHeader {
        let field = |at: usize| usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]));
        VirtioHeader {
            flags: bytes[0],
            gso_type: bytes[1],
            segment_bytes: field(4),
            checksum_start: field(6),
            checksum_offset: field(8),
        }
    }

    /// Returns whether the header requests either no checksum, or one at a legitimate position. The
    /// kernel writes the checksum wherever this header says, so a forged position could overwrite
    /// an IP address that was already checked.
    fn has_valid_checksum_offload(&self, ip: &Ipv4Packet) -> bool {
        const TCP_CHECKSUM_OFFSET: usize = 16;
        const UDP_CHECKSUM_OFFSET: usize = 6;
        const CHECKSUM_BYTES: usize = 2;
        if self.flags != NEEDS_CHECKSUM {
            return matches!(self.flags, 0 | HAS_VALID_CHECKSUM);
        }
        let checksum_end = self.checksum_start + self.checksum_offset + CHECKSUM_BYTES;
        if ip.is_fragment || checksum_end > ip.total_bytes {
            return false;
        }
        let is_transport_checksum = self.checksum_start == ip.header_bytes
            && matches!(
                (ip.protocol, self.checksum_offset),
                (TCP, TCP_CHECKSUM_OFFSET) | (UDP, UDP_CHECKSUM_OFFSET)
            );
        // A container that runs its own tunnel, such as VXLAN, requests the checksum of the
        // encapsulated packet.
        let is_encapsulated_checksum =
            ip.protocol != TCP && self.checksum_start >= ip.header_bytes + IPV4_HEADER_BYTES_MIN;
        is_transport_checksum || is_encapsulated_checksum
    }

    /// Returns whether the header requests either no segmentation, or valid TCP segmentation.
    fn has_valid_segmentation(&self, ip: &Ipv4Packet) -> bool {
        match self.gso_type {
            GSO_NONE => true,
            GSO_TCPV4 => {
                ip.protocol == TCP && !ip.is_fragment && self.segment_bytes >= SEGMENT_BYTES_MIN
            }
            _ => false,
        }
    }
}

/// Maps each task's address and each node's address to its node. Sorted by address.
#[derive(Default)]
pub(in crate::links) struct AddressOwners(Box<[(Ipv4Address, NodeId)]>);

impl AddressOwners {
    /// Collects the addresses of all tasks, of the other nodes and of this node from `table`.
    pub(in crate::links) fn new(local_node: NodeId, table: &NetworkTable) -> AddressOwners {
        let tasks = table.services.values().flat_map(|service| &service.task_addresses);
        let task_addresses = tasks.map(|task| (task.address, task.node));
        let servers = table.peers.iter().filter(|(_, peer)| !peer.is_device());
        let peer_addresses = servers.map(|(node, peer)| (peer.address, *node));
        let local_address = (table.node_address, local_node);
        let mut all: Box<[_]> =
            task_addresses.chain(peer_addresses).chain([local_address]).collect();
        all.sort_unstable();
        AddressOwners(all)
    }

    pub(in crate::links) fn node_of(&self, address: Ipv4Address) -> Option<NodeId> {
        self.0.binary_search_by_key(&address, |(address, _)| *address).ok().map(|at| self.0[at].1)
    }

    /// Returns whether a packet comes from an address of `sender` and goes to an address of this
    /// node. So a node cannot spoof another node, nor route through this node to a third.
    pub(in crate::links) fn admits(
        &self,
        header: PacketHeader,
        sender: NodeId,
        local_node: NodeId,
    ) -> bool {
        self.node_of(header.source) == Some(sender)
            && self.node_of(header.target) == Some(local_node)
    }
}

/// Returns the size of the packet that begins at `start`, including its length prefix. If the
/// prefix itself is incomplete, returns only the size of the prefix.
fn framed_length(start: &[u8]) -> Result<usize, ErrorKind> {
    let Some(prefix) = start.first_chunk() else { return Ok(LENGTH_BYTES) };
    let length = u32::from_le_bytes(*prefix) as usize;
    if length > PACKET_BYTES_MAX {
        return Err(ErrorKind::InvalidData);
    }
    Ok(LENGTH_BYTES + length)
}

/// Splits the next `bytes` of a stream of length-prefixed packets, and passes each packet to
/// `on_packet`. `partial` keeps a packet that has only partly arrived. Complete packets are not
/// copied.
///
/// # Errors
/// A packet is too long.
pub(in crate::links) fn split(
    partial: &mut Vec<u8>,
    mut bytes: &[u8],
    mut on_packet: impl FnMut(&[u8]),
) -> io::Result<()> {
    while !bytes.is_empty() {
        // Pass on a packet that lies entirely within `bytes`.
        if partial.is_empty()
            && let Some((whole, rest)) = bytes.split_at_checked(framed_length(bytes)?)
        {
            on_packet(&whole[LENGTH_BYTES..]);
            bytes = rest;
            continue;
        }

        // Collect a packet that spans several calls.
        let missing = framed_length(partial)? - partial.len();
        let (part, rest) = bytes.split_at(missing.min(bytes.len()));
        partial.reserve_exact(missing);
        partial.extend_from_slice(part);
        bytes = rest;
        if partial.len() == framed_length(partial)? {
            on_packet(&partial[LENGTH_BYTES..]);
            partial.clear();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::network::table::{NetworkPeer, NetworkService, TaskAddress};

    /// A TCP packet from 0.0.0.34:1000 to 0.0.0.18:80 that the kernel must segment, with some bytes
    /// changed.
    fn head(changes: &[(usize, u8)]) -> Option<PacketHeader> {
        let mut packet = vec![NEEDS_CHECKSUM, GSO_TCPV4, 40, 0, 100, 0, 20, 0, 16, 0];
        packet.extend([
            0x45, 0, 0, 250, 0, 0, 0x40, 0, 64, TCP, 0, 0, 0, 0, 0, 34, 0, 0, 0, 18, 3, 232, 0, 80,
        ]);
        packet.resize(VIRTIO_BYTES + 250, 0);
        changes.iter().for_each(|(at, byte)| packet[*at] = *byte);
        assert!(
            (0..packet.len() - 1).all(|length| PacketHeader::parse(&packet[..length]).is_none()),
            "a packet that is cut short"
        );
        PacketHeader::parse(&packet)
    }

    #[test]
    fn a_packet_with_a_bad_header_is_dropped() {
        assert_eq!(
            head(&[]).map(|head| (head.source, head.target)),
            Some((Ipv4Address(34), Ipv4Address(18)))
        );
        assert!(head(&[(1, GSO_NONE), (19, UDP), (8, 6)]).is_some());
        for (what, change) in [
            ("unknown flags", (0, 4)),
            ("segments of UDP", (1, 3)),
            ("empty segments", (4, 0)),
            ("a checksum over the target address", (6, 0)),
            ("a checksum over a port", (8, 2)),
            ("IPv6", (10, 0x65)),
            ("a short IP header", (10, 0x44)),
            ("a false length", (13, 249)),
            ("segments of a fragment", (16, 0x20)),
            ("another protocol", (19, 1)),
        ] {
            assert_eq!(head(&[change]), None, "{what}");
        }
    }

    #[test]
    fn connections_spread_over_the_lanes_and_fragments_stay_together() {
        let flow = |changes: &[_]| head(changes).expect("it is sound").flow;
        assert_eq!(
            flow(&[]),
            flow(&[(25, 18), (29, 34), (30, 0), (31, 80), (32, 3), (33, 232)]),
            "the other direction"
        );
        assert!((0..8).all(|lane| (0..64).any(|port| flow(&[(31, port * 2)]) % 8 == lane)));
        for protocol in [TCP, UDP] {
            let fragment = |flags, data| {
                flow(&[(0, 0), (1, GSO_NONE), (19, protocol), (16, flags), (31, data)])
            };
            assert_eq!(fragment(0x20, 232), fragment(0x01, 7));
        }
    }

    #[test]
    fn a_node_sends_only_from_its_own_addresses_and_only_to_ours() {
        let seats = [(1, 18), (2, 34), (3, 35)].map(|(node, at)| TaskAddress {
            node: NodeId(node),
            address: Ipv4Address(at),
            ..TaskAddress::default()
        });
        let peers = [2, 3]
            .map(|node| {
                (
                    NodeId(node.into()),
                    NetworkPeer { address: Ipv4Address(node), ..NetworkPeer::default() },
                )
            })
            .into();
        let members = [(
            "web".into(),
            NetworkService { task_addresses: seats.into(), ..NetworkService::default() },
        )]
        .into();
        let owners = AddressOwners::new(
            NodeId(1),
            &NetworkTable { node_address: Ipv4Address(1), peers, services: members },
        );
        let admits = |(from, to)| {
            owners.admits(
                PacketHeader { source: Ipv4Address(from), target: Ipv4Address(to), flow: 0 },
                NodeId(2),
                NodeId(1),
            )
        };
        assert_eq!([(34, 18), (2, 18), (34, 1)].map(admits), [true; 3]);
        assert_eq!(
            [(35, 18), (3, 18), (18, 18), (1, 18), (99, 18), (34, 35), (34, 17), (34, 0x0808_0808)]
                .map(admits),
            [false; 8]
        );
    }

    #[test]
    fn packets_arrive_whole_wherever_the_stream_is_cut() {
        let sent = [vec![], vec![1; 9], vec![2], vec![3; 300]];
        let stream: Vec<u8> = sent
            .iter()
            .flat_map(|packet| [&(packet.len() as u32).to_le_bytes(), &packet[..]].concat())
            .collect();
        for size in 1..=stream.len() {
            let mut begun = Vec::new();
            let mut got = Vec::new();
            stream.chunks(size).for_each(|bytes| {
                split(&mut begun, bytes, |packet| got.push(packet.to_vec()))
                    .expect("none is too long")
            });
            assert_eq!(got, sent);
        }
        assert!(split(&mut Vec::new(), &[0, 0, 2, 0], |_| {}).is_err());
    }
}
