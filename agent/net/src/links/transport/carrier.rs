//! A carrier is a TLS connection between the proxies (`discod links`) of two nodes. It forwards one
//! TCP connection between two services at a time, and is then reused for the next one. A carrier
//! can also be converted into a tunnel for IP packets (see `lanes`).
//!
//! This module uses the unbuffered API of rustls, with buffers that all carriers share, so that an
//! idle carrier needs memory only for its keys. Each message is one TLS record, whose first byte
//! is its [`FrameKind`].

use super::{
    buffers::{Buffers, RECORD_BYTES_MAX, write_now},
    keys::Keys,
};
use crate::links::messages::FrameKind;
use disco_model::base::{ids::NodeId, limits::DEVICE_HEARTBEAT_MS};
use disco_pki::{ExpectedServer, Identity, Subject};
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};
use proto::{LINK_GREETING, SERVER_NAME};
use rustix::net::sockopt;
use rustls::{
    ClientConfig, ServerConfig,
    client::UnbufferedClientConnection,
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, UnbufferedStatus},
};
use smol::Async;
use std::{
    cell::{Cell, RefCell, RefMut},
    collections::VecDeque,
    io::{self, ErrorKind, Read},
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    sync::Arc,
    time::Duration,
};

/// The protocol's name in the TLS handshake (ALPN). Each protocol between nodes has its own name,
/// so no node confuses two protocols.
const PROTOCOL: &[u8] = b"disco-link/1";
/// The same protocol, under the name that a device prefers. It tells the other node to save traffic.
const DEVICE_PROTOCOL: &[u8] = b"disco-device-link/1";
/// The time limits for connecting to one address, and for a TLS handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the other node may take to answer a request. Before it answers, it has to connect to a
/// task or to a third node.
pub(in crate::links) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How many bytes the other side may send during the handshake.
const HANDSHAKE_BYTES_MAX: usize = 16 * 1024;
/// If sent data is not acknowledged within this time, the connection is considered broken, for
/// example because a cable was pulled.
const USER_TIMEOUT_MS: u32 = 15_000;
/// A carrier is probed after this much silence, and then at this interval.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// The silence before a probe on a device's carrier. The device's probes keep its router from
/// forgetting the connection, so the server's can be rarer.
const KEEPALIVE_ON_DEVICE: Duration = Duration::from_millis(DEVICE_HEARTBEAT_MS);
const KEEPALIVE_TO_DEVICE: Duration = Duration::from_millis(2 * DEVICE_HEARTBEAT_MS);
/// Replaces `USER_TIMEOUT_MS` on a device's carrier. The kernel counts the silence before the first
/// probe too, so with less, one lost probe would end the connection.
const DEVICE_USER_TIMEOUT_MS: u32 = 120_000;
/// How many messages may wait in `Carrier::queued_messages`.
const QUEUED_MESSAGES_MAX: usize = 4;

pub(in crate::links) struct Carrier {
    pub socket: Async<TcpStream>,
    /// The node at the other end.
    pub node: NodeId,
    tls: RefCell<Tls>,
    /// The start of a TLS record that has only partly arrived.
    partial_record: RefCell<Vec<u8>>,
    /// True until the first call of `receive_records`. That call must not wait for the socket,
    /// because messages may have arrived together with the end of the handshake. Such messages are
    /// already in `partial_record` or inside rustls.
    is_first_receive: Cell<bool>,
    /// Whether the last read did not fill its buffer, so that another read would find nothing.
    is_drained: Cell<bool>,
    /// Encrypted bytes that the socket did not take yet.
    unsent: RefCell<Vec<u8>>,
    /// Messages that arrived in the same read as the last one that a caller of `receive` wanted.
    /// The next call delivers them.
    queued_messages: RefCell<VecDeque<Vec<u8>>>,
}

enum Tls {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
}

