//! Whether a node can keep a mirrored volume.

use super::mirror::MirrorSupport;
use crate::{cluster::node::NodeRecord, machines::node_image::is_volunteer};
use alloc::{format, string::String};

/// Checks that a node can be the writer or the mirror of a volume.
///
/// # Errors
/// What the node lacks to be a writer or a mirror, for the user.
pub fn check_support(node: &NodeRecord) -> Result<(), String> {
    let name = &node.name;
    match node.offer().mirrors {
        // A volunteer could read the data, and change it on the other node.
        _ if is_volunteer(node) => Err(format!("{name} is a volunteer's node")),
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
