//! Forks a child that waits until the parent has recorded its pid, and only then runs the program.
//!
//! std's `Command` cannot do this: it returns only after exec. The child waits for one byte on a
//! pipe. If the parent dies before it sends the byte, the child reads end-of-file and exits without
//! starting the program.

use super::{check, memory::set_huge_pages, pid_of};
use disco_model::services::task::ProcessExit;
use rustix::{
    io::retry_on_intr,
    process::{WaitOptions, waitpid},
    thread::{CapabilitySets, capabilities, configure_capability_in_ambient_set, set_capabilities},
};
use std::{
    ffi::CString,
    fs::File,
    io::{self, PipeReader, PipeWriter, Read, Write},
    os::fd::{AsRawFd, OwnedFd},
    ptr,
    sync::Arc,
};

/// Everything the child needs. It is prepared before the fork, because the child must not allocate
/// memory. It has no `Debug`, because the environment may contain secrets.
pub struct Program {
    pub path: CString,
    pub arguments: Vec<CString>,
    /// The complete environment, as `NAME=value`.
    pub environment: Vec<CString>,
    pub cwd: CString,
    /// `None`: the same user as this process.
    pub identity: Option<Identity>,
    /// 0: the same priority as this process.
    pub nice: i32,
    /// Standard input is a terminal and becomes the program's controlling terminal, so keys like
    /// Ctrl-C send signals to the program.
    pub terminal: bool,
    /// `None`: an ordinary program that runs outside any container.
    pub isolation: Option<IsolationOptions>,
}

/// Additional settings for starting a process that builds or enters a container.
#[derive(Debug)]
pub struct IsolationOptions {
    /// A descriptor of the executable. It is used instead of `Program::path`, so the executable
    /// needs no path in the file system.
    pub file: Arc<OwnedFd>,
    /// The program keeps this descriptor under the same number.
    pub control: OwnedFd,
    /// The new namespaces of the process: flags of clone(2).
    pub namespaces: u32,
}

/// The user and groups that a program runs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

/// The step at which the child failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecStep {
    Session = 1,
    Descriptors,
    Limits,
    Identity,
    Cwd,
    Exec,
}

/// Why the child could not start the program.
#[derive(Debug, thiserror::Error)]
#[error("{step:?}")]
pub struct ExecFailure {
    pub step: ExecStep,
    pub source: io::Error,
}

/// A forked child that waits for `release`. Dropping this value makes the child exit.
#[derive(Debug)]
pub struct HeldChild {
    pub pid: u32,
    /// The pipe on which the child waits for one byte before it starts the program.
    go: Option<PipeWriter>,
    /// The pipe on which the child reports why it could not start the program.
    failure: PipeReader,
}

/// How a child terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildStatus {
    Code(i32),
    Signal(i32),
}

impl ChildStatus {
    /// Decodes a status from wait(2).
    pub(super) fn of(status: libc::c_int) -> ChildStatus {
        if libc::WIFEXITED(status) {
            ChildStatus::Code(libc::WEXITSTATUS(status))
        } else {
            ChildStatus::Signal(libc::WTERMSIG(status))
        }
    }
}

impl HeldChild {
    /// Forks a child in its own session and process group. `stdio` becomes its stdin, stdout and
    /// stderr. The child keeps no other descriptor of this process, except
    /// [`IsolationOptions::control`]. `group` is the folder of the control group in which the child
    /// starts.
    ///
    /// # Errors
    /// As pipe(2) and clone3(2). Kernels before Linux 5.7 and some sandboxes refuse the call if
    /// `group` is set.
    pub fn fork(
        program: &Program,
        stdio: [&File; 3],
        group: Option<&File>,
    ) -> io::Result<HeldChild> {
        let (go_reader, go) = io::pipe()?;
        let (failure, failure_writer) = io::pipe()?;

        let arguments = pointers(&program.arguments);
        let environment = pointers(&program.environment);
        let raw = Raw {
            program,
            arguments: &arguments,
            environment: &environment,
            stdio: stdio.map(AsRawFd::as_raw_fd),
            start_pipe: go_reader.as_raw_fd(),
            failure_pipe: failure_writer.as_raw_fd(),
            container_descriptors: program
                .isolation
                .as_ref()
                .map(|isolation| (isolation.file.as_raw_fd(), isolation.control.as_raw_fd())),
        };

        let namespaces = program.isolation.as_ref().map_or(0, |isolation| isolation.namespaces);
        // SAFETY: at the fork, other threads may hold locks, and these stay locked for ever in the
        // child. After clone3(2) this includes libc's internal locks, because only libc's fork()
        // resets them. So until exec or _exit, the child only makes system calls on memory prepared
        // above.
        let forked = match group {
            None if namespaces == 0 => check(unsafe { libc::fork() })?,
            _ => fork_into(namespaces, group)?,
        };
        match forked {
            0 => raw.become_program(),
            pid => Ok(HeldChild { pid: pid.unsigned_abs(), go: Some(go), failure }),
        }
    }

