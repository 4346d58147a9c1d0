//! Measures what 60 days of `every: "5m"` cost: `scripts/bench thinning`.
//!
//! The cluster's real state gets all 17,280 backups and decides what is deleted. The real engine
//! makes the backups and the prunings. The time is simulated, and the bucket is in memory. The
//! program fails if the repository or the cost of a backup grows too much, or if `restic` finds an
//! error.
//!
//! To save time, the engine skips the backups of days 3 to 58 that are deleted within hours anyway.
//! With `--all` it makes these too.

use disco_copies::{
    CheckSample, CopyOptions, ExpiredSnapshots, FolderStorage, RepositorySecret, RepositoryStorage,
    THINNABLE_TAG,
};
use disco_core::logic::state::{CommandOutcome, State};
use disco_model::{
    base::{
        duration::DAY_MS,
        ids::{ClusterId, NodeId},
    },
    command::{Command, FEATURE_LEVEL_MAX, JoiningNode, Proposal},
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        copies::{BackupRecord, Repository, Retention},
        volume::{VolumeChange, VolumeRecord},
    },
};
use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, ErrorKind, Read},
    path::Path,
    process,
    time::Duration,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// This secret is public, so use it only for measurements.
const SECRET: RepositorySecret = RepositorySecret([0; 32]);
const EVERY_MS: u64 = 5 * 60_000;
const BACKUPS_PER_DAY: u64 = DAY_MS / EVERY_MS;
const MEASURED_DAYS: [u64; 2] = [2, 60];
/// Begins the ids of the backups that the engine skips.
const SKIPPED: &str = "00000000000";
const SNAPSHOTS_MAX: usize = 400;
/// The share that is read back after each backup, for the default `verify` of a bucket.
const SHARE: u32 = 4;
/// How many names one list request of the S3 client returns.
const PAGE: usize = 200;
const REPOSITORY: u64 = 2;

fn main() -> Result<()> {
    if let [work, parent] = &env::args().skip(1).collect::<Vec<_>>()[..] {
        return print_memory_of_backup(Path::new(work), parent);
    }

    // A backup flushes its file system, which on a disk would take most of the time.
    let work = tempfile::tempdir_in("/dev/shm")?;
    fs::create_dir(work.path().join("data"))?;
    let mut bench = Bench {
        state: new_state(),
        index: 1,
        bucket: Bucket::default(),
        work: work.path(),
        parent: None,
    };

    println!(
        "day  snapshots  lists and puts  gets  memory, kB   (means for a backup, with its pruning)"
    );
    let mut measured = Vec::new();
    for day in 1..=MEASURED_DAYS[1] {
        let cost = bench.run_day(day)?;
        assert!(cost.snapshots <= SNAPSHOTS_MAX, "{} snapshots on day {day}", cost.snapshots);
        if MEASURED_DAYS.contains(&day) {
            let DayCost { snapshots, lists_and_puts, gets, memory_kb } = cost;
            println!("{day:3}  {snapshots:9}  {lists_and_puts:14.1}  {gets:4.1}  {memory_kb:10}");
            measured.push(cost);
        }
    }

    let [early, late] = [&measured[0], &measured[1]];
    assert!(late.lists_and_puts <= 2.0 * early.lists_and_puts, "too many lists and puts");
    assert!(late.gets <= 2.0 * early.gets, "too many gets");
    assert!(late.memory_kb <= 2 * early.memory_kb, "too much memory");
    println!(
        "restic check --read-data: no errors after thinning, nor after an interrupted pruning"
    );
    Ok(())
}

#[derive(Clone, Copy, Default)]
struct DayCost {
    /// The most that the repository has held.
    snapshots: usize,
    lists_and_puts: f64,
    gets: f64,
    memory_kb: u64,
}

struct Bench<'a> {
    state: State,
    index: u64,
    bucket: Bucket,
    work: &'a Path,
    /// The newest snapshot that the engine has made.
    parent: Option<String>,
}

