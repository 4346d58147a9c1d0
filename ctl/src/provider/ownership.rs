//! Checks a host from the user's setup script, client.js, before `disco` installs a node on it.
//! An installation may delete data, so the host must not already run a node that is still needed.

use crate::{
    install::machine::ExistingInstall, provider::inventory::Entry, terminal::message::Failure,
};
use disco_core::logic::state::State;
use disco_model::base::ids::ClusterId;
use disco_provider::unit;
use proto::{states::NodeState, v1};
use std::net::ToSocketAddrs as _;

/// Checks that the node `installed` on the host `entry`, if any, belongs to `cluster`.
///
/// # Errors
/// The host is a node of another cluster, which `disco` must leave alone.
pub fn check_owner(
    entry: &Entry,
    installed: &ExistingInstall,
    cluster: ClusterId,
) -> Result<(), Failure> {
    match &installed.cluster {
        Some(other) if *other != cluster.to_string() => Err(Failure::negative(format!(
            "host {} is a node of another cluster ({other})",
            entry.address
        ))
        .hint(
            "a host can be in only one cluster: remove it from the list, or free it by running \
             `disco scale` or `disco destroy` in the other cluster's folder",
        )),
        _ => Ok(()),
    }
}

/// Checks that none of the `listed` hosts belongs to the `original` cluster, because a drill (a
/// trial restore) must install nothing there. Names are resolved, so that a host is recognised
/// under another name too.
///
/// # Errors
/// One of these hosts has the address of a node of the original cluster.
pub fn check_are_spare(listed: &[Entry], original: &State) -> Result<(), Failure> {
    let names = |address: &str| -> Vec<String> {
        let resolved = address.to_socket_addrs().into_iter().flatten();
        resolved.map(|socket| socket.ip().to_string()).chain([address.to_owned()]).collect()
    };
    let original_addresses: Vec<String> =
        original.servers().flat_map(|node| names(&node.address)).collect();
    let is_taken = |entry: &&Entry| {
        names(&entry.node_address()).iter().any(|name| original_addresses.contains(name))
    };
    let Some(entry) = listed.iter().find(is_taken) else { return Ok(()) };
    Err(Failure::negative(format!(
        "host {} belongs to the cluster that made this backup",
        entry.address
    ))
    .hint(
        "list only spare hosts for a drill; to run the drill on this machine, use a folder without \
         client.js",
    ))
}

/// A node runs as a dedicated user, which is created and removed together with the node. This user
/// must therefore not exist before the installation.
///
/// # Errors
/// The machine already has this user, and `disco` did not create it.
pub fn check_user(entry: &Entry, installed: &ExistingInstall) -> Result<(), Failure> {
    let Some(home) = &installed.stranger else { return Ok(()) };
    Err(Failure::negative(format!(
        "host {1} has a user `{0}` that disco did not create: its home is {home}",
        unit::USER,
        entry.address
    ))
    .hint(format!(
        "disco creates a user of this name with the home {} for the node; rename the existing user",
        unit::DATA_DIR
    )))
}

/// Whether this node has the entry's address and has not left the cluster. A lost node also counts.
pub fn is_at(entry: &Entry, node: &v1::Node) -> bool {
    // A device's address is one in its own network, and may be the same by chance.
    node.address == entry.node_address() && !node.is(NodeState::Left) && !node.is_device()
}

/// Returns the node that is installed on this machine, if the cluster lists that node under an
/// address other than the entry's address. Nodes are normally matched by id. A joining node that
/// has not stored its id yet is matched by the address in its configuration.
///
/// Hosts are matched to nodes by address. Without this check, a renamed host would look like a new
/// one, and its data would be deleted. Instead, `hosts/address_change.rs` updates the address.
pub fn known_elsewhere<'a>(
    nodes: &'a [v1::Node],
    entry: &Entry,
    installed: &ExistingInstall,
) -> Option<&'a v1::Node> {
    let is_installed_here = |node: &v1::Node| match &installed.node {
        Some(id) => node.id == *id,
        None => installed.advertised.as_ref() == Some(&node.address),
    };
    nodes.iter().find(|node| {
        !node.is(NodeState::Left) && node.address != entry.node_address() && is_installed_here(node)
    })
}

/// Checks that client.js does not list a node address twice.
///
/// # Errors
/// Two entries in client.js have the same address, for example because the SSH configuration has
/// the same `HostName` for both.
pub fn check_addresses(listed: &[Entry]) -> Result<(), Failure> {
    for (index, entry) in listed.iter().enumerate() {
        if let Some(duplicate) =
            listed[..index].iter().find(|other| other.node_address() == entry.node_address())
        {
            return Err(Failure::negative(format!(
                "hosts {} and {} are the same machine",
                duplicate.address, entry.address
            ))
            .because(format!("both have the address {}", entry.node_address()))
            .hint("list it once"));
        }
    }
    Ok(())
}

