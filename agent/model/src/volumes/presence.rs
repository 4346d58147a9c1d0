//! Decides whether the data of a volume or of a node's folder is there.
//!
//! Data that was never seen is new, and starts empty. Data that was seen and is not there is
//! missing: no task gets an empty folder in its place until a user names it in a command.
//!
//! The cluster knows which volumes have content, and what their backups had. Each node knows on
//! which mount it last saw each folder. The runner collects these facts before every start of a
//! container, and [`decide`] judges them.

use crate::services::container::contains;
use alloc::string::String;
use minicbor::{Decode, Encode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Existing,
    /// The folder does not exist, and may be created.
    New,
    Missing(Absence),
}

/// The evidence that data is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The folder's disk is not mounted.
    NotMounted,
    /// The folder has vanished or become another, empty one, in a boot or on another disk.
    Replaced,
    /// A volume that has had content has no folder.
    Gone,
    /// There are no files, although the last backup had data.
    Empty,
}

/// What is at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Absent,
    /// An empty folder that has never had an entry, so no service can have emptied it.
    Untouched,
    Emptied,
    /// A folder with nothing but `PLACEHOLDERS`, as on a new disk.
    Placeholders,
    /// A file, a folder with files, or something that could not or need not be examined.
    Data,
}

/// Where a node has found one of its folders.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Place {
    /// `None`: the node has booted since, while it had no task that mounts the folder.
    #[n(0)]
    pub boot: Option<String>,
    /// `None`: the folder does not exist.
    #[n(1)]
    pub inode: Option<u64>,
    /// The mount of the folder, or of its nearest ancestor that exists. `None`: unknown.
    #[n(2)]
    pub mount: Option<MountIdentity>,
}

/// Identifies a mount across boots. Device numbers would not do, because a boot can change them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MountIdentity {
    #[n(0)]
    pub point: String,
    /// The mounted folder, as a path in its file system. For a whole disk, that is `/`.
    #[n(1)]
    pub root: String,
    #[n(2)]
    pub file_system: String,
    /// When the mounted folder was created, in seconds since 1970, if the file system says so. This
    /// tells two disks apart.
    #[n(3)]
    pub created: Option<u64>,
}

impl MountIdentity {
    /// Whether `now` is what the absence of this mount's disk uncovers.
    fn is_uncovered_by(&self, now: &MountIdentity) -> bool {
        if now.point != self.point {
            return contains(&now.point, &self.point);
        }
        // A bind mount of `/mnt/disk/db` has the root `/db`. Without the disk, it gets the folder
        // `/mnt/disk/db` of the file system below.
        now.root != self.root && now.root.ends_with(self.root.trim_end_matches('/'))
    }
}

/// What is known about data from earlier.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known<'a> {
    /// See `VolumeRecord::is_filled`. False for a node's folder, which its owner may delete.
    pub is_filled: bool,
    /// Whether the data is missing even if the folder was merely emptied: see
    /// `TaskOrder::had_data`. `None`: no backup shows any data.
    pub needs_files: Option<bool>,
    pub place: Option<&'a Place>,
}

/// What a node finds now.
#[derive(Clone, Debug)]
pub struct Found {
    pub content: Content,
    /// `None` for a volume.
    pub place: Option<Place>,
}

/// Decides whether a task may use what its node has `found`.
pub fn decide(known: Known, found: &Found) -> Presence {
    if let (Some(then), Some(now)) = (known.place, &found.place) {
        // Files do not prove that the disk is there: a mount point can have files of its own.
        let mounts = then.mount.as_ref().zip(now.mount.as_ref());
        if mounts.is_some_and(|(then, now)| then.is_uncovered_by(now)) {
            return Presence::Missing(Absence::NotMounted);
        }
        let is_other_disk = mounts.is_some_and(|(then, now)| then != now);
        // A folder that is deleted while the machine runs, or is not in use, is deleted on purpose.
        let is_lost_in_boot =
            then.boot.is_some() && then.boot != now.boot && then.inode != now.inode;
        if then.inode.is_some()
            && found.content != Content::Data
            && (is_other_disk || is_lost_in_boot)
        {
            return Presence::Missing(Absence::Replaced);
        }
    }
    match (found.content, known.needs_files) {
        (Content::Absent, _) if known.is_filled => Presence::Missing(Absence::Gone),
        (Content::Absent | Content::Untouched, Some(_)) | (Content::Emptied, Some(true)) => {
            Presence::Missing(Absence::Empty)
        }
        (Content::Absent, None) => Presence::New,
        _ => Presence::Existing,
    }
}

