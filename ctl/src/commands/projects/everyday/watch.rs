//! `disco up --watch`: watches the folder, and syncs each edit to the services.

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
        sources::{Patterns, Sources, walk},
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
/// The first and the longest pause before edits that have not arrived are sent again.
const RETRY_SOON: Duration = Duration::from_secs(1);
const RETRY_LATE: Duration = Duration::from_secs(16);
/// How many paths one `rm` gets.
const DELETED_AT_ONCE: usize = 200;
/// The paths that Compose never watches: git's folder, and editors' temporary files.
const NEVER: &str = "**/.git **/.idea/** **/*___jb_old___ **/*___jb_tmp___ **/.#* **/#*# **/4913 \
    **/*~ **/.*.sw[pxon] **/.*.kate-swp **/*-go-tmp-umask";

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
    arrived: Stamps,
    /// The files at the last attempt.
    tried: Stamps,
    /// The last failure and its retry delay. Set until the edits have been synced.
    setback: Option<Setback>,
}

struct WatchedFiles {
    rule: WatchRule,
    ignored: Vec<Patterns>,
    included: Patterns,
}

struct Setback {
    failure: Failure,
    since: Instant,
    pause: Duration,
}

/// Polls for edits until the command is interrupted. Applies the `develop.watch` rules, or resends
/// the mounted files if there are none.
pub async fn run(open: Open<'_>, draft: &Draft, caller: Caller) -> Result<Exit, Failure> {
    let ClusterSession { out, context, .. } = open()?;
    let declared = draft.modules.stacks.iter().flat_map(|stack| &stack.watched);
    let mut rules = Vec::from_iter(declared.filter(|rule| draft.concerns(&rule.service)).cloned());
    if rules.is_empty() {
        rules.extend(
            draft.files.found.keys().map(|path| WatchRule::of_upload(context.folder.join(path))),
        );
    }

    let mut all = Vec::new();
    for mut rule in rules {
        // Do not sync into a bind mount: that would overwrite the source file, perhaps after the
        // next edit.
        let is_shared =
            |path: &String| rule.path.starts_with(plain_path(&context.folder.join(path)));
        if rule.is_mounted && draft.files.on_node.keys().any(is_shared) {
            rule.target = None;
        }
        let cannot = Failure::negative(format!("cannot watch {}", rule.path.display()));
        let mut watched = Watched::new(rule).map_err(|error| cannot.caused_by(&error))?;
        if watched.files.rule.syncs_at_first {
            let now = std::mem::take(&mut watched.arrived);
            watched.sync(open, &now).await?;
        }
        all.push(watched);
    }

    out.say(if all.is_empty() {
        "no files are sent, so there is nothing to watch"
    } else {
        "watching for edits; Ctrl-C leaves the services running"
    });

    let mut looking = Duration::ZERO;
    loop {
        // A large folder must not keep a processor busy.
        async_io::Timer::after(INTERVAL.max(std::mem::take(&mut looking) * 4)).await;
        for watched in &mut all {
            let began = Instant::now();
            let files = watched.files.clone();
            let now = smol::unblock(move || files.stamps()).await;
            looking += began.elapsed();

            let is_due = watched.setback.as_ref().map(|it| it.since.elapsed() >= it.pause);
            let outcome = match now {
                Ok(now) if now != watched.tried || is_due == Some(true) => {
                    watched.follow(open, draft, now, caller).await
                }
                Err(error) if is_due != Some(false) => {
                    let path = watched.files.rule.path.display();
                    Err(Failure::negative(format!("cannot watch {path}")).caused_by(&error))
                }
                _ => continue,
            };

            // Report each new failure once, and retry with exponential backoff.
            let before = watched.setback.take();
            let Err(failure) = outcome else { continue };
            if before.as_ref().is_none_or(|before| before.failure != failure) {
                out.complain(&failure);
                out.say("the edits are kept, and will be sent when a retry succeeds");
            }
            let pause = before.map_or(RETRY_SOON, |before| RETRY_LATE.min(before.pause * 2));
            watched.setback = Some(Setback { failure, since: Instant::now(), pause });
        }
    }
}

