//! Serves requests about the data of volumes: shows where the data is and how large it is, imports
//! new data, and deletes data. A manager forwards a request to the node that holds the volume. In
//! such a request (`VolumeAsk`), the field `work` names the operation.
//!
//! The *trash* holds the volumes that no service can use, such as removed ones. The cluster's
//! status lists them as `given_up_volumes`.

pub use super::copies::VolumeReplies;

use super::{
    Api,
    copies::{self, RequestStream},
    files::{self, FILES},
};
use disco_model::{
    base::{codec, ids::NodeId, per_node},
    cluster::node::NodeState,
    io::{Input, ProviderResult},
    query::Principal,
    services::runner::{VolumeAnswer, VolumeData, VolumeWork},
    volumes::disk::{DiskAnswer, DiskChange, DiskOrder, DiskStep},
};
use futures_lite::{StreamExt, future, stream};
use proto::{
    v1::{self, volume_input::Input as In, volume_output::Output as Out, write_request::Op},
    wire::{
        from_proto,
        refusal::{refuse, wrong_reply},
    },
};
use std::{sync::Arc, time::Duration};
use tonic::{Status, Streaming};

type Answer = future::Boxed<Result<v1::VolumeData, Status>>;

/// How many incoming messages may be queued.
const QUEUED_MESSAGES_MAX: usize = 4;
const MEASURE: &str = "look";
const FILL: &str = "fill";
/// Like `FILL`, but the new volume replaces an existing volume with the same name.
const REPLACE: &str = "replace";
const PASSWORD: &str = "password";
const DELETE: &str = "delete";
const DISK: &str = "disk";
/// How many seconds an import waits for its disk.
const DISK_WAIT_S: u32 = 180;

/// Serves a user's request about a volume on any node. The first message of `input` says what to
/// do: measure the volume, access its files, return the password of its backups, or import an
/// archive as a new or replacing volume. `sender_key` identifies the user in the event log.
///
/// # Errors
/// There is no such volume, or its node cannot be reached. Errors of an import end the stream.
pub(super) async fn serve_on_any_node(
    api: &Arc<Api>,
    principal: Principal,
    sender_key: Option<Vec<u8>>,
    mut input: Streaming<v1::VolumeInput>,
) -> Result<VolumeReplies, Status> {
    let request = read_first_message(&mut input).await?;
    match request.work.as_str() {
        MEASURE => {
            let status = api.leaders_status(principal).await?;
            let matching = status
                .volumes
                .iter()
                .chain(&status.given_up_volumes)
                .find(|v| v.name == request.name && v.number == request.number);
            let volume = matching.ok_or_else(|| {
                refuse("not_found", format!("there is no volume `{}`", request.name))
            })?;
            let node_and_address = id_and_address_of(&status, &volume.node)?;
            let api = api.clone();
            // A reply must begin within a time limit, and counting the files can take longer than
            // that. So return the stream at once, and send the result on it later.
            let measurement = on_node(api, node_and_address, request, no_input());
            Ok(Box::pin(
                stream::once_future(measurement)
                    .map(|data| data.map(|data| output(Out::Data(data)))),
            ))
        }
        FILES => {
            Box::pin(files::serve_on_any_node(
                api,
                principal,
                request,
                forward_to_channel(api, input),
            ))
            .await
        }
        PASSWORD => {
            let password = copies::password(api, request.number).await?;
            Ok(Box::pin(stream::once(Ok(output(Out::Piece(password.into_bytes()))))))
        }
        FILL | REPLACE => {
            let (sender, replies) = async_channel::bounded(2);
            let api = api.clone();
            let spawner = api.peers.spawner().clone();
            let work = async move {
                // The client waits for this reply before it sends the data, because the data may
                // come from a pipe, which can be read only once.
                let _ = sender.send(Ok(output(Out::Ready(v1::Done {})))).await;
                let pieces = forward_to_channel(&api, input);
                let imported = import(api, principal, sender_key.as_deref(), request, pieces).await;
                let _ = sender.send(imported.map(|data| output(Out::Data(data)))).await;
            };
            // If the user cancels the import, the input ends early. The async task is detached so
            // that it can still delete the partial data.
            spawner.0.spawn(work).detach();
            Ok(Box::pin(replies))
        }
        other => Err(refuse("invalid", format!("`work` has the unknown value `{other}`"))),
    }
}

