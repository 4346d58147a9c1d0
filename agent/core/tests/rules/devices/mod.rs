//! Tests the rules for devices, which are often off and may be stolen.

mod absence;
mod backups;
mod contact;
mod fleet_key;
mod guard;
mod images;
mod names;
mod network;
mod placement;
mod port;
pub mod reports;
mod turns;
mod updates;
mod upgrades;
mod volumes;

use crate::support::cluster::Cluster;
use disco_model::{
    base::ids::NodeId,
    cluster::node::{ROLE_LABEL, Role},
};

impl Cluster {
    /// Adds the device `shopN`, with the labels `kind=device` and `site=shopN`.
    pub fn add_device(&mut self, id: u64) {
        self.add(id);
        let name = format!("shop{id}");
        let device = self.state.nodes.get_mut(&NodeId(id)).expect("just added");
        device.admitted_role = Role::Device;
        device.labels = [(ROLE_LABEL, "device"), ("kind", "device"), ("site", &name)]
            .map(|(key, value)| (key.into(), value.into()))
            .into();
        device.name = name;
    }

    /// A cluster of the server n1, and of this many devices from shop2 on.
    pub fn with_devices(devices: u64) -> Cluster {
        let mut cluster = Cluster::new(1);
        (2..devices + 2).for_each(|id| cluster.add_device(id));
        cluster
    }
}

#[test]
fn a_device_is_no_server() {
    let cluster = Cluster::with_devices(2);
    assert_eq!((cluster.state.servers().count(), cluster.state.devices().count()), (1, 2));
    assert!(cluster.state.is_device(NodeId(2)) && !cluster.state.is_device(NodeId(1)));
}
