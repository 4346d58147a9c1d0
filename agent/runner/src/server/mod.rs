//! Serves the Unix socket of the runner, the process that starts and stops this node's tasks.
//! Disco's daemon sends its requests there.
//!
//! Each connection is served concurrently. The runner's main loop, the supervisor, owns the running
//! tasks, so a handler that needs them sends it a `Message`.

mod volume_data;

use crate::{
    container::{self, network::switch::SharedSwitch},
    docker, layers, lease,
    memory::GuardHandle,
    message::Message,
    mirror, network, record,
    renewal::{self, UpgradeRequest},
    storage, tasks,
};
use async_channel::{Receiver, Sender};
use disco_model::{
    base::{cow_arc::CowArc, digest::Digest, ids::ClusterId},
    services::{
        container::{MountSource, is_cdi_device},
        runner::{ExecOptions, NodeInfo, RenewResult, Reply, Request},
        task::TaskCall,
    },
    volumes::{
        files::{FilesTarget, FilesWork},
        neighbours::{NeighbourQuery, NeighbourReport},
    },
};
use disco_os::{helpers, resident, syscall, user_namespace::with_all_files};
use smol::{Async, Executor};
use std::{
    collections::BTreeSet,
    convert::Infallible,
    io::{self, ErrorKind},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    sync::Arc,
    time::Duration,
};

/// How long to wait after accept(2) has failed.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// What each connection needs.
#[derive(Clone)]
pub(super) struct Shared {
    /// The daemon's user.
    pub(super) daemon: u32,
    pub(super) layers: Arc<Path>,
    pub(super) switch: SharedSwitch,
    pub(super) guard: GuardHandle,
    pub(super) lease: Arc<lease::NodeLease>,
    pub(super) spawner: Arc<Executor<'static>>,
    pub(super) messages: Sender<Message>,
    /// See `Supervisor::open_requests`.
    pub(super) open_requests: Arc<()>,
}