/// Serves a manager's request about a volume or a backup repository on this node. The first message
/// of `input` names the operation in its field `work`, and the other messages are its data.
///
/// # Errors
/// The runner (the root process that owns the volumes) refuses, or does not answer.
pub(super) async fn serve_locally(
    api: &Arc<Api>,
    mut input: Streaming<v1::VolumeInput>,
) -> Result<VolumeReplies, Status> {
    let request = read_first_message(&mut input).await?;
    let pieces = forward_to_channel(api, input);
    // The module `copies` handles backups, and `WORKS` lists the names of its operations.
    let is_about_backups = copies::WORKS.contains(&request.work.as_str());
    if is_about_backups {
        return copies::serve_locally(api, request, pieces).await;
    }
    // `disco cp` reads or writes single files.
    if request.work == FILES {
        return files::serve_locally(api, request, pieces).await;
    }
    // The runner does the rest: it measures, fills or deletes a whole volume, or prepares or
    // releases the cloud disk that holds it.
    let data = call_runner(api.clone(), request, pieces).await?;
    Ok(Box::pin(stream::once(Ok(output(Out::Data(data))))))
}

/// Tells `node` (its id and address) to delete data for good, in the background, and reports the
/// result to this node's cluster logic as `VolumeDeleted`.
///
/// With a `name`, `number` identifies a volume whose time in the trash is over. Without a `name`,
/// it identifies a backup repository, which may be in a custom `folder`.
pub fn delete(
    api: &Arc<Api>,
    node: (NodeId, String),
    name: Option<String>,
    number: u64,
    folder: Option<String>,
) {
    let api = api.clone();
    let spawner = api.peers.spawner().clone();
    let work = async move {
        let request = v1::VolumeAsk {
            name: name.unwrap_or_default(),
            folder: folder.unwrap_or_default(),
            number,
            work: DELETE.into(),
            ..Default::default()
        };
        let result = on_node(api.clone(), node, request, no_input()).await;
        if let Err(status) = &result {
            log::warn!(
                "cannot delete the data or the backups of a volume in the trash: {}",
                status.message()
            );
        }
        api.replica.report(Input::VolumeDeleted { number, ok: result.is_ok() });
    };
    spawner.0.spawn(work).detach();
}

/// Tells `node`, in the background, to open or close the cloud disk that holds a volume. To open
/// it, the node finds the device and creates or checks its file system. To close it, the node
/// confirms that it is no longer mounted. `node` is the node's id and address.
///
/// The cluster logic treats this like a call to the cloud provider, such as attaching the disk. So
/// the result is reported as `ProviderAnswered`, with the `id` of the call.
pub(crate) fn order_disk(api: &Arc<Api>, id: u64, node: (NodeId, String), order: DiskOrder) {
    let api = api.clone();
    let spawner = api.peers.spawner().clone();
    let work = async move {
        let DiskOrder { name, number, id: disk_id, generation, opens, may_format } = order;
        // `disk_id` identifies the cloud disk. The node rejects an order whose generation is
        // outdated; the protobuf field for that is `turn`.
        let disk = Some(v1::DiskOrder { id: disk_id, turn: generation, opens, may_format });
        // `work: DISK` selects the operation that the node carries out.
        let request = v1::VolumeAsk { name, number, work: DISK.into(), disk, ..Default::default() };
        let outcome = match on_node(api.clone(), node, request, no_input()).await {
            Ok(_) => ProviderResult::Disk(DiskAnswer::Changed(if opens {
                DiskChange::Opened
            } else {
                DiskChange::Closed
            })),
            Err(status) => {
                ProviderResult::Failed { reason: status.message().to_owned(), final_: false }
            }
        };
        api.replica.report(Input::ProviderAnswered { id, outcome });
    };
    spawner.0.spawn(work).detach();
}

async fn read_first_message(
    input: &mut Streaming<v1::VolumeInput>,
) -> Result<v1::VolumeAsk, Status> {
    match input.message().await?.and_then(|first| first.input) {
        Some(In::Ask(ask)) => Ok(ask),
        _ => Err(refuse("invalid", "the first message must be `ask`")),
    }
}

/// Forwards the remaining messages of `input` into a channel, and returns the channel's receiver.
fn forward_to_channel(api: &Api, mut input: Streaming<v1::VolumeInput>) -> RequestStream {
    let (sender, pieces) = async_channel::bounded(QUEUED_MESSAGES_MAX);
    let pass = async move {
        while let Some(Ok(piece)) = input.next().await {
            if sender.send(piece).await.is_err() {
                return;
            }
        }
    };
    api.peers.spawner().0.spawn(pass).detach();
    pieces
}

