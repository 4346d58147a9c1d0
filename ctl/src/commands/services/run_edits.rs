//! Asks before `disco run` changes a folder that it shares with deployed services.
//!
//! A writable folder like `./site` is one volume, for the service and for the run. So the run can
//! have the user's edits only if the live services get them too. Running without them is no way out,
//! because a migration would then run with old code.

use super::changed_uploads::deployed_spec;
use crate::{
    commands::{
        projects::apply::{Planner, WaitOptions},
        session::ClusterSession,
    },
    folder::modules::Draft,
    review::{Command, Consent, Intent, Plan, guards},
    terminal::{message::Failure, names::shown, text::plain},
};
use disco_model::{
    base::{codec, per_node},
    projects::plan_line::PlannedChange,
    services::{
        container::{LocalFiles, contains},
        service::{ServiceSpec, service_of_one_off},
    },
    volumes::{local_files::is_image_name, local_part::RestartLimit},
};
use proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// Specs by the full names of their services.
type Specs = BTreeMap<String, ServiceSpec>;

/// The undeployed edits in the folders that a run shares with deployed services.
#[derive(Default)]
pub struct SharedEdits {
    /// The edited folders and files, as declared.
    pub paths: BTreeSet<String>,
    /// The services that would see the edits.
    users: Vec<String>,
    /// Those of `users` that a deploy would give nothing but these edits.
    to_deploy: Vec<String>,
    /// Whether `to_deploy` brings all edits into their volumes. The run itself deploys the rest.
    pub is_covered_by_deploy: bool,
    /// Set if an earlier deploy has sent the edits, but the node holds them back.
    held: Option<v1::HeldFiles>,
}

/// Whether the cluster has both uploads and volumes in use. If not, no folder is shared.
pub fn may_share_folders(status: &v1::Status) -> bool {
    status.images.iter().any(|image| is_image_name(&image.name))
        && status.volumes.iter().any(|volume| !volume.used_by.is_empty())
}

impl SharedEdits {
    /// Plans the service `name` of `draft`, and finds the edits that its run would deploy. With
    /// `starts_dependencies`, that includes the folders of the dependencies that the run must add.
    ///
    /// # Errors
    /// The cluster would refuse one of these services.
    pub async fn find(
        session: &mut ClusterSession,
        status: &v1::Status,
        draft: &Draft,
        (name, starts_dependencies): (&str, bool),
        intent: Intent,
    ) -> Result<Option<SharedEdits>, Failure> {
        let mut planner = Planner::new(session, draft.clone(), intent).await?;
        planner.draft.choose([name.to_owned()], starts_dependencies);
        planner.draft.scope.adds_dependencies = starts_dependencies;
        planner.draft.scope.keeps_images = true;
        let uploads = planner.request_plan(session).await?.reply.local_files;
        if !may_share_folders(status) || !uploads.iter().any(|it| it.written) {
            return Ok(None);
        }

        // On a server, a dependency that exists stays as it is.
        let service = planner.project.full_name(name);
        let is_remote = session.context.remote_cluster().is_some();
        let mut started = planned_specs(&planner.with_files(session).await?);
        started.retain(|name, _| {
            *name == service || !is_remote || status.services.iter().all(|it| it.name != *name)
        });
        let mut own = Vec::from_iter(started.values().flat_map(shared_folders));
        own.retain(|files| files.fingerprint.is_some());

        // The cluster reports each service with the uploads that its volumes have.
        let mut deployed = Specs::new();
        for user in users_of_volumes(status, &own) {
            if planner.project.owns(user)
                && let Some(spec) = deployed_spec(session, user).await
            {
                deployed.insert(user.clone(), spec);
            }
        }
        if let Some(held) = own.iter().find_map(|files| withheld(status, &deployed, files)) {
            return Ok(Some(SharedEdits { held: Some(held.clone()), ..SharedEdits::default() }));
        }
        own.retain(|files| {
            overlapping(&deployed, files).next().is_some() && !has(&deployed, files)
        });
        if own.is_empty() {
            return Ok(None);
        }

        // Plan the services that share these folders. Their files may be broken, or lack them.
        let names = deployed.keys().map(|name| planner.project.short_name(name).into_owned());
        let mut planner = planner_of_edits(session, draft, Vec::from_iter(names), intent).await?;
        let plan = planner.with_files(session).await.unwrap_or_default();
        let planned = planned_specs(&plan);

        // A folder that only the run mounts is compared through the folders around or inside it.
        own.retain(|files| {
            let mut others = overlapping(&planned, files).peekable();
            others.peek().is_none() || others.any(|other| !has(&deployed, other))
        });
        if own.is_empty() {
            return Ok(None);
        }

        let is_edited = |files: &LocalFiles| own.iter().any(|edited| overlaps(edited, files));
        deployed.retain(|_, spec| shared_folders(spec).any(is_edited));
        let mut to_deploy = planned;
        to_deploy.retain(|name, new| {
            changes_only_services(&plan)
                && updates(&plan, &planner.project.short_name(name))
                && deployed.get(name).is_some_and(|old| has_only_edits(old, new, is_edited))
                && (new.schedule.is_some() || is_running(status, name))
        });
        Ok(Some(SharedEdits {
            paths: own.iter().map(|files| files.declared_path().to_owned()).collect(),
            users: deployed.into_keys().collect(),
            is_covered_by_deploy: own.iter().all(|files| has(&to_deploy, files)),
            to_deploy: to_deploy.into_keys().collect(),
            held: None,
        }))
    }

