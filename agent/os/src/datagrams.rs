//! Forwards UDP datagrams from a socket to an address, and forwards the answers back.

use async_io::Timer;
use futures_lite::FutureExt;
use smol::{Async, LocalExecutor};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    rc::{Rc, Weak},
    time::Duration,
};

/// How long a sender's outgoing socket stays open without an answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;

/// For each sender, the socket that forwards its datagrams.
type Senders = Rc<RefCell<BTreeMap<SocketAddr, Rc<Async<UdpSocket>>>>>;

/// Runs a UDP proxy for ever: forwards the datagrams that arrive at `socket` to a target, and
/// returns the target's answers to their senders. Datagrams that cannot be sent are dropped, which
/// UDP allows.
///
/// `connect` gets the address of a new sender, and returns a socket that is connected to the
/// target. While `senders_max` senders have such a socket, datagrams from further senders are
/// dropped.
pub async fn pass_on(
    socket: Rc<Async<UdpSocket>>,
    connect: impl Fn(SocketAddr) -> io::Result<Async<UdpSocket>>,
    senders_max: usize,
    executor: &LocalExecutor<'static>,
) {
    let senders = Senders::default();
    let mut buffer = Vec::new();

    loop {
        // Allocate the buffer late, because many ports never get a datagram.
        if buffer.is_empty() && socket.readable().await.is_ok() {
            buffer = vec![0; DATAGRAM_BYTES_MAX];
        }
        // An error here only means that an earlier answer could not be delivered, so ignore it.
        let Ok((length, sender)) = socket.recv_from(&mut buffer).await else { continue };

        // Each sender has its own outgoing socket, so that answers find their way back.
        let existing = senders.borrow().get(&sender).cloned();
        let outgoing = match existing {
            Some(outgoing) => outgoing,
            None if senders.borrow().len() >= senders_max => continue,
            None => {
                let Ok(outgoing) = connect(sender).map(Rc::new) else { continue };
                senders.borrow_mut().insert(sender, outgoing.clone());
                executor
                    .spawn(answer(
                        outgoing.clone(),
                        Rc::downgrade(&socket),
                        sender,
                        senders.clone(),
                    ))
                    .detach();
                outgoing
            }
        };

        let _ = outgoing.get_ref().send(&buffer[..length]);
        futures_lite::future::yield_now().await;
    }
}

/// Creates a UDP socket that is connected to `to`.
///
/// # Errors
/// As bind(2) and connect(2).
pub fn connect(to: SocketAddr) -> io::Result<Async<UdpSocket>> {
    let any =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0))?;
    socket.connect(to)?;
    Async::new(socket)
}

/// Forwards the datagrams that arrive on `outgoing` back to `sender`, through `public_socket`.
/// Removes the sender from `senders` after `ANSWERS_WITHIN` without an answer, or after an error.
async fn answer(
    outgoing: Rc<Async<UdpSocket>>,
    public_socket: Weak<Async<UdpSocket>>,
    sender: SocketAddr,
    senders: Senders,
) {
    let timeout = async || {
        Timer::after(ANSWERS_WITHIN).await;
        Err(ErrorKind::TimedOut.into())
    };
    while outgoing.readable().or(timeout()).await.is_ok()
        && let Some(public_socket) = public_socket.upgrade()
    {
        // Allocate the buffer only when an answer has arrived: most of the time, there is none.
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        match outgoing.get_ref().recv(&mut buffer) {
            Ok(length) => drop(public_socket.get_ref().send_to(&buffer[..length], sender)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // No program listens at the target.
            Err(_) => break,
        }
    }
    senders.borrow_mut().remove(&sender);
}
