//! `discod links` and `discod ingress`: the processes that forward the connections of services and
//! visitors. The daemon or the runner starts them (`disco_os::resident`), so users need not run
//! these commands.

use super::process::{
    detach::{Detached, detach},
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
    let Err(error) =
        parse(arguments).map_err(io::Error::other).and_then(|arguments| live(role, arguments))
    else {
        return ExitCode::SUCCESS;
    };
    let what = if role == ResidentProcess::Ingress {
        "serve public names"
    } else {
        "forward connections between services"
    };
    eprintln!("error: cannot {what}\n  caused by: {error}");
    ExitCode::from(2)
}

fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Arguments, lexopt::Error> {
    let mut parser = Parser::from_args(arguments);
    let mut found = Arguments::default();
    while let Some(argument) = parser.next()? {
        match argument {
            Arg::Long("program") => found.program = parser.value()?.string()?,
            Arg::Long("folder") => found.folder = parser.value()?.into(),
            Arg::Long("runner") => found.runner = parser.value()?.into(),
            other => return Err(other.unexpected()),
        }
    }
    Ok(found)
}

fn live(role: ResidentProcess, Arguments { program, folder, runner }: Arguments) -> io::Result<()> {
    let life = ProcessLifeline::take(program)?;
    if role == ResidentProcess::Ingress {
        ingress::process::drop_privileges()?;
    }
    if detach(false, None)? != Detached::Background {
        return Ok(());
    }
    telemetry::start(telemetry::LogFilter::from_environment());
    syscall::give_back_memory();
    if role == ResidentProcess::Ingress {
        ingress::process::run(life)
    } else {
        links::process::run(life, &folder, runner)
    }
}
