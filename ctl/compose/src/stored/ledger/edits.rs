//! Finds out whether the user has edited a Compose variable since this checkout's last deploy.
//!
//! An edited value is deployed. An unedited one loses to a newer value in the cluster, which comes
//! from a teammate's deploy or from `disco secret set` (an *override*).

use super::{COMPOSE_INTERPOLATION, VariableTracker};
use crate::stored::{Entry, Known, Obstacle, Verdict};
use std::collections::BTreeMap;

/// How a local value compares with the one that this checkout had at its last apply.
struct LocalChange {
    /// The user has changed the value, or has named the variable in `--send-var`.
    is_edited: bool,
    /// The value is back at what it was while the current `disco secret set` override applied.
    is_reverted: bool,
}

impl VariableTracker {
    /// Returns whether `local_value` is outdated and must not be deployed.
    ///
    /// It is outdated if the user has not edited it since their last deploy, and a teammate has
    /// meanwhile deployed a different value or removed the variable.
    pub(super) fn is_local_value_outdated(
        &self,
        file: &str,
        name: &str,
        local_value: &str,
    ) -> bool {
        // A cluster of an earlier release offers no digests by which to compare values.
        let Some(local_digest) = self.known.digest(name, local_value) else { return false };

        // A value that is named with `--send-var`, or set in the shell, is always deployed.
        let is_forced_by_send_var = self.known.flags.send.contains(name);
        if is_forced_by_send_var || self.comes_from_shell(file, name, local_value) {
            return false;
        }
        let Some((stored, _placeholder)) = self.previous_entry(file, name) else {
            return self.was_removed_meanwhile(file, name, local_value);
        };

        // The value is outdated if it differs from the cluster's, and was last edited before that
        // one. An empty value that would erase the cluster's is handled elsewhere, by asking the
        // user.
        self.differs_from_stored(name, &local_digest, stored)
            && self.is_local_value_older(local_value, stored)
            && !self.erases_stored_value(file, name, local_value)
    }

    /// Returns whether the variable was removed after this checkout last had `local_value` in sync.
    fn was_removed_meanwhile(&self, file: &str, name: &str, local_value: &str) -> bool {
        let key = (self.stack.as_str(), file, name);
        let mut removals = self.known.manifest.removed.iter();
        removals
            .any(|removal| removal.key() == key && self.is_local_value_older(local_value, removal))
    }

    /// Returns whether the local value with `local_digest` differs from the cluster's value.
    fn differs_from_stored(&self, name: &str, local_digest: &str, stored: &Entry) -> bool {
        match &stored.digest {
            Some(stored_digest) => stored_digest != local_digest,
            // An earlier release stored no digest, so this is a guess. Answering "yes" can make the
            // deploy use the stored value, so do that only if it is usable.
            None => self.can_reuse_value_of_other_checkout(name, stored),
        }
    }

    /// Returns whether `local_value` predates `change`, the cluster's latest update or removal of
    /// the variable. A value that the user has just edited does not.
    fn is_local_value_older(&self, local_value: &str, change: &Entry) -> bool {
        self.known.is_outdated(&self.line_digest(local_value), change)
    }

    /// Returns whether the cluster's value `stored` came from another checkout, and can be filled
    /// in wherever the variable `name` is used. The cluster can only copy values from secrets into
    /// secrets.
    fn can_reuse_value_of_other_checkout(&self, name: &str, stored: &Entry) -> bool {
        let is_from_other_checkout = stored.giver != self.known.checkout_id;
        let is_stored_in_secret = stored.secret().is_some();
        let is_used_outside_secrets =
            self.known.manifest.unreached.get(name) == Some(&Obstacle::NoSecret);
        is_from_other_checkout && is_stored_in_secret && !is_used_outside_secrets
    }

    /// Returns whether `local_value` comes from the shell, either directly or through a line of an
    /// `env_file` that passes the shell's variable on.
    pub(super) fn comes_from_shell(&self, file: &str, name: &str, local_value: &str) -> bool {
        let read = self.used_values.borrow();
        let interpolated = read.get(name).and_then(|files| files.get(COMPOSE_INTERPOLATION));
        self.shell_names.contains(name)
            && (file == COMPOSE_INTERPOLATION
                || interpolated.is_some_and(|(_, value)| value == local_value))
    }

    /// Returns whether `local_value` is empty and would erase a value that the cluster has in a
    /// secret.
    fn erases_stored_value(&self, file: &str, name: &str, local_value: &str) -> bool {
        local_value.is_empty()
            && self.stored(file, name).is_some_and(|(entry, _)| entry.secret().is_some())
    }

    /// Returns the digest by which later commands detect an edit of this value. Placeholders for
    /// outdated variables inside it are first changed back to their local values, because holding
    /// them back is not an edit.
    pub(super) fn line_digest(&self, value: &str) -> String {
        let mut line = value.to_owned();
        for (placeholder, local_value) in self.local_values_by_placeholder.borrow().iter() {
            line = line.replace(placeholder, local_value);
        }
        self.known.memory.digest(&line)
    }

