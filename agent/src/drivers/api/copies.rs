//! Makes and restores backups of volumes. The leader relays all data between the node that has the
//! volume and the node or bucket that stores its backups. The two sides never connect to each
//! other, so a node need not trust anyone but the managers.
//!
//! A volume moves in the same way: it is backed up to the new node, and then restored there.

use super::{
    Api,
    tasks::{exec, logs::Replies},
};
use crate::drivers::{
    copies::{
        bucket::BucketFiles,
        keeper,
        keeper::{NodeFiles, RepositoryStore, Usage},
        place::PlaceFolder,
        rate_limit::RateLimit,
        shared_pause::SharedPause,
    },
    images::RegistryLogin,
    runtime::exec::VolumeConnection,
};
use async_channel::{Receiver, Sender};
use disco_model::{
    base::{codec, ids::NodeId, limits::COPY_MS_MAX},
    io::Input,
    projects::secret::SecretValue,
    query::{Answer, Principal, Request},
    services::{
        container::Image,
        runner::{VolumeAnswer, VolumeWork},
    },
    volumes::{
        copies::{BackupOrder, BackupOutcome, BackupRecord, BucketAccess, RepositoryAccess},
        copy_progress::BackupProgress,
    },
};
use disco_os::{folder, helpers};
use disco_runner::copies::message::{
    BackupProcessRequest, FileAnswer, FileRequest, FromChild, PROGRESS_EVERY,
};
use futures_lite::{FutureExt, StreamExt, stream};
use proto::{
    v1::{self, volume_input::Input as In, volume_output::Output as Out},
    wire::refusal::{into_status, refuse},
};
use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};
use tonic::Status;

/// The answers to a request about a volume.
pub type VolumeReplies = Replies<v1::VolumeOutput>;
/// The messages that follow the first message of a request. For an import, they are the pieces of
/// an archive, followed by `end`. For a copy, they are the messages that the leader forwards from
/// the other side.
pub(super) type RequestStream = Receiver<v1::VolumeInput>;

/// Values of `VolumeAsk.work`: `COPY` for the node with the volume, and `SERVE_REPOSITORY` for the
/// node that keeps the backups. `PRUNE` is like `SERVE_REPOSITORY`, but lets files be deleted.
/// `FETCH` is for the node to which a volume moves or fails over.
pub(super) const COPY: &str = "copy";
pub(super) const SERVE_REPOSITORY: &str = "keep";
pub(super) const PRUNE: &str = "prune";
pub(super) const FETCH: &str = "fetch";
/// Like `SERVE_REPOSITORY`, but read-only, for a repository that an earlier cluster has left.
/// `VolumeAsk.folder` is the repository's whole path.
const READ: &str = "read";
/// Like `PRUNE`, for the cluster backup and its images.
pub(super) const CLUSTER_BACKUP: &str = "place";
/// Like `SERVE_REPOSITORY`, for an order with `BackupOrder::spares_disk`.
const SPARE_DISK: &str = "spare";
/// Like `SERVE_REPOSITORY`, for the backup of a device into the data dir of a server.
const FOR_DEVICE: &str = "device";
pub(super) const WORKS: [&str; 8] =
    [COPY, SERVE_REPOSITORY, SPARE_DISK, FOR_DEVICE, PRUNE, FETCH, READ, CLUSTER_BACKUP];
/// How many messages may be queued in a channel. Each message has at most `PIECE_BYTES` of data.
const QUEUED_MESSAGES_MAX: usize = 4;
/// How often an idle node sends a keepalive message, and how long a node may be silent before the
/// leader aborts the copy.
const SIGN_EVERY: Duration = Duration::from_secs(5);
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long a copy may go on without any data to relay. The limit is long, because a backup sends
/// nothing while it scans a large volume for changes.
const STILL_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long the command `backup.before` may take.
const BEFORE_MAX: Duration = Duration::from_secs(3600);

