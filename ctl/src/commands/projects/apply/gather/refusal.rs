//! Adds to the leader's refusal of a plan where its cause is in the folder's files.

use crate::{cluster::client::CallError, folder::modules::Modules};
use disco_model::{projects::project::ProjectName, refusal::RefusalReason};

/// If `error` refuses a port that a Compose file publishes, puts that file and line before its text.
pub(super) fn with_line(
    mut error: CallError,
    project: &ProjectName,
    modules: &Modules,
) -> CallError {
    if let CallError::Refused { why, coded, .. } = &mut error
        && let Some(RefusalReason::PortBypassesRoute { service, port, .. }) =
            coded.reason.as_ref().and_then(RefusalReason::read)
    {
        let service = project.short_name(&service);
        let mut stacks = modules.stacks.iter();
        if let Some(place) = stacks.find_map(|stack| stack.open_ports.get(&*service)?.get(&port)) {
            *why = format!("{place}: {why}");
        }
    }
    error
}
