//! Keeps the cluster's fixed public address (such as an Elastic IP) on a suitable machine.
//!
//! Moving the address breaks all connections that use it, so it stays on its machine while that
//! machine is suitable, even if the leader changes. The leader only lists the suitable machines.
//! The cloud provider knows which machine has the address, and moves the address if that machine is
//! not in the list.

use crate::logic::plan::{CallKey, Decision, PlanInput, PlannedCall};
use disco_model::{
    cluster::node::{NodeRecord, NodeState},
    machines::instance::{InstanceDesired, InstanceState, ProviderView, parameter},
    problem::Problem,
};

/// If the cluster has a fixed public address, asks the provider to attach it to a suitable machine,
/// unless the provider has recently confirmed that one of them has it.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let Some(address) =
        input.state.launch.get(parameter::ADDRESS).filter(|address| !address.is_empty())
    else {
        return;
    };
    if input.state.destroying || !input.observed.may_call(CallKey::AttachAddress, input.now.mono) {
        return;
    }
    let ids = suitable_machines(input);
    if !ids.is_empty() && !input.observed.attachment.is_among(&ids, input.now.mono) {
        decisions
            .push(Decision::Call(PlannedCall::AttachAddress { ids, address: address.clone() }));
    }
}

/// Returns the provider's ids of the machines that are best suited for the cluster's public
/// address, in order of preference.
///
/// Only the machines of the best rank are returned. Nodes that serve public traffic rank first.
/// Among those, managers rank before workers, because `disco` also uses the address and talks only
/// to managers. Then nodes that are not draining rank first.
fn suitable_machines(input: &PlanInput) -> Vec<String> {
    let state = input.state;
    let ranked = |node: &NodeRecord| {
        let machine = state.instance_of(node.id)?;
        let runs =
            machine.desired == InstanceDesired::Running && machine.state == InstanceState::Running;
        if !runs || !input.is_alive(node) || state.is_leaving(node) {
            return None;
        }
        // Lower tuples are better, and `false` sorts before `true`. So the best rank serves public
        // traffic, is a Raft member (a manager), and is not draining.
        let rank = (
            !state.serves_public_names(node.id),
            node.member.is_none(),
            node.state == NodeState::Draining,
        );
        // Within a rank, prefer the leader itself, then nodes that it has heard from, then older
        // machines. A new leader does not know yet which of the other nodes have died.
        let order = (node.id != input.me, !input.observed.has_heard(node.id), machine.ordinal);
        Some((rank, order, machine.id.clone()?))
    };
    let mut candidates: Vec<_> = state.servers().filter_map(ranked).collect();
    candidates.sort_unstable();
    let Some(&(best_rank, ..)) = candidates.first() else { return Vec::new() };
    candidates.retain(|(rank, ..)| *rank == best_rank);
    candidates.into_iter().map(|(_rank, _order, id)| id).collect()
}

pub(in crate::logic::plan) fn problem(input: &PlanInput) -> Option<Problem> {
    let reason = input.observed.attachment.failure()?;
    Some(Problem::PublicAddressFails { why: reason.into() })
}

/// The launch parameters, and the addresses at which clients outside of the provider's network
/// reach the cluster.
pub(crate) fn provider_view(input: &PlanInput) -> ProviderView {
    let public = |node: &NodeRecord| {
        let listed = input.observed.found(input.state.instance_of(node.id)?.operation)?;
        Some((node.id, listed.public_address.clone().filter(|address| !address.is_empty())?))
    };
    ProviderView {
        launch: input.state.launch.clone(),
        cluster_address: input.observed.attachment.address().map(str::to_owned),
        node_addresses: input.state.servers().filter_map(public).collect(),
    }
}
