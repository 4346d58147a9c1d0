//! Collects the private values of a Compose file. These are the values of variables (from the environment of `disco`, `.env` and other
//! files), and the contents of the files in the `secrets` section.
//!
//! `disco apply` sets these values as secrets of the project. The declaration has only the names of the secrets, so the values are neither
//! in the modules nor in a plan.

use super::yaml::Text;
use disco_model::limits::NAME_BYTES_MAX;
use disco_pki::sha256;
use serde_json::{Value, json};
use std::{cell::RefCell, collections::BTreeMap};

#[derive(Debug)]
pub struct Secrets {
    stack: String,
    values: RefCell<BTreeMap<String, String>>,
}

impl Secrets {
    pub fn new(stack: &str) -> Secrets {
        Secrets { stack: stack.to_owned(), values: RefCell::default() }
    }

    pub fn into_values(self) -> BTreeMap<String, String> {
        self.values.into_inner()
    }

    /// Converts the text to a value for the declaration. A private text becomes a secret. `owner` is the service that uses the text, and
    /// `name` is the variable or file that receives it.
    pub fn value(&self, text: &Text, owner: &str, name: &str) -> Value {
        match text.variable() {
            _ if !text.is_private() => json!(text.text),
            Some(variable) => self.keep(variable, owner, &text.text),
            None => self.keep(&format!("{owner}-{name}"), owner, &text.text),
        }
    }

    /// Stores a private value as a secret, and returns a reference to that secret for the declaration. Services that use the same variable
    /// with the same value share one secret.
    pub fn keep(&self, name: &str, owner: &str, value: &str) -> Value {
        // A secret cannot be empty, and an empty text reveals nothing.
        if value.is_empty() {
            return json!("");
        }
        let mut values = self.values.borrow_mut();
        let mut full = secret_name(&format!("{}-{name}", self.stack));
        if values.get(&full).is_some_and(|known| known != value) {
            full = secret_name(&format!("{}-{owner}-{name}", self.stack));
        }
        values.insert(full.clone(), value.to_owned());
        json!({ "secret": full })
    }
}

/// A name that `disco secret set` accepts. If the name has to be changed or shortened, a digest is appended to keep it unique.
fn secret_name(name: &str) -> String {
    let plain: String = name.chars().map(|c| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '-' }).collect();
    if plain.len() <= NAME_BYTES_MAX && plain == name {
        return plain;
    }
    let digest = hex::encode(&sha256(name.as_bytes())[..4]);
    format!("{}-{digest}", &plain[..plain.len().min(NAME_BYTES_MAX - 9)])
}
