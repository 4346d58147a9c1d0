//! Chooses between the folder's value of a variable and the cluster's value, while a stack is read.
//!
//! The cluster's value is a *placeholder* here: a number between two noncharacters of Unicode. It
//! passes through defaults, merges and the splitting of commands like any text. In a secret, the leader
//! replaces it. Anywhere else it is an error.

use super::{Entry, Findings, Known, Obstacle, Place, Verdict, memory::DELETED};
use crate::yaml::Text;
use disco_model::projects::variables::{KeptValue, VariableUse};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// `Entry::file` of the variables for `${NAME}`.
pub(crate) const INTERPOLATED: &str = "";
/// The variable that names a stack. Compose also sets it, and files use it to build names.
pub const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";
const OPEN: char = '\u{fdd0}';
const CLOSE: char = '\u{fdd1}';

type ByNameAndFile = BTreeMap<String, BTreeMap<String, (Entry, String)>>;

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    known: Known,
    stack: String,
    of_shell: BTreeSet<String>,
    /// What each placeholder stands for, by its number.
    placeholders: Vec<(String, KeptValue)>,
    /// What the cluster has, with its placeholder.
    stored: ByNameAndFile,
    /// The values that were used.
    read: RefCell<ByNameAndFile>,
    /// The variables that no placeholder can stand for, like one that makes several words.
    altered: RefCell<BTreeSet<String>>,
    /// The placeholders that stand for held-back values inside other lines, with those values.
    nested_held: RefCell<BTreeMap<String, String>>,
    found: RefCell<Findings>,
}

pub(crate) fn has_placeholder(text: &str) -> bool {
    text.contains(OPEN)
}

impl Ledger {
    /// `stack`: see `Entry::stack`.
    pub(crate) fn new(known: &Known, stack: &str, of_shell: BTreeSet<String>) -> Ledger {
        let mut ledger =
            Ledger { known: known.clone(), stack: stack.into(), of_shell, ..Ledger::default() };
        let by_hand = known.cluster.by_hand.keys().filter(|name| ledger.set_ms(name).is_some());
        let by_hand: Vec<_> = by_hand
            .map(|name| Entry { stack: stack.into(), name: name.clone(), ..Entry::default() })
            .collect();
        let entries = known.manifest.entries.iter().filter(|entry| entry.stack == stack);
        // What was read from `.env` as an `env_file` is there for `${NAME}` too.
        let of_env = entries.clone().filter(|entry| entry.file == ".env");
        let of_env: Vec<_> =
            of_env.map(|entry| Entry { file: INTERPOLATED.into(), ..entry.clone() }).collect();
        // Equal values share a secret, so they must have equal placeholders.
        let mut numbers = BTreeMap::new();
        for entry in by_hand.iter().chain(&of_env).chain(entries) {
            let number = *numbers.entry((&entry.name, entry.secret())).or_insert_with(|| {
                let is_whole = matches!(entry.place, Place::Secret(_));
                let kept = KeptValue { secret: entry.secret().cloned(), is_whole };
                ledger.placeholders.push((entry.name.clone(), kept));
                ledger.placeholders.len() - 1
            });
            let is_empty = entry.place == Place::Empty && ledger.set_ms(&entry.name).is_none();
            let text = if is_empty { String::new() } else { format!("{OPEN}{number}{CLOSE}") };
            let files = ledger.stored.entry(entry.name.clone()).or_default();
            files.insert(entry.file.clone(), (entry.clone(), text));
        }
        ledger
    }

    pub(crate) fn is_outline(&self) -> bool {
        self.known.is_outline
    }

    pub(crate) fn fills_unset(&self) -> bool {
        self.known.manifest.fills_unset
    }

    /// Whether a folder has ended an override of this variable.
    pub(crate) fn was_replaced(&self, name: &str) -> bool {
        self.known.manifest.replaced.contains_key(name)
    }

