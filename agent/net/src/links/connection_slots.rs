//! Limits how many connections the proxy carries. Each connection takes a slot, and no single link
//! can take all slots.

use crate::share::{self, is_within_share};
use disco_model::trouble::NodeTrouble;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io,
    rc::Rc,
    time::{Duration, Instant},
};

/// The node gets one slot for this much memory. An idle connection needs about a quarter of it,
/// including the kernel's part.
const BYTES_PER_SLOT: u64 = 64 * 1024;
const SLOTS_MIN: u64 = 500;
/// How long a limit is reported after it has refused a connection.
const REPORT_DURATION: Duration = Duration::from_secs(60);

/// The full names of the calling and the called service.
type Link = Rc<(String, String)>;

pub(super) struct ConnectionSlots {
    max: usize,
    taken: Cell<usize>,
    /// How many of the taken slots belong to visitors, or to connections between two other nodes.
    taken_by_outsiders: Cell<usize>,
    by_link: RefCell<BTreeMap<Link, usize>>,
    /// The limits that refused a connection, each with its value and the time. The key `None` is
    /// the node's overall limit.
    reached: RefCell<BTreeMap<Option<Link>, (usize, Instant)>>,
}

/// A taken slot. Dropping it frees the slot.
pub(super) struct ConnectionSlot<'a>(&'a ConnectionSlots, Link);

impl ConnectionSlots {
    /// Derives the number of slots from this machine's memory and file descriptor limit.
    pub(super) fn of_this_machine() -> ConnectionSlots {
        // A connection needs two descriptors. Reserve a fifth of all descriptors for lanes,
        // listeners and DNS.
        let by_descriptors = share::open_files_limit() / 5 * 2;
        ConnectionSlots::new(
            (share::memory_bytes() / BYTES_PER_SLOT).min(by_descriptors).max(SLOTS_MIN) as usize,
        )
    }

    fn new(max: usize) -> ConnectionSlots {
        ConnectionSlots {
            max,
            taken: Cell::new(0),
            taken_by_outsiders: Cell::new(0),
            by_link: RefCell::default(),
            reached: RefCell::default(),
        }
    }

    pub(super) fn taken(&self) -> usize {
        self.taken.get()
    }

    /// Takes one of the proxy's limited connection slots for a connection from `service` to
    /// `target`. Such a pair of services is called a link.
    ///
    /// Two kinds of connection have no calling service, so `service` is empty: those from clients
    /// outside the cluster, and those that this node only relays between two other nodes (`target`
    /// is then empty too). Together these outsiders get at most half of the slots, so that they
    /// cannot block the connections between services.
    ///
    /// # Errors
    /// `QuotaExceeded`: a limit is reached.
    pub(super) fn take(&self, service: &str, target: &str) -> io::Result<ConnectionSlot<'_>> {
        let mut by_link = self.by_link.borrow_mut();
        let key = Rc::new((service.to_owned(), target.to_owned()));
        let (link, link_count) = match by_link.get_key_value(&key) {
            Some((known_link, count)) => (known_link.clone(), *count),
            None => (key, 0),
        };
        let is_outsider = service.is_empty();
        let mut free = self.max - self.taken.get();
        if is_outsider {
            free = free.min(self.max / 2 - self.taken_by_outsiders.get());
        }
        // No link may take all slots: refuse it once it holds seven times as many as are still
        // free.
        if !is_within_share(link_count, free) {
            // Work out which limit to report. If slots remain, it is this link's limit. Otherwise,
            // and for relayed connections, it is the node's limit, for which `full_link` is `None`.
            let is_relayed = target.is_empty();
            let (full_link, max, scope) = if free > 0 && !is_relayed {
                (Some(link), link_count, " for this link")
            } else {
                (None, self.max, "")
            };
            // Remember the limit and the time, so that the daemon can be told about it.
            self.reached.borrow_mut().insert(full_link, (max, Instant::now()));
            return Err(io::Error::new(
                io::ErrorKind::QuotaExceeded,
                format!("the node has reached its connection limit{scope} ({max})"),
            ));
        }

        by_link.insert(link.clone(), link_count + 1);
        self.taken.update(|count| count + 1);
        self.taken_by_outsiders.update(|count| count + usize::from(is_outsider));
        Ok(ConnectionSlot(self, link))
    }

    /// The limits that have refused a connection lately.
    pub(super) fn reached(&self) -> Vec<NodeTrouble> {
        let mut reached = self.reached.borrow_mut();
        reached.retain(|_, (_, at)| at.elapsed() < REPORT_DURATION);
        let limits = reached.iter().map(|(link, (max, _))| match link.as_deref().cloned() {
            Some((service, target)) => NodeTrouble::Link { service, target, max: *max as u64 },
            None => NodeTrouble::Proxy { max: *max as u64 },
        });
        limits.collect()
    }
}

impl Drop for ConnectionSlot<'_> {
    fn drop(&mut self) {
        let ConnectionSlot(slots, link) = self;
        slots.taken.update(|count| count - 1);
        slots.taken_by_outsiders.update(|count| count - usize::from(link.0.is_empty()));
        let mut by_link = slots.by_link.borrow_mut();
        match by_link.get_mut(link) {
            Some(link_count) if *link_count > 1 => *link_count -= 1,
            _ => drop(by_link.remove(link)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_takes_all_places_and_visitors_get_at_most_half() {
        let places = ConnectionSlots::new(640);
        let fill = |(service, target)| {
            (0..1_000).filter_map(|_| places.take(service, target).ok()).collect::<Vec<_>>()
        };
        assert_eq!(fill(("web", "db")).len(), 560);
        assert_eq!(
            places.reached(),
            [NodeTrouble::Link { service: "web".into(), target: "db".into(), max: 560 }]
        );
        assert_eq!(
            [("web", "db"), ("", "a"), ("web", "mail")].map(fill).map(|all| all.len()),
            [560, 70, 9]
        );
        assert_eq!(
            [("", "a"), ("", "b"), ("", "c"), ("", "d"), ("web", "db")]
                .map(fill)
                .map(|all| all.len()),
            [280, 35, 5, 0, 280]
        );
        assert!(places.reached().contains(&NodeTrouble::Proxy { max: 640 }));
        assert!(places.taken() == 0 && places.by_link.borrow().is_empty());
    }
}
