//! Load balancing and connection pooling: chooses the task (replica of a service) for an HTTP
//! request, and keeps the connection to it open for the next request.
//!
//! An idle connection is kept for only 1.5 s, because servers close idle connections after 2 s
//! (gunicorn) or 5 s (Node.js). A connection carries one request at a time, even with HTTP/2, so
//! that a slow client cannot block the flow-control window of another client.

use super::{
    links::Links,
    protocol::{
        http2::{H2Transport, SMALL_FRAMES_BYTES, UNSENT_BYTES},
        streams::Streams,
    },
    tls,
    wire::{
        WireStream,
        buffer::Buffer,
        events::{now_ms, pause, poll_with_timeout, wake_all_timers},
    },
};
use crate::{lifecycle::within_drain, links::UpstreamRequest};
use disco_model::{
    base::limits::{HEAD_BYTES_MAX, HOLD_MS},
    network::ingress::IngressTable,
    services::task::TaskNumber,
};
use futures_lite::FutureExt;
use h2::client::SendRequest;
use rustls::{ClientConnection, pki_types::ServerName};
use smol::{LocalExecutor, Task};
use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::Ipv4Addr,
    os::fd::OwnedFd,
    rc::Rc,
    task::{Context, Poll, Waker},
};

const IDLE_TIMEOUT_MS: u64 = 1_500;
/// A connection of this age is not reused. It may lead through another node's `discod links`, which
/// after an upgrade cannot exit until the connection closes.
const CONNECTION_AGE_MAX_MS: u64 = 20_000;
/// How long a failed connection to a service is retried, for example after its task has crashed.
/// The wait for a task that is being replaced is not counted.
pub(super) const CONNECT_RETRY_TIMEOUT_MS: u64 = 5_000;
const RETRY_DELAY_MS: u64 = 100;

/// Where a request should go.
pub(super) struct UpstreamChoice<'a> {
    pub service: &'a str,
    pub upstream_port: UpstreamPort,
    pub tasks: &'a [TaskNumber],
    /// The preferred task. `None` means the least busy task.
    pub preferred_task: Option<TaskNumber>,
    /// The server name for the TLS handshake.
    pub host: &'a str,
    /// The route's timeout. A request waits this long, but at least `HOLD_MS`, for a task that is
    /// being replaced or woken.
    pub timeout_ms: u64,
    /// The timeout for the start of the response, and for each pause in the upload.
    pub idle_timeout_ms: u64,
    pub upload_bytes_max: Option<u64>,
}

/// A task's port, and the protocol that it speaks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UpstreamPort {
    pub port: u16,
    pub is_secure: bool,
    pub is_http2: bool,
}

pub(super) enum UpstreamConnection {
    Http1(Rc<WireStream>),
    /// The handle for sending requests, the async task that drives the connection, and its socket.
    Http2(SendRequest<Buffer>, Task<()>, Rc<WireStream>),
}

pub(super) enum NoConnection {
    Unreachable(io::Error),
    /// A task took the connection, but the handshake failed.
    WrongProtocol,
}

/// A service's pools, by task and port. The task is `None` if the service is outside the cluster.
type Pools = BTreeMap<(Option<TaskNumber>, UpstreamPort), Rc<Pool>>;
/// The idle connections to one task, each with the time at which it became idle. Each request in
/// progress holds an `Rc` of the pool, so the reference count measures the task's load.
type Pool = RefCell<Vec<(PooledConnection, u64)>>;

struct PooledConnection {
    connection: UpstreamConnection,
    opened_ms: u64,
    /// The server name of the TLS handshake, or empty without TLS. Apache refuses a request for any
    /// other host.
    host: Box<str>,
}

/// A connection with a request in progress.
pub(super) struct LeasedConnection {
    pub task: Option<TaskNumber>,
    open: PooledConnection,
    pool: Rc<Pool>,
    /// False if `discod links` chose another task than the requested one. Such a connection is not
    /// pooled, because later requests would not look for it.
    is_requested_task: bool,
}

