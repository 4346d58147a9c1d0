//! Deletes old backups and old project versions to free space on a node's disk.
//!
//! The managers store each applied version of a project (a `ModuleSet`), so that a user can roll
//! back to it. A version takes up space through the images that were pushed for it, and its
//! uploaded files.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, projects::returns::last_working_version},
};
use disco_model::{
    base::{digest::Digest, ids::NodeId, units::size},
    cluster::condition::DiskCleanupStep,
    projects::{
        project::ProjectName,
        script::{ModuleSet, ScriptRecord},
    },
    services::image::full_name,
    volumes::{copies::RepositoryLocation, local_files::FileList},
};
use std::collections::BTreeSet;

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
            DiskCleanupStep::Version => {
                let Some((project, number)) = self.oldest_deletable_version() else {
                    return CommandOutcome::refused("stale", "no version may be deleted".into());
                };
                if let Some(script) = self.script_mut(&project) {
                    script.versions.retain(|set| set.number != Some(number));
                }
                let project_clause = if project.is_first() {
                    String::new()
                } else {
                    format!(" of project {project}")
                };
                format!("version {number}{project_clause}, with its images")
            }
        };

        self.event("node.room", &node_name, &format!("low on disk space: deleted {deleted}"));
        CommandOutcome::Done
    }

    /// Returns the project and number of the oldest stored version whose deletion would free disk
    /// space on the managers, because it has an image that nothing else needs.
    pub(crate) fn oldest_deletable_version(&self) -> Option<(ProjectName, u32)> {
        let needed_images = self.images_that_must_stay();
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
