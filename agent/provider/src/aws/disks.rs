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
    pub(super) fn carry_out_for_disk(&self, call: &DiskCall) -> Result<DiskAnswer, ProviderError> {
        match call {
            DiskCall::Create { number, name, gib, zone } => {
                self.create_disk(*number, name, *gib, zone)
            }
            DiskCall::Attach { id, at } => self.attach_disk(id, at),
            DiskCall::Detach { id, at, is_closed } => self.detach_disk(id, at, *is_closed),
            DiskCall::Delete { number } => self.delete_disk(*number),
            DiskCall::List => {
                let numbered =
                    |disk: Volume| Some((disk.tags.get(tags::VOLUME)?.parse().ok()?, disk.id));
                Ok(DiskAnswer::Listed(self.all_disks()?.into_iter().filter_map(numbered).collect()))
            }
        }
    }

    /// Lists the disks of all volumes of the cluster, without the root disks of its machines.
    fn all_disks(&self) -> Result<Vec<Volume>, ProviderError> {
        self.disks(Filter::new("tag-key", [tags::VOLUME]))
    }

    /// Lists the cluster's disks that match the filter and are not being deleted.
    pub(super) fn disks(&self, filter: Filter) -> Result<Vec<Volume>, ProviderError> {
        let found = self
            .client
            .describe_volumes(&[self.cluster_filter(), filter])
            .map_err(|e| aws_error(LIST_DISKS, e))?;
        Ok(found
            .into_iter()
            .filter(|disk| !["deleting", "deleted"].contains(&disk.state.as_str()))
            .collect())
    }

    /// Creates the disk for the volume with this `number`, unless the disk exists already.
    fn create_disk(
        &self,
        number: u64,
        name: &str,
        gib: u32,
        zone: &str,
    ) -> Result<DiskAnswer, ProviderError> {
        // EC2 forgets a client token after a while, and does not list a new disk at once. So we
        // need both the tag and the token.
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

    /// Takes the next step towards attaching a disk as `at` describes. If the disk is attached
    /// elsewhere, reports that attachment instead.
    fn attach_disk(&self, id: &str, at: &DiskAttachment) -> Result<DiskAnswer, ProviderError> {
        let Some(disk) = self.disks(Filter::new("volume-id", [id]))?.pop() else {
            return Ok(DiskAnswer::Waits(format!(
                "EC2 does not list {id}; if it was deleted, `disco volume restore` restores a \
                 backup"
            )));
        };

        Ok(match (place_of(&disk), state_of(&disk)) {
            (Some(place), _) if place != *at => DiskAnswer::Changed(DiskChange::Found(place)),
            (_, state) if disk.state == FAILED => waits(&disk, state),
            (Some(_), "attached") => DiskAnswer::Changed(DiskChange::Attached),
            (None, "available") => {
                self.client
                    .attach_volume(id, &at.machine, &at.device)
                    .map_err(|e| aws_error(ATTACH_DISK, e))?;
                waits(&disk, "attaching")
            }
            (_, state) => waits(&disk, state),
        })
    }

    /// Takes the next step towards detaching a disk from `at`. Unless the node has closed the disk
    /// (`is_closed`), waits until the machine is stopped or terminated.
    fn detach_disk(
        &self,
        id: &str,
        at: &DiskAttachment,
        is_closed: bool,
    ) -> Result<DiskAnswer, ProviderError> {
        let disk = self.disks(Filter::new("volume-id", [id]))?.pop();
        let Some((place, disk)) = disk.and_then(|disk| Some((place_of(&disk)?, disk))) else {
            return Ok(DiskAnswer::Changed(DiskChange::Detached));
        };

        if place != *at {
            return Ok(DiskAnswer::Changed(DiskChange::Found(place)));
        }
        if state_of(&disk) == "detaching" {
            return Ok(waits(&disk, "detaching"));
        }

        // Do not detach a disk that may still be written to. A machine that is still stopping or
        // shutting down may write.
        if !is_closed
            && !matches!(
                self.instance_of_cluster(&at.machine)?.state,
                InstanceState::Stopped | InstanceState::Terminated
            )
        {
            return Ok(DiskAnswer::Waits(format!(
                "EC2 does not report {} as stopped or terminated",
                at.machine
            )));
        }

        self.client
            .detach_volume(id, &at.machine, &at.device)
            .map_err(|e| aws_error(DETACH_DISK, e))?;
        Ok(waits(&disk, if state_of(&disk) == "busy" { "busy" } else { "detaching" }))
    }

    /// Deletes the disk of the volume with this `number`. If the disk is still attached, reports
    /// the attachment instead.
    fn delete_disk(&self, number: u64) -> Result<DiskAnswer, ProviderError> {
        for disk in self.disks(Filter::tag(tags::VOLUME, number.to_string()))? {
            if let Some(place) = place_of(&disk) {
                return Ok(DiskAnswer::Changed(DiskChange::Found(place)));
            }
            self.client.delete_volume(&disk.id).map_err(|e| aws_error(DELETE_DISK, e))?;
        }
        Ok(DiskAnswer::Deleted)
    }
}

/// Returns the machine and device to which the disk is attached, if any.
fn place_of(disk: &Volume) -> Option<DiskAttachment> {
    disk.attachment.as_ref().map(|found| DiskAttachment {
        machine: found.instance.clone(),
        device: found.device.clone(),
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
