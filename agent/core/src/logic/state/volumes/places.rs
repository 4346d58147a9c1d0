//! The places of backups: which bucket or folder a project uses, and which of them get the backup
//! of the whole cluster.
//!
//! *The cluster's place* is that of the first project. It is the default of the others.

use crate::logic::{
    kinds,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    machines::node_image::is_volunteer,
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    volumes::{
        backup_options::{BackupOptions, BackupPlace, Bucket, NIGHTLY},
        local_files::FileList,
    },
};
use std::collections::BTreeSet;

/// Whether an administrator has chosen the project's backup location. The cluster backup has the
/// secrets of all projects, so a deploy certificate must not be able to choose where it goes.
fn is_place_of_admin(script: &ScriptRecord) -> bool {
    // A version without a number is too old to say who has applied it.
    let is_admins = |set: &ModuleSet| set.number.is_some() && set.permissions.is_none();
    script.is_place_of_admin.unwrap_or_else(|| script.in_force().is_some_and(is_admins))
}

impl State {
    pub(crate) fn backup_options(&self, project: &ProjectName) -> Option<&BackupOptions> {
        self.script_of(project)?.backups.as_deref()
    }

    /// Where the volume's next backup goes, unless that is a node's data folder.
    pub fn place_for(&self, volume: &str) -> Option<BackupPlace> {
        let project = self.project_of_volume(volume);
        self.place_with(&project, self.backup_options(&project))
    }

    /// Returns the backup location that the project would have with these options.
    pub(crate) fn place_with(
        &self,
        project: &ProjectName,
        options: Option<&BackupOptions>,
    ) -> Option<BackupPlace> {
        let takes_default = match self.script_of(project) {
            Some(script) if script.applied != 0 => script.takes_default_place.is_some(),
            _ => self.allows(kinds::PLACES),
        };
        match options.and_then(BackupOptions::place) {
            None if takes_default => {
                self.default_place(project, options, self.script.backups.as_deref())
            }
            own => own,
        }
    }

    /// Returns the backup location that a project with the options `own` inherits from the first
    /// project.
    pub(crate) fn default_place(
        &self,
        project: &ProjectName,
        own: Option<&BackupOptions>,
        of_first: Option<&BackupOptions>,
    ) -> Option<BackupPlace> {
        let has_chosen =
            own.is_some_and(|own| own.place().is_some() || own.stays_on_nodes.is_some());
        if project.is_first() || has_chosen || self.preview_mark(project).is_some() {
            return None;
        }
        match of_first?.place()? {
            BackupPlace::Bucket(bucket) => {
                Some(BackupPlace::Bucket(Bucket { key_owner: Some(ProjectName::FIRST), ..bucket }))
            }
            // A folder is lost with the volume's node, so another node is the better place.
            folder => {
                let keepers = self
                    .nodes
                    .values()
                    .filter(|node| !is_volunteer(node) && node.offer().lent.disk.is_none());
                (keepers.count() < 2).then_some(folder)
            }
        }
    }

    /// The other projects whose place changes if the first one declares these options, and their
    /// new place.
    pub(crate) fn default_place_change(
        &self,
        of_first: Option<&BackupOptions>,
    ) -> (Vec<String>, Option<BackupPlace>) {
        let mut projects = Vec::new();
        let mut place = None;
        for project in self.projects().filter(|project| !project.is_first()) {
            let own = self.backup_options(project);
            let new = own
                .and_then(BackupOptions::place)
                .or_else(|| self.default_place(project, own, of_first));
            if self.allows(kinds::PLACES) && new != self.place_with(project, own) {
                projects.push(project.to_string());
                place = new;
            }
        }
        (projects, place)
    }

    /// Records who chose the project's backup location, and which projects use the default. Called
    /// before the version `set` takes effect. `has_plan` is true for an apply or a rollback, whose
    /// plan has shown [`State::default_place_change`].
    pub(in crate::logic::state) fn record_place(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
        set: &ModuleSet,
        has_plan: bool,
    ) {
        if !self.allows(kinds::PLACES) {
            return;
        }
        if project.is_first() && has_plan {
            self.scripts_mut().for_each(|script| script.takes_default_place = Some(true));
        }
        let Some(script) = self.script_mut(project) else { return };
        if script.applied == 0 {
            script.takes_default_place = Some(true);
        }
        let [old, new] =
            [&script.backups, &declaration.backups].map(|options| options.as_ref()?.place());
        let is_admins = set.permissions.is_none() && set.number.is_some();
        script.is_place_of_admin = Some(is_admins || old == new && is_place_of_admin(script));
    }

