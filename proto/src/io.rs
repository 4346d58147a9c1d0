//! Connects smol's sockets, timers and executor to hyper.
//!
//! For a read, hyper passes a buffer that may be uninitialised, but `futures::AsyncRead` needs an
//! initialised buffer.
//! Existing adapters fill hyper's buffer with zeros on each poll, which costs a memset of kilobytes
//! per frame. This adapter reads into an initialised buffer of its own instead, and copies the
//! received bytes to hyper's buffer. A separate buffer for each connection would take memory for as
//! long as the connection lives. Since the buffer is needed only during a poll, all connections on
//! a thread share a single one.

use std::{
    cell::Cell,
    future::Future,
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker, ready},
    time::{Duration, Instant},
};

use futures_lite::{AsyncRead, AsyncWrite};

use crate::explain::{ConnectionFailure, explain};

/// By default, the payload of an HTTP/2 frame has at most this many bytes (RFC 9113, 4.2).
const SCRATCH_BYTES: usize = 16 * 1024;

thread_local! {
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The executor that connections and requests run on.
#[derive(Clone)]
pub struct Spawner(pub Arc<smol::Executor<'static>>);

impl<F> hyper::rt::Executor<F> for Spawner
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        self.0.spawn(future).detach();
    }
}

/// Reads at most `max_bytes` into this thread's shared buffer, passes the bytes to `consume`, and
/// returns their number. Sharing the buffer saves one allocation for each connection.
///
/// # Errors
/// Reading from the stream fails.
pub fn poll_read_scratch<S: AsyncRead + Unpin + ?Sized>(
    stream: &mut S,
    cx: &mut Context<'_>,
    max_bytes: usize,
    consume: impl FnOnce(&[u8]),
) -> Poll<io::Result<usize>> {
    // Move the buffer out of the cell instead of borrowing it. The stream's `poll_read` may call
    // this function again, and a second borrow would panic. With the buffer moved out, the inner
    // call just gets a new buffer.
    let mut scratch = SCRATCH.take();
    scratch.resize(SCRATCH_BYTES, 0);
    let read = Pin::new(stream).poll_read(cx, &mut scratch[..max_bytes.min(SCRATCH_BYTES)]);
    if let Poll::Ready(Ok(count)) = &read {
        consume(&scratch[..*count]);
    }
    SCRATCH.set(scratch);
    read
}

/// Adapts a futures-style stream to hyper's traits.
///
/// hyper tries to read each time that its task runs, which is several times for each request. After
/// a read has found no data, this adapter skips further reads until the stream reports new data,
/// because each attempt would cost a system call. If other code reads the stream too, the stream
/// must wake the reader that it replaces, as async-io's sockets do.
pub struct HyperIo<S> {
    stream: S,
    reader: Arc<WaitingReader>,
}

impl<S> HyperIo<S> {
    pub fn new(stream: S) -> HyperIo<S> {
        HyperIo { stream, reader: Arc::default() }
    }
}

/// The task that waits for a stream to become readable, if there is one. The stream is given this
/// as its waker, so a task that is still stored here has no new data to read.
#[derive(Default)]
struct WaitingReader(Mutex<Option<Waker>>);

impl WaitingReader {
    fn task(&self) -> MutexGuard<'_, Option<Waker>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for WaitingReader {
    fn wake(self: Arc<Self>) {
        let task = self.task().take();
        if let Some(task) = task {
            task.wake();
        }
    }
}

impl<S: AsyncRead + Unpin> hyper::rt::Read for HyperIo<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buf: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        // Store the task before reading, so that it is woken even if data arrives during the read.
        let was_waiting = self.reader.task().replace(cx.waker().clone()).is_some();
        if was_waiting {
            return Poll::Pending;
        }

        let waker = Waker::from(self.reader.clone());
        let cx = &mut Context::from_waker(&waker);
        let wanted = buf.remaining();
        let read =
            ready!(poll_read_scratch(&mut self.stream, cx, wanted, |bytes| buf.put_slice(bytes)));
        // The read has finished, so the task is not waiting, and the next call must read again.
        *self.reader.task() = None;
        Poll::Ready(read.map(drop).map_err(readable_error))
    }
}

