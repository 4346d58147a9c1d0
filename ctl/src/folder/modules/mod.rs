//! Collects the modules of a cluster's script: cluster.js, and the modules and Compose files that
//! it imports.
//!
//! Only these files, and the files that services refer to, are sent to the cluster. All other files
//! in the folder stay on this machine. Errors, such as a missing file or oversized modules, are
//! found here, before anything is sent.

mod choice;
mod draft;
mod environment;
mod globals;
mod images;
pub mod imports;
mod project;
pub mod sources;
mod stacks;
pub mod staging;
mod syntax;
mod unlike_node;

pub use draft::{BuildFlags, Draft};
pub use project::project;
pub(super) use stacks::script_for;
pub use stacks::{
    folder_name, is_imported, is_named_only_by_shell, stack, stack_name_in, stacks_of,
};

use crate::{
    folder::{context::Context, guard},
    terminal::{message::Failure, out::Out, text::plain},
};
use disco_compose::{
    Stack, is_compose,
    read_options::{CommandOverrides, ReadOptions},
    stored::{Findings, Known, Obstacle},
};
use disco_model::{
    base::{
        codec,
        limits::{SCRIPT_MODULES_MAX, SCRIPT_SOURCE_BYTES_MAX},
    },
    projects::{
        scope::VersionScope,
        variables::{Composition, KeptValue, VariableUse},
    },
};
use disco_script::{CALLERS_ENV, LOCAL_RUN, is_built_in, read_file, resolve};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    env,
    ffi::OsString,
    path::{Path, PathBuf},
};

/// The entry module of a cluster's script.
pub const ENTRY: &str = "cluster.js";
/// In a deploy from git (`cluster.deploy`), these environment variables hold the texts of
/// cluster.js and `.env`. They are not written into the checkout, where a build could copy them
/// into an image.
pub const ENTRY_VARIABLE: &str = "DISCO_DEPLOY_SCRIPT";
pub const ENV_FILE_VARIABLE: &str = "DISCO_DEPLOY_ENV_FILE";
/// Lists the environment variables to store as secrets too. This is for previews, for which nobody
/// runs `disco secret set`.
pub const SECRETS_VARIABLE: &str = "DISCO_DEPLOY_SECRETS";
/// The hint for a service that asks for a security setting that Disco cannot enforce.
pub const DO_WITHOUT: &str =
    "if the service can do without this protection, take it out of the Compose file";
/// Size limit for a Compose file, and for each file that it names.
const COMPOSE_BYTES_MAX: u64 = 1024 * 1024;
/// If the modules are too large, the error names this many of the largest ones.
const NAMED: usize = 3;

/// A project's configuration as read from its folder: cluster.js, the modules that it imports, and
/// the stacks of its Compose files.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Modules {
    /// The source text of each module. The key is the module's path inside the folder, or its
    /// built-in name (`disco/env`). A Compose file is converted to a JavaScript module that
    /// describes the file's services.
    pub texts: BTreeMap<String, String>,
    /// The secrets that the Compose files need. Maps the name of each secret to its value.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Maps the name of each of these secrets to the name of its stack.
    pub secret_owners: BTreeMap<String, String>,
    /// For each secret, the byte ranges in its value that came from variables.
    uses: BTreeMap<String, Vec<VariableUse>>,
    pub variables: Findings,
    /// What was known about the variables when the Compose files were read: those that the cluster
    /// stores, this folder's record of its last deploy, and the command's flags.
    pub known: Known,
    /// The names of the variables whose values came from the environment of `disco`, for a Compose
    /// file or for `disco/env`.
    pub shell_variables: BTreeSet<String>,
    /// The values from variables that builds need, which may be confidential.
    pub build_values: BTreeMap<String, String>,
    /// For each mounted path of the project folder, the Compose file and line that mounts it.
    pub mounts: BTreeMap<String, String>,
    /// The files outside of the project folder that were read for the Compose files.
    pub outside_files: BTreeSet<PathBuf>,
    /// Warnings about the parts of the Compose files that have no effect.
    warnings: Vec<String>,
    /// The security settings that Disco cannot enforce, each as a service's name and a message.
    pub unprotected: Vec<(String, String)>,
    /// Whether a Compose file is among the modules.
    pub has_stacks: bool,
    pub stacks: Vec<Stack>,
    /// The original Compose files, which `disco project fetch` needs in addition to `texts`.
    pub sources: sources::Sources,
    /// The deploy settings that come from the Compose files, such as pull policies. A `Draft`
    /// starts with these, and adds the command's own.
    pub file_scope: VersionScope,
    /// The dependencies of each service that the Compose files start.
    pub needs: BTreeMap<String, choice::ServiceDependencies>,
    /// Whether a service has a `restart` policy with which Docker would start it at boot.
    pub restarts: bool,
    /// Maps the name of each service of the Compose files, whatever its profile, to the name of its
    /// stack.
    pub stack_services: BTreeMap<String, String>,
    /// The Compose volumes that have neither `external` nor `name`, and so belong to one stack.
    pub private_volumes: Vec<String>,
}

