//! Assigns addresses in the cluster's overlay network, a private /16 range, to nodes, services and
//! tasks (the replicas of services). The `AddressBook` records which addresses are taken.
//!
//! A task keeps its address until its node has confirmed that it has stopped. So a task that may
//! still run on an unreachable node never shares an address with its replacement.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use super::address_book::{AddressBook, offset_of};
use crate::logic::{
    levels,
    state::{State, services::declarations::VersionCause},
};
use core::net::SocketAddrV4;
use disco_model::{
    base::ids::TaskNumber,
    cluster::node::NodeRecord,
    network::table::Ipv4Address,
    problem::Problem,
    services::{service::ServiceSpec, task::TaskRecord},
};
use std::collections::BTreeSet;

/// The second bytes of the preferred ranges in 10.0.0.0/8. They miss the defaults of Docker,
/// Podman, k3s and the clouds.
const PREFERRED_SECOND_OCTETS: [u32; 3] = [77, 177, 213];

/// Frozen: replaying the log can call these methods.
impl State {
    /// Brings the address book up to date: chooses the cluster's IPv4 range, gives an address to
    /// each node and a block of addresses to each service, and frees those of removed nodes and
    /// services. If the range changes, the tasks that have addresses are replaced.
    pub(in crate::logic::state) fn update_addresses(&mut self) {
        if !self.allows(levels::NETWORK) {
            return;
        }
        let previous_range = self.addresses.as_ref().map(|book| book.range);
        let range = self.choose_network_range(previous_range);
        self.allocate_node_and_service_addresses(range);

        match previous_range {
            // The book is new, because an upgrade has just enabled the overlay network.
            None => self.assign_addresses_to_existing_tasks(),
            Some(previous) if previous != range => self.move_to_range(range),
            Some(_) => {}
        }
    }

    /// Returns the range that the cluster should use. A configured range wins. Otherwise the
    /// `current` one stays while any task has an address.
    fn choose_network_range(&self, current: Option<Ipv4Address>) -> Ipv4Address {
        if let Some(configured) = self.settings.network_range {
            return configured;
        }
        let is_in_use = self.tasks.values().any(|task| task.address.is_some());
        match current {
            Some(current) if is_in_use => current,
            _ => self.free_range(),
        }
    }

    /// Gives each node an address and each service a block of addresses in `range`, and frees those
    /// of removed nodes and services.
    fn allocate_node_and_service_addresses(&mut self, range: Ipv4Address) {
        // Older releases forget which blocks a removed service had.
        let remembers_removed = self.allows(levels::FORMER_ADDRESSES);
        let book = self.addresses.get_or_insert_default();
        book.range = range;
        book.set_nodes(&self.nodes);

        // Free the blocks of each removed service, once its last task is gone.
        let is_declared = |name: &str| self.services.contains_key(name);
        let is_still_needed =
            |name: &str| is_declared(name) || self.tasks.of(name).next().is_some();
        book.keep_services(is_still_needed, remembers_removed);

        // A service that is declared again gets its former blocks back. Others get a new block.
        book.restore_former_blocks(is_declared);
        self.services.keys().for_each(|name| book.assign_first_block(name));

        // If blocks are scarce, take back the unused ones, and retry the services that got none.
        if book.is_nearly_full() {
            book.free_spare_blocks(self.tasks.values().filter_map(|task| task.address));
            self.services.keys().for_each(|name| book.assign_first_block(name));
        }
    }

    /// Gives addresses to the tasks from before the overlay network existed. They keep running as
    /// they are, and use their address from their next start.
    fn assign_addresses_to_existing_tasks(&mut self) {
        let tasks: Vec<TaskNumber> = self
            .tasks
            .values()
            .filter(|task| task.should_run && self.nodes.contains_key(&task.node))
            .map(|task| task.number)
            .collect();
        for task in tasks {
            self.assign_task_address(task);
        }
    }

    /// Chooses a /16 in 10.0.0.0/8 for the cluster's network that contains no node's address and no
    /// external service's address. If all are taken, returns the first preferred range.
    fn free_range(&self) -> Ipv4Address {
        let external_addresses =
            self.services.values().filter_map(|service| service.spec().external.as_deref());
        let taken: BTreeSet<Ipv4Address> = self
            .nodes
            .servers_and_devices()
            .map(|node| node.address.as_str())
            .chain(external_addresses)
            .filter_map(range_of)
            .collect();
        let range = |second_byte: u32| Ipv4Address(10 << 24 | second_byte << 16);
        // Try the preferred ranges first, of which 10.213.0.0/16 is the last. Then try all ranges
        // above that one, and finally those below it in descending order.
        let higher = 214..256;
        let lower = (0..213).rev();
        let mut candidates =
            PREFERRED_SECOND_OCTETS.into_iter().chain(higher).chain(lower).map(range);
        candidates.find(|range| !taken.contains(range)).unwrap_or(range(PREFERRED_SECOND_OCTETS[0]))
    }

