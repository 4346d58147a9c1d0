//! The cluster keeps the values of a project's Compose variables, like `${PASSWORD}`, in its
//! secrets. So a teammate can deploy even if their `.env` is missing or outdated.
//!
//! The cluster does not reveal the values. It only lists the deployed variables in a [`Manifest`].
//! Comparing the local files with that list yields [`Findings`], a report on each variable.

mod deployed_files;
mod fields;
mod findings;
mod flags;
mod ledger;
mod memory;
mod secret_file;
mod shell_values;

pub use deployed_files::Git;
pub(crate) use fields::{VOLUME, check_fields, secret_start};
pub use findings::{EndedValue, Findings, Verdict};
pub use flags::VariableFlags;
pub use ledger::PROJECT_NAME;
pub(crate) use ledger::{
    COMPOSE_INTERPOLATION, VariableTracker, cannot_hold_back, has_placeholder,
};
pub use memory::Memory;
pub use secret_file::SecretFile;

use disco_model::projects::variables::StoredVariables;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The `Known::checkout_id` of every automatic deploy from git. Because all commits share it, a
/// commit can remove the variables that an earlier commit deployed.
pub const GIT: &str = "git";

/// Entries by their stack, env file and name.
type EntriesByKey<'a> = BTreeMap<(&'a str, &'a str, &'a str), &'a Entry>;

/// What is known about a project's variables before its files are read: the cluster's list, this
/// checkout's record of its last deploy, and the command's flags. The default is empty, so that
/// only local values are used, as in Compose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Known {
    pub cluster: StoredVariables,
    pub manifest: Manifest,
    pub memory: Memory,
    /// Identifies this checkout. It is stored in `Entry::giver` for each value that it deploys.
    pub checkout_id: String,
    /// The id of the deploy certificate with which the command runs. The values from the shell belong
    /// to it, and not to the checkout.
    pub login: Option<String>,
    pub flags: VariableFlags,
    /// Whether the command needs only the names of services and volumes. A missing variable is then
    /// not an error.
    pub is_outline: bool,
    pub git: Git,
    /// The text of the deployed Compose files, if it is needed in place of `Manifest::named`.
    pub deployed_text: String,
}

/// The list of a project's variables that the cluster stores with each deployed version. It says
/// which secrets hold the values, but does not contain them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    pub entries: Vec<Entry>,
    /// The variables that were removed, and when, so that no outdated line brings them back.
    pub removed: Vec<Entry>,
    /// For each variable, the time of the latest `disco secret set` whose value a deploy has
    /// replaced or removed. Only a value that was set after this time still applies.
    pub replaced: BTreeMap<String, u64>,
    /// The variables that `disco secret set` cannot change everywhere, each with the reason.
    pub unreached: BTreeMap<String, Obstacle>,
    /// Whether an unset variable in `environment` is deployed as a secret, which `disco secret set`
    /// can fill in. False for projects from earlier releases, where that would restart services.
    pub fills_unset: bool,
    /// False while services may still have variables from an earlier release, which did not list
    /// them.
    pub is_complete: bool,
    /// Each `env_file` that any deployed version has named, even if the file was missing.
    pub env_files: BTreeSet<String>,
    /// The variables of `entries` that the files no longer read.
    pub unused: BTreeSet<String>,
    /// The variables that each stack's files use, including those without a value. `None` if
    /// release 0.4.0 has stored the list.
    pub named: Option<findings::NamesByStack>,
    /// The files of `secrets`, by `SecretFile::name`.
    pub secret_files: BTreeMap<String, SecretFile>,
}

/// The record of one variable in the cluster's list. It does not contain the value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// The stack's name, or its file if cluster.js gives it no name.
    pub stack: String,
    /// The `env_file` that sets the variable. Empty for a `${NAME}` in the Compose file.
    pub file: String,
    pub name: String,
    /// The id of the checkout that deployed the value last, or of the login whose shell had it.
    pub giver: String,
    pub place: Place,
    /// A digest of the name and value, salted with `Comparison::salt`. `None` if an earlier release
    /// deployed the value.
    pub digest: Option<String>,
    /// When the value has last changed. A rollback brings this time back along with the value.
    pub given_ms: u64,
    /// If the value belongs to a login: the values that it has replaced, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Entry>,
    /// The value itself, if it is public anyway, as in `image: app:${TAG}`. The cluster cannot
    /// insert a stored value into such a field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public: Option<String>,
}

