//! `disco exec TASK [COMMAND…]`: runs a program in the environment of a task, on the task's node.
//!
//! If `disco` runs in a terminal, the program gets a terminal of the same size. Otherwise it gets
//! pipes, so that data goes through unchanged.
//!
//! Other threads read the input and write the output. If a slow reader blocked the main thread, the
//! connection would not answer pings, and the node would close it.

use super::{changed_uploads::ChangedUploads, on_node, service::or_misspelt};
use crate::{
    args::table::ExecArgs,
    cluster::client::CallError,
    commands::session::ClusterSession,
    folder::{context::Context, modules},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        raw::{self, RawMode},
        text::plain,
    },
};
use async_channel::Sender;
use futures_lite::FutureExt as _;
use proto::v1::{self, exec_input::Input, exec_output::Output};
use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, IsTerminal as _, Read, Write as _, stderr, stdin, stdout},
    time::Duration,
};

/// Bytes of input in one message.
const PIECE: usize = 64 * 1024;
/// How many input messages may be queued.
const AHEAD: usize = 4;
/// The interval at which to check the size of the terminal.
const RESIZE_LOOK: Duration = Duration::from_millis(250);
/// The pause before reading again from an input that another program has made non-blocking.
const READ_AGAIN: Duration = Duration::from_millis(10);
/// If a signal ended a program, a shell exits with this number plus the number of the signal.
const SIGNAL_CODE: i32 = 128;
/// How long the comparison of mounted files may delay the program.
const COMPARE_FILES_WITHIN: Duration = Duration::from_secs(2);

/// Runs `disco exec`: starts a program in a running task, attached to this process or detached. On
/// a terminal, first warns if the task lacks edits from this folder.
pub async fn run(mut session: ClusterSession, args: ExecArgs) -> Result<Exit, Failure> {
    let mut task = session.service_name(&args.task).await?;
    if let Some(node) = &args.node {
        task = on_node::task(&mut session, &task, node).await?;
    }
    let error_summary = format!("cannot run a program in task `{task}`");
    let command = wrapped_command(&session.context, &args)?;

    if stderr().is_terminal() {
        proto::with_timeout(COMPARE_FILES_WITHIN, warn_of_older_files(&mut session, &task)).await;
    }
    if args.detach {
        return detach(session, task, command, args, &error_summary).await;
    }
    attach(session, task, command, args.terminal, args.user, &error_summary).await
}

/// Starts `command` in the task, and leaves it running. `command` is the user's command from
/// `args`, possibly wrapped in a shell. `error_summary` is the first line of an error.
async fn detach(
    mut session: ClusterSession,
    task: String,
    command: Vec<String>,
    args: ExecArgs,
    error_summary: &str,
) -> Result<Exit, Failure> {
    // With `-w` or `-e`, a shell starts the program, and nobody would see that shell's errors. So
    // first check in a trial run that the shell finds the folder and the program.
    let is_wrapped_in_shell = command != args.command;
    if is_wrapped_in_shell {
        check_program_exists(&mut session, &task, &args, error_summary).await?;
    }

    let start = v1::ExecStart { task: task.clone(), command, ..Default::default() };
    let user = args.user.unwrap_or_default();
    let request = Input::StartDetached(v1::ExecStartAs { start: Some(start), user });
    // For a detached program, the node reports exit code 0 once the program has started.
    match exits_with_zero(&mut session, request).await {
        Ok(Some(true)) => Ok(Exit::Done),
        Ok(_) => Err(lost_connection()),
        Err(error) => Err(refusal(&mut session, &task, error, error_summary).await),
    }
}

/// Fails unless a shell in `task` finds the working folder and the program of `args`. The shell
/// prints what is missing.
async fn check_program_exists(
    session: &mut ClusterSession,
    task: &str,
    args: &ExecArgs,
    error_summary: &str,
) -> Result<(), Failure> {
    const FIND: &str = r#"case $0 in */*) test -f "$0" && test -x "$0" ;; *) command -v -- "$0" >/dev/null ;; esac ||
            { echo "$0: not found, or not executable" >&2; exit 127; }"#;
    let find = ["/bin/sh", "-c", FIND, args.command[0].as_str()].map(str::to_owned).into();
    let trial = wrapped_command(&session.context, &ExecArgs { command: find, ..args.clone() })?;
    let start = v1::ExecStart { task: task.to_owned(), command: trial, ..Default::default() };
    match exits_with_zero(session, start_request(start, args.user.clone())).await {
        Ok(Some(true)) => Ok(()),
        Ok(Some(false)) => Err(Failure::negative(error_summary)),
        Ok(None) => Err(Failure::negative(error_summary).because("lost the connection")),
        Err(error) => Err(refusal(session, task, error, error_summary).await),
    }
}

fn start_request(start: v1::ExecStart, user: Option<String>) -> Input {
    match user {
        Some(user) => Input::StartAs(v1::ExecStartAs { start: Some(start), user }),
        None => Input::Start(start),
    }
}

