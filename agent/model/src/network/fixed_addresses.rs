//! Resolves the fixed addresses of services, which Compose files set with `ipv4_address`.

use super::table::{Ipv4Address, NetworkTable};
use crate::base::names::ProjectName;
use alloc::collections::BTreeMap;

impl NetworkTable {
    /// Returns the fixed addresses in the caller's networks, each with the address of the service
    /// that has it. If two services have the same fixed address, the caller's own project wins, as
    /// it does for names.
    pub fn fixed_addresses_for(&self, caller: &str) -> BTreeMap<Ipv4Address, Ipv4Address> {
        let mut found = BTreeMap::new();
        let Some(from) = self.members.get(caller) else { return found };

        // An address that the cluster has assigned to a reachable service keeps its meaning.
        let is_assigned = |address: &Ipv4Address| {
            let mut members = self.members.iter();
            members
                .any(|(name, it)| it.blocks.contains(&address.block()) && self.allows(caller, name))
        };

        for (name, member) in &self.members {
            for (network, fixed) in &member.fixed_addresses {
                if from.networks.contains_key(network)
                    && !is_assigned(fixed)
                    && (!found.contains_key(fixed) || ProjectName::of(caller).owns(name))
                    && let Some(address) = member.address()
                {
                    found.insert(*fixed, address);
                }
            }
        }
        found
    }
}
