//! Reads, extends and deletes the entries of the kernel's connection tracking table (conntrack) in
//! a network namespace. The formats are in linux/netfilter/nfnetlink_conntrack.h.

use super::{super::tables::PortMapping, policy::TrackedConnection};
use crate::container::netlink::{
    features, socket,
    socket::{Attributes, Message, find},
};
use disco_model::network::table::Ipv4Address;
use rustix::net::netlink::NETFILTER;
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    thread,
    time::Duration,
};

/// How long a task gets to answer a SYN before its connection is deleted. It is short, because a
/// caller that repeats its SYN to a dead task in this time must wait for its next repetition.
const SYN_ANSWERED_WITHIN: Duration = Duration::from_millis(100);

/// Types of messages.
const UPDATE: u16 = 1 << 8;
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// Attributes.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const TCP_STATE: [u16; 3] = [4, 1, 1];
const TIMEOUT: u16 = 7;
const MARK: u16 = 8;
/// States of TCP.
const SYN_SENT: u8 = 1;
const SYN_RECEIVED: u8 = 2;
const ESTABLISHED: u8 = 3;
const CLOSE_WAIT: u8 = 5;
const LAST_ACK: u8 = 6;
const TIME_WAIT: u8 = 7;

pub(super) struct Connection {
    /// The own and the other end, as the caller's socket has them and as the target's socket has
    /// them.
    pub ends: [(SocketAddr, SocketAddr); 2],
    pub mark: u32,
    tcp_state: Option<u8>,
}

impl Connection {
    /// Parses the netlink attributes of one entry of the kernel's connection tracking table.
    fn read(attributes: &[u8]) -> Option<Connection> {
        let mark = match find(attributes, &[MARK]).and_then(<[u8]>::first_chunk) {
            Some(bytes) => u32::from_be_bytes(*bytes),
            None => 0,
        };
        let original = Self::read_tuple(find(attributes, &[ORIGINAL])?)?;
        let reply = Self::read_tuple(find(attributes, &[REPLY])?)?;
        let tcp_state = find(attributes, &TCP_STATE).and_then(<[u8]>::first).copied();
        Some(Connection { ends: [original, reply], mark, tcp_state })
    }

    /// Parses the source and destination of one direction of a connection. Protocols without ports
    /// get the port 0.
    fn read_tuple(tuple: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
        const CTA_TUPLE_IP: u16 = 1;
        const CTA_TUPLE_PROTO: u16 = 2;
        // The attribute types of the IPv4 address, the IPv6 address and the port.
        const SOURCE: [u16; 3] = [1, 3, 2];
        const DESTINATION: [u16; 3] = [2, 4, 3];
        let read_address = |[ipv4_type, ipv6_type, port_type]: [u16; 3]| {
            let ip = match find(tuple, &[CTA_TUPLE_IP, ipv4_type]) {
                Some(ip) => IpAddr::from(*ip.first_chunk::<4>()?),
                None => {
                    IpAddr::from(*find(tuple, &[CTA_TUPLE_IP, ipv6_type])?.first_chunk::<16>()?)
                }
            };
            let port = find(tuple, &[CTA_TUPLE_PROTO, port_type]).and_then(<[u8]>::first_chunk);
            Some(SocketAddr::new(ip, port.map_or(0, |port| u16::from_be_bytes(*port))))
        };
        Some((read_address(SOURCE)?, read_address(DESTINATION)?))
    }

    /// Whether it is TCP, and neither side has closed it.
    pub(super) fn is_open(&self) -> bool {
        self.tcp_state == Some(ESTABLISHED)
    }

    /// Whether it is TCP, its target has answered, and the kernel has seen at most one FIN.
    pub(super) fn may_have_waiting_reader(&self) -> bool {
        matches!(self.tcp_state, Some(SYN_RECEIVED..=CLOSE_WAIT))
    }

    /// Whether it is TCP, and the kernel has seen two FINs. See `half_closed`.
    pub(super) fn seems_closed(&self) -> bool {
        matches!(self.tcp_state, Some(LAST_ACK | TIME_WAIT))
    }

