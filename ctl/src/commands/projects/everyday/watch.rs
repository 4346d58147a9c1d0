//! `disco up --watch`: watches the project folder, and syncs each edit to the services.
//!
//! A watch rule, from `develop.watch` in the Compose file, names a path, a service, and an action
//! to run after an edit. Edits are found by scanning the path repeatedly, and comparing the files'
//! stamps: their modification times, sizes and modes.

use super::start_stop;
use crate::commands::projects::selection;
use crate::{
    commands::{
        files::cp,
        projects::apply::{self, WaitOptions},
        services::exec,
        session::ClusterSession,
    },
    folder::{
        modules::Draft,
        sources::{Patterns, Sources, literal_pattern, scripts_in, walk},
    },
    review::{Caller, Command, Intent},
    terminal::{
        message::{Exit, Failure},
        names,
    },
};
use disco_compose::{WatchRule, plain_path};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

const INTERVAL: Duration = Duration::from_millis(200);
/// The first and the longest delay before a failed sync is retried. The delay doubles each time.
const RETRY_SOON: Duration = Duration::from_secs(1);
const RETRY_LATE: Duration = Duration::from_secs(16);
/// How many paths one `rm` gets.
const DELETED_AT_ONCE: usize = 200;
/// The paths that Compose never watches: git's folder, and editors' temporary files.
const ALWAYS_IGNORED: &str = "**/.git **/.idea/** **/*___jb_old___ **/*___jb_tmp___ **/.#* **/#*# **/4913 \
    **/*~ **/.*.sw[pxon] **/.*.kate-swp **/*-go-tmp-umask";

/// A function that opens a new session with the cluster.
type Open<'a> = &'a dyn Fn() -> Result<ClusterSession, Failure>;
/// File metadata, keyed by path relative to the rule's path. If the rule names a file, the key is
/// empty.
type Stamps = BTreeMap<PathBuf, Stamp>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stamp {
    Folder,
    File { modified: Option<SystemTime>, bytes: u64, mode: u32 },
}

/// A watch rule, and the state of the files that have been synced to its service.
struct Watched {
    files: Arc<WatchedFiles>,
    /// The files as they were when they last reached all of the service's tasks.
    synced: Stamps,
    /// The files as they were at the last attempt to sync, whether or not it succeeded.
    last_attempted_scan: Stamps,
    /// The last failure and its retry delay. Set until the edits have been synced.
    failed_sync: Option<FailedSync>,
}

struct WatchedFiles {
    rule: WatchRule,
    ignored: Vec<Patterns>,
    included: Patterns,
}

struct FailedSync {
    failure: Failure,
    since: Instant,
    pause: Duration,
}

