//! `disco up`: runs whichever steps of `disco init`, `disco bootstrap` and `disco apply` are still
//! needed, for all services or the named ones.

use super::{all_logs, build, images, prepare, ps, start_stop, up_missing, watch};
use crate::commands::projects::selection;
use crate::{
    args::{
        GlobalFlags,
        table::{LogsArgs, PsArgs, Pull, UpArgs},
    },
    cluster::{
        rollout::{self, Deadline},
        status_watch::StatusWatch,
    },
    commands::{
        projects::{
            apply::{Planner, WaitOptions, until_current},
            from_docker,
        },
        session::ClusterSession,
    },
    folder::{
        context::Context,
        modules::{Draft, Modules},
    },
    review::{Caller, Command, Intent},
    terminal::{
        compact,
        message::{Exit, Failure, FailureContext as _},
        names,
        out::Out,
        progress::Progress,
    },
};
use disco_model::{
    projects::project::ProjectName,
    services::condition::{Cause, Condition, Reason},
};
use futures_lite::FutureExt as _;
use proto::{
    Spawner,
    v1::{self, project_write::Change},
};
use serde_json::json;
use std::{io::IsTerminal as _, time::Duration};

/// How many earlier lines of each task the logs begin with.
const LOG_LINES: u32 = 100;
/// How long the last lines of a task may take to arrive.
const LAST_LINES: Duration = Duration::from_secs(1);

pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    args: UpArgs,
) -> Result<Exit, Failure> {
    let mut global = global.clone();
    if Modules::are_there(&Context::new(&global)?) || global.compose.choose_files() {
        global.compose.add(&args.files);
    }
    let adjustments = &mut global.compose.adjustments;
    adjustments.named.extend(args.services.iter().chain(&args.exit_code_from).cloned());
    adjustments.overrides.extend(args.scale.iter().map(|(name, count)| {
        (name.clone(), json!({ "scale": count, "deploy": { "replicas": count } }))
    }));

    // If the command waits for a service to exit, that service must not restart.
    let awaited = args.exit_code_from.clone().or(args.aborts.then(|| "*".to_owned()));
    adjustments
        .overrides
        .extend(awaited.iter().map(|name| (name.clone(), json!({ "restart": "no" }))));
    let is_new = prepare::cluster(&global, out, spawner, args.files.clone(), args.yes).await?;

    let open = || ClusterSession::open(&global, out, spawner);
    let mut session = open()?;
    if Box::pin(from_docker::before_up(&mut session, &args)).await? {
        super::autostart::suggest(&session.context, out);
        return Ok(Exit::Done);
    }

    // A stack that was taken over from Docker keeps its images until an explicit pull.
    if args.pull == Some(Pull::Always) && !from_docker::records(&mut session).await?.is_empty() {
        super::pull::run(&global, Out { json: false, ..out }, spawner, &args.services, false)
            .await?;
    }
    if args.rebuilds {
        build::forget_arguments(&session.context)?;
    }

    let project = session.project()?;
    let intent = Intent {
        skips_builds: args.no_build,
        asks_about_tags: args.pull.is_none() && !args.no_recreate,
        removes_orphans: args.removes_orphans,
        ..Intent::new(Command::Up, Caller::detect(args.yes))
    };
    let (draft, has_news) =
        until_current(out, async || start(open()?, &args, intent, is_new).await).await?;

    let shown: Vec<String> = draft.scope.only.iter().cloned().collect();
    let follow = async || {
        let wanted = LogsArgs { follow: true, tail: Some(LOG_LINES), ..LogsArgs::default() };
        if let Err(failure) = all_logs::run(open()?, spawner, &shown, wanted).await {
            out.say(format!("warning: {}", failure.in_one_line()));
        }
        Ok::<_, Failure>(Exit::Done)
    };
    let follow_for_ever = async || {
        if out.json {
            std::future::pending().await
        } else {
            follow().await.and(std::future::pending::<Result<_, _>>().await)
        }
    };

    // Wait for a service to exit, then stop the others and pass on its exit code.
    if awaited.is_some() {
        let named =
            args.exit_code_from.as_ref().map(|name| draft.modules.service(name)).transpose()?;
        let code = until_one_ends(open()?, &project, &draft, named).or(follow_for_ever()).await?;
        return start_stop::stop(open()?, &shown, None, true).await.map(|_| code);
    }

    let sums_up = has_news || !compact::is_on();
    if sums_up && draft.modules.restarts {
        super::autostart::suggest(&session.context, out);
    }
    if sums_up && !out.json {
        ps::run(&mut session, &PsArgs::default()).await?;
    }

    if args.watches {
        return watch::run(&open, &draft, intent.caller).or(follow_for_ever()).await;
    }
    if !out.json && !args.detach && std::io::stdout().is_terminal() {
        out.say(
            "following the logs; Ctrl-C leaves the services running, and `disco stop` stops them",
        );
        return follow().await;
    }
    Ok(Exit::Done)
}

