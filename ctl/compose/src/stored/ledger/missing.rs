//! Decides what happens to a Compose variable that the cluster has stored, but that is not set
//! locally. The stored value stays, unless the user has deleted the variable on purpose.

use super::{COMPOSE_INTERPOLATION, VariableTracker};
use crate::stored::{Entry, Place, Verdict, memory::DELETED};

impl VariableTracker {
    /// Handles a variable that is not set locally. Returns the placeholder for the cluster's value,
    /// or `None` if the variable is to be unset.
    ///
    /// If Bob has a fresh checkout without `.env`, he never had the variable, and Ann's value
    /// stays. If Ann deletes the line from her own `.env`, she wants it gone, and the value is
    /// removed. `file_exists` distinguishes a deleted line from an `env_file` that is missing
    /// altogether.
    pub(super) fn resolve_without_local_value(
        &self,
        file: &str,
        name: &str,
        file_exists: bool,
    ) -> Option<&str> {
        let Some((entry, placeholder)) = self.stored(file, name) else {
            // The cluster lists no value either. Its list may be incomplete, so note the name for a
            // later check that the deploy loses no secret.
            self.record_missing_locally(name);
            return None;
        };
        if self.known.flags.remove.contains(name) {
            return None;
        }

        // A value from `disco secret set` stays even if the user stops setting the variable
        // locally.
        let is_overridden = self.secret_set_override_ms(name).is_some();
        if !is_overridden && self.remove_if_deleted_locally(file, name, entry, file_exists) {
            return None;
        }

        // Let the plan report that the cluster's value stays.
        if !placeholder.is_empty() {
            self.record_verdict(name, Verdict::Kept);
        }
        // Keep the variable in the cluster's list.
        self.record_use(entry.clone(), placeholder);
        Some(placeholder)
    }

    /// Decides whether a variable that is not set locally was deleted by the user, or is just
    /// missing from this checkout. If it was deleted, records the removal of the cluster's value
    /// `stored`, and returns true.
    fn remove_if_deleted_locally(
        &self,
        file: &str,
        name: &str,
        stored: &Entry,
        file_exists: bool,
    ) -> bool {
        // `giver` is the checkout that deployed the value. If that is this one, which no longer has
        // the variable, then the user has deleted it.
        let supplied_by_this_checkout = stored.giver == self.known.checkout_id;
        let mut should_remove = supplied_by_this_checkout;

        // Deleting a line from a service's `env_file` also removes another checkout's value.
        let had_line_before = self.known.memory.digests.contains_key(name);
        let is_in_env_file = file != COMPOSE_INTERPOLATION;
        if had_line_before && is_in_env_file && file_exists {
            // Suppose that Bob deletes the line and deploys, and Ann then sets the variable again.
            // Bob's next deploy must not remove it a second time. So the deletion is saved like a
            // value, with `DELETED` as its digest, and the usual test tells whether Ann's is newer.
            self.findings.borrow_mut().digests.insert((name.into(), DELETED.into()));
            let is_stored_value_newer = self.known.is_outdated(DELETED, stored);
            should_remove |= !is_stored_value_newer;
        }

        if should_remove {
            // If there was a line, the removal is deliberate, and other checkouts must not undo it.
            // Otherwise the value merely came from the shell of one earlier command.
            self.record_removal(stored, had_line_before);
        }
        should_remove
    }

    /// Handles the flag `--remove-var name`, with which the user deletes a variable from the
    /// cluster. Records the removal of its stored values, for all env files.
    pub(super) fn apply_remove_var(&self, name: &str) {
        if let Some(stored_by_file) = self.stored.get(name) {
            for (entry, _placeholder) in stored_by_file.values() {
                // A deliberate removal is remembered with its time, so that an outdated `.env` in
                // another checkout cannot bring the variable back.
                let is_deliberate = true;
                self.record_removal(entry, is_deliberate);
            }
        }

        // The cluster also lists the variables that earlier deploys have removed. Report those as
        // removed again, so that repeating the command is not refused for naming an unknown
        // variable.
        let earlier = self.known.manifest.removed.iter().filter(|entry| entry.name == name);
        self.findings.borrow_mut().removed.extend(earlier.cloned());

        // A value from `disco secret set` stops applying too.
        if let Some(set_ms) = self.secret_set_override_ms(name) {
            self.findings.borrow_mut().ended_overrides.insert(name.into(), set_ms);
        }
    }

    /// Drops a stored variable. If `is_deliberate`, also records the time of the removal, so that
    /// an outdated line in another checkout cannot bring the variable back. It is not deliberate if
    /// the shell merely supplied the value for one earlier command.
    fn record_removal(&self, entry: &Entry, is_deliberate: bool) {
        let mut findings = self.findings.borrow_mut();
        findings.dropped.push(entry.clone());
        if is_deliberate {
            let given_ms = self.known.given_ms();
            findings.removed.push(Entry {
                place: Place::Nowhere,
                digest: None,
                given_ms,
                ..entry.clone()
            });
        }
    }
}
