//! Providers supply a cluster's machines: this computer, SSH hosts, AWS or another cloud. Each has
//! a `ProviderBackend`, through which `disco` creates and changes the cluster's infrastructure.
//!
//! The provider is chosen in the setup script client.js. Only a project folder with that script,
//! "the cluster's folder", can change the infrastructure.

pub mod aws;
mod first_machine;
pub mod host_changes;
mod hosts;
pub mod inventory;
pub mod local;
mod ownership;
mod revive;
mod script;

use crate::{
    folder::context::{ClusterFile, Context},
    install::target::SshTarget,
    project::{ProviderBackend, disks, ports},
    terminal::{message::Failure, out::Out, prompt::ask, text::plain},
};
use disco_model::base::ids::ClusterId;
use disco_model::cluster::node::{DEVICE_PORT, PORT};
use disco_model::network::open_port::RuleCount;
use disco_model::projects::plan_line::PlannedChange;
use disco_provider::Provider;
use proto::v1;

/// The `ProviderBackend` for the kind of provider that `cluster.json` or client.js names. An empty
/// kind counts as `local`. The kind is empty in a folder that got its certificate through a
/// control.sock, because such a folder does not know the provider.
///
/// # Errors
/// This `disco` does not know the provider: a newer version of `disco` has written the folder.
pub fn site_of(kind: &str) -> Result<&'static dyn ProviderBackend, Failure> {
    match kind {
        "" | "local" => Ok(&local::Local),
        "aws" => Ok(&aws::Aws),
        "hosts" => Ok(&hosts::Hosts),
        "script" => Ok(&script::Script),
        other => Err(Failure::error(format!(
            "this version of disco does not know the provider `{}`",
            plain(other)
        ))
        .hint("use the version of disco that made this folder, or a newer one")),
    }
}

/// The provider of a folder's cluster, for commands that only look at machines.
///
/// # Errors
/// The provider is unknown, its file in `.disco/` is missing or damaged, or its settings are
/// invalid.
pub fn machines_of(
    context: &Context,
    id: ClusterId,
    cluster: &ClusterFile,
) -> Result<Box<dyn Provider>, Failure> {
    site_of(&cluster.provider)?.machines(context, id, cluster)
}

/// Returns one line for each change that was made to the cluster's provider resources outside of
/// Disco (drift). If the provider does not answer, this function only prints a warning, because the
/// cluster's own plan does not depend on the provider's answer.
pub fn drift_or_warning(context: &Context, out: Out) -> Vec<String> {
    backend_of_folder(context)
        .and_then(|site| site.drift(context))
        .unwrap_or_else(|failure| warned(out, &failure))
}

/// What `disco bootstrap` says after it has changed the kind of machines.
pub const HOW_TO_REPLACE_MACHINES: &str = "`disco instance replace` replaces the existing machines";

/// Repairs the cluster's provider resources that were changed outside of Disco, and prints each
/// repair. A failure is only a warning, because the services can run even without the repair.
pub fn repair_or_warning(context: &Context, out: Out, status: &v1::Status) {
    let repaired = backend_of_folder(context).and_then(|site| site.repair(context, status));
    repaired
        .unwrap_or_else(|failure| warned(out, &failure))
        .iter()
        .for_each(|line| out.say(format!("repaired: {line}")));
}

/// Returns the changes that [`change_ports`] would make. `ports` is the cluster's list of open
/// ports. A failure is only a warning.
pub fn port_changes_or_warning(
    context: &Context,
    out: Out,
    ports: Option<&v1::OpenPorts>,
) -> Vec<v1::PlannedChange> {
    backend_of_folder(context)
        .and_then(|site| site.port_changes(context, ports))
        .unwrap_or_else(|failure| warned(out, &failure))
}

/// Returns the refusal of a plan whose `ports` need more rules than the provider's firewall has room
/// for. If the provider does not answer, the plan goes ahead, and [`change_ports`] reports that.
pub fn firewall_overflow(context: &Context, ports: Option<&v1::OpenPorts>) -> Option<Failure> {
    let count = backend_of_folder(context).and_then(|site| site.rule_count(context, ports));
    let RuleCount { needed, room } = count.ok()??;
    (needed > room).then(|| {
        Failure::negative(format!(
            "the public ports need {needed} rules in the provider's firewall, which has room for {room}"
        ))
        .hint("publish fewer ports, or consecutive ones, or delete rules that you have added there")
    })
}

