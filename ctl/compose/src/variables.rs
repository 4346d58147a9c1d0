//! Replaces variables in texts, with the grammar of Compose: `$A`, `${A}`, `${A:-default}`,
//! `${A:?error}`, `${A:+other}` and `$$`.
//!
//! The forms with a colon treat an empty variable as unset. The forms without the colon, like
//! `${A-default}`, treat it as set. Defaults may contain variables. A `$` that begins none of these
//! forms is text, as in `$(date)`.

use super::budget::{SizeBudget, VALUE_BYTES};
use super::notes::Warnings;
use super::stored::{COMPOSE_INTERPOLATION, VariableTracker, cannot_hold_back};
use super::yaml::{FilePosition, Map, Node, Text, TextStyle, Unset, Value};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The maximum nesting depth of defaults.
const DEPTH_MAX: usize = 32;

/// Several sets of variables with their values. An earlier set takes precedence over a later one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Variables {
    /// A variable that `disco` itself sets, which is `COMPOSE_PROJECT_NAME`. It overrides the
    /// shell.
    fixed: Option<Rc<Fixed>>,
    shell: Rc<Shell>,
    pub tracker: Rc<VariableTracker>,
    sets: Vec<Rc<BTreeMap<String, String>>>,
}

#[derive(Debug)]
struct Fixed {
    name: &'static str,
    value: String,
    is_used: Cell<bool>,
}

/// The environment of `disco`. It takes precedence over all files.
#[derive(Debug, Default)]
struct Shell {
    values: BTreeMap<String, String>,
    used: RefCell<BTreeSet<String>>,
}

impl Variables {
    pub(crate) fn of_shell(values: BTreeMap<String, String>) -> Variables {
        Variables {
            shell: Rc::new(Shell { values, used: RefCell::default() }),
            ..Variables::default()
        }
    }

    pub(crate) fn with_tracker(self, tracker: Rc<VariableTracker>) -> Variables {
        Variables { tracker, ..self }
    }

