//! The last step of `disco bootstrap`, which creates or repairs a cluster: deploys the folder's
//! modules, and waits until their services run.
//!
//! The modules are the script cluster.js, which declares the services, and the files it imports.

use super::{gather::Planner, settle::retry_while_stale, wait::retry_certificates};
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
const SERVICES_UNCHANGED_MESSAGE: &str = "the cluster keeps its services; `disco plan` shows what this folder's \
                     cluster.js would change, `disco apply` changes it";

/// Sends the folder's `modules` to the cluster if that is needed and safe, and waits for the
/// project's services.
///
/// For example, the first `disco bootstrap` sends them. If the user runs it again to repair a node,
/// with the same modules, it sends nothing and only waits. So it does not undo a rollback, or a
/// change that an administrator has made by hand.
pub async fn run(folder: &mut Folder, modules: &Modules) -> Result<(), Failure> {
    let project = modules::project(&folder.context)?;

    // There is no status if this folder has no certificate for a cluster yet.
    let Some(status) = folder.status_if_any().await.context("cannot load cluster.js")? else {
        return Ok(());
    };

    // Read the modules again with the Compose variables that the cluster stores, if possible.
    let context = folder.context.clone();
    let with_stored_variables =
        variables::modules(folder.cluster_client()?, &context, &project).await;
    let modules = with_stored_variables.as_ref().unwrap_or(modules);

    // Send the modules if the cluster has none, or if they differ from what this folder sent last.
    // `pushed` returns the digest of the latter.
    let is_deployed = rollout::script_of(&status, &project).version != 0;
    let last_sent_digest = folder.context.pushed()?;
    let has_sent_before = last_sent_digest.is_some();
    let needs_sending =
        !is_deployed || last_sent_digest.as_deref() != Some(modules.digest().as_str());

    // Leave running services alone if nobody can confirm the change.
    let caller = Caller::detect(folder.consent.yes);
    let is_unattended = caller == Caller::Script;
    let lacks_confirmation = needs_sending && has_services(&status, &project) && is_unattended;

    // This folder may have adopted an existing cluster, or restored one from a backup
    // (`has_inherited_cluster`). If it has never deployed there, leave the services alone too,
    // because they may be newer than this folder's files.
    let is_deployed_from_elsewhere =
        is_deployed && !has_sent_before && has_inherited_cluster(folder);
    if lacks_confirmation || is_deployed_from_elsewhere {
        folder.progress.line(SERVICES_UNCHANGED_MESSAGE);
        return Ok(());
    }

    let mut was_sent = false;
    if needs_sending {
        let is_first_deploy = is_first_deploy_of_cluster(folder, &status, has_sent_before);
        // Plan, confirm and send the modules. The result is false if the user declines.
        was_sent = send_as_step(folder, caller, is_first_deploy).await?;
    }

    let result = wait(folder, &project, modules, was_sent).await;
    result.map_err(|failure| {
        // The hint would not help if the cluster is merely overloaded.
        if folder.cluster_client().is_ok_and(|client| client.is_overloaded()) {
            return failure;
        }
        failure.hint("the cluster keeps running; remove this cause and run `disco apply`")
    })
}

/// Returns whether this folder has got a cluster with existing state: it has replaced the lost
/// folder that created the cluster, or has restored the cluster from a backup.
fn has_inherited_cluster(folder: &Folder) -> bool {
    folder.has_taken_over() || folder.is_restored()
}

/// Returns whether the cluster has never had any modules. Only then does a bootstrap grant the
/// nodes the cloud permissions that the leader asks for.
///
/// A compromised leader could lie about this in `status`, so the folder's own records must agree:
/// it has sent no modules, and has not replaced another folder that may have.
fn is_first_deploy_of_cluster(folder: &Folder, status: &v1::Status, has_sent_before: bool) -> bool {
    !has_sent_before && !folder.has_taken_over() && !has_modules(status)
}

/// Plans, confirms and sends the modules, and records that as a step of the bootstrap. Plans again
/// if somebody changes the project meanwhile. Returns `false` if the user declines.
async fn send_as_step(
    folder: &mut Folder,
    caller: Caller,
    is_first_deploy: bool,
) -> Result<bool, Failure> {
    folder.begin(STEP)?;
    let outcome = retry_while_stale(folder.out, async || {
        confirm_and_send(folder, caller, is_first_deploy).await
    })
    .await;

    // The step's record holds the Raft log index of the new version, if one was sent.
    let log_index = folder
        .end(STEP, outcome, |index| index.map(|index| index.to_string()).unwrap_or_default())?;
    Ok(log_index.is_some())
}

