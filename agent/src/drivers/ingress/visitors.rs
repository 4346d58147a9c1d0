//! Limits the number of visitors' connections, and chooses which connection to close when there are too many.

use crate::model::limits::{VISITORS_IDLE_MAX, VISITORS_MAX, VISITORS_PER_ADDRESS_MAX};
use async_channel::{Receiver, Sender};
use proto::Source;
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// How often to check whether a connection that was asked to close still has requests in progress.
const LOOK: Duration = Duration::from_secs(1);

pub struct Visitors {
    begun: Instant,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    all: BTreeMap<u64, Weak<Visitor>>,
    from: BTreeMap<Source, usize>,
    last: u64,
}

/// One connection of a visitor. It counts against the limits until its last request has ended. That can be after the HTTP connection has
/// ended, because a WebSocket outlives the connection that started it.
pub struct Visitor {
    visitors: Arc<Visitors>,
    number: u64,
    pub address: IpAddr,
    requests: AtomicU32,
    /// When the connection became idle, in milliseconds after the start of the process.
    idle_since: AtomicU64,
    leave: Sender<()>,
}

/// A guard that marks the connection as busy. It is held during a request, while the response is being sent, and while a WebSocket is open.
pub struct Request(Arc<Visitor>);

impl Visitors {
    pub fn new() -> Arc<Visitors> {
        Arc::new(Visitors { begun: Instant::now(), open: Mutex::default() })
    }

    pub fn count(&self) -> usize {
        self.open().all.len()
    }

    /// Counts a new connection. When the returned receiver gets a message, the connection must close as soon as it has no request in
    /// progress. `None`: there are too many connections, in total or from this address.
    pub fn admit(self: &Arc<Visitors>, address: IpAddr) -> Option<(Arc<Visitor>, Receiver<()>)> {
        let address = address.to_canonical();
        let mut open = self.open();
        let from_here = open.from.get(&Source::of(address)).copied().unwrap_or(0);
        if open.all.len() >= VISITORS_MAX || (from_here >= VISITORS_PER_ADDRESS_MAX && !address.is_loopback()) {
            return None;
        }
        // Dropping the last reference to a visitor locks `open`. To avoid a deadlock, the references in `others` must be dropped only after
        // the lock is released.
        let others: Vec<_> = match open.all.len() < VISITORS_IDLE_MAX {
            true => Vec::new(),
            false => open.all.values().filter_map(Weak::upgrade).collect(),
        };
        let idle = others.iter().filter(|other| other.requests.load(Relaxed) == 0 && !other.leave.is_full());
        if let Some(longest) = idle.min_by_key(|other| other.idle_since.load(Relaxed)) {
            let _ = longest.leave.try_send(());
        }
        let (leave, left) = async_channel::bounded(1);
        open.last += 1;
        let (number, idle_since) = (open.last, AtomicU64::new(self.now()));
        let visitor = Arc::new(Visitor { visitors: self.clone(), number, address, requests: AtomicU32::new(0), idle_since, leave });
        open.all.insert(number, Arc::downgrade(&visitor));
        *open.from.entry(Source::of(address)).or_default() += 1;
        drop(open);
        Some((visitor, left))
    }

    fn now(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Visitor {
    pub fn begin(self: &Arc<Visitor>) -> Request {
        self.requests.fetch_add(1, Relaxed);
        Request(self.clone())
    }

    /// Waits until the connection has no request in progress. Always waits at least `LOOK`, which gives hyper time to close the connection
    /// cleanly.
    pub async fn until_idle(&self) {
        loop {
            async_io::Timer::after(LOOK).await;
            if self.requests.load(Relaxed) == 0 {
                return;
            }
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.0.idle_since.store(self.0.visitors.now(), Relaxed);
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

impl Drop for Visitor {
    fn drop(&mut self) {
        let mut open = self.visitors.open();
        open.all.remove(&self.number);
        let source = Source::of(self.address);
        if let Some(count) = open.from.get_mut(&source) {
            *count -= 1;
            if *count == 0 {
                open.from.remove(&source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_idle_connection_makes_room_and_busy_ones_stay() {
        let visitors = Visitors::new();
        let address = |n: usize| IpAddr::from([10, 0, (n / 100) as u8, (n % 100) as u8]);
        let mut all: Vec<_> = (0..VISITORS_IDLE_MAX).map(|n| visitors.admit(address(n)).expect("there is room")).collect();
        let _request = all[0].0.begin();
        all.push(visitors.admit(address(VISITORS_IDLE_MAX)).expect("an idle connection makes room"));
        let leaving: Vec<usize> = (0..all.len()).filter(|n| all[*n].1.try_recv().is_ok()).collect();
        assert_eq!(leaving.len(), 1);
        assert_ne!(leaving, [0], "the busy connection should not be asked to close");
        drop(all);
        assert_eq!(visitors.count(), 1, "a connection with a request in progress should still be counted");
    }

    #[test]
    fn one_address_cannot_take_all_places() {
        let visitors = Visitors::new();
        let admit = |text: &str| visitors.admit(text.parse().expect("an address"));
        let _many: Vec<_> = (0..VISITORS_PER_ADDRESS_MAX).map(|_| admit("203.0.113.7").expect("there is room")).collect();
        assert!(admit("203.0.113.7").is_none() && admit("::ffff:203.0.113.7").is_none());
        assert!(admit("203.0.113.8").is_some());
    }
}
