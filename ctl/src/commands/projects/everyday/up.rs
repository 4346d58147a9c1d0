//! `disco up`: does what is left of `disco init`, `disco bootstrap` and `disco apply`, for all
//! services or for some.

use super::{all_logs, build, images, prepare, ps, start_stop, up_missing, watch};
use crate::commands::projects::selection;
use crate::{
    args::{
        GlobalFlags,
        table::{LogsArgs, PsArgs, Pull, UpArgs},
    },
    cluster::{rollout, status_watch::StatusWatch},
    commands::{
        projects::{apply, apply::ApplyStyle, from_docker, plan},
        session::ClusterSession,
    },
    folder::{context::Context, modules::Modules},
    render::plan::is_weighty,
    terminal::{
        message::{Exit, Failure},
        out::Out,
        progress::Progress,
    },
};
use disco_model::{
    projects::{plan_line::PlannedChange, project::ProjectName},
    services::condition::{Cause, Reason},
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
    // A service whose end is awaited must not start again.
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
    // The tags of a stack from Docker move only with a pull.
    if args.pull == Some(Pull::Always) && !from_docker::records(&mut session).await?.is_empty() {
        super::pull::run(&global, Out { json: false, ..out }, spawner, &args.services).await?;
    }
    if args.rebuilds {
        build::forget_arguments(&session.context)?;
    }
    let project = session.project()?;
    let before = selection::status(&mut session, &[], false).await?;
    let modules = modules(&mut session, &args, &before).await?;
    // As with `disco bootstrap`, the first services of a cluster need no question.
    let is_empty = is_new && before.projects.iter().all(|project| project.version == 0);
    let asks = if args.removes_orphans { apply::loses_data } else { is_weighty };
    let typed =
        args.services.iter().map(|name| modules.service(name)).collect::<Result<Vec<_>, _>>()?;
    let manner = ApplyStyle {
        named: Some(typed).filter(|names| !names.is_empty()),
        asks: if is_empty { |_| false } else { asks },
        retries: true,
        ..ApplyStyle::default()
    };
    let waits = awaited.is_none();
    let named = args.exit_code_from.as_ref().map(|name| modules.service(name)).transpose()?;
    let start = async {
        if args.no_recreate {
            return up_missing::run(open()?, &modules, manner, &args, &before)
                .await
                .map(|()| modules);
        }
        // A test that has ended begins anew. As an update, its failure would be taken back, and its
        // old lines would show.
        let is_awaited = |name: &str| {
            named
                .as_ref()
                .map_or(modules.concerns(name) && modules.needs.contains_key(name), |named| {
                    named == name
                })
        };
        let has_ended = |service: &&v1::Service| {
            !waits
                && !service.tasks.iter().any(selection::may_run)
                && is_awaited(&project.short_name(&service.name))
        };
        let ended: Vec<String> = before
            .services
            .iter()
            .filter(|service| service.own_data.is_empty())
            .filter(has_ended)
            .map(|service| service.name.clone())
            .collect();
        let mut chosen = selection::names(&before);
        chosen.retain(|name| modules.concerns(&project.short_name(name)));
        let yes = args.yes || is_empty;
        let style = ApplyStyle { waits, reloads: !ended.is_empty(), ..manner };
        let mut planned = apply::Apply::plan(&mut session, modules, style, yes).await?;
        if !yes && args.pull.is_none() && std::io::stdin().is_terminal() {
            planned.ask_about_tags(&mut session).await?;
        }
        planned.ask(&mut session, args.yes).await?;
        selection::change(&mut session, &ended, Change::ServicesRemove).await?;
        let sent = planned.send(&mut session).await?;
        let index = sent.index.unwrap_or_default();
        // Before the wait, because a service may fail for the files in its container.
        if args.recreates {
            let status = rollout::until_loaded(&mut session.client, &project, index).await?;
            let due = status.services.iter().filter(|service| {
                chosen.contains(&service.name) && has_same_tasks(service, &before)
            });
            let due: Vec<String> = due.map(|service| service.name.clone()).collect();
            selection::change(&mut session, &due, Change::ServicesRecreate).await?;
        }
        let applied = planned.wait(&mut session, sent).await?;
        if !waits {
            let progress = Progress::new(out);
            let status =
                rollout::until_loaded(&mut session.client, &project, applied.index).await?;
            let failed = rollout::scope::declared(&status, &project).filter(|service| {
                chosen.contains(&service.name)
                    && rollout::is_worth_a_retry(service)
                    && !rollout::scope::has_changed(service, &before)
                    && !ended.contains(&service.name)
            });
            let failed: Vec<String> = failed.map(|service| service.name.clone()).collect();
            rollout::retry(&mut session.client, &failed, |words| progress.line(words)).await?;
        }
        Ok(applied.modules)
    };
    let late = async {
        args.timeout.map_or_else(async_io::Timer::never, async_io::Timer::after).await;
        Err(Failure::negative("the services do not run within --wait-timeout")
            .hint("the cluster keeps trying; `disco ps` shows them"))
    };
    let modules: Modules = start.or(late).await?;

    let shown: Vec<String> = modules.scope.only.iter().cloned().collect();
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
    if !waits {
        let code = until_one_ends(open()?, &project, &modules, named).or(follow_for_ever()).await?;
        return start_stop::stop(open()?, &shown, None, true).await.map(|_| code);
    }
    if modules.restarts {
        super::autostart::suggest(&session.context, out);
    }
    if !out.json {
        ps::run(&mut session, &PsArgs::default()).await?;
    }
    if args.watches {
        return watch::run(&open, &modules, args.yes).or(follow_for_ever()).await;
    }
    if !out.json && !args.detach && std::io::stdout().is_terminal() {
        out.say(
            "following the logs; Ctrl-C leaves the services running, and `disco stop` stops them",
        );
        return follow().await;
    }
    Ok(Exit::Done)
}

