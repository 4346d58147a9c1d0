//! `develop.watch`: what `disco up --watch` does after an edit.

use super::{Service, full_name};
use crate::compose::{load::plain_path, yaml::Node};
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchRule {
    /// Its name in the project.
    pub service: String,
    /// Absolute.
    pub path: PathBuf,
    /// Where changed files go in the container. `None`: they are not copied.
    pub target: Option<String>,
    pub rebuilds: bool,
    pub restarts: bool,
    /// Runs in the container afterwards, unless it is empty.
    pub command: Vec<String>,
    ignored: Vec<String>,
    included: Vec<String>,
}

impl WatchRule {
    /// For a mounted path that is sent to the nodes: an edit applies all services again.
    pub fn of_upload(path: PathBuf) -> WatchRule {
        WatchRule { path, rebuilds: true, ..WatchRule::default() }
    }

    /// `inside`: the way from `path` to a file or folder.
    pub fn ignores(&self, inside: &Path) -> bool {
        inside != Path::new("") && self.ignored.iter().any(|pattern| is_match(pattern, inside))
    }

    pub fn covers(&self, inside: &Path) -> bool {
        !self.ignores(inside)
            && (self.included.is_empty()
                || self.included.iter().any(|pattern| is_match(pattern, inside)))
    }
}

/// A pattern is a path, or a name with at most one `*`.
fn is_match(pattern: &str, inside: &Path) -> bool {
    let pattern = pattern
        .trim_start_matches("./")
        .trim_start_matches("**/")
        .trim_end_matches("/**")
        .trim_end_matches('/');
    let is_name = |name: &str| {
        pattern
            .split_once('*')
            .map_or(name == pattern, |(start, end)| name.starts_with(start) && name.ends_with(end))
    };
    inside.starts_with(pattern)
        || inside.iter().chain([inside.as_os_str()]).any(|name| is_name(&name.to_string_lossy()))
}

/// Only `--watch` needs the rules, so a faulty one is a warning.
pub fn read(service: &mut Service) {
    let items = service
        .get("develop")
        .and_then(|develop| develop.field("watch")?.items().ok())
        .unwrap_or_default();
    for item in items {
        match rule(service, item) {
            Ok(rule) => service.watched.push(rule),
            Err(why) => service
                .shared
                .notes
                .warn(&item.place, format!("this rule of `develop.watch` has no effect: {why}")),
        }
    }
}

fn rule(service: &Service, node: &Node) -> Result<WatchRule, String> {
    let text = |name: &str| {
        node.field(name)
            .and_then(|value| value.string().ok())
            .ok_or_else(|| format!("it needs `{name}`"))
    };
    let texts = |name: &str| node.field(name).map_or(Ok(Vec::new()), Node::strings);
    let action = text("action")?;
    if !["rebuild", "restart", "sync", "sync+restart", "sync+exec"].contains(&action.as_str()) {
        return Err(format!("there is no action `{action}`"));
    }
    let command =
        node.field("exec").and_then(|exec| exec.field("command")).map(Node::words).transpose()?;
    Ok(WatchRule {
        service: full_name(service.shared.stack, service.name),
        path: plain_path(&node.place.file.folder.join(text("path")?)),
        target: action.starts_with("sync").then(|| text("target")).transpose()?,
        rebuilds: action == "rebuild",
        restarts: action.ends_with("restart"),
        command: command.into_iter().flat_map(|(words, _)| words).map(|word| word.text).collect(),
        ignored: texts("ignore")?,
        included: texts("include")?,
    })
}
