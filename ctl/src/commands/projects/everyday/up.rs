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
            apply::{
                Planner, WaitOptions, group_planning_reads, keep_unselected, report_left_values,
                retry_while_stale,
            },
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
        out::Out,
        progress::Progress,
    },
};
use disco_model::{
    projects::project::ProjectName,
    services::condition::{Condition, Reason},
};
use futures_lite::FutureExt as _;
use proto::{
    Spawner,
    v1::{self, project_write::Change},
};
use serde_json::json;
use std::{io::IsTerminal as _, time::Duration};

/// How many earlier lines of each task's log are shown when `up` begins to follow the logs.
const LOG_LINES: u32 = 100;
/// How long to keep following the logs after a service has exited, so that its last lines arrive.
const LAST_LINES: Duration = Duration::from_secs(1);

/// Runs `disco up`: creates or starts the cluster if necessary, deploys the folder's services, and
/// waits until they run.
///
/// Depending on the flags, it then follows their logs, watches for edits, or waits for a service to
/// exit and returns that service's exit code.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    args: UpArgs,
) -> Result<Exit, Failure> {
    let global = with_compose_adjustments(global, &args)?;
    let prepared = prepare::cluster(&global, out, spawner, args.files.clone(), args.yes).await?;
    let is_new = prepared.is_new;
    let mut session = prepared.into_session(&global, out, spawner)?;
    // Have the client fetch and cache all that planning needs, in one round trip.
    group_planning_reads(&mut session);

    // `--from-docker` takes a running stack over, which does all the work of `up`.
    if Box::pin(from_docker::before_up(&mut session, &args)).await? {
        super::autostart::suggest(&session.context, out);
        return Ok(Exit::Done);
    }

    // A stack that was taken over from Docker keeps its images until an explicit pull.
    if args.pull == Some(Pull::Always) && !from_docker::records(&mut session).await?.is_empty() {
        // `pull::run` changes the cluster through another client, so drop this client's cache.
        session.client.end_read_group();
        super::pull::run(&global, Out { json: false, ..out }, spawner, &args.services, false)
            .await?;
    }
    // `--build` discards the `--build-arg` values that an earlier `disco build` has saved.
    if args.rebuilds {
        build::forget_arguments(&session.context)?;
    }

    let project = session.project()?;
    let intent = Intent {
        skips_builds: args.no_build,
        removes_orphans: args.removes_orphans,
        has_file_flag: !global.compose.files.is_empty() || !args.files.first.is_empty(),
        ..Intent::new(Command::Up, Caller::detect(args.yes))
    };
    let started =
        retry_while_stale(out, async || start(&mut session, &args, intent, is_new).await).await?;
    // The rest is deployed, so values that were left fail the command only at its end.
    // `--no-recreate` changes no existing service, so the next deploy reports them.
    let left = if args.no_recreate {
        Ok(())
    } else {
        report_left_values(&session, &started.draft.modules, intent.caller)
    };
    let exit =
        after_start(&global, spawner, &mut session, &args, intent.caller, &project, started).await;
    match (left, exit) {
        (Err(left), Ok(_)) => Err(left),
        (Err(left), Err(failure)) => {
            out.complain(&left);
            Err(failure)
        }
        (Ok(()), exit) => exit,
    }
}

/// Returns a copy of `global` in which the flags of `up`, such as `--scale`, have become
/// adjustments of the Compose files.
fn with_compose_adjustments(global: &GlobalFlags, args: &UpArgs) -> Result<GlobalFlags, Failure> {
    let mut global = global.clone();
    if Modules::are_there(&Context::new(&global)?) || global.compose.has_file_or_name_flags() {
        global.compose.add(&args.files);
    }
    // Naming a service on the command line enables its Compose profile.
    let adjustments = &mut global.compose.adjustments;
    adjustments.variables.ends_shell_values = true;
    adjustments.named.extend(args.services.iter().chain(&args.exit_code_from).cloned());
    adjustments.overrides.extend(args.scale.iter().map(|(name, count)| {
        (name.clone(), json!({ "scale": count, "deploy": { "replicas": count } }))
    }));

    // If the command waits for a service to exit, that service must not restart. With
    // `--abort-on-container-exit` (`aborts`), this applies to all services, which is written `*`.
    let exit_trigger = args.exit_code_from.clone().or(args.aborts.then(|| "*".to_owned()));
    adjustments
        .overrides
        .extend(exit_trigger.iter().map(|name| (name.clone(), json!({ "restart": "no" }))));
    Ok(global)
}

