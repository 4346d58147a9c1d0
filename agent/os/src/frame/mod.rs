//! Messages between the processes of a node. Each message is preceded by its length: four bytes,
//! little endian. Messages are CBOR, except those for scripts.

pub mod blocking;

use disco_model::{base::codec, services::runner::MESSAGE_BYTES_MAX};
use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use minicbor::{Decode, Encode};
use std::io::{self, ErrorKind};

/// Sends one message.
///
/// # Errors
/// The connection broke.
pub async fn send<T: Encode<()>>(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &T,
) -> io::Result<()> {
    stream.write_all(&framed(message)?).await
}

/// Encodes a message and puts its length in front.
///
/// # Errors
/// The message is 4 GiB or larger.
pub fn framed(message: &impl Encode<()>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(64);
    bytes.extend([0, 0, 0, 0, codec::VERSION]);
    minicbor::encode(message, &mut bytes).expect("writing to a Vec cannot fail");
    let head = head(bytes.len() - 4)?;
    bytes[..4].copy_from_slice(&head);
    Ok(bytes)
}

/// Returns the four-byte length prefix for a message of `length` bytes.
///
/// # Errors
/// The message is 4 GiB or larger.
pub fn head(length: usize) -> io::Result<[u8; 4]> {
    Ok(u32::try_from(length).map_err(io::Error::other)?.to_le_bytes())
}

/// Decodes the length prefix `head`, and returns the size of the message that follows it.
///
/// # Errors
/// The length exceeds `bytes_max`.
pub fn length(head: [u8; 4], bytes_max: usize) -> io::Result<usize> {
    match u32::from_le_bytes(head) as usize {
        length if length > bytes_max => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("a message of {length} bytes is too long"),
        )),
        length => Ok(length),
    }
}

fn decode<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> io::Result<T> {
    codec::decode(bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))
}

/// Receives one message; `None` at the end of the connection. Do not drop the future before it is
/// done: the part of the message that it has already read would be lost.
///
/// # Errors
/// The connection broke, or the message is too long or malformed.
pub async fn receive<T: for<'b> Decode<'b, ()>>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<T>> {
    receive_bytes(stream).await?.as_deref().map(decode).transpose()
}

/// Like `receive`, without decoding the message.
///
/// # Errors
/// The connection broke, or the message is too long.
pub async fn receive_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut head = [0; 4];
    match stream.read_exact(&mut head).await {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let mut bytes = vec![0; length(head, MESSAGE_BYTES_MAX)?];
    stream.read_exact(&mut bytes).await?;
    Ok(Some(bytes))
}
