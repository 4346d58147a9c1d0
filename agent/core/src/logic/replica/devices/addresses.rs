//! Gives devices the addresses at which they can reach the servers. In a cloud, a server advertises
//! a private address, and only the provider's list of machines has its public one.

use crate::logic::replica::Replica;
use disco_model::{base::ids::NodeId, network::link::LinkTable, query::ManagerContact};

impl Replica {
    /// Puts the servers' public addresses into the leader's answer to a device.
    pub(in crate::logic::replica) fn use_public_addresses(
        &self,
        managers: &mut [ManagerContact],
        links: &mut LinkTable,
    ) {
        for server in self.state.instances.values().filter_map(|instance| instance.node) {
            let Some(address) = self.public_address_of(server) else { continue };
            links.set_address(server, address);
            for manager in managers.iter_mut().filter(|manager| manager.node == server) {
                manager.address = address.to_owned();
            }
        }
    }

    fn public_address_of(&self, server: NodeId) -> Option<&str> {
        let operation = self.state.instance_of(server)?.operation;
        let listed = self.leading.as_ref()?.observed.found(operation)?;
        listed.public_address.as_deref().filter(|address| !address.is_empty())
    }
}
