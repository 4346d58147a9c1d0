//! Decides when a node tells its service manager (such as systemd) that it is still alive.
//!
//! The service manager kills a process that is silent for too long. But wake-ups cost CPU time, so
//! the node tries to send the message when it is awake anyway. Once a quarter of the time limit has
//! passed, it sends the message at its next wake-up. If nothing has woken it by the time half of
//! the limit has passed, it wakes up just to send the message.

/// When the last message was sent, and how soon the next one is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchdogTimer {
    limit_ms: u64,
    sent_ms: u64,
}

impl WatchdogTimer {
    /// `limit_ms`: how long the service manager waits, counted from now.
    pub fn new(limit_ms: u64, now_ms: u64) -> WatchdogTimer {
        WatchdogTimer { limit_ms, sent_ms: now_ms }
    }

    /// Must be called whenever the node is awake. Returns whether to send a message now. If so, the
    /// message is counted as sent.
    pub fn try_send(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.sent_ms + self.limit_ms / 4;
        if is_due {
            self.sent_ms = now_ms;
        }
        is_due
    }

    /// When the node must wake up to send the next message.
    pub fn deadline(&self) -> u64 {
        self.sent_ms + self.limit_ms / 2
    }
}

#[cfg(test)]
mod tests {
    use super::WatchdogTimer;

    /// Simulates one minute in which other work wakes the node every `busy_ms`. Returns the number
    /// of messages sent, and the number of extra wake-ups needed to send them.
    fn minute(limit_ms: u64, busy_ms: u64) -> (u32, u32) {
        let mut pulse = WatchdogTimer::new(limit_ms, 0);
        let mut sent = 0;
        let mut woken = 0;
        let mut busy_at = busy_ms;
        loop {
            let now = busy_at.min(pulse.deadline());
            if now > 60_000 {
                return (sent, woken);
            }
            woken += u32::from(now < busy_at);
            busy_at = if now == busy_at { busy_at + busy_ms } else { busy_at };
            sent += u32::from(pulse.try_send(now));
        }
    }

    #[test]
    fn the_watchdog_wakes_only_an_idle_node_and_always_in_time() {
        assert_eq!(minute(60_000, 200), (4, 0));
        assert_eq!(minute(60_000, 1_000), (4, 0));
        assert_eq!(minute(60_000, 20_000), (3, 0));
        assert_eq!(minute(60_000, 1_000_000), (2, 2));
        assert_eq!(minute(2_000, 1_000_000), (60, 60));
    }
}
