//! The fallback of `disco cp` for nodes of an earlier release, which have no requests for copying
//! files. They can only run a command in a running task's environment, as `docker exec` does.
//!
//! So `tar` packs the data on one side and unpacks it on the other, and both sides need `tar`.
//! Blocking I/O runs on separate threads.

use crate::{
    commands::{services::exec::send_all, session::ClusterSession},
    terminal::{
        message::{Exit, Failure, FailureContext as _, ProgramError},
        meter::ProgressBar,
    },
};
use async_channel::Sender;
use futures_lite::{AsyncWriteExt as _, future::zip};
use proto::v1::{self, exec_input::Input, exec_output::Output};
use smol::Unblock;
use std::{
    io::{Write as _, stderr},
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
};

const QUEUE_LENGTH: usize = 4;
/// How much of an archive may wait for the program that unpacks it.
const WAITING_BYTES: usize = 256 * 1024;

/// A shell script that extracts the entry `$2` from the archive on standard input. If `$1` is a
/// folder, the entry goes into that folder. Otherwise it is saved under the name `$1`.
///
/// The script first unpacks the archive into an empty folder, because a hostile sender could add
/// files that were not requested.
const UNPACK: &str = r#"set -eu
if [ "$2" = . ]; then mkdir -p "$1"; exec tar -xf - --no-same-owner --no-same-permissions -C "$1"; fi
if [ -d "$1" ]; then folder=$1 to=$1/$2; else folder=$(dirname "$1") to=$1; fi
new=$(mktemp -d "$folder/.disco-cp.XXXXXX")
trap 'rm -rf "$new"' EXIT
tar -xf - --no-same-owner --no-same-permissions -C "$new"
# If the file is missing, the program that packs it has already said why.
[ -e "$new/$2" ] || exit 1
mv -fT "$new/$2" "$to""#;

/// Copies a local file or folder into a task with `tar`. `what` is the first line of an error
/// message.
pub(super) async fn upload(
    session: ClusterSession,
    file: &Path,
    task: &str,
    path: &Path,
    what: &str,
) -> Result<Exit, Failure> {
    let failed = |error: ProgramError| Failure::negative(what).because(error);
    let (folder, name) = split_parent(file).map_err(|reason| failed(reason.into()))?;
    let pack_command = pack(&folder, &name);
    let local = spawn("tar", &pack_command[1..], Stdio::null(), Stdio::piped()).map_err(failed)?;
    feed(session, task, unpack(path, &name), move |sender| send(local, sender), what).await
}

/// Unpacks the tar `archive` in the folder `path` of a task. `what` is the first line of an error
/// message.
pub(super) async fn extract(
    session: ClusterSession,
    archive: Vec<u8>,
    task: &str,
    path: &Path,
    what: &str,
) -> Result<Exit, Failure> {
    let send =
        move |sender: &Sender<Input>| send_all(&archive[..], sender).map_err(ProgramError::Archive);
    feed(session, task, unpack(path, "."), send, what).await
}

/// Runs `command` in the environment of `task`, while `send` writes its standard input from another
/// thread. Fails if either side fails. `what` is the first line of an error message.
async fn feed(
    mut session: ClusterSession,
    task: &str,
    command: Vec<String>,
    send: impl FnOnce(&Sender<Input>) -> Result<(), ProgramError> + Send + 'static,
    what: &str,
) -> Result<Exit, Failure> {
    let failed = |error: ProgramError| Failure::negative(what).because(error);
    let request = exec_request(session.service_name(task).await?, command);
    // This channel carries the command's standard input, and buffers `QUEUE_LENGTH` messages.
    let (input, inputs) = async_channel::bounded(QUEUE_LENGTH);
    let outputs = session.client.exec(request, inputs).await.context(what)?;
    // Closing the channel would end the request. Give the thread a clone, so that `input` keeps the
    // request open after the thread has finished, until the command's result arrives.
    let sender = input.clone();
    let received = async {
        let received = ProgressBar::default().during("copying", receive(outputs, None)).await;
        // If the command has failed, nothing reads the rest of the archive. Close the channel, so
        // that the sending thread does not block forever.
        input.close();
        received
    };
    let (sent, received) = zip(smol::unblock(move || send(&sender)), received).await;
    received.map_err(ProgramError::Other).and(sent).map(|()| Exit::Done).map_err(failed)
}

