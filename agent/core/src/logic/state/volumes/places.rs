//! Decides which S3 bucket or folder gets a project's backups, and which of these also get the
//! backup of the whole cluster.
//!
//! Several projects share a cluster, and each has its own configuration script (cluster.js). The
//! first project is the one that created the cluster. Its backup location is the default for the
//! others.
//!
//! `state.allows(levels::PLACES)` is true once the whole cluster is upgraded to a release that has
//! this default. Until then the older rules apply, because all managers must compute the same
//! state.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
};
use disco_model::{
    projects::{
        project::ProjectName,
        script::{Declaration, ModuleSet, ScriptRecord},
    },
    volumes::{
        backup_options::{BackupDestination, BackupOptions, Bucket, NIGHTLY},
        local_files::FileList,
    },
};
use std::collections::BTreeSet;

/// Removes an explicit `to: "node"` from the backup options, and the options themselves if nothing
/// else is left. Older releases did not store it, because it was the default. Their versions must
/// go on declaring the same, or an upgrade would apply them again.
fn drop_explicit_node_destination(declaration: &mut Declaration) {
    let Some(options) = &mut declaration.backups else { return };
    let was_explicit = options.stays_on_nodes.take().is_some();
    if was_explicit && **options == BackupOptions::default() {
        declaration.backups = None;
    }
}

/// Whether an administrator has chosen the project's backup location. The cluster backup has the
/// secrets of all projects, so a deploy certificate must not be able to choose where it goes.
fn is_place_of_admin(script: &ScriptRecord) -> bool {
    // A version without a number is too old to say who has applied it.
    let is_by_admin = |set: &ModuleSet| set.number.is_some() && set.permissions.is_none();
    script.is_storage_from_admin.unwrap_or_else(|| script.deployed().is_some_and(is_by_admin))
}

/// Frozen: replaying the log can call these methods.
impl State {
    pub(crate) fn backup_options(&self, project: &ProjectName) -> Option<&BackupOptions> {
        self.script_of(project)?.backups.as_deref()
    }

    /// Returns the bucket or folder for the volume's next backup. `None` means that the backup goes
    /// into a node's data folder.
    pub fn configured_backup_location(&self, volume: &str) -> Option<BackupDestination> {
        let project = self.project_of_volume(volume);
        self.backup_location_with_options(&project, self.backup_options(&project))
    }

    /// Returns the bucket or folder that the project's backups would go to if it had these
    /// `options`. Returns `None` if there is neither, so that the nodes store the backups.
    pub(crate) fn backup_location_with_options(
        &self,
        project: &ProjectName,
        options: Option<&BackupOptions>,
    ) -> Option<BackupDestination> {
        if let Some(declared) = options.and_then(BackupOptions::external_storage) {
            return Some(declared);
        }
        if !self.may_inherit_backup_location(project) {
            return None;
        }
        let first_project = &self.script;
        self.inherited_backup_location(project, options, first_project.backups.as_deref())
    }

    /// Whether the project may use the backup location of the cluster's first project.
    fn may_inherit_backup_location(&self, project: &ProjectName) -> bool {
        let is_deployed = |script: &ScriptRecord| script.applied != 0;
        match self.script_of(project) {
            // An upgrade must not redirect the backups of a deployed project. So this flag is set
            // only by an apply, at the latest by the next one of the first project.
            Some(script) if is_deployed(script) => script.uses_default_storage.is_some(),
            // A new project inherits from the start.
            _ => self.allows(levels::PLACES),
        }
    }

    /// Returns the backup location that a project with these `options` inherits from the first
    /// project, whose options are `first_options`. Returns `None` for the first project itself, and
    /// for a project that has made its own choice. A preview, which is a temporary deployment of a
    /// branch, inherits none either.
    pub(crate) fn inherited_backup_location(
        &self,
        project: &ProjectName,
        options: Option<&BackupOptions>,
        first_options: Option<&BackupOptions>,
    ) -> Option<BackupDestination> {
        let has_chosen = options.is_some_and(|options| {
            options.external_storage().is_some() || options.stays_on_nodes.is_some()
        });
        if project.is_first() || has_chosen || self.preview_info(project).is_some() {
            return None;
        }
        match first_options?.external_storage()? {
            // The bucket's key is a secret of the first project.
            BackupDestination::Bucket(bucket) => Some(BackupDestination::Bucket(Bucket {
                key_owner: Some(ProjectName::FIRST),
                ..bucket
            })),
            // A backup folder is on the machine that has the volume, so both can be lost together.
            // A backup on a second node is safer. So inherit the folder only if there is no such
            // node.
            folder => {
                let has_second_node = self.backup_nodes().count() >= 2;
                if has_second_node { None } else { Some(folder) }
            }
        }
    }

