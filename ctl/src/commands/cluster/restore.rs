//! `disco restore DESTINATION`: creates a new cluster, as `disco bootstrap` does, and fills it from
//! backups. `DESTINATION` is a backup file, or a bucket or folder with backups.
//!
//! The services and secrets come from a snapshot of the old cluster's state. The volumes' data is
//! backed up separately, and may be newer than that snapshot.

use super::{
    bootstrap,
    restore_source::{self, Source, compose_folder::ComposeFolder},
    restoring::{self, CANNOT},
};
use crate::{
    args::{GlobalFlags, table::RestoreArgs},
    commands::{
        projects::{apply, fetch},
        session::ClusterSession,
    },
    folder::{context::Context, files::replace_file, modules::Modules},
    project::{
        Project,
        restore::{CHOSEN, CHOSEN_TIME, RestoreSource},
        take_over::ConsentFlags,
    },
    provider::site_of,
    review::{Caller, Consent, guards},
    script::hooks::Script,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        text::plain,
    },
};

use disco_model::{base::digest::Digest, projects::project::ProjectName};
use proto::Spawner;
use std::collections::BTreeMap;

/// Runs `disco restore` in the user's project folder, where the script client.js describes the new
/// cluster's machines.
///
/// Each step can be repeated, so running the same command again continues an interrupted restore.
/// It is also allowed after a restore has succeeded, and then restores only the data that is still
/// missing.
///
/// - `--endpoint` and `--region` default to `AWS_ENDPOINT_URL` and `AWS_REGION`. The new cluster
///   stores the user's access key only if the bucket refuses the one in the backup. On a server,
///   the user `disco` becomes the owner of a backup folder.
/// - The services come from the backup. `disco plan` shows what this folder's cluster.js would
///   change. Finished jobs do not run again, unless they use a volume or run on every node.
/// - A bind mount's folder counts as empty if it has only `lost+found`, `.gitkeep`, `.keep` or
///   `.gitignore`.
/// - If an older image would start on newer data, `disco restore` names the service and asks for
///   confirmation, unless you pass `--yes`.
/// - If a place holds several clusters, the command lists them. Choose one with `--cluster`, even
///   if your passphrase fits only that cluster.
/// - You can restore backups that you have moved, even from a bucket to a folder or the reverse. If
///   the kind of place is unchanged, new backups go to the new location only until the next apply,
///   so update the location in cluster.js.
/// - In a Compose folder without cluster.js, the restore writes that file and any missing Compose
///   files. If another project's folder has moved and lacks the data of a bind mount, its first
///   `disco up` requires confirmation on a terminal.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    args: &RestoreArgs,
) -> Result<Exit, Failure> {
    let context =
        if args.drill { restoring::drill::context(global)? } else { Context::new(global)? };
    // A plain Compose folder has no client.js. Its backup is restored into the single-node cluster
    // that all Compose folders on this machine share.
    let is_for_machine = context.uses_shared_node();
    if !is_for_machine {
        Script::must_be_there(&context)?;
    }

    let mut source = restore_source::find(&context, out, args).await?;
    let compose = is_for_machine
        .then(|| ComposeFolder::open(global, &context, &mut source.backup))
        .transpose();
    // Describe the backup even if it does not suit this folder, and report that error afterwards.
    source.describe(out);
    let compose = compose?;

    // For a Compose folder, continue in the folder of the shared cluster (`home`).
    let context = compose.as_ref().map_or(context, |compose| compose.home.clone());
    let mut project = Project::open(context, out, spawner, site_of)?;
    project.choose_drill(args.drill)?;
    if let Err(failure) = confirm(&project, &source, compose.as_ref(), args.yes).await {
        project.leave_no_trace();
        return Err(failure);
    }
    if let Some(compose) = &compose {
        compose.claim()?;
    }

    // Create the new cluster by running client.js.
    let clusters = source.backup.clusters();
    project.consent = ConsentFlags { yes: args.yes, take_over: None };
    project.backup = Some(source.backup);
    project.places = source.places;
    let mut project = bootstrap::run_scripts(project, false).await?;
    // Make sure that the backup is sent: `scale()` sends it, but client.js may not have called
    // `scale()`.
    project.send_backup(1).await?;
    let backup = project.restored.take().expect("`send_backup` has succeeded");
    if let Some(time) = &source.chosen_time {
        std::fs::create_dir_all(project.context.file(CHOSEN))
            .and_then(|()| replace_file(&project.context.file(CHOSEN_TIME), time.as_bytes(), 0o600))
            .context("cannot save the time of --at in .disco")?;
    }
    if let Some(compose) = compose {
        compose.announce_other_projects(out, &backup.state);
        compose.write_script(&project).await?;
    }

    // Sending the backup has given the nodes of that time access to the backup folders. Repeat that
    // step, because client.js may have installed nodes on more servers afterwards.
    project.grant_access_to_backup_folders(&clusters);
    send_images(&mut project, &backup).await?;

    // Recover the project's files if this folder has none.
    let context = &project.context;
    let has_script =
        backup.state.script_of(&ProjectName::FIRST).is_some_and(|it| it.deployed().is_some());
    if has_script && !is_for_machine && !args.drill && !Modules::are_there(context) {
        // Write only the missing files. A full `disco project fetch` would also bring back the old
        // hosts.js, which names the lost server.
        let mut session = ClusterSession::open(global, out, spawner)?;
        if let Err(failure) = fetch::write_missing(&mut session, &ProjectName::FIRST, context).await
        {
            out.say(format!("warning: {}", failure.in_one_line()));
        }
    }

    let chosen = project.context.file(CHOSEN);
    let exit = restoring::finish(project, &backup.state, source.data_until_ms).await?;

    // Forget the chosen backup, so that a later restore in this folder starts afresh.
    let _ = std::fs::remove_dir_all(chosen);
    Ok(exit)
}

