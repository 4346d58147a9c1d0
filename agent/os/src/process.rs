//! Identifies a process, even one that is not our child, by a record in a file. Also replaces files
//! atomically.
//!
//! A pid alone does not identify a process for long, because the kernel reuses it. The combination
//! of the pid, the process's start time and the boot id is never reused.

use super::syscall::{self, ProcessHandle, SIGKILL, SIGTERM};
use rustix::process::Pid;
use std::{
    fmt,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::process::CommandExt,
    path::Path,
    process::Command,
    str::FromStr,
    time::Duration,
};

/// The maximum number of times that `end_session` searches for remaining processes.
const SEARCHES_MAX: usize = 100;

/// The content of a `pid` file: `pid starttime boot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessRecord {
    pub pid: u32,
    /// Start time in clock ticks after boot.
    pub started: u64,
    /// `/proc/sys/kernel/random/boot_id`.
    pub boot: String,
}

/// The result of [`ProcessRecord::end`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    WasGone,
    /// The process exited after SIGTERM.
    Asked,
    Killed,
}

impl ProcessRecord {
    /// Describes a running process; `None` if it does not run.
    ///
    /// # Errors
    /// The boot id cannot be read.
    pub fn of(pid: u32) -> io::Result<Option<ProcessRecord>> {
        let boot = boot()?;
        Ok(syscall::process_started(pid).map(|started| ProcessRecord { pid, started, boot }))
    }

    /// Reads a `pid` file. `None` if the file is missing or malformed.
    ///
    /// # Errors
    /// The file cannot be read for another reason.
    pub fn read(path: &Path) -> io::Result<Option<ProcessRecord>> {
        match fs::read_to_string(path) {
            Ok(text) => Ok(text.parse().ok()),
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// The file cannot be written or renamed.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        replace(path, self.to_string().as_bytes(), 0o644)
    }

    /// Whether this record describes the current process. The pid alone is not enough: another
    /// process may have had it before.
    pub fn is_ours(&self) -> bool {
        self.pid == std::process::id()
            && ProcessRecord::of(self.pid).is_ok_and(|ours| ours.as_ref() == Some(self))
    }

    /// Whether the process still runs.
    ///
    /// # Errors
    /// As pidfd_open(2).
    pub fn alive(&self) -> io::Result<bool> {
        Ok(self.open_handle()?.is_some())
    }

    /// Whether this is a child of the current process. This is also true for a child that has
    /// exited but has not been reaped yet.
    pub fn is_child(&self) -> bool {
        let is_ours = parent_of(self.pid) == Some(std::process::id())
            && stat_field(self.pid, 19) == Some(self.started);
        is_ours && boot().is_ok_and(|boot| boot == self.boot)
    }

    /// Opens a handle to the process, if it still runs.
    ///
    /// # Errors
    /// As pidfd_open(2).
    pub fn open_handle(&self) -> io::Result<Option<ProcessHandle>> {
        if boot()? != self.boot { Ok(None) } else { ProcessHandle::open(self.pid, self.started) }
    }

    /// Stops the process: sends SIGTERM, waits up to `timeout`, then sends SIGKILL. After `Ok`, the
    /// process has exited.
    ///
    /// # Errors
    /// We lack the permission to signal the process, or it still runs after SIGKILL.
    pub fn end(&self, timeout: Duration) -> io::Result<Ended> {
        let Some(process) = self.open_handle()? else { return Ok(Ended::WasGone) };
        if !process.signal(SIGTERM)? || process.wait(timeout)? {
            return Ok(Ended::Asked);
        }

        process.signal(SIGKILL)?;
        if process.wait(Duration::from_secs(5))? {
            Ok(Ended::Killed)
        } else {
            Err(io::Error::new(
                ErrorKind::TimedOut,
                format!("process {} still runs after SIGKILL", self.pid),
            ))
        }
    }

    /// Sends SIGTERM and does not wait.
    ///
    /// # Errors
    /// We lack the permission to signal the process.
    pub fn ask_to_end(&self) -> io::Result<()> {
        self.open_handle()?.map_or(Ok(()), |process| process.signal(SIGTERM).map(|_| ()))
    }
}

/// Lists the running processes with their start times. Leaves out zombies.
///
/// # Errors
/// /proc cannot be listed.
pub fn all() -> io::Result<impl Iterator<Item = (u32, u64)>> {
    Ok(syscall::process_ids()?.filter_map(|pid| Some((pid, syscall::process_started(pid)?))))
}

/// Replaces this process with another program (execve(2)). Returns only if the program cannot be
/// executed, in which case this process can continue.
///
/// To guard against a program that hangs at its start, the kernel kills it after `within_s`
/// seconds, unless it calls `syscall::end_after(0)` first. If `within_s` is 0, there is no limit.
pub fn execute(command: &mut Command, within_s: u32) -> io::Error {
    // Call this even if `within_s` is 0. It then cancels any earlier alarm, which would otherwise
    // kill a working program.
    syscall::end_after(within_s);
    let error = command.exec();

    syscall::end_after(0);
    // Ignore SIGPIPE again. Before the failed execve(2), `Command::exec` reset this signal to its
    // default action for the new program.
    syscall::ignore_broken_pipes();
    error
}

/// Lists the children of this process, including zombies.
///
/// # Errors
/// /proc cannot be listed.
pub fn children() -> io::Result<Vec<u32>> {
    Ok(syscall::process_ids()?.filter(|pid| parent_of(*pid) == Some(std::process::id())).collect())
}

/// The parent of a process; `None` if there is no such process.
pub fn parent_of(pid: u32) -> Option<u32> {
    stat_field(pid, 1)
}

/// The process group of a process; `None` if there is no such process.
pub fn group_of(pid: u32) -> Option<u32> {
    stat_field(pid, 2)
}

/// The session of a process; `None` if there is no such process.
pub fn session_of(pid: u32) -> Option<u32> {
    if cfg!(target_os = "macos") {
        return Some(
            rustix::process::getsid(Some(Pid::from_raw(pid.cast_signed())?))
                .ok()?
                .as_raw_pid()
                .cast_unsigned(),
        );
    }
    stat_field(pid, 3)
}

/// Reads a field of proc_pid_stat(5). Field 0 is the first field after the program's name.
fn stat_field<T: FromStr>(pid: u32, field: usize) -> Option<T> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.get(stat.rfind(')')? + 2..)?.split(' ').nth(field)?.parse().ok()
}