/// Where the cluster stores the value of a variable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// The value cannot be read back from any secret.
    #[default]
    Nowhere,
    /// The value is empty, and needs no secret.
    Empty,
    /// The secret with this name is exactly the value.
    Secret(String),
    /// The secret with this name contains the value, like a password in a URL.
    PartOf(String),
}

/// A reason why `disco secret set` cannot change a variable. The easiest to fix comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// The variable was unset or empty, and no secret records where its value belongs.
    Unset,
    /// An env file uses the variable inside another value, as in `URL=db://$PASSWORD@db`.
    Nested,
    /// The variable is used in a field that cannot hold a secret, like `image`, or no secret holds
    /// it as one replaceable piece.
    NoSecret,
}

impl Manifest {
    /// Parses the list of variables that the cluster stores with the deployed version. Returns
    /// `None` if there is no list, or it is invalid.
    pub fn of(stored: &StoredVariables) -> Option<Manifest> {
        let mut manifest: Manifest = serde_json::from_str(stored.manifest.as_ref()?).ok()?;
        // Nodes of earlier releases do not send the cluster's times.
        if let Some(cluster_times) = &stored.comparison {
            for entry in &mut manifest.entries {
                entry.repair_time(cluster_times.now_ms, cluster_times.applied_ms);
            }
        }
        Some(manifest)
    }
}

impl Entry {
    /// Returns whether the checkout with this id deployed the value.
    fn was_deployed_by(&self, checkout_id: &str) -> bool {
        self.giver == checkout_id
    }

    /// Replaces an implausible time of the last change (`given_ms`) with `last_deploy_ms`. The time
    /// is 0 if a release up to commit 5608299a stored it, and lies in the future if the clock was
    /// set back.
    fn repair_time(&mut self, now_ms: u64, last_deploy_ms: u64) {
        // A deploy dates its changes one millisecond ahead, so allow for that.
        if self.given_ms == 0 || self.given_ms > now_ms + 1 {
            self.given_ms = last_deploy_ms;
        }
    }

    fn key(&self) -> (&str, &str, &str) {
        (&self.stack, &self.file, &self.name)
    }

    pub fn secret(&self) -> Option<&String> {
        match &self.place {
            Place::Secret(name) | Place::PartOf(name) => Some(name),
            Place::Nowhere | Place::Empty => None,
        }
    }
}

/// Returns whether the variable `entry` affects one of the `chosen` services.
///
/// A variable reaches a service in two ways. One is plain text, as in `image: app:${TAG}`, for
/// which `plain_text_uses` has the pair `("TAG", service)`. The other is a secret, for which
/// `is_used_by_chosen` says whether a chosen service refers to it.
fn affects_services(
    entry: &Entry,
    plain_text_uses: &BTreeSet<(String, String)>,
    chosen: &BTreeSet<String>,
    is_used_by_chosen: impl Fn(&String) -> bool,
) -> bool {
    let mut has_plain_text_use = false;
    for (_, service) in plain_text_uses.iter().filter(|(name, _)| *name == entry.name) {
        if chosen.contains(service) {
            return true;
        }
        has_plain_text_use = true;
    }
    match entry.secret() {
        Some(secret) => is_used_by_chosen(secret),
        // If no service is known to use the variable, assume that it affects all of them.
        None => !has_plain_text_use,
    }
}

fn digest(salt: &str, text: &str) -> String {
    hex::encode(&disco_pki::sha256(format!("{salt} {text}").as_bytes())[..6])
}

impl Known {
    /// Returns when `disco secret set` set the variable, unless a deploy has replaced that value.
    fn override_set_ms(&self, name: &str) -> Option<u64> {
        let set_ms = self.cluster.by_hand.get(name)?;
        (self.manifest.replaced.get(name) < Some(set_ms)).then_some(*set_ms)
    }