/// What the cluster tells a node about one of its folders. Both numbers come from one counter that
/// only grows. 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FolderOrder {
    /// Changes when services mount the path again, after the cluster's record of it has ended.
    #[n(0)]
    pub since: u64,
    /// Grows with each `disco volume accept` of the path.
    #[n(1)]
    pub accepted: u64,
}

/// What a node remembers about one of its folders, for all tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FolderRecord {
    #[n(0)]
    pub place: Option<Place>,
    /// See `FolderOrder::since`.
    #[n(1)]
    pub since: u64,
    /// While the folder is missing: the value of `FolderOrder::accepted` at the last refusal. Only a
    /// later acceptance counts, so that nobody accepts a loss before it happens.
    #[n(2)]
    pub refused_at: Option<u64>,
    /// A user has accepted the folder without its data, and it has had no files since.
    #[n(3)]
    pub is_accepted: bool,
}

impl FolderRecord {
    /// Decides for a task that is about to start, and updates the record.
    pub fn admit(
        &mut self,
        order: FolderOrder,
        needs_files: Option<bool>,
        found: &Found,
    ) -> Presence {
        let has_ended = self.since != 0 && order.since != 0 && self.since != order.since;
        if has_ended {
            *self = FolderRecord::default();
        }
        self.since = self.since.max(order.since);

        let needs_files = if self.is_accepted { None } else { needs_files };
        let known = Known { is_filled: false, needs_files, place: self.place.as_ref() };
        let presence = decide(known, found);
        let refused_at = self.refused_at.take();
        if !matches!(presence, Presence::Missing(_)) {
            return presence;
        }
        if refused_at.is_some_and(|refused_at| order.accepted > refused_at) {
            (self.place, self.is_accepted) = (None, true);
            return decide(Known::default(), found);
        }
        self.refused_at = Some(order.accepted);
        presence
    }

    /// Decides by the folder's place alone, for work that changes no record, such as a backup.
    pub fn presence(&self, found: &Found) -> Presence {
        decide(Known { place: self.place.as_ref(), ..Known::default() }, found)
    }

