//! Collects the private values of a Compose file. These are the values of variables (from the
//! environment of `disco`, `.env` and other files), and the contents of the files in the `secrets`
//! section.
//!
//! `disco apply` stores these values as secrets of the project. The converted services have only
//! references like `{ secret: NAME }`, so the values appear neither in the uploaded configuration
//! nor in the preview of changes. In names, images, ports and paths, a variable's value stays plain
//! text. `tests/origins.txt` says which is the case for each field.

use super::{
    Stack,
    stored::{Known, Obstacle, Place, VariableTracker},
    yaml::Text,
};
use disco_model::{
    base::{limits::NAME_BYTES_MAX, shell::escaped},
    projects::variables::{KeptValue, VariableUse},
};
use disco_pki::sha256;
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// Collects the secrets of one stack while its services are converted.
#[derive(Debug)]
pub(crate) struct Secrets {
    stack: String,
    values: RefCell<BTreeMap<String, Vec<u8>>>,
    tracker: Rc<VariableTracker>,
    uses: RefCell<BTreeMap<String, Vec<VariableUse>>>,
    /// Each variable that occurs in a secret, as its name and value, together with that secret.
    places: RefCell<Vec<((String, String), Place)>>,
    /// See `Stack::secret_keys`.
    keys: RefCell<BTreeSet<(String, String)>>,
}

impl Secrets {
    pub(crate) fn new(stack: &str, tracker: Rc<VariableTracker>) -> Secrets {
        Secrets {
            stack: stack.to_owned(),
            values: RefCell::default(),
            tracker,
            uses: RefCell::default(),
            places: RefCell::default(),
            keys: RefCell::default(),
        }
    }

    /// Moves the collected secrets into `stack`, the converted Compose file. Drops those that no
    /// service refers to.
    ///
    /// Also records which secret holds each variable. A teammate whose `.env` lacks the variable
    /// can then deploy with the value from that secret.
    pub(crate) fn finish(self, stack: &mut Stack) {
        stack.secrets = self.values.into_inner();
        // For each secret, these are the byte ranges that came from variables.
        stack.uses = self.uses.into_inner();
        stack.secret_keys = self.keys.into_inner();
        stack.drop_unused_secrets();

        // `places` lists every secret in which a variable occurs. Choose one per variable, and
        // prefer the first secret that is exactly its value to one that only contains it.
        let mut locations = BTreeMap::new();
        for (variable, location) in self.places.into_inner() {
            match &location {
                _ if matches!(locations.get(&variable), Some(Place::Secret(_))) => {}
                Place::Secret(name) if stack.secrets.contains_key(name) => {
                    _ = locations.insert(variable, location)
                }
                Place::PartOf(name) if stack.secrets.contains_key(name) => {
                    _ = locations.entry(variable).or_insert(location)
                }
                _ => {}
            }
        }
        // `tracker` knows which variables the Compose file has used. Add each one's secret to that
        // list.
        stack.variables = self.tracker.finish(&locations);
        stack.warnings.extend(self.tracker.warnings());
    }

    /// Returns the plain text of `value`, a reference like `{ secret: NAME }`, for a field that
    /// cannot hold a secret. Records that `disco secret set` cannot change the variables in it
    /// there. Returns `None` if `value` refers to no collected secret, or the secret is not UTF-8.
    pub(crate) fn text_of(&self, value: &Value) -> Option<String> {
        let secret = value["secret"].as_str()?;
        for used in self.uses.borrow().get(secret).into_iter().flatten() {
            self.tracker.record_secret_set_obstacle(&used.name, Obstacle::NoSecret);
        }
        String::from_utf8(self.values.borrow().get(secret)?.clone()).ok()
    }

    /// Returns the name of a secret that the service option `option` refers to, and whose value has
    /// more than `bytes` bytes, if there is one.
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

    /// Converts `text` to a value for the declaration: a reference to a secret if it contains a
    /// variable's value, and otherwise a plain string. `owner` is the service that uses the text,
    /// and `name` is the variable or file that receives it; both serve to name the secret.
    pub(crate) fn value(&self, text: &Text, owner: &str, name: &str) -> Value {
        if text.has_variable_values() { self.private(text, owner, name) } else { json!(text.text) }
    }

