//! Keeps the values that a folder has brought along from replacing those of an existing project.
//!
//! Bob clones Ann's project, and copies `.env.example` to `.env`. His values differ from the
//! deployed ones, but he has edited nothing. So when such a folder first reads an untracked file,
//! it records each line as *unedited* (`Memory::unedited`). An unedited line is sent only if the
//! Compose files name its variable, and the deployed ones did not.

use super::{COMPOSE_INTERPOLATION, VariableTracker};
use crate::stored::{Entry, SecretFile, Verdict};
use std::{collections::BTreeMap, path::Path};

impl VariableTracker {
    /// Returns the name of each line of `file`, which is at `path`, and whether it is unedited.
    /// `values` returns the file's names and values. The result is empty in a folder that has no
    /// unedited lines at all.
    pub(crate) fn lines(
        &self,
        file: &str,
        path: &Path,
        values: impl FnOnce() -> BTreeMap<String, String>,
    ) -> Vec<(String, bool)> {
        let known = &self.known;
        let can_compare = known.cluster.has_version && known.cluster.comparison.is_some();
        if !can_compare {
            return Vec::new();
        }
        let Some(recorded) = &known.memory.unedited else { return Vec::new() };
        let digests = values().into_iter().map(|(name, value)| (name, known.memory.digest(&value)));
        let digests = BTreeMap::from_iter(digests);

        let mut findings = self.findings.borrow_mut();
        let unedited =
            findings.unedited.entry(file.into()).or_insert_with(|| match recorded.get(file) {
                // A deleted line stays recorded, because it is no edit if it comes back unchanged.
                Some(earlier) => {
                    let mut unedited = earlier.clone();
                    unedited.retain(|name, old| digests.get(name).is_none_or(|new| new == old));
                    unedited
                }
                None if known.login.is_some() || known.git.tracks(path) => BTreeMap::new(),
                None => digests.clone(),
            });
        digests.keys().map(|name| (name.clone(), unedited.contains_key(name))).collect()
    }

    /// Records that the variable `name` of `scope` now comes from a line of `file`. `scope` is a
    /// service's `env_file`, or `COMPOSE_INTERPOLATION`.
    pub(crate) fn record_source(&self, scope: &str, name: &str, file: &str, is_unedited: bool) {
        let key = (scope.to_owned(), name.to_owned());
        let mut sources = self.unedited_sources.borrow_mut();
        if is_unedited {
            sources.insert(key, file.into());
        } else {
            sources.remove(&key);
        }
    }

    /// Records that the Compose files use the variable `name`, whether it has a value or not.
    pub(crate) fn record_named(&self, name: &str) {
        let mut findings = self.findings.borrow_mut();
        findings.named.entry(self.stack.clone()).or_default().insert(name.into());
    }

    /// Records that the stack is generated from a Dockerfile. It reads `.env` as soon as that
    /// exists, so having the file is no edit of the stack.
    pub(crate) fn record_implicit_env_file(&self) {
        self.has_implicit_env_file.set(true);
    }

    /// Returns the file whose unedited line supplies the variable `name` of `scope`, if any.
    fn unedited_source(&self, scope: &str, name: &str) -> Option<String> {
        let is_from_shell = scope == COMPOSE_INTERPOLATION && self.shell_names.contains(name);
        if is_from_shell {
            return None;
        }
        self.unedited_sources.borrow().get(&(scope.into(), name.into())).cloned()
    }

    /// Returns whether the variable `name` of `scope` comes from an unedited line that is not sent.
    pub(crate) fn stays_unsent(&self, scope: &str, name: &str) -> bool {
        let Some(file) = self.unedited_source(scope, name) else { return false };
        let is_sent = self.known.flags.send.contains(name)
            || self.findings.borrow().first_sent.contains(&(file, name.into()));
        !is_sent && self.is_named_by_deployed_files(scope, name)
    }

    /// Records that the line of the variable `name` of `scope` is sent, so that it no longer counts
    /// as unedited.
    pub(super) fn record_sent(&self, scope: &str, name: &str) {
        if let Some(file) = self.unedited_source(scope, name) {
            self.findings.borrow_mut().first_sent.insert((file, name.into()));
        }
    }

    /// Returns whether the deployed Compose files use the variable `name`, or `scope` as an
    /// `env_file`.
    fn is_named_by_deployed_files(&self, scope: &str, name: &str) -> bool {
        let known = &self.known;
        let Some(is_named) = known.deployed_stack_names(&self.stack, name) else { return false };
        // Compose reads its own variables without the files naming them.
        if is_named || name.starts_with("COMPOSE_") {
            return true;
        }
        if scope != COMPOSE_INTERPOLATION && self.is_deployed_env_file(scope) {
            return true;
        }
        let is_gone = |entry: &Entry| known.manifest.unused.contains(name) && known.is_lost(entry);
        self.deployed_entry(scope, name).is_some_and(|(entry, _)| !is_gone(entry))
    }

    fn is_deployed_env_file(&self, file: &str) -> bool {
        self.has_implicit_env_file.get()
            || self.known.manifest.env_files.contains(file)
            || self.stored.values().any(|by_file| by_file.contains_key(file))
    }

    /// Returns the stored value that takes the place of an unedited line, with its placeholder. An
    /// `env_file` that is new to the project may be a renamed one, so any value of that name counts.
    fn deployed_entry(&self, scope: &str, name: &str) -> Option<&(Entry, String)> {
        let stored = self.stored(scope, name);
        if stored.is_some() || scope == COMPOSE_INTERPOLATION || self.is_deployed_env_file(scope) {
            return stored;
        }
        self.stored.get(name)?.values().next()
    }

