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
    folder::modules::Modules,
    terminal::message::{Exit, Failure},
};

pub async fn run(mut session: ClusterSession, command: EverydayCommand) -> Result<Exit, Failure> {
    // Such a folder stands for the cluster's first project, which is not what its Compose file describes.
    if let EverydayCommand::Down { services, .. } | EverydayCommand::Stop { services, .. } | EverydayCommand::Restart { services, .. } =
        &command
        && services.is_empty()
        && session.context.project.is_none()
        && !Modules::are_there(&session.context)
    {
        return Err(Failure::negative("this folder has no cluster.js, so it has no services of its own")
            .hint("name the services, or their project with --project; `/` is the cluster's first project"));
    }
    match command {
        EverydayCommand::Down { services, volumes, yes } => down::run(session, &services, volumes, yes).await,
        EverydayCommand::Ps { services, quiet, stale } => ps::run(&mut session, &services, quiet, stale).await,
        EverydayCommand::Stop { services, wait } => start_stop::stop(session, &services, wait).await,
        EverydayCommand::Start { services, wait } => start_stop::start(session, &services, wait).await,
        EverydayCommand::Restart { services, wait } => start_stop::restart(session, &services, wait).await,
        EverydayCommand::Pull { services } => pull::run(session, &services).await,
    }
}
