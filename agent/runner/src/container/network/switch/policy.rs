//! Translates the network configuration of all services (`SwitchOrder`) into sets of addresses: who
//! may connect to whom, and where each address is routed. This module has no I/O.
//!
//! Each service owns one or more blocks of 16 addresses, from which its tasks get theirs. So the
//! rules identify a service by its blocks.

use disco_model::network::{
    switch::SwitchOrder,
    table::{BLOCKS, Ipv4Address, NetworkService, RANGE_MASK, ServicePort},
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    pub node_address: Ipv4Address,
    /// The addresses of the tasks on this node, and of those on other nodes.
    pub local_tasks: BTreeSet<Ipv4Address>,
    pub remote_tasks: BTreeSet<Ipv4Address>,
    pub single_task_addresses: BTreeSet<Ipv4Address>,
    /// The address blocks of each service, and the tasks that accept its new connections. Services
    /// without such tasks are left out.
    pub backends_by_service: Vec<(Vec<Ipv4Address>, Vec<Ipv4Address>)>,
    /// The blocks of caller and target.
    pub links: BTreeSet<(Ipv4Address, Ipv4Address)>,
    /// Blocks that may all call each other.
    pub networks: BTreeSet<BTreeSet<Ipv4Address>>,
    pub public_ports: BTreeSet<(Ipv4Address, ServicePort)>,
    pub proxied_ports: BTreeSet<(Ipv4Address, u16)>,
    /// Maps the block of a caller on this node and a fixed address to the address of the service
    /// that the caller reaches there.
    pub static_addresses: BTreeMap<(Ipv4Address, Ipv4Address), Ipv4Address>,
}

/// A connection that the kernel tracks.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrackedConnection {
    pub caller: Ipv4Address,
    /// The address that the caller has named, and the one that its packets go to.
    pub requested: Ipv4Address,
    pub target: Ipv4Address,
    /// It can go on with another task: it is not TCP, or has had no answer yet.
    pub can_move: bool,
}

impl Policy {
    /// Translates `order`, in which the process `discod links` describes services by name, into the
    /// sets of addresses that the nftables rules need.
    ///
    /// # Errors
    /// A service has an address that it may not have. The sender is less privileged than this
    /// process, so its addresses are checked.
    pub(super) fn new(order: &SwitchOrder) -> Result<Policy, String> {
        let node_address = order.table.node_address;
        let mut policy = Policy { node_address, ..Policy::default() };
        let mut blocks_by_network: BTreeMap<&str, BTreeSet<Ipv4Address>> = BTreeMap::new();
        for (name, service) in &order.table.services {
            policy.check_addresses(service).map_err(|address| {
                format!("{address} cannot be an address of the service {name}")
            })?;
            policy.add_tasks(order, name, service);
            policy.add_access_rules(order, name, service);
            // As in Docker, services that join the same named network may connect to each other.
            for network in service.networks.keys() {
                blocks_by_network.entry(network).or_default().extend(&service.blocks);
            }
        }
        policy.networks = blocks_by_network.into_values().collect();
        Ok(policy)
    }

    /// Records the static addresses at which the service `name` calls other services. The user
    /// chooses such addresses, as with `ipv4_address` in a Compose file.
    fn add_static_addresses(&mut self, order: &SwitchOrder, name: &str, service: &NetworkService) {
        for (static_address, target) in order.table.fixed_addresses_for(name) {
            // A packet from one of the caller's blocks to `static_address` goes to `target`.
            for &caller_block in &service.blocks {
                self.static_addresses.insert((caller_block, static_address), target);
            }
        }
    }

    /// Records where the tasks of the service `name` run, and which of them get its new
    /// connections. `order` is the switch's whole configuration, and `order.node` is this node.
    fn add_tasks(&mut self, order: &SwitchOrder, name: &str, service: &NetworkService) {
        let tasks = &service.task_addresses;
        for task in tasks {
            if task.node == order.node {
                self.local_tasks.insert(task.address);
            } else {
                self.remote_tasks.insert(task.address);
            }
            // `is_direct`: connections to this task's address go to this very task. That is false,
            // for example, for a task that is leaving while other tasks take over its traffic.
            if task.is_direct {
                self.single_task_addresses.insert(task.address);
            }
        }

        // The service may call other services at user-chosen addresses (Compose's `ipv4_address`).
        // The caller's node translates these addresses, so record them only if a task runs here.
        let runs_on_this_node = tasks.iter().any(|task| task.node == order.node);
        if runs_on_this_node {
            self.add_static_addresses(order, name, service);
        }

        let backends = &service.backends;
        if !backends.is_empty() {
            self.backends_by_service.push((service.blocks.clone(), backends.clone()));
        }
    }

