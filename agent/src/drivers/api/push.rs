//! `disco image push`: stores an image on the managers, without a registry.
//!
//! The archive arrives at one manager, from the client or from a build, and the other managers copy
//! the image from that manager. Only then is the image's name added to the replicated state. So a
//! named image survives the loss of a node, provided that one other manager has copied it.

use super::{Api, authorizer::denied, build::Build, tasks::logs::Replies};
use crate::drivers::{
    artifacts::chunks,
    images::{Blob, ImageName, ImageStoreError, NewImage},
};
use async_channel::Sender;
use async_io::Timer;
use disco_model::{
    base::{
        digest::{Digest, DigestError},
        ids::NodeId,
    },
    cluster::node::NodeState,
    projects::builds::BuildOrder,
    query::{Answer, Principal, Request},
    services::image::{full_name, owner},
    volumes::local_files::is_image_name,
};
use futures_lite::{AsyncWriteExt, FutureExt, StreamExt, future::pending, stream};
use proto::{
    v1::{self, push_progress::Progress, write_request::Op},
    wire::refusal::refuse,
    with_timeout,
};
use smol::Async;
use std::{
    cmp::Reverse,
    io,
    os::unix::net::UnixStream,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tonic::{Status, Streaming};

/// Time limit for the next part of the archive. A stalled upload would block other pushes, because
/// only one image is received at a time.
const PIECE_WAIT: Duration = Duration::from_secs(60);
/// How long a manager that is copying the image may go without reporting progress.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// How often to report the managers' progress to the user.
const TELL_EVERY: Duration = Duration::from_millis(500);
const QUEUED_MESSAGES_MAX: usize = 4;
/// How many earlier images are searched for layers that need not be sent.
const RELATED_MAX: usize = 16;

type Told = Result<v1::PushProgress, Status>;

struct Push {
    api: Arc<Api>,
    /// The image's full name.
    name: String,
    /// If set, the image may be for any CPU architecture, and is combined with the listed images
    /// for other architectures into one multi-platform image.
    joins: Option<Vec<Digest>>,
    /// The digest and size of the archive, if an administrator's client has announced them. The
    /// archive is then saved to disk as it arrives, so that an interrupted push can resume.
    resumable: Option<Blob>,
    /// The caller may read every image of the cluster.
    is_admin: bool,
    /// The key of the caller's certificate, unless the caller is a node.
    sender: Option<Vec<u8>>,
    progress_sender: Sender<Told>,
}

/// Receives or builds an image, copies it to the other managers, and records it in the cluster.
/// Returns a stream of progress messages.
///
/// # Errors
/// This node is not a manager, the name is malformed, or the caller may not push this image. All
/// other errors end the stream.
///
/// # Details
/// - A push sends only new layers, compressed unless the node is on the client's machine.
/// - An administrator's client may announce the digest of its archive, as it does for the builder
///   image. The node then stores the archive before it reads it, and an interrupted push resumes.
/// - A pushed image with a known name is deployed at the next `disco apply`. `disco service update`
///   leaves images from the project folder unchanged. A deploy certificate may send such images.
pub(super) async fn push(
    api: &Arc<Api>,
    principal: Principal,
    sender: Option<Vec<u8>>,
    mut pieces: Streaming<v1::ImagePiece>,
) -> Result<Replies<v1::PushProgress>, Status> {
    let first = next(&mut pieces)
        .await?
        .ok_or_else(|| refuse("invalid", "the first message must have the image's name"))?;

    // An image that a project's cluster.js makes has that project in its name. A deploy certificate
    // may push only the images of its own project.
    let owner = owner(&first.name);
    if let Principal::Deploy(project, _) = &principal
        && owner.as_ref() != Some(project)
    {
        return Err(denied(format!(
            "this certificate may apply project `{project}`, and push only the images that its \
             cluster.js makes; other images need an administrator's login: `disco ca issue NAME`"
        )));
    }
    if owner.is_none() {
        match first.name.parse::<ImageName>() {
            Ok(name) if name.digest.is_none() => {}
            Ok(_) => {
                return Err(refuse("invalid", "leave out the digest: the cluster computes it"));
            }
            Err(reason) => return Err(refuse("invalid", reason)),
        }
    }
    if !api.authorizer.is_manager(api.node) {
        return Err(refuse("not_a_manager", "this node is a worker; managers keep pushed images"));
    }

    let order =
        first.build.map(|start| Build::allowed(&principal, &first.name, &start)).transpose()?;
    let joins = first
        .joins
        .map(|digest| digest.split_whitespace().take(1).map(str::parse).collect())
        .transpose();
    let joins = joins.map_err(|error: DigestError| refuse("invalid", error.to_string()))?;

    let (progress_sender, progress_receiver) = async_channel::bounded(QUEUED_MESSAGES_MAX);
    let is_admin = principal == Principal::Admin;
    let resumable = match first.resumable {
        Some(archive) if is_admin && order.is_none() => {
            let digest = Digest::read(&archive.digest)
                .ok_or_else(|| refuse("invalid", "the archive's digest must have 32 bytes"))?;
            Some(Blob { digest, bytes: archive.bytes })
        }
        _ => None,
    };
    let push = Push {
        api: api.clone(),
        name: full_name(&first.name),
        joins,
        resumable,
        is_admin,
        sender,
        progress_sender,
    };
    let work = api.peers.spawner().0.spawn(async move {
        match push.run(order, pieces).await {
            Ok(done) => push.tell(Progress::Done(done)).await,
            Err(status) => drop(push.progress_sender.send(Err(status)).await),
        }
    });

    // The stream owns the async task, so dropping the stream cancels the task.
    Ok(Box::pin(stream::unfold(
        (progress_receiver, work),
        |(progress_receiver, work)| async move {
            Some((progress_receiver.recv().await.ok()?, (progress_receiver, work)))
        },
    )))
}

impl Push {
    /// Sends a progress message to the client.
    async fn tell(&self, progress: Progress) {
        // If this fails, the user has closed the connection, and the work is cancelled.
        let _ = self.progress_sender.send(Ok(v1::PushProgress { progress: Some(progress) })).await;
    }

    /// Carries out a push: stores the image on this node, has the other managers copy it, and then
    /// records its name in the cluster's state. `pieces` is the client's upload: the image archive,
    /// or the sources if there is a build `order`.
    async fn run(
        &self,
        order: Option<BuildOrder>,
        pieces: Streaming<v1::ImagePiece>,
    ) -> Result<v1::ImagePushed, Status> {
        let related = self.related_images().await?;

        // The sender omits the layers of these earlier images. Protect them from cleanup, because
        // the images may lose their names before the push is done.
        let _pin = self.api.images.pin(&related);
        let stored_layers = self.api.images.layers_of(related.clone()).await;

        let archive: Replies<Vec<u8>> = match order {
            Some(order) => {
                Box::pin(Build::start(
                    &self.api,
                    self.sender.as_deref(),
                    order,
                    &stored_layers,
                    pieces,
                    self.progress_sender.clone(),
                ))
                .await?
            }
            None => Box::pin(stream::try_unfold(pieces, |mut pieces| async {
                Ok(next(&mut pieces).await?.map(|piece| (piece.data, pieces)))
            })),
        };

        let to_file_info =
            |Blob { digest, bytes }| v1::FileInfo { digest: digest.bytes().to_vec(), bytes };
        let known_layers = stored_layers.into_iter().map(to_file_info).collect();
        // Tell the client which layers it can skip. If it has announced its archive's digest and
        // size, save the archive to disk before importing it, so that a broken upload can resume.
        let archive = match self.resumable {
            Some(announced) => {
                Box::pin(self.receive_resumably(announced, known_layers, archive)).await?
            }
            None => {
                self.tell(Progress::Ready(v1::PushReady { known_layers, offset: 0 })).await;
                archive
            }
        };

        // Only an administrator may reuse the layers of any image. Anyone else could read another
        // project's data that way. `None` means that there is no restriction.
        let readable = if self.is_admin {
            None
        } else {
            Some([related, self.earlier_uploads().await].concat())
        };
        let image = self.receive(archive, readable).await?;
        let (managers, missing) = self.copy_to_managers(&image).await?;

        let digest = image.digest.to_string();
        let bytes = image.bytes;
        let set = v1::ImageSet {
            name: self.name.clone(),
            digest: digest.clone(),
            bytes,
            architectures: image.architectures.clone(),
        };
        let index = self
            .api
            .write_in_stream(&Principal::Admin, self.sender.as_deref(), Op::ImageSet(set))
            .await?;
        if let Some(announced) = self.resumable {
            self.api.images.discard_upload(announced).await;
        }
        Ok(v1::ImagePushed { name: self.name.clone(), digest, bytes, managers, missing, index })
    }

    /// Receives an archive into a file, so that an interrupted push can resume, and returns the
    /// file's content as a stream. `announced` has the archive's digest and size.
    ///
    /// Tells the client how many bytes the file already has, and appends the `rest` that the client
    /// then sends. If the disk has no room for the file, requests the whole archive and returns
    /// `rest`.
    async fn receive_resumably(
        &self,
        announced: Blob,
        known_layers: Vec<v1::FileInfo>,
        mut rest: Replies<Vec<u8>>,
    ) -> Result<Replies<Vec<u8>>, Status> {
        let refusal = |error| self.refusal(error);
        let Some(mut upload) = self.api.images.resume_upload(announced).await.map_err(refusal)?
        else {
            // The disk has no room for the file.
            self.tell(Progress::Ready(v1::PushReady { known_layers, offset: 0 })).await;
            return Ok(rest);
        };
        self.tell(Progress::Ready(v1::PushReady { known_layers, offset: upload.offset() })).await;
        while let Some(data) = rest.next().await.transpose()? {
            upload.append(data).await.map_err(refusal)?;
        }

        let file = upload.finish().await.map_err(refusal)?;
        Ok(Box::pin(chunks(file).map(|chunk| chunk.map(Vec::from).map_err(unreadable))))
    }

    /// Converts an error of the image store to the refusal for the client.
    fn refusal(&self, error: ImageStoreError) -> Status {
        let code = if self.api.images.lacks_room() { "limit" } else { "invalid" };
        refuse(code, String::from(error))
    }

    /// Returns the images whose layers the upload may leave out, because the manager has them: the
    /// previous image of this name, and then the newest other images of the same project, up to
    /// `RELATED_MAX` in all. Images without a project count as one project.
    ///
    /// `docker save` still writes the whole image, and before Docker 25 each skipped layer passes
    /// through `TMPDIR`. An archive that is compressed as a whole is sent in full.
    async fn related_images(&self) -> Result<Vec<Digest>, Status> {
        let mut images = self.api.leaders_status(Principal::Admin).await?.images;
        images.retain(|image| owner(&image.name) == owner(&self.name));
        images.sort_by_key(|image| (image.name != self.name, Reverse(image.pushed_ms)));
        Ok(images.iter().take(RELATED_MAX).filter_map(|image| image.digest.parse().ok()).collect())
    }

    /// Returns the project's stored uploads, if this push is an upload too. After a rollback, it
    /// builds on one that is not the previous image of its name.
    async fn earlier_uploads(&self) -> Vec<Digest> {
        let (Some(project), true) = (owner(&self.name), is_image_name(&self.name)) else {
            return Vec::new();
        };
        let request = Request::Uploads { project, sender: None };
        match self.api.replica.ask(Principal::Admin, request).await {
            Answer::Uploads { images, .. } => images,
            _ => Vec::new(),
        }
    }

    /// Stores the image from `archive` on this node, by piping it to the child process that parses
    /// it.
    ///
    /// The archive may omit layers that this node has already, but only those of `readable_images`,
    /// which the sender is allowed to read. `None` allows the layers of any stored image.
    async fn receive(
        &self,
        mut archive: Replies<Vec<u8>>,
        readable_images: Option<Vec<Digest>>,
    ) -> Result<NewImage, Status> {
        // Wait for the first piece before starting the import. A build takes long to send it, and
        // other pushes would have to wait for this import meanwhile.
        let mut piece = archive.next().await.transpose()?;

        let (parent_end, child_end) = UnixStream::pair().map_err(unreadable)?;
        let mut parent_end = Async::new(parent_end).map_err(unreadable)?;

        // This future finishes only if the upload fails. Otherwise the import decides the result.
        let feed = async {
            while let Some(data) = &piece {
                if parent_end.write_all(data).await.is_err() {
                    // The child process has ended. Keep waiting, because `import` below will return
                    // the reason.
                    return pending().await;
                }
                piece = archive.next().await.transpose()?;
            }
            drop(parent_end);
            pending().await
        };

        // `take` imports the archive. `self.joins` may list builds of the same image for other CPU
        // architectures, which are then combined with this one into a multi-platform image.
        let import = async {
            self.api
                .images
                .take(child_end.into(), self.name.clone(), self.joins.clone(), readable_images)
                .await
                .map_err(|error| self.refusal(error))
        };
        let image = import.or(feed).await?;

        // Read the rest of the upload, because the archive may have padding after its last file.
        while archive.next().await.transpose()?.is_some() {}
        Ok(image)
    }

    /// Tells the other managers to copy the image. Returns the names of the managers that now have
    /// the image, and an error message for each manager that does not.
    async fn copy_to_managers(
        &self,
        image: &NewImage,
    ) -> Result<(Vec<String>, Vec<String>), Status> {
        let nodes = self.api.own_status().await?.nodes;
        let (this_node, other_managers): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .filter(|node| node.member.is_some())
            .partition(|node| node.id == self.api.node);
        let source = this_node
            .first()
            .map(|node| (node.id, node.address.clone()))
            .ok_or_else(|| refuse("not_a_manager", "this node is a worker"))?;

        let mut managers = this_node.into_iter().map(|node| node.name).collect::<Vec<_>>();
        let mut missing = Vec::new();
        let mut transfers = Vec::new();
        for node in other_managers {
            if node.state == NodeState::Lost {
                missing.push(format!("{} is lost", node.name));
                continue;
            }
            let percent = Arc::new(AtomicU32::new(0));
            let copy = copy(
                self.api.clone(),
                (node.id, node.address),
                image.digest,
                source.clone(),
                percent.clone(),
            );
            transfers.push((node.name, percent, self.api.peers.spawner().0.spawn(copy)));
        }

        // Wait for all transfers, and meanwhile report the progress of the slowest.
        let percents: Vec<Arc<AtomicU32>> =
            transfers.iter().map(|(_, percent, _)| percent.clone()).collect();
        let wait_for_all = async {
            for (name, _, copy) in transfers {
                match copy.await {
                    Ok(()) => managers.push(name),
                    Err(reason) => missing.push(format!("{name}: {reason}")),
                }
            }
        };
        let report_progress = async {
            loop {
                Timer::after(TELL_EVERY).await;
                let slowest = percents.iter().map(|percent| percent.load(Ordering::Relaxed)).min();
                self.tell(Progress::Copied(slowest.unwrap_or(100))).await;
            }
        };
        wait_for_all.or(report_progress).await;
        Ok((managers, missing))
    }
}

/// Asks `manager` to copy `image` from the node `source`, and waits until it has. Keeps `percent`
/// up to date meanwhile. Fails if the manager reports an error or is silent for `SILENCE_MAX`.
async fn copy(
    api: Arc<Api>,
    (manager, address): (NodeId, String),
    image: Digest,
    source: (NodeId, String),
    percent: Arc<AtomicU32>,
) -> Result<(), String> {
    let message_of = |status: Status| status.message().to_owned();
    let mut progress = api
        .peers
        .copy_image((manager, &address), image, (source.0, &source.1))
        .await
        .map_err(message_of)?;
    loop {
        match with_timeout(SILENCE_MAX, progress.next()).await {
            None => {
                return Err(format!("it has reported no progress for {} s", SILENCE_MAX.as_secs()));
            }
            Some(None) => break,
            Some(Some(copied)) => percent.store(copied.map_err(message_of)?, Ordering::Relaxed),
        }
    }
    percent.store(100, Ordering::Relaxed);
    Ok(())
}

fn unreadable(error: io::Error) -> Status {
    refuse("internal", format!("cannot read the archive: {error}"))
}

async fn next(pieces: &mut Streaming<v1::ImagePiece>) -> Result<Option<v1::ImagePiece>, Status> {
    let timeout = || {
        refuse(
            "unavailable",
            format!("no more data of the archive arrived for {} s", PIECE_WAIT.as_secs()),
        )
    };
    with_timeout(PIECE_WAIT, pieces.message()).await.ok_or_else(timeout)?
}