/// Copies `path` from a task to the local `file`, by piping the output of `tar` in the task's
/// environment into a local `tar`. `what` is the first line of an error message.
pub(super) async fn download(
    mut session: ClusterSession,
    task: &str,
    path: &Path,
    file: &Path,
    what: &str,
) -> Result<Exit, Failure> {
    let failed = |error: ProgramError| Failure::negative(what).because(error);
    // Split the path into its parent folder and its last component.
    let (folder, name) = split_parent(path).map_err(|reason| failed(reason.into()))?;
    let unpack_command = unpack(file, &name);
    let mut local = spawn(&unpack_command[0], &unpack_command[1..], Stdio::piped(), Stdio::null())
        .map_err(failed)?;
    // The remote `tar` gets no input. Keep the sender anyway, because dropping it would end the
    // request.
    let (_input, inputs) = async_channel::bounded(QUEUE_LENGTH);
    let request = exec_request(session.service_name(task).await?, pack(&folder, &name));
    let outputs = session.client.exec(request, inputs).await.context(what)?;
    // Feed the local `tar` from another thread, through a buffer of `WAITING_BYTES`.
    let archive = local.stdin.take().map(|input| Unblock::with_capacity(WAITING_BYTES, input));
    let received = ProgressBar::default().during("copying", receive(outputs, archive)).await;
    // Always wait for the local `tar`, but report an error of the transfer first.
    let unpacked = wait_for_success(&mut local);
    received.map_err(ProgramError::Other).and(unpacked).map(|()| Exit::Done).map_err(failed)
}

fn exec_request(task: String, command: Vec<String>) -> Input {
    Input::Start(v1::ExecStart { task, command, ..Default::default() })
}

/// Splits a path into its parent folder and its last component. `folder/.` means the content of the
/// folder.
fn split_parent(path: &Path) -> Result<(String, String), String> {
    if path.to_string_lossy().ends_with("/.") {
        return Ok((path.to_string_lossy().into_owned(), ".".into()));
    }
    let name = path.file_name().ok_or_else(|| {
        format!("{} does not end with the name of a file or folder", path.display())
    })?;
    let folder =
        path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok((folder.to_string_lossy().into_owned(), name.to_string_lossy().into_owned()))
}

/// Returns the command that writes a tar archive of the entry `name` in `folder` to standard
/// output.
fn pack(folder: &str, name: &str) -> Vec<String> {
    ["tar", "-cf", "-", "-C", folder, "--", name].map(str::to_owned).into()
}

/// Returns the command that extracts the entry `name` from standard input to `at`. See `UNPACK`.
fn unpack(at: &Path, name: &str) -> Vec<String> {
    ["/bin/sh", "-c", UNPACK, "sh", &at.to_string_lossy(), name].map(str::to_owned).into()
}

fn spawn(
    program: &str,
    arguments: &[String],
    input: Stdio,
    output: Stdio,
) -> Result<Child, ProgramError> {
    Command::new(program)
        .args(arguments)
        .stdin(input)
        .stdout(output)
        .spawn()
        .map_err(|source| ProgramError::Start { program: program.into(), source })
}

/// Sends the output of the `local` packing process to the task, and waits for that process to exit.
fn send(mut local: Child, sender: &Sender<Input>) -> Result<(), ProgramError> {
    let output = local.stdout.take().ok_or_else(|| "it has no output".to_owned())?;
    let sent = send_all(output, sender).map_err(ProgramError::Archive);
    if sent.is_err() {
        // This ends the request, and so the program that waits for the rest.
        sender.close();
    }
    sent.and(wait_for_success(&mut local))
}

fn wait_for_success(local: &mut Child) -> Result<(), ProgramError> {
    match local.wait() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("the program on this machine failed with {status}").into()),
        Err(error) => Err(error.into()),
    }
}

/// Receives output from the program in the task's environment until that program exits.
///
/// Its standard output goes to `archive`, if given, and its standard error goes to ours. Any exit
/// other than with code 0 is an error.
async fn receive(
    mut outputs: tonic::Streaming<v1::ExecOutput>,
    mut archive: Option<Unblock<ChildStdin>>,
) -> Result<(), String> {
    let write_error = |_| "`tar` on this machine has stopped reading the archive".to_owned();
    while let Some(v1::ExecOutput { output: Some(output) }) =
        outputs.message().await.map_err(|status| status.message().to_owned())?
    {
        match output {
            Output::Out(data) => {
                if let Some(archive) = &mut archive {
                    archive.write_all(&data).await.map_err(write_error)?;
                }
            }
            Output::Err(data) => drop(smol::unblock(move || stderr().write_all(&data)).await),
            Output::ExitCode(0) => {
                if let Some(archive) = &mut archive {
                    archive.flush().await.map_err(write_error)?;
                }
                return Ok(());
            }
            Output::ExitCode(code) => {
                return Err(format!("`tar` in the task's environment exited with code {code}"));
            }
            Output::ExitSignal(signal) => {
                return Err(format!(
                    "`tar` in the task's environment was killed by signal {signal}"
                ));
            }
        }
    }
    Err("`tar` in the task's environment exited with an unknown code".into())
}
