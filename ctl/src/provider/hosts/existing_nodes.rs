//! Searches for existing nodes on the SSH hosts that the user's setup script, client.js, lists.
//!
//! A project folder normally holds its cluster's id and a client certificate. If the certificate
//! is missing, the hosts may still run nodes. A node with a different cluster id is called
//! foreign. The user can take over a foreign cluster, for example after losing its project folder.

use super::host::{ConnectedHost, admit, cluster_of, install, mark_as_possibly_installed, visit};
use crate::cluster::client::{CONNECT_HINT, RESTORE_HINT};
use crate::folder::context::ClusterFile;
use crate::project::Project;
use crate::project::take_over::ForeignCluster;
use crate::provider::inventory::{Entry, Inventory};
use crate::terminal::message::Failure;
use futures_lite::FutureExt as _;
use std::time::Duration;

/// How long a host may take to show that it has a node.
const PROBE_MAX: Duration = Duration::from_secs(2);

/// Obtains a new certificate for this folder from a node on one of the hosts. Returns `false` if no
/// host has a node.
///
/// # Errors
/// The nodes belong to another cluster, and the user does not want to take that cluster over. It is
/// also an error if a host that may have a node cannot be reached.
pub async fn readmit(project: &mut Project) -> Result<bool, Failure> {
    let Visits { own: members, foreign } = find_hosts_with_nodes(project).await?;
    if !members.is_empty() {
        for ConnectedHost { entry, .. } in &members {
            project.progress.line(format!(
                "host {} has a node of this cluster, but this folder has no certificate for the \
                 cluster",
                entry.address
            ));
        }
        return get_certificate_from(project, &members).await.map(|()| true);
    }
    let is_new_folder = has_installed_nothing(project)?;
    // Any nodes that were found belong to another cluster. Ask the user whether to take it over.
    let cluster = match offer_takeover(project, &foreign).await {
        Ok(Some(cluster)) => cluster,
        Ok(None) => return Ok(false),
        Err(failure) => {
            // The user has declined, or the takeover is impossible. Forget the cluster id that this
            // run chose, or a new folder would look like an interrupted bootstrap.
            if is_new_folder {
                project.discard_new_cluster();
            }
            return Err(failure);
        }
    };
    // Record these hosts before anything else, so that `disco destroy` finds them.
    for ConnectedHost { entry, .. } in &foreign {
        mark_as_possibly_installed(project, entry)?;
    }
    project.take_over(cluster)?;
    get_certificate_from(project, &foreign).await?;
    project.warn_that_old_certificate_is_valid();
    Ok(true)
}

/// Whether this folder has installed nothing on any host, and is not in the middle of a restore.
fn has_installed_nothing(project: &Project) -> Result<bool, Failure> {
    let hosts = Inventory::read(&project.context)?.hosts;
    Ok(project.backup.is_none() && hosts.iter().all(|entry| !entry.touched))
}

/// Handles the `failure` of an SSH login to a host, and returns the error to show.
///
/// The user may have cloned a colleague's project, whose cluster exists already. Such a user needs
/// `disco connect`, and no SSH login. So the error gets that hint if this folder has never
/// installed anything, and a node's port answers on the host.
pub async fn after_failed_login(project: &mut Project, entry: &Entry, failure: Failure) -> Failure {
    // Keep the error as it is if this folder has installed something, or if that is unknown.
    if has_installed_nothing(project) != Ok(true) {
        return failure;
    }
    // This run has already chosen an id for a new cluster. Forget it, since nothing was created.
    project.discard_new_cluster();
    let answers = async { smol::net::TcpStream::connect(entry.node_address()).await.is_ok() };
    let timeout = async {
        async_io::Timer::after(PROBE_MAX).await;
        false
    };
    if !answers.or(timeout).await {
        return failure;
    }
    let otherwise =
        failure.remedy().map(|remedy| format!(". Otherwise, {remedy}")).unwrap_or_default();
    failure.hint(format!("the host seems to have a node already: {CONNECT_HINT}{otherwise}"))
}

/// Gets a new certificate for this folder from a host that has a node of the folder's cluster.
/// Fails if there is none, and never offers to take over another cluster.
pub async fn readmit_to_own(project: &mut Project) -> Result<(), Failure> {
    let Visits { own: members, foreign } = find_hosts_with_nodes(project).await?;
    if !members.is_empty() {
        return get_certificate_from(project, &members).await;
    }
    let Some(other) = common_cluster(&foreign)? else { return Err(all_are_lost()) };
    Err(Failure::negative(format!("{} of another cluster ({})", other.machines, other.id))
        .hint("if you restored the cluster, use the folder in which you ran `disco restore`"))
}

pub fn all_are_lost() -> Failure {
    Failure::negative("the cluster does not answer")
        .because("no listed host has a node of this cluster any more")
        .hint(RESTORE_HINT)
}