/// Runs `disco up --watch`: polls the folder for edits until the command is interrupted, and
/// applies the Compose file's `develop.watch` rules to them. Without such rules, it deploys again
/// whenever an uploaded file changes.
pub async fn run(open_session: Open<'_>, draft: &Draft, caller: Caller) -> Result<Exit, Failure> {
    let ClusterSession { out, context, .. } = open_session()?;
    let declared = draft.modules.stacks.iter().flat_map(|stack| &stack.watched);
    let mut rules = Vec::from_iter(declared.filter(|rule| draft.concerns(&rule.service)).cloned());
    if rules.is_empty() {
        rules.extend(
            draft.files.contents.keys().map(|path| WatchRule::of_upload(context.folder.join(path))),
        );
    }

    let mut watches = Vec::new();
    for mut rule in rules {
        // Do not sync into a bind mount: that would overwrite the source file, perhaps after the
        // next edit.
        let is_shared =
            |path: &String| rule.path.starts_with(plain_path(&context.folder.join(path)));
        if rule.is_mounted && draft.files.on_node.keys().any(is_shared) {
            rule.target = None;
        }
        if rule.target.is_some() {
            let scripts = scripts_in(&rule.path, &context.folder);
            rule.ignored.extend(scripts.iter().map(|script| literal_pattern(script)));
        }
        let watch_error = Failure::negative(format!("cannot watch {}", rule.path.display()));
        let mut watched = Watched::new(rule).map_err(|error| watch_error.caused_by(&error))?;
        if watched.files.rule.syncs_at_first {
            // For an initial sync, treat every file as not yet sent.
            let stamps = std::mem::take(&mut watched.synced);
            watched.sync(open_session, &stamps).await?;
        }
        watches.push(watched);
    }

    out.say(if watches.is_empty() {
        "no files are sent, so there is nothing to watch"
    } else {
        "watching for edits; Ctrl-C leaves the services running"
    });

    let mut scan_time = Duration::ZERO;
    loop {
        // Sleep at least four times as long as the last scan took, so that a large folder does not
        // keep a processor busy.
        async_io::Timer::after(INTERVAL.max(std::mem::take(&mut scan_time) * 4)).await;
        for watched in &mut watches {
            let scan_start = Instant::now();
            let files = watched.files.clone();
            let stamps = smol::unblock(move || files.stamps()).await;
            scan_time += scan_start.elapsed();

            // Sync after a new edit, or when a retry is due. `None` means that nothing has failed.
            let is_retry_due = watched
                .failed_sync
                .as_ref()
                .map(|failed_sync| failed_sync.since.elapsed() >= failed_sync.pause);
            let outcome = match stamps {
                Ok(stamps)
                    if stamps != watched.last_attempted_scan || is_retry_due == Some(true) =>
                {
                    watched.follow(open_session, draft, stamps, caller).await
                }
                Err(error) if is_retry_due != Some(false) => {
                    let path = watched.files.rule.path.display();
                    Err(Failure::negative(format!("cannot watch {path}")).caused_by(&error))
                }
                _ => continue,
            };

            // Report each new failure once, and retry with exponential backoff.
            let previous = watched.failed_sync.take();
            let Err(failure) = outcome else { continue };
            if previous.as_ref().is_none_or(|previous| previous.failure != failure) {
                out.complain(&failure);
                out.say("the edits are kept, and will be sent when a retry succeeds");
            }
            let pause = previous.map_or(RETRY_SOON, |previous| RETRY_LATE.min(previous.pause * 2));
            watched.failed_sync = Some(FailedSync { failure, since: Instant::now(), pause });
        }
    }
}

impl WatchedFiles {
    /// Scans the rule's path, and returns the modification time, size and mode of each file that
    /// the rule covers, and an entry for each folder. Comparing two scans reveals the edits. A
    /// missing path is not an error.
    fn stamps(&self) -> io::Result<Stamps> {
        let WatchedFiles { rule: WatchRule { path: root, .. }, included, .. } = self;
        let mut stamps = Stamps::new();
        let mut add = |path: &Path, metadata: &fs::Metadata| {
            if included.is_empty() || included.matches(path) || path == root {
                let stamp = if metadata.is_dir() {
                    Stamp::Folder
                } else {
                    let modified = metadata.modified().ok();
                    Stamp::File { modified, bytes: metadata.len(), mode: metadata.mode() }
                };
                stamps.insert(path.strip_prefix(root).unwrap_or(path).into(), stamp);
            }
            Ok(())
        };
        let result = fs::metadata(root).and_then(|metadata| {
            if metadata.is_dir() {
                walk(root, &self.ignored, &mut add).map(drop)
            } else if self.ignored.iter().any(|list| list.matches(root)) {
                Ok(())
            } else {
                add(root, &metadata)
            }
        });
        match result {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(stamps),
        }
    }
}

