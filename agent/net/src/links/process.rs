//! The main loop of `discod links`, the proxy process that forwards connections between services.
//! The daemon sends it its configuration, called the table, over a Unix socket.

use super::{
    limits,
    messages::{LinksSettings, Message},
    proxy::{
        exit, listeners::Listeners, offers::CarrierOffers, public_ports::PublicPorts, routing,
        visits,
    },
    sleep,
    state::LinksState,
    switch_client,
};
use crate::{lifecycle, lifecycle::ProcessInfo};
use async_channel::Receiver;
use disco_model::{base::ids::NodeId, network::link::LinkTable};
use disco_os::{descriptor, frame, resident::ProcessLifeline, syscall};
use futures_lite::{FutureExt, future::yield_now};
use smol::Async;
use std::{
    io,
    net::TcpStream,
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    rc::Rc,
    time::{Duration, Instant},
};

/// The first and the longest delay before a retry. The delay doubles after each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// How often to check whether this process is still needed.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// How long the process waits after its start for the daemon's first table of links. If no table
/// arrives, the process exits.
const FIRST_TABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the proxy until its table is empty and its last connection has closed. `folder` is the
/// daemon's data directory. `runner` is the socket of the runner, the process that starts
/// containers.
///
/// `listener` is the socket to which the daemon connects. `program` is the SHA-256 of this
/// executable, by which the daemon detects an outdated process. `permit` is an open file in the
/// data directory, and acts as a kill switch: `permit.holds()` turns false when it is deleted.
///
/// # Errors
/// The socket fails.
pub fn run(
    ProcessLifeline { listener, permit, program }: ProcessLifeline,
    folder: &Path,
    runner: PathBuf,
) -> io::Result<()> {
    let empty_settings =
        LinksSettings { node: NodeId(0), host: String::new(), table: LinkTable::default().into() };
    let (changed, changes) = async_channel::bounded(1);
    let shared = Rc::new(LinksState::new(empty_settings, folder, runner, changed));

    let serving =
        shared.executor.spawn(accept(shared.clone(), program.into(), Async::new(listener)?));
    // Keep the "switch" configured, the network namespace that routes the containers' packets.
    let switching = shared.executor.spawn(switch_client::run(shared.clone()));
    // The watchdog kills this process if its thread hangs, and so stops resetting the timer.
    let watchdog = shared.executor.spawn(disco_os::syscall::Watchdog::keep_fed());

    // With async-io's `block_on`, this thread waits for events itself. With any other, a second
    // thread would have to hand over each event.
    async_io::block_on(shared.executor.run(main_loop(&shared, &changes, || permit.holds())));
    drop((serving, switching, watchdog));
    Ok(())
}

/// The main loop of `discod links`. Whenever the daemon's table changes, updates the listening
/// ports, and the connections that this node offers to nodes that cannot dial it. Returns when the
/// process is no longer needed, or when `may_keep_running` returns false.
async fn main_loop(
    shared: &Rc<LinksState>,
    changes: &Receiver<()>,
    may_keep_running: impl Fn() -> bool,
) {
    let started = Instant::now();
    let mut listeners = Listeners::default();
    let mut offers = CarrierOffers::default();
    let mut pause = RETRY_DELAY_MIN;
    let mut last_housekeeping = started;
    let mut public_ports = PublicPorts::default();

    loop {
        // Apply the table.
        offers.apply_table(shared);
        let has_table = !shared.settings().table.is_empty();
        let lacks_public_ports = public_ports.apply_table(shared).await;
        let lacks_link_ports = listeners.apply_table(shared).await;
        let is_network_pending =
            shared.settings().table.network.is_some() && !shared.switch.is_settled.get();
        let must_retry = lacks_public_ports || lacks_link_ports || is_network_pending;
        if has_table {
            shared.hand_over.mark_table_applied(must_retry);
        }

        // Wait for a change. If a port or the container network is not ready yet, retry with
        // backoff.
        let wait = if must_retry { pause } else { HOUSEKEEPING_INTERVAL };
        pause = if must_retry { (pause * 2).min(RETRY_DELAY_MAX) } else { RETRY_DELAY_MIN };
        let timer = async {
            async_io::Timer::after(wait).await;
            false
        };
        let change = async { changes.recv().await.is_ok() };
        let has_changed = change.or(timer).await;

        // Do the periodic housekeeping.
        if last_housekeeping.elapsed() >= HOUSEKEEPING_INTERVAL {
            last_housekeeping = Instant::now();
            routing::housekeep(shared);
            shared.request_limits_check();
            // Let the limit check run now, so that its code pages are released below.
            yield_now().await;
        }

        if has_changed {
            pause = RETRY_DELAY_MIN;
            continue;
        }
        if !must_retry {
            shared.close_expired_carriers();
            syscall::give_back_memory();
        }

        // Exit once there is neither a table nor an open connection.
        let is_needed = !shared.settings().table.is_empty()
            || shared.connection_slots.taken() > 0
            || started.elapsed() < FIRST_TABLE_TIMEOUT;
        if !is_needed || !may_keep_running() {
            return;
        }
    }
}