    /// Returns the effective value of `${name}`: the local value, or a placeholder if the value
    /// stored in the cluster applies.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let value = self.chosen(name);
        if value.is_none() && self.unsent(name).is_some_and(|unsent| !unsent.is_empty()) {
            self.tracker.record_left(COMPOSE_INTERPOLATION, name);
        }
        value
    }

    /// Like `get`, but leaves it to the caller to report an unsent line.
    fn chosen(&self, name: &str) -> Option<&str> {
        self.tracker.record_named(name);
        self.tracker.value(COMPOSE_INTERPOLATION, name, self.own(name))
    }

    /// Returns the local value of a variable, if it comes from an unedited line that is not sent.
    fn unsent(&self, name: &str) -> Option<&str> {
        let value = self.own(name)?;
        self.tracker.stays_unsent(COMPOSE_INTERPOLATION, name).then_some(value)
    }

    /// Returns whether one of the env files that were read so far sets the variable.
    pub(crate) fn is_set_in_file(&self, name: &str) -> bool {
        self.sets.iter().any(|set| set.contains_key(name))
    }

    /// Returns the value of a `$name` that occurs inside an env file. `earlier` is the value that
    /// preceding lines have set; it applies only if the variable is not set outside the file.
    pub(crate) fn nested(&self, name: &str, earlier: Option<&str>) -> Option<String> {
        let local_value = self.own(name);
        self.tracker.nested(name, local_value.or(earlier), local_value.is_none())
    }

    /// Returns the local value of a variable, ignoring the cluster: from Disco itself, the shell,
    /// or the env files, in that order. Records the use of a value from the first two.
    fn own(&self, name: &str) -> Option<&str> {
        if let Some(fixed) = self.fixed.as_ref().filter(|fixed| fixed.name == name) {
            fixed.is_used.set(true);
            return Some(&fixed.value);
        }
        if let Some(value) = self.shell.values.get(name) {
            self.shell.used.borrow_mut().insert(name.to_owned());
            return Some(value);
        }
        self.sets.iter().find_map(|set| set.get(name)).map(String::as_str)
    }

    /// Returns the names of the shell's variables that have been looked up so far.
    pub(crate) fn used_of_shell(&self) -> BTreeSet<String> {
        self.shell.used.borrow().clone()
    }

    /// Adds variables with a lower precedence.
    pub(crate) fn or(&self, others: BTreeMap<String, String>) -> Variables {
        Variables {
            sets: self.sets.iter().cloned().chain([Rc::new(others)]).collect(),
            ..self.clone()
        }
    }

    /// Adds variables with a higher precedence than those of files.
    pub(crate) fn with_overrides(mut self, others: BTreeMap<String, String>) -> Variables {
        self.sets.insert(0, Rc::new(others));
        self
    }

    /// Removes the files' variables for which `is_removed` returns true.
    pub(crate) fn without(mut self, is_removed: impl Fn(&str) -> bool) -> Variables {
        for set in &mut self.sets {
            Rc::make_mut(set).retain(|name, _| !is_removed(name));
        }
        self
    }

    /// Returns a copy with the built-in variable `name`, which takes precedence over the shell and
    /// all files. It replaces any earlier built-in variable.
    pub(crate) fn with(&self, name: &'static str, value: &str) -> Variables {
        Variables {
            fixed: Some(Rc::new(Fixed {
                name,
                value: value.to_owned(),
                is_used: Cell::new(false),
            })),
            ..self.clone()
        }
    }

    /// Returns whether the built-in variable, `COMPOSE_PROJECT_NAME`, has been looked up since
    /// `with` set it.
    pub(crate) fn has_read_builtin_variable(&self) -> bool {
        self.fixed.as_ref().is_some_and(|fixed| fixed.is_used.get())
    }

    /// Replaces the variables in all texts below this node. The keys of maps stay as they are, as
    /// in Compose.
    ///
    /// # Errors
    /// A variable is malformed, or it is required and has no value. The message begins with the
    /// file and line.
    pub(crate) fn fill(
        &self,
        node: &mut Node,
        budget: &SizeBudget,
        notes: &Warnings,
    ) -> Result<(), String> {
        let Node { place, value, .. } = node;
        match value {
            Value::Null => Ok(()),
            Value::List(items) => {
                items.iter_mut().try_for_each(|item| self.fill(item, budget, notes))
            }
            Value::Map(Map(entries)) => {
                entries.iter_mut().try_for_each(|entry| self.fill(&mut entry.value, budget, notes))
            }
            Value::Text(text) if text.text.contains('$') => {
                let form = if text.form == TextStyle::Plain {
                    TextStyle::PlainWithVariables
                } else {
                    text.form
                };
                *text = Text { form, ..self.replaced(&text.text, place, budget, notes)? };
                Ok(())
            }
            Value::Text(_) => Ok(()),
        }
    }

    /// Expands the variables in `text`, and warns once about each that is not set. Errors and
    /// warnings name `position`. `budget` limits how much text the expansion may produce.
    fn replaced(
        &self,
        text: &str,
        position: &FilePosition,
        budget: &SizeBudget,
        notes: &Warnings,
    ) -> Result<Text, String> {
        let mut unset = Vec::new();
        let unsent_names = RefCell::new(BTreeSet::new());
        let value_of = |name: &str| {
            let value = self.chosen(name);
            if value.is_none() && self.unsent(name).is_some() {
                unsent_names.borrow_mut().insert(name.to_owned());
            }
            value.map(str::to_owned)
        };
        let mut expanded = expand(text, &value_of, budget, &mut unset);

        // An unsent line matters only if it differs from the default that applies in its place.
        for name in unsent_names.take() {
            let with_line = |other: &str| {
                let value = if other == name { self.own(other) } else { self.chosen(other) };
                value.map(str::to_owned)
            };
            match (&expanded, expand_ignoring_unset(text, &with_line, budget)) {
                (Ok(deployed), Ok(local)) if deployed.text == local.text => {}
                (Err(_), Ok(_)) => return Err(position.error(cannot_hold_back(&name))),
                _ => self.tracker.record_left(COMPOSE_INTERPOLATION, &name),
            }
            // The plan says that the line is held back, so do not call the variable unset.
            unset.retain(|other| *other != name);
        }

        // Some commands read the file only for the names of its services and volumes. For them, a
        // missing variable must not be an error. Retry with the value `1`, which most fields
        // accept.
        if expanded.is_err() && self.tracker.reads_only_names() {
            expanded = expand(
                text,
                &|name| Some(self.get(name).unwrap_or("1").into()),
                budget,
                &mut unset,
            );
        }
        let mut text = expanded.map_err(|error| position.error(String::from(error)))?;

        // Keep no position for an unset variable whose value from `disco secret set` the user has
        // since replaced or removed.
        self.forget_positions_of_replaced_overrides(&mut text);
        for name in unset {
            notes.warn_once(
                &name,
                position,
                format!("the variable {name} is not set, so it is empty here"),
            );
        }
        Ok(text)
    }

    /// Forgets the positions of some unset variables in `text`.
    ///
    /// A text with such a position can be deployed as a secret, so that the user can supply the
    /// value later with `disco secret set`. That is unwanted if the user has already replaced
    /// or removed a value from that command: the plan would ask the user about a new secret
    /// again.
    fn forget_positions_of_replaced_overrides(&self, text: &mut Text) {
        for unset in &mut text.unset {
            if self.tracker.has_replaced_override(&unset.variable) {
                unset.insert_position = None;
            }
        }
    }
}

