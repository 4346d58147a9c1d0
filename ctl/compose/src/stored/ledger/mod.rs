//! Tracks the variables of one Compose file against those that the cluster has stored.
//!
//! Suppose that Ann deploys a new `PASSWORD`, and Bob's `.env` has the old one, or none. Bob's next
//! deploy must keep Ann's value. The cluster never reveals it, so Bob sends a *placeholder*: a
//! marker text that the cluster fills in.

mod choice;
mod edits;
mod missing;
mod ranges;
mod unedited;

use super::{Entry, Findings, Known, Obstacle, Place, Verdict};
use disco_model::projects::variables::{KeptValue, VariableUse};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// Takes the place of an `env_file`'s name for the variables that the Compose file uses as
/// `${NAME}`.
pub(crate) const COMPOSE_INTERPOLATION: &str = "";
/// The variable that names a stack. Compose also sets it, and files use it to build names.
pub const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";
// A placeholder is a number between these two Unicode noncharacters. It passes through defaults,
// merges and the splitting of commands like any other text.
const OPEN: char = '\u{fdd0}';
const CLOSE: char = '\u{fdd1}';

type ByNameAndFile = BTreeMap<String, BTreeMap<String, (Entry, String)>>;

/// Resolves the variables of one stack (the services of one Compose file) against those that the
/// cluster stores, and records how they are used.
///
/// Variables are keyed by name and `env_file`, which is `COMPOSE_INTERPOLATION` for a `${NAME}` in
/// the Compose file. The cluster fills in placeholders only inside secrets, so elsewhere a
/// placeholder is an error.
#[derive(Debug, Default)]
pub(crate) struct VariableTracker {
    /// The input: the cluster's list of variables, and this checkout's record of its last deploy.
    known: Known,
    stack: String,
    shell_names: BTreeSet<String>,
    /// For each placeholder, indexed by its number: the variable, and where the cluster has its
    /// value.
    placeholders: Vec<(String, KeptValue)>,
    /// The variables that the cluster stores for this stack, each with its placeholder.
    stored: ByNameAndFile,
    /// The variables that the stack has used so far, each with its local value or placeholder.
    used_values: RefCell<ByNameAndFile>,
    /// The variables whose values the cluster cannot read back from a secret, for example because a
    /// value is split into several words of a command.
    unrecoverable_names: RefCell<BTreeSet<String>>,
    /// Maps each placeholder that has replaced an outdated `$NAME` inside a line of an env file to
    /// the local value that it replaced.
    local_values_by_placeholder: RefCell<BTreeMap<String, String>>,
    /// For each variable of `.env` and of the files that replace it, the file whose line counts.
    files_by_line: RefCell<BTreeMap<String, String>>,
    /// For each variable that comes from an unedited line, the file of that line. The key is the
    /// service's `env_file` or `COMPOSE_INTERPOLATION`, and the variable's name.
    unedited_sources: RefCell<BTreeMap<(String, String), String>>,
    has_implicit_env_file: Cell<bool>,
    /// The variables whose values everybody sees who may read the services' declarations.
    public_names: RefCell<BTreeSet<String>>,
    /// The output, which goes into the plan that the user sees.
    findings: RefCell<Findings>,
}

/// Whether an `env_file` exists in this checkout. A variable that an existing file lacks may have
/// been deleted on purpose, whereas a missing file says nothing about its variables.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileState {
    Present,
    Missing,
}

/// The secret that holds each value, by the variable's name and that value.
type SecretsByNameAndValue = BTreeMap<(String, String), Place>;

pub(crate) fn has_placeholder(text: &str) -> bool {
    text.contains(OPEN)
}

impl VariableTracker {
    /// Creates the tracker for one stack (the services of one Compose file), with a placeholder for
    /// each variable that the cluster stores for that stack.
    ///
    /// `known` has the cluster's list of variables. `stack` is the stack's name; an unnamed stack
    /// goes by its file name. `shell_names` lists the variables of the user's shell.
    pub(crate) fn new(
        known: &Known,
        stack: &str,
        shell_names: BTreeSet<String>,
    ) -> VariableTracker {
        let mut tracker = VariableTracker {
            known: known.clone(),
            stack: stack.into(),
            shell_names,
            ..VariableTracker::default()
        };

        // Values from `disco secret set` are available as `${NAME}` in every stack.
        let overrides = tracker.override_entries();

        // The manifest is the cluster's list of the variables that earlier deploys have stored.
        let applied = known.manifest.entries.iter().filter(|entry| entry.stack == stack);

        // Entries are grouped by env file. Those for `${NAME}` in the Compose file have the pseudo
        // file name `COMPOSE_INTERPOLATION`. Compose reads `.env` for `${NAME}` too, so copy the
        // entries of `.env` into that group.
        let from_dot_env: Vec<_> = applied
            .clone()
            .filter(|entry| entry.file == ".env")
            .map(|entry| Entry { file: COMPOSE_INTERPOLATION.into(), ..entry.clone() })
            .collect();

        tracker.assign_placeholders(overrides.iter().chain(&from_dot_env).chain(applied));
        tracker
    }