/// Makes one attempt to plan, apply and wait. Returns the draft, and whether there was anything to
/// change or to wait for. `is_new` means that this command has created the cluster.
async fn start(
    mut session: ClusterSession,
    args: &UpArgs,
    mut intent: Intent,
    is_new: bool,
) -> Result<(Draft, bool), Failure> {
    let project = session.project()?;
    let before = selection::status(&mut session, &[], false).await?;
    if is_new && before.projects.iter().all(|project| project.version == 0) {
        intent.command = Command::FirstUp;
    }
    let draft = draft(&mut session, args, intent, &before).await?;
    let modules = &draft.modules;
    modules.warn(session.out);

    let typed =
        args.services.iter().map(|name| modules.service(name)).collect::<Result<Vec<_>, _>>()?;
    let named = Some(typed).filter(|names| !names.is_empty());
    let mut wait =
        WaitOptions { skips: false, named, retries: true, deadline: Deadline(args.timeout) };
    if args.no_recreate {
        return up_missing::run(session, draft.clone(), intent, wait, args, &before)
            .await
            .map(|()| (draft, true));
    }
    wait.skips = args.exit_code_from.is_some() || args.aborts;

    // Remove and recreate an awaited service that has already exited, such as a test. If it were
    // updated instead, a failure would be rolled back, and its old log lines would show.
    let is_awaited = |name: &str| match &args.exit_code_from {
        Some(typed) => modules.service(typed).is_ok_and(|awaited| awaited == name),
        None => args.aborts && draft.concerns(name) && modules.needs.contains_key(name),
    };
    let ended = before.services.iter().filter(|service| {
        service.own_data.is_empty()
            && !service.tasks.iter().any(selection::may_run)
            && is_awaited(&project.short_name(&service.name))
    });
    let ended: Vec<String> = ended.map(|service| service.name.clone()).collect();

    let mut chosen = selection::names(&before);
    chosen.retain(|name| draft.concerns(&project.short_name(name)));
    let mut recreated = chosen.clone();
    recreated.retain(|name| {
        let name = project.short_name(name).into_owned();
        // As in Compose, the services that the named ones need keep their containers.
        let is_named = wait.named.as_ref().is_none_or(|named| named.contains(&name));
        args.recreates && is_named || draft.renewed.contains(&name)
    });
    intent.skips_reload = ended.is_empty();

    let session = &mut session;
    let settled = Planner::new(session, draft, intent).await?.settle(session).await?;
    let mut sent = settled.without(session, &ended).await?.send(session).await?;
    let index = sent.index.unwrap_or_default();

    // Recreate containers before waiting, because their old files may make a service fail.
    if !recreated.is_empty() {
        let status = wait
            .deadline
            .limit(rollout::until_loaded(&mut session.client, &project, index))
            .await?;
        let due = status
            .services
            .iter()
            .filter(|it| recreated.contains(&it.name) && has_same_tasks(it, &before));
        let due: Vec<String> = due.map(|service| service.name.clone()).collect();
        selection::change(session, &due, Change::ServicesRecreate).await?;
    }

    sent.wait(session, &mut wait).await?;

    // The skipped wait would have retried unchanged services that had failed, so do that here.
    if wait.skips {
        let progress = Progress::new(session.out);
        let status = wait
            .deadline
            .limit(rollout::until_loaded(&mut session.client, &project, index))
            .await?;
        let failed = rollout::scope::declared(&status, &project).filter(|service| {
            chosen.contains(&service.name)
                && rollout::is_worth_a_retry(service)
                && !rollout::scope::has_changed(service, &before)
                && !ended.contains(&service.name)
        });
        let failed: Vec<String> = failed.map(|service| service.name.clone()).collect();
        rollout::retry(&mut session.client, &failed, |words| progress.line(words)).await?;
    }

    let was_ready = |service: &v1::Service| {
        !chosen.contains(&service.name) || matches!(service.condition(), Condition::Ready)
    };
    let is_unchanged = sent.plan().lines.is_empty()
        && recreated.is_empty()
        && before.services.iter().all(was_ready);
    Ok((sent.planner().draft.clone(), !is_unchanged))
}

