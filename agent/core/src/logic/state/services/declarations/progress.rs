//! Records the progress of a service's update (its *rollout*), and cleans up when it is complete.
//!
//! All managers must compute the same state. So `allows(levels::X)` keeps a newer rule off until
//! the whole cluster runs the release that added it. X is only a label for that release.

use super::no_service;
use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome, events::bounded},
};
use disco_model::{
    base::limits::EVENT_TEXT_BYTES_MAX,
    services::{service::service_of_one_off, service_record::Rollout},
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records the leader's verdict on the update of the service `name` to `version`, and acts on
    /// it. An update that has stopped may be rolled back. Refuses if the service has another
    /// version by now.
    pub(in crate::logic::state) fn record_rollout(
        &mut self,
        name: &str,
        version: u64,
        mut progress: Rollout,
    ) -> CommandOutcome {
        let attempt = self.attempt_of(name);
        let version_name = self.version_text(name, version);
        let updates_health = self.allows(levels::CONDITIONS);
        let Some(service) = self.services.get_mut(name) else { return no_service(name) };
        if service.version != version {
            return CommandOutcome::refused(
                "stale",
                format!("service `{name}` is at version {}", service.version),
            );
        }

        // Bound the reason's length. It ends with sentences about each backup before the update, so
        // the limit grows with their number.
        if let Rollout::Stopped(reason) = &mut progress {
            let backups = service.backups_before_update().0.len();
            *reason = bounded(reason, EVENT_TEXT_BYTES_MAX * (1 + 4 * backups));
        }
        if service.rollout == progress {
            return CommandOutcome::Done;
        }

        service.rollout = progress.clone();
        if let Some(late) = &mut service.late_update {
            late.is_suspended = false;
        }
        match progress {
            // The version counts as deployed since its rollout first completed.
            Rollout::Done if service.has_resumed_rollout() => {
                self.forget_updated_nodes(name);
                self.update_health_of(Some(name));
            }
            Rollout::Done => {
                let is_rollback = service.rollback_reason.is_some();
                self.forget_updated_nodes(name);
                self.handle_completed_update(name, &version_name, is_rollback);
            }
            Rollout::Stopped(reason) => {
                if updates_health {
                    service.healthy = false;
                }
                self.give_up_migration(name);
                self.event(
                    "service.degraded",
                    name,
                    &format!("the update to {version_name} stopped: {reason}"),
                );
                self.roll_back_failed_update(name, &reason, attempt);
            }
            Rollout::InProgress => {}
        }
        self.drop_unused_specs(name);
        CommandOutcome::Done
    }

    /// Clears what was recorded about the service `name` only for the duration of its update.
    fn clear_records_of_completed_update(&mut self, name: &str) {
        // Files that `disco restart` uploads carry a mark until the nodes have installed them.
        self.unmark_delivered_uploads(name);
        self.forget_failure(name);
        // The new image works with the data, so trim the list of older images that wrote to its
        // volumes.
        self.forget_other_writers(name);
    }

    /// Adds the events for the completed update of the service `name`, and clears the records that
    /// were needed only while it could still fail. `version_name` is a text like `version 3`.
    fn handle_completed_update(&mut self, name: &str, version_name: &str, is_rollback: bool) {
        // `reworded` picks the old wording until the cluster's upgrade is finished.
        let wording = format!("the update to {version_name} is complete");
        let old_wording = format!("{version_name} runs");
        self.event("service.updated", name, &self.reworded(wording, old_wording));

        // A rollback does not count as a deployment, except in older releases.
        if !is_rollback || !self.allows(levels::FAILED_UPDATES) {
            self.deploy_event("service.deployed", name, version_name);
        }

        // Record the time, since the update may have migrated a database. If a failover later
        // restores a backup from before this time, the migration must run again.
        self.note_completed_update(name);
        self.clear_records_of_completed_update(name);
        // If the update has moved the service to another node, that may become its preferred node.
        self.update_home_after_rollout(name);

        // Older releases lack these two steps.
        if self.allows(levels::CONDITIONS) {
            // Recompute whether this one service is healthy.
            self.update_health_of(Some(name));
            // In a project that is deployed from git, a slow update may have marked its commit as
            // failed. Mark the commit as deployed if all its services are ready now.
            self.note_late_success(name);
        }
    }

    /// Adds a deploy event, except for the temporary services of `disco run`, builds and
    /// migrations.
    pub(in crate::logic::state::services) fn deploy_event(
        &mut self,
        event: &str,
        service: &str,
        text: &str,
    ) {
        if self.allows(levels::DEPLOY_EVENTS) && service_of_one_off(service).is_none() {
            self.event(event, service, text);
        }
    }
}