#[derive(Default)]
pub(super) struct UpstreamPool {
    pub links: Rc<Links>,
    /// For each service: the round-robin position at which the search for a task starts, and the
    /// pools.
    services: RefCell<BTreeMap<String, (usize, Pools)>>,
    /// The services and ports that have no task, because an update or a restart is replacing it.
    /// Their requests wait. Copied from `IngressTable::awaiting_task`.
    ports_being_replaced: RefCell<Vec<(String, u16)>>,
    /// Copied from `IngressTable::leaving_tasks`.
    leaving_tasks: RefCell<Vec<TaskNumber>>,
    connect_round: RefCell<Rc<ConnectRound>>,
    pub streams: Streams,
}

/// Each attempt to connect holds the round in which it began, and each round holds the next. So a
/// round is dropped when all attempts that began before its end are over.
#[derive(Default)]
struct ConnectRound(OnceCell<Rc<ConnectRound>>);

impl UpstreamPool {
    /// Takes from a new `table` which tasks are leaving, and which requests must wait.
    pub(super) fn follow_replacements(&self, table: &mut IngressTable) {
        self.leaving_tasks.replace(std::mem::take(&mut table.leaving_tasks));
        if *self.ports_being_replaced.borrow() != table.awaiting_task {
            self.ports_being_replaced.replace(std::mem::take(&mut table.awaiting_task));
            self.end_replaced_streams(0);
            // Let the waiting requests look again.
            wake_all_timers();
        }
    }

    /// Ends the streams of tasks that stop before their replacements start. The next call must
    /// follow within `interval_ms`.
    pub(super) fn end_replaced_streams(&self, interval_ms: u64) {
        self.streams.end_replaced(&self.ports_being_replaced.borrow(), interval_ms);
    }

    /// Waits until `task` is leaving, and no connection to it is open or can still open.
    ///
    /// # Errors
    /// That takes longer than the task waits.
    pub(super) async fn until_released(&self, task: TaskNumber) -> io::Result<()> {
        within_drain(|| self.leaving_tasks.borrow().contains(&task)).await?;

        // An attempt that is under way may end at any task of its service.
        let earlier_attempts = {
            let round = self.connect_round.take();
            round.0.get_or_init(|| self.connect_round.borrow().clone());
            Rc::downgrade(&round)
        };
        within_drain(|| !self.close_connections_to(task) && earlier_attempts.strong_count() == 0)
            .await
    }

    /// Closes the idle connections to `task`. Returns whether it has requests in progress.
    fn close_connections_to(&self, task: TaskNumber) -> bool {
        let mut is_busy = false;
        for (_, pools) in self.services.borrow().values() {
            for (_, pool) in pools.iter().filter(|((to, _), _)| *to == Some(task)) {
                pool.borrow_mut().clear();
                is_busy |= Rc::strong_count(pool) > 1;
            }
        }
        is_busy
    }

    /// Closes the connections that have been idle for too long. Returns whether any remain.
    pub(super) fn close_unused(&self) -> bool {
        let mut services = self.services.borrow_mut();
        for (_, pools) in services.values_mut() {
            pools.retain(|_, pool| {
                pool.borrow_mut().retain(|(_, since_ms)| now_ms() < since_ms + IDLE_TIMEOUT_MS);
                !pool.borrow().is_empty() || Rc::strong_count(pool) > 1
            });
        }
        services.values().any(|(_, pools)| !pools.is_empty())
    }

    /// Drops the pools of the services for which `stays` is false, so their connections are not
    /// reused.
    pub(super) fn retain_services(&self, stays: impl Fn(&str) -> bool) {
        self.services.borrow_mut().retain(|service, _| stays(service));
    }

