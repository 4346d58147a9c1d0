//! The daemon's supervisor for the process `discod links`, which forwards connections between services. The supervisor keeps the process
//! running while the node needs it. It also passes the table of links to the process, as well as the connections that arrive from other
//! nodes.

use super::{
    LinkFacts, SOCKET,
    messages::{Message, Setting},
    runner,
};
use async_channel::{Receiver, Sender};
use disco_model::{ids::NodeId, link::LinkTable, runner::LinkRequest, task::TaskNumber};
use disco_os::{descriptor, frame, helpers, resident::links_command, socket_path::SocketPath};
use futures_lite::{AsyncReadExt, FutureExt};
use proto::Spawner;
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::TcpStream,
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

/// The wait before the process is started again.
const AGAIN: Duration = Duration::from_millis(500);

/// Where the processes `discod links` and `discod ingress` run, and for which node.
#[derive(Clone, Debug)]
pub struct Place {
    pub node: NodeId,
    /// The host name or address at which others reach this node.
    pub host: String,
    /// The daemon's data dir.
    pub folder: PathBuf,
    /// The runner's socket.
    pub runner: PathBuf,
    /// Whether the service manager (systemd) has started the runner. If so, the runner starts these processes too, so that they keep
    /// running when the service manager restarts the daemon.
    pub is_service: bool,
}

impl Place {
    fn setting(&self, table: LinkTable) -> Setting {
        Setting { node: self.node, host: self.host.clone(), table }
    }
}

#[derive(Clone)]
pub struct Links {
    place: Arc<Place>,
    tables: Sender<LinkTable>,
    spawner: Spawner,
}

impl Links {
    pub fn new(place: Place, spawner: &Spawner) -> Links {
        let (tables, received) = async_channel::unbounded();
        let place = Arc::new(place);
        spawner.0.spawn(keep_running(place.clone(), received)).detach();
        Links { place, tables, spawner: spawner.clone() }
    }

    pub fn place(&self) -> Arc<Place> {
        self.place.clone()
    }

    /// Replaces the table.
    pub fn set(&self, table: LinkTable) {
        // Sending cannot fail, because the receiver lives as long as the executor does.
        let _ = self.tables.try_send(table);
    }

    /// Takes a connection that another node's `discod links` has made to the daemon's port, and passes it to this node's `discod links`.
    pub fn take(&self, connection: TcpStream) {
        let place = self.place.clone();
        let pass = async move {
            let passed = async {
                let stream = connect(&place).await?;
                frame::send(&mut &stream, &Message::Carrier).await?;
                descriptor::send(&stream, connection).await
            };
            if let Err(error) = passed.await {
                log::debug!("cannot pass on a connection for links: {error}");
            }
        };
        self.spawner.0.spawn(pass).detach();
    }

    /// Opens a connection on which the process `discod ingress` can request connections to tasks.
    ///
    /// # Errors
    /// `discod links` is not running.
    pub async fn for_visitors(&self) -> io::Result<UnixStream> {
        let stream = connect(&self.place).await?;
        frame::send(&mut &stream, &Message::Visits).await?;
        stream.into_inner()
    }

    /// Connects to a port of a local task. The connection is made from inside the task's network, so it works even if the task listens only
    /// at 127.0.0.1.
    ///
    /// # Errors
    /// A message for the user, for example that nothing listens on the port.
    pub async fn connect_inside(&self, task: TaskNumber, port: u16) -> io::Result<Async<TcpStream>> {
        match runner::ask(&self.place.runner, LinkRequest::Connect { task, port }).await? {
            (_, Some(socket)) => Async::new(TcpStream::from(socket)),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// Returns the process's statistics for each link. The list is empty if the process is not running.
    ///
    /// # Errors
    /// The process does not answer.
    pub async fn facts(&self) -> io::Result<Vec<LinkFacts>> {
        let Ok(stream) = connect(&self.place).await else { return Ok(Vec::new()) };
        frame::send(&mut &stream, &Message::Facts).await?;
        frame::receive(&mut &stream).await?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }
}

async fn connect(place: &Place) -> io::Result<Async<UnixStream>> {
    Async::<UnixStream>::connect(SocketPath::of(&place.folder.join(SOCKET))?.as_path()).await
}

async fn keep_running(place: Arc<Place>, tables: Receiver<LinkTable>) {
    let (mut table, mut has_warned) = (LinkTable::default(), false);
    loop {
        while table.is_empty() {
            match tables.recv().await {
                Ok(next) => table = next,
                Err(_) => return,
            }
            // A process that was started before the daemon restarted may still use an older table. Send it the empty table, so that it
            // exits.
            if table.is_empty()
                && let Ok(stream) = connect(&place).await
            {
                let _ = frame::send(&mut &stream, &Message::Table(Box::new(place.setting(table.clone())))).await;
            }
        }
        match talk(&place, &tables, &mut table).await {
            Ok(()) => has_warned = false,
            Err(error) if !has_warned => {
                has_warned = true;
                log::error!("cannot run the process for links: {error}");
            }
            Err(_) => {}
        }
        async_io::Timer::after(AGAIN).await;
    }
}

/// Sends each new table, until the process ends.
async fn talk(place: &Place, tables: &Receiver<LinkTable>, table: &mut LinkTable) -> io::Result<()> {
    let stream = match connect(place).await {
        Ok(stream) => stream,
        Err(_) => {
            start(place).await?;
            connect(place).await?
        }
    };
    loop {
        while let Ok(newer) = tables.try_recv() {
            *table = newer;
        }
        frame::send(&mut &stream, &Message::Table(Box::new(place.setting(table.clone())))).await?;
        let next = async { tables.recv().await.ok() };
        // The process sends nothing on this connection, so the read returns only when the connection closes.
        let ended = async {
            let _ = (&stream).read(&mut [0]).await;
            None
        };
        match next.or(ended).await {
            Some(next) => *table = next,
            None => return Ok(()),
        }
    }
}

async fn start(place: &Place) -> io::Result<()> {
    if place.is_service {
        let text = |path: &PathBuf| path.to_string_lossy().into_owned();
        let begin = LinkRequest::Begin { folder: text(&place.folder), runner: text(&place.runner) };
        return runner::ask(&place.runner, begin).await.map(drop);
    }
    let place = place.clone();
    // Use /proc/self/exe, not the program's path: the file at that path may have been replaced by a different program.
    let run = move || links_command("/proc/self/exe".as_ref(), &place.folder, &place.runner).status();
    match helpers::unblock(run).await? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("`discod links` ended with {status}"))),
    }
}