    /// Returns what the project has deployed in place of an unedited line with `local_value`: a
    /// value, a placeholder, or `None` if the variable is unset there.
    pub(super) fn use_deployed_value<'a>(
        &'a self,
        scope: &str,
        name: &str,
        local_value: &'a str,
    ) -> Option<&'a str> {
        self.findings.borrow_mut().digests.insert((name.into(), self.line_digest(local_value)));
        let Some((stored, placeholder)) = self.deployed_entry(scope, name) else {
            // For a `${NAME}`, only the caller can compare the line with the default.
            if scope != COMPOSE_INTERPOLATION && !local_value.is_empty() {
                self.record_left(scope, name);
            }
            return None;
        };

        let is_equal = stored.digest == self.known.digest(name, local_value);
        let has_override = self.has_override(name);
        if has_override {
            self.record_verdict(name, Verdict::Overridden);
        } else if !is_equal {
            self.record_left(scope, name);
        }
        // An override needs some bytes to replace, which an empty value lacks.
        let value = if is_equal && !(has_override && local_value.is_empty()) {
            local_value
        } else {
            self.public_value(stored).unwrap_or(placeholder)
        };
        self.record_use(Entry { file: scope.into(), ..stored.clone() }, value);
        Some(value)
    }

    /// Returns the value of `stored`, if the project also uses that value in a public field.
    fn public_value(&self, stored: &Entry) -> Option<&str> {
        let (interpolated, _) = self.stored(COMPOSE_INTERPOLATION, &stored.name)?;
        if interpolated.digest == stored.digest { interpolated.public.as_deref() } else { None }
    }

    /// Resolves a `$name` inside another line, if `name` comes from an unedited line that has
    /// `local_value`. The outer line decides whether anything is sent.
    pub(super) fn nested_unedited(&self, name: &str, local_value: &str) -> Option<String> {
        self.unedited_source(COMPOSE_INTERPOLATION, name)?;
        if self.known.flags.send.contains(name) {
            return None;
        }
        let replacement = self.stored(COMPOSE_INTERPOLATION, name).filter(|(stored, _)| {
            let differs = stored.digest != self.known.digest(name, local_value);
            self.has_override(name) || differs && stored.secret().is_some()
        });
        let Some((_, placeholder)) = replacement else { return Some(local_value.into()) };
        let mut local_values = self.local_values_by_placeholder.borrow_mut();
        local_values.insert(placeholder.clone(), local_value.into());
        Some(placeholder.clone())
    }

    /// Records that the unedited line of the variable `name` of `scope` would change the project if
    /// it was sent.
    pub(crate) fn record_left(&self, scope: &str, name: &str) {
        let Some(file) = self.unedited_source(scope, name) else { return };
        self.record_verdict(name, Verdict::LocalIsOutdated);
        let memory = &self.known.memory;
        let is_new_file = memory.unedited.as_ref().is_some_and(|it| !it.contains_key(&file));
        let mut findings = self.findings.borrow_mut();
        findings.left.insert(name.into());
        if is_new_file || memory.unreported.contains(name) {
            findings.unreported.insert(name.into());
        }
    }

    /// Chooses between a local file of `secrets` and the content that the cluster has. Returns the
    /// cluster's record if its content stays. `name` is the file's name from `SecretFile::name`,
    /// and `content` is a digest of its bytes.
    pub(crate) fn stored_secret_file(
        &self,
        name: &str,
        path: &Path,
        content: &str,
    ) -> Option<&SecretFile> {
        let known = &self.known;
        let own_digest = known.memory.digest(content);
        self.findings.borrow_mut().digests.insert((name.into(), own_digest.clone()));
        let values = || BTreeMap::from([(name.to_owned(), content.to_owned())]);
        let is_unedited =
            self.lines(name, path, values).iter().any(|(_, is_unedited)| *is_unedited);
        self.record_source(name, name, name, is_unedited);

        let is_forced = known.flags.send.contains(name);
        let stored = if is_forced { None } else { known.manifest.secret_files.get(name) };
        let Some(stored) = stored else {
            self.record_sent(name, name);
            return None;
        };
        let differs = stored.digest != known.digest(name, content);
        if is_unedited {
            if differs {
                self.record_left(name, name);
            }
            return Some(stored);
        }

        // As with a line, a file that is unchanged since the last deploy replaces no newer content.
        let change = Entry { name: name.into(), given_ms: stored.given_ms, ..Entry::default() };
        let is_outdated = differs
            && known.login.is_none()
            && known.is_outdated(&own_digest, &change)
            && !known.git.tracks(path);
        if is_outdated {
            self.record_verdict(name, Verdict::LocalIsOutdated);
        }
        is_outdated.then_some(stored)
    }

    /// Returns the record for a local file of `secrets` that is sent. It has no secret yet.
    pub(crate) fn sent_secret_file(&self, name: &str, content: &str) -> SecretFile {
        let digest = self.known.digest(name, content);
        let given_ms = match self.known.manifest.secret_files.get(name) {
            Some(stored) if stored.digest == digest => stored.given_ms,
            _ => self.known.given_ms(),
        };
        SecretFile { digest, given_ms, ..SecretFile::default() }
    }

    /// Records that `service` mounts the file of `secrets` that is called `name`.
    pub(crate) fn record_secret_file(&self, name: &str, service: String, record: SecretFile) {
        let mut findings = self.findings.borrow_mut();
        findings.secret_files.entry(name.into()).or_insert(record).services.insert(service);
    }
}
