//! Shows services and their tasks.

use crate::terminal::{
    compact, names,
    table::Table,
    text::{Paint, plain, short},
};
use disco_model::{
    base::units,
    projects::project::ProjectName,
    services::{
        condition::{Cause, Condition, Reason},
        container::Mount,
        service::ServiceSpec,
    },
};
use proto::{
    states::{Roll, TaskState},
    v1,
};
use serde_json::{Value, json};
use std::fmt::Write as _;

/// A table shows at most this many addresses of a service; `service inspect` shows all.
const ADDRESSES_SHOWN: usize = 3;

/// `disco status` shows at most this many services; `service ls` shows all.
const SCREEN_MAX: usize = 12;

/// The services for `disco status`. If there are more than `SCREEN_MAX`, services with an update or
/// a problem come first. The table then shows the first `SCREEN_MAX` services, followed by the
/// number of omitted ones.
pub fn screen(services: &[v1::Service], paint: Paint) -> String {
    let mut ordered: Vec<v1::Service> = services.to_vec();
    if ordered.len() > SCREEN_MAX {
        ordered.sort_by_key(|service| service.condition().is_as_desired());
        ordered.truncate(SCREEN_MAX);
    }
    let mut text = table(&ordered, paint);
    if services.len() > SCREEN_MAX {
        let _ = writeln!(
            text,
            "{}",
            paint.dim(&format!("and {} more: `disco service ls`", services.len() - SCREEN_MAX))
        );
    }
    text
}

/// A table with one line for each service. The first project's services come first. Every further
/// project gets a line with its name, followed by its services.
pub fn table(services: &[v1::Service], paint: Paint) -> String {
    let mut table = Table::new(&["SERVICE", "RUNNING", "VERSION", "ADDRESSES", "NOTE"]);
    let mut of_projects: Vec<(ProjectName, &v1::Service)> = services
        .iter()
        .map(|service| (ProjectName::from_full_name(&service.name), service))
        .collect();
    of_projects.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut group = ProjectName::FIRST;

    for (project, service) in of_projects {
        if project != group {
            table.row(&[&format!("{project}/"), "", "", "", ""]);
            group = project;
        }
        let name = if group.is_first() {
            service.name.clone()
        } else {
            format!("  {}", group.short_name(&service.name))
        };
        let running = match service.desired {
            _ if service.stopped => "stopped".to_owned(),
            0 if !service.schedule.is_empty() => "scheduled".to_owned(),
            _ if is_done(service) => "done".to_owned(),
            desired if desired > 0 && service.asleep == desired => "asleep".to_owned(),
            desired => format!("{}/{desired}", service.running),
        };
        table.row(&[
            &name,
            &running,
            &number(service.project_version),
            &addresses(service),
            &note(service),
        ]);
    }

    let colour = |column: usize, cell: &str| match (column, cell.split_once('/')) {
        (1, Some((running, desired))) if running == desired => paint.green(cell),
        (1, None) if cell == "done" => paint.green(cell),
        (1, Some(_)) => paint.yellow(cell),
        _ => cell.to_owned(),
    };
    table.render(|h| paint.dim(h), colour)
}

