//! Reads the HTTP requests from the connection of a visitor (a client outside the cluster), and
//! decides when to close the connection. Memory that a connection needs is first reserved with a
//! permit, so that the node cannot be overloaded.

use super::{
    capacity::{CapacityPermit, OptionalBuffer, ResourceCost},
    protocol::{
        head::{HeadError, HeadScanner, RequestHead},
        http2,
        http2::{H2Transport, SMALL_FRAMES_BYTES, UNSENT_BYTES},
        responder::Responder,
    },
    proxy::ConnectionContext,
    reply::Reply,
    wire::{
        WireStream,
        buffer::Buffer,
        events::{DeadlineTimer, now_ms, poll_with_timeout},
    },
};
use disco_model::base::limits::{HEAD_BYTES_MAX, REQUESTS_PER_VISITOR_MAX};
use futures_lite::FutureExt;
use std::{
    future::poll_fn,
    rc::Rc,
    task::{Poll, ready},
};

/// The time for a request's head, from its first byte on.
const HEAD_TIMEOUT_MS: u64 = 30_000;
/// How long a connection may be idle. A connection from a trusted proxy gets longer, because that
/// proxy must be the one to close it: otherwise it may send a request just as this process closes.
/// AWS's load balancers close after 60 s, Cloudflare after 900 s.
pub(super) const IDLE_MS: u64 = 75_000;
const IDLE_MS_OF_PROXY: u64 = 960_000;
const IDLE_MS_WHEN_RETIRED: u64 = 30_000;
const IDLE_MS_WHEN_NEARLY_FULL: u64 = 5_000;
/// With HTTP/2, how long to wait for further requests after sending GOAWAY, and for the rest of an
/// upload after its response has been sent.
const GRACE_PERIOD_MS: u64 = 2_000;
/// The memory that is reserved for each connection covers a request head of up to this size.
const SMALL_HEAD_BYTES: usize = 4096;
/// The HTTP/2 flow-control window of one stream. It is smaller than the widened window of the whole
/// connection (`OptionalBuffer::WideWindow`), so that one stream cannot block the others.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// An HTTP/2 connection's flow-control window is widened once this much has arrived since its
/// latest request with a body began.
const SMALL_UPLOAD_BYTES: usize = 32 << 10;

/// Returns how long this connection may be idle before it is closed.
fn idle_timeout_ms(context: &ConnectionContext, was_answered: bool) -> u64 {
    if was_answered && context.shared.capacity().is_nearly_full() {
        IDLE_MS_WHEN_NEARLY_FULL
    } else if context.shared.is_retired.get() {
        IDLE_MS_WHEN_RETIRED
    } else if context.peer.is_proxy {
        IDLE_MS_OF_PROXY
    } else {
        IDLE_MS
    }
}

/// Answers the requests on an HTTP/1 connection one after another, then closes the connection.
pub(super) async fn serve_http1(context: &ConnectionContext, wire: &Rc<WireStream>) {
    let mut was_answered = false;
    while let Some(request) = next_request(context, wire, was_answered).await {
        let mut visitor = Responder::http1(wire, request.as_ref().ok());
        answer(context, request, &mut visitor).await;
        if !visitor.keep_alive {
            let may_still_send = !visitor.upload.has_ended() || !wire.input.borrow().is_empty();
            return wire.close(may_still_send).await;
        }
        was_answered = true;
    }
    let may_still_send = false;
    wire.close(may_still_send).await;
}

