//! Moves a Compose stack with its data from Docker to the cluster's node on the same machine
//! (`disco up --from-docker`), and back to Docker (`disco down --to-docker`). This file finds the
//! stacks and connects to their machine; `take_over` and `give_back` move one stack.
//!
//! The cluster stores a record of each moved stack (`TakenOver`), so that the move can be resumed
//! or reversed. `has_data()` means that the cluster, rather than Docker, has the newest data.

mod deployed;
mod docker;
mod give_back;
mod host;
mod inventory;
mod port_conflicts;
mod ports;
mod reach;
mod recovery;
mod returns;
mod start_list;
mod steps;
mod survey;
mod take_over;
#[cfg(test)]
mod tests;
mod uploads;

pub use steps::records;

use crate::{
    args::table::{DockerArgs, UpArgs},
    cluster::{
        client::feature_level,
        neighbours,
        taken_over::{Phase, TakenOver},
    },
    commands::{projects::apply::retry_while_stale, session::ClusterSession},
    folder::modules::Modules,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        progress::Progress,
        prompt::ask,
        text::plain,
    },
};
use disco_compose::Stack;
use disco_model::volumes::neighbours::{NeighbourQuery, NeighbourReport};
use host::Host;
use proto::v1;
use std::{fs::File, io::IsTerminal as _, time::Duration};
use steps::{Move, Outcome};

/// The first step of `disco up`: takes stacks over from Docker if the user wants that. Returns true
/// if all stacks were moved, so that `up` has nothing left to start.
pub async fn before_up(session: &mut ClusterSession, args: &UpArgs) -> Result<bool, Failure> {
    retry_while_stale(session.out, async || take_all_over(session, args).await).await
}

/// Moves the folder's Compose stacks from Docker to the cluster, with their data. With
/// `--from-docker`, that is tried for every stack. Without it, the user is offered a move for each
/// stack that exists in Docker but not yet in the cluster.
///
/// Returns whether all stacks were moved, so that `up` has nothing left to start.
///
/// # Errors
/// A move fails or is declined, or Docker lacks a stack that should be moved.
async fn take_all_over(session: &mut ClusterSession, args: &UpArgs) -> Result<bool, Failure> {
    let modules = &session.modules().await?;
    if modules.stacks.is_empty() && args.from_docker {
        return Err(Failure::negative("this folder has no Compose file to take over")
            .hint("`disco add compose.yaml` adds one to cluster.js"));
    }
    if modules.stacks.is_empty() {
        return Ok(false);
    }
    if args.docker.project.is_some() && modules.stacks.len() > 1 {
        return Err(Failure::error("--docker-project needs a cluster.js with one Compose file"));
    }
    // Catch typos: each path given with `--keep-path` must be mounted by some service.
    uploads::check_kept_paths(modules, &args.docker)?;

    let records = records(session).await?;
    let mut moved_count = 0;
    let mut not_found = None;
    for stack in &modules.stacks {
        let record = records.iter().find(|record| record.stack == stack.name);
        if !args.from_docker {
            if let Some(record) = record {
                warn_if_docker_runs_it_again(session, record).await?;
                continue;
            }
            if !offer_move(session, modules, stack, args).await? {
                continue;
            }
        }

        // Stop the client from caching the cluster's replies. A move asks the user, and must then
        // read a fresh status to notice any changes in the meantime.
        session.client.end_read_group();
        let _lock = lock(session)?;
        let host = open_host(session, stack, record, &args.docker).await?;
        let progress = Progress::new(session.out);
        let stack_move =
            Move { progress, session, host, modules, stack, args: &args.docker, yes: args.yes };
        match stack_move.take_over(record.cloned()).await? {
            Outcome::Moved => moved_count += 1,
            // For example, the stack was moved earlier, and some of its services are stopped. It is
            // not counted, so that `up` goes on to start them.
            Outcome::Unneeded => {}
            Outcome::NotFound(failure) => not_found = Some(failure),
            Outcome::Declined => return Err(Failure::negative("nothing was moved")),
        }
    }

    if let Some(failure) = not_found {
        // Fail instead of continuing as a plain `up`, which would start that stack without its
        // data.
        return Err(failure);
    }
    Ok(moved_count == modules.stacks.len())
}

