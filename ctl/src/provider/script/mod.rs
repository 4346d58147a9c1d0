//! The `script` provider creates a cluster in any cloud for which the user has a provider script: a
//! JavaScript file that calls the cloud's API (docs/reference/clouds.md). A `Cloud` runs that file.
//!
//! During `disco bootstrap`, this module carries out the steps that the user's client.js requests,
//! like `start_instance()`. It stores the settings and the progress in the project folder, as a
//! `CloudRecord`. The leader launches all machines but the first.

mod cloud;
mod first_machine;
mod offer;

use crate::{
    cluster::{
        client::{ManagerList, distinct},
        node_count,
    },
    folder::{
        context::{ClusterFile, Context},
        programs::Program,
        setup,
    },
    project::{
        Project, ProviderBackend,
        access::{self, AccessChanges},
        intent::{Finding, PlannedSteps, PreflightReport},
        options::Options,
        ports, reached_at,
    },
    provider::{
        aws::preconditions::{can_log_in, key_pair},
        revive,
        revive::ReviveOptions,
    },
    terminal::{
        message::{Failure, FailureContext as _},
        text::{host_of, plain},
    },
};
use cloud::{Cloud, CloudRecord};
use disco_model::{
    base::ids::ClusterId,
    machines::instance::{InstanceObservation, InstanceState},
    network::open_port::RuleCount,
    projects::secret,
};
use disco_os::digest::Digest;
use disco_provider::Provider;
use offer::CloudOffer;
use proto::v1::{self, project_write::Change, write_request};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// The pause between two requests for the list of machines, because clouds limit the request rate.
const LOOK_AGAIN: Duration = Duration::from_secs(2);
/// The time limit for removing everything.
const DELETION_TIMEOUT: Duration = Duration::from_secs(600);
/// `disco destroy` gives up after this many rounds in a row that have failed.
const FAILURES_MAX: u32 = 4;

/// A cloud may list a new machine late. So `disco destroy` concludes that all machines are gone
/// only after this many empty listings in a row.
const EMPTY_LISTINGS_REQUIRED: u32 = 4;

const UNSURE: &str =
    "an unconfirmed launch request may have made a machine that the script does not list";

/// The step's name in the journal.
const SSH_INSTALL: &str = "ssh_install";

pub struct Script;

#[tonic::async_trait(?Send)]
impl ProviderBackend for Script {
    /// Returns the driver that lists, launches and terminates the machines of the cluster `id`.
    /// Fails if the file with the folder's `CloudRecord` is missing.
    fn machines(
        &self,
        context: &Context,
        id: ClusterId,
        _: &ClusterFile,
    ) -> Result<Box<dyn Provider>, Failure> {
        if !context.file(cloud::FILE).exists() {
            return Err(Failure::error(format!(
                "{} is missing",
                context.file(cloud::FILE).display()
            ))
            .because("disco cannot find the cluster's machines without it"));
        }
        Ok(Box::new(Cloud::new(&CloudRecord::read(context)?, id).machines()))
    }

    /// Stores the provider's options from client.js, and a copy of the provider script. Stores
    /// nothing if that script is unusable, if `disco destroy` has begun, or if the cloud does not
    /// show the existing cluster, which suggests a wrong token.
    fn take_options(&self, context: &Context, options: &Options) -> Result<(), Failure> {
        let updated = CloudRecord::read(context)?.with(context, options)?;
        // If there is no cluster yet, 0 is a placeholder for its id.
        let cloud = Cloud::new(
            &updated,
            context.own_cluster()?.and_then(|cluster| cluster.cluster_id()).unwrap_or(ClusterId(0)),
        );
        cloud.check_is_usable()?;
        if updated.ended {
            return Err(Failure::negative(
                "`disco destroy` has terminated this cluster's machines",
            )
            .hint("run `disco destroy` again to finish it"));
        }
        check_is_visible(context, &cloud, &updated)?;
        CloudRecord::change(context, |record| *record = updated).map(drop)
    }

