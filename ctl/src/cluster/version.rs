//! Compares a draft with a project's stored versions, and keeps track of the versions that this
//! folder has seen.

use super::client::Client;
use crate::{
    folder::{
        context::Context,
        modules::{Draft, Modules},
    },
    terminal::{
        out::{Out, now_ms},
        text::{age, plain},
    },
};
use disco_model::projects::project::ProjectName;
use proto::v1::{self, project_read::Query, read_reply};
use serde::{Deserialize, Serialize};

/// `cluster.deploy` sets these for its `disco apply`.
pub const COMMIT_VARIABLE: &str = "DISCO_DEPLOY_COMMIT";
pub const AUTHOR_VARIABLE: &str = "DISCO_DEPLOY_AUTHOR";
pub const SUBJECT_VARIABLE: &str = "DISCO_DEPLOY_SUBJECT";

/// Whether the task of `cluster.deploy` runs this command.
pub fn is_commit() -> bool {
    std::env::var_os(COMMIT_VARIABLE).is_some()
}

/// The log index of the version in force, if an apply would only repeat it. `script`: the project's
/// status. A plan does not see the Compose files, in which a comment may have changed.
///
/// A `stop` or `scale` since the plan stays, as if it had come just after this apply.
pub async fn repeated(
    client: &mut Client,
    project: &ProjectName,
    draft: &Draft,
    planned: &v1::PlanReply,
    script: &v1::Project,
) -> Option<u64> {
    let modules = &draft.modules;
    if planned.same_as_version != Some(script.version)
        || modules.known.is_changed_by(&draft.manifest())
    {
        return None;
    }
    let stored = client.look_up(false, project, Query::VersionFiles(script.number?)).await;
    let Ok(read_reply::Result::VersionFiles(stored)) = stored else { return None };
    (stored.sources == modules.sources.packed().unwrap_or_default()).then_some(script.version)
}

/// The newest version that a folder has applied, fetched, or replaced by a rollback. The time tells
/// versions apart whose project was removed and has begun to count again.
#[derive(Serialize, Deserialize)]
struct Seen {
    number: u32,
    applied_ms: u64,
}

/// `None`: the command has no folder that lasts.
fn seen_file(context: &Context, project: &ProjectName) -> Option<String> {
    (context.socket.is_none() && !is_commit()).then(|| format!("seen.{}", project.name()))
}

/// Oldest first. Empty if the cluster runs a release that has no history, or does not answer.
async fn versions(client: &mut Client, project: &ProjectName) -> Vec<v1::Version> {
    match client.look_up(false, project, Query::History(v1::HistoryQuery {})).await {
        Ok(read_reply::Result::History(history)) => history.versions,
        _ => Vec::new(),
    }
}

/// Notes that this folder knows all versions up to `number`, or else all that there are.
pub async fn note_seen(
    client: &mut Client,
    context: &Context,
    out: Out,
    project: &ProjectName,
    number: Option<u32>,
) {
    let Some(file) = seen_file(context, project) else { return };
    let all = versions(client, project).await;
    let newest = all.iter().rfind(|version| number.is_none_or(|number| version.number == number));
    if let Some(&v1::Version { number, applied_ms, .. }) = newest
        && let Err(failure) = context.write_json(&file, &Seen { number, applied_ms })
    {
        out.say(format!("warning: {}", failure.in_one_line()));
    }
}

/// Says so if an apply of these modules would replace a version that this folder has not seen.
/// `has_changes`: their plan is not empty.
pub async fn unseen(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
    modules: &Modules,
    has_changes: bool,
) -> Option<String> {
    // A damaged file only costs a question, and the apply writes it anew.
    let seen: Option<Seen> = context.json(&seen_file(context, project)?).ok().flatten();
    if seen.is_none() && !has_changes {
        return None;
    }
    let current = versions(client, project).await.into_iter().find(|one| one.is_current)?;
    let v1::Version { number, applied_ms, author, .. } = current;
    if seen.is_some_and(|seen| number <= seen.number && applied_ms <= seen.applied_ms) {
        return None;
    }
    // A plan does not show what hooks do, so an empty one is not enough.
    if !has_changes
        && let Ok(read_reply::Result::VersionFiles(theirs)) =
            client.look_up(false, project, Query::VersionFiles(number)).await
        && modules.texts.iter().all(|(name, text)| theirs.modules.get(name) == Some(text))
    {
        return None;
    }

    let author = author.map_or("somebody".to_owned(), |name| format!("`{}`", plain(&name)));
    Some(format!(
        "this replaces version {number}, which {author} deployed {} ago and this folder has not \
         seen (`disco project fetch {project} {number} --to FOLDER` gets its files)",
        age(now_ms(), applied_ms)
    ))
}
