//! The `aws` provider: carries out on AWS the steps with which the user's script client.js creates
//! a cluster. Each step can be repeated, because it finds its resources by their tags.
//!
//! `disco` creates only the first machine and what it needs (security group, role, address). The
//! leader launches all later machines, with launch parameters such as the instance type and image.
//! The user's project folder stores those parameters in an `AwsRecord`.

mod access;
mod account;
mod address;
mod bucket;
mod changes;
mod end;
mod first_launch;
mod first_machine;
mod login;
mod notes;
mod other_machines;
pub(super) mod preconditions;
mod prices;
mod runner;
pub mod surviving_disks;
mod take_over;

pub use preconditions::type_with_program;

use first_launch::{launch, prepare_first_launch};
use notes::AwsRecord;

use crate::{
    cluster::{
        client::{ManagerList, TimeLimits, distinct},
        node_count,
    },
    folder::{
        context::{ClusterFile, Context},
        programs::Program,
        setup,
    },
    project::{
        Project, ProviderBackend,
        access::AccessChanges,
        disks::Mode,
        intent::{PlannedSteps, PreflightReport},
        options::Options,
        reached_at,
    },
    provider::{revive, revive::ReviveOptions},
    terminal::message::{Failure, FailureContext as _},
};
use disco_core::logic::state::ClusterBackup;
use disco_model::{
    base::ids::ClusterId,
    machines::instance::{InstanceObservation, InstanceState},
};
use disco_os::digest::Digest;
use disco_provider::{
    AwsProvider, Provider as Machines, ProviderError,
    aws::{
        parameter,
        site::{MachineChoice, cpu_credits},
    },
};
use proto::v1::{self, write_request};
use serde_json::{Value, json};
use sigv4_ec2::ErrorCode;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long to wait until an instance is running and has an address.
const RUNNING_MAX: Duration = Duration::from_secs(300);
/// How long to wait for a leader to answer after instances were started. This includes the time
/// that they take to boot.
const BOOT_MAX: Duration = Duration::from_secs(180);
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(2);
const GIB: u64 = 1024 * 1024 * 1024;

/// Returns the AWS provider for the project's cluster, with the region and credentials that the
/// folder has stored.
///
/// # Errors
/// There is no cluster yet, or the region or endpoint is invalid.
pub fn provider(project: &mut Project) -> Result<AwsProvider, Failure> {
    let config = AwsRecord::read(&project.context)?.config();
    let site = project.settled()?;
    let id = site.cluster.cluster_id().expect("the id was validated when the journal was read");
    AwsProvider::new(&config, id, site.cluster.name.clone())
        .map_err(|e| Failure::error("cannot use AWS").caused_by(&e))
}

/// Returns the AWS provider of the folder's cluster and the folder's stored AWS settings, without
/// needing the folder's lock. Returns `None` if this folder did not create the cluster.
fn of_folder(context: &Context) -> Result<Option<(AwsProvider, AwsRecord)>, Failure> {
    let Some((cluster, id)) =
        context.own_cluster()?.and_then(|c| Some((c.clone(), c.cluster_id()?)))
    else {
        return Ok(None);
    };
    let record = AwsRecord::read(context)?;
    let aws = AwsProvider::new(&record.config(), id, cluster.name)
        .map_err(|e| Failure::error("cannot use AWS").caused_by(&e))?;
    Ok(Some((aws, record)))
}

/// Returns a function that converts a provider's error into a failure titled `what`. It adds a hint
/// for missing permissions, missing networks and exceeded quotas.
fn failed(what: impl Into<String>) -> impl FnOnce(ProviderError) -> Failure {
    let what = what.into();
    move |error| {
        let failure = Failure::error(what).caused_by(&error);
        let ProviderError::Cloud { source, .. } = &error else { return failure };
        match source.code() {
            Some(code) if code.is_denied() => failure.hint(account::POLICY),
            Some(ErrorCode::NoDefaultVpc | ErrorCode::VpcNotFound | ErrorCode::SubnetNotFound) => {
                failure.hint(account::OWN_NETWORK)
            }
            Some(
                ErrorCode::VcpuLimitExceeded
                | ErrorCode::InstanceLimitExceeded
                | ErrorCode::AddressLimitExceeded,
            ) => failure.hint(
                "request a higher limit in AWS's Service Quotas, then run `disco bootstrap` again",
            ),
            _ => failure,
        }
    }
}

