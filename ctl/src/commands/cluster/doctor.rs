//! `disco doctor`: checks this machine, the account and the hosts before a bootstrap, and the nodes
//! of a running cluster.
//!
//! People paste the output into bug reports. So it never repeats what a script or a task has said,
//! which may contain a secret.

use super::upgrade::{node::program_status, release_number};
use crate::{
    args::GlobalFlags,
    cluster::client::Client,
    folder::context::Context,
    project::{
        fitness::{MachineFacts, ahead_ms},
        intent::{Finding, PlannedSteps},
    },
    provider::site_of,
    render::{devices::some_of, old_processes, status::is_ready},
    script::{hooks::Script, rehearsal::rehearse},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::{Out, now_ms},
        text::{Paint, plain},
    },
};
use disco_model::problem::Problem;
use disco_os::machine;
use proto::{Spawner, states::NodeState, v1, with_timeout};
use serde_json::{Value, json};
use std::{
    cmp::Ordering, collections::BTreeMap, fmt::Write as _, ops::RangeInclusive, time::Duration,
};

const VERSION: &str = env!("DISCO_VERSION");
/// The time limit for the dry run of client.js, in which a script may wait for something that never
/// happens.
const REHEARSAL_MAX: Duration = Duration::from_secs(10);
/// The code prefixes of problems whose text comes only from Disco or the provider, and is therefore
/// safe to print.
const SAFE_CODE_PREFIXES: [&str; 8] =
    ["no_leader", "node_", "leader_", "writes_", "second_", "too_few_", "ca_", "disk"];
/// An environment variable with one of these in its name is a secret, if its value has at least
/// `SECRET_BYTES_MIN` bytes.
const SECRET_NAMES: [&str; 4] = ["SECRET", "TOKEN", "PASSWORD", "API_KEY"];
const SECRET_BYTES_MIN: usize = 8;

#[derive(Default)]
struct Diagnosis {
    provider: Option<String>,
    account: Option<String>,
    region: Option<String>,
    nodes: Vec<Node>,
    findings: Vec<Finding>,
}

/// A node in the report. A field is `None` if the node has not reported it.
struct Node {
    name: String,
    version: Option<String>,
    kernel: Option<String>,
}

/// Runs `disco doctor`. Prints the findings with secrets redacted, and exits with a failure code if
/// one of them is an error.
///
/// Checks the nodes if there is a cluster. Also checks the provider of the machines, such as AWS,
/// if the folder has the setup script client.js, which chooses that provider.
pub async fn run(global: &GlobalFlags, out: Out, spawner: &Spawner) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    let mut diagnosis = Diagnosis::default();
    // There is a cluster to ask if `--socket` names a local node, or if `disco bootstrap` has got
    // far enough to store a certificate in the folder.
    let has_cluster = context.socket.is_some() || !matches!(context.identity(), Ok(None));
    let mut cluster_answers = false;
    if has_cluster {
        match diagnosis.of_cluster(&context, spawner).await {
            Ok(()) => cluster_answers = true,
            Err(failure) => diagnosis.findings.push(Finding::stop("unanswered", failure)),
        }
    }
    if context.socket.is_none() && Script::is_there(&context) {
        diagnosis.of_provider(&context, spawner, has_cluster, cluster_answers).await;
    } else if !has_cluster {
        let failure = Failure::negative("this folder has neither a client.js nor a cluster")
            .hint("`disco init` writes a new project");
        diagnosis.findings.push(Finding::stop("no_project", failure));
    }
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let secrets = secrets(variables);
    if out.json {
        out.document(&diagnosis.json(&secrets))?;
    } else {
        out.data(diagnosis.text(&secrets, out.paint))?;
    }
    Ok(if diagnosis.findings.iter().any(|finding| finding.stops) { Exit::No } else { Exit::Done })
}

