//! Reads and changes the cluster's record of a project's deploys from git: which commit is the
//! newest, which is deployed, and which has failed.

use crate::cluster::client::{CallError, Client, mismatched};
use disco_model::projects::project::ProjectName;
use proto::v1::{
    self, deploy_change::Step, project_read::Query, project_write::Change, read_reply,
};

/// Returns the record of the project's deploys. With `stale`, a node may answer from its own,
/// possibly outdated state.
pub async fn read(
    client: &mut Client,
    project: &ProjectName,
    stale: bool,
) -> Result<v1::Deploy, CallError> {
    match client.look_up(stale, project, Query::Deploy(v1::Done {})).await? {
        read_reply::Result::Deploy(deploy) => Ok(deploy),
        _ => Err(mismatched()),
    }
}

/// Sends `step`, which is a user's request or a report of the deploy task. Returns the Raft log
/// index of the change.
pub async fn send(
    client: &mut Client,
    project: &ProjectName,
    step: Step,
) -> Result<u64, CallError> {
    Ok(client.change(project, Change::Deploy(v1::DeployChange { step: Some(step) })).await?.index)
}
