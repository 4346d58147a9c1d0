//! Checks that no files are lost when services leave a node on which they bind-mount a host folder.
//! Other nodes may have a folder at the same path, called a copy here, which the services would
//! use.
//!
//! The cluster compares such folders in the background, but its result may be old, and it may skip
//! large folders. So this module makes a fresh and complete comparison, which can take minutes.

use crate::{
    cluster::client::Client,
    terminal::message::{Failure, FailureContext as _},
};
use disco_model::{base::shell, volumes::ties::ConstraintKind};
use disco_os::folder::sums::{EMPTY, covers};
use proto::v1;
use std::{collections::BTreeSet, net::SocketAddr};

/// The mounted folders that have files on one node.
pub struct Folders<'a> {
    node: &'a v1::Node,
    mounted_folders: Vec<(&'a String, &'a v1::Tie)>,
    /// The other nodes whose copies are compared with this node's folders.
    others: Vec<&'a v1::Node>,
}

impl<'a> Folders<'a> {
    /// Collects the bind-mounted folders that have files on `node`, which is about to lose its
    /// services. Each comes from a tie, the rule that keeps a service on the nodes with its files.
    /// A node that is not alive cannot be compared, so it gets none.
    pub fn on(status: &'a v1::Status, node: &'a v1::Node) -> Folders<'a> {
        let mut ties = Vec::new();
        for service in &status.services {
            for tie in service.ties.iter().filter(|tie| tie.kind == ConstraintKind::Folder.as_str())
            {
                if node.is_alive() && tie.nodes.contains(&node.id) {
                    ties.push((&service.name, tie));
                }
            }
        }
        let others = status.servers().filter(|other| other.id != node.id && other.is_alive());
        Folders { node, mounted_folders: ties, others: others.collect() }
    }

    pub fn used_by(mut self, services: &[String]) -> Folders<'a> {
        self.mounted_folders.retain(|(service, _)| services.contains(service));
        self
    }

    pub fn except(mut self, paths: &[String]) -> Folders<'a> {
        self.mounted_folders.retain(|(_, tie)| !paths.contains(&tie.name));
        self
    }

    pub fn counting_only_copies_on(mut self, counts: impl Fn(&v1::Node) -> bool) -> Folders<'a> {
        self.others.retain(|other| counts(other));
        self
    }

    /// Checks that no files are lost if the services leave this node: wherever another node has one
    /// of the folders too, its copy must contain all of this node's files. Every copy must be
    /// complete, because the cluster may choose any of them for a task. Folders without a copy are
    /// skipped.
    ///
    /// # Errors
    /// A copy lacks files, or a node cannot list them.
    pub async fn check(self, client: &mut Client) -> Result<(), Failure> {
        let mut seen = BTreeSet::new();
        for (_service, folder) in &self.mounted_folders {
            // `folder.nodes` are the nodes that have files at this path.
            let path = &folder.name;
            let mut holders = self.others.clone();
            holders.retain(|holder| folder.nodes.contains(&holder.id));
            if holders.is_empty() || !seen.insert(path) {
                continue;
            }
            let name = &self.node.name;
            let alternatives = format!(
                "if the folders are meant to differ, set `place: {{ on_each_node: [\"{path}\"] \
                 }}`; `disco node rm {name} --abandon {}` removes {name} and abandons its \
                 files in that folder",
                shell::word(&path)
            );
            let with_retry_hint =
                |failure: Failure| failure.hint(format!("try again; {alternatives}"));
            // Files on a network share are not lost with the node, so they count as an empty
            // folder.
            let original = checksums_of_unshared_files(client, self.node, path)
                .await
                .map_err(with_retry_hint)?;
            if original == EMPTY {
                continue;
            }
            // A copy, in contrast, is just as good if it lies on a network share.
            let skips_network_share = false;
            for holder in holders {
                let copy = checksums(client, holder, path, skips_network_share)
                    .await
                    .map_err(with_retry_hint)?;
                if !covers(&copy, &original) {
                    let reason = format!("{path} on {} lacks files that {name} has", holder.name);
                    let hint = format!(
                        "copy the missing files, for example with `rsync -a`; {alternatives}"
                    );
                    return Err(Failure::negative(reason).hint(hint));
                }
            }
        }
        Ok(())
    }
}

/// Whether `node` has files at `path` that would be lost with it. Returns `None` if the node cannot
/// list them.
pub async fn has_own_files(client: &mut Client, node: &v1::Node, path: &str) -> Option<bool> {
    checksums_of_unshared_files(client, node, path).await.ok().map(|sums| sums != EMPTY)
}

/// Returns the checksums of the files at `path` that only this node's machine holds. A network
/// share counts as empty.
async fn checksums_of_unshared_files(
    client: &mut Client,
    node: &v1::Node,
    path: &str,
) -> Result<Vec<u64>, Failure> {
    // Nodes with loopback addresses are all on one machine, so they share every folder.
    if node.address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback()) {
        return Ok(EMPTY.to_vec());
    }
    checksums(client, node, path, true).await
}

/// Asks `node` for the checksums of its files at `path`. With `skips_share`, a network share counts
/// as empty.
async fn checksums(
    client: &mut Client,
    node: &v1::Node,
    path: &str,
    skips_share: bool,
) -> Result<Vec<u64>, Failure> {
    let error_summary = format!("cannot list the files in {path} on {}", node.name);
    let query = v1::FolderQuery { path: path.into(), skips_share };
    let reply = client.folder_sums(&node.id, query).await.context(&error_summary)?;
    if reply.folder_sums.is_empty() {
        return Err(Failure::negative(error_summary));
    }
    Ok(reply.folder_sums)
}
