//! Reads the requests from a visitor's connection, and decides when to close the connection.

use super::{
    capacity::{OptionalBuffer, ResourceCost},
    protocol::{
        head::{HeadError, HeadScanner, RequestHead},
        http2,
        http2::{Frames, SMALL_FRAMES_BYTES, UNSENT_BYTES},
        responder::Responder,
    },
    proxy::ConnectionContext,
    reply::Reply,
    wire::{
        WireStream,
        buffer::Buffer,
        events::{DeadlineTimer, now_ms, within},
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
const HEAD_MS: u64 = 30_000;
/// How long a connection may be idle. A proxy in front gets longer, because the proxy must close
/// first, or it may send a request just as we close. AWS's load balancers close after 60 s,
/// Cloudflare after 900 s.
pub(super) const IDLE_MS: u64 = 75_000;
const IDLE_MS_OF_PROXY: u64 = 960_000;
const IDLE_MS_WHEN_RETIRED: u64 = 30_000;
const IDLE_MS_WHEN_CROWDED: u64 = 5_000;
/// How long requests may still arrive after GOAWAY, and the rest of an upload after its answer.
const FAREWELL_MS: u64 = 2_000;
/// A connection's price includes a head of this size.
const SMALL_HEAD_BYTES: usize = 4096;
/// Less than the connection's wide window, so that one stream cannot block the others.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// A connection gets the wide window once this much has arrived since its last request with a body.
const SMALL_UPLOAD_BYTES: usize = 32 << 10;

/// Returns how long this connection may be idle before it is closed.
fn idle_ms(front: &ConnectionContext, was_answered: bool) -> u64 {
    match () {
        () if was_answered && front.shared.room().is_crowded() => IDLE_MS_WHEN_CROWDED,
        () if front.shared.is_retired.get() => IDLE_MS_WHEN_RETIRED,
        () if front.peer.is_proxy => IDLE_MS_OF_PROXY,
        () => IDLE_MS,
    }
}

/// Answers the requests on an HTTP/1 connection one after another, then closes the connection.
pub(super) async fn serve_http1(front: &ConnectionContext, wire: &Rc<WireStream>) {
    let mut was_answered = false;
    while let Some(request) = next_request(front, wire, was_answered).await {
        let mut visitor = Responder::http1(wire, request.as_ref().ok());
        answer(front, request, &mut visitor).await;
        if !visitor.stays {
            let may_still_send = !visitor.upload.has_ended() || !wire.input.borrow().is_empty();
            return wire.close(may_still_send).await;
        }
        was_answered = true;
    }
    wire.close(false).await;
}

/// Reads the head of the next HTTP/1 request. Returns `None` if the visitor has disconnected or
/// timed out, or if there is no capacity for a large head.
async fn next_request(
    front: &ConnectionContext,
    wire: &WireStream,
    was_answered: bool,
) -> Option<Result<RequestHead, HeadError>> {
    let idle_since_ms = now_ms();
    let mut begun_ms = None;
    let mut large_head = None;
    let mut arrival = HeadScanner::default();
    let mut alarm = DeadlineTimer::default();

    poll_fn(|cx| {
        loop {
            if let Some(request) = arrival.request(&mut wire.input.borrow_mut()).transpose() {
                return Poll::Ready(Some(request));
            }
            match wire.poll_fill(cx) {
                Poll::Ready(Ok(true)) => {}
                Poll::Ready(_) => return Poll::Ready(None),
                Poll::Pending => break,
            }
        }

        // A large head needs a reservation of its own.
        let arrived = wire.input.borrow().len();
        if arrived > SMALL_HEAD_BYTES
            && large_head
                .get_or_insert_with(|| {
                    front.shared.connect(ResourceCost::WINDOW, front.peer.address)
                })
                .is_none()
        {
            return Poll::Ready(None);
        }

        let end_ms = if arrived > 0 {
            *begun_ms.get_or_insert_with(now_ms) + HEAD_MS
        } else {
            idle_since_ms + idle_ms(front, was_answered)
        };
        alarm.poll(cx, end_ms).map(|()| None)
    })
    .await
}

/// Serves an HTTP/2 connection until it closes. Each request runs in an async task of its own.
pub(super) async fn serve_http2(front: &Rc<ConnectionContext>, wire: &Rc<WireStream>) {
    front.ticket.borrow_mut().raise(ResourceCost::HTTP2);
    let Some(mut connection) = Box::pin(begin_http2(wire)).await else { return };

    let mut alarm = DeadlineTimer::default();
    let mut idle_since_ms = None;
    let mut was_answered = false;
    let mut has_said_goodbye = false;
    let mut upload_begin = None;
    let mut wide_window = None;
    let mut is_blocked = false;
    let mut unsent_heads = Vec::new();

    poll_fn(|cx| {
        loop {
            // Start the requests that have arrived.
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some(Ok((request, stream))) = accepted else { return Poll::Ready(()) };
                let (head, upload) = request.into_parts();
                let request = http2::read_request(head, upload.is_end_stream());
                if !upload.is_end_stream() {
                    upload_begin = Some(wire.received_bytes.get());
                }

                // While the output is blocked, reserve memory for long targets: a redirect repeats
                // the target, and h2 keeps the unsent head after the request has finished.
                if is_blocked
                    && let Ok(request) = &request
                    && request.target.len() > UNSENT_BYTES
                {
                    let Some(ticket) = front
                        .shared
                        .connect(ResourceCost::of(request.target.len()), front.peer.address)
                    else {
                        return Poll::Ready(());
                    };
                    unsent_heads.push(ticket);
                }

                let own = front.clone();
                let mut visitor = Responder::http2(stream, upload, request.as_ref().ok());
                let serve = async move {
                    answer(&own, request, &mut visitor).await;
                    // Dropping an unfinished upload resets the stream, and curl loses an answer
                    // that arrives together with the reset.
                    within(FAREWELL_MS, |cx| visitor.upload.poll_drain(cx)).await;
                };
                front.shared.executor.spawn(serve).detach();
                (was_answered, idle_since_ms) = (true, None);
            }

            // Widen the flow-control window for a large upload.
            if wide_window.is_none()
                && upload_begin
                    .is_some_and(|begin| wire.received_bytes.get() > begin + SMALL_UPLOAD_BYTES)
            {
                // h2 wakes this async task to announce the new window.
                wide_window =
                    front.shared.room().comfort(OptionalBuffer::WideWindow).inspect(|_| {
                        connection.set_target_window_size(OptionalBuffer::WideWindow.bytes() as u32)
                    });
            }

            is_blocked = match wire.poll_flush(cx) {
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                flushed => flushed.is_pending(),
            };
            if !is_blocked {
                unsent_heads.clear();
            }

            // A visitor who reads slowly is alive, so the connection is not idle while bytes wait.
            let is_busy = is_blocked || connection.has_streams();
            if !is_busy {
                upload_begin = None;
            }
            idle_since_ms = (!is_busy).then(|| idle_since_ms.unwrap_or_else(now_ms));
            let end_ms = |wait_ms| idle_since_ms.map_or(u64::MAX, |since_ms| since_ms + wait_ms);

            // Send GOAWAY if the connection must close or has been idle for too long. Then wait
            // briefly for requests that are still on their way.
            if has_said_goodbye {
                return alarm.poll(cx, end_ms(FAREWELL_MS));
            }
            if !front.is_leaving() {
                // A window cannot shrink again. Close such a connection early, to free the memory
                // for the next upload.
                ready!(alarm.poll(
                    cx,
                    end_ms(if wide_window.is_some() {
                        IDLE_MS_WHEN_CROWDED
                    } else {
                        idle_ms(front, was_answered)
                    })
                ));
            }

            // GOAWAY tells the visitor which requests were accepted, so it can resend the others.
            connection.graceful_shutdown();
            (has_said_goodbye, idle_since_ms) = (true, None);
        }
    })
    .await;

    drop(connection);
    wire.close(true).await;
}

/// Performs the HTTP/2 handshake. Returns `None` if it fails or times out.
async fn begin_http2(wire: &Rc<WireStream>) -> Option<h2::server::Connection<Frames, Buffer>> {
    let mut handshake = h2::server::Builder::new()
        .max_concurrent_streams(REQUESTS_PER_VISITOR_MAX)
        // A browser that leaves a page cancels all its requests at once.
        .max_pending_accept_reset_streams(REQUESTS_PER_VISITOR_MAX as usize)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .max_send_buffer_size(UNSENT_BYTES)
        .data_frame_budget(SMALL_FRAMES_BYTES)
        .handshake(Frames(wire.clone()));

    let begun = within(HEAD_MS, |cx| {
        let begun = handshake.poll(cx);
        // If this fails, so does the next read.
        let _ = wire.poll_flush(cx);
        begun
    });
    begun.await?.ok()
}

/// Answers a request, or sends an error response if its head was invalid.
async fn answer(
    front: &ConnectionContext,
    request: Result<RequestHead, HeadError>,
    visitor: &mut Responder,
) {
    match request {
        Ok(request) => front.answer(request, visitor).await,
        Err(flaw) => Reply::of_flaw(flaw).send(visitor).await,
    }
}
