//! Decides whether the servers admit devices at port 443, for networks that let out only HTTPS.
//!
//! The port has no setting of its own. It is open while a token or a device needs it, so it cannot
//! close on a device that is away, and a restore brings it back with the devices' records.

use crate::logic::state::{State, apply::CommandOutcome};
use disco_model::{
    base::ids::NodeId,
    cluster::{
        node::{DEVICE_PORT, NodeRecord, Role},
        token::TokenRecord,
    },
    command::Command,
    services::service::PortSpec,
};

/// Whether a service that publishes `port` on servers would take the port for devices.
fn takes_device_port(port: &PortSpec) -> bool {
    port.public == Some(DEVICE_PORT) && !port.udp
}

/// Frozen: replaying the log can call these methods.
impl State {
    fn device_at_device_port(&self) -> Option<&NodeRecord> {
        self.devices().find(|device| device.uses_device_port.is_some())
    }

    fn token_for_device_port(&self) -> Option<&TokenRecord> {
        let is_valid =
            |token: &TokenRecord| token.uses_left > 0 && token.expires_ms > self.stamp_ms;
        self.tokens.values().find(|token| token.opens_device_port.is_some() && is_valid(token))
    }

    /// Checks that a new `token` can open the port for devices, if it asks for that.
    pub(in crate::logic::state) fn check_token_can_open_port(
        &self,
        token: &TokenRecord,
    ) -> Result<(), CommandOutcome> {
        if token.opens_device_port.is_none() {
            return Ok(());
        }
        if token.role != Role::Device {
            let reason = format!("port {DEVICE_PORT} admits only devices");
            return Err(CommandOutcome::refused("invalid", reason));
        }
        for service in self.services.values() {
            let (name, spec) = (&service.name, service.spec());
            if spec.ports.iter().any(takes_device_port) && !self.is_device_service(name, spec) {
                let reason = format!(
                    "service `{name}` has the public port {DEVICE_PORT}: give it another port, or a \
                     name with `public`, which shares the port with devices"
                );
                return Err(CommandOutcome::refused("taken", reason));
            }
        }
        Ok(())
    }

    /// Checks that the `port` of a server's `service` is not the one that devices need.
    pub(in crate::logic::state) fn check_port_not_for_devices(
        &self,
        service: &str,
        port: &PortSpec,
    ) -> Result<(), String> {
        if !takes_device_port(port) {
            return Ok(());
        }
        let need = if let Some(device) = self.device_at_device_port() {
            format!("at which the device {} reaches the servers", device.name)
        } else if let Some(TokenRecord { id, .. }) = self.token_for_device_port() {
            format!("which a token has opened for devices (`disco token revoke {id}`)")
        } else {
            return Ok(());
        };
        Err(format!(
            "service `{service}` cannot have the public port {DEVICE_PORT}, {need}: give \
             `{service}` a name with `public`, or choose another port"
        ))
    }

    /// Records whether the device `node` calls the servers at the port for devices.
    pub(in crate::logic::state) fn record_device_port(
        &mut self,
        node: NodeId,
        is_used: bool,
    ) -> CommandOutcome {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.uses_device_port = is_used.then_some(true);
        }
        CommandOutcome::Done
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Whether the servers admit devices at `DEVICE_PORT`.
    pub fn is_device_port_open(&self) -> bool {
        self.token_for_device_port().is_some() || self.device_at_device_port().is_some()
    }

    /// Returns the command that records at which port a device's report has arrived, if that is
    /// news. A report that arrives just as the port closes does not open it again.
    pub(crate) fn device_port_change(&self, node: NodeId, is_used: bool) -> Option<Command> {
        let device = self.nodes.get(&node).filter(|node| node.is_device())?;
        let is_news = device.uses_device_port.is_some() != is_used;
        (is_news && self.is_device_port_open()).then_some(Command::DevicePort { node, is_used })
    }
}
