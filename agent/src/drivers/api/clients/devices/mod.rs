//! Lets devices catch up with the cluster's release by themselves.
//!
//! A device runs `upgrade`, which asks the leader for its program, and tries it. A manager runs
//! `stock`, which stores the programs of all architectures. Both get them with `download`.

mod download;
pub(crate) mod enrolment;
pub(crate) mod stock;
pub(crate) mod upgrade;

use async_channel::{Receiver, Sender};
use futures_lite::FutureExt;
use std::time::Duration;

/// Lets other parts of the daemon end the pause of a background job.
pub(crate) struct Wake(Sender<()>, Receiver<()>);

impl Default for Wake {
    fn default() -> Wake {
        let (sender, receiver) = async_channel::bounded(1);
        Wake(sender, receiver)
    }
}

impl Wake {
    pub(crate) fn wake(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.0.try_send(());
    }

    /// Waits for a wake-up, or until `pause` is over.
    pub(crate) async fn wait(&self, pause: Option<Duration>) {
        let timer = async {
            pause.map_or_else(async_io::Timer::never, async_io::Timer::after).await;
        };
        timer.or(async { self.1.recv().await.unwrap_or_default() }).await;
    }
}
