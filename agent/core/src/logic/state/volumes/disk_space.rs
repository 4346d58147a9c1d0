//! Deletes old backups and old project versions to free space on a node's disk.
//!
//! The managers store each applied version of a project (a `ModuleSet`), so that a user can roll
//! back to it. A version takes up space through the images that were pushed for it, and its
//! uploaded files.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, has_data, projects::returns::last_working_version},
};
use disco_model::{
    base::{
        codec::fingerprint_of, digest::Digest, ids::NodeId, limits::DEVICE_BACKUPS_SAFE_MS,
        units::size,
    },
    cluster::{condition::DiskCleanupStep, disk_space::ShortageCause},
    projects::{
        project::ProjectName,
        script::{ModuleSet, ScriptRecord},
    },
    services::{image::full_name, service::service_of_one_off},
    volumes::{
        copies::{BackupRef, Repository, RepositoryLocation, Retention},
        local_files::FileList,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Carries out one `step` of freeing disk space on the node `id`, and adds an event. A step
    /// deletes old backups or an old project version, or only records what the node has already
    /// deleted by itself. Refuses if nothing may be deleted.
    pub(in crate::logic::state) fn free_disk_space(
        &mut self,
        id: NodeId,
        step: DiskCleanupStep,
    ) -> CommandOutcome {
        let Some(node_name) = self.nodes.get(&id).map(|it| it.name.clone()) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };

        let deleted = match step {
            DiskCleanupStep::Freed(bytes) if self.allows(levels::DISK_CLEANER) => {
                format!("{} of unused images and layers, or of build caches", size(bytes))
            }
            DiskCleanupStep::Freed(bytes) => format!("{} of unused images and layers", size(bytes)),
            DiskCleanupStep::Backups => {
                let location = RepositoryLocation::Node(id);
                if !self.has_device_backups_to_delete(&location)
                    && self.backups_to_delete_for_space(&location, false).is_none()
                    && let Some(number) = self.expendable_repository(id)
                {
                    self.end_repository(number, "its node needs the disk space");
                    return CommandOutcome::Done;
                }
                return self.delete_backups_for_room(&location, false);
            }
            DiskCleanupStep::BackupsOf { repository, times_ms } => {
                return self.delete_chosen_backups(repository, &times_ms);
            }
            DiskCleanupStep::Repository(number) => {
                if !self.repository(number).is_some_and(|it| self.is_expendable(id, number, it)) {
                    return CommandOutcome::refused("stale", "these backups must stay".into());
                }
                self.end_repository(number, "its node needs the disk space");
                return CommandOutcome::Done;
            }
            DiskCleanupStep::Version => {
                let Some((project, number)) = self.oldest_deletable_version() else {
                    return CommandOutcome::refused("stale", "no version may be deleted".into());
                };
                self.delete_version(&project, number)
            }
            DiskCleanupStep::VersionOf { project, number } => {
                let may_go = self.script_of(&project).is_some_and(|script| {
                    script.with_number(number).is_some_and(|set| !is_needed(script, set))
                });
                if !may_go {
                    return CommandOutcome::refused("stale", "this version must stay".into());
                }
                self.delete_version(&project, number)
            }
        };

        self.event("node.room", &node_name, &format!("low on disk space: deleted {deleted}"));
        CommandOutcome::Done
    }

    /// Deletes a version of the project, and returns the words for it in an event.
    fn delete_version(&mut self, project: &ProjectName, number: u32) -> String {
        if let Some(script) = self.script_mut(project) {
            script.versions.retain(|set| set.number != Some(number));
        }
        let project_clause =
            if project.is_first() { String::new() } else { format!(" of project {project}") };
        format!("version {number}{project_clause}, with its images")
    }

    /// Deletes the backups with these times from the repository `number`, except those that have
    /// become protected since the leader chose them.
    fn delete_chosen_backups(&mut self, number: u64, times_ms: &[u64]) -> CommandOutcome {
        let deletable =
            self.repository(number).map(|it| self.deletable_for_space(number, it, false));
        let mut chosen = deletable.unwrap_or_default();
        chosen.retain(|backup| times_ms.contains(&backup.at_ms));
        if chosen.is_empty() {
            return CommandOutcome::refused("stale", "these backups must stay".into());
        }
        self.delete_for_room(number, &chosen);
        CommandOutcome::Done
    }

    /// Returns the project and number of the oldest stored version whose deletion would free disk
    /// space on the managers, because it has an image that nothing else needs.
    pub(crate) fn oldest_deletable_version(&self) -> Option<(ProjectName, u32)> {
        self.oldest_version_without(&self.images_that_must_stay())
    }

    /// Returns the oldest stored version that has an image which is not among `needed_images`.
    fn oldest_version_without(
        &self,
        needed_images: &BTreeSet<Digest>,
    ) -> Option<(ProjectName, u32)> {
        let has_unneeded_image = |project: &ProjectName, set: &ModuleSet| {
            self.stored_images_of_version(project, set)
                .iter()
                .any(|digest| !needed_images.contains(digest))
        };
        let (project, _, oldest) = self
            .all_stored_versions()
            .filter(|(project, _, set)| has_unneeded_image(project, set))
            .min_by_key(|(_, _, set)| set.version)?;
        Some((project.clone(), oldest.number?))
    }

    /// Returns every stored version of every project, each with its project's name and record.
    fn all_stored_versions(
        &self,
    ) -> impl Iterator<Item = (&ProjectName, &ScriptRecord, &ModuleSet)> {
        let scripts =
            self.projects().filter_map(|project| Some((project, self.script_of(project)?)));
        scripts.flat_map(|(project, script)| {
            script.versions.iter().map(move |set| (project, script, set))
        })
    }

    /// Returns the digests of the images that are still needed: by a service, by a version that is
    /// deployed or that a plain rollback would restore, or because a pushed tag points to them.
    fn images_that_must_stay(&self) -> BTreeSet<Digest> {
        let mut needed = BTreeSet::new();
        for spec in self.services.values().flat_map(|service| service.specs.values()) {
            if let Some(container) = &spec.container {
                needed.extend(container.digests());
            }
        }
        for (project, script, set) in self.all_stored_versions() {
            if is_needed(script, set) {
                needed.extend(self.stored_images_of_version(project, set));
            }
        }
        needed.extend(self.images_of_wanted_uploads().filter_map(|image| image.digest));
        needed.extend(self.pushed_images().map(|(_, image)| image.digest));
        needed
    }

    /// Returns the digests of the images that the managers store for the version `set`: its pushed
    /// images, and those that hold its uploaded files.
    fn stored_images_of_version(&self, project: &ProjectName, set: &ModuleSet) -> Vec<Digest> {
        let images = set
            .images
            .iter()
            .flatten()
            .filter(|(name, _)| self.is_pushed(&full_name(name)))
            .map(|(_, digest)| *digest);
        let upload_images = FileList::from_modules(&set.files).images(project);
        images.chain(upload_images.into_iter().filter_map(|image| image.digest)).collect()
    }
}

