//! Launches a cluster's first machine, and installs a node on it over SSH.
//!
//! The user's setup script, client.js, requests the machine by calling `start_instance()`. A
//! second script, the provider script, calls the cloud's API; a `Cloud` runs its functions. The
//! user's project folder stores the settings and the progress in a `CloudRecord`.

use super::{
    LOOK_AGAIN, cloud,
    cloud::{Cloud, CloudRecord},
    offer::CloudOffer,
    send_launch_settings,
};
use crate::{
    cluster::client::{RESTORE_HINT, TimeLimits},
    folder::context::Context,
    install::{error::SshError, host_key::HostKey, machine::Machine},
    project::{Project, admission, reached_at},
    provider::first_machine::{HostKeyRecord, Login, exchange_host_key, install_node, not_started},
    terminal::{
        message::Failure,
        text::{host_of, plain},
    },
};
use disco_model::{
    base::limits::LAUNCH_PARAMETER_BYTES_MAX,
    machines::instance::{InstanceObservation, InstanceState},
};
use disco_provider::{
    FirstLaunch, ProviderError,
    script::{SETTINGS, section},
    unit::{JoinMethod, NodeConfig},
};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// How long to wait until a machine runs and has an address, and then until it lets the user log
/// in.
const BOOT_MAX: Duration = Duration::from_secs(300);
/// How long to wait for a new machine to appear in the cloud's list of machines.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
const DESTROY_FIRST: &str =
    "run `disco destroy` to delete what is left; then `disco bootstrap` creates a new cluster";

/// `cluster.start_instance()`: sets up what the machines share, launches the first one, and waits
/// until it has an address.
pub async fn start(project: &mut Project, args: &Value) -> Result<InstanceObservation, Failure> {
    // If the cluster already runs, there is nothing to launch. Probe it briefly: retry for 3 s once
    // a node has responded at all, and else for 1 s.
    let time_limits =
        TimeLimits { if_reachable: Duration::from_secs(3), if_unreachable: Duration::from_secs(1) };
    if project.status(time_limits).await?.is_some() {
        return project.first_instance();
    }
    let (cloud, record) = cloud(project)?;
    if project.has_certificate()? {
        // The cluster has issued us a certificate, so it exists, but it does not answer. The user's
        // IP address may have changed, so update the firewall to admit it.
        update_firewall(project)?;
        let first = project.list_instances()?.into_iter().next();
        return first.ok_or_else(|| {
            Failure::negative("all instances of this cluster are gone")
                .hint(format!("{RESTORE_HINT}. To start anew, {DESTROY_FIRST}"))
        });
    }
    let id = match record.first.clone() {
        Some(id) => id,
        None => launch(project, &cloud, record, args)?,
    };
    until_running(project, &id).await
}

/// Launches the first machine, and returns its id. `args` are the arguments of `start_instance()`.
/// If the cluster has no machine yet, first sets up the cloud resources that the machines share.
fn launch(
    project: &mut Project,
    cloud: &Cloud,
    mut record: CloudRecord,
    args: &Value,
) -> Result<String, Failure> {
    // Run the setup even if an earlier bootstrap has run it, because the user may have chosen
    // another type since. Listing the machines also proves early that the script's `list` works.
    if project.list_instances()?.is_empty() {
        // The login will need the user's SSH key pair.
        record.key.as_ref().ok_or_else(no_key)?;
        record = set_up(project, cloud, &record, args, CloudOffer::ask(cloud, args)?)?;
    }
    let user_data = record
        .host_key
        .map(|(private, public)| HostKey { private, public }.user_data())
        .unwrap_or_default();

    // Record the attempt on disk first. If its answer is lost, a machine may exist that the cloud
    // does not list yet. The closure changes the stored record, and not the local `record`.
    CloudRecord::change(&project.context, |record| record.is_launching = true)?;
    // `settled()` returns the folder's cluster, with the provider that manages its machines.
    let provider = &project.settled()?.provider;
    let launched = provider.launch_first(&FirstLaunch { parameters: record.parameters, user_data });
    if matches!(launched, Err(ProviderError::Refused { .. })) {
        // A refusal means that this request launched nothing, but an earlier one may have. So go
        // back to the flag's earlier value, which the local `record` still has.
        CloudRecord::change(&project.context, |stored| stored.is_launching = record.is_launching)?;
    }
    let id = launched
        .map_err(|error| Failure::error("cannot launch the first instance").caused_by(&error))?
        .id;
    CloudRecord::change(&project.context, |record| {
        (record.first, record.is_launching) = (Some(id.clone()), false)
    })?;
    project.progress.line(format!("launched instance {id}"));
    Ok(id)
}

