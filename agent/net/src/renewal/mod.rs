//! Upgrades the proxy processes `discod links` and `discod ingress` without closing a port or
//! cutting a connection.
//!
//! 1. A new process, the successor, gets the table (its configuration) and duplicates of the
//!    listening sockets. Now both processes accept connections.
//! 2. Once ready, the successor becomes the current process. If it fails earlier, nothing changes.
//! 3. The old process, the predecessor, is retired: it stops listening and drains its connections.
//!
//! Each step may be repeated, and the Unix sockets in the data dir show the progress, so a
//! restarted daemon can complete an upgrade. A failed upgrade is retried every minute.

use crate::{
    ingress,
    ingress::{Ingress, ReceivedSockets},
    lifecycle::{ProcessInfo, ProcessQuery, ProcessSetup, ask, receive_listeners},
    links,
    links::{Links, with_timeout},
};
use disco_model::services::runner::{OldProcess, OldProcessCause, ResidentProcess};
use disco_os::{
    descriptor, frame,
    resident::{self, ProcessFiles, ProcessRole},
};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::TcpListener,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// How long a process may take to answer, and how long a successor may take to get ready.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a process that does not answer may delay the daemon's start.
const STARTUP_QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// Before a replaced process is told to close its ports, it gets this long to accept the
/// connections that are queued at any listening socket which its successor does not share.
const BACKLOG_DRAIN_DELAY: Duration = Duration::from_millis(250);
/// How long to wait after a renewal has failed.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The processes `discod links` and `discod ingress` of one node.
pub struct ResidentProcesses {
    pub(super) links: Links,
    pub(super) ingress: Ingress,
    /// The predecessors of `discod links` that this daemon has retired.
    retired: Vec<PathBuf>,
    /// The last failed renewal of each role.
    failures: Vec<Failure>,
}

struct Failure {
    role: ResidentProcess,
    program: String,
    reason: String,
    at: Instant,
}

impl ResidentProcesses {
    pub fn new(links: Links, ingress: Ingress) -> ResidentProcesses {
        ResidentProcesses { links, ingress, retired: Vec::new(), failures: Vec::new() }
    }

    pub(super) fn setup(&self) -> &ProcessSetup {
        &self.links.supervisor.setup
    }

    /// Returns whether any process of either role is running.
    pub async fn exist(&self) -> bool {
        for files in
            [ResidentProcess::Links, ResidentProcess::Ingress].map(|role| self.setup().files(role))
        {
            for socket in all_sockets(files) {
                if resident::connect(&socket).await.is_ok() {
                    return true;
                }
            }
        }
        false
    }

    /// Upgrades both proxy processes: replaces each if it runs an outdated binary, and makes its
    /// predecessors (replaced processes that still serve open connections) stop accepting new ones.
    /// Returns the old processes that remain. Call this every few seconds until the list is empty.
    ///
    /// A proxy is outdated if its binary's SHA-256 differs from the daemon's, `daemon_program`.
    /// `available` is the SHA-256 of the binary that a proxy started now would run. If it is
    /// `None`, nothing is replaced now.
    pub async fn upgrade_outdated(
        &mut self,
        daemon_program: &str,
        available: Option<&str>,
    ) -> Vec<OldProcess> {
        let mut old = Vec::new();
        for role in [ResidentProcess::Ingress, ResidentProcess::Links] {
            old.extend(self.upgrade_current(role, daemon_program, available).await);
            let folder = self.setup().folder.clone();
            let list = move || ProcessFiles { folder: &folder, role }.predecessors();
            for socket in disco_os::helpers::unblock(list).await.unwrap_or_default() {
                let retired_pid = with_timeout(QUERY_TIMEOUT, self.retire(role, &socket)).await;
                if let Err(error) = &retired_pid {
                    log::debug!("the predecessor at {} does not answer: {error}", socket.display());
                }
                // `retire` also sends the process a table. An old ingress needs that on every call,
                // to keep its routes current. But each table delays the exit of an old `discod
                // links`, so list that process in `self.retired`, which makes `retire` skip it.
                if role == ResidentProcess::Links
                    && retired_pid.is_ok()
                    && !self.retired.contains(&socket)
                {
                    self.retired.push(socket);
                }
                old.push(OldProcess {
                    role,
                    pid: retired_pid.unwrap_or_default(),
                    reason: OldProcessCause::HasConnections,
                });
            }
        }

        // Forget the processes that have exited. Also forget the current process's socket path, so
        // that a later process at that path is not mistaken for one that is already retired.
        self.retired.retain(|socket| {
            socket.exists()
                && *socket != self.links.supervisor.setup.files(ResidentProcess::Links).current()
        });
        old
    }