impl Diagnosis {
    /// Checks the provider of the cluster's machines, such as AWS, and adds any problems to
    /// `self.findings`. A finding that `stops` would make `disco bootstrap` fail; any other is a
    /// warning.
    ///
    /// The account is always checked. If the cluster exists, this also looks for drift in the
    /// provider's resources. If no cluster answers, it checks the machines directly.
    async fn of_provider(
        &mut self,
        context: &Context,
        spawner: &Spawner,
        has_cluster: bool,
        cluster_answers: bool,
    ) {
        // The user's setup script, client.js, chooses the provider. `rehearse` makes a dry run of
        // that script. It returns the provider's `options`, and the steps that the script would
        // take (`intent`).
        let Some(Ok((options, intent))) =
            with_timeout(REHEARSAL_MAX, rehearse(context, None)).await
        else {
            let failure = Failure::negative(
                "the provider is not checked: the dry run of client.js failed or timed out",
            )
            .hint(
                "before the first bootstrap, `disco plan` shows the script's error; a dry run \
                 allows neither `run` nor `fetch`",
            );
            return self.findings.push(Finding { code: "client_js", stops: !has_cluster, failure });
        };

        self.provider = Some(options.provider.clone());
        // `site` is the code that talks to the provider with this name.
        let site = match site_of(&options.provider) {
            Ok(site) => site,
            Err(failure) => return self.findings.push(Finding::stop("client_js", failure)),
        };

        // For a new cluster, check the credentials, and that the account can create the planned
        // machines. For an existing cluster, pass an empty plan to check only the credentials.
        let examination = site
            .examine(
                context,
                &options,
                &if has_cluster { PlannedSteps::default() } else { intent.clone() },
            )
            .await;
        if has_cluster && examination.findings.is_empty() {
            let changed = |line| Failure::negative(line).hint("`disco apply` corrects what it can");
            let drift = site.drift(context).map_or_else(
                |failure| vec![failure],
                |lines| lines.into_iter().map(changed).collect(),
            );
            self.findings
                .extend(drift.into_iter().map(|failure| Finding::warning("drift", failure)));
        }

        (self.account, self.region) = (examination.account, examination.region);
        self.findings.extend(examination.findings);
        if !cluster_answers {
            self.findings.extend(site.examine_machines(context, spawner, &options, &intent).await);
        }
    }

    /// Adds the findings about a running cluster: its problems, its machines and ports, and
    /// versions that differ from this `disco`. Also records each node's version and kernel. Fails
    /// if the cluster does not answer.
    async fn of_cluster(&mut self, context: &Context, spawner: &Spawner) -> Result<(), Failure> {
        let mut client = Client::open(context, spawner)?;
        let status = status_even_if_stale(&mut client).await?;
        let requested_at_ms = now_ms();
        let usage = client.usage().await.context("cannot ask the nodes")?;
        self.findings.extend(problems(&status));
        self.findings.extend(machines(&status, &usage, &(requested_at_ms..=now_ms())));
        // The ports are probed from outside. With `--socket`, this machine is a node itself.
        if context.socket.is_none() {
            self.findings.extend(super::doctor_ports::check(&status, &usage, spawner).await);
        }
        // The trials are a call of their own, because the time that they take would hide a wrong clock.
        match client.usage_with_trials().await.context("cannot try containers on the nodes") {
            Ok(trials) => self.findings.extend(container_obstacles(&status, &trials)),
            Err(failure) => self.findings.push(Finding::warning("containers_fail", failure)),
        }
        for node in status.servers().filter(|node| !node.is(NodeState::Left)) {
            let node_usage = usage
                .nodes
                .iter()
                .find(|node_usage| node_usage.node == node.id && node_usage.answered);
            let version = if node_usage.is_some() {
                // The empty string stands for a binary's digest, which is not needed here.
                program_status(&mut client, node, "").await.ok().map(|reply| reply.version)
            } else {
                None
            };
            self.nodes.push(Node {
                name: node.name.clone(),
                version,
                kernel: node_usage.and_then(|node_usage| Some(node_usage.host.clone()?.kernel)),
            });
        }
        self.findings.extend(versions(&self.nodes, VERSION));
        Ok(())
    }

    fn json(&self, secrets: &[String]) -> Value {
        let node = |node: &Node| json!({ "name": node.name, "version": node.version, "kernel": node.kernel });
        let finding = |finding: &Finding| {
            let (message, hint) = words(finding, secrets);
            json!({ "code": finding.code, "severity": severity(finding), "message": message, "hint": hint })
        };
        json!({
            "version": VERSION, "kernel": machine::kernel(), "provider": self.provider, "account": self.account, "region": self.region,
            "nodes": self.nodes.iter().map(node).collect::<Value>(), "findings": self.findings.iter().map(finding).collect::<Value>(),
        })
    }

