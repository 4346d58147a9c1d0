//! Checks and announces which cluster a command acts on. Normally that is the cluster that the
//! project folder was set up for, usually on servers.

use crate::{
    args::{
        Command, GlobalFlags,
        table::{
            CaCommand, EverydayCommand, ImageCommand, InstanceCommand, KvCommand, LinkCommand,
            NodeCommand, ProjectCommand, SecretCommand, ServiceCommand, TokenCommand,
            VolumeCommand,
        },
    },
    cluster::version::is_commit,
    folder::{context::Context, local_run, modules},
    terminal::{
        message::Failure,
        out::{Out, suggest_local_commands},
        text::{host_of, plain},
    },
};
use disco_compose::{
    PROJECT_NAME,
    read_options::{Naming, ReadOptions, stack_name},
};
use std::{io::IsTerminal as _, path::PathBuf};

/// Rejects `--local` for the commands where it makes no sense. As a side effect, makes this
/// process's later hints suggest `disco --local …` during a local run.
///
/// A *local run* is when a folder that was set up for servers runs its services on this machine
/// instead. A suggested command without `--local` would act on the servers.
///
/// # Errors
/// `--local` is combined with `--socket`, or with a command that sets up or restores a cluster.
pub fn check_local_flag(global: &GlobalFlags, command: &Command) -> Result<(), Failure> {
    use Command::{Connect, Init, InitHost, InitImage, Restore};
    if !global.local {
        return Ok(());
    }
    // `--local` changes the target only if the folder was set up for another cluster. Other folders
    // run on this machine anyway.
    let is_local_run = Context::new(global).is_ok_and(|context| context.is_local_run);
    let hint = match command {
        _ if global.socket.is_some() => "--socket already selects a node",
        Init { .. } | InitHost(_) | InitImage(_) | Connect(_) => {
            "`disco --local up` needs no setup"
        }
        Restore(_) if is_local_run => {
            "`disco restore --drill` tries a server's backups on this machine"
        }
        _ => {
            if is_local_run {
                suggest_local_commands();
            }
            return Ok(());
        }
    };
    Err(Failure::error("--local cannot be used with this command").hint(hint))
}

/// What a command does to the tracking of the files that services write into the project folder
/// during `disco --local up`. The path is that folder. Commands that deploy, such as `up`, start
/// the tracking themselves.
pub enum LocalRunStep {
    Resumes(PathBuf),
    Ends(PathBuf),
    Nothing,
}

impl LocalRunStep {
    /// Decides whether `command` ends or resumes a *local run*. That is when a folder that was set
    /// up for servers runs its services on this machine instead, with `--local`.
    ///
    /// During a local run, services write into the project folder. Disco tracks those writes while
    /// the run lasts, so that it does not later upload them to a server as if they were the user's
    /// edits.
    pub fn of(global: &GlobalFlags, command: &Command) -> LocalRunStep {
        // "Everyday" commands are those that mirror Docker Compose.
        use EverydayCommand::{Down, Restart, Scale, Start, Stop};
        let stops_all_services = match command {
            Command::Destroy { .. } => true,
            Command::Everyday(Down { services, .. }) => services.is_empty(),
            // With `--no-wait`, the services may still be writing when the command returns.
            Command::Everyday(Stop { services, wait, .. }) => services.is_empty() && *wait,
            _ => false,
        };
        // With `-f` or `-p`, the command stops only the selected services. Others may still write
        // into the folder, so the tracking must go on.
        let has_compose_flags = global.compose.has_file_or_name_flags();
        let ends = stops_all_services && !has_compose_flags;
        let resumes = match command {
            Command::Everyday(Start { .. } | Restart { .. } | Scale(..)) => true,
            Command::Service(_) => may_change(command),
            _ => false,
        };
        if !ends && !resumes {
            return LocalRunStep::Nothing;
        }

        match Context::new(global) {
            Ok(context) if context.is_local_run && ends => LocalRunStep::Ends(context.folder),
            Ok(context) if context.is_local_run => LocalRunStep::Resumes(context.folder),
            _ => LocalRunStep::Nothing,
        }
    }