/// Reads the folder's modules, and limits the draft to the services that this command selects.
/// `before` is the project's current status.
async fn draft(
    session: &mut ClusterSession,
    args: &UpArgs,
    intent: Intent,
    before: &v1::Status,
) -> Result<Draft, Failure> {
    let project = session.project()?;
    let mut draft = session.draft().await?;
    for name in args.scale.iter().map(|(name, _)| name).chain(&args.exit_code_from) {
        draft.modules.stack_service(name)?.ok_or_else(|| draft.modules.no_service(name))?;
    }

    // Decide what happens to deployed services that the active Compose files do not declare.
    let of_stacks =
        before.services.iter().filter(|service| draft.modules.is_of_stack(&project, service));
    let existing: Vec<String> =
        of_stacks.map(|service| project.short_name(&service.name).into_owned()).collect();
    let is_whole = args.services.is_empty();
    let removes_orphans = args.removes_orphans || args.yes && is_whole;
    for name in existing.into_iter().filter(|name| !draft.modules.needs.contains_key(name)) {
        // Another call may have other files or profiles.
        if draft.modules.stack_services.contains_key(&name) || !removes_orphans {
            draft.scope.stay.insert(name);
        } else if !is_whole {
            draft.scope.removed.insert(name);
        }
    }

    // Select the named services and, without `--no-deps`, their dependencies.
    if !is_whole {
        let mut names = args
            .services
            .iter()
            .chain(&args.exit_code_from)
            .map(|name| draft.modules.service(name))
            .collect::<Result<Vec<_>, _>>()?;
        // Only the cluster runs cluster.js, and so knows what its services need.
        if !args.no_deps && names.iter().any(|name| !draft.modules.needs.contains_key(name)) {
            let planner = Planner::new(session, draft.clone(), intent).await?;
            names = planner.dependencies(session, names).await?;
        }
        draft.choose(names, !args.no_deps);
    }
    if args.renews_volumes {
        // As in Compose, the services that the named ones need stay as they are.
        draft.renewed = if is_whole {
            draft.modules.needs.keys().cloned().collect()
        } else {
            args.services
                .iter()
                .map(|name| draft.modules.service(name))
                .collect::<Result<_, _>>()?
        };
    }

    images::follow_flags(&mut draft, args, &project, before, session.out);
    images::warn_of_newer_ones_in_docker(&draft, before, session.out).await;
    for orphan in
        draft.scope.stay.iter().filter(|name| !draft.modules.stack_services.contains_key(*name))
    {
        let orphan = names::shown(orphan);
        session.out.say(format!(
            "warning: the Compose file has no service for {orphan}; `disco up --remove-orphans` \
             removes it"
        ));
    }
    Ok(draft)
}

/// Whether the service still has a container from before the apply.
fn has_same_tasks(service: &v1::Service, before: &v1::Status) -> bool {
    let is_old = |task: &v1::Task| {
        before.services.iter().flat_map(|old| &old.tasks).any(|old| old.id == task.id)
    };
    service.schedule.is_empty()
        && service
            .tasks
            .iter()
            .any(|task| task.wanted && task.version == service.version && is_old(task))
}

/// Waits for the service of `--exit-code-from` to exit, or else for any service, and returns its
/// exit code. Jobs that other services wait for count only if named.
async fn until_one_ends(
    mut session: ClusterSession,
    project: &ProjectName,
    draft: &Draft,
    named: Option<String>,
) -> Result<Exit, Failure> {
    let is_job = |name: &str| draft.modules.needs.values().any(|needs| needs.jobs.contains(name));
    let mut watch = StatusWatch::default();
    loop {
        let status = watch
            .next(&mut session.client)
            .await
            .context("cannot check whether the services have exited")?;

        let mut codes = Vec::new();
        let mut failure = None;
        for service in rollout::scope::declared(status, project) {
            let name = project.short_name(&service.name);
            let newest = service
                .tasks
                .iter()
                .filter(|task| task.version == service.version && task.has_ended());
            let code = newest
                .filter_map(|task| task.exit_code.or(task.exit_signal.map(|signal| 128 + signal)))
                .max();
            let counts = named
                .as_ref()
                .map_or(draft.concerns(&name) && !is_job(&name), |named| *named == name);
            // The failure of a job shows in the services that need it.
            let has_not_started = |cause: &Cause| {
                cause.reason == Reason::UpdateStopped && draft.concerns(&name) && !is_job(&name)
            };
            match (code, service.condition().trouble()) {
                (Some(code), _) if counts => codes.push(code),
                (_, Some(cause)) if counts || has_not_started(cause) => {
                    failure = Some(
                        Failure::negative(format!("service {name} does not run"))
                            .because(&cause.message),
                    );
                }
                _ => {}
            }
        }

        // Of services that end together, a success must not hide a failure.
        if let Some(code) = codes.into_iter().max() {
            async_io::Timer::after(LAST_LINES).await;
            return Ok(Exit::Program(code as u8));
        }
        if let Some(failure) = failure {
            async_io::Timer::after(LAST_LINES).await;
            return Err(failure);
        }
    }
}
