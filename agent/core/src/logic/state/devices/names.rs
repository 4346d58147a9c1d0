//! The names and labels of devices. They decide which services and secrets a device gets, so they
//! are fixed at its enrolment, and only `disco node set` changes them.

use crate::logic::{
    levels,
    state::{
        State,
        apply::CommandOutcome,
        cluster::join::{invalid_labels, is_invalid_text, name_with_id_suffix},
    },
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{LABELS_MAX, NAME_BYTES_MAX},
    },
    cluster::{
        node::{ROLE_LABEL, Role},
        token::{JoinCredential, TokenRecord},
    },
    command::JoiningNode,
};
use std::collections::BTreeMap;

/// Checks the form of a device's name, which becomes part of the names of its volumes.
fn check_device_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if begins_well && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_plain) {
        return Ok(());
    }
    Err(format!(
        "a device's name has 1 to {NAME_BYTES_MAX} letters, digits, `.`, `_` and `-`, and begins \
         with a letter or a digit"
    ))
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the token behind `credential`, if that is a token for devices.
    pub(in crate::logic::state) fn device_token(
        &self,
        credential: &JoinCredential,
    ) -> Option<&TokenRecord> {
        let JoinCredential::Token(id) = credential else { return None };
        self.tokens.get(id).filter(|token| token.role == Role::Device)
    }

    /// Refuses a server's `labels` if they claim the label that only devices have.
    pub(in crate::logic::state) fn check_claims_no_role<T>(
        &self,
        labels: &BTreeMap<String, T>,
    ) -> Result<(), String> {
        if self.allows(levels::DEVICES) && labels.contains_key(ROLE_LABEL) {
            return Err(format!(
                "the label {ROLE_LABEL} is only for devices, which join with a token from `disco \
                 token create --role device`"
            ));
        }
        Ok(())
    }

    /// Checks the name and the labels that a joining node asks for against the role that its
    /// `credential` gives it.
    pub(in crate::logic::state) fn check_description_for_role(
        &self,
        credential: &JoinCredential,
        joiner: &JoiningNode,
    ) -> Result<(), String> {
        match credential {
            _ if self.device_token(credential).is_some() => check_device_name(&joiner.name),
            // An unknown token gets its own refusal.
            JoinCredential::Token(id) if !self.tokens.contains_key(id) => Ok(()),
            _ => self.check_claims_no_role(&joiner.labels),
        }
    }

    /// Returns the name of a joining device, which gets a suffix if it is taken.
    ///
    /// A device replaces an absent namesake only if its token was created for one use. A token for
    /// many is on every card, and its thief could take over each device that is switched off.
    pub(in crate::logic::state) fn name_for_new_device(
        &mut self,
        credential: &JoinCredential,
        joiner: &JoiningNode,
    ) -> String {
        let may_replace = self.device_token(credential).is_some_and(|it| it.is_for_one.is_some());
        let namesake = self.devices().find(|node| node.name == joiner.name).map(|node| node.id);
        if may_replace && let Some(replaced) = namesake.filter(|id| !self.is_present(*id)) {
            let name = self.unused_name(&joiner.name, replaced);
            self.event(
                "node.changed",
                &name,
                &format!("a new device has replaced it as {}", joiner.name),
            );
            self.rename_node(replaced, name);
        }
        if self.is_name_taken(&joiner.name) {
            return self.unused_name(&joiner.name, joiner.id);
        }
        joiner.name.clone()
    }

    /// Whether `place.node` with this name selects a node already.
    fn is_name_taken(&self, name: &str) -> bool {
        self.find_node(name).is_some() || !self.servers_named(name).is_empty()
    }

    /// Returns `name` with the first digits of the node's `id`, and with a number if that is taken
    /// too. Among a thousand devices, some have the same first digits.
    fn unused_name(&self, name: &str, id: NodeId) -> String {
        let first = name_with_id_suffix(name, id);
        let numbered = (2_usize..).map(|number| format!("{first}-{number}"));
        let mut candidates = std::iter::once(first.clone()).chain(numbered);
        candidates.find(|name| !self.is_name_taken(name)).expect("the numbers do not end")
    }

    /// `disco node set`: renames a device, and changes some of its labels. An empty value removes a
    /// label.
    pub(in crate::logic::state) fn node_set(
        &mut self,
        id: NodeId,
        name: Option<String>,
        changes: BTreeMap<String, String>,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        let invalid = |reason: String| CommandOutcome::refused("invalid", reason);
        if !node.is_device() {
            return invalid(format!(
                "{} is a server, which has the name and the labels of its disco.toml or hosts.js",
                node.name
            ));
        }

        let name = name.filter(|name| *name != node.name);
        if let Some(name) = &name {
            if let Err(reason) = check_device_name(name) {
                return invalid(reason);
            }
            if self.is_name_taken(name) {
                let reason = format!("another node has the name or the host name {name}");
                return CommandOutcome::refused("taken", reason);
            }
        }
        let mut labels = node.labels.clone();
        for (key, value) in changes {
            if key.is_empty() || is_invalid_text(&key) || is_invalid_text(&value) {
                return invalid(invalid_labels());
            }
            _ = if value.is_empty() { labels.remove(&key) } else { labels.insert(key, value) };
        }
        if labels.get(ROLE_LABEL) != node.labels.get(ROLE_LABEL) {
            return invalid(format!("the label {ROLE_LABEL} cannot be changed"));
        }
        if labels.keys().filter(|key| *key != ROLE_LABEL).count() > LABELS_MAX {
            return invalid(invalid_labels());
        }

        let mut changed =
            Vec::from_iter(name.iter().map(|_| format!("it was named {}", node.name)));
        if labels != node.labels {
            let texts = labels.iter().map(|(key, value)| format!("{key}={value}"));
            changed.push(format!("its labels are {}", Vec::from_iter(texts).join(",")));
        }
        let name = name.unwrap_or_else(|| node.name.clone());
        if !changed.is_empty() {
            self.event("node.changed", &name, &changed.join("; "));
        }
        self.nodes.get_mut(&id).expect("just seen").labels = labels;
        self.rename_node(id, name);
        CommandOutcome::Done
    }
}
