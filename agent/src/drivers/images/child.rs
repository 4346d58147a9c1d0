//! Starts the child process `discod __fetch` from the daemon, and receives its messages.

use super::order::{FetchOrder, FetchReport};
use disco_os::{
    frame, helpers,
    syscall::{ChildSetup, prepare_child},
};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt},
    },
    path::Path,
    process::{Child, Command, Stdio},
};

/// The connection to a running child. Dropping this value kills the child.
pub(super) struct FetchChild {
    socket: Async<UnixStream>,
    _child: Running,
}

/// Dropping this value kills the process. So the process is killed even if the caller drops the
/// future of `FetchChild::start` while a helper thread is still starting the process.
struct Running(Option<Child>);

impl FetchChild {
    /// Starts `discod __fetch` with `input` as its standard input, and sends it the order.
    ///
    /// # Errors
    /// The process cannot be started.
    pub(super) async fn start(
        program: &Path,
        order: &FetchOrder,
        input: Stdio,
    ) -> io::Result<FetchChild> {
        let (own_end, child_end) = UnixStream::pair()?;
        let mut socket = Async::new(own_end)?;
        let mut command = Command::new(program);
        // The child inherits the environment, which may name a proxy.
        command.arg0("discod").arg("__fetch").current_dir("/").stdin(input).stdout(Stdio::null());
        prepare_child(
            &mut command,
            ChildSetup { descriptor_3: Some(OwnedFd::from(child_end)), own_session: true },
        );
        let child =
            helpers::unblock(move || command.spawn().map(|child| Running(Some(child)))).await?;
        frame::send(&mut socket, order).await?;
        Ok(FetchChild { socket, _child: child })
    }

    /// Returns the child's next message. Cancel the future only if you also drop the `FetchChild`.
    ///
    /// # Errors
    /// The child has ended early.
    pub(super) async fn next(&mut self) -> io::Result<FetchReport> {
        frame::receive(&mut self.socket).await?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        // Wait on a helper thread, because a process that is blocked in disk I/O does not exit
        // until the I/O completes.
        drop(helpers::unblock(move || {
            let _ = child.kill();
            child.wait()
        }));
    }
}