/// The `aws` provider: machines are EC2 instances.
pub struct Aws;

#[tonic::async_trait(?Send)]
impl ProviderBackend for Aws {
    /// Returns an AWS client for managing the machines of the cluster `id`. It is configured from
    /// the project folder's `AwsRecord`, which is stored in the file `notes::FILE`.
    fn machines(
        &self,
        context: &Context,
        id: ClusterId,
        cluster: &ClusterFile,
    ) -> Result<Box<dyn Machines>, Failure> {
        let record_path = context.file(notes::FILE);
        if !record_path.exists() {
            return Err(Failure::error(format!("{} is missing", record_path.display()))
                .because("disco cannot find the cluster's machines in AWS without it")
                .hint(format!(
                    "if an older disco was interrupted during `disco destroy`, and AWS has no \
                     resources of the cluster, {}",
                    context.how_to_forget_cluster()
                )));
        }
        let provider =
            AwsProvider::new(&AwsRecord::read(context)?.config(), id, cluster.name.clone());
        Ok(Box::new(provider.map_err(|e| Failure::error("cannot use AWS").caused_by(&e))?))
    }

    fn take_options(&self, context: &Context, options: &Options) -> Result<(), Failure> {
        options.of_provider().map_or(Ok(()), |options| AwsRecord::take(context, options))
    }

    /// Runs at the start of each bootstrap, and picks up where the last one left off. Stores the
    /// options from client.js, and brings an existing cluster's firewall up to date. If the
    /// credentials are not those of the cluster's account, fails and keeps the earlier options.
    async fn pick_up(&self, project: &mut Project, options: &Options) -> Result<(), Failure> {
        let previous = AwsRecord::read(&project.context)?;
        // `settled` holds the cluster's id and name, once the folder has chosen them.
        let is_first_run = project.settled.is_none();
        project.take_options(options)?;
        // `ended` means that an unfinished `disco destroy` has already terminated all machines.
        if AwsRecord::read(&project.context)?.ended {
            return Err(Failure::negative(
                "`disco destroy` has terminated this cluster's machines",
            )
            .hint("run `disco destroy` again to finish it"));
        }
        // If AWS shows none of the cluster's resources, the credentials are another account's.
        if let Err(failure) = end::check_is_visible(project).await {
            previous.write(&project.context)?;
            return Err(failure);
        }
        // If the cluster's original project folder is lost, this folder may take the cluster over.
        take_over::if_needed(project, is_first_run).await?;
        // An interrupted installation may have left port 22 open.
        first_machine::close_ssh_after_interruption(project)?;
        // A takeover sets `skips_steps`, because client.js may be newly written and need not
        // describe the running cluster. Leave the firewall alone for the same reason.
        let has_just_taken_over = project.skips_steps;
        if has_just_taken_over {
            return Ok(());
        }
        access::reconcile_firewall(project, &previous).await
    }

    fn is_half_removed(&self, context: &Context) -> Result<bool, Failure> {
        context.is_half_removed()
    }

    /// Returns the addresses at which this machine can reach the managers. Nodes report their
    /// private addresses, so the public ones are looked up in EC2, which knows them sooner than the
    /// leader does.
    fn addresses(
        &self,
        project: &mut Project,
        status: &v1::Status,
        managers: &ManagerList,
    ) -> Result<Vec<String>, Failure> {
        let is_manager = |instance: &InstanceObservation| {
            let node =
                status.nodes.iter().find(|node| node.instance.as_ref() == Some(&instance.id));
            node.is_some_and(|node| managers.ids.iter().any(|id| id.to_string() == node.id))
        };
        let manager_addresses =
            project.list_instances()?.into_iter().filter(is_manager).map(reached_at);
        Ok(distinct(manager_addresses.chain(status.public_address.clone())))
    }

    async fn set_key_pair(
        &self,
        project: &mut Project,
        private: &str,
        public: &str,
    ) -> Result<(), Failure> {
        set_key_pair(project, private, public).await
    }

    async fn start_instance(&self, project: &mut Project, args: &Value) -> Result<Value, Failure> {
        start_instance(project, args).await
    }

