//! Reads disks that have outlived their machines.
//!
//! A disk can be attached only in its own zone, where a new cluster may have no node. So `disco`
//! launches a temporary machine there, called the *reader*.

use super::super::{AwsProvider, error::aws_error, launch, parameter, tags};
use crate::{Provider as _, ProviderError, first_operation};
use disco_model::{
    base::ids::ClusterId,
    machines::instance::parameter::{SPOT, ZONE},
};
use sigv4_ec2::{Filter, Volume};
use std::collections::BTreeMap;

/// The tag of a reader. Its value is the id of the disk.
const READS_DISK: &str = "disco:reads-disk";
const READER_DEVICE: &str = "/dev/sdf";

/// An EBS volume that may hold the user's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataDisk {
    pub id: String,
    pub zone: String,
    pub gib: u32,
    pub cluster: Option<ClusterId>,
    /// The full name that the disk's volume had when the disk was created, and the volume's number.
    /// `None`: the disk was not created for a volume.
    pub volume: Option<(String, u64)>,
    /// The id of the instance that has the disk.
    pub attached_to: Option<String>,
}

impl From<Volume> for DataDisk {
    fn from(disk: Volume) -> DataDisk {
        // The tag `Name` is the cluster's name, a space, and the volume's name.
        let name = disk.tags.get(tags::NAME).and_then(|name| name.rsplit(' ').next());
        let number = disk.tags.get(tags::VOLUME).and_then(|number| number.parse().ok());
        DataDisk {
            cluster: tags::cluster_of(&disk.tags),
            volume: number.map(|number| (name.unwrap_or("NAME").to_owned(), number)),
            attached_to: disk.attachment.map(|attachment| attachment.instance),
            id: disk.id,
            zone: disk.zone,
            gib: disk.size_gib,
        }
    }
}

impl AwsProvider {
    /// Lists the cluster's disks that may hold the user's data: those of its volumes, and any other
    /// disk that is not attached, such as a root disk that has outlived its machine.
    pub fn data_disks(&self) -> Result<Vec<DataDisk>, ProviderError> {
        let all = self.disks(Filter::new("tag-key", [tags::CLUSTER]))?;
        let mut disks: Vec<DataDisk> = all.into_iter().map(DataDisk::from).collect();
        disks.retain(|disk| disk.volume.is_some() || disk.attached_to.is_none());
        disks.sort_by(|a, b| (&a.volume, &a.id).cmp(&(&b.volume, &b.id)));
        Ok(disks)
    }

    /// Looks up a disk in the region, whichever cluster it belongs to.
    pub fn find_disk(&self, id: &str) -> Result<Option<DataDisk>, ProviderError> {
        let found = self.client.describe_volumes(&[Filter::new("volume-id", [id])]);
        Ok(found.map_err(|e| aws_error("look for the disk", e))?.pop().map(DataDisk::from))
    }

    /// Launches a temporary machine in the zone of `disk`, through which `disco` can read a disk
    /// that has outlived its cluster's machines, and returns the machine's id.
    ///
    /// The machine is like those that `parameters` describe, but has no IAM role and is not a spot
    /// instance. `attempt` must differ between calls, or EC2 takes the launch for a repetition.
    pub fn launch_reader(
        &self,
        disk: &DataDisk,
        parameters: &BTreeMap<String, String>,
        user_data: String,
        attempt: u64,
    ) -> Result<String, ProviderError> {
        let mut parameters = parameters.clone();
        parameters.remove(parameter::INSTANCE_PROFILE);
        parameters.remove(SPOT);
        parameters.insert(ZONE.into(), disk.zone.clone());
        parameters.insert(parameter::LAUNCH_ATTEMPT.into(), format!("r{attempt}"));

        // A request needs a launch id and a node number. The reader is no node, so borrow the id of
        // the cluster's first launch, and use the number 0.
        let launch_id = first_operation(self.cluster);
        let mut request =
            launch::request(launch_id, 0, &self.cluster_name, &parameters, user_data)?;

        // Replace the tags. With the cluster's tag, `disco destroy` terminates the reader. Without
        // the tag for the launch id, the leader does not mistake the reader for a node.
        request.tags =
            tags::of_cluster(self.cluster, &format!("{} reads {}", self.cluster_name, disk.id));
        request.tags.insert(READS_DISK.into(), disk.id.clone());

        let launched = launch::run(&self.client, request, None::<sigv4_ec2::CpuCredits>);
        let instance = launched.map_err(|e| aws_error("launch an instance", e))?.pop();
        instance.map(|instance| instance.id).ok_or_else(|| ProviderError::Answer {
            what: "EC2 launched no instance and gave no reason".into(),
        })
    }

    /// Begins to attach the disk to `reader`, the temporary machine that `launch_reader` has
    /// launched.
    pub fn attach_to_reader(&self, disk: &str, reader: &str) -> Result<(), ProviderError> {
        super::propagation::until_known(|| self.client.attach_volume(disk, reader, READER_DEVICE))
            .map_err(|e| aws_error("attach the disk", e))
    }

    /// Terminates the temporary machines that were launched to read `disk`, which frees the disk.
    /// Returns the id of each that EC2 lists, and whether it was terminated already. EC2 may ignore
    /// the request for a new instance, so repeat the call until all are.
    pub fn terminate_readers(&self, disk: &str) -> Result<BTreeMap<String, bool>, ProviderError> {
        let filters = [self.cluster_filter(), Filter::tag(READS_DISK, disk)];
        let listed = self.client.describe_instances(&[], &filters);
        let mut readers = BTreeMap::new();
        for reader in listed.map_err(|e| aws_error("list the instances", e))? {
            if !reader.state.is_gone() {
                self.terminate(&reader.id)?;
            }
            readers.insert(reader.id, reader.state.is_gone());
        }
        Ok(readers)
    }
}
