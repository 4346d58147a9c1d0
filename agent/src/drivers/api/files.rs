//! Serves `disco cp`, which copies files to or from a task (a running instance of a service) or a
//! volume, or out of a volume's backup.
//!
//! The `disco` command takes the error code `invalid` to mean that the node's software is too old
//! to support `disco cp`. So other failures of a well-formed request must use a different code.

use super::{
    Api,
    copies::{self, CopyEndpoint, RequestStream, SERVE_REPOSITORY, VolumeReplies},
    pruning,
};
use crate::drivers::runtime::exec::VolumeConnection;
use disco_model::{
    base::{codec, shell},
    query::{Answer, Principal, Request},
    services::{runner::ExecInput, task::TaskNumber},
    volumes::files::{FilesAction, FilesOutput, FilesTarget, FilesWork, ListedFile},
};
use futures_lite::{FutureExt, StreamExt, future, stream};
use proto::{
    v1::{self, volume_input::Input as In, volume_output::Output as Out},
    wire::{
        from_proto,
        refusal::{into_status, invalid, refuse},
    },
};
use smol::Async;
use std::{cmp::Reverse, io, os::unix::net::UnixStream, sync::Arc};
use tonic::Status;

/// The value of `VolumeAsk.work`.
pub(super) const FILES: &str = "files";

/// Serves `disco cp`: reads or writes the files of a task or volume, or reads those of a backup.
/// Finds the node that has the task or volume, and forwards the request and the uploaded `pieces`
/// there unless it is this node.
///
/// # Errors
/// There is no such task, volume or backup, or its node cannot be reached.
pub(super) async fn serve_on_any_node(
    api: &Arc<Api>,
    principal: Principal,
    mut request: v1::VolumeAsk,
    pieces: RequestStream,
) -> Result<VolumeReplies, Status> {
    // Split up the request. `files` names the target: a task, a volume or a backup. It is taken out
    // of `request` to be completed below, and is then put back. `work` is the decoded operation,
    // such as reading or writing a path.
    let (mut files, work) = work_of(&mut request)?;
    // The target is a backup, which this manager reads itself.
    if let Some(repository) = files.repository {
        return of_backup(api, repository, files, work).await;
    }

    let status = api.leaders_status(principal.clone()).await?;

    // Refuse writes to a volume that is moving, because they might stay behind on the old node.
    let is_usable = |volume: &&v1::Volume| !work.action.writes() || volume.moves_to.is_empty();
    let (node, volumes) = if files.task.is_empty() {
        // `given_up_volumes` are removed volumes, which stay in the trash for some days.
        let mut volumes = status.volumes.iter().chain(&status.given_up_volumes);
        let volume =
            volumes.find(|volume| volume.number == request.number && volume.name == request.name);
        let volume = volume
            .ok_or_else(|| refuse("not_found", format!("there is no volume `{}`", request.name)))?;
        if work.action.writes() && !status.volumes.contains(volume) {
            return Err(refuse_write_to_trash(&status, volume));
        }
        if !is_usable(&volume) {
            return Err(refuse(
                "busy",
                "the volume is moving to another node; try again after the move",
            ));
        }
        (&volume.node, vec![volume])
    } else {
        let task = task_named(&status, &files.task)?;
        files.task = task.id.clone();
        // A stopped task's volumes may have moved or been replaced since it ran. So send along the
        // volumes that are on its node now. The node refuses to open any others.
        let volumes_on_node = status.volumes.iter().filter(|volume| volume.node == task.node);
        files.volumes =
            volumes_on_node.clone().filter(is_usable).map(|volume| volume.number).collect();
        let service = task.id.rsplit_once('.').map(|(service, _)| service.to_owned());
        let is_mounted =
            |volume: &&v1::Volume| service.as_ref().is_some_and(|it| volume.used_by.contains(it));
        (&task.node, volumes_on_node.filter(is_mounted).collect())
    };

    let node = status.nodes.iter().find(|candidate| candidate.id == *node);
    let node = node.ok_or_else(|| {
        refuse("not_found", "the node of that task or volume is not in the cluster")
    })?;
    let id = from_proto::node_id(&node.id)?;

    request.files = Some(files);
    let replies: VolumeReplies = if id == api.node {
        serve_locally(api, request, pieces).await?
    } else {
        let input = stream::once(v1::VolumeInput { input: Some(In::Ask(request)) }).chain(pieces);
        Box::pin(api.peers.volume_stream(id, &node.address, input).await?)
    };
    if !work.action.writes() || volumes.is_empty() {
        return Ok(replies);
    }
    let places = volumes.into_iter().map(place_of).collect();
    Ok(confirm_write(api.clone(), principal, places, replies))
}

