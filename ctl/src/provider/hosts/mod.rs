//! The `hosts` provider: `disco` itself installs nodes over SSH on existing machines, which the
//! user lists in the setup script client.js.
//!
//! The first listed host creates the cluster. After that, each further host that the cluster
//! needs gets a token and joins. Each run checks what is installed on the hosts. As a result, an
//! interrupted bootstrap resumes where it stopped, and a host that lost its disk gets a new node.

mod address_change;
mod examine;
mod existing_nodes;
mod host;
mod labels;
mod reach;
mod scale;

use crate::{
    cluster::client::{RESTORE_HINT, TimeLimits},
    folder::{
        context::{ClusterFile, Context},
        programs::Program,
    },
    install::ssh_config::HostConfig,
    project::{
        Project, ProviderBackend,
        intent::{Finding, PlannedSteps},
        options::Options,
    },
    provider::{
        inventory::{Entry, HostsOptions, Inventory, check_login},
        ownership,
    },
    terminal::message::Failure,
};
use disco_model::base::ids::ClusterId;
use disco_os::digest::Digest;
use disco_provider::{
    HostsProvider, Provider,
    unit::{JoinMethod, NodeConfig, Table},
};
use host::{admit, cluster_of, connect, connect_to, install, look, uninstall, visit};
use proto::{Spawner, v1};
use serde_json::{Value, json};
use std::time::Duration;

/// How long to wait for a leader after restarting the nodes. This is shorter than the limit for a
/// newly installed node.
const COME_BACK_MAX: Duration = Duration::from_secs(20);

/// Existing machines that client.js lists.
pub struct Hosts;

#[tonic::async_trait(?Send)]
impl ProviderBackend for Hosts {
    fn machines(
        &self,
        context: &Context,
        _id: ClusterId,
        _cluster: &ClusterFile,
    ) -> Result<Box<dyn Provider>, Failure> {
        Ok(Box::new(HostsProvider::new(Inventory::read(context)?.provider_hosts())))
    }

    fn take_options(&self, context: &Context, options: &Options) -> Result<(), Failure> {
        let before = Inventory::read(context)?;
        let inventory = update_inventory(before.clone(), options)?;
        if inventory != before { inventory.write(context) } else { Ok(()) }
    }

    /// Stores the hosts that client.js lists. For a drill (a trial restore), first checks that none
    /// of them belongs to the cluster that made the backup.
    async fn pick_up(&self, project: &mut Project, options: &Options) -> Result<(), Failure> {
        if project.drill.is_some()
            && let Some(backup) = &project.backup
        {
            let listed = update_inventory(Inventory::default(), options)?.listed();
            ownership::check_are_spare(&listed, &backup.state)?;
        }
        project.take_options(options)
    }

    async fn set_key_pair(
        &self,
        project: &mut Project,
        private: &str,
        _public: &str,
    ) -> Result<(), Failure> {
        set_key_pair(project, private)
    }

    async fn start_instance(&self, project: &mut Project, _args: &Value) -> Result<Value, Failure> {
        start_instance(project).await
    }

    async fn ssh_install(&self, project: &mut Project) -> Result<(), Failure> {
        ssh_install(project).await
    }

    fn attach_ip(&self, project: &mut Project) -> Result<String, Failure> {
        first_address(project)
    }

    fn servers(
        &self,
        context: &Context,
        options: &Options,
        intent: &PlannedSteps,
    ) -> Result<Vec<crate::install::target::SshTarget>, Failure> {
        let inventory = examine::inventory(context, options, intent)?;
        inventory.listed().iter().map(|entry| inventory.target(entry)).collect()
    }

    async fn examine_machines(
        &self,
        context: &Context,
        spawner: &Spawner,
        options: &Options,
        intent: &PlannedSteps,
    ) -> Vec<Finding> {
        examine::check_hosts(context, spawner, options, intent).await
    }