    /// Whether it is TCP, and its target has not answered yet.
    fn is_unanswered(&self) -> bool {
        self.tcp_state == Some(SYN_SENT)
    }

    fn can_move(&self) -> bool {
        self.tcp_state.is_none() || self.is_unanswered()
    }

    /// Returns the connection's caller, requested address and actual target, or `None` for IPv6.
    pub(super) fn ipv4_addresses(&self) -> Option<TrackedConnection> {
        let address = |end: SocketAddr| {
            if let IpAddr::V4(ip) = end.ip() { Some(Ipv4Address::from(ip)) } else { None }
        };
        let [(caller, requested), (target, _)] = self.ends;
        Some(TrackedConnection {
            caller: address(caller)?,
            requested: address(requested)?,
            target: address(target)?,
            can_move: self.can_move(),
        })
    }
}

pub(super) fn each(mut take: impl FnMut(&Connection)) -> io::Result<()> {
    delete_entries(&open_netfilter_socket, |connection| {
        take(connection);
        false
    })
}

/// Opens a netfilter socket in the network whose connections are meant.
type OpenSocket<'a> = &'a dyn Fn() -> io::Result<OwnedFd>;

pub(super) fn open_netfilter_socket() -> io::Result<OwnedFd> {
    socket::open(Some(NETFILTER))
}

/// Deletes the connection tracking entries that `is_selected` chooses, in the network namespace of
/// the sockets from `open_socket`. May block for [`SYN_ANSWERED_WITHIN`] so that handshakes can
/// finish, and may call `is_selected` twice for one connection.
pub(super) fn delete_entries(
    open_socket: OpenSocket,
    is_selected: impl FnMut(&Connection) -> bool,
) -> io::Result<()> {
    let delete = |is_chosen: Selector| {
        change(open_socket, is_chosen, |identity| Message::new(DELETE, 0, identity))
    };
    forget_after_handshakes(delete, || thread::sleep(SYN_ANSWERED_WITHIN), is_selected)
}

/// Chooses among the tracked connections.
type Selector<'a> = &'a mut dyn FnMut(&Connection) -> bool;

/// Uses `delete` to remove the tracked connections that `is_selected` chooses, but first gives
/// their pending TCP handshakes time to complete, by calling `wait`.
///
/// The kernel lists and deletes connections in separate steps. If a handshake completed between
/// these steps, the client would wait for ever on a connection that is no longer forwarded. After
/// the wait, `is_selected` sees the connection's new state, and can spare it. The race remains only
/// for an answer that takes longer than the wait.
fn forget_after_handshakes(
    mut delete: impl FnMut(Selector) -> io::Result<()>,
    wait: impl FnOnce(),
    mut is_selected: impl FnMut(&Connection) -> bool,
) -> io::Result<()> {
    let mut unanswered = BTreeSet::new();
    delete(&mut |connection| {
        let is_chosen = is_selected(connection);
        if is_chosen && connection.is_unanswered() {
            unanswered.insert(connection.ends);
            return false;
        }
        is_chosen
    })?;
    if unanswered.is_empty() {
        return Ok(());
    }

    wait();
    delete(&mut |connection| unanswered.contains(&connection.ends) && is_selected(connection))
}

/// Sets the timeout of the tracked connections that `is_selected` chooses to `seconds`. Their next
/// packet restores the usual timeout.
pub(super) fn set_timeout(
    open_socket: OpenSocket,
    seconds: u32,
    is_selected: impl FnMut(&Connection) -> bool,
) -> io::Result<()> {
    change(open_socket, is_selected, |identity| {
        Message::new(UPDATE, 0, identity.number(TIMEOUT, seconds))
    })
}

