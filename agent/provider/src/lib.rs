//! Where a cluster's machines come from: processes on this machine (`local`), EC2 (`aws`), any
//! cloud for which the user writes a script (`script`), or machines that exist already (`hosts`).
//!
//! Calls are idempotent, so that the cluster's leader can safely repeat them. Each launch has a
//! unique id (an `OperationId`), and creates at most one instance. Once that instance is
//! terminated, a launch with the same id fails. Starting, stopping or terminating an instance that
//! is already in that state succeeds. With `script`, the cloud may be unable to detect a repeated
//! launch. It then creates a second machine, which the leader terminates.
//!
//! `agent/tests/node/providers` checks each provider. [`Capabilities`] says what a provider cannot
//! do at all.

#![warn(unreachable_pub)]

pub mod aws;
mod folder;
mod hosts;
mod local;
pub mod script;
pub mod seeds;
pub mod unit;

pub use aws::{AwsConfig, AwsProvider};
pub use hosts::{Host, HostsProvider};
pub use local::{LocalProvider, address_of};

use disco_model::{
    base::{
        error_chain::with_causes,
        ids::{ClusterId, OperationId},
    },
    io::{ProviderCall, ProviderResult},
    machines::instance::{AddressLocation, InstanceObservation, InstanceState, LaunchCheck},
    query::LaunchRequest,
    volumes::disk::{DiskAnswer, DiskCall},
};
use std::{collections::BTreeMap, io, path::PathBuf};

/// Creates, starts, stops and terminates the instances of one cluster. All calls block: they start
/// processes or wait for an answer.
pub trait Provider: Send + Sync {
    /// `local`, `aws`, `script` or `hosts`.
    fn kind(&self) -> &'static str;

    fn capabilities(&self) -> Capabilities;

    /// Launches the first instance, whose node creates the cluster. It gets the number (ordinal) 1,
    /// and the launch id from `first_operation`. Only `disco` calls this.
    ///
    /// # Errors
    /// As [`Provider::launch`].
    fn launch_first(&self, first: &FirstLaunch) -> Result<LaunchedInstance, ProviderError>;

    /// Creates and starts an instance, at most once for each launch id (`request.operation`). A
    /// repeated call continues where the previous call stopped, or has nothing left to do.
    ///
    /// # Errors
    /// The instance of this launch was terminated, another launch has this instance number, or the
    /// provider fails.
    fn launch(&self, request: &LaunchRequest) -> Result<LaunchedInstance, ProviderError>;

    /// Finds out whether a launch with these parameters would be accepted, and creates nothing.
    ///
    /// # Errors
    /// The provider does not answer.
    fn check_launch(&self, _: &BTreeMap<String, String>) -> Result<LaunchCheck, ProviderError> {
        Ok(LaunchCheck::Passed)
    }

    /// Tests that the provider answers this node, and accepts its credentials.
    ///
    /// # Errors
    /// As [`Provider::describe`].
    fn check_access(&self) -> Result<(), ProviderError> {
        self.describe().map(drop)
    }

    /// Lists all instances of this cluster, running or not. They are sorted by their number, or
    /// with a provider script, by their launch id. A new instance may be missing for a while.
    ///
    /// # Errors
    /// The provider does not answer.
    fn describe(&self) -> Result<Vec<InstanceObservation>, ProviderError>;

    /// Whether an instance's daemon accepts connections but does not answer. The check takes some
    /// seconds.
    fn hangs(&self, _id: &str) -> bool {
        false
    }

    /// Whether an instance that is not listed is known to be terminated. Some clouds drop
    /// terminated instances from their lists without a trace.
    fn is_gone(&self, _id: &str) -> bool {
        false
    }

    /// Starts an instance that is stopped or hung. Two concurrent calls start only one process.
    ///
    /// # Errors
    /// There is no such instance, it was terminated, or it does not start.
    fn start(&self, id: &str) -> Result<(), ProviderError>;

    /// Stops an instance's processes. Its disk stays as it is.
    ///
    /// # Errors
    /// There is no such instance, or it does not stop.
    fn stop(&self, id: &str) -> Result<(), ProviderError>;

