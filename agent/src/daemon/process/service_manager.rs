//! Reports the node's status to the service manager that started this process (sd_notify(3)).

use crate::daemon::clock::Clock;
use disco_core::logic::watchdog::WatchdogTimer;
use std::{env, ffi::OsString, future, io, os::unix::net::UnixDatagram, process};

pub(in crate::daemon) struct ServiceManager {
    socket: OsString,
    /// `None`: the service manager has no watchdog for this process.
    pulse: Option<WatchdogTimer>,
}

impl ServiceManager {
    /// The service manager that started this process, if it wants to receive messages.
    pub(in crate::daemon) fn find(now_ms: u64) -> Option<ServiceManager> {
        let socket = env::var_os("NOTIFY_SOCKET")?;
        let read_number = |name: &str| env::var(name).ok()?.parse::<u64>().ok();
        // Child processes inherit these variables. So check that they are for this process, not for
        // one of its parents (sd_watchdog_enabled(3)).
        let is_for_this_process =
            read_number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(process::id()));
        let limit_us = read_number("WATCHDOG_USEC").filter(|us| is_for_this_process && *us > 0);
        Some(ServiceManager {
            socket,
            pulse: limit_us.map(|us| WatchdogTimer::new(us / 1000, now_ms)),
        })
    }

    /// Reports that the node has started, and then sends the watchdog messages. Never returns. This
    /// is for a node that waits for its cluster, which may never admit it: the machine's boot waits
    /// for the report, and the owner must be able to log in meanwhile.
    pub(in crate::daemon) async fn serve_while_joining<T>() -> T {
        let clock = Clock::start();
        if let Some(mut service_manager) = ServiceManager::find(clock.now().mono) {
            service_manager.ready();
            while let Some(deadline) = service_manager.deadline() {
                async_io::Timer::at(clock.instant(deadline)).await;
                service_manager.beat(clock.now().mono);
            }
        }
        future::pending().await
    }

    /// Reports that the node has started. Also resets the watchdog's timer, because during an
    /// upgrade the previous program may have used up part of the time limit while shutting down.
    pub(in crate::daemon) fn ready(&self) {
        if let Err(error) = self.send(b"READY=1\nWATCHDOG=1") {
            log::warn!("cannot tell the service manager that this node is ready: {error}");
        }
    }

    /// Sends a watchdog message if one is due. The main loop calls this each time it wakes up.
    pub(crate) fn beat(&mut self, now_ms: u64) {
        if self.pulse.as_mut().is_some_and(|pulse| pulse.try_send(now_ms))
            && let Err(error) = self.send(b"WATCHDOG=1")
        {
            log::warn!("cannot tell the service manager that this node is alive: {error}");
        }
    }

    /// When the node must wake up for the next watchdog message.
    pub(in crate::daemon) fn deadline(&self) -> Option<u64> {
        self.pulse.map(|pulse| pulse.deadline())
    }

    fn send(&self, state: &[u8]) -> io::Result<()> {
        let socket = UnixDatagram::unbound()?;
        // Do not block if the service manager is not reading its socket.
        socket.set_nonblocking(true)?;
        socket.send_to(state, &self.socket).map(drop)
    }
}
