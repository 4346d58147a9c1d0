//! How a node stores a volume: as a folder, or, if it has a `size`, as a file with a file system in it.
//!
//! Both have the same path. So a single rename switches between the two forms, and code that expects a folder cannot mistake a sized volume
//! for an empty volume.
//!
//! A volume with a `disk` is on a device of its own, and has a symbolic link at that path.

pub mod device;
pub mod disk;
mod look;
mod paths;
mod resize;
pub mod sized;
mod tool;

pub use look::look;
pub use paths::{COPY_LOCK, beside, delete};
pub use resize::{is_awaited, prepare};
