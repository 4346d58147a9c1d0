//! `disco run SERVICE [COMMAND…]`: runs a program in a new task of a service, and removes the task
//! afterwards.
//!
//! The cluster chooses a node for the task, as it does for any other task. The program itself runs
//! in the environment of this task, as with `disco exec`. The task ends when the program has ended,
//! when the connection from `disco` closes, or if no program is started within a minute. With
//! `--detach`, the program is the task's own command instead.

use super::{
    exec, run_dependencies,
    run_edits::{SharedEdits, may_share_folders},
    service::find,
};
use crate::{
    args::{GlobalFlags, table::RunArgs},
    cluster::{client::feature_level, rollout, status_watch::StatusWatch},
    commands::{
        projects::{
            apply::{Planner, group_planning_reads, retry_while_stale},
            everyday::prepare,
        },
        session::ClusterSession,
    },
    folder::{
        context::Context,
        modules::{Draft, Modules},
    },
    review::{Caller, Command, Intent, guards},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        meter::ProgressBar,
        names::shown,
        out::Out,
        progress::Progress,
        text::plain,
    },
};
use disco_model::{
    base::{codec, secret_text},
    services::{
        container::TextOrSecret,
        service::{
            ServiceSpec, detached_name, is_detached, is_name, one_off_name, service_of_one_off,
        },
    },
};
use proto::{
    Spawner,
    v1::{self, project_write::Change, write_request::Op},
};
use serde_json::json;
use std::collections::BTreeMap;

/// Runs `disco run`: starts a one-off task of a service, and runs a program in it. With `--detach`,
/// prints the run's name instead of attaching to the program.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    mut args: RunArgs,
) -> Result<Exit, Failure> {
    // Also accept the name that the service's container has under Docker.
    let mut global = global.clone();
    if let Ok(modules) = Modules::outline(&Context::new(&global)?)
        && let Some(service) = modules.service_of_container(&args.service)
    {
        args.service.clone_from(service);
    }

    add_compose_overrides(&mut global, &args);

    // As with Compose, the folder need not have been started before, so prepare its cluster.
    let context = Context::new(&global)?;
    let mut prepared = prepare::Prepared::default();
    if context.uses_shared_node()
        || Modules::outline(&context).is_ok_and(|modules| modules.has_stacks)
    {
        prepared = prepare::cluster(&global, out, spawner, Default::default(), args.yes).await?;
    }

    let mut session = prepared.into_session(&global, out, spawner)?;
    group_planning_reads(&mut session);
    let service = session.service_name(&args.service).await?;
    let error_summary = format!("cannot run a program with service `{}`", shown(&service));
    let status = session.client.status(false).await.context(&error_summary)?;
    session.remember(&status).await;
    feature_level::check(&status)?;

    let project = session.project()?;

    // Use the folder's current declaration of the service if possible, and otherwise the deployed
    // one.
    let intent = Intent::new(Command::Run, Caller::detect(args.yes));
    let mut edits = None;
    let attempt =
        async || task_from_folder(&mut session, &status, &service, &args, intent, &mut edits).await;
    let run = retry_while_stale(out, attempt).await?;
    let reply = match run {
        Some(run) => session.client.change(&project, Change::Run(run)).await,
        None => {
            session
                .client
                .write(Op::ServiceRun(v1::ServiceName {
                    name: find(&status.services, &service)?.name.clone(),
                }))
                .await
        }
    };

    let name_of = if args.changes.detach { detached_name } else { one_off_name };
    let name = name_of(&service, reply.context(&error_summary)?.index);
    let started = until_started(&mut session, &name, &error_summary).await.and_then(|status| {
        edits.as_ref().map_or(Ok(()), |edits: &SharedEdits| edits.check_arrived(&status, &service))
    });
    if let Err(failure) = started {
        // Best effort: the cluster also removes the task by itself, but later.
        let _ = session.client.write(Op::ServiceRemove(v1::ServiceName { name })).await;
        return Err(failure);
    }

    if args.changes.detach {
        if out.json {
            out.document(&json!({ "service": name }))?;
        } else {
            out.data(format!("{}\n", project.short_name(&name)))?;
        }
        return Ok(Exit::Done);
    }
    exec::attach(session, name, args.command, args.terminal, None, &error_summary).await
}

