//! Tells the user in a plan whether a new placement selects devices, which then get the service's
//! secrets.

use crate::logic::state::{State, has_labels};
use disco_model::{
    cluster::node::ROLE_LABEL,
    services::{service::ServiceSpec, service_record::ServiceRecord},
};

/// Returns a note if the service `name` is new or gets another placement, and that concerns
/// devices.
pub(super) fn device_note(state: &State, name: &str, spec: &ServiceSpec) -> Option<String> {
    let old = state.services.get(name).map(ServiceRecord::spec);
    // The plan for a new cluster does not know its servers yet.
    if state.nodes.is_empty() || old.is_some_and(|old| old.is_placed_like(spec)) {
        return None;
    }
    if state.may_run_on_devices(name, spec) {
        return Some(match (spec.named_node(), state.label_of_no_server(spec)) {
            (Some(node), _) if state.named_nodes(name, spec).is_empty() => {
                format!("it waits for a device or a server named {node}")
            }
            (Some(node), _) => format!("it runs on the device {node}"),
            (None, Some((key, value))) => {
                format!("it may run on devices, because no server has the label {key}={value}")
            }
            (None, None) => "it may run on devices, as when it last had this placement".into(),
        });
    }

    if old.is_some_and(|old| state.has_devices_for(name, old)) {
        let mut volumes = spec.stateful_mounts().filter_map(|name| state.volume(name));
        return Some(match volumes.find(|volume| state.is_device(volume.node)) {
            Some(volume) => format!(
                "it no longer runs on devices, so it waits until `disco volume move` has moved its \
                 data from {}",
                state.nodes[&volume.node].name
            ),
            None => "it no longer runs on devices".into(),
        });
    }
    let is_by_labels = spec.named_node().is_none() && !spec.labels.is_empty();
    (is_by_labels && state.devices().any(|node| has_labels(node, spec))).then(|| {
        format!(
            "it runs on no device, because servers have its labels too ({ROLE_LABEL}=device \
             selects devices)"
        )
    })
}
