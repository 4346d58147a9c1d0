//! Gives the nodes the labels that hosts.js lists. Other labels in a node's disco.toml stay.

use super::host::connect;
use crate::{
    cluster::status_watch::StatusWatch,
    project::{Project, admission::FIRST_NODE_MAX},
    provider::{
        inventory::{Entry, Inventory},
        ownership,
    },
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::base::limits::{LABELS_MAX, NAME_BYTES_MAX};
use disco_provider::unit;
use proto::v1;
use std::time::Instant;

/// Gives each host's node the labels that hosts.js lists, and waits until the cluster shows them.
/// Handles one node at a time, because each daemon restarts. Its tasks keep running.
pub async fn apply_to_nodes(project: &mut Project, hosts: &[Entry]) -> Result<(), Failure> {
    for entry in hosts.iter().filter(|entry| !entry.labels.is_empty()) {
        let error_title = format!("cannot give host {} its labels", entry.address);
        let is_done = |node: &v1::Node| {
            ownership::is_at(entry, node)
                && entry.labels.iter().all(|(key, value)| node.labels.get(key) == value.as_ref())
        };
        let started = Instant::now();
        let mut watch = StatusWatch::default();
        let mut is_sent = false;
        loop {
            let status = watch.next(project.cluster_client()?).await.context(&error_title)?;
            if status.nodes.iter().any(is_done) {
                break;
            }
            if !is_sent {
                send(project, entry, &error_title).await?;
                is_sent = true;
            } else if started.elapsed() > FIRST_NODE_MAX {
                // The restart has taken longer than the start of a cluster's first node may take.
                return Err(Failure::negative(error_title)
                    .hint("`disco status` and `journalctl -u disco` on that machine show why"));
            }
        }

        // A label without a value marks a pending removal. The node has dropped those labels now,
        // so forget them.
        let mut inventory = Inventory::read(&project.context)?;
        let entries = inventory.hosts.iter_mut().filter(|host| host.ordinal == entry.ordinal);
        entries.for_each(|host| host.labels.retain(|_, value| value.is_some()));
        inventory.write(&project.context)?;
    }
    Ok(())
}

/// Writes the host's labels into its disco.toml over SSH, and restarts its daemon. A label with the
/// value `None` is removed. `what` is the first line of an error message.
async fn send(project: &Project, entry: &Entry, what: &str) -> Result<(), Failure> {
    // Validate the labels first, because the daemon would not start with invalid ones.
    let labels_to_set =
        || entry.labels.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
    let is_name = |text: &str| {
        (1..=NAME_BYTES_MAX).contains(&text.len())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    if labels_to_set().count() > LABELS_MAX
        || labels_to_set().any(|(key, value)| !is_name(key) || !is_name(value))
    {
        let rule = format!(
            "a node has at most {LABELS_MAX} labels; names and values have 1 to {NAME_BYTES_MAX} \
             letters, digits, `-`, `_` or `.`"
        );
        return Err(Failure::negative(what).because(rule));
    }
    let machine = connect(project, entry).await?;
    let text = machine.config().await.context(what)?;
    let labels = entry.labels.iter().map(|(key, value)| (key.as_str(), value.as_deref()));
    let new_config =
        unit::labelled(&text, labels).map_err(|e| Failure::error(what).caused_by(&e))?;
    // `set_up` writes the file and restarts the daemon.
    machine.set_up(Some(new_config)).await.context(what)?;
    project.progress.line(format!("host {}: its labels are set", entry.address));
    Ok(())
}
