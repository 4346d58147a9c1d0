//! The daemon's handle for the process `discod ingress`, the HTTP proxy for clients outside the
//! cluster. It sends that process its routes, certificates and listening sockets.
//!
//! The ingress cannot connect to services by itself. It asks a second process, the TCP proxy
//! `discod links`, so the daemon also gives it a connection to that process.

use super::{
    accept::device_channel::{DeviceChannel, DeviceConnection},
    messages::{Message, ReceivedSockets},
    ports,
    requests::{MinuteTraffic, RequestBatch, RequestCount, RequestFilter, RequestPage},
    watch::IngressWatch,
};
use crate::{
    lifecycle,
    lifecycle::{
        ProcessSetup,
        keeper::{ProcessSupervisor, SupervisedProcess},
    },
    links,
    links::Links,
};
use disco_model::{
    cluster::node::DEVICE_PORT,
    network::ingress::{IngressTable, VisitorLoad},
    services::{runner::ResidentProcess, task::TaskNumber},
    trouble::NodeTrouble,
};
use disco_os::{descriptor, frame, helpers};
use minicbor::Decode;
use proto::Spawner;
use smol::{
    Async,
    channel::{Receiver, Sender, bounded},
};
use std::{
    io,
    net::SocketAddr,
    os::{fd::AsFd, unix::net::UnixStream},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How long to wait before trying again to reach the process `discod links`, which may still be
/// starting.
const LINKS_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait before trying again to open a port that is in use by another program.
const PORT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The addresses at which the node serves public names, or the problem that prevents it from
/// serving them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngressStatus {
    /// The address and port for HTTP.
    pub http: Option<String>,
    pub https: Option<String>,
    pub problem: Option<String>,
    /// Whether the problem is a port that cannot be opened.
    pub has_closed_port: bool,
}

#[derive(Clone)]
pub struct Ingress {
    pub(crate) supervisor: Arc<ProcessSupervisor<IngressResources>>,
}

impl Ingress {
    pub fn new(links: Links, spawner: &Spawner) -> Ingress {
        Ingress {
            supervisor: ProcessSupervisor::spawn(
                links.supervisor.setup.clone(),
                IngressResources {
                    port_status_changed: bounded(1),
                    writer_wanted: bounded(1),
                    facts: Mutex::default(),
                    watch: IngressWatch::default(),
                    devices: DeviceChannel::new(spawner.clone()),
                },
                spawner,
            ),
        }
    }

    /// Sets the routes and certificates that the ingress process is to serve. They are sent in the
    /// background, and the process is started if it is needed.
    pub fn set(&self, table: IngressTable) {
        self.supervisor.set(table);
    }

    /// Checks that the ingress process is alive. Succeeds at once if the node needs no such
    /// process.
    ///
    /// # Errors
    /// The process is not running.
    pub async fn ping(&self) -> io::Result<()> {
        self.supervisor.ping().await
    }

    /// Returns the addresses at which the ingress listens, and its current problem, if any.
    pub fn facts(&self) -> IngressStatus {
        self.supervisor.role.facts().clone()
    }

    /// Returns the connections that devices open at port 443.
    pub fn device_connections(&self) -> Receiver<DeviceConnection> {
        self.supervisor.role.devices.connections.clone()
    }

    /// Checks that the ingress has port 443, or could open it.
    ///
    /// # Errors
    /// The port cannot be opened. The error names the program that is using it.
    pub async fn check_device_port(&self) -> io::Result<()> {
        let address = self.facts().https.and_then(|address| address.parse::<SocketAddr>().ok());
        match address.map(|address| address.port()) {
            Some(DEVICE_PORT) => Ok(()),
            Some(port) => Err(io::Error::other(format!("it serves HTTPS at port {port} instead"))),
            None => ports::try_port(&self.supervisor.setup, DEVICE_PORT).await,
        }
    }

    /// Waits until `IngressStatus::has_closed_port` changes.
    pub async fn port_news(&self) {
        // The sender lives as long as the receiver.
        let _ = self.supervisor.role.port_status_changed.1.recv().await;
    }

    /// Returns recent visitor requests, which the process keeps in memory. The page is empty if
    /// the process is not running, or is from an older release.
    pub async fn requests(&self, filter: RequestFilter) -> RequestPage {
        self.ask(Message::Requests(filter)).await.unwrap_or_default()
    }

    /// Waits until a process needs the daemon to write its requests. That is the case for each new
    /// process, while its predecessor may still be serving visitors.
    pub async fn writer_wanted(&self) {
        // The sender lives as long as the receiver.
        let _ = self.supervisor.role.writer_wanted.1.recv().await;
    }

