//! The errors of this crate, grouped by what the caller can do about them.

use std::{io, path::PathBuf, time::Duration};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An operation on the storage that holds the repository failed. Try again later.
    #[error("cannot {action} {name} of the repository")]
    Place {
        /// What was tried, like `read`.
        action: &'static str,
        /// The file in the repository.
        name: String,
        /// The cause.
        source: io::Error,
    },
    /// A file of the repository is missing or was changed, or the secret belongs to a different
    /// repository. The caller should create a new repository.
    #[error("{name} of the repository is damaged: {why}")]
    Damaged {
        /// The file in the repository.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// There is no such snapshot, or no such folder in it.
    #[error("the repository has no {0}")]
    Missing(String),
    /// A file on this machine cannot be read or written.
    #[error("cannot {action} {}", path.display())]
    File {
        /// What was tried, like `copy`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The files to restore do not fit on the disk.
    #[error("the data needs at least {needed} bytes, but only {room} are available")]
    NoRoom {
        /// A lower bound, in bytes.
        needed: u64,
        /// In bytes.
        room: u64,
    },
    /// The data exceeds a limit of this crate.
    #[error("{what} exceeds the limit of {limit}")]
    TooMuch {
        /// The quantity that exceeds the limit.
        what: String,
        /// The limit with its unit.
        limit: String,
    },
    /// The services cannot be paused or resumed.
    #[error("cannot {action} the services")]
    Pause {
        /// `pause` or `resume`.
        action: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// So much data had changed that it could not be read within the maximum pause. The services
    /// have been resumed.
    #[error("the changed files need a pause of about {} s, but `backup.pause` allows {} s", needed.as_secs() + 1, limit.as_secs_f32())]
    PauseTooShort {
        /// The maximum length of a pause.
        limit: Duration,
        /// How long the pause would have had to be. To measure this, the backup finishes reading
        /// the changes after it has resumed the services.
        needed: Duration,
    },
}
