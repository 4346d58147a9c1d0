//! Sends the logs of one service's tasks on this node to an external log collector (the
//! *receiver*). Takes a batch from each task in turn, retries after failures, and counts the output
//! that is lost.
//!
//! A `DrainOrder` is the configuration of such a log drain: the receiver, the service's current
//! tasks, and whether to send the service's HTTP request log too.

use super::{
    queue::Queue,
    requests::Requests,
    syslog::Syslog,
    web::{HttpDrain, Posted},
};
use disco_model::services::{
    drain_order::DrainOrder,
    log_drain::{DrainProblem, LogReceiver},
    task::TaskNumber,
};
use disco_runner::task_logs::{Logs, lines::LogLine};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// If a task's log has more unsent bytes than this, the next batch follows without a pause.
const BEHIND_BYTES: u64 = 16 * 1024;
const RETRY_MAX: Duration = Duration::from_secs(10);
/// A failure to send is reported to the cluster only once it has lasted this long.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(3);
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// How long the last output of an ended task may take to reach its log.
const FINAL_OUTPUT_DELAY: Duration = Duration::from_secs(5);
/// How long this node keeps trying to send after the service's last task here has ended. Lost
/// output is also reported as a problem for this long.
const GIVE_UP_AFTER: Duration = Duration::from_secs(15 * 60);

enum Connection {
    Syslog(Syslog),
    Web(HttpDrain),
}

pub(super) struct DrainSender {
    logs: Arc<Logs>,
    requests: Requests,
    service: String,
    node: String,
    order: DrainOrder,
    order_changed_at: Instant,
    /// The tasks whose log files have not been found yet. `None` until the first search, which also
    /// finds the logs that an earlier daemon has partly sent.
    tasks_without_queue: Option<BTreeSet<TaskNumber>>,
    queues: BTreeMap<TaskNumber, Queue>,
    connection: Option<Connection>,
    failure: Option<Failure>,
    dropped: Option<DroppedOutput>,
    problems_checked_at: Instant,
    reported_problems: Vec<DrainProblem>,
}

/// An unbroken series of failed attempts to send.
struct Failure {
    since: Instant,
    /// The reason for the latest failure.
    reason: String,
}

/// Output that will never reach the receiver.
#[derive(Clone, Copy)]
struct DroppedOutput {
    last_at: Instant,
    total_bytes: u64,
}

impl DrainSender {
    /// Creates the sender for the logs of `service`. `requests` supplies the service's HTTP request
    /// log. The tasks' log files are opened later, when sending begins.
    pub(super) fn new(
        logs: Arc<Logs>,
        requests: Requests,
        service: String,
        node: String,
        order: DrainOrder,
    ) -> DrainSender {
        DrainSender {
            logs,
            requests,
            service,
            node,
            order,
            order_changed_at: Instant::now(),
            tasks_without_queue: None,
            queues: BTreeMap::new(),
            connection: None,
            failure: None,
            dropped: None,
            problems_checked_at: Instant::now(),
            reported_problems: Vec::new(),
        }
    }

    /// Applies a new configuration (`order`): where to send the service's logs, and from which
    /// tasks. `None` withdraws the configuration, but lines that are already queued are still sent.
    pub(super) fn handle_order(&mut self, order: Option<DrainOrder>) {
        match order {
            Some(order) if order != self.order => {
                // Note these tasks, so that their log files are searched for. Before the first scan
                // of the log folder, there is no such set, because that scan finds all files
                // anyway.
                if let Some(tasks) = &mut self.tasks_without_queue {
                    tasks.extend(&order.tasks);
                }
                // Reconnect, because the receiver may have changed.
                (self.order, self.connection) = (order, None);
            }
            // Stop taking new lines, but keep the receiver's address for the queued ones.
            None if self.has_log_sources() => {
                self.order.tasks = Default::default();
                self.order.has_requests = false;
            }
            _ => return,
        }
        self.order_changed_at = Instant::now();
    }

    fn has_log_sources(&self) -> bool {
        !self.order.tasks.is_empty() || self.order.has_requests
    }

    /// Sends one batch of each task's log, and one of the HTTP request log, to the external
    /// receiver. Returns how long to pause before the next call.
    pub(super) fn send_some(&mut self) -> Duration {
        let sent = self
            .update_queues()
            .and_then(|()| self.send_batches())
            .and_then(|()| self.send_requests());
        let request_count = match sent {
            Ok(request_count) => request_count,
            Err(error) => {
                self.connection = None;
                // Back off: wait about as long as the failures have lasted.
                let failing_for = self.note_failure(error.to_string());
                return failing_for.clamp(POLL_INTERVAL, RETRY_MAX);
            }
        };

        let has_backlog = self.queues.values().any(|queue| queue.waiting_bytes() > BEHIND_BYTES);
        if has_backlog {
            return Duration::ZERO;
        }
        // The HTTP proxy keeps only its latest requests, so poll a busy site sooner: twice as often
        // after 8 requests, three times as often after 16, and so on.
        POLL_INTERVAL / (1 + request_count as u32 / 8)
    }

