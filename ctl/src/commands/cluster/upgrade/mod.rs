//! `disco upgrade`: replaces the nodes' binary (`discod`), one node after the other.
//!
//! Each node runs the new binary on trial. Unless this command confirms that the binary works, the
//! node returns to its old one by itself.

mod devices;
pub(in crate::commands) mod node;
mod residents;
mod runner;

use crate::{
    args::table::UpgradeArgs,
    cluster::client::{CallError, feature_level},
    commands::session::ClusterSession,
    folder::{
        programs::{Program, SearchPaths},
        setup,
    },
    provider::site_of,
    terminal::{
        message::{ErrorCode, Exit, Failure, FailureContext as _},
        progress::Progress,
        prompt::ask,
    },
};
use disco_model::cluster::{node::PORT, program::HOW_TO_UPGRADE};
use node::{Target, end_trial, program_status, replace};
use proto::{
    states::NodeState,
    v1::{self, write_request::Op},
};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    rc::Rc,
    time::{Duration, Instant},
};
use tonic::Code;

const WHAT: &str = "cannot upgrade the cluster";
/// How long it takes, at most, until every reachable node has told the leader which build it runs.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);

/// A node, and the program that it must run.
struct Step {
    node: v1::Node,
    target: Target,
}

/// Runs `disco upgrade`: replaces `discod` on one node at a time, workers first and the leader
/// last. With `--back`, returns each node to its previous binary. If a node fails, the upgrade
/// stops. Running the command again resumes it.
///
/// At the end, this updates the runners (the processes that run the tasks), which belong to root
/// where Disco is a system service. The nodes restart their other processes themselves.
pub async fn run(mut session: ClusterSession, args: UpgradeArgs) -> Result<Exit, Failure> {
    let status = session.client.status(false).await.context(WHAT)?;
    feature_level::check(&status)?;
    session.remember(&status).await;
    let progress = Progress::new(session.out);
    let mut programs = Programs::new(&session, &args);
    let mut inspected = Vec::new();

    // Ask each node which binary it runs. If a node accepts no connections (`cannot_be_called`) and
    // does not answer, skip it, so that it does not block the upgrade of the others.
    let mut skipped = Vec::new();
    let mut skip = |node: &v1::Node, failure: Failure| {
        progress.line(failure.in_one_line());
        skipped.push(node.name.clone());
    };
    for node in in_order(&status) {
        match program_status(&mut session.client, node, "").await {
            Ok(running) => {
                check_release(&node.name, &running.version)?;
                inspected.push((node, running));
            }
            Err(failure) if node.cannot_be_called => skip(node, failure),
            Err(failure) => return Err(failure),
        }
    }

    // A new binary first runs on trial, and the node restarts with the old one unless the trial is
    // confirmed in time. Handle nodes on trial first, so that they do not restart while another
    // node is down. Then take the nodes whose runner has another binary. Only the new daemon can
    // tell whether that runner is too old, and its refusal should come before other nodes change.
    inspected.sort_by_key(|(_, running)| {
        (!running.on_trial, running.runner.is_empty() || running.runner == running.sha256)
    });

    if !args.back
        && let Some(warning) =
            ipv6_warning(inspected.iter().map(|(node, it)| (*node, &*it.version)))
    {
        session.out.say(warning);
    }

    let mut reached_nodes: Vec<&v1::Node> = inspected.iter().map(|(node, _)| *node).collect();
    let Plan { steps, mut runner_programs, trials_ended } =
        plan(&mut session, &progress, &mut programs, inspected, &args).await?;

    let replaced_count = replace_all(&mut session, &progress, &steps, &args, &mut skip).await?;
    runner_programs.retain(|wanted| !skipped.contains(&wanted.node.name));

    // Update future machines, the runners, and the nodes' other processes.
    if !args.back {
        programs.update_launch_parameters(&mut session).await?;
    }
    reached_nodes.retain(|node| !skipped.contains(&node.name));
    let servers = (&status, &reached_nodes[..]);
    let has_devices =
        devices::record_release(&mut session, &progress, &mut programs, servers, &args).await;
    runner::renew(&mut session, &progress, runner_programs).await?;
    let has_devices = has_devices?;
    residents::await_renewal(&mut session.client, &progress, &reached_nodes).await;

    report_omitted_nodes(&status, &progress, &skipped)?;
    let noun = if has_devices { "server" } else { "node" };
    let mut message = success_message(replaced_count + trials_ended, noun, &args);
    if has_devices {
        message += "; the devices follow by themselves, and `disco node ls` shows which are behind";
    }
    if !args.back {
        // Warn about ports that will be exposed on all addresses once the upgrade is finished.
        name_opened_ports(&mut session).await;
    }
    session.changed(&v1::WriteReply::default(), message)
}

