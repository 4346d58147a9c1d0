//! The main loop of the process `discod ingress`, the HTTP proxy for visitors.

use super::{control::Control, state::IngressState, wire, wire::events};
use disco_model::services::service::USER_INGRESS;
use disco_os::{resident::ProcessLifeline, syscall, syscall::Watchdog};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    rc::Rc,
};

/// How often to check whether this process is still needed, and to close unused connections.
const HOUSEKEEPING_MS: u64 = 1_000;
const HOUSEKEEPING_MS_WHEN_IDLE: u64 = 5_000;
/// The process exits if the daemon has not sent a routing table within this time after startup.
const FIRST_TABLE_MS: u64 = 10_000;
/// For how many rounds of housekeeping an unneeded process waits until its requests are written.
const LAST_ROUNDS_MAX: u32 = 3;

/// Switches from root to the ingress user, and forbids gaining new privileges. Call this before the
/// first thread starts.
///
/// # Errors
/// The kernel refuses.
pub fn drop_privileges() -> io::Result<()> {
    if syscall::effective_uid() == 0 {
        match syscall::become_user(USER_INGRESS) {
            // In a user namespace, that user may not exist. This is harmless: root there is an
            // ordinary user of the machine.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {}
            done => done?,
        }
    }
    Ok(rustix::thread::set_no_new_privs(true)?)
}

/// Runs the HTTP proxy until the node no longer serves any public host names, or until a newer
/// proxy process has taken over in an upgrade.
///
/// `listener` is the Unix socket on which Disco's daemon configures this process. `program` is the
/// SHA-256 of this executable, by which the daemon detects an outdated process. `permit` is an open
/// file in the node's data directory, and acts as a kill switch.
///
/// # Errors
/// The socket fails.
pub fn run(ProcessLifeline { listener, permit, program }: ProcessLifeline) -> io::Result<()> {
    let shared = Rc::new(IngressState::new()?);
    let control = Control::new(shared.clone(), program);
    shared.executor.spawn(control.clone().accept(Async::new(listener)?)).detach();

    let watchdog = Watchdog::start().ok();
    if let Err(error) = syscall::confine_to_sockets() {
        log::warn!("`discod ingress` runs without a seccomp filter: {error}");
    }

    // `holds` returns false once the file has been deleted.
    let may_keep_running = move || permit.holds();
    let housekeeping =
        housekeep_until_unneeded(shared.clone(), control, watchdog, may_keep_running);
    // Run the event loop, and with it all spawned tasks, until `housekeeping` returns.
    events::run(shared.executor.run(shared.executor.spawn(housekeeping)))
}

/// Does periodic housekeeping, and returns when the process should exit: when it has no connections
/// and nothing to serve, or as soon as `may_keep_running` returns false.
async fn housekeep_until_unneeded(
    shared: Rc<IngressState>,
    control: Rc<Control>,
    watchdog: Option<Watchdog>,
    may_keep_running: impl Fn() -> bool,
) {
    let mut announced = Vec::new();
    let mut peak_bytes = 0;
    let mut was_quiet = false;
    let mut unneeded_rounds = 0;

    loop {
        watchdog.iter().for_each(Watchdog::feed);

        // While there are connections, wait for the normal interval. Without any (`was_quiet`),
        // wait longer, unless a visitor arrives. So `had_visitor` is false only after a wholly idle
        // round.
        let had_visitor =
            if was_quiet { shared.until_visitor(HOUSEKEEPING_MS_WHEN_IDLE).await } else { true };
        if had_visitor {
            events::pause(HOUSEKEEPING_MS).await;
        }

        // Close idle connections to tasks, and if capacity is short, to visitors too.
        let has_task_connections = shared.upstreams.close_unused();
        shared.upstreams.end_replaced_streams(HOUSEKEEPING_MS);
        shared.capacity().remove_stale_entries(events::now_ms());
        if shared.capacity().is_nearly_full() {
            // Make the waiting connections recompute their timeouts for the shortage.
            events::wake_all_timers();
        }

        // Tell the daemon if the troubles have changed, such as the limits that were reached.
        shared.requests.age_failures(events::now_ms());
        let load = shared.load();
        let troubles = load.troubles();
        if troubles != announced {
            announced = troubles;
            control.announce_load();
        }
        was_quiet = load.connections == 0 && !has_task_connections;

        // A new process waits a while for its first routing table. A retired one has been replaced,
        // and only finishes its open connections.
        let has_duties = !shared.is_retired.get()
            && (!shared.routing_table.current().is_empty() || events::now_ms() < FIRST_TABLE_MS);
        let has_freed_requests = shared.requests.tick(events::now_ms(), !has_duties);

        // The allocator keeps freed memory. Return it to the kernel when the load has dropped.
        let has_load_dropped = load.bytes < peak_bytes / 4 * 3;
        let has_just_become_idle = was_quiet && (had_visitor || has_freed_requests);
        if has_load_dropped || has_just_become_idle {
            // Free the pooled network buffers first.
            wire::shrink();
            syscall::give_back_memory();
            peak_bytes = 0;
        }
        peak_bytes = peak_bytes.max(load.bytes);

        let is_needed = load.connections > 0 || has_duties;
        unneeded_rounds = if is_needed { 0 } else { unneeded_rounds + 1 };
        let awaits_writer = shared.requests.awaits_writer() && unneeded_rounds <= LAST_ROUNDS_MAX;
        if !(is_needed || awaits_writer) || !may_keep_running() {
            return;
        }
    }
}