    /// Returns the current problems with sending the logs, if they differ from the last report.
    /// There can be two problems: sending keeps failing, or output was lost. Checks at most every
    /// `REPORT_EVERY`.
    pub(super) fn poll_troubles(&mut self) -> Option<Vec<DrainProblem>> {
        if self.problems_checked_at.elapsed() < REPORT_EVERY {
            return None;
        }
        self.expire_old_loss();
        let lost_bytes = self.dropped.map_or(0, |dropped| dropped.total_bytes)
            + self.queues.values().map(Queue::overflow_bytes).sum::<u64>();

        let mut problems = Vec::new();
        if let Some(failure) = &self.failure
            && failure.since.elapsed() >= FAILURE_GRACE_PERIOD
        {
            problems.push(DrainProblem::Fails { reason: failure.reason.clone() });
        }
        if lost_bytes > 0 {
            problems.push(DrainProblem::Dropped { bytes: lost_bytes });
        }

        self.problems_checked_at = Instant::now();
        let previous = std::mem::replace(&mut self.reported_problems, problems.clone());
        (problems != previous).then_some(problems)
    }

    /// Stops showing lost output as a problem if nothing more was lost for a long time. Leaves a
    /// note in the daemon's log instead.
    fn expire_old_loss(&mut self) {
        let expired = self.dropped.take_if(|dropped| dropped.last_at.elapsed() > GIVE_UP_AFTER);
        if let Some(DroppedOutput { total_bytes: bytes, .. }) = expired {
            log::warn!(
                "{bytes} bytes of the output of {} have not reached `logs.to`",
                self.service
            );
        }
    }

    /// Returns whether the sender's thread can exit: nothing is left to send, and no problem is
    /// still being reported.
    pub(super) fn is_over(&self) -> bool {
        let has_work = self.has_log_sources()
            || !self.queues.is_empty()
            || self.order_changed_at.elapsed() <= FINAL_OUTPUT_DELAY;
        !has_work && self.dropped.is_none() && self.reported_problems.is_empty()
    }

    /// Brings the send queues (one per task log) up to date: opens new logs, checks each for new or
    /// lost output, and removes the queues of ended tasks once they are empty.
    fn update_queues(&mut self) -> io::Result<()> {
        // `self.order` lists the running tasks, and has not changed for `order_age`. So a task that
        // is missing from it ended at least `order_age` ago.
        let order_age = self.order_changed_at.elapsed();
        self.find_logs()?;
        let mut lost_bytes = 0;
        for queue in self.queues.values_mut() {
            // Unsent bytes are lost if the log file was deleted or emptied.
            lost_bytes += queue.poll_log_file()?;

            // The service left this node long ago, so stop trying to send the rest.
            if self.order.tasks.is_empty() && order_age > GIVE_UP_AFTER {
                lost_bytes += queue.give_up();
            }
        }
        self.count_dropped(lost_bytes);

        // Forget ended tasks, but only after a delay, because their last output may still be on its
        // way to the log.
        if order_age > FINAL_OUTPUT_DELAY {
            // `tasks_without_queue` has the tasks whose log files are still being searched for
            // (`None` before the first search). Remove the ended tasks from it, and drop their
            // empty queues.
            if let Some(tasks) = &mut self.tasks_without_queue {
                tasks.retain(|number| self.order.tasks.contains(number));
            }
            self.queues.retain(|number, queue| {
                self.order.tasks.contains(number) || queue.waiting_bytes() > 0
            });
        }

        // Clear the last send error once it no longer matters: no lines were lost, and none are
        // waiting. The HTTP request log has no queue here, so assume that it has lines waiting.
        let sends_request_log = self.order.has_requests;
        if self.dropped.is_none()
            && !sends_request_log
            && self.queues.values().all(|queue| queue.waiting_bytes() == 0)
        {
            self.failure = None;
        }
        Ok(())
    }

