//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub mod builds;
pub mod change;
pub mod claim;
pub mod deploy;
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
pub mod site;
pub mod uploads;
pub mod variables;
pub mod version;
mod volume_defaults;

pub use crate::base::secret_text;
