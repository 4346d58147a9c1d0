//! Forwards connections between the container's network namespace and the node's. Each of the
//! relay's two threads is in one of these namespaces, and runs `pass_on` with listening sockets
//! from the other namespace. The outgoing sockets that a thread creates belong to the thread's own
//! namespace.

use super::{
    super::channel::RelayMember,
    names,
    target::{Route, Target},
};
use async_io::Timer;
use disco_os::datagrams;
use futures_lite::{
    future::{block_on, try_zip},
    io::copy,
};
use rustix::net::sockopt::set_socket_linger;
use smol::{Async, LocalExecutor, lock::Semaphore};
use std::{
    io,
    net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// The maximum number of open connections per listening socket. Additional connections wait.
const CONNECTIONS_MAX: usize = 500;
const SENDERS_MAX: usize = 250;
/// How long to wait after accept(2) has failed, for example because too many files are open.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// A socket from the other network namespace, and where its connections or datagrams go.
pub(super) enum RelayListener {
    Connections(TcpListener, Target),
    Datagrams(UdpSocket, Target),
    Questions(UdpSocket, &'static RelayMember),
}

/// Forwards all traffic until the future `end` completes.
pub(super) fn pass_on(ways: Vec<RelayListener>, end: impl Future<Output = ()>) {
    let executor = Rc::new(LocalExecutor::new());
    for way in ways {
        let passing = executor.clone();
        let pass = async move {
            let failed = match way {
                RelayListener::Connections(listener, target) => {
                    accept(listener, target, &passing).await
                }
                RelayListener::Datagrams(socket, target) => match Async::new(socket) {
                    Ok(socket) => {
                        let to =
                            |sender: SocketAddr| target.admits(sender.ip()).then(|| target.fixed());
                        datagrams::pass_on(Rc::new(socket), to, SENDERS_MAX, &passing).await;
                        Ok(())
                    }
                    Err(error) => Err(error),
                },
                RelayListener::Questions(socket, member) => {
                    names::serve_datagrams(socket, member, &passing).await
                }
            };
            let _ = failed;
        };
        executor.spawn(pass).detach();
    }
    block_on(executor.run(end));
}

/// Returns only if the socket cannot be used at all.
async fn accept(
    listener: TcpListener,
    target: Target,
    executor: &LocalExecutor<'static>,
) -> io::Result<()> {
    let listener = Async::new(listener)?;
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = places.acquire_arc().await;
        let Ok((visitor, _)) = listener.accept().await else {
            Timer::after(ACCEPT_AGAIN).await;
            continue;
        };
        let connection = async move {
            let _place = place;
            if connect(&visitor, target).await.is_err() {
                // Reset the connection: the client must not mistake the failure for an empty
                // answer.
                let _ = set_socket_linger(visitor.get_ref(), Some(Duration::ZERO));
            }
        };
        executor.spawn(connection).detach();
    }
}

async fn connect(visitor: &Async<TcpStream>, target: Target) -> io::Result<()> {
    let to = match target.of(visitor.get_ref()).ok_or(io::ErrorKind::PermissionDenied)? {
        Route::To(address) => address,
        Route::Names(member) => return names::serve_connection(visitor, member).await,
        Route::Cluster(member, to) => return member.call(visitor, to).await,
    };
    let server = Async::<TcpStream>::connect(to).await?;
    // The programs at both ends decide whether to gather small pieces. The relay must not hold them
    // back again.
    visitor.get_ref().set_nodelay(true).and(server.get_ref().set_nodelay(true))?;
    try_zip(one_way(visitor, &server), one_way(&server, visitor)).await.map(drop)
}

async fn one_way(from: &Async<TcpStream>, to: &Async<TcpStream>) -> io::Result<()> {
    copy(from, to).await?;
    to.get_ref().shutdown(Shutdown::Write)
}
