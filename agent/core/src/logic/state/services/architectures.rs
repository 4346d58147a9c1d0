//! Which processors the nodes have, and which of them can run a pushed image.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeRecord,
    command::Command,
    projects::builds::Architectures,
    services::{
        container::Image,
        image::full_name,
        service::{ServiceSpec, is_name},
    },
};

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The command to propose if a node reports another architecture than its record has.
    pub(crate) fn architecture_change(&self, node: NodeId, reported: &str) -> Option<Command> {
        let is_new = self.nodes.get(&node)?.architecture.as_deref() != Some(reported);
        (is_new && is_name(reported) && self.allows(levels::BUILDS))
            .then(|| Command::NodeArchitecture { node, architecture: reported.into() })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic::state) fn node_architecture(
        &mut self,
        id: NodeId,
        architecture: String,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        node.architecture = Some(architecture);
        CommandOutcome::Done
    }

    /// Returns the CPU architectures that a pushed image supports. `None` means that the image runs
    /// anywhere, or is unknown.
    pub(crate) fn architectures_of(&self, image: &Image) -> Option<&Architectures> {
        self.images
            .as_ref()?
            .get(&full_name(&image.name))?
            .architectures
            .as_ref()?
            .get(&image.digest?)
    }

    /// Whether the node has the labels and the CPU architecture for a task. An unknown architecture
    /// is accepted; the task will report any mismatch.
    pub(crate) fn suits(&self, node: &NodeRecord, spec: &ServiceSpec) -> bool {
        let supported =
            spec.container.as_ref().and_then(|container| self.architectures_of(&container.image));
        self.is_eligible(node, spec)
            && supported
                .zip(node.architecture.as_ref())
                .is_none_or(|(supported, architecture)| supported.contains(architecture))
    }
}
