//! Chooses between the local value of a Compose variable and the one that the cluster has stored.
//!
//! The cluster never reveals its values, so a *placeholder* is used instead: a marker text that the
//! cluster fills in. An *override* is a value that was set with `disco secret set`.

use super::{COMPOSE_INTERPOLATION, PROJECT_NAME, VariableTracker};
use crate::stored::{Entry, Obstacle, Place, Verdict};
use std::collections::BTreeMap;

impl VariableTracker {
    /// Chooses between the local value of a variable and the cluster's, and records the decision.
    /// `file` is the `env_file` that sets the variable, or `COMPOSE_INTERPOLATION` for a `${NAME}`
    /// in the Compose file.
    ///
    /// Returns the local value, a placeholder for the cluster's value, or `None` if the variable is
    /// to be unset.
    pub(crate) fn value<'a>(
        &'a self,
        file: &str,
        name: &str,
        local_value: Option<&'a str>,
    ) -> Option<&'a str> {
        // The built-in `${COMPOSE_PROJECT_NAME}` is always determined locally.
        if name == PROJECT_NAME && file == COMPOSE_INTERPOLATION {
            return local_value;
        }
        let Some(local_value) = local_value else {
            // With this flag, a line that has vanished from an `env_file` can count as deleted by
            // the user. It has no effect on a `${NAME}`.
            let file_exists = true;
            return self.resolve_without_local_value(file, name, file_exists);
        };
        if self.is_overridden(file, name, local_value) {
            return Some(self.use_secret_set_override(file, name, local_value));
        }
        if self.is_local_value_outdated(file, name, local_value) {
            return self.use_newer_cluster_value(file, name);
        }
        self.use_local_value(file, name, local_value);
        Some(local_value)
    }

    /// Handles a variable whose local value loses to an override. Returns the text to insert for
    /// it.
    ///
    /// Suppose that `.env` has `PASSWORD=a`, and the override is `b`. This still returns `a`. The
    /// secret `db://app:a@db` is sent with the byte range of `PASSWORD`, and the cluster puts `b`
    /// there.
    fn use_secret_set_override<'a>(
        &'a self,
        file: &str,
        name: &str,
        local_value: &'a str,
    ) -> &'a str {
        // Build the variable's entry for the cluster's list. The local value takes no effect, so
        // the entry must not show a change. If the list already has an entry (`stored_to_replace`),
        // keep its digest and the time of its last change (`given_ms`).
        let mut entry = self.entry_for_local_value(file, name, local_value);
        if let Some((stored, _)) = self.stored_to_replace(file, name) {
            entry.digest = stored.digest.clone();
            entry.given_ms = stored.given_ms;
        }

        // An empty value would leave the cluster no text to replace, so insert the override's
        // placeholder instead. It is found in the same way as that of a `${NAME}` in the Compose
        // file.
        let value = match self.stored(COMPOSE_INTERPOLATION, name) {
            Some((_, placeholder)) if local_value.is_empty() => placeholder.as_str(),
            _ => local_value,
        };
        self.record_use(entry, value);
        value
    }

    /// Records that the local value of a variable is outdated, and returns the placeholder for the
    /// cluster's newer value. Returns `None` if the variable has since been removed from the
    /// cluster.
    fn use_newer_cluster_value(&self, file: &str, name: &str) -> Option<&str> {
        self.record_verdict(name, Verdict::LocalIsOutdated);
        let (stored, placeholder) = self.stored_to_replace(file, name)?;
        self.record_use(Entry { file: file.into(), ..stored.clone() }, placeholder);
        Some(placeholder)
    }

    /// Records that the local value of a variable is deployed, and whether the plan should report
    /// the variable as replaced or added. Values are compared by their digests.
    fn use_local_value(&self, file: &str, name: &str, local_value: &str) {
        let mut entry = self.entry_for_local_value(file, name, local_value);
        let replaces_secret_set_override = self.secret_set_override_ms(name).is_some();
        let cluster_lists_variables = self.known.cluster.manifest.is_some();
        // Compare with the entry that the cluster has for this variable so far, if any.
        match self.stored_to_replace(file, name) {
            _ if replaces_secret_set_override => self.record_verdict(name, Verdict::Replaces),
            // Earlier releases have no digests. Then only the cluster can compare the values, and
            // its plan names the changed secret.
            Some((stored, _)) if stored.digest.is_none() || entry.digest.is_none() => {}
            // An unchanged value keeps the time of its last change.
            Some((stored, _)) if stored.digest == entry.digest => entry.given_ms = stored.given_ms,
            Some(_) => self.record_verdict(name, Verdict::Replaces),
            // The variable is not in the cluster's list, so it is new.
            None if cluster_lists_variables => self.record_verdict(name, Verdict::Adds),
            // The cluster has no list at all, so it is unknown whether the variable is new.
            None => {}
        }
        self.record_use(entry, local_value);
    }

    /// Builds the record that the cluster will keep about a local value: which checkout supplied
    /// it, its digest, and the time of this apply.
    fn entry_for_local_value(&self, file: &str, name: &str, local_value: &str) -> Entry {
        Entry {
            stack: self.stack.clone(),
            file: file.into(),
            name: name.into(),
            giver: self.known.checkout_id.clone(),
            // The secret that holds a non-empty value is not known yet; `finish` fills it in.
            place: if local_value.is_empty() { Place::Empty } else { Place::Nowhere },
            digest: self.known.digest(name, local_value),
            given_ms: self.known.given_ms(),
        }
    }

    /// Resolves a variable inside another value of an env file, like `$PASSWORD` in
    /// `URL=db://app:$PASSWORD@db`. Returns `local_value`, or a placeholder if the cluster's value
    /// applies.
    ///
    /// `is_set_in_file` says that an earlier line of the same file sets `PASSWORD`. The cluster's
    /// value is looked up as for a `${PASSWORD}` in the Compose file (`COMPOSE_INTERPOLATION`).
    pub(crate) fn nested(
        &self,
        name: &str,
        local_value: Option<&str>,
        is_set_in_file: bool,
    ) -> Option<String> {
        let Some(local_value) = local_value else { return self.nested_without_local_value(name) };

        // Register a variable from outside the file as used, so that the cluster stores it. That is
        // a side effect of `value`, and the only purpose of this call.
        if !is_set_in_file {
            self.value(COMPOSE_INTERPOLATION, name, Some(local_value));
        }

        // If `disco secret set` has already overridden the variable, use that value.
        if self.is_overridden(COMPOSE_INTERPOLATION, name, local_value) {
            return self
                .stored(COMPOSE_INTERPOLATION, name)
                .map(|(_, placeholder)| placeholder.clone());
        }

        // The password now becomes part of `URL`, and the cluster is not told which part. Record
        // that as the reason (`Obstacle`) why a later `disco secret set PASSWORD` will not change
        // `URL`.
        self.record_secret_set_obstacle(name, Obstacle::Nested);

        let newer_value = self.nested_placeholder_if_outdated(name, local_value);
        Some(newer_value.unwrap_or(local_value).into())
    }

    /// Resolves a `$name` inside a value of an env file, if that variable is not set locally.
    /// Returns the placeholder for the cluster's value, if there is one.
    fn nested_without_local_value(&self, name: &str) -> Option<String> {
        // A name that the cluster does not know may be the rest of a password that contains `$`.
        // Return before it is recorded, so that no message prints it.
        self.stored(COMPOSE_INTERPOLATION, name)?;
        let file_exists = true;
        self.resolve_without_local_value(COMPOSE_INTERPOLATION, name, file_exists)
            .map(str::to_owned)
    }

    /// Handles `$PASSWORD` in an env file's line like `URL=db://app:$PASSWORD@db`. If somebody has
    /// deployed a newer password than `local_value`, returns its placeholder. Otherwise returns
    /// `None`.
    fn nested_placeholder_if_outdated(&self, name: &str, local_value: &str) -> Option<&str> {
        // Such a `$name` is looked up like a `${NAME}` in the Compose file.
        if !self.is_local_value_outdated(COMPOSE_INTERPOLATION, name, local_value) {
            return None;
        }
        let (_, placeholder) = self.stored(COMPOSE_INTERPOLATION, name)?;
        // The cluster does reveal that a value is empty. Such a value has no marker text.
        if placeholder.is_empty() {
            return None;
        }
        self.record_verdict(name, Verdict::LocalIsOutdated);

        // Edits to the line `URL` are detected by its digest, and inserting the placeholder must
        // not look like an edit. So remember the local password, which is put back to compute that
        // digest.
        self.local_values_by_placeholder
            .borrow_mut()
            .insert(placeholder.clone(), local_value.into());
        Some(placeholder)
    }

    /// Returns the effective variables of the `env_file` called `file`. `local_lines` has the
    /// file's assignments, or is `None` if the file is missing. Where the cluster's value applies,
    /// the result has a placeholder for it.
    pub(crate) fn file(
        &self,
        file: &str,
        local_lines: Option<Vec<(String, String)>>,
    ) -> Vec<(String, String)> {
        // Record whether the file exists, so that the command can later detect that a missing file
        // would make running services lose their variables.
        let exists = local_lines.is_some();
        self.findings.borrow_mut().env_files.insert((self.stack.clone(), file.into()), exists);
        if !exists {
            self.record_missing_locally(file);
        }

        // Choose a value for each local line. Of two lines with one name, the last one counts.
        let lines = local_lines.unwrap_or_default();
        let last_values: BTreeMap<_, _> = lines.iter().cloned().collect();
        let mut values = Vec::new();
        for (name, _) in lines {
            if let Some(value) = self.value(file, &name, Some(&last_values[&name])) {
                values.push((name, value.to_owned()));
            }
        }

        // Add the variables that the cluster has stored for this file, but the local file lacks.
        // Those that the user is removing yield `None`.
        for (name, stored_by_file) in &self.stored {
            let is_only_in_cluster =
                stored_by_file.contains_key(file) && !last_values.contains_key(name);
            if is_only_in_cluster
                && let Some(placeholder) = self.resolve_without_local_value(file, name, exists)
            {
                values.push((name.clone(), placeholder.into()));
            }
        }
        values
    }

    /// Returns placeholders, by variable name, for those variables of the env file `file` whose
    /// value must come from the cluster. `local_value` looks up a variable's local value.
    pub(crate) fn placeholders_of<'a>(
        &self,
        file: &str,
        local_value: impl Fn(&str) -> Option<&'a str>,
    ) -> BTreeMap<String, String> {
        let mut placeholders = BTreeMap::new();
        let stored_for_file = self.stored.values().filter_map(|by_file| by_file.get(file));
        for (entry, placeholder) in stored_for_file {
            let name = &entry.name;
            if let Some(local_value) = local_value(name) {
                // The cluster's value replaces a local one that is outdated.
                if self.is_local_value_outdated(file, name, local_value) {
                    self.record_verdict(name, Verdict::LocalIsOutdated);
                    placeholders.insert(name.clone(), placeholder.clone());
                }
            } else {
                // A variable that is missing here keeps the value that another checkout supplied,
                // unless `--remove-var` names it.
                let is_from_other_checkout = entry.giver != self.known.checkout_id;
                if is_from_other_checkout && !self.known.flags.remove.contains(name) {
                    placeholders.insert(name.clone(), placeholder.clone());
                }
            }
        }
        placeholders
    }
}