/// Prepares a task from the service's current declaration in the folder: starts its dependencies,
/// and uploads its images and files. Returns `None` if the deployed declaration should be used
/// instead, as for a cluster.js service without flags.
///
/// `edits` gets the edits of shared folders that the user has agreed to deploy first.
async fn task_from_folder(
    session: &mut ClusterSession,
    status: &v1::Status,
    service: &str,
    args: &RunArgs,
    intent: Intent,
    edits: &mut Option<SharedEdits>,
) -> Result<Option<v1::RunTask>, Failure> {
    let project = session.project()?;
    let out = session.out;
    // `changes` holds the flags that alter the task, such as `-e` and `--entrypoint`.
    let has_flags = args.changes != Default::default();
    let name = project.short_name(service).into_owned();
    let is_folder_service = project.owns(service) && session.is_about_folder();
    let needs_folder = has_flags || is_folder_service && uses_compose(&session.context);
    let may_have_edits =
        is_folder_service && Modules::are_there(&session.context) && may_share_folders(status);
    if !needs_folder && !may_have_edits {
        return Ok(None);
    }

    group_planning_reads(session);
    let mut draft = match session.draft().await {
        // A service of cluster.js must run even from a broken folder.
        Err(_) if !needs_folder => return Ok(None),
        draft => draft?,
    };
    // `needs` has the dependencies of the service, and is `None` unless it comes from a Compose
    // file. `-v` and `-p` work by overriding that file, so they require such a service.
    let needs = draft.modules.needs.get(&name).cloned();
    let edits_file = !args.changes.volumes.is_empty() || !args.changes.publish.is_empty();
    if needs.is_none() && edits_file || !is_folder_service {
        return Err(Failure::negative(format!(
            "these flags need a service of this folder's Compose file, which `{name}` is not"
        )));
    }
    let runs_as_deployed = needs.is_none() && !has_flags;
    let needs = needs.filter(|needs| !args.no_deps && !needs.after.is_empty());
    let mut dependencies_draft = draft.clone();

    // Limit the plan to this service, without its dependencies (`false`).
    draft.choose([name.clone()], false);
    draft.requested_build = args.rebuilds.then(Default::default);
    if !runs_as_deployed {
        guards::check_protections(&draft)?;
    }

    // Check the service and its folders first, so that a refused run starts nothing.
    if needs.is_some() || may_share_folders(status) {
        let subject = (name.as_str(), needs.is_some());
        let find = SharedEdits::find(session, status, &dependencies_draft, subject, intent);
        let found = match Box::pin(find).await {
            Err(_) if runs_as_deployed => None,
            found => found?,
        };
        if let Some(found) = found {
            Box::pin(found.deploy(session, &dependencies_draft, intent)).await?;
            *edits = Some(found);
        }
    }
    if runs_as_deployed && edits.as_ref().is_none_or(|edits| edits.is_covered_by_deploy) {
        return Ok(None);
    }

    // Start the dependencies. `keeps_images` leaves them on their current images, even if a tag now
    // points to a newer one.
    if let Some(needs) = needs {
        dependencies_draft.scope.keeps_images = true;
        dependencies_draft.choose(needs.after, true);
        run_dependencies::start(session, dependencies_draft, needs.required, intent.caller).await?;
    }

    group_planning_reads(session);
    // Plan the service, get any confirmation (`settle`), and upload its images and files.
    let settled = Planner::new(session, draft.clone(), intent).await?.settle(session).await?;
    let sent = settled.send(session).await?;
    let plan = sent.plan();
    if session.context.remote_cluster().is_some() && !edits_file {
        // The edits of shared folders are deployed by now, or with the run.
        let ignored: &[&str] = if edits.is_some() { &["volumes"] } else { &[] };
        for (service, difference) in run_dependencies::differences(plan, ignored) {
            out.say(format!(
                "this run uses changes that are not deployed to {service}: {difference}"
            ));
        }
    }

    // Take the service's spec from the plan, and apply the command's flags to it.
    let spec = plan.reply.chosen.get(service).and_then(|bytes| codec::decode(bytes).ok());
    let mut spec: ServiceSpec = spec.ok_or_else(|| {
        Failure::negative("cannot read the plan")
            .hint("use a `disco` that is as new as the cluster")
    })?;

    remove_default_host_name(&mut spec, &draft.modules, &name);
    build_task(&session.context, service, spec, args, &draft).map(Some)
}

/// Turns the flags for mounts and ports into overrides of the Compose file.
fn add_compose_overrides(global: &mut GlobalFlags, args: &RunArgs) {
    let adjustments = &mut global.compose.adjustments;
    // Naming a service enables its Compose profile.
    adjustments.named.push(args.service.clone());
    adjustments.overrides.extend(
        args.changes
            .volumes
            .iter()
            .map(|mount| (args.service.clone(), json!({ "volumes": [mount] }))),
    );
    let sources = args.changes.volumes.iter().filter_map(|mount| Some(mount.split_once(':')?.0));
    adjustments.volumes.extend(sources.filter(|source| is_name(source)).map(str::to_owned));
    if !args.changes.publish.is_empty() {
        // Without `--service-ports`, `-p` replaces the service's ports instead of adding to them.
        // The override `null` clears them.
        if !args.changes.has_ports {
            let closed = json!({ "ports": null });
            adjustments.overrides.push((args.service.clone(), closed));
        }
        adjustments
            .overrides
            .push((args.service.clone(), json!({ "ports": args.changes.publish })));
    }
}

