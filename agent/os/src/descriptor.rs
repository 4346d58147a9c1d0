//! Passes an open file descriptor to another process of this node: SCM_RIGHTS in unix(7).

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use smol::Async;
use std::{
    io::{self, ErrorKind, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
};

/// Sends the descriptor, attached to a single byte of data.
///
/// # Errors
/// The other process is gone.
pub async fn send(through: &Async<UnixStream>, descriptor: impl AsFd) -> io::Result<()> {
    send_with(through, descriptor, &[]).await
}

/// Sends the descriptor attached to a single byte of data, followed by `bytes`. Everything is sent
/// in one system call, so several callers can share the connection.
///
/// # Errors
/// The other process is gone, or is not reading from the socket.
pub async fn send_with(
    through: &Async<UnixStream>,
    descriptor: impl AsFd,
    bytes: &[u8],
) -> io::Result<()> {
    let send = |stream: &UnixStream| {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [descriptor.as_fd()];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        Ok(sendmsg(
            stream,
            &[IoSlice::new(&[1]), IoSlice::new(bytes)],
            &mut control,
            SendFlags::NOSIGNAL,
        )?)
    };
    // The kernel sends a short message either completely or not at all.
    match through.write_with(send).await? {
        sent if sent == 1 + bytes.len() => Ok(()),
        _ => Err(ErrorKind::WriteZero.into()),
    }
}

/// Receives a file descriptor that [`send`] has sent over this Unix socket.
///
/// # Errors
/// The other process is gone, or has sent no descriptor.
pub async fn receive(through: &Async<UnixStream>) -> io::Result<OwnedFd> {
    let receive = |stream: &UnixStream| {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(stream, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let descriptors = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        descriptors.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    };
    through.read_with(receive).await
}
