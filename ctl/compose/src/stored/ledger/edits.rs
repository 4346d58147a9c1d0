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
    /// Bob's value is outdated if he has not edited it since his last deploy, and Ann has meanwhile
    /// deployed a different value or removed the variable.
    pub(super) fn is_local_value_outdated(
        &self,
        file: &str,
        name: &str,
        local_value: &str,
    ) -> bool {
        let Known { manifest, flags, .. } = &self.known;

        // A cluster of an earlier release offers no digests by which to compare values.
        let Some(local_digest) = self.known.digest(name, local_value) else { return false };

        // A value is never outdated if the user forces it with the flag `--send-var`, or sets it in
        // the shell.
        if flags.send.contains(name) || self.comes_from_shell(file, name, local_value) {
            return false;
        }

        // Tests whether the value is unedited, and was last in sync before the cluster's `change`.
        let is_older_than = |change: &Entry| self.is_local_value_older(local_value, change);
        // Find the cluster's entry that deploying the local value would overwrite.
        let Some((stored, _placeholder)) = self.stored_to_replace(file, name) else {
            // The cluster has no value. Check whether somebody has since removed the variable.
            let key = (self.stack.as_str(), file, name);
            return manifest
                .removed
                .iter()
                .any(|removal| removal.key() == key && is_older_than(removal));
        };
        let differs = match &stored.digest {
            Some(stored_digest) => *stored_digest != local_digest,
            // An earlier release stored no digest, so the values cannot be compared. Assume that
            // they differ if another checkout deployed the value and a placeholder can stand for it
            // everywhere. Otherwise assume that they are equal, or the deploy would fail over an
            // unusable placeholder.
            None => self.can_reuse_value_of_other_checkout(name, stored),
        };

        // If an empty local value would erase a stored one, the command asks the user instead.
        differs && is_older_than(stored) && !self.clears(file, name, local_value)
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
    fn comes_from_shell(&self, file: &str, name: &str, local_value: &str) -> bool {
        let read = self.used_values.borrow();
        let interpolated = read.get(name).and_then(|files| files.get(COMPOSE_INTERPOLATION));
        self.shell_names.contains(name)
            && (file == COMPOSE_INTERPOLATION
                || interpolated.is_some_and(|(_, value)| value == local_value))
    }

    /// Returns whether `local_value` is empty and would erase a value that the cluster has in a
    /// secret.
    fn clears(&self, file: &str, name: &str, local_value: &str) -> bool {
        local_value.is_empty()
            && self.stored(file, name).is_some_and(|(entry, _)| entry.secret().is_some())
    }

    /// Returns the digest by which later commands detect an edit of this value. Placeholders for
    /// outdated variables inside it are first changed back to their local values, because holding
    /// them back is not an edit.
    fn line_digest(&self, value: &str) -> String {
        let mut line = value.to_owned();
        for (placeholder, local_value) in self.local_values_by_placeholder.borrow().iter() {
            line = line.replace(placeholder, local_value);
        }
        self.known.memory.digest(&line)
    }

    /// See `Findings::env_line_digests`.
    pub(crate) fn note_lines(&self, lines: &BTreeMap<String, String>) {
        let digests = lines.iter().map(|(name, value)| (name.clone(), self.line_digest(value)));
        self.findings.borrow_mut().env_line_digests.extend(digests);
    }

    /// Returns whether an override takes precedence over `local_value`, and records the answer. An
    /// override lasts until the user edits the local value, or forces it with the flag
    /// `--send-var`.
    pub(super) fn is_overridden(&self, file: &str, name: &str, local_value: &str) -> bool {
        let change = self.record_local_change(file, name, local_value);
        let Some(override_ms) = self.secret_set_override_ms(name) else { return false };

        // Suppose that the user edits the value, the deploy fails, and they try again. The value no
        // longer looks edited, but must still end the override. So each deploy saves the time of
        // the override that it tries to end. Check whether that covers the current override. (If no
        // time was saved, the comparison is false.)
        let last_replaced_override_ms = self.known.memory.replaced.get(name);
        let was_edited_earlier = last_replaced_override_ms >= Some(&override_ms);

        // If the user has meanwhile gone back to the value from before the edit, the override
        // stays.
        let ends_override = (change.is_edited || was_edited_earlier) && !change.is_reverted;
        if ends_override {
            self.findings.borrow_mut().ended_overrides.insert(name.into(), override_ms);
            return false;
        }
        self.record_verdict(name, Verdict::Overridden);
        true
    }

    /// Finds out whether the user has edited `local_value` since this checkout's last deploy, by
    /// comparing digests. Records the new digest for the next deploy.
    ///
    /// The answer matters because an edit ends an override, whereas undoing an edit does not.
    fn record_local_change(&self, file: &str, name: &str, local_value: &str) -> LocalChange {
        let memory = &self.known.memory;
        let digest = self.line_digest(local_value);
        // The flag `--send-var NAME` makes a variable count as edited, whatever its digest.
        let is_forced_by_send_var = self.known.flags.send.contains(name);
        let override_ms = self.secret_set_override_ms(name);

        // Shell variables are remembered as `$NAME`, separately from the lines of env files.
        let is_from_shell = file == COMPOSE_INTERPOLATION && self.shell_names.contains(name);
        let key = if is_from_shell { format!("${name}") } else { name.to_owned() };

        // This is true if the local value is empty, and the cluster has a real one.
        let erases_stored_value = self.clears(file, name, local_value);
        let is_changed = match memory.is_edited(&key, &digest) {
            Some(is_changed) => is_changed,
            // There is no earlier digest, as in a new checkout. Assume no edit, since even an empty
            // `NAME=` usually comes from a copied sample file. The exception is a user who empties
            // the variable in the shell, as in `NAME= disco up`.
            None => erases_stored_value && is_from_shell,
        };
        let is_edited = is_forced_by_send_var || is_changed;

        // Suppose that `disco secret set` overrides the local value `a`. The user changes it to
        // `b`, that deploy fails, and the user goes back to `a`. That is an undo, and must not end
        // the override as a new edit would.
        let is_reverted = !is_forced_by_send_var
            && override_ms.is_some_and(|ms| memory.is_undone(&key, &digest, ms));

        let mut findings = self.findings.borrow_mut();
        findings.digests.insert((key, digest));

        // An empty line that the user has not edited is about to erase the cluster's value. List it
        // in `emptied`, so that the command asks first.
        if erases_stored_value && !is_edited && !is_from_shell && override_ms.is_none() {
            findings.emptied.insert(name.into());
        }
        LocalChange { is_edited, is_reverted }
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
            let is_forced_by_send_var = flags.send.contains(name);
            let is_back_at_outdated_value = match memory.before_edit.get(name) {
                Some((outdated_digests, _)) => outdated_digests.contains(local_digest),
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