    /// Tells the child to start the program, and waits until it has done so.
    ///
    /// # Errors
    /// The error names the step that failed. The child has already exited by then.
    pub fn release(mut self) -> Result<(), ExecFailure> {
        let failed = |step, source| ExecFailure { step, source };
        let go = self.go.take().expect("only `release` takes it, and `release` consumes self");
        // This write fails if the child has already exited. In that case the child may have written
        // the reason to the `failure` pipe.
        let write_result = (&go).write_all(&[1]);

        // A failure report has one byte for the step that failed, and four for the errno.
        let mut report = [0; 5];
        match self.failure.read_exact(&mut report) {
            // A successful exec closes the pipe, so end-of-file without a report means that the
            // program has started.
            Err(_) => write_result.map_err(|source| {
                // The child died before it was released, so report its first step as failed.
                wait_for(self.pid);
                failed(ExecStep::Session, source)
            }),
            Ok(()) => {
                let steps = [
                    ExecStep::Session,
                    ExecStep::Descriptors,
                    ExecStep::Limits,
                    ExecStep::Identity,
                    ExecStep::Cwd,
                    ExecStep::Exec,
                ];
                let step = steps
                    .into_iter()
                    .find(|step| *step as u8 == report[0])
                    .unwrap_or(ExecStep::Exec);
                let errno = i32::from_ne_bytes([report[1], report[2], report[3], report[4]]);
                wait_for(self.pid);
                Err(failed(step, io::Error::from_raw_os_error(errno)))
            }
        }
    }
}

impl Drop for HeldChild {
    fn drop(&mut self) {
        // If `release` was not called, the child is still waiting. Closing the pipe makes the child
        // exit, and we must then reap it.
        if self.go.take().is_some() {
            wait_for(self.pid);
        }
    }
}

/// From linux/sched.h; libc's constant has a type that is too small.
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// Like fork(2), but the child begins in the new namespaces that `clone_flags` ask for, and in the
/// control group whose folder is `group`. Moving it into the group later would take about 10 ms.
/// Returns 0 in the child, and the child's pid in the parent.
fn fork_into(clone_flags: u32, group: Option<&File>) -> io::Result<libc::pid_t> {
    // SAFETY: an all-zero `struct clone_args` is a valid value: it means fork(2).
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags = u64::from(clone_flags);
    // Ask for SIGCHLD when the child exits. With CLONE_PARENT, the child inherits this process's
    // exit signal instead, and clone3(2) fails if one is given.
    if clone_flags & libc::CLONE_PARENT.cast_unsigned() == 0 {
        arguments.exit_signal = libc::SIGCHLD as u64;
    }
    if let Some(group) = group {
        arguments.flags |= CLONE_INTO_CGROUP;
        arguments.cgroup = group.as_raw_fd() as u64;
    }
    // SAFETY: we pass the exact size of the structure. Without CLONE_VM, the child has a copy of
    // this process's memory, as after fork(2), so the caller must follow the same rules in the
    // child.
    let result = unsafe {
        libc::syscall(libc::SYS_clone3, &raw const arguments, size_of::<libc::clone_args>())
    };
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(result as libc::pid_t) }
}

/// Waits until a child has exited, and reaps it. Returns `None` if it is not a child of this
/// process, or was reaped before.
pub fn wait_for(pid: u32) -> Option<ChildStatus> {
    let pid = pid_of(pid).ok()?;
    let (_, status) = retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty())).ok()??;
    Some(ChildStatus::of(status.as_raw()))
}

/// Reaps a child without waiting, and returns its status. This works only once for each child.
/// Returns `None` if the child is still running, or is not a child of this process.
pub fn collect(pid: u32) -> Option<ChildStatus> {
    let pid = pid_of(pid).ok()?.as_raw_nonzero().get();
    let mut status = 0;
    // SAFETY: the kernel writes one int into `status`.
    let collected = unsafe { libc::waitpid(pid, &raw mut status, libc::WNOHANG) };
    if collected != pid {
        return None;
    }
    Some(ChildStatus::of(status))
}

/// Builds the null-terminated array of pointers that execve(2) expects.
pub(super) fn pointers(strings: &[CString]) -> Vec<*const libc::c_char> {
    strings.iter().map(|string| string.as_ptr()).chain([ptr::null()]).collect()
}

