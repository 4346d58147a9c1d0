//! Stores the files of a backup repository in an S3 bucket.
//!
//! Only managers talk to S3, because a hijacked worker with the bucket's key could delete the
//! backups of all volumes. The leader, which does the writing, keeps each file on its own disk
//! until S3 has stored it, so that a failed upload can be repeated.

use super::{keeper::RepositoryStore, place::PlaceFiles};
use disco_copies::{GET_BYTES_MAX, RepositoryStorage, is_name};
use disco_model::volumes::copies::BucketAccess;
use proto::pacing::blocking_pacer;
use ring::digest::{Context, SHA256};
use sigv4_ec2::{Client, Credentials, S3};
use std::{
    fs::{DirBuilder, File},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
};

/// `PAGES_MAX` limits the number of pages in one S3 listing. `FILES_MAX` limits the number of file
/// names that `list` holds in memory.
const PAGES_MAX: usize = 10_000;
const FILES_MAX: usize = 2_000_000;
/// An object with a longer name is not ours.
const NAME_BYTES_MAX: usize = 100;

/// A backup repository in a bucket. The process that backs up a volume never uses this directly:
/// the leader relays its requests, so the volume's node needs no key to the bucket.
///
/// A throttled request (429 or 503) is retried for more than nine minutes, and no service is paused
/// during that time. Other temporary failures, such as a lost connection or `400 RequestTimeout`,
/// are retried three times. `disco restore` prints each wait.
pub(crate) struct BucketFiles {
    s3: S3,
    /// The prefix of all the repository's keys. It ends with a slash.
    prefix: String,
    spool: PathBuf,
}

impl BucketFiles {
    /// Opens a repository in a bucket. `folder` is its full location: the S3 endpoint, the region,
    /// and a path of the form `BUCKET/PREFIX`. `spool` is a folder for files that are waiting to be
    /// uploaded.
    ///
    /// # Errors
    /// The secret does not have the form `ACCESS_KEY_ID:SECRET_ACCESS_KEY`, or the path has no
    /// folder after the bucket.
    pub(crate) fn new(
        BucketAccess { folder, key: credentials }: &BucketAccess,
        spool: PathBuf,
    ) -> io::Result<BucketFiles> {
        let (bucket, prefix) = folder.path.split_once('/').ok_or_else(|| {
            io::Error::other("a backup repository needs its own folder in the bucket")
        })?;
        let s3 = if folder.uses_role() {
            S3::new(
                &folder.endpoint,
                &folder.region,
                bucket,
                Client::builder(&folder.region).build().map_err(io::Error::other)?,
            )
        } else {
            // `credentials` is the value of a secret, and `folder.key` is that secret's name.
            let format_error = || {
                io::Error::other(format!(
                    "the secret `{}` must be ACCESS_KEY_ID:SECRET_ACCESS_KEY",
                    folder.key
                ))
            };
            let (id, secret) = credentials.as_login().ok_or_else(format_error)?;
            S3::new(
                &folder.endpoint,
                &folder.region,
                bucket,
                Credentials::new(id.trim(), secret.trim(), None),
            )
        };
        // `watching` gives each of the client's connections a pacer, which regulates its speed.
        Ok(BucketFiles { s3: s3.watching(blocking_pacer), prefix: format!("{prefix}/"), spool })
    }

    /// Deletes the repository. Skips objects whose names are not valid names of repository files.
    ///
    /// # Errors
    /// The storage refuses, or cannot be reached.
    pub(crate) fn delete_all(&self) -> io::Result<()> {
        self.each_object(
            "",
            |name, _| if is_name(name) { self.delete_object(name) } else { Ok(()) },
        )
    }