/// Checks that a restore is allowed in this project folder, and asks the user to accept its risks.
///
/// `compose` is set for a plain Docker Compose folder, which has no client.js to describe machines.
/// The backup is then restored onto this machine.
async fn confirm(
    project: &Project,
    source: &Source,
    compose: Option<&ComposeFolder>,
    yes: bool,
) -> Result<(), Failure> {
    // A restore creates a new cluster, so refuse if the folder has one already. The exception is a
    // cluster that an earlier restore has created.
    if let Err(failure) = project.check_may_restore() {
        return Err(match compose {
            Some(folder) => folder.node_exists_error(),
            None => failure,
        });
    }
    if project.is_restored() {
        project.out.say(
            "this cluster is restored already, so only missing data is restored now; `disco volume \
             restore` resets a volume to its backup",
        );
    }

    // `guards::restore` turns the risks into warnings, which are shown with the question.
    let (concerns, question) = if project.drill.is_some() {
        // A drill is an isolated trial restore, which endangers neither real data nor DNS.
        let changes_dns = false;
        (guards::restore(&[], changes_dns), restoring::drill::question(project))
    } else {
        // Volumes may have been backed up after an image update that the cluster backup lacks. The
        // older image could damage that data.
        let services_with_newer_data =
            Vec::from_iter(source.services_with_newer_data.iter().cloned());
        // The new cluster may point the public DNS records away from the old one at once.
        let changes_dns = source.backup.state.sets_dns();
        let machines = if compose.is_some() {
            "this machine"
        } else {
            "the machines that client.js describes"
        };
        let question = format!(
            "If the old cluster still runs, its services will run twice. Restore it on {machines}?"
        );
        (guards::restore(&services_with_newer_data, changes_dns), question)
    };

    if Consent::new(Caller::detect(yes), project.out).confirm_plan(concerns, &question).await? {
        Ok(())
    } else {
        Err(Failure::negative("nothing was changed"))
    }
}

/// Uploads the images and mounted files that were stored in the old cluster itself rather than in a
/// registry. They come from the backups if possible, and otherwise from this folder.
async fn send_images(project: &mut Project, backup: &RestoreSource) -> Result<(), Failure> {
    // The images that the old cluster had to back up are the ones that the new cluster needs.
    let needed = backup.state.images_to_back_up();
    let mut restorable: Vec<_> =
        needed.iter().filter_map(|image| Some((image.name.as_str(), image.digest?))).collect();
    // This call also removes from `restorable` the images that it could not restore.
    upload_images_from_backups(project, backup, &mut restorable).await?;

    // A drill (a trial restore) must prove that the backups suffice by themselves.
    let has_image_backups = backup.images.is_some();
    let has_restored_all = has_image_backups && restorable.len() >= needed.len();
    if has_restored_all || project.drill.is_some() {
        return Ok(());
    }

    // Some images are still missing. Try to supply them by uploading all images and files that this
    // folder's cluster.js refers to.
    let has_cluster_js = Modules::are_there(&project.context);
    if has_cluster_js && let Err(failure) = apply::bootstrap::send_local(project).await {
        project.out.say(format!("warning: {}", failure.in_one_line()));
    }
    // That may have overwritten restored images with other versions, so put the backups' versions
    // back.
    upload_images_from_backups(project, backup, &mut restorable).await
}

/// Uploads the `images` from the backup locations, unless the cluster already has them with the
/// same digest. Warns about each upload that fails, and removes that image from the list. Does
/// nothing if the restore has no stored images.
async fn upload_images_from_backups(
    project: &mut Project,
    backup: &RestoreSource,
    images: &mut Vec<(&str, Digest)>,
) -> Result<(), Failure> {
    let Some(stored) = &backup.images else { return Ok(()) };
    let out = project.out;
    let client = project.cluster_client()?;
    let in_cluster = client.status(false).await.context(CANNOT)?.images;
    let mut in_cluster: BTreeMap<String, String> =
        in_cluster.into_iter().map(|image| (image.name, image.digest)).collect();
    for (name, digest) in std::mem::take(images) {
        if in_cluster.get(name) != Some(&digest.to_string()) {
            if let Err(failure) = stored.clone().push(client, out, name, digest).await {
                out.say(format!("warning: {}", failure.in_one_line()));
                continue;
            }
            out.say(format!("sent {} from the backups", plain(name)));
            in_cluster.insert(name.into(), digest.to_string());
        }
        images.push((name, digest));
    }
    Ok(())
}
