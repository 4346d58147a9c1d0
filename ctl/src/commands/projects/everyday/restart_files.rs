//! Lets `disco restart` send the mounted files that the user has edited in the project folder.
//!
//! For a bind mount like `./conf`, a service gets an uploaded copy, which only a deploy updates. So
//! the restart deploys a version that is limited to the affected services. If the plan for that
//! version shows any change besides the edited files, nothing is deployed, and the restart warns.

use super::restart_configs::{self, UnsentSecrets, secret_at};
use crate::{
    cluster::rollout,
    commands::{
        projects::apply::{Planner, Settled},
        services::changed_uploads::ChangedUploads,
        session::ClusterSession,
    },
    folder::modules::Draft,
    review::{Caller, Command, Intent, Line, Plan},
    terminal::{message::Failure, names::shown, out::Out},
};
use disco_compose::{Stack, is_compose};
use disco_model::{
    base::codec,
    projects::{
        plan_line::PlannedChange,
        project::ProjectName,
        scope::{MODULE, VersionScope},
    },
    services::service::ServiceSpec,
    volumes::local_files::is_image_name,
};
use proto::v1::{self, project_read::Query, read_reply};
use std::collections::BTreeSet;

/// Edits of mounted files that `disco restart` may send, with the plan that deploys them.
pub struct Edits {
    approved_plan: Settled,
    services: Vec<ChangedUploads>,
}

/// Edits that the leader has accepted, so that their services are restarting.
pub struct SentEdits {
    /// The log index of the version.
    pub index: u64,
    pub services: Vec<ChangedUploads>,
}

impl Edits {
    /// Finds the mounted files that differ between this folder and the services in `status`, and
    /// plans a deployment that sends them with a restart. Warns about each service whose files
    /// cannot be sent safely. Returns `None` if there is nothing to send.
    ///
    /// `waits` means that the command waits for the restart. Without that, files in volumes are not
    /// sent, because the command could not report a conflict with what the service has written
    /// there. `unsent_secrets` gets the edited secret files that stay on this machine.
    pub async fn plan(
        session: &mut ClusterSession,
        status: &v1::Status,
        waits: bool,
        unsent_secrets: &mut UnsentSecrets,
    ) -> Option<Edits> {
        let mut changed = Vec::new();

        // Compare the bind mounts with their uploaded copies. The cluster stores uploads among its
        // images, under special names that `is_image_name` recognizes.
        let has_uploads = status.images.iter().any(|image| is_image_name(&image.name));
        if has_uploads {
            for service in &status.services {
                changed.extend(ChangedUploads::find(session, &service.name).await);
            }
        }
        // Also compare the files that the Compose file mounts through `configs` and `secrets`.
        Box::pin(restart_configs::add_changed(session, status, &mut changed)).await;
        if session.context.remote_cluster().is_some() {
            *unsent_secrets = UnsentSecrets::take_from(&mut changed);
        }

        // Set aside the services whose files cannot be sent safely.
        let (services, unsendable): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|service| may_send(service, waits));
        warn_of_unsent(session.out, &unsendable);
        if services.is_empty() {
            return None;
        }

        let approved_plan = match draft_for(session, status, &services).await {
            Some(mut draft) => {
                unsent_secrets.remove_from(&mut draft);
                plan_if_only_edits(session, draft, &services).await
            }
            None => None,
        };
        let Some(approved_plan) = approved_plan else {
            warn_of_unsent(session.out, &services);
            return None;
        };
        Some(Edits { approved_plan, services })
    }

    /// Sends the edits as a new version, which restarts their services, and waits until the leader
    /// has loaded it. If somebody has changed the project since the plan, only warns and returns
    /// `None`.
    pub async fn send(self, session: &mut ClusterSession) -> Result<Option<SentEdits>, Failure> {
        let Edits { approved_plan: settled, services } = self;
        let sent = match settled.send(session).await {
            Err(failure) if failure.is_stale_plan() => {
                warn_of_unsent(session.out, &services);
                return Ok(None);
            }
            sent => sent?,
        };

        let index = sent.index.unwrap_or_default();
        rollout::until_loaded(&mut session.client, &sent.planner().project, index).await?;
        Ok(Some(SentEdits { index, services }))
    }
}

