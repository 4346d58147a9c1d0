//! Lets a new `discod links` process (the successor) take over the listening sockets of the old one
//! (its predecessor) during an upgrade. The daemon directs this, in `crate::renewal`.

use rustix::net::{SocketType, getsockname, sockopt};
use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    os::fd::{AsFd, OwnedFd},
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

/// How long a successor tries to open all ports before it takes over with some still missing. A
/// task may not have started yet, for example.
const OPEN_PORTS_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after it becomes ready, a successor still counts as taking over. Nodes behind NAT
/// must connect to it before it can reach them, and may still be connected only to its predecessor.
pub(super) const TAKEOVER_GRACE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct ProcessHandOver {
    /// `None` unless this process is a successor. Until it is ready, the time at which the takeover
    /// began. Afterwards, the time at which it became ready.
    since: Cell<Option<Instant>>,
    is_ready: Cell<bool>,
    /// The predecessor's listening sockets that this process has not used yet.
    inherited: RefCell<Vec<OwnedFd>>,
    /// This process's listening sockets, for its own successor.
    open: RefCell<Vec<Weak<dyn AsFd>>>,
}

impl ProcessHandOver {
    /// Marks this process as a successor that is not ready yet.
    pub(super) fn begin(&self) {
        self.since.set(Some(Instant::now()));
        self.is_ready.set(false);
    }

    pub(super) fn inherit(&self, listener: OwnedFd) {
        self.inherited.borrow_mut().push(listener);
    }

    /// Takes the inherited socket with this address and type, if there is one.
    pub(crate) fn take_inherited(&self, address: SocketAddr, kind: SocketType) -> Option<OwnedFd> {
        let fits = |socket: &mut OwnedFd| {
            getsockname(&socket) == Ok(address.into()) && sockopt::socket_type(&socket) == Ok(kind)
        };
        self.inherited.borrow_mut().extract_if(.., fits).next()
    }

    /// Marks this process as ready after it has applied a table, so that the daemon can retire the
    /// process that it replaces. If some ports or the container network are not set up yet
    /// (`is_incomplete`), a replacing process stays unready for up to `OPEN_PORTS_TIMEOUT`.
    pub(crate) fn mark_table_applied(&self, is_incomplete: bool) {
        if self.is_ready() {
            return;
        }
        if let Some(takeover_start) = self.since.get() {
            if is_incomplete && takeover_start.elapsed() < OPEN_PORTS_TIMEOUT {
                return;
            }
            self.since.set(Some(Instant::now()));
        }
        self.is_ready.set(true);
        // Close the unused inherited sockets, or connections would wait at them for ever.
        self.inherited.take();
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_ready.get()
    }

    /// Returns whether a predecessor is still serving beside this process, or was a moment ago.
    pub(super) fn is_taking_over(&self) -> bool {
        self.since
            .get()
            .is_some_and(|since| !self.is_ready() || since.elapsed() < TAKEOVER_GRACE_PERIOD)
    }

    /// Records a listening socket, so that it can be passed to a successor, and returns it in an
    /// `Rc`. The record does not keep the socket open.
    pub(super) fn register_listener<S: AsFd + 'static>(&self, listener: S) -> Rc<S> {
        let listener = Rc::new(listener);
        let mut open = self.open.borrow_mut();
        // Remove closed sockets only before the list grows, because a range has a thousand ports.
        if open.len() == open.capacity() {
            open.retain(|socket| socket.strong_count() > 0);
        }
        open.push(Rc::<S>::downgrade(&listener));
        listener
    }

    pub(super) fn listeners(&self) -> Vec<Rc<dyn AsFd>> {
        self.open.borrow().iter().filter_map(Weak::upgrade).collect()
    }
}
