//! `disco logs` for several services: one after the other, or with `-f` all at once.

use crate::commands::projects::selection;
use crate::{
    args::table::LogsArgs,
    cluster::client::feature_level,
    commands::{services::logs, session::ClusterSession},
    terminal::message::{Exit, Failure},
};

/// Runs `disco logs` for the services in `service_args`, or for the whole project if it is empty.
/// Prints one log after the other, or follows all at once with `-f`. If one log cannot be read, the
/// others still are, and the exit code reports the failure.
pub async fn run(
    mut session: ClusterSession,
    service_args: &[String],
    logs_args: LogsArgs,
) -> Result<Exit, Failure> {
    // `false` asks for an up-to-date status, rather than a node's possibly stale copy.
    let status = selection::status(&mut session, service_args, false).await?;
    if status.services.is_empty() {
        return Err(selection::none());
    }

    feature_level::check(&status)?;
    logs::run_for_all(session, &logs_args, &status).await
}
