//! Configures the provider's firewall: a port is open to everybody if, and only if, a service
//! requests it.

use crate::folder::context::Context;
use crate::project::ProviderBackend;
use crate::terminal::message::Failure;
use proto::v1;

/// The sign that marks a newly opened port in a plan.
const OPENS: &str = "+";

/// Opens and closes ports, and reports each change with `say`. `ports`: the ports that should be
/// open, as the cluster reports them. A failure is only a warning, because the services run anyway.
pub fn change(
    site: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    ports: Option<&v1::OpenPorts>,
    say: impl FnMut(String),
) {
    let line = |change: v1::PlannedChange| {
        let state = if change.sign == OPENS { "open to everybody" } else { "closed" };
        format!("{} is now {state}", change.subject)
    };
    let lines = match site.and_then(|site| site.change_ports(context, ports)) {
        Ok(changes) => changes.into_iter().map(line).collect(),
        Err(failure) => vec![format!(
            "warning: {}; the ports stay as they are until `disco apply` can change them",
            failure.in_one_line()
        )],
    };
    lines.into_iter().for_each(say);
}
