//! Logs in to each listed host and checks it, without changing it or the folder.

use super::{host::look, with_options};
use crate::{
    cluster::client::CONNECT_HINT,
    folder::{context::Context, programs::SearchPaths},
    install::{
        error::SshError,
        machine::{ExistingInstall, Machine},
        target::{SshClient, SshTarget},
    },
    project::{
        Project,
        fitness::{MachineFacts, PROBE},
        intent::{Finding, PlannedSteps},
        options::Options,
    },
    provider::{
        inventory::{Entry, Inventory},
        ownership,
    },
    terminal::{
        message::{Failure, FailureContext as _},
        out::now_ms,
    },
};
use disco_model::{base::ids::ClusterId, cluster::node::PORT};
use proto::Spawner;
use std::{
    io::{self, ErrorKind},
    net::{TcpStream, ToSocketAddrs as _},
    time::Duration,
};

const CONNECT_MAX: Duration = Duration::from_secs(3);

/// The hosts as a bootstrap is going to store them.
pub(super) fn inventory(
    context: &Context,
    options: &Options,
    intent: &PlannedSteps,
) -> Result<Inventory, Failure> {
    let mut inventory = with_options(Inventory::read(context)?, options)?;
    if let Some((private, _)) = &intent.key_pair {
        inventory.key = Some(context.private_key(private)?);
    }
    Ok(inventory)
}

pub(super) async fn all(
    context: &Context,
    spawner: &Spawner,
    options: &Options,
    intent: &PlannedSteps,
) -> Vec<Finding> {
    let begin = || {
        let inventory = inventory(context, options, intent)?;
        let cluster = context.cluster()?.and_then(|cluster| cluster.cluster_id());
        let check = |entry: Entry| {
            Ok(spawner.0.spawn(one(inventory.target(&entry)?, entry, context.places(), cluster)))
        };
        inventory.listed().into_iter().map(check).collect::<Result<Vec<_>, Failure>>()
    };
    let mut found = Vec::new();
    match begin() {
        Ok(checks) => {
            for check in checks {
                found.extend(check.await);
            }
        }
        Err(failure) => found.push(Finding::stop("hosts_settings", failure)),
    }
    found
}

async fn one(
    target: SshTarget,
    entry: Entry,
    places: SearchPaths,
    cluster: Option<ClusterId>,
) -> Vec<Finding> {
    let what = format!("cannot log in to host {}", entry.address);
    let can_tunnel = matches!(target.client, SshClient::System(_));
    let visit = async {
        let machine =
            Machine::connect(target, Duration::ZERO).await.map_err(|error| match error {
                // The command may contain a password.
                SshError::Proxy { .. } => {
                    Failure::error(&what).because("its ProxyCommand or ProxyJump fails")
                }
                error => error.failure(&what),
            })?;
        Ok((facts(&machine).await.context(&what)?, look(&machine).await?, machine.arch))
    };

    let (facts, installed, arch) = match visit.await {
        Ok(seen) => seen,
        Err(failure) => {
            let remedy =
                format!("`ssh {} sudo -n true` must work without a password", entry.address);
            let failure: Failure = failure;
            return vec![Finding::stop(
                "host_login",
                if failure.remedy().is_some() { failure } else { failure.hint(remedy) },
            )];
        }
    };

    let name = format!("host {}", entry.address);
    let mut found = facts.findings(&name);
    found.extend(facts.swap_advice(&name));
    let checks = [
        (
            "program",
            places
                .locate(&arch)
                .map(drop)
                .with_context(|| format!("cannot install host {}", entry.address)),
        ),
        ("host_user", ownership::check_user(&entry, &installed)),
        ("host_taken", check_owner(&entry, &installed, cluster)),
    ];
    found.extend(
        checks.into_iter().filter_map(|(code, checked)| Some(Finding::stop(code, checked.err()?))),
    );

    let address = entry.node_address();
    found.extend(port(
        &entry.address,
        installed.configured,
        can_tunnel,
        smol::unblock(move || connect(&address)).await,
    ));
    found
}

