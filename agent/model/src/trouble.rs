//! The troubles that a node finds with its traffic, such as a full connection table, a port that
//! another program holds, or logs that do not reach their collector.
//!
//! All troubles take one way: in `Input::Troubles` to the node's logic, and in the node's report to
//! the leader, which shows them in the status. This file has all that differs between them on that
//! way.

use super::{
    network::{
        published_port::PortInUse,
        visitor_load::{FailingSite, VisitorLimit, VisitorLoad, VisitorProblem},
    },
    problem::Problem,
    services::log_drain::DrainProblem,
};
use alloc::{string::String, vec, vec::Vec};
use minicbor::{Decode, Encode};

/// A trouble that a node has found. It lasts as long as the node reports it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NodeTrouble {
    /// The kernel's table of connections is full.
    #[n(0)]
    Table {
        #[n(0)]
        max: u64,
    },
    /// The proxy has as many connections as it may have.
    #[n(1)]
    Proxy {
        #[n(0)]
        max: u64,
    },
    /// One link has used up its share of the proxy. An empty `service` stands for visitors.
    #[n(2)]
    Link {
        #[n(0)]
        service: String,
        #[n(1)]
        target: String,
        #[n(2)]
        max: u64,
    },
    /// The node could not set up the virtual network of its containers.
    #[n(3)]
    NoSwitch {
        #[n(0)]
        reason: String,
    },
    /// The machine lacks this address of `LinkTable::port_addresses`.
    #[n(4)]
    NoAddress {
        #[n(0)]
        at: String,
    },
    #[n(5)]
    Visitors(#[n(0)] VisitorProblem),
    /// Why a public port cannot be opened.
    #[n(6)]
    PortClosed(#[n(0)] String),
    #[n(7)]
    PortInUse(#[n(0)] PortInUse),
    /// Unlike `Visitors`, this never enters the log, so it needs no new feature level.
    #[n(8)]
    FailingSite(#[n(0)] FailingSite),
    /// The output of this service does not reach its `logs.to`.
    #[n(240)]
    Drain(#[n(0)] String, #[n(1)] DrainProblem),
}

/// The part of a node that finds a trouble. Each part reports its own list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TroubleSource {
    Ingress,
    Links,
    /// The sender of this service's logs.
    Drain(String),
}

impl NodeTrouble {
    pub fn source(&self) -> TroubleSource {
        use NodeTrouble::*;
        match self {
            Visitors(_) | FailingSite(_) => TroubleSource::Ingress,
            Table { .. } | Proxy { .. } | Link { .. } => TroubleSource::Links,
            NoSwitch { .. } | NoAddress { .. } | PortClosed(_) | PortInUse(_) => {
                TroubleSource::Links
            }
            Drain(service, _) => TroubleSource::Drain(service.clone()),
        }
    }

    /// Returns the key by which a node sorts its troubles. The leader cuts a long list off at its
    /// end, so failing sites come last: they are no fault of the node.
    pub fn rank(&self) -> (bool, TroubleSource) {
        (matches!(self, NodeTrouble::FailingSite(_)), self.source())
    }

    /// Returns the trouble's texts, so that a leader can limit their lengths.
    pub fn texts(&mut self) -> Vec<&mut String> {
        use NodeTrouble::*;
        match self {
            Table { .. } | Proxy { .. } | Visitors(VisitorProblem::Restart) => vec![],
            Link { service, target, .. } => vec![service, target],
            NoSwitch { reason: text } | NoAddress { at: text } | PortClosed(text) => vec![text],
            Visitors(VisitorProblem::Limit(limit)) => match limit {
                VisitorLimit::Share(text) | VisitorLimit::Address(text) => vec![text],
                VisitorLimit::Memory | VisitorLimit::Files => vec![],
            },
            PortInUse(found) => {
                let mut texts = vec![&mut found.holder, &mut found.port.target];
                texts.extend(&mut found.port.at);
                texts
            }
            FailingSite(site) => vec![&mut site.service],
            Drain(service, DrainProblem::Fails { reason }) => vec![service, reason],
            Drain(service, DrainProblem::Dropped { .. }) => vec![service],
        }
    }

    /// Returns the problem that the status shows for this trouble. `node` is the node's name.
    /// `None`: the trouble becomes an event, or the leader evaluates it across all nodes.
    pub fn problem(self, node: String) -> Option<Problem> {
        use NodeTrouble::*;
        Some(match self {
            Table { max } => Problem::ConnectionTableFull { node, max },
            Proxy { max } => Problem::ProxyFull { node, max },
            Link { service, target, max } => {
                let service = Some(service).filter(|name| !name.is_empty());
                Problem::LinkFull { node, service, target, max }
            }
            Drain(service, DrainProblem::Fails { reason }) => {
                Problem::LogsNotSent { node, service, why: reason }
            }
            Drain(service, DrainProblem::Dropped { bytes }) => {
                Problem::LogsDropped { node, service, bytes }
            }
            PortClosed(why) => Problem::NodePortClosed { node, why },
            NoSwitch { reason } => Problem::NodeNetworkFails { node, why: reason },
            Visitors(VisitorProblem::Limit(limit)) => limit.problem(node),
            Visitors(VisitorProblem::Restart)
            | FailingSite(_)
            | NoAddress { .. }
            | PortInUse(_) => {
                return None;
            }
        })
    }
}

impl VisitorLoad {
    /// Returns the troubles that `discod ingress` reports with this load.
    pub fn troubles(&self) -> Vec<NodeTrouble> {
        let limits = self.reached.iter().cloned().map(VisitorProblem::Limit);
        let sites = self.failing_sites.iter().cloned().map(NodeTrouble::FailingSite);
        limits.map(NodeTrouble::Visitors).chain(sites).collect()
    }
}
