//! The control socket of `discod ingress`, the HTTP reverse proxy. Over it, the daemon sends the
//! routing table and the listening sockets, and queries statistics.

use super::{
    accept::{accept, prepare},
    messages::{Message, ReceivedSockets},
    state::IngressState,
    table::RoutingTable,
    wire::{events, events::Socket},
};
use crate::{lifecycle, lifecycle::ProcessInfo};
use async_channel::Sender;
use disco_os::{descriptor, frame};
use futures_lite::{AsyncReadExt, FutureExt};
use smol::{Async, Task};
use std::{
    cell::RefCell,
    io,
    net::{SocketAddr, TcpListener},
    os::unix::net::{UnixListener, UnixStream},
    rc::Rc,
};

const ACCEPT_RETRY_DELAY_MS: u64 = 2_000;

pub(super) struct Control {
    shared: Rc<IngressState>,
    /// The SHA-256 of this process's program.
    program: String,
    /// For HTTP, and for HTTPS.
    listeners: RefCell<[Option<Listener>; 2]>,
    load_subscribers: RefCell<Vec<Sender<()>>>,
}

struct Listener {
    socket: Rc<Socket>,
    address: SocketAddr,
    _accepting: Task<()>,
}

impl Control {
    pub(super) fn new(shared: Rc<IngressState>, program: String) -> Rc<Control> {
        Rc::new(Control {
            shared,
            program,
            listeners: RefCell::default(),
            load_subscribers: RefCell::default(),
        })
    }