/// Offers to move `stack` from Docker during a plain `disco up`, and returns true only if the offer
/// was made and accepted.
///
/// This applies if Docker on some node has the stack, and the cluster does not have all of its
/// services yet. `up` would then start it without Docker's data, so this also prints a warning.
async fn offer_move(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
    args: &UpArgs,
) -> Result<bool, Failure> {
    // Fetch the cluster's status, with its list of services reduced to those of this stack.
    let status = steps::services_of(session, modules, stack).await?;
    if status.services.len() >= stack.services.len() {
        return Ok(false);
    }
    // Ask the nodes whether their Docker has containers or volumes of this stack.
    let reports = find(session, &status, &stack.name).await;
    let Some((node, report)) = reports.first() else { return Ok(false) };
    let containers = report.containers.iter().map(|name| format!("container {name}"));
    let volumes =
        report.volumes.iter().map(|volume| format!("volume {}", steps::shown_volume(volume)));
    session.out.say(plain(&format!(
        "warning: Docker on {} has this stack: {}; only `disco up --from-docker` brings its data",
        node.name,
        Vec::from_iter(containers.chain(volumes)).join(", ")
    )));

    // Do not offer a move if the cluster already has a volume of this stack.
    let project = session.project()?;
    let exists_in_cluster =
        |name| status.volumes.iter().any(|volume| volume.name == project.full_name(name));
    if stack.own_volumes().any(exists_in_cluster) {
        return Ok(false);
    }
    // A move always starts the whole stack, and then the command ends. So do not offer it if the
    // user has named services, or has passed a flag like `--watch` or `--build`.
    let may_ask = std::io::stdin().is_terminal() && !args.yes && args.fits_a_move();

    // The user may take long to answer, so drop the client's cache of the cluster's replies.
    session.client.end_read_group();
    Ok(may_ask && ask(session.out, false, "Show the plan for that?").await?)
}

/// Warns if Docker is running a stack again whose data has moved to the cluster. The two copies of
/// the data would drift apart.
async fn warn_if_docker_runs_it_again(
    session: &mut ClusterSession,
    record: &TakenOver,
) -> Result<(), Failure> {
    let mut status = steps::status(session).await?;
    status.nodes.retain(|node| node.id == record.node);
    let reports = find(session, &status, &record.docker_project).await;
    let runs_in_docker = reports.iter().any(|(_node, report)| report.is_running);
    if record.has_data() && runs_in_docker {
        session.out.say(format!(
            "warning: Docker runs `{}` again, on its own volumes; stop it there, or take its data \
             with `disco up --from-docker`",
            record.stack
        ));
    }
    Ok(())
}

/// Asks the nodes in `status` whether their Docker has containers or volumes of the Compose project
/// `name`. Returns those that do, each with its report.
async fn find<'a>(
    session: &mut ClusterSession,
    status: &'a v1::Status,
    name: &str,
) -> Vec<(&'a v1::Node, NeighbourReport)> {
    let query = |_: &v1::Node| NeighbourQuery { stacks: vec![name.into()], ..Default::default() };
    let mut reports = neighbours::ask(&mut session.client, &session.context, status, query).await;
    reports.retain(|(_, report)| *report != NeighbourReport::default());
    reports
}

/// Chooses the node whose machine has `stack` in Docker, and connects to that machine. `record`
/// describes an earlier move of the stack, if any.
///
/// # Errors
/// The cluster's release is too old, no single node can be identified, or the login fails.
async fn open_host(
    session: &mut ClusterSession,
    stack: &Stack,
    record: Option<&TakenOver>,
    args: &DockerArgs,
) -> Result<Host, Failure> {
    let status = steps::status(session).await?;
    feature_level::check(&status)?;

    // Start with `--node`, or else the node of the earlier move, if that is still in the cluster.
    let recorded_node =
        record.and_then(|record| status.nodes.iter().find(|node| node.id == record.node));
    let mut requested_node = args.node.clone().or(recorded_node.map(|node| node.id.clone()));
    // A connection through a node's Unix socket overrides that choice, because `disco` then runs on
    // that node's machine. An SSH login from `--ssh` (`args.login`) turns this rule off.
    if session.context.socket.is_some() && args.login.is_none() {
        // An empty node id means the node that answers.
        let local_machine = session.client.machine("", None).await;
        requested_node = Some(local_machine.context("cannot ask this machine's node")?.node);
    }

    // Without a choice, take the only node, or ask the nodes which of them has the stack.
    let nodes: Vec<&v1::Node> = match requested_node {
        Some(id_or_name) => status
            .nodes
            .iter()
            .filter(|node| node.id == id_or_name || node.name == id_or_name)
            .collect(),
        None if status.servers().count() == 1 => status.servers().collect(),
        None => {
            let reports =
                find(session, &status, args.project.as_ref().unwrap_or(&stack.name)).await;
            reports.into_iter().map(|(node, _)| node).collect()
        }
    };
    let [node] = nodes[..] else {
        let names = Vec::from_iter(status.servers().map(|node| node.name.as_str())).join(", ");
        return Err(Failure::negative(format!("cannot tell whose Docker has `{}`", stack.name))
            .hint(format!("name the node with --node: {names}")));
    };
    Host::open(&session.context, node, args.login.as_deref()).await
}

