//! Uses the project folder and the files in its `.disco/` to find out which cluster a command
//! applies to.
//!
//! `.disco/` is the hidden state folder of the command-line client. It holds the cluster's
//! addresses, the keys to log in, and what this folder has deployed. A folder without a cluster of
//! its own can run on the shared node, which is a single node on the user's machine that runs all
//! such folders. The keys are then in that node's state folder instead.

use crate::{
    args::ComposeFlags,
    folder::{
        files::{read_whole, replace_file},
        guard::hide_from_git,
        programs::{SearchPaths, own_folder},
    },
    terminal::{
        message::{Failure, FailureContext as _},
        redact,
    },
};
use disco_compose::read_options::ReadOptions;
use disco_model::{
    base::{
        ids::{ClusterId, NodeId},
        limits,
    },
    machines::instance::InstanceDesired,
    projects::project::ProjectName,
};
use disco_os::{lock_file, lock_file::LockError};
use proto::v1;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

/// The name of the journal file, which records the steps that created the cluster. A folder has
/// this file only if it created the cluster's machines or took them over.
pub const JOURNAL: &str = "journal.jsonl";
/// Size limit for the small text files of `.disco/`, such as keys and certificates.
const FILE_BYTES_MAX: u64 = 64 * 1024;
/// Size limit for the JSON files of `.disco/`. Some of them grow with the project: the history of
/// uploads takes about 2 KB for each mounted path.
const JSON_BYTES_MAX: u64 = 64 * 1024 * 1024;
pub const CLUSTER: &str = "cluster.json";
pub const LOCK: &str = "lock";
pub const DRILL: &str = "drill";
pub const DRILL_PASSED: &str = "drill-passed";
pub const RESTORING: &str = "restoring";
const MANAGERS: &str = "managers";

/// The project folder that a command runs in, and its state files.
///
/// # Files in `.disco/`
///
/// - `cluster.json`: the cluster's id, name and provider
/// - `managers`: the ids of the nodes that `disco` connects to, one per line
/// - `addresses`: the managers' addresses (`host:port`), one per line
/// - `seeds`: the names or lists that lead to the managers if none of those answers, one per line
/// - `ca.crt`, `admin.crt`, `admin.key`: the cluster's CA certificate, and the folder's own
///   certificate with its key
/// - `stopped`: the ids of the instances that an administrator has stopped on purpose
/// - `images`: the source of each image that this folder has sent (`cluster/local_images.rs`)
/// - `pushed`: the digest of the modules that this folder most recently sent to the cluster
/// - `variables.PROJECT`: digests of the variables that this folder has applied
/// - `env-files`: the files with variables that each project was deployed with (`env_files.rs`)
/// - `build-args.PROJECT`: the arguments of the last `disco build`
/// - `uploads.PROJECT`: the mounted files that this folder has applied (`upload_history.rs`)
/// - `seen.PROJECT`: the newest version that this folder knows of (`cluster/version.rs`)
/// - `machine`: marks a folder that runs on the shared node (`machine.rs`); the cluster's files are
///   then in that node's own `.disco/`
/// - `drill`, `drill-passed`: exist if the cluster is a drill, and once that has passed
/// - `restoring`: exists from the beginning of a restore until the cluster has the backup
/// - `lock` and `journal.jsonl`: see [`Context::lock`] and `journal.rs`
/// - `instances/` for the provider `local`; for other providers, a file named after the provider:
///   `hosts.json`, `aws.json`
///
/// All files except the lock and the journal are replaced as a whole, never changed in place.
#[derive(Clone, Debug)]
pub struct Context {
    /// The absolute path of the project folder.
    pub folder: PathBuf,
    /// A node's `control.sock` (`--socket`). If given, it is used instead of the folder's
    /// addresses.
    pub socket: Option<PathBuf>,
    pub(super) discod: Option<PathBuf>,
    pub(super) binaries: Option<PathBuf>,
    /// The value of `--project`.
    pub project: Option<String>,
    pub call: ComposeInvocation,
    /// The folder of this machine's shared node, if this folder's project runs there. The node's
    /// `.disco/` is then used instead of the project folder's.
    pub node: Option<PathBuf>,
    /// Whether this is a local run: the folder was written for another cluster, and `--local` runs
    /// it on this machine's shared node.
    pub is_local_run: bool,
}