/// Returns the error for a write to `volume`, which is in the trash. That happens to a request that
/// has waited for a move, because the moved volume has a new number.
fn refuse_write_to_trash(status: &v1::Status, volume: &v1::Volume) -> Status {
    let name = &volume.name;
    let way_out = if status.volumes.iter().any(|other| other.name == *name) {
        format!("it has been moved or replaced; copy the files again, to {name}@volume:PATH")
    } else {
        format!("`disco volume restore {}` brings it back", shell::word(&name))
    };
    refuse("stale", format!("the volume {name}.{} is in the trash: {way_out}", volume.number))
}

/// Returns the volume's number and the target of its move. One of them changes when the volume is
/// replaced or begins to move.
fn place_of(volume: &v1::Volume) -> (u64, String) {
    (volume.number, volume.moves_to.clone())
}

/// Passes on the `replies` to a write, but turns its success into an error if a volume no longer
/// has its place among `places`. A write can take long or wait for a backup, and the volume may go
/// into the trash meanwhile.
fn confirm_write(
    api: Arc<Api>,
    principal: Principal,
    places: Vec<(u64, String)>,
    replies: VolumeReplies,
) -> VolumeReplies {
    Box::pin(replies.then(move |reply| {
        let (api, principal, places) = (api.clone(), principal.clone(), places.clone());
        async move {
            if let Ok(v1::VolumeOutput { output: Some(Out::LeftOut(_)) }) = &reply {
                let status = api.leaders_status(principal).await?;
                let current = Vec::from_iter(status.volumes.iter().map(place_of));
                if !places.iter().all(|place| current.contains(place)) {
                    return Err(refuse(
                        "stale",
                        "a volume was moved, replaced or removed meanwhile; copy the files again",
                    ));
                }
            }
            reply
        }
    }))
}

/// Finds a task by its id or by its service's name. Among a service's tasks, prefers a running
/// task, and then the newest task that has run.
fn task_named<'a>(status: &'a v1::Status, id_or_service: &str) -> Result<&'a v1::Task, Status> {
    let tasks = status.services.iter().flat_map(|service| {
        service
            .tasks
            .iter()
            .filter(move |task| task.id == id_or_service || service.name == id_or_service)
    });

    // The smallest rank wins, and `false` sorts before `true`.
    let rank = |task: &&v1::Task| {
        let is_stopped = task.pid == 0;
        let is_pending = task.state == "pending";
        let runs_unhealthy = !is_stopped && task.healthy == Some(false);
        // Age matters only among stopped tasks. A higher number means a newer task.
        let number_if_stopped = if is_stopped { number_of(&task.id) } else { None };
        (is_stopped, is_pending, runs_unhealthy, Reverse(number_if_stopped))
    };
    tasks.min_by_key(rank).ok_or_else(|| {
        let message =
            format!("`{id_or_service}` has no task; the files of a volume are at NAME@volume:PATH");
        refuse("not_found", message)
    })
}

/// Returns the number in a task's name, such as 3 for `web.3`.
fn number_of(task: &str) -> Option<u64> {
    task.rsplit('.').next()?.parse().ok()
}