    /// Records whom the service `name` may connect to, which of its ports are public, and which are
    /// served through the userspace proxy. `order` is the whole configuration for this node.
    fn add_access_rules(&mut self, order: &SwitchOrder, name: &str, service: &NetworkService) {
        let all_services = &order.table.services;
        for &block in &service.blocks {
            // A service may connect to the services that it declares links to, and to itself.
            let linked_services =
                service.links.values().filter_map(|target| all_services.get(target));
            for target in linked_services.chain([service]) {
                self.links.extend(target.blocks.iter().map(|target_block| (block, *target_block)));
            }
            self.public_ports.extend(service.public_ports.iter().map(|port| (block, *port)));
            if let Some(proxied_ports) = order.proxied.get(name) {
                self.proxied_ports.extend(proxied_ports.iter().map(|port| (block, *port)));
            }
        }
    }

    /// Checks that each of the service's address blocks is aligned and lies in the part of the
    /// network that is meant for services, and that its tasks' addresses are inside these blocks.
    /// Returns the first invalid address as the error.
    fn check_addresses(&self, service: &NetworkService) -> Result<(), Ipv4Address> {
        for &block in &service.blocks {
            let is_aligned = block.block() == block;
            if !self.is_service_address(block) || !is_aligned {
                return Err(block);
            }
        }
        let task_addresses = service.task_addresses.iter().map(|task| &task.address);
        let load_balancer_backends = &service.backends;
        for address in task_addresses.chain(load_balancer_backends) {
            if !service.blocks.contains(&address.block()) {
                return Err(*address);
            }
        }
        Ok(())
    }

    pub(super) fn is_service_address(&self, address: Ipv4Address) -> bool {
        address.range() == self.node_address.range() && BLOCKS.contains(&(address.0 & !RANGE_MASK))
    }

    /// Returns whether the conntrack entry of `connection` must be deleted, so that the current
    /// rules decide about its next packet. That is the case if one of its tasks is gone, if it is
    /// no longer allowed, or if it should go to another task.
    ///
    /// `runs_here(address)` says whether that address belongs to a container on this node, even one
    /// that the policy does not list.
    pub(super) fn is_outdated(
        &self,
        connection: TrackedConnection,
        runs_here: impl Fn(Ipv4Address) -> bool,
    ) -> bool {
        // `requested` is the destination before NAT, and `target` is the destination after it.
        let TrackedConnection { caller, requested, target, can_move } = connection;
        let is_removed_task = |address| {
            let is_listed =
                self.local_tasks.contains(&address) || self.remote_tasks.contains(&address);
            self.is_service_address(address) && !is_listed && !runs_here(address)
        };
        if is_removed_task(caller) || is_removed_task(target) {
            return true;
        }

        // Translate a static, user-chosen address into the address of its service. Different
        // networks may use the same static address, so its meaning depends on the calling service.
        let requested = match self.static_addresses.get(&(caller.block(), requested)) {
            // No NAT was applied, so the connection began before the address belonged to a service.
            Some(_) if requested == target => return true,
            Some(service) => *service,
            None => requested,
        };
        // The remaining checks apply only to connections between services.
        if !self.is_service_address(caller) || !self.is_service_address(requested) {
            return false;
        }
        if !self.allows(caller.block(), requested.block()) {
            return true;
        }
        // `can_move` is true for UDP and for TCP that has had no answer yet, which can continue
        // with another task. Redo their load balancing if the rules would no longer choose
        // `target`. Only the caller's node balances.
        can_move && runs_here(caller) && !self.would_route_to(requested, target)
    }

    /// Returns whether the task `target` is still a valid destination for connections to the
    /// address `requested`.
    fn would_route_to(&self, requested: Ipv4Address, target: Ipv4Address) -> bool {
        // Some addresses stand for one task. Any other address of a service is load-balanced.
        if self.single_task_addresses.contains(&requested) {
            return requested == target;
        }
        self.backends_by_service.iter().any(|(_, backends)| backends.contains(&target))
    }