/// Accepts connections for ever, and serves each one from root or the daemon's user in a task of
/// its own. Connections from other users are closed.
pub(super) async fn accept(listener: &Async<UnixListener>, shared: Shared) -> Infallible {
    let mut connection = 0;
    loop {
        connection += 1;
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // This can happen if no file descriptor is free. Such an error must not end the runner,
            // because the tasks depend on it.
            Err(error) => {
                log::warn!("cannot accept a connection from the daemon: {error}");
                async_io::Timer::after(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        if is_allowed(&stream, shared.daemon) {
            shared.spawner.spawn(await_request(connection, stream, shared.clone())).detach();
        }
    }
}

/// Only root and the daemon's user may use the runner. The socket's mode keeps others out already,
/// but the mode could be changed by mistake.
fn is_allowed(stream: &Async<UnixStream>, daemon: u32) -> bool {
    rustix::net::sockopt::socket_peercred(stream)
        .is_ok_and(|peer| [0, daemon].contains(&peer.uid.as_raw()))
}

/// Waits for a connection's first request, and serves it. The daemon holds a silent connection for
/// each task whose image it fetches, so nothing large is allocated before the request arrives. Such
/// a connection keeps an idle runner from exiting, and so does a request that is being served.
async fn await_request(connection: u64, stream: Async<UnixStream>, shared: Shared) {
    let mut open_request = Some(Arc::downgrade(&shared.open_requests));
    let serving = match disco_os::frame::receive::<Request>(&mut &stream).await {
        Ok(Some(request)) => {
            // These connections can last for as long as the node runs.
            if matches!(request, Request::Hello(_) | Request::Link(_) | Request::Docker { .. }) {
                open_request = None;
            }
            Box::pin(serve(connection, stream, request, shared))
        }
        Ok(None) => return,
        Err(error) => return log_broken_connection(&error),
    };
    serving.await;
    drop(open_request);
}

/// Serves one connection to the runner's socket. The first `request` determines what the connection
/// is used for: `Hello` opens the daemon's lasting connection for task calls, and the others each
/// begin one job.
///
/// The supervisor gets a message before and after each long job, so that the runner does not exit
/// or replace its binary meanwhile.
///
/// A future is as large as its largest branch, and hundreds of small requests can arrive together.
/// So the large branches are boxed.
async fn serve(connection: u64, stream: Async<UnixStream>, request: Request, shared: Shared) {
    let Shared { daemon, layers, switch, guard, lease, spawner, messages, .. } = shared;
    let stream = Arc::new(stream);
    let result = match request {
        Request::Hello(node) => {
            Box::pin(serve_task_calls(connection, node, stream, &lease, spawner, messages)).await
        }
        Request::Exec(order) => {
            Box::pin(serve_exec(&stream, order, ExecOptions::default(), &messages)).await
        }
        Request::ExecAs { order, user } => {
            let options = ExecOptions { user: Some(user), is_detached: false };
            Box::pin(serve_exec(&stream, order, options, &messages)).await
        }
        Request::ExecDetached { order, user } => {
            Box::pin(serve_exec(&stream, order, ExecOptions { user, is_detached: true }, &messages))
                .await
        }
        Request::Usage => {
            send_result_of(&stream, running_tasks(&messages).await, tasks::usage::of_tasks).await
        }
        Request::Disks => serve_disk_test(&stream, layers, &messages).await,
        Request::Memory => disco_os::frame::send(&mut &*stream, &guard.report().await).await,
        Request::NetworkTrouble => disco_os::frame::send(&mut &*stream, &switch.trouble()).await,
        Request::TryContainers => {
            send_result_of(&stream, layers, |it| container::obstacles(runner_folder_of(&it))).await
        }
        Request::DiskUse => send_disk_usage(&stream, layers).await,
        Request::CleanBuildCache { cluster, order } => {
            let cache = storage::build_cache::folder(runner_folder_of(&layers), cluster);
            let clean = move |tasks: Vec<_>| storage::build_cache::serve(&cache, &order, &tasks);
            let _ = messages.send(Message::JobStarted).await;
            let result = send_result_of(&stream, running_tasks(&messages).await, clean).await;
            let _ = messages.send(Message::JobEnded).await;
            result
        }
        Request::MeasureCaches { cluster, keep } => {
            Box::pin(send_cache_bytes(&stream, layers, cluster, keep, &messages)).await
        }
        Request::FolderSums(path) => send_folder_checksums(&stream, path).await,
        // This request asks either whether a device such as a GPU exists, or whether a path has
        // data.
        Request::IsFilled(name) if is_cdi_device(&name) => {
            send_result_of(&stream, name, |name| container::cdi::has_device(&name)).await
        }
        Request::IsFilled(path) => send_whether_path_has_data(&stream, path).await,
        Request::Layer { digest, bytes, below } => {
            let _ = messages.send(Message::JobStarted).await;
            let result = Box::pin(layers::unpack(&layers, &stream, bytes, digest, &below)).await;
            let _ = messages.send(Message::JobEnded).await;
            result
        }
        // The daemon uses this empty request as a ping.
        Request::Layers { wanted, keep: None, syncs: None } if wanted.is_empty() => {
            disco_os::frame::send(&mut &*stream, &wanted).await
        }
        Request::Layers { wanted, keep, syncs } => {
            serve_missing_layers(&stream, layers, wanted, keep, syncs == Some(true), &messages)
                .await
        }
        Request::DeleteLayers(unused) => delete_layers(&stream, layers, unused, &messages).await,
        Request::Link(request) => {
            Box::pin(network::links::serve(&stream, request, daemon, &switch, &messages)).await
        }
        Request::Neighbours { cluster, query } => {
            let runner_folder = runner_folder_of(&layers);
            Box::pin(serve_neighbours(&stream, runner_folder, cluster, &query, &messages)).await
        }
        Request::Docker { socket, query } => {
            Box::pin(docker::serve(&stream, Path::new(&socket), query)).await
        }
        Request::Volume { cluster, name, number, work, size, device } => {
            let _ = messages.send(Message::JobStarted).await;
            let request =
                volume_data::VolumeRequest { cluster, name: &name, number, work, size, device };
            let result = Box::pin(volume_data::serve(
                runner_folder_of(&layers),
                &stream,
                request,
                &messages,
            ))
            .await;
            let _ = messages.send(Message::JobEnded).await;
            result
        }
        Request::MirrorSupport => disco_os::frame::send(&mut &*stream, &mirror::support()).await,
        Request::Mirror { node, folder, order } => {
            let _ = messages.send(Message::JobStarted).await;
            let runner_folder = runner_folder_of(&layers).into();
            let result =
                Box::pin(volume_data::serve_mirror(runner_folder, &stream, node, folder, order))
                    .await;
            let _ = messages.send(Message::JobEnded).await;
            result
        }
        Request::Files { node, place, work } => {
            Box::pin(serve_files(&stream, (node, place, work), &messages)).await
        }
        Request::Program => send_binary_digest(&stream).await,
        Request::Renew { program } => Box::pin(serve_upgrade(&stream, program, &messages)).await,
        Request::Adopt { sha256 } => Box::pin(renewal::start_adoption(&stream, sha256)).await,
        // A task call is valid only after `Hello`.
        Request::Call { .. } => Ok(()),
    };
    if let Err(error) = result {
        log_broken_connection(&error);
    }
}

/// Logs `error`, unless it is a reset. A program of `disco exec` often ends before the runner has
/// read all input that the daemon sent for it. The kernel then resets the connection.
fn log_broken_connection(error: &io::Error) {
    if error.kind() != ErrorKind::ConnectionReset {
        log::warn!("a connection from the daemon broke: {error}");
    }
}

/// Sends how much disk space the files in the runner's folder take.
async fn send_disk_usage(stream: &Async<UnixStream>, layers_folder: Arc<Path>) -> io::Result<()> {
    let usage = |layers: Arc<Path>| {
        with_all_files(|| Ok(storage::disk_report::usage(runner_folder_of(&layers))))
            .unwrap_or_default()
    };
    send_result_of(stream, layers_folder, usage).await
}

/// Sends the disk space of the idle build caches of `cluster`, and of the layers that are neither in
/// `keep` nor a running task's.
async fn send_cache_bytes(
    stream: &Async<UnixStream>,
    layers_folder: Arc<Path>,
    cluster: ClusterId,
    keep: Vec<Digest>,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let keep = with_layers_in_use(keep, messages).await;
    let cache = storage::build_cache::folder(runner_folder_of(&layers_folder), cluster);
    let measure = move |tasks: Vec<_>| {
        let bytes = || {
            let of_builds = storage::build_cache::unused_bytes(&cache, &tasks);
            Ok(layers::bytes_outside(&layers_folder, &keep) + of_builds)
        };
        with_all_files(bytes).unwrap_or(0)
    };
    send_result_of(stream, running_tasks(messages).await, measure).await
}

/// Sends the checksums of the folder at `path`, or `None` if it cannot be read.
async fn send_folder_checksums(stream: &Async<UnixStream>, path: String) -> io::Result<()> {
    let sums = |path: String| with_all_files(|| disco_os::folder::sums::of(path.as_ref())).ok();
    send_result_of(stream, path, sums).await
}

/// Sends whether there is data at `path`. If that cannot be found out, the answer is yes.
async fn send_whether_path_has_data(stream: &Async<UnixStream>, path: String) -> io::Result<()> {
    let has_data =
        |path: String| with_all_files(|| disco_os::disk::has_data(path.as_ref())).unwrap_or(true);
    send_result_of(stream, path, has_data).await
}

/// Tests the runner's own disk and the disks that running tasks write to, and sends the results.
async fn serve_disk_test(
    stream: &Async<UnixStream>,
    layers_folder: Arc<Path>,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let result = send_result_of(stream, written_mounts(messages).await, move |mounts| {
        storage::disk_report::test(runner_folder_of(&layers_folder), &mounts)
    })
    .await;

    // Even an idle node asks this regularly, so release the memory that answering has paged in.
    syscall::give_back_memory();
    result
}

/// Sends the list of the `needed` image layers that are not unpacked yet. If `keep` is given, first
/// deletes all layers except those in `keep` and those of running tasks. With `syncs`, first waits
/// until all layers are on the disk.
async fn serve_missing_layers(
    stream: &Async<UnixStream>,
    layers_folder: Arc<Path>,
    needed: Vec<Digest>,
    keep: Option<Vec<Digest>>,
    syncs: bool,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let keep = match keep {
        Some(keep) => Some(with_layers_in_use(keep, messages).await),
        None => None,
    };
    let missing = helpers::unblock(move || {
        if let Some(keep) = keep
            && let Err(error) = layers::keep_only(&layers_folder, &keep)
        {
            log::warn!("cannot delete unused layers of images: {error}");
        }
        if syncs && let Err(error) = layers::sync_new(&layers_folder) {
            log::warn!("cannot sync new layers of images to the disk: {error}");
        }
        layers::missing(&layers_folder, &needed)
    });
    disco_os::frame::send(&mut &*stream, &missing.await).await
}

/// Deletes those of the `unused` layers that no running task has, and sends an empty list.
async fn delete_layers(
    stream: &Async<UnixStream>,
    layers_folder: Arc<Path>,
    mut unused: Vec<Digest>,
    messages: &Sender<Message>,
) -> io::Result<()> {
    let in_use = with_layers_in_use(Vec::new(), messages).await;
    unused.retain(|layer| !in_use.contains(layer));
    let delete = move |unused: Vec<Digest>| {
        if let Err(error) = unused.iter().try_for_each(|it| layers::delete_one(&layers_folder, it))
        {
            log::warn!("cannot delete unused layers: {error}");
        }
        Vec::<Digest>::new()
    };
    send_result_of(stream, unused, delete).await
}

/// Sends the SHA-256 of the runner's binary, which identifies its version.
async fn send_binary_digest(stream: &Async<UnixStream>) -> io::Result<()> {
    let digest = helpers::unblock(resident::own_program).await?.as_str();
    disco_os::frame::send(&mut &*stream, &digest).await
}

/// Validates a request to replace the runner's binary with the file `binary`. A valid request goes
/// to the supervisor, and is answered later. An invalid one is refused at once.
async fn serve_upgrade(
    stream: &Arc<Async<UnixStream>>,
    binary: String,
    messages: &Sender<Message>,
) -> io::Result<()> {
    match UpgradeRequest::new(stream.clone(), binary.into()).await {
        Ok(request) => {
            let _ = messages.send(Message::UpgradeRequested(request)).await;
            Ok(())
        }
        Err(error) => {
            disco_os::frame::send(&mut &**stream, &RenewResult::Refused(error.into())).await
        }
    }
}

/// Returns the runner's folder, which is the parent of the folder with the image layers.
fn runner_folder_of(layers: &Path) -> &Path {
    layers.parent().unwrap_or(layers)
}

/// Runs `work(input)` on a helper thread, because it may wait for a disk, and sends the result.
async fn send_result_of<T: Send + 'static, A: minicbor::Encode<()> + Send + 'static>(
    stream: &Async<UnixStream>,
    input: T,
    work: impl FnOnce(T) -> A + Send + 'static,
) -> io::Result<()> {
    disco_os::frame::send(&mut &*stream, &helpers::unblock(move || work(input)).await).await
}

/// Asks the supervisor for the records of the running tasks.
async fn running_tasks(messages: &Sender<Message>) -> Vec<CowArc<record::TaskFile>> {
    let (answer, tasks) = async_channel::bounded(1);
    let _ = messages.send(Message::ListRunningTasks { answer }).await;
    tasks.recv().await.unwrap_or_default()
}

/// Asks the supervisor which mounts the running tasks write to.
async fn written_mounts(messages: &Sender<Message>) -> Vec<storage::disk_report::WritableMounts> {
    let (answer, mounts) = async_channel::bounded(1);
    let _ = messages.send(Message::ListWrittenMounts { answer }).await;
    mounts.recv().await.unwrap_or_default()
}

/// Tells the daemon about "neighbours": other containers on the machine, such as Docker's, that
/// write to the same folders as the bind mounts of Disco's tasks.
///
/// The daemon either asks once about given paths, or regularly about the mounts of all running
/// tasks (`of_running_tasks`).
async fn serve_neighbours(
    stream: &Async<UnixStream>,
    runner_folder: &Path,
    cluster: ClusterId,
    query: &NeighbourQuery,
    messages: &Sender<Message>,
) -> io::Result<()> {
    // The regular query must be cheap, because even an idle node sends it. So answer at once if no
    // task writes to a bind mount. That shortcut does not work if the query also asks for the
    // containers of some Docker Compose projects (`stacks`), which always needs a search.
    let is_only_about_running_tasks = query.of_running_tasks && query.stacks.is_empty();
    if is_only_about_running_tasks && !does_any_task_write_to_bind_mount(messages).await {
        return disco_os::frame::send(&mut &*stream, &NeighbourReport::default()).await;
    }

    // `JobStarted` keeps the runner from exiting until `JobEnded`.
    let _ = messages.send(Message::JobStarted).await;
    let report = if query.of_running_tasks {
        // This skips the search if recent searches have found nothing, and the machine still has
        // the same containers.
        storage::neighbours::search_if_changed(runner_folder, cluster, query).await
    } else {
        storage::neighbours::search_other_writers(runner_folder, cluster, query).await
    };
    let _ = messages.send(Message::JobEnded).await;
    disco_os::frame::send(&mut &*stream, &report?).await
}

async fn does_any_task_write_to_bind_mount(messages: &Sender<Message>) -> bool {
    written_mounts(messages).await.iter().any(|mounts| mounts.has_bind_mount())
}

/// Runs a program of `disco exec` or `disco run` in a task, with its input and output on `stream`.
/// A task that exists only for this program is killed afterwards.
async fn serve_exec(
    stream: &Async<UnixStream>,
    order: disco_model::services::runner::ExecOrder,
    options: ExecOptions,
    messages: &Sender<Message>,
) -> io::Result<()> {
    // Ask the supervisor for the task. It counts this as a background job until the last message
    // below, so the runner does not exit meanwhile.
    let (answer, target) = async_channel::bounded(1);
    let _ = messages.send(Message::Exec { task: order.task, answer }).await;
    let target = target.recv().await.unwrap_or_else(|_| Err("the runner is shutting down".into()));
    let task = order.task;
    let exists_only_for_program = target.as_ref().is_ok_and(tasks::exec::ExecTarget::is_run_task);
    let result = tasks::exec::serve(stream, target, order, options).await;
    if exists_only_for_program {
        let _ = messages.send(Message::KillRunTask { task, if_unused: false }).await;
    }
    let _ = messages.send(Message::JobEnded).await;
    result
}

/// Reads or writes files for `disco cp`. The supervisor counts this as a background job, so that
/// the runner does not exit meanwhile.
async fn serve_files(
    stream: &Async<UnixStream>,
    request: (NodeInfo, FilesTarget, FilesWork),
    messages: &Sender<Message>,
) -> io::Result<()> {
    let task = match &request {
        (_node, FilesTarget::Task { number, .. }, _work) => Some(*number),
        _ => None,
    };
    // Ask the supervisor for the runner's settings, and whether the task's program has started.
    let (answer, reply) = async_channel::bounded(1);
    let _ = messages.send(Message::Files { task, answer }).await;
    let (context, has_begun) = reply.recv().await.map_err(io::Error::other)?;
    let result = container::files::serve(stream, context, has_begun, request).await;
    let _ = messages.send(Message::JobEnded).await;
    result
}

/// Returns `keep` plus the layers that are in use by running tasks.
async fn with_layers_in_use(keep: Vec<Digest>, messages: &Sender<Message>) -> BTreeSet<Digest> {
    let tasks = running_tasks(messages).await;
    let images = tasks.iter().filter_map(|task| task.image.as_ref());
    let containers = tasks.iter().flat_map(|task| &task.order.spec.container);
    let uploads = containers.flat_map(|it| &it.mounts).filter_map(|mount| match &mount.source {
        MountSource::Local(files) => Some(files.packed?.layer),
        _ => None,
    });
    let in_use = images.flat_map(|image| image.layers.iter().copied()).chain(uploads);
    keep.into_iter().chain(in_use).collect()
}

/// Serves the daemon's main connection until it closes: announces the daemon to the supervisor,
/// forwards its task calls, and sends back the supervisor's replies.
async fn serve_task_calls(
    connection: u64,
    node: NodeInfo,
    stream: Arc<Async<UnixStream>>,
    lease: &lease::NodeLease,
    spawner: Arc<Executor<'static>>,
    messages: Sender<Message>,
) -> io::Result<()> {
    let (replies, outgoing_replies) = async_channel::unbounded();
    let writer = spawner.spawn(send_replies(stream.clone(), outgoing_replies));
    let mut message = Message::DaemonConnected { connection, node, replies };
    let result = loop {
        if messages.send(message).await.is_err() {
            break Ok(());
        }
        message = match disco_os::frame::receive::<Request>(&mut &*stream).await {
            Ok(Some(Request::Call { id, call, image })) => {
                // Renew the lease, the tasks' time-limited permission to run, right here. The
                // supervisor may be waiting for a disk, and the lease must not expire meanwhile.
                if let TaskCall::Lease { since_ms } = &call {
                    lease.renew(*since_ms);
                }
                Message::Call { connection, id, call, image }
            }
            Ok(_) => break Ok(()),
            Err(error) => break Err(error),
        };
    };
    let _ = messages.send(Message::DaemonDisconnected { connection }).await;
    writer.cancel().await;
    result
}

/// Sends the supervisor's replies to the daemon. Closes the connection when the supervisor has
/// dropped its end of the channel.
async fn send_replies(stream: Arc<Async<UnixStream>>, replies: Receiver<Reply>) {
    let mut writer = &*stream;
    while let Ok(reply) = replies.recv().await {
        if disco_os::frame::send(&mut writer, &reply).await.is_err() {
            break;
        }
    }
    // This fails if the connection is already closed, in which case there is nothing to do.
    let _ = stream.get_ref().shutdown(Shutdown::Both);
}