    /// Runs at the start of each bootstrap, and picks up where the last one left off. Stores the
    /// options from client.js in the project folder (`take_options`).
    ///
    /// For an existing cluster, it also updates the firewall, and closes port 22 if an interrupted
    /// installation has left it open. This is done here because client.js usually makes no further
    /// calls if the cluster is healthy.
    async fn pick_up(&self, project: &mut Project, options: &Options) -> Result<(), Failure> {
        // `disco restore` also bootstraps, to create a new cluster from a backup. Before it creates
        // one, check that the machines of the backup's cluster are gone.
        if let Some(backup) = &project.backup
            && !project.has_cluster()
        {
            let record = CloudRecord::default().with(&project.context, options)?;
            check_has_ended(&Cloud::new(&record, backup.state.cluster))?;
        }
        // No certificate means that no node is installed yet. The installation sets the firewall.
        if !project.has_certificate()? {
            return project.take_options(options);
        }

        // Update the firewall, and report the changes. A range that admits the user stays open
        // until the bootstrap ends, because `disco` still needs access. So do not report it as
        // closed yet.
        let changes = confirmed_access_changes(project, options).await?;
        project.take_options(options)?;
        first_machine::update_firewall(project)?;
        let mut closed_ranges = changes.close;
        closed_ranges.retain(|range| !project.ranges_to_close_at_end.contains(range));
        access::report(project, "closed", &closed_ranges);
        access::report(project, "open", &changes.open);

        close_ssh_after_interrupted_install(project)
    }

    /// Returns how the option `allow` in client.js, a list of address ranges, would change who may
    /// reach the nodes' port. There is no change if the provider script has no firewall, or if
    /// `allow` neither is nor was set.
    fn access_changes(
        &self,
        context: &Context,
        options: &Options,
    ) -> Result<AccessChanges, Failure> {
        let Some((old_cloud, old_record)) = Cloud::of_folder(context)? else {
            return Ok(AccessChanges::default());
        };
        // A record's `given` holds the options from client.js. `with` returns the record with the
        // new options in their place, and stores nothing.
        let had_allow = !old_record.given.allow.is_empty();
        let new_record = old_record.with(context, options)?;
        let has_allow = !new_record.given.allow.is_empty();
        let cloud = Cloud::new(&new_record, old_cloud.cluster);
        let uses_allow = has_allow || had_allow;
        if !uses_allow || new_record.is_open_to_devices || !cloud.has("set_firewall")? {
            return Ok(AccessChanges::default());
        }

        // `callers` has the ranges that the firewall admits now, and `with` has left it unchanged.
        // Disco may close all of them, so the list of ranges that it must leave alone is empty.
        let open_ranges = &new_record.callers;
        AccessChanges::new(&cloud.allowed_ranges(&new_record)?, open_ranges, &[])
    }

    fn is_closed_to_devices(&self, context: &Context) -> Result<bool, Failure> {
        let Some((cloud, record)) = Cloud::of_folder(context)? else { return Ok(false) };
        Ok(!record.is_open_to_devices && cloud.has("set_firewall")?)
    }

    fn open_to_devices(&self, context: &Context) -> Result<(), Failure> {
        let Some((cloud, record)) = Cloud::of_folder(context)? else { return Ok(()) };
        cloud.set_firewall(&CloudRecord { is_open_to_devices: true, ..record })?;
        CloudRecord::change(context, |record| record.is_open_to_devices = true).map(drop)
    }

    fn close_access(&self, project: &mut Project, ranges: &[String]) -> Result<(), Failure> {
        first_machine::update_firewall(project)?;
        access::report(project, "closed", ranges);
        Ok(())
    }

    fn is_half_removed(&self, context: &Context) -> Result<bool, Failure> {
        context.is_half_removed()
    }

    /// Returns the addresses at which this machine can reach the managers. They come from the
    /// cloud's list, because nodes report only their private addresses.
    fn addresses(
        &self,
        project: &mut Project,
        status: &v1::Status,
        managers: &ManagerList,
    ) -> Result<Vec<String>, Failure> {
        let is_manager = |instance: &InstanceObservation| {
            status.nodes.iter().any(|node| {
                node.address == instance.address
                    && managers.ids.iter().any(|id| id.to_string() == node.id)
            })
        };
        Ok(distinct(project.list_instances()?.into_iter().filter(is_manager).map(reached_at)))
    }

