//! Assembles a stack (the services of one Compose project) from its files: the Compose file, its override file, and the files that
//! `include` and `extends` refer to.

use super::env_file;
use super::merge;
use super::notes::Notes;
use super::variables::Variables;
use super::yaml::{Entry, File, Map, Node, Value, parse};
use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

/// The files that `docker compose` finds by itself, and the override files that it merges into them.
const DEFAULTS: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDES: [&str; 4] =
    ["compose.override.yaml", "compose.override.yml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// The maximum length of a chain of `include` or `extends`.
const DEPTH_MAX: usize = 16;

/// Reads a text file. Tests supply a function that reads from memory instead of the disk.
pub type ReadText<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

pub struct Loader<'a> {
    /// The absolute path of the project folder.
    pub project: &'a Path,
    pub read: ReadText<'a>,
    pub notes: &'a Notes,
}

/// Whether `docker compose` finds a file with this name by itself. If so, the stack is named after the folder that contains the file.
pub fn is_default(path: &Path) -> bool {
    path.file_name().is_some_and(|name| DEFAULTS.iter().any(|default| name == *default))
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

impl Loader<'_> {
    /// Returns the merged content of the file, its override files and its included files. Each service inherits the fields of the services
    /// that it extends. `path` must be absolute.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names the file and line.
    pub fn stack(&self, path: &Path, variables: &Variables) -> Result<Map, String> {
        let folder = path.parent().unwrap_or(Path::new("/"));
        let mut top = self.file(path, folder, variables)?;
        if is_default(path) {
            for name in OVERRIDES {
                let beside = folder.join(name);
                if (self.read)(&beside).is_ok() {
                    merge::files(&mut top, self.file(&beside, folder, variables)?);
                }
            }
        }
        self.complete(top, variables, 0)
    }

    /// Returns `variables` plus the variables of the file at `path`, such as `.env`. A variable that is known already keeps its value.
    ///
    /// # Errors
    /// The file exists and cannot be read, or one of its lines is invalid.
    pub fn with_env(&self, variables: &Variables, path: &Path) -> Result<Variables, String> {
        let text = match (self.read)(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(variables.clone()),
            text => text.map_err(|e| format!("cannot read {}: {e}", self.name_of(path)))?,
        };
        let lines = env_file::parse(&text, &|name| variables.get(name).map(str::to_owned));
        let lines = lines.map_err(|why| format!("{}:{why}", self.name_of(path)))?;
        Ok(variables.or(lines.into_iter().filter_map(|line| Some((line.name, line.value?))).collect::<BTreeMap<_, _>>()))
    }

    /// Formats a path for use in messages.
    pub fn name_of(&self, path: &Path) -> String {
        path.strip_prefix(self.project).unwrap_or(path).display().to_string()
    }

    fn file(&self, path: &Path, folder: &Path, variables: &Variables) -> Result<Map, String> {
        let file = Rc::new(File { name: self.name_of(path), folder: folder.to_owned() });
        let text = (self.read)(path).map_err(|e| format!("cannot read {}: {e}", file.name))?;
        let mut top = Map::default();
        for mut document in parse(&text, &file)? {
            variables.fill(&mut document, self.notes)?;
            match document.value {
                Value::Map(map) => merge::files(&mut top, map),
                Value::Null => {}
                _ => return Err(document.place.error("a Compose file begins with names like `services:`")),
            }
        }
        Ok(top)
    }

    fn complete(&self, mut top: Map, variables: &Variables, depth: usize) -> Result<Map, String> {
        for item in top.take("include").map_or(Ok(Vec::new()), |entry| items(entry.value))? {
            if depth > DEPTH_MAX {
                return Err(item.place.error(format!("`include` is nested more than {DEPTH_MAX} levels deep")));
            }
            for section in self.included(&item, variables, depth)?.0 {
                self.add_section(&mut top, section)?;
            }
        }
        let Some(Entry { value: Node { value: Value::Map(services), .. }, .. }) = top.0.iter_mut().find(|entry| entry.name == "services")
        else {
            return Ok(top);
        };
        let all = services.clone();
        for service in &mut services.0 {
            if let Value::Map(own) = &service.value.value {
                service.value.value = Value::Map(self.extended(own.clone(), &all, variables, 0)?);
            }
        }
        Ok(top)
    }

    fn included(&self, item: &Node, variables: &Variables, depth: usize) -> Result<Map, String> {
        let place = &item.place;
        let (paths, folder, env) = match &item.value {
            Value::Text(path) => (vec![path.text.clone()], None, Vec::new()),
            Value::Map(map) => {
                let texts = |name: &str| map.get(name).map_or(Ok(Vec::new()), |node| texts(node.clone()));
                (texts("path")?, texts("project_directory")?.pop(), texts("env_file")?)
            }
            _ => return Err(place.error("`include` needs the path of a Compose file")),
        };
        let beside = |path: &str| plain_path(&place.file.folder.join(path));
        let Some(first) = paths.first().map(|path| beside(path)) else { return Err(place.error("`include` needs a `path`")) };
        let folder = folder.map_or_else(|| first.parent().unwrap_or(&first).to_owned(), |folder| beside(&folder));
        let mut known = variables.clone();
        if env.is_empty() {
            known = self.with_env(&known, &folder.join(".env"))?;
        }
        for path in env {
            known = self.with_env(&known, &beside(&path))?;
        }
        let mut top = Map::default();
        for path in paths {
            merge::files(&mut top, self.file(&beside(&path), &folder, &known).map_err(|why| place.error(why))?);
        }
        top.take("name");
        top.take("version");
        self.complete(top, &known, depth + 1)
    }

    /// Adds a section of an included file. As in Compose, it is an error if two services have the same name.
    fn add_section(&self, top: &mut Map, section: Entry) -> Result<(), String> {
        let Some(own) = top.0.iter_mut().find(|entry| entry.name == section.name) else {
            top.0.push(section);
            return Ok(());
        };
        let (Value::Map(own), Value::Map(more)) = (&mut own.value.value, section.value.value) else { return Ok(()) };
        for item in more.0 {
            match own.0.iter().find(|known| known.name == item.name) {
                Some(known) if section.name == "services" => {
                    return Err(item.place.error(format!("the included service `{}` is already defined at {}", item.name, known.place)));
                }
                Some(_) => {}
                None => own.0.push(item),
            }
        }
        Ok(())
    }

    /// A service, together with the fields of the service that it extends.
    fn extended(&self, mut service: Map, all: &Map, variables: &Variables, depth: usize) -> Result<Map, String> {
        let Some(Entry { value: extends, .. }) = service.take("extends") else { return Ok(service) };
        let place = &extends.place;
        if depth > DEPTH_MAX {
            return Err(place.error(format!("`extends` is nested more than {DEPTH_MAX} levels deep")));
        }
        let text = |map: &Map, name: &str| match map.get(name).map(|node| &node.value) {
            Some(Value::Text(text)) => Some(text.text.clone()),
            _ => None,
        };
        let (name, file) = match &extends.value {
            Value::Text(name) => (name.text.clone(), None),
            Value::Map(map) => (text(map, "service").ok_or_else(|| place.error("`extends` needs a `service`"))?, text(map, "file")),
            _ => return Err(place.error("`extends` needs the name of a service")),
        };
        let others = match file {
            None => all.clone(),
            Some(file) => {
                let path = plain_path(&place.file.folder.join(file));
                let mut top = self.file(&path, path.parent().unwrap_or(&path), variables).map_err(|why| place.error(why))?;
                match top.take("services").map(|services| services.value.value) {
                    Some(Value::Map(services)) => services,
                    _ => Map::default(),
                }
            }
        };
        let Some(Value::Map(base)) = others.get(&name).map(|node| &node.value) else {
            return Err(place.error(format!("`extends` names the service `{name}`, which does not exist")));
        };
        let mut base = self.extended(base.clone(), &others, variables, depth + 1)?;
        merge::services(&mut base, service);
        Ok(base)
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
        Value::List(items) => Ok(items.into_iter().map(texts).collect::<Result<Vec<_>, _>>()?.concat()),
        _ => Err(node.place.error("this must be a path or a list of paths")),
    }
}
