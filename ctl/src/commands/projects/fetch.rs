//! `disco project fetch`: writes the files of a stored version into a folder.

use super::history;
use crate::{
    args::table::FetchArgs,
    cluster::{client::mismatched, version},
    commands::session::ClusterSession,
    folder::{
        context::Context,
        files::replace_file,
        guard,
        modules::{folder_name, sources::Sources},
    },
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        prompt::ask,
        text::plain,
    },
};
use disco_compose::is_compose;
use disco_model::{
    projects::{
        project::ProjectName,
        scope::{self, VersionScope},
    },
    volumes::local_files::{FileList, LIST, LocalPathContent},
};
use disco_script::CALLERS_ENV;
use proto::v1::{self, project_read::Query, read_reply};
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

pub(super) const CANNOT: &str = "cannot fetch the project";

/// The files of a stored version, and what cannot be recovered from it.
#[derive(Debug, Default)]
struct Fetched {
    files: BTreeMap<String, String>,
    /// The paths that cannot be recovered, each with the reason.
    missing: BTreeMap<String, &'static str>,
    /// What else the user needs to reproduce the version, such as flags and variables.
    notes: Vec<String>,
}

/// Runs `disco project fetch`: writes the files of a stored version into the project folder, or
/// into `--to`. Asks before replacing files that differ, and warns about the parts of the folder
/// that a version does not store.
pub(super) async fn run(
    mut session: ClusterSession,
    project: &ProjectName,
    args: FetchArgs,
) -> Result<Exit, Failure> {
    let out = session.out;
    let stored = read(&mut session, project, args.version).await?;
    let number = stored.number;
    let folder = args.to.as_ref().map_or(session.context.folder.clone(), PathBuf::from);
    let Fetched { mut files, mut missing, notes } =
        Fetched::of(stored, project, &folder_name(&session.context));
    let write_error = |name: &str, error: io::Error| {
        Failure::error(format!("cannot write {}", plain(name))).caused_by(&error)
    };

    // Check all files before writing any, and ask before replacing one.
    let mut replaced = Vec::new();
    let mut unchanged = Vec::new();
    for (name, text) in &files {
        check_inside(&folder, name).map_err(|cause| write_error(name, cause))?;
        match fs::read(folder.join(name)) {
            Ok(bytes) if bytes == text.as_bytes() => unchanged.push(name.clone()),
            Ok(_) => replaced.push(name.as_str()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(write_error(name, error)),
        }
    }
    let question = format!("Replace {} with the text of version {number}?", replaced.join(", "));
    if !replaced.is_empty() && !ask(out, args.yes, &question).await? {
        return Err(Failure::negative("nothing was written")
            .hint("`--to FOLDER` writes the files into another folder"));
    }

    files.retain(|name, _| !unchanged.contains(name));
    for (name, text) in &files {
        write(&folder.join(name), text).map_err(|cause| write_error(name, cause))?;
        out.say(format!("wrote {}", plain(name)));
    }

    // The project folder now has this version, so a later apply need not warn about replacing it.
    if args.to.is_none() {
        version::note_seen(&mut session.client, &session.context, out, project, Some(number)).await;
    }

    missing.retain(|path, _| !folder.join(path).exists());
    for (path, reason) in &missing {
        out.say(format!("warning: {} does not come back: {reason}", plain(path)));
    }
    notes.iter().for_each(|note| out.say(format!("warning: {}", plain(note))));

    if out.json {
        out.document(&json!({
            "project": project.to_string(), "version": number, "written": Vec::from_iter(files.keys()),
            "unchanged": unchanged, "missing": Vec::from_iter(missing.keys()), "notes": notes,
        }))?;
    } else {
        out.say(format!(
            "fetched version {number} of project {project}; check with `disco plan` before you apply"
        ));
    }
    Ok(Exit::Done)
}

/// Writes those files of the project's stored version that this folder lacks, so that a folder
/// without a cluster.js can take over a restored project. Warns about needed paths that the version
/// does not store.
pub(in crate::commands) async fn write_missing(
    session: &mut ClusterSession,
    project: &ProjectName,
    context: &Context,
) -> Result<(), Failure> {
    let stored = read(session, project, None).await?;
    let Fetched { files, missing, .. } = Fetched::of(stored, project, &folder_name(context));
    let is_missing = |name: &str| !context.folder.join(name).exists();
    for (name, text) in files.iter().filter(|(name, _)| is_missing(name)) {
        let result = check_inside(&context.folder, name)
            .and_then(|()| write(&context.folder.join(name), text));
        result.with_context(|| format!("cannot write {}", plain(name)))?;
        session.out.say(format!("wrote {}", plain(name)));
    }

    // Do not warn about a bind mount that the cluster has a volume for.
    let volumes = session.client.status(false).await.context(CANNOT)?.volumes;
    for (path, reason) in missing.iter().filter(|(path, _)| is_missing(path)) {
        if volumes.iter().all(|volume| Path::new(&volume.name) != context.folder.join(path)) {
            session.out.say(format!(
                "warning: `disco up` needs {}, which is in no backup: {reason}",
                plain(path)
            ));
        }
    }
    Ok(())
}

/// Reads the files of version `number`. The default is the deployed version, or the newest if none
/// is deployed.
pub(super) async fn read(
    session: &mut ClusterSession,
    project: &ProjectName,
    number: Option<u32>,
) -> Result<v1::VersionFiles, Failure> {
    let versions = history::read(&mut session.client, project, false).await?;
    let default_version =
        versions.iter().find(|version| version.state == "in_force").or(versions.last());
    let Some(number) = number.or(default_version.map(|version| version.number)) else {
        return Err(Failure::negative(format!("nothing was ever applied to project `{project}`"))
            .hint("`disco project ls` lists the projects; name one: `disco project fetch NAME`"));
    };
    let reply = session.client.look_up(false, project, Query::VersionFiles(number)).await;
    match reply.context(CANNOT)? {
        read_reply::Result::VersionFiles(files) if files.number == number => Ok(files),
        read_reply::Result::VersionFiles(_) => {
            Err(Failure::negative(format!("project `{project}` keeps no version {number}"))
                .not_found(Some(disco_model::refusal::RefusalReason::NoVersion { version: number }))
                .hint(format!("`disco --project {project} history` lists the versions")))
        }
        _ => Err(mismatched().failure(CANNOT)),
    }
}

impl Fetched {
    /// Reconstructs a project folder from a stored version, as far as the version has its files.
    /// `folder` is the default stack name that the local project folder gives.
    fn of(stored: v1::VersionFiles, project: &ProjectName, folder: &str) -> Fetched {
        let mut modules: BTreeMap<String, String> = stored.modules.into_iter().collect();
        let sources = Sources::unpack(&stored.sources);
        let mut fetched = Fetched::default();

        // Take out the modules that `disco` generated itself.
        let mounts = FileList::from_modules(&modules);
        modules.remove(LIST);
        modules.remove(disco_script::LOCAL_RUN);
        let scope = VersionScope::parse(&modules.remove(scope::MODULE).unwrap_or_default());
        let exports = modules.remove(CALLERS_ENV).unwrap_or_default();

        // A Compose file is stored as a module in converted form. Use that only if the version
        // lacks the original sources.
        for (name, text) in modules {
            if !is_compose(&name) {
                fetched.add(name, text);
            } else if sources.is_none() {
                fetched.notes.push(format!(
                    "this version has only the declarations of {name}: import {name}.js in its \
                     place, without `with {{ … }}`"
                ));
                fetched.add(name + ".js", text);
            }
        }

        // Add the original Compose files. Those without a text were not stored.
        let Sources { files, mut variables, flags, folder: stack_name } =
            sources.unwrap_or_default();
        for (path, text) in files {
            match text {
                Some(text) => fetched.add(path, text),
                None if path.starts_with('/') => {
                    _ = fetched.missing.insert(path, "it was outside of the folder")
                }
                None => _ = fetched.missing.insert(path, "it has variables or secrets"),
            }
        }

        // Mounted files and the sources of images are not part of the stored text.
        let sent = mounts
            .contents
            .into_iter()
            .filter(|(_, content)| *content != LocalPathContent::Folder(None));
        fetched.missing.extend(sent.map(|(path, _)| {
            (path, "containers mount it; copy it from one of them with `disco cp`")
        }));
        fetched.missing.extend(
            mounts.on_node.into_keys().map(|path| (path, "containers mount it from this machine")),
        );
        let prefix = project.image_name("./");
        for path in stored.images.iter().filter_map(|name| name.strip_prefix(&prefix)) {
            fetched.missing.insert(format!("./{path}"), "an image is built from it");
        }

        // Record how the version was applied.
        variables.extend(exports.lines().filter_map(|line| Some(line.split(' ').nth(2)?.into())));
        fetched.note("this version took these variables from the shell:", variables, ", ");
        fetched.note("this version was applied with", flags, " ");
        fetched.note("this version was applied only for", scope.only, ", ");
        fetched.note(
            "this version kept these services without declaring them:",
            scope.kept_if_undeclared,
            ", ",
        );
        if let Some(name) = stack_name.filter(|name| name != folder) {
            fetched.notes.push(format!(
                "the stack `{name}` was named after its folder: to keep the name, end its import \
                 in cluster.js with `with {{ name: \"{name}\" }}`"
            ));
        }
        fetched
    }

    fn add(&mut self, path: String, text: String) {
        if may_write(&path) {
            self.files.insert(path, text);
        } else {
            self.missing.insert(path, "`disco` does not write to such a path");
        }
    }

    /// Adds a note that consists of `start` and the joined `words`, unless there are no words.
    fn note(&mut self, start: &str, words: impl IntoIterator<Item = String>, separator: &str) {
        let words = Vec::from_iter(words).join(separator);
        self.notes.extend((!words.is_empty()).then(|| format!("{start} {words}")));
    }
}

/// Returns whether a stored path may be written. Anyone who can deploy the project chooses these
/// paths, so they must not lead out of the folder, to client.js, or into `.git` or `.disco`. Other
/// hidden paths are allowed only for Compose files. Files that client.js imports, such as hosts.js,
/// are allowed, although they run on this machine too.
fn may_write(path: &str) -> bool {
    let is_allowed = |part: &str| {
        !["", ".", "..", ".git", guard::STATE_FOLDER]
            .iter()
            .any(|other| part.eq_ignore_ascii_case(other))
            && (!part.starts_with('.') || is_compose(path))
    };
    path.split('/').all(is_allowed) && !path.eq_ignore_ascii_case("client.js")
}

/// Fails if writing the relative path `name` would follow a symbolic link out of `folder`. It
/// checks the nearest parent folder that exists.
fn check_inside(folder: &Path, name: &str) -> io::Result<()> {
    let path = folder.join(name);
    let mut parents = path.ancestors().skip(1).take(name.split('/').count());
    match parents.find(|part| part.exists()).map(|part| guard::outside(folder, part)).transpose()? {
        Some(Some(real)) => Err(io::Error::other(format!(
            "a symbolic link leads outside the folder, to {}",
            real.display()
        ))),
        _ => Ok(()),
    }
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mode = fs::metadata(path).map_or(0o644, |metadata| metadata.permissions().mode() & 0o777);
    replace_file(path, text.as_bytes(), mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_without_sources_gives_its_declarations_and_no_path_leads_astray() {
        let astray = ["../a.js", "/a.js", ".disco/a.yaml", ".git/hooks/a", ".envrc", "client.js"];
        let names = ["cluster.js", "lib/a.js", "compose.yaml"].into_iter().chain(astray);
        let mut modules: Vec<_> = names.map(|name| (name.to_owned(), String::new())).collect();
        modules.push((CALLERS_ENV.into(), "export const TAG = \"1\";\n".into()));
        let stored = v1::VersionFiles {
            modules: modules.into_iter().collect(),
            images: vec!["blog/./app".into(), "nginx".into()],
            ..Default::default()
        };
        let found = Fetched::of(stored, &ProjectName::parse("blog").unwrap(), "blog");
        assert_eq!(
            Vec::from_iter(found.files.keys()),
            ["cluster.js", "compose.yaml.js", "lib/a.js"]
        );
        assert_eq!(found.missing.len(), astray.len() + 1, "{found:?}");
        assert!(found.missing.contains_key("./app"), "{found:?}");
        assert!(found.notes.last().unwrap().ends_with("shell: TAG"), "{found:?}");
    }

    #[test]
    fn no_file_is_written_through_a_link_that_leaves_the_folder() {
        let top = tempfile::tempdir().unwrap();
        let folder = top.path().join("app");
        check_inside(&folder, "lib/a.js").expect("the folder need not exist");
        fs::create_dir(&folder).unwrap();
        std::os::unix::fs::symlink("..", folder.join("up")).unwrap();
        check_inside(&folder, "lib/a.js").unwrap();
        assert!(check_inside(&folder, "up/new/a.js").is_err());
    }
}