    /// Checks the key pair with which `disco` will log in to the first machine, and stores it.
    async fn set_key_pair(
        &self,
        project: &mut Project,
        private: &str,
        public: &str,
    ) -> Result<(), Failure> {
        // Only the installation of the first node needs the key. It ends by issuing a certificate.
        let has_certificate = project.client()?.is_some();
        if has_certificate {
            return Ok(());
        }
        let (private, public) = key_pair(&project.context, private, public)?;
        // Check locally that the keys match, and that `disco` can sign with the private one.
        can_log_in(&private, &public).await?;
        CloudRecord::change(&project.context, |record| {
            record.key = Some((private, public.trim().to_owned()))
        })
        .map(drop)
    }

    async fn start_instance(&self, project: &mut Project, args: &Value) -> Result<Value, Failure> {
        project.begin("start_instance")?;
        let outcome = first_machine::start(project, args).await;
        let instance = project.end("start_instance", outcome, |instance| instance.id.clone())?;
        let address = reached_at(instance.clone());
        Ok(
            json!({ "id": instance.id, "address": host_of(&address), "private_address": host_of(&instance.address), "state": instance.state.as_str() }),
        )
    }

    async fn ssh_install(&self, project: &mut Project) -> Result<(), Failure> {
        project.begin(SSH_INSTALL)?;
        let outcome = first_machine::ssh_install(project).await;
        project.end(SSH_INSTALL, outcome, |()| String::new())
    }

    fn attach_ip(&self, project: &mut Project) -> Result<String, Failure> {
        Ok(host_of(&reached_at(project.first_instance()?)).to_owned())
    }

    async fn scale(
        &self,
        project: &mut Project,
        options: Option<&Options>,
        nodes: u32,
    ) -> Result<v1::WriteReply, Failure> {
        scale(project, options, nodes).await
    }

    async fn readmit(&self, project: &mut Project) -> Result<(), Failure> {
        first_machine::readmit(project).await
    }

    /// Starts the stopped instances if no leader answers. Also sends the cluster the current script
    /// and API token, because client.js may run no other step in a healthy cluster.
    async fn revive(&self, project: &mut Project) -> Result<(), Failure> {
        let hint = "if managers are lost for good, `disco recover` continues without them";
        revive::run(
            project,
            ReviveOptions { answers_within: Duration::from_secs(180), hint },
            start_again,
        )
        .await?;
        if project.client()?.is_some() { send_launch_settings(project, None).await } else { Ok(()) }
    }

    fn launches_machines(&self) -> bool {
        true
    }

    fn wants_other_machines(&self, context: &Context, options: &Options, args: &Value) -> bool {
        let record = CloudRecord::read(context).and_then(|record| record.with(context, options));
        record.is_ok_and(|record| {
            record.asked.as_ref().is_some_and(|stored_request| {
                *stored_request != first_machine::asked(&record, args)
            })
        })
    }

    /// If client.js asks for another type of machine, makes the cluster launch that type from now
    /// on. Existing machines stay.
    async fn change_machines(
        &self,
        project: &mut Project,
        _: &Options,
        args: &Value,
    ) -> Result<(), Failure> {
        if first_machine::update_launch_settings(project, args)? {
            let other_settings = None;
            send_launch_settings(project, other_settings).await?;
            let price = self
                .price(&project.context, 1)
                .map(|price| format!(", each for {price}"))
                .unwrap_or_default();
            project.progress.line(format!(
                "new machines will use the settings in client.js{price}; {}",
                super::HOW_TO_REPLACE_MACHINES
            ));
        }
        Ok(())
    }

    async fn check_is_visible(&self, project: &mut Project) -> Result<(), Failure> {
        take_mended_script(project)?;
        let (cloud, notes) = cloud(project)?;
        check_is_visible(&project.context, &cloud, &notes)
    }

