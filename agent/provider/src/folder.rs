//! Manages the folder of each instance of the provider `local`. When an instance is terminated, its
//! folder is replaced by a tombstone, a small file that prevents the same launch from being
//! repeated. An instance's ordinal is its number, and its operation is the unique id of its launch.
//!
//! ```text
//! instances/i-2/instance.json   which launch made it; written first
//!               discod          its own copy of the program
//!               disco.toml      its configuration (0600: it holds the join token)
//!               data/           discod's data dir
//!               discod.log      what it prints, for all its starts
//!               pid             its process, if it runs (`ProcessRecord`)
//!               started-in      the path of this folder that its processes know
//! instances/i-2.terminated      the operation that must not be launched again
//! instances/.i-2.new, .i-2.old  half created, half removed: nothing reads them
//! ```
//!
//! A folder is created under a temporary name and renamed when it is complete. To remove a folder,
//! we first rename it and then delete its content. So a folder with a regular name is always
//! complete.

use super::{ProviderError, file};
use disco_model::base::ids::{ClusterId, OperationId};
use disco_os::{folder, process};
use serde::{Deserialize, Serialize};
use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

/// How many tombstones are kept. The tombstones with the lowest ordinals are removed first.
const TOMBSTONES_KEPT: usize = disco_model::base::limits::NODES_MAX;
/// If a log is larger than this when its instance starts, only its last `LOG_BYTES_MAX / 2` bytes
/// are kept.
const LOG_BYTES_MAX: u64 = 1024 * 1024;
/// The file in an instance's folder that holds the path under which the instance was started.
const STARTED_IN: &str = "started-in";
/// Size of one write when a program is copied.
const COPY_BYTES: usize = 16 * 1024;

/// `instance.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InstanceFile {
    /// `OperationId` as text.
    pub operation: String,
    pub ordinal: u32,
    pub address: String,
    pub cluster: String,
}

impl InstanceFile {
    pub(crate) fn operation(&self) -> Option<OperationId> {
        self.operation.parse().ok()
    }
}

/// What a new folder contains.
pub(crate) struct FolderContents<'a> {
    pub instance_file: InstanceFile,
    pub program: &'a Path,
    pub config: String,
}

/// All instances of a project: `.disco/instances`.
#[derive(Debug, Clone)]
pub(crate) struct InstanceFolders {
    path: PathBuf,
}

/// One instance's folder. This value holds a lock on the folder, so that starts, stops and
/// terminations happen one after the other.
#[derive(Debug)]
pub(crate) struct InstanceFolder {
    pub id: String,
    path: PathBuf,
    pub instance_file: InstanceFile,
    _lock: File,
}

/// Returns the id of the instance with this ordinal: `i-<ordinal>`.
pub(crate) fn id_of(ordinal: u32) -> String {
    format!("i-{ordinal}")
}

fn ordinal_of(id: &str) -> Option<u32> {
    let ordinal = id.strip_prefix("i-")?.parse().ok()?;
    (id_of(ordinal) == id).then_some(ordinal)
}

impl InstanceFolders {
    pub(crate) fn in_project(root: &Path) -> InstanceFolders {
        InstanceFolders { path: root.join("instances") }
    }

