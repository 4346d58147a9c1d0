//! Deploys a bundled application when a new cluster starts for the first time.
//!
//! The machine image from which a node boots can include a project: a configuration script
//! (cluster.js) and the container images that it needs. If the cluster has never had a cluster.js,
//! the leader deploys that project. It acts as a client of its own control socket, and makes the
//! same calls as the command `disco apply`.

use disco_model::{
    base::ids::NodeId,
    machines::node_image::{CONTENTS, PROJECT},
    volumes::local_files::is_image_name,
};
use disco_os::helpers;
use futures_lite::{StreamExt as _, stream};
use proto::{
    Channel, ChannelLimits, Message as _, Spawner,
    v1::{
        self, project_write::Change, push_progress::Progress, read_reply, read_request,
        write_request::Op,
    },
};
use std::{
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tonic::Status;

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PIECE_BYTES: u64 = 64 * 1024;

/// Deploys the project in the folder `machine_image_dir`, if this node becomes the leader of a
/// cluster that has never had a cluster.js. Polls the node's control `socket` with growing pauses.
///
/// Returns when the cluster has a cluster.js, or at once if the machine image includes no project.
/// A worker cannot see the cluster's status, so it keeps polling.
#[allow(clippy::disallowed_methods, reason = "looks once, while the node starts")]
pub(crate) async fn run(
    node: NodeId,
    machine_image_dir: Option<PathBuf>,
    socket: PathBuf,
    spawner: Spawner,
) {
    let Some(folder) =
        machine_image_dir.map(|dir| dir.join(PROJECT)).filter(|folder| folder.exists())
    else {
        return;
    };
    let mut pause = PAUSE_MIN;
    loop {
        async_io::Timer::after(pause).await;
        pause = (pause * 5 / 4).min(PAUSE_MAX);
        let channel = Channel::unix(spawner.clone(), socket.clone(), ChannelLimits::default());
        // Boxed, so that a node without a bundled project does not pay for these futures.
        let Some(status) = Box::pin(status(&channel)).await else { continue };
        let has_cluster_js = status.script_version != 0;
        if has_cluster_js {
            return;
        }
        if status.leader == Some(node.to_string())
            && let Err(error) = Box::pin(apply(&channel, &folder)).await
        {
            log::error!(
                "cannot apply the project in {} yet: {}",
                folder.display(),
                error.message()
            );
        }
    }
}

async fn status(channel: &Channel) -> Option<v1::Status> {
    let request = v1::ReadRequest {
        stale: false,
        query: Some(read_request::Query::Status(v1::StatusQuery {})),
    };
    match channel.admin_client().read(request).await.ok()?.into_inner().result? {
        read_reply::Result::Status(status) => Some(status),
        _ => None,
    }
}

/// Deploys the project in `folder`: registers its administrator, pushes its container images, and
/// submits its cluster.js. The cluster.js is submitted last: if this attempt is interrupted, the
/// cluster still has none, so the next leader starts over.
#[allow(clippy::disallowed_methods, reason = "reads on a helper thread")]
async fn apply(channel: &Channel, folder: &Path) -> Result<(), Status> {
    // `carried` describes the bundled project: its administrator, its archives and its cluster.js.
    let path = folder.join(CONTENTS);
    let bytes = helpers::unblock(move || fs::read(path)).await?;
    let carried = v1::CarriedProject::decode(&bytes[..])
        .map_err(|error| Status::data_loss(error.to_string()))?;
    let client = u64::from_be_bytes(disco_pki::random_bytes());
    // The field `version` is a ready-made request to apply the cluster.js. It lacks only the
    // digests of the images.
    let mut apply_request = carried.version.unwrap_or_default();
    if let Some(admin) = carried.admin {
        channel
            .admin_client()
            .issue_admin(v1::IssueAdminRequest { client, sequence: 1, ..admin })
            .await?;
    }
    for (index, name) in carried.archives.into_iter().enumerate() {
        let path = folder.join(index.to_string());
        let archive = helpers::unblock(move || File::open(path)).await?;
        let digest = push(channel, name.clone(), archive).await?;
        // An archive holds either a container image, or local files that the project mounts. Both
        // are pushed in the same way, but only container images are listed in the request.
        let holds_mounted_files = is_image_of_mounted_files(&name);
        if !holds_mounted_files {
            apply_request.images.insert(name, digest);
        }
    }
    // Version 0 means that the cluster has no cluster.js yet. Do not overwrite one that an
    // administrator has applied meanwhile.
    if status(channel).await.is_some_and(|status| status.script_version == 0) {
        let op = Op::Project(v1::ProjectWrite {
            // The cluster's default project has the empty name.
            project: String::new(),
            change: Some(Change::Apply(apply_request)),
        });
        channel
            .admin_client()
            .write(v1::WriteRequest { client, sequence: 2, op: Some(op) })
            .await?;
        log::info!("applied the project of this node's image");
    }
    Ok(())
}

/// Whether `name` is one of the special image names under which a project's files for bind mounts
/// are uploaded.
fn is_image_of_mounted_files(name: &str) -> bool {
    is_image_name(name)
}

/// Uploads the archive of a container image to the cluster under `name`, and returns the image's
/// digest. The first message has only the name, and the rest carry the data.
pub(crate) async fn push(channel: &Channel, name: String, archive: File) -> Result<String, Status> {
    let read = |archive: File| {
        let mut data = Vec::new();
        // After an error, the receiver finds that the archive is not complete.
        let bytes = (&archive).take(PIECE_BYTES).read_to_end(&mut data).ok()?;
        (bytes > 0).then(|| (v1::ImagePiece { data, ..Default::default() }, archive))
    };
    let rest = stream::unfold(archive, move |archive| helpers::unblock(move || read(archive)));
    let pieces = stream::once(v1::ImagePiece { name, ..Default::default() }).chain(rest).boxed();
    let mut replies = channel.admin_client().push_image(pieces).await?.into_inner();
    while let Some(reply) = replies.message().await? {
        if let Some(Progress::Done(pushed)) = reply.progress {
            return Ok(pushed.digest);
        }
    }
    Err(Status::aborted("the push of an image was interrupted"))
}
