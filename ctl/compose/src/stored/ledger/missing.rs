//! Decides what happens to a Compose variable that the cluster has stored, but that is not set
//! locally. The stored value stays, unless the user has deleted the variable on purpose.

use super::{COMPOSE_INTERPOLATION, FileState, VariableTracker};
use crate::stored::{Entry, Place, Verdict, memory::DELETED};

impl VariableTracker {
    /// Handles a variable that is not set locally. Returns a marker text that the cluster replaces
    /// with its stored value (a placeholder), or `None` if the variable is to be unset.
    ///
    /// If Bob has a fresh checkout without `.env`, he never had the variable, and Ann's value
    /// stays. If Ann deletes the line from her own `.env`, she wants it gone, and it is removed.
    pub(super) fn resolve_without_local_value(
        &self,
        file: &str,
        name: &str,
        file_state: FileState,
    ) -> Option<&str> {
        let Some((entry, placeholder)) = self.stored(file, name) else {
            // The cluster does not list this variable. But earlier releases kept no list, so a
            // running service may still have it. Note the name, so that the deploy can check that
            // nothing is lost.
            self.record_missing_locally(name);
            return None;
        };
        // The user has passed `--remove-var NAME`.
        let is_named_by_remove_var = self.known.flags.remove.contains(name);
        if is_named_by_remove_var {
            return None;
        }

        // A value from `disco secret set` stays even if the user deletes the local line.
        if !self.has_override(name) && self.remove_if_deleted_locally(file, name, entry, file_state)
        {
            return None;
        }

        // The stored value stays. Tell the user, unless it is empty, in which case the placeholder
        // is just the empty string.
        if !placeholder.is_empty() {
            self.record_verdict(name, Verdict::Kept);
        }
        // Keep the variable in the list that this deploy sends to the cluster.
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
        file_state: FileState,
    ) -> bool {
        if self.known.memory.was_never_in_sync(stored) {
            return false;
        }

        // A checkout can always take back a value that it deployed itself.
        let mut is_deleted = stored.was_deployed_by(&self.known.checkout_id);

        // A teammate's value is removed only if the user has deleted its line from a service's
        // `env_file` that still exists. `COMPOSE_INTERPOLATION` is no such file: it stands for
        // `${NAME}` in the Compose file.
        let had_line_at_last_deploy = self.known.memory.digests.contains_key(name);
        let is_in_existing_env_file =
            file != COMPOSE_INTERPOLATION && file_state == FileState::Present;
        if had_line_at_last_deploy && is_in_existing_env_file {
            // Remember the deletion as if the line had the special value `DELETED`.
            self.record_deleted_line(name);
            // If that "value" is older than the cluster's, the teammate has set the variable again
            // since the deletion, and it stays.
            let was_set_again = self.known.is_outdated(DELETED, stored);
            is_deleted |= !was_set_again;
        }
        if !is_deleted {
            return false;
        }

        if had_line_at_last_deploy {
            // Also keep outdated lines in other checkouts from bringing the variable back.
            self.record_permanent_removal(stored);
        } else {
            // The value came from the shell, as in `KEY=x disco up`. Other checkouts may deploy it
            // again.
            self.drop_stored_value(stored);
        }
        true
    }

    /// Saves the deletion of a line as if it were a value. The next deploy can then tell that the
    /// deletion is not new.
    fn record_deleted_line(&self, name: &str) {
        self.findings.borrow_mut().digests.insert((name.into(), DELETED.into()));
    }

    /// Handles the flag `--remove-var name`, with which the user deletes a variable from the
    /// cluster. Removes its stored values for all env files. The time of the removal is recorded,
    /// so that a teammate's outdated `.env` cannot bring the variable back.
    pub(super) fn apply_remove_var(&self, name: &str) {
        if let Some(stored_by_file) = self.stored.get(name) {
            for (entry, _placeholder) in stored_by_file.values() {
                self.record_permanent_removal(entry);
            }
        }

        // Running the same command twice should succeed, but a later check fails if the flag has
        // removed nothing. So also report the removals that the cluster lists from earlier deploys.
        let earlier = self.known.manifest.removed.iter().filter(|entry| entry.name == name);
        self.findings.borrow_mut().removed.extend(earlier.cloned());

        // A value from `disco secret set` stops applying too.
        if let Some(set_ms) = self.known.override_set_ms(name) {
            self.findings.borrow_mut().ended_overrides.insert(name.into(), set_ms);
        }
    }

    /// Drops a stored variable. Another checkout that still has the variable may deploy it again.
    fn drop_stored_value(&self, entry: &Entry) {
        self.findings.borrow_mut().dropped.push(entry.clone());
    }

    /// Drops a stored variable, and records the time of the removal, so that an outdated line in
    /// another checkout cannot bring the variable back.
    fn record_permanent_removal(&self, entry: &Entry) {
        self.drop_stored_value(entry);
        let given_ms = self.known.given_ms();
        let (place, replaced) = (Place::Nowhere, Vec::new());
        let removal =
            Entry { place, digest: None, public: None, given_ms, replaced, ..entry.clone() };
        self.findings.borrow_mut().removed.push(removal);
    }
}
