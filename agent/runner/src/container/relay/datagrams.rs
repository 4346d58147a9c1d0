//! Forwards UDP datagrams between the container's network and the node's network, and forwards the answers back.

use super::{member::late, target::Target};
use futures_lite::FutureExt;
use smol::{Async, LocalExecutor};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    rc::Rc,
    time::Duration,
};

/// How many senders can wait for answers at once. Datagrams from additional senders are dropped, which UDP allows.
const SENDERS_MAX: usize = 250;
/// How long to wait for another answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);
const DATAGRAM_BYTES_MAX: usize = 64 * 1024;

/// For each sender, the socket that forwards its datagrams.
type Senders = Rc<RefCell<BTreeMap<SocketAddr, Rc<Async<UdpSocket>>>>>;

/// Returns only if the socket cannot be used any more.
pub(super) async fn pass_on(socket: UdpSocket, target: Target, executor: &LocalExecutor<'static>) -> io::Result<()> {
    let (socket, senders) = (Rc::new(Async::new(socket)?), Senders::default());
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // An error here only means that an earlier answer could not be delivered, so ignore it.
        let Ok((length, sender)) = socket.recv_from(&mut buffer).await else { continue };
        let known = senders.borrow().get(&sender).cloned();
        let way = match known {
            Some(way) => way,
            None if senders.borrow().len() >= SENDERS_MAX => continue,
            None => {
                let Ok(way) = connect(target.fixed()) else { continue };
                senders.borrow_mut().insert(sender, way.clone());
                executor.spawn(answer(way.clone(), socket.clone(), sender, senders.clone())).detach();
                way
            }
        };
        let _ = way.get_ref().send(&buffer[..length]);
    }
}

pub(super) fn connect(to: SocketAddr) -> io::Result<Rc<Async<UdpSocket>>> {
    let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0))?;
    socket.connect(to)?;
    Ok(Rc::new(Async::new(socket)?))
}

/// Sends the answers back until none has come for a while.
async fn answer(way: Rc<Async<UdpSocket>>, back: Rc<Async<UdpSocket>>, sender: SocketAddr, senders: Senders) {
    while way.readable().or(late(ANSWERS_WITHIN)).await.is_ok() {
        // Allocate the buffer only when an answer has arrived: most of the time, there is none.
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        match way.get_ref().recv(&mut buffer) {
            Ok(length) => drop(back.get_ref().send_to(&buffer[..length], sender)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // No program listens at the target.
            Err(_) => break,
        }
    }
    senders.borrow_mut().remove(&sender);
}
