//! Moves a Compose stack from Docker to the node on its machine, with its data, and back.
//!
//! `survey` plans a move from Docker's `inventory`. `take_over` and `give_back` carry it out
//! through `docker`. The move back compares what is `deployed` with the containers of its
//! `start_list`. The persistent record of a move is in `cluster::taken_over`.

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
        neighbours,
        taken_over::{Phase, TakenOver},
    },
    commands::{projects::apply::until_current, session::ClusterSession},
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
    until_current(session.out, async || take_all_over(session, args).await).await
}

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
    uploads::check_kept_paths(modules, &args.docker)?;

    let records = records(session).await?;
    let mut moved = 0;
    let mut missing = None;
    for stack in &modules.stacks {
        let record = records.iter().find(|record| record.stack == stack.name);
        if !args.from_docker {
            if let Some(record) = record {
                warn_of_two_copies(session, record).await?;
                continue;
            }
            if !is_offered(session, modules, stack, args).await? {
                continue;
            }
        }

        let _lock = lock(session)?;
        let host = open_host(session, stack, record, &args.docker).await?;
        let progress = Progress::new(session.out);
        let moving =
            Move { progress, session, host, modules, stack, args: &args.docker, yes: args.yes };
        match moving.take_over(record.cloned()).await? {
            Outcome::Moved => moved += 1,
            Outcome::Unneeded => {}
            Outcome::NotFound(failure) => missing = Some(failure),
            Outcome::Declined => return Err(Failure::negative("nothing was moved")),
        }
    }

    if let Some(failure) = missing {
        // A plain `up` would start that stack empty.
        return Err(failure);
    }
    Ok(moved == modules.stacks.len())
}

/// Warns if Docker has a stack that is new to this cluster, and offers to move it. Returns whether
/// the user accepts.
async fn is_offered(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
    args: &UpArgs,
) -> Result<bool, Failure> {
    let status = steps::services_of(session, modules, stack).await?;
    if status.services.len() >= stack.services.len() {
        return Ok(false);
    }
    let found = find(session, &status, &stack.name).await;
    let Some((node, report)) = found.first() else { return Ok(false) };
    let containers = report.containers.iter().map(|name| format!("container {name}"));
    let volumes = report.volumes.iter().map(|it| format!("volume {}", steps::shown_volume(it)));
    session.out.say(plain(&format!(
        "warning: Docker on {} has this stack: {}; only `disco up --from-docker` brings its data",
        node.name,
        Vec::from_iter(containers.chain(volumes)).join(", ")
    )));
    let project = session.project()?;
    let is_here = |name| status.volumes.iter().any(|it| it.name == project.full_name(name));
    if stack.own_volumes().any(is_here) {
        return Ok(false);
    }
    let may_ask = std::io::stdin().is_terminal() && !args.yes && args.fits_a_move();
    Ok(may_ask && ask(session.out, false, "Show the plan for that?").await?)
}

async fn warn_of_two_copies(
    session: &mut ClusterSession,
    record: &TakenOver,
) -> Result<(), Failure> {
    let mut status = steps::status(session).await?;
    status.nodes.retain(|node| node.id == record.node);
    let found = find(session, &status, &record.docker_project).await;
    if record.has_data() && found.iter().any(|(_, report)| report.is_running) {
        session.out.say(format!(
            "warning: Docker runs `{}` again, on its own volumes; stop it there, or take its data \
             with `disco up --from-docker`",
            record.stack
        ));
    }
    Ok(())
}

/// The nodes whose Docker has containers or volumes of a Compose project.
async fn find<'a>(
    session: &mut ClusterSession,
    status: &'a v1::Status,
    name: &str,
) -> Vec<(&'a v1::Node, NeighbourReport)> {
    let query = |_: &v1::Node| NeighbourQuery { stacks: vec![name.into()], ..Default::default() };
    let mut found = neighbours::ask(&mut session.client, &session.context, status, query).await;
    found.retain(|(_, report)| *report != NeighbourReport::default());
    found
}

async fn open_host(
    session: &mut ClusterSession,
    stack: &Stack,
    record: Option<&TakenOver>,
    args: &DockerArgs,
) -> Result<Host, Failure> {
    let status = steps::status(session).await?;
    if !status.knows_conditions {
        return Err(Failure::negative("the cluster's release is too old for this")
            .hint("run `disco upgrade` and `disco upgrade --finish`"));
    }
    // After a restore, the node of the move is gone.
    let of_move = record.and_then(|record| status.nodes.iter().find(|node| node.id == record.node));
    let mut wanted = args.node.clone().or(of_move.map(|node| node.id.clone()));
    if session.context.socket.is_some() && args.login.is_none() {
        let own = session.client.machine("", None).await;
        wanted = Some(own.context("cannot ask this machine's node")?.node);
    }
    let nodes: Vec<&v1::Node> = match wanted {
        Some(it) => status.nodes.iter().filter(|node| node.id == it || node.name == it).collect(),
        None if status.nodes.len() == 1 => status.nodes.iter().collect(),
        None => {
            let found = find(session, &status, args.project.as_ref().unwrap_or(&stack.name)).await;
            found.into_iter().map(|(node, _)| node).collect()
        }
    };
    let [node] = nodes[..] else {
        let names = Vec::from_iter(status.nodes.iter().map(|node| node.name.as_str())).join(", ");
        return Err(Failure::negative(format!("cannot tell whose Docker has `{}`", stack.name))
            .hint(format!("name the node with --node: {names}")));
    };
    Host::open(&session.context, node, args.login.as_deref()).await
}

/// `disco down --to-docker`.
pub async fn back(
    mut session: ClusterSession,
    args: &DockerArgs,
    yes: bool,
) -> Result<Exit, Failure> {
    let _lock = lock(&session)?;
    until_current(session.out, async || give_all_back(&mut session, args, yes).await).await
}

async fn give_all_back(
    session: &mut ClusterSession,
    args: &DockerArgs,
    yes: bool,
) -> Result<Exit, Failure> {
    // Nothing is applied, so a folder whose variables a deploy would refuse will do.
    let modules = &match session.modules().await {
        Ok(modules) => modules,
        Err(failure) => Modules::collect(&session.context).or(Err(failure))?,
    };
    let mut names = Vec::new();
    for record in records(session).await? {
        let Some(stack) = modules.stacks.iter().find(|it| it.name == record.stack) else {
            continue;
        };
        names.push(stack.name.as_str());
        if record.phase != Phase::AtDocker {
            let host = open_host(session, stack, Some(&record), args).await?;
            let progress = Progress::new(session.out);
            let moving = Move { progress, session, host, modules, stack, args, yes };
            moving.give_back(record).await?;
        }
    }
    if names.is_empty() {
        return Err(Failure::negative("no stack of this folder was taken over from Docker")
            .hint("`disco volume export` writes out the files of a volume"));
    }
    let words = format!("{} is back in Docker; Disco keeps its own volumes", names.join(", "));
    session.changed(&v1::WriteReply::default(), words)
}

/// Warns, before volumes are deleted, that Docker has only the data from the day of the move.
/// Errors are ignored, because the calling commands must also work without the cluster.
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