    /// Records a digest of each variable in `lines`, which come from `.env` or the files that
    /// replace it. If a line is first used by a later deploy, its digest shows whether it was
    /// edited.
    pub(crate) fn note_lines(&self, lines: &BTreeMap<String, String>) {
        let digests = lines.iter().map(|(name, value)| (name.clone(), self.line_digest(value)));
        self.findings.borrow_mut().env_line_digests.extend(digests);
    }

    /// Returns whether an override takes precedence over `local_value`, and records the answer. An
    /// override lasts until the user edits the local value, or sends that value with `--send-var`.
    pub(super) fn is_overridden(&self, file: &str, name: &str, local_value: &str) -> bool {
        let change = self.record_local_change(file, name, local_value);
        let Some(override_ms) = self.known.override_set_ms(name) else { return false };

        let is_edited = change.is_edited || self.has_tried_to_end_override(name, override_ms);
        if is_edited && !change.is_reverted {
            self.findings.borrow_mut().ended_overrides.insert(name.into(), override_ms);
            return false;
        }
        self.record_verdict(name, Verdict::Overridden);
        true
    }

    /// Returns whether an earlier deploy from this checkout has tried to end the override that was
    /// set at `override_ms`. If that deploy failed, the value no longer looks edited at the next
    /// attempt, but must still end the override.
    fn has_tried_to_end_override(&self, name: &str, override_ms: u64) -> bool {
        self.known.memory.replaced.get(name).is_some_and(|ended_ms| *ended_ms >= override_ms)
    }

    /// Finds out whether the user has edited `local_value` since this checkout's last deploy, by
    /// comparing digests. Records the new digest for the next deploy.
    fn record_local_change(&self, file: &str, name: &str, local_value: &str) -> LocalChange {
        // `COMPOSE_INTERPOLATION` in place of a file means a `${NAME}` in the Compose file, which
        // the shell can supply. Such a value is saved under the key `$NAME`, apart from env files'
        // lines.
        let is_from_shell = file == COMPOSE_INTERPOLATION && self.shell_names.contains(name);
        let key = if is_from_shell { format!("${name}") } else { name.to_owned() };
        let digest = self.line_digest(local_value);

        // The last argument says whether the value counts as edited if no digest was saved. An
        // empty `NAME=` in a new checkout does not, because it usually comes from a sample file. In
        // the shell, as in `NAME= disco up`, it is clearly meant to erase the cluster's value.
        let erases_stored_value = self.erases_stored_value(file, name, local_value);
        let change = self.compare_with_last_deploy(
            name,
            &key,
            &digest,
            erases_stored_value && is_from_shell,
        );

        let mut findings = self.findings.borrow_mut();
        findings.digests.insert((key, digest));

        // Make the command ask before an empty line erases a value by accident. With an override,
        // the empty line has no effect anyway.
        let is_deliberate = change.is_edited || is_from_shell;
        if erases_stored_value && !is_deliberate && !self.has_override(name) {
            findings.emptied.insert(name.into());
        }
        change
    }

    /// Returns whether the user has edited the variable `name` since the last deploy. `digest` is
    /// that of its local value now. `self.known.memory` has the digests from the last deploy, and
    /// `key` is the variable's key there.
    ///
    /// If no digest was saved, there is nothing to compare with, and `is_edit_if_new` is the
    /// answer.
    fn compare_with_last_deploy(
        &self,
        name: &str,
        key: &str,
        digest: &str,
        is_edit_if_new: bool,
    ) -> LocalChange {
        let Known { memory, flags, .. } = &self.known;
        let is_forced_by_send_var = flags.send.contains(name);
        if is_forced_by_send_var {
            return LocalChange { is_edited: true, is_reverted: false };
        }

        // An edit normally cancels an override, but an undone edit must not. Suppose that the
        // override hides the local value `a`. The user changes it to `b`, that deploy fails, and
        // the user goes back to `a`. That counts as reverted, and the override stays.
        let is_reverted = self
            .known
            .override_set_ms(name)
            .is_some_and(|set_ms| memory.is_undone(key, digest, set_ms));
        LocalChange {
            is_edited: memory.is_edited(key, digest).unwrap_or(is_edit_if_new),
            is_reverted,
        }
    }

    /// Warns about each variable that the user has changed back to an outdated value.
    ///
    /// For example, `.env` has `KEY=old`, while the cluster has `new` from a teammate. The user
    /// deploys `KEY=test`, and then undoes that edit. This deploys `old`, although the user may
    /// expect `new`.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let Known { memory, flags, .. } = &self.known;
        let findings = self.findings.borrow();
        let mut warnings = Vec::new();
        for (name, local_digest) in &findings.digests {
            let replaces_cluster_value = findings.has(name, Verdict::Replaces);
            // With `--send-var`, the user has explicitly asked to deploy the local value.
            let is_forced_by_send_var = flags.send.contains(name);
            // `before_edit` has the digests of outdated values that the user has edited (`old`
            // above).
            let is_back_at_outdated_value = match memory.before_edit.get(name) {
                Some((outdated_digests, _superseded_ms)) => outdated_digests.contains(local_digest),
                None => false,
            };
            if replaces_cluster_value && !is_forced_by_send_var && is_back_at_outdated_value {
                warnings.push(format!(
                    "the line {name} is back at an outdated value: the project had a newer value \
                     before your edit, and only a rollback to that version restores it"
                ));
            }
        }
        warnings
    }
}