    /// Formats the report for the terminal, with the values in `secrets` redacted.
    fn text(&self, secrets: &[String], paint: Paint) -> String {
        let system = if cfg!(target_os = "macos") { "Darwin" } else { "Linux" };
        let mut text = format!("disco {VERSION} on {system} {}\n", machine::kernel());
        for (name, value) in
            [("provider", &self.provider), ("account", &self.account), ("region", &self.region)]
        {
            text.extend(value.iter().map(|value| format!("{name} {}\n", plain(value))));
        }
        for Node { name, version, kernel } in &self.nodes {
            let [version, kernel] =
                [version, kernel].map(|field| plain(field.as_deref().unwrap_or("(unknown)")));
            let _ = writeln!(text, "node {}: discod {version} on Linux {kernel}", plain(name));
        }
        for finding in &self.findings {
            let label = format!("{} {}:", severity(finding), finding.code);
            let (message, hint) = words(finding, secrets);
            let label = if finding.stops { paint.red(&label) } else { paint.yellow(&label) };
            let _ = writeln!(
                text,
                "\n{label} {}\n  {} {}",
                plain(&message),
                paint.green("hint:"),
                plain(&hint)
            );
        }
        let errors = self.findings.iter().filter(|finding| finding.stops).count();
        let _ = writeln!(text, "\nerrors: {errors}, warnings: {}", self.findings.len() - errors);
        text
    }
}

/// Reads the status from the leader. If that fails, reads a node's own copy of the status, which
/// says why there is no leader.
async fn status_even_if_stale(client: &mut Client) -> Result<v1::Status, Failure> {
    match client.status(false).await {
        Ok(status) => Ok(status),
        Err(error) => {
            client.status(true).await.map_err(|_| error.failure("the cluster does not answer"))
        }
    }
}

fn severity(finding: &Finding) -> &'static str {
    if finding.stops { "error" } else { "warning" }
}

/// Returns the message and the hint of `finding`, with each of the `secrets` replaced by
/// `(hidden)`.
fn words(finding: &Finding, secrets: &[String]) -> (String, String) {
    let hide = |text: &str| {
        secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret, "(hidden)"))
    };
    (
        hide(&finding.failure.in_one_line()),
        hide(finding.failure.remedy().unwrap_or("remove this cause, and run `disco doctor` again")),
    )
}

/// Returns the values of environment variables that look like secrets. They must be redacted,
/// because a program that `disco` runs may quote its environment in an error.
fn secrets(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let is_secret = |name: &str| SECRET_NAMES.iter().any(|part| name.to_uppercase().contains(part));
    variables
        .filter(|(name, value)| is_secret(name) && value.len() >= SECRET_BYTES_MIN)
        .map(|(_, value)| value)
        .collect()
}

/// Converts the problems of `disco status` into findings. People paste these into bug reports, so a
/// problem's text is shown only if it cannot quote the user's programs.
fn problems(status: &v1::Status) -> Vec<Finding> {
    let finding = |index: usize| {
        let code = known_code(status, index).unwrap_or("unknown");
        let is_safe_to_print = SAFE_CODE_PREFIXES.iter().any(|prefix| code.starts_with(prefix));
        let failure = if is_safe_to_print {
            Failure::negative(crate::render::restart_advice::problem_text(status, index))
                .hint(hint_for(code))
        } else {
            failure_without_text(status, index)
        };
        Finding::stop(code, failure)
    };

    (0..status.problems.len()).map(finding).collect()
}

/// Returns the code of the problem at `index`, if this release knows that code.
fn known_code(status: &v1::Status, index: usize) -> Option<&'static str> {
    let reported = status.problem_codes.get(index)?;
    Problem::CODES.iter().map(|(code, _)| *code).find(|code| reported.code == *code)
}

