//! Collects the usage history of services (processor time, memory and HTTP requests per minute) in
//! memory, and decides when it is written to disk. This module does no I/O.
//!
//! A *block* holds consecutive minutes. New minutes are appended to the *open* block. Closing that
//! block queues it for writing, which happens after some activity, or when the daemon stops.

use super::meter::Measurement;
use disco_model::base::{
    duration::MINUTE_MS,
    limits::{BAD_MINUTE_ERRORS, BAD_MINUTE_PERCENT, HISTORY_WRITTEN_AFTER_MS},
};
use disco_net::ingress::ServiceTraffic;
use proto::{v1, wire::history::minute_of};
use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
};

/// An idle service uses less processor time per minute than this, which is 1 % of a processor.
const IDLE_CPU_MS: u32 = 600;
/// An idle service's memory stays within this distance of the recorded value, or within the
/// fraction `1 / IDLE_MEMORY_PART` of it. A slow leak is therefore recorded in steps.
const IDLE_MEMORY_KIB: u32 = 512;
const IDLE_MEMORY_PART: u32 = 64;
/// A block is closed early at this many entries, to bound its memory and its message.
const BLOCK_ENTRIES_MAX: usize = 1_000;
/// While the disk is full or hangs, the oldest blocks beyond this many entries are dropped.
const UNWRITTEN_ENTRIES_MAX: usize = 4_000;
const UNWRITTEN_LINES_MAX: usize = 256;

/// A warning for a service's log about a minute in which many of its requests failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BadMinute {
    pub service: String,
    /// The end of the minute.
    pub at_ms: u64,
    pub line: String,
}

#[derive(Default)]
pub(super) struct Recording {
    /// The block to which the next minute is added.
    open: Option<v1::HistoryBlock>,
    /// The first minute of the open block in which a service was not idle.
    active_since: Option<u32>,
    /// The recorded memory of each service that had an entry in the previous minute.
    memory_kib: BTreeMap<String, Option<u32>>,
    /// The last minute for which warnings were queued. This prevents duplicates, because a stopping
    /// daemon may add its last minute more than once.
    logged_minute: Option<u32>,
    /// The start time of the ingress (the HTTP proxy) that last reported request counts, or 0 if
    /// none has.
    ingress_started_ms: u64,
    /// Closed blocks that are not on disk yet, oldest first.
    pub unwritten: VecDeque<Arc<v1::HistoryBlock>>,
    pub unwritten_lines: Vec<BadMinute>,
}

impl Recording {
    /// Adds one measured minute to the open block, and queues the block for writing when it is due.
    /// If many of a service's requests failed in that minute, also queues a warning for its log.
    ///
    /// This is called after each minute, and for the unfinished minute when the daemon stops.
    pub(super) fn add(&mut self, measurement: Measurement) {
        let services = measurement.traffic.iter().flat_map(|traffic| &traffic.services);
        let minute = measurement.minute;
        let warnings: Vec<BadMinute> = services.filter_map(|it| bad_minute(minute, it)).collect();

        let mut one_minute = block_of(measurement);
        // Check whether the HTTP proxy restarted in this minute, which makes its counts incomplete.
        self.invalidate_partial_request_counts(&mut one_minute);
        self.append(one_minute);

        // Close the block, which queues it for writing, if it is full or has held unwritten
        // activity for too long. `active_since` is its first minute in which a service was not
        // idle. Also close it if there are warnings, because a crash of the machine may follow.
        let active_ms = self.active_since.map_or(0, |it| u64::from(minute + 1 - it) * MINUTE_MS);
        let is_full = self.open.as_ref().is_some_and(|it| entries(it) >= BLOCK_ENTRIES_MAX);
        if !warnings.is_empty() || active_ms >= HISTORY_WRITTEN_AFTER_MS || is_full {
            self.close();
        }

        // A stopping daemon may add its last minute more than once, but must warn only once.
        if !warnings.is_empty() && self.logged_minute != Some(minute) {
            self.logged_minute = Some(minute);
            self.unwritten_lines.extend(warnings);
            self.unwritten_lines.truncate(UNWRITTEN_LINES_MAX);
        }
    }

    /// Marks the request counts of `one_minute` as unknown, by clearing `has_traffic`, if the
    /// ingress was restarted during that minute. The ingress is the node's HTTP proxy. It counts
    /// the requests in memory, so the new process has seen only some of them.
    fn invalidate_partial_request_counts(&mut self, one_minute: &mut v1::HistoryBlock) {
        if !one_minute.has_traffic {
            return;
        }
        // The remembered start time is 0 until some ingress has reported its counts.
        let had_ingress_before = self.ingress_started_ms != 0;
        self.ingress_started_ms = one_minute.ingress_started_ms;
        if had_ingress_before && minute_of(one_minute.ingress_started_ms) == one_minute.first_minute
        {
            one_minute.has_traffic = false;
        }
    }

