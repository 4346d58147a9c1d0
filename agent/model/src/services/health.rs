//! Health checks: how a node finds out whether a task works, and what a service waits for before it
//! starts.

use crate::{
    base::{units, units::option},
    network::route_options::TaskProtocol,
};
use alloc::{
    borrow::ToOwned,
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use minicbor::{Decode, Encode};

/// The defaults are Docker's.
pub(crate) const EVERY_MS: u64 = 30_000;
pub(crate) const TIMEOUT_MS: u64 = 30_000;
pub(crate) const FAILURES: u32 = 3;
/// The default for `HealthSpec::grace_ms`. Docker has no such setting. The grace period must be
/// long, because a database that is killed while it creates its files may never start again.
pub const GRACE_MS: u64 = 300_000;

/// A health check as a service or an image declares it. A field that is `None` falls back to the
/// image's value, and then to the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct HealthSpec {
    /// `None`: use the image's check.
    #[n(0)]
    pub check: Option<HealthCheck>,
    /// The time from the end of a check to the next one. While the task is starting, checks run
    /// more often.
    #[n(1)]
    pub every_ms: Option<u64>,
    /// A check that takes longer than this counts as failed.
    #[n(2)]
    pub timeout_ms: Option<u64>,
    /// The task is unhealthy after this many failures in a row.
    #[n(3)]
    pub failures: Option<u32>,
    /// The task is also unhealthy if it does not pass a check within this time after starting.
    #[n(4)]
    pub grace_ms: Option<u64>,
    /// The headers of an HTTP check, with names in lower case (feature level 9).
    #[n(5)]
    pub headers: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum HealthCheck {
    /// The task is not checked, even if its image has a check.
    #[n(0)]
    Off,
    /// Program and arguments, without a shell. The task is healthy if the program exits with
    /// code 0.
    #[n(1)]
    Command(#[n(0)] Vec<String>),
    /// A GET request. The task is healthy if it answers with a status from 200 to 399.
    #[n(2)]
    Http(#[n(0)] HttpCheck),
    /// The task is healthy if it accepts a connection.
    #[n(3)]
    Tcp(#[n(0)] u16),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HttpCheck {
    #[n(0)]
    pub port: u16,
    /// Begins with `/`.
    #[n(1)]
    pub path: String,
}

/// A health check in which every unset value is filled in from the image or the defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthPlan {
    pub check: HealthCheck,
    pub every_ms: u64,
    pub timeout_ms: u64,
    pub limits: HealthLimits,
}

/// The limits beyond which a task is unhealthy. See [`HealthSpec`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HealthLimits {
    #[n(0)]
    pub failures: u32,
    #[n(1)]
    pub grace_ms: u64,
}

impl HealthLimits {
    /// The limits for a task that has no check and only waits for its ports
    /// (`TaskOrder::awaited_ports`). The limits are so high that the task never becomes unhealthy,
    /// even for the daemon of an earlier release, which takes them for the limits of a check.
    pub const OF_PORTS: HealthLimits = HealthLimits { failures: u32::MAX, grace_ms: 1 << 40 };
}

impl HealthPlan {
    /// Returns the health check that a task gets. Each setting comes from the `service` if it is
    /// set there, or else from the `image`, or else from the defaults. Returns `None` if neither
    /// has a check, or if the check is turned off.
    pub fn resolve(service: Option<&HealthSpec>, image: Option<&HealthSpec>) -> Option<HealthPlan> {
        let by_priority = [service, image];
        let check = by_priority
            .iter()
            .flatten()
            .find_map(|health| health.check.clone())
            .filter(|check| *check != HealthCheck::Off)?;
        let first_set = |field: fn(&HealthSpec) -> Option<u64>| {
            by_priority.iter().flatten().find_map(|health| field(health))
        };
        let failures = by_priority.iter().flatten().find_map(|health| health.failures);
        Some(HealthPlan {
            check,
            every_ms: first_set(|health| health.every_ms).unwrap_or(EVERY_MS),
            timeout_ms: first_set(|health| health.timeout_ms).unwrap_or(TIMEOUT_MS),
            limits: HealthLimits {
                failures: failures.unwrap_or(FAILURES).max(1),
                grace_ms: first_set(|health| health.grace_ms).unwrap_or(GRACE_MS),
            },
        })
    }
}

impl HealthSpec {
    /// Returns the name in cluster.js and the value of each option that is set, so that `disco
    /// plan` can show what changes.
    pub(crate) fn options(&self) -> Vec<(String, Vec<String>)> {
        // The pattern has no `..` on purpose, so that the compiler reports a new field that is
        // missing here.
        let HealthSpec { check, every_ms, timeout_ms, failures, grace_ms, headers } = self;
        let check = check.as_ref().map(|check| match check {
            HealthCheck::Off => option("health", ["false".to_owned()]),
            HealthCheck::Command(command) => option("health.command", command.clone()),
            HealthCheck::Http(HttpCheck { port, path }) => {
                option("health.http", [format!(":{port}{path}")])
            }
            HealthCheck::Tcp(port) => option("health.tcp", [port.to_string()]),
        });
        let mut options = vec![
            option("health.every", every_ms.map(units::duration)),
            option("health.timeout", timeout_ms.map(units::duration)),
            option("health.failures", failures.map(|count| count.to_string())),
            option("health.grace", grace_ms.map(units::duration)),
        ];
        options.retain(|(_, value)| !value.is_empty());
        options.extend(check);
        options.extend(
            headers
                .iter()
                .flatten()
                .map(|(name, value)| option(&format!("health.headers.{name}"), [value.clone()])),
        );
        options
    }
}

/// How long a new task is watched for its first response. After an exit, the watch is twice as
/// long. Both times are well below the 60 s for which the ingress holds requests during an update.
pub const RESPONSE_WATCH_MS: u64 = 15_000;
/// After an exit, the next attempt is watched until it has lived this much longer than the last
/// one.
const OUTLIVE_MS: u64 = 1_000;

/// Tells the runner to watch a new task until its first response. The watch begins when the task's
/// port is open. With a health check, it begins when the check has passed, and covers only the routes
/// whose errors count.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ResponseWatch {
    /// One request for each port that has a route.
    #[n(0)]
    pub routes: Vec<RouteProbe>,
    /// `update.deadline`, divided by the number of batches in which tasks are replaced. When the
    /// daemon starts the task again, it subtracts the time that earlier attempts have used.
    #[n(1)]
    pub deadline_ms: u64,
    /// How long the previous attempt ran before it exited. The daemon fills this in.
    #[n(2)]
    pub exited_after_ms: Option<u64>,
}

/// A request like the one that the ingress would send to the task for a route.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RouteProbe {
    #[n(0)]
    pub port: u16,
    #[n(1)]
    pub protocol: TaskProtocol,
    /// Empty if the route has no host name.
    #[n(2)]
    pub host: String,
    #[n(3)]
    pub path: String,
    /// A server error does not count as a response, however long the watch lasts. The runner
    /// reports it as `TaskEvent::ServerError`, and repeats the request.
    #[n(4)]
    #[cbor(default)]
    pub counts_errors: bool,
}

