//! Finds, starts and configures the relay: a background process that copies traffic between the
//! containers of a rootless node and the machine's network. This code runs in the runner, the
//! process that starts containers.
//!
//! The relay outlives the runner, and keeps two network namespaces open: the "switch", which routes
//! between the containers, and the "edge", in which the relay has its own sockets.

use super::{process::SOCKET, routes::Routes};
use crate::{
    container::{
        channel::{self, ChildCommand},
        helper,
        network::tables::PortMapping,
    },
    error::{RunnerError, cannot},
};
use async_channel::{Receiver, Sender};
use disco_model::base::address_range::AddressRange;
use disco_os::{
    frame::blocking::{receive, send},
    resident,
    socket_path::SocketPath,
    syscall::{HeldChild, ProcessHandle, SIGKILL, wait_for},
};
use rustix::net::sockopt::socket_peercred;
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    net::{IpAddr, Ipv4Addr},
    os::unix::{fs::MetadataExt, net::UnixStream},
    path::{Path, PathBuf},
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

static CHANGES: LazyLock<(Sender<()>, Receiver<()>)> = LazyLock::new(|| async_channel::bounded(1));

/// Waits until a relay has been started, has begun to fail, or has recovered.
pub(crate) async fn until_changed() {
    let _ = CHANGES.1.recv().await;
}

pub(in crate::container::network) struct Relay {
    pub edge: File,
    switch: File,
    /// The runner's folder.
    folder: PathBuf,
    /// The node's address on its machine.
    host: IpAddr,
    has_failed: AtomicBool,
}

impl Relay {
    /// The first call of `open` starts the process.
    pub(in crate::container::network) fn new(
        folder: &Path,
        switch: &File,
        edge: File,
        host: IpAddr,
    ) -> io::Result<Relay> {
        let switch = switch.try_clone()?;
        Ok(Relay { edge, switch, folder: folder.to_owned(), host, has_failed: false.into() })
    }

    /// Finds the relay process that an earlier runner has left in `folder`. Returns the network
    /// namespace of the switch, and a handle to the relay. The process keeps the switch's namespace
    /// open as its standard input, and the edge namespace as its standard output.
    pub(in crate::container::network) fn find(
        folder: &Path,
        host: IpAddr,
    ) -> io::Result<(File, Relay)> {
        let (_, pid) = connect(folder)?;
        let descriptor = |number| File::open(format!("/proc/{pid}/fd/{number}"));
        let switch = descriptor(0)?;
        let relay = Relay::new(folder, &switch, descriptor(1)?, host)?;
        Ok((switch, relay))
    }

    pub(in crate::container::network) fn process(&self) -> io::Result<ProcessHandle> {
        process_of(&self.folder)
    }

    /// Makes sure that a relay process of the current program version runs, and forwards exactly
    /// these `ports` of the machine to the switch at the address `switch`. `nodes` are the
    /// addresses of other nodes, which may use private ports.
    ///
    /// Returns `Ok(Some(reason))` if a port could not be opened. A relay that does not answer in
    /// time is killed, so that the next call starts a new one.
    pub(in crate::container::network) fn open(
        &self,
        switch: Ipv4Addr,
        ports: Vec<PortMapping>,
        nodes: &[AddressRange],
    ) -> io::Result<Option<String>> {
        let routes = Routes { host: self.host, switch, ports, nodes: nodes.to_vec() };
        let result = self.connect_or_start().and_then(|stream| send_routes(&stream, Some(routes)));
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            log::warn!("the containers' network relay is not responding: restarting it");
            end(&self.folder)?;
        }
        // Wake whoever waits in `until_changed` if the relay has begun to fail or has recovered.
        let has_failed = !matches!(result, Ok(None));
        if self.has_failed.swap(has_failed, Ordering::Relaxed) != has_failed {
            let _ = CHANGES.0.try_send(());
        }
        result
    }

    /// Returns a connection to a relay process that runs the same executable as this runner. Starts
    /// one if there is none. A relay of another version is first told to give up its ports.
    fn connect_or_start(&self) -> io::Result<UnixStream> {
        let executable_of =
            |pid| fs::metadata(format!("/proc/{pid}/exe")).map(|it| (it.dev(), it.ino()));
        match connect(&self.folder) {
            Ok((stream, pid)) if executable_of(pid)? == executable_of(std::process::id())? => {
                return Ok(stream);
            }
            // Sending no routes tells the old relay to close its ports.
            Ok((stream, _)) => drop(send_routes(&stream, None)?),
            Err(error) if resident::is_absent(&error) => {}
            Err(error) => return Err(error),
        }
        self.start().map_err(|error| io::Error::other(String::from(error)))?;
        // Wake the caller of `until_changed`, which waits for a new relay to be started.
        let _ = CHANGES.0.try_send(());
        connect(&self.folder).map(|(stream, _)| stream)
    }

    /// Starts the relay as a background process, and waits until it is ready or has reported an
    /// error.
    ///
    /// This takes two forks, as for any daemon. We start a helper process, which forks the relay
    /// and exits. The two network namespaces are passed in place of standard input and output.
    fn start(&self) -> Result<(), RunnerError> {
        // `program` is the helper's command line, together with the helper's end of a socket pair.
        // `control` is our end, on which the helper awaits a command.
        let (program, mut control) = helper::program_outside_container()?;
        let null = File::options().write(true).open("/dev/null")?;
        // This is the first fork. The child waits for `release`, and then executes the helper.
        let child = HeldChild::fork(&program, [&self.switch, &self.edge, &null], None)
            .map_err(cannot("start the relay"))?;
        let pid = child.pid;
        child.release().map_err(|failure| cannot("start the relay")(failure.source))?;
        // `program` owns our copy of the helper's end of the socket. Close it, or reading `control`
        // would never reach EOF.
        drop(program);
        let folder = self.folder.to_string_lossy().into_owned();
        let sent = channel::send(&control, &ChildCommand::Relay(folder));

        // Reap the helper, which exits as soon as it has forked the relay.
        wait_for(pid);
        let mut error_message = String::new();
        control.set_read_timeout(Some(REPLY_TIMEOUT))?;
        sent.and_then(|()| control.read_to_string(&mut error_message))
            .map_err(cannot("start the relay"))?;
        if error_message.is_empty() { Ok(()) } else { Err(error_message.into()) }
    }
}

/// Ends the relay of a runner's folder, and waits until its ports are free.
pub(in crate::container::network) fn end(folder: &Path) -> io::Result<()> {
    let process = process_of(folder)?;
    process.signal(SIGKILL)?;
    process.wait(REPLY_TIMEOUT)?;
    fs::remove_file(folder.join(SOCKET))
}

fn process_of(folder: &Path) -> io::Result<ProcessHandle> {
    let (_, pid) = connect(folder)?;
    ProcessHandle::of_child(pid)
}

/// Returns a connection to the relay, and the id of its process.
fn connect(folder: &Path) -> io::Result<(UnixStream, u32)> {
    let stream = UnixStream::connect(SocketPath::of(&folder.join(SOCKET))?.as_path())?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let pid = socket_peercred(&stream)?.pid.as_raw_nonzero().get().unsigned_abs();
    Ok((stream, pid))
}

/// Sends new `routes` to the relay, or `None` to make it give way to a successor. Returns the
/// reason if a port could not be opened.
fn send_routes(mut relay: &UnixStream, routes: Option<Routes>) -> io::Result<Option<String>> {
    send(&mut relay, &routes)?;
    receive(&mut relay)?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
}
