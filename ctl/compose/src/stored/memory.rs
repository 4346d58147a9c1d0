//! What a checkout (a project folder) remembers about its Compose variables from its last deploy.
//!
//! Suppose that Bob's `.env` has `PASSWORD=a`, and the cluster has `b`. Either Bob has edited the
//! line, or Ann has deployed `b` and his line is outdated. To tell which, his checkout saves a
//! digest of each line, and the time when the line was last in sync with the cluster.

use super::findings::LinesByFile;
use super::{Entry, Findings};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Stands in place of a digest for a line that an `env_file` has had, and no longer has.
pub(super) const DELETED: &str = "deleted";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    pub salt: String,
    /// The digests of each variable's local values at the last deploy that used it. The name of a
    /// variable from the shell begins with `$`.
    pub digests: BTreeMap<String, BTreeSet<String>>,
    /// The digests of the lines in `.env` that no stack has used yet.
    pub unused: BTreeMap<String, String>,
    /// When each local value was last in sync with the cluster, by the cluster's clock. A stored
    /// value that was set after this time is newer.
    pub counted_ms: BTreeMap<String, u64>,
    /// For each variable, the time of the `disco secret set` whose value this checkout has tried to
    /// end. If that apply failed, the next one still ends it.
    pub replaced: BTreeMap<String, u64>,
    /// For each line that was outdated before the user edited it: its old digests, and the time of
    /// the cluster's newer value. If the cluster still or again has that newer value, restoring the
    /// old line does not count as an edit.
    pub before_edit: BTreeMap<String, (BTreeSet<String>, u64)>,
    /// The lines that each untracked file had when a deploy first read it, and that were neither
    /// edited nor sent since. `None` unless the project existed before this folder's first deploy.
    pub unedited: Option<LinesByFile>,
    /// See `Findings::unreported`.
    pub unreported: BTreeSet<String>,
}

/// Returns the variables that an apply sets or removes. The apply has read the cluster's list at
/// `read_ms`, and dates its own changes (`given_ms`) one millisecond later.
fn changes_of_apply(findings: &Findings, read_ms: u64) -> impl Iterator<Item = &Entry> {
    let entries = findings.entries.iter().chain(&findings.removed);
    entries.filter(move |entry| entry.given_ms == read_ms + 1)
}

impl Memory {
    pub fn digest(&self, text: &str) -> String {
        super::digest(&self.salt, text)
    }

    /// Returns whether the variable's value, given as `digest`, has changed since this project
    /// folder's last apply. Returns `None` if the folder did not have the variable then.
    pub(super) fn is_edited(&self, name: &str, digest: &str) -> Option<bool> {
        match self.digests.get(name) {
            Some(earlier) => Some(!earlier.contains(digest)),
            None => self.unused.get(name).map(|earlier| earlier != digest),
        }
    }

    /// Returns whether the user has changed the variable back to the value that it had while the
    /// cluster's newer value, set at `given_ms`, took precedence.
    pub(super) fn is_undone(&self, name: &str, digest: &str, given_ms: u64) -> bool {
        self.before_edit
            .get(name)
            .is_some_and(|(old_digests, ms)| *ms == given_ms && old_digests.contains(digest))
    }

    /// Returns this record (`Memory`) as it must be saved after an apply. `findings` describes the
    /// local variables that the apply has read. `stored` lists the cluster's variables as they were
    /// at `read_ms`, just before the apply.
    pub(super) fn after(&self, findings: &Findings, stored: &[Entry], read_ms: u64) -> Memory {
        let mut memory = self.clone();
        memory.record_used_variables(findings, read_ms);
        memory.record_unused_lines(findings, read_ms);
        memory.record_unedited_lines(findings);
        for change in changes_of_apply(findings, read_ms) {
            // The line that this apply deploys is now in sync with the cluster.
            memory.record_own_change(change, findings, stored, read_ms);
        }
        for change in changes_of_apply(findings, read_ms) {
            // If the line was outdated before the user edited it, remember its old value, to
            // recognize an undo later.
            memory.record_value_before_edit(self, &change.name, findings, stored);
        }

        // Editing a line ends a value from `disco secret set` (an override). Save the overrides
        // that this apply ends, so that a retry ends them too if this apply fails.
        memory.replaced.extend(findings.ended_overrides.clone());
        memory
    }

    /// Saves which lines are still unedited and unsent.
    fn record_unedited_lines(&mut self, findings: &Findings) {
        let Some(unedited) = &mut self.unedited else { return };
        unedited.extend(findings.unedited.clone());
        for (file, name) in &findings.first_sent {
            if let Some(lines) = unedited.get_mut(file) {
                lines.remove(name);
            }
        }
        self.counted_ms.retain(|name, _| !findings.left.contains(name));
        self.unreported.clone_from(&findings.unreported);
    }

