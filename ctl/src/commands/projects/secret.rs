//! `disco secret set | rollback | ls | rm`: values like passwords, which the cluster gives only to
//! the services that name them.

use super::secret_delivery;
use crate::{
    args::table::SecretCommand,
    cluster::client::{CallError, mismatched},
    commands::session::ClusterSession,
    render::json,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::{Out, now_ms},
        prompt::hidden,
        table::Table,
        text::age,
    },
};
use disco_compose::read_env_file;
use disco_model::{base::limits::SECRET_BYTES_MAX, projects::secret::REGISTRY};
use disco_os::syscall::{Resource, set_soft_limit};
use proto::v1::{self, project_read::Query, project_write::Change, read_reply, write_reply};
use std::{
    fs,
    io::{self, IsTerminal as _, Read as _, stdin},
};

pub async fn run(session: ClusterSession, command: SecretCommand) -> Result<Exit, Failure> {
    // Disable core dumps, because they would contain the values. The result can be ignored: a
    // process is always allowed to lower its own limit.
    let _ = set_soft_limit(Resource::Core, Some(0));
    match command {
        SecretCommand::Set { name, wait } => set(session, name, wait).await,
        SecretCommand::SetAll { env_file, wait } => set_all(session, &env_file, wait).await,
        SecretCommand::Rollback { names, wait } => {
            change(
                session,
                Change::SecretsRollback(v1::SecretNames { names: names.clone() }),
                &names,
                wait,
            )
            .await
        }
        SecretCommand::Ls { stale } => list(session, stale).await,
        SecretCommand::Rm(name) => remove(session, name).await,
    }
}

/// Runs `disco secret set NAME`: reads the value from a hidden prompt, or from standard input if
/// that is not a terminal, and stores it.
async fn set(session: ClusterSession, name: String, wait: bool) -> Result<Exit, Failure> {
    let value = if stdin().is_terminal() {
        let what = name.strip_prefix(REGISTRY).map(|host| format!("USER:PASSWORD for {host}"));
        hidden(session.out, &what.unwrap_or_else(|| format!("value of {name}"))).await?
    } else {
        from_stdin()?
    };
    let secret = v1::SecretSet { name: name.clone(), value };
    let request = if wait {
        Change::SecretSet(secret)
    } else {
        Change::SecretsSet(v1::SecretsSet { secrets: vec![secret], skips_migrations: true })
    };
    change(session, request, &[name], wait).await
}

/// Sets a secret for each `NAME=VALUE` line in the env file at `path`, or on standard input for
/// `-`, in a single change. Lines with an empty value are skipped with a warning.
async fn set_all(session: ClusterSession, path: &str, wait: bool) -> Result<Exit, Failure> {
    let read_error = || Failure::negative(format!("cannot read {path}"));
    let text = if path == "-" { io::read_to_string(stdin()) } else { fs::read_to_string(path) };
    let mut values = read_env_file(&text.map_err(|error| read_error().caused_by(&error))?)
        .map_err(|reason| read_error().because(reason))?;
    for (name, _) in values.extract_if(.., |_, value| value.is_empty()) {
        session.out.say(format!("warning: {name} is skipped, because it has no value"));
    }
    if values.is_empty() {
        return Err(Failure::negative(format!("{path} has no line like NAME=VALUE")));
    }
    let names: Vec<String> = values.keys().cloned().collect();
    let secrets = values
        .into_iter()
        .map(|(name, value)| v1::SecretSet { name, value: value.into() })
        .collect();
    change(
        session,
        Change::SecretsSet(v1::SecretsSet { secrets, skips_migrations: !wait }),
        &names,
        wait,
    )
    .await
}