    async fn ssh_install(&self, project: &mut Project) -> Result<(), Failure> {
        first_machine::ssh_install(project).await
    }

    fn attach_ip(&self, project: &mut Project) -> Result<String, Failure> {
        address::attach_ip(project)
    }

    fn primary_ip(&self, project: &mut Project) -> Result<String, Failure> {
        address::primary_ip(project)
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
        take_over::readmit(project).await
    }

    async fn revive(&self, project: &mut Project) -> Result<(), Failure> {
        let hint = "an instance's console output in EC2 shows how far it has booted; if managers \
                    are lost for good, `disco recover` continues without them";
        revive::run(project, ReviveOptions { answers_within: BOOT_MAX, hint }, start_again).await
    }

    async fn check_is_visible(&self, project: &mut Project) -> Result<(), Failure> {
        take_over::check_has_access(project)?;
        end::check_is_visible(project).await
    }

    async fn destroy(&self, project: &mut Project) -> Result<Vec<String>, Failure> {
        end::destroy(project).await
    }

    fn data_disks(&self, context: &Context) -> Result<Vec<String>, Failure> {
        surviving_disks::to_be_deleted(context)
    }

    fn access_changes(
        &self,
        context: &Context,
        options: &Options,
    ) -> Result<AccessChanges, Failure> {
        access::plan(context, options)
    }

    fn close_access(&self, project: &mut Project, ranges: &[String]) -> Result<(), Failure> {
        access::close_remaining_ranges(project, ranges)
    }

    async fn renew_runner(
        &self,
        context: &Context,
        node: &v1::Node,
        digest: &Digest,
        program: Option<&Program>,
    ) -> Result<Option<String>, Failure> {
        runner::renew(context, node, digest, program).await
    }

    fn drift(&self, context: &Context) -> Result<Vec<String>, Failure> {
        changes::drift(context)
    }

    fn repair(&self, context: &Context, status: &v1::Status) -> Result<Vec<String>, Failure> {
        changes::repair(context, status)
    }

    fn is_closed_to_devices(&self, context: &Context) -> Result<bool, Failure> {
        access::is_closed_to_devices(context)
    }

    fn open_to_devices(&self, context: &Context) -> Result<(), Failure> {
        access::open_to_devices(context)
    }

    fn port_changes(
        &self,
        context: &Context,
        ports: Option<&v1::OpenPorts>,
    ) -> Result<Vec<v1::PlannedChange>, Failure> {
        changes::ports(context, ports, AwsProvider::port_changes)
    }

    fn rule_count(
        &self,
        context: &Context,
        ports: Option<&v1::OpenPorts>,
    ) -> Result<Option<disco_model::network::open_port::RuleCount>, Failure> {
        changes::rule_count(context, ports)
    }

    fn change_ports(
        &self,
        context: &Context,
        ports: Option<&v1::OpenPorts>,
    ) -> Result<Vec<v1::PlannedChange>, Failure> {
        changes::ports(context, ports, AwsProvider::change_ports)
    }

    fn permit_disks(
        &self,
        context: &Context,
        wanted: v1::WantedDisks,
        mode: Mode,
    ) -> Result<Option<v1::PlannedChange>, Failure> {
        changes::disks(context, wanted, mode)
    }

    fn make_bucket(&self, context: &Context, name: &str) -> Result<Option<Vec<String>>, Failure> {
        of_folder(context)?.map(|(aws, _)| bucket::make(context, &aws, name)).transpose()
    }

    fn aws_client(
        &self,
        context: &Context,
        options: &Options,
    ) -> Result<Option<sigv4_ec2::Client>, Failure> {
        bucket::client(context, options)
    }

    fn adopt_buckets(
        &self,
        project: &mut Project,
        backup: &mut ClusterBackup,
    ) -> Result<Option<sigv4_ec2::Client>, Failure> {
        bucket::adopt(project, backup)?;
        Ok(Some(provider(project)?.client().clone()))
    }

    fn price(&self, context: &Context, nodes: u32) -> Option<String> {
        let parameters = AwsRecord::read(context).ok()?.parameters;
        prices::sum(
            parameters.get(parameter::INSTANCE_TYPE)?,
            parameters.get(parameter::DISK)?.parse().ok()?,
            cpu_credits(&parameters),
            nodes,
        )
    }

