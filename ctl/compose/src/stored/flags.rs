//! The flags `--send-var` and `--remove-var`.
//!
//! The cluster stores the values of a project's Compose variables. An unedited local value is
//! normally "held back", that is, not deployed; `--send-var` deploys it anyway.
//! `--remove-var` deletes a stored value.

use super::{Findings, memory::DELETED};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VariableFlags {
    /// The variables and secret files whose local values are deployed even if they are unedited.
    pub send: BTreeSet<String>,
    pub remove: BTreeSet<String>,
    /// Set for `up`, `apply` and `plan`. Other commands keep the values of an earlier CI run.
    pub ends_shell_values: bool,
}

impl VariableFlags {
    /// Collects the arguments of both flags. Each argument is a name or a comma-separated list.
    pub fn new(send: &[String], remove: &[String]) -> VariableFlags {
        let names = |words: &[String]| {
            words.iter().flat_map(|word| word.split(',')).map(str::to_owned).collect()
        };
        VariableFlags { send: names(send), remove: names(remove), ends_shell_values: false }
    }

    /// Checks that the variables named by `--send-var` and `--remove-var` can be sent or removed.
    /// `findings` reports which variables the Compose files have used, with these flags already
    /// applied. `names_services` says whether the command is limited to some services.
    ///
    /// # Errors
    /// A flag has something other than a name; a variable to send is not set locally or not used; a
    /// variable to remove is still set locally or unknown; or `--remove-var` is combined with
    /// service names.
    pub fn check(&self, findings: &Findings, names_services: bool) -> Result<(), String> {
        if self.send.iter().chain(&self.remove).any(|name| name.is_empty() || name.contains('=')) {
            return Err(
                "--send-var and --remove-var accept only names; values belong in .env".into()
            );
        }
        if names_services && !self.remove.is_empty() {
            return Err(
                "--remove-var applies to all services: run the command without service names"
                    .into(),
            );
        }
        for name in &self.send {
            if !uses_local_value(findings, name) {
                return Err(format!(
                    "cannot send {name}: this folder does not set it, or no stack uses it; \
                     `disco plan` lists the variables that are held back"
                ));
            }
        }
        for name in &self.remove {
            // `entries` lists the variables that this deploy gives a value. The cluster's value of
            // `name` is already excluded, so an entry means that the variable is set locally.
            let is_set_locally = findings.entries.iter().any(|used| used.name == *name);
            if is_set_locally {
                return Err(format!(
                    "cannot remove {name}: this folder or its shell sets it; delete it there first"
                ));
            }
            // If the cluster has or once had the variable, applying the flag has put it into
            // `removed`.
            let is_known_to_cluster = findings.removed.iter().any(|removal| removal.name == *name);
            if !is_known_to_cluster {
                return Err(format!(
                    "cannot remove {name}: the project has no such variable; `disco plan` lists \
                     the variables that the project keeps"
                ));
            }
        }
        Ok(())
    }
}

/// Returns whether a stack has read a value for the variable `name` from the shell or an
/// env file.
fn uses_local_value(findings: &Findings, name: &str) -> bool {
    // Each value that was read has left a digest. Its key is `NAME`, or `$NAME` if it came
    // from the shell. A line that was deleted from an env file has the marker `DELETED` as
    // its digest.
    findings
        .digests
        .iter()
        .any(|(key, digest)| key.trim_start_matches('$') == name && digest != DELETED)
}
