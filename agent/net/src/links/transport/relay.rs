//! Copies bytes between two sockets, or between a socket and a carrier (a TLS connection to another
//! node).
//!
//! After each chunk of 16 KiB, the relay stops reading until the receiver can accept more. Pending
//! bytes therefore stay in the kernel's buffers, and a slow receiver costs this process at most one
//! chunk of memory.

use super::{
    buffers::{Buffers, CHUNK_BYTES, write_now},
    carrier::{Carrier, tolerate_paused_reader},
};
use crate::links::messages::FrameKind;
use futures_lite::{
    AsyncWriteExt,
    future::{or, try_zip, yield_now},
};
use rustix::event::{PollFd, PollFlags, poll};
use smol::Async;
use std::{
    cell::RefCell,
    io::{self, ErrorKind, Read},
    net::{Shutdown, TcpStream},
};

/// After this many pieces, other connections get their turn.
const CHUNKS_PER_YIELD: u32 = 8;

/// Counts what one direction has copied, to decide when to wait for the receiver and when to yield.
/// The receiver is checked only after a full chunk, which saves a system call for each small
/// message.
#[derive(Default)]
struct Backpressure {
    chunks_since_yield: u32,
    unchecked_bytes: usize,
}

impl Backpressure {
    /// Records that `count` bytes were written to `to`. After each full chunk, waits until `to` can
    /// accept another one, and after several chunks, also lets other connections run.
    async fn wait_after_write(&mut self, count: usize, to: &Async<TcpStream>) -> io::Result<()> {
        self.unchecked_bytes += count;
        if self.unchecked_bytes < CHUNK_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        self.chunks_since_yield = (self.chunks_since_yield + 1) % CHUNKS_PER_YIELD;
        wait_until_writable(to).await?;
        if self.chunks_since_yield == 0 {
            yield_now().await;
        }
        Ok(())
    }
}

/// Copies in both directions until both sides have finished sending.
///
/// # Errors
/// One side is broken.
pub(crate) async fn between_sockets(
    buffers: &RefCell<Buffers>,
    first: &Async<TcpStream>,
    second: &Async<TcpStream>,
) -> io::Result<()> {
    try_zip(copy(buffers, first, second), copy(buffers, second, first)).await.map(drop)
}

/// Copies one direction, and passes on the end of the stream.
async fn copy(
    buffers: &RefCell<Buffers>,
    from: &Async<TcpStream>,
    to: &Async<TcpStream>,
) -> io::Result<()> {
    let mut backpressure = Backpressure::default();
    loop {
        // Move one chunk with splice(2). `count` bytes were read, and `unsent` has those of them
        // that `to` could not accept yet.
        let (count, unsent) =
            from.read_with(|socket| buffers.borrow_mut().splice(socket, to.get_ref())).await?;
        if count == 0 {
            return shutdown_write(to);
        }
        (&*to).write_all(&unsent).await?;
        drop(unsent);
        backpressure.wait_after_write(count, to).await?;
        // After a short read, `from` is empty. Wait for more data, to save a read that finds
        // nothing.
        wait_after_short_read(count, from).await?;
    }
}

/// Copies in both directions until both sides have finished sending. The carrier can then be reused
/// for another connection.
///
/// # Errors
/// The socket or the carrier is broken.
pub(crate) async fn over_carrier(
    buffers: &RefCell<Buffers>,
    socket: &Async<TcpStream>,
    carrier: &Carrier,
) -> io::Result<()> {
    let both = async {
        try_zip(into_carrier(buffers, socket, carrier), out_of_carrier(buffers, carrier, socket))
            .await
            .map(drop)
    };
    or(both, tolerate_paused_reader(&carrier.socket)).await
}

/// Sends the socket's bytes as `Data` messages, and the end of its stream as `End`.
async fn into_carrier(
    buffers: &RefCell<Buffers>,
    from: &Async<TcpStream>,
    carrier: &Carrier,
) -> io::Result<()> {
    let mut backpressure = Backpressure::default();
    loop {
        let step = |mut socket: &TcpStream| {
            let Buffers { plain, ciphertext_buffer, .. } = &mut *buffers.borrow_mut();
            // The first byte of a message is its kind, so read the data behind that byte.
            let count = socket.read(&mut plain[1..])?;
            let kind = if count == 0 { FrameKind::End } else { FrameKind::Data };
            plain[0] = kind as u8;
            carrier.send(&plain[..=count], ciphertext_buffer)?;
            Ok(count)
        };
        let count = from.read_with(step).await?;
        carrier.flush().await?;
        if count == 0 {
            return Ok(());
        }

        backpressure.wait_after_write(count, &carrier.socket).await?;
        wait_after_short_read(count, from).await?;
    }
}

/// Writes the carrier's `Data` messages to the socket, until `End` arrives.
async fn out_of_carrier(
    buffers: &RefCell<Buffers>,
    carrier: &Carrier,
    to: &Async<TcpStream>,
) -> io::Result<()> {
    let mut unsent = Vec::new();
    let mut backpressure = Backpressure::default();
    loop {
        let mut count = 0;
        // The callback cannot wait, so it collects in `unsent` what the socket does not accept at
        // once. It returns whether the stream has ended.
        let has_ended = carrier
            .receive(buffers, |kind, bytes| match kind {
                FrameKind::Data => {
                    count += bytes.len();
                    if unsent.is_empty() {
                        unsent = write_now(to.get_ref(), bytes)?;
                    } else {
                        unsent.extend_from_slice(bytes);
                    }
                    Ok(false)
                }
                FrameKind::End => Ok(true),
                _ => Err(ErrorKind::InvalidData.into()),
            })
            .await?;

        if !unsent.is_empty() {
            (&*to).write_all(&std::mem::take(&mut unsent)).await?;
        }
        if has_ended {
            return shutdown_write(to);
        }
        backpressure.wait_after_write(count, to).await?;
    }
}

/// Waits until `from` is readable, if the last read was short. Another read would find nothing.
async fn wait_after_short_read(count: usize, from: &Async<TcpStream>) -> io::Result<()> {
    if count < CHUNK_BYTES { from.readable().await } else { Ok(()) }
}

/// Waits until the socket can take a whole piece at once. The kernel reports a socket as writable
/// when a third of its buffer is free (`sk_stream_is_writeable`), which is more than one piece.
async fn wait_until_writable(socket: &Async<TcpStream>) -> io::Result<()> {
    let zero = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
    if poll(&mut [PollFd::new(socket, PollFlags::OUT)], Some(&zero))? == 0 {
        socket.writable().await?;
    }
    Ok(())
}

/// Tells the socket's other side that no more bytes follow.
fn shutdown_write(socket: &Async<TcpStream>) -> io::Result<()> {
    match socket.get_ref().shutdown(Shutdown::Write) {
        // The other side has closed the whole connection already.
        Err(error) if error.kind() == ErrorKind::NotConnected => Ok(()),
        done => done,
    }
}
