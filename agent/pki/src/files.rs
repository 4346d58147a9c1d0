//! A node's keys and certificates on disk.
//!
//! `node.key` is written first and never changes, so that a node that joins again with the same key
//! gets the same certificate. Each file is replaced atomically, so after a crash it has either the
//! old or the new content. If a file is damaged or missing, the error names the file. The code
//! never silently generates a replacement for a lost file.

use super::{PkiError, new_key, pem};
use disco_model::{
    base::{codec, codec::DecodeError},
    cluster::{
        authority::{CaCertificate, TrustedCas},
        fleet::DeviceRecord,
    },
    io::Keyring,
};
use disco_os::{plain_file, process};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

const KEY: &str = "node.key";
const CERTIFICATE: &str = "node.crt";
const CA: &str = "ca.crt";
/// The prefix of the first line of `ca.crt`. The rest of the line is the version number of the
/// file's CA list.
const VERSION: &str = "# version ";
const KEYRING: &str = "keyring";
const FLEET: &str = "fleet";
const CA_KEY: &str = "ca.key";
const TOKEN: &str = "token";
/// Valid files are far smaller than this.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// An error with one of these files.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    /// An operation on the file failed.
    #[error("cannot {operation} {}", path.display())]
    File {
        /// `read`, `write` or `delete`.
        operation: &'static str,
        /// Which file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file is missing, although the node has already joined or created a cluster.
    #[error("{} is missing, although this node has an identity", .0.display())]
    Missing(PathBuf),
    /// The content is invalid.
    #[error("{} is damaged", path.display())]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// The parser's error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The files in one folder. In a data dir, only the process that holds the data dir's lock may
/// write these files.
#[derive(Clone, Debug)]
pub struct KeyFiles {
    folder: PathBuf,
}

impl KeyFiles {
    /// The files of this data dir.
    pub fn new(folder: &Path) -> KeyFiles {
        KeyFiles { folder: folder.to_owned() }
    }

    /// Returns the node's key (PKCS#8 DER). Creates and saves a key if there is none, so call this
    /// only for a node that belongs to no cluster yet. A new key would give a member another node
    /// id.
    ///
    /// # Errors
    /// The key is damaged, or the file cannot be read or written.
    pub fn key_or_new(&self) -> Result<Vec<u8>, FilesError> {
        match self.read(KEY)? {
            Some(text) => self.key_in(&text),
            None => {
                let key = new_key();
                self.write(KEY, pem::key_to_pem(&key).as_bytes(), 0o600)?;
                Ok(key)
            }
        }
    }

    /// Returns the key (PKCS#8 DER) of a node that belongs to a cluster, and so must have one.
    ///
    /// # Errors
    /// The key is missing or damaged, or the file cannot be read.
    pub fn key(&self) -> Result<Vec<u8>, FilesError> {
        self.key_in(&self.required(KEY)?)
    }

    /// The node's certificate and the CA's (both DER).
    ///
    /// # Errors
    /// A file is missing, damaged or unreadable.
    pub fn certificates(&self) -> Result<(Vec<u8>, Vec<u8>), FilesError> {
        Ok((self.certificate_in(CERTIFICATE)?, self.certificate_in(CA)?))
    }

    /// All certificates of the node (DER), the newest last, and the CAs that it trusts.
    ///
    /// # Errors
    /// A file is missing, damaged or unreadable.
    pub fn all_certificates(&self) -> Result<(Vec<Vec<u8>>, TrustedCas), FilesError> {
        // Fail early unless the node's certificate file and the CA file each have a certificate.
        self.certificates()?;

        let text = self.required(CA)?;
        let parse_all = |name: &'static str, text: &[u8]| {
            pem::certificates_from_pem(text, "certificate")
                .map_err(|error| self.damaged(name, error))
        };
        let trusted = parse_all(CA, &text)?.into_iter().map(CaCertificate).collect();

        // The list of trusted CAs has a version, so that an older list never replaces a newer one.
        // It is in the file's first line, and is 0 if that line is missing.
        let version = text
            .strip_prefix(VERSION.as_bytes())
            .and_then(|rest| rest.split(|byte| *byte == b'\n').next());
        let version =
            version.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0);

        Ok((
            parse_all(CERTIFICATE, &self.required(CERTIFICATE)?)?,
            TrustedCas { trusted, version, ..TrustedCas::default() },
        ))
    }

    /// Saves the CAs that the node trusts. They are all in one file, so after a crash the file has
    /// either the old or the new list.
    pub fn save_authorities(&self, authorities: &TrustedCas) -> Result<(), FilesError> {
        let certificates: String =
            authorities.trusted.iter().map(|ca| pem::certificate_to_pem(&ca.0)).collect();
        self.write(
            CA,
            format!("{VERSION}{}\n{certificates}", authorities.version).as_bytes(),
            0o644,
        )
    }

    /// Saves the node's certificate and the CA's (both DER).
    pub fn save_certificates(&self, certificate: &[u8], ca: &[u8]) -> Result<(), FilesError> {
        self.write(CA, pem::certificate_to_pem(ca).as_bytes(), 0o644)?;
        self.save_own(&[certificate.to_vec()])
    }

    /// Replaces `node.crt` with these certificates of the node (DER), the newest last.
    pub fn save_own(&self, certificates: &[Vec<u8>]) -> Result<(), FilesError> {
        let text: String =
            certificates.iter().map(|certificate| pem::certificate_to_pem(certificate)).collect();
        self.write(CERTIFICATE, text.as_bytes(), 0o644)
    }

    /// Reads the keyring, the file with the cluster's secret keys. Returns `None` if this node has
    /// none, as on a worker.
    ///
    /// # Errors
    /// The keyring is damaged, or the file cannot be read.
    pub fn keyring(&self) -> Result<Option<Keyring>, FilesError> {
        let Some(bytes) = self.read(KEYRING)? else { return Ok(None) };
        codec::decode(&bytes).map(Some).map_err(|error: DecodeError| self.damaged(KEYRING, error))
    }

    /// Reads what a device knows of the fleet key. `None`: the node has never got such a key.
    ///
    /// # Errors
    /// The record is damaged, or the file cannot be read.
    pub fn device_record(&self) -> Result<Option<DeviceRecord>, FilesError> {
        let Some(bytes) = self.read(FLEET)? else { return Ok(None) };
        codec::decode(&bytes).map(Some).map_err(|error: DecodeError| self.damaged(FLEET, error))
    }

    pub fn save_device_record(&self, record: &DeviceRecord) -> Result<(), FilesError> {
        self.write(FLEET, &codec::encode(record), 0o644)
    }

    /// The error for a Raft member whose keyring file is missing.
    pub fn keyring_missing(&self) -> FilesError {
        FilesError::Missing(self.folder.join(KEYRING))
    }

    /// Saves the keyring; `None` deletes it. The change is durable when this returns.
    pub fn save_keyring(&self, keyring: Option<&Keyring>) -> Result<(), FilesError> {
        match keyring {
            Some(keyring) => self.write(KEYRING, &codec::encode(keyring), 0o600),
            None => {
                let path = self.folder.join(KEYRING);
                match fs::remove_file(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        Err(failed("delete", path)(error))
                    }
                    _ => self.sync().map_err(failed("delete", path)),
                }
            }
        }
    }

    /// Parses and validates the PEM text of `node.key`.
    fn key_in(&self, text: &[u8]) -> Result<Vec<u8>, FilesError> {
        let key =
            pem::key_from_pem(text, "key").and_then(|key| super::public_key(&key).map(|_| key));
        key.map_err(|error| self.damaged(KEY, error))
    }

    /// Reads and validates the first certificate in the file `name`.
    fn certificate_in(&self, name: &'static str) -> Result<Vec<u8>, FilesError> {
        let damaged = |error: PkiError| self.damaged(name, error);
        let certificate =
            pem::certificate_from_pem(&self.required(name)?, "certificate").map_err(damaged)?;
        match name {
            CA => super::ca_cluster(&certificate).map(drop),
            _ => super::Identity::read(&certificate).map(drop),
        }
        .map_err(damaged)?;
        Ok(certificate)
    }

    /// Reads a file that must exist.
    fn required(&self, name: &str) -> Result<Vec<u8>, FilesError> {
        self.read(name)?.ok_or_else(|| FilesError::Missing(self.folder.join(name)))
    }

    /// Reads up to `FILE_BYTES_MAX` of the file `name`. Returns `None` if it does not exist.
    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, FilesError> {
        use io::Read;
        let path = self.folder.join(name);
        let mut bytes = Vec::new();
        let read = plain_file::open(&path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        match read {
            Ok(_) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", path)(error)),
        }
    }

    /// Replaces a file atomically and durably.
    fn write(&self, name: &str, bytes: &[u8], mode: u32) -> Result<(), FilesError> {
        let path = self.folder.join(name);
        process::replace(&path, bytes, mode)
            .and_then(|()| self.sync())
            .map_err(failed("write", path))
    }

    /// Syncs the folder. A new file name survives a power cut only after its folder is synced
    /// (fsync(2)).
    fn sync(&self) -> io::Result<()> {
        fs::File::open(&self.folder)?.sync_all()
    }

    fn damaged(
        &self,
        name: &str,
        error: impl std::error::Error + Send + Sync + 'static,
    ) -> FilesError {
        FilesError::Damaged { path: self.folder.join(name), source: Box::new(error) }
    }
}

