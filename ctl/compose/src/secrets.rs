//! Collects the private values of a Compose file. These are the values of variables (from the
//! environment of `disco`, `.env` and other files), and the contents of the files in the `secrets`
//! section.
//!
//! `disco apply` sets these values as secrets of the project. The declaration has only the names of
//! the secrets, so the values are neither in the modules nor in a plan.

use super::{
    Stack,
    stored::{Ledger, Obstacle, Place},
    yaml::Text,
};
use disco_model::{
    base::{limits::NAME_BYTES_MAX, shell::escaped},
    projects::variables::VariableUse,
};
use disco_pki::sha256;
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

#[derive(Debug)]
pub(crate) struct Secrets {
    stack: String,
    values: RefCell<BTreeMap<String, Vec<u8>>>,
    ledger: Rc<Ledger>,
    uses: RefCell<BTreeMap<String, Vec<VariableUse>>>,
    /// The name and value of each variable in a secret, and that secret.
    places: RefCell<Vec<((String, String), Place)>>,
}

impl Secrets {
    pub(crate) fn new(stack: &str, ledger: Rc<Ledger>) -> Secrets {
        Secrets {
            stack: stack.to_owned(),
            values: RefCell::default(),
            ledger,
            uses: RefCell::default(),
            places: RefCell::default(),
        }
    }

    /// Gives the stack the secrets that its services use, and what is known about their variables.
    pub(crate) fn finish(self, stack: &mut Stack) {
        stack.secrets = self.values.into_inner();
        stack.uses = self.uses.into_inner();
        stack.drop_unused_secrets();
        let mut places = BTreeMap::new();
        for (variable, place) in self.places.into_inner() {
            match &place {
                Place::Secret(name) if stack.secrets.contains_key(name) => {
                    _ = places.insert(variable, place)
                }
                Place::PartOf(name) if stack.secrets.contains_key(name) => {
                    _ = places.entry(variable).or_insert(place)
                }
                _ => {}
            }
        }
        stack.variables = self.ledger.finish(&places);
        stack.warnings.extend(self.ledger.warnings());
    }

    /// The text for which a secret in a declaration stands, for a place that shows it.
    pub(crate) fn text_of(&self, value: &Value) -> Option<String> {
        let secret = value["secret"].as_str()?;
        for used in self.uses.borrow().get(secret).into_iter().flatten() {
            self.ledger.note(&used.name, Obstacle::NoSecret);
        }
        String::from_utf8(self.values.borrow().get(secret)?.clone()).ok()
    }

    /// The name of a secret in this option whose value has more than `bytes` bytes.
    pub(crate) fn longer_than(&self, bytes: usize, option: &Value) -> Option<String> {
        let values = self.values.borrow();
        let mut found = None;
        secrets_below(&mut option.clone(), &mut |name| {
            if values.get(name).is_some_and(|value| value.len() > bytes) {
                found = Some(name.clone());
            }
        });
        found
    }

    /// Converts the text to a value for the declaration. A private text becomes a secret. `owner`
    /// is the service that uses the text, and `name` is the variable or file that receives it.
    pub(crate) fn value(&self, text: &Text, owner: &str, name: &str) -> Value {
        if text.is_private() { self.private(text, owner, name) } else { json!(text.text) }
    }

    /// Like `value`, for `environment`, where a secret also keeps the place of an unset variable.
    pub(crate) fn environment(&self, text: &Text, owner: &str, name: &str) -> Value {
        match text.gaps().collect::<Vec<_>>()[..] {
            [(variable, _)] if self.ledger.fills_unset() && text.text.is_empty() => {
                self.keep_text(variable, owner, text)
            }
            [_, ..] if self.ledger.fills_unset() => self.private(text, owner, name),
            _ => self.value(text, owner, name),
        }
    }

    /// The whole value of a variable.
    pub(crate) fn variable(&self, name: &str, owner: &str, value: &str) -> Value {
        if value.is_empty() {
            self.ledger.note(name, Obstacle::Unset);
        }
        self.value(&Text::of_variable(name, value), owner, name)
    }

