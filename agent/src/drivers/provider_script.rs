//! Runs the provider's script on the leader. Its executor exists only during a call, so a leader at
//! rest has none.

use disco_model::{base::ids::ClusterId, projects::secret::SecretValue};
use disco_script::{ProviderModule, ProviderScript};
use std::sync::{Mutex, PoisonError};

/// Calls wait for each other, so that there is one executor for them at a time.
static TURN: Mutex<()> = Mutex::new(());

/// Gives the script to `work`, and ends its executor afterwards. `secret`: the value of
/// `secret::PROVIDER`. `cluster` replaces the id in it, which is that of the former cluster after a
/// restore. Blocks its thread.
///
/// # Errors
/// The cluster has no script. The message is for the user.
pub(crate) fn with<T>(
    secret: Option<&SecretValue>,
    cluster: ClusterId,
    work: impl FnOnce(ProviderScript) -> T,
) -> Result<T, String> {
    let module =
        secret.and_then(|secret| serde_json::from_slice::<ProviderModule>(secret.as_bytes()).ok());
    let mut module = module
        .ok_or("the cluster does not have the provider's script; `disco bootstrap` sends it")?;
    module.cluster = cluster.to_string();
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(work(ProviderScript::new(module, |line| log::info!("the provider's script: {line}"))))
}
