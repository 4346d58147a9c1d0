//! The daemon's side of its exchange with `discod links` about sleep (`model::services::sleep`).

use super::{Links, messages::Message};
use crate::lifecycle::ProcessSetup;
use async_channel::{Receiver, Sender};
use disco_model::services::{
    runner::ResidentProcess,
    sleep::{SleepStatus, WakeDemand},
    task::TaskNumber,
};
use disco_os::frame;
use futures_lite::FutureExt;
use smol::{Async, Task};
use std::{
    io::{self, ErrorKind},
    os::unix::net::UnixStream,
    time::Duration,
};

/// The limits of the pause before the next connection.
const AGAIN_MIN: Duration = Duration::from_millis(20);
const AGAIN_MAX: Duration = Duration::from_secs(1);

/// Exists only while the node has tasks with `sleep`.
pub struct SleepHandle {
    supplies: Sender<SleepStatus>,
    _talking: Task<()>,
}

impl SleepHandle {
    /// Sends the tasks' current sleep states to `discod links`, replacing any unsent update.
    pub fn tell(&self, supply: SleepStatus) {
        // The receiver lives as long as `self`.
        let _ = self.supplies.force_send(supply);
    }
}

impl Links {
    /// Starts exchanging sleep states with `discod links`, and calls `report` with each demand.
    /// Reconnects as needed until the handle is dropped.
    pub fn talk_about_sleep(
        &self,
        report: impl Fn(WakeDemand) + Send + Sync + 'static,
    ) -> SleepHandle {
        let (supplies, newer) = async_channel::bounded(1);
        let place = self.keeper.place.clone();
        let talking = async move {
            let mut supply = newer.recv().await.unwrap_or_default();
            let mut pause = AGAIN_MIN;
            loop {
                let mut has_heard = false;
                let hear = |demand| {
                    has_heard = true;
                    report(demand);
                };
                // The process may be starting or being replaced. Its keeper reports lasting
                // trouble.
                let _ = talk(&place, &mut supply, &newer, hear).await;
                if has_heard {
                    // The next process does not know which tasks this one has named as idle.
                    report(WakeDemand::default());
                }

                pause = if has_heard { AGAIN_MIN } else { (pause * 2).min(AGAIN_MAX) };
                async_io::Timer::after(pause).await;
            }
        };
        SleepHandle { supplies, _talking: self.spawner.0.spawn(talking) }
    }

    /// Wakes a task of this node, and keeps it awake until the result is dropped. Returns `None` if
    /// the task never sleeps.
    ///
    /// # Errors
    /// Why the task does not wake, as a message for the user.
    pub async fn keep_awake(&self, task: TaskNumber) -> io::Result<Option<Async<UnixStream>>> {
        if !self.keeper.table().is_some_and(|table| table.sleepers.contains_key(&task)) {
            return Ok(None);
        }

        let stream = self.keeper.place.connect(ResidentProcess::Links).await?;
        frame::send(&mut &stream, &Message::Errand(task)).await?;
        let failure: Option<String> =
            frame::receive(&mut &stream).await?.ok_or(ErrorKind::UnexpectedEof)?;
        failure.map_or(Ok(Some(stream)), |why| Err(io::Error::other(why)))
    }
}

/// Runs one connection to `discod links`: sends each sleep status, and reports each demand.
async fn talk(
    place: &ProcessSetup,
    supply: &mut SleepStatus,
    newer: &Receiver<SleepStatus>,
    mut report: impl FnMut(WakeDemand),
) -> io::Result<()> {
    let stream = place.connect(ResidentProcess::Links).await?;
    frame::send(&mut &stream, &Message::Sleep).await?;
    if let Ok(newer) = newer.try_recv() {
        *supply = newer;
    }

    let tell = async {
        loop {
            frame::send(&mut &stream, &*supply).await?;
            *supply = newer.recv().await.map_err(io::Error::other)?;
        }
    };
    let hear = async {
        while let Some(demand) = frame::receive(&mut &stream).await? {
            report(demand);
        }
        Ok(())
    };
    hear.or(tell).await
}
