//! Turns a Compose file into declarations of services. Users do not have to adapt the file to Disco.
//!
//! `disco` reads the file; nodes get only the result. The services of one Compose file are called a stack. A stack `blog` with the service
//! `db` declares the service `blog-db`. The other services of the stack reach it under the name `db`.

mod env_file;
mod fields;
mod links;
mod load;
mod merge;
mod notes;
pub mod script;
mod secrets;
mod service;
mod variables;
mod yaml;

#[cfg(test)]
mod tests;

use disco_model::limits::NAME_BYTES_MAX;
use load::{Loader, ReadText, is_default};
use notes::Notes;
use secrets::Secrets;
use serde_json::{Map as Options, Value as Json, json};
use service::{Service, Shared, full_name};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};
use variables::Variables;
use yaml::{Entry, Map, Value};

/// What a Compose file declares.
#[derive(Clone, Debug, PartialEq)]
pub struct Stack {
    pub name: String,
    /// The path inside the project folder.
    pub file: String,
    /// Each service's name in the project, and its declaration in the form that `cluster.service` expects.
    pub services: Vec<(String, Options<String, Json>)>,
    /// The networks that other stacks can join.
    pub networks: links::SharedNetworks,
    /// Maps the name of each secret to its value. The declarations contain only the names of the secrets.
    pub secrets: BTreeMap<String, String>,
    /// The private values that builds need, by the names that `{ env: NAME }` has in the declarations. They stay on this machine.
    pub build_values: BTreeMap<String, String>,
    /// Warnings about the parts of the file that have no effect in Disco.
    pub warnings: Vec<String>,
    /// The protections that services ask for and Disco cannot give: the name of the service, and a message.
    pub unprotected: Vec<(String, String)>,
    /// The names of the variables whose values came from the environment of `disco`.
    pub shell_variables: BTreeSet<String>,
    /// The files outside of the project folder that were read, with all links followed. The caller of `read` fills this in.
    pub outside_files: BTreeSet<PathBuf>,
}

impl Stack {
    /// The volumes that belong to this stack alone: their names begin with the name of the stack.
    pub fn own_volumes(&self) -> impl Iterator<Item = &str> {
        let mounts = self.services.iter().filter_map(|(_, options)| options.get("volumes")?.as_array()).flatten();
        let sources = mounts.filter_map(|mount| mount.as_str()?.split(':').next());
        sources.filter(|source| source.strip_prefix(&*self.name).is_some_and(|rest| rest.starts_with('-')))
    }
}

/// Whether a module with this name is a Compose file.
pub fn is_compose(name: &str) -> bool {
    [".yaml", ".yml"].iter().any(|end| name.ends_with(end))
}

