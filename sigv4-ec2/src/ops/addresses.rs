//! Elastic addresses: public addresses that can move from one machine to another. Unused addresses
//! cost money, too.

use crate::{Client, Error, Filter, Tags, reply::Element, retry::Idempotency};
use std::net::Ipv4Addr;

/// A public address of this account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// `eipalloc-…`
    pub allocation: String,
    /// The address.
    pub public: Ipv4Addr,
    /// `eipassoc-…`, while the address is assigned to a machine.
    pub association: Option<String>,
    /// The machine that has the address.
    pub instance: Option<String>,
    /// Its tags.
    pub tags: Tags,
}

impl Client {
    /// Allocates an address.
    ///
    /// # Errors
    /// After an [ambiguous](Error::is_ambiguous) error, look for an address with these tags before
    /// you allocate another one: this call has no client token, so a repeated request can allocate
    /// a second address.
    pub fn allocate_address(&self, tags: &Tags) -> Result<Address, Error> {
        let mut form = self.form("AllocateAddress");
        form.put("Domain", "vpc");
        form.tag_specifications(&["elastic-ip"], tags);
        let mut address = self.ask(&form, Idempotency::NotIdempotent, read)?;
        address.tags.clone_from(tags);
        Ok(address)
    }

    /// Assigns an address to a machine. If another machine has the address, that machine loses it.
    /// Returns the association's id.
    ///
    /// # Errors
    /// EC2 refuses a machine that is still being launched or that is terminated.
    pub fn associate_address(&self, allocation: &str, instance: &str) -> Result<String, Error> {
        let mut form = self.form("AssociateAddress");
        form.put("AllocationId", allocation);
        form.put("InstanceId", instance);
        form.flag("AllowReassociation", true);
        self.ask(&form, Idempotency::Idempotent, |reply| reply.need("associationId"))
    }

    /// Detaches an address from its machine. It is not an error if the association does not exist
    /// any more.
    pub fn disassociate_address(&self, association: &str) -> Result<(), Error> {
        let mut form = self.form("DisassociateAddress");
        form.put("AssociationId", association);
        self.tell(&form, Idempotency::Idempotent).or_else(unless_gone)
    }

    /// Releases an address. It is not an error if the address does not exist any more.
    ///
    /// # Errors
    /// [`crate::ErrorCode::AddressInUse`] while a machine has the address.
    pub fn release_address(&self, allocation: &str) -> Result<(), Error> {
        let mut form = self.form("ReleaseAddress");
        form.put("AllocationId", allocation);
        self.tell(&form, Idempotency::Idempotent).or_else(unless_gone)
    }

    /// Lists the addresses that match all filters.
    pub fn describe_addresses(&self, filters: &[Filter]) -> Result<Vec<Address>, Error> {
        let mut form = self.form("DescribeAddresses");
        form.filters(filters);
        self.ask(&form, Idempotency::Idempotent, |reply| reply.each("addressesSet", read))
    }
}

/// Treats a "not found" error as success.
fn unless_gone(error: Error) -> Result<(), Error> {
    if error.is_not_found() { Ok(()) } else { Err(error) }
}

fn read(item: Element<'_, '_>) -> Result<Address, Error> {
    Ok(Address {
        allocation: item.need("allocationId")?,
        public: item.need_parsed("publicIp")?,
        association: item.string("associationId"),
        instance: item.string("instanceId"),
        tags: item.tags(),
    })
}