    /// Returns the nodes that scaling to `node_count` would remove: those on the surplus hosts at
    /// the end of the list, and those on hosts that are no longer listed.
    fn endangered<'a>(
        &self,
        context: &Context,
        status: &'a v1::Status,
        node_count: u32,
    ) -> Result<Vec<&'a v1::Node>, Failure> {
        let inventory = Inventory::read(context)?;
        // `touched` means that `disco` may have installed a node on the host.
        let unlisted =
            inventory.hosts.iter().filter(|entry| !entry.listed && entry.touched).cloned();
        let surplus: Vec<_> =
            inventory.listed().into_iter().skip(node_count as usize).chain(unlisted).collect();
        Ok(status
            .nodes
            .iter()
            .filter(|node| surplus.iter().any(|entry| super::ownership::is_at(entry, node)))
            .collect())
    }

    fn scales_from_here(&self) -> bool {
        true
    }

    async fn scale(
        &self,
        project: &mut Project,
        options: Option<&Options>,
        nodes: u32,
    ) -> Result<v1::WriteReply, Failure> {
        scale::scale(project, options, nodes).await
    }

    async fn readmit(&self, project: &mut Project) -> Result<(), Failure> {
        existing_nodes::readmit_to_own(project).await
    }

    async fn revive(&self, project: &mut Project) -> Result<(), Failure> {
        revive(project).await
    }

    async fn destroy(&self, project: &mut Project) -> Result<Vec<String>, Failure> {
        destroy(project).await
    }

    fn ends(&self, context: &Context, node: &v1::Node) -> Result<bool, Failure> {
        Ok(Inventory::read(context)?
            .hosts
            .iter()
            .any(|entry| entry.touched && ownership::is_at(entry, node)))
    }

    /// Logs in to the node's host, and switches its runner (the root process that runs the tasks)
    /// to the binary with this `digest`. If the host lacks that binary, `program` is uploaded.
    ///
    /// Always returns `None` on success. Only providers that cannot log in return instructions for
    /// the user.
    async fn renew_runner(
        &self,
        context: &Context,
        node: &v1::Node,
        digest: &Digest,
        program: Option<&Program>,
    ) -> Result<Option<String>, Failure> {
        let inventory = Inventory::read(context)?;
        let Some(entry) = inventory.hosts.iter().find(|entry| ownership::is_at(entry, node)) else {
            return Err(Failure::negative(format!("cannot log in to node {}", node.name))
                .because("client.js does not list its machine"));
        };
        let machine = connect_to(entry, inventory.target(entry)?).await?;
        machine.renew_runner(digest, program).await.map(|()| None)
    }
}

/// Returns `inventory` updated to the hosts that client.js lists, with their aliases resolved
/// through the user's SSH configuration. Fails if a host is listed twice, or its login user is not
/// allowed.
fn update_inventory(mut inventory: Inventory, options: &Options) -> Result<Inventory, Failure> {
    let mut listed = options
        .of_provider::<HostsOptions>()
        .map_or(Vec::new(), |hosts_options| hosts_options.hosts);
    for host in &mut listed {
        if let Some(user) = &host.user {
            check_login(&host.address, user)?;
        }
        let config = HostConfig::of(&host.address, host.user.as_deref(), host.port)?;
        host.host_name = Some(config.host).filter(|name| *name != host.address);
    }
    inventory.update_hosts(&listed);
    ownership::check_addresses(&inventory.listed())?;
    Ok(inventory)
}

/// `cluster.set_key_pair({ private, public })`: the key with which `disco` logs in to the hosts.
fn set_key_pair(project: &mut Project, private: &str) -> Result<(), Failure> {
    let mut inventory = Inventory::read(&project.context)?;
    inventory.key = Some(project.context.private_key(private)?);
    inventory.write(&project.context)
}

/// `cluster.start_instance()`: the hosts are already running, so this function just connects to the
/// first host, in order to detect a wrong address or key early.
async fn start_instance(project: &mut Project) -> Result<Value, Failure> {
    let first = first_of(&Inventory::read(&project.context)?)?;
    if project.client()?.is_none() {
        if let Err(failure) = connect(project, &first).await {
            return Err(existing_nodes::after_failed_login(project, &first, failure).await);
        }
        project.progress.step(format!("logged in to host {}", first.address));
    }
    Ok(
        json!({ "id": first.id(), "address": first.address, "private_address": first.address, "state": "running" }),
    )
}

fn first_address(project: &Project) -> Result<String, Failure> {
    first_of(&Inventory::read(&project.context)?).map(|entry| entry.address)
}

fn first_of(inventory: &Inventory) -> Result<Entry, Failure> {
    inventory.listed().into_iter().next().ok_or_else(|| Failure::error("client.js lists no hosts"))
}

/// Implements `cluster.ssh_install()`: installs a node on the first host, which creates the
/// cluster. Does nothing if this folder has a client certificate, which shows that the cluster
/// exists.
async fn ssh_install(project: &mut Project) -> Result<(), Failure> {
    if project.client()?.is_some() {
        return Ok(());
    }
    project.begin("ssh_install")?;
    let outcome = install_first(project).await;
    project.end("ssh_install", outcome, |()| String::new())
}