/// The CA's key, its certificate and the join token, which `disco init --image` writes into a
/// folder to be built into a machine image.
pub struct ImageFiles {
    files: KeyFiles,
}

impl ImageFiles {
    pub fn new(folder: &Path) -> ImageFiles {
        ImageFiles { files: KeyFiles::new(folder) }
    }

    /// The CA's key (PKCS#8 DER) and certificate (DER), and the token as text.
    ///
    /// # Errors
    /// A file is missing, damaged or unreadable.
    pub fn read(&self) -> Result<(Vec<u8>, Vec<u8>, String), FilesError> {
        let key = pem::key_from_pem(&self.files.required(CA_KEY)?, "CA key")
            .map_err(|error| self.files.damaged(CA_KEY, error))?;
        let certificate = self.files.certificate_in(CA)?;
        let token = String::from_utf8(self.files.required(TOKEN)?)
            .map_err(|error| self.files.damaged(TOKEN, error))?;
        Ok((key, certificate, token.trim().to_owned()))
    }

    pub fn write(&self, key: &[u8], certificate: &[u8], token: &str) -> Result<(), FilesError> {
        self.files.write(CA_KEY, pem::key_to_pem(key).as_bytes(), 0o600)?;
        self.files.write(CA, pem::certificate_to_pem(certificate).as_bytes(), 0o644)?;
        self.files.write(TOKEN, format!("{token}\n").as_bytes(), 0o600)
    }
}

