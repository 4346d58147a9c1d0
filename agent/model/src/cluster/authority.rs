//! Replacing one certificate authority (CA) with another.
//!
//! First every node learns to trust the new CA (`Introduced`). Then each node gets a second
//! certificate, signed by the new CA (`Certifying`). Then each node presents that certificate when
//! it acts as a TLS server (`Showing`). At the end, the nodes stop trusting the old CA. As a TLS
//! client, a node presents the new certificate as soon as it has it. This sequence ensures that two
//! nodes can still connect when one is a step ahead of the other. A joining node or an
//! administrator that knows only the old CA can connect until the stage `Showing` begins.

use super::admin::AdminAccess;
use crate::base::ids::ClusterId;
use alloc::vec::Vec;
use minicbor::{Decode, Encode};

/// The progress of the replacement. Each stage after the first begins when every node has reported
/// that it is ready for that stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum RotationStage {
    /// Nodes learn to trust the new CA.
    #[n(0)]
    Introduced,
    /// Nodes get certificates from the new CA.
    #[n(1)]
    Certifying,
    /// Servers present the certificates from the new CA, and new tokens name the new CA, which is
    /// now the active CA.
    #[n(2)]
    Showing,
}

impl RotationStage {
    pub fn as_str(self) -> &'static str {
        match self {
            RotationStage::Introduced => "introduced",
            RotationStage::Certifying => "certifying",
            RotationStage::Showing => "showing",
        }
    }
}

/// The replicated record of the CA replacement in progress.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CaRotation {
    /// The certificate (DER) of the inactive CA. Before `Showing`, that is the new CA; from
    /// `Showing` on, it is the old CA.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub ca: Vec<u8>,
    #[n(1)]
    pub stage: RotationStage,
}

/// The CAs that a node must trust, and which of them must sign the node's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TrustedCas {
    /// CA certificates (DER), newest last. Empty if this node does not know them (yet).
    #[n(0)]
    pub trusted: Vec<CaCertificate>,
    /// Whether the node needs a second certificate, signed by the last CA in `trusted`.
    #[n(1)]
    pub certify: bool,
    /// Grows with every step of the replacement, so that no node returns to an earlier step.
    #[n(2)]
    pub version: u64,
    /// If true, the node's server presents the certificate from the last CA in `trusted`. Otherwise
    /// it presents the certificate from the first CA.
    #[n(3)]
    pub show_newest: bool,
    /// The administrators to admit. `None`: the cluster keeps no list yet, and every
    /// administrator's certificate is accepted.
    #[n(4)]
    pub admins: Option<AdminAccess>,
    /// The fleet key's statements for the CAs in `trusted`. A device trusts no new CA without one.
    #[n(5)]
    pub statements: Option<Vec<FleetStatement>>,
}

/// Says that the devices belong to this cluster, and must trust this CA. Devices of every release
/// read statements, so the meaning of these fields never changes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FleetStatement {
    #[n(0)]
    pub cluster: ClusterId,
    #[n(1)]
    pub ca: CaCertificate,
    /// A device never returns to a statement with a lower number. The number is at least the time
    /// of signing in milliseconds, so it also rises after the restore of an older backup.
    #[n(2)]
    pub number: u64,
    #[cbor(n(3), with = "minicbor::bytes")]
    pub signature: Vec<u8>,
}

/// The certificate of a CA, DER.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct CaCertificate(#[cbor(n(0), with = "minicbor::bytes")] pub Vec<u8>);

/// The status of a node's certificates. Each value is the mark of a CA: the first eight bytes of
/// its certificate's SHA-256.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CertificateStatus {
    /// The newest CA that the node trusts.
    #[n(0)]
    pub newest_trusted_ca: u64,
    /// The newest CA that signed a certificate for the node.
    #[n(1)]
    pub newest_signing_ca: u64,
    /// The CA that signed the certificate that the node's server uses.
    #[n(2)]
    pub server_ca: u64,
}

/// The new CA's keys. They replace the keys in a keyring once the new CA takes over.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct NextCaKeys {
    /// The new CA's certificate, DER.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub ca: Vec<u8>,
    /// The new CA's private key, PKCS#8 DER.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub ca_key: Vec<u8>,
    /// 32 bytes, from which launch tokens are derived.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub join_key: Vec<u8>,
    /// The term of the leader that sent the keys. Keys that arrive late from an earlier leader are
    /// ignored.
    #[n(3)]
    pub term: u64,
}

impl core::fmt::Debug for NextCaKeys {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("NextKeys(..)")
    }
}
