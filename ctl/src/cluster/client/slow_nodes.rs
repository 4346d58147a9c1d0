//! Distinguishes a slow server from an unreachable server, and gives the slow server more time.
//!
//! The first attempts are short, so that the client soon moves on from a manager that hangs. Only
//! if no manager has answered does the client wait longer for those that accept connections.

use super::{Client, ConnectionHint, Endpoint, TimeLimits};
use crate::terminal::out::Out;
use proto::{
    ChannelLimits,
    v1::{self, read_reply, read_request},
    with_timeout,
};
use std::{collections::BTreeSet, time::Duration};

/// An attempt that fails after this long has run into one of the time limits.
pub(super) const TIMED_OUT_AFTER: Duration = Duration::from_millis(2_500);
/// The further time for all slow nodes together.
const EXTRA_TIME: Duration = Duration::from_secs(45);
const PROBE_MAX: Duration = Duration::from_secs(1);

pub const OVERLOADED_HINT: &str = "the server accepts connections, so it runs, but it seems \
    overloaded: try again in a minute. `free -m` and `top` there show what uses its memory or \
    CPU; if you cannot log in, reboot it";

/// Returns the limits for TCP connections. Streams get extra time, because a build or low memory
/// can stall a small node, and a running stream cannot switch to another node.
pub(super) fn port_limits() -> ChannelLimits {
    ChannelLimits { transfer_patience: EXTRA_TIME, ..ChannelLimits::default() }
}

/// Returns the limits for the control socket. Pings get extra time: streams share the connection,
/// and the kernel closes it if the node dies.
pub(super) fn socket_limits() -> ChannelLimits {
    ChannelLimits { ping_timeout: EXTRA_TIME, ..ChannelLimits::default() }
}

impl Client {
    /// Whether the last request has failed because the nodes were slow.
    pub fn is_overloaded(&self) -> bool {
        self.last_failure_hint == Some(ConnectionHint::Overloaded)
    }

    /// Returns the indexes of the `timed_out` endpoints that still accept connections, and so
    /// merely need more time. Returns none if one of them knows no leader, because the delay is
    /// then not due to a slow machine.
    pub(super) async fn slow_among(&self, timed_out: &BTreeSet<usize>) -> Vec<usize> {
        let mut slow = Vec::new();
        for index in timed_out {
            let endpoint = &self.endpoints[*index];
            if with_timeout(PROBE_MAX, endpoint.channel.is_accepted()).await != Some(true) {
                continue;
            }
            if with_timeout(PROBE_MAX, endpoint.waits_for_leader()).await == Some(true) {
                return Vec::new();
            }
            slow.push(*index);
        }
        slow
    }

    /// Raises the timeouts of the endpoints with the indexes in `slow` for all further requests,
    /// and tells the user. Returns false if all these timeouts were raised before, or if the caller
    /// has shortened the client's time limit to get a quick answer.
    pub(super) fn give_more_time(&mut self, slow: &[usize]) -> bool {
        let default_timeout = TimeLimits::default().if_reachable;
        let wants_quick_answer = self.time_limits.if_reachable < default_timeout;
        if wants_quick_answer
            || slow.iter().all(|index| self.endpoints[*index].raised_timeout.is_some())
        {
            return false;
        }

        // The slow endpoints share the extra time, but each gets at least the default timeout.
        let timeout = (EXTRA_TIME / slow.len() as u32).max(default_timeout);
        let as_json = false;
        for index in slow {
            let endpoint = &mut self.endpoints[*index];
            let seconds = timeout.as_secs();
            Out::new(as_json)
                .say(format!("{} is slow; waiting up to {seconds} s", endpoint.address));
            *endpoint = Endpoint::new(endpoint.channel.with_patience(timeout));
            endpoint.raised_timeout = Some(timeout);
        }
        self.preferred_endpoint = slow[0];
        true
    }
}

impl Endpoint {
    /// Whether the node knows no leader. Such a node delays requests without being slow.
    async fn waits_for_leader(&self) -> bool {
        let query = Some(read_request::Query::Status(v1::StatusQuery {}));
        let reply = self.grpc.clone().read(v1::ReadRequest { stale: true, query }).await;
        let result = reply.ok().and_then(|reply| reply.into_inner().result);
        matches!(result, Some(read_reply::Result::Status(status)) if status.leader.is_none())
    }
}
