//! `discod`: one node of a Disco cluster.

use std::process::ExitCode;

fn main() -> ExitCode {
    agent::daemon::main(disco_core::logic::replica::BuildFeatures::default())
}
