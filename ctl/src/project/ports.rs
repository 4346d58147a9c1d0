//! Configures the provider's firewall: a port is open to everybody if, and only if, a service
//! requests it.

use crate::folder::context::Context;
use crate::project::ProviderBackend;
use crate::terminal::message::Failure;
use proto::v1;

/// The sign that marks a newly opened port in a plan.
const OPENS: &str = "+";

/// Opens and closes ports in the provider's firewall, and passes each change to `report`. `ports`
/// are those that should be open, according to the cluster. A failure is only a warning, because
/// the services run anyway.
pub fn change(
    backend: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    ports: Option<&v1::OpenPorts>,
    report: impl FnMut(String),
) {
    let describe = |change: v1::PlannedChange| {
        // A change has the form of a line in a plan, whose sign says what happens to the port.
        let state = if change.sign == OPENS { "open to everybody" } else { "closed" };
        format!("{} is now {state}", change.subject)
    };
    let messages = match backend.and_then(|backend| backend.change_ports(context, ports)) {
        Ok(changes) => changes.into_iter().map(describe).collect(),
        Err(failure) => vec![format!(
            "warning: {}; the ports stay as they are until `disco apply` can change them",
            failure.in_one_line()
        )],
    };
    messages.into_iter().for_each(report);
}
