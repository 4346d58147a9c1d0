//! Tests the order in which things yield when a disk is short of space. The node's steps and the
//! leader's plan work on a model of the disk.

use crate::{
    support::cluster::{Cluster, container, copy},
    volumes::{
        copies::DAY_MS,
        copy_history::{change, listed},
        placement::with,
        update_copies::go_on,
    },
};
use disco_core::logic::{
    disk_order::{Leftovers, NodeStep, Stock, node_step},
    plan::{self, PlannedCall},
    state::CommandOutcome,
};
use disco_model::{
    base::{codec::fingerprint_of, digest::Digest, ids::NodeId},
    cluster::{
        condition::NodeCondition,
        disk_space::{RepositorySize, Shortage, ShortageCause, ShortageReport},
    },
    command::Command,
    projects::{project::ProjectName, script::Declaration},
    services::{
        container::Image,
        service::{Replicas, ServiceSpec},
    },
    volumes::volume::VolumeChange::*,
};
use std::collections::BTreeMap;

const SERVER: NodeId = NodeId(1);

/// Reports a shortage, and lets the leader decide. `size_of` gets the number of a repository and of
/// the backups that would stay in it.
fn report(
    cluster: &mut Cluster,
    node: NodeId,
    report: ShortageReport,
    size_of: impl Fn(&Cluster, u64, usize) -> RepositorySize,
) {
    cluster.observed.conditions.set(node, vec![NodeCondition::DiskShort(report)], cluster.now.mono);
    cluster.observed.watch(&cluster.state, cluster.now.mono);
    for call in cluster.calls() {
        if let PlannedCall::MeasureBackups(id, retentions) = call {
            let sizes = retentions
                .iter()
                .map(|(number, it)| (*number, size_of(cluster, *number, it.protected.len())));
            let sizes = sizes.collect();
            cluster.observed.disk_cleanups.measured(id, sizes, cluster.now.mono);
        }
    }
    cluster.plan();
}

/// Reports that `node` lacks one byte, whatever was deleted before.
pub fn ask_once(cluster: &mut Cluster, node: NodeId, round: u64, cause: ShortageCause) {
    let shortages = vec![Shortage { cause, bytes: 1 }];
    let size = |_: &Cluster, _, _| RepositorySize { deletable: 1_000, total: 2_000 };
    report(cluster, node, ShortageReport { round, shortages, version_bytes: 0 }, size);
}

/// Lets `node` ask for room until the leader has deleted all that may go for `cause`.
pub fn ask_for_all(cluster: &mut Cluster, node: NodeId, cause: ShortageCause) {
    for round in 1..100 {
        ask_once(cluster, node, round, cause);
        finish_deletions(cluster);
    }
    cluster.observed.conditions.set(node, Vec::new(), cluster.now.mono);
}

fn finish_deletions(cluster: &mut Cluster) {
    let done = cluster.state.repositories().filter_map(|(repository, it)| match it.pruning {
        _ if it.is_obsolete => Some(Forget(repository)),
        pruning => Some(Pruned { repository, round: pruning?.round }),
    });
    Vec::from_iter(done).into_iter().for_each(|done| change(cluster, done));
}

fn image(number: u8) -> Digest {
    Digest::new([number; 32])
}

/// Applies a version whose service `web` has a pushed image of its own.
pub fn deploy(cluster: &mut Cluster, number: u8, others: &[(&str, ServiceSpec)]) {
    let (name, digest) = ("web:latest".to_owned(), image(number));
    cluster.apply(Command::ImageSet { name: name.clone(), digest, bytes: 1, architectures: None });
    cluster.apply(Command::ModulesPut([("cluster.js".into(), number.to_string())].into()));
    let mut web = container("a", 1);
    web.container.as_mut().expect("it has an image").image = Image { name, digest: Some(digest) };
    let mut services = BTreeMap::from([("web".to_owned(), web)]);
    services.extend(others.iter().map(|(name, spec)| (name.to_string(), spec.clone())));
    let version = cluster.state.script.version;
    let declaration = Box::new(Declaration { services, ..Declaration::default() });
    assert_eq!(cluster.apply(Command::Declare { version, declaration }), CommandOutcome::Done);
}