/// Returns the inputs from client.js that determine the type of new machines. They are stored, so
/// that a later bootstrap can detect a change.
pub fn asked(record: &CloudRecord, args: &Value) -> Value {
    json!({ "options": record.given.options, "instance_type": args["instance_type"], "image": args["image"] })
}

/// Updates the settings with which a running cluster launches machines, if client.js now asks for
/// another type, image or provider options. `args` are the arguments of `start_instance()`. Returns
/// whether the settings changed.
pub fn update_launch_settings(project: &Project, args: &Value) -> Result<bool, Failure> {
    let (cloud, record) = cloud(project)?;
    // Compare what client.js requests now with the request that the last setup has stored. Without
    // a stored SSH key pair, the setup cannot be repeated, because it needs the public key.
    let request = Some(asked(&record, args));
    let previous_request = &record.asked;
    let has_key_pair = record.key.is_some();
    if request == *previous_request || !has_key_pair {
        return Ok(false);
    }

    // Ask the cloud for an offer: the settings and price of such machines.
    let offer = match CloudOffer::ask(&cloud, args) {
        // Earlier releases saved no request, so the user may not have changed anything. Then an
        // error, such as a sold-out instance type, should not fail the command.
        Err(failure) if previous_request.is_none() => {
            project.progress.line(format!("warning: {}", failure.in_one_line()));
            return Ok(false);
        }
        offer => offer?,
    };

    // If the cloud offers the settings that are already stored, just record the new request.
    let stored: Value = record
        .parameters
        .get(SETTINGS)
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    if offer
        .settings
        .as_object()
        .is_some_and(|fields| fields.iter().all(|(name, value)| stored[name] == *value))
    {
        return CloudRecord::change(&project.context, |record| record.asked = request)
            .map(|_| false);
    }

    // `parameters` names a `discod` binary for each architecture that the cluster can install.
    if !record.parameters.contains_key(&super::program_parameter(offer.architecture())) {
        let failure = Failure::negative(format!(
            "the cluster cannot launch machines for {}",
            offer.architecture()
        ));
        return Err(failure
            .because(
                "new machines download discod from a manager, which has no binary for that \
                 architecture",
            )
            .hint("choose an instance type with the current machines' CPU architecture"));
    }
    // Prepare the cloud for the new kind of machine, and store the new settings.
    set_up(project, &cloud, &record, args, offer).map(|_| true)
}

/// Prepares the cloud for launching machines like the one in `offer`, and returns the updated
/// record. Calls the provider script's function `set_up`, which creates the resources that the
/// machines share and may return new settings. Then stores the settings, and sets the firewall.
///
/// `args` are the arguments of `start_instance()`.
fn set_up(
    project: &Project,
    cloud: &Cloud,
    record: &CloudRecord,
    args: &Value,
    offer: CloudOffer,
) -> Result<CloudRecord, Failure> {
    // `record.key` is the user's SSH key pair, private key first.
    let (_, public_key) = record.key.as_ref().ok_or_else(no_key)?;
    let price = offer.price();
    offer.check_has_node_binary(&project.context)?;
    offer
        .warnings
        .iter()
        .for_each(|warning| project.progress.line(format!("warning: {}", plain(warning))));

    // The firewall must admit the address ranges that client.js allows. If the user has just
    // removed their own range, it stays open until the bootstrap ends, because `disco` still needs
    // it.
    let allowed_ranges =
        [cloud.allowed_ranges(record)?, project.ranges_to_close_at_end.clone()].concat();
    let arguments = json!({ "settings": offer.settings, "public_key": public_key });
    let settings = cloud
        .call("set_up", vec![arguments], "set up the cloud resources that the machines share")?
        .unwrap_or(offer.settings)
        .to_string();
    if settings.len() > LAUNCH_PARAMETER_BYTES_MAX {
        let rule = format!(
            "they may have {LAUNCH_PARAMETER_BYTES_MAX} bytes as JSON, not {}",
            settings.len()
        );
        return Err(Failure::error(format!(
            "the settings from {} are too large",
            cloud.module.file
        ))
        .because(rule));
    }

    let record = CloudRecord::change(&project.context, |record| {
        record.parameters.insert(SETTINGS.into(), settings);
        record.price = price;
        // Save the current request from client.js, so that a later bootstrap can detect a change.
        record.asked = Some(asked(record, args));
        record.user = offer.user.unwrap_or_else(|| "root".into());
        // The address ranges that may reach the nodes' port.
        record.callers = allowed_ranges;
        // Generate the first machine's SSH host key here, to pass it later in the machine's user
        // data. `pinned` lists the host keys that `disco` accepts, so even the first login is
        // verified.
        if record.pinned.is_empty() {
            let HostKey { private, public } = HostKey::new();
            record.pinned = vec![public.clone()];
            record.host_key = Some((private, public));
        }
    })?;
    cloud.set_firewall(&record)?;
    Ok(record)
}

