//! Creates the pipes or the pseudoterminal for a program of `disco exec` or a health check. The
//! program gets one end of each. Its parent process, the runner, keeps the other end.

use disco_model::services::runner::TerminalSize;
use rustix::{
    fs::{Gid, OFlags, Uid},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};
use std::{
    fs::{File, OpenOptions},
    io,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt, fs::OpenOptionsExt},
    },
};

/// The runner's ends of the program's standard input, standard output and standard error.
pub(super) type RunnerEnds = (File, File, Option<File>);
/// The program's three descriptors, and the runner's ends.
pub(super) type StdioEnds = ([File; 3], RunnerEnds);

/// Creates pipes for a program's three standard streams. Returns the program's ends and the
/// runner's ends, each in the order input, output, error.
pub(super) fn pipes() -> io::Result<StdioEnds> {
    let (stdin_reader, stdin_writer) = io::pipe()?;
    let (stdout_reader, stdout_writer) = io::pipe()?;
    let (stderr_reader, stderr_writer) = io::pipe()?;
    let file = |end: OwnedFd| File::from(end);
    let program_ends =
        [file(stdin_reader.into()), file(stdout_writer.into()), file(stderr_writer.into())];
    let runner_ends =
        (file(stdin_writer.into()), file(stdout_reader.into()), Some(file(stderr_reader.into())));
    Ok((program_ends, runner_ends))
}

/// Opens a terminal on the node. Returns the runner's end and the program's end. `uid`: the user
/// that will own the terminal. `None`: the runner's user owns it.
pub(super) fn new_terminal(uid: Option<u32>) -> io::Result<(OwnedFd, OwnedFd)> {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    grantpt(&master)?;
    unlockpt(&master)?;
    let path = ptsname(&master, Vec::new())?;
    let no_controlling_tty = OFlags::NOCTTY.bits().cast_signed();
    let path = std::ffi::OsStr::from_bytes(path.as_bytes());
    let slave =
        OpenOptions::new().read(true).write(true).custom_flags(no_controlling_tty).open(path)?;
    if let Some(uid) = uid {
        rustix::fs::fchown(&slave, Some(Uid::from_raw(uid)), None::<Gid>)?;
    }
    Ok((master, slave.into()))
}

/// Sets the size of a pseudoterminal, and duplicates its two ends for use as standard streams.
/// Returns the program's ends and the runner's ends.
pub(super) fn terminal_stdio(
    (master, slave): (OwnedFd, OwnedFd),
    size: TerminalSize,
) -> io::Result<StdioEnds> {
    resize(&master, size)?;
    let master = File::from(master);
    let slave = File::from(slave);
    let program_ends = [slave.try_clone()?, slave.try_clone()?, slave];
    // A terminal merges standard error into standard output, so the runner has no third end.
    let runner_ends = (master.try_clone()?, master, None);
    Ok((program_ends, runner_ends))
}

pub(super) fn resize(terminal: impl std::os::fd::AsFd, size: TerminalSize) -> io::Result<()> {
    Ok(tcsetwinsize(
        terminal,
        Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 },
    )?)
}
