//! The encoding of the log and the snapshot: one version byte, then CBOR (RFC 8949) with numbered
//! fields.
//!
//! Because fields are numbered, a newer build can add a field: an older build skips the unknown
//! field, and a newer build treats a missing field as `None` or its default.

use alloc::vec::Vec;
use core::fmt;

/// Version of the encoding itself. Readers refuse any other version.
pub const VERSION: u8 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodeError {
    Empty,
    Version(u8),
    Malformed,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Empty => f.write_str("no bytes"),
            DecodeError::Version(v) => {
                write!(f, "encoding version {v} (this build reads {VERSION})")
            }
            DecodeError::Malformed => f.write_str("malformed record"),
        }
    }
}
impl core::error::Error for DecodeError {}

pub fn encode<T: minicbor::Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(64);
    bytes.push(VERSION);
    minicbor::encode(value, &mut bytes).expect("writing to a Vec cannot fail");
    bytes
}

/// Counts or hashes bytes instead of storing them. One type does both, because the compiler
/// generates a copy of all encoders for each type of writer, which makes the binary larger.
struct Tally {
    bytes: usize,
    hash: Option<u64>,
}

impl minicbor::encode::Write for Tally {
    type Error = core::convert::Infallible;
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Self::Error> {
        self.bytes += bytes.len();
        self.hash = self.hash.map(|hash| continue_fingerprint(hash, bytes));
        Ok(())
    }
}

/// The length of `encode(value)`.
pub fn encoded_len<T: minicbor::Encode<()>>(value: &T) -> usize {
    let mut tally = Tally { bytes: 1, hash: None };
    minicbor::encode(value, &mut tally).expect("counting cannot fail");
    tally.bytes
}

/// Hashes bytes with FNV-1a. Equal bytes have equal fingerprints. The hash gives no protection
/// against an adversary.
pub fn fingerprint(bytes: &[u8]) -> u64 {
    continue_fingerprint(0xcbf2_9ce4_8422_2325, bytes)
}

fn continue_fingerprint(hash: u64, bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3))
}

/// Returns the fingerprint of `encode(value)`, without allocating the encoded bytes.
pub fn fingerprint_of<T: minicbor::Encode<()>>(value: &T) -> u64 {
    let mut tally = Tally { bytes: 0, hash: Some(fingerprint(&[VERSION])) };
    minicbor::encode(value, &mut tally).expect("hashing cannot fail");
    tally.hash.unwrap_or_default()
}

/// Decodes a value that [`encode`] has written: one version byte, followed by CBOR.
///
/// # Errors
/// The input is empty, has another version, or is not a `T`. Trailing bytes are refused.
pub fn decode<'b, T: minicbor::Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    let (version, rest) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if *version != VERSION {
        return Err(DecodeError::Version(*version));
    }
    let mut decoder = minicbor::Decoder::new(rest);
    let value = decoder.decode().map_err(|_| DecodeError::Malformed)?;
    if decoder.position() != rest.len() {
        return Err(DecodeError::Malformed);
    }
    Ok(value)
}
