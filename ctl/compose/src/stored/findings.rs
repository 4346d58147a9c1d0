//! Collects what happens to each Compose variable in a deploy, and reports it in the plan, which is
//! the preview of changes that the user sees.
//!
//! The cluster stores the variables of earlier deploys, which may have come from another checkout
//! of the project. Where the local and the stored value differ, a `Verdict` says which one is used.

use super::{Entry, Obstacle, SecretFile};
use disco_model::projects::plan_line::PlannedChange;
use std::collections::{BTreeMap, BTreeSet};

/// The digests of lines, by their files and names. A file of `secrets` counts as one line.
pub(super) type LinesByFile = BTreeMap<String, BTreeMap<String, String>>;

/// The names of the variables that each stack's Compose files use.
pub(super) type NamesByStack = BTreeMap<String, BTreeSet<String>>;

/// What reading the local files has found out about their variables. The plan and the cluster's
/// next list of variables (the `Manifest`) are built from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The variables that the files use and that have a value, either local or stored.
    pub entries: Vec<Entry>,
    /// The entries of the deployed manifest that this checkout removes.
    pub dropped: Vec<Entry>,
    /// The removals to record in `Manifest::removed`, so that an outdated line in another checkout
    /// cannot bring the variable back.
    pub removed: Vec<Entry>,
    pub verdicts: BTreeSet<(String, Verdict)>,
    /// The variables that `disco secret set` cannot change everywhere, each with the reason.
    pub unreached: BTreeSet<(String, Obstacle)>,
    /// Each variable that is used in a field that cannot hold a secret, paired with the
    /// project-wide name of the field's service.
    pub plain_text_uses: BTreeSet<(String, String)>,
    /// The name and digest of each local value that was read, which the next deploy compares
    /// against to detect edits. The name of a variable from the shell begins with `$`.
    pub digests: BTreeSet<(String, String)>,
    /// The digest of each line of `.env`, whether it is used or not.
    pub env_line_digests: BTreeMap<String, String>,
    /// The variables whose value from `disco secret set` this deploy ends, by a local edit or with
    /// `--remove-var`. Each has the time at which that value was set.
    pub ended_overrides: BTreeMap<String, u64>,
    /// The variables whose stored value would be erased by a line like `NAME=` that the user has
    /// not edited. The command asks before it does that.
    pub emptied: BTreeSet<String>,
    /// The variables and env files that this checkout lacks, where the manifest cannot tell whether
    /// running services still have values from them.
    pub unknown: BTreeSet<String>,
    /// The unset variables without a default that are used in a field that can hold a secret.
    pub gaps: BTreeSet<String>,
    /// Whether each `env_file` exists, by its stack and name.
    pub env_files: BTreeMap<(String, String), bool>,
    /// The env files that have a value for a variable which the Compose files use.
    pub value_files: BTreeSet<String>,
    /// The variables whose values from the shell of a CI run end with this deploy.
    pub ended: BTreeMap<String, EndedValue>,
    /// The variables that the Compose files use, including those without a value.
    pub named: NamesByStack,
    /// The files of `secrets` that the services mount, by `SecretFile::name`.
    pub secret_files: BTreeMap<String, SecretFile>,
    /// The deployed services that stay although the files do not declare them.
    pub kept_services: BTreeSet<String>,
    /// What `Memory::unedited` has now for each file that was read.
    pub unedited: LinesByFile,
    /// The file and name of each unedited line that this deploy sends.
    pub first_sent: BTreeSet<(String, String)>,
    /// The variables and secret files that are unedited and unsent, and differ from the project's.
    pub left: BTreeSet<String>,
    /// Those of `left` that no finished deploy has told the user about.
    pub unreported: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedValue {
    /// The variable returns to the value that was stored before, and not to the file's default.
    pub is_restored: bool,
    /// The services that use the variable.
    pub services: BTreeSet<String>,
}

/// Which value is used for a variable that differs between this checkout and the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The variable is not set locally, so the stored value stays.
    Kept,
    /// The value of `disco secret set` stays.
    Overridden,
    /// The local value is unedited, and older than the cluster's or never sent. So it is held back.
    LocalIsOutdated,
    /// The local value replaces the stored one.
    Replaces,
    /// The local value is deployed, and the cluster had none.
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
        self.value_files.extend(other.value_files);
        for (stack, names) in other.named {
            self.named.entry(stack).or_default().extend(names);
        }
        for (name, file) in other.secret_files {
            let services = file.services.clone();
            self.secret_files.entry(name).or_insert(file).services.extend(services);
        }
        self.unedited.extend(other.unedited);
        self.first_sent.extend(other.first_sent);
        self.left.extend(other.left);
        self.unreported.extend(other.unreported);
        for (name, ended) in other.ended {
            let services = ended.services.clone();
            self.ended.entry(name).or_insert(ended).services.extend(services);
        }
    }

    pub fn names(&self, verdict: Verdict) -> Vec<String> {
        let found = self.verdicts.iter().filter(|(_, own)| *own == verdict);
        found.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn has(&self, name: &str, verdict: Verdict) -> bool {
        self.verdicts.contains(&(name.into(), verdict))
    }

    /// Returns whether the cluster's value of the variable `name` is used instead of a local one.
    pub(super) fn uses_cluster_value(&self, name: &str) -> bool {
        let verdicts = [Verdict::Kept, Verdict::Overridden, Verdict::LocalIsOutdated];
        verdicts.into_iter().any(|verdict| self.has(name, verdict))
    }

    /// Returns the lines of a plan that report on variables.
    pub fn notes(&self) -> Vec<PlannedChange> {
        let mut notes = Vec::new();
        // The cluster's value stays if the variable is missing locally, or if the user has
        // overridden it by hand with `disco secret set`.
        let (mut missing, by_hand) = (self.names(Verdict::Kept), self.names(Verdict::Overridden));
        missing.retain(|name| !self.ended.contains_key(name));
        if !missing.is_empty() || !by_hand.is_empty() {
            notes.push(PlannedChange::VariablesKept { missing, by_hand });
        }
        // An unedited local value does not replace the cluster's. It is "held back".
        let variables = self.names(Verdict::LocalIsOutdated);
        if !variables.is_empty() {
            notes.push(PlannedChange::VariablesHeldBack { variables });
        }
        if !self.ended.is_empty() {
            let (stored, defaults): (Vec<_>, Vec<_>) =
                self.ended.keys().cloned().partition(|name| self.ended[name].is_restored);
            notes.push(PlannedChange::VariablesEnded { stored, defaults });
        }
        // These local values are deployed.
        let (replaced, added) = (self.names(Verdict::Replaces), self.names(Verdict::Adds));
        if !replaced.is_empty() || !added.is_empty() {
            notes.push(PlannedChange::VariablesGiven { replaced, added });
        }
        notes
    }
}
