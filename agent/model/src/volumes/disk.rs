//! Disks: volumes on a block device of the provider (EBS). A disk outlives its machine, and can go
//! to another machine in its zone.
//!
//! A disk passes through the steps of [`DiskStep`]. Each step has one call, either to the provider
//! or to the disk's node, and every leader may repeat that call. A call may also arrive late, so
//! each call names the situation for which it was made: the provider checks the [`DiskAttachment`],
//! and the node checks `DiskRecord::generation`.

use crate::base::ids::NodeId;
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

pub use crate::machines::instance::DiskSite;

/// The largest `disk`, in GiB. Every region of AWS offers gp3 volumes of this size.
pub(crate) const DISK_GIB_MAX: u32 = 16 << 10;
/// The maximum number of disks on a machine. Most Nitro instances have 28 slots, and network
/// interfaces and the root disk need some.
pub const DISKS_PER_NODE_MAX: usize = 24;
/// How many device names a machine has. A name is used only once, because an attachment under a
/// reused name can get stuck in EC2.
pub const DEVICES_MAX: u32 = 102;

/// The disk of a volume, in the replicated state. `VolumeRecord::node` is the node that has the
/// disk, is getting it, or had it last.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiskRecord {
    /// The size in GiB. It never changes.
    #[n(0)]
    pub gib: u32,
    /// The provider's zone, like `eu-central-1a`. It never changes.
    #[n(1)]
    pub zone: String,
    /// The provider's id, like `vol-0a1b`; `None` until the provider has created the disk.
    #[n(2)]
    pub id: Option<String>,
    /// Where the disk is attached, or will be. In the step `Free`: where it was last.
    #[n(3)]
    pub attachment: DiskAttachment,
    #[n(4)]
    pub step: DiskStep,
    /// Increases with each step. An answer or an order of an earlier generation has no effect.
    #[n(5)]
    pub generation: u64,
    /// When the step began.
    #[n(6)]
    pub since_ms: u64,
    /// Whether a node has created the file system. Until then, no task gets the disk. Afterwards,
    /// no node formats it.
    #[n(7)]
    pub is_formatted: bool,
    /// The node to which the user has asked to move the volume.
    #[n(8)]
    pub moves_to: Option<NodeId>,
}

/// The steps in their usual order. After `Free`, a disk continues with `Attach`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DiskStep {
    /// The provider creates the disk.
    #[n(0)]
    Create,
    /// The provider attaches the disk to the node's machine.
    #[n(1)]
    Attach,
    /// The node finds the device, and makes or checks the file system.
    #[n(2)]
    Open,
    /// The only step in which tasks and backups may use the disk.
    #[n(3)]
    Ready,
    /// The tasks stop, and the node confirms that nothing has the disk mounted. If the node does
    /// not answer, the provider detaches the disk once the machine is stopped or terminated.
    #[n(4)]
    Close,
    /// The node has confirmed, and the provider detaches the disk.
    #[n(5)]
    Detach,
    /// No machine has the disk.
    #[n(6)]
    Free,
}

impl DiskStep {
    /// Whether the disk is on its node, or on the way there.
    pub fn is_held(self) -> bool {
        matches!(self, DiskStep::Create | DiskStep::Attach | DiskStep::Open | DiskStep::Ready)
    }

    /// The name of the step in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            DiskStep::Create => "creating",
            DiskStep::Attach | DiskStep::Open => "attaching",
            DiskStep::Ready => "attached",
            DiskStep::Close | DiskStep::Detach => "detaching",
            DiskStep::Free => "detached",
        }
    }
}

/// A disk's place on a machine.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiskAttachment {
    /// The provider's id of the machine.
    #[n(0)]
    pub machine: String,
    /// The name that the provider knows, like `/dev/xvdaa`. The machine's kernel uses another name.
    #[n(1)]
    pub device: String,
}

/// The device name with this index, which is below [`DEVICES_MAX`]: `/dev/xvdaa` to `/dev/xvddx`
/// (EC2 User Guide, "Device names for volumes on Amazon EC2 instances").
pub fn device_name(index: u32) -> String {
    let [first, second] =
        [index / 26 % 26, index % 26].map(|letter| char::from(b'a' + letter as u8));
    alloc::format!("/dev/xvd{first}{second}")
}

/// The disks that the nodes must be allowed to create and move, before and after a planned change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequiredDisks {
    /// The largest disk in GiB that exists, is declared, or will be declared; 0: none.
    pub largest_gib: u32,
    /// Whether the change declares the first disk, or a larger one than before.
    pub grows: bool,
}

/// A change of one disk, in the log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DiskChange {
    /// The provider has created the disk with this id.
    #[n(0)]
    Created(#[n(0)] String),
    /// The provider reports the disk as attached at the recorded place.
    #[n(1)]
    Attached,
    /// The node has created or checked the disk's file system.
    #[n(2)]
    Opened,
    /// The disk is not mounted on the node, and the node will not mount it again.
    #[n(3)]
    Closed,
    /// The provider reports that no machine has the disk.
    #[n(4)]
    Detached,
    /// The provider reports the disk at another place than the recorded one, for example because a
    /// call arrived late.
    #[n(5)]
    Found(#[n(0)] DiskAttachment),
    /// The plan takes the disk from its node.
    #[n(6)]
    Leave,
    /// The plan gives a free disk to this node.
    #[n(7)]
    Assign(#[n(0)] NodeId),
    /// The plan cancels the move that the user asked for. The text tells the user why.
    #[n(8)]
    NotMoved(#[n(0)] String),
}

/// A call to the provider. `number` is the volume's number, by which the provider finds the disk
/// again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskCall {
    /// Creates the disk, once for each number. `name`: the volume's full name.
    Create { number: u64, name: String, gib: u32, zone: String },
    /// Attaches the disk at this place, if no machine has it.
    Attach { id: String, at: DiskAttachment },
    /// Detaches the disk from exactly this place, and never by force. Unless `is_closed` is set,
    /// the machine must be stopped or terminated.
    Detach { id: String, at: DiskAttachment, is_closed: bool },
    /// Deletes the disk, if no machine has it.
    Delete { number: u64 },
    /// Lists all disks of the cluster.
    List,
}

/// What the provider or the node answers, unless the call has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskAnswer {
    /// The call has completed its step, or has found the disk elsewhere.
    Changed(DiskChange),
    /// The work is not complete yet. The text says what it waits for.
    Waits(String),
    Deleted,
    /// The volume's number and the id of each disk.
    Listed(Vec<(u64, String)>),
}

/// An order to the disk's node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiskOrder {
    /// The volume's full name.
    #[n(0)]
    pub name: String,
    /// The volume's number.
    #[n(1)]
    pub number: u64,
    /// The provider's id of the disk.
    #[n(2)]
    pub id: String,
    /// The node refuses the order if it has already received one of a later generation.
    #[n(3)]
    pub generation: u64,
    /// `true`: the step `Open`. `false`: the step `Close`.
    #[n(4)]
    pub opens: bool,
    /// Set if the log has no record that the disk was formatted. The node may then format the disk
    /// if it is blank.
    #[n(5)]
    pub may_format: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_names_stay_in_the_range_of_ec2() {
        assert_eq!(
            [0, 25, 26, DEVICES_MAX - 1].map(device_name),
            ["/dev/xvdaa", "/dev/xvdaz", "/dev/xvdba", "/dev/xvddx"]
        );
    }
}
