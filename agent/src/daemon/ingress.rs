//! `discod ingress`: the process that serves the public names of services (`drivers/ingress/`). The daemon or the runner starts it, so
//! users need not run this command.

use super::{
    detach::{Detached, detach},
    telemetry,
};
use disco_net::ingress::process::Prepared;
use disco_os::syscall;
use std::{io, process::ExitCode};

/// The process goes to the background at once. It does not have to create its socket first, because it inherits the socket from its parent.
pub fn main() -> ExitCode {
    syscall::tune_memory();
    match begin().and_then(|prepared| prepared.map_or(Ok(()), run)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: cannot serve public names\n  caused by: {error}");
            ExitCode::from(2)
        }
    }
}

/// `None`: this is the foreground process, which must exit. The background process continues.
fn begin() -> io::Result<Option<Prepared>> {
    // This process may outlive its parent, so it must close the files that it inherited.
    syscall::close_descriptors_from(4)?;
    let prepared = Prepared::take()?;
    // Raise the limit of open files, which is usually 1024. Each visitor needs two descriptors: one for its own connection and one for the
    // connection to the task.
    syscall::raise_files_max()?;
    Ok((detach(false)? == Detached::Background).then_some(prepared))
}

fn run(prepared: Prepared) -> io::Result<()> {
    telemetry::start(telemetry::Filter::from_environment());
    syscall::give_back_memory();
    prepared.run()
}
