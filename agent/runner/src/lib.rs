//! The runner: one small process per node that starts, stops and reaps all tasks (replicas of
//! services). Disco's daemon sends it requests over a Unix socket. This file sets the runner up.
//!
//! The runner keeps running while the daemon restarts, so it still learns the tasks' exit codes,
//! and their output still reaches their logs. It opens TCP connections only to its own tasks, for
//! example for health checks and `disco forward`.

#![warn(unreachable_pub)]

pub mod archives;
pub mod cgroups;
pub mod container;
pub mod copies;
pub mod docker;
mod error;
mod health;
pub mod layers;
pub mod lease;
mod memory;
mod message;
pub mod mirror;
pub mod network;
pub mod record;
pub mod renewal;
mod running_task;
mod server;
mod setup;
mod share;
mod shutdown;
pub mod storage;
mod supervisor;
pub mod task_logs;
pub mod tasks;

pub use cgroups::scope::group_of_tasks;
pub use disco_model::services::runner::RUNNER_PID;
pub use error::RunnerError;
pub use tasks::orphans::end_recorded;

use self::{
    cgroups::{groups::Cgroups, scope::SystemdScope},
    container::network::switch::{SharedSwitch, Switch},
    memory::GuardHandle,
    message::{Message, StopCause},
    record::TaskRecords,
    renewal::InheritedDescriptors,
    server::{Shared, accept},
    setup::context::RunnerContext,
    supervisor::Supervisor,
    task_logs::output::LogWriterHandle,
};
use async_channel::{Receiver, Sender};
use disco_model::base::ids::NodeId;
use disco_os::{
    helpers,
    lock_file::{self, LockError},
    process, resident, syscall,
    user::{User, Users},
    user_namespace::is_rootless,
};
use smol::{Async, Executor};
use std::{
    fs::{self, File},
    io,
    os::{
        fd::OwnedFd,
        unix::{
            fs::PermissionsExt,
            net::{UnixListener, UnixStream},
        },
    },
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
};

/// Which folders a runner works with, and how it was started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunnerSettings {
    /// The folder with the tasks' records, which belongs to the runner's user.
    pub folder: PathBuf,
    /// The folder with the tasks' logs, which belongs to the daemon's user.
    pub logs: PathBuf,
    pub starter: Starter,
}

/// Who has started the runner. See also `daemon::runner`, which starts it, and `drivers::runtime`,
/// the daemon's client for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Starter {
    /// The daemon of this node started the runner, so the runner has the same rights as the daemon.
    /// The runner ends when it has nothing to do.
    Daemon(NodeId),
    /// The service manager started the runner as root. `daemon` is the daemon's Unix user, and
    /// `socket` is the path at which the daemon connects to the runner.
    ServiceManager { socket: PathBuf, daemon: User },
}

impl RunnerSettings {
    /// Creates the folder for the tasks' records if it is missing. Opening the records does that.
    fn create_folder(&self) -> io::Result<()> {
        TaskRecords::open(self.folder.clone(), None).map(drop)
    }

    /// Returns the uid and gid that the runner's socket must get, so that the daemon can connect.
    fn socket_owner(&self) -> Option<(u32, u32)> {
        match &self.starter {
            // The runner has the same user as the daemon, so nothing needs to change.
            Starter::Daemon(_) => None,
            // The runner is root.
            Starter::ServiceManager { daemon, .. } => {
                Some((daemon.identity.uid, daemon.identity.gid))
            }
        }
    }

    /// Returns Disco's own folders, which containers must not get access to.
    fn private_folders(&self) -> Vec<PathBuf> {
        container::protected_folders(&self.folder, &self.logs, &self.socket())
    }

    fn socket(&self) -> PathBuf {
        match &self.starter {
            Starter::Daemon(_) => self.folder.join(disco_model::services::runner::SOCKET),
            Starter::ServiceManager { socket, .. } => socket.clone(),
        }
    }
}

/// A runner whose socket exists, but which serves no connection yet. It has started no threads, so
/// this process may still fork.
#[derive(Debug)]
pub struct PreparedRunner {
    settings: RunnerSettings,
    listener: UnixListener,
    /// As long as this process keeps the lock, no other runner works with the folder.
    lock: File,
    /// The connection to the process that requested an upgrade. It is set only after an upgrade, in
    /// which the runner replaces its program through execve(2) and keeps its pid.
    upgrade_requester: Option<UnixStream>,
    /// The descriptors that the previous program used to move the tasks' output.
    inherited_output: Vec<OwnedFd>,
    /// The child processes, other than tasks, that the previous program started and did not reap.
    children: Vec<u32>,
}

