//! The scheduler's last step: ranks the nodes that can run a task, and picks the best.

use super::{FreeCapacity, NodeCapacity};
use crate::logic::{plan::cluster::manager_score::ZONE, state::looks_like_peer};
use disco_model::{
    base::ids::NodeId,
    services::{service::ServiceSpec, service_record::ServiceRecord},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// What speaks against a node for a new task. The derived order compares the fields from top to
/// bottom, and the node with the lowest value is chosen.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NodeDrawbacks {
    is_likely_to_fail: bool,
    disk_could_not_fail_over: bool,
    runs_avoided_service: bool,
    is_known_to_lack_memory: bool,
    replicas_in_zone: usize,
    replicas_on_node: usize,
    quorum_peers_on_node: usize,
    overcommits_disk: bool,
    is_not_preferred: bool,
    is_not_previous_node: bool,
    estimated_missing_memory: i128,
    /// The new task may stay on its node for good, so tasks that will soon be gone matter less.
    tasks_that_stay: usize,
    tasks_including_stopping: usize,
    unreserved_memory: Reverse<i128>,
    node: NodeId,
}

impl<'a> FreeCapacity<'a> {
    /// Ranks `candidates`, which are all able to run the task, and returns the best. There must be
    /// at least one. `lacking_disk` lists the nodes whose disk the service's volumes would
    /// overcommit.
    pub(super) fn best_node(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
        lacking_disk: &BTreeMap<NodeId, u64>,
        candidates: Vec<&NodeCapacity>,
    ) -> NodeId {
        // Services such as `etcd1` and `etcd2` need a quorum among themselves, so they should not
        // share a node.
        let quorum_peers = self.likely_quorum_peers(service, spec);
        let previous_node = self.node_of_stopped_predecessor(service, version, spec);

        // A service may prefer the node on which it first ran, or the one with the data of related
        // services.
        let node_of_data =
            |name: &str| self.volume_nodes.get(name).or(self.folder_nodes.get(name)).copied();
        let preferred = if candidates.len() > 1 {
            self.state.preferred_node(service, spec, node_of_data)
        } else {
            None
        };
        let needs_new_disk = self.count_new_disks(spec) > 0;

        // Spread replicas over zones and nodes, except for a single task with a preferred node.
        let spreads = !self.state.is_single(service, spec) || preferred.is_none();
        let replicas_by_zone = self.count_replicas_by_zone(service, version, spec);

        // `NodeDrawbacks` compares its fields in the order in which they are listed here. The node
        // with the lowest value wins.
        let best = candidates.into_iter().min_by_key(|candidate| {
            let node = candidate.node.id;
            let zone = candidate.node.labels.get(ZONE);
            let replicas_in_zone = replicas_by_zone.get(&zone).copied().unwrap_or(0);
            let replicas_on_node = candidate.replicas_of(service, version);
            NodeDrawbacks {
                is_likely_to_fail: self.is_likely_to_fail_on(service, node),
                // A cloud disk can fail over only to another node in the same zone.
                disk_could_not_fail_over: needs_new_disk && self.is_alone_in_disk_zone(node),
                runs_avoided_service: candidate.runs_service_avoided_by(spec),
                is_known_to_lack_memory: self
                    .measured_memory
                    .lacks_memory_for_task(service, spec, node),
                replicas_in_zone: if spreads { replicas_in_zone } else { 0 },
                replicas_on_node: if spreads { replicas_on_node } else { 0 },
                quorum_peers_on_node: candidate
                    .services()
                    .filter(|it| quorum_peers.contains(it))
                    .count(),
                overcommits_disk: lacking_disk.contains_key(&node),
                is_not_preferred: preferred != Some(node),
                is_not_previous_node: previous_node != Some(node),
                // This includes guesses for tasks whose memory use has not been measured yet.
                estimated_missing_memory: self.measured_memory.shortfall(service, spec, node),
                tasks_that_stay: candidate.replica_counts.values().sum(),
                tasks_including_stopping: candidate.tasks,
                unreserved_memory: Reverse(candidate.memory_free),
                node,
            }
        });
        best.expect("the last filter left at least one node").node.id
    }

    /// Returns the services that have the same image as `service`, and look like members of one
    /// quorum with it, such as `etcd1` and `etcd2`. They belong on different nodes.
    fn likely_quorum_peers<'s>(
        &'s self,
        service: &'s str,
        spec: &'s ServiceSpec,
    ) -> BTreeSet<&'s str> {
        let with_same_image = self.state.stateful_services_with_same_image(service, spec);
        let peers = with_same_image.filter(|other| looks_like_peer(service, spec, other));
        peers.map(|peer| peer.name.as_str()).collect()
    }

    /// If an update has stopped the service's only task before starting one of `version`, returns
    /// the old task's node. It is a good choice, because it has the new image or most of its
    /// layers.
    fn node_of_stopped_predecessor(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
    ) -> Option<NodeId> {
        let record = self.state.services.get(service);
        let stops_first =
            !spec.update.start_first || record.is_some_and(ServiceRecord::stops_first_for_memory);
        if !stops_first || !spec.has_one_task() {
            return None;
        }
        let old_task = self
            .state
            .tasks_of(service)
            .find(|task| !task.should_run && task.version != version)?;
        Some(old_task.node)
    }

    /// Counts the replicas of this version of the service in each zone. Nodes without a zone label
    /// count as one zone. The result is empty if the service is not spread over zones.
    fn count_replicas_by_zone(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
    ) -> BTreeMap<Option<&'a String>, usize> {
        let mut counts = BTreeMap::new();
        if spec.spread_zones == Some(true) {
            for capacity in self.nodes.values() {
                let zone = capacity.node.labels.get(ZONE);
                *counts.entry(zone).or_default() += capacity.replicas_of(service, version);
            }
        }
        counts
    }

    /// Returns whether no other available node is in the zone of `node`. A cloud disk can move only
    /// within its zone.
    fn is_alone_in_disk_zone(&self, node: NodeId) -> bool {
        let zone = self.state.disk_zone(node);
        !self.nodes.keys().any(|other| *other != node && self.state.disk_zone(*other) == zone)
    }
}