/// The Compose files and project that a command selects, through flags like `-f` and `-p` or by
/// default. See `call.rs`.
#[derive(Clone, Debug, Default)]
pub struct ComposeInvocation {
    pub flags: ComposeFlags,
    /// The folder of the first Compose file, if there is one.
    pub directory: Option<PathBuf>,
    /// Set if the command targets a project other than that of the folder's cluster.js.
    pub project: Option<ProjectName>,
    pub replacement: Option<Replacement>,
    /// The files of an earlier `--env-file` that apply, because the command has none.
    pub remembered_env_files: Vec<String>,
    /// One of these files is missing.
    pub lacks_env_file: bool,
}

/// Replaces one Compose import of cluster.js for a single command: `file` is read instead of
/// `import`, with the options `reading`.
#[derive(Clone, Debug)]
pub struct Replacement {
    pub import: String,
    pub file: String,
    pub reading: ReadOptions,
}

/// Build arguments, by service and then by argument name.
pub type BuildArguments = BTreeMap<String, BTreeMap<String, String>>;

/// The content of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    pub id: String,
    pub name: String,
    pub provider: String,
}

impl ClusterFile {
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.id.parse().ok()
    }

    /// Whether the nodes advertise private addresses that this machine cannot reach, as they do in
    /// a cloud.
    pub fn is_elsewhere(&self) -> bool {
        !["", "local", "hosts"].contains(&self.provider.as_str())
    }
}

/// The folder's certificate and key, and the nodes that it trusts.
pub struct Identity {
    pub ca_pem: String,
    pub certificate_pem: String,
    pub key_pem: String,
    /// Empty: no manager is known yet, and any manager of the cluster is accepted.
    pub managers: Vec<NodeId>,
}

/// The lock that prevents commands such as `bootstrap` and `destroy` from running at the same time.
/// The kernel releases the lock when the process ends.
#[derive(Debug)]
pub struct Lock {
    file: File,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread has forked shares the lock until exec.
        let _ = self.file.unlock();
    }
}

impl Context {
    /// Returns the context of the folder that owns the cluster. That is the shared node's folder if
    /// the project runs on that node, and otherwise this context, unchanged.
    pub fn of_cluster(self) -> Context {
        let Some(folder) = self.node.clone() else { return self };
        let call = ComposeInvocation::default();
        Context { folder, node: None, is_local_run: false, project: None, call, ..self }
    }

    /// Returns the build arguments of each service's last `disco build`.
    pub fn build_arguments(&self, project: &ProjectName) -> Result<BuildArguments, Failure> {
        Ok(self.json(&format!("build-args.{}", project.name()))?.unwrap_or_default())
    }

    pub fn write_build_arguments(
        &self,
        project: &ProjectName,
        all: &BuildArguments,
    ) -> Result<(), Failure> {
        if self.build_arguments(project)? == *all {
            Ok(())
        } else {
            self.write_secret_json(&format!("build-args.{}", project.name()), all)
        }
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.disco().join(name)
    }

    /// Returns the folder with the keys and the state of the cluster that this command targets.
    pub fn disco(&self) -> PathBuf {
        match &self.node {
            Some(node) => node.join(".disco"),
            // Until its first `up`, a local run has no cluster. It must never see the server's
            // keys.
            None if self.is_local_run => self.folder.join(".disco/local"),
            None => self.folder.join(".disco"),
        }
    }

    /// Makes `.disco/`, which only its owner can read, and which git ignores.
    ///
    /// # Errors
    /// As mkdir(2).
    pub fn create_state_folder(&self) -> Result<(), Failure> {
        let made = fs::DirBuilder::new().mode(0o700).recursive(true).create(self.disco());
        made.and_then(|()| hide_from_git(&self.disco()))
            .with_context(|| format!("cannot make {}", self.disco().display()))
    }