/// Whether the folder is a Compose project, or has a cluster.js that may import Compose files.
fn uses_compose(context: &Context) -> bool {
    let imports_compose_files = || {
        std::fs::read_to_string(context.folder.join("cluster.js"))
            .map_or(true, |text| !crate::folder::modules::stacks_of(&text).is_empty())
    };
    context.call.project.is_some() || (Modules::are_there(context) && imports_compose_files())
}

/// Removes the host name from the `spec` of a run of `service`, unless the Compose file sets it.
///
/// A container resolves its own host name to itself. If the run were named after the service,
/// `psql -h db` in a run of `db` would not reach the running service.
fn remove_default_host_name(spec: &mut ServiceSpec, modules: &Modules, service: &str) {
    if let Some(container) = &mut spec.container {
        container.hostname.take_if(|host_name| is_default_host_name(modules, service, host_name));
    }
}

/// Builds the request for the one-off task from the planned `spec` of `service`, the command's
/// flags, and the secrets in `draft`.
fn build_task(
    context: &Context,
    service: &str,
    mut spec: ServiceSpec,
    args: &RunArgs,
    draft: &Draft,
) -> Result<v1::RunTask, Failure> {
    let env = exec::variables(context, &args.changes.env)?;
    // The run gets private copies of its secrets, under new names, so that the service's regular
    // tasks keep their values. `renamed` maps each original name to its copy.
    let renamed = apply_flags(&mut spec, args, &env, draft.secrets());
    // A secret may be built from Compose variables, like `postgres://app:${PASSWORD}@db`. Its
    // "composition" says where those variables are in the value. Give each copy that of its
    // original.
    let compositions = renamed
        .iter()
        .filter_map(|(old_name, secret)| {
            Some((secret.name.clone(), draft.modules.composition(old_name)?))
        })
        .collect();
    Ok(v1::RunTask {
        service: service.into(),
        spec: codec::encode(&spec),
        secrets: renamed.into_values().collect(),
        compositions,
        has_ports: args.changes.has_ports || !args.changes.publish.is_empty(),
        detached: args.changes.detach,
    })
}

/// Returns whether `service`, such as `shop-db`, has `host_name` only because that is its name in a
/// Compose file, and not because the file sets `hostname`.
fn is_default_host_name(modules: &Modules, service: &str, host_name: &str) -> bool {
    modules.stacks.iter().any(|stack| {
        let is_service_name = disco_compose::full_name(&stack.name, host_name) == service;
        let is_declared = !stack.document["services"][host_name]["hostname"].is_null();
        is_service_name && !is_declared
    })
}

/// Applies the flags of `disco run` and the variables `env` to the service's `spec`.
///
/// `secret_values` has the secrets from the project folder, by name. They may differ from the
/// deployed ones, which the service's regular tasks must keep. So the run gets private copies under
/// new names. Returns those copies, keyed by their original names.
fn apply_flags(
    spec: &mut ServiceSpec,
    RunArgs { changes, command, .. }: &RunArgs,
    env: &BTreeMap<String, String>,
    mut secret_values: BTreeMap<String, Vec<u8>>,
) -> BTreeMap<String, v1::SecretSet> {
    // Pass the non-empty values of `-e` as secrets, so that they do not appear in the spec.
    for (name, value) in env {
        let secrets = spec.env_secrets.get_or_insert_default();
        spec.env.remove(name);
        secrets.remove(name);
        if value.is_empty() {
            spec.env.insert(name.clone(), String::new());
        } else {
            // Use a temporary name that cannot collide, because no real secret has `=` in its name.
            // `use_private_secrets` renames it below.
            let temporary_name = format!("={name}");
            secrets.insert(name.clone(), temporary_name.clone());
            secret_values.insert(temporary_name, value.clone().into_bytes());
        }
    }

    spec.user = changes.user.clone().or(spec.user.take());
    spec.cwd = changes.workdir.clone().or(spec.cwd.take());
    if let Some(container) = &mut spec.container {
        container.privileged |= changes.privileged;
        // As in Docker, a new entrypoint also discards the service's command, and with it the
        // secrets that the command refers to.
        if let Some(entrypoint) = &changes.entrypoint {
            container.entrypoint = Some(disco_compose::words(entrypoint));
            spec.command = Vec::new();
            spec.command_secrets = None;
        }
    }
    if changes.detach && !command.is_empty() {
        spec.command.clone_from(command);
        spec.command_secrets = None;
    }

    use_private_secrets(spec, &secret_values)
}

