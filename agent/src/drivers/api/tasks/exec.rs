//! `disco exec`: runs a program in the environment of a task, on the node of that task.

use super::logs::Replies;
use crate::drivers::api::{Api, authorizer::denied};
use disco_model::{
    base::ids::NodeId,
    cluster::node::UNREACHABLE,
    projects::permissions::only_deploys,
    query::{Answer, Principal, Request},
    services::{
        runner::{ExecInput, ExecOptions, ExecOrder, ExecOutput, SEE_LOG, TerminalSize},
        service::service_of_one_off,
        sleep::ASLEEP,
        task::{ProcessExit, TaskNumber},
    },
};
use futures_lite::{Stream, StreamExt, stream};
use proto::{
    v1::{self, exec_input::Input as In, exec_output::Output as Out},
    wire::{
        from_proto, refusal,
        refusal::{invalid, refuse},
    },
};
use std::{io::ErrorKind, sync::Arc, time::Duration};
use tonic::{Code, Status, Streaming};

pub(crate) type ExecReplies = Replies<v1::ExecOutput>;

/// Serves `disco exec`: finds the task that the first message names, and runs the program there, on
/// this node or another. `silence` is how long the user's connection may be silent; the connection
/// to the other node tolerates the same.
///
/// # Errors
/// No such task is running, its node cannot be reached, or the program cannot run.
pub(crate) async fn serve_on_any_node(
    api: &Arc<Api>,
    principal: Principal,
    mut input: Streaming<v1::ExecInput>,
    silence: Option<Duration>,
) -> Result<ExecReplies, Status> {
    let (start, options) = start_of(&mut input).await?;
    // `unreachable` says why the leader cannot connect to the task's node, if it cannot.
    let FoundTask { task, node, address, unreachable } = find(api, principal, &start.task).await?;
    let start = v1::ExecStart { task, ..start };
    if node == api.node {
        return run(api, start, options, input).await;
    }
    let first = v1::ExecInput { input: Some(first_input(start, options)) };
    let inputs = stream::once(first).chain(input.map_while(Result::ok));
    let outputs = api.peers.task_exec(node, &address, inputs, silence).await;
    Ok(Box::pin(outputs.map_err(|status| explain(unreachable, status))?))
}

/// Runs a program in a task, with empty standard input, and waits until the program exits. The task
/// can be on any node. Dropping the future ends the program.
///
/// # Errors
/// The program cannot run, or has failed. After a failure, the last part of the program's standard
/// error is written to the task's log, labelled with `name`.
pub(crate) async fn run_to_completion(
    api: &Arc<Api>,
    (node, address): &(NodeId, String),
    task: &str,
    name: &str,
    command: &[String],
) -> Result<(), Status> {
    let start = v1::ExecStart {
        task: task.to_owned(),
        command: command.to_vec(),
        logged_as: Some(name.into()),
        ..Default::default()
    };

    // Send the end of standard input, but keep the stream open: closing it would end the program.
    let (_open, rest) = async_channel::bounded(1);
    let input =
        stream::once(v1::ExecInput { input: Some(In::End(Default::default())) }).chain(rest);
    let mut outputs = on_node(api, *node, address, start, input).await?;
    let mut has_output = false;
    let failure = loop {
        match outputs.next().await.transpose()?.and_then(|next| next.output) {
            Some(Out::ExitCode(0)) => return Ok(()),
            Some(Out::ExitCode(code)) => break format!("exit code {code}"),
            Some(Out::ExitSignal(signal)) => break format!("signal {signal}"),
            Some(Out::Err(_)) => has_output = true,
            Some(_) => {}
            None => break "lost the connection to the program".into(),
        }
    };
    Err(refuse("unavailable", if has_output { format!("{failure} {SEE_LOG}") } else { failure }))
}

/// Runs a program in a task on `node`, for the daemon's own purposes and not for a user. The
/// program is ended when `input` ends, or when the result is dropped.
///
/// # Errors
/// The node cannot be reached, or the program cannot run.
pub(crate) async fn on_node(
    api: &Arc<Api>,
    node: NodeId,
    address: &str,
    start: v1::ExecStart,
    input: impl Stream<Item = v1::ExecInput> + Send + 'static,
) -> Result<ExecReplies, Status> {
    if node == api.node {
        return run(api, start, ExecOptions::default(), Box::pin(input.map(Ok))).await;
    }
    Ok(Box::pin(
        api.peers
            .task_exec(
                node,
                address,
                stream::once(v1::ExecInput { input: Some(In::Start(start)) }).chain(input),
                None,
            )
            .await?,
    ))
}