fn warn_of_unsent(out: Out, services: &[ChangedUploads]) {
    for changed in services {
        out.say(format!(
            "warning: the files that {} mounts differ from those in this folder; `disco up` sends them",
            shown(&changed.service)
        ));
    }
}

/// Returns whether `disco restart` may send the changed files of this service. All differences must
/// be edits that were made in this folder, and sending them must cause nothing but a restart.
///
/// `waits` means that the command waits for the restart.
fn may_send(changed: &ChangedUploads, waits: bool) -> bool {
    // Sending files deploys the service, which would also run its migration command (for example, a
    // database schema update). Jobs that run on a schedule are left to `disco up` as well.
    let has_migration = changed.deployed.migration_command.is_some();
    if has_migration || changed.deployed.schedule.is_some() {
        return false;
    }

    // Changed `configs` and `secrets` must be this folder's own edits.
    let configs_and_secrets = &changed.files;
    if !configs_and_secrets.iter().all(|file| file.is_own_edit) {
        return false;
    }

    // Sending files into a volume is risky, because the service may have changed the same files.
    // The cluster reports such a conflict, but the command sees the report only if it waits.
    let are_volumes_protected = waits;
    are_bind_mounts_safe_to_send(changed, are_volumes_protected)
}

/// Returns whether each changed bind mount of the service was edited in this folder, and can be
/// sent without losing what the service has written to its copy.
fn are_bind_mounts_safe_to_send(changed: &ChangedUploads, are_volumes_protected: bool) -> bool {
    changed.uploads.iter().all(|upload| {
        let cannot_lose_data = match &upload.deployed.volume {
            Some(_) => are_volumes_protected,
            // The rules of a restart exist only for volumes, not for a file that replicas share.
            None => upload.is_read_only,
        };
        upload.was_deployed_from_here && upload.is_edited_since_last_apply && cannot_lose_data
    })
}

/// Prepares a new version of the project that updates only `services`, and keeps their images and
/// containers. Returns `None` if the folder cannot be read, or if deploying that version would have
/// side effects that a plan does not show.
async fn draft_for(
    session: &mut ClusterSession,
    status: &v1::Status,
    services: &[ChangedUploads],
) -> Option<Draft> {
    // Give up if an edit would go into a volume that another service uses too.
    if edits_volume_of_other_service(status, services) {
        return None;
    }

    let project = session.project().ok()?;
    let mut draft = session.draft().await.ok()?;
    let names = Vec::from_iter(
        services.iter().map(|changed| project.short_name(&changed.service).into_owned()),
    );

    // Updating a job that another service waits for would run that job again.
    if includes_awaited_job(&draft, &names) {
        return None;
    }

    // A version covers the whole project. It includes cluster.js with its imports, and the Compose
    // `labels` of every service. A restart must not deploy edits to those. So give up if a script
    // has changed, and reuse the deployed labels.
    let deployed_files = deployed_project_files(session, status, &project).await?;
    let mut scripts = draft.modules.texts.iter().filter(|(name, _)| !is_compose(name));
    if scripts.any(|(name, text)| deployed_files.modules.get(name) != Some(text)) {
        return None;
    }
    reuse_deployed_labels(&mut draft, &deployed_files);

    limit_to_restart(&mut draft, names);
    Some(draft)
}

/// Returns whether one of the services `names` is a job whose completion another service waits for.
/// Updating such a job would run it again.
fn includes_awaited_job(draft: &Draft, names: &[String]) -> bool {
    let mut awaited_jobs = draft.modules.needs.values().flat_map(|needs| &needs.jobs);
    awaited_jobs.any(|job| names.contains(job))
}

