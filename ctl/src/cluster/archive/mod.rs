//! Sends an image archive to the cluster, omitting the layers that the cluster already has.

mod known_layers;
mod resumable;

pub(super) use known_layers::temporary_file;

use super::client::{Client, mismatched};
use crate::{
    folder::tar,
    terminal::{
        message::{Failure, FailureContext as _},
        meter::ProgressBar,
        out::Out,
        text::size,
    },
};
use async_channel::Sender;
use disco_model::{services::image::owner, volumes::local_files::is_image_name};
use flate2::{Compression, write::GzEncoder};
use futures_lite::FutureExt as _;
use proto::{
    v1::{self, push_progress::Progress},
    wire::refusal::RefusalCode,
};
use std::{
    fs::File,
    io::{self, BufReader, BufWriter, IsTerminal as _, Read, Seek as _, SeekFrom, Write, stdin},
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// Bytes of the archive in one message.
const PIECE: usize = 64 * 1024;
/// How many pieces of the archive may be read ahead and queued for sending.
const AHEAD: usize = 4;
/// How often to update the progress display.
const SHOW_EVERY: Duration = Duration::from_millis(200);
/// How often to send an empty piece while reading the archive. Skipping a large layer sends no data
/// for a long time, and the node would otherwise give up on the upload.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);

/// A file or a pipe with an image.
pub struct Archive {
    file: File,
    /// The first bytes. [`Archive::of`] reads them to find out whether the archive is empty,
    /// and which format it has.
    first_bytes: Vec<u8>,
    /// The length of the archive. `None`: it comes from a pipe.
    bytes: Option<u64>,
    /// Set if the push adds one architecture to a multi-architecture image; see `added_to_image`.
    adds_to_image: Option<String>,
    /// The digest and size of `file`, if [`Archive::resumable`] has prepared it.
    resumable: Option<v1::FileInfo>,
}

impl Archive {
    /// Opens the archive that the user wants to push: `file`, or standard input if that is `None`.
    /// The image's `name` is used only in hints.
    ///
    /// # Errors
    /// The archive cannot be read, or it is empty.
    pub async fn open(name: &str, file: Option<&str>) -> Result<Archive, Failure> {
        let source_name = file.unwrap_or("standard input").to_owned();
        let read_failure = |error: io::Error| {
            Failure::error(format!("cannot read the image from {source_name}")).caused_by(&error)
        };
        let save_hint = format!("docker save {name} | disco image push {name}");
        let input = match file {
            Some(path) => Archive::file(Path::new(path)),
            None if stdin().is_terminal() => {
                return Err(Failure::error("there is no image on standard input").hint(save_hint));
            }
            None => stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        match Archive::of(input.map_err(read_failure)?).await.map_err(read_failure)? {
            Some(archive) => Ok(archive),
            None => Err(Failure::negative(format!("{source_name} is empty")).hint(save_hint)),
        }
    }

    /// Opens an archive. A folder with an OCI layout is packed while it is read.
    ///
    /// # Errors
    /// The file cannot be opened, or the folder is not an OCI layout.
    pub fn file(path: &Path) -> io::Result<File> {
        if !path.is_dir() {
            return File::open(path);
        }
        let folder = path.to_owned();
        let names = tar::layout_files(path)?;
        let (from, mut to) = io::pipe()?;
        // A write error is not reported here. It cuts the archive short, so the node rejects it.
        std::thread::spawn(move || tar::write_files(&folder, &names, &mut to));
        Ok(OwnedFd::from(from).into())
    }

    /// Pushes the archive that `write` produces as the image `name`. `write` runs on another thread
    /// and writes into a pipe, so the archive is never stored. An empty archive is not sent.
    ///
    /// # Errors
    /// `write` fails, which is reported under the heading `error_summary`, or the cluster refuses
    /// the archive.
    pub async fn send_written(
        client: &mut Client,
        out: Out,
        name: &str,
        error_summary: &str,
        write: impl FnOnce(io::PipeWriter) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Failure> {
        let to_failure = |error: &io::Error| Failure::negative(error_summary).caused_by(error);
        let (reader, writer) = io::pipe().map_err(|error| to_failure(&error))?;
        let writing = smol::unblock(move || write(writer));
        let archive = Archive::of(File::from(OwnedFd::from(reader)))
            .await
            .map_err(|error| to_failure(&error))?;
        let send_result = match archive {
            Some(archive) => archive.send(client, out, name).await.map(drop),
            None => Ok(()),
        };
        match (writing.await, send_result) {
            // The pipe broke only because the push failed, so the push's error is the real cause.
            (Err(error), Err(failure)) if error.kind() == io::ErrorKind::BrokenPipe => Err(failure),
            (write_result, send_result) => {
                write_result.map_err(|error| to_failure(&error)).and(send_result)
            }
        }
    }

    /// Opens the image archive in `file`, which may be a pipe. Waits for the first bytes, because
    /// `docker save` may be slow to start. Returns `None` if the archive is empty.
    ///
    /// # Errors
    /// The same errors as read(2).
    pub async fn of(mut file: File) -> io::Result<Option<Archive>> {
        let metadata = file.metadata()?;
        let read_first_bytes = move || {
            let mut first_bytes = Vec::new();
            (&mut file).take(512).read_to_end(&mut first_bytes)?;
            io::Result::Ok((file, first_bytes))
        };
        let (file, first_bytes) = smol::unblock(read_first_bytes).await?;
        if first_bytes.is_empty() {
            return Ok(None);
        }
        Ok(Some(Archive {
            file,
            first_bytes,
            bytes: metadata.is_file().then_some(metadata.len()),
            adds_to_image: None,
            resumable: None,
        }))
    }

    /// Makes the push add to a multi-architecture image. `digest` is that of an earlier push
    /// whose images for other architectures are retained, or empty to start a new set. With `None`,
    /// this is an ordinary push.
    pub fn added_to_image(self, digest: Option<String>) -> Archive {
        Archive { adds_to_image: digest, ..self }
    }

    /// Pushes the archive as the image `name`, shows a progress bar, and waits until the managers
    /// have stored the image.
    ///
    /// # Errors
    /// The archive cannot be read or contains no image, or the cluster refuses the image.
    pub async fn send(
        self,
        client: &mut Client,
        out: Out,
        name: &str,
    ) -> Result<v1::ImagePushed, Failure> {
        let error_summary = format!("cannot push image `{name}`");
        let (pieces, piece_receiver) = async_channel::bounded(AHEAD);
        let header = v1::ImagePiece {
            name: name.to_owned(),
            joins: self.adds_to_image.clone(),
            resumable: self.resumable.clone(),
            ..Default::default()
        };
        let mut replies =
            client.push_image(&header, piece_receiver).await.context(&error_summary)?;

        let meter = ProgressBar::default().unless(out.json);
        let bytes_read = Arc::new(AtomicU64::new(0));
        let total = self.bytes;
        let compresses = !client.is_local();
        let (error_sender, failure) = async_channel::bounded(1);
        let mut is_uploaded = false;

        // The upload thread takes these once the node is ready.
        let mut archive = Some((self, pieces, error_sender));

        // Start the upload when the node is ready, and show progress until the image is stored.
        loop {
            let reply = async { Some(replies.message().await) };
            let read_error = async {
                match failure.recv().await {
                    Ok((error, _pieces)) => Some(Err(tonic::Status::unknown(format!(
                        "the archive cannot be read: {error}"
                    )))),
                    // The whole archive was read, so there is no error.
                    Err(_) => std::future::pending().await,
                }
            };
            let timeout = async {
                async_io::Timer::after(SHOW_EVERY).await;
                None
            };

            match reply.or(read_error).or(timeout).await {
                None if is_uploaded => {}
                None => {
                    let bytes_read = bytes_read.load(Ordering::Relaxed);
                    meter.show(
                        &format!("sending {name}: {}", size(bytes_read)),
                        total.map(|total| (bytes_read, total)),
                    );
                }
                Some(Ok(Some(v1::PushProgress { progress: Some(progress) }))) => match progress {
                    Progress::Ready(ready) => {
                        if let Some((archive, pieces, error_sender)) = archive.take() {
                            if ready.offset > 0 {
                                let arrived = size(ready.offset);
                                out.say(format!("resuming the upload of {name} after {arrived}"));
                            }
                            archive.spawn_upload(
                                pieces,
                                bytes_read.clone(),
                                ready,
                                compresses,
                                error_sender,
                            );
                        }
                    }
                    Progress::Copied(percent) => {
                        is_uploaded = true;
                        meter.show(
                            &format!("the other managers are copying {name}"),
                            Some((percent.into(), 100)),
                        );
                    }
                    Progress::Log(_) => return Err(mismatched().failure(error_summary)),
                    Progress::Done(pushed) => return Ok(pushed),
                },
                Some(Ok(_)) => return Err(mismatched().failure(error_summary)),
                Some(Err(status)) => return Err(Self::push_failure(error_summary, name, &status)),
            }
        }
    }

    /// Describes a failed push of the image `name`. If the node found the archive invalid, adds a
    /// hint on how to make a valid one.
    fn push_failure(summary: String, name: &str, status: &tonic::Status) -> Failure {
        let failure = Failure::negative(summary).because_of(status);
        if !RefusalCode::Invalid.is_in(status) {
            return failure;
        }
        match owner(name) {
            Some(_) if is_image_name(name) => failure,
            // The image comes from an archive file beside cluster.js, so Docker does not know it by
            // this name.
            Some(_) => failure.hint("`docker save IMAGE -o FILE` writes a suitable archive"),
            None => failure.hint(format!("docker save {name} | disco image push {name}")),
        }
    }

    /// Starts a thread that reads the archive and sends it in chunks to the channel `pieces`, which
    /// feeds the request to the node. `ready` is the node's reply to the start of the push.
    ///
    /// The thread reports a failure through `errors`. It cannot be stopped while it waits for
    /// input, so it may live until the process exits.
    fn spawn_upload(
        self,
        pieces: Sender<Vec<u8>>,
        bytes_read: Arc<AtomicU64>,
        ready: v1::PushReady,
        compresses: bool,
        errors: Sender<(io::Error, Sender<Vec<u8>>)>,
    ) {
        std::thread::spawn(move || {
            let result = self.upload(&pieces, &bytes_read, &ready, compresses);
            // If `pieces` is closed, the node has ended the request, and its reply has the real
            // error. Otherwise report this error. Dropping `pieces` would tell the node that the
            // archive is complete, so hand the sender over with the error instead.
            if let Err(error) = result
                && !pieces.is_closed()
            {
                let _ = errors.send_blocking((error, pieces));
            }
        });
    }

    /// Reads the archive and sends it in chunks through `pieces`, adding its progress to
    /// `bytes_read`. `ready` is the node's answer to the push request, and says what the node
    /// already has. This blocks, so it needs its own thread.
    fn upload(
        mut self,
        pieces: &Sender<Vec<u8>>,
        bytes_read: &AtomicU64,
        ready: &v1::PushReady,
        compresses: bool,
    ) -> io::Result<()> {
        // Continue an interrupted push at the offset that the node has reached. A resumable archive
        // is entirely in a temporary file, and its `first_bytes` are empty.
        if self.resumable.is_some() {
            self.file.seek(SeekFrom::Start(ready.offset))?;
            bytes_read.store(ready.offset, Ordering::Relaxed);
        }
        let rest = Source { file: self.file, bytes_read, pieces, last_keepalive: Instant::now() };
        // `pack` detects the format from the first bytes. From a plain tar archive, it drops the
        // known layers, and may gzip the rest.
        pack(&self.first_bytes, rest, Pieces(pieces), &ready.known_layers, compresses)
    }
}

/// Writes the archive that consists of `first_bytes` and `rest` to `to`. If `first_bytes` show that
/// it is an uncompressed tar archive, the `known_layers` that the node already has are left out.
/// Such an archive is also gzipped if `compresses` is set.
fn pack(
    first_bytes: &[u8],
    rest: impl Read,
    to: impl Write,
    known_layers: &[v1::FileInfo],
    compresses: bool,
) -> io::Result<()> {
    // An uncompressed tar archive has `ustar` at offset 257. Any other input is copied unchanged:
    // it is compressed already, or the node will reject it.
    let is_tar = first_bytes.get(257..262) == Some(b"ustar");
    let mut input = BufReader::with_capacity(PIECE, first_bytes.chain(rest));
    let mut copy = |to: &mut dyn Write| {
        if is_tar && !known_layers.is_empty() {
            known_layers::leave_out(&mut input, to, known_layers)
        } else {
            io::copy(&mut input, to).map(drop)
        }
    };
    let mut to = BufWriter::with_capacity(PIECE, to);
    if is_tar && compresses {
        let mut gzip = GzEncoder::new(&mut to, Compression::fast());
        copy(&mut gzip)?;
        gzip.finish()?;
    } else {
        copy(&mut to)?;
    }
    to.flush()
}

/// Returns the hexadecimal digests of the layers that the cluster already has, and that a push of
/// the image `name` may therefore omit. Returns an empty list on an error, which the real push will
/// report.
pub async fn layers_in_cluster(client: &mut Client, name: &str) -> Vec<String> {
    let layers = ask_for_layers(client, name).await;
    layers.iter().map(|layer| hex::encode(&layer.digest)).collect()
}

/// Like [`layers_in_cluster`], but returns the digests and sizes.
async fn ask_for_layers(client: &mut Client, name: &str) -> Vec<v1::FileInfo> {
    // Start a push and abandon it: the node's first reply lists the layers, and a push without data
    // changes nothing.
    let (_pieces, no_data) = async_channel::bounded(1);
    let header = v1::ImagePiece { name: name.to_owned(), ..Default::default() };
    let Ok(mut replies) = client.push_image(&header, no_data).await else { return Vec::new() };
    match replies.message().await {
        Ok(Some(v1::PushProgress { progress: Some(Progress::Ready(ready)) })) => ready.known_layers,
        _ => Vec::new(),
    }
}

/// Reads an archive, counts the bytes for the progress bar, and sends keepalive pieces to the node.
struct Source<'a> {
    file: File,
    bytes_read: &'a AtomicU64,
    pieces: &'a Sender<Vec<u8>>,
    last_keepalive: Instant,
}

impl Read for Source<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read(into)?;
        self.bytes_read.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.last_keepalive.elapsed() > KEEPALIVE_EVERY {
            let _ = self.pieces.try_send(Vec::new());
            self.last_keepalive = Instant::now();
        }
        Ok(bytes)
    }
}

/// A writer that sends its data to the node's push request, in messages of at most `PIECE` bytes.
struct Pieces<'a>(&'a Sender<Vec<u8>>);

impl Write for Pieces<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let piece = &data[..data.len().min(PIECE)];
        self.0.send_blocking(piece.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
