//! Updates the name and the labels of a node when they change in the node's `disco.toml`.

use super::{join, join::name_with_id_suffix};
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    base::{ids::NodeId, limits::LABELS_MAX},
    cluster::node::{NodeRecord, NodeState, ROLE_LABEL},
};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// Frozen: replaying the log can call these methods.
impl State {
    /// The name and labels that a node gets if its configuration asks for `name` and `labels`;
    /// `None` if nothing changes.
    ///
    /// # Errors
    /// The node's token does not allow the labels, or the labels or the name are too long.
    pub(crate) fn changed_name_and_labels(
        &self,
        node: &NodeRecord,
        name: &str,
        labels: &Labels,
    ) -> Result<Option<(String, Labels)>, String> {
        // Nodes keep their names and labels until the whole cluster is upgraded to support changes.
        // A device never changes its own, because they decide which services and secrets it gets.
        if !self.allows(levels::DESCRIPTIONS) || node.is_device() {
            return Ok(None);
        }
        // The leader calls this function for each report from a node. This check ensures that a
        // node cannot put long texts into the log or the status.
        let is_invalid_label = |(key, value): (&String, &String)| {
            join::is_invalid_text(key) || join::is_invalid_text(value)
        };
        if join::is_invalid_name(name)
            || labels.len() > LABELS_MAX
            || labels.iter().any(is_invalid_label)
        {
            return Err("the node's name or labels are not valid".into());
        }

        // A server of an earlier release may have this label already.
        if labels.get(ROLE_LABEL) != node.labels.get(ROLE_LABEL) {
            self.check_claims_no_role(labels)?;
        }

        // If another node has the name, add a suffix, or retain the suffix that this node has.
        let is_taken = |name: &str| {
            self.nodes.servers_and_devices().any(|other| other.id != node.id && other.name == name)
        };
        let has_suffix = node.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('-'));
        let name = if !is_taken(name) {
            name.to_owned()
        } else if has_suffix {
            node.name.clone()
        } else {
            name_with_id_suffix(name, node.id)
        };
        let labels = match &node.label_limits {
            Some(limits) => join::labels_granted_by_token(limits, labels)?,
            None => labels.clone(),
        };
        let has_changed = name != node.name || labels != node.labels;
        Ok(has_changed.then_some((name, labels)))
    }

    /// Gives a node the name and the labels from its configuration. Refuses invalid ones, and
    /// labels that the node's join token did not allow.
    pub(in crate::logic::state) fn set_node_name_and_labels(
        &mut self,
        id: NodeId,
        name: &str,
        labels: &Labels,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        match self.changed_name_and_labels(node, name, labels) {
            Err(reason) => CommandOutcome::refused("invalid", reason),
            Ok(None) => CommandOutcome::Done,
            Ok(Some((name, labels))) => {
                self.nodes.get_mut(&id).expect("just seen").labels = labels;
                self.rename_node(id, name);
                CommandOutcome::Done
            }
        }
    }

    /// Renames a lost server so that a new one can take its name. A new node with the same name is
    /// probably the lost node's replacement.
    pub(super) fn free_name_of_lost(&mut self, name: &str) {
        if !self.allows(levels::DESCRIPTIONS) {
            return;
        }
        let lost = self.servers().find(|node| node.name == name && node.state == NodeState::Lost);
        if let Some(id) = lost.map(|node| node.id) {
            self.rename_node(id, name_with_id_suffix(name, id));
        }
    }
}
