//! The "everyday" commands, which users know from Docker Compose: `up`, `down`, `ps`, `restart` and
//! so on. They work on the named services, or else on all services of the project.
//!
//! A project folder either has a cluster of its own, or runs on the shared node: a single node on
//! the user's machine that runs all such folders, much as the Docker daemon does.

pub mod adopt;
pub mod all_logs;
pub mod autostart;
pub mod build;
pub mod config;
mod down;
mod images;
mod kill;
pub mod ls;
mod port;
pub mod prepare;
mod ps;
pub mod pull;
mod restart_configs;
mod restart_files;
mod restart_report;
pub mod search;
mod start_stop;
pub mod up;
pub mod up_missing;
mod watch;

use crate::{
    args::{
        Command, GlobalFlags,
        table::{EverydayCommand, ServiceCommand},
    },
    commands::session::ClusterSession,
    folder::{context::Context, machine::Machine, modules::Modules},
    review::Caller,
    terminal::{
        message::{Exit, Failure},
        out::Out,
    },
};
use disco_compose::{PROJECT_NAME, read_options::stack_name};

/// Fills in two Compose settings that the flags have left open.
///
/// `name` is the Compose project's name, and may come from `COMPOSE_PROJECT_NAME`. `spares_orphans`
/// makes the command leave alone the services that the files given with `-f` do not declare.
pub fn complete_flags(global: &mut GlobalFlags, command: &Command) {
    use EverydayCommand::{Down, Ps};
    let name_from_env = std::env::var(PROJECT_NAME)
        .ok()
        .filter(|name| !name.is_empty() && global.compose.name.is_none());

    // The variable applies only on the shared node. A folder that has a cluster of its own, or is
    // setting one up, has a fixed name.
    let is_setup_command = matches!(
        command,
        Command::Init { .. } | Command::InitHost(_) | Command::Add { .. } | Command::Connect { .. }
    );
    // `global.project` is Disco's own flag `--project`, which also overrides the variable.
    if let Some(name) = name_from_env
        && !is_setup_command
        && global.project.is_none()
        && runs_compose_file_on_shared_node(global)
    {
        global.compose.name = Some(stack_name(&name));
    }

    // With `-f`, a command acts only on those files' services, except for `ps` and `down
    // --remove-orphans`.
    let has_file_flag = !global.compose.files.is_empty();
    let is_compose_command = matches!(command, Command::Everyday(_) | Command::Pull { .. });
    let includes_orphans = matches!(command, Command::Everyday(Ps(_) | Down { orphans: true, .. }));
    global.compose.spares_orphans = has_file_flag && is_compose_command && !includes_orphans;
}

/// Returns whether the project folder has a Compose file, and runs on the shared node.
fn runs_compose_file_on_shared_node(global: &GlobalFlags) -> bool {
    let Ok(context) = Context::new(global) else { return false };
    let uses_shared_node = context.uses_shared_node();
    let has_compose_file = context.call.directory.is_some();
    uses_shared_node && has_compose_file
}

/// Handles `down`, `ps`, `stop`, `rm` and `kill` in a Compose folder that has never been started.
/// There is no cluster to ask, but these commands should succeed, as they do in Compose. Returns
/// `None` if the command must run normally.
///
/// # Errors
/// The Compose files are invalid, or the command names a project of another folder or a service
/// that this folder lacks. Success would wrongly suggest that those were stopped.
pub fn before_first_up(
    global: &GlobalFlags,
    out: Out,
    command: &Command,
) -> Result<Option<Exit>, Failure> {
    use EverydayCommand::{Down, Kill, Ps, Rm, Stop};
    if !matches!(
        command,
        Command::Everyday(Down { .. } | Ps(_) | Stop { .. } | Rm { .. } | Kill { .. })
    ) {
        return Ok(None);
    }
    let context = Context::new(global)?;
    // `node` is set once the folder has a project on this machine's shared node. `call.directory`
    // is the folder of the selected Compose file.
    let has_been_started = context.node.is_some();
    let has_compose_file = context.call.directory.is_some();
    if has_been_started || !context.uses_shared_node() || !has_compose_file {
        return Ok(None);
    }

    // Refuse if `-p` names a project that another folder runs on the shared node.
    if let Some(name) = &global.compose.name
        && let Ok(machine) = Machine::of_user()
        && let Some(owner) = machine.owners().get(name)
    {
        let failure =
            Failure::negative(format!("project `{name}` belongs to {}", owner.folder.display()));
        return Err(failure.hint(
            "run the command in that folder, without -p; if the folder is gone, create an empty \
             folder with that name",
        ));
    }

    // A name that this folder does not declare may belong to a running container of another folder.
    let modules = Modules::collect(&context)?;
    for name in search::names_in(command) {
        let service = modules.service(name)?;
        let is_in_compose_file = modules.stack_services.contains_key(&service);
        if !is_in_compose_file {
            return Err(modules.no_service(name));
        }
    }

    out.say("this folder has no services yet; `disco up` fetches their images and starts them");
    // With `--json`, `ps` prints an empty list. The other commands normally print the Raft log
    // index of their change, and 0 means that nothing has changed.
    if out.json {
        out.document(&if matches!(command, Command::Everyday(Ps(_))) {
            serde_json::json!([])
        } else {
            serde_json::json!({ "index": 0 })
        })?;
    }
    Ok(Some(Exit::Done))
}

