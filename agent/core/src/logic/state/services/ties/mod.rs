//! Determines on which nodes a service may run. A Compose file assumes one machine, with its
//! folders, sockets and address, so a service cannot always move to another.
//!
//! A `PlacementConstraint`, or *tie*, is one reason to run only on certain nodes, such as a volume
//! or a mounted socket. It is a hard constraint if it `is_required`, and otherwise a preference.
//! A service's *home* is the node on which it first ran.

mod folder_copies;
mod folders;
mod homes;
mod hosts;
mod removal;

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    services::{
        docker::is_socket,
        service::{Replicas, ServiceSpec, service_of_one_off},
        service_record::ServiceRecord,
    },
    volumes::{
        host_paths::PathContent,
        ties::{ConstraintKind, PlacementConstraint},
    },
};

/// Says what a node has at a path, if that is known.
type PathLookup<'a> = &'a dyn Fn(NodeId, &str) -> Option<PathContent>;

/// Whether `node` has all the volumes, folders and devices that `ties` require. A folder that the
/// service has written to must be on this node alone.
fn has_all_data(node: NodeId, ties: &[PlacementConstraint]) -> bool {
    ties.iter().all(|tie| match tie.kind {
        ConstraintKind::WrittenFolder => tie.nodes == [node],
        _ => !tie.is_required || tie.nodes.contains(&node),
    })
}

