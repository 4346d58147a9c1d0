//! The socket through which a task reaches the keys of its project.

pub use crate::services::container_options::KeyAccess;

/// In the daemon's data dir. It has a folder for each task, named by its number. The container
/// mounts that folder and not the socket in it, because each daemon makes a new socket.
pub const FOLDER: &str = "key-sockets";
/// Where the container has its folder.
pub const INSIDE: &str = "/run/disco";
pub const NAME: &str = "keys.sock";