impl Modules {
    /// Whether the project folder has a cluster.js.
    pub fn are_there(context: &Context) -> bool {
        context.folder.join(ENTRY).symlink_metadata().is_ok()
    }

    /// The files of `configs` and `secrets` in the Compose files, once for each use.
    pub fn mounted_files(&self) -> impl Iterator<Item = &disco_compose::MountedFile> {
        self.stacks.iter().flat_map(|stack| &stack.mounted_files)
    }

    /// Reads the modules from the folder, without the variables that the cluster has stored. For a
    /// plan or an apply, use `cluster::variables::modules` instead.
    ///
    /// # Errors
    /// There is no cluster.js, an imported file is missing, hidden or outside of the folder, or the
    /// modules are too many or too large.
    pub fn collect(context: &Context) -> Result<Modules, Failure> {
        Modules::collect_with(context, &Known::default())
    }

    /// Reads the modules only for the names of services and volumes. Works in a checkout without
    /// `.env`.
    pub fn outline(context: &Context) -> Result<Modules, Failure> {
        Modules::collect_with(context, &Known { is_outline: true, ..Known::default() })
    }

    /// Like [`Modules::collect`], but reads the Compose files with `known`: the variables that the
    /// cluster has stored, and what this folder has applied before.
    pub fn collect_with(context: &Context, known: &Known) -> Result<Modules, Failure> {
        let modules = Modules::read(context, known, false)?;

        // If one stack runs Traefik, that changes how the others are read, so read them again.
        if modules.stacks.len() > 1 && modules.stacks.iter().any(|stack| stack.runs_traefik) {
            Modules::read(context, known, true)
        } else {
            Ok(modules)
        }
    }

