//! Shows the whole cluster (for `disco status`), as well as individual nodes and instances.

use super::{devices, previews, public::PublicSection, services};
use crate::terminal::{
    live::ShrinkableBlock::{self, First, Last},
    out::with_flags,
    table::Table,
    text::{Paint, age, counted, plain, short, size},
};
use disco_model::{
    cluster::node::TaskUsers, projects::project::ProjectName, services::condition::Reason,
};
use proto::{states::NodeState, v1, wire::traffic::Traffic};
use std::{collections::BTreeMap, fmt::Write as _};

/// `disco status` shows at most this many events; `disco events` shows more.
const EVENTS_SHOWN: usize = 8;

/// The sections of `disco status` that may be shortened to fit a small terminal, from most to least
/// important: nodes, services, instances, previews and events. The numbers are indexes into the
/// result of `blocks`.
pub const EXPENDABLE: [ShrinkableBlock; 5] = [First(3), First(4), First(5), First(6), Last(8)];

/// Renders the sections of `disco status` from top to bottom. `traffic` has the public services'
/// request rates, if they were measured.
///
/// The caller refers to sections by index, to shorten them on a small terminal. So an unused
/// section is an empty string, and is not left out.
pub fn blocks(
    status: &v1::Status,
    public: &PublicSection,
    traffic: Option<&BTreeMap<String, Traffic>>,
    now_ms: u64,
    paint: Paint,
) -> Vec<String> {
    // Previews (deployments of branches) get their own tables, so leave their services and
    // certificates out of the others.
    let (of_previews, listed): (Vec<_>, Vec<_>) =
        status.services.iter().cloned().partition(|one| previews::has_service(status, &one.name));
    let names: Vec<String> = listed.iter().map(|service| service.name.clone()).collect();
    // The TLS certificates, except those for the previews' host names.
    let mut certified = status.certificates.clone();
    certified.retain(|certificate| {
        of_previews.iter().all(|one| !one.public.contains(&certificate.name))
    });

    let block = |is_shown: bool, text: &dyn Fn() -> String| {
        if is_shown { format!("\n{}", text()) } else { String::new() }
    };
    // `plain` makes text safe for the terminal. `with_flags` adds `--local` to any commands that
    // the text suggests, if this command has that flag.
    let problems = || {
        let lines = problem_lines(status)
            .into_iter()
            .map(|problem| format!("  {}\n", paint.yellow(&with_flags(&plain(&problem)))));
        format!("{}\n{}", paint.bold("problems"), lines.collect::<String>())
    };
    let events = || {
        let newest = status.events.iter().rev().take(EVENTS_SHOWN).rev();
        let lines = newest.map(|event| format!("  {}\n", event_line(event, now_ms, paint)));
        format!("{}\n{}", paint.bold("last events"), lines.collect::<String>())
    };

    let lists_devices = status.nodes.len() - status.servers().count() <= devices::LISTED_MAX;

    // Notes about the nodes' helper processes that still run an older release.
    let listed_nodes = status.nodes.iter().filter(|node| lists_devices || !node.is_device());
    let outdated_processes = super::old_processes::lines(
        listed_nodes.map(|node| (node.name.as_str(), &node.old_processes[..])),
    );
    let notes: String = status
        .notes
        .iter()
        .chain(&outdated_processes)
        .map(|note| format!("\n{}\n", with_flags(&plain(note))))
        .collect();

    vec![
        headline(status, paint),
        block(!status.problems.is_empty(), &problems),
        public.clone().only(&names).screen(traffic, paint),
        block(true, &|| nodes(status, lists_devices, now_ms, paint) + &devices::summary(status)),
        block(!listed.is_empty(), &|| services::screen(&listed, paint)),
        block(!status.instances.is_empty(), &|| instances(&status.instances, &status.nodes, paint)),
        previews::tables(status, public, paint),
        notes,
        block(!status.events.is_empty(), &events),
        block(!certified.is_empty(), &|| certificates(&certified, now_ms, paint)),
    ]
}

