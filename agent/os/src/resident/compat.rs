//! Upgrades the proxy processes `discod links` and `discod ingress` of the old release f15b0fb3.
//!
//! In an upgrade, a new process (the *successor*) takes over the listening sockets while the old
//! one finishes its connections. The old release reports neither its process id nor its
//! connections, and hands over no sockets. So this module asks the kernel instead.

use super::{ProcessFiles, listens};
use crate::syscall::{self, ProcessHandle};
use disco_model::services::runner::ResidentProcess;
use rustix::{
    net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt},
    process::{PidfdGetfdFlags, pidfd_getfd},
};
use smol::Async;
use std::{
    fs,
    io::{self, ErrorKind, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{OwnedFd, RawFd},
        unix::net::UnixStream,
    },
    path::PathBuf,
};

/// The extension of the stand-in socket, `links.current`.
const STAND_IN: &str = "current";

/// Returns the path `links.current`, if that socket exists and `files` are those of `discod links`.
/// The current process listens there while a process of release f15b0fb3 still occupies the usual
/// name, `links.sock`.
pub fn stand_in(files: &ProcessFiles<'_>) -> Option<PathBuf> {
    (files.role == ResidentProcess::Links)
        .then(|| files.file(STAND_IN))
        .filter(|path| path.exists())
}

/// Returns the socket of a replaced `discod links` of release f15b0fb3, if it is still running.
///
/// Such a process must keep the name `links.sock`, so the current process listens at a stand-in
/// name meanwhile. Once the old process has exited, this renames the stand-in to `links.sock`.
pub(super) fn predecessor(files: &ProcessFiles<'_>) -> io::Result<Option<PathBuf>> {
    let (Some(stand_in), usual) = (stand_in(files), files.file("sock")) else { return Ok(None) };
    // If the successor has exited, or the machine has rebooted, the process at the usual name is
    // the only one.
    if !listens(&stand_in) {
        return super::remove(&stand_in).map(|()| None);
    }
    if listens(&usual) { Ok(Some(usual)) } else { fs::rename(stand_in, usual).map(|()| None) }
}

/// Makes the successor the current process. Use this instead of `ProcessFiles::promote` if the
/// process to be replaced is a `discod links` of release f15b0fb3.
///
/// The old `discod links` exits, and cuts its connections, if its socket file `links.sock` is
/// replaced. The successor therefore listens at `links.current` until the old process has exited.
///
/// # Errors
/// The folder cannot be used.
pub fn promote_beside(files: &ProcessFiles<'_>) -> io::Result<()> {
    fs::rename(files.next(), files.file(STAND_IN))
}

/// Undoes `promote_beside`, so that the process of the old release at `links.sock` is the current
/// one again. `pid` is the id of the new process at `links.current`, which becomes a predecessor.
///
/// # Errors
/// The folder cannot be used.
pub fn demote(files: &ProcessFiles<'_>, pid: u32) -> io::Result<()> {
    fs::rename(files.file(STAND_IN), files.file(&format!("{pid}.old")))
}

/// Returns the id of the process at the other end of `stream`. Sends `question`, and takes the id
/// from the credentials that the kernel attaches to the answer.
///
/// `SO_PEERCRED` would not do, because it names the process that created the listening socket,
/// which is a different process.
///
/// # Errors
/// The process does not answer.
pub async fn pid_of_responder(
    stream: &Async<UnixStream>,
    question: &impl minicbor::Encode<()>,
) -> io::Result<u32> {
    sockopt::set_socket_passcred(stream, true)?;
    crate::frame::send(&mut &*stream, question).await?;
    stream.read_with(receive_sender_pid).await
}

/// Reads one byte from a socket with `SO_PASSCRED`, and returns the id of the process that sent it.
fn receive_sender_pid(stream: &UnixStream) -> io::Result<u32> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        recvmsg(stream, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    if received.bytes == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }

    let pid = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmCredentials(sender) => {
            Some(sender.pid.as_raw_nonzero().get().unsigned_abs())
        }
        _ => None,
    });
    pid.ok_or_else(|| ErrorKind::InvalidData.into())
}