/// The folder's modules, with the scope of this command. `before`: the project's services.
async fn modules(
    session: &mut ClusterSession,
    args: &UpArgs,
    before: &v1::Status,
) -> Result<Modules, Failure> {
    let project = session.project()?;
    let mut modules = session.modules().await?;
    for name in args.scale.iter().map(|(name, _)| name).chain(&args.exit_code_from) {
        modules.stack_service(name)?.ok_or_else(|| modules.no_service(name))?;
    }
    let of_stacks = before.services.iter().filter(|service| modules.is_of_stack(&project, service));
    let existing: Vec<String> =
        of_stacks.map(|service| project.short_name(&service.name).into_owned()).collect();
    let is_whole = args.services.is_empty();
    let removes_orphans = args.removes_orphans || args.yes && is_whole;
    for name in existing.into_iter().filter(|name| !modules.needs.contains_key(name)) {
        // Another call may have other files or profiles.
        if modules.stack_services.contains_key(&name) || !removes_orphans {
            modules.scope.stay.insert(name);
        } else if !is_whole {
            modules.scope.removed.insert(name);
        }
    }
    if !is_whole {
        let mut names = args
            .services
            .iter()
            .chain(&args.exit_code_from)
            .map(|name| modules.service(name))
            .collect::<Result<Vec<_>, _>>()?;
        // Only the cluster runs cluster.js, and so knows what its services need.
        if !args.no_deps && names.iter().any(|name| !modules.needs.contains_key(name)) {
            names = plan::with_dependencies(session, &modules, names).await?;
        }
        modules.choose(names, !args.no_deps);
    }
    images::follow_flags(&mut modules, args, &project, before, session.out);
    images::warn_of_newer_ones_in_docker(&modules, before, session.out).await;
    if !modules.scope.removed.is_empty() {
        // An earlier release would keep them, perhaps beside their successors on one volume.
        let planned =
            plan::ask_with_logins(&mut session.client, session.out, &project, &modules).await?;
        let mut changes = up_missing::read(&planned.changes);
        if !changes.any(|change| matches!(change, PlannedChange::ServiceRemoved { .. })) {
            return Err(Failure::negative(
                "this cluster cannot remove orphans beside named services",
            )
            .hint("run `disco up --remove-orphans` without names"));
        }
    }
    for orphan in
        modules.scope.stay.iter().filter(|name| !modules.stack_services.contains_key(*name))
    {
        session.out.say(format!(
            "warning: the Compose file has no service for {orphan}; `disco up --remove-orphans` \
             removes it"
        ));
    }
    Ok(modules)
}

/// Whether the apply has left the service a container that it had before.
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

/// Returns the exit code of the service of `--exit-code-from`, or else of the first that ends. Jobs
/// that others wait for do not count.
async fn until_one_ends(
    mut session: ClusterSession,
    project: &ProjectName,
    modules: &Modules,
    named: Option<String>,
) -> Result<Exit, Failure> {
    let is_job = |name: &str| modules.needs.values().any(|needs| needs.jobs.contains(name));
    let mut watch = StatusWatch::default();
    loop {
        let status = watch
            .next(&mut session.client)
            .await
            .map_err(|e| e.failure("cannot see whether the services have ended"))?;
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
                .map_or(modules.concerns(&name) && !is_job(&name), |named| *named == name);
            // The failure of a job shows in the services that need it.
            let has_not_started = |cause: &Cause| {
                cause.reason == Reason::UpdateStopped && modules.concerns(&name) && !is_job(&name)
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