/// Returns the texts of the problems. With devices, a kind of problem that occurs often is shown a
/// few times and then counted.
fn problem_lines(status: &v1::Status) -> Vec<String> {
    const ALIKE_MAX: usize = 5;
    let has_devices = status.nodes.iter().any(v1::Node::is_device);
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut lines = Vec::new();
    for index in 0..status.problems.len() {
        let coded = if has_devices { status.problem_codes.get(index) } else { None };
        let count =
            coded.map(|coded| *counts.entry(&coded.code).and_modify(|it| *it += 1).or_insert(1));
        if count.is_none_or(|count| count <= ALIKE_MAX) {
            lines.push(super::restart_advice::problem_text(status, index));
        }
    }
    for (code, count) in counts.into_iter().filter(|(_, count)| *count > ALIKE_MAX) {
        let more = count - ALIKE_MAX;
        lines.push(format!(
            "and {more} more of the kind `{code}`: `disco status --json` lists them"
        ));
    }
    lines
}

/// Renders the compact form of `disco status`. It begins with a verdict and any crashed services,
/// and shows events and instances only if they may explain a problem. Service names in the
/// suggested commands are relative to `project`.
pub fn overview(
    status: &v1::Status,
    is_healthy: bool,
    project: &ProjectName,
    public: &PublicSection,
    now_ms: u64,
    paint: Paint,
) -> String {
    let verdict = match status.problems.len() {
        _ if is_healthy => paint.green("healthy"),
        0 if status.leader.is_some() => paint.yellow("machines are starting or stopping"),
        0 => paint.red("unhealthy"),
        count => paint.red(&format!("unhealthy: {}", counted(count, "problem"))),
    };
    let crashes: String =
        status.services.iter().filter_map(|service| crash(service, project)).collect();

    let mut status = status.clone();
    if is_healthy {
        status.events.clear();
    }
    status.instances.retain(|instance| {
        let has_ready_node = status.nodes.iter().any(|it| it.id == instance.node && is_ready(it));
        !has_ready_node || instance.state != instance.desired || !instance.problem.is_empty()
    });

    format!("{verdict}\n{crashes}{}", blocks(&status, public, None, now_ms, paint).concat())
}

/// Returns a line with the exit code or signal of a crashed service, and the command that shows its
/// output. Returns `None` if the service has not crashed, or is held up only by another service.
fn crash(service: &v1::Service, project: &ProjectName) -> Option<String> {
    let condition = service.condition();
    let cause = condition.cause().filter(|cause| cause.service == service.name)?;
    let is_blocked_or_failed = condition.blocking_cause().is_some();
    // These reasons may or may not stem from a crash. The tasks' exit codes decide that below.
    let verb = match cause.reason {
        Reason::Crashing if is_blocked_or_failed => "keeps crashing",
        Reason::Crashing | Reason::Exited | Reason::UpdateStopped => "has crashed",
        _ => return None,
    };

    // Find the last task of the current version that has exited abnormally. Exit code 0 counts only
    // for a service that is in a crash loop.
    let mut current = service.tasks.iter().rev().filter(|task| task.version == service.version);
    let exit = current.find_map(|task| match task.exit_code {
        Some(0) if cause.reason != Reason::Crashing => None,
        Some(code) => Some(format!("exit code {code}")),
        // The cluster itself stops the tasks that it no longer wants, so their signal is no crash.
        None if !task.wanted => None,
        None => task.exit_signal.map(|signal| format!("signal {signal}")),
    })?;

    let name = plain(&project.short_name(&service.name));
    // `with_flags` adds `--local` to the suggested command, if the user has passed that flag.
    Some(with_flags(&format!("{name} {verb} ({exit}): see `disco logs {name}`\n")))
}

/// Whether the node can run tasks. This includes a node behind a router, whose state is
/// `unreachable`.
pub fn is_ready(node: &v1::Node) -> bool {
    node.is(NodeState::Ready) || node.is(NodeState::Unreachable)
}

/// Whether the status's first line counts `node` as ready. A node in the state `unreachable`
/// accepts no connections, for example behind NAT, but can still run tasks. It counts as long as
/// the cluster reports no problem.
fn counts_as_ready(node: &v1::Node, status: &v1::Status) -> bool {
    node.is(NodeState::Ready) || (node.is(NodeState::Unreachable) && status.problems.is_empty())
}

