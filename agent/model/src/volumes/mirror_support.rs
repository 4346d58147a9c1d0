//! Whether a node can keep a mirrored volume.

use super::mirror::MirrorSupport;
use crate::cluster::node::NodeRecord;
use alloc::{format, string::String};

/// Checks that a node can hold one of the two copies of a mirrored volume, which the kernel module
/// DRBD keeps in sync.
///
/// # Errors
/// A message that tells the user why the node cannot.
pub fn check_support(node: &NodeRecord) -> Result<(), String> {
    let name = &node.name;
    match node.offer().mirrors {
        // A volunteer lends a machine to the cluster, and is not trusted. They could read the data,
        // and change it on the other node.
        _ if node.is_volunteer() => Err(format!("{name} is a volunteer's node")),
        _ if node.is_device() => Err(format!("{name} is a device")),
        Some(MirrorSupport::Ready) => Ok(()),
        Some(MirrorSupport::LacksRoot) => Err(format!("{name} runs without root")),
        Some(MirrorSupport::LacksModule) => {
            Err(format!("the kernel of {name} lacks the module `drbd`"))
        }
        Some(MirrorSupport::Unusable) => Err(format!(
            "{name} cannot use its module `drbd`: it is not version 8.4, other software has \
             loaded it, or the node is in a container"
        )),
        None => Err(format!("{name} has not said yet whether it has the module `drbd`")),
    }
}
