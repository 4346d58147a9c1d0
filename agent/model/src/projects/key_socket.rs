//! The socket through which a task reaches the keys of its project.

pub use crate::services::container_options::KeyAccess;

/// The folder of the sockets, in the daemon's data dir. It has a subfolder for each task, named by
/// the task's number. The container mounts that subfolder and not the socket in it, because each
/// daemon makes a new socket.
pub const FOLDER: &str = "key-sockets";
/// The path at which the container mounts its subfolder.
pub const INSIDE: &str = "/run/disco";
pub const NAME: &str = "keys.sock";