/// Records in `output` that the variable `name` has contributed no value, and that none can be
/// inserted later. That is the case if it is empty, or if it is unset in a form like `${A:-x}`.
fn record_no_value(output: &mut Text, name: &str) {
    output.unset.push(Unset { variable: name.into(), insert_position: None });
}

/// Expands the variables in `text`, whose values come from `value_of`. An unset variable without a
/// default becomes empty, and is not reported. Fails if a variable is malformed, or is required and
/// has no value.
pub(crate) fn expand_ignoring_unset(
    text: &str,
    value_of: &dyn Fn(&str) -> Option<String>,
    budget: &SizeBudget,
) -> Result<Text, ExpandError> {
    expand(text, value_of, budget, &mut Vec::new())
}

/// Why a text cannot be expanded. Each variant has a message for the user.
#[derive(Debug, PartialEq)]
pub(crate) enum ExpandError {
    /// A `${` begins no variable. The message quotes the text that follows.
    Malformed(String),
    /// A required variable has no value, or a limit is exceeded.
    Other(String),
}

impl From<ExpandError> for String {
    fn from(error: ExpandError) -> String {
        let (ExpandError::Malformed(message) | ExpandError::Other(message)) = error;
        message
    }
}

/// Replaces the variables in a text. Adds to `unset` the names of the variables that have neither a
/// value nor a default.
///
/// # Errors
/// A variable is malformed, or it is required and has no value.
pub(crate) fn expand(
    text: &str,
    value_of: &dyn Fn(&str) -> Option<String>,
    budget: &SizeBudget,
    unset: &mut Vec<String>,
) -> Result<Text, ExpandError> {
    let mut result = Text::default();
    Expansion { value_of, budget, unset }.append_expanded(text, &mut result, 0)?;
    Ok(result)
}

struct Expansion<'a> {
    value_of: &'a dyn Fn(&str) -> Option<String>,
    budget: &'a SizeBudget,
    unset: &'a mut Vec<String>,
}