/// Starts the volume backup or restore that `order` describes, with a time limit. Reports the
/// outcome to this node's replica (the cluster logic) as `BackupFinished`. Dropping the returned
/// task stops the work.
pub fn carry_out(api: &Arc<Api>, order: BackupOrder, pause: SharedPause) -> smol::Task<()> {
    let api = api.clone();
    let spawner = api.peers.spawner().clone();
    let rate = order.rate.map(|rate| api.backup_rates.limit(order.volume, rate));
    let work = async move {
        let timeout = async {
            async_io::Timer::after(Duration::from_millis(COPY_MS_MAX)).await;
            Err(refuse("unavailable", "the backup has taken too long"))
        };
        let outcome = run_backup_or_restore(&api, &order, rate, pause)
            .or(timeout)
            .await
            .unwrap_or_else(|status| BackupOutcome::Failed(status.message().to_owned()));
        api.replica.report(Input::BackupFinished {
            repository: order.repository,
            volume: order.volume,
            step: order.step,
            outcome,
        });
    };
    spawner.0.spawn(work)
}

/// Does this node's part of a backup, restore or move of a volume, at the leader's request.
/// `request.work` names that part, and `pieces` holds the leader's further messages. Returns the
/// stream of replies, with keepalives.
///
/// # Errors
/// The runner (the process that runs tasks) does not answer, or the folder with the backups cannot
/// be opened.
pub(super) async fn serve_locally(
    api: &Arc<Api>,
    request: v1::VolumeAsk,
    pieces: RequestStream,
) -> Result<VolumeReplies, Status> {
    // This node has the volume, and must back it up or restore it.
    if request.work == COPY {
        return back_up_or_restore(api, request, pieces).await.map(with_keepalives);
    }
    // A volume is moving to this node. Fetch the images of its services in advance, to keep their
    // downtime short.
    if request.work == FETCH {
        let fetched = Box::pin(fetch_here(api.clone(), request.images));
        return Ok(with_keepalives(Box::pin(stream::once_future(fetched))));
    }

    // This node stores backups, and must serve their files. Deleting is allowed only when old
    // backups of a volume are pruned, and for the backups of the cluster's own state.
    let may_delete = [PRUNE, CLUSTER_BACKUP].contains(&request.work.as_str());
    let open = backup_folder_opener(api, request);
    let files =
        helpers::unblock(open).await.map_err(|error| refuse("unavailable", error.to_string()))?;
    Ok(with_keepalives(serve_repository(api, files, may_delete, pieces)))
}

/// Returns a function that opens a folder of backups on this node. That function blocks, so it must
/// run on a helper thread.
///
/// In the leader's `request`, the string `work` selects one of the kinds of folder below, and
/// `folder` is the path that the user has chosen, if any.
fn backup_folder_opener(
    api: &Api,
    request: v1::VolumeAsk,
) -> impl FnOnce() -> std::io::Result<Box<dyn RepositoryStore + Send>> + Send + use<> {
    let backups_dir = api.backups_dir.clone();
    let room = api.images.room.clone();
    move || -> std::io::Result<Box<dyn RepositoryStore + Send>> {
        Ok(match request.work.as_str() {
            // Read-only access, which is used to restore from the backups of an earlier cluster.
            READ => Box::new(NodeFiles::read_only(&request.folder)?),
            // The backups of the cluster's own state. `keeper` is the module that stores backups on
            // this node, and `PlaceFolder` wraps the path as a `RepositoryStore`.
            CLUSTER_BACKUP => {
                Box::new(PlaceFolder(keeper::folder_of_cluster(&backups_dir, &request.folder)?))
            }
            // The repository of one of this cluster's volumes.
            work => {
                let usage = match work {
                    _ if !request.folder.is_empty() => Usage::InFolder,
                    SPARE_DISK => Usage::OwnDisk,
                    FOR_DEVICE => Usage::Device,
                    _ => Usage::InDataDir,
                };
                let folder = keeper::folder_of(&backups_dir, &request.folder, request.number)?;
                Box::new(NodeFiles::new(folder, request.number, usage, room)?)
            }
        })
    }
}

/// Fetches and unpacks images on this node, so that a service can start soon after its volume has
/// moved here. `images` is an encoded list of images with their registry logins. The reply's
/// content means nothing, but must not be empty, because an empty one is a keepalive.
async fn fetch_here(api: Arc<Api>, images: Vec<u8>) -> Result<v1::VolumeOutput, Status> {
    let images: Vec<(Image, Option<SecretValue>)> =
        codec::decode(&images).map_err(|_| refuse("invalid", "`images` cannot be read"))?;
    for (image, login) in images {
        let failed = |reason: String| {
            refuse("unavailable", format!("the new node cannot fetch {}: {reason}", image.name))
        };
        let Some(digest) = image.digest else { continue };
        let login = login.as_ref().and_then(RegistryLogin::of);
        api.images.fetch(&image, login, |_| {}).await.map_err(|reason| failed(reason.into()))?;
        let _runner = api.runner.wake().await.map_err(|error| failed(error.to_string()))?;
        let unpacked = api.images.unpack(digest, api.runner.socket(), |_| {}).await;
        unpacked.map_err(|reason| failed(reason.into()))?;
    }
    Ok(output(vec![1]))
}

