//! Makes and restores backups of the cluster's state. A backup is an encrypted file. A user can
//! download it, or the leader uploads it to the backup storage: a bucket, or a folder on a node.
//!
//! An upload also includes the container images that users have pushed to the cluster, because no
//! registry could supply them after a restore.

use super::{
    Api,
    copies::{CLUSTER_BACKUP, CopyEndpoint},
    programs,
    tasks::logs::Replies,
};
use crate::drivers::copies::{bucket::BucketFiles, place::PlaceFiles};
use disco_model::{
    base::{
        codec,
        limits::{BACKUP_BYTES_MAX, BACKUP_PIECE_BYTES},
    },
    io::Input,
    projects::secret::{BACKUP_KEY, SecretValue},
    query::{Answer, Principal, Request},
    volumes::{
        backup_options::{FILE, PlainBackup},
        copies::RepositoryAccess,
        daily_backups::{self, DailyBackups},
    },
};
use disco_os::helpers;
use disco_pki::age;
use disco_runner::copies::message::{FileAnswer, FileRequest, FromChild, PIECE_BYTES};
use futures_lite::{future, stream};
use proto::{
    v1,
    wire::refusal::{into_status, refuse},
};
use std::{io, sync::Arc};
use tonic::{Status, Streaming};

/// Makes the encrypted backup file, and returns it as a stream of pieces. The backup must include
/// the Raft log entry at `index`.
///
/// # Errors
/// This node has not applied the entry at `index` yet, or the cluster has no passphrase for
/// backups.
pub(super) async fn make(api: &Api, index: u64) -> Result<Replies<v1::BackupPiece>, Status> {
    let answer = api.replica.ask(Principal::Admin, Request::Backup { index }).await;
    let Answer::Backup(backup) = answer else { return Err(into_status(answer)) };
    let file = helpers::unblock(move || sealed(*backup))
        .await
        .map_err(|error| refuse("invalid", error.to_string()))?;
    let starts = (0..file.len()).step_by(BACKUP_PIECE_BYTES);
    let piece_at = move |offset: usize| v1::BackupPiece {
        data: file[offset..file.len().min(offset + BACKUP_PIECE_BYTES)].to_vec(),
        nodes: 0,
    };
    Ok(Box::pin(stream::iter(starts.map(piece_at).map(Ok))))
}

/// Uploads a backup of the cluster's state and its images to the storage that `access` names, in
/// the background. Reports the result to the replica (this node's cluster logic) as
/// `BackupUploaded`.
pub fn upload(api: &Arc<Api>, id: u64, (access, backup): (RepositoryAccess, PlainBackup)) {
    let spawner = api.peers.spawner();
    let api = api.clone();
    let upload = async move {
        let outcome = store(&api, &access, backup).await;
        api.replica.report(Input::BackupUploaded { id, outcome });
    };
    spawner.0.spawn(upload).detach();
}

/// Uploads a backup of the cluster's state, with its images, to the bucket or the folder on a node
/// that `access` names. The images go first, so that the backup never refers to an image that is
/// still being uploaded. If an image fails, the backup is still stored, but an error is returned.
async fn store(
    api: &Arc<Api>,
    access: &RepositoryAccess,
    backup: PlainBackup,
) -> Result<(), String> {
    let storage = open_storage(api, access).await?;
    let images_result = api.images.back_up(&backup, storage.clone()).await;
    helpers::unblock(move || store_files(&*storage, backup))
        .await
        .map_err(|error| error.to_string())
        .and(images_result)
}

/// Opens the storage for the cluster's backups, which is a bucket or a folder on a node. The result
/// can write, list and delete files there.
async fn open_storage(
    api: &Arc<Api>,
    access: &RepositoryAccess,
) -> Result<Arc<dyn PlaceFiles>, String> {
    if let RepositoryAccess::Bucket(access) = access {
        let spool_dir = api.backups_dir.clone();
        let bucket = BucketFiles::new(access, spool_dir).map_err(|error| error.to_string())?;
        return Ok(Arc::new(bucket));
    }
    // Only the backups of volumes are in numbered repositories, so the node ignores this number.
    let repository_number = 0;
    let connection =
        CopyEndpoint::connect_to_backup_storage(api, access, repository_number, CLUSTER_BACKUP)
            .await;
    let connection = connection.map_err(|status| status.message().to_owned())?;
    Ok(Arc::new(FolderOfNode(connection.into())))
}