    /// Replaces the current process of `role` if it does not run `daemon_program`. `available` is
    /// the program that a successor would run, if one may be started now.
    ///
    /// Returns the process and the reason if it stays outdated or cannot be queried. Returns `None`
    /// if it is up to date, was replaced, or does not exist.
    async fn upgrade_current(
        &mut self,
        role: ResidentProcess,
        daemon_program: &str,
        available: Option<&str>,
    ) -> Option<OldProcess> {
        let files = self.setup().files(role);
        let current = match query_process_info(&files.current()).await {
            Ok(current) => current,
            Err(error) if resident::is_absent(&error) => {
                // A successor that an earlier daemon has left would keep its ports and its routes
                // for ever.
                dismiss_successor(files, None).await;
                return None;
            }
            Err(error) => {
                return Some(OldProcess {
                    role,
                    pid: 0,
                    reason: OldProcessCause::Failed(error.to_string()),
                });
            }
        };

        // Never replace a process that already runs the daemon's binary. Under systemd, new
        // processes are started by the runner (the process that starts tasks), whose binary may be
        // older.
        let is_up_to_date = current.program == daemon_program;
        let would_change = available != Some(current.program.as_str());
        let new_program = if !is_up_to_date && would_change { available } else { None };
        // An earlier daemon may have left a successor with another program.
        dismiss_successor(files, new_program).await;

        let still_outdated = |why| {
            if is_up_to_date {
                None
            } else {
                Some(OldProcess { role, pid: current.pid, reason: why })
            }
        };
        // Wait if the successor would be outdated too, as on a node whose runner is not upgraded
        // yet.
        let Some(new_program) = new_program.filter(|program| *program == daemon_program) else {
            return still_outdated(if available.is_some() {
                OldProcessCause::FollowsRunner
            } else {
                OldProcessCause::Pending
            });
        };

        // Do not retry a recent failure, nor replace a process that is about to exit.
        self.failures
            .retain(|failure| failure.program == new_program && failure.at.elapsed() < RETRY_DELAY);
        if let Some(failure) = self.failures.iter().find(|failure| failure.role == role) {
            return still_outdated(OldProcessCause::Failed(failure.reason.clone()));
        }
        match self.is_needed(role) {
            // The daemon does not know the process's configuration yet.
            None => return still_outdated(OldProcessCause::Pending),
            Some(false) => return still_outdated(OldProcessCause::HasConnections),
            Some(true) => {}
        }

        let error = self.replace_or_record_failure(role, &current, new_program).await.err()?;
        still_outdated(OldProcessCause::Failed(error.to_string()))
    }

    /// Replaces the `current` process by one that runs `new_program`, and logs the outcome. If that
    /// fails, removes the successor and records the failure, which delays the next attempt.
    async fn replace_or_record_failure(
        &mut self,
        role: ResidentProcess,
        current: &ProcessInfo,
        new_program: &str,
    ) -> io::Result<()> {
        let Err(error) = Box::pin(self.replace_process(role, current)).await else {
            log::info!(
                "`discod {}` was replaced by a new process; the old process {} exits when its last \
                 connection closes",
                role.name(),
                current.pid
            );
            return Ok(());
        };

        log::error!(
            "cannot upgrade `discod {}`, so it keeps running its old binary: {error}",
            role.name()
        );
        dismiss_successor(self.setup().files(role), None).await;
        self.failures.push(Failure {
            role,
            program: new_program.to_owned(),
            reason: error.to_string(),
            at: Instant::now(),
        });
        Err(error)
    }

    /// Returns whether the node needs a process of this role, or `None` if the daemon has no table
    /// yet.
    fn is_needed(&self, role: ResidentProcess) -> Option<bool> {
        match role {
            ResidentProcess::Ingress => {
                self.ingress.supervisor.table().map(|table| !table.is_empty())
            }
            _ => self.links.supervisor.table().map(|table| !table.is_empty()),
        }
    }