/// Creates the cluster by installing a node on the first listed host. Then saves a client
/// certificate from that node in the user's project folder, with which later commands authenticate.
async fn install_first(project: &mut Project) -> Result<(), Failure> {
    let first = first_of(&Inventory::read(&project.context)?)?;
    // The hosts may already run a cluster, whose certificate the user has lost. In that case,
    // `readmit` gets a new one from it, and there is nothing to install.
    if existing_nodes::readmit(project).await? {
        return Ok(());
    }
    let (cluster, name) = cluster_of(project)?;
    let machine = connect(project, &first).await?;
    // Find out what is installed. Refuse a host that belongs to another cluster, or on which
    // somebody else has created the node's Unix account.
    let installed = look(&machine).await?;
    ownership::check_owner(&first, &installed, cluster)?;
    ownership::check_user(&first, &installed)?;
    let config = NodeConfig {
        name: &first.node_name(),
        // The host is not a cloud instance, so it has no instance id.
        instance: "",
        address: &first.node_address(),
        cluster,
        cluster_name: &name,
        beginning: JoinMethod::Originate,
        provider: Table::new(),
    };
    // Keep the configuration if an interrupted run has already written it.
    let config = installed.cluster.is_none().then(|| config.text());
    install(project, &first, &machine, &installed, config).await?;
    // Warn of the host's shortcomings, and then get the certificate.
    examine::warn(project, &first, &machine).await;
    admit(project, &first, &machine).await
}

/// If the cluster does not answer, starts the node on every host that has one, and waits for a
/// leader. A node whose host is now listed under another address gets that address.
async fn revive(project: &mut Project) -> Result<(), Failure> {
    let time_limits =
        TimeLimits { if_reachable: Duration::from_secs(4), if_unreachable: Duration::from_secs(1) };
    if project.client()?.is_none() || project.status(time_limits).await?.is_some() {
        return Ok(());
    }

    let (cluster, _) = cluster_of(project)?;
    let mut has_node = false;
    let mut failures = Vec::new();
    let inventory = Inventory::read(&project.context)?;
    let listed: Vec<String> = inventory.listed().iter().map(Entry::node_address).collect();
    for entry in &inventory.hosts {
        let started = async {
            // Skip this entry if an earlier iteration has removed it, after finding its node at
            // another address.
            if !Inventory::read(&project.context)?
                .hosts
                .iter()
                .any(|host| host.address == entry.address)
            {
                return Ok(());
            }
            let visit = visit(entry.clone(), inventory.target(entry)?).await?;
            // Skip hosts that have no node of this folder's cluster. A host that has lost its
            // node's identity can only join as a new node, which is impossible while the cluster
            // does not answer.
            if visit.found.cluster.is_none()
                || !entry.touched && visit.found.cluster != Some(cluster.to_string())
            {
                return Ok(());
            }
            ownership::check_owner(entry, &visit.found, cluster)?;
            has_node = true;
            match address_change::unlisted_address(&listed, &visit) {
                Some(address) => address_change::follow(project, &visit, &address, &listed).await,
                None => install(project, entry, &visit.machine, &visit.found, None).await,
            }
        };
        if let Err(failure) = started.await {
            project.progress.line(failure.in_one_line());
            failures.push(failure);
        }
    }

    if !has_node && failures.is_empty() {
        return Err(existing_nodes::all_are_lost());
    }
    project.open_provider()?;
    project.forget_client();
    if project.status(TimeLimits::both(COME_BACK_MAX)).await?.is_some() {
        project.progress.step("the cluster answers");
        return Ok(());
    }

    let failure = Failure::negative("the cluster does not answer")
        .because(format!("no leader within {} s", COME_BACK_MAX.as_secs()));
    let failure =
        failures.into_iter().fold(failure, |combined, next| combined.because(next.in_one_line()));
    Err(failure.hint(project.silence_hint(format!(
        "if most managers are lost permanently, use `disco recover`; {RESTORE_HINT}"
    ))))
}

/// Uninstalls the node from every host that may have one. If that fails on a host, continues with
/// the others.
///
/// Returns a message for each node that stays installed because it belongs to another cluster, or
/// one message if this folder has installed nothing.
async fn destroy(project: &mut Project) -> Result<Vec<String>, Failure> {
    // `touched` means that `disco` may have installed a node on the host.
    let touched: Vec<Entry> = Inventory::read(&project.context)?
        .hosts
        .into_iter()
        .filter(|entry| entry.touched)
        .collect();
    if touched.is_empty() {
        return Ok(vec!["this folder has not installed a node on any host".into()]);
    }
    let mut leftovers = Vec::new();
    let mut failures = Vec::new();
    for entry in touched {
        // The empty list says that no node stays in the cluster.
        match uninstall(project, &entry, &[]).await {
            Ok(message) => leftovers.extend(message),
            Err(failure) => {
                project.progress.line(failure.in_one_line());
                failures.push((entry, failure));
            }
        }
    }
    if failures.is_empty() {
        return Ok(leftovers);
    }
    let addresses: Vec<&str> = failures.iter().map(|(entry, _)| entry.address.as_str()).collect();
    let failure = Failure::negative(format!("nodes may be left on {}", addresses.join(", ")));
    let failure =
        failures.iter().fold(failure, |combined, (_, next)| combined.because(next.in_one_line()));
    Err(failure.hint(format!(
        "run `disco destroy` again; if a machine does not exist any more, remove it from {}",
        project.context.file("hosts.json").display()
    )))
}
