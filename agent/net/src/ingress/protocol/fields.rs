//! The header lines of a message, in their order and in one buffer. Names are in lower case.

use crate::ingress::wire::buffer::Buffer;
use std::iter;

/// In the buffer, each header line begins with this many bytes, which hold the lengths of its name
/// and its value.
const LENGTHS_BYTES: usize = 8;
/// How many of the header names that `Connection` lists are removed. The rest are ignored to bound
/// the work, because each name is compared with every header line.
const CONNECTION_OPTIONS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct HeaderFields(Buffer);

impl Clone for HeaderFields {
    fn clone(&self) -> HeaderFields {
        HeaderFields(Buffer::from_slice(&self.0))
    }
}

impl HeaderFields {
    pub(crate) fn add(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let name = name.as_ref();
        let value = value.as_ref();
        let start = self.0.len() + LENGTHS_BYTES;
        // The two lengths are packed into one `u64`, in front of the name and the value.
        let lengths = (name.len() as u64) << 32 | value.len() as u64;
        self.0.push(&lengths.to_ne_bytes()).push(name).push(value);
        self.0[start..start + name.len()].make_ascii_lowercase();
    }

    /// Replaces the lines with this name. An empty value only removes them.
    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.retain(|candidate| !is_equivalent_name(candidate, name));
        if !value.as_ref().is_empty() {
            self.add(name, value);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.0[..];
        iter::from_fn(move || {
            let (name, value) = decode_first_line(rest)?;
            rest = &rest[LENGTHS_BYTES + name.len() + value.len()..];
            Some((name, value))
        })
    }

    #[inline]
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        self.iter()
            .filter(move |(candidate, _)| *candidate == name.as_bytes())
            .map(|(_, value)| value)
    }

    #[inline]
    pub(crate) fn get<'a>(&'a self, name: &'a str) -> Option<&'a [u8]> {
        self.all(name).next()
    }

    /// The items of all lines with this name, for a header that is a list with commas.
    #[inline]
    pub(crate) fn list_items<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        self.all(name).flat_map(|value| value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
    }

    /// Returns whether the comma-separated header `name` contains `item`, ignoring case.
    #[inline]
    pub(crate) fn list_contains(&self, name: &str, item: &str) -> bool {
        self.list_items(name).any(|candidate| candidate.eq_ignore_ascii_case(item.as_bytes()))
    }

    /// Returns the value of the first cookie with this name. Browsers send the cookie with the
    /// longest path first.
    pub(crate) fn cookie(&self, name: &str) -> Option<&[u8]> {
        let mut cookies = self.all("cookie").flat_map(|value| value.split(|byte| *byte == b';'));
        cookies.find_map(|cookie| {
            cookie.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"=")
        })
    }

    /// Removes the header lines whose name `should_keep` rejects, compacting the buffer in place.
    pub(crate) fn retain(&mut self, should_keep: impl Fn(&[u8]) -> bool) {
        let (mut read, mut written) = (0, 0);
        while let Some((name, value)) = decode_first_line(&self.0[read..]) {
            let length = LENGTHS_BYTES + name.len() + value.len();
            if should_keep(name) {
                if written < read {
                    self.0.copy_within(read..read + length, written);
                }
                written += length;
            }
            read += length;
        }
        self.0.truncate(written);
    }

    /// Removes the hop-by-hop headers (RFC 9110, 7.6.1), and the headers that give the body's
    /// length.
    pub(crate) fn remove_hop_by_hop(&mut self) {
        // `Connection: cookie` must not remove a header on which the task relies.
        let is_ignored = |name: &[u8]| {
            ["keep-alive", "host", "cookie", "authorization", "content-type"]
                .iter()
                .any(|it| is_equivalent_name(name, it))
        };
        let listed_in_connection: Vec<_> = self
            .list_items("connection")
            .take(CONNECTION_OPTIONS_MAX)
            .filter(|name| !is_ignored(name))
            .map(<[u8]>::to_ascii_lowercase)
            .collect();

        self.retain(|name| match name {
            b"connection"
            | b"keep-alive"
            | b"proxy-connection"
            | b"proxy-authorization"
            | b"te"
            | b"upgrade"
            | b"expect" => false,
            b"transfer-encoding" | b"content-length" => false,
            _ => !listed_in_connection.iter().any(|listed| listed == name),
        });
    }

    /// Writes the lines in HTTP/1.1 format.
    pub(super) fn write(&self, to: &mut Buffer) {
        for (name, value) in self.iter() {
            to.push(name).push(b": ").push(value).push(b"\r\n");
        }
    }
}

impl From<&[httparse::Header<'_>]> for HeaderFields {
    fn from(headers: &[httparse::Header<'_>]) -> HeaderFields {
        let mut fields = HeaderFields::default();
        for header in headers {
            // Join a value that is folded over several lines (RFC 9112, 5.2).
            if header.value.contains(&b'\n') {
                let parts: Vec<&[u8]> =
                    header.value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).collect();
                fields.add(header.name, parts.join(&b' '));
            } else {
                fields.add(header.name, header.value);
            }
        }
        fields
    }
}

/// Decodes the name and value of the first line in the buffer of a [`HeaderFields`].
#[inline]
fn decode_first_line(lines: &[u8]) -> Option<(&[u8], &[u8])> {
    let (lengths, rest) = lines.split_first_chunk()?;
    let lengths = u64::from_ne_bytes(*lengths);
    let (name, rest) = rest.split_at((lengths >> 32) as usize);
    Some((name, &rest[..lengths as u32 as usize]))
}

/// Only this process may set these headers, so any values sent by a visitor are removed.
const RESERVED_HEADERS: [&str; 7] = [
    "host",
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-real-ip",
    "forwarded",
];
const FORWARDED: &str = "x-forwarded-";

/// Returns whether a client is forbidden to send this header. A trusted proxy may send
/// `X-Forwarded-*` headers other than those in `RESERVED_HEADERS`.
pub(crate) fn is_reserved(name: &[u8], is_from_proxy: bool) -> bool {
    let is_forwarded =
        name.get(..FORWARDED.len()).is_some_and(|start| is_equivalent_name(start, FORWARDED));
    RESERVED_HEADERS.iter().any(|ours| is_equivalent_name(name, ours))
        || (is_forwarded && !is_from_proxy)
}

/// Returns whether a task might treat the two header names as the same. Many frameworks read
/// `X_Real_IP` as `X-Real-IP`, and PHP also `X.Real.IP`.
pub(crate) fn is_equivalent_name(name: &[u8], other: &str) -> bool {
    let plain =
        |byte: u8| if matches!(byte, b'_' | b'.') { b'-' } else { byte.to_ascii_lowercase() };
    name.len() == other.len()
        && name.iter().zip(other.bytes()).all(|(one, other)| plain(*one) == plain(other))
}