/// Reads the head of the next HTTP/1 request. Returns `None` if the visitor has disconnected or
/// timed out, or if there is no capacity for a large head.
///
/// `was_answered` says that the connection has served a request before. Such a connection gets a
/// shorter idle timeout while the node is short of capacity.
async fn next_request(
    context: &ConnectionContext,
    wire: &WireStream,
    was_answered: bool,
) -> Option<Result<RequestHead, HeadError>> {
    let idle_since_ms = now_ms();
    let mut first_byte_ms = None;
    let mut large_head_permit = None;
    let mut scanner = HeadScanner::default();
    let mut timer = DeadlineTimer::default();

    poll_fn(|cx| {
        loop {
            if let Some(request) = scanner.take_request(&mut wire.input.borrow_mut()).transpose() {
                return Poll::Ready(Some(request));
            }
            // Read more input. `true` means that bytes have arrived, and `false` that the visitor
            // has closed the connection.
            match wire.poll_fill(cx) {
                Poll::Ready(Ok(true)) => {}
                Poll::Ready(_) => return Poll::Ready(None),
                Poll::Pending => break,
            }
        }

        // A large head must reserve its memory. `WINDOW` is 64 KiB, enough for the largest head.
        let buffered_bytes = wire.input.borrow().len();
        if buffered_bytes > SMALL_HEAD_BYTES && large_head_permit.is_none() {
            large_head_permit =
                context.shared.reserve_capacity(ResourceCost::WINDOW, context.peer.address);
            if large_head_permit.is_none() {
                return Poll::Ready(None);
            }
        }

        // The head's timeout runs from its first byte. Until then, the idle timeout applies.
        let deadline_ms = if buffered_bytes > 0 {
            *first_byte_ms.get_or_insert_with(now_ms) + HEAD_TIMEOUT_MS
        } else {
            idle_since_ms + idle_timeout_ms(context, was_answered)
        };
        timer.poll(cx, deadline_ms).map(|()| None)
    })
    .await
}

/// The extra memory that an HTTP/2 connection reserves for large uploads and unsent responses.
#[derive(Default)]
struct Http2Memory {
    /// Whether the socket has not accepted all output yet.
    is_output_blocked: bool,
    unsent_head_permits: Vec<CapacityPermit>,
    /// How many bytes the connection had received when its latest upload began.
    received_before_upload: Option<usize>,
    wide_window: Option<CapacityPermit>,
}

impl Http2Memory {
    /// While the output is blocked, reserves memory for the response to a request with a long
    /// target (URL). A redirect repeats the target, and h2 keeps the unsent head after the request
    /// has finished. Returns false if the node lacks the memory.
    fn try_reserve_head(&mut self, context: &ConnectionContext, target_bytes: usize) -> bool {
        if !self.is_output_blocked || target_bytes <= UNSENT_BYTES {
            return true;
        }
        let cost = ResourceCost::from_bytes(target_bytes);
        let Some(permit) = context.shared.reserve_capacity(cost, context.peer.address) else {
            return false;
        };
        self.unsent_head_permits.push(permit);
        true
    }

    /// Reserves memory for a wider flow-control window once an upload has turned out to be large.
    /// Returns true if the caller must widen the window now.
    fn try_reserve_wide_window(&mut self, context: &ConnectionContext, wire: &WireStream) -> bool {
        let Some(received_before) = self.received_before_upload else { return false };
        let is_large = wire.received_bytes.get() > received_before + SMALL_UPLOAD_BYTES;
        if self.wide_window.is_some() || !is_large {
            return false;
        }
        self.wide_window =
            context.shared.capacity().reserve_optional_buffer(OptionalBuffer::WideWindow);
        self.wide_window.is_some()
    }

    /// Records the result of a flush. Once all output is sent, frees the memory for unsent heads.
    fn set_output_blocked(&mut self, is_blocked: bool) {
        self.is_output_blocked = is_blocked;
        if !is_blocked {
            self.unsent_head_permits.clear();
        }
    }
}

