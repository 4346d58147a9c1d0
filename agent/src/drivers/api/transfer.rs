//! Moves a backup repository: the leader reads its files from one node or bucket, and writes them
//! to another. They stay encrypted, and an interrupted transfer goes on with the missing ones.

use super::{
    Api,
    copies::{CopyEndpoint, SERVE_REPOSITORY},
};
use disco_model::{
    base::{codec, units::size},
    io::Input,
    volumes::copies::TransferOrder,
};
use disco_runner::copies::message::{FileAnswer, FileRequest, FromChild, PIECE_BYTES};
use proto::wire::refusal::{refuse, wrong_reply};
use std::{collections::BTreeMap, sync::Arc};
use tonic::Status;

/// A file is copied in parts of this size, because each part is held in memory.
const PART_BYTES: u64 = 8 * PIECE_BYTES as u64;
/// The limit on the answer messages to one request. It is enough to list a million files.
const ANSWERS_MAX: usize = 1024;
const CONFIG: &str = "config";

/// Starts copying a backup repository to the node or bucket that `order` names, and reports the
/// result to the replica (this node's cluster logic) as `Transferred`. Dropping the returned task
/// stops the work.
pub(crate) fn carry_out(api: &Arc<Api>, order: TransferOrder) -> smol::Task<()> {
    let (api, spawner) = (api.clone(), api.peers.spawner().clone());
    spawner.0.spawn(async move {
        let problem = Box::pin(transfer(&api, &order)).await.err();
        let problem = problem.map(|status| status.message().to_owned());
        api.replica.report(Input::Transferred { from: order.from.0, to: order.to.0, problem });
    })
}

/// Copies a backup repository to another node or bucket, through the leader. The files stay
/// encrypted. Files that the destination has already are skipped, so an interrupted transfer can be
/// repeated cheaply. Fails early if the destination lacks space.
async fn transfer(api: &Arc<Api>, order: &TransferOrder) -> Result<(), Status> {
    let (number, access) = &order.from;
    let mut source = RepositoryClient(
        CopyEndpoint::connect_to_backup_storage(api, access, *number, SERVE_REPOSITORY).await?,
    );
    let (number, access) = &order.to;
    let mut destination = RepositoryClient(
        CopyEndpoint::connect_to_backup_storage(api, access, *number, SERVE_REPOSITORY).await?,
    );

    // Copy only the files that the destination lacks.
    let mut files = source.files().await?;
    if files.is_empty() {
        return Err(refuse("not_found", "the folder of the backups is missing or empty"));
    }
    for name in destination.files().await?.keys() {
        files.remove(name);
    }

    let bytes: u64 = files.values().sum();
    let [FileAnswer::FreeBytes(free_bytes)] = destination.call(FileRequest::FreeBytes).await?[..]
    else {
        return Err(wrong_reply());
    };
    if bytes > free_bytes {
        let reason = format!(
            "the backups need {}, but the new node has space for only {}",
            size(bytes),
            size(free_bytes)
        );
        return Err(refuse("unavailable", reason));
    }

    // The listing omits the repository's `config` file, so copy it separately. `answers` waits
    // until the destination has confirmed the file.
    let config = source.read(CONFIG, 0).await?;
    destination.send(FileRequest::Put { name: CONFIG.into(), length: bytes_of(&config) }).await?;
    destination.write(config).await?;
    destination.answers().await?;

    for (name, length) in files {
        destination.send(FileRequest::Put { name: name.clone(), length }).await?;
        for offset in (0..length).step_by(PART_BYTES as usize) {
            let part = source.read(&name, offset).await?;
            if bytes_of(&part) != PART_BYTES.min(length - offset) {
                return Err(refuse(
                    "unavailable",
                    format!("the backup file {name} changed during the move"),
                ));
            }
            destination.write(part).await?;
        }
        destination.answers().await?;
    }
    Ok(())
}

fn bytes_of(pieces: &[Vec<u8>]) -> u64 {
    pieces.iter().map(|piece| piece.len() as u64).sum()
}

/// A client for the node or bucket that stores a repository. It sends the same requests as the
/// process that backs up a volume.
struct RepositoryClient(CopyEndpoint);

impl RepositoryClient {
    async fn send(&mut self, request: FileRequest) -> Result<(), Status> {
        self.0.send(codec::encode(&FromChild::Request(request))).await
    }

    /// Collects the answers to the last request, up to but excluding the final `Done`.
    async fn answers(&mut self) -> Result<Vec<FileAnswer>, Status> {
        let mut answers = Vec::new();
        loop {
            match codec::decode(&self.0.answer().await?).map_err(|_| wrong_reply())? {
                FileAnswer::Done => return Ok(answers),
                FileAnswer::Failed { why: reason, .. } => {
                    return Err(refuse("unavailable", reason));
                }
                answer if answers.len() < ANSWERS_MAX => answers.push(answer),
                _ => return Err(wrong_reply()),
            }
        }
    }

    async fn call(&mut self, request: FileRequest) -> Result<Vec<FileAnswer>, Status> {
        self.send(request).await?;
        self.answers().await
    }

    /// The lengths of all files but `config`, by their names.
    async fn files(&mut self) -> Result<BTreeMap<String, u64>, Status> {
        let mut files = BTreeMap::new();
        for folder in ["data", "index", "keys", "snapshots"] {
            for answer in self.call(FileRequest::List(folder.into())).await? {
                let FileAnswer::Files(batch) = answer else { return Err(wrong_reply()) };
                files.extend(batch);
            }
        }
        Ok(files)
    }

    /// Reads up to `PART_BYTES` of the file `name` from the offset `from`, as a list of pieces.
    async fn read(&mut self, name: &str, from: u64) -> Result<Vec<Vec<u8>>, Status> {
        let get = FileRequest::Get { name: name.into(), from, length: PART_BYTES };
        let piece = |answer| match answer {
            FileAnswer::Data(piece) => Ok(piece),
            _ => Err(wrong_reply()),
        };
        self.call(get).await?.into_iter().map(piece).collect()
    }

    /// Sends `pieces` as the next data of the file that a `Put` request has announced.
    async fn write(&mut self, pieces: Vec<Vec<u8>>) -> Result<(), Status> {
        for piece in pieces {
            self.send(FileRequest::Data(piece)).await?;
        }
        Ok(())
    }
}
