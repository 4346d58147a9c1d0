//! Assembles a stack (the services of one Compose project) from its files: the Compose file, its
//! override file, and the files that `include` and `extends` refer to.
//!
//! So that a crafted file cannot exhaust time or memory, costly steps first `spend` their estimated
//! cost from a `budget`, and fail once it is used up.

use super::budget::{ENTRIES_MAX, SizeBudget};
use super::dockerfile::{self, DOCKERFILE, is_dockerfile};
use super::env_file::{EnvFiles, Syntax, own_values};
use super::files::Files;
use super::merge;
use super::notes::Warnings;
use super::read_options::ReadOptions;
use super::stored::{COMPOSE_INTERPOLATION, VariableTracker};
use super::variables::Variables;
use super::yaml::{Entry, File, Map, Node, Value, parse};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

/// The file names that are tried if the user names no file: those that `docker compose` looks for,
/// and last `Dockerfile`.
pub const DEFAULTS: [&str; 5] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml", DOCKERFILE];
/// The names of override files. Compose merges the first one that exists into the main file.
pub const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
/// The maximum length of a chain of `include` or `extends`.
const DEPTH_MAX: usize = 16;

/// Loads and merges the files of one stack. `tracker` chooses between the local values of variables
/// and those that the cluster stores.
pub(crate) struct Loader<'a> {
    pub files: &'a Files<'a>,
    pub options: &'a ReadOptions,
    pub tracker: Rc<VariableTracker>,
}

/// A cache of the `services` section of each file that an `extends` refers to.
type ServicesByFile = BTreeMap<PathBuf, Rc<Map>>;

/// Whether a file with this name is found without `-f`. If so, the stack is named after the folder
/// that contains the file.
pub(crate) fn is_default(path: &Path) -> bool {
    path.file_name().is_some_and(|name| DEFAULTS.iter().any(|default| name == *default))
}

pub fn is_override(path: impl AsRef<Path>) -> bool {
    OVERRIDES.iter().any(|name| path.as_ref().ends_with(name))
}

/// Resolves `.` and `..` in `path` textually, without following symbolic links.
pub fn plain_path(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => _ = plain.pop(),
            part => plain.push(part),
        }
    }
    plain
}

/// Returns the project name that the Compose `documents` declare: the last top-level `name`, with
/// its variables expanded. Returns `None` if there is none, or if it is null or empty.
pub(crate) fn name_in(
    documents: &[Node],
    variables: &Variables,
    budget: &SizeBudget,
) -> Result<Option<String>, String> {
    let mut names = documents.iter().filter_map(|document| {
        if let Value::Map(top) = &document.value { top.get("name") } else { None }
    });
    let Some(mut name) = names.next_back().filter(|name| !name.is_null()).cloned() else {
        return Ok(None);
    };
    variables.fill(&mut name, budget, &Warnings::default())?;
    Ok(Some(name.string()?).filter(|name| !name.is_empty()))
}

