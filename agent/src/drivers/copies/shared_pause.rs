//! Keeps the backups of several volumes together, so that they capture one moment of their service.
//!
//! Each volume has its own backup process. The processes take turns to store most of their data,
//! and then *meet* several times: each waits until all have reached the same step. The leader hosts
//! these meetings, because only it knows of a backup that has failed before its process began.

use async_channel::{Receiver, Sender};
use disco_copies::PAUSE_MEETINGS;
use smol::lock::{Mutex, MutexGuardArc};
use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

/// One backup's part in a pause. When it is dropped, the other backups stop waiting for it.
pub struct SharedPause {
    /// A channel for each meeting that is still to come. Nothing is ever sent: a meeting is complete
    /// when every backup has dropped its sender.
    meetings: Vec<(Sender<()>, Receiver<()>)>,
    turns: Arc<Mutex<()>>,
    turn: Option<MutexGuardArc<()>>,
    began: Instant,
    paused_at: Arc<OnceLock<Instant>>,
}

impl SharedPause {
    /// Returns a part for each of `count` backups.
    pub fn among(count: usize) -> Vec<SharedPause> {
        let meetings = Vec::from_iter((0..PAUSE_MEETINGS).map(|_| async_channel::bounded(1)));
        let (turns, paused_at, began) = (Arc::default(), Arc::default(), Instant::now());
        let part = |_| SharedPause {
            meetings: meetings.clone(),
            turns: Arc::clone(&turns),
            turn: None,
            began,
            paused_at: Arc::clone(&paused_at),
        };
        (0..count).map(part).collect()
    }

    /// Waits for this backup's turn, which lasts until its first meeting. So the `backup.before`
    /// commands of two volumes never run at once.
    pub(crate) async fn take_turn(&mut self) {
        self.turn = Some(self.turns.lock_arc().await);
    }

    /// Waits until each of the other backups has come to its next meeting, or has ended.
    pub(crate) async fn meet(&mut self) {
        self.turn = None;
        let Some((sender, receiver)) = self.meetings.pop() else { return };
        drop(sender);
        let _ = receiver.recv().await;
        if self.meetings.is_empty() {
            self.paused_at.get_or_init(Instant::now);
        }
    }

    /// Returns how long after the start all backups had paused their services, or `None` if this
    /// backup was not among them.
    pub(crate) fn paused_after(&self) -> Option<Duration> {
        let paused_at = self.paused_at.get().filter(|_| self.meetings.is_empty())?;
        Some(paused_at.duration_since(self.began))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once, zip};
    use std::pin::pin;

    #[test]
    fn backups_take_turns_and_wait_for_each_other_but_not_for_one_that_has_failed() {
        let mut parts = SharedPause::among(3).into_iter();
        let [mut log, mut rows, failing] = [(); 3].map(|()| parts.next().expect("there are three"));
        block_on(async {
            log.take_turn().await;
            assert!(poll_once(rows.take_turn()).await.is_none());
            {
                let mut waiting = pin!(log.meet());
                assert!(poll_once(&mut waiting).await.is_none());
                rows.take_turn().await;
                let mut both = pin!(zip(waiting, rows.meet()));
                assert!(poll_once(&mut both).await.is_none());
                drop(failing);
                both.await;
            }
            for _ in 1..PAUSE_MEETINGS {
                assert_eq!(log.paused_after(), None);
                zip(log.meet(), rows.meet()).await;
            }
        });
        assert!(log.paused_after().is_some());
        assert_eq!(log.paused_after(), rows.paused_after());
    }
}