    /// Writes the content to an unnamed temporary file. Returns the file and its SHA-256.
    fn spooled(&self, content: &mut dyn Read) -> io::Result<(File, String)> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.spool)?;
        let mut file = tempfile::tempfile_in(&self.spool)?;
        let mut digest = Context::new(&SHA256);
        let mut piece = vec![0; 32 << 10];
        while let count @ 1.. = content.read(&mut piece)? {
            digest.update(&piece[..count]);
            file.write_all(&piece[..count])?;
        }
        Ok((file, hex::encode(digest.finish())))
    }

    /// Returns the S3 key of the repository's file `name`. Fails if no file of a repository can
    /// have that name.
    fn key(&self, name: &str) -> io::Result<String> {
        let key = is_name(name).then(|| format!("{}{name}", self.prefix));
        key.ok_or_else(|| {
            io::Error::new(
                ErrorKind::InvalidInput,
                "this is not a valid file name in a backup repository",
            )
        })
    }

    /// Calls `visit` with the name and size of each object under `folder`, fetching the listing
    /// page by page. Both `folder` and the names are relative to this repository's prefix. Objects
    /// with overlong names are not ours, and are skipped.
    fn each_object(
        &self,
        folder: &str,
        mut visit: impl FnMut(&str, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut page_token = None;
        for _ in 0..PAGES_MAX {
            let page = self.s3.list(&format!("{}{folder}", self.prefix), page_token.as_deref())?;
            let names = page
                .objects
                .iter()
                .filter_map(|(key, length)| Some((key.strip_prefix(&self.prefix)?, *length)));
            names
                .filter(|(name, _)| name.len() <= NAME_BYTES_MAX)
                .try_for_each(|(name, length)| visit(name, length))?;
            page_token = page.next;
            if page_token.is_none() {
                return Ok(());
            }
        }
        Err(too_many())
    }
}

impl PlaceFiles for BucketFiles {
    fn put_object(&self, name: &str, mut content: &[u8]) -> io::Result<()> {
        let (file, digest) = self.spooled(&mut content)?;
        self.s3.put(&format!("{}{name}", self.prefix), &file, &digest)
    }

    fn delete_object(&self, name: &str) -> io::Result<()> {
        self.s3.delete(&format!("{}{name}", self.prefix))
    }

    fn objects(&self, below: &str) -> io::Result<Vec<(String, u64)>> {
        let mut objects = Vec::new();
        self.each_object(below, |name, length| {
            objects.push((name.to_owned(), length));
            if objects.len() > FILES_MAX { Err(too_many()) } else { Ok(()) }
        })?;
        Ok(objects)
    }
}

fn too_many() -> io::Error {
    io::Error::other("the bucket lists too many files")
}

impl RepositoryStore for BucketFiles {
    /// `config` is the only file that needs protection against overwriting. Every other file is
    /// named after the digest of its content, so `put` cannot change it.
    fn protects(&mut self, name: &str) -> io::Result<bool> {
        match (name == "config").then(|| self.get(name, 0, 1)) {
            Some(Ok(_)) => Ok(true),
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(false),
        }
    }

    fn room(&self, _prunes: bool) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

impl RepositoryStorage for BucketFiles {
    fn put(&mut self, name: &str, _length: u64, content: &mut dyn Read) -> io::Result<()> {
        let key = self.key(name)?;
        let (file, digest) = self.spooled(content)?;
        // Every file except `config` is named after its SHA-256. Checking that ensures that a `put`
        // cannot replace a stored file with other content.
        if name != "config" && !name.ends_with(&digest) {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "the file's content does not match its name",
            ));
        }
        self.s3.put(&key, &file, &digest)
    }

    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.s3.get(&self.key(name)?, from, if length == 0 { GET_BYTES_MAX } else { length })
    }

    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let mut files = self.objects(&format!("{folder}/"))?;
        files.retain(|(name, _)| is_name(name));
        Ok(files)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.s3.delete(&self.key(name)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::{projects::secret::SecretValue, volumes::backup_options::Bucket};

    #[test]
    fn a_node_can_neither_change_a_file_nor_leave_its_repository() {
        let spool = tempfile::tempdir().expect("a temporary folder");
        let folder = Bucket {
            path: "b/data.2".into(),
            endpoint: "http://127.0.0.1:1".into(),
            region: "r".into(),
            key: "s3".into(),
            key_owner: None,
        };
        let access = BucketAccess { folder, key: SecretValue::new(b"id:word".to_vec()) };
        let mut files = BucketFiles::new(&access, spool.path().into()).expect("the key is valid");
        let mut put = |name: &str| files.put(name, 1, &mut &b"x"[..]).map_err(|error| error.kind());
        assert_eq!(put(&format!("index/{}", "ab".repeat(32))), Err(ErrorKind::InvalidData));
        assert_eq!(put("../other.3/config"), Err(ErrorKind::InvalidInput));
    }
}
