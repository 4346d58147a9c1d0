//! Lets the kernel kill this process when it hangs. That needs no other process and no privileges,
//! and works for a stopped process too.

use disco_model::base::limits::WATCHDOG_MS;
use std::{io, ptr, time::Duration};

/// A timer that kills this process with SIGKILL unless `feed` is called at least every
/// `WATCHDOG_MS`. Children do not inherit it, and execve(2) deletes it.
#[derive(Debug)]
pub struct Watchdog(libc::c_int);

impl Watchdog {
    /// How often `keep_fed` feeds the watchdog.
    const FEED_EVERY: Duration = Duration::from_millis(WATCHDOG_MS / 4);

    /// Creates and arms the timer.
    ///
    /// # Errors
    /// As timer_create(2).
    pub fn start() -> io::Result<Watchdog> {
        let mut id: libc::c_int = 0;
        // SAFETY: `event` is plain data, for which zeros are valid. The kernel reads it and writes
        // `id`, both of which are local.
        let result = unsafe {
            let mut event: libc::sigevent = std::mem::zeroed();
            (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_SIGNAL, libc::SIGKILL);
            libc::syscall(
                libc::SYS_timer_create,
                libc::CLOCK_MONOTONIC,
                &raw const event,
                &raw mut id,
            )
        };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        let watchdog = Watchdog(id);
        watchdog.feed();
        Ok(watchdog)
    }

    /// Restarts the countdown.
    pub fn feed(&self) {
        self.set(WATCHDOG_MS / 1000);
    }

    /// Starts a watchdog, and feeds it for as long as the future is polled. If the timer cannot be
    /// created, the process runs without a watchdog.
    pub async fn keep_fed() {
        let Ok(watchdog) = Watchdog::start() else { return };
        loop {
            smol::Timer::after(Watchdog::FEED_EVERY).await;
            watchdog.feed();
        }
    }

    /// Makes the timer expire after `seconds`. 0 disarms it.
    fn set(&self, seconds: u64) {
        // The kernel's `itimerspec` on 64-bit machines: the interval, and then the time left, each
        // in seconds and nanoseconds.
        let time: [u64; 4] = [0, 0, seconds, 0];
        // SAFETY: the kernel only reads `time`, which is local. The call cannot fail for a timer of
        // this process.
        unsafe {
            libc::syscall(libc::SYS_timer_settime, self.0, 0, time.as_ptr(), ptr::null::<u8>())
        };
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.set(0);
    }
}
