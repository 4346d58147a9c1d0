//! Join tokens: `DISCO1-<CA digest>-<secret>`.

use super::node::Role;
use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// The public half of a token's key pair: raw ed25519, 32 bytes. The token's secret is the other
/// half.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct TokenKey(#[cbor(n(0), with = "minicbor::bytes")] pub Vec<u8>);

/// A token that a user has created. The secret itself is never stored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TokenRecord {
    /// Short public name, shown by `token ls`.
    #[n(0)]
    pub id: String,
    /// SHA-256 of the secret. It is stored only while builds older than feature level 6 must be
    /// able to read the state, and is empty afterwards.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub hash: Vec<u8>,
    #[n(2)]
    pub role: Role,
    #[n(3)]
    pub created_ms: u64,
    #[n(4)]
    pub expires_ms: u64,
    #[n(5)]
    pub uses_left: u32,
    /// `None`: a node that joins with this token may give itself any label.
    #[n(6)]
    pub labels: Option<TokenLabels>,
    /// The token's public key. Feature level 6 added this field.
    #[n(7)]
    pub key: Option<TokenKey>,
    /// Set for a device token that was created for one use, which lets its device take the name of
    /// an absent one (feature level 14).
    #[n(8)]
    pub is_for_one: Option<bool>,
    /// Set for a device token that keeps `DEVICE_PORT` open while it is valid (feature level 15).
    #[n(9)]
    pub opens_device_port: Option<bool>,
}

/// Labels that a token gives to the nodes that it admits. If a label has no value here, the node
/// chooses the value.
pub type TokenLabels = BTreeMap<String, Option<String>>;

/// Parses labels as users write them: `disk=ssd`, or only `zone` if the node chooses the value.
pub fn read_labels(texts: &[String]) -> TokenLabels {
    let read = |text: &String| match text.split_once('=') {
        Some((key, value)) => (key.into(), Some(value.into())),
        None => (text.clone(), None),
    };
    texts.iter().map(read).collect()
}

/// The reverse of `read_labels`.
pub fn write_labels(labels: &TokenLabels) -> Vec<String> {
    let write = |(key, value): (&String, &Option<String>)| {
        value.as_ref().map_or(key.clone(), |value| format!("{key}={value}"))
    };
    labels.iter().map(write).collect()
}

/// The token that a joining client has presented. The driver has already checked that the client
/// knows the token's secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PresentedToken {
    pub key: TokenKey,
    /// For a launch token (the token of a machine that the cluster launched): the part of the
    /// secret before the last dot. This part identifies the launch. Empty for other tokens.
    pub launch: String,
}

impl PresentedToken {
    /// Builds the token that a client with this secret presents. `key` is the public key of the
    /// secret's key pair.
    pub fn new(secret: &str, key: TokenKey) -> PresentedToken {
        let launch = secret.rsplit_once('.').map_or("", |(launch, _)| launch);
        PresentedToken { key, launch: launch.into() }
    }
}

/// The credential that admits a joining node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum JoinCredential {
    /// A token from `disco token create`, by its id.
    #[n(0)]
    Token(#[n(0)] String),
    /// The token that was derived for the launch of a machine. The leader checks the token before
    /// it proposes the join.
    #[n(1)]
    Launch(#[n(0)] crate::base::ids::OperationId),
}
