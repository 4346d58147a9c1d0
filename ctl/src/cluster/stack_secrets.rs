//! Stores the private values from Compose files as secrets in the cluster. `compose/secrets.rs` finds these values.

use super::client::Client;
use crate::{folder::modules::Modules, terminal::message::Failure};
use disco_model::project::Project;
use proto::v1::{self, project_write::Change};

/// Sets all secrets in `modules`, even unchanged ones, because a secret cannot be read back for comparison. Setting the same value again
/// changes nothing in the cluster.
///
/// # Errors
/// The cluster does not accept a secret: it is too long, or there are too many.
pub async fn set_secrets(client: &mut Client, project: &Project, modules: &Modules) -> Result<(), Failure> {
    for (name, value) in &modules.secrets {
        let change = Change::SecretSet(v1::SecretSet { name: name.clone(), value: value.clone().into_bytes() });
        client.change(project, change).await.map_err(|e| e.failure(format!("cannot set secret `{name}`")))?;
    }
    Ok(())
}