impl Watched {
    /// Starts watching the files of `rule`, and treats their current state as already synced.
    /// Ignores what Compose ignores: temporary files, the rule's own patterns, and the build's
    /// `.dockerignore`.
    fn new(rule: WatchRule) -> io::Result<Watched> {
        // Match `ALWAYS_IGNORED` from the parent folder, so that it covers the watched path too.
        let parent = rule.path.parent().unwrap_or(&rule.path);
        let parse =
            |lines: &[String]| Patterns::parse(&rule.path, lines.iter().map(String::as_str));
        let mut ignored =
            vec![Patterns::parse(parent, ALWAYS_IGNORED.split(' ')), parse(&rule.ignored)];
        if let Some((context, dockerfile)) = &rule.build {
            ignored.push(Sources::new(context, dockerfile).ignored()?);
        }
        let included = parse(&rule.included);
        let files = WatchedFiles { rule, ignored, included };
        let stamps = files.stamps()?;
        Ok(Watched {
            files: Arc::new(files),
            synced: stamps.clone(),
            last_attempted_scan: stamps,
            failed_sync: None,
        })
    }

    /// Syncs the edits that a new scan has found (`stamps`) to the service's containers. If at
    /// least one edit was synced, runs the rule's action: a rebuild, a command or a restart.
    /// `draft` is the deployment with which `up --watch` began.
    ///
    /// # Errors
    /// The sync failed, and should be retried. A failed action is only printed, because it would
    /// keep failing until the next edit.
    async fn follow(
        &mut self,
        open_session: Open<'_>,
        draft: &Draft,
        stamps: Stamps,
        caller: Caller,
    ) -> Result<(), Failure> {
        self.last_attempted_scan = stamps.clone();
        let pending_count = self.count_unsynced(&stamps);
        if pending_count == 0 {
            return Ok(());
        }
        let sync_result = self.sync(open_session, &stamps).await;
        let synced_count = pending_count - self.count_unsynced(&stamps);
        if synced_count > 0 {
            let rule = &self.files.rule;
            let out = open_session()?.out;
            let action_result = if rule.rebuilds {
                rebuild(open_session()?, draft, rule, caller).await
            } else {
                out.say(format!(
                    "{}: {synced_count} files have changed",
                    names::shown(&rule.service)
                ));
                act(open_session, rule).await
            };
            if let Err(failure) = action_result {
                out.complain(&failure);
            }
        }
        sync_result
    }

    /// Counts the paths that still have to be synced.
    fn count_unsynced(&self, stamps: &Stamps) -> usize {
        let gone = self.synced.keys().filter(|path| !stamps.contains_key(*path));
        changed(&self.synced, stamps).count() + gone.count()
    }

    /// Makes the rule's target in each of the service's tasks match the scan `stamps`, by deleting
    /// and copying files. Changes that have reached all tasks are recorded in `self.synced`, so
    /// that a retry repeats only the rest.
    async fn sync(&mut self, open_session: Open<'_>, stamps: &Stamps) -> Result<(), Failure> {
        let files = self.files.clone();
        let rule = &files.rule;

        // Query the cluster even if nothing is copied, so that the edit is retried if the cluster
        // is unreachable.
        let tasks = tasks_of(&mut open_session()?, rule).await?;
        let Some(target) = rule.target.as_deref() else {
            self.synced = stamps.clone();
            return Ok(());
        };
        if tasks.is_empty() {
            return Err(Failure::negative(format!(
                "{} has no task to copy the edits to",
                rule.service
            )));
        }

        // Map a scanned path to its location on this machine and in the container. The empty path
        // means that the rule names a single file.
        let local_and_container_path = |relative: &PathBuf| {
            if relative != Path::new("") {
                return (rule.path.join(relative), Path::new(target).join(relative));
            }
            let file = fs::canonicalize(&rule.path).unwrap_or_else(|_| rule.path.clone());
            match rule.path.file_name() {
                Some(name) if target.ends_with('/') => (file, Path::new(target).join(name)),
                _ => (file, target.into()),
            }
        };

        // Delete first, because a path may have changed between file and folder.
        let deleted_paths = deleted(&self.synced, stamps);
        let paths = Vec::from_iter(
            deleted_paths.iter().map(|path| local_and_container_path(path).1.display().to_string()),
        );

        // If the rule names a single file, its target may be a folder, which must not be deleted.
        let flags = if self.synced.contains_key(Path::new("")) { "-f" } else { "-rf" };
        let mut remove_result = Ok(());
        for task in &tasks {
            remove_result = remove_result.and(remove(open_session, task, flags, &paths).await);
        }
        if remove_result.is_ok() {
            self.synced.retain(|path, _| {
                !path.ancestors().any(|ancestor| deleted_paths.contains(ancestor))
            });
        }

        // Send the changed files in one archive for each task.
        let edited = Vec::from_iter(changed(&self.synced, stamps));
        let copies = Vec::from_iter(edited.iter().map(|(path, _)| local_and_container_path(path)));
        if copies.is_empty() {
            return remove_result;
        }
        let mut copy_result = Ok(());
        for task in &tasks {
            let mut outcome = cp::files_into_task(open_session()?, copies.clone(), task).await;

            // A single file's target may be a folder, so try again with the rules of `disco cp`.
            if outcome.is_err() && stamps.contains_key(Path::new("")) {
                outcome = cp::into_task(open_session()?, &rule.path, task, Path::new(target)).await;
            }
            copy_result = copy_result.and(outcome.map(drop));
        }
        if copy_result.is_ok() {
            let edited =
                Vec::from_iter(edited.into_iter().map(|(path, stamp)| (path.clone(), *stamp)));
            self.synced.extend(edited);
        }
        remove_result.and(copy_result)
    }
}