    /// Returns the cluster's time at its newest log entry, or 0 if the node is of an earlier
    /// release.
    fn now_ms(&self) -> u64 {
        self.cluster.comparison.as_ref().map_or(0, |comparison| comparison.now_ms)
    }

    /// Returns the time with which this apply dates its changes, or 0 if the node is of an earlier
    /// release.
    ///
    /// It is one millisecond after the cluster's time, which advances only with log entries.
    /// Another checkout may just have marked its values as in sync at that time, and these changes
    /// must count as newer.
    fn given_ms(&self) -> u64 {
        self.cluster.comparison.as_ref().map_or(0, |comparison| comparison.now_ms + 1)
    }

    /// Returns whether the local value with this `digest` is older than the cluster's value
    /// `stored`. It is if the user has not edited it and `stored` was set after it last applied, or
    /// if the user has undone an edit of an outdated value.
    fn is_outdated(&self, digest: &str, stored: &Entry) -> bool {
        let counted_ms = match self.memory.counted_ms.get(&stored.name) {
            // A later time says nothing, because the clock has been set back.
            Some(ms) if *ms <= self.given_ms() => *ms,
            _ => 0,
        };
        self.memory.is_edited(&stored.name, digest) == Some(false) && stored.given_ms > counted_ms
            || self.memory.is_undone(&stored.name, digest, stored.given_ms)
    }

    /// Returns whether `next`, the manifest that this apply would store, sets or removes any value,
    /// or changes which values belong to logins.
    pub fn is_changed_by(&self, next: &Manifest) -> bool {
        let mut entries = next.entries.iter().chain(&next.removed);
        let of_logins = |manifest: &Manifest| {
            Vec::from_iter(manifest.entries.iter().filter(|entry| entry.is_from_login()).cloned())
        };
        self.cluster.comparison.is_some() && entries.any(|entry| entry.given_ms == self.given_ms())
            || of_logins(next) != of_logins(&self.manifest)
    }

    /// Limits `findings` to the changes that affect the `chosen` services, for a command like
    /// `disco up web` that applies only those. `is_sent` says whether the command sends a given
    /// secret to the cluster, which it does if a chosen service uses it.
    pub fn narrow(
        &self,
        findings: &mut Findings,
        chosen: &BTreeSet<String>,
        is_sent: impl Fn(&String) -> bool,
    ) {
        findings.ended.retain(|_, ended| !ended.services.is_disjoint(chosen));
        findings.dropped.retain(|entry| findings.ended.contains_key(&entry.name));

        // A variable reaches a service through a secret, or through a plain field like `image`.
        let affects_chosen =
            |entry: &Entry| affects_services(entry, &findings.plain_text_uses, chosen, &is_sent);

        // `verdicts` are the messages for the user. Mention a new or replaced value only if this
        // command really deploys it.
        findings.verdicts.retain(|(name, verdict)| match verdict {
            Verdict::Replaces | Verdict::Adds => {
                findings.entries.iter().any(|entry| entry.name == *name && affects_chosen(entry))
            }
            // These say that the cluster's value stays, which is true for any choice of services.
            Verdict::Kept | Verdict::Overridden | Verdict::LocalIsOutdated => true,
        });

        // `entries` will overwrite the manifest's entries. Suppose that only `db` uses `PASSWORD`.
        // After `disco up web`, `db` still has the old password. So drop the new entry, which
        // leaves the old one in the manifest. A new variable has no old entry to protect.
        let is_new =
            |entry: &Entry| self.manifest.entries.iter().all(|old| old.key() != entry.key());
        findings.entries.retain(|entry| affects_chosen(entry) || is_new(entry));
    }

    /// Returns the digest by which a local value is compared with the cluster's. Returns `None` if
    /// the node is of an earlier release, which supplies no salt.
    fn digest(&self, name: &str, value: &str) -> Option<String> {
        let salt = hex::encode(self.cluster.comparison.as_ref()?.salt);
        Some(digest(&salt, &format!("{name}={value}")))
    }