pub fn versions(cluster: &Cluster) -> Vec<u32> {
    let script = cluster.state.script_of(&ProjectName::FIRST).expect("it has modules");
    script.versions.iter().filter_map(|version| version.number).collect()
}

/// A single server, and the bytes on its disk.
struct Server {
    cluster: Cluster,
    round: u64,
    other_files: u64,
    unused_images: u64,
    build_cache: u64,
    is_building: bool,
    old_log_lines: u64,
    image_bytes: u64,
    /// For each volume: the data that all its backups share, and what each has of its own.
    volumes: BTreeMap<&'static str, (u64, u64)>,
}

impl Server {
    /// Deploys this many versions, and makes this many scheduled backups of each volume.
    fn new(
        deploys: u8,
        image_bytes: u64,
        nights: u64,
        volumes: &[(&'static str, (u64, u64))],
    ) -> Server {
        let mut cluster = Cluster::new(1);
        let services = Vec::from_iter(volumes.iter().map(|(name, _)| (*name, with("a", &[name]))));
        for number in 1..=deploys {
            deploy(&mut cluster, number, &services);
            cluster.settle();
        }
        let mut server = Server {
            cluster,
            round: 0,
            other_files: 0,
            unused_images: 0,
            build_cache: 0,
            is_building: false,
            old_log_lines: 0,
            image_bytes,
            volumes: volumes.iter().copied().collect(),
        };
        (0..nights).for_each(|_| server.night());
        server
    }

    /// Lets a day pass, and returns the repositories whose backups are due then.
    fn next_backups(&mut self) -> Vec<u64> {
        self.cluster.advance(DAY_MS);
        while !self.cluster.plan().is_empty() {}
        self.cluster.state.repositories().filter(|(_, it)| it.is_due).map(|it| it.0).collect()
    }

    fn night(&mut self) {
        for repository in self.next_backups() {
            let backup = copy(self.cluster.state.stamp_ms);
            change(&mut self.cluster, Copied { repository, backup });
        }
    }

    fn backups(&self) -> Vec<usize> {
        self.volumes.keys().map(|name| listed(&self.cluster, name).len()).collect()
    }

    fn backup_bytes(&self) -> u64 {
        let with_counts = self.volumes.values().zip(self.backups());
        with_counts.map(|(sizes, count)| bytes_of_backups(*sizes, count)).sum()
    }

    fn version_bytes(&self) -> u64 {
        self.cluster.state.images_of_managers().len() as u64 * self.image_bytes
    }

    fn used(&self) -> u64 {
        self.other_files + self.leftover_bytes() + self.version_bytes() + self.backup_bytes()
    }

    fn leftover_bytes(&self) -> u64 {
        self.unused_images + self.build_cache + self.old_log_lines
    }

    /// Plays one round of the disk cleaner, and of the leader if that is asked. No more than `limit`
    /// bytes may be used.
    fn clean(&mut self, cause: ShortageCause, limit: u64) {
        self.round += 1;
        self.cluster.advance(10_000);
        let mut left = Leftovers::default();
        while let Some(bytes) = self.used().checked_sub(limit).filter(|bytes| *bytes > 0) {
            match node_step(cause, left) {
                NodeStep::DeleteImages => (self.unused_images, left.images) = (0, Stock::Empty),
                NodeStep::DeleteBuildCache => {
                    left.build_cache = match (self.build_cache, self.is_building) {
                        (0, _) => Stock::Empty,
                        (_, true) => Stock::Blocked,
                        (_, false) => {
                            self.build_cache = self.build_cache.saturating_sub(50);
                            Stock::Shrinking
                        }
                    }
                }
                NodeStep::TrimLogs => {
                    assert!(self.unused_images == 0 && (self.build_cache == 0 || self.is_building));
                    self.old_log_lines = self.old_log_lines.saturating_sub(bytes);
                    left.logs =
                        if self.old_log_lines > 0 { Stock::Shrinking } else { Stock::Empty };
                }
                NodeStep::MeasureAgain | NodeStep::Wait => break,
                NodeStep::AskLeader => return self.ask_leader(Shortage { cause, bytes }),
            }
        }
        self.cluster.observed.conditions.set(SERVER, Vec::new(), self.cluster.now.mono);
        self.cluster.plan();
    }

    fn ask_leader(&mut self, shortage: Shortage) {
        let stored_before = self.version_bytes();
        let version_bytes = self.cluster.state.spare_images().len() as u64 * self.image_bytes;
        let size_of = |cluster: &Cluster, number, staying| {
            let repository = cluster.state.repository(number).expect("it is measured");
            let sizes = self.volumes[repository.volume_name()];
            let total = bytes_of_backups(sizes, repository.listed().count());
            RepositorySize { deletable: total - bytes_of_backups(sizes, staying), total }
        };
        let shortages =
            ShortageReport { round: self.round, shortages: vec![shortage], version_bytes };
        report(&mut self.cluster, SERVER, shortages, size_of);
        finish_deletions(&mut self.cluster);
        // The images of a deleted version become unused ones.
        self.unused_images += stored_before - self.version_bytes();
    }

    /// Cleans until nothing changes any more, for a shortage of `missing_bytes`. Returns how many
    /// versions and backups are left.
    fn free(&mut self, cause: ShortageCause, missing_bytes: u64) -> (usize, Vec<usize>) {
        self.other_files += missing_bytes;
        let limit = self.used() - missing_bytes;
        (0..100).for_each(|_| self.clean(cause, limit));
        (versions(&self.cluster).len(), self.backups())
    }
}

fn bytes_of_backups((shared, own): (u64, u64), count: usize) -> u64 {
    if count == 0 { 0 } else { shared + own * count as u64 }
}

/// Numbers that depend only on the seed (SplitMix64).
struct Chance(u64);

impl Chance {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let bits = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)) % bound
    }
}

