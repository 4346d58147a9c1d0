//! Sends a version of a project to the cluster: its modules, the secrets of its Compose files, and
//! the images that its plan has shown.

use super::client::{CallError, Client};
use crate::folder::modules::Modules;
use disco_model::projects::project::ProjectName;
use proto::v1::{self, project_write::Change};

/// `cluster.deploy` sets these for its `disco apply`.
pub const COMMIT_VARIABLE: &str = "DISCO_DEPLOY_COMMIT";
pub const AUTHOR_VARIABLE: &str = "DISCO_DEPLOY_AUTHOR";
pub const SUBJECT_VARIABLE: &str = "DISCO_DEPLOY_SUBJECT";

/// `planned` is the plan of these modules. Returns the log index of the version.
///
/// # Errors
/// The cluster refuses the version.
pub async fn send(
    client: &mut Client,
    project: &ProjectName,
    modules: &Modules,
    planned: &v1::PlanReply,
) -> Result<u64, CallError> {
    let v1::PlanRequest { files, secrets, .. } = modules.request(project);
    if planned.knows_versions {
        let [commit, commit_author, commit_subject] =
            [COMMIT_VARIABLE, AUTHOR_VARIABLE, SUBJECT_VARIABLE]
                .map(|name| std::env::var(name).ok());
        let apply = v1::Apply {
            files,
            secrets,
            images: planned.images.clone(),
            commit,
            commit_author,
            commit_subject,
            sender: Vec::new(),
        };
        return Ok(client.change(project, Change::Apply(apply)).await?.index);
    }
    // For f15b0fb3, and until an upgrade from it is finished: each secret is a write of its own.
    for v1::StackSecret { name, value, .. } in secrets {
        client.change(project, Change::SecretSet(v1::SecretSet { name, value })).await?;
    }
    Ok(client.change(project, Change::ModulesPut(v1::ModulesPut { files })).await?.index)
}