pub fn no_key() -> Failure {
    Failure::error("the first machine would accept no SSH key")
        .hint("call `cluster.set_key_pair()` before `start_instance()`")
}

/// Sets the firewall to admit the ranges of `allow`, or else this machine's current address, plus
/// the ranges that must stay open until the bootstrap ends.
pub fn update_firewall(project: &mut Project) -> Result<(), Failure> {
    let (cloud, record) = cloud(project)?;
    let callers = [cloud.allowed_ranges(&record)?, project.ranges_to_close_at_end.clone()].concat();
    cloud.set_firewall(&CloudRecord { callers: callers.clone(), ..record })?;
    CloudRecord::change(&project.context, |record| record.callers = callers).map(drop)
}

/// Waits until a machine runs and has an address. Starts it if it is stopped.
pub async fn until_running(
    project: &mut Project,
    id: &str,
) -> Result<InstanceObservation, Failure> {
    let started = Instant::now();
    let mut start_error = None;
    loop {
        match project.list_instances()?.into_iter().find(|instance| instance.id == id) {
            Some(instance)
                if instance.state == InstanceState::Running && !instance.address.is_empty() =>
            {
                return Ok(instance);
            }
            // Ask the provider of the folder's cluster (`settled`) to start the machine. It may
            // refuse while it is still busy with the machine, so keep the error and try again.
            Some(instance) if instance.state == InstanceState::Stopped => {
                start_error = project.settled()?.provider.start(id).err()
            }
            // The machine is not listed. That is normal for a new one, so fail only after a
            // timeout, or if the provider knows that it is gone. The hint is to destroy the cluster
            // and restart.
            None if started.elapsed() > LISTING_TIMEOUT
                || project.settled()?.provider.is_gone(id) =>
            {
                return Err(Failure::negative(format!("the provider does not list instance {id}"))
                    .hint(DESTROY_FIRST));
            }
            _ => {}
        }
        if started.elapsed() > BOOT_MAX {
            let start_error = start_error
                .map_or(format!("timed out after {} s", BOOT_MAX.as_secs()), |error| {
                    error.to_string()
                });
            return Err(Failure::negative(format!(
                "instance {id} does not run, or has no private address"
            ))
            .because(start_error)
            .hint("run `disco bootstrap` again to continue waiting"));
        }
        async_io::Timer::after(LOOK_AGAIN).await;
    }
}

/// `cluster.ssh_install()`: installs a node on the first machine, unless this folder has a
/// certificate. That node creates the cluster.
pub async fn ssh_install(project: &mut Project) -> Result<(), Failure> {
    let installed = if project.client()?.is_none() { install(project).await } else { Ok(()) };
    let closed = close_ssh(project);
    if let (Err(_), Err(close_failure)) = (&installed, &closed) {
        project.progress.line(format!("port 22 is still open: {}", close_failure.in_one_line()));
    }
    installed.and(closed)?;
    send_launch_settings(project, None).await
}