#[test]
fn on_a_filling_disk_no_backup_or_version_is_deleted_while_a_cache_remains() {
    let (mut lost_versions, mut lost_backups, mut spared) = (0, 0, 0);
    for seed in 0..100 {
        let mut chance = Chance(seed);
        let volumes = ["a", "b"].map(|name| (name, (chance.below(300), chance.below(3).pow(5))));
        let (deploys, nights) = (2 + chance.below(7) as u8, 1 + chance.below(8));
        let mut server = Server::new(deploys, chance.below(60), nights, &volumes);
        let limit = server.used() + 100;

        for _ in 0..60 {
            match chance.below(12) {
                0 => server.other_files += chance.below(8).pow(3),
                1 => server.other_files /= 2,
                2 => server.unused_images += chance.below(100),
                3 => server.build_cache += chance.below(200),
                4 => server.old_log_lines += chance.below(100),
                5 => server.is_building = chance.below(3) == 0,
                _ => {}
            }
            let (stored, backups) = (versions(&server.cluster), server.backups());
            let version_bytes = server.version_bytes();
            server.clean(ShortageCause::FullDisk, limit);

            let has_lost_version = versions(&server.cluster) != stored;
            let has_lost_backup = server.backups() != backups;
            if has_lost_version || has_lost_backup {
                let just_freed = version_bytes - server.version_bytes();
                assert_eq!(server.leftover_bytes(), just_freed, "seed {seed}");
            }
            if has_lost_backup {
                assert_eq!(server.cluster.state.spare_images(), [], "seed {seed}");
            }
            assert!(
                versions(&server.cluster).ends_with(&stored[stored.len() - 2..]),
                "seed {seed}"
            );
            lost_versions += u32::from(has_lost_version);
            lost_backups += u32::from(has_lost_backup);
            spared += u32::from(server.leftover_bytes() == 0 && server.used() > limit + 200);
        }
    }
    assert!(
        lost_versions.min(lost_backups).min(spared) > 20,
        "{lost_versions} {lost_backups} {spared}"
    );
}

