//! Turns the network troubles that nodes report into problems in the status, and into events. Each
//! trouble is a `NodeTrouble`, such as a full connection table, or a port that another program
//! holds. *Visitors* are clients outside the cluster that use a public service.

use crate::logic::{levels, replica::Replica};
use disco_model::{
    base::ids::NodeId,
    cluster::node::{NodeRecord, NodeState},
    command::Command,
    network::ingress::{FailingSite, VisitorProblem},
    problem::Problem,
    services::log_drain::DrainProblem,
    trouble::NodeTrouble,
};
use std::mem::discriminant;

/// The part of a node that finds a limit. If a report has too many limits, the leader keeps those
/// of the earlier sources.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Source<'a> {
    Ingress,
    Links,
    /// The sender of this service's logs.
    Drain(&'a str),
    FailingSites,
}

impl Source<'_> {
    fn of(limit: &NodeTrouble) -> Source<'_> {
        match limit {
            NodeTrouble::Visitors(_) => Source::Ingress,
            NodeTrouble::Drain(service, _) => Source::Drain(service),
            NodeTrouble::FailingSite(_) => Source::FailingSites,
            _ => Source::Links,
        }
    }
}

impl Replica {
    pub(in crate::logic::replica) fn handle_network_limits(&mut self, limits: Vec<NodeTrouble>) {
        self.replace_own_limits(&Source::Links, limits.into_iter());
    }

    pub(in crate::logic::replica) fn handle_drain_troubles(
        &mut self,
        service: &str,
        troubles: Vec<DrainProblem>,
    ) {
        let limit = |trouble| NodeTrouble::Drain(service.to_owned(), trouble);
        self.replace_own_limits(&Source::Drain(service), troubles.into_iter().map(limit));
    }

    pub(in crate::logic::replica) fn handle_visitor_troubles(
        &mut self,
        troubles: Vec<VisitorProblem>,
    ) {
        self.replace_own_limits(&Source::Ingress, troubles.into_iter().map(NodeTrouble::Visitors));
    }

    pub(in crate::logic::replica) fn handle_failing_sites(&mut self, sites: Vec<FailingSite>) {
        let limits = sites.into_iter().map(NodeTrouble::FailingSite);
        self.replace_own_limits(&Source::FailingSites, limits);
    }

    /// Replaces the network problems that one part of this node (`source`) has found, and retains
    /// those of the other parts. The list stays sorted by source, because the leader cuts a long
    /// list off at its end.
    fn replace_own_limits(
        &mut self,
        source: &Source,
        new_limits: impl Iterator<Item = NodeTrouble>,
    ) {
        let mut limits = self.contact.troubles.list().to_vec();
        limits.retain(|limit| Source::of(limit) != *source);
        let index = limits.partition_point(|limit| Source::of(limit) < *source);
        limits.splice(index..index, new_limits);

        self.record_troubles(self.config.node, limits.clone());
        self.contact.troubles.set(limits);
    }

