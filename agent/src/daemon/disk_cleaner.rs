//! Frees disk space on this node, in the order that `disk_order` gives: unused images, build caches
//! and the largest logs. It reports what is then still missing, so that the leader can delete old
//! versions and backups.
//!
//! The *runner* is the separate process that runs this node's containers and owns their files. The
//! *replica* is the node's decision logic, which knows the cluster's state.

use crate::drivers::{
    disk_space::{SpaceNeed, SpaceRequests},
    inbox::ReplicaHandle,
    runtime::{Caches, exec::RunnerHandle},
};
use disco_core::logic::disk_order::{Leftovers, NodeStep, Stock, node_step};
use disco_model::{
    base::limits::{DISK_AMPLE_BYTES, DISK_SHORT_PERCENT, TASK_LOG_BYTES_KEPT},
    cluster::{
        condition::DiskState,
        disk_space::{Shortage, ShortageCause, ShortageReport},
    },
    projects::builds::{CacheCleanup, CacheCleanupResult},
    query::{Answer, Principal, Request},
};
use disco_os::{disk, free_space, helpers};
use disco_runner::task_logs::Logs;
use proto::with_timeout;
use std::{path::PathBuf, sync::Arc, time::Duration};

const ANSWERS_WITHIN: Duration = Duration::from_secs(4);
/// The folder of the backups in the data dir.
const BACKUPS: &str = "copies";

/// The result of a round of cleaning.
#[derive(Default)]
pub(super) struct Cleaning {
    /// How much the caches that were deleted for space have freed on the data dir's disk.
    pub freed_bytes: u64,
    /// Something was deleted or is being deleted, and more may follow.
    pub is_unfinished: bool,
    /// What the node asks the leader for.
    pub report: Option<ShortageReport>,
}

pub(super) struct DiskCleaner {
    pub data_dir: PathBuf,
    pub runner: Arc<RunnerHandle>,
    pub caches: Arc<Caches>,
    pub requests: Arc<SpaceRequests>,
    pub logs: Arc<Logs>,
    pub replica: ReplicaHandle,
    /// The hashes of the cluster's projects at the last complete cleanup of the build cache.
    pub cleaned_for: Option<Vec<u64>>,
}

impl DiskCleaner {
    /// Frees space where it is needed. `task_disks` are the disks that tasks use, and `round` counts
    /// the calls.
    pub(super) async fn clean(
        &mut self,
        data_dir_disk: &DiskState,
        task_disks: &[DiskState],
        round: u64,
    ) -> Cleaning {
        let mut cleaning = Cleaning::default();
        let mut left = Leftovers::default();
        let mut shortages = Vec::new();
        for need in self.needs(data_dir_disk) {
            let unmet = self.meet(&need, data_dir_disk.device, &mut left, &mut cleaning).await;
            if need.is_for_leader {
                shortages.extend(unmet);
            }
        }
        self.clean_other_disks(data_dir_disk, task_disks, &mut left, &mut cleaning).await;
        cleaning.is_unfinished = [left.build_cache, left.logs].contains(&Stock::Shrinking);

        if !shortages.is_empty() {
            let version_bytes = self.version_bytes().await;
            // Reports cost traffic, so a node that stores nothing for the leader to delete sends none.
            let is_awaited = shortages.iter().any(|it| it.cause != ShortageCause::FullDisk);
            let folder = self.data_dir.join(BACKUPS);
            let has_backups = helpers::unblock(move || disk::is_filled(&folder).unwrap_or(true));
            if is_awaited || version_bytes > 0 || has_backups.await {
                cleaning.report = Some(ShortageReport { round, shortages, version_bytes });
            }
        }
        cleaning
    }

