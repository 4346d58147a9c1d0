//! Finds the byte ranges of the variables inside a secret, like the password in a URL. The cluster
//! needs a range to replace a variable's value later, as for `disco secret set PASSWORD`.
//!
//! If the local value is missing or outdated, the text has a *placeholder* instead: a marker that
//! the cluster replaces with the value from an earlier deploy.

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

        // Add the placeholders. `kept` tells the cluster where it has stored the value to insert.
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

    /// Returns whether `disco secret set NAME` could later replace `value`, the part of a secret
    /// that came from the variable `name`. It can if `value` is the variable's whole local value.
    ///
    /// For a partial or composite value, also records that the command cannot change this variable,
    /// so that the user can be told. The reason `NoSecret` is used because no secret holds the
    /// variable as one replaceable piece.
    fn check_replaceable(&self, name: &str, value: &str) -> bool {
        let used_values = self.used_values.borrow();
        // A variable that is not tracked, like `COMPOSE_PROJECT_NAME`, needs no message.
        let Some(values_by_file) = used_values.get(name) else { return false };

        // If `value` contains a placeholder, it is not a local value.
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
            // No secret has the whole value, so a teammate who lacks it cannot get it from the
            // cluster.
            self.unrecoverable_names.borrow_mut().insert(name.to_owned());
            self.record_secret_set_obstacle(name, Obstacle::NoSecret);
        }
        is_whole_value
    }
}