    /// Deletes the cluster's machines and shared resources. After a failure, says what still costs
    /// money. Returns a warning if an unconfirmed launch may have left a machine that the cloud
    /// does not list.
    async fn destroy(&self, project: &mut Project) -> Result<Vec<String>, Failure> {
        let outcome = destroy(project).await;
        if let Some(billed) =
            outcome.is_err().then(|| self.billed(project)).filter(|billed| !billed.is_empty())
        {
            project
                .progress
                .line(format!("not deleted, and still costs money: {}", billed.join(", ")));
        }
        outcome?;
        let warning =
            format!("warning: {UNSURE}; look for it in the cloud's console, and delete it there");
        Ok(Vec::from_iter(CloudRecord::read(&project.context)?.is_launching.then_some(warning)))
    }

    /// Does not upgrade the runner, and returns advice for the user instead. The upgrade needs an
    /// SSH login, and `disco` knows only the first machine's host key.
    async fn renew_runner(
        &self,
        _: &Context,
        _: &v1::Node,
        _: &Digest,
        _: Option<&Program>,
    ) -> Result<Option<String>, Failure> {
        Ok(Some("`disco instance replace ID` replaces a machine".into()))
    }

    /// Fails if the provider's script in the folder differs from the stored copy, so that the user
    /// is told to run `disco bootstrap`. Changes in the cloud itself are not detected.
    fn drift(&self, context: &Context) -> Result<Vec<String>, Failure> {
        let Some((cloud, record)) = Cloud::of_folder(context)? else { return Ok(Vec::new()) };
        if cloud::read_script(context, &record.given.module)? == record.text {
            return Ok(Vec::new());
        }
        Err(Failure::error(format!(
            "{} has changed; run `disco bootstrap` to send it to the cluster",
            cloud.module.file
        )))
    }

    /// Returns the firewall changes that would open exactly the services' public `ports`. It
    /// compares them with the ports that this folder has recorded, and does not ask the cloud.
    fn port_changes(
        &self,
        context: &Context,
        ports: Option<&v1::OpenPorts>,
    ) -> Result<Vec<v1::PlannedChange>, Failure> {
        let Some((cloud, record)) = Cloud::of_folder(context)? else { return Ok(Vec::new()) };
        let (open, desired) = (record.open_ports(), ports::wanted(ports));
        if open == desired || !cloud.has("set_firewall")? {
            return Ok(Vec::new());
        }
        Ok(ports::lines(&(&desired - &open), &(&open - &desired)))
    }

    fn rule_count(
        &self,
        context: &Context,
        ports: Option<&v1::OpenPorts>,
    ) -> Result<Option<RuleCount>, Failure> {
        let Some((cloud, record)) = Cloud::of_folder(context)? else { return Ok(None) };
        let limits = cloud.firewall_limits()?;
        Ok(limits.max_rules.map(|max_rules| RuleCount {
            needed: limits.rules_for(&ports::wanted(ports)).len(),
            room: max_rules.saturating_sub(record.admin_ports().count()),
        }))
    }

    /// Opens exactly the services' public `ports` in the firewall, and returns the changes.
    fn change_ports(
        &self,
        context: &Context,
        ports: Option<&v1::OpenPorts>,
    ) -> Result<Vec<v1::PlannedChange>, Failure> {
        let changes = self.port_changes(context, ports)?;
        if let Some((cloud, record)) = Cloud::of_folder(context)?
            && !changes.is_empty()
        {
            let ports: Vec<_> =
                ports::wanted(ports).iter().map(|open| (open.port, open.udp)).collect();
            cloud.set_firewall(&CloudRecord { ports: ports.clone(), ..record })?;
            CloudRecord::change(context, |record| record.ports = ports)?;
        }
        Ok(changes)
    }