/// Serves an HTTP/2 connection until it closes. Each request runs in an async task of its own.
pub(super) async fn serve_http2(context: &Rc<ConnectionContext>, wire: &Rc<WireStream>) {
    context.permit.borrow_mut().increase(ResourceCost::HTTP2);
    let Some(mut connection) = Box::pin(begin_http2(wire)).await else { return };

    let mut timer = DeadlineTimer::default();
    let mut idle_since_ms = None;
    let mut was_answered = false;
    let mut has_sent_goaway = false;
    let mut memory = Http2Memory::default();

    poll_fn(|cx| {
        loop {
            // Start the requests that have arrived.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some(Ok((request, stream))) = accepted else { return Poll::Ready(()) };
                let (head, upload) = request.into_parts();
                let request = http2::read_request(head, upload.is_end_stream());
                if !upload.is_end_stream() {
                    memory.received_before_upload = Some(wire.received_bytes.get());
                }

                if let Ok(request) = &request
                    && !memory.try_reserve_head(context, request.target.len())
                {
                    return Poll::Ready(());
                }

                let visitor = Responder::http2(stream, upload, request.as_ref().ok());
                spawn_http2_request(context, request, visitor);
                was_answered = true;
                idle_since_ms = None;
            }

            if memory.try_reserve_wide_window(context, wire) {
                // h2 wakes this async task to announce the new window.
                connection.set_target_window_size(OptionalBuffer::WideWindow.bytes() as u32);
            }

            match wire.poll_flush(cx) {
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                flushed => memory.set_output_blocked(flushed.is_pending()),
            }

            // A visitor who reads slowly is alive, so the connection is not idle while bytes wait.
            if memory.is_output_blocked || connection.has_streams() {
                idle_since_ms = None;
            } else {
                memory.received_before_upload = None;
                idle_since_ms.get_or_insert_with(now_ms);
            }
            let deadline_ms =
                |wait_ms| idle_since_ms.map_or(u64::MAX, |since_ms| since_ms + wait_ms);

            // Send GOAWAY if the connection must close or has been idle for too long. Then wait
            // briefly for requests that are still on their way.
            if has_sent_goaway {
                return timer.poll(cx, deadline_ms(GRACE_PERIOD_MS));
            }
            if !context.should_close() {
                // A widened flow-control window cannot shrink again. So close a connection that has
                // one early, to free its memory for the next upload.
                let timeout_ms = if memory.wide_window.is_some() {
                    IDLE_MS_WHEN_NEARLY_FULL
                } else {
                    idle_timeout_ms(context, was_answered)
                };
                ready!(timer.poll(cx, deadline_ms(timeout_ms)));
            }

            // GOAWAY tells the visitor which requests were accepted, so it can resend the others.
            connection.graceful_shutdown();
            has_sent_goaway = true;
            idle_since_ms = None;
        }
    })
    .await;

    drop(connection);
    let may_still_send = true;
    wire.close(may_still_send).await;
}

/// Answers one HTTP/2 request in an async task of its own.
fn spawn_http2_request(
    context: &Rc<ConnectionContext>,
    request: Result<RequestHead, HeadError>,
    mut visitor: Responder,
) {
    let request_context = context.clone();
    let serve = async move {
        answer(&request_context, request, &mut visitor).await;
        // Drain the rest of the upload. Dropping it would reset the stream, and curl loses a
        // response that arrives together with the reset.
        poll_with_timeout(GRACE_PERIOD_MS, |cx| visitor.upload.poll_drain(cx)).await;
    };
    context.shared.executor.spawn(serve).detach();
}

/// Performs the HTTP/2 handshake. Returns `None` if it fails or times out.
async fn begin_http2(wire: &Rc<WireStream>) -> Option<h2::server::Connection<H2Transport, Buffer>> {
    let mut handshake = h2::server::Builder::new()
        .max_concurrent_streams(REQUESTS_PER_VISITOR_MAX)
        // A browser that leaves a page cancels all its requests at once.
        .max_pending_accept_reset_streams(REQUESTS_PER_VISITOR_MAX as usize)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .max_send_buffer_size(UNSENT_BYTES)
        .data_frame_budget(SMALL_FRAMES_BYTES)
        .handshake(H2Transport(wire.clone()));

    let result = poll_with_timeout(HEAD_TIMEOUT_MS, |cx| {
        let result = handshake.poll(cx);
        // If this fails, so does the next read.
        let _ = wire.poll_flush(cx);
        result
    });
    result.await?.ok()
}

/// Answers a request, or sends an error response if its head was invalid.
async fn answer(
    context: &ConnectionContext,
    request: Result<RequestHead, HeadError>,
    visitor: &mut Responder,
) {
    match request {
        Ok(request) => context.answer(request, visitor).await,
        Err(error) => Reply::for_invalid_head(error).send(visitor).await,
    }
}
