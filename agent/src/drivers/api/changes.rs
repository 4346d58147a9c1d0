//! Wakes the `Watch` streams when the replicated state changes.

use async_channel::{Receiver, Sender};
use std::sync::{Arc, Mutex};

/// How many `Watch` streams one node serves at once.
pub(crate) const WATCHERS_MAX: usize = 32;

/// The list of watchers. All clones share the same list.
#[derive(Clone, Default)]
pub struct StateWatchers(Arc<Mutex<Vec<Sender<()>>>>);

impl StateWatchers {
    /// Wakes all watchers. Called after each change of the replicated state.
    pub fn notify(&self) {
        self.watchers().retain(|watcher| {
            !watcher.is_closed() && (watcher.try_send(()).is_ok() || watcher.is_full())
        });
    }

    /// Registers a watcher, and returns the channel that signals state changes to it. Dropping the
    /// receiver unregisters it. Returns `None` if there are already `WATCHERS_MAX` watchers.
    pub(crate) fn subscribe(&self) -> Option<Receiver<()>> {
        let mut watchers = self.watchers();
        watchers.retain(|watcher| !watcher.is_closed());
        if watchers.len() >= WATCHERS_MAX {
            return None;
        }
        let (wake, woken) = async_channel::bounded(1);
        watchers.push(wake);
        Some(woken)
    }

    fn watchers(&self) -> std::sync::MutexGuard<'_, Vec<Sender<()>>> {
        self.0.lock().expect("no code that holds this lock can panic")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_watchers_is_limited_until_some_leave() {
        let changes = StateWatchers::default();
        let mut watching: Vec<_> =
            (0..WATCHERS_MAX).map(|_| changes.subscribe().expect("the list has space")).collect();
        assert!(changes.subscribe().is_none());
        watching.pop();
        assert!(changes.subscribe().is_some());
    }

    #[test]
    fn changes_in_a_row_wake_a_watcher_once() {
        let changes = StateWatchers::default();
        let woken = changes.subscribe().expect("the list has space");
        changes.notify();
        changes.notify();
        assert!(woken.try_recv().is_ok());
        assert!(woken.try_recv().is_err());
        changes.notify();
        assert!(woken.try_recv().is_ok(), "a slow watcher should stay in the list");
    }
}
