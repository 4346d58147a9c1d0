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
        modules::{
            folder_name,
            imports::{has_only_literals, imports},
            sources::Sources,
        },
    },
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        prompt::ask,
        text::plain,
    },
};
use disco_compose::{is_compose, plain_path};
use disco_model::{
    projects::{
        project::ProjectName,
        scope::{self, VersionScope},
        version::VersionStatus,
    },
    volumes::local_files::{FileList, LIST, LocalPathContent},
};
use disco_script::CALLERS_ENV;
use proto::v1::{self, project_read::Query, read_reply};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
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
    let mut fetched = Fetched::of(stored, project, &folder_name(&session.context));
    fetched.set_aside_client_code(&folder, &session.context.folder, out);
    let Fetched { mut files, mut missing, notes } = fetched;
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
    let is_missing = |name: &str| !context.folder.join(name).exists();
    let mut fetched = Fetched::of(stored, project, &folder_name(context));
    fetched.files.retain(|name, _| is_missing(name));
    fetched.set_aside_client_code(&context.folder, &context.folder, session.out);
    let Fetched { files, missing, .. } = fetched;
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
        versions.iter().find(|version| version.is(VersionStatus::Deployed)).or(versions.last());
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

    /// Renames each file to `NAME.txt` that would run on this machine once it is in `folder`, and
    /// warns of it. Anyone who can deploy the project may have written it, and client.js has the
    /// user's rights. A file that has only literal values, or is there already, keeps its name.
    fn set_aside_client_code(&mut self, folder: &Path, project_folder: &Path, out: Out) {
        let modules = client_modules(&[folder, project_folder]);
        for (name, text) in std::mem::take(&mut self.files) {
            let path = folder.join(&name);
            let is_loaded = match &modules {
                Some(modules) => modules.contains(&identity(&path)),
                None => !is_compose(&name),
            };
            let is_there = fs::read(&path).is_ok_and(|bytes| bytes == text.as_bytes());
            if !is_loaded || is_there || has_only_literals(&text) {
                self.files.entry(name).or_insert(text);
                continue;
            }
            out.say(plain(&format!(
                "warning: {name} has code that client.js would run on this machine, so it is \
                 fetched as {name}.txt: read it, and rename it if you trust it"
            )));
            self.files.insert(name + ".txt", text);
        }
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

/// Returns the [`identity`] of each module that the client.js of one of the `folders` loads, whether
/// the module exists or not. That includes hosts.js, which a client.js from `disco init` will load.
/// Returns `None` if any file may be loaded, because a name is computed or a module is unreadable.
fn client_modules(folders: &[&Path]) -> Option<BTreeSet<String>> {
    let roots = folders.iter().flat_map(|it| ["client.js", "hosts.js"].map(|name| it.join(name)));
    let mut pending = Vec::from_iter(roots);
    let mut modules = BTreeSet::new();
    while let Some(path) = pending.pop() {
        if !modules.insert(identity(&path)) || !path.exists() {
            continue;
        }
        let source = fs::read_to_string(&path).ok()?;
        if source.split("import").skip(1).any(|rest| rest.trim_start().starts_with('(')) {
            return None;
        }
        for import in imports(&source).ok()?.iter().filter(|import| !import.is_data()) {
            pending.push(plain_path(&path.with_file_name(&import.specifier)));
        }
    }
    Some(modules)
}

/// Returns a text that is equal for all paths to one file, which need not exist. It ignores case,
/// as some file systems do.
fn identity(path: &Path) -> String {
    let path = plain_path(&std::path::absolute(path).unwrap_or_else(|_| path.into()));
    let real = path.ancestors().find_map(|existing| {
        let rest = path.strip_prefix(existing).ok()?;
        Some(PathBuf::from_iter(
            existing.canonicalize().ok()?.components().chain(rest.components()),
        ))
    });
    real.unwrap_or_default().to_string_lossy().to_lowercase()
}

/// Returns whether a stored path may be written. Anyone who can deploy the project chooses these
/// paths, so they must not lead out of the folder, to client.js, or into `.git` or `.disco`. Other
/// hidden paths are allowed only for Compose files.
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
    fn no_code_is_written_that_client_js_would_run() {
        let folder = tempfile::tempdir().unwrap();
        let names = |client: &str, files: &[(&str, &str)]| {
            fs::write(folder.path().join("client.js"), client).unwrap();
            let files = files.iter().map(|(name, text)| (name.to_string(), text.to_string()));
            let mut fetched = Fetched { files: files.collect(), ..Fetched::default() };
            fetched.set_aside_client_code(folder.path(), folder.path(), Out::new(false));
            Vec::from_iter(fetched.files.into_keys()).join(" ")
        };
        let list =
            "// Servers\nexport const hosts = [{ address: 'a', port: 22, labels: { a: null } }];";
        assert_eq!(
            names("", &[("hosts.js", list), ("cluster.js", "run()")]),
            "cluster.js hosts.js"
        );
        for code in [
            "await run('touch', ['a']);",
            "export const more = [{ address: ENV.TOKEN }];",
            "export const more = [{ ENV }];",
            "export const more = `${run()}`;",
            "export const more = { get a() { return run(); } };",
            "export default class { static { run(); } }",
            "export const { a = run() } = {};",
            "import './cluster.js';",
            "export * from './cluster.js';",
        ] {
            assert_eq!(
                names("", &[("hosts.js", &format!("{list}\n{code}"))]),
                "hosts.js.txt",
                "{code}"
            );
        }

        fs::write(folder.path().join("own.js"), "import './lib/../lib/a.js';").unwrap();
        let files = [("lib/A.js", "run()"), ("lib/b.js", "run()"), ("compose.yaml", "a: b")];
        assert_eq!(names("import './own.js';", &files), "compose.yaml lib/A.js.txt lib/b.js");
        assert_eq!(names("await import(ENV.A);", &files), "compose.yaml lib/A.js.txt lib/b.js.txt");
        let unchanged = [("own.js", "import './lib/../lib/a.js';")];
        assert_eq!(names("import './own.js';", &unchanged), "own.js");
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