    /// Returns the path of `discod`, the node daemon's executable. That is `self.discod` if the
    /// user has set it, with `--discod` or `DISCO_DISCOD`. Otherwise the daemon must be in the same
    /// folder as the running command-line client, `disco`.
    ///
    /// # Errors
    /// There is no such file, or this is macOS, where the daemon does not run.
    pub fn discod(&self) -> Result<PathBuf, Failure> {
        if cfg!(target_os = "macos") {
            let hint = "use a Linux server: `disco init --host USER@HOST`";
            return Err(Failure::negative(
                "the provider `local` needs Linux: no node runs on macOS",
            )
            .hint(hint));
        }
        let beside = own_folder().map(|folder| folder.join("discod"));
        let Some(path) = self.discod.clone().or(beside) else {
            return Err(Failure::error("cannot find the folder of the disco program")
                .hint("give the daemon's path with --discod PATH"));
        };
        fs::canonicalize(&path).map_err(|e| {
            Failure::error(format!("there is no discod at {}", path.display()))
                .caused_by(&e)
                .hint("give its path with --discod PATH or DISCO_DISCOD")
        })
    }

    /// Where to look for the `discod` programs to install on other machines.
    pub fn places(&self) -> SearchPaths {
        let beside = own_folder();
        SearchPaths {
            files: Vec::new(),
            folder: self.binaries.clone(),
            discod: self.discod.clone(),
            beside,
            project: Some(self.folder.clone()),
        }
    }

    /// The path of the private key that client.js names.
    ///
    /// # Errors
    /// There is no such file.
    pub fn private_key(&self, given: &str) -> Result<PathBuf, Failure> {
        let path = self.place(given);
        if path.exists() {
            return Ok(path);
        }
        Err(Failure::error(format!("there is no private key {}", path.display()))
            .hint("give the path of the key's file; `ssh-keygen -t ed25519` makes one"))
    }

    /// Resolves a path from client.js. `~/` is the user's home, and other paths are relative to the
    /// project folder unless they are absolute.
    pub fn place(&self, given: &str) -> PathBuf {
        redact::note_path(given);
        match (given.strip_prefix("~/"), std::env::home_dir()) {
            (Some(rest), Some(home)) => home.join(rest),
            _ => self.folder.join(given),
        }
    }

    /// Reads `cluster.json`. Returns `None` if the folder has no cluster yet.
    ///
    /// # Errors
    /// `cluster.json` is damaged.
    pub fn cluster(&self) -> Result<Option<ClusterFile>, Failure> {
        let Some(file) = self.json::<ClusterFile>(CLUSTER)? else { return Ok(None) };
        if file.cluster_id().is_none() {
            return Err(self.damaged(CLUSTER, format!("`{}` is not a cluster id", file.id)));
        }
        Ok(Some(file))
    }

    /// Returns the cluster if this folder has created its machines or taken them over. Returns
    /// `None` with `--socket`, and for a folder that only got access through `disco ca issue`. Such
    /// a folder has no record of the cluster's machines, so callers must not conclude that the
    /// cluster has none.
    ///
    /// # Errors
    /// `cluster.json` is damaged.
    pub fn own_cluster(&self) -> Result<Option<ClusterFile>, Failure> {
        if self.socket.is_some() || !self.file(JOURNAL).exists() {
            Ok(None)
        } else {
            self.cluster()
        }
    }

    /// Returns the folder's cluster, unless it runs on this machine. Also returns `None` with
    /// `--socket`, or if `cluster.json` is missing or damaged.
    pub fn remote_cluster(&self) -> Option<ClusterFile> {
        if self.socket.is_some() {
            return None;
        }
        self.cluster().ok()?.filter(|cluster| cluster.provider != "local")
    }

    pub fn write_cluster(&self, cluster: &ClusterFile) -> Result<(), Failure> {
        self.write(CLUSTER, &pretty(cluster), 0o644)
    }

