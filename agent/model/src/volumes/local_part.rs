//! A file or folder beside cluster.js as a part of a volume.

use crate::base::digest::Digest;
use alloc::string::String;
use minicbor::{Decode, Encode};

/// The folder that keeps the files which an upload has replaced. It is in the volume's metadata
/// folder, and `disco cp` shows it at the top of the volume.
pub const REPLACED: &str = ".disco-replaced";

/// Where a file or folder beside cluster.js lies in its volume. Before a task starts, the node
/// copies changes of the packed content to that location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LocationInVolume {
    /// The path for which the volume stands, as written in cluster.js.
    #[n(0)]
    pub root: String,
    /// The path inside the volume; empty: the whole volume. The volume of a single file has that
    /// file under its name.
    #[n(1)]
    pub subpath: String,
    #[n(2)]
    pub is_file: bool,
    /// The layer from which an earlier release has filled the volume. It tells which files the
    /// service has changed since.
    #[n(3)]
    pub first_layer: Option<Digest>,
    #[n(4)]
    pub overwrite: Option<OverwriteConsent>,
    /// `Some(true)`: the content comes from `disco restart`, which asks no questions. So the node
    /// deletes nothing, and adds no files to a folder that a service has changed (feature level
    /// 13). The mark is removed once the node has applied all changes.
    #[n(5)]
    pub is_from_restart: Option<bool>,
}

/// An upload that overlaps with that of a task's mount, like `./data/media` with `./data`, and was
/// deployed later. Once the volume has it, the mount's own upload must not replace its files.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewerUpload {
    /// The path of the task's mount in the container.
    #[n(0)]
    pub mount: String,
    /// Where the newer upload lies in the volume; see [`LocationInVolume::subpath`].
    #[n(1)]
    pub subpath: String,
    #[n(2)]
    pub layer: Digest,
}

/// Why a node has not applied changes that `disco restart` has sent. `disco up` applies them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum RestartLimit {
    /// The changes delete files. These files stay, and all other changes are applied. For each of
    /// the other variants, no change is applied.
    #[n(0)]
    LeavesFiles,
    /// The service has changed the same files.
    #[n(1)]
    Conflict,
    /// The changes add files to a folder that the service has changed.
    #[n(2)]
    AddsFiles,
    /// The changes work only if files are deleted, as when a folder takes the place of a file.
    #[n(3)]
    NeedsDeletion,
    /// The node's runner does not know the rules for a restart.
    #[n(4)]
    OldRunner,
    /// One of the limits above applies to a restored or moved volume. The volume may then also lack
    /// changes that `disco up` has sent earlier, so this is a problem in the status.
    #[n(5)]
    Restored,
}

impl RestartLimit {
    /// The name of the variant in the API.
    pub fn code(self) -> &'static str {
        match self {
            Self::LeavesFiles => "leaves_files",
            Self::Conflict => "conflict",
            Self::AddsFiles => "adds_files",
            Self::NeedsDeletion => "needs_deletion",
            Self::OldRunner => "old_runner",
            Self::Restored => "restored",
        }
    }

    pub fn from_code(code: &str) -> Option<RestartLimit> {
        [
            Self::LeavesFiles,
            Self::Conflict,
            Self::AddsFiles,
            Self::NeedsDeletion,
            Self::OldRunner,
            Self::Restored,
        ]
        .into_iter()
        .find(|limit| limit.code() == code)
    }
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