    /// Accepts connections from the daemon for ever, and serves each in an async task of its own.
    pub(super) async fn accept(self: Rc<Control>, listener: Async<UnixListener>) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                events::pause(ACCEPT_RETRY_DELAY_MS).await;
                continue;
            };
            let control = self.clone();
            let serve = async move {
                if let Err(error) = control.serve(stream).await {
                    log::debug!("the connection to the daemon broke: {error}");
                }
            };
            self.shared.executor.spawn(serve).detach();
        }
    }

    /// Sends the current load to all subscribers.
    pub(super) fn announce_load(&self) {
        for subscriber in &*self.load_subscribers.borrow() {
            let _ = subscriber.try_send(());
        }
    }

    /// Handles the messages on one connection from the daemon. Configuration messages keep the
    /// connection open, while a query for statistics or process information is answered and ends
    /// it.
    ///
    /// This process reaches tasks through `discod links`, the node's internal proxy. If it loses
    /// its connection to that proxy, it closes the connection to the daemon. The daemon then
    /// reconnects, asks which sockets are missing, and sends them.
    async fn serve(&self, stream: Async<UnixStream>) -> io::Result<()> {
        let shared = &self.shared;
        let links = &self.shared.upstreams.links;

        // Losing `discod links` must close only the daemon's main connection. A query is the first
        // message on a separate connection, so watch for the loss only after the first message.
        let mut received = frame::receive(&mut &stream).await?;
        while let Some(message) = received {
            match message {
                Message::Requests(filter) => {
                    return frame::send(&mut &stream, &shared.requests.find(&filter)).await;
                }
                Message::Counts => {
                    return frame::send(&mut &stream, &shared.requests.counts()).await;
                }
                Message::Traffic { minute } => {
                    return frame::send(&mut &stream, &shared.requests.traffic(minute)).await;
                }
                Message::Load { follow: false } => {
                    return frame::send(&mut &stream, &shared.load()).await;
                }
                Message::Load { follow: true } => return self.stream_load_reports(&stream).await,
                Message::Unwritten { follow: true } => {
                    return shared.requests.serve_writer(&stream).await;
                }
                Message::Unwritten { follow: false } => {
                    return shared.requests.send_round(&stream).await;
                }
                Message::Table(mut table) => {
                    shared
                        .requests
                        .set_stores_addresses(std::mem::take(&mut table.stores_addresses));
                    shared.upstreams.follow_replacements(&mut table);
                    self.install_table(RoutingTable::new(table));
                }
                Message::Release(task) => {
                    shared.upstreams.until_released(task).await?;
                    return frame::send(&mut &stream, &task).await;
                }
                Message::Links => {
                    let socket = Async::new(UnixStream::from(descriptor::receive(&stream).await?))?;
                    shared.executor.spawn(links.set(socket)).detach();
                    // Empty the pool: its connections may lead through an old `discod links`, which
                    // cannot exit until they are closed.
                    shared.upstreams.retain_services(|_| false);
                }
                Message::DeviceChannel => {
                    let socket = Async::new(UnixStream::from(descriptor::receive(&stream).await?))?;
                    shared.device_channel.replace(Some(Rc::new(socket)));
                }
                Message::Listener { secure } => {
                    self.listen(descriptor::receive(&stream).await?.into(), secure)?
                }
                Message::Retire => {
                    // A successor process has the listening sockets now. Stop accepting, and let
                    // idle connections switch to their shorter timeout.
                    self.listeners.take();
                    self.load_subscribers.take();
                    shared.is_retired.set(true);
                    shared.requests.tick(events::now_ms(), true);
                    events::wake_all_timers();
                }
                Message::About => {
                    let info = ProcessInfo {
                        pid: std::process::id(),
                        program: self.program.clone(),
                        is_ready: !shared.routing_table.current().is_empty(),
                    };
                    return frame::send(&mut &stream, &info).await;
                }
                Message::Listeners => {
                    lifecycle::send_listeners(&stream, &self.listening_sockets()).await?;
                }
                Message::QuerySockets => {
                    frame::send(&mut &stream, &self.received_sockets()).await?
                }
            }

            let links_lost = async {
                links.until_lost().await;
                Ok(None)
            };
            received = frame::receive(&mut &stream).or(links_lost).await?;
        }
        Ok(())
    }

    fn listening_sockets(&self) -> Vec<Rc<Socket>> {
        self.listeners.borrow().iter().flatten().map(|listener| listener.socket.clone()).collect()
    }

    /// Describes which sockets this process already has, so that the daemon can send the others.
    fn received_sockets(&self) -> ReceivedSockets {
        let [http, https] = &*self.listeners.borrow();
        let address_of = |listener: &Listener| listener.address.to_string();
        ReceivedSockets {
            has_links: self.shared.upstreams.links.is_connected(),
            http: http.as_ref().map(address_of),
            https: https.as_ref().map(address_of),
            lacks_writer: !self.shared.requests.has_writer(),
        }
    }

    /// Installs a new routing table, and forgets the services that are no longer in it.
    fn install_table(&self, table: RoutingTable) {
        self.shared.requests.retain_services(|service| table.has_service(service));
        self.shared
            .requests
            .retain_failures(|service, revision| table.has_revision(service, revision));
        self.shared.upstreams.retain_services(|service| table.has_service(service));

        // Close the sockets that are no longer needed, so that other programs can use the ports.
        let [http, https] = &mut *self.listeners.borrow_mut();
        if !table.has_routes() {
            *http = None;
        }
        let stops_admitting =
            self.shared.routing_table.current().admits_devices && !table.admits_devices;
        if table.is_empty() || (stops_admitting && !table.has_certificates()) {
            *https = None;
            self.shared.https_port.set(0);
        }
        self.shared.routing_table.set(table);
    }

    /// Starts accepting visitors on `socket`, which replaces the previous HTTP or HTTPS listener.
    fn listen(&self, socket: TcpListener, is_secure: bool) -> io::Result<()> {
        let address = socket.local_addr()?;
        let socket = Rc::new(prepare(socket)?);
        if is_secure {
            self.shared.https_port.set(address.port());
        }

        let _accepting =
            self.shared.executor.spawn(accept(self.shared.clone(), socket.clone(), is_secure));
        self.listeners.borrow_mut()[usize::from(is_secure)] =
            Some(Listener { socket, address, _accepting });
        Ok(())
    }

    /// Sends the load now and after each change. Returns when the daemon closes the connection, or
    /// when this process retires and the daemon must subscribe to the successor.
    async fn stream_load_reports(&self, mut stream: &Async<UnixStream>) -> io::Result<()> {
        let (subscriber, changes) = async_channel::bounded(1);
        self.load_subscribers.borrow_mut().retain(|subscriber| !subscriber.is_closed());
        self.load_subscribers.borrow_mut().push(subscriber);

        loop {
            frame::send(&mut stream, &self.shared.load()).await?;
            let is_open = async { stream.read(&mut [0]).await.is_ok_and(|count| count > 0) };
            if !is_open.or(async { changes.recv().await.is_ok() }).await {
                return Ok(());
            }
        }
    }
}
