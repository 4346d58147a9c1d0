//! The disks of volumes are EBS volumes, which we recognize by their tags.
//!
//! Each call first asks EC2 where the disk is, and then makes at most one change. No call waits for
//! EC2 to complete the change: the leader repeats the call until the answer says that the step is
//! done.

use super::{
    AwsProvider,
    error::{ATTACH_DISK, CREATE_DISK, DELETE_DISK, DETACH_DISK, LIST_DISKS, aws_error},
    tags,
};
use crate::ProviderError;
use disco_model::volumes::disk::{DiskAnswer, DiskAttachment, DiskCall, DiskChange};
use sigv4_ec2::{Filter, InstanceState, Volume};

/// The state of a disk whose hardware has failed. EC2 never repairs it (EBS User Guide, "Amazon EBS
/// volume states").
const FAILED: &str = "error";

impl AwsProvider {
    /// Carries out one of the leader's calls for the EBS disk of a volume. No call waits for EC2 to
    /// finish: the leader repeats it until the answer says that the step is done.
    pub(super) fn carry_out_for_disk(&self, call: &DiskCall) -> Result<DiskAnswer, ProviderError> {
        match call {
            DiskCall::Create { number, name, gib, zone } => {
                self.create_disk(*number, name, *gib, zone)
            }
            DiskCall::Attach { id, at: attachment } => self.attach_disk(id, attachment),
            // `is_closed` says that the node no longer uses the disk. Without that assurance, the
            // disk is detached only from a stopped or terminated machine.
            DiskCall::Detach { id, at: attachment, is_closed } => {
                self.detach_disk(id, attachment, *is_closed)
            }
            DiskCall::Delete { number } => self.delete_disk(*number),
            DiskCall::List => {
                let with_volume_number =
                    |disk: Volume| Some((disk.tags.get(tags::VOLUME)?.parse().ok()?, disk.id));
                Ok(DiskAnswer::Listed(
                    self.all_disks()?.into_iter().filter_map(with_volume_number).collect(),
                ))
            }
        }
    }

    /// Lists the disks of all volumes of the cluster, without the root disks of its machines.
    fn all_disks(&self) -> Result<Vec<Volume>, ProviderError> {
        self.disks(Filter::new("tag-key", [tags::VOLUME]))
    }

    /// Lists the cluster's disks that match the filter and are not being deleted.
    pub(super) fn disks(&self, filter: Filter) -> Result<Vec<Volume>, ProviderError> {
        let volumes = self
            .client
            .describe_volumes(&[self.cluster_filter(), filter])
            .map_err(|e| aws_error(LIST_DISKS, e))?;
        Ok(volumes
            .into_iter()
            .filter(|disk| !["deleting", "deleted"].contains(&disk.state.as_str()))
            .collect())
    }

    /// Creates the EBS disk for the volume with this `number` and full `name`, unless it exists
    /// already. Either way, the answer has the disk's id, so the call can be repeated safely.
    fn create_disk(
        &self,
        number: u64,
        name: &str,
        gib: u32,
        zone: &str,
    ) -> Result<DiskAnswer, ProviderError> {
        // Two things prevent a second disk: the search by tag, and the client token (EC2's
        // idempotency key). Both are needed, because EC2 does not list a new disk at once, and
        // forgets a token after a while.
        let disk = match self.disks(Filter::tag(tags::VOLUME, number.to_string()))?.pop() {
            Some(disk) => disk,
            None => {
                let mut tags =
                    tags::of_cluster(self.cluster, &format!("{} {name}", self.cluster_name));
                tags.insert(tags::VOLUME.into(), number.to_string());
                let token = format!("{}-disk-{number}", self.cluster);
                self.client
                    .create_volume(zone, gib, &token, &tags)
                    .map_err(|e| aws_error(CREATE_DISK, e))?
            }
        };
        Ok(DiskAnswer::Changed(DiskChange::Created(disk.id)))
    }