    /// Returns whether the env file with these `lines` is a copy of the project's: it has variables
    /// that the project stores, and all of those have the stored values.
    pub(crate) fn has_values_of(&self, lines: &BTreeMap<String, String>) -> bool {
        let mut is_copy = false;
        for (name, value) in lines {
            let entries = self.manifest.entries.iter().filter(|entry| entry.name == *name);
            let stored = Vec::from_iter(entries.filter_map(|entry| entry.digest.clone()));
            match self.digest(name, value) {
                _ if stored.is_empty() => {}
                Some(digest) if stored.contains(&digest) => is_copy = true,
                _ => return false,
            }
        }
        is_copy
    }

    /// Returns the time of the latest `disco secret set` for `name` whose value this apply or an
    /// earlier one has ended, or 0 if there is none.
    pub fn replaced_ms(&self, found: &Findings, name: &str) -> u64 {
        found.ended_overrides.get(name).or(self.manifest.replaced.get(name)).copied().unwrap_or(0)
    }

    /// Returns the manifest for the version that is being applied. It combines the deployed
    /// manifest with the `findings` from the local files.
    ///
    /// `is_sent` says whether the version includes a given secret. `applies_all` is false if only
    /// some services are applied; the other services' entries are then retained.
    pub fn next_manifest(
        &self,
        findings: &Findings,
        applies_all: bool,
        is_sent: impl Fn(&String) -> bool,
    ) -> Manifest {
        let old = &self.manifest;
        let mut replaced = old.replaced.clone();
        let mut record_ended_override = |entry: &Entry| {
            if let Some(set_ms) = findings.ended_overrides.get(&entry.name) {
                replaced.insert(entry.name.clone(), *set_ms);
            }
        };

        // A local variable replaces a retained entry only if its value takes effect, or if the
        // cluster stores a value for neither.
        let mut entries = self.retained_entries(findings, applies_all, &is_sent);
        for entry in &findings.entries {
            let takes_effect =
                entry.secret().is_some_and(&is_sent) || applies_all && entry.place == Place::Empty;
            let has_nothing_to_lose = match entries.get(&entry.key()) {
                Some(retained) => retained.place == Place::Nowhere && entry.place == Place::Nowhere,
                None => true,
            };
            if takes_effect || has_nothing_to_lose {
                entries.insert(entry.key(), entry);
                record_ended_override(entry);
            }
        }

        // Remember removals until the variable is set again, so that no outdated line restores it.
        let mut removed: EntriesByKey =
            old.removed.iter().map(|entry| (entry.key(), entry)).collect();
        if applies_all {
            for entry in &findings.removed {
                removed.insert(entry.key(), entry);
                record_ended_override(entry);
            }
        }
        removed.retain(|key, _| !entries.contains_key(key));

        let without_value = self.entries_losing_their_value(findings, &entries);
        let entries: Vec<_> = entries.into_values().cloned().chain(without_value).collect();

        let mut env_files = old.env_files.clone();
        let mut unused = old.unused.clone();
        if applies_all {
            env_files.extend(findings.env_files.keys().map(|(_, file)| file.clone()));
            unused = entries.iter().map(|entry| entry.name.clone()).collect();
        }
        for entry in &findings.entries {
            unused.remove(&entry.name);
        }

        Manifest {
            entries,
            removed: removed.into_values().cloned().collect(),
            replaced,
            unreached: self.next_obstacles(findings, applies_all),
            fills_unset: old.fills_unset,
            is_complete: old.is_complete || applies_all,
            env_files,
            unused,
            named: Some(self.next_named(findings, applies_all)),
            secret_files: self.next_secret_files(findings, applies_all, is_sent),
        }
    }