/// Uploads the images and files that cluster.js takes from this folder, without deploying a new
/// version. `disco restore` uses this to supply the images that a backup lacks.
pub async fn send_local(folder: &mut Folder) -> Result<(), Failure> {
    let session = &mut session_of(folder)?;
    let draft = session.draft().await?;
    let mut planner =
        Planner::new(session, draft, Intent::new(Command::Restore, Caller::Yes)).await?;
    planner.upload_images_and_request_plan(session).await?;
    planner.files.send(&mut session.client, &session.context, session.out, &planner.project).await
}

/// Returns a session with the folder's cluster. The session takes over the folder's client.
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

/// Asks the leader what the folder's modules would change, gets that plan confirmed, and sends
/// them. Returns the Raft log index of the new version, or `None` if the user declines.
///
/// The plan may ask for cloud permissions, such as for an S3 bucket. They are granted only on the
/// cluster's first deploy. After that, users' scripts have run on the leader and could have
/// compromised it, so its plan is not trusted with this.
async fn confirm_and_send(
    folder: &mut Folder,
    caller: Caller,
    is_first_deploy: bool,
) -> Result<Option<u64>, Failure> {
    let session = &mut session_of(folder)?;
    let draft = session.draft().await?;

    // After the first deploy, refuse a plan that adds a bucket.
    let limit = if is_first_deploy { None } else { Some(Limit::NoBucket) };

    // The `Command` selects which changes need a confirmation. A project without services has
    // nothing to lose, so it gets the lenient `FirstBootstrap`, even if this is not the first
    // deploy.
    let intent = Intent { limit, ..Intent::new(Command::FirstBootstrap, caller) };
    let mut planner = Planner::new(session, draft, intent).await?;

    if has_services(&planner.before, &planner.project) {
        // The current status (`before`) shows services, so ask before changing them.
        planner.intent.command = Command::Bootstrap;
    }
    let Some(confirmed) = planner.try_confirm(session).await? else {
        folder.progress.line(SERVICES_UNCHANGED_MESSAGE);
        return Ok(None);
    };

    // If the modules need cloud disks, grant the permission, or else only check that it exists.
    let reply = &confirmed.plan().reply;
    if let Some(requested_disks) = reply.disks
        && reply.error.is_empty()
        && requested_disks.largest_gib > 0
    {
        let permit_or_check = if is_first_deploy { disks::permit } else { disks::check };
        let cloud_provider = folder.backend();
        permit_or_check(cloud_provider, &folder.context, requested_disks, |message| {
            folder.progress.line(message)
        });
    }
    Ok(confirmed.send(session).await?.index)
}

/// Waits until the leader has run the project's cluster.js, opens the services' ports in the cloud
/// provider's firewall, and waits until the services run.
///
/// `was_just_sent` says that this bootstrap has deployed the modules. A service that does not run
/// is then an error. If nothing was deployed, a broken service does not fail the bootstrap, and is
/// at most reported.
async fn wait(
    folder: &mut Folder,
    project: &ProjectName,
    modules: &Modules,
    was_just_sent: bool,
) -> Result<(), Failure> {
    let progress = folder.progress;
    let client = folder.cluster_client()?;
    let status = client.status(false).await.context("cannot read the cluster's status")?;
    let version = rollout::script_of(&status, project).version;
    let status = rollout::until_loaded(client, project, version).await?;
    if was_just_sent {
        progress.line(format!("loaded {}", modules.summary()));
    }

    // Now that cluster.js has run, the status says which ports must be open. Make the firewall of
    // the provider (`backend`) match.
    let firewall =
        ports::change(folder.backend(), &folder.context, status.open_ports.as_ref(), |message| {
            progress.line(message)
        });
    let client = folder.cluster_client()?;
    retry_certificates(client, project, &status).await?;

    // If nothing was deployed, do not wait for services that are already known to be stuck.
    let awaited_services = rollout::scope::declared(&status, project)
        .filter(|service| was_just_sent || service.condition().blocking_cause().is_none());

    // `Wait` takes the names of the services to wait for in its field `changed`.
    let changed = awaited_services.map(|service| service.name.clone()).collect();
    let wait = rollout::Wait { version: Some((project, version)), changed, ..Default::default() };
    match rollout::until_settled(client, &wait, |words| progress.line(words)).await {
        Err(failure) if !was_just_sent => progress.line(failure.in_one_line()),
        result => drop(result?),
    }
    match firewall {
        Err(failure) if !was_just_sent => {
            progress.line(format!("warning: {}", failure.in_one_line()))
        }
        result => result?,
    }
    Ok(())
}
