//! Decides which upload a folder in a volume must have, such as `./site` if `web` and `worker` both
//! mount it.
//!
//! Each spec names the upload with which its service was deployed, so after `disco up web` the two
//! specs differ. The volume can hold only one of them. So the state stores the folder's *deploys*,
//! newest first, each with the services that it has reached. The newest one is *wanted*, and every
//! task's order names that upload, whatever its spec says.
//!
//! - A deploy, `disco service rollback` and a confirmed `disco run` add a deploy.
//! - Any other rollback takes its services out of the deploys that it reverts. A deploy without
//!   services is dropped, so the one before it is wanted again.
//! - A node passes over a deploy that none of its services runs there: after their updates have
//!   stopped, or on a device whose turn has not come.

use super::{local_files_mut, same_mount_in, uses};
use crate::logic::{
    levels,
    state::{State, services::declarations::VersionCause},
};
use disco_model::{
    base::{cow_arc::CowArc, ids::NodeId, limits::VERSIONS_KEPT, per_node},
    projects::project::ProjectName,
    services::{
        container::{Image, LocalFiles, contains},
        migration::service_of_migration_job,
        service::{ServiceSpec, service_of_one_off},
        service_record::{Rollout, ServiceRecord},
        task::TaskRecord,
    },
    volumes::{local_files::FileList, local_part::NewerUpload},
};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

/// The uploads by a volume's name as specs have it, and then by the path inside that volume. Unlike
/// the volume's record, the name outlasts a restore or a move, and covers all per-node volumes.
pub(crate) type WantedUploads = BTreeMap<String, BTreeMap<String, WantedUpload>>;

/// What has been deployed to one file or folder in a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct WantedUpload {
    /// Newest first.
    #[n(0)]
    deploys: Vec<DeployedUpload>,
    /// Rises with each deploy. Where two folders overlap, the one with the higher number counts.
    #[n(1)]
    number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct DeployedUpload {
    #[n(0)]
    files: LocalFiles,
    /// The services that were deployed with these files. They may have been removed since.
    #[n(1)]
    services: BTreeSet<String>,
}