/// Runs `disco down --to-docker`: moves the folder's stacks back to Docker. Starts over if somebody
/// changes a stack while the user is confirming its move.
pub async fn back(
    mut session: ClusterSession,
    args: &DockerArgs,
    yes: bool,
) -> Result<Exit, Failure> {
    let _lock = lock(&session)?;
    retry_while_stale(session.out, async || give_all_back(&mut session, args, yes).await).await
}

/// Carries out `disco down --to-docker`: moves each of the folder's stacks that came from Docker
/// back there, with its current data. Stacks that are back already are skipped.
async fn give_all_back(
    session: &mut ClusterSession,
    args: &DockerArgs,
    yes: bool,
) -> Result<Exit, Failure> {
    // Read cluster.js and the Compose files (the `modules`), with the variables that the cluster
    // stores. This can fail for reasons that matter only to a deploy. In that case, read the files
    // without the cluster's variables.
    let modules = &match session.modules().await {
        Ok(modules) => modules,
        Err(failure) => Modules::collect(&session.context).or(Err(failure))?,
    };
    let mut names = Vec::new();
    for record in records(session).await? {
        let Some(stack) = modules.stacks.iter().find(|candidate| candidate.name == record.stack)
        else {
            continue;
        };
        names.push(stack.name.as_str());
        if record.phase != Phase::AtDocker {
            let host = open_host(session, stack, Some(&record), args).await?;
            let progress = Progress::new(session.out);
            let stack_move = Move { progress, session, host, modules, stack, args, yes };
            stack_move.give_back(record).await?;
        }
    }
    if names.is_empty() {
        return Err(Failure::negative("no stack of this folder was taken over from Docker")
            .hint("`disco volume export` writes out the files of a volume"));
    }
    let message = format!("{} is back in Docker; Disco keeps its own volumes", names.join(", "));
    session.changed(&v1::WriteReply::default(), message)
}

/// Warns a user who is about to delete the cluster's volumes that Docker's copy of the data is
/// outdated.
///
/// Suppose that a stack moved from Docker to the cluster in May. Docker still has its stopped
/// containers and volumes, so the user may think that the data is safe there. But everything
/// written since May is only in the cluster.
///
/// Errors are ignored, because commands like `disco destroy` must work even if the cluster is down.
pub async fn warn_of_older_data(session: &mut ClusterSession) {
    if !session.declared().has_stacks {
        return;
    }
    let read = proto::with_timeout(Duration::from_secs(3), records(session)).await;
    for record in read.and_then(Result::ok).unwrap_or_default() {
        if record.has_data() {
            session.out.say(format!(
                "warning: Docker has `{}` stopped, with the volumes of the day of its move; to go \
                 back with the newest data, first run `disco down --to-docker`",
                record.stack
            ));
        }
    }
}

/// Locks the project folder until the returned file is dropped, so that two commands cannot move a
/// stack at once. Fails if another command holds the lock. Other locking errors are ignored.
fn lock(session: &ClusterSession) -> Result<File, Failure> {
    let folder = File::open(&session.context.folder);
    let folder = folder.context("cannot open the folder")?;
    match folder.try_lock() {
        Err(std::fs::TryLockError::WouldBlock) => {
            Err(Failure::negative("another command is moving this stack").hint("wait for its end"))
        }
        _ => Ok(folder),
    }
}
