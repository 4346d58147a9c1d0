//! Configures the provider's firewall: a port is open to everybody if, and only if, a service
//! requests it, or devices need port 443.

use crate::folder::context::Context;
use crate::project::ProviderBackend;
use crate::terminal::message::Failure;
use disco_model::{
    network::open_port::{OpenPort, PortRange},
    projects::plan_line::PlannedChange,
};
use proto::{v1, wire::to_proto::planned};
use std::collections::BTreeSet;

/// The sign that marks a newly opened port in a plan.
const OPENS: &str = "+";

/// Returns those of the cluster's `ports` that a firewall opens for services.
pub fn wanted(ports: Option<&v1::OpenPorts>) -> BTreeSet<OpenPort> {
    let port =
        |open: &v1::OpenPort| Some(OpenPort { port: open.port.try_into().ok()?, udp: open.udp });
    let ports = ports.into_iter().flat_map(|ports| &ports.ports);
    ports.filter_map(port).filter(OpenPort::is_for_services).collect()
}

/// Returns the lines of a plan that opens and closes these ports, one for each range.
pub fn lines(opened: &BTreeSet<OpenPort>, closed: &BTreeSet<OpenPort>) -> Vec<v1::PlannedChange> {
    let opened = PortRange::merge(opened).into_iter().map(|PortRange { first, last, udp }| {
        PlannedChange::PortOpened { port: first, last_port: last, udp }
    });
    let closed = PortRange::merge(closed).into_iter().map(|PortRange { first, last, udp }| {
        PlannedChange::PortClosed { port: first, last_port: last, udp }
    });
    opened.chain(closed).map(|change| planned(&change)).collect()
}

/// Opens and closes ports in the provider's firewall, and passes each change to `report`. `ports`
/// are those that should be open, according to the cluster.
///
/// # Errors
/// The provider refuses, or does not answer. The services run anyway, so callers finish their work
/// before they fail.
pub fn change(
    backend: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    ports: Option<&v1::OpenPorts>,
    mut report: impl FnMut(String),
) -> Result<(), Failure> {
    let changes = backend.and_then(|backend| backend.change_ports(context, ports));
    for change in changes.map_err(not_changed)? {
        // A change has the form of a line in a plan, whose sign says what happens to the port.
        let state = if change.sign == OPENS { "open to everybody" } else { "closed" };
        report(format!("{} is now {state}", change.subject));
    }
    Ok(())
}

/// Explains that the firewall stays as it is because of `failure`.
pub fn not_changed(failure: Failure) -> Failure {
    let failure = failure.inside("the ports in the provider's firewall were not changed").into_no();
    if failure.remedy().is_some() {
        return failure;
    }
    failure.hint("correct the cause, and run `disco apply` again")
}
