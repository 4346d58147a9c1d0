//! Gets images from other nodes, and tells other managers to copy images.
//!
//! Each image has a connection of its own. If images shared the connection with Raft messages, a
//! large file would delay those messages.

use super::{Peers, keeping};
use disco_model::base::{digest::Digest, ids::NodeId};
use disco_pki::ExpectedServer;
use futures_lite::{Stream, StreamExt};
use proto::{Channel, v1};
use tonic::Status;

/// A node that may have an image.
#[derive(Clone)]
pub struct ImageSource {
    pub node: NodeId,
    image: Digest,
    /// The repository in the image's name, like `ghcr.io/acme/app`. The node offers the image only
    /// if a name in this repository may use it. Empty accepts a copy from any source.
    pub(crate) origin: String,
    /// If set, the node must not ask other nodes for the image.
    only_here: bool,
    channel: Channel,
}

/// What a node says about an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageDocuments {
    /// The digests and sizes of the image's index, manifest and configuration. Empty if the node
    /// cannot get the image.
    pub documents: Vec<(Digest, u64)>,
    /// Whether a user has pushed the image, in which case no registry has it.
    pub is_pushed: bool,
}

impl Peers {
    /// Returns a handle for downloading an image from `node`.
    ///
    /// `origin` is the repository in the image's name, like `ghcr.io/acme/app`. With `only_here`,
    /// `node` must serve its own copy, and not ask further nodes for the image.
    pub(crate) fn image_source(
        &self,
        node: NodeId,
        address: &str,
        image: Digest,
        origin: &str,
        only_here: bool,
    ) -> ImageSource {
        ImageSource {
            node,
            image,
            origin: origin.to_owned(),
            only_here,
            channel: self.channel(address, ExpectedServer::Node(node)),
        }
    }

    /// Makes a manager copy an image from another node. `from` is that node's id and address. The
    /// stream ends when the manager has the whole image.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn copy_image(
        &self,
        (manager, address): (NodeId, &str),
        image: Digest,
        from: (NodeId, &str),
    ) -> Result<impl Stream<Item = Result<u32, Status>> + Send + 'static, Status> {
        let request = v1::CopyImageRequest {
            digest: image.bytes().to_vec(),
            node: from.0.to_string(),
            address: from.1.to_owned(),
        };
        let progress = self.client(manager, address).copy_image(request).await?.into_inner();
        Ok(progress.map(|progress| progress.map(|progress| progress.percent)))
    }
}

impl ImageSource {
    /// Asks the node for the digests and sizes of the image's JSON documents.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn documents(&self) -> Result<ImageDocuments, Status> {
        let reply = self.channel.peer_client().image_documents(self.query()).await?.into_inner();
        let parse_entry = |file: v1::FileInfo| Some((Digest::read(&file.digest)?, file.bytes));
        Ok(ImageDocuments {
            documents: reply.documents.into_iter().filter_map(parse_entry).collect(),
            is_pushed: reply.pushed,
        })
    }

    /// Downloads a file of the image, starting at `offset`. The stream may end before the end of
    /// the file.
    ///
    /// # Errors
    /// The node's refusal, or `UNAVAILABLE` if it cannot be reached.
    pub async fn file(
        &self,
        file: Digest,
        offset: u64,
    ) -> Result<impl Stream<Item = Result<Vec<u8>, Status>> + Send + 'static, Status> {
        let request = v1::ImageFileRequest {
            image: Some(self.query()),
            digest: file.bytes().to_vec(),
            offset,
        };
        let pieces = self.channel.peer_client().image_file(request).await?.into_inner();
        Ok(keeping(self.channel.clone(), pieces).map(|piece| piece.map(|piece| piece.data)))
    }

    fn query(&self) -> v1::ImageQuery {
        v1::ImageQuery {
            digest: self.image.bytes().to_vec(),
            only_here: self.only_here,
            origin: self.origin.clone(),
        }
    }
}
