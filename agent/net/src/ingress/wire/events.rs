//! The HTTP proxy's event loop, which waits for sockets and deadlines with epoll(7).
//!
//! It needs fewer system calls than async-io: each socket is registered only once (edge-triggered),
//! and timers need no system call.

use rustix::{
    buffer::spare_capacity,
    event::{
        EventfdFlags, Timespec,
        epoll::{self, CreateFlags, EventData, EventFlags},
        eventfd,
    },
    io::Errno,
    net::{RecvFlags, SendFlags, SocketFlags, acceptfrom_with, recv, send},
};
use slab::Slab;
use std::{
    cell::{Cell, OnceCell, RefCell},
    future::poll_fn,
    io,
    net::SocketAddr,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    pin::pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker, ready},
    time::{Duration, Instant},
};

/// After this many reads in a row, a socket yields to the other sockets.
const READS_PER_YIELD: u8 = 8;
/// Deadlines are checked at most this often, because each check scans all of them.
const DEADLINE_CHECK_MS: u64 = 100;
// A socket counts as empty after a short read, so an end of stream that arrives with the last bytes
// is noticed only through `EPOLLRDHUP`. The crate `polling` does not report that flag, which is why
// this file uses epoll directly.
const READING: EventFlags = EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::ET);
const NEVER: u64 = u64::MAX;
const SLEEP_MS_MAX: u64 = 3_600_000;

#[derive(Default)]
struct Events {
    epoll: OnceCell<OwnedFd>,
    sockets: RefCell<Slab<Rc<Readiness>>>,
    timers: RefCell<Slab<(u64, Waker)>>,
    /// A lower bound for the deadlines of all timers.
    earliest_ms: Cell<u64>,
    now_ms: Cell<u64>,
    /// The async tasks that have yielded, and that run again after the next `epoll_wait`.
    yielded: RefCell<Vec<Waker>>,
}

thread_local!(static EVENTS: Events = Events::default());

/// Returns when the current iteration of the loop began, in milliseconds since the start of
/// [`run`].
pub(crate) fn now_ms() -> u64 {
    EVENTS.with(|events| events.now_ms.get())
}

/// Runs the event loop on this thread until the future completes. Sockets and timers work only
/// inside this loop.
///
/// # Errors
/// epoll(7) fails.
pub(crate) fn run<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let loop_waker = Arc::new(LoopWaker {
        state: AtomicU8::new(AWAKE),
        file: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
    });
    let waker = Waker::from(loop_waker.clone());
    let mut future = pin!(future);
    let started = Instant::now();
    let mut ready_events = Vec::with_capacity(256);
    let mut last_check_ms = 0;

    EVENTS.with(|events| {
        let created = epoll::create(CreateFlags::CLOEXEC)?;
        let epoll = events.epoll.get_or_init(|| created);
        epoll::add(epoll, &loop_waker.file, EventData::new_u64(WAKER_KEY), READING)?;

        loop {
            loop_waker.state.store(AWAKE, SeqCst);
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Ok(result);
            }

            // Check the deadlines when the earliest is due, but at most once per
            // `DEADLINE_CHECK_MS`, because each check scans all of them.
            let next_check_ms = events.earliest_ms.get().max(last_check_ms + DEADLINE_CHECK_MS);
            // Sleep unless work is waiting. `ASLEEP` tells wakers that they must interrupt epoll,
            // and `NOTIFIED` means that a waker was called during the poll above.
            let has_work = !events.yielded.borrow().is_empty()
                || loop_waker.state.swap(ASLEEP, SeqCst) == NOTIFIED;
            let wait_ms = if has_work {
                0
            } else {
                next_check_ms.saturating_sub(events.now_ms.get()).min(SLEEP_MS_MAX)
            };
            let timeout = Timespec::try_from(Duration::from_millis(wait_ms)).ok();
            match epoll::wait(epoll, spare_capacity(&mut ready_events), timeout.as_ref()) {
                Ok(_) | Err(Errno::INTR) => loop_waker.state.store(AWAKE, SeqCst),
                Err(error) => return Err(error.into()),
            }
            events.now_ms.set(started.elapsed().as_millis() as u64);

            // Wake the async tasks whose socket is ready, that have yielded, or whose deadline is
            // due.
            for event in ready_events.drain(..) {
                if let Some(socket) = events.sockets.borrow().get(event.data.u64() as usize) {
                    socket.apply_event(event.flags);
                }
            }
            events.yielded.borrow_mut().drain(..).for_each(Waker::wake);
            if next_check_ms <= events.now_ms.get() {
                last_check_ms = events.now_ms.get();
                events.wake_due_timers(last_check_ms);
            }
        }
    })
}

/// Wakes all async tasks that wait for a deadline, so that they recompute it.
pub(crate) fn wake_all_timers() {
    EVENTS.with(|events| events.wake_due_timers(NEVER));
}

/// Frees the unused slots in the tables of sockets and timers.
pub(crate) fn shrink() {
    EVENTS.with(|events| {
        events.sockets.borrow_mut().shrink_to_fit();
        events.timers.borrow_mut().shrink_to_fit();
    });
}

