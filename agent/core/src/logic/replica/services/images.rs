//! Determines which container images this node must have, and which nodes it can get an image from.

use crate::logic::{
    replica::{
        Config, Replica,
        cluster::{contact::LeaderContact, own_seat::LocalRaft},
        outbox::Outbox,
    },
    state::State,
};
use disco_model::{
    base::{
        digest::Digest,
        ids::{NodeId, RequestTicket},
        limits::IMAGE_SOURCES_MAX,
    },
    io::Effect,
    projects::{project::ProjectName, secret::SecretValue},
    query::{Answer, DeviceImage, ImageSources},
    services::{
        container::Image,
        image::{full_name, owner},
    },
};
use std::collections::BTreeSet;

#[derive(Default)]
pub(in crate::logic::replica) struct NodeImages {
    /// The list that was last sent to the driver.
    kept: Vec<Image>,
    /// The images that the driver was asked to fetch in advance.
    upcoming: Vec<Image>,
    /// The list that was last sent in `Effect::HoldImages`.
    held: Option<Vec<u64>>,
    /// See `Input::ImagesAwaited`.
    pub(in crate::logic::replica) are_awaited: bool,
}

impl NodeImages {
    /// Returns the nodes from which this node can fetch an image.
    ///
    /// `is_current` says that the local `state` is recent enough to tell which nodes have the
    /// image. Otherwise the known managers are returned, and the list is marked as incomplete.
    fn sources(
        &self,
        digest: Digest,
        state: &State,
        config: &Config,
        is_current: bool,
        contact: &LeaderContact,
    ) -> ImageSources {
        let local_node = config.node;
        // Every manager keeps a copy of each image that a user has pushed (uploaded) to the
        // cluster. `self.kept` lists those images.
        let is_pushed = self.kept.iter().any(|image| image.digest == Some(digest));
        let nodes: Vec<(NodeId, String)> = match is_current {
            true => state
                .nodes_with_image(digest, is_pushed, local_node)
                .into_iter()
                .map(|node| (node.id, node.address.clone()))
                .collect(),
            false => {
                let other_managers =
                    contact.managers().iter().filter(|peer| peer.node != local_node);
                other_managers.map(|peer| (peer.node, peer.address.clone())).collect()
            }
        };
        let nodes = nodes.into_iter().take(IMAGE_SOURCES_MAX).collect();
        ImageSources { nodes, is_complete: is_current, is_pushed }
    }

    /// Asks the image driver to fetch these images in advance, each with its registry login, unless
    /// the list is the same as last time.
    pub(super) fn prefetch(
        &mut self,
        images: Vec<(Image, Option<SecretValue>)>,
        outbox: &mut Outbox,
    ) {
        let requested = images.iter().map(|(image, _)| image);
        if !requested.clone().eq(&self.upcoming) {
            self.upcoming = requested.cloned().collect();
            outbox.push(Effect::Prefetch(images));
        }
    }

    /// Sends the image driver `NodeOrders::held_images`, unless the list is the same as last time.
    pub(super) fn hold(&mut self, images: &[u64], outbox: &mut Outbox) {
        if self.held.as_deref() != Some(images) {
            self.held = Some(images.to_vec());
            outbox.push(Effect::HoldImages(images.to_vec()));
        }
    }

    /// Sends the image driver the list of images that this node must keep, if the list changed. On
    /// a worker, the list is empty.
    pub(super) fn refresh(&mut self, state: &State, seat: &LocalRaft, outbox: &mut Outbox) {
        let images = if seat.is_member() { state.images_of_managers() } else { Vec::new() };
        if images != self.kept {
            self.kept.clone_from(&images);
            outbox.push(Effect::Images(images));
        }
    }
}

impl Replica {
    pub(in crate::logic::replica) fn handle_image_sources(
        &mut self,
        ticket: RequestTicket,
        digest: Digest,
    ) {
        // A worker has no state. A member that has just joined gets its tasks before the state.
        let (_, reported_index) = self.contact.authorities();
        let is_current = self.raft.is_member() && reported_index <= self.applied.index();
        let sources =
            self.tasks.images.sources(digest, &self.state, &self.config, is_current, &self.contact);
        self.outbox.reply(ticket, Answer::ImageSources(sources));
    }

    /// Answers under which names the tasks of `device` need the image `digest`. The device gets no
    /// other image, and its request selects neither the repository nor the login.
    pub(in crate::logic::replica) fn handle_device_images(
        &mut self,
        ticket: RequestTicket,
        device: NodeId,
        digest: Digest,
    ) {
        let state = &self.state;
        let architecture = state.nodes.get(&device).and_then(|node| node.architecture.as_ref());
        let describe = |(service, image): (&str, Image)| DeviceImage {
            login: self.registry_login(&ProjectName::from_full_name(service), image.registry()),
            is_pushed: owner(&image.name).is_some() || state.is_pushed(&full_name(&image.name)),
            architecture: architecture.cloned(),
            image,
        };
        let needed = state.images_of_device(device).filter(|(_, it)| it.digest == Some(digest));
        let images = needed.map(describe).collect();
        self.outbox.reply(ticket, Answer::DeviceImages(images));
    }

    pub(in crate::logic::replica) fn handle_spare_images(&mut self, ticket: RequestTicket) {
        let images = if self.raft.is_member() { self.state.spare_images() } else { Vec::new() };
        self.outbox.reply(ticket, Answer::SpareImages(images));
    }

    pub(in crate::logic::replica) fn handle_device_architectures(&mut self, ticket: RequestTicket) {
        let distinct: BTreeSet<&String> =
            self.state.devices().filter_map(|device| device.architecture.as_ref()).collect();
        let architectures = distinct.into_iter().cloned().collect();
        self.outbox.reply(ticket, Answer::DeviceArchitectures(architectures));
    }
}
