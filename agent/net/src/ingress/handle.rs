//! The daemon's supervisor for the process `discod ingress`, the HTTP proxy for visitors. The supervisor keeps the process running while
//! the node serves public names. It sends the process the table of routes and certificates, the listening sockets, and a connection to the
//! process `discod links`.

use super::{
    messages::{Message, Seen},
    ports,
    requests::{Batch, Count, Wanted},
};
use crate::{
    links,
    links::{Links, Place},
};
use async_channel::{Receiver, Sender};
use disco_model::{ingress::IngressTable, runner::LinkRequest};
use disco_os::{
    descriptor, frame, helpers,
    resident::{SOCKET, start},
    socket_path::SocketPath,
};
use futures_lite::{AsyncReadExt, FutureExt};
use minicbor::Decode;
use proto::Spawner;
use smol::Async;
use std::{
    future::pending,
    io::{self, ErrorKind},
    os::unix::net::UnixStream,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How long to wait before restarting the process.
const AGAIN: Duration = Duration::from_millis(500);
/// How long to wait before trying again to reach the process `discod links`, which may still be starting.
const LINKS_AGAIN: Duration = Duration::from_millis(100);
/// How long to wait before trying again to open a port that is in use by another program.
const PORT_AGAIN: Duration = Duration::from_secs(5);

/// The addresses at which the node serves public names, or the problem that prevents it from serving them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The address and port for HTTP.
    pub http: Option<String>,
    pub https: Option<String>,
    pub problem: Option<String>,
}

#[derive(Clone)]
pub struct Ingress {
    place: Arc<Place>,
    tables: Sender<IngressTable>,
    facts: Arc<Mutex<Facts>>,
}

struct Supervisor {
    place: Arc<Place>,
    links: Links,
    tables: Receiver<IngressTable>,
    table: IngressTable,
    facts: Arc<Mutex<Facts>>,
}

impl Ingress {
    pub fn new(links: Links, spawner: &Spawner) -> Ingress {
        let (tables, received) = async_channel::unbounded();
        let facts = Arc::default();
        let place = links.place();
        let supervisor =
            Supervisor { place: place.clone(), links, tables: received, table: IngressTable::default(), facts: Arc::clone(&facts) };
        spawner.0.spawn(supervisor.run()).detach();
        Ingress { place, tables, facts }
    }

    /// Replaces the table.
    pub fn set(&self, table: IngressTable) {
        // Sending cannot fail, because the receiver lives as long as the executor.
        let _ = self.tables.try_send(table);
    }

    pub fn facts(&self) -> Facts {
        lock(&self.facts).clone()
    }

    /// Returns recent visitor requests, which the process keeps in memory. The batch is empty if the process is not running, or is from an
    /// older release.
    pub async fn requests(&self, wanted: Wanted) -> Batch {
        self.ask(Message::Requests(wanted)).await.unwrap_or_default()
    }

    /// How many requests each public service has had on this node.
    pub async fn counts(&self) -> Vec<Count> {
        self.ask(Message::Counts).await.unwrap_or_default()
    }

    async fn ask<T: for<'b> Decode<'b, ()>>(&self, question: Message) -> Option<T> {
        let stream = connect(&self.place).await.ok()?;
        frame::send(&mut &stream, &question).await.ok()?;
        frame::receive(&mut &stream).await.ok()?
    }
}

fn lock(facts: &Mutex<Facts>) -> MutexGuard<'_, Facts> {
    facts.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn connect(place: &Place) -> io::Result<Async<UnixStream>> {
    Async::<UnixStream>::connect(SocketPath::of(&place.folder.join(SOCKET))?.as_path()).await
}

