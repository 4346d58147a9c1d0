//! The `discod` binaries that a node offers to new machines for download. These are the running
//! program, the programs stored for upgrades (in `programs/` in the data dir), and the programs for
//! other architectures (in `artifacts/` in the data dir).
//!
//! A program's name is its SHA-256, so it does not matter which of these places the file comes
//! from. The installer gives a program its final name only once the file is complete and its digest
//! is correct. The running program is read from `/proc/self/exe`, which still refers to that
//! program even if the file on disk is replaced.

use async_channel::Receiver;
use bytes::Bytes;
use disco_os::{digest::Digest, helpers, plain_file};
use std::{
    fs::File,
    io::{self, Read, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

/// Size of one read. A download holds a few chunks in memory.
const CHUNK_BYTES: usize = 32 * 1024;
const OWN: &str = "/proc/self/exe";

/// The programs in `artifacts/` and `programs/`, and the running one.
#[derive(Debug, Clone)]
pub(crate) struct Artifacts {
    folder: PathBuf,
    programs: PathBuf,
}

/// A program that is being sent.
pub struct OutgoingArtifact {
    pub length: u64,
    pub chunks: Receiver<io::Result<Bytes>>,
}

impl Artifacts {
    pub(crate) fn new(data_dir: &Path) -> Artifacts {
        Artifacts { folder: data_dir.join("artifacts"), programs: data_dir.join("programs") }
    }

    /// The digest of the running program.
    ///
    /// # Errors
    /// The program cannot be read.
    pub(crate) fn own(&self) -> io::Result<Digest> {
        disco_os::resident::own_program().cloned()
    }

    /// Opens the binary with this digest: one for another architecture, one stored for an upgrade,
    /// or the running one. Returns `None` if this node does not have it.
    #[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
    fn find(&self, digest: &Digest) -> io::Result<Option<File>> {
        for path in
            [self.folder.join(digest.as_str()), self.programs.join(digest.as_str()).join("discod")]
        {
            match plain_file::open(&path) {
                Ok(file) => return Ok(Some(file)),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Err(_) => {}
            }
        }
        if self.own()? == *digest { File::open(OWN).map(Some) } else { Ok(None) }
    }

    /// Whether this node has the program. Does not check that the file is intact.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        matches!(self.find(digest), Ok(Some(_)))
    }

    /// Returns the size of a program, and up to `bytes_max` of it from `offset` on. Returns `None` if
    /// this node does not have it.
    pub(crate) fn piece(
        &self,
        digest: &Digest,
        offset: u64,
        bytes_max: usize,
    ) -> io::Result<Option<(u64, Vec<u8>)>> {
        let Some(mut file) = self.find(digest)? else { return Ok(None) };
        let total = file.metadata()?.len();
        file.seek(SeekFrom::Start(offset.min(total)))?;
        let mut piece = Vec::new();
        file.take(bytes_max as u64).read_to_end(&mut piece)?;
        Ok(Some((total, piece)))
    }

    /// Opens a program to send it; `None` if this node does not have it.
    ///
    /// # Errors
    /// A file cannot be opened or read.
    pub(crate) async fn send(&self, digest: Digest) -> io::Result<Option<OutgoingArtifact>> {
        let artifacts = self.clone();
        let Some(file) = helpers::unblock(move || artifacts.find(&digest)).await? else {
            return Ok(None);
        };
        Ok(Some(OutgoingArtifact { length: file.metadata()?.len(), chunks: chunks(file) }))
    }
}

/// Reads a file on a helper thread, a little ahead of the receiver, until the file ends or the
/// receiver is dropped.
pub(crate) fn chunks(mut file: impl Read + Send + 'static) -> Receiver<io::Result<Bytes>> {
    let (sender, chunks) = async_channel::bounded(1);
    drop(helpers::unblock(move || {
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let read = match file.read(&mut chunk) {
                Ok(0) => return,
                Ok(read) => {
                    chunk.truncate(read);
                    Ok(Bytes::from(chunk))
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => Err(error),
            };
            let broken = read.is_err();
            if sender.send_blocking(read).is_err() || broken {
                return;
            }
        }
    }));
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_os::digest::Hasher;
    use futures_lite::future::block_on;
    use std::fs;

    fn digest(bytes: &[u8]) -> Digest {
        let mut hasher = Hasher::default();
        hasher.update(bytes);
        hasher.finish()
    }

    fn sent(artifacts: &Artifacts, wanted: &Digest) -> Option<Vec<u8>> {
        block_on(async {
            let outgoing = artifacts.send(wanted.clone()).await.expect("the disk works")?;
            let mut whole = Vec::new();
            while let Ok(chunk) = outgoing.chunks.recv().await {
                whole.extend(chunk.expect("the disk works"));
            }
            assert_eq!(outgoing.length, whole.len() as u64);
            Some(whole)
        })
    }

    #[test]
    fn a_stored_program_is_sent_unchanged() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let artifacts = Artifacts::new(folder.path());
        let program: Vec<u8> = (0..200_000u32).map(|n| (n % 251) as u8).collect();
        let name = digest(&program);
        assert_eq!(sent(&artifacts, &name), None);
        fs::create_dir(folder.path().join("artifacts")).expect("this test made the folder");
        fs::write(folder.path().join("artifacts").join(name.as_str()), &program)
            .expect("this test made the folder");
        assert_eq!(sent(&artifacts, &name), Some(program));
    }

    #[test]
    fn the_running_program_is_sent_without_a_copy() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let artifacts = Artifacts::new(folder.path());
        let own = artifacts.own().expect("this process has a program");
        assert_eq!(sent(&artifacts, &own).map(|whole| digest(&whole)), Some(own));
        assert!(!folder.path().join("artifacts").exists());
    }

    #[test]
    fn only_64_lower_case_digits_are_a_digest() {
        let good = "0123456789abcdef".repeat(4);
        assert_eq!(Digest::parse(&good).map(|d| d.as_str().to_owned()), Some(good.clone()));
        for bad in
            [&good[1..], &good.to_uppercase(), "../../../etc/passwd", "", &format!("{good}0")]
        {
            assert_eq!(Digest::parse(bad), None, "{bad}");
        }
    }
}