/// Returns the advice for a problem with this `code`.
fn hint_for(code: &str) -> &'static str {
    match code {
        "no_leader" => {
            "start or restart the missing managers; if they are lost for good, `disco recover` \
             continues without them"
        }
        "node_lost" => {
            "start or restart its machine, which keeps its data; only if it will not \
             return, remove the node with `disco node rm`"
        }
        "node_disk_slow" => {
            "replace the disk, or make another node a manager with `disco node promote`"
        }
        _ => {
            "do what the message says; `disco events` and `disco top --since 12h` show what \
             happened before"
        }
    }
}

/// Describes the problem at `index` only by the service, volume or project that it concerns.
fn failure_without_text(status: &v1::Status, index: usize) -> Failure {
    let coded = status.problem_codes.get(index);
    let subject = coded.iter().flat_map(|coded| &coded.fields).find_map(|field| {
        match (field.name.as_str(), &field.value) {
            ("service" | "volume" | "project", Some(v1::coded_field::Value::Text(name))) => {
                Some(format!("{} {name}", field.name))
            }
            _ => None,
        }
    });
    Failure::negative(format!("{} has a problem", subject.as_deref().unwrap_or("the cluster")))
        .hint(
            "`disco status` shows the cause and the fix; it may quote output of your programs, \
             so read it before you share it",
        )
}

/// Checks the machine of each live node. `request_span_ms` spans the local time of the request for
/// `usage`, and is used to detect clock skew.
fn machines(
    status: &v1::Status,
    usage: &v1::UsageReply,
    request_span_ms: &RangeInclusive<u64>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in status.servers().filter(|node| crate::commands::volumes::backup::is_alive(node)) {
        let name = format!("node {}", node.name);
        let Some(node_usage) =
            usage.nodes.iter().find(|node_usage| node_usage.node == node.id && node_usage.answered)
        else {
            let remedy = format!(
                "check that the managers reach {}, and read `journalctl -u disco -u disco-runner` \
                 there",
                node.address
            );
            findings.push(Finding::stop(
                "node_silent",
                Failure::negative(format!("{name} does not answer")).hint(remedy),
            ));
            continue;
        };

        let host = node_usage.host.clone().unwrap_or_default();
        // Compare only the leader's clock with this machine's. The cluster itself compares the
        // other nodes' clocks with the leader's. A `wall_ms` of 0 means that no time was reported.
        let is_leader = status.leader.as_ref() == Some(&node.id) && host.wall_ms > 0;
        let mut problems =
            status.problem_codes.iter().filter_map(|coded| Problem::read(&coded.into()));
        let facts = MachineFacts {
            kernel: host.kernel,
            controllers: host.controllers,
            disk_free: (node_usage.disk > 0).then_some(node_usage.disk_free),
            memory_free: (node_usage.memory > 0).then(|| node_usage.memory.saturating_sub(node_usage.memory_used)),
            memory: (node_usage.memory > 0).then_some(node_usage.memory),
            swap: host.swap,
            user_ids: None,
has_run_out: problems.any(|problem| matches!(problem, Problem::NodeOutOfMemory { node: full, .. } if full == node.name)),
            ahead_ms: if is_leader { ahead_ms(host.wall_ms, request_span_ms) } else { 0 },
            missing: Vec::new(),
        };
        findings.extend(facts.findings(&name));
        findings.extend(facts.swap_advice(&name));

        if let Some(public) = node_usage.public.as_ref().filter(|public| !public.problem.is_empty())
        {
            let failure = Failure::negative(format!(
                "{name} cannot accept all connections to public services"
            ))
            .because(&public.problem);
            findings.push(Finding::warning(
                "public_ports",
                failure.hint("`ss -ltnp` there shows which program has the port"),
            ));
        }
    }

    // Warn about helper processes that still run an old binary after an upgrade.
    let old = old_processes::lines(
        status.nodes.iter().map(|node| (node.name.as_str(), &node.old_processes[..])),
    );
    findings.extend(old.into_iter().map(|line| {
        Finding::warning(
            "old_process",
            Failure::negative(line).hint("see docs/reference/upgrades.md"),
        )
    }));
    findings
}

