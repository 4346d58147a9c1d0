//! Reads a request body of unknown length ahead, so that it can be forwarded with `Content-Length`.
//!
//! Django and other WSGI applications treat a request without that header as having no body.
//!
//! The header is added if the upload ends within 1 s and has at most 8 MiB. The upload stays
//! chunked if it has trailers, if the ingress is short of buffers, and with gRPC, `Upgrade` or
//! `Expect`.

use super::{body::BodySource, framing::BodyPiece};
use crate::ingress::wire::{
    buffer::{self, Buffer, PIECE_BYTES},
    events::poll_with_timeout,
};
use disco_model::base::limits::{UNSIZED_BODY_BYTES_MAX, UNSIZED_BODY_WAIT_MS_MAX};
use std::{
    collections::VecDeque,
    io, mem,
    task::{Context, Poll, ready},
};

/// The memory that is reserved for each request covers a buffer of this size. So a body this small
/// is read ahead even when the buffers have no memory to spare.
const SMALL_BODY_BYTES: usize = PIECE_BYTES[2];

/// Reads `source` until it ends, and returns the length of the body. Afterwards `source` still
/// yields the whole body, including its trailers or its error.
///
/// Returns `None` if the body takes longer than `UNSIZED_BODY_WAIT_MS_MAX`, is larger than
/// `bytes_max` or `UNSIZED_BODY_BYTES_MAX`, or does not fit into the buffers' spare memory. Also
/// returns `None` for a broken body, and for one with trailers, which only chunks can carry.
pub(crate) async fn measure(source: &mut BodySource, bytes_max: Option<u64>) -> Option<u64> {
    let bytes_max = bytes_max.unwrap_or(u64::MAX).min(UNSIZED_BODY_BYTES_MAX as u64);
    let mut pieces = VecDeque::new();
    let mut bytes = 0;

    let read = |cx: &mut Context<'_>| {
        while bytes <= bytes_max && (bytes <= SMALL_BODY_BYTES as u64 || buffer::has_spare_memory())
        {
            match ready!(source.poll_piece(cx)) {
                Ok(BodyPiece::Data(data)) => {
                    bytes += data.len() as u64;
                    append(&mut pieces, data);
                }
                Ok(BodyPiece::End(trailers)) if trailers.bytes() == 0 => {
                    return Poll::Ready(Some(bytes));
                }
                last => {
                    pieces.push_back(last);
                    break;
                }
            }
        }
        Poll::Ready(None)
    };
    let length = poll_with_timeout(UNSIZED_BODY_WAIT_MS_MAX, read).await.flatten();

    if !pieces.is_empty() {
        let rest = mem::replace(source, BodySource::Text(Buffer::default()));
        *source = BodySource::ReadAhead(Box::new((pieces, rest)));
    }
    length
}

/// Adds `data` to the pieces. Merges small pieces, because each buffer takes at least one block.
fn append(pieces: &mut VecDeque<io::Result<BodyPiece>>, data: Buffer) {
    match pieces.back_mut() {
        _ if data.is_empty() => {}
        Some(Ok(BodyPiece::Data(last))) if last.len() + data.len() <= PIECE_BYTES[0] => {
            last.push(&data);
        }
        _ => pieces.push_back(Ok(BodyPiece::Data(data))),
    }
}