    /// Opens a send queue for each of the service's tasks whose log file has appeared. The first
    /// call also resumes the logs that were partly sent before the daemon restarted.
    fn find_logs(&mut self) -> io::Result<()> {
        let is_first_call = self.tasks_without_queue.is_none();
        let mut missing_tasks = match &self.tasks_without_queue {
            Some(tasks) if tasks.is_empty() => return Ok(()),
            Some(tasks) => tasks.clone(),
            None => self.order.tasks.clone(),
        };

        // List all logs on this node, except those that have a queue already.
        let excluded_tasks = self.queues.keys().copied().collect();
        for log_file in self.logs.list(&excluded_tasks)? {
            if log_file.service != self.service {
                continue;
            }
            let number = log_file.number;
            if missing_tasks.contains(&number) || (is_first_call && Queue::was_begun(&log_file)) {
                match Queue::open(log_file) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    queue => drop(self.queues.insert(number, queue?)),
                }
            }
        }
        missing_tasks.retain(|number| !self.queues.contains_key(number));
        self.tasks_without_queue = Some(missing_tasks);
        Ok(())
    }

    /// Sends the next batch of lines from each task's log. A batch that the receiver rejects is
    /// skipped and counted as lost, so that it cannot block later lines. After any other error, the
    /// batch stays queued.
    fn send_batches(&mut self) -> io::Result<()> {
        for number in self.queues.keys().copied().collect::<Vec<_>>() {
            let lines = self.queues[&number].batch()?;
            let Some(last) = lines.last() else { continue };
            let posted = self.send(number, &lines)?;
            let batch_bytes =
                self.queues.get_mut(&number).map_or(0, |queue| queue.advance(last.end));
            match posted {
                Posted::Taken => {
                    self.failure = None;
                    // A line with `deleted` is a notice about bytes that were deleted unread.
                    self.count_dropped(lines.iter().map(|line| line.deleted).sum());
                }
                Posted::Refused(reason) => {
                    self.note_failure(reason);
                    self.count_dropped(batch_bytes);
                }
            }
        }
        Ok(())
    }

    /// Sends the next batch of the service's HTTP request log, if the order includes it. Returns
    /// the number of lines in the batch. A batch that the receiver rejects is skipped and counted
    /// as lost.
    fn send_requests(&mut self) -> io::Result<usize> {
        let lines = if self.order.has_requests { self.requests.batch() } else { Vec::new() };
        let Some(last) = lines.last() else { return Ok(0) };
        match self.send(TaskNumber(0), &lines)? {
            Posted::Taken => self.failure = None,
            Posted::Refused(reason) => {
                self.note_failure(reason);
                self.count_dropped(lines.iter().map(|line| line.text.len() as u64).sum());
            }
        }
        self.count_dropped(lines.iter().map(|line| line.deleted).sum());
        self.requests.advance(last.end);
        Ok(lines.len())
    }

    /// Sends `lines` of `task` to the external receiver, by syslog or HTTP. Connects first if there
    /// is no usable connection. Returns `Posted::Taken` if the receiver has accepted the lines.
    fn send(&mut self, task: TaskNumber, lines: &[LogLine]) -> io::Result<Posted> {
        self.connection.take_if(|connection| {
            if let Connection::Syslog(syslog) = connection { syslog.is_closed() } else { false }
        });
        // `drain` has the user's settings. `drain.to` gives the receiver's URL, possibly by naming
        // a secret, and `self.order.text` returns the actual value.
        let drain = &self.order.drain;
        let connection = match &mut self.connection {
            Some(connection) => connection,
            slot => slot.insert(match LogReceiver::parse(self.order.text(&drain.to)) {
                None => {
                    return Err(io::Error::other(format!(
                        "the value of {} must be {}",
                        drain.to,
                        LogReceiver::FORMS
                    )));
                }
                Some(LogReceiver::Web) => Connection::Web(HttpDrain::new(&self.order)),
                Some(receiver) => Connection::Syslog(Syslog::connect(receiver, drain)?),
            }),
        };
        let tag = drain.tag.as_ref().unwrap_or(&self.service);
        match connection {
            Connection::Syslog(syslog) => {
                syslog.send(&self.node, tag, task, lines).map(|()| Posted::Taken)
            }
            Connection::Web(web) => web.post(&self.node, tag, lines),
        }
    }

    /// Records that sending has failed, and returns how long it has been failing.
    fn note_failure(&mut self, reason: String) -> Duration {
        if self.failure.is_none() {
            log::warn!("cannot send the output of {} to `logs.to`: {reason}", self.service);
        }
        let since = self.failure.as_ref().map_or_else(Instant::now, |failure| failure.since);
        self.failure = Some(Failure { since, reason });
        since.elapsed()
    }

    /// Adds `bytes` to the count of output that never reached the receiver.
    fn count_dropped(&mut self, bytes: u64) {
        if bytes > 0 {
            // Also log the first loss, because the count is gone when this process exits.
            if self.dropped.is_none() {
                log::warn!(
                    "output of {} was dropped before it reached `logs.to`: {bytes} bytes so far",
                    self.service
                );
            }
            let total_bytes = self.dropped.map_or(0, |dropped| dropped.total_bytes) + bytes;
            self.dropped = Some(DroppedOutput { last_at: Instant::now(), total_bytes });
        }
    }
}
