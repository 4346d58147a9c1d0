//! The commands that users of Docker Compose know. They work on the named services, or else on all of the project.

pub mod all_logs;
mod chosen;
mod down;
mod ps;
mod pull;
mod start_stop;
pub mod up;

use super::session::ClusterSession;
use crate::{
    args::table::EverydayCommand,
    terminal::message::{Exit, Failure},
};

pub async fn run(mut session: ClusterSession, command: EverydayCommand) -> Result<Exit, Failure> {
    match command {
        EverydayCommand::Down { services, volumes, yes } => down::run(session, &services, volumes, yes).await,
        EverydayCommand::Ps { services, quiet, stale } => ps::run(&mut session, &services, quiet, stale).await,
        EverydayCommand::Stop { services, wait } => start_stop::stop(session, &services, wait).await,
        EverydayCommand::Start { services, wait } => start_stop::start(session, &services, wait).await,
        EverydayCommand::Restart { services, wait } => start_stop::restart(session, &services, wait).await,
        EverydayCommand::Pull { services } => pull::run(session, &services).await,
    }
}