    /// Asks the process for the requests that are not on the disk. With `follow`, the feed lasts as
    /// long as the process. Otherwise it has the requests that are waiting now.
    ///
    /// # Errors
    /// The process is not running.
    pub async fn unwritten_requests(&self, follow: bool) -> io::Result<RequestFeed> {
        let stream = self.supervisor.setup.connect(ResidentProcess::Ingress).await?;
        frame::send(&mut &stream, &Message::Unwritten { follow }).await?;
        Ok(RequestFeed(stream))
    }

    /// How many requests each public service has had on this node.
    pub async fn counts(&self) -> Vec<RequestCount> {
        self.ask(Message::Counts).await.unwrap_or_default()
    }

    /// Returns the requests of `minute`, which must be the current or the previous minute. Returns
    /// `None` if they are unknown, because the process has failed or is from an older release.
    pub async fn traffic(&self, minute: u64) -> Option<MinuteTraffic> {
        match self.supervisor.setup.connect(ResidentProcess::Ingress).await {
            Ok(stream) => lifecycle::ask(&stream, &Message::Traffic { minute }).await.ok(),
            // A node that serves no public names has no process, and gets no requests.
            Err(_) => (self.facts() == IngressStatus::default()).then(MinuteTraffic::default),
        }
    }

    /// Returns the current load, or `None` if the process is not running or is from an older
    /// release.
    pub async fn load(&self) -> Option<VisitorLoad> {
        self.ask(Message::Load { follow: false }).await
    }

    /// Watches for troubles that affect visitors, and calls `report` with each new list of them.
    /// Never returns.
    pub async fn watch_troubles(self, report: impl Fn(Vec<NodeTrouble>)) {
        self.supervisor.role.watch.run(&self.supervisor.setup, report).await;
    }

    /// Waits until this node sends no more requests to a leaving task, and has none in progress.
    ///
    /// # Errors
    /// That takes too long, or cannot be confirmed. A process of an earlier release closes the
    /// connection at the unknown question.
    pub async fn until_released(&self, task: TaskNumber) -> io::Result<()> {
        // `discod links` goes first, because it could still connect the ingress to the task.
        let setup = self.supervisor.setup.clone();
        let stream = setup.connect(ResidentProcess::Links).await?;
        lifecycle::ask::<TaskNumber>(&stream, &links::Message::Release(task)).await?;
        if self.supervisor.table().is_some_and(|table| !table.routes.is_empty()) {
            let stream = setup.connect(ResidentProcess::Ingress).await?;
            lifecycle::ask::<TaskNumber>(&stream, &Message::Release(task)).await?;
        }

        // During an upgrade, a second ingress serves visitors, and gets its tables later.
        if helpers::unblock(move || setup.files(ResidentProcess::Ingress).has_others()).await? {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        Ok(())
    }

    /// Sends a query to the process on a new connection. Returns `None` on any failure.
    async fn ask<T: for<'b> Decode<'b, ()>>(&self, question: Message) -> Option<T> {
        lifecycle::ask(
            &self.supervisor.setup.connect(ResidentProcess::Ingress).await.ok()?,
            &question,
        )
        .await
        .ok()
    }
}

/// A connection on which one ingress process sends the requests that are to be written.
pub struct RequestFeed(Async<UnixStream>);

impl RequestFeed {
    /// Returns the next batch, or `None` at the end. Each batch needs a call to `answer`.
    pub async fn next_batch(&self) -> Option<RequestBatch> {
        frame::receive(&mut &self.0).await.ok()?
    }

    /// Says whether the last batch was written. If not, the process sends it again later.
    pub async fn answer(&self, is_written: bool) {
        // If the connection has broken, `next_batch` notices that.
        let _ = frame::send(&mut &self.0, &is_written).await;
    }
}

pub(crate) struct IngressResources {
    port_status_changed: (Sender<()>, Receiver<()>),
    writer_wanted: (Sender<()>, Receiver<()>),
    facts: Mutex<IngressStatus>,
    watch: IngressWatch,
    devices: DeviceChannel,
}

impl IngressResources {
    /// Lets the process at `stream` pass the connections of devices on, if `table` admits them.
    pub(crate) async fn send_device_channel(
        &self,
        stream: &Async<UnixStream>,
        table: &IngressTable,
    ) -> io::Result<()> {
        if table.admits_devices { self.devices.send_to(stream).await } else { Ok(()) }
    }

