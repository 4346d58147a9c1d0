//! Sends a version of a project to the cluster: its modules, the secrets of its Compose files, and the images that its plan has shown.

use super::client::{CallError, Client};
use crate::folder::modules::Modules;
use disco_model::project::Project;
use proto::v1::{self, project_write::Change};

/// `cluster.deploy` sets it for its `disco apply`.
pub const COMMIT_VARIABLE: &str = "DISCO_DEPLOY_COMMIT";

/// `planned` is the plan of these modules. Returns the log index of the version.
///
/// # Errors
/// The cluster refuses the version.
pub async fn send(client: &mut Client, project: &Project, modules: &Modules, planned: &v1::PlanReply) -> Result<u64, CallError> {
    let v1::PlanRequest { files, secrets, .. } = modules.request(project);
    if planned.knows_versions {
        let commit = std::env::var(COMMIT_VARIABLE).ok();
        return Ok(client
            .change(project, Change::Apply(v1::Apply { files, secrets, images: planned.images.clone(), commit }))
            .await?
            .index);
    }
    // For f15b0fb3, and until an upgrade from it is finished: each secret is a write of its own.
    for v1::StackSecret { name, value, .. } in secrets {
        client.change(project, Change::SecretSet(v1::SecretSet { name, value })).await?;
    }
    Ok(client.change(project, Change::ModulesPut(v1::ModulesPut { files })).await?.index)
}