/// Reads the stack of a file. `project`: the absolute path of the project folder, to which `file` is relative. `environment`: the
/// environment variables of the `disco` process. `read` reads a text file.
///
/// # Errors
/// The file is invalid, or needs a feature that Disco does not have. The message names the file and line.
pub fn read(project: &Path, file: &str, environment: BTreeMap<String, String>, read: ReadText) -> Result<Stack, String> {
    let notes = Notes::default();
    let loader = Loader { project, read, notes: &notes };
    let path = project.join(file);
    let folder = path.parent().unwrap_or(project);
    let fallback = if is_default(&path) { folder.file_name() } else { path.file_stem() };
    let fallback = stack_name(&fallback.unwrap_or_default().to_string_lossy());
    let variables = loader.with_env(&Variables::of_shell(environment), &folder.join(".env"))?;
    // Compose sets this variable, and Compose files use it to build names.
    let variables = variables.or([("COMPOSE_PROJECT_NAME".to_owned(), fallback.clone())].into());
    let top = loader.stack(&path, &variables)?;
    let name = match top.get("name") {
        Some(node) => stack_name(&node.string()?),
        None => fallback,
    };
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(format!("{file}: the stack needs a `name` of 1 to {NAME_BYTES_MAX} letters and digits"));
    }
    check_sections(&top, file)?;
    let secrets = Secrets::new(&name);
    let services = match top.get("services").map(|node| &node.value) {
        Some(Value::Map(services)) if !services.0.is_empty() => services,
        _ => return Err(format!("{file}: it has no `services`")),
    };
    let started: Vec<&Entry> =
        services.0.iter().filter_map(|entry| is_active(entry, &variables, &notes).transpose()).collect::<Result<_, _>>()?;
    let active: Vec<String> = started.iter().map(|entry| entry.name.clone()).collect();
    let shared =
        Shared { project, stack: &name, top: &top, variables: &variables, read, active: &active, notes: &notes, secrets: &secrets };
    let mut declared = started.into_iter().map(|entry| service::declare(&shared, entry)).collect::<Result<Vec<Service>, _>>()?;
    let members: Vec<_> = declared.iter().map(|service| (service.name, &service.member)).collect();
    let full = |service: &str| full_name(&name, service);
    let (links, networks) = (links::between(&members, &full), links::shared(&members, &full));
    for (service, links) in declared.iter_mut().zip(links).filter(|(_, links)| !links.is_empty()) {
        service.options.insert("links".to_owned(), json!(links));
    }
    let unprotected = declared.iter().flat_map(|service| service.unprotected.iter().map(|why| (full(service.name), why.clone()))).collect();
    let build_values = declared.iter().flat_map(|service| service.build_values.clone()).collect();
    let services = declared.into_iter().map(|service| (full(service.name), service.options)).collect();
    let (shell_variables, outside_files) = (variables.used_of_shell(), BTreeSet::new());
    let (file, secrets, warnings) = (file.to_owned(), secrets.into_values(), notes.into_texts());
    let mut stack = Stack { name, file, services, networks, secrets, build_values, warnings, unprotected, shell_variables, outside_files };
    stack.drop_unused_secrets();
    Ok(stack)
}

/// Applies Compose's rule for project names: keeps letters (converted to lowercase), digits, `-` and `_`. Other characters are left out.
fn stack_name(name: &str) -> String {
    let plain = |c: &char| c.is_ascii_lowercase() || c.is_ascii_digit() || ['-', '_'].contains(c);
    let name: String = name.to_ascii_lowercase().chars().filter(plain).collect();
    name.trim_start_matches(['-', '_']).to_owned()
}

fn check_sections(top: &Map, file: &str) -> Result<(), String> {
    let known = ["version", "name", "services", "networks", "volumes", "secrets", "configs"];
    if let Some(entry) = top.0.iter().find(|entry| !known.contains(&entry.name.as_str()) && !entry.name.starts_with("x-")) {
        let why = if entry.name == "models" { "there are no language models" } else { "a Compose file has no such field" };
        return Err(entry.place.error(format!("`{}` is not supported: {why}", entry.name)));
    }
    match top.get("services") {
        Some(_) => Ok(()),
        None => Err(format!("{file}: it has no `services`")),
    }
}

/// Returns the service if it should be started, which means that it has no profiles or that one of its profiles is active.
fn is_active<'a>(entry: &'a Entry, variables: &Variables, notes: &Notes) -> Result<Option<&'a Entry>, String> {
    let Value::Map(fields) = &entry.value.value else { return Ok(Some(entry)) };
    let profiles = fields.get("profiles").map_or(Ok(Vec::new()), |node| node.strings())?;
    let active: Vec<&str> = variables.get("COMPOSE_PROFILES").unwrap_or_default().split(',').map(str::trim).collect();
    if profiles.is_empty() || profiles.iter().any(|profile| active.contains(&"*") || active.contains(&profile.as_str())) {
        return Ok(Some(entry));
    }
    let why = format!("`{}` is left out: start it with COMPOSE_PROFILES={} in .env", entry.name, profiles[0]);
    notes.warn(&entry.place, why);
    Ok(None)
}
