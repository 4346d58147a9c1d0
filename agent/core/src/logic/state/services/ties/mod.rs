//! Determines what ties a service to which nodes. A firm tie is a placement constraint, and any
//! other tie is a preference.
//!
//! A Compose file assumes one machine: its folders, its programs and its address. Placement, moves,
//! standbys, mirrors and drains ask here before they choose another one.

mod folder_copies;
mod folders;
mod homes;
mod hosts;
mod removal;

use crate::logic::{kinds, state::State};
use disco_model::{
    base::ids::NodeId,
    services::{
        docker::is_socket,
        service::{Replicas, ServiceSpec, single_of},
        service_record::ServiceRecord,
    },
    volumes::{
        host_paths::PathContent,
        ties::{Tie, TieKind},
    },
};

/// Says what a node has at a path, if that is known.
type PathLookup<'a> = &'a dyn Fn(NodeId, &str) -> Option<PathContent>;

impl State {
    /// Returns all ties of a service. A task needs a node that all firm ties allow.
    pub(crate) fn ties(&self, service: &str, spec: &ServiceSpec) -> Vec<Tie> {
        let mut ties = self.ties_by(service, spec, &|node, path| self.content_at(node, path));
        // Until the upgrade is finished, the state does not know which nodes have files.
        ties.retain(|tie| tie.kind == TieKind::Volume || self.allows(kinds::TIES));
        ties
    }

    /// Like `ties`, for a leader that knows more about paths than the state.
    pub(crate) fn ties_by(
        &self,
        service: &str,
        spec: &ServiceSpec,
        content: PathLookup,
    ) -> Vec<Tie> {
        let of_volume = |name: &str| {
            let nodes = vec![self.volume(name)?.node];
            Some(Tie { kind: TieKind::Volume, name: name.into(), nodes, is_firm: true })
        };
        let mut ties: Vec<Tie> = self.tying_data(spec).filter_map(of_volume).collect();

        let declared = self.owner_of_run(service).map_or(spec, ServiceRecord::spec);
        if declared.replicas == Replicas::EveryNode || spec.builds_on.is_some() {
            return ties;
        }
        ties.extend(self.folder_ties(service, spec, content));
        ties.extend(spec.cdi_devices().filter_map(|device| self.device_tie(device, content)));

        // `place.node` applies only if the named node also has the service's data.
        let named = self.named_nodes(spec);
        let has_data = |node: &NodeId| {
            ties.iter().all(|tie| match tie.kind {
                TieKind::WrittenFolder => tie.nodes == [*node],
                _ => !tie.is_firm || tie.nodes.contains(node),
            })
        };
        if let Some(name) = spec.named_node()
            && named.iter().any(has_data)
        {
            // A Compose file may have had `node.hostname` when that had no effect.
            let is_firm = self.has_firm_ties(service) || !spec.is_of_compose();
            ties.push(Tie { kind: TieKind::NamedNode, name: name.into(), nodes: named, is_firm });
        } else {
            ties.extend(self.host_ties(service, spec, &named, content));
        }
        ties
    }

