//! Old snapshots go, and `restic` accepts what stays, wherever the pruning ends.

use super::*;
use disco_copies::{ExpiredSnapshots, THINNABLE_TAG, measure_pruning, prune};

/// Ends like a killed process before its change number `changes_left`.
struct Dying {
    folder: FolderStorage,
    changes_left: usize,
}

impl Dying {
    fn change(&mut self) -> io::Result<&mut FolderStorage> {
        self.changes_left =
            self.changes_left.checked_sub(1).ok_or_else(|| io::Error::other("killed"))?;
        Ok(&mut self.folder)
    }
}

impl RepositoryStorage for Dying {
    fn put(&mut self, name: &str, length: u64, content: &mut dyn Read) -> io::Result<()> {
        self.change()?.put(name, length, content)
    }

    fn get(&mut self, name: &str, from: u64, length: u64) -> io::Result<Vec<u8>> {
        self.folder.get(name, from, length)
    }

    fn list(&mut self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.folder.list(folder)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        self.change()?.delete(name)
    }
}

#[test]
fn a_backup_that_is_always_interrupted_after_two_uploads_keeps_its_progress() {
    let around = tempfile::tempdir().expect("a temporary folder");
    let (data, folder) = prepared(around.path());
    fs::write(data.join("photos"), noise(1, 50_000_000)).expect("the disk works");
    let attempt = |changes_left| {
        let mut dying = Dying { folder: folder.clone(), changes_left };
        copy(&mut dying, &SECRET, &[("data", &data)], &options(around.path()), &mut |_| Ok(()))
    };

    // Two uploads are a pack of 16 MiB and the index file that lists it.
    for _ in 0..2 {
        attempt(2).expect_err("it is interrupted");
    }
    let last = attempt(usize::MAX).expect("a copy");
    assert!(last.new_bytes < 17_000_000, "{}", last.new_bytes);
    check(&mut folder.clone(), &SECRET, &last.snapshot).expect("the backup is whole");
}

const FILE_BYTES: usize = 200 << 10;

/// Each night changes one file wholly, and adds one that stays. So its pack is partly needed by all
/// later snapshots. The snapshots of odd nights are tagged for thinning.
fn nights(around: &Path, count: u64) -> (FolderStorage, Vec<String>) {
    let (data, mut place) = prepared(around);
    let night = |night: u64| {
        fs::write(data.join("dump"), noise(2 * night + 1, 3 * FILE_BYTES)).expect("the disk works");
        fs::write(data.join(format!("photo-{night}")), noise(2 * night + 2, FILE_BYTES))
            .expect("the disk works");
        // Snapshots are ordered by a clock that ticks every few milliseconds.
        thread::sleep(Duration::from_millis(20));
        let tags = Vec::from_iter((night % 2 == 1).then(|| THINNABLE_TAG.to_owned()));
        let options = CopyOptions { tags, ..options(around) };
        copy(&mut place, &SECRET, &[("data", &data)], &options, &mut |_| Ok(()))
            .expect("a copy")
            .snapshot
    };
    let ids = (0..count).map(night).collect();
    (place, ids)
}

fn stored_bytes(place: &mut FolderStorage) -> usize {
    place.list("data").expect("the disk works").iter().map(|(_, length)| *length as usize).sum()
}

fn ids(place: &mut FolderStorage) -> Vec<String> {
    snapshots(place, &SECRET)
        .expect("they are readable")
        .into_iter()
        .map(|snapshot| snapshot.id)
        .collect()
}

#[test]
fn old_snapshots_and_only_their_data_go_unless_they_are_kept_or_held() {
    let around = folder();
    // So many copies have merged their index files.
    let (mut place, all) = nights(around.path(), 12);
    let kept = [all[4][..16].to_owned(), all[11].clone()];
    let expired = ExpiredSnapshots {
        up_to: Some(&all[9][..16]),
        held: Some(&all[1]),
        kept: &kept,
        thinned: &[],
    };
    prune(&mut place, &SECRET, expired, |_| 0).expect("it needs no room");
    let left = [0, 1, 4, 10, 11].map(|night| all[night].clone());
    assert_eq!(ids(&mut place), left);
    assert!(
        stored_bytes(&mut place) > 12 * 4 * FILE_BYTES,
        "without room, no pack that is partly needed is written anew"
    );
    let freed = prune(&mut place, &SECRET, expired, |_| 3 * FILE_BYTES as u64)
        .expect("a little room is enough");
    let needed = (5 * 3 + 12) * FILE_BYTES;
    assert!(
        (needed..needed + FILE_BYTES).contains(&stored_bytes(&mut place))
            && freed >= 20 * FILE_BYTES as u64,
        "{freed}"
    );
    assert!(restic(&place.0, &["check", "--read-data"]).contains("no errors were found"));

    let next = back_up_now(&mut place, &around.path().join("data"), around.path());
    assert!(next.new_bytes < FILE_BYTES as u64, "the next copy finds the moved data: {next:?}");
    restic(
        &place.0,
        &["restore", &next.snapshot, "--target", &around.path().join("restored").to_string_lossy()],
    );
    assert_same(&around.path().join("data"), &around.path().join("restored/data"));
}