impl Tls {
    /// On the server side, returns the subject of the client's certificate, if it has sent one.
    fn client_subject(&self) -> io::Result<Option<Subject>> {
        let Tls::Server(tls) = self else { return Ok(None) };
        let Some([certificate, ..]) = tls.peer_certificates() else { return Ok(None) };
        let identity = Identity::read(certificate).map_err(io::Error::other)?;
        Ok(Some(identity.subject))
    }

    fn is_from_device(&self) -> bool {
        let protocol = match self {
            Tls::Client(tls) => tls.alpn_protocol(),
            Tls::Server(tls) => tls.alpn_protocol(),
        };
        protocol == Some(DEVICE_PROTOCOL)
    }

    /// Processes the `received` handshake bytes, and appends any reply to `outgoing`. Returns how
    /// many bytes were consumed, and what the handshake needs next.
    fn advance_handshake(
        &mut self,
        received: &mut [u8],
        outgoing: &mut Vec<u8>,
    ) -> io::Result<(usize, Step)> {
        let (consumed, step) = match self {
            Tls::Client(tls) => handshake_step(tls.process_tls_records(received), outgoing)?,
            Tls::Server(tls) => handshake_step(tls.process_tls_records(received), outgoing)?,
        };
        let is_handshaking = match self {
            Tls::Client(tls) => tls.is_handshaking(),
            Tls::Server(tls) => tls.is_handshaking(),
        };
        // rustls lets a server send data before it has checked the client's certificate. So keep
        // reading until the handshake is complete.
        if matches!(step, Step::Done) && is_handshaking {
            return Ok((consumed, Step::Read));
        }
        Ok((consumed, step))
    }

    /// Decrypts all complete records in `ciphertext`, and passes each to `on_record`. Appends
    /// anything that TLS itself must send to `tls_replies`. Returns how many bytes were consumed.
    fn decrypt_records(
        tls: &RefCell<Tls>,
        ciphertext: &mut [u8],
        tls_replies: &mut Vec<u8>,
        on_record: &mut impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<usize> {
        let mut consumed = 0;
        loop {
            let remaining = &mut ciphertext[consumed..];
            let (count, call_again) = match &mut *tls.borrow_mut() {
                Tls::Client(tls) => {
                    decrypt_step(tls.process_tls_records(remaining), tls_replies, on_record)?
                }
                Tls::Server(tls) => {
                    decrypt_step(tls.process_tls_records(remaining), tls_replies, on_record)?
                }
            };
            consumed += count;
            if !call_again {
                return Ok(consumed);
            }
        }
    }
}

/// What a handshake needs next.
enum Step {
    Continue,
    Read,
    Done,
}

impl Carrier {
    /// Connects to the process on another node. `address` is the `host:port` of that node's daemon,
    /// which passes the connection on to the process.
    ///
    /// # Errors
    /// The node cannot be reached, a different node answers, or the node's release is too old for
    /// links.
    pub(in crate::links) async fn connect(
        keys: &Keys,
        node: NodeId,
        address: &str,
    ) -> io::Result<Carrier> {
        let attempt = async || {
            let socket = dial(address).await?;
            (&socket).write_all(&[LINK_GREETING]).await?;
            Carrier::handshake_as_client(keys, node, socket).await
        };
        keys.dialer.open(node, attempt).await
    }

    /// Performs the client side of the TLS handshake on `socket`, and checks that the other end is
    /// `node`.
    ///
    /// # Errors
    /// As [`Carrier::connect`].
    pub(in crate::links) async fn handshake_as_client(
        keys: &Keys,
        node: NodeId,
        socket: Async<TcpStream>,
    ) -> io::Result<Carrier> {
        let _permit = keys.outgoing_handshakes.acquire().await;
        let handshake = async {
            let mut settings: ClientConfig =
                (*keys.trust()?.client_tls(ExpectedServer::Node(node))).clone();
            settings.alpn_protocols = vec![PROTOCOL.to_vec()];
            if keys.is_device.get() {
                settings.alpn_protocols.push(DEVICE_PROTOCOL.to_vec());
            }
            let name = SERVER_NAME.try_into().map_err(io::Error::other)?;
            let tls = UnbufferedClientConnection::new(Arc::new(settings), name)
                .map_err(io::Error::other)?;
            run_handshake(&socket, Tls::Client(Box::new(tls))).await
        };
        let (tls, unprocessed) = Box::pin(with_timeout(HANDSHAKE_TIMEOUT, handshake)).await?;
        Carrier::new(keys, socket, node, tls, unprocessed)
    }

