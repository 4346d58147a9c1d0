//! Turns the nodes' recorded measurements (CPU, memory, requests) into figures for each service and
//! minute. Nodes send them in blocks of consecutive minutes.
//!
//! A node's record can have gaps, for example while it was down. A gap must not look like zero
//! load, so each minute has a [`Coverage`], which says which figures were really measured.

use disco_model::base::duration::MINUTE_MS;
use proto::{v1, wire::history::minute_of};
use serde::Serialize;
use std::{collections::BTreeSet, ops::Range};

/// What one node has sent.
#[derive(Debug, Default)]
pub struct NodeHistory {
    pub id: String,
    pub name: String,
    pub joined_ms: u64,
    /// Why the node's history is incomplete or missing.
    pub error: Option<String>,
    pub blocks: Vec<v1::HistoryBlock>,
}

/// The history of all nodes during a span of time.
pub struct Timeline {
    /// The span, in minutes since 1970.
    pub minutes: Range<u32>,
    pub nodes: Vec<NodeHistory>,
}

/// Which figures were measured in a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// CPU and memory.
    pub usage: bool,
    /// Requests, errors and latency.
    pub traffic: bool,
}

const COMPLETE: Coverage = Coverage { usage: true, traffic: true };

/// One minute of a service. A figure is `None` if it was not measured. CPU and memory are also
/// `None` without a task, and latency without a request.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Minute {
    pub at_ms: u64,
    pub cpu_percent: Option<f64>,
    pub memory: Option<u64>,
    pub requests: Option<u64>,
    pub errors: Option<u64>,
    /// The mean time until a response began.
    pub latency_ms: Option<u64>,
    pub latency_max_ms: Option<u64>,
    #[serde(skip)]
    pub coverage: Coverage,
}

/// A time in which a node has not measured everything.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Gap {
    pub since_ms: u64,
    pub until_ms: u64,
    pub missing: Missing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Missing {
    All,
    Usage,
    Requests,
}

/// The figures of a minute in a form that can be added up.
#[derive(Clone, Copy, Default)]
struct Sums {
    cpu_ms: u64,
    memory: Option<u64>,
    requests: u64,
    errors: u64,
    latency_sum_ms: u64,
    latency_max_ms: u64,
}

impl Timeline {
    /// Creates a timeline for the `requested` minutes, but starts it no earlier than the first join
    /// or measurement of any node.
    pub fn new(requested: Range<u32>, nodes: Vec<NodeHistory>) -> Timeline {
        let joins = nodes.iter().map(|node| minute_of(node.joined_ms));
        let blocks = nodes.iter().flat_map(|node| &node.blocks).map(|block| block.first_minute);
        let oldest = joins.chain(blocks).min().unwrap_or(0);
        Timeline { minutes: requested.start.max(oldest).min(requested.end)..requested.end, nodes }
    }

    /// Returns the services that had a task or a request during the span.
    pub fn services(&self) -> BTreeSet<&str> {
        self.nodes.iter().flat_map(|node| self.services_on(node)).collect()
    }

