//! `discod links` and `discod ingress`: the processes that forward the connections of services and
//! visitors. The daemon or the runner starts them (`disco_os::resident`), so users need not run
//! these commands.

use super::process::{
    detach::{Detached, detach_helper},
    telemetry,
};
use disco_model::services::runner::ResidentProcess;
use disco_net::{ingress, links};
use disco_os::{resident::ProcessLifeline, syscall};
use lexopt::{Arg, Parser, ValueExt};
use std::{ffi::OsString, io, path::PathBuf, process::ExitCode};

#[derive(Default)]
struct Arguments {
    program: String,
    folder: PathBuf,
    runner: PathBuf,
}

/// Runs the ingress, or the process that forwards connections between services. `arguments` are the
/// arguments after the role's name.
pub(super) fn main(role: ResidentProcess, arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let Err(error) = parse(arguments)
        .map_err(io::Error::other)
        .and_then(|arguments| detach_and_run(role, arguments))
    else {
        return ExitCode::SUCCESS;
    };
    let purpose = if role == ResidentProcess::Ingress {
        "serve public names"
    } else {
        "forward connections between services"
    };
    eprintln!("error: cannot {purpose}\n  caused by: {error}");
    ExitCode::from(2)
}

fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Arguments, lexopt::Error> {
    let mut parser = Parser::from_args(arguments);
    let mut parsed = Arguments::default();
    while let Some(argument) = parser.next()? {
        match argument {
            Arg::Long("program") => parsed.program = parser.value()?.string()?,
            Arg::Long("folder") => parsed.folder = parser.value()?.into(),
            Arg::Long("runner") => parsed.runner = parser.value()?.into(),
            other => return Err(other.unexpected()),
        }
    }
    Ok(parsed)
}

/// Detaches into the background, and runs the ingress (the HTTP proxy for public names) or the
/// process that forwards connections between services. Returns at once in the foreground process.
fn detach_and_run(
    role: ResidentProcess,
    Arguments { program, folder, runner }: Arguments,
) -> io::Result<()> {
    // Take over the inherited file descriptors: the socket to which the daemon connects, and a file
    // whose deletion tells this process to exit. `program` is the hash of this binary, which the
    // process reports so that the daemon can tell whether it is outdated.
    let inherited = ProcessLifeline::take(program)?;
    if role == ResidentProcess::Ingress {
        ingress::process::drop_privileges()?;
    }
    // Fork. Only the child continues.
    if detach_helper()? != Detached::Background {
        return Ok(());
    }
    telemetry::start(telemetry::LogFilter::from_environment());
    // This process runs for a long time, so release the memory that only its startup needed.
    syscall::give_back_memory();
    if role == ResidentProcess::Ingress {
        ingress::process::run(inherited)
    } else {
        links::process::run(inherited, &folder, runner)
    }
}
