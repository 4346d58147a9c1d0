//! Turns an unchanged Compose file into declarations of Disco services. `disco` reads the file;
//! nodes get only the result.
//!
//! The services of one Compose file are called a *stack*. A project's script, cluster.js, selects
//! its stacks by importing their files: `import blog from "./compose.yaml" with { name: "blog" }`.

#![warn(unreachable_pub)]

mod budget;
pub mod config;
mod dockerfile;
mod env_file;
mod fields;
mod files;
mod indent;
mod load;
mod merge;
mod migrations;
mod names;
mod notes;
mod overrides;
pub mod read_options;
mod scalar;
pub mod script;
mod secrets;
mod service;
mod side_services;
pub mod stored;
mod traefik;
mod variables;
mod yaml;

#[cfg(test)]
mod tests;

pub use dockerfile::{
    DOCKERFILE_SERVICE, images_of_dockerfile, instructions, is_dockerfile, steps_of_dockerfile,
    syntax as dockerfile_syntax,
};
pub use env_file::{is_copy_of_stored, read_env_file};
pub use files::ReadFile;
pub use load::{DEFAULTS, OVERRIDES, is_override, plain_path};
pub use secrets::secrets_of;
pub use service::{
    AnonymousVolume, MountedFile, NamedVolume, ServiceImage, WatchRule, full_name, mounts_of,
    restore_private_texts,
};
pub use stored::PROJECT_NAME;

use budget::{SizeBudget, VALUE_BYTES};
use disco_model::base::limits::{NAME_BYTES_MAX, SERVICES_MAX};
use disco_model::projects::variables::VariableUse;
use files::Files;
use load::Loader;
use names::Names;
use notes::Warnings;
use read_options::{Naming, ReadOptions};
use secrets::Secrets;
use serde_json::{Map as Options, Value as Json};
use service::{Service, StackContext};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    rc::Rc,
};
use stored::{Findings, Known, VariableTracker};
use traefik::Traefik;
use variables::Variables;
use yaml::{Entry, Map, Node, Value};