/// Fails if `version`, which the node `name` runs, is older than 0.4.0. A worker can have missed an
/// upgrade that the cluster has finished.
fn check_release(name: &str, version: &str) -> Result<(), Failure> {
    let number = release_number(version);
    if number.is_empty() || number >= vec![0, 4] {
        return Ok(());
    }
    Err(Failure::negative(WHAT)
        .coded(ErrorCode::own("too_old"))
        .because(format!("node {name} runs a release before 0.4.0"))
        .hint(HOW_TO_UPGRADE))
}

/// Returns the warning that the upgrade opens the nodes' port over IPv6, if one of the `servers` has a
/// version before 0.5.0. A node at a loopback address listens only there, and one at an IPv6 address
/// listens on IPv6 already.
fn ipv6_warning<'a>(servers: impl Iterator<Item = (&'a v1::Node, &'a str)>) -> Option<String> {
    let mut names = Vec::new();
    for (node, version) in servers {
        let ip = node.address.parse::<SocketAddr>().ok().map(|address| address.ip());
        let is_unaffected = ip.is_some_and(|ip| ip.is_loopback() || ip.is_ipv6());
        if release_number(version).starts_with(&[0, 4]) && !is_unaffected {
            names.push(crate::terminal::text::plain(&node.name));
        }
    }
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "warning: with this upgrade, port {PORT} also listens on IPv6 on {}, unless `listen` is \
         set; if your firewall filters only IPv4, add a rule for IPv6, or set `listen = \
         \"0.0.0.0:{PORT}\"` in /etc/disco/disco.toml and restart disco.service",
        names.join(", ")
    ))
}

/// Returns the numbers of a version like `0.2.0 (commit, target)`.
pub(super) fn release_number(version: &str) -> Vec<u32> {
    version.split(['.', ' ', '-']).map_while(|part| part.parse().ok()).collect()
}

/// What an upgrade has to do.
struct Plan {
    steps: Vec<Step>,
    /// The binary that each node's runner must get.
    runner_programs: Vec<runner::WantedProgram>,
    /// How many nodes `--back` has already returned to their old binary, by ending their trial.
    trials_ended: usize,
}