impl WatchedFiles {
    fn stamps(&self) -> io::Result<Stamps> {
        let WatchedFiles { rule: WatchRule { path: top, .. }, included, .. } = self;
        let mut stamps = Stamps::new();
        let mut add = |path: &Path, about: &fs::Metadata| {
            if included.is_empty() || included.matches(path) || path == top {
                let stamp = if about.is_dir() {
                    Stamp::Folder
                } else {
                    let modified = about.modified().ok();
                    Stamp::File { modified, bytes: about.len(), mode: about.mode() }
                };
                stamps.insert(path.strip_prefix(top).unwrap_or(path).into(), stamp);
            }
            Ok(())
        };
        let looked = fs::metadata(top).and_then(|about| {
            if about.is_dir() {
                walk(top, &self.ignored, &mut add).map(drop)
            } else if self.ignored.iter().any(|list| list.matches(top)) {
                Ok(())
            } else {
                add(top, &about)
            }
        });
        match looked {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(stamps),
        }
    }
}

impl Watched {
    fn new(rule: WatchRule) -> io::Result<Watched> {
        let above = rule.path.parent().unwrap_or(&rule.path);
        let parse =
            |lines: &[String]| Patterns::parse(&rule.path, lines.iter().map(String::as_str));
        let mut ignored = vec![Patterns::parse(above, NEVER.split(' ')), parse(&rule.ignored)];
        if let Some((context, dockerfile)) = &rule.build {
            ignored.push(Sources::new(context, dockerfile).ignored()?);
        }
        let included = parse(&rule.included);
        let files = WatchedFiles { rule, ignored, included };
        let now = files.stamps()?;
        Ok(Watched { files: Arc::new(files), arrived: now.clone(), tried: now, setback: None })
    }

    /// Syncs the edits, and runs the rule's action. A failed sync is an error, so that it is
    /// retried. A failed build or command is only reported, because it would keep failing until the
    /// next edit.
    async fn follow(
        &mut self,
        open: Open<'_>,
        draft: &Draft,
        now: Stamps,
        caller: Caller,
    ) -> Result<(), Failure> {
        self.tried = now.clone();
        let waiting = self.waiting(&now);
        if waiting == 0 {
            return Ok(());
        }
        let synced = self.sync(open, &now).await;
        let count = waiting - self.waiting(&now);
        if count > 0 {
            let rule = &self.files.rule;
            let out = open()?.out;
            let acted = if rule.rebuilds {
                rebuild(open()?, draft, rule, caller).await
            } else {
                out.say(format!("{}: {count} files have changed", names::shown(&rule.service)));
                act(open, rule).await
            };
            if let Err(failure) = acted {
                out.complain(&failure);
            }
        }
        synced
    }

    /// Counts the paths that still have to be synced.
    fn waiting(&self, now: &Stamps) -> usize {
        let gone = self.arrived.keys().filter(|path| !now.contains_key(*path));
        changed(&self.arrived, now).count() + gone.count()
    }

    /// Syncs deletions and edits to each task, and records those that have reached all tasks.
    async fn sync(&mut self, open: Open<'_>, now: &Stamps) -> Result<(), Failure> {
        let files = self.files.clone();
        let rule = &files.rule;

        // Query the cluster even if nothing is copied, so that the edit is retried if the cluster
        // is unreachable.
        let tasks = tasks_of(&mut open()?, rule).await?;
        let Some(target) = rule.target.as_deref() else {
            self.arrived = now.clone();
            return Ok(());
        };
        if tasks.is_empty() {
            return Err(Failure::negative(format!(
                "{} has no task to copy the edits to",
                rule.service
            )));
        }

        // The path on this machine, and that in the container.
        let both = |below: &PathBuf| {
            if below != Path::new("") {
                return (rule.path.join(below), Path::new(target).join(below));
            }
            let file = fs::canonicalize(&rule.path).unwrap_or_else(|_| rule.path.clone());
            match rule.path.file_name() {
                Some(name) if target.ends_with('/') => (file, Path::new(target).join(name)),
                _ => (file, target.into()),
            }
        };

        // Delete first, because a path may have changed between file and folder.
        let gone = deleted(&self.arrived, now);
        let paths = Vec::from_iter(gone.iter().map(|path| both(path).1.display().to_string()));
        // The target of a single file may be a folder.
        let flags = if self.arrived.contains_key(Path::new("")) { "-f" } else { "-rf" };
        let mut removed = Ok(());
        for task in &tasks {
            removed = removed.and(remove(open, task, flags, &paths).await);
        }
        if removed.is_ok() {
            self.arrived.retain(|path, _| !path.ancestors().any(|above| gone.contains(above)));
        }

        // Send the changed files in one archive for each task.
        let edited = Vec::from_iter(changed(&self.arrived, now));
        let copies = Vec::from_iter(edited.iter().map(|(path, _)| both(path)));
        if copies.is_empty() {
            return removed;
        }
        let mut copied = Ok(());
        for task in &tasks {
            let mut outcome = cp::files_into_task(open()?, copies.clone(), task).await;
            if outcome.is_err() && now.contains_key(Path::new("")) {
                outcome = cp::into_task(open()?, &rule.path, task, Path::new(target)).await;
            }
            copied = copied.and(outcome.map(drop));
        }
        if copied.is_ok() {
            let edited = Vec::from_iter(edited.into_iter().map(|(path, it)| (path.clone(), *it)));
            self.arrived.extend(edited);
        }
        removed.and(copied)
    }
}