/// The backups in one repository that may be deleted for a shortage.
pub(crate) struct SpareBackups<'a> {
    pub number: u64,
    pub repository: &'a Repository,
    /// The backups that may go one after the other, oldest first.
    pub deletable: Vec<BackupRef>,
    /// Those of `deletable` that go in the next step.
    pub oldest: Vec<BackupRef>,
    /// After these, the repository may go as a whole, with its newest backup.
    pub is_expendable: bool,
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the version that goes next for disk space.
    pub(crate) fn oldest_spare_version(&self) -> Option<(ProjectName, u32)> {
        self.oldest_version_without(&self.images_of_needed_versions())
    }

    /// Returns the images that the managers store only for versions that may go for disk space.
    pub fn spare_images(&self) -> Vec<Digest> {
        let needed = self.images_of_needed_versions();
        let stored = self.images_of_managers().into_iter().filter_map(|image| image.digest);
        stored.filter(|digest| !needed.contains(digest)).collect()
    }

    /// Returns the images that must stay, and all images of the versions that devices run or would
    /// return to. Those versions thus have no image that could be freed, and stay too.
    fn images_of_needed_versions(&self) -> BTreeSet<Digest> {
        let mut needed = self.images_that_must_stay();
        for service in self.services.values() {
            let project = ProjectName::from_full_name(&service.name);
            let Some(script) = self.script_of(&project) else { continue };
            let specs = service.specs.values();
            let on_devices = specs.filter(|spec| self.may_run_on_devices(&service.name, spec));
            for container in on_devices.filter_map(|spec| spec.container.as_ref()) {
                // A spec does not record the version that it comes from. The newest one with the
                // same image and uploads stands for that.
                let has_same_files = |set: &&ModuleSet| {
                    let uploads = FileList::from_modules(&set.files).images(&project);
                    let images = set.images.iter().flatten().map(|(_, digest)| *digest);
                    let all =
                        Vec::from_iter(images.chain(uploads.iter().filter_map(|it| it.digest)));
                    container.digests().all(|digest| all.contains(&digest))
                };
                if let Some(set) = script.versions.iter().rev().find(has_same_files) {
                    needed.extend(self.stored_images_of_version(&project, set));
                }
            }
        }
        needed
    }

    /// Returns the fingerprints of the images that `node` must keep without a task for them. These
    /// are the images that have last run on its volumes, and those of stopped services with data,
    /// which a registry may no longer have. A device also keeps the images and uploads of the
    /// versions that it would return to.
    pub fn held_images_of(&self, node: NodeId) -> BTreeSet<u64> {
        let mut held = BTreeSet::new();
        for (_, volume) in self.volumes().filter(|(_, volume)| volume.node == node) {
            let writers = volume.writers.iter().flatten();
            let writers = writers.filter(|writer| service_of_one_off(&writer.service).is_none());
            // The writers are listed oldest first, so the newest image of each service remains.
            let newest = BTreeMap::from_iter(writers.map(|it| (it.service.as_str(), it.image)));
            held.extend(newest.into_values());
        }
        if !self.is_device(node) {
            // A stopped service may have data that no volume records, or an image that has not run.
            let stopped =
                self.services.values().filter(|it| self.tasks_of(&it.name).next().is_none());
            let with_data = stopped.map(|service| service.spec()).filter(|spec| has_data(spec));
            held.extend(with_data.filter_map(|spec| spec.image_fingerprint()));
            return held;
        }
        for task in self.tasks.on(node) {
            let Some(service) = self.services.get(&task.service) else { continue };
            let late = service.late_nodes().find(|(late, _)| *late == node);
            let ways_back = [
                late.and_then(|(_, late)| late.old_version),
                service.former.as_ref().map(|former| former.version),
                service.last_completed,
                service.rollback_target(),
            ];
            // A version that the device has not reached is no way back, and may be what fills its disk.
            let reached = ways_back.into_iter().flatten().filter(|it| *it <= task.version);
            let specs = reached.filter_map(|it| service.specs.get(&it));
            let images = specs.flat_map(|spec| &spec.container).flat_map(|it| it.digests());
            held.extend(images.map(|digest| fingerprint_of(&digest)));
        }
        held
    }

    /// Returns the backups that may be deleted because `node` lacks space for `cause`.
    ///
    /// - A device's backup costs only its own older ones. The recent ones stay, because a thief
    ///   could otherwise delete them by filling the disk.
    /// - A backup that nobody has asked for, on its volume's own disk, costs only older ones of its
    ///   kind, and those of devices.
    /// - An automatic first backup costs no backup of a server, because it may never fit.
    pub(crate) fn spare_backups(
        &self,
        node: NodeId,
        cause: ShortageCause,
    ) -> Vec<SpareBackups<'_>> {
        let waiting = cause.repository().and_then(|number| self.repository(number));
        let location = waiting.map_or(RepositoryLocation::Node(node), |it| it.location.clone());
        let is_for_device = waiting.is_some_and(|it| it.device.is_some());
        let only_unasked = waiting.is_some_and(|it| it.is_scheduled_on_own_disk.is_some());
        let is_first = waiting.is_some_and(|it| it.is_automatic && it.newest.is_none());
        let spares_newest = is_for_device
            || only_unasked
            || is_first
            || waiting.is_some_and(Repository::is_in_folder);
        let counts_devices = !matches!(cause, ShortageCause::Backup { counts_devices: false, .. });

        let may_yield = |(number, repository): &(u64, &Repository)| match repository.device {
            _ if is_for_device => cause.repository() == Some(*number),
            Some(_) => counts_devices,
            None => !is_first,
        };
        let here = self.repositories().filter(|(_, it)| it.location == location).filter(may_yield);
        let spare = here.map(|(number, repository)| {
            let only_unasked = only_unasked && repository.device.is_none();
            let mut deletable = self.deletable_for_space(number, repository, only_unasked);
            if is_for_device {
                deletable.retain(|backup| backup.at_ms + DEVICE_BACKUPS_SAFE_MS <= self.stamp_ms);
            }
            let mut oldest = self.next_cleanup_step(number, repository, only_unasked);
            oldest.retain(|backup| deletable.contains(backup));
            let is_expendable = !spares_newest
                && (self.is_expendable(node, number, repository)
                    || self.is_expendable_with_newest(number, repository));
            SpareBackups { number, repository, deletable, oldest, is_expendable }
        });
        spare.filter(|it| it.is_expendable || !it.oldest.is_empty()).collect()
    }

    /// Returns the instructions of the pruning that would delete all of `spare.deletable`.
    pub(crate) fn retention_without(&self, spare: &SpareBackups) -> Retention {
        let kept = spare.repository.listed().filter(|backup| !spare.deletable.contains(backup));
        Retention {
            up_to: spare.deletable.last().map(BackupRef::snapshot),
            protected: kept.map(|backup| backup.snapshot()).collect(),
            thinned: Vec::new(),
            ..self.retention(spare.repository)
        }
    }
}