    fn private(&self, text: &Text, owner: &str, name: &str) -> Value {
        match text.variable() {
            Some(variable) => self.keep_text(variable, owner, text),
            None => self.keep_text(&format!("{owner}-{name}"), owner, text),
        }
    }

    /// Like `keep`, for a text with variables.
    pub(crate) fn keep_text(&self, name: &str, owner: &str, text: &Text) -> Value {
        let secret = self.store(name, owner, text.text.as_bytes());
        self.note_uses(&secret, self.ledger.uses(text));
        let place = if text.variable().is_some() { Place::Secret } else { Place::PartOf };
        self.note_places(text, &place(secret.clone()));
        json!({ "secret": secret })
    }

    /// Like `keep`, for a line with which a shell runs these words.
    pub(crate) fn keep_script(&self, name: &str, owner: &str, words: &[Text]) -> Value {
        let mut script = "exec".to_owned();
        let mut uses = Vec::new();
        for word in words {
            script += " '";
            let mut end = 0;
            for used in self.ledger.uses(word) {
                script += &escaped(&word.text[end..used.bytes.start]);
                let start = script.len();
                end = used.bytes.end;
                script += &escaped(&word.text[used.bytes.clone()]);
                uses.push(VariableUse { bytes: start..script.len(), is_quoted: true, ..used });
            }
            script += &escaped(&word.text[end..]);
            script += "'";
        }
        let secret = self.store(name, owner, script.as_bytes());
        self.note_uses(&secret, uses);
        words.iter().for_each(|word| self.note_places(word, &Place::PartOf(secret.clone())));
        json!({ "secret": secret })
    }

    fn note_uses(&self, secret: &str, uses: Vec<VariableUse>) {
        if !uses.is_empty() {
            self.uses.borrow_mut().insert(secret.into(), uses);
        }
    }

    fn note_places(&self, text: &Text, place: &Place) {
        for part in &text.private {
            let variable = (part.variable.clone(), text.text[part.bytes.clone()].to_owned());
            self.places.borrow_mut().push((variable, place.clone()));
        }
    }

    /// Stores a private value as a secret, and returns a reference to that secret for the
    /// declaration. Services that use the same variable with the same value share one secret.
    pub(crate) fn keep(&self, name: &str, owner: &str, value: impl AsRef<[u8]>) -> Value {
        let value = value.as_ref();
        // A secret cannot be empty, and an empty text reveals nothing.
        if value.is_empty() {
            return json!("");
        }
        json!({ "secret": self.store(name, owner, value) })
    }

    fn store(&self, name: &str, owner: &str, value: &[u8]) -> String {
        let mut values = self.values.borrow_mut();
        let mut full = secret_name(&format!("{}-{name}", self.stack));
        let is_taken = |full: &str| values.get(full).is_some_and(|known| known != value);
        if is_taken(&full) {
            full = secret_name(&format!("{}-{owner}-{name}", self.stack));
        }
        // The count makes the name new, and says nothing about the value.
        let mut count = values.len();
        while is_taken(&full) {
            full = secret_name(&format!("{}-{owner}-{name}.{count}", self.stack));
            count += 1;
        }
        values.insert(full.clone(), value.to_owned());
        full
    }
}