/// Does what `up` does once the services are deployed. Depending on the flags, it waits for a
/// service to exit, lists the tasks, watches for edits, or follows the logs.
async fn after_start(
    global: &GlobalFlags,
    spawner: &Spawner,
    session: &mut ClusterSession,
    args: &UpArgs,
    caller: Caller,
    project: &ProjectName,
    Started { draft, unchanged_status }: Started,
) -> Result<Exit, Failure> {
    let out = session.out;
    let open_session = || ClusterSession::open(global, out, spawner);

    // Prepare to follow the logs. The endless variant runs beside another wait, which must not end
    // just because the logs do.
    let selected_services: Vec<String> = draft.scope.only.iter().cloned().collect();
    let follow_logs = async || {
        let logs_args = LogsArgs { follow: true, tail: Some(LOG_LINES), ..LogsArgs::default() };
        if let Err(failure) = all_logs::run(open_session()?, &selected_services, logs_args).await {
            out.say(format!("warning: {}", failure.in_one_line()));
        }
        Ok::<_, Failure>(Exit::Done)
    };
    let follow_logs_forever = async || {
        if out.json {
            std::future::pending().await
        } else {
            follow_logs().await.and(std::future::pending::<Result<_, _>>().await)
        }
    };

    // Wait for a service to exit, then stop the others and pass on its exit code.
    if args.exit_code_from.is_some() || args.aborts {
        let exit_code_service =
            args.exit_code_from.as_ref().map(|name| draft.modules.service(name)).transpose()?;
        let code = until_one_ends(open_session()?, project, &draft, exit_code_service)
            .or(follow_logs_forever())
            .await?;
        return start_stop::stop(open_session()?, &selected_services, None, true)
            .await
            .map(|_| code);
    }

    // List the tasks, unless the output is compact and nothing has happened.
    let has_changes = unchanged_status.is_none();
    let prints_summary = has_changes || !compact::is_on();
    if prints_summary && draft.modules.restarts {
        super::autostart::suggest(&session.context, out);
    }
    if prints_summary && !out.json {
        let listing = PsArgs { summarizes_devices: true, ..PsArgs::default() };
        match unchanged_status {
            Some(status) => ps::show(session, &listing, status).await?,
            None => ps::run(session, &listing).await?,
        };
    }

    if args.watches {
        return watch::run(&open_session, &draft, caller).or(follow_logs_forever()).await;
    }
    if follows_logs(args, out) {
        out.say(
            "following the logs; Ctrl-C leaves the services running, and `disco stop` stops them",
        );
        return follow_logs().await;
    }
    Ok(Exit::Done)
}

/// Whether `up` stays in the foreground to show the logs.
fn follows_logs(args: &UpArgs, out: Out) -> bool {
    !out.json && !args.detach && std::io::stdout().is_terminal()
}

struct Started {
    /// The draft that was applied.
    draft: Draft,
    /// The cluster's last status, if the wait has ended with nothing to change or to wait for.
    unchanged_status: Option<v1::Status>,
}

