//! Lets `disco restart` send the mounted files that this folder has edited, and nothing else.
//!
//! The files travel in a version that concerns only their services, and that keeps the containers.
//! If that version would change anything more, it is not sent, and the restart only warns.

use crate::{
    cluster::rollout::{self, scope},
    commands::{
        projects::apply::{Planner, Settled},
        services::changed_uploads::ChangedUploads,
        session::ClusterSession,
    },
    folder::modules::Draft,
    review::{Caller, Command, Intent, Plan},
    terminal::{
        message::{Failure, FailureContext as _},
        names::shown,
        out::Out,
        text::plain,
    },
};
use disco_compose::is_compose;
use disco_core::logic::kinds;
use disco_model::{
    base::codec,
    projects::{
        plan_line::PlannedChange,
        project::ProjectName,
        scope::{MODULE, VersionScope},
    },
    services::service::ServiceSpec,
    volumes::local_files::{LocalPathContent, is_image_name},
};
use proto::v1::{self, project_read::Query, read_reply};

/// Edits that a restart may send.
pub struct Edits {
    settled: Settled,
    services: Vec<ChangedUploads>,
}

/// Edits that the leader has accepted, so that their services are restarting.
pub struct SentEdits {
    /// The log index of the version.
    pub index: u64,
    draft: Draft,
    services: Vec<ChangedUploads>,
}

impl Edits {
    /// Plans the edits for the services in `status`, and warns of each service whose differing
    /// files will not be sent. `waits`: the command waits for the restart.
    pub async fn plan(
        session: &mut ClusterSession,
        status: &v1::Status,
        waits: bool,
    ) -> Option<Edits> {
        if !status.images.iter().any(|image| is_image_name(&image.name)) {
            return None;
        }
        let mut changed = Vec::new();
        for service in &status.services {
            changed.extend(ChangedUploads::find(session, &service.name).await);
        }

        let (services, others): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|service| may_send(service, waits));
        warn_of_unsent(session.out, &others);
        if services.is_empty() {
            return None;
        }

        let settled = match draft_for(session, status, &services).await {
            Some(draft) => settle(session, draft, &services).await,
            None => None,
        };
        if settled.is_none() {
            warn_of_unsent(session.out, &services);
        }
        Some(Edits { settled: settled?, services })
    }

    /// Sends the edits. Returns `None` if somebody has changed the project since the plan.
    pub async fn send(self, session: &mut ClusterSession) -> Result<Option<SentEdits>, Failure> {
        let Edits { settled, services } = self;
        let sent = match settled.send(session).await {
            Err(failure) if failure.is_stale_plan() => {
                warn_of_unsent(session.out, &services);
                return Ok(None);
            }
            sent => sent?,
        };

        let index = sent.index.unwrap_or_default();
        rollout::until_loaded(&mut session.client, &sent.planner().project, index).await?;
        Ok(Some(SentEdits { index, draft: sent.planner().draft.clone(), services }))
    }
}