    /// Accepts a connection from the process on another node, after that process has sent its
    /// greeting.
    ///
    /// # Errors
    /// The handshake fails, or the other side is not a node of this cluster.
    pub(in crate::links) async fn accept(
        keys: &Keys,
        socket: Async<TcpStream>,
    ) -> io::Result<Carrier> {
        // Only a limited number of connections may be unauthenticated at the same time.
        let peer_ip = socket.get_ref().peer_addr()?.ip();
        let _unverified = keys.admit_unverified(peer_ip).ok_or(ErrorKind::ConnectionRefused)?;
        // Consume the one-byte greeting first, so that a connection that sends nothing cannot block
        // the handshakes of others.
        with_timeout(CONNECT_TIMEOUT, (&socket).read_exact(&mut [0])).await?;
        Carrier::handshake_as_server(keys, socket).await
    }

    /// Performs the server side of the TLS handshake with the process on another node.
    ///
    /// # Errors
    /// As [`Carrier::accept`].
    pub(in crate::links) async fn handshake_as_server(
        keys: &Keys,
        socket: Async<TcpStream>,
    ) -> io::Result<Carrier> {
        with_timeout(CONNECT_TIMEOUT, socket.readable()).await?;
        let _permit = keys.incoming_handshakes.acquire().await;
        let handshake = async {
            let mut settings: ServerConfig = (*keys.trust()?.server_tls()).clone();
            settings.alpn_protocols = vec![DEVICE_PROTOCOL.to_vec(), PROTOCOL.to_vec()];
            let tls =
                UnbufferedServerConnection::new(Arc::new(settings)).map_err(io::Error::other)?;
            run_handshake(&socket, Tls::Server(Box::new(tls))).await
        };
        let (tls, unprocessed) = Box::pin(with_timeout(HANDSHAKE_TIMEOUT, handshake)).await?;

        // The client's certificate must belong to a node.
        match tls.client_subject()? {
            Some(Subject::Node(node)) => Carrier::new(keys, socket, node, tls, unprocessed),
            _ => Err(io::Error::new(
                ErrorKind::PermissionDenied,
                "only nodes of this cluster can connect for links",
            )),
        }
    }

    /// Wraps a connection whose TLS handshake is complete. `unprocessed` holds any bytes that
    /// arrived after the handshake.
    fn new(
        keys: &Keys,
        socket: Async<TcpStream>,
        node: NodeId,
        tls: Tls,
        unprocessed: Vec<u8>,
    ) -> io::Result<Carrier> {
        socket.get_ref().set_nodelay(true)?;
        // Keepalive detects the loss of the other node while no data flows.
        let keepalive = match (keys.is_device.get(), tls.is_from_device()) {
            (true, _) => KEEPALIVE_ON_DEVICE,
            (false, true) => KEEPALIVE_TO_DEVICE,
            (false, false) => KEEPALIVE,
        };
        sockopt::set_tcp_user_timeout(&socket, user_timeout_ms(keepalive))?;
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, keepalive)?;
        sockopt::set_tcp_keepintvl(&socket, KEEPALIVE)?;

        Ok(Carrier {
            socket,
            node,
            tls: RefCell::new(tls),
            partial_record: RefCell::new(unprocessed),
            is_first_receive: Cell::new(true),
            // No read has found the socket empty yet.
            is_drained: Cell::new(false),
            // No encrypted bytes wait to be sent, and no received messages wait to be read.
            unsent: RefCell::default(),
            queued_messages: RefCell::default(),
        })
    }