/// The result of converting a Compose file: its services, volumes, secrets and warnings.
///
/// A stack `blog` with the service `db` declares the service `blog-db`. The other services of the
/// stack reach it under the name `db`.
///
/// # Details
///
/// If the stack is generated from a Dockerfile, its port is the first TCP port in `EXPOSE` of the
/// last stage, or of the stage that it is based on. `EXPOSE $PORT` follows `ARG`, `ENV` and `.env`.
/// Without `EXPOSE`, `public` uses the base image's lowest port, and the apply fails if there is
/// none.
///
/// A service's or volume's name of more than 64 bytes is shortened, and ends with a digest. By
/// default, the stack is named after its folder if the file has a standard name like
/// `compose.yaml`, and otherwise after the file. If the import has no `name`,
/// `COMPOSE_PROJECT_NAME` does not name the stack, and causes a warning. Two stacks whose volume
/// names collide are refused, unless the volume is `external`.
///
/// - Files of `secrets` and `configs` may be binary. An empty folder that is a named volume
///   (`o: bind`) gets the image's files.
/// - A service whose `image` another service builds gets that build. The values of a build's
///   variables reach only the builder.
/// - The services of a removed stack stop in the reverse order of `depends_on`. The plan names each
///   file that is read outside of the project folder.
/// - An `environment` entry without a value takes its value from `.env` or the shell. If neither
///   defines the variable, the entry unsets the image's variable.
/// - A container has one interface, with the smallest `com.docker.network.driver.mtu` of its
///   networks.
///
/// A container whose VPN client takes the default route still reaches the other services.
///
/// - In the search for an external volume, Docker's spelling `blog_data` also matches `blog-data`.
///   The search skips previews and the project's other environments.
/// - To share with other projects, a deploy certificate needs the permission `projects`. Without
///   that permission, the deploy is refused if the project currently shares the network or volume.
///   If nothing is shared yet, the network or volume stays private to the project, and the plan
///   warns.
/// - A network counts as shared only while it contains a service of another project, so no longer
///   after that project's `disco down`.
#[derive(Clone, Debug, PartialEq)]
pub struct Stack {
    pub name: String,
    /// The path of the Compose file, relative to the project folder.
    pub file: String,
    /// Each service's name in the project, and its declaration in the form that `cluster.service`
    /// expects.
    pub services: Vec<(String, Options<String, Json>)>,
    /// The project-wide names, like `blog-db`, of the services whose profiles are not active.
    pub inactive: Vec<String>,
    /// The Compose file that first declares each service, by the service's project-wide name.
    pub service_files: BTreeMap<String, String>,
    /// The names of all profiles.
    pub profiles: BTreeSet<String>,
    /// The merged Compose files with their variables expanded, as `disco config` prints them.
    pub document: Json,
    /// The networks that services of other projects may join too.
    pub shared_networks: BTreeSet<String>,
    /// The top-level volumes that the active services mount, once for each mount.
    pub named_volumes: Vec<NamedVolume>,
    /// The options for `cluster.volume()` from the volumes' `x-disco` fields. Each key is a
    /// volume's name, or a pattern like `blog-db:*` for the defaults from the top-level
    /// `x-disco.volumes`.
    pub volumes: Options<String, Json>,
    /// For each service, the JSON from which Disco's Docker API describes its containers.
    pub descriptions: BTreeMap<String, Json>,
    /// The services' images, including those of services in inactive profiles.
    pub images: Vec<ServiceImage>,
    /// Maps the names that Docker would give to containers to their services in the project.
    pub container_names: BTreeMap<String, String>,
    /// The rules of `develop.watch`, for `disco up --watch`.
    pub watched: Vec<WatchRule>,
    pub anonymous_volumes: Vec<AnonymousVolume>,
    /// Whether a service has `restart: always` or `unless-stopped`, with which Docker starts it at
    /// boot.
    pub restarts: bool,
    pub runs_traefik: bool,
    /// Whether Disco's reverse proxy (the ingress) gets port 80, even if a service publishes it.
    pub ingress_has_port_80: bool,
    /// For each service that publishes no port, its only TCP port in `expose`. Requests go to that
    /// port if the script's `cluster.stack()` makes the service `public`.
    pub exposed: BTreeMap<String, u16>,
    /// The services whose Traefik labels are converted although the file names no port for them.
    /// Their routes use the port that the image exposes.
    pub at_port_of_image: BTreeSet<String>,
    /// For each service whose Traefik labels restrict access in a way that its `public` lacks: why.
    pub unconverted_restrictions: BTreeMap<String, String>,
    /// The project-wide names of the top-level volumes that have neither `external` nor `name`, and
    /// so belong to this stack alone.
    pub private_volumes: Vec<String>,
    /// Maps the name of each secret to its value. The declarations contain only the names of the
    /// secrets.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// For each secret, the byte ranges in its value that came from variables.
    pub uses: BTreeMap<String, Vec<VariableUse>>,
    /// The name in the cluster and the key of each `external` secret in which these differ.
    pub secret_keys: BTreeSet<(String, String)>,
    /// The variables that the stack uses, and how they compare with those that the cluster stores.
    pub variables: Findings,
    /// The values from variables that builds need, which may be confidential. The declarations
    /// refer to each by its key, as `{ env: KEY }`, and do not contain the value.
    pub build_values: BTreeMap<String, String>,
    /// The file and line of each mount of a path in the project folder, by that path.
    pub mounts: BTreeMap<String, String>,
    pub mounted_files: Vec<MountedFile>,
    /// For each service, the file and line of each TCP port that it publishes at all addresses, by
    /// the port's number on the node.
    pub open_ports: BTreeMap<String, BTreeMap<u16, String>>,
    /// Warnings about the parts of the file that have no effect in Disco.
    pub warnings: Vec<String>,
    /// The security settings that services ask for and Disco cannot enforce, such as a custom
    /// seccomp profile. Each item has the service's name and a message.
    pub unprotected: Vec<(String, String)>,
    /// The files that were read, by their paths in the project folder. Only the Compose files and
    /// `configs` in that folder have their text: the others hold variables and secrets.
    pub sources: BTreeMap<String, Option<String>>,
    /// The names of the variables whose values came from the environment of `disco`.
    pub shell_variables: BTreeSet<String>,
    /// The files outside of the project folder that were read, with all links followed. The caller
    /// of `read` fills this in.
    pub outside_files: BTreeSet<PathBuf>,
}

