//! Runs the provider's script on the leader. The process that runs the script exists only during a
//! call, so an idle leader has none.

use disco_model::{base::ids::ClusterId, projects::secret::SecretValue};
use disco_script::{ProviderModule, ProviderScript};
use std::sync::{Mutex, PoisonError};

/// Calls wait for each other, so that only one such process runs at a time.
static TURN: Mutex<()> = Mutex::new(());

/// Runs `work` with the user's provider script, which manages machines and DNS records, and stops
/// the script's process afterwards. Blocks, and runs only one such call at a time.
///
/// `secret` is the cluster secret that holds the script. The cluster id in it is replaced by
/// `cluster`, because after a restore it is that of the former cluster.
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
    let _lock = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(work(ProviderScript::new(module, |line| log::info!("the provider's script: {line}"))))
}
