//! Defines which server a caller accepts on an outgoing TLS connection. The caller states its
//! expectation before it connects. If another server answers, the handshake fails, so that server
//! never receives a request.
//!
//! It is not enough that the server has a certificate of the cluster, because every worker has one.
//! Two things distinguish the nodes:
//! - The node's key, which is in the replicated node list.
//! - The CA's key, which only managers hold. With this key, a manager signs its own server
//!   certificate, which has the additional DNS name `manager.disco`. A manager signs such
//!   certificates only for itself, so a worker cannot get one.
//!
//! Every place that opens a TLS connection:
//!
//! | caller | code | accepts |
//! |---|---|---|
//! | the user's `disco` | `ctl/src/cluster/client` | a manager that `.disco/managers` names; any manager while the file is missing |
//! | `disco`, at the cluster's `seeds`, if none of those answers | `ctl/src/cluster/client/seeds.rs` | a manager |
//! | a node, for Raft messages, snapshots, membership, forwarded requests, renewals, logs | `drivers/peers` | that node, by id and key |
//! | a node that reports to a manager it knows | `drivers/peers/report.rs` | that node, by id and key |
//! | a node that reports to a seed, or to a node that another node named | `drivers/peers/report.rs` | a manager |
//! | a node that joins | `daemon/startup/join.rs`, `drivers/peers/join.rs` | a manager, by the CA whose digest is in the token |
//! | a device that looks for a statement | `daemon/keys/fleet.rs` | any server, because the statement is signed |
//! | a device that follows a statement | `daemon/keys/fleet.rs` | a manager, by the CA in the statement |
//! | a launched machine that downloads the program, with curl | `agent/provider/src/aws/user_data.sh` | a manager, by the CA in its user data |
//! | `discod links`, which calls the same process on another node | `agent/net/src/links/transport/carrier.rs` | that node, by id |
//! | a node that reads a list of seeds, or asks the cloud | `agent/provider/src/seeds.rs`, `sigv4-ec2` | a server certified by a public web CA |
//! | a node that posts a notice | `drivers/notify.rs` | a server certified by a public web CA |
//! | a node that calls a registry or an ACME CA | `drivers/images`, `drivers/acme` | as above, or by a configured CA |

use super::{Identity, PkiError, Subject};
use disco_model::{base::ids::NodeId, io::AllowedCallers};
use std::sync::{Arc, PoisonError, RwLock};

/// Which server a caller accepts.
#[derive(Clone, Debug)]
pub enum ExpectedServer {
    /// Only the given node. If the caller's node list has a key for that node, the server must
    /// present that key.
    Node(NodeId),
    /// Any manager, or only the given one. The caller need not know the manager's key.
    Manager(Option<NodeId>),
    /// One of the managers listed in the user's `.disco` folder.
    SavedManager(KnownManagers),
}

/// The managers listed in the user's `.disco` folder. While the list is empty, any manager is
/// accepted.
/// Clones share the list, so connections see its changes.
#[derive(Clone, Debug, Default)]
pub struct KnownManagers(Arc<RwLock<Vec<NodeId>>>);

impl KnownManagers {
    /// A list of these managers.
    pub fn new(nodes: Vec<NodeId>) -> KnownManagers {
        KnownManagers(Arc::new(RwLock::new(nodes)))
    }

    /// Replaces the list.
    pub fn replace(&self, nodes: Vec<NodeId>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    fn check(&self, node: NodeId) -> Result<(), PkiError> {
        let managers = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if managers.is_empty() || managers.contains(&node) {
            Ok(())
        } else {
            Err(PkiError::UnknownManager(node))
        }
    }
}

impl ExpectedServer {
    /// Checks that the server is the one that the caller expects. `server` is the content of its
    /// certificate, whose signature has already been verified. `node_list` has the keys of the
    /// cluster's nodes, and the removed nodes. It is empty if the caller does not know them.
    pub(super) fn check(
        &self,
        server: &Identity,
        node_list: &AllowedCallers,
    ) -> Result<(), PkiError> {
        let Subject::Node(node) = server.subject else { return Err(PkiError::NotANode) };

        let must_be_manager = match self {
            ExpectedServer::Node(expected) | ExpectedServer::Manager(Some(expected))
                if *expected != node =>
            {
                return Err(PkiError::OtherNode { found: node, expected: *expected });
            }
            ExpectedServer::Node(_) => false,
            ExpectedServer::Manager(_) => true,
            // The command-line client accepts only the managers that it has saved in its folder.
            ExpectedServer::SavedManager(managers) => {
                managers.check(node)?;
                true
            }
        };

        // If the cluster's node list has a key for this node, the server must present that key.
        let has_wrong_key =
            node_list.nodes.iter().any(|(id, key, ..)| *id == node && *key != server.public_key);
        if has_wrong_key {
            return Err(PkiError::OtherKey(node));
        }
        // A manager needs a manager's certificate, and must not have been removed from the cluster.
        if must_be_manager && (!server.manager || node_list.removed.contains(&node)) {
            Err(PkiError::NotAManager(node))
        } else {
            Ok(())
        }
    }
}