impl Stack {
    /// Returns the mounted volumes whose names begin with this stack's name and `-`. A volume
    /// appears once for each mount.
    pub fn own_volumes(&self) -> impl Iterator<Item = &str> {
        let mounts = self.services.iter().flat_map(|(_, options)| mounts_of(options));
        let sources = mounts.map(|(source, _)| source);
        sources.filter(|source| {
            source.strip_prefix(&*self.name).is_some_and(|rest| rest.starts_with('-'))
        })
    }
}

/// Returns the project-wide names of the volumes in the `volumes` section that have neither
/// `external` nor `name`, and so belong to this stack alone.
fn private_volumes(top: &Map, stack: &str) -> Vec<String> {
    let Some(Value::Map(volumes)) = top.get("volumes").map(|node| &node.value) else {
        return Vec::new();
    };
    let is_shared = |entry: &Entry| matches!(&entry.value.value, Value::Map(fields) if fields.get("external").or(fields.get("name")).is_some());
    volumes
        .0
        .iter()
        .filter(|entry| !is_shared(entry))
        .map(|entry| full_name(stack, &entry.name))
        .collect()
}

/// Splits a command line into words as Compose does. If a quote is not closed, returns the whole
/// line as one word.
pub fn words(line: &str) -> Vec<String> {
    let place = yaml::FilePosition {
        file: yaml::File { name: String::new(), folder: PathBuf::new() }.into(),
        line: 1,
    };
    let words = Node { place, value: Value::Text(yaml::Text::new(line)), tag: None }.words();
    words.map_or_else(
        |_| vec![line.to_owned()],
        |(words, _)| words.into_iter().map(|word| word.text).collect(),
    )
}

/// Returns whether an import of the file `name` is read as a stack: it is YAML, or a Dockerfile.
pub fn is_compose(name: &str) -> bool {
    is_dockerfile(name) || [".yaml", ".yml"].iter().any(|end| name.ends_with(end))
}

/// Reads the Compose file `file`, and converts it into a stack. `file` is relative to `project`,
/// the absolute path of the project folder. `options` has the equivalents of Compose's flags,
/// `environment` has the shell's variables, and the callback `read` returns a file's content.
///
/// # Errors
/// The file is invalid, or needs a feature that Disco does not have. The message names the file and
/// line.
pub fn read(
    project: &Path,
    file: &str,
    options: &ReadOptions,
    environment: BTreeMap<String, String>,
    read: ReadFile,
) -> Result<Stack, String> {
    let name = match &options.name {
        Naming::FromImport(name) | Naming::FromFlags(name) => name,
        _ => file,
    };

    // `known` lists the variables that earlier deploys have stored in the cluster. The cluster
    // never reveals their values. So if a local value is missing or outdated, the tracker inserts a
    // marker text (a placeholder), which the cluster later replaces.
    let mut known = Known::clone(&options.adjustments.known);
    let shell_names: BTreeSet<String> = environment.keys().cloned().collect();
    let tracker_for =
        |known: &Known| Rc::new(VariableTracker::new(known, name, shell_names.clone()));
    let ended = known.end_shell_values(name, &shell_names, full_name, |known| {
        merged_files(project, file, options, environment.clone(), read, tracker_for(known)).ok()
    });
    let tracker = tracker_for(&known);

    let warnings = Warnings::default();
    let mut stack = read_with(project, file, options, environment, read, &tracker, &warnings)
        .map_err(|error| warnings.with_suspect(explain_placeholder(&tracker, error)))?;
    stack.variables.unknown.retain(|name| !ended.ended.contains_key(name));
    stack.variables.add(ended);
    stack.keep_replaced_values(&known);

    // The cluster replaces placeholders only inside secrets. Fail if one has ended up in the
    // services' options, or in their descriptions, such as labels.
    tracker.reject_cluster_only_values(
        &serde_json::json!([stack.services, stack.descriptions]).to_string(),
    )?;

    // `uses` lists the variables inside each secret. Check that the cluster still has the values
    // for their placeholders.
    let mut variables_in_secrets = stack.uses.values().flatten();
    variables_in_secrets.try_for_each(|variable| tracker.check_stored(variable))?;
    Ok(stack)
}