fn changed<'a>(old: &Stamps, new: &'a Stamps) -> impl Iterator<Item = (&'a PathBuf, &'a Stamp)> {
    new.iter().filter(|(path, stamp)| old.get(*path) != Some(*stamp))
}

/// The topmost paths that have gone, or have changed between file and folder.
fn deleted(old: &Stamps, new: &Stamps) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::<PathBuf>::new();
    for (path, stamp) in old {
        let stays =
            new.get(path).is_some_and(|it| (*it == Stamp::Folder) == (*stamp == Stamp::Folder));
        if !stays && paths.last().is_none_or(|above| !path.starts_with(above)) {
            paths.insert(path.clone());
        }
    }
    paths
}

/// Returns the tasks to sync to. This includes tasks that have exited, because the edit may fix
/// them.
async fn tasks_of(session: &mut ClusterSession, rule: &WatchRule) -> Result<Vec<String>, Failure> {
    // A rebuild brings back a service that was removed.
    let names = Vec::from_iter((!rule.rebuilds).then(|| rule.service.clone()));
    let status = selection::status(session, &names, false).await?;
    let tasks = status.services.iter().flat_map(|service| &service.tasks);
    Ok(tasks.filter(|task| task.wanted).map(|task| format!("/{}", task.id)).collect())
}

async fn remove(open: Open<'_>, task: &str, flags: &str, paths: &[String]) -> Result<(), Failure> {
    for paths in paths.chunks(DELETED_AT_ONCE) {
        let command = [&["rm", flags, "--"].map(String::from)[..], paths].concat();
        // The code often belongs to root. But a root without capabilities cannot delete the user's.
        if exec::without_input(open()?, task, command.clone(), Some("0")).await.is_err() {
            exec::without_input(open()?, task, command, None).await?;
        }
    }
    Ok(())
}

async fn act(open: Open<'_>, rule: &WatchRule) -> Result<(), Failure> {
    if !rule.command.is_empty() {
        for task in tasks_of(&mut open()?, rule).await? {
            exec::without_input(open()?, &task, rule.command.clone(), None).await?;
        }
    }
    if rule.restarts {
        let service = std::slice::from_ref(&rule.service);
        let options = start_stop::RestartOptions { timeout: None, wait: true, sends_edits: false };
        start_stop::restart(open()?, service, options).await?;
    }
    Ok(())
}

async fn rebuild(
    mut session: ClusterSession,
    first: &Draft,
    rule: &WatchRule,
    caller: Caller,
) -> Result<(), Failure> {
    let out = session.out;
    let attempt = async || {
        let mut draft = session.draft().await?;
        draft.modules.warn(out);
        draft.scope = first.scope.clone();
        draft.scope.keeps_images = true;
        if !rule.service.is_empty() {
            draft.scope.published.remove(&rule.service);
            draft.choose([rule.service.clone()], true);
        }
        let intent = Intent::new(Command::Up, caller);
        apply::run_with(&mut session, draft, intent, WaitOptions::default()).await
    };
    apply::until_current(out, attempt).await.map(drop)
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
        let edited = changed(&watched.arrived, &now).map(|(path, _)| path.to_str().unwrap());
        assert_eq!(Vec::from_iter(edited), ["kind", "src/build", "src/build/a"]);
        assert_eq!(deleted(&watched.arrived, &now), ["kind", "old"].map(PathBuf::from).into());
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
            assert_eq!(watched.waiting(&watched.files.stamps().unwrap()), waiting, "{text}");
        }
    }
}
