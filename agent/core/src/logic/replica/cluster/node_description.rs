//! What a node says about itself, and whether the state's record of the node still agrees with
//! that.

use crate::logic::{replica::Config, state::State};
use disco_model::{cluster::node::NodeRecord, command::Command};
use std::collections::BTreeMap;

/// A reported memory size counts as changed only if it differs from the recorded size by more than
/// this fraction (1/16).
const MEMORY_PART: u64 = 16;

/// Whether a node's record no longer matches the node. Small variations in the measured memory do
/// not count.
pub(in crate::logic::replica) fn is_outdated(
    record: &NodeRecord,
    address: &str,
    cpus: u32,
    memory: u64,
    feature_level: u32,
) -> bool {
    let resized =
        record.cpus != cpus || record.memory.abs_diff(memory) > record.memory / MEMORY_PART;
    record.address != address || record.feature_level != feature_level || resized
}

/// What must change because a node's configuration has a different name or different labels than
/// its record.
#[derive(Debug, Default, PartialEq)]
pub(in crate::logic::replica) struct DescriptionChange {
    pub command: Option<Command>,
    /// Why the node cannot have these labels.
    pub refused_labels: Option<String>,
}

/// Compares the `name` and `labels` in a node's configuration with its record. Returns the command
/// that updates the record, if one is needed, and the reason if the labels are not allowed.
pub(in crate::logic::replica) fn description(
    node: &NodeRecord,
    name: &str,
    labels: &BTreeMap<String, String>,
    state: &State,
) -> DescriptionChange {
    let command = |labels: &BTreeMap<String, String>| -> Result<Option<Command>, String> {
        let changes = state.changed_name_and_labels(node, name, labels)?.is_some();
        Ok(changes.then(|| Command::NodeDescribe {
            node: node.id,
            name: name.to_owned(),
            labels: labels.clone(),
        }))
    };
    match command(labels) {
        Ok(command) => DescriptionChange { command, refused_labels: None },
        // The new labels were refused. The node keeps its old labels, but it can still get its new
        // name.
        Err(reason) => DescriptionChange {
            command: command(&node.labels).unwrap_or_default(),
            refused_labels: Some(reason),
        },
    }
}

/// The update to propose if this node's record no longer matches its machine or build.
pub(in crate::logic::replica) fn own_update(state: &State, config: &Config) -> Option<Command> {
    let record = state.nodes.get(&config.node)?;
    let address = config.address.clone();
    let cpus = config.cpus;
    let memory = config.memory;
    let feature_level = config.reported_feature_level();
    let outdated = is_outdated(record, &address, cpus, memory, feature_level);
    outdated.then_some(Command::NodeUpdate {
        node: config.node,
        address,
        cpus,
        memory,
        feature_level,
    })
}

pub(in crate::logic::replica) fn own_description(
    state: &State,
    config: &Config,
) -> DescriptionChange {
    let record = state.nodes.get(&config.node);
    record
        .map(|record| description(record, &config.name, &config.labels, state))
        .unwrap_or_default()
}