    fn bill(&self, args: &Value, nodes: u32) -> Option<String> {
        Some(prices::bill(&machine_choice(args), nodes))
    }

    async fn examine(
        &self,
        context: &Context,
        options: &Options,
        intent: &PlannedSteps,
    ) -> PreflightReport {
        account::examine(context, options, intent).await
    }

    fn launches_machines(&self) -> bool {
        true
    }

    fn wants_other_machines(&self, context: &Context, _: &Options, args: &Value) -> bool {
        AwsRecord::read(context).is_ok_and(|notes| other_machines::differs(&notes.parameters, args))
    }

    async fn change_machines(
        &self,
        project: &mut Project,
        _: &Options,
        args: &Value,
    ) -> Result<(), Failure> {
        other_machines::choose(project, args).await
    }

    fn checks_intent(&self) -> bool {
        true
    }

    fn billed(&self, project: &mut Project) -> Vec<String> {
        end::billed(project)
    }

    /// Makes new machines download the `discod` binaries in `programs`, which are pairs of
    /// architecture and SHA-256. Updates the folder's launch parameters, and returns all of them,
    /// so that the caller can send them to the cluster. Only architectures that already have a
    /// digest are updated.
    fn launches_with(
        &self,
        context: &Context,
        programs: &[(String, String)],
    ) -> Result<Option<BTreeMap<String, String>>, Failure> {
        // The launch parameters are in the `AwsRecord`, whose file may not exist yet. A folder that
        // replaces a lost one (`taking_over`) has no parameters until it has fetched the cluster's.
        let has_record = context.file(notes::FILE).exists();
        if !has_record || AwsRecord::read(context)?.taking_over {
            return Ok(None);
        }
        let record = AwsRecord::change(context, |record| {
            for (arch, parameter_name) in first_machine::ARCHITECTURES {
                let Some(stored_digest) = record.parameters.get_mut(parameter_name) else {
                    continue;
                };
                if let Some((_, new_digest)) = programs.iter().find(|(it, _)| it == arch) {
                    stored_digest.clone_from(new_digest);
                }
            }
        })?;
        Ok(Some(record.parameters))
    }
}

/// Admits the user's current address to the nodes' port, and starts the stopped instances in
/// `round`. The address may have changed since the cluster last ran.
async fn start_again(project: &mut Project, round: &[InstanceObservation]) -> Result<(), Failure> {
    access::let_us_in(project).await?;
    start(project, round).await
}

/// Implements `cluster.set_key_pair({ private, public })`: imports the public key into EC2, so that
/// `disco` can log in to the first machine. `private` is a file path. `public` is either a file
/// path or the key itself.
async fn set_key_pair(project: &mut Project, private: &str, public: &str) -> Result<(), Failure> {
    // Skip this step if this folder has taken over a running cluster whose original folder was
    // lost. Only the first machine's installation needs the key, which may have been lost too.
    if project.has_taken_over() {
        return Ok(());
    }
    let (key, public_key) = preconditions::key_pair(&project.context, private, public)?;

    // Test the key only if the first node is still to be installed. The folder gets its client
    // certificate from that node, so having one means that the installation is done.
    if !project.has_certificate()? {
        preconditions::can_log_in(&key, &public_key).await?;
    }
    let aws = provider(project)?;
    // Record the step's start and end in the folder's journal. `end` passes `outcome` through, and
    // uses its last argument to turn the key pair's name into the journal's text.
    project.begin("set_key_pair")?;
    let outcome = aws
        .ensure_key_pair(public_key.trim())
        .map_err(failed("cannot import the key pair into EC2"));
    let name = project.end("set_key_pair", outcome, String::clone)?;
    AwsRecord::change(&project.context, |record| {
        record.key = Some(key);
        record.parameters.insert(parameter::KEY_NAME.into(), name.clone());
    })?;
    project.progress.line(format!("imported key pair {name} into EC2"));
    Ok(())
}

/// `cluster.start_instance({ … })`: creates the security group, the role and the first machine, and
/// waits until the machine has an address.
async fn start_instance(project: &mut Project, args: &Value) -> Result<Value, Failure> {
    project.begin("start_instance")?;
    let outcome = start_first(project, args).await;
    let instance = project.end("start_instance", outcome, |instance| instance.id.clone())?;
    let public = host(&instance.public_address);
    let private = host(&instance.address);
    let address = if public.is_empty() { private } else { public };
    Ok(
        json!({ "id": instance.id, "address": address, "private_address": private, "state": instance.state.as_str() }),
    )
}