    /// Checks, without buying anything, that a bootstrap can succeed: the SSH key, the provider
    /// script and its token, and the machine type. Also estimates the bill. `intent` is what a dry
    /// run of client.js has asked for.
    async fn examine(
        &self,
        context: &Context,
        options: &Options,
        intent: &PlannedSteps,
    ) -> PreflightReport {
        // `instance_args` is null if the dry run has not called `start_instance()`, as for a
        // running cluster. No SSH key or machine type is needed then.
        let launches_machine = !intent.instance_args.is_null();
        let key = match intent
            .key_pair
            .as_ref()
            .map(|(private, public)| key_pair(context, private, public))
        {
            Some(Ok((private, public))) => can_log_in(&private, &public).await,
            Some(Err(failure)) => Err(failure),
            None if launches_machine => Err(first_machine::no_key()),
            None => Ok(()),
        };
        let mut findings =
            Vec::from_iter(key.err().map(|failure| Finding::stop("ssh_key", failure)));

        // Ask the provider script for an offer: the settings and price of the requested machine.
        // Any error in this closure becomes a finding below.
        let offer = Cloud::of_folder(context).and_then(|existing| {
            // Use the existing cluster's id and record. Without a cluster, use a dummy id and a
            // blank record.
            let (id, record) = existing
                .map_or((ClusterId(0), CloudRecord::default()), |(cloud, record)| {
                    (cloud.cluster, record)
                });
            // Apply the new options from client.js, and load the provider script with them.
            let record = record.with(context, options)?;
            let cloud = Cloud::new(&record, id);
            cloud.check_is_usable()?;
            // Test the token: the cloud must show the existing cluster, if any, and list machines.
            check_is_visible(context, &cloud, &record)?;
            cloud.list()?;
            if launches_machine {
                CloudOffer::ask(&cloud, &intent.instance_args)
            } else {
                Ok(CloudOffer::default())
            }
        });

        let bill = offer.as_ref().unwrap_or(&CloudOffer::default()).bill(intent.nodes);
        match offer {
            // Check that there is a `discod` binary for the offered machine's architecture.
            Ok(offer) => {
                if let Err(failure) = offer.check_has_node_binary(context)
                    && launches_machine
                {
                    findings.push(Finding::stop("program", failure));
                }
                findings.extend(offer.warnings.iter().map(|warning| {
                    Finding::warning("provider_warns", Failure::error(plain(warning)))
                }));
            }
            Err(failure) => findings.push(Finding::stop("provider_fails", failure)),
        }
        PreflightReport { findings, bill: Some(bill), ..PreflightReport::default() }
    }

    fn price(&self, context: &Context, nodes: u32) -> Option<String> {
        let (monthly, currency) = CloudRecord::read(context).ok()?.price?;
        Some(format!(
            "about {:.2} {currency} a month (prices of the day when the type was chosen)",
            monthly * f64::from(nodes)
        ))
    }

    /// Describes the cluster's machines that cost money now, or may do so.
    fn billed(&self, project: &mut Project) -> Vec<String> {
        let record = CloudRecord::read(&project.context).unwrap_or_default();
        // Nothing is billed before the launch parameters exist, or after `disco destroy` has
        // terminated all machines (`ended`).
        if record.parameters.is_empty() || record.ended {
            return Vec::new();
        }
        // `record.first` is the id of the first machine, once its launch was confirmed.
        match (project.list_instances(), record.first) {
            // The usual case: the cloud lists the machines.
            (Ok(listed), _) if !listed.is_empty() => {
                listed.iter().map(|listed| format!("instance {}", listed.id)).collect()
            }
            // None is listed, but a launch request got no answer, and may have created a machine.
            (Ok(_), None) if record.is_launching => vec![format!("perhaps an instance ({UNSURE})")],
            // None is listed, but the cloud may list a new machine late. Report the first one, if
            // any.
            (Ok(_), first) => Vec::from_iter(first.map(|id| format!("instance {id}"))),
            (Err(_), _) => vec![
                "each instance that was launched (the cloud does not list them now)".to_owned(),
            ],
        }
    }