impl Stack {
    /// Gives other names to the secrets that another stack has. Names are joined with `-`, so the
    /// service `api` of the stack `shop` and the stack `shop-api` can arrive at the same one. No
    /// stack's name has a `.`, so the new names cannot be those of another stack.
    pub fn avoid_secrets(&mut self, is_taken: impl Fn(&str) -> bool) {
        let other = |name: &String| {
            secret_name(&format!(
                "{}.{}",
                self.name,
                name.get(self.name.len() + 1..).unwrap_or(name)
            ))
        };
        let renamed: BTreeMap<String, String> = self
            .secrets
            .keys()
            .filter(|name| is_taken(name))
            .map(|name| (name.clone(), other(name)))
            .collect();
        let new = |name: &String| renamed.get(name).unwrap_or(name).clone();
        self.secrets = std::mem::take(&mut self.secrets)
            .into_iter()
            .map(|(name, value)| (new(&name), value))
            .collect();
        self.uses = std::mem::take(&mut self.uses)
            .into_iter()
            .map(|(name, uses)| (new(&name), uses))
            .collect();
        for entry in &mut self.variables.entries {
            if let Place::Secret(name) | Place::PartOf(name) = &mut entry.place {
                *name = new(name);
            }
        }
        self.each_secret(&mut |name| *name = new(name));
    }

    /// A value that a later file or field has replaced need not reach the cluster.
    fn drop_unused_secrets(&mut self) {
        let mut used = BTreeSet::new();
        self.each_secret(&mut |name| _ = used.insert(name.clone()));
        self.secrets.retain(|name, _| used.contains(name));
        self.uses.retain(|name, _| used.contains(name));
        self.mark_generated_secrets();
    }

    /// Adds `generate` to each use of a secret that has `x-disco`. The script checks the number.
    fn mark_generated_secrets(&mut self) {
        let mut lengths = BTreeMap::new();
        for (name, secret) in self.document["secrets"].as_object().into_iter().flatten() {
            let Some(options) = secret.get("x-disco") else { continue };
            if secret["external"] == true || secret["external"].is_object() {
                let length = &options["generate"];
                lengths.insert(name, length.as_i64().or_else(|| length.as_str()?.parse().ok()));
            } else {
                self.warnings.push(format!(
                    "{}: `x-disco` of the secret `{name}` has no effect without `external: true`",
                    self.file
                ));
            }
        }
        for option in self.services.iter_mut().flat_map(|(_, options)| options.values_mut()) {
            uses_below(option, &mut |fields| {
                let name = fields["secret"].as_str().unwrap_or_default().to_owned();
                if let Some(length) = lengths.get(&name) {
                    fields.insert("generate".into(), json!(length));
                }
            });
        }
    }

    fn each_secret(&mut self, visit: &mut dyn FnMut(&mut String)) {
        for option in self.services.iter_mut().flat_map(|(_, options)| options.values_mut()) {
            secrets_below(option, visit);
        }
    }
}

/// The names of the secrets in a service's options.
pub fn secrets_of(options: &serde_json::Map<String, Value>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    options.values().for_each(|option| {
        secrets_below(&mut option.clone(), &mut |name| _ = names.insert(name.clone()))
    });
    names
}

fn secrets_below(value: &mut Value, visit: &mut dyn FnMut(&mut String)) {
    uses_below(value, &mut |fields| {
        if let Some(Value::String(name)) = fields.get_mut("secret") {
            visit(name);
        }
    });
}

/// Visits each `{ secret: NAME }`. An option itself is never a secret: `env: { secret: "a" }` sets
/// the variable `secret`.
fn uses_below(value: &mut Value, visit: &mut dyn FnMut(&mut serde_json::Map<String, Value>)) {
    let inner: Vec<&mut Value> = match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => return,
    };
    for value in inner {
        let size = 1 + usize::from(value["generate"].is_number());
        let has_name = value["secret"].is_string();
        match value.as_object_mut().filter(|fields| has_name && fields.len() == size) {
            Some(fields) => visit(fields),
            None => uses_below(value, visit),
        }
    }
}

/// A name that `disco secret set` accepts. If the name has to be changed or shortened, a digest is
/// appended to keep it unique.
fn secret_name(name: &str) -> String {
    let plain: String = name
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '-' })
        .collect();
    if plain.len() <= NAME_BYTES_MAX && plain == name {
        return plain;
    }
    let digest = hex::encode(&sha256(name.as_bytes())[..4]);
    format!("{}-{digest}", &plain[..plain.len().min(NAME_BYTES_MAX - 9)])
}
