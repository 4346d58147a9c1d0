//! Prunes a repository: connects a child process of the leader with the node or bucket that stores
//! the repository.

use super::{
    Api,
    copies::{self, CopyEndpoint, PRUNE, SERVE_REPOSITORY, VolumeReplies},
};
use disco_model::{
    base::codec,
    cluster::disk_space::{MeasurementId, RepositorySize, RepositorySizes},
    io::Input,
    volumes::copies::{BackupOutcome, PruneError, PruneOrder},
};
use disco_os::{
    frame, helpers,
    syscall::{ChildSetup, prepare_child},
};
use proto::wire::refusal::refuse;
use smol::Async;
use std::{
    io,
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt},
    },
    process::{Command, Stdio},
    sync::Arc,
};
use tonic::Status;

/// Starts deleting the expired data of a backup repository, and reports the outcome to this node's
/// replica (the cluster logic) as `Pruned`. Dropping the returned task stops the work.
pub(crate) fn carry_out(api: &Arc<Api>, order: PruneOrder) -> smol::Task<()> {
    let (api, spawner) = (api.clone(), api.peers.spawner().clone());
    spawner.0.spawn(async move {
        let failed = |reason: String, is_damage| Err(PruneError { reason, is_damage });
        // `connect` runs the whole job: it starts the pruning process, and relays between that
        // process and the repository's storage until the process finishes. `Ready` means success.
        let outcome = match Box::pin(connect(&api, &order, None)).await {
            Ok(BackupOutcome::Ready) => Ok(()),
            Ok(BackupOutcome::Damaged { reason, .. }) => failed(reason, true),
            Ok(BackupOutcome::Failed(reason)) => failed(reason, false),
            Ok(other) => failed(
                format!("the process that prunes backups sent an unexpected answer: {other:?}"),
                false,
            ),
            Err(status) => failed(status.message().into(), false),
        };
        api.replica.report(Input::Pruned {
            repository: order.repository,
            // Identifies the request, so that a late result is not taken for that of a newer one.
            round: order.round,
            outcome,
        });
    })
}

/// Starts to measure how much each of the prunings in `orders` would free, and reports the sizes as
/// `BackupsMeasured`.
pub(crate) fn measure(api: &Arc<Api>, id: MeasurementId, orders: Vec<PruneOrder>) {
    let (api, spawner) = (api.clone(), api.peers.spawner().clone());
    let work = async move {
        let mut sizes = RepositorySizes::new();
        for order in orders {
            match Box::pin(measure_one(&api, &order)).await {
                Ok(size) => _ = sizes.insert(order.repository, size),
                Err(error) => {
                    log::warn!("cannot measure the backups {}: {error}", order.repository)
                }
            }
        }
        api.replica.report(Input::BackupsMeasured { id, sizes });
    };
    spawner.0.spawn(work).detach();
}

async fn measure_one(api: &Arc<Api>, order: &PruneOrder) -> io::Result<RepositorySize> {
    let (results, child_end) = UnixStream::pair()?;
    let results = Async::new(results)?;
    match connect(api, order, Some(child_end.into())).await {
        Ok(BackupOutcome::Damaged { reason, .. } | BackupOutcome::Failed(reason)) => {
            Err(io::Error::other(reason))
        }
        Ok(_) => frame::receive(&mut &results).await?.ok_or(io::ErrorKind::UnexpectedEof.into()),
        Err(status) => Err(io::Error::other(status.message().to_owned())),
    }
}

/// Starts the child process that prunes a backup repository, and relays its file requests to the
/// node or bucket that stores the repository until it reports an outcome. With `size_output`, the
/// process may delete nothing, and writes there how much it would free.
async fn connect(
    api: &Arc<Api>,
    order: &PruneOrder,
    size_output: Option<OwnedFd>,
) -> Result<BackupOutcome, Status> {
    let (subcommand, work) =
        if size_output.is_some() { ("__measure", SERVE_REPOSITORY) } else { ("__prune", PRUNE) };
    let storage =
        CopyEndpoint::connect_to_backup_storage(api, &order.storage, order.repository, work)
            .await?;
    let stream = start(subcommand, size_output).await.map_err(|error| {
        refuse("unavailable", format!("cannot start the process that prunes backups: {error}"))
    })?;
    let mut child =
        CopyEndpoint::new("the process that prunes backups", |pieces| -> VolumeReplies {
            copies::talk_to_child(api, stream.into(), pieces)
        });
    child.send(codec::encode(&(&order.secret, &order.retention))).await?;
    copies::relay(child, storage, None, None, |_| {}).await
}

/// Starts `discod <subcommand>` as a child that works on a backup repository, and returns a socket
/// connected to its standard input. The child requests the repository's files over that socket, and
/// exits when it finds the socket closed.
///
/// `descriptor_3` is an optional second channel, for the child's output. It becomes file descriptor
/// 3.
pub(super) async fn start(
    subcommand: &str,
    descriptor_3: Option<OwnedFd>,
) -> io::Result<Async<UnixStream>> {
    let (parent_end, child_end) = UnixStream::pair()?;
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("discod")
        .arg(subcommand)
        .current_dir("/")
        .stdin(OwnedFd::from(child_end))
        .stdout(Stdio::null());
    prepare_child(&mut command, ChildSetup { descriptor_3, ..ChildSetup::default() });
    let mut child = helpers::unblock(move || command.spawn()).await?;
    // Reap the child on a helper thread. The thread keeps waiting although the future is dropped.
    drop(helpers::unblock(move || child.wait()));
    Async::new(parent_end)
}