    /// Returns the effective value of a variable, and records the decision. `own` is the value from
    /// the folder or the shell.
    pub(crate) fn value<'a>(
        &'a self,
        file: &str,
        name: &str,
        own: Option<&'a str>,
    ) -> Option<&'a str> {
        if name == PROJECT_NAME && file == INTERPOLATED {
            return own;
        }
        let Some(own) = own else { return self.keep(file, name, true) };
        let mut entry = Entry {
            stack: self.stack.clone(),
            file: file.into(),
            name: name.into(),
            giver: self.known.folder.clone(),
            place: if own.is_empty() { Place::Empty } else { Place::Nowhere },
            digest: self.known.digest(name, own),
            given_ms: self.known.given_ms(),
        };

        let stored = self.counterpart(file, name);
        let old = stored.map(|(old, _)| old);
        let mut value = own;
        if self.is_overridden(file, name, own) {
            // Where the folder has a value, the cluster lays its own over it.
            if own.is_empty() {
                value = self.stored(INTERPOLATED, name).map_or(own, |(_, placeholder)| placeholder);
            }
            if let Some(old) = old {
                (entry.digest, entry.given_ms) = (old.digest.clone(), old.given_ms);
            }
        } else if self.is_held_back(file, name, own) {
            self.decide(name, Verdict::HeldBack);
            let (old, placeholder) = stored?;
            entry = Entry { file: file.into(), ..old.clone() };
            value = placeholder;
        } else {
            match old {
                _ if self.set_ms(name).is_some() => self.decide(name, Verdict::Replaces),
                // Only the leader can compare it, and its plan names the secret.
                Some(old) if old.digest.is_none() || entry.digest.is_none() => {}
                Some(old) if old.digest == entry.digest => entry.given_ms = old.given_ms,
                Some(_) => self.decide(name, Verdict::Replaces),
                None if self.known.cluster.manifest.is_some() => self.decide(name, Verdict::Adds),
                None => {}
            }
        }

        self.record(entry, value);
        Some(value)
    }

    /// Like `value`, for a `$NAME` inside a file with variables. `is_inner`: that file has set it.
    pub(crate) fn nested(&self, name: &str, own: Option<&str>, is_inner: bool) -> Option<String> {
        let Some(own) = own else {
            // An unknown name may be a part of a password, so it is noted nowhere.
            self.stored(INTERPOLATED, name)?;
            return self.keep(INTERPOLATED, name, true).map(str::to_owned);
        };
        if !is_inner {
            self.value(INTERPOLATED, name, Some(own));
        }
        if self.is_overridden(INTERPOLATED, name, own) {
            return self.stored(INTERPOLATED, name).map(|(_, placeholder)| placeholder.clone());
        }
        self.note(name, Obstacle::Nested);
        if self.is_held_back(INTERPOLATED, name, own)
            && let Some((_, placeholder)) = self.stored(INTERPOLATED, name)
            && !placeholder.is_empty()
        {
            self.decide(name, Verdict::HeldBack);
            self.nested_held.borrow_mut().insert(placeholder.clone(), own.into());
            return Some(placeholder.clone());
        }
        Some(own.into())
    }

    /// The variables of an `env_file`. `own`: what the file has, if it exists.
    pub(crate) fn file(
        &self,
        file: &str,
        own: Option<Vec<(String, String)>>,
    ) -> Vec<(String, String)> {
        let exists = own.is_some();
        self.found.borrow_mut().env_files.insert((self.stack.clone(), file.into()), exists);
        if !exists {
            self.note_unknown(file);
        }
        // Of two lines with one name, the last one counts.
        let lines = own.unwrap_or_default();
        let last: BTreeMap<_, _> = lines.iter().cloned().collect();
        let mut values = Vec::new();
        for (name, _) in lines {
            if let Some(value) = self.value(file, &name, Some(&last[&name])) {
                values.push((name, value.to_owned()));
            }
        }
        for (name, files) in &self.stored {
            if files.contains_key(file)
                && !last.contains_key(name)
                && let Some(kept) = self.keep(file, name, exists)
            {
                values.push((name.clone(), kept.into()));
            }
        }
        values
    }

    /// The stored variables of an `env_file` that count in place of the folder's `own`.
    pub(crate) fn placeholders_of<'a>(
        &self,
        file: &str,
        own: impl Fn(&str) -> Option<&'a str>,
    ) -> BTreeMap<String, String> {
        let mut placeholders = BTreeMap::new();
        for (Entry { name, giver, .. }, text) in
            self.stored.values().filter_map(|files| files.get(file))
        {
            match own(name) {
                Some(own) if self.is_held_back(file, name, own) => {
                    self.decide(name, Verdict::HeldBack)
                }
                None if *giver != self.known.folder && !self.known.flags.remove.contains(name) => {}
                _ => continue,
            }
            placeholders.insert(name.clone(), text.clone());
        }
        placeholders
    }

    /// Whether the cluster stands in for this file, if it is missing.
    pub(crate) fn knows_file(&self, file: &str) -> bool {
        let mut entries = self.stored.values().filter_map(|files| files.get(file));
        self.is_outline()
            || entries.any(|(entry, _)| !entry.giver.is_empty() && entry.giver != self.known.folder)
    }

    pub(crate) fn note(&self, name: &str, obstacle: Obstacle) {
        self.found.borrow_mut().unreached.insert((name.into(), obstacle));
    }

    /// # Errors
    /// The text, which is no secret, has a placeholder.
    pub(crate) fn check_shown(&self, text: &str) -> Result<(), String> {
        let Some((_, (name, _))) = self.placeholders_in(text).next() else { return Ok(()) };
        if self.found.borrow().has(name, Verdict::HeldBack) {
            return Err(cannot_hold_back(name));
        }
        Err(format!(
            "the variable {name} is not set here, and the project's value cannot be kept in a \
             field that does not support secrets: set {name} in the shell or in .env; `{name}=` \
             clears it"
        ))
    }

    /// # Errors
    /// A line is held back in favour of a value that is in no secret.
    pub(crate) fn check_stored(&self, used: &VariableUse) -> Result<(), String> {
        let is_lost = used.kept.as_ref().is_some_and(|kept| kept.secret.is_none());
        if is_lost && self.found.borrow().has(&used.name, Verdict::HeldBack) {
            return Err(cannot_hold_back(&used.name));
        }
        Ok(())
    }

    /// Where the variables are in the text of a secret.
    pub(crate) fn uses(&self, text: &Text) -> Vec<VariableUse> {
        let used = |name: &String, bytes, kept| VariableUse {
            name: name.clone(),
            bytes,
            kept,
            ..VariableUse::default()
        };
        let placeholders = self.placeholders_in(&text.text);
        let mut uses: Vec<_> = placeholders
            .map(|(bytes, (name, kept))| used(name, bytes, Some(kept.clone())))
            .collect();
        let read = self.read.borrow();
        for part in &text.private {
            let Some(files) = read.get(&part.variable) else { continue };
            let value = &text.text[part.bytes.clone()];
            if let Some((_, (inner, _))) = self.placeholders_in(value).next() {
                if *inner != part.variable {
                    self.note(&part.variable, Obstacle::NoSecret);
                }
            } else if files.values().any(|(_, whole)| whole == value) {
                uses.push(used(&part.variable, part.bytes.clone(), None));
            } else {
                self.altered.borrow_mut().insert(part.variable.clone());
                self.note(&part.variable, Obstacle::NoSecret);
            }
        }
        if self.fills_unset() {
            let gaps = text.gaps().filter(|(_, at)| !text.is_inside_value(*at));
            uses.extend(gaps.map(|(name, at)| used(name, at..at, None)));
        }
        uses.sort_by_key(|used| (used.bytes.start, used.bytes.end));
        uses
    }

    /// `places`: where the stack's secrets have each variable, by its name and value.
    pub(crate) fn finish(&self, places: &BTreeMap<(String, String), Place>) -> Findings {
        for name in &self.known.flags.remove {
            for (entry, _) in self.stored.get(name).into_iter().flat_map(BTreeMap::values) {
                self.take_out(entry, true);
            }
            // The command may be repeated.
            let earlier = self.known.manifest.removed.iter().filter(|entry| entry.name == *name);
            self.found.borrow_mut().removed.extend(earlier.cloned());
            if let Some(set_ms) = self.set_ms(name) {
                self.found.borrow_mut().ended_overrides.insert(name.clone(), set_ms);
            }
        }
        let mut found = self.found.borrow().clone();
        for (mut entry, value) in self.read.take().into_values().flat_map(BTreeMap::into_values) {
            let is_altered =
                entry.file == INTERPOLATED && self.altered.borrow().contains(&entry.name);
            if entry.place != Place::Empty {
                let place =
                    if is_altered { None } else { places.get(&(entry.name.clone(), value)) };
                entry.place = place.cloned().unwrap_or_default();
            }
            found.entries.push(entry);
        }
        found
    }

    /// An edit that was not rolled back has replaced the newer value, so undoing it cannot keep that.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let Known { memory, flags, .. } = &self.known;
        let found = self.found.borrow();
        let mut warnings = Vec::new();
        for (name, digest) in &found.digests {
            if found.has(name, Verdict::Replaces)
                && !flags.send.contains(name)
                && memory.before_edit.get(name).is_some_and(|(line, _)| line.contains(digest))
            {
                warnings.push(format!(
                    "the line {name} is back at an outdated value: the project had a newer value \
                     before your edit, and only a rollback to that version restores it"
                ));
            }
        }
        warnings
    }

    /// The cluster's value of a variable that the folder lacks, unless the folder has taken it out.
    fn keep(&self, file: &str, name: &str, file_exists: bool) -> Option<&str> {
        let Some((entry, text)) = self.stored(file, name) else {
            self.note_unknown(name);
            return None;
        };
        if self.known.flags.remove.contains(name) {
            return None;
        }
        if self.set_ms(name).is_none() {
            let had_line = self.known.memory.digests.contains_key(name);
            let mut is_taken_out = entry.giver == self.known.folder;
            if had_line && file != INTERPOLATED && file_exists {
                self.found.borrow_mut().digests.insert((name.into(), DELETED.into()));
                is_taken_out |= !self.known.is_outdated(DELETED, entry);
            }
            if is_taken_out {
                self.take_out(entry, had_line);
                return None;
            }
        }
        if !text.is_empty() {
            self.decide(name, Verdict::Kept);
        }
        self.record(entry.clone(), text);
        Some(text)
    }

    /// `is_deliberate`: it is not just the end of a value that the shell has given for one command.
    fn take_out(&self, entry: &Entry, is_deliberate: bool) {
        let mut found = self.found.borrow_mut();
        found.dropped.push(entry.clone());
        if is_deliberate {
            let given_ms = self.known.given_ms();
            found.removed.push(Entry {
                place: Place::Nowhere,
                digest: None,
                given_ms,
                ..entry.clone()
            });
        }
    }

    fn decide(&self, name: &str, verdict: Verdict) {
        self.found.borrow_mut().verdicts.insert((name.into(), verdict));
    }

    /// See `Findings::lines`.
    pub(crate) fn note_lines(&self, lines: &BTreeMap<String, String>) {
        let digests = lines.iter().map(|(name, value)| (name.clone(), self.line_digest(value)));
        self.found.borrow_mut().lines.extend(digests);
    }

    /// See `Findings::shown_in`.
    pub(crate) fn note_shown(&self, name: &str, service: &str) {
        self.found.borrow_mut().shown_in.insert((name.into(), service.into()));
    }

    pub(crate) fn note_gap(&self, name: &str) {
        self.found.borrow_mut().gaps.insert(name.into());
    }

    /// See `Findings::unknown`.
    pub(crate) fn note_unknown(&self, name: &str) {
        let manifest = &self.known.manifest;
        let may_be_renamed = !manifest.entries.is_empty()
            && manifest.entries.iter().all(|entry| entry.stack != self.stack);
        if !name.starts_with("COMPOSE_") && (!manifest.is_complete || may_be_renamed) {
            self.found.borrow_mut().unknown.insert(name.into());
        }
    }

    fn record(&self, entry: Entry, value: &str) {
        let mut read = self.read.borrow_mut();
        let files = read.entry(entry.name.clone()).or_default();
        // Each included file has a `.env` of its own.
        if let Some((other, earlier)) = files.insert(entry.file.clone(), (entry, value.into()))
            && earlier != value
            && other.file == INTERPOLATED
        {
            self.altered.borrow_mut().insert(other.name);
        }
    }

    /// Whether the cluster has another value that is newer than the line, or has removed it since.
    fn is_held_back(&self, file: &str, name: &str, own: &str) -> bool {
        let Known { manifest, flags, folder, .. } = &self.known;
        let Some(digest) = self.known.digest(name, own) else { return false };
        if flags.send.contains(name) || self.comes_from_shell(file, name, own) {
            return false;
        }
        let is_newer = |old: &Entry| self.known.is_outdated(&self.line_digest(own), old);
        let Some((old, _)) = self.counterpart(file, name) else {
            let key = (self.stack.as_str(), file, name);
            return manifest.removed.iter().any(|old| old.key() == key && is_newer(old));
        };
        let differs = match &old.digest {
            Some(stored) => *stored != digest,
            // The value of an earlier release may be the same, so it must cause no refusal.
            None => {
                old.giver != *folder
                    && old.secret().is_some()
                    && manifest.unreached.get(name) != Some(&Obstacle::NoSecret)
            }
        };
        // An empty line gets a question instead (`Findings::emptied`).
        differs && is_newer(old) && !self.clears(file, name, own)
    }

    /// A line of an `env_file` may pass the shell's value on.
    fn comes_from_shell(&self, file: &str, name: &str, own: &str) -> bool {
        let read = self.read.borrow();
        let interpolated = read.get(name).and_then(|files| files.get(INTERPOLATED));
        self.of_shell.contains(name)
            && (file == INTERPOLATED || interpolated.is_some_and(|(_, value)| value == own))
    }

    fn clears(&self, file: &str, name: &str, own: &str) -> bool {
        own.is_empty() && self.stored(file, name).is_some_and(|(entry, _)| entry.secret().is_some())
    }

    /// For the folder's memory. It is no edit that a variable inside the line is held back.
    fn line_digest(&self, value: &str) -> String {
        let mut line = value.to_owned();
        for (placeholder, own) in self.nested_held.borrow().iter() {
            line = line.replace(placeholder, own);
        }
        self.known.memory.digest(&line)
    }

    /// What a line would replace. One of `.env` stays the same when that becomes an `env_file`.
    fn counterpart(&self, file: &str, name: &str) -> Option<&(Entry, String)> {
        match self.stored(file, name) {
            None if file == ".env" => self.stored(INTERPOLATED, name),
            stored => stored,
        }
    }

    /// Whether a value from `disco secret set` counts in place of `own`. It does until `own` is edited.
    fn is_overridden(&self, file: &str, name: &str, own: &str) -> bool {
        let memory = &self.known.memory;
        let is_of_shell = file == INTERPOLATED && self.of_shell.contains(name);
        let key = if is_of_shell { format!("${name}") } else { name.to_owned() };
        let digest = self.line_digest(own);
        let clears = self.clears(file, name, own);
        // An empty line in a new checkout is usually that of a copied sample.
        let is_edited = self.known.flags.send.contains(name)
            || memory.is_edited(&key, &digest).unwrap_or(clears && is_of_shell);
        let is_undone = !self.known.flags.send.contains(name)
            && self.set_ms(name).is_some_and(|ms| memory.is_undone(&key, &digest, ms));
        let mut found = self.found.borrow_mut();
        found.digests.insert((key, digest));
        if clears && !is_edited && !is_of_shell && self.set_ms(name).is_none() {
            found.emptied.insert(name.into());
        }
        let Some(set_ms) = self.set_ms(name) else { return false };
        if !is_undone && (is_edited || memory.replaced.get(name) >= Some(&set_ms)) {
            found.ended_overrides.insert(name.into(), set_ms);
            return false;
        }
        found.verdicts.insert((name.into(), Verdict::Overridden));
        true
    }

    /// When `disco secret set` has set the variable, unless a folder has replaced that value.
    fn set_ms(&self, name: &str) -> Option<u64> {
        let set_ms = self.known.cluster.by_hand.get(name)?;
        (self.known.manifest.replaced.get(name) < Some(set_ms)).then_some(*set_ms)
    }

    fn stored(&self, file: &str, name: &str) -> Option<&(Entry, String)> {
        self.stored.get(name)?.get(file)
    }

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

fn cannot_hold_back(name: &str) -> String {
    format!(
        "the line {name} is held back, because the project has a newer value, but the cluster \
         cannot use its stored value in this field: write the new value into the line, or set \
         {name} in the shell; `disco up --send-var {name}` deploys your older value"
    )
}