/// Decides which binary each node must run. `inspected` has the nodes with their reports on their
/// current binary.
///
/// The result has a step for each node that must change, and the binary for each node's runner, the
/// process that runs its tasks. With `--back`, this also ends the trials that an interrupted
/// upgrade has left.
async fn plan(
    session: &mut ClusterSession,
    progress: &Progress,
    programs: &mut Programs,
    inspected: Vec<(&v1::Node, v1::ProgramReply)>,
    args: &UpgradeArgs,
) -> Result<Plan, Failure> {
    let mut steps = Vec::new();
    let mut trials_ended = 0;
    let mut runner_programs = Vec::new();
    // `before` is the digest of the binary that a node ran before its last upgrade.
    let previous_digests: Vec<String> =
        inspected.iter().map(|(_, running)| running.before.clone()).collect();
    for (node, running) in inspected {
        // The `true` arms handle `--back`, and the `false` arm handles an ordinary upgrade.
        let target = match args.back {
            // An interrupted upgrade has left this node on trial.
            true if running.on_trial => {
                end_trial(&mut session.client, progress, node, &running.sha256).await?;
                trials_ended += 1;
                continue;
            }
            // An earlier upgrade stopped halfway, before it reached this node. The node still runs
            // the old program, which the other nodes are now going back to.
            true if previous_digests.contains(&running.sha256) => {
                progress.line(format!("{} already runs the previous binary", node.name));
                runner_programs.push(runner::WantedProgram {
                    node: node.clone(),
                    sha256: running.sha256,
                    program: None,
                });
                continue;
            }
            true if running.before.is_empty() => {
                progress.line(format!("{} has no previous binary to return to", node.name));
                continue;
            }
            // `returns` marks a rollback. The node still has that binary, so none is uploaded.
            true => Target { sha256: running.before, program: None, returns: true },
            false => {
                let program = programs.find(&running.arch)?;
                if program.sha256 != running.sha256 && session.context.remote_cluster().is_some() {
                    program.warn_if_debug_build();
                }
                Target { sha256: program.sha256.clone(), program: Some(program), returns: false }
            }
        };
        runner_programs.push(runner::WantedProgram {
            node: node.clone(),
            sha256: target.sha256.clone(),
            program: target.program.clone(),
        });
        match target.sha256 == running.sha256 && !running.on_trial {
            true => progress.line(format!("{} already runs that binary", node.name)),
            false => steps.push(Step { node: node.clone(), target }),
        }
    }
    Ok(Plan { steps, runner_programs, trials_ended })
}

/// Replaces the binary on one node at a time, and stops at the first failure. The exception is a
/// node that accepts no connections, whose failure is only passed to `skip`. Returns how many nodes
/// have the new binary.
async fn replace_all(
    session: &mut ClusterSession,
    progress: &Progress,
    steps: &[Step],
    args: &UpgradeArgs,
    mut skip: impl FnMut(&v1::Node, Failure),
) -> Result<usize, Failure> {
    let time_limit = Duration::from_millis(args.within_ms);
    let mut replaced_count = 0;
    for step in steps {
        // Some volumes are mirrored on a second node. Before restarting a node, wait until all of
        // them are in sync. With `--back`, wait for none, because the new binary may be why a
        // mirror is behind.
        let waits_for = |_: &v1::Volume| !args.back;
        crate::cluster::mirrors::until_in_step(&mut session.client, waits_for, |message| {
            progress.line(message)
        })
        .await?;
        match replace(&mut session.client, progress, &step.node, &step.target, time_limit).await {
            Ok(()) => replaced_count += 1,
            Err(failure) if step.node.cannot_be_called => skip(&step.node, failure),
            Err(failure) if replaced_count == 0 => {
                return Err(failure.hint("nothing else was changed"));
            }
            Err(failure) if args.back => {
                return Err(failure.hint(format!(
                    "{replaced_count} of {} nodes run the previous binary again; `disco upgrade \
                     --back` continues with the others",
                    steps.len()
                )));
            }
            Err(failure) => {
                return Err(failure.hint(format!(
                    "{replaced_count} of {} nodes run the new binary, and can keep it; `disco upgrade \
                     --back` returns them to the previous one",
                    steps.len()
                )));
            }
        }
    }
    Ok(replaced_count)
}

