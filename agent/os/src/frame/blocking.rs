//! The same messages, for processes without async code.

use super::{decode, framed, length};
use disco_model::services::runner::MESSAGE_BYTES_MAX;
use minicbor::{Decode, Encode};
use std::io::{self, ErrorKind, Read, Write};

/// Sends one message.
///
/// # Errors
/// The connection broke.
pub fn send<T: Encode<()>>(stream: &mut impl Write, message: &T) -> io::Result<()> {
    stream.write_all(&framed(message)?)
}

/// Receives one message. Returns `None` if the connection has closed.
///
/// # Errors
/// The connection broke, or the message is too long or malformed.
pub fn receive<T: for<'b> Decode<'b, ()>>(stream: &mut impl Read) -> io::Result<Option<T>> {
    receive_up_to(stream, MESSAGE_BYTES_MAX)
}

/// Like `receive`, with another limit for the length.
///
/// # Errors
/// As [`receive`].
pub fn receive_up_to<T: for<'b> Decode<'b, ()>>(
    stream: &mut impl Read,
    bytes_max: usize,
) -> io::Result<Option<T>> {
    receive_bytes(stream, bytes_max)?.as_deref().map(decode).transpose()
}

/// Like `receive_up_to`, without decoding the message.
///
/// # Errors
/// The connection broke, or the message is too long.
pub fn receive_bytes(stream: &mut impl Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut head = [0; 4];
    match stream.read_exact(&mut head) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let mut bytes = vec![0; length(head, bytes_max)?];
    stream.read_exact(&mut bytes)?;
    Ok(Some(bytes))
}
