//! Keeps the state as earlier releases compute it until the upgrade is finished, and converts it
//! then.

use crate::logic::{levels, state::State, token};
use disco_model::{
    base::limits::ADMIN_CERTIFICATE_TTL_MS,
    cluster::{admin::Admins, node::Role},
};
use std::collections::BTreeSet;

/// Frozen: replaying the log can call these methods.
impl State {
    /// Events and refusals are part of the state, so all members must write the same text. Returns
    /// the new wording `text` once command feature level 7 is allowed. Until then, returns
    /// `before`, the wording of earlier releases.
    ///
    /// For 69c97c8.
    pub(in crate::logic) fn reworded(&self, text: String, before: String) -> String {
        if self.allows(levels::NEW_WORDING) { text } else { before }
    }

    /// Creates the list of administrators in a cluster that issued their certificates before it had
    /// such a list. Those unlisted certificates stay valid until they expire.
    ///
    /// For 69c97c8.
    pub(in crate::logic) fn list_admins(&mut self) {
        let unlisted_until_ms = self.stamp_ms + ADMIN_CERTIFICATE_TTL_MS;
        if self.allows(levels::ADMIN_LIST) && self.admins.is_none() {
            self.admins = Some(Admins { unlisted_until_ms, ..Admins::default() });
        }
    }

    /// Replaces each token's hash with the public key derived from it. Does nothing as long as
    /// older builds might still need to read the state.
    ///
    /// For 69c97c8.
    pub(in crate::logic) fn keep_only_keys_of_tokens(&mut self) {
        if !self.allows(levels::TOKEN_KEYS) {
            return;
        }
        for record in self.tokens.values_mut().filter(|record| record.key.is_none()) {
            record.key = token::key_of_hash(&record.hash);
            if record.key.is_some() {
                record.hash = Vec::new();
            }
        }
    }

    /// Called when the cluster reaches the feature level `levels::DESCRIPTIONS`. Earlier releases
    /// did not record which labels a token allows, so each worker is restricted to the labels that
    /// it has now. Nodes with a manager's token are not restricted. They can get the cluster's
    /// keys, so a restriction would not protect anything.
    ///
    /// For 69c97c8.
    pub(in crate::logic) fn limit_labels(&mut self) {
        for node in self
            .nodes
            .servers_and_devices_mut()
            .filter(|node| node.admitted_role == Role::Worker && node.label_limits.is_none())
        {
            node.label_limits = Some(
                node.labels.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect(),
            );
        }
    }

    /// Marks the volumes that were made before `levels::FILLED_VOLUMES`. In doubt a volume counts
    /// as filled, because a service that waits does less harm than one that starts empty. Only a
    /// volume whose tasks all still wait for their first start is new.
    ///
    /// For f15b0fb3.
    pub(in crate::logic) fn mark_older_volumes(&mut self) {
        let new = self.volumes().filter(|(name, volume)| {
            self.tasks_with(name).next().is_some() && !self.was_used(name, volume)
        });
        let new: BTreeSet<u64> = new.map(|(_, volume)| volume.number).collect();
        let Some(volumes) = &mut self.volumes else { return };
        let all = volumes
            .by_name
            .values_mut()
            .chain(volumes.trashed.values_mut().map(|old| &mut old.record));
        all.filter(|volume| !new.contains(&volume.number))
            .for_each(|volume| volume.is_filled = Some(true));
    }
}