    /// The managers' addresses, in the order in which to try them.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn addresses(&self) -> Result<Vec<String>, Failure> {
        let text = read_small(&self.file("addresses"))?.unwrap_or_default();
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|l| !l.is_empty() && l.len() <= limits::ADDRESS_BYTES_MAX);
        Ok(lines.take(limits::NODES_MAX).map(str::to_owned).collect())
    }

    /// Reads the seeds: DNS names or address lists at which to look for the managers if none of the
    /// stored addresses answers.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn seeds(&self) -> Result<Vec<String>, Failure> {
        let text = read_small(&self.file("seeds"))?.unwrap_or_default();
        Ok(text
            .lines()
            .filter_map(|line| disco_model::cluster::seeds::parse(line.trim()))
            .collect())
    }

    pub fn write_seeds(&self, seeds: &[String]) -> Result<(), Failure> {
        if self.seeds()? == seeds { Ok(()) } else { self.write_lines("seeds", seeds) }
    }

    pub fn write_addresses(&self, addresses: &[String]) -> Result<(), Failure> {
        if self.addresses()? == addresses {
            return Ok(());
        }
        self.write_lines("addresses", addresses)
    }

    /// Reads the folder's certificate, its key, the trusted CAs and the known managers. Returns
    /// `None` if the folder has no certificate yet.
    ///
    /// # Errors
    /// A file exists and cannot be read, or `managers` is damaged.
    pub fn identity(&self) -> Result<Option<Identity>, Failure> {
        let read = |name: &str| read_small(&self.file(name));
        Ok(match (read("ca.crt")?, read("admin.crt")?, read("admin.key")?) {
            (Some(ca_pem), Some(certificate_pem), Some(key_pem)) => {
                Some(Identity { ca_pem, certificate_pem, key_pem, managers: self.managers()? })
            }
            _ => None,
        })
    }

    fn managers(&self) -> Result<Vec<NodeId>, Failure> {
        let text = read_small(&self.file(MANAGERS))?.unwrap_or_default();
        let id = |line: &str| {
            line.trim().parse().map_err(|_| {
                self.damaged(MANAGERS, format!("`{}` is not a node id", line.escape_debug()))
            })
        };
        text.lines().take(limits::NODES_MAX).map(id).collect()
    }

    pub fn write_managers(&self, managers: &[NodeId]) -> Result<(), Failure> {
        if self.managers()? == managers {
            return Ok(());
        }
        let text: String = managers.iter().map(|id| format!("{id}\n")).collect();
        self.write(MANAGERS, text.as_bytes(), 0o644)
    }

    pub fn is_drill(&self) -> bool {
        self.file(DRILL).exists()
    }

    /// Creates or removes an empty marker file.
    pub fn set_mark(&self, name: &str, is_set: bool) -> Result<(), Failure> {
        if is_set { self.write(name, b"", 0o644) } else { self.remove(name) }
    }

    /// Removes the certificate and its key, which the cluster may have revoked.
    pub fn remove_identity(&self) -> Result<(), Failure> {
        self.remove("admin.crt")?;
        self.remove("admin.key")
    }

    pub(super) fn remove(&self, name: &str) -> Result<(), Failure> {
        let path = self.file(name);
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(Failure::error(format!("cannot remove {}", path.display())).caused_by(&e))
            }
            _ => Ok(()),
        }
    }

    /// Stores the folder's key, its certificate, the trusted CAs and the known managers.
    ///
    /// The key is written first, so an interruption may leave a key without a certificate, in which
    /// case `disco` requests a certificate for that key. A renewal does not change the key, so the
    /// old and the new certificate both match it.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), Failure> {
        self.write("admin.key", identity.key_pem.as_bytes(), 0o600)?;
        self.write("ca.crt", identity.ca_pem.as_bytes(), 0o644)?;
        self.write_managers(&identity.managers)?;
        self.write("admin.crt", identity.certificate_pem.as_bytes(), 0o644)
    }

    fn write(&self, name: &str, bytes: &[u8], mode: u32) -> Result<(), Failure> {
        let path = self.file(name);
        replace_file(&path, bytes, mode).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Takes the folder's [`Lock`], which keeps commands like `bootstrap` and `destroy` from
    /// running at the same time. Creates `.disco/` if necessary.
    ///
    /// # Errors
    /// Another process holds the lock. The message names its pid.
    pub fn lock(&self) -> Result<Lock, Failure> {
        let path = self.file(LOCK);
        let lock_failure = |e: &dyn std::error::Error| {
            Failure::error(format!("cannot lock {}", path.display())).caused_by(e)
        };
        loop {
            self.create_state_folder()?;

            // If the project has run on the shared node, its `.disco/` had no keys to protect, so
            // other users may be able to read it. Make it private before it gets keys.
            let has_run_on_shared_node = self.file(super::machine::SHARED_NODE_MARKER).exists();
            if has_run_on_shared_node {
                fs::set_permissions(self.disco(), fs::Permissions::from_mode(0o700))
                    .map_err(|e| lock_failure(&e))?;
            }

            let mut file = match lock_file::lock(&path) {
                Ok(file) => file,
                Err(LockError::Held { pid }) => {
                    let holder = if pid.is_empty() {
                        String::from("another disco")
                    } else {
                        format!("process {pid}")
                    };
                    return Err(Failure::error(format!(
                        "{holder} is already working on this cluster"
                    ))
                    .because(format!("it has locked {}", path.display()))
                    .hint("wait for that process to finish, or stop it; then run this again"));
                }
                Err(LockError::File(error)) => return Err(lock_failure(&error)),
            };

            // A `destroy` removes the lock file while it holds the lock. A lock on a removed file
            // does not keep other processes out, so try again.
            let metadata = file.metadata().map_err(|e| lock_failure(&e))?;
            if fs::metadata(&path).is_ok_and(|current| {
                current.ino() == metadata.ino() && current.dev() == metadata.dev()
            }) {
                lock_file::write_pid(&mut file).map_err(|e| lock_failure(&e))?;
                return Ok(Lock { file });
            }
        }
    }

    /// The ids of the instances that an administrator has stopped on purpose, as the cluster last
    /// reported them. If no node answers, `bootstrap` first starts all other instances. It starts
    /// the stopped instances only if the cluster still elects no leader.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn wanted_stopped(&self) -> Result<Vec<String>, Failure> {
        Ok(read_small(&self.file("stopped"))?
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Stores what later commands need even if no node answers: the managers' ids and addresses,
    /// and the instances that were stopped on purpose.
    pub fn remember(
        &self,
        status: &v1::Status,
        managers: &[NodeId],
        addresses: &[String],
    ) -> Result<(), Failure> {
        let stopped: Vec<String> = status
            .instances
            .iter()
            .filter(|instance| instance.should_be(InstanceDesired::Stopped))
            .map(|instance| instance.id.clone())
            .collect();

        // Earlier releases wrote no `.gitignore`. Ignore a failure, because the folder may be
        // read-only.
        let _ = hide_from_git(&self.disco());
        self.write_managers(managers)?;
        self.write_addresses(addresses)?;

        // Seeds, such as DNS names, are a fallback for finding the managers. The cluster reports
        // none until it has loaded cluster.js. Until then, keep the seeds that the folder already
        // has, for example from `disco init --image`.
        let has_loaded_script = status.script_applied != 0;
        if has_loaded_script {
            self.write_seeds(status.seeds.as_slice())?;
        }
        self.write_wanted_stopped(&stopped)
    }

    pub fn write_wanted_stopped(&self, ids: &[String]) -> Result<(), Failure> {
        if self.wanted_stopped()? == ids {
            return Ok(());
        }
        self.write_lines("stopped", ids)
    }

    fn write_lines(&self, name: &str, lines: &[String]) -> Result<(), Failure> {
        let text: String = lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
        self.write(name, text.as_bytes(), 0o644)
    }

    /// The digest of the modules that this folder most recently sent to the cluster.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn pushed(&self) -> Result<Option<String>, Failure> {
        Ok(read_small(&self.file("pushed"))?.map(|text| text.trim().to_owned()))
    }

    pub fn write_pushed(&self, digest: &str) -> Result<(), Failure> {
        self.write("pushed", format!("{digest}\n").as_bytes(), 0o644)
    }

    /// Reads one of the JSON files. `None`: there is no such file.
    ///
    /// # Errors
    /// The file exists and cannot be read, or is damaged.
    pub fn json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Failure> {
        let Some(text) = read_text(&self.file(name), JSON_BYTES_MAX)? else { return Ok(None) };
        serde_json::from_str(&text).map(Some).map_err(|e| self.damaged(name, e.to_string()))
    }

    fn damaged(&self, name: &str, why: String) -> Failure {
        Failure::error(format!("{} is damaged", self.file(name).display())).because(why)
    }

    pub fn write_json(&self, name: &str, value: &impl Serialize) -> Result<(), Failure> {
        self.write(name, &pretty(value), 0o644)
    }

    /// Like [`Context::write_json`], but only the owner can read the file.
    pub fn write_secret_json(&self, name: &str, value: &impl Serialize) -> Result<(), Failure> {
        self.write(name, &pretty(value), 0o600)
    }

    /// Saves a new key. This must happen before `disco` asks for a certificate: a repeated request
    /// then uses the same key, so the cluster does not register a second administrator.
    pub fn write_key(&self, key_pem: &str) -> Result<(), Failure> {
        self.write("admin.key", key_pem.as_bytes(), 0o600)
    }

    /// The administrator's key. `None`: it was not made yet.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn key(&self) -> Result<Option<String>, Failure> {
        read_small(&self.file("admin.key"))
    }
}