/// Makes the node to which a volume is moving fetch the images of the volume's services, and waits
/// until it has them. Does nothing if the order lists no images.
async fn prefetch_images_on_new_node(api: &Arc<Api>, order: &BackupOrder) -> Result<(), Status> {
    // In the first half of a move, the backup, the new node is the one that stores the repository.
    // In the second half, the restore, it is the one that has the volume.
    let is_backup = order.restore_from.is_none();
    let node = match &order.storage {
        RepositoryAccess::Node(keeper, _) if is_backup => keeper,
        _ => &order.volume_node,
    };

    if !order.images.is_empty() {
        let images = codec::encode(&order.images);
        let request = v1::VolumeAsk { work: FETCH.into(), images, ..Default::default() };
        CopyEndpoint::open(api, node, request).await?.answer().await?;
    }
    Ok(())
}

/// Adds an empty keepalive message whenever the stream has been idle for `SIGN_EVERY`.
fn with_keepalives(outputs: VolumeReplies) -> VolumeReplies {
    let timer = async_io::Timer::after(SIGN_EVERY);
    Box::pin(stream::unfold((outputs, timer), |(mut outputs, mut timer)| async move {
        let keepalive = async {
            (&mut timer).await;
            Some(Ok(output(Vec::new())))
        };
        let next = outputs.next().or(keepalive).await?;
        timer.set_after(SIGN_EVERY);
        Some((next, (outputs, timer)))
    }))
}

/// Returns the password that a user needs in order to open a repository with `restic`. Only
/// managers can derive the password.
///
/// # Errors
/// There is no such repository, or this node is no longer a manager.
pub(super) async fn password(api: &Api, repository: u64) -> Result<String, Status> {
    let answer = api.replica.ask(Principal::Admin, Request::RepositorySecret(repository)).await;
    let Answer::RepositorySecret(secret) = answer else { return Err(into_status(answer)) };
    let secret = secret.and_then(|secret| secret.as_bytes().try_into().ok());
    let secret = secret.ok_or_else(|| {
        refuse("not_found", format!("there are no backups with the number {repository}"))
    })?;
    Ok(disco_copies::RepositorySecret(secret).password())
}

/// Deletes the backup repository with the number `repository` from this node. `custom_folder` is
/// the folder that the user has chosen for backups, or is empty for the default folder.
///
/// # Errors
/// A disk error occurred.
pub(super) async fn delete(
    api: &Api,
    repository: u64,
    custom_folder: String,
) -> std::io::Result<()> {
    let backups_dir = api.backups_dir.clone();
    helpers::unblock(move || {
        folder::delete(&keeper::folder_of(&backups_dir, &custom_folder, repository)?)
    })
    .await
}

/// Deletes the backup repository `number` from its bucket, in the background. Reports the result to
/// this node's cluster logic as `VolumeDeleted`, which serves for volumes and repositories alike.
///
/// Reports a failure at once if another such deletion is still running.
pub(crate) fn delete_from_bucket(api: &Arc<Api>, number: u64, access: BucketAccess) {
    // Opening a bucket needs a local folder for temporary files. Use the node's backup folder.
    let (api, spool) = (api.clone(), api.backups_dir.clone());
    let spawner = api.peers.spawner().clone();
    let work = async move {
        // Delete from only one bucket at a time, so that a storage service that does not answer
        // cannot block all helper threads.
        static DELETION_LOCK: smol::lock::Mutex<()> = smol::lock::Mutex::new(());
        let Some(_lock) = DELETION_LOCK.try_lock() else {
            return api.replica.report(Input::VolumeDeleted { number, ok: false });
        };
        let result = helpers::unblock(move || BucketFiles::new(&access, spool)?.delete_all()).await;
        let ok = result
            .inspect_err(|error| log::warn!("cannot delete old backups of a volume: {error}"))
            .is_ok();
        api.replica.report(Input::VolumeDeleted { number, ok });
    };
    spawner.0.spawn(work).detach();
}