/// Returns the status's first line, for example
/// `cluster lab 1f0c27a9: leader n1, 1 of 3 nodes ready, 3 managers`.
pub fn headline(status: &v1::Status, paint: Paint) -> String {
    let ready = status.servers().filter(|node| counts_as_ready(node, status)).count();
    let managers = status.nodes.iter().filter(|n| n.is_manager()).count();
    // `desired_nodes` does not count nodes that were started by hand, so the cluster may have more
    // nodes.
    let nodes = status
        .servers()
        .filter(|n| !n.is(NodeState::Left))
        .count()
        .max(status.desired_nodes as usize);

    // Only a leader notices that a node is lost.
    let counts = format!(
        "{ready} of {nodes} {} ready{}",
        if status.nodes.iter().any(v1::Node::is_device) { "servers" } else { "nodes" },
        if status.leader.is_some() { "" } else { " when last known" }
    );
    let counts = if ready == nodes && status.leader.is_some() {
        paint.green(&counts)
    } else {
        paint.yellow(&counts)
    };

    let leader =
        match status.leader.as_deref().map(|id| {
            status.nodes.iter().find(|n| n.id == id).map_or(short(id), |n| n.name.as_str())
        }) {
            Some(name) => format!("leader {}", plain(name)),
            None => paint.red("no leader"),
        };
    let s = if managers == 1 { "" } else { "s" };
    format!(
        "cluster {} {}: {leader}, {counts}, {managers} manager{s}\n",
        paint.bold(&plain(&status.cluster)),
        paint.dim(short(&status.cluster_id))
    )
}

/// Renders the table of nodes, sorted by name. The last column marks the leader, or says why a node
/// is not ready, and what a device has in an old version. Devices come last, if `lists_devices`.
pub fn nodes(status: &v1::Status, lists_devices: bool, now_ms: u64, paint: Paint) -> String {
    let mut table = Table::new(&["NODE", "ID", "ADDRESS", "ROLE", "STATE", "SINCE", "TASKS", ""]);
    let mut sorted =
        Vec::from_iter(status.nodes.iter().filter(|n| lists_devices || !n.is_device()));
    sorted.sort_by_key(|n| (n.is_device(), &n.name, &n.id));
    for node in sorted {
        let note = match node.state() {
            Some(NodeState::Ready) if node.leader => "leader",
            Some(NodeState::Ready) => "",
            _ => node.reason.as_str(),
        };
        let behind = devices::what_is_behind(node).join(", ");
        let note = match (note, behind.as_str()) {
            (note, "") => note.to_owned(),
            ("", behind) => format!("behind: {behind}"),
            (note, behind) => format!("behind: {behind}; {note}"),
        };
        table.row(&[
            &node.name,
            short(&node.id),
            &node.address,
            &node.role,
            &node.state,
            &age(now_ms, since(node)),
            &services::tasks_on(status, &node.id).len().to_string(),
            &note,
        ]);
    }
    table.render(
        |h| paint.dim(h),
        |column, cell| if column == 4 { paint.state(cell) } else { cell.to_owned() },
    )
}

/// The public names and the states of their certificates.
fn certificates(certificates: &[v1::Certificate], now_ms: u64, paint: Paint) -> String {
    let mut table = Table::new(&["PUBLIC NAME", "CERTIFICATE", "EXPIRES IN", "NOTE"]);
    for certificate in certificates {
        let time_left = certificate
            .until_ms
            .and_then(|until_ms| until_ms.checked_sub(now_ms))
            .map_or("-".into(), |time_left| age(time_left, 0));
        table.row(&[&certificate.name, &certificate.state, &time_left, &certificate.problem]);
    }
    table.render(
        |h| paint.dim(h),
        |column, cell| if column == 1 { paint.state(cell) } else { cell.to_owned() },
    )
}

/// When the node entered its current state. Nodes of earlier releases do not send this time, so the
/// time at which the node joined is used instead.
fn since(node: &v1::Node) -> u64 {
    if node.since_ms == 0 { node.joined_ms } else { node.since_ms }
}