/// An empty, closed channel, for a request without further messages.
fn no_input() -> RequestStream {
    async_channel::bounded(1).1
}

fn output(output: Out) -> v1::VolumeOutput {
    v1::VolumeOutput { output: Some(output) }
}

/// Returns the id and the address of the node whose id or name is `node`.
fn id_and_address_of(status: &v1::Status, node: &str) -> Result<(NodeId, String), Status> {
    let entry =
        status.nodes.iter().find(|candidate| candidate.id == node || candidate.name == node);
    let entry = entry.ok_or_else(|| refuse("not_found", format!("there is no node `{node}`")))?;
    Ok((from_proto::node_id(&entry.id)?, entry.address.clone()))
}

/// Has `node`, which may be this node, carry out an operation on a whole volume, such as measuring
/// or deleting it. The result is one message, not a stream. `pieces` is the data for an import.
fn on_node(
    api: Arc<Api>,
    (node, address): (NodeId, String),
    request: v1::VolumeAsk,
    pieces: RequestStream,
) -> Answer {
    if node == api.node {
        // The runner is the local root process that owns the volumes.
        return call_runner(api, request, pieces);
    }
    Box::pin(async move {
        let input = stream::once(v1::VolumeInput { input: Some(In::Ask(request)) }).chain(pieces);
        match api.peers.volume(node, &address, input).await? {
            Some(v1::VolumeOutput { output: Some(Out::Data(data)) }) => Ok(data),
            _ => Err(wrong_reply()),
        }
    })
}

/// Has this node's runner (the root process that owns the volumes) measure, fill or delete a
/// volume, or open or close its disk. `pieces` is the archive for a fill. Returns the runner's
/// description of the volume's data.
fn call_runner(api: Arc<Api>, request: v1::VolumeAsk, pieces: RequestStream) -> Answer {
    Box::pin(async move {
        // Without a name, this deletes a backup repository, which the daemon stores itself.
        if request.work == DELETE && request.name.is_empty() {
            let deleted = copies::delete(&api, request.number, request.folder).await;
            return deleted
                .map(|()| v1::VolumeData::default())
                .map_err(|error| refuse("unavailable", error.to_string()));
        }

        let work = match request.work.as_str() {
            MEASURE => VolumeWork::Inspect,
            FILL => VolumeWork::Fill,
            DELETE => VolumeWork::Delete,
            DISK if request.disk.is_some() => VolumeWork::Disk,
            other => {
                return Err(refuse("invalid", format!("`work` has the unknown value `{other}`")));
            }
        };

        let runner_error = |error: std::io::Error| {
            refuse(
                "unavailable",
                format!("the runner (the process that runs tasks) does not answer: {error}"),
            )
        };
        let connection = api
            .runner
            .volume(request.name.clone(), request.number, work, request.size)
            .await
            .map_err(runner_error)?;
        if let (VolumeWork::Disk, Some(v1::DiskOrder { id, turn, opens, may_format })) =
            (work, request.disk)
        {
            let order = DiskOrder {
                name: request.name,
                number: request.number,
                id,
                generation: turn,
                opens,
                may_format,
            };
            connection.write_message(&codec::encode(&order)).await.map_err(runner_error)?;
        }

        if work == VolumeWork::Fill {
            let mut is_complete = false;
            while let Ok(piece) = pieces.recv().await {
                let is_accepted = match piece.input {
                    Some(In::Data(data)) => connection.write(data).await.is_ok(),
                    Some(In::End(_)) => {
                        is_complete = true;
                        break;
                    }
                    Some(In::Ask(_)) | None => false,
                };
                if !is_accepted {
                    // The runner has refused the data. Its answer contains the reason.
                    return Err(refused(connection.answer().await.map_err(runner_error)?));
                }
            }
            if !is_complete {
                // The caller will delete the partial data, so first wait until the runner has
                // stopped writing it.
                let _ = connection.answer().await;
                return Err(refuse(
                    "unavailable",
                    "the upload stopped before all data had arrived",
                ));
            }
        }

        match connection.answer().await.map_err(runner_error)? {
            VolumeAnswer::Data(VolumeData { path, exists, bytes, files, is_partial }) => {
                Ok(v1::VolumeData { path, exists, bytes, files, partial: is_partial })
            }
            refusal => Err(refused(refusal)),
        }
    })
}

/// Converts the runner's answer to an error. A successful answer gets here only if it came before
/// the end of the upload, so it is an error too.
fn refused(answer: VolumeAnswer) -> Status {
    match answer {
        VolumeAnswer::Refused(why) => refuse("invalid", why),
        VolumeAnswer::Data(_) => {
            refuse("invalid", "the runner answered before all data had arrived")
        }
    }
}