/// What a declaration has done to the services of its project.
pub(in crate::logic::state) struct DeclaredUploads<'a> {
    /// The services that it has set, each with whether that began an update. Those that the user
    /// has selected come last.
    pub services: Vec<(String, bool)>,
    /// For a rollback: whether it covers the service with this name.
    pub rollback_covers: Option<&'a dyn Fn(&str) -> bool>,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records the uploads of a declaration whose specs have just been set. If a folder is to get
    /// other files although no spec has changed, restarts its services, because only a task's start
    /// copies files into a volume.
    pub(in crate::logic::state) fn record_declared_uploads(
        &mut self,
        project: &ProjectName,
        declared: &DeclaredUploads,
    ) {
        let has_folders = |(name, _): &(String, bool)| !self.shared_folders_of(name).is_empty();
        let before = self.volumes.as_ref().and_then(|volumes| volumes.uploads.clone());
        if !self.allows(levels::WANTED_UPLOADS)
            || (before.is_none() && !declared.services.iter().any(has_folders))
        {
            return;
        }

        let number = self.next_upload_number();
        if let Some(covers) = declared.rollback_covers {
            self.withdraw_uploads_of_removed(&|name| project.owns(name) && covers(name), number);
        }
        for (name, _) in &declared.services {
            match declared.rollback_covers {
                Some(_) => self.revert_uploads(name, number),
                None => self.deploy_uploads(name, number),
            }
        }
        self.forget_unused_uploads();

        // Find the services that have a folder's new files already, and so were not updated.
        let updated = declared.services.iter().filter(|(_, is_updated)| *is_updated);
        let updated = BTreeSet::from_iter(updated.map(|(name, _)| name.as_str()));
        let mut to_restart = Vec::new();
        for service in self.services_of(project).filter(|it| !updated.contains(it.name.as_str())) {
            let is_set = declared.services.iter().any(|(name, _)| *name == service.name);
            let needs_restart = |files: &LocalFiles| {
                let was_wanted = before
                    .as_ref()
                    .and_then(|before| newest_in(before, files))
                    .is_none_or(|old| old.files.has_same_upload(files));
                // A rollback may do no more than remove the service that has brought the files.
                let is_left_to_it = || {
                    declared.rollback_covers.is_some()
                        && !updated.iter().any(|name| self.has_mount(name, files))
                };
                !was_wanted && self.is_newest_upload(files) && (is_set || is_left_to_it())
            };
            if shared_folders(service.spec()).any(needs_restart) {
                to_restart.push(service.name.clone());
            }
        }
        for name in to_restart {
            self.replace_tasks(&name, "its mounted files have changed", VersionCause::Restart);
        }
    }

    /// Records that the service `name` has been rolled back on its own. The files that it had stay
    /// wanted if another service has been deployed with them.
    pub(in crate::logic::state) fn revert_uploads_of_service(&mut self, name: &str) {
        if self.allows(levels::WANTED_UPLOADS) {
            self.revert_uploads(name, self.next_upload_number());
        }
    }

    /// Makes the earlier files of the service `name` wanted for all services, after a user has
    /// rolled it back from the spec `previous`. Folders that this has not changed stay as they are.
    pub(in crate::logic::state) fn deploy_rolled_back_uploads(
        &mut self,
        name: &str,
        previous: &ServiceSpec,
    ) {
        if !self.allows(levels::WANTED_UPLOADS) {
            return;
        }
        let number = self.next_upload_number();
        for files in self.shared_folders_of(name) {
            if same_mount_in(previous, &files).is_some_and(|old| !old.has_same_upload(&files)) {
                self.deploy_upload(name, files, number);
            }
        }
    }

    /// Makes the uploads of the one-off service `run` the wanted ones, where they differ. Its task
    /// shares the volume with the live services, so `disco run` has asked the user about that.
    pub(in crate::logic::state) fn record_uploads_of_run(&mut self, run: &str) {
        if !self.allows(levels::WANTED_UPLOADS) {
            return;
        }
        let number = self.next_upload_number();
        for files in self.shared_folders_of(run) {
            let wanted = self.wanted_files(&files, None);
            if files.packed.is_some() && !wanted.is_some_and(|it| it.has_same_upload(&files)) {
                self.add_deploy(run, files, number);
            }
        }
    }

    /// Records the uploads of the services that 0.4.0 and earlier have deployed. If the specs of a
    /// folder's services differ, the upload of the latest project version is wanted.
    pub(in crate::logic::state) fn record_older_uploads(&mut self) {
        let mut found = Vec::new();
        for project in self.projects() {
            let versions = self.script_of(project).into_iter().flat_map(|script| &script.versions);
            let lists =
                Vec::from_iter(versions.map(|it| (it.version, FileList::from_modules(&it.files))));
            let deployed_at = |files: &LocalFiles| {
                let has_it = lists.iter().filter(|(_, list)| {
                    files.fingerprint.is_some()
                        && list.fingerprints.get(files.declared_path())
                            == files.fingerprint.as_ref()
                });
                has_it.map(|(version, _)| *version).max()
            };
            for service in self.services_of(project) {
                if service_of_one_off(&service.name).is_some() {
                    continue;
                }
                // An update that has not completed may return to the spec before it.
                let earlier =
                    if service.rollout == Rollout::Done { None } else { service.completed_spec() };
                for files in earlier.into_iter().chain([service.spec()]).flat_map(shared_folders) {
                    found.push((deployed_at(files), service.name.clone(), files.clone()));
                }
            }
        }

        found.sort_by_key(|(deployed_at, _, _)| *deployed_at);
        for (deployed_at, name, files) in found {
            self.deploy_upload(&name, files, deployed_at.unwrap_or(0));
        }
    }

    /// Returns the images of the uploads that may be wanted although no spec names them, because
    /// their services are gone.
    pub(in crate::logic::state) fn images_of_wanted_uploads(&self) -> impl Iterator<Item = Image> {
        let volumes = self.volumes.iter().flat_map(|volumes| volumes.uploads.iter().flatten());
        let folders =
            volumes.filter(|(name, _)| self.is_mounted(name)).flat_map(|(_, it)| it.values());
        folders.filter_map(|folder| {
            let is_left = |it: &&DeployedUpload| self.remaining_services(it).next().is_none();
            folder.deploys.iter().find(is_left)?.files.image()
        })
    }

    /// Whether it is for other services to report that the node holds back the upload at `path`.
    /// Only a deploy of the service `name` would clear its report, and it is not among those that
    /// have brought this upload.
    pub(super) fn is_upload_of_others(&self, name: &str, path: &str) -> bool {
        let folders = self.shared_folders_of(name);
        let newest = folders.iter().filter(|files| files.declared_path() == path);
        newest.filter_map(|files| self.folder_of(files)?.deploys.first()).any(|deploy| {
            let parent = service_of_one_off(name).unwrap_or(name);
            !deploy.services.contains(name)
                && !deploy.services.contains(parent)
                && self.remaining_services(deploy).next().is_some()
        })
    }

    /// Returns the upload that the folder of the mount `files` must have on `node`, or on every node
    /// whose turn has come. Returns `None` if none is recorded, so that the mount's own counts.
    pub(in crate::logic::state) fn wanted_files(
        &self,
        files: &LocalFiles,
        node: Option<NodeId>,
    ) -> Option<&LocalFiles> {
        let is_per_node = files.volume.as_deref().is_some_and(per_node::is_per_node);
        let node = if is_per_node { node } else { None };
        self.folder_of(files)?.deploys.iter().find_map(|deploy| {
            if self.remaining_services(deploy).next().is_none() {
                return Some(&deploy.files);
            }
            // Take a service's own mount, which has its consent to overwrite and its restart mark.
            let specs =
                self.remaining_services(deploy).filter_map(|it| self.spec_in_force(it, node));
            let mut mounts = specs.filter_map(|spec| same_mount_in(spec, &deploy.files));
            mounts.find(|mount| mount.has_same_upload(&deploy.files))
        })
    }

    /// Returns the spec that counts for the folders of `service`. That is the newest one, except
    /// after its update has stopped, and on a `node` that the update has yet to reach.
    fn spec_in_force<'a>(
        &self,
        service: &'a ServiceRecord,
        node: Option<NodeId>,
    ) -> Option<&'a ServiceSpec> {
        let is_stopped = matches!(service.rollout, Rollout::Stopped(_));
        if !is_stopped && node.is_none() {
            return Some(service.spec());
        }
        let of_tasks = match node {
            Some(node) => newest_version(self.tasks_on(service, node)),
            None => newest_version(self.tasks_of(&service.name)),
        };
        let version = match (of_tasks, node) {
            (Some(version), _) => version,
            (None, Some(node)) if !is_stopped => self.version_for(service, node)?,
            (None, _) => service.last_completed.unwrap_or(service.version),
        };
        service.specs.get(&version).map(CowArc::as_ref)
    }

    /// Returns those services of `deploy` that still exist, and still mount its folder.
    fn remaining_services<'a>(
        &'a self,
        deploy: &'a DeployedUpload,
    ) -> impl Iterator<Item = &'a ServiceRecord> {
        let names = deploy.services.iter().filter(|name| self.has_mount(name, &deploy.files));
        names.filter_map(|name| self.services.get(name))
    }

    fn has_mount(&self, service: &str, files: &LocalFiles) -> bool {
        let mount = self.services.get(service).and_then(|it| same_mount_in(it.spec(), files));
        mount.is_some_and(|mount| place_of(mount) == place_of(files))
    }

    pub(super) fn is_mounted(&self, volume: &str) -> bool {
        self.services.values().any(|service| uses(service.spec(), volume))
    }

    fn is_newest_upload(&self, files: &LocalFiles) -> bool {
        let newest = self.folder_of(files).and_then(|folder| folder.deploys.first());
        newest.is_some_and(|deploy| deploy.files.has_same_upload(files))
    }

    fn folder_of(&self, files: &LocalFiles) -> Option<&WantedUpload> {
        let (volume, subpath) = place_of(files)?;
        self.volumes.as_ref()?.uploads.as_ref()?.get(volume)?.get(subpath)
    }

    fn folder_of_mut(&mut self, files: &LocalFiles) -> Option<&mut WantedUpload> {
        let (volume, subpath) = place_of(files)?;
        let uploads = self.volumes.get_or_insert_default().uploads.get_or_insert_default();
        Some(uploads.entry(volume.into()).or_default().entry(subpath.into()).or_default())
    }

    fn shared_folders_of(&self, service: &str) -> Vec<LocalFiles> {
        let spec = self.services.get(service).map(ServiceRecord::spec);
        spec.into_iter().flat_map(shared_folders).cloned().collect()
    }

    fn next_upload_number(&self) -> u64 {
        let volumes = self.volumes.iter().flat_map(|volumes| volumes.uploads.iter().flatten());
        volumes.flat_map(|(_, it)| it.values()).map(|it| it.number).max().unwrap_or(0) + 1
    }

    /// Makes the uploads in the newest spec of `service` the wanted ones.
    fn deploy_uploads(&mut self, service: &str, number: u64) {
        for files in self.shared_folders_of(service) {
            self.deploy_upload(service, files, number);
        }
    }

    fn deploy_upload(&mut self, service: &str, files: LocalFiles, number: u64) {
        let Some(folder) = self.folder_of_mut(&files) else { return };
        match folder.deploys.first_mut() {
            Some(newest) if newest.files.has_same_upload(&files) => {
                newest.files = files;
                newest.services.insert(service.into());
                folder.number = number;
            }
            _ => self.add_deploy(service, files, number),
        }
    }

    /// Puts a deploy of `files` first. Of the old ones, as many stay as a rollback can go back, and
    /// also those that a service still has.
    fn add_deploy(&mut self, service: &str, files: LocalFiles, number: u64) {
        let Some(folder) = self.folder_of_mut(&files) else { return };
        let mut deploys = std::mem::take(&mut folder.deploys);
        let is_in_a_spec = |deploy: &DeployedUpload| {
            let specs = self.remaining_services(deploy).flat_map(|service| service.specs.values());
            let mut mounts = specs.filter_map(|spec| same_mount_in(spec, &deploy.files));
            mounts.any(|mount| mount.has_same_upload(&deploy.files))
        };
        let mut old_deploys = Vec::<DeployedUpload>::new();
        let mut age = 0;
        deploys.retain(|deploy| {
            age += 1;
            if age <= VERSIONS_KEPT {
                return true;
            }
            // Edits that go back and forth must not make the list grow.
            let is_repeated = old_deploys.iter().any(|it| {
                it.files.has_same_upload(&deploy.files) && it.services.is_superset(&deploy.services)
            });
            old_deploys.push(deploy.clone());
            !is_repeated && is_in_a_spec(deploy)
        });

        let Some(folder) = self.folder_of_mut(&files) else { return };
        deploys.insert(0, DeployedUpload { files, services: [service.into()].into() });
        *folder = WantedUpload { deploys, number };
    }

    /// Takes `service`, which has been rolled back, out of the deploys after those of its spec.
    fn revert_uploads(&mut self, service: &str, number: u64) {
        for files in self.shared_folders_of(service) {
            let Some(folder) = self.folder_of_mut(&files) else { continue };
            let restored = folder.deploys.iter().position(|deploy| {
                deploy.services.contains(service) && deploy.files.has_same_upload(&files)
            });
            let reverted = restored.unwrap_or(folder.deploys.len());
            folder.withdraw(reverted, &|name| name == service, number);
            if restored.is_none() {
                self.deploy_upload(service, files, number);
            }
        }
    }

    /// Takes the services that a rollback `covers`, and that do not mount a folder afterwards, out
    /// of the folder's deploys.
    fn withdraw_uploads_of_removed(&mut self, covers: &dyn Fn(&str) -> bool, number: u64) {
        let Some(mut uploads) = self.volumes.as_mut().and_then(|it| it.uploads.take()) else {
            return;
        };
        for folder in uploads.values_mut().flat_map(BTreeMap::values_mut) {
            let Some(files) = folder.deploys.first().map(|it| it.files.clone()) else { continue };
            let is_removed = |name: &str| covers(name) && !self.has_mount(name, &files);
            folder.withdraw(folder.deploys.len(), &is_removed, number);
        }
        self.volumes.get_or_insert_default().uploads = Some(uploads);
    }

    /// Forgets the uploads of volumes that neither exist nor are about to be created.
    fn forget_unused_uploads(&mut self) {
        let Some(mut uploads) = self.volumes.as_mut().and_then(|it| it.uploads.take()) else {
            return;
        };
        uploads.retain(|volume, folders| {
            folders.retain(|_, folder| !folder.deploys.is_empty());
            !folders.is_empty()
                && (self.volumes_for(volume).next().is_some() || self.is_mounted(volume))
        });
        self.volumes.get_or_insert_default().uploads = (!uploads.is_empty()).then_some(uploads);
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the `spec` of `service` with the uploads that its folders must have on `node`, or on
    /// every node whose turn has come. Returns `None` if `spec` has them already.
    pub(crate) fn with_wanted_uploads(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node: Option<NodeId>,
    ) -> Option<ServiceSpec> {
        // A migration needs its update's files before the first task is replaced.
        let migrating = service_of_migration_job(service);
        let node = if migrating.is_some() { None } else { node };
        let replacement = |files: &LocalFiles| {
            let wanted = self.wanted_files(files, node)?;
            // A service that has brought the upload follows its own consent and restart mark.
            let has_brought_it = || {
                let deploys = self.folder_of(files).into_iter().flat_map(|it| &it.deploys);
                deploys.take(1).any(|it| it.services.contains(migrating.unwrap_or(service)))
            };
            let stays = wanted == files || (wanted.has_same_upload(files) && has_brought_it());
            (!stays).then_some(wanted)
        };

        shared_folders(spec).find_map(replacement)?;
        let mut spec = spec.clone();
        for files in local_files_mut(&mut spec) {
            if let Some(wanted) = replacement(files) {
                files.clone_from(wanted);
            }
        }
        Some(spec)
    }

    /// Returns the folders that overlap with those of `task`, and were deployed after them.
    pub(in crate::logic::state) fn newer_uploads(&self, task: &TaskRecord) -> Vec<NewerUpload> {
        let mut newer = Vec::new();
        for mount in
            self.spec_of(task).iter().flat_map(|spec| &spec.container).flat_map(|it| &it.mounts)
        {
            let (Some(volume), Some(own)) = (mount.source.volume(), mount.location_in_volume())
            else {
                continue;
            };
            let folders = self.volumes.as_ref().and_then(|it| it.uploads.as_ref()?.get(volume));
            let Some(number) = folders.and_then(|it| Some(it.get(&own.subpath)?.number)) else {
                continue;
            };
            for (subpath, folder) in folders.into_iter().flatten() {
                let encloses =
                    |outer: &str, inner: &str| outer.is_empty() || contains(outer, inner);
                if folder.number > number
                    && (encloses(subpath, &own.subpath) || encloses(&own.subpath, subpath))
                    && let Some(deploy) = folder.deploys.first()
                    && let Some(wanted) = self.wanted_files(&deploy.files, Some(task.node))
                    && let Some(packed) = wanted.packed
                {
                    newer.push(NewerUpload {
                        mount: mount.path.clone(),
                        subpath: subpath.clone(),
                        layer: packed.layer,
                    });
                }
            }
        }
        newer
    }

    /// Returns the declared paths in `spec` whose volumes would get other files if `spec` were
    /// deployed now.
    pub(crate) fn replaced_uploads<'a>(&self, spec: &'a ServiceSpec) -> Vec<&'a str> {
        let is_replaced =
            |files: &&LocalFiles| self.folder_of(files).is_some() && !self.is_newest_upload(files);
        shared_folders(spec).filter(is_replaced).map(LocalFiles::declared_path).collect()
    }
}

