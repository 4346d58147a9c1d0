//! Runs in the daemon, and watches the HTTP reverse proxy `discod ingress`. Notices when that
//! process crashes, refuses clients, or finds a failing site (one that fails nearly all requests).

use super::messages::Message;
use crate::lifecycle::ProcessSetup;
use async_channel::{Receiver, Sender};
use disco_model::{
    network::ingress::{VisitorLoad, VisitorProblem},
    services::runner::ResidentProcess,
    trouble::NodeTrouble,
};
use disco_os::frame;
use futures_lite::FutureExt;
use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// How long a restart stays in the report, so that the leader learns of it.
const RESTART_REPORT_DURATION: Duration = Duration::from_secs(60);

pub(super) struct IngressWatch {
    /// Whether the process has routes, and so no reason to exit.
    is_serving: AtomicBool,
    table_sent: (Sender<()>, Receiver<()>),
    restarts: (Sender<()>, Receiver<()>),
}

impl Default for IngressWatch {
    fn default() -> IngressWatch {
        IngressWatch {
            is_serving: AtomicBool::new(false),
            table_sent: async_channel::bounded(1),
            restarts: async_channel::bounded(1),
        }
    }
}

impl IngressWatch {
    /// Records whether the process has routes. If it has, wakes `subscribe_to_load`.
    pub(super) fn set_serving(&self, is_serving: bool) {
        self.is_serving.store(is_serving, Relaxed);
        if is_serving {
            let _ = self.table_sent.0.try_send(());
        }
    }

    /// Notes that the process was started. If it should have been running, reports a crash.
    pub(super) fn handle_start(&self) {
        if self.is_serving.swap(false, Relaxed) {
            log::error!("`discod ingress` has died, and was started again");
            let _ = self.restarts.0.try_send(());
        }
    }

    /// Reports the ingress's troubles whenever they change: a recent crash, and those that the
    /// process reports with its load. Never returns.
    pub(super) async fn run(&self, setup: &ProcessSetup, report: impl Fn(Vec<NodeTrouble>)) {
        // The two lists are updated separately, and reported together.
        const RESTARTS: usize = 0;
        const LOAD: usize = 1;
        let lists = Mutex::new([Vec::new(), Vec::new()]);
        let set = |index: usize, list: Vec<NodeTrouble>| {
            let mut lists = lists.lock().unwrap_or_else(PoisonError::into_inner);
            if lists[index] != list {
                lists[index] = list;
                report(lists.concat());
            }
        };

        // `self.restarts` is a channel that gets a message when the process had to be restarted.
        let (_, restart_events) = &self.restarts;
        let restarts = async {
            while restart_events.recv().await.is_ok() {
                set(RESTARTS, vec![NodeTrouble::Visitors(VisitorProblem::Restart)]);
                async_io::Timer::after(RESTART_REPORT_DURATION).await;
                // The report has also covered any further restart during the wait.
                let _ = restart_events.try_recv();
                set(RESTARTS, Vec::new());
            }
        };

        let loads = self.subscribe_to_load(setup, |load| set(LOAD, load.troubles()));
        restarts.or(loads).await;
    }

    /// Subscribes to the load of each new process, and reports each change. Reports an empty load
    /// when the process is gone.
    async fn subscribe_to_load(&self, setup: &ProcessSetup, mut report: impl FnMut(VisitorLoad)) {
        while self.table_sent.1.recv().await.is_ok() {
            let Ok(stream) = setup.connect(ResidentProcess::Ingress).await else { continue };
            // The process closes the connection when it exits or retires, or if it is too old to
            // know this message.
            let _ = frame::send(&mut &stream, &Message::Load { follow: true }).await;
            while let Ok(Some(load)) = frame::receive(&mut &stream).await {
                report(load);
            }
            report(VisitorLoad::default());
        }
    }
}