    /// Replaces the `current` process of one `proxy` (links or ingress) without closing a port:
    /// starts a successor, hands it the routing table and duplicates of the listening sockets, and
    /// makes it the current process.
    async fn replace_process(
        &self,
        proxy: ResidentProcess,
        current: &ProcessInfo,
    ) -> io::Result<()> {
        let setup = self.setup();
        // Each proxy process takes commands on a Unix socket, whose path is in `files`.
        let files = self.setup().files(proxy);
        let successor_path = files.next();
        setup.start(proxy, ProcessRole::Successor).await?;
        // The successor must show that it works before it gets sockets at which connections wait.
        query_process_info(&successor_path).await?;

        // Get the listening sockets of the current process.
        let predecessor = setup.connect(proxy).await?;
        let successor = resident::connect(&successor_path).await?;
        let listeners = with_timeout(QUERY_TIMEOUT, listeners(&predecessor)).await?;
        if proxy == ResidentProcess::Ingress {
            return self.switch_ingress(&predecessor, current.pid, &successor, listeners).await;
        }

        with_timeout(READY_TIMEOUT, self.prepare_links(&successor, listeners)).await?;
        files.promote(current.pid)?;
        self.links.supervisor.reconnect_to_successor();
        Ok(())
    }

    /// Configures the new ingress process `successor`, and makes it the current one. `listeners`
    /// are duplicates of the old process's listening sockets.
    async fn switch_ingress(
        &self,
        predecessor: &Async<UnixStream>,
        predecessor_pid: u32,
        successor: &Async<UnixStream>,
        listeners: Vec<TcpListener>,
    ) -> io::Result<()> {
        let setup = self.setup();
        let old_sockets: ReceivedSockets =
            with_timeout(QUERY_TIMEOUT, ask(predecessor, &ingress::Message::QuerySockets)).await?;
        with_timeout(QUERY_TIMEOUT, self.prepare_ingress(successor, &old_sockets, listeners))
            .await?;
        setup.files(ResidentProcess::Ingress).promote(predecessor_pid)?;

        // The supervisor opens any ports that the new process still lacks.
        self.ingress.supervisor.reconnect_to_successor();
        Ok(())
    }

    /// Gives a new ingress its routing table and its HTTP and HTTPS listeners, and waits until it
    /// has them.
    ///
    /// `listeners` are all listening sockets of the old ingress. `old_addresses` has the addresses
    /// at which the old ingress serves HTTP and HTTPS.
    async fn prepare_ingress(
        &self,
        successor: &Async<UnixStream>,
        old_addresses: &ReceivedSockets,
        listeners: Vec<TcpListener>,
    ) -> io::Result<()> {
        self.update_ingress(successor).await?;
        for listener in listeners {
            let address = Some(listener.local_addr()?.to_string());
            let is_https = address == old_addresses.https;
            if is_https || address == old_addresses.http {
                ingress::send_listener(successor, is_https, listener).await?;
            }
        }
        ask::<ReceivedSockets>(successor, &ingress::Message::QuerySockets).await.map(drop)
    }

    /// Sends the routing table to a new or a replaced ingress, because the daemon's regular updates
    /// go only to the current one. Also connects it to `discod links` if necessary. Returns which
    /// sockets it had before that.
    async fn update_ingress(&self, connection: &Async<UnixStream>) -> io::Result<ReceivedSockets> {
        let table = self.ingress.supervisor.table();
        if let Some(table) = &table {
            ingress::send_table(connection, (**table).clone()).await?;
            self.ingress.supervisor.role.send_device_channel(connection, table).await?;
        }
        let sockets: ReceivedSockets = ask(connection, &ingress::Message::QuerySockets).await?;
        // A node that only admits devices may run no `discod links`.
        let serves_only_devices = table.is_some_and(|it| it.admits_devices && it.routes.is_empty());
        if !sockets.has_links && !serves_only_devices {
            ingress::send_links_connection(
                connection,
                links::open_ingress_channel(self.setup()).await?,
            )
            .await?;
        }
        Ok(sockets)
    }

