//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub(super) mod deploy_certificates;
mod deploy_requests;
mod evaluations;
mod fingerprints;
pub(super) mod generated_secrets;
pub(super) mod scripting;
pub(super) mod secret_encryption;
pub(super) mod secrets;
pub(super) mod status;
mod variables;