/// Returns the entries of the scan `new` that the scan `old` lacks, or has with another stamp.
fn changed<'a>(old: &Stamps, new: &'a Stamps) -> impl Iterator<Item = (&'a PathBuf, &'a Stamp)> {
    new.iter().filter(|(path, stamp)| old.get(*path) != Some(*stamp))
}

/// Returns the paths of the scan `old` that are missing in `new`, or have changed between file and
/// folder. Paths below a returned folder are left out.
fn deleted(old: &Stamps, new: &Stamps) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::<PathBuf>::new();
    for (path, stamp) in old {
        let is_same_type = new
            .get(path)
            .is_some_and(|new_stamp| (*new_stamp == Stamp::Folder) == (*stamp == Stamp::Folder));
        if !is_same_type && paths.last().is_none_or(|last_deleted| !path.starts_with(last_deleted))
        {
            paths.insert(path.clone());
        }
    }
    paths
}

/// Returns the tasks to sync to. This includes tasks that have exited, because the edit may fix
/// them.
async fn tasks_of(session: &mut ClusterSession, rule: &WatchRule) -> Result<Vec<String>, Failure> {
    // Naming a service that does not exist is an error. A rule that rebuilds would deploy such a
    // service again, so for that rule, select the whole project instead.
    let names = Vec::from_iter((!rule.rebuilds).then(|| rule.service.clone()));
    let status = selection::status(session, &names, false).await?;
    let tasks = status.services.iter().flat_map(|service| &service.tasks);
    Ok(tasks.filter(|task| task.wanted).map(|task| format!("/{}", task.id)).collect())
}

/// Deletes `paths` inside a task by running `rm` with `flags` there.
async fn remove(
    open_session: Open<'_>,
    task: &str,
    flags: &str,
    paths: &[String],
) -> Result<(), Failure> {
    for paths in paths.chunks(DELETED_AT_ONCE) {
        let command = [&["rm", flags, "--"].map(String::from)[..], paths].concat();

        // Try as root first, because the files often belong to root. But root without capabilities
        // cannot delete another user's files, so fall back to the task's own user.
        if exec::without_input(open_session()?, task, command.clone(), Some("0")).await.is_err() {
            exec::without_input(open_session()?, task, command, None).await?;
        }
    }
    Ok(())
}

