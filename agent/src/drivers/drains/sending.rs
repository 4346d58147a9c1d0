//! Sends the logs of one service's tasks in turns, tries again after failures, and counts what is
//! lost.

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

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// With more than this waiting, the next batch follows without a pause.
const BEHIND_BYTES: u64 = 16 * 1024;
const RETRY_MAX: Duration = Duration::from_secs(10);
/// A failure is a problem once it has lasted this long.
const FAILURE_HIDDEN: Duration = Duration::from_secs(3);
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// How long the last output of an ended task may take to reach its log.
const LAST_OUTPUT: Duration = Duration::from_secs(5);
/// How long the node tries after the service's last task there has ended, and how long it shows a
/// loss.
const REMEMBERED: Duration = Duration::from_secs(15 * 60);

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
    ordered_at: Instant,
    /// The tasks whose logs are not found yet. `None` until the first search, which also finds what
    /// an earlier daemon has left.
    awaited: Option<BTreeSet<TaskNumber>>,
    queues: BTreeMap<TaskNumber, Queue>,
    connection: Option<Connection>,
    /// Since when, and why.
    failure: Option<(Instant, String)>,
    /// When last, and how many bytes in all.
    dropped: Option<(Instant, u64)>,
    reported: (Instant, Vec<DrainProblem>),
}

impl DrainSender {
    pub(super) fn new(
        logs: Arc<Logs>,
        requests: Requests,
        service: String,
        node: String,
        order: DrainOrder,
    ) -> DrainSender {
        let ordered_at = Instant::now();
        let queues = BTreeMap::new();
        let reported = (Instant::now(), Vec::new());
        DrainSender {
            logs,
            requests,
            service,
            node,
            order,
            ordered_at,
            awaited: None,
            queues,
            connection: None,
            failure: None,
            dropped: None,
            reported,
        }
    }

    /// Applies a new order. `None` means that the service no longer has a task on this node.
    pub(super) fn handle_order(&mut self, order: Option<DrainOrder>) {
        match order {
            Some(order) if order != self.order => {
                self.awaited.iter_mut().for_each(|awaited| awaited.extend(&order.tasks));
                (self.order, self.connection) = (order, None);
            }
            None if self.is_ordered() => {
                (self.order.tasks, self.order.has_requests) = Default::default()
            }
            _ => return,
        }
        self.ordered_at = Instant::now();
    }

    fn is_ordered(&self) -> bool {
        !self.order.tasks.is_empty() || self.order.has_requests
    }

    /// Sends one batch of each task. Returns how long to pause.
    pub(super) fn send_some(&mut self) -> Duration {
        match self.look().and_then(|()| self.send_batches()).and_then(|()| self.send_requests()) {
            Err(error) => {
                self.connection = None;
                self.note_failure(error.to_string()).clamp(LOOK_EVERY, RETRY_MAX)
            }
            Ok(_) if self.queues.values().any(|queue| queue.waiting_bytes() > BEHIND_BYTES) => {
                Duration::ZERO
            }
            // The busier the site, the sooner the ingress forgets a request.
            Ok(requests) => LOOK_EVERY / (1 + requests as u32 / 8),
        }
    }

    /// Returns the troubles if they have changed.
    pub(super) fn poll_troubles(&mut self) -> Option<Vec<DrainProblem>> {
        if self.reported.0.elapsed() < REPORT_EVERY {
            return None;
        }
        if let Some((_, bytes)) = self.dropped.take_if(|(at, _)| at.elapsed() > REMEMBERED) {
            log::warn!(
                "{bytes} bytes of the output of {} have not reached `logs.to`",
                self.service
            );
        }
        let bytes = self.dropped.map_or(0, |(_, bytes)| bytes)
            + self.queues.values().map(Queue::overflow_bytes).sum::<u64>();
        let lasting = self.failure.iter().filter(|(since, _)| since.elapsed() >= FAILURE_HIDDEN);
        let mut troubles: Vec<_> =
            lasting.map(|(_, why)| DrainProblem::Fails { why: why.clone() }).collect();
        troubles.extend((bytes > 0).then_some(DrainProblem::Dropped { bytes }));
        let (_, before) = std::mem::replace(&mut self.reported, (Instant::now(), troubles.clone()));
        (troubles != before).then_some(troubles)
    }

