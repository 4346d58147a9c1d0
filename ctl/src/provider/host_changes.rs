//! Makes `plan`, `apply` and `up` suggest `disco bootstrap` when hosts.js has changed, because only
//! a bootstrap applies such a change.

use super::inventory::Inventory;
use crate::{
    cluster::client::listed_hosts,
    folder::context::Context,
    terminal::{out::Out, text::plain},
};
use proto::v1;

/// The servers in hosts.js. Reading them runs a script and `ssh`, so it happens in the background
/// while the leader plans.
pub struct ListedHosts(smol::Task<Vec<String>>);

impl ListedHosts {
    /// Begins to read hosts.js. Returns `None` if the folder has no such file.
    pub fn read(context: &Context) -> Option<ListedHosts> {
        let has_file = context.folder.join("hosts.js").exists();
        has_file.then(|| ListedHosts(listed_hosts::addresses(context)))
    }

    /// Prints a warning for each server that was added to or removed from hosts.js, but not yet to
    /// or from the cluster's `nodes`. Only `disco bootstrap` applies such a change.
    pub async fn warn(self, context: &Context, out: Out, nodes: &[v1::Node]) {
        let listed = self.0.await;
        let installed = Inventory::read(context).unwrap_or_default().provider_hosts();
        let installed = Vec::from_iter(installed.into_iter().map(|host| host.address));
        let servers = Vec::from_iter(nodes.iter().filter(|node| !node.is_device()).cloned());
        for change in changes(&listed, &installed, &servers) {
            out.say(format!("warning: {}", plain(&change)));
        }
    }
}

/// Describes how the addresses `listed` in hosts.js differ from the cluster's `nodes`. `installed`
/// has the addresses on which nodes were installed from this project folder. It is empty in any
/// other checkout, such as a colleague's.
fn changes(listed: &[String], installed: &[String], nodes: &[v1::Node]) -> Vec<String> {
    let mut changes = Vec::new();

    if listed.is_empty() || nodes.is_empty() {
        return changes;
    }
    // hosts.js may use SSH aliases that only its author can resolve, so for a colleague the hosts
    // may match no node. A new host is then certain only if there are more hosts than nodes.
    let is_other_checkout = installed.is_empty();
    if is_other_checkout && listed.len() <= nodes.len() {
        return changes;
    }

    let folder_note = if is_other_checkout { " in the folder that made the cluster" } else { "" };
    for address in listed {
        if nodes.iter().all(|node| node.address != *address) {
            changes.push(format!(
                "hosts.js lists a server without a node ({address}): `disco bootstrap`{folder_note} adds it"
            ));
        }
    }
    for v1::Node { name, address, .. } in nodes {
        if installed.contains(address) && !listed.contains(address) {
            changes.push(format!(
                "hosts.js no longer lists {name} ({address}): `disco bootstrap` removes it"
            ));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_and_dropped_servers_are_named_but_no_aliases_or_nodes_installed_by_hand() {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(String::from));
        let nodes = ["a", "b"].map(|at| v1::Node { address: at.into(), ..Default::default() });
        for (listed, installed, expected) in [
            ("a b", "a b", ""),
            ("a b c", "a b", "(c): `disco bootstrap` adds"),
            ("a b c", "", "(c): `disco bootstrap` in the folder"),
            ("a", "a b", "(b): `disco bootstrap` removes"),
            ("a", "a", ""),
            ("one two", "", ""),
            ("", "a b", ""),
        ] {
            let said = changes(&list(listed), &list(installed), &nodes).concat();
            assert!(said.contains(expected) && said.is_empty() == expected.is_empty(), "{said}");
        }
    }
}