    /// Fits the declared options to the age and the scope of their version.
    pub(in crate::logic::state) fn complete_backups(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        declaration: &mut Declaration,
    ) {
        let is_plan = set.version == 0;
        let has_new_rules =
            if is_plan { self.allows(kinds::PLACES) } else { set.kind >= Some(kinds::PLACES) };

        for path in FileList::of(&set.files).backed_up {
            let options = declaration.backups.get_or_insert_default();
            options.volumes.entry(path).or_insert_with(|| NIGHTLY.clone());
        }

        // `disco up SERVICE` does not resolve the paths like `./data` of the other services.
        if has_new_rules
            && let (Some(known), Some(options)) =
                (self.backup_options(project), &mut declaration.backups)
        {
            let untouched = declaration
                .untouched
                .iter()
                .flatten()
                .filter_map(|name| declaration.services.get(name));
            for (path, _) in untouched.flat_map(|spec| spec.host_paths()) {
                if let Some(how) = known.volumes.get(path) {
                    options.volumes.entry(path.into()).or_insert_with(|| how.clone());
                }
            }
        }

        // `to: "node"` was the default up to kind 9. The versions of that time must go on declaring
        // the same, or an upgrade would apply them again.
        if (project.is_first() || !has_new_rules)
            && let Some(options) = &mut declaration.backups
            && options.stays_on_nodes.take().is_some()
            && **options == BackupOptions::default()
        {
            declaration.backups = None;
        }
    }

    /// The places that get the cluster backup, each with a project that has named it.
    pub fn cluster_places(&self) -> Vec<(&ProjectName, BackupPlace)> {
        let mut places: Vec<(&ProjectName, BackupPlace)> = Vec::new();
        for project in self.projects() {
            let Some(place) = self.backup_options(project).and_then(BackupOptions::place) else {
                continue;
            };
            let gets_it = if self.allows(kinds::PLACES) {
                project.is_first() || self.script_of(project).is_some_and(is_place_of_admin)
            } else {
                project.is_first() && matches!(place, BackupPlace::Bucket(_))
            };
            if gets_it && places.iter().all(|(_, known)| *known != place) {
                places.push((project, place));
            }
        }
        places
    }

    /// The volumes that are backed up to a place, and whose password no person has saved.
    pub(crate) fn volumes_with_unsaved_password(&self) -> Vec<&str> {
        let saved: BTreeSet<&str> = self
            .repositories()
            .filter(|(_, repository)| repository.is_password_saved.is_some())
            .map(|(_, repository)| repository.name.as_str())
            .collect();
        let mut names = Vec::new();
        for (name, volume) in self.volumes().filter(|(name, _)| self.place_for(name).is_some()) {
            let is_unsaved = match self.last_tried(volume) {
                Some(repository) => !saved.contains(repository.name.as_str()),
                None => self.backup_of(name).every_ms.is_some(),
            };
            if is_unsaved {
                names.push(name);
            }
        }
        names
    }

    pub(super) fn password_saved(&mut self, volume: &str) -> CommandOutcome {
        let mut outcome = CommandOutcome::refused("not_found", "this volume has no backups".into());
        for repository in
            self.change_repositories().filter(|repository| repository.volume_name() == volume)
        {
            repository.is_password_saved = Some(true);
            outcome = CommandOutcome::Done;
        }
        outcome
    }

    /// The bucket of `to: "s3"`. Only the first project names it, because its folder makes the
    /// bucket and lets the nodes use it.
    fn own_bucket(&self, project: &ProjectName) -> Option<&Bucket> {
        self.script_of(project)?.backups.as_ref()?.own_bucket()
    }

    /// Returns the bucket for a project's `to: "s3"`. A project takes the first project's bucket,
    /// and keeps it if the first project stops using it.
    fn shared_bucket(&self, project: &ProjectName) -> Option<&Bucket> {
        self.own_bucket(&ProjectName::FIRST).or_else(|| self.own_bucket(project))
    }

    pub(super) fn share_own_bucket(&self, project: &ProjectName, declaration: &mut Declaration) {
        let declared = declaration
            .backups
            .as_mut()
            .and_then(|backups| backups.bucket.as_mut())
            .filter(|bucket| bucket.uses_role());
        if !project.is_first()
            && let Some((declared, shared)) = declared.zip(self.shared_bucket(project))
        {
            declared.clone_from(shared);
        }
    }

    pub(in crate::logic::state) fn check_own_bucket(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        match declaration.own_bucket() {
            Some(bucket) if !project.is_first() && self.shared_bucket(project) != Some(bucket) => {
                Err("`to: \"s3\"` needs the cluster's bucket: first apply cluster.backups({ to: \
                     \"s3\" }) in the folder with client.js"
                    .into())
            }
            _ => Ok(()),
        }
    }
}
