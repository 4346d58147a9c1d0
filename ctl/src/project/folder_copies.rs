//! Compares a mounted folder with its copies, before its services or its node leave.
//!
//! The cluster's own comparison may be old, or lack a large folder. This one can take minutes.

use crate::{
    cluster::client::Client,
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::volumes::ties::TieKind;
use disco_os::folder::sums::{EMPTY, covers};
use proto::v1;
use std::{collections::BTreeSet, net::SocketAddr};

/// The mounted folders that have files on one node.
pub struct Folders<'a> {
    node: &'a v1::Node,
    ties: Vec<(&'a String, &'a v1::Tie)>,
    /// The nodes whose copies count.
    others: Vec<&'a v1::Node>,
}

impl<'a> Folders<'a> {
    pub fn on(status: &'a v1::Status, node: &'a v1::Node) -> Folders<'a> {
        let mut ties = Vec::new();
        for service in &status.services {
            for tie in service.ties.iter().filter(|tie| tie.kind == TieKind::Folder.as_str()) {
                if node.is_alive() && tie.nodes.contains(&node.id) {
                    ties.push((&service.name, tie));
                }
            }
        }
        let others = status.nodes.iter().filter(|other| other.id != node.id && other.is_alive());
        Folders { node, ties, others: others.collect() }
    }

    pub fn used_by(mut self, services: &[String]) -> Folders<'a> {
        self.ties.retain(|(service, _)| services.contains(service));
        self
    }

    pub fn except(mut self, paths: &[String]) -> Folders<'a> {
        self.ties.retain(|(_, tie)| !paths.contains(&tie.name));
        self
    }

    pub fn copied_to(mut self, counts: impl Fn(&v1::Node) -> bool) -> Folders<'a> {
        self.others.retain(|other| counts(other));
        self
    }

    /// Each copy must be whole, because the cluster may choose any of them for a task.
    ///
    /// # Errors
    /// A copy lacks files, or a node cannot tell.
    pub async fn check(self, client: &mut Client) -> Result<(), Failure> {
        let mut seen = BTreeSet::new();
        for (_, tie) in &self.ties {
            let path = &tie.name;
            let mut holders = self.others.clone();
            holders.retain(|other| tie.nodes.contains(&other.id));
            if holders.is_empty() || !seen.insert(path) {
                continue;
            }
            let name = &self.node.name;
            let otherwise = format!(
                "if the folders are meant to differ, set `place: {{ on_each_node: [\"{path}\"] \
                 }}`; `disco node rm {name} --abandon {path}` removes {name} and abandons its \
                 files in that folder"
            );
            let again = |failure: Failure| failure.hint(format!("try again; {otherwise}"));
            let original = own_sums(client, self.node, path).await.map_err(again)?;
            if original == EMPTY {
                continue;
            }
            for other in holders {
                let copy = sums(client, other, path, false).await.map_err(again)?;
                if !covers(&copy, &original) {
                    let why = format!("{path} on {} lacks files that {name} has", other.name);
                    let hint =
                        format!("copy the missing files, for example with `rsync -a`; {otherwise}");
                    return Err(Failure::negative(why).hint(hint));
                }
            }
        }
        Ok(())
    }
}

/// Whether the node has files at this path that would be lost with it. `None`: it cannot tell.
pub async fn has_own_files(client: &mut Client, node: &v1::Node, path: &str) -> Option<bool> {
    own_sums(client, node, path).await.ok().map(|sums| sums != EMPTY)
}

async fn own_sums(client: &mut Client, node: &v1::Node, path: &str) -> Result<Vec<u64>, Failure> {
    // Nodes that reach each other at loopback addresses are on one machine.
    if node.address.parse().is_ok_and(|at: SocketAddr| at.ip().is_loopback()) {
        return Ok(EMPTY.to_vec());
    }
    sums(client, node, path, true).await
}

async fn sums(
    client: &mut Client,
    node: &v1::Node,
    path: &str,
    skips_share: bool,
) -> Result<Vec<u64>, Failure> {
    let what = format!("cannot list the files in {path} on {}", node.name);
    let query = v1::FolderQuery { path: path.into(), skips_share };
    let reply = client.folder_sums(&node.id, query).await.context(&what)?;
    if reply.folder_sums.is_empty() {
        return Err(Failure::negative(what));
    }
    Ok(reply.folder_sums)
}
