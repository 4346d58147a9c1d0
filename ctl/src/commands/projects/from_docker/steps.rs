//! The steps that are shared by moving a Compose stack from Docker to the cluster, and by moving it
//! back to Docker.

use super::{
    deployed::find_volume,
    docker,
    host::Host,
    inventory::{Inventory, Origin},
    survey::{Differences, file_of},
};
use crate::{
    args::table::DockerArgs,
    cluster::{
        rollout::script_of,
        taken_over::{self, CopiedVolume, Phase, TakenOver},
    },
    commands::{
        projects::{apply::stale, selection},
        session::ClusterSession,
    },
    folder::modules::Modules,
    terminal::{
        message::{Failure, FailureContext as _},
        out::Out,
        progress::Progress,
        prompt::ask,
        text::{plain, size},
    },
};
use disco_compose::Stack;
use disco_model::{
    projects::project::ProjectName,
    services::service::{is_detached, service_of_one_off},
};
use proto::v1::{self, project_write::Change};
use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _};

/// The move of one Compose stack between Docker and the cluster, in either direction.
pub struct Move<'a> {
    pub session: &'a mut ClusterSession,
    pub host: Host,
    pub modules: &'a Modules,
    pub stack: &'a Stack,
    pub args: &'a DockerArgs,
    pub yes: bool,
    pub progress: Progress,
}

pub enum Outcome {
    Moved,
    /// Nothing is left to move, and a plain `up` starts the services.
    Unneeded,
    /// Docker does not have the stack, or is not installed. The failure is the error to report.
    NotFound(Failure),
    Declined,
}

/// The state from which a move was planned: the cluster's status, the record of an earlier move,
/// and Docker's containers (`found`).
pub struct Basis<'a> {
    pub status: &'a v1::Status,
    pub record: Option<&'a TakenOver>,
    pub found: &'a Inventory,
}

/// How far an earlier move of the stack has come.
#[derive(PartialEq)]
struct MoveProgress {
    phase: Phase,
    started_ms: u64,
    is_returning_to_docker: bool,
    has_docker_run_since: bool,
}

impl Basis<'_> {
    /// Returns `None` if the stack was never moved.
    fn progress(&self) -> Option<MoveProgress> {
        let record = self.record?;
        Some(MoveProgress {
            phase: record.phase,
            started_ms: record.at_ms,
            is_returning_to_docker: record.is_returning,
            has_docker_run_since: has_run_since(record, self.found),
        })
    }

    fn container_ids(&self, docker_project: &str) -> BTreeSet<String> {
        let containers = self.found.of_project(docker_project);
        containers.iter().map(|container| container.saved_state.id.clone()).collect()
    }
}

impl Move<'_> {
    /// Fails with a stale-plan error if the stack has changed since the user saw the move's plan,
    /// which was made from `confirmed`. Compares the project's version, the volumes in `copies`,
    /// the record of the move, and Docker's containers.
    ///
    /// Call this between the prompt and the first change: if somebody else has moved the stack
    /// meanwhile, the copies would replace newer data.
    pub async fn check_current(
        &mut self,
        confirmed: Basis<'_>,
        docker_project: &str,
        copies: &[CopiedVolume],
    ) -> Result<(), Failure> {
        let project = self.session.project()?;
        let inventory = docker::containers(&self.host).await?;
        let status = status(self.session).await?;
        let records = records(self.session).await?;
        let record = records.iter().find(|record| record.stack == self.stack.name);
        let current = Basis { status: &status, record, found: &inventory };

        let has_same_version =
            version_of(confirmed.status, &project) == version_of(current.status, &project);
        // A volume that was recreated has a new number.
        let has_same_volumes = copies.iter().all(|copy| {
            let name = project.full_name(&copy.name);
            let number_in = |status| find_volume(status, &name).map(|volume| volume.number);
            number_in(confirmed.status) == number_in(current.status)
        });
        let has_same_progress = confirmed.progress() == current.progress();
        let has_same_containers =
            confirmed.container_ids(docker_project) == current.container_ids(docker_project);
        if !(has_same_version && has_same_volumes && has_same_progress && has_same_containers) {
            return Err(stale(&project));
        }
        Ok(())
    }

    /// Returns the host paths of the files that Docker mounts where the stack declares secrets and
    /// configs, so that their contents can be compared.
    pub fn given_files<'i>(&self, inventory: &'i Inventory) -> Vec<&'i str> {
        let is_secret_or_config = |target| {
            self.stack.services.iter().any(|(_, options)| file_of(options, target).is_some())
        };
        let mounts = inventory.containers.iter().flat_map(|container| inventory.mounts(container));
        let file = |(target, origin)| match origin {
            Origin::BindMount(path) if is_secret_or_config(target) => Some(path),
            _ => None,
        };
        mounts.filter_map(file).collect()
    }
}