    /// Returns an entry for each variable that `disco secret set` currently overrides.
    fn override_entries(&self) -> Vec<Entry> {
        let names = self.known.cluster.by_hand.keys();
        names
            .filter(|name| self.has_override(name))
            .map(|name| Entry { stack: self.stack.clone(), name: name.clone(), ..Entry::default() })
            .collect()
    }

    /// Assigns a placeholder to each of the cluster's variables in `entries`, and adds it to
    /// `self.stored`. If two entries have the same name and env file, the later one wins.
    fn assign_placeholders<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        // Placeholders are numbered. `entry.secret()` names the secret in which the cluster keeps
        // the value. Entries with the same name and secret have the same value, so they share a
        // number.
        let mut numbers = BTreeMap::new();
        for entry in entries {
            let name_and_secret = (&entry.name, entry.secret());
            let number =
                *numbers.entry(name_and_secret).or_insert_with(|| self.add_placeholder(entry));

            // `Place::Empty` means that no secret holds the value, because it is empty. Such a
            // value needs no placeholder, unless `disco secret set` has overridden it.
            let is_empty = entry.place == Place::Empty && !self.has_override(&entry.name);
            let text = if is_empty { String::new() } else { format!("{OPEN}{number}{CLOSE}") };
            let by_file = self.stored.entry(entry.name.clone()).or_default();
            by_file.insert(entry.file.clone(), (entry.clone(), text));
        }
    }

    /// Registers a new placeholder for the stored variable `entry`, and returns its number.
    fn add_placeholder(&mut self, entry: &Entry) -> usize {
        // The value is either a whole secret, or part of one, like a password in a URL.
        let is_whole = matches!(entry.place, Place::Secret(_));
        let stored_value = KeptValue { secret: entry.secret().cloned(), is_whole };
        self.placeholders.push((entry.name.clone(), stored_value));
        self.placeholders.len() - 1
    }

    /// Returns whether the command needs only the names of services and volumes, so that a missing
    /// variable is not an error.
    pub(crate) fn reads_only_names(&self) -> bool {
        self.known.is_outline
    }

    /// Returns whether an unset variable in `environment` is deployed as a secret, so that
    /// `disco secret set` can fill it in later. This is off for projects from earlier releases.
    pub(crate) fn can_fill_unset_later(&self) -> bool {
        self.known.manifest.fills_unset
    }

    /// Returns whether hooks, health checks, headers and labels can have secrets. They cannot in a
    /// cluster whose upgrade to feature level 14 is unfinished.
    pub(crate) fn has_secrets_in_all_fields(&self) -> bool {
        let cluster = &self.known.cluster;
        let is_cluster_known = cluster.comparison.is_some();
        !is_cluster_known || cluster.has_secrets_in_all_fields.is_some()
    }

    /// Returns whether an earlier deploy has replaced or removed a value that `disco secret set`
    /// gave to the variable `name`.
    pub(crate) fn has_replaced_override(&self, name: &str) -> bool {
        self.known.manifest.replaced.contains_key(name)
    }

    /// Returns whether the env file `file` may be missing: either another project folder has stored
    /// its variables in the cluster, or only the stack's names are being read.
    pub(crate) fn knows_file(&self, file: &str) -> bool {
        let mut entries = self.stored.values().filter_map(|files| files.get(file));
        self.reads_only_names()
            || entries
                .any(|(entry, _)| !entry.giver.is_empty() && entry.giver != self.known.checkout_id)
    }

    /// Records a reason why `disco secret set` cannot change the variable `name` everywhere.
    pub(crate) fn record_secret_set_obstacle(&self, name: &str, obstacle: Obstacle) {
        self.findings.borrow_mut().unreached.insert((name.into(), obstacle));
    }

    /// Checks text that will not be stored as a secret. The cluster fills in its stored values only
    /// inside secrets, so such text must not depend on them.
    ///
    /// # Errors
    /// The text has a placeholder for a stored value. The message tells the user to set the
    /// variable.
    pub(crate) fn reject_cluster_only_values(&self, text: &str) -> Result<(), String> {
        let Some((_, (name, _))) = self.placeholders_in(text).next() else { return Ok(()) };
        if self.findings.borrow().has(name, Verdict::LocalIsOutdated) {
            return Err(cannot_hold_back(name));
        }
        Err(format!(
            "the variable {name} is not set here, and the project's value cannot be kept in a \
             field that does not support secrets: set {name} in the shell or in .env; `{name}=` \
             clears it"
        ))
    }

    /// Checks that the cluster can supply the value for one use of a variable in a secret.
    ///
    /// # Errors
    /// The local value is outdated, but the cluster has the newer value in none of its secrets.
    pub(crate) fn check_stored(&self, used: &VariableUse) -> Result<(), String> {
        let is_lost = used.kept.as_ref().is_some_and(|kept| kept.secret.is_none());
        if is_lost && self.findings.borrow().has(&used.name, Verdict::LocalIsOutdated) {
            return Err(cannot_hold_back(&used.name));
        }
        Ok(())
    }

    /// Returns the report on all variables that the Compose file uses. Call this after the whole
    /// file has been read, and the values have been put into `secrets`.
    pub(crate) fn finish(&self, secrets: &SecretsByNameAndValue) -> Findings {
        // Delete the variables that the user has named with `--remove-var`.
        let named_by_remove_var = &self.known.flags.remove;
        for name in named_by_remove_var {
            self.apply_remove_var(name);
        }

        // `used_values` is grouped by variable, and then by env file. Set each entry's `place` to
        // the secret that holds its value, so that a checkout which lacks the value can reuse it.
        // An empty value (`Place::Empty`) needs no secret.
        let mut findings = self.findings.borrow().clone();
        findings.named.entry(self.stack.clone()).or_default();
        for values_by_file in self.used_values.take().into_values() {
            for (mut entry, value) in values_by_file.into_values() {
                entry.public = self.is_public(&entry, &value).then(|| value.clone());
                if entry.place != Place::Empty {
                    entry.place = self.place_of_value(&entry, value, secrets);
                }
                if entry.file == COMPOSE_INTERPOLATION && !self.shell_names.contains(&entry.name) {
                    findings
                        .value_files
                        .extend(self.files_by_line.borrow().get(&entry.name).cloned());
                }
                findings.entries.push(entry);
            }
        }
        findings
    }

    /// Returns whether `value` is the value of the variable `entry`, and is no secret. Compose's
    /// own variables for files and profiles never are.
    fn is_public(&self, entry: &Entry, value: &str) -> bool {
        let name = entry.name.as_str();
        let selects_services =
            ["COMPOSE_FILE", "COMPOSE_PATH_SEPARATOR", "COMPOSE_PROFILES"].contains(&name);
        entry.file == COMPOSE_INTERPOLATION
            && (selects_services || self.public_names.borrow().contains(name))
            && !has_placeholder(value)
            && entry.digest == self.known.digest(name, value)
    }

    /// Returns which of the `secrets` holds this `value` of the variable `entry`. If a later deploy
    /// lacks the variable, the cluster reads the value back from that secret. Returns
    /// `Place::Nowhere` if that will not be possible.
    fn place_of_value(
        &self,
        entry: &Entry,
        value: String,
        secrets: &SecretsByNameAndValue,
    ) -> Place {
        // Some uses of `${NAME}` leave no single value to read back. For example, `run $ARGS` with
        // `ARGS="-a -b"` becomes separate words.
        let is_used_in_compose_file = entry.file == COMPOSE_INTERPOLATION;
        if is_used_in_compose_file && self.unrecoverable_names.borrow().contains(&entry.name) {
            return Place::Nowhere;
        }
        secrets.get(&(entry.name.clone(), value)).cloned().unwrap_or(Place::Nowhere)
    }

    /// Records that `file`, which is `.env` or replaces it, has these `lines`.
    pub(crate) fn record_lines_of(&self, file: &str, lines: Vec<(String, String)>) {
        let names = lines.into_iter().map(|(name, _)| (name, file.to_owned()));
        self.files_by_line.borrow_mut().extend(names);
    }

    /// Records that a service gets variables from the `env_file` at this path.
    pub(crate) fn record_value_file(&self, file: String) {
        self.findings.borrow_mut().value_files.insert(file);
    }

    fn record_verdict(&self, name: &str, verdict: Verdict) {
        self.findings.borrow_mut().verdicts.insert((name.into(), verdict));
    }

    /// Records that `service` uses the variable `name` in a field that cannot hold a secret.
    pub(crate) fn record_plain_text_use(&self, name: &str, service: &str) {
        self.findings.borrow_mut().plain_text_uses.insert((name.into(), service.into()));
    }

    /// Records that the whole value of the variable `name` is in a field that plans show.
    pub(crate) fn record_public_use(&self, name: &str) {
        self.public_names.borrow_mut().insert(name.into());
    }

    pub(crate) fn record_unset_in_secret_field(&self, name: &str) {
        self.findings.borrow_mut().gaps.insert(name.into());
    }

    /// Records that this checkout lacks the variable or env file `name`, so that the deploy can
    /// check whether running services would lose values. That is needed only if the cluster's list
    /// of variables is incomplete, or lists only other stacks, as after a rename. Compose's own
    /// `COMPOSE_*` variables are ignored.
    pub(crate) fn record_missing_locally(&self, name: &str) {
        let manifest = &self.known.manifest;
        let may_be_renamed = !manifest.entries.is_empty()
            && manifest.entries.iter().all(|entry| entry.stack != self.stack);
        if !name.starts_with("COMPOSE_") && (!manifest.is_complete || may_be_renamed) {
            self.findings.borrow_mut().unknown.insert(name.into());
        }
    }

    /// Records that the stack uses `value` for the variable in `entry`.
    fn record_use(&self, entry: Entry, value: &str) {
        let mut used_values = self.used_values.borrow_mut();
        let files = used_values.entry(entry.name.clone()).or_default();

        // Each included file has its own `.env`, so one `${NAME}` can have several values. A single
        // placeholder cannot stand for them.
        if let Some((previous_entry, previous_value)) =
            files.insert(entry.file.clone(), (entry, value.into()))
            && previous_value != value
            && previous_entry.file == COMPOSE_INTERPOLATION
        {
            self.unrecoverable_names.borrow_mut().insert(previous_entry.name);
        }
    }

    /// Returns the stored entry that a local value would replace, with its placeholder. A variable
    /// of `.env` also matches the entry for `${NAME}`, so that it keeps its history when `.env`
    /// becomes an `env_file`.
    fn previous_entry(&self, file: &str, name: &str) -> Option<&(Entry, String)> {
        match self.stored(file, name) {
            None if file == ".env" => self.stored(COMPOSE_INTERPOLATION, name),
            stored => stored,
        }
    }

    /// Returns whether the variable currently has a value from `disco secret set`.
    fn has_override(&self, name: &str) -> bool {
        self.known.override_set_ms(name).is_some()
    }

    /// Returns the placeholder that stands for `${name}` in the Compose file, if the cluster has a
    /// value for that variable. The placeholder is empty if the value is.
    fn placeholder_for(&self, name: &str) -> Option<&str> {
        let (_entry, placeholder) = self.stored(COMPOSE_INTERPOLATION, name)?;
        Some(placeholder)
    }

    fn stored(&self, file: &str, name: &str) -> Option<&(Entry, String)> {
        self.stored.get(name)?.get(file)
    }

    /// Returns the byte range of each placeholder in `text`, with the name of its variable and
    /// where the cluster stores the value.
    fn placeholders_in(
        &self,
        text: &str,
    ) -> impl Iterator<Item = (Range<usize>, &(String, KeptValue))> {
        text.match_indices(OPEN).filter_map(|(start, open)| {
            let rest = &text[start + open.len()..];
            let after = rest.trim_start_matches(|c: char| c.is_ascii_digit());
            let number: usize = rest[..rest.len() - after.len()].parse().ok()?;
            let end = text.len() - after.strip_prefix(CLOSE)?.len();
            Some((start..end, self.placeholders.get(number)?))
        })
    }
}

/// Returns the error for a held-back line whose field cannot do without a local value.
pub(crate) fn cannot_hold_back(name: &str) -> String {
    format!(
        "the line {name} is held back, because you have not edited it, but the cluster has no \
         value that it can use in this field: write the project's value into the line, or set \
         {name} in the shell; `disco up --send-var {name}` deploys your value"
    )
}