/// Sends a netlink request for each conntrack entry that `is_selected` chooses. `request` builds
/// the message from the attributes that identify the entry.
fn change(
    open_socket: OpenSocket,
    mut is_selected: impl FnMut(&Connection) -> bool,
    request: impl Fn(Attributes) -> Message,
) -> io::Result<()> {
    const REQUESTS_PER_DATAGRAM: usize = 64;
    let mut requests = Vec::new();
    let list_all = Message::new(GET, 0, Attributes::with_header(&[0; 4]));
    let listed = socket::dump_on(open_socket()?, list_all, |entry| {
        let (header, attributes) = entry.split_at(4);
        let Some(connection) = Connection::read(attributes) else { return };
        // The address family and the tuple of the original direction identify an entry.
        if is_selected(&connection)
            && let Some(tuple) = find(attributes, &[ORIGINAL])
        {
            let family = header[0];
            let identity = Attributes::with_header(&[family, 0, 0, 0])
                .nest(ORIGINAL, Attributes::with_header(tuple));
            requests.push(request(identity));
        }
    });
    // Netfilter answers EINVAL to a request for a subsystem that it does not have.
    listed.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidInput => {
            features::lacks("access to tracked connections (NF_CT_NETLINK)")
        }
        _ => error,
    })?;
    for batch in requests.chunks(REQUESTS_PER_DATAGRAM) {
        // Ignore errors, because an entry may have expired. The kernel still changes the others.
        let _ = socket::send_requests_on(open_socket()?, batch);
    }
    Ok(())
}

/// Deletes the connection tracking entries for local ports whose forwarding has changed.
///
/// The kernel chooses a connection's target at its first packet, so a client that keeps sending
/// would never reach the new target. TCP connections that the old target has answered are left
/// alone, because they cannot continue elsewhere.
pub(super) fn delete_entries_for_ports(
    changed_ports: &[&PortMapping],
    is_local_address: impl Fn(IpAddr) -> bool,
) -> io::Result<()> {
    if changed_ports.is_empty() {
        return Ok(());
    }
    let ports: BTreeSet<(u16, bool)> = changed_ports.iter().map(|it| (it.port, it.udp)).collect();
    delete_entries(&open_netfilter_socket, |connection| {
        // `ends` has the source and destination of the client's packets, and then of the replies.
        let [(_client, destination), _reply] = connection.ends;
        let is_udp = connection.tcp_state.is_none();
        (is_udp || connection.is_unanswered())
            && ports.contains(&(destination.port(), is_udp))
            && is_local_address(destination.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn connection(caller_port: u16, tcp_state: Option<u8>) -> Connection {
        let caller = SocketAddr::from(([192, 0, 2, 1], caller_port));
        let target = SocketAddr::from(([192, 0, 2, 2], 80));
        Connection { ends: [(caller, target), (target, caller)], mark: 0, tcp_state }
    }

    /// Forgets the movable connections of a kernel that returns one of `listings` at a time.
    /// Returns the caller ports of the deleted connections, and whether there was a wait.
    fn forget_movable_among(listings: &[&[Connection]]) -> (Vec<u16>, bool) {
        let mut listings = listings.iter();
        let mut deleted = Vec::new();
        let delete = |is_chosen: Selector| {
            let listing = listings.next().expect("the test has enough listings");
            deleted.extend(listing.iter().filter(|it| is_chosen(it)).map(|it| it.ends[0].0.port()));
            Ok(())
        };
        let has_waited = Cell::new(false);

        forget_after_handshakes(delete, || has_waited.set(true), Connection::can_move)
            .expect("this kernel does not fail");
        (deleted, has_waited.get())
    }

    #[test]
    fn only_a_handshake_that_stays_unanswered_is_forgotten() {
        let (answered, unanswered, later) = (1, 2, 3);
        let first = [connection(answered, Some(SYN_SENT)), connection(unanswered, Some(SYN_SENT))];
        let second = [
            connection(answered, Some(ESTABLISHED)),
            connection(unanswered, Some(SYN_SENT)),
            connection(later, Some(SYN_SENT)),
        ];

        assert_eq!(forget_movable_among(&[&first, &second]), (vec![unanswered], true));
    }

    #[test]
    fn without_a_handshake_there_is_no_wait() {
        let (udp, established) = (1, 2);
        let only = [connection(udp, None), connection(established, Some(ESTABLISHED))];

        assert_eq!(forget_movable_among(&[&only]), (vec![udp], false));
    }
}
