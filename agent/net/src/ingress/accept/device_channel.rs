//! The daemon's end of the socket pair through which `discod ingress` passes on the connections of
//! devices. The ingress cannot connect to anything itself.
//!
//! All ingress processes get the same end, so devices get through while one replaces another.

use crate::ingress::messages::{EncodedAddress, Message, decode_address};
use disco_os::{descriptor, frame};
use futures_lite::AsyncReadExt;
use proto::Spawner;
use smol::{
    Async,
    channel::{Receiver, Sender, bounded},
    lock::OnceCell,
};
use std::{
    io,
    net::{SocketAddr, TcpStream},
    os::unix::net::UnixStream,
};

/// A connection whose first bytes are still unread, and its caller's address.
pub type DeviceConnection = (Async<TcpStream>, SocketAddr);

pub(in crate::ingress) struct DeviceChannel {
    spawner: Spawner,
    /// Created when a table first admits devices.
    ingress_end: OnceCell<Async<UnixStream>>,
    sender: Sender<DeviceConnection>,
    pub connections: Receiver<DeviceConnection>,
}

impl DeviceChannel {
    pub(in crate::ingress) fn new(spawner: Spawner) -> DeviceChannel {
        let (sender, connections) = bounded(1);
        DeviceChannel { spawner, ingress_end: OnceCell::new(), sender, connections }
    }

    /// Gives the ingress process at `stream` its end of the channel.
    pub(in crate::ingress) async fn send_to(&self, stream: &Async<UnixStream>) -> io::Result<()> {
        let open = || async {
            let (daemon_end, ingress_end) = Async::<UnixStream>::pair()?;
            self.spawner.0.spawn(receive_connections(daemon_end, self.sender.clone())).detach();
            io::Result::Ok(ingress_end)
        };
        let ingress_end = self.ingress_end.get_or_try_init(open).await?;
        frame::send(&mut &*stream, &Message::DeviceChannel).await?;
        descriptor::send(stream, ingress_end).await
    }
}

/// Queues each connection that arrives on `channel`, for as long as the daemon runs.
async fn receive_connections(channel: Async<UnixStream>, queue: Sender<DeviceConnection>) {
    loop {
        // The kernel drops the socket if this process has too many open files. The address still
        // follows.
        let socket = descriptor::receive(&channel).await;
        let mut address = EncodedAddress::default();
        if (&channel).read_exact(&mut address).await.is_err() {
            return;
        }
        match socket.map(TcpStream::from).and_then(Async::new) {
            Ok(socket) => _ = queue.send((socket, decode_address(address))).await,
            Err(error) => log::debug!("cannot take a device's connection: {error}"),
        }
    }
}