/// Makes `spec` refer to this run's private copies of the secrets in `secret_values`. Each copy is
/// called `run-ID-NUMBER`. Returns the copies that `spec` uses, keyed by their old names.
fn use_private_secrets(
    spec: &mut ServiceSpec,
    secret_values: &BTreeMap<String, Vec<u8>>,
) -> BTreeMap<String, v1::SecretSet> {
    let run_id = hex::encode(disco_pki::random_bytes::<8>());
    let mut copies = BTreeMap::new();
    // Records a copy and returns its name, or returns `None` if the secret has no local value.
    let mut copy_secret = |old_name: &str| {
        let number = secret_values.keys().position(|name| name == old_name)?;
        let name = format!("run-{run_id}-{number}");
        let value = secret_values[old_name].clone();
        copies.insert(old_name.to_owned(), v1::SecretSet { name: name.clone(), value });
        Some(name)
    };

    // A reference is a secret's name, or a template that contains several such names.
    for reference in secret_references(spec) {
        *reference = secret_text::renamed(reference, &mut copy_secret);
    }
    copies
}

/// Returns all references to secrets in the files, variables and command line of `spec`.
fn secret_references(spec: &mut ServiceSpec) -> impl Iterator<Item = &mut String> {
    let in_container = spec.container.as_deref_mut().into_iter().flat_map(|container| {
        let in_files = container.files.values_mut().filter_map(|content| {
            if let TextOrSecret::Secret(name) = content { Some(name) } else { None }
        });
        let entrypoint = container.entrypoint.iter_mut().flatten();
        in_files.chain(entrypoint.filter(|word| secret_text::is_text(word)))
    });
    let in_variables = spec.env_secrets.iter_mut().flat_map(BTreeMap::values_mut);
    let in_command = spec.command_secrets.iter_mut().flat_map(BTreeMap::values_mut);
    in_container.chain(in_variables).chain(in_command)
}

/// Waits until the task of the one-off service `name` has started, and shows its progress. Fails if
/// the service disappears, or if its condition shows that it will not start. `error_summary` is the
/// first line of an error. Returns the last status.
async fn until_started(
    session: &mut ClusterSession,
    name: &str,
    error_summary: &str,
) -> Result<v1::Status, Failure> {
    let progress = Progress::new(session.out);
    let mut last_printed = String::new();
    let mut watch = StatusWatch::default();
    let meter = ProgressBar::default();

    loop {
        let status = watch.next(&mut session.client).await.context(error_summary)?;
        let Some(service) = status.services.iter().find(|service| service.name == name) else {
            // A detached run that is already gone must have started, or the cluster would have kept
            // it.
            if is_detached(name) {
                return Ok(status.clone());
            }
            // A task that is refused a volume can be gone before any status shows its error.
            let origin = service_of_one_off(name);
            let imports = rollout::unfinished_imports(status, |it| Some(it.as_str()) == origin);
            if let Some(import) = imports.into_iter().next() {
                return Err(Failure::negative(error_summary).because(import.message));
            }
            return Err(Failure::negative(error_summary).because(if last_printed.is_empty() {
                "its task no longer exists".to_owned()
            } else {
                last_printed
            }));
        };

        // Look at the task that the cluster wants to run, and not at one that it has replaced.
        let task = service.tasks.iter().find(|task| task.wanted);
        let has_run =
            |task: &v1::Task| is_detached(name) && task.exit_code.or(task.exit_signal).is_some();
        if task.is_some_and(|task| task.pid != 0 || has_run(task)) {
            return Ok(status.clone());
        }
        if let Some(cause) = service.condition().blocking_cause() {
            return Err(Failure::negative(error_summary).because(plain(&cause.message)));
        }

        let message = match task {
            Some(v1::Task { fetched: Some(percent), .. }) => {
                format!("the node fetches the image: {percent} %")
            }
            Some(task) => plain(&task.last_error),
            None => String::new(),
        };
        if !message.is_empty() && message != last_printed {
            if task.is_some_and(|task| task.fetched.is_some()) {
                progress.step(&message);
            } else {
                progress.line(&message);
            }
            last_printed = message;
        }
        if let Some(percent) = task.and_then(|task| task.fetched) {
            meter.show(&format!("fetching {}", service.image_name), Some((percent.into(), 100)));
        }
    }
}
