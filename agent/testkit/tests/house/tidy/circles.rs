//! Finds import cycles ("circles") between modules.
//!
//! The search looks at imports between sibling modules. A folder and everything in it count as one
//! module, so two folders that import each other are a circle, too. The folder's own file
//! (`mod.rs`) and the modules in the folder may import each other: this is not reported as a
//! circle.
//!
//! The folders of the six subjects do not count as modules, because subjects refer to each other: a
//! service has volumes, and a volume its services. Their files count as siblings, so they still may
//! form no circle. In the model, the subjects also have an order, which
//! [`Modules::upward_imports`] checks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

type Path = Vec<String>;

const SUBJECTS: [&str; 6] = ["cluster", "machines", "projects", "services", "volumes", "network"];

/// The search follows at most this many re-exports in a row.
const EXPORTS_MAX: usize = 8;

/// The keywords that introduce an item's name.
const ITEMS: [&str; 9] =
    ["const", "enum", "fn", "mod", "static", "struct", "trait", "type", "union"];

/// The modules of one crate, keyed by path. The crate's root module has an empty path.
#[derive(Default)]
pub struct Modules(BTreeMap<Path, Module>);

#[derive(Default)]
struct Module {
    /// The names of the module's items. The set also contains the names of methods. That is
    /// harmless, because a path in another module never begins with a method's name.
    items: BTreeSet<String>,
    /// For each name that the module imports with `use`, the path that it refers to.
    imports: BTreeMap<String, Path>,
    /// The modules from which `use module::*` brings in all names.
    globs: BTreeSet<Path>,
    /// All paths that the module uses.
    uses: BTreeSet<Path>,
}

/// Maps each module to the sibling modules that it uses. Each dependency has one example, such as
/// `drivers/peers uses crate::drivers::api::logs`.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

impl Modules {
    /// Adds a source file. `file` is its path relative to `src/`. `code` must contain no comments
    /// and no tests.
    pub fn add(&mut self, file: &str, code: &str) {
        let mut path: Path = file.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
        if path.last().is_some_and(|name| ["mod", "lib", "main"].contains(&name.as_str())) {
            path.pop();
        }
        let module = self.0.entry(path).or_default();
        let tokens = tokens(code);
        let mut rest = tokens.as_slice();
        let mut before = "";
        while let Some((first, after)) = rest.split_first() {
            rest = after;
            // In a type, `use<'a>` lists lifetimes and is not an import.
            if *first == "use" && after.first() != Some(&"<") {
                let mut found = Vec::new();
                rest = read_tree(after, &[], &mut found);
                found.into_iter().for_each(|(name, path)| module.import(name, path));
            } else if ITEMS.contains(first) {
                module.items.extend(after.first().map(|name| (*name).to_owned()));
            } else if is_name(first) && before != "::" {
                let mut path = vec![(*first).to_owned()];
                while let ["::", name, after @ ..] = rest
                    && is_name(name)
                {
                    path.push((*name).to_owned());
                    rest = after;
                }
                // Skip single names: they are either defined in this module or imported by a `use`
                // line.
                if path.len() > 1 {
                    module.uses.insert(path);
                }
            }
            before = first;
        }
    }

    /// One line for each circle.
    pub fn circles(&self) -> Vec<String> {
        let mut found = Vec::new();
        for (folder, graph) in self.graphs() {
            for start in graph.keys() {
                // The search finds a circle once for each of its members, so report only the result
                // that starts at the member with the smallest name.
                let Some(circle) =
                    circle(&graph, start).filter(|circle| circle.iter().min() == Some(&start))
                else {
                    continue;
                };
                let after = circle.iter().cycle().skip(1);
                let lines: Vec<&str> =
                    circle.iter().zip(after).map(|(from, to)| graph[*from][*to].as_str()).collect();
                found.push(format!("{}: {}", folder.join("/"), lines.join(", ")));
            }
        }
        found
    }

    /// Returns one line for each import from a folder of a higher level. `levels` lists folders at
    /// the top of the crate, the lowest level first. Other modules are not checked.
    pub fn upward_imports(&self, levels: &[&[&str]]) -> Vec<String> {
        let level = |path: &[String]| {
            let folder = path.first()?;
            levels.iter().position(|folders| folders.contains(&folder.as_str()))
        };
        let mut found = Vec::new();
        for (from, module) in &self.0 {
            let Some(own_level) = level(from) else { continue };
            for path in &module.uses {
                // With a re-export, the path names another folder than the one with the definition.
                let named = if path[0] == "crate" { level(&path[1..]) } else { None };
                let defining = self.resolve(from, path, 0).and_then(|to| level(&to));
                if named.max(defining) > Some(own_level) {
                    found.push(format!("{} uses {}", from.join("/"), path.join("::")));
                }
            }
        }
        found
    }