fn pretty(value: &impl Serialize) -> Vec<u8> {
    let mut text =
        serde_json::to_vec_pretty(value).expect("all keys are strings, so this can be JSON");
    text.push(b'\n');
    text
}

/// Reads a small text file. `None`: there is no such file.
///
/// # Errors
/// The file cannot be read, is not UTF-8, or has more than 64 KiB.
pub fn read_small(path: &Path) -> Result<Option<String>, Failure> {
    read_text(path, FILE_BYTES_MAX)
}

/// Like [`read_small`], for a file of at most `bytes_max` bytes.
fn read_text(path: &Path, bytes_max: u64) -> Result<Option<String>, Failure> {
    let read_failure = |e: &dyn std::error::Error| {
        Failure::error(format!("cannot read {}", path.display())).caused_by(e)
    };
    match read_whole(path, bytes_max) {
        Ok(bytes) => String::from_utf8(bytes).map(Some).map_err(|e| read_failure(&e)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(read_failure(&e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::GlobalFlags;

    fn context(folder: &Path) -> Context {
        let context =
            Context::new(&GlobalFlags { dir: Some(folder.to_owned()), ..GlobalFlags::default() })
                .unwrap();
        context.create_state_folder().unwrap();
        context
    }

    #[test]
    fn a_json_file_is_read_back_although_it_is_larger_than_a_small_file() {
        let folder = tempfile::tempdir().unwrap();
        let context = context(folder.path());
        let fingerprints = vec!["f".repeat(64); 16 * 100];
        context.write_secret_json("uploads.shop", &fingerprints).unwrap();
        assert!(read_small(&context.file("uploads.shop")).is_err());
        assert_eq!(context.json("uploads.shop").unwrap(), Some(fingerprints));
    }

    #[test]
    fn a_second_lock_is_refused_with_the_pid_of_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        let lock = context.lock().unwrap();
        let refused = context.lock().expect_err("a second lock is refused");
        assert_eq!(
            refused.what(),
            format!("process {} is already working on this cluster", std::process::id())
        );
        drop(lock);
        context.lock().unwrap();
    }

    #[test]
    fn a_removed_folder_can_be_locked_again() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        let lock = context.lock().unwrap();
        fs::create_dir_all(context.file("instances/i-1/data")).unwrap();
        context.remove_disco(lock).unwrap();
        assert!(!context.disco().exists());
        let again = context.lock().unwrap();
        assert!(context.lock().is_err());
        drop(again);
    }

    #[test]
    fn written_files_are_read_back_and_no_temporary_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        assert_eq!(
            (
                context.cluster().unwrap(),
                context.addresses().unwrap().len(),
                context.identity().unwrap().is_none()
            ),
            (None, 0, true)
        );
        let cluster = ClusterFile {
            id: ClusterId(7).to_string(),
            name: "c".into(),
            provider: "local".into(),
        };
        context.write_cluster(&cluster).unwrap();
        context.write_addresses(&["127.80.0.1:5080".into(), "127.80.0.2:5080".into()]).unwrap();
        let managers = vec![NodeId(1), NodeId(0xab)];
        let identity = Identity {
            ca_pem: "ca".into(),
            certificate_pem: "crt".into(),
            key_pem: "key".into(),
            managers: managers.clone(),
        };
        context.write_identity(&identity).unwrap();
        assert_eq!(context.cluster().unwrap(), Some(cluster));
        assert_eq!(context.addresses().unwrap(), ["127.80.0.1:5080", "127.80.0.2:5080"]);
        let read = context.identity().unwrap().expect("all four files exist");
        assert_eq!((read.key_pem.as_str(), read.managers), ("key", managers));
        assert_eq!(
            fs::metadata(context.file("admin.key")).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(fs::read_dir(context.disco()).unwrap().count(), 7);
        assert_eq!(fs::read_to_string(context.file(".gitignore")).unwrap(), "*\n");
    }

    #[test]
    fn a_damaged_cluster_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        fs::write(
            context.file("cluster.json"),
            "{\"id\":\"x\",\"name\":\"c\",\"provider\":\"local\"}",
        )
        .unwrap();
        assert!(
            context
                .cluster()
                .expect_err("x is not a valid id")
                .what()
                .ends_with("cluster.json is damaged")
        );
    }
}