impl<S: AsyncWrite + Unpin> hyper::rt::Write for HyperIo<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// Replaces a TLS error with readable text, because h2 keeps only the text of an error.
fn readable_error(error: io::Error) -> io::Error {
    match error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) {
        true => io::Error::new(error.kind(), explain(&error).to_string()),
        false => error,
    }
}

/// A stream that reports when the peer rejects our certificate. In TLS 1.3, that alert arrives after
/// the client's handshake, and h2 would pass on only its text.
pub(crate) struct RejectionWatch<S, F> {
    pub(crate) stream: S,
    pub(crate) report: F,
}

impl<S: AsyncRead + Unpin, F: Fn(ConnectionFailure) + Unpin> AsyncRead for RejectionWatch<S, F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        if let Err(error) = &read {
            let cause = explain(error);
            if cause.rejected.is_some() {
                (self.report)(cause);
            }
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin, F: Fn(ConnectionFailure) + Unpin> AsyncWrite
    for RejectionWatch<S, F>
{
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        if written.is_err() {
            // The peer has closed the connection, and its alert may still be unread.
            let _ = self.poll_read(cx, &mut [0]);
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// The timer that hyper uses.
#[derive(Clone, Copy)]
pub struct SmolTimer;

struct SmolSleep(async_io::Timer);

impl Future for SmolSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(cx).map(drop)
    }
}

impl hyper::rt::Sleep for SmolSleep {}

impl hyper::rt::Timer for SmolTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(SmolSleep(async_io::Timer::after(duration)))
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(SmolSleep(async_io::Timer::at(deadline)))
    }
}

/// Runs `future` for at most `limit`. Returns `None` on timeout.
pub async fn with_timeout<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    futures_lite::future::or(async { Some(future.await) }, async {
        async_io::Timer::after(limit).await;
        None
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::rt::{Read, ReadBuf};
    use smol::channel::{Receiver, unbounded};
    use std::{
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering::SeqCst},
    };

    /// A stream of the bytes that are sent into a channel. It counts the attempts to read it.
    struct CountedStream<'a> {
        bytes: Pin<&'a mut Receiver<u8>>,
        reads: usize,
    }

    impl AsyncRead for CountedStream<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            self.reads += 1;
            let byte = ready!(futures_lite::Stream::poll_next(self.bytes.as_mut(), cx));
            Poll::Ready(Ok(byte.map(|byte| buf[0] = byte).map_or(0, |()| 1)))
        }
    }

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    fn read(io: &mut HyperIo<CountedStream>, task: &Arc<WakeCount>) -> Poll<Vec<u8>> {
        let mut space = [0; 8];
        let mut buf = ReadBuf::new(&mut space);
        let waker = Waker::from(task.clone());
        ready!(Pin::new(io).poll_read(&mut Context::from_waker(&waker), buf.unfilled()))
            .expect("the stream does not fail");
        Poll::Ready(buf.filled().to_vec())
    }

    #[test]
    fn an_empty_stream_is_read_again_only_after_it_has_woken_the_newest_reader() {
        let (sender, bytes) = unbounded();
        let bytes = pin!(bytes);
        let mut io = HyperIo::new(CountedStream { bytes, reads: 0 });
        let (first, second) = (Arc::default(), Arc::default());
        assert!(read(&mut io, &first).is_pending() && read(&mut io, &second).is_pending());
        assert_eq!(io.stream.reads, 1);

        sender.try_send(1).and(sender.try_send(2)).expect("the channel is open");
        assert_eq!((first.0.load(SeqCst), second.0.load(SeqCst)), (0, 1));
        assert_eq!(read(&mut io, &second), Poll::Ready(vec![1]));
        assert_eq!(read(&mut io, &second), Poll::Ready(vec![2]));

        // The end of the stream wakes the reader too.
        assert!(read(&mut io, &second).is_pending());
        drop(sender);
        assert_eq!(second.0.load(SeqCst), 2);
        assert_eq!(read(&mut io, &second), Poll::Ready(vec![]));
    }
}
