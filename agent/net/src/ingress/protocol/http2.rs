//! Adapts the crate `h2` to a `WireStream`, which is a buffered socket with optional TLS. Also
//! converts between h2's request and response heads and the proxy's own types.

use super::{
    fields::HeaderFields,
    head::{BodyLength, HeadError, RequestHead, ResponseHead, declared_length},
};
use crate::ingress::wire::{WireStream, buffer::piece_bytes};
use disco_model::base::limits::HEAD_LINES_MAX;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header::CONTENT_LENGTH};
use std::{
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The size of each HTTP/2 stream's send buffer. The next piece of a body is passed to h2 only when
/// fewer bytes than this are still unsent.
pub(crate) const UNSENT_BYTES: usize = 1024;
/// h2 counts 256 bytes for each small frame that waits, and closes the connection above this total.
/// A gRPC stream can have thousands of such frames in one window.
pub(crate) const SMALL_FRAMES_BYTES: usize = 4 << 20;

/// Lets h2 read and write a `WireStream`.
///
/// h2 flushes after nearly every frame, so `poll_flush` does nothing here and the frames are
/// batched. Whoever polls the connection must flush the wire afterwards.
pub(crate) struct H2Transport(pub Rc<WireStream>);

impl AsyncRead for H2Transport {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.input.borrow().is_empty() {
            ready!(self.0.poll_fill(cx))?;
        }
        let mut input = self.0.input.borrow_mut();
        let count = input.len().min(into.remaining());
        into.put_slice(&input[..count]);
        input.skip(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for H2Transport {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    /// Queues the bytes in the stream's output buffer. Flushes the buffer first if it would grow
    /// too large, so that a slow peer applies backpressure.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let count = parts.iter().map(|part| part.len()).sum();
        // The proxy reads bodies `piece_bytes()` at a time. Allow that much, and a small margin.
        let buffer_bytes_max = piece_bytes() + UNSENT_BYTES / 2;
        if self.0.unsent_bytes() + count > buffer_bytes_max {
            ready!(self.0.poll_flush(cx))?;
        }
        let mut output = self.0.output.borrow_mut();
        for part in parts {
            output.push(part);
        }
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_flush(cx)
    }
}

/// Converts h2's request head into a [`RequestHead`]. `has_ended` means that no body follows.
///
/// # Errors
/// The request has too many headers, or an invalid `Content-Length`.
pub(crate) fn read_request(
    parts: http::request::Parts,
    has_ended: bool,
) -> Result<RequestHead, HeadError> {
    if parts.headers.len() > HEAD_LINES_MAX {
        return Err(HeadError::TooLarge);
    }

    let fields = read_fields(&parts.headers);
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str()).to_owned();
    let mut request = RequestHead {
        method: parts.method,
        target,
        version: parts.version,
        length: length(&fields, has_ended)?,
        fields,
    };

    if let Some(authority) = parts.uri.authority() {
        request.set_authority(authority.as_str());
    }
    Ok(request)
}

/// Converts h2's response head into a [`ResponseHead`]. `has_ended` means that no body follows.
///
/// # Errors
/// The response has an invalid `Content-Length`.
pub(crate) fn read_response(
    parts: &http::response::Parts,
    has_ended: bool,
) -> Result<ResponseHead, HeadError> {
    let fields = read_fields(&parts.headers);
    Ok(ResponseHead {
        status: parts.status,
        reason: None,
        length: length(&fields, has_ended)?,
        fields,
    })
}

fn length(fields: &HeaderFields, has_ended: bool) -> Result<BodyLength, HeadError> {
    declared_length(fields).map(|length| {
        if length == BodyLength::Undeclared && !has_ended { BodyLength::Streamed } else { length }
    })
}

pub(super) fn read_fields(headers: &HeaderMap) -> HeaderFields {
    let mut fields = HeaderFields::default();
    headers.iter().for_each(|(name, value)| fields.add(name, value));
    fields
}

/// Converts a request head for h2. Returns `None` if HTTP/2 cannot carry its host or path.
pub(crate) fn write_request(request: &RequestHead, is_secure: bool) -> Option<http::Request<()>> {
    let target = request
        .target
        .replace('"', "%22")
        .replace('<', "%3C")
        .replace('>', "%3E")
        .replace('`', "%60");
    let uri = Uri::builder()
        .scheme(if is_secure { "https" } else { "http" })
        .authority(request.fields.get("host")?)
        .path_and_query(target);

    let mut written =
        http::Request::builder().method(&request.method).uri(uri.build().ok()?).body(()).ok()?;
    *written.headers_mut() = write_fields(&request.fields, request.length);
    written.headers_mut().remove("host");
    // gRPC servers require this header.
    written.headers_mut().insert("te", HeaderValue::from_static("trailers"));
    Some(written)
}

pub(super) fn write_response(answer: &ResponseHead) -> http::Response<()> {
    let mut written = http::Response::new(());
    (*written.status_mut(), *written.headers_mut()) =
        (answer.status, write_fields(&answer.fields, answer.length));
    written
}

/// Converts headers to h2's header map, and sets `Content-Length` if the length is known.
pub(super) fn write_fields(fields: &HeaderFields, length: BodyLength) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(fields.iter().count() + 1);
    // These conversions succeed for every header that the HTTP/1 parser has accepted.
    for (name, value) in fields.iter() {
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name), HeaderValue::from_bytes(value))
        {
            headers.append(name, value);
        }
    }
    if let BodyLength::Bytes(bytes) = length {
        headers.insert(CONTENT_LENGTH, bytes.into());
    }
    headers
}
