//! Assembles a stack (the services of one Compose project) from its files: the Compose file, its
//! override file, and the files that `include` and `extends` refer to.

use super::budget::{ENTRIES_MAX, SizeBudget};
use super::dockerfile::{self, DOCKERFILE, is_dockerfile};
use super::env_file::EnvFiles;
use super::files::Files;
use super::merge;
use super::notes::Warnings;
use super::read_options::ReadOptions;
use super::stored::{INTERPOLATED, Ledger};
use super::variables::Variables;
use super::yaml::{Entry, File, Map, Node, Value, parse};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

/// The files that `docker compose` finds by itself, and then the one that will do without them.
pub const DEFAULTS: [&str; 5] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml", DOCKERFILE];
/// Compose merges the first of these into the file that it has found.
pub const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
/// The maximum length of a chain of `include` or `extends`.
const DEPTH_MAX: usize = 16;

pub(crate) struct Loader<'a> {
    pub files: &'a Files<'a>,
    pub reading: &'a ReadOptions,
    pub ledger: Rc<Ledger>,
}

/// The services of each file that `extends` has named.
type Bases = BTreeMap<PathBuf, Rc<Map>>;

/// Whether a file with this name is found without `-f`. If so, the stack is named after the folder
/// that contains the file.
pub(crate) fn is_default(path: &Path) -> bool {
    path.file_name().is_some_and(|name| DEFAULTS.iter().any(|default| name == *default))
}

pub fn is_override(path: impl AsRef<Path>) -> bool {
    OVERRIDES.iter().any(|name| path.as_ref().ends_with(name))
}

/// The path without `.` and `..`.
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

