//! `discod runner`: the process that runs a node's tasks. It is started by the service manager or
//! the daemon, not by users. Its options also offer a few maintenance commands.

use super::process::{
    detach::{Detached, detach_helper},
    telemetry,
};
use super::startup::install::run_script;
use crate::drivers::runtime::renew::{RenewOutcome, renew};
use disco_model::{
    base::limits::PROGRAM_BYTES_MAX,
    services::runner::{RUNNER_PID, RenewResult},
};
use disco_os::{digest::Digest, frame, process::ProcessRecord, syscall, user};
use disco_provider::unit;
use disco_runner::{
    PreparedRunner, RunnerSettings, Starter, end_recorded, renewal, renewal::InheritedDescriptors,
};
use lexopt::{Arg, Parser, ValueExt};
use std::{
    ffi::OsString,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{ExitCode, id},
    sync::Arc,
    time::Duration,
};

/// How long tasks are given to exit before they are killed.
const END_PATIENCE: Duration = Duration::from_secs(10);

/// Runs `discod runner` with the arguments after the word `runner`. If the daemon starts the
/// runner, the runner goes to the background as soon as its socket exists.
pub(super) fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let arguments: Vec<OsString> = arguments.collect();
    let done = match &arguments[..] {
        // Stop all tasks that are recorded in the folder. `--kill` does not wait for them.
        [end, folder] if end == "--end" => end_recorded(Path::new(folder), END_PATIENCE),
        [kill, folder] if kill == "--kill" => end_recorded(Path::new(folder), Duration::ZERO),
        // Empty and unmount the device that holds the volumes at the folder.
        [release, folder] if release == "--release" => {
            disco_runner::storage::device::release(Path::new(folder))
        }
        [renew, socket] if renew == "--renew" => return upgrade_runner(Path::new(socket)),
        [adopt, sha256] if adopt == "--adopt" => adopt_in_background(&sha256.to_string_lossy()),
        // Print which version of the upgrade protocol this executable speaks.
        [check] if check == "--check" => {
            print!("{}", renewal::PROTOCOL_VERSION);
            Ok(())
        }
        _ => parse(arguments.into_iter()).map_err(io::Error::other).and_then(run_runner),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: cannot run tasks\n  caused by: {error}");
            ExitCode::from(2)
        }
    }
}

/// Implements `discod runner --renew`: makes the runner at `socket` switch to this executable while
/// its tasks keep running, and prints the outcome.
///
/// Only a user who has the same privileges as the runner may request this.
fn upgrade_runner(socket: &Path) -> ExitCode {
    match futures_lite::future::block_on(renew(socket, || {
        Digest::of_file(Path::new("/proc/self/exe"))
    })) {
        Ok(renewed) => {
            println!(
                "{}",
                match renewed {
                    RenewOutcome::Now => "the process that runs the tasks has this program now",
                    RenewOutcome::Before =>
                        "the process that runs the tasks has this program already",
                    RenewOutcome::NoRunner => "no process runs tasks here",
                }
            );
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!(
                "error: cannot switch the process that runs the tasks to this program\n  caused \
                 by: {error}"
            );
            ExitCode::from(2)
        }
    }
}

/// Implements `discod runner --adopt`, which the runner starts at the daemon's request. Goes to the
/// background, and answers the daemon on standard output.
fn adopt_in_background(sha256: &str) -> io::Result<()> {
    if let syscall::Fork::Parent { .. } = syscall::fork()? {
        return Ok(());
    }
    let result = match adopt(sha256) {
        Ok(()) => RenewResult::Done,
        Err(error) => RenewResult::Refused(error.to_string()),
    };
    frame::blocking::send(&mut io::stdout(), &result)?;
    io::stdout().flush()
}

/// Switches the runner of a device to the daemon's stored program, if that has this `sha256`. These
/// are the steps that `disco upgrade` takes over SSH on a server.
#[allow(clippy::disallowed_methods, reason = "runs in a process of its own")]
fn adopt(sha256: &str) -> io::Result<()> {
    if !Path::new(unit::DEVICE_MARK).exists() {
        return Err(io::Error::other(
            "only root may choose the runner's program, because `discod install` has not made this \
             machine a device",
        ));
    }
    let digest = Digest::parse(sha256).ok_or_else(|| io::Error::other("that is no SHA-256"))?;
    let root = Path::new("/");
    let has_switched =
        || run_script(root, &unit::renewal(&digest)).map(|output| output.trim() != unit::MISSING);
    if has_switched()? {
        return Ok(());
    }

    let (print, new) = (unit::print_daemons_program(sha256, PROGRAM_BYTES_MAX), unit::RUNNER_NEW);
    let copy = format!(
        "set -e; umask 077; mkdir -p -m 755 {new}; rm -f {new}/discod; {print} >{new}/discod; sync \
         {new}/discod"
    );
    run_script(root, &copy)?;
    if has_switched()? {
        return Ok(());
    }
    Err(io::Error::other("the daemon's copy of the binary does not have the recorded checksum"))
}