/// Checks that `node`, which was found on the host `entry`, is not also listed under its old
/// address. In that case the machine has not moved, but has two names.
///
/// # Errors
/// client.js also lists the machine under the address that the cluster knows.
pub fn check_listed_once(listed: &[Entry], entry: &Entry, node: &v1::Node) -> Result<(), Failure> {
    // A node that is not `ready` cannot be reached at its known address, so another machine may
    // have that address now.
    let duplicate = listed.iter().find(|other| {
        other.address != entry.address && is_at(other, node) && node.is(NodeState::Ready)
    });
    let Some(duplicate) = duplicate else { return Ok(()) };
    Err(Failure::negative(format!(
        "hosts {} and {} are the same machine",
        duplicate.address, entry.address
    ))
    .because(format!("it is node {} of the cluster", node.name))
    .hint("list it once"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(address: &str) -> Entry {
        let address = address.to_owned();
        Entry {
            labels: [].into(),
            ordinal: 4,
            address,
            host_name: None,
            user: None,
            port: None,
            host_key: None,
            listed: true,
            touched: false,
        }
    }

    fn node(id: &str, address: &str, state: &str) -> v1::Node {
        v1::Node {
            id: id.into(),
            name: format!("n{id}"),
            address: address.into(),
            state: state.into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_host_that_is_a_node_at_another_address_is_recognized() {
        let nodes = [
            node("1", "10.0.0.11:5080", "ready"),
            node("2", "10.0.0.12:5080", "ready"),
            node("3", "[fd00::3]:5080", "left"),
        ];
        let has = |id: Option<&str>, advertised: &str| ExistingInstall {
            node: id.map(str::to_owned),
            advertised: Some(advertised.to_owned()),
            configured: true,
            ..ExistingInstall::default()
        };
        let by_address = entry("10.0.0.12");
        let by_name = entry("pi2.local");
        let known = |entry: &Entry, found: &ExistingInstall| {
            known_elsewhere(&nodes, entry, found).map(|node| node.name.as_str())
        };
        assert_eq!(
            known(&by_name, &has(Some("2"), "10.0.0.12:5080")),
            Some("n2"),
            "the host has the identity of n2"
        );
        assert_eq!(
            known(&by_name, &has(None, "10.0.0.12:5080")),
            Some("n2"),
            "the node is joining"
        );
        let twice = check_listed_once(&[by_address.clone(), by_name.clone()], &by_name, &nodes[1])
            .unwrap_err()
            .in_one_line();
        assert!(twice.contains("hosts 10.0.0.12 and pi2.local are the same machine"), "{twice}");
        assert!(
            check_listed_once(std::slice::from_ref(&by_name), &by_name, &nodes[1]).is_ok(),
            "the list has only the new name"
        );
        let alias = Entry { host_name: Some("10.0.0.12".into()), ..by_name.clone() };
        assert!(
            check_addresses(&[by_address.clone(), alias]).is_err()
                && check_addresses(&[by_address.clone(), by_name.clone()]).is_ok()
        );
        let absent = node("2", "10.0.0.12:5080", "lost");
        assert!(
            check_listed_once(&[by_address.clone(), by_name.clone()], &by_name, &absent).is_ok(),
            "a lost node may have moved"
        );
        for (entry, found, why) in [
            (&by_address, has(Some("2"), "10.0.0.12:5080"), "the list names the node's address"),
            (&by_name, has(Some("3"), "[fd00::3]:5080"), "the node has left the cluster"),
            (
                &by_name,
                has(Some("9"), "10.0.0.12:5080"),
                "the cluster does not know its node, and another machine has the address now",
            ),
            (&by_name, has(None, "10.0.0.19:5080"), "the cluster has no node at its address"),
            (&by_name, ExistingInstall::default(), "the host has no node"),
        ] {
            assert_eq!(known(entry, &found), None, "{why}");
        }
    }

    #[test]
    fn an_existing_user_with_the_nodes_name_is_not_used() {
        let host = entry("10.0.0.12");
        assert!(check_user(&host, &ExistingInstall::default()).is_ok());
        let message = check_user(
            &host,
            &ExistingInstall { stranger: Some("/home/disco".into()), ..ExistingInstall::default() },
        )
        .unwrap_err()
        .in_one_line();
        assert!(
            message.contains(
                "host 10.0.0.12 has a user `disco` that disco did not create: its home is \
                 /home/disco"
            ),
            "{message}"
        );
    }
}
