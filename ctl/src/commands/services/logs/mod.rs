//! `disco logs SERVICE`: prints the output of the service's tasks from all nodes, in chronological
//! order. With `--requests`, it prints the requests that visitors send to the service.

pub mod feed;
mod positions;
mod printer;
mod tail;

use super::{on_node, service};
use crate::{
    args::table::LogsArgs,
    cluster::client::feature_level,
    commands::session::ClusterSession,
    render::services::name_of,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        names,
        out::{Out, now_ms},
    },
};
use disco_model::{
    base::{
        duration::DAY_MS,
        limits::{DEVICES_FOLLOWED_MAX, TASK_LOGS_KEPT_MS},
    },
    projects::{
        deploy::{SERVICE_PREFIX, service_of},
        hook::is_script_log,
        project::ProjectName,
    },
};
use feed::{EVENTS_AHEAD, LogFeed};
use futures_lite::future::try_zip;
use printer::Printer;
use proto::{states::NodeState, v1};
use std::collections::BTreeSet;

const CANNOT: &str = "cannot show the logs";
/// How many lines each device sends unless the user selects them. Its line may be slow or metered.
const DEVICE_LINES: u32 = 100;

/// Converts the arguments of `disco logs` into a request for a service of `project`.
fn logs_request(project: &ProjectName, args: &LogsArgs, now_ms: u64) -> v1::LogsRequest {
    // `--task` is a number (`3`) or a name (`web.3`). Only a name needs the project as a prefix.
    let full_name =
        |task: String| if task.parse::<u64>().is_ok() { task } else { project.full_name(&task) };
    // To a node, a `tail` of 0 means all lines. So `--tail 0` asks for the lines from now on.
    let earliest_ms = if args.tail == Some(0) { now_ms } else { 0 };
    v1::LogsRequest {
        service: project.full_name(&args.service),
        task: args.task.clone().map(full_name).unwrap_or_default(),
        follow: args.follow,
        since_ms: args.since.map_or(0, |since| since.at_ms(now_ms)).max(earliest_ms),
        tail: args.tail.unwrap_or(0),
        requests: args.requests,
        // Also ask the nodes on which the service had tasks in the past.
        earlier: true,
        // Have the nodes say if they have dropped lines that the command asks for.
        reports_dropped: true,
        ..Default::default()
    }
}

/// `disco logs --build`: prints the logs of the project's deploys from git.
pub async fn of_deploys(mut session: ClusterSession, args: LogsArgs) -> Result<Exit, Failure> {
    let (project, _) = crate::commands::projects::deploy::command::find(&mut session).await?;
    // The service that deploys a project from git belongs to the cluster's default project.
    session.context.project = Some(ProjectName::FIRST.to_string());
    run(session, LogsArgs { service: service_of(&project), ..args }).await
}

/// Runs `disco logs`: prints the output of a service's tasks from all nodes, or its visitors'
/// requests. With `-f`, it keeps following, and reconnects after a failure without repeating lines.
/// Exits with a failure code if the output is incomplete.
pub async fn run(mut session: ClusterSession, args: LogsArgs) -> Result<Exit, Failure> {
    let mut request = logs_request(&session.project()?, &args, now_ms());
    let status = session.client.status(false).await.context(CANNOT)?;

    // The output of a script like cluster.js is requested like a service's log, but there is no
    // such service to look up.
    let is_script = is_script_log(&request.service);
    if !is_script {
        request.service = session.service_name_in(Some(&status), &args.service).await?;
        if let Some(task) = args.task.as_ref().filter(|task| task.contains('.')) {
            request.task = session.service_name_in(Some(&status), task).await?;
        }
    }

    session.shorten_names(&status);

    // An unknown service may have been removed, and nodes keep such logs for a while. So hold the
    // error back, and report it only if no line arrives.
    let unknown_service_error =
        if is_script { None } else { service::find(&status.services, &request.service).err() };
    // `removed` asks the nodes for a removed service's log. That does not apply to `--requests`.
    request.removed = unknown_service_error.is_some() && !request.requests;
    let task_is_known = is_script || !request.removed && is_known_task(&status, &request)?;
    // A task that the cluster has forgotten writes no new lines, so do not wait for any.
    request.follow &= task_is_known;
    session.remember(&status).await;

    // If no line arrives, that is an error for a service or a task that the cluster does not know.
    let error_if_empty =
        unknown_service_error.or_else(|| (!task_is_known).then(|| nothing_left(&request)));
    print(&mut session, &args, request, &status, error_if_empty).await
}

