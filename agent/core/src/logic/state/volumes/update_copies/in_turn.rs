//! Backs up a per-node volume when its node's turn in an update has come. A backup of all nodes
//! before the first one is updated would wait for absent devices, and be old by a late one's turn.
//!
//! These backups are best effort. The leader waits for one only for a limited time.

use super::{BackupCause, UpdateBackupPlan};
use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::{ids::NodeId, limits::DEVICE_BACKUP_WAIT_MS, per_node},
    services::{service::ServiceSpec, service_record::ServiceRecord, task::TaskRecord},
    volumes::{
        backup_options::{BackupOptions, VolumeBackupOptions},
        update_copy::UpdateBackupStep,
        volume::{BackupInTurn, VolumeRecord},
    },
};

/// How far the backup of one volume is, at its node's turn.
pub(crate) enum TurnBackup {
    Needed,
    /// It was requested at this time, and has not ended.
    Running(u64),
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Decides what happens to the volumes of the mount `pattern`, like `buffer@*`, before a new
    /// image starts on them. Returns `None` if none of them has data.
    pub(super) fn plan_backups_in_turn(
        &self,
        pattern: &str,
        options: Option<&BackupOptions>,
    ) -> Option<UpdateBackupPlan> {
        self.volumes_for(pattern).find(|(_, volume)| volume.is_filled == Some(true))?;
        let options =
            options.map_or(VolumeBackupOptions::default_for(pattern), |it| it.for_volume(pattern));
        Some(if options.every_ms.is_some() {
            UpdateBackupPlan::InTurn
        } else {
            UpdateBackupPlan::Off
        })
    }

    /// Returns the volumes of `node` whose backups must come before it gets `version` of `service`.
    /// `old_task` is the task that would be replaced, if there is one.
    pub(crate) fn backups_in_turn(
        &self,
        service: &ServiceRecord,
        version: u64,
        node: NodeId,
        old_task: Option<&TaskRecord>,
    ) -> Vec<(String, TurnBackup)> {
        let mut backups = Vec::new();
        let Some(spec) = service.specs.get(&version).filter(|it| it.has_per_node_volumes()) else {
            return backups;
        };
        let (Some(image), Some(node)) = (spec.image_fingerprint(), self.nodes.get(&node)) else {
            return backups;
        };
        let is_image_new = |volume: &VolumeRecord| match old_task {
            Some(task) => {
                self.spec_of(task).and_then(ServiceSpec::image_fingerprint) != Some(image)
            }
            None => {
                let writers = || volume.writers.iter().flatten();
                writers().next().is_some() && writers().all(|writer| writer.image != image)
            }
        };

        let spec = self.spec_on(spec, node.id);
        for name in spec.writable_mounts().into_iter().filter(|it| per_node::is_per_node(it)) {
            let Some(volume) = self.volume(name).filter(|it| is_image_new(it)) else { continue };
            let plan = self.plan_update_backup_of(name, self.project_backup_options(name));
            if !plan.is_some_and(UpdateBackupPlan::attempts_backup) {
                continue;
            }
            // A backup from before the node's last absence is too old.
            let request = volume.backups_in_turn.iter().flatten().find(|it| {
                it.service == service.name
                    && it.update == (version, image)
                    && it.since_ms >= node.since_ms
            });
            match request.map(|request| request.since_ms) {
                None => backups.push((name.to_owned(), TurnBackup::Needed)),
                Some(since_ms) if self.is_backup_pending(name, since_ms) => {
                    backups.push((name.to_owned(), TurnBackup::Running(since_ms)));
                }
                Some(_) => {}
            }
        }
        backups
    }

    fn is_backup_pending(&self, name: &str, since_ms: u64) -> bool {
        matches!(self.outcome_of_request(name, since_ms), (UpdateBackupStep::Requested(_), _))
    }

    /// Requests a backup of the volume `name`, before its node gets this `version` of `service`.
    /// The request is recorded even if no backup is possible, so that the update goes on.
    pub(in crate::logic::state::volumes) fn back_up_in_turn(
        &mut self,
        name: &str,
        service: String,
        version: u64,
    ) -> CommandOutcome {
        let spec = self.services.get(&service).and_then(|it| it.specs.get(&version));
        let Some(image) = spec.and_then(|spec| spec.image_fingerprint()) else {
            return CommandOutcome::Done;
        };
        let Some(volume) = self.volumes.as_mut().and_then(|it| it.by_name.get_mut(name)) else {
            return CommandOutcome::Done;
        };
        let requests = volume.backups_in_turn.get_or_insert_default();
        requests.retain(|it| it.service != service && self.services.contains_key(&it.service));
        requests.push(BackupInTurn { service, update: (version, image), since_ms: self.stamp_ms });
        requests.shrink_to_fit();
        self.request_backup(name, None, BackupCause::Change);
        CommandOutcome::Done
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether an update may still be waiting at `now_ms` for the backup of this per-node volume.
    pub(crate) fn is_awaited_in_turn(&self, name: &str, now_ms: u64) -> bool {
        let mut requests =
            self.volume(name).into_iter().flat_map(|it| it.backups_in_turn.iter().flatten());
        requests.any(|request| {
            now_ms < request.since_ms + DEVICE_BACKUP_WAIT_MS
                && self.is_backup_pending(name, request.since_ms)
        })
    }
}
