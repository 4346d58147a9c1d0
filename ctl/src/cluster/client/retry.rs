//! Repeats a request at each of the cluster's addresses, until a manager answers or the time is up.

use super::{
    ATTEMPT_TIMEOUT, CallError, Client, ConnectionHint, Key, is_not_a_manager, slow_nodes, tunnels,
};
use crate::terminal::message::ErrorCode;
use disco_model::cluster::program::HOW_TO_UPGRADE;
use proto::{
    Channel, TransportError, v1::disco_client::DiscoClient, wire::refusal::RefusalCode,
    with_timeout,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    time::{Duration, Instant},
};
use tonic::{Response, Status};

pub(super) const PAUSE_FIRST: Duration = Duration::from_millis(50);
/// Maximum pause between two attempts. It is kept short, because the client is usually waiting for
/// an election, and a request is cheap.
const PAUSE_MAX: Duration = Duration::from_millis(200);

impl Client {
    /// Runs `attempt` at each known address in rounds, until a node answers or the client's time
    /// limit expires. Before giving up, it also tries an SSH tunnel, the seeds (addresses at which
    /// to look for unknown managers), and more time for slow nodes.
    pub(super) async fn try_each_node<T, F>(
        &mut self,
        attempt_timeout: Duration,
        may_retry: fn(&Status) -> bool,
        attempt: impl Fn(DiscoClient<Channel>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        if self.ssh.as_ref().is_some_and(|ssh| ssh.expects_tunnel) {
            self.turn_to_ssh(Instant::now()).await;
        }
        let mut state = RetryState::new();
        let mut pause = PAUSE_FIRST;
        self.last_failure_hint = None;
        loop {
            let round_began = Instant::now();
            let count = self.endpoints.len();
            let mut round = Round::new(count);
            for offset in 0..count {
                let index = (self.preferred_endpoint + offset) % count;
                let limit = self.attempt_limit(index, attempt_timeout, state.started);
                let began = Instant::now();
                let answer = with_timeout(limit, attempt(self.endpoints[index].grpc.clone())).await;
                if began.elapsed() >= slow_nodes::TIMED_OUT_AFTER {
                    state.timed_out.insert(index);
                }

                let address = &self.endpoints[index].address;
                match answer {
                    Some(Ok(response)) => {
                        tunnels::note_answer(address);
                        self.preferred_endpoint = index;
                        return Ok(response.into_inner());
                    }
                    Some(Err(status)) if !may_retry(&status) => {
                        self.preferred_endpoint = index;
                        return Err(refused(&status));
                    }
                    Some(Err(status)) => {
                        self.record_failure(&mut round, address, &status);
                        if TransportError::of(&status).is_none() {
                            state.has_quick_reply |= began.elapsed() < slow_nodes::TIMED_OUT_AFTER;
                            state.last_replies.insert(address.clone(), status);
                        }
                    }
                    // Do not repeat a slow request, because the node may have carried it out.
                    None if attempt_timeout > ATTEMPT_TIMEOUT => {
                        return Err(outcome_unknown(address, limit));
                    }
                    None => {
                        round.has_reached_node = true;
                        // The last attempt gets only the time that is left, which may be less than
                        // a round trip. The node's previous reply then says more than its silence.
                        let reason = match state.last_replies.remove(address) {
                            Some(reply) if limit < attempt_timeout => reply.message().to_owned(),
                            _ => "no answer in time".to_owned(),
                        };
                        round.failures.push((address.clone(), reason));
                    }
                }
            }

            // Try SSH only if no node has replied quickly. A node that replies, for example during
            // an election, only needs time.
            if !state.has_quick_reply && self.turn_to_ssh(round_began).await {
                state.started = Instant::now();
                state.timed_out.clear();
            } else if count == 0 || state.started.elapsed() + pause > self.time_limit_after(&round)
            {
                self.try_last_resorts(&mut state, round).await?;
                state.started = Instant::now();
            } else {
                async_io::Timer::after(pause).await;
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }
    }

    /// Returns how long a request may keep retrying, given how its last `round` went.
    fn time_limit_after(&self, round: &Round) -> Duration {
        if round.has_reached_node {
            self.time_limits.if_reachable
        } else {
            self.time_limits.if_unreachable
        }
    }

    /// Records in `round`, one pass over all addresses, that the attempt at `address` has failed
    /// with a temporary error.
    fn record_failure(&self, round: &mut Round, address: &str, status: &Status) {
        // `unsent` is set if the request never left this machine, as when the connection is
        // refused.
        let unsent = TransportError::of(status).filter(|error| error.is_unsent);
        // Whether the client uses a local node's Unix socket, and that node is a worker.
        let is_worker = matches!(self.key, Key::Socket) && RefusalCode::NotAManager.is_in(status);
        let hint = match ConnectionHint::of(status) {
            ConnectionHint::Certificate if self.has_expired() => ConnectionHint::Expired,
            hint => hint,
        };
        // The client retries for longer once it has reached a node. That is pointless with an
        // expired certificate, or with a worker's socket, because the worker is unlikely to become
        // a manager.
        round.has_reached_node |= unsent.is_none() && !is_worker && hint != ConnectionHint::Expired;
        // Hints are ordered by priority. Keep the most important one for the final error.
        round.remedy = round.remedy.max(hint);

        let mut reason = unsent.map_or_else(|| status.message().to_owned(), ToString::to_string);
        if is_not_a_manager(status) {
            // The certificates of the oldest managers do not state their role.
            reason += "; it is a worker, or its release is too old: in that case, ";
            reason += HOW_TO_UPGRADE;
        }
        round.failures.push((address.to_owned(), reason));
    }

    /// Looks for a reason to keep trying after a request's time limit has expired. Returns `Ok` if
    /// there are fallback addresses (seeds) to try, or slow nodes that now get more time. Otherwise
    /// returns the request's final error.
    async fn try_last_resorts(
        &mut self,
        state: &mut RetryState,
        round: Round,
    ) -> Result<(), CallError> {
        let Round { mut failures, mut remedy, .. } = round;
        // Of the nodes whose attempts timed out, find those that are alive and merely slow. Skip
        // that if some node has promptly replied with an error like "no leader".
        let suspects = std::mem::take(&mut state.timed_out);
        let slow = if state.has_quick_reply {
            Vec::new()
        } else {
            Box::pin(self.slow_among(&suspects)).await
        };
        if !state.has_asked_seeds {
            state.has_asked_seeds = true;
            if self.turn_to_seeds(remedy).await {
                return Ok(());
            }
        }
        if self.give_more_time(&slow) {
            return Ok(());
        }

        // Give up. Choose the hint for the user, and add the errors of any SSH tunnels. Hints are
        // ordered by priority, so `max` keeps the more important one.
        if !slow.is_empty() {
            remedy = ConnectionHint::Overloaded;
        }
        for (address, reason) in &mut failures {
            if let Some((failure, ssh_remedy)) = tunnels::failure(address) {
                *reason = format!("{reason}; through SSH: {failure}");
                remedy = remedy.max(ssh_remedy.unwrap_or(remedy));
            }
        }
        self.last_failure_hint = Some(remedy);
        Err(self.unanswered(failures, remedy))
    }

    /// Returns the timeout for one attempt at endpoint `index`, in a request that began at
    /// `started`. Usually this is `attempt_timeout`, cut to the time that the request has left. A
    /// node that has proved slow gets more.
    fn attempt_limit(&self, index: usize, attempt_timeout: Duration, started: Instant) -> Duration {
        if let Some(slow_timeout) = self.endpoints[index].raised_timeout {
            return attempt_timeout.max(slow_timeout);
        }

        // Do not cut the timeout of a long request, nor if a slow node may have used up the time.
        if attempt_timeout > ATTEMPT_TIMEOUT
            || self.endpoints.iter().any(|endpoint| endpoint.raised_timeout.is_some())
        {
            return attempt_timeout;
        }
        attempt_timeout
            .min(self.time_limits.if_reachable.saturating_sub(started.elapsed()).max(PAUSE_FIRST))
    }
}

/// What a request has found out in all its rounds of attempts so far.
struct RetryState {
    /// When the request's time limit began. It begins anew when the client finds another route.
    started: Instant,
    /// The indexes of the endpoints whose attempts took suspiciously long.
    timed_out: BTreeSet<usize>,
    /// Whether a node has promptly replied with a temporary error, such as "no leader".
    has_quick_reply: bool,
    /// For each address, the temporary error with which its node has last replied.
    last_replies: BTreeMap<String, Status>,
    has_asked_seeds: bool,
}

impl RetryState {
    fn new() -> RetryState {
        RetryState {
            started: Instant::now(),
            timed_out: BTreeSet::new(),
            has_quick_reply: false,
            last_replies: BTreeMap::new(),
            has_asked_seeds: false,
        }
    }
}

/// The failures of one round, in which each address gets one attempt.
struct Round {
    /// Each address with the reason for its failure.
    failures: Vec<(String, String)>,
    /// Whether a node seems to be there, so that waiting may help.
    has_reached_node: bool,
    remedy: ConnectionHint,
}

impl Round {
    fn new(address_count: usize) -> Round {
        let failures = Vec::with_capacity(address_count);
        Round { failures, has_reached_node: false, remedy: ConnectionHint::Start }
    }
}

fn refused(status: &Status) -> CallError {
    let why = status.message().to_owned();
    CallError::Refused { code: status.code(), why, coded: ErrorCode::of(status) }
}

/// Returns the error for a slow request that the node at `address` has not answered in time.
fn outcome_unknown(address: &str, timeout: Duration) -> CallError {
    let reason = format!(
        "no answer within {} s; it is unknown whether the request was carried out",
        timeout.as_secs()
    );
    // The node has answered pings all that time, so it is running but overloaded.
    let remedy = ConnectionHint::Overloaded;
    CallError::Unanswered { tried: vec![(address.to_owned(), reason)], remedy }
}