// `prepare` sets the user and groups with raw system calls. On 32-bit machines, those calls take
// 16-bit ids and would truncate larger ones.
const _: () = assert!(
    size_of::<usize>() == 8,
    "use the calls with 32-bit numbers here: SYS_setuid32, SYS_setgid32, SYS_setgroups32"
);

/// Everything the child uses, as plain numbers and pointers.
struct Raw<'a> {
    program: &'a Program,
    arguments: &'a [*const libc::c_char],
    environment: &'a [*const libc::c_char],
    stdio: [libc::c_int; 3],
    start_pipe: libc::c_int,
    failure_pipe: libc::c_int,
    /// The descriptors of [`IsolationOptions`]: `file` and `control`.
    container_descriptors: Option<(libc::c_int, libc::c_int)>,
}

impl Raw<'_> {
    /// Runs in the child: prepares the process and executes the program. On failure, reports the
    /// step and errno to the parent through a pipe, and exits.
    fn become_program(&self) -> ! {
        let failed_step = match self.prepare() {
            Err(step) => step,
            Ok(parent_has_agreed) => {
                if !parent_has_agreed {
                    exit();
                }
                self.exec();
                ExecStep::Exec
            }
        };

        let errno = io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO).to_ne_bytes();
        let report = [failed_step as u8, errno[0], errno[1], errno[2], errno[3]];
        // SAFETY: the call reads the five bytes of `report`, and writes them to a pipe that we own.
        unsafe { libc::write(self.failure_pipe, report.as_ptr().cast(), report.len()) };
        exit()
    }

    /// Replaces this process with the program. Returns only on failure, with errno set.
    fn exec(&self) {
        let path = self.program.path.as_ptr();
        let arguments = self.arguments.as_ptr();
        let environment = self.environment.as_ptr();
        // SAFETY: a NUL-terminated path and null-terminated arrays of NUL-terminated
        // strings, all prepared before the fork.
        match self.container_descriptors {
            None => unsafe { libc::execve(path, arguments, environment).into() },
            // A process that builds or enters a container is started from an open descriptor, so
            // that its executable needs no path.
            // SAFETY: as above; an empty path means the descriptor's own file.
            Some((executable, _)) => unsafe {
                libc::syscall(
                    libc::SYS_execveat,
                    executable,
                    c"".as_ptr(),
                    arguments,
                    environment,
                    libc::AT_EMPTY_PATH,
                )
            },
        };
    }

    /// Prepares the child for the program, and waits for the parent's go-ahead. Returns `false` if
    /// the parent has died, or has dropped its [`HeldChild`].
    fn prepare(&self) -> Result<bool, ExecStep> {
        let check_long =
            |step: ExecStep, result: libc::c_long| if result == -1 { Err(step) } else { Ok(()) };
        let check_int = |step: ExecStep, result: libc::c_int| check_long(step, result.into());

        // SAFETY (all blocks below): async-signal-safe calls on numbers and on memory prepared
        // before the fork.
        check_int(ExecStep::Session, unsafe { libc::setsid() })?;
        for (from, to) in self.stdio.into_iter().zip(0..) {
            // SAFETY: as above; std keeps 0 to 2 occupied, so no descriptor of ours has those
            // numbers.
            check_int(ExecStep::Descriptors, unsafe { libc::dup2(from, to) })?;
        }
        if self.program.terminal {
            // SAFETY: as above. This process leads a session that has no controlling terminal yet,
            // so it may acquire one.
            check_int(ExecStep::Session, unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })?;
        }

        self.close_others()?;
        if let Some((_, control)) = self.container_descriptors {
            // SAFETY: as above. Clearing close-on-exec lets the program inherit the descriptor.
            check_int(ExecStep::Descriptors, unsafe { libc::fcntl(control, libc::F_SETFD, 0) })?;
        }

        if !self.told_to_go() {
            return Ok(false);
        }

        // A rootless container is set up with the capabilities of its new user namespace, which
        // execve(2) would otherwise drop.
        let has_namespaces =
            self.program.isolation.as_ref().is_some_and(|isolation| isolation.namespaces != 0);
        if has_namespaces && !rustix::process::geteuid().is_root() {
            keep_capabilities().map_err(|_| ExecStep::Identity)?;
        }

        reset_signals();
        // Disco disables huge pages for itself, but the program should get the kernel's default.
        set_huge_pages(true);
        // SAFETY: as above.
        unsafe { libc::umask(0o022) };
        if self.program.nice != 0 {
            // SAFETY: as above.
            check_int(ExecStep::Limits, unsafe {
                libc::setpriority(libc::PRIO_PROCESS, 0, self.program.nice)
            })?;
        }

        if let Some(identity) = &self.program.identity {
            // Use raw system calls, because libc's wrappers change all threads and take a lock to
            // do so. Another thread may have held this lock at the fork, and the child would wait
            // for it for ever. The child has only one thread, so the system calls are enough.
            // SAFETY: as above; `groups` holds as many numbers as its length says.
            check_long(ExecStep::Identity, unsafe {
                libc::syscall(libc::SYS_setgroups, identity.groups.len(), identity.groups.as_ptr())
            })?;
            // SAFETY: as above.
            check_long(ExecStep::Identity, unsafe {
                libc::syscall(libc::SYS_setgid, identity.gid)
            })?;
            // SAFETY: as above. This must be last: afterwards the process may no longer change its
            // groups.
            check_long(ExecStep::Identity, unsafe {
                libc::syscall(libc::SYS_setuid, identity.uid)
            })?;
        }

        // SAFETY: as above. This runs as the task's user, so that user's permissions apply to the
        // folder.
        check_int(ExecStep::Cwd, unsafe { libc::chdir(self.program.cwd.as_ptr()) })?;
        Ok(true)
    }

    /// Closes all inherited descriptors that this child does not need. This must happen before the
    /// child waits for its parent. Otherwise this child could keep the write end of another waiting
    /// child's pipe open, and that other child would never read end-of-file.
    fn close_others(&self) -> Result<(), ExecStep> {
        // Every child needs two pipes: one for the parent's byte, and one for reporting a failure.
        // A child that sets up a container also needs its executable, and a descriptor that the
        // program inherits. The child must not allocate, so the array has a fixed length and may
        // contain duplicates.
        let mut needed = match self.container_descriptors {
            Some((executable, inherited)) => {
                [self.start_pipe, self.failure_pipe, executable, inherited]
            }
            None => [self.start_pipe, self.failure_pipe, self.start_pipe, self.failure_pipe],
        }
        .map(libc::c_int::unsigned_abs);
        needed.sort_unstable();

        // Close the ranges between the needed descriptors.
        let mut first = 3;
        for number in needed.into_iter().chain([u32::MAX]) {
            // SAFETY: the call takes no pointers, and nothing in this process uses those
            // descriptors any more.
            if first < number
                && unsafe { libc::syscall(libc::SYS_close_range, first, number - 1, 0) } == -1
            {
                return Err(ExecStep::Descriptors);
            }
            first = number.saturating_add(1);
        }
        Ok(())
    }

    /// Waits for the parent's byte. Returns false if the pipe was closed instead.
    fn told_to_go(&self) -> bool {
        let mut byte = 0_u8;
        loop {
            // SAFETY: the call writes at most one byte, into `byte`.
            match unsafe { libc::read(self.start_pipe, (&raw mut byte).cast(), 1) } {
                -1 if io::Error::last_os_error().raw_os_error() == Some(libc::EINTR) => {}
                read => return read == 1,
            }
        }
    }
}

