//! The main loop of the process `discod ingress`, the HTTP proxy for visitors.

use super::{
    accept::{accept, tls},
    messages::{Message, Seen},
    shared::Shared,
    table::Table,
};
use disco_model::service::USER_INGRESS;
use disco_os::{descriptor, frame, syscall};
use futures_lite::{FutureExt, future::block_on};
use futures_rustls::TlsAcceptor;
use proto::Spawner;
use rustix::process::{Resource, Rlimit, setrlimit};
use smol::{Async, Task};
use std::{
    fs::File,
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener},
    os::{
        fd::AsFd,
        unix::{
            fs::MetadataExt,
            net::{UnixListener, UnixStream},
        },
    },
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

/// How often to check whether this process is still needed, and to close unused connections.
const LOOK: Duration = Duration::from_secs(2);
const LOOK_WHEN_QUIET: Duration = Duration::from_secs(5);
/// The process exits if the daemon has not sent a routing table within this time after startup.
const FIRST_TABLE: Duration = Duration::from_secs(10);
/// The memory limit of this process. If a flood of visitors needs more memory, only this process fails, instead of the whole node. The full
/// size of each thread's stack counts against the limit, although most of the stack is unused. `VISITORS_MAX` idle HTTP/2
/// connections take about 92 MiB.
const DATA_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// If memory runs out, the kernel ends this process before the tasks and the daemon.
const OOM_SCORE: i32 = 500;

/// The state of the process after its setup. The process has no threads yet at this point, so it can still fork.
pub struct Prepared {
    /// The socket to which the daemon connects.
    listener: UnixListener,
    /// This process exits when this file is deleted.
    life: File,
}

impl Prepared {
    /// Takes the descriptors that `runner::ingress::start` has passed to this process, and drops root privileges.
    ///
    /// # Errors
    /// The process was not started by that function, or cannot drop its privileges.
    pub fn take() -> io::Result<Prepared> {
        let socket = syscall::take_descriptor_3().ok_or_else(|| io::Error::other("this process must be started by the daemon"))?;
        let life = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        // Set the OOM score before changing the user, because afterwards only root may write the score.
        if let Err(error) = syscall::set_oom_score(OOM_SCORE) {
            eprintln!("warning: the kernel may end other processes before this one if memory runs out: {error}");
        }
        if syscall::effective_uid() == 0 {
            match syscall::become_user(USER_INGRESS) {
                // In a user namespace, that user may not exist. This is harmless: root there is an ordinary user of the machine.
                Err(error) if error.kind() == ErrorKind::InvalidInput => {}
                done => done?,
            }
        }
        rustix::thread::set_no_new_privs(true)?;
        Ok(Prepared { listener: socket.into(), life })
    }

    /// Runs until the node no longer serves any public names.
    ///
    /// # Errors
    /// The socket fails.
    pub fn run(self) -> io::Result<()> {
        if let Err(error) = setrlimit(Resource::Data, Rlimit { current: Some(DATA_BYTES_MAX), maximum: Some(DATA_BYTES_MAX) }) {
            log::warn!("cannot limit the memory of this process: {error}");
        }
        self.listener.set_nonblocking(true)?;
        let daemon = Async::new_nonblocking(self.listener)?;
        let executor = Arc::new(smol::Executor::new());
        let shared = Arc::new(Shared::new(Spawner(executor.clone())));
        let sockets = Arc::new(VisitorSockets { tls: tls(&shared)?, open: Mutex::default() });
        let serving = executor.spawn(accept_daemon(shared.clone(), sockets.clone(), daemon));
        let is_ours = || self.life.metadata().is_ok_and(|about| about.nlink() > 0);
        block_on(executor.run(until_unneeded(&shared, is_ours)));
        drop(serving);
        Ok(())
    }
}

/// The sockets at which visitors arrive: for HTTP, and for HTTPS.
struct VisitorSockets {
    tls: TlsAcceptor,
    open: Mutex<[Option<VisitorSocket>; 2]>,
}