    /// Reads cluster.js and everything that it imports, and converts each imported Compose file to
    /// a JavaScript module. `known` supplies the variables that the cluster has stored.
    /// `has_traefik` says that one of the project's stacks runs Traefik.
    fn read(context: &Context, known: &Known, has_traefik: bool) -> Result<Modules, Failure> {
        // A script that is generated for Compose's flags, or passed by a deploy from git, replaces
        // the file cluster.js.
        let given_script = context
            .call
            .script(&project(context).unwrap_or_default())
            .map_or_else(|| env::var(ENTRY_VARIABLE), Ok);

        let adjustments = command_overrides(context, known, has_traefik)?;

        let text = entry_script(context, given_script.ok())?;
        let mut modules = BTreeMap::from([(ENTRY.to_owned(), text)]);
        let mut collected = Modules { known: known.clone(), ..Modules::default() };

        collected.add_secrets_from_environment();

        // Follow the imports breadth-first. Each Compose file becomes a generated module.
        let mut volumes = BTreeMap::new();
        let mut options_by_stack = BTreeMap::new();
        let mut pending = VecDeque::from([ENTRY.to_owned()]);
        while let Some(importer) = pending.pop_front() {
            check(&modules)?;
            let unparsed = |reason| {
                Failure::negative(format!("cannot send {ENTRY}"))
                    .because(format!("{importer}: {reason}"))
            };
            collected.warnings.extend(warnings(&importer, &modules[&importer]));
            for import in imports::imports(&modules[&importer]).map_err(unparsed)? {
                let refuse = |reason: String| invalid_import(&importer, &import, reason);
                if is_built_in(&import.specifier) {
                    disco_script::check_names(&import.specifier, import.names.as_deref())
                        .map_err(refuse)?;
                    continue;
                }
                let name = resolve(&import.specifier, Some(Path::new(&importer)))
                    .map_err(|reason| refuse(reason.into()))?;
                if name == CALLERS_ENV {
                    environment::add(&mut modules, &importer, &import, |name| env::var(name).ok())?;
                    for name in import.names.into_iter().flatten() {
                        collected.variables.unreached.insert((name.clone(), Obstacle::NoSecret));
                        collected.shell_variables.insert(name);
                    }
                    continue;
                }

                let is_data = import.is_data();
                let is_stack = options_by_stack.contains_key(&name);
                if is_compose(&name) && modules.contains_key(&name) && is_data == is_stack {
                    return Err(refuse(format!(
                        "{name} cannot be imported both as a stack and as text"
                    )));
                }
                if is_compose(&name) && !is_data {
                    let options = ReadOptions::of_attributes(&import.attributes).map_err(refuse)?;
                    match options_by_stack.insert(name.clone(), options.clone()) {
                        Some(earlier) if earlier == options => continue,
                        Some(_) => {
                            return Err(refuse(format!(
                                "another import of {name} has different attributes, but a file \
                                 can define only one stack"
                            )));
                        }
                        None => {}
                    }

                    let (file, options) = file_to_read(context, &name, options);
                    if !context.folder.join(file).exists() {
                        return Err(refuse(format!("cannot read {file}: there is no such file")));
                    }

                    let adjusted =
                        ReadOptions { adjustments: adjustments.clone(), ..options.clone() };
                    let stack = stack_with_site(context, file, adjusted)?;
                    stacks::claim(&mut volumes, &stack)?;
                    collected.sources.add(context, &stack, &options);
                    modules.insert(name, collected.add_stack(stack));
                } else if !modules.contains_key(&name) {
                    if is_hidden(&name) {
                        return Err(refuse(format!(
                            "{name} is hidden, and hidden files are not sent"
                        )));
                    }
                    modules.insert(name.clone(), module(context, &name).map_err(refuse)?);
                    if !is_data {
                        pending.push_back(name);
                    }
                }
                check(&modules)?;
            }
        }

        check(&modules)?;
        if context.is_local_run {
            modules.insert(LOCAL_RUN.to_owned(), String::new());
        }
        collected.sources.add_flags(context);
        collected.add_pull_policies();
        collected.add_environment(context);
        Ok(Modules { texts: modules, ..collected })
    }

    /// Adds the secrets that are passed as environment variables. `SECRETS_VARIABLE` lists their
    /// names.
    fn add_secrets_from_environment(&mut self) {
        for name in env::var(SECRETS_VARIABLE).unwrap_or_default().split_whitespace() {
            let Some(value) = env::var(name).ok().filter(|value| !value.is_empty()) else {
                continue;
            };
            let used =
                VariableUse { name: name.into(), bytes: 0..value.len(), ..VariableUse::default() };
            self.uses.insert(name.into(), vec![used]);
            self.secrets.insert(name.into(), value.into());
            self.secret_owners.insert(name.into(), "preview".into());
        }
    }