    /// Whether a device has opened this carrier, and both ends know that.
    pub(in crate::links) fn is_from_device(&self) -> bool {
        self.tls.borrow().is_from_device()
    }

    /// Whether an unused carrier is still open. Nothing arrives on it except its end.
    pub(in crate::links) fn is_open(&self) -> bool {
        let peeked = self.socket.get_ref().peek(&mut [0]);
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Abandons TLS, and returns the TCP connection for another use.
    ///
    /// # Errors
    /// The carrier still holds unread data from the other side.
    pub(crate) fn into_socket(self) -> io::Result<Async<TcpStream>> {
        let is_read =
            self.partial_record.borrow().is_empty() && self.queued_messages.borrow().is_empty();
        if is_read { Ok(self.socket) } else { Err(ErrorKind::InvalidData.into()) }
    }

    /// Encrypts one message and sends as much of it as the socket accepts without blocking. `flush`
    /// sends the rest. `sealed`: a buffer for the encrypted bytes.
    ///
    /// # Errors
    /// The connection is broken.
    pub(in crate::links) fn send(&self, message: &[u8], sealed: &mut [u8]) -> io::Result<()> {
        let mut length = 0;
        // rustls may have to emit a key update before the message, which takes further steps.
        loop {
            let done = match &mut *self.tls.borrow_mut() {
                Tls::Client(tls) => {
                    encrypt_step(tls.process_tls_records(&mut []), message, sealed, &mut length)?
                }
                Tls::Server(tls) => {
                    encrypt_step(tls.process_tls_records(&mut []), message, sealed, &mut length)?
                }
            };
            if done {
                return self.write_or_queue(&sealed[..length]);
            }
        }
    }

    /// Writes encrypted bytes to the socket. If earlier bytes are still unsent, queues the new
    /// bytes behind them to keep the order.
    fn write_or_queue(&self, bytes: &[u8]) -> io::Result<()> {
        let mut unsent = self.unsent.borrow_mut();
        if unsent.is_empty() {
            *unsent = write_now(self.socket.get_ref(), bytes)?;
        } else {
            unsent.extend_from_slice(bytes);
        }
        Ok(())
    }

    /// Waits until the socket has taken everything.
    ///
    /// # Errors
    /// The connection is broken.
    pub(in crate::links) async fn flush(&self) -> io::Result<()> {
        while !self.unsent.borrow().is_empty() {
            self.socket.writable().await?;
            let mut unsent = self.unsent.borrow_mut();
            *unsent = write_now(self.socket.get_ref(), &unsent)?;
        }
        Ok(())
    }

    /// Sends one control message, and waits until the socket has taken it.
    ///
    /// # Errors
    /// The connection is broken.
    pub(in crate::links) async fn send_control(
        &self,
        buffers: &RefCell<Buffers>,
        kind: FrameKind,
        bytes: &[u8],
    ) -> io::Result<()> {
        let message = [&[kind as u8], bytes].concat();
        self.send(&message, &mut buffers.borrow_mut().ciphertext_buffer)?;
        self.flush().await
    }

    /// Passes received messages to `on_message`, which returns `true` if it wants no more of them.
    /// Messages after that are queued for the next call, which delivers them before it reads the
    /// socket again. Reads the socket at most once, and returns whether `on_message` has returned
    /// `true`.
    ///
    /// # Errors
    /// The connection is broken, or the other side has closed it.
    pub(in crate::links) async fn receive(
        &self,
        buffers: &RefCell<Buffers>,
        mut on_message: impl FnMut(FrameKind, &[u8]) -> io::Result<bool>,
    ) -> io::Result<bool> {
        let mut has_ended = false;
        while let Some(message) = self.pop_queued_message() {
            has_ended = dispatch_message(&message, &mut on_message)?;
            if has_ended {
                return Ok(true);
            }
        }

        // Pass new messages to `on_message`, and queue those that follow its last message.
        let on_record = |message: &[u8]| {
            if has_ended {
                let mut waiting = self.queued_messages.borrow_mut();
                if waiting.len() == QUEUED_MESSAGES_MAX {
                    return Err(ErrorKind::InvalidData.into());
                }
                waiting.push_back(message.to_vec());
            } else {
                has_ended = dispatch_message(message, &mut on_message)?;
            }
            Ok(())
        };

        self.receive_records(
            || {
                RefMut::map(buffers.borrow_mut(), |buffers| {
                    &mut buffers.ciphertext_buffer[..RECORD_BYTES_MAX]
                })
            },
            on_record,
        )
        .await?;
        Ok(has_ended)
    }

    /// Waits for data, reads as much as fits into the buffer, and calls `on_record` with the
    /// plaintext of each complete TLS record. `buffer` borrows a buffer that all connections share,
    /// so it is held only while reading, not while waiting.
    ///
    /// # Errors
    /// As [`Carrier::receive`].
    pub(in crate::links) async fn receive_records<'a>(
        &self,
        buffer: impl Fn() -> RefMut<'a, [u8]>,
        mut on_record: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut tls_replies = Vec::new();

        let read_and_decrypt = |mut socket: &TcpStream| {
            let mut ciphertext = buffer();
            let mut unprocessed = self.partial_record.borrow_mut();

            let mut end = unprocessed.len();

            // Leave room at the start of the buffer for the partial record from the last call. The
            // first call skips the read, because data may have arrived with the handshake.
            if !self.is_first_receive.take() {
                match socket.read(&mut ciphertext[end..])? {
                    0 => return Err(ErrorKind::UnexpectedEof.into()),
                    count => end += count,
                }
                self.is_drained.set(end < ciphertext.len());
            }
            ciphertext[..unprocessed.len()].copy_from_slice(&unprocessed);
            unprocessed.clear();

            // Decrypt all complete records, and keep the rest for the next call.
            let received = &mut ciphertext[..end];
            let consumed =
                Tls::decrypt_records(&self.tls, received, &mut tls_replies, &mut on_record)?;
            *unprocessed = received[consumed..].to_vec();
            Ok(())
        };

        // If the last read emptied the socket, wait first, to save a read that would block.
        if self.is_drained.get() {
            self.socket.readable().await?;
        }
        self.socket.read_with(read_and_decrypt).await?;

        // Send what TLS itself has to answer, such as a key update.
        if !tls_replies.is_empty() {
            self.write_or_queue(&tls_replies)?;
            self.flush().await?;
        }
        Ok(())
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.borrow().len()
    }

