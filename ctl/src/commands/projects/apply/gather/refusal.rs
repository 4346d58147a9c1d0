//! Adds to the leader's refusal of a plan where its cause is in the folder's files.

use crate::{
    cluster::client::CallError, folder::modules::Modules, review::guards::REFUSED,
    terminal::message::Failure,
};
use disco_model::{projects::project::ProjectName, refusal::RefusalReason};

/// Converts the `error` of a request for a plan into a message whose first line is normally
/// `summary`. A refused port of a Compose file gets its file and line.
pub(super) fn explain(
    mut error: CallError,
    summary: &str,
    project: &ProjectName,
    modules: &Modules,
) -> Failure {
    let CallError::Refused { why, coded, .. } = &mut error else { return error.failure(summary) };
    let Some(RefusalReason::PortBypassesRoute { service, port, .. }) =
        coded.reason.as_ref().and_then(RefusalReason::read)
    else {
        return error.failure(summary);
    };
    let service = project.short_name(&service);
    let mut stacks = modules.stacks.iter();
    if let Some(place) = stacks.find_map(|stack| stack.open_ports.get(&*service)?.get(&port)) {
        *why = format!("{place}: {why}");
    }
    error.failure(REFUSED)
}