    pub(super) fn is_over(&self) -> bool {
        let has_work = self.is_ordered()
            || !self.queues.is_empty()
            || self.ordered_at.elapsed() <= LAST_OUTPUT;
        !has_work && self.dropped.is_none() && self.reported.1.is_empty()
    }

    fn look(&mut self) -> io::Result<()> {
        let age = self.ordered_at.elapsed();
        self.find_logs()?;
        let mut lost = 0;
        for queue in self.queues.values_mut() {
            lost += queue.look()?;
            if self.order.tasks.is_empty() && age > REMEMBERED {
                lost += queue.give_up();
            }
        }
        self.count_dropped(lost);
        if age > LAST_OUTPUT {
            self.awaited
                .iter_mut()
                .for_each(|awaited| awaited.retain(|number| self.order.tasks.contains(number)));
            self.queues.retain(|number, queue| {
                self.order.tasks.contains(number) || queue.waiting_bytes() > 0
            });
        }
        // After a refusal, nothing waits, but the reason stays beside the count.
        if self.dropped.is_none()
            && !self.order.has_requests
            && self.queues.values().all(|queue| queue.waiting_bytes() == 0)
        {
            self.failure = None;
        }
        Ok(())
    }

    fn find_logs(&mut self) -> io::Result<()> {
        if self.awaited.as_ref().is_some_and(BTreeSet::is_empty) {
            return Ok(());
        }
        let mut awaited = self.awaited.clone().unwrap_or_else(|| self.order.tasks.clone());
        for kept in self.logs.list(&self.queues.keys().copied().collect())? {
            let number = kept.number;
            if kept.service == self.service
                && (awaited.contains(&number) || self.awaited.is_none() && Queue::was_begun(&kept))
            {
                match Queue::open(kept) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    queue => drop(self.queues.insert(number, queue?)),
                }
            }
        }
        awaited.retain(|number| !self.queues.contains_key(number));
        self.awaited = Some(awaited);
        Ok(())
    }

    fn send_batches(&mut self) -> io::Result<()> {
        for number in self.queues.keys().copied().collect::<Vec<_>>() {
            let lines = self.queues[&number].batch()?;
            let Some(last) = lines.last() else { continue };
            let posted = self.send(number, &lines)?;
            let passed = self.queues.get_mut(&number).map_or(0, |queue| queue.advance(last.end));
            match posted {
                Posted::Taken => {
                    self.failure = None;
                    self.count_dropped(lines.iter().map(|line| line.deleted).sum());
                }
                Posted::Refused(why) => {
                    self.note_failure(why);
                    self.count_dropped(passed);
                }
            }
        }
        Ok(())
    }

    /// Returns how many were sent.
    fn send_requests(&mut self) -> io::Result<usize> {
        let lines = if self.order.has_requests { self.requests.batch() } else { Vec::new() };
        let Some(last) = lines.last() else { return Ok(0) };
        match self.send(TaskNumber(0), &lines)? {
            Posted::Taken => self.failure = None,
            Posted::Refused(why) => {
                self.note_failure(why);
                self.count_dropped(lines.iter().map(|line| line.text.len() as u64).sum());
            }
        }
        self.count_dropped(lines.iter().map(|line| line.deleted).sum());
        self.requests.advance(last.end);
        Ok(lines.len())
    }

    fn send(&mut self, task: TaskNumber, lines: &[LogLine]) -> io::Result<Posted> {
        self.connection.take_if(|connection| {
            if let Connection::Syslog(syslog) = connection { syslog.is_closed() } else { false }
        });
        let drain = &self.order.drain;
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(match LogReceiver::parse(self.order.text(&drain.to)) {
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

    /// Returns how long the failures have lasted.
    fn note_failure(&mut self, why: String) -> Duration {
        if self.failure.is_none() {
            log::warn!("cannot send the output of {} to `logs.to`: {why}", self.service);
        }
        let since = self.failure.as_ref().map_or_else(Instant::now, |(since, _)| *since);
        self.failure = Some((since, why));
        since.elapsed()
    }

    fn count_dropped(&mut self, bytes: u64) {
        if bytes > 0 {
            // The count does not outlast this process.
            if self.dropped.is_none() {
                log::warn!(
                    "output of {} was dropped before it reached `logs.to`: {bytes} bytes so far",
                    self.service
                );
            }
            self.dropped =
                Some((Instant::now(), self.dropped.map_or(0, |(_, before)| before) + bytes));
        }
    }
}
