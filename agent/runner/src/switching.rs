//! Keeps the node's switch as it should be: follows the orders of `discod links`, and undoes the effects of a firewall's reload.

use super::{
    container::{
        reconnect,
        switch::{SharedSwitch, Switch},
    },
    message::Message,
    ports,
};
use async_channel::Sender;
use disco_model::{network::Address, runner::LinkAnswer, switch::SwitchOrder};
use disco_os::{descriptor, frame, syscall};
use rustix::{
    io::Errno,
    net::{
        self, AddressFamily, RecvFlags, SocketFlags, SocketType,
        netlink::{NETFILTER, SocketAddrNetlink},
    },
};
use smol::Async;
use std::{io, os::unix::net::UnixStream, path::PathBuf, time::Duration};

/// A firewall's reload takes several steps.
const SETTLED: Duration = Duration::from_millis(200);

/// Serves `LinkRequest::Switch`.
pub(crate) async fn serve(
    stream: &Async<UnixStream>,
    own: Address,
    host: String,
    switch: &SharedSwitch,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let _ = messages.send(Message::SwitchHeld(true)).await;
    let served = follow(stream, own, host, switch, messages).await;
    let _ = messages.send(Message::SwitchHeld(false)).await;
    served
}

async fn follow(
    mut stream: &Async<UnixStream>,
    own: Address,
    host: String,
    switch: &SharedSwitch,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let is_root = syscall::effective_uid() == 0;
    let open = move |switch: &mut Switch| {
        switch.descriptors(own, ports::own_address(&host)).map(|all| (LinkAnswer::Switch { has_tun: switch.has_tun() }, all))
    };
    let (answer, descriptors) = match if is_root { switch.with(open).await } else { Ok((LinkAnswer::Done, Vec::new())) } {
        Ok(opened) => opened,
        Err(error) => return frame::send(&mut stream, &LinkAnswer::Refused(error.to_string())).await,
    };
    frame::send(&mut stream, &answer).await?;
    for one in descriptors {
        descriptor::send(stream, one).await?;
    }
    while let Some(order) = frame::receive::<SwitchOrder>(&mut stream).await? {
        let seats = order.table.members.values().flat_map(|member| &member.seats);
        let seated = seats.filter(|seat| seat.node == order.node).map(|seat| seat.task).collect();
        match if is_root { switch.with(move |switch| switch.follow(&order)).await } else { Ok(()) } {
            Ok(()) => {
                frame::send(&mut stream, &LinkAnswer::Done).await?;
                let _ = messages.send(Message::Seated(seated)).await;
            }
            Err(error) => frame::send(&mut stream, &LinkAnswer::Refused(error.to_string())).await?,
        }
    }
    Ok(())
}

/// Checks the machine's rules for containers now, and whenever any of its nftables rules have changed. `folder`: the runner's.
///
/// # Errors
/// The kernel does not report such changes to this process.
pub(crate) async fn watch_firewall(switch: SharedSwitch, folder: PathBuf) -> io::Result<()> {
    const CHANGES_OF_NFTABLES: u32 = 1 << 6;
    let socket = net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(NETFILTER))?;
    net::bind(&socket, &SocketAddrNetlink::new(0, CHANGES_OF_NFTABLES))?;
    let socket = Async::new(socket)?;
    loop {
        let folder = folder.clone();
        if let Err(error) = switch.with(move |switch| switch.mend().and(reconnect(&folder))).await {
            log::warn!("cannot restore the rules for containers on this machine: {error}");
        }
        socket.readable().await?;
        async_io::Timer::after(SETTLED).await;
        while matches!(net::recv(&socket, &mut [0; 16], RecvFlags::empty()), Ok(_) | Err(Errno::NOBUFS)) {}
    }
}