/// Returns the name of the stack of `file`, and its merged files with their variables expanded.
fn merged_files(
    project: &Path,
    file: &str,
    options: &ReadOptions,
    environment: BTreeMap<String, String>,
    read: ReadFile,
    tracker: Rc<VariableTracker>,
) -> Result<(String, Map), String> {
    let (budget, notes) = &Default::default();
    let files = Files { project, read, budget, notes, sources: Default::default() };
    let loader = Loader { files: &files, options, tracker };
    let ParsedFiles { documents, names, variables } = open(&loader, file, environment)?;
    let top =
        loader.stack(documents, &variables.with(PROJECT_NAME, &names.compose_project_name))?;
    Ok((names.stack, top))
}

/// Returns `error`, unless it quotes a placeholder, the marker text for a value that only the
/// cluster has. The user could not understand that, and is told to set the variable instead.
fn explain_placeholder(tracker: &VariableTracker, error: String) -> String {
    match tracker.reject_cluster_only_values(&error) {
        Ok(()) => error,
        Err(advice) => advice,
    }
}

/// Does the work of `read`: loads and merges the Compose files, selects the services to start, and
/// converts each into a Disco declaration. `tracker` chooses between local variables and those
/// stored in the cluster, and records its choices.
fn read_with(
    project: &Path,
    file: &str,
    options: &ReadOptions,
    environment: BTreeMap<String, String>,
    read: ReadFile,
    tracker: &Rc<VariableTracker>,
    collected_warnings: &Warnings,
) -> Result<Stack, String> {
    let budget = SizeBudget::default();
    let files = Files {
        project,
        read,
        budget: &budget,
        notes: collected_warnings,
        sources: Default::default(),
    };
    let loader = Loader { files: &files, options, tracker: tracker.clone() };

    // Load and merge the files, then apply the command line's overrides.
    let ParsedFiles { documents, names, variables } = open(&loader, file, environment)?;
    let variables = variables.with(PROJECT_NAME, &names.compose_project_name);
    let mut top = loader.stack(documents, &variables)?;
    overrides::override_fields(&mut top, &names.stack, &options.adjustments, &budget)?;
    overrides::warn_of_misplaced_options(&top, collected_warnings);
    names.check(file, &options.name, &variables, collected_warnings)?;
    let name = names.stack;

    check_sections(&top, file)?;
    let services = services_of(&top, file)?;

    // Select the services to start.
    let (started, inactive) =
        overrides::split_by_profiles(services, &name, &options.adjustments, &variables)?;
    stored::check_fields(tracker, |service| full_name(&name, service), &top, &started)?;
    let document =
        config::document(&top, &name, |service| started.iter().any(|entry| entry.name == service));
    let (started, left_out) = side_services::split(&started, &budget, collected_warnings)?;

    // Convert each selected service into a declaration.
    let secrets = Secrets::new(&name, tracker.clone());
    let traefik =
        Traefik::of(&started, &left_out, options, &secrets, &|service| full_name(&name, service));
    let [active, left_out] = [&started, &left_out]
        .map(|entries| entries.iter().map(|entry| entry.name.clone()).collect());
    let context = StackContext {
        project,
        stack: &name,
        top: &top,
        variables: &variables,
        files: &files,
        builds_by_image: service::build::by_image(&top, &active),
        active,
        left_out,
        traefik,
        at_localhost: options.binds_ports_to_localhost,
        ingress_has_port_80: options.ingress_has_port_80,
        is_on_machine: options.adjustments.is_on_machine,
        notes: collected_warnings,
        secrets: &secrets,
    };
    let declared = declare(&context, &started)?;

    // Collect the stack-wide information from the services.
    let full_name_of = |service: &Service| full_name(&name, service.name);
    let unprotected = declared
        .iter()
        .flat_map(|service| {
            service.unprotected.iter().map(|reason| (full_name_of(service), reason.clone()))
        })
        .collect();
    let mut build_values: BTreeMap<_, _> =
        declared.iter().flat_map(|service| service.build_values.clone()).collect();
    build_values.values().try_for_each(|value| tracker.reject_cluster_only_values(value))?;
    let mut images: Vec<_> = declared.iter().map(|service| service.image.clone()).collect();
    for (image, values) in
        inactive.iter().filter_map(|entry| service::image::of_inactive(&context, entry))
    {
        images.push(image);
        build_values.extend(values);
    }
    let container_names = services
        .0
        .iter()
        .map(|entry| (container_name(&name, entry), full_name(&name, &entry.name)))
        .collect();
    let describe = |entry: &Entry| {
        service::description(
            &context,
            entry,
            declared.iter().find(|candidate| candidate.name == entry.name),
        )
    };
    let mounts = declared.iter().flat_map(|service| service.mounts.clone()).collect();
    let mounted_files = declared.iter().flat_map(|service| service.mounted_files.clone()).collect();
    let open_ports = declared
        .iter()
        .map(|service| (full_name_of(service), service.open_ports.clone()))
        .collect();
    let exposed = declared
        .iter()
        .filter_map(|service| Some((full_name_of(service), service.exposed()?)))
        .collect();
    let at_port_of_image =
        declared.iter().filter(|service| service.at_port_of_image).map(full_name_of).collect();
    let unconverted_restrictions = declared
        .iter()
        .filter_map(|it| Some((full_name_of(it), it.unconverted_restriction.clone()?)))
        .collect();
    let shared_networks =
        declared.iter().flat_map(|service| service.shared_networks.clone()).collect();
    let named_volumes = declared.iter().flat_map(|service| service.named_volumes.clone()).collect();
    let volumes = declared.iter().flat_map(|service| service.volume_options.clone()).collect();
    let watched = declared.iter().flat_map(|service| service.watched.clone()).collect();
    let anonymous_volumes =
        declared.iter().flat_map(|service| service.anonymous_volumes.clone()).collect();
    let descriptions =
        services.0.iter().map(|entry| (full_name(&name, &entry.name), describe(entry))).collect();
    let restarts = started.iter().any(|entry| always_restarts(entry));
    let runs_traefik = started.iter().any(|entry| side_services::is_traefik(entry));
    let profiles = services.0.iter().flat_map(overrides::profiles_of).flatten().collect();
    let inactive = inactive.iter().map(|entry| full_name(&name, &entry.name)).collect();
    let file_of = |entry: &Entry| (full_name(&name, &entry.name), entry.place.file.name.clone());
    let service_files = services.0.iter().map(file_of).collect();
    let services =
        declared.into_iter().map(|service| (full_name_of(&service), service.options)).collect();
    let shell_variables = variables.used_of_shell();
    let sources = files.sources.take();
    let outside_files = BTreeSet::new();
    let file = file.to_owned();
    let warnings = collected_warnings.take_texts();
    let private_volumes = private_volumes(&top, &name);

    let mut stack = Stack {
        name,
        file,
        services,
        inactive,
        service_files,
        profiles,
        document,
        shared_networks,
        named_volumes,
        volumes,
        descriptions,
        images,
        container_names,
        watched,
        anonymous_volumes,
        restarts,
        runs_traefik,
        ingress_has_port_80: options.ingress_has_port_80,
        exposed,
        at_port_of_image,
        unconverted_restrictions,
        private_volumes,
        secrets: BTreeMap::new(),
        uses: BTreeMap::new(),
        secret_keys: BTreeSet::new(),
        variables: Findings::default(),
        build_values,
        mounts,
        mounted_files,
        open_ports,
        warnings,
        unprotected,
        sources,
        shell_variables,
        outside_files,
    };
    secrets.finish(&mut stack);
    Ok(stack)
}

