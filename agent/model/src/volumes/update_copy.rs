//! The backups that are made before a new image starts on a volume. The new program may change the
//! data so that the old program cannot read it, and a rollback to the old image does not undo that
//! change.

use super::copy_record::{BackupRef, restore_command};
use crate::base::units::utc;
use alloc::{format, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The backup of one volume for the update of one service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UpdateBackup {
    /// The volume's full name.
    #[n(0)]
    pub volume: String,
    #[n(1)]
    pub step: UpdateBackupStep,
    /// The plan has promised the backup, so the update stops if the backup fails.
    #[n(2)]
    pub is_required: bool,
    #[n(3)]
    pub before_update: Option<BackupRef>,
    /// The backup from before an earlier update that has failed, or that this update rolls back.
    /// The earlier update may have changed the data already.
    #[n(4)]
    pub before_earlier_update: Option<BackupRef>,
    /// `None`: there is no last pass, so `before_update` may lack writes of the old version
    /// (feature level 14, as is the next field).
    #[n(5)]
    pub last_pass: Option<LastPass>,
    /// Set if the service does not mount the volume, but its migration can reach it.
    #[n(6)]
    pub is_linked: Option<bool>,
}

/// The progress of the incremental backup between the end of the old task and the start of the new
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LastPass {
    /// The old version may still write.
    #[n(0)]
    Due,
    /// No task may start on the volume.
    #[n(1)]
    Running {
        /// When the service's old task had ended.
        #[n(0)]
        since_ms: u64,
        /// When the backup was requested. `None` while another task on the volume is stopping.
        #[n(1)]
        requested_ms: Option<u64>,
    },
    /// `UpdateBackup::before_update` has the old version's last state.
    #[n(2)]
    Finished,
    /// The pass took too long, and the update has continued without it.
    #[n(3)]
    Late,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum UpdateBackupStep {
    /// The update waits for a backup of this time or later.
    #[n(0)]
    Requested(#[n(0)] u64),
    #[n(1)]
    Finished,
    /// The reason, as text for the user.
    #[n(2)]
    Failed(#[n(0)] String),
    /// A node that the backup needs is lost. The update waits, and the backup is planned again when
    /// the volume's node is present (feature level 14).
    #[n(3)]
    Postponed,
}

impl UpdateBackup {
    pub fn is_awaited(&self) -> bool {
        matches!(self.step, UpdateBackupStep::Requested(_))
    }

    pub fn is_in_last_pass(&self) -> bool {
        matches!(self.last_pass, Some(LastPass::Running { .. }))
    }

    /// If the update waits for this backup only for a limited time, returns when the wait began.
    /// `is_on_device` says that the volume is on a device.
    pub fn limited_wait_since_ms(&self, is_on_device: bool) -> Option<u64> {
        match (&self.step, self.last_pass) {
            (_, Some(LastPass::Running { since_ms, .. })) => Some(since_ms),
            (UpdateBackupStep::Requested(since_ms), _)
                if self.is_linked.is_some() || is_on_device =>
            {
                Some(*since_ms)
            }
            _ => None,
        }
    }

    /// Returns the backup from before the update, if it has all that the old version has written.
    pub fn with_last_state(&self) -> Option<BackupRef> {
        if self.last_pass == Some(LastPass::Finished) { self.before_update } else { None }
    }

    fn failure(&self) -> Option<String> {
        let UpdateBackupStep::Failed(reason) = &self.step else { return None };
        Some(format!("volume {} was not backed up before the update: {reason}", self.volume))
    }

    /// Returns what the user needs to know about this volume's backups after a failed update.
    /// `offers_restore` says whether to name the commands that restore them.
    fn sentences(&self, offers_restore: bool) -> impl Iterator<Item = String> {
        let backup_failure = self.failure();
        // If an earlier update has failed too, it may have changed the data already. So the backup
        // from before that update is offered as well.
        let before_earlier_update = self
            .before_earlier_update
            .map(|backup| self.restore_hint(backup, "the earlier update", offers_restore));
        let before_this_update = self
            .before_update
            .map(|backup| self.restore_hint(backup, "the update", offers_restore));
        [backup_failure, before_earlier_update, before_this_update].into_iter().flatten()
    }

    /// Returns a sentence that tells the user about `backup`. `update` is the phrase for the update
    /// before which the backup was made.
    fn restore_hint(&self, backup: BackupRef, update: &str, offers_restore: bool) -> String {
        let volume = &self.volume;
        let time = utc(backup.at_ms);
        let snapshot = backup.snapshot();
        let command = restore_command(volume, &snapshot);
        if !offers_restore {
            format!(
                "volume {volume} was backed up before {update}, at {time} (snapshot {snapshot})"
            )
        } else if self.with_last_state() == Some(backup) {
            format!(
                "volume {volume} was backed up before {update}, at {time}, and {command} brings \
                 that data back"
            )
        } else {
            format!(
                "volume {volume} keeps its current data, which {update} may have changed; only if \
                 that data is damaged, restore the backup from before (it is from {time}, and \
                 lacks all later writes): {command}"
            )
        }
    }
}

/// The backups for the newest update of a service.
#[derive(Clone, Copy)]
pub struct UpdateBackups<'a>(pub &'a [UpdateBackup]);

impl<'a> UpdateBackups<'a> {
    pub fn of_volume(self, volume: &str) -> Option<&'a UpdateBackup> {
        self.0.iter().find(|backup| backup.volume == volume)
    }

    /// Returns the volumes whose last pass waits only for the end of the old task.
    pub fn due_last_passes(self) -> impl Iterator<Item = &'a str> {
        let due =
            self.0.iter().filter(|it| it.last_pass == Some(LastPass::Due) && !it.is_awaited());
        due.map(|backup| backup.volume.as_str())
    }

    /// Returns a note for the user while the newest version waits for a backup.
    pub fn waiting_note(&self) -> Option<String> {
        self.0
            .iter()
            .find(|backup| backup.is_awaited())
            .map(|backup| format!("volume {} is being backed up first", backup.volume))
    }

    /// Returns why the update must stop, if a promised backup has failed.
    pub fn required_backup_failure(&self) -> Option<String> {
        self.0.iter().filter(|backup| backup.is_required).find_map(UpdateBackup::failure)
    }

    /// Returns what a user must know about the service's data after a failed update: usually, how
    /// to restore the backups from before the update. If the update has stopped because a required
    /// backup failed, says instead that the new image has not run. The text is empty or begins with
    /// `; `, so that it can be appended to a message. It names a command only for the backups that
    /// `offers_restore` selects.
    pub fn restore_advice(&self, offers_restore: impl Fn(&UpdateBackup) -> bool) -> String {
        if self.required_backup_failure().is_some() {
            return "; the new image has not run, and if you retry the update, this failure no \
                    longer stops it"
                .into();
        }
        self.0
            .iter()
            .flat_map(|backup| backup.sentences(offers_restore(backup)))
            .map(|sentence| format!("; {sentence}"))
            .collect()
    }

    /// Lists the backups that have failed, and the backups of the service's own volumes from before
    /// an update that this update repairs or rolls back. Other backups are left out: the plan has
    /// announced them, and [`Self::restore_advice`] names them if the update fails.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for backup in self.0 {
            if backup.is_linked.is_some() {
                notes.extend(backup.failure());
                continue;
            }
            let without_routine_backup = UpdateBackup { before_update: None, ..backup.clone() };
            let offers_restore = true;
            notes.extend(without_routine_backup.sentences(offers_restore));
        }
        notes
    }
}