/// Asks the user whether to take over the cluster to which the `foreign` hosts belong, and returns
/// it. Returns `None` if there are no such hosts, unless `--take-over` was given, which is then an
/// error.
async fn offer_takeover(
    project: &mut Project,
    foreign: &[ConnectedHost],
) -> Result<Option<ClusterFile>, Failure> {
    match common_cluster(foreign)? {
        Some(cluster) => project.agree_to_take_over(&cluster).await.map(Some),
        None if project.consent.take_over.is_some() => {
            Err(Failure::negative("there is no cluster to take over")
                .because("no listed host that answers has a node")
                .hint(
                    "check the hosts in client.js; without --take-over, a new cluster is created",
                ))
        }
        None => Ok(None),
    }
}

struct Visits {
    /// Hosts with a node of this folder's cluster.
    own: Vec<ConnectedHost>,
    /// Hosts with a node of another cluster.
    foreign: Vec<ConnectedHost>,
}

/// Inspects every host that client.js lists, and every host on which this folder may have installed
/// something.
///
/// Fails if no node of this folder's cluster is found and a host that might have one is
/// unreachable. Without this error, the caller would create a second cluster with the same id. That
/// cluster would not know the existing nodes, and would delete their data.
///
/// Returns the hosts that have a node, divided into those of this folder's cluster and those of
/// others.
async fn find_hosts_with_nodes(project: &mut Project) -> Result<Visits, Failure> {
    let (cluster, _) = cluster_of(project)?;
    let inventory = Inventory::read(&project.context)?;
    let mut visits = Vec::new();
    for entry in &inventory.hosts {
        let visit = visit(entry.clone(), inventory.target(entry)?);
        visits.push((entry.touched, project.spawner.0.spawn(visit)));
    }

    let mut hosts = Visits { own: Vec::new(), foreign: Vec::new() };
    let mut unreachable_host = None;
    for (touched, visit) in visits {
        match visit.await {
            Ok(visit) => match &visit.found.cluster {
                Some(id) if *id == cluster.to_string() => hosts.own.push(visit),
                Some(_) => hosts.foreign.push(visit),
                None => {}
            },
            // `touched` means that this folder may have installed a node there.
            Err(failure) if touched => unreachable_host = Some(failure),
            // Ignore this host for now. If the installation needs the host later, the installation
            // reports the error.
            Err(_) => {}
        }
    }

    if !hosts.own.is_empty() {
        return Ok(hosts);
    }
    let Some(failure) = unreachable_host else { return Ok(hosts) };
    Err(Failure::negative("cannot find out whether this cluster runs already")
        .because(failure.in_one_line())
        .hint(format!(
            "run `disco bootstrap` again when the host can be reached; if a machine does not \
             exist any more, remove it from {}",
            project.context.file("hosts.json").display()
        )))
}

/// Returns the cluster that these hosts belong to, or `None` if there are no hosts.
///
/// # Errors
/// The hosts belong to several clusters.
fn common_cluster(foreign: &[ConnectedHost]) -> Result<Option<ForeignCluster>, Failure> {
    let Some(first) = foreign.first() else { return Ok(None) };
    let addresses: Vec<&str> = foreign.iter().map(|visit| visit.entry.address.as_str()).collect();
    if foreign.iter().any(|visit| visit.found.cluster != first.found.cluster) {
        let describe = |visit: &ConnectedHost| {
            format!(
                "{} to {}",
                visit.entry.address,
                visit.found.cluster.as_deref().unwrap_or_default()
            )
        };
        return Err(Failure::negative("the hosts belong to different clusters")
            .because(foreign.iter().map(describe).collect::<Vec<_>>().join(", "))
            .hint("list only the hosts of one cluster"));
    }
    let id = first.found.cluster.as_deref().unwrap_or_default();
    let id = id.parse().map_err(|_| {
        Failure::error(format!(
            "the node on host {} has an invalid cluster id",
            first.entry.address
        ))
    })?;
    // The takeover prompt begins with this text.
    let machines = match addresses[..] {
        [one] => format!("host {one} is a node"),
        _ => format!("hosts {} are nodes", addresses.join(", ")),
    };
    Ok(Some(ForeignCluster { id, name: first.found.cluster_name.clone(), machines }))
}

/// Starts these nodes, and gets a new client certificate from the first node that can issue one.
///
/// Installed `discod` binaries are not replaced, because the machine that runs `disco` may have an
/// older release than the cluster.
async fn get_certificate_from(
    project: &mut Project,
    nodes: &[ConnectedHost],
) -> Result<(), Failure> {
    for ConnectedHost { entry, machine, found: installed } in nodes {
        // Record the host, so that `disco destroy` finds it.
        mark_as_possibly_installed(project, entry)?;
        let started = match machine.start().await {
            Ok(true) => Ok(()),
            // The node could not start because its binary or systemd unit is missing. Install that.
            Ok(false) => install(project, entry, machine, installed, None).await,
            Err(error) => {
                Err(error.failure(format!("cannot start the node on host {}", entry.address)))
            }
        };
        if let Err(failure) = started {
            project.progress.line(failure.in_one_line());
        }
    }
    // Request the certificate (`admit`) from each node in turn.
    let mut admitted = Ok(());
    for ConnectedHost { entry, machine, .. } in nodes {
        admitted = admit(project, entry, machine).await;
        if admitted.is_ok() {
            break;
        }
    }
    admitted
}