/// Returns the error for a program whose output has ended without an exit status.
fn lost_connection() -> Failure {
    Failure::negative("lost the connection to the program").hint(
        "it may have been killed, have finished, or still be running; check what it has done \
         before you repeat it",
    )
}

/// Converts a failed exec request into an error for the user, possibly with a suggestion for a
/// misspelt name.
async fn refusal(
    session: &mut ClusterSession,
    task: &str,
    error: CallError,
    error_summary: &str,
) -> Failure {
    or_misspelt(session, task, error.failure(error_summary).with_shown_name(task)).await
}

/// Warns if the task lacks edits from this folder. A program like `nginx -t` would otherwise test
/// the old file, and report success.
async fn warn_of_older_files(session: &mut ClusterSession, task: &str) {
    let service = task.split_once('.').map_or(task, |(service, _)| service);
    let mut paths = Vec::new();
    if let Some(mut changed) = ChangedUploads::find(session, service).await {
        // The local files differ from the deployed ones. Warn only if the local files are the newer
        // ones. They are if the user has edited them since the last apply, or if the deployed files
        // are an earlier upload from this folder. Otherwise a colleague has deployed something
        // newer.
        changed
            .uploads
            .retain(|upload| upload.is_edited_since_last_apply || upload.was_deployed_from_here);
        paths.extend(changed.uploads.iter().map(|it| it.deployed.declared_path().to_owned()));
    }
    // A node holds back uploaded changes (`held_files`) that would overwrite what the service
    // itself has written. They count as deployed, but are not in the container either.
    if let Ok(status) = session.client.status(false).await {
        let matching = status.services.into_iter().filter(|it| it.name == service);
        paths.extend(matching.flat_map(|it| it.held_files).map(|held| held.path));
    }

    paths.sort();
    paths.dedup();
    if !paths.is_empty() {
        session.out.say(plain(&format!(
            "warning: the container does not have this folder's version of {}; `disco up -d` sends it",
            paths.join(", ")
        )));
    }
}

/// Returns the command line, wrapped in a shell if a working directory or variables must be set.
fn wrapped_command(context: &Context, args: &ExecArgs) -> Result<Vec<String>, Failure> {
    const SCRIPT: &str = r#"cd -- "$1" || exit; shift; while [ "$1" != -- ]; do export "$1"; shift; done; shift; exec "$@""#;
    let command =
        if args.command.is_empty() { vec!["/bin/sh".into()] } else { args.command.clone() };
    let variables = variables(context, &args.env)?;
    if args.workdir.is_none() && variables.is_empty() {
        return Ok(command);
    }
    let shell = ["/bin/sh", "-c", SCRIPT, "sh", args.workdir.as_deref().unwrap_or(".")];
    let pairs = variables.iter().map(|(name, value)| format!("{name}={value}"));
    Ok(shell
        .into_iter()
        .map(str::to_owned)
        .chain(pairs)
        .chain(["--".into()])
        .chain(command)
        .collect())
}

/// Parses the arguments of `-e`. A name without a value takes its value from the shell or `.env`,
/// and is omitted if neither sets it.
pub fn variables(context: &Context, words: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut values = BTreeMap::new();
    for word in words {
        match word.split_once('=') {
            Some((name, value)) => _ = values.insert(name.to_owned(), value.to_owned()),
            None => {
                values.extend(modules::variable(context, word)?.map(|value| (word.clone(), value)))
            }
        }
    }
    Ok(values)
}

/// Runs `command` in the environment of `task`, connects it with this process's standard streams,
/// and returns its exit status. If `terminal` is set and `disco` itself runs in a terminal, the
/// program gets one too. `error_summary` is the first line of an error.
pub async fn attach(
    mut session: ClusterSession,
    task: String,
    command: Vec<String>,
    terminal: bool,
    user: Option<String>,
    error_summary: &str,
) -> Result<Exit, Failure> {
    let terminal = if terminal { raw::size().map(size) } else { None };
    let term_name = std::env::var("TERM").unwrap_or_else(|_| "xterm".into());
    let start = v1::ExecStart {
        task: task.clone(),
        command,
        terminal,
        terminal_kind: term_name,
        ..Default::default()
    };
    let (input, inputs) = async_channel::bounded(AHEAD);

    let mut outputs =
        match session.client.exec_through_outages(start_request(start, user), inputs).await {
            Ok(outputs) => outputs,
            Err(error) => return Err(refusal(&mut session, &task, error, error_summary).await),
        };

    let raw = terminal
        .map(|_| RawMode::begin())
        .transpose()
        .map_err(|error| Failure::error("cannot use the terminal").because(error.to_string()))?;
    let stdin_sender = input.clone();

    // Forward stdin on a thread. It cannot be cancelled while it waits for input, so it may run
    // until the process exits.
    let (error_sender, failure) = async_channel::bounded(1);
    std::thread::spawn(move || {
        send_all(stdin().lock(), &stdin_sender)
            .map_err(|error| error_sender.try_send(error))
            .is_ok()
    });
    let unreadable = async {
        match failure.recv().await {
            Ok(error) => {
                Err(Failure::error("cannot read the program's input").because(error.to_string()))
            }
            Err(_) => std::future::pending().await,
        }
    };

    let resizing = follow_size(input, terminal);
    let printing = async {
        loop {
            match outputs.message().await {
                Ok(Some(v1::ExecOutput { output: Some(output) })) => {
                    if let Some(exit) = smol::unblock(move || print(output)).await? {
                        return Ok(exit);
                    }
                }
                Ok(_) => return Err(lost_connection()),
                Err(status) => return Err(lost_connection().because_of(&status)),
            }
        }
    };

    let outcome = printing.or(resizing).or(unreadable).await;
    drop(raw);
    outcome
}