    /// Terminates an instance permanently. An instance that does not exist counts as terminated.
    ///
    /// # Errors
    /// The instance cannot be terminated.
    fn terminate(&self, id: &str) -> Result<(), ProviderError>;

    /// Moves the cluster's public address to the first of the instances `ids`, unless one of them
    /// already has it. `address` is the provider's id of the address, such as an Elastic IP's
    /// allocation id.
    ///
    /// # Errors
    /// There is no such address or instance, or the provider cannot move addresses.
    fn attach(&self, ids: &[String], address: &str) -> Result<AddressLocation, ProviderError>;

    /// Carries out one step for the disk of a volume, as far as that is possible without waiting. A
    /// call may be repeated.
    ///
    /// # Errors
    /// The provider has no disks, refuses the change, or does not answer.
    fn disk(&self, _call: &DiskCall) -> Result<DiskAnswer, ProviderError> {
        Err(ProviderError::Unsupported { kind: self.kind(), what: "create disks" })
    }

    /// Lists the changes that were made outside of Disco to the resources that the launch
    /// `parameters` name.
    ///
    /// # Errors
    /// The provider does not answer.
    fn drift(&self, parameters: &BTreeMap<String, String>) -> Result<Vec<Drift>, ProviderError>;
}

/// The operations that a provider supports. Everything else fails with
/// [`ProviderError::Unsupported`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// The provider can create and terminate machines.
    pub launches: bool,
    /// The provider can stop a machine and start it again.
    pub stops: bool,
    /// The provider has an address that can be moved from one machine to another.
    pub attaches: bool,
}

/// How the first instance is launched.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FirstLaunch {
    /// The same parameters as for later launches.
    pub parameters: BTreeMap<String, String>,
    /// The script that the machine runs when it starts; empty if it needs none.
    pub user_data: String,
}

/// The instance that a launch has created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchedInstance {
    pub operation: OperationId,
    pub id: String,
    /// `host:port`, where other nodes reach it.
    pub address: String,
}

/// A resource that has changed since it was created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drift {
    /// `security group sg-1`, `instance i-2`.
    pub what: String,
    /// What is wrong with it, as a message for the user.
    pub detail: String,
}

/// The operation (launch id) of the first instance. It differs from every other operation, because
/// no log entry has index 0.
pub fn first_operation(cluster: ClusterId) -> OperationId {
    OperationId { cluster, epoch: 0, index: 0 }
}

/// Carries out the leader's `call` with `provider`, and converts the outcome into the result that
/// the leader gets.
///
/// An error becomes [`ProviderResult::Failed`], which says whether repeating the call is pointless,
/// or [`ProviderResult::RefusedInAllZones`] if another zone would not help either.
pub fn carry_out(provider: &dyn Provider, call: &ProviderCall) -> ProviderResult {
    let to_done = |result: Result<(), ProviderError>| result.map(|()| ProviderResult::Done);
    let outcome = match call {
        ProviderCall::Launch(request) => {
            provider.launch(request).map(|launched| ProviderResult::Launched {
                operation: launched.operation,
                id: launched.id,
                address: launched.address,
            })
        }
        ProviderCall::CheckLaunch(parameters) => {
            provider.check_launch(parameters).map(ProviderResult::LaunchChecked)
        }
        ProviderCall::CheckAccess => to_done(provider.check_access()),
        ProviderCall::Describe { silent } => provider.describe().map(|mut observed| {
            // `silent` has the instances whose nodes the leader does not hear from. If such a
            // daemon hangs, report its instance as stopped, so that the leader starts it again.
            let is_hung = |observed: &&mut InstanceObservation| {
                observed.state == InstanceState::Running
                    && silent.contains(&observed.id)
                    && provider.hangs(&observed.id)
            };
            observed
                .iter_mut()
                .filter(is_hung)
                .for_each(|observed| observed.state = InstanceState::Stopped);

            // Some clouds drop terminated machines from their lists. Report a silent instance that
            // is not listed as terminated, if the provider confirms that it is gone.
            let gone_ids = silent.iter().filter(|id| {
                !observed.iter().any(|observed| observed.id == **id) && provider.is_gone(id)
            });
            let terminated = |id: &String| InstanceObservation {
                id: id.clone(),
                operation: None,
                address: String::new(),
                state: InstanceState::Terminated,
                public_address: String::new(),
                memory: None,
                zone: None,
                aborted: None,
            };
            let terminated: Vec<_> = gone_ids.map(terminated).collect();

            ProviderResult::Described([observed, terminated].concat())
        }),
        ProviderCall::Start { id } => to_done(provider.start(id)),
        ProviderCall::Stop { id } => to_done(provider.stop(id)),
        ProviderCall::Terminate { id } => to_done(provider.terminate(id)),
        ProviderCall::Attach { ids, address } => {
            provider.attach(ids, address).map(ProviderResult::Attached)
        }
        ProviderCall::Disk(call) => provider.disk(call).map(ProviderResult::Disk),
    };

    outcome.unwrap_or_else(|error| {
        let reason = error.remedy().unwrap_or_else(|| with_causes(&error));
        if aws::is_refused_in_all_zones(&error) {
            ProviderResult::RefusedInAllZones { reason }
        } else {
            ProviderResult::Failed { reason, final_: error.is_final() }
        }
    })
}

