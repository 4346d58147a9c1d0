//! The daemon's handle for the process `discod links`, which forwards connections between services.
//! It passes the table of links to the process, as well as the connections that arrive from other
//! nodes.

use super::{
    LinkStatistics,
    messages::{LinksSettings, Message},
    mirror_tunnel,
};
use crate::{
    lifecycle,
    lifecycle::{
        ProcessSetup,
        keeper::{ProcessSupervisor, SupervisedProcess},
        runner,
    },
};
use async_channel::{Receiver, Sender};
use disco_model::{
    base::cow_arc::CowArc,
    network::link::LinkTable,
    services::{
        runner::{LinkRequest, ResidentProcess},
        task::TaskNumber,
    },
    trouble::NodeTrouble,
};
use disco_os::{descriptor, frame};
use proto::{MIRROR_GREETING, Spawner};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::TcpStream,
    os::unix::net::UnixStream,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

#[derive(Clone)]
pub struct Links {
    pub(crate) supervisor: Arc<ProcessSupervisor<LinksSupervision>>,
    pub(super) spawner: Spawner,
}

impl Links {
    pub fn new(setup: ProcessSetup, spawner: &Spawner) -> Links {
        let tables = LinksSupervision {
            table_sent: async_channel::bounded(1),
            has_warned: AtomicBool::new(false),
        };
        Links {
            supervisor: ProcessSupervisor::spawn(Arc::new(setup), tables, spawner),
            spawner: spawner.clone(),
        }
    }

    /// Sets the configuration of `discod links`. It is sent in the background, and the process is
    /// started if it is needed.
    pub fn set(&self, table: impl Into<CowArc<LinkTable>>) {
        self.supervisor.set(table.into());
    }

    /// The daemon's data dir.
    pub fn folder(&self) -> &Path {
        &self.supervisor.setup.folder
    }

    /// Passes a connection from another node to the local process that serves it. That is either
    /// `discod links`, or the tunnel process of a mirrored volume. Both kinds of connection arrive
    /// at the daemon's port.
    pub fn take(&self, connection: TcpStream) {
        self.pass_on(connection, Message::Carrier);
    }

    /// Like `take`, for a connection at the port for devices. `discod links` refuses it if a server
    /// has opened it, and it cannot be for a mirror.
    pub fn take_from_device(&self, connection: TcpStream) {
        self.pass_on(connection, Message::DeviceCarrier);
    }

    fn pass_on(&self, connection: TcpStream, announcement: Message) {
        let setup = self.supervisor.setup.clone();
        let hand_over = async move {
            let attempt = async {
                // The first byte says which process the connection is for. Leave it unread.
                let mut greeting = [0];
                connection.peek(&mut greeting)?;
                if greeting == [MIRROR_GREETING] && matches!(announcement, Message::Carrier) {
                    return mirror_tunnel::pass_on(&setup.folder, connection).await;
                }
                let stream = setup.connect(ResidentProcess::Links).await?;
                // Announce a connection from another node (a carrier), then pass its descriptor.
                frame::send(&mut &stream, &announcement).await?;
                descriptor::send(&stream, connection).await
            };
            if let Err(error) = attempt.await {
                log::debug!("cannot pass on a connection for links: {error}");
            }
        };
        self.spawner.0.spawn(hand_over).detach();
    }