    /// Returns whether this folder's line for the variable was never sent, and did not have the
    /// cluster's value `stored`. Deleting such a line says nothing about that value.
    pub(super) fn was_never_in_sync(&self, stored: &Entry) -> bool {
        let mut files = self.unedited.iter().flat_map(BTreeMap::values);
        files.any(|lines| lines.contains_key(&stored.name))
            && self.counted_ms.get(&stored.name) < Some(&stored.given_ms)
    }

    /// Remembers the old value of the variable `name`, if it was outdated and the user has now
    /// edited it. That lets a later apply recognize an undo: if Bob changes his outdated `a` to `c`
    /// and then back, `a` can count as outdated again.
    ///
    /// `before` is the record of the previous apply. `findings` describes the local variables now,
    /// and `stored` those in the cluster.
    fn record_value_before_edit(
        &mut self,
        before: &Memory,
        name: &str,
        findings: &Findings,
        stored: &[Entry],
    ) {
        // A name can have several digests, because several env files can set it.
        let Some(old_digests) = before.digests.get(name) else { return };
        let is_edited = self.digests.get(name) != Some(old_digests);
        // The old value was outdated if the cluster had a newer one. `superseded_ms` is when that
        // was set.
        if is_edited
            && let Some(superseded_ms) = before.newer_cluster_value_ms(name, findings, stored)
        {
            self.before_edit.insert(name.to_owned(), (old_digests.clone(), superseded_ms));
        }
    }

    /// Replaces the saved digests of the variables that this apply has used. Marks each as in sync
    /// at `read_ms`, unless the cluster's value was used in place of the local one.
    fn record_used_variables(&mut self, findings: &Findings, read_ms: u64) {
        // A variable can have several values, one in each env file, so clear all old digests first.
        for (name, _) in &findings.digests {
            self.digests.remove(name);
            self.unused.remove(name);
        }
        for (name, digest) in &findings.digests {
            self.digests.entry(name.clone()).or_default().insert(digest.clone());
            if !findings.uses_cluster_value(name) {
                self.mark_in_sync(name, read_ms);
            }
        }
    }

    /// Saves the digests of new or changed lines in `.env` that no Compose file uses yet. When one
    /// is used later, its digest shows whether the user has edited it in the meantime.
    fn record_unused_lines(&mut self, findings: &Findings, read_ms: u64) {
        for (name, digest) in &findings.env_line_digests {
            let is_used = self.digests.contains_key(name);
            let is_unchanged = self.unused.get(name) == Some(digest);
            if !is_used && !is_unchanged {
                self.unused.insert(name.clone(), digest.clone());
                self.mark_in_sync(name, read_ms);
            }
        }
    }

    /// Records that the local value of a variable is in sync with `change`, which this apply makes.
    /// Otherwise the next apply would mistake that change for somebody else's newer one.
    ///
    /// `findings` describes the local variables that this apply has read. `stored` lists the
    /// cluster's variables as they were at `read_ms`, just before this apply.
    fn record_own_change(
        &mut self,
        change: &Entry,
        findings: &Findings,
        stored: &[Entry],
        read_ms: u64,
    ) {
        let name = &change.name;
        // A line that this apply does not deploy stays out of sync. Either the cluster's value has
        // won over it, or it is outdated and was bypassed, as `.env` is by `PASSWORD=c disco up`.
        if findings.uses_cluster_value(name) || self.is_unused_and_outdated(name, stored, read_ms) {
            return;
        }
        // `given_ms` is the time of the change.
        self.mark_in_sync(name, change.given_ms);
    }

    /// Returns whether this apply has not used the line `name`, and the cluster's value has changed
    /// since that line was last in sync. Call this after `record_used_variables`, which marks all
    /// used lines as in sync at `read_ms`.
    fn is_unused_and_outdated(&self, name: &str, stored: &[Entry], read_ms: u64) -> bool {
        let Some(&synced_ms) = self.counted_ms.get(name) else { return false };
        let is_unused = synced_ms < read_ms;
        is_unused && stored.iter().any(|entry| entry.name == name && entry.given_ms > synced_ms)
    }

    /// If the cluster's value of `name` has taken precedence over the local one so far, returns
    /// when it was set, either by `disco secret set` or by an apply. Otherwise returns `None`.
    fn newer_cluster_value_ms(
        &self,
        name: &str,
        findings: &Findings,
        stored: &[Entry],
    ) -> Option<u64> {
        if let Some(set_ms) = findings.ended_overrides.get(name) {
            return (self.replaced.get(name) < Some(set_ms)).then_some(*set_ms);
        }
        let given_ms =
            stored.iter().filter(|old| old.name == name).map(|old| old.given_ms).max()?;
        (self.counted_ms.get(name) < Some(&given_ms)).then_some(given_ms)
    }

    fn mark_in_sync(&mut self, name: &str, at_ms: u64) {
        // The time is 0 if the node is of an earlier release, which does not report it.
        if at_ms > 0 {
            self.counted_ms.insert(name.into(), at_ms);
        }
    }
}
