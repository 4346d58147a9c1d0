//! `disco restore FILE`: creates a new cluster, as `disco bootstrap` does, and fills it from a
//! backup and the newest copies of the volumes.
//!
//! Each step can be repeated, so running the same command again continues an interrupted restore.

use super::{
    backup_file, bootstrap,
    restoring::{self, CANNOT},
};
use crate::{
    args::GlobalFlags,
    folder::{
        context::Context,
        modules::{self, Modules},
    },
    project::{Project, load, restore::RestoreSource, take_over::ConsentFlags},
    provider::site_of,
    script::hooks::Script,
    terminal::{
        message::{Exit, Failure},
        out::{Out, now_ms},
        prompt::ask,
        text::{age, plain},
    },
};
use disco_core::logic::state::ClusterBackup;
use disco_model::base::digest::Digest;
use proto::Spawner;
use std::collections::BTreeMap;

pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    file: &str,
    yes: bool,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    Script::must_be_there(&context)?;
    let backup = backup_file::read(out, file).await?;
    let mut project = Project::open(context, out, spawner, site_of)?;
    if let Err(failure) = confirm(&project, &backup, yes).await {
        project.leave_no_trace();
        return Err(failure);
    }
    (project.consent, project.backup) = (ConsentFlags { yes, take_over: None }, Some(backup));
    let mut project = bootstrap::run_scripts(project, false).await?;
    // Make sure that the backup is sent: `scale()` sends it, but client.js may not have called
    // `scale()`.
    project.send_backup(1).await?;
    let backup = project.restored.take().expect("`send_backup` has succeeded");
    send_images(&mut project, &backup).await?;
    restoring::finish(project, &backup.state).await
}

async fn confirm(project: &Project, backup: &ClusterBackup, yes: bool) -> Result<(), Failure> {
    project.check_may_restore()?;
    project.out.say(format!(
        "the backup is {} old, and has {}",
        age(now_ms(), backup.at_ms),
        backup_file::summary(backup)
    ));
    backup_file::warn(project.out, backup);
    if backup.state.sets_dns() {
        project.out.say(
            "warning: the new cluster at once points the DNS records of all public names to itself",
        );
    }
    let question = "If the old cluster still runs, its services will run twice. Restore it on the \
                    machines that client.js describes?";
    if ask(project.out, yes, question).await? {
        Ok(())
    } else {
        Err(Failure::negative("nothing was changed"))
    }
}

/// Sends the images and files from the bucket, and what it lacks from this folder. `lacks` names
/// the rest.
async fn send_images(project: &mut Project, backup: &RestoreSource) -> Result<(), Failure> {
    let images = backup.state.images_to_back_up();
    let mut wanted: Vec<_> =
        images.iter().filter_map(|image| Some((image.name.as_str(), image.digest?))).collect();
    send_stored(project, backup, &mut wanted).await?;
    if backup.images.is_none() || wanted.len() < images.len() {
        if let Err(failure) = send_local(project).await {
            project.out.say(format!("warning: {}", failure.in_one_line()));
        }
        // The folder may have other images under the same names.
        send_stored(project, backup, &mut wanted).await?;
    }
    Ok(())
}

/// Removes from `wanted` what the bucket cannot give.
async fn send_stored(
    project: &mut Project,
    backup: &RestoreSource,
    wanted: &mut Vec<(&str, Digest)>,
) -> Result<(), Failure> {
    let Some(stored) = &backup.images else { return Ok(()) };
    let out = project.out;
    let client = project.cluster_client()?;
    let there = client.status(false).await.map_err(|e| e.failure(CANNOT))?.images;
    let mut there: BTreeMap<String, String> =
        there.into_iter().map(|image| (image.name, image.digest)).collect();
    for (name, digest) in std::mem::take(wanted) {
        if there.get(name) != Some(&digest.to_string()) {
            if let Err(failure) = stored.clone().push(client, out, name, digest).await {
                out.say(format!("warning: {}", failure.in_one_line()));
                continue;
            }
            out.say(format!("sent {} from the bucket", plain(name)));
            there.insert(name.into(), digest.to_string());
        }
        wanted.push((name, digest));
    }
    Ok(())
}

/// Sends the images and files that cluster.js takes from this folder. Does not send cluster.js
/// itself: the cluster keeps the script from the backup.
async fn send_local(project: &mut Project) -> Result<(), Failure> {
    if !Modules::are_there(&project.context) {
        return Ok(());
    }
    let own = modules::project(&project.context)?;
    let mut modules = Modules::collect(&project.context)?;
    load::send_local(project, &own, &mut modules).await.map(drop)
}