    /// Returns the entries of the current manifest that are copied into the next one.
    ///
    /// If the command applies only some services, all entries that it does not drop are copied. With `applies_all`, the
    /// manifest is rebuilt from the local files. An old entry is then copied only if its secret
    /// stays in the cluster without being sent again, as for a service whose profile is inactive.
    fn retained_entries(
        &self,
        findings: &Findings,
        applies_all: bool,
        is_sent: impl Fn(&String) -> bool,
    ) -> EntriesByKey<'_> {
        // `composed` lists the cluster's secrets that contain variables.
        let remains = |secret: &String| self.cluster.composed.contains(secret) && !is_sent(secret);
        let is_retained = |entry: &&Entry| {
            !findings.dropped.contains(entry)
                && (!applies_all || entry.secret().is_some_and(remains))
        };
        self.manifest.entries.iter().filter(is_retained).map(|entry| (entry.key(), entry)).collect()
    }

    /// Returns the deployed variables that are missing from `next`, although nobody has removed
    /// them. They stay listed without a value, so that a branch which uses one again is refused,
    /// and does not get an empty value.
    fn entries_losing_their_value(&self, findings: &Findings, next: &EntriesByKey) -> Vec<Entry> {
        let lost = self.manifest.entries.iter().filter(|entry| {
            entry.place != Place::Empty
                && !findings.dropped.contains(entry)
                && !next.contains_key(&entry.key())
        });
        lost.map(|entry| Entry { place: Place::Nowhere, ..entry.clone() }).collect()
    }

    /// Returns the variables that `disco secret set` cannot change after this apply, each with the
    /// reason. An apply of all services finds them anew, and any other adds to the old ones.
    fn next_obstacles(&self, findings: &Findings, applies_all: bool) -> BTreeMap<String, Obstacle> {
        let mut obstacles = self.manifest.unreached.clone();
        if applies_all {
            // An apply that keeps stored values cannot see which variables those were built from.
            let keeps_stored_values = !findings.names(Verdict::Kept).is_empty();
            obstacles.retain(|_, obstacle| *obstacle == Obstacle::Nested && keeps_stored_values);
        }
        obstacles.extend(findings.unreached.iter().cloned());
        obstacles
    }

    /// Detects a variable that may have moved into an optional `env_file` which this checkout
    /// lacks, so that applying would silently lose its value. Returns the file's name and the
    /// variable's name.
    ///
    /// For example, a teammate moves `TOKEN` into a new `private.env`, which git ignores. This
    /// checkout gets the changed Compose file, but not `private.env`.
    pub fn moved_to_missing_file<'a>(
        &'a self,
        findings: &'a Findings,
    ) -> Option<(&'a str, &'a str)> {
        for ((stack, file), exists) in &findings.env_files {
            let is_new_to_project = !self.manifest.env_files.contains(file);
            if *exists || !is_new_to_project {
                continue;
            }
            // Look for a variable that another checkout has deployed, and that the local files no
            // longer provide, although the user has not asked to remove it.
            let mut deployed = self.manifest.entries.iter().filter(|entry| entry.stack == *stack);
            if let Some(lost) = deployed.find(|entry| self.may_be_lost_by_accident(entry, findings))
            {
                return Some((file, &lost.name));
            }
        }
        None
    }

    /// Returns whether this apply would remove the `deployed` variable without the user knowing.
    /// That is so if services use it now, the new configuration does not, and somebody else
    /// deployed it.
    fn may_be_lost_by_accident(&self, deployed: &Entry, findings: &Findings) -> bool {
        let has_stored_value = deployed.secret().is_some();
        let was_in_use = !self.manifest.unused.contains(&deployed.name);
        let is_still_used = findings
            .entries
            .iter()
            .any(|new| new.stack == deployed.stack && new.name == deployed.name);
        // With `--remove-var NAME`, the removal is deliberate.
        let is_named_by_remove_var = self.flags.remove.contains(&deployed.name);

        // `checkout_id` identifies this project folder. A user who deployed the value from here
        // knows that it is gone. Automatic deploys from git all have the id `GIT`. No user watches
        // them, and they never see git-ignored files like `.env`, so any loss there may be an
        // accident.
        let is_deploy_from_git = self.checkout_id == GIT;
        let came_from_elsewhere =
            is_deploy_from_git || !deployed.was_deployed_by(&self.checkout_id);

        has_stored_value
            && was_in_use
            && came_from_elsewhere
            && !is_still_used
            && !is_named_by_remove_var
    }

    /// Returns the record that this checkout saves after an apply with the findings `found`.
    pub fn next_memory(&self, found: &Findings) -> Memory {
        self.memory.after(found, &self.manifest.entries, self.now_ms())
    }
}
