//! Serves this node's images to other nodes.

use super::{Images, blobs::BlobStore, manifest::Blob};
use disco_model::base::digest::Digest;
use disco_os::{digest::HashingReader, helpers, plain_file};
use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
};

impl Images {
    /// Returns the index, the manifest and the configuration of an image, or `None` if this node
    /// lacks any file of the image, or does not know that `origin` has it.
    pub async fn documents(&self, digest: Digest, origin: &str) -> Option<Vec<Blob>> {
        self.usable(digest, origin).await.map(|known| known.documents)
    }

    /// Whether this node has the image, but does not know that the repository `origin` has it. The
    /// image must then come from that repository, even if a project has pushed the same image.
    pub(crate) async fn withholds(&self, digest: Digest, origin: &str) -> bool {
        !self.pushed.is_shared(&digest)
            && self.complete_record(digest).await.is_some()
            && self.usable(digest, origin).await.is_none()
    }

    /// Opens a file of an image and seeks to `offset`. Returns `None` if this node does not have
    /// the file.
    #[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
    pub(crate) async fn open_file(
        &self,
        file: Digest,
        offset: u64,
    ) -> Option<Box<dyn Read + Send>> {
        let store = self.store.clone();
        let open = move || -> io::Result<Box<dyn Read + Send>> {
            let mut opened = plain_file::open(&store.path(&file))?;

            // A read of the whole file also verifies its digest, and deletes the file if it is
            // damaged.
            if offset == 0 {
                return Ok(Box::new(Checked {
                    from: Some(HashingReader::new(opened)),
                    digest: file,
                    store,
                }));
            }
            opened.seek(SeekFrom::Start(offset))?;
            Ok(Box::new(opened))
        };
        helpers::unblock(open).await.ok()
    }
}

/// A reader that verifies its file's digest at the end, and deletes the file if it is damaged.
/// Otherwise no push would replace the file, because pushes omit the layers that the node has.
struct Checked {
    from: Option<HashingReader<File>>,
    digest: Digest,
    store: BlobStore,
}

impl Read for Checked {
    #[allow(clippy::disallowed_methods, reason = "runs on helper threads")]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(from) = &mut self.from else { return Ok(0) };
        let read = from.read(buffer)?;
        let ended = self.from.take_if(|_| read == 0 && !buffer.is_empty());
        if ended.is_some_and(|from| from.finish() != self.digest)
            && self.store.delete_damaged(&self.digest)?
        {
            log::warn!("deleted the damaged image file {}", self.digest);
        }
        Ok(read)
    }
}
