//! Installs a node on a new cluster's first EC2 instance, over SSH. Port 22 is closed again
//! afterwards.
//!
//! `disco` runs in the user's project folder. That folder stores the AWS settings (`AwsRecord`),
//! and the client certificate with which later commands authenticate to the cluster.

use super::{AwsRecord, failed, host, provider};
use crate::{
    folder::{context::Context, setup},
    install::{error::SshError, machine::Machine},
    project::{Project, admission},
    provider::first_machine::{HostKeyRecord, Login, exchange_host_key, install_node, not_started},
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::machines::instance::{InstanceObservation, parameter as shared};
use disco_provider::{
    AwsProvider,
    aws::{parameter, section},
    unit::{JoinMethod, NodeConfig},
};
use proto::v1::{self, write_request};
use std::time::Duration;

/// How long to wait until a running machine lets the user log in.
const BOOT_MAX: Duration = Duration::from_secs(240);
/// The step's name in the journal.
const STEP: &str = "ssh_install";
pub const ARCHITECTURES: [(&str, &str); 2] =
    [("aarch64", parameter::PROGRAM_SHA256_ARM64), ("x86_64", parameter::PROGRAM_SHA256_X86_64)];

/// `cluster.ssh_install()`: installs a node on the first machine. That node creates the cluster.
/// Installs nothing if this folder has a certificate.
pub async fn ssh_install(project: &mut Project) -> Result<(), Failure> {
    let record = AwsRecord::read(&project.context)?;
    let Some(group) = record.parameters.get(parameter::GROUP).cloned() else {
        return Err(not_started());
    };
    project.begin(STEP)?;
    let installed =
        if project.client()?.is_none() { install(project, &group).await } else { Ok(()) };
    // The step is complete only when the port is closed.
    let outcome = close_after(project, &group, installed);
    project.end(STEP, outcome, |()| String::new())
}

/// Opens port 22 of the security `group` to the user's computer, without printing anything. If that
/// computer's address cannot be determined, opens it to the ranges in the option `allow`. Returns
/// the admitted address ranges.
pub fn open_silently(
    aws: &AwsProvider,
    record: &AwsRecord,
    group: &str,
) -> Result<Vec<String>, Failure> {
    let ranges = aws
        .own_address()
        .map(|address| vec![address])
        .or_else(|_| super::allowed_ranges(aws, record))?;
    aws.open_ssh(group, &ranges).map_err(failed("cannot open port 22"))?;
    Ok(ranges)
}

/// Opens port 22, and says so. Returns the addresses as text. `purpose` tells the user what happens
/// while the port is open.
pub fn open(
    project: &Project,
    aws: &AwsProvider,
    record: &AwsRecord,
    group: &str,
    purpose: &str,
) -> Result<String, Failure> {
    let ranges = open_silently(aws, record, group)?.join(", ");
    project.progress.line(format!("port 22 is open to {ranges} while {purpose}"));
    Ok(ranges)
}

/// Closes port 22 after some work over SSH, even if its `outcome` is a failure. Returns that
/// failure, or else the failure to close the port. If both fail, the second is printed.
pub fn close_after(
    project: &mut Project,
    group: &str,
    outcome: Result<(), Failure>,
) -> Result<(), Failure> {
    let closed = close(project, group);
    if let (Err(_), Err(close_failure)) = (&outcome, &closed) {
        project.progress.line(close_failure.in_one_line());
    }
    outcome.and(closed)
}

fn close(project: &mut Project, group: &str) -> Result<(), Failure> {
    provider(project)?.close_ssh(group).map_err(failed("cannot close port 22"))
}

/// Closes port 22 after an interrupted installation. `ssh_install()` would close it, but client.js
/// does not call that function again if the cluster is healthy by then.
pub fn close_ssh_after_interruption(project: &mut Project) -> Result<(), Failure> {
    let group = AwsRecord::read(&project.context)?.parameters.get(parameter::GROUP).cloned();
    let Some(group) = group else { return Ok(()) };
    let was_interrupted =
        project.settled.as_ref().is_some_and(|site| site.journal.is_unfinished(STEP));
    if !was_interrupted {
        return Ok(());
    }
    let closed = close(project, &group);
    // If this folder has no certificate yet, leave the step unfinished in the journal, because
    // client.js will repeat the step.
    if project.client()?.is_some() { project.end(STEP, closed, |()| String::new()) } else { closed }
}

/// Installs the cluster's first node over SSH, and obtains the user's client certificate from it.
/// Then sends the node the parameters for launching further machines.
///
/// Opens port 22 of the security `group`, which the caller must close again.
async fn install(project: &mut Project, group: &str) -> Result<(), Failure> {
    let aws = provider(project)?;
    let record = AwsRecord::read(&project.context)?;
    let first = first_instance(project, &record)?;
    // Open port 22 for the user's computer. `ssh_ranges` lists the admitted addresses, for errors.
    let ssh_ranges = open(project, &aws, &record, group, "the first node is being installed")?;
    let address = reachable_address(&aws, &record, &first)?;
    let machine = log_in(project, &record, &address, &ssh_ranges).await?;

    let config = first_node_config(project, &record, &first)?;
    let installed = install_node(&project.context, &machine, config).await?;
    let sent = installed.sent.map_or("discod was installed already".to_owned(), |(path, bytes)| {
        format!("{} sent ({:.1} MB)", path.display(), bytes as f64 / 1e6)
    });
    project.progress.line(format!("{} ({}): {sent}, installed", first.id, machine.arch));

    // Store `discod` binaries for other architectures on the node. New machines download them by
    // their digests. Save the digests now: once the folder has a certificate, a repeated bootstrap
    // skips this function.
    let digests = upload_other_binaries(project, &machine).await?;
    let record = AwsRecord::change(&project.context, |record| record.parameters.extend(digests))?;
    // Get an administrator's certificate from the node, over SSH. Pass both of the node's
    // addresses: the one that the user's computer can reach, and the one inside the cluster.
    let port = first.address.rsplit(':').next().unwrap_or_default();
    let external_address = format!("{address}:{port}");
    admission::through(project, &machine, &first.id, Some(&external_address), &first.address)
        .await?;

    // Send the launch parameters, plus the user's script that prepares each new machine.
    let configure = v1::ConfigureRequest {
        launch: setup::added_to(&project.context, record.parameters)?,
        ..Default::default()
    };
    let result = project.cluster_client()?.write(write_request::Op::Configure(configure)).await;
    result.map(drop).context("the cluster does not accept the launch parameters")
}

fn first_instance(
    project: &mut Project,
    record: &AwsRecord,
) -> Result<InstanceObservation, Failure> {
    let seen = project.list_instances()?;
    let first = seen.into_iter().find(|seen| Some(&seen.id) == record.first.as_ref());
    first.ok_or_else(|| {
        Failure::error("cannot find the first instance of this AWS cluster")
            .hint("call `await cluster.start_instance()` first")
    })
}

/// Returns the configuration file for the node that creates the cluster on the instance `first`.
fn first_node_config(
    project: &mut Project,
    record: &AwsRecord,
    first: &InstanceObservation,
) -> Result<String, Failure> {
    // `settled()` returns the cluster that was chosen earlier in the bootstrap. Its id is stored in
    // the folder's journal, the log of the bootstrap's steps.
    let cluster = &project.settled()?.cluster;
    let config = NodeConfig {
        name: "n1",
        instance: &first.id,
        address: &first.address,
        cluster: cluster.cluster_id().expect("the id was validated when the journal was read"),
        cluster_name: &cluster.name,
        // This node founds the cluster, instead of joining one.
        beginning: JoinMethod::Originate,
        // The file's section for the provider, with the AWS region and endpoint.
        provider: section(&record.region, record.endpoint.as_deref().unwrap_or_default()),
    };
    let labels = first
        .zone
        .as_ref()
        .map(|zone| format!("\n[labels]\nzone = {}\n", serde_json::json!(zone)))
        .unwrap_or_default();
    Ok(config.text() + &labels)
}

/// Returns the IP address at which the user's computer reaches the first instance.
///
/// That is the cluster's Elastic IP while it is attached to the instance. The instance's automatic
/// public address does not work during that time, although EC2 may still list it.
fn reachable_address(
    aws: &AwsProvider,
    record: &AwsRecord,
    first: &InstanceObservation,
) -> Result<String, Failure> {
    if let Some(allocation) = record.parameters.get(shared::ADDRESS) {
        // `ensure_address` looks up the Elastic IP, and allocates another only if that is gone.
        let address = aws
            .ensure_address(Some(allocation))
            .map_err(failed("cannot look for the public address"))?;
        if address.instance.as_ref() == Some(&first.id) {
            return Ok(address.ip.to_string());
        }
    }
    Ok(host(if first.public_address.is_empty() { &first.address } else { &first.public_address })
        .to_owned())
}

/// Logs in to the first machine at `address`, waiting for it to boot. Then replaces its initial
/// host key, which every program on the machine can read in the user data. `open_to` lists the
/// addresses to which port 22 is open, for an error message.
async fn log_in(
    project: &Project,
    record: &AwsRecord,
    address: &str,
    open_to: &str,
) -> Result<Machine, Failure> {
    let has_initial_key = record.host_key.is_some();
    let login = Login {
        host: host(address).to_owned(),
        // The login user was derived from the name of the machine image (EC2 User Guide, "default
        // user name").
        user: record.parameters.get(parameter::USER).cloned().unwrap_or_else(|| "ubuntu".into()),
        // The user's private key, and the host keys that the machine is expected to present.
        key_file: record.key.clone(),
        pinned: record.pinned.clone(),
        has_initial_key,
    };
    let report_retry = |error: &SshError| {
        project.progress.line(format!(
            "{error}; trying again for up to {} s, because it may still be booting",
            BOOT_MAX.as_secs()
        ));
    };
    let explain = |failure: Failure, error: &SshError| {
        let proxy_hint = "if your SSH connections come from another address because of a proxy or \
                       VPN, run disco without the proxy or VPN";
        // Blame the firewall only if the error is temporary (`may_pass`), like a timeout, and the
        // SSH server has not itself rejected the login (`is_turned_away`).
        if error.may_pass() && !error.is_turned_away() {
            failure.because(format!("port 22 is open only for {open_to}")).hint(proxy_hint)
        } else {
            failure
        }
    };
    let machine = login.connect(BOOT_MAX, report_retry, explain).await?;

    if has_initial_key {
        exchange_host_key::<AwsRecord>(&project.context, &machine).await?;
        project.progress.line("the host key was replaced by one created on the machine");
    }
    Ok(machine)
}

impl HostKeyRecord for AwsRecord {
    fn update(context: &Context, change: impl FnOnce(&mut Self)) -> Result<(), Failure> {
        AwsRecord::change(context, change).map(drop)
    }

    fn pinned_keys(&mut self) -> &mut Vec<String> {
        &mut self.pinned
    }

    fn forget_initial_key(&mut self) {
        self.host_key = None;
    }
}

/// Uploads the `discod` binaries for other CPU architectures to the first node, from which new
/// machines download them. Returns launch parameters with the digest of each available binary.
async fn upload_other_binaries(
    project: &Project,
    machine: &Machine,
) -> Result<Vec<(String, String)>, Failure> {
    let search_paths = project.context.places();
    let mut digests = Vec::new();
    for (arch, parameter_name) in ARCHITECTURES {
        let Ok(program) = search_paths.find(arch) else { continue };
        digests.push((parameter_name.to_owned(), program.sha256.clone()));
        if machine.arch != arch {
            machine.store_binary(&program).await.with_context(|| {
                format!("cannot store the discod binary for {arch} on the first node")
            })?;
        }
    }
    Ok(digests)
}