/// Formats a version number as in `disco history`, or `-` if there is none.
pub fn number(version: Option<u32>) -> String {
    version.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

fn result(run: &v1::Run) -> String {
    match (run.ended_ms, run.failure.as_str()) {
        (0, _) => "running".to_owned(),
        (_, "") => "succeeded".to_owned(),
        (_, why) => format!("failed: {}", plain(why)),
    }
}

fn next_run(service: &v1::Service) -> String {
    match service.next_run_ms {
        _ if service.stopped => "after `disco start`".to_owned(),
        _ if service.scaled_by_hand => {
            format!("paused, `disco service scale {} 1` resumes it", service.name)
        }
        0 => "not known yet".to_owned(),
        at => units::utc(at),
    }
}

/// Whether all tasks have ended as intended, and nothing is left to do.
fn is_done(service: &v1::Service) -> bool {
    let ended =
        service.tasks.iter().filter(|task| task.wanted && task.is(TaskState::Exited)).count();
    service.desired > 0 && ended == service.desired as usize && service.condition().is_as_desired()
}

/// The addresses of the running, healthy tasks. If the service declares several ports, only the
/// lowest declared port is shown.
fn addresses(service: &v1::Service) -> String {
    let mut all: Vec<String> = service
        .tasks
        .iter()
        .filter(|t| t.wanted && t.is(TaskState::Running) && t.healthy())
        .filter_map(|task| task.ports.iter().min().map(|port| address_of(task, port)))
        .collect();
    all.sort();
    let more = all.len().saturating_sub(ADDRESSES_SHOWN);
    all.truncate(ADDRESSES_SHOWN);
    if more > 0 {
        all.push(format!("+{more}"));
    }
    all.join(" ")
}

/// Returns the text of the column `NOTE` in the table of services. It joins independent remarks, in
/// this order: scheduled runs, manual scaling, the update, completed and sleeping tasks, and what
/// the service is waiting for.
fn note(service: &v1::Service) -> String {
    let mut notes = Vec::new();
    if !service.schedule.is_empty() {
        notes.extend(
            service
                .runs
                .iter()
                .rfind(|run| run.ended_ms > 0)
                .map(|run| format!("last run {}", result(run))),
        );
        notes.push(format!("next run {}", next_run(service)));
    }
    if service.scaled_by_hand && service.schedule.is_empty() {
        notes.push("scaled by hand".to_owned());
    }

    // `roll()` is the state of the rolling update. Report the most serious fact: an update that an
    // error (`roll_problem`) has halted, a blocked or failed service, or an update in progress.
    match (service.roll(), service.condition()) {
        (Roll::Stopped, _) => notes.push(format!("update stopped: {}", service.roll_problem)),
        (_, Condition::Blocked(_) | Condition::Failed(_)) => notes.push(condition(service)),
        (Roll::Going, _) => notes.push("rolling".to_owned()),
        (Roll::Done, _) => {}
    }

    // A failed update either halts or is rolled back, and `roll_problem` keeps its error in both
    // cases. The first case was reported above.
    if service.roll() != Roll::Stopped && !service.roll_problem.is_empty() {
        notes.push(format!("rolled back to the previous version: {}", service.roll_problem));
    }

    // The table may show 2 of 3 tasks running for a healthy service, because one has exited as
    // intended. Explain that, unless the whole service has finished or runs on a schedule. Count
    // only the current tasks (`wanted`), and not old ones that have been replaced.
    let ended = service.tasks.iter().filter(|t| t.wanted && t.is(TaskState::Exited)).count();
    if ended > 0 && !is_done(service) && service.schedule.is_empty() {
        notes.push(format!("{ended} ended successfully"));
    }
    // Say if some tasks, but not all, are suspended for lack of requests.
    if (1..service.desired).contains(&service.asleep) {
        notes.push(format!("{} asleep", service.asleep));
    }

    notes.extend(super::devices::lag(service));

    // Finally, say what the service is waiting for, or why a task fits on no node (`unplaced`). A
    // blocked service already has its note from above.
    match service.condition() {
        Condition::Progressing(cause) if !cause.message.is_empty() => notes.push(cause.message),
        Condition::Blocked(_) => {}
        _ => notes.extend(service.unplaced.first().cloned()),
    }
    notes.join("; ")
}

/// Formats the service's condition, for example `blocked: no node has 1 TiB free`.
fn condition(service: &v1::Service) -> String {
    let condition = service.condition();
    let phase = condition.phase().as_str();
    match condition.cause() {
        Some(cause) if !cause.message.is_empty() => format!("{phase}: {}", plain(&cause.message)),
        _ => phase.to_owned(),
    }
}

/// Renders `disco service inspect`: a line for each field, then a table of the tasks. If the
/// service's `spec` is given, its variables, mounts and health check are shown too.
pub fn detail(
    service: &v1::Service,
    spec: Option<&ServiceSpec>,
    nodes: &[v1::Node],
    paint: Paint,
) -> String {
    let mut text = String::new();
    let mut field = |name: &str, value: String| {
        let _ = writeln!(text, "{} {value}", paint.dim(&format!("{name:9}")));
    };

    field("name", plain(&service.name));
    if !service.image.is_empty() {
        field("image", plain(&service.image));
    }
    if !service.command.is_empty() {
        field("command", plain(&service.command.join(" ")));
    }

    let by_hand = if service.scaled_by_hand { " (scaled by hand)" } else { "" };
    let done = if service.stopped {
        ", stopped"
    } else if is_done(service) {
        ", done"
    } else {
        ""
    };
    field("condition", condition(service));
    field("running", format!("{} of {}{done}{by_hand}", service.running, service.desired));
    if service.sleep_ms > 0 {
        field(
            "sleep",
            format!(
                "after {} without a connection; {} asleep",
                units::duration(service.sleep_ms),
                service.asleep
            ),
        );
    }

    field("version", number(service.project_version));
    let problem = match service.roll() {
        _ if service.roll_problem.is_empty() => String::new(),
        Roll::Stopped => format!(": {}", plain(&service.roll_problem)),
        _ => format!(", rolled back to the previous version: {}", plain(&service.roll_problem)),
    };
    field("update", format!("{}{problem}", plain(&service.roll)));
    for reason in &service.unplaced {
        field("unplaced", plain(reason));
    }

    if !service.schedule.is_empty() {
        field("schedule", plain(&service.schedule));
        field("next run", next_run(service));
        for run in service.runs.iter().rev() {
            field(
                "run",
                format!("{} {} ({})", units::utc(run.due_ms), result(run), plain(&run.task)),
            );
        }
    }

    let addressed = service.tasks.iter().filter(|task| task.wanted && !task.ip.is_empty());
    let addresses: Vec<String> =
        addressed.map(|task| format!("{} ({})", plain(&task.ip), plain(&task.id))).collect();
    if !addresses.is_empty() {
        field("ip", addresses.join(", "));
    }
    for (name, value) in spec.map(declared).unwrap_or_default() {
        field(name, plain(&value));
    }

    if !service.tasks.is_empty() {
        text.push('\n');
        text.push_str(&tasks(service, nodes, paint));
    }
    text
}

/// Returns a label and a value for each of a service's variables, mounts and files, and for its
/// health check. Secret values cannot appear, because a spec has only the names of secrets.
fn declared(spec: &ServiceSpec) -> Vec<(&'static str, String)> {
    let mut env = options_below(spec, "env.");
    env.sort();
    let env = env.into_iter().map(|(name, value)| ("env", format!("{name}={}", value.join(" "))));
    let mut lines: Vec<_> = env.collect();
    if let Some(container) = &spec.container {
        lines.extend(container.mounts.iter().map(|mount| ("mount", mount.to_string())));
        lines.extend(container.tmpfs.iter().map(|path| ("tmpfs", path.clone())));
        lines.extend(container.files.keys().map(|path| ("file", path.clone())));
    }
    let describe_option =
        |(name, value): (String, Vec<String>)| format!("{name} {}", value.join(" "));
    lines.extend(health_check_options(spec).map(|options| {
        ("check", options.into_iter().map(describe_option).collect::<Vec<_>>().join(", "))
    }));
    lines
}

/// Adds the service's variables, mounts and health check to its JSON. Without `spec`, these fields
/// are null.
pub fn add_declared(document: &mut Value, spec: Option<&ServiceSpec>) {
    let Some(spec) = spec else {
        for field in ["env", "mounts", "tmpfs", "files", "health"] {
            document[field] = Value::Null;
        }
        return;
    };

    // A service that runs without a container gets empty lists.
    let containers = || spec.container.iter();
    let mounts = containers().flat_map(|container| &container.mounts);
    let tmpfs_mounts = containers().flat_map(|container| &container.tmpfs);
    let file_paths = containers().flat_map(|container| container.files.keys());
    document["env"] = env_to_json(spec);
    document["mounts"] = mounts.map(mount_to_json).collect();
    document["tmpfs"] = json!(Vec::from_iter(tmpfs_mounts));
    document["files"] = json!(Vec::from_iter(file_paths));
    document["health"] = health_check_to_json(spec);
}

/// Returns the service's environment variables as a JSON object. Secrets appear by name, never with
/// their values.
fn env_to_json(spec: &ServiceSpec) -> Value {
    use disco_model::projects::secret_text;
    let plain_variables = spec.env.iter().map(|(name, value)| (name, json!(value)));
    let secret_variables = spec.env_secrets.iter().flatten().map(|(name, reference)| {
        // A reference is either a template like `user:${secret("db")}`, or one secret's name.
        let is_template = secret_text::is_text(reference);
        if is_template {
            (name, json!(secret_text::shown(reference)))
        } else {
            (name, json!({ "secret": reference }))
        }
    });
    plain_variables.chain(secret_variables).collect()
}

fn mount_to_json(mount: &Mount) -> Value {
    let Mount { source, path, read_only, .. } = mount;
    json!({ "source": source.as_declared(), "volume": source.volume(), "path": path, "read_only": read_only })
}

/// Returns the options of the service's health check as a JSON object, or null if it declares none.
/// `command` is a list of arguments, and every other option is a string.
fn health_check_to_json(spec: &ServiceSpec) -> Value {
    let Some(options) = health_check_options(spec) else { return Value::Null };
    let option_to_json = |(name, words): (String, Vec<String>)| {
        let value = if name == "command" { json!(words) } else { json!(words.join(" ")) };
        (name, value)
    };
    options.into_iter().map(option_to_json).collect()
}

/// Returns the names and values of the service's health check options, or `None` if it declares no
/// `health`. A check that is turned off yields only `disabled`.
fn health_check_options(spec: &ServiceSpec) -> Option<Vec<(String, Vec<String>)>> {
    spec.health.as_ref()?;
    let is_off = spec.options().iter().any(|(name, _)| name == "health");
    let off = vec![("disabled".to_owned(), vec!["true".to_owned()])];
    Some(if is_off { off } else { options_below(spec, "health.") })
}

fn options_below(spec: &ServiceSpec, prefix: &str) -> Vec<(String, Vec<String>)> {
    let set = spec.options().into_iter().filter(|(_, value)| !value.is_empty());
    set.filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.to_owned(), value))).collect()
}

