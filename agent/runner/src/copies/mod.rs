//! Reads and writes the data of a volume for its backups.
//!
//! The process `discod __copy` is a child of the runner, because only the runner may read the data
//! of all services. The process accesses repository files by sending requests to the daemon over a
//! socket. The daemon forwards these requests to the leader, and the leader forwards them to the
//! node that stores the repository.

pub mod child;
pub mod files;
mod fill;
pub mod message;
mod node_folder;
pub mod process;
