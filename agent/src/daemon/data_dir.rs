//! The node's data dir: its identity, its keys and its store. Only one process may use it at a
//! time.
//!
//! When a node joins or creates a cluster, it writes `identity.toml` last. If this file exists, the
//! node's key, its certificates and the store must exist too. If it is missing, the node joins or
//! creates a cluster, and reuses its old key if it has one.

#![allow(clippy::disallowed_methods, reason = "runs before the node serves, or in the disk queue")]

use disco_core::logic::seal::SecretCipher;
use disco_model::{
    base::{
        codec,
        codec::DecodeError,
        cow_arc::CowArc,
        ids::{ClusterId, NodeId},
    },
    network::link::LinkTable,
    query::ManagerAddress,
    services::task::{NodeOrders, TaskNumber, TaskOrder, turn::TurnProgress},
};
use disco_os::{lock_file, lock_file::LockError, plain_file, process};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// The size limit for all files except the store. The largest of these files is `assignment`, which
/// holds the node's orders from the leader (`limits::LARGE_MESSAGE_BYTES_MAX`).
const FILE_BYTES_MAX: u64 = 2 * disco_model::base::limits::LARGE_MESSAGE_BYTES_MAX as u64;

#[derive(Debug, thiserror::Error)]
pub(super) enum DataDirError {
    #[error("cannot {operation} {}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("another discod (process {pid}) uses the data dir {}", path.display())]
    InUse { path: PathBuf, pid: String },
    #[error("{} is damaged: {what}", path.display())]
    Damaged { path: PathBuf, what: String },
}

/// The identity of this node, stored in `identity.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub node: NodeId,
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub name: String,
    /// True while the node is originating its own cluster and the cluster's first state is not in
    /// the store yet.
    pub originating: bool,
    /// The cluster has admitted the node as a device. That role never changes.
    pub is_device: bool,
}

const ADDRESS: &str = "address";
const DISK_TEST: &str = "disk-test";
const ASSIGNMENT: &str = "assignment";
/// The name under which [`SecretCipher`] encrypts the ingress table in the file `assignment`. The
/// secrets in that file are encrypted under a different name. Decryption needs the same name, so
/// neither encrypted part can be passed off as the other.
const INGRESS: &[u8] = b"assignment/ingress";
const TASK_SECRETS: &[u8] = b"assignment/task secrets";

/// The content of the file `assignment`: [`NodeOrders`] with encrypted secrets and an encrypted
/// ingress table. The unencrypted fields have the same CBOR field numbers as in `NodeOrders`, so
/// that an earlier release can read them.
#[derive(Encode, Decode)]
struct Assignment {
    #[n(0)]
    index: u64,
    #[n(1)]
    tasks: Vec<TaskOrder>,
    // Do not use the field numbers 2 and 4. In `NodeOrders`, 2 is the unencrypted `secrets`, and 4
    // is `next_images`.
    #[cbor(n(3), with = "minicbor::bytes")]
    sealed: Option<Vec<u8>>,
    #[n(5)]
    #[cbor(default)]
    links: CowArc<LinkTable>,
    /// `NodeOrders::ingress`, encrypted. Do not use the field number 6, because `NodeOrders` uses
    /// it for the unencrypted `ingress`.
    #[cbor(n(7), with = "minicbor::bytes")]
    ingress: Option<Vec<u8>>,
    #[n(21)]
    held_images: Option<Vec<u64>>,
    #[n(42)]
    #[cbor(default)]
    turns: BTreeMap<TaskNumber, TurnProgress>,
    /// `NodeOrders::task_secrets`, encrypted.
    #[cbor(n(43), with = "minicbor::bytes")]
    task_secrets: Option<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    node: String,
    cluster: String,
    cluster_name: String,
    name: String,
    #[serde(default)]
    originating: bool,
    /// Left out on a server, because earlier releases refuse unknown fields.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    device: bool,
}

/// The data dir. This process holds the lock on it for as long as this value exists.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    lock: File,
}