    /// Converts a value in the `environment` of `service` for the declaration. Text that came from
    /// a variable becomes a secret. So does text with an unset variable, so that `disco secret set`
    /// can fill it in later, except in projects from earlier releases, where that would restart
    /// services.
    pub(crate) fn environment(&self, text: &Text, service: &str, name: &str) -> Value {
        match text.unset_positions().collect::<Vec<_>>()[..] {
            [(variable, _)] if self.tracker.can_fill_unset_later() && text.text.is_empty() => {
                self.store_text_as_secret(variable, service, text)
            }
            [_, ..] if self.tracker.can_fill_unset_later() => self.private(text, service, name),
            _ => self.value(text, service, name),
        }
    }

    /// Stores `value`, the whole value of the variable `name`, as a secret for the service `owner`,
    /// and returns a reference to it. An empty value stays a plain string, which `disco secret set`
    /// cannot change later.
    pub(crate) fn variable(&self, name: &str, owner: &str, value: &str) -> Value {
        if value.is_empty() {
            self.tracker.record_secret_set_obstacle(name, Obstacle::Unset);
        }
        self.value(&Text::of_variable(name, value), owner, name)
    }

    /// Stores `text` as a secret, and returns a reference to it. If the text is exactly one
    /// variable, the secret is named after that variable, and otherwise after the service `owner`
    /// and `name`.
    fn private(&self, text: &Text, owner: &str, name: &str) -> Value {
        match text.variable() {
            Some(variable) => self.store_text_as_secret(variable, owner, text),
            None => self.store_text_as_secret(&format!("{owner}-{name}"), owner, text),
        }
    }

    /// Stores `text` as a secret named after `name`, and returns a reference to it. Also records
    /// where its variables are, so that the cluster can reuse or replace their values later.
    pub(crate) fn store_text_as_secret(&self, name: &str, owner: &str, text: &Text) -> Value {
        let secret = self.store(name, owner, text.text.as_bytes());
        self.record_ranges(&secret, self.tracker.uses(text));
        let place = if text.variable().is_some() { Place::Secret } else { Place::PartOf };
        self.record_secret_of_variables(text, &place(secret.clone()));
        json!({ "secret": secret })
    }

    /// Stores `text` as a secret that no other field shares, if it has a variable's value and the
    /// cluster takes secrets in all fields. Taking the variable's name could rename the secret of
    /// a deployed service, and so restart it.
    pub(crate) fn unshared(&self, name: &str, owner: &str, text: &Text) -> Option<Value> {
        (text.has_variable_values() && self.tracker.has_secrets_in_all_fields())
            .then(|| self.store_text_as_secret(name, owner, text))
    }

    /// Stores a shell command, `exec 'word' 'word' …`, as a secret of `service`, and returns a
    /// reference to it. This hides a command line whose `words` contain private values.
    pub(crate) fn store_script(&self, name: &str, service: &str, words: &[Text]) -> Value {
        let mut script = "exec".to_owned();
        let mut uses = Vec::new();
        for word in words {
            script += " '";
            let mut copied_up_to = 0;

            // Record where each variable ends up after quoting, so that the cluster can replace its
            // value later.
            for variable_use in self.tracker.uses(word) {
                script += &escaped(&word.text[copied_up_to..variable_use.bytes.start]);
                let start = script.len();
                copied_up_to = variable_use.bytes.end;
                script += &escaped(&word.text[variable_use.bytes.clone()]);
                uses.push(VariableUse {
                    bytes: start..script.len(),
                    is_quoted: true,
                    ..variable_use
                });
            }
            script += &escaped(&word.text[copied_up_to..]);
            script += "'";
        }
        let secret = self.store(name, service, script.as_bytes());
        // Record the byte ranges, at which the cluster can write new values into this secret.
        self.record_ranges(&secret, uses);
        // Also record that the variables can be read from this secret. A teammate whose `.env`
        // lacks them can then deploy with the stored values.
        words
            .iter()
            .for_each(|word| self.record_secret_of_variables(word, &Place::PartOf(secret.clone())));
        json!({ "secret": secret })
    }

