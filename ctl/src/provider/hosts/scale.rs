//! Changes the number of nodes on listed hosts: nodes are installed on new hosts and join with a
//! token, and surplus nodes are removed.

use super::{
    address_change, examine,
    host::{
        ConnectedHost, cluster_of, look, mark_as_possibly_installed, print_result, uninstall, visit,
    },
    ssh_install,
};
use crate::{
    cluster::{
        access::logins,
        client::{CallError, ManagerList, mismatched},
        node_count,
        status_watch::StatusWatch,
    },
    install::machine::{ExistingInstall, InstallResult, Machine},
    project::{Project, admission::FIRST_NODE_MAX, folder_copies::Folders, options::Options},
    provider::{
        inventory::{Entry, Inventory},
        ownership,
    },
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::cluster::node::{PORT, TaskUsers};
use disco_provider::unit::{JoinMethod, NodeConfig, Table};
use proto::{
    states::NodeState,
    v1::{self, write_reply, write_request},
};
use std::time::Instant;

/// The lifetime of a join token. Each token is created right before an installation, so it only has
/// to last until that installation ends.
const TOKEN_TTL_MS: u64 = 15 * 60_000;

/// Implements `cluster.scale(nodes)`: the first `nodes` listed hosts become nodes, and the nodes of
/// all other hosts are removed. `options` are the cluster's settings from client.js. They are
/// `None` for the command `disco scale`, which does not run client.js.
///
/// # Errors
/// client.js lists fewer than `nodes` hosts, a node cannot be installed, or not enough nodes become
/// ready.
pub async fn scale(
    project: &mut Project,
    options: Option<&Options>,
    nodes: u32,
) -> Result<v1::WriteReply, Failure> {
    let listed = Inventory::read(&project.context)?.listed();
    if listed.len() < nodes as usize {
        return Err(Failure::negative(format!(
            "cannot scale to {nodes}: client.js lists {} hosts",
            listed.len()
        ))
        .hint("add machines to `hosts`"));
    }

    // Create the cluster on the first host, unless it exists already.
    ssh_install(project).await?;
    let error_title = format!("cannot scale to {nodes}");
    let (desired, surplus) = listed.split_at(nodes as usize);

    // Check early that the surplus nodes can be removed. Suppose that the user has replaced host A
    // with B in client.js. A cannot go until B has joined and can take its data, so the check is
    // repeated below. A refusal is final now only if all desired hosts have nodes already, or if
    // this is `disco scale`.
    let is_scale_command = options.is_none();
    if let Err(refusal) = check_hosts_to_remove(project, surplus, &error_title).await
        && (is_scale_command || all_have_running_node(project, desired).await)
    {
        return Err(refusal);
    }

    // If there are several hosts, counting those that are no longer listed, check that the new ones
    // can connect to the managers. If the cluster does not answer, `first_call_failure` adds a hint
    // about firewalls, here and below.
    if Inventory::read(&project.context)?.hosts.len() > 1 {
        let present = project.cluster_client()?.status(false).await;
        let present = present.map_err(|e| first_call_failure(e, &error_title))?;
        super::reach::check(project, &present.nodes, desired).await?;
    }

    // Send the settings and the desired number of nodes.
    let client = project.cluster_client()?;
    if let Some(options) = options {
        let configured = client.write(write_request::Op::Configure(options.configure())).await;
        configured.map_err(|e| {
            first_call_failure(e, "the cluster does not accept the options from client.js")
        })?;
    }
    let reply =
        node_count::set(client, nodes).await.map_err(|e| first_call_failure(e, &error_title))?;

    // Add the new nodes before removing the surplus ones.
    install_or_repair_nodes(project, desired).await?;
    super::labels::apply_to_nodes(project, desired).await?;
    for entry in check_hosts_to_remove(project, surplus, &error_title).await? {
        remove_host(project, &entry).await?;
    }

    let progress = project.progress;
    let reached =
        node_count::until_ready(project.cluster_client()?, nodes, |message| progress.line(message))
            .await;
    project.save_manager_addresses(&reached.map_err(|e| e.failure(nodes))?)?;
    Ok(reply)
}

/// Whether each of these hosts is known to have a running node.
async fn all_have_running_node(project: &mut Project, hosts: &[Entry]) -> bool {
    let Ok(status) = status(project).await else { return false };
    hosts.iter().all(|entry| {
        status.nodes.iter().any(|node| node.is_alive() && ownership::is_at(entry, node))
    })
}

/// Returns the hosts whose nodes are to be removed: the `surplus` ones, and those that client.js no
/// longer lists. `what` is the first line of an error message.
///
/// # Errors
/// The cluster would refuse to remove one of their nodes, or files in bind mounts would be lost.
/// Then none of them may be removed.
async fn check_hosts_to_remove(
    project: &mut Project,
    surplus: &[Entry],
    what: &str,
) -> Result<Vec<Entry>, Failure> {
    let inventory = Inventory::read(&project.context)?;
    // `touched` means that `disco` may have installed something on the host.
    let unlisted = inventory.hosts.iter().filter(|entry| !entry.listed && entry.touched);
    let entries: Vec<Entry> = surplus.iter().chain(unlisted).cloned().collect();
    if !entries.is_empty() {
        let client = project.cluster_client()?;
        let nodes = client.status(false).await.map_err(|e| first_call_failure(e, what))?.nodes;
        // Whether a node is on any of the hosts to remove, including the unlisted ones.
        let is_surplus =
            |node: &v1::Node| entries.iter().any(|entry| ownership::is_at(entry, node));
        // If one of these nodes is lost, a refusal needs different advice, since it cannot be
        // drained.
        let lost = nodes.iter().find(|node| node.is(NodeState::Lost) && is_surplus(node)).cloned();
        let removals: Vec<_> = nodes
            .into_iter()
            .filter(is_surplus)
            .map(|node| write_request::Op::NodeRemove(v1::NodeRemove { node: node.id }))
            .collect();
        // Ask the cluster in a dry run whether it would accept all the removals.
        client.check_all(&removals).await.map_err(|e| removal_failure(e, what, lost.as_ref()))?;

        // Check that the remaining nodes have complete copies of each leaving node's bind mounts.
        // The nodes report on these folders when a removal is requested, even in a dry run, so the
        // status must be read again.
        let fresh = client.status(false).await.map_err(status_failure)?;
        for node in fresh.nodes.iter().filter(|node| is_surplus(node)) {
            let folders =
                Folders::on(&fresh, node).counting_only_copies_on(|other| !is_surplus(other));
            folders.check(client).await.context(what)?;
        }
    }
    Ok(entries)
}

/// Converts the error of a node's removal into a failure titled `what`. If a `lost` node is among
/// those to remove, gives advice that fits it, because the cluster's own advice, a drain, needs a
/// running node.
fn removal_failure(error: CallError, what: &str, lost: Option<&v1::Node>) -> Failure {
    match lost {
        Some(v1::Node { name, .. }) if !error.is_unanswered() => error.failure(what).hint(format!(
            "if {name} is lost for good, `disco volume restore NAME` brings each of its volumes \
             back on another node, and `disco node rm {name}` abandons its remaining data; then \
             run this again"
        )),
        _ => error.failure(what),
    }
}

/// Converts the error of an early request to the cluster into a failure. Until then, `disco` may
/// have reached the nodes only over SSH, so no answer suggests a firewall that blocks the nodes'
/// port.
fn first_call_failure(error: CallError, what: &str) -> Failure {
    if !error.is_unanswered() {
        return error.failure(what);
    }
    let hint = format!(
        "open TCP port {PORT} in the firewalls of the host and its provider, as with `ufw allow \
         {PORT}/tcp`; `disco doctor` tests it"
    );
    error.failure("this machine cannot reach the cluster").hint(hint)
}

/// Installs or repairs the node on each of these hosts. The hosts are handled in parallel, and a
/// failure on one does not stop the others.
async fn install_or_repair_nodes(project: &mut Project, hosts: &[Entry]) -> Result<(), Failure> {
    let mut visits = Vec::new();
    let mut outdated = Vec::new();
    let listed = Inventory::read(&project.context)?.listed();

    // Log in to each host that does not have exactly one running node. Running nodes that an
    // earlier release installed are reinstalled at the end.
    for entry in hosts {
        let nodes = nodes_at(project, entry).await?;
        if nodes.len() == 1 && nodes[0].is_alive() {
            if has_outdated_install(&nodes[0]) {
                outdated.push(entry);
            }
            continue;
        }
        let target = Inventory::read(&project.context)?.target(entry)?;
        let entry = entry.clone();
        visits.push(project.spawner.0.spawn(visit(entry, target)));
    }

    // Start the installations, and set aside the hosts whose address has changed.
    let mut failures = Vec::new();
    let mut installs = Vec::new();
    let mut moves = Vec::new();
    for visit in visits {
        let begun = async {
            let visit = visit.await?;
            match address_change::former_address(&status(project).await?.nodes, &listed, &visit)? {
                Some(address) => moves.push((visit, address)),
                None => installs.push(start_install(project, visit).await?),
            }
            Ok(())
        };
        failures.extend(begun.await.err());
    }

    // Wait for the installations, and then for the new nodes to join.
    let mut joining = Vec::new();
    for install in installs {
        match install.work.await {
            Ok(installed) => {
                print_result(project, &install.entry, &install.machine, installed);
                examine::warn(project, &install.entry, &install.machine).await;
                joining.extend(install.joins.then_some((install.entry, install.machine)));
            }
            Err(failure) => failures.push(failure),
        }
    }
    for (entry, machine) in joining {
        failures.extend(joined(project, &entry, &machine).await.err());
    }

    // Change the addresses one at a time, because each of these nodes restarts and may be a
    // manager.
    for (visit, address) in moves {
        let followed = address_change::follow(project, &visit, &address, &[]).await;
        failures.extend(if followed.is_ok() {
            joined(project, &visit.entry, &visit.machine).await.err()
        } else {
            followed.err()
        });
    }

    if failures.is_empty() {
        for entry in outdated {
            renew(project, entry).await?;
        }
    }

    let mut failures = failures.into_iter();
    let Some(first) = failures.next() else { return Ok(()) };
    failures.for_each(|other| project.progress.line(other.in_one_line()));
    Err(first)
}

/// Whether the node was installed by an earlier release. The machine of such a node lacks the
/// system service that runs the tasks.
fn has_outdated_install(node: &v1::Node) -> bool {
    TaskUsers::parse(&node.task_users) == TaskUsers::Former
}

/// Reinstalls a working node with the system services of this release. This restarts the node's
/// tasks, so callers renew only one node at a time.
async fn renew(project: &mut Project, entry: &Entry) -> Result<(), Failure> {
    let target = Inventory::read(&project.context)?.target(entry)?;
    let connected_host = visit(entry.clone(), target).await?;
    let install = start_install(project, connected_host).await?;
    print_result(project, entry, &install.machine, install.work.await?);
    // Wait until the node is ready again, as long as for the start of a cluster's first node.
    let started = Instant::now();
    let mut watch = StatusWatch::default();
    let is_renewed = |node: &v1::Node| {
        let is_on_this_host = ownership::is_at(entry, node);
        is_on_this_host && node.is(NodeState::Ready) && !has_outdated_install(node)
    };
    while !watch
        .next(project.cluster_client()?)
        .await
        .map_err(status_failure)?
        .nodes
        .iter()
        .any(is_renewed)
    {
        if started.elapsed() > FIRST_NODE_MAX {
            return Err(Failure::error(format!(
                "the node on host {} did not become ready after it was reinstalled",
                entry.address
            ))
            .hint(
                "`disco status` shows its state; run `disco bootstrap` again for the other hosts",
            ));
        }
    }
    Ok(())
}

/// A running installation.
struct Install {
    entry: Entry,
    machine: Machine,
    /// Whether the host joins the cluster as a new node. If false, its existing node is repaired.
    joins: bool,
    work: smol::Task<Result<InstallResult, Failure>>,
}

/// Prepares a host, and starts installing its node in the background. The result says whether the
/// node will join as a new one.
async fn start_install(project: &mut Project, visit: ConnectedHost) -> Result<Install, Failure> {
    let ConnectedHost { entry, machine, found: installed } = visit;
    let (installed, config) = prepare(project, &entry, &machine, installed).await?;
    mark_as_possibly_installed(project, &entry)?;
    let context = project.context.clone();
    let joins = config.is_some();
    let host = machine.clone();
    let work =
        project.spawner.0.spawn(async move { host.install(&context, &installed, config).await });
    Ok(Install { entry, machine, joins, work })
}

/// Removes everything that prevents the installation of a new node on this host. Returns what is
/// still installed, and the configuration with which the new node joins the cluster. The
/// configuration is `None` if the host's node is in the cluster already.
async fn prepare(
    project: &mut Project,
    entry: &Entry,
    machine: &Machine,
    mut installed: ExistingInstall,
) -> Result<(ExistingInstall, Option<String>), Failure> {
    let (cluster, name) = cluster_of(project)?;
    ownership::check_owner(entry, &installed, cluster)?;
    ownership::check_user(entry, &installed)?;
    if is_member(project, entry, &installed).await? {
        return Ok((installed, None));
    }

    if installed.configured {
        // The node may be joining right now, and the cluster may list a joining node before the
        // node has stored its identity. So stop the node, then check the disk and the cluster
        // again.
        machine
            .halt()
            .await
            .with_context(|| format!("cannot stop the node on host {}", entry.address))?;
        installed = look(machine).await?;
        if is_member(project, entry, &installed).await? {
            return Ok((installed, None));
        }
    }

    // The host has no identity that the cluster accepts, so the nodes listed at this address can
    // never return. Remove them, and let the host join as a new node.
    for node in nodes_at(project, entry).await? {
        remove(project, &node).await?;
    }
    if installed.cluster.is_some() {
        // The old node had joined the cluster, and may have tasks and data. Remove all of it.
        machine
            .uninstall()
            .await
            .with_context(|| format!("cannot uninstall from host {}", entry.address))?;
        installed = look(machine).await?;
    } else if installed.configured {
        // The old node has a configuration file, but never joined. Deleting its key and data is
        // enough.
        machine
            .delete_data_of_unjoined_node()
            .await
            .with_context(|| format!("cannot uninstall from host {}", entry.address))?;
    }

    let token = token(project).await?;
    let seeds = seeds(project).await?;
    let config = NodeConfig {
        name: &entry.node_name(),
        // This is the id of a cloud instance, which a listed host does not have.
        instance: "",
        address: &entry.node_address(),
        cluster,
        cluster_name: &name,
        // At its first start, the node presents the token to one of the existing nodes in `seeds`.
        beginning: JoinMethod::Join { seeds: &seeds, token: &token },
        provider: Table::new(),
    };
    Ok((installed, Some(config.text())))
}

/// Waits until the cluster lists the node that was just installed on the host `entry`. The node
/// need not be ready yet: `scale` waits for that later. `machine` is the SSH connection to that
/// host.
async fn joined(project: &mut Project, entry: &Entry, machine: &Machine) -> Result<(), Failure> {
    let started = Instant::now();
    let mut watch = StatusWatch::default();
    while !watch
        .next(project.cluster_client()?)
        .await
        .map_err(status_failure)?
        .nodes
        .iter()
        .any(|node| ownership::is_at(entry, node))
    {
        // A joining node gets as much time to start as the cluster's first node.
        if started.elapsed() > FIRST_NODE_MAX {
            let failure = Failure::error(format!(
                "the node on host {} did not join the cluster",
                entry.address
            ));
            let log_tail = machine.last_words().await;
            let failure = if log_tail.is_empty() {
                failure
            } else {
                failure.because(format!("the last lines of its log:\n{log_tail}"))
            };
            // The hint mentions `.local` names because these are resolved by mDNS, and not by DNS.
            return Err(failure.hint(format!(
                "check that the host can reach {}; a name must be in DNS or in its /etc/hosts, \
                 and `.local` is in neither",
                seeds(project).await?.join(", ")
            )));
        }
    }
    Ok(())
}

async fn status(project: &mut Project) -> Result<v1::Status, Failure> {
    project.cluster_client()?.status(false).await.map_err(status_failure)
}

fn status_failure(error: CallError) -> Failure {
    error.failure("cannot read the cluster's status")
}

/// The cluster's nodes at the host's address: its present node, and former ones that have not left
/// yet.
async fn nodes_at(project: &mut Project, entry: &Entry) -> Result<Vec<v1::Node>, Failure> {
    Ok(status(project)
        .await?
        .nodes
        .into_iter()
        .filter(|node| ownership::is_at(entry, node))
        .collect())
}

/// Returns whether the node installed on the host belongs to the cluster. If it does, also removes
/// any former nodes at the same address.
///
/// # Errors
/// The cluster does not answer.
async fn is_member(
    project: &mut Project,
    entry: &Entry,
    installed: &ExistingInstall,
) -> Result<bool, Failure> {
    let nodes = status(project).await?.nodes;
    let at_address = nodes.into_iter().filter(|node| ownership::is_at(entry, node));
    let (current, outdated): (Vec<_>, Vec<_>) =
        at_address.partition(|node| installed.node.as_ref() == Some(&node.id));
    if current.is_empty() {
        return Ok(false);
    }
    for node in outdated {
        remove(project, &node).await?;
    }
    Ok(true)
}

/// Returns the addresses of managers that a new node can contact to join the cluster.
async fn seeds(project: &mut Project) -> Result<Vec<String>, Failure> {
    let mut seeds = ManagerList::of(&status(project).await?).addresses;
    seeds.truncate(disco_model::base::limits::SEEDS_MAX);
    Ok(seeds)
}

/// Creates a token for one node. The token lets the node choose any labels. This is safe because
/// the labels come from the machine's disco.toml, which only root can change, and the machine's
/// owner has trusted `disco` with root access.
async fn token(project: &mut Project) -> Result<String, Failure> {
    let what = "cannot create a join token";
    let op = write_request::Op::TokenCreate(v1::TokenCreate {
        role: "manager".into(),
        ttl_ms: TOKEN_TTL_MS,
        uses: 1,
        any_labels: true,
        ..Default::default()
    });
    let reply = project.cluster_client()?.write(op).await.context(what)?;
    match reply.result {
        Some(write_reply::Result::TokenCreated(created)) => Ok(created.token),
        _ => Err(mismatched().failure(what)),
    }
}

/// Removes `node` from the cluster, and waits until it has left. Does not uninstall it from its
/// host.
async fn remove(project: &mut Project, node: &v1::Node) -> Result<(), Failure> {
    let op = write_request::Op::NodeRemove(v1::NodeRemove { node: node.id.clone() });
    let error_title = format!("cannot remove node {}", node.name);
    let lost = node.is(NodeState::Lost).then_some(node);
    let context = project.context.clone();
    // Other users' credentials may list no manager but this node, so they could be locked out.
    // Prepare a warning about them.
    let warning = logins::removal_warning(project.cluster_client()?, &context, node).await;
    project
        .cluster_client()?
        .write(op)
        .await
        .map_err(|e| removal_failure(e, &error_title, lost))?;
    if let Some(warning) = warning {
        project.progress.line(warning);
    }
    project
        .progress
        .line(format!("node {} ({}) is being removed from the cluster", node.name, node.address));
    // Wait until the node has left. The timeout is the same as for starting a cluster's first node.
    let started = Instant::now();
    let mut watch = StatusWatch::default();
    while watch
        .next(project.cluster_client()?)
        .await
        .map_err(status_failure)?
        .nodes
        .iter()
        .any(|n| n.id == node.id && !n.is(NodeState::Left))
    {
        if started.elapsed() > FIRST_NODE_MAX {
            return Err(Failure::negative(format!("node {} is still not removed", node.name))
                .hint("`disco status` says what it waits for"));
        }
    }
    Ok(())
}

/// Removes the host's node from the cluster, and uninstalls it.
async fn remove_host(project: &mut Project, entry: &Entry) -> Result<(), Failure> {
    for node in nodes_at(project, entry).await? {
        remove(project, &node).await?;
    }
    // If `disco` has never begun an installation on this host, there is nothing to uninstall.
    if !entry.touched {
        return Ok(());
    }
    let staying = status(project).await?.nodes;
    // The cluster has already removed the node, so if uninstalling fails, just print the error. A
    // machine that is gone for good must not make every later call of `scale` fail.
    if let Err(failure) = uninstall(project, entry, &staying).await {
        project
            .progress
            .line(format!("{}; files of the node may be left on it", failure.in_one_line()));
    }
    Ok(())
}
