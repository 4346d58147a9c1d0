//! What all processes of a node need from Linux: system calls, files, processes, and the messages
//! between processes.
//!
//! This is the only crate with `unsafe` code, and all of that is in `syscall`. The parts that
//! `disco` uses also build for macOS.

#![warn(unreachable_pub)]

pub mod archive;
pub mod datagrams;
#[cfg(target_os = "linux")]
pub mod descriptor;
pub mod digest;
#[cfg(target_os = "linux")]
pub mod disk;
pub mod folder;
pub mod frame;
pub mod free_space;
pub mod helpers;
pub mod lock_file;
pub mod machine;
#[cfg(target_os = "linux")]
mod mappings;
pub mod own_address;
pub mod plain_file;
#[cfg(target_os = "linux")]
pub mod port_holder;
pub mod probe;
pub mod process;
#[cfg(target_os = "linux")]
pub mod reserve;
#[cfg(target_os = "linux")]
pub mod resident;
pub mod socket_path;
pub mod syscall;
#[cfg(target_os = "linux")]
pub mod user;
#[cfg(target_os = "linux")]
pub mod user_namespace;
pub mod wall_clock;