    /// Returns a CDI device of the service that no node has, given the service's ties.
    pub(crate) fn missing_device<'a>(
        &self,
        service: &str,
        spec: &'a ServiceSpec,
        ties: &[Tie],
    ) -> Option<&'a str> {
        // A service on every node has no ties.
        let declared = self.owner_of_run(service).map_or(spec, ServiceRecord::spec);
        if declared.replicas == Replicas::EveryNode {
            return None;
        }
        spec.cdi_devices().find(|device| ties.iter().all(|tie| tie.name != *device))
    }

    /// The tie to the nodes that have this CDI device. `None`: no node is known to have it.
    fn device_tie(&self, device: &str, content: PathLookup) -> Option<Tie> {
        let has_device = |node: &NodeId| content(*node, device).is_some_and(|it| it.has_files);
        let nodes: Vec<NodeId> = self.nodes.keys().copied().filter(has_device).collect();
        (!nodes.is_empty()).then(|| Tie {
            kind: TieKind::Device,
            name: device.into(),
            nodes,
            is_firm: true,
        })
    }

    /// Returns the ties that come from the service's use of its host. `named` lists the nodes of
    /// `place.node`, to which the service may follow its data later.
    fn host_ties(
        &self,
        service: &str,
        spec: &ServiceSpec,
        named: &[NodeId],
        content: PathLookup,
    ) -> Vec<Tie> {
        let is_single = self.is_single(service, spec);
        // Replicas in cluster.js, or in the host's network, are meant for several machines.
        let uses = spec.uses_of_host();
        let is_in_host_network = uses.iter().any(|(kind, _)| *kind == TieKind::Network);
        if !is_single && (is_in_host_network || !spec.is_of_compose()) {
            return Vec::new();
        }

        let homes = self.homes(service, spec);
        let is_firm = self.has_firm_ties(service) && !homes.is_empty();
        let mut ties = Vec::new();
        for (kind, name) in uses {
            let has_it = |node: &NodeId| content(*node, name).is_some_and(|it| it.has_files);
            // Without a Docker, each node serves that socket itself.
            if is_socket(name) && (spec.chooses_docker_api() || !homes.iter().any(has_it)) {
                continue;
            }
            let mut nodes = [homes.as_slice(), named].concat();
            if nodes.is_empty() {
                nodes.extend(self.oldest_node(spec, has_it));
            }
            if nodes.is_empty() && spec.is_of_compose() && self.has_firm_ties(service) {
                nodes.extend(self.oldest_node(spec, |_| true));
            }
            ties.push(Tie { kind, name: name.into(), nodes, is_firm });
        }

        // Only on the task's own node does a published port see the addresses of its callers.
        let keeps_port =
            spec.is_of_compose() && spec.has_public_port() && !spec.update.insists_on_start_first();
        if is_single && (keeps_port || !spec.may_start_first()) {
            ties.push(Tie {
                kind: TieKind::Home,
                name: String::new(),
                nodes: homes,
                is_firm: false,
            });
        }
        ties.retain(|tie| !tie.nodes.is_empty());
        ties
    }

    /// Returns the tie that keeps a task on this node even if the node is lost. Folders that can be
    /// copied to another node do not count.
    pub(crate) fn binding_tie(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Option<Tie> {
        self.ties(service, spec).into_iter().find(|tie| {
            tie.is_firm
                && tie.nodes == [node]
                && !matches!(tie.kind, TieKind::Folder | TieKind::NewFolder)
        })
    }

    /// What would keep the service from following its volumes to this node.
    pub(crate) fn tie_against(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Option<Tie> {
        let excludes =
            |tie: &Tie| tie.is_firm && !tie.kind.moves_with_volumes() && !tie.nodes.contains(&node);
        self.ties(service, spec).into_iter().find(excludes)
    }

    /// Describes a tie for users, like `it uses the network of n1, which is lost`.
    pub(crate) fn explain_tie(&self, tie: &Tie) -> String {
        let text = |id: &NodeId| match self.nodes.get(id) {
            Some(node) if self.takes_tasks(node) => node.name.clone(),
            _ => self.why_not_there(*id),
        };
        let nodes: Vec<String> = tie.nodes.iter().take(3).map(text).collect();
        tie.kind.explain(&tie.name, &nodes.join(" and "))
    }

    pub(crate) fn explain_with_way_out(&self, tie: &Tie) -> String {
        let way_out = match tie.nodes[..] {
            // Nobody can rename the folder there.
            [node] if tie.kind == TieKind::WrittenFolder && self.is_lost(node) => format!(
                "if it will not return, put a copy of {} on another node, and then run `disco node \
                 rm {}`",
                tie.name, self.nodes[&node].name
            ),
            _ => tie.kind.way_out(&tie.name),
        };
        format!("{}: {way_out}", self.explain_tie(tie))
    }

    fn owner_of_run(&self, service: &str) -> Option<&ServiceRecord> {
        self.services.get(single_of(service)?)
    }

    /// Returns the service's record. For a run or a migration, returns the record of the service
    /// that it belongs to, whose ties and home it shares.
    fn declared_service(&self, service: &str) -> Option<&ServiceRecord> {
        self.owner_of_run(service).or(self.services.get(service))
    }

    fn has_firm_ties(&self, service: &str) -> bool {
        self.declared_service(service).is_none_or(|service| service.has_firm_ties.is_some())
    }
}
