//! The files of a task: `<number>/task` is its record, `<number>/out` the pipe that it writes to, and `<number>/healthy` exists once a
//! health check has passed.
//!
//! The runner writes the record before the program runs, and again when the task has ended. So after a crash, the records name every task
//! that may still run.

use super::layers;
use crate::{
    drivers::{
        plain_file,
        process::{self, ProcessRecord},
    },
    model::{
        codec,
        container::ImageConfig,
        ids::NodeId,
        limits,
        task::{Exit, TaskEvent, TaskNumber, TaskOrder},
    },
};
use minicbor::{Decode, Encode};
use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// A record longer than this was not written by us.
const RECORD_BYTES_MAX: u64 = 4 * limits::SERVICE_SPEC_BYTES_MAX as u64;

/// The name of the file that exists once a health check has passed.
const PASSED: &str = "healthy";

/// The file `task`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskFile {
    /// The node that wrote this record. A node that finds records of another node in a copied data dir must not end that node's tasks.
    #[n(0)]
    pub node: NodeId,
    #[n(1)]
    pub order: TaskOrder,
    #[n(2)]
    pub restarts: u32,
    #[n(3)]
    pub pid: u32,
    /// When the process started, in clock ticks after boot.
    #[n(4)]
    pub started: u64,
    #[n(5)]
    pub boot: String,
    /// Maps each declared port to the node's port.
    #[n(6)]
    pub ports: BTreeMap<u16, u16>,
    /// The task's own cgroup, if it has one.
    #[n(7)]
    pub cgroup: Option<String>,
    /// How the task ended. `None` as long as one of its processes runs.
    #[n(8)]
    pub exit: Option<Exit>,
    /// The id of the call that started the task. If the daemon repeats the call, the runner recognizes the id and starts no second process.
    #[n(9)]
    pub call: Option<u64>,
    /// Why the task has failed, if its exit code does not say so.
    #[n(10)]
    pub failure: Option<String>,
    /// The configuration of its image, if it is a container.
    #[n(11)]
    pub image: Option<Box<ImageConfig>>,
    /// `None`: the task is not a container with a network of its own.
    #[n(12)]
    pub network: Option<TaskNetwork>,
    /// The task was asked to stop. A new runner must not ask it again, but must kill it in time.
    #[n(13)]
    pub stopping: Option<Stopping>,
}

/// How a container is connected with its node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskNetwork {
    /// The number of its interface on the node.
    #[n(0)]
    pub link: u16,
    /// The address of the node at which the container's ports are open.
    #[n(1)]
    pub address: String,
    /// The container's own address. `None`: an earlier release started the container.
    #[n(2)]
    pub own: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Stopping {
    /// The signal that the task got; 0: none yet, because it still has callers.
    #[n(0)]
    pub signal: i32,
    /// When to kill what is left of the task, in milliseconds on the clock CLOCK_MONOTONIC.
    #[n(1)]
    pub until_ms: u64,
}

impl TaskFile {
    pub fn number(&self) -> TaskNumber {
        self.order.number
    }

    pub fn process(&self) -> ProcessRecord {
        ProcessRecord { pid: self.pid, started: self.started, boot: self.boot.clone() }
    }

    /// What the runner reports about the task once it has ended.
    pub fn end(&self) -> TaskEvent {
        let exit = self.exit.unwrap_or(Exit::Unknown);
        match &self.failure {
            Some(why) => TaskEvent::Failed { exit, why: why.clone() },
            None => TaskEvent::Ended(exit),
        }
    }

    /// Whether it is a container on a node without root. The node reaches its network only through a relay, at the ports of the node.
    pub fn is_relayed(&self) -> bool {
        self.network.is_none() && self.order.spec.container.as_ref().is_some_and(|container| !container.host_network)
    }

    /// `service.number`.
    pub fn id(&self) -> String {
        id_of(&self.order)
    }
}

/// The task's name for users: `service.number`.
pub fn id_of(order: &TaskOrder) -> String {
    format!("{}.{}", order.service, order.number.0)
}

/// What [`Tasks::list`] finds.
#[derive(Debug, Default)]
pub struct Found {
    pub tasks: Vec<TaskFile>,
    /// Folders that could not be used, and what was done with them: one sentence for each.
    pub odd: Vec<String>,
}

/// The folder with the records.
#[derive(Clone, Debug)]
pub struct Tasks {
    path: PathBuf,
    /// Records of nodes other than this one are moved aside. `None`: accept the records of any node.
    node: Option<NodeId>,
}

impl Tasks {
    /// # Errors
    /// The folder cannot be created.
    pub fn open(path: PathBuf, node: Option<NodeId>) -> io::Result<Tasks> {
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        Ok(Tasks { path, node })
    }

    pub fn folder(&self, number: TaskNumber) -> PathBuf {
        self.path.join(number.0.to_string())
    }

    /// Creates a task's folder if there is none.
    pub fn make_folder(&self, number: TaskNumber) -> io::Result<PathBuf> {
        let folder = self.folder(number);
        match DirBuilder::new().mode(0o700).create(&folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => Ok(folder),
        }
    }