/// Kills all processes of a session except `leader` itself. Processes that have started their own
/// session are not affected. `leader` must be this process or a child that is not reaped yet;
/// otherwise its id could belong to another session.
pub fn end_session(leader: u32) {
    // Repeat the search, because a process may fork while we search.
    for _ in 0..SEARCHES_MAX {
        let Ok(running) = all() else { return };
        let remaining: Vec<(u32, u64)> =
            running.filter(|(pid, _)| *pid != leader && session_of(*pid) == Some(leader)).collect();
        if remaining.is_empty() {
            return;
        }
        for (pid, started) in remaining {
            // A process that has just exited needs no signal.
            if let Ok(Some(process)) = ProcessHandle::open(pid, started) {
                let _ = process.signal(SIGKILL);
            }
        }
    }
}

/// An id that changes each time the machine boots.
///
/// # Errors
/// /proc cannot be read.
pub fn boot() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

impl fmt::Display for ProcessRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {} {}", self.pid, self.started, self.boot)
    }
}

impl FromStr for ProcessRecord {
    type Err = ();
    fn from_str(text: &str) -> Result<ProcessRecord, ()> {
        let mut words = text.split_whitespace();
        let mut word = || words.next().ok_or(());
        Ok(ProcessRecord {
            pid: word()?.parse().map_err(|_| ())?,
            started: word()?.parse().map_err(|_| ())?,
            boot: word()?.to_owned(),
        })
    }
}

/// Writes a new file beside `path` and renames it. A reader sees either the old or the new file,
/// even after a power cut.
///
/// # Errors
/// The file cannot be written, synced or renamed.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace_through(&path.with_extension("unfinished"), path, bytes, mode)
}

/// Like `replace`, but the caller chooses the temporary path, `unfinished`. Processes that may
/// replace a file at the same time need different temporary paths.
///
/// # Errors
/// As `replace`. The unfinished file may be left behind.
pub fn replace_through(unfinished: &Path, path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_new(unfinished, bytes, mode)?.sync_all()?;
    fs::rename(unfinished, path)
}

/// Like `replace`, but does not wait for the disk: a reader sees either the old or the new file,
/// but after a power cut both versions may be lost. Use this function on threads that must not
/// block, and only for data whose loss is acceptable.
///
/// # Errors
/// The file cannot be written or renamed.
pub fn replace_unsynced(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let unfinished = path.with_extension("unfinished");
    write_new(&unfinished, bytes, mode)?;
    fs::rename(&unfinished, path)
}

/// Syncs the folder that contains `path`, so that the file's directory entry is on the disk.
/// Without this call, the file may be missing after a power cut.
///
/// # Errors
/// As open(2) and fsync(2).
pub fn sync_folder_of(path: &Path) -> io::Result<()> {
    let folder =
        path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(folder)?.sync_all()
}

/// Writes a fresh file with this mode, deleting any old file at the path first.
fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    match fs::remove_file(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    Ok(file)
}