    fn pop_queued_message(&self) -> Option<Vec<u8>> {
        self.queued_messages.borrow_mut().pop_front()
    }

    /// Waits for the next message. Use this only while the carrier is not forwarding a connection.
    ///
    /// # Errors
    /// As [`Carrier::receive`].
    pub(in crate::links) async fn next_message(
        &self,
        buffers: &RefCell<Buffers>,
    ) -> io::Result<(FrameKind, Vec<u8>)> {
        let mut message = None;
        while message.is_none() {
            let take = |kind, bytes: &[u8]| {
                message = Some((kind, bytes.to_vec()));
                Ok(true)
            };
            self.receive(buffers, take).await?;
        }
        message.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }
}

/// Splits a message into its kind and its content, and passes both to `take`.
fn dispatch_message(
    message: &[u8],
    take: &mut impl FnMut(FrameKind, &[u8]) -> io::Result<bool>,
) -> io::Result<bool> {
    let (first, bytes) = message.split_first().ok_or(ErrorKind::InvalidData)?;
    take(FrameKind::from_byte(*first).ok_or(ErrorKind::InvalidData)?, bytes)
}

/// Connects to an address, or to one of the addresses of a name.
///
/// # Errors
/// As connect(2), for the last address.
pub(in crate::links) async fn dial(address: &str) -> io::Result<Async<TcpStream>> {
    let (host, port) = address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)))
        .ok_or(ErrorKind::InvalidInput)?;
    let addresses = resolve(host, port).await?;

    let mut last_error =
        io::Error::new(ErrorKind::NotFound, "the host name resolves to no IP address");
    for address in addresses {
        match with_timeout(CONNECT_TIMEOUT, Async::<TcpStream>::connect(address)).await {
            Ok(socket) => return with_nodelay(socket),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Resolves a host name or an IP address. Names are looked up on another thread.
///
/// # Errors
/// The host is a name that cannot be looked up.
pub(in crate::links) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.trim_matches(['[', ']']).parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let name = host.to_owned();
    disco_os::helpers::unblock(move || (name, port).to_socket_addrs().map(Iterator::collect)).await
}

/// Lets a socket send each piece at once. With Nagle's algorithm, the second piece of a request
/// would wait 40 ms for the acknowledgement of the first.
///
/// # Errors
/// As setsockopt(2).
pub(crate) fn with_nodelay(socket: Async<TcpStream>) -> io::Result<Async<TcpStream>> {
    socket.get_ref().set_nodelay(true)?;
    Ok(socket)
}

/// Awaits `work` with a timeout.
///
/// # Errors
/// The error of `work`, or `TimedOut` if `work` takes longer than `time`.
pub(crate) async fn with_timeout<T>(
    time: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let timeout = async {
        async_io::Timer::after(time).await;
        Err(io::Error::new(ErrorKind::TimedOut, format!("no answer within {} s", time.as_secs())))
    };
    work.or(timeout).await
}

/// Performs the handshake. Returns the TLS connection, and any bytes that arrived after the
/// handshake.
async fn run_handshake(mut socket: &Async<TcpStream>, mut tls: Tls) -> io::Result<(Tls, Vec<u8>)> {
    let mut received = Vec::new();
    let mut outgoing = Vec::new();
    loop {
        let (consumed, step) = tls.advance_handshake(&mut received, &mut outgoing)?;
        received.drain(..consumed);
        if matches!(step, Step::Continue) {
            continue;
        }

        // Send what rustls has produced, before returning or waiting for the peer.
        socket.write_all(&std::mem::take(&mut outgoing)).await?;
        if matches!(step, Step::Done) {
            return Ok((tls, received));
        }

        // Read more of the peer's handshake.
        let used = received.len();
        if used >= HANDSHAKE_BYTES_MAX {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "the other side sent too much during the TLS handshake",
            ));
        }
        received.resize(used + 2048, 0);
        let count = socket.read(&mut received[used..]).await?;
        received.truncate(used + count);
        if count == 0 {
            return Err(io::Error::new(
                ErrorKind::UnexpectedEof,
                "the other node's release is too old for links, or it refuses this node",
            ));
        }
    }
}