    /// Asks whether to deploy the edits, and updates the services that have no other change. The
    /// other services keep their tasks, and see the edits in the volume.
    ///
    /// # Errors
    /// The user declines, the deploy fails, or the node holds the edits back already.
    pub async fn deploy(
        &self,
        session: &mut ClusterSession,
        draft: &Draft,
        intent: Intent,
    ) -> Result<(), Failure> {
        if let Some(held) = &self.held {
            return Err(held_back(held));
        }
        let paths = plain(&Vec::from_iter(self.paths.iter().map(String::as_str)).join(", "));
        let users =
            Vec::from_iter(self.users.iter().map(|name| shown(name).to_string())).join(", ");
        session.client.end_read_group();
        if let Some(question) = guards::undeployed_files(&paths, &users, &intent)
            && !Consent::new(intent.caller, session.out).accepts(&question).await?
        {
            return Err(Failure::negative(format!(
                "nothing was run, because {paths} has undeployed edits"
            ))
            .hint("repeat the command with --yes to deploy them first, or undo them"));
        }
        if self.to_deploy.is_empty() {
            return Ok(());
        }

        let project = session.project()?;
        let names = self.to_deploy.iter().map(|name| project.short_name(name).into_owned());
        let names = Vec::from_iter(names);
        let mut options = WaitOptions { named: Some(names.clone()), ..Default::default() };
        let planner = planner_of_edits(session, draft, names, intent).await?;
        let mut sent = planner.settle(session).await?.send(session).await?;
        let out = session.out;
        sent.wait(session, &mut options).await.inspect_err(|_| {
            out.say(format!(
                "nothing was run; if the edits work only after this run, stop {users} first"
            ))
        })
    }

    /// Fails if the node has started the run without the edits, because they would replace files
    /// that a service has written. `status` shows the run's task as started.
    pub fn check_arrived(&self, status: &v1::Status, service: &str) -> Result<(), Failure> {
        let services = status.services.iter();
        let services = services.filter(|it| it.name == service || self.users.contains(&it.name));
        let mut held = services.flat_map(|service| &service.held_files);
        let Some(held) = held.find(|held| self.paths.contains(&held.path)) else { return Ok(()) };
        Err(held_back(held))
    }
}

/// Returns the report of a node that has not copied the deployed upload of `files` into its volume,
/// if `files` has that upload. A restart that has only left deleted files in place does not count.
fn withheld<'a>(
    status: &'a v1::Status,
    deployed: &Specs,
    files: &LocalFiles,
) -> Option<&'a v1::HeldFiles> {
    if !has(deployed, files) {
        return None;
    }
    let users = status.services.iter().filter(|service| deployed.contains_key(&service.name));
    users.flat_map(|service| service.held_files.iter().chain(&service.left_files)).find(|held| {
        held.path == files.declared_path() && held.restart_limit != RestartLimit::LeavesFiles.code()
    })
}