    /// Gives a successor `discod links` the listening sockets and the table, and waits until it is
    /// ready.
    async fn prepare_links(
        &self,
        successor: &Async<UnixStream>,
        listeners: Vec<TcpListener>,
    ) -> io::Result<()> {
        frame::send(&mut &*successor, &links::Message::BeginTakeover).await?;
        for listener in listeners {
            frame::send(&mut &*successor, &links::Message::Listener).await?;
            descriptor::send(successor, listener).await?;
        }

        let table = self.links.supervisor.table().ok_or(ErrorKind::NotFound)?;
        links::send_table(self.setup(), successor, (*table).clone()).await?;
        while !ask::<ProcessInfo>(successor, &ProcessQuery::About).await?.is_ready {
            async_io::Timer::after(READY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes the replaced proxy process at the control socket `socket` stop accepting connections,
    /// while it finishes its open ones. Returns its process id. May be called repeatedly.
    async fn retire(&self, role: ResidentProcess, socket: &Path) -> io::Result<u32> {
        let process = query_process_info(socket).await?;
        let predecessor = resident::connect(socket).await?;

        if role == ResidentProcess::Ingress {
            // Requests still arrive on its open connections, so it needs the current routes and
            // passwords.
            self.update_ingress(&predecessor).await?;
            frame::send(&mut &predecessor, &ingress::Message::Retire).await?;
        } else if !self.retired.iter().any(|retired| retired == socket) {
            self.retire_links(&predecessor).await?;
        }
        Ok(process.pid)
    }

    /// Makes the replaced `discod links` close its ports, and exit after its last connection.
    ///
    /// Call this only once per process. Each call sends the process a table, and it does not exit
    /// until five seconds after its last table.
    async fn retire_links(&self, predecessor: &Async<UnixStream>) -> io::Result<()> {
        let table = self.links.supervisor.table().ok_or(ErrorKind::NotFound)?;

        // Point the HTTP proxies at the successor, and let the predecessor accept the connections
        // that are already queued.
        self.reconnect_ingresses_to_links().await;
        async_io::Timer::after(BACKLOG_DRAIN_DELAY).await;

        // Make the predecessor close its ports. It handles messages in order, so its answer to any
        // later query shows that the ports are closed.
        links::send_table(self.setup(), predecessor, links::draining_table(&table).into()).await?;
        ask::<Vec<links::LinkStatistics>>(predecessor, &links::Message::Statistics).await?;

        // The successor can now open the ports that the predecessor was occupying. Make it try: the
        // supervisor sends it its table again on each new connection.
        self.links.supervisor.reconnect_to_successor();
        Ok(())
    }

    /// Gives every ingress (HTTP proxy) process a connection to the current `discod links`.
    ///
    /// An ingress reaches services only by asking `discod links`, the TCP proxy. A replaced `discod
    /// links` refuses these requests, so the ingress must switch to the new one.
    pub(super) async fn reconnect_ingresses_to_links(&self) {
        let files = self.setup().files(ResidentProcess::Ingress);
        // Each ingress process, current or replaced, has one control socket.
        for socket in all_sockets(files) {
            let Ok(connection) = resident::connect(&socket).await else { continue };
            let reconnect = async {
                ingress::send_links_connection(
                    &connection,
                    links::open_ingress_channel(self.setup()).await?,
                )
                .await
            };
            if let Err(error) = reconnect.await {
                log::warn!(
                    "cannot connect `discod ingress` to the new links proxy, so it may refuse \
                     visitors: {error}"
                );
            }
        }
    }
}

/// The sockets of the predecessors, the current process and a possible successor.
fn all_sockets(files: ProcessFiles<'_>) -> Vec<PathBuf> {
    files
        .predecessors()
        .unwrap_or_default()
        .into_iter()
        .chain([files.current(), files.next()])
        .collect()
}

/// Gives up an unfinished upgrade. If a successor is running beside the current process, and does
/// not run `desired_program`, files it as a predecessor. `upgrade_outdated` then retires it like
/// any replaced process.
async fn dismiss_successor(files: ProcessFiles<'_>, desired_program: Option<&str>) {
    if let Ok(next) = query_process_info(&files.next()).await
        && desired_program != Some(next.program.as_str())
    {
        let _ = files.dismiss(next.pid);
    }
}

/// Asks the process at `socket` about itself.
async fn query_process_info(socket: &Path) -> io::Result<ProcessInfo> {
    let query = async { ask(&resident::connect(socket).await?, &ProcessQuery::About).await };
    with_timeout(QUERY_TIMEOUT, query).await
}

/// Returns the role of a proxy in the data dir `folder` that is too old to be replaced while it
/// runs. Such a process closes the connection when it is asked about itself.
pub async fn too_old_proxy(folder: &Path) -> Option<ResidentProcess> {
    let closes = async |socket: &Path| {
        let answer = with_timeout(STARTUP_QUERY_TIMEOUT, query_process_info(socket)).await;
        answer.is_err_and(|error| error.kind() == ErrorKind::UnexpectedEof)
    };
    for role in [ResidentProcess::Links, ResidentProcess::Ingress] {
        for socket in all_sockets(ProcessFiles { folder, role }) {
            // Ask twice, because a process that is exiting closes the connection too.
            if closes(&socket).await && closes(&socket).await {
                return Some(role);
            }
        }
    }
    None
}

/// Asks a process for duplicates of its listening sockets.
async fn listeners(from: &Async<UnixStream>) -> io::Result<Vec<TcpListener>> {
    receive_listeners(from, ask(from, &ProcessQuery::Listeners).await?).await
}