    fn record_ranges(&self, secret: &str, uses: Vec<VariableUse>) {
        if !uses.is_empty() {
            self.uses.borrow_mut().insert(secret.into(), uses);
        }
    }

    fn record_secret_of_variables(&self, text: &Text, place: &Place) {
        for part in &text.variable_parts {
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

    /// Like `keep`, for the content of `file` that the cluster already has in the secret `source`.
    pub(crate) fn keep_stored(&self, name: &str, owner: &str, file: &str, source: &str) -> Value {
        // The cluster replaces this text as it would replace the placeholder of a variable.
        let placeholder = format!("stored content of {file}");
        let secret = self.store(name, owner, placeholder.as_bytes());
        let kept = Some(KeptValue { secret: Some(source.into()), is_whole: true });
        let bytes = 0..placeholder.len();
        let used = VariableUse { name: file.into(), bytes, kept, ..VariableUse::default() };
        self.record_ranges(&secret, vec![used]);
        json!({ "secret": secret })
    }

    /// Returns a reference to an `external` secret, which the cluster has under its `name`, or else
    /// under its `key`.
    pub(crate) fn external(&self, key: &str, name: Option<String>) -> Value {
        // A name like `${STACK}-db` begins with a dash if its variable is unset.
        let name = name.as_deref().unwrap_or_default().trim_start_matches('-');
        if name.is_empty() || name == key {
            return json!({ "secret": key });
        }
        let name = secret_name(name);
        self.keys.borrow_mut().insert((name.clone(), key.to_owned()));
        json!({ "secret": name })
    }

    /// Stores `value` as a secret, and returns the secret's name. That is `STACK-NAME`, unless a
    /// different value already has this name; then `service` is added, and if necessary a number.
    fn store(&self, name: &str, service: &str, value: &[u8]) -> String {
        let mut values = self.values.borrow_mut();
        let mut unique_name = secret_name(&format!("{}-{name}", self.stack));
        let is_taken =
            |unique_name: &str| values.get(unique_name).is_some_and(|existing| existing != value);
        if is_taken(&unique_name) {
            unique_name = secret_name(&format!("{}-{service}-{name}", self.stack));
        }

        // Use a counter, because a digest would reveal something about the value.
        let mut count = values.len();
        while is_taken(&unique_name) {
            unique_name = secret_name(&format!("{}-{service}-{name}.{count}", self.stack));
            count += 1;
        }
        values.insert(unique_name.clone(), value.to_owned());
        unique_name
    }
}

impl Stack {
    /// Renames this stack's secrets whose names another stack has taken, and all references to
    /// them.
    ///
    /// A secret's name is `STACK-REST`, so both the stacks `shop` and `shop-api` can produce
    /// `shop-api-KEY`. For `shop`, the new name is `shop.api-KEY`. It cannot collide, because no
    /// stack's name contains a `.`.
    pub fn avoid_secrets(&mut self, is_taken: impl Fn(&str) -> bool) {
        let alternative_name = |name: &String| {
            let stack = &self.name;
            let rest = name.get(stack.len() + "-".len()..).unwrap_or(name);
            secret_name(&format!("{stack}.{rest}"))
        };
        let renamed: BTreeMap<String, String> = self
            .secrets
            .keys()
            .filter(|name| is_taken(name))
            .map(|name| (name.clone(), alternative_name(name)))
            .collect();
        let final_name = |name: &String| renamed.get(name).unwrap_or(name).clone();
        self.secrets = std::mem::take(&mut self.secrets)
            .into_iter()
            .map(|(name, value)| (final_name(&name), value))
            .collect();
        self.uses = std::mem::take(&mut self.uses)
            .into_iter()
            .map(|(name, uses)| (final_name(&name), uses))
            .collect();
        // Each variable names the secret that is, or contains, its value.
        for entry in &mut self.variables.entries {
            if let Place::Secret(name) | Place::PartOf(name) = &mut entry.place {
                *name = final_name(name);
            }
        }
        for name in self.variables.secret_files.values_mut().flat_map(|file| &mut file.secret) {
            *name = final_name(name);
        }
        self.each_secret(&mut |name| *name = final_name(name));
    }

    /// Adds a secret for each value that a login has replaced. No service uses these secrets. The
    /// cluster fills them from the secrets that have the values now.
    pub(crate) fn keep_replaced_values(&mut self, known: &Known) {
        for entry in &mut self.variables.entries {
            entry.replaced.retain(|value| !known.is_lost(value));
            for (number, value) in (1..).zip(&mut entry.replaced) {
                let Some(source) = value.secret().cloned() else { continue };
                let is_whole = matches!(value.place, Place::Secret(_));
                let kept = Some(KeptValue { secret: Some(source), is_whole });
                let name = value.name.clone();
                let secret = secret_name(&format!("{}-{name}.replaced-{number}", self.name));
                let used = VariableUse { name, bytes: 0..1, kept, ..VariableUse::default() };
                self.secrets.insert(secret.clone(), b"?".to_vec());
                self.uses.insert(secret.clone(), vec![used]);
                value.place = Place::Secret(secret);
            }
        }
    }

    /// Drops the secrets that no service refers to, for example because `environment` has
    /// overridden a line of an `env_file`. Then marks the secrets that the cluster is to generate.
    fn drop_unused_secrets(&mut self) {
        let mut used = BTreeSet::new();
        self.each_secret(&mut |name| _ = used.insert(name.clone()));
        self.secrets.retain(|name, _| used.contains(name));
        self.uses.retain(|name, _| used.contains(name));
        self.mark_generated_secrets();
    }

    /// Copies the length from `x-disco: { generate: LENGTH }` of each external secret into every
    /// reference to that secret, so that the cluster can generate its value. The length is
    /// validated later, with the service's other options. Warns about `x-disco` on a secret that is
    /// not external.
    fn mark_generated_secrets(&mut self) {
        let mut lengths = BTreeMap::new();
        for (name, secret) in self.document["secrets"].as_object().into_iter().flatten() {
            let Some(options) = secret.get("x-disco") else { continue };
            if secret["external"] == true || secret["external"].is_object() {
                let length = &options["generate"];
                let named = self.secret_keys.iter().find(|(_, key)| key == name);
                let name = named.map_or(name, |(named, _)| named);
                lengths.insert(name, length.as_i64().or_else(|| length.as_str()?.parse().ok()));
            } else {
                self.warnings.push(format!(
                    "{}: `x-disco` of the secret `{name}` has no effect without `external: true`",
                    self.file
                ));
            }
        }
        // `uses_below` visits each `{ secret: NAME }` that is nested in an option of a service.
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
        for description in self.descriptions.values_mut() {
            for section in ["labels", "env"] {
                description.get_mut(section).into_iter().for_each(|it| secrets_below(it, visit));
            }
        }
        self.volumes.values_mut().for_each(|options| secrets_below(options, visit));
    }

    /// Returns the secrets of labels and volumes. A deploy of only some services needs them all,
    /// because it stores the labels and the volumes' options of the whole stack.
    pub fn common_secrets(&self) -> BTreeSet<String> {
        let labels = self.descriptions.values().map(|description| &description["labels"]);
        secret_names(labels.chain(self.volumes.values()))
    }
}

/// Returns the names of the secrets that a service's `options` refer to.
pub fn secrets_of(options: &serde_json::Map<String, Value>) -> BTreeSet<String> {
    secret_names(options.values())
}

fn secret_names<'a>(options: impl Iterator<Item = &'a Value>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    options.for_each(|option| {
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

/// Calls `visit` for each reference to a secret, `{ secret: NAME }` with an optional `generate`,
/// inside the service option `value`. `value` itself never counts as a reference, because `env: {
/// secret: "a" }` sets a variable called `secret`.
fn uses_below(value: &mut Value, visit: &mut dyn FnMut(&mut serde_json::Map<String, Value>)) {
    let children: Vec<&mut Value> = match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => return,
    };
    for value in children {
        let expected_field_count = 1 + usize::from(value["generate"].is_number());
        let has_name = value["secret"].is_string();
        match value
            .as_object_mut()
            .filter(|fields| has_name && fields.len() == expected_field_count)
        {
            Some(fields) => visit(fields),
            None => uses_below(value, visit),
        }
    }
}

/// Converts `name` into a valid name for a secret. If it has to be changed or shortened, a digest
/// is appended to keep it unique.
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
