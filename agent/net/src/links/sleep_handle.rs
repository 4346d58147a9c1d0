//! The daemon's side of scale to zero, which stops idle tasks and wakes them for the next
//! connection. The proxy process `discod links` sees the connections, so it tells the daemon which
//! tasks to stop and to wake.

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

/// The shortest and the longest pause before reconnecting to `discod links`.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Sends the tasks' sleep states to `discod links`. Dropping it ends the exchange. It exists only
/// while the node has tasks with the `sleep` option.
pub struct SleepHandle {
    status_sender: Sender<SleepStatus>,
    _talking: Task<()>,
}

impl SleepHandle {
    /// Sends the tasks' current sleep states to `discod links`, replacing any unsent update.
    pub fn tell(&self, status: SleepStatus) {
        // The receiver lives as long as `self`.
        let _ = self.status_sender.force_send(status);
    }
}

impl Links {
    /// Starts the daemon's scale-to-zero exchange with `discod links`, and reconnects as needed
    /// until the returned handle is dropped.
    ///
    /// The daemon sends the tasks' sleep states through the handle. `report` is called with each
    /// `WakeDemand` of the proxy, which lists both the tasks to wake and the idle tasks to stop.
    pub fn talk_about_sleep(
        &self,
        report: impl Fn(WakeDemand) + Send + Sync + 'static,
    ) -> SleepHandle {
        let (status_sender, status_receiver) = async_channel::bounded(1);
        let setup = self.supervisor.setup.clone();
        let talking = async move {
            let mut status = status_receiver.recv().await.unwrap_or_default();
            let mut pause = RETRY_DELAY_MIN;
            loop {
                let mut got_demand = false;
                let on_demand = |demand| {
                    got_demand = true;
                    report(demand);
                };

                // The process may be starting or being replaced. Its supervisor reports lasting
                // errors.
                let _ =
                    exchange_sleep_messages(&setup, &mut status, &status_receiver, on_demand).await;
                if got_demand {
                    // The connection has ended, so withdraw the last demand. Otherwise the daemon
                    // might stop a task as idle while the next proxy process is sending it
                    // connections.
                    report(WakeDemand::default());
                }

                pause = if got_demand { RETRY_DELAY_MIN } else { (pause * 2).min(RETRY_DELAY_MAX) };
                async_io::Timer::after(pause).await;
            }
        };
        SleepHandle { status_sender, _talking: self.spawner.0.spawn(talking) }
    }

    /// Wakes a task of this node, and keeps it awake until the result is dropped. Returns `None` if
    /// the task never sleeps.
    ///
    /// # Errors
    /// Why the task does not wake, as a message for the user.
    pub async fn keep_awake(&self, task: TaskNumber) -> io::Result<Option<Async<UnixStream>>> {
        if !self.supervisor.table().is_some_and(|table| table.sleepable_tasks.contains_key(&task)) {
            return Ok(None);
        }

        let stream = self.supervisor.setup.connect(ResidentProcess::Links).await?;
        frame::send(&mut &stream, &Message::KeepAwake(task)).await?;
        let failure: Option<String> =
            frame::receive(&mut &stream).await?.ok_or(ErrorKind::UnexpectedEof)?;
        failure.map_or(Ok(Some(stream)), |reason| Err(io::Error::other(reason)))
    }
}

/// Runs one connection to `discod links`: sends the tasks' sleep `status` and each update of it,
/// and passes each demand (the tasks to stop and to wake) to `report`. `status` always holds the
/// newest value, so that the next connection can send it again.
async fn exchange_sleep_messages(
    setup: &ProcessSetup,
    status: &mut SleepStatus,
    status_receiver: &Receiver<SleepStatus>,
    mut report: impl FnMut(WakeDemand),
) -> io::Result<()> {
    let stream = setup.connect(ResidentProcess::Links).await?;
    frame::send(&mut &stream, &Message::Sleep).await?;
    if let Ok(newer_status) = status_receiver.try_recv() {
        *status = newer_status;
    }

    let send_states = async {
        loop {
            frame::send(&mut &stream, &*status).await?;
            *status = status_receiver.recv().await.map_err(io::Error::other)?;
        }
    };
    let receive_demands = async {
        while let Some(demand) = frame::receive(&mut &stream).await? {
            report(demand);
        }
        Ok(())
    };
    receive_demands.or(send_states).await
}