/// Imports the archive in `pieces` as the volume that `request` names, on the requested node or
/// else on the `default_node`. `sender` is the user's key, for the event log.
///
/// The volume is created in the trash, and is restored from there once all data has arrived. So a
/// failed import leaves an existing volume untouched. If the manager or the node stops during the
/// import, the cluster deletes the partial data.
async fn import(
    api: Arc<Api>,
    principal: Principal,
    sender: Option<&[u8]>,
    request: v1::VolumeAsk,
    pieces: RequestStream,
) -> Result<v1::VolumeData, Status> {
    let import_id = u64::from_be_bytes(disco_pki::random_bytes());
    let status = api.leaders_status(principal.clone()).await?;
    let (node, address) = if request.node.is_empty() {
        default_node(&status, &request.name)?
    } else {
        id_and_address_of(&status, &request.node)?
    };
    let replace = request.work == REPLACE;
    let begin = v1::VolumeImport {
        name: request.name.clone(),
        node: node.to_string(),
        import: import_id,
        replace,
    };
    api.write_in_stream(&principal, sender, Op::VolumeImport(begin)).await?;

    // Look up the volume that the cluster has created for this import, and fill it.
    let status = api.leaders_status(principal.clone()).await?;
    let new_volume = status.given_up_volumes.iter().find(|volume| volume.import == Some(import_id));
    let v1::Volume { number, size, .. } =
        *new_volume.ok_or_else(|| refuse("not_found", "the new volume was deleted meanwhile"))?;
    let uploaded = match until_usable(&api, &principal, status, number).await {
        Ok(()) => {
            on_node(
                api.clone(),
                (node, address),
                v1::VolumeAsk { number, size, work: FILL.into(), ..request },
                pieces,
            )
            .await
        }
        Err(status) => Err(status),
    };

    // Put the new volume into use, or delete it if the import has failed.
    let result = match uploaded {
        Ok(data) => {
            let restore = v1::VolumeRestore { number, replace, import: Some(import_id) };
            api.write_in_stream(&principal, sender, Op::VolumeRestore(restore)).await.map(|_| data)
        }
        Err(status) => Err(status),
    };
    if result.is_err()
        && let Err(error) = api
            .write_in_stream(&principal, sender, Op::VolumeDelete(v1::VolumeDelete { number }))
            .await
    {
        log::warn!("cannot yet delete the data of a failed import: {}", error.message());
    }
    result
}

/// Waits until the cloud disk of the new volume `number` is ready, polling the leader every second.
/// Returns at once if the volume needs no disk. `status` is the latest known cluster status.
async fn until_usable(
    api: &Arc<Api>,
    principal: &Principal,
    mut status: v1::Status,
    number: u64,
) -> Result<(), Status> {
    for _ in 0..DISK_WAIT_S {
        // No service may use a volume during its import. So it is created in the list of unusable
        // volumes (the trash), and leaves that list when the import is complete.
        let new_volume = status.given_up_volumes.iter().find(|volume| volume.number == number);
        let new_volume = new_volume
            .ok_or_else(|| refuse("not_found", "the new volume was deleted meanwhile"))?;
        if new_volume.disk.as_ref().is_none_or(|disk| disk.state == DiskStep::Ready.as_str()) {
            return Ok(());
        }
        async_io::Timer::after(Duration::from_secs(1)).await;
        status = api.leaders_status(principal.clone()).await?;
    }
    Err(refuse(
        "unavailable",
        format!("the new volume's disk is not ready: {}", status.problems.join("; ")),
    ))
}

/// Returns the id and the address of the node that gets the imported `volume` if the user names
/// none: the node in the name of a per-node volume, or else the ready server with the fewest
/// volumes.
fn default_node(status: &v1::Status, volume: &str) -> Result<(NodeId, String), Status> {
    if let Some(owner) = status.nodes.iter().find(|node| per_node::belongs_to(volume, &node.name)) {
        return id_and_address_of(status, &owner.id);
    }
    let ready = status.servers().filter(|node| node.state == NodeState::Ready.as_str());
    let volumes =
        |node: &&v1::Node| status.volumes.iter().filter(|volume| volume.node == node.id).count();
    let node =
        ready.min_by_key(volumes).ok_or_else(|| refuse("unavailable", "no node is ready"))?;
    id_and_address_of(status, &node.id)
}
