//! Copies of volumes: the process that reads and writes the data, and the files of repositories on this node.
//!
//! The process `discod __copy` is a child of the runner, because only the runner may read the data of all services. It asks for the files
//! of its repository over a socket. The daemon passes these requests on to the leader, and the leader to the node with the repository.

pub mod bucket;
pub mod child;
pub mod keeper;
pub mod message;