/// Handles one handshake state of rustls, and appends any output to `outgoing`. Returns how many
/// input bytes were used, and what the handshake needs next.
fn handshake_step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    outgoing: &mut Vec<u8>,
) -> io::Result<(usize, Step)> {
    let step = match status.state.map_err(io::Error::other)? {
        ConnectionState::EncodeTlsData(mut data) => {
            append(outgoing, |space| data.encode(space))?;
            Step::Continue
        }
        // The caller sends `outgoing` before it reads again.
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Step::Continue
        }
        ConnectionState::BlockedHandshake => Step::Read,
        ConnectionState::WriteTraffic(_) | ConnectionState::ReadTraffic(_) => Step::Done,
        other => return Err(io::Error::other(format!("unexpected state of TLS: {other:?}"))),
    };
    Ok((status.discard, step))
}

/// Appends the output of `encode` to `to`, which grows as needed.
fn append(
    to: &mut Vec<u8>,
    mut encode: impl FnMut(&mut [u8]) -> Result<usize, EncodeError>,
) -> io::Result<()> {
    let used = to.len();
    let needed = match encode(&mut []) {
        Err(EncodeError::InsufficientSize(error)) => error.required_size,
        Ok(count) => count,
        Err(error) => return Err(io::Error::other(error)),
    };
    to.resize(used + needed, 0);
    let written = encode(&mut to[used..]).map_err(io::Error::other)?;
    to.truncate(used + written);
    Ok(())
}