    /// Creates the folder of a local instance, with its program, its configuration and an empty
    /// data folder. If the same launch has created the folder already, does nothing. Fails if the
    /// instance was terminated, or if its id belongs to another launch.
    pub(crate) fn make(&self, contents: &FolderContents) -> Result<(), ProviderError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.path)
            .map_err(file("create", &self.path))?;
        let _lock = lock(&self.path)?;

        let instance_file = &contents.instance_file;
        let id = id_of(instance_file.ordinal);
        if let Some(operation) = self.tombstone(&id)? {
            // A tombstone is the file that a terminated instance leaves behind. An instance's
            // number is never used twice, so refuse the launch.
            return Err(ProviderError::Terminated { operation });
        }

        let path = self.path.join(&id);
        if let Some(existing) = read_about(&path)? {
            return if existing.operation == instance_file.operation {
                Ok(())
            } else {
                Err(ProviderError::Taken { id, operation: existing.operation })
            };
        }

        // Build the folder under a temporary name.
        let unfinished = self.path.join(format!(".{id}.new"));
        remove_all(&unfinished)?;
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&unfinished)
            .map_err(file("create", &unfinished))?;
        let json = serde_json::to_vec_pretty(instance_file)
            .expect("strings and a number can always be serialized");
        for (name, bytes, mode) in [
            ("instance.json", json.as_slice(), 0o644),
            ("disco.toml", contents.config.as_bytes(), 0o600),
        ] {
            let path = unfinished.join(name);
            process::replace(&path, bytes, mode).map_err(file("write", &path))?;
        }
        let program = unfinished.join("discod");
        copy_program(contents.program, &program).map_err(file("copy", contents.program))?;
        let data = unfinished.join("data");
        fs::DirBuilder::new().mode(0o700).create(&data).map_err(file("create", &data))?;

        // The rename makes the complete folder appear atomically.
        fs::rename(&unfinished, &path).map_err(file("rename to", &path))?;
        sync(&self.path)
    }

    /// Lists all instances, ordered by ordinal. Takes no lock.
    pub(crate) fn list(&self) -> Result<Vec<(String, InstanceFile)>, ProviderError> {
        let mut instances = Vec::new();
        for ordinal in self.ordinals("")? {
            let id = id_of(ordinal);
            if let Some(instance_file) = read_about(&self.path.join(&id))? {
                instances.push((id, instance_file));
            }
        }
        Ok(instances)
    }

    /// The ordinals of all entries named `i-<ordinal><suffix>`, ascending.
    fn ordinals(&self, suffix: &str) -> Result<Vec<u32>, ProviderError> {
        let entries = match fs::read_dir(&self.path) {
            Ok(entries) => entries,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(file("read", &self.path)(e)),
        };
        let mut ordinals = Vec::new();
        for entry in entries {
            let name = entry.map_err(file("read", &self.path))?.file_name();
            ordinals.extend(name.to_str().and_then(|name| ordinal_of(name.strip_suffix(suffix)?)));
        }
        ordinals.sort_unstable();
        Ok(ordinals)
    }

    pub(crate) fn path_of(&self, id: &str) -> PathBuf {
        self.path.join(id)
    }

    /// Whether the folder was moved since the instance started, so that its former path no longer
    /// exists. A copy of the folder does not count as moved: the processes belong to the original.
    pub(crate) fn is_moved(&self, id: &str) -> bool {
        fs::read(self.path_of(id).join(STARTED_IN)).is_ok_and(|former_path| {
            matches!(
                Path::new(OsStr::from_bytes(&former_path)).join(STARTED_IN).try_exists(),
                Ok(false)
            )
        })
    }

    /// Opens and locks an instance's folder, and waits for the lock if necessary. Returns `None` if
    /// the instance does not exist.
    pub(crate) fn open(&self, id: &str) -> Result<Option<InstanceFolder>, ProviderError> {
        if ordinal_of(id).is_none() {
            return Err(ProviderError::BadName { id: id.into() });
        }

        let path = self.path.join(id);
        loop {
            let locked = match lock(&path) {
                Ok(locked) => locked,
                Err(ProviderError::File { source, .. }) if source.kind() == ErrorKind::NotFound => {
                    return Ok(None);
                }
                Err(e) => return Err(e),
            };

            let held_inode = locked.metadata().map_err(file("look at", &path))?.ino();
            match fs::metadata(&path) {
                // While we waited, the folder was removed, and perhaps created again: try again.
                Ok(current) if current.ino() != held_inode => {}
                Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
                Err(e) => return Err(file("look at", &path)(e)),
                Ok(_) => {
                    let instance_file =
                        read_about(&path)?.ok_or_else(|| ProviderError::Damaged {
                            path: path.clone(),
                            what: "it has no instance.json".into(),
                        })?;
                    return Ok(Some(InstanceFolder {
                        id: id.into(),
                        path,
                        instance_file,
                        _lock: locked,
                    }));
                }
            }
        }
    }

    /// Reads the tombstone of an instance. Returns the instance's operation if the instance was
    /// terminated.
    pub(crate) fn tombstone(&self, id: &str) -> Result<Option<String>, ProviderError> {
        let path = self.path.join(format!("{id}.terminated"));
        match fs::read_to_string(&path) {
            Ok(operation) => Ok(Some(operation.trim().to_owned())),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(file("read", path)(e)),
        }
    }

    /// Writes the instance's tombstone, a small file that outlives its folder, so that a repeated
    /// launch cannot bring the terminated instance back.
    pub(crate) fn mark_terminated(&self, folder: &InstanceFolder) -> Result<(), ProviderError> {
        let path = self.path.join(format!("{}.terminated", folder.id));
        process::replace(&path, folder.instance_file.operation.as_bytes(), 0o644)
            .map_err(file("write", &path))?;
        sync(&self.path)?;

        // Delete the oldest tombstones if there are too many.
        let terminated = self.ordinals(".terminated")?;
        for ordinal in terminated.iter().take(terminated.len().saturating_sub(TOMBSTONES_KEPT)) {
            let path = self.path.join(format!("{}.terminated", id_of(*ordinal)));
            // Several instances may be terminated at once, so another call may have deleted the
            // file.
            if let Err(error) = fs::remove_file(&path)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(file("remove", &path)(error));
            }
        }
        Ok(())
    }

    /// Removes the folder of an instance that has a tombstone and no process.
    pub(crate) fn remove(&self, folder: &InstanceFolder) -> Result<(), ProviderError> {
        let old = self.path.join(format!(".{}.old", folder.id));
        remove_all(&old)?;
        fs::rename(&folder.path, &old).map_err(file("rename", &folder.path))?;
        sync(&self.path)?;
        remove_all(&old)
    }

    /// Deletes the leftovers of an interrupted removal or launch of this instance.
    pub(crate) fn sweep(&self, id: &str) -> Result<(), ProviderError> {
        remove_all(&self.path.join(format!(".{id}.old")))?;
        remove_all(&self.path.join(format!(".{id}.new")))
    }
}