impl PreparedRunner {
    /// Locks the runner's folder and creates its socket. Returns `None` if another runner already
    /// uses the folder.
    ///
    /// # Errors
    /// The folder cannot be used, or the socket cannot be made.
    pub fn new(setting: RunnerSettings) -> io::Result<Option<PreparedRunner>> {
        setting.create_folder()?;
        let lock = match lock_file::lock(&setting.folder.join("runner.lock")) {
            Ok(lock) => lock,
            Err(LockError::Held { .. }) => return Ok(None),
            Err(LockError::File(error)) => return Err(error),
        };
        let path = setting.socket();
        if let Some(folder) = path.parent()
            && !folder.exists()
        {
            fs::create_dir_all(folder)?;
            // Set the mode in a separate step, because mkdir(2) applies the process's umask.
            fs::set_permissions(folder, fs::Permissions::from_mode(0o755))?;
        }
        let listener = resident::listen(&path, setting.socket_owner())?;
        Ok(Some(PreparedRunner {
            settings: setting,
            listener,
            lock,
            upgrade_requester: None,
            inherited_output: Vec::new(),
            children: Vec::new(),
        }))
    }

    /// Takes over the lock, socket and other descriptors that this process had before it replaced
    /// its program in an upgrade.
    ///
    /// # Errors
    /// The folder cannot be used.
    pub fn after_upgrade(
        setting: RunnerSettings,
        inherited: InheritedDescriptors,
    ) -> io::Result<PreparedRunner> {
        let InheritedDescriptors { lock, listener, requester: asker, output } = inherited;
        // Child processes that are not tasks are helpers of the previous binary, and must be
        // reaped. List them now, before this binary starts processes of its own.
        let tasks: Vec<u32> =
            record::all_in(&setting.folder)?.iter().map(|task| task.pid).collect();
        let children =
            process::children()?.into_iter().filter(|pid| !tasks.contains(pid)).collect();
        Ok(PreparedRunner {
            settings: setting,
            listener,
            lock,
            upgrade_requester: Some(asker),
            inherited_output: output,
            children,
        })
    }

    /// Runs the runner: cleans up after its predecessor, adopts the existing tasks, starts the
    /// background watchers, and serves the daemon. Returns when the runner is not needed any more.
    /// After a successful request to replace its program, it does not return.
    ///
    /// # Errors
    /// The socket fails.
    pub async fn run(self, spawner: Arc<Executor<'static>>) -> io::Result<()> {
        let private_folders = self.settings.private_folders();
        let Self { settings, listener, lock, upgrade_requester, inherited_output, children } = self;
        let RunnerSettings { folder, logs, starter } = settings;

        reap_in_background(children);
        let (messages, inbox) = async_channel::unbounded();

        // As a system service, the runner gives each service its own Unix user, and puts the tasks
        // into a systemd scope. It learns the node's id only when the daemon connects.
        let (node, users, scope) = match starter {
            Starter::Daemon(node) => (Some(node), Users::Ours, None),
            Starter::ServiceManager { daemon, .. } => {
                (None, Users::OnePerService { daemon }, SystemdScope::find())
            }
        };
        let daemon = daemon_uid(&users);

        let data_dir = logs.parent().unwrap_or(&logs).into();
        let output = spawn_log_writer(logs, &users, scope, messages.clone(), &spawner);
        let cgroups = match node {
            Some(node) => Cgroups::find(node),
            None => output.scope().await.and_then(Cgroups::inside),
        };
        if let Some(cgroups) = &cgroups {
            cgroups.remove_leftovers();
        }

        let layers: Arc<Path> = folder.join(layers::FOLDER).into();
        clean_up_after_previous_runner(&folder, layers.clone()).await;

        let lease = lease::NodeLease::read(&folder);
        let switch = SharedSwitch::find(folder.clone());
        let tasks = TaskRecords::open(folder.clone(), node)?;

        // Start the background work. Each part is cancelled when its handle is dropped.
        let is_system_service = node.is_none();
        let _sigterm_handler =
            spawner.spawn(shutdown::watch(tasks.clone(), is_system_service, messages.clone()));
        let _systemd_watchdog = spawner.spawn(syscall::Watchdog::keep_fed());
        let (guard, memory_guard) = GuardHandle::new(cgroups.as_ref());
        let _memory_guard = spawner.spawn(memory_guard);

        let context = RunnerContext {
            guard: guard.clone(),
            tasks,
            cgroups: cgroups.map(Arc::new),
            users: Arc::new(users),
            private_folders: Arc::new(private_folders),
            daemon: data_dir,
            lease: lease.clone(),
            imports: Arc::new(setup::first_import::Imports::new(&folder)),
        };
        let (node_host_sender, node_hosts) = async_channel::bounded(1);
        let mut supervisor = Supervisor::new(
            node,
            context,
            switch.clone(),
            node_host_sender,
            output.clone(),
            spawner.clone(),
            messages.clone(),
        );
        supervisor.adopt_existing_tasks().await;

        let _network_watchers = spawn_network_watchers(&switch, &folder, node_hosts, &spawner);

        // After an upgrade, the tasks' output pipes have now been reopened, so the inherited
        // descriptors can be closed. That also makes the old log writer process exit.
        drop(inherited_output);
        if let Some(requester) = upgrade_requester {
            renewal::report_done(requester);
        }

        listener.set_nonblocking(true)?;
        let listener = Async::new_nonblocking(listener)?;
        let open_requests = supervisor.open_requests.clone();
        let shared =
            Shared { daemon, layers, switch, guard, lease, spawner, messages, open_requests };
        serve_until_exit(&mut supervisor, &inbox, &listener, shared, &lock, &output, folder).await;
        Ok(())
    }
}

