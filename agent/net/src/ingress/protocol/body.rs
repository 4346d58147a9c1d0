//! Streams a body from a source to a sink. The next piece is read only when the previous piece is
//! sent, so a slow reader slows the sender (backpressure).

use super::{
    fields::{HeaderFields, is_reserved},
    framing::{BodyPiece, Framing},
    gzip::Gzip,
    head::BodyLength,
    http2,
};
use crate::ingress::wire::{WireStream, buffer::Buffer};
use h2::{Reason, RecvStream, SendStream};
use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Write},
    mem,
    rc::Rc,
    task::{Context, Poll, ready},
};

pub(crate) enum BodySource {
    Http1(Rc<WireStream>, Framing),
    Http2(RecvStream),
    Text(Buffer),
    /// The pieces that have been read ahead from a source, and that source.
    ReadAhead(Box<(VecDeque<io::Result<BodyPiece>>, BodySource)>),
}

impl BodySource {
    pub(crate) fn has_ended(&self) -> bool {
        match self {
            BodySource::Http1(_, framing) => *framing == Framing::Length(0),
            BodySource::Http2(stream) => stream.is_end_stream(),
            BodySource::Text(text) => text.is_empty(),
            BodySource::ReadAhead(parts) => {
                let (pieces, rest) = &**parts;
                pieces.is_empty() && rest.has_ended()
            }
        }
    }

    /// Discards the part of the body that has arrived. If that was the whole body, the connection
    /// can carry another request.
    pub(crate) fn discard(&mut self) {
        match self {
            BodySource::Http1(wire, framing) => drop(framing.take(&mut wire.input.borrow_mut())),
            BodySource::ReadAhead(parts) => {
                let (pieces, rest) = &mut **parts;
                pieces.clear();
                rest.discard();
            }
            BodySource::Http2(_) | BodySource::Text(_) => {}
        }
    }

    /// Reads and discards the rest of the body.
    pub(crate) fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.has_ended() && matches!(ready!(self.poll_piece(cx)), Ok(BodyPiece::Data(_))) {}
        Poll::Ready(())
    }

    /// Reads the next piece of the body: some data, or its end with any trailers. Fails if the body
    /// is malformed or cut off.
    pub(super) fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<BodyPiece>> {
        match self {
            BodySource::Http1(wire, framing) => poll_http1_piece(cx, wire, framing),
            BodySource::Http2(stream) => poll_http2_piece(cx, stream),
            BodySource::Text(text) => Poll::Ready(Ok(BodyPiece::Data(mem::take(text)))),
            BodySource::ReadAhead(parts) => {
                let (buffered_pieces, rest) = &mut **parts;
                match buffered_pieces.pop_front() {
                    Some(piece) => Poll::Ready(piece),
                    None => rest.poll_piece(cx),
                }
            }
        }
    }
}

/// Reads from an HTTP/1 connection until `framing`, the body parser, yields the next piece.
fn poll_http1_piece(
    cx: &Context<'_>,
    wire: &WireStream,
    framing: &mut Framing,
) -> Poll<io::Result<BodyPiece>> {
    loop {
        if let Some(piece) = framing.take(&mut wire.input.borrow_mut())? {
            return Poll::Ready(Ok(piece));
        }
        let has_more_input = ready!(wire.poll_fill(cx))?;
        if !has_more_input {
            // A closed connection is a valid end only for a body that has no declared length.
            return Poll::Ready(match framing {
                Framing::UntilClosed => Ok(BodyPiece::End(HeaderFields::default())),
                _ => Err(ErrorKind::UnexpectedEof.into()),
            });
        }
    }
}

