//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub mod builds;
pub mod change;
pub mod claim;
pub mod deploy;
pub(super) mod deploy_record;
pub mod evaluation;
pub mod hook;
pub mod key_socket;
pub mod permissions;
pub mod plan_line;
pub mod previews;
pub mod project;
pub mod rollback;
pub mod scope;
pub mod script;
pub mod secret;
pub mod secret_text;
pub mod site;
pub mod variables;
pub mod version;
