//! The tags by which we recognize our own resources. No other program uses their namespace.

use disco_model::base::ids::{ClusterId, OperationId};
use sigv4_ec2::Tags;

/// The cluster that a resource belongs to. Everything that we create has this tag.
pub const CLUSTER: &str = "disco:cluster-id";
/// The unique id of the launch that created the instance.
pub(crate) const OPERATION: &str = "disco:operation";
/// The instance's number in the cluster, like the 3 in the node name `n3`.
pub(crate) const ORDINAL: &str = "disco:ordinal";
/// The number of the volume that a disk belongs to. The root disks of machines do not have this
/// tag.
pub const VOLUME: &str = "disco:volume";
/// The name that Amazon's console shows.
pub const NAME: &str = "Name";

/// The tags of every resource of a cluster.
pub fn of_cluster(cluster: ClusterId, name: &str) -> Tags {
    [(CLUSTER, cluster.to_string()), (NAME, shown(name))]
        .map(|(key, value)| (key.to_owned(), value))
        .into()
}

/// The tags of an instance and its disk.
pub(crate) fn of_instance(operation: OperationId, ordinal: u32, cluster_name: &str) -> Tags {
    let mut tags = of_cluster(operation.cluster, &format!("{cluster_name} n{ordinal}"));
    tags.insert(OPERATION.into(), operation.to_string());
    tags.insert(ORDINAL.into(), ordinal.to_string());
    tags
}

pub fn cluster_of(tags: &Tags) -> Option<ClusterId> {
    tags.get(CLUSTER)?.parse().ok()
}

pub fn operation_of(tags: &Tags) -> Option<OperationId> {
    tags.get(OPERATION)?.parse().ok()
}

pub fn ordinal_of(tags: &Tags) -> Option<u32> {
    tags.get(ORDINAL)?.parse().ok()
}

/// Makes a name valid as a tag value: replaces other characters with `-`, and keeps at most 200
/// characters. EC2 accepts letters, digits, spaces and `+ - = . _ : / @` (Tag your Amazon EC2
/// resources, "Tag restrictions").
pub fn shown(name: &str) -> String {
    name.chars()
        .map(|c| if c.is_alphanumeric() || " +-=._:/@".contains(c) { c } else { '-' })
        .take(200)
        .collect()
}
