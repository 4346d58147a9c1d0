//! Encrypts and decrypts files with a passphrase. The files have the format of
//! [age](https://c2sp.org/age), version 1, so that `age -d` opens them without Disco.
//!
//! The header contains a random file key, encrypted with a key that scrypt derives from the
//! passphrase. scrypt needs 256 MB of memory, which a node does not have. So the user's machine
//! creates the header once, and nodes reuse the header for many files. This is safe, because the
//! key of each file's content is derived from the file key and a new random nonce.

use crate::random_bytes;
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD as BASE64};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    hkdf, hmac,
};

/// The first line of each file.
pub const FIRST_LINE: &str = "age-encryption.org/v1\n";
/// The logarithm of scrypt's parameter N. With this value, which `age` also uses, scrypt takes 256
/// MB and about a second.
pub const WORK: u8 = 18;
/// The highest work factor that is accepted in a file. The limit keeps a file from making scrypt
/// use more than 1 GB of memory.
const WORK_MAX: u8 = 20;
const CHUNK_BYTES: usize = 64 * 1024;
const TAG_BYTES: usize = 16;

/// Why a file cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgeError {
    /// The file does not begin with the header of a passphrase-encrypted `age` file.
    #[error("it is not a passphrase-encrypted `age` file")]
    Format,
    /// The passphrase is wrong, or the header is damaged. The two cases cannot be distinguished.
    #[error("the passphrase is wrong")]
    Passphrase,
    /// Bytes were changed, added or cut off.
    #[error("it is damaged or incomplete")]
    Damaged,
}

/// A header and the file key in it. A `Key` can encrypt and decrypt files without the passphrase,
/// so it needs the same protection as the content of those files.
pub struct Key {
    file_key: [u8; 16],
    header: Vec<u8>,
}

impl Key {
    /// Creates a key for this passphrase. `work` is scrypt's work factor (see [`WORK`]), from 1
    /// to 20.
    pub fn new(passphrase: &[u8], work: u8) -> Key {
        let file_key = random_bytes::<16>();
        let salt = random_bytes::<16>();
        let wrapped = encrypt(&wrapping_key(passphrase, &salt, work), [0; 12], &file_key);

        let signed = format!(
            "{FIRST_LINE}-> scrypt {} {work}\n{}\n---",
            BASE64.encode(salt),
            BASE64.encode(wrapped)
        );
        let mac = hmac::sign(&header_key(&file_key), signed.as_bytes());
        Key { file_key, header: format!("{signed} {}\n", BASE64.encode(mac)).into_bytes() }
    }

    /// Reads the key from the header of `file`, using the passphrase.
    ///
    /// # Errors
    /// The header cannot be read, or the passphrase is wrong.
    pub fn of(file: &[u8], passphrase: &[u8]) -> Result<Key, AgeError> {
        let header = Header::read(file).ok_or(AgeError::Format)?;
        let file_key =
            decrypt(&wrapping_key(passphrase, &header.salt, header.work), [0; 12], &header.wrapped);
        let file_key = file_key.and_then(|key| key.try_into().ok()).ok_or(AgeError::Passphrase)?;
        hmac::verify(&header_key(&file_key), &file[..header.signed_bytes], &header.mac)
            .map_err(|_| AgeError::Damaged)?;
        Ok(Key { file_key, header: file[..header.bytes].to_vec() })
    }

    /// The key as bytes, to be stored as a secret.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.file_key[..], &self.header].concat()
    }

    /// Parses a stored key. Returns `None` if the bytes were not produced by [`Key::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Key> {
        let (file_key, header) = bytes.split_first_chunk()?;
        Header::read(header)
            .filter(|read| read.bytes == header.len())
            .map(|_| Key { file_key: *file_key, header: header.to_vec() })
    }

    /// Encrypts `content` and returns the whole file, including the header.
    pub fn seal(&self, content: &[u8]) -> Vec<u8> {
        let nonce = random_bytes::<16>();
        let key = self.content_key(&nonce);

        let count = content.len().div_ceil(CHUNK_BYTES).max(1);
        let mut file =
            Vec::with_capacity(self.header.len() + nonce.len() + content.len() + count * TAG_BYTES);
        file.extend(self.header.iter().chain(&nonce));

        for number in 0..count {
            let chunk =
                &content[number * CHUNK_BYTES..content.len().min((number + 1) * CHUNK_BYTES)];
            file.extend(encrypt(&key, chunk_nonce(number, count), chunk));
        }
        file
    }

    /// Decrypts a file. Returns the content only if the entire file is intact.
    ///
    /// # Errors
    /// The file was encrypted with a different key, or is damaged.
    pub fn open(&self, file: &[u8]) -> Result<Vec<u8>, AgeError> {
        let rest = file.strip_prefix(&self.header[..]).ok_or(AgeError::Passphrase)?;
        let (nonce, chunks) = rest
            .split_first_chunk()
            .filter(|(_, chunks)| !chunks.is_empty())
            .ok_or(AgeError::Damaged)?;
        let key = self.content_key(nonce);

        let chunks = chunks.chunks(CHUNK_BYTES + TAG_BYTES);
        let count = chunks.len();
        let mut content = Vec::new();
        for (number, chunk) in chunks.enumerate() {
            content
                .extend(decrypt(&key, chunk_nonce(number, count), chunk).ok_or(AgeError::Damaged)?);
        }
        Ok(content)
    }

    /// Derives the key for one file's content from the file key and the file's nonce.
    fn content_key(&self, nonce: &[u8; 16]) -> LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, nonce).extract(&self.file_key);
        LessSafeKey::new(
            secret
                .expand(&[b"payload"], &CHACHA20_POLY1305)
                .expect("HKDF makes keys of 32 bytes")
                .into(),
        )
    }
}

