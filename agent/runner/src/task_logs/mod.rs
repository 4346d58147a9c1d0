//! The logs of this node's tasks: one folder for each task, `<number>.<service>`, with the files
//! `log` and `times`.
//!
//! The mover (a child process of the runner) writes the logs. The daemon reads them. A task's log
//! remains after the cluster has forgotten the task. Of the logs of forgotten tasks, the daemon
//! keeps the newest few and deletes the others.

pub(super) mod alarm;
pub(super) mod compat;
pub mod file;
pub mod lines;
pub(super) mod output;
pub(super) mod packets;
pub(super) mod pipe;
pub mod writer;

use disco_model::{
    base::limits,
    services::task::{TaskNumber, TaskOrder},
};
use disco_os::helpers;
use smol::lock::{Semaphore, SemaphoreGuardArc};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, ErrorKind},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

/// In file names, this character stands for the `/` in a full service name such as `blog/web`. No
/// service name contains this character.
const SLASH: char = ':';
/// The pause between two checks for new lines while following a log: its initial value, and its
/// maximum when no lines arrive.
const LOOK_FIRST: Duration = Duration::from_millis(50);
const LOOK_MAX: Duration = Duration::from_millis(400);

/// The name of the folder with a task's log.
pub fn folder_name(order: &TaskOrder) -> String {
    format!("{}.{}", order.number.0, order.service.replace('/', &SLASH.to_string()))
}

/// A task's log on the disk. The cluster may have forgotten the task itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptLog {
    pub number: TaskNumber,
    pub service: String,
    pub folder: PathBuf,
}

/// The folder with all logs.
pub struct Logs {
    folder: PathBuf,
    /// Limits how many readers follow logs at the same time.
    followers: Arc<Semaphore>,
    /// Only one piece of work on the log files runs at a time: work that hangs on a bad disk must
    /// not occupy all helper threads.
    turn: Arc<Semaphore>,
}

impl Logs {
    pub fn new(folder: PathBuf) -> Arc<Logs> {
        let followers = Arc::new(Semaphore::new(limits::LOG_STREAMS_MAX));
        Arc::new(Logs { folder, followers, turn: Arc::new(Semaphore::new(1)) })
    }

    /// Runs `work`, which accesses the log files, on a helper thread. Only one such piece of work
    /// runs at a time.
    pub async fn on_disk<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let turn = self.turn.acquire_arc().await;
        helpers::unblock(move || {
            // Move the permit into the closure, because the caller's future may be dropped before
            // the work is done.
            let _turn = turn;
            work()
        })
        .await
    }

    /// Registers a reader that follows logs. Returns `None` if there are already
    /// `limits::LOG_STREAMS_MAX` such readers.
    pub fn follow(&self) -> Option<Follower> {
        self.followers.try_acquire_arc().map(|place| Follower { _place: place, pause: LOOK_FIRST })
    }

    /// All logs except those of the tasks in `known`, oldest task first.
    ///
    /// # Errors
    /// The folder cannot be listed.
    pub fn list(&self, known: &BTreeSet<TaskNumber>) -> io::Result<Vec<KeptLog>> {
        let entries = match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut logs = Vec::new();
        for entry in entries {
            let folder = entry?.path();
            let name = folder
                .file_name()
                .map(|name| name.to_string_lossy().into_owned())
                .unwrap_or_default();
            if let Some((number, service)) = name.split_once('.')
                && let Ok(number) = number.parse().map(TaskNumber)
                && !known.contains(&number)
            {
                logs.push(KeptLog { number, service: service.replace(SLASH, "/"), folder });
            }
        }
        logs.sort_by_key(|log| log.number);
        Ok(logs)
    }

    /// Deletes the logs of forgotten tasks, except the newest few. `known` lists the tasks that the
    /// cluster still knows.
    ///
    /// # Errors
    /// The folder cannot be listed, or a log cannot be deleted.
    pub fn prune(&self, known: &BTreeSet<TaskNumber>) -> io::Result<()> {
        let forgotten = self.list(known)?;
        for old in forgotten.iter().take(forgotten.len().saturating_sub(limits::TASK_LOGS_KEPT)) {
            fs::remove_dir_all(&old.folder)?;
        }
        Ok(())
    }
}

/// A reader that waits for new lines. Dropping this value lets another reader follow logs.
pub struct Follower {
    _place: SemaphoreGuardArc,
    pause: Duration,
}

impl Follower {
    /// Waits before the next check for new lines. The pause is short if the last check found lines,
    /// and otherwise doubles up to `LOOK_MAX`.
    pub async fn wait(&mut self, found_some: bool) {
        self.pause = if found_some { LOOK_FIRST } else { (self.pause * 2).min(LOOK_MAX) };
        async_io::Timer::after(self.pause).await;
    }
}