    /// Updates the stored launch parameters, so that new machines download the `discod` binaries in
    /// `programs`. These are pairs of architecture and digest. Only architectures that already have
    /// a digest are updated.
    ///
    /// Returns all launch parameters, for the caller to send to the cluster.
    fn launches_with(
        &self,
        context: &Context,
        programs: &[(String, String)],
    ) -> Result<Option<BTreeMap<String, String>>, Failure> {
        CloudRecord::change(context, |record| {
            for (arch, sha256) in programs {
                record
                    .parameters
                    .entry(program_parameter(arch))
                    .and_modify(|digest| digest.clone_from(sha256));
            }
        })?;
        let Some((cloud, record)) = Cloud::of_folder(context)? else { return Ok(None) };
        cloud.parameters_for_cluster(record).map(Some)
    }
}

/// Returns how the option `allow` in client.js, the list of permitted address ranges, would change
/// the firewall. If the change locks this machine out, the user must confirm it first.
async fn confirmed_access_changes(
    project: &mut Project,
    options: &Options,
) -> Result<AccessChanges, Failure> {
    // `settled()` returns the folder's existing cluster. If client.js now names another provider,
    // do nothing: the caller's next step fails with a clear message.
    let current_provider = &project.settled()?.cluster.provider;
    if options.provider != *current_provider {
        return Ok(AccessChanges::default());
    }
    // `Script` is the unit struct that implements this provider.
    let changes = Script.access_changes(&project.context, options)?;
    if !changes.close.is_empty() {
        // Load the provider script with the new options, without storing them yet.
        let (old_cloud, old_record) = cloud(project)?;
        let new_record = old_record.with(&project.context, options)?;
        let cloud = Cloud::new(&new_record, old_cloud.cluster);
        // The provider script's function `caller` returns the user's public address.
        let own_address: Option<String> =
            cloud.call("caller", Vec::new(), "find this machine's address").ok().flatten();
        changes.confirm(project, own_address.as_deref()).await?;
    }
    Ok(changes)
}

/// Closes port 22 if the folder's journal shows that the installation of the first node was
/// interrupted, which may have left the port open. Records the outcome as the end of that step.
fn close_ssh_after_interrupted_install(project: &mut Project) -> Result<(), Failure> {
    if !project.settled()?.journal.is_unfinished(SSH_INSTALL) {
        return Ok(());
    }
    let outcome = first_machine::close_ssh(project);
    project.end(SSH_INSTALL, outcome, |()| String::new())
}

fn cloud(project: &Project) -> Result<(Cloud, CloudRecord), Failure> {
    Cloud::of_folder(&project.context)?.ok_or_else(|| {
        Failure::error("the cluster cannot be used until init() of client.js has returned it")
    })
}

/// Returns the name of the launch parameter that holds the SHA-256 of the `discod` binary for
/// `arch`. A new machine's user data uses that digest to download the binary.
fn program_parameter(arch: &str) -> String {
    use disco_provider::aws::parameter::{PROGRAM_SHA256_ARM64, PROGRAM_SHA256_X86_64};
    if arch == "aarch64" { PROGRAM_SHA256_ARM64 } else { PROGRAM_SHA256_X86_64 }.to_owned()
}

/// Checks that the cloud still lists the machines or shared resources of this folder's cluster.
/// With the token of another account, it lists nothing, as if all were gone. `disco` would then
/// forget machines that still cost money, or launch them a second time.
fn check_is_visible(context: &Context, cloud: &Cloud, record: &CloudRecord) -> Result<(), Failure> {
    // There is nothing to find after `disco destroy` has terminated the machines, or before the
    // setup has stored its launch parameters.
    if record.ended || record.parameters.is_empty() {
        return Ok(());
    }

    // The provider script may have a function `is_set_up`, which looks for the shared resources.
    let is_visible =
        match cloud.call("is_set_up", Vec::new(), "look for the cluster in the cloud")? {
            Some(true) => true,
            // It has no such function, and no machine was launched yet, so nothing can be checked.
            None if record.first.is_none() => true,
            // Otherwise, the cloud must list at least one of the cluster's machines.
            _ => !cloud.list()?.is_empty(),
        };
    if is_visible {
        return Ok(());
    }
    Err(Failure::negative("the cloud shows nothing of this cluster").hint(format!(
        "use the token of the cluster's account; if you have removed everything by hand, {}",
        context.how_to_forget_cluster()
    )))
}

