//! What the cluster records about the deployed Compose files besides their values: the variables
//! that they name, and the files of their `secrets`.
//!
//! With this, a folder can tell a value that its edit newly needs from one that merely differs.

use super::{Findings, Known, SecretFile, findings::NamesByStack};
use std::{collections::BTreeMap, path::Path};

/// Tells whether git tracks the file at an absolute path. By default, it tracks none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Git(pub Option<fn(&Path) -> bool>);

impl Git {
    pub(super) fn tracks(self, path: &Path) -> bool {
        self.0.is_some_and(|tracks| tracks(path))
    }
}

impl PartialEq for Git {
    fn eq(&self, other: &Git) -> bool {
        self.0.is_some() == other.0.is_some()
    }
}

impl Eq for Git {}

impl Known {
    /// Returns whether the deployed Compose files of `stack` use the variable `name`. Returns
    /// `None` if that stack is not deployed.
    pub(super) fn deployed_stack_names(&self, stack: &str, name: &str) -> Option<bool> {
        let manifest = &self.manifest;
        if let Some(named) = &manifest.named {
            return Some(named.get(stack)?.contains(name));
        }
        // Release 0.4.0 did not list the names, so look for them in the text of its files.
        if self.deployed_text.is_empty() && manifest.entries.is_empty() {
            return None;
        }
        let is_in_text = self.deployed_text.split('$').skip(1).any(|after| {
            let rest = after.trim_start_matches('{').strip_prefix(name);
            rest.is_some_and(|it| !it.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_'))
        });
        Some(is_in_text || manifest.unreached.contains_key(name) && !manifest.unused.contains(name))
    }

    /// Returns `Manifest::named` for the next version. The deployed names stay while a service
    /// stays that the local files have not declared.
    pub(super) fn next_named(&self, findings: &Findings, applies_all: bool) -> NamesByStack {
        let mut named = findings.named.clone();
        if !applies_all || !findings.kept_services.is_empty() {
            for (stack, names) in self.manifest.named.iter().flatten() {
                named.entry(stack.clone()).or_default().extend(names.iter().cloned());
            }
        }
        named
    }

    /// Returns `Manifest::secret_files` for the next version. `is_sent` says whether the version
    /// includes a given secret.
    pub(super) fn next_secret_files(
        &self,
        findings: &Findings,
        applies_all: bool,
        is_sent: impl Fn(&String) -> bool,
    ) -> BTreeMap<String, SecretFile> {
        let mut files = self.manifest.secret_files.clone();
        if applies_all {
            files.retain(|_, file| {
                file.services.retain(|service| findings.kept_services.contains(service));
                !file.services.is_empty()
            });
        }
        for (name, file) in &findings.secret_files {
            if file.secret.as_ref().map_or(applies_all, &is_sent) {
                let mut file = file.clone();
                file.services.extend(files.remove(name).into_iter().flat_map(|old| old.services));
                files.insert(name.clone(), file);
            }
        }
        files
    }
}