/// Runs the rule's action after a sync: its command in each of the service's tasks, and a restart
/// if the rule asks for one.
async fn act(open_session: Open<'_>, rule: &WatchRule) -> Result<(), Failure> {
    if !rule.command.is_empty() {
        for task in tasks_of(&mut open_session()?, rule).await? {
            exec::without_input(open_session()?, &task, rule.command.clone(), None).await?;
        }
    }
    if rule.restarts {
        let service = std::slice::from_ref(&rule.service);
        let options = start_stop::RestartOptions { timeout: None, wait: true, sends_edits: false };
        start_stop::restart(open_session()?, service, options).await?;
    }
    Ok(())
}

/// Deploys the folder again after an edit, which rebuilds changed images and uploads changed files.
/// Covers the rule's service and its dependencies. If the rule names no service, covers the same
/// services as at the start of `up --watch`.
///
/// A `Draft` describes a deploy: the parsed project files (`modules`), and which services to deploy
/// with which options (`scope`). `initial_draft` is the one with which `up --watch` began.
async fn rebuild(
    mut session: ClusterSession,
    initial_draft: &Draft,
    rule: &WatchRule,
    caller: Caller,
) -> Result<(), Failure> {
    let out = session.out;
    let attempt = async || {
        // Read the project files again, and warn about Compose settings that have no effect.
        let mut draft = session.draft().await?;
        draft.modules.warn(out);

        // Keep the services and flags that the user has given to `up --watch`.
        draft.scope = initial_draft.scope.clone();
        // Do not ask registries whether a tag like `postgres:17` has a newer image. Builds still
        // run.
        draft.scope.keeps_images = true;
        if !rule.service.is_empty() {
            // An image that is published in a registry lacks the edit, so build it locally.
            draft.scope.registry_images.remove(&rule.service);
            let with_dependencies = true;
            draft.choose([rule.service.clone()], with_dependencies);
        }
        let intent = Intent::new(Command::Up, caller);
        apply::run_with(&mut session, draft, intent, WaitOptions::default()).await
    };
    // This retries if somebody else changes the project during the attempt.
    apply::retry_while_stale(out, attempt).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_sees_what_compose_sees() {
        let folder = tempfile::tempdir().unwrap();
        let write = |names: &str| {
            for path in names.split(' ').map(|name| folder.path().join(name)) {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "").unwrap();
            }
        };
        write("web/old/a web/old/b web/kind/a web/stays web/src/main");
        fs::write(folder.path().join(".dockerignore"), "**/node_modules\nweb/.env").unwrap();
        let path = folder.path().join("web");
        let watched = Watched::new(WatchRule {
            ignored: vec!["build/".into()],
            build: Some((folder.path().into(), "Dockerfile".into())),
            path: path.clone(),
            ..WatchRule::default()
        })
        .unwrap();
        fs::remove_dir_all(path.join("old")).unwrap();
        fs::remove_dir_all(path.join("kind")).unwrap();
        write("web/kind web/build/a web/src/build/a web/node_modules/a web/.env web/.a.swp web/a~");
        write("web/.git/HEAD web/.disco/admin.key");
        let now = watched.files.stamps().unwrap();
        let edited = changed(&watched.synced, &now).map(|(path, _)| path.to_str().unwrap());
        assert_eq!(Vec::from_iter(edited), ["kind", "src/build", "src/build/a"]);
        assert_eq!(deleted(&watched.synced, &now), ["kind", "old"].map(PathBuf::from).into());
    }

    #[test]
    fn an_edit_is_seen_if_it_changes_either_the_size_or_the_mtime() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.conf");
        let write = |text: &str, seconds| {
            fs::write(&path, text).unwrap();
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::open(&path).unwrap().set_modified(modified).unwrap();
        };
        write("one", 2);
        let watched = Watched::new(WatchRule::of_upload(folder.path().into())).unwrap();
        for (text, seconds, waiting) in [("one", 2, 0), ("two", 1, 1), ("three", 2, 1)] {
            write(text, seconds);
            assert_eq!(watched.count_unsynced(&watched.files.stamps().unwrap()), waiting, "{text}");
        }
    }
}