/// Takes the `files` part out of a `disco cp` request, and returns it with the parsed operation.
/// Fails if it is missing, or if its action is unknown or would write to a backup.
fn work_of(request: &mut v1::VolumeAsk) -> Result<(v1::FilesAsk, FilesWork), Status> {
    let files = request.files.take().ok_or_else(|| refuse("invalid", "`files` is missing"))?;
    let action = FilesAction::parse(&files.action)
        .filter(|action| !action.writes() || files.repository.is_none())
        .ok_or_else(|| invalid("action", &files.action))?;
    let work = FilesWork {
        action,
        path: files.path.clone(),
        follows_link: files.follow_link,
        keeps_owners: files.keep_owners,
    };
    Ok((files, work))
}

/// Reads or writes the files of a task or volume on this node, for `disco cp`. The runner (the root
/// process that runs tasks) starts a child for this. The child gets the uploaded `pieces`, and its
/// messages become the returned stream.
///
/// # Errors
/// The runner does not answer.
pub(super) async fn serve_locally(
    api: &Arc<Api>,
    mut request: v1::VolumeAsk,
    pieces: RequestStream,
) -> Result<VolumeReplies, Status> {
    // `files` names the task or volume, and `work` is the operation, such as reading a path.
    let (files, work) = work_of(&mut request)?;
    // If the request names no task, it is about a volume.
    let target = match number_of(&files.task) {
        Some(number) => FilesTarget::Task { number: TaskNumber(number), volumes: files.volumes },
        None => FilesTarget::Volume { name: request.name, number: request.number },
    };
    let child = Arc::new(api.runner.files(target, work).await.map_err(|error| {
        let message = format!("the runner (the process that runs tasks) does not answer: {error}");
        refuse("unavailable", message)
    })?);
    let writer = child.clone();

    // Forward the upload to the child. `replies` takes the completion of this future as a failure,
    // so it stays pending after the upload.
    let forward_input = async move {
        while let Ok(v1::VolumeInput { input: Some(input) }) = pieces.recv().await {
            let input = match input {
                In::Data(data) => ExecInput::Data(data),
                In::End(_) => ExecInput::End,
                In::Ask(_) => break,
            };
            // If this fails, the child's answer says why.
            if writer.write_message(&codec::encode(&input)).await.is_err() {
                return future::pending().await;
            }
        }
        writer.close();
        future::pending().await
    };
    // An older runner closes the connection when it gets a request that it does not know.
    let error_if_silent =
        refuse("invalid", "the node's runner is too old; `disco upgrade` replaces it");
    Ok(replies(child, api.peers.spawner().0.spawn(forward_input), error_if_silent))
}

/// Reads files from a volume's backup, for `disco cp`. `files` names the snapshot, and `work` says
/// what to read from it.
///
/// A child process decrypts the backup, and has two sockets. On `control`, it requests encrypted
/// files, which we fetch from `storage`. On `output`, it writes the results for the client.
async fn of_backup(
    api: &Arc<Api>,
    repository: u64,
    files: v1::FilesAsk,
    work: FilesWork,
) -> Result<VolumeReplies, Status> {
    // Look up the repository's encryption key and its location, and connect to that location.
    let answer = api.replica.ask(Principal::Admin, Request::RepositoryAccess(repository)).await;
    let Answer::RepositoryAccess(found) = answer else { return Err(into_status(answer)) };
    let (secret, location) = *found.map_err(|reason| refuse("not_found", reason))?;
    // `SERVE_REPOSITORY` asks the node or bucket to serve the repository's encrypted files.
    let storage =
        CopyEndpoint::connect_to_backup_storage(api, &location, repository, SERVE_REPOSITORY)
            .await?;

    // Start the child, `discod __browse`. The module `pruning` has the shared code for starting it.
    let failed = |error: io::Error| {
        refuse("unavailable", format!("cannot start the process that reads backups: {error}"))
    };
    let (output, output_for_child) = UnixStream::pair().map_err(failed)?;
    let output = Async::new(output).map_err(failed)?;
    let control =
        pruning::start("__browse", Some(output_for_child.into())).await.map_err(failed)?;
    // Wrap the control socket as a stream of messages, so that it can be relayed to `storage`.
    let mut control = CopyEndpoint::new("the process that reads backups", |pieces| {
        copies::talk_to_child(api, control.into(), pieces)
    });

    // If the child gets no file operation, it lists the snapshots whose ids start with
    // `files.snapshot`. The client uses that to resolve an abbreviated id.
    let work = if files.find_snapshots { None } else { Some(work) };
    control.send(codec::encode(&(secret, files.snapshot, work))).await?;

    let relay = async move {
        let rate_limit = None;
        match copies::relay(control, storage, rate_limit, None, |_progress| {}).await {
            // Returning would end the reply stream, but `output` may still have unread results.
            Ok(_) => future::pending().await,
            Err(status) => status,
        }
    };
    // The error for the client if the child exits without any output.
    let error_if_child_is_silent = copy_interrupted_error();
    Ok(replies(
        Arc::new(output.into()),
        api.peers.spawner().0.spawn(relay),
        error_if_child_is_silent,
    ))
}