/// Encrypts the message into `sealed`. Returns false if TLS had other work to do first. Call this
/// function again in that case.
fn encrypt_step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    message: &[u8],
    sealed: &mut [u8],
    length: &mut usize,
) -> io::Result<bool> {
    match status.state.map_err(io::Error::other)? {
        ConnectionState::WriteTraffic(mut traffic) => {
            *length +=
                traffic.encrypt(message, &mut sealed[*length..]).map_err(io::Error::other)?;
            Ok(true)
        }
        // rustls must send a key update before the message.
        ConnectionState::EncodeTlsData(mut data) => {
            *length += data.encode(&mut sealed[*length..]).map_err(io::Error::other)?;
            Ok(false)
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(false)
        }
        _ => Err(ErrorKind::BrokenPipe.into()),
    }
}

/// Handles one receive state of rustls: passes decrypted records to `on_record`, and appends
/// anything that TLS itself must send to `tls_replies`. Returns how many input bytes were used, and
/// whether this function must be called again.
fn decrypt_step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    tls_replies: &mut Vec<u8>,
    on_record: &mut impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<(usize, bool)> {
    let mut discard = status.discard;
    let call_again = match status.state.map_err(io::Error::other)? {
        ConnectionState::ReadTraffic(mut traffic) => {
            while let Some(record) = traffic.next_record() {
                let record = record.map_err(io::Error::other)?;
                discard += record.discard;
                on_record(record.payload)?;
            }
            true
        }
        ConnectionState::EncodeTlsData(mut data) => {
            append(tls_replies, |space| data.encode(space))?;
            true
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            true
        }
        ConnectionState::WriteTraffic(_) | ConnectionState::BlockedHandshake => false,
        _ => return Err(ErrorKind::UnexpectedEof.into()),
    };
    Ok((discard, call_again))
}

/// Returns the `TCP_USER_TIMEOUT` of a carrier that is probed after this much silence.
fn user_timeout_ms(keepalive: Duration) -> u32 {
    if keepalive > KEEPALIVE { DEVICE_USER_TIMEOUT_MS } else { USER_TIMEOUT_MS }
}

/// Keeps the kernel from closing a connection whose reader merely pauses. `TCP_USER_TIMEOUT` also
/// expires while the peer's receive window is closed, so this function checks the window regularly
/// and disables the timeout while it is closed. Returns only on an error.
pub(in crate::links) async fn tolerate_paused_reader(socket: &Async<TcpStream>) -> io::Result<()> {
    const CHECK_INTERVAL_MS: u64 = USER_TIMEOUT_MS as u64 / 3;
    const NO_TIMEOUT: u32 = 0;
    let usual_timeout_ms = user_timeout_ms(sockopt::tcp_keepidle(socket)?);
    loop {
        // All connections check at the same moment, so that an idle process wakes only once.
        let since_last_check_ms = disco_os::wall_clock::wall_ms() % CHECK_INTERVAL_MS;
        async_io::Timer::after(Duration::from_millis(CHECK_INTERVAL_MS - since_last_check_ms))
            .await;

        let is_window_closed = disco_os::syscall::waits_for_reader(socket)?;
        let timeout_ms = if is_window_closed { NO_TIMEOUT } else { usual_timeout_ms };
        sockopt::set_tcp_user_timeout(socket, timeout_ms)?;
    }
}
