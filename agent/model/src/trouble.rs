//! The troubles that a node finds with its traffic, such as a full connection table, a port that
//! another program holds, or logs that do not reach their collector.

use super::{
    network::{
        published_port::PortInUse,
        visitor_load::{FailingSite, VisitorProblem},
    },
    services::log_drain::DrainProblem,
};
use alloc::string::String;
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
