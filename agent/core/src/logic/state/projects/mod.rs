//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub(super) mod builds;
pub(super) mod compose_secrets;
pub(super) mod deploys;
pub(super) mod environments;
mod evaluations;
pub(super) mod kept_tags;
pub(super) mod kv;
mod not_restored;
mod options;
pub(super) mod permissions;
mod plan_base;
mod preview_status;
pub(super) mod previews;
pub(super) mod records;
mod repetition;
pub(super) mod returns;
pub(super) mod scopes;
pub(super) mod script;
pub(super) mod secrets;
mod unfilled_secrets;
mod uploads;
mod variables;
mod version_diff;
pub(super) mod versions;