    /// Records who chose the project's backup location, and which projects use the default. Called
    /// before the version `set` takes effect. `has_plan` is true for an apply or a user's rollback,
    /// whose plan has shown [`State::inherited_location_change`]. An automatic rollback has no
    /// plan.
    pub(in crate::logic::state) fn record_backup_location_choice(
        &mut self,
        project: &ProjectName,
        declaration: &Declaration,
        set: &ModuleSet,
        has_plan: bool,
    ) {
        if !self.allows(levels::PLACES) {
            return;
        }
        if project.is_first() && has_plan {
            self.scripts_mut().for_each(|script| script.uses_default_storage = Some(true));
        }
        let Some(script) = self.script_mut(project) else { return };
        let is_new_project = script.applied == 0;
        if is_new_project {
            script.uses_default_storage = Some(true);
        }

        // The location counts as an administrator's choice if an administrator applies this
        // version, or chose the same location earlier. Only such a location gets the cluster
        // backup, which has all secrets.
        let old_location = script.backups.as_ref().and_then(|options| options.external_storage());
        let new_location =
            declaration.backups.as_ref().and_then(|options| options.external_storage());
        let is_applied_by_admin = set.permissions.is_none() && set.number.is_some();
        let was_chosen_by_admin = old_location == new_location && is_place_of_admin(script);
        script.is_storage_from_admin = Some(is_applied_by_admin || was_chosen_by_admin);
    }

    /// Records that a user has saved the password of this volume's backups outside the cluster.
    /// Refuses if the volume has no backups.
    pub(super) fn password_saved(&mut self, volume: &str) -> CommandOutcome {
        let mut outcome = CommandOutcome::refused("not_found", "this volume has no backups".into());
        for repository in
            self.active_repositories_mut().filter(|repository| repository.volume_name() == volume)
        {
            repository.is_password_saved = Some(true);
            outcome = CommandOutcome::Done;
        }
        outcome
    }

    /// The bucket of `to: "s3"`. Only the first project names it, because its folder makes the
    /// bucket and lets the nodes use it.
    fn own_bucket(&self, project: &ProjectName) -> Option<&Bucket> {
        self.script_of(project)?.backups.as_ref()?.cluster_bucket()
    }

    /// Returns the bucket for a project's `to: "s3"`. A project takes the first project's bucket,
    /// and keeps it if the first project stops using it.
    fn shared_bucket(&self, project: &ProjectName) -> Option<&Bucket> {
        self.own_bucket(&ProjectName::FIRST).or_else(|| self.own_bucket(project))
    }

