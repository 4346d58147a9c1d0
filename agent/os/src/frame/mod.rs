//! Messages between the processes of a node: CBOR, preceded by a four-byte length.

pub mod blocking;

use disco_model::{codec, runner::MESSAGE_BYTES_MAX};
use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use minicbor::{Decode, Encode};
use std::io::{self, ErrorKind};

/// Sends one message.
///
/// # Errors
/// The connection broke.
pub async fn send<T: Encode<()>>(stream: &mut (impl AsyncWrite + Unpin), message: &T) -> io::Result<()> {
    stream.write_all(&framed(message)?).await
}

/// Encodes a message and puts its length in front.
///
/// # Errors
/// The message is 4 GiB or larger.
pub fn framed(message: &impl Encode<()>) -> io::Result<Vec<u8>> {
    let bytes = codec::encode(message);
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes();
    Ok([&length[..], &bytes].concat())
}

/// Receives one message; `None` at the end of the connection. Do not drop the future before it is done: the part of the message that it has
/// already read would be lost.
///
/// # Errors
/// The connection broke, or the message is too long or malformed.
pub async fn receive<T: for<'b> Decode<'b, ()>>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<T>> {
    let Some(bytes) = receive_bytes(stream).await? else { return Ok(None) };
    codec::decode(&bytes).map(Some).map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))
}

/// Like `receive`, without decoding the message.
///
/// # Errors
/// The connection broke, or the message is too long.
pub async fn receive_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let length = u32::from_le_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("a message of {length} bytes is too long")));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(Some(bytes))
}
