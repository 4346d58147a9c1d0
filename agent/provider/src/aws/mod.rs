//! The `aws` provider: an instance is an EC2 machine. We recognize ours by their tags, and never
//! touch anything without them. Credentials are found as by Amazon's own tools, never in our
//! configuration.
//!
//! Each launch has a unique id, its *operation*. It is both a tag and the idempotency key of the
//! RunInstances call, so a repeated launch starts no second machine, even after a termination.

mod disks;
mod error;
mod launch;
mod launch_check;
pub mod site;
pub mod tags;
mod user_data;

pub(crate) use error::{is_about_disks, is_refused_in_all_zones};
pub use error::{is_denied, is_launch, is_too_early, remedy};
pub(crate) use user_data::of_any_cloud;
pub use user_data::{section, user_data};

use super::{
    Capabilities, Drift, FirstLaunch, LaunchedInstance, Provider, ProviderError, first_operation,
};
use disco_model::{
    base::ids::{ClusterId, OperationId},
    cluster::node::PORT,
    machines::instance::{AddressLocation, InstanceObservation, InstanceState, LaunchCheck},
    query::LaunchRequest,
    volumes::disk::{DiskAnswer, DiskCall},
};
use error::aws_error;
use sigv4_ec2::{Client, Filter, Instance, InstanceState as Ec2State};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// Names of the launch parameters for AWS, in addition to the general ones in
/// `disco_model::machines::instance::parameter`.
pub mod parameter {
    pub const REGION: &str = "region";
    /// The server to ask instead of Amazon, for tests.
    pub const ENDPOINT: &str = "endpoint";
    pub const IMAGE: &str = "image";
    /// `arm64` or `x86_64`.
    pub const ARCHITECTURE: &str = "architecture";
    pub const INSTANCE_TYPE: &str = "instance_type";
    /// `standard` or `unlimited`; if missing, the account decides.
    pub const CPU_CREDITS: &str = "cpu_credits";
    /// The device name of the image's root disk, for example `/dev/sda1`.
    pub(crate) const ROOT_DEVICE: &str = "root_device";
    /// Size of the root disk in GiB; if missing, the disk is as large as the image.
    pub const DISK: &str = "disk_gib";
    /// Becomes part of the client token when the same operation is launched again with other
    /// parameters (on demand instead of spot). This is needed because EC2 refuses a known token
    /// with changed parameters.
    pub const LAUNCH_ATTEMPT: &str = "attempt";
    /// The user to log in as on machines of this image.
    pub const USER: &str = "user";
    pub const KEY_NAME: &str = "key_name";
    pub const GROUP: &str = "security_group";
    pub const SUBNET: &str = "subnet";
    /// `true`: request a public address. If missing, the subnet's setting decides.
    pub const PUBLIC_ADDRESS: &str = "public_address";
    /// The instance profile, which gives nodes the permission to launch instances.
    pub const INSTANCE_PROFILE: &str = "instance_profile";
    /// The SHA-256 of the `discod` that a new machine downloads, for each architecture as
    /// `uname -m` names it.
    pub const PROGRAM_SHA256_ARM64: &str = "discod.aarch64";
    pub const PROGRAM_SHA256_X86_64: &str = "discod.x86_64";
}

/// Creates, starts, stops and terminates the instances of one cluster in one region. All calls
/// block.
#[derive(Debug, Clone)]
pub struct AwsProvider {
    client: Client,
    endpoint: Option<String>,
    cluster: ClusterId,
    cluster_name: String,
    /// Bytes of memory by instance type, as EC2 reports them; `None`: `describe` does not report
    /// memory.
    memory_by_type: Option<Arc<Mutex<BTreeMap<String, u64>>>>,
}

/// Where to send requests, and with whose credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AwsConfig {
    pub region: String,
    /// The server to ask instead of Amazon's.
    pub endpoint: Option<String>,
    /// A profile in `~/.aws`; `None`: `AWS_PROFILE`, or `default`.
    pub credentials_profile: Option<String>,
}