/// The parsed header of a passphrase-encrypted `age` file.
struct Header {
    salt: Vec<u8>,
    /// The logarithm of scrypt's parameter N.
    work: u8,
    /// The file key, encrypted with the key that is derived from the passphrase.
    wrapped: Vec<u8>,
    mac: Vec<u8>,
    /// The length of the part of the header that `mac` covers. `bytes` is the length of the whole
    /// header.
    signed_bytes: usize,
    bytes: usize,
}

impl Header {
    /// Parses the header at the start of `file`. A passphrase-encrypted file has exactly one
    /// recipient, so its header has four lines.
    fn read(file: &[u8]) -> Option<Header> {
        let lines =
            file.strip_prefix(FIRST_LINE.as_bytes())?.split_inclusive(|byte| *byte == b'\n');
        let mut lines = lines.map(|line| str::from_utf8(line).ok()?.strip_suffix('\n'));
        let recipient = lines.next()??;
        let encrypted_key = lines.next()??;
        let mac_line = lines.next()??;
        let (salt, work_factor) = recipient.strip_prefix("-> scrypt ")?.split_once(' ')?;
        let with_newline = |line: &str| line.len() + 1;
        let mac_line_offset =
            FIRST_LINE.len() + with_newline(recipient) + with_newline(encrypted_key);
        Some(Header {
            salt: BASE64.decode(salt).ok()?,
            work: work_factor.parse().ok().filter(|work| (1..=WORK_MAX).contains(work))?,
            wrapped: BASE64.decode(encrypted_key).ok()?,
            mac: BASE64.decode(mac_line.strip_prefix("--- ")?).ok()?,
            // The MAC covers the header up to and including the three dashes.
            signed_bytes: mac_line_offset + "---".len(),
            bytes: mac_line_offset + with_newline(mac_line),
        })
    }
}

/// Derives from the passphrase, with scrypt, the key that encrypts the file key.
fn wrapping_key(passphrase: &[u8], salt: &[u8], work: u8) -> LessSafeKey {
    let salt = [b"age-encryption.org/v1/scrypt", salt].concat();
    let mut key = [0; 32];
    let params = scrypt::Params::new(work, 8, 1).expect("`work` is at most 20");
    scrypt::scrypt(passphrase, &salt, &params, &mut key).expect("scrypt makes keys of 32 bytes");
    LessSafeKey::new(
        UnboundKey::new(&CHACHA20_POLY1305, &key).expect("ChaCha20 has keys of 32 bytes"),
    )
}

/// Derives the key for the header's MAC from the file key.
fn header_key(file_key: &[u8; 16]) -> hmac::Key {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"").extract(file_key);
    secret.expand(&[b"header"], hmac::HMAC_SHA256).expect("HKDF makes keys of 32 bytes").into()
}

/// Returns the nonce of chunk `number` out of `count`. The nonce marks the last chunk, so that a
/// reader notices if a file was cut off between two chunks.
fn chunk_nonce(number: usize, count: usize) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&(number as u64).to_be_bytes());
    nonce[11] = u8::from(number + 1 == count);
    nonce
}

fn encrypt(key: &LessSafeKey, nonce: [u8; 12], plain: &[u8]) -> Vec<u8> {
    let mut bytes = plain.to_vec();
    key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
        .expect("ChaCha20 encrypts up to 256 GB");
    bytes
}

fn decrypt(key: &LessSafeKey, nonce: [u8; 12], sealed: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = sealed.to_vec();
    let length = key
        .open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
        .ok()?
        .len();
    bytes.truncate(length);
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(file: &[u8], passphrase: &str) -> Result<Vec<u8>, AgeError> {
        Key::of(file, passphrase.as_bytes())?.open(file)
    }

    #[test]
    fn a_stored_key_makes_different_files_that_the_passphrase_opens() {
        let key =
            Key::from_bytes(&Key::new(b"right", 2).to_bytes()).expect("a stored key should parse");
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES] {
            let content = vec![7; length];
            let file = key.seal(&content);
            let other = key.seal(&content);
            assert_ne!(file[file.len() - TAG_BYTES..], other[other.len() - TAG_BYTES..]);
            assert_eq!(
                (open(&file, "right"), open(&file, "wrong")),
                (Ok(content), Err(AgeError::Passphrase)),
                "{length}"
            );
        }
        assert!(Key::from_bytes(b"a secret that a person has set by hand").is_none());
    }

    #[test]
    fn each_changed_or_missing_byte_is_noticed() {
        let key = Key::new(b"right", 2);
        let file = key.seal(b"content");
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(
                open(&changed, "right").is_err() && open(&file[..at], "right").is_err(),
                "byte {at}"
            );
        }
        let long = key.seal(&[7; CHUNK_BYTES + 1]);
        assert_eq!(
            open(&long[..long.len() - 1 - TAG_BYTES], "right"),
            Err(AgeError::Damaged),
            "truncation between chunks must be noticed"
        );
        let greedy = String::from_utf8_lossy(&key.header).replace(" 2\n", " 40\n");
        assert_eq!(open(greedy.as_bytes(), "right"), Err(AgeError::Format));
    }
}
