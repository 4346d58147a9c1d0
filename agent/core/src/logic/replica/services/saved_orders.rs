//! Keeps the file with this node's *orders* (the tasks that it must run) up to date, without
//! waiting for the disk. A daemon that starts and finds no manager follows the orders in that file.
//!
//! One write is in progress at a time. Of the orders that arrive meanwhile, only the newest are
//! written next. A failed write is repeated until it succeeds.

use crate::logic::replica::outbox::Outbox;
use disco_model::{
    base::{codec, limits::SELF_TEST_EVERY_MS},
    cluster::condition::{NodeCondition, NodeDisk},
    io::{Effect, LogLevel, OrdersFailure},
    services::task::{NodeOrders, TaskNumber},
};
use std::collections::BTreeSet;

/// The pause before a failed write is repeated.
const RETRY_AFTER_MS: u64 = SELF_TEST_EVERY_MS;
/// While the file may contain older orders, the tasks that differ count as unsaved. If writes fail
/// for this long, the node reports its disk as failed and stops waiting for the file, because its
/// tasks could otherwise never move elsewhere.
const OUTDATED_MS_MAX: u64 = SELF_TEST_EVERY_MS;

#[derive(Default)]
pub(super) struct SavedOrders {
    /// The digest of the newest orders, so that orders are written only when they change.
    digest: Option<u64>,
    /// The tasks that must run according to the last write that has ended. Unless that write has
    /// failed, this is the content of the file.
    last_attempted: BTreeSet<TaskNumber>,
    /// The same for the write in progress, if there is one.
    in_progress: Option<BTreeSet<TaskNumber>>,
    next: Option<Box<NodeOrders>>,
    /// Set if the last write has failed.
    failure: Option<Failure>,
}

struct Failure {
    why: String,
    /// When to write again; `None` once that has been requested.
    retry_at: Option<u64>,
    file: FileAfterFailure,
}

/// What a failed write has left on the disk.
enum FileAfterFailure {
    /// There is no file, so a restarted daemon starts nothing until a manager answers.
    Deleted,
    /// The file may contradict the failed orders about `tasks`. `since` is the time of the first
    /// of the consecutive failures.
    Outdated { tasks: BTreeSet<TaskNumber>, since: u64 },
    /// The file could be neither replaced nor deleted for `OUTDATED_MS_MAX`.
    Unwritable,
}

impl SavedOrders {
    /// `stored`: the content of the file when the daemon started.
    pub(super) fn new(stored: Option<&NodeOrders>) -> SavedOrders {
        SavedOrders {
            digest: stored.map(digest),
            last_attempted: stored.map(wanted_tasks).unwrap_or_default(),
            ..SavedOrders::default()
        }
    }

    /// Saves the orders, unless they are unchanged, or this node has never had a task.
    pub(super) fn save(&mut self, orders: &NodeOrders, outbox: &mut Outbox) {
        let digest = Some(digest(orders));
        let is_unused = self.digest.is_none()
            && self.last_attempted.is_empty()
            && self.in_progress.is_none()
            && self.failure.is_none();
        let has_never_had_task = is_unused && orders.tasks.is_empty();
        if self.digest == digest || has_never_had_task {
            return;
        }
        self.digest = digest;
        self.next = Some(Box::new(orders.clone()));
        self.write_next(outbox);
    }

    /// Makes the next call of `save` write the orders even if they are unchanged.
    pub(super) fn invalidate(&mut self) {
        self.digest = None;
    }

    pub(super) fn handle_saved(&mut self, outbox: &mut Outbox) {
        if let Some(tasks) = self.in_progress.take() {
            self.last_attempted = tasks;
        }
        self.failure = None;
        self.write_next(outbox);
    }

