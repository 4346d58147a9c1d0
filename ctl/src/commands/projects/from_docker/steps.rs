//! The steps that both directions of a move have.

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
    services::service::{is_detached, single_of},
};
use proto::v1::{self, project_write::Change};
use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _};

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
    /// Docker has nothing of the stack. The failure says what it has.
    NotFound(Failure),
    Declined,
}

/// What the plan of a move was made from.
pub struct Basis<'a> {
    pub status: &'a v1::Status,
    pub record: Option<&'a TakenOver>,
    pub found: &'a Inventory,
}

impl Move<'_> {
    /// Fails if the stack has changed since the plan was shown. Call this between the prompt and
    /// the first change: if somebody else has moved the stack, the `copies` would replace newer
    /// data.
    pub async fn check_current(
        &mut self,
        shown: Basis<'_>,
        docker_project: &str,
        copies: &[CopiedVolume],
    ) -> Result<(), Failure> {
        let project = self.session.project()?;
        let found = docker::containers(&self.host).await?;
        let status = status(self.session).await?;
        let records = records(self.session).await?;
        let record = records.iter().find(|record| record.stack == self.stack.name);
        let outline = |Basis { status, record, found }: Basis<'_>| {
            let volumes = copies.iter().map(|it| find_volume(status, &project.full_name(&it.name)));
            let containers = found.of_project(docker_project);
            (
                version_of(status, &project),
                Vec::from_iter(volumes.map(|volume| volume.map(|it| it.number))),
                record.map(|it| (it.phase, it.at_ms, it.is_returning, has_run_since(it, found))),
                BTreeSet::from_iter(containers.iter().map(|it| it.former.id.clone())),
            )
        };
        if outline(shown) != outline(Basis { status: &status, record, found: &found }) {
            return Err(stale(&project));
        }
        Ok(())
    }

    /// The files that Docker mounts where the stack has secrets and configs.
    pub fn given_files<'i>(&self, found: &'i Inventory) -> Vec<&'i str> {
        let is_given =
            |target| self.stack.services.iter().any(|(_, it)| file_of(it, target).is_some());
        let mounts = found.containers.iter().flat_map(|container| found.mounts(container));
        let file = |(target, origin)| match origin {
            Origin::Folder(path) if is_given(target) => Some(path),
            _ => None,
        };
        mounts.filter_map(file).collect()
    }
}

pub async fn status(session: &mut ClusterSession) -> Result<v1::Status, Failure> {
    session.client.status(false).await.context("cannot read the cluster's status")
}

pub async fn records(session: &mut ClusterSession) -> Result<Vec<TakenOver>, Failure> {
    let project = session.project()?;
    let read = taken_over::read_all(&mut session.client, &project).await;
    read.context("cannot inspect the project")
}

pub fn version_of(status: &v1::Status, project: &ProjectName) -> Option<u32> {
    script_of(status, project).number
}

/// The status with only the services of the stack, also those that its file no longer has.
pub async fn services_of(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
) -> Result<v1::Status, Failure> {
    let project = session.project()?;
    let mut status = status(session).await?;
    let own = crate::cluster::rollout::scope::of_project(&status, &project);
    status.services.retain(|service| {
        let name = project.short_name(&service.name);
        let is_orphan = service.of_compose && name.starts_with(&format!("{}-", stack.name));
        own.contains(&service.name)
            && modules.stack_services.get(&*name).map_or(is_orphan, |owner| *owner == stack.name)
    });
    Ok(status)
}

/// What `disco run` has started of these services.
pub async fn runs_of(
    session: &mut ClusterSession,
    names: &[String],
) -> Result<Vec<String>, Failure> {
    let mut runs = selection::names(&status(session).await?);
    runs.retain(|run| names.iter().any(|name| single_of(run) == Some(name)));
    Ok(runs)
}