fn output(piece: Vec<u8>) -> v1::VolumeOutput {
    v1::VolumeOutput { output: Some(Out::Piece(piece)) }
}

/// Gives the leader access to a backup repository on this node. `files` is the repository's
/// storage, and `pieces` are the leader's requests, such as to read or write a file. Returns the
/// stream of answers. Deleting files is allowed only with `may_delete`.
fn serve_repository(
    api: &Api,
    mut files: Box<dyn RepositoryStore + Send>,
    may_delete: bool,
    pieces: RequestStream,
) -> VolumeReplies {
    let (request_sender, requests) = async_channel::bounded(QUEUED_MESSAGES_MAX);
    let (answer_sender, answers) = async_channel::bounded(QUEUED_MESSAGES_MAX);
    let forward_requests = async move {
        while let Ok(v1::VolumeInput { input: Some(In::Data(piece)) }) = pieces.recv().await {
            if request_sender.send(piece).await.is_err() {
                return;
            }
        }
    };
    api.peers.spawner().0.spawn(forward_requests).detach();
    // `keeper::serve` answers the requests with blocking I/O until the leader closes the stream. It
    // gets a thread of its own, because backups that wait for a shared pause could otherwise occupy
    // all helper threads.
    let serve = move || keeper::serve(&mut *files, may_delete, &requests, &answer_sender);
    if let Err(error) = thread::Builder::new().spawn(serve) {
        let failure = refuse("unavailable", format!("cannot start a thread for backups: {error}"));
        return Box::pin(stream::once(Err(failure)));
    }
    Box::pin(answers.map(|piece| Ok(output(piece))))
}

/// Has the runner start the process that backs up or restores a volume. Forwards the leader's
/// `messages` to that process, and returns the stream of its replies.
async fn back_up_or_restore(
    api: &Api,
    request: v1::VolumeAsk,
    messages: RequestStream,
) -> Result<VolumeReplies, Status> {
    let runner_error = |error: std::io::Error| {
        refuse(
            "unavailable",
            format!("the runner (the process that runs tasks) does not answer: {error}"),
        )
    };
    let child = api
        .runner
        .volume(request.name, request.number, VolumeWork::BackUpOrRestore, None)
        .await
        .map_err(runner_error)?;
    Ok(talk_to_child(api, child, messages))
}

/// Connects the leader's messages to a child process that works on a volume or a backup repository.
/// Writes each of the `pieces` to `child`, and returns the stream of its messages. That stream ends
/// when the child closes the connection, or after the first error.
pub(super) fn talk_to_child(
    api: &Api,
    child: VolumeConnection,
    pieces: RequestStream,
) -> VolumeReplies {
    let child = Arc::new(child);
    let writer = child.clone();
    let forward_input = async move {
        while let Ok(v1::VolumeInput { input: Some(In::Data(piece)) }) = pieces.recv().await {
            if writer.write_message(&piece).await.is_err() {
                return;
            }
        }
        // The leader has closed the stream, so the process must end.
        writer.close();
    };
    api.peers.spawner().0.spawn(forward_input).detach();
    Box::pin(stream::unfold(Some(child), move |child| async move {
        let child = child?;
        match child.read_message().await {
            Ok(Some(piece)) => match codec::decode(&piece) {
                // The runner (the root process) answers on this connection if it refuses to start
                // the child. No message from the child itself decodes as `Refused`.
                Ok(VolumeAnswer::Refused(reason)) => Some((Err(refuse("invalid", reason)), None)),
                _ => Some((Ok(output(piece)), Some(child))),
            },
            Ok(None) => None,
            Err(error) => Some((
                Err(refuse("unavailable", format!("the backup process has failed: {error}"))),
                None,
            )),
        }
    }))
}

/// One side of a copy, as the leader sees it: the node with the volume, or the node or bucket with
/// the repository.
pub(super) struct CopyEndpoint {
    /// The name of this side in error messages.
    what: &'static str,
    input: Sender<v1::VolumeInput>,
    outputs: VolumeReplies,
    last_message_at: Instant,
    /// Whether this side may only read the repository.
    only_reads: bool,
}

