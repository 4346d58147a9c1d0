//! SHA-256 of programs, and of the data of images.

use disco_model::base::digest::Digest as ImageDigest;
use ring::digest::{self, Context, SHA256};
use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Size of one read.
const CHUNK_BYTES: usize = 32 * 1024;

/// SHA-256 of a program, as 64 lower-case hex digits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest(String);

impl Digest {
    pub fn parse(text: &str) -> Option<Digest> {
        let plain = text.len() == 64
            && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
        plain.then(|| Digest(text.to_owned()))
    }

    /// Computes a file's digest, reading the file in small pieces.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn of_file(path: &Path) -> io::Result<Digest> {
        let mut file = File::open(path)?;
        let mut hasher = Hasher::default();
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            match file.read(&mut chunk)? {
                0 => return Ok(hasher.finish()),
                length => hasher.update(&chunk[..length]),
            }
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Computes a digest piece by piece.
pub struct Hasher(digest::Context);

impl Default for Hasher {
    fn default() -> Hasher {
        Hasher(digest::Context::new(&digest::SHA256))
    }
}

impl Hasher {
    pub fn update(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    pub fn finish(self) -> Digest {
        Digest(hex::encode(self.0.finish()))
    }
}

/// Computes the SHA-256 of everything that is read through it.
pub struct HashingReader<R> {
    from: R,
    hash: Context,
}

impl<R: Read> HashingReader<R> {
    pub fn new(from: R) -> HashingReader<R> {
        HashingReader { from, hash: Context::new(&SHA256) }
    }

    /// The digest of what was read so far.
    pub fn finish(self) -> ImageDigest {
        finished(self.hash)
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(into)?;
        self.hash.update(&into[..read]);
        Ok(read)
    }
}

/// The SHA-256 of some bytes.
pub fn digest_of(bytes: &[u8]) -> ImageDigest {
    let mut hash = Context::new(&SHA256);
    hash.update(bytes);
    finished(hash)
}

/// Finishes a SHA-256 computation, and returns the result in the form that images use.
pub fn finished(hash: Context) -> ImageDigest {
    ImageDigest::new(hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes"))
}