impl Events {
    /// Wakes the timers that are due at `up_to_ms`, and recomputes `earliest_ms`.
    fn wake_due_timers(&self, up_to_ms: u64) {
        let mut earliest_ms = NEVER;
        for (_, (at_ms, waker)) in self.timers.borrow_mut().iter_mut() {
            if *at_ms <= up_to_ms {
                *at_ms = NEVER;
                waker.wake_by_ref();
            }
            earliest_ms = earliest_ms.min(*at_ms);
        }
        self.earliest_ms.set(earliest_ms);
    }

    fn epoll(&self) -> &OwnedFd {
        self.epoll.get().expect("sockets are made inside `run`")
    }
}

/// The event loop is running, and has not been woken since it last polled its future.
const AWAKE: u8 = 0;
/// A waker has been called, so the future must be polled again.
const NOTIFIED: u8 = 1;
/// The event loop is about to block in epoll, so a waker must write to the eventfd.
const ASLEEP: u8 = 2;
/// The epoll key of the waker's eventfd. No socket has this key.
const WAKER_KEY: u64 = u64::MAX;

/// Wakes the event loop. Only another thread can find the loop asleep: a helper that has hashed a
/// password, or async-io's thread, which watches the connections to the daemon and `discod links`.
struct LoopWaker {
    state: AtomicU8,
    file: OwnedFd,
}

impl Wake for LoopWaker {
    fn wake(self: Arc<LoopWaker>) {
        if self.state.swap(NOTIFIED, SeqCst) == ASLEEP {
            // The eventfd is edge-triggered, so each write wakes epoll, and its counter never has
            // to be read.
            let _ = rustix::io::write(&self.file, &1_u64.to_ne_bytes());
        }
    }
}

/// A timer whose deadline may change with each poll. It belongs to one async task.
#[derive(Default)]
pub(crate) struct DeadlineTimer(Option<usize>);

impl DeadlineTimer {
    /// Returns `Ready` if the deadline `at_ms` has passed. Otherwise schedules a wake-up for it,
    /// which replaces this timer's previous deadline.
    pub(crate) fn poll(&mut self, cx: &Context<'_>, at_ms: u64) -> Poll<()> {
        EVENTS.with(|events| {
            if at_ms <= events.now_ms.get() {
                return Poll::Ready(());
            }
            let mut alarms = events.timers.borrow_mut();
            let key = *self.0.get_or_insert_with(|| alarms.insert((at_ms, cx.waker().clone())));
            alarms[key].0 = at_ms;
            events.earliest_ms.set(events.earliest_ms.get().min(at_ms));
            Poll::Pending
        })
    }
}

impl Drop for DeadlineTimer {
    fn drop(&mut self) {
        if let Some(key) = self.0 {
            let _ = EVENTS.try_with(|events| events.timers.borrow_mut().remove(key));
        }
    }
}

/// Calls `poll` until it is ready, or yields `None` after `ms` milliseconds.
pub(crate) fn poll_with_timeout<T>(
    ms: u64,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> impl Future<Output = Option<T>> {
    let mut alarm = DeadlineTimer::default();
    let at_ms = now_ms().saturating_add(ms);
    poll_fn(move |cx| match poll(cx) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => alarm.poll(cx, at_ms).map(|()| None),
    })
}

pub(crate) async fn pause(ms: u64) {
    poll_with_timeout(ms, |_| Poll::<()>::Pending).await;
}

/// What epoll and the latest system calls have revealed about one socket.
#[derive(Default)]
struct Readiness {
    /// Whether a read would find nothing.
    is_empty: Cell<bool>,
    /// Whether a write would block.
    is_full: Cell<bool>,
    /// Whether the peer has closed its side, or the connection is broken.
    has_ended: Cell<bool>,
    /// Whether the socket is registered for `EPOLLOUT`.
    watches_writability: Cell<bool>,
    /// The number of reads since the socket last had an event or yielded.
    reads: Cell<u8>,
    waker: RefCell<Option<Waker>>,
}

impl Readiness {
    /// Applies an epoll event, and wakes the async task that waits for the socket.
    fn apply_event(&self, flags: EventFlags) {
        let broken = EventFlags::HUP | EventFlags::ERR;
        if flags.intersects(broken | EventFlags::RDHUP) {
            self.has_ended.set(true);
        }
        if flags.intersects(broken | EventFlags::IN) {
            self.is_empty.set(false);
        }
        if flags.intersects(broken | EventFlags::OUT) {
            self.is_full.set(false);
        }
        self.reads.set(0);
        self.waker.borrow().iter().for_each(Waker::wake_by_ref);
    }

    /// Registers the async task for the socket's next event, and returns `Pending`.
    fn wait<T>(&self, cx: &Context<'_>) -> Poll<T> {
        self.waker.borrow_mut().get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        Poll::Pending
    }
}

/// A stream socket, or a non-blocking listening socket. One async task uses it at a time.
pub(crate) struct Socket {
    file: OwnedFd,
    key: usize,
    state: Rc<Readiness>,
}

