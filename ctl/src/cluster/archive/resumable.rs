//! Prepares an image archive so that an interrupted push of it can resume.
//!
//! The node recognizes a repeated push by the digest of the bytes to send. So these bytes are first
//! written to a temporary file and hashed.

use super::{Archive, ask_for_layers, known_layers::temporary_file, pack};
use crate::cluster::client::Client;
use disco_os::digest::HashingReader;
use proto::v1;
use std::io::{self, Seek as _};

impl Archive {
    /// Makes a push of this archive as the image `name` resumable. Returns the archive unchanged if
    /// the node is on this machine, or if there is no room for a temporary copy.
    ///
    /// # Errors
    /// The archive cannot be read, or the copy cannot be written.
    pub async fn resumable(self, client: &mut Client, name: &str) -> io::Result<Archive> {
        if client.is_local() {
            return Ok(self);
        }
        // Create a temporary file, if there is room for the archive's size (`self.bytes`). The size
        // of a pipe is unknown, so a pipe is not copied.
        let Some(mut copy) = self.bytes.and_then(temporary_file) else { return Ok(self) };
        let known_layers = ask_for_layers(client, name).await;

        smol::unblock(move || {
            // Write a gzipped (`true`) copy without the layers that the cluster has. `first_bytes`
            // is the start of the archive, which was read from `file` earlier to detect the format.
            // A retry produces the same copy, unless the cluster has gained or lost a layer.
            pack(&self.first_bytes, &self.file, &mut copy, &known_layers, true)?;
            copy.rewind()?;
            let mut hashing = HashingReader::new(&mut copy);
            let bytes = io::copy(&mut hashing, &mut io::sink())?;
            let digest = hashing.finish().bytes().to_vec();
            Ok(Archive {
                file: copy,
                first_bytes: Vec::new(),
                bytes: Some(bytes),
                adds_to_image: self.adds_to_image,
                resumable: Some(v1::FileInfo { digest, bytes }),
            })
        })
        .await
    }
}