/// Runs a program in a task with an empty stdin, and prints its output.
///
/// # Errors
/// The program cannot be started, or does not exit with code 0.
pub async fn without_input(
    mut session: ClusterSession,
    task: &str,
    command: Vec<String>,
    user: Option<&str>,
) -> Result<(), Failure> {
    let error_summary = format!("`{}` has failed in {task}", command.join(" "));
    let start =
        v1::ExecStart { task: session.service_name(task).await?, command, ..Default::default() };
    let request = start_request(start, user.map(str::to_owned));
    let has_succeeded = exits_with_zero(&mut session, request).await.context(&error_summary)?;
    let has_succeeded = has_succeeded.ok_or_else(lost_connection)?;
    if has_succeeded { Ok(()) } else { Err(Failure::negative(error_summary)) }
}

/// Sends the request `first` with an empty stdin, and prints the output. Returns whether the
/// program has exited with code 0, or `None` if the connection was lost.
async fn exits_with_zero(
    session: &mut ClusterSession,
    first: Input,
) -> Result<Option<bool>, CallError> {
    let (input, inputs) = async_channel::bounded(1);
    let _ = input.try_send(Input::End(v1::Done {}));
    let mut outputs = session.client.exec_through_outages(first, inputs).await?;
    while let Ok(Some(v1::ExecOutput { output: Some(output) })) = outputs.message().await {
        match print(output) {
            Ok(None) => {}
            ended => return Ok(Some(matches!(ended, Ok(Some(Exit::Program(0)))))),
        }
    }
    Ok(None)
}

/// Prints the output in this message. If the message reports the end of the program, returns the
/// exit status instead.
fn print(output: Output) -> Result<Option<Exit>, Failure> {
    let printed = match output {
        Output::Out(data) => stdout().write_all(&data).and_then(|()| stdout().flush()),
        Output::Err(data) => stderr().write_all(&data),
        Output::ExitCode(code) => return Ok(Some(Exit::Program(code as u8))),
        Output::ExitSignal(signal) => return Ok(Some(Exit::Program((SIGNAL_CODE + signal) as u8))),
    };
    printed.map(|()| None).map_err(|error| {
        Failure::error("cannot write the program's output").because(error.to_string())
    })
}

/// Sends all of `from` as a program's input, followed by `Input::End`. Blocks the calling thread.
///
/// # Errors
/// `from` cannot be read. `Input::End` is then not sent, so that the program cannot mistake
/// truncated input for complete input.
fn send_all(mut from: impl Read, to: &Sender<Input>) -> io::Result<()> {
    let mut piece = vec![0; PIECE];
    loop {
        let input = match from.read(&mut piece) {
            Ok(0) => Input::End(v1::Done {}),
            Ok(bytes) => Input::Data(piece[..bytes].to_vec()),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                std::thread::sleep(READ_AGAIN);
                continue;
            }
            Err(error) => return Err(error),
        };
        let is_end = matches!(input, Input::End(_));
        // The channel closes when the program has ended. Its exit code then says whether it has
        // read enough.
        if to.send_blocking(input).is_err() || is_end {
            return Ok(());
        }
    }
}

/// Polls the size of the local terminal, and sends each change to the remote program. `last_size`
/// is `None` if that program has no terminal, and then nothing is sent.
///
/// This function never returns, which keeps the request open after the input has ended.
async fn follow_size(
    input: Sender<Input>,
    mut last_size: Option<v1::TerminalSize>,
) -> Result<Exit, Failure> {
    loop {
        async_io::Timer::after(RESIZE_LOOK).await;
        let current_size = raw::size().map(size);
        if let Some(changed) = current_size
            && last_size.is_some()
            && current_size != last_size
        {
            last_size = current_size;
            let _ = input.send(Input::Resize(changed)).await;
        }
    }
}

fn size((rows, columns): (u32, u32)) -> v1::TerminalSize {
    v1::TerminalSize { rows, columns }
}
