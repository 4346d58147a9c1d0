//! `disco volume import NAME FROM`: fills a new volume with the contents of a local folder, a
//! Docker volume, the disk of another cluster, or an archive on standard input.
//!
//! `tar` or Docker packs the data, and a node unpacks it. The data is streamed, so `disco` and the
//! node each keep only a few chunks in memory.

use crate::{
    cluster::taken_over::mounts,
    commands::{
        files::{cp::Outgoing, given_archive},
        session::ClusterSession,
    },
    install::machine::Machine,
    provider::aws::surviving_disks::{self, EBS},
    render::volumes,
    terminal::{
        message::{Exit, Failure, FailureContext as _, ProgramError},
        meter::ProgressBar,
        progress::Progress,
        text::{plain, size},
    },
};
use async_channel::Sender;
use disco_model::{
    base::{shell, shell::quoted},
    volumes::local_files::{unique_volume_name, volume_name},
};
use futures_lite::FutureExt as _;
use proto::{
    v1::{self, volume_input::Input, volume_output::Output},
    wire::refusal::RefusalCode,
};
use std::{
    io::{self, BufWriter, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// Bytes of the archive in one message.
const PIECE: usize = 64 * 1024;
/// How many messages may be queued.
const QUEUE_LENGTH: usize = 4;
/// How often to update the progress display.
const SHOW_EVERY: Duration = Duration::from_millis(200);
/// The prefix of `from` that marks a Docker volume.
const DOCKER: &str = "docker:";
/// A tar archive without files, which is just the two blocks of zeros that end every archive
/// (POSIX.1-2017, "ustar Interchange Format").
const NO_FILES: [u8; 1024] = [0; 1024];

/// Fills a new volume `name` on `node` with the files of `from`: a local folder, `docker:VOLUME`,
/// an EBS disk of another cluster, or `-` for a tar archive on standard input. With `replace`, the
/// new volume replaces an existing one of the same name.
pub async fn run(
    session: ClusterSession,
    name: &str,
    from: &str,
    node: Option<&str>,
    replace: bool,
) -> Result<Exit, Failure> {
    if let Some(disk) = from.strip_prefix(EBS) {
        let (context, out) = (session.context.clone(), session.out);
        // `with_mounted` mounts the disk on a machine, and calls this closure with that machine and
        // the mount point. The closure streams the files from there.
        let import = async |machine: Machine, folder: String| {
            let pack = move |pieces: &Sender<Input>, bytes_sent: &AtomicU64| {
                smol::block_on(send_remote_folder(&machine, &folder, pieces, bytes_sent))
            };
            fill(session, name, from, node, replace, pack).await
        };
        return Box::pin(surviving_disks::with_mounted(&context, out, disk, import)).await;
    }

    if from == "-" {
        let pack = |pieces: &Sender<Input>, bytes_sent: &AtomicU64| {
            send_archive(pieces, bytes_sent, |output| {
                Ok(given_archive::forward(io::stdin().lock(), output)?)
            })
        };
        return fill(session, name, from, node, replace, pack).await;
    }

    if let Some(writer) = writer_of(from) {
        session.out.say(plain(&format!(
            "warning: {writer} writes to {from}, so the copy may be damaged; stop the writer, and \
             run `disco volume restore {} --from {}`",
            shell::word(&name),
            shell::word(&from)
        )));
    }
    if from.starts_with(DOCKER) {
        session.out.say(
            "warning: Docker passes on no ACLs and no `user.*` attributes; if the files have \
             some, name the volume's folder as the source, which `docker volume inspect` shows",
        );
    }

    let packer = match from.strip_prefix(DOCKER) {
        Some(volume) => Packer::of_docker(volume),
        None => Packer::of_folder(Path::new(from)),
    };
    let packer =
        packer.map_err(|reason| Failure::error(cannot_import(name, from)).because(reason))?;
    let pack =
        move |pieces: &Sender<Input>, bytes_sent: &AtomicU64| packer.send(pieces, bytes_sent);
    fill(session, name, from, node, replace, pack).await
}

fn cannot_import(name: &str, from: &str) -> String {
    format!("cannot import {from} into volume `{name}`")
}

/// Streams a tar archive to a node, which unpacks it into a new volume, and prints the result.
/// `from` describes the source in messages. With `replace`, the volume replaces an existing one.
///
/// `pack` runs on its own thread. It must send the archive, count the bytes, and send `Input::End`
/// only if the archive is complete.
///
/// An import preserves extended attributes, even `security.capability`, and fails if the node
/// cannot store one. An archive keeps ACLs and attributes if it is packed and unpacked with
/// `tar --xattrs --xattrs-include='*'`, and without `--acls`. A failed or interrupted import leaves
/// nothing behind.
async fn fill(
    mut session: ClusterSession,
    typed_name: &str,
    from: &str,
    node: Option<&str>,
    replace: bool,
    pack: impl FnOnce(&Sender<Input>, &AtomicU64) -> Result<(), ProgramError> + Send + 'static,
) -> Result<Exit, Failure> {
    let error_summary = cannot_import(typed_name, from);
    let name = session.project()?.full_name(typed_name);
    let (work, hint) = match replace {
        true => ("replace", "the volume changes only when all data has arrived; try again"),
        false => ("fill", "no partial volume was kept; run the import again"),
    };
    let request = v1::VolumeAsk {
        name: name.clone(),
        number: 0,
        work: work.into(),
        node: node.unwrap_or_default().into(),
        ..Default::default()
    };
    let (pieces, piece_receiver) = async_channel::bounded(QUEUE_LENGTH);
    let mut replies =
        session.client.volume(request, piece_receiver).await.context(&error_summary)?;

    // Start sending when the node is ready, and show progress until it reports the result.
    let meter = ProgressBar::default();
    let bytes_sent = Arc::new(AtomicU64::new(0));
    let mut packer = Some((pack, pieces));
    let mut packing = None;
    let data = loop {
        let reply = async { Some(replies.message().await) };
        let tick = async {
            async_io::Timer::after(SHOW_EVERY).await;
            None
        };
        match reply.or(tick).await {
            None => meter.show(
                &format!("sending {from}: {}", size(bytes_sent.load(Ordering::Relaxed))),
                None,
            ),
            Some(Ok(Some(v1::VolumeOutput { output: Some(Output::Ready(_)) }))) => {
                if let Some((pack, pieces)) = packer.take() {
                    let bytes_sent = bytes_sent.clone();
                    packing = Some(smol::unblock(move || pack(&pieces, &bytes_sent)));
                }
            }
            Some(Ok(Some(v1::VolumeOutput { output: Some(Output::Data(data)) }))) => break data,
            Some(reply) => {
                let exists = reply.as_ref().is_err_and(|status| RefusalCode::Taken.is_in(status));
                let replace_hint = format!(
                    "`disco volume restore {} --from {}` replaces it",
                    shell::word(&typed_name),
                    shell::word(&from)
                );
                let node_error = reply.map_or_else(
                    |status| status.message().to_owned(),
                    |_| "the node closed the connection".into(),
                );
                // If packing failed, the node knows only that the data ended early. So prefer the
                // error of the packing program.
                drop(replies);
                let packing_error = match packing {
                    Some(packing) => packing.await.err(),
                    None => None,
                };
                return Err(Failure::negative(error_summary)
                    .because(packing_error.map_or(node_error, String::from))
                    .hint(if exists { &replace_hint } else { hint }));
            }
        }
    };
    drop((meter, replies));

    report(&mut session, typed_name, &name, &data, replace).await
}

/// Reports that the volume has received `data`. If it has replaced another volume, first waits for
/// its services. Otherwise warns if no service uses it. `name` is the full form of `typed_name`.
async fn report(
    session: &mut ClusterSession,
    typed_name: &str,
    name: &str,
    data: &v1::VolumeData,
    replace: bool,
) -> Result<Exit, Failure> {
    let message = format!("volume {name} has {} now", volumes::amount(data));
    if replace {
        let progress = Progress::new(session.out);
        super::users::wait_for_services_of_volume(session, progress, name, &message).await?;
    } else if !is_mounted(session, name).await? {
        session.out.say(format!(
            "warning: no service uses volume {typed_name} yet; `disco plan` lists the volumes that \
             would begin empty; give this volume one of those names with `disco volume rename`"
        ));
    }

    if session.out.json {
        let document = serde_json::json!({ "name": name, "path": data.path, "bytes": data.bytes, "files": data.files });
        session.out.document(&document)?;
    } else {
        session.out.say(message);
    }
    Ok(Exit::Done)
}

/// Runs `tar` on a folder of another machine, and forwards the archive to `pieces`. Sends the `End`
/// marker only if `tar` succeeds, so that the receiving node never keeps a partial archive.
async fn send_remote_folder(
    machine: &Machine,
    folder: &str,
    pieces: &Sender<Input>,
    bytes_sent: &AtomicU64,
) -> Result<(), ProgramError> {
    let tar = format!(
        "tar --create --file=- --numeric-owner --xattrs --xattrs-include='*' --directory {} .",
        quoted(folder)
    );
    let (sink, output) = smol::channel::bounded::<Vec<u8>>(QUEUE_LENGTH);
    let forward = async move {
        while let Ok(data) = output.recv().await {
            // russh joins waiting packets into megabytes, which a node refuses as one message.
            for piece in data.chunks(PIECE) {
                bytes_sent.fetch_add(piece.len() as u64, Ordering::Relaxed);
                if pieces.send(Input::Data(piece.to_vec())).await.is_err() {
                    return;
                }
            }
        }
    };
    let packing = machine.stream_as_root("pack the files", &tar, sink);
    let (packed, ()) = futures_lite::future::zip(packing, forward).await;
    if pieces.is_closed() {
        // The node has refused the data. The caller reports the reason from the node's answer.
        return Ok(());
    }
    packed.map_err(|error| ProgramError::from(error.to_string()))?;
    drop(pieces.send(Input::End(v1::Done {})).await);
    Ok(())
}

/// Describes a running container or process that may be writing to the import's source `from`, if
/// one can be found. A copy made meanwhile could be inconsistent.
fn writer_of(from: &str) -> Option<String> {
    match from.strip_prefix(DOCKER) {
        Some(volume) => {
            let filter = format!("volume={volume}");
            let name = docker(&["ps", "--filter", &filter, "--format", "{{.Names}}"], b"").ok()?;
            (!name.is_empty()).then(|| format!("Docker's container {name}"))
        }
        None => super::source_writers::find(Path::new(from)),
    }
}

/// Whether a service mounts the volume with this full name, either in the cluster or in the Compose
/// files of the user's project folder.
async fn is_mounted(session: &mut ClusterSession, name: &str) -> Result<bool, Failure> {
    let short_name = session.project()?.short_name(name);
    let declared = session.declared();
    let mut services = declared.stacks.iter().flat_map(|stack| &stack.services);
    let is_declared = services.any(|(service, options)| {
        // A mount's source is a volume's name, or a relative path: `./data` becomes the volume
        // `data`.
        let names_volume = |source: &str| {
            let names = [unique_volume_name(source), volume_name(source)];
            source == short_name
                || source.starts_with('.') && names.iter().any(|name| *name == short_name)
        };

        // A service's anonymous volumes have names that begin with `SERVICE--`.
        short_name.starts_with(&format!("{service}--"))
            || mounts(options).any(|mount| names_volume(mount.source))
    });
    let volumes = session.client.status(false).await.map(|it| it.volumes).unwrap_or_default();
    Ok(is_declared || volumes.iter().any(|it| it.name == name && !it.used_by.is_empty()))
}

/// Sends what `write` writes to `pieces`, and then the `End` marker if `write` succeeds.
fn send_archive(
    pieces: &Sender<Input>,
    bytes_sent: &AtomicU64,
    write: impl FnOnce(&mut BufWriter<Outgoing<'_>>) -> Result<(), ProgramError>,
) -> Result<(), ProgramError> {
    let mut output = BufWriter::with_capacity(PIECE, Outgoing { pieces, bytes_sent });
    let written = write(&mut output).and_then(|()| Ok(output.flush()?));
    if pieces.is_closed() {
        // The node has refused the data, and its answer says why.
        return Ok(());
    }
    written.map(|()| drop(pieces.send_blocking(Input::End(v1::Done {}))))
}

/// A child process that writes a tar archive to its standard output. Dropping this value kills it.
struct Packer {
    program: Child,
    /// Dropping this field removes the Docker image and container that were created for this
    /// import.
    _docker: Option<DockerObjects>,
}

impl Packer {
    fn of_folder(folder: &Path) -> Result<Packer, ProgramError> {
        if !folder.is_dir() {
            let archive_hint =
                if folder.is_file() { "; give an archive as `- < FILE`" } else { "" };
            let path = folder.display();
            return Err(format!("{path} is not a folder on this machine{archive_hint}").into());
        }
        let mut tar = Command::new("tar");
        // The attributes of a Mac's files mean nothing to Linux, and its tar would add a `._` file
        // for each.
        let attributes = if cfg!(target_os = "macos") {
            ["--no-xattrs", "--no-mac-metadata"]
        } else {
            ["--xattrs", "--xattrs-include=*"]
        };
        tar.args(["--create", "--file=-", "--numeric-owner"])
            .args(attributes)
            .arg("--directory")
            .arg(folder)
            .arg(".");
        Packer::start(tar, None)
    }

    /// Starts packing the Docker `volume`. `docker cp` can read the volumes of a container that has
    /// never run, so this creates a container from an empty image, with the volume mounted, but
    /// does not start it.
    fn of_docker(volume: &str) -> Result<Packer, ProgramError> {
        // Check first that the volume exists: `docker create` would create a missing one.
        docker(&["volume", "inspect", volume], b"")?;
        let mut objects =
            DockerObjects { image: docker(&["import", "-"], &NO_FILES)?, container: None };
        let container = docker(
            &["create", "--volume", &format!("{volume}:/data:ro"), &objects.image, "none"],
            b"",
        )?;
        let mut copy = Command::new("docker");
        copy.args(["cp", &format!("{container}:/data/."), "-"]);
        objects.container = Some(container);
        Packer::start(copy, Some(objects))
    }

    fn start(mut command: Command, docker: Option<DockerObjects>) -> Result<Packer, ProgramError> {
        let program = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let program = program.map_err(|source| ProgramError::Start {
            program: format!("`{}`", command.get_program().display()),
            source,
        })?;
        Ok(Packer { program, _docker: docker })
    }

    /// Sends the archive. Only if the packing program succeeds does this function tell the node
    /// that the archive is complete. This prevents the node from keeping incomplete data.
    fn send(mut self, pieces: &Sender<Input>, bytes_sent: &AtomicU64) -> Result<(), ProgramError> {
        let mut output = self.program.stdout.take().ok_or_else(|| {
            "cannot read the output of the program that packs the data".to_owned()
        })?;
        send_archive(pieces, bytes_sent, |to| {
            io::copy(&mut output, to)?;
            match self.program.wait()? {
                status if status.success() => Ok(()),
                status => {
                    Err(format!("the program that packs the data ended with {status}").into())
                }
            }
        })
    }
}

impl Drop for Packer {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

/// The image and the container that Docker has made for one import. Dropping this value removes
/// both.
struct DockerObjects {
    image: String,
    container: Option<String>,
}

impl Drop for DockerObjects {
    fn drop(&mut self) {
        if let Some(container) = &self.container {
            let _ = docker(&["rm", container], b"");
        }
        let _ = docker(&["rmi", &self.image], b"");
    }
}

/// Runs Docker and returns the last line of its output.
fn docker(arguments: &[&str], input: &[u8]) -> Result<String, ProgramError> {
    let command = Command::new("docker")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut program =
        command.map_err(|source| ProgramError::Start { program: "`docker`".into(), source })?;
    if let Some(mut stdin) = program.stdin.take() {
        // A failed write means that Docker has exited. Its error output is reported below.
        let _ = stdin.write_all(input);
    }
    let output = program.wait_with_output()?;
    if !output.status.success() {
        return Err(format!(
            "`docker {}`: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        )
        .into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().last().unwrap_or_default().trim().to_owned())
}
