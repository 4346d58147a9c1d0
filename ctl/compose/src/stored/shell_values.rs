//! Ends the values that a CI run has set in its shell.
//!
//! Each run has a fresh checkout, so such a value belongs to the run's *login*, a deploy certificate.
//! It ends with the next `up` or `apply` of that login that lacks the variable. Until then, the
//! variable's entry lists the values that it has replaced, and the cluster keeps each in a secret.

use super::{EndedValue, Entry, Findings, Known, Place};
use crate::yaml::{Map, Node, Value};
use disco_model::services::image::is_database;
use std::collections::BTreeSet;

/// Begins `Entry::giver` if the value belongs to a login. The login's id follows.
const LOGIN: &str = "login ";

impl Entry {
    pub(super) fn is_from_login(&self) -> bool {
        self.giver.starts_with(LOGIN)
    }

    /// Returns this value and those that it has replaced, oldest first.
    fn values(&self) -> Vec<Entry> {
        let newest = Entry { replaced: Vec::new(), ..self.clone() };
        self.replaced.iter().cloned().chain([newest]).collect()
    }
}

impl Known {
    /// Makes `entry`, a value from the shell, belong to this command's login, if there is one.
    /// `previous` is the stored value.
    pub(super) fn give_to_login(&self, entry: &mut Entry, previous: Option<&Entry>) {
        let Some(login) = self.login_as_giver() else { return };
        // Repeating a value that belongs to no login does not take it over.
        let is_repeated =
            |stored: &&Entry| stored.digest == entry.digest && !stored.is_from_login();
        if let Some(stored) = previous.filter(is_repeated) {
            entry.giver.clone_from(&stored.giver);
            return;
        }
        entry.replaced = previous.map(Entry::values).unwrap_or_default();
        entry.replaced.retain(|value| value.giver != login && !self.is_lost(value));
        entry.giver = login;
    }

    fn login_as_giver(&self) -> Option<String> {
        self.login.as_ref().map(|id| format!("{LOGIN}{id}"))
    }

    /// Returns whether the cluster has deleted this value, because nothing used it any more.
    pub(crate) fn is_lost(&self, value: &Entry) -> bool {
        match value.secret() {
            Some(secret) => !self.cluster.composed.contains(secret),
            None => value.place == Place::Nowhere && self.manifest.unused.contains(&value.name),
        }
    }

    /// Takes the values of this command's login out of the manifest, where the shell no longer has
    /// their variables. Returns what has become of these variables.
    ///
    /// `stack` is the stack's name in the manifest. `load` returns the stack's name in the project
    /// and its merged files, as they are with the given stored variables. `full_name` joins that name
    /// and a service's.
    pub(crate) fn end_shell_values(
        &mut self,
        stack: &str,
        shell_names: &BTreeSet<String>,
        full_name: fn(&str, &str) -> String,
        load: impl FnOnce(&Known) -> Option<(String, Map)>,
    ) -> Findings {
        let mut findings = Findings::default();
        let login = if self.flags.ends_shell_values { self.login_as_giver() } else { None };
        let Some(login) = login else {
            return findings;
        };
        let is_lacking = |entry: &&Entry| {
            entry.stack == stack
                && (entry.giver == login || entry.replaced.iter().any(|old| old.giver == login))
                && !shell_names.contains(&entry.name)
                && !self.flags.remove.contains(&entry.name)
                && self.override_set_ms(&entry.name).is_none()
        };
        let lacking = Vec::from_iter(self.manifest.entries.iter().filter(is_lacking).cloned());
        if lacking.is_empty() {
            return findings;
        }

        // Load the files without these values, to see which variables have a default. An invalid
        // file is reported by the caller, which reads it again.
        let mut without = Known { is_outline: true, ..self.clone() };
        without.manifest.entries.retain(|entry| !lacking.contains(entry));
        let Some((stack_name, top)) = load(&without) else { return findings };

        // A manifest that is left with only other stacks would look as if this one was renamed.
        self.manifest.entries.retain(|entry| entry.stack == stack);
        for entry in lacking {
            let usage = Usage::of(&entry.name, &top, |service| full_name(&stack_name, service));
            let mut values = entry.values();
            let is_oldest = values.iter().position(|value| value.giver == login) == Some(0);
            if is_oldest && !usage.may_take_default(&entry.name) {
                // Another workflow with the same login may need the value.
                continue;
            }
            values.retain(|value| value.giver != login);
            let restored = values.pop().map(|newest| Entry { replaced: values, ..newest });
            if restored.as_ref().is_some_and(|value| self.is_lost(value)) {
                continue;
            }

            if entry.giver == login {
                let ended =
                    EndedValue { is_restored: restored.is_some(), services: usage.services };
                findings.ended.insert(entry.name.clone(), ended);
            }
            self.manifest.entries.retain(|other| *other != entry);
            if restored.as_ref().and_then(Entry::secret).is_none() {
                findings.dropped.push(entry);
            }
            self.manifest.entries.extend(restored);
        }
        findings
    }
}

