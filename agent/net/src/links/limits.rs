//! Tells the daemon which limits of the network this node has reached.

use super::state::LinksState;
use disco_model::trouble::NodeTrouble;
use disco_os::{frame, own_address::is_missing};
use smol::Async;
use std::{
    fs::File,
    io,
    os::unix::{fs::FileExt, net::UnixStream},
};

/// A port is reported only after it has been unavailable for this long. A task that is stopping
/// often holds its port for a moment.
const PORT_FAILURE_GRACE_PERIOD: std::time::Duration = std::time::Duration::from_secs(5);

/// Sends the daemon the list of reached limits whenever it changes. Returns when another daemon
/// subscribes, or when this process gets an empty configuration.
pub(super) async fn serve(shared: &LinksState, stream: &Async<UnixStream>) -> io::Result<()> {
    let (notifier, notifications) = async_channel::bounded(1);
    let mut last_sent = Vec::new();
    shared.limits_notifier.replace(Some(notifier));
    while notifications.recv().await.is_ok() {
        let limits = reached_limits(shared);
        if limits != last_sent {
            frame::send(&mut &*stream, &limits).await?;
            last_sent = limits;
        }
    }
    Ok(())
}

/// Lists everything that currently restricts this node's networking.
fn reached_limits(shared: &LinksState) -> Vec<NodeTrouble> {
    let mut limits = shared.connection_slots.reached();
    // The container network could not be set up.
    if let Some(reason) = &*shared.switch.refusal.borrow() {
        limits.push(NodeTrouble::NoSwitch { reason: reason.clone() });
    }
    // Public ports that cannot be opened.
    for (reason, failing_since) in shared.port_failures.borrow().iter() {
        if failing_since.elapsed() >= PORT_FAILURE_GRACE_PERIOD {
            limits.push(NodeTrouble::PortClosed(reason.clone()));
        }
    }
    limits.extend(shared.ports_in_use.borrow().iter().cloned().map(NodeTrouble::PortInUse));
    if let Some(conntrack_count) = &*shared.switch.conntrack_count.borrow() {
        limits.extend(conntrack_limit(conntrack_count));
    }
    // Addresses that public ports ask for, but that this machine does not have.
    for address in &shared.settings().table.port_addresses {
        if address.parse().is_ok_and(is_missing) {
            limits.push(NodeTrouble::NoAddress { at: address.clone() });
        }
    }
    limits
}

/// Returns a limit if the conntrack table of the switch or of the machine is at least 90% full. The
/// kernel counts connections for each network namespace, and applies the same limit to each.
fn conntrack_limit(of_switch: &File) -> Option<NodeTrouble> {
    let of_machine = |path| read_number(&File::open(path).ok()?);
    let max = of_machine("/proc/sys/net/netfilter/nf_conntrack_max").filter(|max| *max > 0)?;
    let count =
        read_number(of_switch).max(of_machine("/proc/sys/net/netfilter/nf_conntrack_count"))?;
    (count >= max - max / 10).then_some(NodeTrouble::Table { max })
}

/// Reads the number in a file of /proc, from its start.
fn read_number(file: &File) -> Option<u64> {
    let mut text = [0; 24];
    let length = file.read_at(&mut text, 0).ok()?;
    str::from_utf8(text[..length].trim_ascii()).ok()?.parse().ok()
}