impl DataDir {
    /// Creates the folder (mode 0700) if it does not exist, and locks it.
    ///
    /// # Errors
    /// Another process holds the lock, or the folder cannot be created.
    pub(super) fn open(path: &Path) -> Result<DataDir, DataDirError> {
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("make", path))?;
        let path = path.canonicalize().map_err(failed("find", path))?;
        let lock_path = path.join("lock");
        let lock = match lock_file::lock(&lock_path) {
            Ok(lock) => lock,
            Err(LockError::Held { pid }) => return Err(DataDirError::InUse { path, pid }),
            Err(LockError::File(error)) => return Err(failed("lock", &lock_path)(error)),
        };
        let mut data_dir = DataDir { path, lock };
        data_dir.write_pid()?;
        Ok(data_dir)
    }

    /// Writes this process's pid into the lock file. If a second daemon finds the folder locked, it
    /// shows this pid in its error message. After a fork, the child process must call this function
    /// again.
    pub(crate) fn write_pid(&mut self) -> Result<(), DataDirError> {
        lock_file::write_pid(&mut self.lock).map_err(failed("write", &self.file("lock")))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The path of a file in the data dir.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Reads the node's identity. Returns `None` if the node has none yet.
    ///
    /// # Errors
    /// The file exists, but it cannot be read or parsed.
    pub(super) fn identity(&self) -> Result<Option<Identity>, DataDirError> {
        let path = self.file("identity.toml");
        let Some(text) = read(&path)? else { return Ok(None) };
        let damaged = |what: String| DataDirError::Damaged { path: path.clone(), what };
        let file: IdentityFile =
            toml::from_str(&text).map_err(|error| damaged(error.message().to_owned()))?;
        Ok(Some(Identity {
            node: file.node.parse().map_err(|bad| damaged(format!("node: {bad}")))?,
            cluster: file.cluster.parse().map_err(|bad| damaged(format!("cluster: {bad}")))?,
            cluster_name: file.cluster_name,
            name: file.name,
            originating: file.originating,
            is_device: file.device,
        }))
    }

    /// Saves the identity durably: both the file and its folder are synced before this function
    /// returns.
    pub(crate) fn save_identity(&self, identity: &Identity) -> Result<(), DataDirError> {
        let file = IdentityFile {
            node: identity.node.to_string(),
            cluster: identity.cluster.to_string(),
            cluster_name: identity.cluster_name.clone(),
            name: identity.name.clone(),
            originating: identity.originating,
            device: identity.is_device,
        };
        let text = toml::to_string(&file).expect("plain fields always serialize as a TOML table");
        self.save("identity.toml", text.as_bytes())
    }

    /// The address that this node has advertised last, if it is saved and readable.
    pub(super) fn last_address(&self) -> Option<String> {
        read(&self.file(ADDRESS)).ok().flatten()
    }

    pub(super) fn save_address(&self, address: &str) -> Result<(), DataDirError> {
        self.save(ADDRESS, address.as_bytes())
    }

    /// The managers that this node knew before it stopped. After a restart, the node finds its
    /// cluster through them.
    ///
    /// # Errors
    /// The file exists, but it cannot be read or parsed.
    pub(super) fn managers(&self) -> Result<Vec<ManagerAddress>, DataDirError> {
        let path = self.file("managers");
        let text = read(&path)?.unwrap_or_default();
        let parse_line = |line: &str| match line.split_once(' ') {
            // Earlier builds wrote only the address.
            None => Ok(ManagerAddress::unknown(line.to_owned())),
            Some((address, node)) => match node.parse() {
                Ok(node) => Ok(ManagerAddress::to(node, address.to_owned())),
                Err(bad) => {
                    Err(DataDirError::Damaged { path: path.clone(), what: format!("{bad}") })
                }
            },
        };
        text.lines().map(parse_line).collect()
    }

    pub(crate) fn save_managers(&self, managers: &[ManagerAddress]) -> Result<(), DataDirError> {
        let line = |manager: &ManagerAddress| match manager.node {
            Some(node) => format!("{} {node}\n", manager.address),
            None => format!("{}\n", manager.address),
        };
        self.save("managers", managers.iter().map(line).collect::<String>().as_bytes())
    }

    /// Reads the most recently saved orders from the leader, which say what this node must run.
    /// Returns `None` if none were saved. Parts that `cipher` cannot decrypt are left out.
    ///
    /// # Errors
    /// The file exists, but it cannot be read or parsed.
    pub(crate) fn assignment(
        &self,
        cipher: &SecretCipher,
    ) -> Result<Option<NodeOrders>, DataDirError> {
        let path = self.file(ASSIGNMENT);
        let bytes = match plain_file::read(&path, FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(failed("read", &path)(source)),
        };

        let damaged = |error: DecodeError| DataDirError::Damaged {
            path: path.clone(),
            what: error.to_string(),
        };
        // `Assignment` is the file format of the orders. "Sealed" means encrypted.
        let Assignment {
            index,
            tasks,
            sealed: secrets,
            links,
            ingress,
            held_images,
            turns,
            task_secrets,
        } = codec::decode(&bytes).map_err(damaged)?;

        // The ingress table and the secrets are stored encrypted.
        let ingress = ingress.and_then(|encrypted| cipher.open(INGRESS, &encrypted));
        let ingress = ingress
            .map(|ingress| codec::decode(&ingress))
            .transpose()
            .map_err(damaged)?
            .unwrap_or_default();
        let secrets = secrets.and_then(|encrypted| cipher.open(ASSIGNMENT.as_bytes(), &encrypted));
        let secrets =
            secrets.map(|secrets| codec::decode(&secrets)).transpose().map_err(damaged)?;
        let task_secrets = task_secrets.and_then(|encrypted| cipher.open(TASK_SECRETS, &encrypted));
        let task_secrets =
            task_secrets.map(|secrets| codec::decode(&secrets)).transpose().map_err(damaged)?;

        // The fields that are left empty here are not saved. The leader's next orders supply them.
        Ok(Some(NodeOrders {
            index,
            tasks,
            secrets: secrets.unwrap_or_default(),
            next_images: Vec::new(),
            links,
            ingress,
            held_images,
            turns,
            task_secrets: task_secrets.unwrap_or_default(),
            lease: None,
            tables: None,
            upcoming_images: None,
            memory_needs: None,
            release: None,
            projects: None,
            shutdown: None,
            released_tasks: None,
            report_again_ms: None,
        }))
    }

    /// Durably saves the leader's last instructions for this node (`orders`): its tasks, their
    /// secrets and the routing tables. After a restart, the node can then run its tasks without a
    /// leader. `sealer` encrypts the parts that contain secrets.
    pub(crate) fn save_assignment(
        &self,
        orders: NodeOrders,
        sealer: &SecretCipher,
    ) -> Result<(), DataDirError> {
        let NodeOrders {
            index,
            tasks,
            secrets,
            links,
            ingress,
            held_images,
            turns,
            task_secrets,
            // Images to pull ahead of an update or a failover. Neither happens without a leader.
            next_images: _,
            upcoming_images: _,
            // The rest is valid only while in contact with the leader, which sends it again.
            lease: _,
            tables: _,
            memory_needs: _,
            release: _,
            projects: _,
            shutdown: _,
            released_tasks: _,
            report_again_ms: _,
        } = orders;

        // The ingress table contains TLS keys and passwords, so encrypt it like the secrets.
        let ingress =
            (!ingress.routes.is_empty()).then(|| sealer.seal(INGRESS, &codec::encode(&ingress)));
        let encrypted_secrets = (!secrets.is_empty())
            .then(|| sealer.seal(ASSIGNMENT.as_bytes(), &codec::encode(&secrets)));
        let task_secrets = (!task_secrets.is_empty())
            .then(|| sealer.seal(TASK_SECRETS, &codec::encode(&task_secrets)));

        let sealed = encrypted_secrets;
        let file_content =
            Assignment { index, tasks, sealed, links, ingress, held_images, turns, task_secrets };
        self.save(ASSIGNMENT, &codec::encode(&file_content))
    }

    /// Deletes the saved orders durably, if there are any.
    pub(crate) fn delete_assignment(&self) -> io::Result<()> {
        let path = self.file(ASSIGNMENT);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => process::sync_folder_of(&path),
        }
    }

    /// Writes a small file durably and deletes it, so that the caller can time the disk.
    pub(crate) fn test_disk(&self) {
        // The self-test reports a disk that is full or refuses writes.
        let _ = self.save(DISK_TEST, b"test");
        let _ = fs::remove_file(self.file(DISK_TEST));
    }

    /// Replaces a file durably. A new file name survives a power cut only if its folder is synced
    /// too (fsync(2)).
    fn save(&self, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
        let path = self.file(name);
        process::replace(&path, bytes, 0o600).map_err(failed("write", &path))?;
        process::sync_folder_of(&path).map_err(failed("sync", &self.path))
    }
}