/// Runs `disco logs` for all services in `status`, through one stream. Without `-f`, it prints one
/// service after the other.
pub async fn run_for_all(
    mut session: ClusterSession,
    args: &LogsArgs,
    status: &v1::Status,
) -> Result<Exit, Failure> {
    let mut request = logs_request(&ProjectName::FIRST, args, now_ms());
    let mut names = status.services.iter().map(|service| service.name.clone());
    request.service = names.next().unwrap_or_default();
    request.more_services = names.collect();
    print(&mut session, args, request, status, None).await
}

/// Prints the lines of `request`. Returns `Exit::No` if lines are missing, and `error_if_empty`, if
/// that is given and no line has arrived.
async fn print(
    session: &mut ClusterSession,
    args: &LogsArgs,
    mut request: v1::LogsRequest,
    status: &v1::Status,
    error_if_empty: Option<Failure>,
) -> Result<Exit, Failure> {
    let out = session.out;
    let until_ms = args.until.map_or(u64::MAX, |until| until.end_ms(request.since_ms, now_ms()));
    if until_ms < request.since_ms {
        out.say("warning: --until is before --since, so no line can match");
    }
    request.follow &= until_ms > now_ms();
    if until_ms <= now_ms() {
        request.until_ms = until_ms;
    }
    let services =
        BTreeSet::from_iter(request.more_services.iter().chain([&request.service]).cloned());
    let named_node = args.node.as_deref().map(|typed| on_node::find(status, typed)).transpose()?;
    let mut devices = BTreeSet::new();
    match named_node {
        Some(node) => {
            feature_level::check(status)?;
            request.node.clone_from(&node.id);
        }
        None if request.requests => {}
        None => devices = select_devices(out, args, &mut request, status, &services)?,
    }

    // These nodes have no task of the services now, but may have the logs of earlier tasks.
    let has_tasks_only = error_if_empty.is_none()
        && !request.requests
        && !is_script_log(&request.service)
        && named_node.is_none();
    let idle_nodes = if has_tasks_only { idle_nodes(status, &services) } else { BTreeSet::new() };
    if let Some(warning) = unasked_warning(status, &services, &idle_nodes)
        && args.tail != Some(0)
    {
        out.say(warning);
    }

    let mut feed = LogFeed::new(request, status, until_ms);
    let mut printer = Printer::new(out, args, status.nodes.clone());
    let (sender, events) = async_channel::bounded(EVENTS_AHEAD);
    // An error of the printer stops the feed. After an error of the feed, its lines are still printed.
    let reading = async {
        let result = feed.run(&mut session.client, &sender).await;
        sender.close();
        Ok(result)
    };
    let (result, ()) = try_zip(reading, printer.run(events)).await?;

    let LogFeed { request, missing, .. } = feed;
    let is_empty = printer.widths.is_empty();
    if let Some(error) = error_if_empty
        && is_empty
        && (result.is_ok() || service::find(&status.services, &request.service).is_err())
    {
        return Err(error);
    }
    result?;

    // A log is known to be empty only if every node has answered.
    let explains_silence = missing.is_empty() && !request.requests && args.until.is_none();
    for service in &services {
        if request.removed {
            out.say(format!("service `{service}` was removed"));
        }
        let is_silent = is_empty || (services.len() > 1 && !printer.widths.contains_key(service));
        if is_silent && explains_silence {
            out.say(no_output(service, &request, &printer.nodes));
        }
    }

    // A node without a task of the services rarely has any lines, so its silence does not make the
    // output incomplete, unless there is no output at all.
    // Neither does a device that has just been switched off, as long as another node answers.
    let has_answer = !is_empty || !devices.is_subset(&missing);
    let is_complete = missing
        .iter()
        .all(|id| (idle_nodes.contains(id) && !is_empty) || (devices.contains(id) && has_answer));
    Ok(if is_complete && !printer.has_gap { Exit::Done } else { Exit::No })
}

