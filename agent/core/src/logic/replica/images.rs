//! Determines which container images this node must have, and which nodes it can get an image from.

use super::Replica;
use disco_model::{
    digest::Digest,
    ids::{NodeId, Ticket},
    io::Effect,
    limits::IMAGE_SOURCES_MAX,
    query::{Answer, ImageSources},
};

impl Replica {
    /// Sends the image driver the list of images that this node must keep, if the list changed. On a worker, the list is empty.
    pub(super) fn refresh_images(&mut self) {
        let images = if self.consensus.is_some() { self.state.images_of_managers() } else { Vec::new() };
        if images != self.images {
            self.images.clone_from(&images);
            self.effects.push_back(Effect::Images(images));
        }
    }

    pub(super) fn handle_image_sources(&mut self, ticket: Ticket, digest: Digest) {
        let sources = self.image_sources(digest);
        self.reply(ticket, Answer::ImageSources(sources));
    }

    fn image_sources(&self, digest: Digest) -> ImageSources {
        let me = self.config.node;
        let is_pushed = self.images.iter().any(|image| image.digest == Some(digest));
        let nodes: Vec<(NodeId, String)> = match self.consensus {
            Some(_) => self.state.nodes_with_image(digest, is_pushed, me).into_iter().map(|n| (n.id, n.address.clone())).collect(),
            // A worker knows only managers.
            None => self.contact.managers().iter().map(|peer| (peer.node, peer.address.clone())).collect(),
        };
        let nodes = nodes.into_iter().take(IMAGE_SOURCES_MAX).collect();
        ImageSources { nodes, is_complete: self.consensus.is_some(), is_pushed }
    }
}