/// Returns the cluster's first instance. If the cluster does not exist yet, creates what the
/// instance needs, launches it unless an earlier run has, and waits until it runs.
async fn start_first(project: &mut Project, args: &Value) -> Result<InstanceObservation, Failure> {
    // Probe the cluster briefly: retry for 3 s once a node has responded at all, and else for 1 s.
    let time_limits =
        TimeLimits { if_reachable: Duration::from_secs(3), if_unreachable: Duration::from_secs(1) };
    let does_cluster_answer = project.status(time_limits).await?.is_some();
    if does_cluster_answer {
        return project.first_instance();
    }
    let aws = provider(project)?;
    // The folder gets its client certificate from the first node, so having one proves that the
    // cluster was installed.
    if project.has_certificate()? {
        // The cluster exists but does not answer. Launching another first machine would not help.
        // This machine's address may have changed, so allow its current address to reach the nodes'
        // port.
        let first = first_remaining_instance(project)?;
        access::let_us_in(project).await?;
        return Ok(first);
    }
    let progress = project.progress;
    let record = prepare_first_launch(project, &aws, args)?;
    let recorded_first = record.first.clone();
    let launched = launch(project, &aws, record).await?;
    if recorded_first.as_ref() != Some(&launched.id) {
        progress.line(format!("launched instance {}", launched.id));
    }
    AwsRecord::change(&project.context, |record| record.first = Some(launched.id.clone()))?;
    until_running(project, &aws, &launched.id).await
}

const DESTROY_FIRST: &str = "run `disco destroy` to delete the cluster's other resources; then \
                             `disco bootstrap` creates a new cluster";

/// Returns the existing instance with the lowest sequence number. Use this only if the cluster has
/// launched instances before.
fn first_remaining_instance(project: &mut Project) -> Result<InstanceObservation, Failure> {
    // Every node's instance records the operation that launched it. A temporary machine that reads
    // a disk does not, and is skipped.
    match project.list_instances()?.into_iter().find(|instance| instance.operation.is_some()) {
        Some(first) => Ok(first),
        None => Err(surviving_disks::all_machines_gone(&provider(project)?)),
    }
}

/// Starts these instances and waits until they run. They get new public addresses.
///
/// # Errors
/// An instance does not run within five minutes, or AWS refuses.
async fn start(project: &mut Project, instances: &[InstanceObservation]) -> Result<(), Failure> {
    let aws = provider(project)?;
    // Start all instances before waiting for any of them. An instance that is still stopping cannot
    // be started yet: `until_running` starts it later.
    for InstanceObservation { id, .. } in
        instances.iter().filter(|observed| observed.state == InstanceState::Stopped)
    {
        try_start(&aws, id)?;
    }
    for instance in instances {
        let observed = until_running(project, &aws, &instance.id).await?;
        project.progress.line(format!(
            "instance {} runs again ({})",
            observed.id,
            host(&observed.public_address)
        ));
    }
    project.forget_client();
    Ok(())
}

/// Asks EC2 to start the instance `id`. It is no error if EC2 does not know a new instance yet,
/// because the callers poll and try again.
fn try_start(aws: &AwsProvider, id: &str) -> Result<(), Failure> {
    match aws.start(id) {
        Err(ProviderError::Unknown { .. }) => Ok(()),
        Err(ProviderError::Cloud { source, .. }) if source.is_not_found() => Ok(()),
        started => started.map_err(failed(format!("cannot start instance {id}"))),
    }
}