/// Renders the table of the provider's machines, each with its actual and desired state and its
/// node.
pub fn instances(instances: &[v1::Instance], nodes: &[v1::Node], paint: Paint) -> String {
    let mut table = Table::new(&["INSTANCE", "ADDRESS", "STATE", "WANTED", "NODE", "PROBLEM"]);
    for instance in instances {
        let node = nodes
            .iter()
            .find(|n| n.id == instance.node)
            .map_or(short(&instance.node), |n| n.name.as_str());
        let id = if instance.id.is_empty() { "-" } else { &instance.id };
        table.row(&[
            id,
            &instance.address,
            &instance.state,
            &instance.desired,
            node,
            &instance.problem,
        ]);
    }
    table.render(
        |h| paint.dim(h),
        |column, cell| if column == 2 { paint.state(cell) } else { cell.to_owned() },
    )
}

/// Describes the node's role and its number of tasks, for example `leader, 3 tasks`. If the node is
/// removed, other nodes have to take over this role and these tasks.
pub fn standing(status: &v1::Status, node: &v1::Node) -> String {
    let tasks = status
        .services
        .iter()
        .flat_map(|s| &s.tasks)
        .filter(|t| t.wanted && t.node == node.id)
        .count();
    let role = if node.leader { "leader" } else { node.role.as_str() };
    format!("{role}, {tasks} task{}", if tasks == 1 { "" } else { "s" })
}

/// One node: a line for each field.
pub fn node(status: &v1::Status, node: &v1::Node, now_ms: u64, paint: Paint) -> String {
    let mut text = String::new();
    let mut field = |name: &str, value: String| {
        let _ = writeln!(text, "{} {value}", paint.dim(&format!("{name:9}")));
    };

    field("name", plain(&node.name));
    field("id", plain(&node.id));
    field("address", plain(&node.address));
    field("role", node.role.clone() + if node.leader { ", leader" } else { "" });
    // The role that an administrator has requested for this node.
    if !node.preference.is_empty() {
        field("wanted", format!("{}, by hand", plain(&node.preference)));
    }
    field(
        "state",
        format!("{}, for {}", paint.state(&plain(&node.state)), age(now_ms, since(node))),
    );
    if !node.reason.is_empty() {
        field("reason", plain(&node.reason));
    }

    field("joined", format!("{} ago", age(now_ms, node.joined_ms)));
    field("cpus", node.cpus.to_string());
    field("memory", size(node.memory));
    if let Some(instance) = &node.instance {
        field("instance", plain(instance));
    }
    if let Some(socket) = &node.docker {
        field("docker", plain(socket));
    }
    field("tasks", plain(&services::tasks_on(status, &node.id).join(" ")));

    // The Unix users that tasks run as. `Own` means that each service has a dedicated user.
    let users = match TaskUsers::parse(&node.task_users) {
        TaskUsers::Own => "one for each service",
        TaskUsers::Daemon | TaskUsers::Former => {
            "the node's own user, which can read the cluster's keys"
        }
        TaskUsers::Unknown => "",
    };
    if !users.is_empty() {
        field("users", users.into());
    }

    let mut labels: Vec<_> = node.labels.iter().map(|(k, v)| plain(&format!("{k}={v}"))).collect();
    labels.sort();
    if !labels.is_empty() {
        field("labels", labels.join(" "));
    }
    text
}

/// Formats an event, for example `12s ago  node.lost  n2  silent for 5 s`.
pub fn event_line(event: &v1::Event, now_ms: u64, paint: Paint) -> String {
    let ago = format!("{:>8}", age(now_ms, event.at_ms) + " ago");
    event_line_at(&ago, event, paint)
}

