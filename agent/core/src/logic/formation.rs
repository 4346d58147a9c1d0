//! Decides whether a node that finds no cluster creates a new one.
//!
//! A node searches for a cluster at its *seeds*, which are configured addresses of nodes. If
//! several nodes without a cluster see each other, only the one with the lowest id creates a
//! cluster. The others keep searching until they find that cluster.

use disco_model::base::ids::NodeId;

pub struct ClusterFormation {
    node: NodeId,
    window_ms: u64,
    deadline: u64,
    /// True if a node with a lower id was seen in the current search window.
    must_defer_to_others: bool,
    has_seen_cluster: bool,
}

/// The result of an unsuccessful search: the node asked every seed (a configured address of another
/// node), and was not admitted.
#[derive(Clone, Debug, Default)]
pub struct SeedSearchResult {
    /// Other nodes that are not in a cluster either.
    pub nodes_without_cluster: Vec<NodeId>,
    /// True if a cluster with the CA that this node trusts has answered, but cannot admit nodes at
    /// the moment.
    pub has_found_cluster: bool,
    /// True if the seeds have addresses but none of them leads to this node, or if the seeds cannot
    /// be looked up. No other node would find a cluster that this node creates, and the addresses
    /// may belong to a cluster that is switched off.
    pub is_not_a_seed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormationStep {
    SearchAgain,
    CreateCluster,
}

impl ClusterFormation {
    /// Begins the search. `window_ms` is how long to look for other nodes and clusters.
    pub fn new(node: NodeId, window_ms: u64, now: u64) -> ClusterFormation {
        ClusterFormation {
            node,
            window_ms,
            deadline: now + window_ms,
            must_defer_to_others: false,
            has_seen_cluster: false,
        }
    }

    /// Decides, after an unsuccessful `search` for a cluster, whether to search again or to create
    /// one. `now` is the time when the search ended.
    pub fn next_step(&mut self, search: &SeedSearchResult, now: u64) -> FormationStep {
        // A cluster may answer but admit no node for now, because it has no leader or is full.
        // Never create a second cluster then, however long the wait.
        self.has_seen_cluster |= search.has_found_cluster;

        // Other nodes search only at the seeds. If this node is not a seed, they would never find
        // its cluster.
        let sees_lower_id = search.nodes_without_cluster.iter().any(|id| *id < self.node);
        self.must_defer_to_others |= search.is_not_a_seed || sees_lower_id;

        if self.has_seen_cluster || now < self.deadline {
            return FormationStep::SearchAgain;
        }
        if !self.must_defer_to_others {
            return FormationStep::CreateCluster;
        }
        // Another node should create the cluster. That node may disappear instead, so decide afresh
        // after another period of searching.
        self.must_defer_to_others = false;
        self.deadline = now + self.window_ms;
        FormationStep::SearchAgain
    }
}
