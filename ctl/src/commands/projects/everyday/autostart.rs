//! `disco autostart`: a systemd unit that starts the local nodes of a cluster when the machine
//! boots.

use super::prepare;
use crate::{
    args::{GlobalFlags, table::Autostart},
    folder::{context::Context, files::replace_file},
    terminal::{
        compact,
        message::{Exit, Failure, FailureContext as _},
        out::Out,
    },
};
use disco_os::syscall::effective_uid;
use proto::Spawner;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Runs `disco autostart`: installs or removes the systemd unit that starts the folder's local
/// nodes at boot. `--now`, which that unit runs, starts the nodes.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    choice: Autostart,
) -> Result<Exit, Failure> {
    // If the project runs on the machine's shared node, work in that node's folder.
    let context = Context::new(global)?.of_cluster();
    let unit = unit_of(&context).ok_or_else(|| {
        Failure::negative("this folder has no node on this machine")
            .hint("`disco up` starts one; the nodes of servers start at boot anyway")
    })?;
    match choice {
        Autostart::Now => _ = prepare::start(context, out, spawner, /* yes */ false).await?,
        Autostart::Off => {
            remove(&unit)?;
            out.say("the node no longer starts at boot");
        }
        Autostart::On => {
            install(&context, &unit)?;
            out.say(format!(
                "the node starts at boot ({}); `disco autostart --off` undoes that",
                unit.display()
            ));
        }
    }
    Ok(Exit::Done)
}

/// Suggests `disco autostart` if the cluster has local nodes and no unit is installed.
pub fn suggest(context: &Context, out: Out) {
    if unit_of(context).is_some_and(|unit| !unit.exists()) {
        out.say(if compact::is_on() {
            "to start the services with this machine, run `disco autostart`"
        } else {
            "after a boot, the services wait for `disco up`; `disco autostart` starts them with \
             the machine"
        });
    }
}

/// Returns the path of the systemd unit, or `None` if the folder has created no local nodes.
pub fn unit_of(context: &Context) -> Option<PathBuf> {
    let cluster = context.own_cluster().ok()?.filter(|cluster| cluster.provider == "local")?;
    let folder = if effective_uid() == 0 {
        "/etc/systemd/system".into()
    } else {
        std::env::home_dir()?.join(".config/systemd/user")
    };
    Some(folder.join(format!("disco-local-{}.service", cluster.id)))
}

/// Writes and enables a systemd unit at the path `unit`, which runs `disco autostart --now` for
/// this folder at boot. If enabling fails, deletes the unit again and suggests a crontab entry.
fn install(context: &Context, unit: &Path) -> Result<(), Failure> {
    let program = std::env::current_exe().context("cannot find the disco program")?;
    let arguments = [
        program,
        "--dir".into(),
        context.folder.clone(),
        // The path of the node's daemon.
        "--discod".into(),
        context.discod()?,
        "autostart".into(),
        "--now".into(),
    ];
    let quoted = arguments
        .map(|argument| serde_json::Value::from(argument.to_string_lossy()).to_string())
        .join(" ");

    let is_root = effective_uid() == 0;

    // systemd would expand `%` and `$`.
    let exec_start = quoted.replace('%', "%%").replace('$', "$$");
    let target = if is_root { "multi-user" } else { "default" };
    let text = format!(
        "[Unit]\n\
         Description=Disco's local node\n\
         Wants=network-online.target\n\
         After=network-online.target remote-fs.target\n\
         \n\
         [Service]\n\
         Type=oneshot\n\
         RemainAfterExit=yes\n\
         Delegate=yes\n\
         TasksMax=infinity\n\
         LimitNOFILE=1048576\n\
         ExecStart={exec_start}\n\
         \n\
         [Install]\n\
         WantedBy={target}.target\n"
    );

    let result = unit
        .parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| replace_file(unit, text.as_bytes(), 0o644));
    result.with_context(|| format!("cannot write {}", unit.display()))?;

    // Without lingering, a user's units run only while the user is logged in.
    let linger_result =
        if is_root { Ok(()) } else { succeed(Command::new("loginctl").arg("enable-linger")) };
    linger_result.and_then(|()| systemctl("enable", unit)).map_err(|failure| {
        let _ = fs::remove_file(unit);
        failure.hint(format!("without systemd, add this with `crontab -e`: @reboot {quoted}"))
    })
}

/// Disables and deletes the unit, if it exists.
///
/// # Errors
/// The unit exists, and cannot be removed.
pub fn remove(unit: &Path) -> Result<(), Failure> {
    if !unit.exists() {
        return Ok(());
    }
    systemctl("disable", unit)?;
    fs::remove_file(unit).with_context(|| format!("cannot remove {}", unit.display()))
}

fn systemctl(verb: &str, unit: &Path) -> Result<(), Failure> {
    let mut command = Command::new("systemctl");
    succeed(
        command.args((effective_uid() != 0).then_some("--user")).arg(verb).args(unit.file_name()),
    )
}

/// Runs `command`. If it fails, the error includes its standard error.
fn succeed(command: &mut Command) -> Result<(), Failure> {
    let failure = Failure::negative(format!("`{}` has failed", command.get_program().display()));
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(failure.because(String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(failure.caused_by(&error)),
    }
}