type VisitorSocket = (SocketAddr, Task<()>);

impl VisitorSockets {
    fn open(&self) -> MutexGuard<'_, [Option<VisitorSocket>; 2]> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn address(&self, secure: bool) -> Option<String> {
        self.open()[usize::from(secure)].as_ref().map(|(address, _)| address.to_string())
    }
}

async fn until_unneeded(shared: &Shared, is_ours: impl Fn() -> bool) {
    let (begun, mut visitors, mut was_quiet) = (Instant::now(), 0, false);
    loop {
        async_io::Timer::after(if was_quiet { LOOK_WHEN_QUIET } else { LOOK }).await;
        let keeps_connections = shared.tasks.close_unused();
        let (before, now) = (visitors, shared.visitors.count());
        let is_quiet = now == 0 && !keeps_connections;
        // The allocator keeps freed memory. Return that memory to the kernel when the number of visitors has dropped.
        if now < before || is_quiet && !was_quiet {
            syscall::give_back_memory();
        }
        (visitors, was_quiet) = (now, is_quiet);
        let is_needed = !shared.live.now().is_empty() || now > 0 || begun.elapsed() < FIRST_TABLE;
        if !is_needed || !is_ours() {
            return;
        }
    }
}

async fn accept_daemon(shared: Arc<Shared>, sockets: Arc<VisitorSockets>, listener: Async<UnixListener>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let (serving, sockets) = (shared.clone(), sockets.clone());
                let serve = async move {
                    if let Err(error) = serve_daemon(&serving, &sockets, stream).await {
                        log::debug!("the connection to the daemon broke: {error}");
                    }
                };
                shared.spawner.0.spawn(serve).detach();
            }
            Err(_) => drop(async_io::Timer::after(LOOK).await),
        }
    }
}

/// Serves one connection from the daemon. If this process loses its connection to `discod links`, this function closes the daemon's
/// connection. The daemon then reconnects, asks which sockets are missing, and sends them.
async fn serve_daemon(shared: &Arc<Shared>, sockets: &VisitorSockets, stream: Async<UnixStream>) -> io::Result<()> {
    // Losing the connection to `discod links` must close the daemon's main connection, but no other. Queries (`Requests`, `Counts`) arrive
    // as the first message on separate connections, so do not watch for that loss until after the first message.
    let mut received = frame::receive(&mut &stream).await?;
    while let Some(message) = received {
        match message {
            Message::Requests(wanted) => return frame::send(&mut &stream, &shared.requests.find(&wanted)).await,
            Message::Counts => return frame::send(&mut &stream, &shared.requests.counts()).await,
            Message::Table(table) => {
                let table = Table::new(table);
                shared.requests.keep(|service| table.has_service(service));
                if table.is_empty() {
                    // Close the sockets, so that other programs can use the ports.
                    *sockets.open() = [None, None];
                    shared.secure_port.store(0, Relaxed);
                }
                shared.live.set(table);
            }
            Message::Links => {
                let links = UnixStream::from(descriptor::receive(&stream).await?);
                shared.links.set(Async::new(links)?, &shared.spawner);
            }
            Message::Listener { secure } => {
                let socket = TcpListener::from(descriptor::receive(&stream).await?);
                let address = socket.local_addr()?;
                if secure {
                    shared.secure_port.store(address.port(), Relaxed);
                }
                let accepting = accept(shared.clone(), Async::new(socket)?, secure.then(|| sockets.tls.clone()));
                sockets.open()[usize::from(secure)] = Some((address, shared.spawner.0.spawn(accepting)));
            }
            Message::Look => {
                let seen = Seen { has_links: shared.links.is_there(), http: sockets.address(false), https: sockets.address(true) };
                frame::send(&mut &stream, &seen).await?;
            }
        }
        let lost = async {
            shared.links.until_lost().await;
            Ok(None)
        };
        received = frame::receive(&mut &stream).or(lost).await?;
    }
    Ok(())
}
