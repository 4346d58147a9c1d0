//! Limits how many TLS connections to another node are being opened at the same time.
//!
//! A node closes new connections if too many from the same address are still unauthenticated (see
//! `keys`). A service may open a hundred connections at once, so they queue here before they dial.
//! Several nodes may share an address, so a connection that is closed during its handshake is also
//! retried.

use disco_model::base::ids::NodeId;
use smol::lock::{Mutex, Semaphore};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io::{self, ErrorKind},
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

/// How many carriers to one node may be opened at the same time. This is below that node's limit,
/// because its side of a handshake finishes a moment later than ours.
const CONCURRENT_DIALS_MAX: usize = 6;
/// Give up if a node has closed every new connection for this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The nodes to which carriers are being opened.
#[derive(Default)]
pub(in crate::links) struct Dialer(RefCell<BTreeMap<NodeId, Weak<Queue>>>);

/// The state shared by all attempts to reach one node. Each node has its own queue, so that a dead
/// node does not delay connections to the others.
struct Queue {
    permits: Semaphore,
    /// Held while waiting for a permit. With the semaphore alone, new callers could overtake those
    /// that are already waiting.
    first_in_line: Mutex<()>,
    /// Counts the successful attempts.
    success_count: Cell<u64>,
    /// The kind and the text of the failure that makes all waiting attempts fail.
    failure: RefCell<Option<(ErrorKind, String)>>,
}

impl Dialer {
    /// Runs `attempt`, which opens a connection to `node`, once fewer than `CONCURRENT_DIALS_MAX`
    /// other attempts for that node are running. The node closes connections if too many handshakes
    /// come from one address, so an attempt that it closes is retried.
    ///
    /// # Errors
    /// The error of `attempt`, or of an earlier attempt that found the node unreachable while this
    /// call was waiting. Otherwise the waiting connections would time out one after the other.
    pub(in crate::links) async fn open<T>(
        &self,
        node: NodeId,
        attempt: impl AsyncFn() -> io::Result<T>,
    ) -> io::Result<T> {
        let queue = self.queue_of(node);
        // The mutex makes callers get their permits in the order of their arrival.
        let first_in_line = queue.first_in_line.lock().await;
        let _permit = queue.permits.acquire().await;
        drop(first_in_line);

        if let Some((kind, reason)) = queue.failure.borrow().clone() {
            return Err(io::Error::new(kind, reason));
        }

        let mut successes_seen = queue.success_count.get();
        let mut closed_since = None;
        loop {
            // Box the attempt, so that a connection that waits for its turn needs little memory.
            let error = match Box::pin(attempt()).await {
                Ok(carrier) => {
                    queue.success_count.update(|count| count + 1);
                    return Ok(carrier);
                }
                Err(error) => error,
            };

            // If other attempts have succeeded meanwhile, the node is only busy, so restart the
            // retry timeout.
            let others_got_through = queue.success_count.get() != successes_seen;
            successes_seen = queue.success_count.get();
            if others_got_through {
                closed_since = None;
            }
            let is_closed = matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
            );
            let should_retry = is_closed
                && closed_since.get_or_insert_with(Instant::now).elapsed() < RETRY_TIMEOUT;
            if !should_retry {
                // The node seems unreachable, so make the queued attempts fail too.
                if !others_got_through {
                    *queue.failure.borrow_mut() = Some((error.kind(), error.to_string()));
                }
                return Err(error);
            }
            async_io::Timer::after(RETRY_DELAY).await;
        }
    }

    /// Returns the node's queue. A queue that has failed or is unused is replaced by a new queue.
    fn queue_of(&self, node: NodeId) -> Rc<Queue> {
        let mut queues = self.0.borrow_mut();
        queues.retain(|_, queue| {
            queue.upgrade().is_some_and(|queue| queue.failure.borrow().is_none())
        });
        queues.get(&node).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Rc::new(Queue {
                permits: Semaphore::new(CONCURRENT_DIALS_MAX),
                first_in_line: Mutex::new(()),
                success_count: Cell::new(0),
                failure: RefCell::default(),
            });
            queues.insert(node, Rc::downgrade(&queue));
            queue
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, pending, poll_once};
    use smol::LocalExecutor;

    /// Opens 100 carriers at once to a node that takes `places` handshakes at a time, and fails the
    /// others with `refusal`. Returns how many were opened, and the number of attempts.
    fn hundred(places: usize, refusal: ErrorKind) -> (usize, usize) {
        let dialing = Dialer::default();
        let shaking = Cell::new(0);
        let attempts = Cell::new(0);
        let attempt = async || {
            attempts.update(|count| count + 1);
            let has_place = shaking.get() < places;
            shaking.update(|count| count + usize::from(has_place));
            async_io::Timer::after(Duration::from_millis(2)).await;
            shaking.update(|count| count - usize::from(has_place));
            if has_place { Ok(()) } else { Err(refusal.into()) }
        };
        let executor = LocalExecutor::new();
        let all: Vec<_> =
            (0..100).map(|_| executor.spawn(dialing.open(NodeId(1), &attempt))).collect();
        let opened = all.into_iter().filter_map(|one| block_on(executor.run(one)).ok()).count();
        (opened, attempts.get())
    }

    #[test]
    fn a_newcomer_does_not_take_the_turn_of_one_that_waits() {
        let dialing = Dialer::default();
        let begun = RefCell::new(Vec::new());
        let open = |number: usize| {
            let begun = &begun;
            let mut opening = Box::pin(dialing.open(NodeId(1), async move || {
                begun.borrow_mut().push(number);
                pending::<io::Result<()>>().await
            }));
            block_on(poll_once(&mut opening));
            opening
        };
        let mut with_turn: Vec<_> = (0..CONCURRENT_DIALS_MAX).map(open).collect();
        let waiting = open(CONCURRENT_DIALS_MAX);
        with_turn.pop();
        let _newcomer = open(CONCURRENT_DIALS_MAX + 1);
        block_on(poll_once(waiting));
        assert_eq!(*begun.borrow(), Vec::from_iter(0..=CONCURRENT_DIALS_MAX));
    }

    #[test]
    fn all_carriers_open_unless_the_node_is_out_of_reach() {
        assert_eq!(hundred(8, ErrorKind::ConnectionReset), (100, 100));
        assert_eq!(
            hundred(1, ErrorKind::ConnectionReset).0,
            100,
            "other nodes with the same address have the other places"
        );
        assert_eq!(
            hundred(0, ErrorKind::TimedOut),
            (0, CONCURRENT_DIALS_MAX),
            "the waiting connections must fail with the first ones"
        );
        assert_eq!(hundred(0, ErrorKind::UnexpectedEof).0, 0);
    }
}
