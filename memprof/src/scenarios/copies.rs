//! Measures the nodes' memory while they make a backup of a volume, verify the backup and
//! restore it. Measures the memory again afterwards.
//!
//! The volume is on the leader's node. That is the worst case, because all data passes through the
//! leader too.

use super::{
    GIVEN_BACK_AFTER, Outcome, REST, ScenarioError, at_rest, each_node, file_error, repeated,
};
use crate::{cluster::Cluster, watch};
use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
    thread,
};

pub(super) const PHASE: &str = "node-that-copies";
pub(super) const AFTER: &str = "after-copies";

/// The size of the two large files together. This fills several pack files of the backup
/// repository.
const MEGABYTES_IN_CI: usize = 100;
const SMALL_FILES: usize = 10_000;

pub(super) fn run(bin_dir: &Path) -> Result<Vec<Outcome>, ScenarioError> {
    let cluster = Cluster::bootstrap(bin_dir)?;
    let leader = cluster.leader()?;
    let data = cluster.dir().join("data");
    let megabytes = repeated("DISCO_MEGABYTES", MEGABYTES_IN_CI);
    fill(&data, megabytes as u64).map_err(|error| file_error("fill", &data, &error))?;
    cluster.disco(&["volume", "import", "data", "./data", "--node", &leader.id])?;
    at_rest(&cluster)?;
    let (copied, seen) = watch::during(&cluster.dir(), || {
        // Make two backups, because the first and the second use memory in different ways. The node
        // verifies the first backup by reading it back. For the second backup, it loads the index
        // of the first.
        cluster.disco(&["volume", "backup", "data"])?;
        cluster.disco(&["volume", "backup", "data"])?;
        cluster.disco(&["volume", "restore", "data", "--as", "restored"])
    });
    copied?;
    if cluster.leader()?.id != leader.id {
        return Err(ScenarioError::Disturbed("the leader changed during the copies".to_owned()));
    }
    let note = |who: &str| {
        if leader.instance.as_deref() == Some(who) {
            format!("leads, and has the {megabytes} MB")
        } else {
            String::new()
        }
    };
    let mut outcomes: Vec<Outcome> = seen
        .into_iter()
        .map(|(who, _, measured)| Outcome { phase: PHASE, note: note(&who), who, measured })
        .collect();

    thread::sleep(GIVEN_BACK_AFTER);
    let after = each_node(&cluster, &cluster.status()?, REST, |_| (AFTER, String::new()))?;
    if let Some(Outcome { who, measured, .. }) =
        after.iter().find(|outcome| outcome.measured.processes > 1)
    {
        return Err(ScenarioError::WrongState(format!(
            "{who} still has {} processes after the copies",
            measured.processes
        )));
    }
    outcomes.extend(after);
    Ok(outcomes)
}

/// Writes two large files and many small files. One of the large files begins with the header of an
/// SQLite database.
fn fill(folder: &Path, megabytes: u64) -> io::Result<()> {
    let noise = File::open("/dev/urandom")?;
    let write = |name: &str, head: &[u8], bytes: u64| {
        io::copy(&mut head.chain((&noise).take(bytes)), &mut File::create(folder.join(name))?)
    };
    for number in 0..SMALL_FILES {
        fs::create_dir_all(folder.join((number % 50).to_string()))?;
        write(&format!("{}/{number}", number % 50), b"", 1_000)?;
    }
    write("base", b"SQLite format 3\0", megabytes * 500_000)?;
    write("film", b"", megabytes * 500_000).map(drop)
}
