//! Deletes old data to free space on a node's disk, and records an event for each step.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome, projects::returns::last_working},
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

impl State {
    pub(in crate::logic::state) fn node_room(
        &mut self,
        id: NodeId,
        step: DiskCleanupStep,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id).map(|node| node.name.clone()) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };

        let what = match step {
            DiskCleanupStep::Freed(bytes) if self.allows(kinds::DISK_CLEANER) => {
                format!("{} of unused images and layers, or of build caches", size(bytes))
            }
            DiskCleanupStep::Freed(bytes) => format!("{} of unused images and layers", size(bytes)),
            DiskCleanupStep::Copies => {
                return self.delete_backups_for_room(&RepositoryLocation::Node(id));
            }
            DiskCleanupStep::Version => {
                let Some((project, number)) = self.spare_version() else {
                    return CommandOutcome::refused("stale", "no version may be deleted".into());
                };
                if let Some(script) = self.script_mut(&project) {
                    script.sets.retain(|set| set.number != Some(number));
                }
                let of = if project.is_first() {
                    String::new()
                } else {
                    format!(" of project {project}")
                };
                format!("version {number}{of}, with its images")
            }
        };

        self.event("node.room", &node, &format!("low on disk space: deleted {what}"));
        CommandOutcome::Done
    }

    /// The oldest version that the managers keep an image for, which neither a service nor a plain
    /// rollback needs.
    pub(crate) fn spare_version(&self) -> Option<(ProjectName, u32)> {
        let scripts =
            || self.projects().filter_map(|project| Some((project, self.script_of(project)?)));
        let sets = || {
            scripts().flat_map(|(project, script)| {
                script.sets.iter().map(move |set| (project, set, is_needed(script, set)))
            })
        };
        let specs = self.services.values().flat_map(|service| service.specs.values());
        let of_services =
            specs.flat_map(|spec| &spec.container).flat_map(|container| container.digests());
        let of_versions = sets()
            .filter(|(.., is_needed)| *is_needed)
            .flat_map(|(project, set, _)| self.pushed_for(project, set));
        let needed: BTreeSet<Digest> = of_services
            .chain(of_versions)
            .chain(self.pushed_images().map(|(_, image)| image.digest))
            .collect();
        let spare = sets().filter(|(project, set, _)| {
            self.pushed_for(project, set).iter().any(|digest| !needed.contains(digest))
        });
        let (project, set, _) = spare.min_by_key(|(_, set, _)| set.version)?;
        Some((project.clone(), set.number?))
    }

    /// The images that the managers keep for a version.
    fn pushed_for(&self, project: &ProjectName, set: &ModuleSet) -> Vec<Digest> {
        let images = set
            .images
            .iter()
            .flatten()
            .filter(|(name, _)| self.is_pushed(&full_name(name)))
            .map(|(_, digest)| *digest);
        images
            .chain(
                FileList::of(&set.files)
                    .images(project)
                    .into_iter()
                    .filter_map(|image| image.digest),
            )
            .collect()
    }
}

/// Whether this version must be kept, because it is deployed or a rollback may need it. The newest
/// version is kept too, because the next version number follows from it.
fn is_needed(script: &ScriptRecord, set: &ModuleSet) -> bool {
    let before = script
        .in_force()
        .and_then(|set| script.previous_of(set))
        .and_then(|number| script.with_number(number));
    let in_force = script.in_force().filter(|set| set.effect.is_some());
    let working = in_force.and_then(|set| last_working(script, set));
    let needed =
        [script.current(), script.in_force(), script.before(), before, working, script.sets.back()];
    set.number.is_none() || needed.into_iter().flatten().any(|other| other.version == set.version)
}
