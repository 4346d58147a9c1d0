//! Regularly tests this node's disks, memory and processes, and tells the replica (the node's
//! decision logic) what is wrong. Each round also runs the disk cleaner, and lets the history
//! record a minute.

use super::{
    disk_cleaner::{Cleaning, DiskCleaner},
    memory_meter::MemoryMeter,
};
use crate::drivers::{
    api::History,
    images::Images,
    inbox::ReplicaHandle,
    moved_folder::exit_if_moved,
    runtime::{Caches, exec::RunnerHandle},
};
use async_io::Timer;
use disco_model::{
    base::limits::{
        CONDITIONS_MAX, DISK_AMPLE_BYTES, DISK_FULL_PERCENT, DISK_SHORT_PERCENT, SELF_TEST_EVERY_MS,
    },
    cluster::{
        condition::{DiskState, NodeCondition, NodeDisk},
        disk_space::ShortageCause,
    },
    io::Input,
    query::{Answer, Principal, Request},
    services::runner::ResidentProcess,
    volumes::neighbours::{NeighbourQuery, SharedFolder},
};
use disco_net::{ingress::Ingress, links::Links};
use disco_os::{disk, helpers, reserve::DiskReserve, syscall};
use disco_runner::task_logs::Logs;
use futures_lite::{FutureExt, future::zip};
use proto::{Spawner, with_timeout};
use std::{
    io,
    mem::discriminant,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

const EVERY: Duration = Duration::from_millis(SELF_TEST_EVERY_MS);
/// The pause between rounds while an image waits for disk space, or while space is being freed.
const SOON: Duration = Duration::from_millis(300);
/// The pause between rounds while a backup waits for disk space, which may never come.
const WHILE_BACKUP_WAITS: Duration = Duration::from_secs(1);
const ANSWERS_WITHIN: Duration = Duration::from_secs(4);
/// A disk that is silent for this long has failed. A busy one can take many seconds.
const DISK_HANGS_AFTER: Duration = Duration::from_secs(60);
const MIRRORS_EVERY_ROUNDS: u64 = 6;
/// Free space is reported in steps of this size, so that a quiet disk causes no reports.
const STEP_BYTES: u64 = 1 << 20;

pub(super) struct SelfTest {
    pub data_dir: PathBuf,
    pub runner: Arc<RunnerHandle>,
    pub links: Links,
    pub ingress: Ingress,
    pub caches: Arc<Caches>,
    pub images: Arc<Images>,
    pub logs: Arc<Logs>,
    pub replica: ReplicaHandle,
    pub spawner: Spawner,
    pub memory: MemoryMeter,
    pub history: Arc<History>,
    /// A problem that lasts until the daemon restarts, such as a damaged store.
    pub lasting: Option<NodeCondition>,
}

/// A repeated test of disks. A hung disk blocks a thread, so a test starts only after the previous
/// one has ended.
#[derive(Default)]
struct DiskTest {
    running: Option<(smol::Task<Vec<DiskState>>, Instant)>,
    last: Vec<DiskState>,
}

impl DiskTest {
    /// Returns the disks' states, after calling `start_test` unless a test is still running. If the
    /// test does not finish within a few seconds, returns the previous results. Once it has hung
    /// for `DISK_HANGS_AFTER`, returns a single failed disk with the name `disk_name`.
    async fn results(
        &mut self,
        start_test: impl FnOnce() -> smol::Task<Vec<DiskState>>,
        disk_name: &str,
    ) -> Vec<DiskState> {
        let (task, since) = self.running.get_or_insert_with(|| (start_test(), Instant::now()));
        let hangs = since.elapsed() > DISK_HANGS_AFTER;
        if let Some(states) = with_timeout(ANSWERS_WITHIN, task).await {
            (self.running, self.last) = (None, states);
        } else if hangs {
            let disk = NodeDisk { name: disk_name.into(), is_system: false };
            let failure = Some("it does not answer".into());
            return vec![DiskState {
                disk,
                device: 0,
                free: u64::MAX,
                used_percent: 0,
                failure,
                lacks_inodes: false,
            }];
        }
        self.last.clone()
    }
}

impl SelfTest {
    /// Tests this node's processes, memory and disks in an endless loop, and reports the problems
    /// (conditions) to the replica whenever they change. Each round also frees disk space if
    /// necessary, and records the usage history when that is due.
    pub(super) async fn run(mut self) {
        let mut cleaner = DiskCleaner {
            data_dir: self.data_dir.clone(),
            runner: self.runner.clone(),
            caches: self.caches.clone(),
            requests: self.images.room.clone(),
            logs: self.logs.clone(),
            replica: self.replica.clone(),
            cleaned_for: None,
        };
        let mut data_dir_test = DiskTest::default();
        let mut task_disks_test = DiskTest::default();
        let mut last_reported = Vec::from_iter(self.lasting.clone());
        let mut suspected = Vec::new();
        let mut process_conditions = Vec::new();
        let mut round = 0;
        let mut tested_at = None::<Instant>;
        let mut freed = None::<(u64, Instant)>;
        let mut free_before = 0;
        let mut mirrors = None;
        let mut writers = Vec::new();
        let mut has_writers_failed = false;
        loop {
            exit_if_moved();
            round += 1;
            self.history.record_if_due(&self.spawner);

            // Rounds follow quickly while space is being freed, but these tests keep their usual
            // interval.
            if tested_at.is_none_or(|at| at.elapsed() >= EVERY - SOON) {
                tested_at = Some(Instant::now());
                self.memory.measure().await;
                // Report only the problems that the previous test has found too, because a process
                // that is just being replaced fails one test.
                let result = self.test_processes().await;
                process_conditions = result
                    .iter()
                    .filter(|condition| suspected.iter().any(|before| is_alike(before, condition)))
                    .cloned()
                    .collect();
                suspected = result;
                // Look for other programs that write to the tasks' folders. After a failure, ask
                // less often, because an older runner logs each request that it does not know.
                if !has_writers_failed || round % MIRRORS_EVERY_ROUNDS == 0 {
                    let result = Box::pin(self.second_writers()).await;
                    has_writers_failed = result.is_none();
                    writers = result.unwrap_or(writers);
                }
                // Check now and then whether this node can mirror volumes, because a user may
                // install the DRBD kernel module at any time.
                if mirrors.is_none() || round % MIRRORS_EVERY_ROUNDS == 0 {
                    let result =
                        with_timeout(ANSWERS_WITHIN, self.runner.mirror_support()).await.flatten();
                    if let Some(support) = result
                        && result != mirrors
                    {
                        self.replica.report(Input::MirrorSupport(support));
                        mirrors = result;
                    }
                }
            }
            let mut disks = data_dir_test
                .results(|| self.test_data_dir(), &self.data_dir.display().to_string())
                .await;

            let mut cleaning = Cleaning::default();
            if self.caches.is_settled()
                && let Some(disk) = disks.first()
            {
                cleaning = Box::pin(cleaner.clean(disk, &task_disks_test.last, round)).await;
            }
            if cleaning.freed_bytes >= STEP_BYTES {
                freed = Some((cleaning.freed_bytes, Instant::now()));
                disks = data_dir_test
                    .results(|| self.test_data_dir(), &self.data_dir.display().to_string())
                    .await;
            }

            let free = disks.first().map_or(0, |disk| disk.free);
            for task_disk in task_disks_test
                .results(|| self.test_runners_disks(), "a folder that tasks mount")
                .await
            {
                // Add the tasks' disk unless it is listed already. Add it anyway if only the runner
                // has seen it fail.
                if disks.iter().all(|listed| {
                    listed.device != task_disk.device
                        || listed.failure.is_none() && task_disk.failure.is_some()
                }) {
                    disks.push(task_disk);
                }
            }

            // Collect the conditions of this round.
            let mut conditions: Vec<NodeCondition> =
                self.lasting.iter().chain(&process_conditions).cloned().collect();
            // Report a closed public port at once, because `disco up` must learn of it before its
            // services count as ready.
            let ingress = self.ingress.facts();
            if ingress.has_closed_port {
                conditions.extend(ingress.problem.map(NodeCondition::PortClosed));
            }
            conditions.extend(cleaning.report.clone().map(NodeCondition::DiskShort));
            conditions.extend(
                freed
                    .filter(|(_, at)| at.elapsed() < EVERY)
                    .map(|(bytes, _)| NodeCondition::SpaceFreed(bytes)),
            );
            conditions.extend(disks.into_iter().filter_map(|disk| judge(disk, &last_reported)));
            conditions.extend(writers.iter().cloned());
            let lacking = self.images.lacking();
            if !lacking.is_empty() {
                conditions.push(NodeCondition::LacksImages(lacking));
            }
            conditions.truncate(CONDITIONS_MAX);
            // Always report in the first round, because the leader may still have the conditions
            // that the previous daemon reported.
            if conditions != last_reported || round == 1 {
                self.replica.report(Input::Conditions(conditions.clone()));
            }

            // Start the next round soon if a transfer is waiting for space, or if the cleanup is
            // making progress.
            let shortages = cleaning.report.map(|report| report.shortages).unwrap_or_default();
            let pause = if cleaning.is_unfinished
                || (!self.caches.is_settled() && cleaner.is_awaited())
                || shortages.iter().any(|shortage| shortage.cause == ShortageCause::Image)
                || (!shortages.is_empty() && free > free_before + STEP_BYTES)
            {
                SOON
            } else if shortages.iter().any(|shortage| shortage.cause.repository().is_some()) {
                WHILE_BACKUP_WAITS
            } else {
                EVERY
            };
            (last_reported, free_before) = (conditions, free);
            // The code of this test need not stay in memory until the next one.
            syscall::give_back_memory();
            async { _ = Timer::after(pause).await }
                .or(self.images.room.news())
                .or(self.ingress.port_news())
                .or(self.memory.follow_starts())
                .await;
        }
    }

    /// Returns a condition for each folder of a running task that something else also writes to,
    /// and for each Compose stack that was moved to Disco but runs in Docker too. Returns `None` if
    /// the replica or the runner gives no answer.
    #[allow(clippy::disallowed_methods, reason = "/run is on no disk")]
    async fn second_writers(&self) -> Option<Vec<NodeCondition>> {
        let has_docker =
            Path::new("/var/run/docker.sock").exists() || std::env::var_os("DOCKER_HOST").is_some();
        let mut moved = Vec::new();
        if has_docker {
            let answer = self.replica.ask(Principal::Admin, Request::MovedStacks);
            if let Answer::MovedStacks(stacks) = with_timeout(ANSWERS_WITHIN, answer).await? {
                moved = stacks;
            }
        }
        let stacks = moved.iter().map(|stack| stack.docker_project.clone()).collect();
        let query = NeighbourQuery { of_running_tasks: true, stacks, ..NeighbourQuery::default() };
        let report = with_timeout(ANSWERS_WITHIN, self.runner.neighbours(query)).await?.ok()?;
        let condition = |SharedFolder { service, path, other, .. }| NodeCondition::SecondWriter {
            service,
            path,
            other,
        };
        moved.retain(|stack| stack.runs_in(&report));
        let duplicate_stacks =
            moved.into_iter().map(|stack| NodeCondition::DockerRunsStack(stack.name));
        let writers = report.shared.into_iter().filter(|it| it.is_second_writer).map(condition);
        Some(writers.chain(duplicate_stacks).collect())
    }

    fn test_data_dir(&self) -> smol::Task<Vec<DiskState>> {
        let folder = self.data_dir.clone();
        self.spawner.0.spawn(helpers::unblock(move || vec![test_data_dir(&folder)]))
    }

    fn test_runners_disks(&self) -> smol::Task<Vec<DiskState>> {
        let runner = self.runner.clone();
        self.spawner.0.spawn(async move { runner.disks().await })
    }

    /// Pings the runner, the links proxy and the ingress at the same time, and returns a condition
    /// for each that fails. Also includes a problem that the ingress reports, and trouble with the
    /// containers' network.
    async fn test_processes(&self) -> Vec<NodeCondition> {
        let test =
            async |role, answer: &mut (dyn Future<Output = io::Result<()>> + Unpin + Send)| {
                let reason = match with_timeout(ANSWERS_WITHIN, answer).await {
                    Some(answer) => format!("does not run: {}", answer.err()?),
                    None => "does not answer".into(),
                };
                Some(NodeCondition::ProcessFails { role, reason })
            };
        let mut runner = Box::pin(self.runner.ping());
        let mut links = Box::pin(self.links.ping());
        let mut ingress = Box::pin(self.ingress.ping());
        let (runner, (links, ingress)) = zip(
            test(ResidentProcess::Runner, &mut runner),
            zip(
                test(ResidentProcess::Links, &mut links),
                test(ResidentProcess::Ingress, &mut ingress),
            ),
        )
        .await;

        // `run` reports a closed port itself, without waiting for a second test.
        let facts = Some(self.ingress.facts()).filter(|facts| !facts.has_closed_port);
        let ingress = ingress.or_else(|| facts?.problem.map(NodeCondition::PortClosed));
        let network = with_timeout(ANSWERS_WITHIN, self.runner.network_trouble())
            .await
            .flatten()
            .map(NodeCondition::NetworkBlocked);
        [runner, links, ingress, network].into_iter().flatten().collect()
    }
}

/// Refills the disk's reserve of space, and tests the disk that holds the data dir. An error is
/// returned as the state's `failure`.
fn test_data_dir(folder: &Path) -> DiskState {
    let disk = NodeDisk { name: folder.display().to_string(), is_system: true };
    DiskReserve::of(folder).fill();
    disk::test(disk.clone(), folder, Some(&folder.join("lock"))).unwrap_or_else(|error| DiskState {
        disk,
        device: 0,
        free: u64::MAX,
        used_percent: 0,
        failure: Some(error.to_string()),
        lacks_inodes: false,
    })
}

/// Returns whether two conditions describe the same problem, whatever their messages say.
fn is_alike(one: &NodeCondition, other: &NodeCondition) -> bool {
    match (one, other) {
        (
            NodeCondition::ProcessFails { role, .. },
            NodeCondition::ProcessFails { role: other, .. },
        ) => role == other,
        _ => discriminant(one) == discriminant(other),
    }
}

/// Returns a node condition if the disk is failing or full. A full disk must drop below a lower
/// threshold to recover, so that the condition does not flap.
fn judge(
    DiskState { disk, free, used_percent, failure, lacks_inodes, .. }: DiskState,
    last_reported: &[NodeCondition],
) -> Option<NodeCondition> {
    if let Some(why) = failure {
        return Some(NodeCondition::DiskFails { disk, reason: why });
    }
    let was_full = last_reported
        .iter()
        .any(|condition| matches!(condition, NodeCondition::DiskFull { disk: other, .. } if *other == disk));
    let is_full = used_percent >= if was_full { DISK_SHORT_PERCENT } else { DISK_FULL_PERCENT };
    (is_full && (lacks_inodes || free < DISK_AMPLE_BYTES)).then_some(NodeCondition::DiskFull {
        disk,
        free: free / STEP_BYTES * STEP_BYTES,
        lacks_inodes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_from_90_percent_until_it_is_below_88() {
        let mut told = Vec::new();
        let mut is_full = |used_percent, free| {
            let disk = NodeDisk { name: "/var/lib/disco".into(), is_system: true };
            told = Vec::from_iter(judge(
                DiskState {
                    disk,
                    device: 1,
                    free,
                    used_percent,
                    failure: None,
                    lacks_inodes: false,
                },
                &told,
            ));
            !told.is_empty()
        };
        assert_eq!(
            [89, 90, 88, 87, 89].map(|percent| is_full(percent, 1 << 30)),
            [false, true, true, false, false]
        );
        assert!(!is_full(95, 200 << 30), "a large disk still has room then");
    }
}
