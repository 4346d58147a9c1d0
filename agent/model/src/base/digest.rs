//! SHA-256 digests, which name images, layers and files by their content.

use alloc::{format, string::String};
use core::{fmt, str::FromStr};
use minicbor::{Decode, Encode};

/// A SHA-256 digest. Its text is the form that image registries use: `sha256:` and 64 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Digest(#[cbor(n(0), with = "minicbor::bytes")] [u8; 32]);

impl Digest {
    pub const fn new(bytes: [u8; 32]) -> Digest {
        Digest(bytes)
    }

    /// Returns `None` unless there are exactly 32 bytes.
    pub fn read(bytes: &[u8]) -> Option<Digest> {
        bytes.try_into().ok().map(Digest)
    }

    pub fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// The 64 hex digits, for use in file names.
    pub fn hex(&self) -> String {
        hex::encode(self.0)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Digest {
    type Err = DigestError;

    /// Accepts `sha256:` with 64 lower-case hex digits (OCI image specification, "Descriptors").
    fn from_str(text: &str) -> Result<Digest, DigestError> {
        let digits = text.strip_prefix("sha256:").filter(|digits| {
            digits.len() == 64 && !digits.contains(|c: char| c.is_ascii_uppercase())
        });
        let mut bytes = [0; 32];
        match digits.map(|digits| hex::decode_to_slice(digits, &mut bytes)) {
            Some(Ok(())) => Ok(Digest(bytes)),
            _ => Err(DigestError(text.into())),
        }
    }
}

/// This text is not a digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestError(String);

impl fmt::Display for DigestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` is not a SHA-256 digest", self.0)
    }
}

impl core::error::Error for DigestError {}

impl From<DigestError> for String {
    fn from(error: DigestError) -> String {
        format!("{error}")
    }
}