    /// Records that the write in progress has failed, and schedules another attempt.
    ///
    /// If an old file remains, a restarted daemon could start the wrong tasks. So the tasks that
    /// the file may be wrong about count as unsaved (`Outdated`). If that lasts too long, the node
    /// reports its disk as failed instead (`Unwritable`).
    pub(super) fn handle_failed(&mut self, failure: OrdersFailure, now: u64, outbox: &mut Outbox) {
        let Some(attempted_tasks) = self.in_progress.take() else { return };
        // The code that writes the file tries to delete it after a failure, so that no outdated
        // orders remain.
        let OrdersFailure { why, is_file_deleted } = failure;
        if self.failure.is_none() {
            outbox.log(LogLevel::Error, format!("cannot save this node's orders: {why}"));
        }

        // The tasks that this write should have added to the file, or removed from it.
        let changed = &self.last_attempted ^ &attempted_tasks;
        // Work out what is on the disk now, given what any earlier failure left there.
        let file = match self.failure.take().map(|earlier| earlier.file) {
            // The file is gone, so earlier failures no longer matter.
            _ if is_file_deleted => FileAfterFailure::Deleted,
            // The file could not be deleted, so assume that it is outdated from now on.
            None | Some(FileAfterFailure::Deleted) => {
                FileAfterFailure::Outdated { tasks: changed, since: now }
            }
            // It was outdated already. Add this write's tasks to those about which it may be wrong.
            Some(FileAfterFailure::Outdated { tasks, since }) if now < since + OUTDATED_MS_MAX => {
                FileAfterFailure::Outdated { tasks: &tasks | &changed, since }
            }
            // It has been outdated for too long, or the disk already counted as unwritable.
            Some(_) => FileAfterFailure::Unwritable,
        };
        self.last_attempted = attempted_tasks;

        self.failure = Some(Failure { why, retry_at: Some(now + RETRY_AFTER_MS), file });
        self.write_next(outbox);
    }

    /// Whether the newest orders have yet to be written.
    pub(super) fn is_writing(&self) -> bool {
        self.in_progress.is_some()
    }

    /// When a failed write must be repeated.
    pub(super) fn retry_at(&self) -> Option<u64> {
        self.failure.as_ref()?.retry_at
    }

    /// Returns true, once, when a failed write must be repeated.
    pub(super) fn take_due_retry(&mut self, now: u64) -> bool {
        let Some(failure) = &mut self.failure else { return false };
        failure.retry_at.take_if(|at| *at <= now).is_some()
    }

    /// Returns a failed disk if the file can be neither replaced nor deleted.
    pub(super) fn condition(&self) -> Option<NodeCondition> {
        let Some(Failure { why, file: FileAfterFailure::Unwritable, .. }) = &self.failure else {
            return None;
        };
        let disk = NodeDisk { name: "its data dir".into(), is_system: true };
        Some(NodeCondition::DiskFails { disk, reason: why.clone() })
    }

    /// Returns the tasks for which the file could contradict the newest orders after a power cut:
    /// it would start a task that must not run, or omit one that must run.
    pub(super) fn unsaved_tasks(&self) -> BTreeSet<TaskNumber> {
        let mut unsaved = match &self.failure {
            Some(Failure { file: FileAfterFailure::Outdated { tasks, .. }, .. }) => tasks.clone(),
            _ => BTreeSet::new(),
        };
        let Some(in_progress) = &self.in_progress else { return unsaved };

        // `^` gives the tasks that are in only one of the two sets.
        unsaved.extend(&self.last_attempted ^ in_progress);
        if let Some(next) = &self.next {
            unsaved.extend(in_progress ^ &wanted_tasks(next));
        }
        unsaved
    }

    fn write_next(&mut self, outbox: &mut Outbox) {
        if self.in_progress.is_none()
            && let Some(orders) = self.next.take()
        {
            self.in_progress = Some(wanted_tasks(&orders));
            outbox.push(Effect::SaveOrders(*orders));
        }
    }
}

fn wanted_tasks(orders: &NodeOrders) -> BTreeSet<TaskNumber> {
    orders.tasks.iter().filter(|order| order.should_run).map(|order| order.number).collect()
}

fn digest(orders: &NodeOrders) -> u64 {
    let NodeOrders { tasks, secrets, task_secrets, links, ingress, turns, .. } = orders;
    codec::fingerprint_of(&(tasks, secrets, task_secrets, links, ingress, turns))
}