/// Before a restore: checks that the cluster of the backup has no machine in this account.
fn check_has_ended(former: &Cloud) -> Result<(), Failure> {
    let listed = former.list()?;
    let ids: Vec<_> = listed
        .into_iter()
        .filter(|listed| listed.state != InstanceState::Terminated)
        .map(|listed| listed.id)
        .collect();
    if ids.is_empty() {
        return Ok(());
    }
    Err(Failure::negative(format!(
        "the cluster of the backup still has the instances {}",
        ids.join(", ")
    ))
    .because("a restore needs new machines, and the services of that cluster must not run twice")
    .hint(
        "they may have newer data than the backups: save the folders of their volumes, then \
         terminate them",
    ))
}

/// Replaces the stored copy of the provider's script with the one in the folder, so that a user can
/// fix a script that prevents `disco destroy`. Does so only if the new script lists at least as
/// many machines, so that none is left behind.
fn take_mended_script(project: &mut Project) -> Result<(), Failure> {
    let (old_cloud, record) = cloud(project)?;
    // `given.module` is the script's path as client.js gives it, and `text` is the stored copy.
    let script_path = &record.given.module;
    let Ok(text) = cloud::read_script(&project.context, script_path) else { return Ok(()) };
    if text == record.text {
        return Ok(());
    }

    let new_cloud = Cloud::new(&CloudRecord { text: text.clone(), ..record }, old_cloud.cluster);
    let count_machines = |cloud: &Cloud| cloud.list().map(|instances| instances.len());
    let new_count = count_machines(&new_cloud);
    let old_count = count_machines(&old_cloud).unwrap_or(0);
    if new_count.is_ok_and(|new_count| new_count >= old_count) {
        CloudRecord::change(&project.context, |record| record.text = text)?;
        // Replace the open cluster's provider, so that the rest of this command uses the new
        // script.
        project.settled()?.provider = Box::new(new_cloud.machines());
    }
    Ok(())
}

/// Sends the cluster what it needs to launch machines itself: the launch parameters, and the
/// provider's script with its API token as a secret. `options` are further settings from client.js.
async fn send_launch_settings(
    project: &mut Project,
    options: Option<&Options>,
) -> Result<(), Failure> {
    let (cloud, record) = cloud(project)?;
    // `disco restore` can load a backup only into a cluster without secrets. So a restore sends the
    // secret later: this function runs again when the restored cluster is scaled.
    let is_restore_pending = project.backup.is_some();
    // Add the shell script that prepares each new machine, if client.js names one in `setup`.
    let launch = setup::added_to(&project.context, cloud.parameters_for_cluster(record)?)?;
    let client = project.cluster_client()?;
    let configure =
        v1::ConfigureRequest { launch, ..options.map(Options::configure).unwrap_or_default() };
    client
        .write(write_request::Op::Configure(configure))
        .await
        .context("the cluster does not accept the options from client.js")?;
    if !is_restore_pending {
        // `cloud.module` contains the provider script and the token. A cluster can host several
        // apps, also called projects, and each secret must belong to one. Use `FIRST`, the default
        // one.
        let value = serde_json::to_vec(&cloud.module).expect("its keys are strings");
        let change = Change::SecretSet(v1::SecretSet { name: secret::PROVIDER.into(), value });
        let sent = client.change(&disco_model::projects::project::ProjectName::FIRST, change).await;
        sent.context("the cluster does not accept the provider's script")?;
    }
    Ok(())
}

async fn scale(
    project: &mut Project,
    options: Option<&Options>,
    nodes: u32,
) -> Result<v1::WriteReply, Failure> {
    send_launch_settings(project, options).await?;
    let progress = project.progress;
    let client = project.cluster_client()?;
    let reply =
        node_count::set(client, nodes).await.with_context(|| format!("cannot scale to {nodes}"))?;
    let reached = node_count::until_ready(client, nodes, |message| progress.line(message)).await;
    project.save_manager_addresses(&reached.map_err(|e| e.failure(nodes))?)?;
    Ok(reply)
}