    /// Returns all that needs free space: a waiting image, waiting backups, and the data dir's disk
    /// if it is nearly full.
    fn needs(&self, data_dir_disk: &DiskState) -> Vec<SpaceNeed> {
        let Ok((total, free)) = free_space::size(&self.data_dir) else { return Vec::new() };
        let in_data_dir = |cause, free_bytes| SpaceNeed {
            cause,
            folder: self.data_dir.clone(),
            free_bytes,
            is_whole: cause == ShortageCause::Image,
            is_for_leader: true,
        };
        let reserve = free_space::reserve(total);
        let for_image = self.requests.missing(free.saturating_sub(reserve)).map(|missing_bytes| {
            in_data_dir(ShortageCause::Image, free.max(reserve).saturating_add(missing_bytes))
        });
        // Go a little below the limit, so that the next few writes do not reach it again.
        let desired_free =
            (total / 100 * u64::from(100 - DISK_SHORT_PERCENT)).min(DISK_AMPLE_BYTES);
        let for_disk = is_short(data_dir_disk)
            .then(|| in_data_dir(ShortageCause::FullDisk, desired_free.saturating_add(1 << 20)));
        for_image.into_iter().chain(self.requests.needs_of_backups()).chain(for_disk).collect()
    }

    /// Deletes what the node may delete for `need`, which is on the disk `device` if there is any
    /// such thing. Returns what is still missing, if only the leader can help with that.
    async fn meet(
        &mut self,
        need: &SpaceNeed,
        device: u64,
        left: &mut Leftovers,
        cleaning: &mut Cleaning,
    ) -> Option<Shortage> {
        // A first backup is tried every night, so one that can never fit must not cost the caches.
        let is_first_backup = need.is_whole && need.cause.repository().is_some();
        let mut is_hopeless = is_first_backup && !self.could_fit(need, true).await;

        while !is_hopeless && let Some(bytes) = need.missing_bytes() {
            let free_before = self.free();
            match node_step(need.cause, *left) {
                NodeStep::DeleteImages => left.images = self.delete_images().await,
                NodeStep::DeleteBuildCache => {
                    left.build_cache = self.clean_build_cache(vec![device]).await;
                }
                // An image that can never fit costs no log line.
                NodeStep::TrimLogs if need.is_whole && !self.could_fit(need, false).await => {
                    is_hopeless = true;
                }
                NodeStep::TrimLogs => {
                    left.logs = self.trim_logs(bytes).await;
                    continue;
                }
                NodeStep::MeasureAgain => return None,
                NodeStep::Wait => break,
                NodeStep::AskLeader if need.is_for_leader => {
                    return Some(Shortage { cause: need.cause, bytes });
                }
                NodeStep::AskLeader => break,
            }
            cleaning.freed_bytes += self.free().saturating_sub(free_before);
        }

        // A running backup notices by itself when its need is met, and otherwise need not wait any
        // longer. The request of a failed one stays, because a cache that is blocked may go later.
        let is_met = need.missing_bytes().is_none();
        let is_over = if need.is_for_leader { is_met || is_hopeless } else { !is_met };
        if is_over && need.cause.repository().is_some() {
            self.requests.end(need);
        }
        None
    }

    /// Whether `need` could be met by deleting the logs, the old versions and all backups, and the
    /// caches too if they are still there (`with_caches`).
    async fn could_fit(&self, need: &SpaceNeed, with_caches: bool) -> bool {
        let Some(missing_bytes) = need.missing_bytes() else { return true };
        let (logs, backups) = (self.logs.clone(), self.data_dir.join(BACKUPS));
        let mut bytes = match need.cause {
            ShortageCause::BackupInFolder(_) => return true,
            ShortageCause::Backup { counts_devices: false, .. } => {
                helpers::unblock(move || logs.trimmable_bytes()).await
            }
            _ => helpers::unblock(move || logs.trimmable_bytes() + disk::bytes_in(&backups)).await,
        };
        bytes += self.version_bytes().await;
        if with_caches && bytes < missing_bytes {
            bytes += self.caches.bytes().await;
        }
        bytes >= missing_bytes
    }