impl Bench<'_> {
    fn run_day(&mut self, day: u64) -> Result<DayCost> {
        let is_measured = MEASURED_DAYS.contains(&day);
        let makes_all = is_measured
            || MEASURED_DAYS.contains(&(day + 1))
            || env::args().any(|word| word == "--all");
        let mut cost = DayCost::default();
        self.bucket.requests = Requests::default();

        for round in day * BACKUPS_PER_DAY..(day + 1) * BACKUPS_PER_DAY {
            let at_ms = round * EVERY_MS;
            self.apply(
                at_ms,
                VolumeChange::Copy { name: "data".into(), node: None, is_automatic: true },
            );
            let snapshot = if makes_all || round.is_multiple_of(BACKUPS_PER_DAY / 24) {
                self.back_up(round, is_measured)?
            } else {
                format!("{SKIPPED}{round:05x}")
            };
            let copy = BackupRecord { snapshot, at_ms, bytes: 1, is_verified: true, details: None };
            self.apply(at_ms, VolumeChange::Copied { repository: REPOSITORY, backup: copy });
            let snapshots = self.bucket.below("snapshots").count();
            cost.snapshots = cost.snapshots.max(snapshots);

            let Some(pruning) = self.repository().pruning else { continue };
            let mut retention = self.state.retention(self.repository());
            retention.protected.retain(|id| is_measured || !id.starts_with(SKIPPED));
            if is_measured {
                // The repository is largest just before a pruning.
                cost.memory_kb = cost.memory_kb.max(self.measure_memory()?);
            }
            if is_measured && round.is_multiple_of(BACKUPS_PER_DAY) {
                self.check_interrupted_pruning(&retention)?;
            }
            self.bucket.prune(&retention)?;
            let pruned = VolumeChange::Pruned { repository: REPOSITORY, round: pruning.round };
            self.apply(self.state.stamp_ms, pruned);
        }

        cost.lists_and_puts = self.bucket.requests.lists_and_puts as f64 / BACKUPS_PER_DAY as f64;
        cost.gets = self.bucket.requests.gets as f64 / BACKUPS_PER_DAY as f64;
        if is_measured {
            self.bucket.check_with_restic(self.work)?;
        }
        Ok(cost)
    }

    /// Changes the data and backs it up. Reading back changes nothing, so most days skip it.
    fn back_up(&mut self, round: u64, reads_back: bool) -> Result<String> {
        // Two files change each time, and the others in turn, so that old packs stay partly in use.
        for file in [0, 1, 2 + round % 13] {
            let content = format!("{round} {file}\n").repeat(100);
            fs::write(self.work.join(format!("data/{file}")), content)?;
        }

        self.bucket.written.clear();
        let snapshot = copy(&mut self.bucket, self.work, self.parent.take())?;
        if reads_back {
            let first = (round * u64::from(SHARE)) as u16;
            let share = CheckSample { first, count: SHARE, written: self.bucket.written.clone() };
            let mut journal = disco_copies::VerificationJournal::default();
            disco_copies::read_back(&mut self.bucket, &SECRET, None, Some(&share), &mut journal)?;
        }

        self.parent = Some(snapshot.clone());
        Ok(snapshot)
    }

    /// Makes one more backup in a process of its own, into a copy of the repository.
    fn measure_memory(&self) -> Result<u64> {
        self.bucket.save(self.work)?;
        let mut child = process::Command::new(env::current_exe()?);
        child.arg(self.work).args(self.repository().snapshot(None));
        let output = child.stderr(process::Stdio::inherit()).output()?;
        Ok(String::from_utf8(output.stdout)?.trim().parse()?)
    }

    /// Stops the pruning of a copy of the repository after half of its changes, and resumes it.
    fn check_interrupted_pruning(&self, retention: &Retention) -> Result<()> {
        let new_copy = || Bucket { files: self.bucket.files.clone(), ..Bucket::default() };
        let mut whole = new_copy();
        whole.prune(retention)?;

        let mut half = Bucket { changes_max: Some(whole.requests.changes / 2), ..new_copy() };
        assert!(half.prune(retention).is_err(), "the pruning was not interrupted");
        half.check_with_restic(self.work)?;
        half.changes_max = None;
        half.prune(retention)?;
        assert!(half.below("snapshots").eq(whole.below("snapshots")));
        half.check_with_restic(self.work)
    }

    fn apply(&mut self, stamp_ms: u64, change: VolumeChange) {
        self.index += 1;
        let command = Command::Volume(change);
        let proposal =
            Proposal { stamp_ms, term: 1, request: None, command, fence: None, author: None };
        assert_eq!(self.state.apply(self.index, 1, proposal).1, CommandOutcome::Done);
    }

    fn repository(&self) -> &Repository {
        self.state.repository(REPOSITORY).expect("the first request has made it")
    }
}

/// A cluster with one node and the volume `data`.
fn new_state() -> State {
    let node = JoiningNode {
        id: NodeId(1),
        name: "n1".into(),
        address: "127.0.0.1:5080".into(),
        public_key: vec![1; 32],
        cpus: 1,
        memory: 1 << 30,
        labels: BTreeMap::new(),
        instance: None,
        feature_level: FEATURE_LEVEL_MAX,
    };
    let mut state = State::genesis(ClusterId(1), "bench".into(), Vec::new(), node, DAY_MS);

    let volumes = state.volumes.get_or_insert_default();
    volumes.last = 1;
    volumes.by_name.insert("data".into(), VolumeRecord::new(NodeId(1), DAY_MS, volumes.last));
    let often = VolumeBackupOptions { every_ms: Some(EVERY_MS), ..NIGHTLY.clone() };
    let options = BackupOptions { volumes: [("data".into(), often)].into(), ..Default::default() };
    state.script.backups = Some(Box::new(options));
    state
}