/// Returns the `services` section of the Compose file `file`, whose top-level map is `top`. Fails
/// if it has no services, or too many.
fn services_of<'a>(top: &'a yaml::Map, file: &str) -> Result<&'a yaml::Map, String> {
    let services = match top.get("services").map(|node| &node.value) {
        Some(Value::Map(services)) if !services.0.is_empty() => services,
        _ => return Err(format!("{file}: it has no `services`")),
    };
    if let Some(entry) = services.0.get(SERVICES_MAX) {
        return Err(entry.place.error(format!(
            "the stack has {} services, but a cluster has at most {SERVICES_MAX}",
            services.0.len()
        )));
    }
    Ok(services)
}

/// Returns the name that Docker would give to the first container of `service`.
fn container_name(stack: &str, service: &Entry) -> String {
    let explicit_name = service.value.field("container_name").and_then(|name| name.string().ok());
    explicit_name.unwrap_or_else(|| format!("{stack}-{}-1", service.name))
}

/// Returns whether `service` has `restart: always` or `restart: unless-stopped`.
fn always_restarts(service: &Entry) -> bool {
    let policy = service.value.field("restart").and_then(|node| node.string().ok());
    matches!(policy.as_deref(), Some("always" | "unless-stopped"))
}

/// Returns the name that Compose itself would take from `COMPOSE_PROJECT_NAME` or from the
/// top-level `name` in the Compose file `file`. Returns `None` if neither is set.
///
/// `file` is relative to the folder `project`. `options` has the equivalents of Compose's flags,
/// `environment` has the shell's variables, and the callback `read` returns a file's content.
pub fn wanted_name(
    project: &Path,
    file: &str,
    options: &ReadOptions,
    environment: BTreeMap<String, String>,
    read: ReadFile,
) -> Result<Option<String>, String> {
    Ok(names_of(project, file, options, environment, read)?.requested_name)
}