/// The last `name` in the documents, with its variables replaced.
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
    /// The files to merge if cluster.js names only `path`, which must be absolute.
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
        overrides.for_each(|other| {
            notes.warn(
                &self.files.name_of(&other),
                "this file has no effect: Compose reads only one override file",
            )
        });
        paths
    }

    /// The override files beside this file.
    pub(crate) fn overrides(&self, path: &Path) -> Vec<PathBuf> {
        let is_there = |path: &PathBuf| {
            !(self.files.read)(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        if !is_default(path) || is_dockerfile(path) {
            return Vec::new();
        }
        OVERRIDES.iter().map(|name| path.with_file_name(name)).filter(is_there).collect()
    }

    /// The documents of these files, with their variables still in them. Their relative paths begin
    /// at `folder`.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names the file and line.
    pub(crate) fn documents(&self, paths: &[PathBuf], folder: &Path) -> Result<Vec<Node>, String> {
        let mut documents = Vec::new();
        for path in paths {
            let folder = if is_dockerfile(path) { path.parent().unwrap_or(folder) } else { folder };
            let file = Rc::new(File { name: self.files.name_of(path), folder: folder.to_owned() });
            let mut text =
                self.files.text(path).map_err(|e| format!("cannot read {}: {e}", file.name))?;
            self.files.keep(path, &text);
            if is_dockerfile(path) {
                let named = self.reading.env_files.iter();
                let named: Vec<_> =
                    named.map(|name| plain_path(&self.files.project.join(name))).collect();
                // The service reads these files too, and reports their faults.
                let given = self.with_env(&Variables::default(), &named, folder);
                let mut given = given.unwrap_or_default();
                let default = [folder.join(".env")];
                for file in if named.is_empty() { &default[..] } else { &named } {
                    let file = self.files.name_of(file);
                    let stored = self.ledger.placeholders_of(&file, |name| given.get(name));
                    given = given.below(stored);
                }
                text = dockerfile::as_compose(
                    self.files,
                    (path, &text),
                    self.reading,
                    &given,
                    &self.ledger,
                )?;
            }
            documents.extend(parse(&text, &file, self.files.budget)?);
        }
        Ok(documents)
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
        let mut top = self.complete(self.merged(documents, variables)?, variables, 0)?;
        merge::drop_resets(&mut top);
        Ok(top)
    }

    /// Returns `variables` plus the variables of these files, or else of `.env` in `folder`. A
    /// variable that is known already keeps its value. Otherwise the last file counts.
    ///
    /// # Errors
    /// A file cannot be read, or one of its lines is invalid.
    pub(crate) fn with_env(
        &self,
        variables: &Variables,
        paths: &[PathBuf],
        folder: &Path,
    ) -> Result<Variables, String> {
        let known = |name: &str, earlier: Option<&str>| variables.nested(name, earlier);
        let mut env = EnvFiles::new(&known, self.files.budget);
        let default = [folder.join(".env")];
        for path in if paths.is_empty() { &default } else { paths } {
            let text = match self.files.text(path) {
                Err(e) if e.kind() == ErrorKind::NotFound && self.stands_in_for(path) => continue,
                // A folder `.env` is usually Python's.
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
            env.read(&text, false).map_err(|why| format!("{}:{why}", self.files.name_of(path)))?;
        }
        variables.ledger.note_lines(&env.values);
        Ok(variables.or(env.values))
    }

    /// Whether the cluster has the variables of a missing file that cluster.js names.
    fn stands_in_for(&self, path: &Path) -> bool {
        !self.reading.adjustments.has_typed_env_files
            && (self.ledger.knows_file(INTERPOLATED)
                || self.ledger.knows_file(&self.files.name_of(path)))
    }

    fn merged(&self, documents: Vec<Node>, variables: &Variables) -> Result<Map, String> {
        let mut top = Map::default();
        for mut document in documents {
            variables.fill(&mut document, self.files.budget, self.files.notes)?;
            self.files.budget.spend(top.weight()).map_err(|why| document.place.error(why))?;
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

    fn complete(&self, mut top: Map, variables: &Variables, depth: usize) -> Result<Map, String> {
        for item in top.take("include").map_or(Ok(Vec::new()), |entry| items(entry.value))? {
            if depth > DEPTH_MAX {
                return Err(item
                    .place
                    .error(format!("`include` is nested more than {DEPTH_MAX} levels deep")));
            }
            for section in self.included(&item, variables, depth)?.0 {
                self.add_section(&mut top, section).map_err(|why| item.place.error(why))?;
            }
        }
        let Some(Entry { value: Node { value: Value::Map(services), .. }, .. }) =
            top.0.iter_mut().find(|entry| entry.name == "services")
        else {
            return Ok(top);
        };
        let mut extended = Vec::new();
        let mut bases = Bases::new();
        for (at, service) in services.0.iter().enumerate() {
            if matches!(&service.value.value, Value::Map(own) if own.get("extends").is_some()) {
                extended
                    .push((at, self.extended(&service.value, services, variables, &mut bases, 0)?));
            }
        }
        for (at, fields) in extended {
            services.0[at].value.value = Value::Map(fields);
        }
        Ok(top)
    }

    fn included(&self, item: &Node, variables: &Variables, depth: usize) -> Result<Map, String> {
        let place = &item.place;
        let (paths, folder, env) = match &item.value {
            Value::Text(path) => (vec![path.text.clone()], None, Vec::new()),
            Value::Map(map) => {
                let texts =
                    |name: &str| map.get(name).map_or(Ok(Vec::new()), |node| texts(node.clone()));
                (texts("path")?, texts("project_directory")?.pop(), texts("env_file")?)
            }
            _ => return Err(place.error("`include` needs the path of a Compose file")),
        };
        let beside = |path: &str| plain_path(&place.file.folder.join(path));
        let Some(first) = paths.first().map(|path| beside(path)) else {
            return Err(place.error("`include` needs a `path`"));
        };
        let folder = folder
            .map_or_else(|| first.parent().unwrap_or(&first).to_owned(), |folder| beside(&folder));
        let [paths, env] =
            [paths, env].map(|paths| paths.iter().map(|path| beside(path)).collect::<Vec<_>>());
        let known = self.with_env(variables, &env, &folder).map_err(|why| place.error(why))?;
        let top =
            self.documents(&paths, &folder).and_then(|documents| self.merged(documents, &known));
        let mut top = top.map_err(|why| place.error(why))?;
        top.take("name");
        top.take("version");
        self.complete(top, &known, depth + 1)
    }

    /// Adds a section of an included file. What the stack has already is merged into it, like an
    /// override file.
    fn add_section(&self, top: &mut Map, section: Entry) -> Result<(), String> {
        self.files.budget.spend(top.0.len())?;
        let Some(own) =
            top.0.iter_mut().find(|entry| entry.name == section.name && !entry.value.is_null())
        else {
            top.put(section);
            return Ok(());
        };
        let (Value::Map(own), Value::Map(more)) = (&mut own.value.value, section.value.value)
        else {
            return Ok(());
        };
        for item in more.0 {
            self.files.budget.spend(own.0.len())?;
            let Some(at) = own.0.iter().position(|known| known.name == item.name) else {
                own.0.push(item);
                continue;
            };
            self.files.budget.spend(own.0[at].value.weight())?;
            let mut merged = Map(vec![item]);
            merge::entry(&mut merged, own.0.remove(at));
            own.0.splice(at..at, merged.0);
        }
        Ok(())
    }

    /// The fields of a service, together with those of the service that it extends.
    fn extended(
        &self,
        service: &Node,
        all: &Map,
        variables: &Variables,
        bases: &mut Bases,
        depth: usize,
    ) -> Result<Map, String> {
        service.spend(self.files.budget)?;
        let Value::Map(mut service) = service.value.clone() else { return Ok(Map::default()) };
        let Some(Entry { value: extends, .. }) = service.take("extends") else {
            return Ok(service);
        };
        let place = &extends.place;
        if depth > DEPTH_MAX {
            return Err(
                place.error(format!("`extends` is nested more than {DEPTH_MAX} levels deep"))
            );
        }

        let text = |map: &Map, name: &str| match map.get(name).map(|node| &node.value) {
            Some(Value::Text(text)) => Some(text.text.clone()),
            _ => None,
        };
        let (name, file) = match &extends.value {
            Value::Text(name) => (name.text.clone(), None),
            Value::Map(map) => (
                text(map, "service").ok_or_else(|| place.error("`extends` needs a `service`"))?,
                text(map, "file"),
            ),
            _ => return Err(place.error("`extends` needs the name of a service")),
        };

        let others = file.map(|file| {
            self.services_of(plain_path(&place.file.folder.join(file)), variables, bases)
        });
        let others = others.transpose().map_err(|why| place.error(why))?;
        let others = others.as_deref().unwrap_or(all);
        let base = others.get(&name).ok_or_else(|| {
            place.error(format!("`extends` names the service `{name}`, which does not exist"))
        })?;

        let mut base = self.extended(base, others, variables, bases, depth + 1)?;
        merge::services(&mut base, service);
        Ok(base)
    }

    fn services_of(
        &self,
        path: PathBuf,
        variables: &Variables,
        bases: &mut Bases,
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

/// A text, or a list of texts.
fn texts(node: Node) -> Result<Vec<String>, String> {
    match node.value {
        Value::Text(text) => Ok(vec![text.text]),
        Value::List(items) => {
            Ok(items.into_iter().map(texts).collect::<Result<Vec<_>, _>>()?.concat())
        }
        _ => Err(node.place.error("this must be a path or a list of paths")),
    }
}