fn copy_interrupted_error() -> Status {
    refuse("unavailable", "the process that copies the files stopped before it had finished")
}

/// Turns the messages of a child process that copies files into a stream of replies, which ends
/// after the child's final message or the first error.
///
/// `feeder` sends the child its input, and runs as long as the stream lives. If it finishes, its
/// status becomes the stream's error. `error_if_silent` is the error if the child sends nothing.
fn replies(
    child: Arc<VolumeConnection>,
    feeder: smol::Task<Status>,
    error_if_silent: Status,
) -> VolumeReplies {
    let reader = ReplyReader { child, feeder, error_if_silent: Some(error_if_silent) };
    Box::pin(stream::unfold(Some(reader), |reader| async move {
        let mut reader = reader?;
        let output = reader.next_output().await;
        let has_more = matches!(output, Ok(Out::Ready(_) | Out::Piece(_) | Out::Entry(_)));
        let reply = output.map(|output| v1::VolumeOutput { output: Some(output) });
        Some((reply, has_more.then_some(reader)))
    }))
}

/// The state of the stream that [`replies`] returns.
struct ReplyReader {
    child: Arc<VolumeConnection>,
    feeder: smol::Task<Status>,
    /// `None` after the first read.
    error_if_silent: Option<Status>,
}

impl ReplyReader {
    /// Returns the child's next message, unless the feeder fails first.
    async fn next_output(&mut self) -> Result<Out, Status> {
        let error_if_silent = self.error_if_silent.take();
        let next_message = async {
            match self.child.read_message().await {
                Ok(Some(message)) => codec::decode(&message).map_err(|_| copy_interrupted_error()),
                _ => Err(error_if_silent.unwrap_or_else(copy_interrupted_error)),
            }
        };
        let feeder_failure = async { Err((&mut self.feeder).await) };
        output_of(feeder_failure.or(next_message).await?)
    }
}

/// Converts a message of the child process that copies files into a reply for the client. The
/// child's report of a failure becomes an error.
fn output_of(output: FilesOutput) -> Result<Out, Status> {
    match output {
        FilesOutput::Ready => Ok(Out::Ready(v1::Done {})),
        FilesOutput::Piece(piece) => Ok(Out::Piece(piece)),
        FilesOutput::Listed(ListedFile { path, kind, bytes, modified_ms, link }) => {
            Ok(Out::Entry(v1::FileEntry { path, kind, bytes, modified_ms, link }))
        }
        FilesOutput::Done { left_out } => Ok(Out::LeftOut(left_out)),
        FilesOutput::Failed { reason: why, is_missing } => {
            Err(refuse(if is_missing { "not_found" } else { "unavailable" }, why))
        }
    }
}