    /// Returns one graph for each folder, with the dependencies between the modules in that folder.
    fn graphs(&self) -> BTreeMap<Path, Graph> {
        let mut graphs: BTreeMap<Path, Graph> = BTreeMap::new();
        for (from, module) in &self.0 {
            for path in &module.uses {
                let Some(to) = self.resolve(from, path, 0) else { continue };
                let from = self.without_subjects(from);
                let to = self.without_subjects(&to);
                let shared = from.iter().zip(&to).take_while(|(one, other)| one == other).count();
                if let (Some(one), Some(other)) = (from.get(shared), to.get(shared)) {
                    let graph = graphs.entry(from[..shared].to_vec()).or_default();
                    let line = format!("{} uses {}", from.join("/"), path.join("::"));
                    graph.entry(one.clone()).or_default().entry(other.clone()).or_insert(line);
                }
            }
        }
        graphs
    }

    /// Joins the name of a subject's folder with the next name. A layer has subjects if it has all
    /// six.
    fn without_subjects(&self, path: &[String]) -> Path {
        let mut names = Path::new();
        for (index, name) in path.iter().enumerate() {
            let is_in_subject = path[..index].split_last().is_some_and(|(folder, layer)| {
                let exists = |subject: &&str| {
                    self.0.contains_key(&[layer, &[(*subject).to_owned()]].concat())
                };
                SUBJECTS.contains(&folder.as_str()) && SUBJECTS.iter().all(exists)
            });
            match names.last_mut() {
                Some(folder) if is_in_subject => *folder = format!("{folder}/{name}"),
                _ => names.push(name.clone()),
            }
        }
        names
    }

    /// Resolves `path` as it appears in the module `from`. Returns the module that defines the
    /// item, or `None` if the definition is in another crate.
    fn resolve(&self, from: &[String], path: &[String], exports: usize) -> Option<Path> {
        let mut at = from.to_vec();
        let mut names = path;
        match path.first()?.as_str() {
            "crate" => (at, names) = (Path::new(), &path[1..]),
            "self" => names = &path[1..],
            "super" => {}
            name if self.0.contains_key(&[from, &[name.to_owned()]].concat()) => {}
            _ => return self.resolve_import(from, path, exports),
        }
        for (index, name) in names.iter().enumerate() {
            if name == "super" {
                at.pop();
                continue;
            }
            at.push(name.clone());
            if self.0.contains_key(&at) {
                continue;
            }
            at.pop();
            // If a folder's `mod.rs` merely re-exports a name, the name belongs to the module that
            // defines it.
            return Some(self.resolve_import(&at, &names[index..], exports).unwrap_or(at));
        }
        Some(at)
    }

    /// Like `resolve`, for a path that begins with a name from a `use` line of the module `at`.
    /// Also returns `None` if no `use` line has this name.
    fn resolve_import(&self, at: &[String], path: &[String], exports: usize) -> Option<Path> {
        let (name, rest) = path.split_first()?;
        let module = self
            .0
            .get(at)
            .filter(|module| exports < EXPORTS_MAX && !module.items.contains(name))?;
        if let Some(import) = module.imports.get(name) {
            return self.resolve(at, &[import, rest].concat(), exports + 1);
        }
        module.globs.iter().find_map(|glob| {
            let other = self.resolve(at, glob, exports + 1)?;
            match self.0.get(&other)?.items.contains(name) {
                true => self.resolve(&other, &[&["self".to_owned()], path].concat(), exports + 1),
                false => self.resolve_import(&other, path, exports + 1),
            }
        })
    }
}

impl Module {
    /// Records an import of `path`. `name` is the name under which the `use` line imports the path,
    /// or `*` for a glob import.
    fn import(&mut self, name: String, mut path: Path) {
        if name == "*" {
            path.pop();
            self.globs.insert(path.clone());
        } else {
            self.imports.insert(name, path.clone());
        }
        self.uses.insert(path);
    }
}

/// The shortest path from a module back to itself.
fn circle<'a>(graph: &'a Graph, start: &'a String) -> Option<Vec<&'a String>> {
    let mut ways = VecDeque::from([vec![start]]);
    let mut seen = BTreeSet::new();
    while let Some(way) = ways.pop_front() {
        for next in graph.get(way[way.len() - 1]).into_iter().flat_map(BTreeMap::keys) {
            if next == start {
                return Some(way);
            }
            if seen.insert(next) {
                ways.push_back([way.as_slice(), &[next]].concat());
            }
        }
    }
    None
}