/// Returns a warning for each reason why containers cannot run on some nodes. The devices of a fleet
/// often have the same system, so one warning covers all nodes with the same reason. A ready node that
/// has not answered gets a warning too, because nothing is known about it.
fn container_obstacles(status: &v1::Status, usage: &v1::UsageReply) -> Vec<Finding> {
    const NO_ANSWER: &str = "no result of the trial has arrived from there";
    let mut nodes_by_obstacle: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for node in &usage.nodes {
        let mut add = |obstacle| {
            nodes_by_obstacle.entry(obstacle).or_default().push(node.name.clone());
        };
        if let Some(host) = &node.host {
            host.container_obstacles.iter().map(String::as_str).for_each(add);
        } else if status.nodes.iter().any(|it| it.id == node.node && is_ready(it)) {
            add(NO_ANSWER);
        }
    }

    let finding = |(obstacle, nodes): (&str, Vec<String>)| {
        let failure = Failure::negative(format!("containers may not start on {}", some_of(&nodes)))
            .because(obstacle)
            .hint(
                "correct this before you deploy containers there; see docs/reference/containers.md",
            );
        Finding::warning("containers_fail", failure)
    };
    nodes_by_obstacle.into_iter().map(finding).collect()
}

/// Returns a warning if any node runs another build than this `disco`, which has `cli_version`. The
/// warning says which side is older.
fn versions(nodes: &[Node], cli_version: &str) -> Option<Finding> {
    let mut differences = Vec::new();
    let mut orders = Vec::new();
    for node in nodes {
        let Some(version) = node.version.as_deref() else { continue };
        // A version string ends with a comma and the build's platform. Compare only the part before
        // the comma, because nodes may run on another platform than this command.
        if version.split(',').next() == cli_version.split(',').next() {
            continue;
        }

        let order = release_number(version).cmp(&release_number(cli_version));
        let relation = match order {
            Ordering::Less => "the older release",
            Ordering::Equal => "another build of",
            Ordering::Greater => "the newer release",
        };
        let number = version.split(' ').next().unwrap_or(version);
        differences.push(format!("{} runs {relation} {number}", node.name));
        orders.push(order);
    }

    // The newest node decides, so that the hint never leads to a downgrade.
    let hint = match orders.into_iter().max()? {
        Ordering::Less => "run `disco upgrade` to upgrade the nodes",
        Ordering::Equal => "run `disco upgrade` with the build that you want to keep",
        Ordering::Greater => "install the newer release on this machine",
    };
    let cli_number = cli_version.split(' ').next().unwrap_or(cli_version);
    let message = format!("this disco is {cli_number}, but {}", differences.join(", "));
    Some(Finding::warning("version_differs", Failure::negative(message).hint(hint)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(found: &[Finding]) -> Vec<&str> {
        found.iter().map(|finding| finding.code).collect()
    }

    #[test]
    fn what_scripts_tasks_and_the_environment_hold_is_not_repeated() {
        let service = v1::CodedField {
            name: "service".into(),
            value: Some(v1::coded_field::Value::Text("web".into())),
        };
        let coded = |code: &str| v1::Coded { code: code.into(), fields: vec![service.clone()] };
        let status = v1::Status {
            problems: ["n2 is lost: 12345678", "hush", "hush", "hush"].map(String::from).into(),
            problem_codes: vec![
                coded("node_lost"),
                coded("tasks_missing"),
                coded("node_of_a_later_release"),
            ],
            ..Default::default()
        };
        let diagnosis = Diagnosis { findings: problems(&status), ..Default::default() };
        assert_eq!(
            codes(&diagnosis.findings),
            ["node_lost", "tasks_missing", "unknown", "unknown"]
        );
        let variables = [("HCLOUD_TOKEN", "12345678"), ("A_TOKEN", "n2"), ("PLAIN", "is lost: ")];
        let secrets =
            secrets(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
        for shown in [diagnosis.text(&secrets, Paint::off()), diagnosis.json(&secrets).to_string()]
        {
            assert!(
                shown.contains("n2 is lost: (hidden)")
                    && shown.contains("service web has")
                    && !shown.contains("hush"),
                "{shown}"
            );
        }
    }

    #[test]
    fn nodes_with_the_same_obstacle_share_one_warning() {
        let node = |name: String, obstacles: &[&str]| {
            let container_obstacles = obstacles.iter().map(|it| it.to_string()).collect();
            let host = Some(v1::Host { container_obstacles, ..Default::default() });
            v1::NodeUsage { name, host, ..Default::default() }
        };
        let absent = v1::NodeUsage::default();
        let mut usage = v1::UsageReply { nodes: vec![node("n1".into(), &[]), absent] };
        let status = v1::Status::default();
        assert!(container_obstacles(&status, &usage).is_empty());

        usage.nodes.push(node("pi".into(), &["no overlayfs"]));
        usage.nodes.extend((1..=12).map(|number| node(format!("s{number}"), &["no NAT"])));
        let found = container_obstacles(&status, &usage);
        let lines = Vec::from_iter(found.iter().map(|finding| finding.failure.in_one_line()));
        assert!(found.iter().all(|finding| !finding.stops) && lines.len() == 2, "{lines:?}");
        assert!(lines[0].contains("s10 and 2 more") && lines[0].contains("no NAT"), "{lines:?}");
        assert!(lines[1].contains("on pi") && lines[1].contains("no overlayfs"), "{lines:?}");
    }

    #[test]
    fn a_ready_node_without_a_trial_gets_a_warning_and_an_absent_one_none() {
        let (mut status, mut usage) = (v1::Status::default(), v1::UsageReply::default());
        for (id, state) in [("silent", "ready"), ("absent", "lost")] {
            status.nodes.push(v1::Node {
                id: id.into(),
                state: state.into(),
                ..Default::default()
            });
            let (node, name) = (id.into(), id.into());
            usage.nodes.push(v1::NodeUsage { node, name, ..Default::default() });
        }
        let found = container_obstacles(&status, &usage);
        let lines = Vec::from_iter(found.iter().map(|finding| finding.failure.in_one_line()));
        assert!(lines.len() == 1 && lines[0].contains("on silent: no result"), "{lines:?}");
    }

    #[test]
    fn nodes_are_judged_by_what_they_tell() {
        let node = |id: &str, state: &str| v1::Node {
            id: id.into(),
            name: id.into(),
            state: state.into(),
            ..Default::default()
        };
        let old = vec![v1::OldProcess {
            role: "runner".into(),
            code: "needs_root".into(),
            ..Default::default()
        }];
        let nodes = vec![
            node("pi", "ready"),
            v1::Node { old_processes: old, ..node("old", "ready") },
            node("mute", "ready"),
            node("x", "lost"),
        ];
        let status = v1::Status { leader: Some("pi".into()), nodes, ..Default::default() };
        let used =
            |id: &str| v1::NodeUsage { node: id.into(), answered: true, ..Default::default() };
        let host = Some(v1::Host {
            kernel: "6.6.31".into(),
            controllers: Some("cpu io\n".into()),
            wall_ms: 60_000,
            ..Default::default()
        });
        let public =
            Some(v1::PublicPorts { problem: "port 80 is in use".into(), ..Default::default() });
        let usage = v1::UsageReply {
            nodes: vec![v1::NodeUsage { host, public, disk: 9, ..used("pi") }, used("old")],
        };
        let found = machines(&status, &usage, &(0..=1));
        assert_eq!(
            codes(&found),
            [
                "memory_controller",
                "disk_low",
                "clock_differs",
                "public_ports",
                "node_silent",
                "old_process"
            ]
        );

        let runs = |name: &str, version: Option<&str>| Node {
            name: name.into(),
            version: version.map(String::from),
            kernel: None,
        };
        let nodes = [
            runs("n1", Some("1.0 (abc, arm)")),
            runs("n2", None),
            runs("n3", Some("1.0 (def, x86)")),
        ];
        assert!(versions(&nodes[..2], "1.0 (abc, x86)").is_none());
        for (own, message, hint) in [
            ("1.0 (abc, x86)", "n3 runs another build of 1.0", "the build that you want"),
            ("0.10 (abc, x86)", "n3 runs the newer release 1.0", "on this machine"),
            ("1.1 (abc, x86)", "n3 runs the older release 1.0", "upgrade the nodes"),
        ] {
            let failure = versions(&nodes, own).expect("the releases differ").failure;
            assert!(failure.what().ends_with(message), "{}", failure.what());
            assert!(failure.remedy().is_some_and(|remedy| remedy.contains(hint)), "{own}");
        }
        assert!(release_number("0.10.0 (abc, x86)") > release_number("0.9.1 (def, x86)"));
    }
}
