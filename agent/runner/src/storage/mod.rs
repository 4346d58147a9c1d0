//! How a node stores a volume: as a folder, or, if it has a `size`, as a file with a file system in it.
//!
//! Both forms use the same path, which has two advantages. A single rename switches a volume from one form to the other. And code that
//! expects a folder fails when it finds the file, instead of treating the volume as empty.
//!
//! A volume with a `disk` is on a device of its own, and its path is a symbolic link (see `disk.rs`).

pub mod device;
pub mod disk;
mod file_system;
mod look;
pub mod paths;
mod resize;
pub mod sized;
mod tool;
mod xfs;

pub(crate) use look::check_present;
pub use look::look;
pub(crate) use paths::COPY_LOCK;
pub use paths::{LOST, beside, delete};
pub use resize::prepare;
pub(crate) use resize::{is_awaited, prepare_unfinished};
