//! Builds the leader's request to the provider to launch a machine.

use super::Replica;
use crate::logic::token;
use disco_model::{ids::OperationId, node::NodeState, query::LaunchRequest};

impl Replica {
    pub(super) fn launch_request(&self, operation: OperationId) -> Option<LaunchRequest> {
        let instance = self.state.instances.get(&operation)?;
        let keyring = self.config.keyring.as_ref()?;
        let ready = self.state.nodes.values().filter(|n| n.member.is_some() && n.state == NodeState::Ready && n.id != self.config.node);
        let mut seeds = vec![self.config.address.clone()];
        seeds.extend(ready.map(|n| n.address.clone()));
        Some(LaunchRequest {
            operation,
            ordinal: instance.ordinal,
            cluster_name: self.state.name.clone(),
            ca: self.state.ca.clone(),
            token: token::launch_token(keyring, &self.state.ca, operation),
            seeds,
            parameters: instance.parameters.clone(),
        })
    }
}
