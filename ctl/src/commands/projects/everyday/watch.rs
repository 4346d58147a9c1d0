//! `disco up --watch`: brings each edit to the services.

use super::start_stop;
use crate::commands::projects::selection;
use crate::{
    commands::{
        files::cp,
        projects::apply::{self, WaitOptions},
        services::exec,
        session::ClusterSession,
    },
    compose::WatchRule,
    folder::{guard::has_keys, modules::Draft},
    review::{Caller, Command, Intent},
    terminal::message::{Exit, Failure},
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

const INTERVAL: Duration = Duration::from_millis(300);

/// The time of the last change and the size of each file.
type FileStamps = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;
type Open<'a> = &'a dyn Fn() -> Result<ClusterSession, Failure>;

/// Follows `develop.watch`, or else sends the mounted files again. It does not end.
pub async fn run(open: Open<'_>, draft: &Draft, caller: Caller) -> Result<Exit, Failure> {
    let ClusterSession { out, context, .. } = open()?;
    let mut rules: Vec<WatchRule> = draft
        .modules
        .stacks
        .iter()
        .flat_map(|stack| &stack.watched)
        .filter(|rule| draft.concerns(&rule.service))
        .cloned()
        .collect();
    if rules.is_empty() {
        rules.extend(
            draft.files.found.keys().map(|path| WatchRule::of_upload(context.folder.join(path))),
        );
    }
    out.say(if rules.is_empty() {
        "no files are sent, so there is nothing to watch"
    } else {
        "watching for edits; Ctrl-C leaves the services running"
    });
    let look = |rules: Vec<WatchRule>| {
        smol::unblock(move || rules.iter().map(files_of).collect::<Vec<FileStamps>>())
    };
    let mut before = look(rules.clone()).await;
    let mut pause = INTERVAL;
    loop {
        async_io::Timer::after(pause).await;
        let began = Instant::now();
        let now = look(rules.clone()).await;
        // A large folder must not keep a processor busy.
        pause = INTERVAL.max(began.elapsed() * 4);
        for (rule, (old, new)) in
            rules.iter().zip(before.iter().zip(&now)).filter(|(_, (old, new))| old != new)
        {
            let changed = new
                .keys()
                .chain(old.keys().filter(|path| !new.contains_key(*path)))
                .filter(|path| old.get(*path) != new.get(*path));
            if let Err(failure) = follow(open, draft, rule, changed.collect(), caller).await {
                out.complain(&failure);
            }
        }
        before = now;
    }
}

fn files_of(rule: &WatchRule) -> FileStamps {
    let mut seen = FileStamps::new();
    let mut open = vec![rule.path.clone()];
    while let Some(path) = open.pop() {
        let Ok(about) = fs::symlink_metadata(&path) else { continue };
        let inside = path.strip_prefix(&rule.path).unwrap_or(&path);
        if about.is_dir() && !has_keys(&path) && !path.ends_with(".git") && !rule.ignores(inside) {
            open.extend(
                fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()),
            );
        } else if !about.is_dir() && rule.covers(inside) {
            seen.insert(path, (about.modified().ok(), about.len()));
        }
    }
    seen
}

async fn follow(
    open: Open<'_>,
    first: &Draft,
    rule: &WatchRule,
    changed: Vec<&PathBuf>,
    caller: Caller,
) -> Result<(), Failure> {
    let mut session = open()?;
    let service = [rule.service.clone()];
    if rule.rebuilds {
        let out = session.out;
        let attempt = async || {
            let mut draft = session.draft().await?;
            draft.modules.warn(out);
            draft.scope = first.scope.clone();
            draft.scope.keeps_images = true;
            if !rule.service.is_empty() {
                draft.scope.published.remove(&rule.service);
                draft.choose(service.clone(), true);
            }
            apply::run_with(
                &mut session,
                draft,
                Intent::new(Command::Up, caller),
                WaitOptions::default(),
            )
            .await
        };
        return apply::until_current(out, attempt).await.map(drop);
    }
    let status = selection::status(&mut session, &service, false).await?;
    for task in status
        .services
        .iter()
        .flat_map(|service| &service.tasks)
        .filter(|task| task.pid != 0)
        .map(|task| format!("/{}", task.id))
    {
        let run = async |words: Vec<String>| exec::without_input(open()?, &task, words).await;
        for (path, target) in changed.iter().filter_map(|path| Some((path, rule.target.as_ref()?)))
        {
            let inside = path.strip_prefix(&rule.path).unwrap_or(path);
            let to = if inside == Path::new("") {
                PathBuf::from(target)
            } else {
                Path::new(target).join(inside)
            };
            let shown = |path: &Path| path.display().to_string();
            if path.symlink_metadata().is_err() {
                run(vec!["rm".into(), "-f".into(), shown(&to)]).await?;
                continue;
            }
            run(vec!["mkdir".into(), "-p".into(), shown(to.parent().unwrap_or(&to))]).await?;
            cp::into_task(open()?, path, &task, &to).await?;
        }
        if !rule.command.is_empty() {
            run(rule.command.clone()).await?;
        }
    }
    session.out.say(format!("{}: {} files have changed", rule.service, changed.len()));
    if rule.restarts {
        start_stop::restart_as_declared(session, &service, None, true).await.map(drop)
    } else {
        Ok(())
    }
}
