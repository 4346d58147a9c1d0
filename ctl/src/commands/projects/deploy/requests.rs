//! Reads and changes what the cluster knows about the commits of a project.

use crate::cluster::client::{CallError, Client, mismatched};
use disco_model::projects::project::ProjectName;
use proto::v1::{
    self, deploy_change::Step, project_read::Query, project_write::Change, read_reply,
};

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

/// Returns the log index of the change.
pub async fn send(
    client: &mut Client,
    project: &ProjectName,
    step: Step,
) -> Result<u64, CallError> {
    Ok(client.change(project, Change::Deploy(v1::DeployChange { step: Some(step) })).await?.index)
}