/// Another process whose sockets this process examines.
pub struct InspectedProcess {
    pid: u32,
    handle: ProcessHandle,
}

impl InspectedProcess {
    /// Opens a process, after checking that it belongs to one of `users`.
    ///
    /// # Errors
    /// The process has exited, or belongs to none of `users`.
    pub fn open(pid: u32, users: &[u32]) -> io::Result<InspectedProcess> {
        let started = syscall::process_started(pid).ok_or(ErrorKind::NotFound)?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        // The pid may have been reused since its start time was read. `open` compares the start
        // time again, which also proves that `status` belongs to the same process.
        let handle = ProcessHandle::open(pid, started)?.ok_or(ErrorKind::NotFound)?;

        let ids = status
            .lines()
            .find_map(|line| line.strip_prefix("Uid:"))
            .ok_or(ErrorKind::InvalidData)?;
        if !ids.split_whitespace().all(|id| id.parse().is_ok_and(|id| users.contains(&id))) {
            return Err(io::Error::new(
                ErrorKind::PermissionDenied,
                format!("process {pid} belongs to another user"),
            ));
        }
        Ok(InspectedProcess { pid, handle })
    }

    /// Returns the descriptor numbers of the process's TCP sockets, listening or connected.
    ///
    /// # Errors
    /// The process has exited, or this process may not inspect it.
    pub fn tcp_sockets(&self) -> io::Result<Vec<RawFd>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(format!("/proc/{}/fd", self.pid))? {
            let entry = entry?;
            let mut protocol = [0; 32];
            match rustix::fs::getxattr(entry.path(), "system.sockprotoname", &mut protocol) {
                Ok(_) if protocol.starts_with(b"TCP") => numbers
                    .extend(entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok())),
                // The descriptor may just refer to a file that we may not read, which is harmless.
                // But if its link in /proc is unreadable too, we may not inspect the process at
                // all.
                Err(rustix::io::Errno::ACCESS) if fs::read_link(entry.path()).is_err() => {
                    return Err(ErrorKind::PermissionDenied.into());
                }
                _ => {}
            }
        }
        Ok(numbers)
    }

    /// Duplicates the process's listening sockets (pidfd_getfd(2)).
    ///
    /// # Errors
    /// `PermissionDenied`: this process may not trace it. Without root, that is so if
    /// `kernel.yama.ptrace_scope` is not 0.
    pub fn listeners(&self) -> io::Result<Vec<OwnedFd>> {
        let mut listeners = Vec::new();
        for number in self.tcp_sockets()? {
            match pidfd_getfd(&self.handle, number, PidfdGetfdFlags::empty()) {
                // The process may have closed or reused the number meanwhile, so check that this is
                // a listening TCP socket. Only a TCP socket has the option `TCP_NODELAY`.
                Ok(socket)
                    if sockopt::socket_acceptconn(&socket) == Ok(true)
                        && sockopt::tcp_nodelay(&socket).is_ok() =>
                {
                    listeners.push(socket)
                }
                Ok(_) | Err(rustix::io::Errno::BADF) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(listeners)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn only_listening_sockets_are_taken_and_only_from_the_named_users() {
        let pid = std::process::id();
        let user = syscall::effective_uid();
        let open = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = open.local_addr().expect("it is bound");
        let _connection = (
            std::net::TcpStream::connect(address).expect("it listens"),
            open.accept().expect("a connection waits"),
        );
        let taken = InspectedProcess::open(pid, &[user])
            .and_then(|this| this.listeners())
            .expect("a process may trace itself");
        let here = taken
            .into_iter()
            .filter(|socket| rustix::net::getsockname(socket).is_ok_and(|at| at == address.into()));
        // A copy can get the number of a socket that another test has just closed, and is then copied again.
        let inode = |socket| rustix::fs::fstat(socket).expect("it is open").st_ino;
        assert_eq!(here.map(inode).collect::<std::collections::BTreeSet<_>>().len(), 1);
        assert!(
            InspectedProcess::open(pid, &[user + 1])
                .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        );
    }
}