/// Names the lost nodes, which were not upgraded. Fails if nodes were `skipped` because they accept
/// no connections.
fn report_omitted_nodes(
    status: &v1::Status,
    progress: &Progress,
    skipped: &[String],
) -> Result<(), Failure> {
    let lost: Vec<&str> = status
        .nodes
        .iter()
        .filter(|node| node.is(NodeState::Lost) && !node.is_device())
        .map(|node| node.name.as_str())
        .collect();
    if !lost.is_empty() {
        progress.line(format!(
            "not upgraded, because they do not answer: {}; run the same command later",
            lost.join(", ")
        ));
    }
    if !skipped.is_empty() {
        let failure = Failure::negative(format!(
            "these nodes accept no connections and were not upgraded: {}",
            skipped.join(", ")
        ));
        return Err(failure.hint(
            "the other nodes are done; run the same command again, or replace discod there by hand",
        ));
    }
    Ok(())
}

/// Returns the final message of an upgrade that has changed the binary of `node_count` nodes.
/// `noun` is what to call one of them.
fn success_message(node_count: usize, noun: &str, args: &UpgradeArgs) -> String {
    match (node_count, args.back) {
        // This is no error, because a script may repeat a rollback that has already succeeded.
        (0, true) => format!("nothing was changed: no reachable {noun} has a previous binary"),
        (0, false) => format!("every {noun} already has this binary"),
        (1, true) => format!("1 {noun} runs the previous binary again"),
        (1, false) => {
            format!(
                "1 {noun} runs the new binary; until the upgrade is finished, you can return with \
                 `disco upgrade --back`"
            )
        }
        (count, true) => format!("{count} {noun}s run the previous binary again"),
        (count, false) => {
            format!(
                "{count} {noun}s run the new binary; until the upgrade is finished, you can return \
                 with `disco upgrade --back`"
            )
        }
    }
}

/// Warns about each port that finishing the upgrade will expose at all addresses of the nodes.
async fn name_opened_ports(session: &mut ClusterSession) {
    for port in session.client.status(false).await.iter().flat_map(|status| &status.finishing_opens)
    {
        let port = crate::terminal::text::plain(port);
        session.out.say(format!(
            "warning: with this upgrade, {port} becomes reachable at all addresses of the nodes, \
             over IPv4 and IPv6"
        ));
    }
}

/// `disco upgrade --finish`: lets the cluster use features that only the new release understands.
pub async fn finish(mut session: ClusterSession, yes: bool) -> Result<Exit, Failure> {
    let what = "cannot finish the upgrade";

    // With the new release's rules, some services' ports may become reachable at all addresses of
    // the nodes. Warn about each of them before asking.
    name_opened_ports(&mut session).await;
    if !ask(
        session.out,
        yes,
        "After this, no node can return to the previous release. Finish the upgrade?",
    )
    .await?
    {
        return Err(Failure::negative("nothing was changed"));
    }
    let began = Instant::now();
    let reply = loop {
        match session.client.write(Op::UpgradeFinish(v1::UpgradeFinish {})).await {
            // Right after an upgrade the leader may not know yet which program the last node runs.
            Err(CallError::Refused { code: Code::FailedPrecondition, .. })
                if began.elapsed() < REPORTED_WITHIN =>
            {
                async_io::Timer::after(Duration::from_millis(500)).await;
            }
            result => break result.context(what)?,
        }
    };
    session.changed(&reply, "the upgrade is finished")
}

/// The servers that can be upgraded now: workers, then managers, then the leader.
fn in_order(status: &v1::Status) -> Vec<&v1::Node> {
    let mut nodes: Vec<&v1::Node> =
        status.nodes.iter().filter(|node| node.is_alive() && !node.is_device()).collect();
    nodes.sort_by_key(|node| (node.leader, node.is_manager()));
    nodes
}

/// The new program for each architecture. Each file is read only once.
struct Programs {
    places: SearchPaths,
    by_architecture: BTreeMap<String, Rc<Program>>,
}

impl Programs {
    fn new(session: &ClusterSession, args: &UpgradeArgs) -> Programs {
        let files: Vec<PathBuf> = args.binaries.iter().map(PathBuf::from).collect();
        let places = if files.is_empty() {
            session.context.places()
        } else {
            SearchPaths { files, ..SearchPaths::default() }
        };
        Programs { places, by_architecture: BTreeMap::new() }
    }

