//! The steps on one host that the user has listed: connect over SSH, look at what is installed,
//! install a node, uninstall it.
//!
//! The project folder keeps an `Inventory` with an `Entry` for each host. An entry has a number
//! (`ordinal`), and says whether the user still lists the host (`listed`) and whether `disco` may
//! have installed something there (`touched`).

use crate::{
    install::{
        machine::{ExistingInstall, InstallResult, Machine},
        target::SshTarget,
    },
    project::{Project, admission},
    provider::{
        inventory::{Entry, Inventory},
        ownership,
    },
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::base::ids::ClusterId;
use proto::v1;
use std::time::Duration;

pub fn cluster_of(project: &mut Project) -> Result<(ClusterId, String), Failure> {
    let site = project.settled()?;
    let id = site.cluster.cluster_id().expect("the id was validated when the journal was read");
    Ok((id, site.cluster.name.clone()))
}

pub async fn connect(project: &Project, entry: &Entry) -> Result<Machine, Failure> {
    connect_to(entry, Inventory::read(&project.context)?.target(entry)?).await
}

pub async fn connect_to(entry: &Entry, target: SshTarget) -> Result<Machine, Failure> {
    Machine::connect(target, Duration::ZERO)
        .await
        .with_context(|| format!("cannot log in to host {}", entry.address))
}

pub async fn look(machine: &Machine) -> Result<ExistingInstall, Failure> {
    machine.look().await.context("cannot find out what is installed")
}

/// Installs or repairs the node on a host, after recording the host so that `disco destroy` finds
/// it. `existing` is what the host already has. `config` is a new disco.toml, or `None` to keep the
/// present one.
pub async fn install(
    project: &Project,
    entry: &Entry,
    machine: &Machine,
    existing: &ExistingInstall,
    config: Option<String>,
) -> Result<(), Failure> {
    mark_as_possibly_installed(project, entry)?;
    let installed = machine.install(&project.context, existing, config).await?;
    print_result(project, entry, machine, installed);
    Ok(())
}

/// Obtains a certificate for this folder from the node on this host.
pub async fn admit(project: &mut Project, entry: &Entry, machine: &Machine) -> Result<(), Failure> {
    admission::through(
        project,
        machine,
        &format!("host {}", entry.address),
        None,
        &entry.node_address(),
    )
    .await
}

/// Marks the host as one on which `disco` might have installed something. Call this before an
/// installation, so that `disco destroy` finds the host.
pub fn mark_as_possibly_installed(project: &Project, entry: &Entry) -> Result<(), Failure> {
    let mut inventory = Inventory::read(&project.context)?;
    inventory
        .hosts
        .iter_mut()
        .filter(|host| host.ordinal == entry.ordinal)
        .for_each(|host| host.touched = true);
    inventory.write(&project.context)
}

pub fn print_result(project: &Project, entry: &Entry, machine: &Machine, installed: InstallResult) {
    let program = match installed.sent {
        None => "discod was installed already".to_owned(),
        Some((path, bytes)) => format!("{} sent ({:.1} MB)", path.display(), bytes as f64 / 1e6),
    };
    let what = if installed.configured { "installed" } else { "started" };
    project.progress.line(format!("host {} ({}): {program}, {what}", entry.address, machine.arch));
}

/// A host to which `disco` is connected, and what is installed there.
pub struct ConnectedHost {
    pub entry: Entry,
    pub machine: Machine,
    pub found: ExistingInstall,
}

/// Logs in to a host over SSH, and finds out what is installed there.
pub async fn visit(entry: Entry, target: SshTarget) -> Result<ConnectedHost, Failure> {
    let machine = connect_to(&entry, target).await?;
    let found = look(&machine).await?;
    Ok(ConnectedHost { entry, machine, found })
}

/// Uninstalls the node from a host, and updates the inventory. `staying` lists the nodes that
/// remain in the cluster.
///
/// If the host's node belongs to another cluster, leaves it running and returns a message about it.
pub async fn uninstall(
    project: &mut Project,
    entry: &Entry,
    staying: &[v1::Node],
) -> Result<Option<String>, Failure> {
    let machine = connect(project, entry).await?;
    let installed = look(&machine).await?;
    let (cluster, _) = cluster_of(project)?;
    let mut message = None;
    // One machine may be known under two addresses. Leave its node alone if that remains in the
    // cluster under the other address.
    if let Some(node) = ownership::known_elsewhere(staying, entry, &installed) {
        project.progress.line(format!(
            "not uninstalling from host {}: it is still node {}, at {}",
            entry.address, node.name, node.address
        ));
    } else if let Err(failure) = ownership::check_owner(entry, &installed, cluster) {
        message = Some(format!("{}, which keeps running", failure.what()));
    } else {
        machine
            .uninstall()
            .await
            .with_context(|| format!("cannot uninstall from host {}", entry.address))?;
        project.progress.line(format!("uninstalled the node from host {}", entry.address));
    }
    // In every case, this entry has nothing left to uninstall. Forget it unless it is still listed.
    let mut inventory = Inventory::read(&project.context)?;
    inventory
        .hosts
        .iter_mut()
        .filter(|host| host.ordinal == entry.ordinal)
        .for_each(|host| host.touched = false);
    inventory.hosts.retain(|host| host.listed || host.touched);
    inventory.write(&project.context).map(|()| message)
}