impl CopyEndpoint {
    /// Asks `node` to do its part of a volume backup, restore or move, and returns the connection
    /// to it. If `node` is this node, the request is served directly.
    async fn open(
        api: &Arc<Api>,
        (node, address): &(NodeId, String),
        request: v1::VolumeAsk,
    ) -> Result<CopyEndpoint, Status> {
        // `work` names the node's part. Describe that part for error messages.
        let description = match request.work.as_str() {
            COPY => "the node of the volume",
            FETCH => "the new node",
            _ => "the node that keeps the backups",
        };
        let (input, pieces) = async_channel::bounded(QUEUED_MESSAGES_MAX);
        let outputs = if *node == api.node {
            serve_locally(api, request, pieces).await?
        } else {
            let input =
                stream::once(v1::VolumeInput { input: Some(In::Ask(request)) }).chain(pieces);
            Box::pin(api.peers.volume_stream(*node, address, input).await?)
        };
        Ok(CopyEndpoint {
            what: description,
            input,
            outputs,
            last_message_at: Instant::now(),
            only_reads: false,
        })
    }

    /// Creates an endpoint that is served within this process. `serve` gets the stream of messages
    /// that are sent to the endpoint, and returns its replies. `what` names the endpoint in errors.
    pub(super) fn new(
        what: &'static str,
        serve: impl FnOnce(RequestStream) -> VolumeReplies,
    ) -> CopyEndpoint {
        let (input, pieces) = async_channel::bounded(QUEUED_MESSAGES_MAX);
        CopyEndpoint {
            what,
            input,
            outputs: with_keepalives(serve(pieces)),
            last_message_at: Instant::now(),
            only_reads: false,
        }
    }

    /// Connects to the node or bucket that stores the backup repository `number`. `work` is one of:
    ///
    /// - `SERVE_REPOSITORY`, `SPARE_DISK` or `FOR_DEVICE`: for backups and restores.
    /// - `PRUNE`: the same, but files may also be deleted.
    /// - `CLUSTER_BACKUP`: for the backup of the cluster's state.
    pub(super) async fn connect_to_backup_storage(
        api: &Arc<Api>,
        access: &RepositoryAccess,
        number: u64,
        work: &str,
    ) -> Result<CopyEndpoint, Status> {
        match access {
            RepositoryAccess::Node(node, folder) => {
                let folder = folder.clone().unwrap_or_default();
                CopyEndpoint::open(
                    api,
                    node,
                    v1::VolumeAsk { number, work: work.into(), folder, ..Default::default() },
                )
                .await
            }

            // The repository was left by an earlier cluster, in a folder that any of `nodes` may
            // have mounted. Use the first node that can open it. `READ` opens it read-only.
            RepositoryAccess::Mounted(nodes, path) => {
                let request =
                    v1::VolumeAsk { work: READ.into(), folder: path.clone(), ..Default::default() };
                let mut opened =
                    Err(refuse("unavailable", format!("no node is ready to read {path}")));
                for node in nodes {
                    opened = CopyEndpoint::open(api, node, request.clone()).await;
                    if opened.is_ok() {
                        break;
                    }
                }
                opened
            }
            RepositoryAccess::Bucket(access) => {
                let files = BucketFiles::new(access, api.backups_dir.clone())
                    .map_err(|error| refuse("invalid", error.to_string()))?;
                Ok(CopyEndpoint::new("the bucket", |pieces| {
                    serve_repository(api, Box::new(files), work == PRUNE, pieces)
                }))
            }
        }
    }

    /// Sends one message to this endpoint. Fails if the endpoint has closed the connection, or
    /// accepts nothing for `SILENCE_MAX`.
    pub(super) async fn send(&mut self, piece: Vec<u8>) -> Result<(), Status> {
        let description = self.what;
        let input = &self.input;
        let timeout = async {
            async_io::Timer::after(SILENCE_MAX).await;
            Err(gone(description, "has stopped accepting data"))
        };
        let send = async {
            let sent = input.send(v1::VolumeInput { input: Some(In::Data(piece)) }).await;
            sent.map_err(|_| gone(description, "has closed the connection"))
        };
        send.or(timeout).await
    }

    /// The node's next message. An empty message is a keepalive.
    async fn next(&mut self) -> Result<Vec<u8>, Status> {
        let next = self.outputs.next().await;
        self.last_message_at = Instant::now();
        match next {
            Some(Ok(v1::VolumeOutput { output: Some(Out::Piece(piece)) })) => Ok(piece),
            Some(Err(status)) => Err(status),
            _ => Err(gone(self.what, "has closed the connection")),
        }
    }

