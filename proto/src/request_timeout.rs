//! A timer for the time limit of a request, which is cheap if the request finishes quickly.
//!
//! Registering an `async_io::Timer` wakes the reactor's thread, which then makes several system
//! calls. A server answers almost all requests within milliseconds, so that work would be wasted.
//! Its requests therefore wait for one shared timer first, and only those that outlast that timer
//! get their own. Clients send too few requests to need this.

use async_io::Timer;
use smol::channel::{Receiver, Sender, bounded};
use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Wake, Waker},
    time::{Duration, Instant},
};

/// How long the shared timer runs.
const SHARED_DURATION: Duration = Duration::from_secs(1);

/// The newest shared timer. It is kept here because dropping a timer cancels it.
static SHARED: Mutex<Option<SharedTimer>> = Mutex::new(None);

/// Returns a future that completes `limit` after this call. A limit such as `Duration::MAX`, which
/// the clock cannot represent, never expires.
pub fn request_timeout(limit: Duration) -> impl Future<Output = ()> + Send {
    let deadline = Instant::now().checked_add(limit);
    async move {
        let Some(deadline) = deadline else { return std::future::pending().await };
        // Use the shared timer only if it is certain to expire before the deadline.
        if deadline > Instant::now() + SHARED_DURATION {
            let _ = join_shared_timer().recv().await;
        }
        Timer::at(deadline).await;
    }
}

/// Returns a channel that closes when the shared timer expires. Starts that timer if it is not
/// running.
fn join_shared_timer() -> Receiver<()> {
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    shared.take_if(|timer| timer.expired.is_closed());
    shared.get_or_insert_with(SharedTimer::start).expired.clone()
}

/// A timer for which many tasks can wait. A plain `Timer` wakes only the task that polled it last.
struct SharedTimer {
    _timer: Timer,
    /// Closes when the timer expires. It carries no messages.
    expired: Receiver<()>,
}

impl SharedTimer {
    fn start() -> SharedTimer {
        let (sender, expired) = bounded(1);
        let waker = Waker::from(Arc::new(CloseChannel(sender)));
        let mut timer = Timer::after(SHARED_DURATION);
        // The first poll registers the timer, so that the reactor calls `waker` when it expires.
        if Pin::new(&mut timer).poll(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
        SharedTimer { _timer: timer, expired }
    }
}

/// A waker that closes a channel, and thereby wakes all tasks that wait on that channel.
struct CloseChannel(Sender<()>);

impl Wake for CloseChannel {
    fn wake(self: Arc<Self>) {
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::with_timeout;
    use futures_lite::future::poll_once;

    #[test]
    fn each_timeout_expires_at_its_own_deadline_although_another_was_cancelled() {
        let executor = smol::Executor::new();
        // This request starts the shared timer, and then finishes.
        assert!(smol::block_on(poll_once(request_timeout(Duration::from_secs(60)))).is_none());
        let first_timer = join_shared_timer();

        let began = Instant::now();
        let tasks = [2_500, 1_500, 1_200, 10].map(Duration::from_millis).map(|limit| {
            executor.spawn(async move {
                request_timeout(limit).await;
                assert!(began.elapsed() >= limit, "{limit:?} expired after {:?}", began.elapsed());
            })
        });
        let all_expired = async {
            for task in tasks {
                task.await;
            }
        };
        smol::block_on(executor.run(with_timeout(Duration::from_secs(60), all_expired)))
            .expect("all timeouts expire");

        assert!(first_timer.is_closed());
        assert!(!join_shared_timer().same_channel(&first_timer), "an expired timer is replaced");
    }

    #[test]
    fn a_timeout_of_zero_expires_at_once_and_an_endless_one_does_not() {
        let _running = join_shared_timer();
        assert!(smol::block_on(poll_once(request_timeout(Duration::ZERO))).is_some());
        assert!(smol::block_on(poll_once(request_timeout(Duration::MAX))).is_none());
    }
}
