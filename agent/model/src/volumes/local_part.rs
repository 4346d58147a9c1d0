//! A file or folder beside cluster.js as a part of a volume.

use crate::base::digest::Digest;
use alloc::string::String;
use minicbor::{Decode, Encode};

/// The folder at the top of a volume that keeps the files which a service had written and an upload
/// has replaced.
pub const REPLACED: &str = ".disco-replaced";

/// Where a file or folder beside cluster.js lies in its volume. Before a task starts, the node
/// copies changes of the packed content to that location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct VolumePart {
    /// The path for which the volume stands, as written in cluster.js.
    #[n(0)]
    pub root: String,
    /// The path inside the volume; empty: the whole volume. The volume of a single file has that
    /// file under its name.
    #[n(1)]
    pub below: String,
    #[n(2)]
    pub is_file: bool,
    /// The layer from which an earlier release has filled the volume. It tells which files the
    /// service has changed since.
    #[n(3)]
    pub first_layer: Option<Digest>,
    #[n(4)]
    pub overwrite: Option<OverwriteConsent>,
}

/// The user's consent that an upload replaces files which a service has changed. The node uses each
/// consent once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OverwriteConsent {
    #[n(0)]
    pub id: u64,
    /// The number of the newest volume at the time of the consent. A volume that is restored later
    /// has files that the user has not seen.
    #[n(1)]
    pub newest_volume: u64,
}