    /// Appends `next`, a block of one minute, to the open block of the usage history. For a service
    /// that stays idle, the last entry is extended instead of adding one. So while all services are
    /// idle, the block does not grow, and nothing is written.
    fn append(&mut self, next: v1::HistoryBlock) {
        // A block covers consecutive minutes with the same kinds of measurement, and the same HTTP
        // proxy process (known by its start time). Start a new block after a gap or a change.
        let fits_into = |open: &v1::HistoryBlock| {
            open.minute_range().end == next.first_minute
                && open.has_usage == next.has_usage
                && open.has_traffic == next.has_traffic
                && open.ingress_started_ms == next.ingress_started_ms
        };
        if self.open.as_ref().is_some_and(|open| !fits_into(open)) {
            self.close();
        }
        let empty = v1::HistoryBlock { minutes: 0, services: Vec::new(), ..next };
        let open = self.open.get_or_insert(empty);

        // Take each service's last recorded RAM usage. The loop refills `self.memory_kib` with the
        // services that still exist. A service that has appeared or disappeared counts as activity.
        let recorded_kib = mem::take(&mut self.memory_kib);
        let mut is_active = recorded_kib.len() != next.services.len();
        for v1::ServiceHistory { service, entries } in next.services {
            // A block of one minute has one entry for each service.
            let mut entry = v1::HistoryEntry { offset: open.minutes, ..entries[0] };
            let previous_kib = recorded_kib.get(&service).copied().flatten();
            // A service is idle if it had no requests and hardly used the processor (`is_quiet`),
            // and its RAM usage is close to the recorded value.
            let is_idle = is_quiet(&entry) && is_close(previous_kib, entry.memory_kib);

            // Keep the old value while idle. A slow drift, say 1 KiB a minute, then adds up until
            // it is no longer close to that value, and is recorded.
            if is_idle {
                entry.memory_kib = previous_kib;
            }
            is_active |= !is_idle;
            self.memory_kib.insert(service.clone(), entry.memory_kib);

            let Some(history) = open.services.iter_mut().find(|it| it.service == service) else {
                open.services.push(v1::ServiceHistory { service, entries: vec![entry] });
                continue;
            };
            match history.entries.last_mut() {
                // Still idle: let the last entry cover one more minute.
                Some(last) if is_idle && is_quiet(last) => {
                    last.further_minutes += 1;
                    last.cpu_ms = last.cpu_ms.saturating_add(entry.cpu_ms);
                }
                _ => history.entries.push(entry),
            }
        }
        open.minutes += 1;
        // Note when the block's first activity was, which decides when the block is written.
        if is_active {
            self.active_since.get_or_insert(next.first_minute);
        }
    }

    /// Queues the open block for writing. If too much is queued, for example because the disk is
    /// full, drops the oldest blocks.
    pub(super) fn close(&mut self) {
        self.active_since = None;
        self.unwritten.extend(self.open.take().map(Arc::new));
        while self.unwritten.iter().map(|it| 1 + entries(it)).sum::<usize>() > UNWRITTEN_ENTRIES_MAX
        {
            self.unwritten.pop_front();
        }
    }

    pub(super) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty() || !self.unwritten_lines.is_empty()
    }

    /// Returns copies of the blocks that are only in memory.
    pub(super) fn blocks(&self) -> Vec<v1::HistoryBlock> {
        self.unwritten.iter().map(Arc::as_ref).chain(&self.open).cloned().collect()
    }
}

/// Converts a measurement to a block of one minute, which has one entry for each of its services.
pub(super) fn block_of(Measurement { minute, usage, traffic }: Measurement) -> v1::HistoryBlock {
    let (has_usage, has_traffic) = (usage.is_some(), traffic.is_some());
    let (mut entries, traffic) = (usage.unwrap_or_default(), traffic.unwrap_or_default());
    for counts in traffic.services {
        let entry = entries.entry(counts.service).or_default();
        entry.requests = counts.requests;
        entry.errors = counts.errors;
        entry.latency_sum_ms = counts.latency_sum_ms;
        entry.latency_max_ms = counts.latency_max_ms;
    }
    let history = |(service, entry)| v1::ServiceHistory { service, entries: vec![entry] };
    v1::HistoryBlock {
        first_minute: minute,
        minutes: 1,
        has_usage,
        has_traffic,
        ingress_started_ms: traffic.started_ms,
        services: entries.into_iter().map(history).collect(),
    }
}

fn entries(block: &v1::HistoryBlock) -> usize {
    block.services.iter().map(|service| service.entries.len()).sum()
}

/// Whether the entry has no requests and hardly any processor time.
fn is_quiet(entry: &v1::HistoryEntry) -> bool {
    entry.requests == 0 && entry.cpu_ms / (entry.further_minutes + 1) < IDLE_CPU_MS
}

/// Whether the measured memory is near enough to the recorded value to count as unchanged. False if
/// either is unknown.
fn is_close(recorded_kib: Option<u32>, measured_kib: Option<u32>) -> bool {
    recorded_kib.zip(measured_kib).is_some_and(|(recorded, measured)| {
        recorded.abs_diff(measured) <= IDLE_MEMORY_KIB.max(recorded / IDLE_MEMORY_PART)
    })
}