/// A folder without a cluster may be a clone of the one that has installed the host.
fn check_owner(
    entry: &Entry,
    found: &ExistingInstall,
    own: Option<ClusterId>,
) -> Result<(), Failure> {
    if let Some(own) = own {
        return ownership::check_owner(entry, found, own);
    }
    let Some(cluster) = &found.cluster else { return Ok(()) };
    let what = format!("host {} is a node of a cluster already ({cluster})", entry.address);
    Err(Failure::negative(what).hint(format!(
        "{CONNECT_HINT}. If the cluster's folder is lost, `disco bootstrap` takes the cluster over"
    )))
}

async fn facts(machine: &Machine) -> Result<MachineFacts, SshError> {
    let before = now_ms();
    let output = machine.as_user("check the machine", PROBE).await?;
    Ok(MachineFacts::parse(&output, &(before..=now_ms())))
}

/// Prints what a host lacks that has just got its node. The node works anyway, so a failed check is
/// no error.
pub(super) async fn warn(project: &Project, entry: &Entry, machine: &Machine) {
    for finding in
        facts(machine).await.unwrap_or_default().findings(&format!("host {}", entry.address))
    {
        project.progress.line(format!("warning: {}", finding.line()));
    }
}

/// A name may have several addresses. The result is that of the first one at which a machine
/// answers.
fn connect(address: &str) -> io::Result<()> {
    let mut result = Err(ErrorKind::NotFound.into());
    for address in address.to_socket_addrs()? {
        result = TcpStream::connect_timeout(&address, CONNECT_MAX).map(drop);
        if result
            .as_ref()
            .map_or_else(|error| error.kind() == ErrorKind::ConnectionRefused, |()| true)
        {
            break;
        }
    }
    result
}

/// Judges an attempt to connect to the node's port. A machine without a node refuses the
/// connection; a firewall usually drops it.
fn port(
    host: &str,
    has_node: bool,
    can_tunnel: bool,
    connected: io::Result<()>,
) -> Option<Finding> {
    let (code, what, remedy) = match connected {
        Ok(()) if has_node => return None,
        Ok(()) => (
            "port_in_use",
            format!("another program uses port {PORT} of host {host}"),
            "`ss -ltnp` there shows the program; stop it",
        ),
        Err(error) if error.kind() != ErrorKind::ConnectionRefused && can_tunnel => {
            let what = format!("cannot reach port {PORT} of host {host}, so `disco` uses SSH");
            let remedy = "open this TCP port for further hosts, and for CI without an SSH key";
            return Some(Finding::warning("port_blocked", Failure::negative(what).hint(remedy)));
        }
        Err(error) if error.kind() != ErrorKind::ConnectionRefused => (
            "port_blocked",
            format!("cannot reach port {PORT} of host {host}: {error}"),
            "open this TCP port in the firewall, for this machine and for the other hosts",
        ),
        Err(_) if has_node => (
            "node_down",
            format!("the node on host {host} is not listening on port {PORT}"),
            "`disco bootstrap` starts it again",
        ),
        Err(_) => return None,
    };
    Some(Finding::stop(code, Failure::negative(what).hint(remedy)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_free_before_the_installation_and_open_after_it() {
        for (has_node, error, code) in [
            (false, Some(ErrorKind::ConnectionRefused), None),
            (true, None, None),
            (false, None, Some("port_in_use")),
            (true, Some(ErrorKind::ConnectionRefused), Some("node_down")),
            (false, Some(ErrorKind::TimedOut), Some("port_blocked")),
            (true, Some(ErrorKind::HostUnreachable), Some("port_blocked")),
        ] {
            assert_eq!(
                port("pi", has_node, false, error.map_or(Ok(()), |kind| Err(kind.into())))
                    .map(|finding| finding.code),
                code
            );
        }
    }
}