/// Waits until an instance runs and has an address. Starts it if it is stopped, and fails if it has
/// ended.
async fn until_running(
    project: &mut Project,
    aws: &AwsProvider,
    id: &str,
) -> Result<InstanceObservation, Failure> {
    let started = Instant::now();
    loop {
        let instance = project.list_instances()?.into_iter().find(|instance| instance.id == id);
        match instance {
            Some(instance)
                if instance.state == InstanceState::Running && !instance.address.is_empty() =>
            {
                return Ok(instance);
            }
            Some(instance) if instance.state == InstanceState::Stopped => try_start(aws, id)?,
            Some(_) => {}
            None => {
                if let Some(reason) = aws
                    .why_ended(id)
                    .map_err(failed(format!("cannot read the state of instance {id}")))?
                {
                    let cluster_exists = project.client()?.is_some();
                    let hint = if cluster_exists {
                        "run `disco bootstrap` again: the other nodes continue without it"
                    } else {
                        DESTROY_FIRST
                    };
                    return Err(Failure::negative(format!(
                        "instance {id} has terminated unexpectedly"
                    ))
                    .because(reason)
                    .hint(hint));
                }
            }
        }

        if started.elapsed() > RUNNING_MAX {
            return Err(Failure::negative(format!("instance {id} does not run"))
                .because(format!("timed out after {} s", RUNNING_MAX.as_secs()))
                .hint("run `disco bootstrap` again to continue waiting"));
        }
        pause(started).await;
    }
}

/// Returns the availability zones that offer the instance type in `launch`, separated by commas, so
/// that the leader can spread machines over them. Returns `None` if a subnet fixes the zone, there
/// is only one, or the lookup fails.
fn zones(
    project: &Project,
    aws: &AwsProvider,
    launch: &BTreeMap<String, String>,
) -> Option<String> {
    if launch.contains_key(parameter::SUBNET) {
        return None;
    }
    let instance_type = launch.get(parameter::INSTANCE_TYPE)?;
    let warn =
        |failure: Failure| project.progress.line(format!("warning: {}", failure.in_one_line()));
    let zones = aws
        .zones_for(instance_type)
        .map_err(failed("EC2 will choose the machines' zones, perhaps the same for all"))
        .map_err(warn)
        .ok()?;
    (zones.len() > 1).then(|| zones.join(","))
}

/// Reads the kind of machine from `args`, the arguments of `start_instance()` in client.js.
fn machine_choice(args: &Value) -> MachineChoice {
    let text = |name: &str| args.get(name).and_then(Value::as_str).map(str::to_owned);
    MachineChoice {
        image: text("image"),
        instance_type: text("instance_type"),
        spot: args["spot"].as_bool().unwrap_or(false),
        cpu_credits: args["cpu_credits"].as_str().and_then(sigv4_ec2::CpuCredits::parse),
        disk_gib: args["disk"].as_u64().and_then(|bytes| u32::try_from(bytes.div_ceil(GIB)).ok()),
    }
}

/// The addresses from which the nodes may be reached: those that client.js allows, or only this
/// machine's.
fn allowed_ranges(aws: &AwsProvider, record: &AwsRecord) -> Result<Vec<String>, Failure> {
    if !record.allow.is_empty() {
        return Ok(record.allow.clone());
    }
    let local_address = aws.own_address().map_err(|e| {
        Failure::error("cannot find out the address from which you will connect to the nodes")
            .caused_by(&e)
            .hint("set it: `AwsProvider.init({ …, allow: [\"203.0.113.7/32\"] })`")
    })?;
    Ok(vec![local_address])
}

/// Gives the cluster the launch parameters and the number of nodes, and waits until that many nodes
/// are ready.
async fn scale(
    project: &mut Project,
    options: Option<&Options>,
    nodes: u32,
) -> Result<v1::WriteReply, Failure> {
    let launch = setup::added_to(&project.context, AwsRecord::read(&project.context)?.parameters)?;
    let progress = project.progress;
    let configure = proto::v1::ConfigureRequest {
        launch,
        ..options.map(Options::configure).unwrap_or_default()
    };
    let client = project.cluster_client()?;
    let configured = client.write(write_request::Op::Configure(configure)).await;
    configured.context("the cluster does not accept the options from client.js")?;
    let reply =
        node_count::set(client, nodes).await.with_context(|| format!("cannot scale to {nodes}"))?;
    let reached = node_count::until_ready(client, nodes, |message| progress.line(message)).await;
    project.save_manager_addresses(&reached.map_err(|e| e.failure(nodes))?)?;
    Ok(reply)
}

/// Sleeps before AWS is polled again. The pauses grow with the time since `started`.
async fn pause(started: Instant) {
    async_io::Timer::after((started.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
}

/// An address without its port.
fn host(address: &str) -> &str {
    crate::terminal::text::host_of(address)
}
