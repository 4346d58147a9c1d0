//! Serves this node's images to other nodes.

use super::{Images, manifest::Blob};
use disco_model::base::digest::Digest;
use disco_os::{helpers, plain_file};
use std::{
    fs::File,
    io::{Seek, SeekFrom},
};

impl Images {
    /// Returns the index, the manifest and the configuration of an image, or `None` if this node
    /// lacks any file of the image.
    pub async fn documents(&self, digest: Digest) -> Option<Vec<Blob>> {
        self.complete(digest).await.map(|known| known.documents)
    }

    /// Opens a file of an image and seeks to `offset`. Returns `None` if this node does not have
    /// the file.
    pub(crate) async fn open_file(&self, file: Digest, offset: u64) -> Option<File> {
        let path = self.store.path(&file);
        let open = move || {
            let mut file = plain_file::open(&path)?;
            file.seek(SeekFrom::Start(offset)).map(|_| file)
        };
        helpers::unblock(open).await.ok()
    }
}