    /// Connects to a port of a local task. The connection is made from inside the task's network,
    /// so it works even if the task listens only at 127.0.0.1.
    ///
    /// # Errors
    /// A message for the user, for example that nothing listens on the port.
    pub async fn connect_inside(
        &self,
        task: TaskNumber,
        port: u16,
    ) -> io::Result<Async<TcpStream>> {
        match runner::ask(&self.supervisor.setup.runner, LinkRequest::Connect { task, port })
            .await?
        {
            (_, Some(socket)) => Async::new(TcpStream::from(socket)),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// Checks that `discod links` is alive. Succeeds at once if the node needs no such process.
    ///
    /// # Errors
    /// The process is not running.
    pub async fn ping(&self) -> io::Result<()> {
        self.supervisor.ping().await
    }

    /// Calls `report` with the limits that `discod links` has reached, such as its maximum number
    /// of connections: first with an empty list, then after each change. Runs for as long as the
    /// daemon.
    pub async fn watch_limits(self, report: impl Fn(Vec<NodeTrouble>)) {
        report(Vec::new());

        // Subscribe whenever a process has been sent a table, because it may be a new process.
        let (_sender, table_sent) = &self.supervisor.role.table_sent;
        while table_sent.recv().await.is_ok() {
            let Ok(stream) = self.supervisor.setup.connect(ResidentProcess::Links).await else {
                continue;
            };
            // The process closes the connection when it exits, or if it is too old to know this
            // message.
            let _ = frame::send(&mut &stream, &Message::Limits).await;

            let mut has_reported = false;
            while let Ok(Some(limits)) = frame::receive(&mut &stream).await {
                has_reported = true;
                report(limits);
            }

            // The limits of a process that has gone no longer apply.
            if has_reported {
                report(Vec::new());
            }
        }
    }

    /// Returns the process's statistics for each link. The list is empty if the process is not
    /// running.
    ///
    /// # Errors
    /// The process does not answer.
    pub async fn facts(&self) -> io::Result<Vec<LinkStatistics>> {
        let Ok(stream) = self.supervisor.setup.connect(ResidentProcess::Links).await else {
            return Ok(Vec::new());
        };
        lifecycle::ask(&stream, &Message::Statistics).await
    }
}

pub(crate) struct LinksSupervision {
    /// Notified each time a process has been sent a table.
    table_sent: (Sender<()>, Receiver<()>),
    has_warned: AtomicBool,
}

impl SupervisedProcess for LinksSupervision {
    const ROLE: ResidentProcess = ResidentProcess::Links;
    type Table = CowArc<LinkTable>;

    fn is_empty(table: &Self::Table) -> bool {
        table.is_empty()
    }

    async fn configure(
        &self,
        setup: &ProcessSetup,
        table: &Self::Table,
        stream: &Async<UnixStream>,
    ) -> io::Result<Option<Duration>> {
        send_table(setup, stream, table.clone()).await?;
        let _ = self.table_sent.0.try_send(());
        self.has_warned.store(false, Relaxed);
        Ok(None)
    }

    fn report_no_process(&self, error: Option<io::Error>) {
        if let Some(error) = error
            && !self.has_warned.swap(true, Relaxed)
        {
            log::error!("cannot run the proxy between services (`discod links`): {error}");
        }
    }
}

/// Sends `discod links` its table, together with this node's id and host name.
pub(crate) async fn send_table(
    setup: &ProcessSetup,
    stream: &Async<UnixStream>,
    table: CowArc<LinkTable>,
) -> io::Result<()> {
    frame::send(
        &mut &*stream,
        &Message::Table(Box::new(LinksSettings {
            node: setup.node,
            host: setup.host.clone(),
            table,
        })),
    )
    .await
}

/// Returns the table for a `discod links` process that is being replaced. The table counts as
/// empty, so the process closes its ports and exits after its last connection. But it keeps the
/// targets, so a connection that was just accepted still finds its task. Another node's request on
/// an idle TLS connection is refused, and that node retries on a new one.
pub(crate) fn draining_table(table: &LinkTable) -> LinkTable {
    LinkTable {
        targets: table.targets.clone(),
        relay: table.relay.clone(),
        containers: table.containers.clone(),
        ..LinkTable::default()
    }
}

/// Opens a connection on which the process `discod ingress` can request connections to tasks.
pub(crate) async fn open_ingress_channel(setup: &ProcessSetup) -> io::Result<UnixStream> {
    let stream = setup.connect(ResidentProcess::Links).await?;
    frame::send(&mut &stream, &Message::IngressRequests).await?;
    stream.into_inner()
}
