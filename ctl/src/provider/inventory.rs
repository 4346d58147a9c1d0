//! `.disco/hosts.json`: the machines of a `hosts` cluster. `disco` records each machine in this
//! file before it changes the machine, so that `disco destroy` finds the machine even if client.js
//! no longer lists it. Each machine has a sequence number (its ordinal), which does not change
//! while the machine is in this file.

use crate::{
    cluster::client::listed_hosts,
    folder::context::Context,
    install::{ssh_config::HostConfig, target::SshTarget},
    terminal::message::Failure,
};
use disco_provider::{Host, unit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The options of `HostsProvider.init({…})`.
#[derive(Deserialize)]
pub struct HostsOptions {
    pub hosts: Vec<HostOption>,
}

/// One machine in the option `hosts`.
#[derive(Deserialize)]
pub struct HostOption {
    pub address: String,
    pub user: Option<String>,
    pub port: Option<u16>,
    pub host_key: Option<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The `HostName` of this host in the user's SSH configuration.
    #[serde(skip)]
    pub host_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The absolute path of the private key that client.js gave to `set_key_pair`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<std::path::PathBuf>,
    pub hosts: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub ordinal: u32,
    pub address: String,
    /// The real host name, if `address` is an alias in the user's SSH configuration. The other
    /// nodes need the real name, because they do not have that configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    /// If `user` or `port` is `None`, the value from the SSH configuration applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_key: Option<String>,
    /// `None`: client.js no longer has the label, and the node may still have it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
    /// Whether client.js lists this machine now.
    pub listed: bool,
    /// Whether `disco` may have installed something on this machine.
    pub touched: bool,
}

impl Inventory {
    /// # Errors
    /// The file is damaged.
    pub fn read(context: &Context) -> Result<Inventory, Failure> {
        Ok(context.json(listed_hosts::INVENTORY)?.unwrap_or_default())
    }

    pub fn write(&self, context: &Context) -> Result<(), Failure> {
        context.write_json(listed_hosts::INVENTORY, self)
    }

    /// Updates the inventory to match the hosts in client.js, including their order. If client.js
    /// no longer lists a machine, its entry is kept for as long as something might still be
    /// installed on the machine.
    pub fn update_hosts(&mut self, listed: &[HostOption]) {
        self.hosts.iter_mut().for_each(|entry| entry.listed = false);
        for host in listed {
            let position = self.hosts.iter().position(|entry| entry.address == host.address);
            let old_entry = position.map(|index| &self.hosts[index]);
            let ordinal = match old_entry {
                Some(old_entry) => old_entry.ordinal,
                None => self.hosts.iter().map(|entry| entry.ordinal).max().unwrap_or(0) + 1,
            };

            // Keep each earlier label with the value `None`, so that it is removed from the node.
            // The labels that are still listed overwrite these.
            let old_keys = old_entry.into_iter().flat_map(|entry| entry.labels.keys());
            let old_labels = old_keys.map(|key| (key.clone(), None));
            let new_labels =
                host.labels.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
            let entry = Entry {
                labels: old_labels.chain(new_labels).collect(),
                ordinal,
                address: host.address.clone(),
                host_name: host.host_name.clone(),
                user: host.user.clone(),
                port: host.port,
                host_key: host.host_key.clone(),
                listed: true,
                // Whether something may be installed on the machine.
                touched: old_entry.is_some_and(|entry| entry.touched),
            };
            match position {
                Some(index) => self.hosts[index] = entry,
                None => self.hosts.push(entry),
            }
        }

        self.hosts.retain(|entry| entry.listed || entry.touched);
        // The sort is stable: machines that client.js does not list keep their order, at the end.
        let listed_position = |entry: &Entry| {
            listed.iter().position(|host| host.address == entry.address).unwrap_or(listed.len())
        };
        self.hosts.sort_by_key(listed_position);
    }

    /// Records that a node has moved from `old_address` to the entry with this `ordinal` (a host's
    /// number, from which its node's name is derived). If client.js no longer lists the old
    /// address, the old entry is removed, and the new entry takes over its ordinal.
    pub fn follow(&mut self, ordinal: u32, old_address: &str) {
        let is_former = |entry: &Entry| {
            entry.ordinal != ordinal && !entry.listed && entry.node_address() == old_address
        };
        let former = self.hosts.iter().position(is_former).map(|index| self.hosts.remove(index));
        for entry in self.hosts.iter_mut().filter(|entry| entry.ordinal == ordinal) {
            entry.touched = true;
            entry.ordinal = former.as_ref().map_or(ordinal, |former| former.ordinal);
        }
    }

    /// The machines that client.js lists, in the same order.
    pub fn listed(&self) -> Vec<Entry> {
        self.hosts.iter().filter(|entry| entry.listed).cloned().collect()
    }

    /// The machines that might have a node, converted to the provider's `Host` type.
    pub fn provider_hosts(&self) -> Vec<Host> {
        self.hosts
            .iter()
            .filter(|entry| entry.touched)
            .map(|entry| Host { id: entry.id(), address: entry.node_address() })
            .collect()
    }

    /// Returns how to log in to a host, combining its entry with the user's SSH configuration.
    ///
    /// # Errors
    /// [`HostConfig::of`] fails, or the login user is the node's own user (see [`check_login`]).
    pub fn target(&self, entry: &Entry) -> Result<SshTarget, Failure> {
        let config = HostConfig::of(&entry.address, entry.user.as_deref(), entry.port)?;
        let target = config.target(self.key.clone(), entry.host_key.clone());
        check_login(&entry.address, &target.user)?;
        Ok(target)
    }
}

impl Entry {
    pub fn id(&self) -> String {
        format!("i-{}", self.ordinal)
    }

    pub fn node_name(&self) -> String {
        format!("n{}", self.ordinal)
    }

    /// The `host:port` of this machine's node.
    pub fn node_address(&self) -> String {
        listed_hosts::node_address(self.host_name.as_ref().unwrap_or(&self.address))
    }
}

/// `disco` must not log in as the node's user: removing a node ends all processes of that user,
/// including the processes that carry out the removal.
///
/// # Errors
/// `user` is the node's user.
pub fn check_login(address: &str, user: &str) -> Result<(), Failure> {
    if user != unit::USER {
        return Ok(());
    }
    Err(Failure::error(format!("cannot log in to host {address} as `{user}`"))
        .because("disco creates this user when it installs a node, and deletes it with the node")
        .hint("set another `user` in client.js"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(addresses: &[&str]) -> Vec<HostOption> {
        let host = |address: &&str| HostOption {
            address: (*address).into(),
            user: None,
            port: None,
            host_key: None,
            labels: [].into(),
            host_name: None,
        };
        addresses.iter().map(host).collect()
    }

    #[test]
    fn a_host_keeps_its_ordinal_and_one_with_a_node_is_not_forgotten() {
        let mut inventory = Inventory::default();
        inventory.update_hosts(&listed(&["a", "b", "c"]));
        inventory.hosts[1].touched = true;
        inventory.update_hosts(&listed(&["c", "d"]));
        let seen: Vec<_> =
            inventory.hosts.iter().map(|e| (e.address.as_str(), e.ordinal, e.listed)).collect();
        assert_eq!(seen, [("c", 3, true), ("d", 4, true), ("b", 2, false)]);
        assert_eq!(
            inventory.provider_hosts(),
            [Host { id: "i-2".into(), address: "b:5080".into() }]
        );
        inventory.update_hosts(&listed(&["e", "d", "c"]));
        let order: Vec<_> =
            inventory.listed().into_iter().map(|entry| (entry.address, entry.ordinal)).collect();
        assert_eq!(order, [("e".into(), 5), ("d".into(), 4), ("c".into(), 3)]);
        inventory.update_hosts(&listed(&["b"]));
        assert_eq!(inventory.listed().len(), 1);
        assert_eq!(inventory.listed()[0].ordinal, 2);
    }

    #[test]
    fn a_host_at_a_new_address_keeps_its_ordinal() {
        let mut inventory = Inventory::default();
        inventory.update_hosts(&listed(&["a", "b"]));
        inventory.hosts.iter_mut().for_each(|entry| entry.touched = true);
        inventory.update_hosts(&listed(&["a", "c"]));
        inventory.follow(3, "b:5080");
        let seen: Vec<_> = inventory
            .hosts
            .iter()
            .map(|e| (e.address.as_str(), e.ordinal, e.listed && e.touched))
            .collect();
        assert_eq!(seen, [("a", 1, true), ("c", 2, true)]);
    }

    #[test]
    fn the_nodes_own_user_cannot_install_it() {
        assert!(check_login("10.0.0.12", "admin").is_ok());
        assert!(
            check_login("10.0.0.12", "disco")
                .unwrap_err()
                .in_one_line()
                .contains("cannot log in to host 10.0.0.12 as `disco`")
        );
    }

    #[test]
    fn an_ipv6_address_is_put_in_brackets() {
        let mut inventory = Inventory::default();
        inventory.update_hosts(&listed(&["fd00::1"]));
        assert_eq!(inventory.hosts[0].node_address(), "[fd00::1]:5080");
        inventory.hosts[0].host_name = Some("10.0.0.1".into());
        assert_eq!(inventory.hosts[0].node_address(), "10.0.0.1:5080");
    }
}