/// Reads one tree of a `use` line, like `a::{b, c as d}`, into names and their paths. Returns what
/// follows the tree.
fn read_tree<'a, 'b>(
    mut rest: &'a [&'b str],
    before: &[String],
    into: &mut Vec<(String, Path)>,
) -> &'a [&'b str] {
    let mut path = before.to_vec();
    loop {
        match rest {
            ["{", inner @ ..] => {
                rest = inner;
                while !matches!(rest, [] | ["}", ..]) {
                    rest = read_tree(rest, &path, into);
                    rest = rest.strip_prefix(&[","]).unwrap_or(rest);
                }
                return rest.get(1..).unwrap_or_default();
            }
            ["::", after @ ..] => rest = after,
            ["as", name, after @ ..] => {
                into.push(((*name).to_owned(), path));
                return after;
            }
            [] | ["," | "}" | ";", ..] => {
                // `{self, …}` means the module itself.
                if path.len() > 1 && path.last().is_some_and(|name| name == "self") {
                    path.pop();
                }
                into.extend(path.last().cloned().map(|name| (name, path)));
                return rest;
            }
            [name, after @ ..] => {
                path.push((*name).to_owned());
                rest = after;
            }
        }
    }
}

/// Splits code into names, `::`, and single other characters.
pub(super) fn tokens(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = match rest.find(|letter: char| !is_letter(letter)) {
            Some(0) if rest.starts_with("::") => 2,
            Some(0) => first.len_utf8(),
            end => end.unwrap_or(rest.len()),
        };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    tokens
}

fn is_letter(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

fn is_name(token: &str) -> bool {
    token.chars().all(is_letter)
}

#[test]
fn a_circle_is_found_however_it_is_written() {
    let circles = |files: &[(&str, &str)]| {
        let mut modules = Modules::default();
        files.iter().for_each(|(file, code)| modules.add(file, code));
        modules.circles()
    };
    let below = ("low.rs", "use std::fmt; pub struct Low;");
    assert_eq!(
        circles(&[
            ("lib.rs", "mod top; mod low; use top::Top;"),
            ("top.rs", "use crate::{low::Low};"),
            below
        ]),
        [""; 0]
    );
    let back = ("low.rs", "fn up() { crate::top::call::<u8>() }");
    assert_eq!(
        circles(&[("top.rs", "use super::low as l;"), back]),
        [": low uses crate::top::call, top uses super::low"]
    );
    // A circle of three modules. One of them is imported through a re-export in `mod.rs`.
    let files = [
        ("net/mod.rs", "pub use wire::{self, Frame};"),
        ("net/wire.rs", "use crate::disk::{File as F, Folder};"),
        ("disk.rs", "use crate::clock;"),
        ("clock/mod.rs", "mod tick; use tick::Tick;"),
        ("clock/tick.rs", "use super::Clock; use crate::net::Frame;"),
    ];
    assert_eq!(
        circles(&files),
        [": clock/tick uses crate::net::Frame, net/wire uses crate::disk::File, disk uses \
          crate::clock"]
    );
    assert_eq!(circles(&files[..4]), [""; 0]);
    // A circle through a path in a function body. The path begins with the name of an imported
    // folder.
    let files = [
        ("net/mod.rs", "mod api; mod wire;"),
        ("net/api.rs", "use super::wire;"),
        ("net/wire.rs", "use crate::net; fn up() { Vec::<u8>::new(); net::api::call() }"),
    ];
    assert_eq!(circles(&files), ["net: net/api uses super::wire, net/wire uses net::api::call"]);
    // `mod.rs` re-exports everything from two modules, and one of those modules defines the
    // imported name.
    let files = [
        ("net/mod.rs", "pub use wire::*; pub use api::*;"),
        ("net/api.rs", "use super::links; pub struct Api;"),
        ("net/links.rs", "use super::Api;"),
        ("net/wire.rs", "use super::links;"),
    ];
    assert_eq!(circles(&files), ["net: net/api uses super::links, net/links uses super::Api"]);
    // Subjects may use each other, but their files may not.
    let names = SUBJECTS.map(|subject| format!("{subject}/mod.rs"));
    let mut files: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
    files.extend([
        ("services/a.rs", "use crate::volumes::b;"),
        ("volumes/b.rs", "use crate::services::c;"),
        ("services/c.rs", ""),
    ]);
    assert_eq!(circles(&files), [""; 0]);
    files.push(("services/c.rs", "use super::a;"));
    assert_eq!(circles(&files).len(), 1);
}

#[test]
fn an_import_from_a_higher_level_is_found() {
    let mut modules = Modules::default();
    for (file, code) in [
        ("low/mod.rs", ""),
        ("low/a.rs", "use crate::{beside::B, top::Top}; pub struct A;"),
        ("low/b.rs", "use crate::top::A; fn up() { super::super::top::call() }"),
        ("beside.rs", "use crate::low::a::A; pub struct B;"),
        ("top.rs", "pub use crate::low::a::A; pub struct Top; pub fn call() {}"),
    ] {
        modules.add(file, code);
    }
    assert_eq!(
        modules.upward_imports(&[&["low", "beside"], &["top"]]),
        [
            "low/a uses crate::top::Top",
            "low/b uses crate::top::A",
            "low/b uses super::super::top::call"
        ]
    );
}