/// Parses the options of `discod runner`. Also returns the descriptors that `--renewed` names,
/// which a runner passes on when it switches to a new executable. `--node` means that the daemon
/// started the runner, and `--user` that the service manager did.
fn parse(
    arguments: impl Iterator<Item = OsString>,
) -> Result<(RunnerSettings, Option<InheritedDescriptors>), lexopt::Error> {
    let mut parser = Parser::from_args(arguments);
    let mut folder = None;
    let mut logs = None;
    let mut node = None;
    let mut user = None;
    let mut socket = None;
    let mut inherited = None;

    while let Some(argument) = parser.next()? {
        match argument {
            Arg::Long("folder") => folder = Some(PathBuf::from(parser.value()?)),
            Arg::Long("logs") => logs = Some(PathBuf::from(parser.value()?)),
            Arg::Long("node") => node = Some(parser.value()?.parse()?),
            Arg::Long("user") => user = Some(parser.value()?.string()?),
            Arg::Long("socket") => socket = Some(PathBuf::from(parser.value()?)),
            Arg::Long("renewed") if inherited.is_none() => {
                let numbers = parser.value()?.string()?;
                inherited = Some(
                    InheritedDescriptors::take(&numbers)
                        .ok_or_else(|| format!("{numbers} are not the descriptors of a runner"))?,
                );
            }
            other => return Err(other.unexpected()),
        }
    }

    let missing = |name: &str| lexopt::Error::from(format!("`--{name}` is missing"));
    let starter = match (node, user) {
        (Some(node), None) => Starter::Daemon(node),
        (None, Some(user)) => Starter::ServiceManager {
            socket: socket.ok_or_else(|| missing("socket"))?,
            daemon: user::find(&user).map_err(String::from)?,
        },
        _ => return Err("either `--node` or `--user` is needed".into()),
    };

    let setting = RunnerSettings {
        folder: folder.ok_or_else(|| missing("folder"))?,
        logs: logs.ok_or_else(|| missing("logs"))?,
        starter,
    };
    Ok((setting, inherited))
}

/// Runs the runner until it is not needed any more. If the runner forks into the background, the
/// foreground process returns at once.
fn run_runner(
    (setting, inherited): (RunnerSettings, Option<InheritedDescriptors>),
) -> io::Result<()> {
    match inherited {
        Some(inherited) => run(PreparedRunner::after_upgrade(setting, inherited)?),
        None => begin(setting)?.map_or(Ok(()), run),
    }
}

/// Creates the runner's socket and, if the daemon started this process, forks into the background.
///
/// Returns `None` if this process must exit: another runner is already running, or this is the
/// parent of the fork.
fn begin(setting: RunnerSettings) -> io::Result<Option<PreparedRunner>> {
    // The runner runs for a long time, so it must close the file descriptors that it inherited from
    // its parent.
    syscall::close_descriptors_from(3)?;
    let record = setting.folder.join(RUNNER_PID);
    let is_service = matches!(setting.starter, Starter::ServiceManager { .. });
    // Create the socket before the fork. That way, the daemon can connect as soon as the foreground
    // process exits.
    let Some(prepared) = PreparedRunner::new(setting)? else { return Ok(None) };
    if !is_service && detach_helper()? != Detached::Background {
        return Ok(None);
    }
    // Write the pid file.
    if !is_service && let Some(this_process) = ProcessRecord::of(id())? {
        this_process.write(&record)?;
    }
    Ok(Some(prepared))
}

fn run(prepared: PreparedRunner) -> io::Result<()> {
    telemetry::start(telemetry::LogFilter::from_environment());
    telemetry::stop_waiting_for_disk();
    syscall::give_back_memory();
    let executor = Arc::new(smol::Executor::new());
    // Do not use smol::block_on; `run/mod.rs` explains why.
    futures_lite::future::block_on(executor.run(prepared.run(executor.clone())))
}
