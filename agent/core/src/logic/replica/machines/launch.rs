//! Builds the leader's request to the provider to launch a machine.

use crate::logic::{replica::Config, state::State, token};
use disco_model::{base::ids::OperationId, cluster::node::NodeState, query::LaunchRequest};

pub(in crate::logic::replica) fn launch_request(
    operation: OperationId,
    state: &State,
    config: &Config,
) -> Option<LaunchRequest> {
    let instance = state.instances.get(&operation)?;
    let keyring = config.keyring.as_ref()?;
    let ready = state
        .nodes
        .values()
        .filter(|n| n.member.is_some() && n.state == NodeState::Ready && n.id != config.node);
    let mut seeds = vec![config.address.clone()];
    seeds.extend(ready.map(|n| n.address.clone()));
    Some(LaunchRequest {
        operation,
        ordinal: instance.ordinal,
        cluster_name: state.name.clone(),
        ca: state.ca.clone(),
        token: token::launch_token(keyring, &state.ca, operation),
        seeds,
        parameters: instance.parameters.clone(),
    })
}
