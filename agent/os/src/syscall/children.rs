//! Sets up a child of `std::process::Command` between fork and exec.

use super::{check, reset_inherited};
use std::{
    io,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
        unix::process::CommandExt,
    },
    process::Command,
};

/// Child process settings that `Command` does not support.
#[derive(Debug, Default)]
pub struct ChildSetup {
    /// Becomes descriptor 3 of the child.
    pub descriptor_3: Option<OwnedFd>,
    /// The child leads its own session, so that it can be killed together with the processes that
    /// it started.
    pub own_session: bool,
}

/// Makes `command` apply `setup` in the child, before the program starts. The setup can start a new
/// session, and pass one open file (`descriptor_3`) to the child as descriptor number 3. This
/// process keeps that file open until `command` is dropped.
pub fn prepare_child(command: &mut Command, mut setup: ChildSetup) {
    // At spawn, std opens a pipe through which the child reports a failed exec. If that pipe got
    // number 3, our hook would overwrite it. So occupy 3 now, if it is free: `try_clone` returns
    // the lowest free number from 3 upwards. If the clone gets another number, 3 is taken already.
    if let Some(Ok(duplicate)) = setup.descriptor_3.as_ref().map(OwnedFd::try_clone)
        && duplicate.as_raw_fd() == 3
    {
        setup.descriptor_3 = Some(duplicate);
    }

    let hook = move || {
        if setup.own_session {
            // SAFETY: a system call without arguments.
            check(unsafe { libc::setsid() })?;
        }
        if let Some(fd) = &setup.descriptor_3 {
            duplicate_to_3(fd.as_raw_fd())?;
        }
        // Undo the settings of this process that the child must not inherit.
        reset_inherited();
        Ok(())
    };
    // SAFETY: the hook only makes system calls on memory prepared before the fork: no allocation,
    // no lock.
    unsafe { command.pre_exec(hook) };
}

fn duplicate_to_3(fd: RawFd) -> io::Result<()> {
    if fd == 3 {
        // dup2 to the same number would leave close-on-exec set, so clear the flag instead.
        // SAFETY: changes one flag of an open descriptor.
        check(unsafe { libc::fcntl(3, libc::F_SETFD, 0) })?;
    } else {
        // SAFETY: in the child, right before exec, nothing else uses 3: all our other descriptors
        // are close-on-exec.
        check(unsafe { libc::dup2(fd, 3) })?;
    }
    Ok(())
}

/// Takes descriptor 3, which the parent passed with [`ChildSetup::descriptor_3`]. `None` if it is
/// not open. Call it once, at the very start: later, 3 may be another descriptor of this process.
pub fn take_descriptor_3() -> Option<OwnedFd> {
    take_descriptor(3)
}

/// Takes a descriptor that this process inherited across execve(2). `None` if it is not open. Call
/// it once for each number, at the very start: later, the number may belong to another descriptor.
pub fn take_descriptor(number: RawFd) -> Option<OwnedFd> {
    assert!(number > 2, "0 to 2 belong to std");
    // SAFETY: if the number is not an open descriptor, F_SETFD fails and has no other effect.
    check(unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) }).ok()?;
    // SAFETY: the descriptor is open (just checked), and was passed to this process, so we own it.
    Some(unsafe { OwnedFd::from_raw_fd(number) })
}
