//! Tells the user in a plan whether a new placement selects devices, which then get the service's
//! secrets.

use crate::logic::state::{State, has_labels};
use disco_model::{
    cluster::node::ROLE_LABEL,
    projects::{project::ProjectName, script::Declaration},
    services::{service::ServiceSpec, service_record::ServiceRecord},
};
use std::collections::BTreeMap;

/// What a service's new placement means for devices.
enum DeviceNote {
    /// The service may run on any device that has its labels, for this reason. Most services of a
    /// fleet have the same one.
    MayRun {
        reason: String,
    },
    Other(String),
}

/// Returns a note for each service of `declaration` that is new or gets another placement, if that
/// concerns devices. Of the services that may run on devices for the same reason, only the first has
/// a note, which names the others.
pub(super) fn device_notes<'a>(
    state: &State,
    project: &ProjectName,
    declaration: &'a Declaration,
) -> BTreeMap<&'a str, String> {
    let mut notes = BTreeMap::new();
    let mut services_by_reason: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, spec) in &declaration.services {
        if declaration.is_untouched(name) {
            continue;
        }
        match device_note(state, name, spec) {
            Some(DeviceNote::MayRun { reason }) => {
                services_by_reason.entry(reason).or_default().push(name)
            }
            Some(DeviceNote::Other(text)) => _ = notes.insert(name.as_str(), text),
            None => {}
        }
    }

    for (reason, services) in services_by_reason {
        let others = Vec::from_iter(services[1..].iter().map(|name| project.short_name(name)));
        let mut text = format!("it may run on devices, {reason}");
        if !others.is_empty() {
            text += &format!(", and so may {}", others.join(", "));
        }
        notes.insert(services[0], text);
    }
    notes
}

fn device_note(state: &State, name: &str, spec: &ServiceSpec) -> Option<DeviceNote> {
    let old = state.services.get(name).map(ServiceRecord::spec);
    // The plan for a new cluster does not know its servers yet.
    if state.nodes.is_empty() || old.is_some_and(|old| old.is_placed_like(spec)) {
        return None;
    }
    if !state.may_run_on_devices(name, spec) {
        return note_without_devices(state, name, spec).map(DeviceNote::Other);
    }
    Some(match (spec.named_node(), state.label_of_no_server(spec)) {
        (Some(node), _) if state.named_nodes(name, spec).is_empty() => {
            DeviceNote::Other(format!("it waits for a device or a server named {node}"))
        }
        (Some(node), _) => DeviceNote::Other(format!("it runs on the device {node}")),
        (None, Some((key, value))) => {
            DeviceNote::MayRun { reason: format!("because no server has the label {key}={value}") }
        }
        (None, None) => DeviceNote::MayRun { reason: "as when it last had this placement".into() },
    })
}

/// Returns a note if the service `name`, which may not run on devices, has run there until now, or
/// seems to be meant for them.
fn note_without_devices(state: &State, name: &str, spec: &ServiceSpec) -> Option<String> {
    let old = state.services.get(name).map(ServiceRecord::spec);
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