/// Fetches the scripts and Compose files of the project's deployed version. Returns `None` if there
/// is no such version, or if the request fails.
async fn deployed_project_files(
    session: &mut ClusterSession,
    status: &v1::Status,
    project: &ProjectName,
) -> Option<v1::VersionFiles> {
    let version_number = rollout::script_of(status, project).number?;
    let allow_stale = false;
    match session.client.look_up(allow_stale, project, Query::VersionFiles(version_number)).await {
        Ok(read_reply::Result::VersionFiles(files)) => Some(files),
        _ => None,
    }
}

/// Gives `draft` the deployed version's service descriptions, which are the labels and other
/// details that Docker's API reports. A version stores them in a generated file beside its scripts.
fn reuse_deployed_labels(draft: &mut Draft, deployed_files: &v1::VersionFiles) {
    let generated_file = deployed_files.modules.get(MODULE).map_or("", String::as_str);
    draft.scope.descriptions = VersionScope::parse(generated_file).descriptions;
    // The deployed values of their secrets stay too.
    for name in draft.modules.stacks.iter().flat_map(Stack::common_secrets) {
        draft.modules.secrets.remove(&name);
    }
}

/// Limits `draft` to the services in `names`, and makes them keep their images and containers.
fn limit_to_restart(draft: &mut Draft, names: Vec<String>) {
    let with_dependencies = false;
    draft.choose(names, with_dependencies);

    // Leaving out the dependencies also turns off waiting for them, but a restart must still wait.
    draft.scope.ignores_order = false;
    draft.scope.keeps_images = true;
    draft.scope.keeps_containers = true;
}

/// Returns whether an edit would go into a volume that is also mounted by a service outside of
/// `services`, which the restart does not deploy.
fn edits_volume_of_other_service(status: &v1::Status, services: &[ChangedUploads]) -> bool {
    let uploads = services.iter().flat_map(|changed| &changed.uploads);
    let names = Vec::from_iter(uploads.filter_map(|upload| upload.deployed.volume.as_ref()));
    let volumes = status.volumes.iter().filter(|volume| names.contains(&&volume.name));
    let mut users = volumes.flat_map(|volume| &volume.used_by);
    users.any(|user| services.iter().all(|changed| changed.service != *user))
}

/// Returns the draft's plan if it needs no question, and changes only the services' edited files.
async fn plan_if_only_edits(
    session: &mut ClusterSession,
    draft: Draft,
    services: &[ChangedUploads],
) -> Option<Settled> {
    let intent = Intent { is_step: true, ..Intent::new(Command::Up, Caller::Script) };
    let planner = Planner::new(session, draft, intent).await.ok()?;
    let project = planner.project.clone();
    let settled = Box::pin(planner.settle_unasked(session)).await.ok()??;
    changes_only_edits(settled.plan(), &project, services).then_some(settled)
}

/// Returns whether the plan restarts every one of `services`, and changes nothing but the contents
/// of their edited files. Anything more must be left to `disco up`.
fn changes_only_edits(plan: &Plan, project: &ProjectName, services: &[ChangedUploads]) -> bool {
    let find_service =
        |name: &str| services.iter().find(|candidate| candidate.service == project.full_name(name));
    let planned_spec = |changed: &ChangedUploads| {
        // The plan includes the new spec of each service that was chosen for this deploy.
        let encoded_specs = &plan.reply.chosen;
        codec::decode::<ServiceSpec>(encoded_specs.get(&changed.service)?).ok()
    };

    // Each service's spec may differ only in file contents. Some mounted files, such as Compose's
    // `secrets`, are stored as secrets of the project rather than in the spec. Collect the names of
    // the edited ones, because the plan will list them as changed secrets.
    let mut edited_secrets = BTreeSet::new();
    for changed in services {
        let Some(planned) = planned_spec(changed) else { return false };
        if !planned.differs_only_in_file_contents(&changed.deployed) {
            return false;
        }
        let secrets = changed.files.iter().filter_map(|file| secret_at(&planned, &file.target));
        edited_secrets.extend(secrets.map(str::to_owned));
    }

    // Each line of the plan must be explained by one of these edits.
    let mut restarted = BTreeSet::new();
    for Line { change, .. } in &plan.lines {
        let is_edit = match change {
            Some(PlannedChange::ServiceChanged { service, options, .. }) => {
                let Some(changed) = find_service(service) else { return false };
                restarted.insert(service.clone());
                options.iter().all(|option| is_expected_change(option, changed))
            }
            Some(PlannedChange::SecretsChanged {
                added,
                changed: updated,
                removed,
                restarts,
                ..
            }) => {
                restarted.extend(restarts.iter().cloned());
                removed.is_empty()
                    && added.iter().chain(updated).all(|name| edited_secrets.contains(name))
                    && restarts.iter().all(|service| find_service(service).is_some())
            }
            _ => false,
        };
        if !is_edit {
            return false;
        }
    }
    restarted.len() == services.len()
}

