//! Decides which certificate a server must present before this node sends it a report. The
//! requirement depends on how this node learned the server's address.

use disco_model::query::ManagerAddress;
use disco_pki::ExpectedServer;

/// A node to ask, or an address where a node may be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReportTarget {
    pub way: ManagerAddress,
    /// Whether we already knew before this report that the node is a manager.
    pub known: bool,
}

impl ReportTarget {
    /// Returns the identity that the server must prove. A node that was already known as a manager
    /// must show its own key. Any other server must prove that it is a manager: otherwise a worker
    /// could name itself or another worker as the leader, and give orders to this node.
    pub(super) fn expected(&self) -> ExpectedServer {
        match self.way.node {
            Some(node) if self.known => ExpectedServer::Node(node),
            other => ExpectedServer::Manager(other),
        }
    }
}
