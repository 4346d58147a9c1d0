//! The top layer of `discod`. It connects the node's decision logic, which does no I/O, to the
//! drivers, which do the I/O.

mod address;
mod clock;
pub mod config;
mod data_dir;
mod disk_cleaner;
mod dns;
mod forwarder;
mod keys;
mod load_shedding;
mod main_loop;
mod memory_meter;
mod mirror_tunnel;
pub mod process;
mod provider_calls;
pub mod relay;
pub mod run;
mod runner;
mod saved_state;
mod script;
mod self_test;
mod server;
mod startup;
mod upgrade;

use crate::drivers;
use disco_core::logic::replica::BuildFeatures;
use disco_model::services::runner::ResidentProcess;
use disco_os::syscall;
use disco_runner::{
    archives::{fill, unpack},
    container,
    copies::child,
    task_logs::writer,
};
use std::process::ExitCode;

/// Entry point of the binary: runs a node, or one of the helper processes that a node starts from
/// its own binary.
pub fn main(build: BuildFeatures) -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let process = arguments.next();
    // `give_back_memory` unmaps this binary's code pages, so that a helper keeps only the code that
    // it uses in memory. That is pointless for `__container`, which execs another program.
    if process.as_ref().is_some_and(|process| process != "__container") {
        syscall::give_back_memory();
    }
    match process {
        Some(argument) if argument == "__script" => disco_script::child_main(),
        Some(argument) if argument == "__container" => container::main(arguments.next()),
        // Writes the tasks' logs.
        Some(argument) if argument == "__mover" => writer::main(),
        // Downloads an image.
        Some(argument) if argument == "__fetch" => drivers::images::fetch::main(),
        // Unpacks an image layer.
        Some(argument) if argument == "__unpack" => unpack::main(arguments),
        // Unpacks an archive into a new volume.
        Some(argument) if argument == "__fill" => fill::main(arguments),
        // Backs up or restores a volume.
        Some(argument) if argument == "__copy" => child::main(arguments),
        // Tunnels the replication traffic of a mirrored volume.
        Some(argument) if argument == "__mirror" => mirror_tunnel::main(),
        // Deletes expired data from a backup repository.
        Some(argument) if argument == "__prune" => drivers::copies::pruning::main(),
        // Measures how much such a deletion would free.
        Some(argument) if argument == "__measure" => drivers::copies::pruning::measure(),
        // Reads files from a backup.
        Some(argument) if argument == "__browse" => drivers::copies::browsing::main(),
        // Makes this machine, or a mounted SD card, a device.
        Some(argument) if argument == "install" => startup::install::main(arguments),
        // The long-running helpers: the supervisor of the containers, and the two proxies.
        Some(argument) if argument == "runner" => runner::main(arguments),
        Some(argument) if argument == "links" => forwarder::main(ResidentProcess::Links, arguments),
        Some(argument) if argument == "ingress" => {
            forwarder::main(ResidentProcess::Ingress, arguments)
        }
        // Finds Docker containers that write to the same host folders as the cluster's tasks.
        Some(argument) if argument == "__neighbours" => {
            drivers::docker::neighbours::main(arguments)
        }
        // Moves images and volumes between Docker and Disco.
        Some(argument) if argument == "__transfer" => {
            drivers::api::clients::transfer::main(arguments)
        }
        // Connects stdin and stdout to a node's control socket.
        Some(argument) if argument == "__door" => relay::main(arguments.next()),
        _ => run::main(build),
    }
}
