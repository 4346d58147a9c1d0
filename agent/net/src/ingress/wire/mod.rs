//! A connection to a visitor or a task, with or without TLS. It knows nothing of HTTP.

pub(super) mod buffer;
pub(super) mod events;

use buffer::{Buffer, PIECE_BYTES, piece_bytes};
use events::{Socket, now_ms, poll_with_timeout};
use rustix::net::{Shutdown, shutdown, sockopt};
use rustls::Connection;
use std::{
    cell::{Cell, RefCell},
    io::{self, BufRead, ErrorKind, Write},
    os::fd::OwnedFd,
    task::{Context, Poll, ready},
    time::Duration,
};

/// The maximum payload of a TLS record.
const RECORD_BYTES: usize = 16 * 1024;
/// How long `close` waits for the peer's next bytes, and how long it waits in total.
const LINGER_MS: u64 = 5_000;
const LINGER_MS_MAX: u64 = 30_000;

// Each read goes here first, so that a connection gets a buffer only as large as what has arrived.
thread_local!(static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) });

/// Frees the memory that was cached for later requests.
pub(super) fn shrink() {
    SCRATCH.take();
    buffer::shrink();
    events::shrink();
}

/// A socket with buffered input and output, and optionally TLS.
pub(super) struct WireStream {
    pub socket: Socket,
    /// Received plaintext that has not been consumed yet.
    pub input: RefCell<Buffer>,
    /// What `poll_flush` will send.
    pub output: RefCell<Buffer>,
    pub tls: Option<Box<RefCell<Connection>>>,
    /// Output that is ready for the socket, encrypted if TLS is on.
    ready_to_send: RefCell<Buffer>,
    /// Whether the peer has finished sending. As in nginx, TLS may close without `close_notify`,
    /// because many servers send none.
    has_ended: Cell<bool>,
    pub received_bytes: Cell<usize>,
    /// Set by `reset_when_closed`, so that `close` skips the orderly shutdown.
    is_broken: Cell<bool>,
}

impl WireStream {
    /// Wraps a connected socket, at first without TLS.
    ///
    /// # Errors
    /// The kernel cannot watch another socket.
    pub(super) fn new(file: OwnedFd) -> io::Result<WireStream> {
        let (input, output, sealed, has_ended, is_broken, received_bytes) = Default::default();
        Ok(WireStream {
            socket: Socket::new(file)?,
            input,
            output,
            tls: None,
            ready_to_send: sealed,
            has_ended,
            is_broken,
            received_bytes,
        })
    }

    /// Starts TLS. Any input that was already read is treated as the start of the handshake.
    ///
    /// # Errors
    /// That input is not valid TLS.
    pub(super) fn start_tls(&mut self, session: Connection) -> io::Result<()> {
        self.tls = Some(Box::new(RefCell::new(session)));
        self.receive(&self.input.take())
    }