impl Loader<'_> {
    /// Returns the files to merge, in order, when cluster.js imports the absolute `path` without
    /// listing other files. These are the files in `COMPOSE_FILE` if that list includes `path`.
    /// Otherwise they are `path` and its first override file. Warns about what is ignored.
    pub(crate) fn paths(&self, path: &Path, variables: &Variables) -> Vec<PathBuf> {
        let folder = path.parent().unwrap_or(path);
        let Files { notes, .. } = self.files;
        if let Some(list) = variables.get("COMPOSE_FILE").filter(|list| !list.is_empty()) {
            let separator = variables
                .get("COMPOSE_PATH_SEPARATOR")
                .filter(|separator| !separator.is_empty())
                .unwrap_or(":");
            let paths: Vec<PathBuf> = list
                .split(separator)
                .take(ENTRIES_MAX)
                .map(|listed| plain_path(&folder.join(listed)))
                .collect();
            if paths.iter().any(|listed| listed == path) {
                return paths;
            }
            if is_default(path) {
                notes.warn(
                    &self.files.name_of(path),
                    "COMPOSE_FILE has no effect, because it does not list this file",
                );
            }
        }
        let mut overrides = self.overrides(path).into_iter();
        let paths = [path.to_owned()].into_iter().chain(overrides.next()).collect();
        overrides.for_each(|ignored| {
            notes.warn(
                &self.files.name_of(&ignored),
                "this file has no effect: Compose reads only one override file",
            )
        });
        paths
    }

    /// Returns the override files that exist beside the Compose file at `path`. Only a file with a
    /// standard name like `compose.yaml` has any.
    pub(crate) fn overrides(&self, path: &Path) -> Vec<PathBuf> {
        let is_there = |path: &PathBuf| {
            !(self.files.read)(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        if !is_default(path) || is_dockerfile(path) {
            return Vec::new();
        }
        OVERRIDES.iter().map(|name| path.with_file_name(name)).filter(is_there).collect()
    }

    /// Reads and parses the files at `paths` into YAML documents, without expanding variables.
    /// Relative paths in the documents will be resolved against `folder`. A Dockerfile is first
    /// converted into a Compose file with one service.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names the file and line.
    pub(crate) fn documents(&self, paths: &[PathBuf], folder: &Path) -> Result<Vec<Node>, String> {
        let mut documents = Vec::new();
        for path in paths {
            // A Dockerfile is always built in its own folder.
            let folder = if is_dockerfile(path) { path.parent().unwrap_or(folder) } else { folder };
            let file = Rc::new(File { name: self.files.name_of(path), folder: folder.to_owned() });
            let mut text = self
                .files
                .yaml_text(path)
                .map_err(|e| format!("cannot read {}: {e}", file.name))?;

            // Save the original text among the stack's source files.
            self.files.record_source(path, &text);
            if is_dockerfile(path) {
                text = self.dockerfile_as_compose(path, &text, folder)?;
            }
            documents.extend(parse(&text, &file, self.files.budget)?);
        }
        Ok(documents)
    }

    /// Converts the Dockerfile at `path`, with the content `text`, into the text of a Compose file.
    /// That lets a project with only a Dockerfile be loaded like any other stack.
    ///
    /// It first reads the service's env files, because a line like `EXPOSE $PORT` depends on them.
    fn dockerfile_as_compose(
        &self,
        path: &Path,
        text: &str,
        folder: &Path,
    ) -> Result<String, String> {
        // The user names env files relative to the project's root folder.
        let env_files = self.options.env_files.iter();
        let env_files: Vec<_> =
            env_files.map(|name| plain_path(&self.files.project.join(name))).collect();

        // Read the variables of those files, or of `.env` in `folder` if the user has named none.
        // Start from an empty set, without the shell's variables. Ignore errors: the generated
        // Compose file names the same files, so loading it will report them.
        let service_env = self.with_env(&Variables::default(), &env_files, folder);
        let mut service_env = service_env.unwrap_or_default();

        // A teammate may have deployed a newer `PORT`, whose value the cluster does not reveal.
        // Replace each such variable with a placeholder text, so that `EXPOSE $PORT` fails instead
        // of using an outdated port.
        self.tracker.record_implicit_env_file();
        let default = [folder.join(".env")];
        for file in if env_files.is_empty() { &default[..] } else { &env_files } {
            let file = self.files.name_of(file);
            let placeholders = self.tracker.placeholders_of(&file, |name| service_env.get(name));
            service_env = service_env
                .without(|name| self.tracker.stays_unset(&file, name))
                .with_overrides(placeholders);
        }
        dockerfile::as_compose(self.files, (path, text), self.options, &service_env, &self.tracker)
    }

    /// Returns the merged content of the documents and their included files. Each service inherits
    /// the fields of the services that it extends.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names the file and line.
    pub(crate) fn stack(&self, documents: Vec<Node>, variables: &Variables) -> Result<Map, String> {
        let manifest =
            documents.iter().find_map(|top| top.field("kind").and(top.field("apiVersion")));
        if let Some(version) = manifest {
            return Err(version.place.error(
                "this is a Kubernetes manifest, but Disco reads Compose files: look for the \
                 app's compose.yaml, or for its `docker run` line, which `disco add docker run \
                 …` accepts",
            ));
        }
        let mut top = self.resolve_references(self.merged(documents, variables)?, variables, 0)?;
        merge::drop_resets(&mut top);
        Ok(top)
    }

    /// Returns `variables` extended by the env files at `paths`, or by `.env` in `folder` if
    /// `paths` is empty. A variable that is already set keeps its value. Among the files, the last
    /// one wins.
    ///
    /// # Errors
    /// A file cannot be read, or one of its lines is invalid.
    pub(crate) fn with_env(
        &self,
        variables: &Variables,
        paths: &[PathBuf],
        folder: &Path,
    ) -> Result<Variables, String> {
        // A `$NAME` nested in a line comes from `variables`, or else from an earlier line.
        let lookup =
            |name: &str, from_earlier_line: Option<&str>| variables.nested(name, from_earlier_line);
        let mut env = EnvFiles::new(&lookup, self.files.budget);
        let default = [folder.join(".env")];
        for path in if paths.is_empty() { &default } else { paths } {
            let text = match self.files.env_text(path) {
                // A file may be missing if the cluster has stored its variables.
                Err(e)
                    if e.kind() == ErrorKind::NotFound && self.cluster_has_variables_of(path) =>
                {
                    continue;
                }
                // The default `.env` is optional. A folder of that name is usually a Python
                // virtualenv.
                Err(e)
                    if paths.is_empty()
                        && matches!(e.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) =>
                {
                    continue;
                }
                text => {
                    text.map_err(|e| format!("cannot read {}: {e}", self.files.name_of(path)))?
                }
            };
            let name = self.files.name_of(path);
            // Note the unedited lines first, because later lines may refer to them.
            let tracker = &variables.tracker;
            for (line, is_unedited) in
                tracker.lines(&name, path, || own_values(&text, Syntax::Normal))
            {
                if !variables.is_set_in_file(&line) {
                    tracker.record_source(COMPOSE_INTERPOLATION, &line, &name, is_unedited);
                }
                // For a Dockerfile, the same file is also the service's `env_file`.
                tracker.record_source(&name, &line, &name, is_unedited);
            }
            let lines =
                env.read(&text, Syntax::Normal).map_err(|error| format!("{name}:{error}"))?;
            variables.tracker.record_lines_of(&name, lines);
            env.warn_of_cut_values(&name, self.files.notes);
        }
        // Save a digest of each line. The next deploy compares against it, because only a line that
        // the user has edited may overwrite a teammate's newer value.
        variables.tracker.note_lines(&env.values);
        Ok(variables.or(env.values))
    }

    /// Returns whether the env file at `path` may be missing, because another checkout has stored
    /// its variables in the cluster. That does not apply if the user has passed `--env-file`, where
    /// a missing file is probably a typo.
    fn cluster_has_variables_of(&self, path: &Path) -> bool {
        !self.options.adjustments.has_typed_env_files
            && (self.tracker.knows_file(COMPOSE_INTERPOLATION)
                || self.tracker.knows_file(&self.files.name_of(path)))
    }

    /// Expands the variables in each document, and merges the documents in order into one top-level
    /// map. Later documents override earlier ones.
    fn merged(&self, documents: Vec<Node>, variables: &Variables) -> Result<Map, String> {
        let mut top = Map::default();
        for mut document in documents {
            variables.fill(&mut document, self.files.budget, self.files.notes)?;
            // Each merge searches everything merged so far. Count that against the limit on the
            // work for one stack, so that a file with thousands of documents fails instead of
            // hanging the command.
            let merge_cost = top.processing_cost();
            self.files.budget.spend(merge_cost).map_err(|error| document.place.error(error))?;
            match document.value {
                Value::Map(map) => merge::files(&mut top, map),
                Value::Null => {}
                _ => {
                    return Err(document
                        .place
                        .error("a Compose file must have top-level keys like `services:`"));
                }
            }
        }
        Ok(top)
    }

    /// Resolves `include` and `extends` in `top`, the top-level map of a Compose file. `depth`
    /// counts the `include`s that led to this file, so that a cycle ends in an error.
    fn resolve_references(
        &self,
        mut top: Map,
        variables: &Variables,
        depth: usize,
    ) -> Result<Map, String> {
        for item in top.take("include").map_or(Ok(Vec::new()), |entry| items(entry.value))? {
            if depth > DEPTH_MAX {
                return Err(item
                    .place
                    .error(format!("`include` is nested more than {DEPTH_MAX} levels deep")));
            }
            for section in self.included(&item, variables, depth)?.0 {
                self.add_section(&mut top, section).map_err(|error| item.place.error(error))?;
            }
        }
        let Some(Entry { value: Node { value: Value::Map(services), .. }, .. }) =
            top.0.iter_mut().find(|entry| entry.name == "services")
        else {
            return Ok(top);
        };

        // Resolve all services before replacing any, because they may extend each other.
        let mut resolved = Vec::new();
        let mut file_cache = ServicesByFile::new();
        for (index, service) in services.0.iter().enumerate() {
            let node = &service.value;
            let Value::Map(fields) = &node.value else { continue };
            if fields.get("extends").is_some() {
                let merged_with_base =
                    self.extended(node, services, variables, &mut file_cache, 0)?;
                resolved.push((index, merged_with_base));
            }
        }
        for (index, fields) in resolved {
            let node = &mut services.0[index].value;
            node.value = Value::Map(fields);
        }
        Ok(top)
    }

    /// Loads one `item` of an `include` list, which is a path or a map with `path`,
    /// `project_directory` and `env_file`. Returns the included top-level map, with its own
    /// `include` and `extends` resolved.
    fn included(&self, item: &Node, variables: &Variables, depth: usize) -> Result<Map, String> {
        let position = &item.place;
        let (paths, folder, env_files) = match &item.value {
            Value::Text(path) => (vec![path.text.clone()], None, Vec::new()),
            Value::Map(map) => {
                let texts =
                    |name: &str| map.get(name).map_or(Ok(Vec::new()), |node| texts(node.clone()));
                (texts("path")?, texts("project_directory")?.pop(), texts("env_file")?)
            }
            _ => return Err(position.error("`include` needs the path of a Compose file")),
        };
        let resolve = |path: &str| plain_path(&position.file.folder.join(path));
        let Some(first) = paths.first().map(|path| resolve(path)) else {
            return Err(position.error("`include` needs a `path`"));
        };

        // The included project has its own directory, by default that of its first file. Its
        // relative paths and its `.env` are found there.
        let folder = folder
            .map_or_else(|| first.parent().unwrap_or(&first).to_owned(), |folder| resolve(&folder));
        let [paths, env_files] = [paths, env_files]
            .map(|paths| paths.iter().map(|path| resolve(path)).collect::<Vec<_>>());
        let included_variables =
            self.with_env(variables, &env_files, &folder).map_err(|error| position.error(error))?;
        let top = self
            .documents(&paths, &folder)
            .and_then(|documents| self.merged(documents, &included_variables));
        let mut top = top.map_err(|error| position.error(error))?;
        top.take("name");
        top.take("version");
        self.resolve_references(top, &included_variables, depth + 1)
    }

    /// Adds a top-level `section` of an included file, such as `services`, to the including file
    /// `top`. If both define an entry of the same name, the entry in `top` is merged over the
    /// included one, as an override file would be.
    fn add_section(&self, top: &mut Map, section: Entry) -> Result<(), String> {
        // Each lookup is a linear search, so it costs the number of entries.
        self.files.budget.spend(top.0.len())?;
        let Some(existing) =
            top.0.iter_mut().find(|entry| entry.name == section.name && !entry.value.is_null())
        else {
            top.put(section);
            return Ok(());
        };
        let (Value::Map(existing), Value::Map(included)) =
            (&mut existing.value.value, section.value.value)
        else {
            return Ok(());
        };
        for item in included.0 {
            self.files.budget.spend(existing.0.len())?;
            let Some(index) =
                existing.0.iter().position(|entry_in_top| entry_in_top.name == item.name)
            else {
                existing.0.push(item);
                continue;
            };
            // Both files define the entry. Merging them costs the size of the value.
            self.files.budget.spend(existing.0[index].value.processing_cost())?;
            let mut merged = Map(vec![item]);
            merge::entry(&mut merged, existing.0.remove(index));
            existing.0.splice(index..index, merged.0);
        }
        Ok(())
    }

    /// Returns the fields of `service`, merged over those of the service that it `extends`,
    /// recursively. The base is looked up in `siblings`, the services of the same file, unless
    /// `extends` names another file. `bases` caches such files. `depth` is the length of the chain
    /// so far, so that a cycle ends in an error.
    fn extended(
        &self,
        service: &Node,
        siblings: &Map,
        variables: &Variables,
        bases: &mut ServicesByFile,
        depth: usize,
    ) -> Result<Map, String> {
        service.spend(self.files.budget)?;
        let Value::Map(mut service) = service.value.clone() else { return Ok(Map::default()) };
        let Some(Entry { value: extends, .. }) = service.take("extends") else {
            return Ok(service);
        };
        let position = &extends.place;
        if depth > DEPTH_MAX {
            return Err(
                position.error(format!("`extends` is nested more than {DEPTH_MAX} levels deep"))
            );
        }

        let text = |map: &Map, name: &str| match map.get(name).map(|node| &node.value) {
            Some(Value::Text(text)) => Some(text.text.clone()),
            _ => None,
        };
        let (name, file) = match &extends.value {
            Value::Text(name) => (name.text.clone(), None),
            Value::Map(map) => (
                text(map, "service")
                    .ok_or_else(|| position.error("`extends` needs a `service`"))?,
                text(map, "file"),
            ),
            _ => return Err(position.error("`extends` needs the name of a service")),
        };

        let base_services = file.map(|file| {
            self.services_of(plain_path(&position.file.folder.join(file)), variables, bases)
        });
        let base_services = base_services.transpose().map_err(|error| position.error(error))?;
        let base_services = base_services.as_deref().unwrap_or(siblings);
        let base = base_services.get(&name).ok_or_else(|| {
            position.error(format!("`extends` names the service `{name}`, which does not exist"))
        })?;

        let mut base = self.extended(base, base_services, variables, bases, depth + 1)?;
        merge::services(&mut base, service);
        Ok(base)
    }

    /// Returns the `services` section of the file at `path`, which an `extends` refers to, with its
    /// variables expanded. Each file is read only once, and then cached in `bases`.
    fn services_of(
        &self,
        path: PathBuf,
        variables: &Variables,
        bases: &mut ServicesByFile,
    ) -> Result<Rc<Map>, String> {
        if let Some(services) = bases.get(&path) {
            return Ok(services.clone());
        }
        let mut top = self.merged(
            self.documents(std::slice::from_ref(&path), path.parent().unwrap_or(&path))?,
            variables,
        )?;
        let services = match top.take("services").map(|services| services.value.value) {
            Some(Value::Map(services)) => services,
            _ => Map::default(),
        };
        Ok(bases.entry(path).or_insert(Rc::new(services)).clone())
    }
}

fn items(node: Node) -> Result<Vec<Node>, String> {
    match node.value {
        Value::List(items) => Ok(items),
        Value::Null => Ok(Vec::new()),
        _ => Err(node.place.error("`include` must be a list")),
    }
}

/// Reads a path or a list of paths.
fn texts(node: Node) -> Result<Vec<String>, String> {
    match node.value {
        Value::Text(text) => Ok(vec![text.text]),
        Value::List(items) => {
            Ok(items.into_iter().map(texts).collect::<Result<Vec<_>, _>>()?.concat())
        }
        _ => Err(node.place.error("this must be a path or a list of paths")),
    }
}