    /// Adds a Compose stack's services, secrets, variables and warnings to this collection. Returns
    /// the text of the JavaScript module that stands for the stack.
    fn add_stack(&mut self, mut stack: Stack) -> String {
        // If another stack already has a secret of the same name, rename this stack's secret.
        stack.avoid_secrets(|name| self.secrets.contains_key(name));
        let text = disco_compose::script::module(&stack);
        self.stacks.push(stack.clone());
        // Record what each service needs, such as other services and secrets.
        self.needs.extend(stack.services.iter().map(|(name, options)| {
            (
                name.clone(),
                choice::ServiceDependencies::of(options, disco_compose::secrets_of(options)),
            )
        }));
        // These settings are sent to the cluster along with the modules. `descriptions` has what
        // the Docker API reports about each service, such as its labels.
        let deploy_settings = &mut self.file_scope;
        deploy_settings.networks.extend(stack.shared_networks);
        for volume in stack.named_volumes {
            deploy_settings.volumes.extend(volume.is_shared.then(|| volume.name.clone()));
            deploy_settings
                .external_volumes
                .extend(volume.is_external.then(|| volume.name.clone()));
            deploy_settings.private_volumes.extend(volume.key.map(|key| (volume.name, key)));
        }
        let descriptions = stack.descriptions.into_iter();
        deploy_settings.descriptions.extend(descriptions.map(|(name, it)| (name, it.to_string())));
        deploy_settings.secret_keys.extend(stack.secret_keys);
        // Whether any service has a `restart` policy with which Docker would start it at boot.
        self.restarts |= stack.restarts;
        // Map each service to its stack, including the services of inactive Compose profiles.
        let active = stack.services.into_iter().map(|(service, _)| service);
        let services = stack.inactive.into_iter().chain(active);
        self.stack_services.extend(services.map(|service| (service, stack.name.clone())));
        self.secret_owners
            .extend(stack.secrets.keys().map(|secret| (secret.clone(), stack.name.clone())));
        self.secrets.extend(stack.secrets);
        // For each secret, which parts of its value came from which variables.
        self.uses.extend(stack.uses);
        self.variables.add(stack.variables);
        self.build_values.extend(stack.build_values);
        self.mounts.extend(stack.mounts);
        self.shell_variables.extend(stack.shell_variables);
        // The files that were read from outside the project folder.
        self.outside_files.extend(stack.outside_files);
        self.warnings.extend(stack.warnings);
        // The security options that services ask for and Disco cannot provide.
        self.unprotected.extend(stack.unprotected);
        self.has_stacks = true;

        self.private_volumes.extend(stack.private_volumes);
        text
    }

    /// Prints the warnings about the parts of the Compose files that have no effect.
    pub fn warn(&self, out: Out) {
        self.warnings.iter().for_each(|warning| out.say(format!("warning: {}", plain(warning))));
        if self.sources.packed().is_none() {
            out.say(
                "warning: the Compose files are too large for the cluster to keep, so `disco \
                 project fetch` cannot bring them back",
            );
        }
    }

    /// A digest of the names and source texts, which identifies this set of modules.
    pub fn digest(&self) -> String {
        let mut bytes = Vec::new();
        for (name, text) in &self.texts {
            for part in [name, text] {
                bytes.extend_from_slice(&(part.len() as u64).to_le_bytes());
                bytes.extend_from_slice(part.as_bytes());
            }
        }
        hex::encode(disco_pki::sha256(&bytes))
    }

    /// Names the modules in a message, like `cluster.js and 2 more`.
    pub fn summary(&self) -> String {
        match self.texts.keys().filter(|name| *name != LOCAL_RUN).count() {
            0 | 1 => ENTRY.to_owned(),
            many => format!("{ENTRY} and {} more", many - 1),
        }
    }

    /// Adds the secret `name` of `stack` with the value that the cluster has for it.
    pub fn keep_stored_secret(&mut self, name: &str, stack: &str) {
        // The cluster replaces the one byte as it would replace the placeholder of a variable.
        let kept = Some(KeptValue { secret: Some(name.into()), is_whole: true });
        let used = VariableUse { name: name.into(), bytes: 0..1, kept, ..VariableUse::default() };
        self.uses.insert(name.into(), vec![used]);
        self.secrets.insert(name.into(), b"?".to_vec());
        self.secret_owners.insert(name.into(), stack.into());
    }

    /// Encodes the positions of the variables within a secret, for a request.
    pub fn composition(&self, secret: &str) -> Option<Vec<u8>> {
        let mut uses = self.uses.get(secret)?.clone();
        for used in &mut uses {
            used.replaced_ms = self.known.replaced_ms(&self.variables, &used.name);
        }
        Some(codec::encode(&Composition { uses, frame: 0 }))
    }
}

/// Reads a JavaScript module.
fn module(context: &Context, name: &str) -> Result<String, String> {
    let text = read_file(&context.folder, name)?;
    guard::outside(&context.folder, &context.folder.join(name))
        .map_err(|error| format!("cannot read {name}: {error}"))?;
    Ok(text)
}