/// Whether an HTTP status is a server error (5xx).
pub fn is_server_error(status: u16) -> bool {
    status >= 500
}

/// Asks a running task for its [`Baseline`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BaselineRequest {
    /// The version of the service that will replace the task.
    #[n(0)]
    pub version: u64,
    #[n(1)]
    pub routes: Vec<RouteProbe>,
}

/// How an old task has answered the requests that the tasks of a new version get. A server error of
/// a new task is a failure only if the old task has done better.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Baseline {
    /// See `BaselineRequest::version`.
    #[n(0)]
    pub version: u64,
    /// The HTTP status for each of `BaselineRequest::routes`. `None`, or a list that is too short,
    /// means no answer.
    #[n(1)]
    pub statuses: Vec<Option<u16>>,
}

impl Baseline {
    /// The baseline of a task that cannot be asked.
    pub fn unanswered(version: u64) -> Baseline {
        Baseline { version, statuses: Vec::new() }
    }

    /// Whether the request with this index got an answer other than a server error.
    pub fn has_worked(&self, index: usize) -> bool {
        matches!(self.statuses.get(index), Some(Some(status)) if !is_server_error(*status))
    }
}

impl ResponseWatch {
    /// Returns how long to watch a task that needed `startup_ms` to open its port. A watch takes at
    /// most half of the time that is left, so that an app that is slow to answer does not miss the
    /// update's deadline. But it does not end before the point at which the previous attempt
    /// exited. Otherwise an app that always crashes would be deployed once little time is left.
    pub fn timeout_ms(&self, startup_ms: u64, has_exited_before: bool) -> u64 {
        let limit_ms = if has_exited_before { 2 * RESPONSE_WATCH_MS } else { RESPONSE_WATCH_MS };
        let affordable_ms = self.deadline_ms.saturating_sub(startup_ms) / 2;
        let needed_ms =
            self.exited_after_ms.map_or(0, |ms| (ms + OUTLIVE_MS).saturating_sub(startup_ms));
        affordable_ms.max(needed_ms).min(limit_ms)
    }
}

