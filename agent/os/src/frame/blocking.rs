//! The same messages, for processes without async code.

use disco_model::{codec, runner::MESSAGE_BYTES_MAX};
use minicbor::{Decode, Encode};
use std::io::{self, ErrorKind, Read, Write};

/// Sends one message.
///
/// # Errors
/// The connection broke.
pub fn send<T: Encode<()>>(stream: &mut impl Write, message: &T) -> io::Result<()> {
    let bytes = codec::encode(message);
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes();
    stream.write_all(&[&length[..], &bytes].concat())
}

/// Receives one message. `None`: the connection has ended.
///
/// # Errors
/// The connection broke, or the message is too long or malformed.
pub fn receive<T: for<'b> Decode<'b, ()>>(stream: &mut impl Read) -> io::Result<Option<T>> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let length = u32::from_le_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("a message of {length} bytes is too long")));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes)?;
    codec::decode(&bytes).map(Some).map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))
}
