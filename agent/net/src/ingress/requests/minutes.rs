//! Counts each service's requests by the minute, for the history that the daemon writes to disk.
//!
//! The daemon fetches a minute a few seconds after its end, so only two minutes are kept here. A
//! successful request costs one comparison and a few additions.

use disco_model::base::duration::MINUTE_MS;
use minicbor::{Decode, Encode};
use std::mem;

/// How many failing paths are counted at a time. A path that causes more than 1/`PATHS_MAX` of a
/// minute's failures is always among them.
const PATHS_MAX: usize = 16;

/// The requests of one minute on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MinuteTraffic {
    /// When the process began to count, in milliseconds since 1970.
    #[n(0)]
    pub started_ms: u64,
    /// The services that had requests.
    #[n(1)]
    pub services: Vec<ServiceTraffic>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ServiceTraffic {
    #[n(0)]
    pub service: String,
    #[n(1)]
    pub requests: u32,
    /// How many of the requests were answered with a status of 500 or higher.
    #[n(2)]
    pub errors: u32,
    /// The sum of the times until the responses began.
    #[n(3)]
    pub latency_sum_ms: u64,
    #[n(4)]
    pub latency_max_ms: u32,
    /// The path that failed most often, without its query string, and its latest status.
    #[n(5)]
    pub most_failed: Option<(String, u16)>,
}

/// The counts of the two latest minutes in which a service had requests.
#[derive(Default)]
pub(super) struct RecentMinutes {
    latest: Counts,
    previous: Counts,
}

#[derive(Default)]
struct Counts {
    /// Minutes since 1970.
    minute: u64,
    requests: u32,
    errors: u32,
    latency_sum_ms: u64,
    latency_max_ms: u32,
    failing_paths: Vec<FailingPath>,
}

struct FailingPath {
    path: String,
    status: u16,
    failures: u32,
}

impl RecentMinutes {
    pub(super) fn count_request(&mut self, at_ms: u64, took_ms: u32) {
        let minute = at_ms / MINUTE_MS;
        if minute != self.latest.minute {
            self.previous = mem::replace(&mut self.latest, Counts { minute, ..Counts::default() });
        }
        self.latest.requests += 1;
        self.latest.latency_sum_ms += u64::from(took_ms);
        self.latest.latency_max_ms = self.latest.latency_max_ms.max(took_ms);
    }

    /// Notes that the request that was just counted has failed.
    ///
    /// If the list of paths is full, a new path replaces the rarest one and inherits its count (the
    /// Space-Saving algorithm). So a scanner cannot grow the list or displace a frequent path.
    pub(super) fn count_error(&mut self, path: &str, status: u16) {
        self.latest.errors += 1;
        let paths = &mut self.latest.failing_paths;
        if let Some(entry) = paths.iter_mut().find(|entry| entry.path == path) {
            entry.failures += 1;
            entry.status = status;
        } else if paths.len() < PATHS_MAX {
            paths.push(FailingPath { path: path.to_owned(), status, failures: 1 });
        } else if let Some(rarest) = paths.iter_mut().min_by_key(|entry| entry.failures) {
            path.clone_into(&mut rarest.path);
            rarest.failures += 1;
            rarest.status = status;
        }
    }

    /// Returns the counts of `minute`, or `None` if the service had no request in it.
    pub(super) fn traffic(&self, service: &str, minute: u64) -> Option<ServiceTraffic> {
        let counts = [&self.latest, &self.previous].into_iter().find(|it| it.minute == minute)?;
        let most_failed = counts.failing_paths.iter().max_by_key(|entry| entry.failures);
        Some(ServiceTraffic {
            service: service.to_owned(),
            requests: counts.requests,
            errors: counts.errors,
            latency_sum_ms: counts.latency_sum_ms,
            latency_max_ms: counts.latency_max_ms,
            most_failed: most_failed.map(|entry| (entry.path.clone(), entry.status)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_count_in_their_minute_and_a_scan_does_not_hide_the_failing_path() {
        let mut minutes = RecentMinutes::default();
        for number in 0..1_000 {
            minutes.count_request(7 * MINUTE_MS + number, 2);
            match number % 5 {
                0 => minutes.count_error("/export", 502),
                _ => minutes.count_error(&format!("/scan/{number}"), 500),
            }
        }
        minutes.count_request(8 * MINUTE_MS - 1, 900);
        minutes.count_request(8 * MINUTE_MS, 3);

        let bad = ServiceTraffic {
            service: "web".into(),
            requests: 1_001,
            errors: 1_000,
            latency_sum_ms: 2_900,
            latency_max_ms: 900,
            most_failed: Some(("/export".into(), 502)),
        };
        assert_eq!(minutes.traffic("web", 7), Some(bad));
        assert_eq!(minutes.previous.failing_paths.len(), PATHS_MAX);
        let good = minutes.traffic("web", 8).expect("the minute has a request");
        assert_eq!((good.requests, good.errors, good.most_failed), (1, 0, None));
        assert_eq!(minutes.traffic("web", 9), None);
    }
}