    /// Deletes caches from the disks that are short for another reason than the data dir's free
    /// bytes: those that lack inodes, and those that only tasks use. Also deletes the build caches of
    /// removed projects.
    async fn clean_other_disks(
        &mut self,
        data_dir_disk: &DiskState,
        task_disks: &[DiskState],
        left: &mut Leftovers,
        cleaning: &mut Cleaning,
    ) {
        let others = task_disks.iter().filter(|disk| disk.device != data_dir_disk.device);
        let without_inodes = data_dir_disk.lacks_inodes.then_some(data_dir_disk);
        let short = Vec::from_iter(others.chain(without_inodes).filter(|disk| is_short(disk)));
        let mut devices = Vec::from_iter(short.iter().map(|disk| disk.device));
        let free_before = self.free();

        // A system disk holds the data dir or the tasks' files.
        if left.images == Stock::Deletable && short.iter().any(|disk| disk.disk.is_system) {
            left.images = self.delete_images().await;
            let (disk, folder) = (data_dir_disk.disk.clone(), self.data_dir.clone());
            let tested = helpers::unblock(move || disk::test(disk, &folder, None)).await;
            if tested.is_ok_and(|disk| !is_short(&disk)) {
                devices.retain(|device| *device != data_dir_disk.device);
            }
        }
        let needs_space = !devices.is_empty();
        if left.build_cache == Stock::Deletable
            || (needs_space && left.build_cache != Stock::Shrinking)
        {
            left.build_cache = self.clean_build_cache(devices).await;
        }
        if !short.is_empty() {
            cleaning.freed_bytes += self.free().saturating_sub(free_before);
        }
    }

    async fn delete_images(&self) -> Stock {
        if self.caches.delete_images().await { Stock::Empty } else { Stock::Blocked }
    }

    /// Asks the runner to delete the build caches of removed projects, and to free cache space on
    /// `short_devices`, the disks that are nearly full. A runner that does not answer in time is
    /// assumed to be still deleting.
    ///
    /// The caches of removed projects are deleted even if no disk is low, because they may hold
    /// secrets.
    async fn clean_build_cache(&mut self, short_devices: Vec<u64>) -> Stock {
        if !self.runner.may_have_build_cache().await {
            return Stock::Empty;
        }

        // Get a hash of each existing project, by which the runner recognizes its cache. `None`
        // means that the projects are unknown, so that none counts as removed.
        let answer = self.replica.ask(Principal::Admin, Request::ProjectFingerprints);
        let projects = match with_timeout(ANSWERS_WITHIN, answer).await {
            Some(Answer::ProjectFingerprints(projects)) => projects,
            _ => None,
        };

        // Nothing is to do if no space is needed and the projects are the same as at the last
        // cleanup.
        if short_devices.is_empty() && projects == self.cleaned_for {
            return Stock::Empty;
        }

        let order = CacheCleanup { projects: projects.clone(), short_devices };
        let answer = Box::pin(self.runner.clean_build_cache(order));
        match with_timeout(ANSWERS_WITHIN, answer).await {
            Some(Ok(CacheCleanupResult::Progress)) | None => Stock::Shrinking,
            // A runner drops its connections while it is being upgraded, and the cache stays.
            Some(Ok(CacheCleanupResult::InUse) | Err(_)) => Stock::Blocked,
            Some(Ok(CacheCleanupResult::Done)) => {
                self.cleaned_for = projects;
                Stock::Empty
            }
        }
    }

    /// Trims the logs by `bytes`, or by a little more so that not every file of a backup waits for
    /// another cut.
    async fn trim_logs(&self, bytes: u64) -> Stock {
        let logs = self.logs.clone();
        let freed_bytes = helpers::unblock(move || logs.free_space(bytes.max(TASK_LOG_BYTES_KEPT)));
        if freed_bytes.await >= bytes { Stock::Shrinking } else { Stock::Empty }
    }

    /// Returns how much this node would gain if the leader deleted all old versions.
    async fn version_bytes(&self) -> u64 {
        let answer = self.replica.ask(Principal::Admin, Request::SpareImages);
        match with_timeout(ANSWERS_WITHIN, answer).await {
            Some(Answer::SpareImages(images)) => self.caches.bytes_of_spare_images(&images).await,
            _ => 0,
        }
    }

    /// Whether an image or a backup is waiting for space.
    pub(super) fn is_awaited(&self) -> bool {
        let left = free_space::left_at(&self.data_dir);
        left.is_ok_and(|left| self.requests.missing(left).is_some())
            || !self.requests.needs_of_backups().is_empty()
    }

    fn free(&self) -> u64 {
        free_space::size(&self.data_dir).map_or(0, |(_, free)| free)
    }
}

/// Whether the disk is nearly full. A large disk does not count while `DISK_AMPLE_BYTES` are still
/// free, unless it is running out of inodes.
fn is_short(disk: &DiskState) -> bool {
    disk.used_percent >= DISK_SHORT_PERCENT && (disk.lacks_inodes || disk.free < DISK_AMPLE_BYTES)
}