    /// Resumes the tracking if the command may start services. Call this before the command runs.
    pub fn before(&self) -> Result<(), Failure> {
        if let LocalRunStep::Resumes(folder) = self {
            local_run::begin(folder, &[])
        } else {
            Ok(())
        }
    }

    /// Ends the tracking if the command has stopped all services. Call this after it has succeeded.
    pub fn after(&self) -> Result<(), Failure> {
        if let LocalRunStep::Ends(folder) = self { local_run::end(folder) } else { Ok(()) }
    }
}

/// Prevents a command that was meant for another environment, such as staging, from changing
/// production.
///
/// # Errors
/// The command would affect more than, or something other than, the project that the user has
/// named.
pub fn check_environment(global: &GlobalFlags, command: &Command) -> Result<(), Failure> {
    if matches!(command, Command::Destroy { .. }) {
        check_destroy_names_no_project(global)?;
    }
    check_project_name_variable(global, command)
}

/// Returns the folder's context if the command acts on a cluster that the folder was set up for,
/// and not on the one that all Compose folders on this machine share.
fn context_with_cluster(global: &GlobalFlags) -> Option<Context> {
    Context::new(global).ok().filter(|it| it.has_own_cluster() && !it.is_local_run)
}

/// Refuses a command like `disco --project blog destroy`. The user probably wants to remove only
/// the project `blog`, but `destroy` would destroy the whole cluster.
fn check_destroy_names_no_project(global: &GlobalFlags) -> Result<(), Failure> {
    let Some(context) = context_with_cluster(global) else { return Ok(()) };
    // `project` comes from `--project`, and `call.project` from Compose's options.
    let selects_project = context.project.is_some() || context.call.project.is_some();
    if !selects_project {
        return Ok(());
    }
    let Ok(project) = modules::project(&context) else { return Ok(()) };
    // The default project is the unnamed one with which the cluster was created.
    let is_default_project = project.is_first();
    if is_default_project {
        return Ok(());
    }
    Err(Failure::negative(format!(
        "nothing was destroyed: in this folder, the command would destroy the whole cluster, not \
         only `{project}`"
    ))
    .hint(format!("`disco project rm {project}` removes that project")))
}

/// Fails if `COMPOSE_PROJECT_NAME` is a name like `shop-staging`, while cluster.js fixes the
/// Compose stack's name as `shop`. The variable has no effect then, so the command would change
/// `shop` itself.
fn check_project_name_variable(global: &GlobalFlags, command: &Command) -> Result<(), Failure> {
    let Ok(name) = std::env::var(PROJECT_NAME).map(|name| stack_name(&name)) else { return Ok(()) };
    let flags_select_target = global.project.is_some() || global.compose.has_file_or_name_flags();
    if flags_select_target || !may_change(command) {
        return Ok(());
    }
    let is_base_of_name = |(_file, options): &(String, ReadOptions)| match &options.name {
        // cluster.js sets this name where it imports the Compose file.
        Naming::FromImport(fixed_name) => name.starts_with(&format!("{fixed_name}-")),
        _ => false,
    };
    if let Some(context) = context_with_cluster(global)
        && let Ok(script) = std::fs::read_to_string(context.folder.join(modules::ENTRY))
        && modules::stacks_of(&script).iter().any(is_base_of_name)
    {
        return Err(Failure::negative(format!(
            "nothing was changed: {PROJECT_NAME} is `{name}`, but this would act on production"
        ))
        .hint(format!("use `disco -p {name} …`, or unset the variable")));
    }
    Ok(())
}

