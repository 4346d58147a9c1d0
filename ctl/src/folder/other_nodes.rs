//! Finds the local nodes of all users of this machine.
//!
//! Each user has one node in their home folder, which that user's project folders share. So a
//! folder that the current user's node does not know may be running on another user's node.

use super::{
    guard::STATE_FOLDER,
    machine::{Machine, NODE_FOLDER_IN_HOME, PROJECT_RECORDS_FOLDER, SHARED_NODE_MARKER},
};
use disco_os::syscall::effective_uid;
use std::{
    collections::BTreeSet,
    fs,
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// A folder whose cluster has its nodes on this machine.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalCluster {
    pub uid: u32,
    pub folder: PathBuf,
}

/// Returns the local clusters that have a running process. Nodes in containers are omitted, because
/// they cannot be reached.
pub fn running() -> BTreeSet<LocalCluster> {
    // Two processes are in the same network namespace if their `net/dev` has the same inode.
    let network_of = |process: &Path| Some(fs::metadata(process.join("net/dev")).ok()?.ino());
    let local_network = network_of(Path::new("/proc/self"));

    // A node's command line has a path like `FOLDER/.disco/instances/…`. `FOLDER` identifies its
    // cluster. It is a project folder, or the folder of a user's shared node.
    let cluster_of = |process: PathBuf| {
        let command_line = fs::read_to_string(process.join("cmdline")).ok()?;
        let mut words =
            command_line.split('\0').skip_while(|word| !["--config", "--folder"].contains(word));
        let (folder, _) = words.nth(1)?.split_once("/.disco/instances/")?;
        let uid = fs::metadata(&process).ok()?.uid();
        (network_of(&process) == local_network).then(|| LocalCluster { uid, folder: folder.into() })
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|process| cluster_of(process.path())).collect()
}

/// The running nodes on which other users have their Compose folders.
pub fn of_other_users() -> BTreeSet<LocalCluster> {
    let mut nodes = running();
    nodes.retain(|node| node.folder.ends_with(NODE_FOLDER_IN_HOME) && node.uid != effective_uid());
    nodes
}

/// Finds the node on which `folder` runs a project, if that is not the current user's node. It may
/// be another user's, or one that was started with another `HOME`. If `project` is given, other
/// projects are ignored.
///
/// Each node records the folders of its projects, so these records are searched first. Another
/// user's records may be unreadable. But `disco up` leaves a marker file in `folder`. If no
/// readable node accounts for that marker, the result is one of the unreadable nodes.
pub fn find_other_node_of_folder(folder: &Path, project: Option<&str>) -> Option<LocalCluster> {
    let marker_file = folder.join(STATE_FOLDER).join(SHARED_NODE_MARKER);
    let marker_owner = fs::metadata(&marker_file).ok().map(|metadata| metadata.uid());
    // After `cp -r shop shop2`, the marker in `shop2` still names `shop`, and proves nothing.
    let is_marker_copied = is_copied_marker(&marker_file, folder);

    // The candidates are the running nodes and the node of the marker file's owner.
    let mut nodes = running();
    nodes.retain(|node| node.folder.ends_with(NODE_FOLDER_IN_HOME));
    if let Some(uid) = marker_owner {
        nodes.extend(
            account(uid)
                .map(|(_, home)| LocalCluster { uid, folder: home.join(NODE_FOLDER_IN_HOME) }),
        );
    }

    let my_node = Machine::of_user().ok().and_then(|node| node.folder.canonicalize().ok());
    // Search each candidate's records, except those of our own node. Set aside the nodes that we
    // have no permission to read.
    let mut unreadable = Vec::new();
    for node in nodes {
        match fs::read_dir(node.folder.join(PROJECT_RECORDS_FOLDER)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => unreadable.push(node),
            _ if node.folder.canonicalize().ok() == my_node => {}
            _ if runs_folder(&node.folder, folder, project) => return Some(node),
            _ => {}
        }
    }

    // No other readable node has the folder. Without a genuine marker, nothing suggests that it
    // runs anywhere.
    if marker_owner.is_none() || is_marker_copied {
        return None;
    }
    // If our own node runs any project of this folder, that explains the marker.
    let any_project = None;
    if my_node.is_some_and(|node| runs_folder(&node, folder, any_project)) {
        return None;
    }

    // Prefer the node of the marker's owner. Otherwise take the first, because `chown -R` may have
    // changed the owner.
    let owners_index = unreadable.iter().position(|node| Some(node.uid) == marker_owner);
    unreadable.into_iter().nth(owners_index.unwrap_or(0))
}

/// Returns whether the marker file of `folder` was copied from another project folder: the path in
/// it names a different folder that still has its `.disco/`.
fn is_copied_marker(marker_file: &Path, folder: &Path) -> bool {
    let Ok(original_path) = fs::read_to_string(marker_file) else { return false };
    let original = Path::new(&original_path);
    original != folder && original.join(STATE_FOLDER).exists()
}

/// Returns whether the node in `node_folder` has a project that was started in `folder`, or whose
/// Compose file is there. If `project` is given, other projects are ignored.
fn runs_folder(node_folder: &Path, folder: &Path, project: Option<&str>) -> bool {
    let owners = Machine { folder: node_folder.to_owned() }.owners();
    owners.iter().any(|(name, owner)| {
        let belongs_to_folder = owner.is_same_folder(folder) || owner.directory == folder;
        belongs_to_folder && project.is_none_or(|requested| requested == name)
    })
}

/// The name and the home of a user.
pub fn account(uid: u32) -> Option<(String, PathBuf)> {
    let users = fs::read_to_string("/etc/passwd").ok()?;
    users.lines().find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
        [name, _, id, _, _, home, ..] if id.parse() == Ok(uid) => Some((name.into(), home.into())),
        _ => None,
    })
}

/// Returns the user's name, or else the numeric id, in the form that `sudo -u` accepts.
pub fn user_name(uid: u32) -> String {
    account(uid).map_or_else(|| format!("'#{uid}'"), |(name, _)| name)
}

impl LocalCluster {
    /// Returns the shell command that runs `disco` against this node, such as
    /// `sudo -H -u alice disco` or `env HOME=/srv/test disco`.
    pub fn command(&self) -> String {
        // `disco` finds a node through `HOME`. Derive that from the node's folder.
        let home = self
            .folder
            .ancestors()
            .nth(NODE_FOLDER_IN_HOME.split('/').count())
            .unwrap_or(&self.folder);
        let mut prefix = String::new();
        if self.uid != effective_uid() {
            prefix = format!("sudo -H -u {} ", user_name(self.uid));
        }
        // `sudo -H` sets `HOME` to the account's home folder. In all other cases, set it
        // explicitly.
        let uses_sudo = !prefix.is_empty();
        let sudo_sets_right_home =
            uses_sudo && account(self.uid).is_some_and(|(_, account_home)| account_home == home);
        if !sudo_sets_right_home {
            prefix += &format!("env HOME={} ", home.display());
        }
        prefix + "disco"
    }
}