/// A running task and its node.
pub(crate) struct FoundTask {
    /// The task's name.
    pub task: String,
    pub node: NodeId,
    pub address: String,
    /// The reason why the leader cannot connect to the node; `None` if it can. Other nodes may
    /// still be able to connect.
    pub unreachable: Option<String>,
}

/// Chooses the error to return after a call to the task's node has failed with `status`. If the
/// node was unavailable, prefers `unreachable`, the leader's explanation of why it cannot connect
/// to that node.
pub(crate) fn explain(unreachable: Option<String>, status: Status) -> Status {
    match unreachable {
        Some(why) if status.code() == Code::Unavailable => refuse("unavailable", why),
        _ => status,
    }
}

/// Serves a `disco exec` request that a manager has forwarded. The task must be running on this
/// node.
///
/// # Errors
/// The task is not running on this node, or the program cannot run.
pub(crate) async fn here(
    api: &Arc<Api>,
    mut input: Streaming<v1::ExecInput>,
) -> Result<ExecReplies, Status> {
    let (start, options) = start_of(&mut input).await?;
    run(api, start, options, input).await
}

/// Builds the first message of an exec request for another node. Each option has its own message
/// type, and the plain `Start` is used if there are none.
fn first_input(start: v1::ExecStart, options: ExecOptions) -> In {
    match options.user {
        user if options.is_detached => In::StartDetached(v1::ExecStartAs {
            start: Some(start),
            user: user.unwrap_or_default(),
        }),
        Some(user) => In::StartAs(v1::ExecStartAs { start: Some(start), user }),
        None => In::Start(start),
    }
}

/// Reads and validates the first message of an exec request. Returns the task and command, and the
/// options: the user to run as, and whether to detach.
async fn start_of(
    input: &mut Streaming<v1::ExecInput>,
) -> Result<(v1::ExecStart, ExecOptions), Status> {
    let (start, user, is_detached) = match input.message().await?.and_then(|first| first.input) {
        Some(In::Start(start)) => (start, None, false),
        Some(In::StartAs(v1::ExecStartAs { user, .. })) if user.is_empty() => {
            return Err(refuse("invalid", "`user` is empty"));
        }
        Some(In::StartAs(v1::ExecStartAs { start: Some(start), user })) => {
            (start, Some(user), false)
        }
        Some(In::StartDetached(v1::ExecStartAs { start: Some(start), user })) => {
            (start, (!user.is_empty()).then_some(user), true)
        }
        _ => return Err(refuse("invalid", "the first message must be `start`")),
    };
    // A task started by `disco run` has a command of its own, so the request needs none.
    if start.command.is_empty() && service_of_one_off(&start.task).is_none() {
        return Err(refuse("invalid", "`command` is empty"));
    }
    Ok((start, ExecOptions { user, is_detached }))
}

/// Finds a running or sleeping task, and its node. `name` names a task or a service. Among a
/// service's tasks, this prefers one that is not unhealthy, and then one that has a process.
///
/// # Errors
/// No such task runs, or the caller has a deploy certificate that may not operate it.
pub(crate) async fn find(api: &Api, principal: Principal, name: &str) -> Result<FoundTask, Status> {
    if let Principal::Deploy(project, _) = &principal
        && !project.owns(name)
    {
        return Err(denied(only_deploys(project)));
    }

    let status = api.leaders_status(principal.clone()).await?;
    let tasks = status
        .services
        .iter()
        .flat_map(|service| service.tasks.iter().map(move |task| (&service.name, task)));
    let running = tasks.filter(|(service, task)| {
        (task.id == name || *service == name) && (task.pid != 0 || task.state == ASLEEP)
    });
    let (_, task) = running
        .min_by_key(|(_, task)| (task.healthy == Some(false), task.pid == 0))
        .ok_or_else(|| {
            let service = name.rsplit_once('.').map_or(name, |(service, _)| service);
            let message = if status.services.iter().any(|it| it.name == name || it.name == service)
            {
                format!("no task of `{name}` runs")
            } else {
                format!("there is no service `{name}`; `disco service ls` lists the services")
            };
            refuse("not_found", message)
        })?;

    if let Principal::Deploy(..) = principal {
        match api.replica.ask(principal, Request::TaskAccess(number_of(&task.id)?)).await {
            Answer::Allowed => {}
            refused => return Err(refusal::into_status(refused)),
        }
    }

    let node = status
        .nodes
        .iter()
        .find(|node| node.id == task.node)
        .ok_or_else(|| refuse("not_found", "the task's node was removed"))?;
    let unreachable = (node.state == UNREACHABLE).then(|| node.reason.clone());
    Ok(FoundTask {
        task: task.id.clone(),
        node: from_proto::node_id(&task.node)?,
        address: node.address.clone(),
        unreachable,
    })
}

