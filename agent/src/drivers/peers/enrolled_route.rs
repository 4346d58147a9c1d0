//! Lets a device reach the leader where its enrolment has led it, and not at the address that the
//! leader advertises. That address is often private, and useless from a shop.
//!
//! The device uses the last address that has worked. Only when that fails does it look its seeds up
//! again, so an idle device causes no DNS traffic.
//!
//! A device that was enrolled at port 443 calls every server at that port, whatever port the
//! cluster names. So it needs no other port to find a new leader or a restored cluster.

use super::Peers;
use disco_model::{cluster::node::at_device_port, io::Input, query::ManagerAddress};
use std::sync::MutexGuard;

/// A device's way to the leader.
#[derive(Clone, Default)]
pub(super) struct EnrolledRoute {
    /// Where the leader has last answered.
    pub working: Option<ManagerAddress>,
    uses_device_port: bool,
}

impl Peers {
    /// Makes this node's reports take the route of a device that was enrolled with these `seeds`.
    pub(crate) fn keep_to_enrolled_route(&self, seeds: &[String]) {
        let uses_device_port =
            !seeds.is_empty() && seeds.iter().all(|it| *it == at_device_port(it));
        *self.route() = Some(EnrolledRoute { working: None, uses_device_port });
    }

    /// Returns where this node must connect to reach the server at `address`.
    pub(crate) fn address_to_dial(&self, address: &str) -> String {
        if self.route().as_ref().is_some_and(|route| route.uses_device_port) {
            at_device_port(address)
        } else {
            address.to_owned()
        }
    }

    /// The route of this device. `None` on a server.
    pub(super) fn enrolled_route(&self) -> Option<EnrolledRoute> {
        self.route().clone()
    }

    /// On a device, remembers that the leader has answered at `target`, and puts that address in
    /// place of the advertised one in its `answer`. All other connections to the leader follow.
    pub(super) fn follow_enrolled_route(&self, target: &ManagerAddress, answer: &mut Input) {
        if let Some(route) = &mut *self.route()
            && let Input::ReportAnswered {
                leader: Some((leader, address)), managers, orders, ..
            } = answer
        {
            route.working = Some(target.clone());
            address.clone_from(&target.address);
            for manager in managers.iter_mut().filter(|manager| manager.node == *leader) {
                manager.address.clone_from(&target.address);
            }
            orders.links.set_address(*leader, &target.address);
            if route.uses_device_port {
                // An empty address is that of this device.
                for (_, address) in orders.links.addresses_mut().filter(|(_, it)| !it.is_empty()) {
                    *address = at_device_port(address);
                }
            }
        }
    }

    fn route(&self) -> MutexGuard<'_, Option<EnrolledRoute>> {
        self.0.route.lock().expect("no code that holds this lock can panic")
    }
}

/// Sorts the addresses that a device has yet to try, of which the last comes first, after a manager
/// at `answered` has named further ones. That address is the best, followed by the other seeds.
pub(super) fn prefer_seeds(pending: &mut [ManagerAddress], answered: &ManagerAddress) {
    pending.sort_by_key(|next| (next.address == answered.address, next.node.is_none()));
}
