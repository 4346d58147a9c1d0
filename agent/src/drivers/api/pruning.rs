//! Prunes a repository: connects a child process of the leader with the node or bucket that stores
//! the repository.

use super::{
    Api,
    copies::{self, CopyEndpoint, PRUNE, VolumeReplies},
};
use disco_model::{
    base::codec,
    io::Input,
    volumes::copies::{CopyOutcome, PruneError, PruneOrder},
};
use disco_os::{
    helpers,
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

/// Carries out the order, and reports the result to the replica as `Pruned`. Dropping the task
/// stops the work.
pub(crate) fn carry_out(api: &Arc<Api>, order: PruneOrder) -> smol::Task<()> {
    let (api, spawner) = (api.clone(), api.peers.spawner().clone());
    spawner.0.spawn(async move {
        let failed = |why: String, is_damage| Err(PruneError { why, is_damage });
        let outcome = match Box::pin(connect(&api, &order)).await {
            Ok(CopyOutcome::Ready) => Ok(()),
            Ok(CopyOutcome::Damaged { why, .. }) => failed(why, true),
            Ok(CopyOutcome::Failed(why)) => failed(why, false),
            Ok(other) => failed(
                format!("the process that prunes backups sent an unexpected answer: {other:?}"),
                false,
            ),
            Err(status) => failed(status.message().into(), false),
        };
        api.replica.report(Input::Pruned {
            repository: order.repository,
            round: order.round,
            outcome,
        });
    })
}

async fn connect(api: &Arc<Api>, order: &PruneOrder) -> Result<CopyOutcome, Status> {
    let keeper = CopyEndpoint::of_keeper(api, &order.keeper, order.repository, PRUNE).await?;
    let stream = start("__prune", None).await.map_err(|error| {
        refuse("unavailable", format!("cannot start the process that prunes backups: {error}"))
    })?;
    let mut child =
        CopyEndpoint::new("the process that prunes backups", |pieces| -> VolumeReplies {
            copies::talk_to_child(api, stream.into(), pieces)
        });
    child.send(codec::encode(&(&order.secret, &order.retention))).await?;
    copies::relay(child, keeper, None, |_| {}).await
}

/// Starts a process that works on a repository. It ends at its next request when the connection has
/// closed.
pub(super) async fn start(
    word: &str,
    descriptor_3: Option<OwnedFd>,
) -> io::Result<Async<UnixStream>> {
    let (own_end, child_end) = UnixStream::pair()?;
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("discod")
        .arg(word)
        .current_dir("/")
        .stdin(OwnedFd::from(child_end))
        .stdout(Stdio::null());
    prepare_child(&mut command, ChildSetup { descriptor_3, ..ChildSetup::default() });
    let mut child = helpers::unblock(move || command.spawn()).await?;
    drop(helpers::unblock(move || child.wait()));
    Async::new(own_end)
}