#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    #[error("the instance of launch {operation} was terminated, so the launch is not repeated")]
    Terminated { operation: String },
    #[error("instance `{id}` was terminated, and cannot be started again")]
    Ended { id: String },
    #[error("instance `{id}` belongs to another launch ({operation})")]
    Taken { id: String, operation: String },
    #[error("there is no instance `{id}`")]
    Unknown { id: String },
    #[error("`{id}` is not an instance id: an id begins with `i-`")]
    BadName { id: String },
    #[error("the {kind} provider cannot {what}")]
    Unsupported { kind: &'static str, what: &'static str },
    #[error("invalid launch parameter: `{name}` is `{value}`")]
    Parameter { name: &'static str, value: String },
    #[error("cannot {what}")]
    Cloud { what: String, is_final: bool, source: Box<sigv4_ec2::Error> },
    #[error("{what}")]
    Answer { what: String },
    /// The cloud has made no machine, and says why.
    #[error("{why}")]
    Refused { why: String },
    #[error("cannot {operation} {}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is damaged: {what}", path.display())]
    Damaged { path: PathBuf, what: String },
    #[error("cannot start {}", path.display())]
    Start { path: PathBuf, source: io::Error },
    #[error("cannot stop process {pid} of instance `{id}`")]
    End { id: String, pid: u32, source: io::Error },
}

impl ProviderError {
    /// Returns one sentence of advice for the user, for errors whose original message gives no
    /// advice.
    fn remedy(&self) -> Option<String> {
        match self {
            ProviderError::Cloud { what, source, .. } if aws::is_launch(what) => {
                aws::remedy(source)
            }
            ProviderError::Cloud { what, .. }
                if aws::is_about_disks(what) && aws::is_denied(self) =>
            {
                // client.js is the user's script that sets up the cluster in AWS, including the
                // nodes' IAM role. Applying it again updates the role's permissions.
                Some(format!(
                    "the nodes' role may not {what}: run `disco apply` in the folder with \
                     client.js; if client.js sets its own role, see docs/reference/aws.md"
                ))
            }
            _ => None,
        }
    }

    /// Whether the error is permanent, so that repeating the same call is pointless.
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            ProviderError::Terminated { .. }
                | ProviderError::Ended { .. }
                | ProviderError::Taken { .. }
                | ProviderError::Unknown { .. }
                | ProviderError::BadName { .. }
                | ProviderError::Unsupported { .. }
                | ProviderError::Parameter { .. }
                | ProviderError::Refused { .. }
                | ProviderError::Cloud { is_final: true, .. }
        )
    }
}

/// Returns a closure for `map_err` that wraps an I/O error with the failed operation and its path.
fn file(
    operation: &'static str,
    path: impl Into<PathBuf>,
) -> impl FnOnce(io::Error) -> ProviderError {
    let path = path.into();
    move |source| ProviderError::File { operation, path, source }
}