/// Returns the name that [`read`] gives to the stack.
///
/// # Errors
/// As for [`wanted_name`].
pub fn name_of_stack(
    project: &Path,
    file: &str,
    options: &ReadOptions,
    environment: BTreeMap<String, String>,
    read: ReadFile,
) -> Result<String, String> {
    Ok(names_of(project, file, options, environment, read)?.stack)
}

fn names_of(
    project: &Path,
    file: &str,
    options: &ReadOptions,
    environment: BTreeMap<String, String>,
    read: ReadFile,
) -> Result<Names, String> {
    // Only the name is needed, so discard warnings. `budget` limits the work that a crafted file
    // can cause.
    let files = Files {
        project,
        read,
        budget: &SizeBudget::default(),
        notes: &Warnings::default(),
        sources: Default::default(),
    };
    // The default `tracker` makes the loader use only local variables, not those in the cluster.
    let loader = Loader { files: &files, options, tracker: Rc::default() };
    let opened = open(&loader, file, environment).map_err(|it| files.notes.with_suspect(it))?;
    Ok(opened.names)
}

/// The files of a stack, before their variables are interpolated.
struct ParsedFiles {
    documents: Vec<Node>,
    /// The stack's name, and the name that Compose itself would choose.
    names: Names,
    /// The variables from the env files and the shell.
    variables: Variables,
}

/// Returns the local value that `${name}` has for the Compose files in `folder`. It comes from the
/// shell's `environment`, or else from `env_files`, or from `.env` if there are none. Values that
/// the cluster stores are ignored.
///
/// # Errors
/// A file with variables is invalid.
pub fn variable(
    folder: &Path,
    env_files: &[PathBuf],
    name: &str,
    environment: BTreeMap<String, String>,
    read: ReadFile,
) -> Result<Option<String>, String> {
    let (budget, notes) = &Default::default();
    let files = Files { project: folder, read, budget, notes, sources: Default::default() };
    let loader = Loader { files: &files, options: &ReadOptions::default(), tracker: Rc::default() };
    let variables = loader.with_env(&Variables::of_shell(environment), env_files, folder)?;
    Ok(variables.get(name).map(str::to_owned))
}

/// Finds the files that make up the stack of `file`, parses them, and determines the stack's name.
/// Also reads the variables from the env files and the shell (`environment`), but does not
/// interpolate them yet.
fn open(
    loader: &Loader,
    file: &str,
    environment: BTreeMap<String, String>,
) -> Result<ParsedFiles, String> {
    let project = loader.files.project;
    let path = project.join(file);

    let shell_variables = Variables::of_shell(environment).with_tracker(loader.tracker.clone());
    let variables = loader.with_env(
        &shell_variables,
        &absolute_paths(project, &loader.options.env_files),
        path.parent().unwrap_or(project),
    )?;

    // The import in cluster.js may list the files to merge.
    let paths = match &loader.options.merge {
        Some(listed) => [vec![path.clone()], absolute_paths(project, listed)].concat(),
        None => default_files(loader, &path, &variables)?,
    };
    let documents = loader.documents(&paths, paths[0].parent().unwrap_or(project))?;
    let names = Names::of(loader, &path, &documents, &loader.options.name, &variables)?;
    Ok(ParsedFiles { documents, names, variables })
}