    fn allows(&self, caller: Ipv4Address, target: Ipv4Address) -> bool {
        self.links.contains(&(caller, target))
            || self
                .networks
                .iter()
                .any(|blocks| blocks.contains(&caller) && blocks.contains(&target))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::{
        base::ids::NodeId,
        network::table::{NetworkTable, TaskAddress},
    };

    const fn at(offset: u32) -> Ipv4Address {
        Ipv4Address(0x0a4d_0000 + offset)
    }

    /// `web` on this node calls `db`, whose task 0x413 takes over from 0x412. `other` is not
    /// linked.
    fn order() -> SwitchOrder {
        let seat = |offset, node, is_direct| TaskAddress {
            address: at(offset),
            node: NodeId(node),
            is_direct,
            ..TaskAddress::default()
        };
        let member = |block, seats| NetworkService {
            blocks: vec![at(block)],
            task_addresses: seats,
            ..NetworkService::default()
        };
        let web = NetworkService {
            links: [("db".into(), "db".into())].into(),
            networks: [("lan".into(), Vec::new())].into(),
            ..member(0x400, vec![seat(0x402, 1, true)])
        };
        let db = NetworkService {
            backends: vec![at(0x413)],
            fixed_addresses: [("lan".into(), at(0x2_0000))].into(),
            ..member(0x410, vec![seat(0x412, 2, false), seat(0x413, 2, true)])
        };
        let members = [
            ("web".into(), web),
            ("db".into(), db),
            ("other".into(), member(0x420, vec![seat(0x422, 2, true)])),
        ]
        .into();
        let table =
            NetworkTable { node_address: at(1), services: members, ..NetworkTable::default() };
        SwitchOrder {
            node: NodeId(1),
            table,
            proxied: BTreeMap::new(),
            closed_ports: BTreeMap::new(),
            nodes: Vec::new(),
            forwarded: Vec::new(),
        }
    }

    #[test]
    fn a_connection_ends_with_its_task_or_link_and_moves_only_if_it_can() {
        let policy = Policy::new(&order()).expect("it is sound");
        for (what, caller, asked, target, expected) in [
            ("to a taker", 0x402, 0x411, 0x413, [false, false]),
            ("balanced to a leaving task", 0x402, 0x411, 0x412, [false, true]),
            ("straight to a leaving task", 0x402, 0x412, 0x412, [false, true]),
            ("to an ended task", 0x402, 0x411, 0x414, [true, true]),
            ("to a fixed address", 0x402, 0x2_0000, 0x413, [false, false]),
            ("through a fixed address to a leaving task", 0x402, 0x2_0000, 0x412, [false, true]),
            ("outward, to what is now a fixed address", 0x402, 0x2_0000, 0x2_0000, [true, true]),
            ("without a link", 0x402, 0x422, 0x422, [true, true]),
            ("against the link", 0x413, 0x402, 0x402, [true, true]),
            ("of the ingress", 0x001, 0x412, 0x412, [false, false]),
            ("outward", 0x402, 0x1_0000, 0x1_0000, [false, false]),
            (
                "outward, of a container that the order lacks",
                0x432,
                0x1_0000,
                0x1_0000,
                [false, false],
            ),
            ("outward, of an ended task", 0x403, 0x1_0000, 0x1_0000, [true, true]),
        ] {
            let call = |can_move| TrackedConnection {
                caller: at(caller),
                requested: at(asked),
                target: at(target),
                can_move,
            };
            let runs_here = |address| [at(0x402), at(0x432)].contains(&address);
            assert_eq!(
                [false, true].map(|can_move| policy.is_outdated(call(can_move), runs_here)),
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn an_order_cannot_lead_a_service_to_foreign_addresses() {
        let changes: [fn(&mut NetworkService); 3] = [
            |db| db.backends.push(at(0x402)),
            |db| db.blocks.push(at(0)),
            |db| db.blocks.push(Ipv4Address(0xa9fe_a9f0)),
        ];
        for change in changes {
            let mut order = order();
            change(order.table.services.get_mut("db").expect("it is a member"));
            assert!(Policy::new(&order).is_err_and(|why| why.ends_with("of the service db")));
        }
    }
}