/// Makes one attempt of `disco up` to plan, apply and wait.
///
/// `is_new` means that this command has created the cluster, in which case it asks fewer questions.
async fn start(
    session: &mut ClusterSession,
    args: &UpArgs,
    mut intent: Intent,
    is_new: bool,
) -> Result<Started, Failure> {
    let project = session.project()?;
    group_planning_reads(session);
    let before = selection::status(session, &[], false).await?;
    if is_new && before.projects.iter().all(|project| project.version == 0) {
        intent.command = Command::FirstUp;
    }
    let draft = draft(session, args, intent, &before).await?;
    let modules = &draft.modules;
    modules.warn(session.out);

    let requested =
        args.services.iter().map(|name| modules.service(name)).collect::<Result<Vec<_>, _>>()?;
    let named = Some(requested).filter(|names| !names.is_empty());
    let mut wait_options = WaitOptions {
        named,
        retries: true,
        deadline: Deadline(args.timeout),
        ..Default::default()
    };
    if args.no_recreate {
        return up_missing::run(session, draft.clone(), intent, wait_options, args, &before)
            .await
            .map(|()| Started { draft, unchanged_status: None });
    }

    // If the command will wait for a service to exit, it does not wait for readiness first.
    wait_options.skips = args.exit_code_from.is_some() || args.aborts;
    let mut exited = exited_services_to_rerun(args, &draft, &project, &before);

    let mut selected = selection::names(&before);
    selected.retain(|name| draft.concerns(&project.short_name(name)));
    let named = wait_options.named.as_deref();
    let recreated = services_to_recreate(args, &draft, &project, &selected, named);
    // If nothing has changed, the leader need not run cluster.js again. But it must if exited
    // services are removed below, because that run creates them again.
    intent.skips_reload = exited.is_empty();

    let settled = Planner::new(session, draft, intent).await?.settle(session).await?;
    // Removing a service and creating it again would end another login's stop.
    let left_stopped = settled.left_stopped();
    exited.retain(|name| !left_stopped.0.contains(name));
    let mut sent = settled.without(session, &exited).await?.send(session).await?;
    let index = sent.index.unwrap_or_default();

    // Recreate containers before waiting, because their old files may make a service fail. Skip
    // those that the new version replaces anyway.
    if !recreated.is_empty() {
        let status = wait_options
            .deadline
            .limit(rollout::until_loaded(&mut session.client, &project, index))
            .await?;
        recreate_unchanged(session, &recreated, &before, &status).await?;
    }

    let was_ready = |service: &v1::Service| {
        !selected.contains(&service.name) || matches!(service.condition(), Condition::Ready)
    };
    let starts_services = !recreated.is_empty() || !before.services.iter().all(was_ready);
    sent.wait(session, &mut wait_options).await?;

    // The skipped wait would have retried unchanged services that had failed, so do that here.
    if wait_options.skips {
        let progress = Progress::new(session.out);
        let status = wait_options
            .deadline
            .limit(rollout::until_loaded(&mut session.client, &project, index))
            .await?;
        let failed = rollout::scope::declared(&status, &project).filter(|service| {
            selected.contains(&service.name)
                && rollout::is_worth_a_retry(service)
                && !rollout::scope::has_changed(service, &before)
                && !exited.contains(&service.name)
        });
        let failed: Vec<String> = failed.map(|service| service.name.clone()).collect();
        rollout::retry(&mut session.client, &status, &failed, |message| progress.line(message))
            .await?;
    }

    let is_unchanged = sent.plan().lines.is_empty() && !starts_services;
    let unchanged_status = if is_unchanged { sent.final_status.take() } else { None };
    Ok(Started { draft: sent.planner().draft.clone(), unchanged_status })
}

/// Returns the services whose exit the command will wait for, but which have exited already, such
/// as a test from an earlier run. The caller removes them and creates them again. If they were
/// updated instead, a failure would be rolled back, and their old log lines would show.
///
/// A service that has data outside of volumes is never included.
fn exited_services_to_rerun(
    args: &UpArgs,
    draft: &Draft,
    project: &ProjectName,
    before: &v1::Status,
) -> Vec<String> {
    let modules = &draft.modules;
    let is_exit_awaited = |name: &str| match &args.exit_code_from {
        Some(requested) => modules.service(requested).is_ok_and(|awaited| awaited == name),
        // `--abort-on-container-exit` awaits every Compose service that this deploy covers.
        None => args.aborts && draft.concerns(name) && modules.needs.contains_key(name),
    };
    let exited = before.services.iter().filter(|service| {
        service.own_data.is_empty()
            && !service.tasks.iter().any(selection::may_run)
            && is_exit_awaited(&project.short_name(&service.name))
    });
    exited.map(|service| service.name.clone()).collect()
}

/// Returns those of the `selected` services that get new containers because of `--force-recreate`
/// or `-V`. `named` lists the services on the command line, if there are any.
fn services_to_recreate(
    args: &UpArgs,
    draft: &Draft,
    project: &ProjectName,
    selected: &[String],
    named: Option<&[String]>,
) -> Vec<String> {
    let mut recreated = selected.to_vec();
    recreated.retain(|name| {
        let name = project.short_name(name).into_owned();
        // As in Compose, the services that the named ones need keep their containers.
        let is_named = named.is_none_or(|named| named.contains(&name));
        // `recreates` is `--force-recreate`. `renewed` lists the services to which `-V` gives new
        // anonymous volumes.
        args.recreates && is_named || draft.renewed.contains(&name)
    });
    recreated
}

/// Gives new containers to those of the services `names` that have the same tasks in `status` as
/// `before` the deploy.
async fn recreate_unchanged(
    session: &mut ClusterSession,
    names: &[String],
    before: &v1::Status,
    status: &v1::Status,
) -> Result<(), Failure> {
    let to_recreate = status
        .services
        .iter()
        .filter(|candidate| names.contains(&candidate.name) && has_same_tasks(candidate, before));
    let to_recreate: Vec<String> = to_recreate.map(|service| service.name.clone()).collect();
    selection::change(session, &to_recreate, Change::ServicesRecreate).await?;
    Ok(())
}

