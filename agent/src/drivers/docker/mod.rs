//! Watches the containers of the Docker daemon on this node, so that the cluster's services can
//! connect to containers that Docker runs. Docker's list is the source of truth: an event only
//! triggers a new listing.
//!
//! Such connections pass through a local proxy, `discod links`, whose routing table (`LinkTable`)
//! has each container's address. This module updates that table directly, so a restarted container
//! is reachable again even while the cluster has no leader. It also reports the containers' state
//! to this node's cluster logic (`replica`).

pub(crate) mod list;
mod mounts;
pub(crate) mod neighbours;

use self::list::Container;
use super::inbox::ReplicaHandle;
use async_channel::{Receiver, Sender};
use async_io::Timer;
use disco_model::{
    base::cow_arc::CowArc,
    io::Input,
    network::link::LinkTable,
    services::{
        docker::{DockerObservation, DockerQuery},
        runner::{LinkAnswer, Request},
    },
};
use disco_net::links::Links;
use disco_os::{frame, helpers, resident};
use futures_lite::{AsyncReadExt, FutureExt};
use proto::with_timeout;
use smol::Async;
use std::{
    collections::BTreeMap,
    io,
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const LIST_EVERY: Duration = Duration::from_secs(30);
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause before trying again after a failure. The list is also read once more this long after
/// each event, because Docker may send an event before its list has changed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The least time between two lists.
const MIN_LIST_INTERVAL: Duration = Duration::from_millis(200);
/// Enough for about 10,000 containers.
const LIST_BYTES_MAX: u64 = 32 << 20;

pub struct DockerWatch {
    socket: PathBuf,
    /// The socket of a runner that has more rights than this process.
    runner: Option<PathBuf>,
    links: Links,
    replica: ReplicaHandle,
    /// A message on this channel triggers a new listing.
    list_requests: (Sender<()>, Receiver<()>),
    known: Mutex<KnownContainers>,
}

#[derive(Default)]
struct KnownContainers {
    /// Docker's last list. It is kept while Docker hangs, but is dropped when Docker exits, because
    /// a restarted Docker may give the addresses to other containers.
    containers: Option<BTreeMap<String, Container>>,
    trouble: Option<String>,
    table: Option<CowArc<LinkTable>>,
}

impl DockerWatch {
    /// Creates a watcher for the Docker daemon at `socket`.
    ///
    /// The runner is the process that runs the cluster's own containers. If it has more privileges
    /// than this process, `runner` is its socket, and it contacts Docker on the watcher's behalf.
    pub(crate) fn new(
        socket: PathBuf,
        runner: Option<PathBuf>,
        links: Links,
        replica: ReplicaHandle,
    ) -> Arc<DockerWatch> {
        Arc::new(DockerWatch {
            socket,
            runner,
            links,
            replica,
            list_requests: async_channel::bounded(1),
            known: Mutex::default(),
        })
    }

    /// Fills in the addresses of Docker's containers in the routing `table`, and sends it to the
    /// proxy `discod links`. Sends it again whenever one of these addresses changes.
    pub(crate) fn set_links(&self, table: CowArc<LinkTable>) {
        let mut known = self.known();
        known.table = Some(table);
        self.publish(&mut known, true);
    }

    /// Returns the last known list of Docker's containers, and the reason if it may be outdated.
    /// Also triggers a new listing in the background.
    pub(crate) fn containers(&self) -> (Vec<Container>, Option<String>) {
        let _ = self.list_requests.0.try_send(());
        let state = self.known();
        let problem = state
            .trouble
            .clone()
            .or_else(|| state.containers.is_none().then(|| "Docker has not answered yet".into()));
        (
            state.containers.iter().flatten().map(|(_, container)| container.clone()).collect(),
            problem,
        )
    }

    /// Keeps the list of Docker's containers up to date, and never returns. Subscribes to Docker's
    /// events, and lists the containers for as long as that connection lasts. Then reconnects.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let problem = match in_time(self.ask(DockerQuery::Events)).await {
                Ok(events) => {
                    self.trigger_listing_on_events(events).or(self.keep_listing()).await;
                    None
                }
                Err(error) => Some(error.to_string()),
            };
            let pause = if problem.is_some() { RETRY_DELAY } else { MIN_LIST_INTERVAL };
            self.change(|state| {
                // Forget the list, because a restarted Docker may give the addresses to other
                // containers. If the stream ended before any listing succeeded, report that.
                let never_listed = state
                    .containers
                    .take()
                    .is_none()
                    .then(|| "Docker closes its event stream immediately".into());
                state.trouble = problem.or(never_listed);
            });
            Timer::after(pause).await;
        }
    }

    /// Triggers a new listing whenever Docker sends an event, until the stream ends. The events'
    /// content is ignored.
    async fn trigger_listing_on_events(&self, mut events: Async<UnixStream>) {
        while let Ok(1..) = events.read(&mut [0; 1024]).await {
            let _ = self.list_requests.0.try_send(());
        }
    }

    /// Lists Docker's containers after each event, and at least every `LIST_EVERY`. Never returns.
    async fn keep_listing(&self) {
        let mut had_event = true;
        loop {
            let listed = in_time(self.list()).await;

            // List again soon after an event, because Docker may send it before its list has
            // changed.
            let pause = if had_event || listed.is_err() { RETRY_DELAY } else { LIST_EVERY };
            self.change(|state| match listed {
                Ok(containers) => (state.containers, state.trouble) = (Some(containers), None),
                Err(error) => state.trouble = Some(error.to_string()),
            });
            Timer::after(MIN_LIST_INTERVAL).await;
            let (_, list_requests) = &self.list_requests;
            had_event = with_timeout(pause, list_requests.recv()).await.is_some();
        }
    }

    /// Fetches Docker's containers, by name. Fails if the answer reaches `LIST_BYTES_MAX`.
    async fn list(&self) -> io::Result<BTreeMap<String, Container>> {
        let mut json = Vec::new();
        if self
            .ask(DockerQuery::Containers)
            .await?
            .take(LIST_BYTES_MAX)
            .read_to_end(&mut json)
            .await? as u64
            == LIST_BYTES_MAX
        {
            return Err(io::Error::other(format!(
                "Docker's list of containers is larger than {} MiB: remove stopped containers",
                LIST_BYTES_MAX >> 20
            )));
        }
        helpers::unblock(move || list::read(&json))
            .await
            .map_err(|error| io::Error::other(format!("its list is not valid: {error}")))
    }

    /// Sends `query` to Docker, and returns the stream from which to read the answer.
    ///
    /// `self.runner` is set if the runner, the process that runs the cluster's own containers, has
    /// more privileges than this one. The runner then contacts Docker's socket on this process's
    /// behalf.
    async fn ask(&self, query: DockerQuery) -> io::Result<Async<UnixStream>> {
        let Some(runner) = &self.runner else {
            return disco_runner::docker::ask(&self.socket, query).await;
        };
        let mut stream = resident::connect(runner)
            .await
            .map_err(|error| io::Error::other(format!("cannot reach the runner: {error}")))?;
        frame::send(
            &mut stream,
            &Request::Docker { socket: self.socket.display().to_string(), query },
        )
        .await?;
        // The runner first confirms or refuses, with the same message type as for the proxy's
        // requests. After `Done`, the stream carries Docker's answer.
        match frame::receive(&mut stream).await? {
            Some(LinkAnswer::Done) => Ok(stream),
            Some(LinkAnswer::Refused(reason)) => Err(io::Error::other(reason)),
            _ => Err(io::Error::other("the runner may be too old; `disco upgrade` replaces it")),
        }
    }

    fn known(&self) -> MutexGuard<'_, KnownContainers> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` to what is known about Docker's containers, and passes the result on to the
    /// proxy and the cluster logic.
    fn change(&self, change: impl FnOnce(&mut KnownContainers)) {
        let mut known = self.known();
        change(&mut known);
        self.publish(&mut known, false);
    }

    /// Passes on the current state of the Docker containers that the routing table names. Updates
    /// their addresses in the table, and sends it to the proxy if it has changed. Then reports the
    /// containers to this node's cluster logic.
    fn publish(
        &self,
        KnownContainers { containers, trouble, table }: &mut KnownContainers,
        mut table_has_changed: bool,
    ) {
        let mut observation = DockerObservation {
            socket: self.socket.display().to_string(),
            error: trouble.clone(),
            containers: BTreeMap::new(),
        };
        // A mutable borrow copies the table, so take one only if there are addresses to fill in.
        let with_containers = table.iter_mut().filter(|table| !table.containers.is_empty());
        for (name, address) in with_containers.flat_map(|table| &mut table.containers) {
            // Without a list from Docker, the container has no address, and its state is unknown.
            let mut current_address = None;
            if let Some(listed) = containers.as_ref() {
                let container = listed.get(name);
                // The default state says that Docker has no such container.
                let state = container.map(Container::seen).unwrap_or_default();
                observation.containers.insert(name.clone(), state);
                current_address = container.and_then(|container| container.address.clone());
            }
            table_has_changed |= *address != current_address;
            *address = current_address;
        }
        if table_has_changed && let Some(table) = table.as_ref() {
            self.links.set(table.clone());
        }
        self.replica.report(Input::Docker(Box::new(observation)));
    }
}

async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    with_timeout(PATIENCE, work).await.unwrap_or_else(|| {
        Err(io::Error::other(format!("no answer within {} s", PATIENCE.as_secs())))
    })
}
