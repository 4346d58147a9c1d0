//! `disco history`: the versions of a project that `disco apply --rollback` can bring back.

use crate::{
    cluster::client::{Client, mismatched},
    commands::session::ClusterSession,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
        table::Table,
        text::{age, plain},
    },
};
use disco_model::projects::{project::ProjectName, version::VersionStatus};
use proto::v1::{self, project_read::Query, read_reply};
use serde_json::json;

/// A row of `disco history` names at most this many changes.
const NAMED_MAX: usize = 6;

/// Runs `disco history`: lists the project's stored versions with their changes, and then says why
/// any of them have failed.
pub async fn run(mut session: ClusterSession, stale: bool) -> Result<Exit, Failure> {
    let project = session.project()?;
    let versions = read(&mut session.client, &project, stale).await?;
    if session.out.json {
        let object = |entry: v1::Version| {
            json!({
                "version": entry.number, "applied_ms": entry.applied_ms, "state": entry.state, "previous": entry.previous, "files": entry.files,
                "images": entry.images, "secrets": entry.secrets, "commit": entry.commit, "by": entry.author, "subject": entry.subject,
                "failure": entry.failure,
            })
        };
        session.out.document(&versions.into_iter().map(object).collect())?;
        return Ok(Exit::Done);
    }

    // Show the COMMIT column only if some version has a commit.
    let commit_columns = usize::from(versions.iter().any(|version| version.commit.is_some()));
    let mut table = Table::new(
        &[&["VERSION", "APPLIED", "BY", "STATE"], &["COMMIT"][..commit_columns], &["CHANGES"]]
            .concat(),
    );
    for version in &versions {
        let applied = format!("{} ago", age(now_ms(), version.applied_ms));

        // A version's changes are relative to the previous one, so they cannot be shown if that is
        // no longer stored.
        let is_gone = |previous: &u32| versions.iter().all(|listed| listed.number != *previous);
        let changes = version.previous.filter(is_gone).map_or_else(
            || changes(version),
            |missing| format!("(version {missing} is no longer kept)"),
        );
        let commit = format!(
            "{:.12} {:.50}",
            version.commit.as_deref().unwrap_or("-"),
            version.subject.as_deref().unwrap_or_default()
        );
        let number = version.number.to_string();
        let state = version.state.replace('_', " ");
        let state = if version.failure.is_some() && !version.is(VersionStatus::Failed) {
            format!("{state}, failed")
        } else {
            state
        };
        let by = version.author.as_deref().unwrap_or("-");
        table.row(
            &[
                &[&*number, &*applied, by, &*state],
                &[commit.trim_end()][..commit_columns],
                &[&*changes],
            ]
            .concat(),
        );
    }
    session
        .out
        .data(table.render(|heading| session.out.paint.dim(heading), |_, cell| cell.to_owned()))?;

    for (number, reason) in
        versions.iter().filter_map(|version| Some((version.number, version.failure.as_ref()?)))
    {
        session.out.say(format!(
            "version {number} failed: {}",
            plain(reason.lines().next().unwrap_or_default())
        ));
    }
    Ok(Exit::Done)
}

/// Returns the project's stored versions.
///
/// # Errors
/// No node answers, or the cluster runs an earlier release.
pub async fn read(
    client: &mut Client,
    project: &ProjectName,
    stale: bool,
) -> Result<Vec<v1::Version>, Failure> {
    let what = "cannot list the versions";
    match client.look_up(stale, project, Query::History(v1::HistoryQuery {})).await.context(what)? {
        read_reply::Result::History(history) => Ok(history.versions),
        _ => Err(mismatched().failure(what)),
    }
}

/// Returns the number of the version to which a rollback returns by default: the predecessor of the
/// current version.
pub fn previous(versions: &[v1::Version]) -> Option<u32> {
    versions.iter().find(|version| version.is_current)?.previous
}

/// Summarizes the files, images and secrets that a version has changed, naming only the first few.
pub fn changes(version: &v1::Version) -> String {
    let images = version.images.iter().map(|name| format!("image {name}"));
    let secrets = version.secrets.iter().map(|name| format!("secret {name}"));
    let all: Vec<String> = version.files.iter().cloned().chain(images).chain(secrets).collect();
    match all.split_at_checked(NAMED_MAX) {
        Some((named, more)) if !more.is_empty() => {
            format!("{} and {} more", named.join(", "), more.len())
        }
        _ => all.join(", "),
    }
}
