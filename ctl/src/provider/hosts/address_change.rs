//! Handles a host whose address the user has changed in the setup script, client.js. The node on
//! that host gets the new address, and keeps its identity.
//!
//! The project folder keeps an `Inventory` of the hosts, in which each has a number (`ordinal`).

use super::host::ConnectedHost;
use crate::{
    project::Project,
    provider::{
        inventory::{Entry, Inventory},
        ownership,
    },
    terminal::message::{Failure, FailureContext as _},
};
use disco_provider::unit;
use proto::v1;

/// Returns the address at which the cluster knows the node on `host`, if it differs
/// from the host's address in client.js.
///
/// # Errors
/// client.js lists the machine twice.
pub fn former_address(
    nodes: &[v1::Node],
    listed: &[Entry],
    host: &ConnectedHost,
) -> Result<Option<String>, Failure> {
    let Some(node) = ownership::known_elsewhere(nodes, &host.entry, &host.found) else {
        return Ok(None);
    };
    ownership::check_listed_once(listed, &host.entry, node)?;
    Ok(Some(node.address.clone()))
}

/// The fallback for `former_address` when the cluster does not answer. Returns the address in the
/// node's own configuration, provided that client.js lists this host but does not list that address
/// for any host. `listed`: the addresses of all listed hosts.
pub fn unlisted_address(listed: &[String], host: &ConnectedHost) -> Option<String> {
    host.found.advertised.clone().filter(|address| host.entry.listed && !listed.contains(address))
}

/// Rewrites the configuration of a host's node, which the cluster knows at `old_address`, with the
/// address that client.js lists now, and restarts the node. Its tasks keep running. `seeds` are
/// addresses at which the node can look for the cluster.
pub async fn follow(
    project: &Project,
    host: &ConnectedHost,
    old_address: &str,
    seeds: &[String],
) -> Result<(), Failure> {
    let ConnectedHost { entry, machine, .. } = host;
    let error_title = format!("cannot give the node on host {} its new address", entry.address);
    // Read the node's configuration file. `moved` returns it with the new address and the seeds.
    let text = machine.config().await.context(&error_title)?;
    let text = unit::moved(&text, &entry.node_address(), seeds)
        .map_err(|e| Failure::error(&error_title).caused_by(&e))?;
    // The inventory has one entry for the old address, and one for the new. Record that the node
    // now belongs to the new entry. Do so before changing the node, so that `disco destroy` finds
    // the machine even if this command is interrupted.
    let mut inventory = Inventory::read(&project.context)?;
    inventory.follow(entry.ordinal, old_address);
    inventory.write(&project.context)?;
    // `found.advertised` is the address that the node's configuration had when `disco` logged in.
    let is_already_configured = host.found.advertised == Some(entry.node_address());
    if is_already_configured {
        // The leader will accept the address within seconds, and a restart would only delay that.
        // So write no configuration, and just make sure that the node runs.
        return machine.set_up(None).await.context(&error_title);
    }
    machine.set_up(Some(text)).await.context(&error_title)?;
    project
        .progress
        .line(format!("host {}: its node has moved here from {old_address}", entry.address));
    Ok(())
}