    /// Checks that a project other than the first uses `to: "s3"` only with the cluster's existing
    /// bucket.
    ///
    /// # Errors
    /// Returns a message for the user if the first project has not set up that bucket.
    pub(in crate::logic::state) fn check_own_bucket(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Result<(), String> {
        match declaration.cluster_bucket() {
            Some(bucket) if !project.is_first() && self.shared_bucket(project) != Some(bucket) => {
                Err("`to: \"s3\"` needs the cluster's bucket: first apply cluster.backups({ to: \
                     \"s3\" }) in the folder with client.js"
                    .into())
            }
            _ => Ok(()),
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the other projects whose backup location would change if the first project declared
    /// `first_options`, and their new location. The plan of an apply shows this to the user.
    pub(crate) fn inherited_location_change(
        &self,
        first_options: Option<&BackupOptions>,
    ) -> (Vec<String>, Option<BackupDestination>) {
        let mut projects = Vec::new();
        let mut location = None;
        for project in self.projects().filter(|project| !project.is_first()) {
            let options = self.backup_options(project);
            let new_location = options
                .and_then(BackupOptions::external_storage)
                .or_else(|| self.inherited_backup_location(project, options, first_options));
            let current_location = || self.backup_location_with_options(project, options);
            if self.allows(levels::PLACES) && new_location != current_location() {
                projects.push(project.to_string());
                location = new_location;
            }
        }
        (projects, location)
    }

    /// Adds the backup options that the project's script does not state itself to `declaration`,
    /// the result of running that script. `set` is the uploaded version of the script and its
    /// files.
    pub(in crate::logic::state) fn complete_backups(
        &self,
        project: &ProjectName,
        set: &ModuleSet,
        declaration: &mut Declaration,
    ) {
        // A stored version follows the rules of the release that stored it. A dry run, which has
        // the version 0, follows the current rules.
        let is_dry_run = set.version == 0;
        let has_new_rules = if is_dry_run {
            self.allows(levels::PLACES)
        } else {
            set.feature_level >= Some(levels::PLACES)
        };

        // After a migration from Docker, some host paths are treated as volumes. They get nightly
        // backups by default.
        for path in FileList::from_modules(&set.files).backed_up {
            let options = declaration.backups.get_or_insert_default();
            options.volumes.entry(path).or_insert_with(|| NIGHTLY.clone());
        }

        if has_new_rules {
            self.keep_backup_options_of_untouched_services(project, declaration);
        }
        if project.is_first() && set.feature_level < Some(levels::DELETED_OPTIONS) || !has_new_rules
        {
            drop_explicit_node_destination(declaration);
        }
    }

    /// Copies the current backup options of bind mounts into `declaration`, for the services that
    /// it leaves untouched. `disco up SERVICE` does not resolve paths like `./data` for the other
    /// services, so their options would otherwise be lost.
    fn keep_backup_options_of_untouched_services(
        &self,
        project: &ProjectName,
        declaration: &mut Declaration,
    ) {
        let Some(current) = self.backup_options(project) else { return };
        let Some(declared) = &mut declaration.backups else { return };
        for name in declaration.untouched.iter().flatten() {
            let Some(spec) = declaration.services.get(name) else { continue };
            for (path, _) in spec.host_paths() {
                if let Some(options) = current.volumes.get(path) {
                    declared.volumes.entry(path.into()).or_insert_with(|| options.clone());
                }
            }
        }
    }

    /// Returns the buckets and folders that get the backup of the whole cluster, each with a
    /// project that has named it. That backup has the secrets of all projects, so only the first
    /// project's location and those chosen by an administrator qualify.
    pub fn cluster_backup_locations(&self) -> Vec<(&ProjectName, BackupDestination)> {
        let mut locations: Vec<(&ProjectName, BackupDestination)> = Vec::new();
        for project in self.projects() {
            let Some(location) =
                self.backup_options(project).and_then(BackupOptions::external_storage)
            else {
                continue;
            };
            let gets_cluster_backup = if self.allows(levels::PLACES) {
                project.is_first() || self.script_of(project).is_some_and(is_place_of_admin)
            } else {
                project.is_first() && matches!(location, BackupDestination::Bucket(_))
            };
            if gets_cluster_backup && locations.iter().all(|(_, listed)| *listed != location) {
                locations.push((project, location));
            }
        }
        locations
    }

    /// Returns the volumes whose backup password the user still has to save outside the cluster.
    ///
    /// This concerns the volumes that are backed up to a bucket or folder. A volume that has no
    /// backups yet counts if it has a schedule.
    pub(crate) fn volumes_with_unsaved_password(&self) -> Vec<&str> {
        // A repository's password is derived from its name. So a user who has confirmed saving one
        // password has saved that of all repositories with the same name.
        let saved: BTreeSet<&str> = self
            .repositories()
            .filter(|(_, repository)| repository.is_password_saved.is_some())
            .map(|(_, repository)| repository.name.as_str())
            .collect();
        let mut names = Vec::new();
        for (name, volume) in
            self.volumes().filter(|(name, _)| self.configured_backup_location(name).is_some())
        {
            // Check the repository into which the volume's latest backup went, or was meant to go.
            let is_unsaved = match self.last_attempted_repository(volume) {
                Some(repository) => !saved.contains(repository.name.as_str()),
                None => self.volume_backup_options(name).every_ms.is_some(),
            };
            if is_unsaved {
                names.push(name);
            }
        }
        names
    }

    /// If a project other than the first declares `to: "s3"`, fills in the cluster's existing
    /// bucket, which only the first project can create.
    pub(super) fn share_own_bucket(&self, project: &ProjectName, declaration: &mut Declaration) {
        if project.is_first() {
            return;
        }
        let Some(options) = &mut declaration.backups else { return };
        let Some(declared) = &mut options.bucket else { return };

        // `to: "s3"` gives a bucket that the nodes access with their IAM role, not with a key.
        if declared.uses_role()
            && let Some(shared) = self.shared_bucket(project)
        {
            declared.clone_from(shared);
        }
    }
}
