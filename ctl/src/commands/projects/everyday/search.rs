//! Finds the project when a command is run outside the project's folder, and refuses to act on
//! another user's project. Without these checks, `disco stop` would find no services, and report
//! success.
//!
//! A folder without a cluster of its own runs on a "shared node". Each user of the machine has one
//! in their home folder, and it runs all of that user's folders.

use crate::{
    args::{
        Command, GlobalFlags,
        table::{EverydayCommand, ImageCommand, ProjectCommand, PsArgs},
    },
    folder::{
        call::default_file,
        context::Context,
        guard::STATE_FOLDER,
        machine::Machine,
        modules::{ENTRY, Modules},
        other_nodes::{LocalCluster, find_other_node_of_folder, of_other_users, user_name},
    },
    terminal::{message::Failure, out::Out},
};
use disco_compose::{DOCKERFILE_SERVICE, is_dockerfile};
use disco_model::base::shell;
use disco_os::syscall::effective_uid;
use std::{
    env, fs,
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// Finds the project for a command that is run outside a project's folder, and points `global` to
/// it. As in Compose, parent folders are searched. If none has a project, the projects on this
/// machine's shared node are tried, which may also turn `ps` into `ls`.
///
/// Does nothing if the flags already say where the project is.
///
/// # Errors
/// The project seems to belong to another user, or a destructive command might hit a project that
/// the user does not mean.
pub fn find_project(
    global: &mut GlobalFlags,
    command: &mut Command,
    out: Out,
) -> Result<(), Failure> {
    let is_given = global.dir.is_some()
        || global.socket.is_some()
        || !global.compose.files.is_empty()
        || env::var_os("DISCO_DIR").is_some_and(|folder| !folder.is_empty())
        || matches!(command, Command::Up(args) if !args.files.first.is_empty());
    let is_destroy = matches!(command, Command::Destroy { .. });
    let Ok(current_folder) = env::current_dir() else { return Ok(()) };
    if is_given || !(looks_upward(command) || is_destroy) || is_project(&current_folder) {
        return Ok(());
    }

    // Search the parent folders first, and then the projects on this machine's node.
    let has_dockerfile = default_file(&current_folder).is_some();
    let Some((parent, file)) =
        current_folder.ancestors().skip(1).find_map(|folder| Some((folder, project_file(folder)?)))
    else {
        if !has_dockerfile {
            find_on_machine(global, command)?;
        }
        return Ok(());
    };

    let parent_name = parent.display();

    // Do not trust a project that belongs to another user: anybody can put a Compose file into
    // /tmp.
    let current_uid = effective_uid();
    let foreign_owner = owner_of(parent)
        .filter(|uid| *uid != current_uid)
        .or(owner_of(&file).filter(|uid| ![0, current_uid].contains(uid)));

    // A Dockerfile in the current folder can run as a project of its own. Decide whether the
    // command means that Dockerfile or the parent's project.
    let runs_dockerfile = match command {
        Command::Up(args) => args.services.iter().all(|name| name == DOCKERFILE_SERVICE),
        _ => foreign_owner.is_some() && reads_files(command),
    };

    let advice = format!("to use that project, run `disco --dir {} …`", shell::word(&parent_name));
    if has_dockerfile && runs_dockerfile {
        out.say(format!(
            "warning: this Dockerfile is a project of its own, separate from the project in \
             {parent_name}; {advice}"
        ));
    } else if let Some(uid) = foreign_owner {
        let user = user_name(uid);
        return Err(Failure::negative(format!(
            "this folder has no project, and the project in {parent_name} belongs to {user}"
        ))
        .hint(advice));
    } else if is_destroy {
        return Err(Failure::negative(format!(
            "nothing was destroyed: the project is in {parent_name}"
        ))
        .hint(advice));
    } else if has_dockerfile
        && matches!(command, Command::Everyday(EverydayCommand::Down { volumes: true, .. }))
    {
        // `up` in this folder would run the Dockerfile, so the user may not mean the parent's
        // volumes.
        let message =
            format!("nothing was removed: the volumes belong to the project in {parent_name}");
        return Err(Failure::negative(message).hint(advice));
    } else {
        if has_dockerfile {
            out.say(format!("the project is in {parent_name}"));
        }
        global.dir = Some(parent.to_owned());
    }
    Ok(())
}

/// Whether the command needs the folder's files rather than a running service.
fn reads_files(command: &Command) -> bool {
    matches!(
        command,
        Command::Up(_)
            | Command::Build(_)
            | Command::Run(_)
            | Command::Pull { .. }
            | Command::Config(_)
    )
}

/// The commands that are about a whole cluster, and also make sense without a project.
fn is_for_cluster(command: &Command) -> bool {
    use Command::*;
    matches!(
        command,
        Status { .. }
            | List { .. }
            | Top { .. }
            | TopHistory(_)
            | Events { .. }
            | Project(ProjectCommand::Ls { .. })
            | Image(ImageCommand::Ls { .. } | ImageCommand::Prune { .. })
    )
}

/// Whether the command searches parent folders for its project. Compose's commands do, and so do
/// some read-only commands.
fn looks_upward(command: &Command) -> bool {
    use Command::*;
    reads_files(command)
        || is_for_cluster(command)
        || matches!(
            command,
            Everyday(_) | Logs(_) | LogsOfMany(..) | Exec(_) | Copy { .. } | Plan | History { .. }
        )
}

/// Returns the file that marks a parent folder as a project. cluster.js does not count, because
/// Node.js programs also use that name.
fn project_file(folder: &Path) -> Option<PathBuf> {
    let compose = default_file(folder).filter(|file| !is_dockerfile(file)).map(PathBuf::from);
    let disco_files = [STATE_FOLDER, "disco.d.ts"].map(|name| folder.join(name));
    compose.or(disco_files.into_iter().find(|path| path.exists()))
}

/// Returns whether `folder` has a project's files, or is recorded as the folder of a project on
/// this machine's shared node.
fn is_project(folder: &Path) -> bool {
    let is_known = |machine: Machine| {
        machine
            .owners()
            .values()
            .any(|owner| owner.is_same_folder(folder) || owner.directory == folder)
    };
    project_file(folder).is_some()
        || [ENTRY, "client.js"].iter().any(|name| folder.join(name).exists())
        || Machine::of_user().is_ok_and(is_known)
}

fn owner_of(path: &Path) -> Option<u32> {
    Some(path.symlink_metadata().ok()?.uid())
}

/// Points `global` to a project on this machine's shared node, for a command that is run where no
/// folder has a project. The project is chosen by `-p`, or by the container names in the command if
/// only one project has them all.
///
/// If nothing matches, a plain `ps` becomes `ls`, which lists all tasks on the machine.
///
/// # Errors
/// The command names something that this user lacks, while other users run nodes that may have it.
fn find_on_machine(global: &mut GlobalFlags, command: &mut Command) -> Result<(), Failure> {
    let Ok(machine) = Machine::of_user() else { return Ok(()) };
    let owners = machine.owners();
    if reads_files(command) || !looks_upward(command) {
        return Ok(());
    }

    // Prefer to run the command as if in the project's own folder.
    let flags_for = |project: &String| {
        let mut flags =
            GlobalFlags { dir: Some(owners.get(project)?.folder.clone()), ..global.clone() };
        flags.compose.name = Some(project.clone());
        if !Context::new(&flags).is_ok_and(|context| context.node.is_some()) {
            // The project's files are gone, or only `-f` finds them, so address it through the
            // node's folder.
            flags.compose.name = None;
            flags.dir = Some(machine.folder.clone());
            flags.project = Some(project.clone());
        }
        Some(flags)
    };

    let names = names_in(command);
    let has_containers = |flags: &GlobalFlags| {
        let Ok(modules) = Context::new(flags).and_then(|context| Modules::outline(&context)) else {
            return false;
        };
        let has_container = |name: &&str| {
            modules.stacks.iter().any(|stack| stack.container_names.contains_key(*name))
        };
        names.iter().all(has_container)
    };
    let selected_flags = match global.compose.name.as_ref().or(global.project.as_ref()) {
        _ if owners.is_empty() => None,
        Some(project) => flags_for(project),
        None if is_for_cluster(command) || names.iter().any(|name| name.contains('/')) => {
            Some(GlobalFlags { dir: Some(machine.folder.clone()), ..global.clone() })
        }
        None if names.is_empty() => None,
        None => {
            let mut matches =
                Vec::from_iter(owners.keys().filter_map(flags_for).filter(has_containers));
            if matches.len() == 1 { matches.pop() } else { None }
        }
    };

    if let Some(flags) = selected_flags {
        *global = flags;
        return Ok(());
    }

    // Nothing matched. Point to other users' nodes, or turn a plain `ps` into `ls`.
    let other_users_nodes = of_other_users();
    if !names.is_empty() || global.compose.name.is_some() || global.project.is_some() {
        if let Some(first_node) = other_users_nodes.first() {
            let users = Vec::from_iter(other_users_nodes.iter().map(|node| user_name(node.uid)))
                .join(" or ");
            let failure = Failure::negative(format!(
                "you have nothing with this name; it may belong to the user {users}"
            ));
            return Err(failure.hint(format!(
                "use `{} …`; `sudo disco ls` lists all tasks",
                first_node.command()
            )));
        }
    } else if !global.json
        && *command == Command::Everyday(EverydayCommand::Ps(PsArgs::default()))
        && (!owners.is_empty() || !other_users_nodes.is_empty())
    {
        *command = Command::Ls;
    }
    Ok(())
}

/// The services that a command names.
pub(super) fn names_in(command: &Command) -> Vec<&str> {
    use EverydayCommand::{Down, Kill, Port, Ps, Restart, Rm, Start, Stop};
    match command {
        Command::Exec(args) => vec![&args.task],
        Command::Logs(args) => vec![&args.service],
        Command::Everyday(Port(args)) => vec![&args.service],
        Command::Copy { from, to, .. } => [from, to]
            .into_iter()
            .filter_map(|location| Some(location.split_once(':')?.0))
            .collect(),
        Command::LogsOfMany(services, _)
        | Command::Everyday(
            Ps(PsArgs { services, .. })
            | Stop { services, .. }
            | Start { services, .. }
            | Restart { services, .. }
            | Kill { services, .. }
            | Rm { services, .. }
            | Down { services, .. },
        ) => services.iter().map(String::as_str).collect(),
        _ => Vec::new(),
    }
}

/// Refuses a command if the folder's services belong to another user of this machine, and says how
/// to run it as that user. Otherwise a command like `disco stop` would find nothing, and succeed.
pub fn check_user(global: &GlobalFlags, command: &Command) -> Result<(), Failure> {
    use Command::*;
    let needs_no_services = matches!(
        command,
        Help(_)
            | Version
            | Manual
            | Completions(_)
            | Config(_)
            | Ls
            | Doctor
            | NodeId(_)
            | Init { .. }
            | InitHost(_)
            | InitImage(_)
            | Add { .. }
    );
    // With `--socket`, the user has chosen the node explicitly.
    if needs_no_services || global.socket.is_some() {
        return Ok(());
    }

    // If the folder is invalid, leave the error to the command itself.
    let Ok(context) = Context::new(global) else { return Ok(()) };
    let state_folder = context.folder.join(STATE_FOLDER);
    let refuse = |uid: u32, command: String| {
        let folder = context.folder.display();
        let failure = Failure::negative(format!(
            "the services of {folder} belong to the user {}",
            user_name(uid)
        ));
        Err(failure.hint(format!("use `{command} …`")))
    };
    if fs::read_dir(&state_folder).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        && let Some(uid) = owner_of(&state_folder)
    {
        return refuse(uid, format!("sudo -H -u {} disco", user_name(uid)));
    }
    if context.has_own_cluster() {
        return Ok(());
    }

    match node_of_other_user(global, command, &context) {
        Some(node) => refuse(node.uid, node.command()),
        None => Ok(()),
    }
}

/// Detects that `command` would touch another user's shared node, and returns that node, so that
/// the caller can refuse the command.
///
/// For example, Alice runs `sudo -E disco up`, so that root sees her `HOME` and would start her
/// node. Or Bob runs `disco stop` in a folder that is deployed on Alice's node.
fn node_of_other_user(
    global: &GlobalFlags,
    command: &Command,
    context: &Context,
) -> Option<LocalCluster> {
    use Command::{Autostart, Bootstrap, Destroy, Restore};

    // These commands may start the node or write to its directory. `reads_files` covers those that
    // work from the project's files: `up`, `build`, `run`, `pull` and `config`.
    let may_start_node = reads_files(command)
        || matches!(command, Destroy { .. } | Bootstrap { .. } | Restore(_) | Autostart(_));

    // `folder` is the directory of the shared node in `HOME`. Check whether somebody else owns it.
    if let Ok(Machine { folder }) = Machine::of_user()
        && let Some(uid) = owner_of(&folder.join(STATE_FOLDER))
        && uid != effective_uid()
        && may_start_node
    {
        return Some(LocalCluster { uid, folder });
    }

    // `context.node` is set if this folder's project is deployed on the node in `HOME`. If it is
    // not, look for the project on the other users' nodes.
    let runs_on_node_in_home = context.node.is_some();
    if runs_on_node_in_home {
        return None;
    }
    find_other_node_of_folder(&context.folder, global.compose.name.as_deref())
}
