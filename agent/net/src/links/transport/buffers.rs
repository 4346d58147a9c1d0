//! The buffers that all connections of the process `discod links` share, and the sizes of these
//! buffers.

use rustix::{
    io::Errno,
    pipe::{SpliceFlags, splice},
};
use std::{
    io::{self, ErrorKind, PipeReader, PipeWriter, Read, Write},
    net::TcpStream,
    os::fd::AsFd,
};

/// How many bytes to copy at once. A piece of this size, plus the one byte that gives the message's
/// `FrameKind`, fits into one TLS record (RFC 8446, 5.1).
pub(super) const CHUNK_BYTES: usize = 16 * 1024 - 1;
/// The maximum size of an encrypted TLS record (RFC 8446, 5.2).
pub(super) const RECORD_BYTES_MAX: usize = 5 + 16 * 1024 + 256;
/// The maximum size of an encrypted message. A message is one data record, sometimes preceded by a
/// short record that announces a key update.
pub(super) const CIPHERTEXT_BYTES_MAX: usize = RECORD_BYTES_MAX + 512;
/// Only one connection uses the buffers at a time. So an idle connection needs no buffers of its
/// own.
pub(in crate::links) struct Buffers {
    pub plain: Vec<u8>,
    pub ciphertext_buffer: Vec<u8>,
    /// An empty pipe for [`Buffers::splice`].
    pipe: Option<(PipeReader, PipeWriter)>,
}

impl Default for Buffers {
    fn default() -> Buffers {
        Buffers {
            plain: vec![0; CHUNK_BYTES + 1],
            ciphertext_buffer: vec![0; CIPHERTEXT_BYTES_MAX],
            pipe: None,
        }
    }
}

impl Buffers {
    /// Moves up to `CHUNK_BYTES` bytes between two sockets with splice(2), without blocking. They
    /// pass through a pipe that all connections share, so the pipe must be empty again afterwards.
    ///
    /// Returns how many bytes were read, which is 0 at the end of `from`, and those of them that
    /// `to` could not accept yet.
    pub(super) fn splice(
        &mut self,
        mut from: &TcpStream,
        to: &TcpStream,
    ) -> io::Result<(usize, Vec<u8>)> {
        // After an error, the pipe is dropped with its content, so that no other connection gets
        // these bytes.
        let (mut reader, writer) = match self.pipe.take() {
            Some(pipe) => pipe,
            None => io::pipe()?,
        };
        let count = splice_now(from, &writer, CHUNK_BYTES)?;
        if count == 0 {
            self.pipe = Some((reader, writer));
            // Nothing was moved, for one of three reasons: the stream has ended, no data has
            // arrived yet, or splice(2) has stopped at TCP urgent data. So fall back to read(2),
            // which distinguishes the first two cases and reads past urgent data.
            let count = from.read(&mut self.plain[..CHUNK_BYTES])?;
            let unsent = write_now(to, &self.plain[..count])?;
            return Ok((count, unsent));
        }

        // Read whatever `to` does not accept out of the pipe, to leave the pipe empty.
        let sent = splice_now(&reader, to, count)?;
        let mut unsent = vec![0; count - sent];
        reader.read_exact(&mut unsent)?;
        self.pipe = Some((reader, writer));
        Ok((count, unsent))
    }
}

/// Calls splice(2) without blocking. Returns how many bytes were moved, or 0 if it would block.
fn splice_now(from: impl AsFd, to: impl AsFd, bytes_max: usize) -> Result<usize, Errno> {
    match splice(from, None, to, None, bytes_max, SpliceFlags::NONBLOCK) {
        Err(Errno::AGAIN) => Ok(0),
        moved => moved,
    }
}

/// Writes without waiting. Returns the bytes that the socket could not accept yet.
pub(crate) fn write_now(mut socket: &TcpStream, mut bytes: &[u8]) -> io::Result<Vec<u8>> {
    while !bytes.is_empty() {
        match socket.write(bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener};

    fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let caller = listener.local_addr().and_then(TcpStream::connect).expect("the port is open");
        (caller, listener.accept().expect("a caller waits").0)
    }

    #[test]
    fn bytes_for_a_broken_socket_never_reach_another_one() {
        let (mut buffers, (mut caller, from), (broken, _), (to, mut task)) =
            (Buffers::default(), pair(), pair(), pair());
        let mut pass = |bytes: &[u8], to| {
            caller.write_all(bytes).and_then(|()| from.peek(&mut [0])).expect("the bytes arrive");
            buffers.splice(&from, to)
        };
        broken.shutdown(Shutdown::Write).expect("it is connected");
        assert!(pass(b"secret", &broken).is_err());
        assert_eq!(pass(b"public", &to).ok(), Some((6, Vec::new())));
        let mut got = [0; 6];
        task.read_exact(&mut got).expect("the bytes arrive");
        assert_eq!(&got, b"public");
    }
}