/// The value that `${NAME}` has in the folder's Compose files.
///
/// # Errors
/// A file with variables is invalid.
pub fn variable(context: &Context, name: &str) -> Result<Option<String>, Failure> {
    let script = read_file(&context.folder, ENTRY).unwrap_or_default();
    let replaced =
        context.call.replacement.clone().map(|replacement| (replacement.file, replacement.reading));
    let (file, options) =
        replaced.or_else(|| stacks_of(&script).into_iter().next()).unwrap_or_default();
    let folder = context.folder.join(Path::new(&file).parent().unwrap_or(Path::new("")));
    let files: Vec<_> = options.env_files.iter().map(|file| context.folder.join(file)).collect();
    variable_in(&folder, &files, name)
}

/// Like `variable`, but reads the env `files`, or the `.env` in `folder` if there are none.
pub(super) fn variable_in(
    folder: &Path,
    files: &[PathBuf],
    name: &str,
) -> Result<Option<String>, Failure> {
    let found = with_files(folder, name, |environment, read| {
        disco_compose::variable(folder, files, name, environment, read)
    });
    Ok(found?.0)
}

/// Returns the script at which reading starts: the `given` one, or else the folder's cluster.js.
fn entry_script(context: &Context, given: Option<String>) -> Result<String, Failure> {
    if let Some(script) = given {
        return Ok(script);
    }
    if !Modules::are_there(context) {
        let message = format!("there is no {ENTRY} in {}", context.folder.display());
        return Err(Failure::negative(message).hint(
            "`disco init` writes the files of a new project; use `--dir` for another folder",
        ));
    }
    module(context, ENTRY)
        .map_err(|reason| Failure::negative(format!("cannot send {ENTRY}")).because(reason))
}

/// Returns the error for an `import` in the module `importer`.
fn invalid_import(importer: &str, import: &imports::Import, reason: String) -> Failure {
    Failure::negative(format!("cannot send {ENTRY}: {importer} has an invalid import"))
        .because(format!("{importer}:{}: import of \"{}\"", import.line, import.specifier))
        .because(reason)
}

/// Returns the settings that this command applies to each Compose file as it reads it, such as the
/// active profiles and extra build arguments. `known` has what is known about the variables of the
/// deployed version.
fn command_overrides(
    context: &Context,
    known: &Known,
    has_traefik: bool,
) -> Result<CommandOverrides, Failure> {
    let mut adjustments = context.call.flags.adjustments.clone();
    *adjustments.known = known.clone();
    // Whether the user has passed `--env-file`.
    adjustments.has_typed_env_files = !context.call.flags.env_files.is_empty();
    adjustments.has_traefik = has_traefik;
    adjustments.is_on_machine = context.uses_shared_node();
    // In an automatic deploy from git, the cluster passes build arguments in the environment.
    adjustments.build_args = staging::build_args();
    // Add each service's own build arguments, as if from an override file.
    for (service, arguments) in context.build_arguments(&project(context).unwrap_or_default())? {
        adjustments
            .overrides
            .push((service, serde_json::json!({ "build": { "args": arguments } })));
    }
    Ok(adjustments)
}

/// Returns the Compose file to read for the import `name`, and the options for reading it.
/// Compose's flags, like `-f`, may replace both.
fn file_to_read<'a>(
    context: &'a Context,
    name: &'a str,
    imported_options: ReadOptions,
) -> (&'a str, ReadOptions) {
    // `replacement` says which import the flags replace, and with which file and options.
    let (file, mut options) = match &context.call.replacement {
        Some(chosen) if chosen.import == name => (chosen.file.as_str(), chosen.reading.clone()),
        _ => (name, imported_options),
    };
    // `disco --local` runs a server's project on this machine, for development. Keep its ports off
    // the network, and merge `compose.override.yaml` even if the server's import skips that file.
    if context.is_local_run {
        options.binds_ports_to_localhost = true;
        options.skips_override = false;
    }
    (file, options)
}

/// Reads the Compose `file`. A deploy from git may have to publish one of its services under a
/// domain. Which one is known only after reading the file, so it is then read a second time.
fn stack_with_site(
    context: &Context,
    file: &str,
    mut options: ReadOptions,
) -> Result<Stack, Failure> {
    let as_written = stack(context, file, &options)?;
    let Some(site) = staging::site_override(&as_written)? else { return Ok(as_written) };
    options.adjustments.overrides.push(site);
    stack(context, file, &options)
}

/// Whether the file `name`, or a folder on its path, begins with a dot.
fn is_hidden(name: &str) -> bool {
    Path::new(name).components().any(|part| part.as_os_str().to_string_lossy().starts_with('.'))
}