/// The number in a task's name, like `web.3`.
pub(super) fn number_of(task: &str) -> Result<TaskNumber, Status> {
    let number = task.rsplit('.').next().and_then(|number| number.parse().ok());
    number.map(TaskNumber).ok_or_else(|| invalid("task", task))
}

/// Wakes the task if it sleeps, which means that it was stopped for being idle. It stays awake
/// until the result is dropped.
pub(super) async fn keep_awake(api: &Api, task: TaskNumber) -> Result<impl Send + use<>, Status> {
    api.links
        .keep_awake(task)
        .await
        .map_err(|why| refuse("unavailable", format!("cannot wake task {}: {why}", task.0)))
}

/// Runs a program in a task of this node, and returns the stream of its output and exit status.
/// Forwards `input` to the program. A sleeping task is woken, and stays awake until the stream is
/// dropped.
async fn run(
    api: &Arc<Api>,
    start: v1::ExecStart,
    options: ExecOptions,
    mut input: impl Stream<Item = Result<v1::ExecInput, Status>> + Send + Unpin + 'static,
) -> Result<ExecReplies, Status> {
    let task = number_of(&start.task)?;
    let awake = keep_awake(api, task).await?;
    let order = ExecOrder {
        task,
        command: start.command,
        terminal: start.terminal.map(size),
        terminal_kind: start.terminal_kind,
        signal: start
            .signal
            .map(|signal| signal.try_into().map_err(|_| invalid("signal", &signal.to_string())))
            .transpose()?,
        logged_as: start.logged_as,
        secrets: api.replica.task_secrets(task).await.map_err(refusal::into_status)?,
    };

    // Choose the error code for a failed start. `disco` 0.4.0, if it has used options, takes
    // `invalid` to mean that the node is too old for them, so it must get another code.
    let error_code = if options == ExecOptions::default() { "invalid" } else { "not_found" };
    let connection = match api.runner.start(order, options).await {
        Ok(Some(connection)) => connection,
        Ok(None) => {
            return Err(refuse(
                "busy",
                "this node already runs as many `disco exec` commands as it can; try again later",
            ));
        }
        Err(error) => return Err(start_error(&error, error_code)),
    };

    let mut writer = connection.writer();
    let inputs = api.peers.spawner().0.spawn(async move {
        while let Some(Ok(v1::ExecInput { input: Some(input) })) = input.next().await {
            let input = match input {
                In::Start(_) | In::StartAs(_) | In::StartDetached(_) => break,
                In::Data(data) => ExecInput::Data(data),
                In::End(_) => ExecInput::End,
                In::Resize(to) => ExecInput::Resize(size(to)),
            };
            if writer.write(&input).await.is_err() {
                return;
            }
        }
        // The user has closed the connection, so end the program.
        writer.end();
    });

    // The stream owns the async task `inputs`, so dropping the stream cancels `inputs`.
    Ok(Box::pin(stream::unfold(
        (connection, (inputs, awake)),
        |(mut connection, guards)| async move {
            let reply = to_reply(connection.read().await)?;
            Some((reply, (connection, guards)))
        },
    )))
}

/// Converts the `error` with which the start of a program has failed. If the runner has rejected
/// the request, the result has the code `rejection_code`.
fn start_error(error: &std::io::Error, rejection_code: &'static str) -> Status {
    if error.kind() == ErrorKind::InvalidInput {
        return refuse(rejection_code, error.to_string());
    }
    refuse(
        "unavailable",
        format!("the runner (the process that runs tasks) does not answer: {error}"),
    )
}

/// Converts the runner's next message about a program into a reply for the client. Returns `None`
/// if the stream of replies must end.
fn to_reply(
    message: std::io::Result<Option<ExecOutput>>,
) -> Option<Result<v1::ExecOutput, Status>> {
    let message = match message {
        Ok(message) => message?,
        Err(error) => {
            let reason =
                format!("the runner (the process that runs tasks) has stopped answering: {error}");
            return Some(Err(refuse("unavailable", reason)));
        }
    };
    let output = match message {
        ExecOutput::Out(data) => Out::Out(data),
        ExecOutput::Err(data) => Out::Err(data),
        ExecOutput::Ended(ProcessExit::Code(code)) => Out::ExitCode(code),
        ExecOutput::Ended(ProcessExit::Signal(signal)) => Out::ExitSignal(signal),
        ExecOutput::Ended(ProcessExit::Unknown) | ExecOutput::Started | ExecOutput::Refused(_) => {
            return None;
        }
    };
    Some(Ok(v1::ExecOutput { output: Some(output) }))
}

fn size(size: v1::TerminalSize) -> TerminalSize {
    let number = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    TerminalSize { rows: number(size.rows), columns: number(size.columns) }
}