    /// Returns the services for which `node` has recorded something during the timeline's span.
    pub fn services_on<'a>(&self, node: &'a NodeHistory) -> BTreeSet<&'a str> {
        let mut services = BTreeSet::new();
        for block in &node.blocks {
            let is_in_span =
                |entry: &v1::HistoryEntry| !self.indexes(block.minute_range_of(entry)).is_empty();
            let active = block.services.iter().filter(|it| it.entries.iter().any(is_in_span));
            services.extend(active.map(|it| it.service.as_str()));
        }
        services
    }

    /// Returns each minute of the span for a service on one node.
    pub fn on_node(&self, node: &NodeHistory, service: &str) -> Vec<Minute> {
        self.to_minutes(self.sums(node, service), self.coverage(node))
    }

    /// Returns a service's figures for each minute, added up over all nodes. A figure counts as
    /// measured only if every node has measured it, because the sum may otherwise be too low.
    pub fn total(&self, service: &str) -> Vec<Minute> {
        let not_measured = Coverage::default();
        let mut total = vec![Sums::default(); self.minutes.len()];
        let mut measured_by_all = vec![COMPLETE; self.minutes.len()];
        let mut measured_by_any = vec![false; self.minutes.len()];
        for node in &self.nodes {
            for (total, sums) in total.iter_mut().zip(self.sums(node, service)) {
                total.add(sums);
            }
            for (index, (minute, measured)) in
                self.minutes.clone().zip(self.coverage(node)).enumerate()
            {
                let has_measured = measured != not_measured;
                measured_by_any[index] |= has_measured;

                // A gap from before the node joined the cluster does not make the sum incomplete.
                let had_joined = minute > minute_of(node.joined_ms);
                if had_joined || has_measured {
                    measured_by_all[index].usage &= measured.usage;
                    measured_by_all[index].traffic &= measured.traffic;
                }
            }
        }

        // A minute before any node had joined would otherwise still count as complete.
        for (coverage, is_measured) in measured_by_all.iter_mut().zip(measured_by_any) {
            if !is_measured {
                *coverage = not_measured;
            }
        }
        self.to_minutes(total, measured_by_all)
    }

    /// Returns the times since the node joined in which it has not measured everything.
    pub fn gaps(&self, node: &NodeHistory) -> Vec<Gap> {
        let mut gaps = Vec::<Gap>::new();
        for (minute, measured) in self.minutes.clone().zip(self.coverage(node)) {
            if minute <= minute_of(node.joined_ms) {
                continue;
            }
            // `usage` is CPU and memory, and `traffic` is the requests.
            let missing = match (measured.usage, measured.traffic) {
                (true, true) => continue,
                (false, false) => Missing::All,
                (false, true) => Missing::Usage,
                (true, false) => Missing::Requests,
            };
            let (since_ms, until_ms) = (start_ms(minute), start_ms(minute + 1));
            // The node's clock may not have reached the final minute yet. So that minute may extend
            // a gap, but does not start one.
            let is_final_minute = minute + 1 == self.minutes.end;
            if let Some(last) = gaps.last_mut()
                && last.until_ms == since_ms
                && last.missing == missing
            {
                last.until_ms = until_ms;
            } else if !is_final_minute {
                gaps.push(Gap { since_ms, until_ms, missing });
            }
        }
        gaps
    }

    /// Converts `minutes` (since 1970) into indexes for a vector that has one entry for each minute
    /// of the span. Minutes outside of the span are cut off.
    fn indexes(&self, minutes: Range<u32>) -> Range<usize> {
        let Range { start, end } = self.minutes;
        let index = |minute: u32| (minute.clamp(start, end) - start) as usize;
        index(minutes.start)..index(minutes.end)
    }

    /// Returns, for each minute of the span, which figures `node` has measured.
    fn coverage(&self, node: &NodeHistory) -> Vec<Coverage> {
        let mut coverage = vec![Coverage::default(); self.minutes.len()];
        for block in &node.blocks {
            for measured in &mut coverage[self.indexes(block.minute_range())] {
                measured.usage |= block.has_usage;
                measured.traffic |= block.has_traffic;
            }
        }
        coverage
    }

    /// Returns the figures of `service` on `node` for each minute of the span. An entry of the
    /// node's history may cover several minutes.
    fn sums(&self, node: &NodeHistory, service: &str) -> Vec<Sums> {
        let mut minutes = vec![Sums::default(); self.minutes.len()];
        for block in &node.blocks {
            let history = block.services.iter().filter(|it| it.service == service);
            for entry in history.flat_map(|it| &it.entries) {
                for sums in &mut minutes[self.indexes(block.minute_range_of(entry))] {
                    sums.raise_to(entry);
                }
            }
        }
        minutes
    }

    /// Converts the raw `sums` of each minute into displayable figures. A count of zero becomes
    /// `None` (unknown) unless `coverage` says that the minute's traffic was measured.
    fn to_minutes(&self, sums: Vec<Sums>, coverage: Vec<Coverage>) -> Vec<Minute> {
        let to_minute = |((minute, sums), coverage): ((u32, Sums), Coverage)| {
            let counted = |count: u64| (count > 0 || coverage.traffic).then_some(count);

            // CPU use is rounded down to two decimals. It is reported only if a task ran, which a
            // memory reading shows.
            let cpu_percent = (sums.cpu_ms * 10_000 / MINUTE_MS) as f64 / 100.0;
            Minute {
                at_ms: start_ms(minute),
                cpu_percent: sums.memory.map(|_| cpu_percent),
                memory: sums.memory,
                requests: counted(sums.requests),
                errors: counted(sums.errors),
                latency_ms: sums.latency_sum_ms.checked_div(sums.requests),
                latency_max_ms: (sums.requests > 0).then_some(sums.latency_max_ms),
                coverage,
            }
        };
        self.minutes.clone().zip(sums).zip(coverage).map(to_minute).collect()
    }
}