/// Lets the next program keep the capabilities that this process has in its user namespace. By
/// default, execve(2) leaves them only to the namespace's root.
fn keep_capabilities() -> rustix::io::Result<()> {
    let sets = capabilities(None)?;
    set_capabilities(None, CapabilitySets { inheritable: sets.permitted, ..sets })?;
    sets.permitted
        .iter_names()
        .try_for_each(|(_, capability)| configure_capability_in_ambient_set(capability, true))
}

/// Resets all signals: a program expects the defaults, but ignored signals and the signal mask
/// survive exec.
pub(super) fn reset_signals() {
    // An all-zero `struct sigaction` of the kernel means SIG_DFL without flags. We use the raw
    // system call, because libc refuses to change signals 32 and 33, which it reserves for itself.
    // These two must be reset as well, because libc's posix_spawn leaves them ignored in its
    // children.
    let default = [0_u64; 4];
    let none = ptr::null::<u64>();
    let mask_bytes = 8_usize;
    for number in 1..=64 {
        // SAFETY: the kernel reads one sigaction, which fits into `default`. The call fails only
        // for signals that cannot be ignored anyway.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                number as libc::c_int,
                default.as_ptr(),
                none,
                mask_bytes,
            )
        };
    }
    // SAFETY: an all-zero sigset_t is a valid value to initialise; the calls access no other
    // memory.
    unsafe {
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const none, ptr::null_mut());
    }
}

fn exit() -> ! {
    // SAFETY: exits this process without running any clean-up code inherited from the parent.
    unsafe { libc::_exit(127) }
}

impl From<ChildStatus> for ProcessExit {
    fn from(status: ChildStatus) -> ProcessExit {
        match status {
            ChildStatus::Code(code) => ProcessExit::Code(code),
            ChildStatus::Signal(signal) => ProcessExit::Signal(signal),
        }
    }
}
