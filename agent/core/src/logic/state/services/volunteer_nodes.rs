//! Decides what may run on a volunteer's node, whose owner can read everything on it.

use crate::logic::{kinds, state::State};
use disco_model::{
    cluster::node::NodeRecord, machines::node_image::is_volunteer, services::service::ServiceSpec,
};

impl State {
    /// Whether the node may get the secrets and data of a service. A volume that it has already
    /// stays.
    pub(crate) fn trusts(&self, node: &NodeRecord, spec: &ServiceSpec) -> bool {
        let has_volume = || {
            spec.data().filter_map(|name| self.volume(name)).any(|volume| volume.node == node.id)
        };
        let is_guarded = || {
            self.allows(kinds::VOLUNTEERS)
                && spec.on_volunteers != Some(true)
                && spec.has_secrets_or_data()
        };
        !is_volunteer(node) || !is_guarded() || has_volume()
    }
}
