//! Collects the counters from which the leader computes the load of services.

use super::usage;
use crate::drivers::api::{Api, activity::ActivityKind};
use disco_model::{
    base::ids::{NodeId, TaskNumber},
    io::Input,
    machines::load::LoadCounters,
};
use disco_runner::lease::boot_ms;
use proto::v1;
use std::{collections::BTreeMap, sync::Arc};

/// Carries out `Effect::Measure`.
pub(crate) fn measure(api: &Arc<Api>, id: u64, nodes: Vec<(NodeId, String)>) {
    let ask = |(node, address): (NodeId, String)| {
        let own = api.clone();
        api.peers.spawner().0.spawn(async move {
            Some((node, counters(usage::of_node(&own, node, &address).await.ok()?)))
        })
    };
    let asked: Vec<_> = nodes.into_iter().map(ask).collect();
    let own = api.clone();
    let collected = async move {
        let mut nodes = BTreeMap::new();
        for answer in asked {
            nodes.extend(answer.await);
        }
        own.activity.note(ActivityKind::Routine);
        own.replica.report(Input::Measured { id, nodes });
    };
    api.peers.spawner().0.spawn(collected).detach();
}

fn counters(usage: v1::NodeUsage) -> LoadCounters {
    let busy = |task: &v1::TaskUsage| {
        Some((TaskNumber(task.task.rsplit_once('.')?.1.parse().ok()?), task.busy_us))
    };
    LoadCounters {
        at_ms: boot_ms(),
        busy_us: usage.tasks.iter().filter_map(busy).collect(),
        requests: usage.visitors.into_iter().map(|count| (count.service, count.requests)).collect(),
    }
}
