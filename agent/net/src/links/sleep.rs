//! Scale to zero: a task with the `sleep` option is stopped while idle, and woken by the next
//! connection. This module tells the daemon which local tasks to stop or wake. It also keeps the
//! services that an awake task depends on awake, on any node.

use super::{
    demand::ConnectionPurpose,
    messages::{OpenRequest, WAKE_ONLY_PORT},
    proxy::{entry, exit},
    state::LinksState,
};
use async_io::Timer;
use disco_model::{network::link::TaskEndpoint, services::task::TaskNumber};
use disco_os::frame;
use futures_lite::{AsyncReadExt, FutureExt};
use smol::{Async, Task};
use std::{
    cell::Cell,
    collections::BTreeMap,
    io,
    os::unix::net::UnixStream,
    rc::Rc,
    time::{Duration, Instant},
};

/// Exchanges scale-to-zero messages with the daemon: receives the tasks' sleep states, and sends
/// which tasks to stop or wake. Returns when the daemon disconnects, a newer connection takes over,
/// or no local task has the `sleep` option any more.
pub(super) async fn serve(shared: &Rc<LinksState>, stream: &Async<UnixStream>) -> io::Result<()> {
    let receive_states = async {
        while let Some(status) = frame::receive(&mut &*stream).await? {
            shared.sleepers.handle_status(status);
            // A program that wakes needs the ports of its links again.
            shared.request_listener_update();
        }
        Ok(())
    };
    receive_states.or(send_demands(shared, stream)).await
}

/// Sends the daemon each new demand (the list of idle tasks to stop, and of sleeping tasks to wake)
/// over `stream`, and keeps the dependencies of active tasks awake. Returns when no task can sleep
/// any more, or when the daemon has opened a newer connection for this purpose.
async fn send_demands(shared: &Rc<LinksState>, mut stream: &Async<UnixStream>) -> io::Result<()> {
    let (notifier, notifications) = async_channel::bounded(1);
    let mut last_sent_version = None;
    // The background jobs that each keep one dependency of a local task awake. A job's key starts
    // with that local task.
    let mut keep_awake_jobs = BTreeMap::new();
    let tracker = &shared.sleepers.demand_tracker;

    // Register for notifications. If an earlier call of this function is still running, this closes
    // its channel and so ends its loop.
    shared.sleepers.demand_notifier.replace(Some(notifier));

    while !shared.settings().table.sleepable_tasks.is_empty() && !notifications.is_closed() {
        keep_dependencies_awake(shared, &mut keep_awake_jobs);

        // Wake a task's dependencies first, such as its database, so that they are up when it
        // starts. A failed attempt counts too: a site without its cache is better than no site.
        let is_prepared = |task| {
            let mut jobs_of_task =
                keep_awake_jobs.iter().filter(|((dependent, ..), _)| *dependent == task);
            jobs_of_task.all(|(_, job)| job.has_tried.get())
        };
        let demand = tracker.borrow_mut().poll_demand(Instant::now(), is_prepared).clone();
        // A demand's number changes whenever its content does.
        if last_sent_version != Some(demand.number) {
            last_sent_version = Some(demand.number);
            frame::send(&mut stream, &demand).await?;
        }

        // Wait for a change, or until the next task becomes idle.
        let due = tracker.borrow().poll_deadline().map_or_else(Timer::never, Timer::at);
        let changed = async { _ = notifications.recv().await };
        let became_idle = async { _ = due.await };
        changed.or(became_idle).await;
    }
    Ok(())
}

/// A background job that repeatedly wakes a service on which a local task depends, so that the
/// service never becomes idle. If this node fails, the waking simply stops, and nothing has to be
/// undone.
struct KeepAwake {
    /// Whether the first attempt is over. A failed attempt counts too: a site without its cache is
    /// better than no site.
    has_tried: Rc<Cell<bool>>,
    _waking: Task<()>,
}