/// Stops the stack's services, waits for their tasks to exit, and returns the services' names.
pub async fn stop_services(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
) -> Result<Vec<String>, Failure> {
    let before = services_of(session, modules, stack).await?;
    let names = selection::names(&before);
    let mut with_runs = runs_of(session, &names).await?;
    with_runs.retain(|name| is_detached(name));
    with_runs.extend_from_slice(&names);
    selection::change(session, &with_runs, Change::ServicesStop).await?;
    let left = |status: &v1::Status| {
        // Those of `disco run` write too.
        let own = status.services.iter().filter(|service| {
            let name = single_of(&service.name);
            names.iter().any(|own| own == name.unwrap_or(&service.name))
        });
        own.flat_map(|service| &service.tasks).filter(|task| selection::may_run(task)).count()
            + selection::ending_tasks(status, |name| with_runs.contains(name))
    };
    selection::until_ended(session, &before, left).await?;
    Ok(names)
}

pub async fn remove_services(
    session: &mut ClusterSession,
    modules: &Modules,
    stack: &Stack,
) -> Result<(), Failure> {
    let project = session.project()?;
    stop_services(session, modules, stack).await?;
    let before = services_of(session, modules, stack).await?;
    selection::change(session, &selection::names(&before), Change::ServicesRemove).await?;
    let left = |status: &v1::Status| selection::ending_tasks(status, |name| project.owns(name));
    selection::until_ended(session, &before, left).await
}

pub async fn resume_docker(
    session: &mut ClusterSession,
    host: &Host,
    record: &mut TakenOver,
) -> Result<(), Failure> {
    docker::start(host, &record.containers).await?;
    let project = session.project()?;
    record.write(&mut session.client, &project, Phase::AtDocker).await
}

/// Whether Docker has started a container of the stack since the record was made.
pub fn has_run_since(record: &TakenOver, found: &Inventory) -> bool {
    found.of_project(&record.docker_project).iter().any(|container| {
        let state = &container.json["State"];
        let is_known = record.containers.iter().any(|known| state["StartedAt"] == known.started_at);
        state["Running"] == true || state["Status"] != "created" && !is_known
    })
}

/// The owners of a path and of all below it, as far as that can be read.
pub fn owners(path: &str) -> impl Iterator<Item = u32> {
    let mut open = Vec::from_iter(fs::canonicalize(path));
    std::iter::from_fn(move || {
        loop {
            let path = open.pop()?;
            let Ok(about) = fs::symlink_metadata(&path) else { continue };
            if about.is_dir() {
                open.extend(
                    fs::read_dir(&path).into_iter().flatten().flatten().map(|it| it.path()),
                );
            }
            return Some(about.uid());
        }
    })
}

/// The bind mounts in which containers without root have left an id from /etc/subuid.
pub fn shifted_owners<'a>(host: &Host, record: &'a TakenOver) -> Vec<(&'a String, u32)> {
    /// No id of an account is higher.
    const NOBODY: u32 = 65534;
    let Some(user) = host.ordinary_user() else { return Vec::new() };
    let shifted =
        |path: &'a String| Some((path, owners(path).find(|uid| *uid > NOBODY && *uid != user)?));
    record.folders.values().filter_map(shifted).collect()
}

/// Fails unless `free` covers `needed` with a tenth to spare. Returns a line for [`confirm`].
pub fn check_room(needed: u64, free: u64, place: &str) -> Result<(String, String), Failure> {
    let words = format!("the copies need {}, and {place} has {}", size(needed), size(free));
    // The services go on writing meanwhile.
    if needed + needed / 10 > free {
        return Err(Failure::negative("nothing was moved: there is not enough disk space")
            .because(words)
            .hint(
                "free some disk space; `docker system df` and `disco node df` show what uses it",
            ));
    }
    Ok(("room".into(), words))
}

pub async fn confirm(
    out: Out,
    lines: &BTreeSet<(String, String)>,
    differences: &Differences,
    args: &DockerArgs,
    yes: bool,
    question: &str,
) -> Result<bool, Failure> {
    let width = lines.iter().map(|(subject, _)| subject.chars().count()).max().unwrap_or(0);
    for (subject, fate) in lines {
        out.say(plain(&format!("  {subject:width$}  {fate}")));
    }
    differences.check(&args.accepted)?;
    differences.0.iter().for_each(|(_, what)| out.say(format!("warning: {}", plain(what))));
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
