//! Turns the limits that nodes have reached in their networks into problems and events.

use crate::logic::{kinds, replica::Replica};
use disco_model::{
    base::ids::NodeId,
    cluster::node::NodeState,
    command::Command,
    network::{
        ingress::{FailingSite, VisitorProblem},
        table::NetworkLimit,
    },
    problem::Problem,
    services::log_drain::DrainProblem,
};
use std::mem::discriminant;

/// The part of a node that finds a limit. If a report has too many limits, the leader keeps those of
/// the earlier sources.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Source<'a> {
    Ingress,
    Links,
    /// The sender of this service's logs.
    Drain(&'a str),
    FailingSites,
}

impl Source<'_> {
    fn of(limit: &NetworkLimit) -> Source<'_> {
        match limit {
            NetworkLimit::Visitors(_) => Source::Ingress,
            NetworkLimit::Drain(service, _) => Source::Drain(service),
            NetworkLimit::FailingSite(_) => Source::FailingSites,
            _ => Source::Links,
        }
    }
}

impl Replica {
    pub(in crate::logic::replica) fn handle_network_limits(&mut self, limits: Vec<NetworkLimit>) {
        self.replace_own_limits(&Source::Links, limits.into_iter());
    }

    pub(in crate::logic::replica) fn handle_drain_troubles(
        &mut self,
        service: &str,
        troubles: Vec<DrainProblem>,
    ) {
        let limit = |trouble| NetworkLimit::Drain(service.to_owned(), trouble);
        self.replace_own_limits(&Source::Drain(service), troubles.into_iter().map(limit));
    }

    pub(in crate::logic::replica) fn handle_visitor_troubles(
        &mut self,
        troubles: Vec<VisitorProblem>,
    ) {
        self.replace_own_limits(&Source::Ingress, troubles.into_iter().map(NetworkLimit::Visitors));
    }

    pub(in crate::logic::replica) fn handle_failing_sites(&mut self, sites: Vec<FailingSite>) {
        let limits = sites.into_iter().map(NetworkLimit::FailingSite);
        self.replace_own_limits(&Source::FailingSites, limits);
    }

    /// Replaces this node's limits from one source, and keeps those from the other sources.
    fn replace_own_limits(&mut self, source: &Source, new: impl Iterator<Item = NetworkLimit>) {
        let mut limits = self.contact.network_limits.list().to_vec();
        limits.retain(|limit| Source::of(limit) != *source);
        let at = limits.partition_point(|limit| Source::of(limit) < *source);
        limits.splice(at..at, new);

        self.record_network_limits(self.config.node, limits.clone());
        self.contact.network_limits.set(limits);
    }

    /// A trouble of visitors is an event only if the node had none of its kind, so that changing
    /// addresses cannot displace other events.
    pub(in crate::logic::replica) fn record_network_limits(
        &mut self,
        node: NodeId,
        limits: Vec<NetworkLimit>,
    ) {
        let Some(leading) = &mut self.leading else { return };
        let kind = |trouble: &VisitorProblem| {
            if let VisitorProblem::Limit(limit) = trouble {
                Some(discriminant(limit))
            } else {
                None
            }
        };
        let before = leading.network_limits.insert(node, limits.clone()).unwrap_or_default();
        leading
            .network_limits
            .retain(|node, list| !list.is_empty() && self.state.nodes.contains_key(node));
        if limits
            .iter()
            .any(|limit| matches!(limit, NetworkLimit::PortInUse(_)) && !before.contains(limit))
        {
            self.plan_soon();
        }
        let mut known: Vec<_> = of_visitors(&before).map(kind).collect();
        for trouble in of_visitors(&limits) {
            if !known.contains(&kind(trouble)) && self.state.allows(kinds::VISITOR_EVENTS) {
                known.push(kind(trouble));
                self.propose_soon(Command::NodeVisitors { node, trouble: trouble.clone() });
            }
        }
    }

