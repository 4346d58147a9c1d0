//! Asks the kernel for changes to network interfaces and to nftables: netlink(7).

use rustix::net::{
    self, AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType,
    netlink::SocketAddrNetlink,
};
use std::{
    io::{self, ErrorKind},
    os::fd::OwnedFd,
};

/// Flags of a message. `REQUEST` marks a request, and `ACKNOWLEDGE` asks the kernel for an answer.
/// `CREATE` creates the object if it is missing. `NEW` creates the object, and fails if it exists.
const REQUEST: u16 = 1;
const ACKNOWLEDGE: u16 = 4;
pub(super) const CREATE: u16 = 0x400;
pub(in crate::container) const NEW: u16 = 0x600;
/// Creates the object, or replaces it.
pub(super) const REPLACE: u16 = 0x500;
/// An attribute that contains others.
const NESTED: u16 = 0x8000;
/// The message type of an acknowledgement or an error (`NLMSG_ERROR`).
const NLMSG_ERROR: u16 = 2;
const HEADER_BYTES: usize = 16;

/// Attributes in the order in which they were added.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    /// Starts a list of attributes that is preceded by the fixed-size structure `fixed`.
    pub(crate) fn with_header(fixed: &[u8]) -> Attributes {
        Attributes(fixed.to_vec())
    }

    pub(crate) fn with(mut self, kind: u16, value: &[u8]) -> Attributes {
        let length = u16::try_from(value.len() + 4).expect("attributes are small");
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn text(self, kind: u16, value: &str) -> Attributes {
        self.with(kind, &[value.as_bytes(), &[0]].concat())
    }

    /// Adds a number in network byte order, as nftables expects.
    pub(in crate::container) fn number(self, kind: u16, value: u32) -> Attributes {
        self.with(kind, &value.to_be_bytes())
    }

    pub(crate) fn nest(self, kind: u16, inner: Attributes) -> Attributes {
        self.with(kind | NESTED, &inner.0)
    }
}

/// One request.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    kind: u16,
    flags: u16,
    attributes: Attributes,
}

impl Message {
    /// `attributes` must begin with the fixed-size structure for this kind of message.
    pub(crate) fn new(kind: u16, flags: u16, attributes: Attributes) -> Message {
        Message { kind, flags, attributes }
    }

    fn encode(&self, acknowledge: bool, into: &mut Vec<u8>) {
        let length =
            u32::try_from(HEADER_BYTES + self.attributes.0.len()).expect("messages are small");
        let flags = self.flags | REQUEST | if acknowledge { ACKNOWLEDGE } else { 0 };
        into.extend(length.to_ne_bytes());
        into.extend(self.kind.to_ne_bytes());
        into.extend(flags.to_ne_bytes());
        into.extend([0; 8]);
        into.extend(&self.attributes.0);
    }
}

/// Sends all messages in one datagram, and waits for the answers. `protocol`: `None` for
/// interfaces, addresses and routes.
///
/// # Errors
/// The first error that the kernel returns.
pub(in crate::container) fn send_requests(
    protocol: Option<Protocol>,
    messages: &[Message],
) -> io::Result<()> {
    send_requests_on(open(protocol)?, messages)
}

/// A socket in this thread's network. A thread in another network can use it.
pub(in crate::container) fn open(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    Ok(net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?)
}

/// Like [`send_requests`], in the network of a socket from [`open`].
pub(in crate::container) fn send_requests_on(
    socket: OwnedFd,
    messages: &[Message],
) -> io::Result<()> {
    send(socket, messages, Acknowledge::All)
}

/// Like [`send_requests`], but the kernel carries out either all of the messages or none. The first
/// message must begin the batch. `last_change` is the index of the last message inside the batch.
///
/// # Errors
/// As [`send_requests`].
pub(crate) fn send_batch(
    protocol: Protocol,
    messages: &[Message],
    last_change: usize,
) -> io::Result<()> {
    // Ask for only one answer, because many answers could overflow the socket's buffer.
    send(open(Some(protocol))?, messages, Acknowledge::OnlyIndex(last_change))
}

/// The netlink protocol for interfaces, addresses and routes. Its number is 0, which rustix writes
/// as `None`.
pub(in crate::container) const ROUTE_PROTOCOL: Option<Protocol> = None;

/// Which messages of a datagram ask the kernel for an acknowledgement.
#[derive(Clone, Copy)]
enum Acknowledge {
    All,
    OnlyIndex(usize),
}

