//! Resolves the fixed addresses of services, which Compose files set with `ipv4_address`.

use super::table::{Ipv4Address, NetworkTable};
use crate::base::names::ProjectName;
use alloc::collections::BTreeMap;

impl NetworkTable {
    /// Maps each fixed address (Compose's `ipv4_address`) that the service `caller` can use to the
    /// real address of the service that has declared it. The cluster assigns real addresses itself,
    /// so fixed addresses must be translated.
    ///
    /// Only fixed addresses in the caller's networks count. If two services declare the same one,
    /// the service in the caller's project wins.
    pub fn fixed_addresses_for(&self, caller: &str) -> BTreeMap<Ipv4Address, Ipv4Address> {
        let mut translations = BTreeMap::new();
        // A member is one service's entry in the network table.
        let Some(caller_member) = self.services.get(caller) else { return translations };

        // Each service owns some blocks of real addresses. A fixed address that lies in such a
        // block is not translated, if the caller may reach that service.
        let is_assigned = |address: &Ipv4Address| {
            let mut members = self.services.iter();
            members.any(|(name, candidate)| {
                candidate.blocks.contains(&address.block()) && self.allows(caller, name)
            })
        };

        for (name, member) in &self.services {
            for (network, fixed_address) in &member.fixed_addresses {
                // The third condition breaks ties: the first service to declare an address gets it,
                // unless a service of the caller's own project declares it too.
                if caller_member.networks.contains_key(network)
                    && !is_assigned(fixed_address)
                    && (!translations.contains_key(fixed_address)
                        || ProjectName::from_full_name(caller).owns(name))
                    && let Some(address) = member.address()
                {
                    translations.insert(*fixed_address, address);
                }
            }
        }
        translations
    }
}