    /// Remembers where the folder is now, unless its data is missing.
    pub fn update(&mut self, found: Found) {
        if !matches!(self.presence(&found), Presence::Missing(_)) {
            self.is_accepted &= found.content != Content::Data;
            self.place = found.place;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Absence::*, Content::*, Presence::*, *};

    /// A mount's point, its root, and when that was created.
    type Mount = Option<(&'static str, &'static str, u64)>;
    const ROOT: Mount = Some(("/", "/", 1));
    const DISK: Mount = Some(("/mnt/disk", "/", 2));
    const OTHER_DISK: Mount = Some(("/mnt/disk", "/", 3));
    const BIND: Mount = Some(("/srv/db", "/db", 4));
    const BIND_WITHOUT_DISK: Mount = Some(("/srv/db", "/mnt/disk/db", 5));

    fn found(boot: &str, mount: Mount, inode: u64, content: Content) -> Found {
        let mount = mount.map(|(point, root, created)| MountIdentity {
            point: point.into(),
            root: root.into(),
            file_system: "ext4".into(),
            created: Some(created),
        });
        let inode = (content != Absent).then_some(inode);
        Found { content, place: Some(Place { boot: Some(boot.into()), inode, mount }) }
    }

    fn on_disk() -> FolderRecord {
        FolderRecord { place: found("a", DISK, 7, Data).place, since: 1, ..Default::default() }
    }

    #[test]
    fn a_folder_is_judged_by_its_mount() {
        // The folder was seen in the boot `a`, with the inode 7.
        let cases = [
            ("an ordinary reboot", DISK, found("b", DISK, 7, Data), Existing),
            ("emptied", DISK, found("b", DISK, 7, Emptied), Existing),
            ("deleted while running", DISK, found("a", DISK, 0, Absent), New),
            ("made anew while running", DISK, found("a", DISK, 8, Untouched), Existing),
            ("inodes that change", DISK, found("b", DISK, 8, Data), Existing),
            ("copied to a new disk", DISK, found("b", OTHER_DISK, 8, Data), Existing),
            ("moved to a first disk", ROOT, found("b", DISK, 8, Data), Existing),
            ("no disk", DISK, found("b", ROOT, 0, Absent), Missing(NotMounted)),
            ("the same inode below", DISK, found("b", ROOT, 7, Untouched), Missing(NotMounted)),
            ("stray files below", DISK, found("b", ROOT, 8, Data), Missing(NotMounted)),
            ("unmounted while running", DISK, found("a", ROOT, 0, Absent), Missing(NotMounted)),
            ("no bind mount", BIND, found("b", ROOT, 8, Untouched), Missing(NotMounted)),
            ("no disk to bind", BIND, found("b", BIND_WITHOUT_DISK, 8, Data), Missing(NotMounted)),
            ("a blank disk", DISK, found("b", OTHER_DISK, 7, Placeholders), Missing(Replaced)),
            ("lost in a boot", ROOT, found("b", ROOT, 0, Absent), Missing(Replaced)),
            ("replaced in a boot", ROOT, found("b", ROOT, 8, Untouched), Missing(Replaced)),
            ("an old record, no disk", None, found("b", ROOT, 8, Untouched), Missing(Replaced)),
            ("an old record, emptied", None, found("b", DISK, 7, Emptied), Existing),
        ];
        for (name, mount, now, expected) in cases {
            let place = found("a", mount, 7, Data).place;
            let known = Known { place: place.as_ref(), ..Known::default() };
            assert_eq!(decide(known, &now), expected, "{name}");
        }
    }

    #[test]
    fn a_folder_that_was_not_in_use_may_be_deleted_but_needs_its_disk() {
        let mut record = on_disk();
        record.place.iter_mut().for_each(|place| place.boot = None);
        let presences = [DISK, ROOT].map(|mount| record.presence(&found("b", mount, 0, Absent)));
        assert_eq!(presences, [New, Missing(NotMounted)]);
    }

    #[test]
    fn data_is_missing_only_if_a_task_or_a_backup_has_seen_it() {
        let cases = [
            (false, None, Absent, New),
            (true, None, Absent, Missing(Gone)),
            (true, Some(true), Absent, Missing(Gone)),
            (true, None, Untouched, Existing),
            (false, Some(false), Absent, Missing(Empty)),
            (true, Some(false), Untouched, Missing(Empty)),
            (true, Some(false), Emptied, Existing),
            (true, Some(true), Emptied, Missing(Empty)),
            (false, Some(true), Emptied, Missing(Empty)),
            (true, Some(true), Placeholders, Existing),
            (true, Some(true), Data, Existing),
        ];
        for (is_filled, needs_files, content, expected) in cases {
            let known = Known { is_filled, needs_files, place: None };
            let presence = decide(known, &Found { content, place: None });
            assert_eq!(presence, expected, "{known:?} {content:?}");
        }
    }

    #[test]
    fn only_an_acceptance_after_the_refusal_makes_a_missing_folder_new() {
        let (mut record, without_disk) = (on_disk(), found("b", ROOT, 0, Absent));
        let mut admit = |accepted| {
            record.update(without_disk.clone());
            record.admit(FolderOrder { since: 1, accepted }, Some(true), &without_disk)
        };
        let missing = Missing(NotMounted);
        assert_eq!([2, 2, 3, 3].map(&mut admit), [missing, missing, New, New]);

        // The acceptance is used up once the folder has data again.
        record.update(found("b", ROOT, 8, Data));
        let order = FolderOrder { since: 1, accepted: 3 };
        assert_eq!(record.admit(order, Some(true), &found("b", ROOT, 8, Emptied)), Missing(Empty));
    }

    #[test]
    fn a_record_ends_when_the_cluster_has_forgotten_the_path() {
        let missing = Missing(NotMounted);
        for (recorded, since, expected) in
            [(1, 1, missing), (1, 0, missing), (0, 2, missing), (1, 2, New)]
        {
            let mut record = FolderRecord { since: recorded, ..on_disk() };
            let order = FolderOrder { since, accepted: 0 };
            assert_eq!(record.admit(order, None, &found("b", ROOT, 0, Absent)), expected);
        }
    }
}
