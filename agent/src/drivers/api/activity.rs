//! Signals that work was done, so that the daemon can afterwards return memory to the kernel.

use async_channel::{Receiver, Sender};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// What caused the work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActivityKind {
    /// Work caused by a request. More requests are likely to follow.
    ClientRequest,
    /// Occasional work that the node does on its own, for example applying a change or reading a
    /// response from the provider.
    Routine,
}

/// A channel that signals that work was done. All clones use the same channel.
#[derive(Clone)]
pub struct Activity {
    note: Sender<()>,
    noted: Receiver<()>,
    /// Whether a `ClientRequest` was noted since `wait` last returned.
    asked: Arc<AtomicBool>,
}

impl Default for Activity {
    fn default() -> Activity {
        let (note, noted) = async_channel::bounded(1);
        Activity { note, noted, asked: Arc::default() }
    }
}

impl Activity {
    /// Reports work that may have allocated memory.
    pub fn note(&self, work: ActivityKind) {
        if work == ActivityKind::ClientRequest {
            self.asked.store(true, Ordering::Release);
        }
        // If the channel is full, a signal is waiting already.
        let _ = self.note.try_send(());
    }

    /// Waits for the next signal. Signals since the last call are combined: the result is `ClientRequest`
    /// if any of them was `ClientRequest`.
    pub async fn wait(&self) -> ActivityKind {
        self.noted.recv().await.expect("`self` also holds the sender");
        if self.asked.swap(false, Ordering::Acquire) {
            ActivityKind::ClientRequest
        } else {
            ActivityKind::Routine
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_for_a_request_takes_precedence_over_routine_work() {
        let activity = Activity::default();
        activity.note(ActivityKind::Routine);
        activity.note(ActivityKind::ClientRequest);
        activity.note(ActivityKind::Routine);
        assert_eq!(smol::block_on(activity.wait()), ActivityKind::ClientRequest);
        activity.note(ActivityKind::Routine);
        assert_eq!(smol::block_on(activity.wait()), ActivityKind::Routine);
    }
}
