//! `disco logs` for several services: one after the other, or with `-f` all at once.

use crate::commands::projects::selection;
use crate::{
    args::table::LogsArgs,
    cluster::client::Client,
    commands::{services::logs, session::ClusterSession},
    terminal::message::{Exit, Failure},
};
use disco_model::base::limits::LOG_STREAMS_MAX;
use proto::Spawner;

pub async fn run(
    mut session: ClusterSession,
    spawner: &Spawner,
    typed: &[String],
    wanted: LogsArgs,
) -> Result<Exit, Failure> {
    let names = selection::names(&selection::status(&mut session, typed, false).await?);
    if names.is_empty() {
        return Err(selection::none());
    }
    if wanted.follow && names.len() > LOG_STREAMS_MAX {
        let failure = Failure::negative(format!(
            "cannot follow {} services at once: the most is {LOG_STREAMS_MAX}",
            names.len()
        ));
        return Err(failure.hint("name some of them: `disco logs -f web db`"));
    }

    // Each service gets its own connection. With `-f`, the readers run concurrently.
    let executor = smol::LocalExecutor::new();
    let ClusterSession { out, context, .. } = session;
    let mut readers = Vec::new();
    let mut is_whole = true;
    for name in names {
        let session = ClusterSession {
            out,
            context: context.clone(),
            client: Client::open(&context, spawner)?,
        };
        let reader = logs::run(session, LogsArgs { service: format!("/{name}"), ..wanted.clone() });
        let reader = async move {
            reader.await.inspect_err(|failure| out.complain(failure)) == Ok(Exit::Done)
        };
        if wanted.follow { readers.push(executor.spawn(reader)) } else { is_whole &= reader.await }
    }

    for reader in readers {
        is_whole &= executor.run(reader).await;
    }
    Ok(if is_whole { Exit::Done } else { Exit::No })
}
