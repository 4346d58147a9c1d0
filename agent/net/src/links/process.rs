//! The main loop of the process `discod links`, which forwards connections between services.

use super::{
    SOCKET, exit,
    listeners::Listeners,
    messages::{Message, Setting},
    offers::Offers,
    shared::Shared,
    visits,
};
use async_channel::Receiver;
use disco_model::{ids::NodeId, link::LinkTable};
use disco_os::{descriptor, frame, socket_path::SocketPath, syscall};
use futures_lite::{FutureExt, future::block_on};
use smol::Async;
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, ErrorKind},
    net::TcpStream,
    os::unix::{
        fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
        net::{UnixListener, UnixStream},
    },
    path::PathBuf,
    rc::Rc,
    time::{Duration, Instant},
};

/// The first and the longest delay before a retry. The delay doubles after each failure.
const AGAIN_FIRST: Duration = Duration::from_millis(20);
const AGAIN_MAX: Duration = Duration::from_millis(250);
/// How often to check whether this process is still needed.
const LOOK: Duration = Duration::from_secs(5);
/// How long the process waits after its start for the daemon's first table of links. If no table arrives, the process exits.
const FIRST_TABLE: Duration = Duration::from_secs(10);

/// The state of the process after it has created its socket. The process has no threads yet at this point, so it can still fork.
pub struct Prepared {
    folder: PathBuf,
    runner: PathBuf,
    listener: UnixListener,
    /// As long as this process keeps the lock, no other `discod links` process serves the same node.
    _lock: File,
}

impl Prepared {
    /// `folder` is the daemon's data dir, and `runner` is the runner's socket. Returns `None` if another process already serves this node.
    ///
    /// # Errors
    /// The folder cannot be used.
    pub fn new(folder: PathBuf, runner: PathBuf) -> io::Result<Option<Prepared>> {
        let lock = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(folder.join("links.lock"))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
            Ok(()) => {}
        }
        let path = folder.join(SOCKET);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(SocketPath::of(&path)?.as_path())?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        Ok(Some(Prepared { folder, runner, listener, _lock: lock }))
    }

    /// Runs until the node has neither links nor open connections.
    ///
    /// # Errors
    /// The socket fails.
    pub fn run(self) -> io::Result<()> {
        let path = self.folder.join(SOCKET);
        let inode = fs::metadata(&path)?.ino();
        let nothing = Setting { node: NodeId(0), host: String::new(), table: LinkTable::default() };
        let (changed, changes) = async_channel::bounded(1);
        let shared = Rc::new(Shared::new(nothing, &self.folder, self.runner, changed));
        self.listener.set_nonblocking(true)?;
        let listener = Async::new_nonblocking(self.listener)?;
        let serving = shared.executor.spawn(accept(shared.clone(), listener));
        let is_ours = || fs::metadata(&path).is_ok_and(|about| about.ino() == inode);
        block_on(shared.executor.run(follow(&shared, &changes, is_ours)));
        drop(serving);
        Ok(())
    }
}

/// Updates the listeners and offers whenever the table changes. Returns when the process is no longer needed, or when another process has
/// deleted or replaced this process's socket file.
async fn follow(shared: &Rc<Shared>, changes: &Receiver<()>, is_ours: impl Fn() -> bool) {
    let (begun, mut listeners, mut offers, mut pause) = (Instant::now(), Listeners::default(), Offers::default(), AGAIN_FIRST);
    loop {
        offers.follow(shared);
        let again = listeners.follow(shared).await;
        let wait = if again { pause } else { LOOK };
        pause = if again { (pause * 2).min(AGAIN_MAX) } else { AGAIN_FIRST };
        let timer = async {
            async_io::Timer::after(wait).await;
            false
        };
        let change = async { changes.recv().await.is_ok() };
        if change.or(timer).await {
            pause = AGAIN_FIRST;
            continue;
        }
        if !again {
            shared.close_unused();
            syscall::give_back_memory();
        }
        let is_needed = !shared.setting().table.is_empty() || shared.connections.get() > 0 || begun.elapsed() < FIRST_TABLE;
        if !is_needed || !is_ours() {
            return;
        }
    }
}

async fn accept(shared: Rc<Shared>, listener: Async<UnixListener>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let serving = serve(shared.clone(), stream);
                shared.executor.spawn(async move { drop(serving.await) }).detach();
            }
            Err(_) => drop(async_io::Timer::after(AGAIN_MAX).await),
        }
    }
}

/// Serves one connection from the daemon.
async fn serve(shared: Rc<Shared>, stream: Async<UnixStream>) -> io::Result<()> {
    while let Some(message) = frame::receive(&mut &stream).await? {
        match message {
            Message::Table(setting) => {
                let exists = |service: &str, target: &str| {
                    let calls = setting.table.links.iter().any(|link| link.service == service && link.target == target);
                    calls || service.is_empty() && setting.table.targets.contains_key(target)
                };
                shared.facts.borrow_mut().keep_only(exists);
                shared.follow(*setting);
            }
            Message::Carrier => {
                let socket = Async::new(TcpStream::from(descriptor::receive(&stream).await?))?;
                // Close the connection to the daemon now, to save a file descriptor. The forwarded connection already needs two descriptors
                // while it is open.
                drop(stream);
                if let Err(error) = exit::serve(shared.clone(), socket).await {
                    log::debug!("a connection from another node ended: {error}");
                }
                return Ok(());
            }
            Message::Visits => return Box::pin(visits::serve(shared, stream)).await,
            Message::Facts => {
                let facts = shared.facts.borrow_mut().list(&shared.setting().table);
                return frame::send(&mut &stream, &facts).await;
            }
        }
    }
    Ok(())
}
