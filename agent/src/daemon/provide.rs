//! Runs calls to the provider, which launches and terminates machines. A call blocks while it waits for a process or for the cloud's
//! answer, so each call runs on a helper thread.

use super::config::ProviderConfig;
use crate::drivers::inbox::ReplicaHandle;
use disco_model::{
    ids::ClusterId,
    io::{Input, Provided, ProviderCall},
};
use disco_os::helpers;
use disco_provider::{AwsConfig, AwsProvider, LocalProvider, Provider as Machines, ProviderError};
use proto::Spawner;
use smol::lock::Semaphore;
use std::sync::Arc;

/// The maximum number of calls that run at the same time. Further calls wait.
const CALLS_MAX: usize = 3;

/// The provider specified in this node's configuration.
pub(super) struct Provider {
    machines: Arc<dyn Machines>,
    spawner: Spawner,
    replica: ReplicaHandle,
    turns: Arc<Semaphore>,
}

impl Provider {
    /// Does not contact the provider yet.
    ///
    /// # Errors
    /// The provider cannot be created from this configuration.
    pub(super) fn of(
        kind: &ProviderConfig,
        cluster: ClusterId,
        name: String,
        spawner: Spawner,
        replica: ReplicaHandle,
    ) -> Result<Provider, ProviderError> {
        let machines: Arc<dyn Machines> = match kind.clone() {
            ProviderConfig::Local { root, binary } => Arc::new(LocalProvider::new(root, cluster, name, binary).in_daemon()),
            ProviderConfig::Aws { region, endpoint } => {
                Arc::new(AwsProvider::new(&AwsConfig { region, endpoint, credentials_profile: None }, cluster, name)?.with_memory_sizes())
            }
        };
        Ok(Provider { machines, spawner, replica, turns: Arc::new(Semaphore::new(CALLS_MAX)) })
    }

    /// Reports `Input::Provided { id }` when the call has ended.
    pub(super) fn carry_out(&self, id: u64, call: ProviderCall) {
        let (machines, replica, turns) = (self.machines.clone(), self.replica.clone(), self.turns.clone());
        let carried_out = async move {
            let _turn = turns.acquire().await;
            let outcome = helpers::unblock(move || disco_provider::carry_out(&*machines, &call)).await;
            replica.report(Input::Provided { id, outcome });
        };
        self.spawner.0.spawn(carried_out).detach();
    }

    /// The result that every provider call gets if this node has no provider configured.
    pub(crate) fn absent() -> Provided {
        Provided::Failed { why: "this node's configuration names no provider".into(), final_: false }
    }
}
