//! The store's errors, with messages for the user.

use std::{
    io,
    path::{Path, PathBuf},
};

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the store {} is missing, but this node has an identity", path.display())]
    Missing { path: PathBuf },
    #[error("the store {} contains data, but this node has no identity.toml", path.display())]
    Unexpected { path: PathBuf },
    #[error("{} is not a store of discod", path.display())]
    Foreign { path: PathBuf },
    #[error("the store {} has format {found}, but this discod can read only format {known}", path.display())]
    Version { path: PathBuf, found: u8, known: u8 },
    #[error("the store {} is damaged: {what}", path.display())]
    Corrupt { path: PathBuf, what: String },
    #[error("the store {} is in use by another process", path.display())]
    InUse { path: PathBuf },
    #[error("cannot {operation} the store {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot {operation} the store {}: {what}", path.display())]
    Engine { operation: &'static str, path: PathBuf, what: String },
    #[error("the store {} has failed earlier, and accepts no more writes", path.display())]
    Broken { path: PathBuf },
    #[error("the store was damaged when this node started, so it accepts no writes")]
    NotOpen,
    /// The caller has a bug. Nothing was written.
    #[error("internal error: the store refused a batch: {what}")]
    Batch { what: String },
}

impl StoreError {
    /// Whether the node's Raft data is gone.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            StoreError::Corrupt { .. } | StoreError::Missing { .. } | StoreError::Foreign { .. }
        )
    }

    pub(super) fn io(operation: &'static str, path: &Path, source: io::Error) -> StoreError {
        StoreError::Io { operation, path: path.into(), source }
    }

    pub(super) fn corrupt(path: &Path, what: impl Into<String>) -> StoreError {
        StoreError::Corrupt { path: path.into(), what: what.into() }
    }

    /// Converts an error of redb, the database under the store, during `operation` on the file
    /// `path`. Tells damage to the file apart from other failures, because callers treat it as lost
    /// data.
    pub(super) fn engine(
        operation: &'static str,
        path: &Path,
        error: impl Into<redb::Error>,
    ) -> StoreError {
        match error.into() {
            redb::Error::Corrupted(what) => StoreError::corrupt(path, what),
            // The store aborts redb's repair of a file if that would roll back the newest
            // transaction, because the transaction is damaged.
            redb::Error::RepairAborted => {
                StoreError::corrupt(path, "the checksums of its newest transaction are wrong")
            }
            redb::Error::UpgradeRequired(version) => {
                StoreError::corrupt(path, format!("redb file format {version}"))
            }
            redb::Error::DatabaseAlreadyOpen => StoreError::InUse { path: path.into() },
            // redb has tried to read past the end of a truncated file.
            redb::Error::Io(source) if source.kind() == io::ErrorKind::UnexpectedEof => {
                StoreError::corrupt(path, "the file is incomplete")
            }
            redb::Error::Io(source) => StoreError::io(operation, path, source),
            other => StoreError::Engine { operation, path: path.into(), what: other.to_string() },
        }
    }
}