/// Limits the lines that `request` takes from each device, and tells the user which lines are left
/// out. Returns the ids of the devices that will be asked.
///
/// # Errors
/// The `services` run only on absent devices, and the command does not wait for their return.
fn select_devices(
    out: Out,
    args: &LogsArgs,
    request: &mut v1::LogsRequest,
    status: &v1::Status,
    services: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Failure> {
    let selected = || status.services.iter().filter(|it| services.contains(&it.name));
    let is_named = |task: &&v1::Task| {
        task.id == request.task || task.id.rsplit('.').next() == Some(request.task.as_str())
    };
    let nodes = match selected().flat_map(|service| &service.tasks).find(is_named) {
        Some(task) => BTreeSet::from([task.node.as_str()]),
        None => on_node::nodes_of(selected()),
    };
    if !request.follow {
        on_node::check_any_present(status, &nodes, CANNOT)?;
    }
    if let count @ 1.. = on_node::count_absent(status, &nodes) {
        out.say(on_node::skipped(count));
    }

    let present = status.nodes.iter().filter(|it| it.is_device() && !it.is(NodeState::Lost));
    let asked = present.filter(|node| nodes.contains(node.id.as_str()));
    let devices: BTreeSet<String> = asked.map(|node| node.id.clone()).collect();
    if args.since.is_none() && args.tail.is_none() && !args.is_whole && args.task.is_none() {
        request.device_tail = DEVICE_LINES;
        if !devices.is_empty() {
            out.say(format!(
                "showing the newest {DEVICE_LINES} lines of each device; --node, --since or --tail \
                 selects others"
            ));
        }
    }
    if request.follow && devices.len() > DEVICES_FOLLOWED_MAX {
        out.say(format!(
            "warning: following only {DEVICES_FOLLOWED_MAX} of {} devices; --node selects one",
            devices.len()
        ));
    }
    Ok(devices)
}

/// Validates `request`, and returns whether the cluster knows the task that it names, or `true` if
/// it names none. An unknown task is no error, because nodes keep a forgotten task's log for a
/// while.
///
/// # Errors
/// There is no such service, the task is neither `NUMBER` nor `SERVICE.NUMBER`, or `--requests` is
/// used on a service that is not public.
fn is_known_task(status: &v1::Status, request: &v1::LogsRequest) -> Result<bool, Failure> {
    let service = service::find(&status.services, &request.service)?;

    // `--requests` shows HTTP requests from outside the cluster, so the service must be public.
    if request.requests {
        check_has_visitors(service)?;
    }
    let task_name = &request.task;
    let number = task_name.strip_prefix(&format!("{}.", service.name)).unwrap_or(task_name);
    if task_name.is_empty() {
        return Ok(true);
    }
    if number.parse::<u64>().is_ok() {
        let id = format!("{}.{number}", service.name);
        return Ok(service.tasks.iter().any(|task| task.id == id));
    }
    let ids: Vec<&str> = service.tasks.iter().map(|t| t.id.as_str()).collect();
    let hint = if ids.is_empty() {
        "it has no tasks now".to_owned()
    } else {
        format!("its tasks are: {}", ids.join(", "))
    };
    Err(Failure::negative(format!("service `{}` has no task `{task_name}`", service.name))
        .hint(hint))
}

/// Fails unless clients outside the cluster can send requests to `service`, as `--requests` needs.
fn check_has_visitors(service: &v1::Service) -> Result<(), Failure> {
    // Only a public service has visitors. The exception is the service that deploys from git, whose
    // name begins with `SERVICE_PREFIX`: its webhook gets requests, but has no public name.
    if service.public.is_empty() && !service.name.starts_with(SERVICE_PREFIX) {
        let failure =
            Failure::negative(format!("service `{}` has no clients from outside", service.name));
        return Err(failure.hint("the option `public` in cluster.js opens a service to them"));
    }
    Ok(())
}

/// Returns the ids of the servers that have no task of the `services`.
fn idle_nodes(status: &v1::Status, services: &BTreeSet<String>) -> BTreeSet<String> {
    let services = status.services.iter().filter(|service| services.contains(&service.name));
    let busy = BTreeSet::from_iter(services.flat_map(|it| &it.tasks).map(|task| &task.node));
    status.servers().map(|node| node.id.clone()).filter(|id| !busy.contains(id)).collect()
}

/// Returns a warning if some of the `idle_nodes` have had a task of the `services` and are lost,
/// because those are not asked for lines.
fn unasked_warning(
    status: &v1::Status,
    services: &BTreeSet<String>,
    idle_nodes: &BTreeSet<String>,
) -> Option<String> {
    let selected = || status.services.iter().filter(|service| services.contains(&service.name));
    let mut lost = status.nodes.iter().filter(|node| {
        node.is(NodeState::Lost)
            && idle_nodes.contains(&node.id)
            && selected().any(|service| service.has_had_task_on(&node.id))
    });
    let name = &lost.next()?.name;
    let subject = match lost.count() {
        0 => format!("node {name} is"),
        more => format!("node {name} and {more} more are"),
    };
    Some(format!("warning: {subject} lost, so any lines of earlier tasks there are missing"))
}

/// Returns the message for a `service` that has produced no lines, with the possible reasons.
fn no_output(service: &str, request: &v1::LogsRequest, nodes: &[v1::Node]) -> String {
    let subject = match request.task.as_str() {
        "" => format!("`{}`", names::shown(service)),
        task => format!("task `{}`", names::shown(task)),
    };
    if !request.node.is_empty() {
        format!("node {} has no lines of {subject}", name_of(&request.node, nodes))
    } else if nodes.iter().any(|node| node.is(NodeState::Lost) && !node.is_device()) {
        format!("the nodes that answer have no lines of {subject}")
    } else if request.since_ms > 0 {
        format!("there is no output of {subject} since the requested time")
    } else {
        format!(
            "there is no output of {subject}: it has printed nothing, or its logs are deleted (logs \
             of exited tasks are kept for up to {} days)",
            TASK_LOGS_KEPT_MS / DAY_MS
        )
    }
}

/// Returns the error for a task that neither the cluster nor any node's logs know.
fn nothing_left(request: &v1::LogsRequest) -> Failure {
    let since = if request.since_ms > 0 { " since the requested time" } else { "" };
    let reason = format!(
        "the cluster does not list this task, and no node that answered has a log of it{since}"
    );
    Failure::negative(format!(
        "there is no log of task `{}` of service `{}`",
        request.task, request.service
    ))
    .because(reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    fn wanted(task: Option<&str>) -> LogsArgs {
        LogsArgs { service: "web".into(), task: task.map(str::to_owned), ..LogsArgs::default() }
    }

    #[test]
    fn a_tail_of_zero_asks_only_for_new_lines() {
        for (tail, since_ms) in [(None, 0), (Some(1), 0), (Some(0), 7000)] {
            let args = LogsArgs { follow: true, tail, ..wanted(None) };
            let request = logs_request(&ProjectName::FIRST, &args, 7000);
            assert_eq!(request.since_ms, since_ms, "{tail:?}");
        }
    }

    #[test]
    fn only_a_lost_node_with_an_earlier_task_is_named_as_not_asked() {
        let nodes =
            [("n1", "ready"), ("n2", "lost"), ("n3", "lost")].map(|(name, state)| v1::Node {
                id: name.into(),
                name: name.into(),
                state: state.into(),
                ..Default::default()
            });
        let warning = |former: &[&str]| {
            let service = |name: &str, former: &[&str]| v1::Service {
                name: name.into(),
                former_nodes: former.iter().map(|id| id.to_string()).collect(),
                ..Default::default()
            };
            let services = vec![service("web", former), service("other", &["n2"])];
            let status = v1::Status { nodes: nodes.to_vec(), services, ..Default::default() };
            let selected = BTreeSet::from(["web".to_owned()]);
            unasked_warning(&status, &selected, &idle_nodes(&status, &selected))
        };
        assert_eq!(warning(&[]), None);
        assert_eq!(warning(&["n1"]), None);
        assert!(warning(&["n1", "n3"]).is_some_and(|it| it.contains("node n3 is lost")));
        assert!(
            warning(&["n2", "n3"]).is_some_and(|it| it.contains("node n2 and 1 more are lost"))
        );
    }

    #[test]
    fn an_unknown_task_name_is_refused_and_the_hint_lists_the_tasks() {
        let mut status = samples::status();
        status.services = vec![samples::service("web", 1, "done", &[("running", 2, true)])];
        let ask = |task: &str| logs_request(&ProjectName::FIRST, &wanted(Some(task)), 0);
        for (task, task_is_known) in [("web.1", true), ("1", true), ("web.77", false), ("", true)] {
            assert_eq!(is_known_task(&status, &ask(task)), Ok(task_is_known), "{task}");
        }
        let failure =
            is_known_task(&status, &ask("api.1")).expect_err("api.1 belongs to another service");
        assert_eq!(
            failure,
            Failure::negative("service `web` has no task `api.1`").hint("its tasks are: web.1")
        );
    }
}
