//! Builds an image on the nodes. This machine sends the sources and shows the log; the image stays
//! in the cluster.

use super::{
    build_input::BuildInput,
    build_site::has_usual_builder,
    builder::BuildRecipe,
    client::{Client, mismatched},
};
use crate::terminal::{
    message::{ErrorCode, Failure},
    out::Out,
    text::{plain, size},
};
use async_channel::Sender;
use async_io::Timer;
use disco_model::{
    base::codec,
    projects::{
        builds::{BuildOrder, PlannedBuilds},
        project::ProjectName,
    },
};
use futures_lite::{FutureExt as _, future::pending};
use proto::{
    v1::{self, push_progress::Progress},
    wire::refusal::{RefusalCode, code_of},
};
use std::{
    io::{self, BufWriter, ErrorKind, Write},
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Code, Status, Streaming};

/// Bytes of the input in one message, and how many messages may be queued.
const PIECE: usize = 16 * 1024;
const AHEAD: usize = 8;
/// The pauses before each retry of an interrupted build, in seconds. Together they outlast an
/// election, and the loss of a node.
const PAUSES: [u64; 4] = [1, 2, 5, 10];
/// How often to say how much of a large folder is sent.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// The log line by which `disco-build`, the script in the builder image, confirms that it has
/// received and cached the build contexts.
const KEPT: &str = "\u{1e}kept";
/// The log line by which `disco-build` asks for the whole context, because the steps of a base
/// image may read any file in it.
const NEEDS_ALL: &str = "\u{1e}all";
/// The log line by which `disco-isolate` says that the node cannot create a user namespace.
const NEEDS_ROOT: &str = "\u{1e}root";
const OLD_BUILDER: &str = "warning: the cluster's builder image is of an earlier release, which \
    uses no user namespace and differs more from Docker; to replace it, run `disco image rm \
    disco-builder`: an administrator's next build then sends the builder image that is installed \
    beside `disco`";

/// What the builder's log has reported during one attempt: its last ordinary line, and whether the
/// markers `KEPT`, `NEEDS_ALL` and `NEEDS_ROOT` have occurred.
#[derive(Default)]
struct Log {
    last_line: Option<String>,
    is_kept: bool,
    needs_all: bool,
    needs_root: bool,
}

/// How a build on the nodes has ended, unless it has failed.
pub enum NodeBuild {
    /// The digest of the combined image.
    Done(String),
    /// The recipe has only part of the build context, and the builder needs all of it.
    NeedsWholeContext,
    /// No step has run, because the node cannot create a user namespace.
    NeedsRoot,
}

/// Builds the image on the nodes, for each architecture in turn. Retries a build that is
/// interrupted. Unless `may_use_root`, the steps run only in a user namespace.
///
/// # Errors
/// A build fails, or is interrupted again and again.
pub async fn build(
    client: &mut Client,
    out: Out,
    project: &ProjectName,
    recipe: &BuildRecipe<'_>,
    planned: &PlannedBuilds,
    may_use_root: bool,
) -> Result<NodeBuild, Failure> {
    let mut options = planned.options.clone().unwrap_or_default();
    if !may_use_root {
        options.user_namespace = Some(true);
    }
    let mut digest = String::new();
    for architecture in &recipe.architectures {
        let mut input = Arc::new(BuildInput::of(recipe, architecture, false)?);
        let order = BuildOrder {
            project: project.clone(),
            architecture: architecture.clone(),
            secrets: input.secrets.clone(),
            options: Some(options.clone()),
        };
        let build = Some(v1::BuildStart { order: codec::encode(&order) });
        let header = v1::ImagePiece {
            name: project.image_name(recipe.name),
            joins: Some(digest),
            build,
            ..Default::default()
        };

        let mut pauses = PAUSES.into_iter();
        digest = loop {
            let (pieces, piece_receiver) = async_channel::bounded(AHEAD);
            let replies = client
                .push_image(&header, piece_receiver)
                .await
                .map_err(|error| error.failure(recipe.build_failure().what()))?;
            let mut log = Log::default();
            let outcome = follow(replies, out, recipe, input.clone(), pieces, &mut log).await?;
            let status = match outcome {
                Ok(digest) => {
                    // The current builder image confirms that it has cached the contexts, so one
                    // that does not must be old.
                    let should_cache = input.has_folders() && recipe.listings.are_stored();
                    if should_cache && !log.is_kept && has_usual_builder(planned) {
                        out.say(OLD_BUILDER);
                    }
                    break digest;
                }
                Err(status) => status,
            };

            if log.needs_root && !may_use_root {
                return Ok(NodeBuild::NeedsRoot);
            }
            let failure = recipe.build_failure().because_of(&status);
            let is_refused = !code_of(&status).is_empty() && !RefusalCode::Busy.is_in(&status);
            if status.code() != Code::Unavailable && is_refused {
                // The build has failed for good. If the builder printed something but never
                // confirmed the contexts, it could not use the input: its cache is gone, has
                // another version, or does not exist. Sending more files may then help.
                let is_input_refused = log.last_line.is_some() && !log.is_kept;
                if is_input_refused && input.is_partial() {
                    input = Arc::new(BuildInput::of(recipe, architecture, true)?);
                    continue;
                }
                if (is_input_refused || log.needs_all) && recipe.is_narrow() {
                    out.say(
                        "the build begins again, this time with the whole folder instead of a \
                         part of it",
                    );
                    return Ok(NodeBuild::NeedsWholeContext);
                }
                return Err(log.last_line.into_iter().fold(failure, Failure::because));
            }

            // The failure is temporary, so retry after a pause. If the node has cached this upload,
            // the next one must build on it.
            if log.is_kept {
                input = Arc::new(BuildInput::of(recipe, architecture, false)?);
            }
            let pause =
                pauses.next().ok_or_else(|| failure.coded(ErrorCode::own("interrupted")))?;
            out.say(format!("the build was interrupted, and begins again: {}", status.message()));
            Timer::after(Duration::from_secs(pause)).await;
        };
    }
    Ok(NodeBuild::Done(digest))
}