    fn facts(&self) -> MutexGuard<'_, IngressStatus> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the ingress's status, so that it can be shown to users. Logs each problem once, when
    /// it begins, and wakes `Ingress::port_news` when `has_closed_port` changes.
    fn update_status(&self, facts: IngressStatus) {
        let mut current = self.facts();
        if let Some(problem) = facts.problem.as_ref()
            && current.problem != facts.problem
        {
            log::error!("{problem}");
        }
        if current.has_closed_port != facts.has_closed_port {
            // If the channel is full, a notification is already pending.
            let _ = self.port_status_changed.0.try_send(());
        }
        *current = facts;
    }
}

/// Opens the HTTP and HTTPS ports for which `status` has no address yet, and sends their listeners
/// to the ingress on `stream`. Records the new addresses and any failure in `status`.
async fn send_missing_listeners(
    setup: &ProcessSetup,
    table: &IngressTable,
    stream: &Async<UnixStream>,
    status: &mut IngressStatus,
) -> io::Result<()> {
    for is_https in [false, true] {
        let bound_address = if is_https { &mut status.https } else { &mut status.http };
        let is_needed = if is_https {
            // Without a certificate, the TLS handshake of every visitor would fail.
            !table.certificates.is_empty() || table.admits_devices
        } else {
            !table.routes.is_empty()
        };
        if bound_address.is_some() || !is_needed {
            continue;
        }
        match ports::open(setup, is_https).await {
            Ok(socket) => {
                *bound_address = Some(socket.local_addr()?.to_string());
                send_listener(stream, is_https, socket).await?;
            }
            Err(error) => {
                status.has_closed_port = true;
                status.problem = Some(error.to_string());
            }
        }
    }
    Ok(())
}

impl SupervisedProcess for IngressResources {
    const ROLE: ResidentProcess = ResidentProcess::Ingress;
    type Table = IngressTable;

    fn is_empty(table: &IngressTable) -> bool {
        table.is_empty()
    }

    fn note_started(&self) {
        self.watch.handle_start();
    }

    fn report_no_process(&self, error: Option<io::Error>) {
        if error.is_none() {
            self.watch.set_serving(false);
        }
        self.update_status(IngressStatus {
            problem: error
                .map(|error| format!("cannot run the HTTP proxy (`discod ingress`): {error}")),
            ..IngressStatus::default()
        });
    }

    /// Sends the routing table to the ingress process on `stream`, and then the sockets that the
    /// process lacks. Returns the delay before the next attempt if a socket could not be opened.
    ///
    /// An ingress that loses its connection to `discod links` disconnects from the daemon. That
    /// leads to another call, which sends a new connection.
    async fn configure(
        &self,
        setup: &ProcessSetup,
        table: &IngressTable,
        stream: &Async<UnixStream>,
    ) -> io::Result<Option<Duration>> {
        send_table(stream, table.clone()).await?;
        self.send_device_channel(stream, table).await?;

        // The daemon monitors the load of the process only while it has something to serve.
        self.watch.set_serving(!table.is_empty());
        if table.is_empty() {
            self.update_status(IngressStatus::default());
            return Ok(None);
        }

        // Ask the process which sockets it has received already.
        let received: ReceivedSockets = lifecycle::ask(stream, &Message::QuerySockets).await?;
        if received.lacks_writer {
            let _ = self.writer_wanted.0.try_send(());
        }
        let mut status = IngressStatus {
            http: received.http,
            https: received.https,
            problem: None,
            has_closed_port: false,
        };
        send_missing_listeners(setup, table, stream, &mut status).await?;
        let mut retry_after = status.has_closed_port.then_some(PORT_RETRY_DELAY);
        self.update_status(status);

        if !received.has_links && !table.routes.is_empty() {
            match links::open_ingress_channel(setup).await {
                Ok(links) => send_links_connection(stream, links).await?,
                Err(_) => retry_after = Some(LINKS_RETRY_DELAY),
            }
        }
        Ok(retry_after)
    }
}

/// Sends the routing table to the ingress process.
pub(crate) async fn send_table(stream: &Async<UnixStream>, table: IngressTable) -> io::Result<()> {
    frame::send(&mut &*stream, &Message::Table(table)).await
}

/// Passes a listening socket for HTTP or HTTPS to the ingress process.
pub(crate) async fn send_listener(
    stream: &Async<UnixStream>,
    secure: bool,
    socket: impl AsFd,
) -> io::Result<()> {
    frame::send(&mut &*stream, &Message::Listener { secure }).await?;
    descriptor::send(stream, socket).await
}

/// Passes a connection to `discod links` to the ingress process.
pub(crate) async fn send_links_connection(
    stream: &Async<UnixStream>,
    links: UnixStream,
) -> io::Result<()> {
    frame::send(&mut &*stream, &Message::Links).await?;
    descriptor::send(stream, links).await
}
