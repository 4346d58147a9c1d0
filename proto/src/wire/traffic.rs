//! How many requests the public services get, and how many of them fail. Each node reports running
//! totals, so the traffic is the difference between two reports.

use crate::v1;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The nodes' counters at one point in time.
pub struct Counts {
    at: Instant,
    /// Maps `(node id, service)` to `(requests, errors)`.
    totals: BTreeMap<(String, String), (u64, u64)>,
}

/// The requests of one service during an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    requests: u64,
    errors: u64,
    over: Duration,
}

impl Counts {
    /// Takes the request counters from a usage reply, with the current time.
    pub fn of(usage: &v1::UsageReply) -> Counts {
        let per_node = usage
            .nodes
            .iter()
            .flat_map(|node| node.visitors.iter().map(move |count| (node, count)));
        let counters = per_node.map(|(node, count)| {
            ((node.node.clone(), count.service.clone()), (count.requests, count.errors))
        });
        Counts { at: Instant::now(), totals: counters.collect() }
    }

    /// Returns the traffic of each service between the earlier counters `before` and these, summed
    /// over all nodes, or only on `node` if that is given.
    pub fn since(&self, before: &Counts, node: Option<&str>) -> BTreeMap<String, Traffic> {
        let interval = self.at.duration_since(before.at);
        let mut by_service: BTreeMap<String, Traffic> = BTreeMap::new();
        for (key, &(requests, errors)) in &self.totals {
            let (node_id, service) = key;
            if node.is_some_and(|node| node != node_id) {
                continue;
            }
            let traffic = by_service.entry(service.clone()).or_default();

            // Skip a count that is missing in `before`: it may include requests that arrived before
            // the interval began.
            let Some(&(old_requests, old_errors)) = before.totals.get(key) else { continue };

            // After a restart, the node counts from 0 again.
            let has_restarted = requests < old_requests || errors < old_errors;
            traffic.requests += if has_restarted { requests } else { requests - old_requests };
            traffic.errors += if has_restarted { errors } else { errors - old_errors };
            traffic.over = interval;
        }
        by_service
    }
}

impl Traffic {
    /// Returns the requests per second, to one decimal place. Returns `None` if there was no
    /// earlier report to compare with.
    pub(crate) fn per_second(&self) -> Option<f64> {
        let rate =
            |over: Duration| (self.requests as f64 / over.as_secs_f64() * 10.0).round() / 10.0;
        (!self.over.is_zero()).then(|| rate(self.over))
    }

    /// Returns the percentage of failed requests, to one decimal place. Returns `None` if there
    /// were no requests.
    pub(crate) fn errors_percent(&self) -> Option<f64> {
        (self.requests > 0)
            .then(|| (self.errors as f64 * 1_000.0 / self.requests as f64).round() / 10.0)
    }

    /// Formats the traffic for the columns `REQUESTS` and `ERRORS` of a table.
    pub fn cells(&self) -> [String; 2] {
        let shown = |value: Option<f64>, unit: &str| {
            value.map_or_else(|| "-".into(), |value| format!("{value}{unit}"))
        };
        [shown(self.per_second(), "/s"), shown(self.errors_percent(), "%")]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(second: u64, begin: Instant, nodes: &[(&str, u64, u64)]) -> Counts {
        let node = |(node, requests, errors): &(&str, u64, u64)| v1::NodeUsage {
            node: (*node).into(),
            visitors: vec![v1::VisitorCount {
                service: "web".into(),
                requests: *requests,
                errors: *errors,
            }],
            ..Default::default()
        };
        let usage = v1::UsageReply { nodes: nodes.iter().map(node).collect() };
        Counts { at: begin + Duration::from_secs(second), ..Counts::of(&usage) }
    }

    #[test]
    fn only_what_was_counted_between_two_answers_of_a_node_is_traffic() {
        let begin = Instant::now();
        let before = counts(0, begin, &[("1", 1_000, 10), ("2", 50, 0)]);
        for (now, expected) in [
            (counts(2, begin, &[("1", 1_030, 11), ("2", 60, 1)]), ["20/s", "5%"]),
            (counts(4, begin, &[("1", 1_001, 10), ("2", 50, 0)]), ["0.3/s", "0%"]),
            (counts(2, begin, &[("1", 1_000, 10), ("2", 50, 0)]), ["0/s", "-"]),
            (counts(2, begin, &[("1", 4, 1)]), ["2/s", "25%"]),
            (counts(2, begin, &[("3", 700, 1)]), ["-", "-"]),
        ] {
            assert_eq!(now.since(&before, None)["web"].cells(), expected);
        }
        let now = counts(2, begin, &[("1", 1_030, 10), ("2", 60, 1)]);
        assert_eq!(now.since(&before, Some("2"))["web"].cells(), ["5/s", "10%"]);
    }
}
