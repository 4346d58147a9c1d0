//! `disco logs` for several services: one after the other, or with `-f` all at once.

use crate::commands::projects::selection;
use crate::{
    args::table::LogsArgs,
    cluster::client::join_all,
    commands::{
        services::logs::{self, feed::NEW_READERS_LEVEL},
        session::ClusterSession,
    },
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

    // One stream carries the output of all services, unless the cluster may have older nodes.
    if status.feature_level >= NEW_READERS_LEVEL {
        return logs::run_for_all(session, &logs_args, &status).await;
    }

    // These names already include their project. A leading slash marks a name as absolute, so that
    // the current project's prefix is not added again.
    let readers = Vec::from_iter(selection::names(&status).iter().map(|name| {
        print(session.fork(), LogsArgs { service: format!("/{name}"), ..logs_args.clone() })
    }));
    let mut results = Vec::new();
    if logs_args.follow {
        results = join_all(readers).await;
    } else {
        for reader in readers {
            results.push(reader.await);
        }
    }
    Ok(if results.contains(&false) { Exit::No } else { Exit::Done })
}

/// Prints one service's log, or the error that prevents it. Returns whether the output is complete.
async fn print(session: ClusterSession, args: LogsArgs) -> bool {
    let out = session.out;
    let result = logs::run(session, args).await;
    result.inspect_err(|failure| out.complain(failure)) == Ok(Exit::Done)
}