impl SentEdits {
    /// Reverts the edits that would replace files written by a service, and reports which edits
    /// were delivered. Only the node can detect such a conflict, and only when the task starts.
    pub async fn finish(mut self, session: &mut ClusterSession) -> Result<(), Failure> {
        let status = session.client.status(false).await.context("cannot list the services")?;

        let mut withdrawn = Vec::new();
        for mut changed in self.services {
            let service = scope::find(&status, &changed.service);
            let held = service.map_or(&[][..], |service| &service.held_files);
            let uploads = Vec::from_iter(changed.uploads.extract_if(.., |upload| {
                held.iter().any(|held| held.path == upload.deployed.written_path())
            }));
            if !changed.uploads.is_empty() {
                let name = shown(&changed.service);
                session.out.say(plain(&format!("{name} gets your edits of {}", changed.paths())));
            }
            if !uploads.is_empty() {
                withdrawn.push(ChangedUploads { uploads, ..changed });
            }
        }
        if withdrawn.is_empty() {
            return Ok(());
        }

        // Held files would stay a problem in the status, so declare the earlier content again.
        warn_of_unsent(session.out, &withdrawn);
        let list = &mut self.draft.files;
        for earlier in withdrawn.iter().flat_map(|it| &it.uploads).map(|it| &it.deployed) {
            let path = earlier.written_path();
            if let (Some(packed), Some(fingerprint)) = (earlier.packed, earlier.fingerprint) {
                let content = match list.found.get(path) {
                    Some(LocalPathContent::File(_)) => LocalPathContent::File(packed),
                    _ => LocalPathContent::Folder(Some(packed)),
                };
                list.found.insert(path.into(), content);
                list.fingerprints.insert(path.into(), fingerprint);
            }
        }
        self.draft.modules.known = session.modules().await?.known;

        let Some(settled) = settle(session, self.draft, &withdrawn).await else { return Ok(()) };
        settled.send(session).await?.wait(session, &mut Default::default()).await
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

/// Whether all differences are this folder's own edits, and a restart is all that they cause.
fn may_send(changed: &ChangedUploads, waits: bool) -> bool {
    let runs_job = changed.deployed.before.is_some() || changed.deployed.schedule.is_some();
    !runs_job
        && changed.uploads.iter().all(|upload| {
            // The node reports a conflict in a volume, which takes a wait. Nobody checks the
            // writable copy that each of several replicas has.
            let is_safe =
                if upload.deployed.volume.is_some() { waits } else { upload.is_read_only };
            upload.is_own && upload.is_edited && is_safe
        })
}

/// Returns the folder's draft for only these services, unless it has effects that no plan shows.
async fn draft_for(
    session: &mut ClusterSession,
    status: &v1::Status,
    services: &[ChangedUploads],
) -> Option<Draft> {
    // An earlier release would replace the containers, and lose their own files.
    if status.kinds_allowed < kinds::RESTARTS_WITH_FILES || reaches_others(status, services) {
        return None;
    }

    let project = session.project().ok()?;
    let mut draft = session.draft().await.ok()?;
    let names =
        Vec::from_iter(services.iter().map(|it| project.short_name(&it.service).into_owned()));
    let mut awaited_jobs = draft.modules.needs.values().flat_map(|needs| &needs.jobs);
    if awaited_jobs.any(|job| names.contains(job)) {
        return None;
    }

    // Each version replaces the hooks of cluster.js, and the labels of all services.
    let query = Query::VersionFiles(rollout::script_of(status, &project).number?);
    let reply = session.client.look_up(false, &project, query).await;
    let Ok(read_reply::Result::VersionFiles(stored)) = reply else { return None };
    let mut scripts = draft.modules.texts.iter().filter(|(name, _)| !is_compose(name));
    if scripts.any(|(name, text)| stored.modules.get(name) != Some(text)) {
        return None;
    }
    let stored_scope = VersionScope::parse(stored.modules.get(MODULE).map_or("", String::as_str));
    draft.scope.descriptions = stored_scope.descriptions;

    draft.choose(names, false);
    draft.scope.ignores_order = false;
    draft.scope.keeps_images = true;
    draft.scope.keeps_containers = true;
    Some(draft)
}

/// Whether an edit would go into a volume that is also used by a service which keeps its version.
fn reaches_others(status: &v1::Status, services: &[ChangedUploads]) -> bool {
    let uploads = services.iter().flat_map(|changed| &changed.uploads);
    let names = Vec::from_iter(uploads.filter_map(|upload| upload.deployed.volume.as_ref()));
    let volumes = status.volumes.iter().filter(|volume| names.contains(&&volume.name));
    let mut users = volumes.flat_map(|volume| &volume.used_by);
    users.any(|user| services.iter().all(|changed| changed.service != *user))
}

/// Returns the draft's plan if it needs no question, and changes only the services' uploads.
async fn settle(
    session: &mut ClusterSession,
    draft: Draft,
    services: &[ChangedUploads],
) -> Option<Settled> {
    let intent = Intent { is_step: true, ..Intent::new(Command::Up, Caller::Script) };
    let planner = Planner::new(session, draft, intent).await.ok()?;
    let project = planner.project.clone();
    let settled = Box::pin(planner.settle_unasked(session)).await.ok()??;
    changes_only_uploads(settled.plan(), &project, services).then_some(settled)
}

fn changes_only_uploads(plan: &Plan, project: &ProjectName, services: &[ChangedUploads]) -> bool {
    let is_upload = |change: &PlannedChange| {
        let PlannedChange::ServiceChanged { service, options, .. } = change else { return false };
        let name = project.full_name(service);
        let Some(changed) = services.iter().find(|it| it.service == name) else { return false };
        let next =
            plan.reply.chosen.get(&name).and_then(|it| codec::decode::<ServiceSpec>(it).ok());

        options.iter().all(|option| option == "volumes" || option == "stopped")
            && next.is_some_and(|next| next.differs_only_in_uploads(&changed.deployed))
    };
    plan.lines.len() == services.len()
        && plan.lines.iter().all(|line| line.change.as_ref().is_some_and(is_upload))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::services::changed_uploads::ChangedUpload;
    use disco_model::services::container::LocalFiles;

    /// This folder's edit of a read-only mount, after `change`.
    fn edit(change: impl FnOnce(&mut ServiceSpec, &mut ChangedUpload)) -> ChangedUploads {
        let deployed = LocalFiles {
            path: "./conf".into(),
            packed: None,
            volume: None,
            fingerprint: None,
            part: None,
        };
        let mut upload =
            ChangedUpload { deployed, is_read_only: true, is_own: true, is_edited: true };
        let mut spec = ServiceSpec::default();
        change(&mut spec, &mut upload);
        ChangedUploads { service: "web".into(), deployed: spec, uploads: vec![upload] }
    }

    #[test]
    fn only_own_edits_that_start_no_migration_and_can_be_checked_are_sent() {
        let in_volume = |_: &mut ServiceSpec, upload: &mut ChangedUpload| {
            upload.is_read_only = false;
            upload.deployed.volume = Some("conf".into());
        };

        // Whether the edit is sent with a wait, and with `--no-wait`.
        for (case, changed, expected) in [
            ("an ordinary edit", edit(|_, _| {}), [true, true]),
            ("a colleague's files", edit(|_, upload| upload.is_own = false), [false, false]),
            ("a rollback", edit(|_, upload| upload.is_edited = false), [false, false]),
            ("a migration", edit(|spec, _| spec.before = Some(vec!["up".into()])), [false, false]),
            ("a writable copy", edit(|_, upload| upload.is_read_only = false), [false, false]),
            ("a volume", edit(in_volume), [true, false]),
        ] {
            assert_eq!([true, false].map(|waits| may_send(&changed, waits)), expected, "{case}");
        }
    }
}
