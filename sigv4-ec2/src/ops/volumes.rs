//! EBS volumes: disks that outlive a machine, and can be attached to one machine in their zone at a
//! time.

use super::instances::PAGE_SIZE;
use crate::{Client, Error, Filter, Tags, reply::Element, retry::Idempotency};

/// An EBS volume of this account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// `vol-…`
    pub id: String,
    /// For example `eu-central-1a`.
    pub zone: String,
    /// The size in GiB.
    pub size_gib: u32,
    /// `creating`, `available`, `in-use`, `deleting`, `deleted` or `error`.
    pub state: String,
    /// Whether its data is encrypted.
    pub is_encrypted: bool,
    /// The volume's attachment, even if it is still being attached or detached.
    pub attachment: Option<VolumeAttachment>,
    /// Its tags.
    pub tags: Tags,
}

/// The connection between a volume and a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeAttachment {
    /// `i-…`
    pub instance: String,
    /// The name that was passed to [`Client::attach_volume`], like `/dev/xvdba`.
    pub device: String,
    /// `attaching`, `attached`, `detaching`, or `busy` if the machine does not release the volume.
    pub state: String,
}

impl Client {
    /// Creates an empty, encrypted volume of the type gp3. A repeated request with the same
    /// `client_token` (at most 64 ASCII characters) creates no second volume. Terminating a machine
    /// does not delete this volume.
    ///
    /// # Errors
    /// [`crate::ErrorCode::IdempotentParameterMismatch`] if the token was used with other
    /// parameters.
    pub fn create_volume(
        &self,
        zone: &str,
        size_gib: u32,
        client_token: &str,
        tags: &Tags,
    ) -> Result<Volume, Error> {
        let mut form = self.form("CreateVolume");
        form.put("AvailabilityZone", zone);
        form.number("Size", size_gib.into());
        form.put("VolumeType", "gp3");
        form.flag("Encrypted", true);
        form.put("ClientToken", client_token);
        form.tag_specifications(&["volume"], tags);
        self.ask(&form, Idempotency::Idempotent, read)
    }

    /// Begins to attach a volume. [`Client::describe_volumes`] shows when that is complete.
    ///
    /// # Errors
    /// EC2 refuses a volume that is not `available`, a machine in another zone, and a device name
    /// that is in use. After an [ambiguous](Error::is_ambiguous) error, the volume may be attached.
    pub fn attach_volume(&self, id: &str, instance: &str, device: &str) -> Result<(), Error> {
        self.change_attachment("AttachVolume", id, instance, device)
    }

    /// Begins to detach a volume, without force. [`Client::describe_volumes`] shows when that is
    /// complete.
    ///
    /// # Errors
    /// EC2 refuses unless this machine has the volume under this device name.
    pub fn detach_volume(&self, id: &str, instance: &str, device: &str) -> Result<(), Error> {
        self.change_attachment("DetachVolume", id, instance, device)
    }

    /// Sends a request to attach or detach a volume, depending on `action`.
    fn change_attachment(
        &self,
        action: &'static str,
        id: &str,
        instance: &str,
        device: &str,
    ) -> Result<(), Error> {
        let mut form = self.form(action);
        form.put("VolumeId", id);
        form.put("InstanceId", instance);
        form.put("Device", device);
        // Do not repeat the request after a lost answer: someone else may change the attachment in
        // between, so the caller must check the volume's state first.
        self.tell(&form, Idempotency::NotIdempotent)
    }

    /// Deletes a volume with its data. It is not an error if the volume does not exist any more.
    ///
    /// # Errors
    /// EC2 refuses a volume that is attached.
    pub fn delete_volume(&self, id: &str) -> Result<(), Error> {
        let mut form = self.form("DeleteVolume");
        form.put("VolumeId", id);
        self.tell(&form, Idempotency::Idempotent)
            .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
    }

    /// Lists the volumes that match all filters. The answer may be a few seconds old.
    pub fn describe_volumes(&self, filters: &[Filter]) -> Result<Vec<Volume>, Error> {
        let mut form = self.form("DescribeVolumes");
        form.filters(filters);
        let mut found = Vec::new();
        self.pages(&form, Some(PAGE_SIZE), |page| {
            found.extend(page.each("volumeSet", read)?);
            Ok(())
        })?;
        Ok(found)
    }
}

/// Parses a volume in an answer of EC2. Ignores attachments that are already `detached`.
fn read(item: Element<'_, '_>) -> Result<Volume, Error> {
    let attachment = |item: Element<'_, '_>| {
        Ok(VolumeAttachment {
            instance: item.need("instanceId")?,
            device: item.need("device")?,
            state: item.need("status")?,
        })
    };
    Ok(Volume {
        id: item.need("volumeId")?,
        zone: item.need("availabilityZone")?,
        size_gib: item.need_parsed("size")?,
        state: item.need("status")?,
        is_encrypted: item.is_true("encrypted"),
        attachment: item
            .each("attachmentSet", attachment)?
            .into_iter()
            .find(|attachment| attachment.state != "detached"),
        tags: item.tags(),
    })
}
