//! Checks that a new host reaches the managers, before anything is installed on it. The other
//! direction is not checked, because a worker may be behind a router.

use super::host::{ConnectedHost, visit};
use crate::{
    folder::setup,
    project::Project,
    provider::{
        inventory::{Entry, Inventory},
        ownership,
    },
    terminal::message::Failure,
};
use disco_model::{base::shell::quoted, cluster::node::PORT};
use proto::v1;

/// Prints each of its arguments (`host:port`) that accepts no connection. A machine without bash or
/// `timeout` prints nothing.
const PROBE: &str = r#"timeout 10 bash -c : 2>/dev/null || exit 0
for address; do
    host=${address%:*}; host=${host#\[}; host=${host%]}
    timeout 10 bash -c ': <"/dev/tcp/$0/$1"' "$host" "${address##*:}" 2>/dev/null || echo "$address" &
done
wait"#;

/// Checks from each of the `desired_hosts` that has no node yet whether it can connect to the
/// managers among `nodes`, before anything is installed there. A host that reaches some managers
/// but not all gets a warning.
///
/// # Errors
/// Such a host reaches none of the running managers.
pub(super) async fn check(
    project: &Project,
    nodes: &[v1::Node],
    desired_hosts: &[Entry],
) -> Result<(), Failure> {
    // Only managers have a Raft member id other than 0.
    let managers = nodes.iter().filter(|node| node.member != 0 && node.is_alive());
    let managers = Vec::from_iter(managers.map(|node| quoted(&node.address)));
    let script = format!("set -- {}\n{PROBE}", managers.join(" "));

    // Log in to the new hosts in parallel, and find out what is installed there (`visit`). Ignore
    // failed logins, because the installation reports them later.
    let inventory = Inventory::read(&project.context)?;
    let mut visits = Vec::new();
    for entry in
        desired_hosts.iter().filter(|it| !nodes.iter().any(|node| ownership::is_at(it, node)))
    {
        visits.push(project.spawner.0.spawn(visit(entry.clone(), inventory.target(entry)?)));
    }
    let mut hosts = Vec::new();
    for visit in visits {
        hosts.extend(visit.await.ok());
    }

    // Skip the check if the user has a `setup` script. It has yet to run on the new hosts, and may
    // connect them to a VPN.
    let has_setup_script = setup::kept(&project.context)?.is_some();
    if has_setup_script {
        return Ok(());
    }
    // Also skip it if a "new" host turns out to run a node that the cluster lists under another
    // address. The user has then changed that address, and the probe would try the old one.
    let is_node_with_new_address = |host: &ConnectedHost| {
        ownership::known_elsewhere(nodes, &host.entry, &host.found).is_some()
    };
    if hosts.iter().any(is_node_with_new_address) {
        return Ok(());
    }

    for ConnectedHost { entry, machine, .. } in &hosts {
        // Run the script as the login user. It prints the addresses that it cannot reach. The first
        // argument only describes the step.
        let closed = machine.as_user("try the managers' port", &script).await.unwrap_or_default();
        let closed = Vec::from_iter(closed.lines());
        if closed.is_empty() {
            continue;
        }
        let what = format!("host {} cannot reach {}", entry.address, closed.join(", "));
        if closed.len() >= managers.len() {
            return Err(Failure::negative(format!("{what}, so it cannot join the cluster")).hint(
                format!(
                    "open TCP port {PORT} between the servers, in their firewalls (`ufw allow \
                 {PORT}/tcp`) and the provider's; a name must be in DNS or in the host's \
                 /etc/hosts. Then run this again"
                ),
            ));
        }
        project.progress.line(format!("warning: {what}; open TCP port {PORT} there"));
    }
    Ok(())
}