/// Makes a backup as a node does, and returns the id of its snapshot.
fn copy(place: &mut dyn RepositoryStorage, work: &Path, parent: Option<String>) -> Result<String> {
    let options = CopyOptions {
        spool: work.into(),
        spool_bytes_max: 1 << 30,
        host: "bench".into(),
        tags: vec![THINNABLE_TAG.into()],
        skip: Vec::new(),
        only: None,
        pause_max: Duration::from_secs(60),
        parent,
    };
    disco_copies::create(place, &SECRET)?;
    let data = work.join("data");
    Ok(disco_copies::copy(place, &SECRET, &[("data", &data)], &options, &mut |_| Ok(()))?.snapshot)
}

/// Prints by how many kB a backup raises the peak memory of this process.
fn print_memory_of_backup(work: &Path, parent: &str) -> Result<()> {
    let peak_kb = || -> Result<u64> {
        let status = fs::read_to_string("/proc/self/status")?;
        let value = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        Ok(value.unwrap_or_default().parse()?)
    };

    let before = peak_kb()?;
    copy(&mut FolderStorage(work.join("repository")), work, Some(parent.into()))?;
    println!("{}", peak_kb()? - before);
    Ok(())
}

/// Counts requests by their price at S3, where deletions are free.
#[derive(Default)]
struct Requests {
    lists_and_puts: usize,
    gets: usize,
    /// Puts and deletions.
    changes: usize,
}

#[derive(Default)]
struct Bucket {
    files: BTreeMap<String, Vec<u8>>,
    requests: Requests,
    /// The files of the last backup, with their lengths.
    written: Vec<(String, u64)>,
    /// Further changes fail, which leaves what a killed process would leave.
    changes_max: Option<usize>,
}

impl Bucket {
    fn below(&self, folder: &str) -> impl Iterator<Item = (&String, &Vec<u8>)> {
        self.files.range(format!("{folder}/")..format!("{folder}/~"))
    }

    fn count_change(&mut self) -> io::Result<()> {
        if Some(self.requests.changes) == self.changes_max {
            return Err(io::Error::other("interrupted"));
        }
        self.requests.changes += 1;
        Ok(())
    }

    fn prune(
        &mut self,
        Retention { up_to, last_before_data_loss: held, protected: kept, thinned }: &Retention,
    ) -> Result<()> {
        let expired =
            ExpiredSnapshots { up_to: up_to.as_deref(), held: held.as_deref(), kept, thinned };
        disco_copies::prune(self, &SECRET, expired, |_| u64::MAX)?;
        Ok(())
    }

    /// Replaces the folder `repository` with the bucket's files.
    fn save(&self, work: &Path) -> io::Result<()> {
        let mut folder = FolderStorage(work.join("repository"));
        if folder.0.exists() {
            fs::remove_dir_all(&folder.0)?;
        }
        fs::create_dir(&folder.0)?;
        self.files
            .iter()
            .try_for_each(|(name, bytes)| folder.put(name, bytes.len() as u64, &mut &bytes[..]))
    }

    fn check_with_restic(&self, work: &Path) -> Result<()> {
        self.save(work)?;
        let output = process::Command::new("restic")
            .args(["-r", "repository", "--no-cache", "--no-lock", "check", "--read-data"])
            .env("RESTIC_PASSWORD", SECRET.password())
            .current_dir(work)
            .output()?;
        assert!(output.status.success(), "{output:?}");
        Ok(())
    }
}

impl RepositoryStorage for Bucket {
    fn put(&mut self, name: &str, length: u64, content: &mut dyn Read) -> io::Result<()> {
        self.count_change()?;
        self.requests.lists_and_puts += 1;
        self.written.push((name.into(), length));

        let mut bytes = Vec::new();
        content.take(length).read_to_end(&mut bytes)?;
        self.files.insert(name.into(), bytes);
        Ok(())
    }

    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.requests.gets += 1;
        let file = self.files.get(name).ok_or(ErrorKind::NotFound)?;
        let rest = file.get(from as usize..).unwrap_or_default();
        let length = if length == 0 { rest.len() } else { rest.len().min(length as usize) };
        Ok(rest[..length].to_vec())
    }

    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let files: Vec<_> =
            self.below(folder).map(|(name, bytes)| (name.clone(), bytes.len() as u64)).collect();
        self.requests.lists_and_puts += files.len().div_ceil(PAGE).max(1);
        Ok(files)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.count_change()?;
        self.files.remove(name);
        Ok(())
    }
}