/// Sends `change`, which sets or rolls back the secrets `names`. With `wait`, waits until the
/// services that use them run with the new values.
async fn change(
    mut session: ClusterSession,
    change: Change,
    names: &[String],
    wait: bool,
) -> Result<Exit, Failure> {
    let project = session.project()?;
    let listed = names.join(", ");
    let (noun, verb) = if names.len() == 1 { ("secret", "is") } else { ("secrets", "are") };
    let is_rollback = matches!(change, Change::SecretsRollback(_));
    let (action, done) = if is_rollback { ("roll back", "rolled back") } else { ("set", "set") };
    let to_failure = |error: CallError| error.failure(format!("cannot {action} {noun} `{listed}`"));

    let allow_stale = false;
    let before = session.client.status(allow_stale).await.map_err(to_failure)?;
    if !is_rollback {
        // Refuse to set `PASSWORD` if two env files give it different values, for example.
        secret_delivery::check_unambiguous(&mut session.client, &project, names).await?;
    }
    let secrets_before = read_secrets(&mut session, allow_stale).await?;
    let reply = session.client.change(&project, change).await.map_err(to_failure)?;
    let mut secrets = read_secrets(&mut session, allow_stale).await?;

    // Find the services to wait for. They include those that used a secret only before the change.
    // For example, after a rollback of `TOKEN`, a service may restart with the value from `.env`
    // instead.
    for old in secrets_before {
        if let Some(current) = secrets.iter_mut().find(|current| current.name == old.name) {
            current.used_by.extend(old.used_by);
        }
    }
    secret_delivery::follow(&mut session, &before, &secrets, names, wait).await?;
    session.changed(&reply, format!("{noun} {listed} {verb} {done}"))
}

/// Reads a value from standard input, up to two bytes more than the size limit. One extra byte
/// leaves room for a final newline, which is removed. The second extra byte prevents silent
/// truncation: an oversized value stays too long, so the cluster refuses it with an error that
/// states the limit.
fn from_stdin() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    let read = stdin().lock().take(SECRET_BYTES_MAX as u64 + 2).read_to_end(&mut value);
    read.context("cannot read the value from standard input")?;
    // `echo` and most editors add a final newline, which is not part of the password.
    if value.last() == Some(&b'\n') {
        value.pop();
    }
    Ok(value)
}

/// Reads a passphrase: on a terminal at a hidden `prompt`, and otherwise from standard input.
pub(in crate::commands) async fn passphrase(out: Out, prompt: &str) -> Result<Vec<u8>, Failure> {
    // Disable core dumps, because they would contain the passphrase and all secrets. A process may
    // always lower its own limit.
    let _ = set_soft_limit(Resource::Core, Some(0));
    if stdin().is_terminal() { hidden(out, prompt).await } else { from_stdin() }
}

async fn read_secrets(
    session: &mut ClusterSession,
    stale: bool,
) -> Result<Vec<v1::SecretInfo>, Failure> {
    let what = "cannot list the secrets";
    let project = session.project()?;
    let answer = session
        .client
        .look_up(stale, &project, Query::Secrets(v1::SecretList {}))
        .await
        .context(what)?;
    let read_reply::Result::Secrets(v1::Secrets { secrets }) = answer else {
        return Err(mismatched().failure(what));
    };
    Ok(secrets)
}

async fn list(mut session: ClusterSession, stale: bool) -> Result<Exit, Failure> {
    let secrets = read_secrets(&mut session, stale).await?;
    if session.out.json {
        session.out.document(&secrets.iter().map(json::secret).collect())?;
        return Ok(Exit::Done);
    }
    let mut table = Table::new(&["SECRET", "SET", "USED BY"]);
    for secret in &secrets {
        table.row(&[
            &secret.name,
            &format!("{} ago", age(now_ms(), secret.changed_ms)),
            &secret.used_by.join(" "),
        ]);
    }
    session.out.data(table.render(|h| session.out.paint.dim(h), |_, cell| cell.to_owned()))?;
    Ok(Exit::Done)
}

async fn remove(mut session: ClusterSession, name: String) -> Result<Exit, Failure> {
    let change = Change::SecretRemove(v1::SecretRemove { name: name.clone() });
    let project = session.project()?;
    let reply = session
        .client
        .change(&project, change)
        .await
        .with_context(|| format!("cannot remove secret `{name}`"))?;
    if let Some(write_reply::Result::Existed(v1::Existed { existed: false })) = reply.result {
        return Err(Failure::negative(format!("there is no secret `{name}`"))
            .not_found(None)
            .hint("`disco secret ls` lists them"));
    }
    session.changed(&reply, format!("secret {name} is removed"))
}
