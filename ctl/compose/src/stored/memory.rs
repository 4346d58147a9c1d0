//! The folder's record of its last apply, used to distinguish an edited variable from an outdated
//! one.

use super::{Entry, Findings};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Stands in place of a digest for a line that an `env_file` has had, and no longer has.
pub(super) const DELETED: &str = "deleted";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    pub salt: String,
    /// Of the values of each variable. The name of one from the shell begins with `$`.
    pub digests: BTreeMap<String, BTreeSet<String>>,
    /// The same for the lines of `.env` that no stack has used yet.
    pub unused: BTreeMap<String, String>,
    /// When each line has last counted, by the cluster's clock. What was given later is newer.
    pub counted_ms: BTreeMap<String, u64>,
    /// See `Manifest::replaced`. An edit still counts if its first apply has failed.
    pub replaced: BTreeMap<String, u64>,
    /// For a line that was outdated before its edit: its digests then, and the time of the newer
    /// value. If that value is back, the edit has failed, and undoing it is no further edit.
    pub before_edit: BTreeMap<String, (BTreeSet<String>, u64)>,
}

impl Memory {
    pub fn digest(&self, text: &str) -> String {
        super::digest(&self.salt, text)
    }

    /// `None`: the folder did not have the line.
    pub(super) fn is_edited(&self, name: &str, digest: &str) -> Option<bool> {
        match self.digests.get(name) {
            Some(earlier) => Some(!earlier.contains(digest)),
            None => self.unused.get(name).map(|earlier| earlier != digest),
        }
    }

    /// Whether the line is again as it was when the value of `given_ms` counted in its place.
    pub(super) fn is_undone(&self, name: &str, digest: &str, given_ms: u64) -> bool {
        self.before_edit
            .get(name)
            .is_some_and(|(line, ms)| *ms == given_ms && line.contains(digest))
    }

    /// The memory after an apply that has read the `stored` variables at `read_ms`.
    pub(super) fn after(&self, found: &Findings, stored: &[Entry], read_ms: u64) -> Memory {
        let mut memory = self.clone();
        for (name, _) in &found.digests {
            memory.digests.remove(name);
            memory.unused.remove(name);
        }
        for (name, digest) in &found.digests {
            memory.digests.entry(name.clone()).or_default().insert(digest.clone());
            if !found.keeps(name) {
                memory.note_counted(name, read_ms);
            }
        }

        for (name, digest) in &found.lines {
            if !memory.digests.contains_key(name) && memory.unused.get(name) != Some(digest) {
                memory.unused.insert(name.clone(), digest.clone());
                memory.note_counted(name, read_ms);
            }
        }

        // Nothing that the folder itself gives or removes is newer than its lines. But a value from
        // the shell does not bring an outdated line up to date.
        for entry in found.entries.iter().chain(&found.removed) {
            let counted_ms = memory.counted_ms.get(&entry.name);
            let is_outdated = counted_ms.is_some_and(|ms| {
                *ms < read_ms
                    && stored.iter().any(|old| old.name == entry.name && old.given_ms > *ms)
            });
            if entry.given_ms == read_ms + 1 && !found.keeps(&entry.name) && !is_outdated {
                memory.note_counted(&entry.name, entry.given_ms);
            }
        }

        for entry in found.entries.iter().chain(&found.removed) {
            let name = &entry.name;
            if entry.given_ms == read_ms + 1
                && let Some(line) = self.digests.get(name)
                && memory.digests.get(name) != Some(line)
                && let Some(ms) = self.newer_ms(name, found, stored)
            {
                memory.before_edit.insert(name.clone(), (line.clone(), ms));
            }
        }
        memory.replaced.extend(found.ended_overrides.clone());
        memory
    }

    /// The time of the value that has counted in place of this line so far.
    fn newer_ms(&self, name: &str, found: &Findings, stored: &[Entry]) -> Option<u64> {
        if let Some(set_ms) = found.ended_overrides.get(name) {
            return (self.replaced.get(name) < Some(set_ms)).then_some(*set_ms);
        }
        let given_ms =
            stored.iter().filter(|old| old.name == name).map(|old| old.given_ms).max()?;
        (self.counted_ms.get(name) < Some(&given_ms)).then_some(given_ms)
    }

    fn note_counted(&mut self, name: &str, at_ms: u64) {
        // A node of an earlier release tells no time.
        if at_ms > 0 {
            self.counted_ms.insert(name.into(), at_ms);
        }
    }
}
