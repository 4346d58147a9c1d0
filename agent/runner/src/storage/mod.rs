//! How a node stores a volume: as a folder, or, if it has a `size`, as a file with a file system in
//! it.
//!
//! Both forms use the same path, which has two advantages. A single rename switches a volume from
//! one form to the other. And code that expects a folder fails when it finds the file, instead of
//! treating the volume as empty.
//!
//! A volume with a `disk` is on a device of its own, and its path is a symbolic link (see
//! `disk.rs`).

pub(crate) mod attributes;
pub mod build_cache;
pub mod device;
pub mod disk;
pub(super) mod disk_report;
mod exact_copy;
mod file_system;
mod inspection;
pub mod loop_volume;
pub(crate) mod mirrored;
pub mod neighbours;
pub(crate) mod owners;
pub mod paths;
pub(crate) mod presence;
pub(crate) mod resize;
pub(crate) mod tool;
mod xfs;

pub(crate) use inspection::measure_volume;
pub(crate) use paths::BACKUP_LOCK;
pub use paths::delete;
pub(crate) use paths::{
    SKIPPED_FILES_LIST, VERIFICATION_JOURNAL, auxiliary_path, open_lock_file, try_lock_for_backup,
};
pub use resize::prepare;
pub(crate) use resize::{is_stop_requested, prepare_unfinished};
