//! Tests that a copy does not rely on files that the repository has lost, and that the rest of a
//! damaged copy can be restored.

use crate::{SECRET, back_up_now, files::noise, folder, options, prepared, restic};
use disco_copies::{
    CopyOptions, Error, FolderStorage, RepositoryStorage, UnfinishedRestore, check, copy, create,
    restore,
};
use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// Copies the files `a`, `b` and `c`, of 100 kB each. Returns the repository, the snapshot, and the
/// pack with the files' content.
fn copied(around: &Path) -> (FolderStorage, String, PathBuf) {
    let (data, mut place) = prepared(around);
    for (seed, name) in (1..).zip(["a", "b", "c"]) {
        fs::write(data.join(name), noise(seed, 100_000)).expect("a file");
    }
    let snapshot = back_up_now(&mut place, &data, around).snapshot;
    let packs = (0..=255).flat_map(|byte| place.list(&format!("data/{byte:02x}")).expect("a list"));
    let (pack, _) = packs.max_by_key(|(_, length)| *length).expect("a pack");
    let pack = place.0.join(pack);
    (place, snapshot, pack)
}

#[test]
fn a_copy_notices_a_pack_that_is_missing_or_too_short() {
    let spoil: [fn(&Path) -> std::io::Result<()>; 2] =
        [|pack| fs::remove_file(pack), |pack| fs::write(pack, "short")];
    for spoil in spoil {
        let around = folder();
        let (mut place, _, pack) = copied(around.path());
        spoil(&pack).expect("the disk works");
        let copied = copy(
            &mut place,
            &SECRET,
            &[("data", &around.path().join("data"))],
            &options(around.path()),
            &mut |_| Ok(()),
        );
        assert!(
            matches!(&copied, Err(Error::Damaged { name, .. }) if pack.ends_with(name)),
            "{copied:?}"
        );
        assert!(place.list("../data").is_err(), "a list must not leave the repository");
    }
}

#[test]
fn any_other_lost_or_changed_file_is_damage_or_is_replaced() {
    for (kind, is_lost) in ["config", "keys", "index", "snapshots"]
        .into_iter()
        .flat_map(|kind| [(kind, false), (kind, true)])
    {
        let around = folder();
        let (mut place, snapshot, _) = copied(around.path());
        let name = if kind == "config" {
            kind.to_owned()
        } else {
            place.list(kind).expect("a list").remove(0).0
        };
        if is_lost { place.delete(&name) } else { fs::write(place.0.join(&name), noise(1, 300)) }
            .expect("the disk works");
        let data = around.path().join("data");
        let options =
            CopyOptions { parent: Some(snapshot[..16].to_owned()), ..options(around.path()) };
        match create(&mut place, &SECRET)
            .and_then(|()| copy(&mut place, &SECRET, &[("data", &data)], &options, &mut |_| Ok(())))
        {
            Ok(_) if is_lost && matches!(kind, "config" | "keys") => {
                drop(restic(&place.0, &["check", "--read-data"]))
            }
            other => assert!(
                matches!(other, Err(Error::Damaged { .. })),
                "{name}, lost: {is_lost}: {other:?}"
            ),
        }
    }
}

#[test]
fn a_copy_stores_again_what_a_lost_index_file_has_listed() {
    let around = folder();
    let (data, (mut place, _, _)) = (around.path().join("data"), copied(around.path()));
    let (index, _) = place.list("index").expect("a list").remove(0);
    // The second copy has new trees in another index file, and reuses the chunks of the first.
    fs::write(data.join("d"), "text").expect("a file");
    back_up_now(&mut place, &data, around.path());
    place.delete(&index).expect("it is there");
    let last = back_up_now(&mut place, &data, around.path());
    assert_eq!(
        check(&mut place, &SECRET, &last.snapshot).expect("the last copy is whole").files,
        4
    );
}

#[test]
fn a_damaged_copy_gives_back_its_readable_files_and_names_the_others() {
    let around = folder();
    let (mut place, snapshot, pack) = copied(around.path());
    fs::File::options()
        .write(true)
        .open(pack)
        .and_then(|pack| pack.write_all_at(&[0; 16], 150_000))
        .expect("the disk works");
    let into = around.path().join("restored");
    let mut lost = Vec::new();
    assert!(matches!(
        restore(&mut place, &SECRET, &snapshot, "data", &into),
        Err(Error::Damaged { .. })
    ));
    let mut note = |path: &Path| {
        lost.push(path.to_owned());
        Ok(())
    };
    let unfinished = UnfinishedRestore { data: &into, notes: around.path(), room: u64::MAX };
    unfinished
        .catch_up(&mut place, &SECRET, (&snapshot, "data"), Some(&mut note))
        .expect("the file list is readable");
    assert_eq!(lost, [Path::new("b")]);
    assert!(
        ["a", "b", "c"].map(|name| fs::read(into.join(name)).ok())
            == [Some(noise(1, 100_000)), None, Some(noise(3, 100_000))]
    );
}

#[test]
fn nothing_of_a_long_chunk_stays_in_a_file_if_its_end_is_damaged() {
    let around = folder();
    let (data, mut place) = prepared(around.path());
    fs::write(data.join("a"), noise(1, 500_000)).expect("a file");
    let snapshot = back_up_now(&mut place, &data, around.path()).snapshot;
    let packs = place.list("data").expect("a list");
    let (pack, _) = packs.into_iter().max_by_key(|(_, length)| *length).expect("a pack");
    let pack = fs::File::options().write(true).open(place.0.join(pack)).expect("a pack");
    pack.write_all_at(&[0; 16], 490_000).expect("the disk works");
    let into = around.path().join("restored");
    let unfinished = UnfinishedRestore { data: &into, notes: around.path(), room: u64::MAX };
    let result = unfinished.catch_up(&mut place, &SECRET, (&snapshot, "data"), None);
    assert!(matches!(result, Err(Error::Damaged { .. })), "{result:?}");
    assert_eq!(unfinished.snapshot(), None);
    assert!(fs::read(into.join("a")).expect("a file").iter().all(|byte| *byte == 0));
}