/// Calls `work`, which parses the Compose file or Dockerfile `name`, with the process's environment
/// and a function for reading files. That function refuses a cluster's keys and oversized files.
/// Returns the result of `work`, and the files that it has read from outside the project's
/// `folder`.
///
/// In an automatic deploy from git, the cluster passes the content of `.env` in an environment
/// variable. The function for reading files returns that content if the checkout has no `.env`.
fn with_files<T>(
    folder: &Path,
    name: &str,
    work: impl FnOnce(BTreeMap<String, String>, disco_compose::ReadFile) -> Result<T, String>,
) -> Result<(T, BTreeSet<PathBuf>), Failure> {
    let outside_files = RefCell::new(BTreeSet::new());
    let read = |path: &Path| {
        let deploy_env =
            if path.ends_with(".env") { env::var(ENV_FILE_VARIABLE).ok() } else { None };
        if let Some(text) = &deploy_env
            && !path.exists()
        {
            return Ok(text.clone().into_bytes());
        }
        let (mut bytes, outside) = guard::read(folder, path, COMPOSE_BYTES_MAX)?;

        // The checkout has a `.env` of its own. For a project that is only a Dockerfile, append the
        // cluster's content to it, because that is the only way to give the service variables.
        if let Some(text) = deploy_env
            && disco_compose::is_dockerfile(name)
        {
            bytes.extend(format!("\n{text}").bytes());
        }
        outside_files.borrow_mut().extend(outside);
        Ok(bytes)
    };
    let variable = |(name, value): (OsString, OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    let environment = env::vars_os().filter_map(variable).collect();
    let result = work(environment, &read)
        .map_err(|reason| Failure::negative(format!("cannot use {name}")).because(reason))?;
    Ok((result, outside_files.into_inner()))
}

/// Returns the lint warnings for a module. Returns none after a syntax error, which is reported
/// when the module runs.
fn warnings(file: &str, source: &str) -> Vec<String> {
    let found = syntax::parse(source, |module, interner| {
        let mut found = globals::warnings(file, source, module, interner);
        found.extend(unlike_node::warnings(file, module));
        found
    });
    found.unwrap_or_default()
}

/// Checks the number and size of the modules. The cluster enforces the same limits, but here the
/// error can name the largest files.
fn check(modules: &BTreeMap<String, String>) -> Result<(), Failure> {
    if modules.len() > SCRIPT_MODULES_MAX {
        return Err(Failure::negative(format!("{ENTRY} imports too much"))
            .because(format!("with its imports, it has more than {SCRIPT_MODULES_MAX} modules")));
    }
    let bytes: usize = modules.iter().map(|(name, text)| name.len() + text.len()).sum();
    if bytes <= SCRIPT_SOURCE_BYTES_MAX {
        return Ok(());
    }
    let mut sizes: Vec<(usize, &str)> =
        modules.iter().map(|(name, text)| (text.len(), name.as_str())).collect();
    sizes.sort_by_key(|(size, _)| usize::MAX - size);
    let largest: Vec<String> =
        sizes.iter().take(NAMED).map(|(size, name)| format!("{name} {size}")).collect();
    Err(Failure::negative(format!(
        "{ENTRY} and its imports have {bytes} bytes, but at most {SCRIPT_SOURCE_BYTES_MAX} are \
         allowed"
    ))
    .because(format!("the largest are, in bytes: {}", largest.join(", ")))
    .hint("store data for scripts in keys instead: `disco kv set`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::GlobalFlags;
    use std::fs;

    /// A folder with these files: names and texts.
    fn folder(files: &[(&str, &str)]) -> (tempfile::TempDir, Context) {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let context = Context::new(&GlobalFlags {
            dir: Some(dir.path().to_owned()),
            ..GlobalFlags::default()
        })
        .unwrap();
        (dir, context)
    }

    #[test]
    fn only_what_cluster_js_reaches_is_taken() {
        let (_dir, context) = folder(&[
            ("cluster.js", "import { web } from './lib/web.js';\nimport { Cluster } from 'disco';"),
            ("lib/web.js", "import '../names.js'; import '../cluster.js';"),
            ("names.js", "export const n = 1;"),
            ("client.js", "import './secret.js'"),
            ("secret.js", "export const password = 'x'"),
        ]);
        let modules = Modules::collect(&context).unwrap();
        assert_eq!(
            modules.texts.keys().collect::<Vec<_>>(),
            ["cluster.js", "lib/web.js", "names.js"]
        );
        assert_eq!(
            (modules.summary().as_str(), modules.digest().len()),
            ("cluster.js and 2 more", 64)
        );
    }

    #[test]
    fn two_stacks_cannot_have_one_volume_by_accident() {
        let stack = |name: &str, volume: &str, more: &str| {
            format!(
                "name: {name}\nservices: {{ db: {{ image: db, volumes: ['{volume}:/data'] }} \
                 }}\nvolumes: {{ {volume}: {more} }}"
            )
        };
        let import = "import a from './a.yaml'; import b from './b.yaml';";
        let blog = stack("blog", "staging-db", "{}");
        let collect = |other: &str| {
            Modules::collect(
                &folder(&[("cluster.js", import), ("a.yaml", &blog), ("b.yaml", other)]).1,
            )
            .map(drop)
        };
        let why = collect(&stack("blog-staging", "db", "{}"))
            .expect_err("both volumes are called blog-staging-db")
            .in_one_line();
        assert!(
            why.contains("cannot use b.yaml: a.yaml has a volume `blog-staging-db` too"),
            "{why}"
        );
        collect(&stack("shop", "db", "{ external: true, name: blog-staging-db }"))
            .expect("this stack shares the volume on purpose");
    }

    #[test]
    fn two_stacks_never_get_one_secret() {
        let (_dir, context) = folder(&[
            (
                "cluster.js",
                "import a from './shop-api.yaml'; import b from './shop.yaml'; import { PATH } \
                 from 'disco/env';",
            ),
            (
                "shop.yaml",
                "services: { api: { image: a, environment: { URL: 'db:${WORD}', FROM: \
                 $CARGO_MANIFEST_DIR } } }",
            ),
            ("shop-api.yaml", "services: { web: { image: a, env_file: api.env } }"),
            (".env", "WORD=own"),
            ("api.env", "URL=other"),
        ]);
        let modules = Modules::collect(&context).unwrap();
        let secret = |name: &str| {
            (str::from_utf8(&modules.secrets[name]).unwrap(), modules.secret_owners[name].as_str())
        };
        assert_eq!(
            [secret("shop-api-URL"), secret("shop.api-URL")],
            [("other", "shop-api"), ("db:own", "shop")]
        );
        assert!(
            modules.texts["shop.yaml"].contains("URL: secret(\"shop.api-URL\")"),
            "{}",
            modules.texts["shop.yaml"]
        );
        assert_eq!(Vec::from_iter(modules.shell_variables), ["CARGO_MANIFEST_DIR", "PATH"]);
    }

    #[test]
    fn no_field_reads_the_keys_and_each_names_a_file_outside() {
        let (dir, _) = folder(&[
            ("app/keys/admin.key", "A=1"),
            ("shared", "{}"),
            ("shared.env", "A=1"),
            ("app/.env/python", ""),
        ]);
        let app = dir.path().join("app");
        let context =
            Context::new(&GlobalFlags { dir: Some(app.clone()), ..GlobalFlags::default() })
                .unwrap();
        for (link, target) in [(".disco", "keys"), ("key.js", "keys/admin.key")] {
            std::os::unix::fs::symlink(target, app.join(link)).unwrap();
        }
        let table = [
            ("env_file: PATH", "", "", "shared.env"),
            ("secrets: [s]", "secrets: { s: { file: PATH } }", "", "shared"),
            ("configs: [c]", "configs: { c: { file: PATH } }", "", "shared"),
            ("", "include: [PATH]", "", "shared"),
            ("", "", "with { merge: 'PATH' }", "shared"),
            ("", "", "with { env_file: 'PATH' }", "shared.env"),
        ];
        for (field, top, attributes, outside) in table {
            let collect = |path: &str| {
                fs::write(
                    app.join("s.yaml"),
                    format!("services: {{ a: {{ image: a, {field} }} }}\n{top}")
                        .replace("PATH", path),
                )
                .unwrap();
                fs::write(
                    app.join(ENTRY),
                    format!("import s from './s.yaml' {attributes};").replace("PATH", path),
                )
                .unwrap();
                Modules::collect(&context).map_err(|failure| failure.in_one_line())
            };
            let named = collect(&format!("../{outside}")).unwrap().outside_files;
            assert_eq!(Vec::from_iter(named), [dir.path().canonicalize().unwrap().join(outside)]);
            for (path, why) in [
                (".disco/admin.key", "holds the keys"),
                ("keys/admin.key", "holds the keys"),
                ("/dev/zero", "not a file"),
            ] {
                assert!(
                    collect(path).is_err_and(|error| error.contains(why)),
                    "{field}{top}{attributes}: {path}"
                );
            }
        }
        fs::write(app.join(ENTRY), "import './key.js'").unwrap();
        assert!(
            Modules::collect(&context)
                .is_err_and(|failure| failure.in_one_line().contains("holds the keys"))
        );
    }

    #[test]
    fn an_invalid_import_is_reported_with_its_line() {
        let table = [
            (
                "\nimport './lib/a.js'",
                "cluster.js:2: import of \"./lib/a.js\": cannot read lib/a.js: there is no such \
                 file",
            ),
            (
                "import '../a.js'",
                "cluster.js:1: import of \"../a.js\": cluster.js cannot import \"../a.js\": it is \
                 outside the script's folder",
            ),
            (
                "import 'lodash'",
                "cluster.js:1: import of \"lodash\": cluster.js cannot import \"lodash\": a \
                 module is",
            ),
            (
                "import './.disco/x.js'",
                "cluster.js:1: import of \"./.disco/x.js\": .disco/x.js is hidden, and hidden \
                 files are not sent",
            ),
            (
                "import './lib'",
                "cluster.js:1: import of \"./lib\": cannot read lib: it is not a file",
            ),
        ];
        for (source, why) in table {
            let (_dir, context) =
                folder(&[("cluster.js", source), (".disco/x.js", ""), ("lib/other.js", "")]);
            let failure = Modules::collect(&context).expect_err(source);
            let expected =
                format!("cannot send cluster.js: cluster.js has an invalid import: {why}");
            assert!(failure.in_one_line().starts_with(&expected), "{}", failure.in_one_line());
        }
        let (_dir, context) = folder(&[]);
        assert!(
            Modules::collect(&context)
                .expect_err("a missing file is an error")
                .what()
                .starts_with("there is no cluster.js in /")
        );
    }

    #[test]
    fn modules_over_the_size_limit_are_refused_with_the_largest_ones() {
        let large = "x".repeat(SCRIPT_SOURCE_BYTES_MAX);
        let (_dir, context) = folder(&[
            ("cluster.js", "import './large.js'; import './small.js'"),
            ("large.js", &large),
            ("small.js", ""),
        ]);
        let failure = Modules::collect(&context).expect_err("a large folder is refused");
        let line = failure.in_one_line();
        assert!(
            line.contains(
                "at most 4194304 are allowed: the largest are, in bytes: large.js 4194304, \
                 cluster.js 40"
            ),
            "{line}"
        );

        let many: String =
            (0..SCRIPT_MODULES_MAX).map(|n| format!("import './m{n}.js';\n")).collect();
        let names: Vec<String> = (0..SCRIPT_MODULES_MAX).map(|n| format!("m{n}.js")).collect();
        let mut files: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
        files.push(("cluster.js", &many));
        let (_dir, context) = folder(&files);
        let failure = Modules::collect(&context).expect_err("too many files are refused");
        assert_eq!(
            failure.in_one_line(),
            "cluster.js imports too much: with its imports, it has more than 1024 modules"
        );
    }

    #[test]
    fn a_digest_changes_with_every_name_and_text() {
        let of = |files: &[(&str, &str)]| {
            let texts =
                files.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
            Modules { texts, ..Modules::default() }.digest()
        };
        let digests =
            [of(&[("a", "b")]), of(&[("ab", "")]), of(&[("a", "c")]), of(&[("a", ""), ("b", "")])];
        assert!((1..digests.len()).all(|i| !digests[..i].contains(&digests[i])));
        assert_eq!(digests[0], of(&[("a", "b")]));
    }
}