#[test]
fn a_measurement_foretells_what_a_pruning_frees_and_deletes_nothing() {
    let around = folder();
    let (mut place, all) = nights(around.path(), 4);
    let stored = stored_bytes(&mut place) as u64;
    let expired = ExpiredSnapshots {
        up_to: Some(&all[2]),
        held: Some(&all[0]),
        kept: &all[3..],
        thinned: &[],
    };
    let (deletable, total) = measure_pruning(&mut place, &SECRET, expired).expect("it is sound");
    assert_eq!((ids(&mut place), total), (all.clone(), stored));
    // Only the dumps of two nights go, because the later snapshot has their photos too.
    assert_eq!(deletable / FILE_BYTES as u64, 2 * 3);
    let freed = prune(&mut place, &SECRET, expired, |_| u64::MAX).expect("it is sound");
    assert!(freed.abs_diff(deletable) < 10_000, "{freed} {deletable}");

    let newest = [back_up_now(&mut place, &around.path().join("data"), around.path()).snapshot];
    let unchanged = ExpiredSnapshots { up_to: Some(&all[3]), kept: &newest, ..expired };
    let (deletable, _) = measure_pruning(&mut place, &SECRET, unchanged).expect("it is sound");
    assert!(deletable < 10_000, "the newest snapshot has the same data: {deletable}");
}

#[test]
fn a_pruning_that_is_killed_at_any_change_leaves_a_sound_repository_and_the_next_one_finishes_it() {
    let around = folder();
    let (whole, all) = nights(around.path(), 3);
    let expired =
        ExpiredSnapshots { up_to: Some(&all[0]), held: None, kept: &all[2..], thinned: &all[1..2] };
    for changes_left in 0.. {
        let copy = around.path().join(format!("killed-{changes_left}"));
        assert!(
            Command::new("cp")
                .arg("-r")
                .args([&whole.0, &copy])
                .status()
                .expect("cp runs")
                .success()
        );
        let mut dying = Dying { folder: FolderStorage(copy.clone()), changes_left };
        let has_ended = prune(&mut dying, &SECRET, expired, |_| u64::MAX).is_ok();
        restic(&copy, &["check", "--read-data", "--no-lock"]);
        prune(&mut dying.folder, &SECRET, expired, |_| u64::MAX).expect("it goes on");
        check(&mut dying.folder, &SECRET, &all[2]).expect("the newest snapshot is whole");
        assert!(
            ids(&mut dying.folder) == all[2..] && stored_bytes(&mut dying.folder) < 7 * FILE_BYTES,
            "after {changes_left} changes"
        );
        if has_ended {
            return assert!(changes_left >= 10, "only {changes_left} changes");
        }
    }
}

#[test]
fn thinning_deletes_only_snapshots_that_are_named_and_tagged_and_not_kept() {
    let around = folder();
    let (mut place, all) = nights(around.path(), 6);
    let expired = ExpiredSnapshots { kept: &all[5..], thinned: &all[2..], ..Default::default() };

    prune(&mut place, &SECRET, expired, |_| u64::MAX).expect("the repository is sound");

    assert_eq!(ids(&mut place), [0, 1, 2, 4, 5].map(|night| all[night].clone()));
    restic(&place.0, &["check", "--read-data"]);
}

#[test]
fn nothing_goes_if_a_kept_snapshot_is_missing() {
    let around = folder();
    let (mut place, all) = nights(around.path(), 3);
    place.delete(&format!("snapshots/{}", all[2])).expect("the disk works");
    let before = stored_bytes(&mut place);
    let error = prune(
        &mut place,
        &SECRET,
        ExpiredSnapshots { up_to: Some(&all[0]), held: None, kept: &all[1..], thinned: &[] },
        |_| u64::MAX,
    );
    assert!(matches!(error, Err(Error::Damaged { .. })), "{error:?}");
    assert_eq!((ids(&mut place), stored_bytes(&mut place)), (all[..2].to_vec(), before));
}