/// Keeps the dependencies of each active local task awake, by running one background job for each
/// task of a dependency. `wakers` holds these jobs, keyed by the local task, the dependency's task,
/// and the dependency's idle timeout in milliseconds.
fn keep_dependencies_awake(
    shared: &Rc<LinksState>,
    wakers: &mut BTreeMap<(TaskNumber, TaskNumber, u64), KeepAwake>,
) {
    let settings = shared.settings();
    // Jobs that are still in `previous` at the end are dropped, which stops them.
    let mut previous = std::mem::take(wakers);
    for (task, sleeper) in &settings.table.sleepable_tasks {
        if !shared.sleepers.demand_tracker.borrow().is_active(*task) {
            continue;
        }
        for (dependency, idle_timeout_ms) in &sleeper.needs {
            let Some(destination) = settings.table.targets.get(dependency) else { continue };
            for endpoint in &destination.endpoints {
                let key = (*task, endpoint.task, *idle_timeout_ms);
                let job = match previous.remove(&key) {
                    Some(running) => running,
                    None => spawn_waker(
                        shared,
                        &sleeper.service,
                        dependency,
                        endpoint,
                        *idle_timeout_ms,
                    ),
                };
                wakers.insert(key, job);
            }
        }
    }
}

/// Starts a background job that keeps `endpoint`, a task of the service `dependency`, awake on
/// behalf of `service`. It wakes the task three times per idle timeout, so that it never falls
/// asleep.
fn spawn_waker(
    shared: &Rc<LinksState>,
    service: &str,
    dependency: &str,
    endpoint: &TaskEndpoint,
    idle_timeout_ms: u64,
) -> KeepAwake {
    let request = OpenRequest {
        calling_service: service.to_owned(),
        target: dependency.to_owned(),
        task: endpoint.task,
        port: WAKE_ONLY_PORT,
        passes_socket_to_ingress: false,
        is_from_ingress: false,
    };
    // The dependent task delays its own start until this flag says that waking has been tried once.
    let has_tried = Rc::<Cell<bool>>::default();
    let interval = Duration::from_millis(idle_timeout_ms / 3);
    let waking = keep_awake(shared.clone(), endpoint.clone(), request, interval, has_tried.clone());
    // Set the flag after 30 s in any case, so that a dependency that hangs does not block the
    // start. This future never completes, so it does not end the waking.
    let wait_limit = limit_dependency_wait(shared.clone(), has_tried.clone());
    KeepAwake { has_tried, _waking: shared.executor.spawn(waking.or(wait_limit)) }
}

/// Keeps a dependency awake. Suppose that `web` is awake and needs `db`: this then wakes the task
/// of `db` at `endpoint` once per `interval`, for ever. It sets `has_tried` after the first
/// attempt, successful or not, so that `web` can start.
async fn keep_awake(
    shared: Rc<LinksState>,
    endpoint: TaskEndpoint,
    request: OpenRequest,
    interval: Duration,
    has_tried: Rc<Cell<bool>>,
) {
    loop {
        let woken = if endpoint.node == shared.settings().node {
            // The task is on this node, so wake it directly.
            Box::pin(exit::wake(&shared, request.task, ConnectionPurpose::Request)).await.map(drop)
        } else {
            // Send the request to the task's node over a TLS connection (a carrier), and then
            // return the carrier to the pool. No other task can take the request.
            let has_alternative = false;
            Box::pin(entry::over_carrier(&shared, &endpoint, &request, has_alternative))
                .await
                .map(|carrier| shared.store_idle_carrier(carrier.node, carrier))
        };
        if let Err(error) = woken {
            let reason = format!("cannot wake task {}.{}: {error}", request.target, request.task.0);
            // The next round tries again, so this does not count as a failed connection.
            let is_last_attempt = false;
            shared.statistics.borrow_mut().record_failure(
                &request.calling_service,
                &request.target,
                &reason,
                is_last_attempt,
            );
        }

        has_tried.set(true);
        // The dependent task may start now, so update the daemon's list of tasks to wake.
        shared.sleepers.request_demand_update();
        Timer::after(interval).await;
    }
}

/// Sets `has_tried` after 30 s, so that a task can start without a dependency that does not come
/// up, while its visitor is still waiting. Never returns.
async fn limit_dependency_wait(shared: Rc<LinksState>, has_tried: Rc<Cell<bool>>) {
    Timer::after(Duration::from_secs(30)).await;
    has_tried.set(true);
    shared.sleepers.request_demand_update();
    std::future::pending().await
}

/// Serves `Message::KeepAwake`: wakes the task, and keeps it awake until the daemon closes the
/// connection.
pub(super) async fn serve_keep_awake(
    shared: &LinksState,
    mut stream: &Async<UnixStream>,
    task: TaskNumber,
) -> io::Result<()> {
    let awake_guard = exit::wake(shared, task, ConnectionPurpose::Maintenance).await;
    frame::send(&mut stream, &awake_guard.as_ref().err().map(io::Error::to_string)).await?;
    stream.read(&mut [0]).await.map(drop)
}