    /// Returns the next message, skipping keepalives. Fails if the endpoint sends nothing at all
    /// for `SILENCE_MAX`.
    pub(super) async fn answer(&mut self) -> Result<Vec<u8>, Status> {
        loop {
            let piece = proto::with_timeout(SILENCE_MAX, self.next()).await;
            let piece = piece.ok_or_else(|| gone(self.what, "does not answer any more"))??;
            if !piece.is_empty() {
                return Ok(piece);
            }
        }
    }

    /// Fails if the endpoint has sent nothing, not even a keepalive, for `SILENCE_MAX`.
    fn check(&self) -> Result<(), Status> {
        if self.last_message_at.elapsed() > SILENCE_MAX {
            Err(gone(self.what, "does not answer any more"))
        } else {
            Ok(())
        }
    }
}

fn gone(what: &str, how: &str) -> Status {
    refuse("unavailable", format!("{what} {how}"))
}

/// Runs the user's command `backup.before`, such as a database dump, in the task that the order
/// names, and waits for it to succeed. Does nothing if the order names no task.
async fn run_pre_backup_command(api: &Arc<Api>, order: &BackupOrder) -> Result<(), Status> {
    let Some(task) = &order.task else { return Ok(()) };
    if let Some(name) = order.options.secrets().next() {
        return Err(refuse("unavailable", format!("`backup.before` needs the secret `{name}`")));
    }
    let timeout = async {
        async_io::Timer::after(BEFORE_MAX).await;
        Err(refuse("unavailable", "it did not finish within an hour"))
    };
    let result = exec::run_to_completion(
        api,
        &order.volume_node,
        task,
        "backup.before",
        &order.options.pre_backup_command,
    )
    .or(timeout)
    .await;
    result.map_err(|status| {
        refuse("unavailable", format!("`backup.before` has failed in {task}: {}", status.message()))
    })
}

/// Runs the backup or restore of a volume that `order` describes, and returns the checked outcome.
/// Relays the messages between the `holder`, which is the node that has the volume, and the
/// `keeper`, which is the node or bucket that stores the backups.
async fn run_backup_or_restore(
    api: &Arc<Api>,
    order: &BackupOrder,
    rate: Option<RateLimit>,
    mut pause: SharedPause,
) -> Result<BackupOutcome, Status> {
    pause.take_turn().await;
    run_pre_backup_command(api, order).await?;
    // This does nothing unless the volume is going to another node.
    prefetch_images_on_new_node(api, order).await?;

    let is_restore = order.restore_from.is_some();
    let work = match order.storage {
        RepositoryAccess::Node(_, None)
            if order.is_on_device && !is_restore && order.step.is_none() =>
        {
            FOR_DEVICE
        }
        _ if order.spares_disk => SPARE_DISK,
        _ => SERVE_REPOSITORY,
    };
    let keeper =
        CopyEndpoint::connect_to_backup_storage(api, &order.storage, order.repository, work)
            .await?;
    let request = v1::VolumeAsk {
        name: order.name.clone(),
        number: order.volume,
        work: COPY.into(),
        ..Default::default()
    };
    let mut holder = CopyEndpoint::open(api, &order.volume_node, request).await?;
    // The repository may be that of the device which this one replaces.
    holder.only_reads = order.is_on_device && is_restore;
    holder.send(codec::encode(&BackupProcessRequest::of(order))).await?;

    // `order.step` is set if this is one step of a move. A move creates a new volume, and shows its
    // progress for that volume.
    let volume = match order.step {
        Some((new_volume, _move_step)) => new_volume,
        None => order.volume,
    };
    let report_progress =
        |progress| api.replica.report(Input::BackupProgressed { volume, progress });
    let mut outcome = relay(holder, keeper, rate, Some(&mut pause), report_progress).await?;

    // Backups of one moment get the same time, so that `--at` selects all of them or none.
    if let (BackupOutcome::BackedUp(backup), Some(after)) = (&mut outcome, pause.paused_after()) {
        backup.at_ms = order.at_ms + after.as_millis() as u64;
    }

    // During a long transfer, the new node may have deleted the prefetched images as unused.
    prefetch_images_on_new_node(api, order).await?;
    Ok(checked_outcome(outcome, order))
}

