//! Finds the end of a body in HTTP/1.1 (RFC 9112, 6.3 and 7.1).

use super::fields::HeaderFields;
use crate::ingress::wire::buffer::Buffer;
use httparse::Status;
use std::io::{self, ErrorKind};

/// The size limit for the line that gives a chunk's size, and for all trailers together.
const LINES_BYTES_MAX: usize = 16 * 1024;
const TRAILERS_MAX: usize = 100;

pub(crate) enum BodyPiece {
    Data(Buffer),
    /// The end of the body, with its trailers.
    End(HeaderFields),
}

/// The state of the body parser: what it expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    /// This many bytes, and then the end.
    Length(u64),
    UntilClosed,
    ChunkSize,
    /// This many bytes, and then the line's end.
    Chunk(u64),
    Trailers,
}

/// Checks a chunk's size line, including its CRLF, for two faults that httparse accepts: a missing
/// size, and a line break inside an extension.
fn is_valid_size_line(line: &[u8]) -> bool {
    line[0].is_ascii_hexdigit() && !line[..line.len() - 1].contains(&b'\n')
}

impl Framing {
    /// Removes from `input` and returns as much of the body as has arrived. Returns `None` if more
    /// input is needed.
    ///
    /// # Errors
    /// A chunk is malformed.
    pub(super) fn take(&mut self, input: &mut Buffer) -> io::Result<Option<BodyPiece>> {
        let mut data = Buffer::default();
        while !input.is_empty() {
            let (consumed, next) = match self {
                // The body is complete.
                Framing::Length(0) => break,
                // All input belongs to the body.
                Framing::UntilClosed => return Ok(Some(BodyPiece::Data(input.split(u64::MAX)))),
                // `Chunk` counts the bytes that remain of the current chunk. Both of these states
                // need at least two bytes, to look for a CRLF.
                Framing::Chunk(0) | Framing::Trailers if input.len() < 2 => break,
                // A chunk's data is complete, and must be followed by CRLF.
                Framing::Chunk(0) if input.starts_with(b"\r\n") => (2, Framing::ChunkSize),
                Framing::Chunk(0) => return Err(ErrorKind::InvalidData.into()),
                Framing::Length(remaining) | Framing::Chunk(remaining) => {
                    let part = input.split(*remaining);
                    *remaining -= part.len() as u64;
                    data.append(part);
                    continue;
                }
                Framing::ChunkSize => match httparse::parse_chunk_size(input) {
                    Ok(Status::Complete((consumed, size)))
                        if is_valid_size_line(&input[..consumed]) =>
                    {
                        (consumed, if size == 0 { Framing::Trailers } else { Framing::Chunk(size) })
                    }
                    Ok(Status::Partial) if input.len() < LINES_BYTES_MAX => break,
                    _ => return Err(ErrorKind::InvalidData.into()),
                },
                Framing::Trailers if input.starts_with(b"\r\n") => (2, Framing::Length(0)),
                // Trailers form a piece of their own, so any data read so far is returned first.
                Framing::Trailers if data.is_empty() => return self.take_trailers(input),
                Framing::Trailers => break,
            };
            input.skip(consumed);
            *self = next;
        }

        if !data.is_empty() {
            return Ok(Some(BodyPiece::Data(data)));
        }
        let is_complete = *self == Framing::Length(0);
        Ok(if is_complete { Some(BodyPiece::End(HeaderFields::default())) } else { None })
    }

    /// Parses the trailers of a chunked body, removes them from `input`, and returns them as the
    /// end of the body. Returns `None` if they are incomplete, and fails if they are malformed or
    /// too large.
    #[cold]
    fn take_trailers(&mut self, input: &mut Buffer) -> io::Result<Option<BodyPiece>> {
        let (used, trailers) =
            match httparse::parse_headers(input, &mut [httparse::EMPTY_HEADER; TRAILERS_MAX]) {
                Ok(Status::Complete((used, lines))) if input[..used].ends_with(b"\r\n\r\n") => {
                    (used, HeaderFields::from(lines))
                }
                Ok(Status::Partial) if input.len() < LINES_BYTES_MAX => return Ok(None),
                _ => return Err(ErrorKind::InvalidData.into()),
            };
        input.skip(used);
        *self = Framing::Length(0);
        Ok(Some(BodyPiece::End(trailers)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The body, its trailers and what is left, if the text arrives in steps of this size.
    fn read(text: &str, step: usize) -> io::Result<String> {
        let mut framing = Framing::ChunkSize;
        let mut input = Buffer::default();
        let mut got = Buffer::default();
        for part in text.as_bytes().chunks(step) {
            input.push(part);
            while framing != Framing::Length(0) {
                match framing.take(&mut input)? {
                    Some(BodyPiece::Data(data)) => got.append(data),
                    Some(BodyPiece::End(trailers)) => trailers.write(&mut got),
                    None => break,
                }
            }
        }
        Ok(String::from_utf8_lossy(got.push(b"|").push(&input)).into_owned())
    }

    #[test]
    fn chunks_give_the_same_body_however_they_arrive() {
        for (text, expected) in [
            ("3\r\nabc\r\nA;x=1\r\n0123456789\r\n0\r\n\r\nGET", Some("abc0123456789|GET")),
            ("1\r\na\r\n0\r\nSum: 7\r\n\r\nGET", Some("asum: 7\r\n|GET")),
            ("0\r\n\r\n", Some("|")),
            ("\r\n\r\n", None),
            ("1\r\nabc0\r\n\r\n", None),
            ("1;\nx\r\na\r\n0\r\n\r\n", None),
            ("1\na\n0\n\n", None),
            ("0\r\n\nGET", None),
            ("-1\r\n", None),
            ("10000000000000001\r\na\r\n", None),
        ] {
            for step in 1..=text.len() {
                assert_eq!(
                    read(text, step).ok().as_deref(),
                    expected,
                    "{text:?} in steps of {step}"
                );
            }
        }
    }
}