fn failed(operation: &'static str, path: PathBuf) -> impl FnOnce(io::Error) -> FilesError {
    move |source| FilesError::File { operation, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, public_key};
    use disco_model::base::ids::{ClusterId, NodeId};
    use std::os::unix::fs::PermissionsExt;

    fn ring() -> Keyring {
        Keyring {
            ca_key: vec![1],
            join_key: vec![2; 32],
            secrets_key: vec![3; 32],
            epoch: 4,
            next: None,
        }
    }

    #[test]
    fn saved_files_can_be_loaded_and_only_the_owner_can_read_secrets() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let files = KeyFiles::new(folder.path());
        let key = files.key_or_new().expect("a new key is created");
        assert_eq!(files.key_or_new().expect("the file exists"), key);
        assert_eq!(files.key().expect("the file exists"), key);
        let authority = Authority::create(ClusterId(1), 0);
        let certificate = authority
            .sign_node(NodeId(1), &public_key(&key).expect("a valid key"), 0)
            .expect("32 bytes");
        files.save_certificates(&certificate, authority.certificate()).expect("the disk works");
        assert_eq!(
            files.certificates().expect("the file exists"),
            (certificate, authority.certificate().to_vec())
        );
        assert_eq!(files.keyring().expect("a missing keyring is not an error"), None);
        files.save_keyring(Some(&ring())).expect("the disk works");
        assert_eq!(files.keyring().expect("the file exists"), Some(ring()));
        for secret in [KEY, KEYRING] {
            let mode = fs::metadata(folder.path().join(secret))
                .expect("the file exists")
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o600, "{secret}");
        }
        files.save_keyring(None).expect("the disk works");
        files.save_keyring(None).expect("a second removal succeeds");
        assert_eq!(files.keyring().expect("a missing keyring is not an error"), None);
    }

    #[test]
    fn missing_and_damaged_files_are_named() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let files = KeyFiles::new(folder.path());
        assert!(
            files
                .key()
                .expect_err("a missing key is an error")
                .to_string()
                .ends_with("node.key is missing, although this node has an identity")
        );
        assert!(files.certificates().is_err());
        for (name, load) in [
            (
                KEY,
                (|files| files.key_or_new().map(drop)) as fn(&KeyFiles) -> Result<(), FilesError>,
            ),
            (CERTIFICATE, |files| files.certificates().map(drop)),
            (KEYRING, |files| files.keyring().map(drop)),
        ] {
            for bytes in [b"".as_slice(), b"rubbish"] {
                fs::write(folder.path().join(name), bytes).expect("the disk works");
                let error = load(&files).expect_err("a damaged file is an error").to_string();
                assert!(error.ends_with(&format!("{name} is damaged")), "{error}");
            }
        }
    }
}
