//! Runs calls to the provider, which launches and terminates machines. A call blocks while it waits
//! for a process or for the cloud's answer, so each call runs on a helper thread.

use super::config::ProviderConfig;
use crate::drivers::{inbox::ReplicaHandle, provider_script};
use disco_model::{
    base::ids::ClusterId,
    io::{Input, ProviderCall, ProviderResult},
    projects::secret::SecretValue,
};
use disco_os::helpers;
use disco_provider::{
    AwsConfig, AwsProvider, LocalProvider, ProviderError, script::ScriptProvider,
};
use proto::Spawner;
use smol::lock::Semaphore;
use std::sync::Arc;

/// The maximum number of calls that run at the same time. Further calls wait.
const CALLS_MAX: usize = 3;

/// The provider specified in this node's configuration.
pub(super) struct Provider {
    machines: Arc<Machines>,
    spawner: Spawner,
    replica: ReplicaHandle,
    call_permits: Arc<Semaphore>,
}

enum Machines {
    BuiltIn(Box<dyn disco_provider::Provider>),
    /// The script comes with each call, because it is a secret of the cluster and may change.
    Script {
        cluster: ClusterId,
        own_address: Option<String>,
    },
}

impl Machines {
    /// Makes one blocking `call` to the provider of machines. A user can write a provider in
    /// JavaScript; `source` is then its code, which the cluster stores as a secret.
    fn carry_out(&self, call: &ProviderCall, source: Option<&SecretValue>) -> ProviderResult {
        let (cluster, own_address) = match self {
            Machines::BuiltIn(provider) => return disco_provider::carry_out(&**provider, call),
            Machines::Script { cluster, own_address } => (*cluster, own_address.clone()),
        };
        let outcome = provider_script::with(source, cluster, |script| {
            let provider = ScriptProvider::new(
                Box::new(move |function, args| Ok(script.call(function, args)?)),
                cluster,
                own_address,
            );
            disco_provider::carry_out(&provider, call)
        });
        // The script could not be run. The failure is not final, so the call may be retried.
        outcome.unwrap_or_else(|reason| ProviderResult::Failed { reason, final_: false })
    }
}

impl Provider {
    /// Creates the provider that launches and terminates this cluster's machines. Does not contact
    /// it yet.
    ///
    /// # Errors
    /// The provider cannot be created from this configuration.
    pub(super) fn of(
        config: &ProviderConfig,
        cluster: ClusterId,
        cluster_name: String,
        spawner: Spawner,
        replica: ReplicaHandle,
    ) -> Result<Provider, ProviderError> {
        let machines = match config.clone() {
            // Nodes are processes on this machine. `in_daemon` makes the provider use the running
            // binary for its own commands.
            ProviderConfig::Local { root, binary } => Machines::BuiltIn(Box::new(
                LocalProvider::new(root, cluster, cluster_name, binary).in_daemon(),
            )),
            ProviderConfig::Script { own_address } => Machines::Script { cluster, own_address },
            ProviderConfig::Aws { region, endpoint } => {
                let aws = AwsProvider::new(
                    &AwsConfig { region, endpoint, credentials_profile: None },
                    cluster,
                    cluster_name,
                )?;
                // Have the provider also report how much memory each instance has.
                Machines::BuiltIn(Box::new(aws.with_memory_sizes()))
            }
        };
        Ok(Provider {
            machines: Arc::new(machines),
            spawner,
            replica,
            call_permits: Arc::new(Semaphore::new(CALLS_MAX)),
        })
    }

    /// Makes `call` to the provider on a helper thread, at most `CALLS_MAX` at a time. Reports the
    /// result to this node's cluster logic as `Input::ProviderAnswered`, under the same `id`.
    pub(super) fn carry_out(&self, id: u64, call: ProviderCall, script: Option<SecretValue>) {
        let machines = self.machines.clone();
        let replica = self.replica.clone();
        let permits = self.call_permits.clone();
        let work = async move {
            let _permit = permits.acquire().await;
            let outcome =
                helpers::unblock(move || machines.carry_out(&call, script.as_ref())).await;
            replica.report(Input::ProviderAnswered { id, outcome });
        };
        self.spawner.0.spawn(work).detach();
    }

    /// The result that every provider call gets if this node has no provider configured.
    pub(crate) fn absent() -> ProviderResult {
        ProviderResult::Failed {
            reason: "this node's configuration has no provider".into(),
            final_: false,
        }
    }
}
