//! Tells the daemon which tasks must sleep or wake (`model::services::sleep`), and keeps the
//! services that awake tasks depend on awake too, on any node.

use super::{
    demand::ConnectionPurpose,
    messages::{ONLY_WAKE, OpenRequest},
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

/// Serves `Message::Sleep`, until another daemon asks or the table has no task with `sleep`.
pub(super) async fn serve(shared: &Rc<LinksState>, stream: &Async<UnixStream>) -> io::Result<()> {
    let hear = async {
        while let Some(supply) = frame::receive(&mut &*stream).await? {
            shared.sleepers.handle_supply(supply);
            // A program that wakes needs the ports of its links again.
            shared.has_changed();
        }
        Ok(())
    };
    hear.or(tell(shared, stream)).await
}

/// Sends the daemon each new demand, and keeps the dependencies of active tasks awake.
async fn tell(shared: &Rc<LinksState>, mut stream: &Async<UnixStream>) -> io::Result<()> {
    let (look, looks) = async_channel::bounded(1);
    let mut told = None;
    let mut keepers = BTreeMap::new();
    let book = &shared.sleepers.book;
    shared.sleepers.look.replace(Some(look));

    while !shared.setting().table.sleepers.is_empty() && !looks.is_closed() {
        keep_needed_awake(shared, &mut keepers);
        let is_prepared =
            |task| keepers.iter().all(|((of, ..), keeper)| *of != task || keeper.has_tried.get());
        let demand = book.borrow_mut().poll_demand(Instant::now(), is_prepared).clone();
        if told.replace(demand.number) != Some(demand.number) {
            frame::send(&mut stream, &demand).await?;
        }

        let due = book.borrow().poll_deadline().map_or_else(Timer::never, Timer::at);
        async { _ = looks.recv().await }.or(async { _ = due.await }).await;
    }
    Ok(())
}

/// Wakes a dependency again and again, so that it never becomes idle. Nothing has to be undone if
/// this node fails.
struct KeepAwake {
    /// Whether the first attempt is over. A failed attempt counts too: a site without its cache is
    /// better than no site.
    has_tried: Rc<Cell<bool>>,
    _waking: Task<()>,
}

/// Updates `keepers` so that each active task has a [`KeepAwake`] for every task it depends on. The
/// key is the local task, the dependency's task, and the dependency's idle time.
fn keep_needed_awake(
    shared: &Rc<LinksState>,
    keepers: &mut BTreeMap<(TaskNumber, TaskNumber, u64), KeepAwake>,
) {
    let setting = shared.setting();
    let mut before = std::mem::take(keepers);

    for (task, sleeper) in setting
        .table
        .sleepers
        .iter()
        .filter(|(task, _)| shared.sleepers.book.borrow().is_active(**task))
    {
        for (target, after_ms) in &sleeper.needs {
            for endpoint in
                setting.table.targets.get(target).into_iter().flat_map(|target| &target.endpoints)
            {
                let new = || {
                    let open = OpenRequest {
                        service: sleeper.service.clone(),
                        target: target.clone(),
                        task: endpoint.task,
                        port: ONLY_WAKE,
                        for_ingress: false,
                        is_request: false,
                    };
                    let has_tried = Rc::<Cell<bool>>::default();
                    let every = Duration::from_millis(after_ms / 3);
                    let waking = keep_awake(
                        shared.clone(),
                        endpoint.clone(),
                        open,
                        every,
                        has_tried.clone(),
                    );
                    let impatience = stop_waiting(shared.clone(), has_tried.clone());
                    KeepAwake { has_tried, _waking: shared.executor.spawn(waking.or(impatience)) }
                };

                // Reuse a running keeper. Those left in `before` are dropped, which stops them.
                let key = (*task, endpoint.task, *after_ms);
                keepers.insert(key, before.remove(&key).unwrap_or_else(new));
            }
        }
    }
}

/// Wakes the task at `endpoint` at the given interval, for ever.
async fn keep_awake(
    shared: Rc<LinksState>,
    endpoint: TaskEndpoint,
    open: OpenRequest,
    every: Duration,
    has_tried: Rc<Cell<bool>>,
) {
    loop {
        let woken = if endpoint.node == shared.setting().node {
            Box::pin(exit::wake(&shared, open.task, ConnectionPurpose::Request)).await.map(drop)
        } else {
            Box::pin(entry::over_carrier(&shared, &endpoint, &open, false))
                .await
                .map(|carrier| shared.keep(carrier.node, carrier))
        };
        if let Err(error) = woken {
            let why = format!("cannot wake task {}.{}: {error}", open.target, open.task.0);
            shared.facts.borrow_mut().failed(&open.service, &open.target, &why, false);
        }

        has_tried.set(true);
        shared.sleepers.has_changed();
        Timer::after(every).await;
    }
}

/// Sets `has_tried` after 30 s, so that a task can start without a dependency that does not come
/// up, while its visitor is still waiting. Never returns.
async fn stop_waiting(shared: Rc<LinksState>, has_tried: Rc<Cell<bool>>) {
    Timer::after(Duration::from_secs(30)).await;
    has_tried.set(true);
    shared.sleepers.has_changed();
    std::future::pending().await
}

/// Serves `Message::Errand`: wakes the task, and keeps it awake until the daemon closes the
/// connection.
pub(super) async fn serve_errand(
    shared: &LinksState,
    mut stream: &Async<UnixStream>,
    task: TaskNumber,
) -> io::Result<()> {
    let used = exit::wake(shared, task, ConnectionPurpose::Errand).await;
    frame::send(&mut stream, &used.as_ref().err().map(io::Error::to_string)).await?;
    stream.read(&mut [0]).await.map(drop)
}
