//! Serves `disco cp`: reads and writes the files of a task or a volume, without any program of the
//! image.
//!
//! The runner never touches these files, because their links and names are not to be trusted. A
//! child does, whose root is the container's root or the volume, and which has no rights but those
//! over files. For a task that is no container, the child has the rights of the task's user.

pub(super) mod inside;
mod start;

pub(crate) use start::serve;