pub async fn status(session: &mut ClusterSession) -> Result<v1::Status, Failure> {
    session.client.status(false).await.context("cannot read the cluster's status")
}

/// Returns the record of each stack that the project has moved, or has begun to move, from Docker.
pub async fn records(session: &mut ClusterSession) -> Result<Vec<TakenOver>, Failure> {
    let project = session.project()?;
    let read = taken_over::read_all(&mut session.client, &project).await;
    read.context("cannot inspect the project")
}

pub fn version_of(status: &v1::Status, project: &ProjectName) -> Option<u32> {
    script_of(status, project).number
}

/// Returns the cluster's status with only the services of `stack`, including those that its Compose
/// file no longer declares.
pub async fn services_of(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
) -> Result<v1::Status, Failure> {
    let project = session.project()?;
    let mut status = status(session).await?;
    let project_services = crate::cluster::rollout::scope::of_project(&status, &project);
    status.services.retain(|service| {
        let name = project.short_name(&service.name);
        let belongs_to_stack = match modules.stack_services.get(&*name) {
            Some(declaring_stack) => *declaring_stack == stack.name,
            // No Compose file declares it any more. It counts if it once came from a Compose file,
            // and has this stack's prefix.
            None => service.of_compose && name.starts_with(&format!("{}-", stack.name)),
        };
        project_services.contains(&service.name) && belongs_to_stack
    });
    Ok(status)
}

/// Returns the temporary services that belong to the services in `names`, such as those of `disco
/// run`.
pub async fn runs_of(
    session: &mut ClusterSession,
    names: &[String],
) -> Result<Vec<String>, Failure> {
    let mut runs = selection::names(&status(session).await?);
    runs.retain(|run| names.iter().any(|name| service_of_one_off(run) == Some(name)));
    Ok(runs)
}

/// Returns whether `name` is one of `services`, or the temporary service that `disco run` has
/// created to run a one-off command in one of them.
pub fn is_service_or_its_run(name: &str, services: &[String]) -> bool {
    let original_service = service_of_one_off(name).unwrap_or(name);
    services.iter().any(|service| service == original_service)
}

/// Stops the stack's services and their detached `disco run` containers, so that nothing writes to
/// its volumes. Waits for their tasks to exit, and returns the services' names.
pub async fn stop_services(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
) -> Result<Vec<String>, Failure> {
    let before = services_of(session, modules, stack).await?;
    let names = selection::names(&before);
    // `runs_of` finds the services' one-off containers from `disco run`. Stop only the detached
    // ones, so as not to interrupt a command in the foreground.
    let mut to_stop = runs_of(session, &names).await?;
    to_stop.retain(|name| is_detached(name));
    to_stop.extend_from_slice(&names);
    selection::change(session, &to_stop, Change::ServicesStop).await?;

    let count_remaining = |status: &v1::Status| {
        // Wait for all `disco run` containers, including those in the foreground, because they
        // write to the same volumes.
        let services =
            status.services.iter().filter(|service| is_service_or_its_run(&service.name, &names));
        let tasks = services.flat_map(|service| &service.tasks);
        let running = tasks.filter(|task| selection::may_run(task)).count();

        // A service that has been removed is no longer listed, but its tasks may still be exiting.
        let exiting = selection::ending_tasks(status, |name| to_stop.contains(name));
        running + exiting
    };
    selection::until_ended(session, &before, count_remaining).await?;
    Ok(names)
}

