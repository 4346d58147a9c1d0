//! Finds the byte ranges of the variables inside a secret, like the password in a URL.
//!
//! The cluster needs a range to insert a value later: either one from `disco secret set`, or a
//! stored value that this checkout lacks and has marked with a *placeholder* text.

use super::VariableTracker;
use crate::{stored::Obstacle, yaml::Text};
use disco_model::projects::variables::VariableUse;

impl VariableTracker {
    /// Returns where the variables are in `text`, sorted by position. For
    /// `db://app:${PASSWORD}@db`, that is the byte range of the password.
    ///
    /// `text` is sent as a secret. The cluster needs the ranges to fill in placeholders and
    /// overrides.
    pub(crate) fn uses(&self, text: &Text) -> Vec<VariableUse> {
        let use_at = |name: &String, bytes| VariableUse {
            name: name.clone(),
            bytes,
            ..VariableUse::default()
        };

        // Add the placeholders, each with the secret from which the cluster takes the value.
        let mut uses = Vec::new();
        for (bytes, (name, stored_value)) in self.placeholders_in(&text.text) {
            uses.push(VariableUse { kept: Some(stored_value.clone()), ..use_at(name, bytes) });
        }

        // Add the local values that `disco secret set` could replace later.
        for part in &text.variable_parts {
            if self.check_replaceable(&part.variable, &text.text[part.bytes.clone()]) {
                uses.push(use_at(&part.variable, part.bytes.clone()));
            }
        }

        // Give each unset variable an empty range, where a value can be inserted later. This is off
        // for projects from earlier releases, because the new ranges would restart their services.
        if self.can_fill_unset_later() {
            for (name, offset) in text.unset_positions() {
                // Skip a position that lies within the range of another variable.
                if !text.is_inside_value(offset) {
                    uses.push(use_at(name, offset..offset));
                }
            }
        }
        uses.sort_by_key(|variable_use| (variable_use.bytes.start, variable_use.bytes.end));
        uses
    }

    /// Returns whether `value`, a substring of a secret that came from the variable `name`, is that
    /// variable's whole local value. Only then can `disco secret set` replace the substring later.
    ///
    /// If that command can never apply here, records an obstacle, for a message to the user.
    fn check_replaceable(&self, name: &str, value: &str) -> bool {
        let used_values = self.used_values.borrow();
        // A variable that is not tracked, like `COMPOSE_PROJECT_NAME`, needs no message.
        let Some(values_by_file) = used_values.get(name) else { return false };

        // A substring with a placeholder is not a local value.
        if let Some((_range, (variable_of_placeholder, _))) = self.placeholders_in(value).next() {
            // With `URL=db://$PASSWORD@db`, the value of `URL` may hold the placeholder of
            // `PASSWORD`. `URL` then cannot be replaced as a whole.
            if variable_of_placeholder != name {
                self.record_secret_set_obstacle(name, Obstacle::NoSecret);
            }
            return false;
        }

        // With `ARGS="-a -b"`, `run $ARGS` is split into words, so `value` is only `-a`.
        let is_whole_value = values_by_file.values().any(|(_entry, whole)| whole == value);
        if !is_whole_value {
            // The cluster cannot supply such a value to a checkout that lacks the variable either.
            self.unrecoverable_names.borrow_mut().insert(name.to_owned());
            self.record_secret_set_obstacle(name, Obstacle::NoSecret);
        }
        is_whole_value
    }
}
