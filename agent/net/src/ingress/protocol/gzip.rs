//! Compresses answers, piece by piece.

use super::{
    fields::HeaderFields,
    head::{BodyLength, ResponseHead},
};
use crate::ingress::wire::buffer::Buffer;
use flate2::{Compression, write::GzEncoder};
use http::StatusCode;
use std::{
    io::{self, Write},
    mem,
};

/// A shorter response is not compressed, because it fits into one packet anyway.
const BYTES_MIN: u64 = 1024;
/// A low compression level: one thread serves all visitors, and higher levels take much more time
/// for little gain.
const LEVEL: u32 = 2;

/// Returns whether the request's `Accept-Encoding` allows gzip.
pub(crate) fn is_accepted(request: &HeaderFields) -> bool {
    request.list_items("accept-encoding").any(|item| {
        let mut parts = item.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let is_zero = |part: &[u8]| {
            part.strip_prefix(b"q=")
                .is_some_and(|weight| weight.iter().all(|byte| b"0.".contains(byte)))
        };
        parts.next().is_some_and(|name| name.eq_ignore_ascii_case(b"gzip")) && !parts.any(is_zero)
    })
}

/// Returns whether the response should be compressed: it is text-like, complete, not yet encoded,
/// not a long-lived stream, and not known to be tiny.
pub(crate) fn is_worthwhile(response: &ResponseHead) -> bool {
    let content_type =
        String::from_utf8_lossy(response.fields.get("content-type").unwrap_or_default())
            .to_ascii_lowercase();
    let content_type = content_type.split(';').next().unwrap_or_default().trim();

    let is_text = content_type.starts_with("text/")
        || ["json", "xml", "javascript", "/wasm", "/ttf", "/otf"]
            .iter()
            .any(|suffix| content_type.ends_with(suffix));
    // A stream of events would hold the compressor's memory for hours.
    let is_stream =
        content_type == "text/event-stream" || content_type.starts_with("application/grpc");
    let must_stay_unchanged = response.fields.get("content-encoding").is_some()
        || response.fields.list_contains("cache-control", "no-transform");
    let is_whole =
        !matches!(response.status, StatusCode::PARTIAL_CONTENT | StatusCode::SWITCHING_PROTOCOLS);

    is_text
        && is_whole
        && !is_stream
        && !must_stay_unchanged
        && !matches!(response.length, BodyLength::Bytes(..BYTES_MIN))
}

pub(crate) struct Gzip(GzEncoder<Buffer>);

impl Gzip {
    /// Starts compressing a response, and changes its head to describe the compressed body.
    pub(crate) fn begin(answer: &mut ResponseHead) -> Box<Gzip> {
        answer.length = BodyLength::Streamed;
        answer.fields.add("content-encoding", "gzip");
        answer.fields.set("accept-ranges", "");
        // Make the ETag weak: a strong ETag promises identical bytes (RFC 9110, 8.8.3).
        if let Some(tag) = answer.fields.get("etag").filter(|tag| !tag.starts_with(b"W/")) {
            answer.fields.set("etag", [b"W/", tag].concat());
        }
        Box::new(Gzip(GzEncoder::new(Buffer::default(), Compression::new(LEVEL))))
    }

    /// Compresses one piece and flushes the encoder, because the task may send its next piece much
    /// later.
    pub(super) fn compress(&mut self, piece: &[u8], is_last: bool) -> io::Result<Buffer> {
        self.0.write_all(piece)?;
        if is_last { self.0.try_finish() } else { self.0.flush() }?;
        Ok(mem::take(self.0.get_mut()))
    }
}