impl AwsProvider {
    /// Creates the provider. Sends no request to EC2 yet; only finds out where the credentials come
    /// from.
    ///
    /// # Errors
    /// The region or the endpoint is invalid.
    pub fn new(
        config: &AwsConfig,
        cluster: ClusterId,
        cluster_name: String,
    ) -> Result<AwsProvider, ProviderError> {
        let client = error::client(config).map_err(|source| aws_error("use AWS", source))?;
        Ok(AwsProvider {
            client,
            endpoint: config.endpoint.clone(),
            cluster,
            cluster_name,
            memory_by_type: None,
        })
    }

    /// Returns a provider whose [`Provider::describe`] also reports how much memory instances have.
    /// This costs one more call per instance type.
    pub fn with_memory_sizes(self) -> AwsProvider {
        AwsProvider { memory_by_type: Some(Arc::default()), ..self }
    }

    /// Like `new`, but with an existing client.
    pub fn with_client(client: Client, cluster: ClusterId, cluster_name: String) -> AwsProvider {
        AwsProvider {
            endpoint: Some(client.endpoint().to_owned()),
            client,
            cluster,
            cluster_name,
            memory_by_type: None,
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the filter that restricts a search to resources with this cluster's tag.
    fn cluster_filter(&self) -> Filter {
        Filter::tag(tags::CLUSTER, self.cluster.to_string())
    }

    /// Finds the instance that an operation launched, if EC2 shows it. Prefers a live instance to a
    /// terminated instance.
    fn find(&self, operation: OperationId) -> Result<Option<Instance>, ProviderError> {
        let filters = [self.cluster_filter(), Filter::tag(tags::OPERATION, operation.to_string())];
        let instances = self
            .client
            .describe_instances(&[], &filters)
            .map_err(|e| aws_error("look for an instance", e))?;
        Ok(instances.into_iter().min_by_key(|instance| instance.state.is_gone()))
    }

    /// Launches the instance for `operation`, the unique id of one launch, or returns the instance
    /// that an earlier call has launched for it. So a leader can repeat a launch without getting a
    /// second machine. Fails if that instance has been terminated since.
    fn find_or_launch(
        &self,
        operation: OperationId,
        ordinal: u32,
        parameters: &BTreeMap<String, String>,
        user_data: String,
    ) -> Result<LaunchedInstance, ProviderError> {
        if let Some(existing) = self.find(operation)? {
            return launched(operation, &existing);
        }

        let request =
            launch::request(operation, ordinal, &self.cluster_name, parameters, user_data)?;
        match launch::run(&self.client, request, site::cpu_credits(parameters)) {
            Ok(instances) => match instances.first() {
                Some(instance) => launched(operation, instance),
                None => Err(ProviderError::Answer {
                    what: "EC2 launched no instance and gave no reason".into(),
                }),
            },
            // The client token was already used with different parameters: the instance exists, but
            // the first search did not show it yet.
            Err(error)
                if error.code() == Some(&sigv4_ec2::ErrorCode::IdempotentParameterMismatch) =>
            {
                match self.find(operation)? {
                    Some(existing) => launched(operation, &existing),
                    None => Err(aws_error("launch an instance", error)),
                }
            }
            Err(source) => Err(error::launch_error(source)),
        }
    }

    /// Returns EC2's reason for terminating one of our instances. Returns `None` if the instance is
    /// not terminated or EC2 does not list it.
    pub fn why_ended(&self, id: &str) -> Result<Option<String>, ProviderError> {
        match self.instance_of_cluster(id) {
            Ok(instance) if instance.state.is_gone() => {
                Ok(Some(instance.state_reason.unwrap_or_else(|| "EC2 does not say why".into())))
            }
            Ok(_) | Err(ProviderError::Unknown { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the memory of an instance type in bytes, from the cache or else from EC2. Returns
    /// `None` if this provider was created without `with_memory_sizes`, or if EC2 gives no answer,
    /// in which case the next call asks again.
    fn memory_of(&self, instance_type: &str) -> Option<u64> {
        let mut cache =
            self.memory_by_type.as_ref()?.lock().expect("no code that holds this lock can panic");
        if let Some(bytes) = cache.get(instance_type) {
            return Some(*bytes);
        }

        let types = self.client.describe_instance_types(&[instance_type.to_owned()]).ok()?;
        let bytes = types.first()?.memory_mib << 20;
        cache.insert(instance_type.to_owned(), bytes);
        Some(bytes)
    }

    /// Looks up an instance by id. Fails with `Unknown` if the instance does not exist or belongs
    /// to another cluster.
    fn instance_of_cluster(&self, id: &str) -> Result<Instance, ProviderError> {
        if !id.starts_with("i-") {
            return Err(ProviderError::BadName { id: id.into() });
        }

        let instances = match self.client.describe_instances(&[id.to_owned()], &[]) {
            Ok(instances) => instances,
            Err(error) if error::is_unknown_instance(&error) => {
                return Err(ProviderError::Unknown { id: id.into() });
            }
            Err(source) => return Err(aws_error("look for an instance", source)),
        };
        let instance =
            instances.into_iter().next().ok_or_else(|| ProviderError::Unknown { id: id.into() })?;

        // A machine that does not belong to this cluster counts as unknown.
        match tags::cluster_of(&instance.tags) {
            Some(cluster) if cluster == self.cluster => Ok(instance),
            _ => Err(ProviderError::Unknown { id: id.into() }),
        }
    }
}

/// Converts an EC2 instance to the result of a launch. Fails if the instance is terminated.
fn launched(
    operation: OperationId,
    instance: &Instance,
) -> Result<LaunchedInstance, ProviderError> {
    if instance.state.is_gone() {
        return Err(ProviderError::Terminated { operation: operation.to_string() });
    }
    Ok(LaunchedInstance {
        operation,
        id: instance.id.clone(),
        address: address(instance.private_address),
    })
}

/// Formats an IP address with the nodes' port. Returns an empty string if there is no address.
fn address(ip: Option<std::net::Ipv4Addr>) -> String {
    ip.map(|ip| format!("{ip}:{PORT}")).unwrap_or_default()
}

fn state(state: &Ec2State) -> InstanceState {
    match state {
        Ec2State::Running => InstanceState::Running,
        Ec2State::Stopping => InstanceState::Stopping,
        Ec2State::Stopped => InstanceState::Stopped,
        // In EC2, `ShuttingDown` means that the machine is being terminated, so it never comes
        // back.
        Ec2State::ShuttingDown | Ec2State::Terminated => InstanceState::Terminated,
        _ => InstanceState::Pending,
    }
}

impl Provider for AwsProvider {
    fn kind(&self) -> &'static str {
        "aws"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { launches: true, stops: true, attaches: true }
    }

    fn launch_first(&self, first: &FirstLaunch) -> Result<LaunchedInstance, ProviderError> {
        self.find_or_launch(
            first_operation(self.cluster),
            1,
            &first.parameters,
            first.user_data.clone(),
        )
    }

    fn launch(&self, request: &LaunchRequest) -> Result<LaunchedInstance, ProviderError> {
        let script = user_data(self.cluster, request)?;
        self.find_or_launch(request.operation, request.ordinal, &request.parameters, script)
    }

    fn check_launch(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> Result<LaunchCheck, ProviderError> {
        launch_check::run(self, parameters)
    }

    fn check_access(&self) -> Result<(), ProviderError> {
        self.with_time_limit(launch_check::CALL_MAX).describe().map(drop)
    }

    /// Lists the EC2 instances that have this cluster's tag, including recently terminated ones.
    /// They are sorted by their ordinal (their number in the cluster), and those without one come
    /// last.
    fn describe(&self) -> Result<Vec<InstanceObservation>, ProviderError> {
        let instances = self
            .client
            .describe_instances(&[], &[self.cluster_filter()])
            .map_err(|e| aws_error("list the instances", e))?;
        let mut observed: Vec<(Option<u32>, InstanceObservation)> = instances
            .into_iter()
            .map(|instance| {
                let ordinal = tags::ordinal_of(&instance.tags);
                let observed = InstanceObservation {
                    operation: tags::operation_of(&instance.tags),
                    address: address(instance.private_address),
                    public_address: address(instance.public_address),
                    state: state(&instance.state),
                    memory: self.memory_of(&instance.instance_type),
                    // If EC2 has terminated the instance on its own initiative, this is the reason.
                    aborted: error::abort_of(&instance),
                    zone: instance.zone,
                    id: instance.id,
                };
                (ordinal, observed)
            })
            .collect();

        observed.sort_by(|(ordinal_a, instance_a), (ordinal_b, instance_b)| {
            (ordinal_a.is_none(), ordinal_a, &instance_a.id).cmp(&(
                ordinal_b.is_none(),
                ordinal_b,
                &instance_b.id,
            ))
        });
        Ok(observed.into_iter().map(|(_, observed)| observed).collect())
    }

    /// Asks EC2 to start a stopped instance of this cluster, without waiting for it. Does nothing
    /// if the instance is running or starting already, and fails if it is terminated.
    fn start(&self, id: &str) -> Result<(), ProviderError> {
        let instance = self.instance_of_cluster(id)?;
        match instance.state {
            Ec2State::Running | Ec2State::Pending => Ok(()),
            Ec2State::ShuttingDown | Ec2State::Terminated => {
                Err(ProviderError::Ended { id: id.to_owned() })
            }
            _ => self
                .client
                .start_instances(&[id.to_owned()])
                .map(drop)
                .map_err(|e| aws_error(format!("start instance `{id}`"), e)),
        }
    }

    fn stop(&self, id: &str) -> Result<(), ProviderError> {
        match self.instance_of_cluster(id)?.state {
            Ec2State::Stopped | Ec2State::Stopping => Ok(()),
            _ => self
                .client
                .stop_instances(&[id.to_owned()])
                .map(drop)
                .map_err(|e| aws_error(format!("stop instance `{id}`"), e)),
        }
    }

    /// Asks EC2 to terminate an instance of this cluster, without waiting for it. An instance that
    /// is unknown, or belongs to another cluster, is left alone and counts as terminated.
    fn terminate(&self, id: &str) -> Result<(), ProviderError> {
        match self.instance_of_cluster(id) {
            Ok(instance) if instance.state.is_gone() => Ok(()),
            Ok(_) => match self.client.terminate_instances(&[id.to_owned()]) {
                Err(error) if error::is_unknown_instance(&error) => Ok(()),
                result => {
                    result.map(drop).map_err(|e| aws_error(format!("terminate instance `{id}`"), e))
                }
            },
            // The instance is terminated, and EC2 does not list it any more.
            Err(ProviderError::Unknown { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Makes sure that the cluster's Elastic IP address, whose id is `allocation`, points to one of
    /// the instances `ids`. If it does not yet, moves it to the first of them. Returns the instance
    /// that has the address.
    fn attach(&self, ids: &[String], allocation: &str) -> Result<AddressLocation, ProviderError> {
        let addresses = self
            .client
            .describe_addresses(&[self.cluster_filter()])
            .map_err(|e| aws_error("look for the public address", e))?;
        let elastic_ip =
            addresses.into_iter().find(|elastic_ip| elastic_ip.allocation == allocation);
        let missing_error = || ProviderError::Answer {
            what: format!("the cluster's public address {allocation} does not exist any more"),
        };
        let elastic_ip = elastic_ip.ok_or_else(missing_error)?;

        let address = address(Some(elastic_ip.public));
        if let Some(id) = elastic_ip.instance.filter(|id| ids.contains(id)) {
            return Ok(AddressLocation { id, address });
        }

        let id = ids.first().ok_or_else(|| ProviderError::Answer {
            what: "there is no instance to attach the public address to".into(),
        })?;
        self.client
            .associate_address(allocation, id)
            .map_err(|e| aws_error("move the public address", e))?;
        Ok(AddressLocation { id: id.clone(), address })
    }

    fn disk(&self, call: &DiskCall) -> Result<DiskAnswer, ProviderError> {
        self.carry_out_for_disk(call)
    }

    fn drift(&self, parameters: &BTreeMap<String, String>) -> Result<Vec<Drift>, ProviderError> {
        site::drift(self, parameters)
    }
}