/// Prints the name of the cluster before a command that may change it, if that cluster is not on
/// this machine, so that the user notices a wrong target.
pub fn announce(global: &GlobalFlags, command: &Command, out: Out) {
    // Stay silent for `pull -q`, because cron mails any output. Also stay silent if the cluster
    // itself runs this command to deploy a git commit (`is_commit`).
    let is_quiet = matches!(command, Command::Pull { is_quiet: true, .. });
    let is_deploy_task = is_commit();
    if !may_change(command) || is_deploy_task || is_quiet {
        return;
    }
    // Ignore an invalid folder here. The command will fail with that error later.
    let Ok(context) = Context::new(global) else { return };
    let Some(cluster) = context.remote_cluster() else { return };
    let mut message = format!("on cluster {}", cluster.name);
    if let Some(address) = context.addresses().unwrap_or_default().first() {
        message += &format!(" at {}", host_of(address));
    }
    // The cluster's default project (`is_first`) has no name.
    if let Ok(project) = modules::project(&context)
        && !project.is_first()
    {
        message += &format!(", project {project}");
    }
    out.say(plain(&message));
}

/// Whether the command may change the cluster, so that it needs the announcement and the checks
/// against a wrong target. Any command that is not listed here counts as one that may.
fn may_change(command: &Command) -> bool {
    use Command::*;
    match command {
        Help(_) | Version | Manual | Completions(_) | Names(_) | Config(_) | Autostart(_) => false,
        Init { .. } | InitHost(_) | InitImage(_) | Add { .. } | Connect(_) => false,
        Ls | List { .. } | Status { .. } | Doctor | Plan | History { .. } | NodeId(_) => false,
        Logs(_) | LogsOfMany(..) | BuildLogs(_) | Events { .. } | Top { .. } | Metrics { .. } => false,
        TopHistory(_) | Ui { .. } | Forward { .. } | Export { .. } | ListFiles { .. } => false,
        Everyday(EverydayCommand::Ps(_) | EverydayCommand::Port(_))
        | Ca(CaCommand::Ls { .. })
        | Image(ImageCommand::Ls { .. })
        | Instance(InstanceCommand::Ls { .. })
        | Kv(KvCommand::Get { .. } | KvCommand::Ls { .. } | KvCommand::Watch(_))
        | Link(LinkCommand::Ls | LinkCommand::Why { .. })
        | Node(NodeCommand::Ls { .. } | NodeCommand::Df { .. } | NodeCommand::Inspect { .. })
        | Project(ProjectCommand::Ls { .. } | ProjectCommand::Fetch(_))
        | Secret(SecretCommand::Ls { .. })
        | Service(ServiceCommand::Ls { .. } | ServiceCommand::Inspect { .. })
        | Token(TokenCommand::Ls { .. })
        | Volume(VolumeCommand::Ls { .. } | VolumeCommand::Inspect { .. })
        // With `--saved`, `volume password` records that the user has stored the password.
| Volume(VolumeCommand::Copies { .. } | VolumeCommand::Password { saved: false, .. }) => {
            false
        }
        // Without a request such as `--unpin`, `disco deploy` only shows the state.
        Deploy { request, .. } => request.is_some(),
        // A drill is an isolated trial restore.
Restore(args) => !args.drill,
        // A destination like `web:/srv` is in the cluster.
        Copy { to, .. } => to.contains(':'),
        // `exec` counts only on a terminal. In a script, an announcement would mix with the
        // program's standard error.
        Exec(_) => std::io::stderr().is_terminal(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_may_change_something_name_the_cluster() {
        let changes = |line: &str| {
            may_change(&crate::args::parse(line.split(' ').map(Into::into)).unwrap().command)
        };
        for line in ["up", "down", "run web", "secret set a", "cp a web:/a", "volume rm a"] {
            assert!(changes(line), "{line}");
        }
        for line in ["ps", "plan", "deploy", "secret ls", "cp web:/a a", "restore --drill a"] {
            assert!(!changes(line), "{line}");
        }
    }
}