/// How the Compose files use a variable that has no value.
#[derive(Default)]
struct Usage {
    /// The services that use it, by their names in the project.
    services: BTreeSet<String>,
    is_used_by_database: bool,
    with_default: usize,
    without_default: usize,
}

impl Usage {
    fn of(name: &str, top: &Map, full_name: impl Fn(&str) -> String) -> Usage {
        let mut usage = Usage::default();
        for section in top.0.iter().filter(|section| section.name != "services") {
            usage.count(name, &section.value);
        }
        let Some(Value::Map(services)) = top.get("services").map(|node| &node.value) else {
            return usage;
        };
        for service in &services.0 {
            let before = usage.with_default + usage.without_default;
            usage.count(name, &service.value);
            if usage.with_default + usage.without_default > before {
                usage.services.insert(full_name(&service.name));
                let image = service.value.field("image").and_then(|node| node.string().ok());
                usage.is_used_by_database |= image.is_some_and(|image| is_database(&image));
            }
        }
        usage
    }

    /// Counts the uses of the variable `name` below `node`. A bare name, as in `environment:
    /// [NAME]`, is a use without a default.
    fn count(&mut self, name: &str, node: &Node) {
        match &node.value {
            Value::Null => {}
            Value::List(items) => items.iter().for_each(|item| self.count(name, item)),
            Value::Map(map) => {
                for entry in &map.0 {
                    self.without_default +=
                        usize::from(entry.name == name && entry.value.is_null());
                    self.count(name, &entry.value);
                }
            }
            Value::Text(text) => {
                let has_value = text.variable_parts.iter().any(|part| part.variable == name);
                self.without_default += usize::from(has_value || text.text == name);
                for unset in text.unset.iter().filter(|unset| unset.variable == name) {
                    match unset.insert_position {
                        Some(_) => self.without_default += 1,
                        None => self.with_default += 1,
                    }
                }
            }
        }
    }

    /// Returns whether the variable may return to the file's default. The default of a password is
    /// meant for development, and a database keeps the values with which it was created.
    fn may_take_default(&self, name: &str) -> bool {
        let has_default = self.with_default > 0 && self.without_default == 0;
        has_default && !self.is_used_by_database && !suggests_credential(name)
    }
}

/// Returns whether a variable's name suggests that its value has a password, a token or a key.
fn suggests_credential(name: &str) -> bool {
    const PARTS: [&str; 6] =
        ["PASSW", "PASSPHRASE", "SECRET", "TOKEN", "CREDENTIAL", "DATABASE_URL"];
    const ENDINGS: [&str; 7] = ["KEY", "KEYS", "PASS", "PWD", "PW", "SALT", "DSN"];
    let name = name.to_ascii_uppercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| *word != "BYPASS");
    PARTS.iter().any(|part| name.contains(part))
        || words.any(|word| ENDINGS.iter().any(|ending| word.ends_with(ending)))
}
