//! Resets the options that a user has deleted from cluster.js.
//!
//! An option of the cluster has the value that cluster.js declares. Otherwise it has its *stored*
//! value, which comes from client.js, or else its default.

use crate::logic::{levels, state::State};
use disco_model::{
    cluster::settings::{DnsProvider, OptionOrigins, Settings, SettingsChange},
    projects::{
        plan_line::PlannedChange,
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    volumes::backup_options::BackupOptions,
};
use std::collections::BTreeSet;

/// The options that decide when machines are launched or terminated.
const MACHINE_OPTIONS: [&str; 4] = ["max_launches_per_hour", "max_nodes", "nodes", "replace_after"];
/// What messages call the option `to` of `cluster.backups()`.
const DESTINATION: &str = "the backup destination";

/// Frozen: replaying the log can call these methods.
impl State {
    /// Marks the options that the declaration of a new version lacks, so that they are reset. A
    /// rollback resets nothing, and so gets the current backup destination if it names none.
    /// Returns whether it has got that destination.
    pub(crate) fn complete_options(
        &self,
        project: &ProjectName,
        declaration: &mut Declaration,
        is_rollback: bool,
    ) -> bool {
        if !is_rollback {
            if let Some(origins) = self.option_origins(project) {
                declaration.settings.deleted = &origins.declared - &declaration.settings.options();
            }
            return false;
        }
        let Some(current) = self.deleted_destination(project, declaration) else { return false };
        let options = declaration.backups.get_or_insert_default();
        options.bucket.clone_from(&current.bucket);
        options.folder.clone_from(&current.folder);
        true
    }

    fn option_origins(&self, project: &ProjectName) -> Option<&OptionOrigins> {
        self.script_of(project)?.option_origins.as_deref()
    }

    /// Returns the project's backup options if they have a destination, and `declaration` names
    /// none. `to: "node"` counts as naming one.
    fn deleted_destination(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Option<&BackupOptions> {
        let names_one = declaration.backups.as_ref().is_some_and(|options| {
            options.external_storage().is_some() || options.stays_on_nodes.is_some()
        });
        if names_one || !self.allows(levels::DELETED_OPTIONS) {
            return None;
        }
        let current = self.script_of(project)?.backups.as_deref()?;
        current.external_storage().map(|_| current)
    }

    /// Returns the current settings, in which the options `deleted` have their stored values.
    pub(in crate::logic::state) fn settings_without(&self, deleted: &BTreeSet<String>) -> Settings {
        let mut settings = self.settings.clone();
        if let Some(origins) = &self.script.option_origins {
            settings.copy_options(deleted, &origins.stored);
        }
        settings
    }

    /// Lists the resets that need a confirmation of their own, because backups or machines depend
    /// on them.
    fn guarded_resets(&self, project: &ProjectName, declaration: &Declaration) -> Vec<String> {
        let mut options =
            self.settings_without(&declaration.settings.deleted).differences(&self.settings);
        options.retain(|option| MACHINE_OPTIONS.contains(&option.as_str()));
        options.extend(self.deleted_destination(project, declaration).map(|_| DESTINATION.into()));
        Vec::from_iter(options)
    }

    /// Checks that a user has confirmed the guarded resets of a new `version`.
    pub(super) fn check_resets(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
        version: &ModuleSet,
    ) -> Result<(), String> {
        let options = self.guarded_resets(project, declaration);
        if options.is_empty() || version.scope().resets_options {
            return Ok(());
        }
        Err(format!(
            "cluster.js no longer sets {}: declare a value, or run `disco apply --reset-options`",
            options.join(", ")
        ))
    }

    /// Whether the project was deployed before the upgrade, so that the state has yet to learn which
    /// options its script declares.
    pub(crate) fn lacks_option_origins(&self, project: &ProjectName) -> bool {
        project.is_first()
            && self.allows(levels::DELETED_OPTIONS)
            && self.script.applied != 0
            && self.script.option_origins.is_none()
    }

    /// Records which options the project's script declares. Call this before `change` takes effect.
    pub(super) fn record_declared_options(
        &mut self,
        project: &ProjectName,
        change: &SettingsChange,
    ) {
        if !project.is_first() || !self.allows(levels::DELETED_OPTIONS) {
            return;
        }
        let defaults = Settings::default();
        let mut inherited = BTreeSet::new();
        if self.lacks_option_origins(project) {
            inherited = self.settings.differences(&defaults);
            // `dns: null` has the same effect as the default.
            if self.settings.dns == Some(DnsProvider::People) {
                inherited.remove("dns");
            }
        }
        let origins = self.script.option_origins.get_or_insert_with(|| {
            let stored = self.settings.clone();
            Box::new(OptionOrigins { stored, inherited, declared: BTreeSet::new() })
        });

        // Once the script declares an option of unknown origin, that value counts as the script's.
        let declared = change.options();
        origins.stored.copy_options(&(&origins.inherited & &declared), &defaults);
        origins.inherited = &origins.inherited - &declared;
        origins.declared = &(&origins.declared - &change.deleted) | &declared;
    }

    /// Stores the values of `change`, which comes from client.js or a command. `new` has the
    /// settings with that change, and gets back the values that cluster.js declares.
    pub(in crate::logic::state) fn store_options(
        &mut self,
        change: &SettingsChange,
        new: &mut Settings,
    ) {
        let Some(origins) = &mut self.script.option_origins else { return };
        let options = change.options();
        origins.stored.copy_options(&options, new);
        origins.inherited = &origins.inherited - &options;
        new.copy_options(&origins.declared, &self.settings);
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns the plan's lines about guarded resets, and about options that stay although
    /// `declaration` lacks them.
    pub(crate) fn option_lines(
        &self,
        project: &ProjectName,
        declaration: &Declaration,
    ) -> Vec<PlannedChange> {
        let mut lines = Vec::new();
        let options = self.guarded_resets(project, declaration);
        if !options.is_empty() {
            lines.push(PlannedChange::OptionsReset { options });
        }
        if let Some(origins) = self.option_origins(project) {
            let options = Vec::from_iter(&origins.inherited - &declaration.settings.options());
            if !options.is_empty() {
                lines.push(PlannedChange::OptionsKept { options });
            }
        }
        lines
    }
}
