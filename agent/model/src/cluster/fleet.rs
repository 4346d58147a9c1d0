//! The *fleet key*, with which an administrator tells devices to trust a new CA or a new cluster.
//!
//! A device cannot take that from a manager, because the usual reason for a new CA is that a thief
//! has the old one's key. So it accepts only a *statement* that is signed with the fleet key, whose
//! private half no node can read.

use super::{
    admin::PublicKey,
    authority::{CaCertificate, FleetStatement},
};
use crate::base::ids::{ClusterId, NodeId};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use minicbor::{Decode, Encode, bytes::ByteVec};

/// What the replicated state has of the fleet key.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FleetRecord {
    #[n(0)]
    pub key: PublicKey,
    /// The private half, as an `age` file with the passphrase of `disco backup`. The file has a
    /// header of its own, so the key with which nodes encrypt cluster backups does not open it.
    #[n(1)]
    pub sealed_key: Option<ByteVec>,
    /// The highest number of any statement so far.
    #[n(2)]
    pub number: u64,
    /// At most one statement for each CA that the cluster trusts.
    #[n(3)]
    pub statements: Vec<FleetStatement>,
    /// The cluster was restored with devices, and no statement names it yet.
    #[n(4)]
    pub awaits_take_over: bool,
    /// The devices from a restored backup that have not joined this cluster yet.
    #[n(5)]
    pub returning: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FleetChange {
    /// Sets the fleet key, or stores its private half anew. Another key is refused while the
    /// cluster has devices.
    #[n(0)]
    Key {
        #[n(0)]
        key: PublicKey,
        /// See [`FleetRecord::sealed_key`].
        #[n(1)]
        sealed_key: Option<ByteVec>,
    },
    /// Publishes a statement for the cluster's newest CA.
    #[n(1)]
    Statement(#[n(0)] FleetStatement),
}

/// What `disco` needs to know to create, store or use the fleet key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FleetView {
    #[n(0)]
    pub key: Option<PublicKey>,
    /// See [`FleetRecord::sealed_key`].
    #[n(1)]
    pub sealed_key: Option<ByteVec>,
    #[n(2)]
    pub devices: usize,
    /// The next statement, without its signature and with its lowest possible number. `None` in a
    /// drill.
    #[n(3)]
    pub draft: Option<FleetStatement>,
    /// A CA rotation cannot go on until `draft` is signed.
    #[n(4)]
    pub awaits_statement: bool,
    /// See [`FleetRecord::awaits_take_over`].
    #[n(5)]
    pub awaits_take_over: bool,
    #[n(6)]
    pub is_restored: bool,
}

/// What a device checks statements against. It gets the first value at enrolment.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FleetTrust {
    #[n(0)]
    pub key: PublicKey,
    /// The number of the last statement that the device has accepted.
    #[n(1)]
    pub number: u64,
    /// The CA of that statement, or else of the enrolment.
    #[n(2)]
    pub ca: CaCertificate,
}

/// The content of the file `fleet` in a device's data dir.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DeviceRecord {
    #[n(0)]
    pub trust: FleetTrust,
    /// The cluster that has enrolled the device. Its id stays in the paths of the device's volumes,
    /// so a take-over moves no data.
    #[n(1)]
    pub first_cluster: ClusterId,
    /// Set until the node's other files agree with `trust.ca`.
    #[n(2)]
    pub readmission: Option<Readmission>,
}

/// The volumes that a device has when it joins a restored cluster: their numbers by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeviceVolumes {
    /// Those that its tasks use.
    #[n(0)]
    pub used: BTreeMap<String, u64>,
    /// The others on its disk, by their declared names. They may have been replaced or removed.
    #[n(1)]
    pub unused: BTreeMap<String, u64>,
}

/// What a device has got from the cluster that a statement names.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Readmission {
    #[n(0)]
    pub cluster: ClusterId,
    #[n(1)]
    pub cluster_name: String,
    /// The device's new certificate, DER.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub certificate: Vec<u8>,
    /// The address of the manager that has answered.
    #[n(3)]
    pub address: String,
}