    /// Writes a task's record. When this returns, the record's bytes are on the disk, but its folder entries may not be. Only a power cut
    /// can lose these entries, and a power cut ends the task too. Waiting for the disk takes most of the time of a start, so we wait once
    /// instead of three times.
    pub fn write(&self, task: &TaskFile) -> io::Result<()> {
        process::replace(&self.folder(task.number()).join("task"), &codec::encode(task), 0o600)
    }

    /// Records that a task was asked to stop or has ended, without waiting for the disk. If the end is lost, the task counts as ended for
    /// an unknown reason.
    pub fn update(&self, task: &TaskFile) -> io::Result<()> {
        process::replace_unsynced(&self.folder(task.number()).join("task"), &codec::encode(task), 0o600)
    }

    /// `None` if the task has no record.
    ///
    /// # Errors
    /// The record exists, but it cannot be read or decoded.
    pub fn read(&self, number: TaskNumber) -> io::Result<Option<TaskFile>> {
        read(&self.folder(number).join("task"))
    }

    /// All tasks on disk, in order, without those whose records cannot be read now. Moves a folder aside if its record is damaged or
    /// belongs to another task or node.
    ///
    /// # Errors
    /// The folder cannot be listed.
    pub fn list(&self) -> io::Result<Found> {
        let mut found = Found::default();
        for number in self.numbers()? {
            let number = TaskNumber(number);
            match self.read(number) {
                Ok(Some(task)) if task.number() != number => found.odd.push(self.set_aside(number, "belongs to another task")),
                Ok(Some(task)) if self.node.is_some_and(|node| node != task.node) => {
                    found.odd.push(self.set_aside(number, "belongs to another node"))
                }
                Ok(Some(task)) => found.tasks.push(task),
                // The start was interrupted before anything ran.
                Ok(None) => {
                    let _ = layers::delete(&self.folder(number));
                }
                Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::InvalidInput) => {
                    found.odd.push(self.set_aside(number, &format!("cannot be read: {error}")))
                }
                // This error may be temporary, for example if no file descriptor is free. So keep the record: the task may still run, and
                // without its record, the next runner would start a second copy with the same volumes.
                Err(error) => found.odd.push(format!("the record of task {} cannot be read now: {error}", number.0)),
            }
        }
        Ok(found)
    }

    fn set_aside(&self, number: TaskNumber, why: &str) -> String {
        let (from, to) = (self.folder(number), self.path.join(format!("{}.odd", number.0)));
        let _ = layers::delete(&to);
        let moved = fs::rename(&from, &to).map_or_else(
            |error| format!("stays, because it could not be renamed: {error}"),
            |()| format!("was renamed to {}", to.display()),
        );
        format!("the record of task {} {why}; its folder {moved}", number.0)
    }

    /// Records whether a health check has passed since the task started, so that the next runner can report the task as healthy without
    /// waiting for a check. This is a file of its own, because the code that watches the task may write the record at the same time.
    pub fn set_passed(&self, number: TaskNumber, passed: bool) -> io::Result<()> {
        let file = self.folder(number).join(PASSED);
        match if passed { fs::write(file, []) } else { fs::remove_file(file) } {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    pub fn has_passed(&self, number: TaskNumber) -> bool {
        self.folder(number).join(PASSED).exists()
    }

    /// Deletes a task's folder. The task's log is in another folder and stays.
    pub fn forget(&self, number: TaskNumber) -> io::Result<()> {
        layers::delete(&self.folder(number))
    }

    fn numbers(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            numbers.extend(entry?.file_name().to_string_lossy().parse::<u64>());
        }
        numbers.sort_unstable();
        Ok(numbers)
    }
}

/// All readable records in a folder `tasks`; none if the folder does not exist.
///
/// # Errors
/// The folder cannot be listed.
pub fn all_in(folder: &Path) -> io::Result<Vec<TaskFile>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut tasks = Vec::new();
    for entry in entries {
        tasks.extend(read(&entry?.path().join("task")).ok().flatten());
    }
    Ok(tasks)
}

fn read(path: &Path) -> io::Result<Option<TaskFile>> {
    let bytes = match plain_file::read(path, RECORD_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    codec::decode(&bytes).map(Some).map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_damaged_record_is_set_aside() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let tasks = Tasks::open(folder.path().to_owned(), None).expect("the disk works");
        let record = |number| tasks.make_folder(TaskNumber(number)).expect("the disk works").join("task");
        fs::write(record(1), "damaged").expect("the disk works");
        // Opening a link to itself fails, but says nothing about the record.
        std::os::unix::fs::symlink("task", record(2)).expect("the disk works");
        let found = tasks.list().expect("it can be listed");
        assert_eq!((found.tasks.len(), found.odd.len()), (0, 2), "{:?}", found.odd);
        assert!(folder.path().join("1.odd").exists() && folder.path().join("2").exists());
    }
}