fn held_back(held: &v1::HeldFiles) -> Failure {
    Failure::negative(plain(&format!(
        "your changes in {} are held back because of {}, so the run would have the old files",
        held.path, held.files
    )))
    .hint(
        "undo them, or deploy them with `disco apply`; its `--overwrite` replaces files that a \
         service has changed",
    )
}

/// Prepares a `disco up` of the services `names` that gives them no newer image.
async fn planner_of_edits(
    session: &mut ClusterSession,
    draft: &Draft,
    names: Vec<String>,
    intent: Intent,
) -> Result<Planner, Failure> {
    let mut draft = draft.clone();
    let with_dependencies = false;
    draft.choose(names, with_dependencies);
    // The services must still wait for their dependencies, as they do now.
    draft.scope.ignores_order = false;
    draft.scope.keeps_images = true;
    let intent =
        Intent { is_step: true, skips_builds: true, ..Intent::new(Command::Up, intent.caller) };
    Planner::new(session, draft, intent).await
}

fn planned_specs(plan: &Plan) -> Specs {
    let chosen = plan.reply.chosen.iter();
    chosen.filter_map(|(name, bytes)| Some((name.clone(), codec::decode(bytes).ok()?))).collect()
}

/// Returns the deployed services that use a volume of these `folders`.
fn users_of_volumes<'a>(status: &'a v1::Status, folders: &[&LocalFiles]) -> BTreeSet<&'a String> {
    let is_of_folder = |volume: &&v1::Volume| {
        folders.iter().flat_map(|it| &it.volume).any(|name| per_node::covers(name, &volume.name))
    };
    let users = status.volumes.iter().filter(is_of_folder).flat_map(|volume| &volume.used_by);
    users.filter(|user| service_of_one_off(user).is_none()).collect()
}

fn shared_folders(spec: &ServiceSpec) -> impl Iterator<Item = &LocalFiles> {
    spec.local_files().filter(|files| files.location_in_volume.is_some())
}

fn overlaps(one: &LocalFiles, other: &LocalFiles) -> bool {
    one.volume == other.volume
        && (contains(&one.path, &other.path) || contains(&other.path, &one.path))
}

fn overlapping<'a>(
    specs: &'a Specs,
    files: &'a LocalFiles,
) -> impl Iterator<Item = &'a LocalFiles> {
    specs.values().flat_map(shared_folders).filter(|other| overlaps(files, other))
}

/// Whether one of `specs` mounts the folder of `files` with the same content.
fn has(specs: &Specs, files: &LocalFiles) -> bool {
    overlapping(specs, files).any(|other| other.path == files.path && other.has_same_upload(files))
}

/// Whether `new` differs from `old` only in the uploads that `is_edited` accepts.
fn has_only_edits(
    old: &ServiceSpec,
    new: &ServiceSpec,
    is_edited: impl Fn(&LocalFiles) -> bool,
) -> bool {
    new.differs_only_in_uploads(old)
        && old
            .local_files()
            .zip(new.local_files())
            .all(|(old, new)| is_edited(new) || old.has_same_upload(new))
}

/// Whether `plan` leaves the secrets, the keys and the cluster's options alone.
fn changes_only_services(plan: &Plan) -> bool {
    use PlannedChange::*;
    plan.reply.error.is_empty()
        && !plan.changes().any(|change| {
            matches!(
                change,
                SecretsChanged { .. } | ClusterChanged { .. } | KeyAdded { .. } | KeyChanged { .. }
            )
        })
}

/// Whether `plan` changes the service `name`. It does not if an update has failed with the edits.
fn updates(plan: &Plan, name: &str) -> bool {
    plan.changes()
        .any(|it| matches!(it, PlannedChange::ServiceChanged { service, .. } if service == name))
}

/// Whether the service has a process now. A deploy would start a stopped service, and repeat a job.
fn is_running(status: &v1::Status, name: &str) -> bool {
    let service = status.services.iter().find(|service| service.name == name && !service.stopped);
    service.is_some_and(|service| {
        service.tasks.iter().any(|task| task.wanted && task.state == "running")
    })
}