    /// On the leader, stores the network problems that `node` reports, and requests a plan if one
    /// is a new port conflict.
    ///
    /// A problem that affects the ingress's visitors also becomes an event, but only if the node
    /// had none of that kind before. Otherwise visitors with changing addresses could displace
    /// other events.
    pub(in crate::logic::replica) fn record_troubles(
        &mut self,
        node: NodeId,
        limits: Vec<NodeTrouble>,
    ) {
        let Some(leading) = &mut self.leading else { return };
        let kind_of = |problem: &VisitorProblem| {
            if let VisitorProblem::Limit(limit) = problem {
                Some(discriminant(limit))
            } else {
                None
            }
        };
        let previous = leading.troubles.insert(node, limits.clone()).unwrap_or_default();
        leading
            .troubles
            .retain(|node, list| !list.is_empty() && self.state.nodes.contains_key(node));
        if limits
            .iter()
            .any(|limit| matches!(limit, NodeTrouble::PortInUse(_)) && !previous.contains(limit))
        {
            self.plan_soon();
        }
        let mut known_kinds: Vec<_> = visitor_problems(&previous).map(kind_of).collect();
        for problem in visitor_problems(&limits) {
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
            .map(|(node, limits)| (*node, &limits[..]))
            .chain([(self.config.node, self.contact.troubles.list())]);
        let found = reported
            .flat_map(|(node, limits)| limits.iter().map(move |limit| (node, limit)))
            .filter_map(|(node, limit)| match limit {
                NodeTrouble::PortInUse(found) if self.state.is_new_port_in_use(node, found) => {
                    Some(Command::NodePortInUse { node, found: found.clone() })
                }
                _ => None,
            });
        found.collect::<Vec<_>>().into_iter().for_each(|command| self.propose_soon(command));
    }

    /// Returns the network problems for the status: those that the nodes report, public services
    /// that fail nearly all requests, and public ports whose `at` address no node has.
    pub(in crate::logic::replica) fn network_problems(&self) -> impl Iterator<Item = Problem> {
        let node_problems = self.troubles().flat_map(|(node, limits)| {
            limits.iter().filter_map(|limit| problem(node.clone(), limit.clone()))
        });
        let ports = self
            .state
            .services
            .values()
            .flat_map(|service| service.spec().ports.iter().map(|port| (&service.name, port)));
        node_problems.chain(self.failing_site_problems()).chain(ports.filter_map(
            |(service, port)| {
                let address = port.at.clone()?;
                let port = port.public?.into();
                let missing_address = NodeTrouble::NoAddress { at: address.clone() };
                // A device looks only for the addresses of the services around it.
                let record = self.state.services.get(service)?;
                let is_asked = |node: &NodeRecord| {
                    !node.is_device() || self.state.admits(node, service, record.spec())
                };
                let present = self.state.nodes.values().filter(|it| it.state != NodeState::Lost);
                let no_node_has_it = present
                    .zip(self.troubles())
                    .filter(|(node, _)| is_asked(node))
                    .map(|(_, (_, limits))| limits.contains(&missing_address))
                    .min()?;
                no_node_has_it.then(|| Problem::PortAddressMissing {
                    service: service.clone(),
                    port,
                    address,
                })
            },
        ))
    }

    /// Returns the name of each node that is not lost, with the network problems that it has
    /// reported. Only the leader knows those of other nodes.
    pub(super) fn troubles(&self) -> impl Iterator<Item = (&String, &[NodeTrouble])> {
        self.state.nodes.values().filter(|node| node.state != NodeState::Lost).map(|node| {
            let limits = match node.id == self.config.node {
                true => Some(self.contact.troubles.list()),
                false => self
                    .leading
                    .as_ref()
                    .and_then(|leading| leading.troubles.get(&node.id))
                    .map(Vec::as_slice),
            };
            (&node.name, limits.unwrap_or_default())
        })
    }
}

fn visitor_problems(limits: &[NodeTrouble]) -> impl Iterator<Item = &VisitorProblem> {
    limits.iter().filter_map(|limit| {
        if let NodeTrouble::Visitors(trouble) = limit { Some(trouble) } else { None }
    })
}

/// Converts a network trouble that `node` has reported into a problem for the status. Returns
/// `None` for the kinds that become events, or that are evaluated across all nodes.
fn problem(node: String, limit: NodeTrouble) -> Option<Problem> {
    Some(match limit {
        NodeTrouble::Table { max } => Problem::ConnectionTableFull { node, max },
        NodeTrouble::Proxy { max } => Problem::ProxyFull { node, max },
        // The route from `service` to `target` has used up its share of the proxy's connections.
        // `service` is empty if the connections come from outside the cluster.
        NodeTrouble::Link { service, target, max } => Problem::LinkFull {
            node,
            service: Some(service).filter(|name| !name.is_empty()),
            target,
            max,
        },
        // A log drain sends a service's output to an external collector.
        NodeTrouble::Drain(service, DrainProblem::Fails { reason }) => {
            Problem::LogsNotSent { node, service, why: reason }
        }
        NodeTrouble::Drain(service, DrainProblem::Dropped { bytes }) => {
            Problem::LogsDropped { node, service, bytes }
        }
        // A public port could not be opened.
        NodeTrouble::PortClosed(reason) => Problem::NodePortClosed { node, why: reason },
        // The node could not set up the virtual network of its containers.
        NodeTrouble::NoSwitch { reason } => Problem::NodeNetworkFails { node, why: reason },
        // A limit that concerns clients outside the cluster, which describes itself.
        NodeTrouble::Visitors(VisitorProblem::Limit(limit)) => limit.problem(node),
        NodeTrouble::Visitors(VisitorProblem::Restart)
        | NodeTrouble::FailingSite(_)
        | NodeTrouble::NoAddress { .. }
        | NodeTrouble::PortInUse(_) => return None,
    })
}
