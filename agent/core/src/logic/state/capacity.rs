//! The capacity limits of the replicated state. All members must refuse the same commands, so a
//! limit rises only when an upgrade is finished.

use super::State;
use crate::logic::levels;
use disco_model::base::limits;

/// The limits in effect. `NOW` shows which constant in `limits` each field corresponds to.
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    pub state_bytes: usize,
    /// The number of servers. Devices have their own limit, `DEVICES_MAX`.
    pub nodes: usize,
    pub removed_nodes: usize,
    pub projects: usize,
    pub modules: usize,
    pub source_bytes: usize,
    pub declaration_bytes: usize,
    pub services: usize,
    pub service_users: usize,
    pub spec_bytes: usize,
    pub links: usize,
    pub tasks: usize,
    pub orders_bytes: usize,
    pub secret_bytes: usize,
    pub secrets_bytes: usize,
    pub volumes: usize,
    pub repositories: usize,
    pub images: usize,
    pub certificates: usize,
    pub dns_names: usize,
    pub public_hosts: usize,
    pub public_names: usize,
}

const NOW: Capacity = Capacity {
    state_bytes: limits::STATE_BYTES_MAX,
    nodes: limits::NODES_MAX,
    removed_nodes: limits::REMOVED_NODES_KEPT,
    projects: limits::PROJECTS_MAX,
    modules: limits::SCRIPT_MODULES_MAX,
    source_bytes: limits::SCRIPT_SOURCE_BYTES_MAX,
    declaration_bytes: limits::DECLARATION_BYTES_MAX,
    services: limits::SERVICES_MAX,
    service_users: limits::SERVICE_USERS_KEPT,
    spec_bytes: limits::SERVICE_SPEC_BYTES_MAX,
    links: limits::LINKS_PER_SERVICE_MAX,
    tasks: limits::TASKS_MAX,
    orders_bytes: limits::ORDERS_BYTES_MAX,
    secret_bytes: limits::SECRET_BYTES_MAX,
    secrets_bytes: limits::SECRETS_BYTES_MAX,
    volumes: limits::VOLUMES_MAX,
    repositories: limits::REPOSITORIES_MAX,
    images: limits::IMAGES_PUSHED_MAX,
    certificates: limits::CERTIFICATES_MAX,
    dns_names: limits::DNS_NAMES_MAX,
    public_hosts: limits::PUBLIC_HOSTS_MAX,
    public_names: limits::PUBLIC_NAMES_MAX,
};

/// The limits of a cluster that has devices, or volumes of removed ones.
const FLEET: Capacity = Capacity {
    removed_nodes: limits::FLEET_REMOVED_NODES_KEPT,
    tasks: limits::FLEET_TASKS_MAX,
    volumes: limits::FLEET_VOLUMES_MAX,
    repositories: limits::FLEET_REPOSITORIES_MAX,
    ..NOW
};

/// The limits of the releases 69c97c8 and f15b0fb3.
const BEFORE: Capacity = Capacity {
    state_bytes: 5 << 20,
    nodes: 64,
    removed_nodes: 256,
    projects: 16,
    modules: 64,
    source_bytes: 256 << 10,
    declaration_bytes: 256 << 10,
    services: 128,
    service_users: 512,
    spec_bytes: 16 << 10,
    links: 64,
    tasks: 1024,
    orders_bytes: 256 << 10,
    secret_bytes: 16 << 10,
    secrets_bytes: 128 << 10,
    volumes: 256,
    repositories: 512,
    images: 256,
    certificates: 128,
    dns_names: 128,
    public_hosts: 64,
    public_names: 256,
};

/// Frozen: replaying the log can call these methods.
impl State {
    pub(crate) fn capacity(&self) -> &'static Capacity {
        // The volumes of removed devices stay, and may exceed the usual limits.
        let is_fleet = || {
            self.devices().next().is_some()
                || self.volumes().any(|(_, volume)| volume.removed_device.is_some())
        };
        if self.allows(levels::DEVICES) && is_fleet() {
            &FLEET
        } else if self.allows(levels::CAPACITY) {
            &NOW
        } else {
            &BEFORE
        }
    }

    /// Returns the advice to append to an error about a limit. It is empty while earlier releases
    /// may be running, because they give no advice and compare the texts of refusals.
    pub(super) fn way_out(&self, words: &str) -> String {
        if self.allows(levels::CAPACITY) { format!("; {words}") } else { String::new() }
    }
}
