//! What all processes of a node need from Linux: system calls, files, processes, and the messages between processes.
//!
//! This is the only crate with `unsafe` code, and all of that is in `syscall`.

#![warn(unreachable_pub)]

pub mod descriptor;
pub mod digest;
pub mod folder;
pub mod frame;
pub mod helpers;
pub mod lock_file;
pub mod machine;
mod mappings;
pub mod plain_file;
pub mod port_holder;
pub mod probe;
pub mod process;
pub mod resident;
pub mod room;
pub mod socket_path;
pub mod syscall;
pub mod user;
pub mod user_namespace;
pub mod wall_clock;
