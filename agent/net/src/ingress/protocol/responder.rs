//! The proxy's side of one HTTP request towards the visitor (the client outside the cluster): reads
//! the request body and writes the response, over HTTP/1 or HTTP/2.

use super::{
    body::{BodyPump, BodySink, BodySource},
    framing::Framing,
    head::{BodyLength, RequestHead, ResponseHead},
    http2,
};
use crate::ingress::wire::{WireStream, buffer::Buffer};
use h2::{RecvStream, server::SendResponse};
use http::{Method, StatusCode, Version};
use std::{
    rc::Rc,
    task::{Context, Poll},
    time::SystemTime,
};

pub(crate) struct Responder {
    channel: ResponseChannel,
    pub upload: BodySource,
    is_head_request: bool,
    /// The visitor sends the body only after `100 Continue`.
    expects_continue: bool,
    /// Whether a connection with HTTP/1 may carry another request.
    pub keep_alive: bool,
}

enum ResponseChannel {
    Http1(Rc<WireStream>, Version),
    Http2(SendResponse<Buffer>),
}

impl Responder {
    /// Creates the responder for an HTTP/1 request. `request` is `None` if the head was unreadable.
    pub(crate) fn http1(wire: &Rc<WireStream>, request: Option<&RequestHead>) -> Responder {
        let framing = request
            .map_or(Framing::UntilClosed, |request| request.length.framing(Framing::Length(0)));
        let version = request.map_or(Version::HTTP_11, |request| request.version);
        Responder::new(
            ResponseChannel::Http1(wire.clone(), version),
            BodySource::Http1(wire.clone(), framing),
            request,
        )
    }

    pub(crate) fn http2(
        stream: SendResponse<Buffer>,
        upload: RecvStream,
        request: Option<&RequestHead>,
    ) -> Responder {
        Responder::new(ResponseChannel::Http2(stream), BodySource::Http2(upload), request)
    }

    fn new(
        channel: ResponseChannel,
        upload: BodySource,
        request: Option<&RequestHead>,
    ) -> Responder {
        let expects_continue = |head: &RequestHead| {
            head.has_body()
                && head.version != Version::HTTP_10
                && head.fields.list_contains("expect", "100-continue")
        };
        Responder {
            channel,
            upload,
            is_head_request: request.is_some_and(|request| request.method == Method::HEAD),
            expects_continue: request.is_some_and(expects_continue),
            keep_alive: request.is_some_and(RequestHead::keeps_connection),
        }
    }

    /// Sends `100 Continue`, if the visitor is waiting for it before sending the body.
    pub(crate) async fn send_continue(&mut self) {
        if !std::mem::take(&mut self.expects_continue) {
            return;
        }

        // If this fails, so does the upload.
        match &mut self.channel {
            ResponseChannel::Http1(wire, _) => {
                ResponseHead::new(StatusCode::CONTINUE).write(&mut wire.output.borrow_mut());
                let _ = std::future::poll_fn(|cx| wire.poll_flush(cx)).await;
            }
            ResponseChannel::Http2(stream) => drop(stream.send_informational(
                http2::write_response(&ResponseHead::new(StatusCode::CONTINUE)),
            )),
        }
    }

    /// Waits until the visitor disconnects. For use before `begin_response`. An HTTP/1 upload in
    /// progress is not watched: it either still reaches the task or fails by itself.
    pub(crate) fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.channel {
            ResponseChannel::Http1(wire, _) if self.upload.has_ended() => wire.socket.poll_end(cx),
            ResponseChannel::Http1(..) => Poll::Pending,
            ResponseChannel::Http2(stream) => stream.poll_reset(cx).map(drop),
        }
    }

    /// Writes the response head, and returns the pump for the body, or `None` if the visitor has
    /// disconnected. After status 101, `upload` yields everything that the visitor still sends.
    pub(crate) fn begin_response(
        &mut self,
        mut response: ResponseHead,
        body: &BodySource,
    ) -> Option<BodyPump> {
        if response.fields.get("date").is_none() {
            response.fields.add("date", httpdate::fmt_http_date(SystemTime::now()));
        }
        if response.status == StatusCode::NO_CONTENT {
            response.length = BodyLength::Undeclared;
        }

        let may_have_body = response.may_have_body(self.is_head_request);
        let has_body = may_have_body && !body.has_ended();
        let (wire, version) = match &mut self.channel {
            ResponseChannel::Http1(wire, version) => (wire, *version),
            ResponseChannel::Http2(stream) => {
                let is_end_of_stream = !has_body;
                let sink = stream
                    .send_response(http2::write_response(&response), is_end_of_stream)
                    .ok()?;
                return Some(BodyPump::new(BodySink::Http2(sink), has_body));
            }
        };

        // HTTP/1: choose how the end of the body is marked, and whether the connection stays open.
        if response.status == StatusCode::SWITCHING_PROTOCOLS {
            response.length = BodyLength::Undeclared;
            self.upload = BodySource::Http1(wire.clone(), Framing::UntilClosed);
            self.keep_alive = false;
        } else {
            let is_body_empty = may_have_body && !has_body;
            if is_body_empty {
                response.length = BodyLength::Bytes(0);
            } else if !matches!(response.length, BodyLength::Bytes(_)) {
                // The length is unknown. Send chunks if possible, and otherwise declare no length.
                let uses_chunks = has_body && version == Version::HTTP_11;
                response.length =
                    if uses_chunks { BodyLength::Streamed } else { BodyLength::Undeclared };
            }

            // The connection can be reused only if the request was read completely, and closing is
            // not what marks the end of the response.
            let ends_by_closing = has_body && response.length == BodyLength::Undeclared;
            self.keep_alive &= self.upload.has_ended() && !ends_by_closing;
            if !self.keep_alive || version == Version::HTTP_10 {
                response
                    .fields
                    .add("connection", if self.keep_alive { "keep-alive" } else { "close" });
            }
        }

        response.write(&mut wire.output.borrow_mut());
        Some(BodyPump::new(BodySink::Http1(wire.clone(), response.length), has_body))
    }
}