/// Returns whether `--project`, the Compose settings or the folder's cluster.js select a project.
fn selects_project(context: &Context) -> bool {
    context.project.is_some() || context.call.project.is_some() || Modules::are_there(context)
}

/// Runs one of the commands that mirror Docker Compose, such as `down`, `ps` or `restart`, on an
/// existing cluster.
pub async fn run(mut session: ClusterSession, command: EverydayCommand) -> Result<Exit, Failure> {
    // A folder without a cluster.js or `--project` falls back to the cluster's default project,
    // which is written `/`. Its services were deployed from elsewhere, so refuse to stop them all
    // at once.
    if let EverydayCommand::Down { services, .. }
    | EverydayCommand::Rm { services, .. }
    | EverydayCommand::Kill { services, .. }
    | EverydayCommand::Stop { services, .. }
    | EverydayCommand::Restart { services, .. } = &command
        && services.is_empty()
        && !selects_project(&session.context)
    {
        return Err(Failure::negative(
            "this folder has no cluster.js, so it has no services of its own",
        )
        .hint(
            "name the services, or their project with --project; `/` is the cluster's first \
             project",
        ));
    }

    match command {
        EverydayCommand::Down { services, volumes, timeout, yes, .. } => {
            // Always ask a person before taking a remote cluster's services offline: they may think
            // that the command is about their own machine.
            let must_ask = session.context.remote_cluster().is_some()
                && Caller::detect(yes) == Caller::Terminal;
            down::run(session, &services, volumes, timeout, yes, must_ask).await
        }
        // `disco down --to-docker` moves a stack that came from Docker back there.
        EverydayCommand::ToDocker { args, yes } => {
            Box::pin(super::from_docker::back(session, &args, yes)).await
        }
        EverydayCommand::Ps(args) => ps::run(&mut session, &args).await,
        // `stops` is `--stop`, which stops running services before removing them.
        EverydayCommand::Rm { services, stops, yes } => {
            down::remove_stopped(session, &services, stops, yes).await
        }
        EverydayCommand::Kill { services, signal } => kill::run(session, &services, signal).await,
        EverydayCommand::Scale(name, replicas) => {
            crate::commands::services::service::run(
                session,
                ServiceCommand::Scale { name, replicas, wait: true },
            )
            .await
        }
        EverydayCommand::Stop { services, timeout, wait } => {
            start_stop::stop(session, &services, timeout, wait).await
        }
        EverydayCommand::Start { services, wait } => {
            start_stop::start(session, &services, wait).await
        }
        EverydayCommand::Restart { services, timeout, wait, node: Some(node) } => {
            crate::commands::services::on_node::restart(session, &services, &node, timeout, wait)
                .await
        }
        EverydayCommand::Restart { services, timeout, wait, node: None } => {
            // `sends_edits` first uploads the mounted files that were edited in this folder.
            let options = start_stop::RestartOptions { timeout, wait, sends_edits: true };
            start_stop::restart(session, &services, options).await
        }
        EverydayCommand::Port(args) => port::run(session, args).await,
    }
}