/// Corrects or rejects the `outcome` that a node has reported for a backup or restore, if it does
/// not fit the `order`. The leader does not trust the node, which may be compromised.
fn checked_outcome(outcome: BackupOutcome, order: &BackupOrder) -> BackupOutcome {
    let is_restore = order.restore_from.is_some();
    let mismatch = || BackupOutcome::Failed("the node's answer does not match the request".into());
    match outcome {
        // `BackedUp` is the success of a backup, and `Restored` that of a restore.
        BackupOutcome::BackedUp(_) if is_restore => mismatch(),
        BackupOutcome::Restored if !is_restore => mismatch(),
        // The backup's timestamp must not be earlier than the order's. Otherwise a node could
        // report an old timestamp and make the leader order new backups endlessly.
        BackupOutcome::BackedUp(backup) => {
            BackupOutcome::BackedUp(BackupRecord { at_ms: backup.at_ms.max(order.at_ms), ..backup })
        }
        BackupOutcome::Large if !order.reports_large => mismatch(),
        // `is_filled` says that the node has restored the readable files of a damaged backup.
        // Accept such an incomplete volume only if the order allows it.
        BackupOutcome::Damaged { reason, is_filled } => {
            BackupOutcome::Damaged { reason, is_filled: is_filled && order.may_lack_files }
        }
        other => other,
    }
}

/// Relays messages between `holder`, a process that works on a backup repository, and `keeper`, the
/// node or bucket that stores it, until the process reports its outcome. `rate` limits the traffic.
/// `pause` is where a backup meets the others that share its pause.
///
/// Fails if either side breaks off or is silent for `SILENCE_MAX`, or if nothing has been relayed
/// for `STILL_MAX`.
pub(super) async fn relay(
    mut holder: CopyEndpoint,
    mut keeper: CopyEndpoint,
    mut rate: Option<RateLimit>,
    mut pause: Option<&mut SharedPause>,
    report_progress: impl Fn(BackupProgress),
) -> Result<BackupOutcome, Status> {
    keeper.last_message_at = Instant::now();
    let [mut last_relayed_at, mut last_reported_at] = [Instant::now(); 2];
    loop {
        if last_relayed_at.elapsed() > STILL_MAX {
            return Err(gone(holder.what, "has made no progress for a day"));
        }
        keeper.check()?;
        holder.check()?;

        let timeout = async {
            async_io::Timer::after(SILENCE_MAX).await;
            None
        };
        let from_holder = async { Some((true, holder.next().await)) };
        let from_keeper = async { Some((false, keeper.next().await)) };
        let next: Option<(bool, Result<Vec<u8>, Status>)> =
            from_holder.or(from_keeper).or(timeout).await;

        match next {
            // An empty message is a keepalive.
            Some((_, Ok(piece))) if piece.is_empty() => {}
            Some((from_holder, Ok(piece))) => {
                // The holder's progress and outcome are meant for the leader. All else is passed
                // on.
                let message = if from_holder { codec::decode(&piece).ok() } else { None };
                if holder.only_reads
                    && matches!(message, Some(FromChild::Request(FileRequest::Put { .. })))
                {
                    return Err(refuse("denied", "a restore may not write to the backups"));
                }
                let for_leader =
                    message.filter(|message| !matches!(message, FromChild::Request(_)));
                if let Some(FromChild::Progress(progress)) = for_leader {
                    // A node must not be able to flood the replica.
                    if last_reported_at.elapsed() > PROGRESS_EVERY / 2 {
                        report_progress(progress);
                        last_reported_at = Instant::now();
                    }
                    continue;
                }
                if let Some(FromChild::Finished(outcome)) = for_leader {
                    return Ok(outcome);
                }
                if let (Some(FromChild::Meet), Some(pause)) = (for_leader, &mut pause) {
                    pause.meet().await;
                    holder.send(codec::encode(&FileAnswer::Done)).await?;
                } else {
                    if let Some(rate) = &mut rate {
                        rate.pace(piece.len()).await;
                    }
                    let receiver = if from_holder { &mut keeper } else { &mut holder };
                    receiver.send(piece).await?;
                }
                // This loop did not read from either side while it was waiting above. So reset the
                // timeouts of both sides.
                last_relayed_at = Instant::now();
                (keeper.last_message_at, holder.last_message_at) =
                    (last_relayed_at, last_relayed_at);
            }
            Some((_, Err(status))) => return Err(status),
            None => {}
        }
    }
}