/// Runs one attempt of a build on a node: uploads `input` through `pieces`, prints the build's log
/// from `replies`, and records in `log` what the builder has reported.
///
/// The inner result is the image's digest or the cluster's error. The outer error is a local
/// failure or an unexpected reply.
async fn follow(
    mut replies: Streaming<v1::PushProgress>,
    out: Out,
    recipe: &BuildRecipe<'_>,
    input: Arc<BuildInput>,
    pieces: Sender<Vec<u8>>,
    log: &mut Log,
) -> Result<Result<String, Status>, Failure> {
    let upload_input = input.clone();
    let send = async {
        let to =
            BufWriter::with_capacity(PIECE, Upload { pieces, out, bytes: 0, told: Instant::now() });

        // Only a read error ends the attempt from here. After a complete upload or a broken pipe,
        // the node's reply decides.
        match smol::unblock(move || upload_input.write(to)).await {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                Err(recipe.build_failure().caused_by(&error))
            }
            _ => pending().await,
        }
    };

    let (ready_sender, ready_receiver) = async_channel::bounded(1);
    let mut pending_log = Vec::new();
    let listen = async {
        loop {
            match replies.message().await.map(|reply| reply?.progress) {
                Ok(Some(Progress::Ready(_))) => drop(ready_sender.try_send(())),
                Ok(Some(Progress::Log(text))) => {
                    // Print only complete lines, unless the incomplete rest has grown too long.
                    pending_log.extend(text);
                    let end = pending_log
                        .iter()
                        .rposition(|byte| b"\r\n".contains(byte))
                        .map_or(0, |at| at + 1);
                    let lines: Vec<u8> = pending_log
                        .drain(
                            ..if pending_log.len() - end > PIECE { pending_log.len() } else { end },
                        )
                        .collect();

                    // Print on another thread, so that a slow reader of the output does not keep
                    // the connection from answering pings.
                    let Log { last_line, is_kept, needs_all, needs_root } =
                        smol::unblock(move || show(out, &lines)).await;
                    log.last_line = last_line.or(log.last_line.take());
                    log.needs_all |= needs_all;
                    log.needs_root |= needs_root;

                    // Record the node's cached version at once, because the user may interrupt the
                    // build.
                    if is_kept && !std::mem::replace(&mut log.is_kept, true) {
                        input.note_kept(recipe.listings);
                    }
                }
                Ok(Some(Progress::Copied(_))) => {}
                Ok(Some(Progress::Done(pushed))) => return Ok(Ok(pushed.digest)),
                Ok(None) => return Err(mismatched().failure(recipe.build_failure().what())),
                Err(status) => return Ok(Err(status)),
            }
        }
    };

    // Start the upload only when the node is ready.
    let send = async {
        let _ = ready_receiver.recv().await;
        send.await
    };
    let outcome = send.or(listen).await;
    show(out, &pending_log);
    outcome
}

/// Prints a part of a build's log, except for the marker lines that the builder sends for `disco`.
/// Returns which markers occurred, and the last ordinary line.
fn show(out: Out, text: &[u8]) -> Log {
    let mut log = Log::default();
    for line in String::from_utf8_lossy(text).split(['\r', '\n']).filter(|line| !line.is_empty()) {
        if line == KEPT {
            log.is_kept = true;
        } else if line == NEEDS_ALL {
            log.needs_all = true;
        } else if line == NEEDS_ROOT {
            log.needs_root = true;
        } else {
            out.say(line);
            log.last_line = Some(plain(line));
        }
    }
    log
}

/// A writer that sends a build's input to the node in pieces, and now and then prints how much it
/// has sent.
struct Upload {
    pieces: Sender<Vec<u8>>,
    out: Out,
    bytes: u64,
    told: Instant,
}

impl Write for Upload {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let piece = &data[..data.len().min(PIECE)];
        self.pieces.send_blocking(piece.to_vec()).map_err(|_| ErrorKind::BrokenPipe)?;
        self.bytes += piece.len() as u64;
        if self.told.elapsed() > TELL_EVERY {
            self.out.say(format!(
                "sent {} of the folder so far; .dockerignore can leave files out",
                size(self.bytes)
            ));
            self.told = Instant::now();
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
