//! Chooses between the local value of a Compose variable and the one that the cluster has stored.
//!
//! The cluster never reveals its values, so a *placeholder* is used instead: a marker text that the
//! cluster fills in. An *override* is a value that was set with `disco secret set`.

use super::{COMPOSE_INTERPOLATION, FileState, PROJECT_NAME, VariableTracker};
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
            return self.resolve_without_local_value(file, name, FileState::Present);
        };
        if self.stays_unsent(file, name) && !self.comes_from_shell(file, name, local_value) {
            return self.use_deployed_value(file, name, local_value);
        }
        self.record_sent(file, name);
        if self.is_overridden(file, name, local_value) {
            return Some(self.use_override(file, name, local_value));
        }
        if self.is_local_value_outdated(file, name, local_value) {
            return self.use_newer_cluster_value(file, name);
        }
        self.use_local_value(file, name, local_value);
        Some(local_value)
    }

    /// Handles a variable for which an override takes precedence over `local_value`. Returns the
    /// text to insert for it, which is normally still the local value: the cluster applies the
    /// override.
    ///
    /// Suppose that `.env` has `PASSWORD=a`, and the override is `b`. We send the secret
    /// `db://app:a@db` with the byte range of `PASSWORD`, and the cluster puts `b` there.
    fn use_override<'a>(&'a self, file: &str, name: &str, local_value: &'a str) -> &'a str {
        // Build the variable's entry for the cluster's list. The local value takes no effect, so
        // keep the previous digest, and the previous time of change (`given_ms`).
        let mut entry = self.entry_for_local_value(file, name, local_value);
        if let Some((previous, _placeholder)) = self.previous_entry(file, name) {
            entry.digest = previous.digest.clone();
            entry.given_ms = previous.given_ms;
        }

        // An empty value has no bytes that the cluster could replace, so send a placeholder.
        let value = match self.placeholder_for(name) {
            Some(placeholder) if local_value.is_empty() => placeholder,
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
        let (stored, placeholder) = self.previous_entry(file, name)?;
        self.record_use(Entry { file: file.into(), ..stored.clone() }, placeholder);
        Some(placeholder)
    }

    /// Records that the local value of a variable is deployed, and whether the user should be told
    /// that it replaces the cluster's value or is new.
    fn use_local_value(&self, file: &str, name: &str, local_value: &str) {
        let mut entry = self.entry_for_local_value(file, name, local_value);
        let is_from_shell = file == COMPOSE_INTERPOLATION && self.shell_names.contains(name);
        if is_from_shell && !self.has_override(name) {
            let previous = self.previous_entry(file, name).map(|(previous, _)| previous);
            self.known.give_to_login(&mut entry, previous);
        }
        // The caller has decided that the local value wins, so it replaces the override.
        if self.has_override(name) {
            self.record_verdict(name, Verdict::Replaces);
        } else if let Some((previous, _placeholder)) = self.previous_entry(file, name) {
            match (&previous.digest, &entry.digest) {
                // The value is unchanged, so keep the time of its last change (`given_ms`).
                (Some(old), Some(new)) if old == new => entry.given_ms = previous.given_ms,
                (Some(_), Some(_)) => self.record_verdict(name, Verdict::Replaces),
                // Earlier releases have no digests, so only the cluster can compare the values.
                _ => {}
            }
        } else if self.known.cluster.manifest.is_some() {
            // The cluster has a list of its variables (the manifest), and this one is not in it.
            self.record_verdict(name, Verdict::Adds);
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
            replaced: Vec::new(),
            public: None,
        }
    }

    /// Resolves a variable inside another value of an env file, like `$PASSWORD` in
    /// `URL=db://app:$PASSWORD@db`. Returns `local_value`, or a placeholder if the cluster's value
    /// applies. `is_set_in_file` says that an earlier line of the same file sets `PASSWORD`.
    pub(crate) fn nested(
        &self,
        name: &str,
        local_value: Option<&str>,
        is_set_in_file: bool,
    ) -> Option<String> {
        let Some(local_value) = local_value else { return self.nested_without_local_value(name) };

        if let Some(value) = self.nested_unedited(name, local_value) {
            // Keep the variable in the cluster's list, but do not add it.
            if !is_set_in_file && self.stays_unsent(COMPOSE_INTERPOLATION, name) {
                _ = self.value(COMPOSE_INTERPOLATION, name, Some(local_value));
            }
            self.record_secret_set_obstacle(name, Obstacle::Nested);
            return Some(value);
        }

        // If `PASSWORD` comes from outside this file, register it as if the Compose file had used
        // `${PASSWORD}`, so that the cluster stores it. Only that side effect is needed.
        if !is_set_in_file {
            _ = self.value(COMPOSE_INTERPOLATION, name, Some(local_value));
        }
        if self.is_overridden(COMPOSE_INTERPOLATION, name, local_value) {
            return self.placeholder_for(name).map(str::to_owned);
        }

        // No override applies now. A local password is sent as an unmarked part of `URL`, so record
        // that a later `disco secret set PASSWORD` cannot change it there.
        self.record_secret_set_obstacle(name, Obstacle::Nested);

        let newer_value = self.nested_placeholder_if_outdated(name, local_value);
        Some(newer_value.unwrap_or(local_value).into())
    }

    /// Resolves a `$name` inside a value of an env file, if that variable is not set locally.
    /// Returns the placeholder for the cluster's value, if there is one.
    fn nested_without_local_value(&self, name: &str) -> Option<String> {
        // A name that the cluster does not know may be the rest of a password that contains `$`.
        // Return before it is recorded, so that no message prints it.
        self.placeholder_for(name)?;
        self.resolve_without_local_value(COMPOSE_INTERPOLATION, name, FileState::Present)
            .map(str::to_owned)
    }

    /// Handles `$PASSWORD` in an env file's line like `URL=db://app:$PASSWORD@db`. If somebody has
    /// deployed a newer password than `local_value`, returns its placeholder. Otherwise returns
    /// `None`.
    fn nested_placeholder_if_outdated(&self, name: &str, local_value: &str) -> Option<&str> {
        // Stored variables are grouped by env file. `COMPOSE_INTERPOLATION` is the pseudo file for
        // `${NAME}` in the Compose file, and nested variables are looked up there too.
        if !self.is_local_value_outdated(COMPOSE_INTERPOLATION, name, local_value) {
            return None;
        }
        let placeholder = self.placeholder_for(name)?;
        // If the cluster's value is empty, so is the placeholder. Keep the local value then.
        if placeholder.is_empty() {
            return None;
        }
        self.record_verdict(name, Verdict::LocalIsOutdated);

        // Later, `URL` is compared with its text at the last deploy, to see whether the user has
        // edited it. Save the local password, so that the comparison can put it back in place of
        // the placeholder.
        self.local_values_by_placeholder
            .borrow_mut()
            .insert(placeholder.to_owned(), local_value.into());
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
        let state = if local_lines.is_some() { FileState::Present } else { FileState::Missing };
        self.record_env_file(file, state);

        // Choose a value for each local line. Of two lines with one name, the last one counts.
        let lines = local_lines.unwrap_or_default();
        let last_values: BTreeMap<_, _> = lines.iter().cloned().collect();
        let mut values = Vec::new();
        for (name, _) in lines {
            if let Some(value) = self.value(file, &name, Some(&last_values[&name])) {
                values.push((name, value.to_owned()));
            }
        }

        // Add the variables that only the cluster has, unless the user is removing them.
        for (name, stored_by_file) in &self.stored {
            let is_only_in_cluster =
                stored_by_file.contains_key(file) && !last_values.contains_key(name);
            if is_only_in_cluster
                && let Some(placeholder) = self.resolve_without_local_value(file, name, state)
            {
                values.push((name.clone(), placeholder.into()));
            }
        }
        values
    }

    /// Records whether the `env_file` called `file` exists, so that the command can later detect
    /// that a missing file would make running services lose their variables.
    fn record_env_file(&self, file: &str, state: FileState) {
        let exists = state == FileState::Present;
        self.findings.borrow_mut().env_files.insert((self.stack.clone(), file.into()), exists);
        if !exists {
            self.record_missing_locally(file);
        }
    }

    /// Returns whether the env file `file` has a line for `name` that stays unsent, so that the
    /// variable is unset.
    pub(crate) fn stays_unset(&self, file: &str, name: &str) -> bool {
        self.stays_unsent(file, name) && self.stored(file, name).is_none()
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
                // The cluster's value replaces a local one that is outdated, or stays unsent.
                if self.stays_unsent(file, name) {
                    if entry.digest != self.known.digest(name, local_value) {
                        self.record_verdict(name, Verdict::LocalIsOutdated);
                        placeholders.insert(name.clone(), placeholder.clone());
                    }
                } else if self.is_local_value_outdated(file, name, local_value) {
                    self.record_verdict(name, Verdict::LocalIsOutdated);
                    placeholders.insert(name.clone(), placeholder.clone());
                }
            } else {
                // A variable that is missing here keeps the value that another checkout supplied,
                // unless `--remove-var` names it.
                let is_from_other_checkout = !entry.was_deployed_by(&self.known.checkout_id);
                if is_from_other_checkout && !self.known.flags.remove.contains(name) {
                    placeholders.insert(name.clone(), placeholder.clone());
                }
            }
        }
        placeholders
    }
}