    /// Takes the next step towards attaching the disk `id` to the machine and device in `target`,
    /// without waiting for EC2.
    ///
    /// The answer is `Attached` once that is done, `Found` if the disk is attached somewhere else,
    /// and otherwise `Waits`, after which the leader repeats the call.
    fn attach_disk(&self, id: &str, target: &DiskAttachment) -> Result<DiskAnswer, ProviderError> {
        let Some(disk) = self.disks(Filter::new("volume-id", [id]))?.pop() else {
            return Ok(DiskAnswer::Waits(format!(
                "EC2 does not list {id}; if it was deleted, `disco volume restore` restores a \
                 backup"
            )));
        };

        Ok(match (attachment_of(&disk), state_of(&disk)) {
            // The disk is attached elsewhere, so the leader must change its record.
            (Some(attachment), _) if attachment != *target => {
                DiskAnswer::Changed(DiskChange::Found(attachment))
            }
            // The disk's hardware has failed, whatever the state of its attachment. The answer's
            // text tells the user to restore a backup.
            (_, state) if disk.state == FAILED => waits(&disk, state),
            (Some(_), "attached") => DiskAnswer::Changed(DiskChange::Attached),
            (None, "available") => {
                self.client
                    .attach_volume(id, &target.machine, &target.device)
                    .map_err(|e| aws_error(ATTACH_DISK, e))?;
                waits(&disk, "attaching")
            }
            (_, state) => waits(&disk, state),
        })
    }

    /// Takes the next step towards detaching the disk `id` from the machine and device in
    /// `expected`, without waiting for EC2. `is_closed` is true if the node has confirmed that it
    /// has unmounted the disk. Otherwise the disk stays attached until its machine is stopped or
    /// terminated.
    ///
    /// The answer is `Detached` if the disk is free or no longer listed, `Found` if it is attached
    /// somewhere else, and otherwise `Waits`, after which the leader repeats the call.
    fn detach_disk(
        &self,
        id: &str,
        expected: &DiskAttachment,
        is_closed: bool,
    ) -> Result<DiskAnswer, ProviderError> {
        let disk = self.disks(Filter::new("volume-id", [id]))?.pop();
        let Some((attachment, disk)) = disk.and_then(|disk| Some((attachment_of(&disk)?, disk)))
        else {
            return Ok(DiskAnswer::Changed(DiskChange::Detached));
        };

        if attachment != *expected {
            return Ok(DiskAnswer::Changed(DiskChange::Found(attachment)));
        }
        if state_of(&disk) == "detaching" {
            return Ok(waits(&disk, "detaching"));
        }

        // Do not detach a disk that may still be written to. A machine that is still stopping or
        // shutting down may write.
        if !is_closed
            && !matches!(
                self.instance_of_cluster(&expected.machine)?.state,
                InstanceState::Stopped | InstanceState::Terminated
            )
        {
            return Ok(DiskAnswer::Waits(format!(
                "EC2 does not report {} as stopped or terminated",
                expected.machine
            )));
        }

        self.client
            .detach_volume(id, &expected.machine, &expected.device)
            .map_err(|e| aws_error(DETACH_DISK, e))?;
        Ok(waits(&disk, if state_of(&disk) == "busy" { "busy" } else { "detaching" }))
    }

    /// Deletes the disk of the volume with this `number`. If the disk is still attached, reports
    /// the attachment instead.
    fn delete_disk(&self, number: u64) -> Result<DiskAnswer, ProviderError> {
        for disk in self.disks(Filter::tag(tags::VOLUME, number.to_string()))? {
            if let Some(attachment) = attachment_of(&disk) {
                return Ok(DiskAnswer::Changed(DiskChange::Found(attachment)));
            }
            self.client.delete_volume(&disk.id).map_err(|e| aws_error(DELETE_DISK, e))?;
        }
        Ok(DiskAnswer::Deleted)
    }
}

/// Returns the machine and device to which the disk is attached, if any.
fn attachment_of(disk: &Volume) -> Option<DiskAttachment> {
    disk.attachment.as_ref().map(|attachment| DiskAttachment {
        machine: attachment.instance.clone(),
        device: attachment.device.clone(),
    })
}

/// The state of the disk's attachment, or of the disk itself if it is not attached.
fn state_of(disk: &Volume) -> &str {
    disk.attachment.as_ref().map_or(&disk.state, |attachment| &attachment.state)
}

/// Builds the answer that the step is not done yet, because EC2 reports the disk in this `state`.
fn waits(disk: &Volume, state: &str) -> DiskAnswer {
    let state = if disk.state == FAILED {
        "error, so its data is lost: `disco volume restore` puts a backup on a new disk"
    } else {
        state
    };
    DiskAnswer::Waits(format!("EC2 reports {} as {state}", disk.id))
}