/// Accepts connections on `listener` and runs the supervisor, until the runner is no longer needed.
///
/// If an upgrade is requested, this replaces the process with the new binary, which inherits the
/// `listener`, the runner's `lock` file and the output pipes of `log_writer`. If that fails, the
/// current binary continues.
async fn serve_until_exit(
    supervisor: &mut Supervisor,
    inbox: &Receiver<Message>,
    listener: &Async<UnixListener>,
    shared: Shared,
    lock: &File,
    log_writer: &LogWriterHandle,
    runner_folder: PathBuf,
) {
    let container_network = shared.switch.clone();
    let memory_guard = shared.guard.clone();
    let mut accepting = pin!(accept(listener, shared));
    loop {
        let accept_forever = async { match accepting.as_mut().await {} };
        match futures_lite::future::or(supervisor.run(inbox), accept_forever).await {
            StopCause::Idle => {
                container_network.with(Switch::remove_if_empty).await;
                if supervisor.is_shutting_down() {
                    stop_volume_mirroring(runner_folder).await;
                }
                return;
            }
            StopCause::Upgrade(request) => {
                // The memory guard stops tasks when memory runs out. Turn it off, because the new
                // binary may be of a release without it.
                memory_guard.switch_off().await;
                let error = request.carry_out(lock, listener, log_writer).await;

                // This point is reached only if execve(2) could not be done.
                supervisor.configure_memory_guard();
                log::warn!(
                    "cannot replace the runner's binary, so it keeps the current one: {error}"
                );
                // If this fails, the process that asked is gone.
                let _ = request.refuse(&error).await;
            }
        }
    }
}

/// Returns the id of the Unix user that the daemon runs as.
fn daemon_uid(users: &Users) -> u32 {
    match users {
        Users::Ours => syscall::effective_uid(),
        Users::OnePerService { daemon } => daemon.identity.uid,
    }
}

/// Reaps these child processes on a helper thread, so that they do not remain as zombies.
fn reap_in_background(children: Vec<u32>) {
    if children.is_empty() {
        return;
    }
    drop(helpers::unblock(move || {
        for pid in children {
            syscall::wait_for(pid);
        }
    }));
}

/// Spawns the future that runs the log writer, the child process that writes the tasks' output into
/// the folder `logs`. It is a separate process because a disk may hang. Output that it loses is
/// reported to the supervisor through `messages`.
fn spawn_log_writer(
    logs: PathBuf,
    users: &Users,
    scope: Option<SystemdScope>,
    messages: Sender<Message>,
    spawner: &Executor<'static>,
) -> Arc<LogWriterHandle> {
    let report_lost = move |number, lost| {
        // If the supervisor is gone, the runner is ending, and the message does not matter.
        let _ = messages.try_send(Message::OutputLost(number, lost));
    };
    let (handle, log_writer) = LogWriterHandle::new(logs, users, scope, Box::new(report_lost));
    spawner.spawn(log_writer).detach();
    handle
}

/// Repairs what a crash or a power cut may have left behind: image layers that were not synced to
/// the disk, and tasks that are still paused for a backup. Failures are only logged.
async fn clean_up_after_previous_runner(runner_folder: &Path, layers_folder: Arc<Path>) {
    if let Err(error) = helpers::unblock(move || layers::delete_damaged(&layers_folder)).await {
        log::error!("cannot delete damaged layers of images: {error}");
    }
    if let Err(error) = copies::process::resume_all(runner_folder.to_owned()).await {
        log::error!("cannot resume the tasks that were paused for a backup: {error}");
    }
}

/// Spawns the futures that maintain `switch`, the virtual network of this node's containers. They
/// run until the returned handles are dropped. `node_hosts` gets the node's address from each daemon
/// that connects.
fn spawn_network_watchers(
    switch: &SharedSwitch,
    runner_folder: &Path,
    node_hosts: Receiver<String>,
    spawner: &Executor<'static>,
) -> impl Sized + use<> {
    let forwarding = if is_rootless() {
        // Without root, a relay process forwards the containers' traffic.
        spawner.spawn(network::switch::watch_relay(switch.clone()))
    } else {
        // This ends at once on a node without nftables, which has no switch either.
        spawner.spawn(network::switch::watch_firewall(switch.clone(), runner_folder.to_owned()))
    };
    let changes = spawner.spawn(network::changes::follow(
        switch.clone(),
        runner_folder.to_owned(),
        node_hosts,
    ));
    let half_closed_connections = spawner.spawn(network::switch::watch_half_closed(switch.clone()));
    // Dropping this tuple cancels the futures in the reverse order of their start.
    (half_closed_connections, changes, forwarding)
}

/// Stops the replication (DRBD) of this node's mirrored volumes, once all tasks have ended for a
/// shutdown of the machine.
async fn stop_volume_mirroring(runner_folder: PathBuf) {
    helpers::unblock(move || mirror::stop_all_mirrors(&runner_folder)).await;
}
