//! Converts the records that earlier releases wrote.
//!
//! Such records reach a higher feature level in two ways: an upgrade is finished, or a cluster
//! backup is restored into a newer cluster. Both use the one list in this file.

use crate::logic::{levels, state::State};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Raises the feature level to `new_level`, and converts the records for each feature that this
    /// turns on. Does nothing if the state has that level already.
    ///
    /// Logs of earlier releases are replayed through this function, so a new step must act only if
    /// it turns on its own feature.
    pub(in crate::logic::state) fn raise_feature_level(&mut self, new_level: u32) {
        let old_level = self.feature_level();
        if new_level <= old_level {
            return;
        }
        let turns_on = |feature: u32| old_level < feature && feature <= new_level;

        // These steps read the records by the rules of the old level.
        if turns_on(levels::FILLED_VOLUMES) {
            self.mark_older_volumes();
        }
        if turns_on(levels::COMPARED_MIRRORS) {
            self.mark_older_mirrors();
        }
        if turns_on(levels::UNIQUE_FOLDER_NAMES) {
            self.record_older_plain_names();
        }
        if turns_on(levels::STACK_FAILOVER) {
            self.date_older_jobs();
        }
        if turns_on(levels::HELD_IMAGES) {
            self.forget_unreliable_tags();
        }
        if turns_on(levels::FAILOVER_RESTARTS) {
            self.date_older_deploys();
        }

        // These steps need the rules of the new level.
        self.feature_level = Some(new_level);
        if turns_on(levels::TIES) {
            self.record_homes();
        }
        if turns_on(levels::DESCRIPTIONS) {
            self.limit_labels();
        }
        if turns_on(levels::MISSING_DATA) {
            self.update_folder_uses();
        }
        if turns_on(levels::WANTED_UPLOADS) {
            self.record_older_uploads();
        }
        if turns_on(levels::AUTO_RESTART) {
            self.mark_older_services_long_running();
        }
        if turns_on(levels::DEVICES) {
            self.decide_older_placements();
        }
        if turns_on(levels::TURNS) {
            self.record_older_device_versions();
        }

        // These steps run at every raise, and skip the records that are converted already.
        self.begin_history();
        self.keep_only_keys_of_tokens();
        self.list_admins();
        self.assign_user_ids();
    }
}