/// Whether the project version `candidate` must be kept, because it is deployed or a rollback may
/// need it. `script` is the project's record, which holds all its versions.
fn is_needed(script: &ScriptRecord, candidate: &ModuleSet) -> bool {
    // Versions that an older release has stored have no number, and are always kept.
    if candidate.number.is_none() {
        return true;
    }
    // The version that was submitted last may not be deployed yet.
    let submitted = script.current();
    let deployed = script.deployed();
    // Without the newest stored version, its number would be given out again.
    let newest_stored = script.versions.back();

    let needed = [submitted, deployed, newest_stored].into_iter().chain(rollback_targets(script));
    needed.flatten().any(|other| other.version == candidate.version)
}

/// Returns the versions of a project to which a rollback may return.
fn rollback_targets(script: &ScriptRecord) -> [Option<&ModuleSet>; 3] {
    // The newest version that a user has submitted may not be deployed yet, or may have failed to
    // deploy. So find two predecessors: that of the submitted version, and that of the running one.
    let before_submitted = script.previous_version();
    let before_deployed = script
        .deployed()
        .and_then(|deployed| script.previous_of(deployed))
        .and_then(|number| script.with_number(number));

    // A rollback may also skip failed versions. That needs `effect`, the record of what a version
    // has changed, which older releases did not store.
    let last_working = match script.deployed() {
        Some(deployed) if deployed.effect.is_some() => last_working_version(script, deployed),
        _ => None,
    };
    [before_submitted, before_deployed, last_working]
}