/// Reads the next data from an HTTP/2 stream, or its trailers once the data has ended.
fn poll_http2_piece(cx: &mut Context<'_>, stream: &mut RecvStream) -> Poll<io::Result<BodyPiece>> {
    if let Some(data) = ready!(stream.poll_data(cx)) {
        let data = data.map_err(io::Error::other)?;
        stream.flow_control().release_capacity(data.len()).map_err(io::Error::other)?;
        return Poll::Ready(Ok(BodyPiece::Data(Buffer::from_slice(&data))));
    }
    let trailers = ready!(stream.poll_trailers(cx)).map_err(io::Error::other)?;
    Poll::Ready(Ok(BodyPiece::End(http2::read_fields(&trailers.unwrap_or_default()))))
}

pub(crate) enum BodySink {
    /// A connection, and the declared length of the body minus the bytes already written.
    Http1(Rc<WireStream>, BodyLength),
    Http2(SendStream<Buffer>),
}

impl BodySink {
    fn poll_flush(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        if let BodySink::Http1(wire, _) = self { wire.poll_flush(cx) } else { Poll::Ready(Ok(())) }
    }

    /// Waits until the sink can accept another piece.
    fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let BodySink::Http2(stream) = self else { return self.poll_flush(cx) };
        // Reserve only one byte: other streams cannot use reserved capacity, however long this
        // stream's sender is silent.
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            ready!(stream.poll_capacity(cx))
                .ok_or(ErrorKind::BrokenPipe)?
                .map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Queues a piece of the body in the sink's framing. For the last piece, `end` holds the
    /// trailers.
    fn put(&mut self, data: Buffer, end: Option<HeaderFields>) -> io::Result<()> {
        match self {
            BodySink::Http1(wire, BodyLength::Streamed) => {
                let mut output = wire.output.borrow_mut();
                if !data.is_empty() {
                    write!(output, "{:x}\r\n", data.len())?;
                    output.push(&data).push(b"\r\n");
                }
                if let Some(trailers) = end {
                    trailers.write(output.push(b"0\r\n"));
                    output.push(b"\r\n");
                }
            }
            BodySink::Http1(wire, length) => {
                // Fail if the body turns out longer or shorter than its declared length.
                if let BodyLength::Bytes(remaining) = length {
                    let still_missing =
                        remaining.checked_sub(data.len() as u64).ok_or(ErrorKind::InvalidData)?;
                    if end.is_some() && still_missing > 0 {
                        return Err(ErrorKind::InvalidData.into());
                    }
                    *remaining = still_missing;
                }
                wire.output.borrow_mut().append(data);
            }
            BodySink::Http2(stream) => match end {
                Some(trailers) if trailers.bytes() > 0 => {
                    if !data.is_empty() {
                        stream.send_data(data, false).map_err(io::Error::other)?;
                    }
                    stream
                        .send_trailers(http2::write_fields(&trailers, BodyLength::Undeclared))
                        .map_err(io::Error::other)?;
                }
                end => stream.send_data(data, end.is_some()).map_err(io::Error::other)?,
            },
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyStage {
    Reading,
    Writing,
    WritingEnd,
    Done,
    SourceFailed,
    SinkFailed,
}

/// Moves one body from a source to a sink. The head must already be written to the sink.
pub(crate) struct BodyPump {
    sink: BodySink,
    pub gzip: Option<Box<Gzip>>,
    pub stage: BodyStage,
    pub sent_bytes: u64,
    /// The size limit. A longer body is aborted, and `sent_bytes` then exceeds this limit.
    pub bytes_max: u64,
}

impl BodyPump {
    pub(crate) fn new(sink: BodySink, has_body: bool) -> BodyPump {
        BodyPump {
            sink,
            gzip: None,
            stage: if has_body { BodyStage::Reading } else { BodyStage::WritingEnd },
            sent_bytes: 0,
            bytes_max: u64::MAX,
        }
    }

    /// Moves data until the body is complete or one side fails, and returns that final stage.
    /// Polling again returns the same stage.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut BodySource,
    ) -> Poll<BodyStage> {
        loop {
            // Each arm returns the next stage, or the sink's error.
            let next = match self.stage {
                BodyStage::Reading => match source.poll_piece(cx) {
                    Poll::Ready(Ok(BodyPiece::Data(data)))
                        if self.sent_bytes + data.len() as u64 > self.bytes_max =>
                    {
                        // The body is too large. Count the rejected piece, so that `sent_bytes`
                        // shows that the limit was exceeded.
                        self.sent_bytes += data.len() as u64;
                        Ok(self.abort(cx))
                    }
                    Poll::Ready(Ok(BodyPiece::Data(data))) => {
                        // `put` ends the body when it is given trailers. So pass empty ones with
                        // the last piece.
                        let trailers =
                            if source.has_ended() { Some(HeaderFields::default()) } else { None };
                        self.put(data, trailers)
                    }
                    Poll::Ready(Ok(BodyPiece::End(mut trailers))) => {
                        trailers.remove_hop_by_hop();
                        // Remove the headers that only a proxy may set, such as `X-Forwarded-For`,
                        // because some servers merge trailers into the headers. No sender counts as
                        // a trusted proxy here.
                        let is_from_proxy = false;
                        trailers.retain(|name| !is_reserved(name, is_from_proxy));
                        self.put(Buffer::default(), Some(trailers))
                    }
                    Poll::Ready(Err(_)) => Ok(self.abort(cx)),
                    // Flush, so that the head does not wait for the body.
                    Poll::Pending => match self.sink.poll_flush(cx) {
                        Poll::Ready(Err(error)) => Err(error),
                        _ => return Poll::Pending,
                    },
                },
                BodyStage::Writing => {
                    ready!(self.sink.poll_capacity(cx)).map(|()| BodyStage::Reading)
                }
                BodyStage::WritingEnd => ready!(self.sink.poll_flush(cx)).map(|()| BodyStage::Done),
                last => return Poll::Ready(last),
            };
            self.stage = next.unwrap_or(BodyStage::SinkFailed);
        }
    }

    /// Tells the receiver of a tunnel that nothing more will come.
    pub(crate) fn close_sink(&self, cx: &Context<'_>) {
        if let BodySink::Http1(wire, _) = &self.sink {
            wire.close_output(cx);
        }
    }

    /// Waits until the receiver of this body disconnects.
    ///
    /// With HTTP/1, the socket is watched only if `is_all_read` says that everything which the
    /// receiver has sent has been read. Until then, its upload may still be on its way although it
    /// has closed its side.
    pub(crate) fn poll_disconnected(
        &mut self,
        cx: &mut Context<'_>,
        is_all_read: bool,
    ) -> Poll<()> {
        match &mut self.sink {
            BodySink::Http1(wire, _) if is_all_read => wire.socket.poll_end(cx),
            BodySink::Http1(..) => Poll::Pending,
            BodySink::Http2(stream) => stream.poll_reset(cx).map(drop),
        }
    }

    /// Compresses a piece if needed, hands it to the sink, and returns the next stage.
    fn put(&mut self, mut data: Buffer, end: Option<HeaderFields>) -> io::Result<BodyStage> {
        if let Some(gzip) = &mut self.gzip {
            data = gzip.compress(&data, end.is_some())?;
        }
        self.sent_bytes += data.len() as u64;
        let next = if end.is_some() { BodyStage::WritingEnd } else { BodyStage::Writing };
        self.sink.put(data, end).map(|()| next)
    }

    /// Aborts the body, so that the receiver cannot mistake the part it got for the whole.
    fn abort(&mut self, cx: &Context<'_>) -> BodyStage {
        let _ = self.sink.poll_flush(cx);
        match &mut self.sink {
            BodySink::Http2(stream) => stream.send_reset(Reason::INTERNAL_ERROR),
            BodySink::Http1(wire, BodyLength::Undeclared) => wire.reset_when_closed(),
            BodySink::Http1(..) => {}
        }
        BodyStage::SourceFailed
    }
}