/// Returns whether the cluster with this `status` runs in a cloud, whose firewall only another
/// folder can change.
pub fn has_firewall_of_another_folder(context: &Context, status: &v1::Status) -> bool {
    let of_clouds = [disco_provider::aws::parameter::GROUP, disco_provider::script::FIREWALL];
    of_clouds.iter().any(|parameter| status.launch.contains_key(*parameter))
        && matches!(context.own_cluster(), Ok(None))
}

/// Asks whether to open the nodes' port to all addresses in a cloud's firewall, and does so. Devices
/// call from addresses that change. A no is only a warning, because they may come through a VPN.
pub async fn open_to_devices(
    context: &Context,
    out: Out,
    yes: bool,
    status: &v1::Status,
) -> Result<(), Failure> {
    let is_closed = |backend: &dyn ProviderBackend| backend.is_closed_to_devices(context);
    if let Some(backend) = consent_to_open(context, out, yes, status, PORT, is_closed).await? {
        backend.open_to_devices(context)?;
        out.say(format!("port {PORT}/tcp is now open to everybody"));
    }
    Ok(())
}

/// Like [`open_to_devices`], for port 443. The cluster lists that port among its public ones while
/// devices need it, so later applies keep it open, and close it afterwards.
pub async fn open_device_port(
    context: &Context,
    out: Out,
    yes: bool,
    status: &v1::Status,
) -> Result<(), Failure> {
    let port = v1::OpenPort { port: DEVICE_PORT.into(), udp: false };
    let mut others = status.open_ports.clone().unwrap_or_default();
    others.ports.retain(|other| *other != port);
    let mut desired = others.clone();
    desired.ports.push(port);

    let is_closed = |backend: &dyn ProviderBackend| {
        if backend.port_changes(context, Some(&desired))?.is_empty() {
            return Ok(false);
        }
        // The question is about this port alone, so the answer must not change any other.
        if !backend.port_changes(context, Some(&others))?.is_empty() {
            return Err(Failure::negative("other ports must change too, so run `disco apply`"));
        }
        Ok(true)
    };
    if consent_to_open(context, out, yes, status, DEVICE_PORT, is_closed).await?.is_some() {
        change_ports(context, out, Some(&desired))?;
    }
    Ok(())
}

/// Returns the provider whose firewall must open `port` for devices, if it `is_closed` and the user
/// agrees. Warns if the port may stay closed.
async fn consent_to_open(
    context: &Context,
    out: Out,
    yes: bool,
    status: &v1::Status,
    port: u16,
    is_closed: impl FnOnce(&dyn ProviderBackend) -> Result<bool, Failure>,
) -> Result<Option<&'static dyn ProviderBackend>, Failure> {
    let unreached =
        format!("devices cannot join unless the cloud's firewall lets them reach port {port}");
    // With `--socket`, the command may be talking to another cluster than the folder's.
    if has_firewall_of_another_folder(context, status) || context.socket.is_some() {
        if !status.public_node_addresses.is_empty() {
            out.say(format!(
                "warning: {unreached}; this command opens it only in the folder that has client.js"
            ));
        }
        return Ok(None);
    }
    let backend = backend_of_folder(context)?;
    match is_closed(backend) {
        Ok(true) => {}
        Ok(false) => return Ok(None),
        Err(failure) => {
            out.say(format!("warning: {unreached}, and {}", failure.in_one_line()));
            return Ok(None);
        }
    }
    let question = format!(
        "Open port {port} to the internet, so that devices can reach the cluster? Callers need a \
         token or a certificate."
    );
    if ask(out, yes, &question).await? {
        return Ok(Some(backend));
    }
    out.say(format!("warning: {unreached}; to open it, create a token with --yes"));
    Ok(None)
}

