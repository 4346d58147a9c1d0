//! Compares a draft, the configuration that an apply is about to send, with the versions that the
//! cluster has stored. Also records in a file in `.disco` the newest version that this project
//! folder has seen, so that an apply can ask before it overwrites a colleague's work.
//!
//! Each version has two ids: its index in the Raft log, and the number that `disco history` shows.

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

/// Detects an apply that would only repeat the deployed version, and can be skipped. Returns that
/// version's log index, or `None` if `draft` changes anything. `planned` is the result of the
/// cluster's dry run of `draft`.
///
/// Somebody may stop or scale a service after that dry run. Skipping is still correct: the outcome
/// is the same as if this apply had come first.
pub async fn repeated(
    client: &mut Client,
    project: &ProjectName,
    draft: &Draft,
    planned: &v1::PlanReply,
    project_status: &v1::Project,
) -> Option<u64> {
    let modules = &draft.modules;
    let deployed_log_index = project_status.version;
    if planned.same_as_version != Some(deployed_log_index) {
        return None;
    }
    // Compare the Compose variables too. The deployed ones were fetched from the cluster when the
    // draft was made.
    let deployed_variables = &modules.known;
    let new_variables = draft.manifest();
    if deployed_variables.is_changed_by(&new_variables) {
        return None;
    }

    // The dry run misses a changed comment in a Compose file, so compare the source files too.
    // `false` means that the read must not be stale.
    let deployed_number = project_status.number?;
    let stored = client.look_up(false, project, Query::VersionFiles(deployed_number)).await;
    let Ok(read_reply::Result::VersionFiles(stored)) = stored else { return None };
    let has_same_sources = stored.sources == modules.sources.packed().unwrap_or_default();
    has_same_sources.then_some(deployed_log_index)
}

/// The newest version that a folder has applied, fetched, or replaced by a rollback. The time is
/// needed too, because version numbers start again if a project is removed and created anew.
#[derive(Serialize, Deserialize)]
struct Seen {
    number: u32,
    applied_ms: u64,
}

/// Returns the name of the file in `.disco` that holds `Seen`. `None` with `--socket` or in a
/// deploy from git, where no folder outlasts the command.
fn seen_file(context: &Context, project: &ProjectName) -> Option<String> {
    (context.socket.is_none() && !is_commit()).then(|| format!("seen.{}", project.name()))
}

/// Returns the project's versions, oldest first. Empty if the cluster's release keeps no history,
/// or if it does not answer.
pub(super) async fn versions(client: &mut Client, project: &ProjectName) -> Vec<v1::Version> {
    match client.look_up(false, project, Query::History(v1::HistoryQuery {})).await {
        Ok(read_reply::Result::History(history)) => history.versions,
        _ => Vec::new(),
    }
}

/// Returns the files of the project's current version, or `None` if the cluster does not tell.
pub async fn current_files(client: &mut Client, project: &ProjectName) -> Option<v1::VersionFiles> {
    let current = versions(client, project).await.into_iter().find(|it| it.is_current)?;
    match client.look_up(false, project, Query::VersionFiles(current.number)).await {
        Ok(read_reply::Result::VersionFiles(files)) => Some(files),
        _ => None,
    }
}

/// Records in `.disco` that this folder has seen the project's versions up to `number`, or all of
/// them if that is `None`. A later apply then does not warn about replacing them. A write error
/// only prints a warning.
pub async fn note_seen(
    client: &mut Client,
    context: &Context,
    out: Out,
    project: &ProjectName,
    number: Option<u32>,
) {
    let Some(file) = seen_file(context, project) else { return };
    let history = versions(client, project).await;
    let newest =
        history.iter().rfind(|version| number.is_none_or(|number| version.number == number));
    if let Some(&v1::Version { number, applied_ms, .. }) = newest
        && let Err(failure) = context.write_json(&file, &Seen { number, applied_ms })
    {
        out.say(format!("warning: {}", failure.in_one_line()));
    }
}

/// Returns a warning if applying `modules` would replace a deployed version that this folder has
/// not seen, such as a colleague's. `has_changes` says whether the plan for `modules` changes
/// anything.
pub async fn unseen(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
    modules: &Modules,
    has_changes: bool,
) -> Option<String> {
    // If the file with the last seen version is damaged, treat it as missing. At worst, the user
    // gets a needless warning, and the apply writes the file anew.
    let seen: Option<Seen> = context.json(&seen_file(context, project)?).ok().flatten();
    if seen.is_none() && !has_changes {
        return None;
    }
    let current = versions(client, project).await.into_iter().find(|version| version.is_current)?;
    let v1::Version { number, applied_ms, author, .. } = current;
    if seen.is_some_and(|seen| number <= seen.number && applied_ms <= seen.applied_ms) {
        return None;
    }
    // No warning is needed if the apply overwrites nothing. An empty plan does not prove that,
    // because it does not cover the code of event handlers in cluster.js. So compare the files too.
    if !has_changes
        && let Ok(read_reply::Result::VersionFiles(deployed)) =
            client.look_up(false, project, Query::VersionFiles(number)).await
        && modules.texts.iter().all(|(name, text)| deployed.modules.get(name) == Some(text))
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