    /// Queues each port that a node reports as in use, until the state has it.
    pub(in crate::logic::replica) fn record_ports_in_use(&mut self) {
        let reported = self
            .leading
            .iter()
            .flat_map(|leading| &leading.network_limits)
            .filter(|(node, _)| **node != self.config.node);
        let reported = reported
            .map(|(node, limits)| (*node, &limits[..]))
            .chain([(self.config.node, self.contact.network_limits.list())]);
        let found = reported
            .flat_map(|(node, limits)| limits.iter().map(move |limit| (node, limit)))
            .filter_map(|(node, limit)| match limit {
                NetworkLimit::PortInUse(found) if self.state.is_new_port_in_use(node, found) => {
                    Some(Command::NodePortInUse { node, found: found.clone() })
                }
                _ => None,
            });
        found.collect::<Vec<_>>().into_iter().for_each(|command| self.propose_soon(command));
    }

    pub(in crate::logic::replica) fn network_problems(&self) -> impl Iterator<Item = Problem> {
        let of_nodes = self.network_limits().flat_map(|(node, limits)| {
            limits.iter().filter_map(|limit| problem(node.clone(), limit.clone()))
        });
        let ports = self
            .state
            .services
            .values()
            .flat_map(|service| service.spec().ports.iter().map(|port| (&service.name, port)));
        of_nodes.chain(self.failing_site_problems()).chain(ports.filter_map(|(service, port)| {
            let address = port.at.clone()?;
            let port = port.public?.into();
            let lack = NetworkLimit::NoAddress { at: address.clone() };
            let all_lack = self.network_limits().map(|(_, limits)| limits.contains(&lack)).min()?;
            all_lack.then(|| Problem::PortAddressMissing {
                service: service.clone(),
                port,
                address,
            })
        }))
    }

    /// By the name of each node that is not lost.
    pub(super) fn network_limits(&self) -> impl Iterator<Item = (&String, &[NetworkLimit])> {
        self.state.nodes.values().filter(|node| node.state != NodeState::Lost).map(|node| {
            let limits = match node.id == self.config.node {
                true => Some(self.contact.network_limits.list()),
                false => self
                    .leading
                    .as_ref()
                    .and_then(|leading| leading.network_limits.get(&node.id))
                    .map(Vec::as_slice),
            };
            (&node.name, limits.unwrap_or_default())
        })
    }
}

fn of_visitors(limits: &[NetworkLimit]) -> impl Iterator<Item = &VisitorProblem> {
    limits.iter().filter_map(|limit| {
        if let NetworkLimit::Visitors(trouble) = limit { Some(trouble) } else { None }
    })
}

fn problem(node: String, limit: NetworkLimit) -> Option<Problem> {
    Some(match limit {
        NetworkLimit::Table { max } => Problem::ConnectionTableFull { node, max },
        NetworkLimit::Proxy { max } => Problem::ProxyFull { node, max },
        NetworkLimit::Link { service, target, max } => Problem::LinkFull {
            node,
            service: Some(service).filter(|name| !name.is_empty()),
            target,
            max,
        },
        NetworkLimit::Drain(service, DrainProblem::Fails { why }) => {
            Problem::LogsNotSent { node, service, why }
        }
        NetworkLimit::Drain(service, DrainProblem::Dropped { bytes }) => {
            Problem::LogsDropped { node, service, bytes }
        }
        NetworkLimit::PortClosed(why) => Problem::NodePortClosed { node, why },
        NetworkLimit::NoSwitch { why } => Problem::NodeNetworkFails { node, why },
        NetworkLimit::Visitors(VisitorProblem::Limit(limit)) => limit.problem(node),
        NetworkLimit::Visitors(VisitorProblem::Restart)
        | NetworkLimit::FailingSite(_)
        | NetworkLimit::NoAddress { .. }
        | NetworkLimit::PortInUse(_) => return None,
    })
}
