//! The terminal of a container with `tty`.
//!
//! Some process has to read the master end of a terminal. If that were the runner (the process that
//! starts containers), its restart would hang the terminal up. A process inside the container would
//! be killed with the program, before it has read the program's last output. So a small helper
//! process beside the container copies the output to the task's log, and ends with the container.

use super::{
    channel::{self, ChildCommand},
    helper,
};
use crate::{
    error::{RunnerError, cannot},
    setup::context::TaskResources,
};
use disco_os::{
    syscall,
    syscall::{Fork, wait_for},
};
use rustix::{
    pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt},
    termios::{OptionalActions, OutputModes, tcgetattr, tcsetattr},
    thread::set_name,
};
use std::{convert::Infallible, fs::File, io, process::exit};

/// Creates a pseudo-terminal for the task's program, and starts a helper process that copies the
/// terminal's output to the task's log.
pub(super) fn connect(resources: &mut TaskResources) -> Result<(), RunnerError> {
    let (master, slave) = open().map_err(cannot("make its terminal"))?;
    // `helper_program` is the helper's command line, together with the helper's end of a socket
    // pair. `control` is our end.
    let (helper_program, control) = helper::program_outside_container()?;
    let child = resources.fork_helper(&helper_program, Some(&master))?;
    let pid = child.pid;
    // The child has paused since the fork. Let it execute the helper, which awaits a command on
    // `control`.
    child
        .release()
        .map_err(|failure| cannot("start the reader of its terminal")(failure.source))?;
    // The child has inherited its end of the socket pair, so close our copy of that end.
    drop(helper_program);
    let sent = channel::send(&control, &ChildCommand::Terminal)
        .map_err(cannot("start the reader of its terminal"));
    drop(control);

    // The helper forks and exits at once. Its child goes on reading in the background.
    wait_for(pid);
    resources.use_terminal(slave);
    sent
}

/// Opens a pseudo-terminal. Returns the master end, and the slave end for the program.
fn open() -> io::Result<(File, File)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags)?;
    unlockpt(&master)?;
    let slave = ioctl_tiocgptpeer(&master, flags)?;
    // The lines go into a log, which needs no carriage returns.
    let mut settings = tcgetattr(&slave)?;
    settings.output_modes.remove(OutputModes::ONLCR);
    tcsetattr(&slave, OptionalActions::Now, &settings)?;
    Ok((master.into(), slave.into()))
}

/// Forks a background process that copies standard input, which is the terminal, to the task's log.
/// The calling process exits at once.
pub(super) fn read() -> Result<Infallible, RunnerError> {
    if let Fork::Child = syscall::fork().map_err(cannot("start the reader of its terminal"))? {
        let _ = set_name(c"disco-terminal");
        syscall::give_back_memory();
        // Both output streams lead to the log. Use standard error, because it has no buffer. Ignore
        // the error: reading a terminal always ends with EIO.
        let _ = io::copy(&mut io::stdin(), &mut io::stderr());
    }
    exit(0)
}