/// Reads a UTF-8 text file. Returns `None` if it does not exist.
fn read(path: &Path) -> Result<Option<String>, DataDirError> {
    let text = plain_file::read(path, FILE_BYTES_MAX).and_then(|bytes| {
        String::from_utf8(bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    });
    match text {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(DataDirError::Damaged {
            path: path.to_owned(),
            what: "it is not UTF-8 text".into(),
        }),
        Err(source) => Err(failed("read", path)(source)),
    }
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::File { operation, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::projects::{
        project::ProjectName,
        secret::{SecretName, SecretValue},
    };

    #[test]
    fn two_daemons_do_not_share_a_data_dir() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let first = DataDir::open(folder.path()).expect("no other daemon uses the folder");
        let error =
            DataDir::open(folder.path()).expect_err("a second daemon is refused").to_string();
        assert!(
            error.contains(&std::process::id().to_string()),
            "the error must name the process: {error}"
        );
        assert!(
            error.contains(&*first.path().to_string_lossy()),
            "the error must name the folder: {error}"
        );
        drop(first);
        DataDir::open(folder.path()).expect("the folder is free again");
    }

    #[test]
    fn managers_are_saved_with_their_ids_and_a_list_of_an_earlier_build_is_read() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let dir = DataDir::open(folder.path()).expect("no other daemon uses the folder");
        assert_eq!(dir.managers().expect("a missing file is no error"), []);
        let managers = [
            ManagerAddress::to(NodeId(7), "127.0.0.1:5080".into()),
            ManagerAddress::unknown("n2.example:5080".into()),
        ];
        dir.save_managers(&managers).expect("the disk works");
        assert_eq!(dir.managers().expect("the file is complete"), managers);
        fs::write(dir.file("managers"), "127.0.0.1:5080\n127.0.0.2:5080\n")
            .expect("the disk works");
        let unknown = |address: &str| ManagerAddress::unknown(address.into());
        assert_eq!(
            dir.managers().expect("the file is complete"),
            [unknown("127.0.0.1:5080"), unknown("127.0.0.2:5080")]
        );
        fs::write(dir.file("managers"), "127.0.0.1:5080 me\n").expect("the disk works");
        assert!(matches!(dir.managers(), Err(DataDirError::Damaged { .. })));
    }

    #[derive(Decode)]
    struct Earlier {
        #[n(0)]
        index: u64,
        #[n(1)]
        tasks: Vec<TaskOrder>,
    }

    #[test]
    fn only_the_nodes_own_key_decrypts_the_secrets_of_an_assignment() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let dir = DataDir::open(folder.path()).expect("no other daemon uses the folder");
        let sealer = SecretCipher::new(&[1; 32]);
        let other = SecretCipher::new(&[2; 32]);
        let secret =
            (SecretName::new(ProjectName::FIRST, "db"), SecretValue::new(b"hunter2".to_vec()));
        let orders = NodeOrders { index: 7, secrets: [secret].into(), ..NodeOrders::default() };
        dir.save_assignment(orders.clone(), &sealer).expect("the disk works");
        let file = fs::read(dir.file(ASSIGNMENT)).expect("the file was written");
        assert!(!file.windows(7).any(|window| window == b"hunter2"));
        assert_eq!(dir.assignment(&sealer).expect("the file is complete"), Some(orders.clone()));
        let without = NodeOrders { secrets: Default::default(), ..orders };
        assert_eq!(dir.assignment(&other).expect("the file is complete"), Some(without.clone()));
        // An earlier release knows only the first two fields.
        let earlier =
            codec::decode::<Earlier>(&file).expect("an earlier release can read the file");
        assert_eq!((earlier.index, earlier.tasks), (without.index, without.tasks.clone()));
        fs::write(dir.file(ASSIGNMENT), codec::encode(&without)).expect("the disk works");
        assert_eq!(dir.assignment(&sealer).expect("the file is complete"), Some(without));
    }

    #[test]
    fn an_identity_is_read_as_it_was_written_or_refused() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let dir = DataDir::open(folder.path()).expect("no other daemon uses the folder");
        assert_eq!(dir.identity().expect("a missing file is no error"), None);
        let identity = Identity {
            node: NodeId(1),
            cluster: ClusterId(2),
            cluster_name: "home".into(),
            name: "n\"1".into(),
            originating: true,
            is_device: true,
        };
        dir.save_identity(&identity).expect("the disk works");
        assert_eq!(dir.identity().expect("the file is complete"), Some(identity));
        fs::write(dir.file("identity.toml"), "node = \"12\"\n").expect("the disk works");
        assert!(matches!(dir.identity(), Err(DataDirError::Damaged { .. })));
    }
}
