//! Decides what may run on a volunteer's node, whose owner can read everything on it.

use crate::logic::{levels, state::State};
use disco_model::{cluster::node::NodeRecord, services::service::ServiceSpec};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Whether the node may get the secrets and data of a service. The owner of a volunteer's node
    /// can read everything on it, so such a node is trusted only if the service has nothing to
    /// protect, allows volunteers, or already has a volume there.
    pub(crate) fn trusts(&self, node: &NodeRecord, spec: &ServiceSpec) -> bool {
        let has_volume = || {
            spec.stateful_mounts()
                .filter_map(|name| self.volume(name))
                .any(|volume| volume.node == node.id)
        };
        let needs_protection = || {
            self.allows(levels::VOLUNTEERS)
                && spec.on_volunteers != Some(true)
                && spec.has_secrets_or_data()
        };
        !node.is_volunteer() || !needs_protection() || has_volume()
    }
}
