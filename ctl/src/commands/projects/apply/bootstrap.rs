//! The last step of a bootstrap: sends this folder's modules (cluster.js and the files that it
//! imports) to the cluster, and waits until the declared services run.
//!
//! A second bootstrap must not undo a rollback or a change that an administrator made by hand. So
//! this step sends the modules only if the cluster has none yet, or if they have changed since this
//! folder last sent them. If the project has services, it asks first.

use super::{gather::Planner, settle::until_current};
use crate::{
    cluster::{rollout, variables},
    commands::session::ClusterSession,
    folder::{modules, modules::Modules},
    project::{Project as Folder, disks, ports},
    review::{Caller, Command, Intent, Limit},
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::projects::project::ProjectName;
use proto::v1;

const STEP: &str = "load cluster.js";
const KEEPS: &str = "the cluster keeps its services; `disco plan` shows what this folder's \
                     cluster.js would change, `disco apply` changes it";

/// Sends the folder's modules if necessary, and waits for their services.
///
/// # Errors
/// The script fails (the error names file and line), or a declared service does not run. The
/// cluster itself keeps running.
pub async fn run(folder: &mut Folder, modules: &Modules) -> Result<(), Failure> {
    let project = modules::project(&folder.context)?;
    let Some(status) = folder.status_if_any().await.context("cannot load cluster.js")? else {
        return Ok(());
    };

    let context = folder.context.clone();
    let complete = variables::modules(folder.cluster_client()?, &context, &project).await;
    let modules = complete.as_ref().unwrap_or(modules);
    let runs_modules = rollout::script_of(&status, &project).version != 0;
    let pushed = folder.context.pushed()?;

    // After a takeover or a restore, the cluster runs services that this folder did not send. The
    // user must see the difference before `disco` replaces these services.
    let mut is_new = !runs_modules || pushed.as_deref() != Some(modules.digest().as_str());
    let caller = Caller::detect(folder.consent.yes);
    let cannot_ask = has_services(&status, &project) && caller == Caller::Script;
    if (is_new && cannot_ask)
        || (runs_modules && pushed.is_none() && (folder.has_taken_over() || folder.is_restored()))
    {
        folder.progress.line(KEEPS);
        return Ok(());
    }

    if is_new {
        // The leader's word is not enough, because a compromised leader may claim that the cluster
        // has no modules.
        let is_first = pushed.is_none() && !folder.has_taken_over() && !has_modules(&status);
        folder.begin(STEP)?;
        let outcome =
            until_current(folder.out, async || push(folder, caller, is_first).await).await;
        is_new = folder
            .end(STEP, outcome, |version| {
                version.map(|index| index.to_string()).unwrap_or_default()
            })?
            .is_some();
    }

    let loaded = wait(folder, &project, modules, is_new).await;
    loaded.map_err(|failure| {
        if folder.cluster_client().is_ok_and(|client| client.is_overloaded()) {
            return failure;
        }
        failure.hint("the cluster keeps running; remove this cause and run `disco apply`")
    })
}

/// Sends the images and files that cluster.js takes from this folder, but not cluster.js itself.
pub async fn send_local(folder: &mut Folder) -> Result<(), Failure> {
    let session = &mut session_of(folder)?;
    let draft = session.draft().await?;
    let mut planner =
        Planner::new(session, draft, Intent::new(Command::Restore, Caller::Yes)).await?;
    planner.with_images(session).await?;
    planner.files.send(&mut session.client, session.out, &planner.project).await
}

fn session_of(folder: &mut Folder) -> Result<ClusterSession, Failure> {
    let client = folder.take_client()?;
    Ok(ClusterSession { out: folder.out, context: folder.context.clone(), client })
}

fn has_services(status: &v1::Status, project: &ProjectName) -> bool {
    status.services.iter().any(|service| project.owns(&service.name))
}

/// Whether any project has sent modules to the cluster.
fn has_modules(status: &v1::Status) -> bool {
    status.script_version != 0 || status.projects.iter().any(|project| project.version != 0)
}

/// Plans and sends the modules. Returns the new version's log index, or `None` if the user
/// declines.
async fn push(folder: &mut Folder, caller: Caller, is_first: bool) -> Result<Option<u64>, Failure> {
    let session = &mut session_of(folder)?;
    let draft = session.draft().await?;
    // The leader names the bucket and the size of the disks, and a bootstrap may show no plan. So it
    // grants them only for the cluster's first modules: until then, the leader has run only the
    // scripts of this folder.
    let limit = (!is_first).then_some(Limit::NoBucket);
    let intent = Intent { limit, ..Intent::new(Command::FirstBootstrap, caller) };
    let mut planner = Planner::new(session, draft, intent).await?;
    if has_services(&planner.before, &planner.project) {
        planner.intent.command = Command::Bootstrap;
    }
    let Some(settled) = planner.try_settle(session).await? else {
        folder.progress.line(KEEPS);
        return Ok(None);
    };
    let reply = &settled.plan().reply;
    if let Some(wanted) = reply.disks.filter(|it| reply.error.is_empty() && it.largest_gib > 0) {
        let permit_or_check = if is_first { disks::permit } else { disks::check };
        permit_or_check(folder.kind(), &folder.context, wanted, |line| folder.progress.line(line));
    }
    Ok(settled.send(session).await?.index)
}

/// Waits for the declared services. A service that does not run is an error if the modules were
/// just sent (`new`). Otherwise it is only reported.
async fn wait(
    folder: &mut Folder,
    project: &ProjectName,
    modules: &Modules,
    new: bool,
) -> Result<(), Failure> {
    let progress = folder.progress;
    let client = folder.cluster_client()?;
    let status = client.status(false).await.context("cannot read the cluster's status")?;
    let version = rollout::script_of(&status, project).version;
    let status = rollout::until_loaded(client, project, version).await?;
    if new {
        progress.line(format!("loaded {}", modules.summary()));
    }
    ports::change(folder.kind(), &folder.context, status.open_ports.as_ref(), |line| {
        progress.line(line)
    });
    let client = folder.cluster_client()?;
    let awaited = rollout::scope::declared(&status, project)
        .filter(|service| new || service.condition().trouble().is_none());
    let changed = awaited.map(|service| service.name.clone()).collect();
    let wait = rollout::Wait { version: Some((project, version)), changed, ..Default::default() };
    match rollout::until_settled(client, &wait, |words| progress.line(words)).await {
        Err(failure) if !new => progress.line(failure.in_one_line()),
        rolled => drop(rolled?),
    }
    Ok(())
}