/// Formats an event with `time` as its first column.
pub fn event_line_at(time: &str, event: &v1::Event, paint: Paint) -> String {
    let mut line = format!(
        "{}  {:19}  {}  {}",
        paint.dim(time),
        plain(&event.name),
        plain(&event.subject),
        plain(&event.text)
    );
    line.truncate(line.trim_end().len());
    if !event.author.is_empty() {
        line += &format!(" (by {})", plain(&event.author));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    #[test]
    fn the_screen_begins_with_the_problems_and_has_one_line_for_a_preview() {
        let expected = "\
cluster lab 00000000: leader n1, 1 of 3 nodes ready, 2 managers

problems
  node n2 is lost: silent for 5 s

NODE  ID        ADDRESS          ROLE     STATE  SINCE  TASKS
n1    00000000  127.80.3.1:5080  manager  ready  61s    2      leader
n2    00000000  127.80.3.2:5080  manager  lost   12s    0      silent for 5 s

SERVICE  RUNNING  VERSION  ADDRESSES                          NOTE
web      2/2      2        127.80.3.1:41001 127.80.3.1:41002

INSTANCE  ADDRESS     STATE    WANTED   NODE  PROBLEM
i-2       127.80.3.2  stopped  running  n2    no?[31m space

previews of shop
BRANCH  PROJECT  STATE   PUBLIC AT
fix/a   shop-a   asleep

last events
   12s ago  node.lost            n2  silent for 5 s
";
        let web = samples::service(
            "web",
            2,
            "done",
            &[("running", 2, true), ("running", 2, true), ("exited", 1, false)],
        );
        let idle = |name| samples::service(name, 0, "done", &[]);
        let services = vec![web, idle("deploy-shop-a"), idle("shop-a/web")];
        let preview =
            Some(v1::Preview { of: "shop".into(), branch: "fix/a".into(), state: "asleep".into() });
        let projects = vec![v1::Project { name: "shop-a".into(), preview, ..Default::default() }];
        let status = v1::Status { services, projects, ..samples::status() };
        assert_eq!(
            blocks(&status, &PublicSection::default(), None, 62_000, Paint::off()).concat(),
            expected
        );
    }

    #[test]
    fn a_terminal_gets_events_and_instances_only_beside_a_problem() {
        let screen = |status: &v1::Status| {
            let (is_healthy, public) = (status.problems.is_empty(), PublicSection::default());
            overview(status, is_healthy, &ProjectName::FIRST, &public, 62_000, Paint::off())
        };
        let has_details = |text: &str| [text.contains("last events"), text.contains("INSTANCE")];

        let mut status = samples::status();
        let text = screen(&status);
        assert!(text.starts_with("unhealthy: 1 problem\n"), "{text}");
        assert_eq!(has_details(&text), [true, true], "{text}");

        status.problems.clear();
        status.nodes[1].state = "ready".into();
        status.instances[0].state = "running".into();
        status.instances[0].problem.clear();
        let text = screen(&status);
        assert!(text.starts_with("healthy\n") && text.contains("NODE"), "{text}");
        assert_eq!(has_details(&text), [false, false], "{text}");
    }

    #[test]
    fn each_public_name_is_shown_with_its_certificate() {
        let day = 24 * 3_600_000;
        let table = [("valid", Some(61 * day), ""), ("missing", None, "set an A record")]
            .map(|(s, until, why)| samples::certificate(s, until, why));
        let expected = "\
PUBLIC NAME  CERTIFICATE  EXPIRES IN  NOTE
example.org  valid        60d
example.org  missing      -           set an A record
";
        assert_eq!(certificates(&table, day, Paint::off()), expected);
    }

    #[test]
    fn the_headline_says_that_there_is_no_leader() {
        let status = v1::Status { leader: None, ..samples::status() };
        assert!(
            headline(&status, Paint::off()).starts_with("cluster lab 00000000: no leader, 1 of 3")
        );
    }

    #[test]
    fn a_node_is_shown_field_by_field() {
        let web = samples::service(
            "web",
            2,
            "done",
            &[("running", 2, true), ("exited", 1, false), ("running", 2, true)],
        );
        let status = v1::Status { services: vec![web], ..samples::status() };
        let text = node(&status, &status.nodes[0], 3_000, Paint::off());
        assert!(
            text.contains("role      manager, leader\n")
                && text.contains("joined    2s ago\n")
                && text.contains("memory    1GiB\n")
                && text.contains("tasks     web.1 web.3\n"),
            "{text}"
        );
    }
}
