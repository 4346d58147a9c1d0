//! Builds the leader's request to the provider to launch a machine.

use crate::logic::{replica::Config, state::State, token};
use disco_model::{base::ids::OperationId, cluster::node::NodeState, query::LaunchRequest};

/// Builds the request with which the provider launches the machine of `operation`. It contains what
/// the new node needs to join: the CA, a token that is valid only for this launch, and the
/// addresses of ready Raft members, this node's first. Returns `None` if the launch is unknown, or
/// this node lacks the cluster's keys.
pub(in crate::logic::replica) fn launch_request(
    operation: OperationId,
    state: &State,
    config: &Config,
) -> Option<LaunchRequest> {
    let instance = state.instances.get(&operation)?;
    let keyring = config.keyring.as_ref()?;
    let other_members = state.servers().filter(|node| {
        node.member.is_some() && node.state == NodeState::Ready && node.id != config.node
    });
    let mut seeds = vec![config.address.clone()];
    seeds.extend(other_members.map(|node| node.address.clone()));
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