    pub(in crate::logic::state) fn nodes_in(
        &self,
        range: Ipv4Address,
    ) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.servers_and_devices().filter(move |node| range_of(&node.address) == Some(range))
    }

    /// The tasks that restart if the cluster gets this range.
    pub(crate) fn tasks_outside(&self, range: Ipv4Address) -> impl Iterator<Item = &TaskRecord> {
        let running =
            self.tasks.values().filter(|task| task.should_run && !task.last_report.state.ended());
        running.filter(move |task| task.address.is_some_and(|address| address.range() != range))
    }

    /// Moves the cluster's tasks to a new address `range`, by replacing all tasks outside it at
    /// once. A node's virtual network handles only one range at a time, so the old tasks are cut
    /// off anyway, and a rolling update would not help.
    fn move_to_range(&mut self, range: Ipv4Address) {
        let (tasks, services): (Vec<_>, BTreeSet<_>) =
            self.tasks_outside(range).map(|task| (task.number, task.service.clone())).unzip();
        // Begin an update of each affected service, which creates its new tasks.
        for name in services {
            self.replace_tasks(
                &name,
                "the cluster has another `network_range`",
                VersionCause::Restart,
            );
        }
        // The update would stop the running tasks gradually, so stop them all now.
        tasks.into_iter().for_each(|task| self.mark_task_unwanted(task));

        self.renumber_remaining_tasks(range);
        self.update_service_health();
    }

    /// Moves the address of each task that is not being stopped to the same offset in `range`:
    /// 10.77.3.4 becomes 10.177.3.4. This is for tasks whose process has ended, which a change of
    /// the range does not replace.
    fn renumber_remaining_tasks(&mut self, range: Ipv4Address) {
        for address in self
            .tasks
            .values_mut()
            .filter(|task| task.should_run)
            .flat_map(|task| &mut task.address)
        {
            *address = Ipv4Address(range.0 + u32::from(offset_of(*address)));
        }
    }

    /// Chooses the address for a new task of the service, which replaces the task `predecessor`, if
    /// any. Returns `None` if no address is left.
    fn next_address(&self, service: &str, predecessor: Option<TaskNumber>) -> Option<Ipv4Address> {
        let book = self.addresses.as_ref()?;

        // Clients may have cached the address of a stopped task, so reuse it, preferably the
        // predecessor's.
        let stopped = self.tasks_of(service).filter(|task| {
            is_confirmed_stopped(task) && task.address.is_some() && !self.is_way_back(task)
        });
        let best = stopped.min_by_key(|task| {
            let is_predecessor = Some(task.number) == predecessor;
            // A stopped task may be keeping its files for its own replacement, which should get its
            // address too. So take the address of such a task only as a last resort.
            let is_reserved = task.files_for_successor.is_some();
            (!is_predecessor, is_reserved)
        });
        if let Some(address) = best.and_then(|task| task.address) {
            // The range may have changed since, so keep only the offset.
            return Some(book.address_at(offset_of(address)));
        }

        let taken = self.tasks_of(service).filter_map(|task| task.address);
        book.find_free_address(service, taken)
    }

    /// Returns a message for the user if a new task of the service needs an address, and none is
    /// left.
    pub(crate) fn lacks_address(&self, service: &str, spec: &ServiceSpec) -> Option<String> {
        let book = self.addresses.as_ref()?;
        if !spec.has_address()
            || !book.is_nearly_full()
            || self.next_address(service, None).is_some()
        {
            return None;
        }
        Some(Problem::NetworkRangeFull { range: format!("{}/16", book.range) }.to_string())
    }

    /// Assigns an address in the cluster's network to a task, and its number in Compose's naming
    /// scheme. Does nothing if the task's spec needs no address, or if none is free.
    pub(in crate::logic::state) fn assign_task_address(&mut self, number: TaskNumber) {
        let Some(task) = self.tasks.get(&number) else { return };
        if !self.spec_of(task).is_some_and(ServiceSpec::has_address) {
            return;
        }
        let predecessor = task.inherits_files_from;
        let Some(address) = self.next_address(&task.service, predecessor) else { return };
        let service = task.service.clone();
        let ordinal = self.next_ordinal_for(task);

        // The address may be inherited from a stopped task, which must then give it up.
        let previous_holder = self
            .tasks_of(&service)
            .find(|task| task.address.map(offset_of) == Some(offset_of(address)))
            .map(|task| task.number);
        if let Some(task) =
            previous_holder.and_then(|previous_holder| self.tasks.get_mut(&previous_holder))
        {
            task.address = None;
        }
        if let Some(task) = self.tasks.get_mut(&number) {
            task.address = Some(address);
        }

        let Some(book) = &mut self.addresses else { return };
        book.claim(&service, address);

        // Ordinal 1 is the default, so it is not stored.
        if let Some(ordinal) = ordinal
            && ordinal > 1
        {
            book.ordinals.insert(number, ordinal);
        }
    }

    /// The N in Compose's name PROJECT-SERVICE-N.
    pub(in crate::logic::state) fn ordinal_of(&self, task: TaskNumber) -> u16 {
        self.addresses.as_ref().and_then(|book| book.ordinals.get(&task)).copied().unwrap_or(1)
    }

    /// Chooses a new task's ordinal: the 2 in `shop-web-2`, the name that Docker Compose would give
    /// its container. Other containers can reach the task by that name. Ordinals normally run from
    /// 1 to the count of replicas, and are reused.
    ///
    /// Returns `None` if the service does not come from a Compose file.
    fn next_ordinal_for(&self, new_task: &TaskRecord) -> Option<u16> {
        if !self.spec_of(new_task)?.is_from_compose() {
            return None;
        }
        let replicas = self.desired_replicas(self.services.get(&new_task.service)?) as u16;
        let siblings = || {
            self.tasks_of(&new_task.service)
                .filter(|task| task.should_run && task.address.is_some())
                .filter(|task| Some(task.number) != new_task.inherits_files_from)
        };
        let taken: BTreeSet<u16> = siblings().map(|task| self.ordinal_of(task.number)).collect();

        // First choice: the ordinal of the task that this one replaces, and whose files it
        // inherits.
        let of_predecessor =
            new_task.inherits_files_from.map(|predecessor| self.ordinal_of(predecessor));

        // Second choice: the number that ends the host name. A task with the host name `shop-web-2`
        // should get the Compose name `shop-web-2` too.
        let host_name_suffix = new_task.hostname_suffix.unwrap_or(new_task.number.0);
        let of_host_name = (1..=replicas).find(|ordinal| u64::from(*ordinal) == host_name_suffix);

        // Take the first of these that is free, or else the lowest free ordinal.
        let mut candidates =
            [of_predecessor, of_host_name].into_iter().flatten().chain(1..=replicas);
        if let Some(unused) = candidates.find(|ordinal| !taken.contains(ordinal)) {
            return Some(unused);
        }

        // All are taken, as during a rolling update. Reuse the ordinal of a task that is being
        // replaced.
        let will_stay = |task: &&TaskRecord| {
            task.version == new_task.version
                && self.nodes.get(&task.node).is_some_and(|node| self.takes_tasks(node))
        };
        let staying: BTreeSet<u16> =
            siblings().filter(will_stay).map(|task| self.ordinal_of(task.number)).collect();
        (1..u16::MAX).find(|ordinal| !staying.contains(ordinal))
    }

    /// Frees a task's address, or quarantines it if the task may still be running. Call this before
    /// the task is forgotten.
    pub(in crate::logic::state) fn release_task_address(&mut self, number: TaskNumber) {
        let Some((book, task)) = self.addresses.as_mut().zip(self.tasks.get(&number)) else {
            return;
        };
        book.ordinals.remove(&number);

        // A quarantined address is released once its node reports a task newer than `last_task`.
        match task.address {
            Some(address) if is_confirmed_stopped(task) => book.vacate(&task.service, address),
            Some(address) => book.quarantine(address, task.node, TaskNumber(self.last_task)),
            None => {}
        }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Assigns the addresses of a restored cluster. The tasks of devices keep running at theirs, so
    /// a cluster with devices continues the `old_book`.
    pub(in crate::logic::state) fn restore_addresses(
        &mut self,
        old_book: Option<Box<AddressBook>>,
    ) {
        let devices = BTreeSet::from_iter(self.devices().map(|device| device.id));
        for task in self.tasks.values_mut().filter(|task| !devices.contains(&task.node)) {
            task.address = None;
        }
        if let Some(mut book) = old_book
            && !devices.is_empty()
        {
            book.ordinals.retain(|task, _| self.tasks.get(task).is_some());
            self.addresses = Some(book);
        }
        self.update_addresses();
    }

    /// Returns the problems of the cluster's IPv4 range: nodes whose own address lies inside it,
    /// and a range so full that some service has no block of addresses.
    pub(crate) fn address_problems(&self) -> Vec<Problem> {
        let Some(book) = &self.addresses else { return Vec::new() };
        let range = || format!("{}/16", book.range);
        let node_problem = |node: &NodeRecord| Problem::NodeInNetworkRange {
            node: node.name.clone(),
            address: node.address.clone(),
            range: range(),
        };
        let is_full = book.is_nearly_full()
            && self.services.keys().any(|name| book.blocks_of(name).next().is_none());
        let mut problems: Vec<Problem> = self.nodes_in(book.range).map(node_problem).collect();
        if is_full {
            problems.push(Problem::NetworkRangeFull { range: range() });
        }
        problems
    }
}

/// Whether the task's node has stopped it because the cluster asked for that. A task that has ended
/// by itself always has an error text, and does not count: its node may not know that it is
/// unwanted, and may start it again after a reboot.
fn is_confirmed_stopped(task: &TaskRecord) -> bool {
    !task.should_run && task.last_report.state.ended() && task.last_report.error.is_empty()
}

/// The /16 of `host:port`.
fn range_of(address: &str) -> Option<Ipv4Address> {
    address.parse::<SocketAddrV4>().ok().map(|address| Ipv4Address::from(*address.ip()).range())
}