impl Sums {
    /// Takes the higher value of each figure. A node sends a minute twice if its daemon restarted
    /// during that minute, or if its clock was set back.
    fn raise_to(&mut self, entry: &v1::HistoryEntry) {
        // An entry may cover several minutes, so spread its CPU time evenly over them.
        let cpu_ms = u64::from(entry.cpu_ms) / (u64::from(entry.further_minutes) + 1);
        self.cpu_ms = self.cpu_ms.max(cpu_ms);
        self.memory = self.memory.max(entry.memory_kib.map(|kib| u64::from(kib) << 10));
        self.requests = self.requests.max(entry.requests.into());
        self.errors = self.errors.max(entry.errors.into());
        self.latency_sum_ms = self.latency_sum_ms.max(entry.latency_sum_ms);
        self.latency_max_ms = self.latency_max_ms.max(entry.latency_max_ms.into());
    }

    fn add(&mut self, other: Sums) {
        self.cpu_ms += other.cpu_ms;
        if let Some(memory) = other.memory {
            *self.memory.get_or_insert(0) += memory;
        }
        self.requests += other.requests;
        self.errors += other.errors;
        self.latency_sum_ms = self.latency_sum_ms.saturating_add(other.latency_sum_ms);
        self.latency_max_ms = self.latency_max_ms.max(other.latency_max_ms);
    }
}

/// Returns the start of a minute, in milliseconds since 1970.
pub fn start_ms(minute: u32) -> u64 {
    u64::from(minute) * MINUTE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A block in which `web` has `requests` in the first minute, of 10 ms each, and no task.
    fn block(minutes: Range<u32>, requests: u32) -> v1::HistoryBlock {
        let latency_sum_ms = u64::from(requests) * 10;
        let entries = vec![v1::HistoryEntry { requests, latency_sum_ms, ..Default::default() }];
        v1::HistoryBlock {
            first_minute: minutes.start,
            minutes: minutes.end - minutes.start,
            has_usage: true,
            has_traffic: true,
            ingress_started_ms: 1,
            services: vec![v1::ServiceHistory { service: "web".into(), entries }],
        }
    }

    fn node(joined: u32, blocks: Vec<v1::HistoryBlock>) -> NodeHistory {
        NodeHistory { joined_ms: start_ms(joined), blocks, ..NodeHistory::default() }
    }

    fn requests(timeline: &Timeline) -> Vec<Option<u64>> {
        timeline.total("web").iter().map(|minute| minute.requests).collect()
    }

    #[test]
    fn a_minute_that_a_node_has_not_measured_is_never_zero() {
        let first = node(10, vec![block(10..14, 3), block(10..11, 2), block(14..17, 5)]);
        let later = node(12, vec![block(12..13, 4), block(16..17, 0)]);
        let timeline = Timeline::new(0..17, vec![first, later]);
        assert_eq!(requests(&timeline), [Some(3), Some(0), Some(4), None, Some(5), None, Some(0)]);
        let partial = timeline.total("web")[4];
        assert_eq!((partial.errors, partial.memory, partial.latency_ms), (None, None, Some(10)));
        assert!(timeline.gaps(&timeline.nodes[0]).is_empty());
        let gap = Gap { since_ms: start_ms(13), until_ms: start_ms(16), missing: Missing::All };
        assert_eq!(timeline.gaps(&timeline.nodes[1]), [gap]);

        let old_ingress = v1::HistoryBlock { has_traffic: false, ..block(1..3, 0) };
        let timeline = Timeline::new(1..3, vec![node(0, vec![old_ingress])]);
        assert_eq!(requests(&timeline), [None, None]);
        assert_eq!(timeline.gaps(&timeline.nodes[0])[0].missing, Missing::Requests);

        let unreachable = vec![node(0, vec![block(1..3, 1)]), node(0, Vec::new())];
        assert_eq!(requests(&Timeline::new(1..3, unreachable)), [Some(1), None]);
    }
}