/// Returns whether a restart with these `edits` explains why a plan lists the service's `option` as
/// changed.
fn is_expected_change(option: &str, edits: &ChangedUploads) -> bool {
    // A config or secret is listed with its path in the container, like `files./etc/app.conf`.
    if let Some(target) = option.strip_prefix("files.") {
        return edits.files.iter().any(|file| file.target == target);
    }

    // New contents of an uploaded path are listed as `volumes`. `stopped` means that a stopped
    // service starts again, which a restart does anyway.
    option == "volumes" || option == "stopped"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::services::changed_uploads::{ChangedFile, ChangedUpload};
    use disco_model::services::container::LocalFiles;

    /// This folder's edit of a read-only mount, after `change`.
    fn edit(change: impl FnOnce(&mut ServiceSpec, &mut ChangedUpload)) -> ChangedUploads {
        let deployed = LocalFiles {
            path: "./conf".into(),
            packed: None,
            volume: None,
            fingerprint: None,
            location_in_volume: None,
            overwrite: None,
        };
        let mut upload = ChangedUpload {
            deployed,
            is_read_only: true,
            was_deployed_from_here: true,
            is_edited_since_last_apply: true,
        };
        let mut spec = ServiceSpec::default();
        change(&mut spec, &mut upload);
        ChangedUploads {
            service: "web".into(),
            deployed: spec,
            uploads: vec![upload],
            files: Vec::new(),
        }
    }

    #[test]
    fn only_own_edits_that_start_no_migration_and_can_be_checked_are_sent() {
        let in_volume = |_: &mut ServiceSpec, upload: &mut ChangedUpload| {
            upload.is_read_only = false;
            upload.deployed.volume = Some("conf".into());
        };

        let config = |is_own_edit| {
            let file = ChangedFile {
                source: "conf".into(),
                target: "/conf".into(),
                is_own_edit,
                is_secret: false,
            };
            ChangedUploads { files: vec![file], ..edit(|_, _| {}) }
        };

        // Whether the edit is sent with a wait, and with `--no-wait`.
        for (case, changed, expected) in [
            ("an ordinary edit", edit(|_, _| {}), [true; 2]),
            (
                "a colleague's files",
                edit(|_, upload| upload.was_deployed_from_here = false),
                [false; 2],
            ),
            ("a rollback", edit(|_, upload| upload.is_edited_since_last_apply = false), [false; 2]),
            (
                "a migration",
                edit(|spec, _| spec.migration_command = Some(vec!["up".into()])),
                [false; 2],
            ),
            ("a writable copy", edit(|_, upload| upload.is_read_only = false), [false; 2]),
            ("a volume", edit(in_volume), [true, false]),
            ("a config", config(true), [true; 2]),
            ("a colleague's config", config(false), [false; 2]),
        ] {
            let sent = [true, false].map(|waits| may_send(&changed, waits));
            assert_eq!(sent, expected, "{case}");
        }
    }
}
