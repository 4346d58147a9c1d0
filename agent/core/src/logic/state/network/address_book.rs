//! Allocates the IPv4 addresses of the cluster's overlay network, a /16 range.
//!
//! Each server gets one address. Each service gets one or more blocks of consecutive addresses, from
//! which its tasks (replicas) get theirs. Addresses and blocks are stored as offsets into the
//! range, so they stay valid if the range changes.

use crate::logic::state::{NodeTable, TaskTable};
use disco_model::{
    base::{
        ids::{NodeId, TaskNumber},
        limits::FORMER_ADDRESSES_MAX,
    },
    network::table::{BLOCK_MASK, BLOCKS, Ipv4Address},
    services::service::service_of_one_off,
};
use minicbor::{Decode, Encode};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
};

const BLOCK_SIZE: u16 = !BLOCK_MASK as u16 + 1;
/// The part of a block that is for tasks.
const FOR_TASKS: Range<u16> = 2..BLOCK_SIZE - 1;
/// The address that each device has in its own table. No other node accepts packets from it, so a
/// device cannot pose as a node that forwards visitors.
const DEVICE_OFFSET: u16 = 0;
/// The maximum number of quarantined addresses. A removed node never confirms that its tasks have
/// stopped, so the oldest entry must be dropped eventually. No node accepts its packets anyway.
const QUARANTINED_MAX: usize = 1024;
/// With more free blocks than this, quarantined addresses cannot fill them all.
const FEW_BLOCKS: usize = QUARANTINED_MAX / 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct AddressBook {
    #[n(0)]
    pub range: Ipv4Address,
    #[n(1)]
    nodes: BTreeMap<NodeId, u16>,
    #[n(2)]
    last_node: u16,
    /// A removed service stays here as long as it has tasks.
    #[n(3)]
    services: BTreeMap<String, ServiceAddresses>,
    /// How many blocks were ever given out. The others are used before any of `freed`.
    #[n(4)]
    blocks_used: u16,
    /// Oldest first.
    #[n(5)]
    freed: VecDeque<u16>,
    /// Oldest first.
    #[n(6)]
    quarantined: VecDeque<QuarantinedAddress>,
    /// The N in Compose's name PROJECT-SERVICE-N, unless it is 1.
    #[n(7)]
    pub(super) ordinals: BTreeMap<TaskNumber, u16>,
    /// What removed services have held, oldest first. All these blocks are also in `freed`. `None`
    /// until a service is removed in a cluster that allows `levels::FORMER_ADDRESSES`.
    #[n(8)]
    removed_services: Option<VecDeque<(String, ServiceAddresses)>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct ServiceAddresses {
    #[n(0)]
    blocks: Vec<u16>,
    /// The free addresses that forgotten tasks have had, newest last.
    #[n(1)]
    vacated: Vec<u16>,
}

/// The address of a forgotten task that its node may still run, or start again from stored orders.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct QuarantinedAddress {
    #[n(0)]
    offset: u16,
    #[n(1)]
    node: NodeId,
    /// The cluster's newest task at that time.
    #[n(2)]
    newest: TaskNumber,
}

pub(super) fn offset_of(address: Ipv4Address) -> u16 {
    address.0 as u16
}

fn block_of(offset: u16) -> u16 {
    offset & BLOCK_MASK as u16
}

impl AddressBook {
    pub(in crate::logic::state) fn address_at(&self, offset: u16) -> Ipv4Address {
        Ipv4Address(self.range.0 + u32::from(offset))
    }

    pub(super) fn of_node(&self, node: NodeId) -> Option<Ipv4Address> {
        self.nodes.get(&node).map(|offset| self.address_at(*offset))
    }

