//! Collects the private values of a Compose file. These are the values of variables (from the
//! environment of `disco`, `.env` and other files), and the contents of the files in the `secrets`
//! section.
//!
//! `disco apply` sets these values as secrets of the project. The declaration has only the names of
//! the secrets, so the values are neither in the modules nor in a plan.

use super::{Stack, yaml::Text};
use disco_model::base::limits::NAME_BYTES_MAX;
use disco_pki::sha256;
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

#[derive(Debug)]
pub struct Secrets {
    stack: String,
    values: RefCell<BTreeMap<String, Vec<u8>>>,
}

impl Secrets {
    pub fn new(stack: &str) -> Secrets {
        Secrets { stack: stack.to_owned(), values: RefCell::default() }
    }

    pub fn into_values(self) -> BTreeMap<String, Vec<u8>> {
        self.values.into_inner()
    }

    /// The text for which a secret in a declaration stands.
    pub fn text_of(&self, value: &Value) -> Option<String> {
        String::from_utf8(self.values.borrow().get(value["secret"].as_str()?)?.clone()).ok()
    }

    /// The name of a secret in this option whose value has more than `bytes` bytes.
    pub fn longer_than(&self, bytes: usize, option: &Value) -> Option<String> {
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
    pub fn value(&self, text: &Text, owner: &str, name: &str) -> Value {
        match text.variable() {
            _ if !text.is_private() => json!(text.text),
            Some(variable) => self.keep(variable, owner, &text.text),
            None => self.keep(&format!("{owner}-{name}"), owner, &text.text),
        }
    }

    /// Stores a private value as a secret, and returns a reference to that secret for the
    /// declaration. Services that use the same variable with the same value share one secret.
    pub fn keep(&self, name: &str, owner: &str, value: impl AsRef<[u8]>) -> Value {
        let value = value.as_ref();
        // A secret cannot be empty, and an empty text reveals nothing.
        if value.is_empty() {
            return json!("");
        }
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
        json!({ "secret": full })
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
        self.each_secret(&mut |name| *name = new(name));
    }

    /// A value that a later file or field has replaced need not reach the cluster.
    pub(super) fn drop_unused_secrets(&mut self) {
        let mut used = BTreeSet::new();
        self.each_secret(&mut |name| _ = used.insert(name.clone()));
        self.secrets.retain(|name, _| used.contains(name));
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