async fn start_again(
    project: &mut Project,
    instances: &[InstanceObservation],
) -> Result<(), Failure> {
    for instance in instances {
        first_machine::until_running(project, &instance.id).await?;
        project.progress.line(format!("instance {} runs again", instance.id));
    }
    project.forget_client();
    Ok(())
}

/// Terminates the machines, and then removes what they shared. Polls until nothing is left, and
/// gives up after several failed rounds in a row, or after ten minutes.
async fn destroy(project: &mut Project) -> Result<(), Failure> {
    // Set up the provider script, the start time for the timeout, the number of failed rounds in a
    // row, and the set of machines whose termination was already printed.
    let ((cloud, _), started, mut failures, mut reported) =
        (cloud(project)?, Instant::now(), 0, BTreeSet::new());
    // Counts the rounds in a row that found no machine. One is not enough, because the cloud may
    // list a new machine late.
    let mut empty_lists = 0;
    loop {
        // Run one round of deletions. It returns true once nothing is left.
        match remove_more(project, &cloud, &mut reported, &mut empty_lists) {
            Ok(true) => return Ok(()),
            Ok(false) => failures = 0,
            Err(failure) if failures + 1 == FAILURES_MAX => {
                return Err(failure.hint("run `disco destroy` again"));
            }
            Err(_) => failures += 1,
        }
        // Give up at the overall timeout, or else pause before the next round.
        if started.elapsed() > DELETION_TIMEOUT {
            return Err(Failure::negative("not everything is deleted yet")
                .hint("run `disco destroy` again"));
        }
        async_io::Timer::after(LOOK_AGAIN).await;
    }
}

/// Performs one round of `disco destroy`, and returns whether nothing is left. Terminates all
/// listed machines. Calls the script's `clean_up` only once several lists in a row were empty,
/// because a new machine may be listed late.
///
/// `reported` has the machines whose termination was already printed, and `empty_lists` counts the
/// consecutive empty lists.
fn remove_more(
    project: &mut Project,
    cloud: &Cloud,
    reported: &mut BTreeSet<String>,
    empty_lists: &mut u32,
) -> Result<bool, Failure> {
    let instances = project.list_instances()?;
    let mut outcome = Ok(false);
    for InstanceObservation { id, .. } in &instances {
        // Ask the provider of the folder's cluster (`settled`) to terminate the machine. Go on
        // after an error, so that the other machines are not left running.
        match project.settled()?.provider.terminate(id) {
            Ok(()) if reported.insert(id.clone()) => {
                project.progress.line(format!("terminated instance {id}"))
            }
            Ok(()) => {}
            Err(error) => {
                outcome =
                    Err(Failure::error(format!("cannot terminate instance {id}")).caused_by(&error))
            }
        }
    }
    // `is_launching` makes Disco warn that an unanswered launch request may have created an
    // unlisted machine. Once a machine is listed, that warning is no longer needed.
    if !instances.is_empty() {
        CloudRecord::change(&project.context, |record| record.is_launching = false)?;
    }
    *empty_lists = if instances.is_empty() { *empty_lists + 1 } else { 0 };
    let are_machines_known_gone = CloudRecord::read(&project.context)?.ended;
    let needed = if are_machines_known_gone { 1 } else { EMPTY_LISTINGS_REQUIRED };
    if *empty_lists < needed {
        return outcome;
    }

    // Record that the machines are gone. If a later run finds nothing of the cluster, it normally
    // stops, because it suspects an API token for another account. `ended` prevents that.
    CloudRecord::change(&project.context, |record| record.ended = true)?;
    // `clean_up` returns whether it has finished. A script without it has nothing to remove.
    Ok(cloud
        .call("clean_up", Vec::new(), "remove the cloud resources that the machines shared")?
        .unwrap_or(true))
}