impl Supervisor {
    async fn run(mut self) {
        loop {
            while self.table.routes.is_empty() {
                *lock(&self.facts) = Facts::default();
                match self.tables.recv().await {
                    Ok(next) => self.table = next,
                    Err(_) => return,
                }
                // A process that was started before the daemon restarted may still use an older table. Send it the empty table, so that it
                // exits.
                if self.table.routes.is_empty()
                    && let Ok(stream) = connect(&self.place).await
                {
                    let _ = frame::send(&mut &stream, &Message::Table(IngressTable::default())).await;
                }
            }
            if let Err(error) = self.talk().await {
                self.learn(Facts { problem: Some(format!("cannot run the process for visitors: {error}")), ..Facts::default() });
            }
            async_io::Timer::after(AGAIN).await;
        }
    }

    /// Stores the facts, so that they can be shown to users. Logs each problem once, when it begins.
    fn learn(&self, facts: Facts) {
        let mut known = lock(&self.facts);
        if let Some(problem) = facts.problem.as_ref().filter(|_| known.problem != facts.problem) {
            log::error!("{problem}");
        }
        *known = facts;
    }

    async fn start(&self) -> io::Result<()> {
        let folder = self.place.folder.clone();
        if self.place.is_service {
            let begin = LinkRequest::BeginIngress { folder: folder.to_string_lossy().into_owned() };
            return links::ask(&self.place.runner, begin).await.map(drop);
        }
        // Use /proc/self/exe, not the program's path: the file at that path may have been replaced.
        helpers::unblock(move || start("/proc/self/exe".as_ref(), &folder)).await
    }

    /// Sends the process each new table and any sockets that it lacks. Returns when the process ends or when there are no public services
    /// left.
    async fn talk(&mut self) -> io::Result<()> {
        let stream = match connect(&self.place).await {
            Ok(stream) => stream,
            Err(_) => {
                self.start().await?;
                connect(&self.place).await?
            }
        };
        loop {
            while let Ok(newer) = self.tables.try_recv() {
                self.table = newer;
            }
            frame::send(&mut &stream, &Message::Table(self.table.clone())).await?;
            if self.table.routes.is_empty() {
                return Ok(());
            }
            let again = self.provide(&stream).await?;
            let next = async { self.tables.recv().await.ok().map(Some) };
            // The process sends nothing at this point, so the read returns only when the connection closes. That happens when the process
            // exits, or when it has lost its connection to `discod links`.
            let ended = async {
                let _ = (&stream).read(&mut [0]).await;
                None
            };
            let timer = async {
                match again {
                    Some(pause) => drop(async_io::Timer::after(pause).await),
                    None => pending().await,
                }
                Some(None)
            };
            match next.or(ended).or(timer).await {
                Some(Some(next)) => self.table = next,
                Some(None) => {}
                None => return Ok(()),
            }
        }
    }

    /// Sends the process the sockets that it does not have yet. If a socket cannot be opened now, returns how long to wait before the next
    /// try.
    async fn provide(&self, stream: &Async<UnixStream>) -> io::Result<Option<Duration>> {
        frame::send(&mut &*stream, &Message::Look).await?;
        let seen: Seen = frame::receive(&mut &*stream).await?.ok_or(ErrorKind::UnexpectedEof)?;
        let (mut again, mut facts) = (None, Facts { http: seen.http, https: seen.https, problem: None });
        // Open the HTTPS port only if there is a certificate. Without one, every handshake would fail.
        for (secure, is_wanted) in [(false, true), (true, !self.table.certificates.is_empty())] {
            let known = if secure { &mut facts.https } else { &mut facts.http };
            if known.is_some() || !is_wanted {
                continue;
            }
            match ports::open(&self.place, secure).await {
                Ok(socket) => {
                    *known = Some(socket.local_addr()?.to_string());
                    frame::send(&mut &*stream, &Message::Listener { secure }).await?;
                    descriptor::send(stream, socket).await?;
                }
                Err(error) => (again, facts.problem) = (Some(PORT_AGAIN), Some(error.to_string())),
            }
        }
        self.learn(facts);
        if !seen.has_links {
            match self.links.for_visitors().await {
                Ok(links) => {
                    frame::send(&mut &*stream, &Message::Links).await?;
                    descriptor::send(stream, links).await?;
                }
                Err(_) => again = Some(LINKS_AGAIN),
            }
        }
        Ok(again)
    }
}