#[test]
fn versions_and_backups_go_only_if_they_end_most_of_the_shortage() {
    // Three of five versions may go, and five of six backups before the newest one.
    for (image_bytes, backup_sizes, missing_bytes, versions, backups) in [
        (10, (10, 10), 1_000, 5, 6),
        (100, (10, 10), 150, 3, 6),
        // The backups would free little of what the versions leave.
        (100, (10, 10), 500, 2, 6),
        (10, (10, 100), 220, 2, 4),
        // They free only most of it, and must not stop halfway.
        (0, (0, 100), 900, 2, 1),
        // The old backups have no data of their own, but the repository as a whole is large.
        (0, (1_000, 0), 3_000, 5, 6),
        (0, (1_000, 0), 900, 2, 0),
    ] {
        let mut server = Server::new(5, image_bytes, 6, &[("data", backup_sizes)]);
        let left = server.free(ShortageCause::FullDisk, missing_bytes);
        assert_eq!(
            left,
            (versions, vec![backups]),
            "{image_bytes} {backup_sizes:?} {missing_bytes}"
        );
    }
}

#[test]
fn a_volume_whose_old_backups_free_nothing_keeps_them_beside_one_that_fills_the_disk() {
    let mut server = Server::new(2, 0, 6, &[("busy", (0, 100)), ("still", (500, 1))]);
    assert_eq!(server.free(ShortageCause::FullDisk, 300), (2, vec![3, 6]));
}

#[test]
fn a_scheduled_backup_costs_versions_and_then_older_backups_but_fails_at_once_if_that_is_useless() {
    for (missing_bytes, versions, backups) in [(15, 3, 6), (130, 2, 5), (800, 2, 1), (5_000, 5, 6)]
    {
        let mut server = Server::new(5, 10, 6, &[("data", (10_000, 100))]);
        let repository = server.next_backups()[0];
        let may_get_room = |Server { cluster, .. }: &Server| {
            plan::may_get_room(&cluster.state, &cluster.observed, repository, 1, cluster.now.mono)
        };
        assert!(may_get_room(&server));
        let cause = ShortageCause::Backup { repository, counts_devices: false };
        assert_eq!(server.free(cause, missing_bytes), (versions, vec![backups]), "{missing_bytes}");
        assert_eq!(may_get_room(&server), missing_bytes < 800, "{missing_bytes}");
    }
}

#[test]
fn a_node_holds_the_image_that_has_last_run_on_a_volume_but_not_that_of_a_service_without_data() {
    let with_image = |mut spec: ServiceSpec, number| {
        spec.container.as_mut().expect("it has an image").image.digest = Some(image(number));
        spec
    };
    let mut cluster = Cluster::new(1);
    cluster.run("web", with_image(container("a", 1), 9));
    cluster.run("db", with_image(with("a", &["data"]), 1));
    cluster.set("db", with_image(with("b", &["data"]), 2));
    go_on(&mut cluster);
    assert_eq!(cluster.tasks("db"), ["1:b"]);
    for name in ["web", "db"] {
        cluster.apply(Command::ServiceRemove(name.into()));
    }
    cluster.settle();
    assert_eq!(cluster.state.held_images_of(SERVER), [fingerprint_of(&image(2))].into());
    change(&mut cluster, Remove { name: "data".into(), used: true });
    assert_eq!(cluster.state.held_images_of(SERVER), [].into());

    let without_tasks = |spec| ServiceSpec { replicas: Replicas::Count(0), ..spec };
    cluster.run("web", without_tasks(with_image(container("a", 1), 9)));
    cluster.run("photos", without_tasks(with_image(with("a", &["/srv/photos"]), 3)));
    assert_eq!(cluster.state.held_images_of(SERVER), [fingerprint_of(&image(3))].into());
}