    /// The nodes that have an address.
    pub(in crate::logic::state) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// Returns the part of the book that `device` may know: the servers, the first block of each of
    /// the `services`, and the blocks of the `tasks`. Further blocks come and go with other devices.
    pub(in crate::logic::state) fn part_for<'a>(
        &self,
        device: NodeId,
        services: impl Iterator<Item = &'a String>,
        tasks: &'a TaskTable,
    ) -> AddressBook {
        let mut part =
            AddressBook { range: self.range, nodes: self.nodes.clone(), ..AddressBook::default() };
        part.nodes.insert(device, DEVICE_OFFSET);

        // A removed service may still have tasks.
        for name in services.chain(tasks.values().map(|task| &task.service)) {
            let first = self.services.get(name).and_then(|holding| holding.blocks.first());
            if let Some(&first) = first {
                let holding = ServiceAddresses { blocks: vec![first], vacated: Vec::new() };
                part.services.insert(name.clone(), holding);
            }
        }
        for task in tasks.values().filter(|task| !task.last_report.state.ended()) {
            let ordinal = self.ordinals.get(&task.number);
            part.ordinals.extend(ordinal.map(|ordinal| (task.number, *ordinal)));
            if let Some(block) = task.address.map(|address| block_of(offset_of(address)))
                && let Some(holding) = part.services.get_mut(&task.service)
                && !holding.blocks.contains(&block)
            {
                holding.blocks.push(block);
            }
        }
        part
    }

    pub fn blocks_of(&self, service: &str) -> impl Iterator<Item = Ipv4Address> {
        self.services
            .get(service)
            .into_iter()
            .flat_map(|holding| &holding.blocks)
            .map(|block| self.address_at(*block))
    }

    /// The services that have blocks.
    pub(super) fn services_with_blocks(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// Assigns addresses to new servers, and frees those of removed ones. Addresses are assigned
    /// round-robin, so that a freed address is reused as late as possible.
    pub(super) fn set_nodes(&mut self, nodes: &NodeTable) {
        self.nodes.retain(|node, _| nodes.get(node).is_some_and(|node| !node.is_device()));
        for record in nodes.servers_and_devices() {
            let node = &record.id;
            if record.is_device() || self.nodes.contains_key(node) {
                continue;
            }
            // Nodes use the offsets below the first service block.
            let mut candidates =
                (self.last_node + 1..BLOCKS.start as u16).chain(1..=self.last_node);
            let is_free = |offset: &u16| self.nodes.values().all(|taken| taken != offset);
            if let Some(offset) = candidates.find(is_free) {
                self.last_node = offset;
                self.nodes.insert(*node, offset);
            }
        }
    }

    fn unused_blocks(&self) -> impl ExactSizeIterator<Item = u16> {
        (BLOCKS.start as u16 + self.blocks_used * BLOCK_SIZE..BLOCKS.end as u16)
            .step_by(BLOCK_SIZE.into())
    }

    fn free_blocks(&self) -> impl Iterator<Item = u16> {
        self.unused_blocks().chain(self.freed.iter().copied())
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.unused_blocks().len() + self.freed.len() <= FEW_BLOCKS
    }

    /// Assigns a free block of addresses to the service. `block` must be either a freed block or
    /// the first block that was never used.
    fn add_block(&mut self, service: &str, block: u16) {
        match self.freed.iter().position(|freed| *freed == block) {
            Some(index) => {
                self.freed.remove(index);
                // A removed service gets either all of its blocks back or none.
                if let Some(former) = &mut self.removed_services {
                    former.retain(|(_, holding)| !holding.blocks.contains(&block));
                }
            }
            None => self.blocks_used += 1,
        }
        self.services.entry(service.into()).or_default().blocks.push(block);
    }

    /// Gives the service its first block, if one is free.
    pub(super) fn assign_first_block(&mut self, service: &str) {
        let free = self.free_blocks().next();
        if let Some(block) = free
            && !self.services.contains_key(service)
        {
            self.add_block(service, block);
        }
    }

    /// Frees the blocks of the services for which `is_still_needed` is false. If
    /// `remembers_removed` is set, notes their addresses, so that `restore_former_blocks` can
    /// return them if the service is declared again.
    pub(super) fn keep_services(
        &mut self,
        is_still_needed: impl Fn(&str) -> bool,
        remembers_removed: bool,
    ) {
        for (name, holding) in self.services.extract_if(.., |name, _| !is_still_needed(name)) {
            self.freed.extend(&holding.blocks);
            // The name of a one-off task is never used again.
            if remembers_removed && service_of_one_off(&name).is_none() {
                let former = self.removed_services.get_or_insert_default();
                if former.len() >= FORMER_ADDRESSES_MAX {
                    former.pop_front();
                }
                former.push_back((name, holding));
            }
        }
    }

    /// Gives removed services their former addresses if `is_declared` holds for them again. A proxy
    /// such as nginx resolves a name only once, and keeps calling that address.
    pub(super) fn restore_former_blocks(&mut self, is_declared: impl Fn(&str) -> bool) {
        let Some(former) = &mut self.removed_services else { return };
        while let Some(index) = former.iter().position(|(name, _)| is_declared(name))
            && let Some((name, holding)) = former.remove(index)
        {
            self.freed.retain(|block| !holding.blocks.contains(block));
            self.services.insert(name, holding);
        }
    }

    /// Frees each service's blocks that contain none of the `task_addresses`, except its first
    /// block. Callers may remember addresses in these blocks, so this is done only when blocks are
    /// scarce.
    pub(super) fn free_spare_blocks(&mut self, task_addresses: impl Iterator<Item = Ipv4Address>) {
        let needed: BTreeSet<u16> =
            task_addresses.map(|address| offset_of(address.block())).collect();
        for ServiceAddresses { blocks, vacated } in self.services.values_mut() {
            self.freed.extend(blocks.extract_if(1.., |block| !needed.contains(block)));
            vacated.retain(|offset| blocks.contains(&block_of(*offset)));
        }
    }

    /// Finds an address for a new task of the service. Skips the addresses in `taken`, and
    /// quarantined ones, which a task on an unreachable node may still use. Nothing is reserved
    /// until `claim` is called.
    pub(in crate::logic::state) fn find_free_address(
        &self,
        service: &str,
        taken: impl Iterator<Item = Ipv4Address>,
    ) -> Option<Ipv4Address> {
        let quarantined = self.quarantined.iter().map(|entry| entry.offset);
        let unavailable: BTreeSet<u16> = taken.map(offset_of).chain(quarantined).collect();
        let ServiceAddresses { blocks, vacated } = self.services.get(service)?;

        // Prefer the address that the service's tasks released last, then the rest of its own
        // blocks, then a free block.
        let recently_released = vacated.iter().rev().copied();
        let usable_blocks = blocks.iter().copied().chain(self.free_blocks());
        let in_blocks =
            usable_blocks.flat_map(|block| FOR_TASKS.map(move |position| block + position));
        let offset =
            recently_released.chain(in_blocks).find(|offset| !unavailable.contains(offset))?;
        Some(self.address_at(offset))
    }

    /// Records that a task has got an address from `find_free_address`.
    pub(super) fn claim(&mut self, service: &str, address: Ipv4Address) {
        let Some(holding) = self.services.get_mut(service) else { return };
        let offset = offset_of(address);
        holding.vacated.retain(|vacated| *vacated != offset);
        if !holding.blocks.contains(&block_of(offset)) {
            self.add_block(service, block_of(offset));
        }
    }

    pub(super) fn vacate(&mut self, service: &str, address: Ipv4Address) {
        if let Some(holding) = self.services.get_mut(service) {
            holding.vacated.push(offset_of(address));
        }
    }

    /// Quarantines the address of a task that the cluster forgets although `node` may still run it.
    /// `newest` is the cluster's newest task now; a report of a later task ends the quarantine.
    pub(super) fn quarantine(&mut self, address: Ipv4Address, node: NodeId, newest: TaskNumber) {
        if self.quarantined.len() == QUARANTINED_MAX {
            self.quarantined.pop_front();
        }
        self.quarantined.push_back(QuarantinedAddress { offset: offset_of(address), node, newest });
    }

    /// Releases a node's quarantined addresses once it reports a newer task. A node starts a task
    /// only after it has stored the orders with that task, and has stopped all tasks that are not
    /// in them.
    pub(in crate::logic::state) fn release_quarantined(
        &mut self,
        node: NodeId,
        reported: TaskNumber,
    ) {
        self.quarantined.retain(|doubt| doubt.node != node || reported <= doubt.newest);
    }
}