async fn accept(shared: Rc<LinksState>, program: Rc<str>, listener: Async<UnixListener>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                shared.executor.spawn(serve(shared.clone(), program.clone(), stream)).detach();
            }
            Err(_) => drop(async_io::Timer::after(RETRY_DELAY_MAX).await),
        }
    }
}

/// Receives the descriptor of a TCP connection over the Unix socket `stream`.
async fn receive_connection(stream: &Async<UnixStream>) -> io::Result<Async<TcpStream>> {
    Async::new(TcpStream::from(descriptor::receive(stream).await?))
}

/// Handles the messages on one connection to this process's Unix socket. Some messages dedicate the
/// rest of the connection to one purpose, such as a subscription.
async fn serve(
    shared: Rc<LinksState>,
    program: Rc<str>,
    stream: Async<UnixStream>,
) -> io::Result<()> {
    while let Some(message) = frame::receive(&mut &stream).await? {
        match message {
            Message::Table(setting) => {
                // Forget the statistics of links that the new table lacks.
                let exists =
                    |service: &str, target: &str| has_link(&setting.table, service, target);
                shared.statistics.borrow_mut().retain_links(exists);

                shared.apply_settings(*setting);
            }
            Message::Carrier | Message::DeviceCarrier => {
                let is_at_device_port = matches!(message, Message::DeviceCarrier);
                let socket = receive_connection(&stream).await?;
                // Close the connection to the daemon now, to save a file descriptor. The forwarded
                // connection already needs two descriptors while it is open.
                drop(stream);
                if let Err(error) = exit::serve(shared.clone(), socket, is_at_device_port).await {
                    log::debug!("a connection from another node ended: {error}");
                }
                return Ok(());
            }
            Message::BeginTakeover => shared.hand_over.begin(),
            Message::Listener => shared.hand_over.inherit(descriptor::receive(&stream).await?),
            Message::About => {
                let info = ProcessInfo {
                    pid: std::process::id(),
                    program: (*program).to_owned(),
                    is_ready: shared.hand_over.is_ready(),
                };
                frame::send(&mut &stream, &info).await?;
            }
            Message::Listeners => {
                lifecycle::send_listeners(&stream, &shared.hand_over.listeners()).await?
            }
            Message::IngressRequests => return Box::pin(visits::serve(shared, stream)).await,
            Message::Limits => return limits::serve(&shared, &stream).await,
            Message::Sleep => return Box::pin(sleep::serve(&shared, &stream)).await,
            Message::KeepAwake(task) => {
                return Box::pin(sleep::serve_keep_awake(&shared, &stream, task)).await;
            }
            Message::Release(task) => {
                let switch = &shared.switch;
                let is_applied = || {
                    switch.applied().table.leaving_tasks.contains(&task)
                        && switch.refusal.borrow().is_none()
                };
                lifecycle::within_drain(is_applied).await?;
                return frame::send(&mut &stream, &task).await;
            }
            Message::Statistics => {
                let traffic = shared.switch.traffic(&shared.runner).await;
                let statistics =
                    shared.statistics.borrow().list(&shared.settings(), &traffic, |node| {
                        shared.switch.tunnel_failure(node)
                    });
                return frame::send(&mut &stream, &statistics).await;
            }
        }
    }
    Ok(())
}

/// Returns whether `table` provides for connections from `service` to `target`. An empty `service`
/// stands for clients outside the cluster.
fn has_link(table: &LinkTable, service: &str, target: &str) -> bool {
    let is_declared =
        table.links.iter().any(|link| link.service == service && link.target == target);
    let is_allowed_by_network =
        table.network.as_ref().is_some_and(|network| network.allows(service, target));
    let is_from_outside = service.is_empty() && table.targets.contains_key(target);
    is_declared || is_allowed_by_network || is_from_outside
}
