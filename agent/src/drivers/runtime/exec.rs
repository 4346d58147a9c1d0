//! Opens a separate connection to the runner, the process that runs containers, for a single
//! request: for example, to run a program in a task (`disco exec`), to measure tasks (`disco top`),
//! to work on a volume, or to get the hash of the runner's binary (`disco upgrade`).

use super::{RunnerLocation, connect::connect, renew};
use disco_model::{
    base::{digest::Digest, limits::EXECS_MAX},
    cluster::{condition::DiskState, memory::MemoryReport},
    projects::builds::{CacheCleanup, CacheCleanupResult},
    services::runner::{
        DiskUse, ExecInput, ExecOptions, ExecOrder, ExecOutput, NodeInfo, NodeUsage, Request,
        VolumeAnswer, VolumeWork,
    },
    volumes::files::{FilesTarget, FilesWork},
    volumes::mirror::{MirrorAnswer, MirrorOrder, MirrorSupport},
    volumes::neighbours::{NeighbourQuery, NeighbourReport},
};
use disco_os::{frame, resident};
use disco_runner::storage::build_cache;
use futures_lite::AsyncWriteExt;
use smol::{
    Async,
    lock::{Semaphore, SemaphoreGuardArc},
};
use std::{
    io::{self, ErrorKind},
    net::Shutdown,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Makes short connections to the runner.
pub struct RunnerHandle {
    runner: PathBuf,
    /// The service manager has started the runner, so its privileges differ from those of this
    /// process.
    is_service: bool,
    /// Limits how many `disco exec` programs run at once.
    places: Arc<Semaphore>,
    location: RunnerLocation,
    node: NodeInfo,
    /// Whether the runner has announced a feature level below `FEATURE_LEVEL_MIN`.
    is_too_old: Arc<AtomicBool>,
}

/// The connection to a program in the environment of a task. The program ends when this is dropped.
pub struct ExecConnection {
    stream: Arc<Async<UnixStream>>,
    _place: SemaphoreGuardArc,
}

/// Writes to the program of an [`ExecConnection`]. Another future may read from the connection at
/// the same time.
pub struct ExecWriter {
    stream: Arc<Async<UnixStream>>,
}

impl RunnerHandle {
    pub(super) fn new(
        place: &RunnerLocation,
        node: &NodeInfo,
        is_too_old: Arc<AtomicBool>,
    ) -> RunnerHandle {
        let places = Arc::new(Semaphore::new(EXECS_MAX));
        RunnerHandle {
            runner: place.socket(),
            is_service: place.service.is_some(),
            is_too_old,
            places,
            location: place.clone(),
            node: node.clone(),
        }
    }

    /// The runner's socket.
    pub fn socket(&self) -> &Path {
        &self.runner
    }

    /// Asks the runner to run a program in a task's environment, and returns the connection to that
    /// program once it has started. Returns `None` if `EXECS_MAX` programs are already running.
    ///
    /// # Errors
    /// `InvalidInput`: the program cannot run, and the message tells the user why. Other errors:
    /// the runner does not answer.
    pub async fn start(
        &self,
        order: ExecOrder,
        ExecOptions { user, is_detached }: ExecOptions,
    ) -> io::Result<Option<ExecConnection>> {
        let Some(permit) = self.places.try_acquire_arc() else { return Ok(None) };
        let stream = resident::connect(&self.runner).await?;
        let request = match user {
            _ if is_detached => Request::ExecDetached { order, user },
            Some(user) => Request::ExecAs { order, user },
            None => Request::Exec(order),
        };
        frame::send(&mut &stream, &request).await?;
        match frame::receive(&mut &stream).await? {
            Some(ExecOutput::Started) => {
                Ok(Some(ExecConnection { stream: Arc::new(stream), _place: permit }))
            }
            Some(ExecOutput::Refused(reason)) => {
                Err(io::Error::new(ErrorKind::InvalidInput, reason))
            }
            _ => Err(ErrorKind::UnexpectedEof.into()),
        }
    }
}

impl RunnerHandle {
    /// The memory and processor time that this node's tasks use. If the runner is not running,
    /// there are no tasks either.
    ///
    /// # Errors
    /// The runner does not answer.
    pub async fn usage(&self) -> io::Result<NodeUsage> {
        let Ok(stream) = resident::connect(&self.runner).await else {
            return Ok(NodeUsage { tasks: Vec::new() });
        };
        ask(&stream, &Request::Usage).await
    }
}

impl RunnerHandle {
    /// Waits until the runner answers a trivial request or closes the connection. A runner that the
    /// daemon starts exits when it has no tasks, so its absence is no error.
    ///
    /// # Errors
    /// The runner is a system service, and cannot be reached.
    pub(crate) async fn ping(&self) -> io::Result<()> {
        match resident::connect(&self.runner).await {
            Ok(stream) => drop(
                ask::<Vec<Digest>>(
                    &stream,
                    &Request::Layers { wanted: Vec::new(), keep: None, syncs: None },
                )
                .await,
            ),
            Err(error) if self.is_service => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    /// Asks the runner for the state of its disks. The list is empty if the runner is not running
    /// or does not answer.
    pub(crate) async fn disks(&self) -> Vec<DiskState> {
        let Ok(stream) = resident::connect(&self.runner).await else { return Vec::new() };
        ask(&stream, &Request::Disks).await.unwrap_or_default()
    }

    /// Asks the runner for the tasks' memory use and for recent out-of-memory kills. The report is
    /// empty if the runner is not running.
    ///
    /// # Errors
    /// The runner closes the connection.
    pub(crate) async fn memory(&self) -> io::Result<MemoryReport> {
        match resident::connect(&self.runner).await {
            Ok(stream) => ask(&stream, &Request::Memory).await,
            Err(_) => Ok(MemoryReport::default()),
        }
    }

    /// Asks the runner for any problem with the containers' network. Also returns `None` if the
    /// runner is not running or does not answer.
    pub(crate) async fn network_trouble(&self) -> Option<String> {
        let stream = resident::connect(&self.runner).await.ok()?;
        ask(&stream, &Request::NetworkTrouble).await.ok()?
    }

    /// Tries what containers need from the machine, and returns why they cannot run. The list is also
    /// empty on a node without root.
    ///
    /// # Errors
    /// The runner is too old, or does not answer.
    pub(crate) async fn container_obstacles(&self) -> io::Result<Vec<String>> {
        if self.is_service {
            return ask(&resident::connect(&self.runner).await?, &Request::TryContainers).await;
        }
        if disco_os::user_namespace::is_rootless() {
            return Ok(Vec::new());
        }
        // This runner has the same privileges as the daemon, and may not be running.
        let folder = self.location.tasks.clone();
        Ok(disco_os::helpers::unblock(move || disco_runner::container::obstacles(&folder)).await)
    }

    /// Returns the node's support for mirrored volumes, or `None` if the runner is too old or does
    /// not answer.
    pub(crate) async fn mirror_support(&self) -> Option<MirrorSupport> {
        if !self.is_service {
            // This runner has the same privileges as the daemon, and may not be running. So answer
            // without asking it.
            return Some(disco_runner::mirror::support());
        }
        let stream = resident::connect(&self.runner).await.ok()?;
        ask(&stream, &Request::MirrorSupport).await.ok()
    }

    /// Sends an order for a mirrored volume to the runner. `folder` is the daemon's data dir.
    pub(crate) async fn mirror(
        &self,
        folder: String,
        order: MirrorOrder,
    ) -> io::Result<Result<MirrorAnswer, String>> {
        let request = Request::Mirror { node: self.node.clone(), folder, order };
        ask(&connect(&self.location, self.node.node).await?, &request).await
    }

    /// Asks the runner what its files take up on disk, and starts it if necessary.
    pub(crate) async fn disk_use(&self) -> io::Result<Vec<DiskUse>> {
        ask(&connect(&self.location, self.node.node).await?, &Request::DiskUse).await
    }

    /// Whether this node may have a cache of image builds to clean. Always true if the service
    /// manager started the runner, because the daemon cannot read that runner's folder.
    #[allow(clippy::disallowed_methods, reason = "reads on a helper thread")]
    pub(crate) async fn may_have_build_cache(&self) -> bool {
        let folder = build_cache::folder(&self.location.tasks, self.node.cluster);
        self.is_service || disco_os::helpers::unblock(move || folder.exists()).await
    }

    /// Asks the runner for the size of its idle build caches, and of its layers outside of `keep`.
    pub(super) async fn cache_bytes(
        &self,
        keep: Vec<disco_model::base::digest::Digest>,
    ) -> io::Result<u64> {
        ask(&self.wake().await?, &Request::MeasureCaches { cluster: self.node.cluster, keep }).await
    }

    pub(crate) async fn clean_build_cache(
        &self,
        order: CacheCleanup,
    ) -> io::Result<CacheCleanupResult> {
        let request = Request::CleanBuildCache { cluster: self.node.cluster, order };
        ask(&self.wake().await?, &request).await
    }

    /// Connects to the runner, starting it if necessary. The runner keeps running while the
    /// connection is open.
    pub(crate) async fn wake(&self) -> io::Result<Async<UnixStream>> {
        connect(&self.location, self.node.node).await
    }

    /// Asks the runner which other containers on this machine write to the queried folders. Starts
    /// the runner if necessary, unless the query is about running tasks.
    pub(crate) async fn neighbours(&self, query: NeighbourQuery) -> io::Result<NeighbourReport> {
        let stream = if query.of_running_tasks {
            // If no runner is running, there are no running tasks either.
            let Ok(stream) = resident::connect(&self.runner).await else {
                return Ok(NeighbourReport::default());
            };
            stream
        } else {
            self.wake().await?
        };
        ask(&stream, &Request::Neighbours { cluster: self.node.cluster, query: query.into() }).await
    }

    /// Asks the runner for the checksums and the size of the host folder `path`. Returns `None` if
    /// its files cannot be listed.
    pub(crate) async fn folder_sums(
        &self,
        path: &str,
    ) -> io::Result<Option<(Vec<u64>, disco_model::volumes::host_paths::FolderSize)>> {
        ask(&self.wake().await?, &Request::FolderSums(path.into())).await
    }

    /// Asks the runner whether the host `path` has data. If `path` is a CDI device name, such as
    /// `nvidia.com/gpu=all`, asks whether this node has that device.
    pub(crate) async fn is_filled(&self, path: &str) -> io::Result<bool> {
        ask(&connect(&self.location, self.node.node).await?, &Request::IsFilled(path.into())).await
    }
}

async fn ask<T: for<'b> minicbor::Decode<'b, ()>>(
    stream: &Async<UnixStream>,
    request: &Request,
) -> io::Result<T> {
    frame::send(&mut &*stream, request).await?;
    frame::receive(&mut &*stream).await?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
}

impl RunnerHandle {
    /// Asks the runner to do `work` on a volume's data, such as measuring, filling or deleting it,
    /// and returns the connection for that work. `name` is the volume's name including its project,
    /// and `number` is its unique id. When a new volume is filled, `size` limits it, in bytes.
    ///
    /// # Errors
    /// The runner does not answer.
    pub async fn volume(
        &self,
        name: String,
        number: u64,
        work: VolumeWork,
        size: Option<u64>,
    ) -> io::Result<VolumeConnection> {
        // A runner without tasks may have exited. This first connection starts it if necessary, and
        // keeps it running.
        let _keep_running = connect(&self.location, self.node.node).await?;
        // A plain second connection to the runner's socket carries the request.
        let stream = resident::connect(&self.runner).await?;
        // The block device that holds all volumes of this node, if one is configured.
        let device = self.node.volumes_device.clone();
        frame::send(
            &mut &stream,
            &Request::Volume { cluster: self.node.cluster, name, number, work, size, device },
        )
        .await?;
        Ok(VolumeConnection(stream))
    }

    /// Asks the runner to read or write files, and starts it if necessary.
    pub(crate) async fn files(
        &self,
        place: FilesTarget,
        work: FilesWork,
    ) -> io::Result<VolumeConnection> {
        let stream = connect(&self.location, self.node.node).await?;
        frame::send(&mut &stream, &Request::Files { node: self.node.clone(), place, work }).await?;
        Ok(VolumeConnection(stream))
    }
}

/// The connection for one piece of work on a volume.
pub struct VolumeConnection(Async<UnixStream>);

impl From<Async<UnixStream>> for VolumeConnection {
    fn from(stream: Async<UnixStream>) -> VolumeConnection {
        VolumeConnection(stream)
    }
}

impl VolumeConnection {
    /// Sends a part of the data for a new volume.
    ///
    /// # Errors
    /// The runner accepts no more data, and [`VolumeConnection::answer`] says why.
    pub async fn write(&self, data: Vec<u8>) -> io::Result<()> {
        (&self.0).write_all(&data).await
    }

    /// Like `disco_os::frame::send`, but for a message that is already encoded.
    ///
    /// # Errors
    /// The runner or its child is gone.
    pub(crate) async fn write_message(&self, message: &[u8]) -> io::Result<()> {
        (&self.0).write_all(&frame::head(message.len())?).await?;
        (&self.0).write_all(message).await
    }

    /// The next message, without decoding it. `None`: the connection has ended.
    ///
    /// # Errors
    /// The runner or its child is gone.
    pub(crate) async fn read_message(&self) -> io::Result<Option<Vec<u8>>> {
        frame::receive_bytes(&mut &self.0).await
    }

    /// Ends the connection in both directions.
    pub fn close(&self) {
        // If this fails, the connection is already closed.
        let _ = self.0.get_ref().shutdown(Shutdown::Both);
    }

    /// Signals that no more data follows, and waits for the runner's answer.
    ///
    /// # Errors
    /// The runner is gone.
    pub async fn answer(self) -> io::Result<VolumeAnswer> {
        // Ignore a failure. The shutdown fails if the runner has closed the connection, but the
        // runner may have sent its answer before closing.
        let _ = self.0.get_ref().shutdown(Shutdown::Write);
        frame::receive(&mut &self.0).await?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }
}

impl RunnerHandle {
    /// Whether the service manager started the runner. Then only root may replace its program.
    pub fn is_service(&self) -> bool {
        self.is_service
    }

    /// Whether the runner is older than 0.4.0, so that it starts no task.
    pub(crate) fn is_too_old(&self) -> bool {
        self.is_too_old.load(Relaxed)
    }

    /// If the service manager started the runner, returns the SHA-256 of the runner's program, in
    /// hex. Only root may replace the program of such a runner. Otherwise returns `None`, because
    /// this process replaces the runner's program itself.
    pub(crate) async fn program_of_service(&self) -> Option<String> {
        if !self.is_service {
            return None;
        }
        // If the runner cannot answer, assume that its program differs from ours.
        Some(
            renew::program_of(&self.runner)
                .await
                .ok()
                .flatten()
                .unwrap_or_else(|| "unknown".into()),
        )
    }
}

impl ExecConnection {
    pub fn writer(&self) -> ExecWriter {
        ExecWriter { stream: self.stream.clone() }
    }

    /// The program's next output. The last message says how the program ended; after it comes
    /// `None`.
    ///
    /// # Errors
    /// The runner is gone.
    pub async fn read(&mut self) -> io::Result<Option<ExecOutput>> {
        frame::receive(&mut &*self.stream).await
    }
}

impl Drop for ExecConnection {
    fn drop(&mut self) {
        self.writer().end();
    }
}

impl ExecWriter {
    /// Sends input to the program: data, the end of its input, or a new terminal size.
    ///
    /// # Errors
    /// The runner is gone.
    pub async fn write(&mut self, input: &ExecInput) -> io::Result<()> {
        frame::send(&mut &*self.stream, input).await
    }

    /// Ends the program.
    pub fn end(&self) {
        // If this fails, the connection is closed already, and the program has ended too.
        let _ = self.stream.get_ref().shutdown(Shutdown::Both);
    }
}