impl Expansion<'_> {
    /// Appends `text` to `output`, with `$NAME`, `${…}` and `$$` expanded. `depth` counts the
    /// enclosing `${…}` expressions, whose defaults may contain variables too.
    fn append_expanded(
        &mut self,
        text: &str,
        output: &mut Text,
        depth: usize,
    ) -> Result<(), ExpandError> {
        if depth > DEPTH_MAX {
            let message = format!("defaults are nested more than {DEPTH_MAX} levels deep");
            return Err(ExpandError::Other(message));
        }
        let mut rest = text;
        while let Some(at) = rest.find('$') {
            output.push(&rest[..at], None);
            let after = &rest[at + 1..];
            rest = if let Some(after) = after.strip_prefix('$') {
                output.push("$", None);
                after
            } else if let Some(inside) = after.strip_prefix('{') {
                let end = closing_brace(inside).or_else(|| inside.rfind('}'));
                let end = end.ok_or_else(|| {
                    ExpandError::Malformed(format!("`${{{inside}` has no closing `}}`"))
                })?;
                self.braced(&inside[..end], output, depth)?;
                &inside[end + 1..]
            } else {
                let name = name_at_start(after);
                match name {
                    "" => output.push("$", None),
                    name => self.append_variable(name, output)?,
                }
                &after[name.len()..]
            };
        }
        output.push(rest, None);
        Ok(())
    }

    fn value(&self, name: &str) -> Result<Option<String>, ExpandError> {
        let value = (self.value_of)(name);
        self.budget
            .spend(VALUE_BYTES + value.as_ref().map_or(0, String::len))
            .map_err(ExpandError::Other)?;
        Ok(value)
    }

    /// Appends the value of the variable `name` to `output`, marked as coming from that variable.
    /// If the variable is empty or unset, records that in `output` instead.
    fn append_variable(&mut self, name: &str, output: &mut Text) -> Result<(), ExpandError> {
        match self.value(name)? {
            Some(value) if value.is_empty() => record_no_value(output, name),
            Some(value) => output.push(&value, Some(name)),
            None => {
                // List the name for a warning, and remember where a value would go.
                self.unset.push(name.to_owned());
                let insert_position = Some(output.text.len());
                output.unset.push(Unset { variable: name.into(), insert_position });
            }
        }
        Ok(())
    }

    /// Expands one `${…}` expression into `output`. `inside` is the text between the braces: a
    /// name, optionally followed by an operator like `:-` and its argument.
    fn braced(&mut self, inside: &str, output: &mut Text, depth: usize) -> Result<(), ExpandError> {
        let name = name_at_start(inside);
        let rest = &inside[name.len()..];
        if name.is_empty() {
            return Err(ExpandError::Malformed(format!("`${{{inside}}}` has no variable name")));
        }
        if rest.is_empty() {
            return self.append_variable(name, output);
        }

        let operator = [":-", ":?", ":+", "-", "?", "+"]
            .into_iter()
            .find(|operator| rest.starts_with(operator));
        let Some(operator) = operator else {
            return Err(ExpandError::Malformed(format!(
                "`${{{inside}}}` is not a valid variable: the name must be followed by `:-`, `-`, \
                 `:?`, `?`, `:+` or `+`"
            )));
        };

        let argument = &rest[operator.len()..];

        // Operators with a colon treat an empty variable as unset.
        let value =
            self.value(name)?.filter(|value| !(operator.starts_with(':') && value.is_empty()));
        if value.as_ref().is_none_or(String::is_empty) {
            record_no_value(output, name);
        }
        match (operator.trim_start_matches(':'), value) {
            ("-" | "?", Some(value)) => output.push(&value, Some(name)),
            ("-", None) | ("+", Some(_)) => self.append_expanded(argument, output, depth + 1)?,
            ("?", None) => {
                let mut message = Text::default();
                self.append_expanded(argument, &mut message, depth + 1)?;
                let message = if message.text.is_empty() {
                    "set it in .env or in your shell"
                } else {
                    &message.text
                };
                return Err(ExpandError::Other(format!(
                    "the variable {name} is required: {message}"
                )));
            }
            _ => {}
        }
        Ok(())
    }
}

/// `text` follows an opening brace. Returns the position of the matching closing brace.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1_usize;
    text.char_indices().find_map(|(at, c)| {
        match c {
            '{' => open += 1,
            '}' => open -= 1,
            _ => {}
        }
        (open == 0).then_some(at)
    })
}

/// Returns the variable name at the start of `text`, or an empty string if there is none.
fn name_at_start(text: &str) -> &str {
    let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(text.len());
    if text.starts_with(|c: char| c.is_ascii_digit()) { "" } else { &text[..end] }
}