/// Renders the table of a service's tasks for `disco service inspect`.
fn tasks(service: &v1::Service, nodes: &[v1::Node], paint: Paint) -> String {
    let mut table =
        Table::new(&["TASK", "NODE", "STATE", "VERSION", "PID", "PORTS", "RESTARTS", "NOTE"]);
    for task in &service.tasks {
        let number = |n: u32| if n == 0 { "-".to_owned() } else { n.to_string() };
        let version = if task.version == service.version { "current" } else { "earlier" };
        let pid = number(task.pid);
        table.row(&[
            &task.id,
            name_of(&task.node, nodes),
            &task.state,
            version,
            &pid,
            &ports(task),
            &task.restarts.to_string(),
            &trouble(task),
        ]);
    }
    table.render(
        |h| paint.dim(h),
        |column, cell| if column == 2 { paint.state(cell) } else { cell.to_owned() },
    )
}

/// Renders the table for `disco ps`: a row for each task, and a row for each service that has no
/// task, cannot place one, or has a problem that its tasks do not show.
pub fn task_list(
    services: &[v1::Service],
    nodes: &[v1::Node],
    project: &ProjectName,
    paint: Paint,
) -> String {
    let mut table = Table::new(&["TASK", "IMAGE", "STATE", "NODE", "RESTARTS", "PORTS", "NOTE"]);
    for service in services {
        for task in &service.tasks {
            let (state, note) = match TaskState::parse(&task.state) {
                Some(TaskState::Held | TaskState::Asleep) if service.stopped => {
                    ("stopped", String::new())
                }
                Some(TaskState::Running) if !task.healthy() => {
                    ("unknown", "its node is lost".to_owned())
                }
                _ => (task.state.as_str(), trouble(task)),
            };
            let image = if task.version == service.version {
                &service.image_name
            } else {
                "(earlier version)"
            };
            table.row(&[
                &names::shown(&project.short_name(&task.id)),
                image,
                state,
                name_of(&task.node, nodes),
                &task.restarts.to_string(),
                &ports(task),
                &note,
            ]);
        }

        // Add a row for the service itself only if its tasks' rows do not explain its state.
        let is_service_level = |cause: &Cause| {
            let is_of_task = matches!(
                cause.reason,
                Reason::Starting | Reason::Fetching | Reason::Exited | Reason::Crashing
            );
            !cause.message.is_empty() && !is_of_task
        };
        if service.tasks.is_empty()
            || !service.unplaced.is_empty()
            || service.condition().cause().is_some_and(is_service_level)
        {
            table.row(&[
                &names::shown(&project.short_name(&service.name)),
                &service.image_name,
                "-",
                "-",
                "-",
                "",
                &names::in_condition(&note(service), service),
            ]);
        }
    }

    if compact::is_on() {
        table.drop_last_column_if_empty();
    }
    table.render(
        |h| paint.dim(h),
        |column, cell| if column == 2 { paint.state(cell) } else { cell.to_owned() },
    )
}