impl WantedUpload {
    /// Takes the services that `leaves` accepts out of the newest `count` deploys, and drops the
    /// deploys that have no service left. If that changes what is wanted, the folder gets `number`.
    fn withdraw(&mut self, count: usize, leaves: &dyn Fn(&str) -> bool, number: u64) {
        for deploy in &mut self.deploys[..count] {
            deploy.services.retain(|name| !leaves(name));
        }
        if self.deploys.first().is_some_and(|newest| newest.services.is_empty()) {
            self.number = number;
        }
        self.deploys.retain(|deploy| !deploy.services.is_empty());
    }
}

/// Returns the mounts of `spec` whose uploads are copied into a volume.
fn shared_folders(spec: &ServiceSpec) -> impl Iterator<Item = &LocalFiles> {
    spec.local_files().filter(|files| place_of(files).is_some())
}

/// Returns the volume of the mount `files`, and its path inside that volume.
fn place_of(files: &LocalFiles) -> Option<(&str, &str)> {
    Some((files.volume.as_deref()?, &files.location_in_volume.as_ref()?.subpath))
}

fn newest_in<'a>(uploads: &'a WantedUploads, files: &LocalFiles) -> Option<&'a DeployedUpload> {
    let (volume, subpath) = place_of(files)?;
    uploads.get(volume)?.get(subpath)?.deploys.first()
}

/// Returns the newest version among those of `tasks` that should run.
fn newest_version<'a>(tasks: impl Iterator<Item = &'a TaskRecord>) -> Option<u64> {
    tasks.filter(|task| task.should_run).map(|task| task.version).max()
}