/// Sends the messages to the kernel in one datagram, waits for the requested acknowledgements, and
/// returns the first error.
fn send(socket: OwnedFd, messages: &[Message], acknowledge: Acknowledge) -> io::Result<()> {
    let mut bytes = Vec::new();
    let mut pending_acks = 0;
    for (index, message) in messages.iter().enumerate() {
        let needs_ack = match acknowledge {
            Acknowledge::All => true,
            Acknowledge::OnlyIndex(only) => index == only,
        };
        pending_acks += usize::from(needs_ack);
        message.encode(needs_ack, &mut bytes);
    }
    if bytes.len() > 64 * 1024 {
        // The kernel refuses a datagram that is larger than the socket's buffer.
        net::sockopt::set_socket_send_buffer_size_force(&socket, bytes.len())
            .or_else(|_| net::sockopt::set_socket_send_buffer_size(&socket, bytes.len()))?;
    }
    net::sendto(&socket, &bytes, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut buffer = vec![0; 16 * 1024];
    while pending_acks > 0 {
        let (length, _) = net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some((kind, error, next)) = parse_reply(rest) {
            if kind == NLMSG_ERROR {
                if error != 0 {
                    return Err(io::Error::from_raw_os_error(-error));
                }
                pending_acks -= 1;
            }
            rest = next;
        }
        if !rest.is_empty() {
            return Err(ErrorKind::InvalidData.into());
        }
    }
    Ok(())
}

/// Asks for a list. Returns each answer without its header.
///
/// # Errors
/// As netlink(7).
pub(super) fn list(protocol: Protocol, message: Message) -> io::Result<Vec<Vec<u8>>> {
    let mut answers = Vec::new();
    each(protocol, message, |answer| answers.push(answer.to_vec())).map(|()| answers)
}

/// Like [`list`], but passes each answer to `take` instead of collecting them, because the list may
/// be very long.
///
/// # Errors
/// As netlink(7).
pub(crate) fn each(
    protocol: Protocol,
    message: Message,
    take: impl FnMut(&[u8]),
) -> io::Result<()> {
    dump_on(open(Some(protocol))?, message, take)
}

/// Sends a dump request over `socket`, which comes from [`open`] and may belong to another network
/// namespace. Passes each answer to `take`, without its header.
pub(in crate::container) fn dump_on(
    socket: OwnedFd,
    mut message: Message,
    mut take: impl FnMut(&[u8]),
) -> io::Result<()> {
    const ALL: u16 = 0x300;
    message.flags |= ALL;
    exchange(socket, &message, &mut |answer| {
        take(answer);
        true
    })
}

/// Sends a request that gets one answer. Returns that without its header.
///
/// # Errors
/// As netlink(7).
pub(crate) fn call(protocol: Protocol, message: Message) -> io::Result<Vec<u8>> {
    let mut response = Vec::new();
    let mut take = |answer: &[u8]| {
        response = answer.to_vec();
        false
    };
    exchange(open(Some(protocol))?, &message, &mut take).map(|()| response)
}

/// Sends a request over `socket`, and passes each answer to `take`, without its header. Stops when
/// `take` returns `false`, or when the kernel reports an error or the end of the list.
fn exchange(
    socket: OwnedFd,
    message: &Message,
    take: &mut dyn FnMut(&[u8]) -> bool,
) -> io::Result<()> {
    const DONE: u16 = 3;
    let mut bytes = Vec::new();
    // The answer shows that the request has arrived, so ask for no acknowledgement.
    message.encode(false, &mut bytes);
    net::sendto(&socket, &bytes, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let (length, _) = net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..length];
        // One datagram may hold several answers. `next` is what follows the first one.
        while let Some((kind, error, next)) = parse_reply(rest) {
            match kind {
                DONE => return Ok(()),
                NLMSG_ERROR => return Err(io::Error::from_raw_os_error(-error)),
                _ => {}
            }
            let payload = &rest[HEADER_BYTES..rest.len() - next.len()];
            let wants_more = take(payload);
            if !wants_more {
                return Ok(());
            }
            rest = next;
        }
    }
}

/// Splits netlink attributes into their types and values. Stops at the first malformed one.
pub(in crate::container) fn attributes(mut bytes: &[u8]) -> Vec<(u16, &[u8])> {
    let mut parsed = Vec::new();
    while let Some([low, high, kind_low, kind_high]) = bytes.first_chunk() {
        let length = usize::from(u16::from_ne_bytes([*low, *high]));
        let Some(value) = bytes.get(4..length) else { break };
        // The two highest bits are flags.
        parsed.push((u16::from_ne_bytes([*kind_low, *kind_high]) & 0x3fff, value));
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    parsed
}

/// The value of a nested attribute. `path` has the types, the outermost first.
pub(crate) fn find<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(bytes, |bytes, path_kind| {
        Some(attributes(bytes).into_iter().find(|(kind, _)| kind == path_kind)?.1)
    })
}

/// The type and the error number of the first answer, and what follows it.
fn parse_reply(bytes: &[u8]) -> Option<(u16, i32, &[u8])> {
    let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
    let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
    let error = i32::from_ne_bytes(bytes.get(HEADER_BYTES..HEADER_BYTES + 4)?.try_into().ok()?);
    Some((kind, error, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}