    fn find(&mut self, arch: &str) -> Result<Rc<Program>, Failure> {
        if let Some(program) = self.by_architecture.get(arch) {
            return Ok(program.clone());
        }
        let program = Rc::new(self.places.find(arch)?);
        self.by_architecture.insert(arch.to_owned(), program.clone());
        Ok(program)
    }

    /// Makes the machines that the cluster launches in future download the new `discod` too. It
    /// does so by updating the launch parameters, which the cluster passes to its cloud provider.
    async fn update_launch_parameters(&self, session: &mut ClusterSession) -> Result<(), Failure> {
        // The parameters are built from what `disco bootstrap` has stored in this folder. With
        // `--socket`, the command may be talking to another cluster than the folder's.
        let Some(cluster) = session.context.own_cluster()? else { return Ok(()) };
        if session.context.socket.is_some() {
            return Ok(());
        }
        let new_programs = self.by_architecture.iter();
        let digests: Vec<(String, String)> =
            new_programs.map(|(arch, program)| (arch.clone(), program.sha256.clone())).collect();
        let provider = site_of(&cluster.provider)?;
        // Build the launch parameters for these binaries. There are none if, for example, the
        // provider launches no machines.
        let Some(parameters) = provider.launches_with(&session.context, &digests)? else {
            return Ok(());
        };

        // Add the user's setup script for new machines.
        let launch = setup::added_to(&session.context, parameters)?;
        let configure = v1::ConfigureRequest { launch, ..Default::default() };
        let result = session.client.write(Op::Configure(configure)).await;
        result.map(drop).context("new machines would still get the previous binary")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_before_0_4_0_is_refused() {
        for (version, is_refused) in [
            ("0.1.0", true),
            ("0.3.0 (da991214, x86_64-unknown-linux-musl)", true),
            ("0.4.0 (debug build, x86_64-unknown-linux-gnu)", false),
            ("0.10.0", false),
            ("1.0.0-rc1", false),
        ] {
            assert_eq!(check_release("n2", version).is_err(), is_refused, "{version}");
        }
    }

    #[test]
    fn the_leader_is_upgraded_last_and_absent_nodes_are_skipped() {
        let node = |name: &str, role: &str, state: &str, leader| v1::Node {
            name: name.into(),
            role: role.into(),
            state: state.into(),
            leader,
            ..Default::default()
        };
        let nodes = vec![
            node("n1", "manager", "ready", true),
            node("n2", "manager", "ready", false),
            node("n3", "manager", "lost", false),
            node("n4", "worker", "draining", false),
            node("n5", "worker", "joining", false),
            node("n6", "worker", "unreachable", false),
            node("shop7", "device", "ready", false),
        ];
        let status = v1::Status { nodes, ..Default::default() };
        let order: Vec<&str> = in_order(&status).iter().map(|node| node.name.as_str()).collect();
        assert_eq!(order, ["n4", "n6", "n2", "n1"]);
    }

    #[test]
    fn only_servers_that_begin_to_listen_on_ipv6_are_named() {
        let warning = |address: &str, version| {
            let node =
                v1::Node { name: "n1".into(), address: address.into(), ..Default::default() };
            ipv6_warning([(&node, version)].into_iter())
        };
        for address in ["203.0.113.7:5080", "fleet.example.org:5080"] {
            let text = warning(address, "0.4.0 (5000ba0dc, x86_64)").expect("a warning");
            assert!(text.contains("port 5080 also listens on IPv6 on n1"), "{text}");
        }
        assert_eq!(warning("203.0.113.7:5080", "0.5.0 (64baf424d, x86_64)"), None);
        assert_eq!(warning("127.64.0.1:5080", "0.4.0"), None);
        assert_eq!(warning("[2001:db8::1]:5080", "0.4.0"), None);
    }
}