    /// Exchanges TLS messages until the handshake is complete. Fails if the peer closes first.
    pub(super) fn poll_handshake(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_flush(cx))?;
            if self.tls.as_ref().is_none_or(|tls| !tls.borrow().is_handshaking()) {
                return Poll::Ready(Ok(()));
            }
            if self.has_ended.get() {
                return Poll::Ready(Err(ErrorKind::UnexpectedEof.into()));
            }
            // After an error, flush the TLS alert that tells the peer what was wrong.
            ready!(self.poll_read(cx)).inspect_err(|_| drop(self.poll_flush(cx)))?;
        }
    }

    /// Reads until `input` has grown. Returns `false` at the end of the stream.
    pub(super) fn poll_fill(&self, cx: &Context<'_>) -> Poll<io::Result<bool>> {
        let before = self.input.borrow().len();
        while !self.has_ended.get() {
            ready!(self.poll_read(cx))?;
            if self.input.borrow().len() > before {
                return Poll::Ready(Ok(true));
            }
        }
        Poll::Ready(Ok(false))
    }

    fn poll_read(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.resize(PIECE_BYTES[0], 0);
            let count = ready!(self.socket.poll_read(cx, &mut scratch[..piece_bytes()]))?;
            self.has_ended.set(count == 0);
            self.received_bytes.set(self.received_bytes.get() + count);
            Poll::Ready(self.receive(&scratch[..count]))
        })
    }

    /// Appends bytes from the socket to `input`, decrypting them if TLS is on.
    fn receive(&self, mut bytes: &[u8]) -> io::Result<()> {
        let mut input = self.input.borrow_mut();
        let Some(tls) = &self.tls else { return input.write_all(bytes) };

        let mut tls = tls.borrow_mut();
        while !bytes.is_empty() && tls.read_tls(&mut bytes)? > 0 {
            self.has_ended
                .set(tls.process_new_packets().map_err(io::Error::other)?.peer_has_closed());
            let mut reader = tls.reader();
            while let Ok(plain @ [_, ..]) = reader.fill_buf() {
                let count = plain.len();
                input.reserve(count + bytes.len());
                input.push(plain);
                reader.consume(count);
            }
        }
        Ok(())
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.output.borrow().len() + self.ready_to_send.borrow().len()
    }

    /// Sends all of `output`, encrypting it if TLS is on. Bytes that the socket does not accept yet
    /// stay in `ready_to_send` for the next call.
    pub(super) fn poll_flush(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut sealed = self.ready_to_send.borrow_mut();
        match &self.tls {
            Some(tls) => seal(&mut tls.borrow_mut(), &self.output.take(), &mut sealed)?,
            None => sealed.append(self.output.take()),
        }
        while !sealed.is_empty() {
            let count = ready!(self.socket.poll_write(cx, &sealed))?;
            sealed.skip(count);
        }
        Poll::Ready(Ok(()))
    }

    /// Makes the connection close with a TCP reset. If only the close marks the end of a body, a
    /// reset is the only way to signal that the body is incomplete.
    pub(super) fn reset_when_closed(&self) {
        self.is_broken.set(true);
        let _ = sockopt::set_socket_linger(&self.socket, Some(Duration::ZERO));
    }

    /// Shuts down the sending direction only. Call this after all output is sent.
    pub(super) fn close_output(&self, cx: &Context<'_>) {
        if let Some(tls) = &self.tls {
            tls.borrow_mut().send_close_notify();
            let _ = self.poll_flush(cx);
        }
        let _ = shutdown(&self.socket, Shutdown::Write);
    }

    /// Flushes the output and prepares to close. If the peer may still send, discards its input
    /// until the peer closes too (a lingering close). Closing a socket that still receives data
    /// sends a reset, and the peer would lose the end of its response (RFC 9112, 9.6).
    pub(super) async fn close(&self, may_still_send: bool) {
        if self.is_broken.get()
            || !matches!(
                poll_with_timeout(LINGER_MS_MAX, |cx| self.poll_flush(cx)).await,
                Some(Ok(()))
            )
        {
            return;
        }
        if let Some(tls) = &self.tls {
            tls.borrow_mut().send_close_notify();
            poll_with_timeout(LINGER_MS_MAX, |cx| self.poll_flush(cx)).await;
        }

        if !may_still_send {
            return;
        }
        let _ = shutdown(&self.socket, Shutdown::Write);
        let end_ms = now_ms() + LINGER_MS_MAX;
        while now_ms() < end_ms
            && matches!(poll_with_timeout(LINGER_MS, |cx| self.poll_fill(cx)).await, Some(Ok(true)))
        {
            self.input.take();
        }
    }
}

/// Encrypts `plain` into `sealed`, together with any pending TLS messages.
fn seal(tls: &mut Connection, plain: &[u8], sealed: &mut Buffer) -> io::Result<()> {
    sealed.reserve(plain.len());
    let mut records = plain.chunks(RECORD_BYTES);
    loop {
        while tls.wants_write() {
            tls.write_tls(sealed)?;
        }
        let Some(record) = records.next() else { return Ok(()) };
        tls.writer().write_all(record)?;
    }
}
