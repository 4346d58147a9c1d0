//! Turns the troubles that nodes report into problems in the status, and into events. *Visitors*
//! are clients outside the cluster that use a public service.

use crate::logic::{levels, plan, replica::Replica};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    network::ingress::VisitorProblem,
    problem::Problem,
    trouble::{NodeTrouble, TroubleSource},
};
use std::mem::discriminant;

impl Replica {
    /// Replaces the troubles that one part of this node (`source`) has found, and retains those of
    /// the other parts. The list stays sorted by rank.
    pub(in crate::logic::replica) fn handle_troubles(
        &mut self,
        source: &TroubleSource,
        found: Vec<NodeTrouble>,
    ) {
        let mut troubles = self.contact.troubles.list().to_vec();
        troubles.retain(|trouble| trouble.source() != *source);
        for trouble in found {
            let rank = trouble.rank();
            troubles.insert(troubles.partition_point(|other| other.rank() <= rank), trouble);
        }

        self.record_troubles(self.config.node, troubles.clone());
        self.contact.troubles.set(troubles);
    }

    /// On the leader, stores the troubles that `node` reports, and requests a plan if one
    /// is a new port conflict.
    ///
    /// A problem that affects the ingress's visitors also becomes an event, but only if the node
    /// had none of that kind before. Otherwise visitors with changing addresses could displace
    /// other events.
    pub(in crate::logic::replica) fn record_troubles(
        &mut self,
        node: NodeId,
        troubles: Vec<NodeTrouble>,
    ) {
        let Some(leading) = &mut self.leading else { return };
        let kind_of = |problem: &VisitorProblem| {
            if let VisitorProblem::Limit(limit) = problem {
                Some(discriminant(limit))
            } else {
                None
            }
        };
        let previous = leading.troubles.insert(node, troubles.clone()).unwrap_or_default();
        leading
            .troubles
            .retain(|node, list| !list.is_empty() && self.state.nodes.contains_key(node));
        if troubles.iter().any(|trouble| {
            matches!(trouble, NodeTrouble::PortInUse(_)) && !previous.contains(trouble)
        }) {
            self.plan_soon();
        }
        let mut known_kinds: Vec<_> = visitor_problems(&previous).map(kind_of).collect();
        for problem in visitor_problems(&troubles) {
            if !known_kinds.contains(&kind_of(problem)) && self.state.allows(levels::VISITOR_EVENTS)
            {
                known_kinds.push(kind_of(problem));
                self.propose_soon(Command::NodeVisitors { node, trouble: problem.clone() });
            }
        }
    }

    /// Proposes a command for each public port that a node reports as held by another program,
    /// unless the state has recorded that conflict. The reports of this node count too.
    pub(in crate::logic::replica) fn record_ports_in_use(&mut self) {
        let reported = self
            .leading
            .iter()
            .flat_map(|leading| &leading.troubles)
            .filter(|(node, _)| **node != self.config.node);
        let reported = reported
            .map(|(node, troubles)| (*node, &troubles[..]))
            .chain([(self.config.node, self.contact.troubles.list())]);
        let found = reported
            .flat_map(|(node, troubles)| troubles.iter().map(move |trouble| (node, trouble)))
            .filter_map(|(node, trouble)| match trouble {
                NodeTrouble::PortInUse(found) if self.state.is_new_port_in_use(node, found) => {
                    Some(Command::NodePortInUse { node, found: found.clone() })
                }
                _ => None,
            });
        found.collect::<Vec<_>>().into_iter().for_each(|command| self.propose_soon(command));
    }

    /// Returns the network problems for the status: those that the nodes report, public services
    /// that fail nearly all requests, public ports that bypass the protection of a route, and those
    /// whose `at` address no node has.
    pub(in crate::logic::replica) fn network_problems(&self) -> impl Iterator<Item = Problem> {
        let node_problems = self.troubles().flat_map(|(node, troubles)| {
            troubles.iter().filter_map(|trouble| trouble.clone().problem(node.clone()))
        });
        let ports = self
            .state
            .services
            .values()
            .flat_map(|service| service.spec().ports.iter().map(|port| (&service.name, port)));
        let of_sites =
            self.failing_site_problems().into_iter().chain(plan::bypass_problems(&self.state));
        node_problems.chain(of_sites).chain(ports.filter_map(|(service, port)| {
            let address = port.at.clone()?;
            let port = port.public?.into();
            let missing_address = NodeTrouble::NoAddress { at: address.clone() };
            // A device looks only for the addresses of the services around it.
            let record = self.state.services.get(service)?;
            let is_asked = |node: &NodeRecord| {
                !node.is_device() || self.state.admits(node, service, record.spec())
            };
            let present =
                self.state.nodes.servers_and_devices().filter(|it| it.state != NodeState::Lost);
            let no_node_has_it = present
                .zip(self.troubles())
                .filter(|(node, _)| is_asked(node))
                .map(|(_, (_, troubles))| troubles.contains(&missing_address))
                .min()?;
            no_node_has_it.then(|| Problem::PortAddressMissing {
                service: service.clone(),
                port,
                address,
            })
        }))
    }

    /// Returns the name of each node that is not lost, with the troubles that it has
    /// reported. Only the leader knows those of other nodes.
    pub(super) fn troubles(&self) -> impl Iterator<Item = (&String, &[NodeTrouble])> {
        self.state.nodes.servers_and_devices().filter(|node| node.state != NodeState::Lost).map(
            |node| {
                let troubles = match node.id == self.config.node {
                    true => Some(self.contact.troubles.list()),
                    false => self
                        .leading
                        .as_ref()
                        .and_then(|leading| leading.troubles.get(&node.id))
                        .map(Vec::as_slice),
                };
                (&node.name, troubles.unwrap_or_default())
            },
        )
    }
}

fn visitor_problems(troubles: &[NodeTrouble]) -> impl Iterator<Item = &VisitorProblem> {
    troubles.iter().filter_map(|trouble| {
        if let NodeTrouble::Visitors(problem) = trouble { Some(problem) } else { None }
    })
}