/// Encrypts a backup of the cluster's state and writes it to `storage`, replacing the previous one.
/// If the backup is marked as daily and a dated copy is due, also writes that copy and deletes the
/// dated copies that have expired.
fn store_files(storage: &dyn PlaceFiles, backup: PlainBackup) -> io::Result<()> {
    let PlainBackup { at_ms, retention_ms, is_daily, .. } = backup;
    let file = sealed(backup)?;
    storage.put_object(FILE, &file)?;
    if !is_daily {
        return Ok(());
    }

    let folder = daily_backups::FOLDER;
    let paths = storage.objects(folder)?.into_iter();
    let daily = DailyBackups::among(
        paths.filter_map(|(path, _)| Some(path.strip_prefix(folder)?.to_owned())),
    );
    let Some(name) = daily.new_name(at_ms) else { return Ok(()) };
    storage.put_object(&format!("{folder}{name}"), &file)?;

    // A bucket may forbid deletion. The backup is complete nevertheless.
    let mut expired = daily.expired(at_ms, retention_ms).iter();
    if let Err(error) =
        expired.try_for_each(|name| storage.delete_object(&format!("{folder}{name}")))
    {
        log::warn!("cannot delete old cluster backups: {error}");
    }
    Ok(())
}

/// The leader's connection to the node that stores the cluster's backups in a folder
/// (`PlaceFolder`).
struct FolderOfNode(smol::lock::Mutex<CopyEndpoint>);

impl FolderOfNode {
    /// Sends one file operation to the node that stores the cluster's backups, and blocks until it
    /// is done. `content` is the data of a `Put`. Returns the names and sizes of the files for a
    /// `List`, and an empty list otherwise.
    fn run_file_operation(
        &self,
        request: FileRequest,
        content: &[u8],
    ) -> io::Result<Vec<(String, u64)>> {
        /// Limits the memory for a listing. This many files can hold two terabytes of backed-up
        /// container images.
        const FILES_MAX: usize = 1 << 20;
        let to_io_error = |status: Status| io::Error::other(status.message().to_owned());
        future::block_on(async {
            let mut node = self.0.lock().await;
            let pieces = content.chunks(PIECE_BYTES).map(|piece| FileRequest::Data(piece.to_vec()));
            // The node speaks the same protocol as for volume backups, where the requests come from
            // a child process. That is why each message is wrapped in `FromChild`.
            for message in [request].into_iter().chain(pieces) {
                node.send(codec::encode(&FromChild::Request(message)))
                    .await
                    .map_err(to_io_error)?;
            }
            let mut files = Vec::new();
            loop {
                match codec::decode(&node.answer().await.map_err(to_io_error)?) {
                    Ok(FileAnswer::Done) => return Ok(files),
                    Ok(FileAnswer::Files(more)) if files.len() < FILES_MAX => files.extend(more),
                    Ok(FileAnswer::Failed { why: reason, .. }) => {
                        return Err(io::Error::other(reason));
                    }
                    _ => return Err(io::ErrorKind::InvalidData.into()),
                }
            }
        })
    }
}

impl PlaceFiles for FolderOfNode {
    fn put_object(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.run_file_operation(
            FileRequest::Put { name: name.into(), length: content.len() as u64 },
            content,
        )
        .map(drop)
    }

    fn delete_object(&self, name: &str) -> io::Result<()> {
        self.run_file_operation(FileRequest::Delete(name.into()), &[]).map(drop)
    }

    fn objects(&self, below: &str) -> io::Result<Vec<(String, u64)>> {
        self.run_file_operation(FileRequest::List(below.into()), &[])
    }
}

/// Encrypts the backup's content with its key, and returns the bytes of the backup file.
fn sealed(PlainBackup { key, content, .. }: PlainBackup) -> io::Result<Vec<u8>> {
    let key = age::Key::from_bytes(key.as_bytes());
    let key = key.ok_or_else(|| {
        io::Error::other(format!(
            "the secret `{BACKUP_KEY}` is not a valid key; `disco backup FILE` sets it"
        ))
    })?;
    Ok(key.seal(content.as_bytes()))
}

/// Receives an uploaded backup of a cluster's state, and asks this node's replica (the cluster
/// logic) to restore it.
///
/// # Errors
/// The content is too large or incomplete, or the cluster is not new.
pub(super) async fn restore(
    api: &Api,
    mut pieces: Streaming<v1::BackupPiece>,
) -> Result<v1::Done, Status> {
    let _one_at_a_time = api
        .large_upload_lock
        .try_lock()
        .ok_or_else(|| refuse("busy", "this node is already receiving a binary or a snapshot"))?;
    let mut content = Vec::new();
    // After the restore, the cluster starts no task until this many nodes are ready. The client
    // sends the number along with the data.
    let mut nodes_to_await = 0;
    while let Some(piece) = programs::next(&mut pieces).await? {
        if content.len() + piece.data.len() > BACKUP_BYTES_MAX {
            return Err(refuse(
                "limit",
                format!("a backup may have at most {BACKUP_BYTES_MAX} bytes"),
            ));
        }
        content.extend(piece.data);
        nodes_to_await = piece.nodes;
    }
    match api
        .replica
        .ask(
            Principal::Admin,
            Request::Restore { content: SecretValue::new(content), nodes: nodes_to_await },
        )
        .await
    {
        Answer::Written { .. } => Ok(v1::Done {}),
        other => Err(into_status(other)),
    }
}