/// A state that a service can wait for with the option `after`. The waiting service is not started
/// or updated before the other service has reached this state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum WaitCondition {
    /// The process of at least one replica has started.
    #[n(0)]
    Started,
    /// At least one replica is healthy.
    #[n(1)]
    Healthy,
    /// All replicas have exited with code 0.
    #[n(2)]
    Done,
    /// Like `Healthy`, or a replica has failed (feature level 9).
    #[n(3)]
    HealthyOrFailed,
    /// Like `Done`, or a replica has failed (feature level 9).
    #[n(4)]
    DoneOrFailed,
}

impl WaitCondition {
    pub const ALL: [WaitCondition; 5] = [
        WaitCondition::Started,
        WaitCondition::Healthy,
        WaitCondition::Done,
        WaitCondition::HealthyOrFailed,
        WaitCondition::DoneOrFailed,
    ];

    pub fn accepts_failure(self) -> bool {
        matches!(self, WaitCondition::HealthyOrFailed | WaitCondition::DoneOrFailed)
    }

    /// Returns the condition's name in cluster.js.
    pub fn as_str(self) -> &'static str {
        match self {
            WaitCondition::Started => "started",
            WaitCondition::Healthy => "healthy",
            WaitCondition::Done => "done",
            WaitCondition::HealthyOrFailed => "healthy-or-failed",
            WaitCondition::DoneOrFailed => "done-or-failed",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_replaces_single_values_of_its_images_check() {
        let check = |name: &str| Some(HealthCheck::Command(vec![name.to_owned()]));
        let image = HealthSpec {
            check: check("image"),
            every_ms: Some(5_000),
            failures: Some(0),
            ..HealthSpec::default()
        };
        let of = |service: Option<HealthSpec>, image: Option<&HealthSpec>| {
            HealthPlan::resolve(service.as_ref(), image)
        };
        assert_eq!(of(None, None), None);
        assert_eq!(
            of(Some(HealthSpec { every_ms: Some(1), ..HealthSpec::default() }), None),
            None,
            "an interval alone should give no plan"
        );
        assert_eq!(
            of(
                Some(HealthSpec { check: Some(HealthCheck::Off), ..HealthSpec::default() }),
                Some(&image)
            ),
            None
        );
        let own = of(None, Some(&image)).expect("the image has a check");
        assert_eq!(
            (own.every_ms, own.timeout_ms, own.limits),
            (5_000, TIMEOUT_MS, HealthLimits { failures: 1, grace_ms: GRACE_MS })
        );
        let slower = of(
            Some(HealthSpec { every_ms: Some(9_000), failures: Some(7), ..HealthSpec::default() }),
            Some(&image),
        );
        let slower = slower.expect("the image has a check");
        assert_eq!(
            (Some(slower.check), slower.every_ms, slower.limits.failures),
            (check("image"), 9_000, 7)
        );
        let other =
            of(Some(HealthSpec { check: check("other"), ..HealthSpec::default() }), Some(&image))
                .expect("the service has a check");
        assert_eq!(Some(other.check), check("other"));
    }
}
