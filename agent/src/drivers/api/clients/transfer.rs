//! The hidden command `discod __transfer`, which moves images and volumes between Docker and Disco.
//! It pipes an archive between a shell script, which calls Docker, and the node on this machine.
//!
//! `disco` runs this command as the logged-in user. So the data never leaves the machine, and the
//! daemon needs no access to Docker. Other releases of `disco` call the command too.

use super::first_apply::push;
use futures_lite::{StreamExt, stream};
use proto::{
    Channel, ChannelLimits, Spawner,
    v1::{self, volume_input::Input, volume_output::Output},
};
use std::{
    ffi::OsString,
    io::{self, Read, Write},
    os::fd::OwnedFd,
    process::{Child, Command, ExitCode, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};
use tonic::Status;

const PIECE_BYTES: usize = 64 * 1024;
const QUEUED_MESSAGES_MAX: usize = 4;

/// Runs `discod __transfer SOCKET WORK NAME ARGUMENT SCRIPT`. `SOCKET` is the node's control
/// socket, and the shell `SCRIPT` does Docker's side of the transfer.
///
/// | `WORK` | effect | `ARGUMENT` |
/// |---|---|---|
/// | `read` | pipes the volume `NAME` into the script | the volume's number |
/// | `image` | pushes the script's output as the image `NAME` | not used |
/// | `fill` | creates the volume `NAME` from the script's output | the node |
/// | `replace` | like `fill`, but replaces an existing volume | the node |
pub(crate) fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<String> = arguments.map(|it| it.to_string_lossy().into_owned()).collect();
    let Ok([socket, work, name, argument, script]) = <[String; 5]>::try_from(arguments) else {
        eprintln!("error: `discod __transfer` is an internal command of `disco up --from-docker`");
        return ExitCode::from(2);
    };
    let executor = Arc::new(smol::Executor::new());

    // The transfer keeps the machine busy, so HTTP/2 pings may be answered late. A broken local
    // connection is noticed without pings.
    let limits = ChannelLimits { ping_timeout: Duration::from_secs(600), ..Default::default() };
    let channel = Channel::unix(Spawner(executor.clone()), socket.into(), limits);
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script]);
    let transfer = async {
        if work == "read" {
            let number = argument.parse().map_err(io::Error::other)?;
            return read(&channel, name, number, shell.stdin(Stdio::piped()).spawn()?).await;
        }
        let mut child = shell.stdout(Stdio::piped()).spawn()?;
        if work == "image" {
            let archive = OwnedFd::from(child.stdout.take().expect("it is a pipe"));
            push(&channel, name, archive.into()).await?;
            return Ok(succeeds(child)?);
        }
        fill(&channel, v1::VolumeAsk { name, work, node: argument, ..Default::default() }, child)
            .await
    };
    match smol::block_on(executor.run(transfer)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(status) => {
            eprintln!("{}", status.message());
            ExitCode::FAILURE
        }
    }
}

/// Uploads the archive that `child` writes to its standard output into the volume that `request`
/// names, and waits for the node's confirmation.
async fn fill(channel: &Channel, request: v1::VolumeAsk, mut child: Child) -> Result<(), Status> {
    let (sender, pieces) = async_channel::bounded(QUEUED_MESSAGES_MAX);
    let mut archive = child.stdout.take().expect("it is a pipe");

    // Send `End` only if the child succeeds. Without it, the node discards the partial upload.
    thread::spawn(move || {
        loop {
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            if (&mut archive).take(PIECE_BYTES as u64).read_to_end(&mut piece).ok()? == 0 {
                succeeds(child).ok()?;
                return sender.send_blocking(Input::End(v1::Done {})).ok();
            }
            sender.send_blocking(Input::Data(piece)).ok()?;
        }
    });
    let mut replies = open(channel, request, pieces).await?;
    while let Some(reply) = replies.message().await? {
        // When the volume is complete, the node sends a summary of its data.
        if let Some(Output::Data(_)) = reply.output {
            return Ok(());
        }
    }
    Err(ended_early())
}

/// Downloads all files of the volume with this `name` and `number` (its unique id) as an archive,
/// and pipes it into `child`. Fails if the download breaks off or the child fails.
async fn read(
    channel: &Channel,
    name: String,
    number: u64,
    mut child: Child,
) -> Result<(), Status> {
    let files = v1::FilesAsk { action: "read".into(), path: "/".into(), ..Default::default() };
    let request = v1::VolumeAsk {
        name,
        number,
        work: "files".into(),
        files: Some(files),
        ..Default::default()
    };
    let (_keep_open, no_input) = async_channel::bounded(1);
    let mut replies = open(channel, request, no_input).await?;

    // Writing to the pipe blocks, so it needs a thread of its own.
    let (sender, pieces) = async_channel::bounded::<Vec<u8>>(QUEUED_MESSAGES_MAX);
    let writer = thread::spawn(move || {
        while let Ok(piece) = pieces.recv_blocking() {
            child.stdin.as_ref().expect("it is a pipe").write_all(&piece)?;
        }
        drop(child.stdin.take());
        succeeds(child)
    });

    loop {
        let piece = match replies.message().await?.ok_or_else(ended_early)?.output {
            Some(Output::Piece(piece)) => piece,
            // The last message of a complete download is the count of skipped files.
            Some(Output::LeftOut(_)) => break,
            _ => continue,
        };
        if sender.send(piece).await.is_err() {
            break;
        }
    }

    drop(sender);
    Ok(writer.join().expect("the thread does not panic")?)
}

/// Sends the volume request `ask` to the node, followed by the messages from `rest`, and returns
/// the node's replies.
async fn open(
    channel: &Channel,
    ask: v1::VolumeAsk,
    rest: async_channel::Receiver<Input>,
) -> Result<tonic::Streaming<v1::VolumeOutput>, Status> {
    let all = stream::once(Input::Ask(ask)).chain(rest);
    let all = all.map(|input| v1::VolumeInput { input: Some(input) });
    Ok(channel.admin_client().volume(all.boxed()).await?.into_inner())
}

fn succeeds(mut child: Child) -> io::Result<()> {
    let status = child.wait()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("Docker: {status}"))) }
}

fn ended_early() -> Status {
    Status::aborted("the node has closed the connection")
}