/// Opens the ports of public services to all addresses in the provider's firewall, closes those
/// that no service needs any more, and prints the changes.
pub fn change_ports(
    context: &Context,
    out: Out,
    ports: Option<&v1::OpenPorts>,
) -> Result<(), Failure> {
    ports::change(backend_of_folder(context), context, ports, |line| out.say(line))
}

/// Returns the line of a plan that says how an apply would change the size limit for cloud disks
/// that hold volumes. Changes nothing.
///
/// The nodes create these disks themselves, and their cloud permissions limit the size. An apply
/// sets that limit to the largest `required` disk. A failure is only a warning.
pub fn disk_change_or_warning(
    context: &Context,
    out: Out,
    required: Option<v1::WantedDisks>,
) -> Option<v1::PlannedChange> {
    let required = required?;
    // Warn if the limit must rise, but this folder only connects to a cluster that another folder
    // has created. Only that other folder can raise it.
    if required.grows && matches!(context.own_cluster(), Ok(None)) {
        out.say(format!(
            "warning: this folder cannot let the nodes create disks of {} GiB; the new disks wait \
             until you also run `disco apply` in the cluster's folder, which has client.js",
            required.largest_gib
        ));
    }
    // With `Mode::Plan`, `permit_disks` only reports what it would change.
    let change = backend_of_folder(context)
        .and_then(|backend| backend.permit_disks(context, required, disks::Mode::Plan));
    change.unwrap_or_else(|failure| {
        out.say(format!("warning: {}", failure.in_one_line()));
        None
    })
}

/// Sets the nodes' cloud permissions so that they can create and move the disks that the volumes
/// need (`wanted`), but no larger ones. Prints the change.
pub fn permit_disks(context: &Context, out: Out, wanted: v1::WantedDisks) {
    disks::permit(backend_of_folder(context), context, wanted, |line| out.say(line));
}

/// Returns the line of a plan that says what the cluster costs once autoscaling has reached its
/// maximum of `nodes`. The price is absent if this folder's provider cannot tell.
pub fn highest_price(context: &Context, nodes: u32) -> PlannedChange {
    let has_provider =
        matches!(context.own_cluster(), Ok(Some(cluster)) if !cluster.provider.is_empty());
    let price = if has_provider && let Ok(site) = backend_of_folder(context) {
        site.price(context, nodes)
    } else {
        None
    };
    PlannedChange::HighestPrice { nodes, price }
}

/// Creates the S3 bucket for backups, if the `changes` of a deploy add one.
///
/// # Errors
/// AWS refuses, or this is not the cluster's folder.
pub fn make_bucket<'a>(
    context: &Context,
    out: Out,
    changes: impl Iterator<Item = &'a PlannedChange>,
) -> Result<(), Failure> {
    for change in changes {
        let PlannedChange::BucketAdded { bucket } = change else { continue };
        // The backend returns messages for the user, or `None` if it cannot create buckets.
        let lines = backend_of_folder(context)?.make_bucket(context, bucket)?.ok_or_else(|| {
            Failure::negative(format!("this folder cannot make bucket {}", plain(bucket)))
                .hint("run `disco apply` once in the cluster's folder, which has client.js")
        })?;
        lines.iter().for_each(|line| out.say(line));
    }
    Ok(())
}

/// The provider of the cluster that was created from this folder. If there is no such cluster,
/// returns `local`, which has nothing to change.
pub fn backend_of_folder(context: &Context) -> Result<&'static dyn ProviderBackend, Failure> {
    let cluster = context.own_cluster()?;
    site_of(cluster.as_ref().map_or("", |cluster| &cluster.provider))
}

/// How to log in to the machine of a node, if this folder lists it among its hosts.
pub fn login_of(context: &Context, node: &v1::Node) -> Result<Option<SshTarget>, Failure> {
    let inventory = inventory::Inventory::read(context)?;
    let entry = inventory.hosts.iter().find(|entry| ownership::is_at(entry, node));
    entry.map(|entry| inventory.target(entry)).transpose()
}

fn warned<T>(out: Out, failure: &Failure) -> Vec<T> {
    out.say(format!("warning: {}", failure.in_one_line()));
    Vec::new()
}
