//! Simulates a firewall between two nodes that need each other, while both reach the leader. The
//! status must name them and no others, and must count neither as lost.

use crate::{
    counts::Count,
    history::{LOOK_EVERY_MS, settle},
    world::World,
};
use disco_model::{
    base::limits::PEER_PROBE_EVERY_MS,
    cluster::node::{NodeRecord, NodeState},
    problem::Problem,
    query::{Answer, Query, QueryResult, Request},
};

/// From the first failed probe to the problem, and from the repair to its end.
const REPORTED_WITHIN_MS: u64 = 20_000;

/// `None`: the cluster has no such pair.
pub fn play_in(world: &mut World) -> Option<()> {
    if pairs(world).is_empty() {
        return None;
    }
    // The timer of an earlier fault would heal this one too.
    world.run_until(world.now + world.options.hide_ms.1.max(world.options.partition_ms.1));
    let candidates = pairs(world);
    let pair = world.rng.pick(&candidates)?.clone();
    let [caller, called] = &pair;
    let from = world.host_of(caller.id)?;
    let to = world.host_of(called.id)?;
    world.note(156, from as u64, || format!("n{from} and n{to} cannot reach each other"));
    world.network.isolate(from, &[to]);
    let turns_ms = world.hosts().len() as u64 * PEER_PROBE_EVERY_MS;
    let end = world.now + turns_ms + REPORTED_WITHIN_MS;
    let is_same = |[a, b]: &[NodeRecord; 2]| a.id == caller.id && b.id == called.id;
    while pairs(world).iter().any(is_same) && is_named(world, &pair) != Some(true) {
        assert!(world.now < end, "violation: no problem says that n{from} cannot reach n{to}");
    }
    world.network.heal();
    let end = world.now + REPORTED_WITHIN_MS;
    while is_named(world, &pair) != Some(false) {
        assert!(world.now < end, "violation: n{from} reaches n{to} again, but the problem stays");
    }
    world.counts.add(Count::PairsCut);
    settle(world);
    Some(())
}

/// The first of each pair needs the second, and neither leads.
fn pairs(world: &World) -> Vec<[NodeRecord; 2]> {
    let mut pairs = Vec::new();
    let Some(leader) = world.leader() else { return pairs };
    let Some(replica) = world.replica(leader) else { return pairs };
    let follows = |node: &&NodeRecord| {
        let host = world.host_of(node.id);
        node.state == NodeState::Ready
            && host.is_some_and(|host| host != leader && world.is_up(host))
    };
    let nodes = Vec::from_iter(replica.state().nodes.servers_and_devices().filter(follows));
    for &caller in &nodes {
        let links = replica.state().link_table_for(caller.id);
        for &called in nodes.iter().filter(|node| node.id != caller.id) {
            let mut tasks = links.targets.values().flat_map(|target| &target.endpoints);
            let are_managers = caller.member.is_some() && called.member.is_some();
            if are_managers || tasks.any(|task| task.node == called.id) {
                pairs.push([caller.clone(), called.clone()]);
            }
        }
    }
    pairs
}

/// Looks at the status after a moment. `None`: no answer.
fn is_named(world: &mut World, pair: &[NodeRecord; 2]) -> Option<bool> {
    world.run_until(world.now + LOOK_EVERY_MS);
    let Answer::Read { view: QueryResult::Status(status), .. } =
        world.ask(None, Request::Read { stale: false, query: Query::Status }, 4_000)?
    else {
        return None;
    };
    let is_of_pair = |name: &String| pair.iter().any(|node| node.name == *name);
    let mut is_named = false;
    for problem in &status.problems {
        match problem {
            Problem::NodeCutOff { node, peers, .. } => {
                assert!(peers.iter().chain([node]).all(is_of_pair), "violation: untrue: {problem}");
                is_named |= *node == pair[1].name;
            }
            Problem::NodeLost { node, .. } => {
                assert!(!is_of_pair(node), "violation: it reaches the leader, but {problem}");
            }
            _ => {}
        }
    }
    Some(is_named)
}
