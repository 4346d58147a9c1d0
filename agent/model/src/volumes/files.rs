//! The messages of `disco cp` between the daemon and the process that reads or writes the files.

use crate::services::task::TaskNumber;
use alloc::{string::String, vec::Vec};
use minicbor::{Decode, Encode};

/// Whose files are meant.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FilesPlace {
    #[n(0)]
    Task {
        #[n(0)]
        number: TaskNumber,
        /// The numbers of the volumes that may be opened. A task that has ended may name others,
        /// which were replaced since.
        #[n(1)]
        volumes: Vec<u64>,
    },
    #[n(1)]
    Volume {
        /// Its full name.
        #[n(0)]
        name: String,
        #[n(1)]
        number: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FilesWork {
    #[n(0)]
    pub action: FilesAction,
    #[n(1)]
    pub path: String,
    /// If `path` is a link, read what it leads to.
    #[n(2)]
    pub follows_link: bool,
    /// Written files get the owners that the archive names.
    #[n(3)]
    pub keeps_owners: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum FilesAction {
    #[n(0)]
    Read,
    #[n(1)]
    List,
    /// An archive as from `Read` follows, in `ExecInput` messages.
    #[n(2)]
    Write,
    /// Like `Write`, with any archive, which goes into the folder `path`.
    #[n(3)]
    Extract,
}

impl FilesAction {
    /// As in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            FilesAction::Read => "read",
            FilesAction::List => "list",
            FilesAction::Write => "write",
            FilesAction::Extract => "extract",
        }
    }

    pub fn parse(text: &str) -> Option<FilesAction> {
        [FilesAction::Read, FilesAction::List, FilesAction::Write, FilesAction::Extract]
            .into_iter()
            .find(|action| action.as_str() == text)
    }

    pub fn writes(self) -> bool {
        matches!(self, FilesAction::Write | FilesAction::Extract)
    }
}

/// `Done` or `Failed` comes last.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FilesOutput {
    /// The place is open.
    #[n(0)]
    Ready,
    /// A piece of a tar archive.
    #[n(1)]
    Piece(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    #[n(2)]
    Listed(#[n(0)] ListedFile),
    #[n(3)]
    Done {
        /// The number of sockets and devices.
        #[n(0)]
        left_out: u64,
    },
    #[n(4)]
    Failed {
        #[n(0)]
        why: String,
        #[n(1)]
        is_missing: bool,
    },
}

/// See `FileEntry` in the API.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ListedFile {
    #[n(0)]
    pub path: String,
    #[n(1)]
    pub kind: String,
    #[n(2)]
    pub bytes: u64,
    #[n(3)]
    pub modified_ms: u64,
    #[n(4)]
    pub link: String,
}
