//! Collects what happens to each Compose variable in a deploy, and reports it in the plan, which is
//! the preview of changes that the user sees.
//!
//! The cluster stores the variables of earlier deploys, which may have come from another checkout
//! of the project. Where the local and the stored value differ, a `Verdict` says which one is used.

use super::{Entry, Obstacle};
use disco_model::projects::plan_line::PlannedChange;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    pub entries: Vec<Entry>,
    /// The entries of the old manifest that this folder has taken out.
    pub dropped: Vec<Entry>,
    /// New entries for `Manifest::removed`.
    pub removed: Vec<Entry>,
    pub verdicts: BTreeSet<(String, Verdict)>,
    pub unreached: BTreeSet<(String, Obstacle)>,
    /// Each variable in a field that takes no secret, with the service that has the field.
    pub plain_text_uses: BTreeSet<(String, String)>,
    /// For `Memory::digests`.
    pub digests: BTreeSet<(String, String)>,
    /// The digest of each line of `.env`, whether it is used or not.
    pub env_line_digests: BTreeMap<String, String>,
    /// The folder's edited value replaces that of `disco secret set`.
    pub ended_overrides: BTreeMap<String, u64>,
    /// An empty line, which nobody has edited here, clears the stored values of these.
    pub emptied: BTreeSet<String>,
    /// The variables and files that the folder lacks, in stacks of which the manifest says nothing.
    pub unknown: BTreeSet<String>,
    /// The variables that leave a gap in a field that takes secrets.
    pub gaps: BTreeSet<String>,
    /// Whether each `env_file` exists, by its stack and name.
    pub env_files: BTreeMap<(String, String), bool>,
}

/// What becomes of a variable in which the folder and the cluster differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The folder lacks it, so the stored value stays.
    Kept,
    /// The value of `disco secret set` stays.
    Overridden,
    /// The line is outdated, so the stored value stays.
    LocalIsOutdated,
    Replaces,
    Adds,
}

impl Findings {
    /// Merges the findings for another Compose file into these, field by field.
    pub fn add(&mut self, other: Findings) {
        self.entries.extend(other.entries);
        self.dropped.extend(other.dropped);
        self.removed.extend(other.removed);
        self.verdicts.extend(other.verdicts);
        self.unreached.extend(other.unreached);
        self.digests.extend(other.digests);
        self.env_line_digests.extend(other.env_line_digests);
        self.ended_overrides.extend(other.ended_overrides);
        self.plain_text_uses.extend(other.plain_text_uses);
        self.emptied.extend(other.emptied);
        self.unknown.extend(other.unknown);
        self.gaps.extend(other.gaps);
        self.env_files.extend(other.env_files);
    }

    pub fn names(&self, verdict: Verdict) -> Vec<String> {
        let found = self.verdicts.iter().filter(|(_, own)| *own == verdict);
        found.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn has(&self, name: &str, verdict: Verdict) -> bool {
        self.verdicts.contains(&(name.into(), verdict))
    }

    /// Whether the cluster's value counts, and not the folder's.
    pub(super) fn uses_cluster_value(&self, name: &str) -> bool {
        let verdicts = [Verdict::Kept, Verdict::Overridden, Verdict::LocalIsOutdated];
        verdicts.into_iter().any(|verdict| self.has(name, verdict))
    }

    /// Returns the lines of a plan that report on variables.
    pub fn notes(&self) -> Vec<PlannedChange> {
        let mut notes = Vec::new();
        // The cluster's value stays if the variable is missing locally, or if the user has
        // overridden it by hand with `disco secret set`.
        let (missing, by_hand) = (self.names(Verdict::Kept), self.names(Verdict::Overridden));
        if !missing.is_empty() || !by_hand.is_empty() {
            notes.push(PlannedChange::VariablesKept { missing, by_hand });
        }
        // A local value is not deployed ("held back") if somebody has since deployed a newer one.
        let variables = self.names(Verdict::LocalIsOutdated);
        if !variables.is_empty() {
            notes.push(PlannedChange::VariablesHeldBack { variables });
        }
        // These local values are deployed.
        let (replaced, added) = (self.names(Verdict::Replaces), self.names(Verdict::Adds));
        if !replaced.is_empty() || !added.is_empty() {
            notes.push(PlannedChange::VariablesGiven { replaced, added });
        }
        notes
    }
}