/// The ids of this node's tasks, excluding those that have ended.
pub fn tasks_on(status: &v1::Status, node: &str) -> Vec<String> {
    let tasks = status.services.iter().flat_map(|s| &s.tasks);
    tasks.filter(|t| t.node == node && !t.has_ended()).map(|t| t.id.clone()).collect()
}

/// The node's name, or the beginning of its id if the node is not listed.
pub fn name_of<'a>(id: &'a str, nodes: &'a [v1::Node]) -> &'a str {
    nodes.iter().find(|n| n.id == id).map_or(short(id), |n| n.name.as_str())
}

/// Formats the task's ports, for example `80=127.80.3.1:41233`, or `127.80.3.1:41233->80` in
/// compact output.
pub fn ports(task: &v1::Task) -> String {
    let mut all: Vec<_> = task.ports.iter().collect();
    all.sort();
    all.into_iter()
        .map(|port| {
            let address = address_of(task, port);
            if compact::is_on() {
                format!("{address}->{}", port.0)
            } else {
                format!("{}={address}", port.0)
            }
        })
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the address at which one of the task's `ports` is published.
pub fn address_of(task: &v1::Task, (declared, port): (&u32, &u32)) -> String {
    match task.ports_at.get(declared) {
        Some(at) if at.contains(':') => format!("[{at}]:{port}"),
        at => format!("{}:{port}", at.unwrap_or(&task.address)),
    }
}

/// Returns a task's NOTE column: the progress of an image pull, its last error or else how it
/// exited, and whether it is being removed.
fn trouble(task: &v1::Task) -> String {
    let exit = match (task.exit_code, task.exit_signal) {
        (Some(code), _) => format!("exit {code}"),
        (_, Some(signal)) => format!("signal {signal}"),
        _ => String::new(),
    };
    let image =
        if task.is(TaskState::Running) { "the image of the next version" } else { "its image" };
    let fetching =
        task.fetched.map(|percent| format!("pulling {image}: {percent} %")).unwrap_or_default();
    let leaving = if task.wanted { "" } else { "no longer wanted" };
    [
        fetching.as_str(),
        task.last_error.as_str(),
        if task.last_error.is_empty() { &exit } else { "" },
        leaving,
    ]
    .into_iter()
    .filter(|part| !part.is_empty())
    .collect::<Vec<_>>()
    .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::samples;

    fn service() -> v1::Service {
        let mut service = samples::service(
            "web",
            2,
            "stopped",
            &[("running", 1, true), ("failed", 2, true), ("stopping", 1, false)],
        );
        service.roll_problem = "task web.2 on n1 did not stay up".into();
        service.unplaced = vec!["no node has 512 MiB free (most is 384 MiB, on n1)".into()];
        service.scaled_by_hand = true;
        service.tasks[1].exit_code = Some(3);
        service.tasks[1].pid = 0;
        service
    }

    #[test]
    fn the_line_of_a_service_has_its_addresses_and_problems() {
        let expected = "\
SERVICE  RUNNING  VERSION  ADDRESSES         NOTE
web      1/2      2        127.80.3.1:41001  scaled by hand; update stopped: task web.2 on n1 did not stay up; no node has 512 MiB free (most is 384 MiB, on n1)
";
        assert_eq!(table(&[service()], Paint::off()), expected);
        let job = samples::service("migrate", 1, "done", &[("exited", 2, true)]);
        let shown = table(&[job], Paint::off());
        assert!(shown.contains("migrate  done     2"), "{shown}");
        let many: Vec<_> = std::iter::repeat_n(("running", 2, true), 5).collect();
        let service = samples::service("web", 5, "done", &many);
        assert!(
            table(&[service], Paint::off())
                .contains("127.80.3.1:41001 127.80.3.1:41002 127.80.3.1:41003 +2\n")
        );
    }

    #[test]
    fn a_service_with_a_schedule_shows_its_last_run_and_the_next_time() {
        let mut service =
            samples::service("backup", 0, "done", &[("exited", 2, true), ("failed", 2, true)]);
        let run = |number: u64, failure: &str| v1::Run {
            task: format!("backup.{number}"),
            due_ms: number * 86_400_000,
            ended_ms: 1,
            failure: failure.into(),
        };
        (service.schedule, service.next_run_ms) = ("0 0 * * *, UTC".into(), 3 * 86_400_000);
        service.condition = Some(Condition::Ready.into());
        service.runs = vec![run(1, ""), run(2, "exit code 3")];
        let line = table(std::slice::from_ref(&service), Paint::off());
        assert!(line.contains("backup   scheduled  2 "), "{line}");
        assert!(
            line.contains("last run failed: exit code 3; next run 1970-01-04 00:00 UTC"),
            "{line}"
        );
        let text = detail(&service, None, &[], Paint::off());
        let runs = "run       1970-01-03 00:00 UTC failed: exit code 3 (backup.2)\nrun       \
                    1970-01-02 00:00 UTC succeeded (backup.1)\n";
        assert!(text.contains(runs), "{text}");
    }

    #[test]
    fn a_long_list_begins_with_updates_and_problems_and_counts_what_it_leaves_out() {
        let mut services: Vec<_> = (0..20)
            .map(|n| samples::service(&format!("s{n}"), 1, "done", &[("running", 2, true)]))
            .collect();
        services[17] = samples::service("s17", 1, "going", &[]);
        let text = screen(&services, Paint::off());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!((lines.len(), lines[13]), (14, "and 8 more: `disco service ls`"));
        assert!(lines[1].starts_with("s17 ") && lines[2].starts_with("s0 "), "{text}");
    }

    #[test]
    fn a_service_is_shown_field_by_field_with_each_task() {
        let expected = "\
name      web
command   serve --port 80
condition failed
running   1 of 2 (scaled by hand)
version   2
update    stopped: task web.2 on n1 did not stay up
unplaced  no node has 512 MiB free (most is 384 MiB, on n1)

TASK   NODE  STATE     VERSION  PID   PORTS                RESTARTS  NOTE
web.1  n1    running   earlier  4001  80=127.80.3.1:41001  0
web.2  n1    failed    current  -     80=127.80.3.1:41002  0         exit 3
web.3  n1    stopping  earlier  4003  80=127.80.3.1:41003  0         no longer wanted
";
        assert_eq!(detail(&service(), None, &samples::status().nodes, Paint::off()), expected);
        let mut addressed = service();
        addressed.tasks[0].ip = "10.77.4.2".into();
        assert!(
            detail(&addressed, None, &[], Paint::off()).contains("\nip        10.77.4.2 (web.1)\n")
        );
    }
}
