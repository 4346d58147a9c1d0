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

        // Add the placeholders. `kept` tells the cluster which of its stored values belongs there.
        let mut uses = Vec::new();
        for (bytes, (name, stored_value)) in self.placeholders_in(&text.text) {
            uses.push(VariableUse { kept: Some(stored_value.clone()), ..use_at(name, bytes) });
        }

        // Add the local values. Skip a range that does not hold a variable's whole local value,
        // since an override could not replace it.
        for part in &text.variable_parts {
            if self.check_replaceable(&part.variable, &text.text[part.bytes.clone()]) {
                uses.push(use_at(&part.variable, part.bytes.clone()));
            }
        }

        // Give each unset variable an empty range, where an override can be inserted later.
        // Projects from earlier releases do without this: it would turn their plain values into
        // secrets, and that change would restart their services.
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
    /// variable's whole local value. Only then can an override replace the substring later.
    ///
    /// If no override can ever apply here, records that for a message to the user. The reason
    /// `Obstacle::NoSecret` means that no secret holds the variable in a replaceable form.
    fn check_replaceable(&self, name: &str, value: &str) -> bool {
        let used_values = self.used_values.borrow();
        let Some(values_by_file) = used_values.get(name) else { return false };

        // A substring with a placeholder is not a local value.
        if let Some((_bytes, (placeholder_name, _stored_value))) =
            self.placeholders_in(value).next()
        {
            // Suppose that an env file has `URL=db://$PASSWORD@db`, and `name` is `URL`. The
            // placeholder is then that of `PASSWORD`, and `URL` cannot be replaced as a whole.
            if placeholder_name != name {
                self.record_secret_set_obstacle(name, Obstacle::NoSecret);
            }
            return false;
        }

        // With `ARGS="-a -b"`, the command `run $ARGS` is split into words. `value` is then only
        // `-a`.
        let is_complete = values_by_file.values().any(|(_entry, whole_value)| whole_value == value);
        if !is_complete {
            // No secret holds the whole value, so the cluster cannot supply it to a checkout that
            // lacks the variable.
            self.unrecoverable_names.borrow_mut().insert(name.to_owned());
            self.record_secret_set_obstacle(name, Obstacle::NoSecret);
        }
        is_complete
    }
}
