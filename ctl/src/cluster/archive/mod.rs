//! Sends an image archive to the cluster, omitting the layers that the cluster already has.

mod known_layers;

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
    wire::refusal::code_of,
};
use std::{
    fs::File,
    io::{self, BufReader, BufWriter, IsTerminal as _, Read, Write, stdin},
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
/// While layers are left out, the node gets an empty piece this often, or it would give up.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);

/// A file or a pipe with an image.
pub struct Archive {
    from: File,
    /// The first bytes. [`Archive::of`] reads them to find out whether the archive is empty,
    /// and which format it has.
    begin: Vec<u8>,
    /// The length of the archive. `None`: it comes from a pipe.
    bytes: Option<u64>,
    joins: Option<String>,
}

impl Archive {
    /// `file`: `None` for standard input.
    ///
    /// # Errors
    /// The archive cannot be read, or it is empty.
    pub async fn open(name: &str, file: Option<&str>) -> Result<Archive, Failure> {
        let shown = file.unwrap_or("standard input").to_owned();
        let cannot = |error: io::Error| {
            Failure::error(format!("cannot read the image from {shown}")).caused_by(&error)
        };
        let save = format!("docker save {name} | disco image push {name}");
        let from = match file {
            Some(path) => Archive::file(Path::new(path)),
            None if stdin().is_terminal() => {
                return Err(Failure::error("there is no image on standard input").hint(save));
            }
            None => stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        match Archive::of(from.map_err(cannot)?).await.map_err(cannot)? {
            Some(archive) => Ok(archive),
            None => Err(Failure::negative(format!("{shown} is empty")).hint(save)),
        }
    }

    /// Opens an archive. A folder with an OCI layout is packed while it is read.
    ///
    /// # Errors
    /// As open(2), or the folder is no layout.
    pub fn file(path: &Path) -> io::Result<File> {
        if !path.is_dir() {
            return File::open(path);
        }
        let folder = path.to_owned();
        let names = tar::layout_files(path)?;
        let (from, mut to) = io::pipe()?;
        // After an error, the node finds that the archive is not complete.
        std::thread::spawn(move || tar::write_files(&folder, &names, &mut to));
        Ok(OwnedFd::from(from).into())
    }

    /// Sends an archive while `write` makes it.
    ///
    /// # Errors
    /// `what`, if `write` fails; or the cluster refuses the archive.
    pub async fn send_written(
        client: &mut Client,
        out: Out,
        name: &str,
        what: &str,
        write: impl FnOnce(io::PipeWriter) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Failure> {
        let cannot = |error: &io::Error| Failure::negative(what).caused_by(error);
        let (reader, writer) = io::pipe().map_err(|error| cannot(&error))?;
        let writing = smol::unblock(move || write(writer));
        let archive =
            Archive::of(File::from(OwnedFd::from(reader))).await.map_err(|error| cannot(&error))?;
        let sent = match archive {
            Some(archive) => archive.send(client, out, name).await.map(drop),
            None => Ok(()),
        };
        match (writing.await, sent) {
            // The cluster has refused the archive, and said why.
            (Err(error), Err(failure)) if error.kind() == io::ErrorKind::BrokenPipe => Err(failure),
            (written, sent) => written.map_err(|error| cannot(&error)).and(sent),
        }
    }

    /// Waits for the first bytes of the archive, because `docker save` may be slow to start.
    /// Returns `None` if the archive is empty.
    ///
    /// # Errors
    /// The same errors as read(2).
    pub async fn of(mut from: File) -> io::Result<Option<Archive>> {
        let metadata = from.metadata()?;
        let begin = smol::unblock(move || {
            let mut begin = Vec::new();
            (&mut from).take(512).read_to_end(&mut begin)?;
            io::Result::Ok((from, begin))
        });
        let (from, begin) = begin.await?;
        Ok((!begin.is_empty()).then_some(Archive {
            from,
            begin,
            bytes: metadata.is_file().then_some(metadata.len()),
            joins: None,
        }))
    }

    /// See `ImagePiece::joins`.
    pub fn joining(self, joins: Option<String>) -> Archive {
        Archive { joins, ..self }
    }

    /// Sends the image, and waits until the managers have it.
    ///
    /// # Errors
    /// The archive cannot be read or contains no image, or the cluster refuses the image.
    pub async fn send(
        self,
        client: &mut Client,
        out: Out,
        name: &str,
    ) -> Result<v1::ImagePushed, Failure> {
        let what = format!("cannot push image `{name}`");
        let (pieces, sent) = async_channel::bounded(AHEAD);
        let first = v1::ImagePiece {
            name: name.to_owned(),
            joins: self.joins.clone(),
            ..Default::default()
        };
        let mut replies = client.push_image(&first, sent).await.context(&what)?;

        let meter = ProgressBar::default().unless(out.json);
        let done = Arc::new(AtomicU64::new(0));
        let total = self.bytes;
        let compresses = !client.is_local();
        let (failed, failure) = async_channel::bounded(1);
        let mut is_sent = false;
        let mut archive = Some((self, pieces, failed));

        // Start the upload when the node is ready, and show progress until the image is stored.
        loop {
            let reply = async { Some(replies.message().await) };
            let broken = async {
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

            match reply.or(broken).or(timeout).await {
                None if is_sent => {}
                None => {
                    let done = done.load(Ordering::Relaxed);
                    meter.show(
                        &format!("sending {name}: {}", size(done)),
                        total.map(|total| (done, total)),
                    );
                }
                Some(Ok(Some(v1::PushProgress { progress: Some(progress) }))) => match progress {
                    Progress::Ready(ready) => {
                        if let Some((archive, pieces, failed)) = archive.take() {
                            let done = done.clone();
                            // This thread cannot be ended while it waits for input. It ends with
                            // the process.
                            std::thread::spawn(move || {
                                let sent =
                                    archive.upload(&pieces, &done, &ready.known_layers, compresses);
                                // If the node has ended the call, its reply says why. Otherwise
                                // `pieces` must stay open, or the archive would seem complete.
                                if let Err(error) = sent
                                    && !pieces.is_closed()
                                {
                                    let _ = failed.send_blocking((error, pieces));
                                }
                            });
                        }
                    }
                    Progress::Copied(percent) => {
                        is_sent = true;
                        meter.show(
                            &format!("the other managers are copying {name}"),
                            Some((percent.into(), 100)),
                        );
                    }
                    Progress::Log(_) => return Err(mismatched().failure(what)),
                    Progress::Done(pushed) => return Ok(pushed),
                },
                Some(Ok(_)) => return Err(mismatched().failure(what)),
                Some(Err(status)) => {
                    let failure = Failure::negative(what).because_of(&status);
                    return Err(match owner(name) {
                        // The archive was not the cause.
                        _ if code_of(&status) != "invalid" => failure,
                        Some(_) if is_image_name(name) => failure,
                        // The image comes from an archive file beside cluster.js, so Docker does
                        // not know it by this name.
                        Some(_) => {
                            failure.hint("`docker save IMAGE -o FILE` writes a suitable archive")
                        }
                        None => {
                            failure.hint(format!("docker save {name} | disco image push {name}"))
                        }
                    });
                }
            }
        }
    }

    fn upload(
        self,
        pieces: &Sender<Vec<u8>>,
        done: &AtomicU64,
        known: &[v1::FileInfo],
        compresses: bool,
    ) -> io::Result<()> {
        // Anything else is compressed already, or is no archive, which the node will say.
        let is_tar = self.begin.get(257..262) == Some(b"ustar");
        let source = Source { from: self.from, done, pieces, kept_alive: Instant::now() };
        let mut from = BufReader::with_capacity(PIECE, self.begin.as_slice().chain(source));
        let mut copy = |to: &mut dyn Write| {
            if is_tar && !known.is_empty() {
                known_layers::leave_out(&mut from, to, known)
            } else {
                io::copy(&mut from, to).map(drop)
            }
        };
        let mut to = BufWriter::with_capacity(PIECE, Pieces(pieces));
        if is_tar && compresses {
            let mut packer = GzEncoder::new(&mut to, Compression::fast());
            copy(&mut packer)?;
            packer.finish()?;
        } else {
            copy(&mut to)?;
        }
        to.flush()
    }
}

/// The hexadecimal digests of the layers that a push of this name may leave out. An error shows in
/// the push itself.
pub async fn layers_in_cluster(client: &mut Client, name: &str) -> Vec<String> {
    // The first reply has them. Without any data, the push changes nothing.
    let (_pieces, nothing) = async_channel::bounded(1);
    let first = v1::ImagePiece { name: name.to_owned(), ..Default::default() };
    let Ok(mut replies) = client.push_image(&first, nothing).await else { return Vec::new() };
    match replies.message().await {
        Ok(Some(v1::PushProgress { progress: Some(Progress::Ready(ready)) })) => {
            ready.known_layers.iter().map(|layer| hex::encode(&layer.digest)).collect()
        }
        _ => Vec::new(),
    }
}

/// Reads an archive, and lets the person and the node know that it goes on.
struct Source<'a> {
    from: File,
    done: &'a AtomicU64,
    pieces: &'a Sender<Vec<u8>>,
    kept_alive: Instant,
}

impl Read for Source<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.from.read(into)?;
        self.done.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.kept_alive.elapsed() > KEEPALIVE_EVERY {
            let _ = self.pieces.try_send(Vec::new());
            self.kept_alive = Instant::now();
        }
        Ok(bytes)
    }
}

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