/// Whether a service with one task prefers to stay on its home node when it is updated.
fn prefers_home_during_update(spec: &ServiceSpec) -> bool {
    // Another node gains nothing if the update stops the old task first anyway.
    if !spec.may_start_first() {
        return true;
    }
    // A port that Compose publishes sees the addresses of its callers only on the task's own node.
    spec.is_from_compose() && spec.has_public_port() && !spec.update.insists_on_start_first()
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns all ties of a service. A tie is a reason to run only on certain nodes, such as a
    /// volume or a mounted socket. A task needs a node that all ties with `is_required` allow; the
    /// other ties are preferences.
    pub(crate) fn ties(&self, service: &str, spec: &ServiceSpec) -> Vec<PlacementConstraint> {
        let mut ties =
            self.ties_from_reports(service, spec, &|node, path| self.content_at(node, path));
        // Until the upgrade is finished, the state does not know which nodes have files.
        ties.retain(|tie| tie.kind == ConstraintKind::Volume || self.allows(levels::TIES));
        ties
    }

    /// Returns the ties (placement constraints and preferences) of a service. They come from its
    /// volumes, its bind mounts, its devices, the node named in its option `place.node`, and the
    /// sockets or the network of its machine.
    ///
    /// `report_of` returns a node's last report on a host path, such as whether there are files.
    /// The leader passes its own lookup, because it knows more reports than the replicated state
    /// does.
    pub(crate) fn ties_from_reports(
        &self,
        service: &str,
        spec: &ServiceSpec,
        report_of: PathLookup,
    ) -> Vec<PlacementConstraint> {
        let volume_tie = |name: &str| {
            let nodes = vec![self.volume(name)?.node];
            Some(PlacementConstraint {
                kind: ConstraintKind::Volume,
                name: name.into(),
                nodes,
                is_required: true,
            })
        };
        let mut ties: Vec<PlacementConstraint> =
            self.node_bound_data(spec).filter_map(volume_tie).collect();

        // Only volumes restrict an image build, or a service that runs on every node.
        let is_build = spec.builds_on.is_some();
        if is_build || self.is_on_every_node(service, spec) {
            return ties;
        }
        // Only servers are asked what they have at a path, so each device uses what it has.
        if !self.has_devices_for(service, spec) {
            ties.extend(self.folder_ties(service, spec, report_of));
            ties.extend(spec.cdi_devices().filter_map(|device| self.device_tie(device, report_of)));
        }

        let requested_nodes = self.named_nodes(service, spec);
        // Obey the option `place.node` only if a node of that name also has the service's data.
        if let Some(name) = spec.named_node()
            && requested_nodes.iter().any(|node| has_all_data(*node, &ties))
        {
            ties.push(self.named_node_tie(service, spec, name, requested_nodes));
        } else {
            // No choice by the user applies, so keep the service on the machine whose sockets or
            // network it uses.
            ties.extend(self.host_ties(service, spec, &requested_nodes, report_of));
        }
        ties
    }

    /// Whether the service runs one replica on every node. For the temporary service that `disco
    /// run web` creates, this answers for `web`.
    fn is_on_every_node(&self, service: &str, spec: &ServiceSpec) -> bool {
        let declared_spec = self.owner_of_run(service).map_or(spec, ServiceRecord::spec);
        declared_spec.replicas == Replicas::EveryNode
    }

    /// Returns the constraint that places a service on the node that the user has named in its
    /// option `place.node`. `name` is the option's value, and `nodes` are the nodes that match it.
    fn named_node_tie(
        &self,
        service: &str,
        spec: &ServiceSpec,
        name: &str,
        nodes: Vec<NodeId>,
    ) -> PlacementConstraint {
        // In a Compose file, this option is written `node.hostname`, which older Disco releases
        // ignored. So for a Compose service that such a release has created, it is only a
        // preference. `has_firm_ties` is false for the services from those releases.
        let is_from_older_release = !self.has_firm_ties(service);
        let is_only_preference = is_from_older_release && spec.is_from_compose();
        PlacementConstraint {
            kind: ConstraintKind::NamedNode,
            name: name.into(),
            nodes,
            is_required: !is_only_preference,
        }
    }

    /// Returns the constraint that limits a service to the nodes that have the CDI device `device`,
    /// or `None` if no node is known to have it. `report_of` says what a node has at a path or
    /// device name.
    fn device_tie(&self, device: &str, report_of: PathLookup) -> Option<PlacementConstraint> {
        let has_device = |node: &NodeId| report_of(*node, device).is_some_and(|it| it.has_files);
        let nodes: Vec<NodeId> =
            self.nodes.ids_of_servers_and_devices().copied().filter(has_device).collect();
        (!nodes.is_empty()).then(|| PlacementConstraint {
            kind: ConstraintKind::Device,
            name: device.into(),
            nodes,
            is_required: true,
        })
    }

    /// Returns the placement constraints of a service that uses its machine: a mounted socket, the
    /// host network, or Docker's `host-gateway` address. Another machine would offer other programs
    /// and another address, so the service stays on its home node, where it first ran.
    ///
    /// `named_nodes` are the nodes in the option `place.node`. They are allowed besides the home,
    /// so that the service can go there once the user has moved its data. `report_of` says what a
    /// node has at a path.
    fn host_ties(
        &self,
        service: &str,
        spec: &ServiceSpec,
        named_nodes: &[NodeId],
        report_of: PathLookup,
    ) -> Vec<PlacementConstraint> {
        let has_one_task = self.is_single(service, spec);
        let host_uses = spec.host_dependencies();
        let is_in_host_network = host_uses.iter().any(|(kind, _)| *kind == ConstraintKind::Network);
        // Compose assumes one machine, so its replicas stay together, unless they would compete for
        // the host's ports. Other replicas are free to spread over the nodes.
        let keeps_replicas_together = spec.is_from_compose() && !is_in_host_network;
        if !has_one_task && !keeps_replicas_together {
            return Vec::new();
        }

        // A service normally has one home. Without any, it gets only preferences. So does a service
        // from an older release (`has_firm_ties` is false), so that it can still fail over.
        let homes = self.homes(service, spec);
        let is_required = self.has_firm_ties(service) && !homes.is_empty();
        let mut ties = Vec::new();
        for (kind, name) in host_uses {
            // For a socket, `has_files` means that the socket exists on that node.
            let has_path = |node: &NodeId| report_of(*node, name).is_some_and(|it| it.has_files);

            // Every node emulates Docker's API. So Docker's socket is no constraint if the service
            // has opted for that emulation, or if its home has no real Docker anyway.
            // `is_socket` matches only the API socket of Docker or Podman.
            let is_docker_socket = is_socket(name);
            if is_docker_socket && (spec.chooses_docker_api() || !homes.iter().any(has_path)) {
                continue;
            }

            let mut nodes = [homes.as_slice(), named_nodes].concat();
            if nodes.is_empty() {
                nodes.extend(self.node_for_first_placement(service, spec, has_path));
            }
            ties.push(PlacementConstraint { kind, name: name.into(), nodes, is_required });
        }

        // An update may put the new task on another node, so that both tasks can run at once. Some
        // services prefer their home anyway, such as those whose old task must stop first.
        if has_one_task && prefers_home_during_update(spec) {
            ties.push(PlacementConstraint {
                kind: ConstraintKind::Home,
                name: String::new(),
                nodes: homes,
                is_required: false,
            });
        }
        ties.retain(|tie| !tie.nodes.is_empty());
        ties
    }

    /// Chooses the preferred node for a service that uses its host, but has no home yet: the
    /// oldest node that `has_socket`, the socket that the service mounts. Failing that, a
    /// Compose service prefers the oldest node of all, unless it dates from a release without
    /// such constraints.
    fn node_for_first_placement(
        &self,
        service: &str,
        spec: &ServiceSpec,
        has_socket: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        if let Some(node) = self.oldest_node(service, spec, has_socket) {
            return Some(node);
        }
        if spec.is_from_compose() && self.has_firm_ties(service) {
            return self.oldest_node(service, spec, |_| true);
        }
        None
    }

    /// Returns a placement constraint that allows only `node`, and therefore keeps the service's
    /// task there even if the node is lost. Folders that a user can copy to another node do not
    /// count.
    pub(crate) fn constraint_pinning_to_node(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Option<PlacementConstraint> {
        self.ties(service, spec).into_iter().find(|tie| {
            tie.is_required
                && tie.nodes == [node]
                && !matches!(tie.kind, ConstraintKind::Folder | ConstraintKind::NewFolder)
        })
    }

    /// Returns a placement constraint that would keep the service from following its volumes to
    /// `node`, such as a socket of its current node. `None` means that the service can follow.
    pub(crate) fn constraint_excluding_node(
        &self,
        service: &str,
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Option<PlacementConstraint> {
        let excludes = |tie: &PlacementConstraint| {
            tie.is_required && !tie.kind.moves_with_volumes() && !tie.nodes.contains(&node)
        };
        self.ties(service, spec).into_iter().find(excludes)
    }

    /// Describes a tie for users, like `it uses the network of n1, which is lost`.
    pub(crate) fn describe_placement_constraint(&self, tie: &PlacementConstraint) -> String {
        let text = |id: &NodeId| match self.nodes.get(id) {
            Some(node) if self.takes_tasks(node) => node.name.clone(),
            _ => self.describe_unavailable_node(*id),
        };
        let nodes: Vec<String> = tie.nodes.iter().take(3).map(text).collect();
        tie.kind.explain(&tie.name, &nodes.join(" and "))
    }

    /// Describes a placement constraint for users, followed by advice on how to let the service run
    /// on another node.
    pub(crate) fn describe_constraint_with_advice(&self, tie: &PlacementConstraint) -> String {
        let advice = match tie.nodes[..] {
            // The usual advice includes renaming the old folder, which is impossible on a lost
            // node.
            [node] if tie.kind == ConstraintKind::WrittenFolder && self.is_lost(node) => format!(
                "if it will not return, put a copy of {} on another node, and then run `disco node \
                 rm {}`",
                tie.name, self.nodes[&node].name
            ),
            _ => tie.kind.removal_hint(&tie.name),
        };
        format!("{}: {advice}", self.describe_placement_constraint(tie))
    }

    /// If `service` is a temporary service, such as that of `disco run` or of a migration, returns
    /// the declared service that it belongs to.
    fn owner_of_run(&self, service: &str) -> Option<&ServiceRecord> {
        self.services.get(service_of_one_off(service)?)
    }

    /// Returns the service's record. For a run or a migration, returns the record of the service
    /// that it belongs to, whose ties and home it shares.
    fn declared_service(&self, service: &str) -> Option<&ServiceRecord> {
        self.owner_of_run(service).or(self.services.get(service))
    }

    /// Whether the service's use of its host and of writable folders restricts its placement. For a
    /// service from an older release, these are only preferences, so that it can still fail over.
    fn has_firm_ties(&self, service: &str) -> bool {
        self.declared_service(service)
            .is_none_or(|service| service.has_strict_constraints.is_some())
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns a CDI device (such as a GPU) that the service needs, but that no node is known to
    /// have. `ties` are the service's placement constraints. They contain one for each device that
    /// some node has, so a device without one is missing.
    pub(crate) fn missing_device<'a>(
        &self,
        service: &str,
        spec: &'a ServiceSpec,
        ties: &[PlacementConstraint],
    ) -> Option<&'a str> {
        // These services get no ties to CDI devices, so their absence means nothing.
        if self.is_on_every_node(service, spec) || self.has_devices_for(service, spec) {
            return None;
        }
        spec.cdi_devices().find(|device| ties.iter().all(|tie| tie.name != *device))
    }
}
