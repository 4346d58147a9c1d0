//! The messages to the supervisor, the runner's main loop. They come from the daemon's connection
//! and from the runner's own async tasks.

use super::{
    cgroups::groups::Cgroups, record::TaskFile, renewal::UpgradeRequest,
    setup::context::RunnerContext, task_logs::packets::LostOutput, tasks::exec::ExecTarget,
};
use async_channel::{Receiver, Sender};
use disco_model::{
    base::cow_arc::CowArc,
    services::{
        container::ImageConfig,
        runner::{NodeInfo, Reply},
        task::{TaskCall, TaskEvent, TaskNumber},
    },
};
use disco_os::syscall;
use futures_lite::FutureExt;
use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

pub(crate) enum Message {
    /// A daemon has connected. It replaces the daemon that was connected before.
    DaemonConnected {
        connection: u64,
        node: NodeInfo,
        replies: Sender<Reply>,
    },
    Call {
        connection: u64,
        id: u64,
        call: TaskCall,
        image: Option<Box<ImageConfig>>,
    },
    /// The setup that this call has begun must give up its permit, if it is still in progress.
    PermitExpired {
        call: u64,
    },
    DaemonDisconnected {
        connection: u64,
    },
    /// A job has begun, such as unpacking an image layer or working on a volume. The runner must
    /// not exit or replace its binary meanwhile. `JobEnded` follows.
    JobStarted,
    /// The job that `JobStarted`, `Exec` or `Files` has announced is over.
    JobEnded,
    /// Asks the runner to replace itself with another version of `discod`.
    UpgradeRequested(UpgradeRequest),
    /// Whether the node's files take more than its share, as counted for the daemon on this
    /// connection.
    DiskUsageMeasured {
        connection: u64,
        is_full: bool,
    },
    /// Sent some seconds after `UpgradeRequested`.
    UpgradeTimedOut,
    /// The build of a container has ended. Either its program is now running, or `built` has the event
    /// that says why not. `call`: the id of the daemon's call that started the container.
    SetupFinished {
        number: TaskNumber,
        call: u64,
        built: Result<(), TaskEvent>,
    },
    ListWrittenMounts {
        answer: Sender<Vec<crate::storage::disk_report::WritableMounts>>,
    },
    /// Asks for the record of one task. The answer is `None` if the task does not run.
    FindRunningTask {
        task: TaskNumber,
        answer: Sender<Option<TaskFile>>,
    },
    /// Asks for the records of the running tasks (`RunningTask::record`).
    ListRunningTasks {
        answer: Sender<Vec<CowArc<TaskFile>>>,
    },
    /// Pauses or resumes the tasks that use this volume, so that it can be copied. The answer is
    /// whether all of the tasks were paused.
    PauseForBackup {
        volume: u64,
        on: bool,
        answer: Sender<bool>,
    },
    /// Asks for the control groups of this node.
    Cgroups(Sender<Option<Arc<Cgroups>>>),
    /// Asks for the folders that belong to Disco itself.
    OwnFolders(Sender<Vec<PathBuf>>),
    /// Asks for access to this task, to run a program in it or to connect to it. `JobEnded` must
    /// follow, even if the answer is an error.
    Exec {
        task: TaskNumber,
        answer: Sender<Result<ExecTarget, String>>,
    },
    /// Asks for what `disco cp` needs, and whether this task's program runs. `JobEnded` follows.
    Files {
        task: Option<TaskNumber>,
        answer: Sender<(RunnerContext, bool)>,
    },
    /// This `disco run` task must end, because its program has ended. If `if_unused` is set, the
    /// task must end only if no program was ever requested in it.
    KillRunTask {
        task: TaskNumber,
        if_unused: bool,
    },
    /// All processes of this task have ended.
    TaskEnded(TaskNumber, TaskEvent),
    /// The TCP ports on which this task listens in its own network.
    Listening(TaskNumber, Vec<u16>),
    /// This task's shared file with this path differs from its upload.
    FileWritten(TaskNumber, String),
    /// This task has written to a new volume.
    VolumeWritten(TaskNumber),
    /// It is time to check again how far this task's first import has come.
    ImportPollDue(TaskNumber),
    ShutDown(Shutdown),
    /// Like `TaskEnded`, but a shutdown of the machine may have caused the exit.
    TaskEndedMaybeByShutdown(TaskNumber, TaskEvent),
    /// The links of this task are open.
    LinksOpened(TaskNumber),
    /// The switch and the name server know these tasks of this node.
    NetworkReady(BTreeSet<TaskNumber>),
    /// A `discod links` has ceased to use the switch.
    SwitchReleased,
    /// Sent a few seconds after a container or a `discod links` has left the switch.
    RemoveSwitchIfUnused,
    /// The result of a health check of this task: the reason for a failure, or `None` if the check
    /// passed.
    HealthChecked(TaskNumber, Option<String>),
    /// An event about this task that only the daemon needs.
    ForDaemon(TaskNumber, TaskEvent),
    /// How much of this task's output is missing from its log, in total.
    OutputLost(TaskNumber, LostOutput),
    /// Sent a few seconds after the runner became idle. If the number of starts has changed since,
    /// the runner has had new work and ignores the message.
    Idle {
        starts: u64,
    },
}

/// Why the supervisor has stopped its work.
pub(crate) enum StopCause {
    /// The runner is not needed any more.
    Idle,
    /// The runner must replace itself with another version of `discod`. At this point, no task is
    /// being started, and no program runs in the environment of a task. If the other version cannot
    /// be executed, the supervisor can continue.
    Upgrade(UpgradeRequest),
}

/// Waits for the next message, and returns `None` if the channel is closed. If no message arrives
/// for a moment, the runner is idle, so this returns its unused memory to the kernel.
pub(crate) async fn next(messages: &Receiver<Message>) -> Option<Message> {
    let receive = async { Some(messages.recv().await) };
    let timeout = async {
        async_io::Timer::after(syscall::CODE_KEPT).await;
        None
    };
    if let Some(received) = receive.or(timeout).await {
        return received.ok();
    }
    syscall::give_back_memory();
    messages.recv().await.ok()
}

/// How far the machine's shutdown has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shutdown {
    /// No task starts any more.
    Noticed,
    /// The runner ends its tasks, and then itself.
    Stopping,
}