/// Returns the line for the service's log if many of the minute's requests have failed.
fn bad_minute(minute: u32, traffic: &ServiceTraffic) -> Option<BadMinute> {
    let ServiceTraffic { requests, errors, .. } = *traffic;
    if errors < BAD_MINUTE_ERRORS
        || u64::from(errors) * 100 < u64::from(requests) * BAD_MINUTE_PERCENT
    {
        return None;
    }
    let (path, status) = traffic.most_failed.as_ref()?;

    // Escape the path, because a visitor could put control characters into it.
    let path = path.escape_debug();
    let line = format!(
        "disco: {errors} of {requests} requests failed in the last minute, most often {path} \
         (status {status})\n"
    );
    let at_ms = u64::from(minute + 1) * MINUTE_MS;
    Some(BadMinute { service: traffic.service.clone(), at_ms, line })
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_net::ingress::MinuteTraffic;

    /// A minute of the service `web`, which uses 0.1 % of a processor.
    fn minute(minute: u32, memory_kib: u32, requests: u32, errors: u32) -> Measurement {
        let entry =
            v1::HistoryEntry { cpu_ms: 60, memory_kib: Some(memory_kib), ..Default::default() };
        let most_failed = (errors > 0).then(|| ("/export".to_owned(), 500));
        let service = "web".to_owned();
        let counts =
            ServiceTraffic { service, requests, errors, most_failed, ..Default::default() };
        let traffic = MinuteTraffic { started_ms: 1, services: vec![counts] };
        Measurement { minute, usage: Some([("web".into(), entry)].into()), traffic: Some(traffic) }
    }

    #[test]
    fn an_idle_node_writes_nothing_and_its_block_does_not_grow() {
        let mut recording = Recording::default();
        (0..10).for_each(|at| recording.add(minute(at, 50_000, 0, 0)));
        assert_eq!(recording.unwritten.drain(..).count(), 1, "the start of a service is written");

        (10..20_000).for_each(|at| recording.add(minute(at, 50_000 + at % 300, 0, 0)));
        assert!(!recording.has_unwritten());
        let open = &recording.blocks()[0];
        assert_eq!((open.minute_range(), entries(open)), (10..20_000, 1));
        assert_eq!(open.minute_range_of(&open.services[0].entries[0]), 10..20_000);

        let mut empty = Recording::default();
        for minute in 0..100 {
            let traffic = Some(MinuteTraffic::default());
            empty.add(Measurement { minute, usage: Some(BTreeMap::new()), traffic });
        }
        assert!(!empty.has_unwritten(), "a node without services never writes");
    }

    #[test]
    fn a_slow_leak_is_recorded_and_a_busy_day_is_small() {
        let mut leak = Recording::default();
        (0..600).for_each(|at| leak.add(minute(at, 50_000 + 20 * at, 0, 0)));
        assert!(leak.memory_kib["web"] > Some(61_000) && leak.has_unwritten());

        let mut busy = Recording::default();
        (0..1_440).for_each(|at| busy.add(minute(at, 50_000, 500, 0)));
        assert_eq!(busy.unwritten.len(), 144, "one write for ten minutes");
        assert!(busy.unwritten.iter().map(|it| it.to_bytes().len()).sum::<usize>() < 25_000);

        (1_440..9_000).for_each(|at| busy.add(minute(at, 50_000, 500, 0)));
        assert!(busy.unwritten.len() * 10 <= UNWRITTEN_ENTRIES_MAX, "a full disk costs no memory");
    }

    #[test]
    fn only_a_minute_with_many_failures_is_logged_and_written_at_once() {
        let mut recording = Recording::default();
        recording.add(minute(0, 1, 4, 4));
        recording.add(minute(1, 1, 10_000, 20));
        assert!(!recording.has_unwritten(), "occasional failures are ordinary");

        recording.add(minute(2, 1, 120, 37));
        let line = "disco: 37 of 120 requests failed in the last minute, most often /export \
                    (status 500)\n";
        assert_eq!(
            recording.unwritten_lines,
            [BadMinute { service: "web".into(), at_ms: 3 * MINUTE_MS, line: line.into() }]
        );
        assert_eq!(recording.unwritten[0].minute_range(), 0..3);
    }

    #[test]
    fn no_block_claims_a_minute_that_was_not_measured() {
        let mut recording = Recording::default();
        [100, 101, 105, 50].into_iter().for_each(|at| recording.add(minute(at, 1, 0, 0)));
        recording.add(Measurement { traffic: None, ..minute(51, 1, 0, 0) });
        for at in [60, 61] {
            let restarted = MinuteTraffic { started_ms: 60 * MINUTE_MS + 9, services: Vec::new() };
            recording.add(Measurement { traffic: Some(restarted), ..minute(at, 1, 0, 0) });
        }
        let blocks = recording.blocks();
        let found = Vec::from_iter(blocks.iter().map(|it| (it.minute_range(), it.has_traffic)));
        assert_eq!(
            found[..4],
            [(100..102, true), (105..106, true), (50..51, true), (51..52, false)]
        );
        assert_eq!(found[4..], [(60..61, false), (61..62, true)]);
    }
}