    /// Returns a connection to a task: an idle connection from the pool, or else a new connection.
    ///
    /// Set `must_probe` if the request cannot be repeated. The kernel is then asked whether a
    /// pooled connection is still open.
    ///
    /// # Errors
    /// No task can be reached.
    pub(super) async fn lease(
        &self,
        upstream: &UpstreamChoice<'_>,
        must_probe: bool,
        executor: &LocalExecutor<'static>,
    ) -> Result<LeasedConnection, NoConnection> {
        // The request may have found its route in an earlier table.
        let task = self.choose(upstream).filter(|task| !self.leaving_tasks.borrow().contains(task));
        let pool = self.pool_of(upstream, task);
        loop {
            let Some((mut open, idle_since_ms)) = pool.borrow_mut().pop() else { break };
            let is_fresh = now_ms() < idle_since_ms + IDLE_TIMEOUT_MS;
            // A TLS connection is valid only for the host name of its handshake.
            let fits_host = !upstream.upstream_port.is_secure || *open.host == *upstream.host;
            if is_fresh && fits_host && open.connection.is_idle(must_probe) {
                return Ok(LeasedConnection { task, open, pool, is_requested_task: true });
            }
        }

        // Open a new connection. Boxed, or every visitor's future would be as large as this future.
        Box::pin(async move {
            let request = UpstreamRequest {
                target: upstream.service.to_owned(),
                port: upstream.upstream_port.port,
                preferred_task: task,
            };
            // Wait at least `HOLD_MS` for a task that is being replaced.
            let hold_ms = upstream.timeout_ms.max(HOLD_MS);
            let (connected_task, socket) = self
                .connect_with_retries(&request, hold_ms)
                .await
                .map_err(NoConnection::Unreachable)?;

            // If the chosen task did not answer, the connection leads to another task. Hold that
            // task's pool instead, so that the request counts towards its load. The connection
            // itself is then not pooled.
            let is_chosen_task = connected_task == task;
            let pool = if is_chosen_task { pool } else { self.pool_of(upstream, connected_task) };

            let connection = UpstreamConnection::open(socket, upstream, executor).await?;
            let open = PooledConnection {
                connection,
                opened_ms: now_ms(),
                host: if upstream.upstream_port.is_secure { upstream.host } else { "" }.into(),
            };
            Ok(LeasedConnection {
                task: connected_task,
                open,
                pool,
                is_requested_task: is_chosen_task,
            })
        })
        .await
    }

    /// Connects to a task through `discod links`, the node's internal proxy. Returns the socket,
    /// and the task's number unless the service is outside the cluster.
    ///
    /// Retries failures for `CONNECT_RETRY_TIMEOUT_MS`. While the service's task is being replaced,
    /// waits for up to `hold_ms` instead of connecting.
    async fn connect_with_retries(
        &self,
        request: &UpstreamRequest,
        hold_ms: u64,
    ) -> io::Result<(Option<TaskNumber>, OwnedFd)> {
        let hold_deadline_ms = now_ms().saturating_add(hold_ms);
        let mut retry_deadline_ms = now_ms() + CONNECT_RETRY_TIMEOUT_MS;
        let is_being_replaced = || {
            let ports = self.ports_being_replaced.borrow();
            ports.iter().any(|(service, port)| *service == request.target && *port == request.port)
        };
        loop {
            if is_being_replaced() {
                let replaced = poll_with_timeout(hold_deadline_ms.saturating_sub(now_ms()), |_| {
                    if is_being_replaced() { Poll::Pending } else { Poll::Ready(()) }
                });
                if replaced.await.is_none() {
                    return Err(io::Error::other("its task is still being replaced"));
                }
                // Start the retry period only after the replacement. The first attempts may fail,
                // because `discod links` can learn of the new task later than this process.
                retry_deadline_ms = now_ms() + CONNECT_RETRY_TIMEOUT_MS;
            }

            let round = self.connect_round.borrow().clone();
            let result = self.links.connect(request).await;
            drop(round);
            // A replacement may have begun during a slow attempt.
            if result.is_ok() || (now_ms() >= retry_deadline_ms && !is_being_replaced()) {
                return result;
            }
            pause(RETRY_DELAY_MS).await;
        }
    }

    /// Returns the task for a request: its preferred task if it has one, and otherwise the task with
    /// the fewest requests in progress. Ties are broken by round robin.
    fn choose(&self, upstream: &UpstreamChoice<'_>) -> Option<TaskNumber> {
        if upstream.preferred_task.is_some() {
            return upstream.preferred_task;
        }
        self.with_service(upstream.service, |(position, pools)| {
            *position = (*position + 1) % upstream.tasks.len().max(1);
            let (before, after) = upstream.tasks.split_at(*position);

            // Each request in progress holds a reference to its task's pool, and the map holds one.
            after.iter().chain(before).copied().min_by_key(|task| {
                pools.get(&(Some(*task), upstream.upstream_port)).map_or(1, Rc::strong_count)
            })
        })
    }