/// Stops the stack's services in the cluster, removes them, and waits until their tasks are gone.
/// Their volumes stay.
pub async fn remove_services(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
) -> Result<(), Failure> {
    let project = session.project()?;
    stop_services(session, modules, stack).await?;
    let before = services_of(session, modules, stack).await?;
    selection::change(session, &selection::names(&before), Change::ServicesRemove).await?;
    let count_remaining =
        |status: &v1::Status| selection::ending_tasks(status, |name| project.owns(name));
    selection::until_ended(session, &before, count_remaining).await
}

/// Starts the containers in `record` again, and records that Docker now runs the stack.
pub async fn resume_docker(
    session: &mut ClusterSession,
    host: &Host,
    record: &mut TakenOver,
) -> Result<(), Failure> {
    docker::start(host, &record.containers).await?;
    let project = session.project()?;
    record.write(&mut session.client, &project, Phase::AtDocker).await
}

/// Returns whether a container of the stack is running in Docker, or has been started since
/// `record` was made. Docker's volumes may then have changed.
pub fn has_run_since(record: &TakenOver, inventory: &Inventory) -> bool {
    inventory.of_project(&record.docker_project).iter().any(|container| {
        let state = &container.json["State"];
        let has_recorded_start =
            record.containers.iter().any(|recorded| state["StartedAt"] == recorded.started_at);
        state["Running"] == true || state["Status"] != "created" && !has_recorded_start
    })
}

/// Returns the owner's user id for `path` and for everything below it. Unreadable entries are
/// skipped.
pub fn owners(path: &str) -> impl Iterator<Item = u32> {
    let mut pending = Vec::from_iter(fs::canonicalize(path));
    std::iter::from_fn(move || {
        loop {
            let path = pending.pop()?;
            let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
            if metadata.is_dir() {
                pending.extend(
                    fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()),
                );
            }
            return Some(metadata.uid());
        }
    })
}

/// Returns the stack's bind mounts that hold files of a subordinate user id (from /etc/subuid),
/// each with such an id. A rootless node's containers create those files, and Docker's containers
/// would see them with the wrong owner. The list is empty if the node runs as root.
pub fn shifted_owners<'a>(host: &Host, record: &'a TakenOver) -> Vec<(&'a String, u32)> {
    /// No id of an account is higher.
    const NOBODY: u32 = 65534;
    let Some(user) = host.ordinary_user() else { return Vec::new() };
    let shifted =
        |path: &'a String| Some((path, owners(path).find(|uid| *uid > NOBODY && *uid != user)?));
    record.folders.values().filter_map(shifted).collect()
}

/// Fails unless `free` bytes cover the `needed` bytes with a tenth to spare. `location` names the
/// disk for the user. Returns a line for the move's plan.
pub fn check_room(needed: u64, free: u64, location: &str) -> Result<(String, String), Failure> {
    let description =
        format!("the copies need {}, and {location} has {}", size(needed), size(free));

    // Leave a margin, because the services keep writing until the move stops them.
    if needed + needed / 10 > free {
        return Err(Failure::negative("nothing was moved: there is not enough disk space")
            .because(description)
            .hint(
                "free some disk space; `docker system df` and `disco node df` show what uses it",
            ));
    }
    Ok(("room".into(), description))
}

/// Prints the plan of a move, and asks `question`. Returns whether the user agrees. `lines` pair
/// each subject with what happens to it, and `differences` lists how the stack would run
/// differently afterwards.
///
/// # Errors
/// A difference has not been allowed with `--accept`. `--yes` does not cover those.
pub async fn confirm(
    out: Out,
    lines: &BTreeSet<(String, String)>,
    differences: &Differences,
    args: &DockerArgs,
    yes: bool,
    question: &str,
) -> Result<bool, Failure> {
    let width = lines.iter().map(|(subject, _)| subject.chars().count()).max().unwrap_or(0);
    for (subject, outcome) in lines {
        out.say(plain(&format!("  {subject:width$}  {outcome}")));
    }
    differences.check(&args.accepted)?;
    differences
        .0
        .iter()
        .for_each(|(_, description)| out.say(format!("warning: {}", plain(description))));
    ask(out, yes, question).await
}

/// Shortens the id of an anonymous volume.
pub fn shown_volume(name: &str) -> &str {
    if name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        &name[..12]
    } else {
        name
    }
}
