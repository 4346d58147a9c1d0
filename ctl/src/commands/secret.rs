//! `disco secret set | ls | rm`: values like passwords, which the cluster gives only to the services that name them.

use super::session::ClusterSession;
use crate::{
    args::table::SecretCommand,
    cluster::client::mismatched,
    render::json,
    terminal::{
        message::{Exit, Failure},
        out::now_ms,
        prompt::hidden,
        table::Table,
        text::age,
    },
};
use disco_model::{limits::SECRET_BYTES_MAX, secret::REGISTRY};
use disco_os::syscall::{Resource, set_soft_limit};
use proto::v1::{self, project_read::Query, project_write::Change, read_reply, write_reply};
use std::io::{IsTerminal as _, Read as _, stdin};

pub async fn run(session: ClusterSession, command: SecretCommand) -> Result<Exit, Failure> {
    match command {
        SecretCommand::Set(name) => set(session, name).await,
        SecretCommand::Ls { stale } => list(session, stale).await,
        SecretCommand::Rm(name) => remove(session, name).await,
    }
}

async fn set(mut session: ClusterSession, name: String) -> Result<Exit, Failure> {
    // Disable core dumps, because they would contain the value. The result can be ignored: a process is always allowed to lower its own
    // limit.
    let _ = set_soft_limit(Resource::Core, Some(0));
    let value = if stdin().is_terminal() {
        let what = name.strip_prefix(REGISTRY).map(|host| format!("USER:PASSWORD for {host}"));
        hidden(session.out, &what.unwrap_or_else(|| format!("value of {name}"))).await?
    } else {
        from_stdin()?
    };
    let change = Change::SecretSet(v1::SecretSet { name: name.clone(), value });
    let project = session.project()?;
    let reply = session.client.change(&project, change).await.map_err(|e| e.failure(format!("cannot set secret `{name}`")))?;
    session.changed(&reply, format!("secret {name} is set"))
}

/// Reads a value from standard input, up to two bytes more than the size limit. One extra byte leaves room for a final newline, which is
/// removed. The second extra byte prevents silent truncation: an oversized value stays too long, so the cluster refuses it with an error
/// that states the limit.
pub(super) fn from_stdin() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    let read = stdin().lock().take(SECRET_BYTES_MAX as u64 + 2).read_to_end(&mut value);
    read.map_err(|e| Failure::error("cannot read the value from standard input").caused_by(&e))?;
    // `echo` and most editors add a final newline, which is not part of the password.
    if value.last() == Some(&b'\n') {
        value.pop();
    }
    Ok(value)
}

async fn list(mut session: ClusterSession, stale: bool) -> Result<Exit, Failure> {
    let what = "cannot list the secrets";
    let project = session.project()?;
    let answer = session.client.look_up(stale, &project, Query::Secrets(v1::SecretList {})).await.map_err(|e| e.failure(what))?;
    let read_reply::Result::Secrets(v1::Secrets { secrets }) = answer else { return Err(mismatched().failure(what)) };
    if session.out.json {
        session.out.document(&secrets.iter().map(json::secret).collect())?;
        return Ok(Exit::Done);
    }
    let mut table = Table::new(&["SECRET", "SET", "USED BY"]);
    for secret in &secrets {
        table.row(&[&secret.name, &format!("{} ago", age(now_ms(), secret.changed_ms)), &secret.used_by.join(" ")]);
    }
    session.out.data(table.render(|h| session.out.paint.dim(h), |_, cell| cell.to_owned()))?;
    Ok(Exit::Done)
}

async fn remove(mut session: ClusterSession, name: String) -> Result<Exit, Failure> {
    let change = Change::SecretRemove(v1::SecretRemove { name: name.clone() });
    let project = session.project()?;
    let reply = session.client.change(&project, change).await.map_err(|e| e.failure(format!("cannot remove secret `{name}`")))?;
    if let Some(write_reply::Result::Existed(v1::Existed { existed: false })) = reply.result {
        return Err(Failure::negative(format!("there is no secret `{name}`")).not_found(None).hint("`disco secret ls` lists them"));
    }
    session.changed(&reply, format!("secret {name} is removed"))
}