/// Resolves `paths` that are relative to the folder `project`.
fn absolute_paths(project: &Path, paths: &[String]) -> Vec<PathBuf> {
    paths.iter().map(|path| plain_path(&project.join(path))).collect()
}

/// Chooses the files to merge as Compose does: those in `COMPOSE_FILE`, or else the file at `path`
/// and its override file.
fn default_files(
    loader: &Loader,
    path: &Path,
    variables: &Variables,
) -> Result<Vec<PathBuf>, String> {
    // Fail if only the cluster knows the value of `COMPOSE_FILE`, from an earlier deploy.
    loader.tracker.reject_cluster_only_values(variables.get("COMPOSE_FILE").unwrap_or_default())?;

    let mut paths = loader.paths(path, variables);
    if loader.options.skips_override {
        paths.retain(|candidate| candidate == path || !is_override(candidate));
    }
    // An import without a `name` may have been deployed by an earlier Disco release, which chose
    // the files by other rules.
    if matches!(loader.options.name, Naming::UnnamedImport) {
        migrations::warn_of_other_files(loader, path, &paths);
    }
    Ok(paths)
}

/// The longest service name in a Compose file. It is a generous multiple of the cluster's limit,
/// because a name over that limit is shortened and not refused.
const WRITTEN_NAME_BYTES_MAX: usize = 4 * NAME_BYTES_MAX;

/// Converts the `entries` of the `services` section into Disco declarations.
///
/// # Errors
/// A name is too long, two services would get the same project-wide name, a service is invalid, or
/// `depends_on` cannot be satisfied.
fn declare<'a>(
    context: &'a StackContext<'a>,
    entries: &[&'a Entry],
) -> Result<Vec<Service<'a>>, String> {
    let full_name_of = |service: &str| full_name(context.stack, service);
    let mut used_names = BTreeMap::new();
    for entry in entries {
        let name = full_name_of(&entry.name);

        // Limit the name's length, because it is copied into many warnings and links.
        if entry.name.len() > WRITTEN_NAME_BYTES_MAX {
            return Err(entry.place.error(format!(
                "the name of a service may have at most {WRITTEN_NAME_BYTES_MAX} bytes"
            )));
        }

        // Converting a service may visit all other services. A budget, measured in bytes, keeps a
        // huge file from taking too long, so charge each visit like one YAML value.
        let scan_cost = entries.len() * VALUE_BYTES;
        context.files.budget.spend(scan_cost).map_err(|error| entry.place.error(error))?;
        if let Some(earlier) = used_names.insert(name.clone(), &entry.name) {
            return Err(entry.place.error(format!(
                "`{earlier}` and `{}` would both be called `{name}`: rename one",
                entry.name
            )));
        }
    }

    let declared = entries
        .iter()
        .map(|entry| service::declare(context, entry))
        .collect::<Result<Vec<Service>, _>>()?;
    service::check_order(&declared)?;
    Ok(declared)
}

/// Checks that the merged Compose file has `services`, and no unsupported top-level key. Keys that
/// begin with `x-` are always allowed.
fn check_sections(top: &Map, file: &str) -> Result<(), String> {
    let sections = ["version", "name", "services", "networks", "volumes", "secrets", "configs"];
    if let Some(entry) = top
        .0
        .iter()
        .find(|entry| !sections.contains(&entry.name.as_str()) && !entry.name.starts_with("x-"))
    {
        let reason = match entry.name.as_str() {
            "models" => "there are no language models",
            "jobs" => {
                "make each job a service, with a profile for `disco run`, or with `schedule` in \
                 `x-disco`"
            }
            _ => "a Compose file has no such field",
        };
        return Err(entry.place.error(format!("`{}` is not supported: {reason}", entry.name)));
    }
    match top.get("services") {
        Some(_) => Ok(()),
        None => Err(format!("{file}: it has no `services`")),
    }
}
