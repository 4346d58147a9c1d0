//! `discod links`: the process that forwards the connections between services (`drivers/links/`). The daemon or the runner starts it, so
//! users need not run this command.

use super::{
    detach::{Detached, detach},
    telemetry,
};
use disco_net::links::process::Prepared;
use disco_os::syscall;
use lexopt::{Arg, Parser};
use std::{ffi::OsString, io, path::PathBuf, process::ExitCode};

/// `arguments`: the arguments after the word `links`. The process goes to the background once it has created its socket.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    syscall::tune_memory();
    let begun = parse(arguments).map_err(io::Error::other).and_then(|(folder, runner)| begin(folder, runner));
    match begun.and_then(|prepared| prepared.map_or(Ok(()), run)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: cannot forward connections between services\n  caused by: {error}");
            ExitCode::from(2)
        }
    }
}

fn parse(arguments: impl Iterator<Item = OsString>) -> Result<(PathBuf, PathBuf), lexopt::Error> {
    let mut parser = Parser::from_args(arguments);
    let (mut folder, mut runner) = (None, None);
    while let Some(argument) = parser.next()? {
        match argument {
            Arg::Long("folder") => folder = Some(PathBuf::from(parser.value()?)),
            Arg::Long("runner") => runner = Some(PathBuf::from(parser.value()?)),
            other => return Err(other.unexpected()),
        }
    }
    folder.zip(runner).ok_or_else(|| "`--folder` and `--runner` are needed".into())
}

/// Creates the socket and forks into the background. `None`: this process must exit, because another process does the work.
fn begin(folder: PathBuf, runner: PathBuf) -> io::Result<Option<Prepared>> {
    // This process may outlive its parent, so it must close the files that it inherited.
    syscall::close_descriptors_from(3)?;
    // Raise the limit of open files, which is usually 1024. Each forwarded connection needs two descriptors.
    syscall::raise_files_max()?;
    let Some(prepared) = Prepared::new(folder, runner)? else { return Ok(None) };
    Ok((detach(false)? == Detached::Background).then_some(prepared))
}

fn run(prepared: Prepared) -> io::Result<()> {
    telemetry::start(telemetry::Filter::from_environment());
    syscall::give_back_memory();
    prepared.run()
}