/// Reads the folder's configuration as a draft of the next version, and applies the flags of `up`
/// to it: which services to deploy, what happens to orphans, and which images and volumes to use.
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

    // Orphans are removed with `--remove-orphans`, and also with `--yes` if neither a service nor a
    // file is named. They must be listed for removal only if services are named: a whole apply
    // removes whatever it lacks.
    let orphans = keep_unselected(session, &mut draft, before).await?;
    let is_whole_project = args.services.is_empty();
    if !(args.removes_orphans || args.yes && is_whole_project && !intent.has_file_flag) {
        draft.scope.kept_if_undeclared.extend(orphans);
    } else if !is_whole_project {
        draft.scope.removed.extend(orphans);
    }

    let named = args.services.iter().chain(&args.exit_code_from);
    draft.scope.named = named.map(|name| draft.modules.service(name)).collect::<Result<_, _>>()?;

    // Select the named services and, without `--no-deps`, their dependencies.
    if !is_whole_project {
        let mut names = Vec::from_iter(draft.scope.named.iter().cloned());
        // Only the cluster runs cluster.js, and so knows what its services need.
        if !args.no_deps && names.iter().any(|name| !draft.modules.needs.contains_key(name)) {
            let planner = Planner::new(session, draft.clone(), intent).await?;
            names = planner.dependencies(session, names).await?;
        }
        draft.choose(names, !args.no_deps);
    }
    if args.renews_volumes {
        // As in Compose, `-V` does not renew the volumes of the named services' dependencies.
        draft.renewed = if is_whole_project {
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
    draft.warn_of_kept_orphans(session.out);
    Ok(draft)
}

/// Returns whether the current version of `service` still has a container that existed in the
/// status `before` the deploy. This is always false for a scheduled job.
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

/// Waits for the service `named` (`--exit-code-from`) to exit, and returns its exit code.
///
/// Without a name, waits for any service that `up` has just deployed (`deployment`). Jobs that
/// other services wait for do not count, because they are expected to exit.
///
/// # Errors
/// The cluster does not answer, or a service cannot run, so that the wait might never end.
async fn until_one_ends(
    mut session: ClusterSession,
    project: &ProjectName,
    deployment: &Draft,
    named: Option<String>,
) -> Result<Exit, Failure> {
    let mut watch = StatusWatch::default();
    loop {
        let status = watch
            .next(&mut session.client)
            .await
            .context("cannot check whether the services have exited")?;

        let mut codes = Vec::new();
        let mut failure = None;
        let mut may_exit = false;
        for service in rollout::scope::declared(status, project) {
            let name = project.short_name(&service.name);
            let should_keep_running = is_expected_to_keep_running(deployment, &name);
            let is_awaited = match &named {
                Some(named) => *named == name,
                None => should_keep_running,
            };
            may_exit |= is_awaited && !service.stopped;
            if is_awaited && let Some(code) = exit_code_of(service) {
                codes.push(code);
            } else if let Some(problem) = service.condition().blocking_cause() {
                // Fail if an awaited service cannot run. Also fail if another long-running service
                // could not start, which the cluster reports as `UpdateStopped`.
                let has_failed_to_start = problem.reason == Reason::UpdateStopped;
                if is_awaited || (should_keep_running && has_failed_to_start) {
                    let summary = format!("service {name} does not run");
                    failure = Some(Failure::negative(summary).because(&problem.message));
                }
            }
        }

        // If several services exit together, take the highest code, so that a success cannot hide a
        // failure. Pause before returning, so that the last log lines can arrive.
        if let Some(code) = codes.into_iter().max() {
            async_io::Timer::after(LAST_LINES).await;
            return Ok(Exit::Program(code as u8));
        }
        if let Some(failure) = failure {
            async_io::Timer::after(LAST_LINES).await;
            return Err(failure);
        }
        if !may_exit {
            return Err(Failure::negative(
                "no service is left whose exit this command could wait for",
            )
            .because("they were stopped or removed")
            .hint("`disco events` shows who has done that"));
        }
    }
}

/// Returns whether the service `name` is part of `deployment`, and is not a job that other services
/// wait for. Such a job is expected to exit, and its failure shows in the services that need it.
fn is_expected_to_keep_running(deployment: &Draft, name: &str) -> bool {
    let mut dependencies = deployment.modules.needs.values();
    deployment.concerns(name) && !dependencies.any(|needs| needs.jobs.contains(name))
}

/// Returns the highest exit code among the exited tasks of the service's current version. As in a
/// shell, death by a signal counts as 128 plus the signal's number.
fn exit_code_of(service: &v1::Service) -> Option<i32> {
    let exited_tasks =
        service.tasks.iter().filter(|task| task.version == service.version && task.has_ended());
    exited_tasks
        .filter_map(|task| task.exit_code.or(task.exit_signal.map(|signal| 128 + signal)))
        .max()
}
