//! `disco destroy` for a folder that uses this machine's node: removes the folder's projects, and
//! destroys the node if no other project is left.

use super::{everyday::prepare, selection};
use crate::{
    args::GlobalFlags,
    cluster::client::projects::write_of,
    commands::{cluster::destroy, session::ClusterSession},
    folder::{context::Context, machine::Machine, modules},
    render::volumes,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        prompt::ask,
    },
};
use disco_model::projects::project::ProjectName;
use proto::{
    Spawner,
    v1::{self, project_write::Change, write_request::Op},
};
use std::collections::BTreeSet;

/// Returns the projects to destroy on this machine's node. Without flags, these are all that the
/// folder has started.
pub fn of(context: &Context) -> Vec<ProjectName> {
    let owners = match Machine::of_user() {
        Ok(machine) if context.is_for_machine() => machine.owners(),
        _ => Default::default(),
    };
    let named = if context.node.is_some() { modules::project(context).ok() } else { None };
    let is_all = !context.call.flags.choose_files() && context.project.is_none();
    let own = owners.iter().filter(|(name, owner)| {
        is_all && owner.is(&context.folder)
            || named.as_ref().is_some_and(|named| named.name() == *name)
    });
    own.filter_map(|(name, _)| ProjectName::parse(name)).collect()
}

pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    projects: &[ProjectName],
    yes: bool,
) -> Result<Exit, Failure> {
    let machine = Machine::of_user()?;
    let folder = Context::new(global)?.folder;
    let _lock = machine.lock()?;
    let home = GlobalFlags {
        dir: Some(machine.folder.clone()),
        compose: Default::default(),
        project: None,
        ..global.clone()
    };

    let is_other = |name: &str| projects.iter().all(|project| project.name() != name);
    // A folder that has used `disco connect` is no owner, so only the node knows all projects.
    let is_needed = async || {
        prepare::start(Context::new(&home)?, out, spawner, yes).await?;
        let status = ClusterSession::open(&home, out, spawner)?.client.status(true).await;
        let known = status.context("cannot list the projects of this machine's node")?.projects;
        let has_guests =
            known.iter().any(|project| project.version != 0 && is_other(&project.name));
        Ok::<_, Failure>(has_guests || machine.owners().keys().any(|name| is_other(name)))
    };
    let way = format!(
        "`disco --dir {} destroy` deletes the node with ALL its projects",
        machine.folder.display()
    );

    // Keep the node if other projects still need it.
    if Context::new(&home)?.cluster()?.is_some()
        && is_needed().await.map_err(|failure| failure.hint(way))?
    {
        let external = modules::Modules::outline(&Context::new(global)?)
            .map(|modules| modules.file_scope.volumes)
            .unwrap_or_default();
        remove(ClusterSession::open(&home, out, spawner)?, projects, &external, yes).await?;
    } else {
        destroy::run(&home, out, spawner, yes).await?;
    }

    projects
        .iter()
        .try_for_each(|project| machine.release(project.name(), &folder))
        .map(|()| Exit::Done)
}

/// Removes the projects and their volumes, and leaves the node running. Volumes in `external` are
/// kept, because other folders may need them later.
async fn remove(
    mut session: ClusterSession,
    projects: &[ProjectName],
    external: &BTreeSet<String>,
    yes: bool,
) -> Result<(), Failure> {
    let out = session.out;
    let names =
        projects.iter().map(|project| format!("`{project}`")).collect::<Vec<_>>().join(" and ");
    let what = format!("cannot destroy project {names}");
    let mut status = session.client.status(false).await.context(&what)?;

    // Keep the volumes that are external, or that another project uses.
    let is_own =
        |name: &String| !name.starts_with('/') && projects.iter().any(|project| project.owns(name));
    let (going, shared): (Vec<_>, Vec<_>) =
        status.volumes.iter().filter(|volume| is_own(&volume.name)).partition(|volume| {
            volume.used_by.iter().all(is_own)
                && !external.contains(&*ProjectName::of(&volume.name).short_name(&volume.name))
        });

    let data: String =
        going.iter().map(|volume| format!(", {}", volumes::sentence(volume, &status))).collect();
    if !ask(out, yes, &format!("Destroy project {names}{data}?")).await? {
        return Err(Failure::negative("nothing was destroyed"));
    }
    shared
        .iter()
        .for_each(|volume| out.say(format!("{} stays", volumes::sentence(volume, &status))));

    // The record of a mounted folder goes too. Its files stay.
    let is_only_ours = |volume: &&v1::Volume| {
        volume.name.starts_with('/')
            && !volume.used_by.is_empty()
            && volume.used_by.iter().all(is_own)
    };
    let volumes =
        going.into_iter().chain(status.volumes.iter().filter(is_only_ours)).map(|volume| {
            Op::VolumeRemove(v1::VolumeRemove { name: volume.name.clone(), used: false })
        });
    let writes = projects
        .iter()
        .filter(|project| status.projects.iter().any(|known| known.name == project.name()))
        .map(|project| write_of(project, Change::Remove(v1::ProjectRemove {})))
        .chain(volumes);
    session.client.write_all(writes.collect()).await.context(&what)?;

    status.services.retain(|service| is_own(&service.name));
    selection::until_ended(&mut session, &status, |status| selection::ending_tasks(status, is_own))
        .await?;
    out.say(format!(
        "project {names} is destroyed; the node keeps running for other folders, and deletes the \
         data after 7 days"
    ));
    Ok(())
}