impl InstanceFolder {
    pub(crate) fn program(&self) -> PathBuf {
        self.path.join("discod")
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.path.join("disco.toml")
    }

    /// The folder with the records of the instance's tasks.
    pub(crate) fn tasks(&self) -> PathBuf {
        self.path.join("data/tasks")
    }

    pub(crate) fn pid(&self) -> PathBuf {
        self.path.join("pid")
    }

    /// Records the folder's current path in the file `started-in`. Call this only when no process
    /// of the instance still uses another path.
    pub(crate) fn note_path(&self) -> Result<(), ProviderError> {
        let note = self.path.join(STARTED_IN);
        let path = self.path.as_os_str().as_bytes();
        if fs::read(&note).is_ok_and(|known| known == path) {
            return Ok(());
        }
        process::replace(&note, path, 0o644).map_err(file("write", &note))
    }

    /// Opens the log for appending. Shortens it first if it has grown too large.
    pub(crate) fn log(&self) -> Result<File, ProviderError> {
        let path = self.path.join("discod.log");
        let open = || OpenOptions::new().append(true).create(true).open(&path);
        let log = open().map_err(file("open", &path))?;
        if log.metadata().map_err(file("look at", &path))?.len() <= LOG_BYTES_MAX {
            return Ok(log);
        }

        newest_half(&path)
            .and_then(|partial| process::replace(&path, &partial, 0o644))
            .and_then(|()| open())
            .map_err(file("shorten", &path))
    }
}

/// Reads the newest `LOG_BYTES_MAX / 2` bytes of a log, and drops the partial line at their start.
fn newest_half(path: &Path) -> io::Result<Vec<u8>> {
    let mut log = File::open(path)?;
    log.seek(SeekFrom::End(-((LOG_BYTES_MAX / 2) as i64)))?;
    let mut tail = Vec::new();
    log.take(LOG_BYTES_MAX / 2).read_to_end(&mut tail)?;
    let first_line_end = tail.iter().position(|byte| *byte == b'\n').map_or(0, |index| index + 1);
    tail.drain(..first_line_end);
    Ok(tail)
}

/// Reads the `instance.json` of an instance's folder. Returns `None` if it does not exist.
fn read_about(folder: &Path) -> Result<Option<InstanceFile>, ProviderError> {
    let path = folder.join("instance.json");
    match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|e| ProviderError::Damaged { path, what: e.to_string() }),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(file("read", path)(e)),
    }
}

/// Waits for an exclusive lock on a folder. The lock is held until the returned file is dropped.
fn lock(folder: &Path) -> Result<File, ProviderError> {
    let handle = File::open(folder).map_err(file("open", folder))?;
    handle.lock().map_err(file("lock", folder))?;
    Ok(handle)
}

fn sync(folder: &Path) -> Result<(), ProviderError> {
    File::open(folder).and_then(|f| f.sync_all()).map_err(file("sync", folder))
}

fn remove_all(folder: &Path) -> Result<(), ProviderError> {
    // The images and volumes of containers may belong to other users.
    folder::delete(folder).map_err(file("remove", folder))
}

/// Whether the instance belongs to this cluster. Normally it does, but two clusters may share a
/// folder by mistake.
pub(crate) fn is_of(instance_file: &InstanceFile, cluster: ClusterId) -> bool {
    instance_file.cluster == cluster.to_string()
}

/// Copies an executable in small writes.
///
/// The kernel caches the data of one write in one block of memory (a folio), which can be up to 2
/// MiB on ext4 since Linux 6.16. A process that touches one byte of such a block maps the whole
/// block. So large writes increase the program's resident memory: an idle daemon used 0.6 MB more
/// when its file was copied with `fs::copy`.
fn copy_program(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    let mut target = File::create_new(to)?;
    let mut block = [0; COPY_BYTES];
    loop {
        match source.read(&mut block) {
            Ok(0) => break,
            Ok(length) => target.write_all(&block[..length])?,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }

    target.set_permissions(source.metadata()?.permissions())?;
    target.sync_all()
}
