//! Decides when a device sends a report.
//!
//! A report costs a new connection, and a device may pay for each byte. So a device reports only
//! when it has news, when the leader wakes it, and once an hour. Between reports, the heartbeats on
//! its *standby line* show that it is alive.

use disco_model::{
    base::{
        device_retries::{self, QUICK_RETRIES},
        ids::Now,
        limits::{CLOCK_TOLERANCE_MS, DEVICE_REFUSED_RETRY_MS, DEVICE_REPORT_INTERVAL_MS},
    },
    cluster::node_memory::NodeMemory,
    query::NodeReport,
};

/// Minimum time between a report and the next one with news.
const NEWS_INTERVAL_MS: u64 = 100;

#[derive(Debug, Default)]
pub(in crate::logic::replica) struct ReportTiming {
    /// The essence of the last report, and when it was sent.
    last: Option<Box<(Essence, Now)>>,
    /// How many reports in a row have brought no orders.
    failures: u32,
    /// The leader has refused the current report as that of a copy.
    is_refused: bool,
}

/// A report without the figures that change all the time.
#[derive(Debug, PartialEq)]
struct Essence {
    report: NodeReport,
    is_memory_full: bool,
}

impl Essence {
    fn of(mut report: NodeReport) -> Essence {
        (report.wall_ms, report.applied, report.round_trip_ms) = (0, 0, None);
        let is_memory_full = report.memory_use.as_deref().is_some_and(NodeMemory::is_full);
        if let Some(memory) = &mut report.memory_use {
            memory.machine = Default::default();
            memory.runner.tasks.iter_mut().for_each(|(_, bytes)| *bytes = 0);
            memory.runner.tasks.sort_unstable();
        }
        Essence { report, is_memory_full }
    }
}

impl ReportTiming {
    pub(in crate::logic::replica) fn record_sent(&mut self, report: NodeReport, now: Now) {
        self.last = Some(Box::new((Essence::of(report), now)));
    }

    /// Returns when to send `report` if it has news, and otherwise `None`. A jump of the wall clock
    /// is news too, because the leader would go on believing the former time.
    pub(in crate::logic::replica) fn news_due(&self, report: NodeReport, now: Now) -> Option<u64> {
        let (last, sent) = self.last.as_deref()?;
        let expected_wall_ms = sent.wall + (now.mono - sent.mono);
        let has_clock_jumped = now.wall.abs_diff(expected_wall_ms) > CLOCK_TOLERANCE_MS / 2;
        (has_clock_jumped || *last != Essence::of(report)).then_some(sent.mono + NEWS_INTERVAL_MS)
    }

    pub(in crate::logic::replica) fn record_refusal(&mut self) {
        self.is_refused = true;
    }

    /// Whether so many reports have failed that even news must wait for the end of the pause.
    pub(in crate::logic::replica) fn is_cut_off(&self) -> bool {
        self.failures > QUICK_RETRIES
    }

    /// Records whether a report has brought orders, and returns the pause until the next one.
    ///
    /// The pause grows with the failures. The device's `random` number shortens it by up to a
    /// quarter, so that devices that have lost their leader together do not all return together.
    pub(in crate::logic::replica) fn pause_after(&mut self, has_orders: bool, random: u64) -> u64 {
        let is_refused = std::mem::take(&mut self.is_refused);
        let pause_ms = if has_orders {
            DEVICE_REPORT_INTERVAL_MS
        } else if is_refused && self.is_cut_off() {
            DEVICE_REFUSED_RETRY_MS
        } else {
            device_retries::pause_ms(self.failures)
        };
        self.failures = if has_orders { 0 } else { self.failures.saturating_add(1) };
        pause_ms - random % (pause_ms / 4)
    }
}