/// Gets a new client certificate for the user over SSH, with port 22 open only meanwhile. This
/// needs the first machine, because no other machine's host key is known.
pub async fn readmit(project: &mut Project) -> Result<(), Failure> {
    let id = CloudRecord::read(&project.context)?.first;
    let Some(first) =
        project.list_instances()?.into_iter().find(|instance| Some(&instance.id) == id.as_ref())
    else {
        return Err(Failure::negative("the first machine is gone, and `disco` cannot log in to the \
                                      others over SSH")
            .hint("copy `disco` to a manager, run `disco --socket /var/lib/disco/control.sock ca issue -` \
                   there as root, and give that line to `disco connect`"));
    };
    // With `has_ssh` set, the next update of the firewall opens port 22.
    let record = CloudRecord::change(&project.context, |record| record.has_ssh = true)?;
    let public_address = reached_at(first.clone());
    let admitted = async {
        update_firewall(project)?;
        let machine = log_in(project, record, host_of(&public_address)).await?;
        admission::through(project, &machine, &first.id, Some(&public_address), &first.address)
            .await
    }
    .await;
    admitted.and(close_ssh(project))
}

/// Closes port 22 in the firewall, if the folder's record says that it may be open.
pub fn close_ssh(project: &mut Project) -> Result<(), Failure> {
    let (cloud, record) = cloud(project)?;
    if record.has_ssh {
        cloud.set_firewall(&CloudRecord { has_ssh: false, ..record })?;
    }
    CloudRecord::change(&project.context, |record| record.has_ssh = false).map(drop)
}

/// Creates the cluster by installing a node on the first machine, and saves the user's client
/// certificate from it. Opens port 22, which the caller must close again.
async fn install(project: &mut Project) -> Result<(), Failure> {
    let id = CloudRecord::read(&project.context)?.first.ok_or_else(not_started)?;
    let first = until_running(project, &id).await?;
    // Open port 22, and log in at the machine's public address, or its private one if it has no
    // other.
    let record = CloudRecord::change(&project.context, |record| record.has_ssh = true)?;
    update_firewall(project)?;
    let public_address = reached_at(first.clone());
    let machine = log_in(project, record, host_of(&public_address)).await?;

    // Configure the node to create the cluster, under the name chosen earlier in the bootstrap.
    let cluster = project.settled()?.cluster.clone();
    let config = NodeConfig {
        name: "n1",
        instance: &id,
        address: &first.address,
        // Each machine is tagged with its launch request (`operation`), which has the cluster's id.
        cluster: first
            .operation
            .map(|operation| operation.cluster)
            .expect("the provider lists only machines with an operation"),
        cluster_name: &cluster.name,
        // This node founds the cluster, instead of joining one.
        beginning: JoinMethod::Originate,
        // The configuration file's section that selects the `script` provider.
        provider: section(),
    };
    // The directories on the user's computer in which `discod` binaries are looked for.
    let search_paths = project.context.places();
    install_node(&project.context, &machine, config.text()).await?;
    project.progress.line(format!("{id} ({}): discod is installed", machine.arch));

    // All machines have one architecture. Record the digest of the binary that was just installed,
    // by which later machines fetch it.
    let arch = machine.arch.to_string();
    let program = search_paths.find(&machine.arch)?;
    CloudRecord::change(&project.context, |record| {
        drop(record.parameters.insert(super::program_parameter(&arch), program.sha256))
    })?;
    // Get an administrator's certificate from the node, over SSH.
    admission::through(project, &machine, &id, Some(&public_address), &first.address).await
}

/// Logs in to the first machine over SSH, and replaces its initial host key if it still has that.
///
/// The initial key (`record.host_key`) came in the machine's user data, which every program there
/// can read. `record.pinned` lists the host keys that the login accepts.
async fn log_in(project: &Project, record: CloudRecord, host: &str) -> Result<Machine, Failure> {
    let has_initial_key = record.host_key.is_some();
    let login = Login {
        host: host.to_owned(),
        user: record.user,
        key_file: record.key.map(|(private, _)| private),
        pinned: record.pinned,
        has_initial_key,
    };
    let report_retry = |error: &SshError| {
        project.progress.line(format!("{error}; trying again, because it may still be booting"))
    };
    let machine = login.connect(BOOT_MAX, report_retry, |failure, _cause| failure).await?;

    if has_initial_key {
        exchange_host_key::<CloudRecord>(&project.context, &machine).await?;
    }
    Ok(machine)
}

impl HostKeyRecord for CloudRecord {
    fn update(context: &Context, change: impl FnOnce(&mut Self)) -> Result<(), Failure> {
        CloudRecord::change(context, change).map(drop)
    }

    fn pinned_keys(&mut self) -> &mut Vec<String> {
        &mut self.pinned
    }

    fn forget_initial_key(&mut self) {
        self.host_key = None;
    }
}