    /// Returns the pool of idle connections to `task`.
    fn pool_of(&self, upstream: &UpstreamChoice<'_>, task: Option<TaskNumber>) -> Rc<Pool> {
        self.with_service(upstream.service, |(_, pools)| {
            pools.entry((task, upstream.upstream_port)).or_default().clone()
        })
    }

    /// Calls `work` with the service's entry in `services`. Allocates only for a new service.
    fn with_service<T>(&self, service: &str, work: impl FnOnce(&mut (usize, Pools)) -> T) -> T {
        let mut services = self.services.borrow_mut();
        match services.get_mut(service) {
            Some(entry) => work(entry),
            None => work(services.entry(service.to_owned()).or_default()),
        }
    }
}

impl LeasedConnection {
    pub(super) fn connection(&mut self) -> &mut UpstreamConnection {
        &mut self.open.connection
    }

    /// Returns the connection to the pool for another request. Both bodies must be complete.
    pub(super) fn return_to_pool(self) {
        if self.is_requested_task && now_ms() < self.open.opened_ms + CONNECTION_AGE_MAX_MS {
            self.pool.borrow_mut().push((self.open, now_ms()));
        }
    }
}

impl UpstreamConnection {
    /// Performs the TLS and HTTP/2 handshakes that the task's port needs.
    async fn open(
        socket: OwnedFd,
        upstream: &UpstreamChoice<'_>,
        executor: &LocalExecutor<'static>,
    ) -> Result<UpstreamConnection, NoConnection> {
        let mut wire = WireStream::new(socket).map_err(NoConnection::Unreachable)?;
        if upstream.upstream_port.is_secure {
            let name = ServerName::try_from(upstream.host.to_owned())
                .unwrap_or(Ipv4Addr::LOCALHOST.into());
            let alpn: &[u8] = if upstream.upstream_port.is_http2 { b"h2" } else { b"http/1.1" };
            let session = tls::for_tasks(alpn)
                .and_then(|config| ClientConnection::new(config, name))
                .map_err(|_| NoConnection::WrongProtocol)?;
            wire.start_tls(session.into()).map_err(|_| NoConnection::WrongProtocol)?;
            poll_fn(|cx| wire.poll_handshake(cx)).await.map_err(|_| NoConnection::WrongProtocol)?;
        }

        let wire = Rc::new(wire);
        if !upstream.upstream_port.is_http2 {
            return Ok(UpstreamConnection::Http1(wire));
        }

        let mut settings = h2::client::Builder::new();
        settings.enable_push(false).max_header_list_size(HEAD_BYTES_MAX as u32);
        settings.max_send_buffer_size(UNSENT_BYTES).data_frame_budget(SMALL_FRAMES_BYTES);
        let (sender, mut connection) = settings
            .handshake(H2Transport(wire.clone()))
            .await
            .map_err(|_| NoConnection::WrongProtocol)?;

        let socket = wire.clone();
        let drive = poll_fn(move |cx| {
            let ended = connection.poll(cx).map(drop);
            // Ignore a write error, because the next read fails too.
            let _ = wire.poll_flush(cx);
            ended
        });
        Ok(UpstreamConnection::Http2(sender, executor.spawn(drive), socket))
    }

    /// Returns whether a pooled connection can carry another request. A task that has sent anything
    /// since its last response has closed the connection, or is out of sync.
    fn is_idle(&mut self, must_probe: bool) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        match self {
            UpstreamConnection::Http1(wire) => {
                wire.socket.prepare_immediate_read(must_probe);
                wire.poll_fill(cx).is_pending() && wire.input.borrow().is_empty()
            }
            UpstreamConnection::Http2(sender, driver, _) => {
                !driver.is_finished() && matches!(sender.poll_ready(cx), Poll::Ready(Ok(())))
            }
        }
    }
}