impl Socket {
    /// Registers the socket with the event loop.
    ///
    /// # Errors
    /// The kernel cannot watch another socket.
    pub(crate) fn new(file: OwnedFd) -> io::Result<Socket> {
        EVENTS.with(|events| {
            // Start as empty: epoll reports data that has already arrived as the first event.
            let state = Rc::new(Readiness { is_empty: Cell::new(true), ..Readiness::default() });
            let mut sockets = events.sockets.borrow_mut();
            epoll::add(
                events.epoll(),
                &file,
                EventData::new_u64(sockets.vacant_key() as u64),
                READING,
            )?;
            Ok(Socket { file, key: sockets.insert(state.clone()), state })
        })
    }

    pub(crate) fn poll_accept(
        &self,
        cx: &Context<'_>,
    ) -> Poll<io::Result<(OwnedFd, Option<SocketAddr>)>> {
        let accepted =
            self.poll_when_readable(cx, || acceptfrom_with(&self.file, SocketFlags::CLOEXEC));
        accepted.map_ok(|(file, from)| (file, from.and_then(|from| from.try_into().ok())))
    }

    /// Reads from the socket. A short read marks the socket as drained, which saves the system call
    /// that would return `EAGAIN`. Once the peer has closed, no further event will come, so the
    /// socket stays readable.
    pub(super) fn poll_read(&self, cx: &Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let (count, _) = ready!(self.poll_when_readable(cx, || recv(
            &self.file,
            &mut *into,
            RecvFlags::DONTWAIT
        )))?;
        self.state.is_empty.set(count > 0 && count < into.len() && !self.state.has_ended.get());
        Poll::Ready(Ok(count))
    }

    /// Shows `decide` the bytes that have arrived, and again whenever more arrive, until it returns
    /// a result. The bytes stay in the socket. Yields `None` if `buffer` is full or the peer has
    /// closed its side before that.
    pub(crate) fn poll_peek<T>(
        &self,
        cx: &Context<'_>,
        buffer: &mut [u8],
        decide: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Poll<io::Result<Option<T>>> {
        let flags = RecvFlags::DONTWAIT | RecvFlags::PEEK;
        let (count, _) =
            ready!(self.poll_when_readable(cx, || recv(&self.file, &mut *buffer, flags)))?;
        let decision = decide(&buffer[..count]);
        if decision.is_some() || count == 0 || count == buffer.len() || self.state.has_ended.get() {
            return Poll::Ready(Ok(decision));
        }
        self.state.is_empty.set(true);
        self.state.wait(cx)
    }

    /// Runs `take`, a read or an accept, once the socket is readable. Yields to other sockets after
    /// `READS_PER_YIELD` calls.
    fn poll_when_readable<T>(
        &self,
        cx: &Context<'_>,
        take: impl FnOnce() -> Result<T, Errno>,
    ) -> Poll<io::Result<T>> {
        if self.state.is_empty.get() {
            return self.state.wait(cx);
        }

        let earlier_reads = self.state.reads.get();
        self.state.reads.set(earlier_reads + 1);
        if earlier_reads == READS_PER_YIELD {
            self.state.reads.set(0);
            EVENTS.with(|events| events.yielded.borrow_mut().push(cx.waker().clone()));
            return Poll::Pending;
        }

        match take() {
            Err(Errno::AGAIN) => {
                self.state.is_empty.set(true);
                self.state.wait(cx)
            }
            taken => Poll::Ready(Ok(taken?)),
        }
    }

    /// Writes as many bytes as the socket accepts, or waits until its send buffer has space.
    pub(super) fn poll_write(&self, cx: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.state.is_full.get() {
            match send(&self.file, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Err(Errno::AGAIN) => self.state.is_full.set(true),
                sent => return Poll::Ready(Ok(sent?)),
            }
        }

        // Ask for `EPOLLOUT` only now. Most sockets never fill up, and a Unix socket would report
        // free space after each read by its peer.
        if !self.state.watches_writability.replace(true) {
            EVENTS.with(|events| {
                epoll::modify(
                    events.epoll(),
                    self,
                    EventData::new_u64(self.key as u64),
                    READING | EventFlags::OUT,
                )
            })?;
        }

        self.state.wait(cx)
    }

    /// Waits until the peer has closed its side, even if its last bytes are still unread.
    pub(crate) fn poll_end(&self, cx: &Context<'_>) -> Poll<()> {
        if self.state.has_ended.get() { Poll::Ready(()) } else { self.state.wait(cx) }
    }

    /// Lets the next read proceed without yielding. With `asks_kernel`, the read happens even if
    /// the socket counts as empty, because an event may be on its way.
    pub(crate) fn prepare_immediate_read(&self, asks_kernel: bool) {
        self.state.is_empty.set(self.state.is_empty.get() && !asks_kernel);
        self.state.reads.set(0);
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = EVENTS.try_with(|events| {
            // Closing alone would not stop the events while another process has the same socket.
            let _ = epoll::delete(events.epoll(), &self.file);
            events.sockets.borrow_mut().remove(self.key)
        });
    }
}
